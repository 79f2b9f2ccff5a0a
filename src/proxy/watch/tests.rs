//! The conditions on which a proxy ends a whole watch stream.

use tonic::transport::Endpoint;
use tonic::{Code, Request, Streaming};

use super::*;
use crate::api::Listener;
use crate::client::{Gate, RemoteOptions};
use crate::config::{Config, Url};
use crate::proto::etcdserverpb::watch_client::WatchClient;
use crate::proxy::ProxyPorts;
use crate::server::Server;

struct Fixture {
    /// The settings of the store's only member, and that member while it runs.
    config: Config,
    store: Option<Server>,
    gate: Arc<Gate>,
    watches: WatchClient<tonic::transport::Channel>,
    _ports: ProxyPorts,
    _dir: tempfile::TempDir,
}

impl Fixture {
    /// Starts a proxy whose store is not running yet.
    async fn start() -> Fixture {
        let dir = tempfile::tempdir().unwrap();
        let url: Url = format!("http://127.0.0.1:{}", harness::ports::free_port()).parse().unwrap();
        let config = Config::default().with_data_dir(dir.path()).without_listeners().with_listen_client_urls([url.clone()]);

        let gate = Arc::new(Gate::default());
        let client = Client::remote(url, RemoteOptions::default()).unwrap().gated(gate.clone());
        let listener = Listener::tcp(([127, 0, 0, 1], 0).into(), false).await.unwrap();
        let endpoint = Endpoint::from_shared(format!("http://{}", listener.local_addr().unwrap())).unwrap();
        let ports = Proxy::new(client, None).serve(&Config::default(), vec![listener], Vec::new()).unwrap();
        Fixture { config, store: None, gate, watches: WatchClient::new(endpoint.connect().await.unwrap()), _ports: ports, _dir: dir }
    }

    async fn start_store(&mut self) -> Client {
        self.store.insert(Server::start(self.config.clone()).await.unwrap()).client()
    }

    async fn stop_store(&mut self) {
        self.store.take().unwrap().shutdown().await.unwrap();
    }

    /// Opens a stream that requires a leader, and asks for one watch.
    async fn watch(&mut self) -> Streaming<WatchResponse> {
        let create = WatchRequest { request_union: Some(RequestUnion::CreateRequest(WatchCreateRequest::key("a"))) };
        let mut request = Request::new(stream::iter([create]));
        request.metadata_mut().insert("hasleader", "true".parse().unwrap());
        self.watches.watch(request).await.unwrap().into_inner()
    }
}

#[tokio::test]
async fn stream_ends_if_no_watch_can_be_created() {
    let mut proxy = Fixture::start().await;
    let mut responses = proxy.watch().await;
    tokio::time::pause();
    assert_eq!(responses.message().await.unwrap_err().message(), ApplyError::Timeout.to_string());
}

#[tokio::test]
async fn stream_that_requires_a_leader_ends_when_the_store_is_lost() {
    let mut proxy = Fixture::start().await;
    proxy.start_store().await;
    let mut responses = proxy.watch().await;
    assert!(responses.message().await.unwrap().unwrap().created);
    proxy.gate.set(Some("no quorum"), Some("no quorum"));
    let status = responses.message().await.unwrap_err();
    assert_eq!((status.code(), status.message()), (Code::Unavailable, "etcdserver: no leader"));
    proxy.stop_store().await;
}

#[tokio::test]
async fn stream_outlasts_a_restart_of_the_store() {
    let mut proxy = Fixture::start().await;
    let mut responses = proxy.watch().await;
    proxy.start_store().await;
    assert!(responses.message().await.unwrap().unwrap().created);

    proxy.stop_store().await;
    proxy.start_store().await.key("a").put("1").await.unwrap();
    assert_eq!(responses.message().await.unwrap().unwrap().events.len(), 1);
    proxy.stop_store().await;
}
