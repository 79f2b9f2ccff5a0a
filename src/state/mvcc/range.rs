//! Range: reads the keys of a range as of one revision, in steps.
//!
//! A Range has three phases:
//! 1. The *walk* iterates over the index and collects the revision of each key's record. At the newest revision, it stops once it has
//!    enough keys for the limit, because the index can count the rest without visiting them. At an older revision, it must visit the rest
//!    to count them, unless an [earlier page](super::page_counts) of the same listing has done so.
//! 2. The *choose* phase filters, sorts and applies the limit. It reads records only for fields that the index lacks.
//! 3. The *fetch* phase reads the values of the chosen keys.
//!
//! Below, `a@3` is the key `a` with its record at revision 3:
//!
//! ```text
//! range a..z limit=2 at 7      walk: a@3 c@7 d@5, stop      count: 9, from the index
//!                              choose: a@3 c@7, more
//!                              fetch: two records
//! ```
//!
//! A Range over millions of keys must neither hold the store's lock for long nor block an I/O thread. So the walk takes bounded steps, and
//! [`RangeScan::start`] does only a little work *inline*, on the calling thread, and leaves the rest to a thread that may block. A [`Pin`]
//! protects the revision from compaction meanwhile, and an [`Allowance`] interrupts a long scan so that other reads can run. The
//! interruption is an error from [`RangeScan::resume`], which the caller then calls again.
//!
//! A Range inside a Txn does not use `start` and `resume`, but `run_in`, `measure_in` or `select`. The last two charge the Txn's
//! [`Budget`], which refuses a Txn that is too large; an allowance only delays a read.
//!
//! The scan keeps a [`Hit`] for each key, and *holds* at most `hold_bytes` of values in memory. Beyond that limit it keeps only the sizes,
//! and the values are fetched when the response is written. A huge response thus needs memory for its list of revisions, but not for all
//! its values.

use bytes::Bytes;
use prost::Message;

use crate::error::{ApplyError, Error, Result};
use crate::proto::etcdserverpb::RangeRequest;
use crate::proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use crate::proto::{EncodedKv, KeyValue};
use crate::storage::history::Reader;
use crate::storage::{Record, Revision};

use super::allowance::{Allowance, DISK_WORK, WALK_WORK, record_work};
use super::budget::{Budget, PAIR_OVERHEAD_BYTES, READ_COST, VISIT_COST};
use super::index::{KeyState, Meta};
use super::page_counts::PageCount;
use super::value_order::order_by_value;
use super::{KeyRange, Pin, STEP_KEYS, Store, StoreState, Writer};

/// The maximum total size of the values that one Range holds in memory, in bytes. Values beyond this limit are fetched again when the
/// response is written.
pub(crate) const HOLD_BYTES: usize = 8 << 20;

/// The memory for a sort by value, in bytes. If the values are larger in total, the sort compares them a part at a time.
const SORT_HOLD_BYTES: usize = 64 << 20;

/// The maximum number of keys that a scan should collect; their hits take a few megabytes. See [`RangeScan::should_stream`] for larger
/// ranges.
const SCANNED_KEYS_MAX: usize = 64 * STEP_KEYS;

/// The maximum number of keys that [`RangeScan::start`] visits on the calling thread; see [`STEP_KEYS`].
pub(crate) const INLINE_KEYS: usize = STEP_KEYS;

/// The limits on how many records [`RangeScan::start`] reads from the backend, and how many bytes it fetches in total. A Range that needs
/// more continues on a thread that may block. One read takes about 0.1 ms; large values, which take up to 10 ms, are always read on the
/// blocking thread.
const INLINE_READS: usize = 2;
const INLINE_BYTES: usize = 1 << 20;

/// The remaining budget for work on the calling thread, shared by all reads of one Txn. `keys`, `reads` and `bytes` count down from
/// [`INLINE_KEYS`], [`INLINE_READS`] and [`INLINE_BYTES`].
pub(super) struct InlineBudget<'a> {
    state: &'a StoreState,
    reader: Reader<'a>,
    keys: usize,
    reads: usize,
    bytes: usize,
}

