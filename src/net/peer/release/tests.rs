use std::convert::Infallible;
use std::sync::Mutex;

use bytes::Bytes;
use futures_util::stream;
use http_body_util::StreamBody;
use hyper::body::Frame;
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::net::TcpListener;

use super::*;
use crate::net::channel::ChannelConnector;
use crate::net::peer::tests::{Member, transport};
use crate::net::peer::unary::{Purpose, members_at};
use crate::proto::stream::{Hello, Lane};
use crate::util::sync::lock;

/// The peer port of a member that sends no protocol version, and accepts no streams.
struct OldPort {
    url: String,
    release: Arc<Mutex<&'static str>>,
}

impl OldPort {
    /// Each gRPC call ends with `code`.
    async fn open(release: &'static str, code: tonic::Code) -> OldPort {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = OldPort { url: format!("http://{}", listener.local_addr().unwrap()), release: Arc::new(Mutex::new(release)) };
        let release = port.release.clone();
        let answer = move |request: http::Request<_>| {
            let frames = match request.uri().path() {
                "/version" => vec![Frame::data(format!(r#"{{"etcdserver":"3.7.4","quorate":"{}"}}"#, lock(&release)).into())],
                // An empty message, and the status.
                _ => vec![
                    Frame::data(Bytes::from_static(&[0; 5])),
                    Frame::trailers([("grpc-status".parse().unwrap(), (code as i32).into())].into_iter().collect()),
                ],
            };
            std::future::ready(Ok::<_, Infallible>(http::Response::new(StreamBody::new(stream::iter(
                frames.into_iter().map(Ok::<_, Infallible>),
            )))))
        };
        tokio::spawn(async move {
            while let Ok((socket, _)) = listener.accept().await {
                let server = hyper::server::conn::http2::Builder::new(TokioExecutor::new());
                tokio::spawn(server.serve_connection(TokioIo::new(socket), hyper::service::service_fn(answer.clone())));
            }
        });
        port
    }
}

fn assert_refused<T>(outcome: Result<T, impl Into<Status>>, release: &str) {
    let status: Status = outcome.err().expect("the peer is refused").into();
    assert!(status.message().contains(&format!("runs quorate {release}, ")), "{status}");
    assert!(status.message().ends_with("stop all members for the upgrade, or go through 0.1.8"), "{status}");
}

#[test]
fn only_a_release_that_is_known_to_be_older_is_refused() {
    for release in ["0.1.8", "0.1.10", "0.2.0", "1.0.0", "0.3.0-rc.1", "", env!("CARGO_PKG_VERSION")] {
        assert!(check("b", release).is_ok(), "{release}");
    }
    assert_refused(check("b", "0.1.0"), "0.1.0");
    assert!(TooOld::of(&check("b", "0.1.7").unwrap_err().into()).is_some());
    assert!(TooOld::of(&Status::failed_precondition("another refusal")).is_none());
}

#[tokio::test]
async fn old_member_is_refused_until_it_is_upgraded() {
    let port = OldPort::open("0.1.7", tonic::Code::Ok).await;
    let transport = transport(0, &Member::default());
    let link = transport.link(1, std::slice::from_ref(&port.url));
    assert_refused(link.connect(Lane::Control).await, "0.1.7");
    assert_refused(link.checked_release(), "0.1.7");
    assert!(link.recent_refusal().is_some());
    assert_refused(link.check_release(&Hello { session: 1, ..Hello::default() }).await, "0.1.7");

    *lock(&port.release) = "0.1.8";
    link.check_release(&Hello { session: 2, ..Hello::default() }).await.unwrap();
    link.connect(Lane::Control).await.unwrap();
    link.checked_release().unwrap();
    assert!(link.recent_refusal().is_none());
}

#[tokio::test]
async fn member_does_not_join_an_old_cluster() {
    let port = OldPort::open("0.1.7", tonic::Code::Ok).await;
    let connector = ChannelConnector::for_peers(None, None);
    assert_refused(members_at(&port.url, &connector, Purpose::Cooperation).await, "0.1.7");

    *lock(&port.release) = "0.1.8";
    members_at(&port.url, &connector, Purpose::Cooperation).await.unwrap();
}

/// Otherwise `--force-new-cluster` would split a cluster whose majority runs an old release.
#[tokio::test]
async fn guards_of_a_start_see_an_old_member() {
    let port = OldPort::open("0.1.7", tonic::Code::Ok).await;
    members_at(&port.url, &ChannelConnector::for_peers(None, None), Purpose::Evidence).await.unwrap();
}

#[tokio::test]
async fn caller_is_admitted_if_its_address_leads_to_a_stranger_or_nowhere() {
    let stranger = OldPort::open("0.1.7", tonic::Code::FailedPrecondition).await;
    let silent = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let transport = transport(0, &Member::default());
    for (id, urls) in [(1, vec![stranger.url]), (2, vec![format!("http://{}", silent.local_addr().unwrap())]), (3, Vec::new())] {
        transport.link(id, &urls).check_release(&Hello::default()).await.unwrap();
    }
}
