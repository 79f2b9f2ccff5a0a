//! A proxy's watch that is served from its mirror.
//!
//! The watch reads the mirror's *copy*, a replica of the keys in memory. The copy is *retired* when it stops receiving changes, and
//! *invalidated* when a restore has made its history wrong. Callers may see the copy only up to its [*public* revision](super::access), the
//! newest one that is known to be readable without a login.
//!
//! When the copy cannot provide the next message, the watch moves to the store (the cluster behind the proxy), and continues there. That
//! happens in three cases:
//! - The copy's history no longer has the next revision, or that revision's previous values.
//! - The copy is retired.
//! - The next event is beyond the public revision.
//!
//! The exception is an invalidated copy: the watch then ends as compacted. The mirror reports a compaction in no other case.

use std::future::poll_fn;
use std::sync::Arc;

use futures_util::future::BoxFuture;

use super::{LocalCopy, Mirror};
use crate::budget::memory::Account;
use crate::client::events::{confirm_creation, message_of};
use crate::client::resume::{Cursor, SeenHistory};
use crate::client::watch::CachedWatch;
use crate::client::{Client, WatchMessage, Watcher, first_key};
use crate::error::Result;
use crate::proto::etcdserverpb::WatchCreateRequest;
use crate::state::mvcc::watch::{Session, WatchAnswer};

/// Each watcher opens its own watch stream on the mirror's copy of the keys. This is the id of that stream's only watch.
const WATCH_ID: i64 = 0;

struct CopyWatch {
    mirror: Mirror,
    client: Client,
    copy: Arc<LocalCopy>,
    session: Session,
    /// A message that is held back until access has been checked.
    held: Option<WatchMessage>,
    /// Whether the copy was retired, and has been asked for its final progress.
    is_draining: bool,
    /// Whether the copy can provide no further message.
    has_ended: bool,
    /// A revision up to which all events have been delivered. It is recorded while the watch is catching up, and becomes its last progress
    /// notification before it moves to the store.
    delivered: Option<i64>,
}

impl Mirror {
    /// Creates a watch for a proxy's caller, and also returns the mirror's public revision. The keys must already be prefixed with the
    /// namespace. Returns `None` if the request has to go to the store. The events are charged to `account`, so a large one may have to
    /// wait until memory is available.
    pub(in crate::client) async fn watch_publicly(
        &self,
        client: &Client,
        request: WatchCreateRequest,
        account: Account,
    ) -> Option<(Watcher, i64)> {
        let copy = self.shared.copy()?;
        if !self.covers(&first_key(&request.key), &request.range_end) {
            return None;
        }
        // The watch must start after the copy's compacted revision, `revisions().1`. At first that is the revision of the listing, whose
        // events are incomplete because a listing contains no deletions. It rises when the copy's history is trimmed.
        let has_history = request.start_revision == 0 || request.start_revision > copy.replica.store().revisions().1;
        if !has_history || copy.invalidated.is_cancelled() || copy.retired.is_cancelled() {
            return None;
        }

        // The oldest revision that the watch reads, or 0 if it starts now. The previous values of the first events belong to the revision
        // before them.
        let oldest = (request.start_revision - i64::from(request.prev_kv)).max(0);
        // `admit` returns the public revision, or `None` if the store has to serve the call, as when the store has compacted `oldest`. A
        // watch that starts now begins after the public revision. Reads see the same revision, so a caller that watches and then lists
        // misses nothing.
        let public = copy.admit(&self.shared, oldest, client.is_store_lost()).await?;
        let start = if request.start_revision == 0 { public + 1 } else { request.start_revision };
        let cursor = Cursor { account: Some(account.clone()), ..Cursor::new(request.with_start_revision(start), SeenHistory::default()) };

        let mut session = copy.replica.watch();
        session.create(&cursor.request);
        // If the copy refuses the watch, forward it, so that the caller gets the store's answer.
        confirm_creation(&mut session).ok()?;
        // Attach the account only after the creation, or the watch would be charged twice: the proxy has already charged it.
        let session = session.copying(account);
        let watch = Box::new(CopyWatch {
            mirror: self.clone(),
            client: client.clone(),
            copy,
            session,
            held: None,
            is_draining: false,
            has_ended: false,
            delivered: None,
        });
        Some((Watcher::cached(client.backend.clone(), client.namespace.clone(), cursor, watch, public), public))
    }
}

