//! Writing a snapshot: a stream of checksummed frames that hold the *items*, which are named values (*metas*) and records of the history.
//! The [parent module](super) describes the format. The caller takes the stream in *chunks* of a fixed size, which are unrelated to the
//! frames.

use bytes::{BufMut, Bytes, BytesMut};

use super::{
    BLOCK, CHUNK, END_LEN, FORMAT, FORMAT_WITHOUT_SHA, FRAME_HEAD, FRAME_MAX, Header, Item, ItemChecker, MAGIC, META_HEAD, RECORD_HEAD,
    SHA_LEN, Summary, Trailer, frame_head, kind, refused, tag,
};
use crate::error::Result;
use crate::util::checksum::Sha256;

/// Encodes a snapshot, item by item.
///
/// ```text
/// let mut encoder = Encoder::new(&header)?;
/// for item in items {
///     encoder.push(&item)?;
///     while let Some(chunk) = encoder.next_chunk() { send(chunk) }
/// }
/// encoder.finish();
/// while let Some(chunk) = encoder.next_chunk() { send(chunk) }
/// ```
///
/// If the producer fails halfway it can simply stop: without its end frame, the stream is not a valid snapshot.
pub struct Encoder {
    header: Header,
    /// Checks the order and the sizes of the items, and counts them for the end frame.
    checker: ItemChecker,
    /// The payload of the open frame of items. It exceeds `frame_max` bytes only for a single large item, which gets a frame of its own.
    frame: Vec<u8>,
    frame_max: usize,
    /// Complete frames that the caller has not taken yet. The buffer holds less than [`CHUNK`] bytes before each item is added, so it never
    /// exceeds one chunk, one frame and one item.
    out: BytesMut,
    /// The sequence number of the next frame.
    sequence: u64,
    /// The length of the stream so far, without the open `frame` and the *trailer*, the SHA-256 that ends the stream.
    size: u64,
    /// The hash of those bytes. `None` with `Trailer::Zeros`, which only transfers between members use.
    sha: Option<Sha256>,
    /// Set once the snapshot is finished.
    summary: Option<Summary>,
}

impl Encoder {
    /// Starts a snapshot.
    ///
    /// # Errors
    /// `Error::Failed` if the header is inconsistent or its version is too long.
    #[cfg(any(test, fuzzing))]
    pub fn new(header: &Header) -> Result<Encoder> {
        Encoder::with_trailer(header, Trailer::Sha256)
    }

    pub(crate) fn with_trailer(header: &Header, trailer: Trailer) -> Result<Encoder> {
        Encoder::with_frame_max(header, trailer, FRAME_MAX)
    }

    pub(super) fn with_frame_max(header: &Header, trailer: Trailer, frame_max: usize) -> Result<Encoder> {
        header.check().map_err(refused)?;
        let (format, sha) = match trailer {
            Trailer::Sha256 => (FORMAT, Some(Sha256::new())),
            Trailer::Zeros => (FORMAT_WITHOUT_SHA, None),
        };

        let mut encoder = Encoder {
            header: header.clone(),
            checker: ItemChecker { revision: header.revision, ..ItemChecker::default() },
            frame: Vec::with_capacity(frame_max),
            frame_max,
            out: BytesMut::with_capacity(2 * CHUNK),
            sequence: 0,
            size: 0,
            sha,
            summary: None,
        };
        encoder.emit(&MAGIC);
        encoder.emit_frame(kind::HEADER, &header.encode(format));
        Ok(encoder)
    }

