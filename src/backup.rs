//! Backups: on-demand and scheduled creation, verification, retention, and restore into a new cluster.
//!
//! Backups are kept in a *store*, which is a directory or an object store. In this module the word does not mean the key-value store.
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
//! server.client().key("volumes/a").put("3 replicas").await?;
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
//! assert!(server.client().key("volumes/a").get().await?.is_some());
//! // A restore advances the revision by `BUMP_REVISION`.
//! assert_eq!(server.client().revision(), 1_000_000_002);
//! # server.shutdown().await?;
//! # Ok(())
//! # })
//! # }
//! ```
//!
//! # Timelines
//! A timeline is one unbroken sequence of revisions. A cluster commits a random ID for its timeline before its first backup, and each
//! restore or `--force-new-cluster` begins a new timeline, which records its parent. The cluster ID cannot identify a timeline, because
//! members that lose their disks and start with the same flags get the same cluster ID again.
//!
//! # Continuous backups
//! With [`BackupConfig::continuous`], the member makes a backup as a *base*, and then ships its committed log to the store at the
//! configured interval. A restore with [`RestoreOptions::latest`], [`RestoreOptions::to_revision`] or [`RestoreOptions::to_time`] replays
//! the log onto a backup, and [`rehearse`] proves that this works.
//!
//! # Files
//! | file | purpose |
//! |---|---|
//! | `maker` | creates backups, one at a time, and reports the results |
//! | `schedule` | when the next backup is due |
//! | `shipper` | ships the log for continuous backups |
//! | `supervisor`, `expectation` | runs the shipper, and reports the store's health; decides which scheduled backups a node expects |
//! | `agreement` | compares the servers' stores, keys and settings |
//! | `keys` | encryption (cargo feature `encryption`) |
//! | `store` | the store interface, and backup names |
//! | `location` | opens the store or backup at a path or URL |
//! | `directory` | a directory as a store: fsync, locking |
//! | `bucket`, `http` | an object store, and its HTTP client (cargo feature `object-store`) |
//! | `ancestry`, `lineage`, `retention` | how backups relate through their timelines; which is the latest, and which are removed |
//! | `owner` | who owns the files that root creates |
//! | `format`, `segment`, `heartbeat` | the contents of a backup, and of the objects of the shipped log |
//! | `catalog`, `listing` | the backups and logs that a store has; their verification |
//! | `heads`, `parallel` | caches the cluster and timeline that each backup records at its beginning; overlaps requests to a store |
//! | `choice`, `replay` | chooses a backup and its log for a restore; applies that log |
//! | `reader`, `ends` | reads a store that may hang; finds the states that the store offers to a recovery |
//! | `watch` | tells whether the clusters that write to a store have stopped |
//! | `survey` | decides whether members without data restore their cluster by themselves |
//! | `restorable` | reads a backup or etcd's data for a restore |
//! | `restore`, `revision` | turns a backup into the data directory of a member of a new cluster; chooses its first revision |
//! | `takeover` | decides which earlier clusters a restored cluster claims to replace |
//! | `offline` | applies log entries without a running member |
//! | `rehearsal` | proves that a store can be restored |
//! | `inspect`, `salvage` | verifies a data directory, and saves its intact data |
//! | `check`, `export` | predicts the conversion of etcd's data directory, and reverses it |
//!
//! # Invariants
//! - One backup runs at a time. An on-demand backup waits for the running one. A scheduled backup is skipped instead, and is made later
//!   only if the running one fails or is the base of continuous backups.
//! - The schedule ends only at shutdown. A backup that was missed, for example while the process was down, is made later.
//! - A listed backup was synced, read back and verified when it was written. A failed backup, even on a full disk, leaves no files, reports
//!   the cause, and does not block later backups.
//! - No backup is removed before a new one is complete, so the store needs space for one more backup than the number retained.
//! - Metrics and health consider only backups of the member's or node's own cluster. Listings show all backups, each with its cluster.
//! - A directory shared by members or nodes is locked per backup. The leader waits up to five minutes for the lock, and any other process
//!   waits a few seconds.
//! - Retention removes only earlier states of the timeline that was just backed up. Backups of a lost cluster stay until the operator
//!   removes them.
//!
//! # Caveats
//! - An object store is not locked. The leader runs scheduled backups; if two nodes back up at the same time, both backups are stored. See
//!   `bucket` for the guarantees.
//! - A backup is a copy of one member's data. Each member may back up to its own directory. A learner cannot, because it does not know how
//!   far it lags behind the leader.
//! - A restore loses all writes made after the backup, so systems that depend on those writes may be inconsistent with the restored data.

