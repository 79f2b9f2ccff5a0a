//! The fuzz target of a connection: HTTP/2 frames, and the gRPC messages in them.

use std::sync::{Arc, LazyLock};
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::super::grpc::Router;
use super::super::limits::{Limits, ServeOptions};
use super::pipe_server;
use crate::budget::memory::{Buffer, Part, Queued, Standing};
use crate::error::Error;
use crate::net::http2::PREFACE;
use crate::proto::etcdserverpb::TxnRequest;
use crate::telemetry::metrics::Metrics;

/// The HPACK-encoded headers of a call to `/a/b` that may be compressed.
const CALL: &[u8] = b"\x83\x86\x04\x04/a/b\x0f\x10\x10application/grpc\x00\x0dgrpc-encoding\x04gzip";

static ROUTER: LazyLock<Arc<Router>> = LazyLock::new(|| {
    let router = Router::new(1 << 16, Duration::MAX, Metrics::new("", ""));
    Arc::new(router.unary("a", "b", &(), |(), _, request: TxnRequest| async { Ok::<_, Error>(request) }))
});

/// Checks that, whatever a client sends, the connection task exits and releases everything once the client closes.
///
/// The input is a sequence of frames with short headers: kind, flags, stream and length, one byte each. Kinds of 128 and above start a
/// call.
pub fn grpc_frames(mut input: &[u8]) {
    // Begin with the preface and an empty SETTINGS frame.
    let mut frames = vec![[PREFACE, &b"\0\0\0\x04\0\0\0\0\0"[..]].concat()];
    while let [kind, flags, stream, len, rest @ ..] = input {
        let (body, rest) = rest.split_at(usize::from(*len).min(rest.len()));
        let (kind, body) = if *kind < 128 { (kind % 10, body.to_vec()) } else { (1, [CALL, body].concat()) };
        frames.push([&(body.len() as u32).to_be_bytes()[1..], &[kind, *flags, 0, 0, 0, stream % 8], &body].concat());
        input = rest;
    }
    let limits = Limits::new(ServeOptions { max_concurrent_streams: 3, keepalive: None }, Arc::default());
    let (mut client, server) = tokio::io::duplex(1 << 20);
    let send = async move {
        for frame in frames {
            let _ = client.write_all(&frame).await;
            tokio::task::yield_now().await;
        }
        let _ = client.shutdown().await;
        let _ = client.read_to_end(&mut Vec::new()).await;
    };
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().expect("failed to build the runtime");
    runtime.block_on(async { tokio::join!(send, pipe_server(ROUTER.clone()).serve_host(server, limits.clone())) });
    drop(runtime);
    let bytes = [
        limits.memory.used(Standing::Requests) + limits.memory.used(Queued::Uploads),
        limits.memory.used(Buffer::Responses),
        limits.memory.used(Part::Headers),
    ];
    assert_eq!((limits.connections(), limits.streams(), bytes), (0, 0, [0; 3]));
}
