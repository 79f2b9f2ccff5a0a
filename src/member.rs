//! The layer between Raft and the API. It contains all of a member's waiting, timeouts and background tasks.
//!
//! # A write
//! [`Member::put`] validates the request, checks the space quota in [`maintenance`], and queues a command. One task batches the queued
//! commands into Raft entries, so that the next batch accumulates while the disk syncs the previous one. Up to two entries are in flight,
//! or more if the members are far apart. The applier responds to each caller with its own outcome. A follower batches its commands
//! likewise, and forwards the batches to the leader; see [`proposer`].
//!
//! # A read
//! A linearizable read waits for the [read index](read_index). A quorum must confirm the leader, and all pending reads share one
//! confirmation round. The only voter of a cluster skips that round, because it applies each write before acknowledging it. The read then
//! runs on the caller's task, except that [long reads](long_reads) take turns on a small thread pool.
//!
//! # Components
//! Each component takes its dependencies in its constructor; [`Member::start`] wires them together and spawns the background tasks.
//!
//! | component | purpose |
//! |---|---|
//! | [`context`], [`leadership`] | shared state: identity, log, state machine, timeouts; the current leader |
//! | [`proposal_queue`], [`proposer`], [`leader_client`], [`batcher`] | proposing commands, locally or through the leader |
//! | [`read_index`], [`leader_check`] | linearizable reads; confirming leadership with a quorum |
//! | [`leases`], [`requests`], [`catch_up_queue`] | leases; client requests; lagging watches |
//! | [`users`] | logins, changes to users and roles, identifying callers |
//! | `login_pacer`, `request_size` | rate-limiting logins; a request's size for `max-request-bytes` |
//! | `node_controls` | runtime settings through which an embedded node controls its member |
//! | [`membership`], [`peer_monitor`], [`peer_store`] | member list, membership changes, member health |
//! | [`refusals`], [`admission`] | stopping when peers refuse this member; refusing new calls before this member is removed |
//! | [`older_cluster`] | stopping when peers show that this member has started empty in the place of their cluster |
//! | [`raft_service`], [`heartbeat`], [`election`] | handling the leader's messages; sending heartbeats; candidacy and votes |
//! | [`fitness`], [`transfer`], [`lost_entries`] | fitness to lead and to serve; ending a leadership; recovering from a rolled-back log |
//! | [`health`] | collecting the facts that health checks and the status page show |
//! | [`memory`] | counting the state's memory against `memory-limit`, and bounding it by `memory-ceiling` |
//! | [`write_memory`] | the memory of one large write |
//! | [`diagnostics`] | the scans of `quorate usage`, and the samples of `quorate top` |
//! | [`corruption`], [`maintenance`] | comparing states; space quota, compaction |
//! | [`background`] | the thread that writes applied state to disk, and frees space |
//! | [`log_retention`], [`write_pacer`] | purging the log; slowing writers that outrun the background writer |
//! | [`snapshot_receiver`], [`snapshot_server`] | receiving the leader's snapshots; serving members that lost their state |
//! | [`timeline`] | giving the cluster's timeline an id, which its backups record |
//! | [`scrubber`], [`repair`] | finding damage; replacing a damaged state with that of a peer |

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, SystemTime};

use openraft::async_runtime::watch::WatchReceiver;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::error::{Error, Result};
use crate::member::background::{BackgroundWriter, Debt, WriterEvents};
use crate::net::peer::Transport;
use crate::proto::etcdserverpb::ResponseHeader;
use crate::raft::Raft;
use crate::raft::machine::StateMachine;
use crate::raft::network::Network;
use crate::state::mvcc::Store;
use crate::storage::dir::Identity;
use crate::storage::wal::Wal;
use crate::telemetry::metrics::Counters;
use crate::telemetry::sampler::Sampler;
use crate::util::sync::lock;
use crate::util::unix_time;

