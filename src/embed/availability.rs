//! Whether the store can be written and read from this node: a single signal, derived from many probes, that does not flap.
//!
//! Twice a second the node performs a linearizable read, which needs a quorum like a write but changes nothing, and checks the alarms. A
//! concurrent serializable read shows whether data can be read without a quorum. [`Tracker`] derives a state from the outcomes; it takes
//! the time as an argument, so that its rules can be tested without waiting. [`Availability`] lists the rules.

use std::time::{Duration, SystemTime};

use crate::telemetry::status::unix_ms;
use crate::util::stopwatch::Stopwatch;

/// The store counts as read-only after this long without a good probe.
pub(super) const OUTAGE_TIMEOUT: Duration = Duration::from_secs(5);

/// Good probes in a row after which the store counts as writable again.
pub(super) const RECOVERED: u32 = 3;

/// How often the store is probed.
pub(super) const PROBE_INTERVAL: Duration = Duration::from_millis(500);
/// Timeout for a probe.
pub(super) const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

/// The 99th-percentile latency above which a server counts as slow.
pub(super) const SLOW: Duration = Duration::from_millis(10);

/// The reason that is reported before the first probe.
const NOT_PROBED: &str = "the store was not probed yet";

/// The operations that the store currently supports.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Access {
    /// Not known yet.
    Starting,
    /// Reads and writes succeed.
    ReadWrite,
    /// A probe failed recently. Requests may take longer, or fail and succeed on retry.
    Degraded,
    /// Writes are not expected to succeed. If no quorum responds, writes through [`Node::client`](super::Node::client) fail immediately
    /// with [`Unavailable`](crate::ErrorKind::Unavailable), and nothing is done; so do linearizable reads. Otherwise writes are still sent,
    /// and the servers may refuse them with their own error. The [mirror](super::Node::mirror) can be read, and other serializable reads
    /// work if [`Availability::kv`] is true.
    ReadOnly,
}

impl Access {
    /// Whether the embedding program is told not to write. `Degraded` still allows writes.
    pub(crate) fn refuses_writes(self) -> bool {
        matches!(self, Access::Starting | Access::ReadOnly)
    }
}

impl std::fmt::Display for Access {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Access::Starting => "starting",
            Access::ReadWrite => "read-write",
            Access::Degraded => "degraded",
            Access::ReadOnly => "read-only",
        })
    }
}

/// Whether the store can be read and written from this node, and since when.
///
/// The node probes the store twice a second. A probe is *good* if a write would have succeeded, a *refusal* if writes are definitely
/// refused, and *bad* after any other failure.
///
/// ```text
///              good                      bad                      no good one for 5 s
///  Starting ---------->  ReadWrite  ----------->  Degraded  ------------------------->  ReadOnly
///      |                     ^                        |                                    |  ^
///      |                     +---- 3 good in a row ---+----------- 3 good in a row --------+  |
///      +--------- no good one for 5 s, or a definite refusal (no space, no login, removed) ---+
/// ```
///
/// - A definite refusal causes `ReadOnly` at once, from any state.
/// - A change of leader takes less than 5 s, so it causes `Degraded` but never `ReadOnly`.
/// - A flapping network keeps the state at `Degraded`: an occasional good probe prevents `ReadOnly`, and an occasional bad probe prevents
///   `ReadWrite`.
/// - A pause of the process counts as at most a second of an outage. So one bad probe after a pause causes only `Degraded`.
/// - Latency below the probe's timeout changes nothing; slow servers are logged.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Availability {
    /// The current level of access.
    pub access: Access,
    /// Why `access` is not `ReadWrite`; empty if it is.
    pub reason: String,
    /// When `access` last changed.
    pub since: SystemTime,
    /// Whether the last probe could read from at least one server.
    pub kv: bool,
    /// When `kv` last changed.
    pub kv_since: SystemTime,
    /// Whether a write would have succeeded at the last probe.
    pub kv_write: bool,
    /// When `kv_write` last changed.
    pub kv_write_since: SystemTime,
}

impl Default for Availability {
    fn default() -> Self {
        let since = SystemTime::now();
        let access = Access::Starting;
        let reason = NOT_PROBED.into();
        Availability { access, reason, since, kv: false, kv_since: since, kv_write: false, kv_write_since: since }
    }
}

