//! Backups: made on demand and on a schedule, verified, retained for a time, and restored as a new cluster.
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
//! | file | job |
//! |---|---|
//! | `mod` | makes the backups, one at a time, and reports the results |
//! | `schedule` | when the next one is due |
//! | `store` | the interface of a store, and the names in it |
//! | `directory` | a directory as a store: fsync, locking |
//! | `bucket`, `http` | an object store, and its HTTP client (cargo feature `object-store`) |
//! | `retention` | which backups are removed |
//! | `format` | what a backup contains |
//! | `etcd`, `etcd_log` | snapshots and data directories of etcd |
//! | `restore` | from a backup to the data directory of a new cluster |
//!
//! # Invariants
//! - One backup is made at a time. A requested one waits for the one in progress; a scheduled one is skipped.
//! - A listed backup was synced, read back and verified when it was written. A backup that fails, above all on a full disk, leaves no files,
//!   reports why, and does not prevent later ones.
//! - No backup is removed before a new one is complete, so there must be space for one more than are retained.
//! - The metrics and health of a member or node count the backups of its own cluster. Listings have all, with the cluster of each.
//! - A directory that nodes of the embedded mode share is locked for each backup; the others wait a few seconds for it.
//! - Only backups of the cluster that was just backed up are counted and removed. Those of a lost cluster stay until the operator removes them: a
//!   restored or newly bootstrapped cluster has another ID.
//!
//! # Caveats
//! - An object store is not locked. The leader makes the scheduled backups; if two nodes make one at the same time, there are two. `bucket`
//!   describes its guarantees.
//! - A backup is the copy that one member has on its disk. Each member may make its own, in a directory of its own; a learner may not, because it
//!   does not know how far it lags behind.
//! - Writes after the backup are lost in a restore, and systems that depend on them may be inconsistent with the store.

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
use crate::lock::lock;
use crate::metrics::Counters;
use crate::server::Server;

#[cfg(feature = "object-store")]
mod bucket;
mod directory;
mod etcd;
mod etcd_log;
mod format;
#[cfg(feature = "object-store")]
mod http;
mod inspect;
mod offline;
mod replace;
mod restore;
mod retention;
mod schedule;
mod store;

pub use crate::config::{BUMP_REVISION, BackupConfig, InspectOptions, JITTER_MAX, RestoreOptions, StoreOptions};
pub use inspect::{Contents, Inspection, inspect};
pub(crate) use replace::free_names;
pub(crate) use restore::restore_as;
pub use restore::{Restored, restore};
pub use store::{BackupInfo, LastTry, Soundness};

use schedule::{Schedule, sleep_until};
use store::BackupStore;

/// Bytes that are written to the store at once. Beyond it reading from the member pauses until they are written.
const WRITE_BYTES: usize = 1 << 20;

/// The backups in a store.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Listing {
    /// The backups, oldest first.
    pub backups: Vec<BackupInfo>,
    /// The result of the last attempt to make one; `None` before the first.
    pub last_try: Option<LastTry>,
}

/// Lists the backups in a directory, or at the URL of an object store, and reads only their headers. It blocks on disk or network.
///
/// # Errors
/// `Io`; `Config` for an invalid URL.
pub fn list(dir: impl AsRef<Path>) -> Result<Listing> {
    list_with(dir, &StoreOptions::default())
}

/// As [`list`], with [options](BackupConfig::store_options) of the object store, which take precedence over its environment variables. They are
/// not used for a directory.
///
/// # Errors
/// As [`list`]; `Config` for an unknown option.
pub fn list_with(dir: impl AsRef<Path>, options: &StoreOptions) -> Result<Listing> {
    let store = store::store_to_read(dir.as_ref(), options)?;
    Ok(Listing { backups: store.list()?, last_try: store.read_last_try() })
}

/// As [`list`], but reads and verifies each backup completely. It blocks for as long as that takes.
///
/// # Errors
/// `Io` for the directory. Whether a backup is damaged or cannot be read is in its [`soundness`](BackupInfo::soundness).
pub fn list_verified(dir: impl AsRef<Path>) -> Result<Listing> {
    list_verified_with(dir, &StoreOptions::default())
}

/// As [`list_verified`], with options of the object store as in [`list_with`].
///
/// # Errors
/// As [`list_verified`]; `Config` for an unknown option.
pub fn list_verified_with(dir: impl AsRef<Path>, options: &StoreOptions) -> Result<Listing> {
    let store = store::store_to_read(dir.as_ref(), options)?;
    let mut listing = Listing { backups: store.list()?, last_try: store.read_last_try() };
    for backup in &mut listing.backups {
        backup.soundness = match store.open(&backup.name).and_then(|source| format::verify(source, &backup.path)) {
            Ok(content) if content.header.revision == backup.revision => Soundness::Verified,
            Ok(content) => Soundness::Damaged(format!("it contains revision {}, not that of its name", content.header.revision)),
            Err(err) => Soundness::Damaged(err.to_string()),
        };
    }
    Ok(listing)
}

