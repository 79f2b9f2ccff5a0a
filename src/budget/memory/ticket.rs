//! Waiting for a turn, and the [`Ticket`] of a read.
//!
//! A read often learns its size only as it goes. It asks its ticket before it takes more memory. If there is none, the read drops all that
//! it has, waits for a larger amount, and starts over.

use std::sync::atomic::Ordering::SeqCst;

use tokio::sync::oneshot;

use super::queue::Place;
use super::{Account, BUFFER_BYTES_MAX, BUFFERS, Charge, HUGE_BYTES, Line, Part, STREAM_BYTES};
use crate::budget::pressure::Refusal;
use crate::error::{Error, Result};
use crate::util::sync::lock;

/// A request or a result up to this size never waits.
pub(crate) const SMALL_BYTES: usize = 32 << 10;

/// A read of unknown size starts over with a margin. An ordinary one gets this multiple of the bytes that it had reached, as long as it
/// stays ordinary. A huge one gets half of them, and at least the minimum.
const RETRY_FACTOR: usize = 8;
const HUGE_MARGIN_MIN: usize = 16 << 20;

/// The size of pairs is known only once they are read. More than these few are guessed at this much each, up to the maximum.
const FEW_PAIRS: usize = 4;
const GUESSED_PAIR_BYTES: usize = 1 << 20;
const GUESSED_BYTES_MAX: usize = 32 << 20;

/// The memory to reserve for pairs of unknown size.
pub(crate) fn guess_pair_bytes(pairs: usize) -> usize {
    if pairs > FEW_PAIRS { pairs.saturating_mul(GUESSED_PAIR_BYTES).min(GUESSED_BYTES_MAX) } else { 0 }
}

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
    /// Admits an upload or a read, unless it would have to wait.
    pub fn try_admit(&self, part: Part, bytes: usize) -> Option<Charge> {
        let queue = lock(&self.memory.line(part).queue);
        let is_its_turn = queue.len() == 0 && !self.memory.is_full(part);
        (is_its_turn || (!queue.has_modest() && self.memory.has_reserve_for(part, bytes))).then(|| self.charge(part, bytes))
    }

    /// Waits for the turn of an upload or a read. Dropping the future gives up the place, or the memory.
    pub async fn admit(&self, part: Part, bytes: usize) -> Result<Charge> {
        let line = self.memory.line(part);
        let (sender, turn) = oneshot::channel();
        let _waiter = {
            let mut queue = lock(&line.queue);
            let place = queue.push(self.id, bytes, (self.clone(), sender));
            line.len.store(queue.len(), SeqCst);
            Waiter(line, place)
        };

        self.memory.dispatch();
        self.memory.shortage.notify_waiters();
        turn.await.map_err(|_| Error::Stopped)
    }

    /// Like [`admit`](Self::admit), for a call.
    ///
    /// # Errors
    /// A refusal, if a further waiting call would take the reserve of short calls.
    pub async fn admit_call(&self, part: Part, bytes: usize, reason: Refusal) -> Result<Charge> {
        if let Some(charge) = self.try_admit(part, bytes) {
            return Ok(charge);
        }
        let _place = self.memory.try_charge(Part::Waiters, STREAM_BYTES, reason)?;
        self.admit(part, bytes).await
    }

    /// Waits for the turn of a call whose read has a known size, unless that is small.
    pub async fn admit_read(&self, bytes: usize) -> Result<Option<Charge>> {
        if bytes <= SMALL_BYTES {
            return Ok(None);
        }
        Box::pin(self.admit_call(Part::of_read(bytes), bytes, Refusal::Reads)).await.map(Some)
    }

    /// Waits until a call may ask a quorum for a result with this many pairs.
    pub async fn reserve_result(&self, pairs: usize) -> Result<Option<Charge>> {
        match guess_pair_bytes(pairs) {
            0 => Ok(None),
            // Boxed, to keep the future of a small call small.
            bytes => Box::pin(self.admit_call(Part::Results, bytes, Refusal::Requests)).await.map(Some),
        }
    }
}

