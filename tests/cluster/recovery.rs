//! Operator procedures after a loss: inspecting a damaged directory, moving the log, continuing with one member of three.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use harness::in_process::single_member_config;
use harness::pb::{HashKvRequest, MemberListRequest, MoveLeaderRequest, PutRequest, RangeRequest};
use harness::ports::free_port;
use harness::{Cluster, Kind, Member, nodes, until, until_logged};
use quorate::backup::{InspectOptions, RestoreOptions, inspect, restore};
use quorate::embed::{EmbedConfig, Node};
use quorate::{Error, Server};

/// Starts a member, writes once, and stops it. Returns how many calls to `visit` the member's data has recorded.
async fn visit(data_dir: &Path, wal_dir: Option<&Path>) -> Result<i64, String> {
    let mut config = single_member_config(data_dir);
    config.wal_dir = wal_dir.map(Into::into);
    let server = Server::start(config).await.map_err(|error| error.to_string())?;
    server.client().key("visits").put("").await.unwrap();
    let visits = server.client().key("visits").get().await.unwrap().unwrap().version;
    server.shutdown().await.unwrap();
    Ok(visits)
}

/// Saves a directory's contents as a backup, and returns the file's path.
fn saved(data_dir: &Path) -> PathBuf {
    let mut options = InspectOptions::new(data_dir);
    options.save = Some(data_dir.with_extension("backup"));
    assert!(inspect(&options).unwrap().recoverable.is_some());
    options.save.unwrap()
}

/// A checksum of each file below a directory.
fn checksums(dir: &Path) -> BTreeMap<PathBuf, u32> {
    harness::disk::files_below(dir).into_iter().map(|path| (path.clone(), crc32c::crc32c(&fs::read(path).unwrap()))).collect()
}

/// Flips a bit in every occurrence of `text` in a file.
fn damage(file: &Path, text: &str) {
    let mut bytes = fs::read(file).unwrap();
    let places: Vec<usize> = (0..bytes.len()).filter(|at| bytes[*at..].starts_with(text.as_bytes())).collect();
    assert!(!places.is_empty(), "{} does not have {text:?}", file.display());
    places.into_iter().for_each(|at| bytes[at] ^= 1);
    fs::write(file, bytes).unwrap();
}

#[tokio::test]
async fn error_explains_how_to_move_the_log() {
    let dir = tempfile::tempdir().unwrap();
    let [data, fast, faster] = ["data", "fast disk", "faster"].map(|name| dir.path().join(name));
    assert_eq!(visit(&data, None).await, Ok(1));
    for (visits, wal_dir) in (2..).zip([Some(&*fast), Some(&faster), None]) {
        let refusal = visit(&data, wal_dir).await.unwrap_err();
        let command = refusal.split(['(', ')']).nth(1).unwrap();
        assert!(Command::new("sh").args(["-c", command]).status().unwrap().success(), "{refusal}");
        assert_eq!(visit(&data, wal_dir).await, Ok(visits));
    }
}

#[tokio::test]
async fn missing_or_foreign_log_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    let [a, b, new, log_a, log_b, away] = ["a", "b", "new", "log-a", "log-b", "away"].map(|name| dir.path().join(name));
    assert_eq!((visit(&a, Some(&log_a)).await, visit(&b, Some(&log_b)).await), (Ok(1), Ok(1)));
    assert!(visit(&a, Some(&log_b)).await.unwrap_err().contains("is not this member's"));
    assert!(visit(&new, Some(&log_b)).await.unwrap_err().contains("has a log already"));
    let copy = dir.path().join("copy");
    assert!(Command::new("cp").arg("-r").args([&log_a, &copy]).status().unwrap().success());
    assert!(visit(&a, Some(&copy)).await.unwrap_err().contains("there is another"));
    fs::rename(&log_a, &away).unwrap();
    assert!(visit(&a, Some(&log_a)).await.unwrap_err().contains("mount that disk"));
    assert_eq!((visit(&a, Some(&away)).await, visit(&b, Some(&log_b)).await), (Ok(2), Ok(2)));
}

