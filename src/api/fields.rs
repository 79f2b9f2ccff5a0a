//! Measures an encoded request before it is decoded: the number of its fields, and how deeply its messages are nested.
//!
//! Decoding takes time and memory for each field, and hardly any for the bytes of a key or a value, which are not copied. A request of two
//! megabytes is cheap to decode if it is one value, but takes 130 MB if it is a Txn of a million empty operations.
//!
//! The same scan serves two shortcuts for a large Txn: [`decode_txn`] detects too many operations without holding them all in memory, and
//! [`first_operation`] finds the operation whose keys stand for the whole Txn when the request is reported (see `request_keys`).

use std::sync::LazyLock;

use bytes::Bytes;
use prost::encoding::{WireType, decode_key, decode_varint};
use prost::{DecodeError, Message};
use tonic::Status;

use crate::error::ApplyError;
use crate::proto::etcdserverpb::TxnRequest;

/// The maximum number of fields to decode on a connection's thread. Decoding that many takes about a millisecond.
const INLINE_FIELDS: usize = 8192;

/// A field takes at least two bytes, so a message up to this size need not be examined.
const SMALL_BYTES: usize = 2 * INLINE_FIELDS;

/// The maximum levels of messages inside a request, as in prost.
const DEPTH_MAX: usize = 100;

/// Whether prost enforces [`DEPTH_MAX`]. Any crate in the host program can turn that off for all, with prost's feature
/// `no-recursion-limit`.
static PROST_LIMITS_DEPTH: LazyLock<bool> = LazyLock::new(|| <()>::decode(&nested_groups(DEPTH_MAX + 1)[..]).is_err());

/// The field numbers of the three lists in `TxnRequest`, and of the nested Txn in `RequestOp`.
const COMPARE: u32 = 1;
const SUCCESS: u32 = 2;
const FAILURE: u32 = 3;
const NESTED_TXN: u32 = 4;

/// Says which fields of a message are messages themselves, so that a scan can descend into them.
#[derive(Clone, Copy)]
enum Layout {
    /// No field is a message.
    Flat,
    /// Only the field with this number is a message, and it is flat.
    Nesting(u32),
    Txn,
    /// A `RequestOp`. Its fields 1 to 3 are a Range, a Put and a DeleteRange, which are flat.
    Operation,
    /// A `WatchRequest`. Its fields 1 to 3 are the requests to create, to cancel and for progress, which are flat.
    Watch,
}

impl Layout {
    fn of_request(method: &str) -> Layout {
        // Each `Nesting` has the field number of the request's only nested message, such as `leader` in a Proclaim.
        match method {
            "Txn" => Layout::Txn,
            "Proclaim" | "Resign" => Layout::Nesting(1),
            "RoleGrantPermission" => Layout::Nesting(2),
            "UserAdd" => Layout::Nesting(3),
            "ServerReflectionInfo" => Layout::Nesting(5),
            "Watch" => Layout::Watch,
            _ => Layout::Flat,
        }
    }

    /// The layout of the field with this number; `None` if the field is not a message.
    fn of_field(self, number: u32) -> Option<Layout> {
        match (self, number) {
            (Layout::Nesting(nested), _) if nested == number => Some(Layout::Flat),
            (Layout::Txn, SUCCESS | FAILURE) => Some(Layout::Operation),
            (Layout::Operation, NESTED_TXN) => Some(Layout::Txn),
            (Layout::Txn, COMPARE) | (Layout::Operation, 1..NESTED_TXN) | (Layout::Watch, 1..=3) => Some(Layout::Flat),
            _ => None,
        }
    }
}

/// Splits off the next field, and returns its number and its content, which is empty unless the field is length-delimited. Returns `None`
/// at the end of the message, at a malformed field, and at a group (an obsolete protobuf encoding that no request uses). `message` is then
/// unchanged.
fn next_field<'a>(message: &mut &'a [u8]) -> Option<(u32, &'a [u8])> {
    let mut rest = *message;
    let (number, wire_type) = decode_key(&mut rest).ok()?;
    let (content, rest) = match wire_type {
        WireType::Varint => decode_varint(&mut rest).ok().map(|_| (&[][..], rest))?,
        WireType::ThirtyTwoBit => (&[][..], rest.get(4..)?),
        WireType::SixtyFourBit => (&[][..], rest.get(8..)?),
        WireType::LengthDelimited => {
            let len = decode_varint(&mut rest).ok()?;
            rest.split_at_checked(usize::try_from(len).ok()?)?
        }
        WireType::StartGroup | WireType::EndGroup => return None,
    };
    *message = rest;
    Some((number, content))
}

