//! Membership changes in embedded mode: growing from one server to three, replacing a dead server, removing a server, and changing
//! addresses.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use harness::load::Load;
use harness::nodes::{get, places, put, start, start_all, start_replaced, stop_all, until_access, until_refused, until_removed};
use harness::ports::free_port;
use harness::{TIMEOUT, until};
use quorate::Error;
use quorate::embed::admin::Admin;
use quorate::embed::{Access, Backend, EmbedConfig, Node, Role, Servers};

use crate::common::{named_config, start_process};

fn config(dir: &Path, name: &str, join: &[String]) -> EmbedConfig {
    named_config(dir, name, places(1)[0], join.to_vec())
}

fn at(config: &EmbedConfig) -> String {
    format!("{}:{}", config.advertise_ip.unwrap(), config.peer_port)
}

/// Configures a cluster with `servers` servers, which bootstrap it, and `clients` clients. The nodes are `n0`, `n1` and so on, servers
/// first.
fn configs(dir: &Path, servers: usize, clients: usize) -> Vec<EmbedConfig> {
    let mut configs: Vec<EmbedConfig> = (0..servers + clients).map(|n| config(dir, &format!("n{n}"), &[])).collect();
    let join: Vec<String> = configs[..servers].iter().map(at).collect();
    for config in &mut configs {
        config.join.clone_from(&join);
    }
    configs
}

/// Starts a node that bootstraps a cluster of its own.
async fn start_foreign(dir: &Path) -> (EmbedConfig, Node) {
    let mut config = config(dir, "foreign", &[]);
    (config.join, config.servers) = (vec![at(&config)], Servers::One);
    let node = start(&config).await.unwrap();
    (config, node)
}

/// Stops a node in whatever state it is, and starts it again.
async fn restart(nodes: &mut Vec<Node>, at: usize, config: &EmbedConfig) {
    let _ = nodes.remove(at).shutdown().await;
    nodes.insert(at, start(config).await.unwrap());
}

async fn until_promoted(node: &Node, wanted: bool) {
    let mut promoted = node.promoted();
    tokio::time::timeout(TIMEOUT, promoted.wait_for(|promoted| *promoted == wanted)).await.unwrap().unwrap();
    assert_eq!((node.role(), node.health_json()["promoted"].as_bool()), (Role::Client, Some(wanted)));
}

/// The names of the voting servers, according to this server.
fn voters(node: &Node) -> BTreeSet<String> {
    let members = node.local().unwrap().last_members();
    members.into_iter().filter(|member| !member.is_learner).map(|member| member.name).collect()
}

async fn until_voters(node: &Node, names: &[&str]) {
    let wanted: BTreeSet<String> = names.iter().map(|name| (*name).to_owned()).collect();
    until(&format!("{names:?} vote"), async || voters(node) == wanted).await;
}

/// Waits until this node knows exactly these servers' client URLs.
async fn until_endpoints(node: &Node, configs: &[&EmbedConfig]) {
    let wanted: BTreeSet<String> =
        configs.iter().map(|config| format!("http://{}:{}", config.advertise_ip.unwrap(), config.client_port)).collect();
    let endpoints = node.endpoints();
    until(&format!("{node:?} knows {wanted:?}"), async || endpoints.borrow().iter().cloned().collect::<BTreeSet<_>>() == wanted).await;
}

