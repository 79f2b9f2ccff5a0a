//! A [`Batch`] holds the events of one revision, shared by all their watchers. The first stream that sends a batch encodes it; a batch from
//! the history is encoded by the step that reads it.

use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex, OnceLock};

use bytes::{Bytes, BytesMut};
use prost::Message;
use prost::encoding::{WireType, encode_key, encode_varint, encoded_len_varint};

use crate::budget::memory::{Charge, guarded, guess_pair_bytes};
use crate::error::Result;
use crate::proto::EncodedKv;
use crate::state::mvcc::allowance::{Allowance, record_work};
use crate::state::mvcc::range::InlineBudget;
use crate::state::mvcc::{Event, KeyRange, Store};
use crate::util::sync::lock;

/// Bytes charged for each queued batch, in addition to its events.
pub(super) const BATCH_OVERHEAD: usize = 64;

/// Maximum number of events in a batch that the sending thread encodes with their previous pairs. Larger batches are encoded on another
/// thread, and so are those whose previous pairs exceed the inline limits of a Range.
const PREV_INLINE: usize = 256;

/// Once the events of one revision reach this many bytes, previous pairs are omitted. Otherwise, deleting all keys would load the whole
/// store into memory.
const PREV_BYTES_MAX: usize = 256 << 20;

/// The memory of a batch, and of each of its events, besides their pairs.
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
#[derive(Debug)]
pub(crate) struct Batch {
    pub revision: i64,
    pub events: Vec<Event>,
    /// The bytes that the batch counts in a queue.
    pub(super) cost: usize,
    plain: OnceLock<EncodedEvents>,
    with_prev: OnceLock<EncodedEvents>,
    /// Counts a published batch once, however many queues hold it.
    pub(super) charge: OnceLock<Charge>,
    /// Whether a session has reserved the memory for the previous pairs.
    pub(super) is_reserved: AtomicBool,
    /// Held while they are read, so that several streams do not each make a copy.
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
        let (plain, with_prev, charge, is_reserved, preparing) = Default::default();
        Arc::new(Batch { revision, events, cost, plain, with_prev, charge, is_reserved, preparing })
    }

    /// The memory of the batch without its encoding.
    pub(super) fn memory_bytes(&self) -> usize {
        BATCH_BYTES + self.cost + self.events.len() * EVENT_BYTES
    }

    /// The memory to reserve before the previous pairs are read.
    pub(super) fn prev_reservation(&self) -> usize {
        guess_pair_bytes(self.events.len())
    }

    /// The key-value pair that an event replaced; `None` if the event created the key, or if the pair has been compacted.
    pub fn prev(event: &Event, store: &Store) -> Result<Option<EncodedKv>> {
        let created = |kv: &EncodedKv| kv.view().is_ok_and(|kv| kv.create_revision == kv.mod_revision);
        if !event.delete && created(&event.kv) {
            return Ok(None);
        }
        store.before(&event.key, event.revision.main)
    }

    /// Whether the first call of [`body`](Self::body) with previous pairs is expensive.
    pub(super) fn is_long(&self, store: &Store) -> bool {
        if self.with_prev.get().is_some() {
            return false;
        }
        let state = store.state();
        let mut budget = InlineBudget::new(store, &state);
        let fits = |event: &Event| budget.visit(&KeyRange::Key(event.key.clone()), self.revision - 1, 1, |_| true);
        self.events.len() > PREV_INLINE || !self.events.iter().all(fits)
    }

    /// Encodes and caches the events with their previous pairs, on a thread that may block.
    ///
    /// # Errors
    /// A record cannot be read, or `allowance` has ended. Another call starts over.
    pub fn prepare(&self, store: &Store, allowance: &Allowance) -> Result<()> {
        let _only_one = match self.preparing.try_lock() {
            Ok(guard) => Some(guard),
            Err(_) if self.prev_reservation() == 0 => None,
            // A first step must not keep its thread for long.
            Err(_) => Some(allowance.require_turn().map(|()| lock(&self.preparing))?),
        };
        if self.with_prev.get().is_none() {
            allowance.lift_in_turn();
            let body = self.encode(PREV_BYTES_MAX, store, allowance)?;
            self.with_prev.get_or_init(|| body);
        }
        Ok(())
    }

    /// The size of the events with their previous pairs, if those have been read.
    pub(super) fn prepared_bytes(&self) -> Option<usize> {
        self.with_prev.get().map(|body| body.bytes.len())
    }

    /// The encoded events, cached after the first call.
    pub(super) fn body(&self, prev_kv: bool, store: &Store) -> Result<&EncodedEvents> {
        let cell = if prev_kv { &self.with_prev } else { &self.plain };
        if let Some(body) = cell.get() {
            return Ok(body);
        }
        let body = self.encode(if prev_kv { PREV_BYTES_MAX } else { 0 }, store, &Allowance::default())?;
        Ok(cell.get_or_init(|| body))
    }

    /// Encodes the events, including previous pairs while the output is smaller than `prev_bytes`.
    pub(super) fn encode(&self, prev_bytes: usize, store: &Store, allowance: &Allowance) -> Result<EncodedEvents> {
        let mut bytes = BytesMut::with_capacity(self.cost + self.events.len() * EVENT_FRAMING_BYTES);
        let mut ends = Vec::with_capacity(self.events.len());
        for event in &self.events {
            let prev = if bytes.len() < prev_bytes { Batch::prev(event, store)? } else { None };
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

fn encode_event(event: &Event, prev: Option<&EncodedKv>, out: &mut BytesMut) {
    // Each of the three fields has a tag of one byte.
    let field = |len: usize| 1 + encoded_len_varint(len as u64) + len;
    let len = if event.delete { 2 } else { 0 } + field(event.kv.encoded_len()) + prev.map_or(0, |kv| field(kv.encoded_len()));
    encode_key(EVENTS_FIELD, WireType::LengthDelimited, out);
    encode_varint(len as u64, out);
    if event.delete {
        encode_key(EVENT_TYPE_FIELD, WireType::Varint, out);
        encode_varint(EVENT_DELETE, out);
    }
    for (number, kv) in [(EVENT_KV_FIELD, Some(&event.kv)), (EVENT_PREV_FIELD, prev)] {
        if let Some(kv) = kv {
            encode_key(number, WireType::LengthDelimited, out);
            encode_varint(kv.encoded_len() as u64, out);
            kv.encode_raw(out);
        }
    }
}
