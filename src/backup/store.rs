//! Where backups are stored: a [`BackupStore`] is a directory or, with the cargo feature `object-store`, a bucket.
//!
//! ```text
//! quorate-20261123T044012.345Z-r900.backup      complete and verified: only then does a file get this name
//! last-try                                      when a backup was last attempted, and the result
//! ```

use std::collections::BTreeMap;
use std::fs::File;
use std::io::Read;
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::time::{Duration, SystemTime};

use chrono::{DateTime, NaiveDateTime, SubsecRound, Utc};
use futures_util::future::BoxFuture;
use tokio_util::sync::CancellationToken;

use super::ancestry::Lineage;
use super::format::{BackupSource, Head};
use crate::error::{Error, Result};
use crate::telemetry::status::unix_ms;
use crate::util::sync::lock;

pub(super) const LAST_TRY: &str = "last-try";
pub(super) const PREFIX: &str = "quorate-";
pub(super) const SUFFIX: &str = ".backup";

/// Timestamp format of backup names. It sorts chronologically.
const TIME_FORMAT: &str = "%Y%m%dT%H%M%S%.3fZ";

/// The size of the `last-try` file. The file is padded with spaces so that it can be overwritten in place on a full disk. Long errors are
/// truncated.
pub(super) const LAST_TRY_BYTES: usize = 4096;

/// Maximum length of a stored error message. JSON escaping may expand each byte to six bytes.
const ERROR_BYTES: usize = 600;

/// A directory or bucket with backups. All methods may block.
pub(super) trait BackupStore: Send + Sync + 'static {
    /// The complete backups, oldest first. Only their beginnings are read.
    ///
    /// # Errors
    /// `Io` if the store cannot be listed.
    fn list(&self) -> Result<Vec<BackupInfo>>;

    /// Starts writing a backup with the start time `begun`, and removes unfinished backups. Only one backup may be written at a time.
    ///
    /// # Errors
    /// `Io` if the backup cannot be created.
    fn create(&self, begun: SystemTime) -> Result<Box<dyn BackupWriter>>;

    /// Opens a backup for reading.
    ///
    /// # Errors
    /// `Io` if the backup cannot be opened.
    fn open(&self, name: &str) -> Result<BackupSource>;

    /// Removes a backup, if it exists.
    ///
    /// # Errors
    /// `Io` if the backup cannot be removed.
    fn remove(&self, name: &str) -> Result<()>;

    /// Stores the result of the last attempt to make a backup.
    ///
    /// # Errors
    /// `Io` if the result cannot be written.
    fn write_last_try(&self, last: &LastTry) -> Result<()>;

    /// The stored result; `None` if it is missing or unreadable.
    fn read_last_try(&self) -> Option<LastTry>;

    /// During shutdown, waits briefly for unfinished backups to be removed. A directory has nothing to wait for, because it removes them
    /// when the writer is dropped.
    fn cleaned_up(&self) -> BoxFuture<'_, ()> {
        Box::pin(std::future::ready(()))
    }
}

/// A backup being written. Dropping it before it is finished discards it.
pub(super) trait BackupWriter: Send {
    /// # Errors
    /// `Io` if the write fails.
    fn write(&mut self, bytes: &[u8]) -> Result<()>;

    /// Syncs and verifies the backup, and gives it its final name. Fails if `stop` is cancelled first, or the revision is below
    /// `min_revision`.
    ///
    /// # Errors
    /// `Io` if storing fails; `Stopped` if `stop` is cancelled; `Failed` if the revision is too low; `Corrupt` or `Format` if the backup
    /// does not read back as it was written.
    fn finish(self: Box<Self>, min_revision: i64, stop: &CancellationToken) -> Result<BackupInfo>;
}

pub(super) fn open_file(path: &Path) -> Result<BackupSource> {
    Ok(Box::new(File::open(path).map_err(|err| Error::io("open", path, err))?))
}

/// A stored backup.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct BackupInfo {
    /// The backup's file name, or its object name under the bucket URL.
    pub name: String,
    /// The backup's path or URL, which can be passed to [`restore`](super::restore()).
    pub path: PathBuf,
    /// The time at which the backup started, to the millisecond.
    pub created: SystemTime,
    /// The ID of the cluster that was backed up, from the backup's header. `None` if the header cannot be read because the backup is
    /// damaged or not accessible.
    pub cluster_id: Option<u64>,
    /// The ID of the backup's [timeline](super#timelines). `None` if it is unreadable, or if the cluster had none, as before its upgrade
    /// from release 0.1.3.
    pub timeline: Option<u64>,
    /// The revision of the backup. Later writes are not in it.
    pub revision: i64,
    /// The backup's size in bytes.
    pub bytes: u64,
    /// Whether the backup's content is valid.
    pub soundness: Soundness,
    /// `None` if the beginning of the backup is unreadable.
    pub(super) lineage: Option<Lineage>,
}

impl BackupInfo {
    /// Builds the info from a backup's name, and marks the backup as verified when written. `None` if `name` is not a backup name.
    pub(super) fn of_name(name: &str, path: PathBuf, bytes: u64) -> Option<BackupInfo> {
        let (created, revision) = parse_name(name)?;
        let name = name.to_owned();
        let soundness = Soundness::WhenWritten;
        Some(BackupInfo { name, path, created, cluster_id: None, timeline: None, revision, bytes, soundness, lineage: None })
    }

    /// Adds the backup's origin.
    pub(super) fn with_head(self, Head { cluster_id, mut lineage }: Head) -> BackupInfo {
        if let Some(lineage) = &mut lineage {
            lineage.point.created_ms = unix_ms(self.created);
        }
        let timeline = lineage.as_ref().map(|lineage| lineage.point.timeline).filter(|id| *id != 0);
        BackupInfo { cluster_id: Some(cluster_id), timeline, lineage, ..self }
    }
}

