//! A node's locked data directory. Its files, which hold the node's identity, are read and written through the directory's descriptor.
//!
//! The path may start to refer to another directory at any moment, for example when a disk is mounted late. A write by path could then
//! overwrite the identity of the node that owns that other directory.

use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};

use rustix::fs::{AtFlags, Mode, OFlags, openat, renameat, unlinkat};
use rustix::io::retry_on_intr;

use crate::error::{Error, Result};
use crate::storage::files::{DirLock, FileId, check_in_place, failed_sync, lock_dir, make_dir};

#[derive(Debug)]
pub(crate) struct LockedDir {
    path: PathBuf,
    handle: File,
    _lock: DirLock,
}

impl LockedDir {
    /// Locks a directory, and creates it if it is missing.
    ///
    /// # Errors
    /// `Locked`, `Io`.
    pub fn open(path: &Path) -> Result<LockedDir> {
        make_dir(path)?;
        let handle = File::open(path).map_err(|err| Error::io("open", path, err))?;
        Ok(LockedDir { path: path.to_owned(), handle, _lock: lock_dir(path)? })
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Checks that the path still leads to the locked directory.
    ///
    /// # Errors
    /// `Failed` if the path leads to another directory, or nowhere.
    pub fn check_in_place(&self) -> Result<()> {
        check_in_place(&self.handle, &self.path)
    }

    /// Whether the path leads to another directory.
    pub fn is_displaced(&self) -> bool {
        match (fs::metadata(&self.path), self.handle.metadata()) {
            (Ok(found), Ok(locked)) => found.is_dir() && FileId::from(found) != FileId::from(locked),
            // The path may be missing only briefly, so a failed lookup does not count.
            _ => false,
        }
    }

    /// Reads a file; `None` if it does not exist.
    ///
    /// # Errors
    /// `Io`.
    pub fn read(&self, name: &str) -> Result<Option<Vec<u8>>> {
        let mut content = Vec::new();
        let opened = retry_on_intr(|| openat(&self.handle, name, OFlags::RDONLY | OFlags::CLOEXEC, Mode::empty())).map_err(io::Error::from);
        match opened.and_then(|file| File::from(file).read_to_end(&mut content)) {
            Ok(_) => Ok(Some(content)),
            Err(err) if err.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(err) => Err(Error::io("read", self.path.join(name), err)),
        }
    }

    /// Replaces a file atomically and durably.
    ///
    /// # Errors
    /// `Io`; `Failed` if the path no longer leads to this directory, because a restart would then not find the file.
    pub fn write(&self, name: &str, content: &[u8]) -> Result<()> {
        self.check_in_place()?;

        let dir = &self.handle;
        let temporary = format!("{name}.new");
        let write = || -> io::Result<()> {
            let flags = OFlags::CREATE | OFlags::TRUNC | OFlags::WRONLY | OFlags::CLOEXEC;
            let mut file = File::from(retry_on_intr(|| openat(dir, &temporary, flags, Mode::RUSR | Mode::WUSR))?);
            file.write_all(content)?;
            file.sync_all().map_err(failed_sync)?;
            renameat(dir, &temporary, dir, name)?;
            dir.sync_all().map_err(failed_sync)
        };
        if let Err(err) = write() {
            // A partial file would keep a full disk full.
            let _ = unlinkat(dir, &temporary, AtFlags::empty());
            return Err(Error::io("write", self.path.join(name), err));
        }

        // The directory may have been displaced during the write.
        self.check_in_place()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn other_directory_at_the_path_is_neither_read_nor_written() {
        let root = tempfile::tempdir().unwrap();
        let path = root.path().join("data");
        let dir = LockedDir::open(&path).unwrap();
        dir.write("file", b"first").unwrap();

        fs::rename(&path, root.path().join("hidden")).unwrap();
        assert!(!dir.is_displaced());
        assert!(dir.write("file", b"second").is_err());

        fs::create_dir(&path).unwrap();
        assert!(dir.is_displaced());
        assert_eq!(dir.read("file").unwrap().unwrap(), b"first");
        assert!(dir.write("file", b"third").is_err());
        assert_eq!(fs::read_dir(&path).unwrap().count(), 0);
    }
}
