//! The memory of members as the kernel sees it: under a flood of clients, with idle watch streams, and with many leases.
//!
//! The tests print their figures. `QUORATE_FLOOD_CLIENTS` (default 400) and `QUORATE_FLOOD_MIB` (default 128) set the size of the flood,
//! and `QUORATE_FLOOD_SECONDS` (default 20) the length of each of its two phases.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::{StreamExt, stream};
use harness::build::{blob, delete, put, range, txn, watch};
use harness::doors::Door;
use harness::pb::kv_client::KvClient;
use harness::pb::request_op::Request;
use harness::pb::{PutRequest, RangeRequest, RequestOp};
use harness::watch::Watch;
use harness::{Cluster, Member, TIMEOUT, binary, eventually};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio::time::sleep;
use tonic::transport::{Channel, Endpoint};

const MIB: usize = 1 << 20;
const LIMIT_MIB: usize = 256;
const VALUE_BYTES: usize = 10 << 10;

/// The number of prefixes over which the keys and the watches are spread.
const GROUPS: usize = 200;

fn setting(name: &str, default: usize) -> usize {
    harness::setting(name).map_or(default, |value| value as usize)
}

/// A number from the status file of a member's process.
fn status_field(member: &Member, name: &str) -> usize {
    let text = std::fs::read_to_string(format!("/proc/{}/status", member.process().id())).unwrap();
    text.lines().find_map(|line| line.strip_prefix(name)?.split_whitespace().next()?.parse().ok()).unwrap()
}

fn anonymous_mib(member: &Member) -> usize {
    member.process().memory().unwrap() as usize >> 20
}

/// The highest memory in MiB, threads and descriptors of any of the members, over a period.
async fn peaks(members: &[&Member], period: Duration) -> [usize; 3] {
    let descriptors = |member: &Member| std::fs::read_dir(format!("/proc/{}/fd", member.process().id())).unwrap().count();
    let began = Instant::now();
    let mut peaks = [0; 3];
    while began.elapsed() < period {
        for member in members {
            let now = [anonymous_mib(member), status_field(member, "Threads:"), descriptors(member)];
            peaks = std::array::from_fn(|at| peaks[at].max(now[at]));
        }
        sleep(Duration::from_millis(100)).await;
    }
    peaks
}

/// A connection of its own, with small windows, so that a client that does not read soon stalls the server.
fn connect(member: &Member) -> Channel {
    let endpoint = Endpoint::from_shared(member.url()).unwrap();
    endpoint.initial_stream_window_size(64 << 10).initial_connection_window_size(256 << 10).connect_lazy()
}

/// The calls of a flood that have succeeded.
#[derive(Default)]
struct Served {
    puts: AtomicUsize,
    lists: AtomicUsize,
    events: AtomicUsize,
    /// The small calls that have not, by their error.
    failed: Mutex<BTreeMap<String, usize>>,
}

/// Writes, lists and watches one group of keys. Every tenth client writes large values.
async fn busy_client(channel: Channel, number: usize, large: Bytes, served: Arc<Served>) {
    let prefix = format!("/{:03}/", number % GROUPS);
    let end = format!("/{:03}0", number % GROUPS);
    let watching = async {
        loop {
            if let Ok(mut watch) = Watch::open(channel.clone(), watch(&prefix, &end, 0), false).await {
                while let Ok(Some(response)) = watch.answers.message().await {
                    served.events.fetch_add(response.events.len(), Ordering::Relaxed);
                }
            }
            sleep(Duration::from_secs(1)).await;
        }
    };

    let calling = async {
        let mut kv = KvClient::new(channel.clone()).max_decoding_message_size(usize::MAX);
        let value = if number % 10 == 1 { large.clone() } else { large.slice(..VALUE_BYTES) };
        loop {
            let put = PutRequest { key: format!("{prefix}client{number}").into(), value: value.clone(), ..PutRequest::default() };
            let outcome = kv.put(put).await;
            served.puts.fetch_add(outcome.is_ok().into(), Ordering::Relaxed);
            if let Err(status) = outcome
                && value.len() == VALUE_BYTES
            {
                *served.failed.lock().unwrap().entry(status.message().into()).or_default() += 1;
            }
            let list = RangeRequest { limit: 50, ..range(&prefix, &end) };
            served.lists.fetch_add(kv.range(list).await.is_ok().into(), Ordering::Relaxed);
            sleep(Duration::from_secs(1)).await;
        }
    };
    tokio::join!(watching, calling);
}

