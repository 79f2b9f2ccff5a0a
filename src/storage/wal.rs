//! The Raft log on disk: a write-ahead log in segments, with group commit.
//!
//! # Design
//! A *request* appends an entry, saves a vote, truncates the end of the log, or purges its beginning. Each is stored as a *record*. All
//! queued requests are written as one *frame*: one durable write (direct, or followed by fdatasync: see `wal/disk.rs`), after which the
//! callbacks run in order. Only then is the next frame written, so a crash can leave at most one incomplete frame. Trailing bytes that are
//! not a valid frame are a torn write and are removed. Any other unreadable data is corruption, and opening fails with the file and offset.
//!
//! In the diagram, the *cache* keeps the newest entries readable in memory, a *checkpoint* is a record of the log's state, and a *mark*
//! records that the frame before it is durable.
//!
//! ```text
//! append ->  queue ->  [frame 7 ................][mark 7]        one segment file, filled with zeros in advance
//!            cache      checkpoint entry entry    "7 is durable"
//! ```
//!
//! A segment is 64 MiB. A new log begins with segments of 1, 4 and 16 MiB, so that a small store stays small. Segments are also smaller
//! on a disk without space for two full ones. Without `fsync`, no space is reserved.
//!
//! After a short idle period, a mark is written after the last frame, without a sync of its own. The mark also holds the newest committed
//! log id. The next frame overwrites the mark. The mark distinguishes a damaged last frame, which was acknowledged, from a torn write.
//! Frames and records are described in `wal/frame.rs`.
//!
//! There are two threads. The *writer thread*, `quorate-log`, writes, syncs and runs the callbacks. The *space thread*,
//! `quorate-log-space`, recycles or removes purged segments, and prepares the next segment. Preparing reserves the segment's space and
//! fills it with zeros, so that a sync need not update the file system's metadata. Appending waits neither for the disk nor for the
//! threads. A purged segment that is kept for reuse is called a *spare*.
//!
//! # Invariants
//! - A callback gets `Ok` only after the sync of the frame that holds its records, and of all earlier frames.
//! - The records on disk are always a prefix of the records of all successful calls, in call order. The only exception is a purge, which
//!   frees space and may therefore overtake entries that are waiting for space.
//! - The first frame of a segment begins with a checkpoint, which holds a [`LogState`]. A segment whose entries are all purged can
//!   therefore be removed as a whole. Segments are removed oldest first, and each removal is durable before the next begins.
//! - A segment gets its name only once it is fully prepared and durable; the name is the sequence number, and sequence numbers have no
//!   gaps.
//! - The *salt* of a segment is a random number, new for each use of the file, and included in each frame's header and in each record's
//!   checksum. So neither the former content of a recycled file, nor a value chosen by a client, nor the rest of a torn write can be
//!   mistaken for a frame.
//! - A full disk is not fatal. It is first detected while the *next* segment is prepared ([`Wal::space_low`]), at least three quarters of a
//!   segment in advance. If the current segment fills up too, calls fail with the error from that preparation, and change nothing. The last
//!   few KiB of each segment are reserved for votes, truncations and purges. The log recovers automatically when space becomes available or
//!   a purge frees a segment. On a copy-on-write file system, where zeros reserve nothing, a frame that finds the disk full is written
//!   again until it fits.
//! - A shortage of file descriptors is not fatal either, and does not count as a full disk. Only a new segment needs a descriptor. Requests
//!   that do not fit into the current segment wait until the next one is prepared ([`Wal::shortage`]).
//! - After any other failed write or sync, all further writes are refused; a failed sync is never retried. The next open rewrites the last
//!   frame, because after a failed sync the kernel may treat data as clean that never reached the disk.
//! - A frame is acknowledged only if its segment still exists, so that a deleted or unmounted directory is noticed at once.
//!
//! # Example
//! ```
//! use quorate::internals::storage::wal::{LogEntry, LogId, Wal, WalOptions};
//! # let dir = tempfile::tempdir().unwrap();
//! let (wal, recovered) = Wal::open(dir.path(), WalOptions { segment_bytes: 1 << 20, ..WalOptions::default() })?;
//! assert_eq!(recovered.state.last, None);
//!
//! let id = LogId { term: 1, node: 7, index: 0 };
//! let (sender, durable) = std::sync::mpsc::channel();
//! wal.append(vec![LogEntry { id, payload: "x".into() }], Box::new(move |result| sender.send(result).unwrap()))?;
//! assert_eq!(wal.entries(0..1, usize::MAX)?[0].payload, "x"); // readable at once
//! durable.recv().unwrap()?; // and now it is on disk
//! wal.close()?;
//! # Ok::<(), quorate::Error>(())
//! ```
//!
//! # Caveats
//! - A double fault can lose an acknowledged frame. The first fault is a crash before the frame's mark is durable. (Under steady load, the
//!   next frame serves as the mark.) The second fault is damage to exactly that frame. Together they make the frame look like a torn write.
//!   The frame is then removed, unless the caller detects the loss ([`Wal::read`]). One fault alone never loses an acknowledged entry.
//! - The disk must write sectors of 512 bytes atomically, and keep them once a sync has returned.
//! - Missing files at the end of the log are not detected. The log has no lock of its own; the caller's lock excludes other servers.
//! - [`Wal::entries`] reads older entries from files, and may block on disk I/O.

