//! The signal that the store was replaced: restored from a backup, recovered, or exchanged for another cluster.
//!
//! An *epoch* is the time between two replacements, as one client has noticed them. Whichever part of the client finds proof of a
//! replacement ends the epoch, and all parts react to that:
//!
//! | part | proof that it can find | at the end of its epoch |
//! |---|---|---|
//! | a node | it has joined another cluster | |
//! | a write, or a linearizable Range | another cluster ID; a lower revision than in a response that preceded the call | |
//! | a watch | the store lacks a [change or revision](super::resume) that the watch has delivered | ends with `Compacted` |
//! | a session | the store has undone one of its [locks, releases or values](super::session) | is lost |
//! | a login | its token has a lower log index than the previous one | is repeated |
//! | a mirror | any proof that its reads and watches find | lists its keys again |
//!
//! The following signs look like a replacement, but are no proof, because a healthy etcd gives them too:
//!
//! | sign | harmless cause |
//! |---|---|
//! | a lower revision in a renewal, or in a Txn that only compares | any member answers from its own state |
//! | a lower revision in a Txn that wrote nothing, or in the read of a single key | `etcd grpc-proxy` has answered from its leasing cache |
//! | a watch was confirmed at a revision that the store lacks | `grpc-proxy` has merged two watches, and made up the header |
//! | the store has a change that a watch has not delivered | `grpc-proxy` has merged the watch with another during its catch-up |
//!
//! # Invariants
//! - A response that no quorum has confirmed proves nothing, because its member may lag or belong to an abandoned cluster.
//! - Each proof belongs to one epoch, and ends only that epoch. So a part that notices a replacement late does not end the sessions and
//!   watches that were opened on the new store.

use std::sync::{Arc, Mutex};

use tokio_util::sync::CancellationToken;

use crate::proto::etcdserverpb::ResponseHeader;
use crate::util::sync::lock;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Epoch(u64);

/// The epochs of one client. Clones share them.
#[derive(Clone, Debug, Default)]
pub(crate) struct Epochs(Arc<Mutex<State>>);

#[derive(Debug, Default)]
struct State {
    baseline: Baseline,
    /// Cancelled at the end of the current epoch, and then replaced with a new token.
    ended: CancellationToken,
    /// The cluster of the node that owns the client. If it is set, responses of other clusters are ignored. `None` until a node has called
    /// [`Epochs::join`].
    own_cluster: Option<u64>,
    /// See [`Epochs::is_in_doubt`].
    is_in_doubt: bool,
}

/// The cluster ID and the highest revision that quorums have confirmed within an epoch; 0 stands for unknown. A later response of a quorum
/// with another ID or a lower revision proves that the store was replaced.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Baseline {
    epoch: Epoch,
    cluster: u64,
    revision: i64,
}

impl Baseline {
    /// The epoch of a response that no quorum has confirmed, and that was requested after this baseline was taken. `None` if the header
    /// contradicts the baseline: the response may then come from a replacement that has not been noticed yet.
    pub fn epoch_of(&self, header: &ResponseHeader) -> Option<Epoch> {
        (!self.is_other_cluster(header) && !self.is_ahead_of(header)).then_some(self.epoch)
    }

    /// Whether both cluster IDs are known (not 0), and differ.
    fn is_other_cluster(&self, header: &ResponseHeader) -> bool {
        self.cluster != 0 && ![0, self.cluster].contains(&header.cluster_id)
    }

    /// Whether the header has a lower revision than this baseline. A header with revision 0 says nothing.
    pub fn is_ahead_of(&self, header: &ResponseHeader) -> bool {
        (1..self.revision).contains(&header.revision)
    }
}

impl State {
    fn end_epoch(&mut self, proof: &str) {
        tracing::warn!(proof, "the store was restored or replaced: sessions are lost, watches end, and mirrors are fetched again");
        self.baseline = Baseline { epoch: Epoch(self.baseline.epoch.0 + 1), cluster: self.own_cluster.unwrap_or(0), revision: 0 };
        std::mem::take(&mut self.ended).cancel();
    }
}

impl Epochs {
    pub(super) fn current(&self) -> Epoch {
        self.baseline().epoch
    }

    pub(super) fn baseline(&self) -> Baseline {
        lock(&self.0).baseline
    }

    /// The current epoch, and a new token that is cancelled at its end.
    pub(super) fn subscribe(&self) -> (Epoch, CancellationToken) {
        let state = lock(&self.0);
        (state.baseline.epoch, state.ended.child_token())
    }

    /// Ends an epoch, unless it has ended already.
    pub(super) fn end(&self, epoch: Epoch, proof: &str) {
        let mut state = lock(&self.0);
        if state.baseline.epoch == epoch {
            state.end_epoch(proof);
        }
    }

