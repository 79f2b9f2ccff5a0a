//! Tests that a proxy's calls share the pool of memory.

use std::sync::Arc;

use futures_util::{StreamExt, stream};
use harness::until;
use tonic::transport::{Channel, Endpoint};

use super::GrpcProxy;
use crate::budget::memory::{ClientMemory, Part};
use crate::config::{MEMORY_LIMIT_MIN, ProxyConfig};
use crate::error::ApplyError;
use crate::proto::etcdserverpb::kv_client::KvClient;
use crate::proto::etcdserverpb::watch_client::WatchClient;
use crate::proto::etcdserverpb::watch_request::RequestUnion;
use crate::proto::etcdserverpb::{RangeRequest, WatchCreateRequest, WatchRequest};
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
    server.client().put("space/key", "value").await.unwrap();
    // A namespace makes the proxy collect a stream, instead of forwarding it.
    let (proxy, channel, memory) = start(&server, ProxyConfig { namespace: "space/".into(), ..ProxyConfig::default() }).await;

    let mut lister = KvClient::new(channel);
    let mut streamer = lister.clone();
    let all = RangeRequest { key: "a".into(), range_end: "z".into(), ..RangeRequest::default() };
    let others = memory.charge(Part::Results, MEMORY_LIMIT_MIN);
    let meanwhile = async {
        until("both wait", async || memory.waiting(Part::Results) == 2).await;
        drop(others);
    };

    let (list, stream, ()) = tokio::join!(lister.range(all.clone()), streamer.range_stream(all), meanwhile);
    assert_eq!(list.unwrap().into_inner().kvs.len(), 1);
    let streamed = stream.unwrap().into_inner().message().await.unwrap().unwrap();
    assert_eq!(streamed.range_response.unwrap().kvs.len(), 1);
    assert_eq!(memory.used(Part::Results), 0);
    proxy.shutdown().await;
}

#[tokio::test]
async fn only_large_events_of_the_mirror_wait_for_memory() {
    let server = TestServer::start().await.unwrap();
    let dir = tempfile::tempdir().unwrap();
    let mut config = ProxyConfig { mirror: vec![String::new()], ..ProxyConfig::default() };
    config.server.data_dir = Some(dir.path().into());
    let (proxy, channel, memory) = start(&server, config).await;

    // The watch is forwarded unless the mirror is ready, and only the mirror can answer this read.
    server.inject(Fault::fail(ApplyError::NotCapable).method("Range").prefix("probe").count(1_000_000)).unwrap();
    let probe = RangeRequest { key: "probe".into(), serializable: true, ..RangeRequest::default() };
    until("the mirror answers", async || KvClient::new(channel.clone()).range(probe.clone()).await.is_ok()).await;
    server.clear_faults();

    let create = WatchRequest { request_union: Some(RequestUnion::CreateRequest(WatchCreateRequest::key("key"))) };
    let mut responses = WatchClient::new(channel).watch(stream::iter([create]).chain(stream::pending())).await.unwrap().into_inner();
    assert!(responses.message().await.unwrap().unwrap().created);

    let others = memory.charge(Part::Reads, MEMORY_LIMIT_MIN);
    server.client().put("key", "small").await.unwrap();
    assert_eq!(responses.message().await.unwrap().unwrap().events.len(), 1);

    let revision = server.client().put("key", vec![0; 100_000]).await.unwrap().header.unwrap().revision;
    until("the large event waits", async || memory.waiting(Part::Reads) == 1).await;
    drop(others);
    let events = responses.message().await.unwrap().unwrap().events;
    assert_eq!(Vec::from_iter(events.iter().map(|event| event.kv.as_ref().unwrap().decode().unwrap().mod_revision)), [revision]);
    until("its memory is released", async || memory.used(Part::Reads) == 0).await;
    proxy.shutdown().await;
}
