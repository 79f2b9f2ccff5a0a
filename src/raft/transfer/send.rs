//! The leader's side: sends a snapshot to a member and requests its installation.
//!
//! 1. Check that the member is up, and accepts snapshots.
//! 2. Send the chunks, several at a time. After a failure, resend those that the member has not acknowledged.
//! 3. Repeat the install request until the member reports the outcome.
//!
//! A transfer fails after [`STALL_TIMEOUT`] without progress, or when the entries that follow the snapshot have to be purged from the log.
//! openraft then starts a new transfer with a new snapshot.
//!
//! A snapshot *pins* the history, which blocks compactions. So the snapshot is dropped if the check in step 1 fails. No new snapshot is
//! started until the member passes that check, because starting one copies all metadata on the leader's main thread.

use std::collections::VecDeque;
use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};
use tonic::{Code, Status};

use super::{CHUNK_BYTES, CHUNK_LATENCY, CHUNK_TIMEOUT, OutgoingSnapshot, WINDOW_BYTES};
use crate::error::Error;
use crate::net::peer::Method;
use crate::proto::peer::install_snapshot_response::Outcome;
use crate::proto::peer::{InstallSnapshotRequest, PutSnapshotRequest, PutSnapshotResponse};
use crate::raft::machine::snapshots::SnapshotStart;
use crate::raft::network::MemberClient;
use crate::raft::{Vote, log_id_to_proto, vote_from_proto, vote_to_proto};
use crate::runtime::environment;
use crate::util::checksum::crc32c;

/// How long a transfer may make no progress.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);

/// How often a member that needs a snapshot is polled while it is down.
const DOWN_RETRY: Duration = Duration::from_millis(500);

/// The delay before a chunk is resent, and between polls of a running installation.
const RETRY: Duration = Duration::from_millis(100);

/// The chunks of a snapshot on their way to a member.
struct Upload<'a> {
    id: u64,
    term: u64,
    snapshot: &'a mut OutgoingSnapshot,
    /// The chunks that were produced but not yet acknowledged, oldest first. They are kept so that they can be sent again.
    unacknowledged: VecDeque<PutSnapshotRequest>,
    /// When the member last acknowledged a chunk.
    progressed: Instant,
}

impl Upload<'_> {
    /// Returns the chunk at position `index` of `unacknowledged`. If `index` is just past the end, produces the next chunk first. `None`
    /// after the last chunk.
    async fn chunk(&mut self, index: usize) -> Result<Option<PutSnapshotRequest>, Failure> {
        if index == self.unacknowledged.len() && !self.snapshot.end {
            self.snapshot.advance(CHUNK_BYTES).await.map_err(|err| Failure::Final(internal(err)))?;
            let OutgoingSnapshot { offset, piece, .. } = &*self.snapshot;
            let chunk = PutSnapshotRequest { id: self.id, term: self.term, offset: *offset, bytes: piece.clone(), crc32c: crc32c(piece) };
            self.unacknowledged.push_back(chunk);
        }
        Ok(self.unacknowledged.get(index).cloned())
    }
}

enum Failure {
    /// The transfer may be resumed, unless it has stalled or the status is `FailedPrecondition`; `put_chunks` decides.
    Temporary(Status),
    Final(Status),
}

fn internal(err: Error) -> Status {
    Status::internal(err.to_string())
}

impl MemberClient {
    /// Sends a snapshot and waits for its installation. `vote` is this leader's Raft vote; returns the vote that the member replies with.
    ///
    /// # Errors
    /// The cause of the failure; a retry needs a new snapshot. If the member is down or refuses snapshots at the start, the error is
    /// returned only once it accepts them, however long that takes.
    pub(in crate::raft) async fn send_snapshot(&self, vote: &Vote, start: SnapshotStart) -> Result<Vote, Status> {
        if let Err(status) = self.check_accepts_snapshots().await {
            // Release the pin on the history, and wait for the member. Then fail, so that openraft starts over with a current snapshot.
            drop(start);
            let peer = format!("{:x}", self.id());
            tracing::warn!(peer, error = status.message(), "a member needs a snapshot; it is sent when the member accepts one");
            loop {
                sleep(DOWN_RETRY).await;
                if self.check_accepts_snapshots().await.is_ok() {
                    return Err(status);
                }
            }
        }

        let counters = self.network.transport.counters().clone();
        // `transfer` tracks this transfer in the member's metrics.
        let transfer = counters.peers.get(self.id()).map(|peer| peer.begin_sending());
        let peer = format!("{:x}", self.id());
        let id = environment::random();
        let revision = start.pin.at();
        let identity = self.network.transport.identity();
        let mut snapshot = OutgoingSnapshot::new(identity.cluster_id, identity.member_id, start).map_err(internal)?;
        let index = snapshot.last.map_or(0, |id| id.index);
        tracing::info!(peer, id = %format_args!("{id:x}"), index, revision, "sending a snapshot");

        // Give up if the entry that follows the snapshot is *abandoned*: the log is no longer retained for it, so the member could not
        // continue from this snapshot.
        tokio::select! {
            biased;
            status = self.network.until_abandoned(snapshot.last) => return Err(status),
            sent = self.put_chunks(id, vote.leader_id.term, &mut snapshot) => sent?,
        }

        let size = snapshot.next_offset();
        let vote = self.install(id, vote, &snapshot).await?;
        counters.snapshots_sent.inc();
        if let Some(transfer) = transfer {
            transfer.done();
        }
        tracing::info!(peer, id = %format_args!("{id:x}"), size, "a snapshot was sent");
        Ok(vote)
    }