impl Availability {
    /// Sets the values as of `now`, and returns whether any has changed.
    pub(crate) fn set(&mut self, now: SystemTime, access: Access, reason: &str, kv: bool, kv_write: bool) -> bool {
        if (self.access, self.reason.as_str(), self.kv, self.kv_write) == (access, reason, kv, kv_write) {
            return false;
        }

        if self.access != access {
            self.since = now;
        }
        if self.kv != kv {
            self.kv_since = now;
        }
        if self.kv_write != kv_write {
            self.kv_write_since = now;
        }

        self.access = access;
        self.kv = kv;
        self.kv_write = kv_write;
        reason.clone_into(&mut self.reason);
        true
    }

    /// The signal as JSON, for a health page. Times are milliseconds since 1970.
    ///
    /// ```
    /// let health = quorate::embed::Availability::default().to_json();
    /// assert_eq!(health["access"], "starting");
    /// assert_eq!(health["submodules"]["kv_write"]["status"], "unavailable"); // or "alive"
    /// assert!(health["submodules"]["kv_write"]["changedAt"].as_u64() > Some(1_700_000_000_000));
    /// ```
    pub fn to_json(&self) -> serde_json::Value {
        let part = |good: bool, since: SystemTime| {
            let (status, message) = if good { ("alive", "") } else { ("unavailable", self.reason.as_str()) };
            serde_json::json!({ "status": status, "message": message, "changedAt": unix_ms(since) })
        };
        serde_json::json!({
            "access": self.access.to_string(),
            "reason": self.reason,
            "changedAt": unix_ms(self.since),
            "submodules": { "kv": part(self.kv, self.kv_since), "kv_write": part(self.kv_write, self.kv_write_since) },
        })
    }
}

/// The outcome of a probe.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Probe {
    Good,
    /// The probe failed, but the next probe may succeed.
    Bad(String),
    /// Writes are definitely refused, until an operator intervenes.
    Refused(String),
}

/// Derives a state from probes. Times count from an arbitrary start.
#[derive(Clone, Debug)]
pub(crate) struct Tracker {
    pub access: Access,
    pub reason: String,
    /// The number of good probes in a row.
    good: u32,
    /// Measures the *observed* time between two updates: the elapsed time, but at most a second. So a pause of the process hardly counts.
    stopwatch: Stopwatch<Duration>,
    /// The observed time since the last good probe; initially, since the start of tracking.
    since_good: Duration,
    /// The observed time since the last probe with a definite answer, whether success or refusal.
    since_certain: Duration,
    /// Whether the last probe was [`Probe::Bad`], that is, had no definite answer. Also true before the first probe.
    has_failed: bool,
}

impl Tracker {
    pub fn new(now: Duration) -> Tracker {
        Tracker {
            access: Access::Starting,
            reason: NOT_PROBED.into(),
            good: 0,
            stopwatch: Stopwatch::started_at(now),
            since_good: Duration::ZERO,
            since_certain: Duration::ZERO,
            has_failed: true,
        }
    }

    /// Whether no write can succeed, so that clients need not try. `ReadOnly` alone does not imply that, because a write may still succeed
    /// in two cases:
    /// - The store is full, but still accepts deletes.
    /// - The store answers again, but does not count as [recovered](RECOVERED) yet.
    ///
    /// In both cases the probes get definite answers, which reset `since_certain`.
    pub fn is_lost(&self) -> bool {
        self.access == Access::ReadOnly && self.since_certain >= OUTAGE_TIMEOUT
    }

    /// Whether linearizable reads need not be tried: the store is read-only, and the last probe got no definite answer, as happens without
    /// a quorum.
    pub fn is_unreadable(&self) -> bool {
        self.access == Access::ReadOnly && self.has_failed
    }

