//! Tests servers that run in the host program's process, called both directly and over a socket.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use harness::build::{delete, everything, put, range, txn, watch};
use harness::{http1, until, until_some};
use quorate::client::{EventKind, WatchMessage};
use quorate::proto::EncodedKv;
use quorate::proto::etcdserverpb::compare::CompareResult;
use quorate::proto::etcdserverpb::kv_client::KvClient;
use quorate::proto::etcdserverpb::maintenance_client::MaintenanceClient;
use quorate::proto::etcdserverpb::*;
use quorate::{ApplyError, Config, Error, Server};

use crate::{channel, single_member_config, start_member, url, with_client_port};

/// The number of retries when binding a released port, which another process may hold briefly.
const BIND_TRIES: u32 = 600;

/// Like `with_client_port`, for write-heavy tests: a request may take 105 s, because the disk may be busy.
fn slow_disk_config(dir: &Path) -> Config {
    let mut config = with_client_port(dir);
    config.election_timeout_ms = 50_000;
    config
}

#[tokio::test]
async fn keys_are_written_read_and_survive_a_restart() {
    let (dir, server) = start_member(with_client_port).await;
    let client = server.client();
    assert_eq!(client.key("a").put("1").await.unwrap().header.unwrap().revision, 2);
    client.key("a").put("2").await.unwrap();
    client.key("b").put("3").await.unwrap();
    assert!(client.key("b").delete().await.unwrap());
    assert!(!client.key("b").delete().await.unwrap());
    let hash = client.hash_kv(0).await.unwrap().hash;
    server.shutdown().await.unwrap();
    assert!(matches!(client.key("a").put("3").await, Err(Error::Stopped)), "a client that outlives its server returns `Stopped`");

    let server = Server::start(with_client_port(dir.path())).await.unwrap();
    let client = server.client();
    let a = client.key("a").get().await.unwrap().unwrap();
    assert_eq!((&a.value[..], a.version, a.create_revision, a.mod_revision), (&b"2"[..], 2, 2, 3));
    assert_eq!(client.key("b").get().await.unwrap(), None);
    assert_eq!(client.revision(), 5);
    assert_eq!(client.hash_kv(0).await.unwrap().hash, hash);
    server.shutdown().await.unwrap();
}

/// A minimal executor: it polls, and sleeps until it is woken.
pub fn block_on<T>(future: impl Future<Output = T>) -> T {
    struct Unpark(std::thread::Thread);
    impl std::task::Wake for Unpark {
        fn wake(self: std::sync::Arc<Self>) {
            self.0.unpark();
        }
    }
    let waker = std::sync::Arc::new(Unpark(std::thread::current())).into();
    let mut future = std::pin::pin!(future);
    loop {
        match future.as_mut().poll(&mut std::task::Context::from_waker(&waker)) {
            std::task::Poll::Ready(value) => return value,
            std::task::Poll::Pending => std::thread::park(),
        }
    }
}

#[test]
fn client_needs_no_runtime() {
    let dir = tempfile::tempdir().unwrap();
    block_on(async {
        let server = Server::start(with_client_port(dir.path())).await.unwrap();
        let client = server.client();
        client.key("a").put("1").await.unwrap();
        assert_eq!(client.key("a").get().await.unwrap().unwrap().value, "1");
        let mut watcher = client.watch(watch("a", "", 2)).unwrap();
        assert!(matches!(watcher.next().await, Ok(Some(WatchMessage::Events(events))) if events.len() == 1));
        let lease = client.lease_grant(0, 100).await.unwrap().id;
        assert_eq!(client.lease_keep_alive(lease).await.unwrap(), 100);
        client.lease_revoke(lease).await.unwrap();
        client.key("a").put("2").await.unwrap();
        assert!(matches!(watcher.next().await, Ok(Some(WatchMessage::Events(events))) if events[0].kv.value == "2"));
        client.compact_with(CompactionRequest { revision: 3, physical: true }).await.unwrap();
        client.hash_kv(0).await.unwrap();
        client.defragment().await.unwrap();
        // A waiting call gets an error when the server stops.
        let (left, ()) = futures_util::join!(watcher.next(), async { server.shutdown().await.unwrap() });
        assert!(matches!(left, Err(Error::Stopped)));
        assert!(matches!(client.key("a").put("3").await, Err(Error::Stopped)));
    });
}

