//! The file that holds a mirror: a listing, followed by the changes since.
//!
//! ```text
//! "quorate mirror 1\n"
//! frame*     length: u32, CRC-32C of the body: u32, CRC-32C of these 8 bytes: u32 (all little-endian), body: a Frame
//!
//! frames     the origin; the listing's pairs; a stamp with its revision; then any number of frames with changes and a stamp
//! ```
//!
//! # Invariants
//! - The listing is replaced atomically. Each appended frame is synced before the next is written, so a crash can tear only the last frame.
//!   A torn frame is ignored, which leaves the file at an earlier revision. Any other damage makes the file unusable.

use std::fs::{File, OpenOptions};
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use bytes::{Buf, BufMut, Bytes};
use crc32c::crc32c;
use prost::Message;

use crate::error::{Error, Result};
use crate::mvcc::Pin;
use crate::mvcc::range::RangeScan;
use crate::mvcc::replica::Replica;
use crate::proto::KeyValue;
use crate::proto::etcdserverpb::RangeRequest;
use crate::storage::files::{if_existing, read_existing, write_whole_with};

const NAME: &str = "keys";
const MAGIC: &[u8] = b"quorate mirror 1\n";
const HEAD_BYTES: usize = 12;

/// The size after which the listing continues in another frame.
const LISTING_FRAME_BYTES: usize = 1 << 20;

#[derive(Clone, PartialEq, Message)]
struct Frame {
    /// Identifies the store and the prefixes.
    #[prost(bytes = "bytes", tag = "1")]
    origin: Bytes,
    /// Encoded pairs. A deletion has version 0.
    #[prost(bytes = "bytes", repeated, tag = "2")]
    pairs: Vec<Bytes>,
    #[prost(message, optional, tag = "3")]
    stamp: Option<Stamp>,
}

/// The state of the mirror after a frame.
#[derive(Clone, Copy, PartialEq, Message)]
pub(super) struct Stamp {
    #[prost(int64, tag = "1")]
    pub revision: i64,
    /// The time of the last confirmation, in microseconds since the Unix epoch.
    #[prost(uint64, tag = "2")]
    pub confirmed: u64,
    /// The revision up to which any caller may read the keys; 0 if there is none.
    #[prost(int64, tag = "3")]
    pub public: i64,
}

impl Frame {
    /// Returns the bytes written.
    fn write(&self, file: &mut File) -> io::Result<u64> {
        let body = self.encode_to_vec();
        let mut head = Vec::with_capacity(HEAD_BYTES);
        head.put_u32_le(u32::try_from(body.len()).map_err(|_| io::ErrorKind::FileTooLarge)?);
        head.put_u32_le(crc32c(&body));
        head.put_u32_le(crc32c(&head));
        file.write_all(&head).and_then(|()| file.write_all(&body)).map(|()| (HEAD_BYTES + body.len()) as u64)
    }

    /// Consumes the next frame. Returns `None` at the end of the file, or at a torn frame.
    fn read(rest: &mut Bytes) -> Result<Option<Frame>, String> {
        let Some(mut head) = rest.get(..HEAD_BYTES) else { return Ok(None) };
        let len = head.get_u32_le() as usize;
        let body_crc = head.get_u32_le();
        let head_crc = head.get_u32_le();
        if head_crc != crc32c(&rest[..8]) {
            // After a crash, the file may have been extended with zeros instead of the data.
            return if rest.iter().all(|byte| *byte == 0) { Ok(None) } else { Err("a frame header has a wrong checksum".into()) };
        }
        let end = HEAD_BYTES + len;
        match rest.get(HEAD_BYTES..end) {
            Some(body) if crc32c(body) == body_crc => {}
            _ if end >= rest.len() => return Ok(None),
            _ => return Err("a frame has a wrong checksum".into()),
        }
        Frame::decode(rest.split_to(end).slice(HEAD_BYTES..)).map(Some).map_err(|err| err.to_string())
    }
}

/// Reads the mirror file in a directory. Returns `None` if there is no file, or if the file has a different origin.
///
/// # Errors
/// `Corrupt`, `Io`.
pub(super) fn load(dir: &Path, origin: &[u8]) -> Result<Option<(Replica, Stamp)>> {
    let path = dir.join(NAME);
    let Some(bytes) = read_existing(&path).map_err(|err| Error::io("read", &path, err))? else { return Ok(None) };
    let len = bytes.len();
    let mut rest = Bytes::from(bytes);
    let damaged = |rest: &Bytes, what: String| Error::Corrupt { path: path.clone(), offset: Some((len - rest.len()) as u64), what };
    if !rest.starts_with(MAGIC) {
        return Err(damaged(&rest, "it is not a mirror in format 1".into()));
    }
    rest.advance(MAGIC.len());
    let mut pairs = Vec::new();
    let mut loaded = None::<(Replica, Stamp)>;
    let mut is_first = true;
    while let Some(frame) = Frame::read(&mut rest).map_err(|what| damaged(&rest, what))? {
        if std::mem::take(&mut is_first) && frame.origin != origin {
            tracing::warn!(path = %path.display(), "discarded the mirror on disk: it belongs to another store, or to other prefixes");
            return Ok(None);
        }
        for pair in frame.pairs {
            let pair = KeyValue::decode(pair).ok().filter(|kv| kv.mod_revision > 0);
            pairs.push(pair.ok_or_else(|| damaged(&rest, "a key-value pair is invalid".into()))?);
        }
        let Some(stamp) = frame.stamp else { continue };
        let pairs = std::mem::take(&mut pairs);
        let replica = match loaded.take() {
            None => Replica::new(stamp.revision, pairs)?,
            Some((replica, _)) => {
                pairs.chunk_by(|a, b| a.mod_revision == b.mod_revision).try_for_each(|changes| replica.apply(changes))?;
                replica.advance(stamp.revision);
                replica
            }
        };
        loaded = Some((replica, stamp));
    }
    if let Some((_, stamp)) = loaded.as_ref().filter(|_| !rest.is_empty()) {
        tracing::warn!(path = %path.display(), revision = stamp.revision, "ignored the torn or damaged end of the mirror on disk");
    }
    loaded.map(Some).ok_or_else(|| damaged(&rest, "the listing is incomplete".into()))
}

