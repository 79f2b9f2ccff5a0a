//! The store with revisions, as a model for [`linearize`]. Keys that never occur in the same request are checked separately.
//!
//! The state is the value of each key, and the lowest revision that the store can have: every response raises that bound, and a change must
//! have a higher revision. The revision of an unanswered change is known only if the caller provides that revision (see
//! [`log`](super::log)); otherwise the first read that returns the value reveals the revision.

use std::collections::{BTreeMap, BTreeSet};

use super::history::{Answer, Item, Key, Op, Outcome, Request};
use super::linear::{Timed, linearize};

/// A request with what is known about its outcome.
#[derive(Clone, Debug)]
pub struct Step {
    pub request: Request,
    pub answer: Option<Answer>,
    /// The revision of its changes, if the log shows that they were made although no response arrived.
    pub revision: Option<i64>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Written {
    At(i64),
    /// Any revision later than the given revision.
    After(i64),
}

impl Written {
    /// Returns whether the revision can equal `revision`, and if so, fixes it to that value.
    fn settle(&mut self, revision: i64) -> bool {
        let may = match *self {
            Written::At(at) => at == revision,
            Written::After(floor) => revision > floor,
        };
        if may {
            *self = Written::At(revision);
        }
        may
    }
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct State {
    floor: i64,
    items: BTreeMap<Key, (u64, Written)>,
}

/// The state after a request, or None if the outcome is impossible in this state.
fn step(state: &State, step: &Step) -> Option<State> {
    let mut next = state.clone();
    let (request, answer) = (&step.request, step.answer.as_ref());
    // An unanswered request matters only if it had an effect.
    let applied = answer.is_none_or(|answer| answer.applied);
    if let Some((key, expected)) = &request.guard {
        let holds = match next.items.get_mut(key) {
            None => *expected == 0,
            Some((_, written @ Written::After(_))) => applied && written.settle(*expected),
            Some((_, Written::At(at))) => at == expected,
        };
        if holds != applied {
            return None;
        }
    } else if !applied {
        return None;
    }
    let (mut deleted, mut changes) = (0, false);
    if applied {
        for write in &request.writes {
            match write.value {
                Some(_) => changes = true,
                None if state.items.contains_key(&write.key) => (deleted, changes) = (deleted + 1, true),
                None => {}
            }
        }
    }
    let known = answer.map(|answer| answer.revision).or(step.revision);
    let floor = state.floor + i64::from(changes);
    if known.is_some_and(|revision| revision < floor) || answer.is_some_and(|answer| answer.deleted != deleted) {
        return None;
    }
    next.floor = known.unwrap_or(floor);
    if changes {
        let written = known.map_or(Written::After(state.floor), Written::At);
        for write in &request.writes {
            match write.value {
                Some(value) => drop(next.items.insert(write.key.clone(), (value, written))),
                None => drop(next.items.remove(&write.key)),
            }
        }
    }
    if let Some(answer) = answer {
        if answer.found.len() != request.reads.len() {
            return None;
        }
        for (key, found) in request.reads.iter().zip(&answer.found) {
            match (next.items.get_mut(key), found) {
                (None, None) => {}
                (Some((value, written)), Some(found)) => {
                    if *value != found.value || found.modified > answer.revision || !written.settle(found.modified) {
                        return None;
                    }
                }
                _ => return None,
            }
        }
    }
    Some(next)
}

/// Checks the linearizable operations of a history, and returns the errors for each set of related keys.
///
/// `start` is the store's content at `base`, before the first operation. `effects`, if known, gives for each operation the revision at
/// which it took effect, or None if it did not.
pub fn check(ops: &[Op], base: i64, start: &BTreeMap<Key, Item>, effects: Option<&[Option<i64>]>) -> Vec<String> {
    let mut violations = Vec::new();
    for keys in partitions(ops) {
        let mut history = Vec::new();
        let mut places = Vec::new();
        for (place, op) in ops.iter().enumerate() {
            // Only the log checker covers reads at old revisions and range reads.
            let is_other = op.request.serializable || op.request.at != 0 || op.request.span.is_some();
            if is_other || op.outcome == Outcome::Refused || !op.request.keys().any(|key| keys.contains(key)) {
                continue;
            }
            let (end, answer) = op.answer().map_or((None, None), |(at, answer)| (Some(at), Some(answer.clone())));
            let revision = effects.and_then(|effects| effects[place]);
            if answer.is_none() && (op.request.writes.is_empty() || effects.is_some() && revision.is_none()) {
                continue;
            }
            let op_step = Step { request: op.request.clone(), answer, revision };
            history.push(Timed { call: op.call, end, op: op_step });
            places.push(place);
        }
        bound(&mut history);
        let items = start.iter().filter(|(key, _)| keys.contains(*key));
        let items = items.map(|(key, item)| (key.clone(), (item.value, Written::At(item.modified)))).collect();
        if let Err(stuck) = linearize(State { floor: base, items }, &history, step) {
            /// The number of operations shown from the end of the order.
            const SHOWN: usize = 12;
            let mut text = format!("the operations on {keys:?} are not linearizable; the longest valid order ends with\n");
            for place in &stuck.order[stuck.order.len().saturating_sub(SHOWN)..] {
                text += &format!("    {:?}\n", ops[places[*place]]);
            }
            violations.push(text + &format!("  and cannot be extended with\n    {:?}", ops[places[stuck.stuck]]));
        }
    }
    violations
}

/// Assigns a return time to operations that have none. This prunes most of the search. An operation with a known revision took effect
/// before any response with that revision or a later revision.
fn bound(history: &mut [Timed<Step>]) {
    let mut ends: Vec<(i64, u64)> = history.iter().filter_map(|timed| Some((timed.op.answer.as_ref()?.revision, timed.end?))).collect();
    ends.sort_unstable();
    // Going from the highest revision down, keep the earliest return time seen so far.
    for at in (1..ends.len()).rev() {
        ends[at - 1].1 = ends[at - 1].1.min(ends[at].1);
    }
    for timed in history.iter_mut().filter(|timed| timed.end.is_none()) {
        if let Some(revision) = timed.op.revision {
            let at = ends.partition_point(|(other, _)| *other < revision);
            timed.end = ends.get(at).map(|(_, end)| *end);
        }
    }
}

/// Partitions the keys into sets such that no request uses keys from two sets.
fn partitions(ops: &[Op]) -> Vec<BTreeSet<Key>> {
    let mut sets: Vec<BTreeSet<Key>> = Vec::new();
    for op in ops {
        let keys: BTreeSet<Key> = op.request.keys().cloned().collect();
        if sets.iter().any(|set| keys.is_subset(set)) {
            continue;
        }
        let (touched, apart): (Vec<_>, Vec<_>) = sets.into_iter().partition(|set| !set.is_disjoint(&keys));
        sets = apart;
        sets.push(touched.into_iter().fold(keys, |mut all, set| {
            all.extend(set);
            all
        }));
    }
    sets
}
