//! A deterministic single-threaded cluster, whose time, randomness, disks and network depend only on a seed. It is meant for tests (feature
//! `simulation`) and is not part of the API.
//!
//! The members are real: [`OpenMember::assemble`] connects the same components as in a server. Only their environment is simulated:
//!
//! | resource | simulated by |
//! |---|---|
//! | time | tokio's paused clock, which jumps to the next timer when all tasks are idle |
//! | randomness, threads | [`environment`]: a seeded generator, tasks |
//! | the log's disk | [`SimDisk`], under the real log code: at a power cut, each unsynced sector may or may not survive |
//! | the state's storage | [`Mem`]: at a power cut, a prefix of the unsynced batches survives |
//! | disk faults | [`DiskFault`]: slow, stalled or full |
//! | the backup store | a real directory, with a [`StoreFault`] for each host |
//! | peer connections, name lookups | [`net`]: the bytes of streams and unary calls, delayed, held back, or lost with their connection |
//! | the system clock | for leases, a clock that runs somewhat fast or slow on each member |
//!
//! ```text
//! run(seed, fault, |cluster| async move {
//!     cluster.start(0); ...                             start, crash, pause or partition members
//!     cluster.at(0, |client| async move { ... }).await  a client's call at member 0; `None` if the member terminates first
//! })
//! ```
//!
//! Each member has a *slot*: a host with an address, a configuration and disks, which outlive the member's process. Parameters such as
//! `member` and `at` are indexes of slots, not member ids.
//!
//! A slot may instead hold an embedded node, which starts and stops its member itself; see [`Cluster::start_node`]. With
//! [`Cluster::run_full_servers`], members also make backups, serve HTTP/2 connections, and stop cleanly.
//!
//! # Reproducibility
//! Every event is added to a [trace](Cluster::trace), and the same seed must produce the same trace. That requires seeding tokio's own
//! random numbers (used to wake the watchers of a value), which tokio allows only with `--cfg tokio_unstable`. Without that flag the
//! simulation is still valid, but a seed may not reproduce a run.
//!
//! # Not simulated
//! HTTP, TLS and TCP below the peer transport, queues in routers, sled, received snapshot files (they are real), broken disks, and clock
//! jumps. Election timers run at the same rate everywhere.

use std::collections::hash_map::DefaultHasher;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::future::Future;
use std::hash::Hasher;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::sync::{Semaphore, watch};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use crate::api::http::health_failure;
use crate::api::peer::StandaloneHandler;
use crate::api::{Api, Info};
use crate::client::Client;
use crate::config::{ClusterState, Config, ETCD_VERSION};
use crate::error::{Error, Missing, Result};
use crate::member::{Health, Member};
use crate::net::channel::ChannelConnector;
use crate::net::channel::transport::set_simulated_network;
use crate::net::tls::Tls;
use crate::proto::peer::{AddServers, NewServer};
use crate::raft::machine::Clock;
use crate::runtime::environment::{self, Process};
use crate::server::{IdScheme, MemberParts, OpenError, OpenMember, Origin, check_log_matches, load_state_machine};
use crate::state::auth::TokenProvider;
use crate::storage::dir::Identity;
use crate::storage::history::{HistoryOptions, LogBarrier};
use crate::storage::mem::Mem;
use crate::storage::wal::sim::SimDisk;
use crate::storage::wal::stepper::{self, Stepper};
use crate::storage::wal::{SEGMENT_BYTES, Wal, WalOptions};
use crate::telemetry::metrics::Metrics;
use crate::util::sync::lock;

pub use crate::embed::simulated::SimulatedNode;
pub use crate::runtime::environment::{Fault, StoreFault};

mod disks;
mod net;
mod nodes;
mod servers;

pub use disks::DiskFault;
pub use net::{HostNetwork, Net, NetworkConditions, POOL};
pub use nodes::{Image, Position, Volume};
pub use servers::ServerSettings;

/// The maximum number of starts per member. A process number is `member * STARTS_MAX + starts`.
const STARTS_MAX: u64 = 1 << 20;

const PEER_PORT: u16 = 2380;

