//! The state shared by the log's callers, its writer thread and its space thread.
//!
//! A caller checks that its request can be [admitted](WalState::admit), [queues](WalState::enqueue) it, and [wakes](WalShared::wake) the
//! writer thread. That thread writes queued requests in *frames*, each of which is one durable write. It then *publishes* them: it records
//! here that they are durable, and runs their callbacks. The space thread prepares the next segment file, and recycles or removes purged
//! ones.
//!
//! # Invariants
//! - A single lock protects the state, and is never held during a file operation.
//! - Each request gets a ticket, a number that increases in the order of queueing.
//! - The *committed id*, the id of Raft's last committed entry, is not queued: it is written with a later frame, or alone after a short
//!   pause. It is never written before the requests that were queued before it was set.
//! - Entries leave a [reserve](WriteRequest::floor) of free bytes at the end of a segment, so that votes, truncations and purges fit on a
//!   full disk.
//! - Once the log has failed, every request is refused with the first error.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Condvar, Mutex, MutexGuard};

use bytes::Bytes;

use super::disk::{Disk, DiskFile};
use super::frame::LogRecord;
use super::index::{EntryCache, LocationIndex, TermIndex};
use super::{FRAME_OVERHEAD, LogEntry, LogId, LogState, MAX_QUEUED_BYTES, WalMetrics, WalOptions, WriteCallback};
use crate::error::{ApplyError, Error, Result};
use crate::util::sync::lock;

/// Votes and truncations must leave `1 / PURGE_RESERVE_DIVISOR` of a segment's reserve free, so that a purge still fits.
const PURGE_RESERVE_DIVISOR: u64 = 4;

/// A change to be written to the log.
pub(super) enum WriteRequest {
    Entry(LogEntry),
    /// Removes the entries after this one; all entries for `None`.
    Truncate(Option<LogId>),
    Purge(LogId),
    Vote(Bytes),
    /// Writes nothing; its callback waits for the requests before it.
    Barrier,
}

impl WriteRequest {
    /// The record that this request writes, or `None` for a barrier.
    pub(super) fn record(&self) -> Option<LogRecord<'_>> {
        Some(match self {
            WriteRequest::Entry(entry) => LogRecord::Entry { id: entry.id, payload: &entry.payload },
            WriteRequest::Truncate(last) => LogRecord::Truncate { last: *last },
            WriteRequest::Purge(upto) => LogRecord::Purge { upto: *upto },
            WriteRequest::Vote(vote) => LogRecord::Vote(vote),
            WriteRequest::Barrier => return None,
        })
    }

    /// The request's maximum size on disk, in bytes.
    pub(super) fn cost(&self) -> u64 {
        self.record().map_or(0, |record| record.encoded_len() as u64 + FRAME_OVERHEAD)
    }

    /// The request's *floor*: the bytes that it must leave free at the end of a segment, out of a reserve of `control_bytes`. Purges may
    /// use the whole reserve, because they free space.
    pub(super) fn floor(&self, control_bytes: u64) -> u64 {
        match self {
            WriteRequest::Entry(_) => control_bytes,
            WriteRequest::Truncate(_) | WriteRequest::Vote(_) => control_bytes / PURGE_RESERVE_DIVISOR,
            WriteRequest::Purge(_) | WriteRequest::Barrier => 0,
        }
    }
}

/// Whether a request is refused while the queue holds [`MAX_QUEUED_BYTES`]. Only appends are.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum QueueLimit {
    Enforced,
    Ignored,
}

/// A queued request with its ticket and callback.
pub(super) struct QueuedWrite {
    pub(super) request: WriteRequest,
    /// The request's position in the order of queueing.
    pub(super) ticket: u64,
    pub(super) done: Option<WriteCallback>,
}

