//! Namespaces, as in etcd's namespace package: the keys with a prefix appear as the whole key space.
//!
//! The prefix is added to the keys of requests and removed from those of responses; a range to the end of the key space stops at the end of
//! the prefix. Leases are shared by all namespaces, but a lease lists only the attached keys that are inside the namespace.
//!
//! ```text
//! namespace a/:   put k          -> put a/k
//!                 range \0 .. \0 -> range a/\0 .. a0
//!                 a/k changed    -> k changed
//! ```

use bytes::Bytes;

use super::events::{WatchEvent, WatchMessage, decode};
use super::{LeaseTime, Result, first_key, prefix_end};
use crate::error::ApplyError;
use crate::proto::EncodedKv;
use crate::proto::etcdserverpb::request_op::Request;
use crate::proto::etcdserverpb::response_op::Response;
use crate::proto::etcdserverpb::{
    DeleteRangeRequest, DeleteRangeResponse, PutRequest, PutResponse, RangeRequest, RangeResponse, RequestOp, TxnRequest, TxnResponse,
    WatchCreateRequest,
};

/// A prefix that is not empty.
#[derive(Clone, Debug)]
pub(super) struct Namespace(Bytes);

impl Namespace {
    /// The namespace `prefix` within `outer`; `None` if both are empty.
    pub fn within(outer: Option<&Namespace>, prefix: Bytes) -> Option<Namespace> {
        let whole = match outer {
            Some(outer) => outer.prefixed(&prefix),
            None => prefix,
        };
        (!whole.is_empty()).then_some(Namespace(whole))
    }

    pub fn prefixed(&self, key: &[u8]) -> Bytes {
        [&self.0[..], key].concat().into()
    }

    /// Converts a key of the namespace `from` to the name of the same key in the namespace `to`.
    ///
    /// # Errors
    /// `Config` if the key lies outside `to`.
    #[cfg(feature = "serde")]
    pub fn translate(key: &[u8], from: Option<&Namespace>, to: Option<&Namespace>) -> Result<Bytes> {
        let whole = from.map_or_else(|| Bytes::copy_from_slice(key), |from| from.prefixed(key));
        match to {
            None => Ok(whole),
            Some(to) if whole.starts_with(&to.0) => Ok(to.strip(&whole)),
            Some(to) => Err(crate::Error::Config(format!(
                "\"{}\" is outside the namespace \"{}\" of the transaction or view; begin that with a client that sees the key",
                whole.escape_ascii(),
                to.0.escape_ascii()
            ))),
        }
    }

    /// Prefixes a key. An empty key is rejected here, because the store would accept it once it has the prefix.
    fn key(&self, key: &[u8]) -> Result<Bytes> {
        if key.is_empty() { Err(ApplyError::EmptyKey.into()) } else { Ok(self.prefixed(key)) }
    }

    /// Converts a range's end. An empty end, which selects a single key, stays empty. A zero byte, which means the end of the key space,
    /// becomes the first key after the namespace.
    fn end(&self, end: &Bytes) -> Bytes {
        match &end[..] {
            [] => Bytes::new(),
            [0] => prefix_end(&self.0),
            _ => self.prefixed(end),
        }
    }

    pub fn put(&self, request: PutRequest) -> Result<PutRequest> {
        Ok(PutRequest { key: self.key(&request.key)?, ..request })
    }

    pub fn range(&self, request: RangeRequest) -> Result<RangeRequest> {
        Ok(RangeRequest { key: self.key(&request.key)?, range_end: self.end(&request.range_end), ..request })
    }

    pub fn delete(&self, request: DeleteRangeRequest) -> Result<DeleteRangeRequest> {
        Ok(DeleteRangeRequest { key: self.key(&request.key)?, range_end: self.end(&request.range_end), ..request })
    }

    /// # Errors
    /// A key is empty, or the transaction is nested deeper than servers accept.
    pub fn txn(&self, request: TxnRequest) -> Result<TxnRequest> {
        self.nested_txn(request, crate::state::mvcc::txn::NESTING_MAX)
    }