/// The supervisor's delay before restarting a member that could not start.
const START_RETRY: Duration = Duration::from_millis(500);

/// Runs a scenario in an initially empty cluster. `fault` is a bug to inject. Members store received snapshots in `dir`.
pub fn run<T, F: Future<Output = T>>(seed: u64, fault: Option<Fault>, dir: &Path, scenario: impl FnOnce(Arc<Cluster>) -> F) -> T {
    let mut builder = tokio::runtime::Builder::new_current_thread();
    builder.enable_time().start_paused(true);
    #[cfg(tokio_unstable)]
    builder.rng_seed(tokio::runtime::RngSeed::from_bytes(&seed.to_le_bytes()));
    #[allow(clippy::expect_used, reason = "a test")]
    let runtime = builder.build().expect("a runtime without threads");
    let _entered = runtime.block_on(async { environment::enter(seed, fault) });
    let result = runtime.block_on(async {
        let cluster = Cluster::new(seed, dir);
        scenario(cluster).await
    });
    set_simulated_network(None);
    // Drop the remaining members here, while their timers are still valid.
    drop(runtime);
    result
}

/// The member whose task is running, if any.
pub fn current_member() -> Option<usize> {
    Some(environment::process()).filter(|process| *process != 0).map(net::member_of)
}

/// The events that the members have counted during this simulation, such as closed connections, each with its count.
pub fn counts() -> BTreeMap<&'static str, u64> {
    environment::counts()
}

/// How a member is terminated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum End {
    /// Killed by a signal: data written to its disks survives.
    Killed,
    /// Power loss: unsynced data may be lost.
    PowerLoss,
}

/// The clock and disk speed of a member's host.
#[derive(Clone, Debug)]
pub struct HostConditions {
    /// The speed of the member's clock, relative to simulated time.
    pub rate: f64,
    /// The minimum and maximum duration of a disk sync, in milliseconds.
    pub sync_ms: (u64, u64),
}

impl Default for HostConditions {
    fn default() -> Self {
        HostConditions { rate: 1.0, sync_ms: (0, 3) }
    }
}

/// A simulated cluster: the members, their disks, the network and the trace.
pub struct Cluster {
    started: Instant,
    dir: PathBuf,
    net: Net,
    state: Mutex<SimState>,
}

struct SimState {
    rng: StdRng,
    slots: Vec<Slot>,
    trace: Trace,
    /// Unexpected failures, such as a member that stopped or failed to start, or two leaders in one term.
    failures: Vec<String>,
    /// The leader of each term, keyed by cluster id and term.
    leaders: BTreeMap<(u64, u64), u64>,
    /// See [`Cluster::supervise_promotions`].
    promote_timeout: Option<Duration>,
    /// See [`Cluster::write_member_files`].
    writes_member_files: bool,
    /// See [`Cluster::run_full_servers`].
    server_settings: Option<ServerSettings>,
}

/// A member's configuration and disks, which outlive its process.
struct Slot {
    config: Config,
    host: HostConditions,
    disk: Arc<SimDisk>,
    mem: Mem,
    disk_fault: watch::Sender<DiskFault>,
    store_fault: watch::Sender<StoreFault>,
    /// Whether the member has lost power and has not been started since.
    is_powered_off: bool,
    /// The member's identity, known once it has been started for the first time.
    identity: Option<Identity>,
    starts: u64,
    running: Option<RunningMember>,
    removed: bool,
    /// The embedded node that runs the member, if any.
    node: nodes::NodeSlot,
    /// The peer service of a member with `initial-cluster-state=auto`.
    standalone: Option<StandaloneHandler>,
}

impl Slot {
    fn new_process(&mut self, member: usize) -> Arc<Process> {
        self.starts += 1;
        self.is_powered_off = false;
        Process::new(member as u64 * STARTS_MAX + self.starts, self.store_fault.subscribe())
    }
}

/// The process of a member, from its start until it terminates.
struct RunningMember {
    process: Arc<Process>,
    /// Cancelled when the process terminates.
    terminated: CancellationToken,
    /// Does the work of the log's threads. Set once the log is open.
    stepper: Option<Arc<Stepper>>,
    /// Set once the member is ready.
    ready: Option<ReadyMember>,
    server: Option<Arc<servers::FullServer>>,
}