/// Retries a request until it succeeds. Refusals may be temporary, for example until a server is detected as dead, or as alive again.
async fn until_accepted(request: impl AsyncFn() -> Result<(), Error>) {
    let (began, mut unknown) = (Instant::now(), false);
    loop {
        match request().await {
            Ok(()) => return,
            // An earlier attempt succeeded, and its response was lost.
            Err(Error::Ineligible { reason, .. })
                if unknown && ["Busy", "NotAServer", "NotAClient", "AlreadyMember"].contains(&&*reason) =>
            {
                return;
            }
            Err(Error::Ineligible { reason, .. })
                if ["StillAlive", "QuorumAtRisk", "Unreachable", "Failed", "Busy"].contains(&&*reason) => {}
            Err(err @ Error::Ineligible { .. }) => panic!("{err}"),
            Err(err) => {
                unknown = true;
                println!("{err}");
            }
        }
        assert!(began.elapsed() < TIMEOUT, "the request did not succeed in time");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

/// Returns every membership in a server's log, each as the sizes of its voter sets.
fn memberships(config: &EmbedConfig) -> Vec<Vec<usize>> {
    let wal: PathBuf = config.data_dir.join("server/member/wal");
    let mut out = Vec::new();
    quorate::internals::print_log(&wal, 0, true, &mut out).unwrap();
    let lines = std::str::from_utf8(&out).unwrap().lines().filter_map(|line| serde_json::from_str::<serde_json::Value>(line).ok());
    let sets = lines.filter_map(|line| line["membership"]["voters"].as_array().cloned());
    sets.map(|sets| sets.iter().map(|set| set.as_array().unwrap().len()).collect()).collect()
}

/// Runs `quorate node` with this node's address. Returns whether it succeeded, and its output.
fn command(config: &EmbedConfig, args: &[&str]) -> (bool, String) {
    let mut binary = Command::new(harness::binary());
    binary.arg("node").args(args).env_clear().env("JOIN", at(config)).env("KV_TOKEN", "a secret").env("ADVERTISE_IP", "127.0.0.1");
    binary.env("KV_PLAINTEXT", "true");
    let (code, _, stderr) = harness::outcome(&mut binary);
    (code == 0, stderr)
}

/// The cluster grows under load, at the request of a client node. The new servers restart at different times, and restart again before they
/// become voters.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn single_server_grows_to_three() {
    let dir = tempfile::tempdir().unwrap();
    let configs = configs(dir.path(), 1, 3);
    let mut nodes = start_all(&configs).await;
    assert_eq!(nodes.iter().map(Node::role).collect::<Vec<_>>(), [Role::Server, Role::Client, Role::Client, Role::Client]);
    let load = Load::start(nodes[0].client(), "first", 1, Duration::from_millis(2));
    let (b, c) = (at(&configs[1]), at(&configs[2]));
    until_refused("ServerCount", async || nodes[3].grow(&[&b]).await).await;
    until_refused("SameNode", async || nodes[3].grow(&[&b, &b]).await).await;
    until_refused("NotAClient", async || nodes[3].grow(&[&b, &at(&configs[0])]).await).await;
    until_refused("Unreachable", async || nodes[3].grow(&[&b, "127.0.0.1:1"]).await).await;
    assert!(!*nodes[1].promoted().borrow());
    until_accepted(async || nodes[3].grow(&[&b, &c]).await).await;
    until_promoted(&nodes[1], true).await;
    until_promoted(&nodes[2], true).await;
    until_refused("Busy", async || nodes[0].grow(&[&b, &c]).await).await;

    // One new server starts, stops, and starts again. It does not become a voter while the other new server is missing.
    for _ in 0..2 {
        restart(&mut nodes, 1, &configs[1]).await;
        assert_eq!(nodes[1].role(), Role::Server);
        until("the first new server has the data", async || nodes[1].local().unwrap().last_status().raft_applied_index > 3).await;
        until_voters(&nodes[0], &["n0"]).await;
    }
    // The first server restarts too, which checks that the pending change is persistent.
    let load_again = Load::start(nodes[3].client(), "second", 1, Duration::from_millis(2));
    load.verify(nodes[0].client()).await;
    restart(&mut nodes, 0, &configs[0]).await;
    let d = at(&configs[3]);
    until_refused("Busy", async || nodes[3].grow(&[&c, &d]).await).await;
    // The other new server starts, and is killed as soon as it is running, whether or not it votes by then.
    nodes.remove(2).shutdown().await.unwrap();
    let process = start_process(&configs[2]);
    let has_joined = || nodes[0].local().unwrap().last_members().iter().any(|member| member.name == "n2");
    until("the second server has started", async || has_joined()).await;
    drop(process);
    nodes.insert(2, start(&configs[2]).await.unwrap());
    for node in &nodes[..3] {
        until_voters(node, &["n0", "n1", "n2"]).await;
    }
    // The membership never had exactly two voters. Read the log now, because further writes will soon purge it.
    let mut seen = Vec::new();
    until("the change is complete", async || {
        seen = memberships(&configs[0]);
        seen.last() == Some(&vec![3])
    })
    .await;
    assert!(seen.contains(&vec![1, 3]) && !seen.iter().any(|sets| sets.contains(&2)), "{seen:?}");
    for node in &nodes {
        until_endpoints(node, &[&configs[0], &configs[1], &configs[2]]).await;
        until_access(node, Access::ReadWrite).await;
    }
    // A single server is no longer a quorum, and the cluster tolerates the loss of any one server.
    let gone = nodes.remove(0);
    gone.shutdown().await.unwrap();
    put(nodes[0].client(), "after", "n0 has gone").await;
    load_again.verify(nodes[0].client()).await;
    assert_eq!(get(nodes[2].client(), "after").await.as_deref(), Some("n0 has gone"));
    // The promoted nodes remain servers after a restart.
    for at in [0, 1] {
        restart(&mut nodes, at, &configs[at + 1]).await;
        assert_eq!(nodes[at].role(), Role::Server);
    }
    until_access(&nodes[0], Access::ReadWrite).await;
    stop_all(nodes).await;
    // The node that bootstrapped the cluster alone must not bootstrap again after losing its data.
    std::fs::remove_dir_all(configs[0].data_dir.join("server")).unwrap();
    let why = start(&configs[0]).await.unwrap_err().to_string();
    assert!(why.contains("its data is gone, and the cluster has other servers"), "{why}");
}

/// A dead server is replaced, while all remaining nodes restart in between. When the dead server returns it learns that it was removed.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn dead_server_is_replaced() {
    let dir = tempfile::tempdir().unwrap();
    let configs = configs(dir.path(), 3, 1);
    let mut nodes = start_all(&configs).await;
    until_endpoints(&nodes[3], &[&configs[0], &configs[1], &configs[2]]).await;
    for node in &nodes[..3] {
        until_voters(node, &["n0", "n1", "n2"]).await;
        until_access(node, Access::ReadWrite).await;
    }
    put(nodes[3].client(), "before", "1").await;
    let new = at(&configs[3]);
    // Neither nodes of other clusters nor existing servers are eligible.
    let lonely = config(dir.path(), "lonely", &["127.0.0.1:1".to_owned(), "127.0.0.1:2".to_owned()]);
    let (foreign, foreign_node) = start_foreign(dir.path()).await;
    let refusal = async |reason: &str, server: &str, by: &str| until_refused(reason, async || nodes[3].replace(server, by).await).await;
    refusal("StillAlive", "n2", &new).await;
    refusal("NotAServer", "n7", &new).await;
    refusal("OtherCluster", "n2", &at(&foreign)).await;
    refusal("NotAClient", "n2", &at(&configs[1])).await;
    until_refused("ServerCount", async || nodes[0].grow(&[&new]).await).await;
    let at_lonely = at(&lonely);
    tokio::select! {
        started = Node::start(lonely.clone()) => panic!("{started:?}"),
        () = refusal("NoCluster", "n2", &at_lonely) => {}
    }
    foreign_node.shutdown().await.unwrap();
    assert_eq!(voters(&nodes[0]).len(), 3);

    let client = nodes.pop().unwrap();
    nodes.pop().unwrap().shutdown().await.unwrap();
    until_accepted(async || client.replace("n2", &new).await).await;
    until_promoted(&client, true).await;
    stop_all(nodes).await;
    nodes = start_all(&configs[..2]).await;
    nodes.push(client);
    restart(&mut nodes, 2, &configs[3]).await;
    for node in &nodes {
        assert_eq!(node.role(), Role::Server);
        until_voters(node, &["n0", "n1", "n3"]).await;
        until_endpoints(node, &[&configs[0], &configs[1], &configs[3]]).await;
    }
    assert_eq!(get(nodes[2].local().unwrap(), "before").await.as_deref(), Some("1"));

    // The old server learns that it was replaced, and becomes a client at its next start.
    let fresh = start_replaced(&configs[2]).await;
    assert_eq!(get(fresh.client(), "before").await.as_deref(), Some("1"));
    // It replaces a live server, because the operator explicitly requests that.
    until_accepted(async || fresh.replace_alive("n3", &at(&configs[2])).await).await;
    until_promoted(&fresh, true).await;
    fresh.shutdown().await.unwrap();
    let fresh = start(&configs[2]).await.unwrap();
    until_voters(&fresh, &["n0", "n1", "n2"]).await;
    until_removed(nodes.pop().unwrap()).await;
    until_access(&fresh, Access::ReadWrite).await;
    fresh.shutdown().await.unwrap();
    stop_all(nodes).await;
    let seen = memberships(&configs[0]);
    assert!(seen.iter().all(|sets| sets.iter().all(|set| *set == 3)) && seen.contains(&vec![3, 3]), "{seen:?}");
}

