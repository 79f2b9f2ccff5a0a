//! Reading a snapshot: a stream of checksummed frames that hold the *items*, which are named values (*metas*) and records of the history.
//! The [parent module](super) describes the format.

use std::fs::File;
use std::io::Read;
use std::path::{Path, PathBuf};

use bytes::{Buf, Bytes};

use super::{
    BLOCK, END_LEN, FORMAT, FORMAT_WITHOUT_SHA, FRAME_HEAD, FRAME_MAX, HEADER_FIXED, Header, ITEM_MAX, Item, ItemChecker, MAGIC, META_HEAD,
    NOT_A_SNAPSHOT, RECORD_HEAD, SHA_LEN, Summary, VERSION_MAX, frame_head, kind, tag,
};
use crate::error::{Error, Result};
use crate::util::checksum::Sha256;

/// Reads a snapshot item by item, and verifies it along the way.
pub struct Decoder<R> {
    frames: FrameReader<R>,
    header: Header,
    /// Checks the order, sizes and revisions of the items, and counts them.
    checker: ItemChecker,
    /// The unread rest of the current frame of items, and the offset in the stream at which that frame ends.
    frame: Bytes,
    frame_end: u64,
    /// Whether the current frame is larger than [`FRAME_MAX`], in which case it must contain exactly one item.
    single: bool,
    state: DecoderState,
}

enum DecoderState {
    Items,
    Done(Summary),
    Failed(Error),
}

impl<R: Read> Decoder<R> {
    /// Reads the header. `path` is named in errors. The decoder reads frame by frame, so give it a buffered reader.
    ///
    /// # Errors
    /// `Error::Format` if the source is not a snapshot or has a newer format, `Error::Corrupt` if it is damaged, and `Error::Io` if a read
    /// fails.
    pub fn new(source: R, path: &Path) -> Result<Self> {
        Decoder::open(source, path, false)
    }

    /// As [`new`](Self::new), for a snapshot from another member, which may have zeros in place of the final sha256.
    pub(crate) fn for_transfer(source: R, path: &Path) -> Result<Self> {
        Decoder::open(source, path, true)
    }

    fn open(source: R, path: &Path, is_transfer: bool) -> Result<Self> {
        let mut frames = FrameReader { source, path: path.to_owned(), offset: 0, sequence: 0, sha: Some(Sha256::new()) };
        // If the stream ends within the magic number, reading the first frame reports that.
        if !MAGIC.starts_with(&frames.read_up_to(MAGIC.len())?) {
            return Err(Error::Format { path: frames.path, what: NOT_A_SNAPSHOT.into() });
        }

        let (found, mut payload) = frames.next()?;
        if found != kind::HEADER {
            return Err(frames.corrupt(MAGIC.len() as u64, "the first frame is not a header"));
        }
        match payload.try_get_u32_le() {
            Ok(FORMAT) => {}
            Ok(FORMAT_WITHOUT_SHA) if is_transfer => frames.sha = None,
            Ok(other) => {
                return Err(Error::Format { path: frames.path, what: format!("snapshot format {other}; this release reads {FORMAT}") });
            }
            Err(_) => return Err(frames.corrupt(MAGIC.len() as u64, "the header is too short")),
        }

        let header = Header::decode(payload).map_err(|what| frames.corrupt(MAGIC.len() as u64, what))?;
        let checker = ItemChecker { revision: header.revision, ..ItemChecker::default() };
        Ok(Decoder { frames, header, checker, frame: Bytes::new(), frame_end: 0, single: false, state: DecoderState::Items })
    }

    /// The snapshot's header.
    pub fn header(&self) -> &Header {
        &self.header
    }

    /// The next item; `None` at the end of an intact snapshot.
    ///
    /// # Errors
    /// `Error::Corrupt` with the offset where the damage was detected, or `Error::Io`; further calls return the same error.
    pub fn next_item(&mut self) -> Result<Option<Item>> {
        match &self.state {
            DecoderState::Items => {}
            DecoderState::Done(_) => return Ok(None),
            DecoderState::Failed(e) => return Err(e.clone()),
        }
        self.advance().inspect_err(|e| self.state = DecoderState::Failed(e.clone()))
    }

