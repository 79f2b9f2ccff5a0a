//! The settings for making backups, restoring them, and inspecting a data directory. Backups are kept in a *store*, whose
//! [`BackupLocation`] has one of these forms:
//!
//! ```text
//! /mnt/backups              a directory
//! file:///mnt/backups       the same directory
//! s3://bucket/prefix        an object store: also gs://, az:// (cargo feature `object-store`)
//! ```

use std::collections::BTreeMap;
use std::fmt;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use croner::parser::CronParser;

use super::{Config, StoreCache, Url, without_user};
use crate::error::{Error, Result};
use crate::util::progress::Progress;
use crate::util::timetable::Timetable;

/// Maximum random delay of a scheduled backup: a day. [`BackupConfig::validate`] rejects a longer delay.
pub(crate) const JITTER_MAX: Duration = Duration::from_secs(24 * 60 * 60);

/// The valid intervals of continuous backups.
const CONTINUOUS_INTERVALS: std::ops::RangeInclusive<Duration> = Duration::from_millis(100)..=Duration::from_secs(3600);

/// The interval of continuous backups for a node or a standalone member that is given only a store.
const DEFAULT_INTERVAL: Duration = Duration::from_secs(5);

/// The default revision bump of a restore. It exceeds the number of revisions that any cluster writes between a backup and a failure.
/// etcd's documentation recommends the same value.
pub const BUMP_REVISION: u64 = 1_000_000_000;

/// Where backups are stored, when they are made, and which are retained.
///
/// ```
/// use quorate::backup::BackupConfig;
///
/// let mut config = BackupConfig::new("/var/backups/metadata");
/// config.schedule = Some("0 */12 * * *".into()); // at noon and at midnight, UTC
/// config.keep = 14;
/// config.validate()?;
///
/// config.schedule = Some("noon".into());
/// assert!(config.validate().unwrap_err().to_string().contains("\"noon\""));
/// # Ok::<(), quorate::Error>(())
/// ```
#[derive(Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct BackupConfig {
    /// The backup directory, created if necessary. With `Backups::start` it is exclusive to one member: a second process fails to open it.
    /// With `Backups::start_shared`, and for embedded nodes, it is shared, and locked for each backup.
    ///
    /// With the cargo feature `object-store`, this may also be the URL of an object store such as `s3://bucket/prefix`; see
    /// [`crate::backup`]. An object store is not locked, so several members may store backups there.
    pub dir: PathBuf,
    /// Object store options, which override the environment variables. Ignored for a directory.
    pub store_options: StoreOptions,
    /// When to make backups automatically: a cron expression of five fields (minute, hour, day, month, weekday), one of six fields with
    /// seconds first, a name such as `@daily`, or an interval such as `@every 12h`. Times are in UTC. With `None`, none are scheduled.
    /// Default: `None`.
    pub schedule: Option<String>,
    /// Maximum random delay of a scheduled backup, so that not all members read their disks at once; at most a day. Default: 5 s.
    pub jitter: Duration,
    /// The number of backups to keep; 0 keeps all. Older backups of the same [timeline](crate::backup#timelines) are removed once a new
    /// backup has been verified. Default: 5.
    pub keep: usize,
    /// Maximum age of a backup. Older backups, except the newest, are removed once a new backup has been verified. Default: `None` (no
    /// limit).
    pub keep_for: Option<Duration>,
    /// The interval at which new log entries are uploaded (*shipped*) to the backup store, from 100 ms to an hour; see [continuous
    /// backups](crate::backup#continuous-backups). Zero turns them off. `None`, the default, means 5 s for an embedded node without a
    /// [`schedule`](Self::schedule), and otherwise off.
    pub continuous: Option<Duration>,
    /// A [key file](crate::backup::create_key_file), which is read at the start. Its first key is used to encrypt, and any of its keys to
    /// decrypt. Requires the cargo feature `encryption`. Default: `None`.
    pub key_file: Option<PathBuf>,
    /// Counts the bytes that backups write. Default: `None`.
    pub progress: Option<Progress>,
    /// The [warning](Self::likely_mistake) about `dir` as it was given. It is saved because the mistake can no longer be seen once `dir`
    /// has been made absolute.
    pub(crate) misspelling: Option<String>,
    /// A cache of facts about an object store. The clones of these settings share it if it comes from `StoreCache::shared`.
    pub(crate) cache: StoreCache,
}

