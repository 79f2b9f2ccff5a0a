//! Admission to the queued buffers, and the [`Ticket`] that tracks the memory of a read.
//!
//! Each queued buffer (uploads, reads and so on) is a *part* of the memory pool. It has a *limit*, its share of the pool, and a [`Line`]
//! with the queue of its waiters. Work asks for admission through the [`Account`] of its connection, and its size decides how it is
//! admitted:
//!
//! | size | admission |
//! |---|---|
//! | *small*: up to [`SMALL_BYTES`] | never waits |
//! | *modest*: up to [`MODEST_BYTES`](super::MODEST_BYTES) | may overtake larger waiters, by using a reserve beyond the limit |
//! | larger | waits in the queue until the part is below its limit; for reads and results, unread responses count too |
//!
//! A read often learns its size only as it goes, so it asks its ticket before it takes more memory. If the ticket cannot get that memory at
//! once, the read drops everything that it holds, waits for a larger amount, and starts over. A large read also takes its account's
//! `read_overhead`: extra memory that it needs later, for example in the JSON gateway.
//!
//! The limit only delays work. The [*ceiling*](super::Ceiling), the size at which the process would be killed, can refuse it: if a read
//! would exceed the ceiling even when it runs alone, waiting cannot help.

use std::sync::atomic::Ordering::SeqCst;

use tokio::sync::oneshot;

use super::parts::HUGE_BYTES;
use super::queue::Place;
use super::{Account, BUFFER_BYTES_MAX, Charge, Line, Queued, STREAM_BYTES, Standing};
use crate::budget::pressure::{Refusal, SHORT_OF_MEMORY};
use crate::error::{Error, Result};
use crate::util::sync::lock;

/// A request or a result up to this size never waits.
pub(crate) const SMALL_BYTES: usize = 32 << 10;

/// When a read of unknown size starts over, it waits for more memory than it had reached:
/// - Below [`HUGE_BYTES`], it waits for [`RETRY_FACTOR`] times as much, but for at most [`HUGE_BYTES`].
/// - A larger read adds half as much again, and at least [`HUGE_MARGIN_MIN`].
const RETRY_FACTOR: usize = 8;
const HUGE_MARGIN_MIN: usize = 16 << 20;

const SMALLER_READ: &str = "ask for fewer keys, and read a large range in pages, with a limit and without a sort or a filter";

/// Leaves the queue when it is dropped.
struct Waiter<'a>(&'a Line, Place);

impl Drop for Waiter<'_> {
    fn drop(&mut self) {
        let mut queue = lock(&self.0.queue);
        queue.remove(self.1);
        self.0.len.store(queue.len(), SeqCst);
    }
}

impl Account {
    /// Charges `bytes` if the work can be admitted without waiting: either nothing waits and `part` is not full, or the work fits the
    /// reserve for modest work.
    pub fn try_admit(&self, part: Queued, bytes: usize) -> Option<Charge> {
        let queue = lock(&self.memory.line(part).queue);
        let has_room = queue.len() == 0 && !self.memory.is_full(part);
        // Modest work may overtake larger waiters, but not other modest ones.
        (has_room || (!queue.has_modest() && self.memory.has_reserve_for(part, bytes))).then(|| self.charge(part, bytes))
    }

    /// Waits in the queue of `part`, and then charges `bytes`. Dropping the future leaves the queue, or frees the memory if it was already
    /// granted.
    pub async fn admit(&self, part: Queued, bytes: usize) -> Result<Charge> {
        let line = self.memory.line(part);
        let (sender, turn) = oneshot::channel();
        let _waiter = {
            let mut queue = lock(&line.queue);
            let place = queue.push(self.id, bytes, (self.clone(), sender));
            line.len.store(queue.len(), SeqCst);
            Waiter(line, place)
        };

        // Memory may have been freed before this waiter was queued, and then no later release would admit it. So admit waiters now.
        self.memory.dispatch();
        // Wake the task that closes stalled connections in a shortage.
        self.memory.shortage.notify_waiters();
        turn.await.map_err(|_| Error::Stopped)
    }

