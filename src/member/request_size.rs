//! Computes a request's size for `max-request-bytes`. The size is that of the entry in etcd's log, so that quorate and etcd reject the same
//! requests.
//!
//! ```text
//! etcd's entry, an InternalRaftRequest:   header { ID }        put { key, value, .. }
//!                                         2 + 1 + 1 + 9 bytes  1 + length of the length + length
//! ```
//!
//! With authentication enabled, etcd adds the caller's user name, which is omitted here. Changes to users and roles may count a few bytes
//! more here, but never come near the limit.

use crate::proto::internal::command::Op;

/// The size of etcd's request header. It consists of the header's tag (2 bytes), its length (1), the tag of its ID (1), and the ID. The ID
/// starts with two bytes of the member id, so as a varint it takes nine bytes on half of all members and ten on the rest. Nine is used
/// here, so that every request that some etcd member would accept is accepted.
const HEADER_BYTES: usize = 2 + 1 + 1 + 9;

/// The size of a request, in bytes.
pub(super) fn request_bytes(op: &Op) -> usize {
    // `Op` wraps the same messages as etcd, under field tags of the same length, except that the tag of `Alarm` is one byte longer here.
    let extra_tag_bytes = usize::from(matches!(op, Op::Alarm(_)));
    HEADER_BYTES + op.encoded_len() - extra_tag_bytes
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::proto::etcdserverpb::{
        AlarmRequest, CompactionRequest, DeleteRangeRequest, LeaseGrantRequest, LeaseRevokeRequest, PutRequest, RequestOp, TxnRequest,
        request_op,
    };

    /// The first case is the largest put that etcd accepts with nine-byte IDs and the default limit of 1.5 MiB.
    #[test]
    fn sizes_match_etcd() {
        let put = |len: usize| PutRequest { key: "k".into(), value: vec![b'v'; len].into(), ..PutRequest::default() };
        let delete = DeleteRangeRequest { key: "a".into(), range_end: "b".into(), prev_kv: true };
        let op = RequestOp { request: Some(request_op::Request::RequestPut(put(1))) };
        let largest = PutRequest { key: "big".into(), value: vec![b'v'; 1_572_838].into(), ..PutRequest::default() };
        for (op, size) in [
            (Op::Put(largest), 3 << 19),
            (Op::Put(put(0)), 18),
            (Op::Put(put(1)), 21),
            (Op::Put(put(200)), 222),
            (Op::Put(put(1 << 20)), (1 << 20) + 24),
            (Op::DeleteRange(delete), 23),
            (Op::Txn(TxnRequest { success: vec![op], ..TxnRequest::default() }), 25),
            (Op::Compaction(CompactionRequest { revision: 300, physical: true }), 20),
            (Op::LeaseGrant(LeaseGrantRequest { ttl: 60, id: 1 }), 19),
            (Op::LeaseRevoke(LeaseRevokeRequest { id: -1 }), 26),
            (Op::Alarm(AlarmRequest { action: 1, member_id: 0, alarm: 1 }), 19),
        ] {
            assert_eq!(request_bytes(&op), size);
        }
    }
}
