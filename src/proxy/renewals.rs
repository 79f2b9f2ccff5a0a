//! A proxy's LeaseKeepAlive method. Clients renew all their leases on one stream, so its renewals are forwarded concurrently. The responses
//! keep the order of the requests.

use std::future::ready;
use std::sync::Arc;

use futures_util::stream::{self, BoxStream};
use futures_util::{FutureExt, StreamExt};
use tonic::Status;

use super::Proxy;
use crate::api::watch::requires_leader;
use crate::api::{OpenedStream, status};
use crate::proto::etcdserverpb::{LeaseKeepAliveRequest, LeaseKeepAliveResponse};

/// Maximum renewals of one stream in flight. Further requests are not read until a response was sent.
const RENEWALS_MAX: usize = 256;

pub(super) fn open(
    proxy: &Arc<Proxy>,
    opened: OpenedStream<LeaseKeepAliveRequest>,
) -> BoxStream<'static, Result<LeaseKeepAliveResponse, Status>> {
    let end = proxy.clone().stream_end(requires_leader(&opened.headers)).boxed().shared();
    let proxy = proxy.clone();
    let forward = move |request: Result<LeaseKeepAliveRequest, Status>| {
        let client = proxy.client_for(&opened.credentials);
        async move { client.forward_renewal(request?).await.map_err(status) }.boxed()
    };

    let responses = opened.requests.map(forward).buffered(RENEWALS_MAX).take_until(end.clone());
    let last = stream::once(async move { end.peek().map(|err| Err(status(err.clone()))) }).filter_map(ready);
    responses.chain(last).boxed()
}
