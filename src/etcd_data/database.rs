//! Reads a snapshot from `etcdctl snapshot save`, taken from etcd or quorate, as a stream of *items*, the form in which quorate's own
//! backups hold a state: named metadata values first, and then one record per put or deletion. The snapshot is a bbolt file, in which a
//! *bucket* is a named table.
//!
//! | etcd's bucket | here |
//! |---|---|
//! | `key`, keyed by main revision, `_`, sub revision, and `t` for a deletion | history records, byte for byte |
//! | `meta`: `scheduledCompactRev`, `finishedCompactRev` | the compaction revision |
//! | `lease`, `alarm`, `auth`, `authUsers`, `authRoles` | metadata items |
//! | `members`, `members_removed`, `cluster`, `meta`: `consistent_index` | the [`RaftState`], which is kept only when converting a data directory |
//!
//! etcd's restore with `--bump-revision` leaves an *empty record*: a revision in the bucket `key` that holds no key-value pair. etcd
//! includes that record in its hash, but it is dropped here, so HashKV differs.
//!
//! # Invariants
//! - The file is untrusted: everything that the storage relies on is validated, and errors name the file, the entry and the defect.

use std::collections::BTreeMap;
use std::fs::File;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::io::{BufRead, BufReader, Read, Take};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::SystemTime;

use bytes::{Buf, Bytes};
use prost::Message;
use prost::encoding::{DecodeContext, decode_key, skip_field};

use super::members::{EtcdMembers, parse_id, parse_json};
use crate::error::{Error, Result};
use crate::proto::KeyValueRef;
use crate::proto::authpb::{Role, User};
use crate::proto::etcdserverpb::AlarmMember;
use crate::raft::alarms::alarm_name;
use crate::raft::machine::lease_name;
use crate::raft::transfer::etcd::StoredLease;
use crate::state::auth::store::AuthStore;
use crate::state::lease::Lease;
use crate::state::mvcc::META_COMPACTED;
use crate::state::snapshot::{Header, ITEM_MAX, Item, Summary};
use crate::storage::bolt::{BoltFile, Cursor};
use crate::util::checksum::Sha256;
use crate::util::unix_time;

/// The path of the database in an etcd data directory.
pub(crate) const DATABASE: &str = "member/snap/db";

/// A snapshot is a database, whose size is a multiple of `BLOCK_BYTES`, followed by a checksum of `SUM_BYTES`. So a file's size shows
/// whether it has a checksum.
const BLOCK_BYTES: u64 = 512;
const SUM_BYTES: u64 = 32;

/// The size of the read buffer.
const READ_BYTES: usize = 256 << 10;

/// Length of a key in the bucket `key`: 8 bytes of main revision, `_`, and 8 bytes of sub revision. A deletion has a further `t`.
const REVISION_BYTES: usize = 17;

/// Maximum size of one user or role: twice the largest [request](crate::config::REQUEST_BYTES_MAX).
const AUTH_BYTES_MAX: usize = 64 << 20;

/// Maximum total number of users, roles and their protobuf fields, such as permissions. The limit is needed because a field of two bytes in
/// the file can take a hundred bytes in memory. Real clusters stay far below this limit, because etcd scans all users' permissions on every
/// role change.
const AUTH_FIELDS_MAX: usize = 4 << 20;

/// Maximum number of key bytes shown in an error.
const SHOWN_BYTES: usize = 64;

/// A reader that yields the contents of an etcd database as backup items.
pub(crate) struct EtcdSnapshot {
    path: PathBuf,
    metas: std::collections::btree_map::IntoIter<Vec<u8>, Bytes>,
    records: Cursor,
    /// The main and sub revision of the last record read, to check that revisions ascend.
    last: (i64, u32),
    summary: Summary,
    checksum: Checksum,
    /// The key hash and tombstone flag of each record read so far, for [`count_keys`](Self::count_keys). The list has no limit, but uses
    /// less memory than the restored member's key index will.
    writes: Vec<(u64, bool)>,
}

