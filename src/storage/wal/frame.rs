//! The format of a segment: its header, its frames, the records in them, and the decoder that verifies a file.
//!
//! A *segment* is one file of the Raft log. A *frame* is a group of *records* that is written with one durable write. Segments and frames
//! each have their own `sequence` numbers; the numbers of frames continue across segments. A frame is written only after the previous one
//! is durable, so only the last frame can be *torn*, that is, partly written at a crash.
//!
//! All numbers are little-endian; every checksum is CRC-32C.
//!
//! ```text
//! segment   header (64 bytes), then frames, each aligned to 8 bytes, then unused bytes up to the capacity
//! header    magic "qrtrlog\n" | version u32 | 0 u32 | sequence u64 | salt u64 | capacity u64 | 20 zero bytes | crc u32
//! frame     magic u32 | body length u32 | salt u64 | sequence u64 | records u32 | digest u32 | 0 u32 | crc of these 36 bytes u32 | body
//! record    crc u32 | length u32 | kind u8 | data        (the crc is seeded with the salt's crc and covers the rest of the record)
//! log id    term u64 | node u64 | index u64
//! ```
//!
//! A frame's *digest* is a checksum over the checksums of its records. So each payload byte is checksummed only once, and a single record
//! can still be verified when it is read back.
//!
//! A *mark* has the format of a frame, with a different magic number, but does not count as a frame. It states that the preceding frame is
//! durable, and repeats that frame's sequence number. Later damage to the marked frame is then not mistaken for a torn write. A mark may
//! hold a record with the committed log id. The next frame overwrites the mark.
//!
//! The *salt* is a random number, new for each use of a file. It invalidates the former content of a recycled file, and because
//! no client can know the salt, no stored value can be mistaken for a frame.

use super::{LogId, LogState};
use crate::util::checksum::{crc32c, crc32c_append};
use bytes::Buf;

/// The version that this release writes, and the newest that it reads.
pub const FORMAT_VERSION: u32 = 1;
/// Bytes before the first frame.
pub(super) const SEGMENT_HEADER_LEN: usize = 64;
pub(super) const FRAME_HEADER_LEN: usize = 40;
pub(super) const RECORD_HEADER_LEN: usize = 9;
/// Frames start on multiples of this.
pub(super) const ALIGN: usize = 8;

const SEGMENT_MAGIC: [u8; 8] = *b"qrtrlog\n";
const FRAME_MAGIC: u32 = u32::from_le_bytes(*b"qfrm");
const MARK_MAGIC: u32 = u32::from_le_bytes(*b"qmrk");

const KIND_ENTRY: u8 = 1;
const KIND_TRUNCATE: u8 = 2;
const KIND_PURGE: u8 = 3;
const KIND_VOTE: u8 = 4;
const KIND_COMMITTED: u8 = 5;
const KIND_CHECKPOINT: u8 = 6;

/// The initial value of the records' checksums.
pub(super) fn seed_of(salt: u64) -> u32 {
    crc32c(&salt.to_le_bytes())
}

/// Little-endian number at `at`; `None` past the end.
fn u32_at(bytes: &[u8], at: usize) -> Option<u32> {
    Some(u32::from_le_bytes(*bytes.get(at..)?.first_chunk()?))
}

fn u64_at(bytes: &[u8], at: usize) -> Option<u64> {
    Some(u64::from_le_bytes(*bytes.get(at..)?.first_chunk()?))
}

/// The first bytes of a segment.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct SegmentHeader {
    pub sequence: u64,
    pub salt: u64,
    pub capacity: u64,
}

impl SegmentHeader {
    pub(super) fn encode(&self) -> [u8; SEGMENT_HEADER_LEN] {
        let mut bytes = [0; SEGMENT_HEADER_LEN];
        bytes[..8].copy_from_slice(&SEGMENT_MAGIC);
        bytes[8..12].copy_from_slice(&FORMAT_VERSION.to_le_bytes());
        bytes[16..24].copy_from_slice(&self.sequence.to_le_bytes());
        bytes[24..32].copy_from_slice(&self.salt.to_le_bytes());
        bytes[32..40].copy_from_slice(&self.capacity.to_le_bytes());
        let crc = crc32c(&bytes[..60]);
        bytes[60..].copy_from_slice(&crc.to_le_bytes());
        bytes
    }