use std::sync::Arc;
use std::time::SystemTime;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;

use crate::client::Client;
use crate::config::BackupLocation;
use crate::error::{Error, Result};
use crate::runtime::environment;
use crate::runtime::executor::{Executor, with_runtime};
use crate::server::Server;
use crate::telemetry::metrics::Counters;

mod agreement;
mod ancestry;
#[cfg(feature = "object-store")]
mod bucket;
mod catalog;
mod check;
mod choice;
mod directory;
mod ends;
mod expectation;
mod export;
mod format;
#[cfg(fuzzing)]
pub(crate) mod fuzz;
mod heads;
mod heartbeat;
#[cfg(feature = "object-store")]
mod http;
mod inspect;
mod keys;
mod lineage;
mod listing;
mod location;
mod maker;
mod offline;
mod owner;
mod parallel;
mod reader;
mod rehearsal;
mod replay;
mod restorable;
mod restore;
mod retention;
mod revision;
mod salvage;
mod schedule;
mod segment;
mod shipper;
mod store;
mod supervisor;
mod survey;
mod takeover;
#[cfg(test)]
mod tests;
mod watch;

pub use crate::config::backup::{BUMP_REVISION, BackupConfig, InspectOptions, RestoreOptions, StoreOptions};
pub use crate::util::progress::Progress;
pub use check::{ImportCheck, check_import};
pub(crate) use ends::StoreContent;
pub use export::{Exported, export};
pub(crate) use format::header;
pub(crate) use inspect::cluster_in;
pub use inspect::{Contents, Inspection, inspect};
pub use keys::create_key_file;
pub use listing::{Listing, LogInfo, latest};
pub(crate) use maker::RunsSchedule;
pub(crate) use owner::{Owner, OwnerKeeper};
pub(crate) use reader::StoreReader;
pub use rehearsal::{Rehearsal, rehearse};
pub(crate) use restore::{Destination, restore_as};
pub use restore::{Restored, restore};
pub use salvage::Salvage;
pub(crate) use store::is_missing;
pub use store::{BackupInfo, LastTry, Soundness};
pub(crate) use supervisor::NodeSite;
pub(crate) use survey::{Finding, RestorePoint, StoreSurvey, backups_exist, restore_on_members};
pub(crate) use takeover::{Previous, Takeover};
pub(crate) use watch::{Activity, Watch};

use expectation::Expectation;
use maker::{BackupMaker, BackupScope};
use schedule::Schedule;
use store::BackupKind;
use supervisor::{Subject, Supervisor};

/// The creation time of a cluster's newest backup; `backups` is ordered oldest first. If `timeline` is given, only that timeline's backups
/// count; pass 0 for a timeline without an id. Backups dated in the future are skipped, because their age is unknown.
pub(crate) fn newest(backups: &[BackupInfo], cluster_id: u64, timeline: Option<u64>, now: SystemTime) -> Option<SystemTime> {
    let is_own =
        |backup: &&BackupInfo| backup.cluster_id == Some(cluster_id) && timeline.is_none_or(|id| backup.timeline.unwrap_or(0) == id);
    backups.iter().rev().filter(is_own).map(|backup| backup.created).find(|created| *created <= now)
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

/// Runs on-demand, scheduled and continuous backups until dropped. See the [module docs](self).
#[must_use = "dropping this stops the backups"]
pub struct Backups {
    /// Makes the backups, and tracks all tasks.
    maker: Arc<BackupMaker>,
    /// Ships the log, and reports the store's health. `None` if a single member has the store to itself and makes no continuous backups.
    supervisor: Option<Arc<Supervisor>>,
    executor: Executor,
}

impl std::fmt::Debug for Backups {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Backups").field("config", &self.maker.config).finish_non_exhaustive()
    }
}

