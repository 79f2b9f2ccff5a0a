//! Connections and watch streams for the clients in `crash/wire.rs` and `random/wire.rs`.

use std::time::Duration;

use harness::Clients;
use harness::pb::*;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Endpoint;
use tonic::{Status, Streaming};

/// Clients without a request timeout. They connect with the first request, and again after the connection has broken.
pub fn connect(url: &str, connect_timeout: Duration) -> Clients {
    let channel = Endpoint::from_shared(url.to_owned()).expect("a valid URL").connect_timeout(connect_timeout).connect_lazy();
    Clients {
        kv: kv_client::KvClient::new(channel.clone()).max_decoding_message_size(usize::MAX),
        watch: watch_client::WatchClient::new(channel.clone()).max_decoding_message_size(usize::MAX),
        lease: lease_client::LeaseClient::new(channel.clone()),
        cluster: cluster_client::ClusterClient::new(channel.clone()),
        maintenance: maintenance_client::MaintenanceClient::new(channel.clone()),
        channel,
        url: url.to_owned(),
    }
}

/// A stream with one watch.
pub struct Watch {
    pub answers: Streaming<WatchResponse>,
    /// Dropping this would close the watch.
    pub requests: mpsc::Sender<WatchRequest>,
}

impl Watch {
    pub async fn open(clients: &mut Clients, request: WatchCreateRequest) -> Result<Watch, Status> {
        let request = WatchRequest { request_union: Some(watch_request::RequestUnion::CreateRequest(request)) };
        let (requests, receiver) = mpsc::channel(1);
        requests.send(request).await.expect("the channel has capacity");
        let answers = clients.watch.watch(ReceiverStream::new(receiver)).await?.into_inner();
        Ok(Watch { answers, requests })
    }
}
