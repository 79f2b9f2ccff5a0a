use std::task::Waker;

use bytes::Bytes;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};

use prost::Message;

use super::events::Batch;
use super::hub::COMMIT_QUEUES;
use super::large_revision::EventSizes;
use super::{LIMITS, PendingStep, Session, WatchHub, WatchLimits, sampling};
use crate::budget::memory::{Buffer, ClientMemory, Queued, Standing, Ticket};
use crate::error::Error;
use crate::proto::etcdserverpb::WatchCreateRequest;
use crate::state::mvcc::model::both::poll;
use crate::state::mvcc::{INLINE_OPS, Store};
use crate::storage::history::HistoryOptions;
use crate::storage::mem::Mem;
use crate::util::sync::lock;

pub(crate) fn furnished(limits: WatchLimits) -> (Arc<Mem>, Arc<Store>, Arc<WatchHub>) {
    let backend = Arc::new(Mem::new());
    let (store, _) = Store::open(backend.clone(), HistoryOptions { cache_bytes: 1, ..HistoryOptions::default() }, &mut |_, _| {}).unwrap();
    let hub = Arc::new(WatchHub::with_limits(store.revision(), limits));
    (backend, Arc::new(store), hub)
}

pub(crate) fn watch(key: String, range_end: &str) -> WatchCreateRequest {
    WatchCreateRequest { key: key.into(), range_end: range_end.to_owned().into(), ..WatchCreateRequest::default() }
}

pub(crate) fn from(start_revision: i64, watch: WatchCreateRequest) -> WatchCreateRequest {
    WatchCreateRequest { start_revision, ..watch }
}

/// Puts keys in one revision, and publishes the commit.
pub(crate) fn put(store: &Store, hub: &WatchHub, keys: impl IntoIterator<Item = String>, value: &Bytes) {
    let mut writer = store.begin();
    for key in keys {
        writer.put(&key.into(), value, 0);
    }
    hub.publish(&writer.finish().unwrap());
    store.history().commit(Bytes::new());
}

/// Puts a key with a value of each size, and then deletes each key in a revision of its own. Returns the first of those revisions.
fn put_and_delete(store: &Store, hub: &WatchHub, sizes: &[usize]) -> i64 {
    let keys: Vec<String> = (0..sizes.len()).map(|number| format!("k{number:03}")).collect();
    for (key, &size) in keys.iter().zip(sizes) {
        put(store, hub, [key.clone()], &Bytes::from(vec![b'x'; size]));
    }

    let first = store.revision() + 1;
    for key in keys {
        let mut writer = store.begin();
        writer.delete(&key.into());
        hub.publish(&writer.finish().unwrap());
        store.history().commit(Bytes::new());
    }
    first
}

#[test]
fn previous_pairs_count_towards_the_size_of_a_response() {
    const LIMIT: usize = 10_000;
    let sizes = [[1000; 25].as_slice(), &[3 * LIMIT], &[1000; 25]].concat();
    for (is_live, fragment) in [(true, false), (true, true), (false, false), (false, true)] {
        let (_, store, hub) = furnished(WatchLimits { response_bytes: LIMIT, ..LIMITS });
        let request = WatchCreateRequest { prev_kv: true, fragment, ..from(sizes.len() as i64 + 2, watch("k".to_owned(), "l")) };
        let mut session = Session::new(hub.clone(), store.clone());
        if is_live {
            session.create(&request);
        }
        let first = put_and_delete(&store, &hub, &sizes);
        if !is_live {
            session.create(&request);
        }
        assert!(poll(&mut session).unwrap().created);

        let mut revisions = Vec::new();
        let mut total = 0;
        while let Some(answer) = poll(&mut session) {
            let bytes: usize = answer.bodies(&store).unwrap().iter().map(Bytes::len).sum();
            assert!(bytes < LIMIT + 1100 || answer.batches.len() == 1, "{} revisions have {bytes} bytes", answer.batches.len());
            revisions.extend(answer.batches.iter().map(|batch| batch.revision));
            assert_eq!(Some(&answer.revision), revisions.last());
            total += bytes;
        }
        assert_eq!(revisions, Vec::from_iter(first..=store.revision()));
        assert!(total > sizes.iter().sum::<usize>(), "previous pairs are missing");
    }
}

