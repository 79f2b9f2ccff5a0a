//! Reads an etcd WAL: the member's ids and term, and the entries that have not reached its database.
//!
//! etcd acknowledges a command once it is in the WAL, but commits its database only ten times a second. After a kill, the last commands
//! exist only in the WAL.
//!
//! ```text
//! file     records, then zeros; the checksum continues in the next file
//! record   length u64, the highest byte 0 or 0x80 + the padding | kind, CRC-32C of all data so far, data | padding
//! entry    kind, term, index, command         a repeated index replaces the earlier entry and all after it
//! ```
//!
//! # Invariants
//! - No entry is skipped: a gap, or any damage other than a torn tail, is an error that names the file and offset.
//! - Only the entries' locations and one entry at a time are held in memory.

use std::fs::File;
use std::io::{BufRead, BufReader, Read};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use prost::Message;

use super::members::ConfChange;
use crate::auth::Caller;
use crate::error::{Error, Result};
use crate::proto::etcdserverpb::alarm_request::AlarmAction;
use crate::proto::etcdserverpb::request_op::Request;
use crate::proto::etcdserverpb::{
    AlarmMember, AlarmRequest, AlarmType, AuthDisableRequest, AuthEnableRequest, AuthRoleAddRequest, AuthRoleDeleteRequest,
    AuthRoleGrantPermissionRequest, AuthRoleRevokePermissionRequest, AuthUserAddRequest, AuthUserChangePasswordRequest,
    AuthUserDeleteRequest, AuthUserGrantRoleRequest, AuthUserRevokeRoleRequest, CompactionRequest, DeleteRangeRequest, LeaseCheckpoint,
    LeaseGrantRequest, LeaseRevokeRequest, PutRequest, TxnRequest,
};
use crate::proto::internal::auth_change::Change;
use crate::proto::internal::command::{Op, Users};
use crate::proto::internal::{AuthChange, Command, LeaseCheckpoints};
use crate::raft::apply::FROM_ETCD;
use crate::raft::{LogId, log_id};
use crate::snapshot::ITEM_MAX;
use crate::storage::files;
use crate::storage::wal::GUARD_NAME;

/// Maximum record size, equal to the storage's limit. etcd's default request limit is a twentieth of this size.
const RECORD_BYTES_MAX: u64 = ITEM_MAX as u64;

/// Disks write whole sectors, so a torn record has at least one sector of zeros.
const SECTOR_BYTES: u64 = 512;

static ZEROS: [u8; 4096] = [0; 4096];

/// The kinds of records.
const METADATA: i64 = 1;
const ENTRY: i64 = 2;
const HARD_STATE: i64 = 3;
const CHECKSUM: i64 = 4;
const SNAPSHOT: i64 = 5;

/// The kinds of entries that etcd writes.
const COMMAND: i32 = 0;
const CONF_CHANGE: i32 = 1;

#[derive(Clone, PartialEq, Message)]
struct Record {
    #[prost(int64, tag = "1")]
    kind: i64,
    #[prost(uint32, tag = "2")]
    crc: u32,
    #[prost(bytes = "bytes", tag = "3")]
    data: Bytes,
}

#[derive(Clone, PartialEq, Message)]
struct Entry {
    #[prost(int32, tag = "1")]
    kind: i32,
    #[prost(uint64, tag = "2")]
    term: u64,
    #[prost(uint64, tag = "3")]
    index: u64,
    #[prost(bytes = "bytes", tag = "4")]
    data: Bytes,
}

#[derive(Clone, PartialEq, Message)]
struct Snapshot {
    #[prost(uint64, tag = "1")]
    index: u64,
    #[prost(uint64, tag = "2")]
    term: u64,
}

#[derive(Clone, Copy, PartialEq, Message)]
struct Metadata {
    #[prost(uint64, tag = "1")]
    member_id: u64,
    #[prost(uint64, tag = "2")]
    cluster_id: u64,
}