#[tokio::test]
async fn restore_uses_wal_dir_and_overwrites_no_log() {
    let dir = tempfile::tempdir().unwrap();
    let [data, old_log, new_log] = ["data", "old-log", "new-log"].map(|name| dir.path().join(name));
    visit(&data, Some(&old_log)).await.unwrap();
    let (file, mut options) = (saved(&data), RestoreOptions::new(&data));
    options.wal_dir = Some(old_log.clone());
    let before = checksums(dir.path());
    assert!(matches!(restore(&file, &options), Err(Error::Config(message)) if message.contains("has a log already")));
    assert_eq!(checksums(dir.path()), before);
    options.wal_dir = Some(new_log.clone());
    restore(&file, &options).unwrap();
    let refusal = visit(&data, None).await.unwrap_err();
    assert!(refusal.contains("this member's log is in"), "{refusal}");
    let refusal = visit(&data, Some(&old_log)).await.unwrap_err();
    assert!(refusal.contains("is not this member's"), "{refusal}");
    assert_eq!(visit(&data, Some(&new_log)).await, Ok(2));
    // Restore with `wal_dir` set to the default location, reached through a symlink.
    std::os::unix::fs::symlink(&data, dir.path().join("link")).unwrap();
    options.wal_dir = Some(dir.path().join("link/member/wal"));
    restore(&file, &options).unwrap();
    let refusal = visit(&data, Some(&new_log)).await.unwrap_err();
    assert!(refusal.contains("is not this member's"), "{refusal}");
    assert!(!refusal.contains("mv "), "the advice would overwrite a log: {refusal}");
    assert_eq!(visit(&data, options.wal_dir.as_deref()).await, Ok(2));
}

#[tokio::test]
async fn node_keeps_a_separate_wal_dir_after_a_restore() {
    let dir = tempfile::tempdir().unwrap();
    let mut config = EmbedConfig::default();
    (config.data_dir, config.wal_dir) = (dir.path().join("data"), Some(dir.path().join("logs")));
    (config.peer_port, config.client_port, config.join) = (free_port(), free_port(), vec!["127.0.0.1".into()]);
    for round in 1..=3 {
        if round == 3 {
            let mut without_bump = RestoreOptions::new("");
            without_bump.bump_revision = 0;
            quorate::embed::restore(saved(&config.data_dir), &config, &without_bump).unwrap();
        }
        let node = Node::start(config.clone()).await.unwrap();
        node.availability().wait_for(|now| now.access == quorate::embed::Access::ReadWrite).await.unwrap();
        node.client().key("visits").put("").await.unwrap();
        assert_eq!(node.client().key("visits").get().await.unwrap().unwrap().version, round);
        node.shutdown().await.unwrap();
        assert!(!config.data_dir.join("server/member/wal").exists());
        quorate::internals::print_log(&config.data_dir.join("server/member/wal"), 0, false, &mut Vec::new()).unwrap();
    }
    assert_eq!(fs::read_dir(dir.path().join("logs")).unwrap().count(), 2);
}

/// Runs `quorate inspect` and returns its report. Asserts that the command changes no file, and fails if and only if it finds damage.
fn report(data_dir: &Path) -> serde_json::Value {
    let before = checksums(data_dir);
    let run = Command::new(harness::binary()).args(["inspect", "--json", "--data-dir"]).arg(data_dir).output().unwrap();
    let report: serde_json::Value = serde_json::from_slice(&run.stdout).unwrap_or_else(|_| panic!("{run:?}"));
    assert_eq!(run.status.success(), report["damage"].as_array().unwrap().is_empty(), "{report}");
    assert_eq!(checksums(data_dir), before);
    report
}

fn numbered(number: usize) -> PutRequest {
    PutRequest { key: format!("key/{number:03}").into(), value: format!("value {number:03}").into(), ..Default::default() }
}

#[tokio::test]
async fn state_is_recoverable_without_log_and_identity() {
    let mut member = Member::start(Kind::Quorate(harness::binary()), &[]).await;
    let (data, mut kv) = (member.data_dir().to_owned(), member.clients().await.kv);
    kv.put(PutRequest { key: "visits".into(), value: "a rare text".into(), ..Default::default() }).await.unwrap();
    assert!(matches!(inspect(&InspectOptions::new(&data)), Err(Error::Locked { .. })));
    member.stop().await;
    assert_eq!(report(&data)["complete"], true);
    fs::remove_dir_all(data.join("member/wal")).unwrap();
    damage(&data.join("member/identity"), "cluster");
    let found = report(&data);
    assert!(found["complete"] == false && found["damage"].as_array().unwrap().len() == 2 && found["recoverable"]["keys"] == 1, "{found}");
    let old = restore(saved(&data), &RestoreOptions::new(&data)).unwrap().aside.unwrap();
    assert_eq!(visit(&data, None).await, Ok(2));
    damage(&old.join("member/state/gen-0000001/db"), "a rare text");
    assert!(report(&old)["damage"][2].as_str().unwrap().contains("gen-0000001"));
    fs::write(old.join("member/state/CURRENT"), "nothing").unwrap();
    let found = report(&old);
    assert!(found["recoverable"].is_null() && found["damage"][2].as_str().unwrap().contains("member/state/CURRENT"), "{found}");
}

