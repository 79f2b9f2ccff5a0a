//! Delays entries on their way into the log, at the rate that the [background writer](crate::member::background) can sustain.
//!
//! A leader paces its proposals. A follower paces the appends that it accepts: if it is one of the quorum, that slows the writers, and
//! otherwise it falls behind without slowing anyone.

use std::sync::Arc;

use super::context::{BACKLOG_POLL_INTERVAL, MemberContext};
use super::log_retention::retained_bytes_max;
use crate::error::Result;
use crate::member::background::BackgroundWriter;

#[derive(Clone)]
pub(super) struct WritePacer {
    pub ctx: Arc<MemberContext>,
    pub background: Arc<BackgroundWriter>,
}

impl WritePacer {
    /// Waits until entries of `bytes` may be appended. A member that `is_following` tolerates more unwritten bytes.
    ///
    /// # Errors
    /// `Stopped`.
    pub async fn pace(&self, bytes: usize, is_following: bool) -> Result<()> {
        loop {
            self.update_log_debt();
            let Err(delay) = self.background.admit(bytes as u64, is_following) else { return Ok(()) };
            // The rate rises as soon as the debt falls.
            self.ctx.pause(delay.min(BACKLOG_POLL_INTERVAL)).await?;
        }
    }

    pub fn update_log_debt(&self) {
        self.background.set_log_debt(self.ctx.wal.used_bytes().saturating_sub(retained_bytes_max(&self.background)));
    }
}
