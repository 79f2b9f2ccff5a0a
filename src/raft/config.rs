//! openraft's configuration.
//!
//! openraft derives its RPC deadlines and its leader lease from its heartbeat and election timers, and discards replies that miss them. Its
//! timers are therefore disabled and set too long to matter. The member uses its own timers to send heartbeats, stand for election, support
//! a live leader and step down (`member::heartbeat`, `member::election`, `member::transfer`), and the transport fails calls that make no
//! progress.

use openraft::StepDownPolicy;

use crate::error::{Error, Result};
use crate::util::environment::{self, Fault};

/// The value for openraft's unused timers: one hour, which is longer than any transport timeout.
const UNUSED_TIMER_MS: u64 = 3_600_000;

pub(crate) fn config(cluster_id: u64) -> Result<openraft::Config> {
    let config = openraft::Config {
        cluster_name: format!("{cluster_id:x}"),
        enable_tick: false,
        heartbeat_interval: UNUSED_TIMER_MS,
        election_timeout_min: UNUSED_TIMER_MS + 1,
        election_timeout_max: UNUSED_TIMER_MS + 2,
        removed_leader_step_down: StepDownPolicy::Never,
        // The delays after a member has rejected an append.
        backoff: "20ms 40ms ...500ms".into(),
        // A member that has lost entries is sent them again, and does not vote meanwhile: see `member::lost_entries`.
        allow_log_reversion: Some(true),
        // Snapshots are triggered by the background writer's syncs, not by the number of entries.
        snapshot_policy: openraft::SnapshotPolicy::Never,
        // `member::maintenance` decides how much of the log is purged.
        max_in_snapshot_log_to_keep: u64::MAX,
        purge_batch_size: 1,
        // A leader that resumed its term after a restart would use its applied index as the read index, although later entries may have
        // been committed. It must be elected again, and commit an entry of a new term, before it serves reads.
        enable_leader_restore: Some(environment::has_fault(Fault::RestoredLeader)),
        ..openraft::Config::default()
    };
    config.validate().map_err(|err| Error::Config(err.to_string()))
}