impl<'a> InlineBudget<'a> {
    pub fn new(store: &'a Store, state: &'a StoreState) -> Self {
        InlineBudget { state, reader: store.history().reader(), keys: INLINE_KEYS, reads: INLINE_READS, bytes: INLINE_BYTES }
    }

    /// Charges the budget for a walk that collects `wanted` keys at revision `at`. `is_read` tells whether a collected key's record is read
    /// too. Returns whether the cost is within the budget.
    pub fn visit(&mut self, range: &KeyRange, at: i64, mut wanted: usize, is_read: impl Fn(KeyState) -> bool) -> bool {
        let state = self.state;
        let Some((start, end)) = range.span() else {
            // A single key costs one visit, and a read if the key exists, is collected, and needs its record.
            let found = state.index.get(range.start()).and_then(|entry| entry.at(at));
            return take(&mut self.keys, 1) && found.is_none_or(|found| wanted == 0 || !is_read(found) || self.read(found.revision));
        };

        for (_, entry) in state.index.range(start, end) {
            if wanted == 0 && at == state.revision {
                // The index counts the other keys without visiting them.
                break;
            }
            if !take(&mut self.keys, 1) {
                return false;
            }
            // A key that exists at `at` is collected while more are wanted. Fail if its record is needed and exceeds the budget.
            if let Some(found) = entry.at(at)
                && take(&mut wanted, 1)
                && is_read(found)
                && !self.read(found.revision)
            {
                return false;
            }
        }
        true
    }

    /// Charges the budget for reading a record, without doing any I/O. Returns whether the cost is within the budget.
    fn read(&mut self, revision: Revision) -> bool {
        match self.reader.get_cached(revision) {
            Some(record) => take(&mut self.bytes, record.bytes.len()),
            None => !self.reader.is_large(revision) && take(&mut self.reads, 1),
        }
    }
}

/// Subtracts `amount` from `left`. Returns false, leaving `left` unchanged, if `amount` is larger.
fn take(left: &mut usize, amount: usize) -> bool {
    left.checked_sub(amount).map(|rest| *left = rest).is_some()
}

/// Checks a Range as far as possible without the store.
pub(crate) fn check(request: &RangeRequest) -> Result<(), ApplyError> {
    if request.key.is_empty() {
        return Err(ApplyError::EmptyKey);
    }
    if SortOrder::try_from(request.sort_order).is_err() || SortTarget::try_from(request.sort_target).is_err() {
        return Err(ApplyError::InvalidSortOption);
    }
    Ok(())
}

/// A key that a Range has found.
#[derive(Debug)]
pub(crate) struct Hit {
    pub revision: Revision,
    /// The key's metadata. The index provides it for the key's current record; for an older record it is `None` until the record has been
    /// read.
    meta: Option<Meta>,
    /// The key-value pair for the response, if the scan holds it in memory.
    pub kv: Option<EncodedKv>,
    /// Size of the pair in bytes, once it has been fetched.
    pub len: usize,
    /// Whether [`fetch`](Self::fetch) adds the record, if it is large, to the history's cache. A Range caches only as many records as fit.
    /// Otherwise its later values would evict its earlier ones, and repeating the Range would find none of them cached.
    fills_cache: bool,
}

/// Lower and upper bounds on revisions; 0 means unbounded.
#[derive(Debug, Default, PartialEq, Eq)]
struct Filter {
    min_mod: i64,
    max_mod: i64,
    min_create: i64,
    max_create: i64,
}

impl Filter {
    fn passes(&self, modified: i64, created: i64) -> bool {
        let within = |value: i64, min: i64, max: i64| (min == 0 || value >= min) && (max == 0 || value <= max);
        within(modified, self.min_mod, self.max_mod) && within(created, self.min_create, self.max_create)
    }
}

