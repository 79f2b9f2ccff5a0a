//! Behaviour of a remote client when members fail.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use harness::gate::Gate;
use harness::in_process::insist_remotely;
use harness::pb::{KeyValue, PutRequest, PutResponse, RangeRequest, WatchCreateRequest};
use harness::{TIMEOUT, in_process, until};
use quorate::client::{ListUpdate, RemoteOptions, WatchMessage};
use quorate::embed::{EmbedConfig, Node};
use quorate::{Client, Error, ErrorKind, Server, Url};
use tempfile::TempDir;
use tokio::task::JoinHandle;

use crate::conformance::cases::watch;
use crate::conformance::remote_client;
use crate::{start_member, with_client_port};

/// How long the test keeps cutting connections. Longer than the session's TTL.
const DISRUPTION: Duration = Duration::from_secs(18);
const TTL: i64 = 15;

async fn gates(servers: &[Server]) -> Vec<Gate> {
    let mut gates = Vec::new();
    for server in servers {
        gates.push(Gate::new(server.client_addrs()[0]).await);
    }
    gates
}

async fn three_members() -> (Vec<Server>, TempDir) {
    let dir = tempfile::tempdir().unwrap();
    let ports = in_process::ports();
    let servers = in_process::start_all(|at| in_process::config(dir.path(), &ports, at)).await;
    let client = servers[0].client();
    insist_remotely("the first write", || client.key("ready").put("1")).await;
    (servers, dir)
}

fn spawn_put(client: &Client, key: &'static str, value: &'static str) -> JoinHandle<quorate::Result<PutResponse>> {
    let client = client.clone();
    tokio::spawn(async move { client.key(key).put(value).await })
}

fn spawn_get(client: &Client, key: &'static str) -> JoinHandle<quorate::Result<Option<KeyValue>>> {
    let client = client.clone();
    tokio::spawn(async move { client.key(key).get().await })
}

fn urls(gates: &[Gate]) -> Vec<String> {
    gates.iter().map(Gate::url).collect()
}

/// The index of the gate that the client's connection uses.
async fn in_use(client: &Client, gates: &[Gate]) -> usize {
    until("the client has a connection", async || client.endpoint().is_some()).await;
    // The client may reconnect at any moment; while it has no connection, any gate will do.
    let url = client.endpoint().map(|url| url.to_string());
    gates.iter().position(|gate| Some(gate.url()) == url).unwrap_or(0)
}

/// The outcome of a writer's puts, by key.
#[derive(Default)]
struct Outcomes {
    done: BTreeSet<String>,
    not_done: BTreeSet<String>,
    unknown: BTreeSet<String>,
}

async fn write(client: Client, writer: usize, stop: Arc<AtomicBool>) -> Outcomes {
    let mut outcomes = Outcomes::default();
    for number in 0.. {
        if stop.load(Ordering::SeqCst) {
            break;
        }
        let key = format!("w/{writer}/{number}");
        match client.key(&key).put("x").await {
            Ok(_) => outcomes.done.insert(key),
            Err(err) if err.kind().nothing_was_done() => outcomes.not_done.insert(key),
            Err(err) => {
                assert_eq!(err.kind(), ErrorKind::OutcomeUnknown, "{err}");
                outcomes.unknown.insert(key)
            }
        };
        tokio::time::sleep(Duration::from_millis(2)).await;
    }
    outcomes
}

