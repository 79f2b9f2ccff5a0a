//! A [`Batch`] holds the events of one revision, shared by all their watchers. A batch is either *published*, for a new commit, or read
//! from the history for watchers that are catching up. A published batch is encoded by the first stream that sends it; any other by the
//! catch-up step that reads it.
//!
//! A batch has two encodings: a plain one, and one with each event's *previous pair*, the key-value pair that the event has replaced. The
//! second needs reads from the store. If those reads are slow, the batch is *long*, and another thread encodes it. If that encoding, or the
//! events themselves, cannot be held in memory, the batch is *large*: each stream then reads the events from the history while it sends
//! them.
//!
//! Reading the previous pairs is limited by an `Allowance`, a budget of work. A call that uses it up fails, and is repeated once it gets a
//! *turn*: one of the few permits that all long reads share.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, OnceLock};

use bytes::{Bytes, BytesMut};
use prost::Message;
use prost::encoding::{WireType, encode_key, encode_varint, message, uint64};

use super::LIMITS;
use crate::budget::memory::{Buffer, Charge, SMALL_BYTES, guarded};
use crate::error::Result;
use crate::proto::{EncodedKv, field_len};
use crate::state::mvcc::allowance::{Allowance, record_work};
use crate::state::mvcc::range::InlineBudget;
use crate::state::mvcc::{Event, KeyRange, Store};
use crate::util::sync::lock;

/// The bytes that a batch counts towards a queue's limit, in addition to its events.
pub(super) const BATCH_OVERHEAD: usize = 64;

/// Maximum number of events in a batch that the sending thread encodes with their previous pairs. A batch with more events is long. A batch
/// is also long if its previous pairs need more reading than a Range may do on the calling thread.
const PREV_INLINE: usize = 256;

/// If a batch has at most this many events, a stream reads their previous pairs itself rather than wait for another stream that is already
/// reading them.
const UNSHARED_EVENTS_MAX: usize = 4;

/// The maximum size of an encoding with previous pairs. A batch that exceeds it is sent as a [`LargeRevision`](super::LargeRevision).
pub(super) const ENCODED_BYTES_MAX: usize = LIMITS.queue_bytes;

/// The memory that a batch, and each of its events, takes in addition to `Batch::cost`.
const BATCH_BYTES: usize = 320;
pub(super) const EVENT_BYTES: usize = size_of::<Event>() + 48;

/// Field numbers for the hand-written encoding of `WatchResponse.events` and `Event`.
const EVENTS_FIELD: u32 = 11;
const EVENT_TYPE_FIELD: u32 = 1;
const EVENT_KV_FIELD: u32 = 2;
const EVENT_PREV_FIELD: u32 = 3;
/// The tags, lengths and type of an event below 2 MiB.
const EVENT_FRAMING_BYTES: usize = 10;
/// `Event.EventType.DELETE`; PUT is 0 and thus not written.
const EVENT_DELETE: u64 = 1;

/// The events of one revision that match a group of watchers, shared by all of them.
#[derive(Debug, Default)]
pub(crate) struct Batch {
    pub revision: i64,
    pub events: Vec<Event>,
    /// The bytes that the batch counts towards a queue's limit: its encoded pairs, and `BATCH_OVERHEAD`.
    pub(super) cost: usize,
    /// The cached encodings, without and with previous pairs.
    plain: OnceLock<EncodedEvents>,
    with_prev: OnceLock<EncodedEvents>,
    /// The memory charge of a published batch. It is taken once, however many queues hold the batch.
    pub(super) charge: OnceLock<Charge>,
    /// 0, unless the revision has too many events to hold. It is then their number, and `events` is empty.
    pub(super) omitted: usize,
    /// The size of the encoding with previous pairs.
    measured: OnceLock<usize>,
    /// Set if the encoding with previous pairs is not built, because it is too large or memory is short.
    is_prev_omitted: AtomicBool,
    /// Held while the previous pairs are read, so that several streams do not each make a copy.
    preparing: Mutex<()>,
}

