//! Checks a history against the store's own log: the changes of each revision, read afterwards by a watch from the first revision.
//!
//! The revisions define the order, so no search is needed:
//!
//! - *Nothing lost, invented or duplicated.* Each revision is the complete work of one request. Each request whose response reports a
//!   change has a revision in the log; a refused request, or a request whose guard did not hold, has no revision.
//! - *Real time.* An operation's revision is no lower than any revision acknowledged before it was sent; the revision of a change is
//!   strictly higher.
//! - *Reads.* Each result, range reads included, matches the log at the response's revision, or at the earlier revision requested, with
//!   version and create revision; and the outcome of each guard matches the log.
//! - *No member goes backwards.* While a member runs, the revisions in its responses do not decrease, serializable reads included.
//!
//! An unanswered delete cannot be distinguished from another delete of the same key. So each unclaimed deletion in the log is attributed to
//! the unanswered delete that was sent first: if any candidate fits the history, the earliest one does too. This works for deletes of one
//! key; a request that deletes several keys must also put something that identifies it.

use std::collections::BTreeMap;

use super::history::{Change, Item, Key, Op, Outcome};

/// The store's content at `base`, and its changes from there up to and including `end`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Log {
    pub base: i64,
    pub start: BTreeMap<Key, Item>,
    pub revisions: BTreeMap<i64, Vec<Change>>,
    pub end: i64,
}

/// Applies a revision's changes to the store's content.
pub fn apply(items: &mut BTreeMap<Key, Item>, revision: i64, changes: &[Change]) {
    for change in changes {
        match change.value {
            Some(value) => items.insert(change.key.clone(), written(items.get(&change.key), value, revision)),
            None => items.remove(&change.key),
        };
    }
}

/// The value of a key after a revision wrote it.
pub fn written(before: Option<&Item>, value: u64, revision: i64) -> Item {
    let (created, version) = before.map_or((revision, 0), |before| (before.created, before.version));
    Item { value, modified: revision, created, version: version + 1 }
}

impl Log {
    /// The store's content at the end.
    pub fn last(&self) -> BTreeMap<Key, Item> {
        self.at(self.end)
    }

    /// The store's content after a revision.
    pub fn at(&self, upto: i64) -> BTreeMap<Key, Item> {
        let mut items = self.start.clone();
        self.revisions.range(..=upto).for_each(|(revision, changes)| apply(&mut items, *revision, changes));
        items
    }
}

/// The result of a check.
#[derive(Debug, Default)]
pub struct Verdict {
    /// Errors, one sentence each.
    pub violations: Vec<String>,
    /// For each operation, the revision of its changes, if it made any.
    pub effects: Vec<Option<i64>>,
}

/// Checks a history. Unanswered requests may be older than `base`; all others were sent after a client had seen `base`.
pub fn judge(log: &Log, ops: &[Op]) -> Verdict {
    let mut verdict = Verdict { violations: Vec::new(), effects: vec![None; ops.len()] };
    check_log(log, &mut verdict);
    find_effects(log, ops, &mut verdict);
    check_states(log, ops, &mut verdict);
    check_real_time(log, ops, &mut verdict);
    check_members(ops, &mut verdict);
    verdict
}

fn check_log(log: &Log, verdict: &mut Verdict) {
    let mut next = log.base + 1;
    for (revision, changes) in &log.revisions {
        if *revision != next || changes.is_empty() {
            verdict.violations.push(format!("the log has revision {revision} with {changes:?} where {next} was expected"));
        }
        next = revision + 1;
    }
    if next != log.end + 1 {
        verdict.violations.push(format!("the log ends before revision {next}, and the store is at {}", log.end));
    }
}

