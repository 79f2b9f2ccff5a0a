//! Verifies the integrity of sled's log before sled opens it.
//!
//! In the newest part of its log, sled treats the first message with a bad checksum as a torn write: it zeroes everything after it and
//! continues from there. That is correct after a power cut, but after a flipped bit or a single faulty read it destroys intact data.
//! Elsewhere in the log, sled drops the damaged pages and reuses their space. The whole log is therefore checked read-only before opening,
//! and if anything is suspect a [copy is retained](super::retained) until the state is verified.
//!
//! The log is one file, divided into *segments* of equal size. A segment has a header, followed by messages. Its *log position* orders it
//! in the log, and is unrelated to its offset in the file, because sled reuses segments.
//!
//! ```text
//!                  bytes
//! segment header       4  crc32 of the rest of the header
//!                      8  the segment's log position: an i64 with all bits but the sign inverted
//!                      8  a log position that is known to be stable, in the same encoding
//! message              4  crc32 of body and header
//!                      1  kind: 1 to 11; 0 is no message
//!            1 to 9 each  body length, segment number and page, in sled's variable-length integer encoding
//!                      …  body
//! ```
//!
//! # Suspect content
//! - A segment header that is not all zeros and does not match its checksum.
//! - In any segment but the newest: invalid bytes where a message should begin. Bytes are invalid if they are neither zeros nor a message
//!   of that segment.
//! - In the newest segment: invalid bytes that are followed by a valid message of that segment. Invalid bytes alone are not suspect there:
//!   sled reuses segments without clearing them, so the last message may be followed by old content. Damage to the very last message is
//!   therefore indistinguishable from the end of the log. [`LogFindings::ambiguous_end`] reports this ambiguity, and
//!   [`LogFindings::damaged_end`] is set if the message's header is still recognizable.
//!
//! # Invariants
//! - The log is never modified.
//! - No file content causes a panic, and every reported offset lies within the file.

use std::collections::BTreeMap;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::{io, thread};

use crate::error::{Error, Result};

/// The size of a segment header, in bytes.
const SEGMENT_HEADER: usize = 20;

/// The maximum size of a message header. No message starts within this many bytes of the segment's end.
const MESSAGE_HEADER_MAX: usize = 32;

/// The size of the checksum at the start of a segment or message. sled stores it inverted.
const CRC_BYTES: usize = 4;

/// The kind byte of zeroed space, which holds no message.
const KIND_NONE: u8 = 0;
/// The message kind that terminates a segment early.
const KIND_CAP: u8 = 2;
/// The highest valid message kind.
const KIND_MAX: u8 = 11;

/// A log with at least this many segments is checked by two threads.
const PARALLEL_SEGMENTS: usize = if cfg!(test) { 3 } else { 16 };