/// The client's connection is cut repeatedly, and in the end its member is stopped. Every acknowledged write exists, exactly once, and the
/// watcher gets each event once; the session survives, or reports its loss.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn writes_watches_and_sessions_fail_over() {
    let (mut servers, _dir) = three_members().await;
    let mut gates = gates(&servers).await;
    let client = remote_client(&urls(&gates));
    client.key("begin").put("1").await.unwrap();
    let start = client.revision() + 1;
    let session = client.session(TTL).await.unwrap();
    client.put_with(PutRequest::new("session", "").with_lease(session.lease())).await.unwrap();

    let stop = Arc::new(AtomicBool::new(false));
    let writers: Vec<_> = (0..4).map(|writer| tokio::spawn(write(client.clone(), writer, stop.clone()))).collect();
    let mut watcher = client.watch(WatchCreateRequest { progress_notify: true, ..watch("w/", start) }).unwrap();
    let watching = tokio::spawn(async move {
        let mut seen = Vec::new();
        loop {
            match watcher.next().await.unwrap().expect("the watch is still open") {
                WatchMessage::Events(events) => seen.extend(events.into_iter().map(|event| (event.kv.mod_revision, event.kv.key))),
                WatchMessage::Progress { .. } => {}
                other => panic!("{other:?}"),
            }
            if seen.last().is_some_and(|(_, key)| *key == "w/end") {
                return seen;
            }
        }
    });

    let began = Instant::now();
    let mut rounds = 0;
    while began.elapsed() < DISRUPTION {
        let at = in_use(&client, &gates).await;
        gates[at].cut().await;
        tokio::time::sleep(Duration::from_millis(300)).await;
        gates[at].mend().await;
        tokio::time::sleep(Duration::from_millis(300)).await;
        rounds += 1;
    }
    // One member stops permanently, whether or not it is the leader.
    let at = in_use(&client, &gates).await;
    servers.remove(at).shutdown().await.unwrap();
    gates.remove(at).cut().await;
    insist_remotely("a write with two of three", || client.key("still").put("1")).await;
    stop.store(true, Ordering::SeqCst);
    let mut outcomes = Outcomes::default();
    for writer in writers {
        let one = writer.await.unwrap();
        outcomes.done.extend(one.done);
        outcomes.not_done.extend(one.not_done);
        outcomes.unknown.extend(one.unknown);
    }
    insist_remotely("the last write", || client.key("w/end").put("1")).await;
    let seen = tokio::time::timeout(TIMEOUT, watching).await.expect("the watcher receives the last event").unwrap();

    let listing = client.prefix("w/").list().await.unwrap();
    assert!(listing.kvs.iter().all(|kv| kv.version == 1 || kv.key == "w/end"), "a write was applied twice");
    let stored: BTreeMap<String, i64> =
        listing.kvs.iter().map(|kv| (String::from_utf8(kv.key.to_vec()).unwrap(), kv.mod_revision)).collect();
    assert!(outcomes.done.iter().all(|key| stored.contains_key(key)), "an acknowledged write is lost");
    assert!(outcomes.not_done.iter().all(|key| !stored.contains_key(key)), "a write was applied that was reported as not done");
    assert!(seen.is_sorted_by(|a, b| a.0 < b.0), "the watcher got events twice, or out of order");
    let keys: BTreeSet<&[u8]> = seen.iter().map(|(_, key)| &key[..]).collect();
    assert!(stored.keys().all(|key| keys.contains(key.as_bytes())), "the watcher missed a write");
    assert_eq!(keys.len(), stored.len());
    assert!(rounds >= 3 && outcomes.done.len() > 50, "{rounds} rounds, {} writes", outcomes.done.len());
    let Outcomes { done, not_done, unknown } = outcomes;
    println!("{rounds} rounds: {} writes done, {} not done, {} unknown", done.len(), not_done.len(), unknown.len());
    // If the machine stalls for a long time the session may be lost, but the session must then report the loss.
    let has_session_key = client.key("session").get().await.unwrap().is_some();
    println!("the session {}", if session.is_lost() { "was lost" } else { "survived" });
    assert!(has_session_key || session.is_lost());
    in_process::stop_all(servers).await;
}

/// When the response to a write is lost, the client reports an unknown outcome and does not retry. It does retry a read.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn write_with_lost_response_is_not_retried() {
    let (_dir, server) = start_member(with_client_port).await;
    // Two endpoints of the same member.
    let mut first = Gate::new(server.client_addrs()[0]).await;
    let second = Gate::new(server.client_addrs()[0]).await;
    let client = remote_client(&[first.url(), second.url()]);
    let direct = server.client();
    client.key("a").put("0").await.unwrap();
    assert_eq!(client.endpoint().unwrap().to_string(), first.url());

    first.mute();
    let write = spawn_put(&client, "a", "1");
    until("the write is applied", async || direct.key("a").get().await.unwrap().unwrap().value == "1").await;
    let read = spawn_get(&client, "a");
    tokio::time::sleep(Duration::from_millis(100)).await;
    first.cut().await;
    let outcome = write.await.unwrap();
    assert!(matches!(outcome, Err(Error::OutcomeUnknown(_))), "{outcome:?}");
    assert_eq!(read.await.unwrap().unwrap().unwrap().value, "1");
    assert_eq!(client.endpoint().unwrap().to_string(), second.url());
    let a = client.key("a").get().await.unwrap().unwrap();
    assert_eq!((a.version, &a.value[..]), (2, &b"1"[..]));

    // If the connection is refused nothing was sent, so the client tries another endpoint.
    let third = remote_client(&[first.url(), second.url()]);
    third.key("a").put("2").await.unwrap();
    assert_eq!(client.key("a").get().await.unwrap().unwrap().version, 3);
    let options = RemoteOptions::default().with_request_timeout(Duration::from_millis(500));
    let nowhere = Client::remote(vec![first.url().parse().unwrap()], options).unwrap();
    let refused = nowhere.key("a").put("3").await.unwrap_err();
    assert!(refused.kind() == ErrorKind::Unavailable && refused.to_string().contains(&first.url()), "{refused}");
    server.shutdown().await.unwrap();
}

