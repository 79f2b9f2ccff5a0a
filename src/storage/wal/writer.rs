//! The writer thread: takes the queued requests, writes them as frames, syncs, and runs the callbacks.
//!
//! Only this thread writes to the current segment. It holds the state lock only to take the queue (a swap) and to publish durable requests,
//! never during a file operation.
//!
//! - A *frame* is one durable write, with a *record* for each of its requests.
//! - A *barrier* is a request without a record, which only waits for earlier requests.
//! - A *checkpoint* of the log's state begins each segment file's first frame.
//! - A *mark*, appended when the writer is idle, confirms the last frame as durable.
//! - The *committed id* identifies Raft's last committed entry. It is not a request: a frame or mark carries it.
//! - The committed id's *version* grows with each call of `Wal::save_committed`, and is 0 without an id.
//! - The *space thread* prepares the next segment.
//! - To *publish* requests is to record in the shared state that they are durable, and where their entries are on disk.
//!
//! # Alternatives
//! Handing each write to this thread costs a wake-up, but no alternative was clearly faster.
//!
//! The table shows the throughput of puts at the leader of three members, relative to this design. The figures are medians of seven
//! alternating rounds with a single client, on 2 cores and ext4. Single rounds vary by 20 % or more.
//!
//! | alternative | relative throughput |
//! |---|---|
//! | the member writes by itself once it is idle, without any protection against a stall | 1.02; 1.05 at a follower, 0.94 with one member |
//! | the member polls instead of sleeping during the write | 0.99, for a fifth more CPU time |
//! | the member wakes the thread only after it has sent the entry | 0.84 |

use super::frame::{ALIGN, FrameBuilder, LogRecord, SEGMENT_HEADER_LEN};
use super::index::RecordLocation;
use super::space;
use super::state::{FailOnPanic, QueuedWrite, Segment, WalShared, WalState, WritePosition, WriteRequest, WriterSleep};
use super::{FRAME_OVERHEAD, FSYNC_BUCKETS_SECONDS, LogEntry, LogState, MARK_BYTES, MAX_FRAME_BYTES, MAX_OPAQUE_BYTES, WalMetrics};
use crate::error::Error;
use std::collections::VecDeque;
use std::sync::{Arc, PoisonError};
use std::time::Duration;

/// The idle time after which the mark is written, and how long a committed id may wait for a frame to carry it. The delay is longer than a
/// round of replication, so that no marks are written under load. A mark would slow down the next frame, because the kernel would first
/// have to flush the mark from the page cache.
pub(super) const MARK_DELAY: Duration = Duration::from_millis(if cfg!(test) { 2 } else { 100 });

/// The delay before a frame is written again, after its write has found the disk full.
const FULL_RETRY: Duration = Duration::from_millis(if cfg!(test) { 2 } else { 200 });

/// A queue whose capacity has grown beyond this many items is freed once it is empty.
const KEPT_CAPACITY: usize = 64 << 10;

/// The reason that the thread exits early. The error fails the remaining requests. If `poison` is set, it also becomes the log's fatal
/// error. `poison` is unset only if the writer gives up waiting for space, because the log is closing or has already failed.
pub(super) struct WriterStop {
    error: Error,
    poison: bool,
}

impl From<Error> for WriterStop {
    fn from(error: Error) -> Self {
        WriterStop { error, poison: true }
    }
}

/// The writer's next task.
pub(super) enum WriterTask {
    /// Write a frame of the taken requests.
    Flush,
    /// Write a mark, which records that the last frame is durable.
    Mark,
    /// Make the mark durable, and exit.
    Close,
}

pub(super) struct LogWriter {
    shared: Arc<WalShared>,
    position: WritePosition,
    buf: FrameBuilder,
    /// Requests taken from the queue, not durable yet.
    taken: VecDeque<QueuedWrite>,
    /// The locations of the entries in the current frame.
    locations: Vec<RecordLocation>,
    /// Entries that have left the cache, to be dropped outside the lock.
    evicted: Vec<LogEntry>,
    metrics: WalMetrics,
    /// Whether a mark follows the last frame.
    marked: bool,
    /// Whether the last mark is durable.
    mark_synced: bool,
    /// The [version](WalState::committed_version) of the last committed id that was written to a frame.
    frame_committed: u64,
    /// The version of the committed id as of the last mark. It is tracked separately, because an id in a mark does not last: the next frame
    /// overwrites the mark, and must write the id again.
    marked_committed: u64,
}