#[derive(Clone, Copy, PartialEq, Message)]
struct HardState {
    #[prost(uint64, tag = "1")]
    term: u64,
    #[prost(uint64, tag = "3")]
    committed: u64,
}

#[derive(Clone, PartialEq, Message)]
struct Header {
    #[prost(string, tag = "2")]
    username: String,
    #[prost(uint64, tag = "3")]
    auth_revision: u64,
}

#[derive(Clone, PartialEq, Message)]
struct V2Request {
    #[prost(bytes = "bytes", tag = "2")]
    method: Bytes,
}

#[derive(Clone, PartialEq, Message)]
struct Checkpoints {
    #[prost(message, repeated, tag = "1")]
    checkpoints: Vec<LeaseCheckpoint>,
}

/// The subset of etcd's `InternalRaftRequest` that affects imported state.
#[derive(Clone, PartialEq, Message)]
struct InternalRequest {
    #[prost(message, optional, tag = "100")]
    header: Option<Header>,
    #[prost(message, optional, tag = "4")]
    put: Option<PutRequest>,
    #[prost(message, optional, tag = "5")]
    delete_range: Option<DeleteRangeRequest>,
    #[prost(message, optional, tag = "6")]
    txn: Option<TxnRequest>,
    #[prost(message, optional, tag = "7")]
    compaction: Option<CompactionRequest>,
    #[prost(message, optional, tag = "8")]
    lease_grant: Option<LeaseGrantRequest>,
    #[prost(message, optional, tag = "9")]
    lease_revoke: Option<LeaseRevokeRequest>,
    #[prost(message, optional, tag = "10")]
    alarm: Option<AlarmRequest>,
    #[prost(message, optional, tag = "11")]
    lease_checkpoint: Option<Checkpoints>,
    #[prost(message, optional, tag = "1000")]
    auth_enable: Option<AuthEnableRequest>,
    #[prost(message, optional, tag = "1011")]
    auth_disable: Option<AuthDisableRequest>,
    #[prost(message, optional, tag = "1100")]
    user_add: Option<AuthUserAddRequest>,
    #[prost(message, optional, tag = "1101")]
    user_delete: Option<AuthUserDeleteRequest>,
    #[prost(message, optional, tag = "1103")]
    user_change_password: Option<AuthUserChangePasswordRequest>,
    #[prost(message, optional, tag = "1104")]
    user_grant_role: Option<AuthUserGrantRoleRequest>,
    #[prost(message, optional, tag = "1105")]
    user_revoke_role: Option<AuthUserRevokeRoleRequest>,
    #[prost(message, optional, tag = "1200")]
    role_add: Option<AuthRoleAddRequest>,
    #[prost(message, optional, tag = "1201")]
    role_delete: Option<AuthRoleDeleteRequest>,
    #[prost(message, optional, tag = "1203")]
    role_grant_permission: Option<AuthRoleGrantPermissionRequest>,
    #[prost(message, optional, tag = "1204")]
    role_revoke_permission: Option<AuthRoleRevokePermissionRequest>,
}

/// The location of an entry's record, with the entry's kind and term.
#[derive(Clone, Copy)]
struct Location {
    file: usize,
    at: u64,
    bytes: u64,
    kind: i32,
    term: u64,
}

/// The effect of an entry.
pub(crate) enum Payload {
    /// No effect: the entry is empty, etcd rejected it because of an alarm, or it concerns state that is not converted.
    Blank,
    Command(Box<Command>),
    ConfChange(ConfChange),
}

/// The entries of an etcd WAL after the last entry of its database.
pub(crate) struct EtcdLog {
    files: Vec<(PathBuf, File)>,
    metadata: Metadata,
    /// The greatest term in any record.
    term: u64,
    /// The index and term of the entry that precedes `entries`, and the alarms at that entry.
    applied: (u64, u64),
    alarms: Vec<AlarmMember>,
    entries: Vec<Location>,
    /// The greatest index of an entry or a snapshot.
    last: u64,
    /// The greatest index that the WAL records as committed.
    committed: u64,
}

