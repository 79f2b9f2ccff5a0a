//! Clusters of three members in one process, over loopback.

use std::path::Path;
use std::time::Duration;

use harness::in_process::{config, insist, member_config, ports, put, retry_if, single_member_config, start_all, stop_all};
use harness::{build, until, until_within};
use quorate::internals::proto::internal::Command;
use quorate::internals::proto::internal::command::Op;
use quorate::internals::proto::peer::ProposeRequest;
use quorate::internals::proto::peer::proposed::Outcome;
use quorate::proto::etcdserverpb::response_op::Response;
use quorate::proto::etcdserverpb::{DeleteRangeRequest, PutRequest, RangeRequest};
use quorate::{ApplyError, Client, Config, Error, ErrorKind, Server};

use crate::common::{connect_peer, to};

/// Configures a member that keeps its leader through a stall of several seconds, and has a request timeout of 25 s.
fn stall_tolerant_config(dir: &Path, ports: &[u16; 3], at: usize) -> Config {
    let mut config = config(dir, ports, at);
    config.election_timeout_ms = 10_000;
    config
}

async fn get(client: &Client, key: &str) -> Option<String> {
    let kv = insist("a get", || client.key(key).get()).await;
    kv.map(|kv| String::from_utf8(kv.value.to_vec()).unwrap())
}