    pub(super) fn decode(bytes: &[u8]) -> Result<Self, SegmentError> {
        let damaged = |what: &str| SegmentError::Damaged { offset: 0, what: what.to_owned() };
        let head: &[u8; SEGMENT_HEADER_LEN] = bytes.first_chunk().ok_or_else(|| damaged("the file is shorter than a segment's header"))?;
        if head[..8] != SEGMENT_MAGIC {
            return Err(damaged("the file is not a segment of the log: wrong magic number"));
        }
        // This checksum is the same in all versions, so that a damaged version number is not mistaken for a newer one.
        if u32_at(head, 60) != Some(crc32c(&head[..60])) {
            return Err(damaged("the segment's header fails its checksum"));
        }
        let version = u32_at(head, 8).unwrap_or_default();
        if version != FORMAT_VERSION {
            return Err(SegmentError::Version { version });
        }
        let number = |at| u64_at(head, at).unwrap_or_default();
        Ok(Self { sequence: number(16), salt: number(24), capacity: number(32) })
    }
}

/// The reason that a segment was rejected.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SegmentError {
    /// The bytes at `offset` are damaged.
    Damaged { offset: u64, what: String },
    /// The segment was written by another release.
    Version { version: u32 },
    /// The first frame is intact, but frames are missing between the previous segment and this segment.
    Gap { expected: u64, found: u64 },
}

/// One record of a frame, borrowed from the segment's bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LogRecord<'a> {
    /// A log entry.
    Entry { id: LogId, payload: &'a [u8] },
    /// Truncates the log so that it ends at `last`; `None` empties the log.
    Truncate { last: Option<LogId> },
    /// Entries up to and including `upto` are no longer needed.
    Purge { upto: LogId },
    /// The vote, as opaque bytes.
    Vote(&'a [u8]),
    /// The committed log id, as opaque bytes.
    Committed(&'a [u8]),
    /// The state of the log before this segment, so that older segments can be removed. It is the first record of the segment's first
    /// frame. The fields are those of [`LogState`]; `first` is the first index that the log holds.
    Checkpoint { first: u64, vote: Option<&'a [u8]>, committed: Option<&'a [u8]>, purged: Option<LogId>, last: Option<LogId> },
}

impl<'a> LogRecord<'a> {
    /// The checkpoint of a state.
    pub(super) fn checkpoint(state: &'a LogState) -> Self {
        let LogState { vote, committed, purged, first, last } = state;
        LogRecord::Checkpoint { first: *first, vote: vote.as_deref(), committed: committed.as_deref(), purged: *purged, last: *last }
    }

    /// The encoded size of the record in a frame, in bytes.
    pub(super) fn encoded_len(&self) -> usize {
        let mut len = RECORD_HEADER_LEN;
        self.encode(&mut |bytes| len += bytes.len());
        len
    }

    /// Passes the encoded data to `put`, one field at a time. Returns the record's kind.
    fn encode(&self, put: &mut impl FnMut(&[u8])) -> u8 {
        match *self {
            LogRecord::Entry { id, payload } => {
                put_log_id(put, id);
                put(payload);
                KIND_ENTRY
            }
            LogRecord::Truncate { last } => {
                put_option(put, last, put_log_id);
                KIND_TRUNCATE
            }
            LogRecord::Purge { upto } => {
                put_log_id(put, upto);
                KIND_PURGE
            }
            LogRecord::Vote(vote) => {
                put(vote);
                KIND_VOTE
            }
            LogRecord::Committed(committed) => {
                put(committed);
                KIND_COMMITTED
            }
            LogRecord::Checkpoint { first, vote, committed, purged, last } => {
                put(&first.to_le_bytes());
                put_option(put, purged, put_log_id);
                put_option(put, last, put_log_id);
                put_option(put, vote, put_opaque);
                put_option(put, committed, put_opaque);
                KIND_CHECKPOINT
            }
        }
    }
}

fn put_log_id(put: &mut impl FnMut(&[u8]), id: LogId) {
    [id.term, id.node, id.index].iter().for_each(|number| put(&number.to_le_bytes()));
}

fn put_opaque(put: &mut impl FnMut(&[u8]), bytes: &[u8]) {
    // The length is bounded by MAX_OPAQUE_BYTES, so it fits a u32.
    put(&(bytes.len() as u32).to_le_bytes());
    put(bytes);
}

fn put_option<P: FnMut(&[u8]), T>(put: &mut P, value: Option<T>, put_value: impl FnOnce(&mut P, T)) {
    put(&[value.is_some() as u8]);
    if let Some(value) = value {
        put_value(put, value);
    }
}

/// Takes a log id from the front of `data`. The index `u64::MAX` is reserved, so that "the next index" always exists.
fn take_log_id(data: &mut &[u8]) -> Option<LogId> {
    let term = data.try_get_u64_le().ok()?;
    let node = data.try_get_u64_le().ok()?;
    let index = data.try_get_u64_le().ok()?;
    (index < u64::MAX).then_some(LogId { term, node, index })
}

fn take_opaque<'a>(data: &mut &'a [u8]) -> Option<&'a [u8]> {
    let len = usize::try_from(data.try_get_u32_le().ok()?).ok()?;
    data.split_off(..len)
}