/// The WAL files in a directory, in order.
pub(super) fn segments(dir: &Path) -> Result<Vec<PathBuf>> {
    let mut paths: Vec<_> = files::list_with_prefix(dir, "")?.into_iter().map(|(_, path)| path).collect();
    paths.retain(|path| path.extension().is_some_and(|ending| ending == "wal") && !path.ends_with(GUARD_NAME));
    paths.sort();
    Ok(paths)
}

pub(super) fn has_segments(dir: &Path) -> bool {
    segments(dir).is_ok_and(|paths| !paths.is_empty())
}

impl EtcdLog {
    /// Finds the entries after index `after`. `alarms` are the alarms active at that index. `term` is the term of the entry at that index.
    /// Pass it if the database may be ahead of the WAL, which can happen because a follower applies entries while it is still saving them.
    ///
    /// # Errors
    /// `Io` if the log cannot be read, and `Corrupt` if it is damaged.
    pub fn open(dir: &Path, after: u64, term: Option<u64>, alarms: Vec<AlarmMember>) -> Result<EtcdLog> {
        let open = |path: PathBuf| match File::open(&path) {
            Ok(file) => Ok((path, file)),
            Err(err) => Err(Error::io("open", &path, err)),
        };
        let files = segments(dir)?.into_iter().map(open).collect::<Result<Vec<_>>>()?;
        let mut log = EtcdLog {
            files,
            metadata: Metadata::default(),
            term: 0,
            applied: (after, 0),
            alarms,
            entries: Vec::new(),
            last: 0,
            committed: 0,
        };
        let mut crc = 0;
        for file in 0..log.files.len() {
            log.scan(file, after, &mut crc)?;
        }
        if let Some(term) = term.filter(|term| log.committed < after && *term != log.applied.1) {
            // The WAL lacks the database's last entry, or has an older entry at that index.
            log.entries.clear();
            (log.applied.1, log.term) = (term, log.term.max(term));
        } else if log.last < after {
            let what = format!("the log does not match the database: it ends at entry {}, but the database is at entry {after}", log.last);
            return Err(Error::Corrupt { path: dir.to_owned(), offset: None, what });
        }
        // A snapshot from the leader replaces the log, but the WAL keeps the old entries. Their terms are older than the snapshot's.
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

    /// Whether the WAL's files are in this directory.
    pub fn is_in(&self, dir: &Path) -> bool {
        self.files.first().and_then(|(path, _)| path.parent()).is_some_and(|own| files::resolved(own) == files::resolved(dir))
    }

    /// Removes the entries that bootstrap the cluster, and passes them to `add`. They are the only entries of term 1, and are always
    /// committed.
    ///
    /// # Errors
    /// As [`open`](Self::open).
    pub(super) fn take_initial_members(&mut self, mut add: impl FnMut(&ConfChange)) -> Result<()> {
        let count = self.entries.iter().take_while(|entry| (entry.kind, entry.term) == (CONF_CHANGE, 1)).count();
        for location in self.entries.drain(..count).collect::<Vec<_>>() {
            add(&self.decode(location)?);
            self.applied = (self.applied.0 + 1, location.term);
        }
        Ok(())
    }

    /// The membership changes among the entries.
    ///
    /// # Errors
    /// As [`open`](Self::open).
    pub(super) fn conf_changes(&self) -> Result<Vec<ConfChange>> {
        self.entries.iter().filter(|entry| entry.kind == CONF_CHANGE).map(|&location| self.decode(location)).collect()
    }

    fn damaged(&self, file: usize, at: u64, what: &str) -> Error {
        let path = self.files.get(file).map(|(path, _)| path.clone()).unwrap_or_default();
        Error::Corrupt { path, offset: Some(at), what: what.to_owned() }
    }

    /// Reads all records of a file.
    fn scan(&mut self, number: usize, after: u64, crc: &mut u32) -> Result<()> {
        let Some((path, file)) = self.files.get(number) else { return Ok(()) };
        let failed = |err| Error::io("read", path, err);
        let end = file.metadata().map_err(failed)?.len();
        let mut reader = BufReader::with_capacity(1 << 20, file.try_clone().map_err(failed)?);
        let (mut at, mut entries, mut last, mut committed) = (0, Vec::new(), self.last, self.committed);
        let (mut metadata, mut term, mut applied_term) = (self.metadata, self.term, self.applied.1);
        let is_last = number + 1 == self.files.len();
        while at + 8 <= end {
            let mut length = [0; 8];
            reader.read_exact(&mut length).map_err(failed)?;
            let length = u64::from_le_bytes(length);
            if length == 0 {
                break;
            }
            let (bytes, padding) = (length & (u64::MAX >> 8), if length >> 63 == 1 { (length >> 56) & 7 } else { 0 });
            let begin = at + 8;
            if begin + bytes + padding > end {
                if is_last && bytes <= RECORD_BYTES_MAX {
                    // The rest of the file is a torn record.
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
            let is_torn = is_last && has_empty_sector(&record, begin);
            record.truncate(bytes as usize);
            let record = Record::decode(Bytes::from(record)).ok();
            // Each file starts with the checksum of the previous files, which may have been purged.
            let sum =
                record.as_ref().map(|record| if record.kind == CHECKSUM { record.crc } else { crc32c::crc32c_append(*crc, &record.data) });
            let Some((record, sum)) = record.zip(sum).filter(|(record, sum)| record.crc == *sum) else {
                if is_torn {
                    break;
                }
                return Err(self.damaged(number, at, "a record's checksum is wrong"));
            };
            *crc = sum;
            if record.kind == ENTRY {
                let entry = Entry::decode(record.data).map_err(|err| self.damaged(number, at, &format!("an entry: {err}")))?;
                (last, term) = (last.max(entry.index), term.max(entry.term));
                if entry.index == after {
                    applied_term = entry.term;
                }
                entries.push((entry.index, Location { file: number, at: begin, bytes, kind: entry.kind, term: entry.term }));
            } else if record.kind == METADATA {
                metadata = Metadata::decode(record.data).map_err(|err| self.damaged(number, at, &format!("the member's ids: {err}")))?;
            } else if record.kind == HARD_STATE {
                let state = HardState::decode(record.data).map_err(|err| self.damaged(number, at, &format!("a vote: {err}")))?;
                (term, committed) = (term.max(state.term), committed.max(state.committed));
            } else if record.kind == SNAPSHOT {
                let snapshot = Snapshot::decode(record.data).map_err(|err| self.damaged(number, at, &format!("a snapshot: {err}")))?;
                (last, term) = (last.max(snapshot.index), term.max(snapshot.term));
                if snapshot.index == after {
                    applied_term = snapshot.term;
                }
                if snapshot.index > after {
                    let what = format!("there is a snapshot of entry {}, which the database lacks: start this etcd once", snapshot.index);
                    return Err(self.damaged(number, at, &what));
                }
            }
            at = begin + bytes + padding;
        }
        if at + 8 <= end && has_data(&mut reader).map_err(failed)? {
            let what =
                "the log breaks off here, but more data follows; after a power failure, start and stop this etcd once to discard the rest";
            return Err(self.damaged(number, at, what));
        }
        (self.last, self.committed, self.metadata, self.term, self.applied.1) = (last, committed, metadata, term, applied_term);
        for (index, location) in entries {
            if index <= after {
                // The database already contains this entry. The entries collected so far were replaced by it, and were never committed.
                self.entries.clear();
                continue;
            }
            let position = (index - after - 1) as usize;
            if position > self.entries.len() {
                return Err(self.damaged(
                    number,
                    location.at,
                    &format!("entry {index} follows entry {}", after + self.entries.len() as u64),
                ));
            }
            self.entries.truncate(position);
            self.entries.push(location);
        }
        Ok(())
    }

    /// Reads the entries in order. Lease checkpoint commands carry the term of their entry; if `term` is set, they carry that term instead.
    pub fn entries(&self, term: Option<u64>) -> impl Iterator<Item = Result<(LogId, Payload)>> {
        let mut alarms = self.alarms.clone();
        self.entries.iter().zip(1..).map(move |(&location, number)| {
            let payload = match location.kind {
                CONF_CHANGE => Payload::ConfChange(self.decode(location)?),
                COMMAND => match self.data(location)? {
                    data if data.is_empty() || is_v2_request(&data) => Payload::Blank,
                    data => {
                        let damaged = |err| self.damaged(location.file, location.at, &format!("a command: {err}"));
                        let request = InternalRequest::decode(data).map_err(damaged)?;
                        command(request, term.unwrap_or(location.term), &mut alarms)
                            .map_or(Payload::Blank, |it| Payload::Command(it.into()))
                    }
                },
                kind => return Err(self.damaged(location.file, location.at, &format!("an entry has the unknown type {kind}"))),
            };
            Ok((log_id(location.term, self.applied.0 + number), payload))
        })
    }

    /// Reads the data of an entry.
    fn data(&self, Location { file, at, bytes, .. }: Location) -> Result<Bytes> {
        let (path, from) = self.files.get(file).ok_or_else(|| self.damaged(file, at, "the file is missing"))?;
        let mut record = vec![0; bytes as usize];
        from.read_exact_at(&mut record, at).map_err(|err| Error::io("read", path, err))?;
        let entry = Record::decode(Bytes::from(record)).and_then(|record| Entry::decode(record.data));
        entry.map(|entry| entry.data).map_err(|err| self.damaged(file, at, &err.to_string()))
    }

    fn decode(&self, location: Location) -> Result<ConfChange> {
        ConfChange::decode(self.data(location)?)
            .map_err(|err| self.damaged(location.file, location.at, &format!("a membership change: {err}")))
    }
}

/// Converts a request to the command that etcd applied. `None` if etcd rejected it because of an alarm, or if it is not imported.
fn command(request: InternalRequest, term: u64, alarms: &mut Vec<AlarmMember>) -> Option<Command> {
    let caller = request.header.filter(|header| !header.username.is_empty());
    let caller = caller.map(|header| Caller::user(header.username, header.auth_revision));
    if let Some(alarm) = &request.alarm {
        if alarm.action == AlarmAction::Get as i32 {
            return None;
        }
        let member = AlarmMember { member_id: alarm.member_id, alarm: alarm.alarm };
        alarms.retain(|raised| *raised != member);
        if alarm.action == AlarmAction::Activate as i32 {
            alarms.push(member);
        }
        return Some(Command { op: request.alarm.map(Op::Alarm), ..Command::default() });
    }
    if let Some(Checkpoints { checkpoints }) = request.lease_checkpoint {
        let checkpoints = LeaseCheckpoints { term, checkpoints };
        return Some(Command { op: Some(Op::LeaseCheckpoints(checkpoints)), ..Command::default() });
    }
    let has = |alarm: AlarmType| alarms.iter().any(|raised| raised.alarm == alarm as i32);
    let op = request.put.map(Op::Put).or(request.delete_range.map(Op::DeleteRange)).or(request.txn.map(Op::Txn));
    let op = op.or(request.compaction.map(Op::Compaction)).or(request.lease_grant.map(Op::LeaseGrant));
    if let Some(op) = op.or(request.lease_revoke.map(Op::LeaseRevoke)) {
        let takes_space = match &op {
            Op::Put(_) | Op::LeaseGrant(_) => true,
            Op::Txn(txn) => has_put(txn),
            _ => false,
        };
        let is_refused = has(AlarmType::Corrupt) || (takes_space && has(AlarmType::Nospace));
        let id = if matches!(op, Op::Txn(_) | Op::DeleteRange(_)) { FROM_ETCD } else { 0 };
        return (!is_refused).then(|| Command { id, op: Some(op), caller, ..Command::default() });
    }
    let change = request.auth_enable.map(Change::Enable).or(request.auth_disable.map(Change::Disable));
    let change = change.or(request.user_add.map(|mut request| {
        request.hashed_password = decode_hash(&request.hashed_password);
        Change::UserAdd(request)
    }));
    let change = change.or(request.user_change_password.map(|mut request| {
        request.hashed_password = decode_hash(&request.hashed_password);
        Change::UserChangePassword(request)
    }));
    let change = change.or(request.user_delete.map(Change::UserDelete)).or(request.user_grant_role.map(Change::UserGrantRole));
    let change = change.or(request.user_revoke_role.map(Change::UserRevokeRole)).or(request.role_add.map(Change::RoleAdd));
    let change = change.or(request.role_delete.map(Change::RoleDelete));
    let change = change.or(request.role_grant_permission.map(Change::RoleGrantPermission));
    let change = change.or(request.role_revoke_permission.map(Change::RoleRevokePermission))?;
    Some(Command { users: Some(Users::AuthChange(AuthChange { change: Some(change) })), caller, ..Command::default() })
}

/// Whether a command targets the v2 store, like the commands with which etcd 3.5 publishes member attributes. Field 2 of a v2 request is a
/// method name; in other commands that field is a message.
fn is_v2_request(command: &[u8]) -> bool {
    V2Request::decode(command).is_ok_and(|request| !request.method.is_empty())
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

/// Decodes a password hash, which etcd's WAL stores in base64.
fn decode_hash(hash: &str) -> String {
    BASE64_STANDARD.decode(hash).ok().and_then(|hash| String::from_utf8(hash).ok()).unwrap_or_default()
}

/// Whether either branch of a Txn contains a put.
fn has_put(txn: &TxnRequest) -> bool {
    txn.success.iter().chain(&txn.failure).any(|op| match &op.request {
        Some(Request::RequestPut(_)) => true,
        Some(Request::RequestTxn(txn)) => has_put(txn),
        _ => false,
    })
}

/// Whether these bytes, at file offset `at`, are all zero within any one sector, which indicates a torn write.
fn has_empty_sector(bytes: &[u8], at: u64) -> bool {
    let first = (SECTOR_BYTES - at % SECTOR_BYTES) as usize;
    let (begin, rest) = bytes.split_at(first.min(bytes.len()));
    let is_empty = |part: &[u8]| !part.is_empty() && part.iter().all(|byte| *byte == 0);
    is_empty(begin) || rest.chunks(SECTOR_BYTES as usize).any(is_empty)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Writes a WAL with these entries, and returns the keys put after entry `after`.
    fn imported(entries: &[(u64, &'static str)], after: u64) -> Result<Vec<Bytes>> {
        imported_after(entries, after, None)
    }

    /// Like `imported`, where `term` is the term of the database's last entry. All WAL entries have term 2.
    fn imported_after(entries: &[(u64, &'static str)], after: u64, term: Option<u64>) -> Result<Vec<Bytes>> {
        let (dir, mut file, mut crc) = (tempfile::tempdir().unwrap(), Vec::new(), 0);
        for &(index, key) in entries {
            let request = InternalRequest { put: Some(PutRequest { key: key.into(), ..PutRequest::default() }), ..Default::default() };
            let command = match key {
                "a hole" => {
                    file.extend(ZEROS);
                    continue;
                }
                "for v2" => b"\x08\x07\x12\x03PUT\x22\x02{}\x28\x00".to_vec(),
                _ => request.encode_to_vec(),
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
