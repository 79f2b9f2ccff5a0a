//! Runs the commands that the remedies print. Only the words in capitals are replaced.

use std::fs::{self, File};
use std::process::Command;

use harness::nodes::start;
use harness::raw::http_get;
use harness::{Client, Cluster, Fleet, Kind, Member, TIMEOUT, binary, eventually, reference, run, try_run, until, until_some};
use quorate::embed::Backend;
use quorate::proto::etcdserverpb::alarm_request::AlarmAction;
use quorate::proto::etcdserverpb::{AlarmRequest, AlarmType};
use serde_json::Value;

use super::{column, commands, commands_in, configs, fleet, page_of, quorate, until_status};
use crate::supervised::self_restore::save;

/// Runs the remedy's etcdctl commands in their order. Each is retried, because a cluster refuses changes just after an election.
async fn run_etcdctl(status: &Value) {
    let commands = commands(status, "etcdctl", &[]);
    assert!(!commands.is_empty(), "{status:#}");
    for args in commands {
        eventually(&args.join(" "), TIMEOUT, async || try_run(Command::new(reference().etcdctl).args(&args))).await;
    }
}

/// Checks that the remedy has the first command in a disaster's row of the manual. A word in capitals there stands for any word.
fn assert_matches_manual(status: &Value, disaster: &str) {
    let manual = include_str!("../../../docs/recovery.md");
    let row = manual.lines().find_map(|line| line.strip_prefix(&format!("| {disaster} |"))).expect("the manual has the row");
    let documented = commands_in(row, "", &[]).remove(0);

    let is_same = |(word, printed): (&String, &String)| word == printed || *word == word.to_uppercase();
    let is_documented = |printed: &Vec<String>| printed.len() == documented.len() && documented.iter().zip(printed).all(is_same);
    assert!(commands(status, "", &[]).iter().any(is_documented), "{documented:?} is not in {:#}", status["problems"]);
}

async fn put(client: &Client) {
    eventually("a put", TIMEOUT, async || client.put("key", "value").await).await;
}

async fn assert_has_key(client: &Client) {
    let value = eventually("a read", TIMEOUT, async || client.get("key").await).await;
    assert_eq!(value.as_deref(), Some(&b"value"[..]));
}

#[tokio::test]
#[ignore = "needs etcd: set QUORATE_REFERENCE_DIR"]
async fn remedies_mend_the_faults_of_members() {
    let mut trio = Cluster::builder(binary()).start().await;
    let at = trio[0].url();
    put(trio[0].client()).await;

    let member_id = trio[1].ids().await.0;
    let alarm = AlarmRequest { action: AlarmAction::Activate.into(), member_id, alarm: AlarmType::Corrupt.into() };
    eventually("the alarm", TIMEOUT, async || trio[0].clients().await.maintenance.alarm(alarm).await).await;
    let status = until_status(&at, &["corrupt"], |_| true).await;
    assert!(column(&status["problems"], "detail")[0].contains(&format!("m1 ({member_id:x})")), "{status:#}");
    trio[1].stop().await;
    fs::rename(trio[1].data_dir().join("member/state"), trio.path("state")).unwrap();
    trio[1].spawn();
    until("the member runs", async || http_get(&trio[1].url(), "/version").is_ok()).await;
    run_etcdctl(&status).await;
    until_status(&at, &[], |_| true).await;
    assert_has_key(trio[1].client()).await;

    trio[2].kill();
    let status = until_status(&at, &["server-away"], |_| true).await;
    assert_matches_manual(&status, "other standalone members: one of three is lost");
    run_etcdctl(&status).await;
    until_status(&at, &["not-redundant"], |_| true).await;

    trio[1].kill();
    let status = until_status(&at, &["no-quorum"], |_| true).await;
    assert_matches_manual(&status, "other standalone members: two of three are lost");
    let flag = column(&status["problems"], "action")[0].split('`').nth(1).unwrap();
    trio[0].stop().await;
    trio[0].spawn_with(&[flag]);
    until_status(&at, &[], |_| true).await;
    assert_has_key(trio[0].client()).await;
}

/// Uses up the quota with old values of one key, and follows the remedy on `page`.
async fn mend_used_up_quota(member: &Member, page: &str) {
    let is_refused = |status: tonic::Status| status.message().contains("database space exceeded");
    until("the quota is used up", async || member.client().put("key", vec![0; 256 << 10]).await.is_err_and(is_refused)).await;
    run_etcdctl(&until_status(page, &["no-space"], |_| true).await).await;
    until_status(page, &[], |status| status["writable"] == true).await;
    put(member.client()).await;
}