    /// The summary, once [`next_item`](Decoder::next_item) has returned `None`.
    pub fn summary(&self) -> Option<&Summary> {
        match &self.state {
            DecoderState::Done(summary) => Some(summary),
            _ => None,
        }
    }

    /// Reads and verifies the rest of the snapshot.
    ///
    /// # Errors
    /// The same errors as [`next_item`](Decoder::next_item).
    pub fn finish(&mut self) -> Result<Summary> {
        while self.next_item()?.is_some() {}
        self.summary().cloned().ok_or_else(|| self.frames.corrupt(self.frames.offset, "the snapshot has no end frame"))
    }

    fn advance(&mut self) -> Result<Option<Item>> {
        if self.frame.is_empty() {
            let at = self.frames.offset;
            let (found, payload) = self.frames.next()?;
            match found {
                kind::ITEMS => {
                    self.single = payload.len() > FRAME_MAX;
                    self.frame = payload;
                    self.frame_end = self.frames.offset;
                }
                kind::END => {
                    let summary = self.end(at, payload)?;
                    self.state = DecoderState::Done(summary);
                    return Ok(None);
                }
                _ => return Err(self.frames.corrupt(at, format!("unexpected frame of kind {found} among the items"))),
            }
        }

        let at = self.frame_end - self.frame.len() as u64;
        let item = parse_item(&mut self.frame).ok_or_else(|| self.frames.corrupt(at, "an item is malformed or overruns its frame"))?;
        if self.single && !self.frame.is_empty() {
            return Err(self.frames.corrupt(at, "several items in a frame of more than 64 KiB"));
        }
        self.checker.take(&item).map_err(|what| self.frames.corrupt(at, what))?;
        Ok(Some(item))
    }

    /// Checks the end frame, which begins at offset `at` and has the payload `end`, and then the rest of the stream: the padding frame, the
    /// sha256, and nothing more.
    fn end(&mut self, at: u64, mut end: Bytes) -> Result<Summary> {
        let checker = &self.checker;
        let counted = [checker.metas, checker.records, checker.content_bytes];
        let stated = counted.map(|_| end.try_get_u64_le().unwrap_or_default()); // its length has been checked
        if stated != counted {
            return Err(self.frames.corrupt(at, format!("expected {stated:?} metas, records and bytes, found {counted:?}")));
        }

        let at = self.frames.offset;
        let (found, zeros) = self.frames.next()?;
        if found != kind::PADDING || !self.frames.offset.is_multiple_of(BLOCK) || zeros.iter().any(|byte| *byte != 0) {
            return Err(self.frames.corrupt(at, "invalid padding after the end frame"));
        }

        let at = self.frames.offset;
        // Take the hash before the stored one is read, since reading extends it. A transfer without a sha256 must end in zeros.
        let sha256 = self.frames.sha.as_ref().map_or([0; SHA_LEN], Sha256::hash);
        let mut stored = [0; SHA_LEN];
        self.frames.fill(&mut stored)?;
        if stored != sha256 {
            return Err(self.frames.corrupt(at, "sha256 mismatch"));
        }
        if !self.frames.read_up_to(1)?.is_empty() {
            return Err(self.frames.corrupt(at + SHA_LEN as u64, "unexpected data after the end of the snapshot"));
        }
        Ok(checker.summary(&self.header, at + SHA_LEN as u64, sha256))
    }
}

/// Verifies a whole snapshot file.
///
/// # Errors
/// The errors of [`Decoder::new`] and [`Decoder::next_item`].
pub fn verify(path: &Path) -> Result<Summary> {
    let file = File::open(path).map_err(|e| Error::io("open", path, e))?;
    Decoder::new(std::io::BufReader::with_capacity(FRAME_MAX, file), path)?.finish()
}

/// Reads and verifies the frames: lengths, kinds, checksums, sequence.
pub(super) struct FrameReader<R> {
    pub(super) source: R,
    pub(super) path: PathBuf,
    /// Bytes read so far.
    pub(super) offset: u64,
    /// The sequence number that the next frame must have.
    pub(super) sequence: u64,
    /// The hash of all bytes read so far; `None` for a transfer between members that has zeros in place of the sha256.
    pub(super) sha: Option<Sha256>,
}

