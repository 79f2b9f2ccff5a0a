use std::collections::BTreeSet;

use proptest::prelude::*;
use prost::encoding::{encode_key, encode_varint};

use super::etcdserverpb::{PutResponse, RangeResponse};
use super::*;

/// etcd's methods by service. A leading star marks a client stream, a trailing star a server stream.
const METHODS: &str = "
    etcdserverpb.KV: Range RangeStream* Put DeleteRange Txn Compact
    etcdserverpb.Watch: *Watch*
    etcdserverpb.Lease: LeaseGrant LeaseRevoke *LeaseKeepAlive* LeaseTimeToLive LeaseLeases
    etcdserverpb.Cluster: MemberAdd MemberRemove MemberUpdate MemberList MemberPromote
    etcdserverpb.Maintenance: Alarm Status Defragment Hash HashKV Snapshot* MoveLeader Downgrade
    etcdserverpb.Auth: AuthEnable AuthDisable AuthStatus Authenticate UserAdd UserGet UserList UserDelete UserChangePassword \
        UserGrantRole UserRevokeRole RoleAdd RoleGet RoleList RoleDelete RoleGrantPermission RoleRevokePermission
    v3lockpb.Lock: Lock Unlock
    v3electionpb.Election: Campaign Proclaim Leader Observe* Resign
    grpc.health.v1.Health: Check List Watch*
";

#[test]
fn descriptor_lists_every_method() {
    let set = prost_types::FileDescriptorSet::decode(FILE_DESCRIPTOR_SET).unwrap();
    let mut found = BTreeSet::new();
    for file in &set.file {
        for service in &file.service {
            for method in &service.method {
                let star = |streams: bool| if streams { "*" } else { "" };
                let client = star(method.client_streaming());
                let server = star(method.server_streaming());
                found.insert(format!("{}.{}: {client}{}{server}", file.package(), service.name(), method.name()));
            }
        }
    }
    let mut expected = BTreeSet::new();
    for line in METHODS.lines().filter(|line| !line.trim().is_empty()) {
        let (service, methods) = line.trim().split_once(": ").unwrap();
        expected.extend(methods.split_whitespace().map(|method| format!("{service}: {method}")));
    }
    assert_eq!(found, expected);
    assert_eq!(found.iter().filter(|method| !method.starts_with("grpc.")).count(), 49, "methods of etcd");
}

#[test]
fn descriptor_omits_private_packages_and_comments() {
    let set = prost_types::FileDescriptorSet::decode(FILE_DESCRIPTOR_SET).unwrap();
    assert!(set.file.iter().all(|file| !file.package().starts_with("quorate") && file.source_code_info.is_none()));
    let names = set.file.iter().flat_map(|file| &file.message_type).flat_map(|message| &message.field).map(|field| field.name());
    assert_eq!(names.filter(|name| *name == "peerURLs").count(), 3, "the descriptor keeps etcd's field name");
}

#[test]
fn reflection_accepts_descriptor() {
    let builder = tonic_reflection::server::Builder::configure().register_encoded_file_descriptor_set(FILE_DESCRIPTOR_SET);
    assert!(builder.build_v1().is_ok());
}

#[test]
fn encoding_matches_known_bytes() {
    let kv = KeyValue { key: "foo".into(), create_revision: 2, mod_revision: 300, version: 5, value: "bar".into(), lease: 0x1234 };
    let bytes = b"\x0a\x03foo\x10\x02\x18\xac\x02\x20\x05\x2a\x03bar\x30\xb4\x24";
    assert_eq!(&EncodedKv::encode(&kv).to_bytes()[..], bytes);
    // A negative number takes ten bytes; default values take no bytes.
    let odd = KeyValue { version: -1, ..Default::default() };
    assert_eq!(&EncodedKv::encode(&odd).to_bytes()[..], b"\x20\xff\xff\xff\xff\xff\xff\xff\xff\xff\x01");
    assert!(EncodedKv::encode(&KeyValue::default()).to_bytes().is_empty());
}

