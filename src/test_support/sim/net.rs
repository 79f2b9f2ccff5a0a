//! The network between simulated members: links with delay, bandwidth and a size limit, partitions, firewalls and name lookups.
//!
//! Members talk over [streams](stream), or by [unary] calls if either side does not support streams. As with TCP, a connection is bound to
//! one process and does not survive a restart. Bytes sent into a partition arrive some time after it has healed, like TCP retransmissions.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;
use std::sync::{Mutex, Weak};
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use prost::Message;
use rand::RngExt;
use rand::rngs::StdRng;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, sleep_until};
use tonic::Status;

use super::{Cluster, PEER_PORT, STARTS_MAX};
use crate::config::Url;
use crate::net::channel::ByteStream;
use crate::net::channel::transport::{PeerTransport, SimulatedNetwork};
use crate::net::peer::Method;
use crate::proto::peer::AppendRequest;
use crate::util::sync::lock;

mod stream;
mod unary;

/// The maximum time for which a chunk occupies its link before other connections get their turn.
const CHUNK_MS: u64 = 10;

/// A DNS name for a group of nodes. Each host resolves it to the addresses that were [set](Net::set_records) for that host.
pub const POOL: &str = "nodes.test";

/// The conditions of one direction between two members.
#[derive(Clone, Debug)]
pub struct NetworkConditions {
    /// The minimum and maximum latency of a message, in milliseconds.
    pub delay_ms: (u64, u64),
    /// How many messages per thousand are delayed further.
    pub late: u32,
    /// The maximum extra delay of those messages, in milliseconds.
    pub late_ms: u64,
    /// How many calls per thousand fail with a broken connection.
    pub broken: u32,
    /// The bandwidth, which all connections in that direction share.
    pub bytes_per_ms: u64,
    /// Larger writes do not arrive, as with a wrong MTU, and hold back the rest of their stream.
    pub packet_bytes_max: usize,
}

impl Default for NetworkConditions {
    fn default() -> Self {
        NetworkConditions { delay_ms: (0, 2), late: 0, late_ms: 1, broken: 0, bytes_per_ms: 100_000, packet_bytes_max: usize::MAX }
    }
}

/// The network faults of one member's host.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct HostNetwork {
    /// How long a name lookup takes.
    pub lookup_ms: u64,
    /// Whether lookups fail.
    pub lookups_fail: bool,
    /// Whether a firewall drops the host's inbound connections.
    pub is_inbound_blocked: bool,
    /// Whether streams to and from the host fail, as behind a proxy that passes only gRPC.
    pub is_unary_only: bool,
}

/// The simulated network: link conditions, partitions and host faults.
pub struct Net {
    inner: Mutex<NetworkState>,
    changed: Notify,
}

struct NetworkState {
    rng: StdRng,
    conditions: NetworkConditions,
    /// Per-link overrides of the conditions, keyed by (from, to).
    links: BTreeMap<(usize, usize), NetworkConditions>,
    /// Partitioned pairs, as (from, to).
    cut: BTreeSet<(usize, usize)>,
    hosts: BTreeMap<usize, HostNetwork>,
    /// The hosts that each host finds under [`POOL`].
    records: BTreeMap<usize, Vec<usize>>,
    /// The host that each DNS name other than [`POOL`] points at.
    names: BTreeMap<String, usize>,
    /// The time until which each link is busy sending.
    busy: BTreeMap<(usize, usize), Instant>,
    calls: BTreeMap<String, u64>,
    /// All connections that were ever dialed, by number.
    connections: Vec<Path>,
    /// The numbers of the connections that carry nothing any more.
    dropped: BTreeSet<usize>,
}

/// One direction of a connection.
#[derive(Clone, Copy)]
struct Path {
    from: usize,
    to: usize,
    /// The member that has accepted the connection.
    listener: usize,
    connection: usize,
}

impl Path {
    fn back(self) -> Path {
        Path { from: self.to, to: self.from, ..self }
    }
}

impl Net {
    pub(super) fn new(rng: StdRng) -> Net {
        let (links, cut, hosts, records, names, busy, calls, connections, dropped) = Default::default();
        let inner = NetworkState {
            rng,
            conditions: NetworkConditions::default(),
            links,
            cut,
            hosts,
            records,
            names,
            busy,
            calls,
            connections,
            dropped,
        };
        Net { inner: Mutex::new(inner), changed: Notify::new() }
    }

    /// Changes the conditions of all links.
    pub fn set(&self, conditions: NetworkConditions) {
        let mut inner = lock(&self.inner);
        inner.conditions = conditions;
        inner.links.clear();
        self.changed.notify_waiters();
    }