/// The result of [`check_log`].
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct LogFindings {
    /// The first damaged location: its offset in the file, and a description.
    pub suspect: Option<(u64, &'static str)>,
    /// The messages of the newest segment are followed by invalid bytes: either the segment's former content or a damaged message.
    /// `suspect` is set too if a valid message follows those bytes.
    pub ambiguous_end: bool,
    /// The offset of the ambiguous bytes, if they start with a message header of this segment. In that case the message is damaged or torn.
    pub damaged_end: Option<u64>,
    /// A cleared segment, one whose header is all zeros, precedes a used one in the file. sled clears segments only after it has written a
    /// [summary](super::summary), so a log with such a gap must have one. Without it, sled may take the log for empty.
    pub has_gap: bool,
}

impl LogFindings {
    /// Records a damaged location, unless one is already recorded.
    fn report(&mut self, offset: u64, what: &'static str) {
        self.suspect.get_or_insert((offset, what));
    }
}

/// Checks the log in `path`, whose segments have `segment_bytes` bytes.
///
/// # Errors
/// `Io` if the file cannot be read.
pub(super) fn check_log(path: &Path, segment_bytes: usize) -> Result<LogFindings> {
    File::open(path).and_then(|file| check_file(&file, segment_bytes)).map_err(|err| Error::io("read", path, err))
}

/// Works in two steps. The first checks each segment on its own, and finds the newest. The second examines the segments that *end early*:
/// their messages are followed by invalid bytes. That is normal only in the newest segment.
fn check_file(file: &File, segment_bytes: usize) -> io::Result<LogFindings> {
    let offsets: Vec<u64> = (0..file.metadata()?.len()).step_by(segment_bytes.max(1)).collect();
    let segments = if offsets.len() < PARALLEL_SEGMENTS {
        check_segments(file, &offsets, segment_bytes)?
    } else {
        check_segments_in_parallel(file, &offsets, segment_bytes)?
    };

    // sled reuses segments, so the newest is the one with the highest log position, wherever it is in the file.
    let mut findings = LogFindings::default();
    let mut newest: Option<(i64, u64)> = None;
    let mut early_ends: Vec<EarlyEnd> = Vec::new();
    let mut has_cleared = false;
    for (segment_offset, segment) in offsets.into_iter().zip(segments) {
        match segment {
            Segment::Unused => has_cleared = true,
            Segment::Damaged(what) => findings.report(segment_offset, what),
            Segment::Used { position, early_end } => {
                findings.has_gap = has_cleared;
                newest = newest.max(Some((position, segment_offset)));
                early_ends.extend(early_end.map(|offset| EarlyEnd { position, segment_offset, offset }));
            }
        }
    }

    for end in &early_ends {
        if newest == Some((end.position, end.segment_offset)) {
            check_log_end(file, end, segment_bytes, &mut findings)?;
        } else {
            findings.report(end.file_offset(), "a message does not match its checksum");
        }
    }
    Ok(findings)
}

/// Examines the invalid bytes in the newest segment, which may be either damage or the end of the log.
fn check_log_end(file: &File, end: &EarlyEnd, segment_bytes: usize, findings: &mut LogFindings) -> io::Result<()> {
    let mut buffer = vec![0; segment_bytes];
    let bytes = read_segment(file, end.segment_offset, &mut buffer)?;
    let number = segment_number(end.position, segment_bytes);

    if has_message_after(bytes, end.offset, number) {
        findings.report(end.file_offset(), "a message does not match its checksum, and valid messages follow it");
    }
    findings.ambiguous_end = true;
    // `parse_message` also accepts a message with a wrong checksum, so it tells whether the header is still recognizable.
    findings.damaged_end = parse_message(bytes, end.offset, number).map(|_| end.file_offset());
    Ok(())
}

/// The place where a segment's messages are followed by invalid bytes.
struct EarlyEnd {
    /// The segment's log position.
    position: i64,
    /// The segment's offset in the file.
    segment_offset: u64,
    /// The offset of the invalid bytes in the segment.
    offset: usize,
}

impl EarlyEnd {
    fn file_offset(&self) -> u64 {
        self.segment_offset + self.offset as u64
    }
}

/// The result of checking one segment on its own.
#[derive(Clone, Copy)]
enum Segment {
    /// The header is all zeros: the segment was cleared, or never written.
    Unused,
    Damaged(&'static str),
    /// `early_end` is the offset of the first bytes that are neither a message nor zeros.
    Used {
        position: i64,
        early_end: Option<usize>,
    },
}

/// Checks the segments at these offsets.
fn check_segments(file: &File, offsets: &[u64], segment_bytes: usize) -> io::Result<Vec<Segment>> {
    let mut buffer = vec![0; segment_bytes];
    offsets.iter().map(|at| Ok(check_segment(read_segment(file, *at, &mut buffer)?, segment_bytes))).collect()
}

/// Like [`check_segments`], but checks the second half on another thread.
fn check_segments_in_parallel(file: &File, offsets: &[u64], segment_bytes: usize) -> io::Result<Vec<Segment>> {
    let (first_half, second_half) = offsets.split_at(offsets.len() / 2);
    thread::scope(|scope| {
        let worker = crate::runtime::threads::spawn_scoped(scope, "quorate-check", || check_segments(file, second_half, segment_bytes))?;

        let first = check_segments(file, first_half, segment_bytes);
        let second = worker.join().map_err(|_| io::Error::other("the thread checking the file panicked"))?;
        Ok([first?, second?].concat())
    })
}

/// Checks one segment. `bytes` is shorter than `segment_bytes` if the file ends within the segment.
fn check_segment(bytes: &[u8], segment_bytes: usize) -> Segment {
    let header = bytes.get(..SEGMENT_HEADER).unwrap_or(bytes);
    let is_complete = header.len() == SEGMENT_HEADER;
    match segment_position(header) {
        Some(position) if is_complete => {
            Segment::Used { position, early_end: find_early_end(bytes, segment_bytes, segment_number(position, segment_bytes)) }
        }
        _ if header.iter().all(|byte| *byte == 0) => Segment::Unused,
        _ if is_complete => Segment::Damaged("a segment's header does not match its checksum"),
        _ => Segment::Damaged("a segment's header is truncated"),
    }
}

/// Checks one segment of a log that is in use, and so has no torn write. `bytes` is the segment's content, and `at` its offset in the file.
///
/// # Errors
/// `Corrupt` if the segment is suspect; `Io`.
pub(super) fn check_live_segment(path: &Path, at: u64, bytes: &[u8], segment_bytes: usize) -> Result<()> {
    let suspect =
        |offset: usize, what: &str| Err(Error::Corrupt { path: path.to_owned(), offset: Some(at + offset as u64), what: what.into() });
    let (position, end) = match check_segment(bytes, segment_bytes) {
        Segment::Damaged(what) => return suspect(0, what),
        Segment::Used { position, early_end: Some(end) } => (position, end),
        _ => return Ok(()),
    };

    // Invalid bytes are harmless only if they are old content at the end of the newest segment. They are damage if they begin with a
    // message header of this segment, if an intact message follows them, or if a newer segment exists.
    let number = segment_number(position, segment_bytes);
    let is_damaged = parse_message(bytes, end, number).is_some() || has_message_after(bytes, end, number);
    if is_damaged || newest_position(path, segment_bytes).map_err(|err| Error::io("read", path, err))? > Some(position) {
        return suspect(end, "a message does not match its checksum");
    }
    Ok(())
}

/// Whether the log, which must be intact, contradicts a [summary](super::summary). The summary says that the log once ended at `end`, and
/// lists `messages` by log position and page. Two histories of a log differ at their ends, so only the newest segment that starts
/// before `end` is compared.
///
/// # Errors
/// `Io` if the file cannot be read.
pub(super) fn contradicts(path: &Path, segment_bytes: usize, end: i64, messages: &[(i64, u64)]) -> Result<bool> {
    let read_error = |err| Error::io("read", path, err);
    let file = File::open(path).map_err(read_error)?;
    let segments = segments_by_position(&file, segment_bytes).map_err(read_error)?;
    let Some((&start, &offset)) = segments.range(..end).next_back() else { return Ok(false) };
    let is_newest = segments.keys().next_back() == Some(&start);

    let mut buffer = vec![0; segment_bytes];
    let bytes = read_segment(&file, offset, &mut buffer).map_err(read_error)?;
    let number = segment_number(start, segment_bytes);
    let mut pages = BTreeMap::new();
    let mut at = SEGMENT_HEADER;
    while let Some(message) = intact_message(bytes, at, number) {
        pages.insert(at as i64, message.page);
        at = message.end;
    }

    // The log cannot have ended inside a message, or beyond its last one. Only the newest segment proves the latter, because an older one
    // may be partly reused, and its successor may be gone. A message with a wrong checksum does not prove it either. If a segment is nearly
    // full, sled rounds the end up to the boundary.
    let within = end - start;
    let is_wrong_end = if within < at as i64 {
        !pages.contains_key(&within)
    } else if within < segment_bytes as i64 {
        is_newest && within > at as i64 && parse_message(bytes, at, number).is_none()
    } else {
        is_newest && within > segment_bytes as i64
    };

    // Messages often have equal sizes, so the end of another history may well be the end of a message in this one.
    let mut compared = messages.iter().filter(|(position, _)| *position >= start && position - start < at as i64);
    Ok(is_wrong_end || compared.any(|(position, page)| pages.get(&(position - start)) != Some(page)))
}

/// The highest log position in any intact segment header.
fn newest_position(path: &Path, segment_bytes: usize) -> io::Result<Option<i64>> {
    Ok(segments_by_position(&File::open(path)?, segment_bytes)?.into_keys().next_back())
}

/// The file offset of each segment with an intact header, by its log position.
fn segments_by_position(file: &File, segment_bytes: usize) -> io::Result<BTreeMap<i64, u64>> {
    let mut buffer = [0; SEGMENT_HEADER];
    let mut segments = BTreeMap::new();
    for offset in (0..file.metadata()?.len()).step_by(segment_bytes) {
        segments.extend(segment_position(read_segment(file, offset, &mut buffer)?).map(|position| (position, offset)));
    }
    Ok(segments)
}

/// Reads a segment, or as much of it as the file holds.
fn read_segment<'a>(file: &File, at: u64, buffer: &'a mut [u8]) -> io::Result<&'a [u8]> {
    let mut filled = 0;
    while let Some(rest) = buffer.get_mut(filled..).filter(|rest| !rest.is_empty()) {
        match file.read_at(rest, at + filled as u64) {
            Ok(0) => break,
            Ok(read) => filled += read,
            Err(err) if err.kind() == io::ErrorKind::Interrupted => {}
            Err(err) => return Err(err),
        }
    }
    Ok(buffer.get(..filled).unwrap_or_default())
}

