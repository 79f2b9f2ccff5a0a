//! The local etcd endpoint of a node.

use std::time::Duration;

use harness::raw::http_get;
use harness::secure::Pki;
use harness::watch::WatchStream;
use harness::{Clients, eventually, free_addresses};
use quorate::client::{RemoteOptions, Secret, TlsFiles, WatchMessage};
use quorate::embed::{Access, Backend, EmbedConfig, Node, TlsMode, Token};
use quorate::proto::authpb::Permission;
use quorate::proto::etcdserverpb::kv_client::KvClient;
use quorate::proto::etcdserverpb::watch_request::RequestUnion;
use quorate::proto::etcdserverpb::{RangeRequest, WatchCreateRequest};
use quorate::testing::{Fault, TestCluster, TestNodes, TestOptions, TestServer, TestTls};
use quorate::{ApplyError, Client, ErrorKind, Url};
use tempfile::TempDir;

use crate::admin::add_user;
use crate::{TIMEOUT, channel, login, put, remote, text, until_mirrored, url, within};

pub async fn read_stale(client: &Client, prefix: &str) -> quorate::Result<String> {
    Ok(text(&client.range(RangeRequest::prefix(prefix).with_serializable(true)).await?.key_values()?))
}

/// Waits until the endpoint serves the mirror's latest revision.
pub async fn until_answered_locally(node: &Node) {
    let is_served = async || match node.health_json()["mirror"].clone() {
        mirror if mirror["revision"].is_i64() && mirror["servedRevision"] == mirror["revision"] => Ok(()),
        mirror => Err(mirror),
    };
    eventually("the mirror is served", TIMEOUT, is_served).await;
}

/// Configures a node that uses a test cluster as its external etcd. Also returns the URL of the node's endpoint.
fn node_config(cluster: &TestCluster, dir: &TempDir) -> (EmbedConfig, Url) {
    let own = free_addresses(1)[0];
    let config = EmbedConfig::default().with_backend(Backend::Etcd).with_addr(cluster.endpoints().to_vec()).with_data_dir(dir.path());
    (config.with_mirror(["a/"]).with_listen_ip(own.ip()).with_client_port(own.port()), url(own))
}

/// The endpoint stands in for the store. A server on loopback even takes its port over.
#[tokio::test]
async fn endpoint_shows_the_full_keys_of_a_namespace() {
    let server = TestServer::start().await.unwrap();
    let dir = tempfile::tempdir().unwrap();
    let (config, endpoint) = node_config(&server, &dir);
    let node = Node::supervise(config.with_namespace("app/")).await.unwrap();
    let caller = remote(&[endpoint]);

    put(&caller, "app/a/1", "x").await;
    until_mirrored(node.mirror().unwrap(), "a/", "a/1=x").await;
    assert_eq!(read_stale(&caller, "app/a/").await.unwrap(), "app/a/1=x");
    node.shutdown().await.unwrap();
}

#[tokio::test]
async fn member_list_has_a_url_of_the_endpoint_that_its_callers_can_use() {
    let cluster = TestCluster::start(3).await.unwrap();
    let pki = Pki::new();
    for (origin, names) in [
        ("http://127.0.0.1", None),
        ("https://127.0.0.1", Some(&["localhost", "127.0.0.1"][..])),
        ("https://localhost", Some(&["localhost"])),
    ] {
        let dir = tempfile::tempdir().unwrap();
        let mut config = node_config(&cluster, &dir).0.with_client_port(harness::ports::free_port());
        config.listen_ip = None;
        let mut options = RemoteOptions::default();
        if let Some(names) = names {
            let (cert, key) = pki.ca.sign("node", names).write(pki.dir.path(), "node");
            config.tls = pki.client_files().with_cert(cert).with_key(key);
            options = pki.options();
        }
        let endpoint = format!("{origin}:{}", config.client_port);
        let node = Node::supervise(config).await.unwrap();

        let caller = Client::remote(&endpoint, options).unwrap();
        let is_listed = async || {
            let answering = caller.member_status().await.ok()?.header?.member_id;
            let mut expected = cluster.client().member_list().await.ok()?;
            expected.iter_mut().find(|member| member.id == answering)?.client_urls.push(endpoint.clone());
            (caller.member_list().await.ok()? == expected).then_some(())
        };
        harness::until_some(&format!("{endpoint} is listed"), is_listed).await;
        node.shutdown().await.unwrap();
    }
}