#[tokio::test]
async fn txn_is_atomic() {
    let (_dir, server) = start_member(with_client_port).await;
    let client = server.client();
    let create = TxnRequest::new().when(Compare::version_is("a", 0)).then(put("a", "1")).then(put("b", "1"));
    assert!(client.txn(create.clone()).await.unwrap().succeeded);
    assert!(!client.txn(create).await.unwrap().succeeded);
    let twice = txn([put("c", "1").into(), put("c", "2").into()]);
    assert!(matches!(client.txn(twice).await, Err(Error::Apply(ApplyError::DuplicateKey))));
    assert_eq!(client.revision(), 2);
    server.shutdown().await.unwrap();
}

#[tokio::test]
async fn watch_delivers_past_and_new_events_once() {
    let (_dir, server) = start_member(with_client_port).await;
    let client = server.client();
    client.key("k/1").put("a").await.unwrap();
    client.key("k/1").put("b").await.unwrap();
    let mut watcher = client.watch(watch("k/", "k0", 2).with_prev_kv(true)).unwrap();
    client.key("other").put("x").await.unwrap();
    client.key("k/1").delete().await.unwrap();
    let mut seen = Vec::new();
    while seen.len() < 3 {
        match watcher.next().await.unwrap().unwrap() {
            WatchMessage::Events(events) => seen.extend(events),
            other => panic!("{other:?}"),
        }
    }
    let brief: Vec<_> =
        seen.iter().map(|event| (event.kind, event.kv.mod_revision, event.prev_kv.as_ref().map(|kv| kv.mod_revision))).collect();
    assert_eq!(brief, [(EventKind::Put, 2, None), (EventKind::Put, 3, Some(2)), (EventKind::Delete, 5, Some(3))]);
    watcher.request_progress();
    assert_eq!(watcher.next().await.unwrap().unwrap(), WatchMessage::Progress { revision: 5 });

    client.compact(5).await.unwrap();
    let mut late = client.watch(watch("k/", "", 2)).unwrap();
    assert_eq!(late.next().await.unwrap().unwrap(), WatchMessage::Compacted { revision: 5 });
    assert_eq!(late.next().await.unwrap(), None);
    server.shutdown().await.unwrap();
    assert!(matches!(watcher.next().await, Err(Error::Stopped)));
}

/// A member lists 4096 leases in one step, and sorts a longer list on another thread.
#[tokio::test]
async fn long_list_of_leases_is_whole_and_sorted_by_expiry() {
    const LEASES: i64 = 4500;
    let (_dir, server) = start_member(with_client_port).await;
    let client = server.client();
    let ids = Vec::from_iter((1..=LEASES).rev());
    for step in ids.chunks(250) {
        let grants = step.iter().map(|id| client.lease_grant(*id, 1000 * (LEASES + 1 - id)));
        futures_util::future::try_join_all(grants).await.unwrap();
    }
    assert_eq!(client.leases().await.unwrap(), ids);
    server.shutdown().await.unwrap();
}

#[tokio::test]
#[ignore = "slow"]
async fn lease_expiry_deletes_its_keys() {
    let (_dir, server) = start_member(with_client_port).await;
    let client = server.client();
    let lease = client.lease_grant(0, 10).await.unwrap().id;
    let written = client.put_with(put("mine", "").with_lease(lease)).await.unwrap();
    assert_eq!(client.lease_time_to_live(lease).await.unwrap().unwrap().keys, ["mine"]);
    assert_eq!(client.lease_keep_alive(lease).await.unwrap(), 10);
    // Watch from the revision after the put, because the lease may have expired before the watch begins.
    let mut watcher = client.watch(watch("mine", "", written.header.unwrap().revision + 1)).unwrap();
    let message = tokio::time::timeout(Duration::from_secs(120), watcher.next()).await.expect("the lease expires").unwrap().unwrap();
    assert!(matches!(message, WatchMessage::Events(events) if events[0].kind == EventKind::Delete));
    assert_eq!(client.lease_time_to_live(lease).await.unwrap(), None);
    assert!(matches!(client.lease_keep_alive(lease).await, Err(Error::Apply(ApplyError::LeaseNotFound))));
    server.shutdown().await.unwrap();
}

