//! Reports calls with their clients and keys: slow unary calls to the log, and all calls to the [sampler](crate::telemetry::sampler) while
//! `quorate top` is taking a *sample* of the load.
//!
//! A handler consumes its decoded request, so the call keeps the encoded message for the report. That is cheap, because the two share one
//! buffer. The message is decoded again only if the call is reported.

use std::any::Any;
use std::sync::Arc;
use std::time::Duration;

use tonic::Code;

use super::call::{Failure, ServerCall};
use crate::api::request_keys::{RequestKeys, deleted_keys};
use crate::proto::diagnostics::Load;
use crate::proto::etcdserverpb::{DeleteRangeResponse, RangeResponse};
use crate::telemetry::key_names::shown;
use crate::telemetry::metrics::InFlight;
use crate::telemetry::sampler::{ClientId, Sampler};
use crate::util::log_limiter::LogLimiter;

/// The figures that are reported for a response. `size` is in bytes.
#[derive(Default)]
pub(crate) struct ResponseStats {
    pub size: usize,
    /// The `response_count` in the log, as in etcd: the `count` of a Range, the number of keys that a DeleteRange has deleted, or else 0.
    pub count: i64,
    /// The number of deleted keys, for samples. Unlike `count`, it includes the deletions of a Txn.
    pub deleted_keys: u64,
}

impl ResponseStats {
    pub fn new(response: &dyn Any, size: usize) -> ResponseStats {
        let listed = response.downcast_ref::<RangeResponse>().map(|range| range.count);
        let deleted = response.downcast_ref::<DeleteRangeResponse>().map(|delete| delete.deleted);
        ResponseStats { size, count: listed.or(deleted).unwrap_or(0), deleted_keys: deleted_keys(response) }
    }
}

/// The destinations of a router's reports.
pub(super) struct CallStats {
    /// Unary calls that take longer are logged.
    pub slow: Duration,
    log: LogLimiter,
    sampler: Arc<Sampler>,
}

impl CallStats {
    pub fn new(slow: Duration, sampler: Arc<Sampler>) -> Arc<CallStats> {
        Arc::new(CallStats { slow, log: LogLimiter::default(), sampler })
    }

    pub fn is_sampling(&self) -> bool {
        self.sampler.is_on()
    }

    /// Whether a unary call that ends now has to be [reported](Self::report_unary).
    pub fn wants(&self, in_flight: &InFlight) -> bool {
        self.is_sampling() || in_flight.elapsed() > self.slow
    }

    /// Samples a unary call, and logs it if it was slow. Called when the handler returns, so the call's duration excludes the time that the
    /// client takes to read the response.
    pub fn report_unary(&self, call: &ServerCall, in_flight: &InFlight, outcome: Result<ResponseStats, &Failure>) {
        let took = in_flight.elapsed();
        let (outcome, response) = match outcome {
            Ok(response) => (Code::Ok, response),
            Err(Failure::Status(status)) => (status.code(), ResponseStats::default()),
            Err(Failure::Reset) => (Code::Cancelled, ResponseStats::default()),
        };
        let keys = RequestKeys::decode(in_flight.method(), call.message.clone());
        let load = Load { deleted_keys: response.deleted_keys, ..Load::of_request(call.message.len(), response.size, took) };
        self.sample(call, in_flight, &keys.key, || load);

        // The log is rate-limited. `unreported` is the number of slow calls that were left out since the last line.
        if took > self.slow
            && let Some(unreported) = self.log.admit()
        {
            let client = client_of(call);
            let unless_empty = |text: String| (!text.is_empty()).then_some(text);
            tracing::warn!(
                method = in_flight.method(),
                ?took,
                ?outcome,
                remote = %client.address,
                user = unless_empty(client.name()),
                key = unless_empty(shown(&keys.key)),
                range_end = unless_empty(shown(&keys.range_end)),
                request_size = call.message.len(),
                response_count = response.count,
                response_size = response.size,
                unreported,
                "request stats: slow request"
            );
        }
    }

    /// Adds a call's `load` (its requests, bytes and time) to the running samples, if there are any.
    pub fn sample(&self, call: &ServerCall, in_flight: &InFlight, key: &[u8], load: impl FnOnce() -> Load) {
        if self.is_sampling() {
            self.sampler.record(&client_of(call), in_flight.method(), key, &load());
        }
    }
}

fn client_of(call: &ServerCall) -> ClientId {
    let connection = &call.open.usage;
    ClientId::new(connection.address, &call.user, connection.certificate().map(|certificate| certificate.name.as_str()))
}