    /// Advances the time, and applies the outcome of a probe. From `Starting`, a single good probe leads to `ReadWrite`.
    pub fn probed(&mut self, now: Duration, probe: Probe) {
        self.advance(now);
        self.has_failed = matches!(probe, Probe::Bad(_));
        if !self.has_failed {
            self.since_certain = Duration::ZERO;
        }

        match probe {
            Probe::Good => {
                self.good = self.good.saturating_add(1);
                self.since_good = Duration::ZERO;
                if self.access == Access::Starting || self.good >= RECOVERED {
                    self.access = Access::ReadWrite;
                    self.reason.clear();
                }
            }
            Probe::Bad(why) => {
                self.good = 0;
                self.reason = why;
                if self.access == Access::ReadWrite {
                    self.access = Access::Degraded;
                }
            }
            Probe::Refused(why) => {
                self.good = 0;
                self.reason = why;
                self.access = Access::ReadOnly;
            }
        }
        self.check_outage();
    }

    /// Advances the time while a probe is still in flight.
    pub fn passed(&mut self, now: Duration) {
        self.advance(now);
        self.check_outage();
    }

    fn advance(&mut self, now: Duration) {
        let gap = self.stopwatch.lap(now);
        self.since_good += gap;
        self.since_certain += gap;
    }

