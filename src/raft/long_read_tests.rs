//! Each long read against each change of the stored state, at every step of the read.
//!
//! A step is a call of the read's own `step`, or a read from the backend within such a call. For each step a new state is built, the read
//! runs up to that step, the change happens, and the read continues. The result must equal that of an undisturbed read, or be an error
//! that `docs/limits.md` lists for the change. No damage may be recorded either.

mod interrupted;

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use bytes::Bytes;
use prost::Message;
use tempfile::TempDir;

use self::interrupted::Interrupted;
use super::machine::StateMachine;
use super::transfer::build::tests::{apply, built, commands, open_on, tempdir, written};
use super::transfer::etcd::{EtcdSnapshotWriter, RaftMetadata};
use super::transfer::write::SnapshotWriter;
use crate::error::{ApplyError, Error, Result};
use crate::proto::diagnostics::UsageRequest;
use crate::proto::etcdserverpb::{CompactionRequest, DeleteRangeRequest, PutRequest, RangeRequest, WatchCreateRequest};
use crate::proto::internal::command::Op;
use crate::state::mvcc::Store;
use crate::state::mvcc::range::RangeScan;
use crate::state::mvcc::usage::UsageScan;
use crate::state::mvcc::watch::Session;
use crate::storage::ScrubCursor;
use crate::storage::history::HistoryOptions;
use crate::storage::sled::Sled;

/// The keys that each round of writes changes.
const KEYS: usize = 12;

/// A change of the state.
#[derive(Clone, Copy, Debug)]
enum Change {
    /// New records are written, and the tail moves into blocks.
    Writes,
    /// The compaction that was requested before the read removes its records.
    EarlierCompaction,
    /// A compaction in the middle of the history.
    Compaction,
    /// All keys are overwritten, and the whole history is compacted.
    FullCompaction,
    /// The same, with so little space that the reads that delay it are aborted.
    UrgentCompaction,
    /// Blocks that are mostly dead are repacked, and their values move to other files.
    Rewrite,
    Defragmentation,
    /// A defragmentation that is still copying when the read ends.
    SlowDefragmentation,
    InstalledSnapshot,
    /// The same on a full disk, where the old state's files are removed at once.
    InstalledSnapshotOnFullDisk,
}

const CHANGES: [Change; 10] = [
    Change::Writes,
    Change::EarlierCompaction,
    Change::Compaction,
    Change::FullCompaction,
    Change::UrgentCompaction,
    Change::Rewrite,
    Change::Defragmentation,
    Change::SlowDefragmentation,
    Change::InstalledSnapshot,
    Change::InstalledSnapshotOnFullDisk,
];

/// Whether a read keeps compactions from removing its records.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Protection {
    Pinned,
    Unpinned,
}

impl Change {
    fn allows(self, error: &Error, protection: Protection) -> bool {
        let is_compacted = matches!(error, Error::Apply(ApplyError::Compacted));
        match self {
            Change::UrgentCompaction => is_compacted,
            Change::Compaction | Change::FullCompaction => is_compacted && protection == Protection::Unpinned,
            Change::InstalledSnapshotOnFullDisk => matches!(error, Error::Stopped),
            _ => false,
        }
    }
}

/// A state with records of every kind: small and large, live and dead, in blocks and in the tail.
///
/// ```text
/// round 0 | round 1 | round 2 | round 3 | round 4, in the tail
///         ^ compacted, and removed      ^ middle
///                   ^ compacted, but not yet removed
/// ```
struct Fixture {
    machine: Arc<StateMachine>,
    backend: Arc<Interrupted>,
    compacted: i64,
    middle: i64,
    newest: i64,
    dir: TempDir,
}

impl Fixture {
    fn new() -> Arc<Fixture> {
        let dir = tempdir();
        let backend = Interrupted::new(Sled::open_with(&dir.path().join("state"), false).unwrap());
        // Without a cache, reads reach the backend.
        let machine = open_on(backend.clone(), HistoryOptions { cache_bytes: 0, ..HistoryOptions::default() });
        let store = machine.store();

        let [removed, compacted, _, middle] = [0, 1, 2, 3].map(|round| write_round(&machine, round));
        store.history().sync().unwrap();
        request_compaction(&machine, removed + KEYS as i64 / 2);
        remove_compacted(&store);

        let newest = write_round(&machine, 4);
        request_compaction(&machine, compacted);
        Arc::new(Fixture { machine, backend, compacted, middle, newest, dir })
    }

