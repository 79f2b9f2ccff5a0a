//! A simulated in-memory disk for the Raft log, with which tests and simulations inject power cuts, a full disk and I/O errors.
//!
//! Each file has a *live* content, which reads return, and a *durable* content, which a sync updates. The disk also keeps every version of
//! each 512-byte sector since the last sync, and a power cut leaves an arbitrary one of those versions. Of the unsynced creates, renames
//! and removes, an arbitrary prefix survives a power cut.

use super::disk::{Disk, DiskFile};
use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};

const SECTOR: usize = 512;
const ENOSPC: i32 = 28;
const EIO: i32 = 5;

/// splitmix64
#[derive(Clone, Default)]
pub(crate) struct Rng(pub u64);

impl Rng {
    pub fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    }

    pub fn below(&mut self, bound: usize) -> usize {
        (self.next() % bound.max(1) as u64) as usize
    }
}

#[derive(Clone, Default)]
struct Inode {
    live: Vec<u8>,
    durable: Vec<u8>,
    /// Sector -> its versions since the last sync.
    dirty: BTreeMap<usize, Vec<Vec<u8>>>,
}

#[derive(Clone)]
enum NameOp {
    Set(String, u64),
    Remove(String),
    Rename(String, String),
}

fn apply(names: &mut BTreeMap<String, u64>, op: &NameOp) {
    match op {
        NameOp::Set(name, inode) => {
            names.insert(name.clone(), *inode);
        }
        NameOp::Remove(name) => {
            names.remove(name);
        }
        NameOp::Rename(from, to) => {
            if let Some(inode) = names.remove(from) {
                names.insert(to.clone(), inode);
            }
        }
    }
}

#[derive(Clone, Default)]
struct SimDiskState {
    inodes: BTreeMap<u64, Inode>,
    names: BTreeMap<String, u64>,
    durable_names: BTreeMap<String, u64>,
    /// The creates, renames and removes since the directory was last synced.
    pending: Vec<NameOp>,
    next_inode: u64,
    rng: Rng,
    /// While `off` is set, every call fails. `era` counts the power cuts and kills, and a file handle from an earlier era stays invalid.
    off: bool,
    era: u64,
    /// The percentage of unsynced sectors that survive a power cut. If `None`, each cut picks a percentage at random.
    survival: Option<usize>,
    /// Cuts the power after this many more *changes*: writes, syncs, reservations, creates, renames and removes.
    cut_in: Option<u64>,
    /// The number of file syncs, or writes, that succeed before one fails.
    fail_sync_in: Option<u64>,
    fail_write_in: Option<u64>,
    /// The free space in bytes; `u64::MAX` means unlimited.
    free: u64,
    /// While set, file syncs block.
    hold_syncs: bool,
    /// While set, file syncs fail for lack of space.
    refuses_overwrites: bool,
    /// While set, renames fail for lack of space.
    refuses_renames: bool,
    /// While set, creates block.
    hold_creates: bool,
    /// While set, creates and opens fail with this error.
    open_errno: Option<i32>,
    /// The number of calls that `hold_syncs` or `hold_creates` blocks.
    waiting: u64,
    file_syncs: u64,
}

pub(crate) struct SimDisk {
    shared: Arc<(Mutex<SimDiskState>, Condvar)>,
}

struct SimFile {
    shared: Arc<(Mutex<SimDiskState>, Condvar)>,
    inode: u64,
    era: u64,
}

fn lock(shared: &(Mutex<SimDiskState>, Condvar)) -> MutexGuard<'_, SimDiskState> {
    shared.0.lock().unwrap_or_else(PoisonError::into_inner)
}

fn error(errno: i32) -> io::Error {
    io::Error::from_raw_os_error(errno)
}

impl SimDiskState {
    fn alive(&self, era: u64) -> io::Result<()> {
        if self.off || era != self.era { Err(error(EIO)) } else { Ok(()) }
    }

    /// Counts a change; returns whether the power is cut now.
    fn tick(&mut self) -> bool {
        match &mut self.cut_in {
            Some(0) => {
                self.cut();
                true
            }
            Some(left) => {
                *left -= 1;
                false
            }
            None => false,
        }
    }

