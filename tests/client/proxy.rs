//! The standalone proxy, and the services that it shares with a node's endpoint.

use futures_util::TryStreamExt;
use harness::eventually;
use harness::watch::Watch;
use quorate::client::{ListUpdate, WatchMessage};
use quorate::internals::cli::{self, Invocation};
use quorate::proto::etcdserverpb::kv_client::KvClient;
use quorate::proto::etcdserverpb::lease_client::LeaseClient;
use quorate::proto::etcdserverpb::watch_client::WatchClient;
use quorate::proto::etcdserverpb::watch_request::RequestUnion;
use quorate::proto::etcdserverpb::{
    LeaseKeepAliveRequest, PutRequest, RangeRequest, WatchCancelRequest, WatchCreateRequest, WatchProgressRequest, WatchRequest,
    WatchResponse,
};
use quorate::proto::v3lockpb::lock_client::LockClient;
use quorate::proto::v3lockpb::{LockRequest, UnlockRequest};
use quorate::proxy::GrpcProxy;
use quorate::testing::{Fault, TestCluster, TestServer};
use quorate::{ApplyError, Client, ErrorKind};
use tempfile::TempDir;
use tokio::sync::mpsc;
use tokio_stream::wrappers::UnboundedReceiverStream;

use crate::endpoint::read_stale;
use crate::{TIMEOUT, channel, login, put, remote, text, url, within};

struct Running {
    proxy: GrpcProxy,
    url: String,
    client: Client,
    _dir: TempDir,
}

/// Parses the arguments after `grpc-proxy`.
pub fn parse(args: &[&str]) -> quorate::Result<quorate::proxy::ProxyConfig> {
    let invocation = cli::parse(["grpc-proxy"].iter().chain(args).map(Into::into), [], |_| unreachable!())?;
    let Invocation::Proxy(command) = invocation else { panic!("{args:?} starts no proxy") };
    Ok(command.config)
}

async fn start(cluster: &TestCluster, flags: &[&str]) -> Running {
    let (dir, endpoints) =
        (tempfile::tempdir().unwrap(), cluster.endpoints().iter().map(ToString::to_string).collect::<Vec<_>>().join(","));
    let args = ["start", "--listen-addr=127.0.0.1:0", "--endpoints", &endpoints, "--data-dir", dir.path().to_str().unwrap()];
    let proxy = GrpcProxy::start(parse(&[&args, flags].concat()).unwrap()).await.unwrap();
    let address = url(proxy.client_addrs()[0]);
    Running { proxy, url: address.to_string(), client: remote(&[address]), _dir: dir }
}

/// Waits until a read under `a/` no longer reaches the store.
async fn until_local(cluster: &TestCluster, running: &Running, prefix: &str) {
    cluster.inject(Fault::fail(ApplyError::NotCapable).method("Range").prefix(format!("{prefix}a/probe")).count(1_000_000)).unwrap();
    eventually("the mirror answers", TIMEOUT, async || read_stale(&running.client, "a/probe").await).await;
    cluster.clear_faults();
}

#[tokio::test]
async fn every_service_is_forwarded_across_a_failover() {
    let cluster = TestCluster::start(3).await.unwrap();
    let running = start(&cluster, &["--advertise-client-url", "proxy.example:1"]).await;
    let client = &running.client;
    let mut watcher = client.prefix("a/").watch().unwrap();
    within(watcher.started()).await.unwrap();
    let session = client.session(600).await.unwrap();
    cluster.stop_member(0).await.unwrap();
    assert_eq!(client.lease_keep_alive(session.lease()).await.unwrap(), 600);
    let written = client.key("a/1").put_with_lease("1", session.lease()).await.unwrap().header.unwrap().revision;
    assert_eq!(within(watcher.next()).await.unwrap().unwrap().revision(), written);
    assert_eq!(client.lease_time_to_live(session.lease()).await.unwrap().unwrap().keys, ["a/1"]);
    let mut locks = LockClient::new(channel(&running.url).await);
    let key = locks.lock(LockRequest { name: "lock".into(), lease: session.lease() }).await.unwrap().into_inner().key;
    locks.unlock(UnlockRequest { key }).await.unwrap();
    assert_eq!(client.member_list().await.unwrap()[0].client_urls, ["proxy.example:1"]);
    assert!(client.member_status().await.unwrap().leader != 0 && client.backup_to(&mut Vec::new()).await.unwrap() > 0);
    assert_eq!(client.compact(written + 100).await.unwrap_err().kind(), ErrorKind::FutureRevision);
    running.proxy.shutdown().await;
}

