//! A node's gRPC channel for other client libraries, and the handles that must survive a change of its role.

use harness::watch::Watch;
use harness::{eventually, until};
use quorate::client::Secret;
use quorate::embed::{Backend, EmbedConfig, Node, Role, TlsMode, Token};
use quorate::proto::authpb::Permission;
use quorate::proto::etcdserverpb::kv_client::KvClient;
use quorate::proto::etcdserverpb::lease_client::LeaseClient;
use quorate::proto::etcdserverpb::{LeaseGrantRequest, PutRequest, RangeRequest, WatchCreateRequest};
use quorate::proto::v3electionpb::LeaderRequest;
use quorate::proto::v3electionpb::election_client::ElectionClient;
use quorate::reexports::prometheus_client::encoding::text::encode;
use quorate::reexports::prometheus_client::registry::Registry;
use quorate::testing::TestNodes;
use tonic::Code;

use crate::admin::cluster_with_alice;
use crate::{TIMEOUT, put, text, within};

#[tokio::test]
async fn channel_and_registered_metrics_follow_the_role() {
    let configure = |_, config: &mut EmbedConfig| {
        config.token = Token::new(b"a token that is long enough for TLS");
        config.tls_mode = TlsMode::Required;
        config.namespace = "app/".into();
    };
    let nodes = TestNodes::start_with(4, configure).await.unwrap();
    let mut hosts = Vec::new();
    for node in [0, 3].map(|number| nodes.node(number).unwrap()) {
        let mut registry = Registry::default();
        node.metrics().register(&mut registry);
        let channel = node.channel();
        let watch = within(Watch::confirmed(channel.clone(), WatchCreateRequest::prefix(""), false)).await;
        hosts.push((node, channel, watch, registry));
    }

    for (round, roles) in [[Role::Server, Role::Client], [Role::Client, Role::Server]].into_iter().enumerate() {
        if round == 1 {
            eventually("the server is drained", TIMEOUT, async || nodes.node(0).unwrap().drain().await).await;
        }
        for (number, ((node, channel, watch, registry), role)) in hosts.iter_mut().zip(roles).enumerate() {
            until("the node has its role", async || node.role() == role).await;
            let mut scrape = String::new();
            encode(&mut scrape, registry).unwrap();
            assert_eq!(scrape.contains("etcd_server_has_leader"), role == Role::Server, "{role:?}");

            let key = format!("{round}/{number}");
            let write = async || {
                let lease = LeaseClient::new(channel.clone()).lease_grant(LeaseGrantRequest { id: 0, ttl: 600 }).await?.into_inner().id;
                KvClient::new(channel.clone()).put(PutRequest::new(&key, "").with_lease(lease)).await
            };
            eventually("a write through the channel", TIMEOUT, write).await;
            assert!(eventually("a read", TIMEOUT, async || node.client().key(&key).get().await).await.is_some());
            loop {
                let events = within(watch.answers.message()).await.unwrap().unwrap().events;
                if events.iter().any(|event| event.kv.as_ref().unwrap().decode().unwrap().key == key) {
                    break;
                }
            }
        }
    }
}

#[tokio::test]
async fn channel_has_the_nodes_login_at_an_external_etcd() {
    let (cluster, _) = cluster_with_alice([Permission::prefix("a/")]).await;
    put(cluster.client(), "a/1", "x").await;
    let dir = tempfile::tempdir().unwrap();
    let mut config = EmbedConfig::default().with_backend(Backend::Etcd).with_addr(cluster.endpoints().to_vec()).with_data_dir(dir.path());
    config.username = "alice".into();
    config.password = Secret::new("alice");
    let node = Node::supervise(config).await.unwrap();
    harness::nodes::until_writable([&node]).await;

    let mut kv = KvClient::new(node.channel());
    assert_eq!(text(&kv.range(RangeRequest::key("a/1")).await.unwrap().get_ref().key_values().unwrap()), "a/1=x");
    assert_eq!(kv.range(RangeRequest::key("b")).await.unwrap_err().code(), Code::PermissionDenied);
    let vacant = ElectionClient::new(node.channel()).leader(LeaderRequest { name: "a/election".into() }).await.unwrap_err();
    assert_eq!(vacant.message(), "election: no leader");

    let mut watch = Watch::confirmed(node.channel(), WatchCreateRequest::prefix("a/"), false).await;
    node.shutdown().await.unwrap();
    assert!(within(watch.answers.message()).await.is_err());
    assert!(within(kv.range(RangeRequest::key("a/1"))).await.is_err());
}
