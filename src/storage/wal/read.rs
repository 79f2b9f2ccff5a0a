//! Reads log entries from the cache and from segment files. The lock on the log's state is held only to collect cached entries and the
//! locations of the others; the files are read after it is released.

use std::io::ErrorKind;

use super::LogEntry;
use super::disk::Disk;
use super::frame::{LogRecord, decode_record, seed_of};
use super::index::RecordLocation;
use super::state::{Segment, WalShared};
use crate::error::{Error, Result};
use crate::storage::damage::{damaged, retry_read};
use bytes::Bytes;

/// The maximum size of one file read, unless a single entry is larger. Longer ranges take several reads.
const MAX_READ_BYTES: u64 = 1 << 20;

/// Consecutive entries of one segment that are fetched with a single read.
struct EntryRun {
    segment: Segment,
    /// The log index of the first entry.
    first: u64,
    locations: Vec<RecordLocation>,
}

impl EntryRun {
    /// Whether the same read can return the next entry, at `location`.
    fn takes(&self, segment: &Segment, location: RecordLocation) -> bool {
        let start = self.locations.first().map_or(0, |first| u64::from(first.offset));
        segment.sequence == self.segment.sequence && u64::from(location.offset) + u64::from(location.len) <= start + MAX_READ_BYTES
    }

    /// Reads the entries. Payloads are slices of the buffer that was read.
    fn read(&self, disk: &dyn Disk, out: &mut Vec<LogEntry>) -> Result<()> {
        let path = || disk.path(&self.segment.name);
        let (Some(head), Some(tail)) = (self.locations.first(), self.locations.last()) else { return Ok(()) };
        let start = u64::from(head.offset);
        let end = u64::from(tail.offset) + u64::from(tail.len);
        let mut bytes = vec![0; end.saturating_sub(start) as usize];
        retry_read(|| {
            self.segment.file.read_at(&mut bytes, start).map_err(|err| match err.kind() {
                ErrorKind::UnexpectedEof => damaged(&path(), "the file is too short"),
                _ => Error::io("read", path(), err),
            })
        })?;

        let bytes = Bytes::from(bytes);
        // The checksums of records are seeded with the segment's random salt, so the old content of a recycled file never passes.
        let seed = seed_of(self.segment.salt);
        for (location, index) in self.locations.iter().zip(self.first..) {
            let at = location.offset.saturating_sub(head.offset) as usize;
            match bytes.get(at..).and_then(|rest| decode_record(rest, seed)) {
                Some((LogRecord::Entry { id, payload }, ..)) if id.index == index => {
                    out.push(LogEntry { id, payload: bytes.slice_ref(payload) });
                }
                _ => {
                    let what = format!("entry {index} is damaged");
                    return Err(Error::Corrupt { path: path(), offset: Some(u64::from(location.offset)), what });
                }
            }
        }
        Ok(())
    }
}

/// Returns the entries in `[start, end)` that the log holds. Stops after the entry with which their total size reaches `max_bytes`, so the
/// first entry is returned whatever its size.
pub(super) fn entries(shared: &WalShared, start: u64, end: u64, max_bytes: usize) -> Result<Vec<LogEntry>> {
    loop {
        let mut runs: Vec<EntryRun> = Vec::new();
        let mut cached = Vec::new();
        let mut bytes = 0;
        {
            let state = shared.lock();
            let range = start.max(state.log.first)..end.min(state.log.next());
            for index in range.clone() {
                if bytes >= max_bytes && index > range.start {
                    break;
                }
                // The cache holds the newest entries, so the entries that are read from disk come before them.
                if let Some(entry) = state.cache.get(index) {
                    bytes += entry.payload.len();
                    cached.push(entry.clone());
                    continue;
                }
                let location = state.locations.get(index).and_then(|(segment, location)| Some((state.segments.get(&segment)?, location)));
                let Some((segment, location)) = location else {
                    return Err(Error::Failed(format!("entry {index} of the log is neither in memory nor on disk")));
                };
                bytes += location.len as usize;
                match runs.last_mut() {
                    Some(run) if run.takes(segment, location) => run.locations.push(location),
                    _ => runs.push(EntryRun { segment: segment.clone(), first: index, locations: vec![location] }),
                }
            }
        }
        if runs.is_empty() {
            return Ok(cached);
        }
        let mut entries = Vec::with_capacity(runs.iter().map(|run| run.locations.len()).sum::<usize>() + cached.len());
        match runs.iter().try_for_each(|run| run.read(&*shared.disk, &mut entries).map_err(|error| (run, error))) {
            Ok(()) => {
                entries.append(&mut cached);
                return Ok(entries);
            }
            Err((failed, error)) => {
                // A purge may have recycled a file during the read: retry in that case. Sequence numbers are never reused, so a recycled
                // segment is no longer in the map.
                let state = shared.lock();
                if runs.iter().all(|run| state.segments.contains_key(&run.segment.sequence)) {
                    shared.report_damage(state, &failed.segment, &error);
                    return Err(error);
                }
            }
        }
    }
}
