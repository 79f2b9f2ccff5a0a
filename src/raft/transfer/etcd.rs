//! Writes a snapshot in etcd's format, which etcd's tools can restore: a [bbolt](crate::storage::bolt) file followed by its SHA-256.
//!
//! | bucket | content |
//! |---|---|
//! | `key` | the history: the key is `<revision>_<sub-revision>`, with a `t` suffix for a deletion; the value is the encoded key-value |
//! | `meta` | the compaction revision and the applied log position |
//! | `lease`, `auth`, `authUsers`, `authRoles`, `alarm`, `members`, `members_removed` | the metadata |
//! | `cluster` | nothing: etcd decides its cluster version anew |
//!
//! ```text
//! writer = EtcdSnapshotWriter::new(machine.begin_snapshot()?, &raft)?
//! while !writer.is_finished() { send(writer.step()?) }
//! ```
//!
//! Leases are written without their checkpoints (recorded remaining times). An etcd without the feature `LeaseCheckpoint` never clears a
//! checkpoint. If a lease had one, each renewal would grant only the recorded time instead of the TTL.
//!
//! # Invariants
//! - The snapshot has the same history as a snapshot [for a member](super::write): the records that the last compaction keeps.
//! - A step produces about [`STEP_BYTES`], exceeded by at most one record.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::Bytes;
use prost::Message;
use serde_json::json;

use crate::error::{Error, Result};
use crate::proto::etcdserverpb::Member;
use crate::raft::alarms::META_ALARM;
use crate::raft::machine::META_LEASE;
use crate::raft::machine::snapshots::SnapshotStart;
use crate::state::auth::store::{AuthStore, META_AUTH};
use crate::state::lease::Lease;
use crate::state::mvcc::Pin;
use crate::state::snapshot::CHUNK;
use crate::storage::Revision;
use crate::storage::bolt::{BoltWriter, BucketSize};
use crate::storage::history::RECORD_OVERHEAD;
use crate::util::checksum::Sha256;

use super::write::STEP_BYTES;

/// The length of a revision key, including the deletion marker.
const REVISION_BYTES: usize = 18;

/// A lease as etcd stores it.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct StoredLease {
    #[prost(int64, tag = "1")]
    pub id: i64,
    #[prost(int64, tag = "2")]
    pub ttl: i64,
    #[prost(int64, tag = "3")]
    pub remaining_ttl: i64,
}

/// The parts of an etcd database that describe the member rather than the store.
pub(crate) struct RaftMetadata<'a> {
    pub members: &'a [Member],
    pub removed: &'a BTreeSet<u64>,
    /// The term and index of the last applied entry, for a database that etcd will start on directly. `None` for a snapshot, whose position
    /// etcd's restore overwrites anyway.
    pub position: Option<(u64, u64)>,
    pub storage_version: Option<&'a str>,
}

