//! Saves a mirror's copy to a [file](super::file), and loads it at startup.
//!
//! The *copy* is the mirror's in-memory replica of the keys of the *store*, the cluster that is mirrored. Each save ends with a *stamp*,
//! which has three values:
//! - the revision of the copy;
//! - the *confirmation*: the mirror has all writes that were acknowledged before this time;
//! - the *public* revision, up to which a proxy may show the keys to any caller.
//!
//! The file has a *listing* of all keys at one revision, followed by the changes since. Saving lags behind the mirror and never delays it.
//! The changes are read from the replica's own history, so nothing is queued. If that history is gone, the file is rewritten.

use std::path::PathBuf;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use bytes::Bytes;
use prost::encoding::bytes::encode_repeated;
use tokio::task::JoinHandle;
use tokio_util::sync::{CancellationToken, DropGuard};

use super::file::{self, MirrorFile, Stamp};
use super::{LocalCopy, Mirror, MirrorSource, Shared, Switch};
use crate::error::{Error, Result};
use crate::runtime::environment;
use crate::storage::files::{DirLock, lock_dir, when_unlocked};
use crate::util::log_limiter::LogLimiter;
use crate::util::sync::{lock, read};

/// The delay after a successful save, and after a failed one.
const SAVE_PAUSE: Duration = Duration::from_millis(100);
const FAILURE_PAUSE: Duration = Duration::from_secs(5);

/// How often the confirmation time of an unchanged mirror is saved.
const CONFIRMATION_INTERVAL: Duration = Duration::from_secs(60);

/// The file is rewritten when the appended changes exceed both this size and the size of the mirror.
const APPENDED_BYTES_MIN: u64 = 4 << 20;

/// A handle to the task that saves a mirror. Dropping the handle closes the saver in the background.
pub(crate) struct MirrorSaver {
    saver: Arc<Saver>,
    stop: DropGuard,
    task: JoinHandle<()>,
}

struct Saver {
    shared: Arc<Shared>,
    dir: PathBuf,
    /// Identifies the store.
    store: Mutex<String>,
    saved: Mutex<Option<Saved>>,
    _lock: DirLock,
}

/// The content of the file.
struct Saved {
    /// The copy that was saved. Used only to recognize that the mirror has switched to another copy.
    copy: Weak<LocalCopy>,
    stamp: Stamp,
    /// The file, if changes may be appended to it. `None` after loading, because the file may end in a torn frame, and after a failed
    /// append. The next save that has something to write then writes a new file.
    file: Option<MirrorFile>,
}

impl MirrorSaver {
    /// Loads the copy in `dir` into a mirror that has not been started yet, and starts saving. A copy that is damaged, too large, or from
    /// another `store` is discarded.
    ///
    /// # Errors
    /// `Io` or `Locked` for the directory.
    pub async fn open(mirror: &Mirror, dir: PathBuf, store: String) -> Result<MirrorSaver> {
        let shared = mirror.shared.clone();
        tracing::info!(prefixes = ?shared.prefixes, "mirroring the keys with these prefixes");
        for prefix in shared.prefixes.iter().filter(|prefix| prefix.ends_with(b"*") || [&b"true"[..], b"false"].contains(&&prefix[..])) {
            tracing::warn!(?prefix, "a mirror's prefix is taken literally; `all` stands for all keys");
        }

        let dir_lock = when_unlocked(|| lock_dir(&dir)).await?;
        let saver = environment::try_blocking(move || {
            let saver = Saver { shared, _lock: dir_lock, dir, store: Mutex::new(store), saved: Mutex::default() };
            if let Err(err) = saver.load() {
                // A lack of file descriptors or threads says nothing about the file, so keep it.
                if err.is_shortage() {
                    return Err(err);
                }
                tracing::warn!(error = %err, "discarded the mirror on disk; it is fetched again");
                file::remove(&saver.dir).unwrap_or_else(|err| tracing::warn!(error = %err, "failed to remove the discarded mirror"));
            }
            Ok(Arc::new(saver))
        });
        let saver = saver.await?;

        let stop = CancellationToken::new();
        Ok(MirrorSaver { task: tokio::spawn(run(saver.clone(), stop.clone())), saver, stop: stop.drop_guard() })
    }

    /// Sets the store identity that is recorded with copies fetched from now on.
    pub fn set_store(&self, store: String) {
        *lock(&self.saver.store) = store;
    }

    /// Saves for the last time, and unlocks the directory.
    pub async fn close(self) {
        drop(self.stop);
        let _ = self.task.await;
    }
}

async fn run(saver: Arc<Saver>, stop: CancellationToken) {
    let mut updated = saver.shared.updated.subscribe();
    let failures = LogLimiter::default();
    loop {
        let is_last = stop.run_until_cancelled(updated.changed()).await.is_none();
        let saving = saver.clone();
        let saved = environment::try_blocking(move || saving.save(is_last)).await;
        if let Err(err) = &saved {
            if let Some(unreported) = failures.admit() {
                tracing::warn!(error = %err, unreported, "failed to save the mirror: it may be stale or missing after a restart");
            }
            // Try again even if the mirror does not change.
            updated.mark_changed();
        }

        if is_last {
            return;
        }
        stop.run_until_cancelled(tokio::time::sleep(if saved.is_ok() { SAVE_PAUSE } else { FAILURE_PAUSE })).await;
    }
}

