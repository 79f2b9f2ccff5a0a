//! Sends random requests to real etcd and to the member under test, one at a time: every field of every response, every error code and
//! message, and every watch event must be the same. The test needs the reference etcd (see `harness::reference`), so it runs only with
//! `-- --include-ignored`.
//!
//! `QUORATE_DIFF_SEEDS` (default 2) and `QUORATE_DIFF_OPS` (default 3000) set the number of seeds and of operations per seed;
//! `QUORATE_DIFF_SEED` runs only one seed. A failure prints the seed, the operation number, the request, both responses and a command that
//! reproduces it. With `QUORATE_DIFF_STOP_AT` above 1, the test continues until it has found that many differences.
//!
//! The normalisations are documented in `harness::render` (ids, terms, orders that etcd leaves unspecified) and in `harness::generate`
//! (excluded requests). Three more differences depend on timing, not on the member:
//!
//! - How a watch's events are split into responses. The test compares the sequence of events of each watch, and checks separately for each
//!   member that no revision is split.
//! - Whether etcd's first response of a watch has the requested previous values: etcd stores that option after it has created the watch,
//!   and the events that it sends in between lack them. When that happens, the previous values are not compared.
//! - Data that a background compaction has not removed yet. After every accepted compaction the test sends a second, `physical` compaction
//!   to the same revision, which both members answer when the first compaction has finished.

use std::collections::{BTreeMap, BTreeSet};

use harness::build::{everything, put};
use harness::generate::{Generator, KEYS, Known, LEASES, Op, STREAMS};
use harness::moving::{compare, content, moved};
use harness::pb::watch_request::RequestUnion;
use harness::pb::*;
use harness::users::User;
use harness::watch::{WatchStream, is_progress};
use harness::{Clients, Kind, Member, Reference, render, setting};

use crate::note;
use crate::seeds::{self, FILLER, Report, Tally, run_seeds, track};

/// The ID of a watch that every stream always has, because progress requests are answered only on streams that have a watch.
const SENTINEL: i64 = 1_000_000;

/// One of the two members, with the test's open streams and watches on it.
struct Side {
    process: Member,
    clients: Clients,
    streams: Vec<WatchStream>,
    /// The newest revision that each watch has received, by stream and id, and whether a fragment is incomplete.
    newest: [BTreeMap<i64, (i64, bool)>; STREAMS],
    /// The watches, by stream and id, that requested previous values and have not received an event yet.
    fresh: BTreeSet<(usize, i64)>,
}

/// The number of events in a watch's first response, by stream and id, where that response lacks the previous values.
type MissingPrev = BTreeMap<(usize, i64), usize>;

impl Side {
    async fn start(kind: Kind) -> Side {
        let process = Member::start(kind, &[]).await;
        let clients = process.clients().await;
        let mut side = Side { process, clients, streams: Vec::new(), newest: Default::default(), fresh: BTreeSet::new() };
        side.open_streams().await;
        side
    }

    async fn open_streams(&mut self) {
        for _ in 0..STREAMS {
            self.streams.push(self.open().await);
        }
    }

    async fn open(&self) -> WatchStream {
        let mut stream = WatchStream::open(&self.clients.watch).await;
        let sentinel = WatchCreateRequest { key: "sentinel".into(), watch_id: SENTINEL, ..Default::default() };
        stream.create(sentinel).await;
        stream.seen.clear();
        stream
    }

    /// Sends a request and returns its printed outcome.
    async fn run(&mut self, op: &Op) -> String {
        match op.clone() {
            Op::Watch(stream, r) => {
                let wants_prev = r.prev_kv;
                let created = self.streams[stream].create(r).await;
                if wants_prev && !created.canceled {
                    self.fresh.insert((stream, created.watch_id));
                }
                render::watch(&created)
            }
            Op::CancelWatch(stream, id) => {
                self.streams[stream].cancel(id).await;
                self.fresh.remove(&(stream, id));
                "CANCELED".into()
            }
            Op::Reopen(stream) => {
                self.streams[stream] = self.open().await;
                self.newest[stream].clear();
                self.fresh.retain(|watch| watch.0 != stream);
                "REOPENED".into()
            }
            other => seeds::send(&User::nobody(&self.clients.channel), &self.process.name, other).await,
        }
    }

