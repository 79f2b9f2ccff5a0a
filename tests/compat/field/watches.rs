//! Watches from old revisions, in large numbers, and as Kubernetes uses them.

use futures_util::future::try_join_all;
use futures_util::{StreamExt, stream};
use harness::build::{put, watch};
use harness::pb::StatusRequest;
use harness::pb::watch_request::RequestUnion;
use harness::raw::http_get;
use harness::watch::WatchStream;
use harness::{Member, TIMEOUT, until};
use quorate::client::{WatchMessage, Watcher};

use crate::field::{quorate, start};

/// Reads one event of each revision from `next` to at least `last`. Returns the next expected revision.
async fn read(watcher: &mut Watcher, mut next: i64, last: i64) -> i64 {
    while next <= last {
        let message = tokio::time::timeout(TIMEOUT, watcher.next()).await.unwrap();
        let Ok(Some(WatchMessage::Events(events))) = message else { panic!("{message:?}") };
        for event in events {
            assert_eq!(event.kv.mod_revision, next);
            next += 1;
        }
    }
    next
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn watch_from_old_revision_gets_history_then_live_events() {
    const HISTORY: i64 = 75_000;
    const LAST: i64 = HISTORY + 2000;
    let (_dir, server, client) = start().await;
    let write = |count| {
        let client = &client;
        stream::iter(0..count)
            .for_each_concurrent(500, move |n: i64| async move { drop(client.key(format!("k/{}", n % 100)).put("v").await.unwrap()) })
    };
    write(HISTORY - 1).await;
    // A hundred stalled watchers block neither puts nor another watcher.
    let mut watchers = Vec::new();
    for _ in 0..100 {
        let mut watcher = client.watch(watch("k/", "k0", 1000)).unwrap();
        let next = read(&mut watcher, 1000, 1000).await;
        watchers.push((watcher, next));
    }
    let mut watcher = client.watch(watch("k/", "k0", 1000)).unwrap();
    let ((), next) = tokio::join!(write(1000), read(&mut watcher, 1000, HISTORY + 1000));
    watchers.push((watcher, next));
    // Then all watchers catch up at once, while puts continue.
    let readers = watchers.into_iter().map(|(mut watcher, next)| {
        tokio::spawn(async move {
            read(&mut watcher, next, LAST).await;
            watcher
        })
    });
    let (watchers, ()) = tokio::join!(try_join_all(readers), write(1000));
    write(1).await;
    for mut watcher in watchers.unwrap() {
        read(&mut watcher, LAST + 1, LAST + 1).await;
    }
    server.shutdown().await.unwrap();
}

/// kube-apiserver serves consistent lists from its cache if the version is at least 3.5.13, and then relies on progress requests.
#[tokio::test]
async fn advertised_version_supports_progress_requests() {
    let member = Member::start(quorate(), &[]).await;
    let mut clients = member.clients().await;
    let semantic = |text: &str| <[u32; 3]>::try_from(text.split('.').map(|part| part.parse().unwrap()).collect::<Vec<_>>()).unwrap();
    let version = semantic(&clients.maintenance.status(StatusRequest {}).await.unwrap().into_inner().version);
    let page: serde_json::Value = serde_json::from_str(&http_get(&member.url(), "/version").unwrap()).unwrap();
    assert!(version >= [3, 5, 13]);
    assert_eq!(["etcdserver", "etcdcluster"].map(|key| semantic(page[key].as_str().unwrap())), [version, [version[0], version[1], 0]]);
    let mut stream = WatchStream::open(&clients.watch).await;
    stream.create(watch("/registry/pods/", "/registry/pods0", 0)).await;
    clients.kv.put(put("/registry/pods/a", "")).await.unwrap();
    let revision = clients.kv.put(put("/registry/nodes/a", "")).await.unwrap().into_inner().header.unwrap().revision;
    stream.barrier(revision).await;
    assert_eq!(stream.seen.iter().map(|response| response.events.len()).sum::<usize>(), 1);
}

/// The allocator retains freed memory, so this checks that later connections need no additional memory. The test fails if each
/// connection leaks one twelfth or more of the memory that the first connection used.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn closed_connection_frees_its_watches() {
    const WATCHES: usize = 50_000;
    let member = Member::start(quorate(), &["--threads=1"]).await;
    let metric = |name: &str| -> f64 {
        http_get(&member.url(), "/metrics").unwrap().lines().find_map(|line| line.strip_prefix(name)?.trim().parse().ok()).unwrap()
    };
    let mut memory = vec![metric("process_resident_memory_bytes")];
    for round in 0..8 {
        // Dropping the runtime tears down the whole client, as a process exit would.
        let client = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
        let url = member.url();
        let opened = client.spawn(async move {
            let mut stream = WatchStream::open(&harness::Clients::connect(&url).await.watch).await;
            for key in 0..WATCHES {
                stream.send(RequestUnion::CreateRequest(watch(&format!("{round}/{key}"), "", 0))).await;
            }
            assert!(stream.until(TIMEOUT, |seen| seen.len() == WATCHES).await);
            stream
        });
        let _stream = opened.await.unwrap();
        assert_eq!(metric("etcd_debugging_mvcc_watcher_total"), WATCHES as f64);
        memory.push(metric("process_resident_memory_bytes"));
        client.shutdown_background();
        until("no watchers", async || metric("etcd_debugging_mvcc_watcher_total") == 0.0).await;
    }
    assert!(memory[8] - memory[2] < (memory[1] - memory[0]) / 2.0, "{memory:?}");
}
