//! The settings of a standalone member that are not in its server's `Config`, because only the binary acts on them: automatic bootstrap and
//! restore, backups, and the root password.

use std::fmt;
use std::path::PathBuf;

use super::{BackupConfig, Config, StoreCache};
use crate::error::{Error, Result};

/// The settings of a [standalone member](crate::standalone) beyond its [`Config`].
#[derive(Clone, Debug, PartialEq)]
pub struct StandaloneOptions {
    /// Whether `initial-cluster-state` is `auto`: a member without data decides by itself whether to bootstrap or to join.
    pub(crate) is_auto: bool,
    /// Whether `restore` is `auto`: the cluster restores itself from its backup store after the loss of all disks.
    pub(crate) restores: bool,
    /// Backups are disabled if `backup.dir` is the empty path.
    pub(crate) backup: BackupConfig,
    pub(crate) root_password: Option<Password>,
    pub(crate) root_password_file: Option<PathBuf>,
    /// Whether a start changes the password of the user root to the configured one, if they differ.
    pub(crate) resets_root_password: bool,
    /// The data directories that ignored settings name, each with the setting.
    pub(crate) ignored_data_dirs: Vec<(String, PathBuf)>,
}

/// A password, which `Debug` hides.
#[derive(Clone, PartialEq)]
pub(crate) struct Password(pub String);

impl fmt::Debug for Password {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("<hidden>")
    }
}

impl Default for StandaloneOptions {
    fn default() -> Self {
        StandaloneOptions {
            is_auto: false,
            restores: false,
            backup: BackupConfig { cache: StoreCache::shared(), ..BackupConfig::new("") },
            root_password: None,
            root_password_file: None,
            resets_root_password: false,
            ignored_data_dirs: Vec::new(),
        }
    }
}

impl StandaloneOptions {
    /// The settings of backups, if there is a store.
    pub(crate) fn backups(&self) -> Option<&BackupConfig> {
        (!self.backup.dir.as_os_str().is_empty()).then_some(&self.backup)
    }

    pub(crate) fn has_root_password(&self) -> bool {
        self.root_password.is_some() || self.root_password_file.is_some()
    }

    /// Checks the settings against each other, and against the server's.
    ///
    /// # Errors
    /// [`Error::Config`].
    pub fn validate(&self, config: &Config) -> Result<()> {
        let refuse = |what: &str| Err(Error::Config(what.into()));
        if self.is_auto && !(config.discovery.srv.is_empty() && config.discovery.endpoints.is_empty()) {
            return refuse("initial-cluster-state is auto, which does not work with discovery; name the members in initial-cluster");
        }
        if self.resets_root_password && !self.has_root_password() {
            return refuse("root-password-reset is set; it needs the new password in root-password or root-password-file");
        }
        if self.restores && !self.is_auto {
            return refuse("restore is auto; it needs initial-cluster-state auto");
        }

        match self.backups() {
            Some(backups) => backups.validate(),
            None if self.restores => refuse("restore is auto; it needs backup-store"),
            None if (BackupConfig { continuous: self.backup.interval(), ..self.backup.clone() }) != Self::default().backup => {
                refuse("backup-store is not set; the other settings of backups need it")
            }
            None => Ok(()),
        }
    }
}