impl Hit {
    /// Keeps a large record out of the cache. This is for reads so big that they would evict everything else.
    pub(super) fn bypassing_cache(self) -> Hit {
        Hit { fills_cache: false, ..self }
    }

    /// The key-value pair for the response: taken from memory if held, otherwise read at the revision that `pin` protects.
    ///
    /// # Errors
    /// A storage read failed, or the pin was revoked.
    pub fn fetch(self, pin: Option<&Pin>, keys_only: bool) -> Result<EncodedKv> {
        match (self.kv, pin) {
            (Some(kv), _) => Ok(kv),
            (None, Some(pin)) => {
                let history = pin.store().history();
                let record = history.get_with(self.revision, self.fills_cache);
                let record = record.and_then(|record| record.ok_or_else(|| history.missing(self.revision)));
                pin.validate(record.and_then(|record| answer_of(pin.store(), self.revision, record, keys_only)))
            }
            (None, None) => Err(Error::Failed(format!("failed to fetch record {:?}: it is neither in memory nor pinned", self.revision))),
        }
    }
}

/// A Range in progress, which walks the index, chooses the keys and fetches their values.
#[derive(Debug)]
pub(crate) struct RangeScan {
    range: KeyRange,
    at: i64,
    /// Whether the request names no revision, so that [`start`](Self::start) may advance `at` to the newest one.
    is_newest: bool,
    /// The maximum number of keys to return; 0 means no limit.
    limit: usize,
    /// The sort target, and whether the order is descending. `None` keeps the index's order.
    sort: Option<(SortTarget, bool)>,
    /// Whether the walk stops collecting at the limit (plus one key), so that only those keys are sorted. etcd does that if a request has a
    /// sort target without an order. With a filter, the walk collects all keys anyway.
    limit_before_sort: bool,
    filter: Filter,
    keys_only: bool,
    count_only: bool,
    hold_bytes: usize,
    /// The key to continue from; `None` before the first step.
    cursor: Option<Vec<u8>>,
    hits: Vec<Hit>,
    count: i64,
    /// The state for sharing `count` with other pages of the same listing.
    page: PageCount,
    /// Whether the walk is still in progress.
    walking: bool,
    /// Whether `choose` is complete.
    chosen: bool,
    /// Whether the limit removed any keys.
    more: bool,
    /// How many of the hits have been fetched.
    fetched: usize,
    /// The total size of their pairs. Only the pairs within the first `hold_bytes` stay in memory.
    fetched_bytes: usize,
    allowance: Allowance,
}

/// The result of a Range.
#[derive(Debug, Default)]
pub(crate) struct RangeResult {
    /// The revision that was read.
    pub at: i64,
    pub hits: Vec<Hit>,
    pub more: bool,
    /// Number of keys in the range, regardless of the limit and the filters.
    pub count: i64,
    /// Whether every hit has its pair in memory. If not, the missing pairs must be fetched a second time.
    pub held: bool,
}

pub(crate) fn has_revision_filter(request: &RangeRequest) -> bool {
    request.min_mod_revision | request.max_mod_revision | request.min_create_revision | request.max_create_revision != 0
}

impl RangeResult {
    /// The fast path for the most frequent request: one key at the newest revision, whose record is in memory. Returns the result and the
    /// store's revision. This path needs two lookups and no pin. Returns `None` if the request needs the full path.
    pub fn of_one(store: &Store, request: &RangeRequest) -> Option<(RangeResult, i64)> {
        let RangeRequest { keys_only, count_only, .. } = *request;
        if !request.range_end.is_empty() || request.revision > 0 || keys_only || count_only || has_revision_filter(request) {
            return None;
        }
        let (found, revision) = {
            let state = store.state();
            (state.index.get(&request.key).and_then(|entry| entry.at(state.revision)), state.revision)
        };
        let Some(found) = found else { return Some((RangeResult { held: true, ..RangeResult::default() }, revision)) };
        // A compaction may have removed the record since the first lookup. In that case the caller takes the full path.
        let kv = EncodedKv::from_encoded(store.history().get_cached(found.revision)?.bytes);
        let hit = Hit { revision: found.revision, meta: found.meta, len: kv.encoded_len(), kv: Some(kv), fills_cache: true };
        Some((RangeResult { at: revision, hits: vec![hit], more: false, count: 1, held: true }, revision))
    }
}

