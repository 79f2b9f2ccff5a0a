//! Tells from successive reads of a backup store whether the clusters that write to it have stopped. This has nothing to do with etcd's
//! watches of keys.
//!
//! A running cluster ships its log to the store, and keeps rewriting an object there, the *heartbeat*. It does so even if it is cut off
//! from the reader. The *watermark* of a [timeline](crate::raft::timeline) consists of its last index in the store and the time in its
//! heartbeat, so the watermark *moves* while the cluster runs.
//!
//! A cluster therefore counts as stopped only after its *quiet time*, a little over two heartbeat periods, has passed without a move. With
//! several timelines, the longest of their quiet times applies. Servers that restore by themselves, the `recover` commands and a restored
//! server all decide by the following rule.
//!
//! | observation | conclusion |
//! |---|---|
//! | the quiet time passes, and no [`Watermark`] has moved | the clusters have stopped |
//! | a new timeline appears | the quiet time restarts |
//! | a read shows a move for the first time | the quiet time restarts: this may be the last upload of a leader that has lost its quorum |
//! | a later read shows another move, of any timeline | that timeline's cluster runs |
//!
//! # Invariants
//! - The reader never compares its own clock with a writer's.

use std::time::Duration;

use tokio::time::Instant;

use crate::proto::recovery::Watermark;

/// The number of reads during the quiet time.
const READS: u32 = 4;

/// The result of reading the store once more.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Activity {
    Stopped,
    /// No evidence either way: there is no store, it is unreadable, or it does not have the cluster. Only the code that reads the store
    /// reports this; a [`Watch`] never does. Callers go on as for `Stopped`.
    Unknown,
    /// Read the store again after this delay. The string is the reason for waiting.
    Wait(Duration, String),
    /// A cluster still runs. The string describes the evidence.
    Running(String),
}

/// Applies the rule of the module docs to successive reads of one store.
#[derive(Clone, Debug)]
pub(crate) struct Watch {
    /// The watermarks that have been read. A timeline may have several, and a new read is compared with the highest of them.
    watermarks: Vec<Watermark>,
    quiet_since: Instant,
    /// Whether one more move of a watermark is tolerated, as the last upload of a cluster that has stopped.
    allows_move: bool,
}

impl Watch {
    /// Begins with the watermarks of a first read.
    pub fn new(watermarks: &[Watermark]) -> Watch {
        Watch { watermarks: watermarks.to_vec(), quiet_since: Instant::now(), allows_move: true }
    }

    /// Begins with watermarks that were recorded after the last upload, so even the first move proves that a cluster still runs. The quiet
    /// time counts from `quiet_since`.
    pub fn of_final(watermarks: &[Watermark], quiet_since: Instant) -> Watch {
        Watch { watermarks: watermarks.to_vec(), quiet_since, allows_move: false }
    }

    /// How long the store has to be quiet.
    pub fn duration(&self) -> Duration {
        Duration::from_millis(self.watermarks.iter().map(|watermark| watermark.quiet_ms).max().unwrap_or(0))
    }

    /// The remaining quiet time.
    pub(super) fn remaining(&self) -> Duration {
        self.duration().saturating_sub(self.quiet_since.elapsed())
    }

    /// Records a read. Returns the id of a cluster if the read proves that it still runs.
    pub(super) fn record(&mut self, watermarks: &[Watermark]) -> Option<u64> {
        let moved = watermarks.iter().find(|watermark| watermark.is_beyond(&self.watermarks));
        // The first move is tolerated, and clears `allows_move`. Any further move proves that the cluster runs.
        if let Some(watermark) = moved
            && !std::mem::take(&mut self.allows_move)
        {
            return Some(watermark.cluster_id);
        }

        // The tolerated move, or a new timeline, restarts the quiet time.
        if moved.is_some() || watermarks.iter().any(|watermark| !watermark.is_among(&self.watermarks)) {
            self.watermarks.extend(watermarks);
            self.quiet_since = Instant::now();
        }
        None
    }

    /// Records a read, and returns the conclusion from all reads so far.
    pub fn observe(&mut self, watermarks: &[Watermark]) -> Activity {
        match (self.record(watermarks), self.remaining()) {
            (Some(id), _) => {
                Activity::Running(format!("cluster {id:x} has gone on: it has saved later writes or a later heartbeat in the backup store"))
            }
            (None, Duration::ZERO) => Activity::Stopped,
            (None, left) => Activity::Wait(
                left.min(self.duration() / READS),
                format!("watching the backup store for {:?}, to make sure that the former cluster no longer runs", self.duration()),
            ),
        }
    }

