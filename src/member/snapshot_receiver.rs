//! Receives and installs the snapshot that a leader sends to a member which needs entries that are no longer in the log.
//!
//! The leader sends the snapshot in chunks, each with a checksum, an offset and the snapshot's id. The response says how many bytes are in
//! the local file, so the leader can resume after a broken connection. When the file is complete, the leader repeats the install request
//! until the installation has finished, which keeps each call short.
//!
//! ```text
//! PutSnapshot {id 7, offset 0, 512 KiB}        ->  have 524288
//! PutSnapshot {id 7, offset 524288, 512 KiB}   ->  the connection breaks
//! PutSnapshot {id 7, offset 524288, 512 KiB}   ->  have 1048576
//! InstallSnapshot {id 7, size 1048576, vote}   ->  pending … then the vote, as in any response to a leader
//! ```
//!
//! A background task removes the files of abandoned transfers, and of replaced stores once their last reader is gone.
//!
//! # Invariants
//! - There is at most one snapshot file. A snapshot with a new id replaces it, unless that one comes from a leader of an earlier term. No
//!   snapshot starts while another is being installed.
//! - The current state is not touched until openraft has accepted the snapshot; see [`build`](crate::raft::transfer::build).
//! - Disk work runs on the blocking pool in bounded steps, except for the last step, which loads the new store as at startup.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use openraft::raft::AppendEntriesRequest;
use tokio::sync::{Mutex, watch};
use tokio::time::Instant;

use super::context::MemberContext;
use super::fitness::Fitness;
use crate::error::{Error, Result};
use crate::proto::internal::Vote as VoteMessage;
use crate::proto::peer::install_snapshot_response::Outcome;
use crate::proto::peer::{InstallSnapshotRequest, InstallSnapshotResponse, Nothing, PutSnapshotRequest, PutSnapshotResponse};
use crate::proto::stream::Problem;
use crate::raft::apply::SnapshotHandle;
use crate::raft::machine::PreparedState;
use crate::raft::transfer::SnapshotFile;
use crate::raft::transfer::build::StateBuilder;
use crate::raft::{LogId, Vote, log_id_from_proto, vote_from_proto, vote_to_proto};
use crate::telemetry::metrics::peers::Transfer;
use crate::util::checksum::crc32c;
use crate::util::sync::lock;

/// How long an install request waits before responding with `pending`.
const INSTALL_WAIT: Duration = Duration::from_millis(100);

/// How long a snapshot waits for its next chunk before it is dropped. A sender that continues after that must start over.
const IDLE_TIMEOUT: Duration = Duration::from_secs(120);

/// How long a snapshot counts as offered after the leader's last `PutSnapshot` call.
const OFFER_TIMEOUT: Duration = Duration::from_secs(3);

/// How often unused snapshots and stores are released.
const RELEASE_INTERVAL: Duration = Duration::from_millis(500);

/// Writes a leader's snapshot to a file, and installs it.
pub(crate) struct SnapshotReceiver {
    ctx: Arc<MemberContext>,
    fitness: Arc<Fitness>,
    incoming: Mutex<Option<IncomingSnapshot>>,
    /// When the leader last called [`put`](Self::put), whether or not a chunk was stored.
    offered: std::sync::Mutex<Option<Instant>>,
    /// Held while this member fetches a state from a peer, to repair its own. The leader's snapshot is refused meanwhile, because the disk
    /// may not have room for both.
    pub(super) fetching: Mutex<()>,
}

struct IncomingSnapshot {
    /// The id that the sender assigned to the snapshot, and the sender's term.
    id: u64,
    term: u64,
    /// Bytes written to the file so far.
    have: u64,
    last_chunk: Instant,
    progress: Progress,
}

enum Progress {
    Receiving {
        file: Arc<SnapshotFile>,
        /// The metrics count this transfer as failed unless the whole snapshot arrives.
        transfer: Option<Transfer>,
    },
    /// Holds `None` while the installation is in progress, and the resulting vote or error afterwards.
    Installing(watch::Receiver<Option<Result<VoteMessage, String>>>),
}

