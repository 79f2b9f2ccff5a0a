//! Directories that a real etcd writes only in a certain release, or only when it is killed at a certain moment.

use std::path::Path;

use bytes::Bytes;
use prost::Message;
use prost::encoding::{bytes as bytes_field, message, string, uint64};
use serde_json::json;
use tempfile::TempDir;

use super::records::{CONF_CHANGE, V2Request};
use super::*;
use crate::proto::KeyValue;
use crate::proto::authpb::permission::Type;
use crate::proto::authpb::{Permission, Role, User};
use crate::proto::etcdserverpb::{
    AlarmMember, AlarmType, AuthRoleGrantPermissionRequest, AuthUserChangePasswordRequest, DeleteRangeRequest, PutRequest, TxnRequest,
};
use crate::storage::bolt::{BoltWriter, BucketSize};
use crate::storage::files;

const TERM: u64 = 2;
const SNAPSHOT_INDEX: u64 = 10;
const AUTH_REVISION: u64 = 5;
const LEASE: i64 = 7;

/// A directory of member 1. Its database has the key `other`, with [`LEASE`].
struct Sample {
    version: &'static str,
    /// The members in the `.snap` file, and in the database.
    members: &'static [u64],
    stored_members: &'static [u64],
    has_no_space: bool,
    /// Whether authentication is enabled. The user `anna` may then write, but not read, the keys that begin with `a`.
    has_auth: bool,
    /// The entries after the snapshot, and the number of them that the database has.
    entries: Vec<(i32, Bytes)>,
    applied: u64,
}

fn sample() -> Sample {
    Sample { version: "3.5.0", members: &[1], stored_members: &[1], has_no_space: false, has_auth: false, entries: Vec::new(), applied: 0 }
}

fn member_json(id: u64) -> serde_json::Value {
    json!({ "id": id, "peerURLs": [format!("http://m{id}:2380")] })
}

impl Sample {
    fn buckets(&self) -> Vec<(&'static str, Vec<(Vec<u8>, Vec<u8>)>)> {
        let entry = |key: &str, value: &[u8]| (key.as_bytes().to_vec(), value.to_vec());
        let alarm = AlarmMember { member_id: 1, alarm: AlarmType::Nospace.into() }.encode_to_vec();
        let permission = Permission { perm_type: Type::Write.into(), key: "a".into(), range_end: "b".into() };
        let user =
            |name: &'static str| entry(name, &User { name: name.into(), roles: vec![name.into()], ..User::default() }.encode_to_vec());
        let pair = KeyValue { key: "other".into(), create_revision: 2, mod_revision: 2, version: 1, lease: LEASE, ..KeyValue::default() };
        let members = self.stored_members.iter().map(|id| entry(&format!("{id:x}"), member_json(*id).to_string().as_bytes()));
        vec![
            ("alarm", self.has_no_space.then_some((alarm, Vec::new())).into_iter().collect()),
            ("auth", vec![entry("authEnabled", &[self.has_auth.into()]), entry("authRevision", &AUTH_REVISION.to_be_bytes())]),
            ("authRoles", vec![entry("anna", &Role { name: "anna".into(), key_permission: vec![permission] }.encode_to_vec())]),
            ("authUsers", vec![user("anna"), user("root")]),
            ("cluster", vec![entry("clusterVersion", self.version.as_bytes())]),
            ("key", vec![entry("\0\0\0\0\0\0\0\x02_\0\0\0\0\0\0\0\0", &pair.encode_to_vec())]),
            ("members", members.collect()),
            ("meta", vec![entry("consistent_index", &(SNAPSHOT_INDEX + self.applied).to_be_bytes()), entry("term", &TERM.to_be_bytes())]),
        ]
    }

