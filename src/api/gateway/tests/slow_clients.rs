//! Clients of the gateway that read slowly, pause, or close their sending side.

use std::time::Duration;

use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::net::UnixStream;
use tokio::time::sleep;

use super::*;
use crate::api::grpc::STREAM_STALL;
use crate::api::limits::REQUEST_TIMEOUT;
use crate::telemetry::metrics::CloseReason;

const SNAPSHOT: &str = "/v3/maintenance/snapshot";

/// Longer than every timeout of a connection.
const LONG_PAUSE: Duration = Duration::from_secs(400);

/// Enough responses of a watch to fill a socket.
const RESPONSES: usize = 8000;

async fn start_on_unix() -> (TestServer, UnixPort) {
    let server = TestServer::start().await;
    let port = server.unix_port(app_with_gateway(&server.state, &server.metrics, Access::default())).await;
    (server, port)
}

async fn send_head(port: &UnixPort, path: &str, body_len: usize) -> UnixStream {
    let mut stream = port.connect().await;
    stream.write_all(format!("POST {path} HTTP/1.1\r\nHost: x\r\nContent-Length: {body_len}\r\n\r\n").as_bytes()).await.unwrap();
    stream
}

async fn send_post(port: &UnixPort, path: &str, body: &str) -> UnixStream {
    let mut stream = send_head(port, path, body.len()).await;
    stream.write_all(body.as_bytes()).await.unwrap();
    stream
}

async fn read_all(mut stream: UnixStream) -> String {
    let mut response = String::new();
    stream.read_to_string(&mut response).await.unwrap();
    response
}

#[tokio::test]
async fn paused_watcher_gets_every_response() {
    let (server, port) = start_on_unix().await;
    let mut lines = BufReader::new(send_post(&port, "/v3/watch", &"{}".repeat(RESPONSES)).await).lines();
    let mut socket = open_websocket(port.connect().await, "/v3/watch").await;
    socket.send(SocketMessage::text("{}".repeat(RESPONSES))).await.unwrap();

    pause_clock();
    sleep(LONG_PAUSE).await;
    assert!(server.limits.memory.used(Buffer::Responses) > 0, "the sockets must be full");

    let mut results = 0;
    while results < RESPONSES {
        results += usize::from(lines.next_line().await.unwrap().unwrap().starts_with("{\"result\""));
    }
    for _ in 0..RESPONSES {
        assert!(socket.next().await.unwrap().unwrap().to_text().unwrap().starts_with("{\"result\""));
    }
    assert_eq!(server.closed(), []);
}

#[tokio::test]
async fn stalled_snapshot_is_abandoned_over_each_protocol() {
    let (server, port) = start_on_unix().await;
    let _http1 = send_post(&port, SNAPSHOT, "{}").await;
    let mut socket = open_websocket(port.connect().await, SNAPSHOT).await;
    socket.send(SocketMessage::text("{}")).await.unwrap();
    let (client, connection) = h2::client::handshake(port.connect().await).await.unwrap();
    tokio::spawn(connection);
    let request = Request::post(format!("http://x{SNAPSHOT}")).body(()).unwrap();
    let _http2 = client.ready().await.unwrap().send_request(request, true).unwrap();

    pause_clock();
    sleep(2 * STREAM_STALL).await;
    assert_eq!(server.closed(), [(CloseReason::StalledRead, 3)]);
    assert_eq!(server.state.dropped.load(Relaxed), 3);
}

#[tokio::test]
async fn slow_reader_of_a_snapshot_is_not_abandoned() {
    let (server, port) = start_on_unix().await;
    let mut stream = send_post(&port, SNAPSHOT, "{}").await;
    pause_clock();
    for _ in 0..8 {
        sleep(STREAM_STALL / 2).await;
        stream.read_exact(&mut vec![0; MIB / 4]).await.unwrap();
    }
    assert_eq!((server.closed(), server.state.dropped.load(Relaxed)), (vec![], 0));
}

#[tokio::test]
async fn slow_body_is_answered() {
    let (_server, port) = start_on_unix().await;
    let body = br#"{"key":"aw=="}"#;
    let mut stream = send_head(&port, "/v3/kv/put", body.len()).await;
    pause_clock();
    for byte in body {
        sleep(REQUEST_TIMEOUT / 2).await;
        stream.write_u8(*byte).await.unwrap();
    }
    stream.shutdown().await.unwrap();
    assert_eq!(parse(&read_all(stream).await).0, 200);
}

