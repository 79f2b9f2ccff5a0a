//! The limits that a member's budget sets for connections, requests and responses.

use std::io::Write;

use flate2::Compression;
use flate2::write::GzEncoder;
use tokio::time::{sleep, timeout};

use super::*;
use crate::api::Port;
use crate::api::limits::Payload;
use crate::api::limits::unread::SHORTAGE_RECHECK;
use crate::proto::etcdserverpb::{AuthenticateRequest, WatchRequest};

const TOO_MANY: (i32, &str) = (8, "etcdserver: too many requests");

fn large_put(key: &'static str) -> Bytes {
    message(&PutRequest { key: key.into(), value: vec![0; MIB].into(), ..Default::default() })
}

fn compressed(message: &[u8]) -> Bytes {
    let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
    encoder.write_all(&message[5..]).unwrap();
    let bytes = encoder.finish().unwrap();
    [&[1][..], &(bytes.len() as u32).to_be_bytes(), &bytes].concat().into()
}

async fn with_request_bytes(bytes: usize) -> TestServer {
    TestServer::start_adjusted(|limits| limits.memory = ClientMemory::with_limit(Part::Requests, bytes)).await
}

#[tokio::test]
async fn waiting_requests_count_at_their_decompressed_size() {
    let server = with_request_bytes(5 * MIB / 2).await;
    let client = server.connect().await;
    let send = |key| {
        let client = client.clone();
        async move { post(&client, request(PUT).header("grpc-encoding", "gzip"), vec![compressed(&large_put(key))]).await.unwrap() }
    };
    let waiting = [tokio::spawn(send("hang")), tokio::spawn(send("hang"))];
    server.until(|server| server.limits.memory.used(Part::Requests) >= 2 * MIB).await;

    assert_eq!(send("k").await.status(), TOO_MANY);
    assert_eq!(post(&client, request(PUT), vec![large_put("k")]).await.unwrap().status(), TOO_MANY);
    serves(&server).await;

    waiting.iter().for_each(tokio::task::JoinHandle::abort);
    server.until(|server| server.limits.memory.used(Part::Requests) == 0).await;
}

#[tokio::test]
async fn answered_requests_no_longer_count() {
    let server = with_request_bytes(3 * MIB / 2).await;
    let client = server.connect().await;
    let mut unread = Vec::new();
    for _ in 0..3 {
        let (response, mut stream) = client.clone().ready().await.unwrap().send_request(request(PUT).body(()).unwrap(), false).unwrap();
        stream.send_data(large_put("k"), true).unwrap();
        let response = response.await.unwrap();
        assert!(!response.headers().contains_key("grpc-status"));
        unread.push(response);
    }
    assert_eq!(server.limits.memory.used(Part::Requests), 0);
}

/// Fills a connection with unread responses, and then sends a request of 32 KiB, with the stream id 101.
async fn send_without_reading(server: &TestServer) -> TcpStream {
    let mut stream = ask_for_mibs(server, "mib", 8).await;
    server.until(|server| server.limits.memory.used(Part::Responses) >= HELD_BYTES_MAX).await;
    let data = frame(DATA, 0, 101, &[0; 16 << 10]);
    stream.write_all(&[frame(HEADERS, END_HEADERS, 101, &headers(PUT)), data.clone(), data].concat()).await.unwrap();
    stream
}

#[tokio::test]
async fn requests_of_a_client_that_does_not_read_are_refused_when_memory_is_scarce() {
    let server = with_request_bytes(40 << 10).await;
    let mut stream = send_without_reading(&server).await;
    while next_frame(&mut stream).await.0 != RST_STREAM {}
    assert_eq!(server.closed(), []);
}

#[tokio::test]
async fn requests_of_a_client_that_does_not_read_wait_and_count() {
    let server = TestServer::start().await;
    let stream = send_without_reading(&server).await;
    server.until(|server| server.limits.memory.used(Part::Requests) >= 32 << 10).await;
    drop(stream);
    server.until(|server| server.limits.memory.used(Part::Requests) == 0).await;
}

