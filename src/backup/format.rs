//! The backup format: a [snapshot](crate::snapshot), as returned by `Client::backup` and the Snapshot RPC.

use std::io::{BufReader, Read};
use std::path::Path;

use crate::client::Client;
use crate::error::Result;
use crate::proto::etcdserverpb::RangeRequest;
use crate::snapshot::{Decoder, Summary};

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