/// Once a command is in the log every member has to apply it, so the leader validates commands that other members forward.
#[tokio::test(flavor = "multi_thread")]
async fn forwarded_commands_are_validated() {
    let (dir, ports) = (tempfile::tempdir().unwrap(), ports());
    let alone = || member_config(&dir.path().join("a"), "a", ports[0], &[]);
    let server = Server::start(alone()).await.unwrap();
    put(&server.client(), "key", "value").await;
    let mut peer = connect_peer(ports[0]).await;
    let commands = [
        // A command type that only a later release knows.
        None,
        Some(Op::Put(PutRequest::default())),
        Some(Op::DeleteRange(DeleteRangeRequest::default())),
        Some(Op::Txn(build::txn(vec![build::range("key", "").into(); 1000]))),
        Some(Op::Put(PutRequest { key: "other".into(), value: "fine".into(), ..Default::default() })),
    ];
    let commands = commands.map(|op| Command { id: 0, op, ..Command::default() }).to_vec();
    let answer = peer.propose(to(&server, ProposeRequest { commands })).await.unwrap().into_inner();
    let refused = answer.outcomes.iter().map(|outcome| match &outcome.outcome {
        Some(Outcome::Refused(text)) => text.as_str(),
        Some(Outcome::Put(_)) => "put",
        other => panic!("{other:?}"),
    });
    let expected = [
        "etcdserver: not capable",
        "etcdserver: key is not provided",
        "etcdserver: key is not provided",
        "etcdserver: too many operations in txn request",
        "put",
    ];
    assert_eq!(refused.collect::<Vec<_>>(), expected);
    assert_eq!(get(&server.client(), "other").await.as_deref(), Some("fine"));
    server.shutdown().await.unwrap();
    let server = Server::start(alone()).await.unwrap();
    assert_eq!(get(&server.client(), "other").await.as_deref(), Some("fine"));
    server.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn any_member_serves_any_request() {
    let (dir, ports) = (tempfile::tempdir().unwrap(), ports());
    let servers = start_all(|at| config(dir.path(), &ports, at)).await;
    let clients: Vec<Client> = servers.iter().map(Server::client).collect();
    assert!(servers.iter().all(|server| server.cluster_id() == servers[0].cluster_id()));
    for (at, client) in clients.iter().enumerate() {
        put(client, &format!("from {at}"), "x").await;
        // A write acknowledged by one member is visible at all others.
        for other in &clients {
            assert_eq!(get(other, &format!("from {at}")).await.as_deref(), Some("x"));
        }
        // The member that acknowledged the write has applied it itself.
        let own = RangeRequest { key: format!("from {at}").into(), serializable: true, ..Default::default() };
        assert_eq!(client.range(own).await.unwrap().count, 1);
    }
    let lease = insist("a grant", || clients[0].lease_grant(0, 1000)).await;
    for client in &clients {
        let left = insist("a TTL query", || client.lease_time_to_live(lease.id)).await.unwrap();
        assert!(left.remaining > 500, "{left:?}");
    }
    // A lease expires whichever member granted it, even if the leader had no leases before.
    insist("a revocation", || async {
        match clients[0].lease_revoke(lease.id).await {
            // An earlier attempt revoked the lease, but the response was lost.
            Err(Error::Apply(ApplyError::LeaseNotFound)) => Ok(()),
            revoked => revoked.map(drop),
        }
    })
    .await;
    for (at, client) in clients.iter().enumerate() {
        let key = format!("leased {at}");
        // Each attempt grants a new lease, because the lease of the previous attempt may have expired.
        insist("a put with a lease", || async {
            let lease = client.lease_grant(0, 2).await?.id;
            client.put_with(PutRequest { key: key.clone().into(), lease, ..Default::default() }).await
        })
        .await;
        let is_expired = async || get(client, &key).await.is_none();
        until_within(&format!("the lease granted by member {at} expires"), Duration::from_secs(60), is_expired).await;
    }
    until("all members agree on the leader", async || {
        let leaders: Vec<u64> = clients.iter().map(|client| client.last_status().leader).collect();
        leaders.iter().all(|leader| *leader == leaders[0] && *leader != 0)
    })
    .await;
    stop_all(servers).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn cluster_survives_loss_of_any_member() {
    let (dir, ports) = (tempfile::tempdir().unwrap(), ports());
    let mut servers = start_all(|at| config(dir.path(), &ports, at)).await;
    put(&servers[0].client(), "before", "0").await;
    for gone in 0..3 {
        servers.remove(gone).shutdown().await.unwrap();
        let rest: Vec<Client> = servers.iter().map(Server::client).collect();
        for (at, client) in rest.iter().enumerate() {
            put(client, &format!("without {gone}, from {at}"), "y").await;
            assert_eq!(get(client, "before").await.as_deref(), Some("0"));
        }
        // The member restarts with its own data and catches up.
        servers.insert(gone, Server::start(config(dir.path(), &ports, gone)).await.unwrap());
        let back = servers[gone].client();
        for at in 0..2 {
            assert_eq!(get(&back, &format!("without {gone}, from {at}")).await.as_deref(), Some("y"));
        }
    }
    // All members restart from their own data.
    stop_all(servers).await;
    let servers = start_all(|at| config(dir.path(), &ports, at)).await;
    for server in &servers {
        assert_eq!(get(&server.client(), "without 2, from 1").await.as_deref(), Some("y"));
    }
}

/// Many concurrent requests to followers, which forward them in batches: each request gets its own result, errors included.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn batched_requests_get_their_own_results() {
    const REQUESTS: usize = 1500;
    let (dir, ports) = (tempfile::tempdir().unwrap(), ports());
    let servers = start_all(|at| stall_tolerant_config(dir.path(), &ports, at)).await;
    put(&servers[0].client(), "first", "0").await;
    let mut tasks = tokio::task::JoinSet::new();
    for number in 0..REQUESTS {
        let client = servers[number % 3].client();
        tasks.spawn(async move {
            let (key, value) = (format!("key {}", number % 700), number.to_string());
            let put = build::put(&key, &value);
            match number % 3 {
                0 => {
                    let refused = client.put_with(PutRequest { lease: 4711, ..put }).await.unwrap_err();
                    assert_eq!(refused.to_string(), "etcdserver: requested lease not found");
                }
                1 => {
                    let before = client.put_with(PutRequest { prev_kv: true, ..put }).await.unwrap().prev_kv;
                    assert!(before.is_none_or(|before| before.decode().unwrap().key == key));
                }
                _ => {
                    let done = client.txn(build::txn([put.into(), build::range(&key, "").into()])).await.unwrap();
                    let Some(Response::ResponseRange(read)) = &done.responses[1].response else { panic!("{done:?}") };
                    assert_eq!(read.kvs[0].decode().unwrap().value, value);
                }
            }
        });
    }
    while let Some(done) = tasks.join_next().await {
        done.unwrap();
    }
    // Lease renewals also get their own results, for both existing and missing leases.
    let lease = servers[0].client().lease_grant(0, 100).await.unwrap().id;
    for number in 0..REQUESTS {
        let client = servers[number % 3].client();
        tasks.spawn(async move {
            let renewed = client.lease_keep_alive(if number % 2 == 0 { lease } else { 4711 }).await;
            match renewed {
                Ok(ttl) => assert_eq!((number % 2, ttl), (0, 100)),
                Err(err) => assert_eq!((number % 2, err.to_string().as_str()), (1, "etcdserver: requested lease not found")),
            }
        });
    }
    while let Some(done) = tasks.join_next().await {
        done.unwrap();
    }
    stop_all(servers).await;
}

/// Without a quorum, writes and linearizable reads fail, and serializable reads still work.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn only_serializable_reads_work_without_quorum() {
    let (dir, ports) = (tempfile::tempdir().unwrap(), ports());
    let mut servers = start_all(|at| config(dir.path(), &ports, at)).await;
    let client = servers[0].client();
    put(&client, "key", "value").await;
    stop_all(servers.split_off(1)).await;
    let own = RangeRequest { key: "key".into(), serializable: true, ..Default::default() };
    assert_eq!(client.range(own).await.unwrap().count, 1);
    // The member refuses the call or times out, depending on whether it has noticed yet that it has no quorum.
    for err in [client.key("key").get().await.unwrap_err(), client.key("key").put("other").await.unwrap_err()] {
        assert!(matches!(err.kind(), ErrorKind::Unavailable | ErrorKind::OutcomeUnknown), "{err}");
    }
}