    fn cut(&mut self) {
        self.cut_in = None;
        self.off = true;
        self.era += 1;

        // For each file, the new length and each unsynced sector survive independently, with `chance` percent.
        let chance = self.survival.unwrap_or([0, 10, 50, 90, 100][self.rng.below(5)]);
        for inode in self.inodes.values_mut() {
            let mut rng = self.rng.clone();
            let keep_len = rng.below(100) < chance;
            let len = if keep_len { inode.live.len() } else { inode.durable.len().min(inode.live.len()) };
            inode.durable.resize(inode.live.len().max(inode.durable.len()), 0);
            for (sector, versions) in std::mem::take(&mut inode.dirty) {
                if rng.below(100) < chance {
                    // Usually keep the newest version, but sometimes a version that was later overwritten.
                    let which = if rng.below(4) > 0 { versions.len() - 1 } else { rng.below(versions.len()) };
                    let start = sector * SECTOR;
                    let end = (start + versions[which].len()).min(inode.durable.len());
                    inode.durable[start..end].copy_from_slice(&versions[which][..end - start]);
                }
            }
            self.rng = rng;
            inode.durable.truncate(len);
            inode.live = inode.durable.clone();
        }

        // A random prefix of the unsynced directory operations survives. Files that end up without a name are gone.
        let survive = self.rng.below(self.pending.len() + 1);
        for op in self.pending.drain(..).take(survive) {
            apply(&mut self.durable_names, &op);
        }
        self.names = self.durable_names.clone();
        let kept: Vec<u64> = self.names.values().copied().collect();
        self.inodes.retain(|inode, _| kept.contains(inode));
    }

    fn name_op(&mut self, op: NameOp) -> io::Result<()> {
        apply(&mut self.names, &op);
        self.pending.push(op);
        if self.tick() { Err(error(EIO)) } else { Ok(()) }
    }
}

impl SimDisk {
    pub fn new(seed: u64) -> Arc<Self> {
        let inner = SimDiskState { next_inode: 1, rng: Rng(seed), free: u64::MAX, ..SimDiskState::default() };
        Arc::new(Self { shared: Arc::new((Mutex::new(inner), Condvar::new())) })
    }

    fn inner(&self) -> MutexGuard<'_, SimDiskState> {
        lock(&self.shared)
    }

    /// Cuts the power after `changes` more changes. With 0, the next change cuts the power.
    pub fn cut_in(&self, changes: u64) {
        self.inner().cut_in = Some(changes);
    }

    pub fn cut_now(&self) {
        self.inner().cut();
    }

    /// Kills the process: written data stays, whether durable or not, and old handles fail. All calls fail until `power_on`.
    pub fn kill(&self) {
        let mut inner = self.inner();
        inner.era += 1;
        inner.off = true;
    }

    pub fn set_free(&self, bytes: u64) {
        self.inner().free = bytes;
    }

    /// Makes syncs of files fail for lack of space, as on a full copy-on-write file system.
    #[cfg(test)]
    pub fn refuse_overwrites(&self, refuses: bool) {
        self.inner().refuses_overwrites = refuses;
    }

    /// An independent copy that is powered on, with all live content made durable.
    pub fn copy(&self) -> Arc<Self> {
        let mut inner = self.inner().clone();
        inner.pending.clear();
        inner.durable_names = inner.names.clone();
        for inode in inner.inodes.values_mut() {
            inode.durable = inode.live.clone();
            inode.dirty.clear();
        }
        (inner.off, inner.cut_in, inner.fail_sync_in, inner.fail_write_in) = (false, None, None, None);
        Arc::new(Self { shared: Arc::new((Mutex::new(inner), Condvar::new())) })
    }

    pub fn names(&self) -> Vec<String> {
        self.inner().names.keys().cloned().collect()
    }

    pub fn content(&self, name: &str) -> Vec<u8> {
        let inner = self.inner();
        inner.names.get(name).map(|inode| inner.inodes[inode].live.clone()).unwrap_or_default()
    }

    pub fn is_off(&self) -> bool {
        self.inner().off
    }

    pub fn power_on(&self) {
        let mut inner = self.inner();
        (inner.off, inner.cut_in, inner.fail_sync_in, inner.fail_write_in) = (false, None, None, None);
    }
}