    /// Like [`admit`](Self::admit), for a call. A waiting call holds memory too, so it is charged to [`Standing::Waiters`] meanwhile.
    ///
    /// # Errors
    /// A refusal, if there is no memory for another waiting call.
    pub async fn admit_call(&self, part: Queued, bytes: usize, reason: Refusal) -> Result<Charge> {
        if let Some(charge) = self.try_admit(part, bytes) {
            return Ok(charge);
        }
        let _waiting = self.memory.try_charge(Standing::Waiters, STREAM_BYTES, reason)?;
        self.admit(part, bytes).await
    }

    /// Waits for the memory of a call's read whose size is known; `read_overhead` is not added. A small read does not wait, and gets
    /// `None`.
    pub async fn admit_read(&self, bytes: usize) -> Result<Option<Charge>> {
        if bytes <= SMALL_BYTES {
            return Ok(None);
        }
        Box::pin(self.admit_call(Queued::of_read(bytes), bytes, Refusal::Reads)).await.map(Some)
    }

    /// Waits for the memory of one step in which a lagging watch reads the history, if the step's size is known. Adds `read_overhead`.
    pub async fn admit_step(&self, bytes: usize) -> Result<Charge> {
        let bytes = bytes + self.read_overhead;
        self.admit(Queued::of_read(bytes), bytes).await
    }

    /// Reserves the memory for a result before the request is sent to a quorum. A small result does not wait, and gets `None`.
    pub async fn reserve_result(&self, bytes: usize) -> Result<Option<Charge>> {
        if bytes <= SMALL_BYTES {
            return Ok(None);
        }
        // Boxed, to keep the future of a small call small. The charge is `unattributed`, so it does not count against the caller's
        // connection. The memory is held while the server waits for a quorum, and the connection must not be closed for that wait.
        Ok(Some(Box::pin(self.admit_call(Queued::Results, bytes, Refusal::Requests)).await?.unattributed()))
    }
}

/// The memory of one read. A ticket without an account, such as the default, has no limit. It is for reads by the *host*, the program that
/// embeds the member.
#[derive(Debug, Default)]
pub(crate) struct Ticket {
    account: Option<Account>,
    charge: Option<Charge>,
    /// The size that the read had asked for when it was last denied. `wait` checks this size, not `retry_bytes`, against the ceiling.
    denied_bytes: usize,
    /// The size that [`wait`](Self::wait) asks for: `denied_bytes` plus a margin. It is 0 unless the ticket [is short](Self::is_short).
    retry_bytes: usize,
    /// The bytes that the read may take without admission.
    exempt_bytes: usize,
}

impl Ticket {
    pub fn new(account: Option<&Account>) -> Ticket {
        Ticket { account: account.cloned(), charge: None, denied_bytes: 0, retry_bytes: 0, exempt_bytes: SMALL_BYTES }
    }

    /// The ticket for one step of a watch that catches up from the history. It may take less without admission than other reads, because
    /// all watch streams may fall behind at once.
    pub fn for_step(account: Option<&Account>) -> Ticket {
        Ticket { exempt_bytes: STREAM_BYTES, ..Ticket::new(account) }
    }

    fn bytes(&self) -> usize {
        self.charge.as_ref().map_or(0, Charge::bytes)
    }

    /// Returns whether the read may take `bytes` in total. If not, it has to drop its memory and [wait](Self::wait).
    pub fn cover(&mut self, bytes: usize) -> bool {
        // The host's own reads have no account, and so no limit.
        let Some(account) = &self.account else { return true };
        let is_already_covered = bytes <= self.exempt_bytes || bytes + account.read_overhead <= self.bytes();
        if is_already_covered {
            return true;
        }

        // Ask for an eighth more. The read can then grow a little without asking again, for example if its data grows while it waits.
        let wanted = bytes + bytes / 8 + account.read_overhead;
        let part = Queued::of_read(wanted);
        let memory = &account.memory;
        let granted = match &self.charge {
            // Waiting cannot help a read above the ceiling. Deny it like any other; `wait` then reports the refusal.
            _ if memory.exceeds_ceiling(bytes) => None,
            // A read that was already admitted to this part may grow, even if others wait, as long as the part is below its limit without
            // this read's own charge. The new charge then replaces the old one.
            Some(own) if own.part == part.into() => {
                (memory.used_by_kind(part) - own.bytes() < memory.limit(part)).then(|| account.charge(part, wanted))
            }
            // The read has no charge yet, or has grown from `Reads` into `HugeReads`, so it needs admission.
            _ => account.try_admit(part, wanted),
        };
        let Some(charge) = granted else {
            self.retry_bytes = wanted;
            self.denied_bytes = bytes;
            return false;
        };
        self.charge = Some(charge);
        true
    }

