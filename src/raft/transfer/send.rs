//! The leader's side: sends a snapshot to a member and has it installed there.
//!
//! After [`STUCK`] without any progress the transfer is given up, and openraft begins another with a new snapshot. For a member that is down
//! nothing is held, and no further snapshot is begun until it answers: beginning one copies what is stored beside the history, on the
//! thread that does everything.

use std::time::Duration;

use tokio::time::{Instant, sleep};
use tonic::{Code, Status};

use super::write::SnapshotStart;
use super::{OutgoingSnapshot, PIECE_TIMEOUT};
use crate::environment;
use crate::error::Error;
use crate::proto::peer::install_snapshot_response::Outcome;
use crate::proto::peer::{InstallSnapshotRequest, PutSnapshotRequest};
use crate::raft::network::MemberClient;
use crate::raft::{Vote, log_id_to_proto, vote_from_proto, vote_to_proto};

/// How long a transfer may be without any progress.
const STUCK: Duration = Duration::from_secs(60);

/// How often a member that is down is called, to send it a snapshot.
const DOWN_RETRY: Duration = Duration::from_millis(500);

/// The pause before a piece is sent again, and before a running installation is asked for again.
const RETRY: Duration = Duration::from_millis(100);

impl MemberClient {
    /// Sends a snapshot and has it installed. Returns the member's vote.
    ///
    /// # Errors
    /// What went wrong; another attempt needs another snapshot. For a member that is down it is returned when the member is up again, however
    /// long that takes.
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
            self.put_piece(id, vote.leader_id.term, &snapshot).await?;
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
        // A piece at this offset belongs to no snapshot, so the call has no effect.
        let request = PutSnapshotRequest { offset: u64::MAX, ..PutSnapshotRequest::default() };
        let response = self.call(request, PIECE_TIMEOUT).await?;
        if response.refused.is_empty() { Ok(()) } else { Err(Status::unavailable(response.refused)) }
    }

    /// Sends a snapshot's newest piece until the member has it.
    async fn put_piece(&self, id: u64, term: u64, snapshot: &OutgoingSnapshot) -> Result<(), Status> {
        let (offset, bytes, crc32c) = (snapshot.offset, &snapshot.piece, crc32c::crc32c(&snapshot.piece));
        let began = Instant::now();
        loop {
            let request = PutSnapshotRequest { id, term, offset, bytes: bytes.clone(), crc32c };
            let response = self.call(request, PIECE_TIMEOUT).await;
            let failed = match response {
                Ok(response) if !response.refused.is_empty() => Status::unavailable(response.refused),
                Ok(response) if response.have == snapshot.next_offset() => return Ok(()),
                Ok(response) if response.have == offset => Status::data_loss("the piece arrives damaged"),
                Ok(response) => {
                    return Err(Status::aborted(format!("the member has {} bytes of the snapshot instead of {offset}", response.have)));
                }
                Err(status) => status,
            };
            if failed.code() == Code::FailedPrecondition || began.elapsed() > STUCK {
                return Err(failed);
            }
            tracing::debug!(peer = %format_args!("{:x}", self.id()), offset, error = failed.message(), "a piece of a snapshot is sent again");
            sleep(RETRY).await;
        }
    }

    /// Has a snapshot that was sent installed, and waits until it is.
    async fn install(&self, id: u64, vote: &Vote, snapshot: &OutgoingSnapshot) -> Result<Vote, Status> {
        let (size, vote, last) = (snapshot.next_offset(), Some(vote_to_proto(vote)), snapshot.last.map(log_id_to_proto));
        let mut responded = Instant::now();
        loop {
            let request = InstallSnapshotRequest { id, size, vote, last };
            let response = self.call(request, PIECE_TIMEOUT).await;
            match response.map(|response| response.outcome) {
                Ok(Some(Outcome::Vote(vote))) => return Ok(vote_from_proto(vote)),
                Ok(Some(Outcome::Refused(why))) => return Err(Status::aborted(why)),
                // The installation is running. It may take as long as it needs.
                Ok(Some(Outcome::Pending(_))) => responded = Instant::now(),
                Ok(None) => return Err(Status::internal("a response without an outcome")),
                Err(status) if status.code() == Code::FailedPrecondition || responded.elapsed() > STUCK => return Err(status),
                Err(_) => {}
            }
            sleep(RETRY).await;
        }
    }
}
