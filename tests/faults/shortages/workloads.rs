//! The workloads of the sweep. Each ends early once no later phase has a fault, but always restarts its members to check their data.

use futures_util::future::join_all;
use harness::in_process::member_config;
use harness::ports::url;
use harness::{nodes, until};
use quorate::backup::{BackupConfig, Backups};
use quorate::config::ClusterState;
use quorate::embed::{EmbedConfig, Node, Role};
use quorate::proto::etcdserverpb::CompactionRequest;
use quorate::{ApplyError, Client, Config, Error, Server, Url};

use super::trial::{Trial, insist};

/// A `Server`, which a second one joins.
pub async fn server(trial: &Trial) {
    let peers = [("m1", trial.ports[0]), ("m2", trial.ports[1])];
    let config = |at: usize| {
        let mut config = member_config(&trial.path(peers[at].0), peers[at].0, peers[at].1, &peers[..=at]);
        config.initial_cluster_state = if at == 0 { ClusterState::New } else { ClusterState::Existing };
        config.snapshot_catchup_entries = 0;
        // The first member has threads for connections.
        config.threads = 2 - at;
        config
    };
    let clients = |servers: &[Server]| servers.iter().map(Server::client).collect::<Vec<_>>();

    trial.begin("start");
    let mut servers = vec![start_server(config(0)).await];
    let first = clients(&servers);
    trial.finish(&first, async {}).await;

    for phase in ["segment", "compaction", "snapshot", "backup", "promotion"] {
        if !trial.has_more() {
            break;
        }
        trial.begin(phase);
        let operation = async {
            match phase {
                "segment" => fill_segment(trial, &first[0], "m1").await,
                "compaction" => compact(&first).await,
                "snapshot" => read_snapshot(&servers[0]).await,
                "backup" => back_up(trial, &servers[0]).await,
                _ => servers.push(join(&first[0], config(1)).await),
            }
        };
        trial.finish(&first, operation).await;
    }

    let count = servers.len();
    trial.begin("shutdown");
    trial.finish(&[], stop_servers(servers)).await;

    trial.begin("restart");
    let servers = join_all((0..count).map(|at| start_server(config(at)))).await;
    trial.finish(&clients(&servers), async {}).await;
    trial.verify(&clients(&servers)).await;
    stop_servers(servers).await;
}

async fn start_server(config: Config) -> Server {
    insist(async || Server::start(config.clone()).await).await
}

/// Also shows that no server has stopped by itself, because its shutdown would return the failure.
async fn stop_servers(servers: Vec<Server>) {
    join_all(servers.into_iter().map(Server::shutdown)).await.into_iter().for_each(Result::unwrap);
}

/// Writes beyond the first segment of the log, and waits until the member in the directory `member` has prepared the third.
async fn fill_segment(trial: &Trial, client: &Client, member: &str) {
    for _ in 0..6 {
        insist(async || trial.put(client, 200_000).await).await;
    }
    until("the next segment exists", async || trial.path(member).join("member/wal/0000000000000003.log").exists()).await;
}

/// Compacts, and rewrites each member's state. That also lets them purge their logs.
async fn compact(clients: &[Client]) {
    let revision = insist(async || clients[0].key("compacted").put("").await).await.header.unwrap().revision;
    let request = || CompactionRequest { revision, physical: true };
    insist(async || repeated(clients[0].compact_with(request()).await.map(drop), ApplyError::Compacted)).await;
    join_all(clients.iter().map(|client| insist(async move || client.defragment().await))).await;
}

/// Takes the error with which a repeated request is refused for success.
fn repeated(outcome: quorate::Result<()>, refusal: ApplyError) -> quorate::Result<()> {
    outcome.or_else(|error| if matches!(error, Error::Apply(found) if found == refusal) { Ok(()) } else { Err(error) })
}

/// Reads a snapshot through the client port.
async fn read_snapshot(server: &Server) {
    let endpoint: Url = url(server.client_addrs()[0].port()).parse().unwrap();
    let client = Client::remote(vec![endpoint], Default::default()).unwrap();
    insist(async || client.backup_to(&mut std::io::sink()).await).await;
}

async fn back_up(trial: &Trial, server: &Server) {
    let backups = insist(async || Backups::start(server, BackupConfig::new(trial.path("backups")))).await;
    insist(async || backups.back_up().await).await;
    backups.shutdown().await;
}

/// Adds a learner, which needs a snapshot, and promotes it.
async fn join(client: &Client, config: Config) -> Server {
    insist(async || repeated(client.member_add_learner(&config.listen_peer_urls).await.map(drop), ApplyError::PeerUrlExists)).await;
    let server = start_server(config).await;
    insist(async || repeated(client.member_promote(server.member_id()).await, ApplyError::MemberNotLearner)).await;
    server
}

/// Three supervised nodes that bootstrap a cluster. A fourth is then promoted in the place of the first, and needs a snapshot.
pub async fn nodes(trial: &Trial) {
    let places: Vec<_> = trial.ports.chunks(2).map(|ports| (ports[0], ports[1])).collect();
    let config = |at: usize| {
        let mut config = nodes::config(&trial.path(""), at, places[at], nodes::join(&places[..3]));
        config.backup.insert(BackupConfig::new(trial.path("backups"))).continuous = Some(std::time::Duration::ZERO);
        config.server.snapshot_catchup_entries = 0;
        config
    };
    let clients = |nodes: &[Node]| nodes.iter().map(|node| node.client().clone()).collect::<Vec<_>>();

    trial.begin("start");
    let mut running = join_all((0..3).map(|at| start_node(config(at)))).await;
    let founders = clients(&running);
    trial.finish(&founders, until_serving(&running)).await;

    for phase in ["segment", "compaction", "backup", "promotion"] {
        if !trial.has_more() {
            break;
        }
        trial.begin(phase);
        let operation = async {
            match phase {
                "segment" => fill_segment(trial, &founders[0], "node-0/server").await,
                "compaction" => compact(&founders).await,
                "backup" => drop(insist(async || running[1].back_up().await).await),
                _ => {
                    running.push(start_node(config(3)).await);
                    promote(&running, &format!("127.0.0.1:{}", places[3].0)).await;
                }
            }
            until_serving(&running[running.len() - 3..]).await;
        };
        trial.finish(&founders, operation).await;
    }

    // The servers are the last three nodes.
    let servers = running.len() - 3..running.len();
    trial.begin("shutdown");
    trial.finish(&[], stop_nodes(running)).await;

    trial.begin("restart");
    let running = join_all(servers.map(|at| start_node(config(at)))).await;
    trial.finish(&clients(&running), until_serving(&running)).await;
    trial.verify(&clients(&running)).await;
    stop_nodes(running).await;
}

async fn start_node(config: EmbedConfig) -> Node {
    insist(async || Node::supervise(config.clone()).await).await
}

async fn stop_nodes(nodes: Vec<Node>) {
    join_all(nodes.into_iter().map(Node::shutdown)).await.into_iter().for_each(Result::unwrap);
}

/// Waits until each node uses its own server. Its writes alone do not show that, because they may go to the others.
async fn until_serving(nodes: &[Node]) {
    until("each node uses its own server", async || nodes.iter().all(|node| node.health_json()["route"] == "local")).await;
}

async fn promote(nodes: &[Node], address: &str) {
    let is_promoted = || nodes[3].role() == Role::Server;
    insist(async || if is_promoted() { Ok(()) } else { nodes[1].replace_alive("node-0", address).await }).await;
    until("the roles have changed", async || is_promoted() && nodes[0].role() == Role::Client).await;
}
