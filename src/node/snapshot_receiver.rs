//! Receives and installs a snapshot: what a leader sends to a member that lacks entries which are no longer in the log.
//!
//! The leader sends it in pieces, each with its checksum, its offset, and the id of this very snapshot; the answer says how much of it is in the
//! file here. So after a broken connection the leader continues where the file ends. When all of it is there, the leader asks to have it installed,
//! again and again until that is done: a call is short, however long the work takes.
//!
//! ```text
//! PutSnapshot {id 7, offset 0, 512 KiB}        ->  have 524288
//! PutSnapshot {id 7, offset 524288, 512 KiB}   ->  the connection breaks
//! PutSnapshot {id 7, offset 524288, 512 KiB}   ->  have 1048576
//! InstallSnapshot {id 7, size 1048576, vote}   ->  pending … the vote, as the answer to any message of a leader
//! ```
//!
//! # Invariants
//! - There is one file at most; a leader of a later term, and a leader's new attempt, replace it. While a snapshot is installed no other is begun.
//! - The state in use is not touched before openraft has accepted the snapshot; see [`build`](crate::raft::transfer::build).
//! - Disk work is done in bounded steps on the threads that are kept for it, but for the last, which reads the new store as a start does.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use openraft::raft::AppendEntriesRequest;
use tokio::sync::{Mutex, watch};
use tokio::time::Instant;

use super::context::MemberContext;
use super::fitness::Fitness;
use crate::error::{Error, Result};
use crate::metrics::peers::Transfer;
use crate::proto::internal::Vote as VoteMessage;
use crate::proto::peer::install_snapshot_response::Outcome;
use crate::proto::peer::{InstallSnapshotRequest, InstallSnapshotResponse, Nothing, PutSnapshotRequest, PutSnapshotResponse};
use crate::proto::stream::Problem;
use crate::raft::apply::SnapshotHandle;
use crate::raft::machine::PreparedState;
use crate::raft::transfer::SnapshotFile;
use crate::raft::transfer::build::StateBuilder;
use crate::raft::{LogId, Vote, log_id_from_proto, vote_from_proto, vote_to_proto};

/// How long a request to install a snapshot waits before it is answered with `pending`.
const INSTALL_WAIT: Duration = Duration::from_millis(100);

/// How long a snapshot waits for its next piece. Beyond it, it is dropped: a sender that continues all the same has to begin again.
const IDLE_TIMEOUT: Duration = Duration::from_secs(120);

/// How often snapshots and stores that are no longer used are looked for.
const RELEASE_INTERVAL: Duration = Duration::from_millis(500);

/// See the module's head.
pub(crate) struct SnapshotReceiver {
    ctx: Arc<MemberContext>,
    fitness: Arc<Fitness>,
    incoming: Mutex<Option<IncomingSnapshot>>,
}

struct IncomingSnapshot {
    /// The sender's id for it, and the sender's term.
    id: u64,
    term: u64,
    /// Bytes of it that are in the file.
    have: u64,
    last_piece: Instant,
    progress: Progress,
}

enum Progress {
    Receiving {
        file: Arc<SnapshotFile>,
        /// Counts as failed unless all of it arrives.
        transfer: Option<Transfer>,
    },
    /// None while the installation is under way, and in the end the vote or what was wrong.
    Installing(watch::Receiver<Option<Result<VoteMessage, String>>>),
}

impl IncomingSnapshot {
    fn is_installing(&self) -> bool {
        matches!(&self.progress, Progress::Installing(done) if done.borrow().is_none() && done.has_changed().is_ok())
    }
}

impl SnapshotReceiver {
    pub(super) fn new(ctx: Arc<MemberContext>, fitness: Arc<Fitness>) -> Arc<SnapshotReceiver> {
        Arc::new(SnapshotReceiver { ctx, fitness, incoming: Mutex::new(None) })
    }

    /// Whether a snapshot is being installed.
    pub fn is_installing(&self) -> bool {
        self.incoming.try_lock().is_ok_and(|incoming| incoming.as_ref().is_some_and(IncomingSnapshot::is_installing))
    }

