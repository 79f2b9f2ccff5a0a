//! An in-memory backend, for mirrors and the test server. Tests and simulations inject power cuts, full disks and I/O errors.
//!
//! Readers see the *live* content; the *durable* content is the state at the last sync. The batches applied since that sync are kept in
//! order, and a crash preserves a prefix of them, like a disk that received only some of the writes:
//!
//! ```text
//! apply A, sync, apply B, apply C, crash(1)   ->   A and B are there, C is not
//! ```
//!
//! In other respects this backend implements the strictest reading of the trait: after a failed write, all writes fail until
//! [`reopen`](Backend::reopen), and with [`Fault::reads_fail`] so do all reads.
//!
//! # Caveats
//! - `disk_bytes` models the on-disk backend. It counts the live bytes, and the *garbage* that overwritten and deleted values leave behind.
//!   `reclaim` frees garbage in steps, and a *rewrite* frees all of it.
//! - A batch is cloned into the list of unsynced batches; its values are shared, not copied.

use std::collections::BTreeMap;
use std::io;
use std::ops::Bound;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard};

use bytes::Bytes;

use super::space::waste_max;
use super::{Backend, ScanVisitor, Space, WriteBatch};
use crate::error::{Error, Result};
use crate::runtime::environment;
use crate::util::sync::lock;

/// Entries that a scan copies at a time between calls of its visitor.
const CHUNK_ENTRIES: usize = 64;

/// The path reported in errors.
const PATH: &str = "(memory)";

/// Keys and values.
pub type Content = BTreeMap<Vec<u8>, Bytes>;

/// An error to inject, and its consequences.
#[derive(Clone, Copy, Debug)]
pub struct Fault {
    /// The error that the caller gets: `StorageFull` for a full disk, anything else for a broken disk.
    pub kind: io::ErrorKind,
    /// For a failing `apply`: whether `reopen` finds the batch applied anyway.
    pub batch_stays: bool,
    /// Whether reads fail too until `reopen`.
    pub reads_fail: bool,
}

impl Fault {
    /// A full disk that is noticed before anything was changed, which is the usual case.
    pub fn disk_full() -> Fault {
        Fault { kind: io::ErrorKind::StorageFull, batch_stays: false, reads_fail: false }
    }

    /// A broken disk.
    pub fn broken() -> Fault {
        Fault { kind: io::ErrorKind::Other, batch_stays: false, reads_fail: true }
    }
}

/// Counts of calls since the backend was opened. Failed gets, applies and syncs are not counted, but failed scans are.
#[derive(Clone, Copy, Debug, Default)]
pub struct Calls {
    pub gets: usize,
    pub scans: usize,
    pub applies: usize,
    pub syncs: usize,
    /// The number of rewrites, including refused attempts.
    pub rewrites: usize,
}

/// An in-memory [`Backend`] with fault injection.
#[derive(Default)]
pub struct Mem {
    inner: Arc<Mutex<MemState>>,
    /// The state of the most recently activated [replacement](Backend::create_replacement), or `None` if no replacement was activated. A
    /// store shares this slot with all its replacements.
    current: Arc<Mutex<Option<Arc<Mutex<MemState>>>>>,
}

#[derive(Default)]
struct MemState {
    live: Content,
    durable: Content,
    live_bytes: u64,
    /// Applied since the last sync, in order.
    unsynced: Vec<WriteBatch>,
    /// The batch whose apply failed, if `reopen` should find it applied. For a crash, it counts as the last unsynced batch.
    failed_batch: Option<WriteBatch>,
    /// The error that disables the store until `reopen`, and whether reads fail too.
    down: Option<(Error, bool)>,
    /// The faults to inject into the next `apply` and the next `sync`.
    next_apply: Option<Fault>,
    next_sync: Option<Fault>,
    /// See [`Mem::set_capacity`].
    capacity: Option<u64>,
    /// Bytes that were overwritten or deleted, and not yet reclaimed.
    garbage: u64,
    /// Further garbage, not included in `garbage`, that only a rewrite removes; see [`Mem::add_garbage`].
    database_garbage: u64,
    /// Bytes that the current rewrite has yet to copy.
    rewrite: Option<u64>,
    refuse_rewrites: Option<io::ErrorKind>,
    calls: Calls,
    /// The first byte of the key to wait for, and the closure to run; see [`Mem::during_get`].
    during_get: Option<(u8, Box<dyn FnOnce() + Send>)>,
    /// See [`Mem::yield_around_applies`].
    yields: bool,
}

