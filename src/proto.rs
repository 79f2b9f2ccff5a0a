//! The protobuf messages: etcd's packages as Rust types, and quorate's own messages for the log and the peer ports.
//!
//! The submodules are generated at build time from `proto/**/*.proto` (see `proto/build.rs`). Package, message and field names, numbers and
//! types are those of etcd v3.7. Keys and values are [`Bytes`], so a decoded request shares its input buffer instead of copying. Enum
//! fields are plain `i32`, as on the wire: a client may send any number, so convert with `Enum::try_from` and reject unknown values.
//!
//! # A key-value pair is encoded once
//!
//! `mvccpb.KeyValue` maps to two types. [`KeyValue`] is the plain struct. [`EncodedKv`] replaces `KeyValue` in every generated message, and
//! holds the *encoded* pair: the same bytes that the history stores on disk. Responding to a range of a thousand keys thus copies a
//! thousand byte strings, with no decoding or re-encoding.
//!
//! ```
//! use prost::Message;
//! use quorate::proto::etcdserverpb::RangeResponse;
//! use quorate::proto::{EncodedKv, KeyValue};
//!
//! let kv = KeyValue { key: "k".into(), create_revision: 2, mod_revision: 2, version: 1, value: "v".into(), lease: 0 };
//! let stored = EncodedKv::encode(&kv); // once, by the writer
//! let answer = RangeResponse { kvs: vec![stored.clone()], count: 1, ..Default::default() };
//!
//! let received = RangeResponse::decode(answer.encode_to_vec().as_slice())?; // by a client
//! assert_eq!(received.kvs[0], stored);
//! assert_eq!(received.kvs[0].decode()?, kv);
//! # Ok::<(), prost::DecodeError>(())
//! ```
//!
//! # Invariants
//!
//! - *Canonical*: a pair produced by [`EncodedKv::encode`], or by decoding a message, has its fields in ascending order and omits defaults,
//!   which matches etcd's output byte for byte. Unknown fields follow at the end, as received.
//! - Decoding takes time and memory in proportion to the message, whatever order or number of fields a peer sends.
//! - Decoding untrusted bytes returns a value or a [`DecodeError`], and never panics.
//!
//! # Caveats
//!
//! - [`EncodedKv::from_encoded`] does not check its bytes: if they are not a valid `KeyValue`, they are sent unchanged, and only
//!   [`decode`](EncodedKv::decode) and [`view`](EncodedKv::view) fail.
//! - A small `Bytes` slice of a large buffer keeps the whole buffer alive. Copy long-lived data.

use std::fmt;
use std::hash::{Hash, Hasher};
use std::mem;

use bytes::{Buf, BufMut, Bytes};
use prost::encoding::{DecodeContext, WireType, check_wire_type, decode_key, decode_varint, skip_field};
use prost::{DecodeError, Message};

/// The key space, leases, members, maintenance and users: nearly all of etcd's API.
#[allow(missing_docs, clippy::all, clippy::pedantic)]
pub mod etcdserverpb {
    tonic::include_proto!("etcdserverpb");
}

/// Events. Their key-value pairs are [`EncodedKv`].
#[allow(missing_docs, clippy::all, clippy::pedantic)]
pub mod mvccpb {
    tonic::include_proto!("mvccpb");
}

/// Users, roles and permissions as they are stored.
#[allow(missing_docs, clippy::all, clippy::pedantic)]
pub mod authpb {
    tonic::include_proto!("authpb");
}

/// The lock service.
#[allow(missing_docs, clippy::all, clippy::pedantic)]
pub mod v3lockpb {
    tonic::include_proto!("v3lockpb");
}

/// The election service.
#[allow(missing_docs, clippy::all, clippy::pedantic)]
pub mod v3electionpb {
    tonic::include_proto!("v3electionpb");
}

// Generated code refers to other packages by their position in this tree (`super::super::etcdserverpb`), so a dotted package name needs one
// module per segment. The outer modules have no other use.
mod grpc {
    pub mod health {
        #[allow(missing_docs, clippy::all, clippy::pedantic)]
        pub mod v1 {
            tonic::include_proto!("grpc.health.v1");
        }
    }
}
pub(crate) mod quorate {
    #[allow(missing_docs, clippy::all, clippy::pedantic)]
    pub mod bootstrap {
        tonic::include_proto!("quorate.bootstrap");
    }
    #[allow(missing_docs, clippy::all, clippy::pedantic)]
    pub mod internal {
        tonic::include_proto!("quorate.internal");
    }
    #[allow(missing_docs, clippy::all, clippy::pedantic)]
    pub mod peer {
        tonic::include_proto!("quorate.peer");
    }
}

