//! Compatibility of messages with earlier releases.
//!
//! A member's `Condition`, which it sends in pings, says whether it is fit to lead. Releases 0.1.2 and 0.1.3 do not know the problem
//! `Rebuilding`. They receive `LostEntries` instead, which also bars the member from leading.

use super::stream::{Condition, Problem};

impl Condition {
    /// The form for a ping, from which earlier releases too can tell that a rebuilding member must not lead.
    pub(crate) fn into_sent(mut self) -> Condition {
        if self.problem() == Problem::Rebuilding {
            self.is_rebuilding = true;
            self.problem = Problem::LostEntries.into();
        }
        self
    }

    /// Reverses [`into_sent`](Self::into_sent).
    pub(crate) fn into_received(mut self) -> Condition {
        if std::mem::take(&mut self.is_rebuilding) {
            self.problem = Problem::Rebuilding.into();
        }
        self
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rebuilding_is_sent_as_a_problem_that_earlier_releases_know() {
        for problem in [Problem::Rebuilding, Problem::LostEntries] {
            let condition = Condition { problem: problem.into(), ..Condition::default() };
            let sent = condition.clone().into_sent();
            assert_eq!(sent.problem(), Problem::LostEntries);
            assert_eq!(sent.into_received(), condition);
        }
    }
}
