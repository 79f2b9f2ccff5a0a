//! Tests of the `quorate::testing` module.

use std::time::Duration;

use futures_util::{StreamExt, stream};
use harness::eventually;
use harness::users::User;
use quorate::client::{Client, ListUpdate, RemoteOptions, Secret, WatchMessage};
use quorate::embed::Role;
use quorate::proto::etcdserverpb::lease_client::LeaseClient;
use quorate::proto::etcdserverpb::{LeaseKeepAliveRequest, RangeRequest, WatchCreateRequest};
use quorate::testing::{Fault, TestCluster, TestNodes, TestOptions, TestServer, TestTls};
use quorate::{ApplyError, ErrorKind};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tonic::Code;

use crate::test_server::TIMEOUT;

const HOUR: Duration = Duration::from_secs(3600);

/// A client that is connected to a single member and never retries.
fn plain(cluster: &TestCluster, member: usize) -> harness::Client {
    harness::Client::at(cluster.endpoints()[member].to_string().trim_start_matches("http://").parse().unwrap())
}

async fn until_metric(cluster: &TestCluster, member: usize, name: &str, value: u64) {
    eventually(name, TIMEOUT, async || {
        let metrics = harness::raw::http_get(&plain(cluster, member).address().to_string(), "/metrics").unwrap();
        let series: Vec<_> = metrics.lines().filter(|line| line.starts_with(name)).collect();
        if series.iter().any(|line| line.ends_with(&format!(" {value}"))) { Ok(()) } else { Err(series.join(", ")) }
    })
    .await;
}

#[tokio::test]
async fn advance_expires_leases_on_all_members_without_an_election() {
    // Use a long election timeout, so that a busy machine does not cause an election.
    let mut options = TestOptions::default();
    (options.members, options.config.election_timeout_ms) = (3, 10_000);
    let cluster = TestCluster::start_with(options).await.unwrap();
    let client = plain(&cluster, 1);
    let (short, long) = (client.grant_lease(HOUR).await.unwrap(), client.grant_lease(2 * HOUR).await.unwrap());
    client.put_with_lease("short", "", short).await.unwrap();
    client.put_with_lease("long", "", long).await.unwrap();
    let term = client.status().await.unwrap().raft_term;
    cluster.advance(HOUR / 2).await.unwrap();
    assert!(client.get("short").await.unwrap().is_some());
    cluster.advance(HOUR / 2).await.unwrap();
    for url in cluster.endpoints() {
        let all = RangeRequest { key: "a".into(), range_end: "z".into(), serializable: true, ..RangeRequest::default() };
        assert_eq!(Client::remote(url.clone(), RemoteOptions::default()).unwrap().range(all).await.unwrap().count, 1);
    }
    assert!((3000..=3600).contains(&cluster.client().lease_time_to_live(long).await.unwrap().unwrap().remaining));
    assert_eq!(client.status().await.unwrap().raft_term, term);
    cluster.move_leader(None).await.unwrap();
    assert!(cluster.client().lease_time_to_live(long).await.unwrap().unwrap().remaining > 7000);
}

#[tokio::test]
async fn advance_expires_leases_during_a_change_of_leader() {
    let cluster = TestCluster::start(3).await.unwrap();
    for round in 0..10 {
        cluster.client().lease_grant(0, HOUR.as_secs() as i64).await.unwrap();
        let advance = async {
            tokio::time::sleep(Duration::from_millis(round)).await;
            cluster.advance(2 * HOUR).await
        };
        let (_, advanced) = tokio::join!(cluster.move_leader(None), advance);
        advanced.unwrap();
        for url in cluster.endpoints() {
            assert!(Client::remote(url.clone(), RemoteOptions::default()).unwrap().leases().await.unwrap().is_empty(), "round {round}");
        }
    }
}

