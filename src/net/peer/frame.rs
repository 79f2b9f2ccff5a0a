//! The frames of a peer stream: a header of 14 bytes, big-endian, and a protobuf message.
//!
//! ```text
//! length of the message u32 | kind u8 | method u8 | call id u32 | timeout in ms u32 | message
//! ```
//!
//! | kind | message | |
//! |---|---|---|
//! | 1 hello | `Hello` | the first frame in each direction |
//! | 2 call | the method's request | the receiver drops the call's handler when the timeout expires |
//! | 3 reply | the method's response | with the id of the call |
//! | 4 failure | `Failure` | with the id of the call |
//! | 5 ping | `Ping` | |
//! | 6 goodbye | `Failure` | the sender makes no further calls. As the first frame, it refuses the stream |
//!
//! The kind numbers must never change. A receiver skips frames of unknown kinds, and fails calls to unknown methods.

use std::io;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use prost::Message;
use tonic::Status;

use crate::proto::stream::Failure;

const HEADER_BYTES: usize = 14;

/// Buffer space reserved for a read. Messages shorter than this are copied out of the buffer. Otherwise a long-lived slice of a message,
/// such as a stored key, would keep the whole buffer alive.
const READ_BYTES: usize = 32 << 10;

pub(crate) mod kind {
    pub const HELLO: u8 = 1;
    pub const CALL: u8 = 2;
    pub const REPLY: u8 = 3;
    pub const FAILURE: u8 = 4;
    pub const PING: u8 = 5;
    pub const GOODBYE: u8 = 6;
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Header {
    pub kind: u8,
    pub method: u8,
    pub id: u32,
    pub timeout_ms: u32,
}

impl Header {
    /// The header of a frame that belongs to no call.
    pub fn of(kind: u8) -> Header {
        Header { kind, ..Header::default() }
    }

    /// Appends a frame with a message.
    pub fn put(self, message: &impl Message, out: &mut BytesMut) {
        self.put_header(message.encoded_len(), out);
        message.encode_raw(out);
    }

    /// Appends a frame with a message that is already encoded.
    pub fn put_encoded(self, message: &[u8], out: &mut BytesMut) {
        self.put_header(message.len(), out);
        out.put_slice(message);
    }

    fn put_header(self, len: usize, out: &mut BytesMut) {
        out.reserve(HEADER_BYTES + len);
        out.put_u32(u32::try_from(len).unwrap_or(u32::MAX));
        out.put_u8(self.kind);
        out.put_u8(self.method);
        out.put_u32(self.id);
        out.put_u32(self.timeout_ms);
    }
}

/// Splits received bytes into frames.
#[derive(Default)]
pub(crate) struct Decoder {
    buffer: BytesMut,
}

impl Decoder {
    /// The buffer to read into.
    pub fn buffer(&mut self) -> &mut BytesMut {
        // While a large frame is arriving, `next` has already reserved space for the rest of the frame.
        if self.buffer.is_empty() || self.buffer.len() == self.buffer.capacity() {
            self.buffer.reserve(READ_BYTES);
        }
        &mut self.buffer
    }

    /// Whether the buffer holds an incomplete frame. Meaningful only after [`next`](Self::next) has returned `None`.
    pub fn is_mid_frame(&self) -> bool {
        !self.buffer.is_empty()
    }

    /// The next whole frame, or `None` if more bytes must be read first.
    ///
    /// # Errors
    /// If the frame's message is longer than `limit`.
    pub fn next(&mut self, limit: usize) -> io::Result<Option<(Header, Bytes)>> {
        let Some(mut head) = self.buffer.get(..HEADER_BYTES) else { return Ok(None) };
        let len = head.get_u32() as usize;
        let header = Header { kind: head.get_u8(), method: head.get_u8(), id: head.get_u32(), timeout_ms: head.get_u32() };
        if len > limit {
            return Err(io::Error::new(io::ErrorKind::InvalidData, format!("a frame of {len} bytes exceeds the limit of {limit}")));
        }
        if let Some(missing @ 1..) = (HEADER_BYTES + len).checked_sub(self.buffer.len()) {
            self.buffer.reserve(missing);
            return Ok(None);
        }
        self.buffer.advance(HEADER_BYTES);
        let message = self.buffer.split_to(len);
        if len < READ_BYTES {
            return Ok(Some((header, Bytes::copy_from_slice(&message))));
        }
        // Switch to a new buffer, so that the large allocation is freed when the message is dropped.
        self.buffer = BytesMut::from(&self.buffer[..]);
        Ok(Some((header, message.freeze())))
    }
}

/// The message of a failure or a goodbye. `unserved` tells the caller that its call had no effect.
pub(super) fn failure(status: &Status, unserved: bool) -> Failure {
    Failure { code: status.code().into(), message: status.message().to_owned(), unserved }
}

pub(super) fn status(failure: Failure) -> Status {
    Status::new(failure.code.into(), failure.message)
}

/// Decodes a message of the stream's own protocol, such as a hello or a ping.
pub(super) fn decode<M: Message + Default>(message: Bytes) -> io::Result<M> {
    M::decode(message).map_err(|err| io::Error::new(io::ErrorKind::InvalidData, err))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn header_bytes_are_frozen() {
        let mut out = BytesMut::new();
        Header { kind: kind::CALL, method: 3, id: 0x0102, timeout_ms: 1000 }.put_encoded(b"ab", &mut out);
        assert_eq!(&out[..], b"\0\0\0\x02\x02\x03\0\0\x01\x02\0\0\x03\xe8ab");
    }

    #[test]
    fn frames_survive_any_chunking() {
        let messages = [vec![], vec![1; 5], vec![2; 3 * READ_BYTES], vec![3; 7], vec![4; READ_BYTES - 1]];
        let mut bytes = BytesMut::new();
        for (id, message) in (0..).zip(&messages) {
            Header { id, ..Header::of(kind::REPLY) }.put_encoded(message, &mut bytes);
        }
        for size in [1, 13, 14, 15, 1000, bytes.len()] {
            let mut decoder = Decoder::default();
            let mut frames = Vec::new();
            for chunk in bytes.chunks(size) {
                decoder.buffer().put_slice(chunk);
                while let Some((header, message)) = decoder.next(usize::MAX).unwrap() {
                    assert_eq!(header.id as usize, frames.len());
                    frames.push(message);
                }
            }
            assert!(frames == messages && !decoder.is_mid_frame(), "chunks of {size}");
        }
    }

    #[test]
    fn oversized_frame_is_refused_by_its_header() {
        let mut decoder = Decoder::default();
        let mut bytes = BytesMut::new();
        Header::of(kind::HELLO).put_encoded(&[0; 11], &mut bytes);
        decoder.buffer().put_slice(&bytes[..HEADER_BYTES]);
        assert_eq!(decoder.next(10).unwrap_err().to_string(), "a frame of 11 bytes exceeds the limit of 10");
    }
}
