use std::sync::atomic::Ordering::Relaxed;

use futures_util::SinkExt;
use futures_util::future::BoxFuture;
use http_body_util::{BodyExt, Full};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::Message as SocketMessage;
use tokio_tungstenite::tungstenite::protocol::Role;

use super::super::App;
use super::super::http::{Checks, Http};
use super::super::testing::*;
use super::super::transport::pipe_server;
use super::*;
use crate::api::http::Access;
use crate::config::Config;
use crate::telemetry::metrics::Metrics;

mod slow_clients;

/// Starts a server with the gateway in front of the methods of [`testing`](super::super::testing).
async fn start(access: Access) -> TestServer {
    TestServer::serve(limits(), |state, metrics| app_with_gateway(state, metrics, access)).await
}

fn app_with_gateway(state: &Arc<State>, metrics: &Arc<Metrics>, access: Access) -> App {
    let grpc = app(state, metrics).grpc;
    let gateway = Gateway::new(pipe_server(grpc.clone().unwrap()), LIMIT - MESSAGE_OVERHEAD).unwrap();
    let http = Http::new(state.clone(), metrics.clone(), VERSIONS).with_access(access).with_gateway(Some(gateway));
    App { grpc, http: Some(Arc::new(http)), ..App::default() }
}

async fn open_websocket<S: AsyncRead + AsyncWrite + Unpin>(mut stream: S, path: &str) -> WebSocketStream<S> {
    let request = format!(
        "GET {path} HTTP/1.1\r\nHost: x\r\nConnection: Upgrade\r\nUpgrade: websocket\r\nSec-WebSocket-Version: 13\r\n\
         Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\n\r\n"
    );
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") {
        head.push(stream.read_u8().await.unwrap());
    }
    assert!(head.starts_with(b"HTTP/1.1 101"));
    WebSocketStream::from_raw_socket(stream, Role::Client, None).await
}

type Headers = BTreeMap<String, String>;

/// Sends a request over HTTP/1. Returns the status code, headers and body.
async fn send(server: &TestServer, method: &str, path: &str, headers: &str, body: &str) -> (u16, Headers, String) {
    let mut stream = TcpStream::connect(server.addr).await.unwrap();
    // With HTTP/1.0, the body ends when the connection closes.
    let request = format!("{method} {path} HTTP/1.0\r\nHost: x\r\nContent-Length: {}\r\n{headers}\r\n{body}", body.len());
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut answer = Vec::new();
    stream.read_to_end(&mut answer).await.unwrap();
    parse(&String::from_utf8(answer).unwrap())
}

const INTERIM: &str = "HTTP/1.1 100 Continue\r\n\r\n";

fn parse(answer: &str) -> (u16, Headers, String) {
    let (head, body) = answer.trim_start_matches(INTERIM).split_once("\r\n\r\n").unwrap();
    let mut lines = head.lines();
    let code = lines.next().unwrap().split(' ').nth(1).unwrap().parse().unwrap();
    let headers = lines.filter_map(|line| line.split_once(": ")).map(|(name, value)| (name.to_lowercase(), value.to_owned()));
    (code, headers.collect(), body.to_owned())
}

async fn call(server: &TestServer, path: &str, body: &str) -> (u16, String) {
    let (code, _, body) = send(server, "POST", path, "", body).await;
    (code, body)
}