use catch_up_queue::CatchUpQueue;
use context::MemberContext;
use corruption::CorruptionChecker;
use election::Election;
use fitness::Fitness;
use leader_client::LeaderClient;
use leadership::LeaderTracker;
use leases::LeaseKeeper;
use long_reads::LongReads;
use maintenance::Maintenance;
use membership::ClusterMembership;
use node_controls::NodeControls;
use older_cluster::OlderCluster;
use peer_store::PeerStore;
use proposal_queue::ProposalQueue;
use proposer::Proposer;
use raft_service::RaftService;
use read_index::ReadIndex;
use refusals::Refusals;
use repair::StateRepair;
use scrubber::Scrubber;
use snapshot_receiver::SnapshotReceiver;
use snapshot_server::SnapshotServer;
use transfer::LeadershipTransfer;
use users::Users;
use write_pacer::WritePacer;

pub(crate) use context::{Health, MemberOptions, UserOptions};
pub(crate) use leadership::Contact;
pub(crate) use membership::directory::MemberInfo;
pub(crate) use peer_monitor::{drift_ms, wall_clock_ms};
pub(crate) use refusals::{OTHER_DATA, REMOVED};
pub(crate) use requests::RangeAnswer;
pub(crate) use users::Unidentified;
pub(crate) use watch_access::WatchAccess;

mod admission;
pub(crate) mod background;
mod batcher;
mod catch_up_queue;
mod context;
mod corruption;
mod diagnostics;
mod election;
mod fitness;
mod health;
mod heartbeat;
mod leader_check;
mod leader_client;
mod leadership;
mod leases;
mod log_retention;
mod login_pacer;
mod long_reads;
mod lost_entries;
mod maintenance;
pub(crate) mod membership;
mod memory;
mod node_controls;
pub(crate) mod older_cluster;
mod peer_key;
mod peer_monitor;
mod peer_store;
mod proposal_queue;
mod proposer;
mod raft_service;
mod read_index;
mod refusals;
mod repair;
mod request_size;
mod requests;
mod retention;
mod scrubber;
mod snapshot_receiver;
mod snapshot_server;
#[cfg(test)]
mod tests;
mod timeline;
mod transfer;
mod users;
mod watch_access;
mod write_memory;
mod write_pacer;

/// How often a starting member polls for readiness.
const READY_POLL_INTERVAL: Duration = Duration::from_millis(1);

/// A running member. It owns its components and serves requests.
pub(crate) struct Member {
    pub identity: Identity,
    pub options: MemberOptions,
    pub machine: Arc<StateMachine>,
    ctx: Arc<MemberContext>,
    pacer: WritePacer,
    queue: Arc<ProposalQueue>,
    maintenance: Arc<Maintenance>,
    pub leadership: Arc<LeaderTracker>,
    pub proposer: Arc<Proposer>,
    pub reads: Arc<ReadIndex>,
    pub leases: Arc<LeaseKeeper>,
    pub membership: Arc<ClusterMembership>,
    pub fitness: Arc<Fitness>,
    pub election: Arc<Election>,
    pub transfer: Arc<LeadershipTransfer>,
    pub users: Arc<Users>,
    pub corruption: Arc<CorruptionChecker>,
    pub raft_service: RaftService,
    pub snapshot_receiver: Arc<SnapshotReceiver>,
    pub snapshot_server: Arc<SnapshotServer>,
    pub scrubber: Arc<Scrubber>,
    pub older_cluster: Arc<OlderCluster>,
    peer_store: Option<Arc<PeerStore>>,
    refusals: Refusals,
    repair: Arc<StateRepair>,
    catch_ups: CatchUpQueue,
    pub sampler: Arc<Sampler>,
    pub long_reads: LongReads,
    /// Held during a [scan](Self::usage) for `quorate usage`, so that scans run one at a time.
    usage_turn: tokio::sync::Mutex<()>,
}