/// A segment's file.
#[derive(Clone)]
pub(super) struct Segment {
    pub(super) sequence: u64,
    pub(super) name: Arc<str>,
    /// A random number, new for each use of the file. It is part of every checksum, which invalidates the file's old content.
    pub(super) salt: u64,
    pub(super) capacity: u64,
    pub(super) file: Arc<dyn DiskFile>,
}

impl Segment {
    pub(super) fn new(sequence: u64, salt: u64, capacity: u64, file: Arc<dyn DiskFile>) -> Segment {
        Segment { sequence, name: segment_name(sequence).into(), salt, capacity, file }
    }
}

/// The file name of a segment: its sequence number in 16 hexadecimal digits.
pub(super) fn segment_name(sequence: u64) -> String {
    format!("{sequence:016x}.log")
}

/// Where the next frame is written.
pub(super) struct WritePosition {
    pub segment: Segment,
    pub offset: u64,
    /// The sequence number of the last frame.
    pub frame: u64,
    /// The state that results from the frames written so far.
    pub written: LogState,
}

/// Whether the writer thread has to be woken.
#[derive(Clone, Copy, PartialEq, Eq, Default)]
pub(super) enum WriterSleep {
    /// The writer is running, and will check the queue without being woken.
    #[default]
    Awake,
    /// The writer sleeps with a short timeout, after which it writes any new committed id without being woken.
    Nap,
    /// The writer must be woken for any work, including a new committed id.
    Deep,
}

/// The state that the threads share.
#[derive(Default)]
pub(super) struct WalState {
    /// The log state including all admitted requests, durable or not.
    pub(super) log: LogState,
    pub(super) terms: TermIndex,
    pub(super) cache: EntryCache,
    /// Incremented whenever `log.committed` is set, so that the writer detects a new value.
    pub(super) committed_version: u64,
    /// The last ticket issued before `log.committed` was set. The committed id is not written before all requests up to this ticket.
    pub(super) committed_ticket: u64,

    /// Requests that the writer thread has not taken yet, oldest first.
    pub(super) queue: VecDeque<QueuedWrite>,
    /// The maximum size on disk of all requests that are not durable yet, whether in `queue` or already taken by the writer thread.
    pub(super) queued_bytes: u64,
    /// The number of times that requests were published as durable. If it stops growing while requests wait, the disk has stalled.
    pub(super) published: u64,
    /// The last ticket issued.
    pub(super) ticket: u64,
    pub(super) sleep: WriterSleep,

    /// The location of each durable entry, and the segments that hold them. The last segment is the segment being written.
    pub(super) locations: LocationIndex,
    pub(super) segments: BTreeMap<u64, Segment>,
    /// Bytes left in the last segment, without those reserved for a *mark*, the trailer that confirms the last frame as durable.
    pub(super) room: u64,

    /// The prepared next segment.
    pub(super) next: Option<Segment>,
    /// Whether a caller is holding entries back until the next segment is prepared.
    pub(super) awaits_next: bool,
    /// The size that the next segment must have for a waiting request to fit. It returns to 0 when the writer switches segments.
    pub(super) next_bytes_min: u64,
    /// The error of the last attempt to prepare the next segment, if it failed: a full disk, or a shortage of descriptors.
    pub(super) prepare_error: Option<Error>,
    /// Whether writing the current frame failed because the disk is full. That can happen on a copy-on-write file system, although the
    /// space was reserved.
    pub(super) is_blocked: bool,
    /// Whether the spares are to be removed, because their space is needed.
    pub(super) drops_spares: bool,
    /// The sequence number of the newest segment in which a read or a [scrub](super::scrub) has found damage.
    pub(super) damaged: Option<u64>,
    /// Purged segments to recycle or remove, oldest first.
    pub(super) purged: VecDeque<Segment>,
    /// The *spares*: files of purged segments that are kept for reuse, as names and lengths.
    pub(super) spares: Vec<(String, u64)>,

    /// The metrics as of the last published frame.
    pub(super) metrics: WalMetrics,

