//! Serves this member's state to a member that has lost its own, which fetches a snapshot piece by piece before it takes part in anything.
//!
//! A leader sends snapshots by itself to members that lag, and their Raft installs them. A member without a state has no Raft running, for it could
//! neither say how far it has come nor apply what follows: so it fetches the state from any member that has one. See [`fetch`](crate::raft::transfer::fetch).
//!
//! ```text
//! GetSnapshot {id 7, offset 0}        ->  512 KiB, of entry 900
//! GetSnapshot {id 7, offset 524288}   ->  the connection breaks
//! GetSnapshot {id 7, offset 524288}   ->  the same piece again
//! GetSnapshot {id 7, offset 1048576}  ->  the rest, and that it is the end
//! ```
//!
//! # Invariants
//! - One snapshot is served at a time. What it holds, the revision and the history below it, is released when no piece was requested for
//!   [`IDLE_TIMEOUT`]; a later request has to begin again.
//! - A quarantined member serves none.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Mutex;
use tokio::time::Instant;

use super::context::MemberContext;
use crate::error::{Error, Result};
use crate::proto::peer::{GetSnapshotRequest, GetSnapshotResponse};
use crate::raft::log_id_to_proto;
use crate::raft::transfer::OutgoingSnapshot;
use crate::raft::transfer::write::SnapshotStart;

/// How long a snapshot waits for a request for its next piece. Beyond it, it is dropped.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);

/// See the module's head.
pub(crate) struct SnapshotServer {
    ctx: Arc<MemberContext>,
    served: Mutex<Option<ServedSnapshot>>,
}

struct ServedSnapshot {
    /// The other member's id for it.
    id: u64,
    snapshot: OutgoingSnapshot,
    last_request: Instant,
}

impl SnapshotServer {
    pub(super) fn new(ctx: Arc<MemberContext>) -> Arc<SnapshotServer> {
        Arc::new(SnapshotServer { ctx, served: Mutex::new(None) })
    }

    /// Takes the beginning of a snapshot between two entries, so that revision, leases and alarms belong together.
    pub(super) async fn begin(&self) -> Result<SnapshotStart> {
        let machine = self.ctx.machine.clone();
        let taken = self.ctx.raft.with_state_machine(move |_| Box::pin(async move { machine.begin_snapshot() }));
        taken.await.map_err(Error::failed)?
    }

    /// Serves a piece of a snapshot.
    pub async fn get(&self, request: GetSnapshotRequest) -> Result<GetSnapshotResponse> {
        self.ctx.check_running()?;
        let refused = |reason: &str| Ok(GetSnapshotResponse { refused: reason.into(), ..GetSnapshotResponse::default() });
        if self.ctx.is_quarantined() {
            return refused("its own state is known to be wrong");
        }
        let Ok(mut slot) = self.served.try_lock() else { return refused("it is making a piece of a snapshot") };
        if request.offset == 0 && slot.as_ref().is_none_or(|served| served.id != request.id) {
            if slot.as_ref().is_some_and(|served| !served.snapshot.end && served.last_request.elapsed() < IDLE_TIMEOUT) {
                return refused("another snapshot is being fetched from it");
            }
            *slot = None;
            let start = self.begin().await?;
            let Some(last) = start.position.log_id else { return refused("it has no state yet") };
            let snapshot = OutgoingSnapshot::new(self.ctx.identity.cluster_id, self.ctx.id(), start)?;
            tracing::info!(id = %format_args!("{:x}", request.id), entry = last.index, "serving a snapshot to a member that has lost its state");
            *slot = Some(ServedSnapshot { id: request.id, snapshot, last_request: Instant::now() });
        }
        let Some(ServedSnapshot { snapshot, last_request, .. }) = slot.as_mut().filter(|served| served.id == request.id) else {
            return refused("there is no such snapshot any more");
        };
        *last_request = Instant::now();
        // The newest piece may have been lost on its way, and is sent again.
        if request.offset != snapshot.offset || snapshot.piece.is_empty() {
            if request.offset != snapshot.next_offset() || snapshot.end {
                return refused("the snapshot has no piece at this offset");
            }
            if snapshot.is_given_up() {
                return refused("the snapshot was given up");
            }
            snapshot.advance().await?;
            self.ctx.counters().snapshot_sent_bytes.add(snapshot.piece.len() as u64);
            if snapshot.end {
                self.ctx.counters().snapshots_sent.inc();
            }
        }
        Ok(GetSnapshotResponse {
            bytes: snapshot.piece.clone(),
            crc32c: crc32c::crc32c(&snapshot.piece),
            end: snapshot.end,
            last: snapshot.last.map(log_id_to_proto),
            refused: String::new(),
        })
    }

    /// Releases a snapshot that is not fetched any more.
    pub(super) async fn release_unused(self: Arc<Self>) {
        loop {
            self.ctx.next_tick(IDLE_TIMEOUT / 10).await;
            if let Ok(mut slot) = self.served.try_lock() {
                drop(slot.take_if(|served| served.last_request.elapsed() >= IDLE_TIMEOUT));
            }
        }
    }
}