/// The body of the thread.
pub(super) fn run(shared: Arc<WalShared>, position: WritePosition) {
    let for_guard = shared.clone();
    let _guard = FailOnPanic(&for_guard);
    let mut writer = LogWriter::new(shared, position);
    let stop = loop {
        let ended = writer.wait_for_task().and_then(|task| {
            let is_last = matches!(task, WriterTask::Close);
            writer.run_task(task).map(|()| is_last)
        });
        match ended {
            Ok(false) => {}
            Ok(true) => break None,
            Err(stop) => break Some(stop),
        }
    };
    writer.end(stop);
}

impl LogWriter {
    pub(super) fn new(shared: Arc<WalShared>, position: WritePosition) -> LogWriter {
        let opened_committed = shared.lock().committed_version;
        LogWriter {
            shared,
            position,
            buf: FrameBuilder::default(),
            taken: VecDeque::new(),
            locations: Vec::new(),
            evicted: Vec::new(),
            metrics: WalMetrics::default(),
            // Opening the log has written and synced a mark, but the committed id in that mark is not in any frame yet.
            marked: true,
            mark_synced: true,
            frame_committed: 0,
            marked_committed: opened_committed,
        }
    }

    /// The next task, if there is one. Moves the queue into `taken` if that is empty.
    ///
    /// `marked` is the committed id's version in the mark after the last frame, or `None` if that frame has no mark. A mark is due if it is
    /// missing or its version is outdated, but only once the writer has been idle for [`MARK_DELAY`] (`napped`).
    fn next_task(
        state: &mut WalState,
        taken: &mut VecDeque<QueuedWrite>,
        marked: Option<u64>,
        napped: bool,
    ) -> Result<Option<WriterTask>, WriterStop> {
        if let Some(error) = &state.failed {
            return Err(error.clone().into());
        }
        if !taken.is_empty() {
            return Ok(Some(WriterTask::Flush));
        }
        if !state.queue.is_empty() {
            std::mem::swap(&mut state.queue, taken);
            return Ok(Some(WriterTask::Flush));
        }
        if napped && marked.is_none_or(|committed| state.committed_version != committed) {
            return Ok(Some(WriterTask::Mark));
        }
        Ok(state.closing.then_some(WriterTask::Close))
    }

    /// The version of the committed id in the mark after the last frame, or `None` if there is no such mark yet.
    fn marked_version(&self) -> Option<u64> {
        self.marked.then_some(self.marked_committed)
    }

    /// The non-blocking form of [`wait_for_task`](Self::wait_for_task), for a simulation. Without a task, it only records how the thread
    /// would sleep.
    ///
    /// # Errors
    /// The log's fatal error.
    #[cfg(feature = "simulation")]
    pub(super) fn take_task(&mut self, napped: bool) -> crate::error::Result<Option<WriterTask>> {
        let marked = self.marked_version();
        let mut state = self.shared.lock();
        let due = Self::next_task(&mut state, &mut self.taken, marked, napped).map_err(|stop| stop.error)?;
        state.sleep = match due {
            Some(_) => WriterSleep::Awake,
            None if napped => WriterSleep::Deep,
            None => WriterSleep::Nap,
        };
        Ok(due)
    }

    /// Runs a task.
    ///
    /// # Errors
    /// The log's fatal error.
    #[cfg(feature = "simulation")]
    pub(super) fn step(&mut self, task: WriterTask) -> crate::error::Result<()> {
        self.run_task(task).map_err(|stop| {
            self.shared.fail(stop.error.clone());
            stop.error
        })
    }

    fn run_task(&mut self, task: WriterTask) -> Result<(), WriterStop> {
        match task {
            WriterTask::Flush if self.taken.is_empty() => Ok(()),
            WriterTask::Flush => self.flush(),
            WriterTask::Mark => self.mark(),
            WriterTask::Close => self.close(),
        }
    }

