//! Sends requests to the leader when it is another member, and records whether they are answered. The fitness monitor polls that record, to
//! detect a leader that fails to serve this member.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::future::OptionFuture;
use tokio_util::context::TokioContext;

use super::context::MemberContext;
use crate::error::ApplyError;
use crate::net::peer::{CallError, Link, Method, Request};
use crate::proto::stream::Lane;
use crate::util::sync::lock;

/// The number of kinds of calls whose outcomes are recorded separately. Writes are one kind; read confirmations and lease renewals are the
/// other. The two kinds use different peer streams (*lanes*), so one can fail without the other.
pub(super) const CALL_KINDS: usize = 2;

/// The outcome of a request to the leader.
pub(super) enum Sent<T> {
    Done(T),
    /// The request was not executed, and can be retried.
    NotExecuted,
    /// The request may or may not have been executed.
    Unknown,
}

/// The calls of one kind since the previous poll.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct CallActivity {
    /// Whether this member still needs an answer: a call is in flight, or the last call to end since the previous poll has failed.
    pub is_waiting: bool,
    /// Whether any call was answered.
    pub has_answer: bool,
}

#[derive(Default)]
struct Calls {
    /// Incremented when the calls are [forgotten](LeaderClient::forget_calls), so that those in flight are ignored when they end.
    generation: u64,
    in_flight: usize,
    /// The outcomes of the calls that have ended since the last poll.
    ended: CallActivity,
}

/// Counts a call as in flight. It has failed if it is dropped without an answer.
struct RecordedCall<'a> {
    calls: &'a Mutex<Calls>,
    generation: u64,
    is_answered: bool,
}

impl Drop for RecordedCall<'_> {
    fn drop(&mut self) {
        let mut calls = lock(self.calls);
        if calls.generation == self.generation {
            calls.in_flight -= 1;
            // `is_waiting` reflects only this call, the latest to end, whereas `has_answer` stays set until the next poll.
            calls.ended = CallActivity { is_waiting: !self.is_answered, has_answer: self.is_answered || calls.ended.has_answer };
        }
    }
}

pub(super) struct LeaderClient {
    ctx: Arc<MemberContext>,
    calls: [Mutex<Calls>; CALL_KINDS],
}

impl LeaderClient {
    pub fn new(ctx: Arc<MemberContext>) -> Arc<LeaderClient> {
        Arc::new(LeaderClient { ctx, calls: Default::default() })
    }

    /// Returns the activity of each kind of call since the previous poll, and resets it. Writes are at index 0.
    pub fn take_activity(&self) -> [CallActivity; CALL_KINDS] {
        self.calls.each_ref().map(|calls| {
            let mut calls = lock(calls);
            let ended = std::mem::take(&mut calls.ended);
            CallActivity { is_waiting: ended.is_waiting || calls.in_flight > 0, ..ended }
        })
    }

    /// Discards the recorded activity. The calls that are in flight now will not count either.
    pub fn forget_calls(&self) {
        for mut calls in self.calls.iter().map(lock) {
            *calls = Calls { generation: calls.generation + 1, ..Calls::default() };
        }
    }

    /// Counts a call as in flight until the result is dropped. `None` if calls of this method are not recorded.
    fn record(&self, method: Method) -> Option<RecordedCall<'_>> {
        let calls = match method {
            Method::Propose => &self.calls[0],
            Method::ReadIndex | Method::Renew => &self.calls[1],
            // Other calls are not recorded. A membership change, for example, may wait for seconds by design.
            _ => return None,
        };

        let mut counts = lock(calls);
        counts.in_flight += 1;
        Some(RecordedCall { calls, generation: counts.generation, is_answered: false })
    }

    /// The link to the leader; `None` if no leader is known or this member is the leader.
    fn link(&self) -> Option<Arc<Link>> {
        if self.ctx.leadership.is_leader() { None } else { self.ctx.network.transport.get(self.ctx.leadership.leader()) }
    }

    /// Sends a request that must not be executed twice. `limit` applies separately to connecting and to the call.
    pub async fn send<R: Request>(&self, request: R, limit: Duration) -> Sent<R::Response> {
        let Some(link) = self.link() else { return Sent::NotExecuted };
        let sending = async {
            // Without a connection nothing was sent, so the request may go to the next leader as soon as one is elected.
            let route = tokio::select! {
                biased;
                route = tokio::time::timeout(limit, link.connect(R::METHOD.lane())) => route,
                () = self.ctx.leadership.until_deposed(link.id()) => return Sent::NotExecuted,
            };
            let Ok(Ok(route)) = route else { return Sent::NotExecuted };

            match route.call(R::METHOD, request, limit).await {
                Ok(response) => Sent::Done(response),
                Err(CallError::Unserved(_)) => Sent::NotExecuted,
                Err(CallError::Failed(status)) => {
                    tracing::debug!(peer = %format_args!("{:x}", link.id()), error = %status, "a request to the leader has an unknown outcome");
                    Sent::Unknown
                }
            }
        };

        let recorded = self.record(R::METHOD);
        // Enter the server's runtime, because the future uses timers and the caller may be on another executor.
        let sent = TokioContext::new(sending, self.ctx.runtime.clone()).await;
        if let Some(mut recorded) = recorded {
            recorded.is_answered = matches!(sent, Sent::Done(_));
        }
        sent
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

    /// Waits for the response to an idempotent request. Returns `None` if the request fails or the leader changes first. A leader that has
    /// silently died therefore delays a request only until the election is over.
    pub async fn response<R: Request>(&self, request: R, limit: Duration) -> Option<R::Response> {
        let leader = self.ctx.leadership.leader();
        tokio::select! {
            biased;
            sent = self.send(request, limit) => if let Sent::Done(response) = sent { Some(response) } else { None },
            () = self.ctx.leadership.until_deposed(leader) => None,
        }
    }
}

/// Parses the text of an [`ApplyError`] that another member has sent. An unknown text becomes `Internal`.
pub(super) fn refusal(text: &str) -> ApplyError {
    ApplyError::ALL.iter().find(|err| err.to_string() == text).copied().unwrap_or(ApplyError::Internal)
}