impl RangeScan {
    /// Creates a scan for a Range of a Txn, at `newest` if the Range names no revision. The scan holds no values in memory, because the
    /// caller fetches the pairs itself.
    pub(super) fn of_txn(request: &RangeRequest, newest: i64) -> Self {
        RangeScan::new(request, if request.revision <= 0 { newest } else { request.revision }, 0)
    }

    /// Creates a scan at revision `at`, which the caller has checked and pinned. If the request names no revision, the scan may read a
    /// newer revision. The request must have passed [`check`].
    pub fn new(request: &RangeRequest, at: i64, hold_bytes: usize) -> Self {
        let order = SortOrder::try_from(request.sort_order).unwrap_or_default();
        let target = SortTarget::try_from(request.sort_target).unwrap_or_default();
        let sort = match (order, target) {
            // The index is already in the order of keys; a target without an order means ascending.
            (SortOrder::None | SortOrder::Ascend, SortTarget::Key) => None,
            (order, target) => Some((target, order == SortOrder::Descend)),
        };
        let filter = Filter {
            min_mod: request.min_mod_revision,
            max_mod: request.max_mod_revision,
            min_create: request.min_create_revision,
            max_create: request.max_create_revision,
        };
        RangeScan {
            range: KeyRange::new(&request.key, &request.range_end),
            at,
            is_newest: request.revision <= 0,
            limit: usize::try_from(request.limit).unwrap_or(0),
            sort,
            limit_before_sort: order == SortOrder::None,
            filter,
            keys_only: request.keys_only,
            count_only: request.count_only,
            hold_bytes,
            cursor: None,
            hits: Vec::new(),
            count: 0,
            page: PageCount::default(),
            walking: true,
            chosen: false,
            more: false,
            fetched: 0,
            fetched_bytes: 0,
            allowance: Allowance::default(),
        }
    }

    /// Sets the number of value bytes that the scan may hold.
    pub fn holding(self, hold_bytes: usize) -> Self {
        RangeScan { hold_bytes, ..self }
    }

    /// An estimate of the memory that the scan needs besides the values that it holds.
    pub fn working_bytes(&self, store: &Store) -> usize {
        let keys = if self.walking { store.keys_in(&self.range).min(self.wanted()) } else { 0 };
        let keys = keys.max(self.hits.len());
        let by_value = matches!(self.sort, Some((SortTarget::Value, _)));
        // The sizes of the values are not known yet, so assume that each is large: `INLINE_BYTES`.
        let sort_bytes = if by_value { keys.saturating_mul(INLINE_BYTES).min(SORT_HOLD_BYTES) } else { 0 };
        // With `keys_only`, the walk also builds the pairs, which take about as much memory as their hits.
        keys * size_of::<Hit>() * if self.keys_only { 2 } else { 1 } + sort_bytes
    }

    /// Makes the scan charge its work to `allowance`.
    pub(super) fn within(self, allowance: &Allowance) -> Self {
        RangeScan { allowance: allowance.clone(), ..self }
    }

    /// Whether a sort or a filter selects the keys, so that the walk must visit the whole range regardless of the limit.
    pub(super) fn selects(&self) -> bool {
        (self.sort.is_some() && !self.limit_before_sort) || self.filter != Filter::default()
    }

