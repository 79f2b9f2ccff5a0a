//! Reads and saves the data of a stopped server, including its [verdicts](crate::recovery::rule) on other clusters. All functions do
//! blocking I/O.

use std::path::{Path, PathBuf};

use crate::backup::{self, InspectOptions, Inspection};
use crate::error::{Error, Result};
use crate::proto::internal::Timeline;
use crate::proto::recovery::{LogSummary, VerdictFile};
use crate::storage::dir::{Identity, identity_in};
use crate::storage::replace::MEMBER;
use crate::storage::wal::Wal;
use crate::storage::{files, log_dir, verdict_file, wal};
use crate::util::shortage::if_usable;

/// The name prefix of the backups that a server makes of its own data, before it joins a cluster that lacks some of that data.
pub(super) const GIVEN_UP: &str = "given-up-";

/// The files of a server. They are either in use, or were *set aside*: moved to a subdirectory when the server was replaced.
#[derive(Clone, Debug)]
pub(crate) struct ServerDir {
    /// The name shown to the operator: the name of an entry in the data directory.
    pub name: String,
    /// The directory that holds `member`.
    pub path: PathBuf,
    /// The log's directory. `None` if `member` contains the log or records its location.
    pub wal_dir: Option<PathBuf>,
}

impl ServerDir {
    pub fn member(&self) -> PathBuf {
        self.path.join(MEMBER)
    }

    /// The ids of the server and of its cluster; `None` if they are missing or damaged. This method, `cluster_id` and `verdicts` fail only
    /// on a temporary shortage of resources, such as file descriptors.
    pub(super) fn identity(&self) -> Result<Option<Identity>> {
        Ok(if_usable(identity_in(&self.member()))?.flatten())
    }

    pub fn cluster_id(&self) -> Result<Option<u64>> {
        Ok(self.identity()?.map(|identity| identity.cluster_id))
    }

    /// The server's *verdict file*, in which it records the outcomes of its meetings with other clusters. `None` if it has no identity.
    pub fn verdicts(&self) -> Result<Option<VerdictFile>> {
        self.cluster_id()?.map(|cluster_id| verdict_file::read(&self.member(), cluster_id)).transpose()
    }

    /// Returns the log up to its last readable entry, and whether the whole log was readable.
    pub(super) fn readable_log(&self) -> Result<(Wal, bool)> {
        let wal_dir = self.wal_dir.clone().map_or_else(|| log_dir::last_used(&self.member()), Ok)?;
        let (log, damage) = wal::readable_part(&wal_dir);
        if let Some(error) = damage.as_ref().filter(|error| error.is_shortage()) {
            return Err(error.clone());
        }

        // A missing log may be on a disk that is not mounted yet. So it counts as whole only if the state is missing too, which means that
        // the server has never run.
        let is_whole = if log_dir::has_log(&wal_dir)? { damage.is_none() } else { !self.member().join("state").exists() };
        Ok((log, is_whole))
    }

    /// The summary of the readable log, which takes its [timeline](crate::raft::timeline) from the verdict `file`, or else from the state.
    /// `None` if the log is empty or unusable. Calls for one directory must not overlap, because they may write its verdict file.
    pub(super) fn stored_summary(&self, file: &VerdictFile) -> Result<Option<LogSummary>> {
        let mut timeline = file.timeline.clone();
        // A directory may have its timeline only in the state, which is costly to open. Cache it in the verdict file for the next call; a
        // failed write is harmless.
        if timeline.is_none()
            && let Some(found) = self.timeline_in_state()?
        {
            timeline = Some(found);
            let _ = verdict_file::write(&self.member(), &VerdictFile { timeline: timeline.clone(), ..file.clone() });
        }

        let Some((log, _)) = if_usable(self.readable_log())? else { return Ok(None) };
        let log_summary = LogSummary::of_log(file.cluster_id, &timeline.unwrap_or_default(), &log, 0, None);
        // The stored `has_recent_write` says that the cluster was still taking writes when this server reached its verdict. Report it only
        // if the server has left writes behind (`lost_writes`). It then decides whether a restore over the old cluster's directories has
        // acknowledged their loss: if the cluster was still serving, the operator cannot have known of them. See
        // `rule::is_suffix_unacknowledged`.
        let has_recent_write = file.has_recent_write && !file.lost_writes.is_empty();
        Ok(log_summary.end.is_some().then_some(LogSummary { has_recent_write, ..log_summary }))
    }

    pub(super) fn timeline_in_state(&self) -> Result<Option<Timeline>> {
        Ok(if_usable(backup::cluster_in(&self.path))?.map(|(timeline, _)| timeline))
    }

    /// Saves the state and the whole log as a backup.
    pub(super) fn save(&self, file: &Path) -> Result<Inspection> {
        backup::inspect(&InspectOptions { wal_dir: self.wal_dir.clone(), save: Some(file.to_owned()), ..InspectOptions::new(&self.path) })
    }

    /// The last revision of this server's set-aside data. The log does not record it, so it is read from the backup that
    /// [`save_given_up`](Self::save_given_up) made. `None` if there is no usable backup.
    pub(super) fn given_up_revision(&self, log_summary: &LogSummary) -> Result<Option<i64>> {
        // The backup is in the data directory. That is `path` itself, or one or two levels above it, as for `old-<time>/server`.
        for file in self.path.ancestors().take(3).map(|dir| given_up_file(log_summary, dir)) {
            let opened = std::fs::File::open(&file).map_err(|err| Error::io("open", &file, err));
            if let Some((_, revision)) = if_usable(opened.and_then(|opened| backup::header(opened, &file)))? {
                return Ok(Some(revision));
            }
        }
        Ok(None)
    }

    /// Saves the data that this server gives up as a backup in `data_dir`. Returns the file and its revision. A failure is only logged,
    /// because the server's files are kept too.
    pub(super) fn save_given_up(&self, log_summary: &LogSummary, data_dir: &Path) -> Option<(PathBuf, i64)> {
        let file = given_up_file(log_summary, data_dir);
        let save = || {
            // The name identifies the content, so a `.partial` file can only be left from an interrupted attempt, and may be removed.
            let partial = file.with_extension("partial");
            files::if_existing(std::fs::remove_file(&partial)).map_err(|err| Error::io("remove", &partial, err))?;
            let found = self.save(&partial)?;
            let contents = found.recoverable.ok_or_else(|| Error::Failed(found.damage.join("; ")))?;
            files::rename_within(&partial, &file).map(|()| contents.revision)
        };

        match save() {
            Ok(revision) => {
                tracing::warn!(path = %file.display(), revision, "saved the data that this server gives up; `quorate restore` accepts the file");
                Some((file, revision))
            }
            Err(error) => {
                tracing::error!(%error, "failed to save the data that this server gives up as a backup; `quorate inspect --save` can do so later");
                None
            }
        }
    }
}

fn given_up_file(log_summary: &LogSummary, data_dir: &Path) -> PathBuf {
    let end = log_summary.end.unwrap_or_default();
    data_dir.join(format!("{GIVEN_UP}{:x}-{:x}-t{}-i{}.backup", log_summary.cluster_id, log_summary.timeline, end.term, end.index))
}