fn take_option<'a, T>(data: &mut &'a [u8], take: impl FnOnce(&mut &'a [u8]) -> Option<T>) -> Option<Option<T>> {
    match data.try_get_u8().ok()? {
        0 => Some(None),
        1 => take(data).map(Some),
        _ => None,
    }
}

/// Decodes a record's data; `None` if it does not match its kind.
fn decode_data(kind: u8, mut data: &[u8]) -> Option<LogRecord<'_>> {
    let data = &mut data;
    let record = match kind {
        KIND_ENTRY => LogRecord::Entry { id: take_log_id(data)?, payload: std::mem::take(data) },
        KIND_TRUNCATE => LogRecord::Truncate { last: take_option(data, take_log_id)? },
        KIND_PURGE => LogRecord::Purge { upto: take_log_id(data)? },
        KIND_VOTE => LogRecord::Vote(std::mem::take(data)),
        KIND_COMMITTED => LogRecord::Committed(std::mem::take(data)),
        KIND_CHECKPOINT => LogRecord::Checkpoint {
            first: data.try_get_u64_le().ok()?,
            purged: take_option(data, take_log_id)?,
            last: take_option(data, take_log_id)?,
            vote: take_option(data, take_opaque)?,
            committed: take_option(data, take_opaque)?,
        },
        _ => return None,
    };
    data.is_empty().then_some(record)
}

/// Verifies and decodes the record at the front of `bytes`. Returns it with its checksum and length, or `None` if it is not intact.
pub(super) fn decode_record(bytes: &[u8], seed: u32) -> Option<(LogRecord<'_>, u32, usize)> {
    let crc = u32_at(bytes, 0)?;
    let len = RECORD_HEADER_LEN.checked_add(usize::try_from(u32_at(bytes, 4)?).ok()?)?;
    let whole = bytes.get(..len)?;
    if crc32c_append(seed, whole.get(4..)?) != crc {
        return None;
    }
    let record = decode_data(*whole.get(8)?, whole.get(RECORD_HEADER_LEN..)?)?;
    Some((record, crc, len))
}

/// A frame header that has a valid checksum and carries the segment's salt.
#[derive(Clone, Copy)]
struct FrameHeader {
    mark: bool,
    body: u32,
    sequence: u64,
    records: u32,
    digest: u32,
}

