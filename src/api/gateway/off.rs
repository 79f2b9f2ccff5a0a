//! The gateway of a build without the cargo feature `gateway`: it has no paths, so `/v3/...` is not found.

use std::borrow::Cow;
use std::sync::Arc;

use http::{Request, Response};

use super::http::body::{RequestBody, ResponseBody};
use super::limits::ConnectionUsage;

/// There is none.
pub(crate) enum Gateway {}

impl Gateway {
    pub(super) fn path(_: &str) -> Option<Cow<'_, str>> {
        None
    }

    pub(super) async fn answer(&self, _: &str, _: Request<RequestBody>, _: &Arc<ConnectionUsage>) -> Response<ResponseBody> {
        match *self {}
    }
}

/// Nor is there a WebSocket.
pub(super) fn upgrade<B>(_: &Arc<Gateway>, _: &str, _: &mut Request<B>, _: &Arc<ConnectionUsage>) -> Option<Response<ResponseBody>> {
    None
}
