//! The Maintenance service, and compaction.
//!
//! Snapshot streams the member's state at one log position: in [etcd's format](crate::raft::transfer::etcd) to etcd's clients, and in the
//! [backup format](crate::state::snapshot) to this crate's clients. A [`Backup`] produces either format in steps. Each step starts only
//! after the client has consumed the output of the previous one. A blocking thread is occupied only during a step, never while waiting for
//! the client, so that backups do not delay reads.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt};
use http::HeaderMap;

use crate::config::{ETCD_VERSION, STORAGE_VERSION};
use crate::error::{ApplyError, Error, Result};
use crate::member::Member;
use crate::proto::etcdserverpb::{
    self, AlarmRequest, AlarmResponse, AlarmType, CompactionRequest, CompactionResponse, HashKvRequest, HashKvResponse, HashResponse,
    MoveLeaderRequest, SnapshotResponse, StatusResponse,
};
use crate::raft::transfer::etcd::{EtcdSnapshotWriter, RaftMetadata};
use crate::raft::transfer::write::SnapshotWriter;
use crate::runtime::environment;
use crate::runtime::throttle::IdleDetector;
use crate::state::auth::Caller;
use crate::util::unix_time;

use super::Api;
use super::grpc::Responses;
use super::methods::CallKind;

/// The header with which this crate's clients request the native backup format.
pub(crate) const BACKUP: &str = "quorate-backup";

/// Maximum concurrent snapshots across all connections. Further requests are refused with `too many requests`, because each snapshot keeps
/// a revision from being compacted, and keeps the output of one step in memory.
pub(crate) const SNAPSHOTS_MAX: usize = 8;

/// While clients are writing, a backup pauses after each step, so that it does not delay their writes. The pause is this multiple of the
/// step's duration. A backup runs at full speed if the member is idle, or if long reads such as this backup have blocked a compaction for
/// too long (`must_hurry_reads`).
const PAUSE_FACTOR: u32 = 2;

impl Api {
    /// This member's status, without asking other members.
    pub fn status_now(&self) -> StatusResponse {
        let member = &self.member;
        let stats = member.store().history().stats();
        let applied = member.machine.applied_log_id().map_or(0, |id| id.index);
        let alarms = member.machine.alarms();
        let alarms = alarms.iter().filter_map(|alarm| {
            let name = AlarmType::try_from(alarm.alarm).ok()?.as_str_name();
            Some(format!("memberID:{} alarm:{name} ", alarm.member_id))
        });
        // `leader()` still names a leader that is gone, so report it only while `has_leader()` finds it alive.
        let leader = if member.leadership.has_leader() { member.leadership.leader() } else { 0 };
        let leaderless = (leader == 0).then(|| ApplyError::NoLeader.to_string());
        let signed = |number: u64| i64::try_from(number).unwrap_or(i64::MAX);
        StatusResponse {
            header: Some(member.header_now()),
            version: ETCD_VERSION.into(),
            // The files lag behind the state in memory. Report at least the bytes in use, because dashboards divide those by this size.
            db_size: signed(stats.disk_bytes.max(stats.in_use_bytes())),
            leader,
            raft_index: member.committed().max(applied),
            raft_term: member.leadership.term(),
            raft_applied_index: applied,
            errors: leaderless.into_iter().chain(alarms).collect(),
            db_size_in_use: signed(stats.in_use_bytes()),
            is_learner: member.leadership.is_learner(),
            storage_version: STORAGE_VERSION.into(),
            db_size_quota: member.options.quota_bytes.map_or(-1, signed),
            downgrade_info: Some(self.downgrade_info()),
        }
    }

    pub fn status(&self, caller: &Caller) -> Result<StatusResponse> {
        self.check_known(caller)?;
        Ok(self.status_now())
    }

    pub async fn compact(&self, caller: &Caller, request: CompactionRequest) -> Result<CompactionResponse> {
        self.check_admin(caller)?;
        self.member.compact(request).await
    }

