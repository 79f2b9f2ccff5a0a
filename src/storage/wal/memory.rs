//! A log in memory, for the test server. Unlike the disk of the simulation tests, it injects no faults, and keeps only the bytes that were
//! written.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

use super::disk::{Disk, DiskFile};
use super::{Wal, WalOptions};
use crate::error::Result;
use crate::util::sync::lock;

/// The segment size. It is small because opening a log reads its last segment to the end, and a purge frees whole segments.
const SEGMENT_BYTES: u64 = 256 << 10;

/// The files of a log. They outlive the [`Wal`] that uses them.
#[derive(Default)]
pub(crate) struct MemoryDisk(Mutex<BTreeMap<String, Arc<MemoryFile>>>);

#[derive(Default)]
struct MemoryFile(Mutex<Content>);

#[derive(Clone, Default)]
struct Content {
    /// The start of the file. The rest, up to `len`, is zeros.
    written: Vec<u8>,
    len: u64,
}

impl MemoryDisk {
    /// Like [`Wal::read`], for the log on this disk. Returns only the log, without the report of its recovery.
    pub fn read(self: &Arc<Self>) -> Result<Wal> {
        Ok(Wal::read_on(self.clone(), WalOptions { segment_bytes: SEGMENT_BYTES, fsync: false, ..WalOptions::default() })?.0)
    }

    /// An independent copy. The log must be closed.
    pub fn copy(&self) -> MemoryDisk {
        let copy = |(name, file): (&String, &Arc<MemoryFile>)| (name.clone(), Arc::new(MemoryFile(Mutex::new(lock(&file.0).clone()))));
        MemoryDisk(Mutex::new(lock(&self.0).iter().map(copy).collect()))
    }
}

impl Disk for MemoryDisk {
    fn path(&self, name: &str) -> PathBuf {
        Path::new("(memory)").join(name)
    }

    fn list(&self) -> io::Result<Vec<String>> {
        Ok(lock(&self.0).keys().cloned().collect())
    }

    fn create(&self, name: &str) -> io::Result<Arc<dyn DiskFile>> {
        let file = Arc::<MemoryFile>::default();
        lock(&self.0).insert(name.into(), file.clone());
        Ok(file)
    }

    fn open(&self, name: &str, _: bool) -> io::Result<Arc<dyn DiskFile>> {
        Ok(lock(&self.0).get(name).ok_or(io::ErrorKind::NotFound)?.clone())
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        let mut files = lock(&self.0);
        let file = files.remove(from).ok_or(io::ErrorKind::NotFound)?;
        files.insert(to.into(), file);
        Ok(())
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        lock(&self.0).remove(name).map(drop).ok_or(io::ErrorKind::NotFound.into())
    }

    fn sync(&self) -> io::Result<()> {
        Ok(())
    }

    fn free(&self) -> u64 {
        u64::MAX
    }
}

impl DiskFile for MemoryFile {
    fn len(&self) -> io::Result<u64> {
        Ok(lock(&self.0).len)
    }

    fn read_at(&self, buf: &mut [u8], offset: u64) -> io::Result<()> {
        let content = lock(&self.0);
        if offset + buf.len() as u64 > content.len {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        let written = content.written.get(offset as usize..).unwrap_or_default();
        let (known, zeros) = buf.split_at_mut(written.len().min(buf.len()));
        known.copy_from_slice(&written[..known.len()]);
        zeros.fill(0);
        Ok(())
    }

    fn write_at(&self, buf: &[u8], offset: u64) -> io::Result<()> {
        let Content { written, len } = &mut *lock(&self.0);
        let end = offset as usize + buf.len();
        written.resize(end.max(written.len()), 0);
        written[offset as usize..end].copy_from_slice(buf);
        *len = (end as u64).max(*len);
        Ok(())
    }

    fn reserve(&self, len: u64) -> io::Result<()> {
        lock(&self.0).len = len;
        Ok(())
    }

    fn sync(&self) -> io::Result<()> {
        Ok(())
    }
}
