//! Tests of the store: golden scripts for requests (`tests/scripts/txn`) and watches (`tests/scripts/watch`), a comparison with the
//! [model], and watches during concurrent writes. The README.txt in each script directory describes the commands.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::sync::atomic::{AtomicBool, Ordering};

use proptest::prelude::*;

use self::commands::*;
use super::model::both::{collect, poll};
use super::range::{HOLD_BYTES, RangeScan};
use super::usage::UsageScan;
use super::watch::{Batch, Session, WatchHub, WatchLimits};
use super::*;
use crate::proto::diagnostics::UsageRequest;
use crate::proto::etcdserverpb::request_op::Request;
use crate::proto::etcdserverpb::response_op::Response;
use crate::proto::etcdserverpb::{Compare, RangeRequest, RangeResponse, RequestOp, TxnRequest, WatchCreateRequest};
use crate::storage::mem::Mem;

mod commands;
mod costs;
mod interleavings;
mod read_txns;
mod steps;

/// Nested Txns multiply the number of index walks. Without a bound, a one-megabyte request could stall all members for minutes.
#[test]
fn walks_at_old_revisions_are_counted() {
    let store = open(&Arc::new(Mem::new()));
    for key in ["a", "b", "c", "d", "e"] {
        let mut writer = store.begin();
        writer.put(&key.into(), &"x".into(), 0);
        writer.finish().unwrap();
    }
    let range = |revision, range_end: &'static str| RequestOp {
        request: Some(Request::RequestRange(RangeRequest {
            key: "b".into(),
            range_end: range_end.into(),
            revision,
            count_only: true,
            ..RangeRequest::default()
        })),
    };
    let inner = TxnRequest { success: vec![range(3, "d"), range(3, "")], failure: vec![range(3, "\0")], ..TxnRequest::default() };
    let nested = RequestOp { request: Some(Request::RequestTxn(inner)) };
    let txn = TxnRequest { success: vec![range(0, "\0"), nested.clone(), nested], ..TxnRequest::default() };
    // Each of the two nested Txns visits b and c, and then b to e.
    assert_eq!((txn::subtract_walks(&txn, &store, 12), txn::subtract_walks(&txn, &store, 11)), (Some(0), None));
}

#[test]
fn impossible_record_or_compaction_mark_is_refused_at_open() {
    let encoded = |create_revision, mod_revision, version| {
        Bytes::from(KeyValue { key: "a".into(), create_revision, mod_revision, version, ..KeyValue::default() }.encode_to_vec())
    };
    for (bytes, expected) in [
        (encoded(2, 3, 1), "record 2.0: invalid metadata"),
        (encoded(0, 2, 1), "record 2.0: invalid metadata"),
        (encoded(3, 2, 1), "record 2.0: invalid metadata"),
        (encoded(2, 2, 0), "record 2.0: invalid metadata"),
        (encoded(2, 2, 1), "the compaction mark is not 8 bytes long"),
    ] {
        let mem = Arc::new(Mem::new());
        let (history, _) = History::open(mem.clone(), HistoryOptions::default(), &mut |_, _| Ok(())).unwrap();
        history.append(Revision { main: 2, sub: 0 }, Record { bytes, tombstone: false });
        history.put_meta(META_COMPACTED, Some(Bytes::from_static(b"short")));
        history.commit(Bytes::from_static(b"applied"));
        history.sync().unwrap();

        let error = Store::open(mem, HistoryOptions::default(), &mut |_, _| {}).err().unwrap();
        assert!(matches!(&error, Error::Corrupt { what, .. } if what.contains(expected)), "{error}");
    }
}

