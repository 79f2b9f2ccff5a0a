//! Backups: on-demand and scheduled creation, verification, retention, and restore into a new cluster.
//!
//! ```
//! # fn main() -> Result<(), Box<dyn std::error::Error>> {
//! # tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
//! # let dir = tempfile::tempdir()?;
//! # let at = |name: &str| dir.path().join(name);
//! # let mut config = quorate::Config::default();
//! # config.data_dir = Some(at("data"));
//! # config.listen_client_urls.clear();
//! # config.listen_peer_urls.clear();
//! use quorate::backup::{BackupConfig, Backups, RestoreOptions, restore};
//!
//! let server = quorate::Server::start(config.clone()).await?;
//! server.client().put("volumes/a", "3 replicas").await?;
//!
//! let mut backup_config = BackupConfig::new(at("backups"));
//! backup_config.schedule = Some("0 */12 * * *".into());
//! let backups = Backups::start(&server, backup_config)?;
//! let backup = backups.back_up().await?; // and one at noon and at midnight
//! assert_eq!((backup.revision, backups.status().await?.backups), (2, vec![backup.clone()]));
//! backups.shutdown().await;
//! server.shutdown().await?;
//!
//! // Offline, and without the old cluster, whose data is moved aside.
//! let restored = restore(&backup.path, &RestoreOptions::new(at("data")))?;
//! assert!(restored.aside.is_some());
//! let server = quorate::Server::start(config).await?;
//! assert!(server.client().get("volumes/a").await?.is_some());
//! assert_eq!(server.client().revision(), 1_000_000_002);
//! # server.shutdown().await?;
//! # Ok(())
//! # })
//! # }
//! ```
//!
//! | file | purpose |
//! |---|---|
//! | `backup` | creates backups, one at a time, and reports the results |
//! | `schedule` | when the next backup is due |
//! | `store` | the store interface, and backup names |
//! | `location` | opens the store or backup at a path or URL |
//! | `directory` | a directory as a store: fsync, locking |
//! | `bucket`, `http` | an object store, and its HTTP client (cargo feature `object-store`) |
//! | `retention` | which backups are removed |
//! | `format` | the contents of a backup |
//! | `restorable` | reads a backup or etcd's data for a restore |
//! | `restore` | turns a backup into the data directory of a member of a new cluster |
//! | `inspect`, `salvage` | verifies a data directory, and saves its intact data |
//! | `check`, `export` | predicts the conversion of etcd's data directory, and reverses it |
//!
//! # Invariants
//! - One backup runs at a time. While it runs, on-demand backups wait and scheduled backups are skipped.
//! - A listed backup was synced, read back and verified when it was written. A failed backup, even on a full disk, leaves no files, reports
//!   the cause, and does not block later backups.
//! - No backup is removed before a new one is complete, so the store needs space for one more backup than the number retained.
//! - Metrics and health consider only backups of the member's or node's own cluster. Listings show all backups, each with its cluster.
//! - A directory shared by embedded nodes is locked per backup; other nodes wait a few seconds for the lock.
//! - Retention applies only to the cluster that was just backed up. Backups of a lost cluster stay until the operator removes them, because
//!   a restored or newly bootstrapped cluster has a different ID.
//!
//! # Caveats
//! - An object store is not locked. The leader runs scheduled backups; if two nodes back up at the same time, both backups are stored. See
//!   `bucket` for the guarantees.
//! - A backup is a copy of one member's data. Each member may back up to its own directory. A learner cannot, because it does not know how
//!   far it lags behind the leader.
//! - A restore loses all writes made after the backup, so systems that depend on those writes may be inconsistent with the store.

use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::SystemTime;

use tokio::runtime::Handle;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::client::Client;
use crate::config::BackupLocation;
use crate::error::{Error, Result};
use crate::metrics::Counters;
use crate::server::Server;
use crate::util::sync::lock;

