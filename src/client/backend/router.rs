//! The backend of an embedded node's client. Calls go to the member in this process while it is healthy, and to other servers otherwise.
//!
//! The [`Router`] holds the current [`Route`]: the node's member, whether calls use it, and a remote client of the other servers. The node
//! replaces the route when its member becomes unhealthy or recovers, and when the node's role changes.
//!
//! # Invariants
//! - A read in flight is repeated on the new route. A write in flight is not, because it may have been executed.
//! - A watch continues on the new route after its last delivered revision. Timers and tasks belong to the node, not to its member, so
//!   sessions survive too.

use std::sync::{Arc, RwLock};

use futures_util::future::BoxFuture;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::ClientBackend;
use crate::client::local::LocalBackend;
use crate::client::remote::RemoteBackend;
use crate::client::runtime::Timers;
use crate::client::{Client, Destination, Epochs};
use crate::config::Url;
use crate::error::{ApplyError, Error, Outage, Result};
use crate::util::sync::{read, write};

/// Chooses the destination of a client's calls.
pub(crate) struct Router {
    route: RwLock<Arc<Route>>,
    pub(in crate::client) timers: Timers,
    /// Tells the client's watches and sessions when the store has been replaced.
    pub(in crate::client) epochs: Epochs,
    /// Whether a member that has stopped will be started again.
    restarts_member: bool,
    /// The router for the node's local endpoint, a proxy that serves the etcd API to other processes. It has the same routes, but its
    /// remote calls do not use the node's own credentials. `None` in that router itself.
    forwarding: Option<Arc<Router>>,
}

#[derive(Clone)]
pub(in crate::client) struct Route {
    /// The member in this process, if there is one, whether or not calls go to it.
    pub member: Option<LocalBackend>,
    /// Whether calls go to `member`. False while that member is unhealthy.
    uses_member: bool,
    /// The other servers.
    pub remote: RemoteBackend,
    /// A client of all servers, which tries this node's own server first, over a socket. The node's local endpoint forwards some calls
    /// without decoding them. Those calls use this client, because an in-process call needs a decoded request. `None` if the store is an
    /// external etcd, and before the first `set_remote`.
    own_first: Option<RemoteBackend>,
    /// Cancelled when the router switches to another route.
    pub replaced: CancellationToken,
}

impl Route {
    /// The member in this process, if calls go to it.
    pub fn local(&self) -> Option<&LocalBackend> {
        let local = self.member.as_ref()?;
        // Bypass a member that is being removed from the cluster, if another server is known. A member that has already been dropped does
        // not count as leaving (`|_| false`).
        let is_leaving = local.inspect(|api| api.member.membership.is_leaving(), |_| false) && self.remote.has_endpoints();
        (self.uses_member && !is_leaving).then_some(local)
    }

    /// Waits until another server is known. Returns `None` if the route is replaced first, as when the only server has restarted. The call
    /// has not been sent then, so even a write can take the next route. The call's first wait sets `deadline`, and later waits share it.
    pub fn wait_for_endpoints<'a>(&'a self, deadline: &'a mut Option<Instant>) -> BoxFuture<'a, Option<Result<()>>> {
        Box::pin(self.replaced.run_until_cancelled(self.remote.wait_for_endpoints(deadline)))
    }

    /// The backend for the calls that a proxy forwards without decoding them.
    pub fn encoded(&self) -> &RemoteBackend {
        match &self.own_first {
            Some(own_first) if self.local().is_some() => own_first,
            _ => &self.remote,
        }
    }

    /// Whether the store consists of embedded nodes, and so has no users. Only such a store has `own_first`.
    pub fn is_embedded(&self) -> bool {
        self.own_first.is_some()
    }

    /// This route for the local endpoint: its remote calls are anonymous.
    fn forwarded(&self) -> Route {
        let own_first = self.own_first.as_ref().map(|remote| remote.on_behalf_of(None));
        Route { remote: self.remote.on_behalf_of(None), own_first, ..self.clone() }
    }
}

impl Router {
    /// Creates a router that sends all calls to `remote`, and runs its timers on the runtime of `remote`. Returns `None` if that is not a
    /// remote client.
    pub fn new(remote: &Client, restarts_member: bool) -> Option<Arc<Router>> {
        let ClientBackend::Remote(remote) = &remote.backend else { return None };
        let route = Route { member: None, uses_member: false, remote: remote.clone(), own_first: None, replaced: CancellationToken::new() };
        let router = |route, forwarding| {
            Arc::new(Router {
                route: RwLock::new(Arc::new(route)),
                timers: remote.timers.clone(),
                epochs: remote.epochs().clone(),
                restarts_member,
                forwarding,
            })
        };
        let forwarding = router(route.forwarded(), None);
        Some(router(route, Some(forwarding)))
    }