    /// Whether `Wal::accept` has repaired the end of the log after reading it. Until then, writes are refused.
    pub(super) accepted: bool,
    /// The first fatal error.
    pub(super) failed: Option<Error>,
    /// Whether the log is shutting down, and refuses new requests.
    pub(super) closing: bool,
    /// The writer thread has exited, so the space thread can exit too.
    pub(super) stopped: bool,
}

/// The locked state, with the signals and settings that callers and threads share.
pub(super) struct WalShared {
    pub(super) disk: Arc<dyn Disk>,
    pub(super) options: WalOptions,
    pub(super) state: Mutex<WalState>,
    /// Wakes the writer thread.
    pub(super) work: Condvar,
    /// Wakes the thread that prepares segments.
    pub(super) space: Condvar,
    /// Wakes the caller of [`Wal::until_damaged`](super::Wal::until_damaged).
    pub(super) damage_found: tokio::sync::Notify,
    /// Set with [`WalState::failed`], for callers that wait.
    pub(super) failure: tokio::sync::SetOnce<Error>,
    /// Notifies the simulation that there is work. The simulation does that work step by step, in place of the threads.
    #[cfg(feature = "simulation")]
    pub(super) stepper: Option<tokio::sync::Notify>,
}

impl WalShared {
    pub(super) fn lock(&self) -> MutexGuard<'_, WalState> {
        // Every change of the state is complete before the lock is released, so a panic elsewhere leaves nothing half done.
        lock(&self.state)
    }

    /// Releases the lock and wakes the writer thread if it sleeps.
    pub(super) fn wake(&self, mut state: MutexGuard<'_, WalState>) {
        let was_asleep = std::mem::replace(&mut state.sleep, WriterSleep::Awake) != WriterSleep::Awake;
        drop(state);
        if was_asleep {
            self.work.notify_one();
            self.wake_stepper();
        }
    }

    /// Wakes the space thread.
    pub(super) fn wake_space(&self) {
        self.space.notify_one();
        self.wake_stepper();
    }

    /// In a simulation, one task does the work of both threads.
    fn wake_stepper(&self) {
        #[cfg(feature = "simulation")]
        if let Some(stepper) = &self.stepper {
            stepper.notify_one();
        }
    }

    /// Whether a simulation does the work of the threads.
    pub(super) fn is_stepped(&self) -> bool {
        #[cfg(feature = "simulation")]
        return self.stepper.is_some();
        #[cfg(not(feature = "simulation"))]
        false
    }

    /// Releases the lock, and marks a segment as damaged if all of these hold:
    ///
    /// - The error is `Corrupt`.
    /// - Neither this segment nor a newer one is marked yet.
    /// - The log has been [accepted](WalState::accepted).
    pub(super) fn report_damage(&self, mut state: MutexGuard<'_, WalState>, segment: &Segment, error: &Error) {
        // `None`, which means no damage so far, is less than any `Some`.
        let is_new = matches!(error, Error::Corrupt { .. }) && state.damaged < Some(segment.sequence);
        if !is_new || !state.accepted {
            return;
        }

        state.damaged = Some(segment.sequence);
        drop(state);
        tracing::error!(%error, "the log is damaged; do not restart this member until the damaged segment is purged");
        self.damage_found.notify_one();
    }

    /// Marks the log as failed; only the first error is kept.
    pub(super) fn fail(&self, error: Error) {
        tracing::error!(%error, "the log has failed; refusing further writes");

        let mut state = self.lock();
        let first = state.failed.get_or_insert(error).clone();
        state.sleep = WriterSleep::Awake;
        drop(state);

        let _ = self.failure.set(first);
        self.work.notify_one();
        self.space.notify_one();
    }
}

/// Fails the log if the thread that holds this guard panics, so that no caller waits for the thread forever.
pub(super) struct FailOnPanic<'a>(pub(super) &'a WalShared);

