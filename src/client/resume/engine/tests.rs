use std::time::Duration;

use super::responses::INBOX_BYTES_MAX;
use super::*;
use crate::client::resume::SeenHistory;
use crate::proto::etcdserverpb::{ResponseHeader, WatchResponse};
use crate::proto::mvccpb::Event;
use crate::proto::{EncodedKv, KeyValue};
use crate::state::mvcc::watch::NO_WATCH;

/// An engine, and the server's side of its stream.
struct Stream {
    engine: Engine,
    now: Instant,
    /// The create requests that were not confirmed yet.
    creations: VecDeque<WatchCreateRequest>,
    /// The server's ID for each key.
    ids: BTreeMap<Bytes, i64>,
}

fn header(revision: i64) -> Option<ResponseHeader> {
    Some(ResponseHeader { revision, ..ResponseHeader::default() })
}

impl Stream {
    fn new() -> Stream {
        Stream { engine: Engine::default(), now: Instant::now(), creations: VecDeque::new(), ids: BTreeMap::new() }
    }

    fn add(&mut self, key: &str, start: i64) -> WatchId {
        self.engine.add(Cursor::new(WatchCreateRequest::key(key).with_start_revision(start), SeenHistory::default()), false)
    }

    /// Adds a watch of current changes, and confirms it.
    fn open(&mut self, key: &str, revision: i64) -> WatchId {
        let id = self.add(key, 0);
        assert_eq!(self.requests(), format!("{key}@0"));
        self.confirm(revision);
        id
    }

    /// Takes the engine's requests: `a@5` creates a watch, `-a` cancels it, and `?` requests progress.
    fn requests(&mut self) -> String {
        let mut words = Vec::new();
        while let Some(request) = self.engine.next_request(self.now) {
            words.push(match request {
                RequestUnion::CreateRequest(create) => {
                    self.creations.push_back(create.clone());
                    format!("{}@{}", create.key.escape_ascii(), create.start_revision)
                }
                RequestUnion::CancelRequest(cancel) => {
                    format!("-{}", self.ids.iter().find(|(_, id)| **id == cancel.watch_id).unwrap().0.escape_ascii())
                }
                RequestUnion::ProgressRequest(_) => "?".into(),
            });
        }
        words.join(" ")
    }

    /// Confirms all create requests.
    fn confirm(&mut self, revision: i64) {
        while let Some(WatchCreateRequest { key, watch_id, .. }) = self.creations.pop_front() {
            self.ids.insert(key, watch_id);
            self.engine.receive(WatchResponse { header: header(revision), watch_id, created: true, ..WatchResponse::default() });
        }
    }

    fn refuse(&mut self, reason: &str) -> Reaction {
        self.creations.pop_front().unwrap();
        let cancel_reason = reason.into();
        self.engine.receive(WatchResponse { watch_id: NO_WATCH, created: true, canceled: true, cancel_reason, ..WatchResponse::default() })
    }

    fn respond(&mut self, key: &str, response: WatchResponse) -> Reaction {
        self.engine.receive(WatchResponse { watch_id: self.ids[key.as_bytes()], ..response })
    }

    fn put(&mut self, key: &str, revision: i64) -> Reaction {
        self.respond(key, events(key, revision, 1))
    }

    fn compact(&mut self, key: &str, compact_revision: i64) {
        self.respond(key, WatchResponse { canceled: true, compact_revision, ..WatchResponse::default() });
    }

    fn progress(&mut self, revision: i64) {
        self.engine.receive(WatchResponse { header: header(revision), watch_id: NO_WATCH, ..WatchResponse::default() });
    }

    /// Finishes all checks, and returns the number of watches in each.
    fn check(&mut self, divergence: Result<Option<i64>>) -> Vec<usize> {
        let checks: Vec<_> = std::iter::from_fn(|| self.engine.next_check()).map(|(ids, _)| ids).collect();
        checks.iter().for_each(|ids| self.engine.finish_check(ids.clone(), divergence.clone()));
        checks.iter().map(Vec::len).collect()
    }

    fn restart(&mut self) {
        self.creations.clear();
        self.engine.restart();
    }

    /// Takes a watch's messages.
    fn read(&mut self, id: WatchId) -> String {
        let mut words = Vec::new();
        while let Poll::Ready(message) = self.engine.poll_next(id, Waker::noop()) {
            words.push(match message {
                Ok(WatchMessage::Events(events)) => events.iter().map(|event| format!("put:{}", event.kv.mod_revision)).collect(),
                Ok(WatchMessage::Progress { revision }) => format!("progress:{revision}"),
                Ok(WatchMessage::Compacted { revision }) => format!("compacted:{revision}"),
                Err(err) => format!("{:?}", err.kind()),
            });
        }
        words.join(" ")
    }
}

fn events(key: &str, revision: i64, value_bytes: usize) -> WatchResponse {
    let kv = KeyValue { key: key.to_owned().into(), mod_revision: revision, value: vec![0; value_bytes].into(), ..KeyValue::default() };
    let event = Event { kv: Some(EncodedKv::encode(&kv)), ..Event::default() };
    WatchResponse { header: header(revision), events: vec![event], ..WatchResponse::default() }
}

