//! Handles a member that has lost entries it had acknowledged, for example because its directory was replaced with an older copy.
//!
//! A leader's heartbeat names the last entry that the member has acknowledged to that leader. If the member's log lacks that entry, the
//! member records the loss in its data directory. Until its log has caught up, the member does not stand for election. It also votes as it
//! would have without the loss: only for a candidate whose log reaches the lost entry. The leader sends the entries again.
//!
//! # Caveats
//! - Only the leader that received the acknowledgements can reveal the loss, and only once its first heartbeat has arrived.
//! - If the leader uses unary gRPC calls instead of peer streams, a heartbeat looks like any append, so the member catches up without
//!   noticing the loss.

use std::path::Path;
use std::sync::{Arc, Mutex};

use tokio::sync::OwnedMutexGuard;

use super::context::MemberContext;
use crate::error::Result;
use crate::raft::{LogId, log_id};
use crate::storage::dir;
use crate::util::sync::lock;

pub(super) struct LostEntries {
    ctx: Arc<MemberContext>,
    /// The last lost entry, which the log has to reach again; `None` if no loss is recorded.
    required: Mutex<Option<LogId>>,
    /// Held while the file that records the loss is being updated.
    file: Arc<tokio::sync::Mutex<()>>,
}

impl LostEntries {
    pub fn new(ctx: Arc<MemberContext>) -> LostEntries {
        let required = ctx.options.lost_entries.map(|(term, index)| log_id(term, index));
        LostEntries { ctx, required: Mutex::new(required), file: Arc::default() }
    }

    /// Whether a log that ends at `last` (`None` if it is empty) lacks acknowledged entries. Always false if no loss is recorded.
    pub fn is_missing(&self, last: Option<LogId>) -> bool {
        *lock(&self.required) > last
    }

    /// Whether entries were lost, and are not known to be back on disk.
    pub fn is_catching_up(&self) -> bool {
        lock(&self.required).is_some()
    }

    /// Records that the log lacks an acknowledged entry. Call this before replying, because the reply makes the leader forget the
    /// acknowledgement.
    pub async fn record(&self, acknowledged: LogId) -> Result<()> {
        let file = self.file.clone().lock_owned().await;
        let required = {
            let mut required = lock(&self.required);
            if required.is_none() {
                tracing::error!(
                    index = acknowledged.index,
                    "this member has lost log entries that it had acknowledged; its data directory may be an older copy. \
                     Until it has caught up, it votes only for members that have them"
                );
            }
            *required = (*required).max(Some(acknowledged));
            *required
        };
        self.store(file, required).await
    }

    /// Clears the record if the log on disk has caught up.
    pub async fn clear_if_caught_up(&self) {
        if !self.is_catching_up() {
            return;
        }
        let file = self.file.clone().lock_owned().await;
        let durable = self.ctx.raft.watch_log_progress().get().and_then(|flushed| flushed.last_log_id);
        if self.is_missing(durable) {
            return;
        }

        *lock(&self.required) = None;
        tracing::info!("this member has caught up with the entries that it had lost");
        if let Err(err) = self.store(file, None).await {
            tracing::warn!(error = %err, "failed to remove the record of lost entries");
        }
    }

    /// Verifies the record on the disk, and writes it again if it is damaged.
    pub async fn scrub(&self) -> Result<()> {
        let file = self.file.clone().lock_owned().await;
        let Some(required) = *lock(&self.required) else { return Ok(()) };
        self.update(file, move |member| dir::scrub_lost_entries(member, (*required.leader_id, required.index))).await
    }

    async fn store(&self, file: OwnedMutexGuard<()>, required: Option<LogId>) -> Result<()> {
        self.update(file, move |member| dir::set_lost_entries(member, required.map(|id| (*id.leader_id, id.index)))).await
    }

    /// Runs `write` in a job that holds the lock, so that the write of a cancelled call cannot overlap the next one.
    async fn update(&self, file: OwnedMutexGuard<()>, write: impl FnOnce(&Path) -> Result<()> + Send + 'static) -> Result<()> {
        let job = move |member: &Path| {
            let _file = file;
            write(member)
        };
        self.ctx.with_dir(job).await.map(drop)
    }
}
