//! Probes the servers' client ports, and derives the node's [`Availability`] and the servers' latencies.
//!
//! Here *the client* is the node's handle to the store, which its *host* (the embedding program) uses. A node without a server is a *client
//! node*. One loop makes two kinds of reads:
//!
//! - A *probe*, every 0.5 s, is a linearizable read of one server. If that read fails or takes long, the other servers are read too. The
//!   `Tracker` turns the outcomes into the availability, which goes to the host, the metrics and the client.
//! - A *measurement*, every 2 s, is a serializable read of every server. The `ServerTable` collects the latencies for the health report,
//!   the metrics and the log.
//!
//! The client nodes of a large cluster [stretch](crate::embed::cluster::pace) both intervals by a *slowdown* while the store is healthy.
//! The `SPARSE_` constants apply to these nodes.
//!
//! The server in this process is probed without a socket. While it is unhealthy, the other servers are probed too, and the node's client is
//! [routed](Router) to them if they answer. The client switches back after [`RECOVERED`] good probes of the local server.
//!
//! Among the other servers, the one that the client uses is probed first. If another answers in its place, the client switches to that
//! server.

use std::collections::BTreeMap;
use std::future::ready;
use std::pin::pin;
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime};

use futures_util::FutureExt;
use futures_util::future::{BoxFuture, Fuse, FusedFuture, OptionFuture, join};
use tokio::sync::watch;
use tokio::time::{Instant, MissedTickBehavior, timeout};

use super::latency::{Peer, Samples, ServerTable};
use super::server::{ProbeFailure, ReadAnswer, ServerProbe, read_request};
use super::status::ClientStatus;
use crate::client::{Client, Gate, Router};
use crate::embed::availability::{Access, Availability, PROBE_INTERVAL, PROBE_TIMEOUT, Probe, RECOVERED, Tracker};
use crate::embed::bootstrap::client::is_tls;
use crate::embed::bootstrap::paxos::Role;
use crate::embed::cluster::context::NodeContext;
use crate::embed::cluster::pace::Slowdown;
use crate::member::Member;
use crate::proto::etcdserverpb::AlarmMember;
use crate::runtime::tasks::join_few;
use crate::telemetry::metrics::Counters;
use crate::telemetry::metrics::node::EndpointFigures;
use crate::telemetry::status::{Check, LocalHealth, Obstacle};
use crate::util::sync::lock;

/// How often the latency of each server is measured.
const MEASURE_INTERVAL: Duration = Duration::from_secs(2);

/// The measurement interval for the client nodes of a large cluster, before stretching. These nodes reconnect for each measurement.
const SPARSE_MEASURE_INTERVAL: Duration = Duration::from_secs(10);

/// How often the state is updated while a probe is in flight.
const UPDATE_INTERVAL: Duration = Duration::from_millis(100);

/// How long to wait for the server in use before also trying the others.
const FIRST_TIMEOUT: Duration = Duration::from_millis(400);

/// How long all servers have to answer after [`FIRST_TIMEOUT`]. The sum of the two timeouts is within [`PROBE_TIMEOUT`].
const OTHERS_TIMEOUT: Duration = Duration::from_millis(500);

/// An alarm request makes an external etcd write to its log, so its alarms are checked only once per this many probes.
const ALARMS_EVERY: u32 = 10;

/// The client nodes of a large cluster check the alarms once per this many probes.
const SPARSE_ALARMS_EVERY: u32 = 3;

const NOT_ADMITTED: &str = "no server has issued a certificate to this node yet";

/// Publishes the availability to the host, the metrics, and the node's own client.
pub(in crate::embed) struct AvailabilityPublisher {
    pub availability: watch::Sender<Availability>,
    /// Fails the client's calls at once while they cannot succeed.
    pub gate: Arc<Gate>,
    /// The counters of the node's current role.
    pub counters: Mutex<Arc<Counters>>,
}

