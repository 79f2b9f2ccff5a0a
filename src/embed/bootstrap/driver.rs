//! Runs a node's [`PaxosNode`]: its timer, its messages and its disk, and the log lines that name the missing nodes.
//!
//! `Driver` is the handle of one task, `Core`, which owns the `PaxosNode`. The task passes it each tick, request and response, and carries
//! out the resulting effects in order: it saves the state, waits for the disk, and only then sends or responds. The rest of the node sees
//! the outcome as a `BootstrapProgress`.
//!
//! When the disk fails the driver exits with the error, because the state in memory may be ahead of the disk and must no longer be used.
//! The exception is a change that the cluster has already made to its servers or to this node's role. Such a change takes effect even if it
//! cannot be saved.
//!
//! A node that has no cluster is *unbound*, and *greets* the entries of `JOIN`: it sends them `Hello`, to learn which nodes are there. The
//! driver keeps running once the node is bound, to respond to nodes that are searching for the cluster.
//!
//! The *list* holds the addresses that take part in the bootstrap, and is derived from `JOIN`. *Records* are the DNS records of the names
//! in `JOIN`, and a *pool* is a name with records for several machines. The list is:
//! - *open* if `JOIN` has a pool, or fewer entries than the desired number of servers. Its entries are then the records that the nodes see.
//! - *fixed* otherwise. Its entries are then those of `JOIN`.
//!
//! With `KV_RESTORE=auto` the nodes restore their backup store instead of starting empty. The driver decides when to restore, and on which
//! node; another task does the work.

use std::collections::BTreeSet;
use std::sync::Mutex;
use std::time::Duration;

use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinHandle;
use tokio::time::{Instant, MissedTickBehavior};
use tokio_util::sync::CancellationToken;
use tonic::{Code, Status};

use super::client::{Dialer, NodeClient, Reply};
use super::entries::JoinEntries;
use super::greetings::{self, FULL_MESH_MAX, Greeting, Outcome};
use super::paxos::{
    ClusterView, Effect, EntryStatus, Mandate, NodeId, NodeInfo, NodeRequest, NodeResponse, NodeState, PaxosNode, PromotionGrant, Role,
};
use super::records::{self, Records};
use super::report::{conflict, is_stray, waiting_for};
use super::restoration::{InitialState, LocalRestore, Participant, RestoreTask};
use super::saver::Saver;
use crate::error::{Error, Result};
use crate::proto::node::{RestoreReport, SeenRecords};
use crate::runtime::environment;
use crate::util::sync::lock;

/// The time between two ticks of Paxos.
pub(crate) const TICK: Duration = Duration::from_millis(100);

/// Maximum inputs queued for the driver. When full, requests from other nodes are rejected.
const INPUTS_MAX: usize = 64;

/// Maximum requests in flight to one entry of the list. Further requests are dropped, and resent later.
const REQUESTS_MAX: usize = 4;

/// How often the missing nodes are logged: `REPORT` applies while nothing changes, and `REPORT_CHANGED` after a change.
const REPORT: Duration = Duration::from_secs(10);
const REPORT_CHANGED: Duration = Duration::from_secs(1);

/// The progress of a node's bootstrap.
#[derive(Clone, Debug)]
pub(crate) enum BootstrapProgress {
    /// The node belongs to no cluster yet. The text names the nodes that it is waiting for, or the state of the restore.
    Waiting(WaitCause, String),
    /// The node belongs to this cluster, in this role.
    Bound(Role, ClusterView),
    /// An operator has removed the node.
    Removed,
    /// A process at an entry of the list has this node's id, because one of the two directories is a copy. This node gives up the id.
    Copied,
    /// The driver has failed.
    Failed(Error),
}

/// The main reason why a node has no cluster yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum WaitCause {
    /// Enough nodes are up. They check the backup store, or restore from it.
    Restore,
    /// Anything else, such as missing nodes.
    Other,
}

impl BootstrapProgress {
    /// Returns the progress for this state, or `None` if the node is unbound. A promoted node runs as a server only from its next start on.
    /// `serves` is true if the node has restarted since its promotion.
    fn of(state: &NodeState, serves: bool) -> Option<BootstrapProgress> {
        Some(match state {
            NodeState::Unbound(_) => return None,
            NodeState::Bound { role, known } => BootstrapProgress::Bound(*role, known.clone()),
            NodeState::Promoted { known, .. } => BootstrapProgress::Bound(if serves { Role::Server } else { Role::Client }, known.clone()),
            NodeState::Removed { .. } => BootstrapProgress::Removed,
        })
    }
}

