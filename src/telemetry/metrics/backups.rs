//! The state of a process's backups, for the metrics and the status page: the number of successes and failures, the time of the newest good
//! backup, the progress of continuous backups, and the problems of the store. It also holds the backup settings that members compare.
//!
//! The *store* here is the backup store: a directory or an object store. For continuous backups, one member *ships* the log, which means
//! that it uploads new log entries to the store at each interval.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard};
use std::time::{Duration, SystemTime};

use tokio::time::Instant;

use super::Counter;
use crate::proto::stream::BackupSetup;
use crate::util::sync::lock;
use crate::util::timetable::Timetable;
use crate::util::unix_time;

/// How long a scheduled backup may take before it counts as missed, unless the next backup is due sooner.
const GRACE: Duration = Duration::from_secs(3600);

/// Continuous backups count as late once a write has stayed unsaved for two intervals plus this time.
const SHIPPING_GRACE: Duration = Duration::from_secs(10);

/// The progress of continuous backups, on the member that ships the log.
#[derive(Clone, Debug)]
pub(crate) struct Shipping {
    pub interval: Duration,
    /// The backup store has all writes up to this revision. It is 0 while the revision is unknown, or while at least half of the servers
    /// could not restore these backups, for example because they lack the key.
    pub saved_revision: i64,
    /// The time at which the oldest unsaved entry was committed, or at which this member began to ship the log, if that is later.
    pub unsaved_since: Option<Instant>,
    /// The error of the last attempt, if it has failed.
    pub failure: Option<String>,
}

impl Shipping {
    pub fn new(interval: Duration) -> Shipping {
        Shipping { interval, saved_revision: 0, unsaved_since: None, failure: None }
    }

    pub fn unsaved_age(&self) -> Duration {
        self.unsaved_since.map_or(Duration::ZERO, |since| since.elapsed())
    }

    pub fn is_late(&self) -> bool {
        self.unsaved_age() > 2 * self.interval + SHIPPING_GRACE
    }

    pub fn report(&self) -> ShippingReport {
        ShippingReport { saved_revision: self.saved_revision, unsaved_seconds: self.unsaved_age().as_secs(), error: self.failure.clone() }
    }
}

/// [`Shipping`] in the form of the status and of a node's health.
#[derive(Clone, Debug, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct ShippingReport {
    pub saved_revision: i64,
    pub unsaved_seconds: u64,
    pub error: Option<String>,
}

/// The kinds of problems with a backup store, the most serious first: a problem may be the cause of those after it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum StoreProblem {
    /// The cluster started empty, although the store has the backups of an earlier cluster. Those backups are *stranded*.
    Stranded,
    /// Objects that the leader has written are gone or unreadable.
    ChainLost,
    /// The servers do not use the same store, key or settings.
    Disagreement,
    Other,
}

/// The state of backups, for the status page.
#[derive(Clone, Debug, Default)]
pub(crate) struct BackupState {
    /// The time of the newest backup.
    pub newest: Option<SystemTime>,
    /// The first scheduled time after the newest backup, if the backup for that time is overdue.
    pub missed: Option<SystemTime>,
    /// The error of this process's last attempt, unless a backup has been made since, or it was a base that is no longer needed.
    pub failure: Option<String>,
    pub shipping: Option<Shipping>,
    /// The description of [`StoreProblem::Stranded`], if that problem exists.
    pub stranded: Option<String>,
    /// The most serious other [`StoreProblem`].
    pub store_problem: Option<String>,
}

/// The time and the error of this process's last failed attempt, for each kind of backup.
#[derive(Clone, Debug, Default)]
struct Failures {
    regular: Option<(SystemTime, String)>,
    base: Option<(SystemTime, String)>,
}

/// Backup counters and timestamps. All times are seconds since the Unix epoch; 0 means never.
#[derive(Debug, Default)]
pub struct Backups {
    /// Backups made and verified.
    pub made: Counter,
    /// Backups that failed.
    pub failed: Counter,
    /// The time at which backups were enabled.
    since: AtomicU64,
    /// The time of the newest backup.
    newest: AtomicU64,
    /// The schedule, and the maximum delay until a scheduled backup has started and is visible to this node.
    expected: Mutex<Option<(Timetable, Duration)>>,
    failures: Mutex<Failures>,
    shipping: Mutex<Option<Shipping>>,
    /// The description of each [`StoreProblem`] that exists, indexed by its kind.
    problems: Mutex<[Option<String>; StoreProblem::Other as usize + 1]>,
    setup: Mutex<Option<BackupSetup>>,
}

