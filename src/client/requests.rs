//! Builders for etcd's request messages. Keys and values of type `impl AsRef<[u8]>` are copied, so they may be borrowed.

use bytes::Bytes;

use super::events::decode;
use super::prefix_range;
use crate::error::Result;
use crate::proto::KeyValue;
use crate::proto::authpb::{Permission, permission};
use crate::proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use crate::proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use crate::proto::etcdserverpb::request_op::Request;
use crate::proto::etcdserverpb::response_op::Response;
use crate::proto::etcdserverpb::watch_create_request::FilterType;
use crate::proto::etcdserverpb::{
    Compare, DeleteRangeRequest, PutRequest, RangeRequest, RangeResponse, RequestOp, TxnRequest, TxnResponse, WatchCreateRequest,
};
use crate::util::setters::setters;

pub(super) fn copied(bytes: impl AsRef<[u8]>) -> Bytes {
    Bytes::copy_from_slice(bytes.as_ref())
}

/// The constructors of the messages that have a `key` and a `range_end`.
macro_rules! key_ranges {
    ($($type:ident),*) => {$(
        impl $type {
            /// Selects one key.
            pub fn key(key: impl AsRef<[u8]>) -> Self {
                $type { key: copied(key), ..Default::default() }
            }

            /// Selects all keys with a prefix. An empty prefix means all keys.
            pub fn prefix(prefix: impl AsRef<[u8]>) -> Self {
                let (key, range_end) = prefix_range(copied(prefix));
                $type { key, range_end, ..Default::default() }
            }

            /// Selects the keys from `start` up to, but not including, `end`.
            pub fn range(start: impl AsRef<[u8]>, end: impl AsRef<[u8]>) -> Self {
                $type { key: copied(start), range_end: copied(end), ..Default::default() }
            }
        }
    )*};
}

key_ranges!(RangeRequest, DeleteRangeRequest, WatchCreateRequest, Permission);

impl PutRequest {
    /// A put without a lease.
    pub fn new(key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Self {
        PutRequest { key: copied(key), value: copied(value), ..PutRequest::default() }
    }

    setters! { with_lease(lease: i64); with_prev_kv(prev_kv: bool); with_ignore_lease(ignore_lease: bool); }
}

impl RangeRequest {
    setters! {
        with_limit(limit: i64);
        with_revision(revision: i64);
        with_serializable(serializable: bool);
        with_keys_only(keys_only: bool);
        with_count_only(count_only: bool);
    }

    /// Sorts the result.
    #[must_use]
    pub fn with_sort(self, target: SortTarget, order: SortOrder) -> Self {
        RangeRequest { sort_target: target as i32, sort_order: order as i32, ..self }
    }
}

impl DeleteRangeRequest {
    setters! { with_prev_kv(prev_kv: bool); }
}

impl WatchCreateRequest {
    setters! { with_start_revision(start_revision: i64); with_prev_kv(prev_kv: bool); with_progress_notify(progress_notify: bool); }

    /// Filters out one kind of event.
    #[must_use]
    pub fn with_filter(mut self, filter: FilterType) -> Self {
        self.filters.push(filter as i32);
        self
    }
}

impl Permission {
    /// Sets the type of access that is granted. The default is read access.
    #[must_use]
    pub fn with_access(self, access: permission::Type) -> Self {
        Permission { perm_type: access as i32, ..self }
    }
}

impl TxnRequest {
    /// Creates a transaction with no conditions and no operations.
    pub fn new() -> Self {
        TxnRequest::default()
    }

    /// Adds a condition.
    #[must_use]
    pub fn when(mut self, condition: Compare) -> Self {
        self.compare.push(condition);
        self
    }

    /// Adds an operation to execute if all conditions hold.
    #[must_use]
    pub fn then(mut self, operation: impl Into<RequestOp>) -> Self {
        self.success.push(operation.into());
        self
    }

    /// Adds an operation to execute if any condition does not hold.
    #[must_use]
    pub fn otherwise(mut self, operation: impl Into<RequestOp>) -> Self {
        self.failure.push(operation.into());
        self
    }
}

macro_rules! operations {
    ($($type:ident => $variant:ident),*) => {$(
        impl From<$type> for RequestOp {
            fn from(request: $type) -> RequestOp {
                RequestOp { request: Some(Request::$variant(request)) }
            }
        }
    )*};
}

operations!(RangeRequest => RequestRange, PutRequest => RequestPut, DeleteRangeRequest => RequestDeleteRange, TxnRequest => RequestTxn);

impl Compare {
    /// A condition that the key was created at this revision; 0 means that it does not exist.
    pub fn create_revision_is(key: impl AsRef<[u8]>, revision: i64) -> Compare {
        Compare::equal(copied(key), CompareTarget::Create, TargetUnion::CreateRevision(revision))
    }

    /// A condition that the key was last modified at this revision; 0 means that it does not exist.
    pub fn mod_revision_is(key: impl AsRef<[u8]>, revision: i64) -> Compare {
        Compare::equal(copied(key), CompareTarget::Mod, TargetUnion::ModRevision(revision))
    }

    /// A condition that the key has not changed since it was read.
    pub fn unchanged(kv: &KeyValue) -> Compare {
        Compare::mod_revision_is(kv.key.clone(), kv.mod_revision)
    }

    /// A condition that the key does not exist.
    pub fn missing(key: impl AsRef<[u8]>) -> Compare {
        Compare::create_revision_is(copied(key), 0)
    }

    /// A condition that the key exists.
    pub fn exists(key: impl AsRef<[u8]>) -> Compare {
        // `missing` tests that the create revision equals 0. Test that it is greater instead.
        Compare::missing(key).with_result(CompareResult::Greater)
    }

    /// A condition that the key exists, and has this value.
    pub fn value_is(key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Compare {
        Compare::equal(copied(key), CompareTarget::Value, TargetUnion::Value(copied(value)))
    }

    /// A condition that the key has this version: the number of its puts, including the one that created it.
    pub fn version_is(key: impl AsRef<[u8]>, version: i64) -> Compare {
        Compare::equal(copied(key), CompareTarget::Version, TargetUnion::Version(version))
    }

    /// A condition that the key is attached to this lease; 0 means no lease.
    pub fn lease_is(key: impl AsRef<[u8]>, lease: i64) -> Compare {
        Compare::equal(copied(key), CompareTarget::Lease, TargetUnion::Lease(lease))
    }

    /// Replaces "is equal to" with another relation.
    #[must_use]
    pub fn with_result(self, result: CompareResult) -> Compare {
        Compare { result: result as i32, ..self }
    }

    fn equal(key: Bytes, target: CompareTarget, value: TargetUnion) -> Compare {
        let result = CompareResult::Equal as i32;
        let target = target as i32;
        let target_union = Some(value);
        Compare { result, target, key, target_union, ..Compare::default() }
    }
}

impl RangeResponse {
    /// The keys and values, decoded.
    ///
    /// # Errors
    /// `Failed` if the server has sent a malformed pair.
    pub fn key_values(&self) -> Result<Vec<KeyValue>> {
        self.kvs.iter().map(decode).collect()
    }
}

impl TxnResponse {
    /// The response to the operation at `index` of the executed branch, if that is a range.
    pub fn range(&self, index: usize) -> Option<&RangeResponse> {
        match self.responses.get(index)?.response.as_ref()? {
            Response::ResponseRange(range) => Some(range),
            _ => None,
        }
    }
}