    /// Sets the cluster of the node that owns the client. Ends the epoch if the node was in another cluster before.
    pub(super) fn join(&self, cluster: u64) {
        let mut state = lock(&self.0);
        if state.own_cluster.replace(cluster).is_some_and(|former| former != cluster) {
            state.end_epoch("the node has joined another cluster");
        }
    }

    /// Checks the response of a quorum against `before`, the baseline from before its request, and records it in the current baseline. If
    /// the response proves a replacement, ends the epoch and returns true.
    pub(super) fn confirm(&self, before: Baseline, header: &ResponseHeader) -> bool {
        let mut state = lock(&self.0);
        // Ignore a response whose request belongs to an earlier epoch, or that comes from another cluster than the node's.
        if state.baseline.epoch != before.epoch || state.own_cluster.is_some_and(|own| own != header.cluster_id) {
            return false;
        }

        if before.is_other_cluster(header) {
            state.end_epoch("its cluster ID has changed");
        } else if before.is_ahead_of(header) {
            state.end_epoch("its revision has fallen");
        }
        // Record the response in the current baseline. If the epoch has just ended, that is the baseline of the new epoch.
        if state.baseline.cluster == 0 {
            state.baseline.cluster = header.cluster_id;
        }
        state.baseline.revision = state.baseline.revision.max(header.revision);
        state.is_in_doubt = false;
        state.baseline.epoch != before.epoch
    }

    /// As [`confirm`](Self::confirm), for a lease renewal. Only its cluster ID counts as proof. Its revision may be that of a lagging
    /// member, so a lower one merely raises [doubt](Self::is_in_doubt).
    pub(super) fn confirm_renewal(&self, before: Baseline, header: &ResponseHeader) {
        self.confirm(before, &ResponseHeader { revision: 0, ..*header });
        lock(&self.0).is_in_doubt = before.is_ahead_of(header);
    }

    /// Raises the baseline's revision to that of a watch response with events, because events are always committed. `before` is the
    /// baseline from before the watch stream was opened.
    pub(super) fn note_events(&self, before: Baseline, header: &ResponseHeader) {
        let baseline = &mut lock(&self.0).baseline;
        if baseline.epoch == before.epoch && !baseline.is_other_cluster(header) {
            baseline.revision = baseline.revision.max(header.revision);
        }
    }

    /// Whether the last response that was checked was a lease renewal with a revision below the baseline. The cause is a lagging member or
    /// a restore. The caller can settle that with a linearizable read, which ends the epoch in the case of a restore.
    pub(super) fn is_in_doubt(&self) -> bool {
        lock(&self.0).is_in_doubt
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn header(cluster_id: u64, revision: i64) -> ResponseHeader {
        ResponseHeader { cluster_id, revision, ..ResponseHeader::default() }
    }

    /// The epochs of a client that has seen revision 10 of cluster 7.
    fn epochs() -> (Epochs, CancellationToken) {
        let epochs = Epochs::default();
        assert!(!epochs.confirm(epochs.baseline(), &header(7, 10)));
        let (_, ended) = epochs.subscribe();
        (epochs, ended)
    }

    #[test]
    fn lower_revision_or_another_cluster_ends_one_epoch() {
        for replaced in [header(7, 9), header(8, 20)] {
            let (epochs, ended) = epochs();
            let before = epochs.baseline();
            assert_eq!(before.epoch_of(&replaced), None);
            assert!(epochs.confirm(before, &replaced));
            assert!(ended.is_cancelled());

            // Late proof, and a late response of the old store.
            let (_, next_ended) = epochs.subscribe();
            epochs.end(before.epoch, "late");
            epochs.confirm(before, &replaced);
            epochs.confirm(before, &header(7, 30));
            epochs.confirm(epochs.baseline(), &replaced);
            assert!(!next_ended.is_cancelled());
        }
    }

    #[test]
    fn overtaken_response_and_lagging_renewal_prove_nothing() {
        let (epochs, ended) = epochs();
        let before = epochs.baseline();
        for response in [header(7, 12), header(7, 11), header(0, 0)] {
            epochs.confirm(before, &response);
        }
        epochs.confirm_renewal(epochs.baseline(), &header(7, 5));
        assert!(epochs.is_in_doubt());
        epochs.confirm(epochs.baseline(), &header(7, 12));
        assert!(!epochs.is_in_doubt());
        assert!(!ended.is_cancelled());
    }

    #[test]
    fn node_follows_only_its_own_cluster() {
        let (epochs, ended) = epochs();
        epochs.join(7);
        epochs.join(7);
        epochs.confirm(epochs.baseline(), &header(6, 1));
        assert!(!ended.is_cancelled());
        epochs.join(8);
        assert!(ended.is_cancelled());
    }
}
