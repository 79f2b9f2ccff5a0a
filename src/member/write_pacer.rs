//! Delays entries on their way into the log, at the rate that the [background writer](crate::member::background) can sustain.
//!
//! A leader paces its proposals. A follower paces the appends that it accepts. If the follower is part of the quorum, its pacing slows the
//! writers. Otherwise the follower falls behind without slowing anyone.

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
    /// Waits until entries of `bytes` may be appended. If `is_following` is set, the member tolerates twice as many unwritten bytes as a
    /// leader.
    ///
    /// # Errors
    /// `Stopped`.
    pub async fn pace(&self, bytes: usize, is_following: bool) -> Result<()> {
        loop {
            self.update_log_debt();
            let Err(delay) = self.background.admit(bytes as u64, is_following) else { return Ok(()) };
            // Ask again soon instead of waiting for the whole delay, because the rate rises as the background writer catches up.
            self.ctx.pause(delay.min(BACKLOG_POLL_INTERVAL)).await?;
        }
    }

    /// Tells the background writer by how much the log exceeds its retained size. That excess is a *debt*: pending work that slows writers.
    pub fn update_log_debt(&self) {
        self.background.set_log_debt(self.ctx.wal.used_bytes().saturating_sub(retained_bytes_max(&self.background)));
    }
}
