//! Recognises a stranger at the address of a lost member, so that the client goes on to its next endpoint.
//!
//! - Another gRPC or HTTP/2 service lacks every method. A member may lack one too, so the error counts only on a connection that has never
//!   answered a call.
//! - An etcd ignores the header with the expected cluster's id, and would execute a write. So a client that knows its cluster asks for the
//!   server's status before the first call on each connection.

use std::time::Duration;

use tonic::Code;

use super::connections::MemberConnection;
use super::failure::{CallFailure, classify};
use super::{RemoteBackend, maintenance};
use crate::api::services::OTHER_CLUSTER;
use crate::error::{Error, Result};
use crate::proto::etcdserverpb::{ResponseHeader, StatusRequest};

pub(super) fn is_unimplemented(err: &Error) -> bool {
    matches!(err, Error::Refused { code, .. } if *code == Code::Unimplemented as i32)
}

impl RemoteBackend {
    /// Whether this error may be that of another service, and the client has another endpoint. The call was not executed.
    pub(super) fn may_be_stranger(&self, connection: &MemberConnection, err: &Error) -> bool {
        is_unimplemented(err) && !connection.identified.initialized() && self.shared.connections.endpoints().len() > 1
    }

    /// Checks once that the connection leads to the expected cluster, if there is one. If the inner result is an error, the caller may try
    /// the next member.
    ///
    /// # Errors
    /// `Stopped`.
    pub(super) async fn identify(&self, connection: &MemberConnection, left: Duration) -> Result<Result<()>> {
        if self.expected_cluster().is_none() || connection.identified.initialized() {
            return Ok(Ok(()));
        }

        // Like a read, it leaves half of the time for another member.
        let limit = left.min(self.shared.options.request_timeout / 2);
        let check = Box::pin(connection.identified.get_or_try_init(|| self.check_status(connection)));
        match self.timers.timeout(Some(limit), check).await {
            Ok(checked) => Ok(checked.map(drop)),
            Err(Error::Timeout) => Ok(Err(Error::Unavailable(format!("{}: the server does not answer", connection.url)))),
            Err(err) => Err(err),
        }
    }

    async fn check_status(&self, connection: &MemberConnection) -> Result<()> {
        match maintenance(connection.clone()).status(StatusRequest {}).await.map_err(|status| classify(&status)) {
            Ok(response) => self.check_cluster(connection, &response.into_inner().header),
            Err(CallFailure::NotExecuted(err)) => Err(err),
            Err(CallFailure::Final(err)) if is_unimplemented(&err) => {
                Err(Error::Unavailable(format!("{}: the server is no member: {err}", connection.url)))
            }
            // A refusal proves nothing.
            Err(CallFailure::Final(_) | CallFailure::Unauthorized(_)) => Ok(()),
            // The caller's own request was certainly not sent.
            Err(CallFailure::Unknown(err)) => Err(Error::Unavailable(format!("{}: failed to get its status: {err}", connection.url))),
        }
    }

    /// # Errors
    /// `Unavailable` if the response is from another cluster than the expected one.
    pub(super) fn check_cluster(&self, connection: &MemberConnection, header: &Option<ResponseHeader>) -> Result<()> {
        match (self.expected_cluster(), header) {
            (Some(expected), Some(ResponseHeader { cluster_id, .. })) if ![0, expected].contains(cluster_id) => {
                Err(Error::Unavailable(format!("{OTHER_CLUSTER}: {cluster_id:x} at {}, and not {expected:x}", connection.url)))
            }
            _ => Ok(()),
        }
    }
}