impl AvailabilityPublisher {
    /// Publishes the state. `kv` and `kv_write` say whether the last probe could read, and could have written. While `is_lost` is set, the
    /// client's writes fail at once. While `is_unreadable` is set, its linearizable reads fail at once.
    pub fn set(&self, access: Access, reason: &str, kv: bool, kv_write: bool, is_lost: bool, is_unreadable: bool) {
        let counters = lock(&self.counters).clone();
        counters.node.set_access(kv, kv_write);
        counters.node.set_write_refusal(access.refuses_writes().then_some(reason));
        self.gate.set(is_lost.then_some(reason), is_unreadable.then_some(reason));

        self.availability.send_if_modified(|now| {
            if now.access != access {
                match access {
                    Access::ReadWrite => tracing::info!(%access, before = %now.access, "the store's availability has changed"),
                    _ => tracing::warn!(%access, before = %now.access, reason, "the store's availability has changed"),
                }
            }
            now.set(SystemTime::now(), access, reason, kv, kv_write)
        });
    }
}

/// The outcome of one probe.
struct ProbeOutcome {
    /// The endpoint of the fastest server that has answered the linearizable read, with the read's duration and the server's alarms if they
    /// were asked for. If no server answered, the error is the `Probe::Bad` or `Probe::Refused` for the tracker.
    found: Result<(String, ReadAnswer), Probe>,
    /// Whether a server has answered a read, at least a serializable one.
    can_read: bool,
}

impl ProbeOutcome {
    fn failed(why: String) -> ProbeOutcome {
        ProbeOutcome { found: Err(Probe::Bad(why)), can_read: false }
    }
}

/// The outcomes for the server in this process and for the other servers; `None` where no probe was made.
type ProbeOutcomes = (Option<ProbeOutcome>, Option<ProbeOutcome>);

/// The servers that a node probes in its current role.
#[derive(Clone)]
pub(in crate::embed) struct ProbeTargets {
    /// The client of the server in this process, if one runs.
    pub local: Option<Client>,
    /// `None` with an external etcd.
    pub node: Option<Arc<NodeContext>>,
    /// The endpoints of the other servers.
    pub endpoints: watch::Receiver<Vec<String>>,
    pub router: Arc<Router>,
    /// Set until the node's first start is complete. No prober runs meanwhile.
    pub is_paused: bool,
}

/// The state of the probes that outlives a change of role.
pub(in crate::embed) struct ProbeState {
    began: Instant,
    tracker: Tracker,
    /// `kv` says whether the last probe could read, and `kv_write` whether a write would have succeeded.
    kv: bool,
    kv_write: bool,
}

impl Default for ProbeState {
    fn default() -> Self {
        ProbeState { began: Instant::now(), tracker: Tracker::new(Duration::ZERO), kv: false, kv_write: false }
    }
}

/// Probes the servers' client ports, and publishes the availability and the latencies.
pub(in crate::embed) struct StoreProber {
    targets: ProbeTargets,
    connections: Vec<Arc<ServerProbe>>,
    /// The number of probes of the other servers so far, which decides when the alarms are checked.
    probes: u32,
    /// The number of consecutive probes that found the server in this process healthy.
    healthy_probes: u32,
    /// The endpoint that has answered the last probe.
    last: Option<String>,
    /// A `Probe::Refused` if the most recently seen alarms block writes.
    alarms: Option<Probe>,
}

impl StoreProber {
    pub fn new(targets: ProbeTargets) -> StoreProber {
        // `uses_member` means that the client is routed to the local server. That server then starts with one healthy probe, so that the
        // first real probe skips the other servers.
        let healthy_probes = u32::from(targets.router.uses_member());
        StoreProber { targets, connections: Vec::new(), probes: 0, healthy_probes, last: None, alarms: None }
    }

