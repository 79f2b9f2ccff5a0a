//! The index: for each key, the revisions at which it was written.
//!
//! The whole index is in memory; the values are stored in the [history](crate::storage::history), keyed by these revisions. The *current*
//! state of a key is stored inline, with all fields that are needed for comparisons, filters and counts, so that only the value itself is
//! ever fetched. Older revisions are in a separate list, which takes no memory for a key that was written once.
//!
//! # Example
//! A key put at revision 2, put at 3, deleted at 5 and put again at 7 has two *generations*, each from a creation to a deletion:
//!
//! ```text
//! current  7   created 7, version 1
//! older    2   3   5+                  (+ marks a tombstone)
//! ```
//!
//! A read at revision 4 finds 3; a read at 1, 5 or 6 finds nothing. After a compaction at 4 the entry keeps the revisions readable at 4 or
//! later: `3 5+ 7`. After a compaction at 5 it keeps `5+ 7`: no read at 5 finds the key, but a watch may start there and must receive the
//! deletion. After a compaction at 6 it keeps `7`.
//!
//! # Invariants (`KeyIndex::check`)
//! - revisions of an entry ascend strictly, from the oldest in `older` to the current revision;
//! - a live entry has `1 <= created <= modified` and `version >= 1`;
//! - two tombstones never follow one another.

use std::num::NonZeroI64;

use crate::storage::Revision;

use super::tree::Weighted;

/// The entry of one key: its current state, and the revisions before it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct KeyIndex {
    /// Main part of the revision of the last write: the revision of its transaction.
    main: i64,
    /// Sub part of the revision of the last write: its position among the writes of that transaction.
    sub: u32,
    last: LastWrite,
    /// Earlier writes, oldest first. The list is boxed because most keys have no earlier writes, so the field takes eight bytes instead of
    /// 24.
    #[allow(clippy::box_collection)]
    older: Option<Box<Vec<Past>>>,
}

const _: () = assert!(size_of::<KeyIndex>() <= 48);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum LastWrite {
    /// The fields of [`Meta`].
    Put { created: NonZeroI64, version: i64, lease: i64 },
    /// A deletion has no [`Meta`], which leaves room for one earlier write inline. If `only_older` is set, the entry has no `older` list.
    /// Deleting a key that was written once thus allocates nothing.
    Delete { only_older: Option<Past> },
}

/// A superseded write of a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Past {
    main: i64,
    sub: u32,
    tombstone: bool,
}

impl Past {
    fn revision(self) -> Revision {
        Revision { main: self.main, sub: self.sub }
    }
}

/// The state of a key at some revision, as far as the index knows it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct KeyState {
    /// The revision of the record in the history.
    pub revision: Revision,
    /// The other fields, if this is the key's current state; for an older state they must be read from the record.
    pub meta: Option<Meta>,
}

/// The fields of a live key except its value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Meta {
    pub created: i64,
    pub version: i64,
    pub lease: i64,
}

impl Weighted for KeyIndex {
    fn live(&self) -> bool {
        matches!(self.last, LastWrite::Put { .. })
    }
}

impl KeyIndex {
    /// An entry for a key's first known write: a creation, or a record read at startup. `meta` is `None` for a tombstone.
    pub fn first(revision: Revision, meta: Option<Meta>) -> Self {
        // A put's `created` is at least 1, so `put` is `None` only for a tombstone.
        let put =
            meta.and_then(|Meta { created, version, lease }| Some(LastWrite::Put { created: NonZeroI64::new(created)?, version, lease }));
        KeyIndex { main: revision.main, sub: revision.sub, last: put.unwrap_or(LastWrite::Delete { only_older: None }), older: None }
    }

    /// Adds a later write: `Some` for a put, `None` for a deletion.
    pub fn push(&mut self, revision: Revision, meta: Option<Meta>) {
        debug_assert!(self.revision() < revision, "revision {revision:?} after {:?}", self.revision());
        let past = Past { main: self.main, sub: self.sub, tombstone: !self.live() };
        let older = self.take_older();
        *self = KeyIndex::first(revision, meta);
        // If this deletes a key that was written once, that one earlier write is stored inline.
        if let (None, LastWrite::Delete { only_older }) = (&older, &mut self.last) {
            *only_older = Some(past);
            return;
        }

        let mut older = older.unwrap_or_default();
        if older.len() == older.capacity() {
            // Reserve little space, because most overwritten keys have few earlier writes and there may be millions of such keys.
            let more = (older.len() / 2).clamp(1, 1024);
            older.reserve_exact(more);
        }
        older.push(past);
        self.older = Some(older);
    }

