//! Per-server Prometheus metrics, with the same names as in etcd.
//!
//! A [`Metrics`] belongs to one server and is passed to the components that record values. Nothing here is global, so one process can run
//! many servers, and a host program can add a server's metrics to its own registry ([`Metrics::register`]).
//!
//! Values come from three sources. Frequent events are *counted* where they occur, in an atomic that is looked up once ([`MethodMetrics`],
//! [`Counters`]), so counting takes no lock and hashes no labels. State that other modules already track is *read* on a scrape
//! ([`Gauges`]). Process statistics come from `/proc`.
//!
//! ```text
//! GET /metrics -> Metrics::text -> prometheus_client's encoding -> plain text format 0.0.4
//!                    |-- Counters, MethodMetrics     loads the atomics
//!                    |-- source() -> Gauges          reads node, store, log
//!                    '-- /proc/self                  CPU, memory, files
//! ```
//!
//! # Invariants
//! - Names, types and label names match etcd's; metrics that etcd does not have start with `quorate_`.
//! - Series exist from startup, with counters at 0, because rates need an initial value. The exceptions, such as the series for each peer,
//!   are noted in `docs/metrics.md`.
//! - The number and size of the series do not depend on client input.
//!
//! # Caveats
//! - etcd's metrics for the Go runtime and the v2 store are omitted, because quorate has neither. So are the metrics of etcd's proxy.
//! - `etcd_disk_backend_commit_duration_seconds` is how long one commit of the background writer takes; no request waits for it.

use std::fmt;
use std::sync::{Arc, Mutex};

use prometheus_client::collector::Collector;
use prometheus_client::encoding::DescriptorEncoder;
use prometheus_client::registry::Registry;

use crate::budget::memory::ClientMemory;
use crate::util::sync::lock;

pub(crate) mod backups;
mod connections;
mod grpc;
mod health;
mod instruments;
mod memory;
pub(crate) mod node;
pub(crate) mod peers;
pub(crate) mod process;
mod server;
#[cfg(test)]
mod tests;
mod text;

pub(crate) use connections::{CloseReason, ClosedConnections};
use grpc::ClientRequests;
pub(crate) use grpc::{InFlight, MethodKind, MethodMetrics};
use health::HealthChecks;
pub(crate) use instruments::MillisecondLatency;
pub(crate) use instruments::{Counter, Histogram, SYNC_BUCKETS};
pub(crate) use server::WriteGauges;
pub(crate) use server::{Counters, Gauges};
use text::Page;

/// The `Content-Type` of [`Metrics::text`].
pub const TEXT_TYPE: &str = "text/plain; version=0.0.4; charset=utf-8; escaping=underscores";

/// Reads the gauges on a scrape.
type GaugeSource = Arc<dyn Fn() -> Gauges + Send + Sync>;

/// Reads the [`WriteGauges`], the conditions that block or slow writes, on a scrape.
type WriteGaugeSource = Arc<dyn Fn() -> WriteGauges + Send + Sync>;

/// Returns the metrics that a scrape should report in place of the handle's own. With this, the host of an embedded node can keep one
/// handle while the node changes between client and server.
type Delegate = Arc<dyn Fn() -> Option<Arc<Metrics>> + Send + Sync>;

/// The metrics of one server, or of one node.
pub struct Metrics {
    /// Counters and histograms that are updated as events occur.
    pub(crate) counters: Arc<Counters>,
    catalogue: Arc<Catalogue>,
    delegate: Option<Delegate>,
}

/// All metrics, in a form that can be added to any registry.
struct Catalogue {
    /// The etcd version and the cluster version; `None` if this process has no server.
    versions: Option<(&'static str, &'static str)>,
    counters: Arc<Counters>,
    health_checks: HealthChecks,
    client_requests: ClientRequests,
    closed: Arc<ClosedConnections>,
    memory: Mutex<Arc<ClientMemory>>,
    methods: Mutex<Vec<Arc<MethodMetrics>>>,
    source: Mutex<Option<GaugeSource>>,
    writes: Mutex<Option<WriteGaugeSource>>,
}

impl Metrics {
    /// Creates the metrics of a server that reports the given etcd version (`3.7.4`) and cluster version (`3.7`).
    pub(crate) fn new(etcd_version: &'static str, cluster_version: &'static str) -> Arc<Self> {
        Metrics::with_versions(Some((etcd_version, cluster_version)))
    }

    /// Creates the metrics of a process without a server, such as an embedded client node. Server metrics are omitted, since they would
    /// suggest a server that has no leader.
    pub(crate) fn of_client() -> Arc<Self> {
        Metrics::with_versions(None)
    }

    fn with_versions(versions: Option<(&'static str, &'static str)>) -> Arc<Self> {
        let counters = Arc::new(Counters::default());
        let catalogue = Catalogue {
            versions,
            counters: counters.clone(),
            health_checks: HealthChecks::default(),
            client_requests: ClientRequests::default(),
            closed: Arc::new(ClosedConnections::new(counters.shortage().clone())),
            memory: Mutex::default(),
            methods: Mutex::default(),
            source: Mutex::default(),
            writes: Mutex::default(),
        };
        Arc::new(Metrics { counters, catalogue: Arc::new(catalogue), delegate: None })
    }