impl EtcdSnapshot {
    /// Opens a snapshot, or the database in an etcd data directory. With `verifies_checksum`, a snapshot must end in a checksum, which
    /// [`finish`](Self::finish) verifies. The flag is ignored for a data directory, which has no checksum.
    ///
    /// # Errors
    /// `Corrupt` if the file is damaged, `Io` if it cannot be read, and `Format` if it has no bucket `key` or lacks a required checksum.
    pub fn open(path: &Path, verifies_checksum: bool) -> Result<EtcdSnapshot> {
        let database = path.join(DATABASE);
        let (path, verifies_checksum) = if path.is_dir() { (&*database, false) } else { (path, verifies_checksum) };
        let checksum = Checksum::begin(path, verifies_checksum)?;
        let file = BoltFile::open(path)?;

        let missing =
            |name: &str| Error::Format { path: path.to_owned(), what: format!("not an etcd database: it has no bucket {name:?}") };
        let records = file.bucket(b"key")?.ok_or_else(|| missing("key"))?;
        let newest = file.bucket(b"key")?.map(Cursor::last).transpose()?.flatten();
        let newest = newest
            .map(|key| revision(&key).ok_or_else(|| corrupt(path, &in_entry("key", &key, "the key is not a revision"))))
            .transpose()?;

        let compacted = compacted(&file)?;
        let mut metas = BTreeMap::new();
        if compacted > 0 {
            metas.insert(META_COMPACTED.to_vec(), Bytes::copy_from_slice(&compacted.to_be_bytes()));
        }
        metas.extend(leases(&file)?);
        metas.extend(users(&file, path)?);
        metas.extend(alarms(&file)?.iter().map(|alarm| (alarm_name(alarm), alarm.encode_to_vec().into())));

        // etcd records no creation time, so use the file's modification time.
        let made = std::fs::metadata(path).and_then(|file| file.modified()).unwrap_or(SystemTime::UNIX_EPOCH);
        let header = Header {
            // A compaction may have removed the newest record. The store is then at the compaction's revision.
            revision: newest.map_or(1, |(main, ..)| main).max(compacted),
            compact_revision: compacted,
            created_unix_s: unix_time::since_epoch(made).as_secs(),
            version: "etcd".into(),
            ..Header::default()
        };
        let summary = Summary { header, metas: 0, records: 0, content_bytes: 0, size: checksum.size, sha256: [0; 32] };
        Ok(EtcdSnapshot { path: path.to_owned(), metas: metas.into_iter(), records, last: (0, 0), summary, checksum, writes: Vec::new() })
    }

    /// The newest revision in the snapshot.
    pub fn revision(&self) -> i64 {
        self.summary.header.revision
    }

    /// Counts the live keys in the records read so far, for reporting.
    pub fn count_keys(&mut self) -> u64 {
        // The sort is stable, so each key's writes stay in order.
        self.writes.sort_by_key(|(key, _)| *key);
        // A key is live if its last write is not a tombstone.
        self.writes.chunk_by(|a, b| a.0 == b.0).filter(|writes| matches!(writes, [.., (_, false)])).count() as u64
    }

