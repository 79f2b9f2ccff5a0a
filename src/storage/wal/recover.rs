//! Opening a log: reads and checks every segment, rebuilds the state, then repairs the end.
//!
//! | term | meaning |
//! |---|---|
//! | segment | one file of the log |
//! | frame | one durable write to a segment; it holds several *records* |
//! | checkpoint | a segment's first record: the log's state up to there |
//! | committed id | the log id of the last committed entry, stored as opaque bytes |
//! | mark | a trailer after the last frame, which states that the frame is durable, and may hold the committed id |
//! | torn write | a last frame that a crash left incomplete |
//! | spare | an unused file that is kept for reuse |
//! | salt | a random value that is new for each use of a file, and invalidates the file's old content |
//!
//! [`load`] is read-only, and is also used by offline tools. [`Repair::apply`] then removes a torn write, rewrites the last frame and its
//! mark, syncs, and turns files without frames into spares. Nothing is modified until everything is verified. A caller can run further
//! checks between `load` and the repair, because an apparent torn write may really be a damaged frame, with entries that other members
//! still hold.

use super::disk::Disk;
use super::frame::{FrameBuilder, LogRecord, SEGMENT_HEADER_LEN, ScannedRecord, SegmentHeader, SegmentScan, SegmentTail, decode_segment};
use super::index::{EntryCache, LocationIndex, RecordLocation, TermIndex};
use super::space::{NEW_NAME, create_first, new_salt, spare_name};
use super::state::{Segment, WalShared, WalState, WritePosition, segment_name};
use super::{
    FIRST_SEGMENT_BYTES, FORMAT_VERSION, LogEntry, LogState, MARK_BYTES, MAX_FRAME_BYTES, MAX_SPARES, OWNER_NAME, SegmentError, WalOptions,
};
use crate::error::{Error, Result};
use bytes::Bytes;
use std::collections::BTreeMap;
use std::path::PathBuf;

/// The unit in which a torn write is overwritten with zeros.
const BLOCK: u64 = 4096;

/// The state that results from the records read so far.
#[derive(Default)]
pub(super) struct Replay {
    pub log: LogState,
    pub locations: LocationIndex,
    terms: TermIndex,
    cache: EntryCache,
    /// A scratch buffer for [`EntryCache::evict`].
    evicted: Vec<LogEntry>,
    /// The segment of the last record.
    segment: Option<u64>,
}

impl Replay {
    /// Applies a record of `segment`, or describes why it cannot follow the earlier records.
    fn apply(&mut self, segment: u64, scanned: ScannedRecord<'_>) -> std::result::Result<(), String> {
        let is_first = self.segment != Some(segment);
        if is_first != matches!(scanned.record, LogRecord::Checkpoint { .. }) {
            return Err("a segment must begin with a checkpoint, and must not contain a second checkpoint".into());
        }
        // A truncation makes `last` the log's last entry, so `last` must not lie beyond the current last entry.
        if let LogRecord::Truncate { last } = scanned.record
            && last.is_some_and(|last| last.index >= self.log.next())
            && last != self.log.last
        {
            return Err("a truncation refers to an entry that is not in the log".into());
        }

        let before = is_first.then(|| self.log.clone());
        self.log.apply(&scanned.record)?;
        let log = &self.log;
        let next = self.log.next();
        match scanned.record {
            LogRecord::Checkpoint { .. } => {
                // Neither the first index nor the last purged entry may lie beyond the log's end. For the ids, `None` is less than any
                // index.
                if log.first > next || log.purged.map(|id| id.index) > log.last.map(|id| id.index) {
                    return Err("the segment's checkpoint contradicts itself".into());
                }
                let is_oldest_segment = self.segment.replace(segment).is_none();
                if is_oldest_segment {
                    // The files with earlier entries are gone, so the locations start here. If those entries were not purged, `complete`
                    // reports them as missing.
                    self.locations.purge(next);
                } else if *log != (LogState { committed: log.committed.clone(), ..before.unwrap_or_default() }) {
                    // A later checkpoint must repeat the state that the earlier segments have produced, except for the committed id. The
                    // checkpoint may have a newer one, because not every committed id is written to a frame.
                    return Err("the segment's checkpoint does not match the segments before it".into());
                }
            }
            LogRecord::Entry { id, payload } => {
                let offset = u32::try_from(scanned.offset).map_err(|_| "an entry's offset exceeds 4 GiB")?;
                self.locations.push(id.index, segment, RecordLocation { offset, len: scanned.len });
                self.terms.push(id);
                // The cache evicts an entry only once its write request, identified by a ticket number, is durable. These entries already
                // are, so they get ticket 0, and may be evicted at once.
                self.cache.push(LogEntry { id, payload: Bytes::copy_from_slice(payload) }, 0);
                self.cache.evict(0, &mut self.evicted);
                self.evicted.clear();
            }
            LogRecord::Truncate { .. } => {
                self.locations.truncate(next);
                self.terms.truncate(next);
                self.cache.truncate(next);
            }
            LogRecord::Purge { upto } => {
                self.locations.purge(upto.index + 1);
                self.terms.purge(upto.index + 1);
                self.cache.purge(upto.index + 1);
            }
            LogRecord::Vote(_) | LogRecord::Committed(_) => {}
        }
        Ok(())
    }