mod disk;
mod frame;
mod index;
#[cfg(feature = "testing")]
mod memory;
mod read;
mod recover;
mod scrub;
#[cfg(any(test, feature = "simulation"))]
pub(crate) mod sim;
mod space;
mod state;
#[cfg(feature = "simulation")]
pub(crate) mod stepper;
#[cfg(test)]
mod tests;
mod writer;

pub use frame::{FORMAT_VERSION, LogRecord, SegmentError, decode_segment};

use crate::error::{ApplyError, Error, Result};
use crate::runtime::threads;
use crate::storage::files::make_dir;
use crate::util::sync::lock;
use bytes::Bytes;
use disk::{Directory, Disk};
use recover::Repair;
use state::{QueueLimit, WalShared, WalState, WriteRequest, WriterSleep};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Condvar, Mutex};
use std::thread::JoinHandle;
use std::time::Duration;

#[cfg(feature = "testing")]
pub(crate) use memory::MemoryDisk;
pub(crate) use recover::is_segment_name;
pub(crate) use scrub::LogCursor;

/// The file that identifies the owning member of a log outside the data directory. It is stored next to the segments.
pub(crate) const OWNER_NAME: &str = "owner";

/// An empty file next to the segments that keeps etcd from starting in this directory. Without a `*.wal` file, etcd would delete the
/// directory's contents.
pub(crate) const GUARD_NAME: &str = "not-for-etcd.wal";

/// The maximum size of a frame. Further records go into the next frame; a larger record gets a frame of its own.
pub const MAX_FRAME_BYTES: usize = 4 << 20;
/// The largest payload of an entry, in bytes. A larger entry is refused.
pub const MAX_ENTRY_BYTES: usize = 32 << 20;
/// The largest vote or committed id, in bytes; the log stores both as opaque bytes. A larger value is refused.
pub const MAX_OPAQUE_BYTES: usize = 512;
/// The maximum size of the queued, not yet durable requests, in bytes on disk. Appends beyond this limit are refused with
/// [`ApplyError::TooManyRequests`], unless the queue is empty. The caller stays well below the limit by limiting its proposals, because
/// Raft cannot handle a refused append.
pub const MAX_QUEUED_BYTES: u64 = 64 << 20;
/// The default bound of the cache of the newest entries, in bytes. Above this size, the oldest durable entries are evicted and must be read
/// back from disk.
pub const CACHE_BYTES: usize = 16 << 20;
/// The default size of a segment, in bytes.
pub const SEGMENT_BYTES: u64 = 64 << 20;
/// The maximum size of a new log's first segment. It is small because it is filled with zeros before the log opens; later segments are
/// filled in the background.
const FIRST_SEGMENT_BYTES: u64 = 1 << 20;
/// The factor by which each segment is larger than the previous one, up to the usual size.
const SEGMENT_GROWTH: u64 = 4;
/// The allowed sizes of a segment; offsets in it must fit 32 bits with room for one oversized entry.
const SEGMENT_BYTES_RANGE: std::ops::RangeInclusive<u64> = (4 << 10)..=(1 << 30);
/// The maximum number of purged segments that are kept for reuse. Further purged segments are removed.
const MAX_SPARES: usize = 2;
/// Bytes at the end of each segment that are reserved for votes, truncations and purges. Small segments reserve an eighth of their size
/// instead.
const CONTROL_BYTES: u64 = 16 << 10;
/// Bytes that [`Wal::room_for`] leaves free for the entries that Raft appends by itself. Small segments leave a quarter of their size.
const HEADROOM_BYTES: u64 = 256 << 10;
/// Bytes at the end of each segment that are reserved for a mark.
const MARK_BYTES: u64 = (frame::FRAME_HEADER_LEN + frame::RECORD_HEADER_LEN + MAX_OPAQUE_BYTES).next_multiple_of(frame::ALIGN) as u64;
/// The maximum overhead of a frame with a single record, in bytes.
const FRAME_OVERHEAD: u64 = (frame::FRAME_HEADER_LEN + frame::ALIGN) as u64;

/// The result of [`Wal::room_for`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Room {
    Available,
    /// The answer is not known until earlier entries are written or the next segment is prepared. Retry shortly.
    Pending,
    /// The disk is full.
    Exhausted,
}

/// Upper bounds, in seconds, of the buckets of [`WalMetrics::fsync_buckets`]; the last bucket has no upper bound.
pub const FSYNC_BUCKETS_SECONDS: [f64; 14] =
    [0.001, 0.002, 0.004, 0.008, 0.016, 0.032, 0.064, 0.128, 0.256, 0.512, 1.024, 2.048, 4.096, 8.192];

/// Identifies an entry: the term and node of the leader that created it, and its index in the log. The first append determines the first
/// index.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Default)]
pub struct LogId {
    pub term: u64,
    pub node: u64,
    /// Always below `u64::MAX`, so that a next index exists.
    pub index: u64,
}