    /// Returns the next item: metadata first, then the history.
    ///
    /// # Errors
    /// The same errors as [`open`](Self::open).
    pub fn next_item(&mut self) -> Result<Option<Item>> {
        if let Some((key, value)) = self.metas.next() {
            self.summary.metas += 1;
            self.summary.content_bytes += (key.len() + value.len()) as u64;
            return Ok(Some(Item::Meta { key: key.into(), value }));
        }

        let (main, sub, tombstone, bytes) = loop {
            let Some((key, bytes)) = self.records.next()? else { return Ok(None) };
            let damaged = |what: &str| self.records.damaged(&in_entry("key", &key, what));
            let (main, sub, tombstone) = revision(&key).ok_or_else(|| damaged("the key is not a revision"))?;
            if (main, sub) <= self.last || main > self.summary.header.revision {
                return Err(damaged(&format!("revision {main}.{sub} is not in order")));
            }
            self.last = (main, sub);
            // Accept any record except the empty record that `etcdutl snapshot restore --bump-revision` leaves; see the module docs.
            if tombstone || !bytes.is_empty() {
                break (main, sub, tombstone, bytes);
            }
            // A store's revision is that of its newest record, or its compaction revision if that is higher. So skip the empty record only
            // if the store would still get the snapshot's revision.
            if main == self.summary.header.revision && main > self.summary.header.compact_revision {
                return Err(damaged(&format!("the newest revision, {main}, has no key, and is not marked as compacted")));
            }
        };

        let damaged = |what: &str| self.records.damaged(&format!("bucket \"key\", revision {main}.{sub}: {what}"));
        if bytes.len() > ITEM_MAX {
            return Err(damaged(&format!("it has {} bytes; at most {ITEM_MAX} are allowed", bytes.len())));
        }
        let kv = KeyValueRef::parse(&bytes).map_err(|err| damaged(&err.to_string()))?;
        let is_put = kv.mod_revision == main && kv.version > 0 && (1..=main).contains(&kv.create_revision);
        if kv.key.is_empty() || !(tombstone || is_put) {
            return Err(damaged("the record has an empty key or inconsistent revisions"));
        }

        // Hash as many further bytes of the file as this record has, so that hashing keeps pace with reading. The file is hashed from front
        // to back, wherever the record lies in it; `finish` hashes the rest.
        self.checksum.advance(bytes.len() as u64).map_err(|err| Error::io("read", &self.path, err))?;
        self.writes.push((BuildHasherDefault::<DefaultHasher>::new().hash_one(kv.key), tombstone));
        self.summary.records += 1;
        self.summary.content_bytes += bytes.len() as u64;
        Ok(Some(Item::Record { main, sub, tombstone, bytes }))
    }

    /// Reads the remaining items, verifies the checksum, and returns a summary.
    ///
    /// # Errors
    /// The same errors as [`open`](Self::open).
    pub fn finish(&mut self) -> Result<Summary> {
        while self.next_item()?.is_some() {}
        Ok(Summary { sha256: self.checksum.finish(&self.path)?, ..self.summary.clone() })
    }
}

/// The Raft state in an etcd database, which is needed to continue from the database with the WAL.
pub(super) struct RaftState {
    /// The index of the last applied entry, and its term. The term is 0 before etcd 3.5.
    pub applied: u64,
    pub term: u64,
    pub alarms: Vec<AlarmMember>,
    pub members: EtcdMembers,
    /// The ids of the voters and learners in Raft's configuration, which etcd stores separately from its member list. After a restore,
    /// these ids are those of the old cluster.
    pub configured: Vec<u64>,
    /// The cluster version, such as `3.5.0`.
    pub version: Option<String>,
}

impl RaftState {
    /// # Errors
    /// `Corrupt` if the file is damaged, and `Io` if it cannot be read.
    pub fn read(path: &Path) -> Result<RaftState> {
        let file = BoltFile::open(path)?;
        let mut applied = 0;
        let mut members = EtcdMembers::default();
        let mut term = 0;
        let mut configuration = serde_json::Value::Null;

        decode_all(&file, "meta", |key, mut value| {
            match key {
                b"consistent_index" if value.len() == 8 => applied = value.get_u64(),
                b"term" if value.len() == 8 => term = value.get_u64(),
                b"confState" => configuration = parse_json(value)?,
                _ => {}
            }
            Ok(())
        })?;

        decode_all(&file, "members", |key, value| {
            members.insert(parse_id(key)?, &parse_json(value)?);
            Ok(())
        })?;
        members.removed.extend(decode_all(&file, "members_removed", |key, _| parse_id(key))?);
        // Some releases record a learner's promotion only in Raft's configuration, and not in the member list.
        members.promote_voters_of(&configuration);

        let versions =
            decode_all(&file, "cluster", |key, value| Ok((key == b"clusterVersion").then(|| String::from_utf8_lossy(value).into())))?;
        let ids = ["voters", "learners"].into_iter().filter_map(|kind| configuration[kind].as_array()).flatten();
        let configured = ids.filter_map(serde_json::Value::as_u64).collect();
        Ok(RaftState { applied, term, alarms: alarms(&file)?, members, configured, version: versions.into_iter().flatten().next() })
    }
}