impl IncomingSnapshot {
    fn is_installing(&self) -> bool {
        // `has_changed` fails if the installing task has ended without an outcome.
        matches!(&self.progress, Progress::Installing(done) if done.borrow().is_none() && done.has_changed().is_ok())
    }
}

impl SnapshotReceiver {
    pub(super) fn new(ctx: Arc<MemberContext>, fitness: Arc<Fitness>) -> Arc<SnapshotReceiver> {
        Arc::new(SnapshotReceiver { ctx, fitness, incoming: Mutex::new(None), offered: Default::default(), fetching: Mutex::default() })
    }

    /// Whether a snapshot is being installed. Does not wait: the result is false while another call holds `incoming`.
    pub fn is_installing(&self) -> bool {
        self.incoming.try_lock().is_ok_and(|incoming| incoming.as_ref().is_some_and(IncomingSnapshot::is_installing))
    }

    /// Whether the leader is sending a snapshot, or waits to send one.
    pub(super) fn is_offered(&self) -> bool {
        self.is_installing() || lock(&self.offered).is_some_and(|at| at.elapsed() < OFFER_TIMEOUT)
    }

    /// Stores a chunk of a snapshot, if it is the next one and intact. The response has the number of bytes stored so far, or the reason
    /// for a refusal.
    pub async fn put(&self, request: PutSnapshotRequest) -> Result<PutSnapshotResponse> {
        self.ctx.check_running()?;
        let refused = |reason: String| Ok(PutSnapshotResponse { refused: reason, ..PutSnapshotResponse::default() });
        let have = |have| Ok(PutSnapshotResponse { have, refused: String::new(), is_sha256_optional: true });

        // Recorded even if the chunk is refused, so that `repair` waits for the leader's snapshot instead of fetching one.
        *lock(&self.offered) = Some(Instant::now());
        if self.fetching.try_lock().is_err() {
            return refused(Problem::Rebuilding.description().into());
        }
        if let Some(problem @ (Problem::LogStalled | Problem::StateStalled)) = self.fitness.serving_problem() {
            return refused(problem.description().into());
        }

        let mut slot = self.incoming.lock().await;
        let is_installing = slot.as_ref().is_some_and(IncomingSnapshot::is_installing);
        // A *halted* state is unusable until it is replaced. It is no longer written, so the room on its disk is no longer measured. Rely
        // on the log's measurement alone then.
        let is_full = if self.ctx.machine.is_halted() { self.ctx.wal.space_low() } else { self.fitness.is_disk_full() };
        if is_full && !is_installing {
            // Leave the remaining space to the log. The leader waits until more space is free, and starts over.
            if let Some(old) = slot.take() {
                self.ctx.blocking(move || drop(old)).await?;
            }
            return refused("its disk is full".into());
        }

        // A new id starts a new snapshot.
        if slot.as_ref().is_none_or(|incoming| incoming.id != request.id) {
            match &*slot {
                _ if is_installing => return refused("another snapshot is being installed".into()),
                // A leader of an earlier term must not replace a later leader's snapshot.
                Some(incoming) if incoming.term > request.term && request.offset == 0 => {
                    return refused(format!("the leader of term {} is already sending a snapshot", incoming.term));
                }
                // The transfer began before this member restarted, or was replaced by another transfer. Report that none of it is here.
                _ if request.offset > 0 => return have(0),
                _ => {}
            }
            let old = slot.take();
            *slot = Some(self.begin(&request, old).await?);
        }

        let Some(incoming) = slot.as_mut() else { return refused("there is no snapshot".into()) };
        incoming.last_chunk = Instant::now();
        // The metrics need the sender. A member that has just restarted may get the first chunks before it knows its leader.
        if let Progress::Receiving { transfer: transfer @ None, .. } = &mut incoming.progress {
            *transfer = self.begin_transfer(self.ctx.leadership.leader());
        }

        // Only the next chunk is stored. Any other request is only told how many bytes have arrived.
        let file = match &incoming.progress {
            Progress::Receiving { file, .. } if request.offset == incoming.have && !request.bytes.is_empty() => file.clone(),
            _ => return have(incoming.have),
        };
        if crc32c(&request.bytes) != request.crc32c {
            tracing::warn!(offset = request.offset, "a snapshot chunk arrived damaged; requesting it again");
            return have(incoming.have);
        }

        let len = request.bytes.len() as u64;
        // If the call is cancelled during this write, the same chunk is sent again and overwrites itself.
        let written = self.ctx.blocking(move || file.write(request.offset, &request.bytes));
        if let Err(err) = written.await? {
            // Remove the incomplete file, because the disk may be full and the log needs the space.
            let failed = slot.take();
            self.ctx.blocking(move || drop(failed)).await?;
            return Err(err);
        }

        incoming.have += len;
        self.ctx.counters().snapshot_received_bytes.add(len);
        have(incoming.have)
    }