impl<R: Read> FrameReader<R> {
    /// Reads one frame, and returns its kind and its payload.
    fn next(&mut self) -> Result<(u8, Bytes)> {
        let at = self.offset;
        let mut head = [0; FRAME_HEAD];
        self.fill(&mut head)?;
        let mut fields = &head[..];
        let len = fields.get_u32_le() as usize;
        let kind = fields.get_u8();
        let sequence = fields.get_u64_le();

        // The checksum can only be verified after reading the payload, so first reject a length that is impossible for this kind of frame.
        let possible = match kind {
            kind::HEADER => (HEADER_FIXED..=HEADER_FIXED + VERSION_MAX).contains(&len),
            // From one empty meta to one record of the maximum size.
            kind::ITEMS => (META_HEAD..=RECORD_HEAD + ITEM_MAX).contains(&len),
            kind::END => len == END_LEN,
            kind::PADDING => len < BLOCK as usize,
            _ => return Err(self.corrupt(at, format!("unknown frame kind {kind}"))),
        };
        if !possible {
            return Err(self.corrupt(at, format!("invalid length {len} for a frame of kind {kind}")));
        }

        let payload = self.read_up_to(len)?;
        if payload.len() < len {
            return Err(self.corrupt(self.offset, "the snapshot is truncated"));
        }
        // The head ends with the checksum, and `frame_head` computes it anew.
        if head != frame_head(kind, sequence, &payload) {
            return Err(self.corrupt(at, "frame checksum mismatch"));
        }
        if sequence != self.sequence {
            return Err(self.corrupt(at, format!("expected frame {}, found frame {sequence}", self.sequence)));
        }
        self.sequence += 1;
        Ok((kind, payload.into()))
    }

    fn fill(&mut self, buffer: &mut [u8]) -> Result<()> {
        let found = self.read_up_to(buffer.len())?;
        if found.len() < buffer.len() {
            return Err(self.corrupt(self.offset, if self.offset == 0 { "the file is empty" } else { "the snapshot is truncated" }));
        }
        buffer.copy_from_slice(&found);
        Ok(())
    }

    /// Reads `len` bytes, or fewer at the end of the stream. The buffer grows with the bytes that arrive, not with the stated `len`.
    pub(super) fn read_up_to(&mut self, len: usize) -> Result<Vec<u8>> {
        let mut found = Vec::with_capacity(len.min(FRAME_MAX));
        (&mut self.source).take(len as u64).read_to_end(&mut found).map_err(|e| Error::io("read", &self.path, e))?;
        if let Some(sha) = &mut self.sha {
            sha.update(&found);
        }
        self.offset += found.len() as u64;
        Ok(found)
    }

    fn corrupt(&self, offset: u64, what: impl Into<String>) -> Error {
        Error::Corrupt { path: self.path.clone(), offset: Some(offset), what: what.into() }
    }
}

/// Takes one item from the front of a frame; `None` if it is incomplete or has an unknown tag.
fn parse_item(frame: &mut Bytes) -> Option<Item> {
    let split = |len: usize, frame: &mut Bytes| (len <= frame.len()).then(|| frame.split_to(len));
    match frame.try_get_u8().ok()? {
        tag::META => {
            let key = frame.try_get_u32_le().ok()? as usize;
            let value = frame.try_get_u32_le().ok()? as usize;
            // Copy the bytes, because callers often keep metas, and a slice would keep the whole frame in memory.
            let key = split(key, frame)?;
            let value = split(value, frame)?;
            Some(Item::Meta { key: Bytes::copy_from_slice(&key), value: Bytes::copy_from_slice(&value) })
        }
        tag @ (tag::RECORD | tag::TOMBSTONE) => {
            // `main` is the revision, and `sub` numbers the writes within it.
            let main = frame.try_get_i64_le().ok()?;
            let sub = frame.try_get_u32_le().ok()?;
            let len = frame.try_get_u32_le().ok()? as usize;
            Some(Item::Record { main, sub, tombstone: tag == tag::TOMBSTONE, bytes: split(len, frame)? })
        }
        _ => None,
    }
}
