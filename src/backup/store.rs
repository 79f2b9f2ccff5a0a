//! Where backups are stored: a [`BackupStore`] is a directory or, with the cargo feature `object-store`, a bucket.
//!
//! ```text
//! quorate-20261123T044012.345Z-r900.backup      complete and verified: only then does a file get this name
//! quorate-20261123T050000.000Z-r950.base.age    the same, made for continuous backups (`.base`), and encrypted (`.age`)
//! continuous/…                                  the shipped log: see `catalog`
//! last-try                                      when a backup was last attempted, and the result
//! ```
//!
//! Besides the trait, this module has the parts that both kinds of store use: the names of backups, their [`BackupInfo`], the format of
//! [`LastTry`], an encrypting writer, and the classification of a store's errors.

use std::fs::File;
use std::io::{self, Read, Write};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use chrono::{DateTime, NaiveDateTime, SubsecRound, Utc};
use futures_util::future::BoxFuture;
use tokio_util::sync::CancellationToken;

use super::ancestry::Lineage;
use super::format::{BackupSource, Head};
use super::keys::{ENCRYPTED, Encryptor, Keys};
use crate::error::{Error, Result};
use crate::proto::internal::TimelinePoint;
use crate::telemetry::status::unix_ms;
use crate::util::unix_time;

pub(super) const LAST_TRY: &str = "last-try";
pub(super) const PREFIX: &str = "quorate-";
pub(super) const SUFFIX: &str = ".backup";
const BASE_SUFFIX: &str = ".base";

/// The folder of the shipped log. It sorts before [`PREFIX`], so that a listing of the backups can skip it.
pub(super) const LOG_FOLDER: &str = "continuous";

/// The upper bound for listing a range of names: `:` follows `9` in ASCII, so it sorts after every name that begins with a digit.
pub(super) const AFTER_DIGITS: &str = ":";

/// Maximum objects in one listing of the log. That is two months of segments at an interval of 5 s, if none is ever removed. Beyond it,
/// listing fails.
pub(super) const LOG_OBJECTS_MAX: usize = if cfg!(test) { 500 } else { 1_000_000 };

/// The reason for a backup. Retention applies to each kind separately, so that the frequent base backups never displace the scheduled
/// backups.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum BackupKind {
    /// Scheduled, or made on demand.
    Regular,
    /// Made for continuous backups, as a starting point for the shipped log.
    Base,
}

impl BackupKind {
    /// The suffix of the name of a backup of this kind.
    pub fn suffix(self, keys: &Keys) -> String {
        let kind = if self == BackupKind::Base { BASE_SUFFIX } else { SUFFIX };
        [kind, if keys.encrypts() { ENCRYPTED } else { "" }].concat()
    }
}

/// Timestamp format of backup names. It sorts chronologically.
const TIME_FORMAT: &str = "%Y%m%dT%H%M%S%.3fZ";

/// The size of the `last-try` file. The file is padded with spaces so that it can be overwritten in place on a full disk.
pub(super) const LAST_TRY_BYTES: usize = 4096;

/// Maximum length of the error message in `last-try`; a longer one is truncated. It fits even if JSON escapes each byte as six bytes.
const ERROR_BYTES: usize = 600;