    /// The earlier writes, oldest first.
    fn older(&self) -> &[Past] {
        match &self.last {
            LastWrite::Delete { only_older: Some(past) } => std::slice::from_ref(past),
            _ => self.older.as_deref().map(Vec::as_slice).unwrap_or_default(),
        }
    }

    /// Removes the earlier writes, and returns them as a list.
    #[allow(clippy::box_collection)]
    fn take_older(&mut self) -> Option<Box<Vec<Past>>> {
        match &mut self.last {
            LastWrite::Delete { only_older: only @ Some(_) } => only.take().map(|past| Box::new(vec![past])),
            _ => self.older.take(),
        }
    }

    /// The current state, unless the key is deleted.
    pub fn current(&self) -> Option<KeyState> {
        let LastWrite::Put { created, version, lease } = self.last else { return None };
        Some(KeyState { revision: self.revision(), meta: Some(Meta { created: created.get(), version, lease }) })
    }

    /// The revision of the last write, whether a put or a deletion.
    pub fn revision(&self) -> Revision {
        Revision { main: self.main, sub: self.sub }
    }

    /// The state of the key at revision `at`; `None` if the key did not exist then.
    pub fn at(&self, at: i64) -> Option<KeyState> {
        if self.main <= at {
            return self.current();
        }
        let past = self.last_past(at)?;
        (!past.tombstone).then(|| KeyState { revision: past.revision(), meta: None })
    }

    /// The last superseded write up to `at`.
    fn last_past(&self, at: i64) -> Option<Past> {
        let older = self.older();
        older.get(older.partition_point(|past| past.main <= at).checked_sub(1)?).copied()
    }