impl Member {
    /// Builds the components and starts the background tasks. Must be called on the server's runtime.
    pub fn start(
        options: MemberOptions,
        machine: Arc<StateMachine>,
        raft: Raft,
        wal: Arc<Wal>,
        background: Arc<BackgroundWriter>,
        events: &StorageEvents,
        network: Network,
    ) -> Arc<Member> {
        let identity = network.transport.identity().clone();
        let ctx = MemberContext::new(network, options.clone(), machine.clone(), raft, wal, events.health.clone());

        // From now on, watches and their queued events are charged to the memory pool for clients.
        machine.hub.count_in(options.budget.memory.clone());

        let leader = LeaderClient::new(ctx.clone());
        let fitness = Fitness::new(ctx.clone(), background.clone(), leader.clone());
        let election = Election::new(ctx.clone(), fitness.clone());
        let pacer = WritePacer { ctx: ctx.clone(), background: background.clone() };
        let queue = ProposalQueue::new(ctx.clone(), fitness.clone(), pacer.clone());
        let proposer = Proposer::new(ctx.clone(), leader.clone(), queue.clone());
        let reads = ReadIndex::new(ctx.clone(), leader.clone());
        let maintenance = Maintenance {
            ctx: ctx.clone(),
            proposer: proposer.clone(),
            reads: reads.clone(),
            background: background.clone(),
            fitness: fitness.clone(),
            has_raised_alarm: false.into(),
            memory: Default::default(),
        };
        let snapshot_receiver = SnapshotReceiver::new(ctx.clone(), fitness.clone());
        let peer_store = ctx.dir.clone().map(PeerStore::new);
        let scrubber = Scrubber::new(ctx.clone(), background.clone(), fitness.clone(), peer_store.clone());
        let repair = StateRepair {
            ctx: ctx.clone(),
            fitness: fitness.clone(),
            election: election.clone(),
            background,
            receiver: snapshot_receiver.clone(),
        };

        let (catch_ups, read_catch_ups) = CatchUpQueue::new(ctx.runtime.clone());
        ctx.spawn(read_catch_ups);

        let transfer =
            Arc::new(LeadershipTransfer { ctx: ctx.clone(), fitness: fitness.clone(), election: election.clone(), queue: queue.clone() });
        let member = Arc::new(Member {
            identity,
            options,
            machine,
            leadership: ctx.leadership.clone(),
            maintenance: Arc::new(maintenance),
            leases: LeaseKeeper::new(ctx.clone(), leader.clone(), queue.clone(), proposer.clone()),
            membership: ClusterMembership::new(ctx.clone(), leader, reads.clone(), proposer.clone(), fitness.clone(), transfer.clone()),
            transfer,
            users: Users::new(ctx.clone(), proposer.clone(), reads.clone()),
            corruption: CorruptionChecker::new(ctx.clone(), proposer.clone()),
            raft_service: RaftService::new(ctx.clone(), fitness.clone(), pacer.clone()),
            snapshot_receiver,
            repair: Arc::new(repair),
            scrubber,
            peer_store,
            snapshot_server: SnapshotServer::new(ctx.clone()),
            refusals: Refusals::new(ctx.clone()),
            older_cluster: OlderCluster::new(ctx.clone()),
            catch_ups,
            sampler: Arc::default(),
            usage_turn: tokio::sync::Mutex::default(),
            long_reads: LongReads::new(ctx.runtime.clone()),
            ctx,
            pacer,
            fitness,
            election,
            queue,
            proposer,
            reads,
        });

        // Stop serving at once if a CORRUPT alarm names this member. `follow_raft` checks that too, but an in-process client could send a
        // request before that task has started.
        member.corruption.follow_alarms();
        member.spawn_tasks(events.durable.subscribe());
        member
    }

