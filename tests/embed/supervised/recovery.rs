//! `quorate node recover`: each kind of source, operators who work at once or are interrupted, and servers that return.

use std::io::{BufRead, BufReader, Write};
use std::path::{Path, PathBuf};
use std::process::{Child, Stdio};

use harness::nodes::{get, put};
use harness::{Fleet, eventually, run, until_logged};
use quorate::Client;

use crate::supervised::fleet::{Observer, command, fleet, healths, summary, until_health, until_role, until_settled, until_writable};
use crate::supervised::loopback::TIMEOUT;
use crate::supervised::tls::credentials;

const RECOVER: [&str; 2] = ["recover", "--yes"];

/// Starts the command on a node's machine, and waits until it has shown its plan.
fn plan_recovery(fleet: &Fleet, node: usize) -> Child {
    spawn_recovery(fleet, Some(node), "The cluster has no quorum.\n")
}

/// Starts the command on a node's machine, or else on the operator's, and waits for its first line.
fn spawn_recovery(fleet: &Fleet, node: Option<usize>, expected_first_line: &str) -> Child {
    let mut command = fleet.node_command(node.unwrap_or(0));
    command.args(["node", "recover"]).stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let spawn = move || command.spawn().unwrap();
    let mut child = match node {
        Some(node) => fleet.beside(node, spawn),
        None => fleet.as_operator(spawn),
    };

    let mut first_line = String::new();
    BufReader::new(child.stdout.as_mut().unwrap()).read_line(&mut first_line).unwrap();
    assert_eq!(first_line, expected_first_line);
    child
}

fn confirm(command: &mut Child) {
    command.stdin.take().unwrap().write_all(b"yes\n").unwrap();
}

pub async fn until_read_only(fleet: &Fleet, nodes: &[usize]) {
    until_health(fleet, nodes, "read-only", |all| all.iter().all(|health| health["access"] == "read-only")).await;
}

/// Reads the key from a server, with the credentials in `dir`.
fn read_as_operator(fleet: &Fleet, server: usize, dir: &Path) -> Result<bool, String> {
    let url = fleet.client_url(server).replace("http:", "https:");
    let options = credentials(dir);
    fleet.as_operator(move || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let read = runtime.block_on(async { Client::remote(vec![url.parse().unwrap()], options)?.key("key").get().await });
        read.map(|found| found.is_some()).map_err(|err| err.to_string())
    })
}

pub fn has_copy(fleet: &Fleet, node: usize, prefix: &str) -> bool {
    let mut entries = std::fs::read_dir(fleet.dir(node)).unwrap().map(Result::unwrap);
    entries.any(|entry| entry.file_name().to_string_lossy().starts_with(prefix) && entry.path().join("server/member").is_dir())
}