#[tokio::test]
async fn servers_coexist_and_release_their_resources() {
    let dirs: Vec<_> = (0..3).map(|_| tempfile::tempdir().unwrap()).collect();
    let mut servers = Vec::new();
    for dir in &dirs {
        servers.push(Server::start(with_client_port(dir.path())).await.unwrap());
    }
    for (number, server) in servers.iter().enumerate() {
        server.client().key("number").put(number.to_string()).await.unwrap();
    }
    for (number, server) in servers.iter().enumerate() {
        assert_eq!(server.client().key("number").get().await.unwrap().unwrap().value, number.to_string());
    }
    assert!(matches!(Server::start(with_client_port(dirs[0].path())).await, Err(Error::Locked { .. })));
    let addrs: Vec<_> = servers.iter().flat_map(|server| server.client_addrs().to_vec()).collect();
    for server in servers {
        server.shutdown().await.unwrap();
    }
    for (dir, addr) in dirs.iter().zip(addrs) {
        let mut tries = 0;
        while let Err(err) = std::net::TcpListener::bind(addr) {
            tries += 1;
            assert!(tries < BIND_TRIES, "{addr} is not free again: {err}");
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        Server::start(with_client_port(dir.path())).await.expect("the directory is free again").shutdown().await.unwrap();
    }
}

#[tokio::test]
async fn failed_start_releases_its_resources() {
    let dir = tempfile::tempdir().unwrap();
    let taken = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let mut config = with_client_port(dir.path());
    config.listen_client_urls = vec![format!("http://{}", taken.local_addr().unwrap()).parse().unwrap()];
    let err = Server::start(config.clone()).await.unwrap_err();
    assert!(err.to_string().contains(&taken.local_addr().unwrap().to_string()), "{err}");
    drop(taken);
    let mut tries = 0;
    let server = loop {
        match Server::start(config.clone()).await {
            Err(Error::Io { .. }) if tries < BIND_TRIES => tries += 1,
            started => break started.unwrap(),
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    };
    server.shutdown().await.unwrap();
}

/// Tracks how a server's metrics change between calls to `changes`.
struct Counts<'a> {
    server: &'a Server,
    last: BTreeMap<&'static str, f64>,
}

impl<'a> Counts<'a> {
    const NAMES: [(&'static str, &'static str); 21] = [
        ("puts", "etcd_mvcc_put_total"),
        ("deletes", "etcd_mvcc_delete_total"),
        ("ranges", "etcd_mvcc_range_total"),
        ("txns", "etcd_mvcc_txn_total"),
        ("put bytes", "etcd_debugging_mvcc_total_put_size_in_bytes"),
        ("events", "etcd_debugging_mvcc_events_total"),
        ("granted", "etcd_debugging_lease_granted_total"),
        ("renewed", "etcd_debugging_lease_renewed_total"),
        ("revoked", "etcd_debugging_lease_revoked_total"),
        ("expired", "etcd_debugging_server_lease_expired_total"),
        ("compacted", "etcd_debugging_mvcc_db_compaction_keys_total"),
        ("hashes", "etcd_mvcc_hash_rev_duration_seconds_count"),
        ("defrags", "etcd_disk_backend_defrag_duration_seconds_count"),
        ("failed", "etcd_server_proposals_failed_total"),
        ("slow", "etcd_server_slow_apply_total"),
        ("leaders", "etcd_server_leader_changes_seen_total"),
        ("streams", "etcd_debugging_mvcc_watch_stream_total"),
        ("watchers", "etcd_debugging_mvcc_watcher_total"),
        ("slow watchers", "etcd_debugging_mvcc_slow_watcher_total"),
        ("pending", "etcd_debugging_mvcc_pending_events_total"),
        ("reads", "etcd_mvcc_db_open_read_transactions"),
    ];

    fn of(server: &'a Server) -> Self {
        let mut counts = Counts { server, last: BTreeMap::new() };
        counts.changes();
        counts
    }

    fn value(&self, name: &str) -> f64 {
        let text = self.server.metrics().text();
        let found = text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
        found.unwrap_or_else(|| panic!("{name} is missing")).parse().unwrap()
    }

    /// Formats the changes in the order of `NAMES`, for example `puts+1 put bytes+2`.
    fn changes(&mut self) -> String {
        let mut changes = Vec::new();
        for (short, name) in Self::NAMES {
            let value = self.value(name);
            let before = self.last.insert(short, value).unwrap_or(0.0);
            if value != before {
                changes.push(format!("{short}{:+}", value - before));
            }
        }
        changes.join(" ")
    }
}

/// The expected changes are those of etcd 3.5.30 after the same requests.
#[tokio::test]
#[ignore = "slow"]
async fn operations_are_counted_as_etcd_counts_them() {
    let dir = tempfile::tempdir().unwrap();
    let mut config = single_member_config(dir.path());
    // On a busy machine any entry may be slow to apply, which would increment the slow-apply counter.
    config.warning_apply_duration = Duration::from_secs(3600);
    let server = Server::start(config).await.unwrap();
    let client = server.client();
    let mut counts = Counts::of(&server);
    assert_eq!(counts.value("etcd_server_leader_changes_seen_total"), 1.0);

    client.put_with(put("a", "1")).await.unwrap();
    assert_eq!(counts.changes(), "puts+1 put bytes+2");
    client.put_with(PutRequest { prev_kv: true, ..put("a", "123") }).await.unwrap();
    assert_eq!(counts.changes(), "puts+1 ranges+1 txns+1 put bytes+4");
    client.put_with(PutRequest { ignore_value: true, ..put("a", "") }).await.unwrap();
    assert_eq!(counts.changes(), "puts+1 ranges+1 txns+1 put bytes+4");
    client.put_with(PutRequest { ignore_value: true, ..put("zz", "") }).await.unwrap_err();
    assert_eq!(counts.changes(), "ranges+1");
    client.put_with(PutRequest { lease: 77, ..put("a", "1") }).await.unwrap_err();
    client.put_with(put("", "1")).await.unwrap_err();
    assert_eq!(counts.changes(), "");
    client.key("a").get().await.unwrap();
    client.range(range("a", "z").with_serializable(true)).await.unwrap();
    assert_eq!(counts.changes(), "ranges+2");
    client.put_with(put("b", "1")).await.unwrap();
    counts.changes();
    client.delete_with(delete("a", "z")).await.unwrap();
    client.key("nothing").delete().await.unwrap();
    assert_eq!(counts.changes(), "deletes+2");

    client.put_with(put("a", "1")).await.unwrap();
    counts.changes();
    let modified_after = |revision| Compare::mod_revision_is("a", revision).with_result(CompareResult::Greater);
    let (yes, no) = (|| modified_after(0), || modified_after(1000));
    let (put_op, get_op, delete_op) = (|key, value| put(key, value).into(), |key| range(key, "").into(), |key| delete(key, "").into());
    let txns: [(Vec<Compare>, Vec<RequestOp>, Vec<RequestOp>, &str); 13] = [
        (vec![], vec![put_op("a", "1")], vec![], "puts+1 put bytes+2"),
        (vec![], vec![put_op("a", "1"), put_op("b", "1")], vec![], "puts+2 txns+1 put bytes+4"),
        (vec![], vec![put_op("a", "1"), get_op("a"), delete_op("b")], vec![], "puts+1 deletes+1 ranges+1 txns+1 put bytes+2"),
        (vec![], vec![put_op("a", "1"), delete_op("none")], vec![], "puts+1 deletes+1 txns+1 put bytes+2"),
        (vec![], vec![delete_op("none")], vec![], "deletes+1"),
        (vec![], vec![get_op("a")], vec![], "ranges+1"),
        (vec![], vec![get_op("a"), get_op("b")], vec![], "ranges+2 txns+1"),
        (vec![], vec![], vec![], ""),
        (vec![yes()], vec![put_op("a", "1")], vec![], "puts+1 ranges+1 put bytes+2"),
        (vec![yes()], vec![get_op("a")], vec![], "ranges+2 txns+1"),
        (vec![no()], vec![put_op("a", "1")], vec![get_op("a")], "ranges+2"),
        (vec![yes(), yes()], vec![put_op("a", "1")], vec![], "puts+1 ranges+2 txns+1 put bytes+2"),
        (vec![no(), yes()], vec![put_op("a", "1")], vec![], "ranges+1"),
    ];
    for (compare, success, failure, expected) in txns {
        let txn = TxnRequest { compare, success, failure };
        let _ = client.txn(txn.clone()).await.unwrap();
        assert_eq!(counts.changes(), expected, "{txn:?}");
    }

    client.lease_grant(5, 100).await.unwrap();
    client.lease_grant(5, 100).await.unwrap_err();
    assert_eq!(counts.changes(), "granted+1");
    for key in ["l1", "l2"] {
        client.put_with(PutRequest { lease: 5, ..put(key, "1") }).await.unwrap();
    }
    client.lease_keep_alive(5).await.unwrap();
    assert_eq!(counts.changes(), "puts+2 put bytes+6 renewed+1");
    client.lease_revoke(5).await.unwrap();
    client.lease_revoke(5).await.unwrap_err();
    assert_eq!(counts.changes(), "deletes+2 txns+1 revoked+1");
    client.lease_grant(6, 2).await.unwrap();
    until("the lease expires", async || counts.value("etcd_debugging_server_lease_expired_total") >= 1.0).await;
    assert_eq!(counts.changes(), "granted+1 revoked+1 expired+1");

    let mut watchers = Vec::new();
    for (key, range_end) in [("a", ""), ("a", "z")] {
        watchers.push(client.watch(watch(key, range_end, 0)).unwrap());
    }
    assert_eq!(counts.changes(), "streams+2 watchers+2");
    client.put_with(put("a", "1")).await.unwrap();
    assert_eq!(counts.changes(), "puts+1 put bytes+2 pending+2");
    for watcher in &mut watchers {
        watcher.next().await.unwrap();
    }
    assert_eq!(counts.changes(), "events+2 pending-2");
    let past = client.watch(watch("a", "", 2)).unwrap();
    assert_eq!(counts.changes(), "streams+1 watchers+1 slow watchers+1");
    drop((watchers, past));
    assert_eq!(counts.changes(), "streams-3 watchers-3 slow watchers-1");

    client.hash_kv(0).await.unwrap();
    client.defragment().await.unwrap();
    assert_eq!(counts.changes(), "hashes+1 defrags+1");
    for _ in 0..10 {
        client.put_with(put("c", "1")).await.unwrap();
    }
    client.compact(client.revision()).await.unwrap();
    until("the compaction finishes", async || counts.value("etcd_debugging_mvcc_db_compaction_last") != 0.0).await;
    // The count covers all puts of `c` except the last, and the compacted versions of the other keys.
    assert!(counts.value("etcd_debugging_mvcc_db_compaction_keys_total") >= 9.0);
    assert!(counts.value("etcd_disk_backend_commit_duration_seconds_count") > 0.0);
    assert_eq!(counts.value("etcd_disk_defrag_inflight"), 0.0);
    server.shutdown().await.unwrap();
}

#[tokio::test]
async fn maintenance_calls_work() {
    let (_dir, server) = start_member(with_client_port).await;
    let client = server.client();
    for value in ["1", "2", "3"] {
        client.key("a").put(value).await.unwrap();
    }
    let before = client.hash_kv(3).await.unwrap();
    assert_eq!((before.header.unwrap().revision, before.compact_revision, before.hash_revision), (4, -1, 3));
    client.compact_with(CompactionRequest { revision: 3, physical: true }).await.unwrap();
    let after = client.hash_kv(0).await.unwrap();
    assert_eq!((after.compact_revision, after.hash_revision), (3, 4));
    assert!(matches!(client.hash_kv(2).await, Err(Error::Apply(ApplyError::Compacted))));
    assert!(matches!(client.hash_kv(5).await, Err(Error::Apply(ApplyError::FutureRevision))));
    assert!(matches!(client.compact(3).await, Err(Error::Apply(ApplyError::Compacted))));

    let status = client.last_status();
    assert_eq!((status.leader, status.header.unwrap().revision), (server.member_id(), 4));
    assert!(status.raft_applied_index > 0 && status.raft_applied_index <= status.raft_index && status.errors.is_empty());
    let members = client.last_members();
    assert_eq!((members.len(), members[0].id, members[0].client_urls.len()), (1, server.member_id(), 1));

    let member_id = server.member_id();
    let raise = |alarm| AlarmRequest { action: 1, member_id, alarm: alarm as i32 };
    for alarm in [AlarmType::Nospace, AlarmType::Corrupt] {
        client.alarm(raise(alarm)).await.unwrap();
    }
    assert_eq!((client.last_alarms().len(), client.last_status().errors.len()), (2, 2));
    assert!(matches!(client.key("a").put("4").await, Err(Error::Apply(ApplyError::Corrupt))));
    let corrupt = AlarmMember { member_id, alarm: AlarmType::Corrupt as i32 };
    assert_eq!(client.alarm_disarm(corrupt).await.unwrap(), [corrupt]);
    assert_eq!(client.alarm_disarm(AlarmMember::default()).await.unwrap().len(), 1);
    assert_eq!(client.alarm_disarm(AlarmMember::default()).await.unwrap(), []);
    client.key("a").put("4").await.unwrap();
    server.shutdown().await.unwrap();
    assert!(matches!(client.backup().await.map(|_| ()), Err(Error::Stopped)));
}

#[tokio::test]
async fn backup_is_complete() {
    let (dir, server) = start_member(slow_disk_config).await;
    let client = server.client();
    for number in 0..5 {
        client.key(format!("large/{number}")).put(vec![number; 700 << 10]).await.unwrap();
    }
    futures_util::future::try_join_all((0..500).map(|number| client.key("small").put(number.to_string()))).await.unwrap();
    let mut backup = client.backup().await.unwrap();
    // The snapshot has the state from the moment it was started.
    client.key("after").put("1").await.unwrap();
    let mut bytes = Vec::new();
    while let Some(chunk) = backup.next().await.unwrap() {
        assert!(!chunk.is_empty() && chunk.len() <= 64 << 10);
        bytes.extend_from_slice(&chunk);
    }
    assert_eq!(backup.next().await.unwrap(), None);
    let mut decoder = quorate::internals::snapshot::Decoder::new(&bytes[..], Path::new("backup")).unwrap();
    let mut records = 0;
    while let Some(item) = decoder.next_item().unwrap() {
        records += usize::from(matches!(item, quorate::internals::snapshot::Item::Record { .. }));
    }
    assert_eq!(records, 505);

    let path = dir.path().join("backup");
    let written = client.backup_to(&mut std::fs::File::create(&path).unwrap()).await.unwrap();
    assert_eq!(written, std::fs::metadata(&path).unwrap().len());
    assert_eq!(quorate::internals::snapshot::verify(&path).unwrap().records, 506);
    let err = client.backup_to(&mut &mut [0; 1000][..]).await.unwrap_err();
    assert!(matches!(err, Error::Io { .. }), "{err}");
    server.shutdown().await.unwrap();
}

/// Clients that request a snapshot and stop reading do not block other readers, and new snapshots are served once they have disconnected.
#[tokio::test]
async fn stalled_snapshots_block_no_readers() {
    let (_dir, server) = start_member(slow_disk_config).await;
    let client = server.client();
    for number in 0..8 {
        client.key(format!("large/{number}")).put(vec![b'v'; 512 << 10]).await.unwrap();
    }
    futures_util::future::try_join_all((0..2000).map(|number| client.key(format!("small/{number}")).put("v"))).await.unwrap();
    let connect = async || MaintenanceClient::new(channel(&url(server.client_addrs()[0])).await);
    let mut stalled = Vec::new();
    for _ in 0..8 {
        let mut maintenance = connect().await;
        let mut parts = maintenance.snapshot(SnapshotRequest {}).await.unwrap().into_inner();
        parts.message().await.unwrap().unwrap();
        stalled.push((maintenance, parts));
    }
    let refused = connect().await.snapshot(SnapshotRequest {}).await.unwrap_err();
    assert_eq!((refused.code(), refused.message()), (tonic::Code::Unknown, "etcdserver: too many requests"));

    let deadline = |operation: &'static str| async move {
        tokio::time::sleep(Duration::from_secs(120)).await;
        panic!("{operation} waits for clients that do not read");
    };
    tokio::select! { found = client.range(everything()) => assert_eq!(found.unwrap().kvs.len(), 2008), () = deadline("a long Range") => {} }
    tokio::select! { hash = client.hash_kv(0) => assert!(hash.is_ok()), () = deadline("HashKV") => {} }

    drop(stalled);
    let mut parts = until_some("a snapshot", async || connect().await.snapshot(SnapshotRequest {}).await.ok()).await.into_inner();
    let mut bytes = 0;
    while let Some(part) = parts.message().await.unwrap() {
        bytes += part.blob.len();
    }
    assert!(bytes > 4 << 20);
    server.shutdown().await.unwrap();
}

