//! Simulated unary calls: requests and responses as bytes, each with a delay of its own.
//!
//! Connections break at random, before or after a call has arrived, and the caller cannot know which. Calls may overtake each other. As
//! with TCP, nothing arrives twice.

use std::sync::{Arc, Weak};

use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;
use tonic::Status;

use super::{Cluster, Path, observe_call};
use crate::api::peer;
use crate::net::channel::transport::{PeerTransport, SimulatedCall, SimulatedConnection};
use crate::net::peer::{MESSAGE_BYTES_MAX, Method};
use crate::util::checksum::crc32c;

/// A connection from one member to one process of another member. It does not survive a restart of that member.
struct Connection {
    cluster: Weak<Cluster>,
    path: Path,
    /// The other member's start count when it accepted the connection.
    start: u64,
}

pub(super) fn broken() -> Status {
    Status::unavailable("the connection is broken")
}

/// Connects to the member with the URL.
pub(super) async fn connect(weak: Weak<Cluster>, from: usize, url: String) -> Result<PeerTransport, Status> {
    let cluster = weak.upgrade().ok_or_else(broken)?;
    let (path, start) = super::connect(&cluster, from, &url).await.map_err(|err| Status::unavailable(err.to_string()))?;
    Ok(PeerTransport::Simulated(Arc::new(Connection { cluster: weak, path, start })))
}

impl SimulatedConnection for Connection {
    fn deliver(&self, call: SimulatedCall) -> BoxFuture<'static, Result<Bytes, Status>> {
        let (reply, response) = oneshot::channel();
        let Some(cluster) = self.cluster.upgrade() else { return async { Err(broken()) }.boxed() };
        tokio::spawn(round_trip(cluster, self.path, self.start, call, reply));
        async move { response.await.unwrap_or_else(|_| Err(broken())) }.boxed()
    }
}

/// Passes a call to the node or the member on a host. Returns its task, and the token that is cancelled when its process terminates.
fn dispatch(cluster: &Cluster, to: usize, call: SimulatedCall) -> Option<(JoinHandle<Result<Bytes, Status>>, CancellationToken)> {
    if call.path == crate::api::peer::BOOTSTRAP_CALL {
        let (node, process, terminated) = cluster.open_node(to)?;
        return Some((tokio::spawn(process.enter(node.serve(call.message))), terminated));
    }
    if call.path == peer::STANDALONE_CALL {
        return cluster.call_auto(to, call.message);
    }
    let (ready, process, terminated) = cluster.ready_member(to)?;
    Some((tokio::spawn(process.enter(async move { peer::serve(&ready.member, call).await })), terminated))
}

/// Transports a call to the other member, and its response back.
async fn round_trip(cluster: Arc<Cluster>, path: Path, start: u64, call: SimulatedCall, mut reply: oneshot::Sender<Result<Bytes, Status>>) {
    let Path { from, to, .. } = path;
    let method = call.path.rsplit('/').next().unwrap_or_default().to_owned();
    // The messages of nodes contain nonces, and those of standalone members name files. Both vary between runs with the same seed, so
    // their checksums stay out of the trace.
    let varies = call.path == crate::api::peer::BOOTSTRAP_CALL || call.path == peer::STANDALONE_CALL;
    let sum = |bytes: &[u8]| if varies { 0 } else { crc32c(bytes) };
    cluster.note(&format!("{from}->{to} {method} {:x}", sum(&call.message)));
    if let Some(method) = Method::from_path(&call.path) {
        observe_call(&cluster, from, method, &call.message);
    }
    if call.message.len() > MESSAGE_BYTES_MAX {
        cluster
            .record_failure(format!("member {from} sends {method} of {} bytes, which exceeds the message size limit", call.message.len()));
    }
    // If the connection breaks, the call is still handled half of the time, and only its response is lost.
    let breaks = cluster.net.breaks(path, 1);
    let arrives = !breaks || cluster.net.coin();
    cluster.net.travel(path, call.message.len()).await;
    let answer = async {
        if !arrives {
            return Err(broken());
        }
        if cluster.starts(to) != start || !cluster.is_listening(to) {
            return Err(broken());
        }
        let (mut handled, terminated) = dispatch(&cluster, to, call).ok_or_else(|| Status::unimplemented("unknown service"))?;
        cluster.note(&format!("{from}->{to} {method} arrives"));
        let given_up = async {
            reply.closed().await;
            // Half of the time, the cancellation is sent to the receiver, and may arrive before the handler has finished.
            if !cluster.net.coin() {
                std::future::pending::<()>().await;
            }
            cluster.net.travel(path, 0).await;
        };
        tokio::select! {
            biased;
            answer = &mut handled => answer.unwrap_or_else(|_| Err(broken())),
            () = terminated.cancelled() => Err(broken()),
            () = given_up => {
                handled.abort();
                Err(broken())
            }
        }
    };
    let answer = answer.await;
    cluster.net.travel(path.back(), answer.as_ref().map_or(0, Bytes::len)).await;
    match &answer {
        Ok(bytes) => cluster.note(&format!("{from}<-{to} {method} {:x}", sum(bytes))),
        Err(status) => cluster.note(&format!("{from}<-{to} {method} {:?}", status.code())),
    }
    // The caller may have given up.
    let _ = reply.send(if breaks { Err(broken()) } else { answer });
}