#[tokio::test]
async fn only_watches_that_require_a_leader_end_with_the_store() {
    let cluster = TestServer::start().await.unwrap();
    let running = start(&cluster, &["--mirror=a/"]).await;
    until_local(&cluster, &running, "").await;
    let open = async |key, wants_leader| Watch::confirmed(channel(&running.url).await, WatchCreateRequest::key(key), wants_leader).await;
    let demanding = [open("a/mirrored", true).await, open("forwarded", true).await];
    let mut patient = open("forwarded", false).await;

    cluster.stop_member(0).await.unwrap();
    for mut watch in demanding {
        assert_eq!(within(watch.answers.message()).await.unwrap_err().message(), "etcdserver: no leader");
    }

    cluster.start_member(0).await.unwrap();
    harness::nodes::put(cluster.client(), "forwarded", "").await;
    assert!(!within(patient.answers.message()).await.unwrap().unwrap().events.is_empty());
    let mut watcher = running.client.prefix("a/").watch().unwrap();
    within(watcher.started()).await.unwrap();
}

#[tokio::test]
async fn dropped_proxy_releases_its_directory() {
    let server = TestServer::start().await.unwrap();
    let Running { proxy, _dir: dir, .. } = start(&server, &["--mirror=all"]).await;
    drop(proxy);
    let args = ["start", "--listen-addr=127.0.0.1:0", "--mirror=all", "--endpoints", &server.endpoints()[0].to_string(), "--data-dir"];
    let config = parse(&[&args[..], &[dir.path().to_str().unwrap()]].concat()).unwrap();
    GrpcProxy::start(config).await.unwrap().shutdown().await;
}

#[tokio::test]
async fn watch_with_an_expired_token_continues_after_a_failover() {
    let server = TestServer::start().await.unwrap();
    let running = start(&server, &[]).await;
    crate::admin::add_user(&running.client, "root", []).await;
    running.client.auth_enable().await.unwrap();
    let mut watcher = login(url(running.proxy.client_addrs()[0]), "root").prefix("a/").watch().unwrap();
    within(watcher.started()).await.unwrap();
    server.advance(std::time::Duration::from_secs(3600)).await.unwrap();
    server.stop_member(0).await.unwrap();
    server.start_member(0).await.unwrap();
    let written = put(&login(server.endpoints()[0].clone(), "root"), "a/1", "1").await;
    assert_eq!(within(watcher.next()).await.unwrap().unwrap().revision(), written);
}

#[tokio::test]
async fn renewal_leaves_a_silent_member_even_if_the_others_reject_its_token() {
    let cluster = TestCluster::start(3).await.unwrap();
    let running = start(&cluster, &[]).await;
    let id = running.client.lease_grant(0, 600).await.unwrap().id;
    let mut leases = LeaseClient::new(channel(&running.url).await);
    let mut renew =
        async || leases.lease_keep_alive(tokio_stream::iter([LeaseKeepAliveRequest { id }])).await?.into_inner().message().await;

    // The faults would be used up if the proxy retried the rejected token.
    cluster.inject(Fault::delay(TIMEOUT).method("LeaseKeepAlive").member(0).count(1000)).unwrap();
    cluster.inject(Fault::fail(ApplyError::InvalidAuthToken).method("LeaseKeepAlive").count(12)).unwrap();
    assert_eq!(renew().await.unwrap_err().code(), tonic::Code::Unauthenticated);
    assert_eq!(eventually("a renewal", TIMEOUT, renew).await.unwrap().ttl, 600);
}

