//! Passes the leader's messages (entries, heartbeats and leadership transfers) to openraft.
//!
//! Entries must first be *admitted*. They are paced to the speed at which the state is written, wait for room in the log, and may be
//! refused if a disk is full or has stalled. The messages also reveal whether this member has [lost entries](super::lost_entries), or runs
//! on [outdated] data.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use openraft::EntryPayload;
use openraft::raft::AppendError;
use prost::Message;
use tokio::sync::Mutex;
use tonic::Code;

use super::context::{BACKLOG_POLL_INTERVAL, MemberContext};
use super::fitness::{Fitness, needs_space};
use super::membership::outdated;
use super::write_pacer::WritePacer;
use crate::error::{ApplyError, Error, Result};
use crate::proto::peer::append_response::Outcome;
use crate::proto::peer::{AppendRequest, AppendResponse, TransferLeaderRequest, TransferLeaderResponse};
use crate::raft::{decode_payload, log_id_from_proto, rpc, vote_from_proto};
use crate::storage::wal::Room;

/// A member with a full disk still accepts this many bytes of puts, even if the others could commit without it. When all disks fill up at
/// once, the compaction that frees space follows the last few puts in the log. A member that refused those puts could not receive the
/// compaction either.
const LATE_PUT_BYTES_MAX: usize = 1 << 20;

pub(crate) struct RaftService {
    ctx: Arc<MemberContext>,
    fitness: Arc<Fitness>,
    pacer: WritePacer,
    /// The total size of the appends that have been admitted but not yet answered. Their entries may not have reached the log yet.
    appending_bytes: AtomicUsize,
    /// The bytes of puts that were accepted since the disk became full.
    late_put_bytes: AtomicUsize,
    /// Keeps appends in order while one of them waits for room in the log.
    admission: Mutex<()>,
}

/// Counts an append in `appending_bytes` until the append is answered or dropped. The fields are that counter and the append's size.
struct Appending<'a>(&'a AtomicUsize, usize);

impl Drop for Appending<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(self.1, Ordering::Relaxed);
    }
}

impl RaftService {
    pub(super) fn new(ctx: Arc<MemberContext>, fitness: Arc<Fitness>, pacer: WritePacer) -> RaftService {
        RaftService {
            ctx,
            fitness,
            pacer,
            appending_bytes: AtomicUsize::new(0),
            late_put_bytes: AtomicUsize::new(0),
            admission: Mutex::default(),
        }
    }

    /// Appends entries, and responds once they are on disk.
    ///
    /// # Errors
    /// Fails if a disk is full or has stalled, because accepting the entries would stop this member or exhaust its memory. The leader
    /// retries.
    pub async fn append(&self, request: AppendRequest) -> Result<AppendResponse> {
        self.record_commit(&request);
        let _appending = self.admit(&request).await?;
        self.pass_to_raft(request).await
    }

    fn record_commit(&self, request: &AppendRequest) {
        if let Some(committed) = request.committed {
            self.fitness.record_commit(committed.index);
        }
    }

    /// Waits until the request's entries may be appended: the state's background writer and the earlier appends must keep up, and the log
    /// must have room.
    async fn admit(&self, request: &AppendRequest) -> Result<Appending<'_>> {
        let len = if request.entries.is_empty() { 0 } else { request.encoded_len() };

        // A peer that uses unary gRPC calls instead of peer streams sends its heartbeats as empty appends. Such a heartbeat may overtake
        // the entries that wait here, if it names no `previous` entry or one that is in the log. Otherwise `previous` may be among the
        // waiting entries, so the heartbeat waits its turn.
        let is_independent = len == 0 && request.previous.map(log_id_from_proto).is_none_or(|id| self.ctx.wal.log_id(id.index).is_some());
        let _turn = if is_independent { None } else { Some(self.admission.lock().await) };

        // `backlog` is `Some` if a disk has stalled. Skip the pacing then, because the loop below rejects the entries anyway.
        if len > 0 && self.fitness.backlog().is_none() {
            // A follower tolerates twice as many unwritten bytes as a leader.
            let is_following = true;
            self.pacer.pace(len, is_following, request.committed.map(|id| id.index)).await?;
        }
        if len > 0 {
            self.protect_reserve(request)?;
        }

        while !request.entries.is_empty() {
            if let Some(problem) = self.fitness.backlog() {
                return Err(Error::Refused { code: Code::ResourceExhausted as i32, message: problem.description().into() });
            }
            // An admitted append is decoded, and may then take several times its size. So with a low `memory-limit`, only a part of the
            // leader's window is admitted at a time.
            let appending_bytes = self.appending_bytes.load(Ordering::Relaxed);
            match self.ctx.wal.room_for(len, appending_bytes) {
                Room::Available if appending_bytes < self.ctx.options.budget.log_cache_bytes => break,
                Room::Available | Room::Pending => self.ctx.pause(BACKLOG_POLL_INTERVAL).await?,
                Room::Exhausted => return Err(ApplyError::NoSpace.into()),
            }
        }

