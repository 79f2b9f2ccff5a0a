//! openraft's storage test suite, run against the log and the state machine on disk, and their response to faults.

use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures_util::{Stream, TryStreamExt};
use openraft::alias::SnapshotOf;
use openraft::storage::{EntryResponder, RaftLogStorage, RaftLogStorageExt, RaftStateMachine};
use openraft::testing::log::{StoreBuilder, Suite};
use openraft::{EntryPayload, OptionalSend, RaftLogReader, StorageError};
use prost::Message;
use tempfile::TempDir;

use super::apply::{Applier, SnapshotHandle};
use super::log::{LogStore, read_entries, to_wal};
use super::machine::StateMachine;
use super::transfer::build::tests::{built, open, tempdir, write};
use super::{LogId, Membership, Proposal, RaftEntry, SnapshotMeta, StoredMembership, TypeConfig, encode_payload, log_id};
use crate::error::{ApplyError, Error};
use crate::proto::etcdserverpb::PutRequest;
use crate::proto::internal::{Applied, Command, Member, command};
use crate::state::lease::{Lessor, LessorOptions};
use crate::state::mvcc::Store;
use crate::storage::history::HistoryOptions;
use crate::storage::mem::Mem;
use crate::storage::wal::{LogEntry, Wal, WalOptions};

/// The [`Applier`], with the two steps that other components perform in a member: the background writer syncs the state, and the snapshot
/// receiver builds a state from a transferred file.
struct Machine {
    applier: Applier,
    snapshot_file: PathBuf,
}

impl RaftStateMachine<TypeConfig> for Machine {
    type SnapshotData = SnapshotHandle;
    type SnapshotBuilder = Applier;

    async fn applied_state(&mut self) -> io::Result<(Option<LogId>, StoredMembership)> {
        self.applier.applied_state().await
    }

    async fn apply<S>(&mut self, entries: S) -> io::Result<()>
    where
        S: Stream<Item = io::Result<EntryResponder<TypeConfig>>> + Unpin + OptionalSend,
    {
        self.applier.apply(entries).await
    }

    async fn get_snapshot_builder(&mut self) -> Applier {
        let machine = &self.applier.machine;
        if let Some(applied) = machine.store().history().sync().unwrap() {
            machine.set_durable(applied);
        }
        self.applier.get_snapshot_builder().await
    }

