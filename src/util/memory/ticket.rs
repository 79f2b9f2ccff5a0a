//! Waiting for a turn, and the [`Ticket`] of a read.
//!
//! A read often learns its size only as it goes. It asks its ticket before it takes more memory. If there is none, the read drops all that
//! it has, waits for a larger amount, and starts over.

use std::sync::atomic::Ordering::SeqCst;

use tokio::sync::oneshot;

use super::queue::Place;
use super::{Account, Charge, Line, Part, STREAM_BYTES};
use crate::error::{Error, Result};
use crate::util::pressure::Refusal;
use crate::util::sync::lock;

/// A request or a result up to this size never waits.
pub(crate) const SMALL_BYTES: usize = 32 << 10;

/// A read of unknown size starts over with this multiple of the bytes that it had reached, but at most with twice as many plus the margin.
const RETRY_FACTOR: usize = 16;
const RETRY_MARGIN_MAX: usize = 32 << 20;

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
        (queue.len() == 0 && !self.memory.is_full(part)).then(|| self.charge(part, bytes))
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
}

/// The memory of one read. The default has no limit, and is for the host's own reads.
#[derive(Debug, Default)]
pub(crate) struct Ticket {
    account: Option<Account>,
    charge: Option<Charge>,
    /// The bytes to wait for, once the read has been stopped.
    wanted: usize,
}

impl Ticket {
    pub fn new(account: Option<&Account>) -> Ticket {
        Ticket { account: account.cloned(), charge: None, wanted: 0 }
    }

    fn bytes(&self) -> usize {
        self.charge.as_ref().map_or(0, Charge::bytes)
    }

    /// Returns whether the read may take `bytes` in total. If not, it has to drop its memory and [wait](Self::wait).
    pub fn cover(&mut self, bytes: usize) -> bool {
        let Some(account) = self.account.as_ref().filter(|it| bytes > SMALL_BYTES && bytes + it.read_overhead > self.bytes()) else {
            return true;
        };

        // The margin lets a read grow a little, also while it waits.
        let wanted = bytes + bytes / 8 + account.read_overhead;
        let Some(charge) = account.try_admit(Part::Reads, wanted) else {
            self.wanted = wanted;
            return false;
        };
        self.charge = Some(charge);
        true
    }

    /// Like [`cover`](Self::cover), for memory that only makes the read faster. That is granted while half of the limit stays free.
    pub fn cover_spare(&mut self, bytes: usize) -> bool {
        let more = bytes.saturating_sub(self.bytes());
        let is_plenty = |it: &Account| it.memory.buffered(Part::Reads) + more <= it.memory.limit(Part::Reads) / 2;
        self.account.as_ref().is_none_or(is_plenty) && self.cover(bytes)
    }

    /// Like [`cover`](Self::cover), for a read that has reached `bytes`, and may need far more.
    ///
    /// # Errors
    /// `Stopped`, which no caller gets: the ticket [is short](Self::is_short).
    pub fn grow_to(&mut self, bytes: usize) -> Result<()> {
        if self.cover(bytes) {
            return Ok(());
        }
        self.wanted += (RETRY_FACTOR * bytes).min(2 * bytes + RETRY_MARGIN_MAX) - bytes;
        Err(Error::Stopped)
    }

    pub fn is_short(&self) -> bool {
        self.wanted > 0
    }

    /// Gives up the ticket's memory, and waits for the amount that it was short of.
    pub async fn wait(mut self) -> Result<Ticket> {
        self.charge = None;
        if let Some(account) = &self.account {
            self.charge = Some(account.admit(Part::Reads, std::mem::take(&mut self.wanted)).await?);
        }
        Ok(self)
    }

    /// Like [`wait`](Self::wait), for a call.
    ///
    /// # Errors
    /// A refusal, if a further waiting call would take the reserve of short calls.
    pub async fn wait_as_call(self) -> Result<Ticket> {
        let _place = self.account.as_ref().map(|it| it.memory.try_charge(Part::Requests, STREAM_BYTES, Refusal::Reads)).transpose()?;
        self.wait().await
    }

    /// Ends the read, whose result keeps `bytes`.
    pub fn settle(self, bytes: usize) -> Option<Charge> {
        let account = self.account?;
        let Some(mut charge) = self.charge else { return Some(account.charge(Part::Reads, bytes)) };
        charge.resize(bytes + account.read_overhead);
        Some(charge)
    }
}
