//! The limits that close a connection: each must fire on its evidence, and spare slow, paused and unusual clients.

use futures_util::future::BoxFuture;
use tokio::net::UnixStream;
use tokio::time::sleep;

use super::*;
use crate::api::limits::unread::SHORTAGE_TIMEOUT;
use crate::api::limits::{ConnectionUsage, Payload, REQUEST_TIMEOUT};
use crate::proto::etcdserverpb::LeaseKeepAliveRequest;
use crate::telemetry::status::LocalHealth;

const WATCH: &str = "/etcdserverpb.Watch/Watch";
const KEEP_ALIVE: &str = "/etcdserverpb.Lease/LeaseKeepAlive";
const ENDLESS: &str = "/endless/Any";
const PINNED: &str = "/endless/Steady";

const PING_INTERVAL: Duration = Duration::from_secs(5);
const PING_TIMEOUT: Duration = Duration::from_secs(20);

/// Longer than every timeout of a connection.
const LONG_PAUSE: Duration = Duration::from_secs(400);

async fn start_pinging() -> TestServer {
    TestServer::start_with(ServeOptions { max_concurrent_streams: 100, keepalive: Some((PING_INTERVAL, Some(PING_TIMEOUT))) }).await
}

/// A preface that leaves only the socket to slow the server down.
fn hello_with_open_windows() -> Vec<u8> {
    let most = (1 << 31) - 1;
    [hello(&[(4, most)]), frame(WINDOW_UPDATE, 0, 0, &(most - 65_535).to_be_bytes())].concat()
}

fn call(id: u32, path: &str, message: &[u8]) -> Vec<u8> {
    [frame(HEADERS, END_HEADERS, id, &headers(path)), frame(DATA, END_STREAM, id, message)].concat()
}

/// Reads at least `bytes` of DATA, and answers no ping. Panics on a reset.
async fn read_data(stream: &mut (impl AsyncReadExt + Unpin), bytes: usize) {
    let mut received = 0;
    while received < bytes {
        let (head, payload) = read_frame(stream).await;
        assert_ne!(head[3], RST_STREAM);
        received += if head[3] == DATA { payload.len() } else { 0 };
    }
}

async fn open_stream(port: &UnixPort, path: &str) -> UnixStream {
    let mut stream = port.connect().await;
    stream.write_all(&[hello_with_open_windows(), call(1, path, &put("k"))].concat()).await.unwrap();
    stream
}

#[tokio::test]
async fn paused_client_keeps_its_stream_and_delays_no_one() {
    let server = TestServer::start().await;
    let port = server.unix_port(app(&server.state, &server.metrics)).await;
    let mut stream = open_stream(&port, ENDLESS).await;
    pause_clock();
    sleep(LONG_PAUSE).await;
    assert!((1..MIB).contains(&server.limits.memory.used(Buffer::Responses)));
    assert!(server.state.chunks.load(Relaxed) < 2000, "the server must wait for the client");
    serves(&server).await;

    read_data(&mut stream, 4 * MIB).await;
    assert_eq!(server.closed(), []);

    assert!(port.serving.stop(Duration::from_secs(1)).await);
    assert_eq!(server.limits.memory.used(Buffer::Responses), 0);
}

#[tokio::test]
async fn unread_watch_responses_are_counted() {
    let server = TestServer::start().await;
    let mut stream = TcpStream::connect(server.addr).await.unwrap();
    let requests = frame(DATA, 0, 1, &[0; 5 * 3000]);
    stream.write_all(&[hello(&[(4, 0)]), frame(HEADERS, END_HEADERS, 1, &headers(WATCH)), requests].concat()).await.unwrap();
    server.until(|server| server.limits.memory.used(Buffer::Responses) > 0).await;
    drop(stream);
    server.until(|server| server.limits.memory.used(Buffer::Responses) == 0).await;
}

#[tokio::test]
async fn shortage_of_memory_closes_only_the_largest_holder() {
    let server = TestServer::start_adjusted(|limits| limits.memory = ClientMemory::with_buffers(4 * MIB)).await;
    let mut small = ask_for_mibs(&server, "mib", 1).await;
    server.until(|server| server.limits.memory.used(Buffer::Responses) >= MIB).await;
    let mut large = ask_for_mibs(&server, "mib", 3).await;
    server.until(|server| server.limits.memory.used(Buffer::Responses) >= 4 * MIB).await;
    let began = Instant::now();
    server.until_later(|server| server.limits.connections() == 1).await;
    assert!(began.elapsed() >= SHORTAGE_TIMEOUT / 2);
    assert_eq!(server.closed(), [(CloseReason::UnreadResponses, 1)]);
    large.read_to_end(&mut Vec::new()).await.unwrap();

    let window = (2 * MIB as u32).to_be_bytes();
    small.write_all(&[frame(WINDOW_UPDATE, 0, 0, &window), frame(WINDOW_UPDATE, 0, 1, &window)].concat()).await.unwrap();
    read_data(&mut small, MIB).await;
}

