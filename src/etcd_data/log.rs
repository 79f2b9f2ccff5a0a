//! Reads an etcd WAL: the member's ids and term, and the entries that have not reached its database. Also reads the earlier entries that
//! are needed to rebuild the *v2 store*, the legacy tree in which etcd 3.5 keeps its member list.
//!
//! etcd acknowledges a command once it is in the WAL, but commits its database only ten times a second. After a kill, the last commands
//! exist only in the WAL.
//!
//! [`EtcdLog::open`] scans all files once, verifies their checksums, and notes where the needed entries are. [`EtcdLog::entries`] later
//! reads and decodes the entries that the database lacks. The format is:
//!
//! ```text
//! file     records, then zeros; the checksum continues in the next file
//! record   length u64 (its top byte: 0x80 + the padding's length, or 0) | kind, CRC-32C of all data so far, data | padding
//! entry    kind, term, index, command         a repeated index replaces the earlier entry and all after it
//! ```
//!
//! # Invariants
//! - No entry is skipped: a gap, or any damage other than a torn tail, is an error that names the file and offset.
//! - Only the entries' locations and one entry at a time are held in memory.

use std::fs::File;
use std::io::{BufRead, BufReader, Read};
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use prost::Message;
use rustix::fs::{FlockOperation, fcntl_lock};
use rustix::io::Errno;

use super::commands::{Alarms, Payload, decode_command};
use super::members::ConfChange;
use super::records::{
    CHECKSUM, COMMAND, CONF_CHANGE, ENTRY, Entry, HARD_STATE, HardState, METADATA, Metadata, Record, SNAPSHOT, Snapshot, V2Request,
};
use crate::error::{Error, Result};
use crate::proto::etcdserverpb::AlarmMember;
use crate::raft::{LogId, log_id};
use crate::state::snapshot::ITEM_MAX;
use crate::storage::files;
use crate::storage::wal::GUARD_NAME;
use crate::util::checksum::crc32c_append;

/// Maximum record size, equal to the storage's limit. etcd's default request limit is a twentieth of this size.
const RECORD_BYTES_MAX: u64 = ITEM_MAX as u64;

/// The size of a disk sector, used to recognize a *torn* record: one that a crash left partly written. etcd fills its files with zeros in
/// advance, and disks write whole sectors, so a torn record has at least one sector of zeros.
const SECTOR_BYTES: u64 = 512;

static ZEROS: [u8; 4096] = [0; 4096];

/// The location of an entry's record (an index into `EtcdLog::files`, an offset and a length), with the entry's kind and term.
#[derive(Clone, Copy)]
struct Location {
    file: usize,
    at: u64,
    bytes: u64,
    kind: i32,
    term: u64,
}

/// The entries of an etcd WAL after the last entry of its database.
pub(crate) struct EtcdLog {
    files: Vec<(PathBuf, File)>,
    metadata: Metadata,
    /// The greatest term in any record.
    term: u64,
    /// The index and term of the database's last entry, which precedes `entries`.
    applied: (u64, u64),
    /// The alarms that are active at that entry.
    alarms: Vec<AlarmMember>,
    /// The entries that the database lacks, in order.
    entries: Vec<Location>,
    /// The membership changes and v2 requests up to the database's last entry, with their indexes.
    earlier: Vec<(u64, Location)>,
    /// The indexes of the newest gapless run of entries. This run determines which [snapshots](Self::snapshots) are usable.
    contiguous: Range<u64>,
    /// The WAL's records of `.snap` files, oldest first. Each such file holds the v2 store as of one entry.
    snapshots: Vec<Snapshot>,
    /// Whether the WAL lacks the database's last entry.
    is_behind: bool,
    /// The greatest index of an entry or a snapshot.
    last: u64,
    /// The greatest index that the WAL records as committed.
    committed: u64,
}

/// The WAL files in a directory, in order. Leaves out `GUARD_NAME`, the empty file with which quorate keeps etcd out of its own log.
pub(crate) fn segments(dir: &Path) -> Result<Vec<PathBuf>> {
    let mut paths: Vec<_> = files::list_with_prefix(dir, "")?.into_iter().map(|(_, path)| path).collect();
    paths.retain(|path| path.extension().is_some_and(|ending| ending == "wal") && !path.ends_with(GUARD_NAME));
    paths.sort();
    Ok(paths)
}

pub(crate) fn has_segments(dir: &Path) -> bool {
    segments(dir).is_ok_and(|paths| !paths.is_empty())
}

