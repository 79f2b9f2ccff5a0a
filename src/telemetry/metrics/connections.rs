//! The connections that a server has closed, counted and logged by reason. `docs/limits.md` names the limit behind each reason.
//!
//! A connection that its peer closes is not counted, nor is one that ends because the server stops.

use std::fmt;
use std::sync::{Arc, OnceLock};

use prometheus_client::encoding::NoLabelSet;
use prometheus_client::metrics::MetricType;

use super::instruments::Counter;
use super::text::Page;
use crate::error::Error;
use crate::runtime::environment;
use crate::util::log_limiter::LogLimiter;
use crate::util::shortage::RecentShortage;

/// Declares [`CloseReason`]. Each reason has the value of its label, and the text for the log.
macro_rules! reasons {
    ($($name:ident = $label:literal, $text:literal;)*) => {
        /// Why the server has closed a connection.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub(crate) enum CloseReason {
            $(#[doc = $text] $name,)*
        }

        impl CloseReason {
            const ALL: &[CloseReason] = &[$(CloseReason::$name,)*];

            fn label(self) -> &'static str {
                match self {
                    $(CloseReason::$name => $label,)*
                }
            }

            pub fn text(self) -> &'static str {
                match self {
                    $(CloseReason::$name => $text,)*
                }
            }
        }
    };
}

reasons! {
    TooManyConnections = "too_many_connections", "too many connections for max-connections or memory-limit";
    UnreadResponses = "unread_responses", "the client holds memory that others wait for, and neither reads its responses nor sends its requests";
    StalledRead = "stalled_read", "the client has stopped reading a snapshot or a large range";
    LargeHeaders = "large_headers", "request headers exceed the memory limit";
    PingTimeout = "ping_timeout", "no sign of life since a keepalive ping";
    NoRequest = "no_request", "the client has not begun to speak any protocol";
    Idle = "idle", "no further HTTP/1 request has arrived";
    Flood = "flood", "too many HTTP/2 frames that do no work";
    ProtocolError = "protocol_error", "the client has violated the protocol";
    HandshakeFailed = "handshake_failed", "the TLS handshake has failed";
    HandshakeTimeout = "handshake_timeout", "the TLS handshake timed out";
    TooManyHandshakes = "too_many_handshakes", "too many TLS handshakes are waiting for their clients";
    Revoked = "revoked", "the client's certificate is no longer accepted";
    Starting = "starting", "the member is starting";
    Panic = "panic", "a request's handler has panicked";
    PeerRefused = "peer_refused", "the caller is not admitted as a member";
    PeerSilent = "peer_silent", "the member has stopped sending";
}

impl CloseReason {
    /// Whether a healthy deployment sees this reason too, so that it deserves no warning.
    fn is_routine(self) -> bool {
        matches!(self, CloseReason::NoRequest | CloseReason::Idle | CloseReason::Starting | CloseReason::PeerRefused)
    }
}

/// The connections that a server has closed, or could not accept.
#[derive(Debug, Default)]
pub(crate) struct ClosedConnections {
    /// For each reason, a counter and the limiter of its log line.
    reasons: [(Counter, LogLimiter); CloseReason::ALL.len()],
    /// Records, for the member's health status, that the connection limit was reached or that an accept has failed.
    shortage: Arc<RecentShortage>,
    /// See [`include`](Self::include).
    included: OnceLock<Arc<ClosedConnections>>,
}

impl ClosedConnections {
    pub(super) fn new(shortage: Arc<RecentShortage>) -> ClosedConnections {
        ClosedConnections { shortage, ..ClosedConnections::default() }
    }

    /// Makes each scrape add the counts of `others` to these. An embedded node counts its own ports separately, because they outlive its
    /// server.
    pub fn include(&self, others: Arc<ClosedConnections>) {
        let _ = self.included.set(others);
    }

    /// Logs that a listener has failed to accept a connection, and reports a shortage to the member's health.
    pub fn record_failed_accept(&self, error: std::io::Error) {
        tracing::warn!(%error, "failed to accept a connection");
        self.shortage.record(&Error::io("accept", "a connection", error));
    }

