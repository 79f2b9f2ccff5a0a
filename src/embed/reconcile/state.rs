//! The inputs and the output of the [reconciler](super::reconciler).
//!
//! A *server* is a node that runs a member, and a *client* is any other node. To *promote* a client is to make it a server. An operator
//! *drains* a server to have it give up its vote.

use std::time::Duration;

use tokio::time::Instant;

use crate::embed::bootstrap::client::host_port;
use crate::embed::bootstrap::paxos::{NodeId, NodeInfo};
use crate::embed::placement::Placement;
use crate::member::Contact;
use crate::proto::node::Assessment;
use crate::util::member_ids::member_label;

/// The desired state. Zones, eligibility and priorities belong to it too, but each node reports its own, as its [`Placement`].
#[derive(Clone, Copy, Debug)]
pub(super) struct Desired {
    /// The number of servers to keep: one, three or five.
    pub servers: usize,
    /// How long a server may be silent or missing before a client is promoted. `None` leaves that to an operator.
    pub replace_after: Option<Duration>,
    /// Whether the cluster was created by a recovery, and has not yet grown to `servers` servers.
    pub is_recovering: bool,
}

/// The cluster as one server sees it.
#[derive(Clone, Debug, Default)]
pub(super) struct Observed {
    /// The member id of this server.
    pub own: u64,
    /// The term in which this server leads; `None` if it does not.
    pub term: Option<u64>,
    pub has_leader: bool,
    /// Whether a change of the membership is in progress.
    pub is_changing: bool,
    /// The members, ordered by id.
    pub servers: Vec<ObservedServer>,
    /// The clients that are up.
    pub clients: Vec<ObservedClient>,
    /// For each entry of `JOIN` at which there is neither a server nor a client, the reason.
    pub vacant_entries: Vec<String>,
}

#[derive(Clone, Debug)]
pub(super) struct ObservedServer {
    pub member: u64,
    /// `None` for a member that was added by hand.
    pub node: Option<NodeId>,
    pub name: String,
    pub peer_url: String,
    pub stage: Stage,
    /// When the leader last heard from this server. If the observer is a follower, the contact counts as recent while the observer's link
    /// to this server is up.
    pub contact: Contact,
    /// Set for a promoted server that votes already, and is still fetching the data.
    pub lag: Option<Lag>,
    /// The reason that a responsive server cannot be relied on.
    pub problem: Option<&'static str>,
    pub placement: Placement,
    /// Whether its node changes between client and server by itself.
    pub is_supervised: bool,
    /// Whether it has a higher priority than the observing leader, and is equally fit. Always false if the observer is a follower.
    pub is_fit_to_lead: bool,
}

/// The progress of a member towards voting.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Stage {
    /// The member is in the membership, but its node has not started it yet.
    Promoted,
    /// The promoted member has started, and does not vote yet.
    CatchingUp,
    Voter,
    /// A learner that was added by hand.
    Learner,
}

/// The progress of a voter that is still fetching the data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Lag {
    Fetching,
    /// It has made no progress for the promotion timeout. Only the leader can tell.
    Stalled,
}

#[derive(Clone, Debug)]
pub(super) struct ObservedClient {
    pub who: NodeInfo,
    pub placement: Placement,
    /// Whether the node changes between client and server by itself.
    pub is_supervised: bool,
    /// Whether it may be promoted without an operator.
    pub accepts_promotion: bool,
    /// Whether it answers at an entry of `JOIN`. False for a client without consent, unless `replace_after` was set explicitly.
    pub is_listed: bool,
    pub last_heard: Instant,
    /// The time since which it has been up continuously.
    pub up_since: Instant,
}

impl Observed {
    pub fn voters(&self) -> impl Iterator<Item = &ObservedServer> {
        self.servers.iter().filter(|server| server.stage == Stage::Voter)
    }

    /// Whether there is a leader, and a majority of the voters has had recent contact.
    pub fn has_quorum(&self) -> bool {
        self.has_leader && 2 * self.voters().filter(|voter| voter.contact.recent).count() > self.voters().count()
    }
}

impl ObservedServer {
    /// The server's name and id, for display.
    pub fn label(&self) -> String {
        member_label(self.member, &self.name, &self.peer_url)
    }

    /// Whether this server votes and has the data, so that its promotion has succeeded.
    pub fn is_established(&self) -> bool {
        self.stage == Stage::Voter && self.lag.is_none()
    }

    /// Whether `client` runs on this server's machine: the machine was reinstalled, or rolled back to a time when it was not a server.
    /// After a rollback the client has the server's node id; after a reinstallation only the name and the address match.
    pub fn is_succeeded_by(&self, client: &ObservedClient) -> bool {
        let who = &client.who;
        // After its promotion, a server has no name until it has caught up, so any name matches meanwhile. That does not apply to a member
        // that was added by hand, which has no `node`.
        let has_name = who.name == self.name || (self.name.is_empty() && self.node.is_some());
        let has_address = host_port(&who.peer_url) == host_port(&self.peer_url);
        self.node == Some(who.node) || (has_name && has_address)
    }
}

/// The reconciler's result for one observation.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Plan {
    /// Only a leader gets a step.
    pub step: Option<Step>,
    /// The work that remains, and whether the cluster is at risk, for the health report.
    pub assessment: Assessment,
    /// The server that is due for replacement, and the reasons why no client has taken its place.
    pub wanted: Option<(String, Vec<String>)>,
}

#[derive(Clone, Debug, PartialEq)]
pub(super) enum Step {
    /// Tells the nodes of these members that they were promoted.
    Inform(Vec<u64>),
    Promote(Promotion),
    /// Removes a dead or drained voter that the cluster does not need, but only if the observer still leads in `term`.
    Remove {
        member: u64,
        term: u64,
    },
    TransferLeadership(u64),
}

/// One change of the membership, which promotes these clients together.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Promotion {
    pub clients: Vec<NodeInfo>,
    pub purpose: Purpose,
    /// The change is made only while this server still leads in this term.
    pub term: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Purpose {
    /// To add servers without replacing any.
    Grow,
    /// To replace this member, which is dead.
    Replace(u64),
    /// To replace this member with a client on the same machine; see [`ObservedServer::is_succeeded_by`].
    Succeed(u64),
    /// To take over from this member, which is up.
    Move(u64),
    /// To replace this member, which is up and has stalled while it was fetching the data.
    Relieve(u64),
}

/// The outcome of a step. A string is the reason why nothing was changed.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum Outcome {
    /// The step was taken, or may have been.
    Done,
    /// The nodes of these members have stored their promotion.
    Informed(Vec<u64>),
    /// Nothing was changed, because this client is gone, or no longer a client.
    ClientGone(NodeId, String),
    /// Nothing was changed, because of a lasting conflict between the promotion's clients and the membership.
    Conflict(String),
    /// Nothing was changed, and the step may succeed later.
    Postponed(String),
}
