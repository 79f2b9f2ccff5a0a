//! The limits that a member's budget sets for connections, requests and responses.

use std::io::Write;

use flate2::Compression;
use flate2::write::GzEncoder;
use tokio::time::sleep;

use super::*;
use crate::api::CallerKind;
use crate::budget::pressure::{NOT_RECEIVED, SHORT_OF_MEMORY};
use crate::proto::etcdserverpb::{AuthenticateRequest, WatchRequest};

const WATCH: &str = "/etcdserverpb.Watch/Watch";

fn large_put(key: &'static str) -> Bytes {
    message(&PutRequest { key: key.into(), value: vec![0; MIB].into(), ..Default::default() })
}

fn compressed(message: &[u8]) -> Bytes {
    let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
    encoder.write_all(&message[5..]).unwrap();
    let bytes = encoder.finish().unwrap();
    [&[1][..], &(bytes.len() as u32).to_be_bytes(), &bytes].concat().into()
}

async fn with_buffers(bytes: usize) -> TestServer {
    TestServer::start_adjusted(|limits| limits.memory = ClientMemory::with_buffers(bytes)).await
}

#[tokio::test]
async fn waiting_requests_count_at_their_decompressed_size() {
    let server = with_buffers(2 * MIB).await;
    let client = server.connect().await;
    let send = |key| {
        let client = client.clone();
        async move { post(&client, request(PUT).header("grpc-encoding", "gzip"), vec![compressed(&large_put(key))]).await.unwrap() }
    };
    let waiting = [tokio::spawn(send("hang")), tokio::spawn(send("hang"))];
    server.until(|server| (2 * MIB..2 * MIB + 100).contains(&server.limits.memory.used(Queued::Uploads))).await;

    let third = tokio::spawn(send("k"));
    server.until(|server| server.limits.memory.waiting(Queued::Uploads) == 1).await;
    serves(&server).await;

    waiting.iter().for_each(tokio::task::JoinHandle::abort);
    assert_eq!(third.await.unwrap().status(), (0, ""));
    server.until(|server| server.limits.memory.used(Queued::Uploads) == 0).await;
}

#[tokio::test]
async fn waiting_uploads_do_not_block_their_connection() {
    // Together they fill more than any window of a connection.
    const UPLOADS: usize = 50;
    let server = with_buffers(8 * MIB).await;
    let client = server.connect().await;
    let upload = message(&PutRequest { key: "token".into(), value: vec![0; MIB / 4].into(), ..Default::default() });
    let send = async |body: Bytes| assert_eq!(post(&client, request(PUT), vec![body]).await.unwrap().status(), (0, ""));
    send(upload.clone()).await;
    assert!(server.limits.memory.used(Part::Windows) > 0);

    let others = server.limits.memory.charge(Queued::Uploads, 10 * MIB);
    let meanwhile = async {
        server.until(|server| server.limits.memory.used(Standing::Waiters) >= UPLOADS * server.limits.stream_window()).await;
        send(put("k")).await;
        drop(others);
    };
    tokio::join!(futures_util::future::join_all((0..UPLOADS).map(|_| send(upload.clone()))), meanwhile);
    server.until_later(|server| server.limits.memory.used(Part::Windows) == 0).await;
}

#[tokio::test]
async fn slow_uploads_of_one_connection_leave_room_for_others() {
    let server = with_buffers(8 * MIB).await;
    let client = server.connect().await;
    let mut slow = Vec::new();
    for _ in 0..20 {
        let (response, mut stream) = client.clone().ready().await.unwrap().send_request(request(PUT).body(()).unwrap(), false).unwrap();
        stream.send_data(large_put("k").slice(..100), false).unwrap();
        slow.push((response, stream));
    }
    server.until(|server| server.limits.memory.used(Standing::Waiters) > 0).await;

    assert_eq!(post(&server.connect().await, request(PUT), vec![large_put("k")]).await.unwrap().status(), (0, ""));
    assert_eq!(server.closed(), []);
}

#[tokio::test]
async fn upload_without_room_to_wait_is_refused() {
    let server = with_buffers(MIB).await;
    let client = server.connect().await;
    server.until(|server| server.limits.connections() == 1).await;
    let _others = [Part::from(Queued::Uploads), Standing::Requests.into()].map(|part| server.limits.memory.charge(part, 2 * MIB));
    assert_eq!(post(&client, request(PUT), vec![large_put("k")]).await.unwrap().status(), (14, NOT_RECEIVED));
    assert_eq!(post(&client, request(PUT), vec![put("k")]).await.unwrap().status(), (0, ""));
}

#[tokio::test]
async fn stalled_upload_gives_way_to_a_waiting_one() {
    let server = with_buffers(MIB).await;
    let (_response, mut stalled) = server.connect().await.send_request(request(PUT).body(()).unwrap(), false).unwrap();
    stalled.send_data(large_put("k").slice(..100), false).unwrap();
    server.until(|server| server.limits.memory.used(Queued::Uploads) > 0).await;

    let client = server.connect().await;
    let evicted = async {
        server.until(|server| server.limits.memory.waiting(Queued::Uploads) == 1).await;
        server.until_later(|server| !server.closed().is_empty()).await;
    };
    let (answer, ()) = tokio::join!(post(&client, request(PUT), vec![large_put("k")]), evicted);
    assert_eq!(answer.unwrap().status(), (0, ""));
    assert_eq!(server.closed(), [(CloseReason::UnreadResponses, 1)]);
}