enum Input {
    Request(NodeRequest, oneshot::Sender<NodeResponse>),
    /// See [`Driver::learn`].
    Learn(ClusterView),
    /// See [`Driver::announced`].
    Announced(ClusterView),
    /// A change of this node's role, and a channel for the result of saving it.
    Change(fn(&mut PaxosNode) -> Vec<Effect>, oneshot::Sender<Result<()>>),
}

/// A running driver. Its task exits when the driver is [stopped](Self::stop) or dropped.
pub(crate) struct Driver {
    inputs: mpsc::Sender<Input>,
    progress: watch::Receiver<BootstrapProgress>,
    promoted: watch::Receiver<bool>,
    /// The promotion that was on disk when the node started, if any.
    pub promotion: Option<PromotionGrant>,
    /// This node's identity and addresses, as sent to other nodes.
    pub me: NodeInfo,
    /// Random for each start. It distinguishes this process from another one that runs on a copy of its directory.
    pub session: u64,
    /// The DNS records of `JOIN`.
    pub records: watch::Receiver<Records>,
    /// The records that this node reports to others while it belongs to no cluster.
    pub seen: watch::Receiver<SeenRecords>,
    /// This node's findings in its backup store, and its progress in restoring from it. The task that restores sets them.
    pub restore: watch::Sender<LocalRestore>,
    /// The work that the bootstrap needs from that task next.
    pub restore_task: watch::Receiver<RestoreTask>,
    stop: CancellationToken,
    task: Mutex<Option<JoinHandle<()>>>,
}

impl Driver {
    /// Starts the driver on the current runtime. `join` is the configured list, which may differ from the list in effect. With `is_auto`,
    /// the number of servers follows from the number of machines. With `has_store`, the bootstrap waits until the backup store is checked.
    pub fn start(mut paxos: PaxosNode, join: &[String], is_auto: bool, has_store: bool, saver: Saver, dialer: &Dialer) -> Driver {
        let (inputs, queue) = mpsc::channel(INPUTS_MAX);
        let first = BootstrapProgress::of(paxos.state(), paxos.serves())
            .unwrap_or_else(|| BootstrapProgress::Waiting(WaitCause::Other, "the node has just started".into()));
        let (progress_sender, progress) = watch::channel(first);
        let (promoted_sender, promoted) = watch::channel(false);

        let me = paxos.me().clone();
        let promotion = paxos.promotion().cloned();
        let names: BTreeSet<String> = join.iter().chain(&paxos.list().entries).cloned().collect();
        let (records_sender, records) = watch::channel(Records::default());
        let (seen_sender, seen) = watch::channel(SeenRecords::default());
        let session = environment::random();

        let restore = watch::Sender::<LocalRestore>::default();
        let (task_sender, restore_task) = watch::channel(RestoreTask::Idle);
        // Neither propose nor support a cluster until the backup store has been checked. A node that is forbidden to bootstrap can only
        // join a cluster, and needs no check.
        if has_store && !paxos.is_forbidden() {
            restore.send_replace(LocalRestore::checking());
            paxos.set_mandate(Mandate::None);
        }

        let core = Core {
            restore: restore.subscribe(),
            restore_task: task_sender,
            verdict: InitialState::default(),
            was_greeted: false,
            entries: Vec::new(),
            join: JoinEntries::new(paxos.list(), is_auto),
            records: records.clone(),
            seen: seen_sender,
            dialer: dialer.clone(),
            session,
            paxos,
            saver,
            progress: progress_sender,
            promoted: promoted_sender,
            requests: FuturesUnordered::new(),
            logged: String::new(),
            logged_at: None,
        };

        let stop = CancellationToken::new();
        let stopped = stop.clone().cancelled_owned();
        let searching = progress.clone();
        let is_searching = move || matches!(*searching.borrow(), BootstrapProgress::Waiting(..));
        let task = tokio::spawn(environment::owned(async move {
            tokio::select! {
                () = stopped => {}
                // Keeps resolving the names. It never returns.
                never = records::follow(&names, &records_sender, is_searching) => match never {},
                () = core.run(queue) => {}
            }
        }));
        Driver {
            inputs,
            progress,
            promoted,
            promotion,
            me,
            session,
            records,
            seen,
            restore,
            restore_task,
            stop,
            task: Mutex::new(Some(task)),
        }
    }

