//! Conditional writes, each as one transaction: create if absent, compare-and-swap, compare-and-delete.

use super::events::decode;
use super::{Client, Result, revision_of};
use crate::error::Error;
use crate::proto::KeyValue;
use crate::proto::etcdserverpb::{Compare, PutRequest, RangeRequest, RequestOp, TxnRequest, TxnResponse};

/// The outcome of a conditional write.
#[derive(Clone, Debug, PartialEq, Eq)]
#[must_use = "the key may not have been written"]
pub enum Swap {
    /// The condition was true, and the put or delete was executed.
    Done {
        /// The store's revision after the write. For a put, this is the key's new `mod_revision`.
        revision: i64,
    },
    /// The condition was false, and nothing was changed.
    Differs {
        /// The current key and value; `None` if the key does not exist.
        current: Option<KeyValue>,
    },
}

impl Swap {
    /// Whether the put or delete was executed.
    pub fn is_done(&self) -> bool {
        matches!(self, Swap::Done { .. })
    }
}

/// # Conditional writes
impl Client {
    /// As [`Key::create`](super::Key::create), with all options of a put.
    ///
    /// # Errors
    /// As [`Key::put`](super::Key::put).
    pub async fn create_with(&self, request: PutRequest) -> Result<Swap> {
        self.swap(Compare::create_revision_is(&request.key, 0), request.into()).await
    }

    /// As [`Key::compare_and_swap`](super::Key::compare_and_swap), with all options of a put.
    ///
    /// # Errors
    /// As [`Key::put`](super::Key::put).
    pub async fn compare_and_swap_with(&self, mod_revision: i64, request: PutRequest) -> Result<Swap> {
        self.swap(Compare::mod_revision_is(&request.key, mod_revision), request.into()).await
    }

    /// Executes `write` if `condition` holds, and otherwise reads the condition's key.
    pub(super) async fn swap(&self, condition: Compare, write: RequestOp) -> Result<Swap> {
        let read = RangeRequest { key: condition.key.clone(), ..RangeRequest::default() };
        let response = self.txn(TxnRequest::new().when(condition).then(write).otherwise(read)).await?;
        if response.succeeded {
            return Ok(Swap::Done { revision: revision_of(&response.header) });
        }
        Ok(Swap::Differs { current: first_of(&response, 0)? })
    }
}

/// The first key-value pair in the response to the range operation at `index` of a transaction.
pub(super) fn first_of(response: &TxnResponse, index: usize) -> Result<Option<KeyValue>> {
    let range = response.range(index).ok_or_else(|| Error::Failed("the response to a transaction does not match its request".into()))?;
    range.kvs.first().map(decode).transpose()
}
