//! Decides which scheduled backups a node expects in its store, and so when it reports one as overdue. Unless backups are continuous, every
//! node lists the store regularly to look for them. A node can find another node's backups only if the store is shared. No setting says
//! whether a directory is shared, so a node has to infer that.
//!
//! | backup store | `backup-overdue` is reported by |
//! |---|---|
//! | any, for standalone members or with continuous backups | the leader |
//! | an object store | every node |
//! | a directory on each node | the server that led at the last scheduled time, or the only server |
//! | a shared directory | as in the previous row, and every node that, since it started, has seen another node's scheduled attempt there |

use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime};

use crate::config::{BackupConfig, BackupLocation};
use crate::error::Result;
use crate::runtime::environment;
use crate::telemetry::metrics::Counters;
use crate::util::sync::lock;
use crate::util::timetable::Timetable;

/// How often the store is listed to find other nodes' backups. Object stores are listed less often, because each request may cost money.
const LIST_INTERVAL: Duration = Duration::from_secs(30);
const LIST_INTERVAL_REMOTE: Duration = Duration::from_secs(300);

/// An attempt counts as scheduled if it starts within this long after the scheduled time plus the jitter.
const START_TOLERANCE: Duration = Duration::from_secs(10);

/// Which scheduled backups should be in a node's store.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Expected {
    /// No backups are expected, because another node makes them and may write to its own directory.
    Nothing,
    /// This node's own backups are expected, because it led at the last scheduled time or is the only server.
    Own,
    /// All backups are expected, because the store is known to be shared.
    All,
}

/// Sets which backups the counters expect, so that the status page can show missed backups.
pub(super) struct Expectation {
    counters: Arc<Counters>,
    schedule: Option<Timetable>,
    jitter: Duration,
    /// How often the store is listed.
    pub interval: Duration,
    started: SystemTime,
    expected: Mutex<Expected>,
}

impl Expectation {
    pub fn new(config: &BackupConfig, counters: Arc<Counters>, is_only_server: bool) -> Result<Expectation> {
        let is_remote = BackupLocation::is_object_store(&config.dir);
        let expectation = Expectation {
            counters,
            schedule: config.timetable()?,
            jitter: config.jitter,
            interval: if is_remote { LIST_INTERVAL_REMOTE } else { LIST_INTERVAL },
            started: environment::now(),
            expected: Mutex::new(Expected::Nothing),
        };

        if is_remote {
            expectation.set(Expected::All, expectation.started);
        } else if is_only_server {
            expectation.set(Expected::Own, expectation.started);
        }
        Ok(expectation)
    }

    /// Called at each scheduled time. `leads` says whether this node makes the backup.
    pub fn on_due(&self, leads: bool) {
        self.set(if leads { Expected::Own } else { Expected::Nothing }, environment::now());
    }

    /// Changes the expectation, and passes it on to the counters. `All` is final: once it is set, this does nothing.
    fn set(&self, new: Expected, now: SystemTime) {
        let mut expected = lock(&self.expected);
        // The counters expect a backup at the first scheduled time after the newest backup that this node knows, and allow it
        // `jitter + interval` to show up. On a new leader that time may be long past, because the backups since then went to other leaders'
        // directories. So extend its deadline by the age of its newest backup (`excused`), or it would report those backups as missed.
        let excused = match (*expected, new) {
            (Expected::All, _) => return,
            (Expected::Nothing, Expected::Own) => Duration::from_secs(self.counters.backups.age(now)),
            _ => Duration::ZERO,
        };

        let schedule = if new == Expected::Nothing { None } else { self.schedule.clone() };
        self.counters.backups.expect(schedule, self.jitter + self.interval + excused);
        *expected = new;
    }

    /// Handles an attempt at a backup that another process began in this store. A scheduled attempt shows that the store is shared, so all
    /// backups are then expected. Any other attempt is ignored, because a manual backup may be written anywhere.
    pub fn see_foreign_attempt(&self, begun: SystemTime, now: SystemTime) {
        let Some(schedule) = &self.schedule else { return };
        if begun > now {
            return;
        }

        // The attempt was scheduled if a scheduled time lies shortly before it. Only times since this node's start count, because an older
        // attempt may be this node's own, from before a restart.
        let after = begun.checked_sub(self.jitter + START_TOLERANCE).map_or(self.started, |after| after.max(self.started));
        if schedule.next(after).is_some_and(|due| due <= begun) {
            self.set(Expected::All, now);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(day: u64, minute: u64) -> SystemTime {
        SystemTime::UNIX_EPOCH + Duration::from_secs(day * 86_400 + minute * 60)
    }

    /// A node that starts at noon of day 10, with a backup from day 1 in its directory. A backup is due every midnight.
    fn daily() -> Expectation {
        let counters = Arc::new(Counters::default());
        counters.backups.begin(at(10, 720), Some(at(1, 0)));
        Expectation {
            counters,
            schedule: Some(Timetable::Every(24 * 60 * 60)),
            jitter: Duration::from_secs(5),
            interval: LIST_INTERVAL,
            started: at(10, 720),
            expected: Mutex::new(Expected::Nothing),
        }
    }

    fn missed(counters: &Counters, now: SystemTime) -> Option<SystemTime> {
        counters.backups.state(now).unwrap().missed
    }

    #[test]
    fn leader_misses_only_its_own_backups() {
        let node = daily();
        node.set(Expected::Own, at(11, 0));
        assert_eq!(missed(&node.counters, at(11, 60)), None, "the first backup is in progress");
        assert!(missed(&node.counters, at(13, 0)).is_some(), "the first backup hangs");
        node.counters.backups.note(at(11, 0));
        node.set(Expected::Own, at(12, 0));
        assert_eq!((missed(&node.counters, at(12, 60)), missed(&node.counters, at(12, 61))), (None, Some(at(12, 0))));
        node.set(Expected::Nothing, at(13, 0));
        assert_eq!(missed(&node.counters, at(20, 0)), None);
    }

    #[test]
    fn only_scheduled_attempt_marks_store_shared() {
        let node = daily();
        for (begun, why) in [(at(10, 0), "before the start"), (at(11, 1), "manual"), (at(12, 0), "in the future")] {
            node.see_foreign_attempt(begun, at(11, 2));
            assert_eq!(missed(&node.counters, at(20, 0)), None, "{why}");
        }
        node.counters.backups.see(Some(at(11, 0)));
        node.see_foreign_attempt(at(11, 0), at(11, 2));
        node.set(Expected::Nothing, at(12, 0));
        assert_eq!(missed(&node.counters, at(12, 61)), Some(at(12, 0)));
    }
}
