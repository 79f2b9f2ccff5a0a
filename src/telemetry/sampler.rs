//! Counts a member's requests by client, and by method and prefix, while `quorate top` is running. Each such command starts a [`Sample`],
//! which sums up the load until it is finished.
//!
//! ```text
//! network calls, the host's calls, watch events ──> Sampler::record ──> each running Sample ──> SampleResponse
//! ```
//!
//! # Invariants
//! - Sampling is on exactly as long as a [`Sample`] exists. While it is off, a request takes no lock here.
//! - A sample has a bounded size, and never holds the values of keys.

use std::collections::BTreeMap;
use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use bytes::Bytes;

use crate::proto::diagnostics::{ClientLoad, Load, MethodLoad, SampleResponse};
use crate::telemetry::heavy_hitters::HeavyHitters;
use crate::telemetry::key_names::{bounded, prefix_of, shown};
use crate::util::sync::lock;

/// Maximum concurrent samples. A further one is refused, because each adds to the cost of every request.
const SAMPLES_MAX: usize = 4;

/// Maximum duration of a sample. This limit also ends a sample whose client has vanished without closing the connection.
pub(crate) const DURATION_MAX: Duration = Duration::from_secs(300);

/// Maximum rows in each table of a sample. Beyond it, the rows are ranked by the sum of their volume and time, and the lower half is
/// evicted. Their load remains in the sample's total.
const TRACKED_MAX: usize = 4096;

/// A long key prefix is shortened for display. A sample also keeps such prefixes whole, up to this many bytes in total. Beyond that, it
/// keeps only the shortened form.
const WHOLE_PREFIX_BYTES_MAX: usize = 8 << 20;

/// The bytes that each request, watch, event or deleted key adds to the [volume](Load::weight) of a load, besides the bytes transferred.
const ITEM_BYTES: u64 = 100;

/// Where a client's calls come from.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum ClientAddress {
    /// The member's own process.
    #[default]
    Host,
    Unix,
    Tcp(SocketAddr),
    /// Several connections from one address.
    AnyPort(IpAddr),
}

impl ClientAddress {
    /// Whether the client is on this machine. Istio relays remote clients from 127.0.0.6, so only the usual loopback addresses count.
    pub fn is_local(self) -> bool {
        let ip = match self {
            ClientAddress::Host | ClientAddress::Unix => return true,
            ClientAddress::Tcp(address) => address.ip(),
            ClientAddress::AnyPort(ip) => ip,
        };
        ip.to_canonical() == Ipv4Addr::LOCALHOST || ip == Ipv6Addr::LOCALHOST
    }
}

impl fmt::Display for ClientAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            ClientAddress::Host => f.write_str("host"),
            ClientAddress::Unix => f.write_str("unix"),
            // A dual-stack listener reports its IPv4 clients with IPv6 addresses.
            ClientAddress::Tcp(address) => SocketAddr::new(address.ip().to_canonical(), address.port()).fmt(f),
            ClientAddress::AnyPort(IpAddr::V4(ip)) => write!(f, "{ip}:*"),
            ClientAddress::AnyPort(IpAddr::V6(ip)) => write!(f, "[{ip}]:*"),
        }
    }
}

/// A client, as reports and logs name it.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct ClientId {
    pub address: ClientAddress,
    name: Vec<u8>,
}

impl ClientId {
    pub fn new(address: ClientAddress, user: &str, certificate_name: Option<&str>) -> ClientId {
        let name = if user.is_empty() { certificate_name.unwrap_or_default() } else { user };
        ClientId { address, name: bounded(name.as_bytes()).into_owned() }
    }

    fn without_port(&self) -> ClientId {
        let address =
            if let ClientAddress::Tcp(address) = self.address { ClientAddress::AnyPort(address.ip().to_canonical()) } else { self.address };
        ClientId { address, name: self.name.clone() }
    }

    /// The user, or else the name in the certificate, in printable form. Empty if there is neither.
    pub fn name(&self) -> String {
        shown(&self.name)
    }
}

