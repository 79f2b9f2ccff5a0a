//! `KV_RESTORE=auto`, and the use of continuous, encrypted backups by nodes. `tests/drill` does the same under load, with an object store.

use std::fs;
use std::path::Path;

use harness::{Client, Fleet, binary, eventually, nodes, run, until_logged};
use quorate::backup::BackupConfig;
use quorate::embed::Node;

use crate::supervised::fleet::{Observer, fleet, until_health, until_settled, until_warned, until_writable, wait_until_redundant};
use crate::supervised::loopback::{TIMEOUT, configs};
use crate::supervised::recovery::{has_copy, until_backed_up_after};

const LISTED: [usize; 3] = [0, 1, 2];

pub fn restore_from(fleet: &mut Fleet, store: &Path) {
    fleet.set_all("KV_BACKUP_STORE", store.to_str().unwrap());
    fleet.set_all("KV_BACKUP_CONTINUOUS", "100ms");
    fleet.set_all("KV_RESTORE", "auto");
}

/// Nodes without TLS or backups.
pub fn loopback_fleet(binary: impl AsRef<Path>, count: usize, listed: usize) -> Fleet {
    let mut fleet = Fleet::on_loopback(binary.as_ref(), env!("CARGO_TARGET_TMPDIR"), count, listed);
    fleet.set_all("KV_BOOTSTRAP_DELAY", "0s");
    fleet
}

/// Nodes without TLS that restore themselves from `store`.
pub fn plain_fleet(binary: impl AsRef<Path>, count: usize, listed: usize, store: &Path) -> Fleet {
    let mut fleet = loopback_fleet(binary, count, listed);
    restore_from(&mut fleet, store);
    fleet
}

/// A client of a server that works.
async fn client(fleet: &Fleet) -> Client {
    let healths = until_health(fleet, &fleet.all(), "a server", |all| all.iter().any(|health| health["route"] == "local")).await;
    client_of(fleet, healths.iter().position(|health| health["route"] == "local").unwrap())
}

pub fn client_of(fleet: &Fleet, server: usize) -> Client {
    Client::at(fleet.client_url(server).trim_start_matches("http://").parse().unwrap())
}

pub async fn put(fleet: &Fleet, value: &'static str) -> i64 {
    eventually("a put", TIMEOUT, async || client(fleet).await.put("key", value).await).await
}

pub async fn assert_value(fleet: &Fleet, expected: &str) {
    let value = eventually("a read", TIMEOUT, async || client(fleet).await.get("key").await).await;
    assert_eq!(value.as_deref(), Some(expected.as_bytes()));
}

pub async fn until_saved(fleet: &Fleet, revision: i64) {
    eventually(&format!("revision {revision} is saved"), TIMEOUT, async || {
        for node in fleet.all() {
            let metrics = fleet.get(node, "/metrics").await.map(|response| response.body).unwrap_or_default();
            let saved = metrics.lines().find_map(|line| line.strip_prefix("quorate_backup_saved_revision ")?.parse::<f64>().ok());
            if saved >= Some(revision as f64) {
                return Ok(());
            }
        }
        Err("it is not")
    })
    .await;
}

/// Writes a value, and waits until it is in the store. An earlier write is saved first, so that the value is in the log, not in the base.
pub async fn save(fleet: &Fleet, value: &'static str) {
    for value in ["earlier", value] {
        until_saved(fleet, put(fleet, value).await).await;
    }
}

