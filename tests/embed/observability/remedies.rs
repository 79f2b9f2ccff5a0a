//! Runs the commands that the remedies print. Only the words in capitals are replaced.

use std::process::Command;

use harness::nodes::start;
use harness::raw::http_get;
use harness::{Client, Cluster, Fleet, Kind, Member, TIMEOUT, binary, eventually, reference, run, try_run, until, until_some};
use quorate::embed::Backend;
use quorate::proto::etcdserverpb::alarm_request::AlarmAction;
use quorate::proto::etcdserverpb::{AlarmRequest, AlarmType};
use serde_json::Value;

use super::{column, commands, configs, fleet, page_of, quorate, until_status};

/// Runs the remedy's etcdctl commands in their order. Each is retried, because a cluster refuses changes just after an election.
async fn run_etcdctl(status: &Value) {
    let commands = commands(status, "etcdctl", &[]);
    assert!(!commands.is_empty(), "{status:#}");
    for args in commands {
        eventually(&args.join(" "), TIMEOUT, async || try_run(Command::new(reference().etcdctl).args(&args))).await;
    }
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
    std::fs::rename(trio[1].data_dir().join("member/state"), trio.path("state")).unwrap();
    trio[1].spawn();
    until("the member runs", async || http_get(&trio[1].url(), "/version").is_ok()).await;
    run_etcdctl(&status).await;
    until_status(&at, &[], |_| true).await;
    assert_has_key(trio[1].client()).await;

    trio[2].kill();
    run_etcdctl(&until_status(&at, &["server-away"], |_| true).await).await;
    until_status(&at, &[], |_| true).await;

    trio[1].kill();
    let status = until_status(&at, &["no-quorum"], |_| true).await;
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

/// Runs the commands of a remedy with the variables of a stopped node, and starts that node.
async fn restore(fleet: &mut Fleet, node: usize, status: &Value, file: &str) {
    let dir = fleet.dir(node);
    for args in commands(status, "quorate", &[("DIR", dir.to_str().unwrap()), ("FILE", file)]) {
        run(fleet.node_command(node).args(args));
    }
    fleet.start(&[node]);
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
    let [replace] = &commands(&status, "quorate", &[("CLIENT_HOST", &fleet.address(3).to_string())])[..] else { panic!("{status:#}") };
    eventually("the replacement", TIMEOUT, async || try_run(fleet.node_command(0).args(replace))).await;
    until_problems(&fleet, 0, &[]).await;

    fleet.kill(&[1, 3]);
    let status = until_problems(&fleet, 0, &["no-quorum"]).await;
    fleet.kill(&[0]);
    let dir = tempfile::tempdir().unwrap();
    restore(&mut fleet, 0, &status, dir.path().join("saved").to_str().unwrap()).await;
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
    restore(&mut fleet, 0, &status, backup.to_str().unwrap()).await;
    until_problems(&fleet, 1, &[]).await;
}
