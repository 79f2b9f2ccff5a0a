//! Backups in a local directory.
//!
//! ```text
//! <dir>/
//!   LOCK                                          held by the process that writes backups
//!   quorate-20261123T044012.345Z-r900.backup      synced, and verified after it was read back
//!   unfinished-6a1f00c2d3b4e597                   being written; a leftover is removed by the next backup
//!   continuous/                                   the shipped log, which is written without the lock: see `catalog`
//!   last-try                                      when a backup was last attempted, and the result
//! ```
//!
//! A directory is either exclusive or shared. An exclusive directory stays locked for as long as its process uses it. A shared directory is
//! used by several processes, which lock it for each backup. A shared directory may be unavailable between backups. A process that only
//! reads takes no lock.
//!
//! # Invariants
//! - A backup gets its final name only after it has been synced, read back and verified. The rename is atomic and synced.
//! - On any failure before the rename, such as a full disk, the unfinished file is removed immediately to free its space.
//! - A directory that has vanished is not created again: it may be on a network share that is unmounted, and the backups would go to the
//!   local disk. After a restart, this protection holds only with continuous backups: the member then records that it has used the
//!   directory, and calls `expect_present`.
//! - Files that root creates get the directory's [owner](Owner).

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::ops::Range;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::format::{self, BackupSource};
use super::heads::Heads;
use super::keys::{Keys, as_damage};
use super::owner::Owner;
use super::store::{
    BackupInfo, BackupKind, BackupStore, BackupWriter, LAST_TRY, LAST_TRY_BYTES, LOG_FOLDER, LOG_OBJECTS_MAX, LastTry, check_revision,
    encrypting, free_name, is_missing, open_file, parse_name,
};
use crate::error::{Error, Result};
use crate::runtime::environment;
use crate::state::snapshot::Summary;
use crate::storage::files;
use crate::util::progress::Progress;
use crate::util::shortage::if_usable;

/// Name prefix of unfinished backups. A random suffix follows, because the file of a cancelled backup may still exist when the next backup
/// starts, and removing it must not affect the new file.
const UNFINISHED: &str = "unfinished";

/// Timeout and retry interval for locking a shared directory. On timeout, locking fails with `Locked`.
const LOCK_TIMEOUT: Duration = Duration::from_secs(5);
const LOCK_RETRY: Duration = Duration::from_millis(50);

pub(super) struct BackupDirectory {
    path: PathBuf,
    /// The lock of an exclusive directory; `None` if the directory is shared or only read. A `FileWriter` also holds the lock, in either
    /// kind of directory, until its file is finished or removed.
    lock: Option<Arc<files::DirLock>>,
    /// Whether a listing of the backups fails if the directory is missing. If neither this nor `has_existed` is set, the listing is empty.
    must_exist: bool,
    /// Whether the directory is known to have existed at some time. If so, it is not created again.
    has_existed: AtomicBool,
    keys: Keys,
    /// Caches the cluster and [timeline](crate::raft::timeline) of each backup, so that a listing need not read every file again.
    heads: Heads,
    /// Counts the responses of the file system, so that a caller can tell a slow store from a hung one.
    progress: Progress,
}

impl BackupDirectory {
    /// Creates the directory if necessary, and locks it.
    ///
    /// # Errors
    /// `Locked` if this or another process already uses the directory for backups; `Io`.
    pub fn locked(path: &Path) -> Result<BackupDirectory> {
        Ok(BackupDirectory { lock: Some(Arc::new(prepare(path)?)), ..BackupDirectory::existing(path) })
    }

    /// Opens a directory that is locked per backup, and created by the first backup.
    pub fn shared(path: &Path) -> BackupDirectory {
        BackupDirectory { must_exist: false, ..BackupDirectory::existing(path) }
    }

    /// Opens a directory for reading only.
    pub fn existing(path: &Path) -> BackupDirectory {
        BackupDirectory {
            path: path.to_owned(),
            lock: None,
            must_exist: true,
            has_existed: AtomicBool::new(false),
            keys: Keys::default(),
            heads: Heads::default(),
            progress: Progress::default(),
        }
    }

    pub fn with_keys(self, keys: Keys) -> BackupDirectory {
        BackupDirectory { keys, ..self }
    }