    /// Counts a closed connection, and logs it unless this reason was logged just before.
    pub fn record(&self, reason: CloseReason, remote: impl fmt::Display) {
        self.count(reason);
        if reason == CloseReason::TooManyConnections {
            self.shortage.record_full_port();
        }

        // `unreported` is the number of log lines that were suppressed since the last one.
        let Some(unreported) = self.reasons[reason as usize].1.admit() else { return };
        if reason.is_routine() {
            tracing::info!("remote-addr" = %remote, reason = reason.label(), unreported, "closed a connection: {}", reason.text());
        } else {
            tracing::warn!("remote-addr" = %remote, reason = reason.label(), unreported, "closed a connection: {}", reason.text());
        }
    }

    /// Counts a closed connection that the caller has already logged.
    pub fn count(&self, reason: CloseReason) {
        self.reasons[reason as usize].0.inc();
        environment::count("connections closed");
    }

    /// The reasons that have occurred, each with its count.
    #[cfg(test)]
    pub fn counts(&self) -> Vec<(CloseReason, u64)> {
        let counts = CloseReason::ALL.iter().zip(&self.reasons).map(|(reason, (counter, _))| (*reason, counter.get()));
        counts.filter(|(_, count)| *count > 0).collect()
    }

    pub(super) fn encode(&self, page: &mut Page<'_>) -> fmt::Result {
        let mut family = page.family("quorate_connections_closed", "Connections that this server has closed", MetricType::Counter)?;
        CloseReason::ALL.iter().try_for_each(|reason| {
            let count = |closed: &ClosedConnections| closed.reasons[*reason as usize].0.get();
            let total = count(self) + self.included.get().map_or(0, |others| count(others));
            family.encode_family(&[("reason", reason.label())])?.encode_counter::<NoLabelSet, u64, u64>(&total, None)
        })
    }
}

#[cfg(test)]
mod tests {
    use std::sync::{Arc, Mutex};

    use super::super::Metrics;
    use super::*;

    #[derive(Clone, Default)]
    struct Log(Arc<Mutex<Vec<u8>>>);

    impl std::io::Write for Log {
        fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
            self.0.lock().unwrap().write(bytes)
        }

        fn flush(&mut self) -> std::io::Result<()> {
            Ok(())
        }
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_full_port_is_reported_as_a_shortage() {
        let closed = ClosedConnections::default();
        closed.record(CloseReason::Idle, "a client");
        assert!(closed.shortage.current().is_none());

        closed.record(CloseReason::TooManyConnections, "a client");
        assert!(closed.shortage.current().unwrap().to_string().contains("max-connections"));
    }

    #[tokio::test(start_paused = true)]
    async fn each_connection_is_counted_and_few_are_logged() {
        let log = Log::default();
        let writer = log.clone();
        let _logging = tracing::subscriber::set_default(tracing_subscriber::fmt().with_writer(move || writer.clone()).finish());
        // With a single subscriber, another test's thread could cache that these lines are disabled.
        let _second = tracing::Dispatch::new(tracing::subscriber::NoSubscriber::new());
        tracing::callsite::rebuild_interest_cache();

        let metrics = Metrics::of_client();
        for port in 1..=3 {
            metrics.closed_connections().record(CloseReason::Flood, format!("10.0.0.1:{port}"));
        }
        metrics.closed_connections().record(CloseReason::Idle, "10.0.0.2:1");

        let text = metrics.text();
        for (label, count) in [("flood", 3), ("idle", 1), ("revoked", 0)] {
            assert!(text.contains(&format!("quorate_connections_closed_total{{reason=\"{label}\"}} {count}\n")), "{text}");
        }
        let log = String::from_utf8(log.0.lock().unwrap().clone()).unwrap();
        let [flood, idle] = log.lines().collect::<Vec<_>>()[..] else { panic!("{log}") };
        assert!(["WARN", "10.0.0.1:1", "flood"].iter().all(|part| flood.contains(part)), "{flood}");
        assert!(["INFO", "10.0.0.2:1", "idle"].iter().all(|part| idle.contains(part)), "{idle}");
    }

    #[test]
    fn manual_names_each_reason() {
        let manual = include_str!("../../../docs/limits.md");
        for reason in CloseReason::ALL {
            assert!(manual.contains(&format!("| `{}` |", reason.label())), "{reason:?}");
        }
    }
}
