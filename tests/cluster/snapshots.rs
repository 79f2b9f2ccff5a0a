//! A member that lags behind the purged log receives a snapshot, and then has the same data as the other members.
//!
//! Three members run in one process, over loopback. One member is stopped, the other two write until the log entries that it needs are
//! purged, and the stopped member restarts.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use harness::in_process::{insist, ports, start_all, stop_all};
use harness::{build, in_process, until};
use quorate::client::WatchMessage;
use quorate::internals::proto::internal::{LogId, Vote};
use quorate::internals::proto::peer::install_snapshot_response::Outcome;
use quorate::internals::proto::peer::{
    AppendRequest, GetSnapshotRequest, InstallSnapshotRequest, LogEntry, PutSnapshotRequest, append_response,
};
use quorate::internals::storage::wal;
use quorate::proto::etcdserverpb::{AlarmRequest, AlarmType, PutRequest, RangeRequest};
use quorate::{Client, Config, Server};
use tokio::io::AsyncReadExt;

use crate::common::{connect_peer, files, metric, to, until_purged};

/// The number of concurrent puts. It is high enough that puts are batched into entries, and low enough to produce more entries than the log
/// retains.
const AT_ONCE: usize = 8;

/// A member whose log retains only 10 entries for lagging followers.
fn config(dir: &Path, ports: &[u16; 3], at: usize) -> Config {
    let mut config = in_process::config(dir, ports, at);
    config.snapshot_catchup_entries = 10;
    config
}

/// Puts `keys` keys, several at once.
async fn write(client: &Client, prefix: &str, keys: usize) {
    for chunk in (0..keys).collect::<Vec<_>>().chunks(AT_ONCE) {
        let puts = chunk.iter().map(|key| {
            let (key, value) = (format!("{prefix}{key:06}"), vec![b'v'; 500]);
            async move { insist("a put", || client.key(&key).put(value.clone())).await }
        });
        futures_util::future::join_all(puts).await;
    }
}

/// Waits until the first two members have purged the log entries that the third member, which is stopped, would need next.
async fn wait_for_purge(dir: &Path, client: &Client) {
    let needed = wal::dump(dir.join("c/member/wal")).unwrap().0.state.next();
    until_purged(dir, &["a", "b"], needed, client).await;
}

async fn local_pairs(client: &Client, revision: i64) -> Vec<(Vec<u8>, Vec<u8>, i64, i64)> {
    let all = RangeRequest { key: vec![0].into(), range_end: vec![0].into(), serializable: true, revision, ..Default::default() };
    let found = client.range(all).await.unwrap();
    let pairs = found.kvs.iter().map(|kv| kv.decode().unwrap());
    pairs.map(|kv| (kv.key.to_vec(), kv.value.to_vec(), kv.mod_revision, kv.lease)).collect()
}

