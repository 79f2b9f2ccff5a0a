//! A proxy's watch that is served from its mirror.
//!
//! The watch is forwarded to the store if the mirror's history no longer has the next revision, if the mirror switches to a new copy, or if
//! the caller [may not see](super::access) an event.

use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use futures_util::StreamExt;
use futures_util::future::BoxFuture;

use super::{LocalCopy, Mirror};
use crate::client::events::message_of;
use crate::client::remote::seen_history::SeenHistory;
use crate::client::watch::CachedWatch;
use crate::client::{Client, WatchMessage, Watcher, first_key};
use crate::error::Result;
use crate::mvcc::watch::Session;
use crate::proto::etcdserverpb::WatchCreateRequest;

pub(in crate::client) struct MirrorWatch {
    mirror: Mirror,
    state: State,
    /// The first revision.
    start: i64,
    /// The mirror's revision when the watch was created.
    pub created_at: i64,
    /// `start_revision` is the first revision that was not delivered.
    request: WatchCreateRequest,
    seen: SeenHistory,
    /// The caller's client, without a namespace.
    client: Client,
}

enum State {
    Local(Box<LocalWatch>),
    Forwarded(Watcher),
    Ended,
}

struct LocalWatch {
    copy: Arc<LocalCopy>,
    session: Session,
    /// A message that is held back until access has been checked.
    held: Option<WatchMessage>,
}

impl MirrorWatch {
    /// Creates a watch whose keys include the namespace. Returns `None` if the request has to go to the store.
    pub async fn new(mirror: &Mirror, client: Client, request: &WatchCreateRequest) -> Option<MirrorWatch> {
        let copy = mirror.shared.copy().filter(|_| mirror.covers(&first_key(&request.key), &request.range_end))?;
        // A listing contains no deletions, so a watch cannot start at the listing's own revision.
        let has_history = request.start_revision == 0 || request.start_revision > copy.replica.store().revisions().1;
        if !has_history || copy.invalidated.is_cancelled() {
            return None;
        }
        // Reads see this revision too, so a caller that watches and then lists misses nothing.
        let public = copy.admit(&mirror.shared, request.start_revision, client.is_store_lost()).await?;
        let start = if request.start_revision == 0 { public + 1 } else { request.start_revision };
        let mut session = copy.replica.watch();
        session.create(&WatchCreateRequest { start_revision: start, watch_id: 0, fragment: false, ..request.clone() });
        let Poll::Ready(Ok(created)) = session.poll_next(&mut Context::from_waker(Waker::noop())) else { return None };
        let mirror = mirror.clone();
        let request = request.clone().with_start_revision(start);
        let mut seen = SeenHistory::default();
        seen.record_start(start, public);
        let state = State::Local(Box::new(LocalWatch { copy, session, held: None }));
        (!created.canceled).then_some(MirrorWatch { mirror, state, start, created_at: public, request, seen, client })
    }

    async fn next_message(&mut self) -> Result<Option<WatchMessage>> {
        loop {
            let local = match &mut self.state {
                State::Local(local) => local,
                State::Forwarded(forwarded) => return StreamExt::next(forwarded).await.transpose(),
                State::Ended => return Ok(None),
            };
            if let Some(message) = local.next(&self.mirror, &self.client).await? {
                self.seen.record(&message);
                self.request.start_revision = self.request.start_revision.max(message.revision() + 1);
                return Ok(Some(message));
            }
            if local.copy.invalidated.is_cancelled() {
                self.state = State::Ended;
                return Ok(Some(WatchMessage::Compacted { revision: self.mirror.revision().unwrap_or(self.request.start_revision) }));
            }
            self.state = State::Forwarded(self.client.watch_after(self.request.clone(), self.seen.clone()));
        }
    }
}

impl CachedWatch for MirrorWatch {
    fn start(&self) -> i64 {
        self.start
    }

    fn next(&mut self) -> BoxFuture<'_, Result<Option<WatchMessage>>> {
        Box::pin(self.next_message())
    }

    fn request_progress(&mut self) {
        match &mut self.state {
            State::Local(local) => {
                local.session.progress();
                // Refresh the mirror too: a caller that waits for a later revision will repeat its request.
                self.mirror.shared.refresh.notify_one();
            }
            State::Forwarded(forwarded) => forwarded.request_progress(),
            State::Ended => {}
        }
    }
}

impl LocalWatch {
    /// The next message; `None` if the copy cannot provide it. Cancel-safe.
    async fn next(&mut self, mirror: &Mirror, client: &Client) -> Result<Option<WatchMessage>> {
        if self.held.is_none() {
            let answer = tokio::select! {
                biased;
                answer = poll_fn(|cx| self.session.poll_next(cx)) => Some(answer?),
                () = self.copy.retired.cancelled() => None,
            };
            self.held = answer.filter(|answer| !answer.canceled).map(|answer| message_of(&answer, self.session.store())).transpose()?;
        }
        let Some(events @ WatchMessage::Events(_)) = &self.held else { return Ok(self.held.take()) };
        let revision = events.revision();
        let is_public = self.copy.admit(&mirror.shared, 0, client.is_store_lost()).await >= Some(revision);
        Ok(self.held.take().filter(|_| is_public))
    }
}
