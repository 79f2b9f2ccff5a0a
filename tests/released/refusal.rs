//! Peers whose release is too old for a rolling upgrade. The last release stands in for it, with another version in its binary.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use harness::{Clients, pb, until, until_logged};
use quorate::Error;
use quorate::embed::{EmbedConfig, Node};

use crate::member::{Fleet, Member, current, released, start_member};

/// A copy of the last release's binary that calls itself 0.1.7.
fn too_old(dir: &Path) -> PathBuf {
    let program = dir.join("too-old");
    // Another process writes the file: a child of a concurrent test could inherit our handle, and the file would be busy.
    let script = r#"LC_ALL=C sed 's/0\.1\.8/0.1.7/g' "$0" >"$1" && chmod +x "$1""#;
    assert!(Command::new("sh").args(["-c", script]).args([released(), program.clone()]).status().unwrap().success());
    program
}

fn copy(from: &Path, to: &Path) {
    assert!(Command::new("cp").arg("-a").args([from, to]).status().unwrap().success());
}

/// The output of an operator's command.
fn run(program: &Path, fleet: &Fleet<'_>, args: &[&str]) -> String {
    let output = Command::new(program).env_clear().envs(fleet.variables(0)).args(args).output().unwrap();
    String::from_utf8([output.stdout, output.stderr].concat()).unwrap()
}

/// Writes the key `new`, and returns the revision.
async fn put_new(member: &mut Member) -> i64 {
    let put = pb::PutRequest { key: "new".into(), ..Default::default() };
    member.ready().await.kv.put(put).await.unwrap().into_inner().header.unwrap().revision
}

fn get_new() -> pb::RangeRequest {
    pb::RangeRequest { key: "new".into(), ..Default::default() }
}

async fn assert_has_new(member: &mut Member, revision: i64) {
    let found = member.ready().await.kv.range(get_new()).await.unwrap().into_inner().kvs;
    assert_eq!(found.iter().map(|kv| pb::kv(kv).mod_revision).collect::<Vec<_>>(), [revision]);
}

/// Leaves the member at an address enough time for an election, and then expects a read to fail.
async fn assert_does_not_serve(subnet: &str, at: usize) {
    tokio::time::sleep(Duration::from_secs(5)).await;
    Clients::lazy(&format!("http://{subnet}.{}:2379", at + 1), Duration::from_secs(1)).kv.range(get_new()).await.unwrap_err();
}

/// The reason for which `Node::start` gives up on a directory.
async fn reason_for_timeout(fleet: &Fleet<'_>, at: usize) -> String {
    let variables = fleet.variables(at).into_iter().chain([("KV_START_TIMEOUT", "3s".into())]);
    match Node::start(EmbedConfig::from_vars(variables.map(|(name, value)| (name.into(), value))).unwrap()).await {
        Err(Error::NoCluster(reason)) => reason,
        other => panic!("{:?}", other.map(drop)),
    }
}

/// Starts three servers of the old release, loses two, and recovers the first. Returns it, with the revision of a later write.
async fn recover_first(old: &Path, fleet: &Fleet<'_>) -> (Member, i64) {
    let mut nodes: Vec<Member> = (0..3).map(|at| fleet.start(old, at, &[])).collect();
    for node in &mut nodes {
        node.ready().await;
    }
    let mut first = nodes.into_iter().next().unwrap();
    let is_recovered = async || run(old, fleet, &["node", "recover", "--yes"]).contains("recovered: the cluster accepts writes");
    until("the survivor is recovered", is_recovered).await;
    let revision = put_new(&mut first).await;
    (first, revision)
}

/// Starts a sole server of the old release, and returns it once its backups have a write, with that write's revision.
async fn start_with_backups(old: &Path, fleet: &Fleet<'_>, store: &Path) -> (Member, i64) {
    fs::create_dir(store).unwrap();
    let mut server = fleet.start(old, 0, &backups_in(store));
    let revision = put_new(&mut server).await;
    let is_saved = format!("reaches revision {revision}");
    until("the write is saved", async || run(old, fleet, &["backup", "check", store.to_str().unwrap()]).contains(&is_saved)).await;
    (server, revision)
}

