//! Fetches a snapshot from another member when this member needs a new state.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use tokio::runtime::Handle;
use tokio::time::sleep;
use tonic::Code;

use super::{CHUNK_TIMEOUT, SnapshotFile};
use crate::error::Error;
use crate::proto::peer::GetSnapshotRequest;
use crate::raft::network::MemberClient;
use crate::raft::{LogId, log_id_from_proto};
use crate::runtime::environment;
use crate::util::checksum::crc32c;

/// Consecutive failures allowed before another member is tried. Each received chunk resets the count.
const ATTEMPTS: u32 = 5;

/// The delay between attempts.
const RETRY: Duration = Duration::from_millis(500);

/// Why a snapshot was not fetched.
#[derive(Debug, thiserror::Error)]
pub(crate) enum FetchError {
    /// This member cannot store the snapshot, so trying another source would not help.
    #[error(transparent)]
    Local(#[from] Error),
    /// The other member is down or has no suitable snapshot. The text says why.
    #[error("{0}")]
    Remote(String),
}

impl MemberClient {
    /// Fetches a snapshot into a file in `member_dir`. The snapshot must reach at least the log index `least`. Returns the file and the
    /// snapshot's last entry.
    ///
    /// # Errors
    /// See [`FetchError`]; `Stopped` once `given_up` returns true, as when startup is cancelled.
    pub async fn fetch_snapshot(
        &self,
        member_dir: &Path,
        least: u64,
        given_up: &(dyn Fn() -> bool + Sync),
    ) -> Result<(Arc<SnapshotFile>, LogId), FetchError> {
        let file = Arc::new(SnapshotFile::create(member_dir, environment::random())?);
        let last = self.fetch_chunks(Some(&file), least, given_up).await?;
        Ok((file, last))
    }

    /// Fetches a snapshot without storing it, which proves that the other member can read all of its state.
    ///
    /// # Errors
    /// See [`FetchError`].
    pub async fn verify_snapshot(&self, least: u64) -> Result<(), FetchError> {
        self.fetch_chunks(None, least, &|| false).await.map(drop)
    }

    /// Fetches all chunks, and writes them to `file` if there is one. Returns the snapshot's last entry.
    async fn fetch_chunks(
        &self,
        file: Option<&Arc<SnapshotFile>>,
        least: u64,
        given_up: &(dyn Fn() -> bool + Sync),
    ) -> Result<LogId, FetchError> {
        let id = environment::random();
        let mut offset = 0;
        let mut failures = 0;
        loop {
            if given_up() {
                return Err(Error::Stopped.into());
            }

            let request = GetSnapshotRequest { id, offset, is_sha256_optional: true };
            let response = self.call(request, CHUNK_TIMEOUT).await;
            // A good chunk continues the loop. A failure yields its reason, and whether to give up on this member at once.
            let (why, is_final) = match response {
                Ok(chunk) if !chunk.refused.is_empty() => (chunk.refused, true),
                Ok(chunk) if crc32c(&chunk.bytes) == chunk.crc32c => {
                    let last = chunk.last.map(log_id_from_proto);
                    let last = last.ok_or_else(|| FetchError::Remote("the peer's snapshot lacks its last log id".into()))?;
                    if last.index < least {
                        let why = format!("the peer's snapshot ends at index {}; index {least} is required", last.index);
                        return Err(FetchError::Remote(why));
                    }

                    if offset == 0 {
                        tracing::info!(from = %format_args!("{:x}", self.id()), entry = last.index, "fetching the state of another member");
                    }
                    if let Some(file) = file.cloned() {
                        let bytes = chunk.bytes.clone();
                        let written = environment::spawn_blocking(&Handle::current(), move || file.write(offset, &bytes));
                        written.await.map_err(Error::failed)??;
                    }

                    self.network.transport.counters().snapshot_received_bytes.add(chunk.bytes.len() as u64);
                    offset += chunk.bytes.len() as u64;
                    failures = 0;
                    if chunk.end {
                        return Ok(last);
                    }
                    continue;
                }
                Ok(_) => ("a snapshot chunk failed its checksum".into(), false),
                // If a call fails before any chunk has arrived, the peer is probably down, so let the caller try another one first.
                // `FailedPrecondition` means that the peer rejects this member's identity, which a retry would not change.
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