/// Watches all keys, from the first revision or from now on, asks for a long list, and reads neither.
async fn stalled_client(channel: Channel, start_revision: i64) {
    let _watch = Watch::open(channel.clone(), watch("/", "0", start_revision), false).await;
    let _list = KvClient::new(channel).range_stream(RangeRequest { limit: 200, ..range("/", "0") }).await;
    std::future::pending().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn flood_stays_within_the_memory_limit() {
    quorate::internals::system::raise_open_file_limit();
    let limit = format!("--memory-limit={}", LIMIT_MIB * MIB);
    let mut cluster = Cluster::builder(binary()).flag(limit).flag("--election-timeout=3000").flag("--quota-backend-bytes=-1").start().await;
    let (leader, followers) = cluster.roles().await;
    let all: Vec<&Member> = (0..3).map(|at| &cluster[at]).collect();
    println!("idle: {:?} (MiB, threads, descriptors)", peaks(&all, Duration::from_secs(1)).await);

    let client = cluster[leader].client();
    let term = client.status().await.unwrap().raft_term;
    let value = blob(VALUE_BYTES);
    let fill = async |number: usize| {
        let key = format!("/{:03}/{number}", number % GROUPS);
        eventually("a put", TIMEOUT, async || client.put(&key, value.clone()).await).await;
    };
    stream::iter(0..setting("QUORATE_FLOOD_MIB", 128) * MIB / VALUE_BYTES).for_each_concurrent(200, fill).await;
    println!("filled: {:?}", peaks(&all, Duration::from_secs(1)).await);

    let served = Arc::new(Served::default());
    let large = blob(MIB);
    let mut clients = JoinSet::new();
    for number in 0..setting("QUORATE_FLOOD_CLIENTS", 400) {
        let channel = connect(&cluster[leader]);
        match number % 10 {
            0 => clients.spawn(stalled_client(channel, 1)),
            5 => clients.spawn(stalled_client(channel, 0)),
            _ => clients.spawn(busy_client(channel, number, large.clone(), served.clone())),
        };
    }
    let phase = Duration::from_secs(setting("QUORATE_FLOOD_SECONDS", 20) as u64);
    let with_quorum = peaks(&all, phase).await;
    let counts = || [&served.puts, &served.lists, &served.events].map(|count| count.load(Ordering::Relaxed));
    println!("flood: {with_quorum:?}; served {:?} (puts, lists, events)", counts());
    let serves_all = async || if counts().contains(&0) { Err("a kind of call is not served") } else { Ok(()) };
    eventually("puts, lists and events", 3 * TIMEOUT, serves_all).await;
    let status = eventually("a status", TIMEOUT, async || cluster[followers[0]].client().status().await).await;
    assert_eq!(status.raft_term, term);
    assert_eq!(*served.failed.lock().unwrap(), BTreeMap::new(), "small calls have failed");

    followers.iter().for_each(|follower| cluster[*follower].kill());
    let without_quorum = peaks(&[&cluster[leader]], phase).await;
    println!("flood without a quorum: {without_quorum:?}");
    assert!(with_quorum[0].max(without_quorum[0]) < LIMIT_MIB * 5 / 4);
}

/// Each client lists many keys, uploads a large value, and then gets the deletion of those keys in one response.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn crowd_is_served_within_the_memory_limit() {
    const CLIENTS: usize = 40;
    const KEYS: usize = 100_000;
    const BATCH: usize = 125;
    let cluster = Cluster::builder(binary()).size(1).flag(format!("--memory-limit={LIMIT_MIB}Mi")).start().await;
    let mut kv = KvClient::new(connect(&cluster[0]));
    for first in (0..KEYS).step_by(BATCH) {
        let puts = (first..first + BATCH).map(|number| Request::RequestPut(put(&format!("/{number}"), "value")));
        kv.txn(txn(puts.map(|put| RequestOp { request: Some(put) }))).await.unwrap();
    }

    // The windows hold a whole response, so that no client stalls while this task decodes those of the others.
    let client = async |_| {
        let channel = Endpoint::from_shared(cluster[0].url()).unwrap().initial_stream_window_size(16 << 20);
        let channel = channel.initial_connection_window_size(16 << 20).connect_lazy();
        let mut kv = KvClient::new(channel.clone()).max_decoding_message_size(usize::MAX);
        assert_eq!(kv.range(range("/", "0")).await.unwrap().into_inner().kvs.len(), KEYS);
        kv.put(PutRequest { value: blob(MIB), ..put("large", "") }).await.unwrap();
        Watch::confirmed(channel, watch("/", "0", 0), false).await
    };

    let watches = futures_util::future::join_all((0..CLIENTS).map(client)).await;
    kv.delete_range(delete("/", "0")).await.unwrap();
    for mut watch in watches {
        assert_eq!(watch.answers.message().await.unwrap().unwrap().events.len(), KEYS);
    }

    let peak = (status_field(&cluster[0], "VmHWM:") - status_field(&cluster[0], "RssFile:")) >> 10;
    println!("{CLIENTS} clients: {peak} MiB");
    assert!(peak < LIMIT_MIB * 5 / 4);
}

