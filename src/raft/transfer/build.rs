//! Builds a new store, next to the current one, from a received file in [the snapshot format](crate::state::snapshot).
//!
//! `CURRENT` is the file that names the store in use. The diagram shows a snapshot from the leader. A state that the member has fetched by
//! itself is built in the same way, but is installed without openraft.
//!
//! ```text
//! incoming-<id>  --StateBuilder::step, a bounded amount at a time-->  a new store in the state directory, synced
//!                --finish: read back in full, as at startup-------->  PreparedState
//! PreparedState  --openraft, between two applied entries----------->  CURRENT names it: a restart uses it from now on
//!                                                                     StateMachine::replace: requests use it from now on
//!                --openraft, after that---------------------------->  the log is purged up to the snapshot's last entry
//! ```
//!
//! # Invariants
//! - The old store is unchanged until `CURRENT` names the new one. A file that is truncated, damaged, or from another cluster, or that ends
//!   at a different entry than its sender claims, yields an error that names the file. The new store's files are then removed.
//! - The data is checked three times. The decoder verifies the file's checksums and item counts. Reading the new store back verifies the
//!   store's own checksums. Finally, the store's revision must equal the one in the file's header.
//! - The new store records the snapshot's last entry ([`META_INSTALLED`]). If the log ends before that entry at startup, the installation
//!   was interrupted, and startup [finishes](StateMachine::installed) the purge. In no other case may the state be ahead of the log.

use std::fs::File;
use std::io::BufReader;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use prost::Message;

use crate::error::{Error, Result};
use crate::proto::internal;
use crate::state::mvcc::Store;
use crate::state::snapshot::{Decoder, Header, Item};
use crate::storage::Backend;
use crate::storage::history::{History, HistoryOptions, META_BYTES_MAX, META_NAME_BYTES_MAX};

use crate::raft::machine::{META_INSTALLED, PreparedState, StateMachine};
use crate::raft::{LogId, log_id, log_id_to_proto};

/// Bytes written to the new store per step, exceeded by at most one item: some tens of milliseconds of disk time.
const STEP_BYTES: usize = 2 << 20;

/// The read buffer of the file.
const READ_BYTES: usize = 256 << 10;

/// Builds a state from a snapshot file, in steps. All methods block on disk I/O.
pub(crate) struct StateBuilder {
    path: PathBuf,
    decoder: Decoder<BufReader<File>>,
    /// The new store's files, to which `history` writes.
    backend: Arc<dyn Backend>,
    history: History,
    /// The encoded position of the finished state: `last`, and the revision in the file's header. Each step's commit stores it.
    applied: Bytes,
    /// The last log entry that the snapshot includes.
    last: LogId,
}

impl StateBuilder {
    /// Opens the file and creates an empty store next to the current one. The snapshot must match `cluster_id` and `last`.
    ///
    /// # Errors
    /// `Format` or `Corrupt`, naming the file; `Io`.
    pub fn begin(path: &Path, machine: &StateMachine, cluster_id: u64, last: LogId) -> Result<StateBuilder> {
        let file = File::open(path).map_err(|err| Error::io("open", path, err))?;
        let decoder = Decoder::for_transfer(BufReader::with_capacity(READ_BYTES, file), path)?;
        let header = decoder.header();
        check(header, cluster_id, last).map_err(|what| Error::Format { path: path.to_owned(), what })?;

        let applied = internal::Applied { log_id: Some(log_id_to_proto(last)), revision: header.revision };
        let backend = machine.store().history().backend().create_replacement()?;
        // Use no cache, because nothing reads this history before `finish` opens it again.
        let options = HistoryOptions { cache_bytes: 1, ..HistoryOptions::default() };
        let (history, _) = History::open(backend.clone(), options, &mut |_, _| Ok(()))?;
        Ok(StateBuilder { path: path.to_owned(), decoder, backend, history, applied: applied.encode_to_vec().into(), last })
    }