impl fmt::Debug for BackupConfig {
    /// Redacts any credentials in the URL.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let BackupConfig { dir, store_options, schedule, jitter, keep, keep_for, continuous, key_file, progress, misspelling: _, cache: _ } =
            self;
        let mut fields = f.debug_struct("BackupConfig");
        fields.field("dir", &redacted_location(dir)).field("store_options", store_options).field("schedule", schedule);
        fields.field("jitter", jitter).field("keep", keep).field("keep_for", keep_for);
        let key_file = key_file.as_deref().map(|path| if holds_key(path) { Path::new("<hidden>") } else { path });
        fields.field("continuous", continuous).field("key_file", &key_file).field("progress", progress).finish()
    }
}

impl BackupConfig {
    /// Creates a configuration that stores backups in `dir`. An embedded node then makes continuous backups, and
    /// [`Backups`](crate::backup::Backups) makes them only on demand.
    pub fn new(dir: impl Into<PathBuf>) -> Self {
        let store_options = StoreOptions::default();
        BackupConfig {
            dir: dir.into(),
            store_options,
            schedule: None,
            jitter: Duration::from_secs(5),
            keep: 5,
            keep_for: None,
            continuous: None,
            key_file: None,
            progress: None,
            misspelling: None,
            cache: StoreCache::default(),
        }
    }

    /// The interval of continuous backups, if they are on.
    pub(crate) fn interval(&self) -> Option<Duration> {
        self.continuous.filter(|interval| !interval.is_zero())
    }

    /// The settings with which a node or a standalone member makes backups. A store alone means continuous backups.
    pub(crate) fn unattended(&self) -> BackupConfig {
        let default = self.schedule.is_none().then_some(DEFAULT_INTERVAL);
        BackupConfig { continuous: self.continuous.or(default), ..self.clone() }
    }

    /// See [`BackupLocation::likely_mistake`].
    pub(crate) fn likely_mistake(&self) -> Option<String> {
        self.misspelling.clone().or_else(|| BackupLocation::likely_mistake(&self.dir))
    }

    /// Checks the settings.
    ///
    /// # Errors
    /// [`Error::Config`], which names the setting and its value.
    pub fn validate(&self) -> Result<()> {
        if self.dir.as_os_str().is_empty() {
            return Err(Error::Config("the directory of backups is empty; set it to a directory or URL".into()));
        }
        BackupLocation::parse(&self.dir)?;
        if self.jitter > JITTER_MAX {
            return Err(Error::Config(format!("the jitter of backups is {:?}; it must be at most {JITTER_MAX:?}", self.jitter)));
        }
        if self.keep_for.is_some_and(|age| age.is_zero()) {
            return Err(Error::Config("the maximum age of backups is 0; leave it unset for no limit".into()));
        }
        if let Some(interval) = self.interval().filter(|interval| !CONTINUOUS_INTERVALS.contains(interval)) {
            return Err(Error::Config(format!("the interval of continuous backups is {interval:?}; it must be from 100ms to 1h, or 0")));
        }
        self.key_file.as_deref().map(BackupConfig::check_key_file).transpose()?;
        self.timetable().map(drop)
    }