    /// Like [`cover`](Self::cover), for optional memory that only makes the read faster. It is granted only if half of the buffer memory
    /// stays free, and a denial does not make the ticket [short](Self::is_short).
    pub fn cover_spare(&mut self, bytes: usize) -> bool {
        let more = bytes.saturating_sub(self.bytes());
        let is_plenty =
            |account: &Account| account.memory.total_of_buffers() + more <= account.memory.for_buffers().min(BUFFER_BYTES_MAX) / 2;
        let is_granted = self.account.as_ref().is_none_or(is_plenty) && self.cover(bytes);
        self.retry_bytes = 0;
        is_granted
    }

    /// Like [`cover`](Self::cover), for a read that has reached `bytes`, and may need far more.
    ///
    /// # Errors
    /// A shortage, which interrupts the read. The ticket then [is short](Self::is_short), so its owner waits and repeats the read.
    pub fn grow_to(&mut self, bytes: usize) -> Result<()> {
        if self.cover(bytes) {
            return Ok(());
        }

        // The final size is unknown, so widen the margin that `cover` has put into `retry_bytes`, to avoid starting over many times. See
        // `RETRY_FACTOR` for the amounts.
        self.retry_bytes = match Queued::of_read(self.retry_bytes) {
            Queued::Reads => (RETRY_FACTOR * bytes).clamp(self.retry_bytes, HUGE_BYTES),
            _ => self.retry_bytes + HUGE_MARGIN_MIN.max(bytes / 2),
        };
        Err(Error::Unavailable(SHORT_OF_MEMORY.into()))
    }

    /// Whether the ticket was denied memory, so that the read has to [wait](Self::wait) and start over.
    pub fn is_short(&self) -> bool {
        self.retry_bytes > 0
    }

    pub fn release(&mut self) {
        self.charge = None;
    }

    /// Gives up the ticket's memory, and waits for the amount that it was short of.
    ///
    /// # Errors
    /// A refusal, if the read would exceed the ceiling.
    pub async fn wait(mut self) -> Result<Ticket> {
        self.release();
        if let Some(account) = &self.account {
            account.memory.check_ceiling(self.denied_bytes, SMALLER_READ)?;
            self.charge = Some(account.admit(Queued::of_read(self.retry_bytes), std::mem::take(&mut self.retry_bytes)).await?);
        }
        Ok(self)
    }

    /// Like [`wait`](Self::wait), for a call, which is charged to [`Standing::Waiters`] meanwhile.
    ///
    /// # Errors
    /// A refusal, if there is no memory for another waiting call, or if the read would exceed the ceiling.
    pub async fn wait_as_call(self) -> Result<Ticket> {
        let _waiting =
            self.account.as_ref().map(|account| account.memory.try_charge(Standing::Waiters, STREAM_BYTES, Refusal::Reads)).transpose()?;
        self.wait().await
    }

    /// Ends the read, and returns the charge for its result, which occupies `bytes` of memory; `None` for a ticket without an account. A
    /// read is admitted to `Reads` or `HugeReads` by its size. The charge stays with that part even if the final size belongs to the other,
    /// because the other part may be full.
    pub fn settle(self, bytes: usize) -> Option<Charge> {
        let account = self.account?;
        // A read that was small enough to need no admission has no charge yet.
        let Some(mut charge) = self.charge else { return Some(account.charge(Queued::of_read(bytes), bytes)) };
        charge.resize(bytes + account.read_overhead);
        Some(charge)
    }
}