    /// Writes the next part of the file to the new store. Returns whether more remains.
    ///
    /// # Errors
    /// A damaged file, with the offset at which the damage was detected; `Io`.
    pub fn step(&mut self) -> Result<bool> {
        let mut bytes = 0;
        let mut more = true;
        while more && bytes < STEP_BYTES {
            match self.decoder.next_item()? {
                None => more = false,
                Some(Item::Meta { key, value }) => {
                    if key.len() > META_NAME_BYTES_MAX || key.len() + value.len() > META_BYTES_MAX {
                        let what = format!("metadata item {:?} is larger than this release supports", key.escape_ascii().to_string());
                        return Err(Error::Corrupt { path: self.path.clone(), offset: None, what });
                    }
                    bytes += key.len() + value.len();
                    self.history.put_meta(&key, Some(value));
                }
                Some(Item::Record { main, sub, tombstone, bytes: record }) => {
                    bytes += record.len();
                    // The decoder has checked the order and the size.
                    self.history.append(crate::storage::Revision { main, sub }, crate::storage::Record { bytes: record, tombstone });
                }
            }
        }

        if !more {
            self.history.put_meta(META_INSTALLED, Some(log_id_to_proto(self.last).encode_to_vec().into()));
        }
        self.history.commit(self.applied.clone());
        self.history.write_out()?;
        Ok(more)
    }

    /// Syncs the new store and reads it back, ready to replace the old one. Call it after the last [step](Self::step).
    ///
    /// # Errors
    /// `Corrupt` if the store does not match the snapshot; `Io`.
    pub fn finish(self, machine: &StateMachine, options: HistoryOptions) -> Result<PreparedState> {
        let StateBuilder { path, decoder, backend, history, last, .. } = self;
        if decoder.summary().is_none() {
            return Err(Error::Failed(format!("the snapshot {} was not read to its end", path.display())));
        }

        history.sync()?;
        drop(history);

        // Read the store back. `attached` collects the keys that have a lease. `prepare` checks the store's revision against the one in the
        // stored `applied`, which came from the file's header.
        let mut attached = Vec::new();
        let (store, saved) = Store::open(backend, options, &mut |lease, key| attached.push((lease, key)))?;
        let prepared = machine.prepare(Arc::new(store), saved, attached)?;
        match prepared.meta().last_log_id {
            Some(found) if found == last => Ok(prepared),
            found => Err(Error::Failed(format!("the snapshot {} produced a state at entry {found:?}; expected {last}", path.display()))),
        }
    }
}

fn check(header: &Header, cluster_id: u64, last: LogId) -> std::result::Result<(), String> {
    if header.cluster_id != cluster_id {
        return Err(format!("the snapshot belongs to cluster {:x}, not {cluster_id:x}", header.cluster_id));
    }
    let applied = log_id(header.applied.term, header.applied.index);
    if applied != last {
        return Err(format!("the snapshot ends at entry {applied}, but its sender claims {last}"));
    }
    Ok(())
}

#[cfg(test)]
pub(in crate::raft) mod tests {
    use std::fs;
    use std::time::Duration;

    use openraft::EntryPayload;
    use openraft::storage::RaftStateMachine;

    use super::*;
    use crate::proto::etcdserverpb::{AlarmRequest, CompactionRequest, DeleteRangeRequest, LeaseCheckpoint, LeaseGrantRequest, PutRequest};
    use crate::proto::internal::{Command, command::Op};
    use crate::raft::apply::Applier;
    use crate::raft::machine::snapshots::SnapshotStart;
    use crate::raft::transfer::write::SnapshotWriter;
    use crate::raft::{Membership, Payload, Proposal, RaftEntry};
    use crate::state::lease::{Lessor, LessorOptions};
    use crate::state::snapshot::Trailer;
    use crate::storage::sled::Sled;
    use crate::util::sync::lock;

    const CLUSTER: u64 = 0xc;

