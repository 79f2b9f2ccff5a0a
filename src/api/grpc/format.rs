//! The gRPC wire format on top of HTTP/2: length-prefixed messages, headers, statuses and timeouts. Error messages match Go's gRPC library,
//! which etcd's clients expect.

use std::fmt::Write as _;
use std::io::{self, Read as _};
use std::time::Duration;

use bytes::buf::Reader;
use bytes::{Buf, BufMut, Bytes, BytesMut};
use flate2::bufread::MultiGzDecoder;
use h2::server::SendResponse;
use http::header::CONTENT_TYPE;
use http::{HeaderMap, HeaderName, HeaderValue, Response, StatusCode};
use tokio_util::task::AbortOnDropHandle;
use tonic::{Code, Status};

use super::super::limits::ConnectionUsage;
use crate::error::ApplyError;

/// A message's prefix: one byte of flags, four of length.
pub(crate) const PREFIX: usize = 5;

/// Maximum output that is decompressed on the connection's thread, which takes about 0.2 ms. Larger messages go to a blocking thread,
/// because two kilobytes can expand to two megabytes.
const INLINE_BYTES: usize = 64 << 10;

const GRPC: HeaderValue = HeaderValue::from_static("application/grpc");
const GRPC_STATUS: HeaderName = HeaderName::from_static("grpc-status");
const GRPC_MESSAGE: HeaderName = HeaderName::from_static("grpc-message");

/// A message larger than [`MAPPED_FROM`] is encoded into a buffer of at least this capacity. glibc always allocates such a buffer with
/// `mmap`, and returns it to the system when it is freed, whereas it may keep a smaller one in the encoding thread's arena. The unused part
/// takes no memory.
const MAPPED_CAPACITY: usize = 32 << 20;
const MAPPED_FROM: usize = 4 << 20;

/// Encodes a message with its prefix, in one buffer.
///
/// # Errors
/// If the message exceeds gRPC's maximum size.
pub(crate) fn frame(message: &impl prost::Message) -> Result<Bytes, Status> {
    let len = message.encoded_len();
    let mut buf = BytesMut::with_capacity(PREFIX + if len > MAPPED_FROM { len.max(MAPPED_CAPACITY) } else { len });
    buf.put_slice(&prefix(len)?);
    message.encode_raw(&mut buf);
    Ok(buf.freeze())
}

pub(super) fn prefix(len: usize) -> Result<[u8; PREFIX], Status> {
    let too_large = |_| Status::resource_exhausted(format!("grpc: message of {len} bytes is larger than gRPC can send"));
    let [a, b, c, d] = u32::try_from(len).map_err(too_large)?.to_be_bytes();
    Ok([0, a, b, c, d])
}

/// Decompresses a message on the calling thread. Returns `None` if the output reaches [`INLINE_BYTES`] or exceeds `limit`. The caller then
/// uses [`gunzip_large`], which is also the one to report an oversized message.
///
/// # Errors
/// Internal if the message is corrupt.
pub(super) fn gunzip_small(compressed: Bytes, limit: usize) -> Result<Option<Bytes>, Status> {
    let mut message = Vec::new();
    let is_complete = Gunzip::new(compressed).read(&mut message, INLINE_BYTES.min(limit + 1))?;
    is_complete.then(|| within_limit(message, limit)).transpose()
}

/// Decompresses a message on a blocking thread. Produces at most `limit` bytes, plus one to detect an oversized message.
///
/// # Errors
/// ResourceExhausted if the message exceeds `limit`; Internal if it is corrupt.
pub(super) async fn gunzip_large(compressed: Bytes, limit: usize, usage: &ConnectionUsage) -> Result<Bytes, Status> {
    let decompress = move || {
        let mut message = Vec::new();
        Gunzip::new(compressed).read(&mut message, limit + 1)?;
        within_limit(message, limit)
    };

    // A permit limits how many messages are decompressed at once. Wait for it in a separate task: a stream is not polled while its client
    // does not read, so the stream's own future could be granted the permit and never release it.
    let permit = usage.limits.decompression.clone().acquire_owned();
    let task = AbortOnDropHandle::new(tokio::spawn(async move {
        let permit = permit.await;
        // The tuple moves the permit into the closure, so the thread holds it until it finishes, even if the call is cancelled.
        tokio::task::spawn_blocking(move || (decompress(), permit).0).await
    }));
    task.await.flatten().map_err(|err| Status::internal(format!("grpc: failed to decompress the message: {err}")))?
}

