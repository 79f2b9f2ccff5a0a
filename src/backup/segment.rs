//! Encodes and decodes a *segment* of a continuous backup: consecutive committed entries of the Raft log, in one object of the backup
//! store. This module does no I/O.
//!
//! # Layout
//! All numbers are little-endian.
//!
//! ```text
//! offset  bytes  field
//!      0      8  magic: 89 'Q' 'S' 'H' 'I' 'P' 0d 0a
//!      8      4  format, u32: 1
//!     12      8  cluster id, u64
//!     20      8  timeline id, u64
//!     28      8  index of the first entry, u64
//!     36      8  a lower bound of the revision after the last entry, i64
//!     44      8  created at, u64: seconds since 1970
//!     52      4  fingerprint of the entry before the first, u32; 0 if it is unknown
//!     56      …  one or more entries: term u64, length u32, payload as in the Raft log
//!      …      4  crc32c of everything before it
//! ```
//!
//! The object's name repeats the segment's [`Span`], so that a listing suffices to plan a restore.

use std::path::Path;

use bytes::{Buf, BufMut, Bytes};

use crate::error::{Error, Result};
use crate::storage::wal::{LogEntry, LogId};
use crate::util::checksum::{crc32c, crc32c_append};

const MAGIC: &[u8] = b"\x89QSHIP\r\n";
const FORMAT: u32 = 1;
const HEADER_BYTES: usize = 56;
const ENTRY_HEAD_BYTES: usize = 12;

/// The ids of a cluster and of its [timeline](super#timelines).
pub(super) type TimelineKey = (u64, u64);

/// A segment's place in its timeline.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Span {
    /// The log indexes of the first and the last entry.
    pub first: u64,
    pub last: u64,
    /// The term of the last entry.
    pub term: u64,
    /// A lower bound of the revision after the last entry. The exact one is known only by applying the entries.
    pub revision: i64,
}

impl Span {
    pub fn name(&self) -> String {
        format!("{:016}-{:016}-t{}-r{}.log", self.first, self.last, self.term, self.revision)
    }

