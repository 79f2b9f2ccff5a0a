//! Watches. Their messages are in [`events`](super::events).
//!
//! A watch is served by one *source* at a time: a remote member, the member in this process, or the copy of the keys in a proxy's mirror.
//! Its *cursor* holds its position, and moves with it from source to source.
//!
//! # Guarantees
//! - Each matching event is delivered once, in the order of revisions; all events of a revision are in one message.
//! - If a connection breaks, or a member fails or falls behind, a remote watch [continues](super::resume) with another member, after the
//!   last delivered revision; the caller sees only a delay. An idle watch follows the store's revision, so it does not fall behind
//!   compaction.
//! - The watch of an embedded node follows the node's *route*, which leads to the member in this process while that is healthy, and to the
//!   other servers otherwise. A proxy's watch continues at the store when its mirror cannot serve it.
//! - If the next revision was compacted, the watch reports that, and ends. [`ListWatch`](super::ListWatch) then lists the keys again.
//! - A restore of the store from a backup is [detected](super::resume), and reported in the same way.

use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use tokio::time::Instant;

use crate::client::backend::ClientBackend;
use crate::client::backend::router::Route;
use crate::client::events::WatchMessage;
use crate::client::in_process::InProcessWatch;
use crate::client::local::LocalBackend;
use crate::client::namespace::Namespace;
use crate::client::remote::watch::RemoteWatch;
use crate::client::resume::{Cursor, Inbox, Opening, Origin};
use crate::client::streamed::{ItemSource, Streamed, impl_stream};
use crate::error::{ApplyError, Error, Result};

/// How often a node's watch asks the member in this process for progress, so that it can move without falling behind compaction.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);

/// A stream of changes to a key or range. Dropping it cancels the watch.
///
/// It is also a [`Stream`](futures_util::Stream) of the results of [`next`](Self::next).
pub struct Watcher(Streamed<Watch>);

impl_stream!(Watcher => WatchMessage);

/// A watch on a mirror's copy. It is a trait because the mirror depends on this module, which therefore cannot name it.
pub(super) trait CachedWatch: Send {
    /// The next message; `None` if the watch has to continue at the store. Cancel-safe.
    fn next(&mut self) -> BoxFuture<'_, Result<Option<WatchMessage>>>;
    fn request_progress(&mut self);
    fn revision(&self) -> i64;
}

/// Hands a watch's cursor to the source that should serve it.
struct Watch {
    backend: ClientBackend,
    namespace: Option<Namespace>,
    source: WatchSource,
    /// For a node's watch, the route that the source was chosen for. When the node replaces that route, the watch is reopened.
    route: Option<Arc<Route>>,
    /// Messages that precede those of the source.
    backlog: Inbox,
    /// The first revision, once any source has created the watch.
    start: Option<i64>,
    /// Whether the caller waits for a progress notification that it has requested.
    wants_progress: bool,
}

/// Whether a node's watch may be opened at the member in this process.
#[derive(Clone, Copy, PartialEq, Eq)]
enum OwnMember {
    Allowed,
    /// The member has just failed the watch, and is not used again until the route changes.
    Avoided,
}

enum WatchSource {
    Local(Box<LocalWatch>),
    Remote(RemoteWatch),
    /// The client has stopped, so every call fails.
    Stopped,
    /// The watch has no further messages, except those in the backlog.
    Ended,
}

struct LocalWatch {
    store: LocalStore,
    cursor: Cursor,
    /// The start revision that the store was asked for.
    requested_start: i64,
    progress_due: Instant,
}

enum LocalStore {
    Member(Box<InProcessWatch>),
    Copy(Box<dyn CachedWatch>),
}

impl LocalWatch {
    /// `revision` is the store's revision when it created the watch.
    fn new(store: LocalStore, mut cursor: Cursor, revision: i64) -> Box<LocalWatch> {
        let requested_start = cursor.next();
        cursor.record_creation(revision);
        cursor.seen.origin = Origin::Local;
        Box::new(LocalWatch { store, cursor, requested_start, progress_due: Instant::now() + PROGRESS_INTERVAL })
    }