#[tokio::test]
async fn unary_calls() {
    let server = start(Access::default()).await;
    let (code, headers, body) = send(&server, "POST", "/v3/kv/put", "", r#"{"key":"aw==","value":"dg=="}ignored"#).await;
    assert_eq!((code, body.as_str()), (200, r#"{"prev_kv":{"key":"aw==","value":"dg=="}}"#));
    assert_eq!([&headers["content-type"], &headers["grpc-metadata-content-type"]], ["application/json", "application/grpc"]);
    // A handler that responds after a delay, called through etcd 3.3's path.
    assert_eq!(call(&server, "/v3beta/kv/put", r#"{"key":"bGF0ZXI="}"#).await.1, r#"{"prev_kv":{"key":"bGF0ZXI="}}"#);
    let empty = r#"{"code":3,"message":"etcdserver: key is not provided"}"#;
    for body in ["", " ", "{}", r#"{"ignore_lease":true}"#] {
        assert_eq!(call(&server, "/v3/kv/put", body).await, (400, empty.into()), "{body}");
    }
    let cases = [
        (r#"{"key":"ZXJyb3I="}"#, r#"{"code":11,"message":"100 %\nfür alle"}"#),
        ("{", r#"{"code":3,"message":"unexpected EOF"}"#),
        (r#"{"key"x"#, r#"{"code":3,"message":"invalid character 'x' after object key"}"#),
    ];
    for (request, answer) in cases {
        assert_eq!(call(&server, "/v3/kv/put", request).await, (400, answer.into()));
    }
    assert_eq!(call(&server, "/v3/lease/grant", "{}").await.0, 501);
    server.until(|server| server.limits.connections() == 0 && server.limits.streams() == 0).await;
    assert_eq!(server.limits.memory.used(Standing::Requests), 0);
}

#[tokio::test]
async fn paths_and_methods() {
    let server = start(Access::default()).await;
    let not_allowed = (501, r#"{"code":12,"message":"Method Not Allowed"}"#.to_owned());
    for method in ["GET", "PUT", "DELETE"] {
        let (code, _, body) = send(&server, method, "/v3/kv/put", "", "").await;
        assert_eq!((code, body), not_allowed);
    }
    let (code, headers, body) = send(&server, "OPTIONS", "/v3/kv/put", "", "").await;
    assert_eq!((code, body.as_str(), headers.get("access-control-allow-origin")), (200, "", None));
    assert_eq!(send(&server, "HEAD", "/v3/kv/put", "", "").await.2, "");
    for path in ["/v3/", "/v3/nothing", "/v3/kv/put/", "/v3/kv"] {
        assert_eq!(call(&server, path, "{}").await, (404, r#"{"code":5,"message":"Not Found"}"#.into()), "{path}");
    }
    for (path, clean) in [("/v3", "/v3/"), ("/v3//kv/put", "/v3/kv/put"), ("/v3/./kv/x/../put", "/v3/kv/put"), ("/v3/kv//", "/v3/kv/")] {
        let (code, headers, _) = send(&server, "POST", path, "", "{}").await;
        assert_eq!((code, headers["location"].as_str()), (307, clean), "{path}");
    }
    for path in ["/v3x/kv/put", "/v3beta", "/v2/keys"] {
        assert_eq!(call(&server, path, "{}").await, (404, "404 page not found\n".into()), "{path}");
    }
}

#[tokio::test]
async fn headers_become_metadata() {
    let server = start(Access::default()).await;
    let headers = "Authorization: secret\r\nGrpc-Metadata-Hasleader: true\r\n";
    let (_, _, body) = send(&server, "POST", "/v3/kv/put", headers, r#"{"key":"dG9rZW4="}"#).await;
    // The value is the base64 of `Some("secret") true`.
    assert_eq!(body, r#"{"prev_kv":{"value":"U29tZSgic2VjcmV0IikgdHJ1ZQ=="}}"#);
    let (code, _, body) = send(&server, "POST", "/v3/kv/put", "Grpc-Timeout: 20m\r\n", r#"{"key":"aGFuZw=="}"#).await;
    assert_eq!((code, body.as_str()), (504, r#"{"code":4,"message":"context deadline exceeded"}"#));
    assert_eq!(server.state.dropped.load(Relaxed), 1);
}

#[tokio::test]
async fn streams() {
    let server = start(Access::default()).await;
    let (code, headers, body) = send(&server, "POST", "/v3/lease/keepalive", "", "{\"ID\":4} {\"ID\":\"5\"}\n{\"ID\":0}{\"ID\":6}").await;
    let lines =
        [r#"{"result":{"ID":"4","TTL":"4"}}"#, r#"{"result":{"ID":"5","TTL":"5"}}"#, r#"{"error":{"code":5,"message":"no lease"}}"#, ""];
    assert_eq!((code, body, headers["content-type"].as_str()), (200, lines.join("\n"), "application/json"));
    // An error before the first message sets the HTTP status.
    assert_eq!(call(&server, "/v3/lease/keepalive", "{}").await, (404, format!("{}\n", lines[2])));
    // An invalid request closes the request stream.
    for nothing in ["", "x", "7"] {
        assert_eq!(call(&server, "/v3/lease/keepalive", nothing).await, (200, String::new()), "{nothing}");
    }
    let watch = r#"{"progress_request":{}}{}{"create_request":{"key":"YQ=="}}"#;
    let expected =
        "{\"result\":{\"created\":true}}\n{\"result\":{\"watch_id\":\"1\"}}\n{\"result\":{\"watch_id\":\"2\",\"created\":true}}\n";
    assert_eq!(call(&server, "/v3/watch", watch).await, (200, expected.into()));
}

/// Requests are handled as they arrive, and responses are sent as they are produced.
#[tokio::test]
async fn bidirectional_stream() {
    let server = start(Access::default()).await;
    let mut stream = TcpStream::connect(server.addr).await.unwrap();
    stream.write_all(b"POST /v3/lease/keepalive HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: chunked\r\n\r\n").await.unwrap();
    let mut received = String::new();
    for id in 1..4 {
        // Send the request in two chunks.
        stream.write_all(format!("4\r\n{{\"ID\r\n4\r\n\":{id}}}\r\n").as_bytes()).await.unwrap();
        while !received.ends_with(&format!("{{\"result\":{{\"ID\":\"{id}\",\"TTL\":\"{id}\"}}}}\n\r\n")) {
            let mut chunk = vec![0; 1000];
            let read = stream.read(&mut chunk).await.unwrap();
            assert!(read > 0, "{received}");
            received += std::str::from_utf8(&chunk[..read]).unwrap();
        }
    }
    assert_eq!(server.limits.streams(), 1);
    drop(stream);
    server.until(|server| server.limits.connections() == 0 && server.limits.streams() == 0).await;
}

#[tokio::test]
async fn call_is_cancelled_when_client_disconnects() {
    let server = start(Access::default()).await;
    let hang = "{\"key\":\"aGFuZw==\"}";
    // Over HTTP/1, this applies to calls that wait for other clients: before their response has begun, and after.
    for (path, code, dropped) in [("/v3/lock/lock", 499, 1), ("/v3/election/observe", 200, 2)] {
        let mut stream = TcpStream::connect(server.addr).await.unwrap();
        stream.write_all(format!("POST {path} HTTP/1.1\r\nHost: x\r\nContent-Length: 2\r\n\r\n{{}}").as_bytes()).await.unwrap();
        server.until(|server| server.limits.streams() == 1).await;
        assert_eq!(server.limits.connections(), 1, "the pipe is no connection");
        if code == 200 {
            stream.readable().await.unwrap();
        }
        stream.shutdown().await.unwrap();
        let mut response = String::new();
        stream.read_to_string(&mut response).await.unwrap();
        assert_eq!(parse(&response).0, code);
        server.until(|server| server.limits.connections() == 0 && server.state.dropped.load(Relaxed) == dropped).await;
    }

    let client = server.connect().await;
    let (response, mut stream) = client.clone().send_request(Request::post("http://x/v3/kv/put").body(()).unwrap(), false).unwrap();
    stream.send_data(hang.into(), true).unwrap();
    server.until(|server| server.limits.streams() == 2).await;
    stream.send_reset(h2::Reason::CANCEL);
    assert!(response.await.is_err());
    server.until(|server| server.limits.streams() == 0 && server.state.dropped.load(Relaxed) == 3).await;
}

#[tokio::test]
async fn serves_http2() {
    let server = start(Access::default()).await;
    let client = server.connect().await;
    let to = |path: &str| http::Request::post(format!("http://x{path}")).header("content-type", "application/json");
    let answer = post(&client, to("/v3/kv/put"), vec!["{\"key\":".into(), "\"aw==\"}".into()]).await.unwrap();
    assert_eq!((answer.code, &answer.body[..]), (200, &br#"{"prev_kv":{"key":"aw=="}}"#[..]));
    let answer = post(&client, to("/v3/lease/keepalive"), vec!["{\"ID\":4}".into()]).await.unwrap();
    assert_eq!((answer.code, &answer.body[..]), (200, &b"{\"result\":{\"ID\":\"4\",\"TTL\":\"4\"}}\n"[..]));
    let get = http::Request::get("http://x/v3/kv/put");
    assert_eq!(post(&client, get, vec![Bytes::new()]).await.unwrap().code, 501);
}

#[tokio::test]
async fn large_messages() {
    let server = start(Access::default()).await;
    // With the key `mib`, each returned pair has a value of 1 MiB.
    let (code, body) = call(&server, "/v3/kv/range", r#"{"key":"bWli","limit":3}"#).await;
    assert_eq!((code, body.matches(r#"{"key":"bWli","value":"dnZ2"#).count()), (200, 3));
    let json: serde_json::Value = serde_json::from_str(&body).unwrap();
    assert_eq!(json["kvs"][2]["value"].as_str().unwrap().len(), (1usize << 20).div_ceil(3) * 4);
    let (code, body) = call(&server, "/v3/kv/range", r#"{"key":"bWli","limit":17}"#).await;
    let json: serde_json::Value = serde_json::from_str(&body).unwrap();
    assert_eq!((code, json["kvs"].as_array().unwrap().len()), (200, 17));
    assert_eq!(json["kvs"][16]["value"].as_str().unwrap().len(), (1usize << 20).div_ceil(3) * 4);
    // The largest allowed message, then a slightly larger one.
    let largest = "A".repeat((LIMIT - 100) / 3 * 4);
    assert_eq!(call(&server, "/v3/kv/put", &format!(r#"{{"key":"aw==","value":"{largest}"}}"#)).await.0, 200);
    let (code, body) = call(&server, "/v3/kv/put", &format!(r#"{{"key":"aw==","value":"{largest}AAAAAAAA{}"}}"#, "A".repeat(400))).await;
    assert!(code == 429 && body.contains("received message larger than max"), "{code} {body}");
    server.until(|server| server.limits.connections() == 0).await;
    assert_eq!(
        [Part::from(Standing::Requests), Queued::Uploads.into(), Queued::Reads.into(), Buffer::Responses.into()]
            .map(|part| server.limits.memory.used(part)),
        [0; 4]
    );
}

#[tokio::test]
async fn large_request_waits_for_memory() {
    let server = start(Access::default()).await;
    let others = server.limits.memory.charge(Queued::Uploads, 1 << 30);
    let large = format!(r#"{{"key":"aw==","value":"{}"}}"#, "A".repeat(200_000));
    let meanwhile = async {
        server.until(|server| server.limits.memory.waiting(Queued::Uploads) == 1).await;
        assert_eq!(call(&server, "/v3/kv/put", r#"{"key":"aw=="}"#).await.0, 200);
        drop(others);
    };
    assert_eq!(tokio::join!(call(&server, "/v3/kv/put", &large), meanwhile).0.0, 200);
}

/// Uploads may be waiting for the memory of this very response.
#[tokio::test]
async fn large_response_over_websocket_waits_only_for_other_conversions() {
    let server = start(Access::default()).await;
    let memory = &server.limits.memory;
    let [_uploads, conversions] = [Queued::Uploads, Queued::Conversions].map(|part| memory.charge(part, memory.limit(part)));
    let mut socket = open_websocket(TcpStream::connect(server.addr).await.unwrap(), "/v3/kv/range").await;
    socket.send(SocketMessage::text(r#"{"key":"bWli","limit":1}"#)).await.unwrap();
    server.until(|server| server.limits.memory.waiting(Queued::Conversions) == 1).await;

    drop(conversions);
    assert!(socket.next().await.unwrap().unwrap().len() > MIB);
    server.until(|server| server.limits.memory.used(Queued::Conversions) == 0).await;
}

#[tokio::test]
async fn large_response_is_rejected_over_websocket() {
    let server = start(Access::default()).await;
    let mut socket = open_websocket(TcpStream::connect(server.addr).await.unwrap(), "/v3/kv/range").await;
    socket.send(SocketMessage::text(r#"{"key":"bWli","limit":17}"#)).await.unwrap();
    let answer = socket.next().await.unwrap().unwrap();
    let json: serde_json::Value = serde_json::from_str(answer.to_text().unwrap()).unwrap();
    assert_eq!(json["code"], 8);
    assert!(json["message"].as_str().unwrap().contains("received message larger than max"), "{json}");
}

#[tokio::test]
async fn incomplete_body_times_out() {
    let server = start(Access::default()).await;
    let mut stream = TcpStream::connect(server.addr).await.unwrap();
    stream.write_all(b"POST /v3/kv/put HTTP/1.0\r\nHost: x\r\nContent-Length: 10\r\n\r\n{").await.unwrap();
    server.until(|server| server.limits.memory.used(Standing::Requests) == 1).await;
    tokio::time::pause();
    let mut answer = String::new();
    stream.read_to_string(&mut answer).await.unwrap();
    assert_eq!(parse(&answer).0, 504);
}

#[tokio::test]
async fn hosts_and_origins() {
    let list = |item: &str| vec![item.to_owned()];
    let access = |cors, host_whitelist| Access::of_client_port(&Config { cors, host_whitelist, ..Config::default() });
    let server = start(access(list("https://a"), list("x"))).await;
    let (_, headers, _) = send(&server, "POST", "/v3/kv/put", "Origin: https://a\r\n", "{}").await;
    assert_eq!(headers["access-control-allow-origin"], "https://a");
    let (code, headers, _) = send(&server, "GET", "/health", "Origin: https://b\r\n", "").await;
    assert!(code == 403 && !headers.keys().any(|name| name.starts_with("access-control")), "{headers:?}");
    assert_eq!(send(&server, "GET", "/v3/watch", "Origin: https://b\r\nUpgrade: websocket\r\n", "").await.0, 403);
    drop(server);
    let server = start(access(Vec::new(), list("localhost"))).await;
    for path in ["/health", "/v3/kv/put"] {
        let (code, _, body) = send(&server, "POST", path, "", "{}").await;
        assert!(code == 421 && body.contains("\"x\""), "{code} {body}");
    }
    // gRPC requests are not affected.
    let client = server.connect().await;
    let put = message(&crate::proto::etcdserverpb::PutRequest { key: "k".into(), ..Default::default() });
    assert_eq!(post(&client, request("/etcdserverpb.KV/Put"), vec![put]).await.unwrap().status(), (0, ""));
}

#[test]
fn html_characters_are_escaped() {
    assert_eq!(escape_html("{\"a\":\"<b>&\u{2028}é\"}".into()), "{\"a\":\"\\u003cb\\u003e\\u0026\\u2028é\"}".as_bytes());
    assert_eq!(status_json(&Status::new(Code::Unknown, "")), r#"{"code":2}"#);
}

/// A member that authenticates users by client certificate.
struct CertificateAuth(Arc<State>);

impl Checks for CertificateAuth {
    fn local_health(&self) -> crate::telemetry::status::LocalHealth {
        self.0.local_health()
    }

    fn knows_users_by_certificate(&self) -> bool {
        true
    }

    fn read(&self, serializable: bool) -> BoxFuture<'_, Result<()>> {
        self.0.read(serializable)
    }
}

#[tokio::test]
async fn client_certificate_login_is_rejected() {
    let state = Arc::new(State::default());
    let metrics = Metrics::new("3.7.4", "3.7");
    let gateway = Gateway::new(pipe_server(app(&state, &metrics).grpc.unwrap()), LIMIT).unwrap();
    let http = Http::new(Arc::new(CertificateAuth(state)), metrics, VERSIONS).with_gateway(Some(gateway));
    let limits = limits();
    for (certificate, path, code) in [(None, "/v3/kv/put", 200), (Some("root"), "/v3/kv/put", 400), (Some("root"), "/health", 405)] {
        let usage = ConnectionUsage::of_host(limits.clone());
        certificate
            .into_iter()
            .for_each(|name| usage.set_certificate(Arc::new(crate::net::tls::ClientCertificate { name: name.into(), node: None })));
        let body = Full::new(Bytes::from_static(b"{\"key\":\"aw==\"}")).map_err(Into::into).boxed_unsync();
        let response = http.serve(Request::post(path).body(body).unwrap(), true, &usage).await;
        assert_eq!(response.status(), code, "{certificate:?} {path}");
    }
}