/// Methods that only the log's tests use.
#[cfg(test)]
impl SimDisk {
    /// Cuts the power; only synced file content survives. Unsynced creates, renames and removes may still survive.
    pub fn cut_losing_all(&self) {
        let mut inner = self.inner();
        inner.survival = Some(0);
        inner.cut();
        inner.survival = None;
    }

    pub fn fail_sync_in(&self, syncs: u64) {
        self.inner().fail_sync_in = Some(syncs);
    }

    pub fn fail_write_in(&self, writes: u64) {
        self.inner().fail_write_in = Some(writes);
    }

    pub fn hold_syncs(&self, hold: bool) {
        self.inner().hold_syncs = hold;
        self.shared.1.notify_all();
    }

    pub fn hold_creates(&self, hold: bool) {
        self.inner().hold_creates = hold;
        self.shared.1.notify_all();
    }

    pub fn refuse_renames(&self, refuses: bool) {
        self.inner().refuses_renames = refuses;
    }

    pub fn refuse_descriptors(&self, errno: Option<i32>) {
        self.inner().open_errno = errno;
    }

    /// Waits until a call is blocked by `hold_syncs` or `hold_creates`.
    pub fn wait_for_held(&self) {
        let mut inner = self.inner();
        while inner.waiting == 0 {
            inner = self.shared.1.wait(inner).unwrap_or_else(PoisonError::into_inner);
        }
    }

    pub fn file_syncs(&self) -> u64 {
        self.inner().file_syncs
    }

    /// Durably modifies a file's content.
    pub fn tamper(&self, name: &str, change: impl FnOnce(&mut Vec<u8>)) {
        let mut inner = self.inner();
        let inode = inner.names[name];
        let inode = inner.inodes.get_mut(&inode).expect("named");
        change(&mut inode.live);
        inode.durable = inode.live.clone();
        inode.dirty.clear();
    }
}

impl Disk for SimDisk {
    fn path(&self, name: &str) -> PathBuf {
        PathBuf::from("log").join(name)
    }

    fn list(&self) -> io::Result<Vec<String>> {
        let inner = self.inner();
        inner.alive(inner.era)?;
        Ok(inner.names.keys().cloned().collect())
    }

    fn create(&self, name: &str) -> io::Result<Arc<dyn DiskFile>> {
        let mut inner = self.inner();
        inner.waiting += 1;
        self.shared.1.notify_all();
        while inner.hold_creates {
            inner = self.shared.1.wait(inner).unwrap_or_else(PoisonError::into_inner);
        }
        inner.waiting -= 1;
        inner.alive(inner.era)?;
        inner.open_errno.map(error).map_or(Ok(()), Err)?;
        let inode = inner.next_inode;
        inner.next_inode += 1;
        inner.inodes.insert(inode, Inode::default());
        inner.name_op(NameOp::Set(name.to_owned(), inode))?;
        Ok(Arc::new(SimFile { shared: self.shared.clone(), inode, era: inner.era }))
    }

    fn open(&self, name: &str, _writable: bool) -> io::Result<Arc<dyn DiskFile>> {
        let inner = self.inner();
        inner.alive(inner.era)?;
        inner.open_errno.map(error).map_or(Ok(()), Err)?;
        let inode = *inner.names.get(name).ok_or(io::ErrorKind::NotFound)?;
        Ok(Arc::new(SimFile { shared: self.shared.clone(), inode, era: inner.era }))
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        let mut inner = self.inner();
        inner.alive(inner.era)?;
        if inner.refuses_renames {
            return Err(error(ENOSPC));
        }
        assert!(inner.names.contains_key(from), "rename {from} to {to}");
        if let Some(replaced) = inner.names.get(to) {
            assert!(!to.ends_with(".spare"), "{to} already exists");
            let len = inner.inodes[replaced].live.len() as u64;
            inner.free = inner.free.saturating_add(len);
        }
        inner.name_op(NameOp::Rename(from.to_owned(), to.to_owned()))
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        let mut inner = self.inner();
        inner.alive(inner.era)?;
        let inode = *inner.names.get(name).ok_or(io::ErrorKind::NotFound)?;
        let len = inner.inodes[&inode].live.len() as u64;
        inner.free = inner.free.saturating_add(len);
        inner.name_op(NameOp::Remove(name.to_owned()))
    }

