//! Feeds a mirror's [`Changes`]. A mirror reads from a *source*: a copy of the keys in memory, or the store of the member in this process.
//! This module lists that source, and then passes on its events. When the mirror switches to another source, the new one is listed.
//!
//! # Invariants
//! - An update is returned only when reads of the mirror see it.

use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::stream::{self, BoxStream};
use tokio::sync::watch;

use super::{Mirror, MirrorSource, MirrorView};
use crate::client::backend::ClientBackend;
use crate::client::changes::Changes;
use crate::client::events::{WatchMessage, confirm_creation, message_of};
use crate::client::kept::Kept;
use crate::client::list::{ListUpdate, Listing};
use crate::client::requests::copied;
use crate::error::{Error, Outage, Result};
use crate::proto::KeyValue;
use crate::proto::etcdserverpb::WatchCreateRequest;
use crate::state::mvcc::watch::Session;
use crate::util::sync::{lock, read};

/// The pause before the next listing, after the member has fallen behind or stopped.
const BEHIND_PAUSE: Duration = Duration::from_secs(1);

/// The client's `sleep` fails when the client stops. `receive` sleeps for this long only to notice that.
const IDLE_SLEEP: Duration = Duration::from_secs(3600);

impl Mirror {
    /// The changes of the keys with a prefix. Each batch is readable in the mirror when it is returned. No server is needed.
    pub fn watch(&self, prefix: impl AsRef<[u8]>) -> Changes<KeyValue> {
        Changes::new(self.backend(), self.updates(copied(prefix)), |kv| Ok(kv.clone()))
    }

    pub(in crate::client) fn backend(&self) -> &ClientBackend {
        &self.shared.client.backend
    }

    /// An endless stream of the listings and events of a prefix. After an error, it continues with a new listing.
    pub(in crate::client) fn updates(&self, prefix: Bytes) -> BoxStream<'static, Result<ListUpdate>> {
        let updates = Updates { mirror: self.clone(), prefix, changes: self.shared.changes.subscribe(), followed: None };
        let next = |mut updates: Updates| async move {
            let update = updates.next().await;
            if update.is_err() {
                updates.followed = None;
            }
            Some((update, updates))
        };
        stream::unfold(updates, next).boxed()
    }
}

struct Updates {
    mirror: Mirror,
    prefix: Bytes,
    /// Signals each change of the mirror's keys, and each switch to a new source.
    changes: watch::Receiver<i64>,
    /// The source that was listed last, and the watch that continues that listing. `None` if a new listing is due.
    followed: Option<(MirrorSource, SourceWatch)>,
}

/// A watch on a mirror's source. A `Session` here is a store's watch stream, not a lease session.
enum SourceWatch {
    Copy(Box<Session>),
    Member(Kept<Session>),
}

impl SourceWatch {
    fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<Result<WatchMessage>> {
        let mut poll = |session: &mut Session| session.poll_next(cx).map(|answer| message_of(answer?, session.store()));
        match self {
            SourceWatch::Copy(session) => poll(session),
            // `with` fails if the member is gone. The mirror then gets another source, or its client stops. Either wakes `receive`.
            SourceWatch::Member(session) => session.with(|_, session| poll(session)).unwrap_or(Poll::Pending),
        }
    }
}