    /// Returns a handle that calls `current` on each scrape, and reports the metrics that it returns. If it returns `None`, the handle
    /// reports the metrics of `self`.
    pub(crate) fn following(&self, current: impl Fn() -> Option<Arc<Metrics>> + Send + Sync + 'static) -> Arc<Metrics> {
        Arc::new(Metrics { counters: self.counters.clone(), catalogue: self.catalogue.clone(), delegate: Some(Arc::new(current)) })
    }

    /// Returns the counters of a gRPC method, which its handler should keep. Calls with the same names return the same counters.
    pub(crate) fn method(&self, service: &'static str, method: &'static str, kind: MethodKind) -> Arc<MethodMetrics> {
        let mut methods = lock(&self.catalogue.methods);
        if let Some(known) = methods.iter().find(|known| known.service == service && known.method == method) {
            return known.clone();
        }
        let new = Arc::new(MethodMetrics::new(service, method, kind, self.counters.clone()));
        methods.push(new.clone());
        new
    }

    /// The latency histograms of a service's unary methods.
    pub(crate) fn latencies(&self, service: &str) -> Vec<Histogram> {
        lock(&self.catalogue.methods).iter().filter(|method| method.service == service).filter_map(|method| method.latency()).collect()
    }

    /// Counts a client's call. `version` is the value of its header `client-api-version`.
    pub(crate) fn count_client_request(&self, version: Option<&[u8]>, is_stream: bool) {
        self.catalogue.client_requests.count(version, is_stream);
    }

    /// The connections that this server has closed.
    pub(crate) fn closed_connections(&self) -> Arc<ClosedConnections> {
        self.catalogue.closed.clone()
    }

    /// Sets the pool of client memory whose usage the metrics report.
    pub(crate) fn set_memory(&self, memory: &Arc<ClientMemory>) {
        *lock(&self.catalogue.memory) = memory.clone();
    }

    /// The checks of `/livez` and `/readyz`.
    pub(crate) fn health_checks(&self) -> &HealthChecks {
        &self.catalogue.health_checks
    }

    /// Sets or removes the source of the gauges. The source is called on each scrape, on the scraper's thread, and must not block. Anything
    /// that it captures lives as long as these metrics, or until the source is removed.
    pub(crate) fn set_source(&self, source: Option<GaugeSource>) {
        // The old source may own arbitrary values, so drop it outside the lock.
        let old = std::mem::replace(&mut *lock(&self.catalogue.source), source);
        drop(old);
    }

    /// Sets the source of the [`WriteGauges`]. It lives as long as these metrics.
    pub(crate) fn set_write_source(&self, source: WriteGaugeSource) {
        *lock(&self.catalogue.writes) = Some(source);
    }

    /// Adds these metrics to a host's own registry.
    pub fn register(&self, registry: &mut Registry) {
        registry.register_collector(Box::new(Shared { catalogue: self.catalogue.clone(), delegate: self.delegate.clone() }));
    }

    /// All metrics, in the text format 0.0.4.
    pub fn text(&self) -> String {
        let mut registry = Registry::default();
        let mut text = String::new();
        self.register(&mut registry);
        match prometheus_client::encoding::text::encode(&mut text, &registry) {
            Ok(()) => text::plain(&text),
            // Writing to a String does not fail, and the metrics are valid.
            Err(fmt::Error) => String::new(),
        }
    }
}

/// The collector that [`Metrics::register`] adds to a registry.
struct Shared {
    catalogue: Arc<Catalogue>,
    delegate: Option<Delegate>,
}

impl fmt::Debug for Shared {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("server metrics")
    }
}

impl Collector for Shared {
    fn encode(&self, encoder: DescriptorEncoder) -> fmt::Result {
        let current = self.delegate.as_ref().and_then(|current| current());
        let catalogue = current.as_ref().map_or(&self.catalogue, |current| &current.catalogue);
        let Catalogue { versions, counters, health_checks, client_requests, closed, memory, methods, source, writes } = &**catalogue;

        let mut page = Page(encoder);
        page.info("quorate_build_info", "The running version of quorate", "version", env!("CARGO_PKG_VERSION"))?;
        server::encode_backups(&mut page, &counters.backups)?;
        memory::encode(&mut page, &lock(memory))?;
        if let Some((etcd, cluster)) = versions {
            let source = lock(source).clone();
            let gauges = source.map(|source| source()).unwrap_or_default();
            let help = "Server or member ID in hexadecimal format. 1 for 'server_id' label with current ID";
            page.info("etcd_server_id", help, "server_id", &format!("{:x}", gauges.member_id))?;
            let help = "Which version is running. 1 for 'server_version' label with current version";
            page.info("etcd_server_version", help, "server_version", etcd)?;
            let help = "Which version is running. 1 for 'cluster_version' label with current cluster version";
            page.info("etcd_cluster_version", help, "cluster_version", cluster)?;
            server::encode(&mut page, counters, &gauges)?;
            let writes = lock(writes).clone();
            server::encode_write_gauges(&mut page, &writes.map(|source| source()).unwrap_or_default())?;
            grpc::encode(&mut page, lock(methods).clone())?;
            client_requests.encode(&mut page)?;
            peers::encode(&mut page, &counters.peers, gauges.member_id)?;
            health::encode(&mut page, health_checks)?;
        }
        closed.encode(&mut page)?;
        node::encode(&mut page, &counters.node)?;
        process::encode(&mut page)
    }
}