fn within_limit(message: Vec<u8>, limit: usize) -> Result<Bytes, Status> {
    if message.len() > limit {
        return Err(Status::resource_exhausted(format!("grpc: received message after decompression larger than max {limit}")));
    }
    // Shrink the buffer to fit, because keys and values may be retained as slices of it.
    Ok(message.into_boxed_slice().into())
}

/// A gzip decoder, with the facts about its input that select Go's error message.
struct Gunzip {
    decoder: MultiGzDecoder<Reader<Bytes>>,
    is_empty: bool,
    /// Whether the input starts with a valid gzip header.
    has_header: bool,
}

impl Gunzip {
    fn new(compressed: Bytes) -> Gunzip {
        let is_empty = compressed.is_empty();
        let decoder = MultiGzDecoder::new(compressed.reader());
        Gunzip { is_empty, has_header: decoder.header().is_some(), decoder }
    }

    /// Appends to `message` until it has `len` bytes or is complete. Returns whether it is complete.
    fn read(&mut self, message: &mut Vec<u8>, len: usize) -> Result<bool, Status> {
        let missing = len.saturating_sub(message.len());
        match self.decoder.by_ref().take(missing as u64).read_to_end(message) {
            // Only a short read proves that the output has ended.
            Ok(read) => Ok(read < missing),
            Err(err) => Err(self.damaged(&err)),
        }
    }

    fn damaged(&self, err: &io::Error) -> Status {
        let step = if self.has_header { "read decompressed data" } else { "decompress the message" };
        let why = match err.kind() {
            io::ErrorKind::UnexpectedEof if self.is_empty => "EOF".into(),
            io::ErrorKind::UnexpectedEof => "unexpected EOF".into(),
            _ if !self.has_header => "gzip: invalid header".into(),
            _ => err.to_string(),
        };
        Status::internal(format!("grpc: failed to {step}: {why}"))
    }
}

pub(in crate::api) fn undecodable(err: prost::DecodeError) -> Status {
    let text = err.to_string();
    // Txn is the only recursive message, so only a Txn can nest this deeply.
    if text.contains("recursion limit reached") {
        return super::super::status(ApplyError::TooManyOps.into());
    }
    Status::internal(format!("grpc: error unmarshalling request: {text}"))
}

/// The headers of a response.
pub(super) fn head() -> Response<()> {
    let mut response = Response::new(());
    response.headers_mut().insert(CONTENT_TYPE, GRPC);
    response
}

/// The trailers of a call that succeeded.
pub(super) fn trailers_ok() -> HeaderMap {
    let mut trailers = HeaderMap::with_capacity(1);
    trailers.insert(GRPC_STATUS, HeaderValue::from_static("0"));
    trailers
}

/// Adds a status to the headers, or the trailers, of a call that failed.
pub(super) fn add_status(status: &Status, headers: &mut HeaderMap) {
    headers.insert(GRPC_STATUS, HeaderValue::from(status.code() as i32));
    if let Ok(message) = HeaderValue::try_from(percent_encode(status.message())) {
        headers.insert(GRPC_MESSAGE, message);
    }
    if status.code() == Code::Unimplemented {
        headers.insert("grpc-accept-encoding", HeaderValue::from_static("identity,gzip"));
    }
}

/// Percent-encodes as gRPC specifies: printable ASCII other than `%` is left unchanged.
fn percent_encode(text: &str) -> String {
    let mut encoded = String::with_capacity(text.len());
    for byte in text.bytes() {
        match byte {
            b' '..=b'~' if byte != b'%' => encoded.push(char::from(byte)),
            // Writing to a String does not fail.
            _ => _ = write!(encoded, "%{byte:02X}"),
        }
    }
    encoded
}

/// Responds with headers only. `code` is the HTTP status, and `status` the gRPC status.
pub(super) fn refuse(mut respond: SendResponse<Bytes>, code: StatusCode, status: &Status) {
    let mut response = head();
    *response.status_mut() = code;
    add_status(status, response.headers_mut());
    // An error here means that the client has disconnected.
    let _ = respond.send_response(response, true);
}

pub(super) fn is_grpc(headers: &HeaderMap) -> bool {
    headers.get(CONTENT_TYPE).is_some_and(|value| {
        let rest = value.as_bytes().strip_prefix(b"application/grpc");
        matches!(rest, Some([] | [b'+' | b';', ..]))
    })
}