#[test]
fn step_reads_few_previous_pairs() {
    const RANGES: usize = 10;
    let (_, store, hub) = furnished(WatchLimits { response_bytes: 5000, queue_bytes: 12_000, ..LIMITS });
    let first = put_and_delete(&store, &hub, &[1000; 100]);
    let mut session = Session::new(hub.clone(), store.clone());
    for number in 0..RANGES {
        session.create(&WatchCreateRequest { prev_kv: true, ..from(first, watch("k".to_owned(), &format!("l{number}"))) });
    }

    let found = session.next_step().unwrap().read(&mut Ticket::default()).unwrap();
    assert_eq!(found.histories.iter().map(|history| history.batches.len()).collect::<Vec<_>>(), [5, 5, 5, 0, 0, 0, 0, 0, 0, 0]);
    assert_eq!(drain(&mut session), (0..RANGES).map(|id| (id as i64, 100)).collect());
}

/// Polls the session until it is idle, and returns the number of events that each watch received.
pub(crate) fn drain(session: &mut Session) -> BTreeMap<i64, usize> {
    let mut counts = BTreeMap::new();
    while let Some(answer) = poll(session) {
        assert!(!answer.canceled, "{}", answer.cancel_reason);
        *counts.entry(answer.watch_id).or_default() += answer.batches.iter().map(|batch| batch.events.len()).sum::<usize>();
    }
    counts
}

/// Large values span many chunks on disk. Only the first chunk of an unwatched value is read, and each step reads only a few such values.
#[test]
fn unwatched_values_are_not_read_in_full() {
    let (backend, store, hub) = furnished(WatchLimits { lookup_entries: 0, ..LIMITS });
    let value = Bytes::from(vec![b'x'; 300_000]);
    for number in 0..100 {
        put(&store, &hub, [format!("k{number}")], &value);
    }
    store.history().sync().unwrap();
    let mut session = Session::new(hub.clone(), store.clone());
    session.create(&from(2, watch("none".to_owned(), "")));
    assert!(poll(&mut session).unwrap().created);
    let before = backend.calls().gets;
    assert!(session.poll_next(&mut Context::from_waker(Waker::noop())).is_pending());
    let one_step = backend.calls().gets - before;
    assert!((1..=20).contains(&one_step), "{one_step} reads in one step");
    assert_eq!(drain(&mut session), BTreeMap::new());
    assert!(session.behind().is_empty());
    let all = backend.calls().gets - before;
    assert!((100..200).contains(&all), "{all} reads in total");
    // A watched value is read in full: 19 chunks.
    session.create(&from(2, watch("k7".to_owned(), "")));
    let before = backend.calls().gets;
    assert_eq!(drain(&mut session), [(1, 1)].into());
    let all = backend.calls().gets - before;
    assert!((119..220).contains(&all), "{all} reads in total");
}

#[test]
fn key_beyond_the_first_chunk_of_its_record_is_replayed() {
    let (_, store, hub) = furnished(WatchLimits { lookup_entries: 0, ..LIMITS });
    let long_key = |last| "k".repeat(40_000) + last;
    for last in ["a", "b", "a"] {
        put(&store, &hub, [long_key(last)], &Bytes::new());
    }
    store.history().sync().unwrap();

    let mut session = Session::new(hub.clone(), store.clone());
    session.create(&from(2, watch(long_key("a"), "")));
    assert_eq!(drain(&mut session), [(0, 2)].into());
}

