//! Snapshot transfer: how a member gets the state of another one, piece by piece.
//!
//! | | who begins | over | into |
//! |---|---|---|---|
//! | a member lags so far that the log it needs was cut off | the leader [sends](send) | `PutSnapshot`, `InstallSnapshot` | a running Raft |
//! | a member has lost its state | that member [fetches](fetch), from any other | `GetSnapshot` | a start, before Raft runs |
//!
//! Both move the same pieces: about 512 KiB each, with a checksum, made when the one before has arrived.
//!
//! ```text
//! SnapshotStart ── SnapshotWriter ──> pieces ── network ──> SnapshotFile ── StateBuilder ──> PreparedState
//! ```
//!
//! So neither side has more than a piece in memory, the sender holds the revision and the history below it only as long as the transfer takes,
//! and after a broken connection only the piece under way is sent again. The receiver writes all of it to a file before it builds a state.

use std::fs::{File, OpenOptions};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;

use crate::environment;
use crate::error::{Error, Result};
use crate::lock::lock;
use crate::storage::dir;

use super::LogId;
use super::machine::Clock;
use write::{SnapshotStart, SnapshotWriter};

pub(crate) mod build;
pub(crate) mod etcd;
pub(crate) mod fetch;
mod send;
pub(crate) mod write;

/// Bytes from which on a piece is complete. It is at most a [step](write) longer.
const PIECE_BYTES: usize = 512 << 10;

/// How long one piece may take to be in a file once it has arrived. Beyond it, it is sent again.
const PIECE_TIMEOUT: Duration = Duration::from_secs(10);

/// How long after a transfer the log is still kept for the member that has got the snapshot, as in etcd: it still needs what was written
/// meanwhile.
const RELEASE_DELAY: Duration = Duration::from_secs(30);

/// Counts the snapshots that are being sent, for which the log is kept.
pub(crate) struct SnapshotTransfers {
    clock: Clock,
    running: AtomicUsize,
    /// Until when the log is kept for members that have got one.
    keep_log_until: Mutex<Duration>,
}

impl SnapshotTransfers {
    pub fn new(clock: Clock) -> Self {
        SnapshotTransfers { clock, running: AtomicUsize::new(0), keep_log_until: Mutex::default() }
    }

    /// Whether a member will need the log from now on, and would need another snapshot if it was cut off.
    pub fn need_log(&self) -> bool {
        self.running.load(Ordering::Relaxed) > 0 || (self.clock)() < *lock(&self.keep_log_until)
    }
}

/// A running transfer; it ends when this is dropped.
struct RunningTransfer(Arc<SnapshotTransfers>);

impl RunningTransfer {
    fn new(transfers: Arc<SnapshotTransfers>) -> RunningTransfer {
        transfers.running.fetch_add(1, Ordering::Relaxed);
        RunningTransfer(transfers)
    }
}

impl Drop for RunningTransfer {
    fn drop(&mut self) {
        *lock(&self.0.keep_log_until) = (self.0.clock)() + RELEASE_DELAY;
        self.0.running.fetch_sub(1, Ordering::Relaxed);
    }
}

/// A snapshot that is sent, or fetched from this member: the newest piece, and what makes the next one.
pub(crate) struct OutgoingSnapshot {
    /// The newest entry that is in it.
    pub last: Option<LogId>,
    /// The newest piece, its offset, and whether it is the last.
    pub piece: Bytes,
    pub offset: u64,
    pub end: bool,
    /// None while a piece is made, after that has failed, and at the end: what it holds of the history is not needed any more then.
    writer: Option<SnapshotWriter>,
    _transfer: RunningTransfer,
}

impl OutgoingSnapshot {
    /// # Errors
    /// `Failed`, when what is stored beside the history does not fit the format.
    pub fn new(cluster_id: u64, member_id: u64, start: SnapshotStart) -> Result<OutgoingSnapshot> {
        let (last, transfer) = (start.position.log_id, RunningTransfer::new(start.transfers.clone()));
        // The time that it is made at is recorded for backups only.
        let writer = Some(SnapshotWriter::new(cluster_id, member_id, 0, start)?);
        Ok(OutgoingSnapshot { last, piece: Bytes::new(), offset: 0, end: false, writer, _transfer: transfer })
    }

    /// Where the next piece begins.
    pub fn next_offset(&self) -> u64 {
        self.offset + self.piece.len() as u64
    }

    /// Whether there will be no further piece, because making one has failed or was interrupted.
    pub fn is_given_up(&self) -> bool {
        self.writer.is_none() && !self.end
    }

    /// Makes the next piece, on a thread that may wait for the disk.
    ///
    /// # Errors
    /// What reading the history fails with; `Failed` after that, and after the last piece.
    pub async fn advance(&mut self) -> Result<()> {
        let mut writer = self.writer.take().ok_or_else(|| Error::Failed("the snapshot was given up".into()))?;
        let made = environment::spawn_blocking(&tokio::runtime::Handle::current(), move || writer.piece().map(|piece| (writer, piece)));
        let (writer, piece) = made.await.map_err(|err| Error::Failed(format!("making a piece of a snapshot ended early: {err}")))??;
        (self.offset, self.piece, self.end) = (self.next_offset(), piece, writer.is_finished());
        self.writer = (!self.end).then_some(writer);
        Ok(())
    }
}

/// The file that a snapshot is received into. Dropping it removes it.
pub(crate) struct SnapshotFile {
    path: PathBuf,
    file: File,
}

impl SnapshotFile {
    /// # Errors
    /// `Io`.
    pub fn create(member_dir: &Path, id: u64) -> Result<SnapshotFile> {
        let path = dir::incoming(member_dir, id);
        let mut options = OpenOptions::new();
        let opened = options.create(true).truncate(true).write(true).mode(0o600).open(&path);
        let file = opened.map_err(|err| Error::io("making the file of a snapshot,", &path, err))?;
        Ok(SnapshotFile { path, file })
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Writes a piece to its place.
    ///
    /// # Errors
    /// `Io`.
    pub fn write(&self, offset: u64, piece: &[u8]) -> Result<()> {
        self.file.write_all_at(piece, offset).map_err(|err| Error::io("writing the snapshot", &self.path, err))
    }
}

impl Drop for SnapshotFile {
    fn drop(&mut self) {
        if let Err(err) = std::fs::remove_file(&self.path)
            && err.kind() != std::io::ErrorKind::NotFound
        {
            tracing::warn!(path = %self.path.display(), error = %err, "cannot remove a received snapshot; the next start tries again");
        }
    }
}
