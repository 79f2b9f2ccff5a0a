//! Metrics of an embedded node: whether it can read and write the store, its latency to each server, and its automatic replacements of dead
//! servers, if enabled. Further series report its warnings, the age of its mirror, and the expiry of its certificates.
//!
//! ```text
//! set_access(true, false)          quorate_node_can_read 1, quorate_node_can_write 0
//! follow([http://10.0.0.1:5706])   quorate_endpoint_up{endpoint="http://10.0.0.1:5706"} 1, its latency, and its 99th percentile
//! ```
//!
//! A member outside the embedded mode has only the series of its certificates. A server's latency series are omitted while the latency is
//! unknown.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime};

use prometheus_client::encoding::EncodeGaugeValue;
use prometheus_client::metrics::MetricType;

use super::text::Page;
use crate::runtime::environment;
use crate::telemetry::expiry::Expiry;
use crate::util::sync::lock;
use crate::util::unix_time;

/// The results of this node's probes of one server.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct EndpointFigures {
    /// Whether the server responded to the last probe.
    pub is_up: bool,
    /// The latency of the server's last response.
    pub latency: Option<Duration>,
    /// The 99th percentile of the server's latency.
    pub p99: Option<Duration>,
}

/// Statistics on the dead servers that this server replaced automatically while it was the leader. See `embed::reconcile`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ReplacementFigures {
    /// Replacements started, meaning that a client was promoted in a server's place.
    pub begun: u64,
    /// Replacements that failed, meaning that the client was demoted before it became a voter.
    pub failed: u64,
    /// Whether a server needs to be replaced now, but no client can take its place.
    pub is_wanting: bool,
}

/// Whether the store can be written.
#[derive(Clone, Debug)]
pub(crate) struct WriteAccess {
    /// The reason why writes are refused, if they are.
    pub refusal: Option<String>,
    /// The time at which the store last became writable or unwritable.
    pub since: SystemTime,
}

impl WriteAccess {
    /// Updates `known` with the current state. `since` changes only if writability does.
    pub fn update(known: &mut Option<WriteAccess>, refusal: Option<String>) -> &WriteAccess {
        let unchanged = known.as_ref().filter(|known| known.refusal.is_some() == refusal.is_some());
        let since = unchanged.map_or_else(environment::now, |known| known.since);
        known.insert(WriteAccess { refusal, since })
    }
}

/// A figure that is computed for each scrape, once its source is set.
struct Computed<T>(Mutex<Option<Arc<dyn Fn() -> T + Send + Sync>>>);

impl<T> Computed<T> {
    fn set(&self, source: impl Fn() -> T + Send + Sync + 'static) {
        *lock(&self.0) = Some(Arc::new(source));
    }

    fn get(&self) -> Option<T> {
        let source = lock(&self.0).clone();
        source.map(|source| source())
    }
}

impl<T> Default for Computed<T> {
    fn default() -> Self {
        Computed(Mutex::default())
    }
}

impl<T> fmt::Debug for Computed<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Computed")
    }
}

/// The metrics of an embedded node.
#[derive(Debug, Default)]
pub struct NodeFigures {
    /// Whether the node can read, and whether it can write. While this is `None`, the series for access, replacements and endpoints are
    /// omitted.
    access: Mutex<Option<(bool, bool)>>,
    /// Why and since when writes are refused, for the status page. It has no series.
    write_access: Mutex<Option<WriteAccess>>,
    is_bootstrapping: Mutex<Option<bool>>,
    replacements: Mutex<Option<ReplacementFigures>>,
    successions: AtomicU64,
    endpoints: Mutex<BTreeMap<String, EndpointFigures>>,
    warnings: Computed<BTreeSet<&'static str>>,
    mirror_age: Computed<Option<Duration>>,
    expiries: Computed<Vec<Expiry>>,
    /// The process's most recent shortage of file descriptors or threads. It has no series, and is used outside the embedded mode too.
    pub(super) shortage: std::sync::Arc<crate::util::shortage::RecentShortage>,
}

impl NodeFigures {
    /// Sets whether the store is readable and writable.
    pub fn set_access(&self, read: bool, write: bool) {
        *lock(&self.access) = Some((read, write));
    }