    pub fn with_progress(self, progress: Progress) -> BackupDirectory {
        BackupDirectory { progress, ..self }
    }

    /// Fails if the directory was there before, and is gone.
    fn check_present(&self) -> Result<()> {
        reach(&self.path)?;
        match self.path.try_exists() {
            Ok(true) => self.has_existed.store(true, Ordering::Relaxed),
            Ok(false) if self.has_existed.load(Ordering::Relaxed) => {
                let cause = io::Error::new(io::ErrorKind::NotFound, "the directory has vanished; mount it, or create it again");
                return Err(Error::io("open", &self.path, cause));
            }
            // The directory has yet to be created, or cannot be examined. The caller's own access reports any error.
            Ok(false) | Err(_) => {}
        }
        Ok(())
    }

    /// The entries of a folder whose file name `is_wanted` accepts, as sorted `folder/name` paths; empty if the folder is missing.
    fn entries(&self, folder: &str, is_wanted: &dyn Fn(&str) -> bool) -> Result<Vec<String>> {
        self.check_present()?;
        let path = self.path.join(folder);
        let fault = |err| Error::io("list", &path, err);
        let entries = match files::read_dir(&path) {
            Err(err) if err.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
            entries => entries.map_err(fault)?,
        };

        let mut found = Vec::new();
        for entry in entries {
            let name = entry.map_err(fault)?.file_name();
            self.progress.add_response();
            found.extend(name.to_str().filter(|name| is_wanted(name)).map(|name| format!("{folder}/{name}")));
            if found.len() > LOG_OBJECTS_MAX {
                return Err(fault(io::Error::other(format!("there are more than {LOG_OBJECTS_MAX} files"))));
            }
        }
        found.sort();
        Ok(found)
    }

    /// Returns the lock, waiting for it if the directory is shared.
    fn lock(&self) -> Result<Arc<files::DirLock>> {
        self.check_present()?;
        if let Some(lock) = &self.lock {
            return Ok(lock.clone());
        }
        // Do not wait in a simulation: its time stands still while a thread sleeps, so the deadline would never pass.
        let deadline = Instant::now() + if environment::is_simulated() { Duration::ZERO } else { LOCK_TIMEOUT };
        loop {
            match prepare(&self.path) {
                Err(Error::Locked { .. }) if Instant::now() < deadline => std::thread::sleep(LOCK_RETRY),
                locked => return locked.map(Arc::new),
            }
        }
    }
}

/// Lets a simulation delay or fail the access to a path.
fn reach(path: &Path) -> Result<()> {
    environment::reach_store().map_err(|err| Error::io("reach", path, err))
}

/// Creates a directory if it is missing, locks it, and removes unfinished backups.
fn prepare(path: &Path) -> Result<files::DirLock> {
    let owner = Owner::of(path);
    let lock = files::lock_dir(path)?;
    owner.give_created();
    owner.give(&path.join("LOCK"));

    remove_unfinished(path)?;
    // Create `last-try` now, so that it can be overwritten even when the disk is full.
    if !path.join(LAST_TRY).exists()
        && let Err(error) = files::write_whole(path, LAST_TRY, &[b' '; LAST_TRY_BYTES])
    {
        tracing::warn!(%error, "failed to create the backup status file");
    }
    owner.give(&path.join(LAST_TRY));
    Ok(lock)
}

fn remove_unfinished(path: &Path) -> Result<()> {
    let fault = |err| Error::io("list", path, err);
    for entry in files::read_dir(path).map_err(fault)? {
        let entry = entry.map_err(fault)?;
        if entry.file_name().to_str().is_some_and(is_unfinished) {
            remove(&entry.path())?;
        }
    }
    Ok(())
}

/// Whether `name` is that of an unfinished backup, from this or an earlier release. The match is strict, because the directory may hold
/// other programs' files too.
fn is_unfinished(name: &str) -> bool {
    let is_suffix = |digits: &str| digits.len() == 16 && digits.bytes().all(|digit| digit.is_ascii_hexdigit());
    name.strip_prefix(UNFINISHED).is_some_and(|rest| rest.is_empty() || rest.strip_prefix('-').is_some_and(is_suffix))
}