impl Mem {
    /// An empty store.
    pub fn new() -> Mem {
        Mem::default()
    }

    /// Creates a store whose durable content is `content`.
    pub fn with(content: Content) -> Mem {
        let mem = Mem::new();
        mem.lock().load(content);
        mem
    }

    /// Simulates a power cut: keeps the synced content and the first `keep` [unsynced batches](Self::unsynced). Resets all faults and
    /// limits, and leaves the store open as after a restart.
    pub fn crash(&self, keep: usize) {
        let content = self.after_crash(keep);
        let mut inner = self.lock();
        *inner = MemState::default();
        inner.load(content);
    }

    /// The content that [`crash`](Self::crash) would leave.
    pub fn after_crash(&self, keep: usize) -> Content {
        let inner = self.lock();
        let mut content = inner.durable.clone();
        for batch in inner.unsynced.iter().chain(&inner.failed_batch).take(keep) {
            change(&mut content, batch);
        }
        content
    }

    /// How many batches a crash could lose: `crash(0)` loses all of them, and `crash(unsynced())` loses none.
    pub fn unsynced(&self) -> usize {
        let inner = self.lock();
        inner.unsynced.len() + usize::from(inner.failed_batch.is_some())
    }

    /// A [`reopen`](Backend::reopen) that loses all but the first `keep` of the [unsynced batches](Self::unsynced), as the on-disk backend
    /// may if fsync is disabled.
    pub fn reopen_with_loss(&self, keep: usize) {
        let live = self.after_crash(keep);
        let mut inner = self.lock();
        let failed = inner.failed_batch.take();
        inner.unsynced.extend(failed);
        inner.unsynced.truncate(keep);
        (inner.down, inner.next_apply, inner.rewrite) = (None, None, None);
        inner.live_bytes = bytes(&live);
        inner.live = live;
    }

    /// The store that a restart would open: this store, or the replacement that was activated last.
    pub fn reopened(&self) -> Mem {
        let inner = lock(&self.current).clone().unwrap_or_else(|| self.inner.clone());
        Mem { inner, current: self.current.clone() }
    }

    /// Makes the next `apply` fail.
    pub fn fail_next_apply(&self, fault: Fault) {
        self.lock().next_apply = Some(fault);
    }

    /// Makes the next `sync` fail.
    pub fn fail_next_sync(&self, fault: Fault) {
        self.lock().next_sync = Some(fault);
    }

    /// Makes every `start_rewrite` fail with `kind`; `None` clears the fault.
    pub fn refuse_rewrites(&self, kind: Option<io::ErrorKind>) {
        self.lock().refuse_rewrites = kind;
    }

    /// Runs a closure once, at the end of the next `get` of a key that starts with `tag`, to simulate a concurrent thread.
    pub fn during_get(&self, tag: u8, run: impl FnOnce() + Send + 'static) {
        self.lock().during_get = Some((tag, Box::new(run)));
    }

    /// Yields the processor before and after each `apply`, so that other threads run in between.
    pub fn yield_around_applies(&self) {
        self.lock().yields = true;
    }

    /// Limits the total bytes of keys, values and garbage. A put beyond the limit fails as on a full disk. `None` removes the limit.
    pub fn set_capacity(&self, bytes: Option<u64>) {
        self.lock().capacity = bytes;
    }

    /// Adds garbage that only a rewrite removes.
    pub fn add_garbage(&self, bytes: u64) {
        self.lock().database_garbage += bytes;
    }

    /// The call counts.
    pub fn calls(&self) -> Calls {
        self.lock().calls
    }

    /// A copy of the live content.
    pub fn dump(&self) -> Content {
        self.lock().live.clone()
    }

