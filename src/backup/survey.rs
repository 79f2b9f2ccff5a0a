//! Decides whether members that have no data may start empty, or restore their cluster from its backup store without an operator.
//!
//! The caller polls a [`StoreSurvey`], which takes three steps:
//! 1. It reads the store's *ends*: the list of its backups, and the position at which each shipped log ends.
//! 2. It derives a [`Finding`] from the [timelines](crate::raft::timeline) in those ends.
//! 3. It withholds a finding to restore or to bootstrap until the store has been [unchanged](super::watch) for the *quiet time*. The
//!    cluster may still be running elsewhere, and its leader then keeps rewriting an object in the store, the *heartbeat*.
//!
//! | the store has | finding |
//! |---|---|
//! | nothing | bootstrap an empty cluster |
//! | timelines that have not diverged | restore the latest state |
//! | a heartbeat or a log that still changes | wait for the operator, even after the changes stop: another deployment uses the store |
//! | anything that [`choice`] refuses, or a latest state from a copy of the cluster on other machines | wait for the operator |
//! | no answer, or a file system that is not [mounted](crate::storage::mounts) yet | wait |
//! | no directory | wait if the caller restores by itself, or the place looks like an unmounted share; otherwise bootstrap |
//!
//! # Invariants
//! - A cluster counts as gone only after the quiet time, which is more than two periods of the heartbeat.
//!
//! # Caveats
//! - A cluster without continuous backups has no heartbeat, and neither has a cluster that cannot reach its store. Both look stopped.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use tokio::runtime::Handle;
use tokio::time::Instant;

use super::catalog::{Catalog, Chain};
use super::choice::{self, Refusal};
use super::format;
use super::keys::as_damage;
use super::reader::{OpenStore, StoreReader};
use super::store::{BackupStore, is_missing};
use super::watch::Watch;
use crate::config::{BackupConfig, BackupLocation, RestoreOptions};
use crate::error::Result;
use crate::state::snapshot::Header;
use crate::storage::mounts::missing_disk;
use crate::telemetry::status::format::argument;

/// An *observation* lasts one quiet time. A waiting survey reads the store at most this often during one, however often it is polled.
const READS_PER_OBSERVATION: u32 = 9;

/// A state that can be restored from a store.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct RestorePoint {
    /// The path or URL of the backup to start from.
    pub base: PathBuf,
    /// That backup's name in the store.
    pub name: String,
    pub cluster_id: u64,
    /// 0 if the timeline has no id.
    pub timeline: u64,
    /// The term and index of the last log entry that the state includes.
    pub term: u64,
    pub index: u64,
    /// The state has at least this revision.
    pub revision: i64,
    /// The last time at which this state is known to have had all of its cluster's writes.
    pub created: SystemTime,
    /// The clusters that this cluster has replaced, oldest first.
    pub former_clusters: Vec<u64>,
}

impl RestorePoint {
    /// The end of a chain, which is a backup and the log that follows it. `header` is that of the backup.
    pub(super) fn of(chain: Chain, catalog: &Catalog, header: &Header) -> RestorePoint {
        let created = catalog.saved_at(&chain);
        let Chain { base, segments, end } = chain;
        let (term, index) = segments.last().map_or((header.applied.term, header.applied.index), |last| (last.span.term, last.span.last));

        // A *fork* names an earlier timeline, and is a *claim* if the backup's timeline replaces that one. Forks are stored newest first.
        let mut former_clusters = Vec::new();
        for fork in base.lineage.iter().flat_map(|lineage| lineage.forks.iter().rev()) {
            if fork.is_claim() && fork.cluster_id != header.cluster_id && !former_clusters.contains(&fork.cluster_id) {
                former_clusters.push(fork.cluster_id);
            }
        }

        RestorePoint {
            cluster_id: header.cluster_id,
            timeline: end.timeline,
            term,
            index,
            revision: end.revision.max(header.revision),
            created,
            former_clusters,
            base: base.path,
            name: base.name,
        }
    }

