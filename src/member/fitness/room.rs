//! Decides whether commands that need space may enter a log. *Puts* stands for all such commands here: see [`needs_space`].
//!
//! A member with a full disk still has a *reserve* of space. It needs the reserve for the commands that free space: deletes and
//! compactions. Puts would use the reserve up, so a full follower refuses them when it can.
//!
//! But a follower cannot skip an entry. Once it refuses a put, it cannot store any later entry either, not even a delete. If the cluster
//! needed that follower for a quorum, the delete would never commit, and the disk would stay full. So a full follower may refuse puts only
//! if the other voters can commit without it:
//!
//! ```text
//! a quorum has room      the leader proposes puts; a full follower refuses them, and falls behind
//! no quorum has room     the leader refuses puts; a full follower accepts those that are already in the leader's log
//! ```
//!
//! # Invariants
//! - While the cluster needs a follower to commit, that follower never refuses entries to save its reserve.
//!
//! # Caveats
//! - A full follower accepts the first 1 MiB of puts even if the others could commit without it. When all disks fill up at once, a few puts
//!   precede the compaction in the log. A follower that refused them could not store that compaction, and its disk would stay full. See
//!   `RaftService::protect_reserve`.

use openraft::async_runtime::watch::WatchReceiver;

use super::{Fitness, completes_quorum};
use crate::proto::etcdserverpb::TxnRequest;
use crate::proto::etcdserverpb::request_op::Request;
use crate::proto::internal::Command;
use crate::proto::internal::command::Op;
use crate::proto::stream::{Condition, Problem};
use crate::raft::voters::is_quorum;

/// Whether a command needs space, and so may be refused when a disk is full.
pub(in crate::member) fn needs_space(command: &Command) -> bool {
    match &command.op {
        Some(Op::Put(_) | Op::LeaseGrant(_)) => true,
        Some(Op::Txn(txn)) => has_put(txn),
        _ => false,
    }
}

fn has_put(txn: &TxnRequest) -> bool {
    txn.success.iter().chain(&txn.failure).any(|op| match &op.request {
        Some(Request::RequestPut(_)) => true,
        Some(Request::RequestTxn(nested)) => has_put(nested),
        _ => false,
    })
}

/// `problem` names only a member's most serious problem, whereas `is_disk_full` is set even if there is a worse one.
fn is_full(condition: &Condition) -> bool {
    condition.is_disk_full || condition.problem() == Problem::DiskFull
}

/// Whether a member that reports this condition can help to commit puts. The leader and a full follower both use this test, so that they
/// agree on whether that follower is needed.
fn takes_puts(condition: &Condition) -> bool {
    completes_quorum(condition.problem()) && !condition.is_lagging && !is_full(condition)
}

impl Fitness {
    /// Whether full disks prevent puts. That is so if all of these hold:
    /// - Some voter's disk is full. Without this condition, other causes, such as lag, would be blamed on the disks.
    /// - The connected voters are a quorum.
    /// - The voters that can take puts are not a quorum.
    pub fn is_quorum_full(&self) -> bool {
        // The three conditions are tested in the order above. Every proposal asks this, so the cheapest comes first.
        let stored = self.ctx.raft.metrics().borrow_watched().membership_config.clone();
        let is_any_full = self.is_disk_full() || stored.voter_ids().any(|id| self.condition_of(id).as_ref().is_some_and(is_full));
        is_any_full && self.is_quorum_with(true, |_| true) && !self.is_quorum_with(!self.is_disk_full(), takes_puts)
    }

    /// Whether this member, a follower with a full disk, may refuse an entry with puts. It may if the other voters form a quorum without
    /// it. `are_committed` says that the puts are already committed, and decides which voters count:
    /// - If the puts are not committed, a quorum still has to store them. Only voters that can take puts count.
    /// - If the puts are committed, a quorum is needed only for the deletes and compactions that follow. A full voter can store those in
    ///   its reserve, so it counts too.
    pub(in crate::member) fn may_refuse_puts(&self, are_committed: bool) -> bool {
        let counts_self = false;
        self.is_quorum_with(counts_self, |condition| match condition.problem() {
            // A full voter that lags does not count. It may have refused the same puts, and then cannot store the later entries.
            Problem::DiskFull => are_committed && !condition.is_lagging,
            _ => takes_puts(condition),
        })
    }

    /// The condition that another member has reported, or the default if it has reported none. `None` if the member is not connected.
    pub(in crate::member) fn condition_of(&self, id: u64) -> Option<Condition> {
        let link = self.ctx.network.transport.get(id).filter(|link| link.is_connected())?;
        Some(link.condition().unwrap_or_default())
    }

    /// Whether a quorum can be formed from the connected voters whose condition passes the test `counts`. This member is included if
    /// `counts_self` is set.
    pub(in crate::member) fn is_quorum_with(&self, counts_self: bool, counts: impl Fn(&Condition) -> bool) -> bool {
        let stored = self.ctx.raft.metrics().borrow_watched().membership_config.clone();
        let is_counted = |id: &u64| if *id == self.ctx.id() { counts_self } else { self.condition_of(*id).as_ref().is_some_and(&counts) };
        is_quorum(&stored.voter_ids().filter(is_counted).collect(), stored.membership().get_joint_config())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::proto::etcdserverpb::{DeleteRangeRequest, PutRequest};

    #[test]
    fn nested_txn_needs_space_only_if_it_has_a_put() {
        let nested = |inner: TxnRequest| needs_space(&Command::of(Op::Txn(TxnRequest::new().then(inner))));
        assert!(nested(TxnRequest::new().then(PutRequest::new("key", ""))));
        assert!(!nested(TxnRequest::new().then(DeleteRangeRequest::key("key"))));
    }
}