/// Covers publishing, canceling and creating watches while a step is in flight, and a step that is dropped without running.
#[test]
fn polling_thread_does_not_read_history() {
    let (backend, store, hub) = furnished(LIMITS);
    let value = Bytes::from_static(b"value");
    for number in 0..100 {
        put(&store, &hub, [format!("k{}", number % 10)], &value);
    }
    store.history().sync().unwrap();
    let deferred: Arc<Mutex<Vec<PendingStep>>> = Arc::default();
    let to = deferred.clone();
    let mut session = Session::new(hub.clone(), store.clone()).reading_elsewhere(Arc::new(move |step| lock(&to).push(step)));
    let before = backend.calls().gets;
    session.create(&from(2, watch("k".to_owned(), "l")));
    session.create(&from(2, WatchCreateRequest { watch_id: 7, ..watch("k3".to_owned(), "") }));
    assert_eq!(drain(&mut session), [(0, 0), (7, 0)].into());
    assert_eq!((backend.calls().gets - before, lock(&deferred).len()), (0, 1));
    // While the step is in flight, one watch is recreated with another range, and all watches get new events both before and after the step
    // runs.
    session.cancel(7);
    assert!(poll(&mut session).unwrap().canceled);
    session.create(&from(2, WatchCreateRequest { watch_id: 7, ..watch("k4".to_owned(), "") }));
    put(&store, &hub, ["k3".to_owned(), "k4".to_owned()], &value);
    let step = lock(&deferred).pop().unwrap();
    step.read();
    put(&store, &hub, ["k4".to_owned()], &value);
    let before = backend.calls().gets;
    let mut sum = drain(&mut session);
    assert_eq!(sum, [(0, 102), (7, 0)].into());
    assert_eq!(backend.calls().gets, before);
    loop {
        let Some(step) = lock(&deferred).pop() else { break };
        step.read();
        for (id, events) in drain(&mut session) {
            *sum.entry(id).or_default() += events;
        }
    }
    assert_eq!(sum, [(0, 103), (7, 12)].into());
    assert!(session.behind().is_empty());
    // The server stops: the step is dropped, and the stream ends.
    session.create(&from(2, watch("k5".to_owned(), "")));
    assert!(poll(&mut session).unwrap().created);
    assert_eq!(drain(&mut session), BTreeMap::new());
    lock(&deferred).clear();
    let end = session.poll_next(&mut Context::from_waker(Waker::noop()));
    assert!(matches!(end, Poll::Ready(Err(Error::Stopped))));
}

/// After a snapshot replaces the store, each watch receives every revision once and in order, or is canceled as compacted.
#[test]
fn watches_continue_after_store_is_replaced() {
    let value = Bytes::from_static(b"value");
    let key = |number: i64| [format!("k{}", number % 3)];
    let (_, old, hub) = furnished(LIMITS);
    let (_, new, other) = furnished(LIMITS);
    for number in 0..20 {
        put(&new, &other, key(number), &value);
    }
    new.compact(4).unwrap();
    for number in 0..5 {
        put(&old, &hub, key(number), &value);
    }
    let mut session = Session::new(hub.clone(), old.clone());
    // The watches start at: the current revision, a revision that is compacted in the new store, one that is not compacted, one that exists
    // only in the new store, and a future revision.
    for start in [0, 2, 5, 12, 22] {
        session.create(&from(start, watch("k".to_owned(), "l")));
    }
    for _ in 0..5 {
        assert!(poll(&mut session).unwrap().created);
    }
    for number in 5..10 {
        put(&old, &hub, key(number), &value);
    }
    hub.replace(&new);
    // A session created with the old store still watches the new store.
    let mut later = Session::new(hub.clone(), old);
    later.create(&watch("k".to_owned(), "l"));
    put(&new, &hub, key(20), &value);
    let mut seen: BTreeMap<i64, Vec<i64>> = BTreeMap::new();
    let mut compacted = Vec::new();
    while let Some(answer) = poll(&mut session) {
        if answer.canceled {
            compacted.push((answer.watch_id, answer.compact_revision));
        }
        seen.entry(answer.watch_id).or_default().extend(answer.batches.iter().map(|batch| batch.revision));
    }
    assert_eq!(compacted, [(1, 4)]);
    for (id, first) in [(0, 7), (2, 5), (3, 12), (4, 22)] {
        assert_eq!(seen[&id], (first..=22).collect::<Vec<_>>(), "watch {id}");
    }
    assert_eq!(drain(&mut later), [(0, 1)].into());
    assert!(session.behind().is_empty() && later.behind().is_empty());
}

/// With a large revision and many overlapping ranges, no single step holds the revision's events for all ranges, yet every watch receives
/// the whole revision.
#[test]
fn step_is_bounded_with_overlapping_ranges() {
    const KEYS: usize = 300;
    const RANGES: usize = 20;
    let limits = WatchLimits { catch_up_events: 500, ..LIMITS };
    let (_, store, hub) = furnished(limits);
    put(&store, &hub, ["k".to_owned()], &Bytes::new());
    put(&store, &hub, (0..KEYS).map(|number| format!("k{number:04}")), &Bytes::new());
    put(&store, &hub, ["k1".to_owned()], &Bytes::new());
    let mut session = Session::new(hub.clone(), store.clone());
    for number in 0..RANGES {
        session.create(&from(2, watch(format!("k{number:04}"), "l")));
        // A duplicate watch costs nothing extra.
        session.create(&from(2, watch(format!("k{number:04}"), "l")));
    }
    let found = session.next_step().unwrap().read(&mut Ticket::default()).unwrap();
    let events: usize = found.histories.iter().flat_map(|history| &history.batches).map(|batch| batch.events.len()).sum();
    assert!((KEYS..=500 + KEYS).contains(&events), "{events} events in one step");
    assert_eq!((found.histories.len(), found.nexts.len()), (RANGES, 2 * RANGES));
    let expected = (0..2 * RANGES).map(|id| (id as i64, KEYS - id / 2 + 1));
    assert_eq!(drain(&mut session), expected.collect());
}

