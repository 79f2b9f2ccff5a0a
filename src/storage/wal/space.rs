//! The space thread: prepares the next segment, and recycles or removes purged segments. A *segment* is one file of the Raft log. To
//! *prepare* it is to allocate its space, fill it with zeros and write its header, so that later syncs are cheap. The header holds a new
//! random *salt*, which invalidates any old content of the file. To *recycle* a purged segment is to keep its file as a *spare*, which
//! becomes a later segment without being filled with zeros again.
//!
//! These operations are slow, but nothing waits for this thread unless a segment fills up before the next one is ready. A crash after any
//! step leaves a valid directory, for two reasons. A file gets its segment's name only when it is complete and durable. And a purged
//! segment is durably renamed before its content changes.
//!
//! The first three segments have 1, 4 and 16 MiB, and later ones 64 MiB. A segment is made smaller if it would leave less free space than a
//! full-size segment takes. The very first segment is written by [`create_first`], when a new log is opened.

use super::disk::{Disk, DiskFile};
use super::frame::{SEGMENT_HEADER_LEN, SegmentHeader};
use super::state::{FailOnPanic, Segment, WalShared, WalState, segment_name};
use super::{MAX_SPARES, SEGMENT_GROWTH};
use crate::error::{Error, Result};
use rustix::io::Errno;
use std::hash::{BuildHasher, RandomState};
use std::io;
use std::sync::{Arc, PoisonError};
use std::time::{Duration, Instant};

/// The name of a file that is being prepared; opening the log removes it.
pub(super) const NEW_NAME: &str = "new.tmp";

/// Bytes of zeros written between syncs: large enough to be fast, but small enough not to delay a concurrent frame sync for long.
const ZERO_CHUNK: u64 = 1 << 20;

/// On a nearly full disk, smaller segments are created, down to the usual size divided by this number. The remaining space is left for the
/// state, which must be written before the log can be purged.
pub(super) const MIN_SEGMENT_DIVISOR: u64 = 8;

/// Segments below this size are cheap to zero, so their preparation never waits for a spare.
pub(super) const SPARE_WORTH_WAITING: u64 = 8 << 20;

/// The delay before a failed task is retried.
const RESERVE_RETRY: Duration = Duration::from_millis(if cfg!(test) { 5 } else { 1000 });

/// The size of a segment made for one large entry is a multiple of this many bytes.
const OVERSIZE_STEP: u64 = 4096;

/// Operation names for error messages.
const SYNC: &str = "sync";
const RESERVE: &str = "reserve space for the log in";

/// The file name of a spare. The name is made from the segment's old salt, because sequence numbers are not unique. For example, a segment
/// that was prepared but never used becomes a spare too, and a later segment gets the same number.
pub(super) fn spare_name(salt: u64) -> String {
    format!("{salt:016x}.spare")
}

/// A salt that cannot be guessed outside this process.
pub(super) fn new_salt(sequence: u64) -> u64 {
    #[cfg(feature = "simulation")]
    if crate::runtime::environment::is_simulated() {
        return crate::runtime::environment::random();
    }
    RandomState::new().hash_one(sequence)
}

enum SpaceTask {
    /// Turn the oldest purged segment into a spare if `keep` is set, and remove it otherwise.
    Discard { segment: Segment, keep: bool },
    /// Remove the spares, whose names and lengths are given.
    RemoveSpares(Vec<(String, u64)>),
    /// Prepare the next segment with `capacity` bytes, from the file `spare` if there is one. If there is too little space, the segment may
    /// be smaller, down to `least` bytes.
    Prepare { sequence: u64, capacity: u64, least: u64, spare: Option<String> },
}