impl EtcdLog {
    /// Finds the entries after index `after`, the database's last entry. `alarms` are the alarms active at that index.
    ///
    /// A follower applies entries while it is still saving them, so its database can be ahead of its WAL. To allow that, pass the term of
    /// the database's last entry as `term`. With `None`, a WAL that ends before `after` counts as corrupt.
    ///
    /// # Errors
    /// `Locked` while etcd writes the log, `Io` if it cannot be read, and `Corrupt` if it is damaged.
    pub fn open(dir: &Path, after: u64, term: Option<u64>, alarms: Vec<AlarmMember>) -> Result<EtcdLog> {
        let open = |path: PathBuf| match File::open(&path) {
            Ok(file) => Ok((path, file)),
            Err(err) => Err(Error::io("open", &path, err)),
        };
        let files = segments(dir)?.into_iter().map(open).collect::<Result<Vec<_>>>()?;
        // Refuse a WAL that etcd is writing; a running etcd holds an `fcntl` lock on the last file. Locking the database is not enough,
        // because a copy of a data directory may link to the WAL of its running original.
        if let Some((_, last)) = files.last()
            && matches!(fcntl_lock(last, FlockOperation::NonBlockingLockShared), Err(Errno::AGAIN | Errno::ACCESS))
        {
            return Err(Error::Locked { path: dir.to_owned() });
        }

        let mut log = EtcdLog {
            files,
            metadata: Metadata::default(),
            term: 0,
            applied: (after, 0),
            alarms,
            entries: Vec::new(),
            earlier: Vec::new(),
            contiguous: 0..0,
            snapshots: Vec::new(),
            is_behind: false,
            last: 0,
            committed: 0,
        };
        let mut crc = 0;
        for file in 0..log.files.len() {
            log.scan(file, &mut crc)?;
        }

        // `log.applied.1` is now the term that the WAL has at index `after`, or 0 if it has nothing there.
        if let Some(term) = term.filter(|term| log.committed < after && *term != log.applied.1) {
            // The database is ahead: the WAL has not committed index `after`, and has either no entry there, or one of another term. Any
            // later entries in the WAL are then outdated.
            log.entries.clear();
            log.applied.1 = term;
            log.term = log.term.max(term);
            log.is_behind = true;
        } else if log.last < after {
            let what = format!("the log does not match the database: it ends at entry {}, but the database is at entry {after}", log.last);
            return Err(Error::Corrupt { path: dir.to_owned(), offset: None, what });
        }

        // A snapshot from the leader replaces the log, but the WAL keeps the old entries, even those after the snapshot's index. Terms
        // never decrease within a log, so entries with a lower term than the database's last entry are such leftovers.
        if log.entries.first().is_some_and(|first| first.term < log.applied.1) {
            log.entries.clear();
        }
        Ok(log)
    }

    /// The ids of the cluster and of the member.
    pub fn ids(&self) -> (u64, u64) {
        (self.metadata.cluster_id, self.metadata.member_id)
    }

    /// The member's current term.
    pub fn term(&self) -> u64 {
        self.term
    }

    pub fn applied_index(&self) -> u64 {
        self.applied.0
    }

    pub fn applied_term(&self) -> u64 {
        self.applied.1
    }

    /// The alarms that are active before the first entry is applied.
    pub fn alarms(&self) -> &[AlarmMember] {
        &self.alarms
    }

    /// The number of entries after the database's last entry that the WAL does not record as committed.
    pub fn uncommitted(&self) -> u64 {
        // The index of the last entry, minus the last committed index. The database's entries are all committed.
        (self.applied.0 + self.entries.len() as u64).saturating_sub(self.committed.max(self.applied.0))
    }

    /// Whether the database has entries that the WAL lacks.
    pub(super) fn is_behind(&self) -> bool {
        self.is_behind
    }

    /// The usable snapshots, newest first: those after which the WAL has every entry up to the database's last one. A snapshot at the
    /// database's last entry is always usable.
    pub(super) fn snapshots(&self) -> impl Iterator<Item = &Snapshot> {
        self.snapshots.iter().rev().filter(|snapshot| snapshot.index == self.applied.0 || snapshot.index + 1 >= self.contiguous.start)
    }

    /// The membership changes and v2 requests after a snapshot, up to the database's last entry.
    pub(super) fn changes_since(&self, snapshot: &Snapshot) -> impl Iterator<Item = Result<Payload>> {
        let since = self.earlier.iter().filter(|(index, _)| *index > snapshot.index);
        // Alarms only decide whether commands were rejected, and these entries hold no commands.
        since.map(|(_, location)| self.payload(*location, location.term, &mut Alarms::default()))
    }