fn fields(mut message: &[u8]) -> impl Iterator<Item = (u32, &[u8])> {
    std::iter::from_fn(move || next_field(&mut message))
}

/// Whether a request to `method` may take so long to decode that it belongs on a blocking thread. That is the case if it has more than
/// [`INLINE_FIELDS`] fields, or if it is large and the scan meets a field that it cannot read.
pub(super) fn is_long(method: &str, message: &[u8]) -> bool {
    if message.len() <= SMALL_BYTES {
        return false;
    }

    let mut count = 0;
    let mut messages = vec![(Layout::of_request(method), message)];
    while let Some((layout, mut message)) = messages.pop() {
        while !message.is_empty() {
            count += 1;
            // The request is long if this field cannot be read, or is one too many.
            let Some((number, content)) = next_field(&mut message).filter(|_| count <= INLINE_FIELDS) else { return true };
            messages.extend(layout.of_field(number).map(|layout| (layout, content)));
        }
    }
    false
}

/// Refuses a request that is nested so deeply that decoding it could overflow the stack. The check is skipped if prost enforces its own
/// limit.
pub(super) fn check_depth(method: &str, message: &[u8]) -> Result<(), Status> {
    // A level takes at least one byte.
    if message.len() <= DEPTH_MAX || *PROST_LIMITS_DEPTH { Ok(()) } else { walk_levels(method, message) }
}

/// Scans a request depth first. Fails if it is nested deeper than [`DEPTH_MAX`], or has a field that the scan cannot read.
fn walk_levels(method: &str, message: &[u8]) -> Result<(), Status> {
    let malformed = || Status::internal("grpc: error unmarshalling request: a field is malformed, or is a group");
    // The unscanned rest of each enclosing message, outermost first. The height of this stack is the current depth.
    let mut open = vec![(Layout::of_request(method), message)];
    while let Some((layout, mut rest)) = open.pop() {
        if open.len() > DEPTH_MAX {
            return Err(super::status(ApplyError::TooManyOps.into()));
        }
        if !rest.is_empty() {
            let (number, content) = next_field(&mut rest).ok_or_else(malformed)?;
            open.push((layout, rest));
            open.extend(layout.of_field(number).map(|layout| (layout, content)));
        }
    }
    Ok(())
}

/// A message of `depth` groups, each inside the previous one: all start tags, then all end tags. `1 << 3` is field number 1 in a tag.
fn nested_groups(depth: usize) -> Vec<u8> {
    [WireType::StartGroup, WireType::EndGroup].map(|kind| vec![1 << 3 | kind as u8; depth]).concat()
}

/// Decodes a Txn. Returns `None` for a large Txn with more than `max_ops` items in its comparisons or in one of its branches. A member
/// would refuse such a Txn before any other check, so its items need never be in memory together.
///
/// # Errors
/// Fails if the message is malformed, even if it also has too many items.
pub(super) fn decode_txn(message: Bytes, max_ops: usize) -> Result<Option<TxnRequest>, DecodeError> {
    let exceeds = |list| fields(&message).filter(|(number, _)| *number == list).nth(max_ops).is_some();
    if message.len() <= SMALL_BYTES || ![COMPARE, SUCCESS, FAILURE].into_iter().any(exceeds) {
        return TxnRequest::decode(message).map(Some);
    }

    // The Txn has too many items, but a decoding error takes precedence. Look for one by decoding each field as a Txn of its own, and
    // dropping the result. If no further field can be split off, prost gets all that remains.
    let mut rest = &message[..];
    while !rest.is_empty() {
        let before = rest;
        if next_field(&mut rest).is_none() {
            rest = &[];
        }
        TxnRequest::decode(message.slice_ref(&before[..before.len() - rest.len()]))?;
    }
    Ok(None)
}