    /// Refuses a key that was given in place of its path, so that no error quotes it. A build without encryption refuses any key file.
    pub(crate) fn check_key_file(path: &Path) -> Result<()> {
        if holds_key(path) {
            return Err(Error::Config("the key file of backups is set to a key; save that in a file, and set the file's path".into()));
        }

        if cfg!(feature = "encryption") {
            return Ok(());
        }
        Err(Error::Config("this build does not support key files for backups (cargo feature `encryption`)".into()))
    }

    /// A warning if these settings are too weak for an automatic restore. The caller passes the names of the three settings for the
    /// message, because flags and environment variables have different names.
    pub(crate) fn self_restore_warning(&self, [restore, continuous, schedule]: [&str; 3]) -> Option<String> {
        match (self.unattended().interval(), &self.schedule) {
            (Some(_), _) => None,
            (None, Some(_)) => {
                Some(format!("{restore} is auto without {continuous}: a lost cluster cannot be told from an unreachable one"))
            }
            (None, None) => {
                Some(format!("{restore} is auto without {continuous} or {schedule}: no backups are made that it could restore"))
            }
        }
    }

    /// The parsed schedule.
    pub(crate) fn timetable(&self) -> Result<Option<Timetable>> {
        let Some(text) = &self.schedule else { return Ok(None) };
        let timetable = match text.trim().strip_prefix("@every ") {
            Some(interval) => super::parse_duration(interval.trim()).and_then(|interval| match interval.as_secs() {
                0 => Err("the interval must be at least 1s".into()),
                seconds => Ok(Timetable::Every(seconds)),
            }),
            // As in Kubernetes, `0/15` means `0-59/15`.
            None => CronParser::builder()
                .sloppy_ranges(true)
                .build()
                .parse(text)
                .map(|cron| Timetable::Cron(cron.into()))
                .map_err(|err| err.to_string()),
        };
        let expected = "write a cron expression such as 0 */12 * * *, or @every 12h";
        timetable.map(Some).map_err(|why| Error::Config(format!("the schedule of backups is {text:?}: {why}; {expected}")))
    }
}

/// Whether a setting holds a secret key, in the format of the `age` encryption tool, instead of a path.
fn holds_key(path: &Path) -> bool {
    path.to_string_lossy().contains("AGE-SECRET-KEY-") && !path.exists()
}

/// Options of an object store, by the names in the documentation of the crate `object_store`, such as `aws_access_key_id` or
/// `aws_endpoint`. `Debug` hides their values.
///
/// ```
/// use quorate::backup::{BackupConfig, StoreOptions};
///
/// let mut config = BackupConfig::new("/var/backups/metadata");
/// config.store_options = StoreOptions::new([("aws_secret_access_key", "hunter2")]);
/// assert!(!format!("{config:?}").contains("hunter2"));
/// ```
#[derive(Clone, Default, PartialEq, Eq)]
pub struct StoreOptions(BTreeMap<String, String>);

impl StoreOptions {
    /// Creates options from names and values. For a repeated name the last value wins.
    pub fn new<K: Into<String>, V: Into<String>>(options: impl IntoIterator<Item = (K, V)>) -> StoreOptions {
        StoreOptions(options.into_iter().map(|(name, value)| (name.into().to_ascii_lowercase(), value.into())).collect())
    }

    pub(super) fn iter_mut(&mut self) -> impl Iterator<Item = (&String, &mut String)> {
        self.0.iter_mut()
    }

    /// Returns the names with their values, which may be secret.
    #[cfg(feature = "object-store")]
    pub(crate) fn reveal(&self) -> impl Iterator<Item = (&str, &str)> {
        self.0.iter().map(|(name, value)| (name.as_str(), value.as_str()))
    }
}

impl fmt::Debug for StoreOptions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_set().entries(self.0.keys()).finish()
    }
}

/// The URL schemes of object stores.
const SCHEMES: [&str; 8] = ["s3", "s3a", "gs", "az", "azure", "abfs", "abfss", "https"];

