//! HTTP/2's framing and its size limits, for the code that inspects a connection's bytes outside h2.

/// The first bytes of every HTTP/2 connection.
pub(crate) const PREFACE: &[u8; 24] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

/// The size of a frame's header.
pub(crate) const FRAME_HEAD: usize = 9;

/// The type of a HEADERS frame.
pub(crate) const HEADERS: u8 = 1;

/// The type of a PING frame, and the flag that makes it a pong.
pub(crate) const PING: u8 = 6;
pub(crate) const ACK: u8 = 1;

/// The largest frame that is accepted. It is the smallest limit that the protocol allows, and Go's gRPC sends no larger frames. A frame is
/// processed only when complete, so this also bounds the memory of an incomplete frame.
pub(crate) const FRAME_MAX: u32 = 16 << 10;

/// Maximum decoded size of one request's headers, as in Go: enough for any token. Larger requests get a 431, and a block many times as
/// large (HEADERS with endless CONTINUATION) closes the connection. The total across requests is limited too.
pub(crate) const HEADER_LIST_MAX: u32 = 16 << 20;

/// The size of a frame's payload.
pub(crate) fn payload_len(&[a, b, c, ..]: &[u8; FRAME_HEAD]) -> usize {
    u32::from_be_bytes([0, a, b, c]) as usize
}

/// The stream that a frame belongs to; 0 for the connection.
pub(crate) fn stream_id(&[.., a, b, c, d]: &[u8; FRAME_HEAD]) -> u32 {
    u32::from_be_bytes([a & 0x7f, b, c, d])
}

/// Finds the frames in one direction of a connection, whose bytes may arrive in pieces of any size. Use `default` for the bytes that a
/// server sends, and [`of_client`](Self::of_client) for those of a client.
#[derive(Default)]
pub(crate) struct FrameScanner {
    /// The next frame's header, of which `seen` bytes have arrived.
    head: [u8; FRAME_HEAD],
    seen: usize,
    /// The number of bytes that remain of the current payload, or of the preface. The next header follows them.
    left: usize,
}

pub(crate) enum FramePart {
    Head([u8; FRAME_HEAD]),
    /// This many bytes of a payload, or of the preface.
    Payload(usize),
}

impl FrameScanner {
    /// A client starts with the preface, which is not a frame.
    pub fn of_client() -> FrameScanner {
        FrameScanner { left: PREFACE.len(), ..FrameScanner::default() }
    }

    /// Takes the next part from the front of `bytes`. Returns `None` once they are used up; an incomplete header is kept for the next call.
    pub fn next_part(&mut self, bytes: &mut &[u8]) -> Option<FramePart> {
        let wanted = if self.left > 0 { self.left } else { FRAME_HEAD - self.seen };
        let taken = bytes.split_off(..wanted.min(bytes.len())).filter(|taken| !taken.is_empty())?;
        if self.left > 0 {
            self.left -= taken.len();
            return Some(FramePart::Payload(taken.len()));
        }

        self.head[self.seen..][..taken.len()].copy_from_slice(taken);
        self.seen += taken.len();
        (self.seen == FRAME_HEAD).then(|| {
            self.seen = 0;
            self.left = payload_len(&self.head);
            FramePart::Head(self.head)
        })
    }

    /// The bytes before the next frame; `None` in the middle of a header.
    pub fn payload_left(&self) -> Option<usize> {
        (self.seen == 0).then_some(self.left)
    }
}