#[test]
fn watches_resume_together_after_one_check() {
    let mut stream = Stream::new();
    let [a, b, c] = ["a", "b", "c"].map(|key| stream.open(key, 10));
    stream.put("a", 11);
    stream.put("b", 12);
    stream.restart();
    assert_eq!(stream.requests(), "");
    assert_eq!(stream.check(Ok(None)), [3]);
    assert_eq!(stream.requests(), "a@12");
    stream.confirm(20);
    assert_eq!(stream.requests(), "b@13 c@11");
    stream.confirm(20);
    stream.put("a", 15);
    assert_eq!([a, b, c].map(|id| stream.read(id)), ["put:11 put:15", "put:12", ""]);
}

#[test]
fn watch_after_a_read_keeps_its_own_check() {
    let mut stream = Stream::new();
    stream.open("a", 10);
    stream.open("b", 10);
    let request = WatchCreateRequest::key("c").with_start_revision(11);
    let seen = SeenHistory::of_read(&request, 10, None);
    stream.engine.add(Cursor::new(request, seen), false);
    assert_eq!(stream.check(Ok(None)), [1]);
    assert_eq!(stream.requests(), "c@11");
    stream.confirm(10);
    stream.restart();
    assert_eq!(stream.check(Ok(None)), [2, 1]);
}

#[test]
fn server_that_chooses_its_own_ids_gets_one_creation_at_a_time() {
    let mut stream = Stream::new();
    let watches = ["a", "b", "c"].map(|key| stream.add(key, 0));
    for (id, key) in (0..).zip(["a", "b", "c"]) {
        assert_eq!(stream.requests(), format!("{key}@0"));
        stream.creations[0].watch_id = id;
        stream.confirm(10);
    }
    stream.put("b", 11);
    assert_eq!(watches.map(|id| stream.read(id)), ["", "put:11", ""]);
}

#[test]
fn restore_ends_only_the_watches_that_have_seen_the_old_history() {
    let mut stream = Stream::new();
    let [a, b] = ["a", "b"].map(|key| stream.open(key, 10));
    stream.restart();
    let listed =
        stream.engine.add(Cursor::new(WatchCreateRequest::key("c").with_start_revision(8), SeenHistory::of_listing(7, None)), false);
    while let Some((ids, _)) = stream.engine.next_check() {
        let is_old = ids != [listed];
        stream.engine.finish_check(ids, Ok(is_old.then_some(7)));
    }
    assert_eq!([a, b, listed].map(|id| stream.read(id)), ["compacted:7", "compacted:7", ""]);
    assert_eq!(stream.requests(), "c@1");
}

#[test]
fn new_event_at_a_revision_that_had_none_is_a_restore() {
    let mut stream = Stream::new();
    let a = stream.open("a", 10);
    stream.engine.refresh(20);
    assert_eq!(stream.requests(), "?");
    stream.progress(20);
    stream.restart();
    stream.check(Ok(None));
    assert_eq!(stream.requests(), "a@11");
    stream.confirm(25);
    assert!(matches!(stream.put("a", 15), Reaction::Diverged(15)));
    assert_eq!(stream.read(a), "compacted:15");
}

#[test]
fn compaction_ends_a_watch_only_if_it_needs_that_history() {
    let mut stream = Stream::new();
    let refreshed = stream.open("a", 10);
    stream.engine.refresh(20);
    stream.requests();
    stream.progress(20);
    let old = stream.add("b", 5);
    stream.requests();
    stream.confirm(20);
    stream.compact("a", 18);
    stream.compact("b", 18);
    assert_eq!(stream.check(Ok(None)), [1]);
    // etcd reports no progress while a compacted watch is on the stream.
    assert_eq!(stream.requests(), "-a -b a@18");
    assert_eq!([refreshed, old].map(|id| stream.read(id)), ["", "compacted:18"]);
}

#[test]
fn fragment_is_delivered_once_after_a_failure() {
    let mut stream = Stream::new();
    let a = stream.open("a", 10);
    stream.respond("a", WatchResponse { fragment: true, ..events("a", 11, 1) });
    stream.restart();
    stream.check(Ok(None));
    assert_eq!(stream.requests(), "a@11");
    stream.confirm(11);
    stream.put("a", 11);
    assert_eq!(stream.read(a), "put:11");
}

#[test]
fn unread_watch_is_paused_and_misses_nothing() {
    for is_restarted in [false, true] {
        let mut stream = Stream::new();
        let [unread, other] = ["a", "b"].map(|key| stream.open(key, 10));
        for revision in 11..=14 {
            stream.respond("a", events("a", revision, INBOX_BYTES_MAX));
        }
        stream.put("b", 15);
        assert_eq!(stream.requests(), "-a");
        assert_eq!(stream.read(other), "put:15");
        stream.engine.remove(other);
        stream.requests();
        if is_restarted {
            stream.restart();
        }
        assert_eq!(stream.read(unread), "put:11 put:12");
        assert_eq!(stream.check(Ok(None)).len(), usize::from(is_restarted));
        assert_eq!(stream.requests(), "a@13");
        assert_eq!(stream.engine.unread.bytes(), 0);
    }
}

