//! Answers the progress requests of a proxy's watch stream. Some of its watches are served by the proxy's mirror and others by the store,
//! and the two are rarely at the same revision.
//!
//! A client resumes all watches of the stream after the revision of the answer. A revision that is too high would make it skip events, and
//! one that is too low would make it repeat them.
//!
//! The *position* of a watch is the revision up to which it has sent all events; at first, that is its start revision minus one. For each
//! request of the caller, every watch is asked for its progress, and *owes* it until it has reported. After the last report, the answer is
//! the lowest position of all watches, if the invariants allow that. For example:
//!
//! ```text
//! a/ at the mirror    has sent everything up to 7     an answer above 7 would make the client skip events of a/
//! b/ at the store     was created to start at 10      an answer below 9 would make the client resume b/ before its start
//! ```
//!
//! No revision fits both watches, so there is no answer yet, and `a/` is asked again until it has reached 9 or the retries are used up.
//! This crate's own client need not wait: it gets a *separate* answer, with one revision for each watch.
//!
//! # Invariants
//! - Every watch has sent all its events up to the revision of an answer.
//! - An answer for the whole stream is never below an event or a progress report that the stream has already sent. Nor is it below any
//!   watch's start revision minus one.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::util::backoff::Backoff;

/// A watch that holds up an answer is asked again with this backoff, up to `RETRIES_MAX` times, which takes about five seconds. After that
/// the request may go unanswered, as in etcd while a watch is catching up or starts in the future.
const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_millis(10), Duration::from_secs(1));
const RETRIES_MAX: u32 = 11;

struct WatchProgress {
    /// The revision before the watch's first one.
    before_start: i64,
    /// All events up to this revision were sent.
    position: i64,
    part: Part,
}

/// A watch's part in answering the current request.
#[derive(Clone, Copy, PartialEq)]
enum Part {
    NotAsked,
    Owed,
    Reported,
}

#[derive(Debug, PartialEq)]
pub(super) enum Answer {
    /// One revision for all watches of the stream.
    Stream(i64),
    /// The ids of some watches, each with its own revision.
    Separate(Vec<(i64, i64)>),
}

pub(super) struct StreamProgress {
    watches: BTreeMap<i64, WatchProgress>,
    /// The number of watches that owe their progress.
    owing: usize,
    /// The highest revision of any event or progress that was sent.
    sent: i64,
    /// Whether the caller is this crate's client, which accepts a progress response for each watch in place of one for the stream.
    accepts_separate: bool,
    backoff: Backoff,
    retries_left: u32,
}

impl StreamProgress {
    pub fn new(accepts_separate: bool) -> StreamProgress {
        StreamProgress { watches: BTreeMap::new(), owing: 0, sent: 0, accepts_separate, backoff: RETRY_BACKOFF, retries_left: 0 }
    }

    /// The highest revision of any event or progress that was sent.
    pub fn sent(&self) -> i64 {
        self.sent
    }

    /// Adds a watch whose first revision is `start`.
    pub fn add(&mut self, id: i64, start: i64) {
        self.watches.insert(id, WatchProgress { before_start: start - 1, position: start - 1, part: Part::NotAsked });
    }

    /// Removes a watch. Returns the answer to the open request, if that request waited only for this watch and can now be answered.
    pub fn remove(&mut self, id: i64) -> Option<Answer> {
        if self.watches.remove(&id)?.part == Part::Owed { self.finish_owed() } else { None }
    }

    pub fn is_owed(&self, id: i64) -> bool {
        self.watches.get(&id).is_some_and(|watch| watch.part == Part::Owed)
    }

    /// Records a progress request of the caller. The watches that [owe](Self::is_owed) their progress must then be asked for it.
    pub fn request(&mut self) {
        // A repeated request must not start over, or a caller that repeats quickly would never get a response.
        if self.owing == 0 {
            self.ask_below(i64::MAX);
        }
        self.backoff.reset();
        self.retries_left = RETRIES_MAX;
    }

    /// The delay after which to ask the watches again; `None` if no request is open, or its retries are used up.
    pub fn next_retry(&mut self) -> Option<Duration> {
        if self.owing == 0 {
            return None;
        }
        self.retries_left = self.retries_left.checked_sub(1)?;
        Some(self.backoff.next_delay())
    }

    /// Records that a watch has sent events up to this revision.
    pub fn record_events(&mut self, id: i64, revision: i64) {
        self.sent = self.sent.max(revision);
        if let Some(watch) = self.watches.get_mut(&id) {
            watch.position = watch.position.max(revision);
        }
    }

