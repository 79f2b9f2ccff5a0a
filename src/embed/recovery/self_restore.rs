//! Nodes that would bootstrap an empty cluster first read their backup store. If it has backups they wait, or with `KV_RESTORE=auto` they
//! restore its latest state.
//!
//! *The store* is the backup store here, and a node is *listed* if it is in `JOIN`.
//!
//! - *Stage* a cluster: restore it into a subdirectory.
//! - *Builder*: the node that stages the cluster. It becomes the *founder*, the cluster's first server.
//! - *Offer* a staged cluster: pass it to the bootstrap's driver, which proposes it.
//! - *Doubt*: a reason to wait. One node's reported doubt holds up the bootstrap on all nodes.
//!
//! The steps are:
//!
//! 1. Each listed node surveys the store, and reports its finding to the others.
//! 2. One of them becomes the builder; see `bootstrap::restoration` for the choice. It stages a cluster, as for a recovery. The staged
//!    directory also holds a new node id for the founder.
//! 3. The builder proposes that cluster in the bootstrap, with the new node id as the only founder.
//! 4. Once the bootstrap has chosen the cluster, the other nodes are its clients. The builder moves the staged directory into place, and
//!    promotes some of those clients.
//!
//! The restore runs before the bootstrap's decision, so no node is bound to a cluster during the slow part. If the builder dies, another
//! takes over. If a node of the old cluster returns, all join that cluster, and the work is discarded.
//!
//! # Invariants
//! - Only a chosen cluster is moved into place, so the [guarantees of the bootstrap](crate::embed::bootstrap) hold unchanged.
//! - Only the founder may start a chosen cluster, and the founder's id exists only in the staged directory, beside the data. So no node of
//!   any release can start the cluster empty.
//! - A staged cluster that may have been chosen survives a restart: see [`restore::finish_interrupted`].
//! - The new cluster is the successor of all clusters in its ancestry, so the [rule](crate::recovery::rule) applies when they return.
//!
//! # Caveats
//! - If the founder's disk is lost between the decision and the first backup, the other nodes wait for an operator's restore.
//! - A restore cannot be cancelled. If the node stops meanwhile, its directory stays locked until the restore has ended.

use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Mutex;
use tokio::time::{Instant, sleep, timeout};

use super::rebuild;
use crate::backup::{Finding, RestoreOptions, RestorePoint, StoreSurvey, Takeover};
use crate::embed::backups::restore::{self, Candidate};
use crate::embed::bootstrap::node_dir::NodeDir;
use crate::embed::bootstrap::restoration::{LocalRestore, RestoreTask};
use crate::embed::cluster::context::NodeContext;
use crate::embed::config::EmbedConfig;
use crate::error::{Error, Result};
use crate::proto::node::{RestoreReport, RestoreSource};
use crate::runtime::environment;
use crate::telemetry::status::unix_ms;
use crate::util::backoff::Backoff;

/// How often the store is surveyed. After [`LONG_WAIT`] the longer interval applies, because each request may cost money.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
const POLL_INTERVAL_LONG: Duration = Duration::from_secs(15);
const LONG_WAIT: Duration = Duration::from_secs(120);

/// The pause after a failed restore, during which all nodes show the failure.
const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_secs(5), Duration::from_secs(300));

/// Maximum characters of a doubt, which is sent with every response. The rest is cut off.
const DOUBT_CHARS_MAX: usize = 2000;

/// A node's part in a self-restore, while it belongs to no cluster.
pub(in crate::embed) struct SelfRestore<'a> {
    node: &'a NodeContext,
    config: &'a EmbedConfig,
    dir: Arc<NodeDir>,
    /// Held by the thread that restores, which cannot be cancelled.
    job: Arc<Mutex<()>>,
    /// The cluster that this node has staged, if any.
    staged: Option<Candidate>,
    /// The number of this node's failed restores, for its report.
    failures: u32,
    /// The store, for the report.
    store: String,
}