#[test]
fn txn_from_the_log_of_etcd_deletes_keys() {
    let store = open(&Arc::new(Mem::new()));
    let mut writer = store.begin();
    for key in ["a", "b", "c"] {
        writer.put(&key.into(), &"x".into(), 0);
    }
    writer.finish().unwrap();

    let delete = crate::proto::etcdserverpb::DeleteRangeRequest { key: "a".into(), range_end: "c".into(), prev_kv: true };
    let request = TxnRequest { success: vec![RequestOp { request: Some(Request::RequestDeleteRange(delete)) }], ..TxnRequest::default() };
    let mut writer = store.begin();
    txn::unanswered_txn(&mut writer, &request, &|_| false).unwrap();
    writer.finish().unwrap();
    assert_eq!(store.revision(), 3);
    assert_eq!(store.state().index.live(), 1);
}

// ---- Executing commands

const LIMITS: WatchLimits = WatchLimits {
    queue_bytes: 1 << 20,
    response_revisions: 1000,
    response_bytes: 1 << 20,
    fragment_bytes: 1 << 20,
    catch_up_records: 1000,
    catch_up_bytes: 1 << 20,
    catch_up_events: 1000,
    // The scripts show the steps of a scan.
    lookup_entries: 0,
    step_watches: 1000,
};

/// The state of a script: a store, a set of lease ids, and streams of watches by name.
struct Script {
    mem: Arc<Mem>,
    store: Arc<Store>,
    hub: Arc<WatchHub>,
    streams: BTreeMap<String, Session>,
    leases: BTreeMap<i64, BTreeSet<Bytes>>,
    /// The batches and the encoded events of the polled responses, by revision; kept so that their addresses stay unique.
    polled: BTreeMap<i64, Vec<(Arc<Batch>, Bytes)>>,
}

fn open(mem: &Arc<Mem>) -> Arc<Store> {
    Arc::new(Store::open(mem.clone(), HistoryOptions::default(), &mut |_, _| {}).unwrap().0)
}

impl Script {
    fn new() -> Self {
        let mem = Arc::new(Mem::new());
        let store = open(&mem);
        let hub = Arc::new(WatchHub::with_limits(store.revision(), LIMITS));
        Script { mem, store, hub, streams: BTreeMap::new(), leases: BTreeMap::new(), polled: BTreeMap::new() }
    }

    fn stream(&mut self, name: &str) -> &mut Session {
        let hub = &self.hub;
        let store = &self.store;
        self.streams.entry(name.to_owned()).or_insert_with(|| Session::new(hub.clone(), store.clone()))
    }