#[tokio::test]
async fn late_end_of_a_body_keeps_the_connection_open() {
    let (_server, port) = start_on_unix().await;
    let mut stream = port.connect().await;
    let request = "POST /v3/kv/put HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: chunked\r\n\r\ne\r\n{\"key\":\"aw==\"}\r\n";
    pause_clock();
    for _ in 0..2 {
        stream.write_all(request.as_bytes()).await.unwrap();
        sleep(Duration::from_millis(300)).await;
        stream.write_all(b"0\r\n\r\n").await.unwrap();
    }
    stream.shutdown().await.unwrap();
    assert_eq!(read_all(stream).await.matches("200 OK").count(), 2);
}

#[tokio::test]
async fn value_in_a_body_that_never_ends_is_answered() {
    let (_server, port) = start_on_unix().await;
    let mut stream = send_head(&port, "/v3/kv/put", 100).await;
    stream.write_all(br#"{"key":"aw=="}"#).await.unwrap();
    pause_clock();
    assert_eq!(parse(&read_all(stream).await).0, 200);
}

#[tokio::test]
async fn call_over_websocket_does_not_wait_for_further_messages() {
    let (_server, port) = start_on_unix().await;
    let mut socket = open_websocket(port.connect().await, "/v3/kv/put").await;
    pause_clock();
    socket.send(SocketMessage::text(r#"{"key":"aw=="}"#)).await.unwrap();
    let response = tokio::time::timeout(Duration::from_millis(500), socket.next()).await.unwrap();
    assert_eq!(response.unwrap().unwrap().to_text().unwrap(), r#"{"prev_kv":{"key":"aw=="}}"#);
}

#[tokio::test]
async fn refused_client_may_finish_its_request() {
    let (_server, port) = start_on_unix().await;
    // More than the socket holds, so the client is still writing when the response is complete.
    let filler = "x".repeat(1 << 20);
    let unknown_path = format!("POST /v3/nothing HTTP/1.1\r\nHost: x\r\nContent-Length: {}\r\n\r\n{filler}", filler.len());
    let large_head = format!("POST /v3/kv/put HTTP/1.1\r\nHost: {filler}\r\n\r\n");
    pause_clock();
    for (request, code) in [(unknown_path, 404), (large_head, 431)] {
        let mut stream = port.connect().await;
        stream.write_all(request.as_bytes()).await.unwrap();
        assert_eq!(parse(&read_all(stream).await).0, code);
    }
}

#[tokio::test]
async fn half_closed_call_is_answered() {
    let (_server, port) = start_on_unix().await;
    // The key is `later`, so the call is still running when the end is seen.
    for (path, body) in [("/v3/kv/put", r#"{"key":"bGF0ZXI="}"#), ("/v3/lease/keepalive", r#"{"ID":"7"}"#)] {
        let mut stream = send_post(&port, path, body).await;
        stream.shutdown().await.unwrap();
        let (code, _, response) = parse(&read_all(stream).await);
        assert_eq!(code, 200, "{response}");
        assert!(response.contains(body.trim_matches(['{', '}'])), "{response}");
    }
}

/// A call that never ends.
const HANG: &str = r#"{"key":"aGFuZw=="}"#;

#[tokio::test]
async fn call_of_a_vanished_client_is_dropped() {
    let server = start(Access::default()).await;
    let mut stream = TcpStream::connect(server.addr).await.unwrap();
    let request = format!("POST /v3/kv/put HTTP/1.1\r\nHost: x\r\nContent-Length: {}\r\n\r\n{HANG}", HANG.len());
    stream.write_all(request.as_bytes()).await.unwrap();
    server.until(|server| server.limits.streams() == 1).await;

    drop(stream);
    server.until(|server| server.state.dropped.load(Relaxed) == 1).await;
}

#[tokio::test]
async fn half_closed_client_may_wait_for_long() {
    let (server, port) = start_on_unix().await;
    let mut stream = send_post(&port, "/v3/kv/put", HANG).await;
    stream.shutdown().await.unwrap();
    server.until(|server| server.limits.streams() == 1).await;

    pause_clock();
    let mut interim = vec![0; 5 * INTERIM.len()];
    stream.read_exact(&mut interim).await.unwrap();
    assert_eq!(interim, INTERIM.repeat(5).as_bytes());
    assert_eq!(server.state.dropped.load(Relaxed), 0);
}