/// The number that each message of the segment at `position` carries. Messages left from the segment's former use carry another.
fn segment_number(position: i64, segment_bytes: usize) -> u64 {
    position.unsigned_abs() / (segment_bytes.max(1) as u64)
}

/// The log position of a segment, from its header, or `None` if the header is damaged.
fn segment_position(header: &[u8]) -> Option<i64> {
    let (crc, rest) = header.split_first_chunk::<CRC_BYTES>()?;
    if crc32fast::hash(rest) != !u32::from_le_bytes(*crc) {
        return None;
    }

    // All bits but the sign are stored inverted.
    let position = i64::from_le_bytes(*rest.first_chunk::<8>()?) ^ i64::MAX;
    (position >= 0).then_some(position)
}

/// Walks over the messages, which must carry the segment `number`. Returns the offset of the first bytes that are neither a message nor
/// zeros, or `None` if there are no such bytes.
fn find_early_end(bytes: &[u8], segment_bytes: usize, number: u64) -> Option<usize> {
    let mut at = SEGMENT_HEADER;
    while at + MESSAGE_HEADER_MAX <= segment_bytes {
        match intact_message(bytes, at, number) {
            Some(Message { kind: KIND_CAP, .. }) => return None,
            Some(message) => at = message.end,
            None => {
                // When sled truncates its log on open, it zeroes the rest of the segment except for the last byte, so ignore that byte.
                let rest = bytes.get(at..).unwrap_or_default();
                let rest = if bytes.len() == segment_bytes { rest.split_last().map_or(rest, |(_, rest)| rest) } else { rest };
                return rest.iter().any(|byte| *byte != 0).then_some(at);
            }
        }
    }
    None
}