/// The client's timeout, from `grpc-timeout`: up to eight digits and a unit. `None` if the header is absent; an error if it is malformed.
pub(super) fn timeout(headers: &HeaderMap) -> Result<Option<Duration>, String> {
    let Some(value) = headers.get("grpc-timeout") else { return Ok(None) };
    let malformed = |reason: &str| {
        let value = String::from_utf8_lossy(value.as_bytes());
        format!("malformed grpc-timeout: transport: timeout {reason}: {value:?}")
    };

    let (digits, unit) = match value.as_bytes() {
        [] | [_] => return Err(malformed("string is too short")),
        bytes if bytes.len() > 9 => return Err(malformed("string is too long")),
        [digits @ .., unit] => (digits, unit),
    };
    let mut amount = 0u64;
    for digit in digits {
        if !digit.is_ascii_digit() {
            return Err(malformed("is not a number"));
        }
        amount = amount * 10 + u64::from(digit - b'0');
    }

    Ok(Some(match unit {
        b'H' => Duration::from_secs(amount * 3600),
        b'M' => Duration::from_secs(amount * 60),
        b'S' => Duration::from_secs(amount),
        b'm' => Duration::from_millis(amount),
        b'u' => Duration::from_micros(amount),
        b'n' => Duration::from_nanos(amount),
        _ => return Err(malformed("unit is not recognized")),
    }))
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use flate2::Compression;
    use flate2::write::GzEncoder;

    use super::super::super::testing::limits;
    use super::*;

    async fn gunzip(compressed: Bytes, limit: usize) -> Result<Bytes, Status> {
        let usage = ConnectionUsage::of_host(limits());
        match gunzip_small(compressed.clone(), limit)? {
            Some(message) => Ok(message),
            None => gunzip_large(compressed, limit, &usage).await,
        }
    }

    fn compressed(bytes: &[u8]) -> Vec<u8> {
        let mut encoder = GzEncoder::new(Vec::new(), Compression::default());
        encoder.write_all(bytes).unwrap();
        encoder.finish().unwrap()
    }

    #[tokio::test]
    async fn messages_are_decompressed_up_to_the_limit() {
        const LIMIT: usize = 2 * INLINE_BYTES;
        for len in [0, 1, INLINE_BYTES - 1, INLINE_BYTES, INLINE_BYTES + 1, LIMIT] {
            let message = vec![b'x'; len];
            assert!(gunzip(compressed(&message).into(), LIMIT).await.unwrap() == message, "{len}");
        }
        for (limit, len) in [(LIMIT, LIMIT + 1), (LIMIT, 100 * LIMIT), (10, 11), (0, 1)] {
            let refused = gunzip(compressed(&vec![b'x'; len]).into(), limit).await.unwrap_err();
            let text = format!("grpc: received message after decompression larger than max {limit}");
            assert_eq!((refused.code(), refused.message()), (Code::ResourceExhausted, &*text), "{len}");
        }
        // Concatenated gzip streams form one message, as in Go.
        assert_eq!(gunzip([compressed(b"one, "), compressed(b"two")].concat().into(), LIMIT).await.unwrap(), "one, two");
    }

    #[tokio::test]
    async fn corrupt_messages_are_rejected() {
        let whole = compressed(b"a message");
        let mut flipped = whole.clone();
        flipped[whole.len() - 8] ^= 1;
        for (bytes, text) in [
            (&b""[..], "grpc: failed to decompress the message: EOF"),
            (&whole[..5], "grpc: failed to decompress the message: unexpected EOF"),
            (b"not compressed", "grpc: failed to decompress the message: gzip: invalid header"),
            (&whole[..whole.len() - 1], "grpc: failed to read decompressed data: unexpected EOF"),
            (&flipped, "grpc: failed to read decompressed data: "),
            (&[&whole[..], b"and more"].concat(), "grpc: failed to read decompressed data: "),
        ] {
            let refused = gunzip(Bytes::copy_from_slice(bytes), 100).await.unwrap_err();
            assert!(refused.code() == Code::Internal && refused.message().starts_with(text), "{refused}");
        }
    }

    #[test]
    fn timeouts() {
        let parse = |value: &str| timeout(&HeaderMap::from_iter([(HeaderName::from_static("grpc-timeout"), value.parse().unwrap())]));
        assert_eq!(parse("1S"), Ok(Some(Duration::from_secs(1))));
        assert_eq!(parse("99999999H"), Ok(Some(Duration::from_secs(99_999_999 * 3600))));
        assert_eq!(parse("2M"), Ok(Some(Duration::from_secs(120))));
        assert_eq!(parse("20u"), Ok(Some(Duration::from_micros(20))));
        assert_eq!(parse("0n"), Ok(Some(Duration::ZERO)));
        for wrong in ["", "S", "1", "1s", "-1S", "1.5S", "123456789S", "xyz"] {
            assert!(parse(wrong).is_err(), "{wrong}");
        }
    }
}