impl Backups {
    /// Marks backups as enabled from `now`. `newest` is the time of the newest existing backup, unless a later one is known.
    pub(crate) fn begin(&self, now: SystemTime, newest: Option<SystemTime>) {
        self.since.store(seconds(now), Ordering::Relaxed);
        if let Some(newest) = newest {
            self.newest.fetch_max(seconds(newest), Ordering::Relaxed);
        }
    }

    /// Records a successful backup. The backup counts as the newest even if an earlier backup has a later timestamp.
    pub(crate) fn note(&self, made: SystemTime) {
        self.newest.store(seconds(made), Ordering::Relaxed);
        *lock(&self.failures) = Failures::default();
    }

    /// Records a failed attempt.
    pub(crate) fn fail(&self, now: SystemTime, error: String, is_base: bool) {
        self.failed.inc();
        let mut failures = lock(&self.failures);
        let last = if is_base { &mut failures.base } else { &mut failures.regular };
        *last = Some((now, error));
    }

    /// Forgets the failure of a base, because the stored log needs no new base after all.
    pub(crate) fn withdraw_failed_base(&self) {
        lock(&self.failures).base = None;
    }

    /// Sets the backup schedule, regardless of which node runs the backups. A backup becomes visible to this node at most `delay` after it
    /// is due.
    pub(crate) fn expect(&self, schedule: Option<Timetable>, delay: Duration) {
        *lock(&self.expected) = schedule.map(|schedule| (schedule, delay));
    }

    /// The progress of continuous backups; `None` unless this member ships the log.
    pub(crate) fn shipping(&self) -> MutexGuard<'_, Option<Shipping>> {
        lock(&self.shipping)
    }

    /// The backup settings that this member reports to the other members, which compare them with their own; `None` until they are known.
    pub(crate) fn setup(&self) -> MutexGuard<'_, Option<BackupSetup>> {
        lock(&self.setup)
    }

    /// Tells the other members that this one makes no backups.
    pub(crate) fn set_disabled(&self) {
        *self.setup() = Some(BackupSetup::default());
    }

    /// The descriptions of [`StoreProblem::Stranded`] and of the most serious other problem. The first is separate because it may last
    /// long, and must not hide the others.
    pub(crate) fn store_problems(&self) -> [Option<String>; 2] {
        let [stranded, lost, disagreement, other] = lock(&self.problems).clone();
        // With stranded backups, the store also has no latest state to restore. That shows up as `Other`, and needs no remedy of its own.
        let other = other.filter(|_| stranded.is_none());
        [stranded, lost.or(disagreement).or(other)]
    }

    /// Records the result of a check of the store, and logs the beginning of a problem.
    pub(crate) fn set_problem(&self, kind: StoreProblem, problem: Option<String>) {
        let before = std::mem::replace(&mut lock(&self.problems)[kind as usize], problem.clone());
        if let (None, Some(problem)) = (before, problem) {
            tracing::warn!("the backup store has a problem: {problem}");
        }
    }

    /// Withdraws the schedule, the last failure and the problems of the store, because another member is now responsible for backups. A
    /// [`StoreProblem::Disagreement`] stays, because followers also compare their settings with the leader's.
    pub(crate) fn stand_down(&self) {
        self.expect(None, Duration::ZERO);
        for kind in [StoreProblem::Stranded, StoreProblem::ChainLost, StoreProblem::Other] {
            self.set_problem(kind, None);
        }
        *lock(&self.failures) = Failures::default();
    }

    /// Returns the state for the status page, or `None` if backups are not enabled.
    pub(crate) fn state(&self, now: SystemTime) -> Option<BackupState> {
        let time = |seconds: u64| if seconds == 0 { None } else { unix_time::from_secs(seconds) };
        let since = time(self.since.load(Ordering::Relaxed))?;
        let newest = time(self.newest());
        let missed = lock(&self.expected).as_ref().and_then(|(schedule, delay)| {
            // A backup counts as missed after `GRACE`, or once the following one is due, whichever comes first.
            let due = schedule.next(newest.unwrap_or(since))?;
            let late = schedule.next(due).map_or(due + GRACE, |next| next.min(due + GRACE));
            (now > late + *delay).then_some(due)
        });
        // Report the later failure unless some member has made a backup since. If there is no backup, the comparison with `None` is true.
        let Failures { regular, base } = lock(&self.failures).clone();
        let failure = regular.max(base).filter(|(at, _)| Some(*at) > newest).map(|(_, error)| error);
        let shipping = self.shipping().clone();
        let [stranded, store_problem] = self.store_problems();
        Some(BackupState { newest, missed, failure, shipping, stranded, store_problem })
    }

    /// Records the newest backup found in the store. Other members may have made that backup, or removed older backups.
    pub(crate) fn see(&self, newest: Option<SystemTime>) {
        self.newest.store(newest.map_or(0, seconds), Ordering::Relaxed);
    }

    /// The time of the newest backup.
    pub fn newest(&self) -> u64 {
        self.newest.load(Ordering::Relaxed)
    }

    /// The age of the newest backup in seconds. If there is no backup, this is the time since backups were enabled, so that one alert
    /// covers both a stale backup and a missing one. Returns 0 if backups are not enabled.
    pub fn age(&self, now: SystemTime) -> u64 {
        let newest = self.newest();
        let from = if newest == 0 { self.since.load(Ordering::Relaxed) } else { newest };
        if from == 0 { 0 } else { seconds(now).saturating_sub(from) }
    }
}

