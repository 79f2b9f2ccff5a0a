//! Upgrades from HTTP/1.1 to another protocol: the gateway's WebSockets, and streams between members.

use std::sync::{Arc, Mutex};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use http::header::{CONNECTION, UPGRADE};
use http::{HeaderValue, Method, Request, Response, StatusCode};
use hyper_util::rt::TokioIo;

use super::body::ResponseBody;
use super::limits::ConnectionUsage;
use crate::net::peer::{Transport, UPGRADE_PATH, UPGRADE_PROTOCOL};
use crate::util::sync::lock;

/// The future that serves a connection after its upgrade. The response's extensions carry it to the connection's task. An
/// extension must be `Clone` and `Sync`, hence the `Arc` and the `Mutex`.
#[derive(Clone)]
pub(super) struct Session(Arc<Mutex<Option<BoxFuture<'static, ()>>>>);

impl Session {
    pub fn new(session: BoxFuture<'static, ()>) -> Session {
        Session(Arc::new(Mutex::new(Some(session))))
    }

    /// Takes the session; later calls return `None`.
    pub fn take(&self) -> Option<BoxFuture<'static, ()>> {
        lock(&self.0).take()
    }
}

/// The response that accepts an upgrade to a protocol.
pub(super) fn switching_to(protocol: &'static str) -> Response<ResponseBody> {
    let mut response = Response::new(ResponseBody::whole(Bytes::new()));
    *response.status_mut() = StatusCode::SWITCHING_PROTOCOLS;
    response.headers_mut().extend([(CONNECTION, HeaderValue::from_static("Upgrade")), (UPGRADE, HeaderValue::from_static(protocol))]);
    response
}

/// Handles a member's request for a stream; returns `None` for any other request.
pub(super) fn to_peer_stream<B>(
    transport: &Arc<Transport>,
    request: &mut Request<B>,
    usage: &Arc<ConnectionUsage>,
) -> Option<Response<ResponseBody>> {
    let protocol = request.headers().get(UPGRADE)?;
    if request.method() != Method::GET || request.uri().path() != UPGRADE_PATH || protocol != UPGRADE_PROTOCOL {
        return None;
    }
    let transport = transport.clone();
    let usage = usage.clone();
    let upgraded = hyper::upgrade::on(request);
    let mut response = switching_to(UPGRADE_PROTOCOL);
    response.extensions_mut().insert(Session::new(Box::pin(async move {
        let Ok(upgraded) = upgraded.await else { return };
        if let Some(reason) = transport.accept(Box::new(TokioIo::new(upgraded)), usage.certificate().map(AsRef::as_ref)).await {
            usage.close(reason);
        }
    })));
    Some(response)
}
