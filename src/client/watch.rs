//! Watches. Their messages are in [`events`](super::events).
//!
//! # Guarantees
//! - Each matching event is delivered once, in the order of revisions; all events of a revision are in one message.
//! - If a connection breaks or a member fails, a remote watch continues with the next member, after the last delivered revision; the caller
//!   sees only a delay. [Progress notifications](WatchMessage::Progress) count as delivered, so a watch of keys that rarely change does not
//!   fall behind compaction.
//! - If the next revision was compacted, the watch reports that, and ends. [`ListWatch`](super::ListWatch) then lists the keys again.
//! - A restore of the store from a backup is [detected](super::remote::seen_history), and reported in the same way.

use futures_util::future::BoxFuture;

use crate::client::backend::router::RoutedWatch;
use crate::client::events::WatchMessage;
use crate::client::namespace::Namespace;
use crate::client::streamed::{Source, Streamed, impl_stream};
use crate::client::watch_source::WatchSource;
use crate::error::Result;

/// A stream of changes to a key or range. Dropping it cancels the watch.
///
/// It is also a [`Stream`](futures_util::Stream) of the results of [`next`](Self::next).
pub struct Watcher(Streamed<NamespacedWatch>);

impl_stream!(Watcher => WatchMessage);

struct NamespacedWatch {
    source: AnyWatch,
    namespace: Option<Namespace>,
}

pub(super) enum AnyWatch {
    Direct(WatchSource),
    Routed(Box<RoutedWatch>),
    Cached(Box<dyn CachedWatch>),
}

/// A watch that is served from a local copy of the keys. The methods are those of [`Watcher`].
pub(super) trait CachedWatch: Send {
    fn start(&self) -> i64;
    fn next(&mut self) -> BoxFuture<'_, Result<Option<WatchMessage>>>;
    fn request_progress(&mut self);
}

impl Source for NamespacedWatch {
    type Item = WatchMessage;

    async fn next_item(&mut self) -> Result<Option<WatchMessage>> {
        let message = match &mut self.source {
            AnyWatch::Direct(watch) => watch.next().await?,
            AnyWatch::Routed(watch) => watch.next().await?,
            AnyWatch::Cached(watch) => watch.next().await?,
        };
        Ok(match &self.namespace {
            Some(namespace) => message.map(|message| namespace.strip_message(message)),
            None => message,
        })
    }
}

impl Watcher {
    pub(super) fn new(source: AnyWatch, namespace: Option<Namespace>) -> Self {
        Watcher(Streamed::new(NamespacedWatch { source, namespace }))
    }

    /// Waits until the watch is created, and returns its first revision. An in-process watch is created immediately; a remote watch of
    /// current changes starts when the member has received the request, which may be after a concurrent write.
    ///
    /// Cancel-safe.
    ///
    /// # Errors
    /// As [`next`](Self::next).
    pub async fn started(&mut self) -> Result<i64> {
        match &mut self.0.source().source {
            AnyWatch::Direct(watch) => watch.started().await,
            AnyWatch::Routed(watch) => watch.started().await,
            AnyWatch::Cached(watch) => Ok(watch.start()),
        }
    }

    /// Waits for the next message; `None` after [`WatchMessage::Compacted`] or an error that ended the watch.
    ///
    /// A remote watch waits for as long as no member can be reached.
    ///
    /// Cancel-safe: no message is lost if the future is dropped.
    ///
    /// # Errors
    /// Every error terminates the watch. `Config` if the request is invalid; `Refused`, or one of etcd's errors as
    /// [`Error::Apply`](crate::Error::Apply), if the server cancelled it; `ResponseTooLarge` if the events of one revision exceed the limit
    /// of a remote client (1 GiB); `Stopped`, from every call, if the in-process member, or the node that owns the client, has stopped.
    pub async fn next(&mut self) -> Result<Option<WatchMessage>> {
        self.0.source().next_item().await
    }

    /// Requests a [`WatchMessage::Progress`] once all earlier events are delivered. As in etcd, the notification may not arrive while the
    /// watch is catching up; in that case request it again.
    pub fn request_progress(&mut self) {
        match &mut self.0.source().source {
            AnyWatch::Direct(watch) => watch.request_progress(),
            AnyWatch::Cached(watch) => watch.request_progress(),
            AnyWatch::Routed(watch) => watch.request_progress(),
        }
    }
}
