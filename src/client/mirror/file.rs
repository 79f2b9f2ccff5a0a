//! The file that holds a mirror: a *listing* of all its key-value pairs at one revision, followed by the changes since.
//!
//! The *origin* identifies the store and the mirrored prefixes. A *stamp* records the mirror's revision and freshness after a frame. The
//! listing may span several frames: its first frame also holds the origin, and its last frame holds the stamp.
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
use std::io::{self, BufReader, Read, Write};
use std::path::{Path, PathBuf};

use bytes::{Buf, BufMut, Bytes};
use prost::Message;

use crate::client::key_after;
use crate::error::{Error, Result};
use crate::proto::KeyValue;
use crate::proto::etcdserverpb::RangeRequest;
use crate::state::mvcc::Pin;
use crate::state::mvcc::range::RangeScan;
use crate::state::mvcc::replica::{Replica, ReplicaLoader};
use crate::storage::files::{if_existing, write_whole_with};
use crate::util::checksum::crc32c;

const NAME: &str = "keys";
const MAGIC: &[u8] = b"quorate mirror 1\n";
const HEAD_BYTES: usize = 12;

/// The size after which the listing continues in another frame.
const LISTING_FRAME_BYTES: usize = 1 << 20;

/// The listing is written in several scans, to save memory. A scan takes at least `SCAN_KEYS_MIN` keys, and more if that is needed to
/// finish in about `SCANS_MAX` scans. The number of scans is limited because each scan may have to count all remaining keys.
const SCAN_KEYS_MIN: i64 = if cfg!(test) { 1 } else { 10_000 };
const SCANS_MAX: i64 = 20;

/// While a file is loaded, the replica's history is trimmed whenever this many bytes of changes have been applied, to limit its memory.
const UNTIDY_BYTES_MAX: u64 = 1 << 20;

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
    /// The mirror has every write that was acknowledged before this time, in microseconds since the Unix epoch; 0 if that is unknown.
    #[prost(uint64, tag = "2")]
    pub confirmed: u64,
    /// The revision up to which a proxy may show the keys to any caller; 0 if there is none.
    #[prost(int64, tag = "3")]
    pub public: i64,
}

impl Frame {
    /// Returns the number of bytes written.
    fn write(&self, file: &mut File) -> io::Result<u64> {
        let body = self.encode_to_vec();
        let mut head = Vec::with_capacity(HEAD_BYTES);
        head.put_u32_le(u32::try_from(body.len()).map_err(|_| io::ErrorKind::FileTooLarge)?);
        head.put_u32_le(crc32c(&body));
        head.put_u32_le(crc32c(&head));

        file.write_all(&head)?;
        file.write_all(&body)?;
        Ok((HEAD_BYTES + body.len()) as u64)
    }
}

/// Reads a file frame by frame, so that only one is in memory.
struct FrameReader {
    path: PathBuf,
    file: BufReader<File>,
    len: u64,
    /// The end of the last complete frame.
    offset: u64,
}

impl FrameReader {
    fn damaged(&self, what: impl ToString) -> Error {
        Error::Corrupt { path: self.path.clone(), offset: Some(self.offset), what: what.to_string() }
    }

    fn read(&mut self, len: usize) -> Result<Bytes> {
        let mut bytes = vec![0; len];
        self.file.read_exact(&mut bytes).map_err(|err| Error::io("read", &self.path, err))?;
        Ok(bytes.into())
    }

    fn is_rest_zero(&mut self) -> Result<bool> {
        let other = (&mut self.file).bytes().find(|byte| !matches!(byte, Ok(0)));
        Ok(other.transpose().map_err(|err| Error::io("read", &self.path, err))?.is_none())
    }

    /// Returns `None` at the end of the file, or at a torn frame.
    fn next(&mut self) -> Result<Option<Frame>> {
        if self.offset + HEAD_BYTES as u64 > self.len {
            return Ok(None);
        }

        let head = self.read(HEAD_BYTES)?;
        let mut fields = &head[..];
        let len = fields.get_u32_le();
        let body_crc = fields.get_u32_le();
        if fields.get_u32_le() != crc32c(&head[..8]) {
            // After a crash, the file may have been extended with zeros instead of the data.
            let is_torn = head.iter().all(|byte| *byte == 0) && self.is_rest_zero()?;
            return if is_torn { Ok(None) } else { Err(self.damaged("a frame header has a wrong checksum")) };
        }

        let end = self.offset + HEAD_BYTES as u64 + u64::from(len);
        if end > self.len {
            return Ok(None);
        }
        let body = self.read(len as usize)?;
        if crc32c(&body) != body_crc {
            // Only the last frame can be torn.
            return if end == self.len { Ok(None) } else { Err(self.damaged("a frame has a wrong checksum")) };
        }

        self.offset = end;
        Frame::decode(body).map(Some).map_err(|err| self.damaged(err))
    }