    /// The next message; `None` if the watch has to continue elsewhere. A node's watch, whose backend is `Routed`, also asks its member for
    /// progress every [`PROGRESS_INTERVAL`].
    async fn next(&mut self, backend: &ClientBackend) -> Result<Option<WatchMessage>> {
        let watch = match &mut self.store {
            LocalStore::Member(watch) => watch,
            LocalStore::Copy(watch) => return watch.next().await,
        };
        loop {
            let due = async { backend.sleep(self.progress_due.saturating_duration_since(Instant::now())).await };
            tokio::select! {
                biased;
                message = watch.next() => return message.map(Some),
                slept = due, if matches!(backend, ClientBackend::Routed(_)) => slept?,
            }
            self.progress_due = Instant::now() + PROGRESS_INTERVAL;
            watch.request_progress()?;
        }
    }

    /// Requests progress. A store sends no notification to a watch that starts right after the store's revision. In that case this method
    /// makes the notification, and returns it.
    fn request_progress(&mut self) -> Option<WatchMessage> {
        let revision = match &mut self.store {
            LocalStore::Member(watch) => watch.request_progress().ok()?,
            LocalStore::Copy(watch) => {
                watch.request_progress();
                watch.revision()
            }
        };
        (self.requested_start == revision + 1).then_some(WatchMessage::Progress { revision })
    }
}

impl Watch {
    fn new(backend: ClientBackend, namespace: Option<Namespace>) -> Watch {
        let backlog = Inbox::default();
        Watch { backend, namespace, source: WatchSource::Ended, route: None, backlog, start: None, wants_progress: false }
    }

    /// Opens the watch at the backend's current destination.
    fn open(&mut self, mut cursor: Cursor, own_member: OwnMember) {
        match self.backend.clone() {
            ClientBackend::InProcess(member) => self.open_locally(&member, cursor),
            ClientBackend::Remote(remote) => {
                // With `is_notified`, the client itself delivers a progress notification every few seconds. A remote client leaves that to
                // the server, which sends periodic notifications if the request asks for them.
                let is_notified = false;
                self.source = WatchSource::Remote(remote.watch(cursor, is_notified));
            }
            ClientBackend::Routed(router) => {
                let route = router.route();
                let is_avoided = own_member == OwnMember::Avoided && self.route.as_ref().is_some_and(|last| Arc::ptr_eq(last, &route));
                // Remember which cluster the start revision refers to, in case the node joins another before the watch is created.
                if cursor.seen.cluster == 0 {
                    cursor.seen.cluster = route.remote.expected_cluster().unwrap_or_default();
                }
                self.route = Some(route.clone());

                if !is_avoided && let Some(member) = route.local() {
                    self.open_locally(member, cursor);
                } else {
                    // If the caller wants progress notifications, give it one every few seconds, as a node's watch on its own member does.
                    let is_notified = cursor.request.progress_notify;
                    self.source = WatchSource::Remote(route.remote.watch(cursor, is_notified));
                }
            }
        }

        // The previous source may have left a progress request unanswered.
        if self.wants_progress {
            self.request_progress();
        }
    }

    /// Opens the watch at the member in this process. If the store was replaced since the watch began, ends it as compacted instead.
    fn open_locally(&mut self, member: &LocalBackend, mut cursor: Cursor) {
        let header = member.header();
        let epoch = self.backend.epochs().current();
        // An *epoch* is the time between two replacements of the store, so the store was replaced if the watch was created in another
        // epoch. A watch that no server has created yet has no epoch, but its start revision may belong to the former cluster.
        // `cursor.next()` is 0 if the watch has no start revision, and `seen.cluster` is 0 if its cluster is unknown.
        let is_of_other_cluster = cursor.next() != 0 && ![0, header.cluster_id].contains(&cursor.seen.cluster);
        if is_of_other_cluster || *cursor.seen.epoch.get_or_insert(epoch) != epoch {
            self.start.get_or_insert(cursor.next());
            return self.backlog.push(Ok(WatchMessage::Compacted { revision: header.revision }));
        }

        cursor.seen.cluster = header.cluster_id;
        match member.upgrade().and_then(|member| InProcessWatch::new(&member, &cursor.request, cursor.account.clone())) {
            Ok((watch, revision)) => self.set_local(LocalWatch::new(LocalStore::Member(Box::new(watch)), cursor, revision)),
            Err(err) if self.can_recover_from(&err) => self.open(cursor, OwnMember::Avoided),
            Err(Error::Stopped) => self.source = WatchSource::Stopped,
            Err(err) => self.backlog.push(Err(err)),
        }
    }