    /// `depth` is the number of levels of nesting that are still allowed, including this one.
    fn nested_txn(&self, mut request: TxnRequest, depth: usize) -> Result<TxnRequest> {
        let deeper = depth.checked_sub(1).ok_or(ApplyError::TooManyOps)?;
        for compare in &mut request.compare {
            compare.key = self.key(&compare.key)?;
            compare.range_end = self.end(&compare.range_end);
        }
        for RequestOp { request } in request.success.iter_mut().chain(&mut request.failure) {
            *request = match request.take() {
                Some(Request::RequestRange(range)) => Some(Request::RequestRange(self.range(range)?)),
                Some(Request::RequestPut(put)) => Some(Request::RequestPut(self.put(put)?)),
                Some(Request::RequestDeleteRange(delete)) => Some(Request::RequestDeleteRange(self.delete(delete)?)),
                Some(Request::RequestTxn(txn)) => Some(Request::RequestTxn(self.nested_txn(txn, deeper)?)),
                None => None,
            };
        }
        Ok(request)
    }

    pub fn watch(&self, request: WatchCreateRequest) -> WatchCreateRequest {
        // Unlike other requests, a watch may have an empty key. `first_key` turns that into the smallest key.
        WatchCreateRequest { key: self.prefixed(&first_key(&request.key)), range_end: self.end(&request.range_end), ..request }
    }

    // ---- Responses

    /// Removes the prefix. A key outside the namespace is returned unchanged.
    pub fn strip(&self, key: &Bytes) -> Bytes {
        if key.starts_with(&self.0) { key.slice(self.0.len()..) } else { key.clone() }
    }

    fn strip_kv(&self, kv: &EncodedKv) -> Result<EncodedKv> {
        let mut kv = decode(kv)?;
        kv.key = self.strip(&kv.key);
        Ok(EncodedKv::encode(&kv))
    }

    fn strip_all(&self, kvs: &mut [EncodedKv]) -> Result<()> {
        for kv in kvs {
            *kv = self.strip_kv(kv)?;
        }
        Ok(())
    }

    pub fn strip_range(&self, mut response: RangeResponse) -> Result<RangeResponse> {
        self.strip_all(&mut response.kvs)?;
        Ok(response)
    }

    pub fn strip_put(&self, mut response: PutResponse) -> Result<PutResponse> {
        response.prev_kv = response.prev_kv.map(|kv| self.strip_kv(&kv)).transpose()?;
        Ok(response)
    }

    pub fn strip_delete(&self, mut response: DeleteRangeResponse) -> Result<DeleteRangeResponse> {
        self.strip_all(&mut response.prev_kvs)?;
        Ok(response)
    }

    pub fn strip_txn(&self, mut response: TxnResponse) -> Result<TxnResponse> {
        for op in &mut response.responses {
            op.response = match op.response.take() {
                Some(Response::ResponseRange(range)) => Some(Response::ResponseRange(self.strip_range(range)?)),
                Some(Response::ResponsePut(put)) => Some(Response::ResponsePut(self.strip_put(put)?)),
                Some(Response::ResponseDeleteRange(delete)) => Some(Response::ResponseDeleteRange(self.strip_delete(delete)?)),
                // The recursion is bounded, because the response is nested as deeply as the request.
                Some(Response::ResponseTxn(txn)) => Some(Response::ResponseTxn(self.strip_txn(txn)?)),
                None => None,
            };
        }
        Ok(response)
    }

    pub fn strip_message(&self, mut message: WatchMessage) -> WatchMessage {
        if let WatchMessage::Events(events) = &mut message {
            for WatchEvent { kv, prev_kv, .. } in events {
                kv.key = self.strip(&kv.key);
                if let Some(prev) = prev_kv {
                    prev.key = self.strip(&prev.key);
                }
            }
        }
        message
    }

    pub fn strip_lease(&self, mut lease: LeaseTime) -> LeaseTime {
        lease.keys.retain(|key| key.starts_with(&self.0));
        for key in &mut lease.keys {
            *key = self.strip(key);
        }
        lease
    }
}
