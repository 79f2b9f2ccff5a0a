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
    pub pin: Pin,
    /// Pins the history between the last compaction and `pin`. Both pins are revocable, and this one is revoked first.
    pub floor: Pin,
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
}

impl SnapshotTransfers {
    pub fn new(clock: Clock) -> Self {
        SnapshotTransfers { clock, running: AtomicUsize::new(0), keep_log_until: Mutex::default() }
    }

    /// Whether the log must be retained, because a member would otherwise need another snapshot.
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