    /// Replaces the value of a key in both the live and the durable content, as a damaged disk would. `None` removes the key.
    pub fn tamper(&self, key: &[u8], value: Option<Bytes>) {
        let mut inner = self.lock();
        let MemState { live, durable, .. } = &mut *inner;
        for map in [live, durable] {
            match &value {
                Some(value) => drop(map.insert(key.to_vec(), value.clone())),
                None => drop(map.remove(key)),
            }
        }
        inner.live_bytes = bytes(&inner.live);
    }

    fn lock(&self) -> MutexGuard<'_, MemState> {
        lock(&self.inner)
    }
}

impl MemState {
    fn load(&mut self, content: Content) {
        self.live_bytes = bytes(&content);
        self.live = content.clone();
        self.durable = content;
    }

    fn disk_bytes(&self) -> u64 {
        self.live_bytes + self.garbage + self.database_garbage
    }

    fn space(&self) -> Space {
        let free_bytes = self.capacity.map_or(u64::MAX, |capacity| capacity.saturating_sub(self.disk_bytes()));
        // As on disk, some garbage is tolerated, and only the excess is reclaimed.
        let reclaimable_bytes = self.garbage.saturating_sub(waste_max(self.live_bytes, free_bytes));
        Space { database_bytes: self.database_garbage, reclaimable_bytes, free_bytes, ..Space::UNLIMITED }
    }

    fn readable(&self) -> Result<()> {
        match &self.down {
            Some((error, true)) => Err(error.clone()),
            _ => Ok(()),
        }
    }

    fn changeable(&self) -> Result<()> {
        self.down.as_ref().map_or(Ok(()), |(error, _)| Err(error.clone()))
    }

    /// Applies a batch to the live content, and counts the garbage.
    fn apply(&mut self, batch: WriteBatch) {
        // Whatever was live or is written now, and is not live afterwards, becomes garbage.
        let before = self.live_bytes + batch.bytes() as u64;
        self.live_bytes = self.live_bytes.saturating_add_signed(change(&mut self.live, &batch));
        self.garbage += before.saturating_sub(self.live_bytes);
        self.unsynced.push(batch);
    }

    fn sync(&mut self) {
        for batch in self.unsynced.drain(..) {
            change(&mut self.durable, &batch);
        }
    }

    fn fail(&mut self, fault: Fault, operation: &'static str) -> Error {
        let error = Error::io(operation, PATH, fault.kind.into());
        self.down = Some((error.clone(), fault.reads_fail));
        error
    }
}

fn bytes(map: &Content) -> u64 {
    map.iter().map(|(key, value)| (key.len() + value.len()) as u64).sum()
}

/// Applies a batch, and returns the change in the total size of keys and values.
fn change(map: &mut Content, batch: &WriteBatch) -> i64 {
    let mut grown = 0;
    for (key, value) in &batch.puts {
        let old = map.insert(key.clone(), value.clone());
        // A new key adds the sizes of its key and its value. An overwrite adds only the difference between the two values.
        grown += value.len() as i64 - old.map_or(-(key.len() as i64), |old| old.len() as i64);
    }
    for key in &batch.deletes {
        grown -= map.remove(key).map_or(0, |old| (key.len() + old.len()) as i64);
    }
    grown
}

impl Backend for Mem {
    fn path(&self) -> PathBuf {
        PATH.into()
    }

    fn is_in_memory(&self) -> bool {
        true
    }

    fn get(&self, key: &[u8]) -> Result<Option<Bytes>> {
        let mut inner = self.lock();
        inner.readable()?;
        inner.calls.gets += 1;
        let value = inner.live.get(key).cloned();
        let meanwhile = inner.during_get.take_if(|(tag, _)| key.first() == Some(tag));
        drop(inner);
        if let Some((_, run)) = meanwhile {
            run();
        }
        Ok(value)
    }

