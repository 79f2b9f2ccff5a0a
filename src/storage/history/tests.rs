//! Model-based tests of the history, with crashes and failing disks. More tests are in `tests/`.

use std::fmt::Write as _;
use std::io;
use std::sync::atomic::{AtomicBool, AtomicI64};
use std::thread;

use proptest::prelude::*;

use super::block::{BLOCK_BYTES, BLOCK_RECORDS, CHUNK_BYTES, INLINE_BYTES_MAX};
use super::*;
use crate::storage::keys::{Key, tag};
use crate::storage::mem::{Content, Fault, Mem};

mod damage;
mod reading;
mod scripts;
mod writing;

/// A disk-full fault after which a reopen may find the failed batch applied.
const FULL: Fault = Fault { kind: io::ErrorKind::StorageFull, batch_stays: true, reads_fail: false };

fn stored_bytes(backend: &Mem) -> usize {
    backend.dump().iter().map(|(key, value)| key.len() + value.len()).sum()
}

fn memory(content: Content) -> Arc<Mem> {
    Arc::new(Mem::with(content))
}

const SMALL: HistoryLimits = HistoryLimits {
    change_set_bytes: 4000,
    batch_bytes: 12_000,
    unsynced_bytes: 100_000,
    behind_bytes: 20_000,
    initial_cache_bytes: 40_000,
    read_ahead_blocks: 4,
};

fn rev(main: i64) -> Revision {
    Revision { main, sub: 0 }
}

/// A record whose content encodes its revision.
fn record(rev: Revision, length: usize) -> Record {
    let text = format!("{}/{}.", rev.main, rev.sub);
    let bytes: Vec<u8> = text.bytes().cycle().take(length.max(text.len())).collect();
    Record { bytes: Bytes::from(bytes), tombstone: rev.main % 7 == 3 }
}

type Opened = (History, Saved, BTreeMap<Revision, Record>);

fn open(backend: &Arc<Mem>, cache_bytes: usize) -> Result<Opened> {
    open_limited(backend, cache_bytes, SMALL)
}

fn open_limited(backend: &Arc<Mem>, cache_bytes: usize, limits: HistoryLimits) -> Result<Opened> {
    let mut records = BTreeMap::new();
    let opts = HistoryOptions { cache_bytes, ..HistoryOptions::default() };
    let (history, saved) = History::open_limited(backend.clone(), opts, limits, &mut |rev, record| {
        assert!(records.last_key_value().is_none_or(|(last, _)| *last < rev), "{rev:?} is visited out of order");
        records.insert(rev, record.clone());
        Ok(())
    })?;
    Ok((history, saved, records))
}

fn all(history: &History, from: Revision, to: Revision) -> Vec<(Revision, Record)> {
    let mut found = Vec::new();
    let collect = &mut |rev, record: &Record| {
        found.push((rev, record.clone()));
        Ok(true)
    };
    history.scan(from, to, collect).unwrap();
    found
}

const END: Revision = Revision { main: i64::MAX, sub: 0 };

#[derive(Clone, Debug)]
enum Op {
    Append { records: usize, length: usize },
    Commit,
    Dead(Vec<prop::sample::Index>),
    DeadRange(prop::sample::Index, usize),
    Meta(u8, Option<u8>),
    WriteOut,
    Collect(usize),
    Sync,
    FailNext,
    Reopen(prop::sample::Index),
    Crash(prop::sample::Index),
    Restart,
}

fn op() -> impl Strategy<Value = Op> {
    let length = prop_oneof![
        8 => 1..400usize,
        2 => 400..6000usize,
        1 => INLINE_BYTES_MAX - 2..INLINE_BYTES_MAX + 3,
        1 => CHUNK_BYTES * 2 - 1..CHUNK_BYTES * 2 + 2,
    ];
    prop_oneof![
        10 => (1..20usize, length).prop_map(|(records, length)| Op::Append { records: if length > 6000 { 1 } else { records }, length }),
        10 => Just(Op::Commit),
        4 => prop::collection::vec(any::<prop::sample::Index>(), 1..20).prop_map(Op::Dead),
        3 => (any::<prop::sample::Index>(), 1..120usize).prop_map(|(start, count)| Op::DeadRange(start, count)),
        3 => (0..6u8, any::<Option<u8>>()).prop_map(|(key, value)| Op::Meta(key, value)),
        8 => Just(Op::WriteOut),
        4 => prop_oneof![Just(1), 1000..100_000usize].prop_map(Op::Collect),
        2 => Just(Op::Sync),
        1 => Just(Op::FailNext),
        2 => any::<prop::sample::Index>().prop_map(Op::Reopen),
        1 => any::<prop::sample::Index>().prop_map(Op::Crash),
        1 => Just(Op::Restart),
    ]
}

