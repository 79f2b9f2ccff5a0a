//! The *scrub*: verifies the segments (files) of a log that is in use, and gets rid of damaged ones. A segment holds consecutively numbered
//! *frames*, each of which was one durable write. The *current* segment is being written, and the *prepared* one is the empty file that
//! follows it.
//!
//! A damaged segment must go before the next start, which would fail on it. A running member can do without the segment: the vote is in
//! memory, and the entries are soon applied and stored in the state database. So the log moves on to a new segment, whose first record
//! repeats the vote and the log's bounds, and the damaged segment is [purged](Wal::first_within) early.

use std::path::Path;

use super::frame::{FRAME_HEADER_LEN, SEGMENT_HEADER_LEN, SegmentHeader, is_frame_intact, peek_frame};
use super::state::{Segment, WalState, WriteRequest};
use super::{MARK_BYTES, Wal};
use crate::error::{Error, Result};
use crate::storage::uncached;

/// The bytes that one step reads, unless a single frame is larger.
const STEP_BYTES: usize = 1 << 20;

/// The progress of a [scrub](Wal::scrub). The default is its beginning.
#[derive(Default)]
pub(crate) struct LogCursor {
    segment: u64,
    offset: u64,
    /// The sequence number of the next frame, if it is known.
    frame: Option<u64>,
    /// The last segment to verify. The log may grow faster than it is read.
    last_segment: Option<u64>,
    /// The bytes that were read so far.
    pub bytes: u64,
}

impl WalState {
    /// The segments that the next start would read.
    fn stored_segments(&self) -> impl DoubleEndedIterator<Item = &Segment> {
        self.segments.values().chain(&self.next)
    }

    /// The offset at which the durable frames of the current or the prepared segment end. `None` for an older, complete segment, whose end
    /// is not tracked.
    fn open_end(&self, segment: &Segment) -> Option<u64> {
        match segment.sequence.cmp(self.segments.last_key_value()?.0) {
            std::cmp::Ordering::Less => None,
            // The current segment. Its frames end before the free `room`, and before the bytes reserved for the *mark*, the trailer that
            // confirms the last frame as durable.
            std::cmp::Ordering::Equal => Some(segment.capacity.saturating_sub(MARK_BYTES + self.room)),
            // The prepared segment, which has only its header.
            std::cmp::Ordering::Greater => Some(SEGMENT_HEADER_LEN as u64),
        }
    }
}

impl Wal {
    /// Reads the next part of the log from the disk, and verifies it. Returns whether more remains. The log must be stored in a directory.
    ///
    /// # Errors
    /// `Corrupt`, after which the log [is damaged](Self::is_damaged); `Io`.
    pub(crate) fn scrub(&self, cursor: &mut LogCursor) -> Result<bool> {
        let (segment, end) = {
            let state = self.shared.lock();
            let last = *cursor.last_segment.get_or_insert_with(|| state.stored_segments().next_back().map_or(0, |last| last.sequence));
            let Some(segment) = state.stored_segments().find(|segment| (cursor.segment..=last).contains(&segment.sequence)) else {
                return Ok(false);
            };
            (segment.clone(), state.open_end(segment))
        };
        // If the cursor's segment was purged, or the scrub has just begun, start at the segment found. Its first frame number is unknown.
        if segment.sequence != cursor.segment {
            *cursor = LogCursor { segment: segment.sequence, offset: 0, frame: None, ..*cursor };
        }

        let Err(error) = cursor.verify(&self.shared.disk.path(&segment.name), &segment, end) else { return Ok(true) };
        let state = self.shared.lock();
        // The file may have been purged and recycled during the read, which is not damage. Each use of a file has its own random salt.
        if !state.stored_segments().any(|stored| stored.salt == segment.salt) {
            return Ok(true);
        }
        self.shared.report_damage(state, &segment, &error);
        Err(error)
    }

    /// Waits until another segment is found damaged. Returns at once if that has happened since the last call. Only one task may wait.
    pub(crate) async fn until_damaged(&self) {
        self.shared.damage_found.notified().await;
    }

    /// Whether the log still has a segment in which a read or a scrub has found damage.
    pub(crate) fn is_damaged(&self) -> bool {
        let state = self.shared.lock();
        // `damaged` is the newest damaged segment, and stays set after that segment is purged. So the damage is gone once the oldest
        // segment is newer. If `damaged` is `None`, the comparison is false.
        state.segments.first_key_value().is_some_and(|(oldest, _)| Some(*oldest) <= state.damaged)
    }