#[tokio::test]
async fn unix_socket_serves_grpc_and_http() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("socket");
    let mut config = with_client_port(&dir.path().join("data"));
    config.listen_client_urls = vec![format!("unix://{}", path.display()).parse().unwrap()];
    let server = Server::start(config).await.unwrap();
    assert_eq!(server.client_addrs(), []);
    let channel = channel(&format!("unix://{}", path.display())).await;
    assert_eq!(KvClient::new(channel).put(put("a", "1")).await.unwrap().into_inner().header.unwrap().revision, 2);
    assert_eq!(server.client().key("a").get().await.unwrap().unwrap().value, "1");
    let health = http1::exchange(tokio::net::UnixStream::connect(&path).await.unwrap(), &http1::get("/health"), "").await.unwrap();
    assert_eq!(health.body, r#"{"health":"true","reason":""}"#);
    server.shutdown().await.unwrap();
    assert!(!path.exists(), "the socket still exists");
}

/// This test cannot simulate a power cut; it shows that the data survives a stop of the process.
#[tokio::test]
async fn data_survives_a_restart_without_fsync() {
    let dir = tempfile::tempdir().unwrap();
    let mut config = with_client_port(dir.path());
    config.unsafe_no_fsync = true;
    for round in 0..2 {
        let server = Server::start(config.clone()).await.unwrap();
        assert_eq!(server.client().revision(), 1 + 100 * round);
        for number in 0..100 {
            server.client().key(format!("{number}")).put("1").await.unwrap();
        }
        server.shutdown().await.unwrap();
    }
    config.unsafe_no_fsync = false;
    let server = Server::start(config).await.unwrap();
    assert_eq!(server.client().revision(), 201);
    server.shutdown().await.unwrap();
}