    pub fn tempdir() -> tempfile::TempDir {
        tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir()).unwrap()
    }

    pub fn open(dir: &Path) -> Arc<StateMachine> {
        open_on(Arc::new(Sled::open(dir).unwrap()), HistoryOptions::default())
    }

    pub fn open_on(backend: Arc<dyn Backend>, options: HistoryOptions) -> Arc<StateMachine> {
        let mut attached = Vec::new();
        let (store, saved) = Store::open(backend, options, &mut |lease, key| attached.push((lease, key))).unwrap();
        let lessor = Lessor::new(LessorOptions::default());
        let clock = Arc::new(|| Duration::ZERO);
        let machine = StateMachine::new(Arc::new(store), saved, attached, lessor, clock, Duration::MAX, Arc::default());
        Arc::new(machine.unwrap())
    }

    pub fn apply(machine: &Arc<StateMachine>, payloads: impl IntoIterator<Item = Payload>) {
        let next = machine.applied_log_id().map_or(1, |id| id.index + 1);
        for (index, payload) in (next..).zip(payloads) {
            machine.apply_entry(&RaftEntry { log_id: log_id(2, index), payload }, false).unwrap();
        }
    }

    pub fn commands(ops: impl IntoIterator<Item = Op>) -> Payload {
        let commands = ops.into_iter().map(|op| Command { id: 0, op: Some(op), ..Command::default() }).collect();
        EntryPayload::Normal(Proposal::new(commands))
    }

    fn put(key: String, lease: i64) -> Op {
        Op::Put(PutRequest { key: key.into(), value: vec![b'v'; 1000].into(), lease, ..PutRequest::default() })
    }

    /// Fills a state with a few hundred keys, deletions, a lease, an alarm, a compaction and a membership.
    fn populate(machine: &Arc<StateMachine>) {
        let members = [(1, internal::Member { name: "a".into(), ..internal::Member::default() })];
        let membership = Membership::new(vec![[1].into()], std::collections::BTreeMap::from(members)).unwrap();
        apply(machine, [EntryPayload::Membership(membership), commands((0..300).map(|key| put(format!("k{key:03}"), 0)))]);
        let delete = |key: i32| Op::DeleteRange(DeleteRangeRequest { key: format!("k{key:03}").into(), ..DeleteRangeRequest::default() });
        let alarm = Op::Alarm(AlarmRequest { action: 1, member_id: 1, alarm: 1 });
        let grant = Op::LeaseGrant(LeaseGrantRequest { id: 7, ttl: 100 });
        let compact = Op::Compaction(CompactionRequest { revision: 310, physical: false });
        let version = Op::ClusterVersion(internal::ClusterVersion { version: "3.7.0".into() });
        apply(machine, [commands((0..50).map(delete)), commands([grant, put("leased".into(), 7), alarm, compact, version])]);
        assert_eq!(machine.metas().get(&b"cluster/version"[..]).map(|version| &version[..]), Some(&b"3.7.0"[..]));
    }

    /// Entries here are in term 2. A lease that expired in another term may have been renewed by an intervening leader.
    #[test]
    fn expiry_applies_only_in_its_term() {
        let dir = tempdir();
        let machine = open(dir.path());
        let grant = Op::LeaseGrant(LeaseGrantRequest { id: 7, ttl: 100 });
        let expiry = |term| Op::LeaseExpiry(internal::LeaseExpiry { id: 7, term });
        apply(&machine, [commands([grant, put("leased".into(), 7)]), commands([expiry(1), expiry(3), expiry(0)])]);
        assert!(lock(&machine.lessor).contains(7) && machine.store().get(b"leased", 0).unwrap().is_some());
        apply(&machine, [commands([expiry(2)])]);
        assert!(!lock(&machine.lessor).contains(7) && machine.store().get(b"leased", 0).unwrap().is_none());
    }

    /// Like lease expiries, checkpoints apply only in the term in which the leader determined them.
    #[test]
    fn checkpoint_applies_only_in_its_term() {
        let dir = tempdir();
        let machine = open(dir.path());
        let grant = |id| Op::LeaseGrant(LeaseGrantRequest { id, ttl: 1000 });
        let seen = |term, left| {
            let one = |id| LeaseCheckpoint { id, remaining_ttl: left };
            Op::LeaseCheckpoints(internal::LeaseCheckpoints { term, checkpoints: vec![one(7), one(9), one(8)] })
        };
        let left = |id| {
            let mut lessor = lock(&machine.lessor);
            lessor.demote();
            lessor.promote(Duration::ZERO, Duration::ZERO);
            lessor.time_to_live(id, Duration::ZERO, false).map(|found| found.remaining)
        };
        apply(&machine, [commands([grant(7), grant(8)]), commands([seen(1, 100), seen(3, 100)])]);
        assert_eq!((left(7), left(8), left(9)), (Some(1000), Some(1000), None));
        apply(&machine, [commands([seen(2, 600)])]);
        assert_eq!((left(7), left(8)), (Some(600), Some(600)));
        let forget = Op::LeaseCheckpoint(LeaseCheckpoint { id: 7, remaining_ttl: 0 });
        apply(&machine, [commands([forget])]);
        assert_eq!((left(7), left(8)), (Some(1000), Some(600)));
    }

    pub fn written(machine: &StateMachine, to: &Path) -> LogId {
        write(machine.begin_snapshot().unwrap(), to)
    }

    pub fn write(start: SnapshotStart, to: &Path) -> LogId {
        let last = start.position.log_id.unwrap();
        let mut writer = SnapshotWriter::with_trailer(CLUSTER, 1, 0, start, Trailer::Zeros).unwrap();
        let mut bytes = Vec::new();
        while !writer.is_finished() {
            bytes.extend(writer.step().unwrap().into_iter().flatten());
        }
        fs::write(to, bytes).unwrap();
        last
    }

    pub fn built(machine: &StateMachine, file: &Path, last: LogId) -> Result<PreparedState> {
        let mut builder = StateBuilder::begin(file, machine, CLUSTER, last)?;
        while builder.step()? {}
        builder.finish(machine, HistoryOptions::default())
    }

    /// The observable contents of a state.
    fn seen(machine: &StateMachine) -> impl PartialEq + std::fmt::Debug + use<> {
        machine.check().unwrap();
        let position = machine.applied();
        let store = machine.store();
        let hash = store.hash(0).unwrap();
        (store.revisions(), (hash.hash, hash.compacted), position.log_id, position.membership, machine.metas())
    }

    #[test]
    fn snapshot_transfers_whole_state_and_survives_restart() {
        let from = tempdir();
        let to = tempdir();
        let file = tempdir();
        let sender = open(from.path());
        let receiver = open(to.path());
        populate(&sender);
        apply(&receiver, [commands([put("old".into(), 0)])]);
        let file = file.path().join("incoming");
        let last = written(&sender, &file);
        // Later writes are not in the snapshot.
        let at_once = seen(&sender);
        apply(&sender, [commands([put("later".into(), 0)])]);
        let reader = receiver.store();
        let prepared = built(&receiver, &file, last).unwrap();
        prepared.store().history().backend().activate().unwrap();
        receiver.replace(prepared);
        assert_eq!(seen(&receiver), at_once);
        assert_eq!(receiver.durable().log_id, Some(last));
        assert!(lock(&receiver.lessor).contains(7));
        // Existing readers can still use the old store; its files are removed after the last reader is done.
        assert!(reader.get(b"old", 0).unwrap().is_some() && receiver.take_unused().is_empty());
        drop(reader);
        assert_eq!(receiver.take_unused().len(), 1);
        assert_eq!(fs::read_dir(to.path()).unwrap().count(), 3, "CURRENT, one generation and its values");
        // The new state applies later entries, and survives a restart.
        apply(&receiver, [commands([put("later".into(), 0)])]);
        assert_eq!(seen(&receiver), seen(&sender));
        receiver.store().history().sync().unwrap();
        let expected = seen(&receiver);
        receiver.close();
        let again = open(to.path());
        assert_eq!(seen(&again), expected);
        assert_eq!(again.installed(), Some(last));
    }

    #[test]
    fn snapshot_transfers_metadata_that_is_written_in_several_steps() {
        let [from, to, file] = [tempdir(), tempdir(), tempdir()];
        let sender = open(from.path());
        let receiver = open(to.path());
        apply(&sender, [commands((100..20_000).map(|id| Op::LeaseGrant(LeaseGrantRequest { id, ttl: 100 })))]);

        let file = file.path().join("incoming");
        let last = written(&sender, &file);
        assert!(fs::metadata(&file).unwrap().len() > 2 * crate::raft::transfer::write::STEP_BYTES as u64);
        receiver.replace(built(&receiver, &file, last).unwrap());
        assert!(seen(&receiver) == seen(&sender));
    }

    /// The fetched state may be older than the paused one, behind Raft, level with it, or ahead of it.
    #[tokio::test]
    async fn each_entry_is_applied_once_wherever_a_fetched_state_ends() {
        let entry = |index| RaftEntry { log_id: log_id(2, index), payload: commands([put("key".into(), 0)]) };
        let commit = async |machine: &Arc<StateMachine>, indexes: std::ops::RangeInclusive<u64>| {
            let entries = futures_util::stream::iter(indexes.map(|index| Ok((entry(index), None))));
            Applier { machine: machine.clone() }.apply(entries).await.unwrap();
        };
        for fetched in [1, 3, 4, 6] {
            let [from, to] = [tempdir(), tempdir()];
            let sender = open(from.path());
            let receiver = open(to.path());
            commit(&sender, 1..=fetched).await;
            commit(&receiver, 1..=2).await;
            receiver.pause();
            commit(&receiver, 3..=4).await;
            assert_eq!(receiver.applied_log_id(), Some(log_id(2, 2)));

            let file = from.path().join("snapshot");
            let prepared = built(&receiver, &file, written(&sender, &file)).unwrap();
            assert_eq!(receiver.install(prepared, false).await.unwrap(), fetched >= 2);
            assert!(receiver.purgeable().log_id <= Some(log_id(2, fetched.min(4))));
            assert_eq!(receiver.resume(), fetched >= 4);
            for index in 3..=4 {
                receiver.apply_passed(&entry(index)).await.unwrap();
            }
            assert!(receiver.resume());

            commit(&receiver, 5..=7).await;
            commit(&sender, fetched + 1..=7).await;
            assert_eq!(seen(&receiver), seen(&sender));
        }
    }

    /// Wherever a stream is truncated or modified, the error names the file and the state is unchanged.
    #[test]
    fn damaged_snapshot_is_rejected_without_changes() {
        let from = tempdir();
        let to = tempdir();
        let file = tempdir();
        let sender = open(from.path());
        let receiver = open(to.path());
        populate(&sender);
        apply(&receiver, [commands([put("old".into(), 0)])]);
        receiver.store().history().sync().unwrap();
        let before = seen(&receiver);
        let file = file.path().join("incoming");
        let last = written(&sender, &file);
        let sound = fs::read(&file).unwrap();
        let refused = |bytes: &[u8]| {
            fs::write(&file, bytes).unwrap();
            let text = built(&receiver, &file, last).err().unwrap().to_string();
            assert!(text.contains(&file.display().to_string()), "{text}");
            text
        };
        for at in [0, 7, 100, sound.len() / 2, sound.len() - 33, sound.len() - 1] {
            refused(&sound[..at]);
            let mut changed = sound.clone();
            changed[at] ^= 0x10;
            refused(&changed);
        }
        assert!(refused(&sound[..sound.len() / 2]).contains("truncated"));
        fs::write(&file, &sound).unwrap();
        assert!(StateBuilder::begin(&file, &receiver, CLUSTER + 1, last).err().unwrap().to_string().contains("cluster"));
        assert!(StateBuilder::begin(&file, &receiver, CLUSTER, log_id(2, 999)).err().unwrap().to_string().contains("999"));
        let unread = StateBuilder::begin(&file, &receiver, CLUSTER, last).unwrap();
        assert!(unread.finish(&receiver, HistoryOptions::default()).err().unwrap().to_string().contains("not read to its end"));
        let mut oversized = sender.begin_snapshot().unwrap();
        oversized.metas.insert(b"large".to_vec(), vec![0; META_BYTES_MAX].into());
        write(oversized, &file);
        assert!(refused(&fs::read(&file).unwrap()).contains("larger than this release supports"));
        fs::write(&file, &sound).unwrap();
        assert_eq!(seen(&receiver), before);
        assert_eq!(fs::read_dir(to.path()).unwrap().count(), 3, "CURRENT, one generation and its values");
        // An unfinished build leaves nothing behind either.
        let mut builder = StateBuilder::begin(&file, &receiver, CLUSTER, last).unwrap();
        assert!(builder.step().is_ok());
        drop(builder);
        drop(built(&receiver, &file, last).unwrap());
        receiver.close();
        assert_eq!(fs::read_dir(to.path()).unwrap().count(), 3, "CURRENT, one generation and its values");
        assert_eq!(seen(&open(to.path())), before);
    }
}