    fn check_outage(&mut self) {
        if matches!(self.access, Access::Starting | Access::Degraded) && self.since_good >= OUTAGE_TIMEOUT {
            self.access = Access::ReadOnly;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn bad() -> Probe {
        Probe::Bad("no leader".into())
    }

    /// Feeds one probe every half second, starting at `from`, and returns the state after each.
    fn run(tracker: &mut Tracker, from: &mut u64, probes: impl IntoIterator<Item = Probe>) -> Vec<Access> {
        let step = |probe| {
            *from += 500;
            tracker.probed(Duration::from_millis(*from), probe);
            tracker.access
        };
        probes.into_iter().map(step).collect()
    }

    #[test]
    fn leader_change_is_never_read_only() {
        let mut tracker = Tracker::new(Duration::ZERO);
        let mut now = 0;
        assert_eq!(run(&mut tracker, &mut now, [Probe::Good]), [Access::ReadWrite]);
        // 4.5 seconds without a leader.
        assert_eq!(run(&mut tracker, &mut now, (0..9).map(|_| bad())), [Access::Degraded; 9]);
        assert_eq!(tracker.reason, "no leader");
        let recovering = run(&mut tracker, &mut now, (0..3).map(|_| Probe::Good));
        assert_eq!(recovering, [Access::Degraded, Access::Degraded, Access::ReadWrite]);
        assert_eq!(tracker.reason, "");
    }

    #[test]
    fn lost_quorum_is_read_only_until_recovered() {
        let mut tracker = Tracker::new(Duration::ZERO);
        let mut now = 0;
        run(&mut tracker, &mut now, [Probe::Good]);
        let seen = run(&mut tracker, &mut now, (0..10).map(|_| bad()));
        assert_eq!(seen.iter().position(|access| *access == Access::ReadOnly), Some(9));
        let seen = run(&mut tracker, &mut now, [Probe::Good, Probe::Good, bad(), Probe::Good, Probe::Good, Probe::Good]);
        assert_eq!(seen[..5], [Access::ReadOnly; 5]);
        assert_eq!(seen[5], Access::ReadWrite);
        // The state also changes while a probe hangs.
        tracker.probed(Duration::from_millis(now + 500), bad());
        (1..=4).for_each(|second| tracker.passed(Duration::from_millis(now + 1_000 * second)));
        tracker.passed(Duration::from_millis(now + 4_999));
        assert_eq!(tracker.access, Access::Degraded);
        tracker.passed(Duration::from_millis(now + 5_000));
        assert_eq!(tracker.access, Access::ReadOnly);
    }

    #[test]
    fn own_pause_is_no_outage() {
        for before in [vec![Probe::Good], vec![Probe::Good, bad()]] {
            let mut tracker = Tracker::new(Duration::ZERO);
            let mut now = 0;
            run(&mut tracker, &mut now, before);
            now += 60_000;
            // The connections have timed out meanwhile.
            assert_eq!(run(&mut tracker, &mut now, [bad(), bad()]), [Access::Degraded; 2]);
            assert!(!tracker.is_lost());
            assert_eq!(run(&mut tracker, &mut now, (0..7).map(|_| bad())).pop(), Some(Access::ReadOnly));
        }
    }

    #[test]
    fn flapping_network_does_not_flap_state() {
        let mut tracker = Tracker::new(Duration::ZERO);
        let mut now = 0;
        run(&mut tracker, &mut now, [Probe::Good, bad()]);
        let flapping = (0..1_000).map(|at| if at % 4 == 0 { bad() } else { Probe::Good });
        // Three good probes between two bad probes count as a recovery; two do not.
        let seen = run(&mut tracker, &mut now, flapping);
        let changes = seen.windows(2).filter(|two| two[0] != two[1]).count();
        assert!(!seen.contains(&Access::ReadOnly) && changes > 0);
        run(&mut tracker, &mut now, [bad()]);
        let flapping = (0..1_000).map(|at| if at % 3 == 0 { bad() } else { Probe::Good });
        assert!(run(&mut tracker, &mut now, flapping).iter().all(|access| *access == Access::Degraded));
        let mostly_bad = (0..1_000).map(|at| if at % 9 == 0 { Probe::Good } else { bad() });
        assert!(run(&mut tracker, &mut now, mostly_bad).iter().all(|access| *access == Access::Degraded));
    }

    /// Writes are rejected locally only if no server would respond.
    #[test]
    fn writes_fail_fast_only_while_no_server_responds() {
        let mut tracker = Tracker::new(Duration::ZERO);
        let mut now = 0;
        run(&mut tracker, &mut now, [Probe::Good, bad()]);
        assert!(!tracker.is_lost());
        run(&mut tracker, &mut now, (0..9).map(|_| bad()));
        assert!(tracker.access == Access::ReadOnly && tracker.is_lost());
        // The first good answer is enough, long before the store counts as recovered.
        run(&mut tracker, &mut now, [Probe::Good]);
        assert!(tracker.access == Access::ReadOnly && !tracker.is_lost());
        // A store without space accepts deletes, even if a probe or two get lost.
        run(&mut tracker, &mut now, [Probe::Refused("no space".into()), bad()]);
        assert!(tracker.access == Access::ReadOnly && !tracker.is_lost());
        // A store that has never responded.
        let mut tracker = Tracker::new(Duration::ZERO);
        let mut now = 0;
        run(&mut tracker, &mut now, (0..10).map(|_| bad()));
        assert!(tracker.is_lost());
    }

    #[test]
    fn definite_refusal_is_read_only_immediately() {
        let mut tracker = Tracker::new(Duration::ZERO);
        let mut now = 0;
        let full = Probe::Refused("no space".into());
        assert_eq!(run(&mut tracker, &mut now, [Probe::Good, full]), [Access::ReadWrite, Access::ReadOnly]);
        assert_eq!(tracker.reason, "no space");
    }

    /// Each part records when it last changed.
    #[test]
    fn health_shows_change_times() {
        let at = |seconds: u64| SystemTime::UNIX_EPOCH + Duration::from_secs(seconds);
        let mut now = Availability::default();
        assert!(now.set(at(1), Access::ReadWrite, "", true, true));
        assert!(!now.set(at(2), Access::ReadWrite, "", true, true));
        assert!(now.set(at(3), Access::Degraded, "no leader", true, false));
        assert!(now.set(at(4), Access::Degraded, "still none", true, false));
        assert!(now.set(at(8), Access::ReadOnly, "still none", true, false));
        assert_eq!((now.since, now.kv_since, now.kv_write_since), (at(8), at(1), at(3)));
        let json = now.to_json();
        assert_eq!((json["access"].as_str(), json["changedAt"].as_u64()), (Some("read-only"), Some(8000)));
        let part = |name: &str| json["submodules"][name].to_string();
        assert_eq!(part("kv"), r#"{"changedAt":1000,"message":"","status":"alive"}"#);
        assert_eq!(part("kv_write"), r#"{"changedAt":3000,"message":"still none","status":"unavailable"}"#);
    }

    #[test]
    fn start_without_quorum_becomes_read_only() {
        let mut tracker = Tracker::new(Duration::ZERO);
        let mut now = 0;
        let seen = run(&mut tracker, &mut now, (0..10).map(|_| bad()));
        assert_eq!((seen[0], seen[8], seen[9]), (Access::Starting, Access::Starting, Access::ReadOnly));
    }
}