    /// Waits for the next task. The writer first *naps*: it sleeps for at most [`MARK_DELAY`], after which a mark may be due. If there is
    /// still no task, it sleeps *deeply*, until it is woken.
    fn wait_for_task(&mut self) -> Result<WriterTask, WriterStop> {
        let mut napped = false;
        let marked = self.marked_version();
        let mut state = self.shared.lock();
        loop {
            if let Some(task) = Self::next_task(&mut state, &mut self.taken, marked, napped)? {
                return Ok(task);
            }
            if napped {
                state.sleep = WriterSleep::Deep;
                state = self.shared.work.wait(state).unwrap_or_else(PoisonError::into_inner);
            } else {
                state.sleep = WriterSleep::Nap;
                let woken = self.shared.work.wait_timeout(state, MARK_DELAY).unwrap_or_else(PoisonError::into_inner);
                (state, napped) = (woken.0, woken.1.timed_out());
            }
            state.sleep = WriterSleep::Awake;
        }
    }

    /// Writes one frame of the taken requests, syncs it, publishes the requests and runs their callbacks. `Ok` does not mean that all were
    /// written, or any: the rest stay in `taken` for the next flush.
    fn flush(&mut self) -> Result<(), WriterStop> {
        // Each segment ends in a reserve, so that votes, truncations and purges still fit on a full disk. A request's *floor* is the part
        // of the reserve that it must leave free.
        let reserve = self.shared.options.control_bytes();
        // The size and the floor of the first record.
        let first =
            self.taken.iter().find_map(|queued| Some((queued.request.record()?.encoded_len() as u64, queued.request.floor(reserve))));
        let Some((len, floor)) = first else {
            // Only barriers were taken, and everything before them is already durable.
            self.publish(self.taken.len());
            return Ok(());
        };

        // Switch to the next segment if the first record does not fit, or the current segment is damaged.
        let mut is_new_segment = false;
        // Checking for damage takes the lock, so it is done only if a vote was taken. That suffices, because `Wal::leave_damaged_segment`
        // requests the switch by queuing the current vote again.
        let has_vote = self.taken.iter().any(|queued| matches!(queued.request, WriteRequest::Vote(_)));
        let is_leaving = has_vote && self.shared.lock().should_leave_segment();
        if is_leaving || self.position.offset + FRAME_OVERHEAD + len > self.limit(floor) {
            // The new segment must also hold a checkpoint. Allow for the largest committed id, with its 4-byte length, as it may change.
            let state = LogState { committed: None, ..self.position.written.clone() };
            let checkpoint = LogRecord::checkpoint(&state).encoded_len() + 4 + MAX_OPAQUE_BYTES;
            let need = (SEGMENT_HEADER_LEN + checkpoint) as u64 + FRAME_OVERHEAD + len + floor + MARK_BYTES;
            if !self.rotate(need)? {
                // There was no switch: a purge is to be written first, or a simulation cannot wait for the segment. The next flush starts
                // over.
                return Ok(());
            }
            is_new_segment = true;
        }

        self.buf.begin(self.position.segment.salt, MAX_FRAME_BYTES);
        if is_new_segment {
            // The checkpoint holds the state before this frame. The newest committed id may be written only after all requests that
            // preceded it. Until then `writable_committed` returns no id, and the checkpoint repeats the id of the earlier frames.
            let (committed, version) = self.shared.lock().writable_committed(&self.taken);
            if committed.is_some() {
                (self.position.written.committed, self.frame_committed) = (committed, version);
            }
            self.buf.push(&LogRecord::checkpoint(&self.position.written));
        }

        // Add requests until the frame or the segment is full. `count` includes barriers, which have no record.
        let mut count = 0;
        let mut has_record = false;
        for queued in &self.taken {
            if let Some(record) = queued.request.record() {
                // `end` allows for padding the frame to a multiple of `ALIGN`. The first record is exempt from both limits: it is known to
                // fit into the segment, and may be larger than `MAX_FRAME_BYTES`.
                let len = self.buf.len() + record.encoded_len();
                let end = self.position.offset + (len + ALIGN) as u64;
                if has_record && (len > MAX_FRAME_BYTES || end > self.limit(queued.request.floor(reserve))) {
                    break;
                }
                has_record = true;
                let (offset, len) = self.buf.push(&record);
                if let LogRecord::Entry { .. } = record {
                    // The offset and the length both fit a u32, because a segment is at most 1 GiB or sized for one entry, and entries are
                    // bounded.
                    self.locations.push(RecordLocation { offset: (self.position.offset + offset as u64) as u32, len: len as u32 });
                }
                self.position.written.apply(&record).map_err(Error::Failed)?;
            }
            count += 1;
        }

        // Add the committed id if it has changed, and all requests that preceded it are in this frame or earlier ones. A new segment's
        // first frame skips this, and carries an id only in its checkpoint.
        let (committed, version, is_space_low) = {
            let state = self.shared.lock();
            let (committed, version) = state.writable_committed(self.taken.iter().skip(count));
            (committed, version, state.prepare_error.is_some())
        };
        if let Some(committed) = committed
            && !is_new_segment
            && version != self.frame_committed
        {
            let end = self.position.offset + (self.buf.len() + LogRecord::Committed(&committed).encoded_len() + ALIGN) as u64;
            // If the frame has no room for the committed id, the id goes into the mark and the next checkpoint. The same holds while the
            // next segment cannot be prepared (`is_space_low`): the remaining room is kept for requests that were already accepted.
            if end <= self.limit(reserve) && !is_space_low {
                self.buf.push(&LogRecord::Committed(&committed));
                self.frame_committed = version;
                self.position.written.committed = Some(committed);
            }
        }

        let segment = &self.position.segment;
        let bytes = self.buf.finish(self.position.frame + 1);
        let offset = self.position.offset;
        while let Err(error) =
            measured(&self.shared, &mut self.metrics, segment, "write and sync", || segment.file.append_at(bytes, offset))
        {
            wait_for_space(&self.shared, error)?;
        }
        // A frame in a deleted file must not be acknowledged.
        self.shared.disk.check_exists(&segment.name)?;

        self.metrics.written_bytes += bytes.len() as u64;
        self.metrics.entries += self.locations.len() as u64;
        self.position.offset += bytes.len() as u64;
        self.position.frame += 1;
        self.marked = false;
        self.publish(count);
        Ok(())
    }

