//! Gives the files that root creates in a service's directory to that directory's owner, so that the service can open them.

use std::convert::Infallible;
use std::future::pending;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use crate::runtime::environment;
use crate::storage::files;
use crate::telemetry::status::unix_ms;

/// How often a server that runs as root hands its new files to the directory's owner. Doing so only at shutdown would fail if the server is
/// killed.
const KEEP_INTERVAL: Duration = Duration::from_secs(1);

/// The owner of a directory that is about to be written. Its methods change nothing unless this process runs as root and the owner is
/// another user.
#[derive(Clone, Debug)]
pub(crate) struct Owner {
    /// The user and the group; `None` if there is nothing to change.
    ids: Option<(u32, u32)>,
    /// The topmost directory of the path that did not exist yet; `None` if the whole path existed.
    missing: Option<PathBuf>,
    /// A Unix time in seconds. Root's files that were last modified before it keep their owner.
    since: i64,
}

impl Owner {
    /// The owner of a directory or, if it does not exist yet, of its nearest parent that does.
    pub fn of(dir: &Path) -> Owner {
        let mut owner = Owner { ids: None, missing: None, since: i64::MIN };
        if !rustix::process::geteuid().is_root() {
            return owner;
        }
        for path in files::resolved(dir).ancestors() {
            if let Ok(found) = path.metadata() {
                owner.ids = (found.uid() != 0).then(|| (found.uid(), found.gid()));
                break;
            }
            owner.missing = Some(path.to_owned());
        }
        owner
    }

    /// Falls back to the user and group of `other` if this directory belongs to root.
    pub fn or(self, other: &Owner) -> Owner {
        Owner { ids: self.ids.or(other.ids), ..self }
    }

    /// Changes the owner of a file, or of a directory and its content, if the path exists. Links are not followed.
    ///
    /// A failure is only a warning, because a service that runs as root in a container may lack the capability, and does not need it.
    pub fn give(&self, path: &Path) {
        self.try_give(path);
    }

    /// As `give`, but returns false after a failure.
    fn try_give(&self, path: &Path) -> bool {
        if let Some((user, group)) = self.ids
            && path.symlink_metadata().is_ok()
            && let Err(error) = files::set_owner(path, (user, group), self.since)
        {
            tracing::warn!(%error, "if the service does not run as root, run `chown -R {user}:{group}` on {}", path.display());
            return false;
        }
        true
    }

    /// Changes the owner of the directories that did not exist when this `Owner` was created, and of their content.
    pub fn give_created(&self) {
        if let Some(created) = &self.missing {
            self.give(created);
        }
    }
}

/// While root runs a server in a service's directories, hands new files to the directories' owners: periodically, and on drop.
#[derive(Default)]
pub(crate) struct OwnerKeeper(Vec<(Owner, PathBuf)>);

impl OwnerKeeper {
    /// Adds `dir`, unless root owns `dir` or `marker`. The marker is a path that the server creates. If root owns it, root is the server's
    /// regular user, and nothing has to be handed over.
    pub fn add(&mut self, marker: &Path, dir: &Path) {
        let owner = Owner::of(marker);
        let target = Owner::of(dir);
        // Check the owner of `dir` too: it may be a link that the service's user has pointed at a directory of root.
        if owner.ids.is_none() || target.ids.is_none() {
            return;
        }

        // Only files that are modified from now on are handed over. Subtract a second, because file timestamps come from a clock that lags
        // a little.
        let since = (unix_ms(environment::now()) / 1000) as i64 - 1;
        self.0.push((Owner { since, ..target.clone() }, target.missing.unwrap_or_else(|| files::resolved(dir))));
    }

    /// Hands over new files every `KEEP_INTERVAL`, until the future is dropped.
    pub async fn run(&self) -> Infallible {
        let mut dirs = self.0.clone();
        while !dirs.is_empty() {
            tokio::time::sleep(KEEP_INTERVAL).await;
            // Drop a directory after its first failure, so that the failure is logged only once.
            dirs = environment::blocking(move || dirs.into_iter().filter(|(owner, dir)| owner.try_give(dir)).collect())
                .await
                .unwrap_or_default();
        }
        pending().await
    }
}

impl Drop for OwnerKeeper {
    fn drop(&mut self) {
        self.0.iter().for_each(|(owner, dir)| owner.give(dir));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn new_files_are_handed_over_while_the_server_runs() {
        const SERVICE: u32 = 12345;
        let dir = tempfile::tempdir().unwrap();
        // Only root can give files away.
        if std::os::unix::fs::chown(dir.path(), Some(SERVICE), Some(SERVICE)).is_err() {
            return;
        }
        let mut keeper = OwnerKeeper::default();
        keeper.add(dir.path(), dir.path());
        let file = dir.path().join("new");
        std::fs::write(&file, "").unwrap();

        // Paused time does not advance while a blocking task runs.
        assert!(tokio::time::timeout(KEEP_INTERVAL * 3, keeper.run()).await.is_err());
        assert_eq!(file.metadata().unwrap().uid(), SERVICE);
    }
}
