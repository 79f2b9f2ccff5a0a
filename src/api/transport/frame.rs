//! Constants, size limits and header fields of HTTP/2's framing, for the connection and the code that inspects its bytes before h2 does.

/// The first bytes of every HTTP/2 connection.
pub(super) const PREFACE: &[u8; 24] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

/// The size of a frame's header.
pub(super) const FRAME_HEAD: usize = 9;

/// The type of a HEADERS frame.
pub(super) const HEADERS: u8 = 1;

/// The largest frame that is accepted: the smallest limit that the protocol allows, and the most that Go's gRPC sends. A frame is processed
/// only when complete, so this also bounds the memory of an incomplete frame.
pub(super) const FRAME_MAX: u32 = 16 << 10;

/// Maximum decoded size of one request's headers, as in Go: enough for any token. Larger requests get a 431, and a block many times as
/// large (HEADERS with endless CONTINUATION) closes the connection. The total across requests is limited too: see
/// [`headers`](super::headers).
pub(super) const HEADER_LIST_MAX: u32 = 16 << 20;

/// The size of a frame's payload.
pub(super) fn payload_len(&[a, b, c, ..]: &[u8; FRAME_HEAD]) -> usize {
    u32::from_be_bytes([0, a, b, c]) as usize
}

/// The stream that a frame belongs to; 0 for the connection.
pub(super) fn stream_id(&[.., a, b, c, d]: &[u8; FRAME_HEAD]) -> u32 {
    u32::from_be_bytes([a & 0x7f, b, c, d])
}
