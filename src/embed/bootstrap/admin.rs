//! The queue of membership changes for this node's server, and the tickets that guard operators' requests.
//!
//! A *ticket* is a random single-use value. An operator fetches it with a `Present` request, and sends it back with the `Order` for a
//! change. The response `Ordered` carries the outcome:
//!
//! ```text
//! Present                 -> ..., ticket 4f...
//! Order{ticket 4f.., ..}  -> carried out by the server, then Ordered; the ticket is used up
//! Order{ticket 4f.., ..}  -> refused: it was used
//! ```
//!
//! # Invariants
//! - A ticket is valid for one request, and only until the node stops, so a recorded request cannot be replayed.
//! - Changes are executed one at a time.

use std::sync::Mutex;

use tokio::sync::{mpsc, oneshot};

use super::paxos::MembershipChange;
use crate::error::{Error, Result};
use crate::member::membership::promotion::{ineligible, reason};
use crate::util::sync::lock;

/// Maximum changes queued while one is executing. Further changes are rejected, because an operator should see the outcome of one change
/// before making the next.
const REQUESTS_MAX: usize = 1;

/// A change, and the channel for its outcome.
pub(crate) type AdminRequest = (MembershipChange, oneshot::Sender<Result<()>>);

pub(crate) struct AdminRequests {
    ticket: Mutex<u128>,
    /// The channel to this node's server, if the node runs one.
    queue: Mutex<Option<mpsc::Sender<AdminRequest>>>,
}

impl Default for AdminRequests {
    fn default() -> Self {
        AdminRequests { ticket: Mutex::new(rand::random()), queue: Mutex::default() }
    }
}

impl AdminRequests {
    /// Starts accepting changes, and returns their receiver.
    pub fn open(&self) -> mpsc::Receiver<AdminRequest> {
        let (requests, queue) = mpsc::channel(REQUESTS_MAX);
        *lock(&self.queue) = Some(requests);
        queue
    }

    pub fn ticket(&self) -> u128 {
        *lock(&self.ticket)
    }

    /// Consumes the current ticket. The node has only one at a time, so of two operators who have fetched it, only the first succeeds.
    ///
    /// # Errors
    /// `Ineligible`, with the reason `BUSY`, if `ticket` is not the current one.
    pub fn redeem(&self, ticket: u128) -> Result<()> {
        let mut expected = lock(&self.ticket);
        if ticket != *expected {
            return Err(ineligible(reason::BUSY, "another change was accepted before this one; check its result, and try again"));
        }
        *expected = rand::random();
        Ok(())
    }

    /// Queues a change, and waits until it has been executed.
    ///
    /// # Errors
    /// The change was refused, or its outcome is unknown.
    pub async fn submit(&self, change: MembershipChange) -> Result<()> {
        let outcome = self.enqueue(change)?.await;
        // `in_flight` turns `Stopped` into `OutcomeUnknown` too, because the server may already have begun the change.
        outcome
            .unwrap_or_else(|_| Err(Error::OutcomeUnknown("the server stopped while applying the change".into())))
            .map_err(Error::in_flight)
    }

    fn enqueue(&self, change: MembershipChange) -> Result<oneshot::Receiver<Result<()>>> {
        let (answer, wait) = oneshot::channel();
        match lock(&self.queue).as_ref().map(|queue| queue.try_send((change, answer))) {
            Some(Ok(())) => Ok(wait),
            Some(Err(mpsc::error::TrySendError::Full(_))) => {
                Err(ineligible(reason::BUSY, "another change is in progress; try again later"))
            }
            Some(Err(mpsc::error::TrySendError::Closed(_))) => Err(ineligible(reason::NOT_READY, "the server of this node has stopped")),
            None => Err(ineligible(reason::NOT_READY, "this node runs no server, and cannot change the membership")),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reason_of<T>(result: Result<T>) -> Option<String> {
        if let Err(Error::Ineligible { reason, .. }) = result { Some(reason) } else { None }
    }

    #[test]
    fn ticket_is_single_use() {
        let admin = AdminRequests::default();
        let ticket = admin.ticket();
        assert!(admin.redeem(ticket).is_ok());
        assert_eq!(reason_of(admin.redeem(ticket)).as_deref(), Some(reason::BUSY));
        assert!(admin.redeem(admin.ticket()).is_ok());
    }

    #[test]
    fn one_change_is_queued_at_a_time() {
        let admin = AdminRequests::default();
        let change = || MembershipChange::Remove { server: "n1".into() };
        assert_eq!(reason_of(admin.enqueue(change())).as_deref(), Some(reason::NOT_READY));
        let mut queue = admin.open();
        assert!(admin.enqueue(change()).is_ok());
        assert_eq!(reason_of(admin.enqueue(change())).as_deref(), Some(reason::BUSY));
        assert_eq!(queue.try_recv().unwrap().0, change());
        assert!(admin.enqueue(change()).is_ok());
        drop(queue);
        assert_eq!(reason_of(admin.enqueue(change())).as_deref(), Some(reason::NOT_READY));
    }
}
