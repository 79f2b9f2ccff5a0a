//! A gRPC channel to a proxy in the same process, for a host that uses another etcd client library.
//!
//! The connection is a pipe in memory. No other process can reach it, so it needs neither TLS nor a login, and its calls get the
//! permissions of the host's own client.

use std::convert::Infallible;
use std::future::{Ready, ready};
use std::sync::Arc;
use std::task::{Context, Poll};

use http::Uri;
use hyper_util::rt::TokioIo;
use tokio::io::DuplexStream;
use tonic::codegen::Service;
use tonic::transport::{Channel, Endpoint};

use super::{Proxy, services};
use crate::api::transport::pipe_server;
use crate::api::{Limits, PipeServer, ServeOptions};
use crate::client::{Client, QueueCalls};
use crate::config::Config;
use crate::net::channel::{CONNECTION_WINDOW, STREAM_WINDOW};

/// The capacity of the pipe in each direction. Beyond it, the writer waits.
const PIPE_BYTES: usize = 256 << 10;

/// Returns a channel whose calls go through `client`. Both of its ends run on the current runtime. `config` supplies the limits.
pub(crate) fn channel(client: Client, queue_calls: QueueCalls, config: &Config) -> Channel {
    let proxy = Arc::new(Proxy { is_for_host: true, queue_calls, ..Proxy::new(client, None) });
    let options = ServeOptions { max_concurrent_streams: config.max_concurrent_streams, keepalive: config.grpc_keepalive() };
    let server = pipe_server(Arc::new(services::router(&proxy, config)));
    let connector = PipeConnector { server, limits: Limits::new(options, proxy.metrics.closed_connections()) };

    Endpoint::from_static("http://localhost")
        .initial_stream_window_size(STREAM_WINDOW)
        .initial_connection_window_size(CONNECTION_WINDOW)
        .connect_with_connector_lazy(connector)
}

/// Opens the successive connections of a channel. Each is served until the channel closes it.
struct PipeConnector {
    server: PipeServer,
    limits: Arc<Limits>,
}

impl Service<Uri> for PipeConnector {
    type Response = TokioIo<DuplexStream>;
    type Error = Infallible;
    type Future = Ready<Result<Self::Response, Infallible>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, _: Uri) -> Self::Future {
        let (client_end, server_end) = tokio::io::duplex(PIPE_BYTES);
        tokio::spawn(self.server.serve_host(server_end, self.limits.clone()));
        ready(Ok(TokioIo::new(client_end)))
    }
}
