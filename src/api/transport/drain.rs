//! Protects the calls in flight while an HTTP/2 connection *drains*, that is, closes gracefully.
//!
//! A stopping server sends GOAWAY and a ping. After the pong, h2 sends the final GOAWAY and ignores new streams. But a client may answer
//! the ping before it sends requests that it has already queued, so new streams can still arrive. h2 treats a WINDOW_UPDATE for an ignored
//! stream as a protocol error, and closes the connection with all its unanswered calls. [`DrainFilter`] hides such WINDOW_UPDATE frames
//! from h2.
//!
//! # Invariants
//! - The output has the length of the input. At most one incomplete frame header, or one incomplete ping, is held back.

use bytes::BytesMut;
use tokio::io::ReadBuf;

use crate::net::http2::{ACK, FRAME_HEAD, HEADERS, PING, payload_len, stream_id};

const WINDOW_UPDATE: u8 = 8;

/// The payload by which h2 tells its shutdown ping from keepalive pings. A test of the transport fails if it changes.
const SHUTDOWN_PAYLOAD: [u8; 8] = [0x0b, 0x7b, 0xa2, 0xf0, 0x8b, 0x9b, 0xfe, 0x54];

/// A frame type from the range for experiments, which h2 skips.
const IGNORED: u8 = 0xff;

/// Rewrites the bytes that a client sends after the first GOAWAY.
pub(super) struct DrainFilter {
    /// Bytes that were received but not yet passed on.
    input: BytesMut,
    /// The number of bytes to pass on before the next frame begins.
    left: usize,
    /// The last stream that was opened before the pong.
    last_stream: u32,
    /// Whether the client has answered the shutdown ping.
    has_pong: bool,
}

impl DrainFilter {
    /// `left` is the number of bytes until the next frame begins, and `last_stream` the connection's newest stream.
    pub fn new(left: usize, last_stream: u32) -> Self {
        DrainFilter { input: BytesMut::new(), left, last_stream, has_pong: false }
    }

    pub fn push(&mut self, bytes: &[u8]) {
        self.input.extend_from_slice(bytes);
    }

    /// Moves as many filtered bytes as possible to `out`.
    pub fn pop(&mut self, out: &mut ReadBuf<'_>) {
        loop {
            if self.left == 0 {
                self.begin_frame();
            }
            let len = self.left.min(self.input.len()).min(out.remaining());
            if len == 0 {
                return;
            }
            out.put_slice(&self.input.split_to(len));
            self.left -= len;
        }
    }

    /// Inspects the next frame's header, and sets `left` to the frame's size. Leaves `left` at 0 if more bytes are needed first.
    fn begin_frame(&mut self) {
        let Some((head, payload)) = self.input.split_first_chunk_mut::<FRAME_HEAD>() else { return };
        let stream = stream_id(head);
        let len = payload_len(head);
        let [_, _, _, kind, flags, ..] = head;
        match *kind {
            HEADERS if !self.has_pong => self.last_stream = self.last_stream.max(stream),
            // Wait for the payload, which identifies the pong.
            PING if payload.len() < SHUTDOWN_PAYLOAD.len() => return,
            PING => self.has_pong |= *flags & ACK != 0 && payload.starts_with(&SHUTDOWN_PAYLOAD),
            // h2 has ignored this stream. Hide the frame by changing its type.
            WINDOW_UPDATE if self.has_pong && stream > self.last_stream => *kind = IGNORED,
            _ => {}
        }
        self.left = FRAME_HEAD + len;
    }
}

#[cfg(test)]
mod tests {
    use super::super::super::testing::raw::{DATA, END_HEADERS, frame};
    use super::*;

    #[test]
    fn only_window_updates_of_late_streams_are_hidden() {
        let increment = [0, 0, 0, 5];
        let connection = |late_kind: u8| {
            [
                b"end".to_vec(),
                frame(PING, 0, 0, &SHUTDOWN_PAYLOAD),
                frame(PING, ACK, 0, &[0; 8]),
                frame(HEADERS, END_HEADERS, 3, b"early"),
                frame(PING, ACK, 0, &SHUTDOWN_PAYLOAD),
                frame(HEADERS, END_HEADERS, 5, b"late"),
                frame(late_kind, 0, 5, &increment),
                frame(DATA, 0, 3, &frame(WINDOW_UPDATE, 0, 5, &increment)),
                [0, 1, 3].map(|stream| frame(WINDOW_UPDATE, 0, stream, &increment)).concat(),
            ]
            .concat()
        };
        for (read_size, buffer_size) in [(1, 100), (7, 1), (1000, 4), (1000, 1000)] {
            let mut filter = DrainFilter::new(3, 1);
            let mut output = Vec::new();
            let mut buffer = vec![0; buffer_size];
            for chunk in connection(WINDOW_UPDATE).chunks(read_size) {
                filter.push(chunk);
                loop {
                    let mut out = ReadBuf::new(&mut buffer);
                    filter.pop(&mut out);
                    if out.filled().is_empty() {
                        break;
                    }
                    output.extend_from_slice(out.filled());
                }
            }
            assert_eq!(output, connection(IGNORED), "reads of {read_size} bytes into a buffer of {buffer_size}");
        }
    }
}