#[tokio::test]
async fn reset_and_restore_return_to_exact_states() {
    for members in [1, 3] {
        let cluster = TestCluster::start(members).await.unwrap();
        cluster.advance(10 * HOUR).await.unwrap();
        let lease = plain(&cluster, 0).grant_lease(HOUR).await.unwrap();
        assert_eq!(plain(&cluster, 0).put_with_lease("key", vec![1; 1 << 20], lease).await.unwrap(), 2);
        let checkpoint = cluster.checkpoint().await.unwrap();
        for _ in 0..2 {
            assert_eq!(plain(&cluster, 0).put("later", "").await.unwrap(), 3);
            cluster.set_no_space(true).await.unwrap();
            cluster.stop_member(0).await.unwrap();
            cluster.restore(&checkpoint).await.unwrap();
            assert_eq!(cluster.client().key("later").get().await.unwrap(), None);
            assert_eq!(cluster.client().key("key").get().await.unwrap().unwrap().lease, lease);
        }
        cluster.inject(Fault::fail(ApplyError::NoLeader)).unwrap();
        cluster.reset().await.unwrap();
        assert_eq!(cluster.client().key("first").put("").await.unwrap().header.unwrap().revision, 2);
        assert_eq!(cluster.client().leases().await.unwrap(), [0; 0]);
        assert!(TestServer::start().await.unwrap().restore(&checkpoint).await.is_err());
    }
}

#[tokio::test]
async fn renewed_leases_are_spared_and_their_streams_are_told_of_an_expiry() {
    let server = TestServer::start().await.unwrap();
    let client = plain(&server, 0);
    let dead = client.grant_lease(HOUR).await.unwrap();
    let alive = client.grant_lease(HOUR).await.unwrap();
    client.put_with_lease("alive", "", alive).await.unwrap();
    let requests = stream::iter([LeaseKeepAliveRequest { id: alive }]).chain(stream::pending());
    let mut renewals = LeaseClient::new(client.channel()).lease_keep_alive(requests).await.unwrap().into_inner();
    assert_eq!(renewals.message().await.unwrap().unwrap().ttl, 3600);
    server.advance_renewing(2 * HOUR).await.unwrap();
    assert_eq!(server.client().leases().await.unwrap(), [alive]);
    assert!(server.expire(dead).await.unwrap_err().to_string().contains("no lease"));
    server.expire_key("alive").await.unwrap();
    let told = tokio::time::timeout(TIMEOUT, renewals.message()).await.unwrap().unwrap().unwrap();
    assert_eq!((told.id, told.ttl), (alive, 0));

    server.inject(Fault::end_streams(ApplyError::NoLeader).method("LeaseKeepAlive")).unwrap();
    assert_eq!(renewals.message().await.unwrap_err().message(), "etcdserver: no leader");
    assert_eq!(server.pending_faults(), 0);
}

#[tokio::test]
async fn connection_and_login_survive_resets() {
    for members in [1, 3] {
        let mut options = TestOptions::default();
        options.members = members;
        options.root_password = Some(Secret::new("secret"));
        let cluster = TestCluster::start_with(options).await.unwrap();
        let client = plain(&cluster, members - 1);
        let root = User::log_in(&client.channel(), "root", "secret").await.unwrap();
        // The server closes a connection that sends nothing for 10 s, and the resets may take longer.
        let mut socket = tokio::net::TcpStream::connect(client.address()).await.unwrap();
        socket.write_all(b"GET /version HTTP/1.0\r\n").await.unwrap();
        for _ in 0..5 {
            cluster.reset().await.unwrap();
            assert_eq!(root.put("key", "").await.unwrap().header.unwrap().revision, 2);
        }
        socket.write_all(b"\r\n").await.unwrap();
        assert!(socket.read(&mut [0; 16]).await.unwrap() > 0);
    }
}

#[tokio::test]
async fn fault_can_name_a_member() {
    let cluster = TestCluster::start(3).await.unwrap();
    cluster.inject(Fault::fail(ApplyError::TooManyRequests).member(1).count(9)).unwrap();
    for member in 0..3 {
        assert_eq!(plain(&cluster, member).get_serializable("key").await.is_err(), member == 1);
    }
}

