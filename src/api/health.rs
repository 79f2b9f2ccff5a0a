//! `grpc.health.v1`: reports whether the server is serving. The only known service is the one with the empty name.
//!
//! A member is not serving while it rejects most requests. That happens in three cases:
//! - The member is a learner.
//! - It has fallen behind, and *sheds* its clients so that they move to other members.
//! - It is quarantined because its state is corrupt.

use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::{self, BoxStream};
use tokio_util::sync::CancellationToken;
use tonic::Status;

use super::grpc::Router;
use crate::member::Member;
use crate::proto::health::health_check_response::ServingStatus;
use crate::proto::health::{HealthCheckRequest, HealthCheckResponse, HealthListRequest, HealthListResponse};
use crate::telemetry::status::Check;

const HEALTH: &str = "grpc.health.v1.Health";

/// How often the method `Watch` polls the member's status. Polling is needed because the member's watch channels signal only some changes
/// of that status.
const WATCH_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The current status, and then every change.
type Statuses = BoxStream<'static, ServingStatus>;

/// Adds the service to the router of a member or a proxy. Its `Watch` streams end when `stop` is cancelled.
pub(crate) fn add_methods(router: Router, stop: &CancellationToken, statuses: Arc<dyn Fn() -> Statuses + Send + Sync>) -> Router {
    router
        .unary(HEALTH, "Check", &statuses, |statuses, _, request: HealthCheckRequest| async move {
            if request.service.is_empty() { Ok(current(statuses()).await) } else { Err(Status::not_found("unknown service")) }
        })
        .unary(HEALTH, "List", &statuses, |statuses, _, _: HealthListRequest| async move {
            Ok::<_, Status>(HealthListResponse { statuses: [(String::new(), current(statuses()).await)].into() })
        })
        .server_stream(HEALTH, "Watch", None, &(statuses, stop.clone()), |(statuses, stop), _, request: HealthCheckRequest| async move {
            let statuses = if request.service.is_empty() { statuses() } else { constant(ServingStatus::ServiceUnknown) };
            let responses = statuses.map(|status| Ok(HealthCheckResponse { status: status.into() }));
            Ok::<_, Status>(responses.take_until(stop.cancelled_owned()).boxed())
        })
}

async fn current(mut statuses: Statuses) -> HealthCheckResponse {
    HealthCheckResponse { status: statuses.next().await.unwrap_or_default().into() }
}

/// Yields `status` once, and then stays open.
pub(crate) fn constant(status: ServingStatus) -> Statuses {
    stream::iter([status]).chain(stream::pending()).boxed()
}

pub(super) fn of_member(member: Arc<Member>) -> Statuses {
    let statuses = stream::unfold((member, None), |(member, last)| async move {
        let mut health = member.health();
        let mut shedding = member.shedding();
        loop {
            let is_serving = member.local_health().obstacle(Check::Serving).is_none();
            let now = if is_serving { ServingStatus::Serving } else { ServingStatus::NotServing };
            if last != Some(now) {
                return Some((now, (member, Some(now))));
            }
            tokio::select! {
                changed = health.changed() => changed.ok()?,
                changed = shedding.changed() => changed.ok()?,
                () = tokio::time::sleep(WATCH_POLL_INTERVAL) => {}
            }
        }
    });
    statuses.boxed()
}