/// Reads a database of etcd as a restore does.
///
/// # Errors
/// Those of a restore.
#[cfg(fuzzing)]
pub fn read_etcd_database(path: &Path) -> Result<()> {
    etcd::EtcdSnapshot::open(path, false)?.finish().map(drop)
}

/// Reads a log of etcd as an import does.
///
/// # Errors
/// Those of an import.
#[cfg(fuzzing)]
pub fn read_etcd_log(dir: &Path) -> Result<()> {
    etcd_log::EtcdLog::open(dir, 0, Vec::new())?.for_each(&mut |_| Ok(()))
}

/// When the newest backup of a cluster was made. Backups from the future are skipped: their age is unknown.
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
    /// The result of the last attempt to make one, also by an earlier process; `None` before the first.
    pub last_try: Option<LastTry>,
    /// Whether one is being made.
    pub is_running: bool,
    /// When the next scheduled one begins, including its random delay; `None` without a schedule.
    pub next: Option<SystemTime>,
}

/// Makes backups until it is dropped. See the [module](self).
pub struct Backups {
    maker: Arc<BackupMaker>,
    runtime: Handle,
}

/// Whether this process makes the scheduled backups at the moment, if several could.
pub(crate) type RunsSchedule = Arc<dyn Fn() -> bool + Send + Sync>;

struct BackupMaker {
    client: Client,
    config: BackupConfig,
    store: Arc<dyn BackupStore>,
    counters: Option<Arc<Counters>>,
    runs_schedule: RunsSchedule,
    /// Locked while a backup is made; a scheduled one is skipped then.
    making: tokio::sync::Mutex<()>,
    /// Locked while the store is listed: if it does not answer, only one thread waits for it.
    listing: tokio::sync::Mutex<()>,
    is_running: AtomicBool,
    last_try: Mutex<Option<LastTry>>,
    next: Mutex<Option<SystemTime>>,
    /// All tasks, also those that block on the disk. The shutdown waits for them.
    tasks: TaskTracker,
    stop: CancellationToken,
}

impl std::fmt::Debug for Backups {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Backups").field("config", &self.maker.config).finish_non_exhaustive()
    }
}

impl Backups {
    /// Locks the directory, and starts the schedule, if there is one. The server's metrics include the backups.
    ///
    /// Call it on a tokio runtime, which does the work that is not the server's. An object store is not contacted yet.
    ///
    /// # Errors
    /// `Config`; `Locked` if backups are made in that directory already; `Io`.
    pub fn start(server: &Server, config: BackupConfig) -> Result<Backups> {
        Backups::exclusive(server.client(), config, Some((server.metrics().counters.clone(), server.cluster_id())))
    }

    /// As [`start`](Self::start), for the member that a client is connected to, in this process or another. It has to be a member of quorate: a
    /// snapshot of etcd is not accepted as a backup.
    ///
    /// # Errors
    /// As [`start`](Self::start).
    pub fn of(client: Client, config: BackupConfig) -> Result<Backups> {
        Backups::exclusive(client, config, None)
    }

    /// As [`of`](Self::of), in a directory that is shared with other processes and locked for each backup; it need not exist yet. Scheduled
    /// backups are made only if `runs_schedule` is true when they are due.
    ///
    /// # Errors
    /// `Config`.
    pub(crate) fn shared(client: Client, config: BackupConfig, counters: Arc<Counters>, runs_schedule: RunsSchedule) -> Result<Backups> {
        config.validate()?;
        let stop = CancellationToken::new();
        let store = store::store(&config, true, &stop)?;
        counters.backups.begin(SystemTime::now(), None);
        Backups::run(client, config, Some(counters), (store, stop), None, runs_schedule)
    }