    /// Waits until all events up to `revision` have arrived on all streams.
    async fn delivered(&mut self, revision: i64) {
        let [a, b, c] = &mut self.streams[..] else { unreachable!("there are {STREAMS} streams") };
        tokio::join!(deliver(a, revision), deliver(b, revision), deliver(c, revision));
    }

    /// Finds the watches whose first response, not yet printed, lacks the requested previous values.
    fn missing_prev(&self) -> MissingPrev {
        let mut fresh = self.fresh.clone();
        let mut missing_prev = MissingPrev::new();
        for (i, stream) in self.streams.iter().enumerate() {
            for answer in stream.seen.iter().filter(|a| !a.events.is_empty()) {
                let first = fresh.remove(&(i, answer.watch_id));
                let needs_prev = |e: &Event| e.r#type == 1 || e.kv.as_ref().is_some_and(|kv| harness::pb::kv(kv).version > 1);
                if first && answer.events.iter().any(needs_prev) && answer.events.iter().all(|e| e.prev_kv.is_none()) {
                    missing_prev.insert((i, answer.watch_id), answer.events.len());
                }
            }
        }
        missing_prev
    }

    /// Prints the received events by stream and watch, without the previous values that `missing_prev` names.
    fn events(&mut self, missing_prev: &MissingPrev) -> String {
        let mut missing_prev = missing_prev.clone();
        let mut out = String::new();
        for (i, stream) in self.streams.iter_mut().enumerate() {
            check_order(&stream.seen, &mut self.newest[i]);
            let mut by_watch: BTreeMap<i64, String> = BTreeMap::new();
            // Progress notifications depend on timing, and the response to a creation was compared when it arrived.
            for answer in stream.seen.drain(..).filter(|a| !is_progress(a) && !a.created) {
                let lines = by_watch.entry(answer.watch_id).or_default();
                if answer.canceled {
                    note!(lines, "    rev={} {}", answer.header.as_ref().map_or(-1, |h| h.revision), render::watch_control(&answer));
                }
                if !answer.events.is_empty() {
                    self.fresh.remove(&(i, answer.watch_id));
                }
                for mut event in answer.events {
                    if let Some(left) = missing_prev.get_mut(&(i, answer.watch_id)).filter(|left| **left > 0) {
                        *left -= 1;
                        event.prev_kv = None;
                    }
                    note!(lines, "    {}", render::event(&event));
                }
            }
            for (id, lines) in by_watch {
                out += &format!("  stream {i} watch {id}\n{lines}");
            }
        }
        out
    }
}

/// Waits until a stream has received all events up to `revision`. A watch that was canceled by a compaction keeps its id until the client
/// also cancels it, and the server then confirms that second cancellation. Until then, etcd sends no progress notification.
async fn deliver(stream: &mut WatchStream, revision: i64) {
    // Process the responses in order, because an id may be assigned to another watch once its cancellation was confirmed.
    let unanswered = |seen: &[WatchResponse]| -> BTreeSet<i64> {
        let mut ids = BTreeSet::new();
        for answer in seen.iter().filter(|a| a.canceled && !a.created) {
            if answer.compact_revision != 0 {
                ids.insert(answer.watch_id)
            } else {
                ids.remove(&answer.watch_id)
            };
        }
        ids
    };
    let progress = |a: &WatchResponse| is_progress(a) && a.watch_id == -1 && a.header.as_ref().is_some_and(|h| h.revision >= revision);
    let complete = |seen: &[WatchResponse]| seen.iter().any(progress) && unanswered(seen).is_empty();
    let mut acknowledged = BTreeSet::new();
    for _ in 0..1000 {
        stream.send(RequestUnion::ProgressRequest(WatchProgressRequest {})).await;
        if stream.until(std::time::Duration::from_millis(20), complete).await {
            return;
        }
        assert!(stream.ended.is_none(), "the stream ended: {:?}", stream.ended);
        for id in unanswered(&stream.seen) {
            if acknowledged.insert(id) {
                stream.send(RequestUnion::CancelRequest(WatchCancelRequest { watch_id: id })).await;
            }
        }
    }
    panic!("missing responses up to revision {revision}; seen: {:#?}", stream.seen.iter().map(render::watch).collect::<Vec<_>>());
}

