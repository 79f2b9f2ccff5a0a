//! Catch-up for watches that are *behind*: they have missed published events, and read them from the history instead.
//!
//! A [`CatchUpStep`] reads a bounded part of the history for those watches of one client stream (a *session*). Watches with the same range
//! and options form a *group*, and the step returns the events of each group, in one [`Batch`] per revision. It works in three phases:
//!
//! - It finds the records, either through the store's index or by scanning the history. The stream's [`Credit`], which is the work that it
//!   may spend on an index lookup, decides between the two.
//! - It collects the matching events until a limit is reached. A group gets all events of a revision or none, so it may have to *defer* a
//!   revision to the next step. A revision that is too large to hold is *omitted*: the session reads it again while sending it.
//! - It encodes the events, with the previous key-value pairs if the group wants them.
//!
//! A step can run on any thread. The [watch](super) module docs describe the cost.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use prost::Message;

use super::events::{Batch, ENCODED_BYTES_MAX, EVENT_BYTES};
use super::lookup::Credit;
use super::queue::EventQueue;
use super::{EventFilter, WatchLimits};
use crate::budget::memory::Ticket;
use crate::error::{Error, Result};
use crate::proto::{EncodedKv, leading_key};
use crate::state::mvcc::allowance::Allowance;
use crate::state::mvcc::intervals::Intervals;
use crate::state::mvcc::{Event, KeyRange, Store, deleted};
use crate::storage::Revision;
use crate::storage::history::LazyRecord;
use crate::util::sync::lock;

/// The watches that a catch-up step serves, indexed by key range.
#[derive(Default)]
pub(super) struct BehindWatches {
    /// The ids and serial numbers of the watches. The serial number tells a watch from a later one that reuses its id.
    pub(super) watches: Vec<(i64, u64)>,
    /// The group of each watch. Watches with the same range and options share their events, and the encoding of those.
    pub(super) groups: Vec<usize>,
    /// For each group its filter, and whether its watches want previous key-values.
    pub(super) options: Vec<(EventFilter, bool)>,
    /// The range of each group.
    pub(super) ranges: Vec<KeyRange>,
    /// The groups, indexed by single key (`keys`) or by key range (`spans`).
    pub(super) keys: BTreeMap<Bytes, Vec<usize>>,
    pub(super) spans: Intervals<Vec<usize>>,
}

impl BehindWatches {
    /// Groups the watches. `ranges` has the range, the filter and `prev_kv` of each watch, in the same order as `watches`.
    pub(super) fn new(watches: Vec<(i64, u64)>, ranges: Vec<(KeyRange, EventFilter, bool)>) -> Self {
        let mut watches_behind = BehindWatches { watches, ..BehindWatches::default() };
        for (range, filters, prev_kv) in ranges {
            // `here` lists the groups with this range. The watch joins the one with the same options, or starts a new group.
            let here = match range.clone() {
                KeyRange::Key(key) => watches_behind.keys.entry(key).or_default(),
                KeyRange::Span(start, end) => watches_behind.spans.entry(start, Some(end)),
                KeyRange::From(start) => watches_behind.spans.entry(start, None),
            };
            let same = here.iter().copied().find(|&group| watches_behind.options.get(group).is_some_and(|it| *it == (filters, prev_kv)));
            let group = same.unwrap_or(watches_behind.options.len());
            if same.is_none() {
                here.push(group);
                watches_behind.options.push((filters, prev_kv));
                watches_behind.ranges.push(range);
            }
            watches_behind.groups.push(group);
        }
        watches_behind
    }

    /// Replaces the contents of `into` with the groups whose ranges contain the key.
    pub(super) fn matching(&self, key: &[u8], into: &mut Vec<usize>) {
        into.clear();
        into.extend(self.keys.get(key).into_iter().flatten());
        self.spans.stab(key, &mut |_, groups| into.extend(groups));
    }
}

/// One catch-up step. It can run on any thread, since it touches neither the session nor the hub that publishes new events.
pub(super) struct CatchUpStep {
    pub(super) store: Arc<Store>,
    pub(super) limits: WatchLimits,
    /// The ids and serial numbers of the watches.
    pub(super) watches: Vec<(i64, u64)>,
    /// The range, the filter and `prev_kv` of each watch; empty if `watches_behind` already has them.
    pub(super) ranges: Vec<(KeyRange, EventFilter, bool)>,
    /// The groups that the previous step built, if it served the same watches.
    pub(super) watches_behind: Option<Arc<BehindWatches>>,
    /// The revision that each watch reads next, and the lowest of these revisions.
    pub(super) nexts: Vec<i64>,
    pub(super) from: i64,
    /// The last revision to read.
    pub(super) upto: i64,
    pub(super) credit: Credit,
    /// Whether the session can send a [`LargeRevision`](super::LargeRevision), so that its events need not be collected.
    pub(super) omits_large_revisions: bool,
    /// Interrupts the step if the session is dropped. A step that reads one large revision could otherwise run for a long time in vain.
    pub(super) allowance: Allowance,
}

