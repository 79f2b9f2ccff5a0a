//! The calls of etcd's KV and Watch services. They apply the client's namespace, and its *gate*: a node's switch that fails calls at once
//! while the store cannot serve them. Writes pass the gate in `check_writable`, and linearizable reads in `Gate::read`.

use super::Client;
use super::backend::ClientBackend;
use super::gate::{self, Gate};
use super::resume::{Cursor, SeenHistory};
use super::watch::Watcher;
use crate::error::Result;
use crate::proto::KeyValue;
use crate::proto::etcdserverpb::{
    CompactionRequest, CompactionResponse, DeleteRangeRequest, DeleteRangeResponse, PutRequest, PutResponse, RangeRequest, RangeResponse,
    TxnRequest, TxnResponse, WatchCreateRequest,
};

/// # etcd's requests
impl Client {
    /// As [`Key::put`](super::Key::put), with all options of a request.
    ///
    /// # Errors
    /// As [`Key::put`](super::Key::put).
    pub async fn put_with(&self, request: PutRequest) -> Result<PutResponse> {
        self.check_writable().await?;
        let Some(namespace) = &self.namespace else { return self.backend.put(request).await };
        namespace.strip_put(self.backend.put(namespace.put(request)?).await?)
    }

    /// Reads keys. The response contains [`EncodedKv`](crate::proto::EncodedKv)s; `decode` them.
    ///
    /// A `serializable` read returns the data of one member, even without a leader. After a failover, the data may be older than the result
    /// of an earlier read. A node's client serves such a read from the node's mirror if the mirror has the keys, and either there is no
    /// quorum or no server responds within 0.5 s.
    ///
    /// # Errors
    /// etcd's errors as [`Error::Apply`](crate::Error::Apply).
    pub async fn range(&self, request: RangeRequest) -> Result<RangeResponse> {
        self.range_within(request, usize::MAX).await
    }

    /// As [`range`](Self::range). A remote response of more than `bytes_max` is not transferred, and fails with `ResponseTooLarge`.
    pub(super) async fn range_within(&self, request: RangeRequest, bytes_max: usize) -> Result<RangeResponse> {
        let request = match &self.namespace {
            Some(namespace) => namespace.range(request)?,
            None => request,
        };
        let response = match &self.gate {
            Some(gate) => Box::pin(self.gated_range(gate, request, bytes_max)).await?,
            None => self.backend.range(request, bytes_max).await?,
        };
        let Some(namespace) = &self.namespace else { return Ok(response) };
        namespace.strip_range(response)
    }

    async fn gated_range(&self, gate: &Gate, request: RangeRequest, bytes_max: usize) -> Result<RangeResponse> {
        if !request.serializable {
            return gate.read(self.backend.range(request, bytes_max)).await;
        }
        // Only the node's own client, which is the one with a `Routed` backend, may read the mirror. Other callers have their own
        // permissions.
        let (Some(mirror), ClientBackend::Routed(_)) = (gate.mirror(), &self.backend) else {
            return self.backend.range(request, bytes_max).await;
        };

        // The servers get a head start, unless they are known to be unavailable. If the mirror cannot answer, `mirrored` yields `None`, and
        // only the servers' response counts.
        let mirrored = async {
            if !gate.refuses_reads() {
                self.sleep(gate::MIRROR_DELAY).await.ok()?;
            }
            mirror.answer(&request).await
        };
        tokio::select! {
            biased;
            Some(response) = mirrored => Ok(response),
            response = self.backend.range(request.clone(), bytes_max) => response,
        }
    }

    /// Deletes keys.
    ///
    /// # Errors
    /// As [`Key::put`](super::Key::put).
    pub async fn delete_with(&self, request: DeleteRangeRequest) -> Result<DeleteRangeResponse> {
        self.check_writable().await?;
        let Some(namespace) = &self.namespace else { return self.backend.delete_range(request).await };
        namespace.strip_delete(self.backend.delete_range(namespace.delete(request)?).await?)
    }

    /// Executes one of two lists of operations, depending on comparisons, as one atomic transaction.
    ///
    /// # Errors
    /// As [`Key::put`](super::Key::put). After an error that leaves the outcome open, including `NoSpace` from an etcd server, either all
    /// or none of the operations were executed. After any other error, no operation was executed.
    pub async fn txn(&self, request: TxnRequest) -> Result<TxnResponse> {
        // A transaction that only reads may succeed on a read-only store.
        let is_read_only = crate::state::mvcc::txn::is_read_only(&request);
        if !is_read_only {
            self.check_writable().await?;
        }

        let request = match &self.namespace {
            Some(namespace) => namespace.txn(request)?,
            None => request,
        };
        // A write has passed the gate above, and a serializable read needs no quorum. That leaves a linearizable read for the gate.
        let response = match &self.gate {
            Some(gate) if is_read_only && !crate::state::mvcc::txn::is_serializable(&request) => {
                Box::pin(gate.read(self.backend.txn(request))).await?
            }
            _ => self.backend.txn(request).await?,
        };
        let Some(namespace) = &self.namespace else { return Ok(response) };
        namespace.strip_txn(response)
    }

    /// Removes the history before a revision, that is, every version of a key that was no longer current at that revision.
    ///
    /// # Errors
    /// As [`Key::put`](super::Key::put); `Compacted` for a revision that was compacted before, `FutureRevision` for one that does not exist
    /// yet.
    pub async fn compact(&self, revision: i64) -> Result<CompactionResponse> {
        self.compact_with(CompactionRequest { revision, physical: false }).await
    }

    /// As [`compact`](Self::compact), with all options of a request. If `physical` is set, the call returns only when the history is
    /// removed from the storage.
    ///
    /// # Errors
    /// As [`compact`](Self::compact). With `physical`, also `Timeout` if a long read still uses the history; the history is then removed
    /// when that read ends.
    pub async fn compact_with(&self, request: CompactionRequest) -> Result<CompactionResponse> {
        self.check_writable().await?;
        self.backend.compact(request).await
    }

    /// Watches keys starting at `start_revision`. If that is 0, the watch starts now; for a remote client it starts [a little
    /// later](Watcher::started). The request's `watch_id` and `fragment` are ignored.
    ///
    /// # Errors
    /// None at present. [`Watcher::next`] reports an invalid request.
    pub fn watch(&self, request: WatchCreateRequest) -> Result<Watcher> {
        Ok(self.watch_after(request, SeenHistory::default()))
    }

    /// Watches the changes after a read at `revision`. `found` is the result of that read: the pair at the request's single key, or `None`
    /// if the request's range had no keys. A remote watch uses `found` to detect a restore since that read.
    pub(super) fn watch_after_read(&self, request: WatchCreateRequest, revision: i64, found: Option<&KeyValue>) -> Watcher {
        let request = self.namespaced_watch(request.with_start_revision(revision + 1));
        let seen = SeenHistory::of_read(&request, revision, found);
        Watcher::new(self.backend.clone(), self.namespace.clone(), Cursor::new(request, seen))
    }

    /// As [`watch`](Self::watch), for a caller that has seen some of the store's history. A remote watch compares the store with `seen`, to
    /// detect a restore.
    pub(super) fn watch_after(&self, request: WatchCreateRequest, seen: SeenHistory) -> Watcher {
        Watcher::new(self.backend.clone(), self.namespace.clone(), Cursor::new(self.namespaced_watch(request), seen))
    }

    /// The request with the client's namespace added to its keys.
    pub(super) fn namespaced_watch(&self, request: WatchCreateRequest) -> WatchCreateRequest {
        match &self.namespace {
            Some(namespace) => namespace.watch(request),
            None => request,
        }
    }
}