    /// Creates the file for a new snapshot, replacing the old one.
    async fn begin(&self, request: &PutSnapshotRequest, old: Option<IncomingSnapshot>) -> Result<IncomingSnapshot> {
        let dir = self.ctx.dir.clone();
        let id = request.id;
        let file = self.ctx.blocking(move || {
            drop(old);
            dir.map_or_else(SnapshotFile::in_memory, |dir| SnapshotFile::create(dir.checked_path()?, id))
        });
        let file = Arc::new(file.await?.inspect_err(|err| self.ctx.counters().shortage().record(err))?);

        tracing::info!(id = %format_args!("{:x}", request.id), term = request.term, "receiving a snapshot from the leader");
        let progress = Progress::Receiving { file, transfer: None };
        Ok(IncomingSnapshot { id: request.id, term: request.term, have: 0, last_chunk: Instant::now(), progress })
    }

    /// Records the start of a transfer in the metrics, if `sender` is another member.
    fn begin_transfer(&self, sender: u64) -> Option<Transfer> {
        self.ctx.counters().peers.get(sender).map(|peer| peer.begin_receiving())
    }

    /// Installs the received snapshot, or reports that the installation is still pending.
    pub async fn install(self: &Arc<Self>, request: InstallSnapshotRequest) -> Result<InstallSnapshotResponse> {
        self.ctx.check_running()?;
        let answer = |outcome| Ok(InstallSnapshotResponse { outcome: Some(outcome) });

        // The first request starts the installation in a task, and each request waits briefly for its outcome.
        let mut done = {
            let mut slot = self.incoming.lock().await;
            let Some(incoming) = slot.as_mut().filter(|incoming| incoming.id == request.id) else {
                return answer(Outcome::Refused("there is no such snapshot here".into()));
            };
            match &mut incoming.progress {
                Progress::Installing(done) => done.clone(),
                Progress::Receiving { .. } if incoming.have != request.size => {
                    return answer(Outcome::Refused(format!("received only {} of {} snapshot bytes", incoming.have, request.size)));
                }
                Progress::Receiving { file, transfer } => {
                    let (Some(vote), Some(last)) = (request.vote, request.last) else {
                        return answer(Outcome::Refused("the request lacks the leader's vote or the last entry".into()));
                    };
                    // A small snapshot may be complete before this member knows its leader. The vote names the sender.
                    if let Some(transfer) = transfer.take().or_else(|| self.begin_transfer(vote.node)) {
                        transfer.done();
                    }

                    let (report, done) = watch::channel(None);
                    let receiver = self.clone();
                    let file = file.clone();
                    incoming.progress = Progress::Installing(done.clone());
                    self.ctx.spawn(async move {
                        let outcome = receiver.replace_state(&file, vote_from_proto(vote), log_id_from_proto(last)).await;
                        let outcome = outcome.map_err(|err| {
                            tracing::error!(error = %err, "a snapshot from the leader could not be installed");
                            receiver.ctx.counters().shortage().record(&err);
                            err.to_string()
                        });
                        let _ = receiver.ctx.blocking(move || drop(file)).await;
                        report.send_replace(Some(outcome));
                    });
                    done
                }
            }
        };

        // The wait may end without an outcome: it has timed out, or the member has stopped. Both are reported as pending.
        let _ = tokio::time::timeout(INSTALL_WAIT, done.wait_for(Option::is_some)).await;
        let outcome = done.borrow().clone();
        answer(match outcome {
            None => Outcome::Pending(Nothing {}),
            Some(Ok(vote)) => Outcome::Vote(vote),
            Some(Err(reason)) => Outcome::Refused(reason),
        })
    }

