//! Builds a state from the intact records of a damaged one, and determines which keys the loss may affect. A *record* is one put or
//! deletion in the history.
//!
//! [`salvage`] first copies the intact records and metadata into a new state. It then replays the Raft log onto that state, as far as that
//! is safe, and finally compacts the history past the lost records.
//!
//! The key in a damaged record cannot be trusted, so the record may have been a put or a deletion of any key that has no later record.
//! However, each put raises its key's version by one. If the gaps in the versions account for all lost records, only overwritten values are
//! lost. Each line below is a history, in which `a v1` is the put that wrote version 1 of the key a:
//!
//! ```text
//! a v1   lost   c v1   b v2      one record is lost, and b lacks v1: every key is current
//! a v1   lost   c v1             a may be stale or deleted, and a key may be missing; c is current
//! ```
//!
//! # Invariants
//! - Every saved value was written to its key at its revision.
//! - A history with holes is compacted, so that no read or watch silently misses a record.
//! - A log entry is replayed only if the loss cannot change its effect.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use openraft::EntryPayload;
use prost::Message;

use super::offline::{OfflineState, Replay};
use crate::error::{Error, Result};
use crate::proto::etcdserverpb::PutRequest;
use crate::proto::etcdserverpb::request_op::Request;
use crate::proto::internal::{self, command::Op};
use crate::proto::{KeyValueRef, leading_key};
use crate::raft::RaftEntry;
use crate::raft::seed::{BATCH_BYTES, UNCACHED};
use crate::state::mvcc::META_COMPACTED;
use crate::storage::history::History;
use crate::storage::history::salvage::{DamagedHistory, Salvaged};
use crate::storage::sled::{DamagedStore, Sled};
use crate::storage::wal::Wal;
use crate::storage::{Record, Revision, files};

/// The losses of a salvaged state.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Salvage {
    /// The number of lost records. Each is a put or a deletion of one key.
    pub lost_records: u64,
    /// The revisions in which the lost records lie, in ascending order.
    pub lost_revisions: Vec<RangeInclusive<i64>>,
    /// The number of other lost items, such as leases, users, roles, and the setting that enables authentication.
    pub lost_metadata: u64,
    /// The keys found in the remains of the lost records. They are only a hint, because a key may be damaged or missing too.
    pub damaged_keys: Vec<Bytes>,
    /// The saved keys that a lost record may have overwritten or deleted, in ascending order. All others are as of the saved revision.
    pub possibly_stale_keys: Vec<Bytes>,
    /// Whether a lost record may have created a key that was not saved.
    pub may_lack_keys: bool,
    /// Whether writes after the saved revision may be lost, because the log is damaged, its entries depend on the lost items, or only the
    /// entries that are known to be committed were replayed.
    pub may_lack_later_writes: bool,
}

/// Salvages the state in `dir`, using the directory `scratch`, and replays the log onto it. `extent` says whether to replay all entries, or
/// only those that are known to be committed.
///
/// # Errors
/// `Corrupt` if the damage leaves no way to find the records; `Io`.
pub(super) fn salvage(dir: &Path, scratch: &Path, log: &Wal, log_dir: &Path, extent: Replay) -> Result<(OfflineState, Salvage)> {
    let built = scratch.join("salvaged");
    let copy = scratch.join("copy");
    let mut report = copy_intact(dir, &copy, &built)?;
    files::remove_tree(&copy)?;
    let state = OfflineState::open(&built)?;
    let store = state.machine.store();
    let stored_revision = store.revision();

    // Replay stops at the first entry whose effect may depend on the loss. Any entry may depend on a lost lease or user. `may_lack_keys`
    // means that keys may be missing or stale. Then only a *blind* entry, which does not depend on the existing keys, is safe.
    let is_safe = |entry: &RaftEntry| report.lost_metadata == 0 && (!report.may_lack_keys || is_blind(entry));
    // `replay_while` returns the index at which it has stopped early, or `None` if it has reached the end of the log.
    let is_replayed = match state.replay_while(log, log_dir, extent, is_safe) {
        Err(Error::Corrupt { .. }) => false,
        replayed => replayed?.is_none(),
    };
    report.may_lack_later_writes = !is_replayed || extent != Replay::All;

    // A key that the replay has overwritten or deleted is no longer stale. `stored_revision` is the revision before the replay.
    let is_stored = |key: &Bytes| store.begin().current(key).is_some_and(|found| found.revision.main <= stored_revision);
    report.possibly_stale_keys.retain(is_stored);
    // Compact past the holes in the history, so that no read or watch misses a record. Skip that if the compacted revision
    // (`revisions().1`) is past them already.
    if !report.lost_revisions.is_empty() && store.revisions().1 < stored_revision {
        store.compact(stored_revision)?;
    }
    Ok((state, report))
}

