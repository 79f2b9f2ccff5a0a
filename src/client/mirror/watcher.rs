//! A proxy's watch that is answered from its mirror.
//!
//! If the mirror's history no longer has the next revision, or the mirror gets a new copy, the watch continues at the store.

use std::future::poll_fn;
use std::sync::Arc;

use futures_util::StreamExt;

use super::{LocalCopy, Mirror, Source};
use crate::client::seen_history::SeenHistory;
use crate::client::watch::message_of;
use crate::client::{Client, WatchMessage, Watcher, first_key};
use crate::error::Result;
use crate::mvcc::watch::Session;
use crate::proto::etcdserverpb::WatchCreateRequest;
use crate::util::sync::read;

pub(in crate::client) struct MirrorWatch {
    mirror: Mirror,
    copy: Arc<LocalCopy>,
    session: Session,
    /// The first revision.
    pub start: i64,
    /// The mirror's revision when the watch was created.
    pub created_at: i64,
    /// `start_revision` is the first revision that was not delivered.
    request: WatchCreateRequest,
    seen: SeenHistory,
    /// The caller's client, without a namespace, and its watch once the mirror cannot continue.
    client: Client,
    forwarded: Option<Watcher>,
    has_ended: bool,
}

impl MirrorWatch {
    /// Creates a watch whose keys include the namespace; `None` if the store has to be asked.
    pub fn new(mirror: &Mirror, client: Client, request: &WatchCreateRequest) -> Option<MirrorWatch> {
        let Source::Copy(copy) = read(&mirror.shared.source).clone() else { return None };
        // A listing has no deletions, so its own revision cannot be watched.
        let has_history = request.start_revision == 0 || request.start_revision > copy.replica.store().revisions().1;
        if !has_history || copy.invalidated.is_cancelled() || !mirror.covers(&first_key(&request.key), &request.range_end) {
            return None;
        }
        let mut session = copy.replica.watch();
        session.create(&WatchCreateRequest { watch_id: 0, fragment: false, ..request.clone() });
        let std::task::Poll::Ready(Ok(created)) = session.poll_next(&mut std::task::Context::from_waker(std::task::Waker::noop())) else {
            return None;
        };
        let start = if request.start_revision == 0 { created.revision + 1 } else { request.start_revision };
        let (mirror, request, mut seen) = (mirror.clone(), request.clone().with_start_revision(start), SeenHistory::default());
        seen.record_start(start, created.revision);
        let (created_at, forwarded, has_ended) = (created.revision, None, false);
        (!created.canceled).then(|| MirrorWatch { mirror, copy, session, start, created_at, request, seen, client, forwarded, has_ended })
    }

    pub async fn next(&mut self) -> Result<Option<WatchMessage>> {
        while !self.has_ended {
            if let Some(forwarded) = &mut self.forwarded {
                return StreamExt::next(forwarded).await.transpose();
            }
            let answer = tokio::select! {
                biased;
                answer = poll_fn(|cx| self.session.poll_next(cx)) => Some(answer?),
                () = self.copy.retired.cancelled() => None,
            };
            let Some(answer) = answer.filter(|answer| !answer.canceled) else {
                if self.copy.invalidated.is_cancelled() {
                    self.has_ended = true;
                    return Ok(Some(WatchMessage::Compacted { revision: self.mirror.revision().unwrap_or(self.request.start_revision) }));
                }
                self.session.cancel(0);
                self.forwarded = Some(self.client.watch_after(self.request.clone(), self.seen.clone()));
                continue;
            };
            let message = message_of(&answer, self.session.store())?;
            self.seen.record(&message);
            self.request.start_revision = self.request.start_revision.max(message.revision() + 1);
            return Ok(Some(message));
        }
        Ok(None)
    }

    pub fn request_progress(&mut self) {
        match &mut self.forwarded {
            Some(forwarded) => forwarded.request_progress(),
            None => {
                self.session.progress();
                // A caller that waits for a later revision asks again.
                self.mirror.shared.refresh.notify_one();
            }
        }
    }
}
