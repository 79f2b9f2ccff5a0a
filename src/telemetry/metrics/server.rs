//! The metrics of a server. [`Counters`] are updated as events occur, and [`Gauges`] and [`WriteGauges`] are read on a scrape. This module
//! also encodes the backup metrics. Most metrics are declared in one line of a macro, with their field, name and help text.

use std::fmt;
use std::time::{Duration, SystemTime};

use prometheus_client::encoding::NoLabelSet;
use prometheus_client::metrics::MetricType;

use super::backups::{Backups, Shipping};
use super::instruments::{
    COMPACTION_BUCKETS, COMPACTION_STEP_BUCKETS, Counter, Histogram, LONG_BUCKETS, Latency, REWRITE_BUCKETS, SYNC_BUCKETS,
};
use super::node::NodeFigures;
use super::peers::Peers;
use super::text::Page;

/// Declares [`Counters`]. The names omit the suffix `_total`, which `Page::counter` adds.
macro_rules! counters {
    ($($field:ident = $name:literal, $help:literal;)*) => {
        /// The counters and histograms of one server, updated as events occur.
        #[derive(Debug)]
        pub struct Counters {
            $(#[doc = $help] pub $field: Counter,)*
            /// The total size of the keys and values of all puts, in bytes.
            pub put_bytes: Counter,
            /// How long the background writer's commits take.
            pub backend_commit: Latency,
            /// How long defragmentations take.
            pub defragment: Latency,
            /// How long backups take.
            pub snapshot: Latency,
            /// How long hashes of the store take.
            pub hash_rev: Latency,
            /// Backup metrics.
            pub backups: Backups,
            /// The metrics of the embedded node that the server belongs to, if any.
            pub node: NodeFigures,
            /// Per-peer metrics.
            pub peers: Peers,
        }

        impl Default for Counters {
            fn default() -> Self {
                Counters {
                    $($field: Counter::default(),)*
                    put_bytes: Counter::default(),
                    backend_commit: Latency::new(&SYNC_BUCKETS),
                    defragment: Latency::new(&REWRITE_BUCKETS),
                    snapshot: Latency::new(&LONG_BUCKETS),
                    hash_rev: Latency::new(&LONG_BUCKETS[..15]),
                    backups: Backups::default(),
                    node: NodeFigures::default(),
                    peers: Peers::default(),
                }
            }
        }

        fn encode_counters(page: &mut Page<'_>, counters: &Counters) -> fmt::Result {
            $(page.counter($name, $help, counters.$field.get())?;)*
            Ok(())
        }
    };
}

counters! {
    leader_changes_seen = "etcd_server_leader_changes_seen", "The number of leader changes seen";
    proposals_failed = "etcd_server_proposals_failed", "The total number of failed proposals seen";
    slow_apply = "etcd_server_slow_apply", "The total number of slow apply requests (likely overloaded from slow disk)";
    heartbeat_send_failures = "etcd_server_heartbeat_send_failures",
        "The total number of leader heartbeat send failures (likely overloaded from slow disk)";
    read_indexes_failed = "etcd_server_read_indexes_failed", "The total number of failed read indexes seen";
    slow_read_indexes = "etcd_server_slow_read_indexes",
        "The total number of pending read indexes not in sync with leader's or timed out read index requests";
    learner_promote_successes = "etcd_server_learner_promote_successes",
        "The total number of successful learner promotions while this member is leader";
    health_success = "etcd_server_health_success", "The total number of successful health checks";
    health_failures = "etcd_server_health_failures", "The total number of failed health checks";
    puts = "etcd_mvcc_put", "Total number of puts seen by this member";
    deletes = "etcd_mvcc_delete", "Total number of deletes seen by this member";
    ranges = "etcd_mvcc_range", "Total number of ranges seen by this member";
    txns = "etcd_mvcc_txn", "Total number of txns seen by this member";
    events = "etcd_debugging_mvcc_events", "Total number of events sent by this member";
    compacted_keys = "etcd_debugging_mvcc_db_compaction_keys", "Total number of db keys compacted";
    leases_granted = "etcd_debugging_lease_granted", "The total number of granted leases";
    leases_revoked = "etcd_debugging_lease_revoked", "The total number of revoked leases";
    leases_renewed = "etcd_debugging_lease_renewed", "The number of renewed leases seen by the leader";
    leases_expired = "etcd_debugging_server_lease_expired", "The total number of expired leases";
    grpc_received_bytes = "etcd_network_client_grpc_received_bytes", "The total number of bytes received from grpc clients";
    grpc_sent_bytes = "etcd_network_client_grpc_sent_bytes", "The total number of bytes sent to grpc clients";
    snapshots_sent = "quorate_snapshots_sent", "Snapshots sent to other members";
    snapshots_received = "quorate_snapshots_received", "Snapshots received from other members and installed";
    snapshot_sent_bytes = "quorate_snapshot_sent_bytes", "Bytes of snapshots sent to other members, incomplete ones included";
    snapshot_received_bytes = "quorate_snapshot_received_bytes", "Bytes of snapshots received, incomplete ones included";
    corruption_compared = "quorate_corruption_compared", "Corruption checks that compared another member's state with this member's";
    corruption_skipped = "quorate_corruption_skipped", "Corruption checks that could not compare another member's state";
    corruption_mismatches = "quorate_corruption_mismatches", "Corruption checks that found different states";
    state_rebuilds = "quorate_state_rebuilds", "States that were rebuilt because they were damaged or missing, or filled the disk";
}

impl Counters {
    /// The process's last failure to get a file descriptor or a thread. It is stored in `node`, because a new field here would break
    /// programs that construct `Counters` field by field.
    pub(crate) fn shortage(&self) -> &std::sync::Arc<crate::util::shortage::RecentShortage> {
        &self.node.shortage
    }
}

/// Declares [`Gauges`].
macro_rules! gauges {
    ($($field:ident: $type:ty = $name:literal, $help:literal;)*) => {
        /// The server's state at the time of a scrape. `Default` describes a member that has just started.
        #[derive(Clone, Debug, Default, PartialEq)]
        pub struct Gauges {
            /// This member's id.
            pub member_id: u64,
            /// How long the log's syncs took.
            pub wal_fsync: Histogram,
            /// Bytes written to the backend since startup.
            pub backend_written_bytes: u64,
            $(#[doc = $help] pub $field: $type,)*
        }

        #[allow(clippy::unnecessary_fallible_conversions, clippy::useless_conversion, reason = "one conversion for all types")]
        fn encode_gauges(page: &mut Page<'_>, gauges: &Gauges) -> fmt::Result {
            $(page.gauge($name, $help, i64::try_from(gauges.$field).unwrap_or(i64::MAX))?;)*
            Ok(())
        }
    };
}

gauges! {
    has_leader: bool = "etcd_server_has_leader", "Whether or not a leader exists. 1 is existence, 0 is not";
    is_leader: bool = "etcd_server_is_leader", "Whether or not this member is a leader. 1 if is, 0 otherwise";
    is_learner: bool = "etcd_server_is_learner", "Whether or not this member is a learner. 1 if is, 0 otherwise";
    proposals_committed: u64 = "etcd_server_proposals_committed_total", "The total number of consensus proposals committed";
    proposals_applied: u64 = "etcd_server_proposals_applied_total", "The total number of consensus proposals applied";
    proposals_pending: u64 = "etcd_server_proposals_pending", "The current number of pending proposals to commit";
    snapshot_apply_in_progress: bool = "etcd_server_snapshot_apply_in_progress_total",
        "1 if the server is applying the incoming snapshot. 0 if none";
    quota_bytes: u64 = "etcd_server_quota_backend_bytes", "Current backend storage quota size in bytes";
    db_total_bytes: u64 = "etcd_mvcc_db_total_size_in_bytes", "The bytes in use, plus the waste that only a defragmentation frees";
    db_in_use_bytes: u64 = "etcd_mvcc_db_total_size_in_use_in_bytes", "Total size of the underlying database logically in use in bytes";
    defrag_inflight: bool = "etcd_disk_defrag_inflight", "Whether or not defrag is active on the member. 1 means active, 0 means not";
    open_reads: u64 = "etcd_mvcc_db_open_read_transactions", "The number of currently open read transactions";
    revision: i64 = "etcd_debugging_mvcc_current_revision", "The current revision of store";
    compact_revision: i64 = "etcd_debugging_mvcc_compact_revision", "The revision of the last compaction in store";
    compacted_at: u64 = "etcd_debugging_mvcc_db_compaction_last", "The unix time of the last db compaction. Resets to 0 on start";
    keys: u64 = "etcd_debugging_mvcc_keys_total", "Total number of keys";
    watch_streams: u64 = "etcd_debugging_mvcc_watch_stream_total", "Total number of watch streams";
    watchers: u64 = "etcd_debugging_mvcc_watcher_total", "Total number of watchers";
    slow_watchers: u64 = "etcd_debugging_mvcc_slow_watcher_total", "Total number of unsynced slow watchers";
    pending_events: u64 = "etcd_debugging_mvcc_pending_events_total", "Total number of pending events to be sent";
    leases: u64 = "quorate_leases", "Number of leases";
    wal_written_bytes: u64 = "etcd_disk_wal_write_bytes_total", "Total number of bytes written in WAL";
    wal_segments: u64 = "quorate_wal_segments", "Segment files of the Raft log";
    wal_disk_bytes: u64 = "quorate_wal_disk_bytes", "Size of the Raft log on disk, in bytes";
    wal_cache_bytes: u64 = "quorate_wal_cache_bytes", "Size of the Raft log entries cached in memory, in bytes";
    wal_queued_bytes: u64 = "quorate_wal_queued_bytes", "Size of the Raft log entries waiting to be synced, in bytes";
    tail_records: u64 = "quorate_tail_records", "Records that are applied but not yet written to the backend";
    tail_bytes: u64 = "quorate_tail_bytes", "Size of the records that are applied but not yet written to the backend, in bytes";
    block_cache_bytes: u64 = "quorate_block_cache_bytes", "Size of the block cache, in bytes";
    connections: u64 = "quorate_client_connections", "Open client connections; each JSON call in flight counts as one more";
    streams: u64 = "quorate_client_streams", "Open client requests and streams";
}

/// Writes all metric families that belong to the server itself.
pub(super) fn encode(page: &mut Page<'_>, counters: &Counters, gauges: &Gauges) -> fmt::Result {
    encode_counters(page, counters)?;
    encode_gauges(page, gauges)?;
    // etcd exports the count of ranges under a second name.
    page.counter("etcd_debugging_mvcc_range", "Total number of ranges seen by this member", counters.ranges.get())?;
    let help = "The total size of put kv pairs seen by this member";
    page.gauge("etcd_debugging_mvcc_total_put_size_in_bytes", help, counters.put_bytes.get())?;
    page.counter("quorate_backend_written_bytes", "Bytes written to the backend", gauges.backend_written_bytes)?;
    // In `Gauges::default()`, the histogram has no bucket bounds. Supply them then, so that the series exist from startup.
    let none = Histogram { bounds: &SYNC_BUCKETS, ..Histogram::default() };
    let fsync = if gauges.wal_fsync.bounds.is_empty() { &none } else { &gauges.wal_fsync };
    page.histogram("etcd_disk_wal_fsync_duration_seconds", "The latency distributions of fsync called by WAL", fsync)?;
    for (name, help, latency) in [
        ("etcd_disk_backend_commit_duration_seconds", "The latency distributions of commit called by backend", &counters.backend_commit),
        ("etcd_disk_backend_snapshot_duration_seconds", "The latency distribution of backend snapshots", &counters.snapshot),
        ("etcd_disk_backend_defrag_duration_seconds", "The latency distribution of backend defragmentation", &counters.defragment),
        ("etcd_mvcc_hash_rev_duration_seconds", "The latency distribution of storage hash by revision operation", &counters.hash_rev),
    ] {
        page.histogram(name, help, &latency.histogram())?;
    }
    Ok(())
}

/// Conditions that block or slow writes even with a leader, and the work of the background writer. They are not in [`Gauges`], because new
/// fields there would break programs that construct it field by field.
#[derive(Clone, Debug, Default)]
pub(crate) struct WriteGauges {
    /// Whether the cluster has a NOSPACE alarm, and whether it has a CORRUPT alarm.
    pub nospace: bool,
    pub corrupt: bool,
    /// Whether this member's own disk is full, and whether some of its stored data is known to be damaged.
    pub disk_full: bool,
    pub damaged: bool,
    /// Whether the cluster has met another cluster of its deployment, and each has writes that the other lacks.
    pub diverged: bool,
    /// The Unix time of the last complete scrub, and the bytes that all scrubs have read. A scrub reads all stored data to find damage.
    pub scrubbed_at: u64,
    pub scrubbed_bytes: u64,
    /// The kind, size and limit of each debt: work that writes have left for the background writer.
    pub debts: Vec<(&'static str, u64, u64)>,
    /// The bytes a second that writes are limited to, if any.
    pub write_rate: Option<f64>,
    /// The total time for which writes were delayed.
    pub write_delay: Duration,
    /// The size of the state's files.
    pub disk_bytes: u64,
    /// How long compactions and their steps took, in milliseconds.
    pub compactions: Histogram,
    pub compaction_steps: Histogram,
    pub auth_revision: u64,
    /// Why the member has not converted etcd's data directory yet; `None` if no conversion is pending.
    pub conversion: Option<&'static str>,
}

pub(super) fn encode_write_gauges(page: &mut Page<'_>, gauges: &WriteGauges) -> fmt::Result {
    page.gauge("quorate_alarm_nospace", "Whether a NOSPACE alarm is raised in the cluster", i64::from(gauges.nospace))?;
    page.gauge("quorate_alarm_corrupt", "Whether a CORRUPT alarm is raised in the cluster", i64::from(gauges.corrupt))?;
    page.gauge("quorate_disk_full", "Whether this member refuses writes because its disk is full", i64::from(gauges.disk_full))?;
    page.gauge("quorate_disk_damaged", "Whether some of this member's stored data is known to be damaged", i64::from(gauges.damaged))?;
    page.gauge("quorate_diverged", "Whether this cluster has met another with writes of its own", i64::from(gauges.diverged))?;
    let help = "Unix time at which all stored data was last verified; 0 if not since startup";
    page.gauge("quorate_scrub_completed_timestamp_seconds", help, gauges.scrubbed_at)?;
    page.counter("quorate_scrub_read_bytes", "Bytes that were read from the disk to find damage", gauges.scrubbed_bytes)?;
    page.gauge("quorate_state_disk_bytes", "Size of the state's files, in bytes", gauges.disk_bytes)?;
    page.gauge("etcd_debugging_auth_revision", "The current revision of auth store", gauges.auth_revision)?;
    let help = "Bucketed histogram of db compaction total duration";
    // In `WriteGauges::default()`, the two histograms have no bucket bounds, so always supply them.
    let compactions = Histogram { bounds: &COMPACTION_BUCKETS, ..gauges.compactions.clone() };
    page.histogram("etcd_debugging_mvcc_db_compaction_total_duration_milliseconds", help, &compactions)?;
    let help = "Bucketed histogram of db compaction pause duration";
    let steps = Histogram { bounds: &COMPACTION_STEP_BUCKETS, ..gauges.compaction_steps.clone() };
    page.histogram("etcd_debugging_mvcc_db_compaction_pause_duration_milliseconds", help, &steps)?;
    if let Some(reason) = gauges.conversion {
        page.info("quorate_conversion_pending", "1 until the member has converted etcd's data directory", "reason", reason)?;
    }
    let mut debts = page.family("quorate_debt_bytes", "Work that writes have left for the background, in bytes", MetricType::Gauge)?;
    gauges.debts.iter().try_for_each(|(kind, bytes, _)| debts.encode_family(&[("kind", *kind)])?.encode_gauge(bytes))?;
    let mut limits = page.family("quorate_debt_limit_bytes", "The debt at which writes are slowed the most", MetricType::Gauge)?;
    gauges.debts.iter().try_for_each(|(kind, _, limit)| limits.encode_family(&[("kind", *kind)])?.encode_gauge(limit))?;
    let help = "The bytes a second that writes are limited to; 0 if they are not limited";
    page.gauge("quorate_write_rate_limit_bytes", help, gauges.write_rate.unwrap_or(0.0) as i64)?;
    let help = "The time for which writes were delayed so that background work keeps pace";
    let mut delay = page.family("quorate_write_delay_seconds", help, MetricType::Counter)?;
    delay.encode_counter::<NoLabelSet, f64, u64>(&gauges.write_delay.as_secs_f64(), None)
}

/// Writes the backup metrics.
pub(super) fn encode_backups(page: &mut Page<'_>, backups: &Backups) -> fmt::Result {
    page.counter("quorate_backups_made", "Backups made and verified", backups.made.get())?;
    page.counter("quorate_backups_failed", "Backups that failed", backups.failed.get())?;
    page.gauge("quorate_backup_newest_timestamp_seconds", "Unix time of the newest backup; 0 if there is none", backups.newest())?;
    let help = "Age of the newest backup; if there is none, time since backups were enabled; 0 if they are not enabled";
    page.gauge("quorate_backup_newest_age_seconds", help, backups.age(SystemTime::now()))?;

    // A member that does not ship the log for continuous backups reports zeros.
    let shipping = backups.shipping().clone().unwrap_or(Shipping::new(std::time::Duration::ZERO));
    let help = "Interval of continuous backups; 0 unless this member ships the log";
    page.gauge("quorate_backup_interval_seconds", help, shipping.interval.as_secs_f64())?;
    page.gauge("quorate_backup_saved_revision", "Revision up to which continuous backups have saved all writes", shipping.saved_revision)?;
    let help = "Age of the oldest write that continuous backups have not saved; 0 if there is none";
    page.gauge("quorate_backup_unsaved_age_seconds", help, shipping.unsaved_age().as_secs_f64())
}
