//! Servers that return after a restore or a recovery, or were never lost: older data replaces newer only by an operator's choice.

use std::fs;
use std::path::Path;

use harness::disk::files_below;
use harness::{Fleet, binary, eventually, outcome, run};
use quorate::Error;
use quorate::embed::EmbedConfig;
use quorate::embed::admin::Admin;
use rustix::process::Signal;

use crate::supervised::directories::mount;
use crate::supervised::fleet::{command, has_warning, until_health, until_role, until_settled, until_warned, until_writable};
use crate::supervised::loopback::TIMEOUT;
use crate::supervised::recovery::{has_copy, until_read_only};
use crate::supervised::self_restore::{assert_value, client_of, loopback_fleet, plain_fleet, put, restore_from, save, until_saved};

const SERVERS: [usize; 3] = [0, 1, 2];

/// Runs `quorate node recover --yes` on a node's machine, and returns all of its output.
fn recover(fleet: &Fleet, node: usize, args: &[&str]) -> Result<String, String> {
    let mut command = fleet.node_command(node);
    command.args(["node", "recover", "--yes"]).args(args);
    let (code, output, errors) = fleet.beside(node, move || outcome(&mut command));
    if code == 0 { Ok(output) } else { Err(output + &errors) }
}

#[track_caller]
fn assert_refused(fleet: &Fleet, node: usize, reason: &str) -> String {
    let output = recover(fleet, node, &[]).unwrap_err();
    assert!(output.contains(reason), "{output}");
    output
}

/// The API as a program on a node's machine has it.
fn admin(fleet: &Fleet, node: usize) -> Admin {
    let mut config = EmbedConfig::from_vars(fleet.variables()).unwrap();
    config.advertise_ip = Some(fleet.address(node).into());
    Admin::new(&config).unwrap()
}

/// Returns the path of a new backup.
fn back_up(fleet: &Fleet, store: &Path) -> String {
    run(fleet.node_command(0).args(["backup", "save"]).arg(store)).trim().into()
}

/// Writes a value that reaches all of these servers, but not the store. They are stopped afterwards.
async fn crash_with_unsaved(fleet: &mut Fleet, servers: &[usize], store: &Path, value: &'static str) {
    fleet.kill(servers);
    for name in ["KV_BACKUP_STORE", "KV_BACKUP_CONTINUOUS", "KV_RESTORE"] {
        fleet.set_all(name, "");
    }
    fleet.start(servers);
    put(fleet, value).await;
    until_held(fleet, servers, value).await;

    fleet.kill(servers);
    restore_from(fleet, store);
}

/// Waits until these servers have the value. They need no quorum.
async fn until_held(fleet: &Fleet, servers: &[usize], value: &str) {
    for &server in servers {
        eventually(&format!("n{server} has {value:?}"), TIMEOUT, async || match client_of(fleet, server).get_serializable("key").await {
            Ok((Some(found), _)) if found == value => Ok(()),
            other => Err(format!("{other:?}")),
        })
        .await;
    }
}

/// Checks that these nodes become one writable cluster with this value, and report no other side. Returns its id.
async fn assert_united(fleet: &Fleet, nodes: &[usize], value: &str) -> String {
    until_health(fleet, nodes, "one cluster", |all| {
        all.iter().all(|health| health["cluster"] == all[0]["cluster"] && !has_warning(health, "diverged"))
    })
    .await;
    let cluster = until_writable(fleet, nodes).await;
    assert_value(fleet, value).await;
    cluster
}