    /// Checks that every entry that the log should hold has a location.
    fn complete(&self) -> std::result::Result<(), String> {
        let log = &self.log;
        let locations = &self.locations;
        if log.is_empty() || (locations.first() <= log.first && locations.next() == log.next()) {
            return Ok(());
        }
        // The missing entries are those before the first location.
        let first_present = locations.first().min(log.next());
        Err(format!("entries {} to {} are missing; they were not purged", log.first, first_present.saturating_sub(1)))
    }
}

/// The result of reading a log directory.
#[derive(Default)]
pub(super) struct LoadedLog {
    pub replay: Replay,
    pub segments: BTreeMap<u64, Segment>,
    pub repair: Repair,
}

/// The repairs that a directory needs before the log can be written to.
#[derive(Default)]
pub(super) struct Repair {
    /// The end of the log, or `None` for a directory without a log.
    end: Option<LogEnd>,
    /// Where a torn write begins, if the log ends in one.
    pub torn: Option<(PathBuf, u64)>,
    /// Segments without a complete frame: they were prepared but not used yet, or hold only a torn write.
    unused: Vec<Segment>,
    /// The names of the spare files.
    spares: Vec<String>,
    /// The names of files whose preparation was interrupted.
    unfinished: Vec<String>,
}

/// The last segment with frames.
struct LogEnd {
    segment: Segment,
    scan: SegmentScan,
    /// The file's content from the start of the last frame on. It ends with that frame, or with the last nonzero byte if the scan's tail is
    /// `Torn` (a torn write) or `Stale` (other leftovers, such as content from an earlier use of the file).
    rest: Vec<u8>,
}

/// The sequence number in a segment's file name; `None` for other files.
fn sequence_of(name: &str) -> Option<u64> {
    let sequence = u64::from_str_radix(name.strip_suffix(".log")?, 16).ok()?;
    (segment_name(sequence) == name).then_some(sequence)
}

/// Whether a file with this name is a segment.
pub(crate) fn is_segment_name(name: &str) -> bool {
    sequence_of(name).is_some()
}