    /// The largest offset in the current segment at which a frame may end while leaving `floor` bytes free.
    fn limit(&self, floor: u64) -> u64 {
        self.position.segment.capacity.saturating_sub(MARK_BYTES + floor)
    }

    /// Publishes the first `count` requests as durable and runs their callbacks.
    fn publish(&mut self, count: usize) {
        let mut state = self.shared.lock();
        let current = self.position.segment.sequence;
        let mut cost = 0;
        let mut durable = None;
        let mut locations = self.locations.drain(..);
        for queued in self.taken.iter().take(count) {
            cost += queued.request.cost();
            match &queued.request {
                WriteRequest::Entry(entry) => {
                    // Tickets number the requests in queue order, and the cache may evict entries up to the ticket `durable`. A purge's
                    // ticket must not count, because `promote_purges` may have moved the purge ahead of unwritten entries.
                    durable = Some(queued.ticket);
                    locations.next().into_iter().for_each(|location| state.locations.push(entry.id.index, current, location));
                }
                WriteRequest::Truncate(last) => state.locations.truncate(last.map_or(0, |last| last.index + 1)),
                WriteRequest::Purge(upto) => state.locations.purge(upto.index + 1),
                WriteRequest::Vote(_) | WriteRequest::Barrier => {}
            }
        }
        drop(locations);

        state.queued_bytes = state.queued_bytes.saturating_sub(cost);
        state.published += 1;
        state.is_blocked = false;

        // While this segment has plenty of room, the space thread delays preparing the next one, hoping to reuse a purged file (a *spare*).
        // `expects_spare` depends on `state.room`, so ask before and after the update, and wake the thread if the delay has ended.
        let expected_spare = space::expects_spare(&state, self.shared.options.segment_bytes);
        state.room = self.limit(0).saturating_sub(self.position.offset);
        let has_waited_enough = expected_spare && !space::expects_spare(&state, self.shared.options.segment_bytes);

        state.metrics.clone_from(&self.metrics);
        if let Some(durable) = durable {
            state.cache.evict(durable, &mut self.evicted);
        }

        // Hand the segments that no longer hold any entry to the space thread.
        let oldest = state.locations.oldest_segment().unwrap_or(current).min(current);
        let mut purged = false;
        while let Some(entry) = state.segments.first_entry().filter(|entry| *entry.key() < oldest) {
            let segment = entry.remove();
            state.purged.push_back(segment);
            purged = true;
        }
        drop(state);

        if purged || has_waited_enough {
            self.shared.space.notify_one();
        }
        for done in self.taken.drain(..count).filter_map(|queued| queued.done) {
            done(Ok(()));
        }
        self.evicted.clear();
        if self.taken.is_empty() && self.taken.capacity() > KEPT_CAPACITY {
            self.taken = VecDeque::new();
        }
    }

