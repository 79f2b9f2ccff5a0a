//! The node: a member's parts between Raft and the API. Everything that waits, times out or happens in the background is here.
//!
//! # A write
//! [`Node::put`] checks a request, and the space quota in [`maintenance`], and queues a command.
//! One task makes a Raft entry of all that is queued, with at most two entries under way: while
//! the disk syncs one batch, the next gathers. The applier answers each caller with its own outcome. A member that does not lead sends its commands
//! to the leader in the same way; see [`proposer`].
//!
//! # A read
//! A linearizable read waits for the [read index](read_index). A write is acknowledged only after it was applied here, so the only voter of a cluster
//! reads at once; others ask a quorum, one round for all reads that wait. Then the read uses the store without another task in between; a long one
//! runs on a few threads kept for that.
//!
//! # The parts
//! Each says in its constructor what it needs; [`Node::start`] joins them, and lists the background tasks.
//!
//! | part | job |
//! |---|---|
//! | [`context`], [`leadership`] | what the others share: identity, log, state, time limits; who leads |
//! | [`proposal_queue`], [`proposer`], [`leader_client`], [`batcher`] | commands into the log, here or at the leader |
//! | [`read_index`], [`leases`], [`requests`], [`catch_up_queue`] | linearizable reads; leases; clients' requests; watches that are behind |
//! | [`users`] | logins, changes of users and roles, who is behind a call |
//! | [`membership`], [`peer_monitor`], [`peer_store`] | list, changes and health of the members |
//! | [`raft_service`], [`heartbeat`], [`election`] | a leader's messages; its heartbeats; candidacy and votes |
//! | [`fitness`], [`transfer`], [`lost_entries`] | fitness to lead; handing over and stepping down; a log that was rolled back |
//! | [`corruption`], [`maintenance`] | comparing states; the space quota, compaction, the log's purge |
//! | [`snapshot_receiver`], [`snapshot_server`] | snapshots from the leader, and for members without a state |

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, SystemTime};

use openraft::async_runtime::watch::WatchReceiver;
use tokio::sync::{Semaphore, watch};

use crate::background::{BackgroundWriter, WriterEvents};
use crate::error::{Error, Result};
use crate::lock::lock;
use crate::metrics::Counters;
use crate::mvcc::Store;
use crate::peer::Transport;
use crate::proto::etcdserverpb::{AlarmType, ResponseHeader};
use crate::raft::Raft;
use crate::raft::machine::StateMachine;
use crate::raft::network::Network;
use crate::storage::dir::Identity;
use crate::storage::wal::Wal;

use catch_up_queue::CatchUpQueue;
use context::MemberContext;
use corruption::CorruptionChecker;
use election::Election;
use fitness::Fitness;
use leader_client::LeaderClient;
use leadership::LeaderTracker;
use leases::LeaseKeeper;
use maintenance::Maintenance;
use membership::ClusterMembership;
use proposal_queue::ProposalQueue;
use proposer::Proposer;
use raft_service::RaftService;
use read_index::ReadIndex;
use snapshot_receiver::SnapshotReceiver;
use snapshot_server::SnapshotServer;
use transfer::LeadershipTransfer;
use users::Users;

pub(crate) use context::{Health, NodeOptions};
pub(crate) use leadership::{Contact, is_learner};
pub(crate) use membership::directory::MemberInfo;
pub(crate) use peer_monitor::{OTHER_DATA, REMOVED};
pub(crate) use requests::RangeAnswer;
pub(crate) use users::{Unidentified, UserOptions};

mod batcher;
mod catch_up_queue;
mod context;
mod corruption;
mod election;
mod fitness;
mod heartbeat;
mod leader_client;
mod leadership;
mod leases;
mod login_pacer;
mod lost_entries;
mod maintenance;
pub(crate) mod membership;
mod peer_monitor;
mod peer_store;
mod proposal_queue;
mod proposer;
mod raft_service;
mod read_index;
mod request_size;
mod requests;
mod snapshot_receiver;
mod snapshot_server;
mod transfer;
mod users;

/// How often a node that starts looks whether it is ready.
const READY_LOOK: Duration = Duration::from_millis(1);

/// A member of the cluster. See the module's head.
pub(crate) struct Node {
    pub identity: Identity,
    pub options: NodeOptions,
    pub machine: Arc<StateMachine>,
    ctx: Arc<MemberContext>,
    background: Arc<BackgroundWriter>,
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
    catch_ups: CatchUpQueue,
    held_answers: Arc<Semaphore>,
}