/// Reads and verifies a directory without modifying it. `writable` only opens the files for later writes. Caches up to `cache_bytes` of the
/// newest entries. After an error, `loaded` holds everything before the corruption.
pub(super) fn load(disk: &dyn Disk, cache_bytes: usize, writable: bool, loaded: &mut LoadedLog) -> Result<()> {
    let LoadedLog { replay, segments, repair } = loaded;
    replay.cache = EntryCache::new(cache_bytes);
    let mut sequences = Vec::new();
    for name in disk.list().map_err(|e| Error::io("list", disk.path(""), e))? {
        match sequence_of(&name) {
            Some(sequence) => sequences.push(sequence),
            None if name == NEW_NAME => repair.unfinished.push(name),
            None if name.ends_with(".spare") => repair.spares.push(name),
            None if name == OWNER_NAME || name == super::GUARD_NAME => {}
            None => tracing::warn!(file = %disk.path(&name).display(), "ignoring a file that does not belong to the log"),
        }
    }
    sequences.sort_unstable();

    let mut previous: Option<u64> = None;
    for sequence in sequences {
        let name = segment_name(sequence);
        let corrupt = |offset, what| Error::Corrupt { path: disk.path(&name), offset: Some(offset), what };
        if let Some(previous) = previous
            && previous.checked_add(1) != Some(sequence)
        {
            return Err(corrupt(0, format!("the segments between {} and this one are missing", segment_name(previous))));
        }
        previous = Some(sequence);

        let file = disk.open(&name, writable).map_err(|e| Error::io("open", disk.path(&name), e))?;
        let len = file.len().map_err(|e| Error::io("read the size of", disk.path(&name), e))?;
        let Ok(len) = u32::try_from(len) else {
            return Err(corrupt(0, format!("the file has {len} bytes, too large for a segment")));
        };
        let mut bytes = vec![0; len as usize];
        file.read_at(&mut bytes, 0).map_err(|e| Error::io("read", disk.path(&name), e))?;

        let to_error = |error| match error {
            SegmentError::Damaged { offset, what } => corrupt(offset, what),
            SegmentError::Version { version } => {
                Error::Format { path: disk.path(&name), what: format!("log format {version}; this release reads format {FORMAT_VERSION}") }
            }
            // The segment's first frame has the wrong number. If the number is too high, frames are missing, so the damage is at the end of
            // the previous segment.
            SegmentError::Gap { expected, found } => match &repair.end {
                Some(LogEnd { segment, scan, .. }) if found > expected => Error::Corrupt {
                    path: disk.path(&segment.name),
                    offset: Some(scan.end),
                    what: format!("frame {expected} is not readable, but frame {found} begins the next segment"),
                },
                _ => corrupt(SEGMENT_HEADER_LEN as u64, format!("expected frame {expected}, found frame {found}")),
            },
        };

        let header = SegmentHeader::decode(&bytes).map_err(to_error)?;
        if header.sequence != sequence {
            return Err(corrupt(0, format!("the header belongs to segment {:016x}", header.sequence)));
        }
        // Frames are numbered consecutively across segments. The oldest segment may begin with any number.
        let expected = repair.end.as_ref().map(|end| end.scan.last_frame.saturating_add(1));
        let segment = Segment::new(sequence, header.salt, header.capacity, file);
        let scan = decode_segment(&bytes, expected, &mut |scanned| replay.apply(sequence, scanned)).map_err(|error| {
            // The entries before the damage stay readable for offline tools.
            segments.insert(sequence, segment.clone());
            to_error(error)
        })?;

        // Only the log's last write can be torn. It lies after the last frame, in the same segment or at the start of the next one.
        // - If this segment has frames, an earlier segment's tail was not the last write, so only this segment's tail counts.
        // - If it has no frames, keep the torn write that was found earlier, unless this segment has one itself.
        let torn = (scan.tail == SegmentTail::Torn).then(|| (disk.path(&name), scan.end));
        if scan.frames > 0 || torn.is_some() {
            repair.torn = torn;
        }
        if scan.frames == 0 {
            repair.unused.push(segment);
            continue;
        }
        if let Some(unused) = repair.unused.first() {
            let path = disk.path(&unused.name);
            let what = "the segment has no frames, but a later segment does".into();
            return Err(Error::Corrupt { path, offset: Some(SEGMENT_HEADER_LEN as u64), what });
        }
        segments.insert(sequence, segment.clone());
        repair.end = Some(LogEnd::new(segment, scan, bytes));
    }
    if let Some((oldest, _)) = segments.first_key_value() {
        let path = disk.path(&segment_name(*oldest));
        replay.complete().map_err(|what| Error::Corrupt { path, offset: Some(SEGMENT_HEADER_LEN as u64), what })?;
    }
    Ok(())
}

