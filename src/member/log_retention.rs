//! Purges the log once the durable state includes its entries, and bounds the part that is retained for other members.
//!
//! Entries are retained for a follower that is catching up, for the receiver of a snapshot, and for continuous backups. In addition, the
//! last `snapshot-catchup-entries` are retained in case a member is down.
//!
//! The retained log has a [size limit](retained_bytes_max), and a member that lags further is sent a snapshot. Because the limit exceeds
//! the size of the state, that snapshot is smaller than the entries that the member lacks. While the disk is full, the limit is 0.
//!
//! The log is stored in files called *segments*. A damaged segment, and those before it, are never retained.
//!
//! A member without peers keeps `snapshot-catchup-entries` too. An operator who copies the files of a running member may get the state
//! first and the log later. Such a copy can start only if its log still reaches back to its state.
//!
//! For example, with `snapshot-catchup-entries` set to 100:
//! ```text
//! state durable up to 900, a follower at 700, the newest segments within the limit begin at 600  ->  purged up to 700
//! the same, but they begin at 800                      ->  purged up to 799; replication to the follower ends, and it gets a snapshot
//! ```

use std::sync::Arc;
use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver;
use tokio::sync::watch;

use super::context::MemberContext;
use super::leadership::matched;
use crate::member::background::BackgroundWriter;
use crate::runtime::environment::{self, Fault, scaled};

/// How often the log is examined while entries are retained for a snapshot, the log is damaged, the disk is full, or the state does not
/// apply Raft's entries.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The size limit of the retained log for an empty state: two segments.
const RETAINED_BYTES_MIN: u64 = 128 << 20;

/// The maximum size of the retained log. It grows with the state, because a follower needs the entries that are written while it receives
/// and installs a snapshot. History that is kept only because such a snapshot blocks a compaction does not count towards the state's size.
/// Otherwise a slow transfer would raise its own limit.
pub(super) fn retained_bytes_max(background: &BackgroundWriter) -> u64 {
    scaled(RETAINED_BYTES_MIN) + 2 * background.unblocked_bytes()
}

/// Purges the log whenever `durable` changes. `durable` is the index of the last entry that the state on disk includes.
pub(super) async fn purge_log(ctx: Arc<MemberContext>, background: Arc<BackgroundWriter>, mut durable: watch::Receiver<u64>) {
    let mut was_damaged = false;
    loop {
        let is_damaged = ctx.wal.is_damaged();
        if is_damaged {
            // The segment that is being written cannot be purged, so move on to the next one.
            ctx.wal.leave_damaged_segment();
        } else if was_damaged {
            tracing::info!("the damaged segment of the log was purged");
        }
        was_damaged = is_damaged;

        let mut index = *durable.borrow_and_update();
        // `durable` changes only when the state is synced. In two cases the next sync might never come, so ask the state machine how far to
        // purge:
        // - The state is *detached*: it does not apply Raft's entries at present. For example, it was fetched from a peer and is ahead of
        //   Raft, and is not synced again until the log has caught up.
        // - A segment is damaged. It must be purged even if the member has been idle since it started.
        let is_detached = !ctx.machine.follows_raft();
        if is_detached || is_damaged {
            index = ctx.machine.purgeable().log_id.map_or(0, |id| id.index);
        }

        let is_disk_full = background.is_full() || ctx.wal.space_low();
        // The end of these conditions does not change `durable`, so they are polled. The last one, `need_log`, holds while a snapshot is
        // being sent, and for a while afterwards.
        let is_polling = is_disk_full || is_detached || is_damaged || ctx.machine.transfers.need_log();
        if index > 0 {
            let retained_bytes = if is_disk_full { 0 } else { retained_bytes_max(&background) };
            purge(&ctx, index, retained_bytes).await;
        }

        if is_disk_full {
            // Remove the segment files that were kept for reuse.
            ctx.wal.drop_spares();
        }
        // If the disk is full and the current segment is nearly used up, take space for the next segment from the state's reserve.
        // Otherwise the log could not even record the deletes and compactions that would free the disk.
        if let Some(bytes) = ctx.wal.urgently_needed_bytes() {
            background.make_room_for_log(bytes);
        }

        tokio::select! {
            biased;
            changed = durable.changed() => if changed.is_err() { return },
            () = ctx.wal.until_damaged() => {}
            () = ctx.next_tick(POLL_INTERVAL), if is_polling => {}
        }
    }
}

/// Purges the entries up to `durable` that no other member needs, and those that exceed `retained_bytes` even if one does.
async fn purge(ctx: &MemberContext, durable: u64, retained_bytes: u64) {
    // openraft purges only up to its last snapshot, so the durable state is first registered as one.
    let registered = || ctx.raft.metrics().borrow_watched().snapshot.map_or(0, |id| id.index);
    if registered() < durable {
        tracing::debug!(index = durable, "the state is durable, the log below it may be purged");
        if let Err(err) = ctx.raft.trigger().snapshot().await {
            return tracing::warn!(error = %err, "failed to report the durable state to openraft");
        }
        // If openraft does not register the durable state in time, these entries are purged in the next round.
        let wait = ctx.raft.wait(Some(POLL_INTERVAL));
        let _ = wait.metrics(|now| now.snapshot.is_some_and(|id| id.index >= durable), "openraft knows the durable state").await;
    }
    let durable = durable.min(registered());

    // `first_within` returns the first index that may be retained: older segments exceed the size limit, are damaged, or precede a damaged
    // one. Their entries, up to `forced`, are purged even if they are needed.
    let first_within_limit = if environment::has_planted_bug(Fault::UnboundedLog) { 0 } else { ctx.wal.first_within(retained_bytes) };
    let forced = first_within_limit.saturating_sub(1).min(durable);
    // Purge the entries that no member and no backup needs, and at least those up to `forced`.
    let upto = unneeded(ctx, durable).min(ctx.machine.transfers.unneeded_by_backup()).max(forced);

    if upto > ctx.wal.log_state().purged.map_or(0, |id| id.index)
        && let Err(err) = ctx.raft.trigger().purge_log(upto).await
    {
        return tracing::warn!(error = %err, "failed to purge the Raft log");
    }

    // Fail any replication that still needs the entries up to `forced`, because it would postpone the purge.
    ctx.network.abandon_entries(forced);
}

/// The index up to which no other member is expected to need the log.
fn unneeded(ctx: &MemberContext, durable: u64) -> u64 {
    // The receiver of a snapshot needs all entries that follow it, so purge nothing.
    if ctx.machine.transfers.need_log() {
        return 0;
    }

    let purged = ctx.wal.log_state().purged.map_or(0, |id| id.index);
    let metrics = ctx.raft.metrics();
    let now = metrics.borrow_watched();

    // openraft postpones a purge as a whole while any follower is being sent a part of it, so the purge must stop at the slowest follower.
    let followers = now.membership_config.membership().nodes().map(|(id, _)| *id).filter(|id| *id != ctx.id());
    // Only followers that this leader has heard from within an election timeout count. `matched` is a follower's last replicated index.
    let positions = followers.filter(|id| ctx.leadership.contact(&now, *id).recent).map(|id| matched(&now, id));
    // A follower that needs purged entries gets a snapshot anyway.
    let within_log = positions.filter(|matched| *matched >= purged);
    // Stop at the slowest follower, and in any case keep the last `snapshot-catchup-entries`.
    within_log.fold(durable.saturating_sub(ctx.options.catchup_entries), u64::min)
}
