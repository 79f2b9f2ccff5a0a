//! openraft's configuration, and every departure from its contracts.
//!
//! openraft replicates the log, counts votes and pre-votes, and accepts replies however late they arrive. The member decides *when* to act,
//! because its timeouts follow the latency of its disks and the state of its connections, whereas openraft's are fixed at startup.
//!
//! # Elections
//! - The member sends heartbeats and starts elections (`member::heartbeat`, `member::election`), because its timeouts vary, and because a
//!   member with a problem, such as a stalled disk, must be the last to campaign.
//! - openraft has a *leader lease*: a voter refuses all candidates until the lease expires, and a leader refuses writes afterwards. The
//!   lease is set to an hour, so that writes are not refused. No read relies on it.
//! - A voter that has lost its connection to the leader must vote at once. It therefore ends the lease by giving openraft a notice of a
//!   leadership transfer that names no transferee (`Election::end_lease`). openraft offers no other way to end a lease.
//! - A transfer's vote request overrides the voter's lease, whichever leader authorized it. The wire format has only a flag for a transfer,
//!   and does not name that leader.
//! - `MemberClient::pre_vote` asks again instead of returning a refusal, because voters notice the loss of a leader at different times. The
//!   exception is a voter that has already reached the proposed term. Its answer is returned as a refusal, so that openraft adopts its
//!   term.
//! - openraft drops a round of pre-votes when it accepts an append. A follower that hears a leader but cannot call it would never finish a
//!   round, so it counts the grants itself (`Election::pre_vote`).
//! - A leader steps down by voting for no member in the next term (`Election::step_down`). openraft has no call for this, except for a
//!   leader that is removed. By itself, openraft keeps leading without a quorum, and ends a failed transfer only by its election timer.
//!
//! # Replication
//! - RPCs ignore `RPCOption::soft_ttl`. A call fails when it makes no progress, so that a large append can cross a slow link.
//! - Some heartbeats are sent and answered without openraft, to confirm a read with the fewest messages (`member::leader_check`), or to
//!   tell a follower which entries it has lost (`MemberClient::append`).
//! - A follower passes openraft empty appends in the leader's name, when a reply or a snapshot from the leader shows that an entry is
//!   committed (`MemberContext::commit_and_apply`, `SnapshotReceiver::replace_state`). The leader's own notice may come later.
//! - If a follower lags beyond the retained log, the append in flight is reported as failed (`Network::abandon_entries`). openraft never
//!   purges entries that it is replicating, and only a failure makes it give them up.
//! - A follower's log may revert, because a data directory may be replaced with an older copy. That follower then votes as if it still had
//!   the lost entries (`member::lost_entries`).
//!
//! # Storage
//! - `build_snapshot` returns only the position of the durable state, and `get_current_snapshot` captures the applied state. The state on
//!   disk is the snapshot, so building one only tells openraft how much of the log it may purge.
//! - `save_vote` does not wait for the disk if only the `committed` flag changes, and `purge` never waits. Losing either in a crash is
//!   harmless.
//! - Only `limited_get_log_entries`, which replication calls, returns the commands of entries. The other reads return placeholders, which
//!   the applier loads one at a time (`log`). openraft itself inspects only the memberships in those reads.
//! - A damaged log entry is not an error: replication reads no entries, and the applier reads blank entries, while the state waits for a
//!   repair (`log`).

use openraft::StepDownPolicy;

use crate::error::{Error, Result};

/// The value for openraft's unused timers, and thus for its leader lease: one hour, which is longer than any transport timeout.
const UNUSED_TIMER_MS: u64 = 3_600_000;

pub(crate) fn config(cluster_id: u64) -> Result<openraft::Config> {
    let config = openraft::Config {
        cluster_name: format!("{cluster_id:x}"),
        enable_tick: false,
        enable_elect: false,
        // Otherwise a restarted leader would campaign at once, without a pre-vote and whether or not it is fit.
        enable_leader_restore: Some(false),
        heartbeat_interval: UNUSED_TIMER_MS,
        election_timeout_min: UNUSED_TIMER_MS + 1,
        election_timeout_max: UNUSED_TIMER_MS + 2,
        // The automatic step-down would wait for `heartbeat_interval`, which is an hour, so `member::transfer` triggers it instead.
        removed_leader_step_down: StepDownPolicy::Never,
        // The delays after a failed append.
        backoff: Some("20ms 40ms ...500ms".into()),
        allow_log_reversion: Some(true),
        // Snapshots are triggered by the background writer's syncs, not by the number of entries.
        snapshot_policy: openraft::SnapshotPolicy::Never,
        // `member::log_retention` decides how much of the log is purged.
        max_in_snapshot_log_to_keep: u64::MAX,
        purge_batch_size: 1,
        ..openraft::Config::default()
    };
    config.validate().map_err(|err| Error::Config(err.to_string()))
}