/// Attributes each revision to a request.
fn find_effects(log: &Log, ops: &[Op], verdict: &mut Verdict) {
    let mut marks: BTreeMap<u64, i64> = BTreeMap::new();
    for (revision, changes) in &log.revisions {
        for value in changes.iter().filter_map(|change| change.value) {
            if let Some(other) = marks.insert(value, *revision).filter(|other| other != revision) {
                verdict.violations.push(format!("value {value} was written at {other} and again at {revision}"));
            }
        }
    }
    let mut owners: BTreeMap<i64, usize> = BTreeMap::new();
    let mut lost_deletes: Vec<usize> = Vec::new();
    for (place, op) in ops.iter().enumerate().filter(|(_, op)| !op.request.writes.is_empty()) {
        let in_log = op.request.mark().and_then(|mark| marks.get(&mark)).copied();
        let claimed = match (&op.outcome, op.request.mark()) {
            (Outcome::Answered { answer, .. }, mark) => {
                let says = (answer.applied && (mark.is_some() || answer.deleted > 0)).then_some(answer.revision);
                if mark.is_some() && in_log != says {
                    verdict.violations.push(format!("the response disagrees with the log, which has the write at {in_log:?}: {op:?}"));
                }
                says
            }
            (Outcome::Refused, _) => {
                if let Some(revision) = in_log {
                    verdict.violations.push(format!("a refused request was applied at {revision}: {op:?}"));
                }
                in_log
            }
            (Outcome::Unknown, Some(_)) => in_log,
            (Outcome::Unknown, None) => {
                lost_deletes.push(place);
                None
            }
        };
        if let Some(revision) = claimed {
            verdict.effects[place] = Some(revision);
            if let Some(other) = owners.insert(revision, place) {
                verdict.violations.push(format!("revision {revision} is claimed by two requests:\n    {:?}\n    {op:?}", ops[other]));
            }
        }
    }
    lost_deletes.sort_by_key(|place| ops[*place].call);
    let mut items = log.start.clone();
    for (revision, changes) in &log.revisions {
        if !owners.contains_key(revision) {
            let fits = |place: &usize| ops[*place].request.writes.iter().filter(|write| items.contains_key(&write.key)).eq(changes);
            match lost_deletes.iter().position(fits) {
                Some(at) => {
                    let place = lost_deletes.remove(at);
                    verdict.effects[place] = Some(*revision);
                }
                None => verdict.violations.push(format!("no request accounts for revision {revision}: {changes:?}")),
            }
        }
        apply(&mut items, *revision, changes);
    }
}

/// Replays the log, and checks each operation at its revision.
fn check_states(log: &Log, ops: &[Op], verdict: &mut Verdict) {
    let mut by_revision: Vec<(i64, usize)> = Vec::new();
    for (place, op) in ops.iter().enumerate() {
        by_revision.extend(op.answer().map(|(_, answer)| answer.revision).or(verdict.effects[place]).map(|revision| (revision, place)));
    }
    by_revision.sort_unstable();
    let (mut items, mut before) = (log.start.clone(), log.start.clone());
    let mut at = log.base;
    let nothing = Vec::new();
    for (revision, place) in by_revision {
        let op = &ops[place];
        if revision < log.base {
            // A serializable read from a member that had just started may be older than the available log.
            if !op.request.serializable {
                verdict.violations.push(format!("the response is older than the base revision {}: {op:?}", log.base));
            }
            continue;
        }
        if revision > log.end {
            verdict.violations.push(format!("the response is ahead of the store's last revision {}: {op:?}", log.end));
            continue;
        }
        while at < revision {
            at += 1;
            before.clone_from(&items);
            apply(&mut items, at, log.revisions.get(&at).unwrap_or(&nothing));
        }
        let is_effect = verdict.effects[place] == Some(revision);
        let changes = log.revisions.get(&revision).unwrap_or(&nothing);
        let seen = if is_effect { &before } else { &items };
        let applied = match &op.request.guard {
            Some((key, expected)) => seen.get(key).map_or(0, |item| item.modified) == *expected,
            None => true,
        };
        if is_effect {
            let happens = |write: &&Change| write.value.is_some() || before.contains_key(&write.key);
            let mut wanted: Vec<&Change> = op.request.writes.iter().filter(happens).collect();
            let mut made: Vec<&Change> = changes.iter().collect();
            wanted.sort_unstable();
            made.sort_unstable();
            if wanted != made || !applied {
                verdict.violations.push(format!("revision {revision} changed {changes:?} from {before:?}, by {op:?}"));
            }
        }
        let Some((_, answer)) = op.answer() else { continue };
        let deleted = if is_effect { changes.iter().filter(|change| change.value.is_none()).count() as i64 } else { 0 };
        let earlier = match op.request.at {
            0 => None,
            // The log no longer covers that revision.
            at if at < log.base => continue,
            at if at > revision => {
                verdict.violations.push(format!("a read at a future revision succeeded: {op:?}"));
                continue;
            }
            at => Some(log.at(at)),
        };
        let items = earlier.as_ref().unwrap_or(&items);
        let found: Vec<Option<Item>> = op.request.reads.iter().map(|key| items.get(key).copied()).collect();
        let within = op.request.span.iter().flat_map(|(from, to)| items.range(from.clone()..to.clone()));
        let span: Vec<(Key, Item)> = within.map(|(key, item)| (key.clone(), *item)).collect();
        if answer.applied != applied || answer.deleted != deleted || answer.found != found || answer.span != span {
            verdict.violations.push(format!("revision {revision} has {items:?}: {op:?}"));
        } else if applied && !is_effect && op.request.writes.iter().any(|write| items.contains_key(&write.key)) {
            verdict.violations.push(format!("revision {revision} has {items:?}, and nothing was deleted: {op:?}"));
        }
    }
}

