//! Opens data directories written by the released versions, verifies their contents, writes to them, and reopens them.
//!
//! `samples.json` holds the state that the release reported for each sample. HashKV covers every revision that is not compacted.
//! The samples contain their members' addresses, which are in a loopback range that nothing else uses.

use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use quorate::backup::{BackupConfig, Listing, Soundness};
use quorate::embed::{Access, EmbedConfig, Node};
use serde_json::{Value, json};
use tempfile::TempDir;
use tonic::Code;
use tonic::transport::Channel;

use crate::member::{Member, WAIT_TIMEOUT, current};
use harness::pb;
use harness::users::User;

/// The lease checkpoint interval in seconds. A restart may extend a lease by this much.
const CHECKPOINTS: i64 = 300;

/// Unpacks a sample of 8161826 into a directory of its own, and returns its expected state.
pub fn unpack(sample: &str) -> (TempDir, Value) {
    unpack_from("", sample, sample)
}

/// Unpacks an archive from a subdirectory of `tests/released`, and returns the expected state of a sample there.
pub fn unpack_from(release: &str, archive: &str, sample: &str) -> (TempDir, Value) {
    let released = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/released").join(release);
    let dir = tempfile::Builder::new().prefix("quorate-released-").tempdir().unwrap();
    let archive = released.join(format!("{archive}.tar.gz"));
    let unpacked = Command::new("tar").arg("-xzf").arg(archive).arg("-C").arg(dir.path()).status().expect("tar runs");
    assert!(unpacked.success());
    let samples: Value = serde_json::from_slice(&std::fs::read(released.join("samples.json")).unwrap()).unwrap();
    let expected = samples.as_array().unwrap().iter().find(|it| it["sample"] == sample).unwrap().clone();
    (dir, expected)
}

/// Starts a member at an address. A member from a sample must use its original address.
pub fn start(dir: &Path, name: &str, address: &str, flags: &[&str]) -> Member {
    let (client, peer) = (format!("http://{address}:2379"), format!("http://{address}:2380"));
    let mut args = vec![
        format!("--name={name}"),
        format!("--data-dir={}", dir.join(name).display()),
        format!("--listen-client-urls={client}"),
        format!("--advertise-client-urls={client}"),
        format!("--listen-peer-urls={peer}"),
        format!("--initial-advertise-peer-urls={peer}"),
        format!("--initial-cluster={name}={peer}"),
    ];
    args.extend(flags.iter().map(|flag| flag.to_string()));
    Member::spawn(&current(), &args, &[], &client, dir.join(format!("{name}.log")))
}