/// A member that has finished starting.
#[derive(Clone)]
struct ReadyMember {
    member: Arc<Member>,
    api: Api,
    opened: Arc<OpenMember>,
}

/// A hash of all events, and optionally their text.
#[derive(Default)]
struct Trace {
    hasher: DefaultHasher,
    events: u64,
    lines: Option<Vec<String>>,
}

impl Cluster {
    fn new(seed: u64, dir: &Path) -> Arc<Cluster> {
        // Use a different seed, so that this sequence differs from the members' own random numbers.
        let mut rng = StdRng::seed_from_u64(seed ^ 0x5eed);
        let net = Net::new(StdRng::from_rng(&mut rng));
        let state = SimState {
            rng,
            slots: Vec::new(),
            trace: Trace::default(),
            failures: Vec::new(),
            leaders: BTreeMap::new(),
            promote_timeout: None,
            writes_member_files: false,
            server_settings: None,
        };
        let cluster = Arc::new(Cluster { started: Instant::now(), dir: dir.to_owned(), net, state: Mutex::new(state) });
        set_simulated_network(Some(Box::new(net::Dialer(Arc::downgrade(&cluster)))));
        cluster
    }

    fn state(&self) -> MutexGuard<'_, SimState> {
        lock(&self.state)
    }

    /// The time since the simulation started.
    pub fn now(&self) -> Duration {
        self.started.elapsed()
    }

    /// The simulated network.
    pub fn net(&self) -> &Net {
        &self.net
    }

    /// Records the text of each later event, in addition to hashing it.
    pub fn record_events(&self) {
        self.state().trace.lines = Some(Vec::new());
    }

    /// Adds an event to the trace.
    pub fn note(&self, event: &str) {
        let now = self.now();
        let trace = &mut self.state().trace;
        trace.events += 1;
        trace.hasher.write_u128(now.as_nanos());
        trace.hasher.write(event.as_bytes());
        if let Some(lines) = &mut trace.lines {
            lines.push(format!("{:10.3} {event}", now.as_secs_f64() * 1e3));
        }
    }

    /// Adds an event that may name a file. The run's directory is left out, because it differs each time.
    pub fn note_message(&self, event: &str) {
        self.note(&event.replace(&*self.dir.to_string_lossy(), ""));
    }

    /// The hash of all events, and their number.
    pub fn trace(&self) -> (u64, u64) {
        let trace = &self.state().trace;
        (trace.hasher.finish(), trace.events)
    }

    /// The text of the trace; empty unless [`record_events`](Self::record_events) was called.
    pub fn lines(&self) -> Vec<String> {
        self.state().trace.lines.clone().unwrap_or_default()
    }

    /// The unexpected failures so far.
    pub fn failures(&self) -> Vec<String> {
        self.state().failures.clone()
    }

    fn record_failure(&self, failure: String) {
        self.note_message(&failure);
        self.state().failures.push(failure);
    }

    // ---- Members

    /// A member's peer URL.
    pub fn peer_url(member: usize) -> String {
        format!("http://{}:{PEER_PORT}", Self::ip(member))
    }

    /// A host's address.
    pub fn ip(member: usize) -> IpAddr {
        [10, 0, 0, member as u8 + 1].into()
    }

    /// A member's name.
    pub fn name(member: usize) -> String {
        format!("m{member}")
    }

    /// Creates slots for the initial members, without starting them.
    pub fn add_founders(&self, members: usize, config: &Config) {
        let all: Vec<usize> = (0..members).collect();
        for member in 0..members {
            self.add_slot(member, &all, config.initial_cluster_state, config);
        }
    }

    /// Creates a slot for a member that will join `others`. Returns its index.
    pub fn add_joiner(&self, others: &[usize], config: &Config) -> usize {
        let member = self.state().slots.len();
        let all: Vec<usize> = others.iter().copied().chain([member]).collect();
        self.add_slot(member, &all, ClusterState::Existing, config);
        member
    }

    fn add_slot(&self, member: usize, all: &[usize], cluster_state: ClusterState, config: &Config) {
        let mut config = config.clone();
        config.name = Self::name(member);
        let mut initial = String::new();
        for other in all {
            let _ = write!(initial, "{}{}={}", if initial.is_empty() { "" } else { "," }, Self::name(*other), Self::peer_url(*other));
        }
        config.initial_cluster = initial;
        config.advertise_client_urls = format!("http://client-of-{}:2379", config.name).parse().into_iter().collect();
        config.initial_cluster_state = cluster_state;
        let mut state = self.state();
        let disk = SimDisk::new(state.rng.random());
        state.slots.push(Slot {
            config,
            host: HostConditions::default(),
            disk,
            mem: Mem::new(),
            disk_fault: watch::Sender::default(),
            store_fault: watch::Sender::default(),
            is_powered_off: false,
            identity: None,
            starts: 0,
            running: None,
            removed: false,
            node: nodes::NodeSlot::default(),
            standalone: None,
        });
    }

    /// The number of slots.
    pub fn slot_count(&self) -> usize {
        self.state().slots.len()
    }

    /// Sets a member's host conditions, effective from its next start.
    pub fn set_host_conditions(&self, member: usize, host: HostConditions) {
        if let Some(slot) = self.state().slots.get_mut(member) {
            slot.host = host;
        }
    }

    /// Creates the process of a member that is not running, and the token that is cancelled when it terminates.
    fn launch(&self, member: usize) -> Option<(Arc<Process>, CancellationToken)> {
        let mut state = self.state();
        let slot = state.slots.get_mut(member).filter(|slot| slot.running.is_none() && !slot.removed)?;
        let process = slot.new_process(member);
        let terminated = CancellationToken::new();
        process.stall_state_disk(slot.disk_fault.borrow().stalls_state());
        slot.disk.power_on();
        slot.mem = slot.mem.reopened();
        slot.running =
            Some(RunningMember { process: process.clone(), terminated: terminated.clone(), stepper: None, ready: None, server: None });
        drop(state);
        self.note(&format!("member {member} starts"));
        Some((process, terminated))
    }

    /// Starts a member that is not running, and retries until startup succeeds.
    pub fn start(self: &Arc<Self>, member: usize) {
        let Some((process, terminated)) = self.launch(member) else { return };
        let starting = tokio::spawn(process.enter(open_standalone(self.clone(), member)));
        let cluster = self.clone();
        // This task supervises the member: it waits until the start fails or the member stops by itself, and then ends the process.
        tokio::spawn(async move {
            let opened = tokio::select! {
                biased;
                () = terminated.cancelled() => return,
                opened = starting => opened.unwrap_or_else(|err| Err(Error::failed(err))),
            };
            let err = match opened {
                Ok(ready) => {
                    let mut health = ready.member.health();
                    let ended = tokio::select! {
                        biased;
                        () = terminated.cancelled() => return,
                        ended = health.wait_for(|health| !matches!(health, Health::Running)) => ended.map(|health| health.clone()),
                    };
                    match ended {
                        Ok(Health::Failed(err)) => err,
                        _ => Error::Stopped,
                    }
                }
                Err(err) => err,
            };
            let should_retry = matches!(err, Error::Config(_) | Error::DataMissing { missing: Missing::Everything | Missing::Log, .. });
            match err {
                Error::Removed => {
                    cluster.note(&format!("member {member} was removed, and stops"));
                    if let Some(slot) = cluster.state().slots.get_mut(member) {
                        slot.removed = true;
                    }
                }
                // No other member has responded to this member yet.
                _ if should_retry => cluster.note(&format!("member {member} cannot start yet")),
                err => cluster.record_failure(format!("member {member} has stopped by itself: {err}")),
            }
            cluster.end(member, End::Killed);
            if should_retry {
                tokio::time::sleep(START_RETRY).await;
                cluster.start(member);
            }
        });
    }

    /// Terminates a member immediately.
    pub fn end(&self, member: usize, how: End) {
        let mut state = self.state();
        let SimState { rng, slots, .. } = &mut *state;
        let Some(slot) = slots.get_mut(member) else { return };
        let Some(running) = slot.running.take() else { return };
        slot.is_powered_off = how == End::PowerLoss;
        running.process.kill();
        running.terminated.cancel();
        match how {
            End::Killed => {
                // Writes in flight may or may not survive, so half of the time, complete the log's queued writes first.
                if let Some(stepper) = running.stepper
                    && rng.random_ratio(1, 2)
                {
                    let _ = stepper.drain();
                }
                slot.disk.kill();
            }
            End::PowerLoss => {
                match running.stepper {
                    Some(stepper) => stepper.lose_power(&slot.disk, rng.random_range(0..4)),
                    None => slot.disk.cut_now(),
                }
                let mem = slot.mem.reopened();
                let keep = rng.random_range(0..=mem.unsynced());
                mem.crash(keep);
            }
        }
        drop(state);
        self.note(&format!("member {member} ends: {how:?}"));
    }

    /// Suspends all tasks of a member until it is [resumed](Self::resume), while time keeps passing.
    pub fn pause(&self, member: usize) {
        self.note(&format!("member {member} is paused"));
        if let Some(running) = self.state().slots.get(member).and_then(|slot| slot.running.as_ref()) {
            running.process.pause();
        }
    }

    /// Resumes a paused member.
    pub fn resume(&self, member: usize) {
        self.note(&format!("member {member} is resumed"));
        if let Some(running) = self.state().slots.get(member).and_then(|slot| slot.running.as_ref()) {
            running.process.resume();
        }
    }

    /// Whether a member was started and has not terminated.
    pub fn is_running(&self, member: usize) -> bool {
        self.state().slots.get(member).is_some_and(|slot| slot.running.is_some())
    }

    /// Whether a member has stopped because it was removed from the cluster.
    pub fn is_removed(&self, member: usize) -> bool {
        self.state().slots.get(member).is_some_and(|slot| slot.removed)
    }

    /// How many times a member was started.
    pub fn starts(&self, member: usize) -> u64 {
        self.state().slots.get(member).map_or(0, |slot| slot.starts)
    }

    /// A member's id, once it has one.
    pub fn id(&self, member: usize) -> Option<u64> {
        self.state().slots.get(member)?.identity.as_ref().map(|identity| identity.member_id)
    }

    fn is_powered_off(&self, member: usize) -> bool {
        self.state().slots.get(member).is_some_and(|slot| slot.is_powered_off)
    }

    /// The token that is cancelled when a running member terminates.
    fn termination_token(&self, member: usize) -> Option<CancellationToken> {
        Some(self.state().slots.get(member)?.running.as_ref()?.terminated.clone())
    }

    fn ready_member(&self, member: usize) -> Option<(ReadyMember, Arc<Process>, CancellationToken)> {
        let state = self.state();
        let running = state.slots.get(member)?.running.as_ref()?;
        Some((running.ready.clone()?, running.process.clone(), running.terminated.clone()))
    }

    /// The leader of the highest term, among the members that are ready.
    pub fn leader(&self) -> Option<usize> {
        let leaders: Vec<(usize, Arc<Member>)> = (0..self.slot_count())
            .filter_map(|member| Some((member, self.ready_member(member)?.0.member)))
            .filter(|(_, running)| running.leadership.is_leader())
            .collect();
        leaders.into_iter().max_by_key(|(_, running)| running.leadership.term()).map(|(member, _)| member)
    }

    /// The size of a member's log and state, in bytes. `None` if the member is not ready.
    pub fn disk_bytes(&self, member: usize) -> Option<u64> {
        let running = self.ready_member(member)?.0.member;
        Some(running.wal().metrics().disk_bytes + running.store().history().stats().disk_bytes)
    }

    /// Calls a member through an in-process client. `None` if the member is not ready, or terminates before it responds.
    pub async fn at<T, F>(&self, member: usize, call: impl FnOnce(Client) -> F) -> Option<T>
    where
        T: Send + 'static,
        F: Future<Output = T> + Send + 'static,
    {
        let (ready, process, terminated) = self.ready_member(member)?;
        run_in(&process, &terminated, call(Client::local(ready.api))).await
    }

    async fn call_at<T, F>(&self, member: usize, call: impl FnOnce(Arc<Member>) -> F) -> Option<T>
    where
        T: Send + 'static,
        F: Future<Output = T> + Send + 'static,
    {
        let (ready, process, terminated) = self.ready_member(member)?;
        run_in(&process, &terminated, call(ready.member)).await
    }

    /// A member's response to `/health`: the reason if the check fails. `None` if the member is down.
    pub async fn health(&self, member: usize) -> Option<Result<(), String>> {
        self.call_at(member, |running| async move { health_failure(&*running, false, &BTreeSet::new()).await.map_or(Ok(()), Err) }).await
    }

    /// Adds `member` through member `at`. Returns the new id; `None` if `at` is down.
    pub async fn member_add(&self, at: usize, member: usize, learner: bool) -> Option<Result<u64>> {
        self.call_at(at, move |running| async move { running.membership.add(&[Self::peer_url(member)], learner).await }).await
    }

    /// Removes a member through member `at`.
    pub async fn member_remove(&self, at: usize, id: u64) -> Option<Result<()>> {
        self.call_at(at, move |running| async move { running.membership.remove(id).await }).await
    }

    /// Promotes a learner through member `at`.
    pub async fn member_promote(&self, at: usize, id: u64) -> Option<Result<()>> {
        self.call_at(at, move |running| async move { running.membership.promote(id).await }).await
    }

    /// Makes the leader remove an added server that makes no progress for `limit`, as embedded servers do. This takes effect for each
    /// member at its next start.
    pub fn supervise_promotions(&self, limit: Duration) {
        self.state().promote_timeout = Some(limit);
    }

    /// Adds servers in one change through member `at`, optionally replacing one.
    pub async fn add_servers(&self, at: usize, members: &[usize], replaces: Option<u64>, even_alive: bool) -> Option<Result<()>> {
        let node = |member: usize| (member as u128).to_be_bytes().to_vec().into();
        let members = members.iter().map(|&member| NewServer { peer_urls: vec![Self::peer_url(member)], node: node(member) });
        let servers = AddServers { members: members.collect(), replaces: replaces.into_iter().collect(), even_alive };
        self.call_at(at, move |running| async move { running.membership.add_servers(servers).await }).await
    }

    /// The voter sets in a member's log (two in a joint membership), and whether that membership is committed.
    pub fn voter_sets(&self, member: usize) -> Option<(Vec<BTreeSet<u64>>, bool)> {
        Some(self.ready_member(member)?.0.member.membership.voter_sets())
    }

    /// Waits until a member's latest membership (or its committed membership, if `is_committed` is set) is joint. Returns `None` if the
    /// member is down.
    pub async fn until_joint(&self, member: usize, is_committed: bool) -> Option<()> {
        self.call_at(member, move |running| async move { running.membership.until_joint(is_committed).await }).await
    }

    /// Transfers leadership from member `at` to the member with the id `to`.
    pub async fn move_leader(&self, at: usize, to: u64) -> Option<Result<()>> {
        self.call_at(at, move |running| async move { running.transfer.move_leader(to).await }).await
    }
}

