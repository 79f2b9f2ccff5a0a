//! The requests, which are encoded once, and the expected responses.
//!
//! A request is a [`Stamp`]: its whole frame, encoded in advance, with placeholders for numbers. Sending one means copying a few hundred
//! bytes and writing eight digits, which is cheaper than encoding and uses less of the processor's caches than a large supply of complete
//! requests; and every key of the store can be used, however many keys there are.
//!
//! ```text
//! stamp of a put:  "\0\0\0\x01\x1e \x0a\x18/versus/things/[first] \x12\x80\x02[fresh]qwlkjh..."
//! filled with 42:  "\0\0\0\x01\x1e \x0a\x18/versus/things/00000042 \x12\x80\x0200000001qwlkjh..."
//! ```
//!
//! Keys are `/versus/things/00000000` and so on without gaps, so that the response to a range of n keys has exactly n keys. Every response
//! is checked: its fields are counted, and nothing of it is copied.

use bytes::{BufMut, Bytes, BytesMut};
use quorate::proto::etcdserverpb::compare::CompareResult;
use quorate::proto::etcdserverpb::{Compare, PutRequest, RangeRequest, TxnRequest};

use crate::stats::Rng;
use crate::wire::{Field, Result, fields, frame};

pub const PUT: &str = "/etcdserverpb.KV/Put";
pub const RANGE: &str = "/etcdserverpb.KV/Range";
pub const TXN: &str = "/etcdserverpb.KV/Txn";
pub const DELETE_RANGE: &str = "/etcdserverpb.KV/DeleteRange";
pub const COMPACT: &str = "/etcdserverpb.KV/Compact";
pub const WATCH: &str = "/etcdserverpb.Watch/Watch";
pub const LEASE_GRANT: &str = "/etcdserverpb.Lease/LeaseGrant";
pub const LEASE_REVOKE: &str = "/etcdserverpb.Lease/LeaseRevoke";
pub const LEASE_KEEP_ALIVE: &str = "/etcdserverpb.Lease/LeaseKeepAlive";
pub const STATUS: &str = "/etcdserverpb.Maintenance/Status";
pub const SNAPSHOT: &str = "/etcdserverpb.Maintenance/Snapshot";

/// The prefix of all keys that the harness writes. It never deletes any other key.
pub const PREFIX: &str = "/versus/";
/// The prefix of the watch rows' keys.
pub const FAN_PREFIX: &str = "/versus/fan/";
/// Digits of a number in a key, and the length of every placeholder.
const DIGITS: usize = 8;
/// Puts in one transaction while data is loaded; servers refuse more than 128 operations.
pub const LOAD_BATCH: u64 = 100;

// The placeholders. Each is as long as the digits that replace it, and occurs in no real key or value.
const FIRST: &str = "<first#>";
const BEYOND: &str = "<beyond>";
const FRESH: &str = "<fresh#>";

/// The key with this number.
pub fn key(number: u64) -> String {
    format!("{PREFIX}things/{number:08}")
}

/// The key that one of the writers of the watch rows writes.
pub fn fan_key(slot: usize) -> String {
    format!("{FAN_PREFIX}{slot:08}")
}

/// The number at the end of one of the harness's keys.
pub fn number_of(key: &[u8]) -> Option<usize> {
    let digits = key.get(key.len().checked_sub(DIGITS)?..)?;
    std::str::from_utf8(digits).ok()?.parse().ok()
}

/// A value that does not compress: letters from a fixed seed. If the value is long enough, it starts with the placeholder for a unique
/// number.
pub fn value(bytes: usize) -> String {
    let mut rng = Rng::new(7);
    let mut value = if bytes >= DIGITS { FRESH.to_string() } else { String::new() };
    while value.len() < bytes {
        value.push(char::from(b'a' + (rng.below(26) as u8)));
    }
    value
}

/// A request with placeholders.
pub struct Stamp {
    template: Bytes,
    /// The position of each placeholder, and the index of the number that fills it.
    holes: Vec<(usize, usize)>,
}

impl Stamp {
    fn new(message: &impl prost::Message) -> Self {
        let template = frame(message);
        let index_of = |window: &[u8]| [FIRST, BEYOND, FRESH].iter().position(|mark| window == mark.as_bytes());
        let holes = template.windows(DIGITS).enumerate().filter_map(|(at, window)| Some((at, index_of(window)?))).collect();
        Self { template, holes }
    }

    /// A put of one key with a unique value.
    pub fn put(value_bytes: usize) -> Self {
        Self::new(&put_of(value_bytes))
    }

    /// A get of one key.
    pub fn get(serializable: bool) -> Self {
        Self::new(&RangeRequest::key(hole_key(FIRST)).with_serializable(serializable))
    }

    /// A range of the keys between the two numbers that are filled in.
    pub fn range() -> Self {
        Self::new(&RangeRequest::range(hole_key(FIRST), hole_key(BEYOND)))
    }

    /// "If the key exists, put it and get it, otherwise get it."
    pub fn txn(value_bytes: usize) -> Self {
        let exists = Compare::version_is(hole_key(FIRST), 0).with_result(CompareResult::Greater);
        let get = RangeRequest::key(hole_key(FIRST));
        Self::new(&TxnRequest::new().when(exists).then(put_of(value_bytes)).then(get.clone()).otherwise(get))
    }

