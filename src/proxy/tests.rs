//! Tests that a proxy's calls share the pool of memory, and that its serializable reads do not go back in time.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use futures_util::{StreamExt, stream};
use harness::until;
use tonic::Streaming;
use tonic::transport::{Channel, Endpoint};

use super::GrpcProxy;
use crate::budget::memory::{Buffer, ClientMemory, Queued};
use crate::config::{MEMORY_LIMIT_MIN, ProxyConfig};
use crate::error::ApplyError;
use crate::proto::etcdserverpb::kv_client::KvClient;
use crate::proto::etcdserverpb::watch_client::WatchClient;
use crate::proto::etcdserverpb::watch_request::RequestUnion;
use crate::proto::etcdserverpb::{
    DeleteRangeRequest, PutRequest, RangeRequest, TxnRequest, WatchCreateRequest, WatchRequest, WatchResponse,
};
use crate::testing::{Fault, TestServer};

/// Starts a proxy with the lowest memory limit, and connects to it.
async fn start(server: &TestServer, mut config: ProxyConfig) -> (GrpcProxy, Channel, Arc<ClientMemory>) {
    config.endpoints = server.endpoints().to_vec();
    config.server.listen_client_urls = vec!["http://127.0.0.1:0".parse().unwrap()];
    config.server.memory_limit = Some(MEMORY_LIMIT_MIN);
    config.server.share_budget();
    let memory = config.server.budget().memory;
    let proxy = GrpcProxy::start(config).await.unwrap();
    let channel = Endpoint::from_shared(format!("http://{}", proxy.client_addrs()[0])).unwrap().connect_lazy();
    (proxy, channel, memory)
}

#[tokio::test]
async fn lists_wait_for_memory_even_if_they_are_streamed() {
    let server = TestServer::start().await.unwrap();
    server.client().key("space/key").put(vec![0; 100_000]).await.unwrap();
    // A namespace makes the proxy collect a stream, instead of forwarding it.
    let (proxy, channel, memory) = start(&server, ProxyConfig { namespace: "space/".into(), ..ProxyConfig::default() }).await;

    let mut lister = KvClient::new(channel);
    let mut streamer = lister.clone();
    let all = RangeRequest { key: "a".into(), range_end: "z".into(), ..RangeRequest::default() };
    let others = memory.charge(Queued::Reads, MEMORY_LIMIT_MIN);
    let mut counter = lister.clone();
    let count = RangeRequest { keys_only: true, ..all.clone() };
    let meanwhile = async {
        until("both wait", async || memory.waiting(Queued::Reads) == 2).await;
        assert_eq!(counter.range(count).await.unwrap().into_inner().count, 1);
        drop(others);
    };

    let (list, stream, ()) = tokio::join!(lister.range(all.clone()), streamer.range_stream(all), meanwhile);
    assert_eq!(list.unwrap().into_inner().kvs.len(), 1);
    let streamed = stream.unwrap().into_inner().message().await.unwrap().unwrap();
    assert_eq!(streamed.range_response.unwrap().kvs.len(), 1);
    assert_eq!(memory.used(Queued::Reads), 0);
    proxy.shutdown().await;
}

#[tokio::test]
async fn large_result_of_a_write_waits_and_is_not_repeated() {
    let server = TestServer::start().await.unwrap();
    server.client().key("key").put(vec![0; 100_000]).await.unwrap();
    let (proxy, channel, memory) = start(&server, ProxyConfig::default()).await;

    let others = memory.charge(Queued::Results, MEMORY_LIMIT_MIN);
    let meanwhile = async {
        until("the result waits", async || memory.waiting(Queued::Results) == 1).await;
        drop(others);
    };
    let mut kv = KvClient::new(channel);
    let (deleted, ()) = tokio::join!(kv.delete_range(DeleteRangeRequest { prev_kv: true, ..DeleteRangeRequest::key("key") }), meanwhile);
    assert_eq!(deleted.unwrap().into_inner().prev_kvs.len(), 1);
    proxy.shutdown().await;
}

#[tokio::test]
async fn paused_watches_share_the_pool_and_lose_no_event() {
    const WATCHES: usize = 30;
    const EVENTS: usize = 30;
    let server = TestServer::start().await.unwrap();
    let (proxy, _, memory) = start(&server, ProxyConfig::default()).await;
    let narrow = Endpoint::from_shared(format!("http://{}", proxy.client_addrs()[0])).unwrap().initial_stream_window_size(1 << 16);
    let create = WatchRequest { request_union: Some(RequestUnion::CreateRequest(WatchCreateRequest::key("key"))) };
    let mut watches = Vec::new();
    for _ in 0..WATCHES {
        let requests = stream::iter([create.clone()]).chain(stream::pending());
        let mut responses = WatchClient::new(narrow.connect_lazy()).watch(requests).await.unwrap().into_inner();
        assert!(responses.message().await.unwrap().unwrap().created);
        watches.push(responses);
    }

    for _ in 0..EVENTS {
        server.client().key("key").put(vec![0; 50_000]).await.unwrap();
    }
    for mut responses in watches {
        let mut versions = Vec::new();
        while versions.len() < EVENTS {
            assert!(!memory.is_full(Buffer::Events));
            let events = responses.message().await.unwrap().unwrap().events;
            versions.extend(events.iter().map(|event| event.kv.as_ref().unwrap().decode().unwrap().version));
        }
        assert_eq!(versions, Vec::from_iter(1..=EVENTS as i64));
    }
    assert_eq!(memory.used(Buffer::Events), 0);
    proxy.shutdown().await;
}