    fn change(&self, change: Change) {
        let machine = &self.machine;
        let store = machine.store();
        let backend = store.history().backend();
        match change {
            Change::Writes => {
                write_round(machine, 5);
                store.history().sync().unwrap();
            }
            Change::EarlierCompaction => remove_compacted(&store),
            Change::Compaction | Change::FullCompaction | Change::UrgentCompaction => {
                let revision = if matches!(change, Change::Compaction) { self.middle } else { write_round(machine, 5) };
                request_compaction(machine, revision);
                if matches!(change, Change::UrgentCompaction) {
                    store.revoke_pins(revision);
                }
                remove_compacted(&store);
                repack(&store);
            }
            Change::Rewrite => {
                remove_compacted(&store);
                repack(&store);
            }
            Change::Defragmentation => {
                backend.start_rewrite().unwrap();
                while backend.rewrite_step(usize::MAX).unwrap() {}
            }
            Change::SlowDefragmentation => {
                backend.start_rewrite().unwrap();
                assert!(backend.rewrite_step(1).unwrap());
            }
            Change::InstalledSnapshot | Change::InstalledSnapshotOnFullDisk => {
                let file = self.dir.path().join("snapshot");
                let prepared = built(machine, &file, written(machine, &file)).unwrap();
                prepared.store().history().backend().activate().unwrap();
                machine.replace(prepared);
                write_round(machine, 5);
                if matches!(change, Change::InstalledSnapshotOnFullDisk) {
                    machine.close_retired();
                }
            }
        }
    }
}

/// Writes or deletes each key, and then creates a key of this round. Returns the last revision, whose event thus has no previous value.
fn write_round(machine: &Arc<StateMachine>, round: usize) -> i64 {
    let change = |key: usize| match (key + round) % KEYS {
        0 => Op::DeleteRange(DeleteRangeRequest { key: format!("key/{key}").into(), ..DeleteRangeRequest::default() }),
        1 => Op::Put(PutRequest::new(format!("key/{key}"), vec![round as u8; 20_000])),
        _ => Op::Put(PutRequest::new(format!("key/{key}"), vec![round as u8; 7000])),
    };
    apply(machine, [commands((0..KEYS).map(change).chain([Op::Put(PutRequest::new(format!("round/{round}"), "done"))]))]);
    machine.store().revision()
}

fn request_compaction(machine: &Arc<StateMachine>, revision: i64) {
    apply(machine, [commands([Op::Compaction(CompactionRequest { revision, physical: false })])]);
    assert_eq!(machine.store().revisions().1, revision);
}

/// Compacts as far as the pins allow, and stores the result.
fn remove_compacted(store: &Store) {
    while store.compact_step().unwrap().is_some() {}
    store.history().sync().unwrap();
}

fn repack(store: &Store) {
    while store.history().collect(usize::MAX).unwrap() {}
    store.history().sync().unwrap();
    while store.history().backend().reclaim(usize::MAX).unwrap() {}
}

/// Runs a read against each change at each step. The read returns its result as bytes.
fn check_all_interleavings(protection: Protection, read: fn(&Fixture) -> Result<Vec<u8>>) {
    let expected = read(&Fixture::new()).unwrap();
    let mut failures = Vec::new();

    for change in CHANGES {
        for step in 0.. {
            let fixture = Fixture::new();
            let store = fixture.machine.store();
            let changed = fixture.clone();
            fixture.backend.interrupt_after(step, move || changed.change(change));

            let outcome = read(&fixture);
            if fixture.backend.cancel() {
                assert!(step >= 2, "the read has too few steps to be interrupted");
                break;
            }

            let failure = match outcome {
                Ok(result) => (result != expected).then(|| "a different result".to_owned()),
                Err(error) => (!change.allows(&error, protection)).then(|| error.to_string()),
            };
            let damage = store.history().damage().first().map(|damage| format!("false damage: {damage}"));
            failures.extend(failure.into_iter().chain(damage).map(|failure| format!("{change:?} at step {step}: {failure}")));
            assert_eq!(store.open_reads(), 0);
        }
    }
    assert!(failures.is_empty(), "\n{}", failures.join("\n"));
}

fn hash(fixture: &Fixture, revision: i64) -> Result<Vec<u8>> {
    let mut hashing = fixture.machine.store().begin_hash(revision)?;
    while hashing.step(100_000)? {
        fixture.backend.step();
    }
    Ok(format!("{:?}", hashing.finish()).into_bytes())
}

