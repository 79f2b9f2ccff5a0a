//! A state machine that applies log entries without a running member: etcd's entries during an import, or a member's own entries during an
//! inspection, an export or a restore.

use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use prost::Message;
use tempfile::TempDir;

use crate::config::Config;
use crate::error::{Error, Result};
use crate::proto::internal;
use crate::raft::RaftEntry;
use crate::raft::log::decode;
use crate::raft::machine::{Clock, StateMachine};
use crate::raft::seed::{BATCH_BYTES, UNCACHED};
use crate::server::load_state_machine;
use crate::storage::sled::Sled;
use crate::storage::wal::Wal;
use crate::storage::{Backend, files};
use crate::util::progress::Progress;

/// Bytes of log entries that are read at a time.
const READ_BYTES: usize = 1 << 20;

/// The name prefix of temporary directories.
pub(super) const SCRATCH_PREFIX: &str = "quorate-scratch-";

/// How much of a log is applied.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Replay {
    /// Every entry, committed or not, as with `--force-new-cluster`.
    All,
    /// Up to the last entry that is known to be committed. In a single-member cluster, the whole log counts as committed.
    Committed,
}

/// A state machine opened outside a running member. Dropping it closes its files.
pub(super) struct OfflineState {
    pub machine: Arc<StateMachine>,
    /// The state's directory in errors. For a copy, this is the original.
    path: PathBuf,
}

impl OfflineState {
    /// Opens and verifies a state as startup does, or creates an empty one.
    ///
    /// # Errors
    /// `Corrupt` if the state is damaged, `Format` if its format is not supported, and `Io` if it cannot be accessed.
    pub fn open(path: &Path) -> Result<OfflineState> {
        let backend: Arc<dyn Backend> = Arc::new(Sled::open(path)?);
        let clock: Clock = Arc::new(|| Duration::ZERO);
        let machine = load_state_machine(&Config::default(), backend.clone(), &UNCACHED, &clock, &Arc::default())?;
        // The backend copies possibly damaged files before it opens them. Loading has verified the state, so that copy can be deleted.
        backend.accept()?;
        Ok(OfflineState { machine, path: path.to_owned() })
    }

    /// Copies `state` to `copy` and opens that, because sled writes to the files that it opens. Errors name the original files.
    ///
    /// # Errors
    /// As [`open`](Self::open).
    pub fn open_copy(state: &Path, copy: &Path) -> Result<OfflineState> {
        if !state.is_dir() {
            return Err(missing(state.to_owned()));
        }
        files::copy_dir(state, copy)?;
        let mut opened = OfflineState::open(copy).map_err(|error| match error {
            Error::Corrupt { path, offset, what } => {
                Error::Corrupt { path: path.strip_prefix(copy).map_or_else(|_| path.clone(), |rest| state.join(rest)), offset, what }
            }
            error => error,
        })?;
        opened.path = state.to_owned();
        Ok(opened)
    }

    /// Applies the entries of `log` that follow the state's last applied entry. Returns the index of the first entry that was left out, if
    /// any. `path` names the log in errors.
    ///
    /// # Errors
    /// `Corrupt` if the log does not continue from the state. The state is then left unchanged.
    pub fn replay(&self, log: &Wal, path: &Path, extent: Replay) -> Result<Option<u64>> {
        self.replay_while(log, path, extent, |_| true)
    }

    /// As [`replay`](Self::replay), but stops at the first entry for which `is_wanted` returns false.
    pub fn replay_while(&self, log: &Wal, path: &Path, extent: Replay, is_wanted: impl Fn(&RaftEntry) -> bool) -> Result<Option<u64>> {
        let ends = log.log_state();
        let applied = self.machine.applied_log_id();
        let next = applied.map_or(0, |id| id.index + 1);

        // The log is behind the state if it ends before the last applied entry, or has an entry of another term at that index. `leader_id`
        // is the term.
        let is_other_entry = applied.is_some_and(|id| log.log_id(id.index).is_some_and(|own| own.term != *id.leader_id));
        let is_behind = ends.next() < next || is_other_entry;
        if is_behind && applied == self.machine.installed() {
            // `installed` is the last entry of the last snapshot that the member installed. So the member stopped right after installing
            // this state, before it could purge its old log, and there is nothing to replay.
            return Ok(None);
        }
        // A member purges only entries that its state has stored. If the state lacks a purged entry, the error therefore blames the state.
        if let Some(purged) = ends.purged.filter(|purged| purged.index >= next) {
            let what = format!("the state lacks the entries {next} to {}, which were purged from the log", purged.index);
            return Err(Error::Corrupt { path: self.path.clone(), offset: None, what });
        }
        if is_behind || ends.first > next {
            let what = format!("replay must start at entry {next}, but the log covers the range {}..{}", ends.first, ends.next());
            return Err(Error::Corrupt { path: path.to_owned(), offset: None, what });
        }

        let committed = ends.committed.and_then(|bytes| internal::LogId::decode(bytes).ok()).map_or(0, |id| id.index);
        for entry in entries_from(log, next) {
            let entry = entry?;
            // `Replay::Committed` stops after `committed`, unless the cluster has a single member at this entry.
            let has_peers = || self.machine.applied().membership.membership().nodes().count() > 1;
            if !is_wanted(&entry) || (extent == Replay::Committed && entry.log_id.index > committed && has_peers()) {
                return Ok(Some(entry.log_id.index));
            }
            let wants_outcomes = false;
            self.machine.apply_entry(&entry, wants_outcomes)?;
            self.write_if_due()?;
        }
        Ok(None)
    }

    /// Carries out the compactions that the applied entries have requested. Each step counts in `progress` like a response of the backup
    /// store, so that a long compaction is not taken for a hung store.
    ///
    /// # Errors
    /// `Corrupt` or `Io` if a record cannot be read or written.
    pub fn compact(&self, progress: Option<&Progress>) -> Result<()> {
        while self.machine.store().compact_step()?.is_some() {
            progress.into_iter().for_each(Progress::add_response);
            self.write_if_due()?;
        }
        Ok(())
    }

    /// Writes the *tail*, the applied changes that are only in memory so far, to storage once it fills a batch.
    ///
    /// # Errors
    /// `Io` if the write fails.
    pub fn write_if_due(&self) -> Result<()> {
        let store = self.machine.store();
        if store.history().stats().tail_bytes > BATCH_BYTES as u64 { store.history().write_out().map(drop) } else { Ok(()) }
    }
}

impl Drop for OfflineState {
    fn drop(&mut self) {
        self.machine.close();
    }
}

/// The entries of a log from an index on. The iteration ends after an error in reading them.
pub(super) fn entries_from(log: &Wal, first: u64) -> impl Iterator<Item = Result<RaftEntry>> {
    let mut next = Some(first);
    let batches = std::iter::from_fn(move || {
        Some(match log.entries(next.take()?..u64::MAX, READ_BYTES) {
            Ok(entries) => {
                next = entries.last().map(|last| last.id.index + 1);
                entries.iter().map(decode).collect()
            }
            Err(err) => vec![Err(err)],
        })
    });
    batches.flatten()
}

/// Creates a private temporary directory in `parent`.
pub(super) fn scratch_dir(parent: &Path) -> Result<TempDir> {
    let created = tempfile::Builder::new().prefix(SCRATCH_PREFIX).permissions(Permissions::from_mode(0o700)).tempdir_in(parent);
    created.map_err(|err| Error::io("create a directory in", parent, err))
}

pub(super) fn missing(path: PathBuf) -> Error {
    Error::Corrupt { path, offset: None, what: "it is missing".into() }
}