    /// Sets the reason why the node's host program cannot write; `None` if it can.
    pub(crate) fn set_write_refusal(&self, refusal: Option<&str>) {
        WriteAccess::update(&mut lock(&self.write_access), refusal.map(str::to_owned));
    }

    pub(crate) fn write_access(&self) -> Option<WriteAccess> {
        lock(&self.write_access).clone()
    }

    /// Copies the write access from the metrics of the node's former role (client or server), so that it stays known until the next probe
    /// of the servers.
    pub(crate) fn inherit_write_access(&self, former: &Self) {
        let access = former.write_access();
        *lock(&self.write_access) = access;
    }

    /// Sets whether the node has yet to join or bootstrap a cluster.
    pub(crate) fn set_bootstrapping(&self, is_bootstrapping: bool) {
        *lock(&self.is_bootstrapping) = Some(is_bootstrapping);
    }

    /// `ids` returns the ids of the node's current warnings.
    pub(crate) fn set_warnings(&self, ids: impl Fn() -> BTreeSet<&'static str> + Send + Sync + 'static) {
        self.warnings.set(ids);
    }

    /// `age` returns `None` if there is no mirror.
    pub(crate) fn set_mirror_age(&self, age: impl Fn() -> Option<Duration> + Send + Sync + 'static) {
        self.mirror_age.set(age);
    }

    /// `expiries` returns the expiry of each certificate file in use.
    pub(crate) fn set_expiries(&self, expiries: impl Fn() -> Vec<Expiry> + Send + Sync + 'static) {
        self.expiries.set(expiries);
    }

    pub(crate) fn expiries(&self) -> Vec<Expiry> {
        self.expiries.get().unwrap_or_default()
    }

    /// Sets the statistics of automatic replacements.
    pub fn set_replacements(&self, figures: ReplacementFigures) {
        *lock(&self.replacements) = Some(figures);
    }

    /// Counts a *succession*: the promotion of a client node to replace the dead server on the same machine.
    pub(crate) fn count_succession(&self) {
        self.successions.fetch_add(1, Ordering::Relaxed);
    }

    /// Replaces the probe results, keyed by server URL.
    pub fn follow(&self, endpoints: BTreeMap<String, EndpointFigures>) {
        *lock(&self.endpoints) = endpoints;
    }
}

/// Writes the metrics of the certificates, and those of the embedded node if this process runs one.
pub(super) fn encode(page: &mut Page<'_>, node: &NodeFigures) -> fmt::Result {
    encode_expiries(page, &node.expiries())?;
    if let Some(waiting) = *lock(&node.is_bootstrapping) {
        page.gauge("quorate_node_bootstrapping", "Whether this node is still waiting for other nodes to start", i64::from(waiting))?;
    }
    if let Some(age) = node.mirror_age.get().flatten() {
        page.gauge("quorate_mirror_age_seconds", "Time since the mirror was last confirmed to be current", age.as_secs_f64())?;
    }
    if let Some(warnings) = node.warnings.get() {
        page.gauge("quorate_node_warnings", "Conditions of this node or its cluster that need attention", warnings.len() as i64)?;
        if !warnings.is_empty() {
            let mut family = page.family("quorate_node_warning", "A warning in this node's health", MetricType::Gauge)?;
            warnings.into_iter().try_for_each(|id| family.encode_family(&[("id", id)])?.encode_gauge(&1_i64))?;
        }
    }

    // The remaining series appear only once `set_access` has been called.
    let Some((read, write)) = *lock(&node.access) else { return Ok(()) };
    page.gauge("quorate_node_can_read", "Whether this node can read the store", i64::from(read))?;
    page.gauge("quorate_node_can_write", "Whether this node can write the store", i64::from(write))?;

    let help = "Servers that this node has replaced as leader, because their machine came back without its data";
    page.counter("quorate_node_successions", help, node.successions.load(Ordering::Relaxed))?;
    if let Some(figures) = *lock(&node.replacements) {
        let help = "Automatic replacements of dead servers that this node has started as leader";
        page.counter("quorate_replacements_begun", help, figures.begun)?;
        let help = "Automatic replacements that failed: the new server was demoted before it became a voter";
        page.counter("quorate_replacements_failed", help, figures.failed)?;
        let help = "Whether this node is the leader, a server needs to be replaced, and no client can take its place";
        page.gauge("quorate_replacement_wanting", help, i64::from(figures.is_wanting))?;
    }

    let endpoints = lock(&node.endpoints).clone();
    let help = "Whether a server responds to this node";
    family(page, "quorate_endpoint_up", help, &endpoints, |found| Some(i64::from(found.is_up)))?;
    let help = "Latency of a server's last response to this node";
    family(page, "quorate_endpoint_latency_seconds", help, &endpoints, |found| found.latency.map(|took| took.as_secs_f64()))?;
    let help = "99th percentile of the latency of a server's responses to this node";
    family(page, "quorate_endpoint_latency_p99_seconds", help, &endpoints, |found| found.p99.map(|took| took.as_secs_f64()))
}