    /// Whether the caller should stream the Range through a [`RangeWalk`](super::range_walk::RangeWalk) instead of running this scan. That
    /// is so if the Range returns too many keys to collect, and needs neither a sort nor a filter.
    pub fn should_stream(&self, store: &Store) -> bool {
        let may_walk = self.sort.is_none() && !self.selects() && self.wanted() > SCANNED_KEYS_MAX;
        // `keys_in` counts the keys that are live now. At an older revision, keys that were deleted since may be live too.
        may_walk
            && (store.keys_in(&self.range) > SCANNED_KEYS_MAX || (!self.is_newest && store.has_more_entries(&self.range, SCANNED_KEYS_MAX)))
    }

    /// The number of keys that the walk collects.
    fn wanted(&self) -> usize {
        if self.count_only {
            0
        } else if self.limit == 0 || self.selects() {
            usize::MAX
        } else {
            // Collect one key more than the limit, to find out whether more keys exist.
            self.limit.saturating_add(1)
        }
    }

    /// Charges the Range's cost to the inline budget without running the Range, and returns whether the cost is within the budget.
    pub(super) fn fits(&self, budget: &mut InlineBudget<'_>) -> bool {
        let needs_values = !self.keys_only || matches!(self.sort, Some((SortTarget::Value, _)));
        budget.visit(&self.range, self.at, self.wanted(), |found| needs_values || found.meta.is_none())
    }

    /// Takes one step of the walk, which visits at most `max` keys. `newest` is the [only revision](Store::counted_revision) at which the
    /// index can count keys without visiting them. Returns whether the walk needs another step.
    fn walk(&mut self, state: &StoreState, newest: i64, max: usize) -> bool {
        let Some((start, end)) = self.range.span() else {
            // The request is for a single key.
            let key = self.range.start();
            if let Some(found) = state.index.get(key).and_then(|entry| entry.at(self.at)) {
                self.count = 1;
                if !self.count_only {
                    self.hits.push(hit(key.clone(), found, self.keys_only));
                }
            }
            return false;
        };

        let wanted = self.wanted();
        let from = self.cursor.take();
        // A page at an older revision cannot use the index's counts, but an earlier page may have counted the rest of the range.
        let is_old_page = self.at < newest && wanted != usize::MAX;
        if is_old_page && from.is_none() {
            self.page = state.page_counts.find(self.at, &self.range);
        }

        for (visited, (key, entry)) in state.index.range(from.as_deref().unwrap_or(start), end).enumerate() {
            // With enough hits, stop as soon as the total count is known: from the index, or from an earlier page.
            if self.hits.len() >= wanted && self.at == newest {
                self.count = i64::try_from(state.index.count_live(start, end)).unwrap_or(i64::MAX);
                return false;
            }
            // `total` is known once the walk has reached the key from which an earlier page counted the rest. `self.page` must see every
            // key, so that call comes first in the condition.
            if let Some(total) = self.page.total(key, self.count)
                && self.hits.len() >= wanted
            {
                self.count = total;
                break;
            }

            if visited == max {
                self.cursor = Some(key.to_vec());
                return true;
            }
            if let Some(found) = entry.at(self.at) {
                self.count += 1;
                if self.hits.len() < wanted {
                    // Only `keys_only` needs a copy of the key. Otherwise the pair comes from the record, which includes the key.
                    let name = if self.keys_only { key.to_vec().into() } else { Bytes::new() };
                    self.hits.push(hit(name, found, self.keys_only));
                    // The last hit is the extra one beyond the limit, and so the first key of the next page.
                    if is_old_page && self.hits.len() == wanted {
                        self.page.set_next_page(key, self.count - 1);
                    }
                }
            }
        }

        if is_old_page {
            state.page_counts.remember(self.at, &self.range, &self.page, self.count);
        }
        false
    }