/// The body of the thread.
pub(super) fn run(shared: Arc<WalShared>) {
    let _guard = FailOnPanic(&shared);
    let mut paused = Paused::default();
    let mut retry_at: Option<Instant> = None;
    loop {
        let task = {
            let mut state = shared.lock();
            loop {
                if state.stopped || state.failed.is_some() {
                    return;
                }
                if let Some(task) = next_task(&mut state, &paused, shared.options.segment_bytes) {
                    break task;
                }
                if paused.discard || paused.prepare {
                    // Wake-ups must not postpone the retry.
                    let wait = retry_at.get_or_insert_with(|| Instant::now() + RESERVE_RETRY).saturating_duration_since(Instant::now());
                    state = shared.space.wait_timeout(state, wait).unwrap_or_else(PoisonError::into_inner).0;
                    if retry_at.take_if(|at| *at <= Instant::now()).is_some() {
                        paused = Paused::default();
                    }
                } else {
                    state = shared.space.wait(state).unwrap_or_else(PoisonError::into_inner);
                }
            }
        };
        run_task(&shared, task, &mut paused);
    }
}

/// Runs the next task, if there is one: a simulation calls this instead of running the thread. Returns true if a task ran and needs no
/// retry.
pub(super) fn step(shared: &WalShared) -> bool {
    let mut paused = Paused::default();
    let task = {
        let mut state = shared.lock();
        if state.stopped || state.failed.is_some() {
            return false;
        }
        next_task(&mut state, &paused, shared.options.segment_bytes)
    };
    let Some(task) = task else { return false };
    run_task(shared, task, &mut paused);
    !paused.discard && !paused.prepare
}

/// The kinds of tasks that have failed. Each kind pauses until the retry delay expires; preparing also resumes when a discard frees space.
#[derive(Default)]
struct Paused {
    discard: bool,
    prepare: bool,
}

/// Chooses the next task, if there is one. `usual` is the configured size of a segment.
fn next_task(state: &mut WalState, paused: &Paused, usual: u64) -> Option<SpaceTask> {
    if !paused.discard
        && let Some(segment) = state.purged.front()
    {
        let keep = segment.capacity == usual && state.spares.len() < MAX_SPARES;
        return Some(SpaceTask::Discard { segment: segment.clone(), keep });
    }
    // `drops_spares` is set when the spares' space is needed: by the writer thread after a write to a full disk, or by `Wal::drop_spares`.
    if std::mem::take(&mut state.drops_spares) && !state.spares.is_empty() {
        return Some(SpaceTask::RemoveSpares(std::mem::take(&mut state.spares)));
    }

    // `next_bytes_min` is the size that a waiting request needs, or 0.
    let is_prepared = state.next.as_ref().is_some_and(|next| next.capacity >= state.next_bytes_min);
    if paused.prepare || is_prepared || expects_spare(state, usual) {
        return None;
    }
    // Withdraw a segment that is too small, so that the writer cannot start using it. It is then replaced under the same name.
    state.next = None;
    let (_, last) = state.segments.last_key_value()?;
    let sequence = last.sequence + 1;
    // Each segment is larger than the last, up to the usual size. If a waiting request needs more than that next step, the segment gets the
    // usual size at once, or the request's size if that is larger.
    let grown = usual.min(last.capacity * SEGMENT_GROWTH);
    let capacity = if state.next_bytes_min > grown { usual.max(state.next_bytes_min.next_multiple_of(OVERSIZE_STEP)) } else { grown };
    // Take a spare that is long enough. Each is a pair of its name and its length.
    let spare = state.spares.iter().position(|spare| spare.1 >= capacity).map(|at| state.spares.swap_remove(at).0);
    let least = state.next_bytes_min.max(usual / MIN_SEGMENT_DIVISOR).max(OVERSIZE_STEP);
    Some(SpaceTask::Prepare { sequence, capacity, least, spare })
}

/// Whether to delay preparing the next segment until an older segment is purged and can be reused without zeroing. There is no delay if a
/// spare exists already, a request waits for the next segment, or the last preparation has failed.
///
/// The delay ends when a quarter of the current segment is written, as measured by the bytes left in it, `state.room`. If the disk then
/// turns out to be full, the rest of the segment still has room for everything that a member has in flight.
pub(super) fn expects_spare(state: &WalState, usual: u64) -> bool {
    // Only a segment of the usual size is kept as a spare. `skip(1)` leaves out the current segment.
    let has_older = || state.segments.values().rev().skip(1).any(|segment| segment.capacity == usual);
    usual >= SPARE_WORTH_WAITING
        && state.next_bytes_min == 0
        && state.prepare_error.is_none()
        && state.spares.is_empty()
        && state.room > usual / 4 * 3
        && has_older()
}