fn frame_header(bytes: &[u8], salt: u64) -> Option<FrameHeader> {
    let magic = u32_at(bytes, 0)?;
    // Do the cheap comparisons first, because the search for later frames calls this function for every eighth byte.
    if (magic != FRAME_MAGIC && magic != MARK_MAGIC) || u64_at(bytes, 8)? != salt {
        return None;
    }
    if u32_at(bytes, 36)? != crc32c(bytes.get(..36)?) {
        return None;
    }
    Some(FrameHeader {
        mark: magic == MARK_MAGIC,
        body: u32_at(bytes, 4)?,
        sequence: u64_at(bytes, 16)?,
        records: u32_at(bytes, 24)?,
        digest: u32_at(bytes, 28)?,
    })
}

/// The sequence number and the padded length of the frame whose header begins `bytes`. `None` for a mark, or without a valid header.
pub(super) fn peek_frame(bytes: &[u8], salt: u64) -> Option<(u64, usize)> {
    let header = frame_header(bytes, salt).filter(|header| !header.mark)?;
    Some((header.sequence, (FRAME_HEADER_LEN + header.body as usize).next_multiple_of(ALIGN)))
}

/// Whether `bytes` begin with an intact frame.
pub(super) fn is_frame_intact(bytes: &[u8], salt: u64) -> bool {
    frame_at(bytes, 0, salt).is_some()
}

/// The intact frame or mark at `offset`: its header, its body, and where the next frame starts.
fn frame_at(bytes: &[u8], offset: usize, salt: u64) -> Option<(FrameHeader, &[u8], usize)> {
    let header = frame_header(bytes.get(offset..)?, salt)?;
    let start = offset.checked_add(FRAME_HEADER_LEN)?;
    let end = start.checked_add(usize::try_from(header.body).ok()?)?;
    let body = bytes.get(start..end)?;
    let next = end.checked_next_multiple_of(ALIGN).filter(|next| *next <= bytes.len())?;
    let seed = seed_of(salt);
    let mut rest = body;
    let mut digest = seed;
    let mut records = 0u32;
    while !rest.is_empty() {
        let (_, crc, len) = decode_record(rest, seed)?;
        digest = crc32c_append(digest, &crc.to_le_bytes());
        records = records.checked_add(1)?;
        rest = rest.get(len..)?;
    }
    (digest == header.digest && records == header.records).then_some((header, body, next))
}

/// A record with its location.
#[derive(Debug, Clone, Copy)]
pub struct ScannedRecord<'a> {
    /// The sequence number of the record's frame. For a record in a mark, that of the preceding frame.
    pub frame: u64,
    /// The record's offset and length in the segment.
    pub offset: u64,
    pub len: u32,
    pub record: LogRecord<'a>,
}

/// The content after the last frame of a segment.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SegmentTail {
    /// Zeros, or nothing.
    Blank,
    /// A mark: all frames before it are durable.
    Marked,
    /// An incomplete frame of this segment: a torn write.
    Torn,
    /// Something else: content of an earlier use of the file, a torn frame without its beginning, or a torn mark.
    Stale,
}

/// The result of [`decode_segment`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SegmentScan {
    pub sequence: u64,
    pub salt: u64,
    pub capacity: u64,
    /// The number of frames, and the offset and sequence number of the last frame. The latter two are meaningless if there are no frames.
    pub frames: u64,
    pub last_offset: u64,
    pub last_frame: u64,
    /// The offset just past the last frame, where the next one is to be written.
    pub end: u64,
    pub tail: SegmentTail,
}

