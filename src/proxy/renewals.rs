//! A proxy's LeaseKeepAlive method. Clients renew all their leases on one stream, so its renewals are forwarded concurrently. The responses
//! keep the order of the requests.

use std::convert::Infallible;
use std::future::{Ready, ready};
use std::sync::Arc;
use std::task::{Context, Poll};

use futures_util::future::BoxFuture;
use futures_util::stream::{self, BoxStream};
use futures_util::{FutureExt, StreamExt};
use tonic::body::Body;
use tonic::codec::CompressionEncoding;
use tonic::codegen::Service;
use tonic::server::{Grpc, NamedService, StreamingService};
use tonic::{Request, Response, Status, Streaming};
use tonic_prost::ProstCodec;

use super::Proxy;
use crate::api::methods::LEASE_KEEP_ALIVE;
use crate::api::{Credentials, status};
use crate::error::Error;
use crate::proto::etcdserverpb::{LeaseKeepAliveRequest, LeaseKeepAliveResponse};

/// Maximum renewals of one stream in flight. Further requests are not read until a response was sent.
const RENEWALS_MAX: usize = 256;

/// Maximum size of a request, which holds one number. A larger one ends the stream.
const REQUEST_BYTES_MAX: usize = 64 << 10;

#[derive(Clone)]
pub(super) struct RenewalService(pub Arc<Proxy>);

impl NamedService for RenewalService {
    const NAME: &'static str = LEASE_KEEP_ALIVE.service;
}

impl Service<http::Request<Body>> for RenewalService {
    type Response = http::Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<'static, Result<Self::Response, Infallible>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        let renewals = Renewals(self.0.clone());
        Box::pin(async move {
            if request.uri().path() != LEASE_KEEP_ALIVE.path {
                return Ok(Status::unimplemented(format!("unknown method for service {}", Self::NAME)).into_http());
            }
            let grpc = Grpc::new(ProstCodec::default()).max_decoding_message_size(REQUEST_BYTES_MAX);
            Ok(grpc.accept_compressed(CompressionEncoding::Gzip).streaming(renewals, request).await)
        })
    }
}

struct Renewals(Arc<Proxy>);

impl StreamingService<LeaseKeepAliveRequest> for Renewals {
    type Response = LeaseKeepAliveResponse;
    type ResponseStream = BoxStream<'static, Result<LeaseKeepAliveResponse, Status>>;
    type Future = Ready<Result<Response<Self::ResponseStream>, Status>>;

    fn call(&mut self, request: Request<Streaming<LeaseKeepAliveRequest>>) -> Self::Future {
        let credentials = request.extensions().get::<Credentials>().cloned().unwrap_or_default();
        let proxy = self.0.clone();
        let forward = move |request: Result<LeaseKeepAliveRequest, Status>| {
            let client = proxy.client_for(&credentials);
            async move { client.forward_renewal(request?).await.map_err(status) }.boxed()
        };
        let stop = self.0.stop.clone();
        let responses = request.into_inner().map(forward).buffered(RENEWALS_MAX).take_until(stop.clone().cancelled_owned());
        let last = stream::once(async move { stop.is_cancelled().then(|| Err(status(Error::Stopped))) }).filter_map(ready);
        ready(Ok(Response::new(responses.chain(last).boxed())))
    }
}
