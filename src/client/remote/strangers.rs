//! Recognises a stranger at the address of a lost member, so that the client goes on to its next endpoint. Here a stranger is any server
//! that is not of the client's cluster. There are two kinds:
//!
//! - Another gRPC or HTTP/2 service refuses every call. A member may lack a method too, so the error counts only on a connection that
//!   has never answered a call.
//! - An etcd of another cluster ignores the request header that names the expected cluster, and would execute a write. So a client that
//!   knows its cluster asks for the server's status before the first call on each connection.
//!
//! # Caveats
//! - The cluster itself may refuse a client's first call with an error that looks like another service's. The client returns that error
//!   once all members have refused. So if one member is down, the client keeps trying it, and the call fails only at the request timeout.

use std::time::Duration;

use tonic::Code;

use super::connections::{MemberConnection, SILENT};
use super::failure::{CallFailure, classify};
use super::{RemoteBackend, maintenance};
use crate::api::services::OTHER_CLUSTER;
use crate::error::{ApplyError, Error, Result};
use crate::proto::etcdserverpb::{ResponseHeader, StatusRequest};

/// Whether a server has refused a call as another service would: it lacks the method, or wants credentials. etcd's own authentication
/// errors are recognised by their texts, and do not count here.
pub(super) fn is_foreign_refusal(err: &Error) -> bool {
    let codes = [Code::Unimplemented, Code::Unauthenticated, Code::PermissionDenied];
    matches!(err, Error::Refused { code, .. } if codes.contains(&Code::from(*code)))
}

impl RemoteBackend {
    /// Whether a refused call should go to another endpoint: the refusal may be that of another service, the server does not count as a
    /// member yet because it has answered no call on this connection, and there is another endpoint. Such a call was not executed.
    pub(super) fn may_be_stranger(&self, connection: &MemberConnection, err: &Error) -> bool {
        is_foreign_refusal(err) && !connection.channel.server.is_member() && self.shared.connections.destinations().len() > 1
    }

    /// Checks that the connection leads to the expected cluster, unless no cluster is expected or the server already counts as a member.
    /// `left` is the call's remaining time.
    ///
    /// Returns `Ok(Err(_))` if the server is a stranger or does not answer; the caller may then try the next member.
    ///
    /// # Errors
    /// `Stopped`.
    pub(super) async fn identify(&self, connection: &MemberConnection, left: Duration) -> Result<Result<()>> {
        let server = &connection.channel.server;
        if self.expected_cluster().is_none() || server.is_member() {
            return Ok(Ok(()));
        }

        // Like a read, the check leaves half of the request timeout for another member.
        let limit = left.min(self.shared.options.request_timeout / 2);
        let check = Box::pin(async {
            let _checking = server.checking.lock().await;
            if server.is_member() {
                return Ok(());
            }
            // A channel may reconnect to another server, so the result holds only for the current socket.
            let socket = server.socket();
            self.check_status(connection).await.inspect(|()| server.note_member(socket))
        });
        match self.timers.timeout(Some(limit), check).await {
            Ok(checked) => Ok(checked),
            Err(Error::Timeout) => Ok(Err(Error::Unavailable(format!("{}: {SILENT}", connection.destination).into()))),
            Err(err) => Err(err),
        }
    }

    async fn check_status(&self, connection: &MemberConnection) -> Result<()> {
        match maintenance(connection.clone()).status(StatusRequest {}).await.map_err(|status| classify(&status)) {
            Ok(response) => self.check_cluster(connection, &response.into_inner().header),
            Err(CallFailure::NotExecuted(err)) => Err(err),
            Err(CallFailure::Final(err)) if is_foreign_refusal(&err) => {
                Err(Error::Unavailable(format!("{}: the server is no member: {err}", connection.destination).into()))
            }
            // Only embedded nodes set an expected cluster, and an embedded cluster has no users. So a server that wants a login is a
            // stranger.
            Err(CallFailure::Unauthorized(Error::Apply(ApplyError::UserEmpty | ApplyError::InvalidAuthToken))) => {
                Err(Error::Unavailable(format!("{OTHER_CLUSTER}: {} requires a login", connection.destination).into()))
            }
            // Any other refusal does not reveal a stranger, so the server counts as a member.
            Err(CallFailure::Final(_) | CallFailure::Unauthorized(_)) => Ok(()),
            // Only the outcome of this status request is unknown. The caller's own request was certainly not sent, so report `Unavailable`.
            Err(CallFailure::Unknown(err)) => {
                Err(Error::Unavailable(format!("{}: failed to get its status: {err}", connection.destination).into()))
            }
        }
    }

