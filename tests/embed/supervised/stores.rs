//! Backup stores that are not mounted or differ between servers, and the manual's recipe that undoes a mistake from one.

use std::fs;
use std::path::Path;
use std::process::Command;

use harness::etcd_tools::{Background, etcdctl};
use harness::{Client, Kind, Member, Process, TIMEOUT, binary, eventually, run, try_run, until};

use crate::supervised::fleet::{until_settled, until_writable};
use crate::supervised::self_restore::{assert_value, client_of, plain_fleet, save, until_waiting};

#[tokio::test]
#[ignore = "slow"]
async fn follower_that_backs_up_differently_is_a_problem() {
    let [store, other] = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let key_file = other.path().join("key");
    quorate::backup::create_key_file(&key_file).unwrap();
    let mut fleet = plain_fleet(binary(), 3, 3, store.path());
    fleet.set_all("KV_RESTORE", "");
    fleet.set(0, "KV_LEADER_PRIORITY", "2");
    fleet.start(&fleet.all());
    until_settled(&fleet, &fleet.all()).await;
    save(&fleet, "value").await;

    let [store, other, key_file] = [store.path(), other.path(), &key_file].map(|path| path.to_str().unwrap());
    let right = [store, "100ms", ""];
    for settings in [[other, "100ms", ""], right, [store, "100ms", key_file], right, ["", "", ""], right] {
        for (name, value) in ["KV_BACKUP_STORE", "KV_BACKUP_CONTINUOUS", "KV_BACKUP_KEY_FILE"].into_iter().zip(settings) {
            fleet.set(2, name, value);
        }
        fleet.restart(2).await;
        until_writable(&fleet, &fleet.all()).await;

        eventually(&format!("the status with {settings:?}"), 2 * TIMEOUT, async || {
            let problems = fleet.get_json(0, "/status.json").await["problems"].to_string();
            (problems.contains("do not back up alike") == (settings != right)).then_some(()).ok_or(problems)
        })
        .await;
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn node_that_may_not_bootstrap_waits_at_an_empty_mount_point_and_then_restores() {
    let dir = tempfile::tempdir().unwrap();
    let [store, unmounted] = ["store", "unmounted"].map(|name| dir.path().join(name));
    fs::create_dir(&store).unwrap();
    let mut fleet = plain_fleet(binary(), 1, 1, &store);
    fleet.start(&[0]);
    save(&fleet, "kept").await;

    fleet.wipe(&[0]);
    fs::rename(&store, &unmounted).unwrap();
    fs::create_dir(&store).unwrap();
    fleet.set_all("KV_BOOTSTRAP", "false");
    fleet.start(&[0]);
    until_waiting(&fleet, 0, "KV_BOOTSTRAP").await;

    fs::rename(&unmounted, &store).unwrap();
    assert_value(&fleet, "kept").await;
}

/// Deletes a prefix by mistake, writes on, and brings the prefix back from a restore on the side.
async fn undo_a_deletion(production: &Client, store: &Path) {
    let put = async |key, value| eventually("a put", TIMEOUT, async || production.put(key, value).await).await;
    let side = tempfile::tempdir().unwrap();
    until("the store has a base", async || try_run(Command::new(binary()).args(["backup", "check"]).arg(store)).is_ok()).await;
    put("nodes/1", "earlier").await;
    let last_good = put("volumes/1", "deleted").await;
    run(etcdctl(production.address()).args(["del", "--prefix", "volumes/"]));
    put("nodes/1", "later").await;
    put("volumes/2", "later").await;

    let data_dir = side.path().join("data");
    let mut restore = Command::new(binary());
    restore.arg("restore").arg(store).arg(format!("--to-revision={last_good}")).arg("--data-dir").arg(&data_dir);
    let mut copy = Member::in_dir(&Kind::subject(), side.path(), &data_dir, &[]);
    restore.args(copy.identity().into_iter().filter(|flag| !flag.starts_with("--data-dir")));
    eventually("the restore on the side", TIMEOUT, async || try_run(&mut restore)).await;
    copy.launch().await;

    let _mirror = Background::start(etcdctl(copy.url()).args(["make-mirror", "--prefix=volumes/", &production.address().to_string()]));
    until("the key is back", async || production.get("volumes/1").await.is_ok_and(|value| value.is_some())).await;
    for (key, value) in [("volumes/1", "deleted"), ("volumes/2", "later"), ("nodes/1", "later")] {
        assert_eq!(production.get(key).await.unwrap().unwrap(), value);
    }
    assert!(put("end", "").await < last_good + 100, "production has kept its timeline");
}

#[tokio::test]
#[ignore = "needs etcd: set QUORATE_REFERENCE_DIR"]
async fn deleted_prefix_is_brought_back_without_downtime_in_both_modes() {
    let store = tempfile::tempdir().unwrap();
    let mut fleet = plain_fleet(binary(), 1, 1, store.path());
    fleet.start(&[0]);
    undo_a_deletion(&client_of(&fleet, 0), store.path()).await;

    let store = tempfile::tempdir().unwrap();
    let member =
        Member::start(Kind::subject(), &[&format!("--backup-store={}", store.path().display()), "--backup-continuous=100ms"]).await;
    undo_a_deletion(member.client(), store.path()).await;
}

/// Writes from several tasks, sends SIGTERM meanwhile, and returns the last acknowledged revision.
async fn write_until_stopped(client: &Client, process: &Process, store: &Path) -> i64 {
    eventually("a base", TIMEOUT, async || try_run(Command::new(binary()).args(["backup", "check"]).arg(store))).await;
    let first = eventually("a put", TIMEOUT, async || client.put("key", "").await).await;
    let write = async |_| {
        let mut last = first;
        while let Ok(revision) = client.put("key", "").await {
            last = revision;
            if revision == first + 100 {
                process.terminate();
            }
        }
        last
    };
    futures_util::future::join_all((0..8).map(write)).await.into_iter().max().unwrap()
}

#[track_caller]
fn assert_saved(store: &Path, revision: i64) {
    let checked = run(Command::new(binary()).args(["backup", "check"]).arg(store));
    assert!(checked.split_whitespace().last().unwrap().parse::<i64>().unwrap() >= revision, "{revision}: {checked}");
}

#[tokio::test]
#[ignore = "slow"]
async fn clean_stop_saves_every_acknowledged_write_in_both_modes() {
    let store = tempfile::tempdir().unwrap();
    let mut fleet = plain_fleet(binary(), 1, 1, store.path());
    fleet.set_all("KV_BACKUP_CONTINUOUS", "1m");
    fleet.start(&[0]);
    let revision = write_until_stopped(&client_of(&fleet, 0), fleet.process(0).unwrap(), store.path()).await;
    assert!(fleet.wait_for_exit(0).await.success());
    assert_saved(store.path(), revision);

    let store = tempfile::tempdir().unwrap();
    let mut member =
        Member::start(Kind::subject(), &[&format!("--backup-store={}", store.path().display()), "--backup-continuous=1m"]).await;
    let revision = write_until_stopped(member.client(), member.process(), store.path()).await;
    member.wait().await;
    assert_saved(store.path(), revision);
}
