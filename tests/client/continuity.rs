//! Tests sessions, locks and mirrors that outlive an event. The model host in `tests/embed` covers the same with real faults.

use std::time::Duration;

use harness::gate::Gate;
use harness::{Cluster, etcd_tools, eventually, until};
use quorate::client::{RemoteOptions, Session, WatchMessage};
use quorate::embed::admin::Admin;
use quorate::embed::{Access, Backend, EmbedConfig, Node};
use quorate::proto::etcdserverpb::PutRequest;
use quorate::proto::v3lockpb::LockRequest;
use quorate::proto::v3lockpb::lock_client::LockClient;
use quorate::testing::{Fault, TestCluster, TestNodes, TestServer};
use quorate::{Client, Error, Url};

use crate::{TIMEOUT, channel, put, remote, url, within};

/// Long enough for a busy machine, and short enough to wait for a renewal.
const TTL: i64 = 12;
const LONG_TTL: i64 = 600;

async fn until_queued(client: &Client, name: &str, count: usize) {
    until(&format!("{name} has {count} keys"), async || {
        client.prefix(format!("{name}/")).list().await.is_ok_and(|queue| queue.kvs.len() == count)
    })
    .await;
}

async fn gate_to(endpoint: &Url) -> Gate {
    Gate::new(endpoint.to_string().trim_start_matches("http://").parse().unwrap()).await
}

/// Locks and unlocks after an attempt with an unknown outcome. Then creates the key, as that attempt would if it arrived now.
async fn leave_late_key(server: &TestServer, session: &Session) {
    server.inject(Fault::fail(Error::Timeout).method("Txn").prefix("late/")).unwrap();
    let lock = session.lock("late").await.unwrap();
    let late = PutRequest::new(lock.key(), "").with_lease(session.lease());
    lock.unlock().await.unwrap();
    server.client().put_with(late).await.unwrap();
}

#[tokio::test]
async fn key_of_a_late_request_is_deleted_and_nothing_else() {
    let server = TestServer::start().await.unwrap();
    let client = server.client();
    let session = client.session(TTL).await.unwrap();

    // Another user of the lease takes a released lock, an operator deletes a held one, and one is held after an unknown outcome.
    session.lock("adopted").await.unwrap().unlock().await.unwrap();
    let _adopted = client.session_of(session.lease()).await.unwrap().lock("adopted").await.unwrap();
    let deleted = session.lock("deleted").await.unwrap();
    client.key(deleted.key().clone()).delete().await.unwrap();
    server.inject(Fault::lose_response().method("Txn")).unwrap();
    let _held = session.lock("held").await.unwrap();

    leave_late_key(&server, &session).await;
    until_queued(client, "late", 0).await;
    assert!(!session.is_lost());
    assert_eq!(client.prefix("").list().await.unwrap().kvs.len(), 2);
}

#[tokio::test]
async fn late_proclamation_does_not_revert_a_later_one() {
    let server = TestServer::start().await.unwrap();
    let gate = gate_to(server.endpoint()).await;
    let options = RemoteOptions::default().with_request_timeout(Duration::from_secs(3));
    let client = Client::remote(vec![gate.url().parse().unwrap(), server.endpoint().clone()], options).unwrap();
    let session = eventually("a session", TIMEOUT, async || client.session(LONG_TTL).await).await;
    let leadership = session.election("leader").campaign("first").await.unwrap();

    // The server delays the write, and the gate keeps the client's cancellation from it.
    let delay = Duration::from_secs(5);
    server.inject(Fault::delay(delay).method("Txn")).unwrap();
    let proclaim = async { leadership.proclaim("second").await.and(leadership.proclaim("third").await).unwrap() };
    let deliver_late = async {
        until("the write is delayed", async || server.pending_faults() == 0).await;
        gate.change(0, |[requests, _]| requests.is_held = true);
        tokio::time::sleep(delay + Duration::from_secs(1)).await;
    };
    tokio::join!(proclaim, deliver_late);
    assert_eq!(server.client().leader_of("leader").await.unwrap().unwrap().value, "third");
}

#[tokio::test]
async fn session_whose_grant_has_waited_is_not_lost() {
    let server = TestServer::start().await.unwrap();
    server.inject(Fault::delay(Duration::from_secs(3)).method("LeaseGrant")).unwrap();
    assert!(!server.client().session(4).await.unwrap().is_lost());
}