    /// Executes a request that writes, and prints which leases it changed.
    fn write<T>(
        &mut self,
        request: impl FnOnce(&mut Writer<'_>, &dyn Fn(i64) -> bool) -> Result<T>,
        show: impl Fn(&T) -> Vec<String>,
    ) -> Vec<String> {
        let store = self.store.clone();
        let mut writer = store.begin();
        let response = match request(&mut writer, &|id| self.leases.contains_key(&id)) {
            Ok(response) => response,
            Err(Error::Apply(refused)) => return vec![format!("refused: {refused}")],
            Err(fault) => panic!("{fault}"),
        };
        let mut lines = show(&response);
        let Some(committed) = writer.finish() else { return lines };
        for (key, left, joined) in &committed.leases {
            if let Some(keys) = self.leases.get_mut(left) {
                keys.remove(key);
                lines.push(format!("lease {left} loses {}", key.escape_ascii()));
            }
            if let Some(keys) = self.leases.get_mut(joined) {
                keys.insert(key.clone());
                lines.push(format!("lease {joined} gets {}", key.escape_ascii()));
            }
        }
        self.hub.publish(&committed);
        lines
    }

    fn get(&self, get: &RangeRequest) -> Result<RangeResponse, ApplyError> {
        range::check(get)?;
        let pin = self.store.pin(get.revision)?;
        let found = RangeScan::new(get, pin.at(), HOLD_BYTES).start(&self.store).unwrap_or_else(|scan| scan.run(&pin)).unwrap();
        Ok(collect(found, &pin, get.keys_only, HOLD_BYTES))
    }

    fn history(&self) -> Vec<String> {
        let mut lines = Vec::new();
        let all = Revision::default()..Revision { main: i64::MAX, sub: 0 };
        let scanned = self.store.history().scan(all.start, all.end, &mut |Revision { main, sub }, record| {
            let kv = EncodedKv::from_encoded(record.bytes.clone());
            let key = kv.decode().unwrap().key;
            lines.push(format!(
                "{main}.{sub} {}",
                if record.tombstone { format!("delete {}", show(&key)) } else { format!("put {}", show_kv(&kv)) }
            ));
            Ok(true)
        });
        scanned.unwrap();
        lines
    }

    fn run(&mut self, command: &[&str]) -> Vec<String> {
        let mut words = Words::new(command);
        let stream = if words.take("on") { words.next() } else { "A" };
        let refused = |err: ApplyError| vec![format!("refused: {err}")];
        match words.next() {
            "put" => {
                let put = parse_put(&mut words);
                match txn::check_put(&put) {
                    Ok(()) => self.write(|writer, leases| txn::put(writer, &put, leases), show_put),
                    Err(err) => refused(err),
                }
            }
            "delete" => {
                let delete = parse_delete(&mut words);
                match txn::check_delete(&delete) {
                    Ok(()) => self.write(|writer, _| txn::delete_range(writer, &delete), show_delete),
                    Err(err) => refused(err),
                }
            }
            "txn" => {
                let txn = parse_txn(&mut words);
                assert_eq!(words.0.next(), None, "unexpected words after the txn");
                match txn::check_txn(&txn, 8) {
                    Ok(()) => self.write(|writer, leases| txn::txn(writer, &txn, leases), show_txn),
                    Err(err) => refused(err),
                }
            }
            "get" => match self.get(&parse_get(&mut words)) {
                Ok(response) => show_get(&response),
                Err(err) => refused(err),
            },
            "compact" => match self.store.compact(number(words.next())) {
                Ok(()) => {
                    while self.store.compact_step().unwrap().is_some() {}
                    Vec::new()
                }
                Err(err) => refused(err),
            },
            "lease" => {
                self.leases.insert(number(words.next()), BTreeSet::new());
                Vec::new()
            }
            "revoke" => {
                let keys = self.leases.remove(&number(words.next())).unwrap();
                self.write(
                    |writer, _| {
                        let _: () = keys.iter().for_each(|key| writer.delete(key));
                        Ok(())
                    },
                    |()| vec![format!("deleted {}", keys.len())],
                )
            }
            "history" => self.history(),
            "revision" => {
                let (newest, compacted) = self.store.revisions();
                vec![format!(
                    "revision {newest}, {}",
                    if compacted < 0 { "never compacted".into() } else { format!("compacted at {compacted}") }
                )]
            }
            "restart" => {
                self.store.history().commit(Bytes::new());
                self.store.history().sync().unwrap();
                self.streams.clear();
                self.store = open(&self.mem);
                self.hub = Arc::new(WatchHub::with_limits(self.store.revision(), LIMITS));
                Vec::new()
            }
            "limits" => {
                let mut limits = LIMITS;
                for option in words.options() {
                    let (name, value) = option.split_once('=').unwrap();
                    *match name {
                        "queue-bytes" => &mut limits.queue_bytes,
                        "response-revisions" => &mut limits.response_revisions,
                        "response-bytes" => &mut limits.response_bytes,
                        "fragment-bytes" => &mut limits.fragment_bytes,
                        "records-read" => &mut limits.catch_up_records,
                        "bytes-read" => &mut limits.catch_up_bytes,
                        "events-read" => &mut limits.catch_up_events,
                        other => panic!("unknown limit {other}"),
                    } = value.parse().unwrap();
                }
                self.streams.clear();
                self.hub = Arc::new(WatchHub::with_limits(self.store.revision(), limits));
                Vec::new()
            }
            "watch" => {
                let watch = parse_watch(&mut words);
                self.stream(stream).create(&watch);
                Vec::new()
            }
            "cancel" => {
                let id = number(words.next());
                self.stream(stream).cancel(id);
                Vec::new()
            }
            "progress" => {
                self.stream(stream).progress();
                Vec::new()
            }
            "tick" => {
                self.stream(stream).notify_progress();
                Vec::new()
            }
            "poll" => self.poll(stream, words.take("all")),
            "behind" => {
                let behind = self.stream(stream).behind();
                let lines: Vec<String> = behind.iter().map(|(id, next)| format!("watch {id} reads on from revision {next}")).collect();
                if lines.is_empty() { vec!["all are synced".to_owned()] } else { lines }
            }
            "close" => {
                self.streams.remove(stream).unwrap();
                Vec::new()
            }
            "watches" => vec![format!("{} open", self.hub.figures().watches)],
            "shared" => {
                let polled = std::mem::take(&mut self.polled);
                let line = |(revision, parts): (i64, Vec<(Arc<Batch>, Bytes)>)| {
                    let batches: BTreeSet<_> = parts.iter().map(|(batch, _)| Arc::as_ptr(batch)).collect();
                    let encodings: BTreeSet<_> = parts.iter().map(|(_, bytes)| bytes.as_ptr()).collect();
                    format!("revision {revision}: answers {}, batches {}, encodings {}", parts.len(), batches.len(), encodings.len())
                };
                polled.into_iter().map(line).collect()
            }
            other => panic!("unknown command {other}"),
        }
    }

    fn poll(&mut self, stream: &str, all: bool) -> Vec<String> {
        let store = self.store.clone();
        let mut lines = Vec::new();
        while let Some(answer) = poll(self.stream(stream)) {
            lines.extend(show_answer(&answer, &store));
            for (batch, body) in answer.batches.iter().zip(answer.bodies(&store).unwrap()) {
                self.polled.entry(batch.revision).or_default().push((batch.clone(), body));
            }
            if !all {
                return lines;
            }
        }
        if lines.is_empty() { vec!["nothing".to_owned()] } else { lines }
    }

    fn check(&self) {
        self.store.check().unwrap();
        let leased = self.leases.iter().flat_map(|(id, keys)| keys.iter().map(|key| (key.clone(), *id)));
        assert_eq!(self.store.attached().into_iter().collect::<BTreeMap<_, _>>(), leased.collect());
    }
}

fn run_scripts(area: &str) {
    crate::util::golden::run_scripts(area, |_| {
        let mut script = Script::new();
        move |command: &[&str]| {
            let lines = script.run(command);
            script.check();
            lines.into_iter().fold(String::new(), |mut out, line| {
                writeln!(out, "{line}").unwrap();
                out
            })
        }
    });
}

#[test]
fn txn_scripts() {
    run_scripts("txn");
}

#[test]
fn watch_scripts() {
    run_scripts("watch");
}

// ---- Compaction in steps

fn put_many(store: &Store, times: usize) {
    for number in 0..times {
        let mut writer = store.begin();
        writer.put(&Bytes::from_static(b"key"), &format!("{number:060}").into(), 0);
        writer.finish().unwrap();
        store.history().commit(Bytes::new());
    }
}

/// A Txn may delete a key and put it again. A compaction at that revision removes the tombstone too.
#[test]
fn usage_omits_the_records_that_a_compaction_has_yet_to_remove() {
    let store = filled(1);
    let key = Bytes::from_static(b"k000000");
    let mut writer = store.begin();
    writer.delete(&key);
    writer.put(&key, &Bytes::new(), 0);
    writer.finish().unwrap();
    store.compact(store.revision()).unwrap();
    store.history().commit(Bytes::new());

    let mut scan = UsageScan::new(&store, UsageRequest { depth: 1, ..UsageRequest::default() });
    let usage = scan.step().unwrap().unwrap();
    let total = usage.total.unwrap();
    assert_eq!((total.keys, total.history_revisions, usage.compactable_bytes), (1, 0, 0));
}

/// Even the superseded records of a single key are marked a few at a time; after a crash the store finds the unmarked records again.
#[test]
fn one_key_with_many_revisions_is_compacted_in_steps() {
    let mem = Arc::new(Mem::new());
    let mut store = open(&mem);
    put_many(&store, 100);
    // The key is finally deleted, and must not reappear when only some of its revisions are marked.
    let mut writer = store.begin();
    writer.delete(&Bytes::from_static(b"key"));
    writer.finish().unwrap();
    let mut writer = store.begin();
    writer.put(&Bytes::from_static(b"other"), &Bytes::new(), 0);
    writer.finish().unwrap();
    store.history().commit(Bytes::new());
    store.compact(store.revision()).unwrap();
    store.history().commit(Bytes::new());
    store.history().sync().unwrap();
    for restart in [true, false] {
        let mut removed = 0;
        while let Some(now) = store.compact_step().unwrap() {
            assert!(now <= STEP_KEYS, "{now} records in one step");
            removed += now;
            store.check().unwrap();
            store.history().write_out().unwrap();
            if restart && removed > 50 {
                break;
            }
        }
        assert_eq!(store.compaction_done() < store.revisions().1, restart);
        if restart {
            mem.crash(mem.unsynced() / 2);
            store = open(&mem);
            assert!(store.compaction_done() < store.revisions().1);
            store.check().unwrap();
            assert_eq!((store.keys(), store.get(b"key", 0).unwrap().is_some()), (1, false));
        }
    }
    assert_eq!((store.history().stats().live_records, store.history().pending_dead_records()), (1, 0));
}

/// A reader that pins an old revision on one member must not prevent comparing that member's hash with the hashes of the other members.
#[test]
fn pin_does_not_change_compaction_hash() {
    let hashes = |is_pinned: bool| {
        let store = open(&Arc::new(Mem::new()));
        put_many(&store, 20);
        let pin = is_pinned.then(|| store.pin(10).unwrap());
        store.compact(store.revision()).unwrap();
        while store.compact_step().unwrap().is_some() {}
        assert_eq!(store.compaction_done() < store.revision(), is_pinned);
        drop(pin);
        while store.compact_step().unwrap().is_some() {}
        assert_eq!(store.compaction_done(), store.revision());
        store.compaction_hashes()
    };
    assert_eq!((hashes(true), hashes(true).len()), (hashes(false), 1));
}

/// With large records a hash step reads fewer of them, and the hash is unchanged.
#[test]
fn compaction_waits_for_a_hash_or_aborts_it() {
    for is_urgent in [false, true] {
        let store = open(&Arc::new(Mem::new()));
        put_many(&store, 50);
        let undisturbed = store.hash(0).unwrap();

        let mut hashing = store.begin_hash(0).unwrap();
        assert!(hashing.step(1).unwrap());
        store.compact(store.revision()).unwrap();
        if is_urgent {
            assert!(store.revoke_pins(store.revision()));
        }
        while store.compact_step().unwrap().is_some() {}

        let more = hashing.step(usize::MAX);
        if is_urgent {
            assert!(matches!(more, Err(Error::Apply(ApplyError::Compacted))), "{more:?}");
        } else {
            assert!(!more.unwrap());
            assert_eq!(hashing.finish(), undisturbed);
        }

        while store.compact_step().unwrap().is_some() {}
        assert_eq!(store.compaction_done(), store.revision());
    }
}

/// The hash at an old revision depends on whether any key existed then. The search for one takes several steps here.
#[test]
fn hash_of_a_revision_is_unchanged_by_many_later_keys() {
    let store = open(&Arc::new(Mem::new()));
    let write = |keys: &[String]| {
        let mut writer = store.begin();
        keys.iter().for_each(|key| writer.put(&key.clone().into(), &Bytes::new(), 0));
        writer.finish().unwrap();
        store.history().commit(Bytes::new());
    };
    (0..3).for_each(|_| write(&["z".into()]));
    let at = store.revision();
    store.compact(at - 1).unwrap();
    let expected = store.hash(at).unwrap().hash;

    write(&(0..2 * STEP_KEYS).map(|number| format!("k{number}")).collect::<Vec<_>>());
    assert_eq!(store.hash(at).unwrap().hash, expected);
}

#[test]
fn hash_step_is_bounded_in_bytes() {
    let store = open(&Arc::new(Mem::new()));
    put_many(&store, 20);
    let hash = |max_bytes| {
        let mut scan = hash::HashScan::of_compaction(store.revision(), -1);
        let mut steps = 1;
        while scan.step(&store, usize::MAX, max_bytes).unwrap() {
            steps += 1;
        }
        store.remember(scan);
        (steps, lock(&store.hashes).pop_back().unwrap())
    };
    let (steps, whole) = hash(usize::MAX);
    assert_eq!(steps, 1);
    assert_eq!(hash(1), (20, whole));
}

// ---- Comparison with the model

proptest! {
    #![proptest_config(ProptestConfig { cases: 256, ..ProptestConfig::default() })]
    #[test]
    fn store_matches_model(bytes in proptest::collection::vec(any::<u8>(), 0..2000)) {
        model::run(&bytes);
    }
}

// ---- Concurrent writes

/// The number of puts, which is far more than the watch's queue can hold.
const PUTS: i64 = 3000;

/// The watcher runs on its own thread, with a queue that holds only a few events. The writer never waits for the watcher. Meanwhile, a
/// third thread writes the history out to the backend.
#[test]
fn watch_receives_every_event_during_writes() {
    let store = open(&Arc::new(Mem::new()));
    let hub = Arc::new(WatchHub::with_limits(store.revision(), WatchLimits { queue_bytes: 1000, catch_up_records: 50, ..LIMITS }));
    let done = AtomicBool::new(false);
    let mut session = Session::new(hub.clone(), store.clone());
    for (key, range_end) in [("k", "l"), ("k3", "")] {
        session.create(&WatchCreateRequest { key: key.into(), range_end: range_end.into(), start_revision: 2, ..Default::default() });
    }
    let mut received: BTreeMap<i64, Vec<i64>> = BTreeMap::new();
    std::thread::scope(|threads| {
        threads.spawn(|| {
            for number in 0..PUTS {
                let mut writer = store.begin();
                writer.put(&format!("k{}", number % 8).into(), &number.to_string().into(), 0);
                hub.publish(&writer.finish().unwrap());
                store.history().commit(Bytes::new());
            }
            done.store(true, Ordering::Release);
        });
        threads.spawn(|| {
            while !done.load(Ordering::Acquire) {
                store.history().write_out().unwrap();
            }
        });
        loop {
            // Load the flag first, because once the writer is done, all its events have been published.
            let last = done.load(Ordering::Acquire);
            while let Some(answer) = poll(&mut session) {
                received.entry(answer.watch_id).or_default().extend(answer.batches.iter().map(|batch| batch.revision));
            }
            if last {
                break;
            }
            std::thread::yield_now();
        }
    });
    let all: Vec<i64> = (2..2 + PUTS).collect();
    assert_eq!(received[&0], all);
    assert_eq!(received[&1], all.into_iter().filter(|revision| (revision - 2) % 8 == 3).collect::<Vec<_>>());
}

/// A store with the given number of keys, starting at `k000000`.
fn filled(keys: usize) -> Arc<Store> {
    let store = open(&Arc::new(Mem::new()));
    for chunk in (0..keys).collect::<Vec<_>>().chunks(1000) {
        let mut writer = store.begin();
        for number in chunk {
            writer.put(&format!("k{number:06}").into(), &format!("v{}", number % 7).into(), 0);
        }
        writer.finish();
        store.history().commit(Bytes::new());
    }
    store
}

fn in_txn(request: Request) -> RequestOp {
    RequestOp { request: Some(request) }
}

fn all_keys() -> RangeRequest {
    RangeRequest { key: "k".into(), range_end: "l".into(), ..RangeRequest::default() }
}

/// A Txn that repeats expensive compares or ranges is refused early, when its work or its response size exceeds the limit.
#[test]
fn txn_work_and_response_are_bounded() {
    let store = filled(20_000);
    let refused = |txn: &TxnRequest| match super::txn::txn(&mut store.begin(), txn, &|_| true) {
        Err(crate::Error::Apply(refused)) => refused,
        other => panic!("{other:?}"),
    };
    let every = Compare { key: "k".into(), range_end: "l".into(), target: 1, result: 1, ..Compare::default() };
    let compares = TxnRequest { compare: vec![every; 60], ..TxnRequest::default() };
    let nested = TxnRequest { success: vec![in_txn(Request::RequestTxn(compares.clone())); 60], ..TxnRequest::default() };
    assert!(super::txn::txn(&mut store.begin(), &compares, &|_| true).unwrap().succeeded);
    assert_eq!(refused(&nested), ApplyError::TooManyOps);
    // Keys-only ranges also count towards the response size.
    let names = RangeRequest { keys_only: true, ..all_keys() };
    let txn = TxnRequest { success: vec![in_txn(Request::RequestRange(names)); 100], ..TxnRequest::default() };
    assert_eq!(refused(&txn), ApplyError::ResponseTooLarge);
    // A count costs nothing, and a response of a few pairs is not measured.
    let count = RangeRequest { count_only: true, ..all_keys() };
    let few = RangeRequest { limit: 2, ..all_keys() };
    let ops = (0..100).map(|number| in_txn(Request::RequestRange(if number < 90 { count.clone() } else { few.clone() })));
    let response = super::txn::txn(&mut store.begin(), &TxnRequest { success: ops.collect(), ..TxnRequest::default() }, &|_| true).unwrap();
    assert!(response.responses.iter().all(|one| matches!(&one.response, Some(Response::ResponseRange(range)) if range.count == 20_000)));
}

/// A Txn measures the pairs that a sorted range returns after the limit, not the first pairs in key order.
#[test]
fn txn_measures_returned_pairs() {
    let store = filled(100);
    let mut writer = store.begin();
    writer.put(&"k999999".into(), &vec![b'z'; 1 << 20].into(), 0);
    writer.finish();
    let largest = RangeRequest { limit: 1, sort_order: 2, sort_target: 4, ..all_keys() };
    let txn = |times| TxnRequest { success: vec![in_txn(Request::RequestRange(largest.clone())); times], ..TxnRequest::default() };
    assert!(super::txn::txn(&mut store.begin(), &txn(40), &|_| true).is_ok());
    assert_eq!(super::txn::txn(&mut store.begin(), &txn(70), &|_| true).unwrap_err().to_string(), ApplyError::ResponseTooLarge.to_string());
}

proptest! {
    /// Compares the set of keys that a Txn deletes with a plain list of ranges.
    #[test]
    fn key_set_matches_list_of_ranges(spans in proptest::collection::vec((0u8..20, 0u8..24), 0..12), singles in proptest::collection::vec(0u8..24, 0..4)) {
        let bytes: Vec<[u8; 1]> = (0..32).map(|byte| [byte]).collect();
        let end = |end: u8| (end < 23).then(|| &bytes[usize::from(end)][..]);
        let mut set = super::txn::KeySet::default();
        for (start, last) in &spans {
            set.add_span(&bytes[usize::from(*start)], end(*last));
        }
        set.keys.extend(singles.iter().map(|key| &bytes[usize::from(*key)][..]));
        for key in 0..30u8 {
            let expected = singles.contains(&key) || spans.iter().any(|(start, last)| *start <= key && (*last >= 23 || key < *last));
            prop_assert_eq!(set.contains(&[key]), expected, "{}", key);
        }
    }
}