/// While the watcher is disconnected, the revisions that it needs are compacted.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reconnected_watch_reports_compaction() {
    let (_dir, server) = start_member(with_client_port).await;
    let mut gate = Gate::new(server.client_addrs()[0]).await;
    let (client, direct) = (remote_client(&[gate.url()]), server.client());
    direct.key("k/1").put("1").await.unwrap();
    let mut watcher = client.watch(watch("k/", 2)).unwrap();
    let mut updates = client.prefix("k/").list_then_watch();
    assert!(matches!(watcher.next().await.unwrap(), Some(WatchMessage::Events(events)) if events.len() == 1));
    let Ok(ListUpdate::Snapshot(listing)) = updates.next().await else { panic!("the listing comes first") };
    assert_eq!((listing.revision, listing.kvs.len()), (2, 1));
    direct.key("k/2").put("1").await.unwrap();
    assert!(matches!(updates.next().await.unwrap(), ListUpdate::Events(events) if events[0].kv.key == "k/2"));
    assert!(matches!(watcher.next().await.unwrap(), Some(WatchMessage::Events(events)) if events[0].kv.key == "k/2"));

    // A short disconnection loses nothing: the watcher gets the events that it missed.
    gate.cut().await;
    direct.key("k/3").put("1").await.unwrap();
    gate.mend().await;
    assert!(matches!(updates.next().await.unwrap(), ListUpdate::Events(events) if events[0].kv.key == "k/3"));
    assert!(matches!(watcher.next().await.unwrap(), Some(WatchMessage::Events(events)) if events[0].kv.key == "k/3"));

    gate.cut().await;
    direct.key("k/1").delete().await.unwrap();
    direct.key("k/4").put("1").await.unwrap();
    direct.compact(6).await.unwrap();
    gate.mend().await;
    assert_eq!(watcher.next().await.unwrap(), Some(WatchMessage::Compacted { revision: 6 }));
    assert_eq!(watcher.next().await.unwrap(), None);
    let Ok(ListUpdate::Snapshot(listing)) = updates.next().await else { panic!("the keys are listed again") };
    assert_eq!(listing.kvs.iter().map(|kv| &kv.key[..]).collect::<Vec<_>>(), [b"k/2", b"k/3", b"k/4"]);
    direct.key("k/5").put("1").await.unwrap();
    assert!(matches!(updates.next().await.unwrap(), ListUpdate::Events(events) if events[0].kv.key == "k/5"));
    server.shutdown().await.unwrap();
}

/// The client follows changes to its endpoint list, whether they are set by a call or synced from the cluster's member list.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn endpoint_changes_are_followed() {
    let (servers, _dir) = three_members().await;
    let mut gates = gates(&servers).await;
    let url = |gate: &Gate| gate.url().parse::<Url>().unwrap();
    let (known, changing) = tokio::sync::watch::channel(vec![url(&gates[0])]);
    let client = Client::remote(changing, RemoteOptions::default()).unwrap();
    insist_remotely("a write", || client.key("a").put("1")).await;
    assert_eq!(client.endpoint(), Some(url(&gates[0])));
    known.send_replace(vec![url(&gates[1]), url(&gates[2])]);
    insist_remotely("a write", || client.key("a").put("2")).await;
    assert!(client.endpoint().is_some_and(|now| now != url(&gates[0])));

    for server in &servers {
        let all = async || server.client().last_members().iter().all(|member| !member.client_urls.is_empty());
        until("all members have published their client URLs", all).await;
    }
    let options = RemoteOptions::default().with_follow_members(true);
    let client = Client::remote(vec![url(&gates[0])], options).unwrap();
    until("the members are known", async || client.last_members().len() == 3).await;
    gates[0].cut().await;
    insist_remotely("a write elsewhere", || client.key("a").put("3")).await;
    let direct: Vec<String> = servers.iter().map(|server| format!("http://{}", server.client_addrs()[0])).collect();
    assert!(client.endpoint().is_some_and(|now| direct.contains(&now.to_string())));
    in_process::stop_all(servers).await;
}

