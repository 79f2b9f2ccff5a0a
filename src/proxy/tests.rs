//! Tests that a proxy's calls share the pool of memory.

use harness::until;
use tonic::transport::Endpoint;

use super::GrpcProxy;
use crate::budget::memory::Part;
use crate::config::{MEMORY_LIMIT_MIN, ProxyConfig};
use crate::proto::etcdserverpb::RangeRequest;
use crate::proto::etcdserverpb::kv_client::KvClient;
use crate::testing::TestServer;

#[tokio::test]
async fn lists_wait_for_memory_even_if_they_are_streamed() {
    let server = TestServer::start().await.unwrap();
    server.client().put("space/key", "value").await.unwrap();

    // A namespace makes the proxy collect a stream, instead of forwarding it.
    let mut config = ProxyConfig { endpoints: server.endpoints().to_vec(), namespace: "space/".into(), ..ProxyConfig::default() };
    config.server.listen_client_urls = vec!["http://127.0.0.1:0".parse().unwrap()];
    config.server.memory_limit = Some(MEMORY_LIMIT_MIN);
    config.server.share_budget();
    let memory = config.server.budget().memory;
    let proxy = GrpcProxy::start(config).await.unwrap();

    let mut lister = KvClient::new(Endpoint::from_shared(format!("http://{}", proxy.client_addrs()[0])).unwrap().connect_lazy());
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
