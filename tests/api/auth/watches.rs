//! A user's Watch stream, whose responses are printed by watch.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write;
use std::time::{Duration, Instant};

use harness::pb::watch_request::RequestUnion;
use harness::pb::*;
use harness::render;
use harness::users::User;
use harness::watch::{PROGRESS_RETRY, WatchStream, is_progress};

/// Timeout for an expected response. Only a broken server reaches it.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);

pub struct UserStream {
    pub stream: WatchStream,
    /// The IDs of the active watches.
    open: BTreeSet<i64>,
}

impl UserStream {
    pub fn open(user: &User) -> UserStream {
        UserStream { stream: WatchStream::of(user), open: BTreeSet::new() }
    }

    /// Creates a watch. Returns `None` if the stream closes without a response.
    pub async fn create(&mut self, request: WatchCreateRequest) -> Option<WatchResponse> {
        self.stream.send(RequestUnion::CreateRequest(request.clone())).await;
        let created = self.stream.remove(RESPONSE_TIMEOUT, |answer| answer.created).await;
        assert!(created.is_some() || self.stream.ended.is_some(), "no response to {request:?}");
        if let Some(created) = created.as_ref().filter(|created| !created.canceled) {
            self.open.insert(created.watch_id);
        }
        created
    }

    pub async fn cancel(&mut self, watch_id: i64) {
        self.stream.send(RequestUnion::CancelRequest(WatchCancelRequest { watch_id })).await;
        let canceled = self.stream.remove(RESPONSE_TIMEOUT, |answer| answer.canceled && answer.watch_id == watch_id).await;
        assert!(canceled.is_some(), "no confirmation that watch {watch_id} is canceled: {:?}", self.stream.ended);
        self.open.remove(&watch_id);
    }

    /// Waits for all events up to `revision`, which must be newer than every watch, and prints them by watch.
    pub async fn events(&mut self, revision: i64) -> String {
        let reached = |answer: &WatchResponse| is_progress(answer) && answer.header.as_ref().is_some_and(|h| h.revision >= revision);
        let began = Instant::now();
        // A stream without a watch has no events, and is sent no progress notification.
        while !self.open.is_empty() && self.stream.ended.is_none() {
            self.stream.send(RequestUnion::ProgressRequest(WatchProgressRequest {})).await;
            if self.stream.remove(PROGRESS_RETRY, reached).await.is_some() {
                break;
            }
            assert!(began.elapsed() < RESPONSE_TIMEOUT, "no progress notification for revision {revision}; open: {:?}", self.open);
        }
        let mut by_watch: BTreeMap<i64, String> = BTreeMap::new();
        for answer in self.stream.seen.drain(..).filter(|answer| !is_progress(answer)) {
            let lines = by_watch.entry(answer.watch_id).or_default();
            if answer.canceled {
                self.open.remove(&answer.watch_id);
                let _ = writeln!(lines, "    {}", render::watch_control(&answer));
            }
            for event in &answer.events {
                let _ = writeln!(lines, "    {}", render::event(event));
            }
        }
        let mut out: String = by_watch.into_iter().map(|(id, lines)| format!("  watch {id}\n{lines}")).collect();
        if let Some(end) = &self.stream.ended {
            let _ = writeln!(out, "  ended: {}", end.as_ref().map_or("cleanly".into(), render::error));
        }
        out
    }
}