/// Verifies the bytes of one segment file and calls `visit` with every record of every intact frame, and of a mark, in order.
///
/// `expected` is the sequence number that the segment's first frame must have. Pass `None` for the oldest segment of a log, which must
/// contain a frame. Any other segment may be empty, if it was prepared but not used yet.
///
/// Accepts arbitrary input: it never panics, and allocates only for error messages.
///
/// # Errors
/// [`SegmentError`] if the file is damaged, from another release, or does not follow the segment before it. An error that `visit`
/// returns is reported as damage at that record.
///
/// ```
/// use quorate::internals::storage::wal::{SegmentError, decode_segment};
/// let error = decode_segment(b"no segment", None, &mut |_| Ok(())).unwrap_err();
/// assert!(matches!(error, SegmentError::Damaged { offset: 0, .. }));
/// ```
pub fn decode_segment<'a>(
    bytes: &'a [u8],
    expected: Option<u64>,
    visit: &mut dyn FnMut(ScannedRecord<'a>) -> Result<(), String>,
) -> Result<SegmentScan, SegmentError> {
    let SegmentHeader { sequence, salt, capacity } = SegmentHeader::decode(bytes)?;
    let Some(bytes) = usize::try_from(capacity).ok().and_then(|capacity| bytes.get(..capacity)) else {
        let what = format!("the file ends here, but its header says {capacity} bytes");
        return Err(SegmentError::Damaged { offset: bytes.len() as u64, what });
    };
    let mut scan = SegmentScan {
        sequence,
        salt,
        capacity,
        frames: 0,
        last_offset: 0,
        last_frame: 0,
        end: SEGMENT_HEADER_LEN as u64,
        tail: SegmentTail::Blank,
    };
    // The sequence number that the next frame must have; `None` until the first frame of the oldest segment is read.
    let mut next = expected;
    let mut offset = SEGMENT_HEADER_LEN;
    while let Some((header, body, end)) = frame_at(bytes, offset, salt) {
        if header.mark {
            // A mark counts only if it names the frame just before `next`. One with an older sequence number is a leftover and proves
            // nothing.
            if next.is_some() && header.sequence.checked_add(1) == next {
                visit_records(&header, body, offset, salt, visit)?;
                scan.tail = SegmentTail::Marked;
            }
            break;
        }
        // A wrong sequence number is a gap between two segments if this is the segment's first frame, and damage otherwise.
        match next {
            Some(expected) if expected != header.sequence && scan.frames == 0 => {
                return Err(SegmentError::Gap { expected, found: header.sequence });
            }
            Some(expected) if expected != header.sequence => {
                let what = format!("expected frame {expected}, found frame {}", header.sequence);
                return Err(SegmentError::Damaged { offset: offset as u64, what });
            }
            _ => {}
        }
        visit_records(&header, body, offset, salt, visit)?;
        next = header.sequence.checked_add(1);
        scan.frames += 1;
        scan.last_offset = offset as u64;
        scan.last_frame = header.sequence;
        offset = end;
    }
    scan.end = offset as u64;

    // No intact frame follows. Normally that is the end of the segment. But if a later header proves that frame `next` was once durable,
    // that frame is damaged.
    let Some(next) = next else {
        return Err(SegmentError::Damaged { offset: offset as u64, what: "the first frame of the oldest segment is not readable".into() });
    };
    let rest = bytes.get(offset..).unwrap_or_default();
    if let Some((at, later)) = later_frame(rest, salt, next) {
        let kind = if later.mark { "the mark of frame" } else { "frame" };
        let at = offset + at;
        let what = format!("frame {next} is not readable, but {kind} {} stands at byte {at}", later.sequence);
        return Err(SegmentError::Damaged { offset: offset as u64, what });
    }

    // Classify the bytes after the last frame. They are a torn frame if this segment's salt is at byte 8, as in a frame header, and they do
    // not begin with the magic number of a mark.
    if scan.tail != SegmentTail::Marked {
        let blank = rest.iter().take(FRAME_HEADER_LEN).all(|byte| *byte == 0);
        let is_own_frame = u64_at(rest, 8) == Some(salt) && u32_at(rest, 0) != Some(MARK_MAGIC);
        scan.tail = if blank {
            SegmentTail::Blank
        } else if is_own_frame {
            SegmentTail::Torn
        } else {
            SegmentTail::Stale
        };
    }
    Ok(scan)
}

/// Finds a header in `rest` that proves that frame `next` was once durable, and returns it with its offset. Any header of a frame or a mark
/// counts if its sequence number is at least `next`. The exception is that of frame `next` itself at offset 0, which may be a torn write.
/// Only headers are checked, which keeps the search linear.
fn later_frame(rest: &[u8], salt: u64, next: u64) -> Option<(usize, FrameHeader)> {
    (0..rest.len()).step_by(ALIGN).find_map(|at| {
        let header = frame_header(rest.get(at..)?, salt)?;
        let torn = at == 0 && !header.mark && header.sequence == next;
        (header.sequence >= next && !torn).then_some((at, header))
    })
}