impl Backups {
    /// Locks the directory and starts the schedule and continuous backups, if any. Backups are reported in the server's metrics.
    ///
    /// The backup tasks run on the current tokio runtime or, outside tokio, on a new thread. The settings of an object store are checked,
    /// but the store is contacted only in the background. Shut the backups down before the server, because they keep its files open.
    ///
    /// # Errors
    /// `Config` for invalid settings, `Locked` if the directory is already in use for backups, and `Io` if it cannot be prepared.
    pub fn start(server: &Server, config: BackupConfig) -> Result<Backups> {
        let counters = server.metrics().counters.clone();
        let cluster_id = server.cluster_id();
        let timeline = Some(server.member().timeline().id);
        let maker = BackupMaker::open(server.client(), config, Some(counters.clone()), BackupScope::Member { timeline })?;

        let now = environment::now();
        // The metrics need the time of the newest stored backup, and the schedule by which the next is expected. An object store may be
        // slow to respond and must not block this thread, so it counts as empty at first. A task below lists it, and calls `begin` again
        // with the result.
        let is_remote = BackupLocation::is_object_store(&maker.config.dir);
        let stored = if is_remote { Vec::new() } else { maker.store.list()? };
        counters.backups.begin(now, newest(&stored, cluster_id, timeline, now));
        counters.backups.expect(maker.config.timetable()?, maker.config.jitter);

        let backups = Backups::run(maker)?;
        if is_remote {
            backups.spawn(move |maker| async move {
                match maker.list().await {
                    Ok(stored) => counters.backups.begin(now, newest(&stored, cluster_id, timeline, environment::now())),
                    Err(error) => tracing::warn!(%error, "cannot list the stored backups"),
                }
            });
        }
        if backups.maker.config.interval().is_none() {
            return Ok(backups);
        }
        backups.supervised(server.metrics().counters.clone(), Subject::Member(server.member().clone()))
    }

    /// Like [`start`](Self::start), for members that all have the same settings. Only the leader runs the schedule and ships the log, and a
    /// directory is locked for each backup. Problems of the store are reported in the leader's health.
    ///
    /// # Errors
    /// `Config` for invalid settings, and `Io` if no file descriptor is free.
    pub fn start_shared(server: &Server, config: BackupConfig) -> Result<Backups> {
        let counters = server.metrics().counters.clone();
        let maker = BackupMaker::open(server.client(), config, Some(counters.clone()), BackupScope::Leader(server.member().clone()))?;
        counters.backups.begin(environment::now(), None);

        Backups::run(maker)?.supervised(counters, Subject::Member(server.member().clone()))
    }

    /// Starts the supervisor, and with it any continuous backups.
    fn supervised(mut self, counters: Arc<Counters>, subject: Subject) -> Result<Backups> {
        let supervisor = Arc::new(Supervisor::new(self.maker.clone(), counters, subject)?);
        self.spawn(|_| supervisor.clone().run());
        self.supervisor = Some(supervisor);
        Ok(self)
    }

    /// Like [`start`](Self::start), for the member that an in-process or remote client is connected to. The member must run quorate,
    /// because an etcd snapshot is not accepted as a backup.
    ///
    /// # Errors
    /// The same errors as [`start`](Self::start); also `Config` if continuous backups are configured.
    pub fn of(client: Client, config: BackupConfig) -> Result<Backups> {
        if config.interval().is_some() {
            return Err(Error::Config("continuous backups read the member's log, so they need `Backups::start`".into()));
        }
        Backups::run(BackupMaker::open(client, config, None, BackupScope::Member { timeline: None })?)
    }

    /// Like [`of`](Self::of), for an embedded node. A directory is shared with other processes, locked per backup, and need not exist yet.
    ///
    /// # Errors
    /// `Config` for invalid settings, and `Io` if no file descriptor is free.
    pub(crate) fn of_node(client: Client, config: BackupConfig, counters: Arc<Counters>, node: NodeSite) -> Result<Backups> {
        let mut config = config.unattended();
        // `node.leads` tells a server (`Some`, even if it does not lead) from a client node (`None`), which runs no schedule.
        //
        // The `Expectation` decides which missing backups this node reports as overdue. Continuous backups need none, because only the
        // leader reports those.
        let is_only_server = node.leads.is_some() && client.last_members().len() == 1;
        let expectation = config.interval().is_none().then(|| Expectation::new(&config, counters.clone(), is_only_server));
        let expectation = expectation.transpose()?.map(Arc::new);
        if node.leads.is_none() {
            config.schedule = None;
        }

        let member = node.member.as_ref().map(Arc::downgrade).unwrap_or_default();
        let scope = BackupScope::Node { leads: node.leads.clone(), member, expectation: expectation.clone() };
        let maker = BackupMaker::open(client, config, Some(counters.clone()), scope)?;
        counters.backups.begin(environment::now(), None);
        Backups::run(maker)?.supervised(counters, Subject::Node(node, expectation))
    }

    fn run(maker: BackupMaker) -> Result<Backups> {
        let schedule = maker.config.timetable()?.map(|timetable| Schedule::new(timetable, maker.config.jitter));
        let backups = Backups { maker: Arc::new(maker), supervisor: None, executor: Executor::current()? };
        if let Some(schedule) = schedule {
            backups.spawn(|maker| maker.run_schedule(schedule));
        }
        Ok(backups)
    }

