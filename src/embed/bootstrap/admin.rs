//! Membership changes that other nodes request from this node, if it is a server.
//!
//! ```text
//! Present                 -> ..., ticket 4f...
//! Order{ticket 4f.., ..}  -> carried out by the server, then Ordered; the ticket is used up
//! Order{ticket 4f.., ..}  -> refused: it was used
//! ```
//!
//! # Invariants
//! - A ticket is valid for one request, and only until the node stops, so a recorded request cannot be replayed.
//! - Requests are executed one at a time.

use std::sync::Mutex;

use tokio::sync::{mpsc, oneshot};

use super::paxos::{MembershipChange, Refusal};
use crate::member::membership::promotion::reason;
use crate::util::sync::lock;

/// Maximum requests queued while one is executing. Further requests are rejected, because an operator should see the outcome of one change
/// before making the next.
const REQUESTS_MAX: usize = 1;

/// A change, and the channel for its outcome.
pub(crate) type AdminRequest = (MembershipChange, oneshot::Sender<Result<(), Refusal>>);

/// The queue of membership changes requested by other nodes, guarded by single-use tickets.
pub(crate) struct AdminRequests {
    /// The ticket for the next request, and the channel to this node's server, if the node runs a server.
    state: Mutex<(u128, Option<mpsc::Sender<AdminRequest>>)>,
}

impl Default for AdminRequests {
    fn default() -> Self {
        AdminRequests { state: Mutex::new((rand::random(), None)) }
    }
}

impl AdminRequests {
    /// Starts accepting requests, and returns their receiver.
    pub fn open(&self) -> mpsc::Receiver<AdminRequest> {
        let (requests, queue) = mpsc::channel(REQUESTS_MAX);
        lock(&self.state).1 = Some(requests);
        queue
    }

    pub fn ticket(&self) -> u128 {
        lock(&self.state).0
    }

    /// Queues a change, and waits until it has been executed.
    ///
    /// # Errors
    /// The change was refused, or its outcome is unknown.
    pub async fn submit(&self, ticket: u128, change: MembershipChange) -> Result<(), Refusal> {
        let outcome = self.enqueue(ticket, change)?.await;
        let what = || "the server stopped while applying the change".to_owned();
        outcome.unwrap_or_else(|_| Err(Refusal { reason: String::new(), what: what() }))
    }

    fn enqueue(&self, ticket: u128, change: MembershipChange) -> Result<oneshot::Receiver<Result<(), Refusal>>, Refusal> {
        let refused = |reason: &str, what: &str| Refusal { reason: reason.into(), what: what.into() };
        let (answer, wait) = oneshot::channel();
        let mut state = lock(&self.state);
        let (expected, requests) = &mut *state;
        let Some(requests) = requests else {
            return Err(refused(reason::NOT_READY, "this node is not a server, and cannot change the membership"));
        };
        if ticket != *expected {
            return Err(refused(reason::BUSY, "another change came first; check its result, and try again"));
        }
        *expected = rand::random();
        match requests.try_send((change, answer)) {
            Ok(()) => Ok(wait),
            Err(mpsc::error::TrySendError::Full(_)) => Err(refused(reason::BUSY, "another change is in progress; try again later")),
            Err(mpsc::error::TrySendError::Closed(_)) => Err(refused(reason::NOT_READY, "the server of this node has stopped")),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ticket_is_single_use() {
        let admin = AdminRequests::default();
        let change = || MembershipChange::Remove { server: "n1".into() };
        let refusal = |ticket| admin.enqueue(ticket, change()).unwrap_err().reason;
        assert_eq!(refusal(admin.ticket()), reason::NOT_READY);
        let mut queue = admin.open();
        let ticket = admin.ticket();
        assert!(admin.enqueue(ticket, change()).is_ok());
        assert_eq!(refusal(ticket), reason::BUSY);
        // One request is already queued.
        assert_eq!(refusal(admin.ticket()), reason::BUSY);
        assert_eq!(queue.try_recv().unwrap().0, change());
        assert!(admin.enqueue(admin.ticket(), change()).is_ok());
        drop(queue);
        assert_eq!(refusal(admin.ticket()), reason::NOT_READY);
    }
}