    /// Adds an item.
    ///
    /// # Errors
    /// `Error::Failed` if the item is too large or out of order, if the caller has not taken all full chunks, or if the snapshot is
    /// finished. The item is then not added. Every cause except an oversized item is a bug in the caller.
    pub fn push(&mut self, item: &Item) -> Result<()> {
        if self.summary.is_some() || self.out.len() >= CHUNK {
            return Err(refused("an item was pushed after the end, or before all chunks were taken".into()));
        }
        self.checker.take(item).map_err(refused)?;

        let len = match item {
            Item::Meta { key, value } => META_HEAD + key.len() + value.len(),
            Item::Record { bytes, .. } => RECORD_HEAD + bytes.len(),
        };
        if self.frame.len() + len > self.frame_max {
            self.close_frame();
        }

        // The lengths fit in a `u32`, because they were checked to be at most ITEM_MAX.
        match item {
            Item::Meta { key, value } => {
                self.frame.put_u8(tag::META);
                self.frame.put_u32_le(key.len() as u32);
                self.frame.put_u32_le(value.len() as u32);
                self.frame.put_slice(key);
                self.frame.put_slice(value);
            }
            Item::Record { main, sub, tombstone, bytes } => {
                self.frame.put_u8(if *tombstone { tag::TOMBSTONE } else { tag::RECORD });
                self.frame.put_i64_le(*main);
                self.frame.put_u32_le(*sub);
                self.frame.put_u32_le(bytes.len() as u32);
                self.frame.put_slice(bytes);
            }
        }
        if self.frame.len() >= self.frame_max {
            self.close_frame();
        }
        Ok(())
    }

    /// Ends the snapshot; the remaining chunks can be taken afterwards. Calling it again has no effect.
    pub fn finish(&mut self) -> Summary {
        if let Some(summary) = &self.summary {
            return summary.clone();
        }
        self.close_frame();

        let mut end = [0; END_LEN];
        let mut fields = &mut end[..];
        fields.put_u64_le(self.checker.metas);
        fields.put_u64_le(self.checker.records);
        fields.put_u64_le(self.checker.content_bytes);
        self.emit_frame(kind::END, &end);

        // The padding frame, including its own head, must end at a multiple of `BLOCK`.
        let padding = padding(self.size + FRAME_HEAD as u64);
        self.emit_frame(kind::PADDING, &[0; BLOCK as usize][..padding]);

        let sha256 = self.sha.as_ref().map_or([0; SHA_LEN], Sha256::hash);
        self.out.put_slice(&sha256);
        let summary = self.checker.summary(&self.header, self.size + SHA_LEN as u64, sha256);
        self.summary.insert(summary).clone()
    }

    /// The next [`CHUNK`] bytes, if available. After [`finish`](Encoder::finish), this also returns the final partial chunk.
    pub fn next_chunk(&mut self) -> Option<Bytes> {
        // `ready` is the size of the chunk to return: a whole one before `finish`, and afterwards whatever is left, up to a whole one.
        let ready = if self.summary.is_some() { self.out.len().min(CHUNK) } else { CHUNK };
        (ready > 0 && self.out.len() >= ready).then(|| self.out.split_to(ready).freeze())
    }

    fn close_frame(&mut self) {
        if !self.frame.is_empty() {
            let mut frame = std::mem::take(&mut self.frame);
            self.emit_frame(kind::ITEMS, &frame);
            frame.clear();
            frame.shrink_to(self.frame_max); // release the extra capacity left by a large item
            self.frame = frame;
        }
    }

    fn emit_frame(&mut self, kind: u8, payload: &[u8]) {
        let head = frame_head(kind, self.sequence, payload);
        self.sequence += 1;
        self.emit(&head);
        self.emit(payload);
    }

    fn emit(&mut self, bytes: &[u8]) {
        if let Some(sha) = &mut self.sha {
            sha.update(bytes);
        }
        self.size += bytes.len() as u64;
        self.out.put_slice(bytes);
    }
}

/// The number of zero bytes that pad `size` to the next multiple of the block size.
fn padding(size: u64) -> usize {
    (size.next_multiple_of(BLOCK) - size) as usize
}

/// Writes a whole snapshot, for tests. `path` is named in errors.
///
/// # Errors
/// Errors from `items` or the encoder, and `Error::Io`.
#[cfg(any(test, fuzzing))]
pub fn write(
    header: &Header,
    items: impl IntoIterator<Item = Result<Item>>,
    mut writer: impl std::io::Write,
    path: &std::path::Path,
) -> Result<Summary> {
    let mut write_chunks = |encoder: &mut Encoder| {
        let mut chunks = std::iter::from_fn(|| encoder.next_chunk());
        chunks.try_for_each(|chunk| writer.write_all(&chunk)).map_err(|e| crate::error::Error::io("write the snapshot", path, e))
    };
    let mut encoder = Encoder::new(header)?;
    for item in items {
        encoder.push(&item?)?;
        write_chunks(&mut encoder)?;
    }
    let summary = encoder.finish();
    write_chunks(&mut encoder)?;
    Ok(summary)
}