    /// Returns the request with these numbers filled in. The buffer is reused once earlier requests have been sent.
    pub fn fill(&self, buffer: &mut BytesMut, first: u64, beyond: u64, fresh: u64) -> Bytes {
        buffer.reserve(self.template.len());
        buffer.put_slice(&self.template);
        for &(at, index) in &self.holes {
            write_digits(buffer, at, [first, beyond, fresh][index]);
        }
        buffer.split().freeze()
    }
}

fn write_digits(buffer: &mut [u8], at: usize, mut number: u64) {
    for digit in buffer.iter_mut().skip(at).take(DIGITS).rev() {
        *digit = b'0' + (number % 10) as u8;
        number /= 10;
    }
}

fn hole_key(hole: &str) -> Bytes {
    format!("{PREFIX}things/{hole}").into()
}

fn put_of(value_bytes: usize) -> PutRequest {
    PutRequest { key: hole_key(FIRST), value: value(value_bytes).into(), ..Default::default() }
}

/// A transaction that writes these keys.
pub fn load_txn(numbers: std::ops::Range<u64>, value: &Bytes) -> Bytes {
    let put = |number| PutRequest { key: key(number).into(), value: value.clone(), ..Default::default() }.into();
    frame(&TxnRequest { success: numbers.map(put).collect(), ..Default::default() })
}

/// The expected response.
#[derive(Clone, Copy)]
pub enum Check {
    /// A header, which has a revision.
    Put,
    /// Exactly this many keys, with a `count` field of the same value.
    Range(u64),
    /// The comparison succeeded, and there are two results.
    Txn,
}

impl Check {
    pub fn check(self, answer: &[u8]) -> Result<()> {
        let (mut headers, mut items, mut number) = (0_u64, 0_u64, 0_u64);
        for field in fields(answer) {
            match (self, field?) {
                (_, Field::Bytes(1, header)) if !header.is_empty() => headers += 1,
                (Self::Range(_), Field::Bytes(2, _)) | (Self::Txn, Field::Bytes(3, _)) => items += 1,
                (Self::Range(_), Field::Number(4, count)) => number = count,
                (Self::Txn, Field::Number(2, succeeded)) => number = succeeded,
                (_, other) => return Err(format!("unexpected in the answer: {other:?}").into()),
            }
        }
        let (items_wanted, number_wanted) = match self {
            Self::Put => (0, 0),
            Self::Range(keys) => (keys, keys),
            Self::Txn => (2, 1),
        };
        if (headers, items, number) != (1, items_wanted, number_wanted) {
            return Err(format!("an answer with {headers} headers, {items} items (not {items_wanted}), count or success {number}").into());
        }
        Ok(())
    }
}

#[cfg(test)]
#[allow(unused)] // See main.rs.
mod tests {
    use prost::Message;
    use quorate::proto::etcdserverpb::{PutResponse, RangeResponse, ResponseHeader, ResponseOp, TxnResponse};
    use quorate::proto::{EncodedKv, KeyValue};

    use super::*;

    #[test]
    fn filled_stamp_decodes_as_the_request() {
        let mut buffer = BytesMut::new();
        let frame = Stamp::put(256).fill(&mut buffer, 42, 0, 7);
        let put = PutRequest::decode(&frame[5..]).unwrap();
        assert_eq!(put.key, key(42));
        assert_eq!(put.value.len(), 256);
        assert!(put.value.starts_with(b"00000007"));

        let frame = Stamp::range().fill(&mut buffer, 99_999_000, 100_000_000 - 1, 0);
        let range = RangeRequest::decode(&frame[5..]).unwrap();
        assert_eq!((range.key, range.range_end), (key(99_999_000).into(), key(99_999_999).into()));

        let frame = Stamp::txn(256).fill(&mut buffer, 1, 0, 0);
        let txn = TxnRequest::decode(&frame[5..]).unwrap();
        assert_eq!(txn.compare[0].key, key(1));
        assert_eq!((txn.success.len(), txn.failure.len()), (2, 1));

        assert_eq!(Stamp::put(3).fill(&mut buffer, 1, 0, 0).len(), 5 + 2 + key(1).len() + 2 + 3);
    }

    #[test]
    fn key_numbers_round_trip() {
        assert_eq!(number_of(fan_key(17).as_bytes()), Some(17));
        assert_eq!(number_of(b"short"), None);
        assert_eq!(number_of(b"/versus/things/0000x042"), None);
    }

    #[test]
    fn responses_are_checked() {
        let header = Some(ResponseHeader { revision: 7, ..Default::default() });
        let kv = EncodedKv::encode(&KeyValue { key: "k".into(), ..Default::default() });
        let range = |kvs: usize, count| RangeResponse { header, kvs: vec![kv.clone(); kvs], count, more: false }.encode_to_vec();
        Check::Range(2).check(&range(2, 2)).unwrap();
        Check::Range(2).check(&range(1, 2)).unwrap_err();
        Check::Range(2).check(&range(2, 3)).unwrap_err();
        Check::Put.check(&PutResponse { header, prev_kv: None }.encode_to_vec()).unwrap();
        Check::Put.check(&[]).unwrap_err();
        Check::Put.check(b"\x0a").unwrap_err();
        let txn = |succeeded| TxnResponse { header, succeeded, responses: vec![ResponseOp::default(); 2] }.encode_to_vec();
        Check::Txn.check(&txn(true)).unwrap();
        Check::Txn.check(&txn(false)).unwrap_err();
    }
}