/// Calls and returns of operations in order of time. At equal times calls come first, because the operations are concurrent.
fn moments(ops: &[Op], concerns: impl Fn(&Op) -> bool) -> Vec<(u64, bool, usize)> {
    let mut moments = Vec::new();
    for (place, op) in ops.iter().enumerate().filter(|(_, op)| concerns(op)) {
        moments.push((op.call, false, place));
        moments.extend(op.answer().map(|(at, _)| (at, true, place)));
    }
    moments.sort_unstable();
    moments
}

fn check_real_time(log: &Log, ops: &[Op], verdict: &mut Verdict) {
    let (mut seen, mut by) = (log.base, None);
    for (_, is_answer, place) in moments(ops, |op| !op.request.serializable) {
        let op = &ops[place];
        let effect = verdict.effects[place];
        let Some(revision) = op.answer().map(|(_, answer)| answer.revision).or(effect) else { continue };
        if is_answer {
            if revision > seen {
                (seen, by) = (revision, Some(place));
            }
        } else if revision < seen + i64::from(effect.is_some()) {
            let by = by.map_or_else(|| "the base revision".to_owned(), |by| format!("{:?}", ops[by]));
            verdict.violations.push(format!("stale: revision {seen} was seen before the request was sent:\n    {op:?}\n    {by}"));
        }
    }
}

fn check_members(ops: &[Op], verdict: &mut Verdict) {
    let mut starts: Vec<(usize, u32)> = ops.iter().map(|op| (op.member, op.start)).collect();
    starts.sort_unstable();
    starts.dedup();
    for (member, start) in starts {
        let mut seen = 0;
        for (_, is_answer, place) in moments(ops, |op| (op.member, op.start) == (member, start)) {
            let Some((_, answer)) = ops[place].answer() else { continue };
            if is_answer {
                seen = seen.max(answer.revision);
            } else if answer.revision < seen {
                verdict.violations.push(format!("member {member} went backwards after reporting revision {seen}: {:?}", ops[place]));
            }
        }
    }
}

/// A member's HashKV response: the hashed revision, the compacted revision, and the hash.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Hash {
    pub revision: i64,
    pub compacted: i64,
    pub hash: u32,
}

/// Checks that members have equal state at equal revisions by comparing their hashes, and returns the differences. Hashes with different
/// revisions or compacted revisions are not comparable.
pub fn check_hashes(hashes: &[(usize, Hash)]) -> Vec<String> {
    let mut violations = Vec::new();
    for (at, (member, hash)) in hashes.iter().enumerate() {
        for (other, its) in &hashes[at + 1..] {
            if (hash.revision, hash.compacted) == (its.revision, its.compacted) && hash.hash != its.hash {
                violations
                    .push(format!("members {member} and {other} differ at revision {}: {:x} and {:x}", hash.revision, hash.hash, its.hash));
            }
        }
    }
    violations
}
