//! Hooks through which the test server injects faults into the calls and connections of a member's clients. Outside of tests, the only
//! [`Interceptor`] is the one that refuses the writes of [read-only callers](super::methods::OnlyReads).

use std::panic::RefUnwindSafe;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use tokio_util::sync::CancellationToken;

use crate::error::Error;
use crate::member::Member;
use crate::proto::etcdserverpb::LeaseKeepAliveResponse;

/// Gives each member its [`Interceptor`].
pub(crate) trait TestHooks: std::fmt::Debug + RefUnwindSafe + Send + Sync {
    /// Called each time a member starts, before it serves requests.
    fn attach(self: Arc<Self>, member: &Arc<Member>) -> Arc<dyn Interceptor>;
}

pub(crate) trait Interceptor: Send + Sync {
    /// Returns the fault to inject into a call, if any. `request` is the encoded message, or `None` for a stream of requests.
    fn intercept(&self, path: &str, request: Option<&[u8]>) -> Option<Interference>;

    /// Wraps the future that serves a client connection, so that the connection can be closed.
    fn track(&self, connection: BoxFuture<'static, ()>) -> BoxFuture<'static, ()> {
        connection
    }

    /// Called when a long-lived stream opens. The future yields the error that is to end it.
    fn stream_end(&self, _path: &str) -> BoxFuture<'static, Error> {
        Box::pin(std::future::pending())
    }

    /// Called when a stream with one response per request opens, such as a keep-alive stream. Returns the tap to attach to it, if any.
    fn tap(&self, _path: &str) -> Option<Arc<dyn RequestTap>> {
        None
    }
}

/// Observes the encoded requests of one keep-alive stream, and adds responses.
pub(crate) trait RequestTap: Send + Sync {
    fn observe(&self, request: &[u8]);

    /// The next response to send without a request. Cancel safe.
    fn inject(&self) -> BoxFuture<'_, LeaseKeepAliveResponse>;
}

/// An injected fault: a delay, optionally followed by an error.
#[derive(Clone, Debug, Default)]
pub(crate) struct Interference {
    pub delay: Duration,
    pub error: Option<Error>,
    /// Whether the fault is injected after the request is executed, rather than before.
    pub is_after: bool,
    /// Ends the delay, and fails the call, when the member restarts.
    pub restart: CancellationToken,
}

impl Interference {
    pub(super) async fn run(self) -> Result<(), tonic::Status> {
        if !self.delay.is_zero() && self.restart.run_until_cancelled(tokio::time::sleep(self.delay)).await.is_none() {
            return Err(super::status(Error::Stopped));
        }
        self.error.map_or(Ok(()), |error| Err(super::status(error)))
    }
}

impl PartialEq for dyn TestHooks {
    fn eq(&self, other: &Self) -> bool {
        std::ptr::addr_eq(self, other)
    }
}