/// Two nodes are promoted, but only one starts as a server. After the timeout both are removed from the membership. Both are then clients
/// again, and can be promoted again.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn promoted_node_that_never_starts_is_removed() {
    let dir = tempfile::tempdir().unwrap();
    let mut configs = configs(dir.path(), 1, 2);
    configs[0].promote_timeout = Duration::from_secs(10);
    let mut nodes = start_all(&configs).await;
    let (b, c) = (at(&configs[1]), at(&configs[2]));
    until_accepted(async || nodes[0].grow(&[&b, &c]).await).await;
    until_promoted(&nodes[1], true).await;
    until_promoted(&nodes[2], true).await;
    restart(&mut nodes, 1, &configs[1]).await;
    // The node may have started too late, and learnt of its removal during the start.
    if nodes[1].role() == Role::Server {
        let why = tokio::time::timeout(TIMEOUT, nodes[1].stopped()).await.unwrap();
        assert!(matches!(why, Err(Error::Removed)), "{why:?}");
    }
    let members = || nodes[0].local().unwrap().last_members().len();
    until("both are removed", async || members() == 1).await;
    put(nodes[0].client(), "alone", "as ever").await;
    for at in [1, 2] {
        restart(&mut nodes, at, &configs[at]).await;
        until_promoted(&nodes[at], false).await;
        assert!(!configs[at].data_dir.join("server").exists());
        assert_eq!(get(nodes[at].client(), "alone").await.as_deref(), Some("as ever"));
    }
    // Promote the nodes again, with a longer timeout.
    configs[0].promote_timeout = TIMEOUT;
    restart(&mut nodes, 0, &configs[0]).await;
    until_accepted(async || nodes[1].grow(&[&b, &c]).await).await;
    for at in [1, 2] {
        until_promoted(&nodes[at], true).await;
        restart(&mut nodes, at, &configs[at]).await;
    }
    until_voters(&nodes[1], &["n0", "n1", "n2"]).await;
    stop_all(nodes).await;
}