impl<'a> SelfRestore<'a> {
    pub fn new(node: &'a NodeContext, config: &'a EmbedConfig, dir: Arc<NodeDir>) -> SelfRestore<'a> {
        SelfRestore { node, config, dir, job: Arc::default(), staged: None, failures: 0, store: String::new() }
    }

    /// Surveys the store, and restores when the bootstrap asks for that. Returns `Ok` only if the store has changed since this node staged
    /// a cluster. The node must then open its directory again, which discards the staged cluster if that is safe. Without a store,
    /// this function never returns.
    ///
    /// # Errors
    /// `Config` for the store's settings; `Stopped` if the bootstrap's driver is gone; the errors of [`restore::candidate`].
    pub async fn run(&mut self) -> Result<()> {
        let config = self.config;
        let Some(backup) = &config.backup else { return pending().await };

        let mut survey = StoreSurvey::new(backup, config.join_urls(), config.auto_restore)?;
        self.store = survey.argument();
        // `seen_running` is the id of a cluster that the store has shown to be running, or 0. It is kept on disk, so that the node does not
        // take that cluster for lost after a restart.
        survey.seen_running = self.node.record.file().seen_running;
        // The bootstrap assigns this node its task: none (`Idle`), to report on the store (`Survey`), or to restore (`Build`).
        let mut tasks = self.node.driver.restore_task.clone();
        let mut backoff = RETRY_BACKOFF;
        let began = Instant::now();
        self.staged = restore::candidate(self.dir.path())?;
        // Opening the directory discards a staged cluster, unless this node may have proposed it. So one that is still there may have been
        // proposed before this call.
        let was_proposed = self.staged.is_some();

        loop {
            tasks.wait_for(|task| *task != RestoreTask::Idle).await.map_err(|_| Error::Stopped)?;
            let finding = survey.poll().await;
            let stored = self.node.record.update_file(|file| file.seen_running = survey.seen_running).await;
            self.node.log_failure("store the cluster record", stored);
            let task = *tasks.borrow_and_update();

            // The arms below either report the finding, which may offer the staged cluster, or report a doubt.
            match (finding, &self.staged) {
                (Finding::Wait(why), _) => self.report_doubt(&why),
                (Finding::Empty, None) if !config.bootstrap => self.report_doubt(
                    "its backup store is empty, and KV_BOOTSTRAP=false forbids an empty cluster. Mount the store, or start the cluster's \
                     other nodes; only for a new cluster, unset KV_BOOTSTRAP",
                ),
                (Finding::Empty, None) => self.report(None, false),
                (Finding::Restore(point), None) => {
                    self.report(Some(&point), matches!(task, RestoreTask::Build { .. }));
                    if let RestoreTask::Build { servers } = task {
                        if !self.build(point, servers).await {
                            sleep(backoff.next_delay()).await;
                        }
                        // The old cluster may have come back meanwhile, so the store is surveyed again before the proposal.
                        continue;
                    }
                }
                (Finding::Restore(point), Some(staged)) if staged.source == source_of(&point) => self.report(Some(&point), true),
                // In the last two arms, the store no longer matches the staged cluster. Only opening the directory again can discard that
                // cluster, so the last arm returns. That would not help if the cluster `was_proposed`: it may have been chosen, so opening
                // the directory keeps it.
                (_, Some(_)) if was_proposed => self.report_doubt(
                    "it has proposed to restore a state that is no longer the store's latest. If no cluster runs, stop the listed nodes, \
                     move their data directories away, and start them",
                ),
                (_, Some(_)) => {
                    tracing::warn!("the backup store has changed during the restore: starting over");
                    // The doubt withdraws the offer. The bootstrap's driver keeps running after this function has returned, and could
                    // otherwise still propose the outdated cluster.
                    self.report_doubt("the backup store has changed during its restore");
                    return Ok(());
                }
            }

            // Keep the short interval while a cluster is offered, so that the offer is withdrawn soon if the store changes.
            let is_offering = self.node.driver.restore.borrow().staged.is_some();
            let interval = if is_offering || began.elapsed() < LONG_WAIT { POLL_INTERVAL } else { POLL_INTERVAL_LONG };
            let _ = timeout(interval, tasks.changed()).await;
        }
    }

    /// Waits for a restore in progress. Returns whether a cluster is staged, so that the node has to open its directory again, which
    /// installs or discards that cluster.
    ///
    /// # Errors
    /// As [`restore::candidate`].
    pub async fn finish(self) -> Result<bool> {
        if self.job.try_lock().is_err() {
            tracing::warn!("this node's restore is no longer needed: waiting for it to end");
        }
        drop(self.job.lock().await);
        Ok(restore::candidate(self.dir.path())?.is_some())
    }

    /// Stages a cluster with the state at `point`, which is to have `servers` servers. Returns false after a failure, which is then
    /// reported as a doubt.
    async fn build(&mut self, point: RestorePoint, servers: usize) -> bool {
        let base = point.base.display().to_string();
        tracing::warn!(base, revision = point.revision, "no node has the cluster's data: this node restores it from the backup store");

        let mut record = rebuild::inherited_record(self.node, servers as u32);
        record.restored_from = Some(source_of(&point));

        let config = self.config.clone();
        let dir = self.dir.clone();
        let job = self.job.clone().lock_owned().await;
        let built = environment::try_blocking(move || {
            let _job = job;
            dir.locked.check_in_place()?;
            restore::begin_staging(dir.path())?;
            // `rejoin` makes the new cluster take the place of the lost one, instead of being an independent copy.
            let mut options = RestoreOptions { rejoin: true, ..RestoreOptions::new("") };
            if let Some(store) = &config.backup {
                point.apply_to(&mut options, store);
            }
            // The new cluster also replaces the clusters that the lost one had replaced.
            let record = rebuild::with_former_clusters(record, &point);
            restore::stage(&point.base, &config, &options, record, &Takeover::self_restore())
                .inspect_err(|_| restore::discard_staged(dir.path()))?;
            restore::candidate(dir.path())
        });

        match built.await {
            Ok(staged) => self.staged = staged,
            Err(err) => {
                tracing::error!(base, error = %err, "failed to restore from the backup store");
                self.failures = self.failures.saturating_add(1);
                self.report_doubt(&format!(
                    "failed to restore {base}: {err}. The nodes keep trying. To use another backup, stop a node, run \
                     `quorate restore FILE --node --rejoin` with its variables, and start it"
                ));
            }
        }
        self.staged.is_some()
    }

    /// Reports `latest`, the store's latest state, which is `None` for an empty store. If a cluster is staged, this also offers it, so the
    /// caller must have checked that it was restored from `latest`. `is_building` says that this node is restoring the state, or has done
    /// so.
    fn report(&self, latest: Option<&RestorePoint>, is_building: bool) {
        // A node with `KV_RESTORE=auto` can be chosen as the builder, unless its task from the bootstrap says otherwise.
        let may_build = self.config.auto_restore && *self.node.driver.restore_task.borrow() != RestoreTask::Survey { may_build: false };
        let source = latest.map(source_of);
        let store = self.store.clone();
        let report = RestoreReport { source, is_building, may_build, failures: self.failures, store, doubt: String::new() };
        let staged = self.staged.as_ref().map(|staged| staged.decision.clone());
        self.node.driver.restore.send_replace(LocalRestore { report: Some(report), staged });
    }

    fn report_doubt(&self, why: &str) {
        let report = RestoreReport { doubt: why.chars().take(DOUBT_CHARS_MAX).collect(), ..RestoreReport::default() };
        self.node.driver.restore.send_replace(LocalRestore { report: Some(report), staged: None });
    }
}

fn source_of(point: &RestorePoint) -> RestoreSource {
    RestoreSource {
        cluster: point.cluster_id,
        timeline: point.timeline,
        index: point.index,
        revision: point.revision,
        alive_ms: unix_ms(point.created),
    }
}
