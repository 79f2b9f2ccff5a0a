//! Linearizability: the search of Wing and Gong with Lowe's cache of visited states, as in porcupine.
//!
//! Calls and returns are in one list, ordered by time. An operation can be next if its call precedes the first return in the list: the
//! search applies it and removes its call and return. When the search reaches that first return without success, it undoes its last choice.
//! It never tries the same state twice after the same set of operations.
//!
//! ```text
//! call a, call b, return b, call c, return a, return c        next may be a or b; not c, which was called after b's return
//! ```
//!
//! An operation that never returned may take effect at any time after its call, or never.

use std::collections::BTreeSet;

/// An operation and its times. Operations with equal times are concurrent.
#[derive(Clone, Debug)]
pub struct Timed<O> {
    pub call: u64,
    /// The return time, or `None` if the operation never returned.
    pub end: Option<u64>,
    pub op: O,
}

/// No valid order exists.
#[derive(Debug)]
pub struct Stuck {
    /// The longest valid prefix of an order, as indexes into the history.
    pub order: Vec<usize>,
    /// The operation that could not be placed in the order before it returned.
    pub stuck: usize,
}

const HEAD: usize = 0;
const NONE: usize = usize::MAX;

struct Node {
    op: usize,
    is_call: bool,
    /// The index of a call's return.
    mate: usize,
    before: usize,
    after: usize,
}

/// Finds an order, or reports the longest valid prefix. `step` returns the state after an operation, or None if it is impossible in this
/// state.
pub fn linearize<S, O>(start: S, history: &[Timed<O>], step: impl Fn(&S, &O) -> Option<S>) -> Result<Vec<usize>, Stuck>
where
    S: Clone + Ord,
{
    let mut list = List::new(history);
    let mut open = history.iter().filter(|timed| timed.end.is_some()).count();
    let mut done = vec![0_u64; history.len().div_ceil(64)];
    let mut tried: BTreeSet<(S, Vec<u64>)> = BTreeSet::new();
    let (mut state, mut taken): (S, Vec<(usize, S)>) = (start, Vec::new());
    let mut best = Stuck { order: Vec::new(), stuck: NONE };
    let mut at = list.0[HEAD].after;
    while open > 0 {
        // While an operation is pending its return is in the list, and the search never moves past a return, so `at` is valid.
        let Node { op, is_call, after, .. } = list.0[at];
        if !is_call {
            if best.stuck == NONE || taken.len() > best.order.len() {
                best = Stuck { order: taken.iter().map(|(call, _)| list.0[*call].op).collect(), stuck: op };
            }
            let Some((call, before)) = taken.pop() else { return Err(best) };
            list.put_back(call);
            let op = list.0[call].op;
            done[op / 64] ^= 1 << (op % 64);
            open += usize::from(history[op].end.is_some());
            (state, at) = (before, list.0[call].after);
            continue;
        }
        if let Some(next) = step(&state, &history[op].op) {
            done[op / 64] ^= 1 << (op % 64);
            if tried.insert((next.clone(), done.clone())) {
                taken.push((at, std::mem::replace(&mut state, next)));
                open -= usize::from(history[op].end.is_some());
                list.take_out(at);
                at = list.0[HEAD].after;
                continue;
            }
            done[op / 64] ^= 1 << (op % 64);
        }
        at = after;
    }
    Ok(taken.iter().map(|(call, _)| list.0[*call].op).collect())
}

/// Calls and returns in a doubly linked list. Operations without a return have only a call.
struct List(Vec<Node>);

impl List {
    fn new<O>(history: &[Timed<O>]) -> List {
        let mut events: Vec<(u64, bool, usize)> = Vec::new();
        for (op, timed) in history.iter().enumerate() {
            events.push((timed.call, false, op));
            events.extend(timed.end.map(|end| (end.max(timed.call), true, op)));
        }
        // At equal times calls come first, because the operations are concurrent.
        events.sort_unstable();
        let mut nodes = vec![Node { op: NONE, is_call: false, mate: NONE, before: NONE, after: NONE }];
        let mut calls = vec![NONE; history.len()];
        for (_, is_return, op) in events {
            let at = nodes.len();
            if is_return {
                let call: usize = calls[op];
                nodes[call].mate = at;
            } else {
                calls[op] = at;
            }
            nodes[at - 1].after = at;
            nodes.push(Node { op, is_call: !is_return, mate: NONE, before: at - 1, after: NONE });
        }
        List(nodes)
    }

    fn unlink(&mut self, at: usize) {
        let Node { before, after, .. } = self.0[at];
        self.0[before].after = after;
        if after != NONE {
            self.0[after].before = before;
        }
    }

    fn link(&mut self, at: usize) {
        let Node { before, after, .. } = self.0[at];
        self.0[before].after = at;
        if after != NONE {
            self.0[after].before = at;
        }
    }

    fn take_out(&mut self, call: usize) {
        self.unlink(call);
        if self.0[call].mate != NONE {
            self.unlink(self.0[call].mate);
        }
    }

    /// Undoes the most recent [`List::take_out`].
    fn put_back(&mut self, call: usize) {
        if self.0[call].mate != NONE {
            self.link(self.0[call].mate);
        }
        self.link(call);
    }
}
