//! Nodes beside a release that is too old for a rolling upgrade. The last release stands in for it, with another version in its binary.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use harness::{Clients, pb, until, until_logged};

use crate::member::{Fleet, Member, current, released};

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
    until_logged("waits until the node with newer data is upgraded", || fs::read_to_string(fleet.log(sole)).unwrap()).await;
}

#[tokio::test]
#[ignore = "needs the released binary: set QUORATE_RELEASED_BIN"]
async fn replaced_server_does_not_serve_beside_its_successor() {
    let dir = tempfile::tempdir().unwrap();
    let (old, fleet) = (too_old(dir.path()), Fleet { dir: dir.path(), subnet: "127.83.44", servers: 3 });
    let mut nodes: Vec<Member> = (0..3).map(|at| fleet.start(&old, at, &[])).collect();
    for node in &mut nodes {
        node.ready().await;
    }
    nodes.truncate(1);
    let is_recovered = async || run(&old, &fleet, &["node", "recover", "--yes"]).contains("recovered: the cluster accepts writes");
    until("the survivor is recovered", is_recovered).await;
    let put = pb::PutRequest { key: "new".into(), ..Default::default() };
    let revision = nodes[0].ready().await.kv.put(put).await.unwrap().into_inner().header.unwrap().revision;

    for at in 1..3 {
        nodes.push(fleet.start(&current(), at, &[]));
        until_logged("newer data is upgraded: node node-0", || fs::read_to_string(fleet.log(at)).unwrap()).await;
    }

    // The former majority has enough time for an election while the successor is down.
    nodes.remove(0).stop().await;
    tokio::time::sleep(Duration::from_secs(5)).await;
    let get = || pb::RangeRequest { key: "new".into(), ..Default::default() };
    Clients::lazy(&format!("http://{}.2:2379", fleet.subnet), Duration::from_secs(1)).kv.range(get()).await.unwrap_err();

    nodes.push(fleet.start(&current(), 0, &[]));
    run(&current(), &fleet, &["node", "wait", "--timeout=1m"]);
    for node in &mut nodes {
        let found = node.ready().await.kv.range(get()).await.unwrap().into_inner().kvs;
        assert_eq!(found.iter().map(|kv| pb::kv(kv).mod_revision).collect::<Vec<_>>(), [revision]);
    }
}