    /// Sets `options` so that a restore of [`base`](Self::base) replays the log up to this point. Only one member may run such a restore:
    /// the restore records its first revision in the store, so a second member would start at a higher revision.
    pub fn apply_to(&self, options: &mut RestoreOptions, config: &BackupConfig) {
        options.set_credentials(config);
        options.planned_index = Some(self.index);
    }
}

/// The action that a store calls for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Finding {
    /// The store holds nothing, so an empty cluster may be bootstrapped.
    Empty,
    Restore(RestorePoint),
    /// The reason, with the remedy if it needs an operator.
    Wait(String),
}

/// How an operator restores standalone members from a store, or from a backup in one.
pub(crate) fn restore_on_members(store: &str) -> String {
    format!(
        "stop the members, and run `quorate restore {store} --latest --rejoin --name NAME --data-dir DIR --initial-cluster LIST` on each, \
         with its own values, and with `--initial-cluster-token` if they have one"
    )
}

/// The reason that no empty cluster starts beside backups.
pub(crate) fn backups_exist(revision: i64, remedy: &str) -> String {
    format!(
        "the backup store has a cluster's data up to revision {revision}, so no empty cluster starts. If its disks are only late, mount \
         them. If they are lost, {remedy}. To start empty, move the backups away, or name another store"
    )
}

/// Observes a store. Dropping it cancels its requests.
pub(crate) struct StoreSurvey {
    open: OpenStore,
    /// The peer URLs in the caller's `JOIN` or `initial-cluster`. They tell its deployment from copies on other machines.
    own_urls: Vec<String>,
    reader: StoreReader<(Catalog, Finding)>,
    /// The store's ends and the resulting finding, from the last read; `None` if there was none, or if it failed.
    last: Option<(Catalog, Finding)>,
    /// Measures how long the store has been unchanged.
    watch: Watch,
    /// The last reason to wait, and the time until which `poll` repeats that reason without reading the store.
    waiting: Option<(String, Instant)>,
    /// The id of a cluster that was seen running while the caller had no data, or 0. The caller persists this value, and sets it again
    /// after a restart.
    pub seen_running: u64,
    /// `None` for an object store.
    directory: Option<PathBuf>,
    restores: bool,
}

impl StoreSurvey {
    /// Checks the settings, without contacting the store. `restores` says whether the caller restores by itself.
    ///
    /// # Errors
    /// `Config`.
    pub fn new(config: &BackupConfig, own_urls: Vec<String>, restores: bool) -> Result<StoreSurvey> {
        let open = OpenStore::new(config)?;
        Ok(StoreSurvey {
            own_urls,
            reader: StoreReader::default(),
            last: None,
            watch: Watch::new(&[]),
            waiting: None,
            seen_running: 0,
            directory: (!BackupLocation::is_object_store(&config.dir)).then(|| open.store.path("")),
            restores,
            open,
        })
    }

    /// The store as an [argument] of a printed command.
    pub fn argument(&self) -> String {
        let path = self.open.store.path("");
        argument(path.to_string_lossy().trim_end_matches('/'), "STORE").to_owned()
    }

    /// Reads the store, and returns the finding. The read may take any time, provided that it makes progress. If no read is due yet,
    /// repeats the last reason to wait instead.
    pub async fn poll(&mut self) -> Finding {
        if let Some((reason, _)) = self.waiting.as_ref().filter(|(_, until)| Instant::now() < *until) {
            return Finding::Wait(reason.clone());
        }

        if let Some(reason) = self.directory.as_deref().and_then(missing_disk) {
            return Finding::Wait(format!("the backup store is not usable: {reason}"));
        }

        let began = Instant::now();
        // The reader returns `Ok(None)` while the read makes progress but needs more time. Polling again continues the same read.
        let outcome = loop {
            let last = self.last.clone();
            let open = self.open.clone();
            let own_urls = self.own_urls.clone();
            let polled = self.reader.poll(&Handle::current(), || Ok(open), move |store| examine(store, &own_urls, last.as_ref())).await;
            if let Some(outcome) = polled.transpose() {
                break outcome;
            }
        };

        match outcome {
            Ok((ends, finding)) => self.observe(ends, finding, began.elapsed()),
            Err(error) if is_missing(&error) && !self.restores && self.directory.as_deref().is_some_and(is_new_place) => Finding::Empty,
            Err(error) => {
                // Restart the quiet time: while the store was failing, a running cluster may have been unable to write its heartbeat too.
                self.last = None;
                self.watch.restart(&[]);
                let remedy = if is_missing(&error) { "; mount it, or create it if this is a new cluster" } else { "" };
                Finding::Wait(format!("the backup store is not usable: {error}{remedy}"))
            }
        }
    }

