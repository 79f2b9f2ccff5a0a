//! HashKV: a checksum of the history that is equal on all members with the same history, and equal to etcd's.
//!
//! # Hashed data
//! The hash is a CRC-32C over the literal string `"key"`, and then over each record up to the hashed revision, in order. Each record
//! contributes its revision in etcd's storage encoding (main and sub as 8 bytes each, separated by `_`, and followed by `t` for a
//! tombstone), followed by its bytes.
//!
//! A record at or below the last compaction's revision is called *compacted* here, whether the compaction keeps it or removes it. Removal
//! takes time, and the hash must not depend on its progress, so the hash may include only compacted records that are kept. Of those, it
//! includes the ones that a compaction at the hashed revision would keep too. If no key is live at the hashed revision, it includes all of
//! them instead, as etcd does.
//!
//! In this example, `2 {a}` is a put of `a` at revision 2, and `+` marks a deletion:
//!
//! ```text
//! records   2 {a}  3 {b}  4 {a}  5+ {b}      compacted at 3, hashed up to 5
//! counted                 4      5+          2 and 3 are compacted, and would not be kept at 5
//! ```
//!
//! A hash is computed in steps, and [pins](Pin) the history so that all steps see the same records. A compaction that is requested
//! meanwhile waits for the hash. If the store runs out of space, the pin is revoked so that the compaction can proceed, and the hash fails
//! with `Compacted` rather than return a wrong value.
//!
//! # Cached hashes
//! A compaction at *C* hashes the history up to *C* before it removes any record, and caches that hash along with the previous compaction's
//! revision. Members compare these hashes, which are equal no matter when each member compacts. HashKV at revision *C* then returns the
//! cached hash.
//!
//! # Cost
//! A hash never reads a large record from the disk. It combines the CRC with the record's stored checksum, which gives the same result as
//! hashing the bytes. Nor does it need the record's key, because it [lists the included revisions](kept) from the index. A hash therefore
//! does not detect damage on the disk; the background check of stored data (`member/scrubber.rs`) does.
//!
//! # Source
//! etcd's `server/storage/mvcc/hash.go`; `tests/api/differential.rs` compares the results with those of a running etcd.

use std::sync::Arc;

use crate::error::{ApplyError, Result};
use crate::runtime::environment::{Fault, has_planted_bug};
use crate::runtime::throttle::yield_if_throttled;
use crate::storage::Revision;
use crate::util::sync::lock;

use self::kept::KeptRevisions;
use super::index::KeyIndex;
use super::tree::Bound;
use super::{Pin, PinnedHistory, STEP_KEYS, Store};
use crate::util::checksum::{crc32c, crc32c_append};

mod kept;

/// The number of cached compaction hashes, as in etcd; beyond this number the oldest hash is dropped.
pub(super) const CACHED_HASHES_MAX: usize = 10;

/// Every hash begins with these bytes, the name of etcd's bucket.
const SEED: &[u8] = b"key";

/// The cost of visiting a key or a record. It counts against a step's limit in bytes, in addition to the bytes that the step reads.
const VISIT_BYTES: usize = 32;

/// The result of HashKV.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct KvHash {
    pub hash: u32,
    /// The newest revision at the time of the request.
    pub revision: i64,
    /// The revision of the last compaction or, in a cached hash, of the one before the compaction that cached it. At or below it, the hash
    /// skips superseded records.
    pub compacted: i64,
    /// The revision up to which the history was hashed.
    pub hashed: i64,
}

/// Which records at or below the compaction the hash includes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Keep {
    /// The last record of each key up to the hashed revision, unless it is a tombstone. Used for a hash on request.
    Live,
    /// Like `Live`, plus tombstones at the hashed revision itself. Used for the hash that a compaction caches.
    LiveAndJustDeleted,
    /// All records that remain after the compaction. Used instead of `Live` if no key is live at the hashed revision, as in etcd.
    AllRemaining,
}

impl Keep {
    /// Selects the one revision of a key that is hashed even if it is compacted. `upto` is the hashed revision, and `compacted` that of the
    /// last compaction. `entry.at(r)` is the key's live version at `r`. `entry.kept_at(r)` is the same, but also finds a tombstone written
    /// at exactly `r`.
    fn revision(self, entry: &KeyIndex, upto: i64, compacted: i64) -> Option<Revision> {
        match self {
            Keep::Live => entry.at(upto).map(|found| found.revision),
            Keep::LiveAndJustDeleted => entry.kept_at(upto),
            Keep::AllRemaining => entry.kept_at(compacted),
        }
    }
}