    fn spawn_tasks(self: &Arc<Self>, durable: watch::Receiver<u64>) {
        let ctx = &self.ctx;
        ctx.spawn(self.clone().follow_raft());
        ctx.spawn(self.clone().follow_log());
        ctx.spawn(self.queue.clone().run());
        ctx.spawn(self.proposer.clone().run());
        ctx.spawn(self.reads.clone().run());
        ctx.spawn(self.leases.clone().forward_renewals());
        ctx.spawn(self.leases.clone().revoke_expired());
        ctx.spawn(self.membership.clone().promote_learners());
        ctx.spawn(self.transfer.clone().run());
        ctx.spawn(self.maintenance.clone().disarm_alarms());
        ctx.spawn(self.snapshot_receiver.clone().release_unused());
        ctx.spawn(self.snapshot_server.clone().release_unused());
        ctx.spawn(peer_key::keep(ctx.clone(), self.proposer.clone()));
        ctx.spawn(self.older_cluster.clone().run());
        ctx.spawn(self.older_cluster.clone().ask_absent_members());

        let fitness = self.fitness.clone();
        // All entries that a peer has applied are committed. So from a peer's applied index, `fitness` learns how far this member is
        // behind.
        ctx.spawn(peer_monitor::ping_members(ctx.clone(), move |applied| fitness.record_commit(applied)));
        ctx.spawn(peer_monitor::report_silent_members(ctx.clone()));
        ctx.spawn(heartbeat::run(ctx.clone()));
        ctx.spawn(self.election.clone().run());
        ctx.spawn(self.fitness.clone().monitor());
        ctx.spawn(self.maintenance.clone().poll_writer());
        ctx.spawn(log_retention::purge_log(ctx.clone(), self.pacer.background.clone(), durable));

        // Except for `count_state`, the remaining tasks run only in some configurations.
        if let Some(member_dir) = &ctx.dir
            && !self.store().history().backend().is_in_memory()
        {
            ctx.spawn(self.repair.clone().run(member_dir.clone()));
            if !self.options.scrub_interval.is_zero() {
                ctx.spawn(self.scrubber.clone().run(self.options.scrub_interval));
            }
        }
        ctx.spawn(memory::count_state(ctx.clone()));
        if ctx.options.budget.memory.ceiling.is_some() {
            ctx.spawn(self.maintenance.clone().enforce_memory_bound());
        }
        if !self.options.corrupt_check_time.is_zero() {
            ctx.spawn(self.corruption.clone().check_history());
        }
        if !self.options.compact_hash_check_time.is_zero() {
            ctx.spawn(self.corruption.clone().check_compactions());
        }
        if let Some(auto) = self.options.auto_compaction {
            ctx.spawn(self.maintenance.clone().compact_automatically(auto));
        }
        if self.options.compacts_for_space {
            ctx.spawn(self.maintenance.clone().compact_for_space());
        }
    }

    /// Stops the member when its log fails. Raft would notice the failure only at its next write, which may never come.
    async fn follow_log(self: Arc<Self>) {
        self.ctx.fail(self.ctx.wal.until_failed().await);
    }

    /// Propagates changes of the Raft state and the applied state to the components.
    async fn follow_raft(self: Arc<Self>) {
        let ctx = &self.ctx;
        let mut metrics = ctx.raft.metrics();
        // The log id of the membership, and the number of removed members, as of the last iteration.
        let mut membership_at = None;
        let mut removals = 0;
        loop {
            {
                // The borrow locks the metrics, so it must end before the wait below.
                let now = metrics.borrow_and_update();
                if let Err(fatal) = &now.running_state {
                    let error = Error::of_raft(fatal);
                    drop(now);
                    return ctx.fail(ctx.wal.failed().unwrap_or(error));
                }

                // When the membership changes, update the connections to the peers, and the member list that is saved on disk.
                if membership_at.as_ref() != Some(now.membership_config.log_id()) {
                    membership_at = Some(*now.membership_config.log_id());
                    ctx.network.follow(now.membership_config.membership());
                    if let Some(store) = &self.peer_store {
                        store.save(ctx, now.membership_config.membership());
                    }
                }

                let count = lock(&self.machine.members).removals();
                if count != removals {
                    removals = count;
                    // Make each peer stream check whether its peer is still a member. That notifies a removed member that is still
                    // connected.
                    ctx.network.transport.check_admissions();
                    if lock(&self.machine.members).is_removed(ctx.id()) {
                        self.refusals.stop_removed();
                    }
                }

                self.leadership.update(&now);
                self.leases.update(&now);
            }

            self.corruption.follow_alarms();
            if metrics.changed().await.is_err() {
                // A regular shutdown would have cancelled this task first.
                return ctx.fail(Error::Failed("Raft stopped unexpectedly".into()));
            }
        }
    }