#[tokio::test]
async fn restore_ends_old_sessions_and_spares_new_ones() {
    let server = TestServer::start().await.unwrap();
    let client = server.client();
    let idle_client = remote(server.endpoints());
    let old = client.session(LONG_TTL).await.unwrap();
    let idle = idle_client.session(TTL).await.unwrap();
    let backup = server.checkpoint().await.unwrap();
    put(client, "a", "lost").await;
    put(&idle_client, "b", "lost").await;
    assert!(!old.is_lost(), "a restart is no restore");

    server.restore(&backup).await.unwrap();
    let mut watcher = client.prefix("lock/").watch().unwrap();
    watcher.started().await.unwrap();
    let new = client.session(LONG_TTL).await.unwrap();
    assert!(old.is_lost());
    within(idle.lost()).await;

    let _lock = new.lock("lock").await.unwrap();
    assert!(matches!(within(watcher.next()).await, Ok(Some(WatchMessage::Events(_)))));
}

#[tokio::test]
async fn first_session_after_a_reset_outlives_the_old_watches() {
    for is_adopted in [false, true] {
        let server = TestServer::start().await.unwrap();
        let client = remote(server.endpoints());
        let mut watcher = client.prefix("").watch().unwrap();
        watcher.started().await.unwrap();
        put(server.client(), "a", "lost").await;
        within(watcher.next()).await.unwrap();

        server.reset().await.unwrap();
        let lease = server.client().lease_grant(0, LONG_TTL).await.unwrap().id;
        let session = if is_adopted { client.session_of(lease).await } else { client.session(LONG_TTL).await }.unwrap();
        assert!(matches!(within(watcher.next()).await, Ok(Some(WatchMessage::Compacted { .. }))));
        assert!(!session.is_lost());
    }
}

#[tokio::test]
async fn cancelled_lock_leaves_even_if_its_key_was_written() {
    let server = TestServer::start().await.unwrap();
    let client = server.client();
    let _held = client.session(LONG_TTL).await.unwrap().lock("lock").await.unwrap();
    client.lease_grant(7, LONG_TTL).await.unwrap();
    let mut locks = LockClient::new(channel(server.endpoint()).await);
    let call = tokio::spawn(async move { locks.lock(LockRequest { name: "lock".into(), lease: 7 }).await });
    until_queued(client, "lock", 2).await;

    client.put_with(PutRequest::new("lock/7", "a note").with_lease(7)).await.unwrap();
    call.abort();
    until_queued(client, "lock", 1).await;
}