/// Waits until all members have the same revision, and asserts that their data is equal.
async fn assert_equal(servers: &[&Server]) -> i64 {
    let clients: Vec<Client> = servers.iter().map(|server| server.client()).collect();
    let revision = insist("a put", || clients[0].key("last").put("one")).await.header.unwrap().revision;
    for client in &clients {
        until("a member catches up", async || client.revision() >= revision).await;
    }
    let expected = local_pairs(&clients[0], revision).await;
    let hash = clients[0].hash_kv(revision).await.unwrap();
    for client in &clients[1..] {
        assert!(local_pairs(client, revision).await == expected, "the keys differ");
        let other = client.hash_kv(revision).await.unwrap();
        assert_eq!((other.hash, other.compact_revision), (hash.hash, hash.compact_revision));
    }
    revision
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn member_behind_the_log_gets_a_snapshot() {
    let (dir, ports) = (tempfile::tempdir().unwrap(), ports());
    let mut servers = start_all(|at| config(dir.path(), &ports, at)).await;
    let client = servers[0].client();
    write(&client, "early/", 50).await;
    let lost = servers.pop().unwrap();
    until("the member has some data", async || lost.client().revision() > 10).await;
    lost.shutdown().await.unwrap();

    // The changes that the member misses: keys, deletions, leases, an alarm, a compaction.
    write(&client, "late/", 2000).await;
    let lease = insist("a lease", || client.lease_grant(77, 1000)).await.id;
    let put = PutRequest { key: "leased".into(), value: "x".into(), lease, ..Default::default() };
    insist("a put with a lease", || client.put_with(put.clone())).await;
    for key in 0..50 {
        insist("a deletion", || client.key(format!("early/{key:06}")).delete()).await;
    }
    let compacted = client.revision() - 20;
    insist("a compaction", || client.compact(compacted)).await;
    let member_id = servers[0].member_id();
    let alarm = AlarmRequest { action: 1, member_id, alarm: AlarmType::Nospace as i32 };
    insist("an alarm", || client.alarm(alarm)).await;
    let last = client.revision();
    wait_for_purge(dir.path(), &client).await;

    let back = Server::start(config(dir.path(), &ports, 2)).await.unwrap();
    let late = back.client();
    // Watches that are open before the snapshot arrives: one from a revision that was compacted meanwhile, and one from a future revision.
    let mut old = late.watch(build::watch("early/", "early0", 3)).unwrap();
    let mut new = late.watch(build::watch("early/", "early0", compacted)).unwrap();
    until("a snapshot is installed", async || metric(&back, "quorate_snapshots_received_total") > 0).await;
    until("it has caught up", async || late.revision() >= last).await;
    assert_eq!(late.last_alarms().len(), 1);
    insist("no alarm", || late.alarm(AlarmRequest { action: 2, ..alarm })).await;
    servers.push(back);
    let all: Vec<&Server> = servers.iter().collect();
    assert_equal(&all).await;
    assert!(all.iter().map(|server| metric(server, "quorate_snapshots_sent_total")).sum::<u64>() > 0);

    // The watch from the compacted revision gets the older events and then an error about the compaction; the watch from the future
    // revision gets every deletion.
    loop {
        match old.next().await.unwrap().unwrap() {
            WatchMessage::Events(events) => assert!(events.iter().all(|event| event.kv.mod_revision < compacted)),
            WatchMessage::Compacted { revision } => break assert_eq!(revision, compacted),
            _ => {}
        }
    }
    let mut deleted: Vec<i64> = Vec::new();
    while deleted.len() < 20 {
        match new.next().await.unwrap().unwrap() {
            WatchMessage::Events(events) => deleted.extend(events.iter().map(|event| event.kv.mod_revision)),
            other => panic!("{other:?}"),
        }
    }
    assert!(deleted.is_sorted() && deleted[0] >= compacted, "{deleted:?}");
    assert!(deleted.windows(2).all(|pair| pair[0] != pair[1]), "{deleted:?}");

    // The leases exist, and the member works normally.
    let left = insist("a lease's TTL", || late.lease_time_to_live(lease)).await.unwrap();
    assert!(left.remaining > 500 && left.keys.len() == 1, "{left:?}");
    insist("a put here", || late.key("here").put("too")).await;
    let mut watch = late.watch(build::watch("after", "", 0)).unwrap();
    insist("a put there", || client.key("after").put("it")).await;
    assert!(matches!(watch.next().await.unwrap().unwrap(), WatchMessage::Events(events) if events.len() == 1));

    // The member restarts from its own data, without another snapshot, and leaves no temporary files.
    servers.pop().unwrap().shutdown().await.unwrap();
    let again = Server::start(config(dir.path(), &ports, 2)).await.unwrap();
    assert!(again.client().revision() >= last);
    let member = dir.path().join("c/member");
    assert!(files(&member).iter().all(|name| !name.starts_with("incoming")));
    let mut state: Vec<String> = files(&member.join("state")).iter().map(|name| name.replace(char::is_numeric, "")).collect();
    state.retain(|name| name != "reserve");
    state.sort();
    assert_eq!(state, ["CURRENT", "gen-", "values-"]);
    servers.push(again);
    assert_equal(&servers.iter().collect::<Vec<_>>()).await;
    assert_eq!(metric(&servers[2], "quorate_snapshots_received_total"), 0);
    stop_all(servers).await;
}

/// Forwards bytes from one port to another, and closes each connection once `after` bytes have passed in either direction.
async fn cutting_proxy(listener: tokio::net::TcpListener, to: u16, after: u64, cuts: Arc<AtomicUsize>) {
    loop {
        let (mut from, _) = listener.accept().await.unwrap();
        let cuts = cuts.clone();
        tokio::spawn(async move {
            let Ok(mut to) = tokio::net::TcpStream::connect(("127.0.0.1", to)).await else { return };
            let (mut reader, mut writer) = to.split();
            let (mut ours, mut theirs) = from.split();
            let (mut there, mut back) = ((&mut ours).take(after), (&mut reader).take(after));
            let passed = tokio::select! {
                passed = tokio::io::copy(&mut there, &mut writer) => passed,
                passed = tokio::io::copy(&mut back, &mut theirs) => passed,
            };
            if passed.is_ok_and(|passed| passed == after) {
                cuts.fetch_add(1, Ordering::Relaxed);
            }
        });
    }
}

/// Each connection to the lagging member breaks after one or two chunks: the transfer resumes, and each chunk is sent once.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn broken_connection_resumes_the_snapshot() {
    const KEYS: usize = 300;
    const VALUE: usize = 12 << 10;
    let (dir, ports) = (tempfile::tempdir().unwrap(), ports());
    let (mut advertised, mut proxies, cuts) = (ports, tokio::task::JoinSet::new(), Arc::new(AtomicUsize::new(0)));
    // Either side may dial the stream that carries the snapshot.
    for port in &mut advertised {
        let through = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let to = std::mem::replace(port, through.local_addr().unwrap().port());
        proxies.spawn(cutting_proxy(through, to, 900 << 10, cuts.clone()));
    }
    let config = |at: usize| {
        let mut config = config(dir.path(), &advertised, at);
        config.listen_peer_urls = vec![format!("http://127.0.0.1:{}", ports[at]).parse().unwrap()];
        config
    };
    let mut servers = start_all(config).await;
    let client = servers[0].client();
    write(&client, "early/", 10).await;
    let lost = servers.pop().unwrap();
    until("the member has some data", async || lost.client().revision() > 1).await;
    lost.shutdown().await.unwrap();
    for key in 0..KEYS {
        insist("a put", || client.key(format!("{key}")).put(vec![b'v'; VALUE])).await;
    }
    wait_for_purge(dir.path(), &client).await;
    let cut_before = cuts.load(Ordering::Relaxed);
    servers.push(Server::start(config(2)).await.unwrap());
    until("a snapshot is installed", async || metric(&servers[2], "quorate_snapshots_received_total") > 0).await;
    assert_equal(&servers.iter().collect::<Vec<_>>()).await;
    assert!(cuts.load(Ordering::Relaxed) > cut_before + 1, "no connection was broken");
    let sent: u64 = servers.iter().map(|server| metric(server, "quorate_snapshot_sent_bytes_total")).sum();
    let whole = (KEYS * VALUE) as u64;
    assert!((whole / 2..whole + whole / 2).contains(&sent), "{sent} bytes sent of a snapshot of about {whole}");
    stop_all(servers).await;
}

