//! `grpc.health.v1`: reports whether the server is serving. The only known service is the one with the empty name.
//!
//! A learner rejects most requests, so it reports not serving until it is promoted, as `/readyz` does. So does a member while it
//! sheds its clients.

use futures_util::StreamExt;
use tonic::Code;

use crate::error::{Error, Result};
use crate::member::Health;
use crate::proto::health::health_check_response::ServingStatus;
use crate::proto::health::{HealthCheckRequest, HealthCheckResponse, HealthListResponse};

use super::Api;
use super::grpc::Responses;

fn response(health: &Health, is_learner: bool, is_shedding: bool) -> HealthCheckResponse {
    let serving = matches!(health, Health::Running) && !is_learner && !is_shedding;
    HealthCheckResponse { status: if serving { ServingStatus::Serving } else { ServingStatus::NotServing } as i32 }
}

impl Api {
    fn health_now(&self) -> HealthCheckResponse {
        response(&self.member.health().borrow(), self.member.leadership.is_learner(), *self.member.shedding().borrow())
    }

    pub(super) fn health_check(&self, request: &HealthCheckRequest) -> Result<HealthCheckResponse> {
        if !request.service.is_empty() {
            return Err(Error::Refused { code: Code::NotFound as i32, message: "unknown service".into() });
        }
        Ok(self.health_now())
    }

    pub(super) fn health_list(&self) -> HealthListResponse {
        HealthListResponse { statuses: [(String::new(), self.health_now())].into() }
    }

    /// Streams the current state, then every change.
    pub(super) fn health_watch(&self, request: &HealthCheckRequest) -> Responses<HealthCheckResponse> {
        let stop = self.stop.clone().cancelled_owned();
        if !request.service.is_empty() {
            let unknown = HealthCheckResponse { status: ServingStatus::ServiceUnknown as i32 };
            let forever = futures_util::stream::pending();
            return futures_util::stream::iter([Ok(unknown)]).chain(forever).take_until(stop).boxed();
        }
        let begin = (self.member.clone(), self.member.health(), self.member.leadership.is_learner(), None);
        let states = futures_util::stream::unfold(begin, |(member, mut health, mut is_learner, last)| async move {
            let mut shedding = member.shedding();
            loop {
                let now = response(&health.borrow_and_update(), is_learner, *shedding.borrow_and_update());
                if last != Some(now) {
                    return Some((Ok(now), (member, health, is_learner, Some(now))));
                }
                tokio::select! {
                    changed = health.changed() => changed.ok()?,
                    changed = shedding.changed() => changed.ok()?,
                    () = member.membership.until_learner_is(!is_learner) => is_learner = !is_learner,
                }
            }
        });
        states.take_until(stop).boxed()
    }
}