    /// Begins the quiet time again, with only these watermarks. If the one tolerated move was already seen, no further move is tolerated.
    pub(super) fn restart(&mut self, watermarks: &[Watermark]) {
        *self = Watch { allows_move: self.allows_move, ..Watch::new(watermarks) };
    }

    /// Excludes `time` from the quiet time that has passed so far. This is for the duration of a read: a store that hangs accepts no
    /// heartbeats either.
    pub(super) fn discount(&mut self, time: Duration) {
        self.quiet_since += time;
    }
}

impl Watermark {
    fn is_of_timeline(&self, other: &Watermark) -> bool {
        (self.cluster_id, self.timeline) == (other.cluster_id, other.timeline)
    }

    /// Whether one of these watermarks is of the same timeline.
    pub(crate) fn is_among(&self, watermarks: &[Watermark]) -> bool {
        watermarks.iter().any(|other| self.is_of_timeline(other))
    }

    /// Whether this watermark is higher than all those of its timeline in `earlier`; false if there is none. The index is compared before
    /// the heartbeat's time, because a new leader's clock may be behind, whereas its first entry always raises the index.
    fn is_beyond(&self, earlier: &[Watermark]) -> bool {
        let last = earlier.iter().filter(|other| self.is_of_timeline(other)).map(|other| (other.index, other.beat_ms)).max();
        last.is_some_and(|last| (self.index, self.beat_ms) > last)
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::sleep;

    use super::*;

    const QUIET: Duration = Duration::from_secs(8);

    fn beat(beat_ms: u64) -> [Watermark; 1] {
        [Watermark { cluster_id: 1, timeline: 2, index: 3, beat_ms, quiet_ms: QUIET.as_millis() as u64 }]
    }

    #[tokio::test(start_paused = true)]
    async fn unchanged_store_is_read_until_its_quiet_time_has_passed() {
        let began = Instant::now();
        let mut watch = Watch::new(&beat(1));
        while let Activity::Wait(delay, _) = watch.observe(&beat(1)) {
            assert_eq!(delay, QUIET / READS);
            sleep(delay).await;
        }
        assert_eq!((watch.observe(&beat(1)), began.elapsed()), (Activity::Stopped, QUIET));
    }

    #[tokio::test(start_paused = true)]
    async fn one_late_upload_restarts_the_watch_and_a_second_ends_it() {
        let mut watch = Watch::new(&beat(1));
        sleep(QUIET).await;
        assert!(matches!(watch.observe(&beat(2)), Activity::Wait(..)));

        sleep(QUIET).await;
        assert_eq!(watch.observe(&beat(2)), Activity::Stopped);
        assert!(matches!(watch.observe(&beat(3)), Activity::Running(_)));

        sleep(QUIET).await;
        assert!(matches!(watch.observe(&beat(3)), Activity::Running(_)), "the evidence does not expire");
    }

    #[tokio::test(start_paused = true)]
    async fn store_that_answers_late_is_watched_from_then_on() {
        let mut watch = Watch::new(&[]);
        sleep(10 * QUIET).await;
        assert_eq!(watch.observe(&[]), Activity::Stopped);
        assert!(matches!(watch.observe(&beat(1)), Activity::Wait(..)));
    }

    #[tokio::test(start_paused = true)]
    async fn final_watermark_must_not_move_at_all() {
        let next_leader = Watermark { index: 4, ..beat(1)[0] };
        assert_eq!(Watch::of_final(&beat(5), Instant::now()).record(&[next_leader]), Some(1), "its clock is behind");
        assert_eq!(Watch::of_final(&beat(5), Instant::now()).record(&beat(4)), None, "a stale read is no move");
    }

    #[tokio::test(start_paused = true)]
    async fn restart_and_discount_prolong_the_watch() {
        let mut watch = Watch::new(&beat(1));
        assert_eq!(watch.record(&beat(2)), None);
        sleep(QUIET).await;
        watch.discount(QUIET / 2);
        assert_eq!(watch.remaining(), QUIET / 2);

        watch.restart(&beat(2));
        assert_eq!(watch.remaining(), QUIET);
        assert_eq!(watch.record(&beat(3)), Some(1), "the first move still counts");
    }
}