#[test]
fn full_step_serves_as_many_overlapping_ranges_as_fit() {
    const KEYS: usize = 10;
    const RANGES: usize = 100;
    let (_, store, hub) = furnished(WatchLimits { catch_up_events: 40 * KEYS, ..LIMITS });
    put(&store, &hub, (0..KEYS).map(|number| format!("k{number}")), &Bytes::new());
    let mut session = Session::new(hub.clone(), store.clone());
    (0..RANGES).for_each(|number| session.create(&from(2, watch("k".to_owned(), &format!("l{number}")))));

    let found = session.next_step().unwrap().read(&mut Ticket::default()).unwrap();
    let served = found.histories.iter().filter(|history| history.cut.is_none()).count();
    assert!((20..=40).contains(&served) && found.events == served * KEYS, "{served} ranges have {} events", found.events);
    assert_eq!(drain(&mut session), (0..RANGES).map(|id| (id as i64, KEYS)).collect());
}

/// A session with memory for two watches of [`create_long`].
fn session_for_two_long_watches() -> (Session, Arc<ClientMemory>) {
    let (_, store, hub) = furnished(LIMITS);
    let memory = Arc::new(ClientMemory::new(5000));
    hub.count_in(memory.clone());
    (Session::new(hub, store).counted(memory.account()), memory)
}

/// Creates a watch with 1000 bytes of keys. Returns the reason why it was refused, if any.
fn create_long(session: &mut Session) -> String {
    session.create(&watch("k".repeat(600), &"l".repeat(400)));
    std::iter::from_fn(|| poll(session)).last().unwrap().cancel_reason
}

#[test]
fn watch_beyond_the_memory_fails_its_stream_instead_of_being_canceled() {
    let (mut session, _) = session_for_two_long_watches();
    assert_eq!([(); 2].map(|()| create_long(&mut session)), ["", ""]);
    session.create(&watch("k".into(), ""));
    let next = session.poll_next(&mut Context::from_waker(Waker::noop()));
    assert!(matches!(next, Poll::Ready(Err(Error::Refused { code: 14, .. }))));
}

/// The number of events that a session delivers without waiting.
fn ready_events(session: &mut Session) -> usize {
    (0..20).filter_map(|_| poll(session)).flat_map(|answer| answer.batches).map(|batch| batch.events.len()).sum()
}

fn large_revision(store: &Store, hub: &WatchHub) {
    put(store, hub, (0..300).map(|number| format!("k{number}")), &Bytes::from(vec![0; 1000]));
}

#[test]
fn large_step_waits_at_no_cost_while_synced_watches_go_on() {
    let (_, store, hub) = furnished(LIMITS);
    let memory = ClientMemory::with_buffers(100_000);
    large_revision(&store, &hub);
    let others = memory.charge(Queued::Reads, 100_000);

    let mut session = Session::new(hub.clone(), store.clone()).counted(memory.account());
    session.create(&from(1, watch("k".into(), "l")));
    session.create(&watch("tick".into(), ""));
    assert_eq!(ready_events(&mut session), 0);
    assert_eq!(memory.waiting(Queued::Reads), 1);
    assert_eq!(memory.used(Queued::Reads), others.bytes());

    put(&store, &hub, ["tick".to_owned()], &Bytes::new());
    assert_eq!(ready_events(&mut session), 1);

    // The step is larger than the whole pool.
    drop(others);
    assert_eq!(ready_events(&mut session), 300);
    assert_eq!(memory.used(Queued::Reads), 0);
}

