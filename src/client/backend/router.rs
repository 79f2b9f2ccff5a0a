//! The backend of an embedded node's client. Calls go to the member in this process while it is healthy, and to other servers otherwise.
//!
//! The node replaces the [`Route`] when its member becomes unhealthy or recovers, and when the node's role changes.
//!
//! # Invariants
//! - A read in flight is repeated on the new route. A write in flight is not, because it may have been executed.
//! - A watch continues on the new route after its last delivered revision. Timers and tasks belong to the node, not to its member, so
//!   sessions survive too.

use std::sync::{Arc, RwLock};
use std::time::Duration;

use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::ClientBackend;
use crate::client::Client;
use crate::client::events::WatchMessage;
use crate::client::in_process::{InProcess, InProcessWatch};
use crate::client::remote::RemoteBackend;
use crate::client::remote::seen_history::SeenHistory;
use crate::client::runtime::Timers;
use crate::client::watch_source::WatchSource;
use crate::error::{ApplyError, Error, Result};
use crate::proto::etcdserverpb::WatchCreateRequest;
use crate::util::sync::{read, write};

/// How often an idle watch requests a progress notification, so that it can move to another route without falling behind compaction.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);

/// Chooses the destination of a client's calls.
pub(crate) struct Router {
    route: RwLock<Arc<Route>>,
    pub(in crate::client) timers: Timers,
    /// Whether a member that has stopped will be started again.
    restarts_member: bool,
    /// The router for the callers of the node's local endpoint. It follows this one, and its remote calls are forwarded ones.
    forwarding: Option<Arc<Router>>,
}

#[derive(Clone)]
pub(in crate::client) struct Route {
    pub member: Option<InProcess>,
    uses_member: bool,
    /// The other servers.
    pub remote: RemoteBackend,
    /// This node's server over a socket, and then the others: for forwarded calls that have no in-process form. `None` with an external etcd.
    own_first: Option<RemoteBackend>,
    pub replaced: CancellationToken,
}

impl Route {
    /// The member in this process, if calls go to it.
    pub fn local(&self) -> Option<&InProcess> {
        self.member.as_ref().filter(|_| self.uses_member)
    }

    /// The backend for encoded calls.
    pub fn encoded(&self) -> &RemoteBackend {
        self.own_first.as_ref().filter(|_| self.uses_member).unwrap_or(&self.remote)
    }

    /// Whether the store consists of embedded nodes, and so has no users.
    pub fn is_embedded(&self) -> bool {
        self.own_first.is_some()
    }

    fn forwarded(&self) -> Route {
        let own_first = self.own_first.as_ref().map(|remote| remote.on_behalf_of(None));
        Route { remote: self.remote.on_behalf_of(None), own_first, ..self.clone() }
    }
}

impl Router {
    /// Routes calls to a remote client, whose runtime also runs the timers. Returns `None` for any other client.
    pub fn new(remote: &Client, restarts_member: bool) -> Option<Arc<Router>> {
        let ClientBackend::Remote(remote) = &remote.backend else { return None };
        let route = Route { member: None, uses_member: false, remote: remote.clone(), own_first: None, replaced: CancellationToken::new() };
        let router = |route, forwarding| {
            Arc::new(Router { route: RwLock::new(Arc::new(route)), timers: remote.timers.clone(), restarts_member, forwarding })
        };
        let forwarding = router(route.forwarded(), None);
        Some(router(route, Some(forwarding)))
    }

    /// The router for calls on behalf of a proxy's caller.
    pub(in crate::client) fn forwarding(self: &Arc<Self>) -> Arc<Router> {
        self.forwarding.as_ref().unwrap_or(self).clone()
    }

    pub fn client(self: &Arc<Self>) -> Client {
        Client { backend: ClientBackend::Routed(self.clone()), namespace: None, gate: None }
    }

    /// Replaces the remote clients: that of the other servers, and that of all servers with this node's first.
    pub fn set_remote(&self, others: &Client, own_first: Option<&Client>) {
        let remote = |client: &Client| if let ClientBackend::Remote(remote) = &client.backend { Some(remote.clone()) } else { None };
        let Some(others) = remote(others) else { return };
        self.replace(|route| {
            route.remote = others;
            route.own_first = own_first.and_then(remote);
        });
    }

    /// Sets the in-process client, and whether calls go to it.
    pub fn set_member(&self, client: Option<&Client>, is_used: bool) {
        let member =
            client.and_then(|client| if let ClientBackend::InProcess(member) = &client.backend { Some(member.clone()) } else { None });
        self.replace(|route| (route.uses_member, route.member) = (is_used && member.is_some(), member));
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
        if let Some(forwarding) = &self.forwarding {
            *write(&forwarding.route) = Arc::new(next.forwarded());
        }
        std::mem::replace(&mut *current, Arc::new(next)).replaced.cancel();
    }

    pub(in crate::client) fn route(&self) -> Arc<Route> {
        read(&self.route).clone()
    }

    /// Whether a call that a stopped member has rejected can succeed on another server, or after the member restarts.
    pub(in crate::client) fn can_fall_back(&self, route: &Route) -> bool {
        self.timers.check().is_ok() && (self.restarts_member || route.remote.has_endpoints())
    }
}

/// A watch that follows its client's route.
pub(in crate::client) struct RoutedWatch {
    router: Arc<Router>,
    route: Arc<Route>,
    /// `start_revision` is the first revision that was not delivered, or 0 until the watch is created.
    request: WatchCreateRequest,
    seen: SeenHistory,
    source: WatchSource,
    /// The first revision, once the watch is created.
    start: Option<i64>,
    /// The number of progress notifications still to be passed to the caller, and whether this watch's own periodic request is unanswered.
    progress_owed: usize,
    has_own_request: bool,
    progress_due: Instant,
    has_ended: bool,
}