    fn free(&self) -> u64 {
        self.inner().free
    }

    fn sync(&self) -> io::Result<()> {
        let mut inner = self.inner();
        inner.alive(inner.era)?;
        if inner.tick() {
            return Err(error(EIO));
        }
        let inner = &mut *inner;
        for op in inner.pending.drain(..) {
            apply(&mut inner.durable_names, &op);
        }
        Ok(())
    }
}

impl DiskFile for SimFile {
    fn len(&self) -> io::Result<u64> {
        let inner = lock(&self.shared);
        inner.alive(self.era)?;
        Ok(inner.inodes[&self.inode].live.len() as u64)
    }

    fn read_at(&self, buf: &mut [u8], offset: u64) -> io::Result<()> {
        let inner = lock(&self.shared);
        inner.alive(self.era)?;
        let file = &inner.inodes[&self.inode].live;
        let from = file.get(offset as usize..offset as usize + buf.len()).ok_or(io::ErrorKind::UnexpectedEof)?;
        buf.copy_from_slice(from);
        Ok(())
    }

    fn write_at(&self, buf: &[u8], offset: u64) -> io::Result<()> {
        let mut inner = lock(&self.shared);
        inner.alive(self.era)?;
        let fails = inner.fail_write_in == Some(0);
        inner.fail_write_in = inner.fail_write_in.and_then(|left| left.checked_sub(1));
        // A failing write still writes a random prefix.
        let part = if fails { inner.rng.below(buf.len() + 1) } else { buf.len() };
        let buf = &buf[..part];
        let start = offset as usize;
        let file = inner.inodes.get_mut(&self.inode).expect("open");
        let end = start + buf.len();
        assert!(end <= file.live.len(), "write beyond the reserved length: {end} > {}", file.live.len());
        file.live[start..end].copy_from_slice(buf);
        for sector in start / SECTOR..end.div_ceil(SECTOR) {
            let version = file.live[sector * SECTOR..((sector + 1) * SECTOR).min(file.live.len())].to_vec();
            file.dirty.entry(sector).or_default().push(version);
        }
        if inner.tick() || fails { Err(error(EIO)) } else { Ok(()) }
    }

    fn reserve(&self, len: u64) -> io::Result<()> {
        let mut inner = lock(&self.shared);
        inner.alive(self.era)?;
        let inner = &mut *inner;
        let file = inner.inodes.get_mut(&self.inode).expect("open");
        let more = len.saturating_sub(file.live.len() as u64);
        if more > inner.free {
            return Err(error(ENOSPC));
        }
        if inner.free != u64::MAX {
            inner.free -= more;
        }
        file.live.resize(len as usize, 0);
        if inner.tick() { Err(error(EIO)) } else { Ok(()) }
    }

    fn sync(&self) -> io::Result<()> {
        let mut inner = lock(&self.shared);
        inner.waiting += 1;
        self.shared.1.notify_all();
        while inner.hold_syncs {
            inner = self.shared.1.wait(inner).unwrap_or_else(PoisonError::into_inner);
        }
        inner.waiting -= 1;
        inner.alive(self.era)?;
        if inner.tick() {
            return Err(error(EIO));
        }
        inner.file_syncs += 1;
        let is_full = inner.refuses_overwrites;
        let fails = inner.fail_sync_in == Some(0);
        inner.fail_sync_in = inner.fail_sync_in.and_then(|left| left.checked_sub(1));
        let file = inner.inodes.get_mut(&self.inode).expect("open");
        let dirty = std::mem::take(&mut file.dirty);
        if fails || is_full {
            // Like Linux: the pages are marked clean, although their content is only in memory.
            return Err(error(if fails { EIO } else { ENOSPC }));
        }
        file.durable.resize(file.live.len(), 0);
        for sector in dirty.into_keys() {
            let start = sector * SECTOR;
            let end = ((sector + 1) * SECTOR).min(file.live.len());
            file.durable[start..end].copy_from_slice(&file.live[start..end]);
        }
        Ok(())
    }
}