    /// Filters, sorts and applies the limit. Returns whether the limit removed any keys.
    fn choose(&mut self, store: &Store) -> Result<bool> {
        if self.sort.is_some() || self.selects() {
            for hit in self.hits.iter_mut().filter(|hit| hit.meta.is_none()) {
                hit.meta = Some(read_meta(store, hit.revision)?);
                self.allowance.charge(READ_COST)?;
            }
            let filter = &self.filter;
            self.hits.retain(|hit| filter.passes(hit.revision.main, hit.meta.map_or(0, |meta| meta.created)));
            if let Some((target, descending)) = self.sort {
                self.sort(target, descending, store)?;
            }
        }
        let more = self.limit > 0 && self.hits.len() > self.limit;
        if more {
            self.hits.truncate(self.limit);
        }
        Ok(more)
    }

    /// Sorts by the target field. As in etcd, ties stay in ascending key order, even in a descending sort.
    fn sort(&mut self, target: SortTarget, descending: bool, store: &Store) -> Result<()> {
        let number = |hit: &Hit| match target {
            SortTarget::Version => hit.meta.map_or(0, |meta| meta.version),
            SortTarget::Create => hit.meta.map_or(0, |meta| meta.created),
            SortTarget::Mod => hit.revision.main,
            SortTarget::Key | SortTarget::Value => 0,
        };
        match target {
            SortTarget::Key if descending => self.hits.reverse(),
            SortTarget::Key => {}
            SortTarget::Value => self.sort_by_value(descending, store)?,
            _ if descending => self.hits.sort_by_key(|hit| std::cmp::Reverse(number(hit))),
            _ => self.hits.sort_by_key(number),
        }
        Ok(())
    }

    fn sort_by_value(&mut self, descending: bool, store: &Store) -> Result<()> {
        let order = order_by_value(self.hits.len(), descending, SORT_HOLD_BYTES, |position| {
            let value = decode(store, self.hits[position].revision)?.value;
            self.allowance.charge(READ_COST + record_work(value.len()))?;
            Ok(value)
        })?;

        // The hits move only now, so that an interrupted sort can start over.
        let mut unsorted: Vec<_> = self.hits.drain(..).map(Some).collect();
        self.hits.extend(order.into_iter().filter_map(|position| unsorted[position].take()));
        Ok(())
    }

    /// Fetches the missing pairs, and holds at most `hold_bytes` of them. If `inline` is set, stops at the inline limits. Returns whether
    /// all pairs are fetched.
    fn fetch(&mut self, store: &Store, inline: bool) -> Result<bool> {
        let mut reader = store.history().reader();
        let mut reads = 0;
        let mut bytes = 0;
        // The capacity of the cache of large records, looked up on first use. Only the hits that fit in it may fill it.
        let mut cache_bytes = None;
        while let Some(hit) = self.hits.get_mut(self.fetched) {
            // A pair that will not be held is read when it is sent. Until then its size is enough.
            if self.fetched_bytes >= self.hold_bytes
                && !self.keys_only
                && let Some(len) = reader.cached_size(hit.revision)
            {
                hit.len = len;
                self.fetched_bytes += len;
                hit.fills_cache = self.fetched_bytes <= *cache_bytes.get_or_insert_with(|| store.history().large_cache_bytes());
                self.fetched += 1;
                self.allowance.charge(1)?;
                continue;
            }

            let kv = match hit.kv.take() {
                Some(kv) => kv,
                None => {
                    let record = match reader.get_cached(hit.revision) {
                        Some(record) => record,
                        None if inline && (reads == INLINE_READS || reader.is_large(hit.revision)) => return Ok(false),
                        None => {
                            reads += 1;
                            reader.get(hit.revision)?.ok_or_else(|| store.history().missing(hit.revision))?
                        }
                    };
                    answer_of(store, hit.revision, record, self.keys_only)?
                }
            };

            hit.len = kv.encoded_len();
            // Inline, `reads` accumulates towards `INLINE_READS`. Otherwise each disk read is charged to the allowance, once.
            let work = record_work(hit.len) + if inline { 0 } else { DISK_WORK * std::mem::take(&mut reads) };
            bytes += hit.len;
            self.fetched_bytes += hit.len;
            if self.fetched_bytes <= self.hold_bytes {
                hit.kv = Some(kv);
            }
            self.fetched += 1;
            self.allowance.charge(work)?;
            if inline && bytes > INLINE_BYTES {
                return Ok(self.fetched == self.hits.len());
            }
        }
        Ok(true)
    }