    /// Whether the node has been promoted since it started, and so becomes a server at its next start.
    pub fn promoted(&self) -> watch::Receiver<bool> {
        self.promoted.clone()
    }

    /// The progress of the bootstrap, as it changes.
    pub fn progress(&self) -> watch::Receiver<BootstrapProgress> {
        self.progress.clone()
    }

    /// The node's cluster, once it belongs to one.
    pub fn known(&self) -> Option<ClusterView> {
        match &*self.progress.borrow() {
            BootstrapProgress::Bound(_, known) => Some(known.clone()),
            _ => None,
        }
    }

    /// Handles another node's request.
    ///
    /// # Errors
    /// `Unavailable` if the driver is overloaded, or has exited.
    pub async fn request(&self, request: NodeRequest) -> Result<NodeResponse, Status> {
        let gone = || Status::unavailable("the node is not ready to answer");
        let (answer, wait) = oneshot::channel();
        self.inputs.try_send(Input::Request(request, answer)).map_err(|_| gone())?;
        wait.await.map_err(|_| gone())
    }

    /// Passes on a cluster that this unbound node has learned of from a message of one of that cluster's nodes. The node may then join it.
    pub async fn announced(&self, known: ClusterView) {
        let _ = self.inputs.send(Input::Announced(known)).await;
    }

    /// Reports a newer view of the node's cluster.
    pub async fn learn(&self, known: ClusterView) {
        // If the driver has exited, the node is stopping.
        let _ = self.inputs.send(Input::Learn(known)).await;
    }

    /// Reports that this node's server has become a voter after its promotion.
    pub async fn votes(&self) {
        // A failed save is ignored: the change takes effect anyway, and is made again after the next start.
        let _ = self.change(PaxosNode::votes).await;
    }

    /// Makes this server a client, and returns once that is on disk.
    ///
    /// # Errors
    /// The state could not be saved.
    pub async fn demote(&self) -> Result<()> {
        self.change(PaxosNode::demote).await
    }

    /// Records that an operator has removed this node, and returns once that is on disk.
    ///
    /// # Errors
    /// As [`demote`](Self::demote).
    pub async fn evict(&self) -> Result<()> {
        // `removed` is called twice, because on a promoted node the first call only makes it a client again, and the second removes it. On
        // any other node the first call is enough, and the second does nothing.
        self.change(|paxos| [paxos.removed(), paxos.removed()].concat()).await
    }

    async fn change(&self, change: fn(&mut PaxosNode) -> Vec<Effect>) -> Result<()> {
        let (done, wait) = oneshot::channel();
        let _ = self.inputs.send(Input::Change(change, done)).await;
        match wait.await {
            Ok(saved) => saved,
            Err(_) => Err(self.failed().await),
        }
    }

    /// Waits until the driver has exited, and returns the reason.
    pub async fn failed(&self) -> Error {
        let mut progress = self.progress();
        let failed = progress.wait_for(|progress| matches!(progress, BootstrapProgress::Failed(_))).await;
        if let Ok(BootstrapProgress::Failed(err)) = failed.as_deref() { err.clone() } else { Error::Stopped }
    }

    /// Stops the driver. A write in progress still completes.
    pub async fn stop(&self) {
        self.stop.cancel();
        let task = lock(&self.task).take();
        if let Some(task) = task {
            let _ = task.await;
        }
    }
}

impl Drop for Driver {
    fn drop(&mut self) {
        self.stop.cancel();
    }
}

/// An entry of the list.
struct JoinEntry {
    /// `host:port`.
    address: String,
    client: NodeClient,
    /// The node that last responded at this address.
    who: Option<NodeId>,
    /// The number of requests in flight.
    pending: usize,
    /// The error of the last request, if it failed.
    error: Option<String>,
    /// The outcome of the last request, and the time of the next `Hello`.
    greeting: Greeting,
    /// Whether this node greets the entry at all. In a large pool most nodes greet only a few entries.
    is_greeted: bool,
    /// The findings that the entry's node has last reported about its backup store.
    restore: Option<RestoreReport>,
}

