//! Verifies the integrity of sled's log before sled opens it.
//!
//! In the newest part of its log, sled treats the first message with a bad checksum as a torn write: it zeroes everything after it and
//! continues from there. That is correct after a power cut, but after a flipped bit or a single faulty read it destroys intact data.
//! Elsewhere in the log, sled drops the damaged pages and reuses their space. The whole log is therefore checked read-only before opening,
//! and if anything is suspect a [copy is retained](super::retained) until the state is verified.
//!
//! ```text
//! segment   20 bytes  crc32 of the rest, !(first log position), !(position known to be stable)   (i64, the top bit kept)
//!                  …  messages, one after the other
//! message          4  crc32 of body and header
//!                  1  kind: 1 to 11; 0 is no message
//!           1 to 9 x3  body length, segment number and page, in sled's variable-length integer encoding
//!                  …  body
//! ```
//!
//! # Suspect content
//! - A segment header that is not all zeros and does not match its checksum.
//! - In any segment but the newest: invalid bytes where a message should begin. Bytes are invalid if they are neither zeros nor a message
//!   of that segment.
//! - In the newest segment: invalid bytes that are followed by a valid message of that segment. Invalid bytes alone are not suspect there,
//!   because the log may end in the segment's former content as well as in zeros. Damage to the very last message is therefore
//!   indistinguishable from the end of the log. [`LogFindings::ambiguous_end`] reports this ambiguity, and [`LogFindings::damaged_end`] is
//!   set if the message's header is still recognizable.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::{io, thread};

use crate::error::{Error, Result};

/// The size of a segment header, and the maximum size of a message header. No message starts within `MESSAGE_HEADER_MAX` bytes of the
/// segment's end.
const SEGMENT_HEADER: usize = 20;
const MESSAGE_HEADER_MAX: usize = 32;

/// The message kind that terminates a segment early, and the highest valid message kind.
const KIND_CAP: u8 = 2;
const KIND_MAX: u8 = 11;

/// A log with at least this many segments is checked by two threads.
const PARALLEL_SEGMENTS: usize = if cfg!(test) { 3 } else { 16 };

