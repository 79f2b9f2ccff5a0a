//! Backups that a client reads chunk by chunk, from a member in this process or from a remote one.

use std::io;

use bytes::Bytes;
use futures_util::TryStreamExt;
use futures_util::stream::BoxStream;

use super::Client;
use super::backend::{ClientBackend, Target};
use super::streamed::{ItemSource, Streamed};
use crate::error::{Error, Result};

/// # Backups
impl Client {
    /// Starts a backup: a consistent copy of all keys with their history, leases, alarms and members, in this crate's own checksummed
    /// format (or in etcd's format if the cluster is etcd). A backup blocks compaction, so read its chunks promptly or drop it.
    ///
    /// # Errors
    /// As [`Key::get`](super::Key::get).
    pub async fn backup(&self) -> Result<Backup> {
        let chunks = match self.backend.target() {
            Target::InProcess(local) => async { local.upgrade()?.backup().await }.await.map_err(|err| self.backend.member_error(err))?,
            Target::Remote(remote) => Box::pin(remote.backup()).await?,
        };
        Ok(Backup(Streamed::new(self.backend.timers().clone(), BackupSource { backend: self.backend.clone(), chunks, failure: None })))
    }

    /// Writes a [backup](Self::backup), and returns its size in bytes. The writer is flushed, but not synced to disk. Writing blocks the
    /// thread that polls the future; use a separate thread for a slow writer.
    ///
    /// # Errors
    /// As [`Key::get`](super::Key::get), and `Io` if the writer fails; then the written data is not a backup.
    pub async fn backup_to(&self, writer: &mut impl io::Write) -> Result<u64> {
        let io_error = |err| Error::io("write", "the backup", err);
        let mut backup = self.backup().await?;
        let mut bytes = 0;
        while let Some(chunk) = backup.next().await? {
            writer.write_all(&chunk).map_err(io_error)?;
            bytes += chunk.len() as u64;
        }
        writer.flush().map_err(io_error)?;
        Ok(bytes)
    }
}

/// A backup in progress. Compaction waits until it is read to its end, or dropped.
pub struct Backup(Streamed<BackupSource>);

impl std::fmt::Debug for Backup {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Backup").finish_non_exhaustive()
    }
}

impl Backup {
    /// Returns the next chunk of up to 64 KiB, or `None` at the end. The backup is the concatenation of all chunks.
    ///
    /// Cancel-safe. A remote member ends a backup that is not read for a minute.
    ///
    /// # Errors
    /// `Corrupt` and `Io` if reading the storage fails; `Stopped` if the client stops; `Unavailable` if the connection breaks or a node's
    /// server stops. Every later call repeats the error after a pause, so start a new backup.
    pub async fn next(&mut self) -> Result<Option<Bytes>> {
        self.0.next().await
    }
}

struct BackupSource {
    backend: ClientBackend,
    chunks: BoxStream<'static, Result<Bytes>>,
    /// The first error, which every later call repeats. `chunks` ends after an error, and that must not look like a complete backup.
    failure: Option<Error>,
}

impl ItemSource for BackupSource {
    type Item = Bytes;

    async fn next_item(&mut self) -> Result<Option<Bytes>> {
        if let Some(err) = &self.failure {
            return Err(err.clone());
        }
        self.chunks.try_next().await.map_err(|err| self.backend.member_error(err)).inspect_err(|err| self.failure = Some(err.clone()))
    }
}