fn encode_expiries(page: &mut Page<'_>, expiries: &[Expiry]) -> fmt::Result {
    if expiries.is_empty() {
        return Ok(());
    }

    let mut gauge = |name, help, value: fn(&Expiry) -> i64| {
        let mut family = page.family(name, help, MetricType::Gauge)?;
        expiries.iter().try_for_each(|expiry| family.encode_family(&[("setting", expiry.name.as_str())])?.encode_gauge(&value(expiry)))
    };
    gauge("quorate_certificate_expiry_timestamp_seconds", "When a certificate in use expires", |expiry| {
        unix_time::since_epoch(expiry.valid_until).as_secs() as i64
    })?;
    gauge("quorate_certificate_expiring", "Whether a certificate in use expires soon, or has expired", |expiry| {
        expiry.needs_renewal(SystemTime::now()).into()
    })
}

/// Writes a gauge with one series for each endpoint for which `of` returns a value.
fn family<V: EncodeGaugeValue>(
    page: &mut Page<'_>,
    name: &str,
    help: &str,
    endpoints: &BTreeMap<String, EndpointFigures>,
    of: impl Fn(&EndpointFigures) -> Option<V>,
) -> fmt::Result {
    if !endpoints.values().any(|found| of(found).is_some()) {
        return Ok(());
    }
    let mut family = page.family(name, help, MetricType::Gauge)?;
    for (endpoint, found) in endpoints {
        if let Some(value) = of(found) {
            family.encode_family(&[("endpoint", endpoint.as_str())])?.encode_gauge(&value)?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::telemetry::metrics::Metrics;

    #[test]
    fn node_reports_latency_per_server() {
        for metrics in [Metrics::new("3.7.4", "3.7"), Metrics::of_client()] {
            assert!(!metrics.text().contains("quorate_node") && !metrics.text().contains("quorate_endpoint"));
            let node = &metrics.counters.node;
            node.set_access(true, false);
            let near = EndpointFigures { is_up: true, latency: Some(Duration::from_millis(2)), p99: Some(Duration::from_millis(4)) };
            node.follow([("http://a:1".to_owned(), near), ("http://b:1".to_owned(), EndpointFigures::default())].into());
            assert!(!metrics.text().contains("quorate_replacement"));
            node.set_replacements(ReplacementFigures { begun: 2, failed: 1, is_wanting: true });
            let text = metrics.text();
            for line in [
                "quorate_replacements_begun_total 2",
                "quorate_replacements_failed_total 1",
                "quorate_replacement_wanting 1",
                "quorate_node_can_read 1",
                "quorate_node_can_write 0",
                r#"quorate_endpoint_up{endpoint="http://a:1"} 1"#,
                r#"quorate_endpoint_up{endpoint="http://b:1"} 0"#,
                r#"quorate_endpoint_latency_seconds{endpoint="http://a:1"} 0.002"#,
                r#"quorate_endpoint_latency_p99_seconds{endpoint="http://a:1"} 0.004"#,
            ] {
                assert!(text.lines().any(|found| found == line), "{line}\n{text}");
            }
            assert!(!text.contains(r#"latency_seconds{endpoint="http://b:1"}"#), "{text}");
        }
    }

    /// If a client exported server metrics, alerts would mistake it for a server that has lost its leader.
    #[test]
    fn client_exports_no_server_metrics() {
        let text = Metrics::of_client().text();
        assert!(!text.contains("etcd_") && !text.contains("grpc_"), "{text}");
        for name in ["quorate_build_info", "quorate_backup_newest_age_seconds 0", "process_open_fds"] {
            assert!(text.contains(name), "{name}\n{text}");
        }
    }
}
