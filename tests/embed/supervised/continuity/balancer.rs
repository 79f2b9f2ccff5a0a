//! A balancer that picks a healthy member for each call, as a service mesh does. Now and then it sheds a watch stream.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::{FutureExt, StreamExt, stream};
use harness::TlsClient;
use http::{Request, Response};
use http_body::Frame;
use http_body_util::{BodyStream, StreamBody};
use hyper::body::Incoming;
use hyper_util::rt::{TokioExecutor, TokioIo};
use quorate::proto::etcdserverpb::AuthStatusRequest;
use quorate::proto::etcdserverpb::auth_client::AuthClient;
use rand::seq::IteratorRandom;
use tokio::net::TcpListener;
use tokio::time::{sleep, timeout};
use tonic::body::Body;
use tonic::codegen::Service;
use tonic::transport::Channel;
use tonic::{Code, Status};

pub const ARGS: [&str; 4] = ["supervised::continuity::balancer::program", "--exact", "--ignored", "--nocapture"];
pub const MEMBERS_VARIABLE: &str = "BALANCER_MEMBERS";
pub const CREDENTIALS_VARIABLE: &str = "BALANCER_CREDENTIALS";

const CHECK_INTERVAL: Duration = Duration::from_millis(200);
const CHECK_TIMEOUT: Duration = Duration::from_secs(1);

/// How long after an election the balancer may still refuse all calls: a check that began without a leader has to time out first.
pub const RECOVERY_DELAY_MAX: Duration = CHECK_TIMEOUT.saturating_add(CHECK_INTERVAL);

/// A watch stream fails after this long, with an error that a retry overcomes.
const WATCH_AGE_MAX: Duration = Duration::from_secs(12);

struct Member {
    channel: Channel,
    is_healthy: AtomicBool,
}

#[tokio::test]
#[ignore = "is run by the other tests"]
async fn program() {
    let (Ok(members), Ok(credentials)) = (std::env::var(MEMBERS_VARIABLE), std::env::var(CREDENTIALS_VARIABLE)) else { return };
    let connect = |address: &str| {
        let channel = TlsClient::with_credentials(address.parse().unwrap(), credentials.as_ref()).channel();
        let member = Arc::new(Member { channel, is_healthy: AtomicBool::new(true) });
        tokio::spawn(check_health(member.clone()));
        member
    };
    let members: Arc<[_]> = members.split(',').map(connect).collect();

    let listener = TcpListener::bind(SocketAddr::from(([127, 0, 0, 1], super::etcd::PROXY_PORT))).await.unwrap();
    loop {
        let (socket, _) = listener.accept().await.unwrap();
        socket.set_nodelay(true).unwrap();
        let members = members.clone();
        let service = hyper::service::service_fn(move |request| {
            let healthy = members.iter().filter(|member| member.is_healthy.load(Ordering::Relaxed));
            let channel = healthy.choose(&mut rand::rng()).map(|member| member.channel.clone());
            forward(channel, request).map(|it| Ok::<_, Infallible>(it.unwrap_or_else(|| Status::unavailable("no upstream").into_http())))
        });
        let mut server = hyper::server::conn::http2::Builder::new(TokioExecutor::new());
        tokio::spawn(server.max_concurrent_streams(None).serve_connection(TokioIo::new(socket), service));
    }
}

/// The call needs a quorum. A refusal for lack of a login counts as an answer.
async fn check_health(member: Arc<Member>) {
    let mut auth = AuthClient::new(member.channel.clone());
    loop {
        let answer = timeout(CHECK_TIMEOUT, auth.auth_status(harness::build::with_leader(AuthStatusRequest {}))).await;
        let is_healthy = answer.is_ok_and(|answer| answer.err().is_none_or(|status| status.code() == Code::InvalidArgument));
        member.is_healthy.store(is_healthy, Ordering::Relaxed);
        sleep(CHECK_INTERVAL).await;
    }
}

async fn forward(channel: Option<Channel>, request: Request<Incoming>) -> Option<Response<Body>> {
    let is_watch = request.uri().path().ends_with("/Watch");
    let mut channel = channel?;
    std::future::poll_fn(|cx| channel.poll_ready(cx)).await.ok()?;
    let response = channel.call(request.map(Body::new)).await.ok()?;
    if !is_watch || response.headers().contains_key("grpc-status") {
        return Some(response);
    }

    let mut trailers = http::HeaderMap::new();
    Status::resource_exhausted("etcdserver: too many requests").add_header(&mut trailers).unwrap();
    let shed = stream::iter([Ok(Frame::trailers(trailers))]);
    Some(response.map(|body| Body::new(StreamBody::new(BodyStream::new(body).take_until(sleep(WATCH_AGE_MAX)).chain(shed)))))
}