impl Updates {
    async fn next(&mut self) -> Result<ListUpdate> {
        loop {
            let outcome = if self.followed.is_some() { self.receive().await } else { self.list().await };
            let update = match outcome {
                // The member in this process is behind, or it has stopped in an embedded node, whose client is `Routed`. Both are
                // temporary: a member that is behind catches up, and a stopped one is replaced by another source. If the whole node has
                // stopped, the sleep fails.
                Err(err)
                    if matches!(err, Error::Unavailable(Outage::Behind))
                        || (matches!(err, Error::Stopped) && matches!(self.mirror.backend(), ClientBackend::Routed(_))) =>
                {
                    self.followed = None;
                    self.mirror.shared.client.sleep(BEHIND_PAUSE).await?;
                    continue;
                }
                update => update?,
            };

            // Later reads must not go back behind this update. If the source is the member, `Mirror::revision` ensures that: it records
            // the member's revision, and the mirror switches to no source that is behind the recorded revision.
            let is_readable = self.mirror.revision().is_ok();
            // Stop following the source if the mirror cannot be read, or now reads another source.
            self.followed.take_if(|(source, _)| !is_readable || !is_same(source, &read(&self.mirror.shared.source)));
            // An update from a source that is no longer read is dropped: the next listing replaces it.
            if self.followed.is_some()
                && let Some(update) = update
            {
                return Ok(update);
            }
        }
    }

    /// Lists the mirror's current source, and starts to watch it from the next revision. Returns `None` if that source has just gone.
    async fn list(&mut self) -> Result<Option<ListUpdate>> {
        let mirror = &self.mirror;
        // Wait until the mirror can be read, at any revision.
        mirror.wait_for(0).await?;
        // Count as an open `MirrorView`, by holding a clone of the `Arc` in `views`. A member that stops meanwhile then keeps its files
        // open for this listing.
        let _view = lock(&mirror.shared.views).clone();
        let source = read(&mirror.shared.source).clone();
        let (mut session, member) = match &source {
            MirrorSource::Copy(copy) => (copy.replica.watch(), None),
            MirrorSource::Member(local) => {
                let Ok(local) = local.upgrade() else { return Ok(None) };
                (local.member().watch(), Some(local))
            }
            MirrorSource::Loading | MirrorSource::TooLarge => return Ok(None),
        };

        // Pin the newest revision.
        let pin = session.store().pin(0)?;
        let revision = pin.at();
        let mut request = WatchCreateRequest::prefix(&self.prefix).with_start_revision(revision + 1);
        if let Some(namespace) = &mirror.namespace {
            request = namespace.watch(request);
        }
        session.create(&request);
        // Consume the watch's first response, which confirms or refuses its creation.
        confirm_creation(&mut session)?;

        let kvs = MirrorView { mirror, pin }.list(&self.prefix)?;
        let watch = match member {
            // The member owns the watch, so that this stream does not keep the member's store alive.
            Some(member) => SourceWatch::Member(Kept::new(&member.anchored, session)),
            None => SourceWatch::Copy(Box::new(session)),
        };
        self.followed = Some((source, watch));
        Ok(Some(ListUpdate::Snapshot(Listing { revision, kvs })))
    }

    /// Waits for events, or for a sign that the source may have changed. Returns `None` if there are no events. If the next events were
    /// compacted, this also clears `followed`, so that a new listing follows.
    async fn receive(&mut self) -> Result<Option<ListUpdate>> {
        let Some((_, watch)) = &mut self.followed else { return Ok(None) };
        let mut message = tokio::select! {
            biased;
            message = poll_fn(|cx| watch.poll_next(cx)) => message?,
            _ = self.changes.changed() => return Ok(None),
            slept = self.mirror.shared.client.sleep(IDLE_SLEEP) => return slept.map(|()| None),
        };

        if let Some(namespace) = &self.mirror.namespace {
            message = namespace.strip_message(message);
        }
        match message {
            WatchMessage::Events(events) => return Ok(Some(ListUpdate::Events(events))),
            WatchMessage::Compacted { .. } => self.followed = None,
            WatchMessage::Progress { .. } => {}
        }
        Ok(None)
    }
}

fn is_same(a: &MirrorSource, b: &MirrorSource) -> bool {
    match (a, b) {
        (MirrorSource::Copy(a), MirrorSource::Copy(b)) => Arc::ptr_eq(a, b),
        (MirrorSource::Member(a), MirrorSource::Member(b)) => a.is_same_member(b),
        _ => false,
    }
}