/// The schemes in which the text before an `@` is a name, not a secret: `abfs://container@account`.
const WITH_ACCOUNT: [&str; 4] = ["az", "azure", "abfs", "abfss"];

/// Where backups are stored.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum BackupLocation {
    Directory(PathBuf),
    /// The URL of an object store, without a trailing slash.
    ObjectStore(String),
}

impl BackupLocation {
    /// Whether this is the valid URL of an object store.
    pub fn is_object_store(location: &Path) -> bool {
        matches!(Self::parse_text(location), Ok(BackupLocation::ObjectStore(_)))
    }

    /// Parses a directory or URL.
    ///
    /// # Errors
    /// `Config` if the location is invalid. The message omits any credentials in the URL.
    pub fn parse(location: &Path) -> Result<BackupLocation> {
        let wrong = |expected| Error::Config(format!("the location of backups is {:?}; {expected}", redacted_location(location)));
        Self::parse_text(location).map_err(wrong)
    }

    /// A warning if a location parses as a relative directory, but was probably meant as something else, such as `~/backups`, `s3:/bucket`
    /// or `host:/backups`. Only the first component counts, so a leading `./` avoids the warning.
    pub fn likely_mistake(location: &Path) -> Option<String> {
        let text = location.to_str().filter(|text| !text.contains("://"))?;
        let first = text.split('/').next()?;
        let intent = match text.split_once(':') {
            _ if first.starts_with('~') => "only a shell expands ~, so write the full path of the home directory".to_owned(),
            _ if !first.contains(':') => return None,
            Some(("file", path)) => format!("did you mean file:///{}?", path.trim_start_matches('/')),
            Some((scheme, rest)) if SCHEMES.contains(&scheme) => format!("did you mean {scheme}://{}?", rest.trim_start_matches('/')),
            _ => "to use another machine's directory, mount it and name the mount point".to_owned(),
        };
        Some(format!("the location of backups, {text:?}, is a local directory below the working directory; {intent}"))
    }

    /// Like [`parse`](Self::parse), but the error only describes the valid forms.
    pub fn parse_text(location: &Path) -> std::result::Result<BackupLocation, String> {
        let Some((scheme, rest)) = location.to_str().and_then(|text| text.split_once("://")) else {
            return Ok(BackupLocation::Directory(location.to_owned()));
        };
        let is_file = scheme == "file";
        if !is_file && !SCHEMES.contains(&scheme) {
            return Err(format!("it must be a directory, or a URL with the scheme file:// or one of {}://", SCHEMES.join("://, ")));
        }
        if rest.contains(['?', '#']) {
            return Err("it must be a URL without a query; set options and credentials by environment variables".into());
        }
        let (host, path) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
        if is_file {
            let path = percent_decoded(path).filter(|path| host.is_empty() && path.starts_with('/'));
            return path
                .map(|path| BackupLocation::Directory(path.into()))
                .ok_or_else(|| "it must be a URL such as file:///mnt/backups".into());
        }
        if let Some((user, _)) = host.split_once('@')
            && (user.contains(':') || !WITH_ACCOUNT.contains(&scheme))
        {
            return Err("it must be a URL without a user; set credentials by environment variables".into());
        }
        if host.is_empty() {
            return Err(format!("it must name a bucket, as {scheme}://bucket/prefix does"));
        }
        if !cfg!(feature = "object-store") {
            return Err("it must be a directory: this build does not support object stores (cargo feature `object-store`)".into());
        }
        Ok(BackupLocation::ObjectStore(format!("{scheme}://{}", rest.trim_end_matches('/'))))
    }
}