    /// Probes until the future is dropped. On a node without a server, the probes also feed the status page through `status`.
    pub async fn run(
        mut self,
        probe_state: &mut ProbeState,
        publisher: &AvailabilityPublisher,
        peers: &watch::Sender<Vec<Peer>>,
        status: &ClientStatus,
    ) {
        let ProbeState { began, tracker, kv, kv_write } = probe_state;
        // `latencies` has the durations of the availability probes, and serves only to warn when they approach their timeout. `servers` has
        // the results of the latency measurements, which are published.
        let mut latencies = BTreeMap::<String, Samples>::new();
        let mut servers = ServerTable::default();

        let interval = |period| {
            let mut ticks = tokio::time::interval(period);
            ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
            ticks
        };
        let mut probes = interval(PROBE_INTERVAL);
        let mut measurements = interval(MEASURE_INTERVAL);

        // A probe checks the availability, and a measurement the latencies. Each future counts as terminated while none is in flight.
        let mut probe = pin!(Fuse::terminated());
        let mut measurement = pin!(Fuse::terminated());
        let mut probed_at = Instant::now();
        let mut measured_at = None::<Instant>;

        loop {
            // Set only on a client node of a large cluster, while the store is healthy. The timers keep their rate under a slowdown, and
            // the ticks that are not due are skipped. `align` moves the next tick to an instant that all such nodes share, so that a server
            // wakes up once for many of them.
            let slowdown = if tracker.access == Access::ReadWrite { self.slowdown() } else { None };
            tokio::select! {
                // Handle a pending response before accounting for elapsed time, which may be long if this process was suspended.
                biased;
                tick = probes.tick(), if probe.is_terminated() => {
                    if let Some(slowdown) = slowdown {
                        slowdown.align(&mut probes);
                    }
                    // `UPDATE_INTERVAL` is added as a tolerance, so that a tick that is slightly early is not skipped.
                    let is_due = slowdown.is_none_or(|slowdown| tick - probed_at + UPDATE_INTERVAL >= slowdown.probe_interval());
                    if is_due {
                        probed_at = tick;
                        probe.set(self.probe(slowdown).fuse());
                    }
                    continue;
                }
                tick = measurements.tick(), if measurement.is_terminated() => {
                    if let Some(slowdown) = slowdown {
                        slowdown.align(&mut measurements);
                    }
                    // Without a slowdown every tick is due. The first measurement is always due.
                    let is_due =
                        slowdown.zip(measured_at).is_none_or(|(slowdown, at)| tick - at >= slowdown.stretch(SPARSE_MEASURE_INTERVAL));
                    if is_due {
                        measured_at = Some(tick);
                        measurement.set(self.measure().fuse());
                    }
                    continue;
                }
                answers = &mut measurement => {
                    let measured = servers.update(began.elapsed(), answers);
                    let figures = |peer: &Peer| EndpointFigures { is_up: peer.is_alive, latency: peer.latency, p99: peer.p99 };
                    lock(&publisher.counters).node.follow(measured.iter().map(|peer| (peer.endpoint.clone(), figures(peer))).collect());
                    peers.send_replace(measured);
                    if slowdown.is_some() {
                        self.close_unused();
                    }
                    continue;
                }
                answer = &mut probe => {
                    // A successful read of the local server confirms that the mirror (the keys that stay readable on this node) is current.
                    // Record that before publishing the availability, so that a host that waits for `ReadWrite` finds its mirror confirmed.
                    if let ((Some(ProbeOutcome { found: Ok(_), .. }), _), Some(mirror)) = (&answer, publisher.gate.mirror()) {
                        mirror.confirm_member(SystemTime::now() - probed_at.elapsed());
                    }

                    let ProbeOutcome { found, can_read } = self.route(answer);
                    if self.targets.local.is_none() {
                        status.probed(&self.connections, found.as_ref().ok().map(|(_, (took, _))| *took));
                    }
                    let outcome = match found {
                        Ok((endpoint, (took, alarms))) => {
                            latencies.retain(|server, _| *server == endpoint || self.targets.endpoints.borrow().contains(server));
                            // `note` returns the 99th percentile only if that exceeds the limit, and was not logged recently.
                            if let Some(p99) = latencies.entry(endpoint.clone()).or_default().note(began.elapsed(), took, PROBE_TIMEOUT / 2) {
                                tracing::warn!(server = %endpoint, ?p99, "a server responds slowly: the store may soon appear unavailable");
                            }
                            self.last = Some(endpoint);
                            self.check_writes(alarms)
                        }
                        // The servers of a suspended cluster refuse the probe's read.
                        Err(failure) => self.suspension().filter(|_| can_read).map_or(failure, Probe::Refused),
                    };

                    *kv = can_read;
                    *kv_write = outcome == Probe::Good;
                    // Under a slowdown, stay connected to only one server, unless the store is unhealthy or a measurement uses the others.
                    if slowdown.is_some() && *kv_write && measurement.is_terminated() {
                        self.close_unused();
                    }
                    tracker.probed(began.elapsed(), outcome);
                }
                () = tokio::time::sleep(UPDATE_INTERVAL), if !probe.is_terminated() => tracker.passed(began.elapsed()),
            }
            // Reached only when a probe has ended or is still in flight. The other branches do not change the availability.
            let is_unreadable = tracker.is_unreadable() || (tracker.access == Access::ReadOnly && self.suspension().is_some());
            publisher.set(tracker.access, &tracker.reason, *kv, *kv_write, tracker.is_lost(), is_unreadable);
        }
    }

