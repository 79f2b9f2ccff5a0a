//! The memory for the large events of a proxy's watch. Each watch gets its own copy of an event, so many watches may have to queue for
//! memory.
//!
//! The watches share one stream from the server, which cannot wait for a single watch. So if there is no memory for some events, they are
//! dropped, and their watch is paused until it gets its *turn*: a reservation of the memory that they need. The server then sends the
//! events again. A `Ticket` holds the reserved memory, and remembers any amount that it was denied.
//!
//! ```text
//! Free ── events ──> Holding ── the proxy takes them ──> Free
//!   └── no memory ──> Holding (denied) ── release ──> Waiting ── turn ──> Granted ── the same events again ──> Holding
//! ```

use std::task::{Context, Poll, Waker};

use futures_util::FutureExt;
use futures_util::future::BoxFuture;

use crate::budget::memory::{Account, Ticket};
use crate::error::Result;

/// Events are in memory twice: as they were received, and as they are sent.
const COPIES: usize = 2;

pub(super) struct EventMemory {
    /// `None` for the client's own watches, which never wait.
    account: Option<Account>,
    state: State,
}

enum State {
    Free,
    /// The ticket holds the memory of the unread events. If a request for memory for further events has failed, the ticket also remembers
    /// the amount requested.
    Holding(Ticket),
    Waiting(BoxFuture<'static, Result<Ticket>>),
    Granted(Ticket),
}

impl EventMemory {
    pub fn new(account: Option<Account>) -> EventMemory {
        EventMemory { account, state: State::Free }
    }

    /// Reserves memory for unread events of this total size. Returns false if there is none; the watch then has to be paused.
    pub fn cover(&mut self, bytes: usize) -> bool {
        let Some(account) = &self.account else { return true };
        let mut ticket = match std::mem::replace(&mut self.state, State::Free) {
            State::Holding(ticket) | State::Granted(ticket) => ticket,
            State::Free | State::Waiting(_) => Ticket::for_step(Some(account)),
        };
        let is_covered = ticket.cover(COPIES * bytes);
        self.state = State::Holding(ticket);
        is_covered
    }

    /// Whether a turn is reserved for the next events.
    pub fn has_turn(&self) -> bool {
        matches!(self.state, State::Granted(_))
    }

    /// Whether the watch was denied memory, and has not had its turn yet.
    pub fn is_short(&self) -> bool {
        match &self.state {
            State::Holding(ticket) => ticket.is_short(),
            State::Waiting(_) => true,
            State::Free | State::Granted(_) => false,
        }
    }

    /// Frees the memory once the proxy has taken all events for its client. From then on they are charged to that client's connection as
    /// unread responses. A watch that was denied memory now begins to wait for its turn.
    pub fn release(&mut self) {
        self.state = match std::mem::replace(&mut self.state, State::Free) {
            State::Holding(mut ticket) if ticket.is_short() => {
                ticket.release();
                State::Waiting(ticket.wait().boxed())
            }
            State::Holding(_) => State::Free,
            other => other,
        };
    }

    /// Polls for the turn of a waiting watch, and does nothing in any other state. Returns at once: `has_turn` says whether the turn has
    /// come, and otherwise `waker` is woken when it does.
    ///
    /// # Errors
    /// As [`Ticket::wait`].
    pub fn poll_turn(&mut self, waker: &Waker) -> Result<()> {
        if let State::Waiting(turn) = &mut self.state
            && let Poll::Ready(ticket) = turn.poll_unpin(&mut Context::from_waker(waker))
        {
            // Drop the finished future first, so that it is not polled again if `ticket` is an error.
            self.state = State::Free;
            self.state = State::Granted(ticket?);
        }
        Ok(())
    }

    /// Frees an unused turn when the watch has to move to a new stream, because the server may be unreachable for a long time.
    pub fn give_up_turn(&mut self) {
        if self.has_turn() {
            self.state = State::Free;
        }
    }
}
