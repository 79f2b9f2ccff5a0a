//! Watch streams for the clients in `crash/wire.rs` and `random/wire.rs`.

use harness::Clients;
use harness::pb::*;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Status, Streaming};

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