/// One entry of the log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LogEntry {
    pub id: LogId,
    pub payload: Bytes,
}

/// The state of a log, without its entries.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct LogState {
    /// The last saved vote.
    pub vote: Option<Bytes>,
    /// The last saved committed id. After a crash it may be an older id.
    pub committed: Option<Bytes>,
    /// The last purged entry.
    pub purged: Option<LogId>,
    /// The first index that the log holds, or would hold next if it is empty.
    pub first: u64,
    /// The last entry, or `purged` if no entry follows the purged entry.
    pub last: Option<LogId>,
}

impl LogState {
    /// The index after the last entry.
    pub fn next(&self) -> u64 {
        self.last.map_or(0, |last| last.index + 1)
    }

    /// Whether the log holds no entries.
    pub fn is_empty(&self) -> bool {
        self.first >= self.next()
    }

    /// Adds an entry, or describes why it cannot follow the last entry. A new log may start at any index.
    fn push(&mut self, id: LogId) -> std::result::Result<(), String> {
        follows(self.last, id)?;
        if self.last.is_none() {
            self.first = id.index;
        }
        self.last = Some(id);
        Ok(())
    }

    /// Applies a record, or describes why it is invalid in the current state.
    fn apply(&mut self, record: &LogRecord<'_>) -> std::result::Result<(), String> {
        let owned = |bytes: &[u8]| Some(Bytes::copy_from_slice(bytes));
        match *record {
            LogRecord::Entry { id, .. } => self.push(id)?,
            LogRecord::Truncate { last } => self.truncate(last),
            LogRecord::Purge { upto } => self.purge(upto),
            LogRecord::Vote(vote) => self.vote = owned(vote),
            LogRecord::Committed(committed) => self.committed = owned(committed),
            LogRecord::Checkpoint { first, vote, committed, purged, last } => {
                *self = LogState { vote: vote.and_then(owned), committed: committed.and_then(owned), purged, first, last };
            }
        }
        Ok(())
    }

    fn truncate(&mut self, last: Option<LogId>) {
        self.last = last;
        self.first = self.first.min(self.next());
    }

    fn purge(&mut self, upto: LogId) {
        self.purged = Some(upto);
        self.first = self.first.max(upto.index + 1);
        if self.next() <= upto.index {
            self.last = Some(upto);
        }
    }
}

/// Checks that the entry `id` may directly follow `last`.
fn follows(last: Option<LogId>, id: LogId) -> std::result::Result<(), String> {
    match last {
        _ if id.index == u64::MAX => Err("an entry has the reserved index 2^64-1".into()),
        Some(last) if last.index + 1 != id.index || last.term > id.term => {
            Err(format!("entry {} of term {} follows entry {} of term {}", id.index, id.term, last.index, last.term))
        }
        _ => Ok(()),
    }
}

/// Called once, on the writer thread, when a request is durable or has failed. It must not block.
pub type WriteCallback = Box<dyn FnOnce(Result<()>) + Send>;

/// The settings of a log.
#[derive(Clone)]
pub struct WalOptions {
    /// The size of a segment in bytes, 4 KiB to 1 GiB. The disk holds up to four segments in addition to those in use.
    pub segment_bytes: u64,
    /// The size of the cache of the newest entries, in bytes.
    pub cache_bytes: usize,
    /// A monotonic clock for timing syncs. Without a clock, syncs are counted but not timed.
    pub clock: Option<Arc<dyn Fn() -> Duration + Send + Sync>>,
    /// Whether writes are synced. If not, "durable" requests survive a process crash, but not a power cut.
    pub fsync: bool,
}

impl Default for WalOptions {
    fn default() -> Self {
        Self { segment_bytes: SEGMENT_BYTES, cache_bytes: CACHE_BYTES, clock: None, fsync: true }
    }
}

impl WalOptions {
    /// The bytes at the end of a segment that entries must leave free.
    fn control_bytes(&self) -> u64 {
        (self.segment_bytes / 8).min(CONTROL_BYTES)
    }
}

/// The result of log recovery.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Recovered {
    pub state: LogState,
    /// The file and offset of a torn write. It is removed by [`Wal::accept`], which [`Wal::open`] calls.
    pub torn: Option<(PathBuf, u64)>,
}

/// Statistics since the log was opened; the last four fields are gauges.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct WalMetrics {
    pub fsyncs: u64,
    /// The number of syncs by duration. Bucket n counts the syncs that took up to the n-th bound in [`FSYNC_BUCKETS_SECONDS`], and the last
    /// bucket counts all longer syncs.
    pub fsync_buckets: [u64; FSYNC_BUCKETS_SECONDS.len() + 1],
    pub fsync_seconds: f64,
    pub entries: u64,
    pub written_bytes: u64,
    /// The size of the requests that are not durable yet, in bytes on disk.
    pub queued_bytes: u64,
    pub cache_bytes: u64,
    pub segments: u64,
    pub disk_bytes: u64,
}