/// The best client has just stopped, so the server still counts it as up. A node of another cluster now has its address.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn drain_skips_a_client_whose_address_has_a_stranger() {
    let dir = tempfile::tempdir().unwrap();
    // The other cluster is bootstrapped first, because an empty node might join this cluster instead.
    let (foreign, foreign_node) = start_foreign(dir.path()).await;
    foreign_node.shutdown().await.unwrap();
    let mut configs = configs(dir.path(), 3, 2);
    configs[3].peer_port = foreign.peer_port;
    configs[3].leader_priority = 3;

    let mut nodes = start_all(&configs[..4]).await;
    let successor = Node::supervise(configs[4].clone()).await.unwrap();
    for node in &nodes[..3] {
        until_voters(node, &["n0", "n1", "n2"]).await;
        until_access(node, Access::ReadWrite).await;
    }
    let mut asks_n0 = configs[0].clone();
    asks_n0.join.truncate(1);
    let admin = Admin::new(&asks_n0).unwrap();
    until("n0 knows all clients", async || admin.nodes().await.is_ok_and(|listed| listed.len() == 5)).await;

    stop_all(nodes.split_off(3)).await;
    let foreign_node = start(&foreign).await.unwrap();
    let drained = nodes.remove(0);
    until_refused("OtherCluster", async || drained.replace_alive("n0", &at(&foreign)).await).await;
    // The drain stops this unsupervised node, so the call cannot be repeated to learn its outcome.
    until_accepted(async || drained.drain().await).await;
    until_removed(drained).await;
    until_voters(&nodes[0], &["n1", "n2", "n4"]).await;

    nodes.extend([successor, foreign_node]);
    stop_all(nodes).await;
}

