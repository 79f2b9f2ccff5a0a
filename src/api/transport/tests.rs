use std::sync::atomic::Ordering::Relaxed;

use bytes::Bytes;
use h2::Reason;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::Instant;

use super::super::grpc::STREAM_STALL;
use super::super::limits::ServeOptions;
use super::super::limits::unread::HELD_BYTES_MAX;
use super::super::testing::raw::{
    CONTINUATION, DATA, END_HEADERS, END_STREAM, HEADERS, PING, RST_STREAM, WINDOW_UPDATE, frame, frames, headers, hello,
};
use super::super::testing::*;
use super::*;
use crate::net::http2::{FRAME_HEAD, PREFACE, payload_len, stream_id};
use crate::proto::etcdserverpb::{PutRequest, RangeRequest};

mod budget;
mod closing;

const PUT: &str = "/etcdserverpb.KV/Put";
const RANGE: &str = "/etcdserverpb.KV/Range";

fn put(key: &'static str) -> Bytes {
    message(&PutRequest { key: key.into(), ..Default::default() })
}

fn range(kib: i64) -> Bytes {
    message(&RangeRequest { key: "k".into(), limit: kib, ..Default::default() })
}

/// Checks that the server still handles requests.
async fn serves(server: &TestServer) {
    let client = server.connect().await;
    let answer = post(&client, request(PUT), vec![put("k")]).await.unwrap();
    assert_eq!(answer.status(), (0, ""));
}

/// Writes as many of the bytes as the server reads, and returns its whole response.
async fn send_raw(server: &TestServer, bytes: &[u8]) -> Vec<u8> {
    let (mut read, mut write) = TcpStream::connect(server.addr).await.unwrap().into_split();
    let mut received = Vec::new();
    let writing = async {
        // The write fails if the server closes the connection.
        let _ = write.write_all(bytes).await;
    };
    let reading = async {
        // A server that has not read everything may reset the connection.
        let _ = read.read_to_end(&mut received).await;
    };
    tokio::join!(writing, reading);
    received
}

async fn read_frame(stream: &mut (impl AsyncReadExt + Unpin)) -> ([u8; FRAME_HEAD], Vec<u8>) {
    let mut head = [0; FRAME_HEAD];
    stream.read_exact(&mut head).await.expect("the connection stays open");
    let mut payload = vec![0; payload_len(&head)];
    stream.read_exact(&mut payload).await.unwrap();
    (head, payload)
}

/// Sends frames and then a put, and reads until the put is answered. Panics if the server resets the put or closes the connection.
async fn serves_after(stream: &mut TcpStream, bytes: &[u8], id: u32, block: &[u8]) {
    let bytes = [bytes, &frame(HEADERS, END_HEADERS, id, block), &frame(DATA, END_STREAM, id, &put("k"))].concat();
    let (mut read, mut write) = stream.split();
    let reading = async {
        loop {
            let (head, _) = read_frame(&mut read).await;
            if stream_id(&head) == id {
                assert_ne!(head[3], RST_STREAM);
                if head[3] == DATA {
                    return;
                }
            }
        }
    };
    tokio::join!(write.write_all(&bytes), reading).0.unwrap();
}

fn cancelled_calls(ids: impl Iterator<Item = u32>) -> Vec<u8> {
    ids.flat_map(|id| [frame(HEADERS, END_HEADERS, id, &headers(PUT)), frame(RST_STREAM, 0, id, &[0, 0, 0, 8])].concat()).collect()
}

/// The client cancels more calls than it may have open at once. This happens when its calls time out while the server is paused.
#[tokio::test]
async fn cancelled_calls_do_not_close_the_connection() {
    let server = TestServer::start().await;
    let mut stream = TcpStream::connect(server.addr).await.unwrap();
    let count = 2 * http2::PENDING_RESETS_MAX as u32;
    serves_after(&mut stream, &[hello(&[]), cancelled_calls((1..2 * count).step_by(2))].concat(), 2 * count + 1, &headers(PUT)).await;
    server.until(|server| server.limits.streams() == 0).await;
}

