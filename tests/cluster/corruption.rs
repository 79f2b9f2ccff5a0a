//! Tests that a member with damaged or diverged data is detected, identified in the report, and repaired where possible.
//!
//! Three members run in one process, over loopback. One is stopped, its files are changed, and it is started again.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use harness::in_process::{insist, ports, single_member_config, start_all, stop_all};
use harness::ports::{free_port, url};
use harness::{build, etcd_tools, in_process, until};
use quorate::config::ClusterState;
use quorate::internals::storage::history::{History, HistoryOptions};
use quorate::internals::storage::sled::Sled;
use quorate::internals::storage::{Backend, Record};
use quorate::proto::etcdserverpb::cluster_client::ClusterClient;
use quorate::proto::etcdserverpb::maintenance_client::MaintenanceClient;
use quorate::proto::etcdserverpb::{AlarmMember, AlarmType, MemberAddRequest, MemberRemoveRequest, MoveLeaderRequest, RangeRequest};
use quorate::{ApplyError, Client, Config, Error, Server};

use crate::common::{channel, files, metric, until_purged};

/// Configures a member that retains almost no log for lagging followers, and compares hashes only when the test requests it.
fn config(dir: &Path, ports: &[u16; 3], at: usize) -> Config {
    let mut config = in_process::config(dir, ports, at);
    config.snapshot_catchup_entries = 5;
    config.initial_corrupt_check = false;
    config.compact_hash_check = false;
    config
}

fn member_dir(dir: &Path, at: usize) -> PathBuf {
    dir.join(["a", "b", "c"][at]).join("member")
}

async fn write(client: &Client, prefix: &str, keys: usize) {
    for key in 0..keys {
        insist("a put", || client.key(format!("{prefix}{key:04}")).put(vec![b'v'; 300])).await;
    }
}

/// Waits until all members have the same revision, and asserts that their histories are equal up to it.
async fn assert_consistent(servers: &[&Server]) {
    let clients: Vec<Client> = servers.iter().map(|server| server.client()).collect();
    let revision = insist("a put", || clients[0].key("last").put("one")).await.header.unwrap().revision;
    let mut hashes = Vec::new();
    for client in &clients {
        until("a member catches up", async || client.revision() >= revision).await;
        let hash = client.hash_kv(revision).await.unwrap();
        hashes.push((hash.hash, hash.compact_revision, hash.hash_revision));
        assert_eq!(local_value(client, "last").await.as_deref(), Some("one"));
    }
    assert!(hashes.iter().all(|hash| *hash == hashes[0]), "{hashes:x?}");
}

/// The value in the member's own store, by a serializable read.
async fn local_value(client: &Client, key: &str) -> Option<String> {
    let request = RangeRequest { key: key.to_owned().into(), serializable: true, ..Default::default() };
    // A new member refuses the read until it has caught up.
    let is_behind = |error: &Error| matches!(error, Error::Unavailable(_));
    let found = harness::in_process::retry_if("a read", is_behind, || client.range(request.clone())).await;
    found.kvs.first().map(|kv| String::from_utf8(kv.decode().unwrap().value.to_vec()).unwrap())
}

/// The log segment that a member is writing to.
fn log_file(dir: &Path, at: usize) -> PathBuf {
    let mut files: Vec<_> = std::fs::read_dir(member_dir(dir, at).join("wal")).unwrap().map(|entry| entry.unwrap().path()).collect();
    files.retain(|path| std::fs::read(path).unwrap().iter().any(|byte| *byte != 0));
    files.sort();
    files.pop().unwrap()
}

/// Waits until the third member has purged all writes so far from its log, so that it cannot rebuild them from there.
async fn wait_for_log_purge(dir: &Path, client: &Client) {
    until_purged(dir, &["c"], client.last_status().raft_index, client).await;
}

/// The file with sled's data.
fn state_file(dir: &Path, at: usize) -> PathBuf {
    let state = member_dir(dir, at).join("state");
    let generation = std::fs::read_dir(state).unwrap().map(|entry| entry.unwrap().path()).find(|path| path.join("db").exists());
    generation.unwrap().join("db")
}