#[cfg(feature = "object-store")]
mod bucket;
mod check;
mod directory;
mod export;
mod format;
#[cfg(feature = "object-store")]
mod http;
mod inspect;
mod location;
mod offline;
mod restorable;
mod restore;
mod retention;
mod salvage;
mod schedule;
mod store;

pub use crate::config::{BUMP_REVISION, BackupConfig, InspectOptions, JITTER_MAX, RestoreOptions, StoreOptions};
pub use crate::util::progress::Progress;
pub use check::{ImportCheck, check_import};
pub use export::{Exported, export};
pub use inspect::{Contents, Inspection, inspect};
pub(crate) use restore::restore_as;
pub use restore::{Restored, restore};
pub use salvage::Salvage;
pub use store::{BackupInfo, LastTry, Soundness};

use schedule::{Attempt, Schedule, sleep_until};
use store::BackupStore;

/// Bytes written to the store per batch. Reading from the member pauses until the batch is written.
const WRITE_BYTES: usize = 1 << 20;

/// How often a backup starts over after a remote member has broken it off. A member that has stopped, or has found damage, refuses the next
/// request, so the client turns to its next endpoint.
const RESTARTS_MAX: usize = 3;

/// The backups in a store.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Listing {
    /// The backups, oldest first.
    pub backups: Vec<BackupInfo>,
    /// The result of the last backup attempt; `None` if there has been no attempt.
    pub last_try: Option<LastTry>,
}

/// [`list_with`] without options.
///
/// # Errors
/// As [`list_with`].
pub fn list(dir: impl AsRef<Path>) -> Result<Listing> {
    list_with(dir, &StoreOptions::default())
}

/// Lists the backups in a directory or at an object store URL, reading only their headers. Blocks on disk or network I/O.
///
/// The [options](BackupConfig::store_options) override the object store's environment variables, and are ignored for a directory.
///
/// # Errors
/// `Io`; `Config` for an invalid URL or an unknown option.
pub fn list_with(dir: impl AsRef<Path>, options: &StoreOptions) -> Result<Listing> {
    let store = location::store_to_read(dir.as_ref(), options)?;
    Ok(Listing { backups: store.list()?, last_try: store.read_last_try() })
}

/// [`list_verified_with`] without options.
///
/// # Errors
/// As [`list_with`].
pub fn list_verified(dir: impl AsRef<Path>) -> Result<Listing> {
    list_verified_with(dir, &StoreOptions::default())
}

/// Like [`list_with`], but reads and verifies each backup in full, and reports the result in its [`soundness`](BackupInfo::soundness).
///
/// # Errors
/// As [`list_with`].
pub fn list_verified_with(dir: impl AsRef<Path>, options: &StoreOptions) -> Result<Listing> {
    let store = location::store_to_read(dir.as_ref(), options)?;
    let mut listing = Listing { backups: store.list()?, last_try: store.read_last_try() };
    for backup in &mut listing.backups {
        backup.soundness = match store.open(&backup.name).and_then(|source| format::verify(source, &backup.path)) {
            Ok(content) if content.header.revision == backup.revision => Soundness::Verified,
            Ok(content) => Soundness::Damaged(format!("it contains revision {}, which does not match its name", content.header.revision)),
            Err(err) => Soundness::Damaged(err.to_string()),
        };
    }
    Ok(listing)
}

/// Reads an etcd database as a restore does.
///
/// # Errors
/// The same errors as a restore.
#[cfg(fuzzing)]
pub fn read_etcd_database(path: &Path) -> Result<()> {
    crate::etcd_data::EtcdSnapshot::open(path, false)?.finish().map(drop)
}

/// Reads an etcd WAL as an import does.
///
/// # Errors
/// The same errors as an import.
#[cfg(fuzzing)]
pub fn read_etcd_log(dir: &Path) -> Result<()> {
    crate::etcd_data::EtcdLog::open(dir, 0, None, Vec::new())?.entries(None).try_for_each(|entry| entry.map(drop))
}

