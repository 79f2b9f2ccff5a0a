//! The file in a node's directory that holds its copy of the [cluster record](crate::embed::cluster::record): the facts that are kept
//! outside the Raft log, such as the cluster's origin and its CA.
//!
//! ```text
//! cluster-record = RecordFile of proto/quorate/node.proto | CRC-32C of these bytes, big-endian
//! ```

use std::path::Path;

use prost::Message;

use crate::error::{Error, Result};
use crate::proto::node::RecordFile;
use crate::storage::files::{read_existing, with_checksum, without_checksum, write_whole};

pub(in crate::embed) const FILE: &str = "cluster-record";
pub(in crate::embed) const FORMAT: u32 = 1;

/// Reads the record file in a node's directory; `None` if there is none.
///
/// # Errors
/// `Corrupt` or `Format` if the file is invalid; `Io`.
pub(in crate::embed) fn read(dir: &Path) -> Result<Option<RecordFile>> {
    let path = dir.join(FILE);
    let Some(bytes) = read_existing(&path).map_err(|err| Error::io("read", &path, err))? else { return Ok(None) };

    let damaged = |what: String| Error::Corrupt { path: path.clone(), offset: None, what };
    let content = without_checksum(&bytes)
        .ok_or_else(|| damaged("the checksum does not match; move the file away to fetch it from another server".into()))?;

    let file = RecordFile::decode(content).map_err(|err| damaged(err.to_string()))?;
    if file.format > FORMAT {
        return Err(Error::Format { path, what: format!("format version {} is newer than this release's, {FORMAT}", file.format) });
    }
    Ok(Some(file))
}

/// Replaces the record file in a node's directory.
///
/// # Errors
/// `Io`.
pub(in crate::embed) fn write(dir: &Path, file: &RecordFile) -> Result<()> {
    write_whole(dir, FILE, &encode(file))
}

pub(super) fn encode(file: &RecordFile) -> Vec<u8> {
    with_checksum(RecordFile { format: FORMAT, ..file.clone() }.encode_to_vec())
}