    /// Switches to the next segment, which must have at least `need` bytes, once that segment is ready, and returns `true`. If preparing it
    /// has failed and a purge is waiting, moves the purge to the front of `taken` instead, and returns `false`: the purge still fits into
    /// the current segment, and may free space. In a simulation, which cannot block, it also returns `false` instead of waiting.
    fn rotate(&mut self, need: u64) -> Result<bool, WriterStop> {
        let mut state = self.shared.lock();
        loop {
            if let Some(error) = &state.failed {
                return Err(error.clone().into());
            }
            if let Some(next) = state.next.take_if(|next| next.capacity >= need) {
                state.next_bytes_min = 0;
                state.segments.insert(next.sequence, next.clone());
                self.position.segment = next;
                self.position.offset = SEGMENT_HEADER_LEN as u64;
                state.room = self.limit(0).saturating_sub(self.position.offset);
                drop(state);
                self.shared.space.notify_one();
                return Ok(true);
            }

            // No large enough segment is ready: ask the space thread for one.
            if state.next_bytes_min < need {
                state.next_bytes_min = need;
                self.shared.space.notify_one();
            }
            // The last attempt to prepare a segment has failed, for lack of disk space or of file descriptors.
            if let Some(error) = &state.prepare_error {
                if state.closing {
                    return Err(WriterStop { error: error.clone(), poison: false });
                }
                // A purge may free the space for the segment, so look for one among all waiting requests.
                self.taken.append(&mut state.queue);
                if promote_purges(&mut self.taken) {
                    return Ok(false);
                }
            }

            // A simulation has no space thread to wait for, so do its work here.
            if self.shared.is_stepped() {
                drop(state);
                if !space::step(&self.shared) {
                    // A step cannot block, so the next step tries again.
                    return Ok(false);
                }
                state = self.shared.lock();
                continue;
            }
            state.sleep = WriterSleep::Deep;
            state = self.shared.work.wait(state).unwrap_or_else(PoisonError::into_inner);
            state.sleep = WriterSleep::Awake;
        }
    }

    /// Writes the mark after the last frame, including the committed id if no frame holds that id yet.
    fn mark(&mut self) -> Result<(), WriterStop> {
        let (committed, version) = self.shared.lock().writable_committed(&self.taken);
        let segment = &self.position.segment;
        self.buf.begin(segment.salt, MAX_FRAME_BYTES);
        if version != self.frame_committed
            && let Some(committed) = committed
        {
            self.buf.push(&LogRecord::Committed(&committed));
        }
        let written = segment.file.write_at(self.buf.finish_mark(self.position.frame), self.position.offset);
        match written.map_err(|e| Error::io("write to", self.shared.disk.path(&segment.name), e)) {
            // The log is valid without a mark.
            Err(error) if error.is_disk_full() => {}
            written => written?,
        }
        (self.marked, self.mark_synced, self.marked_committed) = (true, false, version);
        Ok(())
    }