    /// Waits until the member can take requests. Only a member that is alone in its cluster has to wait: until it has elected itself and
    /// applied its log, which `is_sole_voter` implies.
    ///
    /// A member with peers returns at once, because the peers may not have started yet; its requests wait for a quorum instead. A member
    /// that has joined an existing cluster (`identity.joined`) also returns at once, although it may know no peers until the leader
    /// contacts it.
    pub async fn ready(&self) -> Result<()> {
        let mut metrics = self.ctx.raft.metrics();
        while !(self.leadership.is_sole_voter() || self.leadership.has_peers() || self.identity.joined) {
            if let Health::Failed(err) = &*self.ctx.health.borrow() {
                return Err(err.clone());
            }
            tokio::select! {
                biased;
                paused = self.ctx.pause(READY_POLL_INTERVAL) => paused?,
                // Yield, so that the task that updates the leader tracker from the same metrics can run.
                Ok(()) = metrics.changed() => tokio::task::yield_now().await,
            }
        }
        Ok(())
    }

    /// Stops the background tasks and rejects further requests.
    pub async fn stop(&self) {
        self.ctx.stop().await;
        // The budget outlives this member, because a node's other ports use it too. So stop charging the state's memory to it.
        self.options.budget.memory.set_state(0);
    }

    /// The token that [`stop`](Self::stop) cancels, before the runtime shuts down.
    pub fn stop_token(&self) -> CancellationToken {
        self.ctx.stop.clone()
    }

    pub fn health(&self) -> watch::Receiver<Health> {
        self.ctx.health.subscribe()
    }

    /// Runs a task until it ends. If it panics, the member fails.
    pub async fn fail_on_panic(&self, task: impl Future<Output = ()>) {
        Health::fail_on_panic(self.ctx.health.clone(), task).await;
    }

    /// The server's runtime, for timers and tasks of in-process clients. It shuts down with the server.
    pub fn runtime(&self) -> &tokio::runtime::Handle {
        &self.ctx.runtime
    }

    /// The current store. A snapshot may replace it, so call this once for a group of related reads.
    pub fn store(&self) -> Arc<Store> {
        self.machine.store()
    }

    pub fn counters(&self) -> &Counters {
        &self.machine.counters
    }

    pub fn background(&self) -> &BackgroundWriter {
        &self.pacer.background
    }

    /// Each debt (kind of pending work) of the background writer, with its size and its limit in bytes.
    pub fn debts(&self) -> [(Debt, u64, u64); 4] {
        self.pacer.update_log_debt();
        self.background().debts()
    }

    pub fn wal(&self) -> &Wal {
        &self.ctx.wal
    }

    /// The directory of the member's own small files, if it has one.
    pub fn dir(&self) -> Option<&std::path::Path> {
        self.ctx.options.member_dir.as_deref()
    }

    /// Whether this member's state is known to be corrupt.
    pub fn is_quarantined(&self) -> bool {
        self.ctx.is_quarantined()
    }

    /// Subscribes to whether this member [sheds its clients](MemberContext::set_shedding): it sends them to other members, because it has
    /// fallen behind.
    pub fn shedding(&self) -> watch::Receiver<bool> {
        self.ctx.shedding.subscribe()
    }

