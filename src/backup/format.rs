//! The backup format: a [snapshot](crate::snapshot), as returned by `Client::backup` and the Snapshot RPC. etcd snapshots can also be
//! restored.

use std::io::{BufReader, Read};
use std::path::Path;

use crate::bolt;
use crate::client::Client;
use crate::config::RestoreOptions;
use crate::error::Result;
use crate::etcd_data::EtcdSnapshot;
use crate::proto::etcdserverpb::RangeRequest;
use crate::snapshot::{Decoder, Item, Summary};

use super::store::open;

/// The size of the read buffer.
const READ_BYTES: usize = 256 << 10;

/// The bytes of a backup.
pub(super) type BackupSource = Box<dyn Read + Send>;

/// Returns the cluster's committed revision. If a backup that starts afterwards has a lower revision, it was taken from a lagging member,
/// such as a learner.
///
/// # Errors
/// The errors of a linearizable read. A learner does not serve such reads, so the call fails there.
pub(super) async fn committed_revision(client: &Client) -> Result<i64> {
    let request = RangeRequest { key: vec![0].into(), count_only: true, ..RangeRequest::default() };
    let header = client.range(request).await?.header;
    Ok(header.map_or(0, |header| header.revision))
}

/// The cluster ID and revision from the header of a backup. Errors name `path`.
///
/// # Errors
/// The same errors as [`verify`].
pub(super) fn header(source: impl Read, path: &Path) -> Result<(u64, i64)> {
    let decoder = Decoder::new(BufReader::new(source), path)?;
    Ok((decoder.header().cluster_id, decoder.header().revision))
}

/// Reads and verifies a whole backup. Errors name `path`.
///
/// # Errors
/// `Format` if the format is not supported, `Corrupt` if the backup is damaged, and `Io` if it cannot be read.
pub(super) fn verify(source: impl Read, path: &Path) -> Result<Summary> {
    reader(source, path)?.finish()
}

/// Reads the items of a backup: metadata first, then the history. Items are unverified until all have been read.
///
/// # Errors
/// The same errors as [`verify`].
pub(super) fn reader<R: Read>(source: R, path: &Path) -> Result<Decoder<BufReader<R>>> {
    Decoder::new(BufReader::with_capacity(READ_BYTES, source), path)
}

/// A source to restore from. It yields metadata first, then the history. Items are unverified until all have been read.
pub(super) enum Restorable {
    Backup(Box<Decoder<BufReader<BackupSource>>>),
    /// A local etcd snapshot or data directory.
    Etcd(Box<EtcdSnapshot>),
}

impl Restorable {
    /// # Errors
    /// The same errors as [`verify`].
    pub fn open(file: &Path, options: &RestoreOptions) -> Result<Restorable> {
        if file.is_dir() || bolt::is_bolt(file) {
            return EtcdSnapshot::open(file, !options.skip_hash_check).map(|snapshot| Restorable::Etcd(Box::new(snapshot)));
        }
        Ok(Restorable::Backup(Box::new(reader(open(file, &options.store_options)?, file)?)))
    }

    /// The newest revision in the source.
    pub fn revision(&self) -> i64 {
        match self {
            Restorable::Backup(backup) => backup.header().revision,
            Restorable::Etcd(snapshot) => snapshot.revision(),
        }
    }

    /// # Errors
    /// The same errors as [`verify`].
    pub fn next_item(&mut self) -> Result<Option<Item>> {
        match self {
            Restorable::Backup(backup) => backup.next_item(),
            Restorable::Etcd(snapshot) => snapshot.next_item(),
        }
    }

    /// Reads the remaining items, and returns a summary.
    ///
    /// # Errors
    /// The same errors as [`verify`].
    pub fn finish(&mut self) -> Result<Summary> {
        match self {
            Restorable::Backup(backup) => backup.finish(),
            Restorable::Etcd(snapshot) => snapshot.finish(),
        }
    }
}