    /// Reports that the snapshot has advanced: to the link, which extends the timeouts of calls during a transfer, and to the metrics.
    fn record_progress(&self) {
        self.link.record_transfer();
        if let Some(peer) = self.network.transport.counters().peers.get(self.id()) {
            peer.record_snapshot_step();
        }
    }

    /// Checks that the member is up, and accepts snapshots.
    async fn check_accepts_snapshots(&self) -> Result<(), Status> {
        // A chunk at this offset belongs to no snapshot, so the call has no effect.
        let request = PutSnapshotRequest { offset: u64::MAX, ..PutSnapshotRequest::default() };
        let response = self.call(request, CHUNK_TIMEOUT).await?;
        if !response.refused.is_empty() {
            return Err(Status::unavailable(response.refused));
        }
        Ok(())
    }

    /// Sends all chunks. After a failure, the chunks that the member has not acknowledged are sent again.
    async fn put_chunks(&self, id: u64, term: u64, snapshot: &mut OutgoingSnapshot) -> Result<(), Status> {
        let mut upload = Upload { id, term, snapshot, unacknowledged: VecDeque::new(), progressed: Instant::now() };
        loop {
            match self.pipeline_chunks(&mut upload).await {
                Ok(()) => return Ok(()),
                Err(Failure::Final(status)) => return Err(status),
                // `FailedPrecondition` means that the member rejects this leader's identity, which a retry would not change.
                Err(Failure::Temporary(status))
                    if status.code() == Code::FailedPrecondition || upload.progressed.elapsed() > STALL_TIMEOUT =>
                {
                    return Err(status);
                }
                Err(Failure::Temporary(status)) => {
                    tracing::debug!(peer = %format_args!("{:x}", self.id()), error = status.message(), "resending snapshot chunks");
                    sleep(RETRY).await;
                }
            }
        }
    }

    /// Sends chunks without waiting for each reply. The window grows by one chunk with each prompt reply, and shrinks with each late one.
    async fn pipeline_chunks(&self, upload: &mut Upload<'_>) -> Result<(), Failure> {
        let connected = timeout(CHUNK_TIMEOUT, self.link.connect(Method::PutSnapshot.lane())).await;
        let route = connected.unwrap_or_else(|_| Err(Status::unavailable("no connection"))).map_err(Failure::Temporary)?;

        // The member accepts chunks only in order, so send one at a time if the route may reorder them.
        let window_max = if route.keeps_order() { WINDOW_BYTES / CHUNK_BYTES } else { 1 };
        let mut window = 1;
        // The calls in flight belong to the first chunks of `unacknowledged`, in order. So their count is the index of the next chunk.
        let mut in_flight = VecDeque::new();
        loop {
            while in_flight.len() < window
                && let Some(chunk) = upload.chunk(in_flight.len()).await?
            {
                let range = chunk.offset..chunk.offset + chunk.bytes.len() as u64;
                in_flight.push_back((range, Instant::now(), route.call(Method::PutSnapshot, chunk, CHUNK_TIMEOUT)));
            }

            let Some((range, sent, reply)) = in_flight.pop_front() else { return Ok(()) };
            let PutSnapshotResponse { have, refused, .. } = reply.await.map_err(|err| Failure::Temporary(err.into()))?;
            if !refused.is_empty() {
                return Err(Failure::Temporary(Status::unavailable(refused)));
            }

            // `have` is the number of bytes that the member has stored, and is at least `range.end` if all went well. If only this chunk is
            // missing, it can be sent again. Any other shortfall ends the transfer, because earlier chunks are no longer kept.
            if have == range.start {
                return Err(Failure::Temporary(Status::data_loss("a chunk arrived damaged or out of order")));
            }
            if have < range.end {
                return Err(Failure::Final(Status::aborted(format!(
                    "the member has {have} bytes of the snapshot instead of {}",
                    range.start
                ))));
            }

            upload.unacknowledged.pop_front();
            upload.progressed = Instant::now();
            self.record_progress();
            self.network.transport.counters().snapshot_sent_bytes.add(range.end - range.start);
            window = if sent.elapsed() < CHUNK_LATENCY { (window + 1).min(window_max) } else { (window - 1).max(1) };
        }
    }

    /// Requests the installation of a transferred snapshot, and waits for it.
    async fn install(&self, id: u64, vote: &Vote, snapshot: &OutgoingSnapshot) -> Result<Vote, Status> {
        let size = snapshot.next_offset();
        let vote = Some(vote_to_proto(vote));
        let last = snapshot.last.map(log_id_to_proto);
        let mut responded = Instant::now();
        loop {
            let request = InstallSnapshotRequest { id, size, vote, last };
            let response = self.call(request, CHUNK_TIMEOUT).await;
            match response.map(|response| response.outcome) {
                Ok(Some(Outcome::Vote(vote))) => return Ok(vote_from_proto(vote)),
                Ok(Some(Outcome::Refused(why))) => return Err(Status::aborted(why)),
                // The installation is running. It may take as long as it needs.
                Ok(Some(Outcome::Pending(_))) => {
                    responded = Instant::now();
                    self.record_progress();
                }
                Ok(None) => return Err(Status::internal("the response has no outcome")),
                Err(status) if status.code() == Code::FailedPrecondition || responded.elapsed() > STALL_TIMEOUT => return Err(status),
                Err(_) => {}
            }
            sleep(RETRY).await;
        }
    }
}