/// Calls `visit` with the records of an intact frame.
fn visit_records<'a>(
    header: &FrameHeader,
    body: &'a [u8],
    frame_offset: usize,
    salt: u64,
    visit: &mut dyn FnMut(ScannedRecord<'a>) -> Result<(), String>,
) -> Result<(), SegmentError> {
    let seed = seed_of(salt);
    let mut rest = body;
    let mut offset = (frame_offset + FRAME_HEADER_LEN) as u64;
    while let Some((record, _, len)) = decode_record(rest, seed) {
        // A record is shorter than its frame's body, whose length is a u32.
        let scanned = ScannedRecord { frame: header.sequence, offset, len: len as u32, record };
        visit(scanned).map_err(|what| SegmentError::Damaged { offset, what })?;
        offset += len as u64;
        rest = rest.get(len..).unwrap_or_default();
    }
    Ok(())
}

/// Builds consecutive frames in a reused buffer.
#[derive(Default)]
pub(super) struct FrameBuilder {
    bytes: Vec<u8>,
    salt: u64,
    seed: u32,
    digest: u32,
    records: u32,
}

impl FrameBuilder {
    /// Begins a new frame. A buffer that has grown beyond `keep` bytes is shrunk to that size.
    pub(super) fn begin(&mut self, salt: u64, keep: usize) {
        self.bytes.clear();
        self.bytes.shrink_to(keep);
        self.bytes.resize(FRAME_HEADER_LEN, 0);
        self.salt = salt;
        self.seed = seed_of(salt);
        self.digest = self.seed;
        self.records = 0;
    }

    /// The bytes so far, including the header.
    pub(super) fn len(&self) -> usize {
        self.bytes.len()
    }

    /// Appends a record; returns its offset in the frame, and its length.
    pub(super) fn push(&mut self, record: &LogRecord<'_>) -> (usize, usize) {
        let start = self.bytes.len();
        self.bytes.resize(start + RECORD_HEADER_LEN, 0);
        let kind = record.encode(&mut |bytes| self.bytes.extend_from_slice(bytes));
        self.bytes[start + 8] = kind;
        let len = self.bytes.len() - start;
        // Payloads are bounded by MAX_ENTRY_BYTES, so the length fits.
        self.bytes[start + 4..start + 8].copy_from_slice(&((len - RECORD_HEADER_LEN) as u32).to_le_bytes());
        let crc = crc32c_append(self.seed, &self.bytes[start + 4..]).to_le_bytes();
        self.bytes[start..start + 4].copy_from_slice(&crc);
        self.digest = crc32c_append(self.digest, &crc);
        self.records += 1;
        (start, len)
    }

    /// Finishes a frame and returns its bytes, padded to the alignment.
    pub(super) fn finish(&mut self, sequence: u64) -> &[u8] {
        self.seal(FRAME_MAGIC, sequence)
    }

    /// Finishes a mark, which states that the frame `sequence` is durable.
    pub(super) fn finish_mark(&mut self, sequence: u64) -> &[u8] {
        self.seal(MARK_MAGIC, sequence)
    }

    fn seal(&mut self, magic: u32, sequence: u64) -> &[u8] {
        let body = (self.bytes.len() - FRAME_HEADER_LEN) as u32;
        let padded = self.bytes.len().next_multiple_of(ALIGN);
        self.bytes.resize(padded, 0);
        let head = &mut self.bytes[..FRAME_HEADER_LEN];
        head[..4].copy_from_slice(&magic.to_le_bytes());
        head[4..8].copy_from_slice(&body.to_le_bytes());
        head[8..16].copy_from_slice(&self.salt.to_le_bytes());
        head[16..24].copy_from_slice(&sequence.to_le_bytes());
        head[24..28].copy_from_slice(&self.records.to_le_bytes());
        head[28..32].copy_from_slice(&self.digest.to_le_bytes());
        let crc = crc32c(&head[..36]);
        head[36..40].copy_from_slice(&crc.to_le_bytes());
        &self.bytes
    }
}