    fn write(&self) -> TempDir {
        let dir = tempfile::tempdir().unwrap();
        let snap = dir.path().join("member/snap");
        files::make_dir(&snap).unwrap();
        write_database(&snap.join("db"), &self.buckets());
        let mut position = EtcdPosition { term: TERM, index: SNAPSHOT_INDEX, members: EtcdMembers::default() };
        self.members.iter().for_each(|id| position.members.insert(*id, &member_json(*id)));
        write_snap_file(&snap, &position).unwrap();
        let mut log = EtcdLogWriter::create(&dir.path().join("member/wal"), 9, 1, &position).unwrap();
        self.entries.iter().for_each(|(kind, data)| log.append_kind(*kind, TERM, data.clone()).unwrap());
        log.finish(TERM).unwrap();
        dir
    }

    fn open(&self) -> EtcdDirectory {
        EtcdDirectory::open(self.write().path(), None, 1).unwrap()
    }

    /// All reasons for a refusal.
    fn refusals(&self) -> String {
        let etcd = self.open();
        [etcd.check_data(), etcd.check_member()].into_iter().filter_map(Result::err).map(|err| err.to_string()).collect()
    }
}

fn write_database(path: &Path, buckets: &[(&'static str, Vec<(Vec<u8>, Vec<u8>)>)]) {
    let sizes = buckets.iter().map(|(_, entries)| BucketSize::of(entries.iter().map(|(key, value)| (&key[..], &value[..]))));
    let mut bolt = BoltWriter::new(sizes);
    for (name, entries) in buckets {
        entries.iter().for_each(|(key, value)| bolt.put(key, value));
        bolt.finish_bucket(name);
    }
    while !bolt.finish_step(1 << 20).unwrap() {}
    std::fs::write(path, bolt.take(usize::MAX)).unwrap();
}

/// An entry with a request by `user`, in the field `tag` of etcd's `InternalRaftRequest`.
fn request(user: &str, tag: u32, request: &impl Message) -> (i32, Bytes) {
    let mut header = Vec::new();
    string::encode(2, &user.to_owned(), &mut header);
    uint64::encode(3, &AUTH_REVISION, &mut header);
    let mut data = Vec::new();
    message::encode(tag, request, &mut data);
    bytes_field::encode(100, &header, &mut data);
    (0, data.into())
}

fn txn(user: &str, txn: &TxnRequest) -> (i32, Bytes) {
    request(user, 6, txn)
}

fn v2(method: &'static str, path: &'static str, value: &'static str) -> (i32, Bytes) {
    (0, V2Request { method: method.into(), path: path.into(), value: value.into(), ..V2Request::default() }.encode_to_vec().into())
}

fn add_member(id: u64) -> (i32, Bytes) {
    let mut data = Vec::new();
    uint64::encode(3, &id, &mut data);
    string::encode(4, &member_json(id).to_string(), &mut data);
    (CONF_CHANGE, data.into())
}

fn nested_put(key: &'static str) -> TxnRequest {
    TxnRequest::new().then(TxnRequest::new().then(PutRequest::new(key, "")))
}

#[test]
fn members_of_etcd_3_5_come_from_its_v2_store() {
    let entries = vec![add_member(3), v2("PUT", "/0/members/1/attributes", r#"{"name":"one"}"#), add_member(4)];
    let etcd = Sample { members: &[1, 2], stored_members: &[1, 2, 3, 8, 9], entries, applied: 2, ..sample() }.open();
    etcd.check_member().unwrap();
    assert_eq!(etcd.members.voters(), [1, 2, 3, 4].into());
    assert_eq!(etcd.name(), Some("one"));
    assert!(etcd.notes[0].ends_with("8, 9"), "{:?}", etcd.notes);
}

#[test]
fn members_of_later_versions_must_agree_with_raft() {
    let later = |stored_members| Sample { version: "3.6.0", members: &[1, 2], stored_members, ..sample() };
    assert_eq!(Sample { entries: vec![add_member(3)], applied: 1, ..later(&[1, 2, 3]) }.refusals(), "");
    assert!(later(&[1, 2, 9]).refusals().contains("disagree about 9:"));
    assert!(later(&[1]).refusals().contains("disagree about 2:"));
    // The data can still be imported into a new cluster.
    later(&[1]).open().check_data().unwrap();
}

#[test]
fn database_ahead_of_wal_must_have_the_same_members() {
    assert_eq!(Sample { members: &[1, 2], stored_members: &[1, 2], applied: 1, ..sample() }.refusals(), "");
    assert!(Sample { members: &[1, 2], stored_members: &[1, 2, 3], applied: 1, ..sample() }.refusals().contains("WAL lacks entries"));
}

#[test]
fn damaged_snap_file_is_refused() {
    let dir = sample().write();
    let path = dir.path().join(format!("member/snap/{TERM:016x}-{SNAPSHOT_INDEX:016x}.snap"));
    let mut bytes = std::fs::read(&path).unwrap();
    bytes[40] ^= 1;
    std::fs::write(&path, bytes).unwrap();
    let error = EtcdDirectory::open(dir.path(), None, 1).err().unwrap().to_string();
    assert!(error.contains(".snap") && error.contains("checksum"), "{error}");
}

#[test]
fn v2_keys_are_refused_until_they_are_deleted() {
    for applied in [0, 1] {
        let put = v2("PUT", "/1/leader", "a");
        assert!(Sample { entries: vec![put.clone()], applied, ..sample() }.refusals().contains("\"/leader\""));
        assert_eq!(Sample { entries: vec![put, v2("DELETE", "/1/leader", "")], applied, ..sample() }.refusals(), "");
    }
}

#[test]
fn etcd_3_4_is_refused() {
    assert!(Sample { version: "3.4.0", ..sample() }.refusals().contains("3.4 or earlier"));
    let undecided = || Sample { version: "3.0.0", ..sample() };
    assert_eq!(undecided().refusals(), "");
    assert!(Sample { entries: vec![v2("PUT", "/0/version", "3.4.0")], ..undecided() }.refusals().contains("3.4 or earlier"));
    let change = AuthUserChangePasswordRequest { name: "root".into(), password: "new".into(), ..Default::default() };
    assert!(Sample { entries: vec![request("root", 1103, &change)], ..undecided() }.refusals().contains("plain text"));
}

#[test]
fn nested_put_without_space_is_applied_only_if_nothing_depends_on_it() {
    let nested = txn("", &nested_put("a"));
    let full = |entries| Sample { has_no_space: true, entries, ..sample() };
    let rejected_put = request("", 4, &PutRequest::new("b", ""));
    let alone = full(vec![nested.clone(), rejected_put, nested.clone()]).open();
    alone.check_data().unwrap();
    assert!(alone.notes[0].contains("entry 11"));

    let delete = request("", 5, &DeleteRangeRequest { key: "a".into(), ..Default::default() });
    assert!(full(vec![nested.clone(), delete]).refusals().contains("entry 11 of its WAL is a nested put"));
    let cluster = |applied| Sample { members: &[1, 2], stored_members: &[1, 2], applied, ..full(vec![nested.clone()]) };
    assert!(cluster(0).refusals().contains("nested put"));
    assert_eq!(cluster(1).refusals(), "");
    assert!(Sample { version: "3.7.0", ..full(vec![nested.clone()]) }.refusals().contains("nested put"));
}

#[test]
fn transactions_that_only_earlier_releases_permit_are_refused() {
    let put = |put: PutRequest| TxnRequest::new().then(put);
    let own = PutRequest::new("a1", "");
    for (user, request, is_ambiguous) in [
        ("anna", nested_put("a1"), false),
        ("anna", nested_put("b"), true),
        ("", nested_put("a1"), true),
        ("root", nested_put("b"), false),
        // Every release denies this one.
        ("anna", put(PutRequest::new("b", "")).then(nested_put("b")), false),
        ("anna", put(PutRequest { prev_kv: true, ..own.clone() }), true),
        ("anna", put(PutRequest { lease: LEASE, ..own.clone() }), true),
        ("anna", put(PutRequest { lease: LEASE + 1, ..own.clone() }), false),
    ] {
        let with = |version| Sample { version, has_auth: true, entries: vec![txn(user, &request)], ..sample() }.refusals();
        assert_eq!(with("3.5.0").contains("lacks a permission"), is_ambiguous, "{user} {request:?}");
        assert_eq!(with("3.7.0"), "");
    }
}

#[test]
fn grant_of_empty_range_is_refused() {
    let perm = Some(Permission { key: "b".into(), range_end: "a".into(), ..Permission::default() });
    let grant = request("", 1203, &AuthRoleGrantPermissionRequest { name: "anna".into(), perm });
    assert!(Sample { entries: vec![grant], ..sample() }.refusals().contains("empty range"));
}

#[test]
fn stray_database_is_removed_only_if_empty() {
    let dir = sample().write();
    let path = dir.path().join(DATABASE);
    remove_stray_database(dir.path());
    assert!(path.exists());
    write_database(&path, &[("key", Vec::new())]);
    remove_stray_database(dir.path());
    assert!(!path.exists());
}

#[test]
fn log_within_the_member_is_found_before_the_conversion() {
    let dir = sample().write();
    let etcd = EtcdDirectory::open(dir.path(), None, 1).unwrap();
    etcd.check_feasible(Some(&dir.path().join("member/wal"))).unwrap();
    assert!(etcd.check_feasible(Some(&dir.path().join("member/log"))).unwrap_err().to_string().contains("wal-dir is within"));
    etcd.convert(dir.path(), None, "a", None).unwrap();
    assert!(EtcdDirectory::open(dir.path(), None, 1).err().unwrap().to_string().contains("already a data directory of quorate"));
}

#[test]
fn lock_excludes_etcd_but_not_readers() {
    use rustix::fs::{FlockOperation, flock};
    let dir = sample().write();
    let as_etcd = std::fs::File::open(dir.path().join(DATABASE)).unwrap();
    let readers = [(); 2].map(|()| EtcdDirectory::open(dir.path(), None, 1).unwrap());
    assert!(flock(&as_etcd, FlockOperation::NonBlockingLockExclusive).is_err());
    drop(readers);
    flock(&as_etcd, FlockOperation::LockExclusive).unwrap();
    assert!(matches!(EtcdDirectory::open(dir.path(), None, 1), Err(crate::Error::Locked { .. })));
}

#[test]
fn torn_end_of_the_wal_is_dropped_but_damage_is_refused() {
    type Fault = fn(&mut Vec<u8>);
    let faults: [(Fault, Option<&str>); 3] = [
        (|wal| wal.extend([100, 0, 0, 0, 0, 0, 0, 0, 1, 2, 3]), None),
        (|wal| wal.extend(u64::to_le_bytes(1 << 40)), Some("longer than the file")),
        (|wal| *wal.iter_mut().rfind(|byte| **byte == b'~').unwrap() = b'!', Some("checksum is wrong")),
    ];
    for (fault, refusal) in faults {
        let dir = Sample { entries: vec![request("", 4, &PutRequest::new("a", "~~~~"))], ..sample() }.write();
        let path = segments(&dir.path().join("member/wal")).unwrap().remove(0);
        let mut wal = std::fs::read(&path).unwrap();
        fault(&mut wal);
        std::fs::write(&path, wal).unwrap();

        match EtcdDirectory::open(dir.path(), None, 1) {
            Ok(etcd) => assert_eq!((refusal, etcd.uncommitted()), (None, 1)),
            Err(error) => assert!(refusal.is_some_and(|why| error.to_string().contains(why)), "{error}"),
        }
    }
}

#[test]
fn missing_wal_or_snap_file_is_named() {
    let dir = sample().write();
    let refusal = || EtcdDirectory::open(dir.path(), None, 1).err().unwrap().to_string();
    std::fs::remove_file(dir.path().join(format!("member/snap/{TERM:016x}-{SNAPSHOT_INDEX:016x}.snap"))).unwrap();
    assert!(refusal().contains(".snap") && refusal().contains("it is missing"), "{}", refusal());
    files::remove_tree(&dir.path().join("member/wal")).unwrap();
    assert!(refusal().contains("--etcd-wal-dir"), "{}", refusal());
}

#[test]
fn member_that_etcd_does_not_list_is_refused() {
    assert!(Sample { members: &[2], stored_members: &[2], ..sample() }.refusals().contains("lacks this directory's member, 1"));
}