/// Runs a call in a member's process. `None` if the process terminates first.
async fn run_in<T, F>(process: &Arc<Process>, terminated: &CancellationToken, call: F) -> Option<T>
where
    T: Send + 'static,
    F: Future<Output = T> + Send + 'static,
{
    // Dropping the client's future cancels the call.
    let task = AbortOnDropHandle::new(tokio::spawn(process.enter(call)));
    tokio::select! {
        biased;
        () = terminated.cancelled() => None,
        outcome = task => outcome.ok(),
    }
}

fn no_such_member() -> Error {
    Error::Failed("there is no such member".into())
}

/// Starts a member with the configuration of its slot, within its process.
async fn open_standalone(cluster: Arc<Cluster>, member: usize) -> Result<ReadyMember> {
    let stored = cluster.state().slots.get(member).map(|slot| (slot.config.clone(), slot.identity.clone()));
    let (config, identity) = stored.ok_or_else(no_such_member)?;
    let identity = match identity {
        Some(identity) => identity,
        None => {
            let identity = OpenMember::identify(&config, IdScheme::Sha1, &ChannelConnector::for_peers(None, None), &|| false).await?;
            Identity { incarnation: environment::random().max(1), ..identity }
        }
    };
    let member_dir = cluster.dir.join(Cluster::name(member));
    std::fs::create_dir_all(&member_dir).map_err(|err| Error::io("create", &member_dir, err))?;
    let ready = open(cluster.clone(), member, config.clone(), Origin::Configured, identity, member_dir).await?;
    cluster.start_server(member, &ready, &config).await?;
    Ok(ready)
}