    fn set_local(&mut self, local: Box<LocalWatch>) {
        self.start = local.cursor.start;
        self.source = WatchSource::Local(local);
    }

    /// Moves the watch from its source to the backend's current destination.
    fn reopen(&mut self, own_member: OwnMember) {
        let previous = std::mem::replace(&mut self.source, WatchSource::Ended);
        let cursor = match &previous {
            WatchSource::Local(local) => Some(local.cursor.clone()),
            WatchSource::Remote(watch) => {
                // Keep the first revision, if the server has already created the watch. `now_or_never` does not wait for that.
                self.start = self.start.or_else(|| watch.started().now_or_never().flatten());
                // The cursor is already past the unread messages, so they have to be kept.
                let (unread, cursor) = watch.remove();
                self.backlog.append(unread);
                cursor
            }
            WatchSource::Stopped | WatchSource::Ended => None,
        };
        if let Some(cursor) = cursor {
            self.open(cursor, own_member);
        }
    }

    /// Whether another server can take over after this error of the member in this process.
    fn can_recover_from(&self, err: &Error) -> bool {
        let (ClientBackend::Routed(router), Some(route)) = (&self.backend, &self.route) else { return false };
        // Treat a corrupt member like one that has stopped.
        router.can_fall_back(route, if matches!(err, Error::Apply(ApplyError::Corrupt)) { &Error::Stopped } else { err })
    }

    async fn started(&mut self) -> Result<i64> {
        while self.start.is_none()
            && let WatchSource::Remote(watch) = &self.source
        {
            tokio::select! {
                biased;
                start = watch.started() => match start {
                    Some(start) => self.start = Some(start),
                    None => break,
                },
                () = replaced(&self.route) => self.reopen(OwnMember::Allowed),
            }
        }
        match self.start {
            Some(start) => Ok(start),
            // The watch has ended before it was created; its last message has the reason.
            None => Err(self.next().await.err().unwrap_or(Error::Stopped)),
        }
    }

    async fn next(&mut self) -> Result<Option<WatchMessage>> {
        let message = self.receive().await;
        match &message {
            Ok(Some(WatchMessage::Progress { .. })) => self.wants_progress = false,
            Ok(Some(WatchMessage::Events(_)) | None) => {}
            Err(Error::Stopped) => self.source = WatchSource::Stopped,
            Ok(Some(WatchMessage::Compacted { .. })) | Err(_) => self.source = WatchSource::Ended,
        }
        message
    }

    /// The next message of the backlog or the source. Moves the watch to another source when necessary.
    async fn receive(&mut self) -> Result<Option<WatchMessage>> {
        loop {
            if let Some(message) = self.backlog.pop() {
                return message.map(Some);
            }

            let is_replaced = self.route.as_ref().is_some_and(|route| route.replaced.is_cancelled());
            match &mut self.source {
                WatchSource::Stopped => return Err(Error::Stopped),
                WatchSource::Ended => return Ok(None),
                _ if is_replaced => self.reopen(OwnMember::Allowed),
                WatchSource::Remote(watch) => {
                    // Wait for the watch's creation first, to record its first revision.
                    if self.start.is_none() {
                        self.start = tokio::select! {
                            biased;
                            start = watch.started() => start,
                            () = replaced(&self.route) => continue,
                        };
                    }
                    tokio::select! {
                        biased;
                        message = watch.next() => return message.map(Some),
                        () = replaced(&self.route) => {}
                    }
                }
                WatchSource::Local(local) => {
                    let message = tokio::select! {
                        biased;
                        message = local.next(&self.backend) => message,
                        () = replaced(&self.route) => continue,
                    };
                    match message {
                        Ok(Some(message)) => {
                            // Progress that the watch has requested for itself moves the cursor, but is not delivered.
                            let is_progress = matches!(message, WatchMessage::Progress { .. });
                            let is_wanted = !is_progress || self.wants_progress || local.cursor.request.progress_notify;
                            // `advance` returns false for a progress notification from a source that is still behind the cursor.
                            if local.cursor.advance(&message) && is_wanted {
                                return Ok(Some(message));
                            }
                        }
                        Ok(None) => self.reopen(OwnMember::Allowed),
                        Err(err) if self.can_recover_from(&err) => self.reopen(OwnMember::Avoided),
                        Err(err) => return Err(err),
                    }
                }
            }
        }
    }