    /// Whether the WAL's files are in this directory.
    pub fn is_in(&self, dir: &Path) -> bool {
        self.files.first().and_then(|(path, _)| path.parent()).is_some_and(|own| files::resolved(own) == files::resolved(dir))
    }

    /// Removes the entries that bootstrap the cluster, passes them to `add`, and counts them as applied. They are the only entries of term
    /// 1, and are always committed.
    ///
    /// # Errors
    /// As [`open`](Self::open).
    pub(super) fn take_initial_members(&mut self, mut add: impl FnMut(&ConfChange)) -> Result<()> {
        let count = self.entries.iter().take_while(|entry| (entry.kind, entry.term) == (CONF_CHANGE, 1)).count();
        for location in self.entries.drain(..count).collect::<Vec<_>>() {
            add(&self.conf_change(location)?);
            self.applied = (self.applied.0 + 1, location.term);
        }
        Ok(())
    }

    fn damaged(&self, file: usize, at: u64, what: &str) -> Error {
        let path = self.files.get(file).map(|(path, _)| path.clone()).unwrap_or_default();
        Error::Corrupt { path, offset: Some(at), what: what.to_owned() }
    }

    /// Reads all records of the file at index `number`. `crc` is the running checksum, which continues from file to file.
    fn scan(&mut self, number: usize, crc: &mut u32) -> Result<()> {
        let Some((path, file)) = self.files.get(number) else { return Ok(()) };
        let path = path.clone();
        let failed = |err| Error::io("read", &path, err);
        let end = file.metadata().map_err(failed)?.len();
        let mut reader = BufReader::with_capacity(1 << 20, file.try_clone().map_err(failed)?);
        let mut at = 0;
        let is_last = number + 1 == self.files.len();

        while at + 8 <= end {
            let mut length = [0; 8];
            reader.read_exact(&mut length).map_err(failed)?;
            let length = u64::from_le_bytes(length);
            if length == 0 {
                break;
            }

            // The low 56 bits are the record's length. If the top bit is set, the lowest three bits of the top byte are the length of its
            // padding.
            let bytes = length & (u64::MAX >> 8);
            let padding = if length >> 63 == 1 { (length >> 56) & 7 } else { 0 };
            let begin = at + 8;
            if begin + bytes + padding > end {
                if is_last && bytes <= RECORD_BYTES_MAX {
                    // The rest of the file is a torn record. Consume it, so that the check after the loop does not take it for further
                    // data.
                    std::io::copy(&mut reader, &mut std::io::sink()).map_err(failed)?;
                    break;
                }
                return Err(self.damaged(number, at, "a record is longer than the file"));
            }
            if bytes > RECORD_BYTES_MAX {
                return Err(self.damaged(number, at, &format!("a record has {bytes} bytes; at most {RECORD_BYTES_MAX} are supported")));
            }

            let mut record = vec![0; (bytes + padding) as usize];
            reader.read_exact(&mut record).map_err(failed)?;
            // This only matters if the checksum fails below: it then tells a torn write from damage.
            let is_torn = is_last && has_empty_sector(&record, begin);
            record.truncate(bytes as usize);
            let record = Record::decode(Bytes::from(record)).ok();

            // The checksum runs through all files. Each file starts with a `CHECKSUM` record that holds its value so far. That value is
            // taken on trust, because the previous files may have been purged.
            let sum = record.as_ref().map(|record| if record.kind == CHECKSUM { record.crc } else { crc32c_append(*crc, &record.data) });
            // A record that cannot be decoded is treated like one with a wrong checksum.
            let Some((record, sum)) = record.zip(sum).filter(|(record, sum)| record.crc == *sum) else {
                if is_torn {
                    break;
                }
                return Err(self.damaged(number, at, "a record's checksum is wrong"));
            };

            *crc = sum;
            // The kind and the term are placeholders, which `add_entry` fills in.
            let location = Location { file: number, at: begin, bytes, kind: COMMAND, term: 0 };
            self.add_record(record, location).map_err(|what| self.damaged(number, at, &what))?;
            at = begin + bytes + padding;
        }

        // Only zeros may follow the last record. Anything else could be acknowledged entries behind a damaged one.
        if at + 8 <= end && has_data(&mut reader).map_err(failed)? {
            let what =
                "the log breaks off here, but more data follows; after a power failure, start and stop this etcd once to discard the rest";
            return Err(self.damaged(number, at, what));
        }
        Ok(())
    }