#[tokio::test]
async fn faults_fail_delay_or_hide_matching_requests() {
    let server = TestServer::start().await.unwrap();
    let client = plain(&server, 0);
    server.inject(Fault::fail(ApplyError::NoLeader).method("Put").prefix("a/").count(2)).unwrap();
    client.put("b/1", "").await.unwrap();
    for _ in 0..2 {
        let refused = client.put("a/1", "").await.unwrap_err();
        assert_eq!((refused.code(), refused.message()), (Code::Unavailable, "etcdserver: no leader"));
        assert_eq!(client.get("a/1").await.unwrap(), None);
    }

    server.inject(Fault::lose_response().prefix("a/")).unwrap();
    assert_eq!(server.client().key("a/1").put("stored").await.unwrap_err().kind(), ErrorKind::OutcomeUnknown);
    assert_eq!(client.get("a/1").await.unwrap().unwrap(), "stored");

    server.inject(Fault::delay(HOUR)).unwrap();
    let interrupt = async {
        eventually("the delay", TIMEOUT, async || if server.pending_faults() == 0 { Ok(()) } else { Err("pending") }).await;
        server.drop_connections().await;
    };
    assert!(tokio::join!(client.put("delayed", ""), interrupt).0.is_err());
    assert_eq!(plain(&server, 0).get("delayed").await.unwrap(), None);

    server.inject(Fault::fail(ApplyError::PermissionDenied).method("LeaseKeepAlive")).unwrap();
    assert_eq!(plain(&server, 0).renew_lease(1, TIMEOUT).await.unwrap_err().code(), Code::PermissionDenied);
}

#[tokio::test]
async fn compaction_cancels_watches_and_no_space_refuses_puts() {
    let server = TestServer::start().await.unwrap();
    let client = server.client();
    let mut watcher = client.watch(WatchCreateRequest { key: "key".into(), start_revision: 2, ..Default::default() }).unwrap();
    client.key("key").put("").await.unwrap();
    watcher.next().await.unwrap();
    assert_eq!(server.compact().await.unwrap(), 2);
    assert!(matches!(watcher.next().await, Ok(Some(WatchMessage::Compacted { revision: 2 }))));

    // This watch replays revisions from before its listing to detect a restored store. A compaction must still make it list again.
    client.key("other").put("").await.unwrap();
    let mut updates = client.prefix("key").list_then_watch();
    assert!(matches!(updates.next().await, Ok(ListUpdate::Snapshot(_))));
    let is_listed_again = async || {
        server.compact().await.unwrap();
        match tokio::time::timeout(Duration::from_millis(200), updates.next()).await {
            Ok(Ok(ListUpdate::Snapshot(_))) => Ok(()),
            other => Err(format!("{other:?}")),
        }
    };
    eventually("a second listing", TIMEOUT, is_listed_again).await;

    server.set_no_space(true).await.unwrap();
    assert_eq!(client.key("key").put("").await.unwrap_err().kind(), ErrorKind::NoSpace);
    server.set_no_space(false).await.unwrap();
    client.key("key").put("").await.unwrap();
}

#[tokio::test]
#[ignore = "slow"]
async fn members_stop_restart_and_transfer_leadership() {
    let mut options = TestOptions::default();
    (options.members, options.config.snapshot_catchup_entries) = (3, 0);
    let cluster = TestCluster::start_with(options).await.unwrap();
    assert_eq!(cluster.move_leader(Some(2)).await.unwrap(), 2);
    cluster.stop_member(2).await.unwrap();
    assert_eq!(plain(&cluster, 2).get("key").await.unwrap_err().code(), Code::Unavailable);
    // The small put goes into the first segment of the log. Once that segment is purged, the member needs a snapshot.
    plain(&cluster, 0).put("key", "").await.unwrap();
    for _ in 0..3 {
        plain(&cluster, 0).put("key", vec![0; 1 << 20]).await.unwrap();
    }
    until_metric(&cluster, cluster.leader().await.unwrap(), "quorate_wal_segments", 1).await;
    cluster.start_member(2).await.unwrap();
    until_metric(&cluster, 2, "etcd_network_snapshot_receive_success", 1).await;
    assert!(plain(&cluster, 2).get("key").await.unwrap().is_some());

    cluster.stop_member(0).await.unwrap();
    cluster.lose_quorum().await.unwrap();
    assert_eq!(plain(&cluster, 1).health().await.unwrap(), 503);
    assert_eq!(cluster.advance(HOUR).await.unwrap_err().kind(), ErrorKind::NoLeader);
    cluster.restore_quorum().await.unwrap();
    assert!(plain(&cluster, 0).get("key").await.unwrap().is_some());

    let address = plain(&cluster, 0).address();
    drop(cluster);
    std::net::TcpListener::bind(address).unwrap();
}