impl Load {
    pub fn of_request(received_bytes: usize, sent_bytes: usize, took: Duration) -> Load {
        let time_us = took.as_micros() as u64;
        Load { requests: 1, received_bytes: received_bytes as u64, sent_bytes: sent_bytes as u64, time_us, ..Load::default() }
    }

    /// The volume of the load, in bytes. Time alone cannot rank rows, because much of a request's time is spent waiting: for the disk, for
    /// a lock, or for the very client that causes the load.
    pub fn weight(&self) -> u64 {
        let items = self.requests.saturating_add(self.watches).saturating_add(self.events).saturating_add(self.deleted_keys);
        items.saturating_mul(ITEM_BYTES).saturating_add(self.received_bytes).saturating_add(self.sent_bytes)
    }

    pub fn include(&mut self, other: &Load) {
        self.combine(other, u64::saturating_add);
    }

    /// Combines each figure with the same figure of `other`.
    pub fn combine(&mut self, other: &Load, operation: fn(u64, u64) -> u64) {
        self.requests = operation(self.requests, other.requests);
        self.received_bytes = operation(self.received_bytes, other.received_bytes);
        self.sent_bytes = operation(self.sent_bytes, other.sent_bytes);
        self.time_us = operation(self.time_us, other.time_us);
        self.watches = operation(self.watches, other.watches);
        self.events = operation(self.events, other.events);
        self.deleted_keys = operation(self.deleted_keys, other.deleted_keys);
    }
}

/// The running samples of one member.
#[derive(Default)]
pub(crate) struct Sampler {
    /// Whether `samples` has any. It changes only while `samples` is locked.
    is_on: AtomicBool,
    samples: Mutex<Vec<Arc<Mutex<LoadTables>>>>,
}

impl Sampler {
    /// Whether a sample is running. Callers check this before they gather the arguments of [`record`](Self::record).
    pub fn is_on(&self) -> bool {
        self.is_on.load(Ordering::Relaxed)
    }

    pub fn record(&self, client: &ClientId, method: &'static str, key: &[u8], load: &Load) {
        for tables in lock(&self.samples).iter() {
            lock(tables).record(client, method, key, load);
        }
    }

    /// Starts a sample that groups keys by `depth` segments. Returns `None` if [`SAMPLES_MAX`] are running.
    pub fn start(self: &Arc<Self>, depth: u32) -> Option<Sample> {
        let mut samples = lock(&self.samples);
        if samples.len() >= SAMPLES_MAX {
            return None;
        }

        let tables = Arc::new(Mutex::new(LoadTables::new(depth)));
        samples.push(tables.clone());
        self.is_on.store(true, Ordering::Relaxed);
        Some(Sample { sampler: self.clone(), tables })
    }
}

/// A running sample. Dropping it ends the sample.
pub(crate) struct Sample {
    sampler: Arc<Sampler>,
    tables: Arc<Mutex<LoadTables>>,
}

impl Sample {
    pub fn finish(self) -> LoadTables {
        std::mem::replace(&mut lock(&self.tables), LoadTables::new(0))
    }
}

impl Drop for Sample {
    fn drop(&mut self) {
        let mut samples = lock(&self.sampler.samples);
        samples.retain(|tables| !Arc::ptr_eq(tables, &self.tables));
        self.sampler.is_on.store(!samples.is_empty(), Ordering::Relaxed);
    }
}

/// The sums of one sample.
pub(crate) struct LoadTables {
    /// The maximum number of segments, each ending in `/`, that make up a key's prefix.
    depth: u32,
    began: Instant,
    total: Load,
    clients: HeavyHitters<ClientId, Load>,
    /// Like `clients`, but by *source*: the client without its port. A client that reconnects for each request has many light rows in
    /// `clients`, which get evicted. This table still has their sum.
    sources: HeavyHitters<ClientId, Load>,
    /// The load by method and key prefix. In a row's key, a long prefix is shortened. The `Bytes` in the row's value then hold the whole
    /// prefix, as far as [`WHOLE_PREFIX_BYTES_MAX`] allows; otherwise they are empty.
    methods: HeavyHitters<(&'static str, Vec<u8>), (Load, Bytes)>,
    /// The total size of the whole prefixes that were put into `methods`.
    whole_prefix_bytes: usize,
}

impl LoadTables {
    fn new(depth: u32) -> LoadTables {
        LoadTables {
            depth,
            began: Instant::now(),
            total: Load::default(),
            sources: HeavyHitters::new(TRACKED_MAX),
            clients: HeavyHitters::new(TRACKED_MAX),
            methods: HeavyHitters::new(TRACKED_MAX),
            whole_prefix_bytes: 0,
        }
    }