/// The environment variables for a single embedded node at an address.
pub fn node_variables(data_dir: &Path, address: &str) -> [(&'static str, String); 8] {
    [
        ("JOIN", format!("{address}:2380")),
        ("ADVERTISE_IP", address.into()),
        ("HOSTNAME", "node".into()),
        ("KV_CLIENT_PORT", "2379".into()),
        ("KV_PEER_PORT", "2380".into()),
        ("KV_SERVERS", "1".into()),
        ("KV_TOKEN", "a secret".into()),
        ("KV_DATA_DIR", data_dir.display().to_string()),
    ]
}

/// Waits until a member without authentication is ready.
async fn anonymous(member: &mut Member) -> User {
    User::nobody(&member.ready().await.channel)
}

fn channel(address: &str) -> Channel {
    Channel::from_shared(format!("http://{address}:2379")).unwrap().timeout(WAIT_TIMEOUT).connect_lazy()
}

/// Logs in as soon as the member at an address serves linearizable reads.
async fn log_in(address: &str, name: &str, password: &str) -> User {
    let channel = channel(address);
    let began = Instant::now();
    loop {
        let attempt = async {
            let user = User::log_in(&channel, name, password).await?;
            user.get("key/1").await.map(|_| user)
        };
        match attempt.await {
            Ok(user) => return user,
            Err(err) => assert!(began.elapsed() < WAIT_TIMEOUT, "{name} cannot log in at {address}: {err}"),
        }
        tokio::time::sleep(Duration::from_millis(30)).await;
    }
}

/// Returns a member's revision, compaction revision and hash of its whole history.
async fn hash(user: &User) -> Value {
    let hash = user.maintenance().hash_kv(pb::HashKvRequest { revision: 0 }).await.unwrap().into_inner();
    json!({ "revision": hash.header.unwrap().revision, "compact_revision": hash.compact_revision, "hash": hash.hash })
}

/// Checks that the sample's keys, leases and alarms are intact.
async fn check_data(user: &User, expected: &Value) {
    check_local_data(user, expected).await;
    check_leases(user, expected).await;
}

/// Checks what a member tells even if its cluster has diverged.
async fn check_local_data(user: &User, expected: &Value) {
    let found = hash(user).await;
    for what in ["revision", "compact_revision", "hash"] {
        assert_eq!(found[what], expected[what], "{what}: {found}");
    }
    let all = pb::RangeRequest { key: "\0".into(), range_end: "\0".into(), count_only: true, serializable: true, ..Default::default() };
    assert_eq!(user.kv().range(all).await.unwrap().into_inner().count, expected["keys"]);

    let leases = user.lease().lease_leases(pb::LeaseLeasesRequest {}).await.unwrap().into_inner().leases;
    assert_eq!(leases.len(), expected["leases"].as_array().unwrap().len());

    let alarms = user.maintenance().alarm(pb::AlarmRequest::default()).await.unwrap().into_inner().alarms;
    let alarms: Vec<i32> = alarms.iter().map(|alarm| alarm.alarm).collect();
    assert_eq!(json!(alarms), expected["alarms"]);
}

async fn check_leases(user: &User, expected: &Value) {
    for expected in expected["leases"].as_array().unwrap() {
        let id = i64::from_str_radix(expected["id"].as_str().unwrap(), 16).unwrap();
        let lease = user.lease().lease_time_to_live(pb::LeaseTimeToLiveRequest { id, keys: true }).await.unwrap().into_inner();
        assert_eq!(lease.granted_ttl, expected["granted"]);
        let keys: Vec<&str> = lease.keys.iter().map(|key| std::str::from_utf8(key).unwrap()).collect();
        assert_eq!(json!(keys), expected["keys"]);
        let left = expected["remaining"].as_i64().unwrap();
        assert!((left - 60..=left + CHECKPOINTS).contains(&lease.ttl), "{} seconds are left of {expected}", lease.ttl);
    }
}

async fn check_members(user: &User, expected: &Value) {
    let list = user.cluster().member_list(pb::MemberListRequest { linearizable: true }).await.unwrap().into_inner();
    let mut members: Vec<_> = list.members.iter().map(|it| format!("{:x} {} {}", it.id, it.name, it.peer_urls[0])).collect();
    members.sort();
    assert_eq!(json!(members), expected["members"]);
}

async fn put(user: &User, key: &str) -> Result<(), tonic::Status> {
    let put = pb::PutRequest { key: key.to_owned().into(), value: "of today".into(), ..Default::default() };
    user.kv().put(put).await.map(|_| ())
}

#[tokio::test]
async fn a_member_alone_with_compacted_history_leases_and_an_alarm() {
    let (dir, expected) = unpack("single");
    let mut member = start(dir.path(), "single", "127.83.0.1", &["--quota-backend-bytes=1000000"]);
    let user = anonymous(&mut member).await;
    check_data(&user, &expected).await;
    check_members(&user, &expected).await;
    let refused = put(&user, "new").await.unwrap_err();
    assert_eq!(refused.message(), "etcdserver: mvcc: database space exceeded");
    member.kill();

    // A larger quota makes room again, so the alarm is cleared.
    let mut member = start(dir.path(), "single", "127.83.0.1", &[]);
    let user = anonymous(&mut member).await;
    let began = Instant::now();
    while let Err(err) = put(&user, "new").await {
        assert!(began.elapsed() < WAIT_TIMEOUT, "{err}");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    let written = hash(&user).await;
    member.kill();

    let mut member = start(dir.path(), "single", "127.83.0.1", &[]);
    assert_eq!(hash(&anonymous(&mut member).await).await, written);
}

#[tokio::test]
async fn three_members_whose_log_was_cut_and_one_of_which_was_sent_a_snapshot() {
    let (dir, expected) = unpack("trio");
    let start_all = || [("a", "127.83.0.2"), ("b", "127.83.0.3"), ("c", "127.83.0.4")].map(|(name, at)| start(dir.path(), name, at, &[]));
    let mut members = start_all();
    let mut all = Vec::new();
    for member in &mut members {
        all.push(anonymous(member).await);
    }
    for user in &all {
        check_data(user, &expected).await;
        check_members(user, &expected).await;
    }
    put(&all[0], "new").await.unwrap();
    let written = hash(&all[0]).await;
    for member in members {
        member.stop().await;
    }
    for member in &mut start_all() {
        assert_eq!(hash(&anonymous(member).await).await, written);
    }
}

#[tokio::test]
async fn a_node_of_the_embedded_mode() {
    let (dir, expected) = unpack("node");
    let variables = node_variables(&dir.path().join("node"), "127.83.0.5");
    let start = || Member::spawn(&current(), &["embed".into()], &variables, "http://127.83.0.5:2379", dir.path().join("log"));
    let mut member = start();
    let user = anonymous(&mut member).await;
    check_data(&user, &expected).await;
    check_members(&user, &expected).await;
    put(&user, "new").await.unwrap();
    let written = hash(&user).await;
    member.stop().await;
    assert_eq!(hash(&anonymous(&mut start()).await).await, written);
}

/// Restores the file with this extension from an unpacked backup sample, and starts the new member.
fn restore(dir: &Path, extension: &str, address: &str) -> Member {
    let files = std::fs::read_dir(dir.join("backup")).unwrap().map(|file| file.unwrap().path());
    let backup = files.into_iter().find(|path| path.extension().is_some_and(|it| it == extension)).expect("a backup");
    restore_with(&current(), &backup, &[], dir, address).unwrap()
}

/// Restores a backup or a store into `dir` without changing its revision, and starts the new member with the current build.
/// The error is the output of `program`.
pub fn restore_with(program: &Path, source: &Path, flags: &[&str], dir: &Path, address: &str) -> Result<Member, String> {
    let peer = format!("http://{address}:2380");
    let restored = Command::new(program)
        .env_clear()
        .args(["restore", source.to_str().unwrap(), "--name=restored", "--bump-revision=0", "--data-dir"])
        .arg(dir.join("restored"))
        .args([format!("--initial-cluster=restored={peer}"), format!("--initial-advertise-peer-urls={peer}")])
        .args(flags)
        .output()
        .unwrap();
    if restored.status.success() { Ok(start(dir, "restored", address, &[])) } else { Err(format!("{restored:?}")) }
}

#[tokio::test]
async fn a_backup() {
    let (dir, expected) = unpack("backup");
    let mut member = restore(dir.path(), "backup", "127.83.0.6");
    let user = anonymous(&mut member).await;
    check_data(&user, &expected).await;
    put(&user, "new").await.unwrap();
}

// ---- b69908e

/// Checks the data, users and permissions of the sample `users` at one member. Returns a client of root.
async fn check_users(address: &str, expected: &Value) -> User {
    let root = log_in(address, "root", "secret").await;
    check_data(&root, expected).await;
    let users = root.auth().user_list(pb::AuthUserListRequest {}).await.unwrap().into_inner().users;
    assert_eq!(users, ["certified", "reader", "root"]);

    let reader = log_in(address, "reader", "second").await;
    assert_eq!(reader.get("key/1").await.unwrap().as_deref(), Some("after the purge 1"));
    assert_eq!(reader.get("own").await.unwrap().as_deref(), Some("by reader"));
    assert_eq!(reader.get("leased").await.unwrap_err().code(), Code::PermissionDenied);
    assert_eq!(reader.put("key/1", "not permitted").await.unwrap_err().code(), Code::PermissionDenied);

    let channel = channel(address);
    assert_eq!(User::nobody(&channel).get("key/1").await.unwrap_err().message(), "etcdserver: user name is empty");
    for (name, password) in [("reader", "first"), ("deleted", "secret"), ("certified", "")] {
        assert!(User::log_in(&channel, name, password).await.is_err(), "{name} has logged in");
    }
    root
}

#[tokio::test]
async fn three_members_with_users_and_a_separate_log_directory() {
    const MEMBERS: [(&str, &str); 3] = [("a", "127.83.0.11"), ("b", "127.83.0.12"), ("c", "127.83.0.13")];
    let (dir, expected) = unpack_from("b69908e", "users", "users");
    let identity = std::fs::read_to_string(dir.path().join("c/member/identity")).unwrap();
    assert!(identity.starts_with("quorate 2\n"), "{identity}");
    let wal_dir = format!("--wal-dir={}", dir.path().join("a-wal").display());
    let wal_dir = [wal_dir.as_str()];
    let start_all = || MEMBERS.map(|(name, at)| start(dir.path(), name, at, if name == "a" { &wal_dir } else { &[] }));
    let members = start_all();
    for (_, at) in MEMBERS {
        check_members(&check_users(at, &expected).await, &expected).await;
    }
    let root = log_in(MEMBERS[0].1, "root", "secret").await;
    put(&root, "new").await.unwrap();
    let written = hash(&root).await;
    for member in members {
        member.stop().await;
    }
    let _members = start_all();
    for (_, at) in MEMBERS {
        assert_eq!(hash(&log_in(at, "root", "secret").await).await, written);
    }
}

#[tokio::test]
async fn a_backup_and_an_etcd_snapshot_with_users() {
    for (extension, address) in [("backup", "127.83.0.14"), ("db", "127.83.0.15")] {
        let (dir, expected) = unpack_from("b69908e", "backup", "users");
        let _member = restore(dir.path(), extension, address);
        put(&check_users(address, &expected).await, "new").await.unwrap();
    }
}

#[tokio::test]
async fn three_nodes_of_which_two_were_promoted() {
    let (dir, expected) = unpack_from("b69908e", "promoted", "promoted");
    let mut nodes = [21, 22, 23].map(|number| {
        let (name, address) = (format!("node-{number}"), format!("127.83.0.{number}"));
        // The last value of a variable wins.
        let mut variables = node_variables(&dir.path().join(&name), &address).to_vec();
        variables.extend([("JOIN", "127.83.0.21:2380".into()), ("HOSTNAME", name.clone())]);
        Member::spawn(&current(), &["embed".into()], &variables, &format!("http://{address}:2379"), dir.path().join(format!("{name}.log")))
    });
    for node in &mut nodes {
        let user = anonymous(node).await;
        check_data(&user, &expected).await;
        check_members(&user, &expected).await;
    }
    put(&anonymous(&mut nodes[2]).await, "new").await.unwrap();
}

// ---- 38afa7a

#[tokio::test]
async fn crashed_member_replays_its_log() {
    let (dir, expected) = unpack_from("38afa7a", "crashed", "crashed");
    let mut member = start(dir.path(), "crashed", "127.83.0.41", &[]);
    let user = anonymous(&mut member).await;
    check_data(&user, &expected).await;
    check_members(&user, &expected).await;
    put(&user, "new").await.unwrap();
    let written = hash(&user).await;
    member.kill();
    assert_eq!(hash(&anonymous(&mut start(dir.path(), "crashed", "127.83.0.41", &[])).await).await, written);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nodes_with_a_token_keep_their_mirror_and_renew_their_certificates() {
    let (dir, expected) = unpack_from("38afa7a", "mirrored", "mirrored");
    let revision = expected["revision"].as_i64().unwrap();
    let start = async |number: u8| {
        let name = format!("node-{number}");
        let mut variables = node_variables(&dir.path().join(&name), &format!("127.83.0.{number}")).to_vec();
        variables.extend([
            ("JOIN", "127.83.0.42:2380".into()),
            ("HOSTNAME", name),
            ("KV_TOKEN", include_str!("38afa7a/token").trim_end().into()),
            ("KV_TLS_MODE", "required".into()),
            ("KV_MIRROR", "volumes/".into()),
        ]);
        let config = EmbedConfig::from_vars(variables.into_iter().map(|(name, value)| (name.to_owned(), value))).unwrap();
        Node::supervise(config).await.unwrap()
    };

    // The server is down, so these keys come from the client's disk.
    let client = start(43).await;
    let mirror = client.mirror().unwrap();
    // The last write was outside the prefix.
    tokio::time::timeout(WAIT_TIMEOUT, mirror.wait_for(revision - 1)).await.unwrap().unwrap();
    let volumes = mirror.list("volumes/").unwrap().value;
    let values: Vec<_> = volumes.iter().map(|kv| &kv.value).collect();
    assert_eq!(values, ["replicas 20", "replicas 16", "replicas 17", "replicas 19"]);

    let server = start(42).await;
    for node in [&server, &client] {
        tokio::time::timeout(WAIT_TIMEOUT, node.availability().wait_for(|now| now.access == Access::ReadWrite)).await.unwrap().unwrap();
        assert_eq!(node.client().hash_kv(revision).await.unwrap().hash, expected["hash"]);
        let members = node.client().member_list().await.unwrap();
        let members: Vec<_> = members.iter().map(|it| format!("{:x} {} {}", it.id, it.name, it.peer_urls[0])).collect();
        assert_eq!(json!(members), expected["members"]);
    }
    let written = client.client().key("volumes/new").put("1").await.unwrap().header.unwrap().revision;
    tokio::time::timeout(WAIT_TIMEOUT, mirror.wait_for(written)).await.unwrap().unwrap();
    assert_eq!(mirror.list("volumes/").unwrap().value.len(), volumes.len() + 1);
    client.shutdown().await.unwrap();
    server.shutdown().await.unwrap();
}

// ---- d30f3fc

#[tokio::test]
async fn member_with_value_files() {
    let (dir, expected) = unpack_from("d30f3fc", "values", "values");
    let start = || start(dir.path(), "values", "127.83.0.51", &[]);
    let mut member = start();
    let user = anonymous(&mut member).await;
    check_data(&user, &expected).await;
    check_members(&user, &expected).await;

    put(&user, "large/1").await.unwrap();
    user.maintenance().defragment(pb::DefragmentRequest {}).await.unwrap();
    let written = hash(&user).await;
    member.kill();
    assert_eq!(hash(&anonymous(&mut start()).await).await, written);
}

#[tokio::test]
async fn backup_of_a_member_with_value_files() {
    let (dir, expected) = unpack_from("d30f3fc", "backup", "values");
    let mut member = restore(dir.path(), "backup", "127.83.0.52");
    let user = anonymous(&mut member).await;
    check_data(&user, &expected).await;
    put(&user, "new").await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nodes_keep_their_roles_after_a_drain() {
    use quorate::embed::Role::{Client, Server};
    let (dir, expected) = unpack_from("d30f3fc", "drained", "drained");
    let starts = [53, 54, 55, 56].map(|number| {
        let name = format!("node-{number}");
        let mut variables = node_variables(&dir.path().join(&name), &format!("127.83.0.{number}")).to_vec();
        let join = "127.83.0.53:2380,127.83.0.54:2380,127.83.0.55:2380";
        variables.extend([("JOIN", join.into()), ("KV_SERVERS", "3".into()), ("HOSTNAME", name)]);
        Node::supervise(EmbedConfig::from_vars(variables.into_iter().map(|(name, value)| (name.to_owned(), value))).unwrap())
    });
    let nodes = futures_util::future::try_join_all(starts).await.unwrap();
    harness::nodes::until_writable(&nodes).await;
    assert_eq!(nodes.iter().map(Node::role).collect::<Vec<_>>(), [Server, Server, Client, Server]);

    for address in ["127.83.0.53", "127.83.0.54", "127.83.0.56"] {
        let user = User::nobody(&channel(address));
        harness::eventually("the server has caught up", WAIT_TIMEOUT, async || user.get("volumes/1").await).await;
        check_data(&user, &expected).await;
        check_members(&user, &expected).await;
    }
    harness::nodes::put(nodes[2].client(), "new", "of today").await;
    harness::nodes::stop_all(nodes).await;
}

// ---- 25196a08

const KEY_FILE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/released/25196a08/backup.key");

/// Checks that all backups and logs in a store are intact, and that it has the given number of timelines.
fn check_store(store: &Path, key_file: Option<&str>, timelines: usize) {
    let mut config = BackupConfig::new(store);
    config.key_file = key_file.map(Into::into);
    let listing = Listing::verified(&config).unwrap();
    assert!(listing.backups.iter().all(|backup| backup.soundness == Soundness::Verified), "{listing:?}");
    assert!(listing.logs.iter().all(|log| log.soundness == Soundness::Verified && log.segments > 0), "{listing:?}");
    assert_eq!(listing.logs.len(), timelines, "{listing:?}");
}

#[tokio::test]
async fn auto_members_keep_their_identities() {
    const MEMBERS: [(&str, &str); 3] = [("a", "127.83.0.61"), ("b", "127.83.0.62"), ("c", "127.83.0.63")];
    let (dir, expected) = unpack_from("25196a08", "healed", "healed");
    let cluster = format!("--initial-cluster={}", MEMBERS.map(|(name, at)| format!("{name}=http://{at}:2380")).join(","));
    let mut members = MEMBERS.map(|(name, at)| start(dir.path(), name, at, &[&cluster, "--initial-cluster-state=auto"]));
    for member in &mut members {
        let user = anonymous(member).await;
        check_data(&user, &expected).await;
        check_members(&user, &expected).await;
    }
    put(&anonymous(&mut members[2]).await, "new").await.unwrap();
}

#[tokio::test]
async fn continuous_backups_restore_their_latest_state() {
    let (dir, expected) = unpack_from("25196a08", "plain", "healed");
    let store = dir.path().join("plain");
    check_store(&store, None, 1);
    let mut member = restore_with(&current(), &store, &["--latest"], dir.path(), "127.83.0.64").unwrap();
    let user = anonymous(&mut member).await;
    check_data(&user, &expected).await;
    put(&user, "new").await.unwrap();
}

#[tokio::test]
async fn continuous_backups_restore_an_earlier_revision() {
    let (dir, expected) = unpack_from("25196a08", "plain", "halfway");
    let revision = format!("--to-revision={}", expected["revision"]);
    let mut member = restore_with(&current(), &dir.path().join("plain"), &[&revision], dir.path(), "127.83.0.65").unwrap();
    check_data(&anonymous(&mut member).await, &expected).await;
}

/// A heartbeat that cannot be parsed is ignored, so only a loss shows that it is still understood.
#[test]
fn heartbeat_reveals_the_loss_of_the_last_segment() {
    let (dir, _) = unpack_from("25196a08", "plain", "healed");
    let log = || Listing::read(&BackupConfig::new(dir.path().join("plain"))).unwrap().logs.remove(0);
    let files = std::fs::read_dir(log().path).unwrap().map(|file| file.unwrap().path());
    std::fs::remove_file(files.filter(|path| path.extension().is_some_and(|it| it == "log")).max().unwrap()).unwrap();
    assert!(matches!(log().soundness, Soundness::Damaged(_)), "{:?}", log());

    std::fs::remove_file(log().path.join("heartbeat")).unwrap();
    assert_eq!(log().soundness, Soundness::WhenWritten);
}

#[tokio::test]
async fn encrypted_backups_restore_the_later_of_two_timelines() {
    let (dir, expected) = unpack_from("25196a08", "encrypted", "recovered");
    let store = dir.path().join("encrypted");
    check_store(&store, Some(KEY_FILE), 2);
    let mut member = restore_with(&current(), &store, &["--latest", "--key-file", KEY_FILE], dir.path(), "127.83.0.74").unwrap();
    let user = anonymous(&mut member).await;
    check_data(&user, &expected).await;
    put(&user, "new").await.unwrap();
}

#[tokio::test]
async fn recovered_node_is_joined_by_the_lost_servers() {
    let (dir, expected) = unpack_from("25196a08", "recovered", "recovered");
    let start = |number: u8| {
        let (name, address) = (format!("node-{number}"), format!("127.83.0.{number}"));
        let mut variables = node_variables(&dir.path().join(&name), &address).to_vec();
        let join = "127.83.0.71:2380,127.83.0.72:2380,127.83.0.73:2380";
        variables.extend([("JOIN", join.into()), ("KV_SERVERS", "3".into()), ("HOSTNAME", name.clone())]);
        Member::spawn(&current(), &["embed".into()], &variables, &format!("http://{address}:2379"), dir.path().join(format!("{name}.log")))
    };
    let mut survivor = start(71);
    let user = anonymous(&mut survivor).await;
    check_data(&user, &expected).await;
    check_members(&user, &expected).await;
    put(&user, "new").await.unwrap();

    let _lost = [72, 73].map(start);
    for address in ["127.83.0.72", "127.83.0.73"] {
        let user = User::nobody(&channel(address));
        let read = async || user.get("new").await?.ok_or_else(|| tonic::Status::not_found("it serves the former cluster"));
        harness::eventually("the lost server has joined", WAIT_TIMEOUT, read).await;
    }
}

// ---- 956dc452

/// Waits until the member at an address reports a problem, and returns its description.
async fn until_reported(address: &str, id: &str) -> String {
    let problem = async || {
        let url = format!("http://{address}:2379");
        let output = Command::new(current()).env_clear().args(["status", "--json", "--endpoints", &url]).output().unwrap();
        let status: Value = serde_json::from_slice(&output.stdout).unwrap();
        let found = status["problems"].as_array().and_then(|problems| problems.iter().find(|problem| problem["id"] == id));
        found.map(Value::to_string).ok_or_else(|| tonic::Status::not_found(status.to_string()))
    };
    harness::eventually(&format!("{address} reports {id}"), WAIT_TIMEOUT, problem).await
}

/// The `--initial-cluster` flag of the sample `diverged`.
fn diverged_cluster() -> String {
    format!("--initial-cluster={}", DIVERGED.map(|(name, at)| format!("{name}=http://{at}:2380")).join(","))
}

fn start_diverged(dir: &Path, (name, address): (&str, &str), flags: &[&str]) -> Member {
    start(dir, name, address, &[&[&diverged_cluster(), "--initial-cluster-state=auto"], flags].concat())
}

/// The members of the sample `diverged`. The first is the successor.
const DIVERGED: [(&str, &str); 3] = [("a", "127.83.0.81"), ("b", "127.83.0.82"), ("c", "127.83.0.83")];

/// The steps share the sample's addresses, so they cannot be tests of their own.
#[tokio::test]
async fn diverged_members_keep_their_verdicts_and_forks() {
    // Each side runs alone, so only its files tell it of the other.
    for (sample, side) in [("successor", &DIVERGED[..1]), ("predecessor", &DIVERGED[1..])] {
        let (dir, expected) = unpack_from("956dc452", "diverged", sample);
        let mut members: Vec<_> = side.iter().map(|member| start_diverged(dir.path(), *member, &[])).collect();
        for (member, (_, address)) in members.iter_mut().zip(side) {
            let user = anonymous(member).await;
            until_reported(address, "diverged").await;
            let refusal = put(&user, "new").await.unwrap_err();
            assert!(refusal.message().contains("diverged"), "{refusal}");
            check_local_data(&user, &expected).await;
            check_members(&user, &expected).await;
        }
    }

    // Without its verdict, a member of the predecessor finds the fork in the backup store.
    {
        let (dir, _) = unpack_from("956dc452", "diverged", "predecessor");
        let (store, _) = unpack_from("956dc452", "forked", "successor");
        std::fs::remove_file(dir.path().join("b/member/verdict")).unwrap();
        let store_flag = format!("--backup-store={}", store.path().join("forked").display());
        let _member = start_diverged(dir.path(), DIVERGED[1], &[&store_flag, "--backup-continuous=1s"]);
        let problem = until_reported(DIVERGED[1].1, "diverged").await;
        assert!(problem.contains("the backup store"), "{problem}");
    }

    // An operator can still choose a side.
    let (dir, expected) = unpack_from("956dc452", "diverged", "successor");
    let mut members = DIVERGED.map(|member| start_diverged(dir.path(), member, &[]));
    for member in &mut members {
        member.ready().await;
    }
    harness::run(Command::new(current()).env_clear().args(["cluster", "recover", "--keep=a", "--yes", &diverged_cluster()]));
    for (_, address) in DIVERGED {
        let user = User::nobody(&channel(address));
        harness::until_within("the member has the chosen side's data", WAIT_TIMEOUT, async || {
            user.get("key/1").await.is_ok_and(|value| value.as_deref() == Some("in the successor 5"))
        })
        .await;
        assert_eq!(hash(&user).await["hash"], expected["hash"]);
    }
    let user = User::nobody(&channel(DIVERGED[0].1));
    harness::eventually("a put", WAIT_TIMEOUT, async || put(&user, "new").await).await;
    check_leases(&user, &expected).await;
}

#[tokio::test]
async fn forked_backups_restore_the_successor() {
    let (dir, expected) = unpack_from("956dc452", "forked", "successor");
    let store = dir.path().join("forked");
    check_store(&store, None, 2);
    let mut member = restore_with(&current(), &store, &["--latest"], dir.path(), "127.83.0.84").unwrap();
    let user = anonymous(&mut member).await;
    check_data(&user, &expected).await;
    put(&user, "new").await.unwrap();
}

#[tokio::test]
async fn nodes_keep_reporting_the_writes_that_they_have_set_aside() {
    let (dir, expected) = unpack_from("956dc452", "yielded", "yielded");
    let mut nodes = [91, 92, 93].map(|number| {
        let (name, address) = (format!("node-{number}"), format!("127.83.0.{number}"));
        let mut variables = node_variables(&dir.path().join(&name), &address).to_vec();
        let join = "127.83.0.91:2380,127.83.0.92:2380,127.83.0.93:2380";
        variables.extend([("JOIN", join.into()), ("KV_SERVERS", "3".into()), ("HOSTNAME", name.clone())]);
        Member::spawn(&current(), &["embed".into()], &variables, &format!("http://{address}:2379"), dir.path().join(format!("{name}.log")))
    });
    for node in &mut nodes {
        let user = anonymous(node).await;
        check_data(&user, &expected).await;
        check_members(&user, &expected).await;
    }

    let (_, tail) = unpack_from("956dc452", "yielded", "tail");
    for address in ["127.83.0.92", "127.83.0.93"] {
        let problem = until_reported(address, "writes-set-aside").await;
        assert!(problem.contains(&format!("up to {}", tail["revision"])), "{problem}");
    }
    let user = anonymous(&mut nodes[1]).await;
    harness::eventually("a put", WAIT_TIMEOUT, async || put(&user, "new").await).await;
}

#[tokio::test]
async fn writes_that_were_set_aside_can_be_restored() {
    let (dir, expected) = unpack_from("956dc452", "yielded", "tail");
    let mut files = std::fs::read_dir(dir.path().join("node-92")).unwrap().map(|file| file.unwrap().path());
    let given_up = files.find(|path| path.extension().is_some_and(|it| it == "backup")).expect("the data that was given up");
    let mut member = restore_with(&current(), &given_up, &[], dir.path(), "127.83.0.94").unwrap();
    check_data(&anonymous(&mut member).await, &expected).await;
}

// ---- 79720290

/// The steps share the original's address, so they cannot be tests of their own.
#[tokio::test]
async fn original_passes_over_the_backups_of_its_copy() {
    const ADDRESS: &str = "127.83.0.101";
    let (dir, expected) = unpack_from("79720290", "copied", "original");
    let store = dir.path().join("shared");

    // Only the peer URLs in the backups show that this restore is for the original's machine.
    let mut restored = restore_with(&current(), &store, &["--latest"], dir.path(), ADDRESS).unwrap();
    check_data(&anonymous(&mut restored).await, &expected).await;
    restored.kill();

    // If the copy's fork were read as a claim, the original would stop its writes.
    let store_flag = format!("--backup-store={}", store.display());
    let mut member = start(dir.path(), "original", ADDRESS, &["--initial-cluster-state=auto", &store_flag, "--backup-continuous=1s"]);
    let user = anonymous(&mut member).await;
    check_data(&user, &expected).await;
    check_members(&user, &expected).await;
    until_reported(ADDRESS, "backup-store").await;
    put(&user, "new").await.unwrap();
}

#[tokio::test]
async fn backups_of_a_copy_are_the_latest_for_other_machines() {
    let (dir, expected) = unpack_from("79720290", "copied", "copy");
    let store = dir.path().join("shared");
    check_store(&store, None, 2);
    let mut member = restore_with(&current(), &store, &["--latest"], dir.path(), "127.83.0.103").unwrap();
    check_data(&anonymous(&mut member).await, &expected).await;
}

#[tokio::test]
async fn verdict_ends_once_the_servers_that_it_lists_have_joined() {
    const MEMBERS: [(&str, &str); 3] = [("a", "127.83.0.111"), ("b", "127.83.0.112"), ("c", "127.83.0.113")];
    let (dir, expected) = unpack_from("79720290", "stopped", "stopped");
    let cluster = format!("--initial-cluster={}", MEMBERS.map(|(name, at)| format!("{name}=http://{at}:2380")).join(","));
    let start = |(name, at)| start(dir.path(), name, at, &[&cluster, "--initial-cluster-state=auto"]);
    let mut member = start(MEMBERS[0]);
    let user = anonymous(&mut member).await;
    until_reported(MEMBERS[0].1, "diverged").await;
    let refusal = put(&user, "new").await.unwrap_err();
    assert!(refusal.message().contains("diverged"), "{refusal}");
    check_data(&user, &expected).await;
    check_members(&user, &expected).await;

    let _emptied = [MEMBERS[1], MEMBERS[2]].map(start);
    harness::eventually("a put", WAIT_TIMEOUT, async || put(&user, "new").await).await;
}

/// The old server has a quorum and a recent write, so it joins only because of the choice that the client has recorded.
#[tokio::test]
async fn rollback_on_a_client_remembers_the_earlier_one() {
    const OLD_SERVER: (&str, &str) = ("old-server", "127.83.0.121");
    const CLIENT: (&str, &str) = ("client", "127.83.0.122");
    let (dir, expected) = unpack_from("79720290", "reverted", "reverted");
    let variables = |(name, address): (&str, &str)| {
        let mut variables = node_variables(&dir.path().join(name), address).to_vec();
        variables.extend([("JOIN", "127.83.0.121:2380,127.83.0.122:2380".into()), ("HOSTNAME", name.into())]);
        variables
    };
    let start = |node @ (name, address): (&str, &str)| {
        let log = dir.path().join(format!("{name}.log"));
        Member::spawn(&current(), &["embed".into()], &variables(node), &format!("http://{address}:2379"), log)
    };
    let restore = ["restore", "saved.backup", "--node", "--rejoin", "--bump-revision=0"];
    harness::run(Command::new(current()).current_dir(dir.path()).env_clear().envs(variables(CLIENT)).args(restore));

    let mut old_server = start(OLD_SERVER);
    let user = anonymous(&mut old_server).await;
    harness::eventually("a put", WAIT_TIMEOUT, async || put(&user, "given up").await).await;
    drop(old_server);

    let mut restored = start(CLIENT);
    let user = anonymous(&mut restored).await;
    let _old_server = start(OLD_SERVER);
    harness::until_within("the old server has set its data aside", WAIT_TIMEOUT, async || {
        let mut files = std::fs::read_dir(dir.path().join(OLD_SERVER.0)).unwrap();
        files.any(|file| file.unwrap().file_name().to_string_lossy().starts_with("removed-"))
    })
    .await;
    check_data(&user, &expected).await;
    harness::eventually("a put", WAIT_TIMEOUT, async || put(&user, "new").await).await;
}

// ---- b1dccc7f

#[tokio::test]
async fn rewritten_lock_is_in_the_directory_and_in_the_backups() {
    let (dir, expected) = unpack_from("b1dccc7f", "locked", "locked");
    let mut member = start(dir.path(), "locked", "127.83.0.131", &[]);
    let user = anonymous(&mut member).await;
    check_data(&user, &expected).await;
    check_members(&user, &expected).await;
    put(&user, "new").await.unwrap();

    let mut restored = restore_with(&current(), &dir.path().join("kept"), &["--latest"], dir.path(), "127.83.0.132").unwrap();
    check_data(&anonymous(&mut restored).await, &expected).await;
}

// ---- 6ec015ea

#[tokio::test]
async fn crashed_member_and_its_backups_have_the_same_data() {
    let (dir, expected) = unpack_from("6ec015ea", "shipping", "shipping");
    let mut member = start(dir.path(), "shipping", "127.83.0.141", &[]);
    let user = anonymous(&mut member).await;
    check_data(&user, &expected).await;
    check_members(&user, &expected).await;
    put(&user, "new").await.unwrap();

    let mut restored = restore_with(&current(), &dir.path().join("store"), &["--latest"], dir.path(), "127.83.0.142").unwrap();
    check_data(&anonymous(&mut restored).await, &expected).await;
}

#[tokio::test]
async fn interrupted_promotion_is_completed() {
    let (dir, expected) = unpack_from("6ec015ea", "promoting", "promoting");
    let mut nodes = [151, 152, 153].map(|number| {
        let name = format!("node-{number}");
        let address = format!("127.83.0.{number}");
        let mut variables = node_variables(&dir.path().join(&name), &address).to_vec();
        variables.extend([("JOIN", "127.83.0.151:2380".into()), ("HOSTNAME", name.clone())]);
        Member::spawn(&current(), &["embed".into()], &variables, &format!("http://{address}:2379"), dir.path().join(format!("{name}.log")))
    });

    // Only a voter serves linearizable reads.
    for node in &mut nodes {
        let user = anonymous(node).await;
        let read = pb::RangeRequest { key: "a".into(), ..Default::default() };
        harness::eventually("a read", WAIT_TIMEOUT, async || user.kv().range(read.clone()).await).await;
        check_data(&user, &expected).await;
    }
    let user = anonymous(&mut nodes[2]).await;
    harness::eventually("a put", WAIT_TIMEOUT, async || put(&user, "new").await).await;
}