#[test]
fn stored_bytes_are_sent_unchanged() {
    // These bytes have fields out of order, an explicit default and a repeated field. They are not canonical, but pass through unchanged.
    let bytes = Bytes::from_static(b"\x20\x00\x0a\x01b\x0a\x01a\x7a\x01x");
    let kv = EncodedKv::from_encoded(bytes.clone());
    assert_eq!(PutResponse { header: None, prev_kv: Some(kv.clone()) }.encode_to_vec(), [b"\x12\x0b", &bytes[..]].concat());
    assert_eq!((kv.view().unwrap().key, &kv.decode().unwrap().key[..]), (&b"a"[..], &b"a"[..]));
    // Received from the wire, the same bytes are reordered, with the unknown field last.
    assert_eq!(&received(&bytes).unwrap().to_bytes()[..], b"\x0a\x01a\x7a\x01x");
}

#[test]
fn decoding_shares_bytes() {
    let kv = EncodedKv::encode(&KeyValue { key: "key".into(), value: "value".into(), ..Default::default() });
    let bytes = kv.to_bytes();
    let plain = kv.decode().unwrap();
    assert!(bytes.as_ptr_range().contains(&plain.key.as_ptr()) && bytes.as_ptr_range().contains(&plain.value.as_ptr()));
    let wire = Bytes::from(PutResponse { header: None, prev_kv: Some(kv) }.encode_to_vec());
    let plain = PutResponse::decode(wire.clone()).unwrap().prev_kv.unwrap().decode().unwrap();
    assert!(wire.as_ptr_range().contains(&plain.value.as_ptr()));
}

#[test]
fn merge_keeps_existing_fields() {
    let mut kv = EncodedKv::from_encoded(Bytes::from_static(b"\x0a\x01a\x10\x02\x7a\x01x"));
    kv.merge(&b"\x10\x03\x18\x04"[..]).unwrap();
    assert_eq!(&kv.to_bytes()[..], b"\x0a\x01a\x10\x03\x18\x04\x7a\x01x");
    kv.clear();
    assert_eq!(kv, EncodedKv::default());
    // A singular message that occurs twice is merged, as protobuf requires.
    let twice = PutResponse::decode(&b"\x12\x03\x0a\x01a\x12\x02\x10\x02"[..]).unwrap().prev_kv.unwrap();
    assert_eq!(&twice.to_bytes()[..], b"\x0a\x01a\x10\x02");
}

#[test]
fn malformed_bytes_are_rejected() {
    for bytes in [
        &b"\x0a"[..],                                     // no length
        b"\x0a\x05abc",                                   // too short
        b"\x0a\xff\xff\xff\xff\xff\xff\xff\xff\xff\x01a", // a length near 2^64
        b"\x0d\x00\x00\x00\x00",                          // a key that is a fixed32
        b"\x12\x01a",                                     // a revision that is a string
        b"\x10\xff\xff\xff\xff\xff\xff\xff\xff\xff\x7f",  // a number beyond 64 bits
        b"\x00\x01",                                      // field number 0
        b"\x7b\x08\x01",                                  // a group without an end
        b"\x7c",                                          // an end without a group
        b"\x7e",                                          // no such wire type
    ] {
        let kv = EncodedKv::from_encoded(Bytes::from_static(bytes));
        assert!(kv.decode().is_err() && kv.view().is_err() && received(bytes).is_err(), "{bytes:?}");
        assert!(kv.clone().merge(&b"\x10\x01"[..]).is_err(), "{bytes:?}");
        assert!(format!("{kv:?}").contains("invalid KeyValue"), "{kv:?}");
    }
    // Nested groups fail at a fixed depth, before the stack overflows.
    assert!(received(&[0x7b; 100_000]).is_err());
}