/// Restores the side that a node has given up on a machine of its own, and checks its value.
async fn assert_given_up(fleet: &Fleet, node: usize, value: &str) {
    let mut entries = fs::read_dir(fleet.dir(node)).unwrap().map(Result::unwrap);
    let backup = entries.find(|entry| entry.file_name().to_string_lossy().starts_with("given-up-")).expect("the side was saved");

    let mut spare = loopback_fleet(binary(), 1, 1);
    run(spare.node_command(0).arg("restore").arg(backup.path()).arg("--node"));
    spare.start(&[0]);
    assert_value(&spare, value).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn late_disks_keep_their_writes_after_a_self_restore() {
    let store = tempfile::tempdir().unwrap();
    let mut fleet = plain_fleet(binary(), 3, 3, store.path());
    let dirs = SERVERS.map(|node| fleet.dir(node));
    let mount_at = |nodes: &[usize], disk: &str| nodes.iter().for_each(|&node| mount(&dirs[node].with_extension(disk), &dirs[node]));
    mount_at(&SERVERS, "data");
    fleet.start(&SERVERS);
    until_settled(&fleet, &SERVERS).await;
    save(&fleet, "saved").await;
    let original = until_writable(&fleet, &SERVERS).await;
    crash_with_unsaved(&mut fleet, &SERVERS, store.path(), "unsaved").await;

    mount_at(&SERVERS, "root");
    fleet.start(&SERVERS);
    until_settled(&fleet, &SERVERS).await;
    assert_value(&fleet, "saved").await;

    mount_at(&[0], "data");
    until_warned(&fleet, &SERVERS, "diverged").await;
    mount_at(&[1, 2], "data");
    until_held(&fleet, &SERVERS, "unsaved").await;

    // The restored cluster has taken no write, so there is nothing to choose.
    recover(&fleet, 0, &[]).unwrap();
    assert_eq!(assert_united(&fleet, &SERVERS, "unsaved").await, original);
    assert_eq!(SERVERS.map(|node| has_copy(&fleet, node, "removed-")), [false; 3]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn late_disk_finds_its_successor_in_the_store() {
    let store = tempfile::tempdir().unwrap();
    let mut fleet = plain_fleet(binary(), 1, 1, store.path());
    fleet.start(&[0]);
    save(&fleet, "on the disk").await;
    let original = until_writable(&fleet, &[0]).await;
    fleet.kill(&[0]);
    let disk = fleet.take_image(0);

    fs::remove_dir_all(fleet.dir(0)).unwrap();
    fleet.start(&[0]);
    save(&fleet, "after the restore").await;
    fleet.kill(&[0]);

    fleet.install(0, &disk);
    fleet.start(&[0]);
    until_held(&fleet, &[0], "on the disk").await;
    let refusal = client_of(&fleet, 0).put("key", "refused").await.unwrap_err();
    assert!(refusal.message().contains("at the backup store"), "{refusal}");
    until_warned(&fleet, &[0], "diverged").await;

    // The successor has all writes, but may have been a rehearsal.
    assert_refused(&fleet, 0, "choose a side with --keep");
    recover(&fleet, 0, &["--keep", "n0"]).unwrap();
    fleet.restart(0).await;
    assert_eq!(assert_united(&fleet, &[0], "on the disk").await, original);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn verdict_outlasts_a_restart_until_a_side_with_a_quorum_is_kept() {
    let store = tempfile::tempdir().unwrap();
    let mut fleet = plain_fleet(binary(), 2, 1, store.path());
    fleet.start(&[0]);
    save(&fleet, "saved").await;
    let original = until_writable(&fleet, &[0]).await;
    crash_with_unsaved(&mut fleet, &[0], store.path(), "unsaved").await;

    fs::rename(fleet.dir(0), fleet.dir(1)).unwrap();
    fleet.start(&[0]);
    put(&fleet, "after the restore").await;
    fleet.start(&[1]);
    until_warned(&fleet, &[0, 1], "diverged").await;

    // Only its own directory can tell the old server of the other side now.
    fleet.process(0).unwrap().terminate();
    fleet.wait_for_exit(0).await;
    fleet.restart(1).await;
    until_held(&fleet, &[1], "unsaved").await;
    let refusal = client_of(&fleet, 1).put("key", "refused").await.unwrap_err();
    assert!(refusal.message().contains("has diverged"), "{refusal}");
    until_warned(&fleet, &[1], "diverged").await;
    assert!(fleet.get(1, "/metrics").await.unwrap().body.contains("\nquorate_diverged 1\n"));

    fleet.start(&[0]);
    until_held(&fleet, &[0], "after the restore").await;
    assert_refused(&fleet, 1, "choose a side with --keep");
    let admin = admin(&fleet, 1);
    let undecided = admin.plan_recovery().await.unwrap();
    assert!(undecided.needs_choice());
    let mut sides: Vec<_> = undecided.sides().iter().map(|side| (side.name.as_str(), side.has_own_writes)).collect();
    sides.sort_unstable();
    assert_eq!(sides, [("n0", true), ("n1", true)]);
    for refusal in [admin.recover(&undecided).await.unwrap_err(), admin.plan_recovery_keeping("n7").await.unwrap_err()] {
        assert!(matches!(&refusal, Error::Ineligible { reason, .. } if reason == "Ambiguous"), "{refusal}");
    }

    let plan = admin.plan_recovery_keeping("n1").await.unwrap();
    assert!(plan.rebuild().is_none());
    admin.recover(&plan).await.unwrap();
    assert_eq!(assert_united(&fleet, &[0, 1], "unsaved").await, original);
    assert_given_up(&fleet, 0, "after the restore").await;
    save(&fleet, "after the choice").await;
}

#[cfg(feature = "object-store")]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn recovery_passes_a_hung_store_and_is_undone_for_a_side_without_a_quorum() {
    use harness::bucket::{Fault, Store};

    let mut fleet = loopback_fleet(binary(), 3, 3);
    fleet.start(&SERVERS);
    until_settled(&fleet, &SERVERS).await;
    put(&fleet, "shared").await;
    until_held(&fleet, &SERVERS, "shared").await;

    // The restart begins a new term, which shows that the majority has gone on.
    fleet.kill(&SERVERS);
    fleet.start(&[0, 1]);
    put(&fleet, "of the majority").await;
    until_held(&fleet, &[0, 1], "of the majority").await;
    fleet.kill(&[0, 1]);

    let store = Store::start();
    store.set(Fault::Hang);
    // Unlike `QUORATE_BIN`, this binary is known to have the feature.
    fleet.set_binary(2, env!("CARGO_BIN_EXE_quorate"));
    fleet.set(2, "KV_BACKUP_STORE", &store.url());
    for (name, value) in store.options() {
        fleet.set(2, &name.to_uppercase(), &value);
    }
    fleet.start(&[2]);
    until_read_only(&fleet, &[2]).await;
    let output = recover(&fleet, 2, &[]).unwrap();
    assert!(output.contains("failed to read the backup store"), "{output}");
    assert_value(&fleet, "shared").await;
    put(&fleet, "of the survivor").await;

    fleet.kill(&[2]);
    fleet.set(2, "KV_BACKUP_STORE", "");
    fleet.start(&[0, 2]);
    until_warned(&fleet, &[0, 2], "diverged").await;
    until_held(&fleet, &[2], "of the survivor").await;
    assert_refused(&fleet, 2, "choose a side with --keep");

    let admin = admin(&fleet, 2);
    let plan = admin.plan_recovery_keeping("n0").await.unwrap();
    assert_eq!(plan.rebuild().unwrap().node, "n0");
    admin.recover(&plan).await.unwrap();
    fleet.start(&[1]);
    assert_united(&fleet, &SERVERS, "of the majority").await;
    assert_given_up(&fleet, 2, "of the survivor").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn gap_needs_consent_and_the_returning_tail_is_reported_until_acknowledged() {
    let store = tempfile::tempdir().unwrap();
    let mut fleet = plain_fleet(binary(), 2, 1, store.path());
    let segments = || files_below(store.path()).into_iter().filter(|file| file.extension().is_some_and(|extension| extension == "log"));
    fleet.start(&[0, 1]);
    until_writable(&fleet, &[0, 1]).await;
    save(&fleet, "before the gap").await;
    let kept: Vec<_> = segments().collect();
    save(&fleet, "tail").await;
    fleet.kill(&[0]);
    fs::remove_file(segments().filter(|segment| !kept.contains(segment)).min().unwrap()).unwrap();

    let refusal = eventually("the gap is named", TIMEOUT, async || {
        let refusal = recover(&fleet, 1, &[]).unwrap_err();
        if refusal.contains("has a gap") { Ok(refusal) } else { Err(refusal) }
    })
    .await;
    let (_, side) = refusal.trim().rsplit_once("--keep ").expect("the refusal has a remedy");
    recover(&fleet, 1, &["--keep", side]).unwrap();
    let recovered = assert_united(&fleet, &[1], "before the gap").await;

    fleet.start(&[0]);
    until_warned(&fleet, &[0], "writes-set-aside").await;
    fleet.restart(0).await;
    until_warned(&fleet, &[0], "writes-set-aside").await;
    assert_given_up(&fleet, 0, "tail").await;

    let sides = assert_refused(&fleet, 0, "choose a side with --keep");
    let own_writes = sides.lines().find(|row| row.contains("has set aside")).and_then(|row| row.split_whitespace().nth(3));
    assert!(own_writes.is_some_and(|count| count.parse().is_ok_and(|count: u64| count > 0)), "{sides}");
    recover(&fleet, 0, &["--keep", "n1"]).unwrap();
    until_health(&fleet, &[0], "the loss is acknowledged", |all| all[0].is_object() && !has_warning(&all[0], "writes-set-aside")).await;
    assert_eq!(assert_united(&fleet, &[0, 1], "before the gap").await, recovered);
}

/// A command with the settings of a node, whose `JOIN` lists the first node and this one.
fn listing_itself(fleet: &Fleet, node: usize) -> std::process::Command {
    let mut command = fleet.node_command(node);
    command.env("JOIN", format!("{},{}", fleet.address(0), fleet.address(node)));
    command
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn restore_replaces_a_cluster_only_once_that_is_stopped() {
    let store = tempfile::tempdir().unwrap();
    let mut fleet = loopback_fleet(binary(), 3, 1);
    let [server, client, spare] = [0, 1, 2];
    fleet.start(&[server, client]);
    let production = until_writable(&fleet, &[server, client]).await;
    put(&fleet, "in the backup").await;
    let backup = back_up(&fleet, store.path());
    put(&fleet, "later").await;
    let restore_at = |fleet: &mut Fleet, node| {
        run(listing_itself(fleet, node).arg("restore").arg(&backup).args(["--node", "--rejoin"]));
        fleet.start(&[node]);
    };

    restore_at(&mut fleet, spare);
    until_warned(&fleet, &[spare], "restore-abandoned").await;
    client_of(&fleet, spare).put("key", "rehearsed").await.unwrap_err();
    assert_eq!(assert_united(&fleet, &[server, client], "later").await, production);

    // The same command in the client's directory is a rollback, but the cluster still serves.
    fleet.kill(&[client, spare]);
    restore_at(&mut fleet, client);
    until_warned(&fleet, &[client], "restore-abandoned").await;
    assert_eq!(assert_united(&fleet, &[server], "later").await, production);

    fleet.kill(&[server, client]);
    restore_at(&mut fleet, client);
    until_writable(&fleet, &[client]).await;
    fleet.start(&[server]);
    until_role(&fleet, &[server], "client").await;
    assert_united(&fleet, &[server, client], "in the backup").await;
    assert_given_up(&fleet, server, "later").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn empty_start_does_not_stop_a_cluster_that_was_once_restored() {
    let store = tempfile::tempdir().unwrap();
    let mut fleet = loopback_fleet(binary(), 3, 1);
    fleet.start(&[0]);
    put(&fleet, "in the backup").await;
    let backup = back_up(&fleet, store.path());
    fleet.kill(&[0]);
    run(fleet.node_command(0).arg("restore").arg(&backup).args(["--node", "--rejoin"]));
    fleet.start(&SERVERS);
    until_writable(&fleet, &SERVERS).await;
    command(&fleet, &["grow", "n1", "n2"]).await;
    until_role(&fleet, &SERVERS, "server").await;
    until_settled(&fleet, &SERVERS).await;

    fleet.kill(&SERVERS);
    fleet.wipe(&[0]);
    fleet.start(&[0]);
    put(&fleet, "in the empty cluster").await;
    fleet.start(&[1, 2]);
    until_warned(&fleet, &[0], "older-cluster").await;
    eventually("a put", TIMEOUT, async || client_of(&fleet, 1).put("key", "later").await).await;
    assert!(!has_warning(&fleet.health(1).await, "diverged"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn rollback_finds_servers_outside_join_and_reports_no_loss_once_they_were_stopped() {
    let store = tempfile::tempdir().unwrap();
    let mut fleet = loopback_fleet(binary(), 3, 1);
    fleet.start(&SERVERS);
    until_writable(&fleet, &SERVERS).await;
    command(&fleet, &["grow", "n1", "n2"]).await;
    until_role(&fleet, &SERVERS, "server").await;
    until_settled(&fleet, &SERVERS).await;
    put(&fleet, "in the backup").await;
    let backup = back_up(&fleet, store.path());
    let roll_back = |fleet: &mut Fleet| {
        run(fleet.node_command(0).arg("restore").arg(&backup).args(["--node", "--rejoin"]));
        fleet.start(&[0]);
    };

    fleet.restart(0).await;
    put(&fleet, "later").await;
    fleet.kill(&[0]);
    eventually("a put", TIMEOUT, async || client_of(&fleet, 1).put("key", "later").await).await;
    roll_back(&mut fleet);
    until_warned(&fleet, &[0], "restore-abandoned").await;
    harness::until("the status has the remedy of the abandoned restore, and no other", async || {
        let status = outcome(fleet.node_command(1).arg("status")).1;
        status.contains("stop all nodes, and restore again") && !status.contains("quorate node replace") && !status.contains("Decide which")
    })
    .await;

    fleet.kill(&SERVERS);
    roll_back(&mut fleet);
    until_writable(&fleet, &[0]).await;
    fleet.start(&[1]);
    assert_united(&fleet, &[0, 1], "in the backup").await;
    assert!(!has_warning(&fleet.health(1).await, "writes-set-aside"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn later_terms_of_an_abandoned_timeline_do_not_outrank_the_survivor() {
    let store = tempfile::tempdir().unwrap();
    let mut fleet = plain_fleet(binary(), 3, 3, store.path());
    fleet.start(&SERVERS);
    until_settled(&fleet, &SERVERS).await;
    save(&fleet, "shared").await;
    fleet.kill(&SERVERS);
    let images = SERVERS.map(|node| fleet.take_image(node));

    // Each start begins a term.
    for _ in 0..3 {
        fleet.start(&SERVERS);
        save(&fleet, "abandoned").await;
        back_up(&fleet, store.path());
        fleet.kill(&SERVERS);
    }
    SERVERS.into_iter().for_each(|node| fleet.install(node, &images[node]));
    fleet.start(&SERVERS);
    save(&fleet, "after the rollback").await;
    until_held(&fleet, &[2], "after the rollback").await;

    fleet.kill(&[0, 1]);
    until_read_only(&fleet, &[2]).await;
    let sides = assert_refused(&fleet, 2, "choose a side with --keep");
    assert!(sides.contains("backup-"), "{sides}");
    recover(&fleet, 2, &["--keep", "n2"]).unwrap();
    assert_united(&fleet, &[2], "after the rollback").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn saved_write_that_a_reverted_machine_lacks_is_reported_and_offered() {
    let store = tempfile::tempdir().unwrap();
    let mut fleet = plain_fleet(binary(), 1, 1, store.path());
    fleet.start(&[0]);
    save(&fleet, "shared").await;
    fleet.kill(&[0]);
    let image = fleet.take_image(0);
    fleet.start(&[0]);
    until_saved(&fleet, put(&fleet, "reverted").await).await;

    fleet.kill(&[0]);
    fleet.install(0, &image);
    fleet.start(&[0]);
    save(&fleet, "kept").await;
    until_warned(&fleet, &[0], "backup-store").await;

    assert_refused(&fleet, 0, "choose a side with --keep");
    recover(&fleet, 0, &["--keep", "n0"]).unwrap();
    let check = || outcome(fleet.node_command(0).args(["backup", "check"]).arg(store.path()));
    harness::until("the store has a latest state", async || check().0 == 0).await;
    assert_value(&fleet, "kept").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn second_rollback_on_a_client_remembers_the_first() {
    let store = tempfile::tempdir().unwrap();
    let mut fleet = loopback_fleet(binary(), 3, 3);
    let [original, first, second] = SERVERS;
    fleet.start(&SERVERS);
    until_settled(&fleet, &SERVERS).await;
    put(&fleet, "good").await;
    let backup = back_up(&fleet, store.path());
    put(&fleet, "mistake").await;
    until_held(&fleet, &SERVERS, "mistake").await;

    for (server, client) in [(first, second), (second, first)] {
        fleet.kill(&SERVERS);
        run(fleet.node_command(server).arg("restore").arg(&backup).args(["--node", "--rejoin"]));
        fleet.start(&[server, client]);
        assert_united(&fleet, &[server, client], "good").await;
    }

    fleet.start(&[original]);
    assert_united(&fleet, &SERVERS, "good").await;
    assert!(!has_warning(&fleet.health(original).await, "writes-set-aside"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root"]
async fn cut_off_server_is_not_recovered_while_the_store_shows_its_majority() {
    let store = tempfile::tempdir().unwrap();
    let mut fleet = Fleet::new(binary(), env!("CARGO_TARGET_TMPDIR"), 3, 3);
    restore_from(&mut fleet, store.path());
    fleet.set_all("KV_BOOTSTRAP_DELAY", "0s");
    fleet.set_all("KV_PLAINTEXT", "true");
    fleet.set_all("KV_MIRROR", "key");
    // The majority must not look silent if the machine is busy for a few seconds.
    fleet.set_all("KV_BACKUP_CONTINUOUS", "200ms");
    fleet.start(&SERVERS);
    until_settled(&fleet, &SERVERS).await;
    let cluster = until_writable(&fleet, &SERVERS).await;
    let put = async |value| eventually("a put", TIMEOUT, async || fleet.local_endpoint(0).put("key", value).await).await;

    fleet.cut(&[2], &[0, 1]);
    until_read_only(&fleet, &[2]).await;
    until_saved(&fleet, put("before the command").await).await;
    assert_refused(&fleet, 2, "cut off, not lost");
    put("after the command").await;

    fleet.heal();
    assert_eq!(until_writable(&fleet, &SERVERS).await, cluster);
    let value = eventually("a read", TIMEOUT, async || fleet.local_endpoint(2).get("key").await).await;
    assert_eq!(value.unwrap(), "after the command");
    assert!(!has_copy(&fleet, 2, "old-"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn rollback_that_started_out_of_reach_is_reported_until_it_is_chosen() {
    let store = tempfile::tempdir().unwrap();
    let mut fleet = loopback_fleet(binary(), 2, 1);
    let [server, client] = [0, 1];
    fleet.start(&[server, client]);
    until_writable(&fleet, &[server, client]).await;
    put(&fleet, "in the backup").await;
    let backup = back_up(&fleet, store.path());
    put(&fleet, "later").await;

    fleet.kill(&[client]);
    let printed = run(listing_itself(&fleet, client).arg("restore").arg(&backup).args(["--node", "--rejoin"]));
    assert!(printed.contains("still serves"), "{printed}");
    fleet.process(server).unwrap().signal(Signal::STOP);
    fleet.start(&[client]);
    until_writable(&fleet, &[client]).await;
    fleet.process(server).unwrap().signal(Signal::CONT);

    // The former server is a client now, so the new server reports for it too.
    until_warned(&fleet, &[server, client], "writes-set-aside").await;
    assert!(fleet.health(client).await.to_string().contains("given-up-"));
    recover(&fleet, client, &["--keep", "n1"]).unwrap();
    until_health(&fleet, &[server, client], "the loss is accepted", |all| !all.iter().any(|it| has_warning(it, "writes-set-aside"))).await;
    assert_given_up(&fleet, server, "later").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn rollback_on_a_client_outside_join_is_refused() {
    let store = tempfile::tempdir().unwrap();
    let mut fleet = loopback_fleet(binary(), 4, 3);
    let client = 3;
    let all = [0, 1, 2, client];
    fleet.start(&all);
    until_settled(&fleet, &all).await;
    put(&fleet, "in the backup").await;
    let backup = back_up(&fleet, store.path());
    put(&fleet, "later").await;
    fleet.kill(&all);

    let roll_back = |fleet: &Fleet, node| outcome(fleet.node_command(node).arg("restore").arg(&backup).args(["--node", "--rejoin"]));
    let (code, _, refusal) = roll_back(&fleet, client);
    assert!(code != 0 && refusal.contains("Restore on a server, or on a node of JOIN"), "{refusal}");

    assert_eq!(roll_back(&fleet, SERVERS[0]).0, 0);
    fleet.start(&SERVERS[..1]);
    until_writable(&fleet, &SERVERS[..1]).await;
    fleet.start(&all[1..]);
    assert_united(&fleet, &all, "in the backup").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn copy_with_the_same_list_does_not_take_writes_beside_the_cluster() {
    let store = tempfile::tempdir().unwrap();
    let mut fleet = loopback_fleet(binary(), 3, 3);
    fleet.start(&SERVERS);
    until_settled(&fleet, &SERVERS).await;
    put(&fleet, "in the backup").await;
    let backup = back_up(&fleet, store.path());

    fleet.kill(&SERVERS);
    run(fleet.node_command(0).arg("restore").arg(&backup).arg("--node"));
    fleet.start(&[0]);
    put(&fleet, "in the copy").await;
    fleet.start(&[1, 2]);
    until_warned(&fleet, &[1, 2], "diverged").await;
    client_of(&fleet, 1).put("key", "in the original").await.unwrap_err();

    recover(&fleet, 0, &["--keep", "n0"]).unwrap();
    assert_united(&fleet, &SERVERS, "in the copy").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn self_restore_with_another_list_is_followed_only_if_it_shares_the_store() {
    let [store, copy] = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let mut fleet = plain_fleet(binary(), 4, 3, store.path());
    let others = [1, 2, 3];
    fleet.start(&fleet.all());
    until_settled(&fleet, &fleet.all()).await;
    save(&fleet, "saved").await;
    let production = until_writable(&fleet, &others).await;
    fleet.kill(&fleet.all());
    run(std::process::Command::new("cp").arg("-aT").arg(store.path()).arg(copy.path()));

    let restore_alone = async |fleet: &mut Fleet, store: &Path| {
        fleet.wipe(&[0]);
        fleet.set(0, "JOIN", &fleet.address(0).to_string());
        fleet.set(0, "KV_BACKUP_STORE", store.to_str().unwrap());
        fleet.start(&[0]);
        until_writable(fleet, &[0]).await
    };

    // The client starts first, so that no server of its own holds it back.
    restore_alone(&mut fleet, copy.path()).await;
    for nodes in [&[3][..], &[1, 2]] {
        fleet.start(nodes);
        until_health(&fleet, nodes, "staging is seen", |all| all.iter().all(|it| it["foreign_clusters"].get(0).is_some())).await;
    }
    assert_eq!(until_writable(&fleet, &others).await, production);
    assert_refused(&fleet, 1, "nothing to recover");
    put(&fleet, "in staging").await;

    fleet.kill(&fleet.all());
    let successor = restore_alone(&mut fleet, store.path()).await;
    fleet.start(&[1, 3]);
    until_health(&fleet, &[1, 3], "they have joined", |all| all.iter().all(|it| it["cluster"] == successor)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn recoveries_on_single_clients_lead_to_one_cluster_of_the_former_size() {
    let store = tempfile::tempdir().unwrap();
    let mut fleet = plain_fleet(binary(), 5, 3, store.path());
    fleet.start(&fleet.all());
    until_settled(&fleet, &fleet.all()).await;
    save(&fleet, "saved").await;
    let recover_at = async |fleet: &Fleet, node: usize| {
        until_read_only(fleet, &[node]).await;
        run(fleet.node_command(node).env("JOIN", fleet.address(node).to_string()).args(["node", "recover", "--yes"]))
    };

    // The two clients do not know each other, so the second finds the first in the backup store.
    fleet.wipe(&SERVERS);
    assert!(recover_at(&fleet, 3).await.contains("JOIN"));
    let recovered = until_writable(&fleet, &[3]).await;
    until_saved(&fleet, client_of(&fleet, 3).put("key", "recovered").await.unwrap()).await;
    recover_at(&fleet, 4).await;
    assert_eq!(until_writable(&fleet, &[3, 4]).await, recovered);

    until_warned(&fleet, &[4], "not-redundant").await;
    fleet.wipe(&[3]);
    recover_at(&fleet, 4).await;
    until_warned(&fleet, &[4], "not-redundant").await;
}
