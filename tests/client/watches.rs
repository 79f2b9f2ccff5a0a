//! The stream that all watches of a client share.

use std::time::Duration;

use futures_util::future::try_join_all;
use harness::eventually;
use harness::gate::Gate;
use quorate::Client;
use quorate::client::{RemoteOptions, WatchMessage};
use quorate::proto::etcdserverpb::{PutRequest, TxnRequest, WatchCreateRequest};

use crate::{TIMEOUT, put, start_member, with_client_port, within};

#[tokio::test]
async fn watches_share_a_stream_and_resume_with_one_check() {
    const WATCHES: usize = 100;
    const RANGES: &str = r#"grpc_server_started_total{grpc_method="Range",grpc_service="etcdserverpb.KV",grpc_type="unary"}"#;
    let (_dir, server) = start_member(with_client_port).await;
    let mut gate = Gate::new(server.client_addrs()[0]).await;
    let client = Client::remote(gate.url(), RemoteOptions::default()).unwrap();
    let mut watchers: Vec<_> = (0..WATCHES).map(|number| client.key(number.to_string()).watch().unwrap()).collect();
    within(try_join_all(watchers.iter_mut().map(|watcher| watcher.started()))).await.unwrap();
    assert_eq!(harness::metric(&server.metrics().text(), "etcd_debugging_mvcc_watch_stream_total"), 1);
    let write_all = (0..WATCHES).fold(TxnRequest::new(), |txn, number| txn.then(PutRequest::new(number.to_string(), "")));
    for _ in 0..2 {
        gate.cut().await;
        let written = server.client().txn(write_all.clone()).await.unwrap().header.unwrap().revision;
        gate.mend().await;
        for watcher in &mut watchers {
            assert_eq!(within(watcher.next()).await.unwrap().unwrap().revision(), written);
        }
    }
    // A slow machine may add a few probes of the member.
    let ranges = harness::metric(&server.metrics().text(), RANGES);
    assert!((2..WATCHES as u64 / 4).contains(&ranges), "{ranges} reads");
    drop(watchers);
    let is_closed = async || {
        (harness::metric(&server.metrics().text(), "etcd_debugging_mvcc_watch_stream_total") == 0).then_some(()).ok_or("it is open")
    };
    eventually("the stream is closed", TIMEOUT, is_closed).await;
}

/// Watches that are unread, compacted or in the future must not keep another from its events and its progress.
/// With `needs_event`, each progress request follows an event of another watch. etcd before 3.5.13 may ignore the requests until then.
pub async fn check_watches_are_independent(client: &Client, needs_event: bool) {
    let first = put(client, "old", "1").await;
    client.compact(put(client, "old", "2").await).await.unwrap();
    let watch = |key, start| client.watch(WatchCreateRequest::key(key).with_start_revision(start)).unwrap();
    let mut others = [watch("old", first), watch("future", first + 1000), watch("unread", 0), watch("other", 0)];
    let mut watcher = watch("a", 0);
    within(try_join_all(others.iter_mut().chain([&mut watcher]).map(|watcher| watcher.started()))).await.unwrap();
    let mut unread = Vec::new();
    for _ in 0..8 {
        unread.push(put(client, "unread", &"x".repeat(1 << 20)).await);
    }
    let written = put(client, "a", "1").await;
    assert_eq!(within(watcher.next()).await.unwrap().unwrap().revision(), written);
    let unwatched = put(client, "b", "1").await;
    eventually("the watch reports progress", TIMEOUT, async || {
        let newest = if needs_event { put(client, "other", "1").await } else { unwatched };
        watcher.request_progress();
        match tokio::time::timeout(Duration::from_secs(1), watcher.next()).await {
            Ok(Ok(Some(WatchMessage::Progress { revision }))) if (unwatched..=newest).contains(&revision) => Ok(()),
            other => Err(format!("{other:?}")),
        }
    })
    .await;
    let mut read = Vec::new();
    while read.len() < unread.len() {
        let Some(WatchMessage::Events(events)) = within(others[2].next()).await.unwrap() else { panic!("the watch has events") };
        read.extend(events.iter().map(|event| event.kv.mod_revision));
    }
    assert_eq!(read, unread);
}

#[tokio::test]
async fn watches_on_one_stream_are_independent() {
    let (_dir, server) = start_member(with_client_port).await;
    let client = Client::remote(server.client_addrs()[0].to_string(), RemoteOptions::default()).unwrap();
    check_watches_are_independent(&client, false).await;
}