#[tokio::test]
async fn tls_and_root_user_survive_a_reset() {
    for tls in [TestTls::Server, TestTls::Mutual] {
        let mut options = TestOptions::default();
        (options.tls, options.root_password) = (Some(tls), Some(Secret::new("secret")));
        let cluster = TestCluster::start_with(options).await.unwrap();
        cluster.client().key("key").put("").await.unwrap();
        cluster.reset().await.unwrap();
        assert_eq!(cluster.client().key("key").get().await.unwrap(), None);
        let without_login = RemoteOptions::default().with_tls(cluster.tls_files().clone());
        let put = Client::remote(cluster.endpoints().to_vec(), without_login).unwrap().key("key").put("").await;
        assert_eq!(put.err().map(|error| error.kind()), (tls == TestTls::Server).then_some(ErrorKind::PermissionDenied));
    }
}

#[tokio::test]
async fn advance_expires_tokens() {
    let secret = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&secret, "a secret of at least thirty-two bytes").unwrap();
    for kind in ["simple".into(), format!("jwt,sign-method=HS256,priv-key={}", secret.path().display())] {
        let mut options = TestOptions::default();
        (options.root_password, options.config.auth_token) = (Some(Secret::new("secret")), kind);
        let cluster = TestCluster::start_with(options).await.unwrap();
        for _ in 0..2 {
            let root = User::log_in(&plain(&cluster, 0).channel(), "root", "secret").await.unwrap();
            let put = async || User::new(&plain(&cluster, 0).channel(), root.token.clone()).put("key", "").await;
            put().await.unwrap();
            cluster.advance(HOUR).await.unwrap();
            assert_eq!(put().await.unwrap_err().message(), "etcdserver: invalid auth token");
        }
    }
}

#[tokio::test]
async fn nodes_become_read_only_and_recover() {
    let mut dir = None;
    let mut nodes = TestNodes::start_with(4, |_, config| dir = Some(config.data_dir.clone())).await.unwrap();
    let roles: Vec<_> = (0..4).map(|number| nodes.node(number).unwrap().role()).collect();
    assert_eq!(roles, [Role::Server, Role::Server, Role::Server, Role::Client]);
    let client = nodes.node(3).unwrap().client().clone();
    let lease = client.lease_grant(0, 3600).await.unwrap().id;
    nodes.advance(HOUR).await.unwrap();
    assert!(client.lease_time_to_live(lease).await.unwrap().is_none());
    nodes.move_leader(Some(1)).await.unwrap();
    nodes.inject(Fault::lose_response().method("Put").prefix("key")).unwrap();
    assert_eq!(client.key("key").put("").await.unwrap_err().kind(), ErrorKind::OutcomeUnknown);

    nodes.inject(Fault::fail(ApplyError::PermissionDenied)).unwrap();
    client.key("health").get().await.unwrap();
    assert_eq!(nodes.pending_faults(), 1);
    nodes.clear_faults();

    nodes.lose_quorum().await.unwrap();
    assert_eq!(client.key("key").put("").await.unwrap_err().kind(), ErrorKind::Unavailable);
    nodes.restore_quorum().await.unwrap();
    assert!(client.key("key").get().await.unwrap().is_some());
    nodes.reset().await.unwrap();
    assert_eq!(nodes.node(3).unwrap().client().key("key").get().await.unwrap(), None);
    drop(nodes);
    assert!(!dir.unwrap().parent().unwrap().exists());
}