/// The events that a step has read.
pub(super) struct CatchUpResult {
    pub(super) watches_behind: Arc<BehindWatches>,
    /// The revision that each watch was to read next when the step began.
    pub(super) nexts: Vec<i64>,
    /// The events of each group, in the order of the groups.
    pub(super) histories: Vec<GroupHistory<Arc<Batch>>>,
    /// The total number of events that were collected, including any that the encoding has then deferred.
    pub(super) events: usize,
    /// The memory of the events in `histories`, in bytes.
    pub(super) bytes: usize,
    /// The revision up to which the history was read.
    pub(super) position: i64,
    /// Whether `position` was the newest revision when the step began.
    pub(super) reached_newest: bool,
    /// The credit for the next step.
    pub(super) credit: Credit,
}

/// The events that a step has read for one group of watches, with one `T` per revision. While the step collects events, `T` is a revision
/// and its events. Once they are encoded, `T` is a shared [`Batch`].
pub(super) struct GroupHistory<T> {
    /// The lowest revision that any of the group's watches reads next.
    pub(super) from: i64,
    pub(super) batches: Vec<T>,
    /// The first revision that is left to the next step, if this group has stopped before the step did.
    pub(super) cut: Option<i64>,
}

impl GroupHistory<(i64, Vec<Event>)> {
    /// Leaves a revision and all later ones to the next step. Returns the events of that revision that were already collected.
    fn defer(&mut self, revision: i64) -> Vec<Event> {
        self.cut = Some(revision);
        self.batches.pop_if(|(begun, _)| *begun == revision).map(|(_, events)| events).unwrap_or_default()
    }
}