#[tokio::test]
async fn lost_write_is_not_repeated() {
    let server = TestServer::start().await.unwrap();
    let running = start(&server, &[]).await;
    server.inject(Fault::lose_response().method("Put")).unwrap();
    assert_eq!(running.client.key("a").put("1").await.unwrap_err().kind(), ErrorKind::OutcomeUnknown);
    assert_eq!(running.client.key("a").get().await.unwrap().unwrap().version, 1);
}

#[tokio::test]
async fn local_answers_equal_those_of_the_store() {
    let server = TestServer::start().await.unwrap();
    let running = start(&server, &["--namespace=tenant/", "--mirror=a/"]).await;
    until_local(&server, &running, "tenant/").await;
    let store = server.client().namespaced("tenant/");
    let mut revisions = Vec::new();
    for (key, value) in [("a/2", "x"), ("a/1", "z"), ("b", "y"), ("a/3", "y"), ("a/2", "w")] {
        revisions.push(put(&running.client, key, value).await);
    }
    // The proxy forwards reads until its mirror has these writes.
    until_local(&server, &running, "tenant/").await;
    assert_eq!(read_stale(&running.client, "a/2").await.unwrap(), "a/2=w");
    let all = RangeRequest::prefix("a/").with_serializable(true);
    let mut requests = vec![RangeRequest::key("a/1").with_serializable(true), all.clone().with_count_only(true)];
    for (sort_target, sort_order, limit, revision) in
        (0..5).flat_map(|target| [(target, 0, 2, 0), (target, 1, 0, revisions[2]), (target, 2, 2, 0)])
    {
        requests.push(RangeRequest { sort_target, sort_order, limit, revision, keys_only: sort_target == 1, ..all.clone() });
    }
    let mut expected = Vec::new();
    for request in &requests {
        expected.push(store.range(request.clone()).await.unwrap());
    }
    server.stop_member(0).await.unwrap();
    for (request, expected) in requests.into_iter().zip(expected) {
        let found = running.client.range(request.clone()).await.unwrap();
        assert_eq!(
            (found.key_values().unwrap(), found.count, found.more),
            (expected.key_values().unwrap(), expected.count, expected.more),
            "{request:?}"
        );
    }
    let mut plain = WatchStream::open(&running).await;
    plain.send(RequestUnion::CreateRequest(WatchCreateRequest::key("a/2").with_start_revision(revisions[4]).with_prev_kv(true)));
    assert!(plain.next().await.created);
    assert_eq!(text(&[plain.next().await.events[0].prev_kv.as_ref().unwrap().decode().unwrap()]), "a/2=x");
    let put = KvClient::new(channel(&running.url).await).put(PutRequest::new("a/1", "")).await;
    assert_eq!(put.unwrap_err().code(), tonic::Code::Unavailable);
}

struct WatchStream {
    requests: mpsc::UnboundedSender<WatchRequest>,
    responses: tonic::Streaming<WatchResponse>,
}

impl WatchStream {
    async fn open(running: &Running) -> WatchStream {
        let (requests, queue) = mpsc::unbounded_channel();
        let responses = WatchClient::new(channel(&running.url).await).watch(UnboundedReceiverStream::new(queue)).await;
        WatchStream { requests, responses: responses.unwrap().into_inner() }
    }

    fn send(&self, request: RequestUnion) {
        self.requests.send(WatchRequest { request_union: Some(request) }).unwrap();
    }

    async fn next(&mut self) -> WatchResponse {
        within(self.responses.message()).await.unwrap().unwrap()
    }
}

