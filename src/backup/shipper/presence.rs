//! Detects within one heartbeat period that the backup store has lost the *chain*: the base backup, and the log segments that follow it.
//! That happens when a network share is unmounted, emptied or rolled back. Uploads do not reveal the loss, because a segment can be written
//! even if those before it are gone.
//!
//! Only the ends of the chain are checked, so that an idle cluster stays cheap. [Maintenance](super::maintenance) finds a lost segment in
//! between.
//!
//! This module also records the backup directory in the member's [`STORE_FILE`], and reports the saved revision to health and metrics.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use tokio::time::sleep;

use super::Shipper;
use crate::backup::heartbeat;
use crate::config::BackupLocation;
use crate::config::paths::absolute;
use crate::error::{Error, Result};
use crate::member::Member;
use crate::runtime::environment;
use crate::storage::files::write_whole;
use crate::telemetry::metrics::backups::StoreProblem;
use crate::util::shortage::if_usable;

/// A file in the member's directory. It records the path of the backup directory, once the member has seen the shipped log there. If a
/// recorded directory is missing after a restart, its share is probably not mounted. The member must then not create the directory on the
/// local disk.
const STORE_FILE: &str = "backup-store";

/// The names of the objects that are checked to tell whether the chain still exists.
#[derive(Clone, PartialEq)]
pub(super) struct ChainEnds {
    pub base: String,
    /// The newest segment; `None` while the chain has only its base.
    pub last: Option<String>,
    /// The segment that was the last at the previous check. `last` alone is not enough, because it may have been uploaded after the loss.
    checked: Option<String>,
}

/// Whether the member's [`STORE_FILE`] names the backup directory `store`.
///
/// # Errors
/// A [shortage](Error::is_shortage) of file descriptors or threads.
pub(super) fn has_used(member: &Member, store: &Path) -> Result<bool> {
    let Some(file) = member.dir().map(|dir| dir.join(STORE_FILE)) else { return Ok(false) };
    // An unreadable file counts as missing, unless the cause is a shortage.
    let recorded = if_usable(std::fs::read(&file).map_err(|err| Error::io("read", file, err)))?;
    // The stored path may be relative.
    Ok(recorded.is_some_and(|path| absolute(Path::new(OsStr::from_bytes(&path))) == absolute(store)))
}

impl Shipper {
    /// Writes the [`STORE_FILE`], unless it is up to date or the store is an object store. A failure does not stop the backups, which
    /// matter most when the member's own disk is full.
    pub async fn record_store(&self) {
        let member = self.member.clone();
        let store = self.maker.config.dir.clone();
        let record = move || match member.dir() {
            Some(dir) if !BackupLocation::is_object_store(&store) && !has_used(&member, &store)? => {
                write_whole(dir, STORE_FILE, store.as_os_str().as_encoded_bytes())
            }
            _ => Ok(()),
        };
        if let Err(error) = self.maker.run_tracked(record).await {
            tracing::warn!(%error, "failed to record the path of the backup store");
        }
    }

    /// Checks the chain once per heartbeat period.
    pub(super) async fn watch_chain(&self) {
        loop {
            sleep(heartbeat::period(self.interval)).await;
            // Ignore errors here, because the heartbeat loop reports a failing store.
            let _ = self.check_chain().await;
        }
    }

    /// Checks that the store still has the objects of [`ChainEnds`]. If one is missing, records the loss and returns false. Returns true
    /// otherwise, even if there is no chain to check, or the chain was lost or replaced during the check.
    pub(super) async fn check_chain(&self) -> Result<bool> {
        let Some(ChainEnds { base, last, checked }) = self.state().chain.clone() else { return Ok(true) };
        let mut names: Vec<String> = [Some(base.clone()), checked, last.clone()].into_iter().flatten().collect();
        names.dedup();

        // Only a "not found" answer proves a loss; a store that fails or denies access may still have the chain. `find` returns the first
        // missing name or the first error, and `None` if all objects exist.
        let store = self.maker.store.clone();
        let find = move || names.into_iter().find_map(|name| store.exists(&name).map(|exists| (!exists).then_some(name)).transpose());
        let missing = environment::blocking(find).await.map_err(Error::of_task)?.transpose()?;

        // Store `last` as `checked`, for the next check. `is_current` is false if the chain was lost or replaced during this check: nothing
        // is stored then, and the result no longer applies.
        let is_current = self.state().chain.as_mut().filter(|ends| ends.base == base).map(|ends| ends.checked = last).is_some();
        match missing {
            Some(name) if is_current => {
                self.lose_chain(&self.maker.store.path(&name).display().to_string());
                Ok(false)
            }
            _ => Ok(true),
        }
    }

    /// Records that the store has a whole chain from `base` to the segment `last`.
    pub(super) fn set_chain(&self, base: String, last: Option<String>) {
        self.state().chain = Some(ChainEnds { base, last, checked: None });
        self.member.counters().backups.set_problem(StoreProblem::ChainLost, None);
    }

    /// Records that the object at the path `missing` is gone or damaged. The shipper then reads the store again. No write is reported as
    /// saved until the shipper has found the chain or has begun another.
    pub(super) fn lose_chain(&self, missing: &str) {
        environment::count("lost chains");
        self.state().chain = None;
        self.start_over();
        self.report_saved();

        let problem = format!(
            "{missing} has vanished or is damaged, so recent writes cannot be restored. If the store's directory is gone, mount it, or \
             create it again; the leader then saves them by itself"
        );
        self.member.counters().backups.set_problem(StoreProblem::ChainLost, Some(problem));
    }

    /// The name of the base that the shipped log continues.
    pub fn base(&self) -> Option<String> {
        self.state().chain.as_ref().map(|ends| ends.base.clone())
    }

    /// Sets whether the chain is *disputed*: at least half of the servers lack its base backup or its encryption key, so after the loss of
    /// this server they might be unable to restore it. No revision is then reported as saved.
    pub fn set_disputed(&self, is_disputed: bool) {
        self.state().is_disputed = is_disputed;
        self.report_saved();
    }

    /// Reports as saved the revision of the *cursor*, the last entry that the store has. Reports 0 if the chain is lost or disputed, or if
    /// there is no cursor because another member ships the log.
    pub(super) fn report_saved(&self) {
        let state = self.state();
        let revision = state.cursor.filter(|_| state.is_restorable()).map_or(0, |cursor| cursor.revision);
        drop(state);
        self.report(|shipping| shipping.saved_revision = revision);
    }
}
