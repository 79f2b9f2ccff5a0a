//! Sends request spans to an OpenTelemetry collector.
//!
//! No request waits for the collector: spans are queued and sent by other threads, and dropped when the queue is full.

use std::time::Duration;

use opentelemetry::KeyValue;
use opentelemetry::trace::TracerProvider as _;
use opentelemetry_otlp::{SpanExporter, WithExportConfig as _};
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::trace::{BatchConfigBuilder, BatchSpanProcessor, Sampler, SdkTracerProvider};
use quorate::Error;
use quorate::internals::cli::TracingConfig;
use tokio::runtime::{Builder, Runtime};
use tracing::{Level, Subscriber};
use tracing_subscriber::Layer;
use tracing_subscriber::filter::Targets;
use tracing_subscriber::registry::LookupSpan;

/// Maximum number of spans queued for export; further spans are dropped.
const QUEUE_MAX: usize = 8192;

/// How long the process waits at exit for the collector to accept the remaining spans.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);

/// The span exporter. Dropping it flushes the queued spans.
pub struct Exporter {
    provider: SdkTracerProvider,
    /// The runtime that drives the connection to the collector.
    _runtime: Runtime,
}

impl Exporter {
    /// Starts the exporter. The collector does not have to be running yet.
    ///
    /// # Errors
    /// `Failed` if the exporter cannot be set up.
    pub fn start(config: &TracingConfig) -> Result<Exporter, Error> {
        let failed = |error: &dyn std::error::Error| Error::Failed(format!("cannot export spans to {}: {error}", config.address));
        let runtime =
            Builder::new_multi_thread().worker_threads(1).thread_name("otlp").enable_all().build().map_err(|error| failed(&error))?;
        let exporter =
            runtime.block_on(async { SpanExporter::builder().with_tonic().with_endpoint(format!("http://{}", config.address)).build() });
        let batches = BatchConfigBuilder::default().with_max_queue_size(QUEUE_MAX).build();
        let processor = BatchSpanProcessor::builder(exporter.map_err(|error| failed(&error))?).with_batch_config(batches).build();
        let instance = (!config.instance_id.is_empty()).then(|| KeyValue::new("service.instance.id", config.instance_id.clone()));
        let resource = Resource::builder().with_service_name(config.service_name.clone()).with_attributes(instance).build();
        let share = config.sampling_rate as f64 / TracingConfig::SAMPLING_RATE_MAX as f64;
        let sampler = Sampler::ParentBased(Box::new(Sampler::TraceIdRatioBased(share)));
        let provider = SdkTracerProvider::builder().with_span_processor(processor).with_resource(resource).with_sampler(sampler).build();
        Ok(Exporter { provider, _runtime: runtime })
    }

    /// A layer that forwards request spans, but not log events, to the exporter.
    pub fn layer<S: Subscriber + for<'a> LookupSpan<'a>>(&self) -> impl Layer<S> + use<S> {
        let layer = tracing_opentelemetry::layer().with_tracer(self.provider.tracer("quorate")).with_location(false).with_target(false);
        layer.with_filter(Targets::new().with_target(quorate::spans::TARGET, Level::DEBUG))
    }
}

impl Drop for Exporter {
    fn drop(&mut self) {
        if let Err(error) = self.provider.shutdown_with_timeout(FLUSH_TIMEOUT) {
            tracing::warn!(%error, "failed to export the remaining spans");
        }
    }
}