/// In a cluster of three, members keep their whole log for a while.
#[tokio::test]
async fn log_is_recoverable_without_state_up_to_the_damage() {
    let mut trio = Cluster::launch(Kind::Quorate(harness::binary())).await;
    // With the third member down, no write is acknowledged before m0 has it on disk.
    trio[2].kill();
    let mut kv = trio[0].clients().await.kv;
    for number in 0..40 {
        until("a write", async || kv.put(numbered(number)).await.is_ok()).await;
    }
    trio[0].kill();
    let data = trio[0].data_dir().to_owned();
    fs::remove_dir_all(data.join("member/state")).unwrap();
    let found = report(&data);
    assert!(found["state"].is_null() && found["complete"] == true && found["recoverable"]["keys"] == 40, "{found}");
    damage(&data.join("member/wal/0000000000000001.log"), "value 030");
    let found = report(&data);
    // The last entries before the damage may not be known to be committed.
    assert!(found["complete"] == false && (20..=30).contains(&found["recoverable"]["keys"].as_u64().unwrap()), "{found}");
    assert!(found["damage"][0].as_str().unwrap().contains("0000000000000001.log"), "{found}");
    assert_eq!(restore(saved(&data), &RestoreOptions::new(&data)).unwrap().keys, found["recoverable"]["keys"]);
}

#[tokio::test]
#[ignore = "needs etcd: set QUORATE_REFERENCE_DIR"]
async fn recovers_from_losing_two_of_three() {
    const WRITES: usize = 200;
    let mut trio = Cluster::launch(Kind::Quorate(harness::binary())).await;
    let (mut kv, mut revision) = (trio[2].clients().await.kv, 0);
    for number in 0..WRITES {
        let mut put = async || kv.put(numbered(number)).await.map(|put| revision = put.into_inner().header.unwrap().revision);
        until("a write", async || put().await.is_ok()).await;
    }
    trio[2].until_serving().await;
    trio[0].kill();
    trio[1].kill();
    // Reads the cluster's id and size, and the hash of the acknowledged writes, from a member's local state. Also asserts that the member
    // has all of those writes.
    let all = RangeRequest { key: "key/".into(), range_end: "key0".into(), serializable: true, ..Default::default() };
    let view = async |trio: &Cluster, at: usize| {
        let mut clients = trio[at].clients().await;
        let list = clients.cluster.member_list(MemberListRequest::default()).await.unwrap().into_inner();
        let all = RangeRequest { revision, ..all.clone() };
        assert_eq!(clients.kv.range(all).await.unwrap().into_inner().kvs.len(), WRITES);
        let hash = clients.maintenance.hash_kv(HashKvRequest { revision }).await.unwrap().into_inner().hash;
        (list.header.unwrap().cluster_id, list.members.len(), hash)
    };
    let (old, _, hash) = view(&trio, 2).await;
    let file = trio.path("snapshot.db");
    harness::run(harness::etcd_tools::etcdctl(trio[2].url()).args(["snapshot", "save"]).arg(&file));
    trio[2].kill();
    // An old member that restarts gets no quorum from the new members at its former peers' addresses, and does not disturb them.
    let old_member_is_refused = async |trio: &mut Cluster| {
        trio[0].spawn();
        until_logged("belongs to cluster", || trio[0].recent_log()).await;
        assert!(!trio[0].serves().await);
        until("a write", async || trio[2].clients().await.kv.put(numbered(0)).await.is_ok()).await;
        trio[0].kill();
    };

    for at in 0..3 {
        let name = trio[at].name.clone();
        let mut options = RestoreOptions::new(trio.path(&format!("new-{name}")));
        options.initial_cluster = trio.iter().map(|member| format!("{}={}", member.name, member.peer_url())).collect::<Vec<_>>().join(",");
        (options.name, options.bump_revision, options.mark_compacted) = (name, 0, false);
        restore(&file, &options).unwrap();
        trio[at].spawn_with(&["--data-dir", options.data_dir.to_str().unwrap()]);
    }
    for at in 0..3 {
        trio[at].until_serving().await;
        assert!(matches!(view(&trio, at).await, (id, 3, same) if id != old && same == hash));
    }
    trio[0].kill();
    old_member_is_refused(&mut trio).await;
    // Forcing a cluster compacts its history, so the pairs are compared instead of a hash.
    let pairs = async |trio: &Cluster| trio[2].clients().await.kv.range(all.clone()).await.unwrap().into_inner().kvs;
    let mut survivor = pairs(&trio).await;
    trio[1].kill();
    trio[2].kill();

    trio[2].spawn_with(&["--force-new-cluster"]);
    trio[2].until_serving().await;
    old_member_is_refused(&mut trio).await;
    let list = trio[2].clients().await.cluster.member_list(MemberListRequest::default()).await.unwrap().into_inner();
    assert!(list.header.unwrap().cluster_id != old && list.members.len() == 1);
    let mut forced = pairs(&trio).await;
    // The first key has been written again.
    assert_ne!(forced.remove(0), survivor.remove(0));
    assert_eq!((forced.len(), forced), (WRITES - 1, survivor));
}

