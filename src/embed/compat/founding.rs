//! The names that [`bootstrap`](crate::embed::bootstrap) and its items had in release 0.1.0.

/// The former names of the items in [`paxos`](crate::embed::bootstrap::paxos).
pub mod agree {
    pub use crate::embed::bootstrap::paxos::{
        ATTEMPT_TICKS, Ballot, ClusterView as Known, Decision, Effect, EntryStatus as Standing, FRESH_TICKS, HELLO_TICKS, JOIN_MAX,
        JOIN_TICKS, JoinList as List, MembershipChange as Order, NodeId, NodeInfo as Candidate, NodeRequest as Ask, NodeResponse as Answer,
        NodeStanding, NodeState as State, PaxosNode as Agreement, PromotionGrant as Grant, RANK_TICKS, Refusal, Role, Unbound, quorum,
    };

    impl Agreement {
        /// The former name of [`handle_request`](Self::handle_request).
        #[deprecated(note = "use handle_request")]
        #[doc(hidden)]
        pub fn asked(&mut self, ask: &Ask) -> Vec<Effect> {
            self.handle_request(ask)
        }

        /// The former name of [`handle_response`](Self::handle_response).
        #[deprecated(note = "use handle_response")]
        #[doc(hidden)]
        pub fn answered(&mut self, at: usize, answer: Answer) -> Vec<Effect> {
            self.handle_response(at, answer)
        }

        /// The former name of [`promotion`](Self::promotion).
        #[deprecated(note = "use promotion")]
        #[doc(hidden)]
        pub fn grant(&self) -> Option<&Grant> {
            self.promotion()
        }

        /// The former name of [`join_only_cluster`](Self::join_only_cluster).
        #[deprecated(note = "use join_only_cluster")]
        #[doc(hidden)]
        pub fn settle(&mut self) -> Vec<Effect> {
            self.join_only_cluster()
        }
    }
}
