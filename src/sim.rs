//! A deterministic single-threaded cluster, whose time, randomness, disks and network depend only on a seed. It is meant for tests (feature
//! `simulation`) and is not part of the API.
//!
//! The members are real: [`OpenMember::assemble`] connects the same components as in a server. Only their environment is simulated:
//!
//! | outside | in a simulation |
//! |---|---|
//! | time | tokio's paused clock, which jumps to the next timer when all tasks are idle |
//! | randomness, threads | [`environment`]: a seeded generator, tasks |
//! | the log's disk | [`SimDisk`], under the real log code: at a power cut, each unsynced sector may or may not survive |
//! | the state's storage | [`Mem`]: at a power cut, a prefix of the unsynced batches survives |
//! | faults of the disks | [`DiskFault`]: slow, stalled or full |
//! | peer connections, name lookups | [`net`]: the bytes of streams and unary calls, delayed, held back, or lost with their connection |
//! | the system clock | for leases, a clock that runs somewhat fast or slow on each member |
//!
//! ```text
//! run(seed, fault, |cluster| async move {
//!     cluster.start(0); ...                             members start, crash, pause, are cut off
//!     cluster.at(0, |client| async move { ... }).await  a client's call at member 0; `None` if the member terminates first
//! })
//! ```
//!
//! # Reproducibility
//! Every event is added to a [trace](Cluster::trace), and the same seed must produce the same trace. That requires seeding tokio's own
//! random numbers (used to wake the watchers of a value), which tokio allows only with `--cfg tokio_unstable`. Without that flag the
//! simulation is still valid, but a seed may not reproduce a run.
//!
//! # What is not simulated
//! HTTP, TLS and TCP below the transport, sled, received snapshot files (they are real), broken disks, and clock jumps. Election timers run
//! at the same rate everywhere.

use std::collections::hash_map::DefaultHasher;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::future::Future;
use std::hash::Hasher;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::sync::{Semaphore, watch};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use crate::api::{Api, Info};
use crate::auth::TokenProvider;
use crate::channel::ChannelConnector;
use crate::channel::transport::set_simulated_network;
use crate::client::Client;
use crate::config::{ClusterState, Config, ETCD_VERSION};
use crate::error::{Error, Result};
use crate::member::{Health, Member};
use crate::metrics::Metrics;
use crate::proto::peer::{Enlist, Enlisted};
use crate::raft::machine::Clock;
use crate::server::{IdScheme, MemberParts, OpenError, OpenMember, check_log_matches, load_state_machine};
use crate::storage::dir::Identity;
use crate::storage::history::{HistoryOptions, LogBarrier};
use crate::storage::mem::Mem;
use crate::storage::wal::sim::SimDisk;
use crate::storage::wal::stepper::{self, Stepper};
use crate::storage::wal::{Wal, WalOptions};
use crate::tls::Tls;
use crate::util::environment::{self, Process};
use crate::util::sync::lock;

pub use crate::util::environment::Fault;

mod disks;
mod net;

pub use disks::DiskFault;
pub use net::{HostNetwork, Net, NetworkConditions};

/// The size of the log's segments, small enough that a run goes through several.
const SEGMENT_BYTES: u64 = 128 << 10;

/// The maximum number of starts per member. A process number is `member * STARTS_MAX + starts`.
const STARTS_MAX: u64 = 1 << 20;

/// The supervisor's delay before restarting a member that could not start.
const START_RETRY: Duration = Duration::from_millis(500);

/// Runs a scenario in an initially empty cluster. Members store received snapshots in `dir`.
pub fn run<T, F: Future<Output = T>>(seed: u64, fault: Option<Fault>, dir: &Path, scenario: impl FnOnce(Arc<Cluster>) -> F) -> T {
    let mut builder = tokio::runtime::Builder::new_current_thread();
    builder.enable_time().start_paused(true);
    #[cfg(tokio_unstable)]
    builder.rng_seed(tokio::runtime::RngSeed::from_bytes(&seed.to_le_bytes()));
    #[allow(clippy::expect_used, reason = "a test")]
    let runtime = builder.build().expect("a runtime without threads");
    let _entered = environment::enter(seed, fault);
    let result = runtime.block_on(async {
        let cluster = Cluster::new(seed, dir);
        scenario(cluster).await
    });
    set_simulated_network(None);
    // Drops the remaining members here, where their timers are still valid.
    drop(runtime);
    result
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
    began: Instant,
    dir: PathBuf,
    net: Net,
    inner: Mutex<SimState>,
}