fn flip(path: &Path, places: impl Iterator<Item = usize>) {
    let mut bytes = std::fs::read(path).unwrap();
    let len = bytes.len();
    for at in places.take_while(|at| *at < len) {
        bytes[at] ^= 0x55;
    }
    std::fs::write(path, bytes).unwrap();
}

/// The sorted names of a member's state directories.
fn state_dirs(member_dir: &Path) -> Vec<String> {
    files(member_dir).into_iter().filter(|name| name.starts_with("state")).collect()
}

/// Changes a value in a stopped member's state, as a bug might: the files themselves stay valid.
fn tamper(dir: &Path, at: usize, key: &str) {
    let (state, made) = (member_dir(dir, at).join("state"), member_dir(dir, at).join("made"));
    let mut records = Vec::new();
    let old: Arc<dyn Backend> = Arc::new(Sled::open(&state).unwrap());
    let keep = &mut |revision, record: &Record| {
        records.push((revision, record.clone()));
        Ok(())
    };
    let (history, saved) = History::open(old.clone(), HistoryOptions::default(), keep).unwrap();
    old.accept().unwrap();
    drop(history);
    old.close();
    let new: Arc<dyn Backend> = Arc::new(Sled::open(&made).unwrap());
    let (history, _) = History::open(new.clone(), HistoryOptions::default(), &mut |_, _| Ok(())).unwrap();
    let mut changed = 0;
    for (revision, mut record) in records {
        if !record.tombstone && record.bytes.windows(key.len()).any(|bytes| bytes == key.as_bytes()) {
            let mut bytes = record.bytes.to_vec();
            let value = bytes.iter().position(|byte| *byte == b'v').unwrap();
            bytes[value] = b'w';
            (record.bytes, changed) = (bytes.into(), changed + 1);
        }
        history.append(revision, record);
    }
    assert_eq!(changed, 1, "{key}");
    for (name, value) in saved.meta {
        history.put_meta(&name, Some(value));
    }
    history.commit(saved.applied.unwrap());
    history.sync().unwrap();
    drop(history);
    new.close();
    std::fs::remove_dir_all(&state).unwrap();
    std::fs::rename(&made, &state).unwrap();
}