/// A message with a plausible header.
struct Message {
    kind: u8,
    page: u64,
    /// The offset in the segment just past the message's body.
    end: usize,
    /// Whether the message matches its checksum.
    is_intact: bool,
}

/// Whether an intact message starts anywhere after `at`. Every offset is tried, because a damaged message's length is unreliable.
fn has_message_after(bytes: &[u8], at: usize, number: u64) -> bool {
    (at + 1..bytes.len()).any(|start| intact_message(bytes, start, number).is_some())
}

/// The message at `at`, if there is one and it matches its checksum.
fn intact_message(bytes: &[u8], at: usize, number: u64) -> Option<Message> {
    parse_message(bytes, at, number).filter(|message| message.is_intact)
}

/// The message at `at`, if it has a valid kind, belongs to segment `number`, and fits in `bytes`.
fn parse_message(bytes: &[u8], at: usize, number: u64) -> Option<Message> {
    let input = bytes.get(at..)?;
    let (crc, rest) = input.split_first_chunk::<CRC_BYTES>()?;
    let (&kind, rest) = rest.split_first()?;
    if kind == KIND_NONE || kind > KIND_MAX {
        return None;
    }

    let (body_len, rest) = decode_varint(rest)?;
    let (stored_number, rest) = decode_varint(rest)?;
    if stored_number != number {
        return None;
    }

    let (page, rest) = decode_varint(rest)?;
    let header_len = input.len() - rest.len();
    let body = rest.get(..usize::try_from(body_len).ok()?)?;

    // The checksum covers the body first, then the header.
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(body);
    hasher.update(input.get(CRC_BYTES..header_len)?);
    let is_intact = hasher.finalize() == !u32::from_le_bytes(*crc);
    Some(Message { kind, page, end: at + header_len + body.len(), is_intact })
}