    /// Takes a piece of a snapshot.
    pub async fn put(&self, request: PutSnapshotRequest) -> Result<PutSnapshotResponse> {
        self.ctx.check_running()?;
        let refused = |reason: String| Ok(PutSnapshotResponse { have: 0, refused: reason });
        if let Some(problem @ (Problem::LogStalled | Problem::StateStalled)) = self.fitness.serious_problem() {
            return refused(problem.description().into());
        }
        let mut slot = self.incoming.lock().await;
        let is_installing = slot.as_ref().is_some_and(IncomingSnapshot::is_installing);
        if self.ctx.wal.space_low() && !is_installing {
            // The log needs what space there is. The leader waits until there is more, and begins again.
            if let Some(old) = slot.take() {
                self.ctx.blocking(move || drop(old)).await?;
            }
            return refused("its disk is full".into());
        }
        if slot.as_ref().is_none_or(|incoming| incoming.id != request.id) {
            match &*slot {
                _ if is_installing => return refused("another snapshot is being installed".into()),
                Some(incoming) if incoming.term > request.term && request.offset == 0 => {
                    return refused(format!("the leader of term {} is sending one", incoming.term));
                }
                // It was begun before this member's start, or replaced by another.
                _ if request.offset > 0 => return Ok(PutSnapshotResponse::default()),
                _ => {}
            }
            let old = slot.take();
            *slot = Some(self.begin(&request, old).await?);
        }
        let Some(incoming) = slot.as_mut() else { return refused("there is no snapshot".into()) };
        incoming.last_piece = Instant::now();
        let have = |have| Ok(PutSnapshotResponse { have, refused: String::new() });
        let file = match &incoming.progress {
            Progress::Receiving { file, .. } if request.offset == incoming.have && !request.bytes.is_empty() => file.clone(),
            _ => return have(incoming.have),
        };
        if crc32c::crc32c(&request.bytes) != request.crc32c {
            tracing::warn!(offset = request.offset, "a piece of a snapshot arrived damaged, and is requested again");
            return have(incoming.have);
        }
        let len = request.bytes.len() as u64;
        // When the call ends before this does, the same piece comes again and overwrites itself.
        let written = self.ctx.blocking(move || file.write(request.offset, &request.bytes));
        if let Err(err) = written.await? {
            // The log needs its space.
            let failed = slot.take();
            self.ctx.blocking(move || drop(failed)).await?;
            return Err(err);
        }
        incoming.have += len;
        self.ctx.counters().snapshot_received_bytes.add(len);
        have(incoming.have)
    }

    /// Makes the file of a new snapshot, in place of an old one.
    async fn begin(&self, request: &PutSnapshotRequest, old: Option<IncomingSnapshot>) -> Result<IncomingSnapshot> {
        let (dir, id) = (self.ctx.options.member_dir.clone(), request.id);
        let file = self.ctx.blocking(move || {
            drop(old);
            SnapshotFile::create(&dir, id)
        });
        let file = Arc::new(file.await??);
        let transfer = self.ctx.counters().peers.get(self.ctx.leadership.leader()).map(|leader| leader.begin_receiving());
        tracing::info!(id = %format_args!("{:x}", request.id), term = request.term, "receiving a snapshot from the leader");
        let progress = Progress::Receiving { file, transfer };
        Ok(IncomingSnapshot { id: request.id, term: request.term, have: 0, last_piece: Instant::now(), progress })
    }

    /// Installs the snapshot that was received, or reports how far that is.
    pub async fn install(self: &Arc<Self>, request: InstallSnapshotRequest) -> Result<InstallSnapshotResponse> {
        self.ctx.check_running()?;
        let answer = |outcome| Ok(InstallSnapshotResponse { outcome: Some(outcome) });
        let mut done = {
            let mut slot = self.incoming.lock().await;
            let Some(incoming) = slot.as_mut().filter(|incoming| incoming.id == request.id) else {
                return answer(Outcome::Refused("there is no such snapshot here".into()));
            };
            match &mut incoming.progress {
                Progress::Installing(done) => done.clone(),
                Progress::Receiving { .. } if incoming.have != request.size => {
                    return answer(Outcome::Refused(format!("{} of its {} bytes are here", incoming.have, request.size)));
                }
                Progress::Receiving { file, transfer } => {
                    let (Some(vote), Some(last)) = (request.vote, request.last) else {
                        return answer(Outcome::Refused("the request lacks the leader's vote or the last entry".into()));
                    };
                    if let Some(transfer) = transfer.take() {
                        transfer.done();
                    }
                    let (report, done) = watch::channel(None);
                    let (receiver, file) = (self.clone(), file.clone());
                    incoming.progress = Progress::Installing(done.clone());
                    self.ctx.spawn(async move {
                        let outcome = receiver.replace_state(&file, vote_from_proto(vote), log_id_from_proto(last)).await;
                        let outcome = outcome.map_err(|err| {
                            tracing::error!(error = %err, "a snapshot from the leader could not be installed");
                            err.to_string()
                        });
                        let _ = receiver.ctx.blocking(move || drop(file)).await;
                        report.send_replace(Some(outcome));
                    });
                    done
                }
            }
        };
        // If the member stops meanwhile there will be no outcome.
        let _ = tokio::time::timeout(INSTALL_WAIT, done.wait_for(Option::is_some)).await;
        let outcome = done.borrow().clone();
        answer(match outcome {
            None => Outcome::Pending(Nothing {}),
            Some(Ok(vote)) => Outcome::Vote(vote),
            Some(Err(reason)) => Outcome::Refused(reason),
        })
    }