    fn result(&mut self) -> RangeResult {
        let hits = std::mem::take(&mut self.hits);
        RangeResult { at: self.at, held: self.fetched_bytes <= self.hold_bytes, hits, more: self.more, count: self.count }
    }

    fn finish(&mut self, store: &Store) -> Result<RangeResult> {
        if !self.chosen {
            self.more = self.choose(store)?;
            self.chosen = true;
        }
        self.fetch(store, false)?;
        Ok(self.result())
    }

    /// Whether `choose` is too long to run inline: there are several hits, and it must read records, each of which may be large.
    fn is_long_choice(&self) -> bool {
        let by_value = matches!(self.sort, Some((SortTarget::Value, _)));
        let needs_metas = self.sort.is_some() || self.selects();
        self.hits.len() > 1 && (by_value || (needs_metas && self.hits.iter().any(|hit| hit.meta.is_none())))
    }

    /// Runs the whole scan within a write request. It does not pause, since the writer already holds the lock.
    pub fn run_in(mut self, writer: &Writer<'_>) -> Result<RangeResult> {
        self.walk(&writer.state, writer.at(), usize::MAX);
        self.finish(writer.store)
    }

    /// Charges the size of the response, and the cost of measuring it, to a Txn's budget.
    pub(super) fn measure_in(mut self, writer: &Writer<'_>, budget: &mut Budget) -> Result<()> {
        self.walk(&writer.state, writer.at(), usize::MAX);
        // A sort by value reads every record. A filter, or another sort that selects the keys, reads only the records whose metadata the
        // index lacks.
        let unknown = self.hits.iter().filter(|hit| hit.meta.is_none()).count();
        let by_value = matches!(self.sort, Some((SortTarget::Value, _)));
        let records_to_choose = if by_value {
            self.hits.len()
        } else if self.selects() {
            unknown
        } else {
            0
        };
        // Each record is read twice: here, and again when the Txn executes.
        budget.work(2 * READ_COST * records_to_choose)?;

        self.choose(writer.store)?;
        for hit in self.hits {
            let len = match hit.kv {
                Some(kv) => kv.encoded_len(),
                None => {
                    budget.work(2 * READ_COST)?;
                    answer(writer.store, hit.revision, self.keys_only)?.encoded_len()
                }
            };
            budget.answer(len + PAIR_OVERHEAD_BYTES)?;
        }
        Ok(())
    }

    /// Walks in steps and chooses the keys, within a Txn's budget. The caller has pinned the revision, and fetches the pairs.
    pub(super) fn select(mut self, store: &Store, budget: &mut Budget) -> Result<RangeResult> {
        // `free` is the number of hits that cost no work. As when a Txn is applied, a single-key read is free, and so is the one extra key
        // that is collected beyond the limit.
        let mut free = usize::from(self.range.span().is_none() || self.wanted() != usize::MAX);
        while self.walking {
            let state = store.state();
            let before = self.hits.len();
            self.walking = self.walk(&state, store.counted_revision(&state), STEP_KEYS);
            // The last step is not charged, so a walk of one step is never interrupted.
            self.allowance.charge(WALK_WORK * usize::from(self.walking))?;
            let found = self.hits.len() - before;
            budget.work(VISIT_COST * found.saturating_sub(free))?;
            free = free.saturating_sub(found);
        }
        let more = self.choose(store)?;
        Ok(RangeResult { at: self.at, hits: self.hits, more, count: self.count, held: false })
    }

