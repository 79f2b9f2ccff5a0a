//! Where the binary sends the [spans](crate::telemetry::spans) of requests.

use crate::error::{Error, Result};

/// The settings of etcd's distributed tracing flags.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TracingConfig {
    /// Whether spans are exported.
    pub is_enabled: bool,
    /// `host:port` of an OpenTelemetry collector that accepts OTLP over gRPC, without TLS.
    pub address: String,
    /// The attribute `service.name`.
    pub service_name: String,
    /// The attribute `service.instance.id`. It is omitted if empty.
    pub instance_id: String,
    /// The number of requests sampled per million. It applies only to requests whose caller made no sampling decision.
    pub sampling_rate: i64,
}

impl Default for TracingConfig {
    fn default() -> Self {
        let address = "localhost:4317".into();
        let service_name = "etcd".into();
        TracingConfig { is_enabled: false, address, service_name, instance_id: String::new(), sampling_rate: 0 }
    }
}

impl TracingConfig {
    /// The sampling rate that samples every request.
    pub const SAMPLING_RATE_MAX: i64 = 1_000_000;

    /// If tracing is enabled but spans cannot be exported, returns the reason.
    pub(super) fn obstacle(&self) -> Option<String> {
        if self.is_enabled && cfg!(not(feature = "opentelemetry")) {
            return Some("it needs a build with the cargo feature `opentelemetry`".into());
        }
        let is_invalid = self.is_enabled && self.address.parse::<http::uri::Authority>().is_err();
        is_invalid.then(|| format!("distributed-tracing-address is {:?}; it must be host:port", self.address))
    }

    pub(super) fn validate(&self) -> Result<()> {
        let rate = self.sampling_rate;
        let most = Self::SAMPLING_RATE_MAX;
        if self.is_enabled && !(0..=most).contains(&rate) {
            return Err(Error::Config(format!("distributed-tracing-sampling-rate is {rate}; it must be from 0 to {most}")));
        }
        Ok(())
    }
}