    pub fn parse(name: &str) -> Option<Span> {
        let (first, rest) = name.strip_suffix(".log")?.split_once('-')?;
        let (last, rest) = rest.split_once("-t")?;
        let (term, revision) = rest.split_once("-r")?;
        let span =
            Span { first: first.parse().ok()?, last: last.parse().ok()?, term: term.parse().ok()?, revision: revision.parse().ok()? };
        (span.name() == name && 0 < span.first && span.first <= span.last && span.last < u64::MAX).then_some(span)
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Segment {
    pub timeline: TimelineKey,
    /// As in [`Span`].
    pub revision: i64,
    pub created_unix_s: u64,
    /// The [`fingerprint`] of the entry before the first.
    pub previous: Option<u32>,
    /// Never empty.
    pub entries: Vec<LogEntry>,
}

/// A checksum that distinguishes different entries at the same index; never 0. The term is not enough: if the directory of a single-member
/// cluster is copied or rolled back, the member writes other entries with the same terms and indexes.
pub(super) fn fingerprint(entry: &LogEntry) -> u32 {
    crc32c_append(crc32c(&entry.id.term.to_le_bytes()), &entry.payload).max(1)
}

impl Segment {
    pub fn span(&self) -> Span {
        let [first, last] = [self.entries.first(), self.entries.last()].map(|entry| entry.map(|entry| entry.id).unwrap_or_default());
        Span { first: first.index, last: last.index, term: last.term, revision: self.revision }
    }

    /// The fingerprint of the entry at `index`. It is known for this segment's entries and, if `previous` is set, for the entry before
    /// them.
    pub fn fingerprint_at(&self, index: u64) -> Option<u32> {
        // Count from the entry before the first: 0 is that entry, and 1 is `entries[0]`.
        match index.checked_add(1)?.checked_sub(self.span().first)? {
            0 => self.previous,
            count => self.entries.get(usize::try_from(count - 1).ok()?).map(fingerprint),
        }
    }

    pub fn encode(&self) -> Vec<u8> {
        let entry_bytes: usize = self.entries.iter().map(|entry| ENTRY_HEAD_BYTES + entry.payload.len()).sum();
        let mut out = Vec::with_capacity(HEADER_BYTES + entry_bytes + size_of::<u32>());
        out.put_slice(MAGIC);
        out.put_u32_le(FORMAT);
        out.put_u64_le(self.timeline.0);
        out.put_u64_le(self.timeline.1);
        out.put_u64_le(self.span().first);
        out.put_i64_le(self.revision);
        out.put_u64_le(self.created_unix_s);
        out.put_u32_le(self.previous.unwrap_or(0));

        for entry in &self.entries {
            out.put_u64_le(entry.id.term);
            out.put_u32_le(entry.payload.len() as u32);
            out.put_slice(&entry.payload);
        }
        out.put_u32_le(crc32c(&out));
        out
    }

    /// Verifies and decodes a segment. The payloads are slices of `bytes`. Errors name `path`.
    ///
    /// # Errors
    /// `Format` if the segment has another format version, as from a newer release; `Corrupt` if it is damaged.
    pub fn decode(mut bytes: Bytes, path: &Path) -> Result<Segment> {
        let damaged = |what: &str| Error::Corrupt { path: path.to_owned(), offset: None, what: what.into() };
        if bytes.len() < HEADER_BYTES + size_of::<u32>() || !bytes.starts_with(MAGIC) {
            return Err(damaged("it lacks the header of a log segment"));
        }
        let checksum = bytes.split_off(bytes.len() - size_of::<u32>()).get_u32_le();
        if checksum != crc32c(&bytes) {
            return Err(damaged("checksum mismatch: it is truncated or altered"));
        }

        bytes.advance(MAGIC.len());
        let format = bytes.get_u32_le();
        if format != FORMAT {
            return Err(Error::Format { path: path.to_owned(), what: format!("log segment format {format}; this release reads {FORMAT}") });
        }
        let timeline = (bytes.get_u64_le(), bytes.get_u64_le());
        let first = bytes.get_u64_le();
        let revision = bytes.get_i64_le();
        let created_unix_s = bytes.get_u64_le();
        let previous = Some(bytes.get_u32_le()).filter(|previous| *previous != 0);

        let mut entries = Vec::new();
        while entries.is_empty() || bytes.has_remaining() {
            let entry = first.checked_add(entries.len() as u64).and_then(|index| take_entry(&mut bytes, index));
            entries.push(entry.ok_or_else(|| damaged("an entry is malformed"))?);
        }
        Ok(Segment { timeline, revision, created_unix_s, previous, entries })
    }
}

/// Takes the next entry from `bytes`; `None` if it is cut short. A segment does not store the leader's id, so `node` is 0.
fn take_entry(bytes: &mut Bytes, index: u64) -> Option<LogEntry> {
    let term = bytes.try_get_u64_le().ok()?;
    let length = bytes.try_get_u32_le().ok()? as usize;
    (length <= bytes.len()).then(|| LogEntry { id: LogId { term, node: 0, index }, payload: bytes.split_to(length) })
}

/// Checks that any input is refused or round-trips. The input is also tried with a valid magic, format and checksum around it, because
/// nearly all raw input fails those checks.
#[cfg(any(test, fuzzing))]
pub(super) fn fuzz(input: &[u8]) {
    let mut framed = [MAGIC, &FORMAT.to_le_bytes(), input].concat();
    framed.put_u32_le(crc32c(&framed));

    for bytes in [input.to_vec(), framed] {
        let Ok(segment) = Segment::decode(bytes.clone().into(), Path::new("input")) else { continue };
        assert_eq!(segment.encode(), bytes);
        for entry in &segment.entries {
            assert!(segment.fingerprint_at(entry.id.index).is_none_or(|found| found == fingerprint(entry)));
            let _ = crate::raft::log::decode(entry);
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::sample::Index;

    use super::*;

    fn sample() -> Segment {
        let entry = |index, payload| LogEntry { id: LogId { term: 3, node: 0, index }, payload: Bytes::from_static(payload) };
        Segment { timeline: (1, 2), revision: 5, created_unix_s: 6, previous: Some(7), entries: vec![entry(8, b"\0"), entry(9, b"ab")] }
    }

    #[test]
    fn format_1_is_frozen() {
        let expected = "8951534849500d0a 01000000 0100000000000000 0200000000000000 0800000000000000 0500000000000000 0600000000000000 \
                        07000000 0300000000000000 01000000 00 0300000000000000 02000000 6162";
        let bytes = sample().encode();
        let hex: String = bytes[..bytes.len() - 4].iter().map(|byte| format!("{byte:02x}")).collect();
        assert_eq!(hex, expected.replace(' ', ""));
        assert_eq!(Segment::decode(bytes.into(), Path::new("sample")).unwrap(), sample());
        assert_eq!(Span::parse("0000000000000008-0000000000000009-t3-r5.log"), Some(sample().span()));
    }

    #[test]
    fn every_truncation_and_flipped_bit_is_damage() {
        let whole = sample().encode();
        for at in 0..whole.len() {
            let mut flipped = whole.clone();
            flipped[at] ^= 1 << (at % 8);
            for bytes in [whole[..at].to_vec(), flipped] {
                assert!(matches!(Segment::decode(bytes.into(), Path::new("sample")), Err(Error::Corrupt { .. })), "byte {at}");
            }
        }
    }

    proptest! {
        #[test]
        fn altered_body_is_refused_or_round_trips(changes in prop::collection::vec(any::<(Index, u8)>(), 0..4), cut in 4..20_usize) {
            let whole = sample().encode();
            let mut body = whole[12..whole.len() - cut].to_vec();
            for (at, byte) in changes {
                *at.get_mut(&mut body) = byte;
            }
            fuzz(&body);
        }
    }
}