/// The result of [`check_log`].
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct LogFindings {
    /// The first damaged location: its offset in the file, and a description.
    pub suspect: Option<(u64, &'static str)>,
    /// The log ends in bytes that are either a segment's former content or a damaged message.
    pub ambiguous_end: bool,
    /// The offset of the ambiguous bytes, if they start with a message header of this segment. In that case the message is damaged or torn.
    pub damaged_end: Option<u64>,
}

/// Checks the log in `path`, whose segments have `segment` bytes.
///
/// # Errors
/// `Io` if the file cannot be read.
pub(super) fn check_log(path: &Path, segment: usize) -> Result<LogFindings> {
    let fault = |err| Error::io("read", path, err);
    let file = File::open(path).map_err(fault)?;
    let len = file.metadata().map_err(fault)?.len();
    let offsets: Vec<u64> = (0..len).step_by(segment.max(1)).collect();
    let check = |offsets| check_segments(&file, offsets, segment);
    let segments = if offsets.len() < PARALLEL_SEGMENTS {
        check(&offsets)
    } else {
        let (first, second) = offsets.split_at(offsets.len() / 2);
        thread::scope(|threads| {
            let other = thread::Builder::new().name("quorate-check".into()).spawn_scoped(threads, || check(second))?;
            let first = check(first);
            let second = other.join().map_err(|_| io::Error::other("the thread checking the file panicked"))?;
            Ok([first?, second?].concat())
        })
    };
    let mut findings = LogFindings::default();
    let mut newest: Option<(i64, u64)> = None;
    // The places where a segment's messages end early. In the newest segment, that place is the end of the log.
    let mut ends: Vec<(i64, u64, usize)> = Vec::new();
    for (at, found) in offsets.iter().copied().zip(segments.map_err(fault)?) {
        match found {
            Segment::Unused => {}
            Segment::Damaged(what) => findings.suspect = findings.suspect.or(Some((at, what))),
            Segment::Used { position, early_end } => {
                newest = newest.max(Some((position, at)));
                ends.extend(early_end.map(|end| (position, at, end)));
            }
        }
    }
    let mut buffer = vec![0; segment];
    for (position, at, end) in ends {
        if newest != Some((position, at)) {
            findings.suspect.get_or_insert((at + end as u64, "a message does not match its checksum"));
            continue;
        }
        let bytes = read_segment(&file, at, &mut buffer).map_err(fault)?;
        if (end + 1..bytes.len()).any(|from| message(bytes, from, number(position, segment)).is_some()) {
            findings.suspect.get_or_insert((at + end as u64, "a message does not match its checksum, and valid messages follow it"));
        }
        findings.ambiguous_end = true;
        findings.damaged_end = unverified_message(bytes, end, number(position, segment)).map(|_| at + end as u64);
    }
    Ok(findings)
}

/// The result of checking one segment on its own.
#[derive(Clone, Copy)]
enum Segment {
    Unused,
    Damaged(&'static str),
    /// `early_end` is the offset of the first bytes that are neither a message nor zeros.
    Used {
        position: i64,
        early_end: Option<usize>,
    },
}

/// Checks the segments at these offsets.
fn check_segments(file: &File, offsets: &[u64], segment: usize) -> io::Result<Vec<Segment>> {
    let mut buffer = vec![0; segment];
    offsets.iter().map(|at| Ok(check_segment(read_segment(file, *at, &mut buffer)?, segment))).collect()
}

fn check_segment(bytes: &[u8], segment: usize) -> Segment {
    let head = bytes.get(..SEGMENT_HEADER).unwrap_or(bytes);
    let is_whole = head.len() == SEGMENT_HEADER;
    match segment_position(head) {
        Some(position) if is_whole => Segment::Used { position, early_end: walk(bytes, segment, number(position, segment)) },
        _ if head.iter().all(|byte| *byte == 0) => Segment::Unused,
        _ if is_whole => Segment::Damaged("a segment's header does not match its checksum"),
        _ => Segment::Damaged("a segment's header is truncated"),
    }
}

/// Checks the `bytes` of the segment at offset `at` of a log that is in use, and so has no torn write.
///
/// # Errors
/// `Corrupt` if the segment is suspect; `Io`.
pub(super) fn check_live_segment(path: &Path, at: u64, bytes: &[u8], segment: usize) -> Result<()> {
    let suspect =
        |offset: usize, what: &str| Err(Error::Corrupt { path: path.to_owned(), offset: Some(at + offset as u64), what: what.into() });
    let (position, end) = match check_segment(bytes, segment) {
        Segment::Damaged(what) => return suspect(0, what),
        Segment::Used { position, early_end: Some(end) } => (position, end),
        _ => return Ok(()),
    };

    // Only the newest segment may end in its former content.
    let number = number(position, segment);
    let has_more =
        unverified_message(bytes, end, number).is_some() || (end + 1..bytes.len()).any(|from| message(bytes, from, number).is_some());
    if has_more || newest_position(path, segment).map_err(|err| Error::io("read", path, err))? > Some(position) {
        return suspect(end, "a message does not match its checksum");
    }
    Ok(())
}

fn newest_position(path: &Path, segment: usize) -> io::Result<Option<i64>> {
    let file = File::open(path)?;
    let mut offsets = (0..file.metadata()?.len()).step_by(segment);
    offsets.try_fold(None, |newest, at| Ok(segment_position(read_segment(&file, at, &mut [0; SEGMENT_HEADER])?).max(newest)))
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

fn number(position: i64, segment: usize) -> u64 {
    position.unsigned_abs() / (segment.max(1) as u64)
}

/// The log position of a segment, from its header, or `None` if the header is damaged.
fn segment_position(head: &[u8]) -> Option<i64> {
    let (crc, rest) = head.split_first_chunk::<4>()?;
    if crc32fast::hash(rest) != !u32::from_le_bytes(*crc) {
        return None;
    }
    let position = i64::from_le_bytes(*rest.first_chunk::<8>()?) ^ i64::MAX;
    (position >= 0).then_some(position)
}

/// Walks over the messages. Returns the offset of the first bytes that are neither a message nor zeros.
fn walk(bytes: &[u8], segment: usize, number: u64) -> Option<usize> {
    let mut at = SEGMENT_HEADER;
    while at + MESSAGE_HEADER_MAX <= segment {
        match message(bytes, at, number) {
            Some((KIND_CAP, _)) => return None,
            Some((_, end)) => at = end,
            None => {
                // When sled truncates its log on open, it leaves the segment's last byte unchanged.
                let rest = bytes.get(at..).unwrap_or_default();
                let rest = if bytes.len() == segment { rest.split_last().map_or(rest, |(_, rest)| rest) } else { rest };
                return rest.iter().any(|byte| *byte != 0).then_some(at);
            }
        }
    }
    None
}

/// The intact message at `at`, if there is one: its kind and its end.
fn message(bytes: &[u8], at: usize, number: u64) -> Option<(u8, usize)> {
    unverified_message(bytes, at, number).and_then(|(kind, end, is_intact)| is_intact.then_some((kind, end)))
}

/// The message at `at`, if its header is plausible: its kind, its end, and whether it matches its checksum.
fn unverified_message(bytes: &[u8], at: usize, number: u64) -> Option<(u8, usize, bool)> {
    let head = bytes.get(at..)?;
    let (crc, rest) = head.split_first_chunk::<4>()?;
    let (&kind, rest) = rest.split_first()?;
    if kind == 0 || kind > KIND_MAX {
        return None;
    }
    let (len, rest) = integer(rest)?;
    let (found, rest) = integer(rest)?;
    if found != number {
        return None;
    }
    let (_, body) = integer(rest)?;
    let body = body.get(..usize::try_from(len).ok()?)?;
    let head_len = head.len() - integer(rest)?.1.len();
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(body);
    hasher.update(head.get(4..head_len)?);
    Some((kind, at + head_len + body.len(), hasher.finalize() == !u32::from_le_bytes(*crc)))
}

/// Decodes an integer as sled writes it. Returns the integer and the remaining bytes.
fn integer(bytes: &[u8]) -> Option<(u64, &[u8])> {
    let (&first, rest) = bytes.split_first()?;
    let more = match first {
        0..=240 => 0,
        241..=248 => 1,
        249 => 2,
        250.. => usize::from(first) - 247,
    };
    let (digits, rest) = rest.split_at_checked(more)?;
    let little = digits.iter().rev().fold(0, |value, digit| value << 8 | u64::from(*digit));
    let big = digits.iter().fold(0, |value, digit| value << 8 | u64::from(*digit));
    let value = match first {
        0..=240 => u64::from(first),
        241..=248 => 240 + ((u64::from(first) - 241) << 8) + big,
        249 => 2288 + big,
        250.. => little,
    };
    Some((value, rest))
}

/// Checks that any input can be processed, and that all reported offsets lie within the input. Checksums that begin with an even byte are
/// corrected first, because a fuzzer rarely guesses a valid checksum.
#[cfg(fuzzing)]
pub(crate) fn fuzz(input: &[u8]) {
    const SEGMENT: usize = 128;
    let correct = |crc: &mut [u8], of: &[u8]| {
        if crc[0] % 2 == 0 {
            crc[..4].copy_from_slice(&(!crc32fast::hash(of)).to_le_bytes());
        }
    };
    let mut log = input.to_vec();
    for segment in log.chunks_mut(SEGMENT).filter(|segment| segment.len() >= SEGMENT_HEADER) {
        let position = i64::from(segment[4] % 4) * SEGMENT as i64;
        segment[4..12].copy_from_slice(&(position ^ i64::MAX).to_le_bytes());
        let (crc, head) = segment[..SEGMENT_HEADER].split_at_mut(4);
        correct(crc, head);
        let mut at = SEGMENT_HEADER;
        while let Some((_, end, _)) = unverified_message(segment, at, number(position, SEGMENT)) {
            let body = end - integer(&segment[at + 5..]).expect("the body's length").0 as usize;
            let summed = [&segment[body..end], &segment[at + 4..body]].concat();
            correct(&mut segment[at..], &summed);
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
            while let Some((_, end)) = message(segment, at, number(position, SEGMENT)) {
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
            assert_eq!(integer(bytes), Some((value, &[][..])), "{bytes:?}");
            assert_eq!(integer(&bytes[..bytes.len() - 1]), None);
        }
    }
}