/// The creation time of a cluster's newest backup. Backups dated in the future are skipped, because their age is unknown.
pub(crate) fn newest(backups: &[BackupInfo], cluster_id: Option<u64>, now: SystemTime) -> Option<SystemTime> {
    let own = backups.iter().rev().filter(|backup| backup.cluster_id.is_some() && backup.cluster_id == cluster_id);
    own.map(|backup| backup.created).find(|created| *created <= now)
}

/// The state of [`Backups`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Status {
    /// The stored backups, oldest first.
    pub backups: Vec<BackupInfo>,
    /// The result of the last backup attempt, possibly by an earlier process; `None` if there has been no attempt.
    pub last_try: Option<LastTry>,
    /// Whether a backup is in progress.
    pub is_running: bool,
    /// When the next scheduled backup starts, including jitter, or a failed one is retried; `None` without a schedule.
    pub next: Option<SystemTime>,
}

/// Runs on-demand and scheduled backups until dropped. See the [module docs](self).
pub struct Backups {
    maker: Arc<BackupMaker>,
    runtime: Handle,
}

/// Returns whether this process is currently responsible for scheduled backups. This matters when several processes share a store.
pub(crate) type RunsSchedule = Arc<dyn Fn() -> bool + Send + Sync>;

struct BackupMaker {
    client: Client,
    config: BackupConfig,
    store: Arc<dyn BackupStore>,
    counters: Option<Arc<Counters>>,
    runs_schedule: RunsSchedule,
    /// Held during a backup. Scheduled backups are skipped while it is held.
    making: tokio::sync::Mutex<()>,
    /// Held while listing, so that an unresponsive store blocks only one thread.
    listing: tokio::sync::Mutex<()>,
    is_running: AtomicBool,
    last_try: Mutex<Option<LastTry>>,
    next: Mutex<Option<SystemTime>>,
    /// All tasks, including blocking ones. Shutdown waits for them.
    tasks: TaskTracker,
    stop: CancellationToken,
}

impl std::fmt::Debug for Backups {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Backups").field("config", &self.maker.config).finish_non_exhaustive()
    }
}

impl Backups {
    /// Locks the directory and starts the schedule, if any. Backups are reported in the server's metrics.
    ///
    /// Must be called on a tokio runtime, which runs the backup tasks. Does not contact an object store yet.
    ///
    /// # Errors
    /// `Config` for invalid settings, `Locked` if the directory is already in use for backups, and `Io` if it cannot be prepared.
    pub fn start(server: &Server, config: BackupConfig) -> Result<Backups> {
        Backups::exclusive(server.client(), config, Some((server.metrics().counters.clone(), server.cluster_id())))
    }

    /// Like [`start`](Self::start), for the member that an in-process or remote client is connected to. The member must run quorate,
    /// because an etcd snapshot is not accepted as a backup.
    ///
    /// # Errors
    /// The same errors as [`start`](Self::start).
    pub fn of(client: Client, config: BackupConfig) -> Result<Backups> {
        Backups::exclusive(client, config, None)
    }

    /// Like [`of`](Self::of), but in a directory that is shared with other processes and locked per backup. The directory need not exist
    /// yet. Scheduled backups run only if `runs_schedule` returns true when they are due.
    ///
    /// # Errors
    /// `Config` for invalid settings.
    pub(crate) fn shared(client: Client, config: BackupConfig, counters: Arc<Counters>, runs_schedule: RunsSchedule) -> Result<Backups> {
        config.validate()?;
        let stop = CancellationToken::new();
        let store = location::store(&config, true, &stop)?;
        counters.backups.begin(SystemTime::now(), None);
        Backups::run(client, config, Some(counters), (store, stop), None, runs_schedule)
    }