    pub async fn alarm(&self, caller: &Caller, request: AlarmRequest) -> Result<AlarmResponse> {
        // Any authenticated user may list the alarms, but only an administrator may change them.
        if CallKind::of_alarm(&request).is_read { self.check_known(caller) } else { self.check_admin(caller) }?;
        self.member.alarm(request).await
    }

    pub async fn defragment(&self, caller: &Caller) -> Result<()> {
        self.check_admin(caller)?;
        self.member.background().defragment().await
    }

    pub async fn move_leader(&self, caller: &Caller, request: MoveLeaderRequest) -> Result<()> {
        self.check_admin(caller)?;
        self.member.transfer.move_leader_when_ready(request.target_id).await
    }

    /// A hash of the history up to a revision (0: the newest).
    pub async fn hash_kv(&self, caller: &Caller, request: HashKvRequest) -> Result<HashKvResponse> {
        self.check_admin(caller)?;
        let hash = self.member.hash_kv(request.revision).await?;
        Ok(HashKvResponse {
            header: Some(self.member.header(hash.revision)),
            hash: hash.hash,
            compact_revision: hash.compacted,
            hash_revision: hash.hashed,
        })
    }

    /// A hash of the whole history.
    pub(super) async fn hash(&self, caller: &Caller) -> Result<HashResponse> {
        let HashKvResponse { header, hash, .. } = self.hash_kv(caller, HashKvRequest::default()).await?;
        Ok(HashResponse { header, hash })
    }

    /// Starts a backup in quorate's own format; see [`Backup::start`].
    pub async fn backup(&self, caller: &Caller, newest: bool) -> Result<Backup> {
        self.as_current_admin(caller, Backup::start(self.member.clone(), newest)).await
    }

    pub(super) async fn snapshot(&self, caller: &Caller, headers: &HeaderMap) -> Result<Responses<SnapshotResponse>> {
        self.check_admin(caller)?;
        let permit = self.snapshots.clone().try_acquire_owned().map_err(|_| ApplyError::TooManyRequests)?;
        // This crate's clients get the backup format.
        let is_backup = headers.contains_key(BACKUP);
        // The previous etcd release accepts only snapshots with its own storage version. Enabling a downgrade selects that version.
        let downgrade = self.downgrade_info();
        let version = if downgrade.enabled && !is_backup { downgrade.target_version } else { STORAGE_VERSION.into() };
        let newest = false;
        let mut backup = match is_backup {
            true => self.backup(caller, newest).await?,
            false => self.as_current_admin(caller, Backup::start_for_etcd(self.member.clone(), self.members(), version.clone())).await?,
        };

        // Read one chunk ahead, to know which chunk is the last.
        let first = backup.next().await?;
        // The bytes that remain to be sent. The stream below also holds `permit`, so that it counts towards `SNAPSHOTS_MAX` until it is
        // dropped.
        let left = backup.size;
        let blobs = futures_util::stream::try_unfold((first, left, backup, permit), |(blob, left, mut backup, permit)| async move {
            let Some(blob) = blob else { return Ok(None) };
            let next = backup.next().await?;
            // In the backup format, the size is an estimate. Some clients stop reading at 0 remaining bytes, so report 0 only at the end.
            let left = if next.is_some() { left.saturating_sub(blob.len() as u64).max(1) } else { 0 };
            let response = SnapshotResponse { blob, remaining_bytes: left, ..SnapshotResponse::default() };
            Ok(Some((response, (next, left, backup, permit))))
        });
        Ok(blobs.map_ok(move |response| SnapshotResponse { version: version.clone(), ..response }).boxed())
    }
}

/// The source of the chunks.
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