/// Creates a file in `dir` that has no final name yet.
fn create_unfinished(dir: &Path) -> Result<(File, PathBuf)> {
    let path = dir.join(format!("{UNFINISHED}-{:016x}", environment::random()));
    let file = OpenOptions::new().create_new(true).read(true).write(true).mode(0o600).open(&path);
    let file = file.map_err(|err| Error::io("create", &path, err))?;
    Owner::of(dir).give(&path);
    Ok((file, path))
}

/// Removes a file, if it exists.
fn remove(path: &Path) -> Result<()> {
    files::if_existing(fs::remove_file(path)).map_err(|err| Error::io("remove", path, err))
}

impl BackupStore for BackupDirectory {
    fn expect_present(&self) {
        self.has_existed.store(true, Ordering::Relaxed);
    }

    fn responses(&self) -> u64 {
        self.progress.responses()
    }

    fn keys(&self) -> &Keys {
        &self.keys
    }

    fn path(&self, name: &str) -> PathBuf {
        self.path.join(name)
    }

    fn list(&self) -> Result<Vec<BackupInfo>> {
        self.check_present()?;
        let fault = |err| Error::io("list", &self.path, err);
        let entries = match files::read_dir(&self.path) {
            Err(err) if err.kind() == io::ErrorKind::NotFound && !self.must_exist => return Ok(Vec::new()),
            entries => entries.map_err(fault)?,
        };
        let mut backups = Vec::new();
        for entry in entries {
            let entry = entry.map_err(fault)?;
            let name = entry.file_name();
            let Some(name) = name.to_str().filter(|name| parse_name(name).is_some()) else { continue };
            let bytes = match entry.metadata() {
                Ok(metadata) => metadata.len(),
                // The file was removed concurrently.
                Err(err) if err.kind() == io::ErrorKind::NotFound => continue,
                Err(err) => return Err(fault(err)),
            };
            backups.extend(BackupInfo::of_name(name, entry.path(), bytes));
        }
        self.heads.complete(backups, self.concurrency(), |backup| {
            let head = self.open(&backup.name).and_then(|file| format::head(file, &backup.path));
            // A backup whose header is unreadable is still listed, without its cluster and timeline. `if_usable` fails the listing only for
            // a shortage of descriptors or threads.
            if_usable(head.inspect_err(|error| tracing::debug!(%error, name = %backup.name, "cannot read the header of a backup")))
        })
    }

    fn create(&self, begun: SystemTime, kind: BackupKind) -> Result<Box<dyn BackupWriter>> {
        let _lock = self.lock()?;
        remove_unfinished(&self.path)?;
        let (file, path) = create_unfinished(&self.path)?;
        let writer = FileWriter { dir: self.path.clone(), begun, kind, keys: self.keys.clone(), path, file, is_finished: false, _lock };
        encrypting(Box::new(writer), &self.keys)
    }

    fn open_raw(&self, name: &str) -> Result<BackupSource> {
        self.progress.add_response();
        reach(&self.path)?;
        open_file(&self.path.join(name))
    }

    fn exists(&self, name: &str) -> Result<bool> {
        match self.check_present() {
            Err(error) if is_missing(&error) => return Ok(false),
            checked => checked?,
        }
        self.path(name).try_exists().map_err(|err| Error::io("check for", self.path(name), err))
    }

    fn list_log(&self) -> Result<Vec<String>> {
        self.entries(LOG_FOLDER, &|_| true)
    }

    fn list_folder(&self, folder: &str, names: Range<&str>) -> Result<Vec<(String, u64)>> {
        let mut found = Vec::new();
        for name in self.entries(folder, &|name| names.start <= name && name < names.end)? {
            self.progress.add_response();
            match fs::metadata(self.path(&name)) {
                Ok(metadata) if metadata.is_dir() => {}
                Ok(metadata) => found.push((name, metadata.len())),
                // The file was removed concurrently.
                Err(err) if err.kind() == io::ErrorKind::NotFound => {}
                Err(err) => return Err(Error::io("list", self.path(folder), err)),
            }
        }
        Ok(found)
    }

    fn create_folder(&self, name: &str) -> Result<()> {
        self.check_present()?;
        let path = self.path.join(name);
        let owner = Owner::of(&path);
        files::make_dir(&path)?;
        owner.give_created();
        remove_unfinished(&path)
    }