#[tokio::test]
async fn one_stream_mixes_local_and_forwarded_watches() {
    let server = TestServer::start().await.unwrap();
    let running = start(&server, &["--mirror=a/"]).await;
    until_local(&server, &running, "").await;
    let mut stream = WatchStream::open(&running).await;
    let with_id = |watch_id, request| WatchCreateRequest { watch_id, ..request };
    let (local, forwarded) = (WatchCreateRequest::prefix("a/"), WatchCreateRequest::prefix("b/"));
    for request in [forwarded.clone(), with_id(7, local), with_id(7, forwarded), WatchCreateRequest::range("a/2", "a/1")] {
        stream.send(RequestUnion::CreateRequest(request));
    }
    for (id, reason) in
        [(0, ""), (7, ""), (-1, "mvcc: duplicate watch ID provided on the WatchStream"), (-1, "mvcc: watcher range is empty")]
    {
        let response = stream.next().await;
        assert_eq!((response.created, response.watch_id, response.cancel_reason.as_str()), (true, id, reason));
    }
    let mut written = 0;
    for (key, id) in [("a/1", 7), ("b/1", 0)] {
        written = put(server.client(), key, "").await;
        let response = stream.next().await;
        assert_eq!((response.watch_id, response.header.unwrap().revision, response.events.len()), (id, written, 1));
    }
    // The stream reports no progress until the mirror has caught up with the forwarded event.
    let progress = eventually("a progress response", TIMEOUT, async || {
        stream.send(RequestUnion::ProgressRequest(WatchProgressRequest {}));
        tokio::time::timeout(std::time::Duration::from_millis(100), stream.next()).await
    });
    assert!(matches!(progress.await, WatchResponse { watch_id: -1, header: Some(header), .. } if header.revision == written));
    stream.send(RequestUnion::CancelRequest(WatchCancelRequest { watch_id: 7 }));
    while !stream.next().await.canceled {}
    put(server.client(), "a/2", "").await;
    put(server.client(), "b/2", "").await;
    loop {
        let response = stream.next().await;
        if !response.events.is_empty() {
            break assert_eq!(response.watch_id, 0);
        }
    }
}

#[tokio::test]
async fn restore_reaches_the_proxys_watchers() {
    let server = TestServer::start().await.unwrap();
    let running = start(&server, &["--mirror=a/"]).await;
    until_local(&server, &running, "").await;
    let mut updates = running.client.prefix("a/").list_then_watch();
    assert!(matches!(within(updates.next()).await.unwrap(), ListUpdate::Snapshot(_)));
    let mut forwarded = running.client.prefix("b/").watch().unwrap();
    within(forwarded.started()).await.unwrap();
    put(server.client(), "b/lost", "").await;
    put(server.client(), "a/lost", "").await;
    while !matches!(within(updates.next()).await.unwrap(), ListUpdate::Events(_)) {}
    within(forwarded.next()).await.unwrap();
    server.reset().await.unwrap();
    assert!(matches!(within(forwarded.next()).await.unwrap(), Some(WatchMessage::Compacted { .. })));
    while !matches!(within(updates.next()).await.unwrap(), ListUpdate::Snapshot(listing) if listing.kvs.is_empty()) {}
}

/// The watch has seen no event, so only the mirror can tell that the history differs.
#[tokio::test]
async fn restore_ends_an_idle_watch_of_the_mirror() {
    let server = TestServer::start().await.unwrap();
    for _ in 0..5 {
        put(server.client(), "b", "").await;
    }
    let longer_history = server.checkpoint().await.unwrap();
    server.reset().await.unwrap();
    put(server.client(), "a/lost", "").await;
    let running = start(&server, &["--mirror=a/"]).await;
    until_local(&server, &running, "").await;
    let mut stream = WatchStream::open(&running).await;
    stream.send(RequestUnion::CreateRequest(WatchCreateRequest::prefix("a/")));
    assert!(stream.next().await.created);

    server.restore(&longer_history).await.unwrap();
    assert_eq!(stream.next().await.compact_revision, 6);
}

#[tokio::test]
async fn watches_on_one_stream_are_independent_through_a_proxy() {
    let server = TestServer::start().await.unwrap();
    for flags in [&[][..], &["--mirror=a"]] {
        crate::watches::check_watches_are_independent(&start(&server, flags).await.client, false).await;
    }
}