/// Formats a location for an error message, omitting any credentials in the URL.
pub(crate) fn redacted_location(location: &Path) -> String {
    let text = location.to_string_lossy();
    if !text.contains("://") {
        return text.into_owned();
    }
    let (before, query) = text.split_at(text.find(['?', '#']).unwrap_or(text.len()));
    let scheme = before.split_once("://").map_or("", |(scheme, _)| scheme);
    // `without_user` hides everything before an `@`, including a scheme that it does not know, such as `s3`. Put that back.
    let hidden = match without_user(before) {
        std::borrow::Cow::Owned(hidden) if !hidden.contains("://") => format!("{scheme}://{hidden}"),
        hidden => hidden.into_owned(),
    };
    format!("{hidden}{}", if query.is_empty() { "" } else { "?..." })
}

/// Decodes the percent-encoding of a URL's path.
fn percent_decoded(path: &str) -> Option<String> {
    let mut bytes = Vec::new();
    let mut rest = path.as_bytes();
    while let Some((first, tail)) = rest.split_first() {
        rest = tail;
        bytes.push(if *first == b'%' {
            let digits = std::str::from_utf8(rest.get(..2)?).ok()?;
            rest = rest.get(2..)?;
            u8::from_str_radix(digits, 16).ok()?
        } else {
            *first
        });
    }
    String::from_utf8(bytes).ok()
}

/// The settings of the member that a backup is restored to. The field names follow the flags of `etcdutl snapshot restore`.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct RestoreOptions {
    /// The member's data directory. Existing member data in this directory is [moved aside](crate::backup::Restored::aside).
    pub data_dir: PathBuf,
    /// The member's name. Default: `default`.
    pub name: String,
    /// All members of the new cluster as `name=url,name=url`. Restore every member with the same file and the same list. If empty, the
    /// cluster has only this member.
    pub initial_cluster: String,
    /// The member's peer URLs. If empty, its URLs in `initial_cluster` are used, or else `http://localhost:2380`.
    pub initial_advertise_peer_urls: Vec<Url>,
    /// Distinguishes the new cluster from others with the same members. Default: `etcd-cluster`.
    pub initial_cluster_token: String,
    /// The ids of all members by name. Set only when this member alone is restored. The other members then get the data from it.
    pub(crate) member_ids: BTreeMap<String, u64>,
    /// The amount to add to the backup's revision, so that revisions that clients have seen are not reused. 0 always keeps the backup's
    /// revision. Default: [`BUMP_REVISION`].
    ///
    /// If the existing data directory or the backup store shows that the old cluster has come close to the bumped revision, a single-member
    /// restore adds the amount to the highest known revision instead. A restore of several members is refused in that case.
    pub bump_revision: u64,
    /// Whether to mark all earlier revisions as compacted, so that existing watches are cancelled. Must be set if and only if the revision
    /// is bumped. Default: true.
    pub mark_compacted: bool,
    /// Options of the object store that holds the backup, which override the environment variables. Ignored for a file.
    pub store_options: StoreOptions,
    /// The [key file](BackupConfig::key_file) for encrypted backups. Default: `None`.
    pub key_file: Option<PathBuf>,
    /// Whether to restore the latest state of a store: a backup, and the log that was shipped after it. The source of the restore is then
    /// either the store itself, or the backup in it from which to start. Default: false.
    pub latest: bool,
    /// As [`latest`](Self::latest), but restores the state right after this revision was written. Default: `None`.
    pub to_revision: Option<i64>,
    /// As [`latest`](Self::latest), but restores the last state that is known to precede this time, by the clocks of the members that
    /// saved it. Default: `None`.
    pub to_time: Option<SystemTime>,
    /// Set for an automatic restore or a recovery: the last log index that the store had when the restore was planned. The shipped log is
    /// replayed up to its first gap, and must reach at least this index.
    pub(crate) planned_index: Option<u64>,
    /// As [`BackupConfig::cache`].
    pub(crate) cache: StoreCache,
    /// The backup store that is configured for the restored member, which need not be the source of the restore. It may show that the old
    /// cluster has reached later revisions than the source does; see `bump_revision`.
    pub(crate) own_store: Option<PathBuf>,
    /// If an embedded node is restored, the peer URLs in its `JOIN` setting.
    pub(crate) join_urls: Vec<String>,
    /// Whether to accept an etcd database with a missing or wrong checksum, such as a copied `member/snap/db`. Default: false.
    pub skip_hash_check: bool,
    /// The member's WAL directory, as in [`Config::wal_dir`]; it must not contain a log yet. `None`: inside the data directory.
    pub wal_dir: Option<PathBuf>,
    /// When importing from etcd, the value of etcd's `--wal-dir` flag, if it was set.
    pub etcd_wal_dir: Option<PathBuf>,
    /// When importing from etcd, the value of etcd's `--max-learners` flag, which decides the outcome of membership changes in its WAL.
    /// Default: 1.
    pub etcd_max_learners: usize,
    /// Whether the restored cluster replaces the lost one. The lost cluster's embedded nodes, or its members with `initial-cluster-state`
    /// set to `auto`, then move their old data aside and join the restored cluster. A restore over a standalone member's directory implies
    /// this option if `initial_cluster` is that of the member's old cluster. If the option is neither set nor implied, the restore makes an
    /// independent copy, which affects no cluster. Default: false.
    pub rejoin: bool,
    /// Whether a backup with authentication may be restored to an embedded node with certificate files. Nodes have no users, so every
    /// certificate from their CA then has full access. Default: false.
    pub drop_users: bool,
    /// Counts the bytes of data that the restore has copied. Default: `None`.
    pub progress: Option<Progress>,
}

