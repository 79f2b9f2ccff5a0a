//! The revision at which a restored cluster starts. It lies far above all revisions that the data directory or the backup store knows of,
//! so that no revision is reused for different data. The *bump* is the amount that is added to the backup's revision (`--bump-revision`).
//!
//! # Caveats
//! - If an earlier cluster has left neither a data directory nor a backup, its revisions are unknown. The operator then has to raise the
//!   bump.

use std::path::{Path, PathBuf};

use prost::Message;

use super::offline::scratch_dir;
use crate::config::BUMP_REVISION;
use crate::error::{Error, Result};
use crate::proto::internal::Applied;
use crate::storage::files;
use crate::storage::history::salvage::DamagedHistory;
use crate::storage::sled::DamagedStore;
use crate::util::shortage::if_usable;

/// Maximum initial revision. It leaves more revisions than a cluster can use up in practice.
pub(super) const REVISION_MAX: i64 = i64::MAX / 2;

/// The file in which a restored member keeps its first revision, for the case that its state becomes unreadable.
const RESTORED_AT: &str = "restored-at";

/// Returns the restored cluster's first revision, which is normally `backup + bump`. A bump of 0 keeps the backup's revision, whatever
/// `known` is.
///
/// With any other bump, the result must exceed the highest `known` revision by a margin: half of the bump or half of the default bump,
/// [`BUMP_REVISION`], whichever is less. If `backup + bump` does not, the result is `known + bump`, provided that `is_restored_alone`:
/// there is no separately restored member that would have to arrive at the same revision.
///
/// # Errors
/// `Config` if the revision is too large, or if `backup + bump` misses the margin and the member is not restored alone. Each member may
/// know different revisions, so the operator has to give all of them a larger bump.
pub(super) fn first_revision(backup: i64, known: i64, bump: u64, is_restored_alone: bool) -> Result<i64> {
    let above = |base: i64| {
        let revision = base.checked_add_unsigned(bump).filter(|revision| *revision <= REVISION_MAX);
        revision.ok_or_else(|| Error::Config(format!("bump-revision is {bump}; added to the revision {base} it exceeds the maximum")))
    };
    let planned = above(backup)?;
    let margin = bump.min(BUMP_REVISION).div_ceil(2);
    if bump == 0 || planned.saturating_sub_unsigned(margin) >= known {
        return Ok(planned);
    }
    if is_restored_alone {
        return above(known);
    }

    // Round up, so that all members are likely to suggest the same bump.
    let needed = (known.abs_diff(backup) + BUMP_REVISION / 2).next_multiple_of(BUMP_REVISION);
    Err(Error::Config(format!(
        "the data directory or the backup store knows of revision {known}, so a cluster that starts at {planned} could reuse revisions for \
         other data; restore every member with --bump-revision {needed}, or with the highest number that any of them asks for"
    )))
}

/// Records the first revision of a restored member.
pub(super) fn record(member: &Path, revision: i64) -> Result<()> {
    files::write_whole(member, RESTORED_AT, format!("{revision}\n").as_bytes())
}

/// The highest revision of the member in a data directory, and of the earlier members whose files were moved to subdirectories of it; 0 if
/// there are none. Unreadable files are skipped, and the result may miss the last seconds of writes. The members must not be running, and
/// are not changed.
///
/// # Errors
/// A [shortage](Error::is_shortage) of file descriptors or threads.
pub(super) fn known_in(data_dir: &Path) -> Result<i64> {
    let mut dirs = vec![data_dir.to_owned()];
    // Earlier members are set aside in the data directory, or inside `member` if that is on a disk of its own. A directory has the prefix
    // `changing-` until the replacement of its member is complete.
    for parent in [data_dir, &data_dir.join("member")] {
        for prefix in ["old-", "removed-", "changing-"] {
            dirs.extend(if_usable(files::list_with_prefix(parent, prefix))?.into_iter().flatten().map(|(_, path)| path));
        }
    }
    // A standalone member keeps its files in `member`, and an embedded node in `server/member`.
    let members: Vec<PathBuf> = dirs.iter().flat_map(|dir| [dir.join("member"), dir.join("server/member")]).collect();

    let mut revisions = Vec::new();
    for member in members {
        let path = member.join(RESTORED_AT);
        let recorded = if_usable(std::fs::read_to_string(&path).map_err(|err| Error::io("read", &path, err)))?;
        revisions.extend(recorded.and_then(|text| text.trim().parse::<i64>().ok()));

        let state = member.join("state");
        if state.is_dir() {
            let warn = |error: &Error| tracing::warn!(%error, "cannot read the revision of the previous data in {}", state.display());
            revisions.extend(if_usable(stored_revision(&state, data_dir).inspect_err(warn))?);
        }
    }
    Ok(revisions.into_iter().filter(|revision| *revision <= REVISION_MAX).max().unwrap_or(0))
}

/// Reads the revision of a state from a copy in `parent`, because sled writes to the files that it opens.
fn stored_revision(state: &Path, parent: &Path) -> Result<i64> {
    let scratch = scratch_dir(parent)?;
    let store = DamagedStore::open_copy_of_small_values(state, &scratch.path().join("copy"))?;
    let applied = DamagedHistory::open(store).and_then(|history| Applied::decode(history.applied()).ok());
    let missing = || Error::Corrupt { path: state.to_owned(), offset: None, what: "it has no readable position".into() };
    applied.map(|applied| applied.revision).ok_or_else(missing)
}

#[cfg(test)]
mod tests {
    use super::*;

    const BUMP: i64 = BUMP_REVISION as i64;

    #[test]
    fn revision_is_raised_only_if_the_margin_is_gone() {
        for (known, bump, first) in
            [(0, BUMP, BUMP + 7), (90_000, BUMP, BUMP + 7), (BUMP, BUMP, 2 * BUMP), (BUMP + 9, BUMP, 2 * BUMP + 9), (7, 1, 8), (BUMP, 0, 7)]
        {
            assert_eq!(first_revision(7, known, bump as u64, true).unwrap(), first, "{known} {bump}");
        }
    }

    #[test]
    fn one_of_several_members_is_told_a_bump_that_suffices() {
        for (known, needed) in [(BUMP / 2 + 8, 2 * BUMP), (BUMP + 9, 2 * BUMP), (5 * BUMP / 2 + 7, 3 * BUMP)] {
            let error = first_revision(7, known, BUMP_REVISION, false).unwrap_err().to_string();
            assert!(error.contains(&format!("--bump-revision {needed},")), "{error}");
            assert_eq!(first_revision(7, known, needed as u64, false).unwrap(), 7 + needed);
        }
    }
}
