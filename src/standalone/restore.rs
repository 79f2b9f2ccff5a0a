//! Builds the first member of a new cluster. [`from_store`] restores it from the backup store, and [`MemberStaging`] builds it for a
//! [recovery](crate::recovery).
//!
//! Both are [restores](crate::backup::restore()): the directory changes atomically, its previous member is kept, and the new cluster has a
//! new id, higher revisions, and the old cluster among its predecessors.

use std::path::{Path, PathBuf};

use super::directory;
use crate::backup::{self, Destination, RestorePoint, Takeover};
use crate::config::{BackupConfig, Config, RestoreOptions};
use crate::error::Result;
use crate::recovery::rebuild::Staging;
use crate::recovery::server_dir::ServerDir;
use crate::runtime::environment;
use crate::storage::files;
use crate::storage::replace::RECOVERING;

/// Completes `options` with this member's name and peer URLs. Unless `options` has an `initial_cluster`, this is the new cluster's sole
/// member.
fn of_member(config: &Config, options: RestoreOptions) -> RestoreOptions {
    RestoreOptions {
        name: config.name.clone(),
        initial_advertise_peer_urls: config.advertised_peer_urls(&config.listen_peer_urls),
        ..options
    }
}

/// Restores into an empty directory. All members in `config` vote, and get the data from this member.
pub(super) async fn from_store(config: &Config, store: &BackupConfig, point: RestorePoint) -> Result<()> {
    let mut options = RestoreOptions {
        initial_cluster: config.initial_cluster.clone(),
        member_ids: config.member_ids.clone(),
        wal_dir: config.wal_dir.clone(),
        ..of_member(config, RestoreOptions::new(config.effective_data_dir()))
    };
    point.apply_to(&mut options, store);

    let restored = environment::try_blocking(move || {
        let destination = Destination { data_dir: &options.data_dir, is_embedded: false };
        backup::restore_as(&point.base, &options, destination, &Takeover::self_restore())
    });
    let restored = restored.await?;
    // The restore has moved the previous member directory aside, even if it held nothing but a lock.
    if let Some(aside) = &restored.aside {
        directory::remove_if_empty(aside);
    }
    Ok(())
}

/// Builds a recovered member in a temporary subdirectory of this configuration's data directory. The recovery installs it from there.
pub(super) struct MemberStaging(pub Config);

impl MemberStaging {
    fn path(&self) -> PathBuf {
        self.0.effective_data_dir().join(RECOVERING)
    }
}

impl Staging for MemberStaging {
    fn begin(&self) -> Result<PathBuf> {
        files::remove_tree(&self.path())?;
        files::make_dir(&self.path())?;
        Ok(self.path())
    }

    fn restore(&self, file: &Path, _: Option<&RestorePoint>, options: RestoreOptions, takeover: &Takeover) -> Result<ServerDir> {
        let options = of_member(&self.0, RestoreOptions { data_dir: self.path(), rejoin: false, ..options });
        // `options.data_dir` is the temporary directory, and the `Destination` is the member's final one.
        backup::restore_as(file, &options, Destination { data_dir: &self.0.effective_data_dir(), is_embedded: false }, takeover)?;
        Ok(ServerDir { name: RECOVERING.into(), path: self.path(), wal_dir: None })
    }

    fn discard(&self) {
        if let Err(error) = files::remove_tree(&self.path()) {
            tracing::warn!(%error, "failed to remove the temporary files of the recovery");
        }
    }
}
