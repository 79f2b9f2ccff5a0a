//! The key or range under which a request is reported, in the slow request log and by `quorate top`. Nothing else is taken from a request,
//! so no report can contain a value or a password. Of a response, only the number of deleted keys is taken.

use std::any::Any;

use bytes::Bytes;
use prost::Message;

use super::fields;
use crate::proto::etcdserverpb::request_op::Request;
use crate::proto::etcdserverpb::response_op::Response;
use crate::proto::etcdserverpb::{DeleteRangeRequest, DeleteRangeResponse, PutRequest, RangeRequest, RequestOp, TxnRequest, TxnResponse};
use crate::proto::v3electionpb::{CampaignRequest, LeaderRequest, ProclaimRequest, ResignRequest};
use crate::proto::v3lockpb::{LockRequest, UnlockRequest};

/// Both fields are empty for a request without keys.
#[derive(Default)]
pub(crate) struct RequestKeys {
    pub key: Bytes,
    pub range_end: Bytes,
}

impl RequestKeys {
    fn new(key: &Bytes, range_end: &Bytes) -> RequestKeys {
        RequestKeys { key: key.clone(), range_end: range_end.clone() }
    }

    /// The keys of an encoded request to the method with this name. Empty if the request cannot be decoded.
    pub fn decode(method: &str, message: Bytes) -> RequestKeys {
        // A long request has so many fields that decoding all of it again would block this thread. Decode only the first operation of a
        // Txn; any other long request is reported without keys.
        if fields::is_long(method, &message) {
            let first = fields::first_operation(&message).filter(|_| method == "Txn").and_then(|first| RequestOp::decode(first).ok());
            return RequestKeys::of_txn(&TxnRequest { success: Vec::from_iter(first), ..TxnRequest::default() });
        }

        let single = |key| RequestKeys { key, range_end: Bytes::new() };
        let keys = match method {
            "Range" | "RangeStream" => RangeRequest::decode(message).map(|range| RequestKeys::new(&range.key, &range.range_end)),
            "Put" => PutRequest::decode(message).map(|put| single(put.key)),
            "DeleteRange" => DeleteRangeRequest::decode(message).map(|delete| RequestKeys::new(&delete.key, &delete.range_end)),
            "Txn" => TxnRequest::decode(message).map(|txn| RequestKeys::of_txn(&txn)),
            "Lock" => LockRequest::decode(message).map(|lock| single(lock.name)),
            "Unlock" => UnlockRequest::decode(message).map(|unlock| single(unlock.key)),
            "Campaign" => CampaignRequest::decode(message).map(|campaign| single(campaign.name)),
            "Proclaim" => ProclaimRequest::decode(message).map(|proclaim| single(proclaim.leader.unwrap_or_default().name)),
            "Resign" => ResignRequest::decode(message).map(|resign| single(resign.leader.unwrap_or_default().name)),
            "Leader" | "Observe" => LeaderRequest::decode(message).map(|leader| single(leader.name)),
            _ => return RequestKeys::default(),
        };
        keys.unwrap_or_default()
    }

    /// The keys of the first operation of `success`, or else of `failure`, or else of the first comparison. If that operation is a Txn, the
    /// same rule applies to it.
    pub fn of_txn(mut txn: &TxnRequest) -> RequestKeys {
        loop {
            match txn.success.iter().chain(&txn.failure).find_map(|operation| operation.request.as_ref()) {
                Some(Request::RequestTxn(nested)) => txn = nested,
                Some(Request::RequestRange(range)) => return RequestKeys::new(&range.key, &range.range_end),
                Some(Request::RequestPut(put)) => return RequestKeys::new(&put.key, &Bytes::new()),
                Some(Request::RequestDeleteRange(delete)) => return RequestKeys::new(&delete.key, &delete.range_end),
                None => return txn.compare.first().map(|first| RequestKeys::new(&first.key, &first.range_end)).unwrap_or_default(),
            }
        }
    }
}

/// The number of keys that a DeleteRange or a Txn has deleted; 0 for any other response.
pub(crate) fn deleted_keys(response: &dyn Any) -> u64 {
    if let Some(delete) = response.downcast_ref::<DeleteRangeResponse>() {
        return delete.deleted.unsigned_abs();
    }
    let responses = response.downcast_ref::<TxnResponse>().into_iter().flat_map(|txn| &txn.responses);
    let deleted = responses.map(|operation| match &operation.response {
        Some(Response::ResponseDeleteRange(delete)) => deleted_keys(delete),
        Some(Response::ResponseTxn(nested)) => deleted_keys(nested),
        _ => 0,
    });
    deleted.sum()
}