#[test]
fn events_of_a_step_count_until_they_are_freed() {
    let (_, store, hub) = furnished(LIMITS);
    let memory = Arc::new(ClientMemory::default());
    put(&store, &hub, (0..=INLINE_OPS).map(|number| format!("k{number}")), &Bytes::new());
    let (queue, tasks) = std::sync::mpsc::channel();
    let mut session = Session::new(hub, store).counted(memory.account()).closing_elsewhere(Box::new(move |task| drop(queue.send(task))));

    session.create(&from(1, watch("k".into(), "l")));
    assert_eq!(ready_events(&mut session), INLINE_OPS + 1);
    assert!(memory.total(&[Queued::Reads, Queued::HugeReads]) > 0);
    drop(tasks);
    assert_eq!(memory.total(&[Queued::Reads, Queued::HugeReads]), 0);
}

/// A session for a stream, which encodes on the calling thread.
fn encoding_session(store: &Arc<Store>, hub: &Arc<WatchHub>) -> Session {
    let encoder = |batch: Arc<Batch>, store: Arc<Store>| Box::pin(std::future::ready(batch.prepare(&store, &Default::default()))) as _;
    Session::new(hub.clone(), store.clone()).encoding_elsewhere(Box::new(encoder))
}

/// The encoded events of a session, and the number of large revisions among them.
fn encoded_events(session: &mut Session) -> (Vec<u8>, usize) {
    let mut encoded = Vec::new();
    let mut large_revisions = 0;
    for answer in Vec::from_iter((0..100).filter_map(|_| poll(session))) {
        let Some(mut large) = answer.large_revision(session.store()) else {
            encoded.extend(answer.bodies(session.store()).unwrap().concat());
            continue;
        };
        let mut sizes = EventSizes::default();
        large.clone().measure(&mut sizes, &Default::default()).unwrap();
        let chunks = Vec::from_iter(std::iter::repeat_with(|| large.read(5000).unwrap()).take_while(|chunk| !chunk.is_empty()));
        assert!(chunks.iter().all(|chunk| chunk.len() < 5000 + sizes.largest));
        assert_eq!(chunks.concat().len(), sizes.total);
        encoded.extend(chunks.concat());
        large_revisions += 1;
    }
    (encoded, large_revisions)
}

#[test]
fn large_revision_has_the_bytes_of_a_collected_one() {
    let (_, store, hub) = furnished(WatchLimits { queue_bytes: 20_000, ..LIMITS });
    (0..2).for_each(|_| large_revision(&store, &hub));
    put(&store, &hub, ["k1".to_owned()], &Bytes::new());
    let mut writer = store.begin();
    (0..300).for_each(|number| writer.delete(&format!("k{number}").into()));
    hub.publish(&writer.finish().unwrap());

    for (prev_kv, filters, end, expected) in
        [(false, vec![], "k3", 3), (true, vec![], "k3", 3), (true, vec![0], "k3", 1), (false, vec![], "\0", 3)]
    {
        let mut sessions = [Session::new(hub.clone(), store.clone()), encoding_session(&store, &hub)];
        let [collected, streamed] = sessions.each_mut().map(|session| {
            session.create(&WatchCreateRequest { prev_kv, filters: filters.clone(), ..from(1, watch("k1".into(), end)) });
            encoded_events(session)
        });
        assert_eq!((collected.1, streamed.1), (0, expected));
        assert!(!collected.0.is_empty() && collected.0 == streamed.0);
    }
}

#[test]
fn previous_pairs_without_memory_are_read_while_they_are_sent() {
    let (_, store, hub) = furnished(LIMITS);
    let memory = ClientMemory::with_buffers(10 << 20);
    hub.count_in(memory.clone());
    large_revision(&store, &hub);
    let mut session = encoding_session(&store, &hub);
    session.create(&WatchCreateRequest { prev_kv: true, ..watch("k".into(), "l") });
    large_revision(&store, &hub);
    assert!(poll(&mut session).unwrap().created);

    let _others = memory.charge(Buffer::Events, 10 << 20);
    let mut large = poll(&mut session).unwrap().large_revision(&store).unwrap();
    assert!(large.read(1).unwrap().len() > 2000);

    // No pin holds up a compaction, so the rest of the revision cannot be sent.
    store.compact(store.revision()).unwrap();
    assert!(matches!(large.read(1), Err(Error::Unavailable(_))));
}