fn run_task(shared: &WalShared, task: SpaceTask, paused: &mut Paused) {
    match task {
        SpaceTask::Discard { segment, keep } => match discard(&*shared.disk, &segment, keep) {
            Ok(()) => {
                let mut state = shared.lock();
                state.purged.pop_front();
                if keep {
                    state.spares.push((spare_name(segment.salt), segment.capacity));
                }
                paused.prepare = false;
            }
            // The file stays where it is, which is harmless.
            Err(SpaceFailure::Temporary(error)) => {
                tracing::warn!(%error, "failed to recycle a purged log segment; retrying");
                paused.discard = true;
            }
            Err(SpaceFailure::Final(error)) => shared.fail(error),
            Err(SpaceFailure::Stopped) => {}
        },
        SpaceTask::RemoveSpares(spares) => {
            let kept: Vec<_> = spares.into_iter().filter(|(name, _)| shared.disk.remove(name).is_err()).collect();
            shared.lock().spares.extend(kept);
        }
        SpaceTask::Prepare { sequence, mut capacity, least, spare } => {
            // If the log was copied as sparse files, the current segment's space is not reserved. Opening tries to fix that, but the disk
            // may have been full then, so each preparation tries again.
            let current = shared.lock().segments.last_key_value().map(|(_, segment)| segment.file.clone());
            let _ = current.map(|file| file.fill_holes());

            // On a nearly full disk, halve the size of a new file until it leaves as much space free as a full-size segment takes.
            let smaller = |capacity: u64| (capacity / 2 >= least).then(|| (capacity / 2).next_multiple_of(OVERSIZE_STEP));
            while spare.is_none()
                && shared.disk.free() < capacity.saturating_add(shared.options.segment_bytes)
                && let Some(half) = smaller(capacity)
            {
                capacity = half;
            }
            let mut made = prepare(shared, sequence, capacity, spare.as_deref());
            // Keep halving while the preparation fails for lack of space. A smaller file does not help against a lack of file descriptors
            // (`is_shortage`).
            while matches!(&made, Err(SpaceFailure::Temporary(error)) if !error.is_shortage())
                && let Some(half) = smaller(capacity)
            {
                capacity = half;
                made = prepare(shared, sequence, capacity, None);
            }
            paused.prepare = publish(shared, made);
        }
    }
}

/// The reason that a task failed.
enum SpaceFailure {
    /// The task may succeed later: space, file descriptors or memory ran out, or a purged segment could not be renamed or removed.
    Temporary(Error),
    /// The disk cannot be trusted any more.
    Final(Error),
    /// The log is being closed.
    Stopped,
}

type SpaceResult<T> = std::result::Result<T, SpaceFailure>;

/// Classifies the error of an operation on the file `name`, or on the directory if `name` is empty. An error of the directory is always
/// final: it comes from a sync, which must not be repeated after a failure. An error of a file is temporary if space, descriptors or memory
/// ran out. That includes a failed sync of the file, because the retry writes a new file instead of repeating the sync.
fn failure(disk: &dyn Disk, operation: &'static str, name: &str) -> impl FnOnce(io::Error) -> SpaceFailure {
    let path = disk.path(name);
    let is_directory = name.is_empty();
    move |error| {
        let temporary = [Errno::NOSPC, Errno::DQUOT, Errno::MFILE, Errno::NFILE, Errno::NOMEM];
        let is_temporary = !is_directory && Errno::from_io_error(&error).is_some_and(|errno| temporary.contains(&errno));
        let error = Error::io(operation, path, error);
        if is_temporary { SpaceFailure::Temporary(error) } else { SpaceFailure::Final(error) }
    }
}

