//! Checks a watcher's events against the matching part of the log: etcd's guarantees for watches.
//!
//! - *Ordered* and *unique*: revisions increase, and none is repeated, across all streams that the watcher opened one after the other.
//! - *Atomic*: all changes of a revision arrive in one response.
//! - *Reliable* and *resumable*: no event is missing, even where a stream broke and the next one resumed.
//! - *Bookmarkable*: a progress notification means that every event up to its revision has been delivered.
//! - *Monotonic*: progress never lies before the watcher's position, from which a client would resume and repeat events.
//! - *Truthful*: a watch ends as compacted only at a revision that the store was compacted at, and only if it needs an earlier one.
//! - *Complete*: an event has the key's create revision, its version and its previous value.

use std::collections::BTreeSet;

use super::history::{Change, Item};
use super::log::{Log, apply, written};

/// The events that a watcher subscribes to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scope {
    All,
    Key(&'static str),
    /// All keys with this prefix.
    Prefix(&'static str),
    /// Only deletions of keys with this prefix.
    Deletions(&'static str),
}

impl Scope {
    pub fn concerns(&self, change: &Change) -> bool {
        match self {
            Scope::All => true,
            Scope::Key(key) => change.key == *key,
            Scope::Prefix(prefix) => change.key.starts_with(prefix),
            Scope::Deletions(prefix) => change.value.is_none() && change.key.starts_with(prefix),
        }
    }
}

/// An event.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Event {
    pub revision: i64,
    pub change: Change,
    /// The create revision and the version, as in [`Item`]. Both are 0 for a deletion.
    pub created: i64,
    pub version: i64,
    /// The previous value of the key.
    pub before: Option<Item>,
}

/// One step in a watcher's history.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Told {
    /// The watcher opened a stream from this revision.
    Opened(i64),
    /// One response: its header's revision, and its events with their own revisions.
    Events(i64, Vec<Event>),
    /// A progress notification.
    Progress(i64),
    /// The watch has ended, with the claim that the store was compacted at this revision.
    Compacted(i64),
}

/// The next revision to request: the watcher has received everything before it.
pub fn next_revision(history: &[Told], first: i64) -> i64 {
    history.iter().fold(first, |next, step| match step {
        Told::Opened(_) | Told::Compacted(_) => next,
        Told::Events(_, events) => events.iter().map(|event| event.revision + 1).fold(next, i64::max),
        Told::Progress(revision) => next.max(revision + 1),
    })
}

/// Returns the errors in a watcher's history. The watcher must have received every matching event from `first` to the end of the log.
pub fn check(history: &[Told], log: &Log, first: i64, scope: Scope) -> Vec<String> {
    check_with_compactions(history, log, first, scope, &BTreeSet::new())
}

/// Returns each progress notification that lies before an earlier step of the history, or after the end of the log.
fn check_progress(history: &[Told], log: &Log) -> Vec<String> {
    let mut violations = Vec::new();
    let mut next = 0;
    for (place, step) in history.iter().enumerate() {
        match *step {
            Told::Opened(from) => next = from,
            Told::Progress(revision) if revision + 1 < next => {
                violations.push(format!("{place}: progress fell to {revision}, although the watcher's next revision was {next}"));
            }
            Told::Progress(revision) if revision > log.end => {
                violations.push(format!("{place}: progress at {revision}, although the log ends at {}", log.end));
            }
            _ => next = next_revision(std::slice::from_ref(step), next),
        }
    }
    violations
}

/// As [`check`], for a store that was compacted at these revisions while it was watched.
pub fn check_with_compactions(history: &[Told], log: &Log, first: i64, scope: Scope, compactions: &BTreeSet<i64>) -> Vec<String> {
    let mut violations = check_progress(history, log);
    let mut next = first;
    let wanted = |changes: &Vec<Change>| changes.iter().filter(|change| scope.concerns(change)).cloned().collect::<Vec<_>>();
    let skipped = |from: i64, to: i64| {
        let mut within = log.revisions.range(from..to.max(from)).map(|(revision, changes)| (*revision, wanted(changes)));
        within.find(|(_, changes)| !changes.is_empty())
    };
    // The store's content before this revision.
    let (mut items, mut at) = (log.start.clone(), log.base + 1);
    for (place, step) in history.iter().enumerate() {
        match step {
            Told::Opened(from) if *from != next => {
                violations.push(format!("{place}: the watcher resumed at {from} instead of {next}: fix the test"))
            }
            Told::Opened(_) => {}
            Told::Compacted(revision) => {
                if *revision <= next || !compactions.contains(revision) {
                    violations
                        .push(format!("{place}: a watch at {next} ended as compacted at {revision}; the compactions: {compactions:?}"));
                }
                return violations;
            }
            Told::Progress(revision) => {
                if let Some((missing, changes)) = skipped(next, revision + 1) {
                    violations.push(format!("{place}: a bookmark at {revision} before revision {missing}, {changes:?}, was delivered"));
                }
                next = next.max(revision + 1);
            }
            Told::Events(header, events) => {
                for group in events.chunk_by(|a, b| a.revision == b.revision) {
                    let revision = group[0].revision;
                    if revision < next {
                        violations.push(format!(
                            "{place}: events of revision {revision} though everything before {next} had been delivered: {group:?}"
                        ));
                        continue;
                    }
                    if let Some((missing, changes)) = skipped(next, revision) {
                        violations.push(format!("{place}: revision {missing}, {changes:?}, was skipped before {revision}"));
                    }
                    let mut got: Vec<Change> = group.iter().map(|event| event.change.clone()).collect();
                    let mut made: Vec<Change> = log.revisions.get(&revision).map(wanted).unwrap_or_default();
                    got.sort_unstable();
                    made.sort_unstable();
                    if got != made {
                        violations.push(format!("{place}: revision {revision} was delivered as {got:?}, but the log has {made:?}"));
                    }
                    for (revision, changes) in log.revisions.range(at..revision.max(at)) {
                        apply(&mut items, *revision, changes);
                    }
                    at = at.max(revision);
                    for event in group {
                        let before = items.get(&event.change.key);
                        let after = event.change.value.map(|value| written(before, value, revision));
                        let (created, version) = after.map_or((0, 0), |after| (after.created, after.version));
                        // A compaction at an event's revision, or one that overtakes its delivery, removes its previous value.
                        let is_before_compacted = event.before.is_none() && compactions.last().is_some_and(|last| revision <= *last);
                        let has_before = event.before.as_ref() == before || is_before_compacted;
                        if (event.created, event.version) != (created, version) || !has_before {
                            violations.push(format!(
                                "{place}: expected created {created}, version {version}, previous value {before:?}; got {event:?}"
                            ));
                        }
                    }
                    if revision > *header {
                        violations.push(format!("{place}: an event of revision {revision} under a header of revision {header}"));
                    }
                    next = revision + 1;
                }
            }
        }
    }
    if let Some((missing, changes)) = skipped(next, log.end + 1) {
        violations.push(format!("revision {missing}, {changes:?}, was never delivered"));
    }
    violations
}