    /// The reason that the cluster is suspended, if it has met an older or a diverged one.
    fn suspension(&self) -> Option<String> {
        self.targets.node.as_ref()?.read_only_reason()
    }

    /// The slowdown, if this is a client node of a large cluster.
    fn slowdown(&self) -> Option<Slowdown> {
        let slowdown = self.targets.node.as_ref()?.slowdown();
        slowdown.is_sparse().then_some(slowdown)
    }

    /// The outcome of a probe that has reached a quorum: good, unless writes are refused. Without new `alarms`, the last ones still apply.
    fn check_writes(&mut self, alarms: Option<Vec<AlarmMember>>) -> Probe {
        if let Some(alarms) = alarms {
            self.alarms = LocalHealth::of_client(alarms).obstacle(Check::Writes).map(refusal);
        }

        // Writes are also refused without an alarm: after meeting an older or a diverged cluster, and while too many disks are full.
        if let Some(reason) = self.suspension() {
            return Probe::Refused(reason);
        }
        self.alarms.clone().or_else(|| self.full_quorum()).unwrap_or(Probe::Good)
    }

    /// Connections to the other servers, in the order of their endpoints, and one for each address of a name. Connections to former servers
    /// are closed.
    fn connect(&mut self) -> Vec<Arc<ServerProbe>> {
        let before = std::mem::take(&mut self.connections);
        let router = &self.targets.router;
        let in_use = router.remote_destination();
        for endpoint in self.targets.endpoints.borrow().iter() {
            let mut addresses = match endpoint.parse() {
                Ok(url) => router.destinations_of(&url).into_iter().map(|destination| destination.address).collect(),
                Err(_) => vec![None],
            };
            // Also probe the address that the client uses, even if the name no longer resolves to it.
            let used = in_use.as_ref().filter(|in_use| endpoint.parse().ok().as_ref() == Some(&in_use.url));
            addresses.extend(used.map(|used| used.address).filter(|address| !addresses.contains(address)));

            for address in addresses {
                let known = before.iter().find(|connection| connection.endpoint == *endpoint && connection.address == address).cloned();
                self.connections.push(known.unwrap_or_else(|| Arc::new(ServerProbe::new(endpoint.clone(), address, router.client()))));
            }
        }
        self.connections.clone()
    }

    /// Closes the connections to all servers except the one that has answered the last probe.
    fn close_unused(&self) {
        self.connections.iter().filter(|connection| Some(&connection.endpoint) != self.last.as_ref()).for_each(|unused| unused.close());
    }

    /// Whether to skip probes and measurements, because this client node does not know the cluster's CA yet, and every handshake would
    /// fail. The attempts would do harm: all nodes of a new fleet are in this state at once, and their handshakes would take the CPU time
    /// that the servers need to issue their certificates.
    fn awaits_admission(&self) -> bool {
        let Some(node) = &self.targets.node else { return false };
        let lacks_authority = node.certificates.is_some() && node.record.get(|record| record.authorities.is_empty());
        lacks_authority && node.role() == Role::Client && self.targets.endpoints.borrow().iter().all(|endpoint| is_tls(endpoint))
    }

    /// Returns one probe: of the local server if there is one, and of the other servers if they may be needed.
    fn probe(&mut self, slowdown: Option<Slowdown>) -> BoxFuture<'static, ProbeOutcomes> {
        if self.awaits_admission() {
            return ready((None, Some(ProbeOutcome::failed(NOT_ADMITTED.into())))).boxed();
        }