/// Decoding must be linear: otherwise a megabyte value followed by half a million fields would be copied once per field.
#[test]
fn many_fields_decode_in_linear_time() {
    let mut bytes = KeyValue { key: "k".into(), value: vec![7; 1 << 20].into(), ..Default::default() }.encode_to_vec();
    bytes.extend(b"\x10\x05\x78\x01".repeat(1 << 18));
    let kv = received(&bytes).unwrap();
    assert_eq!(kv.view().unwrap().create_revision, 5);
    assert_eq!(kv.encoded_len(), 3 + 2 + 4 + (1 << 20) + (2 << 18)); // key, revision, head of the value, value, unknown
}

fn wire(kv: &[u8]) -> Vec<u8> {
    let mut wire = vec![0x12];
    encode_varint(kv.len() as u64, &mut wire);
    [&wire, kv].concat()
}

/// Decodes, as a client would, a response that holds these bytes as its only pair.
fn received(kv: &[u8]) -> Result<EncodedKv, DecodeError> {
    let mut answer = RangeResponse::decode(wire(kv).as_slice())?;
    assert_eq!(answer.kvs.len(), 1);
    Ok(answer.kvs.remove(0))
}

/// Like `received`, with the buffer split into two chunks, as it may arrive from the network.
fn received_in_chunks(kv: &[u8], cut: usize) -> Result<EncodedKv, DecodeError> {
    let wire = wire(kv);
    let (head, tail) = wire.split_at(cut.min(wire.len()));
    Ok(RangeResponse::decode(head.chain(tail))?.kvs.remove(0))
}

fn some_bytes() -> impl Strategy<Value = Bytes> {
    prop::collection::vec(any::<u8>(), 0..200).prop_map(Bytes::from)
}

fn some_number() -> impl Strategy<Value = i64> {
    prop_oneof![Just(0), 1..300i64, any::<i64>()]
}

prop_compose! {
    fn some_kv()(key in some_bytes(), create_revision in some_number(), mod_revision in some_number(), version in some_number(),
        value in some_bytes(), lease in some_number()) -> KeyValue {
        KeyValue { key, create_revision, mod_revision, version, value, lease }
    }
}

/// Generates a well-formed field with any field number. Fields 1 to 6 have their types from `KeyValue`; other fields have any wire type.
fn some_field() -> impl Strategy<Value = (u32, Vec<u8>)> {
    let number = |tag, number: i64| {
        let mut field = Vec::new();
        encode_key(tag, WireType::Varint, &mut field);
        encode_varint(number as u64, &mut field);
        (tag, field)
    };
    let bytes = |tag, bytes: &[u8]| {
        let mut field = Vec::new();
        encode_key(tag, WireType::LengthDelimited, &mut field);
        encode_varint(bytes.len() as u64, &mut field);
        (tag, [&field, bytes].concat())
    };
    let fixed = |tag, wire_type, bytes: &[u8]| {
        let mut field = Vec::new();
        encode_key(tag, wire_type, &mut field);
        (tag, [&field, bytes].concat())
    };
    let group = move |tag, inner: &[u8]| {
        let mut field = Vec::new();
        encode_key(tag, WireType::StartGroup, &mut field);
        field.extend(bytes(3, inner).1);
        encode_key(tag, WireType::EndGroup, &mut field);
        (tag, field)
    };
    let unknown = || 7..1u32 << 29;
    prop_oneof![
        (prop::sample::select(vec![1, 5]), some_bytes()).prop_map(move |(tag, value)| bytes(tag, &value)),
        (prop::sample::select(vec![2, 3, 4, 6]), some_number()).prop_map(move |(tag, value)| number(tag, value)),
        (unknown(), some_bytes()).prop_map(move |(tag, value)| bytes(tag, &value)),
        (unknown(), some_number()).prop_map(move |(tag, value)| number(tag, value)),
        (unknown(), any::<[u8; 4]>()).prop_map(move |(tag, value)| fixed(tag, WireType::ThirtyTwoBit, &value)),
        (unknown(), any::<[u8; 8]>()).prop_map(move |(tag, value)| fixed(tag, WireType::SixtyFourBit, &value)),
        (unknown(), some_bytes()).prop_map(move |(tag, value)| group(tag, &value)),
    ]
}