/// A directory or bucket with backups. All methods may block.
///
/// # Errors
/// Each method fails with `Io` if the store does.
pub(super) trait BackupStore: Send + Sync + 'static {
    /// The keys for the store's content.
    fn keys(&self) -> &Keys;

    /// Declares that the store has existed before. If the store is missing, it is then not created again.
    fn expect_present(&self) {}

    /// A counter that rises whenever the store responds, also during a long listing. It tells a slow store from a hung one.
    fn responses(&self) -> u64;

    /// The maximum number of requests that one reader has in flight.
    fn concurrency(&self) -> usize {
        1
    }

    /// The path or URL of an object.
    fn path(&self, name: &str) -> PathBuf;

    /// The complete backups, oldest first. Only the beginning of each is read, for its cluster and timeline.
    fn list(&self) -> Result<Vec<BackupInfo>>;

    /// Starts writing a backup with the start time `begun`, and removes unfinished backups. Only one backup may be written at a time.
    fn create(&self, begun: SystemTime, kind: BackupKind) -> Result<Box<dyn BackupWriter>>;

    /// Opens an object for reading its stored bytes.
    fn open_raw(&self, name: &str) -> Result<BackupSource>;

    /// Opens an object, and decrypts it if necessary.
    ///
    /// # Errors
    /// As [`Keys::decrypt`].
    fn open(&self, name: &str) -> Result<BackupSource> {
        self.keys().decrypt(self.open_raw(name)?, &self.path(name))
    }

    /// Whether an object exists.
    fn exists(&self, name: &str) -> Result<bool>;

    /// The full names of the folders and the objects directly in [`LOG_FOLDER`].
    fn list_log(&self) -> Result<Vec<String>>;

    /// The full names and the sizes of a folder's objects whose names, without the folder, sort within `names`.
    fn list_folder(&self, folder: &str, names: Range<&str>) -> Result<Vec<(String, u64)>>;

    /// Prepares a folder for [`put`](Self::put). A bucket needs none.
    fn create_folder(&self, _name: &str) -> Result<()> {
        Ok(())
    }

    /// Creates or replaces a small object, atomically and durably. This does not encrypt the bytes. If the store is a directory, this does
    /// not need the directory's lock, which the writer of a backup holds.
    fn put(&self, name: &str, bytes: Bytes) -> Result<()>;

    /// Removes an object, if it exists.
    fn remove(&self, name: &str) -> Result<()>;

    /// Stores the result of the last attempt to make a backup.
    fn write_last_try(&self, last: &LastTry) -> Result<()>;

    /// The stored result; `None` if it is missing or unreadable.
    fn read_last_try(&self) -> Option<LastTry> {
        let mut text = String::new();
        self.open_raw(LAST_TRY).ok()?.take(LAST_TRY_BYTES as u64).read_to_string(&mut text).ok()?;
        LastTry::parse(&text)
    }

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

    /// Syncs and verifies the backup, and gives it its final name. The backup's revision must be at least `min_revision`.
    ///
    /// # Errors
    /// `Io` if storing fails; `Stopped` if `stop` is cancelled first; `Failed` if the revision is too low; `Corrupt` or `Format` if the
    /// backup does not read back as it was written.
    fn finish(self: Box<Self>, min_revision: i64, stop: &CancellationToken) -> Result<BackupInfo>;
}

/// Encrypts a backup on its way to `writer`, if there is a key.
pub(super) fn encrypting(writer: Box<dyn BackupWriter>, keys: &Keys) -> Result<Box<dyn BackupWriter>> {
    if !keys.encrypts() {
        return Ok(writer);
    }
    Ok(Box::new(keys.encryptor(Ciphertext(writer)).map_err(Ciphertext::error)?))
}

/// Passes the output of an [`Encryptor`] to a store.
struct Ciphertext(Box<dyn BackupWriter>);

impl Ciphertext {
    /// Recovers the store's error, which `write` has wrapped in an `io::Error`.
    fn error(err: io::Error) -> Error {
        err.downcast().unwrap_or_else(|err| Error::io("encrypt", "the backup", err))
    }
}

impl Write for Ciphertext {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.write(bytes).map(|()| bytes.len()).map_err(io::Error::other)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl BackupWriter for Encryptor<Ciphertext> {
    fn write(&mut self, bytes: &[u8]) -> Result<()> {
        self.write_all(bytes).map_err(Ciphertext::error)
    }

    fn finish(self: Box<Self>, min_revision: i64, stop: &CancellationToken) -> Result<BackupInfo> {
        let Ciphertext(writer) = (*self).finish().map_err(Ciphertext::error)?;
        writer.finish(min_revision, stop)
    }
}

/// Whether an error says that an object or a directory does not exist.
pub(crate) fn is_missing(error: &Error) -> bool {
    matches!(error, Error::Io { source, .. } if source.kind() == io::ErrorKind::NotFound)
}

/// Whether a backup may be restored without an operator naming it. Once there is a key, only encrypted backups are trusted, because anyone
/// who can write to the store could forge a plain one.
pub(super) fn is_trusted(backup: &BackupInfo, has_key: bool) -> bool {
    backup.is_encrypted() || !has_key
}

/// The kind of error for an object in an archive tier, which is listed, but has to be retrieved before it can be read.
pub(super) const ARCHIVED: io::ErrorKind = io::ErrorKind::ResourceBusy;

pub(super) fn is_archived(error: &Error) -> bool {
    matches!(error, Error::Io { source, .. } if source.kind() == ARCHIVED)
}

/// Whether an error says that the store works, but refuses to return this object: it is archived, or access is denied.
pub(super) fn is_withheld(error: &Error) -> bool {
    is_archived(error) || matches!(error, Error::Io { source, .. } if source.kind() == io::ErrorKind::PermissionDenied)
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
    /// The ID of the backup's [timeline](super#timelines). `None` if it is unreadable, or if the cluster had none yet.
    pub timeline: Option<u64>,
    /// The revision of the backup. Later writes are not in it.
    pub revision: i64,
    /// The backup's size in bytes.
    pub bytes: u64,
    /// Whether the backup's content is valid.
    pub soundness: Soundness,
    /// The backup's place among the timelines; `None` if the beginning of the backup is unreadable.
    pub(super) lineage: Option<Lineage>,
    /// No write in the backup is later than this time, in milliseconds since 1970.
    pub(super) state_ms: u64,
}

impl BackupInfo {
    /// Builds the info from a backup's name, and marks the backup as verified when written. `None` if `name` is not a backup name.
    pub(super) fn of_name(name: &str, path: PathBuf, bytes: u64) -> Option<BackupInfo> {
        let (created, revision) = parse_name(name)?;
        let name = name.to_owned();
        let soundness = Soundness::WhenWritten;
        Some(BackupInfo {
            name,
            path,
            created,
            cluster_id: None,
            timeline: None,
            revision,
            bytes,
            soundness,
            lineage: None,
            state_ms: unix_ms(created),
        })
    }

