//! Snapshot transfer: copies one member's state to another, in chunks.
//!
//! | case | initiator | messages | installed by |
//! |---|---|---|---|
//! | a member needs entries that were purged | the leader [sends](send) | `PutSnapshot`, `InstallSnapshot` | the running Raft |
//! | a member's state is lost or unusable | that member [fetches](fetch), from any other | `GetSnapshot` | that member, without Raft |
//!
//! Both cases use chunks with a checksum. The leader keeps several in flight, and adapts their number to the link. A fetching member cannot
//! know the offsets of later chunks, so it requests one at a time, and the member that serves it adapts the chunk size instead. Either way
//! the aim is that each chunk is answered within [`CHUNK_LATENCY`]. No SHA-256 of the whole snapshot is computed.
//!
//! The sender encodes its pinned state into chunks. The receiver writes them all to a file, and only then builds a state from the file:
//!
//! ```text
//! SnapshotStart ── SnapshotWriter ──> chunks ── network ──> SnapshotFile ── StateBuilder ──> PreparedState
//! ```
//!
//! Neither side holds more than [`WINDOW_BYTES`] in memory. The sender pins the revision and its history only during the transfer. A broken
//! connection costs only the chunks in flight.

use std::fs::{File, OpenOptions};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

use bytes::Bytes;

use crate::error::{Error, Result};
use crate::runtime::environment;
use crate::state::snapshot::Trailer;
use crate::storage::dir;
use crate::system::{self, TransientPath};

use super::LogId;
use super::machine::snapshots::{RunningTransfer, SnapshotStart};
use write::SnapshotWriter;

pub(crate) mod build;
pub(crate) mod etcd;
pub(crate) mod fetch;
mod send;
#[cfg(test)]
mod tests;
pub(crate) mod write;

/// The usual size of a chunk. The [writer](write) fills a chunk in small steps, so a chunk exceeds its target size by at most one step.
const CHUNK_BYTES: usize = 512 << 10;

/// The maximum bytes in flight: enough for 160 MB/s at a round trip of 100 ms.
const WINDOW_BYTES: usize = 16 << 20;

/// More bytes are put in flight only while a chunk is answered within this time, because other calls share the connection.
const CHUNK_LATENCY: Duration = Duration::from_secs(1);

/// How long the receiver may take to write a chunk once it has arrived. After that, the chunk is sent again.
const CHUNK_TIMEOUT: Duration = Duration::from_secs(10);

/// A snapshot being sent or served by this member: the latest chunk, and the writer that produces the next chunk.
pub(crate) struct OutgoingSnapshot {
    /// The last entry that the snapshot includes.
    pub last: Option<LogId>,
    /// The latest chunk. The name follows [`SnapshotWriter::piece`]: the writer reserves "chunk" for the encoder's smaller buffers.
    pub piece: Bytes,
    /// The offset of `piece` in the snapshot.
    pub offset: u64,
    /// Whether `piece` is the last chunk.
    pub end: bool,
    /// `None` while a chunk is being produced, after a failure, and after the last chunk. Dropping the writer releases the pinned history.
    writer: Option<SnapshotWriter>,
    /// Keeps the log from being purged during the transfer, because the receiver needs the entries that follow the snapshot.
    _transfer: RunningTransfer,
}

impl OutgoingSnapshot {
    /// # Errors
    /// `Failed` if the metadata does not fit the format.
    pub fn new(cluster_id: u64, member_id: u64, start: SnapshotStart) -> Result<OutgoingSnapshot> {
        let last = start.position.log_id;
        let transfer = RunningTransfer::new(start.transfers.clone());
        // The 0 is the creation time, which is recorded only for backups.
        let writer = Some(SnapshotWriter::with_trailer(cluster_id, member_id, 0, start, Trailer::Zeros)?);
        Ok(OutgoingSnapshot { last, piece: Bytes::new(), offset: 0, end: false, writer, _transfer: transfer })
    }

    /// The offset of the next chunk.
    pub fn next_offset(&self) -> u64 {
        self.offset + self.piece.len() as u64
    }

    /// Whether no further chunk will come, because producing one failed or was cancelled.
    pub fn is_given_up(&self) -> bool {
        self.writer.is_none() && !self.end
    }

    /// Produces the next chunk for a member that fetches one at a time. The size doubles if the previous chunk's `round_trip` was below
    /// [`CHUNK_LATENCY`], and halves otherwise, but stays between [`CHUNK_BYTES`] and [`WINDOW_BYTES`].
    ///
    /// # Errors
    /// As [`advance`](Self::advance).
    pub async fn advance_after(&mut self, round_trip: Duration) -> Result<()> {
        let bytes = if round_trip < CHUNK_LATENCY { 2 * self.piece.len() } else { self.piece.len() / 2 };
        self.advance(bytes.clamp(CHUNK_BYTES, WINDOW_BYTES)).await
    }

    /// Produces the next chunk, of about `bytes`, on the blocking pool.
    ///
    /// # Errors
    /// Errors from reading the history; `Failed` if called after an error or after the last chunk.
    async fn advance(&mut self, bytes: usize) -> Result<()> {
        let mut writer = self.writer.take().ok_or_else(|| Error::Failed("the snapshot was abandoned".into()))?;
        let made =
            environment::spawn_blocking(&tokio::runtime::Handle::current(), move || writer.piece(bytes).map(|piece| (writer, piece)));
        let (writer, piece) = made.await.map_err(|err| Error::Failed(format!("failed to produce a snapshot chunk: {err}")))??;

        self.offset = self.next_offset();
        self.piece = piece;
        self.end = writer.is_finished();
        self.writer = (!self.end).then_some(writer);
        Ok(())
    }
}

/// The file that a snapshot is received into. The file is removed when this value is dropped.
pub(crate) struct SnapshotFile {
    path: PathBuf,
    file: File,
    /// Set for an [`in_memory`](Self::in_memory) file. Such a file disappears when the fields are dropped, so `drop` need not remove it.
    transient: Option<TransientPath>,
}

impl SnapshotFile {
    /// # Errors
    /// `Io`.
    pub fn create(member_dir: &Path, id: u64) -> Result<SnapshotFile> {
        let path = dir::incoming(member_dir, id);
        let mut options = OpenOptions::new();
        let opened = options.create(true).truncate(true).write(true).mode(0o600).open(&path);
        let file = opened.map_err(|err| Error::io("create the snapshot file", &path, err))?;
        Ok(SnapshotFile { path, file, transient: None })
    }

    /// Creates the file for a member without a data directory.
    ///
    /// # Errors
    /// `Io`.
    pub fn in_memory() -> Result<SnapshotFile> {
        let (file, path) = system::transient_file("snapshot")?;
        Ok(SnapshotFile { path: path.to_path_buf(), file, transient: Some(path) })
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Writes a chunk at its offset.
    ///
    /// # Errors
    /// `Io`.
    pub fn write(&self, offset: u64, piece: &[u8]) -> Result<()> {
        self.file.write_all_at(piece, offset).map_err(|err| Error::io("write the snapshot", &self.path, err))
    }
}

impl Drop for SnapshotFile {
    fn drop(&mut self) {
        if self.transient.is_none()
            && let Err(err) = std::fs::remove_file(&self.path)
            && err.kind() != std::io::ErrorKind::NotFound
        {
            tracing::warn!(path = %self.path.display(), error = %err, "failed to remove a received snapshot; will retry at the next start");
        }
    }
}