/// Writes the intact part of the state in `dir` as a new state in `built`. The damaged state is read through a working copy in `copy`.
fn copy_intact(dir: &Path, copy: &Path, built: &Path) -> Result<Salvage> {
    let hopeless =
        || Error::Corrupt { path: dir.to_owned(), offset: None, what: "its index is unreadable, so nothing can be salvaged".into() };
    let store = DamagedStore::open_copy(dir, copy).map_err(|err| if matches!(err, Error::Corrupt { .. }) { hopeless() } else { err })?;
    let damaged = DamagedHistory::open(store).ok_or_else(hopeless)?;
    let applied = damaged.applied();
    let newest = internal::Applied::decode(applied.clone()).map_err(|_| hopeless())?.revision;

    let (history, _) = History::open(Arc::new(Sled::open_with(built, false)?), UNCACHED, &mut |_, _| Ok(()))?;
    let mut versions = Versions::default();
    let mut damaged_keys = BTreeSet::new();
    let (mut metas, losses) = damaged.read(newest, &mut |found| {
        match found {
            Salvaged::Intact(rev, record) => {
                versions.add(rev, &record);
                history.append(rev, record);
            }
            Salvaged::Remains(bytes) => damaged_keys.extend(leading_key(&bytes).map(|key| Bytes::copy_from_slice(&key))),
        }
        if history.unwritten_bytes() >= BATCH_BYTES as u64 {
            history.commit(applied.clone());
            history.write_out()?;
        }
        Ok(())
    })?;

    // The *compaction mark* is the revision of the last compaction, or -1 if there was none.
    let compacted = metas.get(META_COMPACTED).and_then(|mark| mark[..].try_into().ok()).map_or(-1, i64::from_be_bytes);
    // If the gaps in the keys' versions account for every lost record, only overwritten values are lost. That cannot be concluded if some
    // damage could not be located, because the number of lost records is then only an estimate.
    let are_keys_current = !losses.is_unlocated && versions.missing_after(compacted) == losses.records;
    // Keep the store's revision from going back. The store takes its revision from its last record or from the compaction mark, and the
    // last record may be lost, so move the mark to the newest revision. That is unnecessary if all keys are current: each lost record is
    // then followed by an intact one that overwrote it.
    if !are_keys_current {
        metas.insert(META_COMPACTED.to_vec(), Bytes::copy_from_slice(&newest.to_be_bytes()));
    }
    metas.into_iter().for_each(|(name, value)| history.put_meta(&name, Some(value)));
    history.commit(applied);
    history.sync()?;
    history.backend().close();

    // Unless the versions have shown that all keys are current, any key without an intact put after the last loss may be stale. If no loss
    // was located, that is every key.
    let last_loss = losses.revisions.last().map_or(newest, |lost| *lost.end());
    Ok(Salvage {
        lost_records: losses.records,
        lost_revisions: losses.revisions,
        lost_metadata: losses.metas,
        damaged_keys: damaged_keys.into_iter().collect(),
        possibly_stale_keys: if are_keys_current { Vec::new() } else { versions.keys_unchanged_after(last_loss) },
        may_lack_keys: !are_keys_current,
        may_lack_later_writes: false,
    })
}

/// Whether an entry writes the same values at the same revisions, whatever keys the store has.
fn is_blind(entry: &RaftEntry) -> bool {
    let EntryPayload::Normal(proposal) = &entry.payload else { return true };
    let is_plain = |put: &PutRequest| !put.ignore_value && !put.ignore_lease;
    proposal.commands().iter().all(|command| match &command.op {
        Some(Op::Put(put)) => is_plain(put),
        Some(Op::Txn(txn)) => {
            txn.compare.is_empty() && txn.success.iter().all(|op| matches!(&op.request, Some(Request::RequestPut(put)) if is_plain(put)))
        }
        Some(Op::DeleteRange(_) | Op::LeaseRevoke(_) | Op::LeaseExpiry(_)) => false,
        _ => true,
    })
}