/// The first possible revision after the main revision `main`.
fn after(main: i64) -> Revision {
    Revision { main: main.saturating_add(1).max(0), sub: 0 }
}

/// An unfinished hash, computed in steps.
#[derive(Debug)]
pub(super) struct HashScan {
    /// The last main revision to hash.
    upto: i64,
    /// The compaction at or below which `keep` selects the records.
    compacted: i64,
    keep: Keep,
    /// The records before this revision are compacted, and are hashed only if they are in `kept`.
    compacted_end: Revision,
    /// The compacted revisions that `keep` selects. To bound its memory, the list covers only a window of the history, and is rebuilt when
    /// the scan reaches the end of that window.
    kept: KeptRevisions,
    /// The revision at which the next step continues.
    next: Revision,
    crc: u32,
}

impl HashScan {
    fn new(upto: i64, compacted: i64, keep: Keep) -> Self {
        let next = Revision::default();
        let compacted_end = after(compacted.min(upto));
        HashScan { upto, compacted, keep, compacted_end, kept: KeptRevisions::new(next..compacted_end), next, crc: crc32c(SEED) }
    }

    /// The hash that a compaction at `upto` caches; `compacted` is the previous compaction.
    pub fn of_compaction(upto: i64, compacted: i64) -> Self {
        HashScan::new(upto, compacted, Keep::LiveAndJustDeleted)
    }

    /// Visits about `max` keys and records, or fewer once their cost reaches `max_bytes`. Returns whether more remain. After an error the
    /// caller can repeat the step.
    pub fn step(&mut self, store: &Store, max: usize, max_bytes: usize) -> Result<bool> {
        let mut visited = 0;
        let mut bytes = 0;
        let from = self.next;

        // First list the kept revisions from the index, in a new window if the scan has left the old one. This may take several steps.
        if from < self.compacted_end && !self.kept.covers(from) {
            self.kept = KeptRevisions::new(from..self.compacted_end);
        }
        let HashScan { upto, compacted, keep, .. } = *self;
        while !self.kept.is_complete() {
            if visited >= max || bytes >= max_bytes {
                return Ok(true);
            }
            let keys = self.kept.collect_step(store, |entry| keep.revision(entry, upto, compacted));
            visited += keys;
            bytes += keys * VISIT_BYTES;
            yield_if_throttled();
        }

        // Then hash the records, until the step is full or the window ends. `self` changes only afterwards, so a failed scan can be
        // repeated.
        let mut resume_at = None;
        let mut crc = self.crc;
        store.history.scan_lazy(from, after(upto), &mut |revision, lazy| {
            let is_compacted = revision < self.compacted_end;
            let is_past_window = is_compacted && !self.kept.covers(revision);
            if visited >= max || bytes >= max_bytes || is_past_window {
                resume_at = Some(revision);
                return Ok(false);
            }
            yield_if_throttled();
            visited += 1;
            bytes += VISIT_BYTES;
            if is_compacted && !self.kept.contains(revision) {
                return Ok(true);
            }

            // Hash the revision in etcd's storage encoding: main revision, `_`, sub revision, and `t` for a tombstone.
            let mut encoded = [0u8; 18];
            encoded[..8].copy_from_slice(&revision.main.to_be_bytes());
            encoded[8] = b'_';
            encoded[9..17].copy_from_slice(&i64::from(revision.sub).to_be_bytes());
            encoded[17] = b't';
            let with_revision = crc32c_append(crc, &encoded[..if lazy.tombstone { 18 } else { 17 }]);

            // Hash the record's bytes. Only a large record has a stored checksum to use in their place; any other is in memory.
            if let Some(extended) = lazy.append_to_crc(with_revision) {
                crc = extended;
            } else if let Some(record) = lazy.read()? {
                bytes += record.bytes.len();
                crc = crc32c_append(with_revision, &record.bytes);
            }
            Ok(true)
        })?;

        self.crc = crc;
        // `resume_at` is `None` once the scan has passed `upto`. The hash is then complete, and `next` is not used again.
        self.next = resume_at.unwrap_or(from);
        Ok(resume_at.is_some())
    }

