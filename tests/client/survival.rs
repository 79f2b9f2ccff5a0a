//! Harmless events cost a host neither sessions, locks nor watches, and a real loss is reported. The model host in `tests/embed` covers the
//! same with real faults.

use std::process::Command;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::try_join_all;
use harness::watch::Watch;
use harness::{Kind, Member, Process, build, eventually, in_process, nodes, ports, until, waiters};
use quorate::client::WatchMessage;
use quorate::proto::etcdserverpb::{Compare, RangeRequest, TxnRequest, WatchCreateRequest};
use quorate::proxy::{GrpcProxy, ProxyConfig};
use quorate::testing::{Fault, TestServer};
use quorate::{ApplyError, Client, Error, Server};

use crate::admin::add_user;
use crate::{TIMEOUT, channel, login, put, remote, start_member, url, with_client_port, within};

/// No renewal, and so no audit, happens during a test.
const LONG_TTL: i64 = 600;

/// Long enough for a busy machine, and short enough to wait for a renewal.
const TTL: i64 = 15;

async fn until_watched(server: &Server, count: usize) {
    let line = format!("etcd_debugging_mvcc_watcher_total {count}\n");
    until(&line, async || server.metrics().text().contains(&line)).await;
}

/// Starts etcd's proxy in front of a member, and waits until it answers.
async fn etcd_proxy(member: &Member, port: u16, flags: &[&str]) -> (Process, Client) {
    let mut command = Command::new(harness::reference().etcd);
    command.args(["grpc-proxy", "start", "--endpoints", &member.url()]);
    command.args(["listen-addr", "advertise-client-url"].map(|flag| format!("--{flag}=127.0.0.1:{port}")));
    let process = Process::silent(command.args(flags));
    let client = remote(&[ports::url(port).parse().unwrap()]);
    eventually("the proxy answers", TIMEOUT, async || client.key("any").get().await).await;
    (process, client)
}

#[tokio::test]
async fn deleted_key_loses_its_lock_and_nothing_else() {
    let (_dir, server) = start_member(with_client_port).await;
    for client in [server.client(), remote(&[url(server.client_addrs()[0])])] {
        let session = client.session(LONG_TTL).await.unwrap();
        // The first read of the lock misses its key, and the revision of its creation is gone.
        let early = session.lock("early").await.unwrap();
        client.compact(put(&client, "later", "").await).await.unwrap();
        client.key(early.key()).delete().await.unwrap();
        within(early.lost()).await;

        let watched = session.try_lock("watched").await.unwrap().unwrap();
        let annotated = session.lock("annotated").await.unwrap();
        until_watched(&server, 2).await;
        client.key(annotated.key()).put_with_lease("a note", session.lease()).await.unwrap();
        client.key(watched.key()).delete().await.unwrap();
        within(watched.lost()).await;
        assert!(annotated.lost().now_or_never().is_none());

        session.close().await.unwrap();
        assert!(annotated.lost().now_or_never().is_some());
        until_watched(&server, 0).await;
    }
    server.shutdown().await.unwrap();
}

#[tokio::test]
async fn deletion_and_compaction_spare_the_session() {
    let (_dir, server) = start_member(with_client_port).await;
    let client = server.client();
    let session = client.session(TTL).await.unwrap();
    let lock = session.lock("lock").await.unwrap();
    until_watched(&server, 1).await;

    client.key(lock.key()).delete().await.unwrap();
    within(lock.lost()).await;
    client.compact(put(&client, "later", "").await).await.unwrap();
    tokio::time::sleep(Duration::from_secs(TTL as u64 / 3 + 1)).await;
    assert!(!session.is_lost());
    server.shutdown().await.unwrap();
}