    /// The backup's place in its timeline; all zero if it is unreadable.
    pub(super) fn point(&self) -> TimelinePoint {
        self.lineage.as_ref().map(|lineage| lineage.point).unwrap_or_default()
    }

    pub(super) fn is_encrypted(&self) -> bool {
        self.name.ends_with(ENCRYPTED)
    }

    pub(super) fn kind(&self) -> BackupKind {
        if self.name.trim_end_matches(ENCRYPTED).ends_with(BASE_SUFFIX) { BackupKind::Base } else { BackupKind::Regular }
    }

    /// Adds the cluster id and the lineage, which were read from the beginning of the backup.
    ///
    /// A backup has two times: its name says when it began, and its header says when the state was taken. `state_ms` gets the later of the
    /// two. `lineage.point.created_ms` holds the header's time on entry, and the name's time in the result.
    pub(super) fn with_head(self, Head { cluster_id, mut lineage }: Head) -> BackupInfo {
        let mut state_ms = self.state_ms;
        if let Some(lineage) = &mut lineage {
            state_ms = state_ms.max(lineage.point.created_ms);
            lineage.point.created_ms = unix_ms(self.created);
        }
        let timeline = lineage.as_ref().map(|lineage| lineage.point.timeline).filter(|id| *id != 0);
        BackupInfo { cluster_id: Some(cluster_id), timeline, lineage, state_ms, ..self }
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
    /// The backup could not be read: none of the given keys decrypts it, or the store has failed. The string says why.
    Unreadable(String),
    /// The backup is in an archive tier of its store, and cannot be read until it is retrieved from there.
    Archived,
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
        let at = unix_time::from_secs(fields.get("at")?.as_u64()?)?;
        Some(LastTry { at, outcome: field("made").map(Ok).or_else(|| field("error").map(Err))? })
    }

    /// Formats the content of `last-try`, padded to the file's fixed size.
    pub(super) fn to_text(&self) -> String {
        let at = unix_time::since_epoch(self.at).as_secs();
        let fields = match &self.outcome {
            Ok(made) => serde_json::json!({ "at": at, "made": made }),
            Err(error) => serde_json::json!({ "at": at, "error": error.get(..error.floor_char_boundary(ERROR_BYTES)) }),
        };
        let text = fields.to_string();
        let padding = " ".repeat(LAST_TRY_BYTES.saturating_sub(text.len() + 1));
        format!("{text}{padding}\n")
    }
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

pub(super) fn name(created: SystemTime, revision: i64, suffix: &str) -> String {
    let created = DateTime::<Utc>::from(created).trunc_subsecs(3);
    format!("{PREFIX}{}-r{revision}{suffix}", created.format(TIME_FORMAT))
}

pub(super) fn parse_name(name: &str) -> Option<(SystemTime, i64)> {
    let name = name.strip_suffix(ENCRYPTED).unwrap_or(name).strip_prefix(PREFIX)?;
    let (time, revision) = name.strip_suffix(SUFFIX).or_else(|| name.strip_suffix(BASE_SUFFIX))?.split_once("-r")?;
    let created = NaiveDateTime::parse_from_str(time, TIME_FORMAT).ok()?.and_utc();
    Some((created.into(), revision.parse().ok()?))
}

/// Returns a name that is not taken, with the timestamp `begun` or a few milliseconds later.
pub(super) fn free_name(begun: SystemTime, revision: i64, suffix: &str, mut is_taken: impl FnMut(&str) -> Result<bool>) -> Result<String> {
    let mut created = begun;
    loop {
        let name = name(created, revision, suffix);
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
        let text = name(begun, 900, SUFFIX);
        assert_eq!(text, "quorate-20261123T044012.345Z-r900.backup");
        assert_eq!(parse_name(&text), Some((begun, 900)));
        for other in ["quorate-20261123T044012.345Z-r900", "quorate-2026-r1.backup", "quorate-20261323T044012.345Z-r9.backup", "LOCK"] {
            assert_eq!(parse_name(other), None, "{other}");
        }
        assert!(name(begun, 900, SUFFIX) < name(begun + Duration::from_millis(1), 7, SUFFIX));
    }
}