    pub fn record(&mut self, client: &ClientId, method: &'static str, key: &[u8], load: &Load) {
        // Count only the time within the sample, because a call may have waited for a lock since long before.
        let load = &Load { time_us: load.time_us.min(self.began.elapsed().as_micros() as u64), ..*load };
        // The report ranks rows by volume and by time, so either must be able to keep a row from being evicted.
        let weight = load.weight().saturating_add(load.time_us);
        self.total.include(load);
        self.clients.add(client, weight, |sum| sum.include(load));
        self.sources.add(&client.without_port(), weight, |sum| sum.include(load));

        let prefix = prefix_of(key, 0, self.depth);
        let name = bounded(prefix).into_owned();
        let is_shortened = name != prefix;
        self.methods.add(&(method, name), weight, |(sum, whole)| {
            sum.include(load);
            if is_shortened && whole.is_empty() && self.whole_prefix_bytes + prefix.len() <= WHOLE_PREFIX_BYTES_MAX {
                self.whole_prefix_bytes += prefix.len();
                *whole = Bytes::copy_from_slice(prefix);
            }
        });
    }

    pub fn to_response(&self) -> SampleResponse {
        let mut response = SampleResponse { total: Some(self.total), ..SampleResponse::default() };

        // The load of each source, minus that of its remaining rows in `clients`, is the load of its evicted rows. That difference is
        // reported as one more row, under the source's address, such as `10.0.0.1:*`.
        let mut evicted: BTreeMap<ClientId, Load> = self.sources.rows().map(|(source, load)| (source.clone(), *load)).collect();
        for (client, load) in self.clients.rows() {
            evicted.entry(client.without_port()).and_modify(|rest| rest.combine(load, u64::saturating_sub));
        }

        for (client, load) in self.clients.rows().chain(evicted.iter().filter(|(_, rest)| **rest != Load::default())) {
            response.clients.push(ClientLoad { address: client.address.to_string(), name: client.name(), load: Some(*load) });
        }
        for ((method, prefix), (load, whole)) in self.methods.rows() {
            response.methods.push(MethodLoad {
                method: (*method).into(),
                prefix: prefix.clone().into(),
                whole_prefix: whole.clone(),
                load: Some(*load),
            });
        }
        response
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn client_that_reconnects_for_each_request_keeps_its_load() {
        let mut tables = LoadTables::new(1);
        let connections = 3 * TRACKED_MAX as u16;
        for port in 0..connections {
            let client = ClientId::new(ClientAddress::Tcp(([10, 0, 0, 1], port).into()), "", None);
            tables.record(&client, "Range", b"key", &Load::of_request(1, 1, Duration::ZERO));
        }

        let rows = tables.to_response().clients;
        assert_eq!(rows.last().unwrap().address, "10.0.0.1:*");
        assert_eq!(rows.iter().map(|row| row.load.unwrap().requests).sum::<u64>(), u64::from(connections));
    }

    #[test]
    fn long_prefixes_are_kept_whole_within_a_limit() {
        let mut tables = LoadTables::new(1);
        for letter in b'a'..=b'c' {
            tables.record(&ClientId::default(), "Put", &vec![letter; WHOLE_PREFIX_BYTES_MAX / 2], &Load::default());
        }
        let kept: Vec<usize> = tables.to_response().methods.iter().map(|row| row.whole_prefix.len()).collect();
        assert_eq!(kept, [WHOLE_PREFIX_BYTES_MAX / 2, WHOLE_PREFIX_BYTES_MAX / 2, 0]);
    }
}