/// Whether a database has no history, like one that etcd creates before it opens its WAL.
pub(super) fn is_empty(path: &Path) -> Result<bool> {
    let newest = BoltFile::open(path)?.bucket(b"key")?.map(Cursor::last).transpose()?;
    Ok(newest.flatten().is_none())
}

fn alarms(file: &Arc<BoltFile>) -> Result<Vec<AlarmMember>> {
    decode_all(file, "alarm", |alarm, _| AlarmMember::decode(alarm).map_err(|err| err.to_string()))
}

/// Decodes each key and value of a bucket, if it exists. Errors name the page and the key.
fn decode_all<T>(file: &Arc<BoltFile>, bucket: &str, mut decode: impl FnMut(&[u8], &[u8]) -> Result<T, String>) -> Result<Vec<T>> {
    let mut all = Vec::new();
    let Some(mut entries) = file.bucket(bucket.as_bytes())? else { return Ok(all) };
    while let Some((key, value)) = entries.next()? {
        all.push(decode(&key[..], &value[..]).map_err(|what| entries.damaged(&in_entry(bucket, &key, &what)))?);
    }
    Ok(all)
}

fn in_entry(bucket: &str, key: &[u8], what: &str) -> String {
    format!("bucket {bucket:?}, key \"{}\": {what}", key[..key.len().min(SHOWN_BYTES)].escape_ascii())
}

fn corrupt(path: &Path, what: &str) -> Error {
    Error::Corrupt { path: path.to_owned(), offset: None, what: what.to_owned() }
}

/// The SHA-256 of a file, computed incrementally as records are read so that hashing overlaps with writing the earlier records.
struct Checksum {
    size: u64,
    /// The bytes not yet hashed.
    rest: Take<BufReader<File>>,
    digest: Sha256,
    /// The trailing checksum, if it is to be verified.
    expected: Option<[u8; 32]>,
}

impl Checksum {
    fn begin(path: &Path, verifies_checksum: bool) -> Result<Checksum> {
        let failed = |err| Error::io("read", path, err);
        let file = File::open(path).map_err(failed)?;
        let size = file.metadata().map_err(failed)?.len();
        let mut expected = [0; 32];
        let content = if size % BLOCK_BYTES == SUM_BYTES { size - SUM_BYTES } else { size };
        if content < size {
            file.read_exact_at(&mut expected, content).map_err(failed)?;
        } else if verifies_checksum {
            let what = "no checksum: the file is truncated, or was not made by `etcdctl snapshot save`; for a copy of a member's database, set skip-hash-check";
            return Err(Error::Format { path: path.to_owned(), what: what.into() });
        }
        let rest = BufReader::with_capacity(READ_BYTES, file).take(content);
        Ok(Checksum { size, rest, digest: Sha256::new(), expected: verifies_checksum.then_some(expected) })
    }

    /// Hashes up to `bytes` more bytes.
    fn advance(&mut self, bytes: u64) -> std::io::Result<()> {
        let mut part = self.rest.by_ref().take(bytes);
        while let chunk @ [_, ..] = part.fill_buf()? {
            let len = chunk.len();
            self.digest.update(chunk);
            part.consume(len);
        }
        Ok(())
    }