    /// The router for calls on behalf of a proxy's caller.
    pub(in crate::client) fn forwarding(self: &Arc<Self>) -> Arc<Router> {
        self.forwarding.as_ref().unwrap_or(self).clone()
    }

    pub fn client(self: &Arc<Self>) -> Client {
        Client::of(ClientBackend::Routed(self.clone()))
    }

    /// Replaces the route's two remote clients. `others` reaches the other servers; `own_first` reaches all servers, and tries this node's
    /// first.
    pub fn set_remote(&self, others: &Client, own_first: Option<&Client>) {
        let remote = |client: &Client| if let ClientBackend::Remote(remote) = &client.backend { Some(remote.clone()) } else { None };
        let Some(others) = remote(others) else { return };
        self.replace(|route| {
            // If the node has moved to another cluster, `join` ends the sessions and watches of the old cluster.
            if let Some(cluster) = others.expected_cluster() {
                self.epochs.join(cluster);
            }
            route.remote = others;
            route.own_first = own_first.and_then(remote);
        });
    }

    /// The other server that calls go to.
    pub fn remote_destination(&self) -> Option<Destination> {
        self.route().remote.destination()
    }

    /// The destinations of another server's endpoint: one for each address of its name.
    pub fn destinations_of(&self, url: &Url) -> Vec<Destination> {
        self.route().remote.destinations_of(url)
    }

    /// Moves the calls to a server that has answered the node's health probe. The `silent` servers have not answered it.
    pub fn follow_probe(&self, answering: &Destination, silent: &[Destination]) {
        self.route().remote.move_to(answering, silent);
    }

    /// Moves the calls of `own_first` back to this node's server, which has answered a health probe. Unlike `follow_probe`,
    /// it marks no server as silent.
    pub fn follow_local_probe(&self) {
        if let Some(own_first) = &self.route().own_first {
            own_first.move_to_first();
        }
    }

    /// Sets the in-process client, and whether calls go to it.
    pub fn set_member(&self, client: Option<&Client>, is_used: bool) {
        let member =
            client.and_then(|client| if let ClientBackend::InProcess(member) = &client.backend { Some(member.clone()) } else { None });
        self.replace(|route| {
            route.uses_member = is_used && member.is_some();
            route.member = member;
        });
    }

    pub fn use_member(&self, is_used: bool) {
        self.replace(|route| route.uses_member = is_used && route.member.is_some());
    }

    pub fn uses_member(&self) -> bool {
        read(&self.route).uses_member
    }

    fn replace(&self, change: impl FnOnce(&mut Route)) {
        let mut current = write(&self.route);
        let mut next = Route { replaced: CancellationToken::new(), ..Route::clone(&current) };
        change(&mut next);

        // `next` and its forwarded copy share one `replaced` token, as the two old routes do. So the one cancellation below moves the calls
        // of both routers.
        if let Some(forwarding) = &self.forwarding {
            *write(&forwarding.route) = Arc::new(next.forwarded());
        }
        std::mem::replace(&mut *current, Arc::new(next)).replaced.cancel();
    }

    pub(in crate::client) fn route(&self) -> Arc<Route> {
        read(&self.route).clone()
    }

    /// Whether a call may be sent to the route's remote client after it has failed at the local member with this error.
    pub(in crate::client) fn can_fall_back(&self, route: &Route, err: &Error) -> bool {
        match err {
            // The member has stopped. If the whole node is shutting down, `timers.check` fails, and the error is final. Otherwise the call
            // goes to another server or, without one, waits for the route to the restarted member.
            Error::Stopped => self.timers.check().is_ok() && (self.restarts_member || route.remote.has_endpoints()),
            Error::Apply(ApplyError::NotSupportedForLearner) => route.remote.has_endpoints(),
            // A member that has fallen behind uses this error to send its clients to other members.
            err => matches!(err, Error::Unavailable(Outage::Behind)) && route.remote.has_endpoints(),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures_util::FutureExt;
    use tokio::sync::watch;

    use super::*;
    use crate::client::RemoteOptions;
    use crate::config::Url;
    use crate::{Config, Server};

    #[tokio::test]
    async fn write_that_waits_for_a_server_takes_the_next_route() {
        let (_no_servers, urls) = watch::channel(Vec::<Url>::new());
        let router = Router::new(&Client::remote(urls, RemoteOptions::default()).unwrap(), true).unwrap();
        let dir = tempfile::tempdir().unwrap();
        let server = Server::start(Config::default().with_data_dir(dir.path()).without_listeners()).await.unwrap();

        let client = router.client();
        let mut put = pin!(client.key("key").put("value"));
        assert!(put.as_mut().now_or_never().is_none());
        router.set_member(Some(&server.client()), true);
        put.await.unwrap();
        server.shutdown().await.unwrap();
    }
}