impl LoadedLog {
    /// If entries before the oldest segment are missing, treats them as purged.
    pub(super) fn skip_missing(&mut self) {
        if self.replay.complete().is_err() {
            self.replay.log.first = self.replay.locations.first();
        }
    }

    /// Splits the loaded log into its state and the repairs that must run before the log is written to.
    pub(super) fn into_state(self) -> (WalState, Repair) {
        let LoadedLog { replay: Replay { log, locations, terms, cache, .. }, segments, repair } = self;
        // `committed_version` counts the changes of the committed id, so that the writer notices them. It is 0 if there is no such id.
        let committed_version = u64::from(log.committed.is_some());
        (WalState { committed_version, log, terms, cache, locations, segments, ..WalState::default() }, repair)
    }
}

impl WalShared {
    /// Repairs the directory. Returns where to continue writing.
    pub(super) fn repair(&self, repair: Repair) -> Result<WritePosition> {
        let log = self.lock().log.clone();
        let (position, spares) = repair.apply(&*self.disk, &self.options, &log)?;
        let mut state = self.lock();
        state.segments.insert(position.segment.sequence, position.segment.clone());
        state.room = position.segment.capacity.saturating_sub(MARK_BYTES).saturating_sub(position.offset);
        state.spares = spares;
        Ok(position)
    }
}

impl Repair {
    /// Where the readable part of the log ends: the file, and the offset of the first byte after that part. Returns `None` for a directory
    /// without a log.
    pub(super) fn end(&self, disk: &dyn Disk) -> Option<(PathBuf, u64)> {
        let end = self.end.as_ref().map(|end| (disk.path(&end.segment.name), end.scan.end));
        self.torn.clone().or(end)
    }

    /// Prepares a directory for writing. Returns where to continue, and the spare files with their lengths.
    fn apply(self, disk: &dyn Disk, options: &WalOptions, log: &LogState) -> Result<(WritePosition, Vec<(String, u64)>)> {
        let Repair { end, torn, unused, spares: mut spare_names, unfinished } = self;
        let remove = |name: &str| disk.remove(name).map_err(|e| Error::io("remove", disk.path(name), e));
        if let Some((path, offset)) = torn {
            tracing::warn!(file = %path.display(), offset, "the log ends in a torn write, which was never acknowledged; removing it");
        }
        unfinished.iter().try_for_each(|name| remove(name))?;

        // An unused segment may hold part of a torn frame, so turn it into a spare, which gets a new salt before it is used. Rename the
        // newest first, so that an interruption leaves no gap in the segments' numbers.
        for segment in unused.into_iter().rev() {
            let from = segment.name;
            let to = spare_name(segment.salt);
            disk.rename(&from, &to).map_err(|e| Error::io("rename", disk.path(&from), e))?;
            spare_names.push(to);
        }

        // A copy of the directory may have holes in place of the zeros that reserve space.
        if let Some(Err(error)) = end.as_ref().map(|end| end.segment.file.fill_holes()) {
            tracing::warn!(%error, "failed to reserve the space that a sparse copy of the log lacks");
        }
        let mut spares = Vec::new();
        for name in spare_names {
            match disk.open(&name, true).and_then(|file| file.fill_holes().and_then(|()| file.len())) {
                Ok(len) if len == options.segment_bytes && spares.len() < MAX_SPARES => spares.push((name, len)),
                _ => remove(&name)?,
            }
        }

        let position = match end {
            Some(end) => {
                if matches!(end.scan.tail, SegmentTail::Torn | SegmentTail::Stale) {
                    end.clear_tail(disk)?;
                }
                end.rewrite_last_frame(disk, log)?;
                WritePosition { segment: end.segment, offset: end.scan.end, frame: end.scan.last_frame, written: log.clone() }
            }
            None => create(disk, options)?,
        };
        // This sync also covers renames that a killed process did not sync. A spare must not be written to while a crash could restore its
        // old name.
        disk.sync().map_err(|e| Error::io("sync the directory", disk.path(""), e))?;
        Ok((position, spares))
    }
}