#[tokio::test]
#[ignore = "needs etcd: set QUORATE_REFERENCE_DIR"]
async fn remedy_frees_the_quota_of_a_member_and_of_an_external_etcd() {
    let flags = ["--quota-backend-bytes=8388608"];
    let member = Member::start(quorate(), &flags).await;
    mend_used_up_quota(&member, &member.url()).await;

    let etcd = Member::start(Kind::Etcd(reference().etcd), &flags).await;
    let dir = tempfile::tempdir().unwrap();
    let mut config = configs(&dir, 1).remove(0);
    config.backend = Backend::Etcd;
    config.addr = vec![etcd.url().parse().unwrap()];
    let node = start(&config).await.unwrap();
    mend_used_up_quota(&etcd, &page_of(&config)).await;
    node.shutdown().await.unwrap();
}

fn client_of(fleet: &Fleet, node: usize) -> Client {
    Client::at(fleet.client_url(node).trim_start_matches("http://").parse().unwrap())
}

/// Waits until the status on a node's health port has exactly these problems.
async fn until_problems(fleet: &Fleet, node: usize, problems: &[&str]) -> Value {
    until_some(&format!("{problems:?} at n{node}"), async || {
        let status = fleet.get_json(node, "/status.json").await;
        (status.is_object() && column(&status["problems"], "id") == problems).then_some(status)
    })
    .await
}

/// Waits until a node reports a problem whose description has a command, among any others.
async fn until_problem(fleet: &Fleet, node: usize, id: &str, command: &str) -> String {
    until_some(&format!("{id} with `{command}` at n{node}"), async || {
        let status = fleet.get_json(node, "/status.json").await;
        let problem = status["problems"].as_array()?.iter().find(|problem| problem["id"] == id)?;
        Some(format!("{} {}", problem["detail"].as_str()?, problem["action"].as_str()?)).filter(|text| text.contains(command))
    })
    .await
}

/// Runs the commands in a problem's description in their order, with a node's variables. Each is retried, as after an election.
async fn run_remedy(fleet: &Fleet, node: usize, text: &str, placeholders: &[(&str, &str)]) {
    for args in commands_in(text, "quorate", placeholders) {
        let attempt = async || {
            let mut command = fleet.node_command(node);
            command.args(&args);
            fleet.beside(node, move || try_run(&mut command))
        };
        eventually(&args.join(" "), TIMEOUT, attempt).await;
    }
}