    fn put(&self, name: &str, bytes: Bytes) -> Result<()> {
        reach(&self.path)?;
        // A missing folder is not created again: the backup that the shipped log continues has probably vanished with the folder.
        let path = self.path.join(name);
        let folder = path.parent().unwrap_or(&self.path);
        let (mut file, unfinished) = create_unfinished(folder)?;

        let written = file.write_all(&bytes).and_then(|()| file.sync_all()).and_then(|()| fs::rename(&unfinished, &path));
        written.inspect_err(|_| drop(fs::remove_file(&unfinished))).map_err(|err| Error::io("write", &path, err))?;
        files::sync_dir(folder)
    }

    fn remove(&self, name: &str) -> Result<()> {
        // Segments of the shipped log are removed by the thousand, so skip the lock and the sync. A file that reappears after a power cut
        // is removed again.
        if name.starts_with(LOG_FOLDER) {
            reach(&self.path)?;
            return remove(&self.path.join(name));
        }
        let _lock = self.lock()?;
        remove(&self.path.join(name))?;
        files::sync_dir(&self.path)
    }

    fn write_last_try(&self, last: &LastTry) -> Result<()> {
        let _lock = match self.lock() {
            // The backup has failed too, and that failure has already been logged. Do not report the unavailable directory a second time.
            Err(_) if last.outcome.is_err() => return Ok(()),
            lock => lock?,
        };
        let path = self.path.join(LAST_TRY);
        let text = last.to_text();
        match files::write_whole(&self.path, LAST_TRY, text.as_bytes()) {
            // There is no room for a new copy. Remove the partial one, and overwrite the existing file in place; its size is fixed.
            Err(err) if err.is_disk_full() => {
                remove(&path.with_extension("new"))?;
                let overwrite = || -> io::Result<()> {
                    let mut file = OpenOptions::new().write(true).open(&path)?;
                    file.write_all(text.as_bytes())?;
                    file.sync_all()
                };
                overwrite().map_err(|err| Error::io("write", &path, err))
            }
            outcome => outcome.inspect(|()| Owner::of(&self.path).give(&path)),
        }
    }
}

/// A file being written.
struct FileWriter {
    dir: PathBuf,
    begun: SystemTime,
    kind: BackupKind,
    keys: Keys,
    path: PathBuf,
    file: File,
    is_finished: bool,
    _lock: Arc<files::DirLock>,
}

impl BackupWriter for FileWriter {
    fn write(&mut self, bytes: &[u8]) -> Result<()> {
        self.file.write_all(bytes).map_err(|err| Error::io("write", &self.path, err))
    }

    fn finish(mut self: Box<Self>, min_revision: i64, stop: &CancellationToken) -> Result<BackupInfo> {
        reach(&self.path)?;
        self.file.sync_all().map_err(|err| Error::io("sync", &self.path, err))?;
        // Read back from the disk rather than the page cache, where the system supports it.
        crate::system::evict(&self.file, 0, 0);
        let stored = self.keys.decrypt(open_file(&self.path)?, &self.path)?;
        let (head, Summary { header, .. }) = format::verify(stored, &self.path).map_err(as_damage)?;
        let size = self.file.metadata().map_err(|err| Error::io("read", &self.path, err))?.len();
        check_revision(header.revision, min_revision)?;

        let name = free_name(self.begun, header.revision, &self.kind.suffix(&self.keys), |name| Ok(self.dir.join(name).exists()))?;
        let path = self.dir.join(&name);
        if stop.is_cancelled() {
            return Err(Error::Stopped);
        }
        fs::rename(&self.path, &path).map_err(|err| Error::io("rename", &self.path, err))?;
        // If the sync below fails, `drop` has to remove the file by its new name.
        self.path.clone_from(&path);
        files::sync_dir(&self.dir)?;
        self.is_finished = true;
        let info = BackupInfo::of_name(&name, path, size).map(|info| info.with_head(head));
        info.ok_or_else(|| Error::Failed(format!("{name} is not the name of a backup")))
    }
}

impl Drop for FileWriter {
    fn drop(&mut self) {
        if self.is_finished {
            return;
        }
        if let Err(error) = remove(&self.path) {
            tracing::warn!(%error, "cannot remove an unfinished backup; the next backup will retry");
        }
        // The file may already have been renamed. The backup has failed either way.
        let _ = files::sync_dir(&self.dir);
    }
}