/// The response is too large to be kept in memory whole. It also has more than 64 chunks, so a 64-bit chunk size would overflow if it
/// doubled with each chunk.
#[tokio::test]
#[ignore = "slow"]
async fn large_range_is_complete_with_and_without_streaming() {
    let (_dir, server) = start_member(slow_disk_config).await;
    let client = server.client();
    for key in 0..70 {
        client.key(format!("large/{key:02}")).put(vec![key; 1 << 20]).await.unwrap();
    }
    let all = range("large/", "large0");
    let assert_complete = |kvs: &[EncodedKv]| {
        assert_eq!(kvs.len(), 70);
        for (at, kv) in kvs.iter().enumerate() {
            let kv = kv.decode().unwrap();
            assert!(kv.key == format!("large/{at:02}") && kv.value.len() == 1 << 20);
            assert!(kv.value.iter().all(|byte| usize::from(*byte) == at));
        }
    };
    let whole = client.range(all.clone()).await.unwrap();
    assert_complete(&whole.kvs);
    let mut remote = KvClient::new(channel(&url(server.client_addrs()[0])).await).max_decoding_message_size(usize::MAX);
    assert_complete(&remote.range(all.clone()).await.unwrap().into_inner().kvs);
    let mut chunks = remote.range_stream(all).await.unwrap().into_inner();
    let (mut kvs, mut last) = (Vec::new(), None);
    while let Some(chunk) = chunks.message().await.unwrap() {
        let chunk = chunk.range_response.unwrap();
        assert!(!chunk.kvs.is_empty() && last.is_none());
        kvs.extend(chunk.kvs);
        last = chunk.header.map(|header| (header.revision, chunk.count, chunk.more));
    }
    assert_complete(&kvs);
    assert_eq!(last, Some((whole.header.unwrap().revision, 70, false)));
    server.shutdown().await.unwrap();
}
