//! The network interface: etcd's services on top of the member, plain HTTP, and the underlying connections.
//!
//! Each service module only handles protocol concerns (headers, streams, limits), calls the [member](crate::member), and returns the result
//! in etcd's format. The member defines the *semantics* of a request.
//!
//! | modules | job |
//! |---|---|
//! | `limits` | resource limits of connections |
//! | `grpc/` | dispatch from HTTP/2 streams to handlers, and back |
//! | `kv`, `lease`, `watch`, `cluster`, `maintenance`, `downgrade`, `auth`, `health` | etcd's services |
//! | `diagnostics`, `request_keys` | the service behind `quorate usage` and `quorate top`; a request's key range, for reports |
//! | `fields` | the cost of decoding a request, estimated from its encoded form |
//! | `intercept` | the hooks that inject faults in tests, and refuse the writes of read-only callers |
//! | `methods` | the table of methods: which are reads, and which may be repeated |
//! | `permissions` | authentication and authorization of callers |
//! | `services`, `peer` | the methods of the client port and of the peer port |
//! | `body`, `upgrade` | the bodies of plain HTTP messages; upgrades to WebSockets and to streams between members |
//! | `http` | `/health`, `/metrics` and the like |
//! | `gateway/` | the same services over HTTP and JSON |
//! | `transport/` | listeners and connections |
//!
//! The Lock and Election services are built on the client, so they live in [`server`](crate::server).

use std::sync::Arc;

use futures_util::future::BoxFuture;
use tokio::io::DuplexStream;
use tonic::{Code, Status};

pub(crate) use crate::budget::connection_slots::CallerKind;
use crate::error::{ApplyError, BEHIND, Error, Outage};
use crate::member::Member;

mod auth;
mod body;
mod cluster;
mod diagnostics;
mod downgrade;
mod fields;
#[cfg_attr(not(feature = "gateway"), path = "api/gateway/off.rs")]
pub(crate) mod gateway;
mod grpc;
pub(crate) mod health;
pub(crate) mod http;
pub(crate) mod intercept;
pub(crate) mod kv;
mod lease;
mod limits;
pub(crate) mod maintenance;
pub(crate) mod methods;
pub(crate) mod peer;
mod permissions;
pub(crate) mod request_keys;
pub(crate) mod services;
#[cfg(test)]
mod testing;
pub(crate) mod transport;
mod upgrade;
pub(crate) mod watch;

pub(crate) use grpc::{
    Admission, CallInfo, Credentials, MESSAGE_OVERHEAD, OpenedStream, PREFIX, Requests, Responses, Router, STREAM_STALL,
};
use limits::ConnectionUsage;
pub(crate) use limits::{Limits, ServeOptions};
pub(crate) use transport::{App, ConnectionThreads, Listener, Serving};

/// Serves gRPC over in-process pipes. Each pipe is served until its other end, or the returned future, is dropped. The gateway opens a pipe
/// for each call.
pub(crate) struct PipeServer(Box<dyn Fn(DuplexStream, Arc<ConnectionUsage>) -> BoxFuture<'static, ()> + Send + Sync>);

impl PipeServer {
    /// Serves a connection of the host program, the process that embeds this server.
    pub fn serve_host(&self, pipe: DuplexStream, limits: Arc<Limits>) -> BoxFuture<'static, ()> {
        self.serve(pipe, ConnectionUsage::of_host(limits))
    }

    fn serve(&self, pipe: DuplexStream, usage: Arc<ConnectionUsage>) -> BoxFuture<'static, ()> {
        self.0(pipe, usage)
    }
}

/// State shared by the services.
#[derive(Clone)]
pub(crate) struct Api {
    pub member: Arc<Member>,
    pub info: Arc<Info>,
    /// Cancelled when the server stops, which ends the streaming calls.
    pub stop: tokio_util::sync::CancellationToken,
    /// Limits concurrent client snapshots.
    pub snapshots: Arc<tokio::sync::Semaphore>,
    /// Injects faults into calls. Set only on the test server and on test nodes.
    pub interceptor: Option<Arc<dyn intercept::Interceptor>>,
}

/// The member's settings that the services need in addition to its state.
#[derive(Debug)]
pub(crate) struct Info {
    pub client_urls: Vec<String>,
    pub watch_progress_interval: std::time::Duration,
}

/// Changes the code of a read that is refused because the store is read-only. After `Unavailable`, etcd's Go client would retry the read
/// for seconds, instead of showing the error.
pub(crate) fn without_retry(err: Error) -> Error {
    match err {
        Error::Unavailable(outage @ Outage::ReadOnly(_)) => {
            Error::Refused { code: Code::FailedPrecondition as i32, message: outage.to_string() }
        }
        err => err,
    }
}

/// Converts an error to a gRPC status. The messages of etcd's own errors are kept verbatim, because clients match on them.
pub(crate) fn status(err: Error) -> Status {
    match err {
        Error::Apply(err) => Status::new(Code::from_i32(err.code()), err.to_string()),
        Error::Stopped => status(ApplyError::Stopped.into()),
        Error::Timeout => status(ApplyError::Timeout.into()),
        Error::Refused { code, message } => Status::new(Code::from_i32(code), message),
        Error::Unavailable(Outage::Behind) => Status::unavailable(BEHIND),
        Error::Corrupt { .. } => Status::new(Code::DataLoss, err.to_string()),
        err if err.is_disk_full() => status(ApplyError::NoSpace.into()),
        err => Status::new(Code::Unavailable, err.to_string()),
    }
}