    /// Changes the conditions of one direction of one link, and ends its partition.
    pub fn set_link(&self, from: usize, to: usize, conditions: NetworkConditions) {
        let mut inner = lock(&self.inner);
        inner.links.insert((from, to), conditions);
        inner.cut.remove(&(from, to));
        self.changed.notify_waiters();
    }

    /// Holds back the bytes that one member sends to another until the partition ends. The other direction keeps working.
    pub fn cut(&self, from: usize, to: usize) {
        lock(&self.inner).cut.insert((from, to));
    }

    /// Drops about half of a member's connections for good, without a reset, as a firewall does that has forgotten them.
    pub fn drop_connections(&self, member: usize) {
        let NetworkState { rng, connections, dropped, .. } = &mut *lock(&self.inner);
        let own = connections.iter().filter(|path| path.from == member || path.to == member);
        dropped.extend(own.filter(|_| rng.random_ratio(1, 2)).map(|path| path.connection));
    }

    /// Ends all partitions.
    pub fn heal(&self) {
        lock(&self.inner).cut.clear();
        self.changed.notify_waiters();
    }

    /// The faults of a member's host.
    pub fn host(&self, member: usize) -> HostNetwork {
        lock(&self.inner).hosts.get(&member).copied().unwrap_or_default()
    }

    /// Sets the faults of a member's host.
    pub fn set_host(&self, member: usize, host: HostNetwork) {
        lock(&self.inner).hosts.insert(member, host);
        self.changed.notify_waiters();
    }

    /// Sets the hosts that a host finds under [`POOL`].
    pub fn set_records(&self, host: usize, records: Vec<usize>) {
        lock(&self.inner).records.insert(host, records);
    }

    /// Points a name at a host.
    pub fn set_name(&self, name: &str, host: usize) {
        lock(&self.inner).names.insert(name.to_owned(), host);
    }

    /// The addresses of a name or an IP address, as a host sees them.
    fn resolve(&self, host: usize, name: &str) -> Vec<IpAddr> {
        let inner = lock(&self.inner);
        let hosts = match name {
            POOL => inner.records.get(&host).cloned().unwrap_or_default(),
            _ => Vec::from_iter(inner.names.get(name).copied()),
        };
        hosts.into_iter().map(Cluster::ip).chain(name.parse().ok()).collect()
    }

    /// How many times each method was called.
    pub fn calls(&self) -> BTreeMap<String, u64> {
        lock(&self.inner).calls.clone()
    }

    fn dial(&self, from: usize, to: usize) -> Path {
        let connections = &mut lock(&self.inner).connections;
        let path = Path { from, to, listener: to, connection: connections.len() };
        connections.push(path);
        path
    }

    fn conditions(&self, path: Path) -> NetworkConditions {
        let inner = lock(&self.inner);
        inner.links.get(&(path.from, path.to)).unwrap_or(&inner.conditions).clone()
    }

    fn chunk_bytes(&self, path: Path) -> usize {
        (self.conditions(path).bytes_per_ms * CHUNK_MS).max(1) as usize
    }

    /// Waits until the link has sent these bytes. Returns the time at which they will arrive if the path is not cut.
    async fn send(&self, path: Path, bytes: usize) -> Instant {
        let conditions = self.conditions(path);
        let (sent, delay_ms) = {
            let mut inner = lock(&self.inner);
            let mut delay_ms = inner.rng.random_range(conditions.delay_ms.0..=conditions.delay_ms.1);
            if inner.rng.random_ratio(conditions.late.min(1000), 1000) {
                delay_ms += inner.rng.random_range(0..=conditions.late_ms);
            }
            let busy = inner.busy.entry((path.from, path.to)).or_insert_with(Instant::now);
            *busy = Instant::now().max(*busy) + Duration::from_millis(bytes as u64 / conditions.bytes_per_ms.max(1));
            (*busy, delay_ms)
        };
        reach(sent).await;
        sent + Duration::from_millis(delay_ms)
    }

    /// Waits for the arrival of bytes that were sent.
    async fn arrive(&self, path: Path, at: Instant, bytes: usize) {
        reach(at).await;
        if lock(&self.inner).dropped.contains(&path.connection) {
            std::future::pending::<()>().await;
        }
        let is_cut = || self.host(path.listener).is_inbound_blocked || lock(&self.inner).cut.contains(&(path.from, path.to));
        while is_cut() || bytes > self.conditions(path).packet_bytes_max {
            self.changed.notified().await;
            // The retransmission delay.
            let retry_ms = lock(&self.inner).rng.random_range(1..=400);
            sleep(Duration::from_millis(retry_ms)).await;
        }
    }

