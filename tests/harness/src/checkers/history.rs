//! The format of a recorded history: requests, responses, and the times of both.

use std::fmt;

pub type Key = String;

/// The value of a key. No two requests write the same number.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Item {
    pub value: u64,
    /// The mod revision.
    pub modified: i64,
    /// The create revision.
    pub created: i64,
    /// The version: the number of writes since creation.
    pub version: i64,
}

/// A change of one key: a put or a deletion.
#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Change {
    pub key: Key,
    /// The new value, or `None` for a deletion.
    pub value: Option<u64>,
}

/// A request. If the guard holds, all its changes are made at one revision. Its reads are performed whether or not the guard holds.
#[derive(Clone, PartialEq, Eq, Default)]
pub struct Request {
    /// A key and the mod revision that it must have; 0 means that the key must not exist.
    pub guard: Option<(Key, i64)>,
    /// Each key occurs at most once.
    pub writes: Vec<Change>,
    pub reads: Vec<Key>,
    /// A range to read, from the first key up to, but excluding, the second key. A request with a range does nothing else.
    pub span: Option<(Key, Key)>,
    /// The revision to read at; 0 means the current revision. A request with a nonzero revision writes nothing.
    pub at: i64,
    /// A serializable read, which may be stale. Such a request writes nothing.
    pub serializable: bool,
    /// The lease that the puts are attached to; 0 is none.
    pub lease: i64,
}

#[derive(Clone, PartialEq, Eq, Default)]
pub struct Answer {
    /// The revision of the changes, if there are any, or the revision of the read.
    pub revision: i64,
    /// Whether the guard held.
    pub applied: bool,
    /// The number of deleted keys.
    pub deleted: i64,
    /// The values of the requested keys, in request order.
    pub found: Vec<Option<Item>>,
    /// The key-value pairs in the requested range, in key order.
    pub span: Vec<(Key, Item)>,
}

#[derive(Clone, PartialEq, Eq)]
pub enum Outcome {
    Answered {
        at: u64,
        answer: Answer,
    },
    /// The request was definitely not applied.
    Refused,
    /// The outcome is unknown: the request may have been applied, may be applied later, or may never be applied.
    Unknown,
}

/// One operation of one client. Times are nanoseconds on one clock.
#[derive(Clone)]
pub struct Op {
    pub client: usize,
    /// The member that received the request.
    pub member: usize,
    /// How many times that member had been started when the request was sent.
    pub start: u32,
    pub call: u64,
    pub request: Request,
    pub outcome: Outcome,
}

impl Request {
    pub fn get(key: &str) -> Request {
        Request { reads: vec![key.into()], ..Request::default() }
    }

    pub fn put(key: &str, value: u64) -> Request {
        Request { writes: vec![Change { key: key.into(), value: Some(value) }], ..Request::default() }
    }

    pub fn delete(key: &str) -> Request {
        Request { writes: vec![Change { key: key.into(), value: None }], ..Request::default() }
    }

    /// Puts the key if its mod revision equals `modified`, and reads the key.
    pub fn swap(key: &str, modified: i64, value: u64) -> Request {
        Request { guard: Some((key.into(), modified)), reads: vec![key.into()], ..Request::put(key, value) }
    }

    /// All keys that the request names.
    pub fn keys(&self) -> impl Iterator<Item = &Key> {
        self.guard.iter().map(|(key, _)| key).chain(self.writes.iter().map(|write| &write.key)).chain(&self.reads)
    }

    /// Returns a value that the request writes. Values are unique, so it identifies the request.
    pub fn mark(&self) -> Option<u64> {
        self.writes.iter().find_map(|write| write.value)
    }
}

impl Op {
    pub fn answer(&self) -> Option<(u64, &Answer)> {
        match &self.outcome {
            Outcome::Answered { at, answer } => Some((*at, answer)),
            Outcome::Refused | Outcome::Unknown => None,
        }
    }
}

// Each operation is printed on one line, because histories are long.

impl fmt::Debug for Request {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some((key, modified)) = &self.guard {
            write!(f, "if {key}@{modified} ")?;
        }
        for write in &self.writes {
            match write.value {
                Some(value) => write!(f, "put {}={value} ", write.key)?,
                None => write!(f, "delete {} ", write.key)?,
            }
        }
        if self.lease != 0 {
            write!(f, "with lease {:x} ", self.lease)?;
        }
        for key in &self.reads {
            write!(f, "{} {key} ", if self.serializable { "peek" } else { "get" })?;
        }
        if let Some((from, to)) = &self.span {
            write!(f, "{} {from}..{to} ", if self.serializable { "peek" } else { "get" })?;
        }
        if self.at != 0 {
            write!(f, "at {} ", self.at)?;
        }
        Ok(())
    }
}

impl fmt::Debug for Answer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "revision {}", self.revision)?;
        if !self.applied {
            write!(f, ", guard did not hold")?;
        }
        if self.deleted != 0 {
            write!(f, ", deleted {}", self.deleted)?;
        }
        for item in &self.found {
            match item {
                Some(item) => write!(f, ", {}@{}", item.value, item.modified)?,
                None => write!(f, ", nothing")?,
            }
        }
        for (key, item) in &self.span {
            write!(f, ", {key}={}@{}", item.value, item.modified)?;
        }
        Ok(())
    }
}

impl fmt::Debug for Op {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ms = |time: u64| time as f64 / 1e6;
        write!(f, "{:10.3} ", ms(self.call))?;
        match &self.outcome {
            Outcome::Answered { at, .. } => write!(f, "{:10.3}", ms(*at))?,
            Outcome::Refused | Outcome::Unknown => write!(f, "{:>10}", "-")?,
        }
        write!(f, " client {} member {} start {}: {:?}-> ", self.client, self.member, self.start, self.request)?;
        match &self.outcome {
            Outcome::Answered { answer, .. } => write!(f, "{answer:?}"),
            Outcome::Refused => write!(f, "refused"),
            Outcome::Unknown => write!(f, "unknown"),
        }
    }
}
