//! Mirrors of a client, and of a node.

use std::time::{Duration, SystemTime};

use harness::eventually;
use harness::gate::Gate;
use quorate::client::RemoteOptions;
use quorate::embed::Role;
use quorate::proto::authpb::Permission;
use quorate::proto::etcdserverpb::{PutRequest, RangeRequest, TxnRequest};
use quorate::testing::{TestNodes, TestServer};
use quorate::{Client, Error, ErrorKind};

use crate::admin::cluster_with_alice;
use crate::{TIMEOUT, put, remote, single_member_config, start_member, text, until_mirrored, with_client_port, within};

#[tokio::test]
async fn mirror_follows_its_prefix_and_outlives_the_server() {
    let server = TestServer::start().await.unwrap();
    let client = remote(server.endpoints()).namespaced("tenant/");
    put(&client, "a/1", "old").await;
    let began = SystemTime::now();
    let mirror = client.mirror("a/").await.unwrap();
    let mut changes = mirror.changes();
    let first = mirror.get("a/1").unwrap();
    assert_eq!((first.value, first.revision), (client.key("a/1").get().await.unwrap(), 2));
    assert!(first.confirmed >= Some(began));
    let written = put(&client, "a/2", "new").await;
    within(changes.wait_for(|changed| *changed == written)).await.unwrap();
    // This write is outside the mirrored prefix, so the mirror gets no event for its revision.
    let unrelated = put(&client, "b", "").await;
    within(mirror.wait_for(unrelated)).await.unwrap();
    drop(server);
    let listed = mirror.list("a/").unwrap();
    assert_eq!((text(&listed.value).as_str(), listed.revision), ("a/1=old a/2=new", unrelated));
    assert_eq!(text(&mirror.read(|view| view.range(RangeRequest::prefix("a/").with_limit(1))).unwrap().value), "a/1=old");
    for outside in [mirror.get("b").map(drop), mirror.list("a").map(drop), mirror.list("").map(drop)] {
        assert!(matches!(outside, Err(Error::NotMirrored(_))), "{outside:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn view_keeps_its_revision_during_writes_and_compaction() {
    let (_dir, server) = start_member(single_member_config).await;
    let client = server.client();
    put(&client, "a", "old").await;
    let mirror = client.mirror("").await.unwrap();
    let seen = mirror.read(|view| {
        let overwrite = async { client.compact(put(&client, "a", "new").await).await };
        tokio::task::block_in_place(|| tokio::runtime::Handle::current().block_on(overwrite))?;
        view.get("a")
    });
    assert_eq!(seen.unwrap().value.unwrap().value, "old");
    assert_eq!(mirror.get("a").unwrap().value.unwrap().value, "new");
    server.shutdown().await.unwrap();
    assert!(matches!(mirror.get("a"), Err(Error::Stopped)));
    assert!(matches!(within(mirror.wait_for(100)).await, Err(Error::Stopped)));
}

#[tokio::test]
async fn mirror_over_its_limit_fails_all_reads() {
    let server = TestServer::start().await.unwrap();
    let (client, large) = (remote(server.endpoints()), "x".repeat(600));
    put(&client, "a/1", &large).await;
    let mirror = client.mirror_with(["a/"], 1000).await.unwrap();
    within(mirror.wait_for(put(&client, "a/1", &large).await)).await.unwrap();
    let beyond = put(&client, "a/2", &large).await;
    assert!(matches!(within(mirror.wait_for(beyond)).await, Err(Error::MirrorTooLarge { limit: 1000 })));
    assert!(matches!(mirror.get("a/1"), Err(Error::MirrorTooLarge { .. })));
    assert!(matches!(client.mirror_with(["a/"], 1000).await, Err(Error::MirrorTooLarge { .. })));
}

#[tokio::test]
async fn mirror_needs_permission_for_its_prefixes_only() {
    let (cluster, alice) = cluster_with_alice([Permission::prefix("a/"), Permission::prefix("c/")]).await;
    let mirror = alice.mirror_with(["c/", "a/", "a/1"], usize::MAX).await.unwrap();
    let _ = cluster.client().txn(TxnRequest::new().then(PutRequest::new("a/1", "1")).then(PutRequest::new("c/1", "1"))).await.unwrap();
    until_mirrored(&mirror, "a/", "a/1=1").await;
    assert_eq!(text(&mirror.list("c/").unwrap().value), "c/1=1");
    assert_eq!(alice.mirror("b/").await.unwrap_err().kind(), ErrorKind::PermissionDenied);
}

#[tokio::test]
#[ignore = "slow"]
async fn restarted_node_reads_its_mirror_without_servers() {
    let mut dirs = Vec::new();
    let configure = |_, config: &mut quorate::embed::EmbedConfig| {
        (config.mirror, config.namespace) = (vec!["volumes/".into()], "tenant/".into());
        dirs.push(config.data_dir.join("mirror/keys"));
    };
    let mut nodes = TestNodes::start_with(2, configure).await.unwrap();
    let (server, client) = (nodes.node(0).unwrap(), nodes.node(1).unwrap());
    assert_eq!((server.role(), client.role()), (Role::Server, Role::Client));
    let written = put(client.client(), "volumes/a", "1").await;
    for (node, source) in [(server, "server"), (client, "copy")] {
        within(node.mirror().unwrap().wait_for(written)).await.unwrap();
        assert_eq!(node.health_json()["mirror"]["source"], source);
    }
    nodes.lose_quorum().await.unwrap();
    assert!(!dirs[0].exists());
    nodes.stop_node(1).await.unwrap();
    nodes.start_node(1).await.unwrap();
    let read = nodes.node(1).unwrap().mirror().unwrap().list("volumes/").unwrap();
    assert!(text(&read.value) == "volumes/a=1" && read.revision >= written && read.confirmed.is_some(), "{read:?}");

    // The node does not know yet that it is read-only.
    let client = nodes.node(1).unwrap().client();
    assert_eq!(crate::endpoint::read_stale(client, "volumes/").await.unwrap(), "volumes/a=1");
    // A read in flight fails too, when the node becomes read-only.
    let refused =
        eventually("the node is read-only", TIMEOUT, async || match client.key("volumes/a").get().await.unwrap_err().to_string() {
            error if error.contains("read-only") => Ok(error),
            error => Err(error),
        });
    assert!(refused.await.contains("read the mirror instead"));
    let stale = client.range(RangeRequest::prefix("volumes/").with_serializable(true)).await.unwrap();
    assert_eq!(text(&stale.key_values().unwrap()), "volumes/a=1");

    nodes.stop_node(1).await.unwrap();
    let mut bytes = std::fs::read(&dirs[1]).unwrap();
    bytes[20] ^= 1;
    std::fs::write(&dirs[1], bytes).unwrap();
    nodes.start_node(1).await.unwrap();
    let mirror = nodes.node(1).unwrap().mirror().unwrap().clone();
    assert_eq!(mirror.get("volumes/a").unwrap_err().kind(), ErrorKind::Unavailable);
    nodes.restore_quorum().await.unwrap();
    until_mirrored(&mirror, "volumes/", "volumes/a=1").await;
}

#[tokio::test]
async fn node_warns_of_a_mirror_beyond_its_limit() {
    let nodes = TestNodes::start_with(2, |_, config| (config.mirror, config.mirror_max_bytes) = (vec!["a/".into()], 50)).await.unwrap();
    let node = nodes.node(1).unwrap();
    put(node.client(), "a/1", "1").await;
    let warns = async || Some(node.health_json()["warnings"][0]["id"].clone()).filter(|id| id == "mirror-failed").ok_or("it does not");
    eventually("the node warns", TIMEOUT, warns).await;
}

#[tokio::test]
async fn reader_can_demand_a_maximum_age() {
    let nodes = TestNodes::start_with(1, |_, config| config.mirror = vec!["a/".into()]).await.unwrap();
    let node = nodes.node(0).unwrap();
    let read = eventually("the mirror is confirmed", TIMEOUT, async || node.mirror().unwrap().get("a/1")?.no_older_than(TIMEOUT)).await;
    tokio::time::sleep(Duration::from_millis(20)).await;
    let refused = read.no_older_than(Duration::from_millis(10)).unwrap_err();
    assert!(matches!(refused, Error::MirrorStale { age: Some(_) }), "{refused}");
    assert!(node.metrics().text().contains("\nquorate_mirror_age_seconds "));
}

#[tokio::test]
async fn pages_are_limited_in_bytes_even_if_large_values_follow_small_ones() {
    let server = TestServer::start().await.unwrap();
    let client = remote(server.endpoints());
    let _ = client.txn((0..100).fold(TxnRequest::new(), |txn, number| txn.then(PutRequest::new(format!("a/{number}"), "")))).await.unwrap();
    for number in 0..10 {
        put(&client, &format!("b/{number}"), &"x".repeat(1 << 20)).await;
    }
    let mut pages = client.pages(RangeRequest::prefix("")).unwrap();
    let mut keys = 0;
    while let Some(page) = pages.next().await.unwrap() {
        assert!(page.iter().map(|kv| kv.value.len()).sum::<usize>() <= 4 << 20);
        keys += page.len();
    }
    assert_eq!(keys, 110);
}

#[tokio::test]
async fn page_that_takes_longer_than_the_timeout_arrives() {
    let (_dir, server) = start_member(with_client_port).await;
    put(&server.client(), "a/1", &"x".repeat(1 << 20)).await;
    let gate = Gate::new(server.client_addrs()[0]).await;
    // At least 16 reads, and so more than the 2 s after which a silent member is left.
    gate.change(0, |[_, responses]| responses.pause = Duration::from_millis(150));
    let client = Client::remote(gate.url(), RemoteOptions::default().with_request_timeout(Duration::from_secs(4))).unwrap();
    assert_eq!(client.prefix("a/").list().await.unwrap().kvs.len(), 1);
}