/// The expected content of a history; the model keeps a copy for each commit.
#[derive(Clone, Default, PartialEq, Debug)]
struct State {
    live: BTreeMap<Revision, Record>,
    meta: BTreeMap<Vec<u8>, Bytes>,
    last: Revision,
}

struct Model {
    now: State,
    /// The states after 0, 1, 2, ... commits; `applied` holds the index into this list.
    commits: Vec<State>,
    /// The number of commits that survive a power cut.
    synced: usize,
    /// Whether something was changed since the last commit.
    open: bool,
    /// Records that were marked dead between two entries, keyed by commit count. Their marks may not be durable, so a crash may restore the
    /// records.
    late: BTreeMap<usize, BTreeMap<Revision, Record>>,
}

impl Model {
    fn live_bytes(&self) -> u64 {
        self.now.live.values().map(|record| record.bytes.len() as u64 + RECORD_OVERHEAD).sum()
    }

    fn kill(&mut self, revs: &[Revision]) {
        let at = self.commits.len() - 1;
        for rev in revs {
            if let Some(record) = self.now.live.remove(rev)
                && !self.open
            {
                self.commits[at].live.remove(rev);
                self.late.entry(at).or_default().insert(*rev, record);
            }
        }
    }
}

fn number(applied: Option<&Bytes>) -> usize {
    applied.map_or(0, |bytes| std::str::from_utf8(bytes).unwrap().parse().unwrap())
}

