//! The server of this node, as the node's other tasks see it.

use std::sync::{Arc, Mutex, Weak};

use crate::member::Member;
use crate::proto::node::Assessment;
use crate::util::sync::lock;

#[derive(Default)]
pub(in crate::embed) struct LocalServer(Mutex<State>);

/// The reason that a node's server does not run.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(in crate::embed) enum Failure {
    /// Its data is gone, or was rolled back to a state that the cluster has left behind.
    Outdated,
    Other,
}

#[derive(Default)]
struct State {
    id: u64,
    member: Weak<Member>,
    assessment: Option<Assessment>,
    failure: Option<Failure>,
    is_outdated: bool,
    has_quorum: bool,
    desired_servers: Option<usize>,
}

impl LocalServer {
    /// The member id if the node's role is server, or else 0.
    pub fn id(&self) -> u64 {
        lock(&self.0).id
    }

    pub fn set_id(&self, id: u64) {
        lock(&self.0).id = id;
    }

    /// The member, while it runs.
    pub fn member(&self) -> Option<Arc<Member>> {
        lock(&self.0).member.upgrade()
    }

    pub fn has_leader(&self) -> bool {
        self.member().is_some_and(|member| member.leadership.has_leader())
    }

    /// Records that the member has started. Resets all other state, except the id.
    pub fn set_member(&self, member: &Arc<Member>) {
        let mut state = lock(&self.0);
        *state = State { id: state.id, member: Arc::downgrade(member), ..State::default() };
    }

    pub fn clear_member(&self) {
        let mut state = lock(&self.0);
        state.member = Weak::new();
        state.assessment = None;
        state.has_quorum = false;
    }

    /// The last failure of the member, unless it has started since.
    pub fn failure(&self) -> Option<Failure> {
        lock(&self.0).failure
    }

    pub fn set_failure(&self, failure: Failure) {
        lock(&self.0).failure = Some(failure);
    }

    /// The reconciler's last assessment of how far the servers are from their desired state; `None` unless the member runs.
    pub fn assessment(&self) -> Option<Assessment> {
        lock(&self.0).assessment.clone()
    }

    pub fn set_assessment(&self, assessment: Assessment, has_quorum: bool) {
        let mut state = lock(&self.0);
        state.assessment = Some(assessment);
        state.has_quorum = has_quorum;
    }

    /// Whether, at the last assessment, the member had a leader and was in contact with a majority of the voters.
    pub fn has_quorum(&self) -> bool {
        lock(&self.0).has_quorum
    }

    /// The number of servers that the cluster should have, once the reconciler has run.
    pub fn desired_servers(&self) -> Option<usize> {
        lock(&self.0).desired_servers
    }

    pub fn set_desired_servers(&self, servers: usize) {
        lock(&self.0).desired_servers = Some(servers);
    }

    /// Whether the node is waiting to hear from the other servers, after its member has failed with outdated data. If they have a leader,
    /// the node may set its data aside and become a client. Unlike [`Failure::Outdated`], this flag lasts only for that wait, and is set
    /// only on a supervised node (one that changes its role by itself).
    pub fn is_outdated(&self) -> bool {
        lock(&self.0).is_outdated
    }

    pub fn set_outdated(&self, is_outdated: bool) {
        lock(&self.0).is_outdated = is_outdated;
    }
}
