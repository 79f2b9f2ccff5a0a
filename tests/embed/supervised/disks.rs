//! Nodes whose disks are blank, late or full, or belong to another user.

use std::fs;
use std::os::unix::fs::{MetadataExt, chown};
use std::path::{Path, PathBuf};
use std::process::Command;

use harness::disk::{files_below, fill, small_disk};
use harness::{Fleet, HEALTH_PORT, binary, eventually, until, until_logged};
use quorate::Client;
use quorate::backup::{RestoreOptions, restore};
use quorate::client::RemoteOptions;
use quorate::config::Url;

use crate::supervised::fleet::{command, has_warning, until_health, until_role, until_settled, until_warned, until_writable};
use crate::supervised::loopback::TIMEOUT;
use crate::supervised::self_restore::{assert_value, client_of, loopback_fleet, put};

#[tokio::test]
#[ignore = "slow"]
async fn node_waits_for_a_late_log_disk_and_is_replaced_with_a_blank_one() {
    let mut fleet = loopback_fleet(binary(), 4, 3);
    let [log, unmounted] = ["wal", "unmounted"].map(|name| fleet.dir(2).with_extension(name));
    fleet.set(2, "KV_WAL_DIR", log.to_str().unwrap());
    fleet.start(&fleet.all());
    until_settled(&fleet, &fleet.all()).await;
    put(&fleet, "kept").await;

    for is_late in [true, false] {
        fleet.kill(&[2]);
        fs::rename(&log, &unmounted).unwrap();
        fs::create_dir(&log).unwrap();
        fleet.start(&[2]);
        until_warned(&fleet, &[2], "server-failed").await;
        until_writable(&fleet, &[2]).await;
        until_logged("KV_WAL_DIR", || fleet.log(2)).await;

        if is_late {
            fs::remove_dir_all(&log).unwrap();
            fs::rename(&unmounted, &log).unwrap();
        } else {
            command(&fleet, &["replace", "n2", "n3"]).await;
        }
        until_settled(&fleet, &fleet.all()).await;
        until_role(&fleet, &[2], if is_late { "server" } else { "client" }).await;
    }
    assert!(!fleet.log(2).contains("--wal-dir"));
    assert_value(&fleet, "kept").await;
}

#[tokio::test]
#[ignore = "needs root to mount a tmpfs"]
async fn client_with_a_full_disk_says_so_and_is_passed_over() {
    let mut fleet = loopback_fleet(binary(), 5, 3);
    let disk = small_disk(&fleet.dir(3), 64 << 20).unwrap();
    // By its zone, the full client would be the better choice.
    ["a", "b", "c", "c", "a"].into_iter().enumerate().for_each(|(node, zone)| fleet.set(node, "KV_ZONE", zone));
    fleet.start(&fleet.all());
    until_settled(&fleet, &fleet.all()).await;

    fill(&disk.path.join("ballast"));
    until_warned(&fleet, &[3], "disk-full").await;
    for server in 0..3 {
        until("the server knows", async || fleet.get_json(server, "/status.json").await["problems"].to_string().contains("disk-full"))
            .await;
    }
    command(&fleet, &["drain", "n2"]).await;
    until_role(&fleet, &[4], "server").await;
    until_role(&fleet, &[2, 3], "client").await;
}

#[tokio::test]
#[ignore = "slow"]
async fn order_overrides_a_stalled_promotion() {
    let mut fleet = loopback_fleet(binary(), 5, 3);
    fleet.start(&fleet.all());
    until_settled(&fleet, &fleet.all()).await;

    // The first candidate cannot record its new role, so it never starts a server.
    fs::create_dir(fleet.dir(3).join("kv-state.json.new")).unwrap();
    fleet.kill(&[2]);
    let members = async || client_of(&fleet, 0).members().await.map_or(0, |all| all.len());
    let mut first_order = None;
    until("the first promotion has begun", async || {
        if first_order.as_mut().is_none_or(|order: &mut harness::Process| order.exit_status().is_some()) {
            first_order = Some(harness::Process::silent(fleet.node_command(0).args(["node", "replace", "n2", "n3"])));
        }
        members().await == 4
    })
    .await;
    drop(first_order);

    command(&fleet, &["replace", "n2", "n4"]).await;
    until_settled(&fleet, &[0, 1, 4]).await;
}

#[tokio::test]
#[ignore = "needs root to mount a tmpfs"]
async fn client_reports_full_servers_and_deletes_still_work() {
    let mut fleet = loopback_fleet(binary(), 2, 1);
    fleet.set_all("KV_MIRROR", "key");
    let disk = small_disk(&fleet.dir(0), 256 << 20).unwrap();
    fleet.start(&fleet.all());
    until_writable(&fleet, &fleet.all()).await;
    put(&fleet, "value").await;

    let ballast = disk.path.join("ballast");
    fill(&ballast);
    until("puts fail", async || client_of(&fleet, 0).put("large", vec![1; 100_000]).await.is_err()).await;
    until_health(&fleet, &[1], "read-only", |all| all[0]["access"] == "read-only").await;
    let endpoint = Client::remote(vec![fleet.client_url(1).parse::<Url>().unwrap()], RemoteOptions::default()).unwrap();
    eventually("a delete at the client", TIMEOUT, async || endpoint.key("key").delete().await).await;

    fs::remove_file(ballast).unwrap();
    until_writable(&fleet, &fleet.all()).await;
}