/// Decodes one of sled's variable-length integers, whose first byte selects the form. Returns the integer and the remaining bytes.
pub(super) fn decode_varint(bytes: &[u8]) -> Option<(u64, &[u8])> {
    // The two- and three-byte forms store the difference from these values.
    const TWO_BYTE_BASE: u64 = 240;
    const THREE_BYTE_BASE: u64 = 2288;

    let (&first, rest) = bytes.split_first()?;
    match first {
        // The byte is the value.
        0..=240 => Some((u64::from(first), rest)),
        // The byte holds the high bits, and the low byte follows.
        241..=248 => {
            let (&low, rest) = rest.split_first()?;
            Some((TWO_BYTE_BASE + u64::from(u16::from_be_bytes([first - 241, low])), rest))
        }
        // Two big-endian bytes follow.
        249 => {
            let (digits, rest) = rest.split_first_chunk::<2>()?;
            Some((THREE_BYTE_BASE + u64::from(u16::from_be_bytes(*digits)), rest))
        }
        // Three to eight little-endian bytes follow.
        250.. => {
            let (digits, rest) = rest.split_at_checked(3 + usize::from(first - 250))?;
            Some((digits.iter().rev().fold(0_u64, |value, digit| (value << 8) | u64::from(*digit)), rest))
        }
    }
}

/// Checks that any input can be processed, and that all reported offsets lie within the input. Checksums that begin with an even byte are
/// corrected first, because a fuzzer rarely guesses a valid checksum.
#[cfg(fuzzing)]
pub(crate) fn fuzz(input: &[u8]) {
    const SEGMENT: usize = 128;
    let correct = |crc: &mut [u8], covered: &[u8]| {
        if crc[0] % 2 == 0 {
            crc[..CRC_BYTES].copy_from_slice(&(!crc32fast::hash(covered)).to_le_bytes());
        }
    };

    let mut log = input.to_vec();
    for segment in log.chunks_mut(SEGMENT).filter(|segment| segment.len() >= SEGMENT_HEADER) {
        let position = i64::from(segment[4] % 4) * SEGMENT as i64;
        segment[4..12].copy_from_slice(&(position ^ i64::MAX).to_le_bytes());
        let (crc, header) = segment[..SEGMENT_HEADER].split_at_mut(CRC_BYTES);
        correct(crc, header);

        let mut at = SEGMENT_HEADER;
        while let Some(Message { end, .. }) = parse_message(segment, at, segment_number(position, SEGMENT)) {
            let body = end - decode_varint(&segment[at + CRC_BYTES + 1..]).expect("the body's length").0 as usize;
            let covered = [&segment[body..end], &segment[at + CRC_BYTES..body]].concat();
            correct(&mut segment[at..], &covered);
            at = end;
        }
    }

    let file = tempfile::NamedTempFile::new().expect("a temporary file");
    file.as_file().write_all_at(&log, 0).expect("write the log");
    let findings = check_log(file.path(), SEGMENT).expect("read the log");
    assert!(findings.suspect.map(|(at, _)| at).into_iter().chain(findings.damaged_end).all(|at| at < log.len() as u64));
}