impl RoutedWatch {
    pub fn new(router: Arc<Router>, request: WatchCreateRequest, mut seen: SeenHistory) -> RoutedWatch {
        let route = router.route();
        seen.cluster = route.remote.expected_cluster().unwrap_or_default();
        let source = open(route.local(), &route, &request, &seen);
        let progress_due = Instant::now() + PROGRESS_INTERVAL;
        let mut watch = RoutedWatch {
            router,
            route,
            request,
            seen,
            source,
            start: None,
            progress_owed: 0,
            has_own_request: false,
            progress_due,
            has_ended: false,
        };
        watch.poll_start();
        watch
    }

    /// Records the first revision if the source knows it, so that a later source starts there too.
    fn poll_start(&mut self) {
        if self.start.is_none()
            && let Some(start) = self.source.start()
        {
            self.set_start(start);
        }
    }

    fn set_start(&mut self, start: i64) {
        (self.start, self.request.start_revision) = (Some(start), start);
        let revision = match (&self.source, &self.route.member) {
            (WatchSource::InProcess(_), Some(local)) => local.member.store().revision(),
            _ => self.route.remote.revision(),
        };
        self.seen.record_start(start, revision);
    }

    /// Reopens the watch on the current route. If `avoids_member` is set and the route has not changed, uses the other servers.
    fn reopen(&mut self, avoids_member: bool) {
        self.poll_start();
        let route = self.router.route();
        let local = route.local().filter(|_| !avoids_member || !Arc::ptr_eq(&route, &self.route));
        self.source = open(local, &route, &self.request, &self.seen);
        self.route = route;
        self.poll_start();
        (self.progress_owed, self.has_own_request) = (self.progress_owed.min(1), false);
        if self.progress_owed > 0 {
            self.source.request_progress();
        }
    }

    fn can_recover_from(&self, err: &Error) -> bool {
        let is_local = matches!(self.source, WatchSource::InProcess(_));
        is_local && matches!(err, Error::Stopped | Error::Apply(ApplyError::Corrupt)) && self.router.can_fall_back(&self.route)
    }

    pub async fn started(&mut self) -> Result<i64> {
        loop {
            if let Some(start) = self.start {
                return Ok(start);
            }
            tokio::select! {
                biased;
                started = self.source.started() => match started {
                    Ok(start) => self.set_start(start),
                    Err(err) if self.can_recover_from(&err) => self.reopen(true),
                    Err(err) => {
                        self.has_ended = !matches!(err, Error::Stopped);
                        return Err(err);
                    }
                },
                () = self.route.replaced.cancelled() => self.reopen(false),
            }
        }
    }

    pub async fn next(&mut self) -> Result<Option<WatchMessage>> {
        while !self.has_ended {
            self.started().await?;
            if self.route.replaced.is_cancelled() {
                self.reopen(false);
            }
            let until_due = self.progress_due.saturating_duration_since(Instant::now());
            let message = tokio::select! {
                biased;
                message = self.source.next() => message,
                () = self.route.replaced.cancelled() => continue,
                slept = self.router.timers.sleep(until_due) => {
                    slept?;
                    self.progress_due = Instant::now() + PROGRESS_INTERVAL;
                    self.has_own_request = true;
                    self.source.request_progress();
                    continue;
                }
            };
            match message {
                Ok(Some(message)) if !self.record(&message) => {}
                Err(err) if self.can_recover_from(&err) => self.reopen(true),
                message => {
                    self.has_ended =
                        !matches!(message, Ok(Some(WatchMessage::Events(_) | WatchMessage::Progress { .. })) | Err(Error::Stopped));
                    return message;
                }
            }
        }
        Ok(None)
    }

    /// Advances the position past a message. Returns whether to deliver the message to the caller.
    fn record(&mut self, message: &WatchMessage) -> bool {
        self.seen.record(message);
        let next = &mut self.request.start_revision;
        match message {
            WatchMessage::Events(events) => *next = events.last().map_or(*next, |last| last.kv.mod_revision + 1),
            // The new source has not caught up with the old one.
            WatchMessage::Progress { revision } if revision + 1 < *next && Some(*next) != self.start => return false,
            WatchMessage::Progress { revision } => {
                *next = (revision + 1).max(*next);
                let is_owed = self.progress_owed > 0;
                (self.progress_owed, self.has_own_request) = (self.progress_owed.saturating_sub(1), false);
                return is_owed || self.request.progress_notify;
            }
            WatchMessage::Compacted { .. } => {}
        }
        true
    }

    pub fn request_progress(&mut self) {
        // The response to this watch's own request may predate the caller's writes, so the caller gets that response and the next one.
        self.progress_owed = self.progress_owed.saturating_add(1 + usize::from(std::mem::take(&mut self.has_own_request)));
        self.source.request_progress();
    }
}

fn open(local: Option<&InProcess>, route: &Route, request: &WatchCreateRequest, seen: &SeenHistory) -> WatchSource {
    // If the node has joined a restored cluster, the remote watch reports that.
    match local.filter(|_| route.remote.expected_cluster().unwrap_or_default() == seen.cluster) {
        Some(member) => WatchSource::InProcess(Box::new(InProcessWatch::new(member, request.clone()))),
        None => WatchSource::Remote(route.remote.watch(request.clone(), seen.clone())),
    }
}