#[tokio::test]
#[ignore = "needs root for changing the owner of files"]
async fn start_as_root_leaves_its_new_files_to_the_owner() {
    const OWNER: u32 = 61_000;
    let mut fleet = loopback_fleet(binary(), 1, 1);
    fs::create_dir(fleet.dir(0)).unwrap();
    chown(fleet.dir(0), Some(OWNER), Some(OWNER)).unwrap();

    let foreign = fleet.dir(0).join("key-of-the-host");
    fs::File::create(&foreign).unwrap().set_modified(std::time::UNIX_EPOCH).unwrap();

    for _ in 0..2 {
        fleet.start(&[0]);
        put(&fleet, "value").await;
        fleet.process(0).unwrap().terminate();
        assert!(fleet.wait_for_exit(0).await.success());
        for file in files_below(&fleet.dir(0)) {
            assert_eq!(file.metadata().unwrap().uid(), if file == foreign { 0 } else { OWNER }, "{}", file.display());
        }
    }
}

fn bind(fleet: &Fleet, node: usize, from: &Path, to: &Path) {
    let mut command = Command::new("mount");
    command.arg("--bind").args([from, to]);
    fleet.beside(node, move || harness::try_run(&mut command)).unwrap();
}

/// A stopped server with the value `old`, whose disk is not mounted. Also returns the content of that disk.
async fn server_without_its_disk() -> (Fleet, PathBuf) {
    let mut fleet = Fleet::new(binary(), env!("CARGO_TARGET_TMPDIR"), 1, 1);
    fleet.set_all("KV_BOOTSTRAP_DELAY", "0s");
    fleet.set_all("KV_PLAINTEXT", "true");
    fleet.set_all("KV_MIRROR", "key");
    fleet.start(&[0]);
    eventually("a put", TIMEOUT, async || fleet.local_endpoint(0).put("key", "old").await).await;
    fleet.kill(&[0]);

    let disk = fleet.dir(0).with_extension("disk");
    fs::rename(fleet.dir(0), &disk).unwrap();
    fs::create_dir(fleet.dir(0)).unwrap();
    (fleet, disk)
}

async fn until_old_value(fleet: &Fleet) {
    until("the old value", async || fleet.local_endpoint(0).get("key").await.is_ok_and(|value| value.is_some_and(|it| it == "old"))).await;
}

#[tokio::test]
#[ignore = "needs root for a mount namespace"]
async fn node_waits_for_the_disk_that_fstab_lists() {
    let (mut fleet, disk) = server_without_its_disk().await;
    let table = disk.with_extension("fstab");
    fs::write(&table, format!("LABEL=data {} ext4 nofail 0 2\n", fleet.dir(0).display())).unwrap();
    bind(&fleet, 0, &table, Path::new("/etc/fstab"));

    fleet.start(&[0]);
    until_health(&fleet, &[0], "the reason", |all| all[0]["bootstrap"].to_string().contains("is not mounted")).await;
    let on_loopback = fleet.beside(0, || std::net::TcpStream::connect(("127.0.0.1", HEALTH_PORT)).is_ok());
    assert!(!on_loopback, "the health port must listen only on the node's address");
    assert_eq!(fs::read_dir(fleet.dir(0)).unwrap().count(), 0);

    bind(&fleet, 0, &disk, &fleet.dir(0));
    until_old_value(&fleet).await;
}

#[tokio::test]
#[ignore = "needs root for a mount namespace"]
async fn writes_that_a_mount_covers_are_saved_and_reported() {
    let (mut fleet, disk) = server_without_its_disk().await;
    fleet.start(&[0]);
    let revision = eventually("a put", TIMEOUT, async || fleet.local_endpoint(0).put("key", "covered").await).await;

    bind(&fleet, 0, &disk, &fleet.dir(0));
    until_old_value(&fleet).await;
    fleet.restart(0).await;
    until_warned(&fleet, &[0], "writes-set-aside").await;

    let file = files_below(&disk).into_iter().find(|file| file.extension().is_some_and(|it| it == "backup")).unwrap();
    assert_eq!(restore(&file, &RestoreOptions::new(disk.with_extension("restored"))).unwrap().backup_revision, revision);
    fs::remove_file(file).unwrap();
    until_health(&fleet, &[0], "no warning", |all| all[0]["access"] == "read-write" && !has_warning(&all[0], "writes-set-aside")).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn old_client_stops_a_cluster_that_has_started_empty() {
    let mut fleet = loopback_fleet(binary(), 2, 1);
    fleet.start(&[0, 1]);
    put(&fleet, "old").await;
    until_role(&fleet, &[1], "client").await;
    // An empty record has only a format number and a checksum.
    until("the client has stored the cluster's record", async || fleet.dir(1).join("cluster-record").metadata().unwrap().len() > 10).await;

    fleet.kill(&[1]);
    fleet.wipe(&[0]);
    fleet.start(&[0]);
    until_writable(&fleet, &[0]).await;
    fleet.start(&[1]);
    until_warned(&fleet, &[0], "older-cluster").await;
    assert!(client_of(&fleet, 0).get("key").await.is_err());

    // The cluster was recreated on purpose.
    command(&fleet, &["resume"]).await;
    until_writable(&fleet, &[0]).await;
}