#[tokio::test]
async fn shortage_at_the_endpoint_shows_in_the_nodes_metrics_and_health() {
    let server = TestServer::start().await.unwrap();
    let dir = tempfile::tempdir().unwrap();
    let (config, endpoint) = node_config(&server, &dir);
    let node = Node::supervise(config.with_memory_limit(128 << 20)).await.unwrap();
    let get = |path| http_get(&endpoint.to_string(), path).unwrap();
    until_answered_locally(&node).await;
    assert!(!get("/v1/health").contains("memory-pressure"));

    let mut stream = WatchStream::open(&Clients::connect(&endpoint.to_string()).await.watch).await;
    for _ in 0..64 {
        stream.send(RequestUnion::CreateRequest(WatchCreateRequest::key("a/".repeat(500_000)))).await;
    }
    stream.until(TIMEOUT, |_| false).await;

    for page in [node.health_json().to_string(), get("/status.json")] {
        assert!(page.contains("memory-pressure"), "{page}");
    }
    for page in [node.metrics().text(), get("/metrics"), get("/proxy/metrics")] {
        let value = |name| page.lines().find_map(|line| line.strip_prefix(name)?.trim().parse::<u64>().ok()).unwrap();
        assert!(value("quorate_memory_pool_bytes") < 128 << 20);
        assert!(value(r#"quorate_requests_refused_total{reason="watches"}"#) > 0);
    }
    node.shutdown().await.unwrap();
}

#[tokio::test]
async fn endpoint_hides_the_mirror_once_the_store_has_users() {
    let (server, dir) = (TestServer::start().await.unwrap(), tempfile::tempdir().unwrap());
    let (mut config, endpoint) = node_config(&server, &dir);
    (config.username, config.password) = ("root".into(), Secret::new("root"));
    let node = Node::supervise(config.clone()).await.unwrap();
    let login = |name| login(endpoint.clone(), name);
    let anonymous = Client::remote(endpoint.clone(), RemoteOptions::default().with_request_timeout(Duration::from_secs(30))).unwrap();
    put(&anonymous, "a/public", "1").await;
    assert_eq!(read_stale(&anonymous, "a/").await.unwrap(), "a/public=1");
    add_user(&anonymous, "root", []).await;
    add_user(&anonymous, "alice", [Permission::key("a/public")]).await;
    until_answered_locally(&node).await;
    let mut earlier = anonymous.prefix("a/").watch().unwrap();
    within(earlier.started()).await.unwrap();
    anonymous.auth_enable().await.unwrap();
    put(&login("root"), "a/secret", "2").await;
    assert_eq!(within(earlier.next()).await.unwrap_err().kind(), ErrorKind::PermissionDenied);
    until_mirrored(node.mirror().unwrap(), "a/", "a/public=1 a/secret=2").await;
    for caller in [&anonymous, &login("alice")] {
        assert_eq!(read_stale(caller, "a/").await.unwrap_err().kind(), ErrorKind::PermissionDenied);
        assert_eq!(within(caller.prefix("a/").watch().unwrap().next()).await.unwrap_err().kind(), ErrorKind::PermissionDenied);
        assert_eq!(caller.key("a/secret").put("3").await.unwrap_err().kind(), ErrorKind::PermissionDenied);
    }
    assert_eq!(read_stale(&login("root"), "a/").await.unwrap(), "a/public=1 a/secret=2");
    drop(server);
    node.shutdown().await.unwrap();
    let node = Node::supervise(config).await.unwrap();
    assert!(node.mirror().unwrap().get("a/secret").unwrap().value.is_some());
    let mut plain = KvClient::new(channel(&endpoint).await);
    within(node.availability().wait_for(|now| now.access == Access::ReadOnly)).await.unwrap();
    assert_eq!(plain.range(RangeRequest::prefix("a/").with_serializable(true)).await.unwrap_err().code(), tonic::Code::Unavailable);
    // The request timeout is longer than the test's timeout, so the test fails if the client retries.
    let caller = Client::remote(endpoint, RemoteOptions::default().with_request_timeout(2 * TIMEOUT)).unwrap();
    for refused in [within(caller.key("a/1").put("")).await.unwrap_err(), within(caller.key("a/1").get()).await.unwrap_err()] {
        assert!(refused.kind() == ErrorKind::Unavailable && refused.to_string().contains("read-only"), "{refused}");
    }
}

#[tokio::test]
async fn endpoint_withholds_changes_that_the_store_has_not_shown_to_be_public() {
    let (server, dir) = (TestServer::start().await.unwrap(), tempfile::tempdir().unwrap());
    let (config, endpoint) = node_config(&server, &dir);
    let mut node = Node::supervise(config.clone()).await.unwrap();
    within(node.mirror().unwrap().wait_for(put(server.client(), "a/1", "checked").await)).await.unwrap();
    until_answered_locally(&node).await;
    server.inject(Fault::fail(ApplyError::NoLeader).method("Range").prefix("quorate-access").count(1_000_000)).unwrap();
    // Wait until an access check fails: a check that started before the fault was injected could still approve the next write.
    let is_checking = async || {
        assert_eq!(read_stale(&remote(std::slice::from_ref(&endpoint)), "a/").await.unwrap(), "a/1=checked");
        (server.pending_faults() < 1_000_000).then_some(()).ok_or("no check has failed")
    };
    eventually("a check fails", TIMEOUT, is_checking).await;
    within(node.mirror().unwrap().wait_for(put(server.client(), "a/1", "unchecked").await)).await.unwrap();
    drop(server);
    for _ in 0..2 {
        assert_eq!(read_stale(&remote(std::slice::from_ref(&endpoint)), "a/").await.unwrap(), "a/1=checked");
        node.shutdown().await.unwrap();
        node = Node::supervise(config.clone()).await.unwrap();
    }
}

#[tokio::test]
async fn endpoint_shows_no_history_that_the_store_has_compacted() {
    let (server, dir) = (TestServer::start().await.unwrap(), tempfile::tempdir().unwrap());
    let (config, endpoint) = node_config(&server, &dir);
    let (node, caller) = (Node::supervise(config).await.unwrap(), remote(&[endpoint]));
    until_answered_locally(&node).await;
    let (old, new) = (put(&caller, "a/1", "old").await, put(&caller, "a/1", "new").await);
    within(node.mirror().unwrap().wait_for(new)).await.unwrap();
    caller.compact(new).await.unwrap();
    // Retry, because the endpoint treats a slow response from the store as an outage, and then serves the history from its mirror.
    let is_refused = async || {
        let read = caller.range(RangeRequest::key("a/1").with_serializable(true).with_revision(old)).await.map_err(|error| error.kind());
        let watched = caller.watch(WatchCreateRequest::key("a/1").with_start_revision(old)).unwrap().next().await.unwrap();
        let is_refused = read == Err(ErrorKind::Compacted) && watched == Some(WatchMessage::Compacted { revision: new });
        is_refused.then_some(()).ok_or(format!("{read:?}, {watched:?}"))
    };
    eventually("the history is refused", TIMEOUT, is_refused).await;
}

#[tokio::test]
async fn endpoint_admits_other_certificates_only_from_a_named_ca() {
    let pki = Pki::new();
    let dir = pki.dir.path();
    let server = quorate::Server::start(pki.server(&dir.join("store"))).await.unwrap();
    let store: Url = format!("https://{}", server.client_addrs()[0]).parse().unwrap();
    let files = |name: &str| {
        let (cert, key) = pki.ca.sign(name, &["127.0.0.1"]).write(dir, name);
        // The file has the whole chain, and the issuer in it must not become trusted.
        std::fs::write(&cert, std::fs::read_to_string(&cert).unwrap() + &pki.ca.pem).unwrap();
        pki.client_files().with_cert(cert).with_key(key)
    };
    let (own, other) = (files("node"), files("other"));

    for is_ca_named in [false, true] {
        let port = harness::ports::free_port();
        let config = EmbedConfig::default().with_backend(Backend::Etcd).with_addr([store.clone()]).with_data_dir(dir.join("node"));
        let mut config = config.with_mirror(["a/"]).with_client_port(port);
        config.etcd_tls = own.clone();
        config.tls = if is_ca_named { own.clone() } else { TlsFiles::default() };
        let node = Node::supervise(config).await.unwrap();

        let put_as = async |files: &TlsFiles, limit| {
            let options = RemoteOptions::default().with_tls(files.clone()).with_request_timeout(limit);
            Client::remote(format!("https://127.0.0.1:{port}"), options).unwrap().key("a/1").put("").await
        };
        put_as(&own, TIMEOUT).await.unwrap();
        assert_eq!(put_as(&other, if is_ca_named { TIMEOUT } else { Duration::from_secs(1) }).await.is_ok(), is_ca_named);
        node.shutdown().await.unwrap();
    }
}

#[tokio::test]
async fn endpoint_needs_a_certificate_and_does_not_lend_the_nodes() {
    let mut options = TestOptions::default();
    options.tls = Some(TestTls::Mutual);
    let (cluster, dir) = (TestCluster::start_with(options).await.unwrap(), tempfile::tempdir().unwrap());
    let (mut config, _) = node_config(&cluster, &dir);
    let port = harness::ports::free_port();
    (config.etcd_tls, config.listen_ip, config.client_port) = (cluster.tls_files().clone(), None, port);
    let node = Node::supervise(config).await.unwrap();
    put(node.client(), "a/1", "1").await;
    let connect = |scheme, tls, seconds| {
        let options = RemoteOptions::default().with_tls(tls).with_request_timeout(Duration::from_secs(seconds));
        Client::remote(format!("{scheme}://127.0.0.1:{port}").parse::<Url>().unwrap(), options).unwrap()
    };
    let without_certificate = TlsFiles { ca: cluster.tls_files().ca.clone(), ..TlsFiles::default() };
    for refused in [connect("http", TlsFiles::default(), 1), connect("https", without_certificate, 1)] {
        assert_eq!(read_stale(&refused, "a/").await.unwrap_err().kind(), ErrorKind::Unavailable);
    }
    let certified = connect("https", cluster.tls_files().clone(), 30);
    assert!(certified.key("a/1").get().await.unwrap().is_some());
    // The test cluster's certificate names the user root.
    add_user(cluster.client(), "root", []).await;
    cluster.client().auth_enable().await.unwrap();
    assert!(node.client().key("a/1").get().await.unwrap().is_some());
    assert_eq!(certified.key("a/1").get().await.unwrap_err().kind(), ErrorKind::PermissionDenied);
}

#[tokio::test]
async fn endpoint_with_the_clusters_own_ca_survives_a_restart_without_servers() {
    let mut configs = Vec::new();
    let configure = |_, config: &mut EmbedConfig| {
        (config.token, config.tls_mode) = (Token::new(b"a token that is long enough for TLS"), TlsMode::Required);
        config.mirror = vec![String::new()];
        configs.push(config.clone());
    };
    let mut nodes = TestNodes::start_with(2, configure).await.unwrap();
    put(nodes.node(1).unwrap().client(), "a/1", "1").await;
    until_mirrored(nodes.node(1).unwrap().mirror().unwrap(), "a/", "a/1=1").await;
    until_answered_locally(nodes.node(1).unwrap()).await;
    let dir = tempfile::tempdir().unwrap();
    quorate::embed::admin::Admin::new(&configs[1]).unwrap().issue_credentials(dir.path(), &Default::default()).await.unwrap();
    let tls = TlsFiles::default()
        .with_ca(dir.path().join("ca.crt"))
        .with_cert(dir.path().join("client.crt"))
        .with_key(dir.path().join("client.key"));
    nodes.lose_quorum().await.unwrap();
    nodes.stop_node(1).await.unwrap();
    nodes.start_node(1).await.unwrap();
    let endpoint: Url = format!("https://127.0.0.1:{}", configs[1].client_port).parse().unwrap();
    assert_eq!(read_stale(&Client::remote(endpoint, RemoteOptions::default().with_tls(tls)).unwrap(), "a/").await.unwrap(), "a/1=1");
}