/// The memory of one read. The default has no limit, and is for the host's own reads.
#[derive(Debug, Default)]
pub(crate) struct Ticket {
    account: Option<Account>,
    charge: Option<Charge>,
    /// The bytes to wait for, once the read has been stopped.
    wanted: usize,
    /// The bytes that the read may take without a turn.
    free_bytes: usize,
}

impl Ticket {
    pub fn new(account: Option<&Account>) -> Ticket {
        Ticket { account: account.cloned(), charge: None, wanted: 0, free_bytes: SMALL_BYTES }
    }

    /// The ticket of a catch-up step. It gets less without a turn, because all streams may fall behind at once.
    pub fn for_step(account: Option<&Account>) -> Ticket {
        Ticket { free_bytes: STREAM_BYTES, ..Ticket::new(account) }
    }

    fn bytes(&self) -> usize {
        self.charge.as_ref().map_or(0, Charge::bytes)
    }

    /// Returns whether the read may take `bytes` in total. If not, it has to drop its memory and [wait](Self::wait).
    pub fn cover(&mut self, bytes: usize) -> bool {
        let Some(account) = self.account.as_ref().filter(|it| bytes > self.free_bytes && bytes + it.read_overhead > self.bytes()) else {
            return true;
        };

        // The margin lets a read grow a little, also while it waits.
        let wanted = bytes + bytes / 8 + account.read_overhead;
        let part = Part::of_read(wanted);
        let memory = &account.memory;
        let granted = match &self.charge {
            // A read that has had its turn goes on if the others alone are below the limit, even if some wait.
            Some(own) if own.part == part => {
                (memory.total(part.kind()) - own.bytes() < memory.limit(part)).then(|| account.charge(part, wanted))
            }
            _ => account.try_admit(part, wanted),
        };
        let Some(charge) = granted else {
            self.wanted = wanted;
            return false;
        };
        self.charge = Some(charge);
        true
    }

    /// Like [`cover`](Self::cover), for memory that only makes the read faster. That is granted while half of the buffers stay free.
    pub fn cover_spare(&mut self, bytes: usize) -> bool {
        let more = bytes.saturating_sub(self.bytes());
        let is_plenty = |it: &Account| it.memory.total(&BUFFERS) + more <= it.memory.for_buffers().min(BUFFER_BYTES_MAX) / 2;
        let is_granted = self.account.as_ref().is_none_or(is_plenty) && self.cover(bytes);
        self.wanted = 0;
        is_granted
    }

    /// Like [`cover`](Self::cover), for a read that has reached `bytes`, and may need far more.
    ///
    /// # Errors
    /// `Stopped`, which no caller gets: the ticket [is short](Self::is_short).
    pub fn grow_to(&mut self, bytes: usize) -> Result<()> {
        if self.cover(bytes) {
            return Ok(());
        }
        self.wanted = match Part::of_read(self.wanted) {
            Part::Reads => (RETRY_FACTOR * bytes).clamp(self.wanted, HUGE_BYTES),
            _ => self.wanted + HUGE_MARGIN_MIN.max(bytes / 2),
        };
        Err(Error::Stopped)
    }

    pub fn is_short(&self) -> bool {
        self.wanted > 0
    }

    /// Gives up the ticket's memory, and waits for the amount that it was short of.
    pub async fn wait(mut self) -> Result<Ticket> {
        self.charge = None;
        if let Some(account) = &self.account {
            self.charge = Some(account.admit(Part::of_read(self.wanted), std::mem::take(&mut self.wanted)).await?);
        }
        Ok(self)
    }

    /// Like [`wait`](Self::wait), for a call.
    ///
    /// # Errors
    /// A refusal, if a further waiting call would take the reserve of short calls.
    pub async fn wait_as_call(self) -> Result<Ticket> {
        let _place = self.account.as_ref().map(|it| it.memory.try_charge(Part::Waiters, STREAM_BYTES, Refusal::Reads)).transpose()?;
        self.wait().await
    }

    /// Ends the read, whose result keeps `bytes`. They stay in the part that has admitted it, because another may be full.
    pub fn settle(self, bytes: usize) -> Option<Charge> {
        let account = self.account?;
        let Some(mut charge) = self.charge else { return Some(account.charge(Part::of_read(bytes), bytes)) };
        charge.resize(bytes + account.read_overhead);
        Some(charge)
    }
}