#[tokio::test]
async fn request_is_served_when_another_connection_ends_a_shortage() {
    let server = TestServer::start_adjusted(|limits| limits.memory = ClientMemory::with_buffers(4 * MIB)).await;
    let mut stream = ask_for_mibs(&server, "mib", 1).await;
    server.until(|server| server.limits.memory.used(Buffer::Responses) >= MIB).await;
    let held = ConnectionUsage::of_host(server.limits.clone()).hold(Payload::Response, 4 * MIB);

    stream.write_all(&call(3, PUT, &put("key"))).await.unwrap();
    sleep(Duration::from_millis(100)).await;
    drop(held);

    let answered = async { while read_frame(&mut stream).await.0[5..] != 3_u32.to_be_bytes() {} };
    tokio::time::timeout(Duration::from_secs(60), answered).await.unwrap();
}

#[tokio::test]
async fn slow_reader_of_a_pinned_stream_is_not_abandoned() {
    let server = TestServer::start().await;
    let port = server.unix_port(app(&server.state, &server.metrics)).await;
    let mut stream = open_stream(&port, PINNED).await;
    pause_clock();
    for _ in 0..8 {
        sleep(STREAM_STALL / 2).await;
        read_data(&mut stream, MIB / 2).await;
    }
    assert_eq!((server.limits.streams(), server.closed()), (1, vec![]));
}

/// Other responses have used up the connection's limit, so the range waits for room instead of for its window.
#[tokio::test]
async fn pinned_read_that_waits_for_room_is_abandoned_too() {
    let server = TestServer::start().await;
    let mut stream = TcpStream::connect(server.addr).await.unwrap();
    let calls = (3..21).step_by(2).flat_map(|id| call(id, PUT, &put("mib")));
    stream.write_all(&[hello(&[(4, 0)]), call(1, RANGE, &range(10)), calls.collect()].concat()).await.unwrap();
    server.until(|server| server.limits.memory.used(Buffer::Responses) >= HELD_BYTES_MAX).await;
    stream.write_all(&frame(WINDOW_UPDATE, 0, 1, &(MIB as u32).to_be_bytes())).await.unwrap();
    read_data(&mut stream, 5).await;
    server.until_later(|server| server.closed() == [(CloseReason::StalledRead, 1)]).await;
    assert_eq!(server.state.chunks.load(Relaxed), 0);
}

#[tokio::test]
async fn pings_detect_a_dead_peer() {
    let server = start_pinging().await;
    let port = server.unix_port(app(&server.state, &server.metrics)).await;
    let mut stream = port.connect().await;
    stream.write_all(&hello(&[])).await.unwrap();
    pause_clock();
    for _ in 0..10 {
        let ping = loop {
            if let (PING, payload) = next_frame(&mut stream).await {
                break payload;
            }
        };
        stream.write_all(&frame(PING, 1, 0, &ping)).await.unwrap();
    }

    let died = Instant::now();
    let mut received = Vec::new();
    stream.read_to_end(&mut received).await.unwrap();
    assert!(died.elapsed() >= PING_INTERVAL + PING_TIMEOUT);
    assert_eq!(frames(&received).iter().map(|(kind, _)| *kind).collect::<Vec<_>>(), [PING]);
    assert_eq!(server.closed(), [(CloseReason::PingTimeout, 1)]);
}

/// The client sends nothing at all, and so answers no ping.
#[tokio::test]
async fn reading_is_a_sign_of_life() {
    let server = start_pinging().await;
    let port = server.unix_port(app(&server.state, &server.metrics)).await;
    let mut stream = open_stream(&port, ENDLESS).await;
    pause_clock();
    for _ in 0..8 {
        sleep(3 * PING_INTERVAL).await;
        read_data(&mut stream, MIB / 2).await;
    }
    assert_eq!(server.closed(), []);

    server.until(|server| server.limits.connections() == 0).await;
    assert_eq!(server.closed(), [(CloseReason::PingTimeout, 1)]);
}