/// Checks a member's responses to chunks that are repeated, damaged, out of order or from an old leader, and to invalid data.
#[tokio::test(flavor = "multi_thread")]
async fn chunks_are_accepted_once_and_in_order() {
    let (dir, ports) = (tempfile::tempdir().unwrap(), ports());
    let mut config = config(dir.path(), &ports, 0);
    config.initial_cluster = String::new();
    let server = Server::start(config.clone()).await.unwrap();
    server.client().key("key").put("value").await.unwrap();
    let put = async |id: u64, term: u64, offset: u64, bytes: &'static [u8], crc32c: u32| {
        let request = PutSnapshotRequest { id, term, offset, bytes: bytes.into(), crc32c };
        let answer = connect_peer(ports[0]).await.put_snapshot(to(&server, request)).await.unwrap().into_inner();
        (answer.have, !answer.refused.is_empty())
    };
    let install = async |id: u64, size: u64| {
        loop {
            let vote = Some(Vote { term: 9, node: 1, committed: true });
            let request = InstallSnapshotRequest { id, size, vote, last: Some(LogId { term: 9, index: 1000 }) };
            match connect_peer(ports[0]).await.install_snapshot(to(&server, request)).await.unwrap().into_inner().outcome.unwrap() {
                Outcome::Refused(reason) => return reason,
                Outcome::Vote(vote) => panic!("{vote:?}"),
                Outcome::Pending(_) => {}
            }
        }
    };
    let sum = |bytes: &[u8]| crc32c::crc32c(bytes);
    assert_eq!(put(5, 9, 3, b"late", sum(b"late")).await, (0, false), "a chunk without the ones before it");
    assert_eq!(put(5, 9, 0, b"one", sum(b"one")).await, (3, false));
    assert_eq!(put(5, 9, 0, b"one", sum(b"one")).await, (3, false), "again");
    assert_eq!(put(5, 9, 3, b"two", sum(b"too")).await, (3, false), "damaged");
    assert_eq!(put(5, 9, 3, b"two", sum(b"two")).await, (6, false));
    assert_eq!(put(5, 9, 0, b"", 0).await, (6, false), "a query of the received length");
    assert_eq!(put(6, 8, 0, b"old", sum(b"old")).await, (0, true), "a chunk from an old leader");
    assert!(install(6, 3).await.contains("no such snapshot"));
    assert!(install(5, 7).await.contains("received only 6 of 7 snapshot bytes"));
    let reason = install(5, 6).await;
    assert!(reason.contains("incoming-0000000000000005"), "{reason}");
    assert_eq!(put(7, 9, 0, b"new", sum(b"new")).await, (3, false), "a new attempt");
    assert_eq!(server.client().key("key").get().await.unwrap().unwrap().value, "value");
    server.shutdown().await.unwrap();
    // A shutdown removes the file of an unfinished transfer. If a crash leaves the file behind, the next start removes it.
    let incoming = || files(&dir.path().join("a/member")).iter().filter(|name| name.starts_with("incoming")).count();
    assert_eq!(incoming(), 0);
    std::fs::write(dir.path().join("a/member/incoming-0000000000000007"), b"new").unwrap();
    let server = Server::start(config).await.unwrap();
    assert_eq!(incoming(), 0);
    server.shutdown().await.unwrap();
}