/// A backup in progress, in either format. It yields, chunk by chunk, the member's state with the history that has not been compacted.
///
/// It pins the data it has yet to read: compaction retains that data until the backup is dropped.
pub(crate) struct Backup {
    member: Arc<Member>,
    /// When the backup started, for the metric of its duration.
    began: Duration,
    /// `None` while a step is running, and after a step has failed or was cancelled.
    writer: Option<Writer>,
    /// Total size of all chunks; an estimate for the backup format.
    size: u64,
    /// The chunks of the last step that `next` has not returned yet.
    ready: VecDeque<Bytes>,
    /// Detects client writes from changes in the store's revision.
    activity: IdleDetector,
}

impl Backup {
    /// Starts a backup of this member's current state. With `newest`, first waits until that state includes all previously acknowledged
    /// writes.
    ///
    /// # Errors
    /// `Corrupt` if the state is known to be corrupt; `Stopped`; with `newest`, the errors of a linearizable read.
    pub async fn start(member: Arc<Member>, newest: bool) -> Result<Backup> {
        let began = member.machine.now();
        // A backup records the id of the cluster's *timeline*, its unbroken sequence of revisions. Commit an id first if there is none yet.
        // If that is not possible, the backup goes ahead without one.
        member.name_timeline().await;
        let start = member.start_backup(newest).await?;
        let created = unix_time::since_epoch(environment::now());
        let writer = SnapshotWriter::new(member.identity.cluster_id, member.identity.member_id, created.as_secs(), start)?;
        let size = member.store().history().stats().live_bytes;
        Ok(Backup::new(member, began, Writer::Backup(Box::new(writer)), size))
    }

    /// Starts a snapshot of this member's current state in etcd's format, with the given members and storage version.
    ///
    /// # Errors
    /// As [`start`](Self::start).
    async fn start_for_etcd(member: Arc<Member>, members: Vec<etcdserverpb::Member>, version: String) -> Result<Backup> {
        let began = member.machine.now();
        let newest = false;
        let start = member.start_backup(newest).await?;
        let begin = move || {
            // List no removed members, because a cluster that is restored from this snapshot may give their ids to new members.
            let raft = RaftMetadata { members: &members, removed: &Default::default(), position: None, storage_version: Some(&version) };
            EtcdSnapshotWriter::new(start, &raft)
        };
        let writer = member.blocking(begin).await??;
        let size = writer.size();
        Ok(Backup::new(member, began, Writer::Etcd(Box::new(writer)), size))
    }

    fn new(member: Arc<Member>, began: Duration, writer: Writer, size: u64) -> Backup {
        Backup { member, began, writer: Some(writer), size, ready: VecDeque::new(), activity: IdleDetector::default() }
    }

    /// The next chunk, of up to 64 KiB; `None` after the last. As in etcd, the last chunk holds only the checksum.
    ///
    /// Not cancel safe: if the future is dropped before it completes, the next call fails.
    ///
    /// # Errors
    /// Storage read errors, and `Stopped` if the member stops.
    pub async fn next(&mut self) -> Result<Option<Bytes>> {
        loop {
            if let Some(chunk) = self.ready.pop_front() {
                return Ok(Some(chunk));
            }
            let Some(mut writer) = self.writer.take() else {
                return Err(Error::Failed("the backup cannot continue because a previous step was cancelled".into()));
            };
            if writer.is_finished() {
                self.writer = Some(writer);
                return Ok(None);
            }

            let step_began = self.member.machine.now();
            let has_recent_writes = self.activity.is_recent(step_began, self.member.store().revision());
            let step = self.member.blocking(move || writer.step().map(|chunks| (writer, chunks))).await?;
            let (writer, chunks) = step?;

            // Give way to writing clients; see `PAUSE_FACTOR`.
            if !writer.is_finished() && has_recent_writes && !self.member.background().must_hurry_reads() {
                self.member.pause(PAUSE_FACTOR * self.member.machine.now().saturating_sub(step_began)).await?;
            }
            if writer.is_finished() {
                self.member.counters().snapshot.observe(self.member.machine.now().saturating_sub(self.began));
            }
            self.writer = Some(writer);
            self.ready = chunks;
        }
    }
}