#[test]
fn shared_encoding_counts_once_until_it_is_sent() {
    let (_, store, hub) = furnished(LIMITS);
    let memory = Arc::new(ClientMemory::default());
    hub.count_in(memory.clone());
    let mut sessions = [(); 5].map(|()| Session::new(hub.clone(), store.clone()).counted(memory.account()));
    for session in &mut sessions {
        session.create(&watch("k".into(), "l"));
        assert!(poll(session).unwrap().created);
    }

    large_revision(&store, &hub);
    let unsent = sessions.each_mut().map(|session| poll(session).unwrap().bodies(&store).unwrap());
    assert_eq!(memory.used(Buffer::Events), unsent[0][0].len());
    drop(unsent);
    assert_eq!(memory.used(Buffer::Events), 0);
}

#[test]
fn watches_of_the_host_are_not_refused() {
    let (_, store, hub) = furnished(LIMITS);
    hub.count_in(ClientMemory::with_buffers(0));
    assert_eq!(create_long(&mut Session::new(hub, store)), "");
}

#[test]
fn ended_watches_no_longer_count() {
    let (mut session, memory) = session_for_two_long_watches();
    for id in 0..10 {
        assert_eq!(create_long(&mut session), "");
        session.cancel(id - 1);
    }
    drop(session);
    assert_eq!(memory.used(Standing::Idle) + memory.used(Standing::Keys), 0);
}

#[test]
fn queues_of_stalled_streams_are_dropped_when_their_memory_is_used_up() {
    const LIMIT: usize = 100_000;
    const KEYS: usize = 20;
    let (_, store, hub) = furnished(LIMITS);
    let memory = ClientMemory::with_buffers(LIMIT);
    hub.count_in(memory.clone());
    let open = |key: usize| {
        let mut session = Session::new(hub.clone(), store.clone());
        session.create(&watch(key.to_string(), ""));
        session
    };
    let mut stalled: Vec<_> = (0..KEYS).map(open).collect();

    for number in 0..10 * KEYS {
        put(&store, &hub, [(number % KEYS).to_string()], &Bytes::from(vec![0; 1000]));
        assert!(memory.used(Buffer::Events) < LIMIT);
    }
    assert!(hub.figures().slow > 0);
    for session in &mut stalled {
        assert_eq!(drain(session), BTreeMap::from([(0, 10)]));
    }
    assert_eq!(memory.used(Buffer::Events), 0);
}

#[test]
fn event_for_many_streams_counts_once() {
    let (_, store, hub) = furnished(LIMITS);
    hub.count_in(ClientMemory::with_buffers(100_000));
    let mut sessions: Vec<_> = (0..100).map(|_| Session::new(hub.clone(), store.clone())).collect();
    sessions.iter_mut().for_each(|session| session.create(&watch("k".into(), "")));
    put(&store, &hub, ["k".to_owned()], &Bytes::from(vec![0; 10_000]));
    assert_eq!(hub.figures().pending, 100);
}

/// A step encodes the events for each range, so it must not hold a large value for all ranges at once.
#[test]
fn step_holds_large_value_for_few_ranges() {
    const RANGES: usize = 20;
    let (_, store, hub) = furnished(WatchLimits { queue_bytes: 25_000, ..LIMITS });
    put(&store, &hub, ["k9".to_owned()], &Bytes::from(vec![0; 10_000]));
    let mut session = Session::new(hub.clone(), store.clone());
    for number in 0..RANGES {
        session.create(&from(2, watch(format!("k{number:04}"), "l")));
    }
    let found = session.next_step().unwrap().read(&mut Ticket::default()).unwrap();
    assert_eq!(found.histories.iter().map(|history| history.batches.len()).sum::<usize>(), 3);
    assert_eq!(drain(&mut session), (0..RANGES).map(|id| (id as i64, 1)).collect());
}

