//! The routes of the [Lock](lock) and [Election](election) services.

use std::sync::Arc;

use super::{election, lock};
use crate::api::{Api, CallInfo, Router};
use crate::client::{Client, QueueCalls};
use crate::proto::etcdserverpb::ResponseHeader;

#[cfg(all(test, feature = "testing"))]
mod tests;

const LOCK: &str = "v3lockpb.Lock";
const ELECTION: &str = "v3electionpb.Election";

/// Adds the methods of the Lock and Election services to the router of a client port. Each method acts with the permissions of its caller.
pub(super) fn add_methods(router: Router, api: &Api, calls: &QueueCalls) -> Router {
    add_waiting_methods(router, Arc::new(api.clone()), calls)
        .unary(LOCK, "Unlock", api, |api, call, request| lock::unlock(api.client(call), request))
        .unary(ELECTION, "Proclaim", api, |api, call, request| election::proclaim(api.client(call), request))
        .unary(ELECTION, "Leader", api, |api, call, request| election::leader(api.client(call), request))
        .unary(ELECTION, "Resign", api, |api, call, request| election::resign(api.client(call), request))
}

/// A member or a proxy that serves the methods that wait for other clients: Lock, Campaign and Observe.
pub(crate) trait Endpoint: Send + Sync {
    /// The client through which a call is executed.
    fn client(&self, call: CallInfo) -> Client;

    /// Called before a Lock or Campaign returns, so that the endpoint can make the holder's later reads reach the revision in `_header`.
    fn note_acquired(&self, _header: &Option<ResponseHeader>) {}
}

impl Endpoint for Api {
    fn client(&self, call: CallInfo) -> Client {
        Client::local_for(call.credentials(), self.clone())
    }
}

/// Adds the methods that wait for other clients.
pub(crate) fn add_waiting_methods(router: Router, endpoint: Arc<dyn Endpoint>, calls: &QueueCalls) -> Router {
    let state = &(endpoint, calls.clone());
    router
        .unary(LOCK, "Lock", state, |(endpoint, calls), call, request| async move {
            lock::lock(endpoint.client(call), calls, request).await.inspect(|held| endpoint.note_acquired(&held.header))
        })
        .unary(ELECTION, "Campaign", state, |(endpoint, calls), call, request| async move {
            election::campaign(endpoint.client(call), calls, request).await.inspect(|won| endpoint.note_acquired(&won.header))
        })
        .server_stream(ELECTION, "Observe", None, state, |(endpoint, _), call, request| election::observe(endpoint.client(call), request))
}