    fn scan(&self, start: &[u8], end: &[u8], visit: &mut ScanVisitor<'_>) -> Result<()> {
        self.lock().calls.scans += 1;
        let mut lower = Bound::Included(start.to_vec());
        loop {
            let chunk: Vec<(Vec<u8>, Bytes)> = {
                let inner = self.lock();
                inner.readable()?;
                let below_end = |key: &Vec<u8>| end.is_empty() || key.as_slice() < end;
                let range = inner.live.range((lower, Bound::Unbounded)).take_while(|(key, _)| below_end(key));
                range.take(CHUNK_ENTRIES).map(|(key, value)| (key.clone(), value.clone())).collect()
            };
            for (key, value) in &chunk {
                if !visit(key, value)? {
                    return Ok(());
                }
            }
            match chunk.into_iter().last() {
                Some((last, _)) => lower = Bound::Excluded(last),
                None => return Ok(()),
            }
        }
    }

    fn apply(&self, batch: &WriteBatch) -> Result<()> {
        batch.check()?;
        let yields = self.lock().yields;
        if yields {
            std::thread::yield_now();
        }
        let mut inner = self.lock();
        inner.changeable()?;
        if batch.is_empty() {
            return Ok(());
        }
        // A delete-only batch succeeds, as it does on a real disk thanks to the reserved space.
        let full = !batch.puts.is_empty() && inner.capacity.is_some_and(|most| inner.disk_bytes() + batch.bytes() as u64 > most);
        let fault = inner.next_apply.take().or_else(|| full.then(Fault::disk_full));
        if let Some(fault) = fault {
            inner.failed_batch = fault.batch_stays.then(|| batch.clone());
            return Err(inner.fail(fault, "apply to"));
        }
        inner.apply(batch.clone());
        inner.calls.applies += 1;
        drop(inner);
        if yields {
            std::thread::yield_now();
        }
        Ok(())
    }

    fn sync(&self) -> Result<()> {
        let mut inner = self.lock();
        inner.changeable()?;
        if let Some(fault) = inner.next_sync.take() {
            return Err(inner.fail(fault, "sync"));
        }
        inner.sync();
        inner.calls.syncs += 1;
        Ok(())
    }

    fn disk_bytes(&self) -> u64 {
        self.lock().disk_bytes()
    }

    fn space(&self) -> Space {
        self.lock().space()
    }

    fn reclaim(&self, max_bytes: usize) -> Result<bool> {
        // A deliberate bug, which the simulation turns on to prove that its checks notice it.
        if environment::has_planted_bug(environment::Fault::WasteIsKept) {
            return Ok(false);
        }
        let mut inner = self.lock();
        let freed = inner.space().reclaimable_bytes.min(max_bytes as u64);
        inner.garbage -= freed;
        Ok(freed > 0)
    }

    fn reopen(&self) -> Result<()> {
        let mut inner = self.lock();
        (inner.down, inner.next_apply, inner.rewrite) = (None, None, None);
        if let Some(batch) = inner.failed_batch.take() {
            inner.apply(batch);
        }
        Ok(())
    }

    fn create_replacement(&self) -> Result<Arc<dyn Backend>> {
        Ok(Arc::new(Mem { inner: Arc::default(), current: self.current.clone() }))
    }

    fn activate(&self) -> Result<()> {
        *lock(&self.current) = Some(self.inner.clone());
        Ok(())
    }

    fn start_rewrite(&self) -> Result<()> {
        let mut inner = self.lock();
        inner.calls.rewrites += 1;
        if let Some(kind) = inner.refuse_rewrites {
            return Err(Error::io("begin to rewrite", PATH, kind.into()));
        }
        inner.changeable()?;
        if inner.rewrite.is_none() {
            inner.rewrite = Some(inner.live_bytes);
        }
        Ok(())
    }