#[test]
fn matched_events_of_a_commit_are_bounded() {
    const KEYS: usize = 2000;
    const RANGES: usize = 50;
    let limits = WatchLimits { queue_bytes: 10_000, ..LIMITS };
    let (_, store, hub) = furnished(limits);
    let mut session = Session::new(hub.clone(), store.clone());
    for number in 0..RANGES {
        // Distinct overlapping ranges that all end at the same key.
        session.create(&watch(format!("k{number:04}"), "l"));
    }
    // Add a range that matches only a few keys.
    session.create(&watch("k0000".to_owned(), "k0004"));
    let mut writer = store.begin();
    for number in 0..KEYS {
        writer.put(&format!("k{number:04}").into(), &Bytes::from_static(b"value"), 0);
    }
    let committed = writer.finish().unwrap();
    {
        let registry = lock(&hub.registry);
        let shares = registry.match_events(&committed.events, limits);
        assert_eq!(shares.len(), RANGES + 1);
        let kept: usize = shares.iter().map(|share| share.events.len()).sum();
        assert!(kept * committed.events[0].kv.encoded_len() <= limits.queue_bytes * COMMIT_QUEUES, "{kept} events are kept");
        assert_eq!(shares.iter().filter(|share| !share.overflows).count(), 1);
        assert!(registry.match_events(&committed.events, limits).iter().all(|share| share.events.len() <= 4), "a second call matches too");
    }
    hub.publish(&committed);
    let behind = session.behind();
    assert_eq!(behind, (0..RANGES as i64).map(|id| (id, committed.revision)).collect());
}

/// A watch that is canceled or falls behind loses its place in the ready queue, and leaves no entry that would block progress
/// notifications.
#[test]
fn ready_watches_keep_order_when_others_are_removed() {
    let (_, store, hub) = furnished(WatchLimits { response_revisions: 1, ..LIMITS });
    let mut session = Session::new(hub.clone(), store.clone());
    let queue = lock(&hub.registry).sessions.values().next().unwrap().clone();
    let write = |ids: &[i64]| ids.iter().for_each(|id| put(&store, &hub, [format!("k{id}")], &Bytes::new()));
    (0..4).for_each(|id| session.create(&watch(format!("k{id}"), "")));
    write(&[3, 1, 2, 0, 3]);
    // A new watch does not inherit the queue position of an earlier watch with the same id.
    session.cancel(1);
    session.create(&WatchCreateRequest { watch_id: 1, ..watch("k1".to_owned(), "") });
    write(&[1]);
    drop(queue.mark_behind(2, store.revision()));
    assert_eq!(std::iter::from_fn(|| queue.pop()).map(|(id, _)| id).collect::<Vec<_>>(), [3, 0, 1, 3]);
    write(&[0, 0, 3]);
    assert_eq!(queue.pop().map(|(id, _)| id), Some(0));
    for id in [2, 3, 0] {
        assert_eq!(hub.synced_revision(&queue), None);
        session.cancel(id);
    }
    assert_eq!((hub.synced_revision(&queue), hub.figures().pending), (Some(store.revision()), 0));
}

#[test]
fn compaction_hashes_do_not_depend_on_when_the_compactions_run() {
    let hashes = |runs_each_at_once: bool| {
        let (_, store, hub) = furnished(LIMITS);
        (0..20).for_each(|_| put(&store, &hub, ["key".to_owned()], &Bytes::from_static(b"value")));
        for at in [5, 10, 15] {
            store.compact(at).unwrap();
            while (runs_each_at_once || at == 15) && store.compact_step().unwrap().is_some() {}
        }
        store.compaction_hashes().iter().map(|hash| (hash.compacted, hash.hashed, hash.hash)).collect::<Vec<_>>()
    };
    assert_eq!((hashes(false), hashes(true).len()), (hashes(true), 3));
}

/// Each step visits all its watches, so their number must not also multiply the steps.
#[test]
fn many_watches_sync_in_few_steps_although_every_step_is_overtaken() {
    const WATCHES: usize = 2000;
    let (_backend, store, hub) = furnished(LIMITS);
    let value = Bytes::new();
    for first in (0..WATCHES).step_by(100) {
        put(&store, &hub, (first..first + 100).map(|key| format!("other/{key}")), &value);
    }
    let steps: Arc<Mutex<Vec<PendingStep>>> = Arc::default();
    let deferred = steps.clone();
    let mut session = Session::new(hub.clone(), store.clone()).reading_elsewhere(Arc::new(move |step| lock(&deferred).push(step)));
    (0..WATCHES).for_each(|key| session.create(&from(1, watch(key.to_string(), ""))));
    assert_eq!(drain(&mut session).values().sum::<usize>(), 0);
    lock(&steps).pop().unwrap().read();
    put(&store, &hub, ["0".into()], &value);
    assert_eq!(drain(&mut session), [(0, 1)].into());
    assert!(session.behind().is_empty());
}