    async fn install_snapshot(&mut self, meta: &SnapshotMeta, handle: SnapshotHandle) -> io::Result<()> {
        let SnapshotHandle::Outgoing(start) = handle else { panic!("the snapshot is not from get_current_snapshot") };
        let last = write(*start, &self.snapshot_file);
        let prepared = built(&self.applier.machine, &self.snapshot_file, last).unwrap();
        self.applier.install_snapshot(meta, SnapshotHandle::Incoming(Box::new(prepared))).await
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<SnapshotOf<TypeConfig, SnapshotHandle>>> {
        self.applier.get_current_snapshot().await
    }
}

struct OnDisk;

impl StoreBuilder<TypeConfig, LogStore, Machine, TempDir> for OnDisk {
    async fn build(&self) -> Result<(TempDir, LogStore, Machine), StorageError<TypeConfig>> {
        let dir = tempdir();
        let (wal, _) = Wal::open(dir.path().join("wal"), WalOptions::default()).unwrap();
        let machine = Machine { applier: Applier { machine: open(&dir.path().join("state")) }, snapshot_file: dir.path().join("snapshot") };
        let log = LogStore::new(Arc::new(wal), machine.applier.machine.clone());
        Ok((dir, log, machine))
    }
}

#[tokio::test]
async fn log_and_state_machine_pass_the_suite() {
    Suite::test_all(OnDisk).await.unwrap();
}

#[tokio::test]
async fn startup_holds_no_commands_until_it_applies_them() {
    let dir = tempdir();
    let (wal, _) = Wal::open(dir.path().join("wal"), WalOptions::default()).unwrap();
    let machine = open(&dir.path().join("state"));
    let mut log = LogStore::new(Arc::new(wal), machine.clone());

    // These entries take several reads.
    let entry = |index: u64| {
        let put = PutRequest { key: index.to_string().into(), value: vec![0; 200_000].into(), ..PutRequest::default() };
        let command = Command { op: Some(command::Op::Put(put)), ..Command::default() };
        RaftEntry { log_id: log_id(1, index), payload: EntryPayload::Normal(Proposal::new(vec![command])) }
    };
    log.blocking_append((0..10).map(entry)).await.unwrap();

    let entries = log.try_get_log_entries(0..9).await.unwrap();
    assert!(entries.iter().all(|entry| matches!(&entry.payload, EntryPayload::Normal(proposal) if proposal.commands().is_empty())));
    let entries = futures_util::stream::iter(entries.into_iter().map(|entry| Ok((entry, None))));
    Applier { machine: machine.clone() }.apply(entries).await.unwrap();
    assert_eq!(machine.store().keys(), 9);
}

#[tokio::test]
async fn applier_gets_appended_memberships_unless_they_were_truncated() {
    let dir = tempdir();
    let (wal, _) = Wal::open(dir.path().join("wal"), WalOptions::default()).unwrap();
    let mut log = LogStore::new(Arc::new(wal), open(&dir.path().join("state")));
    let payload = EntryPayload::Membership(Membership::new(vec![[1].into()], BTreeMap::from([(1, Member::default())])).unwrap());
    log.blocking_append([0, 1].map(|index| RaftEntry { log_id: log_id(1, index), payload: payload.clone() })).await.unwrap();
    log.truncate_after(Some(log_id(1, 0))).await.unwrap();
    log.blocking_append([RaftEntry { log_id: log_id(2, 1), payload: EntryPayload::Blank }]).await.unwrap();

    let entries: Vec<_> = log.entries_stream(0..2).await.try_collect().await.unwrap();
    let found: Vec<_> = entries.iter().map(|entry| (entry.log_id, matches!(entry.payload, EntryPayload::Membership(_)))).collect();
    assert_eq!(found, [(log_id(1, 0), true), (log_id(2, 1), false)]);
}

#[tokio::test]
async fn damaged_entry_pauses_the_state_and_is_never_skipped() {
    let dir = tempdir();
    let members = BTreeMap::from([(1, Member::default()), (2, Member::default())]);
    let membership = Membership::new(vec![[1, 2].into()], members).unwrap();
    let put = command::Op::Put(PutRequest { key: "the key".into(), ..PutRequest::default() });
    let put = EntryPayload::Normal(Proposal::new(vec![Command { op: Some(put), ..Command::default() }]));
    let payloads = [EntryPayload::Membership(membership), put.clone(), put];

    let wal = Arc::new(Wal::open(dir.path().join("wal"), WalOptions { cache_bytes: 0, ..WalOptions::default() }).unwrap().0);
    let entries = (0..).zip(&payloads).map(|(index, payload)| LogEntry { id: to_wal(log_id(1, index)), payload: encode_payload(payload) });
    wal.append(entries.collect(), Box::new(drop)).unwrap();
    wal.close().unwrap();

    let segment = dir.path().join("wal/0000000000000001.log");
    let intact = std::fs::read(&segment).unwrap();
    let mut damaged = intact.clone();
    damaged[intact.windows(7).position(|bytes| bytes == b"the key").unwrap()] ^= 1;
    std::fs::write(&segment, damaged).unwrap();

    let machine = open(&dir.path().join("state"));
    let mut log = LogStore::new(wal.clone(), machine.clone());
    let mut applier = Applier { machine: machine.clone() };
    let entries: Vec<_> = log.entries_stream(0..3).await.try_collect().await.unwrap();
    assert!(!wal.is_damaged(), "an entry was read before its turn");
    applier.apply(futures_util::stream::iter(entries.into_iter().map(|entry| Ok((entry, None))))).await.unwrap();
    assert!(wal.is_damaged());
    assert!(!machine.resume());
    assert!(machine.is_blocked());
    assert_eq!(machine.applied_log_id(), Some(log_id(1, 0)));
    assert_eq!(machine.raft_position().log_id, Some(log_id(1, 2)));
    assert!(log.limited_get_log_entries(1, 2).await.unwrap().is_empty());

    std::fs::write(&segment, intact).unwrap();
    for entry in read_entries(&wal, 1..3, usize::MAX).unwrap() {
        // The entry after the damaged one has passed unread, so the state needs that one too.
        assert!(!machine.resume());
        machine.apply_passed(&entry).await.unwrap();
    }
    assert!(machine.resume());
    assert_eq!(machine.store().keys(), 1);
}

/// The first entry of a log, with one command.
fn first_entry(op: Option<command::Op>) -> RaftEntry {
    RaftEntry { log_id: log_id(1, 0), payload: EntryPayload::Normal(Proposal::new(vec![Command { op, ..Command::default() }])) }
}

#[tokio::test]
async fn fault_that_no_peer_can_repair_stops_the_member() {
    let dir = tempdir();
    let machine = open(dir.path());
    let unknown = first_entry(None);
    assert!(matches!(machine.apply_passed(&unknown).await, Err(Error::Failed(_))));
    assert_eq!(machine.applied_log_id(), None);

    // This member has no other voter.
    let damage = Error::Corrupt { path: dir.path().into(), offset: None, what: "a wrong checksum".into() };
    assert!(matches!(machine.halt_at(0, damage), Err(Error::Corrupt { .. })));
}

#[test]
fn refused_command_is_an_outcome_and_not_a_fault() {
    let dir = tempdir();
    let machine = open(dir.path());
    let needs_missing_value = PutRequest { key: "missing".into(), ignore_value: true, ..PutRequest::default() };
    let outcomes = machine.apply_entry(&first_entry(Some(command::Op::Put(needs_missing_value))), true).unwrap();
    assert!(matches!(outcomes[..], [Err(ApplyError::KeyNotFound)]));
    assert_eq!(machine.applied_log_id(), Some(log_id(1, 0)));
}

#[test]
fn state_with_another_revision_than_its_position_is_damaged() {
    let (store, mut saved) = Store::open(Arc::new(Mem::new()), HistoryOptions::default(), &mut |_, _| {}).unwrap();
    saved.applied = Some(Applied { log_id: None, revision: 9 }.encode_to_vec().into());
    let lessor = Lessor::new(LessorOptions::default());
    let loaded = StateMachine::new(Arc::new(store), saved, Vec::new(), lessor, Arc::new(|| Duration::ZERO), Duration::MAX, Arc::default());
    assert!(matches!(loaded, Err(Error::Corrupt { what, .. }) if what.contains("the applied position says 9")));
}

#[tokio::test]
async fn discarded_state_is_neither_copied_nor_reloaded() {
    let dir = tempdir();
    let machine = open(dir.path());
    machine.discard().await.unwrap();
    assert!(matches!(machine.begin_snapshot(), Err(Error::Unavailable(_))));
    assert!(!machine.reload(HistoryOptions::default(), |_| Ok(Vec::new())).await.unwrap());

    // A snapshot without content cannot replace it either.
    let meta = SnapshotMeta { last_log_id: Some(log_id(1, 5)), last_membership: StoredMembership::default() };
    Applier { machine: machine.clone() }.install_snapshot(&meta, SnapshotHandle::Durable).await.unwrap_err();
    assert!(machine.is_halted());
    assert_eq!(machine.raft_position().log_id, None);
}

#[tokio::test]
async fn raft_sees_a_membership_that_passes_a_paused_state() {
    let dir = tempdir();
    let machine = open(dir.path());
    machine.pause();
    let membership = Membership::new(vec![[1].into()], BTreeMap::from([(1, Member::default())])).unwrap();
    machine.pass(&RaftEntry { log_id: log_id(1, 0), payload: EntryPayload::Membership(membership.clone()) });
    assert_eq!(machine.raft_position().membership, StoredMembership::new(Some(log_id(1, 0)), membership));
    assert_eq!(machine.applied_log_id(), None);
}

#[test]
fn proposal_survives_encoding_and_prints_no_client_data() {
    let put = command::Op::Put(PutRequest::new("key", "secret"));
    let proposal = Proposal::new(vec![Command { op: Some(put), ..Command::default() }; 2]);
    assert!(matches!(super::decode_payload(proposal.encoded()), Ok(EntryPayload::Normal(decoded)) if decoded == proposal));
    assert_eq!(format!("{proposal}, {proposal:?}"), "2 commands, 2 commands");
}
