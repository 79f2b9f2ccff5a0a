//! gRPC metrics, for each method and for each version of the clients.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use prometheus_client::metrics::MetricType;

use super::Counters;
use super::instruments::{Counter, Histogram, Latency};
use super::text::{Page, encode_counter, encode_histogram};

/// Bucket bounds, in seconds, of the gRPC handling time histograms.
const RPC_BUCKETS: [f64; 11] = [0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0];

/// The names of the gRPC status codes as Go spells them, indexed by code.
const CODES: [&str; 17] = [
    "OK",
    "Canceled",
    "Unknown",
    "InvalidArgument",
    "DeadlineExceeded",
    "NotFound",
    "AlreadyExists",
    "PermissionDenied",
    "ResourceExhausted",
    "FailedPrecondition",
    "Aborted",
    "OutOfRange",
    "Unimplemented",
    "Internal",
    "Unavailable",
    "DataLoss",
    "Unauthenticated",
];

/// Whether a method's requests, responses, or both are streams, as reported in the label `grpc_type`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(missing_docs)]
pub enum MethodKind {
    Unary,
    ServerStream,
    BidiStream,
}

impl MethodKind {
    fn name(self) -> &'static str {
        match self {
            MethodKind::Unary => "unary",
            MethodKind::ServerStream => "server_stream",
            MethodKind::BidiStream => "bidi_stream",
        }
    }
}

/// The counters of one gRPC method.
#[derive(Debug)]
pub struct MethodMetrics {
    pub(super) service: &'static str,
    pub(super) method: &'static str,
    kind: MethodKind,
    started: Counter,
    handled: [Counter; CODES.len()],
    received: Counter,
    sent: Counter,
    took: Latency,
    counters: Arc<Counters>,
}

impl MethodMetrics {
    pub(super) fn new(service: &'static str, method: &'static str, kind: MethodKind, counters: Arc<Counters>) -> Self {
        let (started, handled, received, sent) = Default::default();
        MethodMetrics { service, method, kind, started, handled, received, sent, took: Latency::new(&RPC_BUCKETS), counters }
    }

    /// The latency histogram; `None` for streaming methods.
    pub(super) fn latency(&self) -> Option<Histogram> {
        (self.kind == MethodKind::Unary).then(|| self.took.histogram())
    }

    fn labels(&self) -> [(&'static str, &'static str); 3] {
        [("grpc_method", self.method), ("grpc_service", self.service), ("grpc_type", self.kind.name())]
    }

    /// Starts a call. The call counts as canceled unless [`InFlight::finish`] is called before the guard is dropped.
    pub fn start(self: &Arc<Self>) -> InFlight {
        self.started.inc();
        InFlight { metrics: self.clone(), began: Instant::now(), finished: AtomicBool::new(false) }
    }
}

/// A guard for a call in flight.
#[derive(Debug)]
pub struct InFlight {
    metrics: Arc<MethodMetrics>,
    began: Instant,
    finished: AtomicBool,
}

impl InFlight {
    /// The time since the call started.
    pub fn elapsed(&self) -> Duration {
        self.began.elapsed()
    }

    /// The full name of the method's service.
    pub fn service(&self) -> &'static str {
        self.metrics.service
    }

    /// The method's name.
    pub fn method(&self) -> &'static str {
        self.metrics.method
    }

    /// Counts a received message of the given size.
    pub fn received(&self, bytes: usize) {
        self.metrics.received.inc();
        self.metrics.counters.grpc_received_bytes.add(bytes as u64);
    }

    /// Counts a sent message of the given size.
    pub fn sent(&self, bytes: usize) {
        self.metrics.sent.inc();
        self.metrics.counters.grpc_sent_bytes.add(bytes as u64);
    }

    /// Records the call's status and duration. Calling this method again has no effect.
    pub fn finish(&self, code: tonic::Code) {
        if self.finished.swap(true, Ordering::Relaxed) {
            return;
        }
        if let Some(handled) = self.metrics.handled.get(code as usize) {
            handled.inc();
        }
        crate::telemetry::spans::record_status(code);
        self.metrics.took.observe(self.began.elapsed());
    }
}

impl Drop for InFlight {
    fn drop(&mut self) {
        self.finish(tonic::Code::Cancelled);
    }
}

/// The values of the label `client_api_version`. A client that sends another version, or none, counts as `unknown`.
const CLIENT_VERSIONS: [&str; 8] = ["3.3", "3.4", "3.5", "3.6", "3.7", "3.8", "3.9", "unknown"];

/// The number of unary and of streaming calls, for each of [`CLIENT_VERSIONS`].
#[derive(Default)]
pub(crate) struct ClientRequests([[Counter; 2]; CLIENT_VERSIONS.len()]);

impl ClientRequests {
    pub fn count(&self, version: Option<&[u8]>, is_stream: bool) {
        let known = CLIENT_VERSIONS.iter().position(|known| Some(known.as_bytes()) == version);
        self.0[known.unwrap_or(CLIENT_VERSIONS.len() - 1)][usize::from(is_stream)].inc();
    }

    /// As in etcd, a series appears with its first call.
    pub(super) fn encode(&self, page: &mut Page<'_>) -> fmt::Result {
        let series = CLIENT_VERSIONS.iter().zip(&self.0).flat_map(|(version, counters)| {
            ["unary", "stream"]
                .into_iter()
                .zip(counters)
                .map(|(kind, counter)| ([("client_api_version", *version), ("type", kind)], counter))
        });
        let series: Vec<_> = series.filter(|(_, counter)| counter.get() > 0).collect();
        if series.is_empty() {
            return Ok(());
        }
        let mut family =
            page.family("etcd_server_client_requests", "The total number of client requests per client version", MetricType::Counter)?;
        series.iter().try_for_each(|(labels, counter)| encode_counter(&mut family, labels, counter))
    }
}

/// Writes the metric families of all methods.
pub(super) fn encode(page: &mut Page<'_>, mut methods: Vec<Arc<MethodMetrics>>) -> fmt::Result {
    methods.sort_unstable_by_key(|method| (method.service, method.method));
    let mut counters = |name: &str, help: &str, counter: fn(&MethodMetrics) -> &Counter| {
        let mut family = page.family(name, help, MetricType::Counter)?;
        methods.iter().try_for_each(|method| encode_counter(&mut family, &method.labels(), counter(method)))
    };
    counters("grpc_server_started", "Total number of RPCs started on the server", |method| &method.started)?;
    counters("grpc_server_msg_received", "Total number of RPC stream messages received on the server", |method| &method.received)?;
    counters("grpc_server_msg_sent", "Total number of gRPC stream messages sent by the server", |method| &method.sent)?;

    let help = "Total number of RPCs completed on the server, regardless of success or failure";
    let mut handled = page.family("grpc_server_handled", help, MetricType::Counter)?;
    for method in &methods {
        let [name, service, kind] = method.labels();
        for (code, counter) in CODES.iter().zip(&method.handled) {
            encode_counter(&mut handled, &[("grpc_code", *code), name, service, kind], counter)?;
        }
    }

    let help = "Histogram of response latency (seconds) of gRPC that had been application-level handled by the server";
    let mut took = page.family("grpc_server_handling_seconds", help, MetricType::Histogram)?;
    methods.iter().try_for_each(|method| encode_histogram(took.encode_family(&method.labels())?, &method.took.histogram()))
}
