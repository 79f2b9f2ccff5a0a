//! Saves and reports the writes of a server whose directory a mount has covered.
//!
//! A server that has started before its disk was mounted writes to the mount point. After the mount, only a descriptor that was opened
//! earlier leads to those files. So the process saves them as a backup on the new disk, `covered-<time>.backup`. Its health warns until an
//! operator has moved that file away. It does so even if the cluster's id is the same, because the disk may hold an older copy.

use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::sync::Mutex;

use super::server_dir::ServerDir;
use crate::error::{Error, Result};
use crate::runtime::environment;
use crate::storage::files::{self, HeldDir};
use crate::storage::log_dir;
use crate::storage::replace::MEMBER;
use crate::util::sync::lock;
use crate::util::unix_time;

const PREFIX: &str = "covered-";
const SUFFIX: &str = ".backup";

/// The open directories of a running server.
pub(crate) struct HeldServer {
    member: HeldDir,
    log: HeldDir,
}

impl HeldServer {
    /// `member` is the server's directory of that name.
    pub fn open(member: &Path) -> Option<HeldServer> {
        let log = log_dir::last_used(member).ok()?;
        Some(HeldServer { member: HeldDir::open(member.to_owned()), log: HeldDir::open(log) })
    }

    pub fn is_covered(&self) -> bool {
        self.member.is_covered() || self.log.is_covered()
    }

    /// Saves the server's data, if it is covered and has a write. The server must be closed.
    pub async fn save_if_covered(self, data_dir: &Path, wal_dir: Option<&Path>) {
        if !self.is_covered() {
            return;
        }
        // If only the log's disk has arrived, a second mount may yet cover the data directory.
        let dir = wal_dir.filter(|_| !self.member.is_covered()).unwrap_or(data_dir).to_owned();
        match environment::try_blocking(move || self.save(&dir)).await {
            Ok(Some(file)) => tracing::error!(file = %file.display(), "a mount has covered the data directory: saved the covered writes"),
            Ok(None) => {}
            Err(error) => tracing::error!(%error, "failed to save the writes that a mount has covered; they remain below the mount point"),
        }
    }

    fn save(&self, dir: &Path) -> Result<Option<PathBuf>> {
        let (Some(member), Some(log)) = (self.member.open_path(), self.log.open_path()) else { return Ok(None) };
        files::make_dir(dir)?;
        let scratch = tempfile::tempdir_in(dir).map_err(|err| Error::io("create a directory in", dir, err))?;
        symlink(member, scratch.path().join(MEMBER)).map_err(|err| Error::io("create a link in", scratch.path(), err))?;

        let partial = scratch.path().join("partial");
        let found = ServerDir { name: String::new(), path: scratch.path().to_owned(), wal_dir: Some(log) }.save(&partial)?;
        let contents = found.recoverable.ok_or_else(|| Error::Failed(found.damage.join("; ")))?;
        if contents.is_blank() {
            return Ok(None);
        }

        let time = unix_time::since_epoch(environment::now()).as_secs();
        let file = dir.join(format!("{PREFIX}{time}{SUFFIX}"));
        files::rename_within(&partial, &file).map(|()| Some(file))
    }
}

/// The files that [`HeldServer`] has saved.
#[derive(Default)]
pub(crate) struct CoveredWrites(Mutex<Vec<PathBuf>>);

impl CoveredWrites {
    /// Looks for the files again.
    pub fn find(&self, data_dir: &Path, wal_dir: Option<&Path>) {
        let listed = wal_dir.into_iter().chain([data_dir]).flat_map(|dir| files::list_with_prefix(dir, PREFIX).unwrap_or_default());
        let found = listed.filter(|(rest, _)| rest.ends_with(SUFFIX)).map(|(_, file)| file).collect();
        *lock(&self.0) = found;
    }

    /// Names the files that are still there.
    pub fn describe(&self) -> Option<String> {
        let names: Vec<String> = lock(&self.0).iter().filter(|file| file.exists()).map(|file| file.display().to_string()).collect();
        (!names.is_empty()).then(|| format!("the writes from before the disk was mounted are in {}", names.join(", ")))
    }
}