/// A client that reads no responses cannot make the server keep cancelled calls without limit.
#[tokio::test]
async fn rapid_reset() {
    let server = TestServer::start().await;
    let mut stream = ask_for_mibs(&server, "mib", 10).await;
    server.until(|server| server.limits.memory.used(Buffer::Responses) >= HELD_BYTES_MAX).await;
    // The write fails if the server closes the connection first.
    let _ = stream.write_all(&cancelled_calls((21..).step_by(2).take(http2::PENDING_RESETS_MAX + 1))).await;
    server.until(|server| server.limits.connections() == 0 && server.limits.streams() == 0).await;
    assert_eq!(server.closed(), [(CloseReason::Flood, 1)]);
    serves(&server).await;
}

/// Each call is refused on the basis of its headers, before its message arrives.
#[tokio::test]
async fn refused_calls_do_not_close_the_connection() {
    let server = TestServer::start_with(ServeOptions { max_concurrent_streams: u32::MAX, keepalive: None }).await;
    let mut stream = TcpStream::connect(server.addr).await.unwrap();
    let ids = || (1..6000).step_by(2);
    let calls: Vec<u8> = ids().flat_map(|id| frame(HEADERS, END_HEADERS, id, &headers("/no/Method"))).collect();
    serves_after(&mut stream, &[hello(&[]), calls].concat(), 6001, &headers(PUT)).await;
    let messages: Vec<u8> = ids().flat_map(|id| frame(DATA, END_STREAM, id, &put("k"))).collect();
    serves_after(&mut stream, &messages, 6003, &headers(PUT)).await;
}

/// The second request refers to the authority in the HPACK table, and the third repeats it as a literal.
#[tokio::test]
async fn any_authority_is_served() {
    let server = TestServer::start().await;
    for (authority, is_huffman) in [("#initially=[127.0.0.1:2379]", true), ("tmp%2Fetcd.sock", false), ("", false), ("a:1", true)] {
        let mut stream = TcpStream::connect(server.addr).await.unwrap();
        stream.write_all(&hello(&[])).await.unwrap();
        let literal = authority::tests::field(authority, is_huffman);
        for (id, field) in [(1, &literal[..]), (3, &[0x80 + 62]), (5, &literal)] {
            serves_after(&mut stream, &[], id, &[field, &headers(PUT)].concat()).await;
        }
    }
}

/// Each stream is reset only after its handler has started. h2 does not limit such resets, but no handler outlives its stream.
#[tokio::test]
async fn slow_reset() {
    let server = TestServer::start().await;
    let client = server.connect().await;
    for count in 1..=200 {
        let (response, mut stream) = client.clone().ready().await.unwrap().send_request(request(PUT).body(()).unwrap(), false).unwrap();
        stream.send_data(put("hang"), true).unwrap();
        server.until(|server| server.limits.streams() == 1).await;
        stream.send_reset(Reason::CANCEL);
        drop(response);
        server.until(|server| server.limits.streams() == 0).await;
        assert_eq!(server.state.dropped.load(Relaxed), count);
    }
    serves(&server).await;
}

#[tokio::test]
async fn too_many_streams() {
    let server = TestServer::start_with(ServeOptions { max_concurrent_streams: 10, keepalive: None }).await;
    let mut stream = TcpStream::connect(server.addr).await.unwrap();
    let mut bytes = hello(&[]);
    for id in (1..41).step_by(2) {
        bytes.extend(frame(HEADERS, END_HEADERS, id, &headers(PUT)));
        bytes.extend(frame(DATA, END_STREAM, id, &put("hang")));
    }
    stream.write_all(&bytes).await.unwrap();
    let mut received = Vec::new();
    while frames(&received).iter().filter(|(kind, _)| *kind == RST_STREAM).count() < 10 {
        assert!(stream.read_buf(&mut received).await.unwrap() > 0);
    }
    // The refusals come first; data on the closed streams causes further resets.
    let resets: Vec<_> = frames(&received).into_iter().filter(|(kind, _)| *kind == RST_STREAM).collect();
    assert!(resets[..10].iter().all(|(_, reason)| reason[..] == [0, 0, 0, 7]), "REFUSED_STREAM");
    assert_eq!(server.limits.streams(), 10);
    drop(stream);
    server.until(|server| server.limits.streams() == 0).await;
    assert_eq!(server.state.dropped.load(Relaxed), 10);
}

