//! Attributes the store's space to prefixes and keys, for `quorate usage`.
//!
//! The index knows no sizes, so a scan reads the history in the order of revisions, bypassing the cache. It asks the index whether each
//! record is its key's current one. Keys arrive in any order, so the sums are kept in bounded tables that evict their smallest rows when
//! full ([`HeavyHitters`]). If a table has evicted rows, a second pass over the history computes exact sums for the rows that remain.
//!
//! # Invariants
//! - Time is linear in the number of records, and memory is bounded.
//! - Every reported figure is exact, and counts bytes as the quota does. Only the choice of rows can be approximate.
//! - The figures describe the store as it was when the scan began. Compacted records do not count, even if they are still being removed.
//!   The scan pins the history, which makes later compactions wait. If one of them cannot wait, the pin is revoked and the scan fails.

use std::cmp::Reverse;
use std::sync::Arc;

use bytes::Bytes;

use super::{Pin, PinnedHistory, Store, range};
use crate::error::Result;
use crate::proto::diagnostics::{Space, SpaceRow, UsageRequest, UsageResponse};
use crate::proto::{EncodedKv, leading_key};
use crate::runtime::throttle::yield_if_throttled;
use crate::storage::Revision;
use crate::storage::history::{LazyRecord, RECORD_OVERHEAD};
use crate::telemetry::heavy_hitters::HeavyHitters;
use crate::telemetry::key_names::{bounded, prefix_of};

/// The capacity of the table of prefixes, and of the table of keys with old revisions. Each takes under 5 MB. When a table is full, its
/// smaller half is evicted.
const TRACKED_MAX: usize = 16_384;

/// Maximum rows in the response's table of prefixes, and in each table of keys. Further rows count only in the total.
const PREFIX_ROWS_MAX: usize = 20;
const KEY_ROWS_MAX: usize = 5;

/// A [step](UsageScan::step) of the scan ends once the records that it has read have this size.
const STEP_BYTES: u64 = 1 << 20;

type SpaceTable = HeavyHitters<Vec<u8>, Row>;

/// The sums for a key or a prefix. Tables hold shortened names, so the response reads the whole name from the history: the record at
/// `revision` has a key whose first `name_len` bytes are the name.
#[derive(Clone, Copy, Default)]
struct Row {
    space: Space,
    revision: Revision,
    name_len: usize,
}

impl Space {
    pub fn bytes(&self) -> u64 {
        self.current_bytes.saturating_add(self.history_bytes)
    }

    /// Combines each figure with the same figure of `other`.
    pub fn combine(&mut self, other: &Space, operation: fn(u64, u64) -> u64) {
        self.keys = operation(self.keys, other.keys);
        self.current_bytes = operation(self.current_bytes, other.current_bytes);
        self.history_revisions = operation(self.history_revisions, other.history_revisions);
        self.history_bytes = operation(self.history_bytes, other.history_bytes);
    }
}

/// An unfinished scan of the history up to one revision.
pub(crate) struct UsageScan {
    request: UsageRequest,
    pin: Pin,
    /// The last compaction and the newest revision when the scan began.
    compacted: i64,
    newest: i64,
    is_second_pass: bool,
    pass: Pass,
    prefixes: SpaceTable,
    /// The space of each key's history, without its current record.
    rewritten: SpaceTable,
}

/// The state that each pass starts afresh.
#[derive(Default)]
struct Pass {
    /// The revision at which the next step begins.
    next: Revision,
    total: Space,
    compactable_bytes: u64,
    /// The largest current records, in descending order.
    largest: Vec<Row>,
}

impl UsageScan {
    /// Begins a scan of the store as of its newest revision. The scan's pin on the history may be revoked for a compaction, because freeing
    /// space is more important than reporting on it.
    pub fn new(store: &Arc<Store>, request: UsageRequest) -> UsageScan {
        let PinnedHistory { pin, compacted, newest } = store.pin_history();
        UsageScan {
            request,
            pin,
            compacted,
            newest,
            is_second_pass: false,
            pass: Pass::default(),
            prefixes: SpaceTable::new(TRACKED_MAX),
            rewritten: SpaceTable::new(TRACKED_MAX),
        }
    }

    /// Whether a compaction has to wait for the end of this scan.
    pub fn delays_compaction(&self) -> bool {
        // The pin is at the last compaction before the scan began, so a higher revision is that of a later compaction.
        self.pin.store().state().compacted > self.pin.at()
    }

    /// Reads the next records. Returns the response after the last step, and `None` while the caller has to call again.
    ///
    /// # Errors
    /// `Compacted` if the pin was revoked. Also fails if a record cannot be read.
    pub fn step(&mut self) -> Result<Option<UsageResponse>> {
        // `validate` passes the result through, unless the pin was revoked during the read.
        let next = self.read();
        if let Some(next) = self.pin.validate(next)? {
            self.pass.next = next;
            return Ok(None);
        }

        // The pass is complete. `overlooked_bytes_max` is the largest size that a prefix or key without a row may have, or 0 if no row was
        // evicted. After an eviction, the remaining rows may have missed records, so count those rows again.
        let overlooked_bytes_max = self.prefixes.evicted_weight().max(self.rewritten.evicted_weight());
        if overlooked_bytes_max > 0 && !self.is_second_pass {
            self.is_second_pass = true;
            self.pass = Pass::default();
            self.prefixes.recount();
            self.rewritten.recount();
            return Ok(None);
        }

        let response = self.response(overlooked_bytes_max);
        self.pin.validate(response).map(Some)
    }