fn run(ops: &[Op], cache_bytes: usize) {
    let mut backend = memory(Content::new());
    let (mut history, ..) = open(&backend, cache_bytes).unwrap();
    let mut model = Model { now: State::default(), commits: vec![State::default()], synced: 0, open: false, late: BTreeMap::new() };
    let pick = |model: &Model, index: &prop::sample::Index| {
        let live = &model.now.live;
        (!live.is_empty()).then(|| *live.keys().nth(index.index(live.len())).unwrap())
    };
    for op in ops {
        match op {
            Op::Append { records, length } => {
                model.open = true;
                for _ in 0..*records {
                    let last = model.now.last;
                    let rev = if last.sub < 2 && last.main > 0 { next_revision(last) } else { rev(last.main + 1) };
                    // Vary the length to distinguish records that reuse a revision after a crash.
                    let record = record(rev, length + model.commits.len() % 5);
                    history.append(rev, record.clone());
                    model.now.live.insert(rev, record);
                    model.now.last = rev;
                }
            }
            Op::Commit => {
                history.commit(Bytes::from(model.commits.len().to_string()));
                model.commits.push(model.now.clone());
                model.open = false;
            }
            Op::Dead(picks) => {
                let mut revs: Vec<Revision> = picks.iter().filter_map(|index| pick(&model, index)).collect();
                revs.push(Revision { main: 1, sub: 77 });
                history.mark_dead(&revs);
                model.kill(&revs);
            }
            Op::DeadRange(start, count) => {
                let Some(start) = pick(&model, start) else { continue };
                let revs: Vec<Revision> = model.now.live.range(start..).take(*count).map(|(rev, _)| *rev).collect();
                history.mark_dead(&revs);
                model.kill(&revs);
            }
            Op::Meta(key, value) => {
                model.open = true;
                let value = value.map(|value| Bytes::from(vec![value; usize::from(value)]));
                history.put_meta(&[*key], value.clone());
                match value {
                    Some(value) => drop(model.now.meta.insert(vec![*key], value)),
                    None => drop(model.now.meta.remove([*key].as_slice())),
                }
            }
            Op::WriteOut => {
                if history.write_out().is_ok() {
                    // The backend now holds everything committed.
                    let (_, saved, records) = open(&memory(backend.dump()), 0).unwrap();
                    assert_eq!(number(saved.applied.as_ref()), model.commits.len() - 1);
                    assert!(records == model.commits.last().unwrap().live, "records on the backend");
                    if model.commits.last() == Some(&model.now) {
                        assert_eq!(history.stats().live_bytes, model.live_bytes());
                        assert_eq!(history.stats().live_records, model.now.live.len() as u64);
                    }
                }
            }
            Op::Collect(bytes) => drop(history.collect(*bytes)),
            Op::Sync => {
                if let Ok(applied) = history.sync() {
                    model.synced = number(applied.as_ref());
                    assert_eq!(model.synced, model.commits.len() - 1, "a sync must cover everything committed");
                    model.late.clear();
                }
            }
            Op::FailNext => backend.fail_next_apply(FULL),
            Op::Reopen(kept) => backend.reopen_with_loss(kept.index(backend.unsynced() + 1)),
            Op::Crash(_) | Op::Restart => {
                let kept = if let Op::Crash(kept) = op { kept.index(backend.unsynced() + 1) } else { backend.unsynced() };
                backend = memory(backend.after_crash(kept));
                let (next, saved, records) = open(&backend, cache_bytes).unwrap();
                let at = number(saved.applied.as_ref());
                assert!(at >= model.synced, "recovered commit {at}, but {} was synced", model.synced);
                model.commits.truncate(at + 1);
                for (rev, record) in model.late.remove(&at).unwrap_or_default() {
                    if records.contains_key(&rev) {
                        model.commits[at].live.insert(rev, record);
                    }
                }
                model.late.clear();
                model.open = false;
                model.now = model.commits[at].clone();
                model.synced = at;
                assert_eq!(records, model.now.live, "records after {at} commits");
                assert_eq!(saved.meta, model.now.meta, "meta values after {at} commits");
                assert_eq!(next.stats().live_bytes, model.live_bytes());
                history = next;
            }
        }
        history.check_invariants();
        let found = all(&history, Revision::default(), END);
        assert!(found.iter().map(|(rev, record)| (rev, record)).eq(&model.now.live), "a scan after {op:?}");
        for (rev, record) in &model.now.live {
            assert_eq!(history.get(*rev).unwrap().as_ref(), Some(record), "{rev:?} after {op:?}");
        }
        let mut reader = history.reader();
        for (rev, record) in &model.now.live {
            assert_eq!(reader.get(*rev).unwrap().as_ref(), Some(record), "{rev:?} read sequentially after {op:?}");
        }
        assert_eq!(history.get(next_revision(model.now.last)).unwrap(), None);
        let from = rev(model.now.last.main / 3);
        let to = rev(model.now.last.main / 2);
        assert!(all(&history, from, to).iter().map(|(rev, record)| (rev, record)).eq(model.now.live.range(from..to)), "{from:?} to {to:?}");
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 96, ..ProptestConfig::default() })]

    #[test]
    fn matches_model(ops in prop::collection::vec(op(), 1..80), cache_bytes in prop_oneof![Just(0), Just(40_000usize), Just(1 << 26)]) {
        run(&ops, cache_bytes);
    }
}

/// A history with every kind of value: full and small blocks, dead marks, large records, meta values.
fn sample() -> Arc<Mem> {
    let backend = memory(Content::new());
    let (history, ..) = open(&backend, 1 << 20).unwrap();
    for main in 2..60 {
        history.append(rev(main), record(rev(main), if main % 20 == 0 { CHUNK_BYTES * 2 + 5 } else { 30 }));
        history.put_meta(format!("lease/{}", main % 5).as_bytes(), Some(Bytes::from(main.to_string())));
        history.commit(Bytes::from(main.to_string()));
        if main % 9 == 0 {
            history.write_out().unwrap();
        }
    }
    history.mark_dead(&[rev(3), rev(20), rev(21), rev(59)]);
    history.commit(Bytes::from_static(b"59"));
    history.sync().unwrap();
    history.check_invariants();
    let kinds: BTreeSet<u8> = backend.dump().keys().filter_map(|key| key.first().copied()).collect();
    assert_eq!(kinds.len(), 5, "a value of each kind");
    backend
}

#[test]
fn history_is_send_and_sync() {
    fn shared<T: Send + Sync>() {}
    shared::<History>();
}

#[test]
#[should_panic(expected = "is appended after")]
fn non_increasing_revision_panics() {
    let (history, ..) = open(&memory(Content::new()), 0).unwrap();
    history.append(rev(5), record(rev(5), 1));
    history.append(rev(5), record(rev(5), 1));
}