    fn add_record(&mut self, record: Record, location: Location) -> Result<(), String> {
        match record.kind {
            ENTRY => return self.add_entry(&Entry::decode(record.data).map_err(|err| format!("an entry: {err}"))?, location),
            METADATA => self.metadata = Metadata::decode(record.data).map_err(|err| format!("the member's ids: {err}"))?,
            HARD_STATE => {
                let state = HardState::decode(record.data).map_err(|err| format!("a vote: {err}"))?;
                self.term = self.term.max(state.term);
                self.committed = self.committed.max(state.committed);
            }
            SNAPSHOT => {
                let snapshot = Snapshot::decode(record.data).map_err(|err| format!("a snapshot: {err}"))?;
                if snapshot.index > self.applied.0 {
                    return Err(format!("there is a snapshot of entry {}, which the database lacks: start this etcd once", snapshot.index));
                }
                self.observe(snapshot.index, snapshot.term);
                self.snapshots.push(snapshot);
            }
            _ => {}
        }
        Ok(())
    }

    fn add_entry(&mut self, entry: &Entry, location: Location) -> Result<(), String> {
        let Entry { kind, term, index, .. } = *entry;
        let location = Location { kind, term, ..location };
        self.observe(index, term);
        // A gap starts a new run. Any other entry extends the run, or replaces its end.
        let start = if index > self.contiguous.end { index } else { self.contiguous.start.min(index) };
        self.contiguous = start..index.saturating_add(1);

        let after = self.applied.0;
        if index <= after {
            // The database already covers this index. As always in Raft, the entry replaces all those read so far that have the same or a
            // higher index, which includes everything in `entries`.
            self.entries.clear();
            while self.earlier.pop_if(|(earlier, _)| *earlier >= index).is_some() {}
            if kind == CONF_CHANGE || V2Request::parse(&entry.data).is_some() {
                self.earlier.push((index, location));
            }
            return Ok(());
        }

        // An entry replaces the one that had its index, and all later ones.
        let position = (index - after - 1) as usize;
        if position > self.entries.len() {
            return Err(format!("entry {index} follows entry {}", after + self.entries.len() as u64));
        }
        self.entries.truncate(position);
        self.entries.push(location);
        Ok(())
    }

    /// Updates the highest index and term for an entry or a snapshot, and picks up the term of the database's last entry.
    fn observe(&mut self, index: u64, term: u64) {
        self.last = self.last.max(index);
        self.term = self.term.max(term);
        if index == self.applied.0 {
            self.applied.1 = term;
        }
    }

    /// Reads the entries that the database lacks, in order.
    ///
    /// `term` matters only for lease checkpoints, because quorate ignores a checkpoint unless it carries the term of the entry that holds
    /// it. With `None`, a checkpoint gets the term of its etcd entry. A caller that applies all entries in a single term passes that term.
    pub fn entries(&self, term: Option<u64>) -> impl Iterator<Item = Result<(LogId, Payload)>> {
        let mut alarms = Alarms(self.alarms.clone());
        self.entries.iter().zip(1..).map(move |(&location, number)| {
            let payload = self.payload(location, term.unwrap_or(location.term), &mut alarms)?;
            Ok((log_id(location.term, self.applied.0 + number), payload))
        })
    }

    fn payload(&self, location: Location, term: u64, alarms: &mut Alarms) -> Result<Payload> {
        let damaged = |what: String| self.damaged(location.file, location.at, &what);
        match location.kind {
            CONF_CHANGE => self.conf_change(location).map(Payload::ConfChange),
            COMMAND => decode_command(self.data(location)?, term, alarms).map_err(|what| damaged(format!("a command: {what}"))),
            kind => Err(damaged(format!("an entry has the unknown type {kind}"))),
        }
    }

    /// Reads the data of an entry.
    fn data(&self, Location { file, at, bytes, .. }: Location) -> Result<Bytes> {
        let (path, from) = self.files.get(file).ok_or_else(|| self.damaged(file, at, "the file is missing"))?;
        let mut record = vec![0; bytes as usize];
        from.read_exact_at(&mut record, at).map_err(|err| Error::io("read", path, err))?;
        let entry = Record::decode(Bytes::from(record)).and_then(|record| Entry::decode(record.data));
        entry.map(|entry| entry.data).map_err(|err| self.damaged(file, at, &err.to_string()))
    }

    fn conf_change(&self, location: Location) -> Result<ConfChange> {
        ConfChange::parse(self.data(location)?)
            .map_err(|what| self.damaged(location.file, location.at, &format!("a membership change: {what}")))
    }
}