/// An on-disk Raft log. Methods may be called from any thread. Those that queue a request do not wait for the disk.
///
/// A call that returns an error has changed nothing, and its `done` is never called. A call that returns `Ok` is visible to
/// readers, and its `done` is called exactly once: with `Ok` when the request is durable, or with the log's first fatal error.
pub struct Wal {
    shared: Arc<WalShared>,
    /// The repairs to perform before the first write; `None` once [`accept`](Self::accept) has run.
    repair: Mutex<Option<Repair>>,
    threads: Mutex<Vec<JoinHandle<()>>>,
}

impl Wal {
    /// Opens the log in `dir`, or creates an empty one; a missing directory is created (mode 0700). The caller holds a lock
    /// on the data directory.
    ///
    /// # Errors
    /// - [`Error::Config`] for a segment size out of range.
    /// - [`Error::Io`].
    /// - [`Error::Format`] for another release's files.
    /// - [`Error::Corrupt`] if a file is damaged. Nothing has been changed in that case. A torn write does not count as damage.
    pub fn open(dir: impl AsRef<Path>, options: WalOptions) -> Result<(Wal, Recovered)> {
        let (wal, recovered) = Self::read(dir, options)?;
        wal.accept()?;
        Ok((wal, recovered))
    }

    /// Reads the log in `dir` like [`open`](Self::open), but does not modify it. Until [`accept`](Self::accept) is called, writes fail with
    /// [`Error::Failed`]. This lets the caller check the log against other data before `accept` removes an apparent torn write. The removed
    /// bytes may really be a damaged frame, with entries that other members still hold.
    ///
    /// # Errors
    /// As [`open`](Self::open).
    pub fn read(dir: impl AsRef<Path>, options: WalOptions) -> Result<(Wal, Recovered)> {
        make_dir(dir.as_ref())?;
        let disk = Directory::new(dir.as_ref(), options.fsync);
        // Keep the directory open from now on: failing to open it for a later sync, as when descriptors are short, would be fatal.
        disk.hold().map_err(|err| Error::io("open", dir, err))?;
        Self::read_on(Arc::new(disk), options)
    }

    /// Like `read`, on any `Disk`. The files are opened as writable, for use after `accept`.
    fn read_on(disk: Arc<dyn Disk>, options: WalOptions) -> Result<(Wal, Recovered)> {
        let (shared, repair, recovered) = Self::recover(disk, options, true)?;
        Ok((Wal { shared: Arc::new(shared), repair: Mutex::new(Some(repair)), threads: Mutex::default() }, recovered))
    }

    /// Accepts a log that was only [read](Self::read): removes a torn write, makes sure that the rest is durable, and starts
    /// the threads. It blocks on the disk. Idempotent.
    ///
    /// # Errors
    /// [`Error::Io`], after which the log refuses writes; the log's fatal error, if any; [`Error::Stopped`] after `close`.
    pub fn accept(&self) -> Result<()> {
        let mut repair = lock(&self.repair);
        {
            let state = self.shared.lock();
            if let Some(error) = &state.failed {
                return Err(error.clone());
            }
            if state.closing {
                return Err(Error::Stopped);
            }
        }
        let Some(repair) = repair.take() else { return Ok(()) };
        let begun = self.shared.repair(repair).and_then(|position| {
            let writer = self.shared.clone();
            let space = self.shared.clone();
            self.spawn("quorate-log", move || writer::run(writer, position))?;
            self.spawn("quorate-log-space", move || space::run(space))
        });
        begun.inspect_err(|error| self.shared.fail(error.clone()))?;
        self.shared.lock().accepted = true;
        Ok(())
    }

    /// Where the readable part of a log ends, between [`read`](Self::read) and [`accept`](Self::accept): the file, and the offset from
    /// which `accept` discards its content. Returns the log's directory and no offset if there is no log yet, or if `accept` has already
    /// run.
    pub fn end(&self) -> (PathBuf, Option<u64>) {
        let disk = &*self.shared.disk;
        let end = lock(&self.repair).as_ref().and_then(|repair| repair.end(disk));
        end.map_or_else(|| (disk.path(""), None), |(path, offset)| (path, Some(offset)))
    }

    /// Reads the log from `disk` without modifying it. `writable` says whether its files are opened for later writes too.
    fn recover(disk: Arc<dyn Disk>, options: WalOptions, writable: bool) -> Result<(WalShared, Repair, Recovered)> {
        if !SEGMENT_BYTES_RANGE.contains(&options.segment_bytes) {
            return Err(Error::Config(format!("log segment size {}: must be from 4 KiB to 1 GiB", options.segment_bytes)));
        }
        let mut loaded = recover::LoadedLog::default();
        recover::load(&*disk, options.cache_bytes, writable, &mut loaded)?;
        Ok(Wal::from_loaded(disk, options, loaded))
    }