    /// Whether the state disk or the log disk is too full for puts.
    pub fn is_disk_full(&self) -> bool {
        self.fitness.is_disk_full()
    }

    pub fn controls(&self) -> &NodeControls {
        &self.ctx.controls
    }

    /// The index of the newest entry that is known to be committed.
    pub fn committed(&self) -> u64 {
        self.ctx.raft.metrics().borrow_watched().local_committed.as_ref().map_or(0, |id| id.index)
    }

    /// The number of requests waiting to be proposed.
    pub fn waiting(&self) -> usize {
        self.queue.len()
    }

    /// Records a URL at which another member may be reachable after it has moved; see [`Link::hint`](crate::net::peer::Link::hint). Returns
    /// whether the hint is new.
    pub fn hint(&self, id: u64, url: &str) -> bool {
        self.transport().get(id).is_some_and(|link| link.hint(url))
    }

    pub fn transport(&self) -> &Arc<Transport> {
        &self.ctx.network.transport
    }

    /// Handles another member's refusal of a call from this member. Returns whether this member stops.
    pub fn handle_refusal(&self, by: u64, reason: &str) -> bool {
        self.older_cluster.note_refuser(by);
        self.refusals.handle(by, reason)
    }

    /// A header with this member's ids and the given revision.
    pub fn header(&self, revision: i64) -> ResponseHeader {
        let Identity { cluster_id, member_id, .. } = self.identity;
        ResponseHeader { cluster_id, member_id, revision, raft_term: self.leadership.term() }
    }

    /// A header with the newest revision.
    pub fn header_now(&self) -> ResponseHeader {
        self.header(self.store().revision())
    }

    /// Publishes this member's attributes to the cluster through the log.
    pub fn publish(&self, client_urls: Vec<String>) {
        self.ctx.spawn(self.membership.clone().publish(client_urls));
    }

    /// See [`MemberContext::blocking`].
    pub async fn blocking<T: Send + 'static>(&self, work: impl FnOnce() -> T + Send + 'static) -> Result<T> {
        self.ctx.blocking(work).await
    }

    /// See [`MemberContext::pause`].
    pub async fn pause(&self, pause: Duration) -> Result<()> {
        self.ctx.pause(pause).await
    }
}

/// Formats member ids for messages.
fn hex_list(ids: &[u64]) -> String {
    ids.iter().map(|id| format!("{id:x}")).collect::<Vec<_>>().join(", ")
}

/// Receives the background writer's events. Created before the [`Member`], because storage starts first.
#[derive(Clone)]
pub(crate) struct StorageEvents {
    pub machine: Arc<StateMachine>,
    pub health: watch::Sender<Health>,
    /// The log index up to which the state is durable.
    pub durable: watch::Sender<u64>,
    /// When the last compaction finished, as Unix time in seconds; 0 if there has been none since startup.
    pub compacted_at: Arc<AtomicU64>,
}

impl WriterEvents for StorageEvents {
    fn durable(&self, applied: bytes::Bytes) {
        if let Some(index) = self.machine.set_durable(applied) {
            self.durable.send_replace(index);
        }
    }

    fn compacted(&self) {
        self.compacted_at.store(unix_time::since_epoch(SystemTime::now()).as_secs(), Ordering::Relaxed);
    }

    fn full(&self) {
        // The disk is full. Wake the task that purges the log, which watches `durable`, without changing the value.
        self.durable.send_modify(|_| {});
    }

    fn failed(&self, err: Error) {
        // A damaged state that can be replaced is left to `repair`. Any other failure stops the member.
        if !matches!(err, Error::Corrupt { .. }) || !self.machine.is_replaceable() {
            Health::fail(&self.health, err);
        }
    }

    fn is_halted(&self) -> bool {
        self.machine.is_halted()
    }
}