impl JoinEntry {
    fn new(address: &str, dialer: &Dialer) -> JoinEntry {
        JoinEntry {
            address: address.to_owned(),
            client: dialer.client(dialer.url(address)),
            who: None,
            pending: 0,
            error: None,
            greeting: Greeting::default(),
            is_greeted: true,
            restore: None,
        }
    }
}

/// The outcome of a request to the entry with this address, and the client with its connection.
type EntryResponse = (String, NodeClient, Result<Reply, Status>);

/// The task that owns the [`PaxosNode`].
struct Core {
    paxos: PaxosNode,
    saver: Saver,
    progress: watch::Sender<BootstrapProgress>,
    promoted: watch::Sender<bool>,
    /// The entries of the list in effect, in its order.
    entries: Vec<JoinEntry>,
    /// Computes the addresses of `entries` from `JOIN` and its DNS records.
    join: JoinEntries,
    records: watch::Receiver<Records>,
    seen: watch::Sender<SeenRecords>,
    restore: watch::Receiver<LocalRestore>,
    restore_task: watch::Sender<RestoreTask>,
    /// Whether the cluster starts empty, is restored, or has to wait, given the nodes' reports on their backup stores. This is unrelated to
    /// the verdict between two clusters that meet.
    verdict: InitialState,
    /// Whether a `Hello` has arrived, which shows that this node is in the list. The node cannot rely on finding its own entry instead,
    /// because in a large pool it greets only a few entries.
    was_greeted: bool,
    dialer: Dialer,
    session: u64,
    requests: FuturesUnordered<BoxFuture<'static, EntryResponse>>,
    /// The last log message about missing nodes, and its time.
    logged: String,
    logged_at: Option<Instant>,
}

impl Core {
    async fn run(mut self, mut queue: mpsc::Receiver<Input>) {
        let mut ticks = tokio::time::interval(TICK);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        if let NodeState::Unbound(_) = self.paxos.state() {
            let list = self.paxos.list();
            tracing::info!(
                node = %self.paxos.me().node, join = ?list.entries, servers = list.servers, needed = self.paxos.needed(),
                "bootstrap: looking for a cluster, or for enough nodes to bootstrap one"
            );
        }

        loop {
            let step = tokio::select! {
                input = queue.recv() => match input {
                    Some(input) => self.handle(input).await,
                    None => return,
                },
                Some(response) = self.requests.next() => self.handle_response(response).await,
                _ = ticks.tick() => self.tick().await,
            };
            if let Err(err) = step {
                tracing::error!(error = %err, "bootstrap: failed to save the node's state; the node stops participating");
                self.progress.send_replace(BootstrapProgress::Failed(err));
                return;
            }
        }
    }

    async fn tick(&mut self) -> Result<()> {
        self.update_entries();
        self.plan_restore();
        self.select_greeted();
        let effects = self.paxos.tick();
        self.report();

        // A bound node no longer greets the entries, so their connections would stay open unused.
        if self.paxos.bound().is_some() {
            self.entries.iter_mut().for_each(|entry| entry.client.disconnect());
        }
        self.carry_out(effects, None).await
    }

    /// Handles an input. An error stops the driver.
    async fn handle(&mut self, input: Input) -> Result<()> {
        let effects = match input {
            Input::Request(request, answer) => {
                self.was_greeted |= request == NodeRequest::Hello;
                let effects = self.paxos.handle_request(&request);
                return self.carry_out(effects, Some(answer)).await;
            }
            Input::Change(change, done) => {
                let effects = change(&mut self.paxos);
                let saved = self.carry_out(effects, None).await;
                if saved.is_err() {
                    // The cluster has already made the change, so it takes effect even though it is not on disk.
                    self.publish(self.paxos.state());
                }
                let _ = done.send(saved);
                return Ok(());
            }
            Input::Learn(known) => {
                let effects = self.paxos.learn(known);
                if let Err(err) = self.carry_out(effects, None).await {
                    tracing::warn!(error = %err, "failed to save the list of servers");
                    self.publish(self.paxos.state());
                }
                return Ok(());
            }
            Input::Announced(known) => self.paxos.announced(known),
        };
        self.carry_out(effects, None).await
    }