/// Starts three members and writes, then stops the third and tampers with its state. Returns the other two.
async fn start_and_diverge(dir: &Path, config: impl Fn(usize) -> Config) -> Vec<Server> {
    let mut servers = start_all(config).await;
    write(&servers[0].client(), "k", 30).await;
    wait_for_log_purge(dir, &servers[0].client()).await;
    servers.pop().unwrap().shutdown().await.unwrap();
    tamper(dir, 2, "k0007");
    servers
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn damaged_state_is_fetched_from_peers() {
    let (dir, ports) = (tempfile::tempdir().unwrap(), ports());
    let start = |at| Server::start(config(dir.path(), &ports, at));
    let mut servers = start_all(|at| config(dir.path(), &ports, at)).await;
    let client = servers[0].client();
    let lease = insist("a lease", || client.lease_grant(0, 1000)).await.id;
    write(&client, "k", 100).await;
    wait_for_log_purge(dir.path(), &client).await;
    // The first round changes bytes throughout the file, the second removes the file, and the third removes the directory.
    for round in 0..3 {
        servers.pop().unwrap().shutdown().await.unwrap();
        match round {
            0 => flip(&state_file(dir.path(), 2), (100..).step_by(1000)),
            1 => std::fs::remove_file(state_file(dir.path(), 2)).unwrap(),
            _ => std::fs::remove_dir_all(member_dir(dir.path(), 2).join("state")).unwrap(),
        }
        write(&client, &format!("without {round} "), 10).await;
        let back = start(2).await.unwrap();
        assert_eq!(metric(&back, "quorate_state_rebuilds_total"), 1);
        assert_consistent(&[&back, &servers[0], &servers[1]]).await;
        assert!(back.client().lease_time_to_live(lease).await.unwrap().is_some());
        servers.push(back);
        wait_for_log_purge(dir.path(), &client).await;
    }
    // Each damaged state directory is kept, except in the last round, which removed the directory.
    assert_eq!(state_dirs(&member_dir(dir.path(), 2)), ["state", "state.damaged-1", "state.damaged-2"]);
    // With another member down there can be no leader before the state is repaired, so any member that has a state serves the snapshot.
    servers.pop().unwrap().shutdown().await.unwrap();
    servers.pop().unwrap().shutdown().await.unwrap();
    flip(&state_file(dir.path(), 2), (100..).step_by(1000));
    let back = start(2).await.unwrap();
    assert_eq!(metric(&back, "quorate_state_rebuilds_total"), 1);
    assert_consistent(&[&back, &servers[0]]).await;
    // The repaired member is complete: it has all data when the member that served the snapshot is stopped.
    servers.pop().unwrap().shutdown().await.unwrap();
    let other = start(1).await.unwrap();
    assert_consistent(&[&other, &back]).await;
    let client = back.client();
    assert!(insist("a get", || client.key("without 2 0009").get()).await.is_some());
    stop_all(vec![other, back]).await;
}

/// A log that starts at its first entry is enough to rebuild the state. The member also keeps its vote, which is stored in the log.
#[tokio::test(flavor = "multi_thread")]
async fn damaged_state_is_rebuilt_from_complete_log() {
    let (dir, ports) = (tempfile::tempdir().unwrap(), ports());
    let keeping = |at| in_process::config(dir.path(), &ports, at);
    let mut servers = start_all(keeping).await;
    let client = servers[0].client();
    write(&client, "k", 10).await;
    let term = client.last_status().raft_term;
    let gone = servers.pop().unwrap();
    gone.shutdown().await.unwrap();
    flip(&state_file(dir.path(), 2), (100..).step_by(1000));
    let back = Server::start(keeping(2)).await.unwrap();
    assert!(back.client().last_status().raft_term >= term);
    assert_consistent(&[&back, &servers[0], &servers[1]]).await;
    servers.push(back);
    stop_all(servers).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn single_member_with_damaged_state_fails_to_start() {
    let dir = tempfile::tempdir().unwrap();
    let config = single_member_config(dir.path());
    let server = Server::start(config.clone()).await.unwrap();
    server.client().key("a").put("1").await.unwrap();
    server.shutdown().await.unwrap();
    let state = std::fs::read_dir(dir.path().join("member/state"))
        .unwrap()
        .map(|entry| entry.unwrap().path())
        .find(|path| path.join("db").exists());
    std::fs::remove_file(state.unwrap().join("db")).unwrap();
    let refusal = Server::start(config).await.unwrap_err();
    assert!(matches!(refusal, Error::Corrupt { .. }), "{refusal}");
    assert_eq!(state_dirs(&dir.path().join("member")), ["state"]);
}

/// The member must not start, because it may have acknowledged entries that no other log has. The error names the commands to run, and
/// those commands work.
#[tokio::test(flavor = "multi_thread")]
async fn member_with_damaged_log_fails_to_start_and_can_be_replaced() {
    let (dir, ports) = (tempfile::tempdir().unwrap(), ports());
    let mut servers = start_all(|at| config(dir.path(), &ports, at)).await;
    write(&servers[0].client(), "k", 50).await;
    let gone = servers.pop().unwrap();
    let id = gone.member_id();
    gone.shutdown().await.unwrap();
    let (path, whole) = (log_file(dir.path(), 2), std::fs::read(log_file(dir.path(), 2)).unwrap());
    // Damage the middle of the log, so that valid records follow the damage.
    let middle = whole.iter().rposition(|byte| *byte != 0).unwrap() / 2;
    flip(&path, middle..middle + 8);
    let refusal = Server::start(config(dir.path(), &ports, 2)).await.unwrap_err();
    assert!(matches!(refusal, Error::Corrupt { .. }), "{refusal}");
    assert!(refusal.to_string().contains(&format!("etcdctl member remove {id:x}")), "{refusal}");
    // The start also fails if the log is missing, or if both the log and the state are missing.
    std::fs::remove_dir_all(member_dir(dir.path(), 2).join("wal")).unwrap();
    let refusal = Server::start(config(dir.path(), &ports, 2)).await.unwrap_err();
    assert!(refusal.to_string().contains(&format!("etcdctl member remove {id:x}")), "{refusal}");
    std::fs::remove_dir_all(member_dir(dir.path(), 2).join("wal")).unwrap();
    std::fs::remove_dir_all(member_dir(dir.path(), 2).join("state")).unwrap();
    let refusal = Server::start(config(dir.path(), &ports, 2)).await.unwrap_err();
    assert!(refusal.to_string().contains(&format!("etcdctl member remove {id:x}")), "{refusal}");
    // The operator runs the commands from the error message against the other members.
    let cluster = ClusterClient::new(channel(&servers[0]));
    let remove = async || cluster.clone().member_remove(MemberRemoveRequest { id }).await;
    until_done("remove the member", ApplyError::MemberNotFound, remove).await;
    std::fs::remove_dir_all(dir.path().join("c")).unwrap();
    let port = free_port();
    let add = MemberAddRequest { peer_urls: vec![url(port)], is_learner: false };
    // Once added, the member is a voter that has never started, which blocks further additions.
    until_done("add the member", ApplyError::NotEnoughStarted, async || cluster.clone().member_add(add.clone()).await).await;
    let mut again = config(dir.path(), &[ports[0], ports[1], port], 2);
    again.initial_cluster_state = ClusterState::Existing;
    let back = Server::start(again).await.unwrap();
    assert_ne!(back.member_id(), id);
    assert_consistent(&[&servers[0], &servers[1], &back]).await;
    servers.push(back);
    stop_all(servers).await;
}

/// Retries a membership change while the cluster is unavailable. If an attempt was applied but its response was lost, the retry fails with
/// `done`, which counts as success.
async fn until_done<T>(what: &str, done: ApplyError, mut change: impl AsyncFnMut() -> Result<T, tonic::Status>) {
    for attempt in 0..1200 {
        match change().await {
            Ok(_) => return,
            Err(err) if attempt > 0 && err.message() == done.to_string() => return,
            Err(err) => assert_eq!(err.code(), tonic::Code::Unavailable, "{what}: {err}"),
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    panic!("{what}: timed out");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn diverged_member_fails_to_start() {
    let (dir, ports) = (tempfile::tempdir().unwrap(), ports());
    let mut servers = start_and_diverge(dir.path(), |at| config(dir.path(), &ports, at)).await;
    let checking = || {
        let mut config = config(dir.path(), &ports, 2);
        config.initial_corrupt_check = true;
        config
    };
    let refusal = Server::start(checking()).await.unwrap_err();
    assert!(matches!(refusal, Error::Corrupt { .. }), "{refusal}");
    assert!(refusal.to_string().contains("found data inconsistency with peers"), "{refusal}");
    // The operator follows the error message.
    std::fs::rename(member_dir(dir.path(), 2).join("state"), dir.path().join("state of c")).unwrap();
    let back = Server::start(checking()).await.unwrap();
    assert!(metric(&back, "quorate_corruption_compared_total") >= 2);
    assert_eq!(metric(&back, "quorate_corruption_mismatches_total"), 0);
    assert_consistent(&[&servers[0], &servers[1], &back]).await;
    servers.push(back);
    stop_all(servers).await;
}

/// How divergence is detected while members run.
#[derive(Clone, Copy, Debug)]
enum Detection {
    AtCompaction,
    Periodically,
}

/// How the operator deals with the diverged member.
#[derive(Clone, Copy, Debug)]
enum Remedy {
    Repaired,
    Removed,
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn divergence_is_detected_at_compaction() {
    check_divergence(Detection::AtCompaction, false, Remedy::Repaired).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn divergence_is_detected_in_leader() {
    check_divergence(Detection::AtCompaction, true, Remedy::Repaired).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn divergence_is_detected_periodically() {
    check_divergence(Detection::Periodically, false, Remedy::Repaired).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn diverged_member_can_be_removed() {
    check_divergence(Detection::Periodically, false, Remedy::Removed).await;
}

/// With one of three members down, there is no majority to show which of the other two has diverged. Writes continue, and the third member
/// breaks the tie when it returns.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn returning_member_breaks_hash_tie() {
    let (dir, ports) = (tempfile::tempdir().unwrap(), ports());
    let comparing = |at| {
        let mut config = config(dir.path(), &ports, at);
        (config.compact_hash_check, config.compact_hash_check_time) = (true, Duration::from_millis(200));
        config
    };
    let mut servers = start_and_diverge(dir.path(), comparing).await;
    let wrong = Server::start(comparing(2)).await.unwrap();
    servers.pop().unwrap().shutdown().await.unwrap();
    let client = servers[0].client();
    let revision = insist("a put", || client.key("x").put("y")).await.header.unwrap().revision;
    until("the member has this revision", async || wrong.client().revision() >= revision).await;
    insist("compacting", || client.compact(revision)).await;
    // Each comparison skips the stopped member.
    let compared = || [&servers[0], &wrong].map(|server| metric(server, "quorate_corruption_compared_total")).iter().sum::<u64>();
    until("the hashes were compared five times", async || compared() >= 5).await;
    assert_eq!(client.last_alarms(), []);
    insist("a put", || client.key("x").put("z")).await;
    let back = Server::start(comparing(1)).await.unwrap();
    let expected = [AlarmMember { member_id: wrong.member_id(), alarm: AlarmType::Corrupt as i32 }];
    until("the alarm names the diverged member", async || client.last_alarms() == expected).await;
    insist("a put", || client.key("x").put("on")).await;
    servers.extend([back, wrong]);
    stop_all(servers).await;
}

/// The alarm names the diverged member, which refuses all clients; the other members continue.
async fn check_divergence(detection: Detection, is_leader: bool, remedy: Remedy) {
    let (dir, ports) = (tempfile::tempdir().unwrap(), ports());
    let comparing = |at| {
        let mut config = config(dir.path(), &ports, at);
        match detection {
            Detection::AtCompaction => (config.compact_hash_check, config.compact_hash_check_time) = (true, Duration::from_millis(500)),
            Detection::Periodically => config.corrupt_check_time = Duration::from_millis(500),
        }
        config
    };
    let mut servers = start_and_diverge(dir.path(), comparing).await;
    let wrong = Server::start(comparing(2)).await.unwrap();
    let (client, id) = (servers[0].client(), wrong.member_id());
    let mut watch = wrong.client().watch(build::watch("w", "", 0)).unwrap();
    if is_leader {
        until("the diverged member leads", async || {
            let leader = servers.iter().chain([&wrong]).find(|server| server.member_id() == server.client().last_status().leader);
            let Some(leader) = leader else { return false };
            if leader.member_id() == id {
                return true;
            }
            // The transfer is refused until the member has caught up.
            let _ = MaintenanceClient::new(channel(leader)).move_leader(MoveLeaderRequest { target_id: id }).await;
            false
        })
        .await;
    }
    let revision = insist("a put", || client.key("x").put("y")).await.header.unwrap().revision;
    until("the member has this revision", async || wrong.client().revision() >= revision).await;
    if matches!(detection, Detection::AtCompaction) {
        insist("compacting", || client.compact(revision)).await;
    }
    let expected = [AlarmMember { member_id: id, alarm: AlarmType::Corrupt as i32 }];
    let clients = BTreeMap::from([("a", servers[0].client()), ("b", servers[1].client()), ("c", wrong.client())]);
    for (name, client) in &clients {
        until(&format!("{name} knows of the alarm"), async || client.last_alarms() == expected).await;
    }
    let mismatches: u64 = servers.iter().chain([&wrong]).map(|server| metric(server, "quorate_corruption_mismatches_total")).sum();
    assert!(mismatches >= 1);
    // The diverged member refuses every kind of request.
    let refused = |err: Error| assert!(matches!(err, Error::Apply(ApplyError::Corrupt)), "{err}");
    until("the member refuses clients", async || matches!(wrong.client().key("x").get().await, Err(Error::Apply(ApplyError::Corrupt))))
        .await;
    let own = RangeRequest { key: "x".into(), serializable: true, ..Default::default() };
    refused(wrong.client().range(own).await.unwrap_err());
    refused(wrong.client().key("x").get().await.unwrap_err());
    refused(wrong.client().key("x").put("z").await.unwrap_err());
    refused(wrong.client().backup().await.map(drop).unwrap_err());
    // The other members continue, with one of them as the leader.
    until("another member is the leader", async || client.last_status().leader != id && client.last_status().leader != 0).await;
    // The diverged member's watches were closed before they delivered any new event.
    refused(watch.next().await.unwrap_err());
    insist("a put", || client.key("w").put("on")).await;
    assert!(insist("a get", || client.key("w").get()).await.is_some());
    if matches!(remedy, Remedy::Removed) {
        // The alarm stays until it is disarmed, and does not affect the remaining members.
        let admin = ClusterClient::new(channel(&servers[0]));
        let remove = async || admin.clone().member_remove(MemberRemoveRequest { id }).await;
        until_done("remove the member", ApplyError::MemberNotFound, remove).await;
        let _ = wrong.shutdown().await;
        assert_eq!(client.last_alarms(), expected);
        for other in [&clients["a"], &clients["b"]] {
            insist("a put", || other.key("x").put("without it")).await;
        }
        assert_eq!(insist("disarming", || client.alarm_disarm(expected[0])).await, expected);
        assert_consistent(&[&servers[0], &servers[1]]).await;
        return stop_all(servers).await;
    }
    // The operator repairs the member as the log message says.
    wrong.shutdown().await.unwrap();
    std::fs::rename(member_dir(dir.path(), 2).join("state"), dir.path().join("state of c")).unwrap();
    let back = Server::start(comparing(2)).await.unwrap();
    assert_eq!(metric(&back, "quorate_state_rebuilds_total"), 1);
    assert_eq!(insist("disarming", || client.alarm_disarm(expected[0])).await, expected);
    until("the member serves clients", async || back.client().key("w").get().await.is_ok()).await;
    assert_consistent(&[&servers[0], &servers[1], &back]).await;
    servers.push(back);
    stop_all(servers).await;
}

/// The member bootstraps its cluster again while its peers are down; when the peers are back, they refuse the member.
#[tokio::test(flavor = "multi_thread")]
async fn member_that_lost_its_data_is_refused_by_peers() {
    let (dir, ports) = (tempfile::tempdir().unwrap(), ports());
    let servers = start_all(|at| config(dir.path(), &ports, at)).await;
    write(&servers[0].client(), "k", 10).await;
    let (id, clients) = (servers[2].member_id(), servers.iter().map(Server::client).collect::<Vec<_>>());
    for client in &clients {
        until("all members have published their client URLs", async || {
            client.last_members().iter().filter(|member| !member.client_urls.is_empty()).count() == 3
        })
        .await;
    }
    drop(clients);
    stop_all(servers).await;
    std::fs::remove_dir_all(dir.path().join("c")).unwrap();
    let without = Server::start(config(dir.path(), &ports, 2)).await.unwrap();
    assert_eq!(without.member_id(), id);
    let others = [Server::start(config(dir.path(), &ports, 0)).await.unwrap(), Server::start(config(dir.path(), &ports, 1)).await.unwrap()];
    let failed = without.stopped().await.unwrap_err().to_string();
    assert!(failed.contains("has come back with another data directory"), "{failed}");
    assert!(failed.contains(&format!("etcdctl member remove {id:x}")), "{failed}");
    let _ = without.shutdown().await;
    let client = others[0].client();
    assert!(insist("a get", || client.key("k0009").get()).await.is_some());
    assert_consistent(&[&others[0], &others[1]]).await;
    stop_all(others.into()).await;
}

#[tokio::test]
#[ignore = "needs etcd: set QUORATE_REFERENCE_DIR"]
async fn member_from_an_older_snapshot_is_accused() {
    let mut cluster = harness::Cluster::builder(harness::binary()).flag("--corrupt-check-time=200ms").start().await;
    let dir = tempfile::tempdir().unwrap();
    let [older, newer] = ["older", "newer"].map(|name| dir.path().join(name).display().to_string());
    for file in [&older, &newer] {
        harness::eventually("a put", harness::TIMEOUT, async || cluster[0].client().put("key", "").await).await;
        harness::run(etcd_tools::etcdctl(cluster[0].url()).args(["snapshot", "save", file]));
    }

    for (at, file) in [&newer, &newer, &older].into_iter().enumerate() {
        cluster[at].kill();
        etcd_tools::restore(&cluster[at], file, &[]);
    }
    (0..2).for_each(|at| cluster[at].spawn());
    cluster[0].until_serving().await;
    cluster[1].until_serving().await;
    cluster[2].spawn();

    until("it refuses reads", async || cluster[2].client().get("key").await.is_err_and(|status| status.message().contains("corrupt")))
        .await;
    cluster[0].client().put("key", "").await.unwrap();
}