        let local = self.targets.local.clone().map(|client| in_time(probe_local(client)));
        // Skip the other servers only while the client uses the local server, and the last probe has found that server healthy.
        let needs_others = local.is_none() || self.healthy_probes == 0 || !self.targets.router.uses_member();
        let remote = needs_others.then(|| {
            self.probes = self.probes.wrapping_add(1);
            // An external etcd, and the servers of a large cluster, are asked for their alarms only now and then.
            let with_alarms = match (&self.targets.node, slowdown) {
                (None, _) => self.probes % ALARMS_EVERY == 1,
                (Some(_), slowdown) => slowdown.is_none() || self.probes % SPARSE_ALARMS_EVERY == 1,
            };
            // Put the server that the client uses first. If it uses none, take the server that has answered the last probe.
            let mut servers = self.connect();
            let in_use = self.targets.router.remote_destination();
            let is_used = |server: &Arc<ServerProbe>| match &in_use {
                Some(in_use) => server.destination().is_ok_and(|destination| destination == *in_use),
                None => Some(&server.endpoint) == self.last.as_ref(),
            };
            if let Some(used) = servers.iter().position(is_used) {
                servers.swap(0, used);
            }
            in_time(probe_servers(servers, with_alarms, self.targets.router.clone()))
        });
        join(OptionFuture::from(local), OptionFuture::from(remote)).boxed()
    }

    /// Chooses the local server or the other servers for the node's client, and returns the probe outcome of the chosen route.
    fn route(&mut self, outcomes: ProbeOutcomes) -> ProbeOutcome {
        let (local, remote) = match outcomes {
            (Some(local), remote) => (local, remote),
            (None, remote) => return remote.unwrap_or_else(|| ProbeOutcome::failed("no server was probed".into())),
        };

        let member = self.targets.node.as_ref().and_then(|node| node.member());
        let is_learner = member.as_ref().is_some_and(|member| member.leadership.is_learner());
        let fault = match &local.found {
            Ok(_) => member.and_then(|member| reason_to_avoid(&member)),
            Err(_) => Some("it does not reach a quorum".into()),
        };
        self.healthy_probes = if fault.is_none() { self.healthy_probes.saturating_add(1) } else { 0 };

        let router = &self.targets.router;
        // A healthy local server stays in use. After a fault it needs several good probes in a row.
        let is_healed = fault.is_none() && (router.uses_member() || self.healthy_probes >= RECOVERED);
        // The other servers are used if one of them has answered the linearizable read. Otherwise the local member is preferred, because it
        // still serves serializable reads. The exceptions are a learner, which may have no data yet, and a member that fails even those
        // reads while another server answers them.
        let is_usable = |remote: &ProbeOutcome| is_learner || remote.found.is_ok() || (remote.can_read && !local.can_read);
        let remote = if is_healed { None } else { remote.filter(is_usable) };

        // From here on, `remote` is set exactly if the client is to use the other servers.
        if router.uses_member() != remote.is_none() {
            router.use_member(remote.is_none());
            match remote {
                Some(_) => tracing::warn!(reason = fault.as_deref(), "this node's client uses the other servers instead of its own"),
                None => tracing::info!("this node's client uses its own server"),
            }
        }
        if is_healed {
            // The node's local etcd endpoint forwards some calls without decoding them, so they need a socket even to reach the local
            // server. Move those calls back to the local server too.
            router.follow_local_probe();
        }
        remote.unwrap_or(local)
    }

    /// A refusal if so many servers' disks are full that the cluster accepts no puts.
    fn full_quorum(&self) -> Option<Probe> {
        self.targets.node.as_ref()?.is_quorum_full().then(|| refusal(Obstacle::QuorumFull))
    }

    /// Measures the latency of each server except the one in this process.
    fn measure(&mut self) -> BoxFuture<'static, Vec<(String, Result<Duration, String>)>> {
        if self.awaits_admission() {
            let answers = self.targets.endpoints.borrow().iter().map(|endpoint| (endpoint.clone(), Err(NOT_ADMITTED.to_owned()))).collect();
            return ready(answers).boxed();
        }

        let until = Instant::now() + PROBE_TIMEOUT;
        let asked = self.connect().into_iter().map(|server| async move { (server.endpoint.clone(), server.latency(until).await) });
        join_few(asked.collect::<Vec<_>>()).map(best_of_each_endpoint).boxed()
    }
}

/// Keeps one answer for each endpoint: that of its fastest address, or a failure if none has answered.
fn best_of_each_endpoint(mut answers: Vec<(String, Result<Duration, String>)>) -> Vec<(String, Result<Duration, String>)> {
    // `Ok` sorts before `Err`, and shorter times first, so the best answer of each endpoint is the one that is kept.
    answers.sort();
    answers.dedup_by(|(endpoint, _), (kept, _)| endpoint == kept);
    answers
}