/// Joins the chunks of a snapshot. `step` returns the next ones, and whether they are the last.
fn snapshot(fixture: &Fixture, mut step: impl FnMut() -> Result<(VecDeque<Bytes>, bool)>) -> Result<Vec<u8>> {
    let mut bytes = Vec::new();
    loop {
        let (chunks, is_finished) = step()?;
        chunks.iter().for_each(|chunk| bytes.extend_from_slice(chunk));
        if is_finished {
            return Ok(bytes);
        }
        fixture.backend.step();
    }
}

/// Reads all keys as a member does when the response is too large to hold: the values are fetched again while they are sent.
fn range(fixture: &Fixture, revision: i64) -> Result<Vec<u8>> {
    let request = RangeRequest { key: "key/".into(), range_end: "key0".into(), revision, ..RangeRequest::default() };
    let pin = fixture.machine.store().pin(revision)?;
    let result = RangeScan::new(&request, pin.at(), 0).run(&pin)?;

    let pin = pin.revocable();
    let mut bytes = result.count.to_be_bytes().to_vec();
    for hit in result.hits {
        hit.fetch(Some(&pin), false)?.encode_raw(&mut bytes);
    }
    Ok(bytes)
}

/// Reads the events since the last compaction, with their previous values.
fn watch(fixture: &Fixture) -> Result<Vec<u8>> {
    let mut session = Session::new(fixture.machine.hub.clone(), fixture.machine.store());
    let start_revision = fixture.compacted + 1;
    session.create(&WatchCreateRequest { range_end: vec![0].into(), start_revision, prev_kv: true, ..WatchCreateRequest::default() });

    let mut bytes = Vec::new();
    let mut next = start_revision;
    while next <= fixture.newest {
        fixture.backend.step();
        let Poll::Ready(answer) = session.poll_next(&mut Context::from_waker(Waker::noop())) else { continue };
        let answer = answer?;
        if answer.canceled {
            assert!(answer.compact_revision > next);
            return Err(ApplyError::Compacted.into());
        }

        for (batch, body) in answer.batches.iter().zip(answer.bodies(session.store())?) {
            assert_eq!(batch.revision, next);
            next += 1;
            if batch.revision <= fixture.newest {
                bytes.extend_from_slice(&body);
            }
        }
    }
    Ok(bytes)
}

#[test]
#[ignore = "slow"]
fn hash_is_of_one_state() {
    check_all_interleavings(Protection::Pinned, |fixture| hash(fixture, 0));
    check_all_interleavings(Protection::Pinned, |fixture| hash(fixture, fixture.middle + 1));
}

/// Members and backups use this format.
#[test]
#[ignore = "slow"]
fn snapshot_is_of_one_state() {
    check_all_interleavings(Protection::Pinned, |fixture| {
        let mut writer = SnapshotWriter::new(1, 1, 0, fixture.machine.begin_snapshot()?)?;
        snapshot(fixture, || Ok((writer.step()?, writer.is_finished())))
    });
}

#[test]
#[ignore = "slow"]
fn snapshot_for_etcd_is_of_one_state() {
    check_all_interleavings(Protection::Pinned, |fixture| {
        let raft = RaftMetadata { members: &[], removed: &BTreeSet::new(), position: None, storage_version: None };
        let mut writer = EtcdSnapshotWriter::new(fixture.machine.begin_snapshot()?, &raft)?;
        snapshot(fixture, || Ok((writer.step()?, writer.is_finished())))
    });
}

#[test]
#[ignore = "slow"]
fn range_is_of_one_state() {
    check_all_interleavings(Protection::Pinned, |fixture| range(fixture, fixture.middle - KEYS as i64 / 2));
}

#[test]
#[ignore = "slow"]
fn watch_catches_up_without_a_gap() {
    check_all_interleavings(Protection::Unpinned, watch);
}

#[test]
#[ignore = "slow"]
fn usage_is_of_one_state() {
    check_all_interleavings(Protection::Pinned, |fixture| {
        let mut scan = UsageScan::new(&fixture.machine.store(), UsageRequest { depth: 1, ..UsageRequest::default() });
        loop {
            if let Some(response) = scan.step()? {
                return Ok(response.encode_to_vec());
            }
            fixture.backend.step();
        }
    });
}

#[test]
#[ignore = "slow"]
fn scrub_finds_no_damage_in_a_changing_state() {
    check_all_interleavings(Protection::Pinned, |fixture| {
        let store = fixture.machine.store();
        let mut cursor = ScrubCursor::default();
        cursor.reads_cache = true;
        while store.history().backend().scrub(&mut cursor)? {}
        cursor.suspect.map_or(Ok(Vec::new()), Err)
    });
}