/// The first operation of an encoded Txn, still encoded. If that operation is a nested Txn, returns the first operation of the nested Txn,
/// and so on. Returns `None` if this finds no operation within [`INLINE_FIELDS`] fields, or one that is too large to decode cheaply.
pub(super) fn first_operation(mut txn: &[u8]) -> Option<&[u8]> {
    for _ in 0..INLINE_FIELDS {
        if let (SUCCESS | FAILURE, operation) = next_field(&mut txn)? {
            match fields(operation).next()? {
                (NESTED_TXN, nested) => txn = nested,
                _ => return Some(operation).filter(|operation| operation.len() <= SMALL_BYTES),
            }
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::request_keys::RequestKeys;
    use crate::proto::etcdserverpb::{PutRequest, RequestOp};

    fn txn_of(count: usize, operation: impl Into<RequestOp>) -> TxnRequest {
        TxnRequest { success: vec![operation.into(); count], ..TxnRequest::default() }
    }

    #[test]
    fn fields_make_a_request_long_and_bytes_do_not() {
        // These bytes would be valid fields.
        let put = PutRequest::new("key", b"\x12\x00".repeat(10_000));
        assert!(!is_long("Put", &put.encode_to_vec()));
        assert!(!is_long("Txn", &txn_of(1, txn_of(128, put)).encode_to_vec()));

        let many = txn_of(INLINE_FIELDS + 1, RequestOp::default());
        for method in ["Txn", "Put", "MemberAdd"] {
            assert!(is_long(method, &many.encode_to_vec()), "{method}");
        }
        assert!(is_long("Txn", &txn_of(100, txn_of(100, RequestOp::default())).encode_to_vec()));
        assert!(is_long("Txn", &[&b"\x2b\x2c"[..], &many.encode_to_vec()].concat()), "an empty group must not hide the fields");
    }

    #[test]
    fn unknown_fields_of_fixed_size_are_skipped() {
        // Field 15 with 32 bits and with 64 bits, then field 1.
        let message = b"\x7d1234\x7912345678\x0a\x03key";
        assert_eq!(Vec::from_iter(fields(message)), [(15, &b""[..]), (15, &b""[..]), (1, &b"key"[..])]);
        assert_eq!(fields(&message[..4]).count(), 0);
        assert_eq!(fields(&message[..13]).count(), 1);
    }

    #[test]
    fn too_many_operations_are_refused_unless_the_message_is_malformed() {
        let message = txn_of(129, PutRequest::new("key", [0; 200])).encode_to_vec();
        assert_eq!(decode_txn(message.clone().into(), 129).unwrap().unwrap().success.len(), 129);
        assert_eq!(decode_txn(message.clone().into(), 128).unwrap(), None);

        for damage in [&b"\x12\x05"[..], b"\x12\x02\x10\x00", b"\x10\x00", b"\x00"] {
            let malformed = Bytes::from([&message, damage].concat());
            let expected = TxnRequest::decode(malformed.clone()).unwrap_err();
            assert_eq!(decode_txn(malformed, 128).unwrap_err().to_string(), expected.to_string());
        }
    }

    #[test]
    fn key_of_a_long_txn_is_found_without_decoding_it() {
        let mut message = txn_of(1, txn_of(INLINE_FIELDS, PutRequest::new("key", ""))).encode_to_vec();
        // Decoding would fail here.
        message.push(0);
        assert_eq!(RequestKeys::decode("Txn", message.into()).key, "key");
    }

    #[test]
    fn own_limit_on_depth_matches_that_of_prost() {
        assert!(*PROST_LIMITS_DEPTH);
        <()>::decode(&nested_groups(2)[..]).unwrap();

        let groups = nested_groups(DEPTH_MAX + 1);
        walk_levels("Put", &groups).unwrap_err();
        for mut txn in [TxnRequest::default(), txn_of(2, PutRequest::new("key", groups))] {
            for level in 0..60 {
                txn = txn_of(1, txn);
                let encoded = txn.encode_to_vec();
                assert_eq!(walk_levels("Txn", &encoded).is_ok(), TxnRequest::decode(&encoded[..]).is_ok(), "level {level}");
            }
        }
    }
}