#[tokio::test]
async fn errors_of_the_watch_stream_end_no_tenure() {
    let server = TestServer::start().await.unwrap();
    let client = remote(server.endpoints());
    let candidacy = client.candidacy("election", "", LONG_TTL);
    let tenure = candidacy.elected().await.unwrap();
    let lock = tenure.session().lock("lock").await.unwrap();
    let mut watcher = client.key("a").watch().unwrap();
    watcher.started().await.unwrap();

    let refusal = Error::Refused { code: tonic::Code::Unimplemented as i32, message: "no route".into() };
    for passing in [ApplyError::TooManyRequests.into(), refusal.clone()] {
        server.inject(Fault::fail(passing.clone()).method("Watch")).unwrap();
        server.inject(Fault::fail(passing).method("Range").count(2)).unwrap();
        server.drop_connections().await;
        until("the stream has failed", async || server.pending_faults() == 0).await;
        client.key("a").get().await.unwrap();
        put(&client, "a", "").await;
        assert!(matches!(within(watcher.next()).await, Ok(Some(WatchMessage::Events(_)))));
    }

    // The stream is retried for as long as the store is overloaded. The holders poll their keys meanwhile.
    server.inject(Fault::fail(ApplyError::TooManyRequests).method("Watch").count(1_000_000)).unwrap();
    server.drop_connections().await;
    let unwatched = tenure.session().lock("unwatched").await.unwrap();
    tokio::time::sleep(Duration::from_secs(1)).await;
    client.key(unwatched.key()).delete().await.unwrap();
    within(unwatched.lost()).await;
    server.clear_faults();

    // A lasting refusal ends the watch. The holders then poll their keys.
    server.inject(Fault::fail(refusal).method("Watch").count(1_000_000)).unwrap();
    server.drop_connections().await;
    assert!(within(watcher.next()).await.is_err());
    eventually("the key is deleted", TIMEOUT, async || client.key(lock.key()).delete().await).await;
    within(lock.lost()).await;
    assert!(!tenure.is_lost());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sessions_share_their_logins() {
    const SESSIONS: u64 = 100;
    const COUNTED: u64 = 1_000_000;
    let server = TestServer::start().await.unwrap();
    add_user(server.client(), "root", []).await;
    server.client().auth_enable().await.unwrap();
    let client = login(server.endpoint().clone(), "root");
    let start = async |number| {
        tokio::time::sleep(Duration::from_millis(10 * number)).await;
        client.session(TTL).await
    };
    let sessions = try_join_all((0..SESSIONS).map(start)).await.unwrap();

    // The token expires, and logins hang, so the renewals time out one after another.
    server.inject(Fault::fail(ApplyError::InvalidAuthToken).method("LeaseKeepAlive")).unwrap();
    server.inject(Fault::delay(TIMEOUT).method("Authenticate").count(COUNTED)).unwrap();
    within(sessions[SESSIONS as usize - 1].lost()).await;
    let logins = COUNTED - server.pending_faults();
    assert!((1..SESSIONS / 5).contains(&logins), "{logins} logins");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stopped_leader_deletes_the_keys_of_its_waiters() {
    let dir = tempfile::tempdir().unwrap();
    let ports = in_process::ports();
    let mut servers = in_process::start_all(|at| in_process::config(dir.path(), &ports, at)).await;
    in_process::put(&servers[0].client(), "a", "").await;
    servers.sort_by_cached_key(|server| server.client().last_status().leader == server.member_id());

    let leader = servers.pop().unwrap();
    let [waiting_at, observer] = [&leader, &servers[0]].map(in_process::channel);
    assert_eq!(waiters::left_after(waiting_at, observer, leader.shutdown().map(Result::unwrap)).await, 0);
    in_process::stop_all(servers).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stopped_node_deletes_the_keys_of_the_waiters_at_its_channel_and_its_endpoint() {
    let dir = tempfile::tempdir().unwrap();
    let places = nodes::places(3);
    let configs = [0, 1, 2].map(|at| nodes::config(dir.path(), at, places[at], nodes::join(&places[..1])).with_mirror(["a/"]));
    let mut nodes = nodes::start_writable(&configs).await;

    for waiting_at in [nodes[2].channel(), channel(&ports::url(places[1].1)).await] {
        let stop = nodes.pop().unwrap().shutdown().map(Result::unwrap);
        assert_eq!(waiters::left_after(waiting_at, nodes[0].channel(), stop).await, 0);
    }
    nodes::stop_all(nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs etcd: set QUORATE_REFERENCE_DIR"]
async fn session_lives_behind_etcds_proxy() {
    let member = Member::start(Kind::Etcd(harness::reference().etcd), &[]).await;
    let port = ports::free_port();
    let flags = ["--experimental-leasing-prefix=leasing/"];
    let (proxy, client) = etcd_proxy(&member, port, &flags).await;
    let session = client.session(LONG_TTL).await.unwrap();
    assert_eq!(client.lease_keep_alive(session.lease()).await.unwrap(), LONG_TTL);

    // The proxy's cache answers the get, the check and the failed swap with an old revision.
    put(&client, "later", "").await;
    client.key("any").get().await.unwrap();
    assert!(client.txn(TxnRequest::new().when(Compare::create_revision_is("any", 0))).await.unwrap().succeeded);
    assert!(!client.key("any").compare_and_swap(1, "").await.unwrap().is_done());
    assert!(!session.is_lost());

    // The proxy merges the second watch with the first, and confirms it at a future revision.
    let mut current = client.key("a").watch().unwrap();
    within(current.started()).await.unwrap();
    let mut future = client.watch(WatchCreateRequest::key("a").with_start_revision(1000)).unwrap();
    within(future.started()).await.unwrap();
    drop(proxy);
    let (_proxy, other) = etcd_proxy(&member, port, &[]).await;
    put(&other, "a", "").await;
    assert!(matches!(within(current.next()).await, Ok(Some(WatchMessage::Events(_)))));
    assert!(!session.is_lost());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs etcd: set QUORATE_REFERENCE_DIR"]
async fn mirror_with_an_idle_prefix_stays_current_behind_etcds_proxy() {
    let member = Member::start(Kind::Etcd(harness::reference().etcd), &[]).await;
    let (_proxy, client) = etcd_proxy(&member, ports::free_port(), &[]).await;
    for key in ["idle/1", "idle/2"] {
        put(&client, key, "").await;
    }
    let mirror = client.mirror_with(["busy/", "idle/"], 1 << 20).await.unwrap();
    let keys = |prefix| mirror.list(prefix).unwrap().value.len();

    within(mirror.wait_for(put(&client, "busy/1", "").await)).await.unwrap();
    assert_eq!(keys("busy/"), 1);

    // The checks follow the number of keys through a deletion, an update and a creation.
    client.key("idle/1").delete().await.unwrap();
    for key in ["idle/2", "idle/3", "idle/4"] {
        put(&client, key, "").await;
    }
    within(mirror.wait_for(put(&client, "unmirrored", "").await)).await.unwrap();
    assert_eq!(keys("idle/"), 3);

    put(&client, "unmirrored", "").await;
    let written = std::time::SystemTime::now();
    until("the mirror is confirmed", async || mirror.get("busy/1").unwrap().confirmed >= Some(written)).await;
}

/// etcd's proxy caches serializable reads, such as the one with which our proxy checks that a change is public.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs etcd: set QUORATE_REFERENCE_DIR"]
async fn mirror_of_our_proxy_stays_current_behind_etcds_proxy() {
    let member = Member::start(Kind::Etcd(harness::reference().etcd), &[]).await;
    let port = ports::free_port();
    let (mut between, _) = etcd_proxy(&member, port, &[]).await;
    let dir = tempfile::tempdir().unwrap();
    let mut config = ProxyConfig::default();
    config.endpoints = vec![ports::url(port).parse().unwrap()];
    config.mirror = vec!["busy/".into(), "idle/".into()];
    config.server.data_dir = Some(dir.path().into());
    config.server.listen_client_urls = vec![url(([127, 0, 0, 1], 0).into())];
    let proxy = GrpcProxy::start(config).await.unwrap();

    let reader = remote(&[url(proxy.client_addrs()[0])]);
    let write_and_read = async |count: i64| {
        let revision = member.client().put(&format!("busy/{count}"), "").await.unwrap();
        let list = RangeRequest::prefix("busy/").with_serializable(true);
        until("the write is shown", async || reader.range(list.clone()).await.is_ok_and(|list| list.count == count)).await;
        revision
    };
    write_and_read(1).await;

    // The watch of an idle prefix gets no progress from etcd's proxy, and must still outlast compactions.
    let mut idle =
        Watch::confirmed(channel(&url(proxy.client_addrs()[0]).to_string()).await, build::watch("idle/", "idle0", 0), false).await;
    for round in 0..2 {
        write_and_read(2 + 3 * round).await;
        write_and_read(3 + 3 * round).await;
        member.client().compact(write_and_read(4 + 3 * round).await).await.unwrap();
        drop(between);
        (between, _) = etcd_proxy(&member, port, &[]).await;
    }
    member.client().put("idle/1", "").await.unwrap();
    assert_eq!(within(idle.answers.message()).await.unwrap().unwrap().events.len(), 1);
    drop(between);
    proxy.shutdown().await;
}