/// `quorate embed` restarts a promoted node automatically, so one request is enough. It still exits on SIGTERM.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn promoted_process_restarts_as_server() {
    let dir = tempfile::tempdir().unwrap();
    let configs = configs(dir.path(), 1, 2);
    let first = start(&configs[0]).await.unwrap();
    put(first.client(), "before", "1").await;
    let mut others = [start_process(&configs[1]), start_process(&configs[2])];
    let (b, c) = (at(&configs[1]), at(&configs[2]));
    // The nodes may not have joined yet.
    until("both are promoted", async || {
        if let Err(err) = first.grow(&[&b, &c]).await {
            println!("{err}");
        }
        first.local().unwrap().last_members().len() == 3
    })
    .await;
    until_voters(&first, &["n0", "n1", "n2"]).await;
    until_endpoints(&first, &[&configs[0], &configs[1], &configs[2]]).await;
    put(first.client(), "before", "2").await;
    others[0].terminate();
    assert_eq!(others[0].exit_within(TIMEOUT).await.expect("the process exits").code(), Some(0));
    put(first.client(), "after", "n1 has gone").await;
    first.shutdown().await.unwrap();
}

/// A node's automatic replacement status.
fn replacement(node: &Node) -> serde_json::Value {
    node.health_json()["replacement"].clone()
}

/// Waits until one of these nodes is promoted, and returns its index.
async fn one_promoted(nodes: &[Node], among: &[usize]) -> usize {
    let is_promoted = |at: &usize| *nodes[*at].promoted().borrow();
    until("one is promoted", async || among.iter().any(is_promoted)).await;
    *among.iter().find(|at| is_promoted(at)).unwrap()
}

/// A server that returns in time stays a member; otherwise it is considered dead. If no client is eligible to replace it, the nodes report
/// that. The first promoted client does not start and is demoted, and another client is tried before the first is retried. The dead server
/// learns of its removal when it returns.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn dead_server_is_replaced_automatically() {
    let dir = tempfile::tempdir().unwrap();
    let mut long_timeouts = configs(dir.path(), 3, 2);
    for config in &mut long_timeouts {
        (config.replace_after, config.promote_timeout) = (Some(2 * TIMEOUT), 2 * TIMEOUT);
    }
    let mut short_timeouts = long_timeouts.clone();
    for config in &mut short_timeouts {
        config.replace_after = Some(Duration::from_secs(1));
    }
    let mut nodes = start_all(&long_timeouts).await;
    for node in &nodes[..3] {
        until_voters(node, &["n0", "n1", "n2"]).await;
        until_access(node, Access::ReadWrite).await;
    }
    put(nodes[3].client(), "before", "1").await;
    restart(&mut nodes, 2, &long_timeouts[2]).await;
    until_access(&nodes[2], Access::ReadWrite).await;
    put(nodes[3].client(), "before", "2").await;
    assert!(nodes.iter().all(|node| replacement(node)["begun"] == 0 && !*node.promoted().borrow()));
    assert_eq!(voters(&nodes[2]).len(), 3);

    // The server stops, and so do the clients. Only two servers are left, so a node that reaches a quorum can only consider the stopped
    // server dead.
    while nodes.len() > 2 {
        nodes.pop().unwrap().shutdown().await.unwrap();
    }
    for at in [0, 1] {
        restart(&mut nodes, at, &short_timeouts[at]).await;
    }
    let wanting = |node: &Node| {
        let wanted = replacement(node)["wanted"].clone();
        let refused =
            wanted["refused"].as_array().is_some_and(|why| why.iter().any(|why| why.as_str().unwrap().starts_with("Unreachable: ")));
        let is_counted = node.metrics().text().lines().any(|line| line == "quorate_replacement_wanting 1");
        wanted["server"].as_str().is_some_and(|server| server.starts_with("n2 (")) && refused && is_counted
    };
    until("no client is eligible as a replacement", async || nodes.iter().any(wanting)).await;
    assert_eq!(voters(&nodes[0]).len(), 3);

    // Neither of these clients is in the servers' JOIN list.
    nodes.extend(start_all(&short_timeouts[3..]).await.into_iter());
    let first = one_promoted(&nodes, &[2, 3]).await;
    let counts = |nodes: &[Node], what: &str| nodes.iter().any(|node| replacement(node)[what].as_u64().unwrap() >= 1);
    until("the replacement is counted, and none is pending", async || counts(&nodes, "begun") && !nodes.iter().any(wanting)).await;
    let second = 5 - first;
    until("both servers know the first replacement", async || {
        nodes[..2].iter().all(|node| node.local().unwrap().last_members().len() == 4)
    })
    .await;
    until_accepted(async || nodes[0].remove(&at(&short_timeouts[first + 1])).await).await;
    one_promoted(&nodes, &[second]).await;
    until("the failure of the first replacement is counted", async || counts(&nodes, "failed")).await;
    // From here on a server that is only slow is not considered dead.
    for at in [0, 1] {
        restart(&mut nodes, at, &long_timeouts[at]).await;
    }
    restart(&mut nodes, second, &long_timeouts[second + 1]).await;
    assert_eq!(nodes[second].role(), Role::Server);
    let name = format!("n{}", second + 1);
    for at in [0, 1, second] {
        until_voters(&nodes[at], &["n0", "n1", &name]).await;
        until_endpoints(&nodes[at], &[&long_timeouts[0], &long_timeouts[1], &long_timeouts[second + 1]]).await;
    }
    assert_eq!(get(nodes[second].local().unwrap(), "before").await.as_deref(), Some("2"));

    let fresh = start_replaced(&long_timeouts[2]).await;
    assert_eq!(get(fresh.client(), "before").await.as_deref(), Some("2"));
    fresh.shutdown().await.unwrap();
    stop_all(nodes).await;
    let seen = memberships(&long_timeouts[0]);
    assert!(seen.iter().all(|sets| sets.iter().all(|set| *set == 3)) && seen.contains(&vec![3, 3]), "{seen:?}");
}