    /// The counters are those of a member of the cluster with that ID.
    fn exclusive(client: Client, config: BackupConfig, counters: Option<(Arc<Counters>, u64)>) -> Result<Backups> {
        config.validate()?;
        let stop = CancellationToken::new();
        let store = store::store(&config, false, &stop)?;
        let now = SystemTime::now();
        // An object store may take long to answer, and this thread must not block for it.
        let is_remote = BackupLocation::is_object_store(&config.dir);
        let (backups, last_try) = if is_remote { (Vec::new(), None) } else { (store.list()?, store.read_last_try()) };
        if let Some((counters, cluster_id)) = &counters {
            counters.backups.begin(now, newest(&backups, Some(*cluster_id), now));
            counters.backups.expect(config.cron()?, config.jitter);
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
        let schedule = config.cron()?.map(|cron| Schedule::new(cron, config.jitter));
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

    /// Starts a task that ends with the backups.
    fn spawn<F: Future<Output = ()> + Send + 'static>(&self, task: impl FnOnce(Arc<BackupMaker>) -> F) {
        let (stop, task) = (self.maker.stop.clone(), task(self.maker.clone()));
        self.maker.tasks.spawn_on(async move { stop.run_until_cancelled(task).await }, &self.runtime);
    }

    /// Makes a backup, after the one in progress, if there is one. It continues if the future is dropped.
    ///
    /// # Errors
    /// As a linearizable read; `Io` for the directory, of the kind [`NoSpace`](crate::ErrorKind::NoSpace) if its disk is full; `Corrupt` if the
    /// backup does not read back as it was written; `Stopped` after [`shutdown`](Self::shutdown). No files remain then.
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

    /// The stored backups, and what is in progress.
    ///
    /// # Errors
    /// `Io` for the directory.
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

    /// Whether a backup is being made.
    pub(crate) fn is_running(&self) -> bool {
        self.maker.is_running.load(Ordering::Relaxed)
    }

    /// The result of the last attempt by this process, or of the one that was stored when it started.
    pub(crate) fn last_try(&self) -> Option<LastTry> {
        lock(&self.maker.last_try).clone()
    }

    /// Ends the schedule, cancels the backup in progress, and unlocks the directory.
    pub async fn shutdown(self) {
        self.close().await;
    }

    /// As [`shutdown`](Self::shutdown), through a reference. If the future is dropped, threads that wait for the disk continue to do so.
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

    /// Makes backups when they are due.
    async fn follow(self: Arc<Self>, schedule: Schedule) {
        let mut after = SystemTime::now();
        loop {
            let Some(due) = schedule.next(after) else {
                tracing::warn!(schedule = self.config.schedule, "the backup schedule has no further times");
                *lock(&self.next) = None;
                return;
            };
            let due = due + schedule.delay();
            *lock(&self.next) = Some(due);
            if let Err(now) = sleep_until(due).await {
                // The clock was set back, perhaps by years. What was due before is still due.
                after = after.min(now);
                continue;
            }
            after = SystemTime::now();
            if !(self.runs_schedule)() {
                continue;
            }
            let Ok(_making) = self.making.try_lock() else {
                tracing::warn!("skipped a scheduled backup because another one is in progress");
                continue;
            };
            if matches!(self.attempt().await, Err(Error::Stopped)) {
                *lock(&self.next) = None;
                return;
            }
            // Times that passed meanwhile are skipped.
            after = SystemTime::now();
        }
    }

    /// Makes a backup and reports the result. The caller has locked `making`.
    async fn attempt(&self) -> Result<BackupInfo> {
        let begun = SystemTime::now();
        self.is_running.store(true, Ordering::Relaxed);
        // Also if this future is dropped.
        let _reset = ResetOnDrop(&self.is_running);
        let made = self.make(begun).await;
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

    async fn make(&self, begun: SystemTime) -> Result<BackupInfo> {
        let store = self.store.clone();
        let mut writer = self.blocking(move || store.create(begun)).await?;
        let min_revision = format::committed_revision(&self.client).await?;
        let mut source = self.client.backup().await?;
        let mut more = true;
        while more {
            let (mut chunks, mut bytes) = (Vec::new(), 0);
            while more && bytes < WRITE_BYTES {
                match source.next().await? {
                    Some(chunk) => {
                        bytes += chunk.len();
                        chunks.push(chunk);
                    }
                    None => more = false,
                }
            }
            // If this future is dropped meanwhile, the writer is dropped on the other thread, and removes its file.
            writer = self.blocking(move || chunks.iter().try_for_each(|chunk| writer.write(chunk)).map(|()| writer)).await?;
        }
        drop(source);
        let stop = self.stop.clone();
        self.blocking(move || writer.finish(min_revision, &stop)).await
    }

    /// Runs work that blocks on the disk. It continues if the future is dropped.
    async fn blocking<T: Send + 'static>(&self, work: impl FnOnce() -> Result<T> + Send + 'static) -> Result<T> {
        self.tasks.spawn_blocking(work).await.map_err(join_error)?
    }

    /// Removes backups beyond the configured limits. What cannot be removed now is tried again after the next backup.
    async fn remove_expired(&self, newest: &BackupInfo) {
        let (store, newest) = (self.store.clone(), newest.clone());
        let (keep, keep_for) = (self.config.keep, self.config.keep_for);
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
                    // The others are removed nevertheless.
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

struct ResetOnDrop<'a>(&'a AtomicBool);

impl Drop for ResetOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(false, Ordering::Relaxed);
    }
}

fn join_error(err: tokio::task::JoinError) -> Error {
    if err.is_cancelled() { Error::Stopped } else { Error::Failed(format!("a backup ended early: {err}")) }
}