/// If a new leader's entries arrived but the leader did not get the response, it may send a snapshot that ends before those entries.
#[tokio::test(flavor = "multi_thread")]
async fn entries_after_a_redundant_snapshot_are_applied() {
    let (dir, ports) = (tempfile::tempdir().unwrap(), ports());
    let mut servers = start_all(|at| in_process::config(dir.path(), &ports, at)).await;
    servers.pop().unwrap().shutdown().await.unwrap();
    let (client, mut peer) = (servers[0].client(), connect_peer(ports[0]).await);
    let leader = servers[0].member_id();
    insist("a put", || client.key("key").put("in the snapshot")).await;
    let (mut chunks, mut size, mut last) = (Vec::new(), 0, None);
    while last.is_none() {
        let request = GetSnapshotRequest { id: 1, offset: size, is_sha256_optional: true };
        let chunk = peer.get_snapshot(to(&servers[0], request)).await.unwrap().into_inner();
        assert_eq!(chunk.refused, "");
        chunks.push(PutSnapshotRequest { id: 1, term: 99, offset: size, bytes: chunk.bytes.clone(), crc32c: chunk.crc32c });
        size += chunk.bytes.len() as u64;
        last = if chunk.end { chunk.last } else { None };
    }
    insist("a put", || client.key("key").put("after it")).await;
    stop_all(servers).await;
    let log = wal::dump(dir.path().join("a/member/wal")).unwrap().1.entries(0..u64::MAX, usize::MAX).unwrap();
    let entry = |entry: wal::LogEntry| LogEntry { id: Some(LogId { term: entry.id.term, index: entry.id.index }), payload: entry.payload };
    let entries: Vec<_> = log.into_iter().map(entry).collect();

    // The third member starts alone, and this test acts as its leader.
    let server = Server::start(in_process::config(dir.path(), &ports, 2)).await.unwrap();
    let mut peer = connect_peer(ports[2]).await;
    let (vote, newest) = (Some(Vote { term: 99, node: leader, committed: true }), entries.last().unwrap().id);
    let append = AppendRequest { vote, previous: entries[0].id, entries: entries[1..].to_vec(), committed: None };
    let appended = peer.append(to(&server, append)).await.unwrap().into_inner().outcome;
    assert!(matches!(appended, Some(append_response::Outcome::Success(_))), "{appended:?}");
    for chunk in chunks {
        peer.put_snapshot(to(&server, chunk)).await.unwrap();
    }
    let install = InstallSnapshotRequest { id: 1, size, vote, last };
    loop {
        match peer.install_snapshot(to(&server, install)).await.unwrap().into_inner().outcome.unwrap() {
            Outcome::Refused(reason) => panic!("{reason}"),
            Outcome::Vote(answer) => break assert_eq!(Some(answer), vote),
            Outcome::Pending(_) => {}
        }
    }
    peer.append(to(&server, AppendRequest { vote, previous: newest, entries: Vec::new(), committed: newest })).await.unwrap();
    until("the last entry is applied", async || metric(&server, "etcd_server_proposals_applied_total") == newest.unwrap().index).await;
    assert_eq!(local_pairs(&server.client(), 0).await[0].1, b"after it");
    server.shutdown().await.unwrap();
}