/// The client's pong would wait behind its request, which also takes longer than the timeout of a request.
#[tokio::test]
async fn slow_upload_is_answered() {
    let server = start_pinging().await;
    let port = server.unix_port(app(&server.state, &server.metrics)).await;
    let mut stream = port.connect().await;
    stream.write_all(&[hello(&[]), frame(HEADERS, END_HEADERS, 1, &headers(PUT))].concat()).await.unwrap();
    pause_clock();
    let began = Instant::now();
    for byte in put("key") {
        sleep(3 * PING_INTERVAL).await;
        stream.write_all(&frame(DATA, 0, 1, &[byte])).await.unwrap();
    }
    assert!(began.elapsed() > 2 * REQUEST_TIMEOUT);
    read_data(&mut stream, 1).await;
    assert_eq!(server.closed(), []);
}

#[tokio::test]
async fn client_may_pause_right_after_its_preface() {
    let server = TestServer::start().await;
    let mut stream = TcpStream::connect(server.addr).await.unwrap();
    server.until(|server| server.limits.connections() == 1).await;
    pause_clock();
    sleep(PREFACE_TIMEOUT / 2).await;
    stream.write_all(&hello(&[])).await.unwrap();
    sleep(LONG_PAUSE).await;
    serves_after(&mut stream, &[], 1, &headers(PUT)).await;
    assert_eq!(server.closed(), []);
}

#[tokio::test]
async fn empty_frame_after_each_message_is_no_flood() {
    let server = TestServer::start().await;
    let mut stream = TcpStream::connect(server.addr).await.unwrap();
    stream.write_all(&[hello(&[]), frame(HEADERS, END_HEADERS, 1, &headers(KEEP_ALIVE))].concat()).await.unwrap();
    let renewal = message(&LeaseKeepAliveRequest { id: 1 });
    for id in (3..603).step_by(2) {
        let unary = [frame(HEADERS, END_HEADERS, id, &headers(PUT)), frame(DATA, 0, id, &put("k")), frame(DATA, 0, id, &[])];
        let streamed = [frame(DATA, END_STREAM, id, &[]), frame(DATA, 0, 1, &renewal), frame(DATA, 0, 1, &[])];
        stream.write_all(&[unary.concat(), streamed.concat()].concat()).await.unwrap();
        let mut responses = 0;
        while responses < 2 {
            responses += u32::from(next_frame(&mut stream).await.0 == DATA);
        }
    }
    assert_eq!(server.closed(), []);
}

#[tokio::test]
async fn flood_of_empty_frames_closes_the_connection() {
    let server = TestServer::start().await;
    send_raw(&server, &[hello(&[]), frame(HEADERS, END_HEADERS, 1, &headers(PUT)), frame(DATA, 0, 1, &[]).repeat(1000)].concat()).await;
    server.until(|server| server.closed() == [(CloseReason::Flood, 1)]).await;
}

#[tokio::test]
async fn protocol_errors_close_the_connection() {
    let server = TestServer::start().await;
    send_raw(&server, &[hello(&[]), frame(DATA, 0, 0, b"no stream")].concat()).await;
    send_raw(&server, b"nonsense\r\n\r\n").await;
    server.until(|server| server.closed() == [(CloseReason::ProtocolError, 2)]).await;
}

#[tokio::test]
async fn extensions_and_disconnects_are_no_protocol_errors() {
    let server = TestServer::start().await;
    let mut stream = TcpStream::connect(server.addr).await.unwrap();
    serves_after(&mut stream, &[hello(&[(0x7777, 1)]), frame(0x77, 0, 0, b"extension")].concat(), 1, &headers(PUT)).await;
    stream.write_all(&call(3, PUT, &put("k"))[..20]).await.unwrap();
    drop(stream);
    server.until(|server| server.limits.connections() == 0).await;
    assert_eq!(server.closed(), []);
}

/// The estimate for these headers exceeds the limit, but the client reads its responses.
#[tokio::test]
async fn many_requests_with_large_tokens_are_served() {
    let server = TestServer::start().await;
    let mut stream = TcpStream::connect(server.addr).await.unwrap();
    // A literal field `token`, with a value of 127 + (125 << 7) bytes.
    let block = [&headers(PUT)[..], b"\0\x05token\x7f\x80\x7d", &[b'x'; 127 + (125 << 7)]].concat();
    let calls =
        (1..600).step_by(2).flat_map(|id| [frame(HEADERS, END_HEADERS, id, &block), frame(DATA, END_STREAM, id, &put("k"))].concat());
    serves_after(&mut stream, &[hello(&[]), calls.collect()].concat(), 601, &block).await;
    assert_eq!(server.closed(), []);
}