impl CopyWatch {
    /// The next response of the copy; `None` once the copy is retired and has no more responses.
    async fn next_answer(&mut self) -> Result<Option<WatchAnswer>> {
        loop {
            let answer = poll_fn(|cx| {
                let answer = self.session.poll_next(cx);
                // `next_revision` is `Some` only while the watch is catching up. No response is ready, so all events before that revision
                // have been delivered.
                if answer.is_pending()
                    && let Some(next) = self.session.next_revision(WATCH_ID)
                {
                    self.delivered = Some(self.session.store().revision().min(next - 1));
                }
                answer
            });
            tokio::select! {
                biased;
                answer = answer => return answer.map(Some),
                () = self.copy.retired.cancelled() => {}
            }
            // The copy is retired, and no response is ready. End if it was already asked for its final progress, or if its history is
            // wrong.
            if std::mem::replace(&mut self.is_draining, true) || self.copy.invalidated.is_cancelled() {
                return Ok(None);
            }
            // Ask for a final progress notification, so that the watch continues at the store after the copy's last revision. The store
            // may long ago have compacted the revision of the watch's last event.
            self.session.progress();
        }
    }

    /// The next message; `None` if the copy cannot provide it.
    async fn next_public(&mut self) -> Result<Option<WatchMessage>> {
        // The message waits in `held`, so that it is not lost if this future is dropped during the access check.
        if self.held.is_none() {
            // If the copy cancels the watch, as after trimming its history, the store may still be able to serve it.
            let Some(answer) = self.next_answer().await?.filter(|answer| !answer.canceled) else { return Ok(None) };
            // The revision of the first event, if the caller wants previous values.
            let with_previous = answer.batches.first().filter(|_| answer.prev_kv).map(|batch| batch.revision);
            let message = message_of(answer, self.session.store())?;

            // After large writes, the copy compacts its history much earlier than the store. The previous values belong to the revision
            // before `first`, so they are gone if the compacted revision has reached `first`. In that case drop this message, and let the
            // store send its events.
            if let Some(first) = with_previous.filter(|first| *first <= self.session.store().revisions().1) {
                self.delivered = Some(first - 1);
                return Ok(None);
            }
            self.held = Some(message);
        }

        // Only events show keys, so other messages need no check.
        let Some(events @ WatchMessage::Events(_)) = &self.held else { return Ok(self.held.take()) };
        let revision = events.revision();
        // `admit`, for the newest revision (0), returns the public revision, or `None` if nothing may be shown. `None` is less than any
        // `Some`. Events that are not public are dropped, and the watch continues at the store.
        let is_public = self.copy.admit(&self.mirror.shared, 0, self.client.is_store_lost()).await >= Some(revision);
        let events = self.held.take();
        Ok(if is_public { events } else { None })
    }
}

impl CachedWatch for CopyWatch {
    fn next(&mut self) -> BoxFuture<'_, Result<Option<WatchMessage>>> {
        Box::pin(async {
            if !self.has_ended
                && let Some(message) = self.next_public().await?
            {
                return Ok(Some(message));
            }
            self.has_ended = true;

            // After a restore the watch cannot continue at the store, because the history that it has seen is gone.
            if self.copy.invalidated.is_cancelled() {
                let revision = self.mirror.revision().unwrap_or_else(|_| self.revision());
                return Ok(Some(WatchMessage::Compacted { revision }));
            }
            // A last progress notification makes the watch continue at the store after `delivered`, and not after its last event, whose
            // revision the store may have compacted. The next call returns `None`, which moves the watch to the store.
            Ok(self.delivered.take().map(|revision| WatchMessage::Progress { revision }))
        })
    }

    fn request_progress(&mut self) {
        self.session.progress();
        // Refresh the mirror too: a caller that waits for a later revision will repeat its request.
        self.mirror.shared.refresh.notify_one();
    }

    fn revision(&self) -> i64 {
        self.copy.replica.store().revision()
    }
}