    /// Spawns a task that is cancelled on shutdown.
    fn spawn<F: Future<Output = ()> + Send + 'static>(&self, task: impl FnOnce(Arc<BackupMaker>) -> F) {
        let task = self.maker.stop.clone().run_until_cancelled_owned(task(self.maker.clone()).boxed());
        self.maker.tasks.spawn_on(environment::owned(task), &self.executor.handle);
    }

    /// Creates a backup, after waiting for any backup in progress. The backup continues if the future is dropped.
    ///
    /// # Errors
    /// A failed backup leaves no files. Besides the errors of a linearizable read:
    /// - `Io` if the backup cannot be stored. Its kind is [`NoSpace`](crate::ErrorKind::NoSpace) if the disk is full.
    /// - `Corrupt` if the backup does not read back as it was written.
    /// - `Stopped` after [`shutdown`](Self::shutdown).
    pub async fn back_up(&self) -> Result<BackupInfo> {
        self.spawn_backup().await.map_err(Error::of_task)?
    }

    #[inline(never)]
    fn spawn_backup(&self) -> tokio::task::JoinHandle<Result<BackupInfo>> {
        let maker = self.maker.clone();
        let run = async move { maker.stop.run_until_cancelled(maker.back_up(BackupKind::Regular)).await.unwrap_or(Err(Error::Stopped)) };
        self.maker.tasks.spawn_on(environment::owned(run), &self.executor.handle)
    }

    /// Returns the stored backups and the current progress. [`Listing::read`] lists backups without a running server.
    ///
    /// # Errors
    /// `Io` if the stored backups cannot be listed.
    pub async fn status(&self) -> Result<Status> {
        let maker = self.maker.clone();
        let run = async move {
            let list = maker.read_store(|store| Ok((store.list()?, store.read_last_try())));
            maker.stop.run_until_cancelled(list).await.unwrap_or(Err(Error::Stopped))
        };
        let (backups, stored) = self.executor.handle.spawn(environment::owned(run)).await.map_err(Error::of_task)??;
        // Use this listing to refresh the age of the newest backup in the metrics too.
        if let Some(supervisor) = &self.supervisor {
            supervisor.see(&backups, stored.as_ref());
        }

        // If the directory is shared, another process may have stored a newer result. Take the later one; `None` is earlier than any time.
        let own = self.last_try();
        let last_try = if stored.as_ref().map(|last| last.at) > own.as_ref().map(|last| last.at) { stored } else { own };
        Ok(Status { backups, last_try, is_running: self.is_running(), next: self.maker.activity().next })
    }

    /// Whether a backup is in progress.
    pub(crate) fn is_running(&self) -> bool {
        self.maker.activity().is_running
    }

    /// The result of this process's last attempt, or the result that was stored when the process started.
    pub(crate) fn last_try(&self) -> Option<LastTry> {
        self.maker.activity().last_try.clone()
    }

    /// The error from removing old backups after the last backup, if that step failed.
    pub(crate) fn pruning_failure(&self) -> Option<String> {
        self.maker.activity().pruning_failure.clone()
    }

    /// Stops the schedule, cancels any backup in progress, and unlocks the directory. Continuous backups first get up to one second to ship
    /// the rest of the log.
    pub async fn shutdown(self) {
        self.close().await;
    }

    /// Starts a task that ships the member's last writes when its server stops. Returns false if this member does not ship the log. If it
    /// returns true, close the backups only after the server has stopped.
    pub(crate) async fn prepare_stop(&self) -> bool {
        let Some(shipper) = self.supervisor.as_ref().and_then(|supervisor| supervisor.shipper.clone()) else { return false };
        let Some(upload) = shipper.last_upload().await else { return false };
        self.maker.tasks.spawn_on(environment::owned(upload), &self.executor.handle);
        true
    }

    /// Like [`shutdown`](Self::shutdown), but takes `self` by reference. If the future is dropped, threads blocked on disk I/O keep
    /// running.
    #[inline(never)]
    pub(crate) fn close(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            if let Some(shipper) = self.supervisor.as_ref().and_then(|supervisor| supervisor.shipper.clone()) {
                // Spawn the flush on the backups' own runtime, because the caller may be on another executor.
                let _ = self.maker.tasks.spawn_on(environment::owned(async move { shipper.flush().await }), &self.executor.handle).await;
            }
            self.maker.stop.cancel();
            self.maker.tasks.close();
            self.maker.tasks.wait().await;
            // Wait briefly for an object store to abort unfinished uploads.
            let _ = with_runtime(self.maker.store.cleaned_up().map(Ok)).await;
        })
    }
}

impl Drop for Backups {
    fn drop(&mut self) {
        self.maker.stop.cancel();
    }
}
