//! Opens the store or the backup at a location: a path or, with the cargo feature `object-store`, a URL.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::SystemTime;

use tokio_util::sync::CancellationToken;

#[cfg(feature = "object-store")]
use super::bucket::Bucket;
use super::directory::BackupDirectory;
use super::format::BackupSource;
use super::keys::Keys;
use super::store::{BackupStore, PREFIX, SUFFIX, open_file, parse_name};
use crate::config::{BackupConfig, BackupLocation, RestoreOptions};
use crate::error::{Error, Result};
use crate::storage::files;

/// Opens a store for writing. A directory is locked immediately, unless `is_shared`. `stop` cancels requests to a bucket.
///
/// # Errors
/// `Config` for an invalid location or option. A directory that is not shared can also fail with `Locked` or `Io`.
pub(super) fn store(config: &BackupConfig, is_shared: bool, stop: &CancellationToken) -> Result<Arc<dyn BackupStore>> {
    let keys = Keys::load(config.key_file.as_deref())?;
    Ok(match parse_store(config)? {
        BackupLocation::Directory(path) if is_shared => Arc::new(BackupDirectory::shared(&path).with_keys(keys)),
        BackupLocation::Directory(path) => Arc::new(BackupDirectory::locked(&path)?.with_keys(keys)),
        BackupLocation::ObjectStore(url) => bucket(&url, config, keys, stop)?,
    })
}

/// Opens a store for reading, without locking it. A missing directory is reported only when the store is used. `stop` cancels requests to a
/// bucket.
///
/// # Errors
/// `Config` for an invalid location, option or key file.
pub(super) fn existing_store(config: &BackupConfig, stop: &CancellationToken) -> Result<Arc<dyn BackupStore>> {
    let keys = Keys::load(config.key_file.as_deref())?;
    Ok(match parse_store(config)? {
        BackupLocation::Directory(path) => {
            Arc::new(BackupDirectory::existing(&path).with_keys(keys).with_progress(config.progress.clone().unwrap_or_default()))
        }
        BackupLocation::ObjectStore(url) => bucket(&url, config, keys, stop)?,
    })
}

/// As [`existing_store`], with the settings of a restore.
pub(super) fn store_to_restore(location: &Path, options: &RestoreOptions) -> Result<Arc<dyn BackupStore>> {
    existing_store(&options.store_config(location), &CancellationToken::new())
}

fn parse_store(config: &BackupConfig) -> Result<BackupLocation> {
    if let Some(warning) = config.likely_mistake() {
        tracing::warn!("{warning}");
    }
    BackupLocation::parse(&config.dir)
}

/// The store that holds a backup, and the time in the backup's name; `None` if the file is not named as in a store.
pub(super) fn store_of(file: &Path) -> Option<(PathBuf, SystemTime)> {
    let (created, _) = parse_name(file.file_name()?.to_str()?)?;
    Some((files::parent_of(file).to_owned(), created))
}

/// Opens one backup, given its path or URL.
///
/// # Errors
/// `Config` for an invalid URL or option; `Io` if the backup cannot be opened.
pub(super) fn open(file: &Path, options: &RestoreOptions) -> Result<BackupSource> {
    let keys = Keys::load(options.key_file.as_deref())?;
    match BackupLocation::parse(file)? {
        // `Directory` stands for any local path, here that of a file.
        BackupLocation::Directory(path) => keys.decrypt(open_file(&path)?, &path),
        BackupLocation::ObjectStore(url) => {
            let parts = url.rsplit_once('/').filter(|(store, _)| BackupLocation::is_object_store(Path::new(store)));
            let Some((store, name)) = parts else {
                return Err(Error::Config(format!("{url} does not name a backup; use {url}/{PREFIX}...{SUFFIX}, or add --latest")));
            };
            bucket(store, &options.store_config(store.as_ref()), keys, &CancellationToken::new())?.open(name)
        }
    }
}

#[cfg(feature = "object-store")]
fn bucket(url: &str, config: &BackupConfig, keys: Keys, stop: &CancellationToken) -> Result<Arc<dyn BackupStore>> {
    Ok(Arc::new(Bucket::open(url, config, keys, stop)?))
}

/// This is never called, because without the feature an object store URL is not parsed as a location.
#[cfg(not(feature = "object-store"))]
fn bucket(url: &str, _: &BackupConfig, _: Keys, _: &CancellationToken) -> Result<Arc<dyn BackupStore>> {
    Err(Error::Config(format!("{url} is the URL of an object store, which this build does not support (cargo feature `object-store`)")))
}
