//! The state machine's part in outgoing snapshots: the state that a snapshot captures, and how long the log is retained for its receiver.
//! [`transfer`](crate::raft::transfer) encodes and sends the snapshots.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;

use super::{Clock, Position};
use crate::state::mvcc::Pin;
use crate::util::sync::lock;

/// How long the log is retained after a transfer, as in etcd: the receiver still needs the entries written meanwhile.
const RELEASE_DELAY: Duration = Duration::from_secs(30);

/// The state captured at the start of a snapshot.
pub(crate) struct SnapshotStart {
    /// Pins the snapshot's revision, so that no compaction removes it.
    pub pin: Pin,
    /// Pins the history between the last compaction and `pin`. The store may revoke both pins if space runs out. `floor` is revoked first,
    /// so it is the one to check.
    pub floor: Pin,
    /// The revision of the last compaction.
    pub compacted: i64,
    pub position: Position,
    /// The metadata, by name.
    pub metas: BTreeMap<Vec<u8>, Bytes>,
    pub transfers: Arc<SnapshotTransfers>,
}

/// Tracks outgoing snapshots, for which the log is retained.
pub(crate) struct SnapshotTransfers {
    clock: Clock,
    running: AtomicUsize,
    /// The time until which the log is retained for members that have received a snapshot.
    keep_log_until: Mutex<Duration>,
    /// The first entry that continuous backups need. Like a lagging member, the backup store gets a snapshot, and then the log that follows
    /// it.
    backup_from: Mutex<Option<u64>>,
}

impl SnapshotTransfers {
    pub fn new(clock: Clock) -> Self {
        SnapshotTransfers { clock, running: AtomicUsize::new(0), keep_log_until: Mutex::default(), backup_from: Mutex::default() }
    }

    /// Retains the log from this index on for continuous backups, subject to the same size limit as for a lagging follower. `None` releases
    /// the log.
    pub fn retain_for_backup(&self, from: Option<u64>) {
        *lock(&self.backup_from) = from;
    }

    /// The index up to which continuous backups no longer need the log; `u64::MAX` if they need none of it.
    pub fn unneeded_by_backup(&self) -> u64 {
        lock(&self.backup_from).map_or(u64::MAX, |from| from.saturating_sub(1))
    }

    /// Whether a transfer is running, or ended less than `RELEASE_DELAY` ago. The log must then be retained, or the receiver would need
    /// another snapshot.
    pub fn need_log(&self) -> bool {
        self.running.load(Ordering::Relaxed) > 0 || (self.clock)() < *lock(&self.keep_log_until)
    }
}

/// Counts a transfer as running until dropped.
pub(in crate::raft) struct RunningTransfer(Arc<SnapshotTransfers>);

impl RunningTransfer {
    pub fn new(transfers: Arc<SnapshotTransfers>) -> RunningTransfer {
        transfers.running.fetch_add(1, Ordering::Relaxed);
        RunningTransfer(transfers)
    }
}

impl Drop for RunningTransfer {
    fn drop(&mut self) {
        *lock(&self.0.keep_log_until) = (self.0.clock)() + RELEASE_DELAY;
        self.0.running.fetch_sub(1, Ordering::Relaxed);
    }
}