/// The surviving third member has the last acknowledged writes in its log, and may never learn that they are committed.
#[tokio::test]
async fn survivor_keeps_every_write_when_two_are_lost_under_load() {
    const WRITERS: usize = 8;
    const WRITES: usize = 300;
    let mut trio = Cluster::launch(Kind::Quorate(harness::binary())).await;
    // With the second member down, no write is acknowledged before m2 has it on disk.
    trio[1].kill();
    // A leader applies a write before it acknowledges it, so the survivor has to be a follower.
    until("m0 as the leader", async || {
        let (target_id, leader) = trio[0].ids().await;
        if leader != target_id {
            // This request is refused unless m2 is the leader.
            let _ = trio[2].clients().await.maintenance.move_leader(MoveLeaderRequest { target_id }).await;
        }
        leader == target_id
    })
    .await;
    let (kv, acknowledged, is_killed) = (trio[0].clients().await.kv, RefCell::new(Vec::<usize>::new()), Cell::new(false));
    let writers = (0..WRITERS).map(|first| {
        let (mut kv, acknowledged, is_killed) = (kv.clone(), &acknowledged, &is_killed);
        async move {
            for number in (first..).step_by(WRITERS).take_while(|_| !is_killed.get()) {
                if kv.put(numbered(number)).await.is_ok() {
                    acknowledged.borrow_mut().push(number);
                }
            }
        }
    });
    let kill = async {
        until("the load", async || acknowledged.borrow().len() >= WRITES).await;
        trio[0].kill();
        is_killed.set(true);
    };
    futures_util::future::join(futures_util::future::join_all(writers), kill).await;
    trio[2].kill();

    let mut options = RestoreOptions::new(trio.path("new-c"));
    (options.name, options.initial_cluster) = ("m2".into(), format!("m2={}", trio[2].peer_url()));
    restore(saved(trio[2].data_dir()), &options).unwrap();
    let restored = vec!["--data-dir", options.data_dir.to_str().unwrap(), "--initial-cluster", options.initial_cluster.as_str()];
    let acknowledged = acknowledged.take();
    for flags in [restored, vec!["--force-new-cluster"]] {
        trio[2].spawn_with(&flags);
        trio[2].until_serving().await;
        let all = RangeRequest { key: "key/".into(), range_end: "key0".into(), ..Default::default() };
        let pairs = trio[2].clients().await.kv.range(all).await.unwrap().into_inner().kvs;
        let found: BTreeMap<_, _> = pairs.iter().map(harness::pb::kv).map(|pair| (pair.key, pair.value)).collect();
        for put in acknowledged.iter().copied().map(numbered) {
            assert_eq!(found.get(&put.key), Some(&put.value), "{flags:?}");
        }
        trio[2].kill();
    }
}

/// Embedded nodes have no `--force-new-cluster`, so the survivor's data is saved as a backup and restored.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn surviving_node_is_saved_and_restored() {
    let dir = tempfile::tempdir().unwrap();
    let configs = nodes::configs(dir.path(), 3);
    let mut running = nodes::start_writable(&configs).await;
    // With the second node down, no write is acknowledged before the third node has it on disk.
    running.remove(1).shutdown().await.unwrap();
    for number in 0..20 {
        nodes::put(running[0].client(), &format!("key/{number}"), "written").await;
    }
    nodes::stop_all(running).await;
    quorate::embed::restore(saved(&configs[2].data_dir), &configs[2], &RestoreOptions::new("")).unwrap();
    let third = nodes::start(&configs[2]).await.unwrap();
    nodes::put(third.client(), "alone", "written").await;
    for number in 0..20 {
        assert_eq!(nodes::get(third.client(), &format!("key/{number}")).await.as_deref(), Some("written"));
    }
    third.shutdown().await.unwrap();
}