    /// Makes a state of a file and hands it to openraft, which has it replace the current one if it is newer.
    async fn replace_state(&self, file: &SnapshotFile, vote: Vote, last: LogId) -> Result<VoteMessage> {
        let machine = &self.ctx.machine;
        let began = machine.now();
        let prepared = self.prepare(file.path().to_owned(), last).await?;
        let store = prepared.store().clone();
        let snapshot = openraft::storage::Snapshot { meta: prepared.meta(), snapshot: SnapshotHandle::Incoming(Box::new(prepared)) };
        // First a heartbeat that commits the snapshot's last entry if the log has it: the log is applied then, and the snapshot is ignored.
        // Otherwise openraft (0.10.0-alpha.37) moves its log position back to the snapshot, and applies no later entry until a new one comes.
        let commit = AppendEntriesRequest { vote, prev_log_id: Some(last), entries: Vec::new(), leader_commit: Some(last) };
        // A refusal of the vote, or a Raft that has stopped, shows in the next answer too.
        let _ = self.ctx.raft.append_entries(commit).await;
        let answer = self.ctx.raft.install_full_snapshot(vote, snapshot).await;
        if machine.current.is(&store) {
            tracing::info!(entry = last.index, took = ?machine.now().saturating_sub(began), "installed a snapshot");
        } else {
            tracing::info!(entry = last.index, "a snapshot was not needed any more");
            machine.retire(store);
        }
        let answer = answer.map_err(Error::failed)?;
        Ok(vote_to_proto(&answer.vote))
    }

    /// Makes a store of a file, step by step.
    async fn prepare(&self, path: PathBuf, last: LogId) -> Result<PreparedState> {
        let (machine, cluster) = (self.ctx.machine.clone(), self.ctx.identity.cluster_id);
        let mut builder = self.ctx.blocking(move || StateBuilder::begin(&path, &machine, cluster, last)).await??;
        let mut more = true;
        while more {
            // A builder that has failed is dropped in there, with its files.
            (builder, more) = self.ctx.blocking(move || builder.step().map(|more| (builder, more))).await??;
        }
        let (machine, options) = (self.ctx.machine.clone(), self.ctx.options.history.clone());
        self.ctx.blocking(move || builder.finish(&machine, options)).await?
    }

    /// Removes a snapshot whose sender has stopped sending, which may be as large as the state, and stores that snapshots have replaced, when
    /// nothing reads them any more.
    pub(super) async fn release_unused(self: Arc<Self>) {
        loop {
            // Only other members send any.
            if !self.ctx.machine.has_retired() {
                self.ctx.leadership.peers().await;
            }
            self.ctx.next_tick(RELEASE_INTERVAL).await;
            let unused = self.ctx.machine.take_unused();
            let is_idle = |incoming: &mut IncomingSnapshot| {
                matches!(incoming.progress, Progress::Receiving { .. }) && incoming.last_piece.elapsed() >= IDLE_TIMEOUT
            };
            let idle = self.incoming.try_lock().ok().and_then(|mut slot| slot.take_if(is_idle));
            if let Some(idle) = &idle {
                tracing::info!(id = %format_args!("{:x}", idle.id), have = idle.have, "no further piece of a snapshot has come: removing it");
            }
            if idle.is_some() || !unused.is_empty() {
                // What cannot be removed now is removed by the next start.
                let _ = self.ctx.blocking(move || drop((unused, idle))).await;
            }
        }
    }
}