    fn finish(self, revision: i64) -> KvHash {
        KvHash { hash: self.crc, revision, compacted: self.compacted, hashed: self.upto }
    }
}

/// An unfinished hash, with the pin that it needs.
pub(crate) struct Hashing {
    scan: HashScan,
    /// Protects all hashed records from compaction.
    pin: Pin,
    /// The newest revision when hashing started.
    newest: i64,
}

impl Hashing {
    /// Hashes records until they reach `max_bytes`. Returns whether more records remain.
    ///
    /// # Errors
    /// `Compacted` if the pin was revoked. Also fails if a record cannot be read.
    pub fn step(&mut self, max_bytes: usize) -> Result<bool> {
        let more = self.scan.step(self.pin.store(), usize::MAX, max_bytes);
        self.pin.validate(more)
    }

    /// The hash, once [`step`](Self::step) has returned false.
    pub fn finish(self) -> KvHash {
        self.scan.finish(self.newest)
    }
}

impl Store {
    /// The hash of the history up to `at` (0: all), as etcd's HashKV computes it. This is slow, but does not block other requests.
    ///
    /// # Errors
    /// `Compacted` or `FutureRevision` if `at` is out of range. Also fails if a record cannot be read.
    #[cfg(any(test, fuzzing))]
    pub fn hash(self: &Arc<Self>, at: i64) -> Result<KvHash> {
        if let Some(known) = self.known_hash(at) {
            return Ok(known);
        }
        let mut hashing = self.begin_hash(at)?;
        while hashing.step(usize::MAX)? {}
        Ok(hashing.finish())
    }

    /// The hash that a compaction has cached for a revision.
    pub fn known_hash(&self, at: i64) -> Option<KvHash> {
        lock(&self.hashes).iter().find(|known| known.hashed == at).map(|known| KvHash { revision: self.revision(), ..*known })
    }

    /// Starts a hash that the caller computes in steps, and pins the history. This function ignores the hashes that compactions have
    /// cached. A cached hash never uses [`Keep::AllRemaining`], so it differs from this hash if revision `at` deletes the last live key.
    /// Members must therefore never compare the two kinds.
    ///
    /// # Errors
    /// The same errors as [`hash`](Self::hash).
    pub fn begin_hash(self: &Arc<Self>, at: i64) -> Result<Hashing> {
        let PinnedHistory { mut pin, compacted, newest } = self.pin_history();
        if at > newest {
            return Err(ApplyError::FutureRevision.into());
        }
        if at > 0 && at < compacted {
            return Err(ApplyError::Compacted.into());
        }
        // An injected bug, for tests: this pin does not protect the older records that the hash also reads.
        if has_planted_bug(Fault::UnpinnedHashes) {
            pin = self.pin(at)?;
        }

        // As in etcd, only 0 means the newest revision; for a negative revision there is nothing to hash.
        let upto = if at == 0 { newest } else { at };
        let keep = if upto < 0 || self.any_live(upto) { Keep::Live } else { Keep::AllRemaining };
        Ok(Hashing { pin, newest, scan: HashScan::new(upto, compacted, keep) })
    }

    /// The cached compaction hashes, oldest first.
    pub fn compaction_hashes(&self) -> Vec<KvHash> {
        lock(&self.hashes).iter().copied().collect()
    }

    /// Whether any key existed at a revision.
    fn any_live(&self, at: i64) -> bool {
        let mut from = Vec::new();
        loop {
            let state = self.state();
            // The index knows its number of live keys only at one revision, normally the newest. For any other revision, search the keys in
            // steps.
            if at == self.counted_revision(&state) {
                return state.index.live() > 0;
            }
            let mut entries = state.index.range(&from, Bound::Unbounded);
            if entries.by_ref().take(STEP_KEYS).any(|(_, entry)| entry.at(at).is_some()) {
                return true;
            }
            let Some((next, _)) = entries.next() else { return false };
            from = next.to_vec();
        }
    }

    /// Caches the finished hash of a compaction. [`known_hash`](Self::known_hash) fills in its `revision`.
    pub(super) fn remember(&self, scan: HashScan) {
        let hash = scan.finish(0);
        let mut hashes = lock(&self.hashes);
        hashes.push_back(hash);
        if hashes.len() > CACHED_HASHES_MAX {
            hashes.pop_front();
        }
    }
}