/// Waits until the store has a backup above this revision.
pub async fn until_backed_up_after(store: &Path, revision: i64) {
    let find = async || {
        quorate::backup::Listing::read(&quorate::backup::BackupConfig::new(store))
            .unwrap()
            .backups
            .into_iter()
            .find(|backup| backup.revision > revision)
            .ok_or("none")
    };
    eventually("a backup of the new cluster", TIMEOUT, find).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root"]
async fn two_operators_recover_one_cluster_and_the_old_majority_joins_it() {
    let mut fleet = fleet(5, 3);
    let survivors = [2, 3, 4];
    fleet.start(&fleet.all());
    until_settled(&fleet, &fleet.all()).await;
    let lost = until_writable(&fleet, &fleet.all()).await;
    let observer = Observer::join(&fleet);
    put(observer.node.client(), "key", "value").await;
    let dir = tempfile::tempdir().unwrap();
    command(&fleet, &["credentials", dir.path().to_str().unwrap(), "--name", "before"]).await;
    // A linearizable read proves that the survivor has the write.
    assert!(eventually("a read", TIMEOUT, async || read_as_operator(&fleet, 2, dir.path())).await);

    let refused = fleet.command(&RECOVER).unwrap_err();
    assert!(refused.contains("a majority of the servers answers"), "{refused}");

    fleet.kill(&[0, 1]);
    until_read_only(&fleet, &survivors).await;
    let unconfirmed = fleet.command(&["recover"]).unwrap_err();
    assert!(unconfirmed.contains("nothing was changed"), "{unconfirmed}");
    assert_eq!(fleet.health(2).await["cluster"], lost);

    let mut operators = [3, 4].map(|node| plan_recovery(&fleet, node));
    operators.iter_mut().for_each(confirm);
    for operator in operators {
        let output = operator.wait_with_output().unwrap();
        assert!(output.status.success(), "{output:?}");
        assert!(String::from_utf8_lossy(&output.stdout).contains("has 3 servers"), "{output:?}");
    }
    until_role(&fleet, &survivors, "server").await;
    let recovered = until_writable(&fleet, &survivors).await;
    assert_ne!(recovered, lost);
    assert!(has_copy(&fleet, 2, "old-"));

    // The host of a client keeps its handle, and operators keep their credentials.
    assert_eq!(get(observer.node.client(), "key").await.as_deref(), Some("value"));
    assert!(observer.node.client().revision() > 1_000_000_000);
    assert_eq!(read_as_operator(&fleet, 3, dir.path()), Ok(true));
    assert!(command(&fleet, &["credentials", "--list"]).await.contains("before"));

    let elections = |fleet: &Fleet| [0, 1].map(|node| fleet.log(node).matches("standing for election").count());
    let elections_before = elections(&fleet);
    fleet.start(&[0, 1]);
    until_role(&fleet, &[0, 1], "client").await;
    assert_eq!(until_writable(&fleet, &fleet.all()).await, recovered);
    assert_eq!(elections(&fleet), elections_before, "the old majority has held an election");
    assert!(has_copy(&fleet, 0, "removed-"));
}

/// Two nodes are too few to add servers, so the recovery is complete before they have probed the new cluster often enough.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root"]
async fn recovery_returns_only_when_all_nodes_can_write() {
    let mut fleet = fleet(4, 3);
    let survivors = [2, 3];
    fleet.start(&fleet.all());
    until_settled(&fleet, &fleet.all()).await;
    fleet.kill(&[0, 1]);
    until_read_only(&fleet, &survivors).await;

    command(&fleet, &RECOVER).await;
    let after = healths(&fleet, &survivors).await;
    let is_writable = after.iter().all(|health| health["access"] == "read-write" || health["access"] == "degraded");
    assert!(is_writable, "{}", summary(&after));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root"]
async fn repeated_recovery_waits_for_nodes_between_two_clusters() {
    let mut fleet = fleet(3, 3);
    let returning = [0, 1];
    fleet.start(&fleet.all());
    until_settled(&fleet, &fleet.all()).await;
    fleet.wipe(&returning);
    until_read_only(&fleet, &[2]).await;
    command(&fleet, &RECOVER).await;

    // Like nodes that have just left the old cluster, they have no cluster when the second command surveys them.
    fleet.cut(&returning, &[2]);
    fleet.start(&returning);
    for node in returning {
        until_health(&fleet, &[node], "bootstrapping", |all| all[0]["bootstrap"].is_string()).await;
    }
    let repeated = spawn_recovery(&fleet, None, "A recovery has already begun; waiting for it to complete.\n");
    fleet.heal();

    let output = repeated.wait_with_output().unwrap();
    assert!(String::from_utf8_lossy(&output.stdout).contains("has 3 servers"), "{output:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root"]
async fn interrupted_recovery_from_data_set_aside_grows_as_nodes_return() {
    let mut fleet = fleet(4, 3);
    fleet.start(&fleet.all());
    until_settled(&fleet, &fleet.all()).await;
    let observer = Observer::join(&fleet);
    put(observer.node.client(), "key", "value").await;
    command(&fleet, &["drain", "n0"]).await;
    until_role(&fleet, &[0], "client").await;
    fleet.restart(0).await;
    until_settled(&fleet, &fleet.all()).await;

    fleet.kill(&[1, 2, 3]);
    until_read_only(&fleet, &[0]).await;
    let mut interrupted = plan_recovery(&fleet, 0);
    confirm(&mut interrupted);
    until_logged("an operator has ordered a recovery", || fleet.log(0)).await;
    interrupted.kill().unwrap();
    interrupted.wait().unwrap();

    let output = command(&fleet, &RECOVER).await;
    assert!(output.contains("already begun"), "{output}");
    assert!(output.contains("1 of 3 servers"), "{output}");
    assert_eq!(fleet.log(0).matches("an operator has ordered a recovery").count(), 1);
    assert_eq!(get(observer.node.client(), "key").await.as_deref(), Some("value"));

    // The promotions do not wait for `KV_REPLACE_AFTER`.
    fleet.start(&[1, 2]);
    until_settled(&fleet, &[0, 1, 2]).await;
    let refused = fleet.command(&RECOVER).unwrap_err();
    assert!(refused.contains("nothing to recover"), "{refused}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root"]
async fn wiped_servers_are_recovered_from_the_newest_intact_backup() {
    let store = tempfile::tempdir().unwrap();
    let mut fleet = fleet(4, 3);
    fleet.set_all("KV_BACKUP_STORE", store.path().to_str().unwrap());
    fleet.set_all("KV_BACKUP_CONTINUOUS", "0s");
    fleet.start(&fleet.all());
    until_settled(&fleet, &fleet.all()).await;
    let observer = Observer::join(&fleet);
    let mut backups = Vec::new();
    for value in ["first", "second", "third"] {
        put(observer.node.client(), "key", value).await;
        let mut save = fleet.node_command(3);
        save.args(["backup", "save"]).arg(store.path());
        backups.push(PathBuf::from(fleet.beside(3, move || run(&mut save)).trim()));
    }
    let mut newest = std::fs::read(&backups[2]).unwrap();
    *newest.last_mut().unwrap() ^= 1;
    std::fs::write(&backups[2], newest).unwrap();

    // The surviving clients keep the empty nodes from bootstrapping a cluster of their own.
    let servers = [0, 1, 2];
    fleet.wipe(&servers);
    fleet.start(&servers);
    until_health(&fleet, &servers, "clients", |all| all.iter().all(|health| health["role"] == "client")).await;

    let failed = fleet.command(&RECOVER).unwrap_err();
    assert!(failed.contains("is damaged"), "{failed}");
    let output = fleet.command(&RECOVER).unwrap();
    assert!(output.contains(backups[1].file_name().unwrap().to_str().unwrap()), "{output}");
    assert!(output.contains("lacks the key of the CA"), "{output}");
    assert!(output.contains("has 3 servers"), "{output}");
    until_settled(&fleet, &fleet.all()).await;
    assert_eq!(get(observer.node.client(), "key").await.as_deref(), Some("second"));
    until_backed_up_after(store.path(), 1_000_000_000).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root"]
async fn recovery_that_never_served_yields_to_the_old_cluster() {
    let mut fleet = fleet(3, 3);
    fleet.start(&fleet.all());
    until_settled(&fleet, &fleet.all()).await;
    let cluster = until_writable(&fleet, &fleet.all()).await;

    // The new server listens for other nodes for three seconds before it starts.
    fleet.kill(&[0, 1]);
    until_read_only(&fleet, &[2]).await;
    let mut interrupted = plan_recovery(&fleet, 2);
    confirm(&mut interrupted);
    until_logged("this node has recovered the cluster", || fleet.log(2)).await;
    fleet.kill(&[2]);
    interrupted.kill().unwrap();
    interrupted.wait().unwrap();

    fleet.start(&[0, 1]);
    until_writable(&fleet, &[0, 1]).await;
    let observer = Observer::join(&fleet);
    put(observer.node.client(), "key", "later").await;
    fleet.start(&[2]);
    until_settled(&fleet, &fleet.all()).await;
    assert_eq!(until_writable(&fleet, &fleet.all()).await, cluster);
    assert_eq!(get(observer.node.client(), "key").await.as_deref(), Some("later"));
}