/// The founders share a host name, as several nodes on one machine do.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn ambiguous_and_inapplicable_requests_are_refused() {
    let dir = tempfile::tempdir().unwrap();
    let mut configs = configs(dir.path(), 3, 0);
    for config in &mut configs {
        config.hostname = "twin".into();
    }
    let nodes = start_all(&configs).await;
    for node in &nodes {
        until("the members have distinct names", async || voters(node).iter().filter(|name| name.starts_with("twin-")).count() == 3).await;
    }

    let admin = Admin::new(&configs[0]).unwrap();
    until_refused("Ambiguous", async || nodes[0].remove("twin").await).await;
    until_refused("Ambiguous", async || admin.drain("twin").await).await;
    until_refused("NotANode", async || admin.drain("stranger").await).await;
    until_refused("NoOwnCa", async || admin.rotate_ca().await).await;
    let server = harness::eventually("the nodes are listed", TIMEOUT, async || admin.nodes().await).await.remove(0).id;
    until_refused("NotAClient", async || admin.revoke_credentials(&server, true).await.map(drop)).await;

    // The same cluster serves as an external etcd.
    let mut external = EmbedConfig::default();
    external.data_dir = dir.path().join("external");
    external.backend = Backend::Etcd;
    external.addr = vec![format!("http://127.0.0.1:{}", configs[0].client_port).parse().unwrap()];
    let guest = Node::start(external.clone()).await.unwrap();
    until_refused("NotEmbedded", async || guest.remove(&at(&configs[1])).await).await;
    until_refused("NotEmbedded", async || Admin::new(&external).map(drop)).await;
    guest.shutdown().await.unwrap();

    assert_eq!(voters(&nodes[0]).len(), 3);
    stop_all(nodes).await;
}