/// The messages that both modes use when clusters meet, and in a recovery.
#[allow(clippy::all, clippy::pedantic)]
pub(crate) mod recovery {
    tonic::include_proto!("quorate.recovery");
}

/// The calls behind `quorate usage` and `quorate top`.
#[allow(clippy::all, clippy::pedantic)]
pub(crate) mod diagnostics {
    tonic::include_proto!("quorate.diagnostics");
}

/// The calls behind `initial-cluster-state=auto`.
#[allow(clippy::all, clippy::pedantic)]
pub(crate) mod standalone {
    tonic::include_proto!("quorate.standalone");
}

/// The messages that manage a stream between members.
#[allow(clippy::all, clippy::pedantic)]
pub(crate) mod stream {
    tonic::include_proto!("quorate.stream");
}

/// The data that nodes of the embedded mode attach to their messages.
#[allow(clippy::all, clippy::pedantic)]
pub(crate) mod node {
    tonic::include_proto!("quorate.node");
}

mod divergence;
mod problem;
mod raw;

#[doc(inline)]
pub use self::grpc::health::v1 as health;
pub(crate) use self::quorate::{bootstrap, internal, peer};
pub(crate) use divergence::Divergence;
pub(crate) use raw::RawMessage;

/// The public packages as an encoded `google.protobuf.FileDescriptorSet`, with imports and without comments. Server reflection serves this
/// set.
pub const FILE_DESCRIPTOR_SET: &[u8] = tonic::include_file_descriptor_set!("quorate_descriptor");

/// One version of one key, decoded. `proto/mvccpb/kv.proto` describes the message.
///
/// A tombstone has only `key` and `mod_revision`.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct KeyValue {
    /// The key; never empty in the store.
    #[prost(bytes = "bytes", tag = "1")]
    pub key: Bytes,
    /// Revision of the put that created the key.
    #[prost(int64, tag = "2")]
    pub create_revision: i64,
    /// Revision of the write that created this version.
    #[prost(int64, tag = "3")]
    pub mod_revision: i64,
    /// Number of puts since the key was created, including this put.
    #[prost(int64, tag = "4")]
    pub version: i64,
    /// The value; may be empty.
    #[prost(bytes = "bytes", tag = "5")]
    pub value: Bytes,
    /// The lease attached, or 0.
    #[prost(int64, tag = "6")]
    pub lease: i64,
}

/// A [`KeyValue`] that borrows its bytes, returned by [`EncodedKv::view`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct KeyValueRef<'a> {
    /// The key.
    pub key: &'a [u8],
    /// Revision of the put that created the key.
    pub create_revision: i64,
    /// Revision of the write that created this version.
    pub mod_revision: i64,
    /// Number of puts since the key was created, this one included.
    pub version: i64,
    /// The value.
    pub value: &'a [u8],
    /// The lease attached, or 0.
    pub lease: i64,
}

/// An encoded `mvccpb.KeyValue`, which replaces that message in every generated type.
///
/// Its bytes are written to the wire unchanged. Cloning a value created by [`encode`](Self::encode) or [`from_encoded`](Self::from_encoded)
/// only increments a reference count.
///
/// Two values are equal if their encodings are.
///
/// ```
/// use quorate::proto::{EncodedKv, KeyValue};
///
/// let kv = EncodedKv::encode(&KeyValue { key: "k".into(), mod_revision: 7, ..Default::default() });
/// assert_eq!(&kv.to_bytes()[..], b"\x0a\x01k\x18\x07"); // field 1: one byte, "k"; field 3: 7
/// ```
#[derive(Clone, Default)]
pub struct EncodedKv {
    form: Form,
}

/// The representation of a pair. A pair from the wire is decoded field by field. The received fields are collected separately, and encoded
/// on demand. Merging each field into encoded bytes would cost more: it would have to search for an earlier field with the same number, and
/// shift the bytes after that field.
#[derive(Clone)]
enum Form {
    /// The encoded bytes, as the history stores them.
    Encoded(Bytes),
    /// The fields as received from the wire. They are boxed to keep this enum at four words, because a response may hold thousands of
    /// pairs.
    Received(Box<Received>),
}