    /// Carries a whole message. It is sent in chunks, so that connections share the link as they do with TCP.
    async fn travel(&self, path: Path, total: usize) {
        let chunk = self.chunk_bytes(path);
        let mut bytes = total;
        while bytes > chunk {
            self.send(path, chunk).await;
            bytes -= chunk;
        }
        let at = self.send(path, bytes).await;
        self.arrive(path, at, total).await;
    }

    /// Randomly decides whether a connection breaks. The probability is the link's per-call probability divided by `share`.
    fn breaks(&self, path: Path, share: u32) -> bool {
        let broken = self.conditions(path).broken.min(1000);
        broken > 0 && lock(&self.inner).rng.random_ratio(broken, 1000 * share)
    }

    fn coin(&self) -> bool {
        lock(&self.inner).rng.random_ratio(1, 2)
    }
}

/// Sleeps until an instant. If the instant has already passed, yields instead, because a timer would still take a millisecond.
async fn reach(at: Instant) {
    if at > Instant::now() { sleep_until(at).await } else { tokio::task::yield_now().await }
}

/// The interface through which members open connections and look up names in the simulated network.
pub(super) struct Dialer(pub Weak<Cluster>);

pub(super) fn member_of(process: u64) -> usize {
    (process / STARTS_MAX) as usize
}

impl SimulatedNetwork for Dialer {
    fn channel(&self, process: u64, url: &str) -> BoxFuture<'static, Result<PeerTransport, Status>> {
        // Packets in flight do not pause with their sender, so their tasks belong to no process.
        let connecting = tokio::spawn(unary::connect(self.0.clone(), member_of(process), url.to_owned()));
        async move { connecting.await.unwrap_or_else(|_| Err(unary::broken())) }.boxed()
    }

    fn lookup(&self, process: u64, name: &str) -> BoxFuture<'static, io::Result<Vec<IpAddr>>> {
        let member = member_of(process);
        let found = self.0.upgrade().map(|cluster| (cluster.net.host(member), cluster.net.resolve(member, name)));
        let (host, addresses) = found.unwrap_or_default();
        let addresses = Some(addresses).filter(|addresses| !addresses.is_empty() && !host.lookups_fail);
        Box::pin(async move {
            reach(Instant::now() + Duration::from_millis(host.lookup_ms)).await;
            addresses.ok_or_else(|| io::Error::other("the name server does not answer"))
        })
    }

    fn stream(&self, process: u64, addresses: &[IpAddr]) -> BoxFuture<'static, io::Result<Option<Box<dyn ByteStream>>>> {
        let url = addresses.first().map_or_else(String::new, |address| format!("http://{address}:{PEER_PORT}"));
        let connecting = tokio_util::task::AbortOnDropHandle::new(tokio::spawn(stream::connect(self.0.clone(), member_of(process), url)));
        async move { connecting.await? }.boxed()
    }
}

/// Opens a TCP connection to a URL. Returns its path, and the start count of the accepting member. If that count changes later, the
/// member has restarted, and the connection is dead.
async fn connect(cluster: &Cluster, from: usize, url: &str) -> io::Result<(Path, u64)> {
    let address = url.parse::<Url>().ok().and_then(|url| cluster.net.resolve(from, url.host()).first().copied());
    let to = (0..cluster.slot_count()).find(|member| Some(Cluster::ip(*member)) == address);
    let path = cluster.net.dial(from, to.ok_or_else(|| io::Error::other(format!("no member has the URL {url}")))?);
    cluster.net.travel(path, 0).await;
    if cluster.is_powered_off(path.to) {
        // The dialer's own timeout expires before this sleep ends.
        sleep(Duration::from_secs(10)).await;
        return Err(io::ErrorKind::TimedOut.into());
    }
    let start = cluster.is_listening(path.to).then(|| cluster.starts(path.to));
    cluster.net.travel(path.back(), 0).await;
    Ok((path, start.ok_or(io::ErrorKind::ConnectionRefused)?))
}

/// Counts a call, and checks that only one member sends entries or heartbeats in each term.
fn observe_call(cluster: &Cluster, from: usize, method: Method, message: &[u8]) {
    *lock(&cluster.net.inner).calls.entry(format!("{method:?}")).or_default() += 1;
    if !matches!(method, Method::Append | Method::Heartbeat) {
        return;
    }
    let Ok(AppendRequest { vote: Some(vote), .. }) = AppendRequest::decode(message) else { return };
    let cluster_id = cluster.state().slots.get(from).and_then(|slot| slot.identity.as_ref()).map_or(0, |identity| identity.cluster_id);
    let leader = *cluster.state().leaders.entry((cluster_id, vote.term)).or_insert(vote.node);
    if leader != vote.node || cluster.id(from).is_some_and(|id| id != vote.node) {
        cluster.record_failure(format!("term {} has two leaders, {leader:x} and {:x}, sent by member {from}", vote.term, vote.node));
    }
}