    /// Makes the mark durable, so that damage to the last frame is not mistaken for a torn write.
    fn close(&mut self) -> Result<(), WriterStop> {
        if self.marked_version() != Some(self.shared.lock().committed_version) {
            self.mark()?;
        }
        if !self.mark_synced {
            let segment = &self.position.segment;
            measured(&self.shared, &mut self.metrics, segment, "sync", || segment.file.sync())?;
        }
        Ok(())
    }

    /// Marks the writer as stopped, and fails the remaining requests. `stop` is `None` after a regular close.
    fn end(mut self, stop: Option<WriterStop>) {
        let error = match stop {
            None => Error::Stopped,
            Some(WriterStop { error, poison }) => {
                if poison && self.shared.lock().failed.is_none() {
                    self.shared.fail(error.clone());
                }
                error
            }
        };
        let mut state = self.shared.lock();
        state.stopped = true;
        state.metrics.clone_from(&self.metrics);
        self.taken.append(&mut state.queue);
        state.queued_bytes = 0;
        drop(state);
        self.shared.space.notify_one();
        for done in self.taken.drain(..).filter_map(|queued| queued.done) {
            done(Err(error.clone()));
        }
    }
}

/// Handles a failed write of a frame. `Ok` means that the caller is to write the whole frame again: the disk was full, and this call has
/// paused. On a copy-on-write file system, that can happen even in reserved space. Any other error is returned, as is a full disk in a
/// simulation, or if the log is closing or has failed.
fn wait_for_space(shared: &WalShared, error: Error) -> Result<(), WriterStop> {
    if !error.is_disk_full() || shared.is_stepped() {
        return Err(error.into());
    }
    let mut state = shared.lock();
    if state.closing || state.failed.is_some() {
        return Err(WriterStop { error, poison: false });
    }
    // `is_blocked` tells callers that the disk is full, until a frame is published. On the first failure, also make the space thread remove
    // the files that it keeps for reuse.
    if !std::mem::replace(&mut state.is_blocked, true) {
        tracing::warn!(%error, "failed to write to the log's reserved space; retrying");
        state.drops_spares = true;
        shared.space.notify_one();
    }
    drop(shared.work.wait_timeout(state, FULL_RETRY));
    Ok(())
}

/// Runs a durable write or sync of a segment, and records its count and duration in the metrics.
fn measured(
    shared: &WalShared,
    metrics: &mut WalMetrics,
    segment: &Segment,
    operation: &'static str,
    write: impl FnOnce() -> std::io::Result<()>,
) -> crate::error::Result<()> {
    let start = shared.options.clock.as_ref().map(|clock| clock());
    write().map_err(|e| Error::io(operation, shared.disk.path(&segment.name), e))?;
    metrics.fsyncs += 1;
    if let (Some(clock), Some(start)) = (&shared.options.clock, start) {
        let took = clock().saturating_sub(start).as_secs_f64();
        metrics.fsync_buckets[FSYNC_BUCKETS_SECONDS.partition_point(|bound| *bound < took)] += 1;
        metrics.fsync_seconds += took;
    }
    Ok(())
}

/// Moves to the front each purge that affects none of the waiting entries and truncations. Returns whether the order has changed.
///
/// It is safe to write such a purge before the entries that it overtakes. Whichever of those entries survive a crash, the reopened log is
/// in a state that it has been in before.
fn promote_purges(taken: &mut VecDeque<QueuedWrite>) -> bool {
    // The lowest index that a waiting entry or truncation refers to. A purge below it affects none of them.
    let lowest = taken.iter().filter_map(|queued| match &queued.request {
        WriteRequest::Entry(entry) => Some(entry.id.index),
        WriteRequest::Truncate(last) => Some(last.map_or(0, |last| last.index)),
        _ => None,
    });
    let Some(lowest) = lowest.min() else { return false };
    let may_overtake = |queued: &QueuedWrite| matches!(&queued.request, WriteRequest::Purge(upto) if upto.index < lowest);
    // Nothing changes if all such purges are already at the front.
    if taken.iter().skip_while(|queued| may_overtake(queued)).all(|queued| !may_overtake(queued)) {
        return false;
    }
    let (mut purges, rest): (VecDeque<_>, VecDeque<_>) = taken.drain(..).partition(may_overtake);
    purges.extend(rest);
    *taken = purges;
    true
}