    /// Applies the current records to the list, while the node belongs to no cluster.
    fn update_entries(&mut self) {
        if !matches!(self.paxos.state(), NodeState::Unbound(_)) {
            return;
        }

        // `seen` stays empty while the list is fixed. An empty `seen` is computed again even without new records, because another node's
        // response may have opened the list.
        if self.records.has_changed().unwrap_or(false) || self.seen.borrow().addresses.is_empty() {
            let seen = self.join.seen(&self.records.borrow_and_update(), records::is_of_this_machine);
            self.join.has_changed |= seen != *self.seen.borrow();
            self.seen.send_replace(seen);
        }
        if !self.join.has_changed {
            return;
        }

        let (addresses, open) = self.join.current(&self.seen.borrow());
        // An entry that stays in the list keeps its connection and its past answers.
        let mut before = std::mem::take(&mut self.entries);
        for address in &addresses {
            self.entries.push(match before.iter().position(|entry| entry.address == *address) {
                Some(at) => before.swap_remove(at),
                None => JoinEntry::new(address, &self.dialer),
            });
        }
        self.paxos.set_entries(addresses, open);
    }

    /// Decides whether the bootstrap has to wait for the backup store, or for a restore; see [`restoration`](super::restoration).
    fn plan_restore(&mut self) {
        if self.paxos.bound().is_some() {
            return;
        }
        let local = self.restore.borrow().clone();
        let me = self.paxos.me().clone();

        // The participants are the nodes that are ready to bootstrap, and have reported on their backup store. This node comes first, so
        // that its own reason for waiting is reported before any other node's.
        let mut participants = Vec::from_iter(local.report.as_ref().map(|report| Participant { who: me.clone(), report }));
        if self.entries.iter().any(|entry| entry.restore.is_some()) {
            for (entry, status) in self.entries.iter().zip(self.paxos.standings()) {
                if let (EntryStatus::Ready(who), Some(report)) = (status, &entry.restore) {
                    participants.push(Participant { who, report });
                }
            }
        }
        self.verdict = InitialState::of(&participants);
        // The mandate limits which proposals this node may make and support, so that no empty cluster takes the place of a restore.
        // `staged` is the restored cluster, once it is complete on this node's disk.
        self.paxos.set_mandate(self.verdict.mandate(&me, local.staged.as_ref()));

        // A node accesses the backup store only if it is known to be listed, may bootstrap, and knows of no cluster to join. The node that
        // is chosen to restore, the `builder`, does so once enough nodes are up. Until then it *surveys* the store, as the other nodes do:
        // each reports its findings, and whether it could be the builder. A builder must be able to found a cluster alone.
        let task = match &self.verdict {
            _ if !self.was_greeted || !self.paxos.expects_bootstrap() => RestoreTask::Idle,
            InitialState::Restore { builder, .. } if builder.node == me.node && self.paxos.has_enough_nodes() => {
                RestoreTask::Build { servers: self.paxos.servers() }
            }
            _ => RestoreTask::Survey { may_build: self.paxos.may_be_sole_founder() },
        };
        self.restore_task.send_if_modified(|current| std::mem::replace(current, task) != task);
    }

    /// Decides which entries get a `Hello`; see [`greetings`].
    fn select_greeted(&mut self) {
        if self.paxos.bound().is_some() {
            return;
        }
        // If there is a backup, any node may be chosen to restore it, and all nodes have to know which. So all entries are greeted then, as
        // they are in a fixed or short list. A report's `source` is the backup that its node has found.
        let has_source = |report: &Option<RestoreReport>| report.as_ref().is_some_and(|report| report.source.is_some());
        let has_backup = has_source(&self.restore.borrow().report) || self.entries.iter().any(|entry| has_source(&entry.restore));
        if has_backup || !self.paxos.is_open() || self.entries.len() <= FULL_MESH_MAX {
            self.entries.iter_mut().for_each(|entry| entry.is_greeted = true);
            return;
        }

        let outcomes: Vec<Outcome> = self.entries.iter().map(|entry| entry.greeting.outcome).collect();
        // There is a conflict if this node knows of several clusters, or of one that is read-only because it has met an older one. A
        // conflict ends only when the conflicting entries respond differently, so all entries are greeted while it lasts.
        let has_conflict = self.paxos.clusters().len() > 1 || self.paxos.read_only_cluster().is_some();
        for (entry, is_selected) in self.entries.iter_mut().zip(greetings::select(&outcomes, self.session)) {
            // Also keep greeting an entry that has reported other DNS records than this node sees, because only a later request to that
            // entry can drop those records from the list: by failing, or by returning different ones.
            entry.is_greeted = is_selected || has_conflict || self.join.has_other_records(&entry.address, &self.seen.borrow());
        }
    }