#[tokio::test]
async fn complete_messages_of_a_stream_are_no_longer_counted() {
    let server = TestServer::start().await;
    let client = server.connect().await;
    for path in [WATCH, KEEP_ALIVE] {
        let (response, mut stream) = client.clone().ready().await.unwrap().send_request(request(path).body(()).unwrap(), false).unwrap();
        let mut body = response.await.unwrap().into_body();
        // The watch request has only an unknown field.
        let bytes = if path == WATCH { Bytes::from_static(b"\0\0\0\0\x02\x78\x01") } else { message(&LeaseKeepAliveRequest { id: 1 }) };
        for _ in 0..3 {
            stream.send_data(bytes.slice(..6), false).unwrap();
            server.until(|server| server.limits.memory.used(Standing::Requests) > 0).await;
            stream.send_data(bytes.slice(6..), false).unwrap();
            body.data().await.unwrap().unwrap();
            assert_eq!(server.limits.memory.used(Standing::Requests), 0);
        }
    }
}

#[tokio::test]
async fn connections_that_have_ended_do_not_count_towards_the_limit() {
    let server = TestServer::start_adjusted(|limits| limits.slots = ConnectionSlots::for_clients(1, 0)).await;
    for _ in 0..5 {
        let abandoned = ask_for_mibs(&server, "mib", 1).await;
        server.until(|server| server.limits.memory.used(Buffer::Responses) > 0).await;
        drop(abandoned);
        server.until(|server| server.limits.connections() == 0).await;
    }
    serves(&server).await;
    assert_eq!(server.closed(), []);
}

#[tokio::test]
async fn half_closed_request_is_answered() {
    let server = TestServer::start().await;
    for request in ["GET /livez HTTP/1.0\r\n\r\n", "GET /metrics HTTP/1.1\r\nHost: x\r\n\r\n"] {
        // Blocking calls, so that the server sees the request and its end together.
        let mut stream = std::net::TcpStream::connect(server.addr).unwrap();
        std::io::Write::write_all(&mut stream, request.as_bytes()).unwrap();
        stream.shutdown(std::net::Shutdown::Write).unwrap();
        stream.set_nonblocking(true).unwrap();

        let mut response = String::new();
        TcpStream::from_std(stream).unwrap().read_to_string(&mut response).await.unwrap();
        assert!(response.contains(" 200 OK\r\n"), "{response}");
        assert!(response.ends_with('\n'), "{response}");
    }
    assert_eq!(server.closed(), []);
}

/// A member that is starting for as long as it has no leader.
struct Starting(Arc<State>);

impl Checks for Starting {
    fn local_health(&self) -> LocalHealth {
        self.0.local_health()
    }

    fn is_starting(&self) -> bool {
        self.0.leaderless.load(Relaxed)
    }

    fn read(&self, serializable: bool) -> BoxFuture<'_, Result<()>> {
        self.0.read(serializable)
    }
}

async fn starting_port(server: &TestServer) -> UnixPort {
    server.state.leaderless.store(true, Relaxed);
    server.unix_port(App { gate: Some(Arc::new(Starting(server.state.clone()))), ..app(&server.state, &server.metrics) }).await
}

#[tokio::test]
async fn starting_member_closes_grpc_connections() {
    let server = TestServer::start().await;
    let port = starting_port(&server).await;
    let mut stream = port.connect().await;
    stream.write_all(PREFACE).await.unwrap();
    assert_eq!(stream.read(&mut [0]).await.unwrap(), 0);
    assert_eq!(server.closed(), [(CloseReason::Starting, 1)]);
}

#[tokio::test]
async fn starting_member_answers_probes_and_serves_once_started() {
    let server = TestServer::start().await;
    let port = starting_port(&server).await;
    let mut probe = port.connect().await;
    probe.write_all(b"GET /version HTTP/1.0\r\n\r\n").await.unwrap();
    let mut response = String::new();
    probe.read_to_string(&mut response).await.unwrap();
    assert!(response.contains(" 200 OK\r\n"), "{response}");

    server.state.leaderless.store(false, Relaxed);
    read_data(&mut open_stream(&port, PUT).await, 1).await;
    assert_eq!(server.closed(), []);
}