/// Without a quorum, writes and linearizable reads fail with `NoLeader`, serializable reads still work, and the session reports its loss.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn without_a_leader_only_serializable_reads_are_served() {
    let (mut servers, _dir) = three_members().await;
    let last = servers.pop().unwrap();
    let options = RemoteOptions::default().with_request_timeout(Duration::from_secs(3));
    let client = Client::remote(vec![format!("http://{}", last.client_addrs()[0]).parse().unwrap()], options).unwrap();
    insist_remotely("a write", || client.key("a").put("1")).await;
    let session = client.session(10).await.unwrap();
    in_process::stop_all(servers).await;
    until("the member reports no leader", async || matches!(client.key("b").put("1").await, Err(err) if err.kind() == ErrorKind::NoLeader))
        .await;
    assert_eq!(client.key("a").get().await.unwrap_err().kind(), ErrorKind::NoLeader);
    let local = client.range(RangeRequest { key: "a".into(), serializable: true, ..Default::default() }).await.unwrap();
    assert_eq!(local.count, 1);
    tokio::time::timeout(TIMEOUT, session.lost()).await.expect("the session is lost");
    assert!(session.is_lost());
    last.shutdown().await.unwrap();
}

/// The response to the Txn that takes a lock is lost, and then the caller drops the call: the lock is still released.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lock_cancelled_during_acquisition_is_released() {
    let (_dir, server) = start_member(with_client_port).await;
    let mut gate = Gate::new(server.client_addrs()[0]).await;
    let (client, direct) = (remote_client(&[gate.url()]), server.client());
    // The TTL is longer than the test, so that the lock is not released by the lease's expiry.
    let session = client.session(600).await.unwrap();
    let other = direct.session(600).await.unwrap();
    gate.mute();
    let locking = tokio::spawn({
        let session = session.clone();
        async move { session.lock("l").await.map(drop) }
    });
    until("the lock key exists", async || direct.prefix("l/").list().await.unwrap().kvs.len() == 1).await;
    locking.abort();
    assert!(locking.await.unwrap_err().is_cancelled());
    gate.cut().await;
    gate.mend().await;
    let lock = tokio::time::timeout(TIMEOUT, other.lock("l")).await.expect("the lock is free").unwrap();
    assert!(!session.is_lost() && !other.is_lost());
    // The same session can take the lock again.
    let (again, ()) = futures_util::join!(session.lock("l"), async { lock.unlock().await.unwrap() });
    again.unwrap().unlock().await.unwrap();
    server.shutdown().await.unwrap();
}

/// If the host keeps a client after its node has stopped, every call on that client, new or in progress, returns an error.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn client_fails_cleanly_after_node_shutdown() {
    let (_dir, server) = start_member(with_client_port).await;
    let gate = Gate::new(server.client_addrs()[0]).await;
    let address = gate.url().trim_start_matches("http://").to_owned();
    let vars = [("KV_BACKEND".to_owned(), "etcd".to_owned()), ("KV_ADDR".to_owned(), address)];
    let node = Node::start(EmbedConfig::from_vars(vars).unwrap()).await.unwrap();
    let client = node.client().clone();
    client.key("a").put("1").await.unwrap();
    let session = client.session(600).await.unwrap();
    let lock = session.lock("l").await.unwrap();
    let mut watcher = client.watch(watch("a", 1)).unwrap();
    assert!(matches!(watcher.next().await.unwrap(), Some(WatchMessage::Events(_))));
    let mut updates = client.prefix("a").list_then_watch();
    assert!(matches!(updates.next().await.unwrap(), ListUpdate::Snapshot(_)));
    // Responses no longer arrive, so these requests are still in progress when the node stops.
    gate.mute();
    let reads: Vec<_> = (0..32).map(|_| spawn_get(&client, "a")).collect();
    let write = spawn_put(&client, "b", "1");
    until("the write is applied", async || server.client().key("b").get().await.unwrap().is_some()).await;
    node.shutdown().await.unwrap();
    for read in reads {
        read.await.expect("no panic").unwrap_err();
    }
    assert_eq!(write.await.expect("no panic").unwrap_err().kind(), ErrorKind::OutcomeUnknown);
    for _ in 0..3 {
        assert!(matches!(client.key("a").get().await, Err(Error::Stopped)));
        assert!(matches!(client.key("a").put("2").await, Err(Error::Stopped)));
        assert!(matches!(client.backup().await, Err(Error::Stopped)));
        assert!(matches!(watcher.next().await, Err(Error::Stopped)));
        assert!(updates.next().await.is_err());
    }
    let mut late = client.watch(watch("a", 1)).unwrap();
    assert!(matches!(late.started().await, Err(Error::Stopped)));
    assert!(matches!(late.next().await, Err(Error::Stopped)));
    session.lost().await;
    assert!(matches!(lock.unlock().await, Err(Error::SessionLost)));
    assert!(matches!(session.lock("l").await, Err(Error::SessionLost)));
    assert!(matches!(session.close().await, Err(Error::Stopped)));
    server.shutdown().await.unwrap();
}
