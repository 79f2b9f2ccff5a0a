//! The leader's side: sends a snapshot to a member and requests its installation.
//!
//! After [`STALL_TIMEOUT`] without progress the transfer is abandoned, and openraft starts a new transfer with a new snapshot. Nothing
//! stays pinned for a member that is down, and no new snapshot is started until that member responds, because starting a snapshot copies
//! all metadata on the leader's main thread.

use std::time::Duration;

use tokio::time::{Instant, sleep};
use tonic::{Code, Status};

use super::{CHUNK_TIMEOUT, OutgoingSnapshot};
use crate::error::Error;
use crate::proto::peer::install_snapshot_response::Outcome;
use crate::proto::peer::{InstallSnapshotRequest, PutSnapshotRequest};
use crate::raft::machine::snapshots::SnapshotStart;
use crate::raft::network::MemberClient;
use crate::raft::{Vote, log_id_to_proto, vote_from_proto, vote_to_proto};
use crate::util::environment;

/// How long a transfer may make no progress.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);

/// How often a member that needs a snapshot is polled while it is down.
const DOWN_RETRY: Duration = Duration::from_millis(500);

/// The delay before a chunk is resent, and between polls of a running installation.
const RETRY: Duration = Duration::from_millis(100);

impl MemberClient {
    /// Sends a snapshot and waits for its installation. Returns the member's vote.
    ///
    /// # Errors
    /// The cause of the failure; a retry needs a new snapshot. If the member is down, the error is returned only once it is up again,
    /// however long that takes.
    pub(in crate::raft) async fn send_snapshot(&self, vote: &Vote, start: SnapshotStart) -> Result<Vote, Status> {
        if let Err(status) = self.check_accepts_snapshots().await {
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
        let transfer = counters.peers.get(self.id()).map(|peer| peer.begin_sending());
        let (peer, id, revision) = (format!("{:x}", self.id()), environment::random(), start.pin.at());
        let failed = |err: Error| Status::internal(err.to_string());
        let identity = self.network.transport.identity();
        let mut snapshot = OutgoingSnapshot::new(identity.cluster_id, identity.member_id, start).map_err(failed)?;
        let index = snapshot.last.map_or(0, |id| id.index);
        tracing::info!(peer, id = %format_args!("{id:x}"), index, revision, "sending a snapshot");
        while !snapshot.end {
            snapshot.advance().await.map_err(failed)?;
            self.put_chunk(id, vote.leader_id.term, &snapshot).await?;
            counters.snapshot_sent_bytes.add(snapshot.piece.len() as u64);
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

    /// Whether the member is up, and accepts snapshots.
    async fn check_accepts_snapshots(&self) -> Result<(), Status> {
        // A chunk at this offset belongs to no snapshot, so the call has no effect.
        let request = PutSnapshotRequest { offset: u64::MAX, ..PutSnapshotRequest::default() };
        let response = self.call(request, CHUNK_TIMEOUT).await?;
        if response.refused.is_empty() { Ok(()) } else { Err(Status::unavailable(response.refused)) }
    }

    /// Sends the snapshot's latest chunk until the member has it.
    async fn put_chunk(&self, id: u64, term: u64, snapshot: &OutgoingSnapshot) -> Result<(), Status> {
        let (offset, bytes, crc32c) = (snapshot.offset, &snapshot.piece, crc32c::crc32c(&snapshot.piece));
        let began = Instant::now();
        loop {
            let request = PutSnapshotRequest { id, term, offset, bytes: bytes.clone(), crc32c };
            let response = self.call(request, CHUNK_TIMEOUT).await;
            let failed = match response {
                Ok(response) if !response.refused.is_empty() => Status::unavailable(response.refused),
                Ok(response) if response.have == snapshot.next_offset() => return Ok(()),
                Ok(response) if response.have == offset => Status::data_loss("the chunk arrived damaged"),
                Ok(response) => {
                    return Err(Status::aborted(format!("the member has {} bytes of the snapshot instead of {offset}", response.have)));
                }
                Err(status) => status,
            };
            if failed.code() == Code::FailedPrecondition || began.elapsed() > STALL_TIMEOUT {
                return Err(failed);
            }
            tracing::debug!(peer = %format_args!("{:x}", self.id()), offset, error = failed.message(), "resending a snapshot chunk");
            sleep(RETRY).await;
        }
    }

    /// Requests the installation of a transferred snapshot, and waits for it.
    async fn install(&self, id: u64, vote: &Vote, snapshot: &OutgoingSnapshot) -> Result<Vote, Status> {
        let (size, vote, last) = (snapshot.next_offset(), Some(vote_to_proto(vote)), snapshot.last.map(log_id_to_proto));
        let mut responded = Instant::now();
        loop {
            let request = InstallSnapshotRequest { id, size, vote, last };
            let response = self.call(request, CHUNK_TIMEOUT).await;
            match response.map(|response| response.outcome) {
                Ok(Some(Outcome::Vote(vote))) => return Ok(vote_from_proto(vote)),
                Ok(Some(Outcome::Refused(why))) => return Err(Status::aborted(why)),
                // The installation is running. It may take as long as it needs.
                Ok(Some(Outcome::Pending(_))) => responded = Instant::now(),
                Ok(None) => return Err(Status::internal("the response has no outcome")),
                Err(status) if status.code() == Code::FailedPrecondition || responded.elapsed() > STALL_TIMEOUT => return Err(status),
                Err(_) => {}
            }
            sleep(RETRY).await;
        }
    }
}