impl Node {
    /// Joins the parts and starts the background tasks. Call it on the server's runtime.
    pub fn start(
        options: NodeOptions,
        machine: Arc<StateMachine>,
        raft: Raft,
        wal: Arc<Wal>,
        background: Arc<BackgroundWriter>,
        events: &StorageEvents,
        network: Network,
    ) -> Arc<Node> {
        let identity = network.transport.identity().clone();
        let ctx = MemberContext::new(network, options.clone(), machine.clone(), raft, wal, events.health.clone());
        let fitness = Fitness::new(ctx.clone(), background.clone());
        let election = Election::new(ctx.clone(), fitness.clone());
        let leader = LeaderClient::new(ctx.clone());
        let queue = ProposalQueue::new(ctx.clone(), background.clone());
        let proposer = Proposer::new(ctx.clone(), leader.clone(), queue.clone());
        let reads = ReadIndex::new(ctx.clone(), leader.clone());
        let maintenance =
            Maintenance { ctx: ctx.clone(), proposer: proposer.clone(), background: background.clone(), fitness: fitness.clone() };
        let (catch_ups, read_catch_ups) = CatchUpQueue::new(ctx.runtime.clone());
        ctx.spawn(read_catch_ups);
        let node = Arc::new(Node {
            identity,
            options,
            machine,
            leadership: ctx.leadership.clone(),
            maintenance: Arc::new(maintenance),
            leases: LeaseKeeper::new(ctx.clone(), leader.clone(), queue.clone(), proposer.clone()),
            membership: ClusterMembership::new(ctx.clone(), leader, reads.clone(), proposer.clone()),
            transfer: Arc::new(LeadershipTransfer {
                ctx: ctx.clone(),
                fitness: fitness.clone(),
                election: election.clone(),
                queue: queue.clone(),
            }),
            users: Users::new(ctx.clone(), proposer.clone(), reads.clone()),
            corruption: CorruptionChecker::new(ctx.clone(), proposer.clone()),
            raft_service: RaftService::new(ctx.clone(), fitness.clone()),
            snapshot_receiver: SnapshotReceiver::new(ctx.clone(), fitness.clone()),
            snapshot_server: SnapshotServer::new(ctx.clone()),
            catch_ups,
            held_answers: Arc::new(Semaphore::new(requests::HELD_ANSWERS_MAX)),
            ctx,
            background,
            fitness,
            election,
            queue,
            proposer,
            reads,
        });
        // Before any request: a client in this process does not wait for the tasks.
        node.corruption.follow_alarms();
        node.spawn_tasks(events.durable.subscribe());
        node
    }

    fn spawn_tasks(self: &Arc<Self>, durable: watch::Receiver<u64>) {
        let ctx = &self.ctx;
        ctx.spawn(self.clone().follow_raft());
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
        ctx.spawn(peer_monitor::ping_members(ctx.clone()));
        ctx.spawn(peer_monitor::report_silent_members(ctx.clone()));
        ctx.spawn(heartbeat::run(ctx.clone()));
        ctx.spawn(self.election.clone().run());
        ctx.spawn(self.fitness.clone().monitor());
        ctx.spawn(self.maintenance.clone().purge_log(durable));
        if !self.options.corrupt_check_time.is_zero() {
            ctx.spawn(self.corruption.clone().check_history());
        }
        if !self.options.compact_hash_check_time.is_zero() {
            ctx.spawn(self.corruption.clone().check_compactions());
        }
        if let Some(auto) = self.options.auto_compaction {
            ctx.spawn(self.maintenance.clone().compact_automatically(auto));
        }
    }

    /// Passes changes of Raft's state, and of the applied state, on to the parts.
    async fn follow_raft(self: Arc<Self>) {
        let ctx = &self.ctx;
        let peer_store = peer_store::PeerStore::new(self.options.member_dir.clone());
        let (mut metrics, mut membership_at, mut removals) = (ctx.raft.metrics(), None, 0);
        loop {
            {
                let now = metrics.borrow_and_update();
                if let Err(fatal) = &now.running_state {
                    let text = fatal.to_string();
                    drop(now);
                    return ctx.fail(ctx.wal.failed().unwrap_or(Error::Failed(text)));
                }
                if membership_at.as_ref() != Some(now.membership_config.log_id()) {
                    membership_at = Some(*now.membership_config.log_id());
                    ctx.network.follow(now.membership_config.membership());
                    peer_store.save(&ctx.runtime, now.membership_config.membership(), ctx.id());
                }
                let members = lock(&self.machine.members);
                if std::mem::replace(&mut removals, members.removals()) != removals {
                    // A removed member that is connected learns of it now.
                    ctx.network.transport.check_admissions();
                    if members.is_removed(ctx.id()) {
                        ctx.spawn(peer_monitor::stop_removed(ctx.clone(), peer_monitor::REMOVED_GRACE));
                    }
                }
                drop(members);
                self.leadership.update(&now);
                self.leases.update(&now);
            }
            self.corruption.follow_alarms();
            if metrics.changed().await.is_err() {
                // A stop would have ended this task before.
                return ctx.fail(Error::Failed("the Raft of this member has ended by itself".into()));
            }
        }
    }