    fn response(&self, overlooked_bytes_max: u64) -> Result<UsageResponse> {
        Ok(UsageResponse {
            revision: self.newest,
            total: Some(self.pass.total),
            compactable_bytes: self.pass.compactable_bytes,
            prefixes: self.largest_rows(self.prefixes.rows().map(|(_, row)| row), PREFIX_ROWS_MAX)?,
            largest_keys: self.largest_rows(self.pass.largest.iter(), KEY_ROWS_MAX)?,
            rewritten_keys: self.largest_rows(self.rewritten.rows().map(|(_, row)| row), KEY_ROWS_MAX)?,
            overlooked_bytes_max,
        })
    }

    fn largest_rows<'a>(&self, rows: impl Iterator<Item = &'a Row>, count: usize) -> Result<Vec<SpaceRow>> {
        let mut rows: Vec<_> = rows.collect();
        rows.sort_by_key(|row| Reverse(row.space.bytes()));
        let named = rows.into_iter().take(count).map(|row| {
            let key = range::decode(self.pin.store(), row.revision)?.key;
            let name = key.get(..row.name_len).unwrap_or(&key);
            Ok(SpaceRow { name: bounded(name).into_owned().into(), whole_name: Bytes::copy_from_slice(name), space: Some(row.space) })
        });
        named.collect()
    }

    /// Counts the records of one step. Returns the revision to continue from, if there is one.
    fn read(&mut self) -> Result<Option<Revision>> {
        let store = self.pin.store().clone();
        let at = self.newest;
        let mut read_bytes = 0;
        let mut next = None;

        store.history.scan_lazy(self.pass.next, Revision { main: at.saturating_add(1), sub: 0 }, &mut |revision, record| {
            if read_bytes >= STEP_BYTES {
                next = Some(revision);
                return Ok(false);
            }
            yield_if_throttled();
            let bytes = record.size() + RECORD_OVERHEAD;
            read_bytes += bytes;

            if let Some(key) = key_of(&store, revision, record)?.filter(|key| key.starts_with(&self.request.prefix)) {
                // `is_kept_at(r)` says whether a compaction at revision `r` keeps this record. It keeps the records that are current at
                // `r`, and the tombstones written at `r`. Skip the records that the last compaction is still removing. Of the others, those
                // that a compaction at the newest revision would remove are compactable.
                let is_kept_at = |at| store.state().index.get(&key).is_some_and(|entry| entry.kept_at(at) == Some(revision));
                if revision.main <= self.compacted && !is_kept_at(self.compacted) {
                    return Ok(true);
                }

                let is_kept = is_kept_at(at);
                if !is_kept {
                    self.pass.compactable_bytes += bytes;
                }
                self.count(&key, revision, bytes, is_kept && !record.tombstone);
            }
            Ok(true)
        })?;
        Ok(next)
    }

    fn count(&mut self, key: &[u8], revision: Revision, bytes: u64, is_current: bool) {
        let space = match is_current {
            true => Space { keys: 1, current_bytes: bytes, ..Space::default() },
            false => Space { history_revisions: 1, history_bytes: bytes, ..Space::default() },
        };
        // `add(n)` is the update of a row whose name is the first `n` bytes of `key`. `bounded` shortens a name for a table.
        let add = |name_len| {
            move |row: &mut Row| {
                row.space.combine(&space, u64::saturating_add);
                row.revision = revision;
                row.name_len = name_len;
            }
        };
        self.pass.total.combine(&space, u64::saturating_add);
        let prefix = prefix_of(key, self.request.prefix.len(), self.request.depth);
        self.prefixes.add(&*bounded(prefix), bytes, add(prefix.len()));

        if !is_current {
            return self.rewritten.add(&*bounded(key), bytes, add(key.len()));
        }
        let rank = self.pass.largest.partition_point(|larger| larger.space.current_bytes >= bytes);
        if rank < KEY_ROWS_MAX {
            self.pass.largest.insert(rank, Row { space, revision, name_len: key.len() });
            self.pass.largest.truncate(KEY_ROWS_MAX);
        }
    }
}

/// The key of a record, or `None` if a compaction has just removed the record. Reads the whole of a large record only if its key is very
/// long.
fn key_of(store: &Store, revision: Revision, lazy: &LazyRecord<'_>) -> Result<Option<Bytes>> {
    if let Some(key) = lazy.head()?.as_ref().and_then(leading_key) {
        return Ok(Some(key));
    }
    let decode = |bytes| EncodedKv::from_encoded(bytes).decode().map(|kv| kv.key).map_err(|_| store.history.missing(revision));
    lazy.read()?.map(|record| decode(record.bytes)).transpose()
}