/// Starts a proxy that mirrors all keys, and opens a watch on its mirror.
async fn watch_mirror(
    server: &TestServer,
    dir: &Path,
    watch: WatchCreateRequest,
) -> (GrpcProxy, Channel, Arc<ClientMemory>, Streaming<WatchResponse>) {
    let mut config = ProxyConfig { mirror: vec![String::new()], mirror_max_bytes: 10 << 20, ..ProxyConfig::default() };
    config.server.data_dir = Some(dir.into());
    let (proxy, channel, memory) = start(server, config).await;
    until("the mirror is ready", async || is_mirrored(server, &channel, 0).await).await;

    let create = WatchRequest { request_union: Some(RequestUnion::CreateRequest(watch)) };
    let requests = stream::iter([create]).chain(stream::pending());
    let mut responses = WatchClient::new(channel.clone()).max_decoding_message_size(usize::MAX).watch(requests).await.unwrap().into_inner();
    assert!(responses.message().await.unwrap().unwrap().created);
    (proxy, channel, memory, responses)
}

/// Whether the proxy answers a read at this revision without the store.
async fn is_mirrored(server: &TestServer, channel: &Channel, revision: i64) -> bool {
    server.inject(Fault::fail(ApplyError::NotCapable).method("Range").prefix("probe").count(1_000_000)).unwrap();
    let probe = RangeRequest { key: "probe".into(), serializable: true, revision, ..RangeRequest::default() };
    let answer = KvClient::new(channel.clone()).range(probe).await;
    server.clear_faults();
    answer.is_ok()
}

#[tokio::test]
async fn only_large_events_of_the_mirror_wait_for_memory() {
    let server = TestServer::start().await.unwrap();
    let dir = tempfile::tempdir().unwrap();
    let (proxy, _, memory, mut responses) = watch_mirror(&server, dir.path(), WatchCreateRequest::key("key")).await;

    let others = memory.charge(Queued::Reads, MEMORY_LIMIT_MIN);
    server.client().key("key").put("small").await.unwrap();
    assert_eq!(responses.message().await.unwrap().unwrap().events.len(), 1);

    let revision = server.client().key("key").put(vec![0; 100_000]).await.unwrap().header.unwrap().revision;
    until("the large event waits", async || memory.waiting(Queued::Reads) == 1).await;
    drop(others);
    let events = responses.message().await.unwrap().unwrap().events;
    assert_eq!(Vec::from_iter(events.iter().map(|event| event.kv.as_ref().unwrap().decode().unwrap().mod_revision)), [revision]);
    until("its memory is released", async || memory.used(Queued::Reads) == 0).await;
    proxy.shutdown().await;
}

#[tokio::test]
async fn watch_that_waits_beyond_the_history_of_the_mirror_gets_its_previous_values_from_the_store() {
    const KEYS: usize = 6;
    let server = TestServer::start().await.unwrap();
    let client = server.client();
    for number in 0..KEYS {
        client.key(format!("large/{number}")).put(vec![0; 1 << 20]).await.unwrap();
    }
    let dir = tempfile::tempdir().unwrap();
    let watch = WatchCreateRequest { prev_kv: true, ..WatchCreateRequest::prefix("large/") };
    let (proxy, channel, memory, mut responses) = watch_mirror(&server, dir.path(), watch).await;

    // The store compacts the revision at which the watch has started.
    client.key("other").put("").await.unwrap();
    let before = client.key("other").put("").await.unwrap().header.unwrap().revision;
    until("the mirror has that write", async || is_mirrored(&server, &channel, before).await).await;
    client.compact(before).await.unwrap();

    let others = [Queued::Reads, Queued::HugeReads].map(|part| memory.charge(part, MEMORY_LIMIT_MIN));
    client.delete_with(DeleteRangeRequest::prefix("large/")).await.unwrap();
    until("the events wait", async || memory.waiting(Queued::Reads) + memory.waiting(Queued::HugeReads) == 1).await;
    until("the mirror has dropped the values", async || !is_mirrored(&server, &channel, before).await).await;
    drop(others);

    let response = responses.message().await.unwrap().unwrap();
    assert!(!response.canceled, "{response:?}");
    assert_eq!(response.events.iter().filter(|event| event.prev_kv.is_some()).count(), KEYS);
    proxy.shutdown().await;
}

/// The number of calls of a method that reach the store during `call`.
async fn count_calls(server: &TestServer, method: &str, call: impl Future) -> u64 {
    const CALLS_MAX: u64 = 100;
    server.inject(Fault::delay(Duration::ZERO).method(method).count(CALLS_MAX)).unwrap();
    call.await;
    let calls = CALLS_MAX - server.pending_faults();
    server.clear_faults();
    calls
}

#[tokio::test]
async fn stale_txn_is_repeated_unless_ordering_has_made_it_linearizable() {
    let server = TestServer::start().await.unwrap();
    let txn = TxnRequest::new().then(RangeRequest::key("key").with_serializable(true));
    for (serializable_ordering, stale_calls) in [(false, 2), (true, 1)] {
        let (proxy, channel, _) = start(&server, ProxyConfig { serializable_ordering, ..ProxyConfig::default() }).await;
        let mut kv = KvClient::new(channel);
        kv.put(PutRequest::new("key", "")).await.unwrap();
        assert_eq!(count_calls(&server, "Txn", async { kv.txn(txn.clone()).await.unwrap() }).await, 1);

        // After a reset the store is behind the proxy's last write, like a lagging member.
        server.reset().await.unwrap();
        assert_eq!(count_calls(&server, "Txn", async { kv.txn(txn.clone()).await.unwrap() }).await, stale_calls);
        proxy.shutdown().await;
    }
}