impl Default for Form {
    fn default() -> Self {
        Self::Encoded(Bytes::new())
    }
}

#[derive(Clone, Default)]
struct Received {
    known: KeyValue,
    /// Unknown fields as they were encoded, each with its tag, one after the other. The buffer is never longer than the message they came
    /// in.
    unknown: Vec<u8>,
}

impl Received {
    fn parse(mut bytes: Bytes, ctx: DecodeContext) -> Result<Self, DecodeError> {
        let mut received = Self::default();
        while bytes.has_remaining() {
            let (tag, wire_type) = decode_key(&mut bytes)?;
            received.merge_field(tag, wire_type, &mut bytes, ctx.clone())?;
        }
        Ok(received)
    }

    fn merge_field(&mut self, tag: u32, wire_type: WireType, buf: &mut impl Buf, ctx: DecodeContext) -> Result<(), DecodeError> {
        match tag {
            1..=6 => self.known.merge_field(tag, wire_type, buf, ctx),
            _ => {
                prost::encoding::encode_key(tag, wire_type, &mut self.unknown);
                skip_field(wire_type, tag, &mut Recorder { from: buf, to: &mut self.unknown }, ctx)
            }
        }
    }

    fn encoded_len(&self) -> usize {
        self.known.encoded_len() + self.unknown.len()
    }

    fn encode_raw(&self, buf: &mut impl BufMut) {
        self.known.encode_raw(buf);
        buf.put_slice(&self.unknown);
    }
}

/// A buffer adapter that copies everything that is read through it, so that `skip_field` can capture a field's raw bytes.
struct Recorder<'a, B> {
    from: &'a mut B,
    to: &'a mut Vec<u8>,
}

impl<B: Buf> Buf for Recorder<'_, B> {
    fn remaining(&self) -> usize {
        self.from.remaining()
    }

    fn chunk(&self) -> &[u8] {
        self.from.chunk()
    }

    fn advance(&mut self, count: usize) {
        self.to.put((&mut *self.from).take(count));
    }
}

impl EncodedKv {
    /// Encodes a pair: fields in ascending order, defaults omitted. The buffer is exactly as long as the encoding.
    pub fn encode(kv: &KeyValue) -> Self {
        Self::from_encoded(kv.encode_to_vec().into())
    }

    /// Wraps bytes returned by [`to_bytes`](Self::to_bytes), such as a history record. They are not checked.
    pub fn from_encoded(bytes: Bytes) -> Self {
        Self { form: Form::Encoded(bytes) }
    }

    /// The encoded pair. Cheap for a stored pair; a pair received from the wire is encoded on each call.
    pub fn to_bytes(&self) -> Bytes {
        match &self.form {
            Form::Encoded(bytes) => bytes.clone(),
            Form::Received(_) => self.encode_to_vec().into(),
        }
    }

    /// Decodes the pair. Key and value share the bytes of `self`; unknown fields are dropped.
    ///
    /// # Errors
    /// Fails if the bytes given to [`from_encoded`](Self::from_encoded) are not a valid `mvccpb.KeyValue`. A pair received from the wire
    /// never fails.
    pub fn decode(&self) -> Result<KeyValue, DecodeError> {
        match &self.form {
            Form::Encoded(bytes) => KeyValue::decode(bytes.clone()),
            Form::Received(received) => Ok(received.known.clone()),
        }
    }

    /// Like [`decode`](Self::decode), but borrows the bytes, without allocations or reference counting. The cost does not depend on the
    /// length of the key and value.
    ///
    /// # Errors
    /// The same errors as [`decode`](Self::decode).
    ///
    /// ```
    /// use quorate::proto::{EncodedKv, KeyValue};
    ///
    /// let kv = EncodedKv::encode(&KeyValue { key: "k".into(), lease: 7, ..Default::default() });
    /// assert_eq!(kv.view()?.lease, 7);
    /// # Ok::<(), prost::DecodeError>(())
    /// ```
    pub fn view(&self) -> Result<KeyValueRef<'_>, DecodeError> {
        match &self.form {
            Form::Encoded(bytes) => KeyValueRef::parse(bytes),
            Form::Received(received) => Ok(received.known.view()),
        }
    }
}

