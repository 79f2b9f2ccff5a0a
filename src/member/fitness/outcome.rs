//! Judges a leader by the outcome of requests, whatever the cause of their failure. This module performs no I/O and reads no clock.
//!
//! A member's requests count as failing when some are waiting, and none is answered for a while ([`FailureDetector`]). The member reports
//! that, and the leader may then hand over.
//!
//! But the fault may lie with the member itself, or with all members alike, and the leadership must not go back and forth in that case. So
//! the member remembers and reports the leaders under which its requests have failed ([`Suspects`]). The choice of a new leader assumes
//! that the requests would fail under those leaders again. If a handover does not help, the leadership can thus return only once the former
//! leader is forgotten: after 10 s, at the default election timeout. That time doubles with each further term in which the leader fails the
//! member, up to 11 minutes.

use std::collections::BTreeMap;
use std::time::Duration;

use super::super::leader_client::CallActivity;

/// While no request waits, the measured waits shrink by the elapsed time divided by this value. They are not reset, so that occasional
/// requests which all fail still add up to a failure.
const DECAY: u32 = 4;

/// The number of election timeouts for which a failed leader is remembered. That number doubles with each further term in which it fails.
const SUSPECT_TIMEOUTS: u32 = 10;
const SUSPECT_DOUBLINGS_MAX: u32 = 6;

/// The waits without an answer beyond which requests count as failing.
#[derive(Clone, Copy)]
pub(super) struct WaitLimits {
    /// The limit while no large transfer is in progress that would explain the wait.
    pub stalled: Duration,
    /// The limit that applies even during such a transfer.
    pub total: Duration,
}

/// Detects that one kind of request fails.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct FailureDetector {
    /// Whether a poll has seen a request waiting since the last answer. That first poll adds no time, because the request may be new.
    has_waited: bool,
    /// The time spent waiting since the last answer, or since a large transfer last made progress.
    stalled: Duration,
    /// The time spent waiting since the last answer, even during a large transfer.
    total: Duration,
    /// How much longer the requests count as failing. A wait that reaches its limit sets this to twice the lower of the two `WaitLimits`,
    /// so that a few answers between two stalls do not end the failure.
    failing_for: Duration,
}

impl FailureDetector {
    /// Records a poll. `is_transferring` says that a large append or a snapshot is making progress, which would explain a wait. `period` is
    /// the time since the previous poll.
    pub fn poll(&mut self, activity: CallActivity, is_transferring: bool, period: Duration, limits: WaitLimits) {
        self.failing_for = self.failing_for.saturating_sub(period);
        if activity.has_answer {
            *self = FailureDetector { failing_for: self.failing_for, ..FailureDetector::default() };
        }
        if !activity.is_waiting {
            self.stalled = self.stalled.saturating_sub(period / DECAY);
            self.total = self.total.saturating_sub(period / DECAY);
        } else if std::mem::replace(&mut self.has_waited, true) {
            self.stalled = if is_transferring { Duration::ZERO } else { limits.stalled.min(self.stalled + period) };
            self.total = limits.total.min(self.total + period);
            if self.stalled == limits.stalled || self.total == limits.total {
                self.failing_for = 2 * limits.stalled.min(limits.total);
            }
        }
    }

    pub fn is_failing(&self) -> bool {
        !self.failing_for.is_zero()
    }
}

/// The leaders under which this member was recently not served. Holds at most one entry for each member.
#[derive(Debug, Default)]
pub(super) struct Suspects(BTreeMap<u64, Suspect>);

#[derive(Debug, Default)]
struct Suspect {
    /// The term of the last failure. A failure in a further term doubles the time for which the leader is remembered.
    term: u64,
    doublings: u32,
    since_failure: Duration,
}

impl Suspects {
    /// Records a poll. `failing` is the leader that currently fails this member, and its term.
    pub fn poll(&mut self, failing: Option<(u64, u64)>, period: Duration, election_timeout: Duration) {
        // Keep an entry even after `ids` has stopped listing it, so that a leader which fails again soon keeps its `doublings`.
        self.0.retain(|_, suspect| {
            suspect.since_failure += period;
            suspect.since_failure < 2 * remembered(SUSPECT_DOUBLINGS_MAX, election_timeout)
        });
        if let Some((leader, term)) = failing {
            let suspect = self.0.entry(leader).or_insert(Suspect { term, ..Suspect::default() });
            let doublings = SUSPECT_DOUBLINGS_MAX.min(suspect.doublings + u32::from(suspect.term != term));
            *suspect = Suspect { term, doublings, since_failure: Duration::ZERO };
        }
    }

    /// The leaders whose last failure is still remembered.
    pub fn ids(&self, election_timeout: Duration) -> Vec<u64> {
        let current = self.0.iter().filter(|(_, suspect)| suspect.since_failure < remembered(suspect.doublings, election_timeout));
        current.map(|(id, _)| *id).collect()
    }
}

fn remembered(doublings: u32, election_timeout: Duration) -> Duration {
    (SUSPECT_TIMEOUTS << doublings) * election_timeout
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    /// Polls once a second. In `polls`, `w` is a waiting request, `t` one during a transfer, `a` an answer, `b` an answer while another
    /// request waits, and `.` no request. Returns `F` for each poll after which requests count as failing.
    fn failures(polls: &str) -> String {
        let limits = WaitLimits { stalled: 2 * SECOND, total: 6 * SECOND };
        let mut detector = FailureDetector::default();
        let poll = |kind| {
            detector.poll(CallActivity { is_waiting: "wtb".contains(kind), has_answer: "ab".contains(kind) }, kind == 't', SECOND, limits);
            if detector.is_failing() { 'F' } else { '-' }
        };
        polls.chars().map(poll).collect()
    }

    #[test]
    fn slow_answers_are_no_failure() {
        assert_eq!(failures("wwbwbwbwa...."), "-------------");
    }

    #[test]
    fn stall_is_a_failure_that_outlasts_single_answers() {
        assert_eq!(failures("wwwwbwwaaaa"), "--FFFFFFFF-");
    }

    #[test]
    fn transfer_excuses_a_wait_until_the_request_would_time_out() {
        assert_eq!(failures("tttttatttttttt"), "------------FF");
    }

    #[test]
    fn rare_failures_add_up_and_old_ones_do_not() {
        assert_eq!(failures("w.w.w.w"), "------F");
        assert_eq!(failures("www............wa"), "--FFFF-----------");
    }

    #[test]
    fn leader_that_fails_again_is_remembered_for_longer() {
        let mut suspects = Suspects::default();
        let mut remembered_secs = |term| {
            suspects.poll(Some((7, term)), SECOND, SECOND);
            let is_remembered = |_: &u32| {
                let ids = suspects.ids(SECOND);
                suspects.poll(None, SECOND, SECOND);
                ids == [7]
            };
            (0..).take_while(is_remembered).count()
        };
        assert_eq!([1, 1, 3, 5, 7, 9, 11, 13, 15].map(&mut remembered_secs), [10, 10, 20, 40, 80, 160, 320, 640, 640]);
        suspects.poll(None, 1280 * SECOND, SECOND);
        assert!(suspects.0.is_empty());
    }
}
