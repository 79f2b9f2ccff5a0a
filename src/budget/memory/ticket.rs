//! Waiting for a turn, and the [`Ticket`] of a read.
//!
//! A read often learns its size only as it goes. It asks its ticket before it takes more memory. If there is none, the read drops all that
//! it has, waits for a larger amount, and starts over.

use std::sync::atomic::Ordering::SeqCst;

use tokio::sync::oneshot;

use super::parts::HUGE_BYTES;
use super::queue::Place;
use super::{Account, BUFFER_BYTES_MAX, Charge, Line, Queued, STREAM_BYTES, Standing};
use crate::budget::pressure::Refusal;
use crate::error::{Error, Result};
use crate::util::sync::lock;

/// A request or a result up to this size never waits.
pub(crate) const SMALL_BYTES: usize = 32 << 10;

/// A read of unknown size starts over with a margin. An ordinary one gets this multiple of the bytes that it had reached, as long as it
/// stays ordinary. A huge one gets half of them, and at least the minimum.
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
    /// Admits an upload or a read, unless it would have to wait.
    pub fn try_admit(&self, part: Queued, bytes: usize) -> Option<Charge> {
        let queue = lock(&self.memory.line(part).queue);
        let is_its_turn = queue.len() == 0 && !self.memory.is_full(part);
        (is_its_turn || (!queue.has_modest() && self.memory.has_reserve_for(part, bytes))).then(|| self.charge(part, bytes))
    }

    /// Waits for the turn of an upload or a read. Dropping the future gives up the place, or the memory.
    pub async fn admit(&self, part: Queued, bytes: usize) -> Result<Charge> {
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
    pub async fn admit_call(&self, part: Queued, bytes: usize, reason: Refusal) -> Result<Charge> {
        if let Some(charge) = self.try_admit(part, bytes) {
            return Ok(charge);
        }
        let _place = self.memory.try_charge(Standing::Waiters, STREAM_BYTES, reason)?;
        self.admit(part, bytes).await
    }

    /// Waits for the turn of a call whose read has a known size, unless that is small.
    pub async fn admit_read(&self, bytes: usize) -> Result<Option<Charge>> {
        if bytes <= SMALL_BYTES {
            return Ok(None);
        }
        Box::pin(self.admit_call(Queued::of_read(bytes), bytes, Refusal::Reads)).await.map(Some)
    }

    /// Waits for the turn of a watch's read, whose size is known.
    pub async fn admit_step(&self, bytes: usize) -> Result<Charge> {
        let bytes = bytes + self.read_overhead;
        self.admit(Queued::of_read(bytes), bytes).await
    }

    /// Waits until a call may ask a quorum for a result of this size, unless that is small.
    pub async fn reserve_result(&self, bytes: usize) -> Result<Option<Charge>> {
        if bytes <= SMALL_BYTES {
            return Ok(None);
        }
        // Boxed, to keep the future of a small call small.
        Ok(Some(Box::pin(self.admit_call(Queued::Results, bytes, Refusal::Requests)).await?.unattributed()))
    }
}

/// The memory of one read. The default has no limit, and is for the host's own reads.
#[derive(Debug, Default)]
pub(crate) struct Ticket {
    account: Option<Account>,
    charge: Option<Charge>,
    /// The bytes to wait for, once the read has been stopped.
    wanted: usize,
    /// The bytes that the read had reached then, without any margin.
    reached: usize,
    /// The bytes that the read may take without a turn.
    free_bytes: usize,
}

impl Ticket {
    pub fn new(account: Option<&Account>) -> Ticket {
        Ticket { account: account.cloned(), charge: None, wanted: 0, reached: 0, free_bytes: SMALL_BYTES }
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
        let part = Queued::of_read(wanted);
        let memory = &account.memory;
        let granted = match &self.charge {
            _ if memory.passes_ceiling(bytes) => None,
            // A read that has had its turn goes on if the others alone are below the limit, even if some wait.
            Some(own) if own.part == part.into() => {
                (memory.used_by_kind(part) - own.bytes() < memory.limit(part)).then(|| account.charge(part, wanted))
            }
            _ => account.try_admit(part, wanted),
        };
        let Some(charge) = granted else {
            self.wanted = wanted;
            self.reached = bytes;
            return false;
        };
        self.charge = Some(charge);
        true
    }

    /// Like [`cover`](Self::cover), for memory that only makes the read faster. That is granted while half of the buffers stay free.
    pub fn cover_spare(&mut self, bytes: usize) -> bool {
        let more = bytes.saturating_sub(self.bytes());
        let is_plenty = |it: &Account| it.memory.total_of_buffers() + more <= it.memory.for_buffers().min(BUFFER_BYTES_MAX) / 2;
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
        self.wanted = match Queued::of_read(self.wanted) {
            Queued::Reads => (RETRY_FACTOR * bytes).clamp(self.wanted, HUGE_BYTES),
            _ => self.wanted + HUGE_MARGIN_MIN.max(bytes / 2),
        };
        Err(Error::Stopped)
    }

    pub fn is_short(&self) -> bool {
        self.wanted > 0
    }

    pub fn release(&mut self) {
        self.charge = None;
    }

    /// Gives up the ticket's memory, and waits for the amount that it was short of.
    ///
    /// # Errors
    /// A refusal, if the read would pass the ceiling.
    pub async fn wait(mut self) -> Result<Ticket> {
        self.release();
        if let Some(account) = &self.account {
            account.memory.check_ceiling(self.reached, SMALLER_READ)?;
            self.charge = Some(account.admit(Queued::of_read(self.wanted), std::mem::take(&mut self.wanted)).await?);
        }
        Ok(self)
    }

    /// Like [`wait`](Self::wait), for a call.
    ///
    /// # Errors
    /// A refusal, if a further waiting call would take the reserve of short calls.
    pub async fn wait_as_call(self) -> Result<Ticket> {
        let _place = self.account.as_ref().map(|it| it.memory.try_charge(Standing::Waiters, STREAM_BYTES, Refusal::Reads)).transpose()?;
        self.wait().await
    }

    /// Ends the read, whose result keeps `bytes`. They stay in the part that has admitted it, because another may be full.
    pub fn settle(self, bytes: usize) -> Option<Charge> {
        let account = self.account?;
        let Some(mut charge) = self.charge else { return Some(account.charge(Queued::of_read(bytes), bytes)) };
        charge.resize(bytes + account.read_overhead);
        Some(charge)
    }
}