    /// Sends a request to the entry at index `at`. All requests except `Hello` are addressed to a specific node, whose ID `Hello`
    /// discovers. A request that cannot be sent now is dropped, which to Paxos is a lost message.
    fn send(&mut self, at: usize, request: NodeRequest) {
        let Some(entry) = self.entries.get_mut(at) else { return };
        let is_hello = request == NodeRequest::Hello;
        let pending_max = if is_hello { 1 } else { REQUESTS_MAX };
        if entry.pending >= pending_max || (!is_hello && entry.who.is_none()) {
            return;
        }
        if is_hello && !(entry.is_greeted && entry.greeting.is_due(Instant::now())) {
            return;
        }

        // Dialing a name whose records are not known yet could mistake a whole pool for one machine.
        if let Some(obstacle) = self.records.borrow().obstacle(&entry.address) {
            entry.error = Some(obstacle);
            entry.greeting.outcome = Outcome::Failed;
            return;
        }

        entry.pending += 1;
        let mut client = entry.client.clone();
        let who = entry.who;
        let address = entry.address.clone();
        self.requests.push(
            async move {
                let response = client.request(who, &request).await;
                (address, client, response)
            }
            .boxed(),
        );
    }

    async fn handle_response(&mut self, (address, client, response): EntryResponse) -> Result<()> {
        let Some(entry) = self.entries.iter_mut().find(|entry| entry.address == address) else { return Ok(()) };
        // Keep the clone of the client that the request used, because it may have opened a connection.
        entry.client = client;
        entry.pending = entry.pending.saturating_sub(1);

        let outcome = match response.as_ref().map(|reply| &reply.response) {
            Err(_) => Outcome::Failed,
            Ok(response) if response.who() == self.paxos.me().node => Outcome::Own,
            Ok(NodeResponse::Bound { .. }) => Outcome::Bound,
            Ok(_) => Outcome::Unbound,
        };
        // Schedule the next `Hello`. The longest pause grows with `stretch`, a factor that follows from the length of the list.
        entry.greeting.note(Instant::now(), outcome, self.paxos.stretch());

        let Reply { response, extension, .. } = match response {
            Ok(reply) => reply,
            Err(status) => {
                // The request may have named a node that is no longer at this address. The next `Hello` finds the current one.
                if status.code() == Code::FailedPrecondition {
                    entry.who = None;
                }
                entry.error = Some(status.message().to_owned());
                // Drop the DNS records that this entry has reported.
                self.join.note(&address, None);
                return Ok(());
            }
        };

        // A response with this node's id but another session comes from a second process, on a copy of this node's directory. If this node
        // is unbound, it gives up the id when the other process is bound, or has the lower session.
        let session = extension.report.as_ref().map_or(0, |report| report.session);
        if response.who() == self.paxos.me().node && session != self.session {
            entry.error = Some("it runs on a copy of this node's directory".into());
            if self.paxos.bound().is_none() && (session < self.session || matches!(response, NodeResponse::Bound { .. })) {
                self.progress.send_replace(BootstrapProgress::Copied);
            }
            return Ok(());
        }

        entry.who = Some(response.who());
        entry.error = None;
        entry.restore = extension.report.as_ref().and_then(|report| report.restore.clone());
        // The response's records may add entries that a quorum must include, so they are applied before Paxos sees the response.
        self.join.note(&address, Some(extension.records.unwrap_or_default()));
        self.update_entries();

        // The update may have moved the entry, or dropped it.
        let Some(at) = self.entries.iter().position(|entry| entry.address == address) else { return Ok(()) };
        // The placement (zone, eligibility and priority) decides which nodes are proposed as servers.
        self.paxos.set_placement(at, extension.report.as_ref().map(Into::into).unwrap_or_default());
        if let (NodeResponse::Bound { known, .. }, Some(report)) = (&response, &extension.report) {
            // A cluster refuses writes once it has met an older cluster with the same `JOIN`: `older_clusters` lists those that had a
            // quorum, and `claims` the others. This node must wait for the older cluster instead of joining.
            let is_read_only = !report.older_clusters.is_empty() || !report.claims.is_empty();
            self.paxos.set_read_only(at, known.decision.cluster, is_read_only);
        }

        let effects = self.paxos.handle_response(at, response);
        self.carry_out(effects, None).await
    }