/// Encoded events, each with the tag of `WatchResponse.events` before it.
#[derive(Debug, Clone)]
pub(crate) struct EncodedEvents {
    pub bytes: Bytes,
    /// The end offset of each event in `bytes`.
    pub(super) ends: Vec<usize>,
}

impl Batch {
    pub(super) fn new(revision: i64, events: Vec<Event>) -> Arc<Self> {
        let cost = BATCH_OVERHEAD + events.iter().map(|event| event.kv.encoded_len()).sum::<usize>();
        Arc::new(Batch { revision, events, cost, ..Batch::default() })
    }

    /// A batch without events that stands in for the `omitted` events of a [`LargeRevision`](super::LargeRevision).
    pub(super) fn omitting(revision: i64, omitted: usize) -> Arc<Self> {
        Arc::new(Batch { revision, omitted, cost: BATCH_OVERHEAD, ..Batch::default() })
    }

    /// Whether a stream has to send this batch as a [`LargeRevision`](super::LargeRevision).
    pub(super) fn is_large(&self, prev_kv: bool) -> bool {
        self.omitted > 0 || (prev_kv && self.is_prev_omitted.load(Ordering::Relaxed))
    }

    /// The memory of the batch without its encoding.
    pub(super) fn memory_bytes(&self) -> usize {
        BATCH_BYTES + self.cost + self.events.len() * EVENT_BYTES
    }

    /// Computes the size of the encoding with previous pairs, without building it. The size is cached after the first call.
    ///
    /// # Errors
    /// As [`prepare`](Self::prepare).
    pub(super) fn measure(&self, store: &Store, allowance: &Allowance) -> Result<usize> {
        if let Some(bytes) = self.measured.get() {
            return Ok(*bytes);
        }
        let mut bytes = 0;
        for event in &self.events {
            bytes += encoded_event_len(event, Batch::prev_size(event, store)?);
            allowance.charge(1)?;
        }
        Ok(*self.measured.get_or_init(|| bytes))
    }

    /// The size of the [previous pair](Self::prev). Reads the pair only if the history does not know its size without I/O.
    pub(super) fn prev_size(event: &Event, store: &Store) -> Result<Option<usize>> {
        // Find the previous pair's record in the index. `check` fails if the revision before the event has been compacted. If there is no
        // record, or its size is not cached, leave the answer to `prev`.
        let before = event.revision.main - 1;
        let found = {
            let state = store.state();
            state.index.get(&event.key).and_then(|entry| entry.at(before)).filter(|_| state.check(before).is_ok())
        };
        match found.filter(|_| !event.is_creation()).and_then(|found| store.history().reader().cached_size(found.revision)) {
            Some(len) => Ok(Some(len)),
            None => Ok(Batch::prev(event, store)?.map(|kv| kv.encoded_len())),
        }
    }

    /// The key-value pair that an event replaced; `None` if the event created the key, or if the pair has been compacted.
    pub fn prev(event: &Event, store: &Store) -> Result<Option<EncodedKv>> {
        if event.is_creation() {
            return Ok(None);
        }
        store.before(&event.key, event.revision.main)
    }

    /// Whether [`body`](Self::body) with previous pairs would be expensive. False once that encoding is cached.
    pub(super) fn is_long(&self, store: &Store) -> bool {
        if self.with_prev.get().is_some() {
            return false;
        }
        let state = store.state();
        // The budget is the reading that a Range may do on the calling thread. Charge it for reading each event's key at the previous
        // revision. `visit` returns false once the budget is used up.
        let mut budget = InlineBudget::new(store, &state);
        let fits = |event: &Event| budget.visit(&KeyRange::Key(event.key.clone()), self.revision - 1, 1, |_| true);
        self.events.len() > PREV_INLINE || !self.events.iter().all(fits)
    }

