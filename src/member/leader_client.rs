//! Sends requests to the leader when it is another member.

use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::OptionFuture;
use tokio_util::context::TokioContext;

use super::context::MemberContext;
use crate::error::ApplyError;
use crate::peer::{CallError, Link, Request};
use crate::proto::stream::Lane;

/// The outcome of a request to the leader.
pub(super) enum Sent<T> {
    Done(T),
    /// The request was not executed, and can be retried.
    Refused,
    /// The request may or may not have been executed.
    Unknown,
}

pub(super) struct LeaderClient {
    ctx: Arc<MemberContext>,
}

impl LeaderClient {
    pub fn new(ctx: Arc<MemberContext>) -> Arc<LeaderClient> {
        Arc::new(LeaderClient { ctx })
    }

    /// The link to the leader; `None` if no leader is known or this member is the leader.
    fn link(&self) -> Option<Arc<Link>> {
        self.ctx.network.transport.get(self.ctx.leadership.leader()).filter(|_| !self.ctx.leadership.is_leader())
    }

    /// Sends a request that must not be executed twice.
    pub async fn send<R: Request>(&self, request: R, limit: Duration) -> Sent<R::Response> {
        let Some(link) = self.link() else { return Sent::Refused };
        let sending = async {
            // Without a connection nothing was sent, so the request may go to the next leader as soon as one is elected.
            let route = tokio::select! {
                biased;
                route = tokio::time::timeout(limit, link.connect(R::METHOD.lane())) => route,
                () = self.ctx.leadership.until_deposed(link.id()) => return Sent::Refused,
            };
            let Ok(Ok(route)) = route else { return Sent::Refused };
            match route.call(R::METHOD, request, limit).await {
                Ok(response) => Sent::Done(response),
                Err(CallError::Unserved(_)) => Sent::Refused,
                Err(CallError::Failed(status)) => {
                    tracing::debug!(peer = %format_args!("{:x}", link.id()), error = %status, "a request to the leader has an unknown outcome");
                    Sent::Unknown
                }
            }
        };
        // Enter the server's runtime, because the future uses timers and the caller may be on another executor.
        TokioContext::new(sending, self.ctx.runtime.clone()).await
    }

    /// Waits until new requests on `lane` would take a different route, because the leader or the stream has changed.
    pub async fn until_rerouted(&self, leader: u64, lane: Lane) {
        let link = self.ctx.network.transport.get(leader);
        tokio::select! {
            biased;
            () = self.ctx.leadership.until_deposed(leader) => {}
            Some(()) = OptionFuture::from(link.as_ref().map(|link| link.until_rerouted(lane))) => {}
        }
    }

    /// Waits for the response to an idempotent request. Returns `None` if the request fails or the leader changes first, so a leader that
    /// has silently died delays a request only until the election is over.
    pub async fn response<T>(&self, sending: impl Future<Output = Sent<T>>) -> Option<T> {
        let leader = self.ctx.leadership.leader();
        tokio::select! {
            biased;
            sent = sending => if let Sent::Done(response) = sent { Some(response) } else { None },
            () = self.ctx.leadership.until_deposed(leader) => None,
        }
    }
}

/// Parses an error message that another member has sent.
pub(super) fn refusal(text: &str) -> ApplyError {
    ApplyError::ALL.iter().find(|err| err.to_string() == text).copied().unwrap_or(ApplyError::Internal)
}