        self.appending_bytes.fetch_add(len, Ordering::Relaxed);
        Ok(Appending(&self.appending_bytes, len))
    }

    /// Refuses puts beyond [`LATE_PUT_BYTES_MAX`] if the disk is full and the cluster does not need this member to commit. That keeps the
    /// disk's reserved space for the deletes and compactions that free space.
    fn protect_reserve(&self, request: &AppendRequest) -> Result<()> {
        if !self.fitness.is_disk_full() {
            self.late_put_bytes.store(0, Ordering::Relaxed);
            return Ok(());
        }
        // Report the full disk at once, because the leader keeps proposing puts until it knows.
        self.fitness.announce();

        let mut late_bytes = self.late_put_bytes.load(Ordering::Relaxed);
        for entry in &request.entries {
            // Only a `Normal` entry holds commands, and so puts. A malformed entry is rejected later, in `pass_to_raft`.
            let Ok(EntryPayload::Normal(proposal)) = decode_payload(entry.payload.clone()) else { continue };
            let bytes: usize = proposal.commands().iter().filter(|command| needs_space(command)).map(Message::encoded_len).sum();
            late_bytes = late_bytes.saturating_add(bytes);

            // Refuse the puts only if the other voters form a quorum without this member. Which of them count depends on whether the entry
            // is already committed; see `may_refuse_puts`. If the leader reports no commit, its `None` is less than any index.
            let is_committed = entry.id.map(|id| id.index) <= request.committed.map(|id| id.index);
            if bytes > 0 && late_bytes > LATE_PUT_BYTES_MAX && self.fitness.may_refuse_puts(is_committed) {
                return Err(ApplyError::NoSpace.into());
            }
        }
        self.late_put_bytes.store(late_bytes, Ordering::Relaxed);
        Ok(())
    }

    async fn pass_to_raft(&self, request: AppendRequest) -> Result<AppendResponse> {
        let request = rpc::append_from_proto(request).map_err(Error::Failed)?;
        // Stop this member if the append proves that its data is an old copy, from a time when it was the only voter.
        outdated::check_leader(&self.ctx, &request.vote)?;

        let answer = self.ctx.raft.append_entries(request).await.map_err(Error::of_raft)?;
        if !matches!(answer, Err(AppendError::HigherVote(_))) {
            // The append was not rejected as coming from an outdated leader, so it counts as contact with the leader.
            self.ctx.leadership.hear_leader();
        }
        Ok(rpc::append_answer(answer))
    }

    /// Handles a heartbeat. Its `previous`, if any, is an entry that this member has acknowledged. A request with entries is handled as an
    /// append.
    pub async fn heartbeat(&self, request: AppendRequest) -> Result<AppendResponse> {
        if !request.entries.is_empty() {
            return self.append(request).await;
        }

        let vote = request.vote.map(vote_from_proto);
        let previous = request.previous.map(log_id_from_proto);
        // A heartbeat that names no entry is the leader's check that it still leads, for a linearizable read. The check only compares
        // votes, so if they are equal, it can be answered without going through Raft's event loop.
        let is_confirmation = previous.is_none() && request.committed.is_none();
        if is_confirmation && vote.is_some() && vote == self.ctx.vote() {
            self.ctx.leadership.hear_leader();
            return Ok(rpc::append_answer(Ok(None)));
        }

        self.record_commit(&request);
        let answer = self.pass_to_raft(request).await?;
        // A conflict at an acknowledged entry means that this member has lost that entry.
        if let (Some(Outcome::Conflict(_)), Some(acknowledged)) = (&answer.outcome, previous) {
            self.fitness.lost_entries.record(acknowledged).await?;
        }
        Ok(answer)
    }

    /// Handles a leadership transfer from the leader. If this member is the transferee, it stands for election, or refuses if it is unfit
    /// to lead.
    pub async fn transfer_leader(&self, request: TransferLeaderRequest) -> Result<TransferLeaderResponse> {
        let problem = self.fitness.problem();
        if request.to == self.ctx.id() && !problem.may_lead() {
            return Ok(TransferLeaderResponse { refused: problem.description().into() });
        }

        self.ctx.leadership.record_handover();
        let vote = vote_from_proto(request.vote.unwrap_or_default());
        let request = openraft::raft::TransferLeaderRequest::new(vote, request.to, request.last.map(log_id_from_proto));

        // Use a timeout, because the transferee waits until it has the leader's whole log, which may never arrive.
        let answer = self.ctx.within(self.fitness.election_timeout(), self.ctx.raft.handle_transfer_leader(request)).await?;
        let answer = answer.map_err(Error::of_raft)?;
        Ok(TransferLeaderResponse { refused: answer.err().map_or_else(String::new, |err| err.to_string()) })
    }
}