/// Produces a snapshot in etcd's format, in bounded steps.
pub(crate) struct EtcdSnapshotWriter {
    bolt: BoltWriter,
    sum: Sha256,
    /// The metadata buckets that remain to be written.
    metadata: VecDeque<Bucket>,
    /// Pins the snapshot's revision, so that no compaction removes it.
    pin: Pin,
    /// The revision of the last compaction; not positive if there was none.
    compacted: i64,
    /// Pins the history from the last compaction on, until the writer is dropped.
    floor: Pin,
    /// The entries of the bucket named `meta`. It is written after the records, and is not part of `metadata`.
    meta: Vec<(&'static str, Vec<u8>)>,
    /// The next revision to write.
    next: Revision,
    progress: Progress,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Progress {
    Metadata,
    Records,
    /// All buckets are written. The file's padding and its root page remain.
    End,
    Finished,
}

/// A bucket's name and its entries, in key order.
type Bucket = (&'static str, VecDeque<(Vec<u8>, Vec<u8>)>);

impl EtcdSnapshotWriter {
    /// Starts a snapshot. Encodes all metadata up front.
    ///
    /// # Errors
    /// Stored metadata is damaged.
    pub fn new(start: SnapshotStart, raft: &RaftMetadata<'_>) -> Result<EtcdSnapshotWriter> {
        let buckets = metadata_buckets(&start.metas, raft.members, raft.removed).map_err(Error::Failed)?;
        let stats = start.pin.store().history().stats();
        // The file's size must be fixed up front, so compute an upper bound for each bucket. `live_bytes` includes `RECORD_OVERHEAD` for
        // each record; in bbolt, a record has a revision key instead.
        let history = BucketSize {
            entries: stats.live_records,
            bytes: stats.live_bytes + (REVISION_BYTES as u64) * stats.live_records - RECORD_OVERHEAD * stats.live_records,
            longest_key: REVISION_BYTES,
        };

        let meta = meta(&start, raft);
        let meta_size = BucketSize::of(meta.iter().map(|(name, value)| (name.as_bytes(), &value[..])));
        let sizes = buckets.iter().map(|(_, entries)| BucketSize::of(entries.iter().map(|(key, value)| (&key[..], &value[..]))));
        let bolt = BoltWriter::new(sizes.chain([history, meta_size]));

        let SnapshotStart { pin, floor, compacted, .. } = start;
        Ok(EtcdSnapshotWriter {
            bolt,
            sum: Sha256::new(),
            metadata: buckets.into(),
            pin,
            compacted,
            floor,
            meta,
            next: Revision::default(),
            progress: Progress::Metadata,
        })
    }

    /// The size of all chunks together.
    pub fn size(&self) -> u64 {
        self.bolt.size() + Sha256::BYTES as u64
    }

    /// Whether all chunks have been produced.
    pub fn is_finished(&self) -> bool {
        self.progress == Progress::Finished
    }

    /// Produces the next chunks, reading from disk. The final chunk is the checksum alone, as etcd sends it.
    ///
    /// # Errors
    /// Errors from reading the history; `Compacted` if the writer's pin on the history (`floor`) was revoked.
    pub fn step(&mut self) -> Result<VecDeque<Bytes>> {
        let chunks = self.encode_step();
        self.floor.validate(chunks)
    }

    fn encode_step(&mut self) -> Result<VecDeque<Bytes>> {
        match self.progress {
            Progress::Metadata => self.put_metadata(),
            Progress::Records => self.put_records()?,
            // The call in this arm's condition does the work: `finish_step` writes a part of the remainder, and returns whether the file is
            // complete.
            Progress::End if self.bolt.finish_step(STEP_BYTES)? => self.progress = Progress::Finished,
            Progress::End | Progress::Finished => {}
        }

        // Emit only whole chunks, until the end.
        let mut chunks = VecDeque::new();
        let bytes_min = if self.is_finished() { 1 } else { CHUNK };
        while self.bolt.written() >= bytes_min {
            let chunk = self.bolt.take(CHUNK);
            self.sum.update(&chunk);
            chunks.push_back(chunk);
        }
        if self.is_finished() {
            chunks.push_back(Bytes::copy_from_slice(&self.sum.hash()));
        }
        Ok(chunks)
    }

    fn put_metadata(&mut self) {
        let mut bytes = 0;
        while let Some((name, entries)) = self.metadata.front_mut() {
            match entries.pop_front() {
                Some((key, value)) => {
                    self.bolt.put(&key, &value);
                    bytes += key.len() + value.len();
                }
                None => {
                    self.bolt.finish_bucket(name);
                    self.metadata.pop_front();
                }
            }
            if bytes >= STEP_BYTES {
                return;
            }
        }
        self.progress = Progress::Records;
    }

    fn put_records(&mut self) -> Result<()> {
        let end = Revision { main: self.pin.at() + 1, sub: 0 };
        let EtcdSnapshotWriter { bolt, pin, compacted, next, .. } = self;
        let mut bytes = 0;
        let mut is_scan_complete = true;
        pin.store().history().scan(*next, end, &mut |revision, record| {
            // Skip the records that the last compaction has dropped, but that are still waiting to be removed.
            if pin.store().is_kept(*compacted, revision, record)? {
                bolt.put(&revision_key(revision.main, revision.sub, record.tombstone), &record.bytes);
            }
            *next = Revision { main: revision.main, sub: revision.sub + 1 };
            bytes += record.bytes.len();
            is_scan_complete = bytes < STEP_BYTES;
            Ok(is_scan_complete)
        })?;

        if is_scan_complete {
            self.bolt.finish_bucket("key");
            self.meta.iter().for_each(|(name, value)| self.bolt.put(name.as_bytes(), value));
            self.bolt.finish_bucket("meta");
            self.progress = Progress::End;
        }
        Ok(())
    }
}

/// The entries of the `meta` bucket, in key order.
fn meta(start: &SnapshotStart, raft: &RaftMetadata<'_>) -> Vec<(&'static str, Vec<u8>)> {
    // `raft.position` is set only for a database that etcd starts on directly. Without it, use the position of the state in `start`, and
    // omit `confState` (etcd's voters and learners).
    let (term, index) = raft.position.or(start.position.log_id.map(|id| (*id.leader_id, id.index))).unwrap_or_default();
    let ids = |is_learner| raft.members.iter().filter(|member| member.is_learner == is_learner).map(|member| member.id).collect::<Vec<_>>();
    let configuration =
        raft.position.map(|_| ("confState", json!({ "voters": ids(false), "learners": ids(true) }).to_string().into_bytes()));
    let compaction = (start.compacted > 0).then(|| revision_key(start.compacted, 0, false));
    let compaction = ["finishedCompactRev", "scheduledCompactRev"].into_iter().filter_map(|name| Some((name, compaction.clone()?)));
    let mut meta = Vec::from_iter(configuration);
    meta.push(("consistent_index", index.to_be_bytes().to_vec()));
    meta.extend(compaction);
    meta.extend(raft.storage_version.map(|version| ("storageVersion", version.as_bytes().to_vec())));
    meta.push(("term", term.to_be_bytes().to_vec()));
    meta
}

/// The key of a record.
fn revision_key(main: i64, sub: u32, tombstone: bool) -> Vec<u8> {
    let mark: &[u8] = if tombstone { b"t" } else { b"" };
    [&main.to_be_bytes()[..], b"_", &u64::from(sub).to_be_bytes(), mark].concat()
}

/// Builds all buckets except `key` (the history) and `meta`.
fn metadata_buckets(
    metas: &BTreeMap<Vec<u8>, Bytes>,
    members: &[Member],
    removed: &BTreeSet<u64>,
) -> std::result::Result<Vec<Bucket>, String> {
    let mut auth = AuthStore::default();
    let mut leases = Vec::new();
    let mut alarms = Vec::new();
    for (name, value) in metas {
        if name.starts_with(META_LEASE) {
            let Lease { id, ttl, .. } = Lease::decode(value)?;
            // Omit the checkpoint, because etcd with default settings never clears it, and would renew the lease only for the checkpointed
            // remaining time.
            leases.push((id.to_be_bytes().to_vec(), StoredLease { id, ttl, remaining_ttl: 0 }.encode_to_vec()));
        } else if name.starts_with(META_ALARM) {
            // etcd stores the encoded alarm as the key, with an empty value.
            alarms.push((value.to_vec(), Vec::new()));
        } else if name.starts_with(META_AUTH) {
            auth.load(name, value)?;
        }
    }
    alarms.sort();

    let settings = [("authEnabled", vec![u8::from(auth.is_enabled())]), ("authRevision", auth.revision().to_be_bytes().to_vec())];
    let users = auth.user_names().into_iter().filter_map(|name| {
        let user = auth.user(&name)?.encode_to_vec();
        Some((name.into_bytes(), user))
    });
    let roles = auth.role_names().into_iter().filter_map(|name| {
        let role = auth.role(&name)?.encode_to_vec();
        Some((name.into_bytes(), role))
    });

    let members = members.iter().map(|member| {
        let mut value = json!({ "id": member.id, "peerURLs": member.peer_urls });
        if member.is_learner {
            value["isLearner"] = true.into();
        }
        if !member.name.is_empty() {
            value["name"] = json!(member.name);
            value["clientURLs"] = json!(member.client_urls);
        }
        (format!("{:x}", member.id).into_bytes(), value.to_string().into_bytes())
    });
    let mut members: Vec<_> = members.collect();
    members.sort();
    let mut removed: Vec<_> = removed.iter().map(|id| (format!("{id:x}").into_bytes(), b"removed".to_vec())).collect();
    removed.sort();

    Ok(vec![
        ("alarm", alarms.into()),
        ("auth", settings.into_iter().map(|(name, value)| (name.as_bytes().to_vec(), value)).collect()),
        ("authRoles", roles.collect()),
        ("authUsers", users.collect()),
        ("cluster", VecDeque::new()),
        ("lease", leases.into()),
        ("members", members.into()),
        ("members_removed", removed.into()),
    ])
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::machine::lease_name;

    #[test]
    fn lease_is_written_without_checkpoint() {
        let lease = Lease { id: 7, ttl: 3600, remaining_ttl: 300 };
        let metas = BTreeMap::from([(lease_name(7), Bytes::copy_from_slice(&lease.encode()))]);
        let (_, leases) = metadata_buckets(&metas, &[], &BTreeSet::new()).unwrap().into_iter().find(|(name, _)| *name == "lease").unwrap();
        let stored: Vec<StoredLease> = leases.iter().map(|(_, value)| StoredLease::decode(&value[..]).unwrap()).collect();
        assert_eq!(stored, [StoredLease { id: 7, ttl: 3600, remaining_ttl: 0 }]);
    }
}
