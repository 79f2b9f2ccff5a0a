//! Simulated streams. They carry the real transport's bytes in order, in chunks that are each delayed separately.
//!
//! A killed member closes its connections. A member that loses power stays silent until it restarts, and then resets its connections.

use std::io;
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::{BufMut, Bytes};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, DuplexStream};
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

use super::{Cluster, Path, observe_call};
use crate::net::channel::ByteStream;
use crate::net::peer::Method;
use crate::net::peer::frame::{Decoder, kind};
use crate::util::checksum::crc32c;

/// The size of a socket's buffer.
const SOCKET_BYTES: usize = 64 << 10;

/// The maximum number of chunks in flight in one direction. Beyond it the sender waits, as with a full TCP window.
const CHUNKS_MAX: usize = 1024;

/// A chunk of a stream breaks its connection this many times less often than a unary call, because a broken stream fails all its calls.
const BREAK_SHARE: u32 = 8;

/// Connects to the member at `url`. Returns `None` if either member does not support streams.
pub(super) async fn connect(cluster: Weak<Cluster>, from: usize, url: String) -> io::Result<Option<Box<dyn ByteStream>>> {
    let cluster = cluster.upgrade().ok_or(io::ErrorKind::NotConnected)?;
    let dialer_terminated = cluster.termination_token(from).ok_or(io::ErrorKind::NotConnected)?;
    let (path, start) = super::connect(&cluster, from, &url).await?;
    if !cluster.is_running(path.to) && cluster.is_listening(path.to) {
        // A node without a member does not upgrade connections.
        return Ok(None);
    }
    if cluster.starts(path.to) != start {
        return Err(io::ErrorKind::ConnectionReset.into());
    }
    let (ready, process, terminated) = cluster.ready_member(path.to).ok_or(io::ErrorKind::ConnectionReset)?;
    if cluster.net.host(from).is_unary_only || cluster.net.host(path.to).is_unary_only {
        return Ok(None);
    }
    cluster.note(&format!("{from}->{} stream", path.to));
    // Each member gets one end of a pipe. The network keeps the other ends, `near` and `far`, and carries the bytes between them.
    let (dialer, near) = tokio::io::duplex(SOCKET_BYTES);
    let (listener, far) = tokio::io::duplex(SOCKET_BYTES);
    tokio::spawn(process.enter(async move { ready.member.transport().accept(Box::new(listener), None).await }));
    tokio::spawn(carry(cluster, path, (near, dialer_terminated), (far, terminated)));
    Ok(Some(Box::new(dialer)))
}

/// The network's end of a socket, and the token that is cancelled when its process terminates.
type Socket = (DuplexStream, CancellationToken);

/// Carries both directions until the connection has ended.
async fn carry(cluster: Arc<Cluster>, path: Path, (near, near_gone): Socket, (far, far_gone): Socket) {
    let (near_reader, near_writer) = tokio::io::split(near);
    let (far_reader, far_writer) = tokio::io::split(far);
    let forth = forward(&cluster, path, near_reader, &near_gone, far_writer, &far_gone);
    let back = forward(&cluster, path.back(), far_reader, &far_gone, near_writer, &near_gone);
    // A break ends both directions.
    let _ = futures_util::future::try_join(forth, back).await;
}

/// Forwards one direction, including its EOF. Fails if the connection breaks.
async fn forward(
    cluster: &Cluster,
    path: Path,
    mut reader: impl AsyncRead + Unpin,
    sender_gone: &CancellationToken,
    mut writer: impl AsyncWrite + Unpin,
    receiver_gone: &CancellationToken,
) -> io::Result<()> {
    let net = &cluster.net;
    let (chunks, mut in_flight) = mpsc::channel(CHUNKS_MAX);
    let send = async move {
        let mut decoder = Decoder::default();
        loop {
            let limit = net.chunk_bytes(path).min(SOCKET_BYTES);
            let mut chunk = Vec::new().limit(limit);
            chunk.get_mut().reserve(limit.min(4096));
            let Some(Ok(1..)) = sender_gone.run_until_cancelled(reader.read_buf(&mut chunk)).await else { break };
            let chunk = Bytes::from(chunk.into_inner());
            cluster.note(&format!("{}->{} {:x}", path.from, path.to, crc32c(&chunk)));
            // Decode a copy of the stream, only to trace and check its calls.
            decoder.buffer().put_slice(&chunk);
            while let Some((header, message)) = decoder.next(usize::MAX)? {
                if header.kind == kind::CALL
                    && let Some(method) = Method::from_tag(header.method)
                {
                    cluster.note(&format!("{}->{} {method:?}", path.from, path.to));
                    observe_call(cluster, path.from, method, &message);
                }
            }
            let _ = chunks.send((net.send(path, chunk.len()).await, chunk)).await;
        }
        // A host without power cannot close its connections, so the EOF waits for its restart.
        while sender_gone.is_cancelled() && cluster.is_powered_off(path.from) {
            tokio::time::sleep(Duration::from_millis(250)).await;
        }
        // An empty chunk marks EOF.
        let _ = chunks.send((net.send(path, 0).await, Bytes::new())).await;
        io::Result::Ok(())
    };
    let deliver = async move {
        while let Some((at, chunk)) = in_flight.recv().await {
            net.arrive(path, at, chunk.len()).await;
            if net.breaks(path, BREAK_SHARE) {
                return Err(io::ErrorKind::ConnectionReset.into());
            }
            // The receiver may have closed its socket.
            receiver_gone.run_until_cancelled(writer.write_all(&chunk)).await;
        }
        writer.shutdown().await
    };
    futures_util::future::try_join(send, deliver).await.map(drop)
}