    /// Encodes and caches the events with their previous pairs, on a thread that may block. If the encoding would be too big, or memory is
    /// short, the batch becomes [large](Self::is_large) instead.
    ///
    /// # Errors
    /// A record cannot be read, or `allowance` is used up. In the second case, repeat the call in a turn; it starts over.
    pub fn prepare(&self, store: &Store, allowance: &Allowance) -> Result<()> {
        let _only_one = match self.preparing.try_lock() {
            Ok(guard) => Some(guard),
            Err(_) if self.events.len() <= UNSHARED_EVENTS_MAX => None,
            // Another stream is preparing the batch. Waiting for it may take long, so wait only in a turn. Outside one, `require_turn`
            // fails.
            Err(_) => Some(allowance.require_turn().map(|()| lock(&self.preparing))?),
        };
        if self.with_prev.get().is_some() || self.is_large(true) {
            return Ok(());
        }

        // The work below cannot resume after an interruption, so a call that has a turn runs it to the end, without a limit. A call without
        // a turn keeps its limit, and is repeated in a turn if it reaches that limit.
        allowance.lift_in_turn();
        let bytes = self.measure(store, allowance)?;
        // Only a published batch has a charge, and so a memory pool that can be full. A small encoding is built even if the pool is full.
        let lacks_memory = |charge: &Charge| bytes > SMALL_BYTES && charge.pool().is_full(Buffer::Events);
        if bytes > ENCODED_BYTES_MAX || self.charge.get().is_some_and(lacks_memory) {
            self.is_prev_omitted.store(true, Ordering::Relaxed);
        } else {
            let body = self.encode(true, store, allowance)?;
            self.with_prev.get_or_init(|| body);
        }
        Ok(())
    }

    /// The size of the events with their previous pairs, if those have been read or measured.
    pub(super) fn prepared_bytes(&self) -> Option<usize> {
        self.with_prev.get().map(|body| body.bytes.len()).or(self.measured.get().copied())
    }

    /// The encoded events, cached after the first call.
    pub(super) fn body(&self, prev_kv: bool, store: &Store) -> Result<&EncodedEvents> {
        let cell = if prev_kv { &self.with_prev } else { &self.plain };
        if let Some(body) = cell.get() {
            return Ok(body);
        }
        let body = self.encode(prev_kv, store, &Allowance::default())?;
        Ok(cell.get_or_init(|| body))
    }

    fn encode(&self, prev_kv: bool, store: &Store, allowance: &Allowance) -> Result<EncodedEvents> {
        let measured = self.measured.get().copied().filter(|_| prev_kv);
        let mut bytes = BytesMut::with_capacity(measured.unwrap_or(self.cost + self.events.len() * EVENT_FRAMING_BYTES));
        let mut ends = Vec::with_capacity(self.events.len());
        for event in &self.events {
            let prev = if prev_kv { Batch::prev(event, store)? } else { None };
            allowance.charge(record_work(prev.as_ref().map_or(0, EncodedKv::encoded_len)))?;
            encode_event(event, prev.as_ref(), &mut bytes);
            ends.push(bytes.len());
        }

        // The encoding has its own charge, because it outlives the batch while it is sent.
        let bytes = match self.charge.get().map(|charge| charge.another(bytes.len())) {
            Some(charge) => guarded(bytes.freeze(), charge),
            None => bytes.freeze(),
        };
        Ok(EncodedEvents { bytes, ends })
    }
}

/// The size of an encoded `Event`, without the tag and length that make it a field of the response.
fn event_len(event: &Event, prev_len: Option<usize>) -> usize {
    // A deletion has a type field: one byte for the tag, and one for the value.
    let type_len = if event.delete { 2 } else { 0 };
    type_len + field_len(event.kv.encoded_len()) + prev_len.map_or(0, field_len)
}

/// The bytes that [`encode_event`] appends.
pub(super) fn encoded_event_len(event: &Event, prev_len: Option<usize>) -> usize {
    field_len(event_len(event, prev_len))
}

pub(super) fn encode_event(event: &Event, prev: Option<&EncodedKv>, out: &mut BytesMut) {
    let len = event_len(event, prev.map(EncodedKv::encoded_len));
    encode_key(EVENTS_FIELD, WireType::LengthDelimited, out);
    encode_varint(len as u64, out);
    if event.delete {
        uint64::encode(EVENT_TYPE_FIELD, &EVENT_DELETE, out);
    }
    message::encode(EVENT_KV_FIELD, &event.kv, out);
    if let Some(prev) = prev {
        message::encode(EVENT_PREV_FIELD, prev, out);
    }
}