    /// Makes the writer switch to the prepared segment, if that segment or the current one is damaged. Does nothing while no segment is
    /// prepared, or no vote is stored.
    pub(crate) fn leave_damaged_segment(&self) {
        let mut state = self.shared.lock();
        // The writer switches segments only to write a frame, and checks for damage only if the frame has a vote. Saving the current vote
        // again thus makes the writer switch, and changes nothing else.
        let Some(request) = state.log.vote.clone().map(WriteRequest::Vote) else { return };
        if state.should_leave_segment() && self.admit_control(&state, &request).is_ok() {
            state.enqueue(request, None);
            self.shared.wake(state);
        }
    }
}

impl LogCursor {
    /// Verifies the next frames of a segment, and advances. `end` is the result of [`WalState::open_end`]. If it is `None`, the segment
    /// ends where its frames do; the number of the next segment's first frame then shows whether a frame is missing.
    fn verify(&mut self, path: &Path, segment: &Segment, end: Option<u64>) -> Result<()> {
        let damaged = |offset, what: &str| Err(Error::Corrupt { path: path.to_owned(), offset: Some(offset), what: what.into() });
        let mut rest = uncached::read(path, self.offset, STEP_BYTES)?;
        // If the first frame is larger than a step, read again to get all of it.
        if let Some((_, len)) = peek_frame(&rest, segment.salt).filter(|(_, len)| *len > STEP_BYTES) {
            rest = uncached::read(path, self.offset, len)?;
        }
        self.bytes += rest.len() as u64;

        let start = self.offset;
        if start == 0 {
            let is_whole = path.metadata().is_ok_and(|meta| meta.len() >= segment.capacity);
            if !is_whole || !SegmentHeader::decode(&rest).is_ok_and(|header| header.salt == segment.salt) {
                return damaged(0, "the segment's header or length is wrong");
            }
            rest = rest.slice(SEGMENT_HEADER_LEN..);
            self.offset = SEGMENT_HEADER_LEN as u64;
        }

        while end.is_none_or(|end| self.offset < end) {
            let frame = peek_frame(&rest, segment.salt);
            if self.offset > start && rest.len() < frame.map_or(FRAME_HEADER_LEN, |(_, len)| len) {
                // The bytes of this step end within a frame, so the next step reads that frame whole. This applies only if this step has
                // advanced (`offset > start`); otherwise the next step would read the same bytes.
                return Ok(());
            }
            let (sequence, len) = match frame {
                Some(frame) if is_frame_intact(&rest, segment.salt) => frame,
                // A complete segment has at least one frame, and ends at the first bytes that are not a frame header.
                None if end.is_none() && self.offset > SEGMENT_HEADER_LEN as u64 => break,
                _ => return damaged(self.offset, "a frame does not match its checksum"),
            };
            if self.frame.is_some_and(|expected| expected != sequence) {
                return damaged(self.offset, "the frame before this one is not readable");
            }
            self.frame = Some(sequence + 1);
            self.offset += len as u64;
            rest = rest.slice(len..);
        }

        // If this segment may still get more frames, the number of the next segment's first frame is unknown.
        let frame = if end.is_none() { self.frame } else { None };
        *self = LogCursor { segment: self.segment + 1, offset: 0, frame, ..*self };
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::FileExt;

    use super::super::{LogEntry, LogId, WalOptions};
    use super::*;

    fn scrub(wal: &Wal) -> Result<()> {
        let mut cursor = LogCursor::default();
        while wal.scrub(&mut cursor)? {}
        Ok(())
    }

    #[test]
    fn damage_to_any_frame_is_found() {
        let dir = tempfile::tempdir().unwrap();
        let (wal, _) = Wal::open(dir.path(), WalOptions::default()).unwrap();
        for (index, len) in (0..).zip([10, 600_000, 600_000, 2 * STEP_BYTES, 10]) {
            let (done, durable) = std::sync::mpsc::channel();
            let entry = LogEntry { id: LogId { term: 1, node: 0, index }, payload: vec![7; len].into() };
            wal.append(vec![entry], Box::new(move |result| done.send(result).unwrap())).unwrap();
            durable.recv().unwrap().unwrap();
        }
        wal.close().unwrap();
        scrub(&wal).unwrap();
        assert!(!wal.is_damaged());

        for index in 0..5 {
            let (sequence, location) = wal.shared.lock().locations.get(index).unwrap();
            let path = dir.path().join(super::super::state::segment_name(sequence));
            let file = std::fs::File::options().read(true).write(true).open(path).unwrap();
            // The segment's header, the bytes before the entry, and its last byte.
            for at in [20, location.offset - 1, location.offset + location.len - 1].map(u64::from) {
                let mut byte = [0];
                file.read_exact_at(&mut byte, at).unwrap();
                file.write_all_at(&[byte[0] ^ 1], at).unwrap();
                assert!(matches!(scrub(&wal), Err(Error::Corrupt { .. })), "entry {index}, byte {at}");
                file.write_all_at(&byte, at).unwrap();
            }
        }
        assert!(wal.is_damaged());
    }
}