    /// Starts backups in a store that is not shared with other processes. `counters` holds a member's metrics and its cluster ID.
    fn exclusive(client: Client, config: BackupConfig, counters: Option<(Arc<Counters>, u64)>) -> Result<Backups> {
        config.validate()?;
        let stop = CancellationToken::new();
        let store = location::store(&config, false, &stop)?;
        let now = SystemTime::now();
        // An object store may be slow to respond, and must not block this thread.
        let is_remote = BackupLocation::is_object_store(&config.dir);
        let (backups, last_try) = if is_remote { (Vec::new(), None) } else { (store.list()?, store.read_last_try()) };
        if let Some((counters, cluster_id)) = &counters {
            counters.backups.begin(now, newest(&backups, Some(*cluster_id), now));
            counters.backups.expect(config.timetable()?, config.jitter);
        }
        let cluster_id = counters.as_ref().filter(|_| is_remote).map(|(_, cluster_id)| *cluster_id);
        let counters = counters.map(|(counters, _)| counters);
        let backups = Backups::run(client, config, counters, (store, stop), last_try, Arc::new(|| true))?;
        if let Some(cluster_id) = cluster_id {
            backups.spawn(|maker| async move { maker.count_existing(cluster_id).await });
        }
        Ok(backups)
    }

    fn run(
        client: Client,
        config: BackupConfig,
        counters: Option<Arc<Counters>>,
        (store, stop): (Arc<dyn BackupStore>, CancellationToken),
        last_try: Option<LastTry>,
        runs_schedule: RunsSchedule,
    ) -> Result<Backups> {
        let schedule = config.timetable()?.map(|timetable| Schedule::new(timetable, config.jitter));
        let runtime = Handle::try_current().map_err(|_| Error::Config("backups have to be started on a tokio runtime".into()))?;
        let maker = BackupMaker {
            client,
            config,
            store,
            counters,
            runs_schedule,
            making: Default::default(),
            listing: Default::default(),
            is_running: Default::default(),
            last_try: Mutex::new(last_try),
            next: Default::default(),
            tasks: TaskTracker::new(),
            stop,
        };
        let backups = Backups { maker: Arc::new(maker), runtime };
        if let Some(schedule) = schedule {
            backups.spawn(|maker| maker.follow(schedule));
        }
        Ok(backups)
    }

    /// Spawns a task that is cancelled on shutdown.
    fn spawn<F: Future<Output = ()> + Send + 'static>(&self, task: impl FnOnce(Arc<BackupMaker>) -> F) {
        let stop = self.maker.stop.clone();
        let task = task(self.maker.clone());
        self.maker.tasks.spawn_on(async move { stop.run_until_cancelled(task).await }, &self.runtime);
    }

    /// Creates a backup, after waiting for any backup in progress. The backup continues if the future is dropped.
    ///
    /// # Errors
    /// The errors of a linearizable read; `Io` if the backup cannot be stored, of the kind [`NoSpace`](crate::ErrorKind::NoSpace) if the
    /// disk is full; `Corrupt` if the backup does not read back as it was written; `Stopped` after [`shutdown`](Self::shutdown). A failed
    /// backup leaves no files.
    pub async fn back_up(&self) -> Result<BackupInfo> {
        let maker = self.maker.clone();
        let run = async move {
            let make = async {
                let _making = maker.making.lock().await;
                maker.attempt().await
            };
            maker.stop.run_until_cancelled(make).await.unwrap_or(Err(Error::Stopped))
        };
        self.maker.tasks.spawn_on(run, &self.runtime).await.map_err(join_error)?
    }

    /// Returns the stored backups and the current progress. [`list_with`] lists backups without a running server.
    ///
    /// # Errors
    /// `Io` if the stored backups cannot be listed.
    pub async fn status(&self) -> Result<Status> {
        let maker = self.maker.clone();
        let run = async move {
            let list = async {
                let _listing = maker.listing.lock().await;
                let store = maker.store.clone();
                maker.blocking(move || Ok((store.list()?, store.read_last_try()))).await
            };
            maker.stop.run_until_cancelled(list).await.unwrap_or(Err(Error::Stopped))
        };
        let (backups, stored) = self.runtime.spawn(run).await.map_err(join_error)??;
        // If the directory is shared, another process may have stored a newer result.
        let own = self.last_try();
        let last_try = if stored.as_ref().map(|last| last.at) > own.as_ref().map(|last| last.at) { stored } else { own };
        Ok(Status { backups, last_try, is_running: self.is_running(), next: *lock(&self.maker.next) })
    }

    /// Whether a backup is in progress.
    pub(crate) fn is_running(&self) -> bool {
        self.maker.is_running.load(Ordering::Relaxed)
    }

    /// The result of this process's last attempt, or the result that was stored when the process started.
    pub(crate) fn last_try(&self) -> Option<LastTry> {
        lock(&self.maker.last_try).clone()
    }

    /// Stops the schedule, cancels any backup in progress, and unlocks the directory.
    pub async fn shutdown(self) {
        self.close().await;
    }

    /// Like [`shutdown`](Self::shutdown), but takes `self` by reference. If the future is dropped, threads blocked on disk I/O keep
    /// running.
    pub(crate) async fn close(&self) {
        self.maker.stop.cancel();
        self.maker.tasks.close();
        self.maker.tasks.wait().await;
        self.maker.store.cleaned_up().await;
    }
}