#[cfg(test)]
mod tests {
    use super::super::store::{SUFFIX, name};
    use super::*;
    use crate::state::snapshot::{self, Header, Item};

    fn bytes(revision: i64) -> Vec<u8> {
        let header = Header { cluster_id: 7, revision, ..Header::default() };
        let item = Item::Record { main: revision, sub: 0, tombstone: false, bytes: vec![b'v'; 3000].into() };
        let mut out = Vec::new();
        snapshot::write(&header, [Ok(item)], &mut out, Path::new("memory")).unwrap();
        out
    }

    fn make(store: &BackupDirectory, bytes: &[u8]) -> Result<BackupInfo> {
        let mut writer = store.create(SystemTime::now(), BackupKind::Regular)?;
        writer.write(bytes)?;
        writer.finish(0, &CancellationToken::new())
    }

    fn files(dir: &Path) -> Vec<String> {
        let mut files: Vec<_> = fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect();
        files.sort();
        files
    }

    #[test]
    fn only_complete_backups_have_a_name() {
        let dir = tempfile::tempdir().unwrap();
        let store = BackupDirectory::locked(dir.path()).unwrap();
        assert!(matches!(BackupDirectory::locked(dir.path()), Err(Error::Locked { .. })));
        let good = bytes(900);
        let first = make(&store, &good).unwrap();
        let second = make(&store, &bytes(901)).unwrap();
        assert_eq!(store.list().unwrap(), [first.clone(), second]);
        assert_eq!((first.revision, first.bytes), (900, good.len() as u64));
        // Truncated, corrupted, cancelled and abandoned backups leave no files.
        let mut changed = good.clone();
        changed[2000] ^= 1;
        for bad in [&good[..good.len() - 1], &changed, b""] {
            assert!(matches!(make(&store, bad), Err(Error::Corrupt { .. } | Error::Format { .. })));
        }
        let stop = CancellationToken::new();
        stop.cancel();
        let mut late = store.create(SystemTime::now(), BackupKind::Regular).unwrap();
        late.write(&good).unwrap();
        assert!(matches!(late.finish(900, &stop), Err(Error::Stopped)));
        let mut behind = store.create(SystemTime::now(), BackupKind::Regular).unwrap();
        behind.write(&good).unwrap();
        assert!(matches!(behind.finish(901, &CancellationToken::new()), Err(Error::Failed(_))));
        let cancelled = store.create(SystemTime::now(), BackupKind::Regular).unwrap();
        let next = store.create(SystemTime::now(), BackupKind::Regular).unwrap();
        drop(cancelled);
        assert_eq!(files(dir.path()).len(), 5, "a cancelled backup does not remove the next one");
        drop(next);
        assert_eq!(files(dir.path()).len(), 4);
        fs::write(dir.path().join(UNFINISHED), &good).unwrap();
        let active = store.create(SystemTime::now(), BackupKind::Regular).unwrap();
        drop(store);
        assert!(matches!(BackupDirectory::locked(dir.path()), Err(Error::Locked { .. })), "the writer still holds the lock");
        drop(active);
        BackupDirectory::locked(dir.path()).unwrap();
        assert_eq!(files(dir.path()).len(), 4);
    }

    #[test]
    fn foreign_files_are_not_taken_for_unfinished_backups() {
        let dir = tempfile::tempdir().unwrap();
        for name in ["unfinished", "unfinished-6a1f00c2d3b4e597", "unfinished-thesis.tex", "unfinished.tar"] {
            fs::write(dir.path().join(name), "").unwrap();
        }
        BackupDirectory::locked(dir.path()).unwrap();
        assert_eq!(files(dir.path()), ["LOCK", "last-try", "unfinished-thesis.tex", "unfinished.tar"]);
    }

