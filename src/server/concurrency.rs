//! The routes of the [Lock](lock) and [Election](election) services.

use super::{election, lock};
use crate::api::{Api, CallInfo, Router};
use crate::client::{Client, QueueCalls};

/// Adds the methods of the Lock and Election services to the router of a client port. Each method acts with the permissions of its caller.
pub(super) fn add_methods(router: Router, api: &Api) -> Router {
    const LOCK: &str = "v3lockpb.Lock";
    const ELECTION: &str = "v3electionpb.Election";
    let client = |api: &Api, call: CallInfo| Client::local_for(call.credentials(), api.member.clone(), api.clone());
    let locking = QueueCalls::default();
    let campaigning = locking.clone();
    router
        .unary(LOCK, "Lock", api, move |api, call, request| lock::lock(client(&api, call), locking.clone(), request))
        .unary(LOCK, "Unlock", api, move |api, call, request| lock::unlock(client(&api, call), request))
        .unary(ELECTION, "Campaign", api, move |api, call, request| election::campaign(client(&api, call), campaigning.clone(), request))
        .unary(ELECTION, "Proclaim", api, move |api, call, request| election::proclaim(client(&api, call), request))
        .unary(ELECTION, "Leader", api, move |api, call, request| election::leader(client(&api, call), request))
        .server_stream(ELECTION, "Observe", None, api, move |api, call, request| election::observe(client(&api, call), request))
        .unary(ELECTION, "Resign", api, move |api, call, request| election::resign(client(&api, call), request))
}