/// Waits until a node gives this reason for waiting in its health, its log and `quorate status`.
pub async fn until_waiting(fleet: &Fleet, node: usize, reason: &str) {
    until_health(fleet, &[node], reason, |all| all[0]["bootstrap"].as_str().is_some_and(|text| text.contains(reason))).await;
    until_logged(reason, || fleet.log(node)).await;
    eventually("the reason in `quorate status`", TIMEOUT, async || {
        let output = fleet.node_command(node).args(["status", "--json"]).output().unwrap();
        let is_shown = output.status.code() == Some(1) && String::from_utf8_lossy(&output.stdout).contains(reason);
        is_shown.then_some(()).ok_or(format!("{output:?}"))
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root"]
async fn fleet_restores_itself_twice_and_its_first_servers_join() {
    let store = tempfile::tempdir().unwrap();
    let mut fleet = fleet(5, 3);
    restore_from(&mut fleet, store.path());
    fleet.start(&LISTED);
    until_settled(&fleet, &LISTED).await;
    let old_majority = [0, 1].map(|node| fleet.take_image(node));

    for key in ["first", "second"] {
        let observer = Observer::join(&fleet);
        nodes::put(observer.node.client(), key, "value").await;
        until_saved(&fleet, observer.node.client().revision()).await;
        observer.node.shutdown().await.unwrap();

        fleet.wipe(&LISTED);
        fleet.start(&LISTED);
        until_settled(&fleet, &LISTED).await;
    }
    let restored = until_writable(&fleet, &LISTED).await;

    // A restart with data restores nothing.
    fleet.kill(&LISTED);
    fleet.start(&LISTED);
    until_settled(&fleet, &LISTED).await;

    fleet.install(3, &old_majority[0]);
    fleet.install(4, &old_majority[1]);
    fleet.start(&[3, 4]);
    assert_eq!(until_writable(&fleet, &fleet.all()).await, restored);
    assert!(has_copy(&fleet, 3, "removed-"));

    let observer = Observer::join(&fleet);
    for key in ["first", "second"] {
        assert_eq!(nodes::get(observer.node.client(), key).await.as_deref(), Some("value"));
    }
    assert!(observer.node.client().revision() > 2_000_000_000);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn nodes_wait_for_a_missing_store_and_beside_a_running_cluster() {
    let dir = tempfile::tempdir().unwrap();
    let store = dir.path().join("unmounted");
    let mut production = plain_fleet(binary(), 1, 1, &store);
    production.start(&[0]);
    until_waiting(&production, 0, "unmounted").await;
    fs::create_dir(&store).unwrap();
    save(&production, "early").await;

    let mut standby = plain_fleet(binary(), 1, 1, &store);
    standby.start(&[0]);
    until_waiting(&standby, 0, "was seen writing").await;
    save(&production, "last").await;

    // The standby watches the silent store for longer than production, which restores itself.
    production.wipe(&[0]);
    standby.restart(0).await;
    until_waiting(&standby, 0, "was seen writing").await;
    production.start(&[0]);
    assert_value(&production, "last").await;
    until_waiting(&standby, 0, "was seen writing").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn store_alone_gets_each_write() {
    let store = tempfile::tempdir().unwrap();
    let mut fleet = loopback_fleet(binary(), 1, 1);
    fleet.set_all("KV_BACKUP_STORE", store.path().to_str().unwrap());
    fleet.start(&[0]);
    save(&fleet, "value").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn nodes_without_the_setting_wait_beside_their_backups() {
    let store = tempfile::tempdir().unwrap();
    let mut fleet = plain_fleet(binary(), 4, 3, store.path());
    let (all, unlisted) = (fleet.all(), 3);
    fleet.set_all("KV_RESTORE", "");
    fleet.start(&all);
    save(&fleet, "value").await;

    // A node outside `JOIN` advises no restore, even after `quorate status` has greeted it.
    fleet.wipe(&all);
    fleet.start(&[unlisted]);
    for _ in 0..2 {
        until_waiting(&fleet, unlisted, "list its running machines in `JOIN`").await;
    }
    let health = until_health(&fleet, &[unlisted], "an answer", |_| true).await;
    assert!(!health[0]["bootstrap"].to_string().contains("backup store"), "{health:?}");

    fleet.start(&LISTED);
    for node in LISTED {
        until_waiting(&fleet, node, &format!("quorate restore {} --latest --node --rejoin", store.path().display())).await;
    }

    // The other remedy needs only one node.
    fleet.set(1, "KV_RESTORE", "auto");
    fleet.restart(1).await;
    assert_value(&fleet, "value").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn failed_restore_is_repeated_and_followed_by_a_backup() {
    let store = tempfile::tempdir().unwrap();
    let mut fleet = plain_fleet(binary(), 1, 1, store.path());
    fleet.set_all("KV_BACKUP_CONTINUOUS", "0s");
    fleet.start(&[0]);
    let revision = put(&fleet, "value").await;
    let saved = run(fleet.node_command(0).args(["backup", "save"]).arg(store.path()));
    let backup = Path::new(saved.trim());
    let intact = fs::read(backup).unwrap();
    let mut damaged = intact.clone();
    *damaged.last_mut().unwrap() ^= 1;
    fs::write(backup, damaged).unwrap();

    fleet.wipe(&[0]);
    fleet.start(&[0]);
    until_waiting(&fleet, 0, backup.file_name().unwrap().to_str().unwrap()).await;
    fs::write(backup, intact).unwrap();
    assert_value(&fleet, "value").await;
    until_backed_up_after(store.path(), revision).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn restored_cluster_that_never_ran_is_abandoned_if_the_old_one_went_on() {
    let store = tempfile::tempdir().unwrap();
    let mut old = plain_fleet(binary(), 1, 1, store.path());
    old.start(&[0]);
    save(&old, "restored").await;
    old.kill(&[0]);

    // The occupied port keeps the restored server from running.
    let mut new = plain_fleet(binary(), 1, 1, store.path());
    let obstacle = std::net::TcpListener::bind(new.client_url(0).trim_start_matches("http://")).unwrap();
    new.start(&[0]);
    until_logged("this node has restored the cluster", || new.log(0)).await;
    new.kill(&[0]);
    drop(obstacle);

    old.start(&[0]);
    save(&old, "later").await;
    new.start(&[0]);
    until_warned(&new, &[0], "restore-abandoned").await;
    assert_value(&old, "later").await;

    // The verdict stands even when the old cluster is gone.
    old.kill(&[0]);
    new.restart(0).await;
    until_health(&new, &[0], "abandoned", |all| all[0]["warnings"].to_string().contains("has saved later writes")).await;
    client_of(&new, 0).get_serializable("key").await.unwrap_err();
}

/// The first node in `JOIN` runs without the settings, and would be the one to propose an empty cluster. All nodes are killed twice during
/// the restore.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn restore_survives_kills_and_a_node_without_the_setting() {
    let store = tempfile::tempdir().unwrap();
    let mut fleet = plain_fleet(binary(), 3, 3, store.path());
    fleet.start(&LISTED);
    until_settled(&fleet, &LISTED).await;
    save(&fleet, "value").await;

    fleet.wipe(&LISTED);
    for name in ["KV_RESTORE", "KV_BACKUP_CONTINUOUS", "KV_BACKUP_STORE"] {
        fleet.set(0, name, "");
    }
    for step in ["this node restores it", "this node has restored the cluster"] {
        fleet.start(&LISTED);
        until_logged(step, || fleet.logs(&LISTED)).await;
        fleet.kill(&LISTED);
    }

    fleet.start(&LISTED);
    wait_until_redundant(&fleet);
    until_health(&fleet, &LISTED, "three servers", |all| all.iter().all(|health| health["role"] == "server")).await;
    until_writable(&fleet, &LISTED).await;
    assert_value(&fleet, "value").await;
}

#[cfg(feature = "encryption")]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn recover_and_restore_read_the_encrypted_log() {
    let store = tempfile::tempdir().unwrap();
    let keys = tempfile::tempdir().unwrap();
    // Unlike `QUORATE_BIN`, this binary is known to have the feature.
    let mut fleet = plain_fleet(env!("CARGO_BIN_EXE_quorate"), 2, 1, store.path());
    let [key, wrong_key] = ["key", "wrong"].map(|name| {
        let file = keys.path().join(name).to_str().unwrap().to_owned();
        run(fleet.node_command(0).args(["backup", "key", &file]));
        file
    });
    fleet.set_all("KV_BACKUP_KEY_FILE", &key);
    // The surviving client needs the default delay to find the wiped server.
    fleet.set_all("KV_BOOTSTRAP_DELAY", "");
    fleet.start(&[0, 1]);
    let lost = until_writable(&fleet, &[0, 1]).await;
    save(&fleet, "recovered").await;

    // A surviving client makes this a lost quorum, which is never recovered automatically.
    fleet.wipe(&[0]);
    fleet.start(&[0]);
    until_health(&fleet, &[0], "a client of the old cluster", |all| all[0]["cluster"] == lost).await;
    super::fleet::command(&fleet, &["recover", "--yes"]).await;
    assert_value(&fleet, "recovered").await;
    save(&fleet, "restored").await;

    fleet.wipe(&[0, 1]);
    fleet.set_all("KV_BACKUP_KEY_FILE", &wrong_key);
    fleet.start(&[0]);
    until_waiting(&fleet, 0, "make it readable").await;

    fleet.kill(&[0]);
    fleet.set_all("KV_BACKUP_KEY_FILE", &key);
    run(fleet.node_command(0).arg("restore").arg(store.path()).args(["--latest", "--node", "--rejoin"]));
    fleet.set_all("KV_RESTORE", "never");
    fleet.start(&[0]);
    assert_value(&fleet, "restored").await;
}

#[tokio::test]
async fn unsupervised_node_refuses_the_setting() {
    let (site, mut configs) = configs(1, 1).await;
    let config = configs.remove(0).with_backup(BackupConfig::new(site.path())).with_auto_restore(true);
    let error = Node::start(config).await.unwrap_err().to_string();
    assert!(error.contains("Node::supervise"), "{error}");
}
