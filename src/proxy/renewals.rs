//! A proxy's LeaseKeepAlive method. Clients renew all their leases on one stream, so its renewals are forwarded concurrently. The responses
//! keep the order of the requests.

use std::future::ready;
use std::sync::Arc;

use futures_util::stream::{self, BoxStream};
use futures_util::{FutureExt, StreamExt};
use tonic::Status;

use super::Proxy;
use crate::api::{OpenedStream, status};
use crate::error::Error;
use crate::proto::etcdserverpb::{LeaseKeepAliveRequest, LeaseKeepAliveResponse};

/// Maximum renewals of one stream in flight. Further requests are not read until a response was sent.
const RENEWALS_MAX: usize = 256;

pub(super) fn open(
    proxy: &Arc<Proxy>,
    opened: OpenedStream<LeaseKeepAliveRequest>,
) -> BoxStream<'static, Result<LeaseKeepAliveResponse, Status>> {
    let stop = proxy.stop.clone();
    let proxy = proxy.clone();
    let forward = move |request: Result<LeaseKeepAliveRequest, Status>| {
        let client = proxy.client_for(&opened.credentials);
        async move { client.forward_renewal(request?).await.map_err(status) }.boxed()
    };

    let responses = opened.requests.map(forward).buffered(RENEWALS_MAX).take_until(stop.clone().cancelled_owned());
    // If the proxy is stopping, end the stream with an error instead of a normal end.
    let last = stream::once(async move { stop.is_cancelled().then(|| Err(status(Error::Stopped))) }).filter_map(ready);
    responses.chain(last).boxed()
}