    #[test]
    fn shared_directory_is_locked_per_backup() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("shared");
        let one = BackupDirectory::shared(&path);
        let two = BackupDirectory::shared(&path);
        assert_eq!((one.list().unwrap(), one.read_last_try()), (Vec::new(), None));
        let back_up = |store: &BackupDirectory, revision: i64| {
            let mut writer = store.create(SystemTime::now(), BackupKind::Regular).unwrap();
            writer.write(&bytes(revision)).unwrap();
            writer.finish(0, &CancellationToken::new()).unwrap()
        };
        let first = back_up(&one, 900);
        let in_progress = one.create(SystemTime::now(), BackupKind::Regular).unwrap();
        assert!(matches!(BackupDirectory::locked(&path), Err(Error::Locked { .. })));
        let second = std::thread::scope(|scope| {
            let waiter = scope.spawn(|| back_up(&two, 901));
            drop(in_progress);
            waiter.join().unwrap()
        });
        assert_eq!(two.list().unwrap(), [first.clone(), second.clone()]);
        let last = LastTry { at: SystemTime::UNIX_EPOCH, outcome: Ok(second.name.clone()) };
        two.write_last_try(&last).unwrap();
        assert_eq!(one.read_last_try(), Some(last));
        one.remove(&first.name).unwrap();
        assert_eq!(one.list().unwrap(), [second]);
        let file = dir.path().join("a file");
        fs::write(&file, "").unwrap();
        let away = BackupDirectory::shared(&file.join("below"));
        assert!(matches!(away.create(SystemTime::now(), BackupKind::Regular).map(drop), Err(Error::Io { .. })));
        away.write_last_try(&LastTry { at: SystemTime::UNIX_EPOCH, outcome: Err("away".into()) }).unwrap();
        assert!(away.write_last_try(&LastTry { at: SystemTime::UNIX_EPOCH, outcome: Ok("a name".into()) }).is_err());
    }

    #[test]
    fn backups_in_same_millisecond_get_distinct_names() {
        let dir = tempfile::tempdir().unwrap();
        let store = BackupDirectory::locked(dir.path()).unwrap();
        let begun = SystemTime::now();
        for count in 1..=3 {
            let mut writer = store.create(begun, BackupKind::Regular).unwrap();
            writer.write(&bytes(5)).unwrap();
            writer.finish(0, &CancellationToken::new()).unwrap();
            assert_eq!(store.list().unwrap().len(), count);
        }
    }

    #[test]
    fn last_try_round_trips() {
        let dir = tempfile::tempdir().unwrap();
        let store = BackupDirectory::locked(dir.path()).unwrap();
        assert_eq!(store.read_last_try(), None);
        let at = SystemTime::UNIX_EPOCH + Duration::from_secs(1_795_408_812);
        for outcome in [Ok("a name".to_owned()), Err("it said \"no\"\n".to_owned())] {
            let last = LastTry { at, outcome };
            store.write_last_try(&last).unwrap();
            assert_eq!(store.read_last_try(), Some(last));
        }
        let last = LastTry { at, outcome: Err("\u{fc}\u{1}".repeat(1000)) };
        store.write_last_try(&last).unwrap();
        assert!(matches!(store.read_last_try().unwrap().outcome, Err(text) if text.starts_with("\u{fc}\u{1}\u{fc}") && text.len() > 596));
        assert_eq!(fs::metadata(dir.path().join(LAST_TRY)).unwrap().len(), LAST_TRY_BYTES as u64);
        for text in ["", "{}", "[]", "{\"at\":-1,\"made\":\"x\"}", "{\"at\":18446744073709551615,\"made\":\"x\"}"] {
            fs::write(dir.path().join(LAST_TRY), text).unwrap();
            assert_eq!(store.read_last_try(), None, "{text}");
        }
    }

    #[test]
    fn backups_are_distinguished_by_cluster() {
        let dir = tempfile::tempdir().unwrap();
        let store = BackupDirectory::locked(dir.path()).unwrap();
        let of = |cluster_id: u64| {
            let mut out = Vec::new();
            snapshot::write(&Header { cluster_id, revision: 1, ..Header::default() }, [], &mut out, Path::new("memory")).unwrap();
            make(&store, &out).unwrap()
        };
        let first = of(7);
        let other = of(8);
        let newest = of(7);
        fs::write(dir.path().join(name(SystemTime::now(), 3, SUFFIX)), "damaged").unwrap();
        let of_cluster = |id| store.list().unwrap().into_iter().filter(|backup| backup.cluster_id == Some(id)).collect::<Vec<_>>();
        assert_eq!(of_cluster(7), [first, newest]);
        assert_eq!(of_cluster(8), [other]);
    }
}