    /// Withholds a finding until the store has been quiet for long enough.
    fn observe(&mut self, ends: Catalog, finding: Finding, read_time: Duration) -> Finding {
        // A timeline's *watermark* is its last index and its heartbeat. `record` returns a cluster's id if a watermark has moved. It
        // ignores the first move that it sees, which may be the last upload of a cluster that has stopped.
        let watermarks = ends.watermarks();
        self.seen_running = self.watch.record(&watermarks).unwrap_or(self.seen_running);
        if self.last.as_ref().is_some_and(|(earlier, _)| *earlier == ends) {
            // Do not count the duration of the read as quiet time: a store that hangs accepts no heartbeats either.
            self.watch.discount(read_time);
        } else {
            self.watch.restart(&watermarks);
        }
        self.last = Some((ends, finding.clone()));

        // A cluster that was once seen running prevents a restore for as long as the store has one of its timelines.
        let has_running_cluster = watermarks.iter().any(|watermark| watermark.cluster_id == self.seen_running);
        let needed = self.watch.duration();
        let store = self.open.store.path("");
        let reason = match finding {
            Finding::Wait(reason) => reason,
            _ if has_running_cluster => format!(
                "cluster {:x} was seen writing to the backup store {}, and may still run without these machines, so they do not restore \
                 it. To join that cluster, list its running machines in `JOIN` (nodes) or `--initial-cluster` (standalone members), and \
                 restart. For a separate cluster, use another store. If these machines are meant to take its place, stop one, and run \
                 `quorate restore {} --latest` there, for a node with `--node --rejoin`",
                self.seen_running,
                store.display(),
                self.argument()
            ),
            finding if self.watch.remaining().is_zero() => return finding,
            _ => format!("watching the backup store {} for {needed:?}, to make sure that its cluster no longer runs", store.display()),
        };
        self.waiting = Some((reason.clone(), Instant::now() + needed / READS_PER_OBSERVATION));
        Finding::Wait(reason)
    }
}

/// Whether a directory is missing for another reason than a missing mount. The mount point of an unmounted share is an empty directory of
/// its parent's file system.
fn is_new_place(dir: &Path) -> bool {
    let Ok(dir) = std::path::absolute(dir) else { return false };
    let Some(existing) = dir.ancestors().find(|path| path.exists()).filter(|path| *path != dir) else { return false };
    let device = |path: &Path| path.metadata().map(|metadata| metadata.dev()).ok();
    existing.read_dir().is_ok_and(|mut entries| entries.next().is_some() || device(existing) != existing.parent().and_then(device))
}

/// Returns the store's ends (the backups, and the end of each log), and the resulting finding. If `last` found a state to restore and the
/// ends are unchanged, its finding is reused, so that the log's segments are not listed again.
pub(super) fn examine(store: &dyn BackupStore, own_urls: &[String], last: Option<&(Catalog, Finding)>) -> Result<(Catalog, Finding)> {
    let read = |ends: Catalog| {
        // A change of the ends is taken as a sign that this deployment's cluster runs. So leave out two things that change for other
        // reasons:
        // - the revision that a restore has reserved, because that restore may be the caller's own;
        // - the backups of *bystanders*, which are copies of the cluster that have run only on other machines.
        let ends = choice::without_bystanders(Catalog { reserved: 0, ..ends }, own_urls);
        let finding = match last {
            Some((earlier, finding @ Finding::Restore(_))) if *earlier == ends => finding.clone(),
            _ => finding_of(ends.clone(), store, own_urls)?,
        };
        Ok((ends, finding))
    };
    // Any finding other than `Restore` may be due to a concurrent write, so `conclude` reads again if the backups have changed meanwhile.
    Catalog::read_ends(store)?.conclude(store, read, |(_, finding)| !matches!(finding, Finding::Restore(_)))
}