/// Starts a member on the disks of its slot, within its process.
async fn open(
    cluster: Arc<Cluster>,
    member: usize,
    config: Config,
    origin: Origin,
    identity: Identity,
    member_dir: PathBuf,
) -> Result<ReadyMember> {
    let (host, disk, mem, seed) = {
        let mut state = cluster.state();
        let seed: u64 = state.rng.random();
        let slot = state.slots.get(member).ok_or_else(no_such_member)?;
        (slot.host.clone(), slot.disk.clone(), slot.mem.reopened(), seed)
    };
    let options = WalOptions { segment_bytes: environment::scaled(SEGMENT_BYTES), ..WalOptions::default() };
    let (wal, recovered, stepper) = stepper::open(disk, options)?;
    let wal: Arc<Wal> = Arc::new(wal);
    if recovered.torn.is_some() {
        cluster.note(&format!("member {member} finds a torn write"));
    }
    let disk_faults = {
        let mut state = cluster.state();
        let slot = state.slots.get_mut(member).ok_or_else(no_such_member)?;
        slot.identity = Some(identity.clone());
        slot.running.as_mut().ok_or(Error::Stopped)?.stepper = Some(stepper.clone());
        slot.disk_fault.subscribe()
    };
    let (from, to) = host.sync_ms;
    let mut rng = StdRng::seed_from_u64(seed);
    let disk_time = move || disks::sync(disk_faults.clone(), Duration::from_millis(rng.random_range(from..=to)));
    tokio::spawn(environment::owned(stepper.clone().drive(disk_time)));
    let started = Instant::now();
    let rate = host.rate;
    let clock: Clock = Arc::new(move || started.elapsed().mul_f64(rate));
    let log_barrier = LogBarrier(Arc::new(move || stepper.drain()));
    let history = HistoryOptions { cache_bytes: config.value_cache(), log_barrier: Some(log_barrier), ..HistoryOptions::default() };
    let metrics = Metrics::new(ETCD_VERSION, "3.7");
    let machine = load_state_machine(&config, Arc::new(mem), &history, &clock, &metrics.counters)?;
    check_log_matches(&machine, &wal).await.map_err(OpenError::into_error)?;
    OpenMember::checked_membership(&config, &origin, &identity, &wal, &machine)?;
    let tls = Tls::open(&config)?;
    let tokens = Arc::new(TokenProvider::open(&config)?);
    let parts = MemberParts {
        identity,
        wal,
        machine,
        metrics,
        history,
        clock,
        member_dir: Some(member_dir),
        dir: None,
        tls,
        tokens,
        peer_filter: None,
    };
    let assembled = OpenMember::assemble(&config, parts).await?;
    let running = assembled.member.clone();
    let client_urls: Vec<String> = config.advertise_client_urls.iter().map(ToString::to_string).collect();
    let info = Info { client_urls: client_urls.clone(), watch_progress_interval: config.watch_progress_notify_interval };
    let api = Api {
        member: running.clone(),
        info: Arc::new(info),
        stop: CancellationToken::new(),
        snapshots: Arc::new(Semaphore::new(1)),
        interceptor: None,
    };
    running.publish(client_urls);
    let limit = cluster.state().promote_timeout;
    if let Some(limit) = limit {
        running.membership.set_promotion_timeout(limit);
    }
    let ready = ReadyMember { member: running, api, opened: Arc::new(assembled) };
    cluster.state().slots.get_mut(member).and_then(|slot| slot.running.as_mut()).ok_or(Error::Stopped)?.ready = Some(ready.clone());
    cluster.note(&format!("member {member} is up"));
    Ok(ready)
}