#[tokio::test]
async fn continuation_flood() {
    let server = TestServer::start().await;
    let mut bytes = hello(&[]);
    bytes.extend(frame(HEADERS, 0, 1, &headers(PUT)));
    let more = [&[0x00, 1, b'x', 126][..], &[b'y'; 126]].concat().repeat(100);
    for _ in 0..2000 {
        bytes.extend(frame(CONTINUATION, 0, 1, &more));
    }
    let received = send_raw(&server, &bytes).await;
    assert!(frames(&received).len() < 10);
    server.until(|server| server.limits.connections() == 0).await;
    serves(&server).await;
}

#[tokio::test]
async fn large_headers() {
    let server = TestServer::start().await;
    let client = server.connect().await;
    for size in [20 << 10, 40 << 10, 8 << 20] {
        let answer = post(&client, request(PUT).header("token", "x".repeat(size)), vec![put("k")]).await.unwrap();
        assert_eq!(answer.status(), (0, ""), "{size}");
    }
    server.until(|server| server.limits.memory.used(Part::Headers) == 0).await;
    let answer = post(&client, request(PUT).header("token", "x".repeat(16 << 20)), vec![put("k")]).await.unwrap();
    assert_eq!(answer.code, 431);
    serves(&server).await;
}

/// Large headers are counted while their request is queued or being served.
#[tokio::test]
async fn large_headers_are_counted_until_the_call_finishes() {
    let server = TestServer::start().await;
    let client = server.connect().await;
    let hang = |size: usize| {
        let client = client.clone();
        let request = request(PUT).header("token", "x".repeat(size));
        async move { post(&client, request, vec![put("hang")]).await }
    };
    let one = tokio::spawn(hang(1 << 20));
    server.until(|server| server.limits.streams() == 1).await;
    let held = server.limits.memory.used(Part::Headers);
    assert!((1 << 20..(1 << 20) + 1000).contains(&held), "{held} bytes are counted");
    one.abort();
    server.until(|server| server.limits.memory.used(Part::Headers) == 0).await;
}

/// A client sends requests and reads nothing. The responses produced for it are bounded, and are eventually abandoned, because
/// they pin the history.
#[tokio::test]
async fn ranges_of_a_client_that_never_reads_are_abandoned() {
    let server = TestServer::start().await;
    let mut stream = TcpStream::connect(server.addr).await.unwrap();
    let most = (1 << 31) - 1;
    stream.write_all(&hello(&[(4, most)])).await.unwrap();
    stream.write_all(&frame(WINDOW_UPDATE, 0, 0, &(most - 65_535).to_be_bytes())).await.unwrap();
    for id in (1..201).step_by(2) {
        let request = [frame(HEADERS, END_HEADERS, id, &headers(RANGE)), frame(DATA, END_STREAM, id, &range(1 << 20))].concat();
        stream.write_all(&request).await.unwrap();
    }
    server.until(|server| server.state.chunks.load(Relaxed) > 0).await;
    server.until_later(|server| server.limits.streams() == 0).await;
    assert!(matches!(server.closed()[..], [(CloseReason::StalledRead, _)]));
    let made = server.state.chunks.load(Relaxed);
    assert!(made < 64 << 10, "{made} KiB of 100 GiB were produced");
    drop(stream);
}

/// A client reads, but opens no window. Only the response that pins the history is abandoned.
#[tokio::test]
async fn only_a_streamed_response_without_window_is_abandoned() {
    let server = TestServer::start().await;
    let mut stream = TcpStream::connect(server.addr).await.unwrap();
    stream.write_all(&hello(&[(4, 0)])).await.unwrap();
    let request =
        |id, path, message: &[u8]| [frame(HEADERS, END_HEADERS, id, &headers(path)), frame(DATA, END_STREAM, id, message)].concat();
    stream.write_all(&request(1, RANGE, &range(1000))).await.unwrap();
    stream.write_all(&request(3, PUT, &put("k"))).await.unwrap();
    server.until(|server| server.limits.streams() == 2).await;
    tokio::time::pause();
    tokio::time::sleep(3 * STREAM_STALL).await;
    assert_eq!(server.closed(), [(CloseReason::StalledRead, 1)]);
    assert_eq!(server.limits.streams(), 1);

    stream.write_all(&frame(WINDOW_UPDATE, 0, 3, &1000u32.to_be_bytes())).await.unwrap();
    while next_frame(&mut stream).await.0 != RST_STREAM {}
    while next_frame(&mut stream).await.0 != DATA {}
    assert!(server.state.chunks.load(Relaxed) <= 1);
}