#[test]
fn watch_that_is_dropped_during_its_creation_is_cancelled() {
    let mut stream = Stream::new();
    let a = stream.add("a", 0);
    stream.requests();
    stream.engine.remove(a);
    stream.confirm(10);
    assert_eq!(stream.requests(), "-a");
    assert!(!stream.engine.is_active());
}

#[test]
fn progress_is_requested_until_it_arrives_and_goes_to_those_who_asked() {
    let mut stream = Stream::new();
    let [a, b, c] = ["a", "b", "c"].map(|key| stream.open(key, 10));
    stream.engine.request_progress(a);
    assert_eq!(stream.requests(), "?");
    stream.now = stream.engine.deadline().unwrap();
    assert_eq!(stream.requests(), "?");
    // The request in flight may precede this caller's writes.
    stream.engine.request_progress(b);
    assert_eq!(stream.requests(), "");
    stream.progress(12);
    assert_eq!(stream.requests(), "?");
    stream.progress(13);
    assert_eq!([a, b, c].map(|id| stream.read(id)), ["progress:12", "progress:13", ""]);
    stream.now += Duration::from_secs(60);
    assert_eq!(stream.requests(), "");
}

#[test]
fn earlier_progress_does_not_advance_a_watch_that_is_catching_up() {
    let mut stream = Stream::new();
    stream.open("a", 10);
    stream.engine.refresh(10);
    assert_eq!(stream.requests(), "?");
    let late = stream.add("b", 5);
    stream.requests();
    stream.confirm(10);
    stream.progress(10);
    assert_eq!(stream.engine.remove(late).1.unwrap().next(), 5);
}

#[test]
fn watch_that_starts_in_the_future_does_not_block_progress() {
    for (revision, expected) in [(10, ""), (11, "-b b@11")] {
        let mut stream = Stream::new();
        let a = stream.open("a", 10);
        stream.add("b", 11);
        assert_eq!(stream.requests(), "b@11");
        stream.confirm(10);
        stream.engine.request_progress(a);
        assert_eq!(stream.requests(), "-b b@0 ?");
        // A write in between must not be skipped.
        stream.confirm(revision);
        assert_eq!(stream.requests(), expected);
    }
}

#[test]
fn refusals_are_classified_and_affect_one_watch() {
    for (reason, expected) in [
        ("mvcc: watcher range is empty", "Other"),
        ("etcdserver: mvcc: required revision is a future revision", "FutureRevision"),
        ("etcdserver: permission denied", ""),
        ("rpc error: code = PermissionDenied desc = etcdserver: permission denied", ""),
    ] {
        let mut stream = Stream::new();
        stream.open("a", 10);
        let [refused, accepted] = ["b", "c"].map(|key| stream.add(key, 0));
        stream.requests();
        let is_unauthorized = matches!(stream.refuse(reason), Reaction::Unauthorized { watch, rejections: 1, .. } if watch == refused);
        assert_eq!(is_unauthorized, expected.is_empty(), "{reason}");
        assert_eq!(stream.read(refused), expected);
        stream.confirm(10);
        assert_eq!(stream.engine.poll_start(accepted, Waker::noop()), Poll::Ready(Some(11)));
    }
}

#[test]
fn later_cancellations_are_classified() {
    for (reason, expected) in [("etcdserver: corrupt cluster", "Corrupt"), ("the server has had enough", "Other"), ("", "Other")] {
        let mut stream = Stream::new();
        let a = stream.open("a", 10);
        stream.respond("a", WatchResponse { canceled: true, cancel_reason: reason.into(), ..WatchResponse::default() });
        assert_eq!(stream.read(a), expected);
    }
}

#[test]
fn lost_permission_is_traced_to_its_watch() {
    let mut stream = Stream::new();
    let watches = ["a", "b"].map(|key| stream.open(key, 10));
    stream.restart();
    assert_eq!(stream.check(Err(ApplyError::PermissionDenied.into())), [2]);
    for result in [Ok(None), Err(ApplyError::PermissionDenied.into())] {
        let (ids, _) = stream.engine.next_check().unwrap();
        stream.engine.finish_check(ids, result);
    }
    assert_eq!(watches.map(|id| stream.read(id)), ["", "PermissionDenied"]);
}

#[test]
fn oversized_request_ends_only_its_own_watch() {
    let mut stream = Stream::new();
    let watches = [stream.open("a", 10), stream.add("a very long key", 0), stream.add("b", 0)];
    stream.requests();
    assert!(stream.engine.end_culprit(&ApplyError::RequestTooLarge.into()));
    assert_eq!(watches.map(|id| stream.read(id)), ["", "InvalidRequest", ""]);
    stream.engine.fail(&ApplyError::Corrupt.into());
    assert_eq!(watches.map(|id| stream.read(id)), ["Corrupt", "", "Corrupt"]);
}