    /// Executes effects in order, and stops at a failed save.
    async fn carry_out(&mut self, effects: Vec<Effect>, mut answer: Option<oneshot::Sender<NodeResponse>>) -> Result<()> {
        for effect in effects {
            match effect {
                Effect::Save(state) => {
                    tracing::debug!(?state, "bootstrap: saving the node's state");
                    // A shortage of descriptors or threads is temporary, so `outlast` repeats the save instead of stopping the driver.
                    let (saver, saved) = (&self.saver, state.clone());
                    let save = move |dir: &super::node_dir::NodeDir| dir.save(&saved);
                    crate::util::shortage::outlast(|| saver.run(save.clone())).await?;
                    self.publish(&state);
                }
                Effect::Answer(response) => {
                    if let Some(answer) = answer.take() {
                        // The other node may have given up.
                        let _ = answer.send(response);
                    }
                }
                Effect::Ask { at, ask } => self.send(at, ask),
                Effect::Bound => {
                    if let Some((role, known)) = self.paxos.bound() {
                        let servers: Vec<_> = known.servers.iter().map(|server| server.name.as_str()).collect();
                        let cluster = format_args!("{:032x}", known.decision.cluster);
                        tracing::info!(%role, %cluster, ?servers, "bootstrap: the node belongs to a cluster");
                    }
                }
                Effect::Conflict { ours, theirs } => tracing::error!(
                    ours = %format_args!("{ours:032x}"), theirs = %format_args!("{theirs:032x}"),
                    "bootstrap: found a node of another cluster; nothing was changed. Either the JOIN lists differ, or more disks \
                     were lost than bootstrap tolerates"
                ),
            }
        }
        Ok(())
    }

    /// Publishes a saved state to the rest of the node.
    fn publish(&self, state: &NodeState) {
        if let Some(progress) = BootstrapProgress::of(state, self.paxos.serves()) {
            self.progress.send_replace(progress);
        }

        let is_promoted = matches!(state, NodeState::Promoted { .. }) && !self.paxos.serves();
        if is_promoted != *self.promoted.borrow() {
            self.promoted.send_replace(is_promoted);
        }
    }

    /// Logs which nodes are missing, and publishes the same text as the progress.
    fn report(&mut self) {
        if !matches!(self.paxos.state(), NodeState::Unbound(_)) {
            return;
        }

        let errors: Vec<Option<&str>> = self.entries.iter().map(|entry| entry.error.as_deref()).collect();
        let greeted: Vec<bool> = self.entries.iter().map(|entry| entry.is_greeted).collect();
        let mut text = waiting_for(&self.paxos, &errors, &greeted);
        // `restore` is set if the backup store keeps an empty cluster from being bootstrapped. If enough nodes are up, that is the only
        // reason for the wait, and replaces the list of missing nodes.
        let is_idle = *self.restore_task.borrow() == RestoreTask::Idle;
        let restore = if is_idle || is_stray(&self.paxos, &greeted) { None } else { self.verdict.description() };
        let cause = if restore.is_some() && self.paxos.has_enough_nodes() { WaitCause::Restore } else { WaitCause::Other };
        if let Some(restore) = &restore {
            text = if cause == WaitCause::Restore { restore.clone() } else { format!("{text}; {restore}") };
        }

        let pause = if text == self.logged { REPORT } else { REPORT_CHANGED };
        if self.logged_at.is_none_or(|at| at.elapsed() >= pause) {
            let at = &self.paxos.me().peer_url;
            if conflict(&self.paxos).is_some() {
                tracing::error!(%at, "bootstrap: {text}");
            } else if restore.is_some() {
                tracing::warn!(%at, "bootstrap: {text}");
            } else {
                tracing::info!(%at, "bootstrap: {text}");
            }
            self.logged_at = Some(Instant::now());
            self.logged.clone_from(&text);
        }

        self.progress.send_if_modified(|progress| match progress {
            BootstrapProgress::Waiting(known_cause, before) if *before != text => {
                *known_cause = cause;
                *before = text;
                true
            }
            _ => false,
        });
    }
}