    fn decode(&self, pairs: Vec<Bytes>) -> Result<Vec<KeyValue>> {
        let decode = |pair| KeyValue::decode(pair).ok().filter(|kv| kv.mod_revision > 0);
        pairs.into_iter().map(decode).collect::<Option<_>>().ok_or_else(|| self.damaged("a key-value pair is invalid"))
    }
}

/// Reads the mirror file in a directory. Returns `None` if there is no file, or if the file has a different origin.
///
/// # Errors
/// `Corrupt`, `Io`; `MirrorTooLarge` if the listing exceeds `bytes_max`.
pub(super) fn load(dir: &Path, origin: &[u8], bytes_max: usize) -> Result<Option<(Replica, Stamp)>> {
    let path = dir.join(NAME);
    let (len, file) = match File::open(&path).and_then(|file| Ok((file.metadata()?.len(), file))) {
        Err(err) if err.kind() == io::ErrorKind::NotFound => return Ok(None),
        opened => opened.map_err(|err| Error::io("read", &path, err))?,
    };
    let mut frames = FrameReader { path, file: BufReader::new(file), len, offset: 0 };
    if len < MAGIC.len() as u64 || frames.read(MAGIC.len())? != MAGIC {
        return Err(frames.damaged("it is not a mirror in format 1"));
    }
    frames.offset = MAGIC.len() as u64;

    // The listing ends with the first frame that has a stamp.
    let mut loader = ReplicaLoader::new(bytes_max)?;
    let mut is_first = true;
    let mut stamp = loop {
        let frame = frames.next()?.ok_or_else(|| frames.damaged("the listing is incomplete"))?;
        if std::mem::take(&mut is_first) && frame.origin != origin {
            tracing::warn!(path = %frames.path.display(), "discarded the mirror on disk: it belongs to another store, or to other prefixes");
            return Ok(None);
        }
        loader.add(frames.decode(frame.pairs)?)?;
        if let Some(stamp) = frame.stamp {
            break stamp;
        }
    };
    let replica = loader.finish(stamp.revision)?;

    // The remaining frames are changes, which are applied one revision at a time.
    let mut tidied_at = frames.offset;
    while let Some(frame) = frames.next()? {
        stamp = frame.stamp.ok_or_else(|| frames.damaged("changes have no revision"))?;
        let pairs = frames.decode(frame.pairs)?;
        for changes in pairs.chunk_by(|a, b| a.mod_revision == b.mod_revision) {
            replica.apply(changes)?;
        }
        replica.advance(stamp.revision);
        if frames.offset - tidied_at > UNTIDY_BYTES_MAX {
            replica.tidy()?;
            tidied_at = frames.offset;
        }
    }

    if frames.offset < len {
        tracing::warn!(path = %frames.path.display(), revision = stamp.revision, "ignored the torn or damaged end of the mirror on disk");
    }
    Ok(Some((replica, stamp)))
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
        write_whole_with(dir, NAME, |file| {
            file.write_all(MAGIC)?;

            let mut frame = Frame { origin, ..Frame::default() };
            let mut bytes = 0;
            let mut request = RangeRequest::prefix("").with_limit(SCAN_KEYS_MIN);
            loop {
                // The 0 is the number of bytes of values that the scan may hold in memory. The pairs are fetched one at a time below, with
                // their values (`keys_only` is false).
                let scanned = RangeScan::new(&request, pin.at(), 0).run(pin).map_err(io::Error::other)?;
                let mut last = None;
                for hit in scanned.hits {
                    bytes += hit.len;
                    let pair = hit.fetch(Some(pin), false).map_err(io::Error::other)?;
                    frame.pairs.push(pair.to_bytes());
                    last = Some(pair);
                    if bytes >= LISTING_FRAME_BYTES {
                        std::mem::take(&mut frame).write(file)?;
                        bytes = 0;
                    }
                }

                if !scanned.more {
                    break;
                }
                let Some(last) = last else { break };
                request.key = key_after(&last.decode()?.key);
                // `count` is the number of keys that remained before this scan. Raise the limit, so that about `SCANS_MAX` scans suffice.
                request.limit = request.limit.max(scanned.count / SCANS_MAX);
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
        let mut loader = ReplicaLoader::new(usize::MAX).unwrap();
        loader.add(vec![pair("a", 2, 1), pair("b", 4, 1)]).unwrap();
        let replica = loader.finish(5).unwrap();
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
        let (replica, stamp) = load(dir, b"origin", usize::MAX).ok()??;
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
        assert!(load(dir.path(), b"another store", usize::MAX).unwrap().is_none());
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