fn backups_in(store: &Path) -> [(&'static str, String); 2] {
    [("KV_BACKUP_STORE", store.display().to_string()), ("KV_BACKUP_CONTINUOUS", "500ms".into())]
}

#[tokio::test]
#[ignore = "needs the released binary: set QUORATE_RELEASED_BIN"]
async fn majority_serves_and_names_the_forgotten_server() {
    let dir = tempfile::tempdir().unwrap();
    let (old, fleet) = (too_old(dir.path()), Fleet { dir: dir.path(), subnet: "127.83.41", servers: 3 });
    let mut nodes: Vec<Member> = (0..3).map(|at| fleet.start(&old, at, &[])).collect();
    for node in &mut nodes {
        node.ready().await;
    }
    for node in nodes.drain(..2) {
        node.stop().await;
    }
    nodes.extend([0, 1].map(|at| fleet.start(&current(), at, &[])));
    for node in &mut nodes[1..] {
        node.ready().await;
    }

    let run = |args: &[&str]| run(&current(), &fleet, args);
    until("the list has the old version", async || run(&["node", "list"]).contains("0.1.7")).await;
    let refusal = "server node-2 runs quorate 0.1.7, which is too old";
    until("the wait names the refusal", async || run(&["node", "wait", "--timeout=1s"]).contains(refusal)).await;
}

#[tokio::test]
#[ignore = "needs the released binary: set QUORATE_RELEASED_BIN"]
async fn upgraded_copy_yields_to_its_running_original() {
    let dir = tempfile::tempdir().unwrap();
    let (old, fleet) = (too_old(dir.path()), Fleet { dir: dir.path(), subnet: "127.83.42", servers: 1 });
    let mut original = fleet.start(&old, 0, &[]);
    original.ready().await;
    original.stop().await;
    copy(&fleet.data_dir(0), &fleet.data_dir(1));
    let mut original = fleet.start(&old, 0, &[]);
    original.ready().await;

    let _copy = fleet.start(&current(), 1, &[]);
    let log = || fs::read_to_string(fleet.log(1)).unwrap();
    until_logged("so its directory was copied", log).await;
    until_logged("runs quorate 0.1.7, which is too old", log).await;

    // Without a twin, the same start is an ordinary upgrade.
    original.stop().await;
    fleet.start(&current(), 0, &[]).ready().await;
}

#[tokio::test]
#[ignore = "needs the released binary: set QUORATE_RELEASED_BIN"]
async fn rolled_back_sole_server_does_not_serve_beside_its_grown_cluster() {
    let dir = tempfile::tempdir().unwrap();
    let (old, fleet) = (too_old(dir.path()), Fleet { dir: dir.path(), subnet: "127.83.43", servers: 3 });
    let start = |program: &Path, at: usize| fleet.start(program, at, &[("KV_SERVERS", "1".into())]);
    let mut nodes: Vec<Member> = (0..3).map(|at| start(&old, at)).collect();
    let nodes_with = |role: &str| -> Vec<usize> {
        let list = run(&old, &fleet, &["node", "list"]);
        (0..3).filter(|at| list.lines().any(|line| line.starts_with(&format!("node-{at}")) && line.contains(role))).collect()
    };
    until("one server has two clients", async || nodes_with("client").len() == 2).await;
    let clients = nodes_with("client");
    let sole = 3 - clients[0] - clients[1];
    let snapshot = dir.path().join("snapshot");

    // Old clients are no obstacle.
    nodes.remove(sole).stop().await;
    copy(&fleet.data_dir(sole), &snapshot);
    let mut server = start(&current(), sole);
    server.ready().await;
    server.stop().await;

    let mut server = start(&old, sole);
    server.ready().await;
    let addresses = [clients[0], clients[1]].map(|at| format!("{}.{}:2380", fleet.subnet, at + 1));
    until("the cluster has grown", async || {
        run(&old, &fleet, &["node", "grow", &addresses[0], &addresses[1]]);
        nodes_with("client").is_empty()
    })
    .await;
    run(&old, &fleet, &["node", "wait", "--timeout=1m"]);

    server.stop().await;
    fs::remove_dir_all(fleet.data_dir(sole)).unwrap();
    fs::rename(&snapshot, fleet.data_dir(sole)).unwrap();
    let _server = start(&current(), sole);
    until_logged("waits until the peer with newer data is upgraded", || fs::read_to_string(fleet.log(sole)).unwrap()).await;
    assert_does_not_serve(fleet.subnet, sole).await;
}

#[tokio::test]
#[ignore = "needs the released binary: set QUORATE_RELEASED_BIN"]
async fn replaced_server_does_not_serve_beside_its_successor() {
    let dir = tempfile::tempdir().unwrap();
    let (old, fleet) = (too_old(dir.path()), Fleet { dir: dir.path(), subnet: "127.83.44", servers: 3 });
    let (successor, revision) = recover_first(&old, &fleet).await;
    let mut nodes = vec![successor];

    let reason = reason_for_timeout(&fleet, 1).await;
    assert!(reason.contains("newer data is upgraded: node node-0"), "{reason}");
    for at in 1..3 {
        nodes.push(fleet.start(&current(), at, &[]));
        until_logged("newer data is upgraded: node node-0", || fs::read_to_string(fleet.log(at)).unwrap()).await;
    }

    // The wait outlasts the successor's restart.
    nodes.remove(0).stop().await;
    assert_does_not_serve(fleet.subnet, 1).await;

    nodes.push(fleet.start(&current(), 0, &[]));
    run(&current(), &fleet, &["node", "wait", "--timeout=1m"]);
    for node in &mut nodes {
        assert_has_new(node, revision).await;
    }
}

#[tokio::test]
#[ignore = "needs the released binary: set QUORATE_RELEASED_BIN"]
async fn replaced_auto_members_do_not_serve_beside_their_successor() {
    let dir = tempfile::tempdir().unwrap();
    let (old, subnet) = (too_old(dir.path()), "127.83.45");
    let start = |program: &Path, at, flags: &[&str]| {
        start_member(program, dir.path(), subnet, at, &[&["--initial-cluster-state=auto"], flags].concat())
    };
    let mut members: Vec<Member> = (0..3).map(|at| start(&old, at, &[])).collect();
    for member in &mut members {
        member.ready().await;
    }
    members.truncate(1);
    let list = |count: usize| (0..count).map(|at| format!("m{at}=http://{subnet}.{}:2380", at + 1)).collect::<Vec<_>>().join(",");
    let recover = || Command::new(&old).env_clear().args(["cluster", "recover", "--yes", "--initial-cluster", &list(3)]).output().unwrap();
    until("the survivor is recovered", async || String::from_utf8(recover().stdout).unwrap().contains("recovered")).await;
    let revision = put_new(&mut members[0]).await;

    // With a list of only itself, the successor calls nobody, so the returning members have to find it.
    members.remove(0).stop().await;
    let mut successor = start(&old, 0, &["--initial-cluster", &list(1)]);
    successor.ready().await;
    members.extend([1, 2].map(|at| start(&current(), at, &[])));
    for at in 1..3 {
        let log = || fs::read_to_string(dir.path().join(format!("m{at}.log"))).unwrap();
        until_logged("another cluster has replaced its cluster", log).await;
        until_logged("runs quorate 0.1.7, which is too old", log).await;
    }
    successor.stop().await;
    assert_does_not_serve(subnet, 1).await;

    members.push(start(&current(), 0, &[]));
    for member in &mut members {
        assert_has_new(member, revision).await;
    }
}

#[tokio::test]
#[ignore = "needs the released binary: set QUORATE_RELEASED_BIN"]
async fn auto_majority_serves_beside_the_forgotten_member() {
    let dir = tempfile::tempdir().unwrap();
    let old = too_old(dir.path());
    let start = |program: &Path, at| start_member(program, dir.path(), "127.83.46", at, &["--initial-cluster-state=auto"]);
    let mut members: Vec<Member> = (0..3).map(|at| start(&old, at)).collect();
    for member in &mut members {
        member.ready().await;
    }
    let revision = put_new(&mut members[0]).await;
    for member in members.drain(..2) {
        member.stop().await;
    }
    for member in &mut [0, 1].map(|at| start(&current(), at)) {
        assert_has_new(member, revision).await;
    }
}

#[tokio::test]
#[ignore = "needs the released binary: set QUORATE_RELEASED_BIN"]
async fn staging_copy_at_a_listed_address_holds_nobody_back() {
    let dir = tempfile::tempdir().unwrap();
    let (old, fleet) = (too_old(dir.path()), Fleet { dir: dir.path(), subnet: "127.83.47", servers: 1 });
    let (store, copied) = (dir.path().join("store"), dir.path().join("copied"));
    let (server, revision) = start_with_backups(&old, &fleet, &store).await;
    server.stop().await;
    copy(&store, &copied);

    let settings = [("JOIN", format!("{}.2:2380", fleet.subnet)), ("KV_RESTORE", "auto".into())];
    let mut staging = fleet.start(&old, 1, &[backups_in(&copied), settings].concat());
    put_new(&mut staging).await;

    let mut server = Fleet { servers: 2, ..fleet }.start(&current(), 0, &[&backups_in(&store)[..], &[("KV_SERVERS", "1".into())]].concat());
    assert_has_new(&mut server, revision).await;
}

#[tokio::test]
#[ignore = "needs the released binary: set QUORATE_RELEASED_BIN"]
async fn restored_server_waits_until_the_old_one_has_stopped() {
    let dir = tempfile::tempdir().unwrap();
    let (old, fleet) = (too_old(dir.path()), Fleet { dir: dir.path(), subnet: "127.83.48", servers: 1 });
    let store = dir.path().join("store");
    let (server, _) = start_with_backups(&old, &fleet, &store).await;
    let fleet = Fleet { servers: 3, ..fleet };
    let mut restore = Command::new(current());
    restore.env_clear().envs(fleet.variables(1)).arg("restore").arg(&store).args(["--latest", "--node", "--rejoin"]);
    assert!(restore.output().unwrap().status.success());

    let reason = reason_for_timeout(&fleet, 1).await;
    assert!(reason.contains("the former one may still run: node node-0"), "{reason}");
    server.stop().await;
    assert_eq!(fleet.start(&current(), 1, &[]).ready().await.kv.range(get_new()).await.unwrap().into_inner().count, 1);
}

#[tokio::test]
#[ignore = "needs the released binary: set QUORATE_RELEASED_BIN"]
async fn upgraded_client_of_the_successor_does_not_end_the_wait() {
    let dir = tempfile::tempdir().unwrap();
    let (old, fleet) = (too_old(dir.path()), Fleet { dir: dir.path(), subnet: "127.83.49", servers: 3 });
    let _successor = recover_first(&old, &fleet).await;
    fs::remove_dir_all(fleet.data_dir(2)).unwrap();
    let start_client = |program: &Path| fleet.start(program, 2, &[("KV_ELIGIBLE", "false".into())]);
    let log = || fs::read_to_string(fleet.log(2)).unwrap();
    fs::remove_file(fleet.log(2)).unwrap();
    let client = start_client(&old);
    until_logged("read-write", log).await;
    client.stop().await;
    let _client = start_client(&current());
    until_logged("runs quorate 0.1.7, which is too old", log).await;

    let reason = reason_for_timeout(&fleet, 1).await;
    assert!(reason.contains("newer data is upgraded: node node-0"), "{reason}");
}

#[tokio::test]
#[ignore = "needs the released binary: set QUORATE_RELEASED_BIN"]
async fn wait_ends_when_the_old_node_no_longer_claims_the_cluster() {
    let dir = tempfile::tempdir().unwrap();
    let (old, fleet) = (too_old(dir.path()), Fleet { dir: dir.path(), subnet: "127.83.50", servers: 3 });
    let (successor, _) = recover_first(&old, &fleet).await;
    let mut nodes = [1, 2].map(|at| fleet.start(&current(), at, &[]));
    for at in 1..3 {
        until_logged("newer data is upgraded: node node-0", || fs::read_to_string(fleet.log(at)).unwrap()).await;
    }

    // The machine is put to another use.
    successor.stop().await;
    fs::remove_dir_all(fleet.data_dir(0)).unwrap();
    let _stranger = Fleet { servers: 1, ..fleet }.start(&old, 0, &[]);
    for node in &mut nodes {
        node.ready().await;
    }
}

#[tokio::test]
#[ignore = "needs the released binary: set QUORATE_RELEASED_BIN"]
async fn side_that_an_operator_has_given_up_holds_nobody_back() {
    let dir = tempfile::tempdir().unwrap();
    let (old, fleet) = (too_old(dir.path()), Fleet { dir: dir.path(), subnet: "127.83.51", servers: 3 });
    recover_first(&old, &fleet).await.0.stop().await;
    let given_up = dir.path().join("given-up");
    copy(&fleet.data_dir(0), &given_up);

    let mut nodes = Vec::from([1, 2].map(|at| fleet.start(&old, at, &[])));
    put_new(&mut nodes[0]).await;
    nodes.push(fleet.start(&old, 0, &[]));
    let is_kept = async || {
        run(&old, &fleet, &["node", "recover", "--keep", "node-1", "--yes"]);
        fs::read_dir(fleet.data_dir(0)).unwrap().any(|entry| entry.unwrap().file_name().to_string_lossy().starts_with("given-up-"))
    };
    until("the former cluster is chosen", is_kept).await;
    run(&old, &fleet, &["node", "wait", "--timeout=1m"]);
    let revision = put_new(&mut nodes[0]).await;
    drop(nodes);

    fs::remove_dir_all(fleet.data_dir(0)).unwrap();
    fs::rename(&given_up, fleet.data_dir(0)).unwrap();
    let mut loser = fleet.start(&old, 0, &[]);
    loser.ready().await;
    for node in &mut [1, 2].map(|at| fleet.start(&current(), at, &[])) {
        assert_has_new(node, revision).await;
    }
}