    /// # Errors
    /// `Unavailable` if the response is from another cluster than the expected one. A response with no header, or with cluster id 0, is
    /// accepted.
    pub(super) fn check_cluster(&self, connection: &MemberConnection, header: &Option<ResponseHeader>) -> Result<()> {
        match (self.expected_cluster(), header) {
            (Some(expected), Some(ResponseHeader { cluster_id, .. })) if ![0, expected].contains(cluster_id) => Err(Error::Unavailable(
                format!("{OTHER_CLUSTER}: {cluster_id:x} at {}, and not {expected:x}", connection.destination).into(),
            )),
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;
    use std::sync::Mutex;

    use bytes::Bytes;
    use http::{HeaderMap, HeaderValue};
    use prost::Message;
    use tokio::net::TcpListener;

    use super::*;
    use crate::client::{Client, RemoteOptions};
    use crate::proto::etcdserverpb::PutResponse;
    use crate::util::sync::lock;

    /// Answers calls as an etcd of this cluster would, and records their paths.
    async fn serve(listener: &TcpListener, cluster_id: u64, paths: &Mutex<Vec<String>>) -> Infallible {
        // Every response begins with its header, so one message fits all methods.
        let message =
            PutResponse { header: Some(ResponseHeader { cluster_id, ..ResponseHeader::default() }), prev_kv: None }.encode_to_vec();
        let framed = Bytes::from([&[0, 0, 0, 0, message.len() as u8], &message[..]].concat());
        let trailers = HeaderMap::from_iter([("grpc-status".parse().unwrap(), HeaderValue::from_static("0"))]);

        loop {
            let Ok(mut connection) = h2::server::handshake(listener.accept().await.unwrap().0).await else { continue };
            // Dropping a request would reset its stream.
            let mut requests = Vec::new();
            while let Some(Ok((request, mut respond))) = connection.accept().await {
                lock(paths).push(request.uri().path().to_owned());
                let head = http::Response::builder().header("content-type", "application/grpc").body(()).unwrap();
                let mut body = respond.send_response(head, false).unwrap();
                body.send_data(framed.clone(), false).unwrap();
                body.send_trailers(trailers.clone()).unwrap();
                requests.push(request);
            }
        }
    }

    #[tokio::test]
    async fn write_does_not_reach_an_etcd_that_has_replaced_the_member() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let options = RemoteOptions { cluster: Some(7), ..RemoteOptions::default() };
        let client = Client::remote(format!("http://{}", listener.local_addr().unwrap()).as_str(), options).unwrap();
        let paths = Mutex::<Vec<String>>::default();
        let count = |method: &str| lock(&paths).iter().filter(|path: &&String| path.ends_with(method)).count();

        let puts = async { client.key("a").put("1").await.and(client.key("b").put("2").await) };
        tokio::select! {
            written = puts => drop(written.unwrap()),
            never = serve(&listener, 7, &paths) => match never {},
        }
        assert_eq!((count("/Status"), count("/Put")), (1, 2));

        // The member has gone while the client was idle, so no call has failed.
        let crate::client::backend::ClientBackend::Remote(remote) = &client.backend else { panic!("expected a remote client") };
        let connection = remote.shared.connections.current().unwrap();
        harness::until("the socket has closed", async || !connection.channel.server.is_member()).await;
        drop(connection);

        tokio::select! {
            written = client.key("c").put("3") => panic!("{written:?}"),
            () = harness::until("the client has tried twice", async || count("/Status") > 2) => {}
            never = serve(&listener, 8, &paths) => match never {},
        }
        assert_eq!(count("/Put"), 2);
    }
}