/// The space quota applies to the whole cluster, whichever member receives the writes: when there is room again, all members accept writes.
#[tokio::test(flavor = "multi_thread")]
async fn cluster_recovers_from_quota_exceeded_via_follower() {
    let (dir, ports) = (tempfile::tempdir().unwrap(), ports());
    let servers = start_all(|at| config_with_quota(dir.path(), &ports, at, 4)).await;
    put(&servers[0].client(), "first", "0").await;
    let leader = servers[0].client().last_status().leader;
    let follower = servers.iter().find(|server| server.member_id() != leader).unwrap().client();
    let mut written = 0;
    let before_alarm = std::time::Instant::now();
    loop {
        match follower.key(format!("large {written}")).put(vec![b'x'; 100_000]).await {
            Ok(_) => written += 1,
            Err(Error::Apply(ApplyError::NoSpace)) => break,
            // A write that was forwarded again to a new leader may or may not have been applied.
            Err(err) => assert!(matches!(err, Error::Timeout | Error::Apply(_)), "{err}"),
        }
        assert!(written < 100, "the quota has no effect");
    }
    assert!(!follower.last_alarms().is_empty());
    for key in 0..written {
        insist("a delete", || follower.key(format!("large {key}")).delete()).await;
    }
    let revision = insist("a read", || follower.range(build::range("first", ""))).await.header.unwrap().revision;
    insist("a compaction", || async {
        match follower.compact(revision).await {
            // An earlier attempt compacted, but the response was lost.
            Err(Error::Apply(ApplyError::Compacted)) => Ok(()),
            compacted => compacted.map(drop),
        }
    })
    .await;
    until("the alarm is disarmed", async || follower.last_alarms().is_empty()).await;
    assert!(before_alarm.elapsed().as_secs() >= 5, "a client had no time to disarm the alarm");
    for server in &servers {
        put(&server.client(), "again", "1").await;
    }
    stop_all(servers).await;
}

fn config_with_quota(dir: &Path, ports: &[u16; 3], at: usize, mebibytes: i64) -> Config {
    let mut config = config(dir, ports, at);
    config.quota_backend_bytes = mebibytes << 20;
    config
}

/// Starts a cluster halfway through a rolling increase of the quota, and has the last member exceed its old one. Stops that member,
/// and returns the others, which see no space being freed.
async fn stop_member_over_its_quota(dir: &Path, ports: &[u16; 3]) -> Vec<Server> {
    let mut servers = start_all(|at| config_with_quota(dir, ports, at, if at == 2 { 1 } else { 64 })).await;

    let last = servers[2].client();
    until("the alarm is raised", async || {
        // The alarm is the outcome that counts, whichever put raises it.
        let _ = last.key("key").put(vec![b'x'; 100_000]).await;
        !last.last_alarms().is_empty()
    })
    .await;

    stop_all(servers.split_off(2)).await;
    until("another member leads", async || servers.iter().any(|server| server.client().last_status().leader == server.member_id())).await;
    servers
}