/// Renames or removes a purged segment durably, so that a crash can never leave it in place while a newer segment is gone.
fn discard(disk: &dyn Disk, segment: &Segment, keep: bool) -> SpaceResult<()> {
    let name = &segment.name;
    let renamed = if keep { disk.rename(name, &spare_name(segment.salt)) } else { disk.remove(name) };
    renamed.map_err(|e| SpaceFailure::Temporary(Error::io("recycle", disk.path(name), e)))?;
    disk.sync().map_err(failure(disk, SYNC, ""))
}

/// Publishes the outcome of a preparation. Returns whether preparing should pause.
fn publish(shared: &WalShared, made: SpaceResult<Segment>) -> bool {
    let mut state = shared.lock();
    // `awaits_next` says that callers are holding entries back for this segment. They stop waiting once it is ready or the disk is full,
    // but keep waiting during a shortage of descriptors.
    state.awaits_next &= matches!(&made, Err(SpaceFailure::Temporary(error)) if error.is_shortage());
    let pause = match made {
        Ok(segment) => {
            if state.prepare_error.take().is_some() {
                tracing::info!("there is space for the log again");
            }
            state.next = Some(segment);
            false
        }
        Err(SpaceFailure::Temporary(error)) => {
            if state.prepare_error.is_none() {
                tracing::warn!(%error, "failed to reserve space for the next log segment; retrying");
            }
            state.prepare_error = Some(error);
            true
        }
        Err(SpaceFailure::Final(error)) => {
            drop(state);
            shared.fail(error);
            return true;
        }
        Err(SpaceFailure::Stopped) => return true,
    };
    // The writer thread may be waiting for the outcome.
    shared.wake(state);
    pause
}

/// Prepares an empty segment, and makes it durable under its final name.
fn prepare(shared: &WalShared, sequence: u64, capacity: u64, spare: Option<&str>) -> SpaceResult<Segment> {
    let disk = &*shared.disk;
    let from = spare.unwrap_or(NEW_NAME);
    let header = SegmentHeader { sequence, salt: new_salt(sequence), capacity };
    let made = (|| {
        let file = if spare.is_some() {
            // The spare's old content stays, but the new salt makes that content unreadable.
            disk.open(from, true).map_err(failure(disk, "open", from))?
        } else {
            let file = disk.create(from).map_err(failure(disk, "create", from))?;
            file.reserve(capacity).map_err(failure(disk, RESERVE, from))?;
            if shared.options.fsync {
                for at in (0..capacity).step_by(ZERO_CHUNK as usize) {
                    file.write_zeros(at, capacity.min(at + ZERO_CHUNK)).map_err(failure(disk, "write zeros to", from))?;
                    if shared.lock().stopped {
                        return Err(SpaceFailure::Stopped);
                    }
                    file.sync().map_err(failure(disk, SYNC, from))?;
                }
            }
            file
        };
        file.write_at(&header.encode(), 0).map_err(failure(disk, "write to", from))?;
        file.sync().map_err(failure(disk, SYNC, from))?;
        disk.rename(from, &segment_name(sequence)).map_err(failure(disk, "rename", from))?;
        Ok(file)
    })();
    let file = made.inspect_err(|_| {
        // Free the file's space, which may be needed elsewhere.
        let _ = disk.remove(from);
    })?;
    disk.sync().map_err(failure(disk, SYNC, ""))?;
    Ok(Segment::new(sequence, header.salt, capacity, file))
}

/// Creates the first file of a new log, under a temporary name: a header followed by `frame`.
pub(super) fn create_first(disk: &dyn Disk, header: SegmentHeader, frame: &[u8], fsync: bool) -> Result<Arc<dyn DiskFile>> {
    let fail = |operation| move |e| Error::io(operation, disk.path(NEW_NAME), e);
    let file = disk.create(NEW_NAME).map_err(fail("create"))?;
    file.reserve(header.capacity).map_err(fail(RESERVE))?;
    if fsync {
        file.write_zeros(0, header.capacity).map_err(fail("write zeros to"))?;
    }
    file.write_at(&header.encode(), 0).map_err(fail("write to"))?;
    file.write_at(frame, SEGMENT_HEADER_LEN as u64).map_err(fail("write to"))?;
    file.sync().map_err(fail(SYNC))?;
    Ok(file)
}