/// The reason, if any, why a responsive member should not serve its own node's client.
fn reason_to_avoid(member: &Member) -> Option<String> {
    let own = member.identity.member_id;
    // A member that is being added lists the voters that it `replaces`.
    let is_leaving = member.membership.members().1.values().any(|other| other.member.replaces.contains(&own));
    let obstacle = member.local_health().obstacle(Check::Routing).map(|obstacle| obstacle.to_string());
    obstacle.or_else(|| is_leaving.then(|| "it is being replaced".into()))
}

async fn in_time(probe: impl Future<Output = ProbeOutcome>) -> ProbeOutcome {
    timeout(PROBE_TIMEOUT, probe).await.unwrap_or_else(|_| ProbeOutcome::failed(format!("no answer within {PROBE_TIMEOUT:?}")))
}

fn refusal(obstacle: Obstacle<'_>) -> Probe {
    Probe::Refused(obstacle.to_string())
}

/// Probes the server in this process with a linearizable read. If that fails, a serializable read (`read_request(true)`) tells whether the
/// server is still readable.
async fn probe_local(client: Client) -> ProbeOutcome {
    // The rest of the timeout is left for the serializable read.
    let limit = PROBE_TIMEOUT * 4 / 5;
    let began = Instant::now();
    let found = match timeout(limit, client.range(read_request(false))).await {
        Ok(Ok(_)) => Ok(("this node".to_owned(), (began.elapsed(), Some(client.last_alarms())))),
        Ok(Err(err)) => Err(Probe::Bad(err.to_string())),
        Err(_) => Err(Probe::Bad(format!("no quorum has answered within {limit:?}"))),
    };
    let can_read = found.is_ok() || client.range(read_request(true)).await.is_ok();
    ProbeOutcome { found, can_read }
}

/// Asks the first server, and the others as well if it fails or takes long. If one of the others is the fastest, the node's client is moved
/// to that server.
async fn probe_servers(servers: Vec<Arc<ServerProbe>>, with_alarms: bool, router: Arc<Router>) -> ProbeOutcome {
    let Some((first, others)) = servers.split_first() else {
        return ProbeOutcome::failed("no server is known".into());
    };
    let until = Instant::now() + FIRST_TIMEOUT + OTHERS_TIMEOUT;
    let mut first_probe = pin!(first.probe(with_alarms, until));
    let others = join_few(others.iter().map(|server| server.probe(with_alarms, until)));
    let answers = match timeout(FIRST_TIMEOUT, first_probe.as_mut()).await {
        Ok(answer @ (Ok(_), _)) => vec![answer],
        Ok(answer) => [vec![answer], others.await].concat(),
        Err(_) => {
            let (answer, others) = tokio::join!(first_probe, others);
            [vec![answer], others].concat()
        }
    };

    // Each answer has the outcome of a server's linearizable read, and whether its serializable read has succeeded. The two are separate
    // calls, and either can fail alone, so the store counts as readable if any server has answered one of them.
    let can_read = answers.iter().any(|(answer, can_read)| *can_read || answer.is_ok());
    let mut found = Vec::new();
    let mut failures = Vec::new();
    for (server, (answer, _)) in servers.iter().zip(answers) {
        match answer {
            Ok(answer) => found.push((server, answer)),
            Err(failure) => failures.push((&**server, failure)),
        }
    }

    let fastest = found.into_iter().min_by_key(|(_, (took, _))| *took);
    if let Some((server, _)) = &fastest
        && !Arc::ptr_eq(server, first)
        && let Ok(answering) = server.destination()
    {
        let silent: Vec<_> = failures.iter().filter_map(|(server, _)| server.destination().ok()).collect();
        router.follow_probe(&answering, &silent);
    }
    ProbeOutcome { found: fastest.map(|(server, answer)| (server.endpoint.clone(), answer)).ok_or_else(|| explain(failures)), can_read }
}

/// The outcome when no server has answered.
fn explain(failures: Vec<(&ServerProbe, ProbeFailure)>) -> Probe {
    // All servers have the same users, so one refused login applies to all servers.
    let is_refused = failures.iter().any(|(_, failure)| matches!(failure, ProbeFailure::Refused(_)));
    let why = failures.into_iter().map(|(server, failure)| format!("{}: {}", server.name(), failure.why())).collect::<Vec<_>>().join("; ");
    if is_refused { Probe::Refused(why) } else { Probe::Bad(why) }
}