fn finding_of(mut catalog: Catalog, store: &dyn BackupStore, own_urls: &[String]) -> Result<Finding> {
    catalog.list_open_chains(store)?;
    Ok(match choice::latest_for(&catalog, own_urls, store.keys().encrypts()) {
        Ok(chain) => {
            let (header, _) = format::timeline(store.open(&chain.base.name)?, &chain.base.path).map_err(as_damage)?;
            Finding::Restore(RestorePoint::of(chain, &catalog, &header))
        }
        Err(Refusal::Empty) => Finding::Empty,
        Err(refusal) => Finding::Wait(refusal.explain_in_one_line(store)),
    })
}

#[cfg(test)]
mod tests {
    use tokio::time::sleep;

    use super::*;
    use crate::backup::catalog::StoredLog;
    use crate::backup::heartbeat::{self, Heartbeat};

    const CLUSTER: u64 = 7;

    fn survey() -> StoreSurvey {
        StoreSurvey::new(&BackupConfig::new("unread"), Vec::new(), true).unwrap()
    }

    fn quiet_time() -> Duration {
        heartbeat::quiet_time(None)
    }

    /// Whether the survey passes a finding on, after a read that has found this heartbeat.
    fn passes(survey: &mut StoreSurvey, at_ms: u64, read_time: Duration) -> bool {
        let heartbeat = Some(Heartbeat { at_ms, period: heartbeat::PERIOD_MAX, ..Heartbeat::default() });
        let ends = Catalog { logs: [((CLUSTER, 1), StoredLog { heartbeat, ..StoredLog::default() })].into(), ..Catalog::default() };
        survey.observe(ends, Finding::Empty, read_time) == Finding::Empty
    }

    #[tokio::test]
    async fn missing_directory_is_a_first_start_unless_it_lies_below_a_bare_mount_point() {
        let home = tempfile::tempdir().unwrap();
        std::fs::create_dir(home.path().join("mount")).unwrap();
        for (path, restores, starts) in
            [("backups", false, true), ("a/b", false, true), ("mount/b", false, false), ("backups", true, false)]
        {
            let finding = StoreSurvey::new(&BackupConfig::new(home.path().join(path)), Vec::new(), restores).unwrap().poll().await;
            assert_eq!(finding == Finding::Empty, starts, "{path}: {finding:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn finding_is_withheld_for_the_quiet_time_after_the_last_upload() {
        let mut survey = survey();
        assert!(!passes(&mut survey, 1, Duration::ZERO));
        sleep(quiet_time()).await;
        assert!(!passes(&mut survey, 2, Duration::ZERO));
        sleep(quiet_time()).await;
        assert!(passes(&mut survey, 2, Duration::ZERO));
    }

    #[tokio::test(start_paused = true)]
    async fn time_of_a_slow_read_is_not_quiet_time() {
        let mut survey = survey();
        assert!(!passes(&mut survey, 1, Duration::ZERO));
        sleep(quiet_time()).await;
        assert!(!passes(&mut survey, 1, quiet_time() / 2));
        sleep(quiet_time() / 2).await;
        assert!(passes(&mut survey, 1, Duration::ZERO));
    }

    #[tokio::test(start_paused = true)]
    async fn cluster_that_was_seen_running_is_never_restored() {
        let mut survey = survey();
        for at_ms in [1, 2, 3, 3, 3] {
            assert!(!passes(&mut survey, at_ms, Duration::ZERO));
            sleep(quiet_time()).await;
        }
        assert_eq!(survey.seen_running, CLUSTER);
    }
}