/// Whether any non-zero bytes remain.
fn has_data(reader: &mut impl BufRead) -> std::io::Result<bool> {
    while let chunk @ [_, ..] = reader.fill_buf()? {
        let len = chunk.len();
        if chunk.chunks(ZEROS.len()).any(|part| part != &ZEROS[..part.len()]) {
            return Ok(true);
        }
        reader.consume(len);
    }
    Ok(false)
}

/// Splits `bytes`, which begin at file offset `at`, at sector boundaries, and returns whether some piece is all zeros. That indicates a
/// torn write.
fn has_empty_sector(bytes: &[u8], at: u64) -> bool {
    let first = (SECTOR_BYTES - at % SECTOR_BYTES) as usize;
    let (begin, rest) = bytes.split_at(first.min(bytes.len()));
    let is_empty = |part: &[u8]| !part.is_empty() && part.iter().all(|byte| *byte == 0);
    is_empty(begin) || rest.chunks(SECTOR_BYTES as usize).any(is_empty)
}

#[cfg(test)]
mod tests {
    use super::super::commands::encode_command;
    use super::*;
    use crate::proto::etcdserverpb::PutRequest;
    use crate::proto::internal::Command;
    use crate::proto::internal::command::Op;

    /// Writes a WAL with these entries, and returns the keys put after entry `after`.
    fn imported(entries: &[(u64, &'static str)], after: u64) -> Result<Vec<Bytes>> {
        imported_after(entries, after, None)
    }

    /// Like `imported`, where `term` is the term of the database's last entry. All WAL entries have term 2.
    fn imported_after(entries: &[(u64, &'static str)], after: u64, term: Option<u64>) -> Result<Vec<Bytes>> {
        let dir = tempfile::tempdir().unwrap();
        let mut file = Vec::new();
        let mut crc = 0;
        for &(index, key) in entries {
            let put = Command { op: Some(Op::Put(PutRequest::new(key, ""))), ..Command::default() };
            let command = match key {
                "a hole" => {
                    file.extend(ZEROS);
                    continue;
                }
                "for v2" => b"\x08\x07\x12\x03PUT\x22\x02{}\x28\x00".to_vec(),
                _ => encode_command(put).unwrap().to_vec(),
            };
            let data = Entry { kind: COMMAND, term: 2, index, data: command.into() }.encode_to_vec();
            crc = crc32c::crc32c_append(crc, &data);
            let record = Record { kind: ENTRY, crc, data: data.into() }.encode_to_vec();
            file.extend((record.len() as u64).to_le_bytes().into_iter().chain(record));
        }
        std::fs::write(dir.path().join("0.wal"), file).unwrap();
        let mut keys = Vec::new();
        for entry in EtcdLog::open(dir.path(), after, term, Vec::new())?.entries(None) {
            if let Payload::Command(command) = entry?.1 {
                let Some(Op::Put(put)) = command.op else { panic!("{command:?}") };
                keys.push(put.key);
            }
        }
        Ok(keys)
    }

    #[test]
    fn overwritten_entries_are_not_imported() {
        let log = [(1, "a"), (2, "replaced"), (3, "replaced, too"), (2, "b")];
        assert_eq!(imported(&log, 0).unwrap(), ["a", "b"]);
        assert_eq!(imported(&log, 2).unwrap(), [""; 0]);
    }

    #[test]
    fn follower_database_may_be_ahead_of_wal() {
        let log = [(1, "a"), (2, "b")];
        assert!(matches!(imported(&log, 3), Err(Error::Corrupt { .. })));
        assert_eq!(imported_after(&log, 3, Some(2)).unwrap(), [""; 0]);
        assert_eq!(imported_after(&log, 1, Some(2)).unwrap(), ["b"]);
        // An entry from a later leader has replaced both WAL entries.
        assert_eq!(imported_after(&log, 1, Some(3)).unwrap(), [""; 0]);
    }

    #[test]
    fn v2_commands_are_skipped() {
        assert_eq!(imported(&[(1, "for v2"), (2, "a")], 0).unwrap(), ["a"]);
    }

    #[test]
    fn zeros_end_the_log_unless_records_follow() {
        assert_eq!(imported(&[(1, "a"), (0, "a hole")], 0).unwrap(), ["a"]);
        assert!(
            matches!(imported(&[(1, "a"), (0, "a hole"), (2, "b")], 0), Err(Error::Corrupt { what, .. }) if what.contains("breaks off"))
        );
    }

    #[test]
    fn gap_is_rejected() {
        assert!(matches!(imported(&[(1, "a"), (3, "c")], 0), Err(Error::Corrupt { what, .. }) if what == "entry 3 follows entry 1"));
    }
}
