//! The file `member/verdict`: a member's stored verdicts. After a recovery or a restore, the old cluster and the new one may come into
//! contact. A *verdict* says whether one of them joins the other, or whether the two have diverged. See [`recovery`](crate::recovery).
//!
//! Format 1 is a [`VerdictFile`], followed by its CRC-32C in four big-endian bytes.

use std::path::Path;

use prost::Message;

use super::files::{read_existing, with_checksum, without_checksum, write_whole};
use crate::error::{Error, Result};
use crate::proto::recovery::VerdictFile;
use crate::util::shortage::if_usable;

const FILE: &str = "verdict";
const FORMAT: u32 = 1;

/// Reads the file in a `member` directory. A file that is missing, unusable, or was written for a cluster other than `cluster_id` counts as
/// empty: the member then learns the verdicts again, from its peers or from the other cluster.
///
/// # Errors
/// `Io` during a [shortage](Error::is_shortage) of descriptors, which says nothing about the file.
pub(crate) fn read(member: &Path, cluster_id: u64) -> Result<VerdictFile> {
    let path = member.join(FILE);
    let empty = VerdictFile { format: FORMAT, cluster_id, ..VerdictFile::default() };
    let Some(read) = read_existing(&path).map_err(|err| Error::io("read", &path, err)).transpose() else { return Ok(empty) };
    let bytes = if_usable(read)?;

    Ok(match bytes.and_then(|bytes| VerdictFile::decode(without_checksum(&bytes)?).ok()) {
        Some(file) if file.format != FORMAT => {
            tracing::warn!(path = %path.display(), format = file.format, "ignoring a file in the format of a later release");
            empty
        }
        Some(file) if file.cluster_id == cluster_id => file,
        // The member was forced into a new cluster.
        Some(_) => empty,
        None => {
            tracing::warn!(path = %path.display(), "ignoring a file that is damaged or cannot be read");
            empty
        }
    })
}

/// Replaces the file.
///
/// # Errors
/// `Io`.
pub(crate) fn write(member: &Path, file: &VerdictFile) -> Result<()> {
    write_whole(member, FILE, &with_checksum(VerdictFile { format: FORMAT, ..file.clone() }.encode_to_vec()))
}

#[cfg(test)]
mod tests {
    use harness::{in_own_process, without_descriptors};

    use super::*;

    #[tokio::test]
    async fn damaged_file_counts_as_empty_but_a_shortage_does_not() {
        in_own_process(async {
            let dir = tempfile::tempdir().unwrap();
            write(dir.path(), &VerdictFile { cluster_id: 7, has_yielded: true, ..VerdictFile::default() }).unwrap();
            assert!(without_descriptors(|| read(dir.path(), 7)).unwrap_err().is_shortage());
            assert!(read(dir.path(), 7).unwrap().has_yielded);

            std::fs::write(dir.path().join(FILE), "damaged").unwrap();
            assert!(!read(dir.path(), 7).unwrap().has_yielded);
        })
        .await;
    }

    #[test]
    fn later_format_counts_as_empty() {
        let dir = tempfile::tempdir().unwrap();
        let later = VerdictFile { format: FORMAT + 1, cluster_id: 7, has_yielded: true, ..VerdictFile::default() };
        std::fs::write(dir.path().join(FILE), with_checksum(later.encode_to_vec())).unwrap();
        assert!(!read(dir.path(), 7).unwrap().has_yielded);
    }
}