impl RestoreOptions {
    /// Options for a single-member cluster in this directory.
    pub fn new(data_dir: impl Into<PathBuf>) -> Self {
        let Config { name, initial_cluster_token, .. } = Config::default();
        RestoreOptions {
            data_dir: data_dir.into(),
            name,
            initial_cluster: String::new(),
            initial_advertise_peer_urls: Vec::new(),
            initial_cluster_token,
            member_ids: BTreeMap::new(),
            bump_revision: BUMP_REVISION,
            mark_compacted: true,
            store_options: StoreOptions::default(),
            key_file: None,
            latest: false,
            to_revision: None,
            to_time: None,
            planned_index: None,
            cache: StoreCache::default(),
            own_store: None,
            join_urls: Vec::new(),
            skip_hash_check: false,
            wal_dir: None,
            etcd_wal_dir: None,
            etcd_max_learners: 1,
            rejoin: false,
            drop_users: false,
            progress: None,
        }
    }

    /// Whether the restore chooses a state from a store, instead of reading one file.
    pub fn chooses_state(&self) -> bool {
        self.latest || self.to_revision.is_some() || self.to_time.is_some()
    }

    /// All peer URLs that these options name, sorted. They tell this cluster's backups from those of a restored copy of the cluster that
    /// ran on other machines.
    pub(crate) fn peer_urls(&self) -> Vec<String> {
        let config = Config { initial_cluster: self.initial_cluster.clone(), ..Config::default() };
        let listed = config.initial_members().unwrap_or_default().into_iter().flat_map(|(_, urls)| urls);
        let urls = listed.chain(self.initial_advertise_peer_urls.iter().cloned()).map(|url| url.to_string());
        urls.chain(self.join_urls.iter().cloned()).collect::<std::collections::BTreeSet<_>>().into_iter().collect()
    }

    /// Gives the restore the member's own store, with its credentials and keys.
    pub(crate) fn set_own_store(&mut self, store: &BackupConfig) {
        self.own_store = Some(store.dir.clone());
        self.set_credentials(store);
    }

    /// Gives the restore the credentials and keys of a store. A key file that is already set takes precedence.
    pub(crate) fn set_credentials(&mut self, store: &BackupConfig) {
        self.store_options = store.store_options.clone();
        self.key_file = self.key_file.take().or_else(|| store.key_file.clone());
        self.cache = store.cache.clone();
    }