/// The cluster keeps its id, its revision rises, its history is gone, and there are no tokens.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs etcd: set QUORATE_REFERENCE_DIR"]
async fn restore_without_a_sign_ends_the_sessions_whose_keys_it_has_changed() {
    const TTL: i64 = 30;
    let mut cluster = Cluster::builder(harness::reference().etcd).size(1).start().await;
    let address = cluster[0].client().address();
    let client = || remote(&[url(address)]);
    let releaser = client().session(TTL).await.unwrap();
    let holder = client().session(TTL).await.unwrap();
    let released = releaser.lock("released").await.unwrap();
    let registration = client().register("node", "old", TTL);
    let tenure = registration.registered().await.unwrap();

    let snapshot = cluster.path("snapshot").display().to_string();
    harness::run(etcd_tools::etcdctl(address).args(["snapshot", "save", &snapshot]));
    registration.set_value("new");
    let is_registered = async || client().key("node").get().await.is_ok_and(|kv| kv.is_some_and(|kv| kv.value == "new"));
    until("the new value is registered", is_registered).await;
    released.unlock().await.unwrap();
    let held = holder.lock("held").await.unwrap();
    // The holder drops its lock as soon as that is lost, which must not hide the restore from its session.
    tokio::spawn(async move { held.lost().await });

    cluster[0].kill();
    etcd_tools::restore(&cluster[0], &snapshot, &["--bump-revision=1000000", "--mark-compacted"]);
    cluster[0].spawn();
    within(async { tokio::join!(releaser.lost(), holder.lost(), tenure.lost()) }).await;
    until("the new value is registered again", is_registered).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs etcd: set QUORATE_REFERENCE_DIR"]
async fn reverted_value_of_a_registration_reveals_a_restore_with_a_bump() {
    let mut cluster = Cluster::builder(harness::reference().etcd).size(1).start().await;
    let address = cluster[0].client().address();
    let client = remote(&[url(address)]);
    let idle = client.session(LONG_TTL).await.unwrap();
    let registration = client.register("node", "old", LONG_TTL);
    let _tenure = registration.registered().await.unwrap();
    let snapshot = cluster.path("snapshot").display().to_string();
    harness::run(etcd_tools::etcdctl(address).args(["snapshot", "save", &snapshot]));

    // A later event on the same stream shows that the registration's own watch has seen the new value.
    registration.set_value("new");
    let is_registered = async || client.key("node").get().await.is_ok_and(|kv| kv.is_some_and(|kv| kv.value == "new"));
    until("the new value is registered", is_registered).await;
    let mut watcher = client.key("marker").watch().unwrap();
    within(watcher.started()).await.unwrap();
    put(&client, "marker", "").await;
    within(watcher.next()).await.unwrap();
    drop(watcher);

    cluster[0].kill();
    etcd_tools::restore(&cluster[0], &snapshot, &["--bump-revision=1000000", "--mark-compacted"]);
    cluster[0].spawn();
    within(idle.lost()).await;
    until("the new value is registered again", is_registered).await;
}

#[tokio::test]
async fn reconnect_keeps_the_login() {
    let server = TestServer::start().await.unwrap();
    let admin = server.client();
    admin.user_add("root", Some(&quorate::client::Secret::new("root"))).await.unwrap();
    admin.user_grant_role("root", "root").await.unwrap();
    admin.auth_enable().await.unwrap();
    let client = Client::remote(server.endpoints().to_vec(), RemoteOptions::default().with_user("root", "root")).unwrap();
    let session = client.session(LONG_TTL).await.unwrap();

    server.inject(Fault::fail(Error::Timeout).method("Authenticate")).unwrap();
    server.drop_connections().await;
    client.key("a").get().await.unwrap();
    assert_eq!(server.pending_faults(), 1);

    // The token's check hangs, as at a restored etcd. The log has not become shorter, though.
    server.inject(Fault::delay(TIMEOUT).method("Range").prefix("health")).unwrap();
    server.drop_connections().await;
    client.key("a").get().await.unwrap();
    assert_eq!(server.pending_faults(), 0);
    assert!(!session.is_lost());
}

/// The client is idle, so no timeout of its own can move it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn calls_follow_the_probes() {
    let server = TestServer::start().await.unwrap();
    let gates = [gate_to(server.endpoint()).await, gate_to(server.endpoint()).await];
    let urls = gates.each_ref().map(|gate| gate.url().parse::<Url>().unwrap());
    let dir = tempfile::tempdir().unwrap();
    let config = EmbedConfig::default().with_backend(Backend::Etcd).with_addr(urls.clone()).with_data_dir(dir.path());
    let node = Node::supervise(config).await.unwrap();
    let client = node.client();
    let used = eventually("a connection", TIMEOUT, async || client.key("a").get().await.ok().and(client.endpoint()).ok_or("none")).await;

    gates[urls.iter().position(|url| *url == used).unwrap()].mute();
    until("the client has left the silent server", async || client.endpoint().is_none()).await;
    put(client, "a", "1").await;
    node.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn new_mirrors_are_confirmed() {
    let nodes = TestNodes::start_with(2, |_, config| config.mirror = vec!["volumes/".into()]).await.unwrap();
    for node in [0, 1].map(|number| nodes.node(number).unwrap()) {
        within(node.availability().wait_for(|now| now.access == Access::ReadWrite)).await.unwrap();
        within(node.mirror().unwrap().wait_for(0)).await.unwrap();
        node.mirror().unwrap().get("volumes/a").unwrap().no_older_than(TIMEOUT).unwrap();
        for _ in 0..20 {
            node.client().mirror("volumes/").await.unwrap().get("volumes/a").unwrap().no_older_than(TIMEOUT).unwrap();
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn handles_of_a_sole_survivor_follow_its_recovery() {
    let mut configs = Vec::new();
    let mut nodes = TestNodes::start_with(3, |_, config| configs.push(config.clone())).await.unwrap();
    let client = nodes.node(0).unwrap().client().clone();
    for number in 0..100 {
        put(&client, &format!("volumes/{number}"), "").await;
    }
    let mirror = client.mirror("volumes/").await.unwrap();
    let session = client.session(LONG_TTL).await.unwrap();
    let mut watcher = client.prefix("volumes/").watch().unwrap();
    watcher.started().await.unwrap();

    nodes.lose_quorum().await.unwrap();
    let admin = Admin::new(&configs[0]).unwrap();
    let recover = async { admin.recover(&admin.plan_recovery().await?).await };
    let read = async {
        loop {
            assert_eq!(mirror.list("volumes/").unwrap().value.len(), 100);
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::select! {
        recovered = recover => drop(recovered.unwrap()),
        () = read => {}
    }

    assert!(session.is_lost());
    assert!(matches!(within(watcher.next()).await, Ok(Some(WatchMessage::Compacted { .. }))));
    within(mirror.wait_for(put(&client, "volumes/new", "").await)).await.unwrap();
}

#[tokio::test]
async fn key_without_a_lease_is_reported_until_it_is_gone() {
    let server = TestServer::start().await.unwrap();
    let client = server.client();
    let session = client.session(LONG_TTL).await.unwrap();
    put(client, "scheduler/policy", "spread").await;

    let candidacy = client.candidacy("scheduler", "a", LONG_TTL);
    let errors = within(async {
        [candidacy.elected().await.err(), session.lock("scheduler").await.err(), session.try_lock("scheduler").await.err()]
    });
    for err in errors.await {
        assert!(matches!(&err, Some(Error::QueueBlocked { key }) if key == "scheduler/policy"), "{err:?}");
    }
    until_queued(client, "scheduler", 1).await;

    // A key with a lease may be the candidate of another library.
    client.put_with(PutRequest::new("scheduler/policy", "").with_lease(session.lease())).await.unwrap();
    until_queued(client, "scheduler", 2).await;
    session.close().await.unwrap();
    within(candidacy.elected()).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn lock_that_is_cancelled_without_a_leader_leaves_unless_it_was_acquired_elsewhere() {
    let cluster = TestCluster::start(3).await.unwrap();
    cluster.move_leader(Some(0)).await.unwrap();
    let client = remote(&cluster.endpoints()[..1]);
    let lease = client.lease_grant(0, LONG_TTL).await.unwrap().id;
    let lock_at = |member: usize, name: &'static str| {
        let endpoint = cluster.endpoints()[member].clone();
        tokio::spawn(async move { LockClient::new(channel(&endpoint).await).lock(LockRequest { name: name.into(), lease }).await })
    };

    let holder = client.session(LONG_TTL).await.unwrap();
    let mut waiting = Vec::new();
    for name in ["abandoned", "acquired"] {
        waiting.push((holder.lock(name).await.unwrap(), lock_at(2, name)));
        until_queued(&client, name, 2).await;
    }
    let address = cluster.endpoints()[2].to_string().replace("http://", "");
    let metrics = || harness::raw::http_get(&address, "/metrics").unwrap();
    until("both calls wait", async || metrics().contains("\netcd_debugging_mvcc_watcher_total 4\n")).await;

    cluster.partition(&[2]).await.unwrap();
    for (held, call) in waiting {
        call.abort();
        held.unlock().await.unwrap();
    }
    within(lock_at(0, "acquired")).await.unwrap().unwrap();
    let acquired = client.leader_of("acquired").await.unwrap().unwrap();
    // This write began after the first deletions, and fails like them.
    let mut isolated = quorate::proto::etcdserverpb::kv_client::KvClient::new(channel(&cluster.endpoints()[2]).await);
    isolated.put(PutRequest::new("other", "")).await.unwrap_err();

    cluster.heal().await.unwrap();
    until_queued(&client, "abandoned", 0).await;
    // Both deletions are retried at least once a second.
    tokio::time::sleep(Duration::from_secs(2)).await;
    assert_eq!(client.leader_of("acquired").await.unwrap().unwrap().create_revision, acquired.create_revision);
}