#[cfg(test)]
mod tests {
    use std::ops::Range;

    use super::*;

    const SEGMENT: usize = 8 * 1024;

    /// A closed log that has gone through many segments, some of them reused. Its size depends on the timing of sled's threads, but is at
    /// least the 16 KB or so that the values need.
    fn log(dir: &Path) -> Vec<u8> {
        let db = ::sled::Config::new().path(dir).segment_size(SEGMENT).flush_every_ms(None).open().unwrap();
        for round in 0..15_u32 {
            for key in 0..200_u32 {
                db.insert(key.to_be_bytes(), vec![round as u8 ^ key as u8; 3 + (key as usize * 37 + round as usize) % 150]).unwrap();
            }
            db.flush().unwrap();
        }
        drop(db);
        std::fs::read(dir.join("db")).unwrap()
    }

    fn check_bytes(dir: &Path, bytes: &[u8]) -> LogFindings {
        let path = dir.join("copy");
        std::fs::write(&path, bytes).unwrap();
        check_log(&path, SEGMENT).unwrap()
    }

    #[test]
    fn intact_log_is_not_suspect() {
        let dir = tempfile::tempdir().unwrap();
        let bytes = log(dir.path());
        assert!(bytes.len() > 2 * SEGMENT, "{}", bytes.len());
        assert_eq!(check_bytes(dir.path(), &bytes).suspect, None);

        // A log that sled has modified by opening it is not suspect either.
        for _ in 0..3 {
            // sled releases its file a moment after it was dropped.
            let open = || ::sled::Config::new().path(dir.path()).segment_size(SEGMENT).flush_every_ms(None).open();
            let opened = (0..6000).find_map(|_| open().inspect_err(|_| std::thread::sleep(std::time::Duration::from_millis(10))).ok());
            drop(opened.unwrap());
            assert_eq!(check_log(&dir.path().join("db"), SEGMENT).unwrap().suspect, None);
        }
        assert_eq!(check_bytes(dir.path(), &[]), LogFindings::default());
    }

    /// The byte ranges of a log's segment headers and messages, ordered by log position. The rest of the file consists of freed segments
    /// and of the space after each segment's last message; its size depends on the timing of sled's threads.
    fn used_ranges(log: &[u8]) -> Vec<Range<usize>> {
        let mut ranges = Vec::new();
        for (start, segment) in (0..).step_by(SEGMENT).zip(log.chunks(SEGMENT)) {
            let Some(position) = segment.get(..SEGMENT_HEADER).and_then(segment_position) else { continue };
            ranges.push((position, start..start + SEGMENT_HEADER));
            let mut at = SEGMENT_HEADER;
            while let Some(Message { end, .. }) = intact_message(segment, at, segment_number(position, SEGMENT)) {
                ranges.push((position, start + at..start + end));
                at = end;
            }
        }
        ranges.sort_by_key(|(position, range)| (*position, range.start));
        ranges.into_iter().map(|(_, range)| range).collect()
    }

