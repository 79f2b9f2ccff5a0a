//! Lets a member that has forwarded a command to the leader use the response that it computes itself, when it applies the command.
//!
//! Every member computes the same response, so a large one need not cross the network. Before a member proposes a command whose response
//! may be large, it *claims* the response by registering the command's id here. When the member later applies the command, it stores the
//! response under that id. The other members, including the leader, discard such a response if it is large. The leader then tells the
//! proposing member that the outcome is unknown, and that member takes the response from its claim instead.
//!
//! # Invariants
//! - A response is kept only while its [`Claim`] exists, so memory use is bounded by the number of requests in flight.
//! - Claims never change the outcome of a command.
//!
//! # Caveats
//! A member that receives the command's effect in a snapshot never applies the command, and its claim stays empty.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use crate::proto::etcdserverpb::response_op::Response;
use crate::util::sync::lock;

/// The claimed responses of one member, by command id.
#[derive(Clone, Default)]
pub(crate) struct Claims(Arc<Mutex<BTreeMap<u64, Option<Response>>>>);

impl Claims {
    /// Claims the response to the command with this id, which must be unique in the cluster.
    pub fn claim(&self, id: u64) -> Claim {
        lock(&self.0).insert(id, None);
        Claim { claims: self.clone(), id }
    }

    pub fn contains(&self, id: u64) -> bool {
        lock(&self.0).contains_key(&id)
    }

    /// Keeps the response to a command if it is claimed.
    pub fn offer(&self, id: u64, response: impl FnOnce() -> Option<Response>) {
        if let Some(slot) = lock(&self.0).get_mut(&id) {
            *slot = response();
        }
    }
}

/// A claim to one response. Dropping it frees the response.
pub(crate) struct Claim {
    claims: Claims,
    id: u64,
}

impl Claim {
    /// The response, if this member has applied the command successfully.
    pub fn take(self) -> Option<Response> {
        lock(&self.claims.0).get_mut(&self.id)?.take()
    }
}

impl Drop for Claim {
    fn drop(&mut self) {
        lock(&self.claims.0).remove(&self.id);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn responses_are_kept_only_while_claimed() {
        let claims = Claims::default();
        let response = || Some(Response::ResponseTxn(Default::default()));
        let applied = claims.claim(1);
        let pending = claims.claim(2);
        let cancelled = claims.claim(3);
        drop(cancelled);
        for id in [1, 3, 4] {
            claims.offer(id, response);
        }
        assert_eq!((applied.take(), pending.take()), (response(), None));
        assert!(lock(&claims.0).is_empty());
    }
}