/// Sends requests for responses of 1 MiB each, over a connection with a zero window.
async fn ask_for_mibs(server: &TestServer, key: &'static str, count: u32) -> TcpStream {
    let mut stream = TcpStream::connect(server.addr).await.unwrap();
    let mut bytes = hello(&[(4, 0)]);
    for id in (1..2 * count).step_by(2) {
        bytes.extend(frame(HEADERS, END_HEADERS, id, &headers(PUT)));
        bytes.extend(frame(DATA, END_STREAM, id, &put(key)));
    }
    stream.write_all(&bytes).await.unwrap();
    stream
}

/// All requests arrive in one packet. Whether the handlers complete at once or later, the held responses stay within the limit.
#[tokio::test]
async fn held_responses_are_bounded() {
    for key in ["mib", "mib later"] {
        let server = TestServer::start().await;
        let mut stream = ask_for_mibs(&server, key, 100).await;
        server.until(|server| server.limits.memory.used(Buffer::Responses) >= HELD_BYTES_MAX).await;
        // Allow time for any further responses to be produced.
        tokio::time::sleep(Duration::from_millis(100)).await;
        let held = server.limits.memory.used(Buffer::Responses);
        assert!(held <= HELD_BYTES_MAX + (1 << 20), "{key}: {held} bytes are held");
        // Once the window opens, every request is answered.
        let most = (1u32 << 31) - 1;
        stream.write_all(&frame(4, 0, 0, &[&[0, 4][..], &most.to_be_bytes()].concat())).await.unwrap();
        stream.write_all(&frame(WINDOW_UPDATE, 0, 0, &(most - 65_535).to_be_bytes())).await.unwrap();
        let mut received = 0;
        let mut buf = vec![0; 1 << 20];
        while received < 100 << 20 {
            let read = stream.read(&mut buf).await.unwrap();
            assert!(read > 0);
            received += read;
        }
        while stream.try_read(&mut buf).is_ok() || server.limits.memory.used(Buffer::Responses) > 0 {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        server.until(|server| server.limits.streams() == 0).await;
    }
}

/// Like `held_responses_are_bounded`, with streamed responses and a window that fits only their prefixes.
#[tokio::test]
async fn held_streamed_responses_are_bounded() {
    let server = TestServer::start().await;
    let mut stream = TcpStream::connect(server.addr).await.unwrap();
    let mut bytes = hello(&[(4, 5)]);
    let range = message(&RangeRequest { key: "mib".into(), limit: 10, ..Default::default() });
    for id in (1..200).step_by(2) {
        bytes.extend(frame(HEADERS, END_HEADERS, id, &headers(RANGE)));
        bytes.extend(frame(DATA, END_STREAM, id, &range));
    }
    stream.write_all(&bytes).await.unwrap();
    server.until(|server| server.limits.memory.used(Buffer::Responses) >= HELD_BYTES_MAX).await;
    tokio::time::sleep(Duration::from_millis(100)).await;
    let held = server.limits.memory.used(Buffer::Responses);
    assert!(held <= HELD_BYTES_MAX + (2 << 20), "{held} bytes are held");
    drop(stream);
    server.until(|server| server.limits.memory.used(Buffer::Responses) == 0).await;
}

/// Connections are served on every thread, and no thread outlives the listener.
#[tokio::test]
async fn several_threads_serve() {
    let state = Arc::new(State::default());
    let metrics = crate::telemetry::metrics::Metrics::new("3.7.4", "3.7");
    let limits = limits();
    let listener = Listener::tcp(([127, 0, 0, 1], 0).into(), false).await.unwrap();
    let addr = listener.local_addr().unwrap();
    let threads = Arc::new(ConnectionThreads::start("test", 3).unwrap());
    let serving = Serving::start_on(threads.clone(), listener, limits.clone(), app(&state, &metrics));
    let server = TestServer { addr, state, metrics, limits, serving };
    let mut clients = Vec::new();
    for _ in 0..6 {
        clients.push(server.connect().await);
    }
    for _ in 0..3 {
        let answers = futures_util::future::join_all(clients.iter().map(|client| post(client, request(PUT), vec![put("k")]))).await;
        assert!(answers.into_iter().all(|answer| answer.unwrap().status() == (0, "")));
    }
    assert_eq!(server.limits.connections(), 6);
    drop(clients);
    assert!(!server.serving.stop(Duration::from_secs(10)).await);
    drop(server);
    assert_eq!(Arc::strong_count(&threads), 1);
}

#[tokio::test]
async fn held_responses_are_bounded_across_connections() {
    let server = TestServer::start_adjusted(|limits| limits.memory = ClientMemory::with_buffers(2 << 20)).await;
    let mut peers = Vec::new();
    for key in ["mib", "mib later", "mib", "mib later"] {
        peers.push(ask_for_mibs(&server, key, 10).await);
    }
    server.until(|server| server.limits.memory.used(Buffer::Responses) >= 4 << 20).await;
    // Allow time for any further responses to be produced.
    tokio::time::sleep(Duration::from_millis(100)).await;
    let held = server.limits.memory.used(Buffer::Responses);
    assert!((4 << 20..7 << 20).contains(&held), "expected one response per connection, plus at most two more: {held} bytes");
    // A client that reads still gets all its responses.
    let client = server.connect().await;
    for answer in futures_util::future::join_all((0..10).map(|_| post(&client, request(PUT), vec![put("mib later")]))).await {
        assert_eq!(answer.unwrap().status(), (0, ""));
    }
    drop(peers);
    server.until(|server| server.limits.memory.used(Buffer::Responses) == 0).await;
}

/// With a zero window, a finite stream is abandoned, but a stream that may idle is not.
#[tokio::test]
async fn only_finite_streams_time_out_without_window() {
    let server = TestServer::start().await;
    let mut stream = TcpStream::connect(server.addr).await.unwrap();
    stream.write_all(&hello(&[(4, 0)])).await.unwrap();
    for (id, path) in [(1, "/endless/Steady"), (3, "/endless/Any")] {
        let request = [frame(HEADERS, END_HEADERS, id, &headers(path)), frame(DATA, END_STREAM, id, &put("k"))].concat();
        stream.write_all(&request).await.unwrap();
    }
    server.until(|server| server.limits.streams() == 2).await;
    tokio::time::pause();
    let began = Instant::now();
    let mut received = Vec::new();
    while server.limits.streams() == 2 && began.elapsed() < 2 * STREAM_STALL {
        let read = tokio::time::timeout(Duration::from_secs(1), stream.read_buf(&mut received)).await;
        assert!(read.is_err() || read.unwrap().unwrap() > 0);
    }
    assert!(began.elapsed() >= STREAM_STALL - Duration::from_secs(1));
    assert_eq!((server.limits.streams(), server.state.dropped.load(Relaxed)), (1, 1));
    tokio::time::sleep(2 * STREAM_STALL).await;
    assert_eq!((server.limits.connections(), server.limits.streams()), (1, 1));
}

/// The client sends pings endlessly and never reads the replies. The server stops reading, so that no replies pile up.
#[tokio::test]
async fn ping_flood() {
    let server = TestServer::start().await;
    let port = server.unix_port(app(&server.state, &server.metrics)).await;
    let mut stream = port.connect().await;
    stream.write_all(&hello(&[])).await.unwrap();
    pause_clock();
    let pings = frame(PING, 0, 0, &[0; 8]).repeat(1000);
    let mut sent = 0;
    while let Ok(written) = tokio::time::timeout(Duration::from_secs(10), stream.write_all(&pings)).await {
        written.unwrap();
        sent += pings.len();
        assert!(sent < 4 * MIB);
    }
    serves(&server).await;

    drop(stream);
    server.until(|server| server.limits.connections() == 0).await;
}

/// A connection is closed if nothing follows its first bytes.
#[tokio::test]
async fn silent_connection_times_out() {
    let starts: [(&[u8], _); 5] = [
        (b"", CloseReason::NoRequest),
        (b"PRI * HT", CloseReason::NoRequest),
        (PREFACE, CloseReason::NoRequest),
        (b"GET /health HTTP/1.1\r\nHost", CloseReason::Idle),
        (b"GET /health HTTP/1.1\r\nHost: x\r\n\r\n", CloseReason::Idle),
    ];
    let unfinished_body = b"POST /x HTTP/1.1\r\nHost: x\r\nContent-Length: 5\r\n\r\n";
    pause_clock();
    for (start, reason) in starts.map(|(start, reason)| (start, Some(reason))).into_iter().chain([(&unfinished_body[..], None)]) {
        let server = TestServer::start().await;
        let mut stream = TcpStream::connect(server.addr).await.unwrap();
        stream.write_all(start).await.unwrap();
        // The last two cases get a response before they are closed.
        let _ = stream.read_to_end(&mut Vec::new()).await;
        server.until(|server| server.limits.connections() == 0).await;
        assert_eq!(server.closed(), Vec::from_iter(reason.map(|reason| (reason, 1))), "{start:?}");
    }
}

/// Opens streams and sends nothing on them.
#[tokio::test]
async fn request_without_message_times_out() {
    let server = TestServer::start().await;
    let client = server.connect().await;
    let (response, _stream) = client.clone().send_request(request(PUT).body(()).unwrap(), false).unwrap();
    server.until(|server| server.limits.streams() == 1).await;
    tokio::time::pause();
    assert_eq!(response.await.unwrap().headers()["grpc-status"], "4");
    server.until(|server| server.limits.streams() == 0).await;
}

#[tokio::test]
async fn too_many_connections() {
    let server = TestServer::start_adjusted(|limits| limits.slots = ConnectionSlots::for_clients(2, 0)).await;
    let one = server.connect().await;
    let _two = server.connect().await;
    assert!(
        TcpStream::connect(server.addr).await.unwrap().read(&mut [0]).await.is_ok_and(|read| read == 0),
        "the excess connection must be closed at once"
    );
    assert_eq!(server.closed(), [(CloseReason::TooManyConnections, 1)]);
    assert_eq!(post(&one, request(PUT), vec![put("k")]).await.unwrap().status(), (0, ""));
    drop(one);
    server.until(|server| server.limits.connections() == 1).await;
    serves(&server).await;
}

#[tokio::test]
async fn stop_drains_requests() {
    let server = TestServer::start().await;
    let client = server.connect().await;
    let idle = TcpStream::connect(server.addr).await.unwrap();
    let (later, _stream) = {
        let (response, mut stream) = client.clone().send_request(request(PUT).body(()).unwrap(), false).unwrap();
        stream.send_data(put("later"), true).unwrap();
        (response, stream)
    };
    server.until(|server| server.limits.streams() == 1).await;
    let (answer, _) = tokio::join!(later, server.serving.stop(Duration::from_secs(3600)));
    assert_eq!(answer.unwrap().status(), 200);
    assert_eq!(server.limits.connections(), 0);
    assert!(TcpStream::connect(server.addr).await.is_err(), "the port is closed");
    drop(idle);
}

async fn next_frame(stream: &mut (impl AsyncReadExt + Unpin)) -> (u8, Vec<u8>) {
    let (head, payload) = read_frame(stream).await;
    (head[3], payload)
}

/// gRPC's C library may answer the ping of a stopping server first, and then open a stream that it had queued.
#[tokio::test]
async fn stream_opened_after_goaway_does_not_fail_calls_in_flight() {
    const GOAWAY: u8 = 7;
    let server = TestServer::start().await;
    let mut stream = TcpStream::connect(server.addr).await.unwrap();
    stream.write_all(&[hello(&[]), frame(HEADERS, END_HEADERS, 1, &headers(PUT))].concat()).await.unwrap();
    server.until(|server| server.limits.streams() == 1).await;
    let client = async move {
        while next_frame(&mut stream).await.0 != GOAWAY {}
        let (kind, ping) = next_frame(&mut stream).await;
        assert_eq!(kind, PING);
        let late = [frame(PING, 1, 0, &ping), frame(HEADERS, END_HEADERS, 3, &headers(PUT)), frame(WINDOW_UPDATE, 0, 3, &[0, 0, 0, 5])];
        stream.write_all(&late.concat()).await.unwrap();
        assert_eq!(next_frame(&mut stream).await, (GOAWAY, vec![0, 0, 0, 1, 0, 0, 0, 0]), "stream 1 is the last, and there is no error");
        stream.write_all(&frame(DATA, END_STREAM, 1, &put("k"))).await.unwrap();
        let mut received = Vec::new();
        stream.read_to_end(&mut received).await.unwrap();
        assert_eq!(frames(&received).iter().map(|(kind, _)| *kind).take(3).collect::<Vec<_>>(), [HEADERS, DATA, HEADERS]);
        stream
    };
    // The server waits for the client to close the connection, but not for long.
    let began = Instant::now();
    let (_still_open, _) = tokio::join!(client, server.serving.stop(Duration::from_secs(3600)));
    assert!(began.elapsed() >= socket::CLOSE_TIMEOUT);
}

#[tokio::test]
async fn stop_aborts_requests_after_drain_timeout() {
    let server = TestServer::start().await;
    let client = server.connect().await;
    let (hangs, mut stream) = client.clone().send_request(request(PUT).body(()).unwrap(), false).unwrap();
    stream.send_data(put("hang"), true).unwrap();
    server.until(|server| server.limits.streams() == 1).await;
    server.serving.stop(Duration::from_millis(20)).await;
    assert!(hangs.await.is_err());
    assert_eq!((server.limits.connections(), server.limits.streams(), server.state.dropped.load(Relaxed)), (0, 0, 1));
}

#[tokio::test]
async fn dropped_server_releases_everything() {
    let TestServer { limits, serving, state, addr, metrics } = TestServer::start().await;
    let stream = TcpStream::connect(addr).await.unwrap();
    let (mut client, connection): (h2::client::SendRequest<Bytes>, _) = h2::client::handshake(stream).await.unwrap();
    let connection = tokio::spawn(connection);
    let (_response, mut stream) = client.send_request(request(PUT).body(()).unwrap(), false).unwrap();
    stream.send_data(put("hang"), true).unwrap();
    let server = TestServer { limits, serving, state, addr, metrics };
    server.until(|server| server.limits.streams() == 1).await;
    let TestServer { limits, serving, state, .. } = server;
    drop(serving);
    // The connection closes, with or without an error.
    let _ = connection.await.unwrap();
    while Arc::strong_count(&state) > 1 || limits.connections() > 0 {
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
}

#[tokio::test]
async fn unix_sockets() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("socket");
    let state = Arc::new(State::default());
    let metrics = crate::telemetry::metrics::Metrics::new("3.7.4", "3.7");
    let limits = limits();
    // A stale socket is replaced; a socket in use or another kind of file is not.
    drop(std::os::unix::net::UnixListener::bind(&path).unwrap());
    let listener = Listener::unix(&path).await.unwrap();
    assert!(Listener::unix(&path).await.is_err());
    assert!(Listener::unix(dir.path()).await.is_err());
    let serving = Serving::start(listener, limits.clone(), app(&state, &metrics));
    let (client, connection) = h2::client::handshake(UnixStream::connect(&path).await.unwrap()).await.unwrap();
    let connection = tokio::spawn(connection);
    assert_eq!(post(&client, request(PUT), vec![put("k")]).await.unwrap().status(), (0, ""));
    serving.stop(Duration::from_secs(3600)).await;
    drop(client);
    connection.await.unwrap().unwrap();
    assert!(!path.exists());
}

#[tokio::test]
async fn plain_http_on_the_same_port() {
    let server = TestServer::start().await;
    let received =
        send_raw(&server, b"GET /health HTTP/1.1\r\nHost: x\r\n\r\nGET /livez HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n").await;
    let text = String::from_utf8(received).unwrap();
    assert!(text.starts_with("HTTP/1.1 200 OK\r\n") && text.contains("{\"health\":\"true\",\"reason\":\"\"}HTTP/1.1 200 OK\r\n"), "{text}");
    assert!(text.ends_with("\r\n\r\nok\n"), "{text}");
    let received = send_raw(&server, b"nonsense\r\n\r\n").await;
    assert!(received.starts_with(b"HTTP/1.1 400 "));

    let client = server.connect().await;
    let get = |path: &str| http::Request::get(format!("http://x{path}"));
    let answer = post(&client, get("/livez?verbose"), vec![Bytes::new()]).await.unwrap();
    assert_eq!((answer.code, &answer.body[..]), (200, &b"[+]serializable_read ok\nok\n"[..]));
    let answer = post(&client, get("/metrics"), vec![Bytes::new()]).await.unwrap();
    assert!(answer.body.ends_with(b"\n"));
    assert!(answer.body.len() > 20_000);
    let answer = post(&client, get("/nothing"), vec![Bytes::new()]).await.unwrap();
    assert_eq!((answer.code, &answer.body[..]), (404, &b"404 page not found\n"[..]));
}