/// A revision must not be split, unless the response is a fragment, and a watch must not receive an event twice.
fn check_order(seen: &[WatchResponse], newest: &mut BTreeMap<i64, (i64, bool)>) {
    for answer in seen {
        if answer.created {
            newest.remove(&answer.watch_id);
        }
        let revisions: Vec<i64> = answer.events.iter().map(|e| e.kv.as_ref().map_or(0, |kv| harness::pb::kv(kv).mod_revision)).collect();
        let (Some(first), Some(last)) = (revisions.first().copied(), revisions.last().copied()) else { continue };
        let (before, fragment) = newest.get(&answer.watch_id).copied().unwrap_or_default();
        assert!(first > before || (fragment && first == before), "revision {first} after {before}: {}", render::watch(answer));
        assert!(revisions.is_sorted(), "revisions out of order: {}", render::watch(answer));
        let header = answer.header.as_ref().map_or(0, |h| h.revision);
        assert!(header >= last, "an event newer than its header: {}", render::watch(answer));
        newest.insert(answer.watch_id, (last, answer.fragment));
    }
}

/// Both members, and the state that the test tracks for them.
struct Pair {
    reference: Side,
    subject: Side,
    known: Known,
    report: Report,
}

impl Pair {
    async fn start(reference: Kind, subject: Kind, seed: u64, ops: usize) -> Pair {
        let (reference, subject) = tokio::join!(Side::start(reference), Side::start(subject));
        let known = Known { revision: 1, compacted: -1, ..Default::default() };
        Pair { reference, subject, known, report: Report::new("differential::random_requests", seed, ops) }
    }

    /// Sends one request to both members; reports any difference, and returns the reference's outcome.
    async fn send(&mut self, op: &Op) -> String {
        let (expected, found) = tokio::join!(self.reference.run(op), self.subject.run(op));
        self.report.compare(&self.known, op, &expected, &found);
        self.report.count_step(&format!("{op:?}"), &expected);
        // Every successful response to these requests carries the current revision.
        if let Some(revision) = expected.split("rev=").nth(1).and_then(|r| r.split([' ', ';']).next()?.parse::<i64>().ok()) {
            self.known.revision = self.known.revision.max(revision);
        }
        expected
    }

    async fn step(&mut self, op: Op) {
        self.report.count += 1;
        match &op {
            Op::Barrier => return self.barrier().await,
            Op::FullState => return self.full_state().await,
            // Collect pending events first. Otherwise timing would decide which events arrive before the cancellation or compaction.
            Op::Compact(_) | Op::CancelWatch(..) | Op::Reopen(_) => self.barrier().await,
            _ => {}
        }
        if let Op::CancelWatch(stream, id) = op
            && !self.known.watches[stream].iter().any(|w| w.0 == id)
        {
            return; // The barrier above found that a compaction had already canceled the watch.
        }
        let answer = self.send(&op).await;
        track(&mut self.known, op, &answer);
    }