async fn until_puts_resume(servers: &[Server]) {
    for server in servers {
        until("the alarm is disarmed", async || server.client().alarm_list().await.is_ok_and(|alarms| alarms.is_empty())).await;
        put(&server.client(), "again", "1").await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn quota_alarm_clears_when_its_member_returns_with_a_larger_quota() {
    let (dir, ports) = (tempfile::tempdir().unwrap(), ports());
    let mut servers = stop_member_over_its_quota(dir.path(), &ports).await;
    servers.push(Server::start(config_with_quota(dir.path(), &ports, 2, 64)).await.unwrap());

    until_puts_resume(&servers).await;
    stop_all(servers).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn quota_alarm_of_a_stopped_member_clears_if_the_others_have_room() {
    let (dir, ports) = (tempfile::tempdir().unwrap(), ports());
    let servers = stop_member_over_its_quota(dir.path(), &ports).await;

    until_puts_resume(&servers).await;
    stop_all(servers).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn member_that_missed_a_compaction_raises_no_quota_alarm() {
    let (dir, ports) = (tempfile::tempdir().unwrap(), ports());
    // Only the last member's quota is tight, so that the retries of a put cannot exceed that of another.
    let config = |at| config_with_quota(dir.path(), &ports, at, if at == 2 { 1 } else { 64 });
    let mut servers = start_all(config).await;
    let client = servers[0].client();
    put(&client, "key", &"x".repeat(1 << 20)).await;
    get(&servers[2].client(), "key").await.unwrap();
    stop_all(servers.split_off(2)).await;

    let revision = put(&client, "key", "small").await;
    until("the compaction", async || matches!(client.compact(revision).await, Ok(_) | Err(Error::Apply(ApplyError::Compacted)))).await;
    stop_all(servers).await;

    // The put arrives while the member is alone, and so still has the large value.
    let late = Server::start(config(2)).await.unwrap();
    let client = late.client();
    let is_transient = |err: &Error| err.kind() != ErrorKind::NoSpace;
    let write = retry_if("the put", is_transient, || client.key("other").put("small"));
    let start_other = async { Server::start(config(0)).await.unwrap() };
    let (_, other) = tokio::join!(biased; write, start_other);

    assert_eq!(insist("the alarms", || client.alarm_list()).await, []);
    stop_all(vec![late, other]).await;
}

/// Members that share only a token discover each other through another cluster. A late member is refused because the cluster is full.
#[tokio::test(flavor = "multi_thread")]
async fn members_bootstrap_via_discovery() {
    let (dir, other, ports) = (tempfile::tempdir().unwrap(), ports(), ports());
    let mut config_of_service = single_member_config(&dir.path().join("service"));
    config_of_service.listen_client_urls = vec!["http://127.0.0.1:0".parse().unwrap()];
    let service = Server::start(config_of_service).await.unwrap();
    put(&service.client(), "/_etcd/registry/a-token/_config/size", "3").await;
    let url = format!("http://{}", service.client_addrs()[0]);
    let discovering = |ports, at| {
        let mut config = config(dir.path(), ports, at);
        config.initial_cluster.clear();
        (config.discovery.token, config.discovery.endpoints) = ("a-token".into(), vec![url.parse().unwrap()]);
        config
    };
    let start = |at| Server::start(discovering(&ports, at));
    let (a, b, c) = tokio::join!(start(0), start(1), start(2));
    let servers = vec![a.unwrap(), b.unwrap(), c.unwrap()];
    assert!(servers.iter().all(|server| server.cluster_id() == servers[0].cluster_id()));
    put(&servers[1].client(), "key", "value").await;
    let mut late = discovering(&other, 0);
    late.data_dir = Some(dir.path().join("late"));
    let refused = Server::start(late).await.map(drop).unwrap_err().to_string();
    assert!(refused.contains("discovery: cluster is full"), "{refused}");
    stop_all(servers).await;
    service.shutdown().await.unwrap();
}

fn series(server: &Server, name: &str) -> Vec<(String, f64)> {
    let text = server.metrics().text();
    let lines = text.lines().filter_map(|line| line.strip_prefix(name));
    let split = lines.filter(|rest| rest.starts_with(['{', ' '])).map(|rest| rest.rsplit_once(' ').unwrap());
    split.map(|(labels, value)| (labels.to_owned(), value.parse().unwrap())).collect()
}

/// Peer traffic metrics have the same names and labels as in a three-member etcd cluster.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn peer_metrics_match_etcd() {
    let sum = |server: &Server, name: &str| series(server, name).iter().map(|(_, value)| value).sum::<f64>();
    let mut tries = 0;
    let (_dir, mut servers) = loop {
        let (dir, ports) = (tempfile::tempdir().unwrap(), ports());
        let servers = start_all(|at| stall_tolerant_config(dir.path(), &ports, at)).await;
        put(&servers[0].client(), "key", "value").await;
        // Each member has received messages from the two others.
        for server in &servers {
            until("both peers are active", async || sum(server, "etcd_network_active_peers") == 2.0).await;
            assert!(sum(server, "etcd_network_peer_round_trip_time_seconds_count") >= 2.0);
            until("the member has a leader", async || {
                sum(server, "etcd_server_has_leader") == 1.0 && sum(server, "etcd_server_leader_changes_seen_total") >= 1.0
            })
            .await;
        }
        if servers.iter().all(|server| sum(server, "etcd_network_disconnected_peers_total") == 0.0) {
            break (dir, servers);
        }
        // On a busy machine a member may respond too late, which counts as a disconnect. The counter cannot be reset, so start over.
        tries += 1;
        assert!(tries < 5, "members were disconnected in every attempt");
        stop_all(servers).await;
    };
    until("all members have applied the same entries", async || {
        let applied = |server| sum(server, "etcd_server_proposals_applied_total");
        servers.iter().all(|server| applied(server) >= 1.0 && applied(server) == sum(server, "etcd_server_proposals_committed_total"))
            && servers.iter().all(|server| applied(server) == applied(&servers[0]))
    })
    .await;
    let mut leads = None;
    until("exactly one member is the leader", async || {
        let leaders: Vec<usize> = (0..3).filter(|at| sum(&servers[*at], "etcd_server_is_leader") == 1.0).collect();
        leads = if leaders.len() == 1 { Some(leaders[0]) } else { None };
        leads.is_some()
    })
    .await;
    let labels = |key: &str, of: &[&Server]| {
        let mut labels: Vec<String> = of.iter().map(|server| format!("{{{key}=\"{:x}\"}}", server.member_id())).collect();
        labels.sort();
        labels
    };
    let leader = servers.swap_remove(leads.unwrap());
    let others: Vec<&Server> = servers.iter().collect();
    for (name, key) in [
        ("etcd_network_peer_sent_bytes_total", "To"),
        ("etcd_network_peer_received_bytes_total", "From"),
        ("etcd_network_peer_sent_failures_total", "To"),
        ("etcd_network_snapshot_send_success", "To"),
        ("etcd_network_snapshot_receive_failures", "From"),
    ] {
        let mut found: Vec<String> = series(&leader, name).into_iter().map(|(labels, _)| labels).collect();
        found.sort();
        assert_eq!(found, labels(key, &others), "{name}");
    }
    // The leader's byte counters must include the value that it sends to both followers, and their responses.
    put(&leader.client(), "key", &"x".repeat(1000)).await;
    until("the value is sent", async || {
        series(&leader, "etcd_network_peer_sent_bytes_total").iter().all(|(_, bytes)| *bytes > 1000.0)
            && series(&leader, "etcd_network_peer_received_bytes_total").iter().all(|(_, bytes)| *bytes > 10.0)
    })
    .await;
    let from = format!("{{From=\"{:x}\"}}", leader.member_id());
    for other in &servers {
        until("the value is received", async || {
            let received = series(other, "etcd_network_peer_received_bytes_total");
            received.iter().any(|(labels, bytes)| *labels == from && *bytes > 1000.0)
        })
        .await;
    }
    // One member stops: the others notice, and count the messages that they fail to send to it.
    let gone = servers.pop().unwrap();
    let id = gone.member_id();
    gone.shutdown().await.unwrap();
    let remote = format!("{{Local=\"{:x}\",Remote=\"{id:x}\"}}", leader.member_id());
    let of = |name: &str, labels: &str| series(&leader, name).into_iter().find(|(found, _)| found == labels).unwrap().1;
    until("the peer is reported as disconnected", async || {
        of("etcd_network_active_peers", &remote) == 0.0 && of("etcd_network_disconnected_peers_total", &remote) >= 1.0
    })
    .await;
    until("sending fails", async || of("etcd_network_peer_sent_failures_total", &format!("{{To=\"{id:x}\"}}")) >= 1.0).await;
    stop_all(servers).await;
    leader.shutdown().await.unwrap();
}
