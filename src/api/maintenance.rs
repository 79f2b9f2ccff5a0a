//! The Maintenance service: Status, Hash, HashKV and Snapshot. Its other methods are the node's as they are.
//!
//! Snapshot streams what the member has at one point of the log: to etcd's clients as [etcd does](crate::raft::transfer::etcd), to this crate's in the
//! [format of its backups](crate::snapshot). It is made step by step, each when the client has taken the one before: a thread for long reads is occupied for the length of a step, never while the
//! client is waited for, so that backups do not delay reads.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use futures_util::StreamExt;
use http::HeaderMap;

use crate::config::{ETCD_VERSION, STORAGE_VERSION};
use crate::error::{ApplyError, Error, Result};
use crate::node::Node;
use crate::peer::unary::CLUSTER;
use crate::proto::etcdserverpb::{AlarmType, HashKvResponse, HashResponse, Member, SnapshotResponse, StatusResponse};
use crate::raft::transfer::etcd::EtcdSnapshotWriter;
use crate::raft::transfer::write::SnapshotWriter;
use crate::throttle::Activity;

use super::Api;
use super::grpc::Responses;

/// The header with which clients of this crate ask for a backup in its own format.
pub(crate) const BACKUP: &str = "quorate-backup";

/// Snapshots that clients may take at the same time, over all connections. One more is refused with `too many requests`: each
/// pins a revision, which compaction has to keep, and holds up to a step's bytes and one record.
pub(crate) const SNAPSHOTS_MAX: usize = 8;

/// While clients write, a backup pauses after each step for this many times as long as the step took, so that it does not delay them. A
/// backup of an idle member runs at full speed.
const PAUSE_FACTOR: u32 = 2;

impl Api {
    /// This member's status, without asking other members.
    pub fn status_now(&self) -> StatusResponse {
        let node = &self.node;
        let stats = node.store().history().stats();
        let applied = node.machine.applied_log_id().map_or(0, |id| id.index);
        let alarms = node.machine.alarms();
        let alarms = alarms.iter().filter_map(|alarm| {
            let name = AlarmType::try_from(alarm.alarm).ok()?.as_str_name();
            Some(format!("memberID:{} alarm:{name} ", alarm.member_id))
        });
        let leader = if node.leadership.has_leader() { node.leadership.leader() } else { 0 };
        let leaderless = (leader == 0).then(|| ApplyError::NoLeader.to_string());
        let signed = |number: u64| i64::try_from(number).unwrap_or(i64::MAX);
        StatusResponse {
            header: Some(node.header_now()),
            version: ETCD_VERSION.into(),
            db_size: signed(stats.disk_bytes),
            leader,
            raft_index: node.committed().max(applied),
            raft_term: node.leadership.term(),
            raft_applied_index: applied,
            errors: leaderless.into_iter().chain(alarms).collect(),
            db_size_in_use: signed(stats.in_use_bytes()),
            is_learner: node.leadership.is_learner(),
            storage_version: STORAGE_VERSION.into(),
            db_size_quota: node.options.quota_bytes.map_or(-1, signed),
            downgrade_info: Some(self.downgrade_info()),
        }
    }

    /// A hash of the history up to a revision (0: the newest).
    pub async fn hash_of(&self, revision: i64) -> Result<HashKvResponse> {
        let hash = self.node.hash_kv(revision).await?;
        Ok(HashKvResponse {
            header: Some(self.node.header(hash.revision)),
            hash: hash.hash,
            compact_revision: hash.compacted,
            hash_revision: hash.hashed,
        })
    }

    /// A hash of the whole history.
    pub(super) async fn hash(&self) -> Result<HashResponse> {
        let hash = self.node.hash_kv(0).await?;
        Ok(HashResponse { header: Some(self.node.header(hash.revision)), hash: hash.hash })
    }

    pub(super) async fn snapshot(&self, headers: &HeaderMap) -> Result<Responses<SnapshotResponse>> {
        let permit = self.snapshots.clone().try_acquire_owned().map_err(|_| ApplyError::TooManyRequests)?;
        // Nodes of the embedded mode name their cluster instead, also those of the first release.
        let is_backup = headers.contains_key(BACKUP) || headers.contains_key(CLUSTER);
        let mut backup = match is_backup {
            true => Backup::start(self.node.clone(), false).await?,
            false => {
                // An etcd of the release before takes no other, which is what a downgrade is enabled for.
                let downgrade = self.downgrade_info();
                let version = if downgrade.enabled { downgrade.target_version } else { STORAGE_VERSION.into() };
                Backup::start_for_etcd(self.node.clone(), self.members(), version).await?
            }
        };
        let (first, left) = (backup.next().await?, backup.size());
        let blobs = futures_util::stream::try_unfold((first, left, backup, permit), |(blob, left, mut backup, permit)| async move {
            let Some(blob) = blob else { return Ok(None) };
            let next = backup.next().await?;
            // An estimate for a backup. Clients that stop at 0 must not do so before the end.
            let left = if next.is_some() { left.saturating_sub(blob.len() as u64).max(1) } else { 0 };
            let response = SnapshotResponse { blob, version: STORAGE_VERSION.into(), remaining_bytes: left, ..SnapshotResponse::default() };
            Ok(Some((response, (next, left, backup, permit))))
        });
        Ok(blobs.boxed())
    }
}