    /// Compares all events so far.
    async fn barrier(&mut self) {
        // etcd sends no progress notification while a watch of the stream waits for a future revision, so write until that revision.
        let waited_for = self.known.watches.iter().flatten().map(|w| w.1).max().unwrap_or(0);
        // Write at least one revision, so that a progress notification with that revision is newer than every watch.
        let waited_for = waited_for.max(self.known.revision + 1);
        while self.known.revision < waited_for {
            self.send(&Op::Put(put(FILLER, ""))).await;
        }
        let revision = self.known.revision;
        tokio::join!(self.reference.delivered(revision), self.subject.delivered(revision));
        let missing_prev = self.reference.missing_prev();
        self.report.add("first responses without previous values", missing_prev.len());
        let (expected, found) = (self.reference.events(&missing_prev), self.subject.events(&missing_prev));
        self.report.compare(&self.known, format!("all events up to revision {revision}"), &expected, &found);
        self.report.add("events", expected.lines().filter(|l| l.contains("prev: ")).count());
        self.report.add("watches canceled by compaction", expected.matches("rev=0 ").count());
        // Watches below the compacted revision have been canceled by now.
        let compacted = self.known.compacted;
        for watches in &mut self.known.watches {
            watches.retain(|w| w.1 == 0 || w.1 >= compacted || !expected.contains(&format!("rev=0 id={} ", w.0)));
        }
    }

    /// Compares all readable data, at several revisions.
    async fn full_state(&mut self) {
        self.barrier().await;
        let Known { revision, compacted, .. } = self.known;
        let oldest = compacted.max(1);
        let revisions = [0, oldest, (oldest + revision) / 2, (oldest + 3 * revision) / 4, revision - 1, revision];
        for at in revisions.into_iter().filter(|at| *at == 0 || *at >= oldest) {
            self.send(&Op::Range(everything().with_revision(at))).await;
            self.send(&Op::HashKv(HashKvRequest { revision: at })).await;
        }
        for key in KEYS {
            self.send(&Op::Range(RangeRequest::key(key))).await;
        }
        for id in LEASES {
            self.send(&Op::TimeToLive(LeaseTimeToLiveRequest { id, keys: true })).await;
        }
        self.send(&Op::Leases).await;
    }

    /// Stops both members, restarts them on their data, and compares the state.
    async fn restart(&mut self) {
        for side in [&mut self.reference, &mut self.subject] {
            side.streams.clear();
            side.newest = Default::default();
            side.fresh.clear();
            side.process.restart().await;
            side.clients = side.process.clients().await;
            side.open_streams().await;
        }
        self.known.watches = Default::default();
        self.full_state().await;
    }
}

/// Runs one seed on two empty members, then restarts them and compares their state and their snapshots. Returns how often each kind of
/// step occurred.
async fn run_seed(reference: &Reference, subject: Kind, seed: u64, ops: usize) -> Tally {
    let mut pair = Pair::start(Kind::Etcd(reference.etcd.clone()), subject, seed, ops).await;
    let mut generator = Generator::new(seed);
    while pair.report.count < ops {
        let op = generator.next(&pair.known);
        pair.step(op).await;
        if pair.report.count % 400 == 0 {
            pair.full_state().await;
        }
    }
    pair.full_state().await;
    pair.restart().await;
    // Restore both snapshots into etcd.
    let restored = async |side: &Side| content(&moved(reference, &side.process, Kind::Etcd(reference.etcd.clone())).await).await;
    compare(seed, "the snapshots", &restored(&pair.reference).await, &restored(&pair.subject).await);
    assert_eq!(pair.report.differences, 0, "differences were printed above");
    let Known { revision, compacted, .. } = pair.known;
    println!("seed {seed}: {} operations, no differences; revision {revision}, compacted {compacted}", pair.report.count);
    pair.report.tally
}

#[test]
#[ignore = "needs etcd: set QUORATE_REFERENCE_DIR"]
fn random_requests() {
    let reference = harness::reference();
    run_seeds(3000, async |seed, ops| run_seed(&reference, Kind::subject(), seed, ops).await);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs etcd: set QUORATE_REFERENCE_DIR"]
async fn random_requests_to_the_test_server() {
    let subject = Kind::TestServer(Kind::subject().program().into());
    let (seed, ops) = (setting("QUORATE_DIFF_SEED").unwrap_or(101), setting("QUORATE_DIFF_OPS").unwrap_or(3000));
    run_seed(&harness::reference(), subject, seed, ops as usize).await;
}