impl Drop for Backups {
    fn drop(&mut self) {
        self.maker.stop.cancel();
    }
}

impl BackupMaker {
    /// Reports the age of the newest stored backup to the metrics.
    async fn count_existing(&self, cluster_id: u64) {
        let _listing = self.listing.lock().await;
        let store = self.store.clone();
        match (self.blocking(move || store.list()).await, &self.counters) {
            (Ok(backups), Some(counters)) => {
                let now = SystemTime::now();
                counters.backups.begin(now, newest(&backups, Some(cluster_id), now));
            }
            (Err(error), _) => tracing::warn!(%error, "cannot list the stored backups"),
            (Ok(_), None) => {}
        }
    }

    /// Runs backups when they are due.
    async fn follow(self: Arc<Self>, mut schedule: Schedule) {
        let mut after = SystemTime::now();
        let mut has_failed = false;
        loop {
            let Some(Attempt { due, is_retry }) = schedule.next(after, has_failed) else {
                tracing::warn!(schedule = self.config.schedule, "the backup schedule has no further times");
                *lock(&self.next) = None;
                return;
            };
            *lock(&self.next) = Some(due);
            if let Err(now) = sleep_until(due).await {
                // The clock was set back, perhaps by years. Schedule from the earlier time, so that no pending backup is skipped.
                after = after.min(now);
                continue;
            }
            has_failed = false;
            // A backup on request has made the retry unnecessary.
            if is_retry && lock(&self.last_try).as_ref().is_some_and(|last| last.outcome.is_ok()) {
                continue;
            }
            after = SystemTime::now();
            if !(self.runs_schedule)() {
                continue;
            }
            let Ok(_making) = self.making.try_lock() else {
                tracing::warn!("skipped a scheduled backup because another one is in progress");
                has_failed = is_retry;
                continue;
            };
            match self.attempt().await {
                Err(Error::Stopped) => {
                    *lock(&self.next) = None;
                    return;
                }
                outcome => has_failed = outcome.is_err(),
            }
            // Skip scheduled times that passed during the backup.
            after = SystemTime::now();
        }
    }