    fn from_loaded(disk: Arc<dyn Disk>, options: WalOptions, loaded: recover::LoadedLog) -> (WalShared, Repair, Recovered) {
        let (state, repair) = loaded.into_state();
        let recovered = Recovered { state: state.log.clone(), torn: repair.torn.clone() };
        let shared = WalShared {
            disk,
            options,
            state: Mutex::new(state),
            work: Condvar::new(),
            space: Condvar::new(),
            damage_found: tokio::sync::Notify::new(),
            failure: tokio::sync::SetOnce::new(),
            #[cfg(feature = "simulation")]
            stepper: None,
        };
        (shared, repair, recovered)
    }

    fn spawn(&self, name: &str, run: impl FnOnce() + Send + 'static) -> Result<()> {
        let spawned = threads::spawn(name, run);
        let thread = spawned.map_err(|e| Error::io("start a thread for the log in", self.shared.disk.path(""), e))?;
        lock(&self.threads).push(thread);
        Ok(())
    }

    /// Appends entries; they can be read as soon as this returns. If `entries` is empty, `done` is called once all earlier requests are
    /// durable.
    ///
    /// # Errors
    /// - The log's fatal error.
    /// - [`Error::Stopped`] after `close`.
    /// - [`Error::Failed`] for entries that do not follow the last entry.
    /// - [`ApplyError::RequestTooLarge`] beyond [`MAX_ENTRY_BYTES`].
    /// - [`ApplyError::TooManyRequests`] beyond [`MAX_QUEUED_BYTES`].
    /// - An [`Error::Io`] with `is_disk_full()` if both the disk and the current segment are full.
    pub fn append(&self, entries: Vec<LogEntry>, done: WriteCallback) -> Result<()> {
        #[cfg(feature = "simulation")]
        if crate::runtime::environment::has_planted_bug(crate::runtime::environment::Fault::EarlyAcknowledgement) {
            self.append_entries(entries, Box::new(|_| ()))?;
            done(Ok(()));
            return Ok(());
        }
        self.append_entries(entries, done)
    }

    fn append_entries(&self, entries: Vec<LogEntry>, done: WriteCallback) -> Result<()> {
        if entries.iter().any(|entry| entry.payload.len() > MAX_ENTRY_BYTES) {
            return Err(ApplyError::RequestTooLarge.into());
        }
        let bytes = entries.iter().map(|e| LogRecord::Entry { id: e.id, payload: &e.payload }.encoded_len() as u64 + FRAME_OVERHEAD).sum();
        // `floor` is the space that must stay free at the end of the segment, for votes, truncations and purges. An empty append writes
        // nothing, and so needs none.
        let floor = if entries.is_empty() { 0 } else { self.shared.options.control_bytes() };
        let mut state = self.shared.lock();
        state.admit(bytes, floor, QueueLimit::Enforced)?;

        // Validate all entries before changing anything.
        entries
            .iter()
            .try_fold(state.log.last, |last, entry| follows(last, entry.id).map(|()| Some(entry.id)))
            .map_err(|what| Error::Failed(format!("failed to append to the log: {what}")))?;

        if entries.is_empty() {
            // A barrier writes nothing, and completes once all earlier requests are durable.
            state.enqueue(WriteRequest::Barrier, Some(done));
        } else {
            let mut done = Some(done);
            let count = entries.len();
            for (n, entry) in entries.into_iter().enumerate() {
                state.log.push(entry.id).map_err(Error::Failed)?;
                // `terms` maps each index to its log id, so that ids can be looked up without reading the disk.
                state.terms.push(entry.id);
                // Requests are numbered in queue order, and `enqueue` is about to give this one the number `ticket`. The cache holds the
                // only readable copy of the entry, so it evicts the entry only once that request is durable.
                let ticket = state.ticket + 1;
                state.cache.push(entry.clone(), ticket);
                let done = if n + 1 == count { done.take() } else { None };
                state.enqueue(WriteRequest::Entry(entry), done);
            }
        }
        self.shared.wake(state);
        Ok(())
    }

    /// Saves the vote, which must not exceed [`MAX_OPAQUE_BYTES`].
    ///
    /// # Errors
    /// As [`Wal::append`], except for the queue's limit.
    pub fn save_vote(&self, vote: Bytes, done: WriteCallback) -> Result<()> {
        check_opaque(&vote)?;
        let mut state = self.shared.lock();
        self.admit_control(&state, &WriteRequest::Vote(vote.clone()))?;
        state.log.vote = Some(vote.clone());
        state.enqueue(WriteRequest::Vote(vote), Some(done));
        self.shared.wake(state);
        Ok(())
    }

    /// Saves the committed id, which must not exceed [`MAX_OPAQUE_BYTES`]. The id is written with the next frame, or in a mark within a
    /// tenth of a second, and costs no sync. A crash may restore an older id, but never an id ahead of the durable entries.
    ///
    /// # Errors
    /// The log's fatal error, [`Error::Stopped`] after `close`, [`ApplyError::RequestTooLarge`].
    pub fn save_committed(&self, committed: Bytes) -> Result<()> {
        check_opaque(&committed)?;
        let mut state = self.shared.lock();
        // This takes no space, so only check that the log accepts writes.
        state.admit(0, 0, QueueLimit::Ignored)?;
        state.log.committed = Some(committed);
        // Tell the writer that the id has changed, and that it must first write all requests that are queued by now.
        state.committed_version += 1;
        state.committed_ticket = state.ticket;
        // Waking the writer on every call would be too expensive. A recently active writer wakes up on its own timeout, so wake only one
        // that sleeps without a timeout.
        if state.sleep == WriterSleep::Deep {
            self.shared.wake(state);
        }
        Ok(())
    }