    /// The settings with which this restore reads a store.
    pub(crate) fn store_config(&self, location: &Path) -> BackupConfig {
        let RestoreOptions { store_options, key_file, progress, cache, .. } = self.clone();
        BackupConfig { store_options, key_file, progress, cache, ..BackupConfig::new(location) }
    }

    /// Returns the validated configuration for bootstrapping the restored member.
    ///
    /// # Errors
    /// [`Error::Config`], as for [`Config::validate_bootstrap`], or if `mark_compacted` is inconsistent with `bump_revision`.
    pub(crate) fn bootstrap_config(&self) -> Result<Config> {
        let mut config = Config { data_dir: Some(self.data_dir.clone()), name: self.name.clone(), ..Config::default() };
        config.wal_dir.clone_from(&self.wal_dir);
        config.listen_client_urls.clear();
        config.listen_peer_urls.clear();
        config.initial_cluster.clone_from(&self.initial_cluster);
        config.initial_advertise_peer_urls.clone_from(&self.initial_advertise_peer_urls);
        config.initial_cluster_token.clone_from(&self.initial_cluster_token);
        config.member_ids.clone_from(&self.member_ids);
        // A restore connects to no peer, so it needs no certificates even if the peer URLs use https.
        config.validate_names_and_urls()?;
        config.validate_bootstrap()?;
        match (self.bump_revision > 0, self.mark_compacted) {
            (true, false) => Err(Error::Config("mark-compacted is required if bump-revision is greater than 0".into())),
            (false, true) => Err(Error::Config("mark-compacted is not allowed if bump-revision is 0".into())),
            _ => Ok(config),
        }
    }
}

/// A data directory to [inspect](crate::backup::inspect()).
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct InspectOptions {
    /// The data directory of a member, or of an embedded node.
    pub data_dir: PathBuf,
    /// The member's WAL directory. If `None`, the directory used at the last start is inspected.
    pub wal_dir: Option<PathBuf>,
    /// A new file to save the recoverable data to, as a backup. If `None`, the inspection only produces a report.
    pub save: Option<PathBuf>,
    /// Whether to recover the intact records of a damaged state, although keys may then be stale or missing. This needs space for a second
    /// copy of the state. Default: false.
    pub salvage: bool,
}

