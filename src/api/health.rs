//! `grpc.health.v1`: reports whether the server is serving. The only known service is the one with the empty name.
//!
//! A member is not serving while it rejects most requests: as a learner, while it sheds its clients, and while it is quarantined.

use std::time::Duration;

use futures_util::StreamExt;
use tonic::Code;

use crate::error::{Error, Result};
use crate::member::Member;
use crate::proto::health::health_check_response::ServingStatus;
use crate::proto::health::{HealthCheckRequest, HealthCheckResponse, HealthListResponse};
use crate::telemetry::status::Check;

use super::Api;
use super::grpc::Responses;

/// How often a watch polls for the changes of which the member does not notify it.
const WATCH_POLL_INTERVAL: Duration = Duration::from_millis(500);

fn response(member: &Member) -> HealthCheckResponse {
    let is_serving = member.local_health().obstacle(Check::Serving).is_none();
    HealthCheckResponse { status: if is_serving { ServingStatus::Serving } else { ServingStatus::NotServing } as i32 }
}

impl Api {
    pub(super) fn health_check(&self, request: &HealthCheckRequest) -> Result<HealthCheckResponse> {
        if !request.service.is_empty() {
            return Err(Error::Refused { code: Code::NotFound as i32, message: "unknown service".into() });
        }
        Ok(response(&self.member))
    }

    pub(super) fn health_list(&self) -> HealthListResponse {
        HealthListResponse { statuses: [(String::new(), response(&self.member))].into() }
    }

    /// Streams the current state, then every change.
    pub(super) fn health_watch(&self, request: &HealthCheckRequest) -> Responses<HealthCheckResponse> {
        let stop = self.stop.clone().cancelled_owned();
        if !request.service.is_empty() {
            let unknown = HealthCheckResponse { status: ServingStatus::ServiceUnknown as i32 };
            let forever = futures_util::stream::pending();
            return futures_util::stream::iter([Ok(unknown)]).chain(forever).take_until(stop).boxed();
        }
        let states = futures_util::stream::unfold((self.member.clone(), None), |(member, last)| async move {
            let mut health = member.health();
            let mut shedding = member.shedding();
            loop {
                let now = response(&member);
                if last != Some(now) {
                    return Some((Ok(now), (member, Some(now))));
                }
                tokio::select! {
                    changed = health.changed() => changed.ok()?,
                    changed = shedding.changed() => changed.ok()?,
                    () = tokio::time::sleep(WATCH_POLL_INTERVAL) => {}
                }
            }
        });
        states.take_until(stop).boxed()
    }
}