    fn request_progress(&mut self) {
        self.wants_progress = true;
        match &mut self.source {
            WatchSource::Local(local) => {
                if let Some(message) = local.request_progress() {
                    self.backlog.push(Ok(message));
                }
            }
            WatchSource::Remote(watch) => watch.request_progress(),
            WatchSource::Stopped | WatchSource::Ended => {}
        }
    }
}

/// Waits until the node has replaced this route. Waits forever if there is no route.
async fn replaced(route: &Option<Arc<Route>>) {
    match route {
        Some(route) => route.replaced.cancelled().await,
        None => std::future::pending().await,
    }
}

impl ItemSource for Watch {
    type Item = WatchMessage;

    async fn next_item(&mut self) -> Result<Option<WatchMessage>> {
        let message = self.next().await?;
        Ok(match &self.namespace {
            Some(namespace) => message.map(|message| namespace.strip_message(message)),
            None => message,
        })
    }
}

impl Watcher {
    /// Starts a watch whose keys include the namespace.
    pub(super) fn new(backend: ClientBackend, namespace: Option<Namespace>, cursor: Cursor) -> Self {
        let mut watch = Watch::new(backend, namespace);
        watch.open(cursor, OwnMember::Allowed);
        Watcher(Streamed::new(watch.backend.timers().clone(), watch))
    }

    /// As [`new`](Self::new), for a watch that a mirror's copy at `revision` serves first.
    pub(super) fn cached(
        backend: ClientBackend,
        namespace: Option<Namespace>,
        cursor: Cursor,
        copy: Box<dyn CachedWatch>,
        revision: i64,
    ) -> Self {
        let mut watch = Watch::new(backend, namespace);
        watch.set_local(LocalWatch::new(LocalStore::Copy(copy), cursor, revision));
        Watcher(Streamed::new(watch.backend.timers().clone(), watch))
    }

    /// Waits until the watch is created, and returns its first revision. An in-process watch is created immediately; a remote watch of
    /// current changes starts when the member has received the request, which may be after a concurrent write.
    ///
    /// Cancel-safe.
    ///
    /// # Errors
    /// As [`next`](Self::next).
    pub async fn started(&mut self) -> Result<i64> {
        self.0.source().started().await
    }

    /// Waits for the next message; `None` after [`WatchMessage::Compacted`] or an error that ended the watch.
    ///
    /// A remote watch waits for as long as no member can be reached.
    ///
    /// Cancel-safe: no message is lost if the future is dropped.
    ///
    /// # Errors
    /// Every error terminates the watch:
    /// - `Config` if the request is invalid.
    /// - `Refused`, or one of etcd's errors as [`Error::Apply`](crate::Error::Apply), if the server cancelled the watch.
    /// - `ResponseTooLarge` if the events of one revision exceed the limit of a remote client (1 GiB).
    /// - `Stopped` if the in-process member, or the node that owns the client, has stopped. Every further call returns this error too.
    pub async fn next(&mut self) -> Result<Option<WatchMessage>> {
        self.0.next().await
    }

    /// Requests a [`WatchMessage::Progress`] once all earlier events are delivered. As in etcd, the notification may not arrive while the
    /// watch is catching up; in that case request it again.
    pub fn request_progress(&mut self) {
        self.0.source().request_progress();
    }

    /// If the watch's server ignores progress requests, returns a value that identifies the watch at that server; otherwise `None`. The
    /// value changes whenever the watch is resumed.
    pub(super) fn opening_without_progress(&mut self) -> Option<Opening> {
        if let WatchSource::Remote(watch) = &self.0.source().source { watch.opening_without_progress() } else { None }
    }

    /// Advances a watch whose server ignores progress requests. The caller knows the keys to be unchanged up to `revision`, and has got
    /// `opening` from [`opening_without_progress`](Self::opening_without_progress). Returns whether the watch has advanced.
    pub(super) fn assume_progress(&mut self, opening: Opening, revision: i64) -> bool {
        matches!(&self.0.source().source, WatchSource::Remote(watch) if watch.assume_progress(opening, revision))
    }
}