    /// Removes all entries after `index`; `None` removes all. Entries may be appended again right after.
    ///
    /// # Errors
    /// As [`Wal::append`], except for the queue's limit; [`Error::Failed`] if `index` is before the last purged entry, or is `None` after
    /// any purge.
    pub fn truncate_after(&self, index: Option<u64>, done: WriteCallback) -> Result<()> {
        let mut state = self.shared.lock();
        let log = &state.log;
        let into_purged = || Error::Failed(format!("cannot truncate the log after {index:?}: it starts at {} after a purge", log.first));
        // The new last entry. The arms are, in order: `index` is beyond the end; it is in the log; it is the last purged entry; the whole
        // log is removed.
        let last = match index {
            Some(index) if index >= log.next() => log.last,
            Some(index) if index >= log.first => Some(state.terms.get(index).ok_or_else(into_purged)?),
            Some(index) if log.purged.is_some_and(|purged| purged.index == index) => log.purged,
            None if log.purged.is_none() => None,
            _ => return Err(into_purged()),
        };
        let request = WriteRequest::Truncate(last);
        self.admit_control(&state, &request)?;
        state.log.truncate(last);
        let next = state.log.next();
        state.terms.truncate(next);
        state.cache.truncate(next);
        state.enqueue(request, Some(done));
        self.shared.wake(state);
        Ok(())
    }

    /// Removes all entries up to and including `upto`, which may lie beyond the last entry. The log then continues after `upto`. The space
    /// is freed segment by segment.
    ///
    /// # Errors
    /// As [`Wal::append`], except for the queue's limit.
    pub fn purge(&self, upto: LogId, done: WriteCallback) -> Result<()> {
        if upto.index == u64::MAX {
            return Err(Error::Failed("failed to purge the log: the index 2^64-1 is reserved".into()));
        }
        let mut state = self.shared.lock();
        // A repeated purge becomes a barrier, which writes nothing, so that `done` still waits for the earlier purge to be durable.
        let is_already_purged = state.log.purged.is_some_and(|purged| purged.index >= upto.index);
        let request = if is_already_purged { WriteRequest::Barrier } else { WriteRequest::Purge(upto) };
        self.admit_control(&state, &request)?;
        if !is_already_purged {
            state.log.purge(upto);
            let first = upto.index + 1;
            state.terms.purge(first);
            state.cache.purge(first);
        }
        state.enqueue(request, Some(done));
        self.shared.wake(state);
        Ok(())
    }

    /// Checks that a vote, truncation or purge can be queued. These may use the reserve at the end of the segment.
    fn admit_control(&self, state: &WalState, request: &WriteRequest) -> Result<()> {
        state.admit(request.cost(), request.floor(self.shared.options.control_bytes()), QueueLimit::Ignored)
    }

    /// The entries of `range` that the log holds, in order, without a gap. Reading stops after `max_bytes` of payload, but never before the
    /// first entry.
    ///
    /// # Errors
    /// [`Error::Io`], or [`Error::Corrupt`] if an entry on disk is damaged or unreadable.
    pub fn entries(&self, range: Range<u64>, max_bytes: usize) -> Result<Vec<LogEntry>> {
        read::entries(&self.shared, range.start, range.end, max_bytes)
    }

    /// The log's directory.
    pub(crate) fn dir(&self) -> PathBuf {
        self.shared.disk.path("").components().collect()
    }

    /// The log's state including all queued requests, which are not durable yet.
    pub fn log_state(&self) -> LogState {
        self.shared.lock().log.clone()
    }

    /// The last saved vote, durable or not.
    pub fn vote(&self) -> Option<Bytes> {
        self.shared.lock().log.vote.clone()
    }

    /// The id of the entry at `index`, which may also be the last purged entry. Never reads the disk.
    pub fn log_id(&self, index: u64) -> Option<LogId> {
        let state = self.shared.lock();
        if (state.log.first..state.log.next()).contains(&index) {
            state.terms.get(index)
        } else {
            state.log.purged.filter(|purged| purged.index == index)
        }
    }

    /// The stored size of the durable entries in a range. Never reads the disk.
    pub fn bytes_of(&self, range: Range<u64>) -> u64 {
        self.shared.lock().locations.bytes_of(range)
    }

    /// The log's fatal error, if it has failed.
    pub fn failed(&self) -> Option<Error> {
        self.shared.lock().failed.clone()
    }

    /// Waits until the log has failed, and returns its fatal error.
    pub(crate) async fn until_failed(&self) -> Error {
        self.shared.failure.wait().await.clone()
    }