/// Any node can request the removal, as long as the remaining servers have a quorum.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn server_is_removed() {
    let dir = tempfile::tempdir().unwrap();
    let configs = configs(dir.path(), 3, 1);
    let mut nodes = start_all(&configs).await;
    for node in &nodes[..3] {
        until_voters(node, &["n0", "n1", "n2"]).await;
    }
    put(nodes[3].client(), "key", "value").await;
    until_refused("NotAServer", async || nodes[3].remove("n9").await).await;
    // One server is down. Once its replacement is accepted it counts as dead, and no other server may be removed.
    nodes.remove(2).shutdown().await.unwrap();
    let client = at(&configs[3]);
    until_accepted(async || nodes[2].replace("n2", &client).await).await;
    until_promoted(&nodes[2], true).await;
    until_refused("QuorumAtRisk", async || nodes[2].remove("n1").await).await;
    // That replacement is cancelled, and now the dead server may be removed. The request comes from a program that is not a node and knows
    // only a client's address.
    until_accepted(async || nodes[2].remove(&client).await).await;
    let (done, output) = command(&configs[3], &["remove", "n9"]);
    assert!(!done && output.contains("NotAServer: \"n9\" is not a server"), "{output}");
    until("the command succeeds", async || {
        let (done, output) = command(&configs[3], &["remove", "n2"]);
        println!("{output}");
        done || output.contains("NotAServer")
    })
    .await;
    until_endpoints(&nodes[2], &[&configs[0], &configs[1]]).await;
    // Remove by address. The server that handles the request may be the one that is removed.
    until_accepted(async || nodes[2].remove(&at(&configs[1])).await).await;
    until_endpoints(&nodes[2], &[&configs[0]]).await;
    restart(&mut nodes, 2, &configs[3]).await;
    until_promoted(&nodes[2], false).await;
    until_removed(nodes.remove(1)).await;
    until_refused("QuorumAtRisk", async || nodes[0].remove("n0").await).await;
    assert_eq!(get(nodes[1].client(), "key").await.as_deref(), Some("value"));
    stop_all(nodes).await;
}

/// One server changes its address, then all servers change at once, then all change again with one common address in JOIN. The clients find
/// the servers each time.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn servers_change_addresses() {
    let dir = tempfile::tempdir().unwrap();
    let mut configs = configs(dir.path(), 3, 2);
    // One client never restarts. It knows the addresses of the servers and of the other client.
    let other_client = at(&configs[4]);
    configs[3].join.push(other_client);
    let mut nodes = start_all(&configs).await;
    for node in &nodes[..3] {
        until_voters(node, &["n0", "n1", "n2"]).await;
    }
    put(nodes[3].client(), "key", "0").await;
    let place = |config: &mut EmbedConfig, ip: [u8; 4]| {
        config.advertise_ip = Some(IpAddr::from(ip));
        (config.peer_port, config.client_port) = (free_port(), free_port());
    };

    place(&mut configs[2], [127, 0, 0, 2]);
    restart(&mut nodes, 2, &configs[2]).await;
    for node in &nodes {
        until_endpoints(node, &[&configs[0], &configs[1], &configs[2]]).await;
    }
    put(nodes[4].client(), "key", "1").await;

    // The JOIN list also contains the address of a node from another cluster.
    let (foreign, foreign_node) = start_foreign(dir.path()).await;
    for round in 2..4 {
        let clients = nodes.split_off(3);
        stop_all(nodes).await;
        for (n, config) in configs[..3].iter_mut().enumerate() {
            place(config, [127, 0, round, 1 + n as u8]);
        }
        let first = at(&configs[0]);
        let join: Vec<String> = match round {
            2 => configs[..3].iter().chain([&foreign]).map(at).collect(),
            _ => vec![first],
        };
        for n in [0, 1, 2, 4] {
            configs[n].join.clone_from(&join);
        }
        nodes = start_all(&configs[..3]).await;
        nodes.extend(clients);
        restart(&mut nodes, 4, &configs[4]).await;
        for node in &nodes {
            until_endpoints(node, &[&configs[0], &configs[1], &configs[2]]).await;
            assert_eq!(get(node.client(), "key").await, Some((round - 1).to_string()));
        }
        put(nodes[3].client(), "key", &round.to_string()).await;
    }
    foreign_node.shutdown().await.unwrap();
    stop_all(nodes).await;
}
