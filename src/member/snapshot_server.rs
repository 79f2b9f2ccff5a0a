//! Serves this member's state, in chunks, to a member that has lost its own state and must fetch a snapshot before it can participate.
//!
//! A leader pushes snapshots to lagging members, whose Raft installs them. A member without a state cannot run Raft, because it can neither
//! report its position nor apply further entries. It therefore pulls the state from any member that has one; see
//! [`fetch`](crate::raft::transfer::fetch).
//!
//! ```text
//! GetSnapshot {id 7, offset 0}        ->  512 KiB of the state as of entry 900
//! GetSnapshot {id 7, offset 524288}   ->  1 MiB, but the connection breaks
//! GetSnapshot {id 7, offset 524288}   ->  the same chunk again
//! GetSnapshot {id 7, offset 1572864}  ->  the rest, marked as the end
//! ```
//!
//! # Invariants
//! - One snapshot is served at a time. It pins its revision and history, which are released when no chunk was requested for
//!   [`IDLE_TIMEOUT`]; a later request must start over.
//! - A quarantined member, whose state is known to differ from the majority's, serves no snapshots.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Mutex;
use tokio::time::Instant;

use super::context::MemberContext;
use crate::error::{Error, Result};
use crate::proto::peer::{GetSnapshotRequest, GetSnapshotResponse};
use crate::raft::log_id_to_proto;
use crate::raft::machine::snapshots::SnapshotStart;
use crate::raft::transfer::OutgoingSnapshot;
use crate::util::checksum::crc32c;

/// How long a snapshot waits for the next chunk request before it is dropped.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);

/// Serves snapshots to members that have lost their state.
pub(crate) struct SnapshotServer {
    ctx: Arc<MemberContext>,
    served: Mutex<Option<ServedSnapshot>>,
}

struct ServedSnapshot {
    /// The id that the fetching member assigned to the snapshot.
    id: u64,
    snapshot: OutgoingSnapshot,
    last_request: Instant,
}

impl SnapshotServer {
    pub(super) fn new(ctx: Arc<MemberContext>) -> Arc<SnapshotServer> {
        Arc::new(SnapshotServer { ctx, served: Mutex::new(None) })
    }

    /// Starts a snapshot between two log entries, so that its revision, leases and alarms are consistent.
    pub(super) async fn begin(&self) -> Result<SnapshotStart> {
        let machine = self.ctx.machine.clone();
        let taken = self.ctx.raft.with_state_machine(move |_| Box::pin(async move { machine.begin_live_snapshot().await }));
        taken.await.map_err(Error::failed)?
    }

    /// Serves a chunk of a snapshot.
    pub async fn get(&self, request: GetSnapshotRequest) -> Result<GetSnapshotResponse> {
        self.ctx.check_running()?;
        let refused = |reason: &str| Ok(GetSnapshotResponse { refused: reason.into(), ..GetSnapshotResponse::default() });
        if self.ctx.is_quarantined() {
            return refused("its own state is known to be corrupt");
        }

        let Ok(mut slot) = self.served.try_lock() else { return refused("it is busy producing a snapshot chunk") };

        // The first request of a new fetch begins a snapshot. It is refused if an earlier fetch is still running. A fetch is over once its
        // last chunk was produced (`end`), producing a chunk has failed or was cancelled (`is_given_up`), or it has been idle for
        // `IDLE_TIMEOUT`.
        if request.offset == 0 && slot.as_ref().is_none_or(|served| served.id != request.id) {
            let is_running = |served: &ServedSnapshot| !served.snapshot.end && !served.snapshot.is_given_up();
            if slot.as_ref().is_some_and(|served| is_running(served) && served.last_request.elapsed() < IDLE_TIMEOUT) {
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
        // The time since the previous request determines the size of the next chunk.
        let round_trip = std::mem::replace(last_request, Instant::now()).elapsed();

        // `snapshot.piece` is the latest chunk, and `snapshot.offset` is where it begins. A request for that offset means that the chunk
        // was lost in transit, so it is sent again. Any other request needs the next chunk. The first request also needs the next chunk:
        // its offset 0 matches, but `piece` is still empty.
        if request.offset != snapshot.offset || snapshot.piece.is_empty() {
            if request.offset != snapshot.next_offset() || snapshot.end {
                return refused("the snapshot has no chunk at this offset");
            }
            if snapshot.is_given_up() {
                return refused("the snapshot was abandoned");
            }

            snapshot.advance_after(round_trip).await?;
            self.ctx.counters().snapshot_sent_bytes.add(snapshot.piece.len() as u64);
            if snapshot.end {
                self.ctx.counters().snapshots_sent.inc();
            }
        }

        Ok(GetSnapshotResponse {
            bytes: snapshot.piece.clone(),
            crc32c: crc32c(&snapshot.piece),
            end: snapshot.end,
            last: snapshot.last.map(log_id_to_proto),
            refused: String::new(),
        })
    }

    /// Releases a snapshot that is no longer being fetched.
    pub(super) async fn release_unused(self: Arc<Self>) {
        loop {
            self.ctx.next_tick(IDLE_TIMEOUT / 10).await;
            if let Ok(mut slot) = self.served.try_lock() {
                drop(slot.take_if(|served| served.last_request.elapsed() >= IDLE_TIMEOUT));
            }
        }
    }
}