impl CatchUpStep {
    /// Reads the matching events, and encodes them. `ticket` reserves their memory as they are collected.
    ///
    /// # Errors
    /// The history cannot be read, or `ticket` was denied memory. In the second case the session waits for the memory, and repeats the
    /// step.
    pub(super) fn read(self, ticket: &mut Ticket) -> Result<CatchUpResult> {
        let CatchUpStep { store, limits, watches, ranges, watches_behind, nexts, from, upto, mut credit, omits_large_revisions, allowance } =
            self;
        let watches_behind = watches_behind.unwrap_or_else(|| Arc::new(BehindWatches::new(watches, ranges)));

        // Each group is read from the position of its watch that is furthest behind.
        let mut histories: Vec<GroupHistory<(i64, Vec<Event>)>> =
            watches_behind.options.iter().map(|_| GroupHistory { from: i64::MAX, batches: Vec::new(), cut: None }).collect();
        for (&group, &next) in watches_behind.groups.iter().zip(&nexts) {
            histories[group].from = histories[group].from.min(next);
        }

        // List the matching records through the index if the credit allows it. Otherwise `listed` is `None`, and all records are scanned.
        let starts = watches_behind.ranges.iter().zip(histories.iter().map(|history| history.from));
        let listed = credit.look_up(&store, starts, upto, &limits);

        let history = store.history();
        let mut matching = Vec::new();
        // The records visited, those of them that no watch covers, and the bytes read.
        let mut records = 0;
        let mut unwatched = 0;
        let mut read_bytes = 0;
        // The size and the number of the events that are collected, for all groups together.
        let mut event_bytes = 0;
        let mut events = 0;
        // The main revision that is being visited, and whether a limit has ended the whole step after it. A `cut` ends only one group.
        let mut last = from - 1;
        let mut is_cut = false;
        // The groups that have collected events of the current revision, in the order in which they began. The first of them never defers
        // the revision, so that each step makes progress: it either collects the whole revision, or omits it.
        let mut served: Vec<usize> = Vec::new();
        // By group: a revision that is too large to collect, and the number of its events. The session sends it as a `LargeRevision`.
        let mut omitted: BTreeMap<usize, (i64, usize)> = BTreeMap::new();
        let mut visit = |revision: Revision, lazy: &LazyRecord<'_>| -> Result<bool> {
            let main = revision.main;
            if main != last {
                // Stop only between two revisions, and never before the first revision.
                let enough = records >= limits.catch_up_records
                    || read_bytes >= limits.catch_up_bytes
                    || event_bytes >= limits.response_bytes
                    || events >= limits.catch_up_events;
                if enough && records > 0 {
                    is_cut = true;
                    return Ok(false);
                }
                last = main;
                served.clear();
            }

            allowance.charge(1)?;
            // Read only the beginning of the record, which has the key. `None` means that a compaction has just removed the record.
            let Some(head) = lazy.head()? else { return Ok(true) };
            records += 1;
            read_bytes += head.len();
            let key = match leading_key(&head) {
                Some(key) => key,
                // The key has 16 KiB or more, so it is longer than the part of the record that has been read so far.
                None => match lazy.read()? {
                    Some(record) => EncodedKv::from_encoded(record.bytes).decode().map_err(|_| history.missing(revision))?.key,
                    None => return Ok(true),
                },
            };

            watches_behind.matching(&key, &mut matching);
            unwatched += usize::from(matching.is_empty());
            let mut event: Option<Event> = None;
            for &group in &matching {
                let GroupHistory { from, cut, batches } = &histories[group];
                if main < *from || !watches_behind.options[group].0.passes(lazy.tombstone) {
                    continue;
                }
                // With a `cut`, the group collects nothing more in this step. If the group has omitted this revision (`large`), count the
                // revision's remaining events, which the session will read again.
                if cut.is_some() {
                    omitted.entry(group).and_modify(|(large, count)| *count += usize::from(*large == main));
                    continue;
                }

                // If the step fills up in the middle of a revision, some groups must defer that revision, because no group may get only a
                // part of it:
                // - If this group has not begun the revision (`!is_served`), it defers the revision itself.
                // - If it has, the later half of `served` drop their events of the revision, which makes room for the earlier half. Keeping
                //   only one group would make room too, but the revision would then take one step for each group.
                let is_served = batches.last().is_some_and(|(begun, _)| *begun == main);
                let is_full = events >= limits.catch_up_events || event_bytes >= limits.queue_bytes;
                if is_full && !served.is_empty() {
                    let deferred = if is_served { served.split_off(served.len().div_ceil(2)) } else { vec![group] };
                    for dropped in deferred.into_iter().flat_map(|group| histories[group].defer(main)) {
                        event_bytes -= dropped.kv.encoded_len();
                        events -= 1;
                    }
                }
                let group_history = &mut histories[group];
                if group_history.cut.is_some() {
                    continue;
                }

                // Read the whole record only for the first group that needs it.
                let event = match &event {
                    Some(event) => event,
                    None => {
                        let kv = if lazy.tombstone {
                            deleted(&key, main)
                        } else {
                            let Some(record) = lazy.read()? else { return Ok(true) };
                            read_bytes += record.bytes.len() - head.len();
                            EncodedKv::from_encoded(record.bytes)
                        };
                        event.insert(Event { key: key.clone(), revision, delete: lazy.tombstone, kv })
                    }
                };

                event_bytes += event.kv.encoded_len();
                events += 1;
                ticket.grow_to(event_bytes + events * EVENT_BYTES)?;
                match group_history.batches.last_mut() {
                    Some((begun, events)) if *begun == main => events.push(event.clone()),
                    _ => {
                        group_history.batches.push((main, vec![event.clone()]));
                        served.push(group);
                    }
                }

                // If the revision fills the step for this group alone, omit it: drop its events, which are read again while they are sent.
                // `defer` removes the collected events, but also sets the group's `cut` to this revision. Move the `cut` past the revision,
                // so that the next step does not repeat it.
                if omits_large_revisions && served == [group] && event_bytes + events * EVENT_BYTES > limits.queue_bytes {
                    let dropped = group_history.defer(main);
                    event_bytes -= dropped.iter().map(|event| event.kv.encoded_len()).sum::<usize>();
                    events -= dropped.len();
                    group_history.cut = Some(main + 1);
                    omitted.insert(group, (main, dropped.len()));
                    served.clear();
                }
            }
            Ok(true)
        };
        match &listed {
            Some(listed) => history.scan_listed(&listed.revisions, &mut visit)?,
            None => history.scan_lazy(Revision { main: from, sub: 0 }, Revision { main: upto + 1, sub: 0 }, &mut visit)?,
        }

        // Find the revision that the step has reached, and update the credit. The credit is reset once the newest revision is reached.
        // Otherwise a lookup sets it to the number of records skipped, and a scan adds the number of records that no watch needed.
        let position = if is_cut { last } else { listed.as_ref().map_or(upto, |listed| listed.upto) };
        let reached_newest = position == upto;
        if reached_newest {
            credit = Credit::default();
        } else if listed.is_some() {
            // `saved` estimates the records that this lookup has skipped: the revisions covered, minus the records visited. The next lookup
            // will probably skip as many, unless fewer revisions are left.
            let saved = (position + 1 - from - records as i64).min(upto - position);
            credit = Credit::new(usize::try_from(saved).unwrap_or(0));
        } else {
            credit.add(unwatched);
        }