/// For any bytes, the three ways to decode a pair agree, and none of them panics.
fn check_any(bytes: &[u8], cut: usize) {
    let stored = EncodedKv::from_encoded(Bytes::copy_from_slice(bytes));
    let plain = KeyValue::decode(bytes).ok();
    assert_eq!(stored.decode().ok(), plain);
    assert_eq!(stored.view().ok(), plain.as_ref().map(KeyValue::view));
    assert!(!format!("{stored:?}").is_empty());
    assert_eq!(stored.to_bytes(), bytes);
    let arrived = received(bytes).ok();
    assert_eq!(arrived.as_ref().map(|kv| kv.decode().unwrap()), plain);
    assert_eq!(received_in_chunks(bytes, cut).ok(), arrived);
    if let Some(arrived) = arrived {
        assert_eq!(arrived.encoded_len(), arrived.to_bytes().len());
        // A received pair is canonical: sending and receiving it again changes nothing.
        assert_eq!(received(&arrived.to_bytes()).unwrap(), arrived);
        assert_eq!(EncodedKv::from_encoded(arrived.to_bytes()), arrived);
    }
}

proptest! {
    #[test]
    fn round_trip(kvs in prop::collection::vec(some_kv(), 0..8)) {
        let encoded: Vec<_> = kvs.iter().map(EncodedKv::encode).collect();
        let answer = RangeResponse { kvs: encoded.clone(), count: kvs.len() as i64, ..Default::default() };
        let back = RangeResponse::decode(Bytes::from(answer.encode_to_vec())).unwrap();
        prop_assert_eq!(&back, &answer);
        prop_assert_eq!(back.encode_to_vec(), answer.encode_to_vec());
        for (kv, (sent, got)) in kvs.iter().zip(encoded.iter().zip(&back.kvs)) {
            prop_assert_eq!(sent.to_bytes(), kv.encode_to_vec());
            prop_assert_eq!(sent.to_bytes(), got.to_bytes());
            prop_assert_eq!(&got.decode().unwrap(), kv);
            prop_assert_eq!(got.view().unwrap(), kv.view());
            prop_assert_eq!(sent.view().unwrap(), kv.view());
            prop_assert_eq!(format!("{sent:?}"), format!("{got:?}"));
        }
    }

    #[test]
    fn any_order_and_number_of_fields(fields in prop::collection::vec(some_field(), 0..12), cut in 0usize..400) {
        let bytes: Vec<u8> = fields.iter().flat_map(|(_, field)| field.clone()).collect();
        let plain = KeyValue::decode(bytes.as_slice()).unwrap();
        let unknown = fields.iter().filter(|(tag, _)| *tag > 6).flat_map(|(_, field)| field.clone()).collect();
        let expected: Vec<u8> = [plain.encode_to_vec(), unknown].concat();
        prop_assert_eq!(received(&bytes).unwrap().to_bytes(), expected);
        check_any(&bytes, cut);
    }

    #[test]
    fn any_bytes(bytes in prop::collection::vec(any::<u8>(), 0..64), cut in 0usize..70) {
        check_any(&bytes, cut);
        let _ = RangeResponse::decode(bytes.as_slice());
        let _ = internal::Entry::decode(bytes.as_slice());
    }

    #[test]
    fn damaged_encodings(kv in some_kv(), at in any::<prop::sample::Index>(), byte in any::<u8>(), length in any::<prop::sample::Index>()) {
        let mut bytes = kv.encode_to_vec();
        prop_assume!(!bytes.is_empty());
        let at = at.index(bytes.len());
        bytes[at] = byte;
        check_any(&bytes, at);
        check_any(&bytes[..length.index(bytes.len())], at);
    }
}
