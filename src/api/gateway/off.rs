//! Stub for builds without the cargo feature `gateway`. It serves no paths, so `/v3/...` returns 404.

use std::borrow::Cow;
use std::sync::Arc;

use http::{Request, Response};

use super::body::{RequestBody, ResponseBody};
use super::limits::ConnectionUsage;

/// Uninhabited: this build has no gateway.
pub(crate) enum Gateway {}

impl Gateway {
    pub(super) fn path(_: &str) -> Option<Cow<'_, str>> {
        None
    }

    pub(super) async fn answer(&self, _: &str, _: Request<RequestBody>, _: &Arc<ConnectionUsage>) -> Response<ResponseBody> {
        match *self {}
    }
}

/// Never upgrades: this build has no WebSocket support.
pub(super) fn upgrade<B>(_: &Arc<Gateway>, _: &str, _: &mut Request<B>, _: &Arc<ConnectionUsage>) -> Option<Response<ResponseBody>> {
    None
}
