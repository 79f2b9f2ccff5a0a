//! Conditional writes, each as one transaction: create if absent, compare-and-swap, compare-and-delete.

use bytes::Bytes;

use super::events::decode;
use super::{Client, Result, revision_of};
use crate::error::Error;
use crate::proto::KeyValue;
use crate::proto::etcdserverpb::{Compare, DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest, TxnResponse};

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
    /// Puts a key unless it exists.
    ///
    /// # Errors
    /// As [`put`](Self::put).
    pub async fn create(&self, key: impl Into<Bytes>, value: impl Into<Bytes>) -> Result<Swap> {
        self.create_with(PutRequest { key: key.into(), value: value.into(), ..PutRequest::default() }).await
    }

    /// As [`create`](Self::create), with all options of a put.
    ///
    /// # Errors
    /// As [`put`](Self::put).
    pub async fn create_with(&self, request: PutRequest) -> Result<Swap> {
        let key = request.key.clone();
        self.swap(key.clone(), Compare::create_revision_is(key, 0), request.into()).await
    }

    /// Puts a key if its `mod_revision` equals the given one; 0 means that the key must not exist.
    ///
    /// # Errors
    /// As [`put`](Self::put). If the outcome is unknown, read the key again.
    ///
    /// ```
    /// # fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
    /// # let dir = tempfile::tempdir()?;
    /// # let mut config = quorate::Config::default();
    /// # config.data_dir = Some(dir.path().into());
    /// # config.listen_client_urls.clear();
    /// # config.listen_peer_urls.clear();
    /// # let server = quorate::Server::start(config).await?;
    /// # let client = server.client();
    /// use quorate::client::Swap;
    /// assert!(client.create("counter", "1").await?.is_done());
    /// let read = client.get("counter").await?.expect("the key was just created");
    /// assert_eq!(client.compare_and_swap("counter", read.mod_revision, "2").await?, Swap::Done { revision: 3 });
    /// let late = client.compare_and_swap("counter", read.mod_revision, "2").await?;
    /// assert!(matches!(late, Swap::Differs { current: Some(kv) } if kv.value == "2"));
    /// # server.shutdown().await?;
    /// # Ok(())
    /// # })
    /// # }
    /// ```
    pub async fn compare_and_swap(&self, key: impl Into<Bytes>, mod_revision: i64, value: impl Into<Bytes>) -> Result<Swap> {
        self.compare_and_swap_with(mod_revision, PutRequest { key: key.into(), value: value.into(), ..PutRequest::default() }).await
    }

    /// As [`compare_and_swap`](Self::compare_and_swap), with all options of a put.
    ///
    /// # Errors
    /// As [`put`](Self::put).
    pub async fn compare_and_swap_with(&self, mod_revision: i64, request: PutRequest) -> Result<Swap> {
        let key = request.key.clone();
        self.swap(key.clone(), Compare::mod_revision_is(key, mod_revision), request.into()).await
    }

    /// Deletes a key if its `mod_revision` equals the given one. With 0, a missing key gives `Done`, although nothing is deleted.
    ///
    /// # Errors
    /// As [`put`](Self::put).
    pub async fn compare_and_delete(&self, key: impl Into<Bytes>, mod_revision: i64) -> Result<Swap> {
        let key = key.into();
        let delete = DeleteRangeRequest { key: key.clone(), ..DeleteRangeRequest::default() };
        self.swap(key.clone(), Compare::mod_revision_is(key, mod_revision), delete.into()).await
    }

    async fn swap(&self, key: Bytes, condition: Compare, write: RequestOp) -> Result<Swap> {
        let read = RangeRequest { key, ..RangeRequest::default() };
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
