//! Checks that requests were served exactly while they were permitted.
//!
//! Permissions change while requests are in flight, so a request can be checked only if it was sent and answered within one window: after
//! the response to one change, and before the next change was sent.
//!
//! ```text
//! root:  revoke ─────> done .......... forbidden .......... grant ─────> done ...... permitted
//! user:        get ──────> served      get ───> served            get ───> refused
//!              either is right         a violation                either is right
//! ```

/// The outcome of a request. A missing response, or any other error, says nothing about permissions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    Served,
    Denied,
}

/// A completed request. Times are in nanoseconds, on a single clock.
#[derive(Clone, Debug)]
pub struct Call {
    pub user: usize,
    pub sent: u64,
    pub answered: u64,
    pub outcome: Outcome,
    pub what: String,
}

/// An interval in which a user's permission did not change.
#[derive(Clone, Copy, Debug)]
pub struct Window {
    pub user: usize,
    pub from: u64,
    pub to: u64,
    pub is_permitted: bool,
}

#[derive(Debug, Default, PartialEq, Eq)]
pub struct Verdict {
    /// The number of requests that were correctly refused because the permission was missing.
    pub refused: usize,
    /// The number of requests that were correctly served because the permission was granted.
    pub served: usize,
    /// Requests that were served without permission, or refused despite it.
    pub violations: Vec<String>,
}

/// Checks the calls that lie within one of the windows.
pub fn check_calls(calls: &[Call], windows: &[Window]) -> Verdict {
    let mut verdict = Verdict::default();
    for call in calls {
        let within = |w: &&Window| w.user == call.user && w.from <= call.sent && call.answered <= w.to;
        let Some(window) = windows.iter().find(within) else { continue };
        match (window.is_permitted, call.outcome) {
            (false, Outcome::Denied) => verdict.refused += 1,
            (true, Outcome::Served) => verdict.served += 1,
            _ => verdict.violations.push(format!("{}: {call:?} in {window:?}", call.what)),
        }
    }
    verdict
}

#[test]
fn only_calls_within_one_window_are_checked() {
    let window = |from, to, is_permitted| Window { user: 1, from, to, is_permitted };
    let windows = [window(10, 20, false), window(30, 40, true)];
    let verdict = |user, sent, answered, outcome| {
        let verdict = check_calls(&[Call { user, sent, answered, outcome, what: "get".into() }], &windows);
        (verdict.refused, verdict.served, verdict.violations.len())
    };
    assert_eq!(verdict(1, 10, 20, Outcome::Denied), (1, 0, 0));
    assert_eq!(verdict(1, 12, 13, Outcome::Served), (0, 0, 1));
    assert_eq!(verdict(1, 30, 31, Outcome::Served), (0, 1, 0));
    assert_eq!(verdict(1, 30, 31, Outcome::Denied), (0, 0, 1));
    for (user, sent, answered) in [(1, 9, 15), (1, 15, 21), (1, 15, 35), (1, 22, 25), (2, 12, 13)] {
        assert_eq!(verdict(user, sent, answered, Outcome::Served), (0, 0, 0));
        assert_eq!(verdict(user, sent, answered, Outcome::Denied), (0, 0, 0));
    }
}