/// What makes the chunks.
enum Writer {
    Backup(Box<SnapshotWriter>),
    Etcd(Box<EtcdSnapshotWriter>),
}

impl Writer {
    fn is_finished(&self) -> bool {
        match self {
            Writer::Backup(writer) => writer.is_finished(),
            Writer::Etcd(writer) => writer.is_finished(),
        }
    }

    fn step(&mut self) -> Result<VecDeque<Bytes>> {
        match self {
            Writer::Backup(writer) => writer.step(),
            Writer::Etcd(writer) => writer.step(),
        }
    }
}

/// A backup under way: everything that can be read at one revision or later, chunk by chunk.
///
/// It pins what it still has to read: compaction keeps that until the backup is dropped.
pub(crate) struct Backup {
    node: Arc<Node>,
    began: Duration,
    /// None while a step is under way, and after one was cancelled.
    writer: Option<Writer>,
    /// Of all chunks together; for a backup an estimate.
    size: u64,
    ready: VecDeque<Bytes>,
    /// Whether clients write, by the store's revision.
    activity: Activity,
}

impl Backup {
    /// Begins a backup of the state that this member has now; if `newest`, once that has all that was acknowledged before.
    ///
    /// # Errors
    /// `Corrupt` if that is known to be wrong; `Stopped`; if `newest`, as a linearizable read.
    pub async fn start(node: Arc<Node>, newest: bool) -> Result<Backup> {
        let began = node.machine.now();
        let start = node.start_backup(newest).await?;
        let created = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
        let writer = SnapshotWriter::new(node.identity.cluster_id, node.identity.member_id, created.as_secs(), start)?;
        let size = node.store().history().stats().live_bytes;
        Ok(Backup::new(node, began, Writer::Backup(Box::new(writer)), size))
    }

    /// Begins a snapshot of the state that this member has now, as etcd's, with these members, and of this version of its storage.
    ///
    /// # Errors
    /// As [`start`](Self::start).
    async fn start_for_etcd(node: Arc<Node>, members: Vec<Member>, version: String) -> Result<Backup> {
        let began = node.machine.now();
        let start = node.start_backup(false).await?;
        let writer = node.blocking(move || EtcdSnapshotWriter::new(start, &members, &version)).await??;
        let size = writer.size();
        Ok(Backup::new(node, began, Writer::Etcd(Box::new(writer)), size))
    }

    fn new(node: Arc<Node>, began: Duration, writer: Writer, size: u64) -> Backup {
        Backup { node, began, writer: Some(writer), size, ready: VecDeque::new(), activity: Activity::default() }
    }

    fn size(&self) -> u64 {
        self.size
    }

    /// The next chunk, of up to 64 KiB; `None` after the last, which is the checksum alone, as etcd sends it.
    ///
    /// If the future is dropped before it is ready, the backup is over: the next call fails.
    ///
    /// # Errors
    /// What reading the storage fails with, and `Stopped` when the member stops.
    pub async fn next(&mut self) -> Result<Option<Bytes>> {
        loop {
            if let Some(chunk) = self.ready.pop_front() {
                return Ok(Some(chunk));
            }
            let Some(mut writer) = self.writer.take() else { return Err(Error::Failed("the backup was cancelled halfway".into())) };
            if writer.is_finished() {
                self.writer = Some(writer);
                return Ok(None);
            }
            let began = self.node.machine.now();
            let beside_writes = self.activity.is_recent(began, self.node.store().revision());
            let step = self.node.blocking(move || writer.step().map(|chunks| (writer, chunks))).await?;
            let (writer, chunks) = step?;
            if !writer.is_finished() && beside_writes {
                self.node.pause(PAUSE_FACTOR * self.node.machine.now().saturating_sub(began)).await?;
            }
            if writer.is_finished() {
                self.node.counters().snapshot.observe(self.node.machine.now().saturating_sub(self.began));
            }
            self.writer = Some(writer);
            self.ready = chunks;
        }
    }
}