#[tokio::test]
async fn renewals_of_one_stream_are_forwarded_concurrently_and_answered_in_order() {
    const LEASES: i64 = 20;
    let server = TestServer::start().await.unwrap();
    let running = start(&server, &[]).await;
    for id in 1..=LEASES {
        running.client.lease_grant(id, 600).await.unwrap();
    }
    let requests = || tokio_stream::iter((1..=LEASES + 1).map(|id| LeaseKeepAliveRequest { id }));
    let mut leases = LeaseClient::new(channel(&running.url).await);
    let responses = leases.lease_keep_alive(requests()).await.unwrap().into_inner();
    let renewed: Vec<_> = within(responses.map_ok(|response| (response.id, response.ttl)).try_collect()).await.unwrap();
    assert_eq!(renewed, (1..=LEASES).map(|id| (id, 600)).chain([(LEASES + 1, 0)]).collect::<Vec<_>>());
    // The store answers none of these. One at a time, they would take a timeout each to arrive, and the stream would fail before that.
    server.inject(Fault::delay(2 * TIMEOUT).method("LeaseKeepAlive").count(LEASES as u64)).unwrap();
    let _responses = leases.lease_keep_alive(requests()).await.unwrap();
    harness::until("all renewals reach the store", async || server.pending_faults() == 0).await;
}

#[tokio::test]
async fn read_sees_every_earlier_change_even_if_the_mirror_is_behind() {
    let server = TestServer::start().await.unwrap();
    let running = start(&server, &["--mirror=a/"]).await;
    until_local(&server, &running, "").await;
    let client = &running.client;
    let lease = client.lease_grant(0, 600).await.unwrap().id;
    server.inject(Fault::fail(ApplyError::NoLeader).method("Watch").count(1_000_000)).unwrap();
    server.inject(Fault::end_streams(ApplyError::NoLeader).method("Watch")).unwrap();
    let mut locks = LockClient::new(channel(&running.url).await);
    let count = async || client.range(RangeRequest::prefix("a/").with_serializable(true)).await.unwrap().count;
    let key = locks.lock(LockRequest { name: "a/lock".into(), lease }).await.unwrap().into_inner().key;
    assert_eq!(count().await, 1);
    client.key("a/1").put_with_lease("", lease).await.unwrap();
    assert_eq!(count().await, 2);
    locks.unlock(UnlockRequest { key }).await.unwrap();
    assert_eq!(count().await, 1);
    client.lease_revoke(lease).await.unwrap();
    assert_eq!(count().await, 0);
}

#[tokio::test]
async fn registered_proxies_are_the_member_list() {
    let server = TestServer::start().await.unwrap();
    let flags = |address| ["--resolver-prefix=proxies", "--resolver-ttl=600", "--advertise-client-url", address];
    let (first, second) = (start(&server, &flags("first:1")).await, start(&server, &flags("second:1")).await);
    let until_listed = async |expected: &[&str]| {
        let is_listed = async || {
            let listed: Vec<_> = first.client.member_list().await.unwrap().into_iter().flat_map(|member| member.client_urls).collect();
            if listed == expected { Ok(()) } else { Err(listed.join(" ")) }
        };
        eventually("the proxies are listed", TIMEOUT, is_listed).await;
    };
    until_listed(&["first:1", "second:1"]).await;
    second.proxy.shutdown().await;
    until_listed(&["first:1"]).await;
}

#[tokio::test]
async fn lease_lists_only_the_keys_of_the_namespace() {
    let server = TestServer::start().await.unwrap();
    let running = start(&server, &["--namespace=app/"]).await;
    let lease = server.client().lease_grant(0, 600).await.unwrap().id;
    for key in ["app/a", "other/b"] {
        server.client().key(key).put_with_lease("", lease).await.unwrap();
    }

    let found = running.client.lease_time_to_live(lease).await.unwrap().unwrap();
    assert_eq!(found.keys, ["a"]);
    assert_eq!(found.granted, 600);

    server.client().lease_revoke(lease).await.unwrap();
    assert!(running.client.lease_time_to_live(lease).await.unwrap().is_none());
}