impl LogEnd {
    fn new(segment: Segment, scan: SegmentScan, mut bytes: Vec<u8>) -> LogEnd {
        let has_tail = matches!(scan.tail, SegmentTail::Torn | SegmentTail::Stale);
        let used = if has_tail { bytes.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1) } else { 0 };
        bytes.truncate(used.max(scan.end as usize));
        bytes.drain(..(scan.last_offset as usize).min(bytes.len()));
        bytes.shrink_to_fit();
        LogEnd { segment, scan, rest: bytes }
    }

    /// Zeroes everything after the last frame. Those bytes cannot be read as a frame anyway, because they are incomplete or have an old
    /// salt; zeroing keeps the next open from finding them again.
    fn clear_tail(&self, disk: &dyn Disk) -> Result<()> {
        let path = disk.path(&self.segment.name);
        let mut at = self.scan.end;
        let used = self.scan.last_offset + self.rest.len() as u64;
        // Go from one block boundary to the next, and skip the blocks that are zero already.
        while at < used {
            let to = (at + 1).next_multiple_of(BLOCK).min(used);
            if self.rest(at, to).iter().any(|byte| *byte != 0) {
                self.segment.file.write_at(&[0; BLOCK as usize][..(to - at) as usize], at).map_err(|e| Error::io("write to", &path, e))?;
            }
            at = to;
        }
        Ok(())
    }

    /// Rewrites the last frame and its mark, to make sure that they are on disk. A killed process may have left the last frame only in the
    /// page cache, and after a failed sync the kernel wrongly considers the frame written. Earlier frames were already synced.
    fn rewrite_last_frame(&self, disk: &dyn Disk, log: &LogState) -> Result<()> {
        let segment = &self.segment;
        let scan = &self.scan;
        let path = disk.path(&segment.name);
        let fail = |operation| {
            let path = &path;
            move |e| Error::io(operation, path, e)
        };
        segment.file.write_at(self.rest(scan.last_offset, scan.end), scan.last_offset).map_err(fail("write to"))?;
        // Sync before writing the mark. Otherwise a crash could leave the mark without its frame, which would look like damage.
        segment.file.sync().map_err(fail("sync"))?;
        let mut mark = FrameBuilder::default();
        mark.begin(segment.salt, MAX_FRAME_BYTES);
        if let Some(committed) = &log.committed {
            mark.push(&LogRecord::Committed(committed));
        }
        let mark = mark.finish_mark(scan.last_frame);
        // The mark always fits in the reserved space, unless another release wrote an even larger committed id.
        if scan.end + mark.len() as u64 <= segment.capacity {
            segment.file.write_at(mark, scan.end).map_err(fail("write to"))?;
        }
        segment.file.sync().map_err(fail("sync"))
    }

    /// The bytes between two offsets of the file.
    fn rest(&self, from: u64, to: u64) -> &[u8] {
        let index = |offset: u64| (offset.saturating_sub(self.scan.last_offset) as usize).min(self.rest.len());
        &self.rest[index(from)..index(to)]
    }
}

/// Creates the first segment of a new log, which is renamed into place only after its first frame is written.
fn create(disk: &dyn Disk, options: &WalOptions) -> Result<WritePosition> {
    let header = SegmentHeader { sequence: 1, salt: new_salt(1), capacity: options.segment_bytes.min(FIRST_SEGMENT_BYTES) };
    let mut buf = FrameBuilder::default();
    buf.begin(header.salt, MAX_FRAME_BYTES);
    buf.push(&LogRecord::checkpoint(&LogState::default()));
    let mut bytes = buf.finish(1).to_vec();
    let offset = (SEGMENT_HEADER_LEN + bytes.len()) as u64;
    buf.begin(header.salt, MAX_FRAME_BYTES);
    bytes.extend_from_slice(buf.finish_mark(1));
    let file = create_first(disk, header, &bytes, options.fsync)?;
    let name = segment_name(header.sequence);
    disk.rename(NEW_NAME, &name).map_err(|e| Error::io("rename", disk.path(NEW_NAME), e))?;
    let segment = Segment::new(header.sequence, header.salt, header.capacity, file);
    Ok(WritePosition { segment, offset, frame: 1, written: LogState::default() })
}