fn seconds(time: SystemTime) -> u64 {
    unix_time::since_epoch(time).as_secs()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missed_backup_follows_schedule() {
        // 2 January 1970 was a Friday.
        let at = |day: u64, minute: u64| SystemTime::UNIX_EPOCH + Duration::from_secs((day - 1) * 86_400 + minute * 60);
        let backups = Backups::default();
        assert!(backups.state(at(2, 0)).is_none());
        backups.begin(at(2, 5), Some(at(2, 0)));
        backups.expect(Some(Timetable::Cron(Box::new("0 0 * * MON-FRI".parse().unwrap()))), Duration::from_secs(60));
        let missed = |now| backups.state(now).unwrap().missed;
        assert_eq!((missed(at(5, 61)), missed(at(5, 62))), (None, Some(at(5, 0))));
        let is_base = false;
        backups.fail(at(5, 1), "no room".into(), is_base);
        assert_eq!(backups.state(at(5, 2)).unwrap().failure.as_deref(), Some("no room"));
        backups.see(Some(at(5, 70)));
        assert_eq!((missed(at(5, 80)), backups.state(at(5, 80)).unwrap().failure), (None, None));
    }

    #[test]
    fn withdrawal_of_a_failed_base_keeps_the_failure_of_a_regular_backup() {
        let at = |seconds| SystemTime::UNIX_EPOCH + Duration::from_secs(seconds);
        let backups = Backups::default();
        backups.begin(at(1), None);
        let failure = || backups.state(at(9)).unwrap().failure;

        for (seconds, error, is_base) in [(2, "regular", false), (3, "base", true)] {
            backups.fail(at(seconds), error.into(), is_base);
            assert_eq!(failure().as_deref(), Some(error));
        }
        backups.withdraw_failed_base();
        assert_eq!(failure().as_deref(), Some("regular"));
    }

    #[test]
    fn age_falls_back_to_time_since_enabled() {
        let at = |seconds| SystemTime::UNIX_EPOCH + Duration::from_secs(seconds);
        let backups = Backups::default();
        assert_eq!((backups.age(at(500)), backups.newest()), (0, 0));
        backups.begin(at(100), None);
        assert_eq!((backups.age(at(500)), backups.newest()), (400, 0));
        backups.note(at(9000));
        backups.note(at(450));
        assert_eq!((backups.age(at(500)), backups.newest()), (50, 450));
        assert_eq!(backups.age(at(440)), 0, "the clock was set back");
        backups.see(Some(at(470)));
        assert_eq!(backups.age(at(500)), 30);
        backups.see(None);
        assert_eq!((backups.age(at(500)), backups.newest()), (400, 0));
        let again = Backups::default();
        again.begin(at(1000), Some(at(900)));
        assert_eq!(again.age(at(1001)), 101);
    }

    #[tokio::test(start_paused = true)]
    async fn write_that_waits_for_a_long_interval_is_not_late() {
        let interval = Duration::from_secs(600);
        let shipping = Shipping { unsaved_since: Some(Instant::now()), ..Shipping::new(interval) };
        tokio::time::sleep(2 * interval).await;
        assert!(!shipping.is_late());
        tokio::time::sleep(2 * SHIPPING_GRACE).await;
        assert!(shipping.is_late());
    }
}