    fn finish(&mut self, path: &Path) -> Result<[u8; 32]> {
        self.advance(u64::MAX).map_err(|err| Error::io("read", path, err))?;
        let found = self.digest.hash();
        if self.expected.is_some_and(|expected| expected != found) { Err(corrupt(path, "its checksum is wrong")) } else { Ok(found) }
    }
}

/// Parses a key into main revision, sub revision and tombstone flag. `None` if it has another layout than [`REVISION_BYTES`] describes, or
/// a number is out of range.
fn revision(key: &[u8]) -> Option<(i64, u32, bool)> {
    let (mut main, rest) = key.split_at_checked(8)?;
    let mut sub = rest.strip_prefix(b"_")?;
    let main = i64::try_from(main.get_u64()).ok().filter(|main| *main > 0)?;
    let is_deletion = key.len() == REVISION_BYTES + 1 && key.ends_with(b"t");
    if sub.len() < 8 || (key.len() != REVISION_BYTES && !is_deletion) {
        return None;
    }
    Some((main, u32::try_from(sub.get_u64()).ok().filter(|sub| *sub < u32::MAX)?, is_deletion))
}

/// The revision of the last compaction, or 0. A compaction that was in progress is treated as finished.
fn compacted(file: &Arc<BoltFile>) -> Result<i64> {
    let mut last = 0;
    let mut meta = file.bucket(b"meta")?;
    while let Some((key, value)) = meta.as_mut().map(Cursor::next).transpose()?.flatten() {
        if key.ends_with(b"CompactRev") {
            last = last.max(revision(&value).map_or(0, |(main, ..)| main));
        }
    }
    Ok(last)
}

fn leases(file: &Arc<BoltFile>) -> Result<Vec<(Vec<u8>, Bytes)>> {
    decode_all(file, "lease", |_, value| {
        let stored = StoredLease::decode(value).map_err(|err| err.to_string())?;
        let lease = Lease { id: stored.id, ttl: stored.ttl, remaining_ttl: stored.remaining_ttl.min(stored.ttl).max(0) };
        // Check that the member will be able to decode the lease.
        Lease::decode(&lease.encode())?;
        Ok((lease_name(lease.id), Bytes::copy_from_slice(&lease.encode())))
    })
}

/// The metadata items for the users, the roles and the authentication settings.
fn users(file: &Arc<BoltFile>, path: &Path) -> Result<Vec<(Vec<u8>, Bytes)>> {
    let mut is_enabled = false;
    let mut auth_revision = 0;
    let mut settings = file.bucket(b"auth")?;
    while let Some((key, mut value)) = settings.as_mut().map(Cursor::next).transpose()?.flatten() {
        match &key[..] {
            b"authEnabled" => is_enabled = value == [1][..],
            b"authRevision" if value.len() == 8 => auth_revision = value.get_u64(),
            _ => {}
        }
    }
    let mut fields = 0;
    let users = decode_all(file, "authUsers", |_, value| decode_bounded::<User>(value, &mut fields))?;
    let roles = decode_all(file, "authRoles", |_, value| decode_bounded::<Role>(value, &mut fields))?;
    AuthStore::stored(is_enabled, auth_revision, users, roles).map_err(|what| corrupt(path, &what))
}