async fn assert_serves_key(fleet: &Fleet, node: usize) {
    assert_has_key(&client_of(fleet, node)).await;
    put(&client_of(fleet, node)).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn remedies_mend_the_loss_of_servers() {
    let mut fleet = fleet(4, 3);
    fleet.start(&fleet.all());
    put(&client_of(&fleet, 0)).await;
    until_problems(&fleet, 3, &[]).await;

    fleet.kill(&[2]);
    let status = until_problems(&fleet, 0, &["server-away"]).await;
    assert_matches_manual(&status, "embedded: one server of three is lost");
    let [replace] = &commands(&status, "quorate", &[("CLIENT_HOST", &fleet.address(3).to_string())])[..] else { panic!("{status:#}") };
    eventually("the replacement", TIMEOUT, async || try_run(fleet.node_command(0).args(replace))).await;
    until_problems(&fleet, 0, &[]).await;

    fleet.kill(&[1, 3]);
    let status = until_problems(&fleet, 0, &["no-quorum"]).await;
    assert_matches_manual(&status, "embedded: most or all servers are lost");
    let [recover] = &commands(&status, "quorate", &[])[..] else { panic!("{status:#}") };
    let dir = tempfile::tempdir().unwrap();
    fs::write(dir.path().join("answer"), "yes\n").unwrap();
    run(fleet.node_command(0).args(recover).stdin(File::open(dir.path().join("answer")).unwrap()));
    assert_serves_key(&fleet, 0).await;
    fleet.start(&[1, 3]);
    until_problems(&fleet, 0, &[]).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn remedy_restores_a_cluster_without_servers() {
    let mut fleet = fleet(2, 1);
    fleet.start(&[0, 1]);
    put(&client_of(&fleet, 0)).await;
    until_problems(&fleet, 1, &[]).await;
    let dir = tempfile::tempdir().unwrap();
    run(Command::new(binary()).args(["backup", "save"]).arg(dir.path()).args(["--endpoints", &fleet.client_url(0)]));
    let backup = harness::disk::files_below(dir.path()).into_iter().find(|path| path.extension().is_some_and(|it| it == "backup")).unwrap();

    fleet.wipe(&[0]);
    let status = until_problems(&fleet, 1, &["no-server"]).await;
    assert_matches_manual(&status, "embedded: most or all servers are lost");
    assert_matches_manual(&status, "embedded: only a backup from elsewhere is left");
    let [recover, restore] = &commands(&status, "quorate", &[("FILE", backup.to_str().unwrap())])[..] else { panic!("{status:#}") };
    let refused = try_run(fleet.node_command(1).args(recover)).unwrap_err();
    assert!(refused.contains("KV_BACKUP_STORE"), "{refused}");
    run(fleet.node_command(0).args(restore));
    fleet.start(&[0]);
    assert_serves_key(&fleet, 0).await;
    until_problems(&fleet, 1, &[]).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn remedies_replace_a_failed_server_and_refill_the_cluster() {
    let mut fleet = fleet(4, 3);
    fleet.set_all("KV_REPLACE_AFTER", "never");
    fleet.start(&fleet.all());
    until_problems(&fleet, 3, &[]).await;

    fleet.kill(&[0]);
    let member = fleet.dir(0).join("server/member");
    fs::remove_dir_all(&member).unwrap();
    fs::write(&member, "not a directory").unwrap();
    fleet.start(&[0]);
    let remedy = until_problem(&fleet, 0, "server-failed", "node replace").await;
    run_remedy(&fleet, 0, &remedy, &[("CLIENT_HOST", &fleet.address(3).to_string())]).await;
    until_problems(&fleet, 0, &[]).await;

    eventually("the removal", TIMEOUT, async || fleet.command(&["remove", "n3"])).await;
    let remedy = until_problem(&fleet, 1, "not-redundant", "node grow").await;
    assert!(remedy.contains("`quorate node wait`"), "{remedy}");
    run_remedy(&fleet, 1, &remedy, &[("CLIENT_HOST", &fleet.address(0).to_string())]).await;
    until_problems(&fleet, 1, &[]).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn remedy_dismisses_a_forgotten_server() {
    let mut fleet = fleet(4, 3);
    let listed = [0, 1, 2];
    fleet.start(&listed);
    until_problems(&fleet, 0, &[]).await;
    let forgotten = fleet.take_image(0);
    fleet.wipe(&listed);
    fleet.start(&listed);
    until_problems(&fleet, 0, &[]).await;

    fleet.install(3, &forgotten);
    fleet.start(&[3]);
    until_problem(&fleet, 0, "older-cluster", "node resume").await;
    fleet.kill(&[3]);
    let remedy = until_problem(&fleet, 0, "older-cluster-seen", "node resume").await;
    run_remedy(&fleet, 0, &remedy, &[]).await;
    until_problems(&fleet, 0, &[]).await;
}

/// Wipes a sole server, which is given its backup store only after it has created a cluster.
async fn start_empty_beside(fleet: &mut Fleet, store: &std::path::Path) {
    fleet.wipe(&[0]);
    let empty = tempfile::tempdir().unwrap();
    fleet.set_all("KV_BACKUP_STORE", empty.path().to_str().unwrap());
    fleet.start(&[0]);
    until_problems(fleet, 0, &[]).await;
    fleet.set_all("KV_BACKUP_STORE", store.to_str().unwrap());
    fleet.restart(0).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn remedies_make_a_backup_and_restore_a_stranded_one() {
    let dir = tempfile::tempdir().unwrap();
    let store = dir.path().join("store");
    fs::write(&store, "not a directory").unwrap();
    let mut fleet = fleet(1, 1);
    fleet.start(&[0]);
    put(&client_of(&fleet, 0)).await;
    fleet.set_all("KV_BACKUP_STORE", store.to_str().unwrap());
    fleet.set_all("KV_BACKUP_SCHEDULE", "0 0 1 1 *");
    fleet.restart(0).await;

    let remedy = until_problem(&fleet, 0, "backup-failed", "backup save").await;
    fs::remove_file(&store).unwrap();
    run_remedy(&fleet, 0, &remedy, &[("DIR", store.to_str().unwrap())]).await;
    until_problems(&fleet, 0, &[]).await;

    start_empty_beside(&mut fleet, &store).await;
    let remedy = until_problem(&fleet, 0, "stranded-backups", "quorate restore").await;
    fleet.kill(&[0]);
    run_remedy(&fleet, 0, &remedy, &[]).await;
    fleet.start(&[0]);
    assert_serves_key(&fleet, 0).await;
    until_problems(&fleet, 0, &[]).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn remedy_for_stranded_backups_includes_their_log() {
    let store = tempfile::tempdir().unwrap();
    let mut fleet = fleet(1, 1);
    fleet.set_all("KV_BACKUP_STORE", store.path().to_str().unwrap());
    fleet.set_all("KV_BACKUP_CONTINUOUS", "100ms");
    fleet.start(&[0]);
    save(&fleet, "value").await;

    start_empty_beside(&mut fleet, store.path()).await;
    let remedy = until_problem(&fleet, 0, "stranded-backups", "quorate restore").await;
    fleet.kill(&[0]);
    run_remedy(&fleet, 0, &remedy, &[]).await;
    fleet.start(&[0]);
    assert_serves_key(&fleet, 0).await;
    until_problems(&fleet, 0, &[]).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn remedy_removes_a_dead_surplus_server() {
    let mut fleet = fleet(5, 5);
    fleet.set_all("KV_SERVERS", "5");
    fleet.start(&fleet.all());
    until_problems(&fleet, 0, &[]).await;

    fleet.kill(&fleet.all());
    fleet.set_all("KV_SERVERS", "3");
    fleet.start(&[0, 1, 2, 3]);
    let remedy = until_problem(&fleet, 0, "server-away", "node remove").await;
    run_remedy(&fleet, 0, &remedy, &[]).await;
    until_problems(&fleet, 0, &[]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root, and etcd: set QUORATE_REFERENCE_DIR"]
async fn remedy_replaces_a_stalled_new_server() {
    let mut fleet = Fleet::new(binary(), env!("CARGO_TARGET_TMPDIR"), 4, 3);
    fleet.set_all("KV_PLAINTEXT", "true");
    fleet.set_all("KV_PROMOTE_TIMEOUT", "8s");
    fleet.set_all("KV_REPLACE_AFTER", "never");
    fleet.start(&fleet.all());
    until_problems(&fleet, 0, &[]).await;
    let url = fleet.client_url(0);
    let ballast = move || try_run(Command::new(reference().etcdctl).args(["--endpoints", &url, "put", "ballast", &"x".repeat(100_000)]));
    eventually("a put", TIMEOUT, async || fleet.beside(0, ballast.clone())).await;

    // Small messages pass, so the successor is promoted and votes.
    fleet.wipe(&[2]);
    fleet.network().limit_packets(2, 1400);
    fleet.start(&[2]);
    let remedy = until_problem(&fleet, 0, "server-lags", "--even-alive").await;
    run_remedy(&fleet, 0, &remedy, &[("CLIENT_HOST", &fleet.address(3).to_string())]).await;
    until_problems(&fleet, 0, &[]).await;
}

#[tokio::test]
#[ignore = "needs etcd: set QUORATE_REFERENCE_DIR"]
async fn remedies_carry_the_keys_across_a_switch_of_the_backend() {
    let dir = tempfile::tempdir().unwrap();
    let snapshot = dir.path().join("snapshot.db");
    let placeholders = ["FILE", "SNAPSHOT"].map(|name| (name, snapshot.to_str().unwrap()));
    let etcd = Member::start(Kind::Etcd(reference().etcd), &[]).await;
    let mut fleet = fleet(1, 1);
    let switch = async |fleet: &mut Fleet, backend: &str, address: &str, command: &str| {
        fleet.kill(&[0]);
        fleet.set_all("KV_BACKEND", backend);
        fleet.set_all("KV_ADDR", address);
        fleet.start(&[0]);
        until_problem(fleet, 0, "backend-switched", command).await
    };
    fleet.start(&[0]);
    put(&client_of(&fleet, 0)).await;
    let to_etcd = switch(&mut fleet, "etcd", &etcd.url(), "snapshot save").await;
    let from_etcd = switch(&mut fleet, "embedded", "", "quorate restore").await;

    // The snapshot is in etcd's format, so it serves as the input of the other direction too.
    let [save] = &commands_in(&to_etcd, "etcdctl", &placeholders)[..] else { panic!("{to_etcd}") };
    let url = fleet.client_url(0);
    eventually("a snapshot", TIMEOUT, async || try_run(Command::new(reference().etcdctl).env("ETCDCTL_ENDPOINTS", &url).args(save))).await;
    fleet.kill(&[0]);
    run_remedy(&fleet, 0, &from_etcd, &placeholders).await;
    fleet.start(&[0]);
    assert_serves_key(&fleet, 0).await;
    until_problems(&fleet, 0, &[]).await;
}