impl InspectOptions {
    /// Creates options that report on `data_dir` and save nothing.
    pub fn new(data_dir: impl Into<PathBuf>) -> Self {
        InspectOptions { data_dir: data_dir.into(), wal_dir: None, save: None, salvage: false }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_name_the_setting() {
        type Change = fn(&mut BackupConfig);
        let cases: &[(Change, &str)] = &[
            (|c| c.dir = PathBuf::new(), "directory of backups is empty"),
            (|c| c.jitter = JITTER_MAX + Duration::from_secs(1), "jitter of backups is 86401s"),
            (|c| c.keep_for = Some(Duration::ZERO), "maximum age of backups is 0"),
            (|c| c.continuous = Some(Duration::from_millis(1)), "interval of continuous backups is 1ms"),
            (|c| c.schedule = Some(String::new()), "schedule of backups is \"\""),
            (|c| c.schedule = Some("* * * *".into()), "\"* * * *\""),
            (|c| c.schedule = Some("@every 10ms".into()), "at least 1s"),
            (|c| c.schedule = Some("60 * * * *".into()), "\"60 * * * *\""),
        ];
        for (change, want) in cases {
            let mut config = BackupConfig::new("/backups");
            change(&mut config);
            let text = config.validate().unwrap_err().to_string();
            assert!(text.contains(want), "{text}");
        }
        for schedule in ["@daily", "0 */12 * * *", "*/5 * * * * *", "30 2 * * MON-FRI"] {
            BackupConfig { schedule: Some(schedule.into()), ..BackupConfig::new("/backups") }.validate().unwrap();
        }
    }

    #[test]
    fn store_alone_means_continuous_backups() {
        let second = Duration::from_secs(1);
        for (continuous, schedule, interval) in [
            (None, None, Some(DEFAULT_INTERVAL)),
            (None, Some("@daily"), None),
            (Some(Duration::ZERO), None, None),
            (Some(second), Some("@daily"), Some(second)),
        ] {
            let config = BackupConfig { continuous, schedule: schedule.map(Into::into), ..BackupConfig::new("/backups") };
            config.validate().unwrap();
            assert_eq!(config.unattended().interval(), interval, "{config:?}");
        }
    }

    #[test]
    fn location_is_directory_or_url() {
        for (text, path) in [("/b", "/b"), ("b/c", "b/c"), ("file:///b%20c/d", "/b c/d"), ("s3:/b", "s3:/b")] {
            assert_eq!(BackupLocation::parse_text(Path::new(text)), Ok(BackupLocation::Directory(path.into())), "{text}");
        }
        let stores =
            ["s3://bucket", "s3://bucket/a/b", "gs://bucket/a", "az://container/a", "abfss://files@account.dfs.core.windows.net/a"];
        for text in stores {
            let found = BackupLocation::parse_text(Path::new(&format!("{text}/")));
            if cfg!(feature = "object-store") {
                assert_eq!(found, Ok(BackupLocation::ObjectStore(text.into())));
            } else {
                assert!(found.unwrap_err().contains("cargo feature `object-store`"));
            }
        }
        for (text, right) in [
            ("ftp://a/b", "s3://"),
            ("memory:///", "s3://"),
            ("file://host/b", "file:///mnt/backups"),
            ("file:///b%2", "file:///mnt/backups"),
            ("s3:///b", "name a bucket"),
            ("s3://key@bucket", "without a user"),
            ("az://container:hunter2@account/b", "without a user"),
            ("https://a.blob.core.windows.net/c?sig=hunter2", "without a query"),
        ] {
            let mut config = BackupConfig::new(text);
            config.store_options = StoreOptions::new([("AWS_SECRET_ACCESS_KEY", "hunter2")]);
            let why = config.validate().unwrap_err().to_string();
            assert!(why.contains(right) && !why.contains("hunter2") && !why.contains("key@"), "{why}");
            let debug = format!("{config:?}");
            assert!(debug.contains("aws_secret_access_key") && !debug.contains("hunter2") && !debug.contains("key@"), "{debug}");
        }
    }

    #[test]
    fn misspelled_location_names_the_likely_intent() {
        for (text, intent) in [
            ("s3:/bucket/a", "did you mean s3://bucket/a?"),
            ("gs:bucket", "did you mean gs://bucket?"),
            ("file:/mnt/b", "did you mean file:///mnt/b?"),
            ("nas:/export", "mount it"),
            ("~/backups", "home directory"),
        ] {
            let warning = BackupLocation::likely_mistake(Path::new(text)).unwrap();
            assert!(warning.contains(intent), "{warning}");
        }
        for text in ["backups", "/mnt/nas:/export", "./s3:/bucket", "./~", "backups/12:00", "s3://bucket", "file:///b"] {
            assert_eq!(BackupLocation::likely_mistake(Path::new(text)), None, "{text}");
        }
    }

    #[test]
    fn mark_compacted_must_match_bump_revision() {
        let options = RestoreOptions::new("/data");
        options.bootstrap_config().unwrap();
        for (bump, mark, fine) in [(0, true, false), (7, false, false), (0, false, true), (7, true, true)] {
            let options = RestoreOptions { bump_revision: bump, mark_compacted: mark, ..options.clone() };
            assert_eq!(options.bootstrap_config().is_ok(), fine, "{bump} {mark}");
        }
        let options = RestoreOptions { initial_cluster: "other=http://127.0.0.1:1".into(), ..options };
        assert!(options.bootstrap_config().unwrap_err().to_string().contains("\"default\""));
    }
}