    /// Returns when this member can serve: it knows a leader, and has applied what the log held. One that has peers does not wait for them, for they
    /// may not have been started yet: until a quorum is up, requests wait. Nor does one that joins, which the leader contacts.
    pub async fn ready(&self) -> Result<()> {
        while !(self.leadership.is_sole_voter() || self.leadership.has_peers() || self.identity.joined) {
            if let Health::Failed(err) = &*self.ctx.health.borrow() {
                return Err(err.clone());
            }
            self.ctx.pause(READY_LOOK).await?;
        }
        Ok(())
    }

    /// Ends the background tasks, and refuses further requests.
    pub async fn stop(&self) {
        self.ctx.stop().await;
    }

    pub fn health(&self) -> watch::Receiver<Health> {
        self.ctx.health.subscribe()
    }

    /// The server's own runtime, for timers and tasks of clients in this process. It ends with the server.
    pub fn runtime(&self) -> &tokio::runtime::Handle {
        &self.ctx.runtime
    }

    /// The store as it is now. A snapshot may replace it: take it once for several reads that belong together.
    pub fn store(&self) -> Arc<Store> {
        self.machine.store()
    }

    pub fn counters(&self) -> &Counters {
        &self.machine.counters
    }

    pub fn background(&self) -> &BackgroundWriter {
        &self.background
    }

    pub fn wal(&self) -> &Wal {
        &self.ctx.wal
    }

    /// Whether this member's state is known to be wrong.
    pub fn is_quarantined(&self) -> bool {
        self.ctx.is_quarantined()
    }

    /// Whether the disk of the state, or that of the log, has no room for puts.
    pub fn is_disk_full(&self) -> bool {
        self.fitness.is_disk_full()
    }

    /// Why a put would fail now, as far as this member knows by itself.
    pub fn write_refusal(&self) -> Option<&'static str> {
        let causes = [
            (!self.leadership.has_leader(), "there is no leader"),
            (self.is_quarantined() || self.machine.is_all_corrupt(), "the CORRUPT alarm is raised"),
            (self.machine.has_alarm(AlarmType::Nospace), "the NOSPACE alarm is raised"),
            (self.is_disk_full(), "this member's disk is full"),
        ];
        causes.into_iter().find_map(|(holds, cause)| holds.then_some(cause))
    }

    /// The newest entry that is known to be committed.
    pub fn committed(&self) -> u64 {
        self.ctx.raft.metrics().borrow_watched().local_committed.as_ref().map_or(0, |id| id.index)
    }

    /// Requests that wait to be proposed.
    pub fn waiting(&self) -> usize {
        self.queue.len()
    }

    /// Takes a hint at which URL another member is: see [`Link::hint`](crate::peer::Link::hint). Returns whether it is new.
    pub fn hint(&self, id: u64, url: &str) -> bool {
        self.transport().get(id).is_some_and(|link| link.hint(url))
    }

    pub fn transport(&self) -> &Arc<Transport> {
        &self.ctx.network.transport
    }

    /// Handles another member's refusal of this one.
    pub fn handle_refusal(&self, reason: &str) {
        peer_monitor::handle_refusal(&self.ctx, reason);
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

    /// Publishes this member to all members, through the log.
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

/// Ids of members, for messages.
fn hex_list(ids: &[u64]) -> String {
    ids.iter().map(|id| format!("{id:x}")).collect::<Vec<_>>().join(", ")
}

/// What the background writer reports; made before the node is, for the storage starts first.
#[derive(Clone)]
pub(crate) struct StorageEvents {
    pub machine: Arc<StateMachine>,
    pub health: watch::Sender<Health>,
    /// The log index up to which the state is durable.
    pub durable: watch::Sender<u64>,
    /// When the last compaction was carried out, as Unix time in seconds; 0: not since the start.
    pub compacted_at: Arc<AtomicU64>,
}

impl WriterEvents for StorageEvents {
    fn durable(&self, applied: bytes::Bytes) {
        if let Some(index) = self.machine.set_durable(applied) {
            self.durable.send_replace(index);
        }
    }

    fn compacted(&self) {
        let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
        self.compacted_at.store(now.as_secs(), Ordering::Relaxed);
    }

    fn failed(&self, err: Error) {
        Health::fail(&self.health, err);
    }
}
