//! Watchers that read an HTTP/2 connection slowly, or stop for a while as under a debugger. They must keep their connections, and get every
//! event that has not been compacted.

use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use bytes::{Buf, BufMut, BytesMut};
use prost::Message;
use quorate::client::prefix_end;
use quorate::proto::etcdserverpb::watch_request::RequestUnion;
use quorate::proto::etcdserverpb::{WatchCreateRequest, WatchRequest, WatchResponse};
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream};
use tokio::time::sleep;

use super::clients::PREFIX;
use super::{POLL_INTERVAL, Run};

/// The member that the watchers connect to first.
pub const FAVOURITE: usize = 0;

/// The bytes that a link carries at a time.
const CHUNK_BYTES: usize = 4096;

/// The size of the prefix of a gRPC message: a flag and the length.
const MESSAGE_PREFIX_BYTES: usize = 5;

/// Reads at a steady rate, which is lower than that of the writers.
pub async fn slow(run: Rc<Run>) {
    let delay = Duration::from_millis(run.pick(&[150, 1000]));
    keep_watching(&run, async || sleep(delay).await).await;
}

/// Reads at full speed between long pauses.
pub async fn pausing(run: Rc<Run>) {
    let pause = async || {
        if run.one_in(50) {
            run.count("pauses of a watcher");
            run.pause(20_000..30_000).await;
        }
    };
    keep_watching(&run, pause).await;
}

/// Watches one member after another. `delay` precedes each chunk that the client receives.
async fn keep_watching(run: &Run, delay: impl AsyncFn()) {
    let mut member = FAVOURITE;
    loop {
        let starts = run.cluster.starts(member);
        if let Some(server) = run.cluster.connect(member) {
            let (client, link) = tokio::io::duplex(CHUNK_BYTES);
            let end = tokio::select! {
                biased;
                () = relay(server, link, &delay) => "the connection was closed".into(),
                Err(error) = watch(run, client) => error.to_string(),
            };
            if run.cluster.starts(member) == starts && run.restarting.get() != Some(member) {
                run.blame(format!("a watch at the running member {member} has ended: {end}"));
            }
        }

        sleep(POLL_INTERVAL).await;
        member = run.any_member();
    }
}

/// Copies bytes in both directions, until either side closes its end.
async fn relay(server: DuplexStream, client: DuplexStream, delay: impl AsyncFn()) {
    let (mut from_server, mut to_server) = tokio::io::split(server);
    let (mut from_client, mut to_client) = tokio::io::split(client);
    let responses = async {
        let mut chunk = [0; CHUNK_BYTES];
        while let Ok(length @ 1..) = from_server.read(&mut chunk).await {
            delay().await;
            if to_client.write_all(&chunk[..length]).await.is_err() {
                return;
            }
        }
    };
    tokio::select! {
        biased;
        () = responses => {}
        _ = tokio::io::copy(&mut from_client, &mut to_server) => {}
    }
}

/// Checks the events of all keys, and creates the watch anew after a compaction. Returns only when the stream has failed or ended.
async fn watch(run: &Run, link: DuplexStream) -> Result<(), Box<dyn std::error::Error>> {
    // With a small window the server waits for the client's updates, and with a large one for the socket.
    let window = run.pick(&[65_535, 16 << 20]);
    let mut builder = h2::client::Builder::new();
    let (calls, connection) = builder.initial_window_size(window).initial_connection_window_size(window).handshake(link).await?;

    let stream = pin!(async {
        let call = http::Request::post("http://member/etcdserverpb.Watch/Watch").header("content-type", "application/grpc").body(())?;
        let (response, mut requests) = calls.ready().await?.send_request(call, false)?;
        let mut next = recent_revision(run);
        requests.send_data(create_request(next), false)?;
        let mut body = response.await?.into_body();

        let mut received = BytesMut::new();
        while let Some(data) = body.data().await.transpose()? {
            body.flow_control().release_capacity(data.len())?;
            received.extend_from_slice(&data);

            while let Some(response) = take_response(&mut received) {
                for event in &response.events {
                    let revision = event.kv.as_ref().expect("a pair").decode()?.mod_revision;
                    if revision != next {
                        run.blame(format!("a watcher got revision {revision} instead of {next}"));
                    }
                    next = revision + 1;
                }
                if response.canceled {
                    if response.compact_revision <= next {
                        run.blame(format!("a watch was canceled before revision {next}: {response:?}"));
                    }
                    run.count("watches resumed after a compaction");
                    next = recent_revision(run);
                    requests.send_data(create_request(next), false)?;
                }
            }
        }
        Err(format!("the stream was closed with {:?}", body.trailers().await?).into())
    });
    tokio::select! {
        biased;
        ended = stream => ended,
        closed = connection => Err(format!("the connection was closed with {closed:?}").into()),
    }
}

/// A revision with an event, which may have been compacted.
fn recent_revision(run: &Run) -> i64 {
    (run.revision.get() - run.number(0..30) as i64).max(2)
}

/// The gRPC message that creates a watch of all keys.
fn create_request(start_revision: i64) -> bytes::Bytes {
    let range_end = prefix_end(PREFIX.as_bytes());
    let create = WatchCreateRequest { key: PREFIX.into(), range_end, start_revision, prev_kv: true, ..WatchCreateRequest::default() };
    let message = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) }.encode_to_vec();

    let mut bytes = BytesMut::new();
    bytes.put_u8(0);
    bytes.put_u32(message.len() as u32);
    bytes.put_slice(&message);
    bytes.freeze()
}

/// Takes the first gRPC message, if it is complete.
fn take_response(received: &mut BytesMut) -> Option<WatchResponse> {
    let length = received.get(1..MESSAGE_PREFIX_BYTES)?.get_u32() as usize;
    let response = WatchResponse::decode(received.get(MESSAGE_PREFIX_BYTES..MESSAGE_PREFIX_BYTES + length)?).expect("a response");
    received.advance(MESSAGE_PREFIX_BYTES + length);
    Some(response)
}