    /// Builds a state from the file and passes it to openraft, which installs it if it is newer than the current one.
    async fn replace_state(&self, file: &SnapshotFile, vote: Vote, last: LogId) -> Result<VoteMessage> {
        let machine = &self.ctx.machine;
        let began = machine.now();
        let prepared = self.prepare(file.path().to_owned(), last).await?;
        let store = prepared.store().clone();
        let snapshot = openraft::storage::Snapshot { meta: prepared.meta(), snapshot: SnapshotHandle::Incoming(Box::new(prepared)) };

        // The log may have received the snapshot's last entry meanwhile. So first pass openraft an empty append in the leader's name, which
        // commits that entry if the log has it. openraft then applies the log and ignores the snapshot. That is preferable, because
        // installing a snapshot invalidates the clients' login tokens.
        let commit = AppendEntriesRequest { vote, prev_log_id: Some(last), entries: Vec::new(), leader_commit: Some(last) };
        // Ignore the result, because the next call also reports a rejected vote or a stopped Raft.
        let _ = self.ctx.raft.append_entries(commit).await;
        let answer = self.ctx.raft.install_full_snapshot(vote, snapshot).await;

        // The new store is the current one only if openraft has installed the snapshot. Otherwise retire it, so that `release_unused`
        // removes it.
        if machine.current.is(&store) {
            tracing::info!(entry = last.index, took = ?machine.now().saturating_sub(began), "installed a snapshot");
        } else {
            tracing::info!(entry = last.index, "the snapshot was no longer needed");
            machine.retire(store);
        }
        let answer = answer.map_err(Error::of_raft)?;
        Ok(vote_to_proto(&answer.vote))
    }

    /// Builds a store from the snapshot file at `path`, in steps. `last` is the last log entry that the snapshot includes.
    pub(super) async fn prepare(&self, path: PathBuf, last: LogId) -> Result<PreparedState> {
        let machine = self.ctx.machine.clone();
        let cluster = self.ctx.identity.cluster_id;
        let mut builder = self.ctx.blocking(move || StateBuilder::begin(&path, &machine, cluster, last)).await??;

        let mut more = true;
        while more {
            // A failed builder is dropped inside the closure, along with its files.
            (builder, more) = self.ctx.blocking(move || builder.step().map(|more| (builder, more))).await??;
        }

        let machine = self.ctx.machine.clone();
        let options = self.ctx.options.history.clone();
        self.ctx.blocking(move || builder.finish(&machine, options)).await?
    }

