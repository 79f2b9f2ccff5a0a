//! One reader for the sources of a restore: a backup, or etcd's snapshot or data directory.

use std::io::BufReader;
use std::os::unix::fs::FileTypeExt;
use std::path::Path;

use super::format::{BackupSource, reader};
use super::location::open;
use crate::config::RestoreOptions;
use crate::error::{Error, Result};
use crate::etcd_data::EtcdSnapshot;
use crate::state::snapshot::{Decoder, Item, NOT_A_SNAPSHOT, Summary};
use crate::storage::bolt;

/// A source to restore from. It yields metadata first, then the history. Items are unverified until all have been read.
pub(super) enum Restorable {
    Backup(Box<Decoder<BufReader<BackupSource>>>),
    /// A local etcd snapshot or data directory.
    Etcd(Box<EtcdSnapshot>),
}

impl Restorable {
    /// # Errors
    /// The same errors as [`verify`](super::format::verify).
    pub fn open(file: &Path, options: &RestoreOptions) -> Result<Restorable> {
        if file.is_dir() || bolt::is_bolt(file) {
            return EtcdSnapshot::open(file, !options.skip_hash_check).map(|snapshot| Restorable::Etcd(Box::new(snapshot)));
        }

        match reader(open(file, options)?, file) {
            // etcd's format needs random access, so `is_bolt` cannot recognise it in a pipe.
            Err(Error::Format { path, what }) if what == NOT_A_SNAPSHOT && is_pipe(file) => {
                Err(Error::Format { path, what: format!("{what}; a snapshot in etcd's format cannot be read from a pipe") })
            }
            backup => Ok(Restorable::Backup(Box::new(backup?))),
        }
    }

    /// The newest revision in the source.
    pub fn revision(&self) -> i64 {
        match self {
            Restorable::Backup(backup) => backup.header().revision,
            Restorable::Etcd(snapshot) => snapshot.revision(),
        }
    }

    /// # Errors
    /// The same errors as [`verify`](super::format::verify).
    pub fn next_item(&mut self) -> Result<Option<Item>> {
        match self {
            Restorable::Backup(backup) => backup.next_item(),
            Restorable::Etcd(snapshot) => snapshot.next_item(),
        }
    }

    /// Reads the remaining items, and returns a summary.
    ///
    /// # Errors
    /// The same errors as [`verify`](super::format::verify).
    pub fn finish(&mut self) -> Result<Summary> {
        match self {
            Restorable::Backup(backup) => backup.finish(),
            Restorable::Etcd(snapshot) => snapshot.finish(),
        }
    }
}

fn is_pipe(file: &Path) -> bool {
    file.metadata().is_ok_and(|found| found.file_type().is_fifo())
}