#[tokio::test(flavor = "multi_thread")]
async fn health_depends_on_the_store_and_liveness_does_not() {
    let server = TestServer::start().await.unwrap();
    let running = start(&server, &[]).await;
    let status = |path| harness::http1::request(&running.url, &harness::http1::get(path), "").unwrap().status;
    assert_eq!(status("/health"), 200);

    // A denial shows that the store responds.
    for (error, health) in [(ApplyError::PermissionDenied, 200), (ApplyError::NotCapable, 503)] {
        server.inject(Fault::fail(error).method("Range").count(1000)).unwrap();
        assert_eq!(status("/health"), health);
        assert_eq!(status("/livez"), 200);
        server.clear_faults();
    }
}

#[test]
fn invalid_flags_are_named() {
    for (flags, expected) in [
        (&["start", "--resolver-prefix=a"][..], "resolver-ttl"),
        (&["start", "--listen-addr=a b"], "--listen-addr"),
        (&["start", "--trusted-ca-file=ca.crt"], "cert"),
        (&["start", "--endpoints="], "endpoints"),
        (&["stop"], "possible values: start"),
    ] {
        let error = parse(flags).unwrap_err().to_string();
        assert!(error.contains(expected), "{flags:?}: {error}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn web_pages_are_refused_unless_their_origin_is_named() {
    let cluster = TestCluster::start(1).await.unwrap();
    let default = start(&cluster, &[]).await;
    let named = start(&cluster, &["--cors=https://own.test", "--host-whitelist=proxy.test"]).await;
    for (proxy, headers, status) in [
        (&default, "Host: proxy.test", 200),
        (&default, "Host: proxy.test\r\nOrigin: https://own.test", 403),
        (&default, "Host: page.test\r\nOrigin: http://page.test", 403),
        (&named, "Host: proxy.test\r\nOrigin: https://own.test", 200),
        (&named, "Host: proxy.test\r\nOrigin: null", 403),
        (&named, "Host: page.test", 421),
    ] {
        let response = harness::http1::request(&proxy.url, &format!("POST /v3/kv/put HTTP/1.1\r\n{headers}"), r#"{"key":"YQ=="}"#).unwrap();
        assert_eq!(response.status, status, "{headers}");
        assert_eq!(cluster.client().key("a").delete().await.unwrap(), status == 200, "{headers}");
        assert!(!response.head.contains("allow-origin: *"), "{}", response.head);
    }
    assert!(parse(&["start", "--cors=*"]).unwrap_err().to_string().contains("name each origin"));
}

#[tokio::test]
async fn name_in_a_renewed_certificate_is_not_lent_to_callers() {
    let pki = harness::secure::Pki::new();
    let dir = pki.dir.path();
    let endpoint = format!("https://127.0.0.1:{}", harness::ports::free_port());
    let (cert, key) = pki.ca.sign("", &[]).write(dir, "proxy");
    let mut config = parse(&["start", "--listen-addr=127.0.0.1:0"]).unwrap();
    config.endpoints = vec![endpoint.parse().unwrap()];
    config.tls = pki.client_files().with_cert(cert).with_key(key);
    let proxy = GrpcProxy::start(config.clone()).await.unwrap();

    // The files are checked once a second, so the first connection has the new ones.
    pki.ca.sign("root", &[]).write(dir, "proxy");
    tokio::time::sleep(std::time::Duration::from_secs(2)).await;
    let mut store = pki.server(&dir.join("data"));
    store.listen_client_urls.clone_from(&config.endpoints);
    store.client_transport_security.client_cert_auth = true;
    let _server = quorate::Server::start(store).await.unwrap();

    let root = Client::remote(config.endpoints, pki.options().with_tls(config.tls)).unwrap();
    crate::admin::add_user(&root, "root", []).await;
    root.auth_enable().await.unwrap();
    root.key("key").get().await.unwrap();

    // `etcdctl endpoint health` takes this error for a healthy store, but not "user name is empty".
    let refusal = remote(&[url(proxy.client_addrs()[0])]).key("key").get().await.unwrap_err();
    assert_eq!(refusal.to_string(), "etcdserver: permission denied");
}
