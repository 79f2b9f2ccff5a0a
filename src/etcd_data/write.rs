//! Writes the Raft state of an etcd member: a `.snap` file, and a WAL that continues from it. Together with a database, they form a data
//! directory on which etcd 3.5 and later can start.

use std::fs::File;
use std::io::{self, BufWriter, Write};
use std::path::{Path, PathBuf};

use bytes::Bytes;
use prost::Message;

use super::members::EtcdMembers;
use super::records::{
    CHECKSUM, COMMAND, ENTRY, Entry, HARD_STATE, HardState, METADATA, Metadata, Record, SNAPSHOT, SnapContent, SnapFile, SnapMetadata,
    Snapshot,
};
use super::v2_store;
use crate::error::{Error, Result};
use crate::storage::files;
use crate::util::checksum::{crc32c, crc32c_append};

/// The name of a WAL's first file: its sequence number, and the first index that it may hold.
const FIRST_SEGMENT: &str = "0000000000000000-0000000000000000.wal";

/// The last entry in an etcd member's database, and the members as of that entry.
pub(crate) struct EtcdPosition {
    pub term: u64,
    pub index: u64,
    pub members: EtcdMembers,
}

impl EtcdPosition {
    fn snapshot(&self) -> Snapshot {
        Snapshot { index: self.index, term: self.term, configuration: Some(self.members.configuration()) }
    }
}

/// Writes the `.snap` file of a position into `dir`, durably.
///
/// # Errors
/// `Io`.
pub(crate) fn write_snap_file(dir: &Path, position: &EtcdPosition) -> Result<()> {
    let metadata = SnapMetadata { configuration: position.members.configuration(), index: position.index, term: position.term };
    let data = SnapContent { store: v2_store::encode(&position.members).into(), metadata }.encode_to_vec();
    let file = SnapFile { crc: crc32c(&data), data: data.into() };
    files::write_whole(dir, &position.snapshot().file_name(), &file.encode_to_vec())
}

/// A WAL that is being written. It is a temporary file until it is [finished](Self::finish).
pub(crate) struct EtcdLogWriter {
    dir: PathBuf,
    file: BufWriter<tempfile::NamedTempFile>,
    /// The running checksum of the data of all records so far.
    crc: u32,
    member_id: u64,
    /// The index that the WAL records as committed. It stays at the starting position.
    committed: u64,
    /// The index of the last entry; it begins at the starting position.
    last: u64,
}

impl EtcdLogWriter {
    /// Starts a WAL in `dir` that continues from `position`.
    ///
    /// # Errors
    /// `Io`.
    pub fn create(dir: &Path, cluster_id: u64, member_id: u64, position: &EtcdPosition) -> Result<EtcdLogWriter> {
        files::make_dir(dir)?;
        let file = tempfile::NamedTempFile::with_prefix_in("export-", dir).map_err(|err| Error::io("create a file in", dir, err))?;
        let last = position.index;
        let mut log = EtcdLogWriter { dir: dir.to_owned(), file: BufWriter::new(file), crc: 0, member_id, committed: last, last };
        log.write(CHECKSUM, Vec::new())?;
        log.write(METADATA, Metadata { member_id, cluster_id }.encode_to_vec())?;
        log.write(SNAPSHOT, position.snapshot().encode_to_vec())?;
        Ok(log)
    }

    /// The index of the last entry.
    pub fn last(&self) -> u64 {
        self.last
    }

    /// Appends an entry that is not known to be committed. If `data` is empty, etcd applies the entry as a no-op.
    ///
    /// # Errors
    /// `Io`.
    pub fn append(&mut self, term: u64, data: Bytes) -> Result<()> {
        self.append_kind(COMMAND, term, data)
    }

    /// Like `append`, for an entry of any of etcd's entry types.
    pub(super) fn append_kind(&mut self, kind: i32, term: u64, data: Bytes) -> Result<()> {
        self.last += 1;
        self.write(ENTRY, Entry { kind, term, index: self.last, data }.encode_to_vec())
    }

    /// Records the member as having voted in `term`, so that it cannot elect a second leader in that term. Then syncs the file, gives it
    /// its final name, and returns its path.
    ///
    /// # Errors
    /// `Io`.
    pub fn finish(mut self, term: u64) -> Result<PathBuf> {
        self.write(HARD_STATE, HardState { term, vote: self.member_id, committed: self.committed }.encode_to_vec())?;
        let path = self.dir.join(FIRST_SEGMENT);
        let persist = || -> io::Result<File> {
            let file = self.file.into_inner().map_err(io::IntoInnerError::into_error)?;
            file.as_file().sync_all()?;
            Ok(file.persist(&path)?)
        };
        persist().map_err(|err| Error::io("write", &path, err))?;
        files::sync_dir(&self.dir).map(|()| path)
    }

    /// Writes one record in etcd's framing: an 8-byte length, the record, and padding to a multiple of 8 bytes.
    fn write(&mut self, kind: i64, data: Vec<u8>) -> Result<()> {
        self.crc = crc32c_append(self.crc, &data);
        let mut record = Record { kind, crc: self.crc, data: data.into() }.encode_to_vec();
        let length = record.len() as u64;
        let padding = length.next_multiple_of(8) - length;
        // The top byte of the length holds 0x80 plus the padding, if there is any.
        let head = if padding == 0 { length } else { length | (0x80 | padding) << 56 };
        record.resize((length + padding) as usize, 0);
        let written = self.file.write_all(&head.to_le_bytes()).and_then(|()| self.file.write_all(&record));
        written.map_err(|err| Error::io("write a WAL in", &self.dir, err))
    }
}