#[tokio::test]
async fn streams_wait_while_the_memory_for_responses_is_used_up() {
    let server = TestServer::start_adjusted(|limits| limits.memory = Arc::new(ClientMemory::shared(64 * MIB, 0))).await;
    let client = server.connect().await;
    let stalled = ConnectionUsage::of_host(server.limits.clone());
    let unread = [16 * MIB; 2].map(|bytes| stalled.hold(Payload::Message, bytes));

    let mut watch = Box::pin(post(&client, request("/etcdserverpb.Watch/Watch"), vec![message(&WatchRequest::default())]));
    assert!(timeout(2 * SHORTAGE_RECHECK, &mut watch).await.is_err());
    serves(&server).await;

    drop(unread);
    assert_eq!(watch.await.unwrap().status(), (0, ""));
}

#[tokio::test]
async fn watch_streams_leave_room_for_calls() {
    let server = TestServer::start_adjusted(|limits| limits.memory = Arc::new(ClientMemory::shared(64 * MIB, 0))).await;
    let client = server.connect().await;
    let memory = &server.limits.memory;
    let idle = memory.charge(Part::Streams, memory.limit(Part::Streams) / 4 * 3);
    let watch = post(&client, request("/etcdserverpb.Watch/Watch"), vec![message(&WatchRequest::default())]).await.unwrap();
    assert_eq!(watch.status(), TOO_MANY);
    serves(&server).await;

    // The limit may shrink below the streams that are open.
    idle.grow(64 * MIB);
    serves(&server).await;
}

#[tokio::test]
async fn login_counts_with_its_decoded_copy() {
    let router = |state: &Arc<State>, metrics: &Arc<crate::telemetry::metrics::Metrics>| {
        let wait = |_: Arc<State>, _: crate::api::CallInfo, _: AuthenticateRequest| std::future::pending::<Result<()>>();
        let router = Router::new(LIMIT, SLOW, metrics.clone()).unary("etcdserverpb.Auth", "Authenticate", state, wait);
        App { grpc: Some(Arc::new(router)), ..App::default() }
    };
    let server = TestServer::serve(limits(), router).await;
    let client = server.connect().await;
    let login = message(&AuthenticateRequest { name: "root".into(), password: "x".repeat(MIB) });
    tokio::select! {
        answer = post(&client, request("/etcdserverpb.Auth/Authenticate"), vec![login]) => panic!("{answer:?}"),
        () = server.until(|server| server.limits.memory.used(Part::Requests) >= 2 * MIB) => {}
    }
}

#[tokio::test]
async fn connections_are_limited_by_their_memory() {
    let server = TestServer::start_adjusted(|limits| limits.memory = Arc::new(ClientMemory::shared(MIB, 0))).await;
    let places: Vec<_> = std::iter::from_fn(|| server.limits.admit()).collect();
    assert_eq!(places.len(), 16);
    assert_eq!(server.limits.free_places(), 0);
    drop(places);
    serves(&server).await;
}

async fn with_full_port() -> TestServer {
    TestServer::start_adjusted(|limits| limits.slots = ConnectionSlots::for_clients(0, 1)).await
}

#[tokio::test]
async fn full_port_answers_health_checks() {
    let server = with_full_port().await;
    for _ in 0..3 {
        let mut stream = TcpStream::connect(server.addr).await.unwrap();
        stream.write_all(b"GET /health HTTP/1.1\r\nHost: x\r\n\r\n").await.unwrap();
        let mut response = String::new();
        stream.read_to_string(&mut response).await.unwrap();
        assert!(response.contains(" 200 OK\r\n"), "{response}");
        server.until(|server| server.limits.slots.free(Port::Probe) == 1).await;
    }
    assert_eq!(server.closed(), []);
}

#[tokio::test]
async fn clients_cannot_keep_the_slots_of_health_checks() {
    pause_clock();
    for start in [&b""[..], PREFACE, b"GET /health HTTP/1.1\r\nHost"] {
        let server = with_full_port().await;
        let mut stream = TcpStream::connect(server.addr).await.unwrap();
        stream.write_all(start).await.unwrap();
        sleep(2 * PROBE_TIMEOUT).await;
        assert_eq!(server.closed(), [(CloseReason::TooManyConnections, 1)], "{start:?}");
        assert_eq!(server.limits.slots.free(Port::Probe), 1);
    }
}
