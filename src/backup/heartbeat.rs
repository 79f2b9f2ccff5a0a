//! The heartbeat of a cluster with continuous backups: a small object in the backup store, which the leader rewrites as long as it has a
//! quorum.
//!
//! A heartbeat that changes shows that the cluster still runs, even if it is idle. A heartbeat that is ahead of the stored log shows that
//! the last segments were lost. It holds no user data, and is not encrypted.

use std::time::{Duration, SystemTime};

use crate::util::unix_time;

/// The longest time between two heartbeats. An idle cluster makes few other requests to its backup store.
pub(super) const PERIOD_MAX: Duration = Duration::from_secs(20);

/// The time between two heartbeats, in shipping intervals, unless that exceeds [`PERIOD_MAX`].
const INTERVALS_PER_BEAT: u32 = 20;

/// A larger heartbeat is ignored.
pub(super) const BYTES_MAX: u64 = 4096;

/// The time between two heartbeats of a cluster that ships its log at `interval`.
pub(super) fn period(interval: Duration) -> Duration {
    interval.saturating_mul(INTERVALS_PER_BEAT).min(PERIOD_MAX)
}

/// How long a log must stay unchanged until its cluster counts as stopped: two heartbeat periods, because an election may skip one
/// heartbeat, plus a margin for the upload. Without a `last` heartbeat, the longest period is assumed.
pub(super) fn quiet_time(last: Option<Heartbeat>) -> Duration {
    last.map_or(PERIOD_MAX, |beat| beat.period) * 9 / 4
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Heartbeat {
    /// The writer's clock, in milliseconds since 1970. The [check that a cluster has stopped](super::watch) compares it only with earlier
    /// heartbeats, never with the reader's clock.
    pub at_ms: u64,
    pub period: Duration,
    /// The index of the last shipped entry, and a lower bound of the revision at that entry.
    pub index: u64,
    pub revision: i64,
    /// How long before `at_ms` the backup store last had all writes; 0 in a heartbeat that release 0.1.4 wrote.
    pub unsaved_ms: u64,
}

impl Heartbeat {
    pub fn encode(&self) -> String {
        let period_ms = self.period.as_millis() as u64;
        let Heartbeat { at_ms, index, revision, unsaved_ms, .. } = self;
        let fields =
            serde_json::json!({ "at": at_ms, "periodMs": period_ms, "index": index, "revision": revision, "unsavedMs": unsaved_ms });
        format!("{fields}\n")
    }

    /// A time at which the backup store had all of the cluster's writes.
    pub fn saved_at(&self) -> Option<SystemTime> {
        unix_time::from_millis(self.at_ms.saturating_sub(self.unsaved_ms))
    }

    pub fn parse(bytes: &[u8]) -> Option<Heartbeat> {
        let fields: serde_json::Value = serde_json::from_slice(bytes).ok()?;
        Some(Heartbeat {
            at_ms: fields["at"].as_u64()?,
            period: Duration::from_millis(fields["periodMs"].as_u64()?).min(PERIOD_MAX),
            index: fields["index"].as_u64()?,
            revision: fields["revision"].as_i64()?,
            unsaved_ms: fields["unsavedMs"].as_u64().unwrap_or(0),
        })
    }
}

/// The latest of the `heartbeat` time and the times at which objects were `saved`, ignoring those that come from a wrong clock. Returns
/// `now` if there are no times.
///
/// If the writer's clock was ahead and has been corrected, saved objects keep their future times, but the heartbeat is rewritten. So a
/// future time is ignored if there is a heartbeat that is not in the future.
pub(super) fn latest_credible<const N: usize>(heartbeat: Option<SystemTime>, saved: [SystemTime; N], now: SystemTime) -> SystemTime {
    let is_credible = |time: &SystemTime| *time <= now || heartbeat.is_none_or(|beat| beat > now);
    saved.into_iter().chain(heartbeat).filter(is_credible).max().unwrap_or(now)
}