    /// Records the progress of a watch, and returns the response that is due, if any. `is_notified` means that the watch was created with
    /// `progress_notify`, so its progress is passed on even if the caller has not requested it.
    pub fn record_progress(&mut self, id: i64, revision: i64, is_notified: bool) -> Option<Answer> {
        let watch = self.watches.get_mut(&id)?;
        watch.position = watch.position.max(revision);
        if watch.part == Part::Owed {
            watch.part = Part::Reported;
            return self.finish_owed();
        }
        // Nobody has requested this report. It is passed on only with `is_notified`, and only if it is not behind the watch's position.
        (is_notified && revision == watch.position).then(|| self.answer_separately(vec![(id, revision)]))
    }

    /// Records that a watch ends as compacted at `revision`. A compaction ends only watches that lag behind it, so if this watch has
    /// already reached `revision`, the store was restored instead. Revisions sent before the restore must not hold up later answers, so
    /// `sent` is then lowered to at most `revision`.
    pub fn record_compaction(&mut self, id: i64, revision: i64) {
        if self.watches.get(&id).is_some_and(|watch| revision <= watch.position) {
            self.sent = self.sent.min(revision);
        }
    }

    /// Counts a watch that no longer owes its progress. If it was the last, returns the answer. If no answer is possible yet, the lagging
    /// watches owe their progress again while retries are left.
    fn finish_owed(&mut self) -> Option<Answer> {
        self.owing -= 1;
        if self.owing > 0 {
            return None;
        }

        let reported = || self.watches.iter().filter(|(_, watch)| watch.part == Part::Reported);
        // Give no answer unless some watch has reported. Without a report, the positions might all be start revisions that the store has
        // not reached.
        reported().next()?;
        // An answer can be no higher than `reached`, and no lower than `floor`: see the invariants.
        let reached = self.watches.values().map(|watch| watch.position).min()?;
        let floor = self.watches.values().map(|watch| watch.before_start).fold(self.sent, i64::max);

        if reached >= floor {
            self.sent = reached;
            Some(Answer::Stream(reached))
        } else if self.accepts_separate {
            let positions = reported().map(|(id, watch)| (*id, watch.position)).collect();
            Some(self.answer_separately(positions))
        } else {
            // Ask the lagging watches again, but only while retries are left. A watch sends no periodic notifications while it owes its
            // progress, so the request must not stay open for ever.
            if self.retries_left > 0 {
                self.ask_below(floor);
            }
            None
        }
    }

    /// Makes the watches that have not reached this revision owe their progress.
    fn ask_below(&mut self, revision: i64) {
        for watch in self.watches.values_mut().filter(|watch| watch.position < revision) {
            watch.part = Part::Owed;
            self.owing += 1;
        }
    }

    fn answer_separately(&mut self, positions: Vec<(i64, i64)>) -> Answer {
        self.sent = positions.iter().map(|(_, position)| *position).fold(self.sent, i64::max);
        Answer::Separate(positions)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A stream with an open request, whose watches have these starts and the ids from 1 on.
    fn asked(starts: &[i64], accepts_separate: bool) -> StreamProgress {
        let mut progress = StreamProgress::new(accepts_separate);
        for (id, start) in (1..).zip(starts) {
            progress.add(id, *start);
        }
        progress.request();
        progress
    }

    #[test]
    fn progress_is_answered_when_last_owing_watch_ends() {
        let mut progress = asked(&[8, 8, 8], false);
        assert_eq!(progress.record_progress(3, 7, false), None);
        progress.request();
        assert_eq!([1, 2, 3].map(|id| progress.remove(id)), [None, Some(Answer::Stream(7)), None]);
    }

    #[test]
    fn watches_out_of_sync_report_separately_only_to_own_clients() {
        for (accepts_separate, expected) in [(false, None), (true, Some(Answer::Separate(vec![(1, 7), (2, 9)])))] {
            let mut progress = asked(&[8, 8], accepts_separate);
            progress.record_events(2, 9);
            assert_eq!(progress.record_progress(1, 7, false), None);
            assert_eq!(progress.record_progress(2, 9, false), expected);
        }
    }

    #[test]
    fn answer_waits_until_the_mirror_has_reached_the_start_of_every_watch() {
        let mut progress = asked(&[5, 10], false);
        assert_eq!(progress.record_progress(1, 7, false), None);
        assert_eq!(progress.record_progress(2, 9, false), None);
        assert_eq!([1, 2].map(|id| progress.is_owed(id)), [true, false]);
        assert!(progress.next_retry().is_some());

        assert_eq!(progress.record_progress(1, 9, false), Some(Answer::Stream(9)));
        assert_eq!(progress.next_retry(), None);
    }

    #[test]
    fn answer_falls_below_an_earlier_one_only_after_a_restore() {
        for (is_restored, expected) in [(false, None), (true, Some(Answer::Stream(7)))] {
            let mut progress = asked(&[5], false);
            assert_eq!(progress.record_progress(1, 20, false), Some(Answer::Stream(20)));
            progress.record_compaction(1, if is_restored { 6 } else { 30 });
            progress.remove(1);

            progress.add(2, 7);
            progress.request();
            assert_eq!(progress.record_progress(2, 7, false), expected);
        }
    }
}