/// Decodes a user or role, and adds its number of fields to the running total `fields`. Fails before allocating if the value is too large
/// or the total exceeds the limit.
fn decode_bounded<T: Message + Default>(value: &[u8], fields: &mut usize) -> Result<T, String> {
    if value.len() > AUTH_BYTES_MAX {
        return Err(format!("it has {} bytes; at most {AUTH_BYTES_MAX} are allowed", value.len()));
    }
    let mut rest = value;
    *fields += 1;
    while !rest.is_empty() && *fields <= AUTH_FIELDS_MAX {
        let (tag, wire_type) = decode_key(&mut rest).map_err(|err| err.to_string())?;
        skip_field(wire_type, tag, &mut rest, DecodeContext::default()).map_err(|err| err.to_string())?;
        *fields += 1;
    }
    if *fields > AUTH_FIELDS_MAX {
        return Err(format!("users and roles have more than {AUTH_FIELDS_MAX} fields together"));
    }
    T::decode(value).map_err(|err| err.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::REQUEST_BYTES_MAX;
    use crate::proto::authpb::Permission;
    use crate::storage::bolt::{BoltWriter, BucketSize};

    /// Reads a file that has these entries in one bucket, from page 2 on, and nothing else.
    fn read(bucket: &'static str, entries: &[(&str, Vec<u8>)]) -> Result<Summary, String> {
        let mut bolt = BoltWriter::new([BucketSize::of(entries.iter().map(|(key, value)| (key.as_bytes(), &value[..])))]);
        // The "key" bucket stays empty, unless `bucket` is "key".
        bolt.finish_bucket("key");
        entries.iter().for_each(|(key, value)| bolt.put(key.as_bytes(), value));
        bolt.finish_bucket(bucket);
        while !bolt.finish_step(1 << 20).unwrap() {}
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("db");
        std::fs::write(&path, bolt.take(usize::MAX)).unwrap();
        // Skip `finish`, because computing the checksum is slow for large files.
        let read = EtcdSnapshot::open(&path, false).and_then(|mut snapshot| {
            while snapshot.next_item()?.is_some() {}
            Ok(snapshot.summary)
        });
        read.map_err(|err| err.to_string()).inspect_err(|error| assert!(error.starts_with(path.to_str().unwrap()), "{error}"))
    }

    #[test]
    fn large_roles_are_read() {
        for (permissions, key_bytes) in [(100_000, 10), (1, REQUEST_BYTES_MAX)] {
            let permission = Permission { key: vec![b'k'; key_bytes].into(), ..Permission::default() };
            let role = Role { name: "ops".into(), key_permission: vec![permission; permissions] }.encode_to_vec();
            let bytes = role.len() as u64;
            assert!(read("authRoles", &[("ops", role)]).unwrap().content_bytes > bytes);
        }
    }

    #[test]
    fn users_and_roles_are_bounded() {
        // The entries are a user with many empty roles and a role with many empty permissions. Neither entry is too large by itself.
        for (bucket, field) in [("authUsers", [0x1a_u8, 0]), ("authRoles", [0x12, 0])] {
            let error = read(bucket, &[("a", field.repeat(1000)), ("b", field.repeat(AUTH_FIELDS_MAX - 500))]).unwrap_err();
            assert!(error.contains(&format!("bucket {bucket:?}, key \"b\": users and roles have more than")), "{error}");
        }
        let error = read("authUsers", &[("a", vec![0; AUTH_BYTES_MAX + 1])]).unwrap_err();
        assert!(error.contains(&format!("at most {AUTH_BYTES_MAX} are allowed")), "{error}");
    }

    #[test]
    fn errors_name_page_bucket_and_key() {
        for bucket in ["alarm", "lease", "authUsers", "authRoles"] {
            // Neither key nor value is valid protobuf.
            let error = read(bucket, &[("w", vec![0xff])]).unwrap_err();
            assert!(error.contains(&format!("page 2: bucket {bucket:?}, key \"w\": ")), "{error}");
        }
        let second = "\0\0\0\0\0\0\0\x02_\0\0\0\0\0\0\0\0";
        let error = read("key", &[(second, vec![0xff])]).unwrap_err();
        assert!(error.contains("page 2: bucket \"key\", revision 2.0: "), "{error}");
        let error = read("key", &[("\0", Vec::new()), (second, Vec::new())]).unwrap_err();
        assert!(error.contains("page 2: bucket \"key\", key \"\\x00\": the key is not a revision"), "{error}");
    }
}