    /// The error with which preparing the next segment failed, if that was for lack of a descriptor.
    pub(crate) fn shortage(&self) -> Option<Error> {
        self.shared.lock().prepare_error.as_ref().filter(|error| error.is_shortage()).cloned()
    }

    /// Whether entries are waiting for the end of a [shortage](Self::shortage).
    pub(crate) fn is_starved(&self) -> bool {
        let state = self.shared.lock();
        state.awaits_next && state.prepare_error.as_ref().is_some_and(Error::is_shortage)
    }

    /// Whether preparing the next segment, or writing a frame, failed for lack of space. The current segment may still have room, but
    /// callers should refuse requests that need space.
    pub fn space_low(&self) -> bool {
        let state = self.shared.lock();
        state.lack_of_space().is_some() || state.is_blocked
    }

    /// The free disk space that the log needs for the smallest possible next segment. Returns `Some` only if the need is urgent: the disk
    /// is full, and the current segment may not hold another frame.
    pub(crate) fn urgently_needed_bytes(&self) -> Option<u64> {
        let state = self.shared.lock();
        let is_urgent = state.lack_of_space().is_some() && state.room < MAX_FRAME_BYTES as u64 + 2 * HEADROOM_BYTES;
        // The segment must be as large as a waiting request has asked for (`next_bytes_min`), and as the smallest size that the space
        // thread falls back to on a full disk.
        is_urgent.then(|| state.next_bytes_min.max(self.shared.options.segment_bytes / space::MIN_SEGMENT_DIVISOR) + HEADROOM_BYTES)
    }

    /// Removes the files that are kept for reuse, because their space is needed.
    pub(crate) fn drop_spares(&self) {
        self.shared.lock().drops_spares = true;
        self.shared.wake_space();
    }

    /// The size of the segments that hold entries, in bytes.
    pub(crate) fn used_bytes(&self) -> u64 {
        self.shared.lock().segments.values().map(|segment| segment.capacity).sum()
    }

    /// The index below which all entries must be purged to shrink the log to at most `bytes`, and to remove all damaged segments. The
    /// current segment is always kept. Returns 0 if nothing needs to go.
    pub(crate) fn first_within(&self, bytes: u64) -> u64 {
        let state = self.shared.lock();
        let mut total = 0;
        let mut newest_first = state.segments.values().rev().enumerate();
        // Find the newest segment that has to go; `age` 0 is the current one. `state.damaged` is the sequence number of the newest damaged
        // segment, or `None`, which is less than any `Some`. A purge removes the beginning of the log, so all older segments go too.
        let too_old = newest_first.find(|(age, segment)| {
            total += segment.capacity;
            *age > 0 && (total > bytes || Some(segment.sequence) <= state.damaged)
        });
        too_old.map_or(0, |(_, segment)| state.locations.first_from(segment.sequence + 1))
    }

    /// Whether there is room for `bytes` of entries, in addition to the `pending` bytes that the caller has accepted but not appended yet.
    ///
    /// Only space that is already reserved on the disk counts. Raft cannot recover from a refused write, so the caller checks here first.
    /// That way it never accepts more entries than a nearly full disk can hold.
    ///
    /// If the entries have to wait, this also asks the space thread for a segment that is large enough for them.
    pub fn room_for(&self, bytes: usize, pending: usize) -> Room {
        let mut state = self.shared.lock();
        let segment_bytes = self.shared.options.segment_bytes;
        // A frame is already waiting for disk space, although its space was reserved. This happens on copy-on-write file systems.
        if state.is_blocked {
            return Room::Exhausted;
        }

        // First test: do the entries fit behind everything that is queued, with a generous margin? That is the usual case. The margin is
        // the headroom, and the factor 2, which covers the overhead of frames.
        let needed = state.queued_bytes + 2 * (bytes + pending) as u64 + HEADROOM_BYTES.min(segment_bytes / 4);
        // `state.room` is the space left in the current segment, and `next` is the size of the prepared one. A prepared segment does not
        // count if a waiting request has asked for a larger one: it is about to be replaced, and the replacement may fail.
        let next = state.next.as_ref().map(|next| next.capacity).filter(|capacity| *capacity >= state.next_bytes_min);
        // The room in both segments. A queued entry that does not fit into the current segment leaves the end of that segment unused. The
        // gap is at most `queued_bytes`, so they are subtracted here although `needed` already includes them.
        let with_next = state.room.saturating_sub(state.queued_bytes) + next.unwrap_or(0);
        if needed <= state.room.max(with_next) {
            return Room::Available;
        }
        if state.lack_of_space().is_some() {
            return Room::Exhausted;
        }

        // Second test, for large entries or little space: once nothing is ahead of the entries, does one segment hold them on their own?
        let is_idle = state.queued_bytes + pending as u64 == 0;
        // If the segment that would take the entries is too small, request a larger one before accepting them. Otherwise they could end up
        // waiting for a full disk, with a vote queued behind them. Earlier entries may depend on the prepared segment, so it is replaced
        // only once the log is idle.
        let needed_alone = bytes as u64 + HEADROOM_BYTES.min(segment_bytes / 4);
        let is_too_small = is_idle && next.unwrap_or(state.room) < needed_alone;
        if is_too_small {
            state.next_bytes_min = state.next_bytes_min.max(needed_alone);
            self.shared.wake_space();
        }

        // The entries must wait for the space thread if their segment is too small, or if no next segment is prepared. The exception is a
        // next segment that the thread delays on purpose, to reuse a file that is about to be purged (`expects_spare`). Such a delay lasts
        // only while the current segment is more than three quarters empty, so the entries can go into that segment.
        let is_preparing = is_too_small || (next.is_none() && !space::expects_spare(&state, segment_bytes));
        // Tell `waits_at` and `is_starved` that the preparation holds up a caller.
        state.awaits_next |= is_preparing;
        // With nothing ahead of them, the entries fit into the reserved space without the margin in `needed`.
        if is_idle && !is_preparing { Room::Available } else { Room::Pending }
    }

