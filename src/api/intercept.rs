//! Hooks through which the test server injects faults into the calls and connections of a member's clients. Otherwise an [`Interceptor`]
//! applies only to [read-only callers](super::methods::OnlyReads).

use std::panic::RefUnwindSafe;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;

use crate::error::Error;
use crate::member::Member;

pub(crate) trait Interceptor: std::fmt::Debug + RefUnwindSafe + Send + Sync {
    /// Called each time a member starts, before it serves requests.
    fn attach(&self, member: &Arc<Member>);

    /// Returns the fault to inject into a call, if any. `request` is the encoded message, or `None` for a stream of requests.
    fn intercept(&self, path: &str, request: Option<&[u8]>) -> Option<Interference>;

    /// Wraps the future that serves a client connection, so that the connection can be closed.
    fn track(&self, connection: BoxFuture<'static, ()>) -> BoxFuture<'static, ()>;
}

/// An injected fault: a delay, optionally followed by an error.
#[derive(Clone, Debug, Default)]
pub(crate) struct Interference {
    pub delay: Duration,
    pub error: Option<Error>,
    /// Whether the fault is injected after the request is executed, rather than before.
    pub is_after: bool,
}

impl Interference {
    pub(super) async fn run(self) -> Result<(), tonic::Status> {
        if !self.delay.is_zero() {
            tokio::time::sleep(self.delay).await;
        }
        self.error.map_or(Ok(()), |error| Err(super::status(error)))
    }
}

impl PartialEq for dyn Interceptor {
    fn eq(&self, other: &Self) -> bool {
        std::ptr::addr_eq(self, other)
    }
}
