//! Decides whether this member stops when a peer refuses its calls. A peer refuses them for one of three reasons:
//! - This member was removed.
//! - This member's data directory is not the one that it had before.
//! - This member is a duplicate: another process runs with the same member id, and has just answered the peer.
//!
//! The refusing peer may be the one that is wrong. Suppose that a backup is restored on two of three machines, and the third machine
//! returns with its old directory. The third member then has the same cluster id as the others, but a different history. So a refusal stops
//! a member only in these cases:
//!
//! | refusal | stops this member if |
//! |---|---|
//! | another data directory | it holds no data, its own membership omits it, or the voters that accept it are too few for a quorum |
//! | removed | it has applied its removal, or is known to share a history with the peer, or a condition of the previous row holds |
//! | duplicate | it has no leader, and has run for two election timeouts |
//!
//! # Invariants
//! - One member from another history never stops a majority. The majority refuses that member in turn, so it takes no part in the
//!   majority's elections or log.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver;

use super::context::MemberContext;
use crate::error::Error;
use crate::net::peer::DUPLICATE;
use crate::raft::voters::is_quorum;
use crate::util::sync::lock;

/// How long a member keeps running after applying its own removal, so that the other members learn of the removal and the client gets a
/// response. The value is the same as in etcd.
const REMOVED_GRACE: Duration = Duration::from_secs(1);

/// The grace period of a member that learns of its removal from the others.
const NOTIFIED_GRACE: Duration = Duration::from_millis(200);

/// The message with which the peer port refuses a removed member.
pub(crate) const REMOVED: &str = "the member has been permanently removed from the cluster";

/// Part of the message with which the peer port refuses a member whose data directory is not the one that it has published. A directory is
/// identified by a random number, its *incarnation*.
pub(crate) const OTHER_DATA: &str = "has come back with another data directory than it had";

pub(super) struct Refusals {
    ctx: Arc<MemberContext>,
    /// The members that have refused this member, and have not been connected since.
    refusers: Mutex<BTreeSet<u64>>,
}

impl Refusals {
    pub fn new(ctx: Arc<MemberContext>) -> Refusals {
        Refusals { ctx, refusers: Mutex::default() }
    }

    /// Handles a refusal by member `by`, whose message is `reason`. Returns whether this member stops.
    pub fn handle(&self, by: u64, reason: &str) -> bool {
        let ctx = &self.ctx;
        let id = ctx.id();
        // The transport's `epoch` is the time at which this member started. After a restart, the leader needs a moment to find this member
        // again, so the lack of a leader counts only after two election timeouts.
        let has_waited_for_leader = ctx.network.transport.epoch().elapsed() >= 2 * ctx.options.election_timeout;

        if reason == REMOVED {
            // The removal is certain if this member has applied it, or shares a history with the peer. If this member knows the peer's
            // incarnation, it has sent that incarnation with its call, and the peer has checked it before refusing. The peer thus still has
            // the data directory that this member knows, so the two share a history.
            let members = lock(&ctx.machine.members);
            let is_certain = members.is_removed(id) || members.incarnation(by).is_some();
            drop(members);
            if !is_certain && !self.is_decisive(by) {
                return false;
            }
            self.stop_removed();
        } else if has_cause(id, OTHER_DATA, reason) && self.is_decisive(by) {
            // Stop immediately, because this member could otherwise vote, or be elected by members that lack the same entries.
            ctx.fail(Error::Failed(format!(
                "member {id:x} {OTHER_DATA}, or the other members have. Keep this directory: it may hold the only copy. If the others \
                 serve the right data, remove the member (etcdctl member remove {id:x}), and add it again (etcdctl member add) with \
                 another, empty data directory"
            )));
        } else if has_cause(id, DUPLICATE, reason) && !ctx.leadership.has_leader() && has_waited_for_leader {
            // Two processes run as this member. The one that a leader talks to is the original, even if a restarted peer has met the other
            // process first. This process has no leader, so it stops.
            ctx.fail(Error::Failed(reason.to_owned()));
        } else {
            return false;
        }
        true
    }

    /// Stops this member after a grace period, because it was removed.
    pub fn stop_removed(&self) {
        let ctx = self.ctx.clone();
        let grace = if lock(&ctx.machine.members).is_removed(ctx.id()) { REMOVED_GRACE } else { NOTIFIED_GRACE };
        self.ctx.spawn(async move {
            tokio::time::sleep(grace).await;
            ctx.fail(Error::Removed);
        });
    }

    /// Records a refusal. Returns `true` if this member must stop, which is so in each of these cases:
    /// - It holds no data.
    /// - Its own membership does not list it.
    /// - The voters that do not refuse it are too few for a quorum.
    fn is_decisive(&self, by: u64) -> bool {
        let ctx = &self.ctx;
        let stored = ctx.raft.metrics().borrow_watched().membership_config.clone();
        let membership = stored.membership();

        let mut refusers = lock(&self.refusers);
        refusers.retain(|id| ctx.network.transport.get(*id).is_some_and(|link| !link.is_connected()));
        refusers.insert(by);

        // The voters that do not refuse this member, including the member itself if it is a voter.
        let others = membership.voter_ids().filter(|id| !refusers.contains(id)).collect();
        // `leader_id` is the entry's term. Term 0 holds only the initial membership, which no leader has written.
        let is_empty = ctx.machine.applied_log_id().is_none_or(|id| *id.leader_id == 0);
        is_empty || membership.get_node(&ctx.id()).is_none() || !is_quorum(&others, membership.get_joint_config())
    }
}

/// Whether a refusal gives this cause for member `id`. The id is checked because the refusal may instead be about the refusing member.
fn has_cause(id: u64, cause: &str, refusal: &str) -> bool {
    refusal.contains(cause) && refusal.starts_with(&format!("member {id:x} "))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn data_loss_refusal_stops_only_the_named_member() {
        let refusal = format!("member 1f (\"c\") {OTHER_DATA}: it has lost its data");
        assert_eq!([0x1f, 0x1, 0x2a].map(|id| has_cause(id, OTHER_DATA, &refusal)), [true, false, false]);
        assert!(!has_cause(0x1f, OTHER_DATA, REMOVED));
    }
}