        // Encode here, not on the sending thread: that thread serves other requests, and previous pairs need random disk reads.
        let mut done = Vec::with_capacity(histories.len());
        // `bytes` is the memory of the whole result. `group_bytes` is the encoded size of one group's events, and `step_bytes` is the sum
        // of `group_bytes` over the earlier groups that want previous pairs.
        let mut step_bytes = 0;
        let mut bytes = 0;
        for (group, GroupHistory { from, batches, cut }) in histories.into_iter().enumerate() {
            let (_, prev_kv) = watches_behind.options[group];
            let mut encoded = GroupHistory { from, batches: Vec::with_capacity(batches.len()), cut };
            let mut group_bytes = 0;
            for (main, events) in batches {
                // The scan has not counted the previous pairs, which may be far larger than their events.
                if prev_kv && (group_bytes >= limits.response_bytes || step_bytes > limits.queue_bytes) {
                    encoded.cut = Some(main);
                    break;
                }
                let batch = Batch::new(main, events);
                bytes += batch.memory_bytes();
                // `measure` is the encoded size with previous pairs, and `cost` approximates the size without them.
                let body_bytes = if prev_kv { batch.measure(&store, &allowance)? } else { batch.cost };
                // Reserve memory for the encoding, with one exception. An encoding with previous pairs that exceeds `ENCODED_BYTES_MAX` is
                // not built, and needs no memory if the session can send it as a `LargeRevision`. Any other session copies the previous
                // pairs, however large they are.
                let is_held = !omits_large_revisions || !prev_kv || body_bytes <= ENCODED_BYTES_MAX;
                bytes += if is_held { body_bytes } else { 0 };
                ticket.grow_to(bytes)?;

                // Build the encoding, which the batch caches.
                if prev_kv {
                    batch.prepare(&store, &allowance)?;
                } else {
                    batch.body(false, &store)?;
                }
                group_bytes += body_bytes;
                encoded.batches.push(batch);
            }
            // The omitted revision is the group's last. If the loop above has changed the `cut`, it has deferred an earlier revision, so
            // the omitted one is left to the next step too.
            if let Some(&(large, count)) = omitted.get(&group).filter(|_| encoded.cut == cut) {
                encoded.batches.push(Batch::omitting(large, count));
            }

            if prev_kv {
                step_bytes += group_bytes;
            }
            done.push(encoded);
        }
        Ok(CatchUpResult { watches_behind, nexts, histories: done, events, bytes, position, reached_newest, credit })
    }
}

/// The slot for the result of a step that runs on another thread, and for the step's memory reservation.
pub(super) type PendingResult = Arc<Mutex<Option<(Result<CatchUpResult>, Ticket)>>>;

/// A step that a session hands to another thread.
///
/// Dropping the step wakes the session, so the session never waits forever. The result is an error if the step panicked or never ran, as
/// when the server stops.
pub(crate) struct PendingStep {
    pub(super) step: Option<CatchUpStep>,
    pub(super) ticket: Ticket,
    pub(super) result: PendingResult,
    pub(super) queue: Arc<EventQueue>,
    /// The step may wait for a thread until the store reaches this revision. After that it is overdue, because its watches would fall
    /// further behind.
    pub due_revision: i64,
    /// The events of the session's last step. Freeing them takes as long as sending them, so they are freed on the thread that runs this
    /// step.
    pub(super) delivered_events: Vec<GroupHistory<Arc<Batch>>>,
}

impl PendingStep {
    /// Runs the step, reading up to the current revision.
    pub fn read(mut self) {
        self.delivered_events.clear();
        let Some(mut step) = self.step.take() else { return };
        step.upto = step.store.revision();
        let found = step.read(&mut self.ticket);
        *lock(&self.result) = Some((found, std::mem::take(&mut self.ticket)));
    }

    /// Whether the store has reached [`due_revision`](Self::due_revision).
    pub fn is_overdue(&self) -> bool {
        self.step.as_ref().is_some_and(|step| step.store.revision() >= self.due_revision)
    }

    /// Whether the step's session has been dropped, and with it the only other reference to `result`.
    pub fn is_abandoned(&self) -> bool {
        Arc::strong_count(&self.result) == 1
    }
}

impl Drop for PendingStep {
    fn drop(&mut self) {
        lock(&self.result).get_or_insert_with(|| (Err(Error::Stopped), Ticket::default()));
        self.queue.waker.wake();
    }
}