    /// The revisions of the writes at `from` or later, ascending.
    pub fn writes_since(&self, from: i64) -> impl Iterator<Item = Revision> + '_ {
        // Most keys have no such writes. Avoid reading their list of older writes.
        let is_written = self.main >= from;
        let older = if is_written { self.older() } else { &[] };
        let older = &older[older.partition_point(|past| past.main < from)..];
        older.iter().map(|past| past.revision()).chain(is_written.then(|| self.revision()))
    }

    /// Of the revisions up to `at`, a [compaction](Self::compact) at `at` keeps at most one: that of the last write, if the write is a put,
    /// or is a deletion exactly at `at`. Returns that revision.
    pub fn kept_at(&self, at: i64) -> Option<Revision> {
        let (revision, tombstone) = if self.main <= at {
            (self.revision(), !self.live())
        } else {
            let past = self.last_past(at)?;
            (past.revision(), past.tombstone)
        };
        (!tombstone || revision.main == at).then_some(revision)
    }

    /// Whether [`compact`](Self::compact) at this revision may drop anything. It is false for the common case, a live key that has no
    /// earlier writes.
    pub fn compactable(&self, at: i64) -> bool {
        !self.older().is_empty() || (!self.live() && self.main < at)
    }

    /// Drops the revisions that cannot be read at `at` or later, adds them to `dead`, and returns whether the key has any revisions left.
    ///
    /// The entry keeps all writes after `at`. It also keeps the last write up to `at` if that write is a put, or is a deletion exactly at
    /// `at`.
    pub fn compact(&mut self, at: i64, dead: &mut Vec<Revision>) -> bool {
        // `upto` is the number of older writes at or before `at`, and `keep_from` is the number of them to drop. If the current write is at
        // or before `at` too, it supersedes them all. Otherwise the last of them stays, unless it is a deletion before `at`.
        let older = self.older();
        let upto = older.partition_point(|past| past.main <= at);
        let keep_from = if self.main <= at {
            upto
        } else {
            match upto.checked_sub(1).and_then(|last| older.get(last)) {
                Some(last) if last.tombstone && last.main < at => upto,
                _ => upto.saturating_sub(1),
            }
        };

        if keep_from > 0
            && let Some(mut older) = self.take_older()
        {
            dead.extend(older.drain(..keep_from).map(Past::revision));
            if older.capacity() > 2 * older.len() + 8 {
                older.shrink_to_fit();
            }
            self.older = (!older.is_empty()).then_some(older);
        }

        let gone = !self.live() && self.main < at;
        if gone {
            dead.push(self.revision());
        }
        !gone
    }

    /// All revisions of the key, oldest first, and whether each is a tombstone.
    #[cfg(any(test, fuzzing))]
    pub fn revisions(&self) -> impl Iterator<Item = (Revision, bool)> + '_ {
        self.older().iter().map(|past| (past.revision(), past.tombstone)).chain(std::iter::once((self.revision(), !self.live())))
    }

    /// Checks the invariants in the module docs.
    #[cfg(any(test, fuzzing))]
    pub fn check(&self) -> Result<(), String> {
        let mut last: Option<(Revision, bool)> = None;
        for (revision, tombstone) in self.revisions() {
            if let Some((before, was_tombstone)) = last {
                if before >= revision {
                    return Err(format!("revision {revision:?} after {before:?}"));
                }
                if was_tombstone && tombstone {
                    return Err(format!("tombstone {revision:?} after tombstone {before:?}"));
                }
            }
            last = Some((revision, tombstone));
        }
        let is_valid = match self.last {
            LastWrite::Put { created, version, .. } => (1..=self.main).contains(&created.get()) && version >= 1,
            LastWrite::Delete { only_older } => only_older.is_none() || self.older.is_none(),
        };
        if !is_valid {
            return Err(format!("invalid entry {self:?}"));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fmt::Write;

    /// Runs `tests/scripts/index/*.txt`: each command is followed by its expected output.
    ///
    /// `put 7`, `put 7.1` and `delete 9` write; `at 4` reads; `compact 5` prints the dropped revisions; `show` prints the entry.
    #[test]
    fn golden_scripts() {
        crate::util::golden::run_scripts("index", |script| {
            let mut entry: Option<KeyIndex> = None;
            move |command: &[&str]| {
                let mut out = String::new();
                match command {
                    ["put", rev] => {
                        let revision = parse(rev);
                        let before = entry.as_ref().and_then(KeyIndex::current).and_then(|found| found.meta);
                        let meta = match before {
                            Some(meta) => Meta { version: meta.version + 1, ..meta },
                            None => Meta { created: revision.main, version: 1, lease: 0 },
                        };
                        write_entry(&mut entry, revision, Some(meta));
                    }
                    ["delete", rev] => write_entry(&mut entry, parse(rev), None),
                    ["at", at] => {
                        let found = entry.as_ref().and_then(|entry| entry.at(at.parse().unwrap()));
                        match found {
                            None => out.push_str("nothing\n"),
                            Some(KeyState { revision, meta: None }) => writeln!(out, "{}", show(revision)).unwrap(),
                            Some(KeyState { revision, meta: Some(meta) }) => {
                                writeln!(out, "{} created {} version {}", show(revision), meta.created, meta.version).unwrap();
                            }
                        }
                    }
                    ["compact", at] => {
                        let mut dead = vec![];
                        let kept = entry.as_mut().is_some_and(|entry| entry.compact(at.parse().unwrap(), &mut dead));
                        if !kept {
                            entry = None;
                        }
                        let dead: Vec<_> = dead.into_iter().map(show).collect();
                        writeln!(out, "dead: {}", if dead.is_empty() { "none".into() } else { dead.join(" ") }).unwrap();
                        if !kept {
                            out.push_str("the key is forgotten\n");
                        }
                    }
                    ["show"] => {
                        let all: Vec<_> = entry
                            .iter()
                            .flat_map(|entry| entry.revisions())
                            .map(|(revision, tombstone)| format!("{}{}", show(revision), if tombstone { "+" } else { "" }))
                            .collect();
                        writeln!(out, "{}", all.join(" ")).unwrap();
                    }
                    other => panic!("{script}: unknown command {other:?}"),
                }
                if let Some(entry) = &entry {
                    entry.check().unwrap();
                }
                out
            }
        });
    }

    fn write_entry(entry: &mut Option<KeyIndex>, revision: Revision, meta: Option<Meta>) {
        match entry {
            Some(entry) => entry.push(revision, meta),
            None => *entry = Some(KeyIndex::first(revision, meta)),
        }
    }

    fn parse(text: &str) -> Revision {
        let (main, sub) = text.split_once('.').unwrap_or((text, "0"));
        Revision { main: main.parse().unwrap(), sub: sub.parse().unwrap() }
    }

    fn show(revision: Revision) -> String {
        if revision.sub == 0 { revision.main.to_string() } else { format!("{}.{}", revision.main, revision.sub) }
    }
}
