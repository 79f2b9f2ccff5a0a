//! Spans of requests, for [`tracing`]: one for each gRPC call that a member serves, and one for each call of a [`Client`](crate::Client).
//!
//! ```text
//! grpc     otel.name=etcdserverpb.KV/Put  rpc.service=etcdserverpb.KV  rpc.method=Put  rpc.grpc.status_code=0
//! client   otel.name=quorate.put          a child of the host's current span
//! ```
//!
//! Their target is [`TARGET`] and their level DEBUG; when disabled they cost one comparison. With the cargo feature `opentelemetry`, a call
//! with a `traceparent` header joins its caller's trace.
//!
//! # Invariants
//! - Spans never contain keys, values or credentials.

use http::HeaderMap;
use tonic::Code;
use tracing::field::Empty;
use tracing::{Level, Span};

/// The target of these spans, for a subscriber's filter.
pub const TARGET: &str = "quorate::spans";

/// Whether the subscriber has spans enabled.
pub(crate) fn are_enabled() -> bool {
    tracing::span_enabled!(target: TARGET, Level::DEBUG)
}

/// The span for a call to a known method. Calls to quorate's own services (`quorate.*`) get no span, because most of them are heartbeats
/// between members.
#[cfg_attr(not(feature = "opentelemetry"), expect(unused_variables, reason = "nothing reads the caller's trace"))]
pub(crate) fn of_grpc_call(path: &str, headers: &HeaderMap) -> Option<Span> {
    let name = path.strip_prefix('/').filter(|name| !name.starts_with("quorate."))?;
    let (service, method) = name.split_once('/')?;
    let span = tracing::debug_span!(
        target: TARGET, parent: None, "grpc", otel.name = name, otel.kind = "server", otel.status_code = Empty,
        rpc.system = "grpc", rpc.service = service, rpc.method = method, rpc.grpc.status_code = Empty,
    );
    #[cfg(feature = "opentelemetry")]
    propagation::set_parent(&span, headers);
    Some(span)
}

/// Records the status of the gRPC call that this task serves.
pub(crate) fn record_status(code: Code) {
    if !are_enabled() {
        return;
    }
    let span = Span::current();
    span.record("rpc.grpc.status_code", code as i64);
    // By OpenTelemetry's conventions, only these codes are server errors. All other codes are the caller's fault.
    if matches!(code, Code::Unknown | Code::DeadlineExceeded | Code::Unimplemented | Code::Internal | Code::Unavailable | Code::DataLoss) {
        span.record("otel.status_code", "error");
    }
}

/// The span for a call made through the library's client.
#[inline]
pub(crate) fn of_client_call(name: &'static str) -> Span {
    tracing::debug_span!(target: TARGET, "client", otel.name = name, otel.kind = "client")
}

#[cfg(feature = "opentelemetry")]
mod propagation {
    use http::{HeaderMap, HeaderName};
    use opentelemetry::Context;
    use opentelemetry::propagation::{Extractor, TextMapPropagator};
    use opentelemetry_sdk::propagation::TraceContextPropagator;
    use tracing_opentelemetry::OpenTelemetrySpanExt;

    /// Longer headers are ignored, because `tracestate` is stored with every queued span.
    const HEADER_BYTES_MAX: usize = 1024;

    struct Headers<'a>(&'a HeaderMap);

    impl Extractor for Headers<'_> {
        fn get(&self, key: &str) -> Option<&str> {
            self.0.get(key).filter(|value| value.len() <= HEADER_BYTES_MAX)?.to_str().ok()
        }

        fn keys(&self) -> Vec<&str> {
            self.0.keys().map(HeaderName::as_str).collect()
        }
    }

    pub(super) fn set_parent(span: &tracing::Span, headers: &HeaderMap) {
        // Setting the parent fails if the subscriber has no layer for OpenTelemetry.
        let _ = span.set_parent(TraceContextPropagator::new().extract_with_context(&Context::new(), &Headers(headers)));
    }
}