    fn rewrite_step(&self, max_bytes: usize) -> Result<bool> {
        let mut inner = self.lock();
        inner.changeable()?;
        let Some(left) = inner.rewrite else { return Ok(false) };
        if left > max_bytes as u64 {
            inner.rewrite = Some(left - max_bytes as u64);
            return Ok(true);
        }
        inner.rewrite = None;
        inner.garbage = 0;
        inner.database_garbage = 0;
        // The new files are synced before they replace the old ones.
        inner.sync();
        Ok(false)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn batch(keys: &[u8]) -> WriteBatch {
        let mut batch = WriteBatch::default();
        keys.iter().for_each(|key| batch.put(vec![*key], Bytes::from_static(b"v")));
        batch
    }

    fn keys(mem: &Mem) -> Vec<u8> {
        mem.dump().keys().map(|key| key[0]).collect()
    }

    #[test]
    fn crash_keeps_synced_batches_and_prefix_of_rest() {
        for keep in 0..4 {
            let mem = Mem::new();
            mem.apply(&batch(b"a")).unwrap();
            mem.sync().unwrap();
            for key in [b"b", b"c", b"d"] {
                mem.apply(&batch(key)).unwrap();
            }
            let mut gone = WriteBatch::default();
            gone.delete(b"a".to_vec());
            mem.apply(&gone).unwrap();
            assert_eq!(mem.unsynced(), 4);
            mem.crash(keep);
            assert_eq!(keys(&mem), b"abcd"[..=keep].to_vec(), "keep {keep}");
            assert_eq!(mem.unsynced(), 0);
            mem.crash(9);
            assert_eq!(keys(&mem), b"abcd"[..=keep].to_vec(), "a second crash loses nothing more");
        }
    }

    #[test]
    fn failed_sync_persists_nothing_and_blocks_writes() {
        let mem = Mem::new();
        mem.apply(&batch(b"a")).unwrap();
        mem.fail_next_sync(Fault::broken());
        assert!(!mem.sync().unwrap_err().is_disk_full());
        assert!(mem.sync().is_err() && mem.apply(&batch(b"b")).is_err() && mem.get(b"a").is_err());
        mem.crash(0);
        assert!(keys(&mem).is_empty());
    }

    #[test]
    fn full_disk_allows_reads_and_recovers() {
        let mem = Mem::new();
        mem.apply(&batch(b"abc")).unwrap();
        mem.set_capacity(Some(7));
        assert!(mem.apply(&batch(b"de")).unwrap_err().is_disk_full());
        assert!(mem.apply(&batch(b"d")).unwrap_err().is_disk_full(), "all batches must fail until reopen, even if they fit");
        assert_eq!(mem.get(b"a").unwrap().as_deref(), Some(&b"v"[..]));
        mem.set_capacity(None);
        mem.reopen().unwrap();
        assert_eq!(keys(&mem), b"abc");
        mem.apply(&batch(b"de")).unwrap();
        mem.fail_next_apply(Fault { batch_stays: true, ..Fault::disk_full() });
        assert!(mem.apply(&batch(b"f")).is_err());
        assert_eq!(keys(&mem), b"abcde");
        mem.reopen().unwrap();
        assert_eq!(keys(&mem), b"abcdef", "the failed batch may have been applied");
    }

    #[test]
    fn replacement_is_current_after_activation() {
        let mem = Mem::new();
        mem.apply(&batch(b"a")).unwrap();
        let next = mem.create_replacement().unwrap();
        next.apply(&batch(b"b")).unwrap();
        next.sync().unwrap();
        assert_eq!(keys(&mem.reopened()), b"a");
        next.activate().unwrap();
        assert_eq!((keys(&mem), keys(&mem.reopened())), (b"a".to_vec(), b"b".to_vec()));
        mem.reopened().crash(0);
        assert_eq!(keys(&mem.reopened().reopened()), b"b");
    }

    #[test]
    fn rewrite_removes_all_garbage() {
        let mem = Mem::new();
        mem.apply(&batch(b"abcd")).unwrap();
        let mut gone = WriteBatch::default();
        b"abc".iter().for_each(|key| gone.delete(vec![*key]));
        mem.apply(&gone).unwrap();
        assert!(mem.disk_bytes() > 2);
        assert!(!mem.rewrite_step(1).unwrap(), "nothing was started");
        mem.start_rewrite().unwrap();
        assert!(mem.rewrite_step(1).unwrap());
        assert!(!mem.rewrite_step(1).unwrap());
        assert_eq!(mem.disk_bytes(), 2);
        assert_eq!(mem.unsynced(), 0);
    }
}
