//! A model of the store: requests, the changes that each of them makes, and the resulting state. Pure: no member, no clock.
//!
//! ```text
//! state { a: version 1 }   + Put { a }        at revision 7  ->  [Put a, version 2, modified 7]
//!                          + Delete { b }     at revision 7  ->  []    nothing there: no revision is used
//! ```

use std::collections::BTreeMap;
use std::fmt;

use bytes::Bytes;

/// A key or a value; its printed form is short, because values may be large.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Default)]
pub struct Text(pub Bytes);

impl Text {
    pub fn new(text: impl Into<Vec<u8>>) -> Text {
        Text(Bytes::from(text.into()))
    }
}

impl fmt::Debug for Text {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        const SHOWN: usize = 24;
        let start = String::from_utf8_lossy(&self.0[..self.0.len().min(SHOWN)]);
        if self.0.len() > SHOWN { write!(f, "{start}...({} bytes)", self.0.len()) } else { write!(f, "{start}") }
    }
}

/// The value and metadata of a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Item {
    pub created: i64,
    pub modified: i64,
    pub version: i64,
    pub lease: i64,
    pub value: Text,
}

/// A change of one key, as a watcher receives it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Event {
    Put(Text, Item),
    Delete(Text),
}

/// A request that changes something.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Op {
    Put {
        key: Text,
        value: Text,
        lease: i64,
    },
    /// The keys from `key` up to, but excluding, `end`; only `key` when `end` is empty.
    Delete {
        key: Text,
        end: Text,
    },
    /// Runs `then` if `key` has this version, else `otherwise`. The branches hold only Puts and Deletes, and use each key at most once.
    Txn {
        key: Text,
        version: i64,
        then: Vec<Op>,
        otherwise: Vec<Op>,
    },
    Grant {
        id: i64,
        ttl: i64,
    },
    Revoke {
        id: i64,
    },
    Compact {
        revision: i64,
    },
}

/// The response to an applied request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Answer {
    pub revision: i64,
    /// The number of keys that a Delete deleted; otherwise 0.
    pub deleted: i64,
    /// Whether a Txn's comparison succeeded; otherwise true.
    pub succeeded: bool,
}

/// The keys and the leases (id -> TTL in seconds) of a store.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct State {
    pub items: BTreeMap<Text, Item>,
    pub leases: BTreeMap<i64, i64>,
}

impl State {
    fn version(&self, key: &Text) -> i64 {
        self.items.get(key).map_or(0, |item| item.version)
    }

    fn keys(&self, key: &Text, end: &Text) -> Vec<Text> {
        if end.0.is_empty() {
            return self.items.get_key_value(key).map(|(key, _)| key.clone()).into_iter().collect();
        }
        self.items.range(key.clone()..end.clone()).map(|(key, _)| key.clone()).collect()
    }

    /// The keys attached to a lease, in order.
    pub fn attached(&self, lease: i64) -> Vec<Text> {
        self.items.iter().filter(|(_, item)| item.lease == lease).map(|(key, _)| key.clone()).collect()
    }

    /// Whether the comparison of a Txn succeeds now.
    pub fn succeeds(&self, op: &Op) -> bool {
        if let Op::Txn { key, version, .. } = op { self.version(key) == *version } else { true }
    }

    /// The changes of `op` at this revision. Without changes the request makes no revision.
    pub fn effects(&self, op: &Op, revision: i64) -> Vec<Event> {
        match op {
            Op::Put { key, value, lease } => {
                let created = self.items.get(key).map_or(revision, |item| item.created);
                let item = Item { created, modified: revision, version: self.version(key) + 1, lease: *lease, value: value.clone() };
                vec![Event::Put(key.clone(), item)]
            }
            Op::Delete { key, end } => self.keys(key, end).into_iter().map(Event::Delete).collect(),
            Op::Txn { then, otherwise, .. } => {
                // The operations of a branch use different keys, so that no operation depends on another.
                let branch = if self.succeeds(op) { then } else { otherwise };
                branch.iter().flat_map(|op| self.effects(op, revision)).collect()
            }
            Op::Revoke { id } => self.attached(*id).into_iter().map(Event::Delete).collect(),
            Op::Grant { .. } | Op::Compact { .. } => Vec::new(),
        }
    }

    pub fn absorb(&mut self, events: &[Event]) {
        for event in events {
            match event {
                Event::Put(key, item) => {
                    self.items.insert(key.clone(), item.clone());
                }
                Event::Delete(key) => {
                    self.items.remove(key);
                }
            }
        }
    }

    /// Applies the effect of `op` on the leases themselves.
    pub fn absorb_lease(&mut self, op: &Op) {
        match op {
            Op::Grant { id, ttl } => {
                self.leases.insert(*id, *ttl);
            }
            Op::Revoke { id } => {
                self.leases.remove(id);
            }
            _ => {}
        }
    }

    /// The part of the state that belongs to one writer: its keys and its leases.
    pub fn part(&self, prefix: &str, owns: impl Fn(i64) -> bool) -> State {
        let items = self.items.iter().filter(|(key, _)| key.0.starts_with(prefix.as_bytes()));
        let leases = self.leases.iter().filter(|(id, _)| owns(**id));
        State { items: items.map(|(k, v)| (k.clone(), v.clone())).collect(), leases: leases.map(|(k, v)| (*k, *v)).collect() }
    }
}

#[test]
fn model_applies_puts_and_txns() {
    let put = |key: &str| Op::Put { key: Text::new(key), value: Text::new("v"), lease: 0 };
    let mut state = State::default();
    for (revision, key) in [(2, "a"), (3, "b"), (4, "a")] {
        let events = state.effects(&put(key), revision);
        state.absorb(&events);
    }
    assert_eq!((state.version(&Text::new("a")), state.items[&Text::new("a")].created), (2, 2));
    let txn = Op::Txn {
        key: Text::new("a"),
        version: 2,
        then: vec![put("c"), Op::Delete { key: Text::new("a"), end: Text::new("b") }],
        otherwise: vec![],
    };
    let events = state.effects(&txn, 5);
    assert!(matches!(&events[..], [Event::Put(c, _), Event::Delete(a)] if c.0 == "c" && a.0 == "a"), "{events:?}");
    state.absorb(&events);
    assert!(!state.succeeds(&txn) && state.effects(&txn, 6).is_empty());
}