    #[test]
    fn detects_flipped_bit() {
        let dir = tempfile::tempdir().unwrap();
        let bytes = log(dir.path());
        let used = used_ranges(&bytes);
        assert!(used.iter().map(Range::len).sum::<usize>() > 2 * SEGMENT, "{used:?}");

        let (last, earlier) = used.split_last().unwrap();
        for at in (0..bytes.len()).step_by(59) {
            let mut bytes = bytes.clone();
            bytes[at] ^= 1 << (at % 8);
            let findings = check_bytes(dir.path(), &bytes);
            match findings.suspect {
                Some((offset, _)) => assert!(offset <= at as u64 && at as u64 - offset < SEGMENT as u64, "{at}: {findings:?}"),
                // Damage to the very last message looks like the end of the log.
                None if last.contains(&at) => assert!(findings.ambiguous_end, "{at}: {findings:?}"),
                None => assert!(!earlier.iter().any(|range| range.contains(&at)), "{at} is in use: {findings:?}"),
            }
        }
    }

    #[test]
    fn detects_damaged_last_message() {
        let dir = tempfile::tempdir().unwrap();
        let db = ::sled::Config::new().path(dir.path()).segment_size(SEGMENT).flush_every_ms(None).open().unwrap();
        db.insert("key", "the last value").unwrap();
        db.flush().unwrap();
        let mut bytes = std::fs::read(dir.path().join("db")).unwrap();
        assert_eq!(check_bytes(dir.path(), &bytes), LogFindings::default());

        let at = bytes.windows(4).rposition(|window| window == b"last").unwrap();
        bytes[at] ^= 1;
        assert!(check_bytes(dir.path(), &bytes).damaged_end.is_some_and(|offset| offset < at as u64));
    }

    #[test]
    fn decodes_sled_integers() {
        for (bytes, value) in [
            (&[0][..], 0),
            (&[240], 240),
            (&[241, 0], 240),
            (&[248, 255], 2287),
            (&[249, 0, 0], 2288),
            (&[249, 255, 255], 67_823),
            (&[250, 1, 2, 3], 0x03_02_01),
            (&[255, 1, 0, 0, 0, 0, 0, 0, 0x80], 0x8000_0000_0000_0001),
        ] {
            assert_eq!(decode_varint(bytes), Some((value, &[][..])), "{bytes:?}");
            assert_eq!(decode_varint(&bytes[..bytes.len() - 1]), None);
        }
    }

    #[test]
    fn old_content_is_harmless_only_at_the_end_of_a_live_log() {
        let header = |number: i64| {
            let fields = [((number * SEGMENT as i64) ^ i64::MAX).to_le_bytes(), [0; 8]].concat();
            [&(!crc32fast::hash(&fields)).to_le_bytes()[..], &fields[..]].concat()
        };
        let message = |number: u8| {
            let fields = [1, 4, number, 0];
            let crc = !crc32fast::hash(&[*b"body", fields].concat());
            [crc.to_le_bytes(), fields, *b"body"].concat()
        };
        let intact = [header(1), message(1)].concat();
        let mut flipped = message(1);
        *flipped.last_mut().unwrap() ^= 1;

        let file = tempfile::NamedTempFile::new().unwrap();
        for (case, tail, next_segment, is_damaged) in [
            ("old content", message(0), header(0), false),
            ("old content before a newer segment", message(0), header(2), true),
            ("a flipped bit", flipped, header(0), true),
            ("invalid bytes before a message", [vec![0xff; 9], message(1)].concat(), header(0), true),
        ] {
            let mut segment = [intact.clone(), tail].concat();
            segment.resize(SEGMENT, 0);
            std::fs::write(&file, [segment.clone(), next_segment].concat()).unwrap();
            let found = match check_live_segment(file.path(), 0, &segment, SEGMENT) {
                Ok(()) => None,
                Err(Error::Corrupt { offset: Some(offset), .. }) => Some(offset),
                Err(error) => panic!("{case}: {error}"),
            };
            assert_eq!(found, is_damaged.then_some(intact.len() as u64), "{case}");
        }

        let error = check_live_segment(file.path(), 0, &intact[..10], SEGMENT).unwrap_err();
        assert!(error.to_string().contains("header is truncated"), "{error}");
    }
}