    /// Creates a backup and reports the result. The caller holds `making`.
    async fn attempt(&self) -> Result<BackupInfo> {
        let begun = SystemTime::now();
        self.is_running.store(true, Ordering::Relaxed);
        // Reset the flag even if this future is dropped.
        let _reset = ResetOnDrop(&self.is_running);
        let mut made = self.make(begun).await;
        for _ in 0..RESTARTS_MAX {
            let Err(Failure::Interrupted(error @ Error::Unavailable(_))) = &made else { break };
            tracing::warn!(%error, "restarting the backup");
            made = self.make(begun).await;
        }
        let made = made.map_err(|(Failure::Interrupted(error) | Failure::Other(error))| error);

        let counters = self.counters.as_ref().map(|counters| &counters.backups);
        match &made {
            Ok(made) => {
                tracing::info!(name = %made.name, revision = made.revision, bytes = made.bytes, took = ?begun.elapsed().ok(), "made a backup");
                self.remove_expired(made).await;
                if let Some(counters) = counters {
                    counters.made.inc();
                    counters.note(made.created);
                }
            }
            Err(error) => {
                tracing::error!(%error, dir = %self.config.dir.display(), "backup failed");
                if let Some(counters) = counters {
                    counters.fail(SystemTime::now(), error.to_string());
                }
            }
        }
        let last = LastTry { at: begun, outcome: made.as_ref().map(|made| made.name.clone()).map_err(Error::to_string) };
        *lock(&self.last_try) = Some(last.clone());
        let store = self.store.clone();
        if let Err(error) = self.blocking(move || store.write_last_try(&last)).await {
            tracing::warn!(%error, "cannot store the result of the backup");
        }
        made
    }

    async fn make(&self, begun: SystemTime) -> Result<BackupInfo, Failure> {
        let store = self.store.clone();
        let mut writer = self.blocking(move || store.create(begun)).await?;
        let min_revision = format::committed_revision(&self.client).await?;
        let mut source = self.client.backup().await?;
        let mut more = true;
        while more {
            let mut chunks = Vec::new();
            let mut bytes = 0;
            while more && bytes < WRITE_BYTES {
                match source.next().await.map_err(Failure::Interrupted)? {
                    Some(chunk) => {
                        bytes += chunk.len();
                        chunks.push(chunk);
                    }
                    None => more = false,
                }
            }
            // If this future is dropped, the blocking thread drops the writer, which removes its file.
            writer = self.blocking(move || chunks.iter().try_for_each(|chunk| writer.write(chunk)).map(|()| writer)).await?;
            self.config.progress.iter().for_each(|progress| progress.add(bytes));
        }
        drop(source);
        let stop = self.stop.clone();
        Ok(self.blocking(move || writer.finish(min_revision, &stop)).await?)
    }

    /// Runs work that blocks on the disk. It continues if the future is dropped.
    async fn blocking<T: Send + 'static>(&self, work: impl FnOnce() -> Result<T> + Send + 'static) -> Result<T> {
        self.tasks.spawn_blocking(work).await.map_err(join_error)?
    }

    /// Removes backups beyond the configured limits. Failed removals are retried after the next backup.
    async fn remove_expired(&self, newest: &BackupInfo) {
        let store = self.store.clone();
        let newest = newest.clone();
        let keep = self.config.keep;
        let keep_for = self.config.keep_for;
        let removed = self.blocking(move || {
            if keep == 0 && keep_for.is_none() {
                return Ok(());
            }
            let Some(cluster_id) = newest.cluster_id else { return Ok(()) };
            let backups = retention::of_cluster(store.list()?, cluster_id);
            let mut outcome = Ok(());
            for backup in retention::expired(&backups, &newest.name, keep, keep_for, SystemTime::now()) {
                match store.remove(&backup.name) {
                    Ok(()) => tracing::info!(name = %backup.name, "removed an old backup"),
                    // Keep going with the remaining backups.
                    Err(error) => outcome = outcome.and(Err(error)),
                }
            }
            outcome
        });
        if let Err(error) = removed.await {
            tracing::warn!(%error, "cannot remove old backups");
        }
    }
}

/// Why a backup was not made.
enum Failure {
    /// The member failed while it was sending its data.
    Interrupted(Error),
    Other(Error),
}

impl From<Error> for Failure {
    fn from(error: Error) -> Failure {
        Failure::Other(error)
    }
}

struct ResetOnDrop<'a>(&'a AtomicBool);

impl Drop for ResetOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(false, Ordering::Relaxed);
    }
}

fn join_error(err: tokio::task::JoinError) -> Error {
    if err.is_cancelled() { Error::Stopped } else { Error::Failed(format!("the backup task failed: {err}")) }
}