/// The verification status of a backup.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Soundness {
    /// The backup was verified when it was written, and has not been read since. In a bucket, a backup is visible shortly before it is
    /// verified, and is removed if verification fails.
    WhenWritten,
    /// The backup has just been read and is valid.
    Verified,
    /// The backup has just been read and is damaged. The string describes the defect.
    Damaged(String),
}

/// The result of the last attempt to make a backup.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct LastTry {
    /// The start time of the attempt, to the second.
    pub at: SystemTime,
    /// The name of the new backup, or the error.
    pub outcome: std::result::Result<String, String>,
}

impl LastTry {
    /// Parses the content of `last-try`.
    pub(super) fn parse(text: &str) -> Option<LastTry> {
        let fields: serde_json::Value = serde_json::from_str(text).ok()?;
        let field = |name: &str| fields.get(name).and_then(serde_json::Value::as_str).map(str::to_owned);
        let at = SystemTime::UNIX_EPOCH.checked_add(Duration::from_secs(fields.get("at")?.as_u64()?))?;
        Some(LastTry { at, outcome: field("made").map(Ok).or_else(|| field("error").map(Err))? })
    }

    /// Formats the content of `last-try`, padded to the file's fixed size.
    pub(super) fn to_text(&self) -> String {
        let at = self.at.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_secs();
        let fields = match &self.outcome {
            Ok(made) => serde_json::json!({ "at": at, "made": made }),
            Err(error) => serde_json::json!({ "at": at, "error": error.get(..error.floor_char_boundary(ERROR_BYTES)) }),
        };
        let text = fields.to_string();
        let padding = " ".repeat(LAST_TRY_BYTES.saturating_sub(text.len() + 1));
        format!("{text}{padding}\n")
    }
}

/// A cache of the heads of backups. Backups are immutable, so each intact head is read once.
#[derive(Default)]
pub(super) struct Heads(Mutex<BTreeMap<String, Head>>);

impl Heads {
    /// Sorts the backups, oldest first, and adds their origins. Calls `read_head` on a cache miss. Evicts backups that are not in the list.
    ///
    /// # Errors
    /// The first error of `read_head`, which is not called again afterwards.
    pub fn complete(
        &self,
        mut backups: Vec<BackupInfo>,
        read_head: impl Fn(&BackupInfo) -> Result<Option<Head>>,
    ) -> Result<Vec<BackupInfo>> {
        backups.sort_by_key(|backup| (backup.created, backup.revision));
        let mut known = lock(&self.0).clone();
        let mut found = BTreeMap::new();
        let mut outcome = Ok(());
        let completed = backups.into_iter().map(|backup| {
            let head = match known.remove(&backup.name) {
                None if outcome.is_ok() => read_head(&backup).unwrap_or_else(|err| {
                    outcome = Err(err);
                    None
                }),
                head => head,
            };
            let Some(head) = head else { return backup };
            if head.lineage.is_some() {
                found.insert(backup.name.clone(), head.clone());
            }
            backup.with_head(head)
        });
        let completed = completed.collect();
        *lock(&self.0) = found;
        outcome.map(|()| completed)
    }
}

/// Reads and parses a `last-try` file.
pub(super) fn read_last_try(source: impl Read) -> Option<LastTry> {
    let mut text = String::new();
    source.take(LAST_TRY_BYTES as u64).read_to_string(&mut text).ok()?;
    LastTry::parse(&text)
}

/// Checks that a backup includes everything that was committed when it started.
pub(super) fn check_revision(revision: i64, min_revision: i64) -> Result<()> {
    if revision >= min_revision {
        return Ok(());
    }
    Err(Error::Failed(format!(
        "the member lags behind its cluster: its backup has revision {revision}, but the cluster had already committed {min_revision}"
    )))
}

pub(super) fn name(created: SystemTime, revision: i64) -> String {
    let created = DateTime::<Utc>::from(created).trunc_subsecs(3);
    format!("{PREFIX}{}-r{revision}{SUFFIX}", created.format(TIME_FORMAT))
}

pub(super) fn parse_name(name: &str) -> Option<(SystemTime, i64)> {
    let (time, revision) = name.strip_prefix(PREFIX)?.strip_suffix(SUFFIX)?.split_once("-r")?;
    let created = NaiveDateTime::parse_from_str(time, TIME_FORMAT).ok()?.and_utc();
    Some((created.into(), revision.parse().ok()?))
}

/// Returns a name that is not taken, with the timestamp `begun` or a few milliseconds later.
pub(super) fn free_name(begun: SystemTime, revision: i64, mut is_taken: impl FnMut(&str) -> Result<bool>) -> Result<String> {
    let mut created = begun;
    loop {
        let name = name(created, revision);
        if !is_taken(&name)? {
            return Ok(name);
        }
        created += Duration::from_millis(1);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_round_trip_and_are_ordered() {
        let begun = SystemTime::UNIX_EPOCH + Duration::from_millis(1_795_408_812_345);
        let text = name(begun, 900);
        assert_eq!(text, "quorate-20261123T044012.345Z-r900.backup");
        assert_eq!(parse_name(&text), Some((begun, 900)));
        for other in ["quorate-20261123T044012.345Z-r900", "quorate-2026-r1.backup", "quorate-20261323T044012.345Z-r9.backup", "LOCK"] {
            assert_eq!(parse_name(other), None, "{other}");
        }
        assert!(name(begun, 900) < name(begun + Duration::from_millis(1), 7));
    }
}