/// # Errors
/// `Io`.
pub(super) fn remove(dir: &Path) -> Result<()> {
    if_existing(std::fs::remove_file(dir.join(NAME))).map_err(|err| Error::io("remove", dir.join(NAME), err))
}

/// A mirror file that is open for appending changes. After an error it has to be created again.
pub(super) struct MirrorFile {
    path: PathBuf,
    file: File,
    /// The size of the changes after the listing.
    pub appended_bytes: u64,
}

impl MirrorFile {
    /// Replaces the file with a listing of the pinned revision.
    ///
    /// # Errors
    /// `Io`.
    pub fn create(dir: &Path, origin: Bytes, pin: &Pin, stamp: Stamp) -> Result<MirrorFile> {
        let hits = RangeScan::new(&RangeRequest::prefix(""), pin.at(), usize::MAX).run(pin)?.hits;
        write_whole_with(dir, NAME, |file| {
            file.write_all(MAGIC)?;
            let mut frame = Frame { origin, ..Frame::default() };
            let mut bytes = 0;
            for hit in hits {
                bytes += hit.len;
                frame.pairs.push(hit.fetch(Some(pin), false).map_err(io::Error::other)?.to_bytes());
                if bytes >= LISTING_FRAME_BYTES {
                    std::mem::take(&mut frame).write(file)?;
                    bytes = 0;
                }
            }
            Frame { stamp: Some(stamp), ..frame }.write(file).map(drop)
        })?;
        let path = dir.join(NAME);
        let file = OpenOptions::new().append(true).open(&path).map_err(|err| Error::io("open", &path, err))?;
        Ok(MirrorFile { path, file, appended_bytes: 0 })
    }

    /// # Errors
    /// `Io`.
    pub fn append(&mut self, changes: Vec<Bytes>, stamp: Stamp) -> Result<()> {
        let frame = Frame { pairs: changes, stamp: Some(stamp), ..Frame::default() };
        let written = frame.write(&mut self.file).and_then(|bytes| self.file.sync_data().map(|()| bytes));
        self.appended_bytes += written.map_err(|err| Error::io("write", &self.path, err))?;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pair(key: &'static str, revision: i64, version: i64) -> KeyValue {
        KeyValue { key: key.into(), create_revision: 2 * version, mod_revision: revision, version, ..KeyValue::default() }
    }

    /// Writes a file with the revisions 5, 7 and 9, and returns its bytes.
    fn sample(dir: &Path) -> Vec<u8> {
        let replica = Replica::new(5, vec![pair("a", 2, 1), pair("b", 4, 1)]).unwrap();
        let stamp = |revision| Stamp { revision, confirmed: 1, public: revision };
        let mut file = MirrorFile::create(dir, "origin".into(), &replica.store().pin(0).unwrap(), stamp(5)).unwrap();
        for (revision, changes) in [(7, vec![pair("a", 7, 0), pair("c", 7, 1)]), (9, vec![pair("d", 8, 1)])] {
            file.append(changes.iter().map(|kv| kv.encode_to_vec().into()).collect(), stamp(revision)).unwrap();
        }
        std::fs::read(dir.join(NAME)).unwrap()
    }

    /// Loads the bytes, checks that the keys match the loaded revision, and returns that revision.
    fn revision_of(dir: &Path, bytes: &[u8]) -> Option<i64> {
        std::fs::write(dir.join(NAME), bytes).unwrap();
        let (replica, stamp) = load(dir, b"origin").ok()??;
        let keys: String = "abcd".chars().filter(|key| replica.store().get(&[*key as u8], 0).unwrap().is_some()).collect();
        assert!([(5, "ab"), (7, "bc"), (9, "bcd")].contains(&(stamp.revision, &keys)), "{keys} at {}", stamp.revision);
        assert_eq!(replica.store().revision(), stamp.revision);
        Some(stamp.revision)
    }

    #[test]
    fn truncated_file_loads_a_complete_revision_or_nothing() {
        let dir = tempfile::tempdir().unwrap();
        let bytes = sample(dir.path());
        let mut revisions: Vec<_> = (0..=bytes.len()).map(|len| revision_of(dir.path(), &bytes[..len])).collect();
        revisions.dedup();
        assert_eq!(revisions, [None, Some(5), Some(7), Some(9)]);
        assert_eq!(revision_of(dir.path(), &[&bytes[..], &[0; 100]].concat()), Some(9));
        assert!(load(dir.path(), b"another store").unwrap().is_none());
    }

    #[test]
    fn every_flipped_bit_is_detected() {
        let dir = tempfile::tempdir().unwrap();
        let bytes = sample(dir.path());
        let flipped = |bit: usize| {
            let mut bytes = bytes.clone();
            bytes[bit / 8] ^= 1 << (bit % 8);
            revision_of(dir.path(), &bytes)
        };
        let mut revisions: Vec<_> = (0..8 * bytes.len()).map(flipped).collect();
        revisions.dedup();
        // Damage in the body of the last frame looks like a torn write.
        assert_eq!(revisions, [None, Some(7)]);
    }
}