struct SimState {
    rng: StdRng,
    slots: Vec<Slot>,
    trace: Trace,
    /// Unexpected failures: a member that stopped, or did not start; two leaders of one term.
    wrong: Vec<String>,
    /// The leader of each term.
    leaders: BTreeMap<u64, u64>,
    /// How long a member that is being promoted may make no progress; `None` disables supervision.
    promote_timeout: Option<Duration>,
}

/// A member's slot, whether it is running or not.
struct Slot {
    config: Config,
    host: HostConditions,
    disk: Arc<SimDisk>,
    mem: Mem,
    disk_fault: watch::Sender<DiskFault>,
    /// Whether the member has lost power and has not been started since.
    is_powered_off: bool,
    /// The member's identity, known once it has been started for the first time.
    identity: Option<Identity>,
    starts: u64,
    running: Option<RunningMember>,
    removed: bool,
}

/// A member that was started.
struct RunningMember {
    process: Arc<Process>,
    gone: CancellationToken,
    stepper: Option<Arc<Stepper>>,
    /// Set once the member is ready.
    up: Option<Up>,
}

#[derive(Clone)]
struct Up {
    running: Arc<Member>,
    client: Client,
    // Keeps the member alive.
    _opened: Arc<OpenMember>,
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
        let inner = SimState {
            rng,
            slots: Vec::new(),
            trace: Trace::default(),
            wrong: Vec::new(),
            leaders: BTreeMap::new(),
            promote_timeout: None,
        };
        let cluster = Arc::new(Cluster { began: Instant::now(), dir: dir.to_owned(), net, inner: Mutex::new(inner) });
        set_simulated_network(Some(Box::new(net::Dialer(Arc::downgrade(&cluster)))));
        cluster
    }

    fn inner(&self) -> MutexGuard<'_, SimState> {
        lock(&self.inner)
    }

    /// The time since the simulation started.
    pub fn now(&self) -> Duration {
        self.began.elapsed()
    }

    /// The network.
    pub fn net(&self) -> &Net {
        &self.net
    }

    /// Keeps the trace as text, too.
    pub fn keep_lines(&self) {
        self.inner().trace.lines = Some(Vec::new());
    }

    /// Adds an event to the trace.
    pub fn note(&self, what: &str) {
        let now = self.now();
        let trace = &mut self.inner().trace;
        trace.events += 1;
        trace.hasher.write_u128(now.as_nanos());
        trace.hasher.write(what.as_bytes());
        if let Some(lines) = &mut trace.lines {
            lines.push(format!("{:10.3} {what}", now.as_secs_f64() * 1e3));
        }
    }

    /// The hash of all events, and their number.
    pub fn trace(&self) -> (u64, u64) {
        let trace = &self.inner().trace;
        (trace.hasher.finish(), trace.events)
    }

    /// The trace as text, if it was kept.
    pub fn lines(&self) -> Vec<String> {
        self.inner().trace.lines.clone().unwrap_or_default()
    }

    /// Unexpected failures.
    pub fn wrong(&self) -> Vec<String> {
        self.inner().wrong.clone()
    }

    fn blame(&self, what: String) {
        self.note(&what);
        self.inner().wrong.push(what);
    }

    // ---- Members

    /// A member's peer URL.
    pub fn peer_url(member: usize) -> String {
        format!("http://10.0.0.{}:2380", member + 1)
    }

    fn name(member: usize) -> String {
        format!("m{member}")
    }

    /// Creates slots for the initial members, without starting them.
    pub fn found(&self, members: usize, config: &Config) {
        let all: Vec<usize> = (0..members).collect();
        for member in 0..members {
            self.place(member, &all, ClusterState::New, config);
        }
    }

    /// Creates a slot for a member that will join `others`. Returns its index.
    pub fn joiner(&self, others: &[usize], config: &Config) -> usize {
        let member = self.inner().slots.len();
        let all: Vec<usize> = others.iter().copied().chain([member]).collect();
        self.place(member, &all, ClusterState::Existing, config);
        member
    }

    fn place(&self, member: usize, all: &[usize], state: ClusterState, config: &Config) {
        let mut config = config.clone();
        config.name = Self::name(member);
        let mut initial = String::new();
        for one in all {
            let _ = write!(initial, "{}{}={}", if initial.is_empty() { "" } else { "," }, Self::name(*one), Self::peer_url(*one));
        }
        config.initial_cluster = initial;
        config.initial_cluster_state = state;
        let mut inner = self.inner();
        let disk = SimDisk::new(inner.rng.random());
        inner.slots.push(Slot {
            config,
            host: HostConditions::default(),
            disk,
            mem: Mem::new(),
            disk_fault: watch::Sender::default(),
            is_powered_off: false,
            identity: None,
            starts: 0,
            running: None,
            removed: false,
        });
    }

    /// The number of slots.
    pub fn places(&self) -> usize {
        self.inner().slots.len()
    }

    /// Sets a member's host conditions, effective from its next start.
    pub fn surround(&self, member: usize, host: HostConditions) {
        if let Some(slot) = self.inner().slots.get_mut(member) {
            slot.host = host;
        }
    }

    /// Starts a member that is not running, retrying until it can start.
    pub fn start(self: &Arc<Self>, member: usize) {
        let (process, gone) = {
            let mut inner = self.inner();
            let Some(slot) = inner.slots.get_mut(member).filter(|slot| slot.running.is_none() && !slot.removed) else { return };
            slot.starts += 1;
            let process = Process::new(member as u64 * STARTS_MAX + slot.starts);
            let gone = CancellationToken::new();
            process.stall_state_disk(slot.disk_fault.borrow().stalls_state());
            slot.is_powered_off = false;
            slot.disk.power_on();
            slot.mem = slot.mem.reopened();
            slot.running = Some(RunningMember { process: process.clone(), gone: gone.clone(), stepper: None, up: None });
            (process, gone)
        };
        self.note(&format!("member {member} starts"));
        let starting = tokio::spawn(process.enter(open(self.clone(), member)));
        let cluster = self.clone();
        // This task supervises the member.
        tokio::spawn(async move {
            let opened = tokio::select! {
                biased;
                () = gone.cancelled() => return,
                opened = starting => opened.unwrap_or_else(|err| Err(Error::failed(err))),
            };
            let err = match opened {
                Ok(up) => {
                    let mut health = up.running.health();
                    if let Some(running) = cluster.inner().slots.get_mut(member).and_then(|slot| slot.running.as_mut()) {
                        running.up = Some(up);
                    }
                    cluster.note(&format!("member {member} is up"));
                    let ended = tokio::select! {
                        biased;
                        () = gone.cancelled() => return,
                        ended = health.wait_for(|health| !matches!(health, Health::Running)) => ended.map(|health| health.clone()),
                    };
                    match ended {
                        Ok(Health::Failed(err)) => err,
                        _ => Error::Stopped,
                    }
                }
                Err(err) => err,
            };
            let again = matches!(err, Error::Config(_));
            match err {
                Error::Removed => {
                    cluster.note(&format!("member {member} was removed, and stops"));
                    if let Some(slot) = cluster.inner().slots.get_mut(member) {
                        slot.removed = true;
                    }
                }
                // No other member has responded to this member yet.
                Error::Config(_) => cluster.note(&format!("member {member} cannot start yet")),
                err => cluster.blame(format!("member {member} has stopped by itself: {err}")),
            }
            cluster.end(member, End::Killed);
            if again {
                tokio::time::sleep(START_RETRY).await;
                cluster.start(member);
            }
        });
    }

    /// Terminates a member immediately.
    pub fn end(&self, member: usize, how: End) {
        let mut inner = self.inner();
        let SimState { rng, slots, .. } = &mut *inner;
        let Some(slot) = slots.get_mut(member) else { return };
        let Some(running) = slot.running.take() else { return };
        slot.is_powered_off = how == End::PowerLoss;
        running.process.kill();
        running.gone.cancel();
        match how {
            End::Killed => {
                // Writes in flight may or may not survive.
                if let Some(stepper) = running.stepper.filter(|_| rng.random_ratio(1, 2)) {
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
        drop(inner);
        self.note(&format!("member {member} ends: {how:?}"));
    }

    /// Suspends all tasks of a member until it is [resumed](Self::resume), while time keeps passing.
    pub fn pause(&self, member: usize) {
        self.note(&format!("member {member} is paused"));
        if let Some(running) = self.inner().slots.get(member).and_then(|slot| slot.running.as_ref()) {
            running.process.pause();
        }
    }

    /// Resumes a paused member.
    pub fn resume(&self, member: usize) {
        self.note(&format!("member {member} is resumed"));
        if let Some(running) = self.inner().slots.get(member).and_then(|slot| slot.running.as_ref()) {
            running.process.resume();
        }
    }

    /// Whether a member was started and has not terminated.
    pub fn is_running(&self, member: usize) -> bool {
        self.inner().slots.get(member).is_some_and(|slot| slot.running.is_some())
    }

    /// Whether a member was removed from the cluster, and knows it.
    pub fn is_removed(&self, member: usize) -> bool {
        self.inner().slots.get(member).is_some_and(|slot| slot.removed)
    }

    /// How many times a member was started.
    pub fn starts(&self, member: usize) -> u64 {
        self.inner().slots.get(member).map_or(0, |slot| slot.starts)
    }

    /// A member's id, once it has one.
    pub fn id(&self, member: usize) -> Option<u64> {
        self.inner().slots.get(member)?.identity.as_ref().map(|identity| identity.member_id)
    }

    fn is_powered_off(&self, member: usize) -> bool {
        self.inner().slots.get(member).is_some_and(|slot| slot.is_powered_off)
    }

    /// The token that is cancelled when a running member terminates.
    fn gone(&self, member: usize) -> Option<CancellationToken> {
        Some(self.inner().slots.get(member)?.running.as_ref()?.gone.clone())
    }

    fn up(&self, member: usize) -> Option<(Up, Arc<Process>, CancellationToken)> {
        let inner = self.inner();
        let running = inner.slots.get(member)?.running.as_ref()?;
        Some((running.up.clone()?, running.process.clone(), running.gone.clone()))
    }

    /// The leader of the highest term, among the members that are up.
    pub fn leader(&self) -> Option<usize> {
        let ups: Vec<(usize, Arc<Member>)> = (0..self.places())
            .filter_map(|member| Some((member, self.up(member)?.0.running)))
            .filter(|(_, running)| running.leadership.is_leader())
            .collect();
        ups.into_iter().max_by_key(|(_, running)| running.leadership.term()).map(|(member, _)| member)
    }

    /// Calls a member through an in-process client. `None` if the member is not up, or terminates before it responds.
    pub async fn at<T, F>(&self, member: usize, call: impl FnOnce(Client) -> F) -> Option<T>
    where
        T: Send + 'static,
        F: Future<Output = T> + Send + 'static,
    {
        let (up, process, gone) = self.up(member)?;
        run_in(&process, &gone, call(up.client)).await
    }

    async fn call_at<T, F>(&self, member: usize, call: impl FnOnce(Arc<Member>) -> F) -> Option<T>
    where
        T: Send + 'static,
        F: Future<Output = T> + Send + 'static,
    {
        let (up, process, gone) = self.up(member)?;
        run_in(&process, &gone, call(up.running)).await
    }

    /// Adds `member` through member `at`. Returns the new id; `None` if `at` is gone.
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

    /// Makes every member supervise promotions from its next start, as embedded servers do.
    pub fn supervise_promotions(&self, limit: Duration) {
        self.inner().promote_timeout = Some(limit);
    }

    /// Adds servers in one change through member `at`, optionally replacing one.
    pub async fn add_servers(&self, at: usize, members: &[usize], replaces: Option<u64>, even_alive: bool) -> Option<Result<()>> {
        let node = |member: usize| (member as u128).to_be_bytes().to_vec().into();
        let members = members.iter().map(|&member| Enlisted { peer_urls: vec![Self::peer_url(member)], node: node(member) });
        let enlist = Enlist { members: members.collect(), replaces: replaces.into_iter().collect(), even_alive };
        self.call_at(at, move |running| async move { running.membership.add_servers(enlist).await }).await
    }

    /// The voter sets in a member's log (two in a joint membership), and whether that membership is committed.
    pub fn voting(&self, member: usize) -> Option<(Vec<BTreeSet<u64>>, bool)> {
        Some(self.up(member)?.0.running.membership.voter_sets())
    }

    /// Waits until a member's latest membership (or its committed membership, if `is_committed` is set) is joint. Returns `None` if the
    /// member is gone.
    pub async fn until_joint(&self, member: usize, is_committed: bool) -> Option<()> {
        self.call_at(member, move |running| async move { running.membership.until_joint(is_committed).await }).await
    }

    /// Transfers the leadership from a member to another.
    pub async fn move_leader(&self, at: usize, to: u64) -> Option<Result<()>> {
        self.call_at(at, move |running| async move { running.transfer.move_leader(to).await }).await
    }
}

/// Runs a call in a member's process. `None` if the process terminates first.
async fn run_in<T, F>(process: &Arc<Process>, gone: &CancellationToken, what: F) -> Option<T>
where
    T: Send + 'static,
    F: Future<Output = T> + Send + 'static,
{
    // Dropping the client's future cancels the call.
    let call = AbortOnDropHandle::new(tokio::spawn(process.enter(what)));
    tokio::select! {
        biased;
        () = gone.cancelled() => None,
        outcome = call => outcome.ok(),
    }
}

/// Starts a member, within its process.
async fn open(cluster: Arc<Cluster>, member: usize) -> Result<Up> {
    let missing = || Error::Failed("there is no such member".into());
    let (config, host, disk, mem, identity, seed) = {
        let mut inner = cluster.inner();
        let seed: u64 = inner.rng.random();
        let slot = inner.slots.get(member).ok_or_else(missing)?;
        (slot.config.clone(), slot.host.clone(), slot.disk.clone(), slot.mem.reopened(), slot.identity.clone(), seed)
    };
    let identity = match identity {
        Some(identity) => identity,
        None => {
            let identity = OpenMember::identify(&config, IdScheme::Sha1, &ChannelConnector::for_peers(None, None), &|| false).await?;
            Identity { incarnation: environment::random().max(1), ..identity }
        }
    };
    let options = WalOptions { segment_bytes: SEGMENT_BYTES, ..WalOptions::default() };
    let (wal, recovered, stepper) = stepper::open(disk, options)?;
    let wal: Arc<Wal> = Arc::new(wal);
    if recovered.torn.is_some() {
        cluster.note(&format!("member {member} finds a torn write"));
    }
    let disk_faults = {
        let mut inner = cluster.inner();
        let slot = inner.slots.get_mut(member).ok_or_else(missing)?;
        slot.identity = Some(identity.clone());
        slot.running.as_mut().ok_or(Error::Stopped)?.stepper = Some(stepper.clone());
        slot.disk_fault.subscribe()
    };
    let (from, to) = host.sync_ms;
    let mut rng = StdRng::seed_from_u64(seed);
    let disk_time = move || disks::sync(disk_faults.clone(), Duration::from_millis(rng.random_range(from..=to)));
    tokio::spawn(environment::owned(stepper.clone().drive(disk_time)));
    let (began, rate) = (Instant::now(), host.rate);
    let clock: Clock = Arc::new(move || began.elapsed().mul_f64(rate));
    let member_dir = cluster.dir.join(Cluster::name(member));
    std::fs::create_dir_all(&member_dir).map_err(|err| Error::io("create", &member_dir, err))?;
    let log_barrier = LogBarrier(Arc::new(move || stepper.drain()));
    let history = HistoryOptions { cache_bytes: config.value_cache(), log_barrier: Some(log_barrier) };
    let metrics = Metrics::new(ETCD_VERSION, "3.7");
    let machine = load_state_machine(&config, Arc::new(mem), &history, &clock, &metrics.counters)?;
    check_log_matches(&machine, &wal).await.map_err(OpenError::into_error)?;
    let tls = Tls::open(&config)?;
    let tokens = Arc::new(TokenProvider::open(&config)?);
    let parts = MemberParts { identity, wal, machine, metrics, history, clock, member_dir: Some(member_dir), dir: None, tls, tokens };
    let assembled = OpenMember::assemble(&config, parts).await?;
    let running = assembled.member.clone();
    let client_urls = vec![format!("http://client-of-{}", config.name)];
    let info = Info { client_urls: client_urls.clone(), watch_progress_interval: config.watch_progress_notify_interval };
    let api = Api { member: running.clone(), info: Arc::new(info), stop: CancellationToken::new(), snapshots: Arc::new(Semaphore::new(1)) };
    running.publish(client_urls);
    let limit = cluster.inner().promote_timeout;
    if let Some(limit) = limit {
        running.membership.set_promotion_timeout(limit);
    }
    Ok(Up { client: Client::local(running.clone(), api), running, _opened: Arc::new(assembled) })
}