impl Drop for FailOnPanic<'_> {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.0.fail(Error::Failed("a log thread panicked".into()));
            let queue = std::mem::take(&mut self.0.lock().queue);
            // Dropping a callback wakes the caller that waits for it.
            drop(queue);
        }
    }
}

impl WalState {
    /// Checks whether a request of `bytes` can be admitted while leaving `floor` bytes of the segment free.
    ///
    /// # Errors
    /// - Those of [`check_writable`](Self::check_writable).
    /// - `TooManyRequests` if the queue is full.
    /// - The error from preparing the next segment, if the disk is full and the request does not fit in the current segment.
    pub(super) fn admit(&self, bytes: u64, floor: u64, limit: QueueLimit) -> Result<()> {
        self.check_writable()?;

        // An empty queue accepts a request of any size; otherwise an oversized request could never be written.
        if limit == QueueLimit::Enforced && self.queued_bytes > 0 && self.queued_bytes + bytes > MAX_QUEUED_BYTES {
            return Err(ApplyError::TooManyRequests.into());
        }

        // On a full disk, the request must fit into the current segment behind the queued requests. Only purges and barriers, whose floor
        // is 0, can ignore the queue: a purge overtakes entries that wait for space, and a barrier needs no space.
        let bytes_ahead = if floor == 0 { 0 } else { self.queued_bytes };
        match self.lack_of_space() {
            Some(error) if bytes_ahead + bytes + floor > self.room => Err(error.clone()),
            _ => Ok(()),
        }
    }

    /// The error with which preparing the next segment failed, if that was for lack of disk space and not of file descriptors.
    pub(super) fn lack_of_space(&self) -> Option<&Error> {
        self.prepare_error.as_ref().filter(|error| !error.is_shortage())
    }

    /// Returns an error if the log has failed, is closing, or does not accept writes yet.
    fn check_writable(&self) -> Result<()> {
        if let Some(error) = &self.failed {
            return Err(error.clone());
        }
        if self.closing {
            return Err(Error::Stopped);
        }
        if !self.accepted {
            return Err(Error::Failed("cannot write to the log: it was read, but not accepted yet".into()));
        }
        Ok(())
    }

    /// Whether the writer should switch segments early to leave damage behind: the next segment is ready, and either the current segment
    /// (`next.sequence - 1`) or the next one is damaged. A damaged next segment has to be entered before it can be left and purged.
    pub(super) fn should_leave_segment(&self) -> bool {
        self.next.as_ref().is_some_and(|next| self.damaged.is_some_and(|damaged| damaged + 1 >= next.sequence))
    }

    /// The size of all files.
    pub(super) fn disk_bytes(&self) -> u64 {
        let segments = self.segments.values().chain(&self.next).chain(&self.purged).map(|segment| segment.capacity);
        segments.chain(self.spares.iter().map(|(_, len)| *len)).sum()
    }

    /// Returns the committed id and its version if the id may be written now, and `(None, 0)` otherwise. `unwritten` holds the requests
    /// that the writer has taken from the queue but not yet written.
    ///
    /// The id must wait for all requests that preceded it. An entry may be committed before it is on this disk, so an id that was written
    /// too early would name a missing entry after a crash.
    pub(super) fn writable_committed<'a>(&'a self, unwritten: impl IntoIterator<Item = &'a QueuedWrite>) -> (Option<Bytes>, u64) {
        // The queue is ordered by ticket, so checking its first request is enough.
        let must_wait = unwritten.into_iter().chain(self.queue.front()).any(|queued| queued.ticket <= self.committed_ticket);
        if must_wait { (None, 0) } else { (self.log.committed.clone(), self.committed_version) }
    }

    /// Queues a request with the next ticket. Does not wake the writer thread.
    pub(super) fn enqueue(&mut self, request: WriteRequest, done: Option<WriteCallback>) {
        self.ticket += 1;
        self.queued_bytes += request.cost();
        self.queue.push_back(QueuedWrite { request, ticket: self.ticket, done });
    }
}
