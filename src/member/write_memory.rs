//! Measures the memory that a Txn or DeleteRange needs for the pairs that it returns, and for the keys that it deletes. This happens before
//! the write is proposed, because once it is in the log, every member has to apply it.
//!
//! The *ceiling* is the setting `memory-ceiling`. A write whose memory would exceed it is refused. Otherwise a write with a large result
//! waits until the memory pool for clients has room for that result. The *bound* is a limit on the memory of the state: it is derived from
//! the ceiling, and the store counts as full once the state reaches it.

use super::Member;
use super::memory::deletion_bytes;
use crate::budget::memory::{Account, Charge};
use crate::error::Result;
use crate::proto::etcdserverpb::request_op::Request;
use crate::proto::etcdserverpb::{DeleteRangeRequest, RequestOp, TxnRequest};
use crate::state::auth::Caller;
use crate::state::mvcc::KeyRange;
use crate::state::mvcc::allowance::Allowance;
use crate::state::mvcc::response_size::{FEW_PAIRS, costlier_branch, has_filter, result_bytes, txn_pairs};
use crate::util::sync::lock;

const SMALLER_RESULT: &str = "ask for fewer keys, or leave out prev_kv";
const SMALLER_DELETE: &str = "delete smaller ranges, and compact the history after each";

impl Member {
    /// Reserves the memory for a Txn's result, and waits for it if necessary. Returns `None`, without waiting, if the result is small or
    /// the Txn will be refused later as invalid or not permitted.
    ///
    /// # Errors
    /// A refusal if the result would exceed the ceiling, or if too many requests are already waiting for memory.
    pub async fn reserve_txn_result(&self, caller: &Caller, request: &TxnRequest, account: &Account) -> Result<Option<Charge>> {
        // A Txn that will be refused anyway is not measured. Measuring would take time, and would reveal the size of keys that the caller
        // may not read.
        let is_permitted = || self.machine.check_access(|auth| auth.check_txn(caller, request, &lock(&self.machine.lessor))).is_ok();
        if txn_pairs(request) <= FEW_PAIRS || self.proposer.checked_txn(request.clone()).await.is_err() || !is_permitted() {
            return Ok(None);
        }

        let store = self.store();
        // `estimate` returns `None` if the Txn covers more than a few keys. Such a Txn is measured on the blocking pool.
        let is_quick_to_measure = store.estimate(|estimate| estimate.add_txn(request)).is_some();
        let bytes = if is_quick_to_measure {
            result_bytes(request, &store, &Allowance::default())?
        } else {
            let request = request.clone();
            let measure = move |allowance: &Allowance| {
                // `long_reads` interrupts a read that has used up its allowance, and calls it again once it has a *turn*, one of a few
                // permits. The measurement would start over after each interruption, so in a turn it runs without a limit.
                allowance.lift_in_turn();
                result_bytes(&request, &store, allowance)
            };
            self.long_reads.run(measure).await?
        };
        // The measurement ignores revision filters. If the Txn has one, `bytes` may be a gross overestimate, so do not refuse the Txn.
        if !has_filter(request) {
            account.memory.check_ceiling(bytes, SMALLER_RESULT)?;
        }
        account.reserve_result(bytes).await
    }

    /// As [`reserve_txn_result`](Self::reserve_txn_result), for a DeleteRange.
    pub async fn reserve_delete_result(&self, caller: &Caller, request: &DeleteRangeRequest, account: &Account) -> Result<Option<Charge>> {
        if !request.prev_kv {
            return Ok(None);
        }
        let success = vec![RequestOp { request: Some(Request::RequestDeleteRange(request.clone())) }];
        Box::pin(self.reserve_txn_result(caller, &TxnRequest { success, ..TxnRequest::default() }, account)).await
    }

    /// Refuses a delete whose tombstones would exceed the ceiling. That can happen only in a store that has outgrown its
    /// [bound](super::memory) on memory, because the bound leaves room for deleting all keys.
    pub(super) fn check_delete_memory(&self, request: &DeleteRangeRequest) -> Result<()> {
        self.check_deleted_keys(|| self.keys_in_range(request))
    }

    /// As [`check_delete_memory`](Self::check_delete_memory), for the deletes of a Txn.
    pub(super) fn check_txn_memory(&self, request: &TxnRequest) -> Result<()> {
        let keys = |op: &Request| if let Request::RequestDeleteRange(delete) = op { self.keys_in_range(delete) } else { 0 };
        self.check_deleted_keys(|| costlier_branch(request, &keys))
    }

    fn keys_in_range(&self, request: &DeleteRangeRequest) -> usize {
        self.store().keys_in(&KeyRange::new(&request.key, &request.range_end))
    }

    /// Refuses a write if deleting `keys` keys would exceed the ceiling. The write passes, and `keys` is not called, if no ceiling is set
    /// or the store is below its bound.
    fn check_deleted_keys(&self, keys: impl FnOnce() -> usize) -> Result<()> {
        let memory = &self.options.budget.memory;
        if memory.ceiling.as_ref().is_none_or(|ceiling| !ceiling.is_full()) {
            return Ok(());
        }
        memory.check_ceiling(deletion_bytes(&self.ctx, keys()), SMALLER_DELETE)
    }
}
