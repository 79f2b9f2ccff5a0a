//! Delays entries on their way into the log, at the rate that the [background writer](crate::member::background) can sustain.
//!
//! A leader paces its proposals. A follower paces the appends that it accepts. If the follower is part of the quorum, its pacing slows the
//! writers. Otherwise the follower falls behind without slowing anyone.
//!
//! A follower that catches up receives entries faster than it applies them, and nothing slows the applier. So its committed entries count
//! as unwritten changes before they are applied. A leader's queue of proposals already bounds its unapplied entries.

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
    /// leader. `committed` is the commit index in a follower's append.
    ///
    /// # Errors
    /// `Stopped`.
    pub async fn pace(&self, bytes: usize, is_following: bool, committed: Option<u64>) -> Result<()> {
        loop {
            self.update_log_debt();
            let unapplied = committed.map_or(0, |committed| self.unapplied_bytes(committed));
            let Err(delay) = self.background.admit(bytes as u64, is_following, unapplied) else { return Ok(()) };
            // Ask again soon instead of waiting for the whole delay, because the rate rises as the background writer catches up.
            self.ctx.pause(delay.min(BACKLOG_POLL_INTERVAL)).await?;
        }
    }

    /// The size of the entries up to `committed` that wait for the applier. A state that does not follow Raft has none: its repair
    /// replays them, and waits for the background writer by itself.
    fn unapplied_bytes(&self, committed: u64) -> u64 {
        let machine = &self.ctx.machine;
        let next = machine.applied_log_id().map_or(0, |id| id.index + 1);
        if machine.follows_raft() { self.ctx.wal.bytes_of(next..committed.saturating_add(1)) } else { 0 }
    }

    /// Tells the background writer by how much the log exceeds its retained size. That excess is a *debt*: pending work that slows writers.
    pub fn update_log_debt(&self) {
        self.background.set_log_debt(self.ctx.wal.used_bytes().saturating_sub(retained_bytes_max(&self.background)));
    }
}