impl Saver {
    /// Identifies the store and the prefixes, so that a file that was saved for others is not loaded.
    fn origin(&self) -> Bytes {
        let mut origin = lock(&self.store).clone().into_bytes();
        encode_repeated(1, &self.shared.prefixes, &mut origin);
        origin.into()
    }

    fn load(&self) -> Result<()> {
        let shared = &self.shared;
        // `None` means that there is no file, or that it was saved for another store or other prefixes.
        let Some((replica, stamp)) = file::load(&self.dir, &self.origin(), shared.bytes_max)? else { return file::remove(&self.dir) };
        shared.check_size(replica.bytes())?;

        let copy = LocalCopy::new(replica, stamp.public);
        *lock(&self.saved) = Some(Saved { copy: Arc::downgrade(&copy), stamp, file: None });
        shared.install(MirrorSource::Copy(copy), Switch::Forced);
        shared.confirmed.store(stamp.confirmed, Ordering::Release);
        tracing::info!(revision = stamp.revision, "loaded the mirror from disk");
        Ok(())
    }

    /// Brings the file up to date: appends the changes since the last save if possible, and otherwise writes a new file. `is_last` is set
    /// for the final save, when the saver closes.
    fn save(&self, is_last: bool) -> Result<()> {
        // Read the confirmation before the revision, because a later confirmation may refer to a later revision than the one that is saved.
        let confirmed = self.shared.confirmed.load(Ordering::Acquire);
        let source = read(&self.shared.source).clone();
        let mut saved = lock(&self.saved);
        let copy = match source {
            MirrorSource::Copy(copy) => copy,
            MirrorSource::Loading => return Ok(()),
            // The mirror reads from this process's member, or has outgrown its size limit. It has no copy, so the file would only grow
            // stale.
            MirrorSource::Member(_) | MirrorSource::TooLarge => return saved.take().map_or(Ok(()), |_| file::remove(&self.dir)),
        };
        // Pin the newest revision (0), so that it stays readable. `pin.at()` is its number.
        let pin = copy.replica.store().pin(0).map_err(Error::from)?;
        let stamp = Stamp { revision: pin.at(), confirmed, public: copy.public_revision(&self.shared).min(pin.at()) };

        // Appending needs a file of the same copy, and that copy's history since the last save.
        if let Some(saved) = saved.as_mut().filter(|saved| saved.copy.as_ptr() == Arc::as_ptr(&copy))
            && let Ok(since) = copy.replica.store().pin(saved.stamp.revision)
        {
            let mut changes = Vec::new();
            since.changes_upto(stamp.revision, |change| changes.push(change))?;

            // Each save costs a sync. So if no key has changed, save only a stamp that differs from the saved one, and only if:
            // - the saved confirmation is old, or missing (0);
            // - a proxy that restarts from the file would show too much, because no revision is public any more (0);
            // - it would show too little, because saved changes that were not public may have become so; or
            // - this is the last save.
            let is_old = stamp.confirmed.abs_diff(saved.stamp.confirmed) > CONFIRMATION_INTERVAL.as_micros() as u64;
            let has_new_access = stamp.public != saved.stamp.public && (stamp.public == 0 || saved.stamp.public < saved.stamp.revision);
            let is_needed = !changes.is_empty() || has_new_access || saved.stamp.confirmed == 0;
            if stamp == saved.stamp || !(is_needed || is_old || is_last) {
                return Ok(());
            }

            // The file is taken out, so that it is written anew after a failed append.
            let appended_max = APPENDED_BYTES_MIN.max(copy.replica.bytes() as u64);
            if let Some(mut file) = saved.file.take().filter(|file| file.appended_bytes < appended_max) {
                file.append(changes, stamp)?;
                saved.file = Some(file);
                saved.stamp = stamp;
                return Ok(());
            }
        }

        // After a restart, a proxy has to serve the public revision from this file. If that revision is not the newest, write the listing
        // at the public revision, and append the later changes. If no revision is public, or the copy's history no longer has the public
        // revision, the listing is written at the newest revision.
        let earlier = if (1..stamp.revision).contains(&stamp.public) { copy.replica.store().pin(stamp.public).ok() } else { None };
        let file = match earlier {
            None => MirrorFile::create(&self.dir, self.origin(), &pin, stamp)?,
            Some(earlier) => {
                // The confirmation holds only for the newest revision, so the listing gets none.
                let first = Stamp { revision: stamp.public, confirmed: 0, ..stamp };
                let mut changes = Vec::new();
                earlier.changes_upto(stamp.revision, |change| changes.push(change))?;
                let mut file = MirrorFile::create(&self.dir, self.origin(), &earlier, first)?;
                file.append(changes, stamp)?;
                file
            }
        };
        *saved = Some(Saved { copy: Arc::downgrade(&copy), stamp, file: Some(file) });
        Ok(())
    }
}