    /// The size of the requests that are not durable yet, in bytes on disk; see [`MAX_QUEUED_BYTES`].
    pub fn queued_bytes(&self) -> u64 {
        self.shared.lock().queued_bytes
    }

    /// A progress counter of durable writes, or `None` if all requests are durable and no caller is waiting for the next segment. If the
    /// value stops changing, the disk has stalled.
    pub fn waits_at(&self) -> Option<u64> {
        let state = self.shared.lock();
        // The space thread may delay the next segment on purpose, to reuse one that is about to be purged. Such a delay does not mean that
        // the disk has stalled.
        let awaits_next = state.awaits_next && !space::expects_spare(&state, self.shared.options.segment_bytes);
        (state.queued_bytes > 0 || awaits_next).then_some(state.published)
    }

    /// Returns the current metrics.
    pub fn metrics(&self) -> WalMetrics {
        let state = self.shared.lock();
        WalMetrics {
            queued_bytes: state.queued_bytes,
            cache_bytes: state.cache.bytes() as u64,
            segments: state.segments.len() as u64,
            disk_bytes: state.disk_bytes(),
            ..state.metrics.clone()
        }
    }

    /// Writes the queued requests and blocks until both threads have exited. Later writes are refused; reads still work. Idempotent.
    ///
    /// # Errors
    /// The log's fatal error, even if it occurred before this call.
    pub fn close(&self) -> Result<()> {
        let mut state = self.shared.lock();
        state.closing = true;
        self.shared.wake(state);
        let threads = std::mem::take(&mut *lock(&self.threads));
        // A callback may drop the last handle, so this may run on the writer thread. That thread can join neither itself nor the space
        // thread, which waits for the writer thread.
        let is_log_thread = threads.iter().any(|thread| thread.thread().id() == std::thread::current().id());
        for thread in threads {
            if !is_log_thread && thread.join().is_err() {
                self.shared.fail(Error::Failed("a log thread panicked".into()));
            }
        }
        self.failed().map_or(Ok(()), Err)
    }
}

impl Drop for Wal {
    fn drop(&mut self) {
        // A failure was logged when it happened.
        let _ = self.close();
    }
}

/// Reads the log in `dir` without locking or modifying it; a torn write is left in place. The returned log is read-only. Intended for
/// offline tools: on a log that is in use it may report spurious corruption.
///
/// # Errors
/// As [`Wal::open`]; a directory without a log is treated as an empty log.
///
/// ```
/// # let dir = tempfile::tempdir().unwrap();
/// let (recovered, log) = quorate::internals::storage::wal::dump(dir.path())?;
/// assert!(recovered.state.is_empty());
/// assert_eq!(log.entries(0..u64::MAX, usize::MAX)?, []);
/// # Ok::<(), quorate::Error>(())
/// ```
pub fn dump(dir: impl AsRef<Path>) -> Result<(Recovered, Wal)> {
    let options = WalOptions { cache_bytes: 0, ..WalOptions::default() };
    let (shared, _, recovered) = Wal::recover(Arc::new(Directory::new(dir.as_ref(), true)), options, false)?;
    Ok((recovered, Wal { shared: Arc::new(shared), repair: Mutex::default(), threads: Mutex::default() }))
}

/// As [`dump`], for a log that may be damaged: returns the part before the first corruption, together with the error that describes the
/// corruption.
pub(crate) fn readable_part(dir: &Path) -> (Wal, Option<Error>) {
    let disk = Arc::new(Directory::new(dir, true));
    let mut loaded = recover::LoadedLog::default();
    let damage = recover::load(&*disk, 0, false, &mut loaded).err();
    // Entries that are missing before the oldest segment count as purged.
    loaded.skip_missing();
    let (shared, ..) = Wal::from_loaded(disk, WalOptions { cache_bytes: 0, ..WalOptions::default() }, loaded);
    (Wal { shared: Arc::new(shared), repair: Mutex::default(), threads: Mutex::default() }, damage)
}

fn check_opaque(bytes: &Bytes) -> Result<()> {
    if bytes.len() > MAX_OPAQUE_BYTES { Err(ApplyError::RequestTooLarge.into()) } else { Ok(()) }
}
