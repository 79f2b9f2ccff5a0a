//! The side of a member that has lost its state: fetches a snapshot from another member, before Raft runs here.

use std::path::Path;
use std::time::Duration;

use tokio::time::sleep;
use tonic::Code;

use super::{PIECE_TIMEOUT, SnapshotFile};
use crate::environment;
use crate::error::Error;
use crate::proto::peer::GetSnapshotRequest;
use crate::raft::network::MemberClient;
use crate::raft::{LogId, log_id_from_proto};

/// Attempts in a row that may fail before another member is asked; a piece that has arrived begins a new count.
const ATTEMPTS: u32 = 5;

/// The pause between them.
const RETRY: Duration = Duration::from_millis(500);

/// Why a snapshot was not fetched.
pub(crate) enum FetchError {
    /// This member cannot store it, whichever member it comes from.
    Local(Error),
    /// The other member is down, or has no snapshot that would do. The text says why.
    Remote(String),
}

impl From<Error> for FetchError {
    fn from(err: Error) -> Self {
        FetchError::Local(err)
    }
}

impl MemberClient {
    /// Fetches a snapshot of at least the entry `least` into a file. Returns the file and the entry.
    ///
    /// # Errors
    /// See [`FetchError`]; `Stopped` when the start was given up.
    pub async fn fetch_snapshot(
        &self,
        member_dir: &Path,
        least: u64,
        given_up: &(dyn Fn() -> bool + Sync),
    ) -> Result<(SnapshotFile, LogId), FetchError> {
        let id = environment::random();
        let file = SnapshotFile::create(member_dir, id)?;
        let (mut offset, mut failures) = (0, 0);
        loop {
            if given_up() {
                return Err(Error::Stopped.into());
            }
            let request = GetSnapshotRequest { id, offset };
            let response = self.call(request, PIECE_TIMEOUT).await;
            let (why, is_final) = match response {
                Ok(piece) if !piece.refused.is_empty() => (piece.refused, true),
                Ok(piece) if crc32c::crc32c(&piece.bytes) == piece.crc32c => {
                    let last = piece.last.map(log_id_from_proto);
                    let last = last.ok_or_else(|| FetchError::Remote("it does not say which entry its snapshot is of".into()))?;
                    if last.index < least {
                        let why = format!("it has come only to entry {}, and the log here begins after {least}", last.index);
                        return Err(FetchError::Remote(why));
                    }
                    if offset == 0 {
                        tracing::info!(from = %format_args!("{:x}", self.id()), entry = last.index, "fetching the state of another member");
                    }
                    file.write(offset, &piece.bytes)?;
                    self.network.transport.counters().snapshot_received_bytes.add(piece.bytes.len() as u64);
                    (offset, failures) = (offset + piece.bytes.len() as u64, 0);
                    if piece.end {
                        return Ok((file, last));
                    }
                    continue;
                }
                Ok(_) => ("what it sends arrives damaged".into(), false),
                // One that is down is asked again when all others were.
                Err(status) => (status.message().to_owned(), status.code() == Code::FailedPrecondition || offset == 0),
            };
            failures += 1;
            if is_final || failures > ATTEMPTS {
                return Err(FetchError::Remote(why));
            }
            sleep(RETRY).await;
        }
    }
}