/// The encoded size of a length-delimited field with `len` bytes of content. The field's tag must fit in one byte.
pub(crate) fn field_len(len: usize) -> usize {
    1 + prost::encoding::encoded_len_varint(len as u64) + len
}

/// Extracts the pair's key from `head`, the first bytes of an encoded pair; `None` if they do not contain the whole key.
pub(crate) fn leading_key(head: &Bytes) -> Option<Bytes> {
    let mut rest = head.as_ref();
    let (1, WireType::LengthDelimited) = decode_key(&mut rest).ok()? else { return None };
    let length = usize::try_from(decode_varint(&mut rest).ok()?).ok()?;
    rest.get(..length).map(|key| head.slice_ref(key))
}

impl KeyValue {
    fn view(&self) -> KeyValueRef<'_> {
        KeyValueRef {
            key: &self.key,
            create_revision: self.create_revision,
            mod_revision: self.mod_revision,
            version: self.version,
            value: &self.value,
            lease: self.lease,
        }
    }
}

impl<'a> KeyValueRef<'a> {
    pub(crate) fn parse(mut rest: &'a [u8]) -> Result<Self, DecodeError> {
        let mut kv = Self::default();
        while !rest.is_empty() {
            let (tag, wire_type) = decode_key(&mut rest)?;
            match tag {
                1 => kv.key = take_bytes(wire_type, tag, &mut rest)?,
                2 => kv.create_revision = take_int64(wire_type, &mut rest)?,
                3 => kv.mod_revision = take_int64(wire_type, &mut rest)?,
                4 => kv.version = take_int64(wire_type, &mut rest)?,
                5 => kv.value = take_bytes(wire_type, tag, &mut rest)?,
                6 => kv.lease = take_int64(wire_type, &mut rest)?,
                _ => skip_field(wire_type, tag, &mut rest, DecodeContext::default())?,
            }
        }
        Ok(kv)
    }
}

fn take_int64(wire_type: WireType, rest: &mut &[u8]) -> Result<i64, DecodeError> {
    check_wire_type(WireType::Varint, wire_type)?;
    decode_varint(rest).map(|number| number as i64)
}

fn take_bytes<'a>(wire_type: WireType, tag: u32, rest: &mut &'a [u8]) -> Result<&'a [u8], DecodeError> {
    check_wire_type(WireType::LengthDelimited, wire_type)?;
    // prost checks the length and produces the errors; the field is then the bytes between the length and the next field.
    let mut field = *rest;
    skip_field(wire_type, tag, rest, DecodeContext::default())?;
    let length = decode_varint(&mut field)? as usize;
    Ok(field.get(..length).unwrap_or_default())
}

impl Message for EncodedKv {
    fn encode_raw(&self, buf: &mut impl BufMut) {
        match &self.form {
            Form::Encoded(bytes) => buf.put_slice(bytes),
            Form::Received(received) => received.encode_raw(buf),
        }
    }

    fn merge_field(&mut self, tag: u32, wire_type: WireType, buf: &mut impl Buf, ctx: DecodeContext) -> Result<(), DecodeError> {
        // After an error the value is empty, which prost permits.
        let mut received = match mem::take(&mut self.form) {
            Form::Encoded(bytes) => Box::new(Received::parse(bytes, ctx.clone())?),
            Form::Received(received) => received,
        };
        received.merge_field(tag, wire_type, buf, ctx)?;
        self.form = Form::Received(received);
        Ok(())
    }

    fn encoded_len(&self) -> usize {
        match &self.form {
            Form::Encoded(bytes) => bytes.len(),
            Form::Received(received) => received.encoded_len(),
        }
    }

    fn clear(&mut self) {
        *self = Self::default();
    }
}

impl PartialEq for EncodedKv {
    fn eq(&self, other: &Self) -> bool {
        self.to_bytes() == other.to_bytes()
    }
}

impl Eq for EncodedKv {}

impl Hash for EncodedKv {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.to_bytes().hash(state);
    }
}

impl fmt::Debug for EncodedKv {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.decode() {
            Ok(kv) => kv.fmt(f),
            Err(error) => write!(f, "EncodedKv({} bytes, invalid KeyValue: {error})", self.encoded_len()),
        }
    }
}

#[cfg(test)]
mod tests;
