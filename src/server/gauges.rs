//! Metrics that are read from a member's components at scrape time.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use crate::api::Limits;
use crate::member::Member;
use crate::proto::etcdserverpb::AlarmType;
use crate::telemetry::metrics::{Gauges, Histogram, SYNC_BUCKETS, WriteGauges};
use crate::util::sync::{lock, read};

/// A member keeps its state's files below this multiple of the bytes in use, plus this margin.
const NORMAL_SIZE_FACTOR: u64 = 3;
const NORMAL_SIZE_MARGIN: u64 = 100 << 20;

/// The database size to report in etcd's metric: the bytes in use, plus any disk space beyond the normal size for those bytes.
///
/// etcd's alerts use this metric in two ways. One compares it with the quota. Another asks for a defragmentation if it far exceeds the
/// bytes in use. Normal overhead is left out, so that it triggers neither alert.
fn etcd_total_bytes(in_use: u64, disk: u64) -> u64 {
    in_use + disk.saturating_sub(NORMAL_SIZE_FACTOR * in_use + NORMAL_SIZE_MARGIN)
}

/// Returns the function that reads a member's gauges. `limits` are those of the client, peer and monitoring ports.
pub(super) fn gauges(member: Arc<Member>, limits: [Arc<Limits>; 3], compacted_at: Arc<AtomicU64>) -> Arc<dyn Fn() -> Gauges + Send + Sync> {
    Arc::new(move || {
        let store = member.store();
        let history = store.history().stats();
        let wal = member.wal().metrics();
        let (revision, compact_revision) = store.revisions();
        let applied = member.machine.applied_log_id().map_or(0, |id| id.index);
        let watches = member.machine.hub.figures();
        let health = member.local_health();
        let leader = health.live_leader().map(|(id, _)| id);
        Gauges {
            member_id: member.identity.member_id,
            has_leader: leader.is_some(),
            is_leader: leader == Some(member.identity.member_id),
            snapshot_apply_in_progress: member.snapshot_receiver.is_installing(),
            is_learner: health.is_learner,
            proposals_committed: member.committed().max(applied),
            proposals_applied: applied,
            proposals_pending: member.waiting() as u64,
            quota_bytes: member.options.quota_bytes.unwrap_or(u64::MAX),
            db_total_bytes: etcd_total_bytes(history.in_use_bytes(), history.disk_bytes),
            db_in_use_bytes: history.in_use_bytes(),
            defrag_inflight: member.background().is_rewriting(),
            open_reads: store.open_reads() as u64,
            revision,
            compact_revision,
            keys: store.keys() as u64,
            compacted_at: compacted_at.load(Ordering::Relaxed),
            watch_streams: watches.streams as u64,
            watchers: watches.watches as u64,
            slow_watchers: watches.slow as u64,
            pending_events: watches.pending as u64,
            leases: lock(&member.machine.lessor).len() as u64,
            wal_fsync: Histogram { bounds: &SYNC_BUCKETS, counts: wal.fsync_buckets.to_vec(), sum: wal.fsync_seconds },
            wal_written_bytes: wal.written_bytes,
            wal_segments: wal.segments,
            wal_disk_bytes: wal.disk_bytes,
            wal_cache_bytes: wal.cache_bytes,
            wal_queued_bytes: wal.queued_bytes,
            tail_records: history.tail_records,
            tail_bytes: history.tail_bytes,
            block_cache_bytes: history.cache_bytes,
            backend_written_bytes: history.written_bytes,
            connections: limits.iter().map(|limits| limits.connections() as u64).sum(),
            streams: limits.iter().map(|limits| limits.streams() as u64).sum(),
        }
    })
}

/// Returns the function that reads the gauges for whatever blocks or slows writes, such as alarms and backlogs. It does not keep the
/// [`Member`] alive.
pub(super) fn write_gauges(member: &Arc<Member>) -> Arc<dyn Fn() -> WriteGauges + Send + Sync> {
    let member = Arc::downgrade(member);
    Arc::new(move || {
        let Some(member) = member.upgrade() else { return WriteGauges::default() };
        let health = member.local_health();
        let debts = member.debts().map(|(debt, bytes, limit)| (debt.label(), bytes, limit)).into();
        let (write_rate, write_delay) = member.background().pacing();
        let (compactions, compaction_steps) = member.background().compaction_times();
        let auth_revision = read(&member.machine.auth).revision();
        WriteGauges {
            nospace: health.has_alarm(AlarmType::Nospace),
            corrupt: health.has_alarm(AlarmType::Corrupt),
            disk_full: health.is_disk_full,
            damaged: health.is_damaged,
            diverged: health.divergence.is_some(),
            scrubbed_at: member.scrubber.completed_at(),
            scrubbed_bytes: member.scrubber.bytes(),
            debts,
            write_rate,
            write_delay,
            disk_bytes: member.store().history().stats().disk_bytes,
            compactions,
            compaction_steps,
            auth_revision,
            conversion: None,
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn total_size_has_only_abnormal_waste() {
        const MIB: u64 = 1 << 20;
        assert_eq!(etcd_total_bytes(100 * MIB, 50 * MIB), 100 * MIB);
        assert_eq!(etcd_total_bytes(100 * MIB, 400 * MIB), 100 * MIB);
        assert_eq!(etcd_total_bytes(100 * MIB, 501 * MIB), 201 * MIB);
    }
}