#[test]
fn watches_beyond_the_limit_of_a_step_take_turns_under_steady_writes() {
    const WATCHES: i64 = 10;
    const ROUNDS: usize = 2 * WATCHES as usize;
    let (_backend, store, hub) = furnished(WatchLimits { step_watches: 4, ..LIMITS });
    let write = || put(&store, &hub, ["key".to_owned()], &Bytes::new());
    write();
    let steps: Arc<Mutex<Vec<PendingStep>>> = Arc::default();
    let deferred = steps.clone();
    let mut session = Session::new(hub.clone(), store.clone()).reading_elsewhere(Arc::new(move |step| lock(&deferred).push(step)));
    (0..WATCHES).for_each(|_| session.create(&from(1, watch("key".to_owned(), ""))));

    // A commit overtakes every step, so no watch ever gets synced.
    let mut received = drain(&mut session);
    for _ in 0..ROUNDS {
        lock(&steps).pop().unwrap().read();
        write();
        let served = drain(&mut session);
        assert!((1..=4).contains(&served.len()), "{served:?}");
        served.into_iter().for_each(|(id, events)| *received.entry(id).or_default() += events);
    }
    assert!(received.values().all(|events| *events > 0), "{received:?}");

    loop {
        let Some(step) = lock(&steps).pop() else { break };
        step.read();
        drain(&mut session).into_iter().for_each(|(id, events)| *received.entry(id).or_default() += events);
    }
    assert_eq!(received, (0..WATCHES).map(|id| (id, ROUNDS + 1)).collect());
}

#[test]
fn round_of_progress_responses_is_queued_in_parts() {
    let (_backend, store, hub) = furnished(WatchLimits { step_watches: 4, ..LIMITS });
    let mut session = Session::new(hub.clone(), store.clone());
    (0..10).for_each(|_| session.create(&WatchCreateRequest { progress_notify: true, ..watch("key".to_owned(), "") }));
    drain(&mut session);

    session.notify_progress();
    assert_eq!(session.backlog(), 4);
    assert_eq!(Vec::from_iter(std::iter::from_fn(|| poll(&mut session)).map(|answer| answer.watch_id)), Vec::from_iter(0..10));
}

#[test]
fn many_events_are_freed_by_a_task_and_few_at_once() {
    for (keys, expected_tasks) in [(INLINE_OPS, 0), (INLINE_OPS + 1, 1)] {
        let (_backend, store, hub) = furnished(LIMITS);
        put(&store, &hub, (0..keys).map(|key| format!("k{key}")), &Bytes::new());
        let tasks = Arc::new(Mutex::new(Vec::new()));
        let spawned = tasks.clone();
        let mut session = Session::new(hub, store).closing_elsewhere(Box::new(move |task| lock(&spawned).push(task)));
        session.create(&from(1, watch("k".to_owned(), "l")));

        assert!(poll(&mut session).unwrap().created);
        let batch = Arc::downgrade(&poll(&mut session).unwrap().batches[0]);
        assert!(poll(&mut session).is_none());
        assert_eq!((lock(&tasks).len(), batch.strong_count()), (expected_tasks, expected_tasks));
    }
}

#[test]
fn step_of_a_dropped_session_ends() {
    let (_backend, store, hub) = furnished(LIMITS);
    put(&store, &hub, ["key".to_owned()], &Bytes::new());
    let mut session = Session::new(hub, store);
    session.create(&from(1, watch("key".to_owned(), "")));
    assert!(session.next_step().unwrap().read(&mut Ticket::default()).is_ok());

    let step = session.next_step().unwrap();
    drop(session);
    assert!(matches!(step.read(&mut Ticket::default()), Err(Error::Stopped)));
}

#[test]
fn load_of_a_replay_includes_its_previous_pairs() {
    let (_backend, store, hub) = furnished(LIMITS);
    let first = put_and_delete(&store, &hub, &[1000]);
    let mut session = Session::new(hub, store);
    session.create(&WatchCreateRequest { prev_kv: true, ..from(first, watch("k".to_owned(), "l")) });

    let found = session.next_step().unwrap().read(&mut Ticket::default()).unwrap();
    let sent_bytes = |prev_kv| sampling::load_of(&found.histories[0].batches, prev_kv).sent_bytes;
    assert!(sent_bytes(true) > 1000 && sent_bytes(false) < 100);
}