/// Their copies of the first event would exceed the memory for JSON several times.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn paused_json_watchers_hold_up_no_reader() {
    const PAUSED: usize = 100;
    const VALUES: usize = 4;
    const REQUEST: &str = r#"{"create_request":{"key":"aw=="}}"#;
    let cluster = Cluster::builder(binary()).size(1).flag("--memory-limit=128Mi").start().await;
    let client = cluster[0].client();

    let mut paused = Vec::new();
    for _ in 0..PAUSED {
        let mut socket = TcpStream::connect(client.address()).await.unwrap();
        let head = format!("POST /v3/watch HTTP/1.1\r\nHost: localhost\r\nContent-Length: {}\r\n\r\n", REQUEST.len());
        socket.write_all((head + REQUEST).as_bytes()).await.unwrap();
        socket.read_u8().await.unwrap();
        paused.push(socket);
    }

    let door = Door::Json.open(client.address(), None).await;
    let mut reader = Watch::confirmed(door.channel(), watch("k", "", 0), false).await;
    for _ in 0..VALUES {
        let value = blob(MIB);
        client.put("k", value.clone()).await.unwrap();
        assert_eq!(reader.answers.message().await.unwrap().unwrap().events[0].kv.as_ref().unwrap().decode().unwrap().value, value);
    }
    assert!(!cluster[0].log().contains("closed a connection"), "{}", cluster[0].recent_log());
    assert!(anonymous_mib(&cluster[0]) < 128);
}

#[tokio::test]
#[ignore = "slow"]
async fn idle_watch_streams_keep_neither_requests_nor_responses() {
    const STREAMS: usize = 200;
    let cluster = Cluster::builder(binary()).size(1).start().await;
    let client = cluster[0].client();
    let revision = client.put("key", blob(MIB)).await.unwrap();
    let before = anonymous_mib(&cluster[0]);

    let mut streams = Vec::new();
    for _ in 0..STREAMS {
        // The range is empty, so the watch is refused.
        let mut stream = Watch::open(client.channel(), watch(&"b".repeat(MIB), "a", 0), false).await.unwrap();
        assert!(stream.answers.message().await.unwrap().unwrap().canceled);
        let create = harness::pb::watch_request::RequestUnion::CreateRequest(watch("key", "", revision));
        stream.requests.send(harness::pb::WatchRequest { request_union: Some(create) }).await.unwrap();
        while stream.answers.message().await.unwrap().unwrap().events.is_empty() {}
        streams.push(stream);
    }

    let kept = anonymous_mib(&cluster[0]).saturating_sub(before);
    println!("{STREAMS} idle streams keep {kept} MiB");
    assert!(kept < STREAMS / 4);
}

#[tokio::test]
#[ignore = "slow"]
async fn granted_leases_take_at_most_twice_their_memory_after_a_restart() {
    const LEASES: usize = 100_000;
    const SETTLE: Duration = Duration::from_secs(5);
    let mut cluster = Cluster::builder(binary()).size(1).start().await;
    let empty = anonymous_mib(&cluster[0]);
    let client = cluster[0].client();
    let grant = async |_: usize| _ = eventually("a grant", TIMEOUT, async || client.grant_lease(Duration::from_secs(3600)).await).await;
    stream::iter(0..LEASES).for_each_concurrent(64, grant).await;
    sleep(SETTLE).await;
    let granted = anonymous_mib(&cluster[0]) - empty;

    cluster[0].stop().await;
    cluster[0].launch().await;
    sleep(SETTLE).await;
    let restarted = anonymous_mib(&cluster[0]) - empty;
    println!("{LEASES} leases take {granted} MiB when granted, and {restarted} MiB after a restart");
    assert!(granted <= 2 * restarted);
}