#[tokio::test]
async fn answered_requests_no_longer_count() {
    let server = with_buffers(8 * MIB).await;
    let client = server.connect().await;
    let mut unread = Vec::new();
    for _ in 0..3 {
        let (response, mut stream) = client.clone().ready().await.unwrap().send_request(request(PUT).body(()).unwrap(), false).unwrap();
        stream.send_data(large_put("k"), true).unwrap();
        let response = response.await.unwrap();
        assert!(!response.headers().contains_key("grpc-status"));
        unread.push(response);
    }
    assert_eq!(server.limits.memory.used(Queued::Uploads), 0);
}

/// Fills a connection with unread responses, and then sends a request of 32 KiB, with the stream id 101.
async fn send_without_reading(server: &TestServer) -> TcpStream {
    let mut stream = ask_for_mibs(server, "mib", 8).await;
    server.until(|server| server.limits.memory.used(Buffer::Responses) >= HELD_BYTES_MAX).await;
    let data = frame(DATA, 0, 101, &[0; 16 << 10]);
    stream.write_all(&[frame(HEADERS, END_HEADERS, 101, &headers(PUT)), data.clone(), data].concat()).await.unwrap();
    stream
}

#[tokio::test]
async fn requests_of_a_client_that_does_not_read_are_refused_when_memory_is_scarce() {
    let server = TestServer::start().await;
    let _others = server.limits.memory.charge(Standing::Keys, server.limits.memory.room(Standing::Keys));
    let mut stream = send_without_reading(&server).await;
    while next_frame(&mut stream).await.0 != RST_STREAM {}
    assert_eq!(server.closed(), []);
}

#[tokio::test]
async fn requests_of_a_client_that_does_not_read_wait_and_count() {
    let server = TestServer::start().await;
    let stream = send_without_reading(&server).await;
    server.until(|server| server.limits.memory.used(Standing::Keys) >= 32 << 10).await;
    drop(stream);
    server.until(|server| server.limits.memory.used(Standing::Keys) == 0).await;
}

#[tokio::test]
async fn watches_and_small_calls_go_on_while_all_buffers_are_used_up() {
    let server = with_buffers(MIB).await;
    let _others =
        [Buffer::from(Queued::Uploads), Queued::Reads.into(), Buffer::Responses].map(|part| server.limits.memory.charge(part, 10 * MIB));
    let watch = post(&server.connect().await, request(WATCH), vec![message(&WatchRequest::default())]).await.unwrap();
    assert_eq!(watch.status(), (0, ""));
    serves(&server).await;
}

#[tokio::test]
async fn waiting_locks_and_watch_streams_leave_room_for_calls() {
    let server = with_buffers(MIB / 4).await;
    let client = server.connect().await;
    let mut locks = Vec::new();
    loop {
        let idle_bytes = server.limits.memory.used(Standing::Idle);
        let mut lock = Box::pin(post(&client, request("/v3lockpb.Lock/Lock"), vec![message(&())]));
        tokio::select! {
            refused = &mut lock => break assert_eq!(refused.unwrap().status(), (14, NOT_RECEIVED)),
            () = server.until(|server| server.limits.memory.used(Standing::Idle) > idle_bytes) => locks.push(lock),
        }
    }
    assert!(locks.len() > 10);

    let _rest = server.limits.memory.charge(Standing::Idle, server.limits.memory.room(Standing::Idle));
    let watch = post(&client, request(WATCH), vec![message(&WatchRequest::default())]).await.unwrap();
    assert_eq!(watch.status(), (14, SHORT_OF_MEMORY));
    assert_eq!(post(&client, request(PUT), vec![put("k")]).await.unwrap().status(), (0, ""));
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
        () = server.until(|server| server.limits.memory.used(Queued::Uploads) >= 2 * MIB) => {}
    }
}

#[tokio::test]
async fn connections_are_limited_by_their_memory() {
    let server = TestServer::start_adjusted(|limits| limits.memory = Arc::new(ClientMemory::new(MIB))).await;
    let places: Vec<_> = std::iter::from_fn(|| server.limits.admit()).collect();
    assert_eq!(places.len(), 28);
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
        server.until(|server| server.limits.slots.free(CallerKind::Probe) == 1).await;
    }
    assert_eq!(server.closed(), []);
}

#[tokio::test]
async fn full_port_refuses_gateway_calls_without_blaming_memory() {
    let server = with_full_port().await;
    let place = server.limits.admit_probe().unwrap();
    let usage = ConnectionUsage::of_client(server.limits.clone(), place, ClientAddress::Unix, CancellationToken::new());

    let Err(refusal) = usage.for_call() else { panic!("the call was admitted") };
    assert_eq!(refusal.code(), tonic::Code::Unavailable);
    assert!(refusal.message().contains("max-connections"), "{refusal}");
    assert!(!server.limits.memory.pressure.is_recent());
}

#[tokio::test]
async fn answered_request_with_a_body_frees_the_slot_of_health_checks_at_once() {
    let server = with_full_port().await;
    let mut stream = TcpStream::connect(server.addr).await.unwrap();
    stream.write_all(b"POST /v3/kv/put HTTP/1.1\r\nHost: x\r\nContent-Length: 2\r\n\r\n{}").await.unwrap();
    stream.read_to_end(&mut Vec::new()).await.unwrap();
    assert_eq!(server.limits.slots.free(CallerKind::Probe), 1);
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
        assert_eq!(server.limits.slots.free(CallerKind::Probe), 1);
    }
}