    /// Removes abandoned snapshots, which may be as large as the state, and replaced stores that are no longer being read.
    pub(super) async fn release_unused(self: Arc<Self>) {
        loop {
            // Snapshots come only from other members, so a member without peers sleeps, unless a replaced (*retired*) store is still
            // waiting to be removed.
            if !self.ctx.machine.has_retired() {
                self.ctx.leadership.peers().await;
            }
            self.ctx.next_tick(RELEASE_INTERVAL).await;

            let unused = self.ctx.machine.take_unused();
            // The remaining retired stores still have readers. On a full disk, remove their files anyway, which makes those reads fail.
            if self.ctx.machine.has_retired() && self.fitness.is_disk_full() {
                let machine = self.ctx.machine.clone();
                let _ = self.ctx.blocking(move || machine.close_retired()).await;
            }

            let is_idle = |incoming: &mut IncomingSnapshot| {
                matches!(incoming.progress, Progress::Receiving { .. }) && incoming.last_chunk.elapsed() >= IDLE_TIMEOUT
            };
            let idle = self.incoming.try_lock().ok().and_then(|mut slot| slot.take_if(is_idle));
            if let Some(idle) = &idle {
                tracing::info!(id = %format_args!("{:x}", idle.id), have = idle.have, "a snapshot transfer timed out: removing its file");
            }

            if idle.is_some() || !unused.is_empty() {
                // Anything that cannot be removed now is removed at the next startup.
                let _ = self.ctx.blocking(move || drop((unused, idle))).await;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use harness::until;

    use super::*;
    use crate::member::tests::{LONG_TIMEOUT_MS, start_cluster};

    /// Five bytes of snapshot 1.
    fn chunk(offset: u64) -> PutSnapshotRequest {
        PutSnapshotRequest { id: 1, term: 1, offset, bytes: "chunk".into(), crc32c: crc32c(b"chunk") }
    }

    #[tokio::test]
    async fn snapshot_is_refused_during_a_fetch_or_without_a_vote() {
        let (_cluster, members) = start_cluster(LONG_TIMEOUT_MS).await;
        let receiver = &members[1].snapshot_receiver;

        let fetching = receiver.fetching.lock().await;
        assert_eq!(receiver.put(chunk(0)).await.unwrap().refused, Problem::Rebuilding.description());
        drop(fetching);
        assert_eq!(receiver.put(chunk(0)).await.unwrap().have, 5);

        let response = receiver.install(InstallSnapshotRequest { id: 1, size: 5, vote: None, last: None }).await.unwrap();
        assert_eq!(response.outcome, Some(Outcome::Refused("the request lacks the leader's vote or the last entry".into())));
    }

    #[tokio::test]
    async fn snapshot_is_counted_if_it_begins_before_its_sender_is_known() {
        // Member 0 leads, so its leader is not among its peers, as on a member that has just restarted.
        let (cluster, members) = start_cluster(LONG_TIMEOUT_MS).await;
        let receiver = &members[0].snapshot_receiver;
        receiver.put(chunk(0)).await.unwrap();

        let sender = members[1].ctx.id();
        let vote = Some(VoteMessage { term: 1, node: sender, committed: true });
        receiver.install(InstallSnapshotRequest { id: 1, size: 5, vote, last: Some(Default::default()) }).await.unwrap();

        let series = format!("etcd_network_snapshot_receive_success{{From=\"{sender:x}\"}} 1");
        let metrics = harness::raw::http_get(&cluster.endpoints()[0].to_string(), "/metrics").unwrap();
        assert!(metrics.contains(&series), "{metrics}");
    }

    #[tokio::test]
    async fn transfer_starts_over_after_a_failed_write_or_a_timeout() {
        let (_cluster, members) = start_cluster(LONG_TIMEOUT_MS).await;
        let receiver = &members[1].snapshot_receiver;

        // No file can grow beyond this offset.
        let offset = i64::MAX as u64;
        receiver.put(chunk(0)).await.unwrap();
        receiver.incoming.lock().await.as_mut().unwrap().have = offset;
        assert!(matches!(receiver.put(chunk(offset)).await, Err(Error::Io { .. })));
        assert_eq!(receiver.put(chunk(offset)).await.unwrap().have, 0);

        assert_eq!(receiver.put(chunk(0)).await.unwrap().have, 5);
        receiver.incoming.lock().await.as_mut().unwrap().last_chunk -= IDLE_TIMEOUT;
        until("the transfer is dropped", async || receiver.incoming.lock().await.is_none()).await;
        assert_eq!(receiver.put(chunk(5)).await.unwrap().have, 0);
    }
}