/// Follows each key's versions through the intact records.
#[derive(Default)]
struct Versions {
    /// The last put of each key that has not been deleted since.
    live: BTreeMap<Bytes, Put>,
    /// For each gap in a key's versions: a lower bound of the revisions of the missing puts, and the number of those puts.
    gaps: Vec<(i64, u64)>,
}

struct Put {
    revision: i64,
    created: i64,
    version: i64,
}

impl Versions {
    fn add(&mut self, rev: Revision, record: &Record) {
        // Skip a malformed record here. It is reported when the new state is opened.
        let Ok(kv) = KeyValueRef::parse(&record.bytes) else { return };
        if record.tombstone {
            self.live.remove(kv.key);
            return;
        }

        let put = Put { revision: rev.main, created: kv.create_revision, version: kv.version };
        // Find the key's last known version and its revision. If the key has been created since, count from version 0 at its creation.
        let (from, version) = match self.live.insert(Bytes::copy_from_slice(kv.key), put) {
            Some(before) if before.created == kv.create_revision => (before.revision, before.version),
            _ => (kv.create_revision, 0),
        };
        if kv.version > version + 1 {
            self.gaps.push((from, (kv.version - version - 1) as u64));
        }
    }

    /// The number of overwritten puts that are missing because of the damage. A gap that may begin at or before `compacted` does not count,
    /// because the compaction may have removed its puts.
    fn missing_after(&self, compacted: i64) -> u64 {
        self.gaps.iter().filter(|(from, _)| *from > compacted).map(|(_, missing)| missing).sum()
    }

    fn keys_unchanged_after(self, revision: i64) -> Vec<Bytes> {
        self.live.into_iter().filter(|(_, put)| put.revision <= revision).map(|(key, _)| key).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::proto::KeyValue;
    use crate::proto::etcdserverpb::{Compare, DeleteRangeRequest, LeaseGrantRequest, LeaseRevokeRequest, TxnRequest};
    use crate::raft::{Proposal, log_id};

    #[test]
    fn only_writes_that_ignore_the_existing_keys_are_blind() {
        let put = || PutRequest::new("a", "");
        for (op, expected) in [
            (Op::Put(put()), true),
            (Op::Put(PutRequest { ignore_value: true, ..put() }), false),
            (Op::Txn(TxnRequest::new().then(put())), true),
            (Op::Txn(TxnRequest::new().then(PutRequest { ignore_lease: true, ..put() })), false),
            (Op::Txn(TxnRequest::new().when(Compare::missing("a")).then(put())), false),
            (Op::Txn(TxnRequest::new().then(DeleteRangeRequest::key("a"))), false),
            (Op::DeleteRange(DeleteRangeRequest::key("a")), false),
            (Op::LeaseGrant(LeaseGrantRequest { id: 1, ttl: 60 }), true),
            (Op::LeaseRevoke(LeaseRevokeRequest { id: 1 }), false),
        ] {
            let commands = [Op::Put(put()), op.clone()].map(|op| internal::Command { op: Some(op), ..internal::Command::default() });
            let entry = RaftEntry { log_id: log_id(1, 1), payload: EntryPayload::Normal(Proposal::new(commands.to_vec())) };
            assert_eq!(is_blind(&entry), expected, "{op:?}");
        }
    }

    #[test]
    fn deleted_key_is_not_reported_as_stale() {
        let mut versions = Versions::default();
        for (main, key, tombstone) in [(2, "a", false), (3, "b", false), (4, "a", true)] {
            let kv = KeyValue { key: key.into(), create_revision: main, mod_revision: main, version: 1, ..KeyValue::default() };
            versions.add(Revision { main, sub: 0 }, &Record { bytes: kv.encode_to_vec().into(), tombstone });
        }
        assert_eq!(versions.keys_unchanged_after(5), [Bytes::from("b")]);
    }
}