    /// Takes the first step on the calling thread. The outer `Ok` holds the final outcome of the Range. The outer `Err` is not a failure:
    /// it means that more steps are needed, and hands the scan back. The caller then [continues](Self::resume) the scan on a thread that
    /// may block.
    #[allow(clippy::result_large_err, reason = "the direct caller resumes the scan; it is never propagated")]
    pub fn start(mut self, store: &Store) -> Result<Result<RangeResult>, Self> {
        self.walking = {
            let state = store.state();
            if self.is_newest {
                // Writes may have happened since the pin, and the index can count only at the newest revision. The pin protects later
                // revisions too.
                self.at = state.revision;
            }
            self.walk(&state, store.counted_revision(&state), INLINE_KEYS)
        };
        if self.walking || self.is_long_choice() {
            return Err(self);
        }
        match self.choose(store) {
            Ok(more) => (self.more, self.chosen) = (more, true),
            Err(err) => return Ok(Err(err)),
        }
        match self.fetch(store, true) {
            Ok(true) => Ok(Ok(self.result())),
            Ok(false) => Err(self),
            Err(err) => Ok(Err(err)),
        }
    }

    /// Continues the scan, and releases the lock between the steps of its walk.
    ///
    /// # Errors
    /// - A record cannot be read.
    /// - `allowance` is used up, so other reads get to run first. The scan keeps its progress, and the caller repeats the call later.
    pub fn resume(&mut self, pin: &Pin, allowance: &Allowance) -> Result<RangeResult> {
        self.allowance = allowance.clone();
        let store = pin.store();
        while self.walking {
            let state = store.state();
            self.walking = self.walk(&state, store.counted_revision(&state), STEP_KEYS);
            allowance.charge(WALK_WORK)?;
        }

        // An interrupted sort would have to start over. So remove the allowance's limit if the scan has a *turn*, which is the permit that
        // a long read waits for after its first allowance is used up.
        if !self.chosen && (self.sort.is_some() || self.selects()) {
            allowance.lift_in_turn();
        }
        self.finish(store)
    }

    /// Takes all remaining steps.
    pub fn run(mut self, pin: &Pin) -> Result<RangeResult> {
        self.resume(pin, &Allowance::default())
    }
}

/// The record at `revision`, decoded; its key and value share the stored bytes.
pub(super) fn decode(store: &Store, revision: Revision) -> Result<KeyValue> {
    EncodedKv::from_encoded(store.fetch(revision)?.bytes).decode().map_err(|_| store.history().missing(revision))
}

/// The fields of the record at `revision`, except its key and value.
pub(super) fn read_meta(store: &Store, revision: Revision) -> Result<Meta> {
    decode(store, revision).map(|kv| Meta { created: kv.create_revision, version: kv.version, lease: kv.lease })
}

/// The key-value pair of the record at `revision`, as the response contains it.
pub(crate) fn answer(store: &Store, revision: Revision, keys_only: bool) -> Result<EncodedKv> {
    answer_of(store, revision, store.fetch(revision)?, keys_only)
}

fn answer_of(store: &Store, revision: Revision, record: Record, keys_only: bool) -> Result<EncodedKv> {
    let kv = EncodedKv::from_encoded(record.bytes);
    if keys_only {
        let kv = kv.decode().map_err(|_| store.history().missing(revision))?;
        Ok(EncodedKv::encode(&KeyValue { value: Bytes::new(), ..kv }))
    } else {
        Ok(kv)
    }
}

/// Builds the hit for a key found in the index. With `keys_only`, the pair may be complete without reading the record.
pub(super) fn hit(key: Bytes, found: KeyState, keys_only: bool) -> Hit {
    let meta = if keys_only { found.meta } else { None };
    let kv = meta.map(|meta| {
        EncodedKv::encode(&KeyValue {
            key: key.clone(),
            create_revision: meta.created,
            mod_revision: found.revision.main,
            version: meta.version,
            value: Bytes::new(),
            lease: meta.lease,
        })
    });
    Hit { revision: found.revision, meta: found.meta, kv, len: 0, fills_cache: true }
}
