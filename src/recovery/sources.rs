//! The *sources* from which one node or member could rebuild a cluster: its server, its backup store, and the servers that it has *set
//! aside*. A set-aside server consists of the files of a former server, which the node or member moved to a subdirectory when it joined
//! another cluster.
//!
//! The operator's command asks for the sources in a *survey*, and may then send an *order* to rebuild from one of them.
//!
//! [`Sources`] also answers two other questions from the same data:
//! - Does a set-aside server hold a *lost suffix*: last writes that the present cluster lacks, and of which its health must warn?
//! - Is a cluster that has restored itself from backups a real successor, or [a stranger](Sources::is_foreign_self_restore)?
//!
//! # Invariants
//! - An order can name only a source of the last survey, and never a path.
//! - A source that has turned out to be damaged counts only up to its readable end.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use tokio::runtime::Handle;
use tokio::time::{Instant, timeout};

use super::arbiter::Arbiter;
use super::rule;
use super::server_dir::ServerDir;
use crate::backup::{RestorePoint, StoreContent, StoreReader, is_missing};
use crate::config::BackupConfig;
use crate::error::Result;
use crate::proto::recovery::source::Kind;
use crate::proto::recovery::{Inventory, LogEnd, LogSummary, ServerProfile, Source, SurveyRequest, VerdictFile};
use crate::runtime::environment;
use crate::util::log_limiter::LogLimiter;
use crate::util::sync::lock;

/// How long the check of another server's profile waits for the list of clusters in the backup store, and how long that list is reused. A
/// slower read continues in the background, and a later check uses its result.
const CLUSTERS_TIMEOUT: Duration = Duration::from_secs(1);
const CLUSTERS_AGE_MAX: Duration = Duration::from_secs(5);

/// Lists the servers that were set aside in a data directory. Blocks on the disk.
pub(crate) type ListSetAside = Arc<dyn Fn() -> Result<Vec<ServerDir>> + Send + Sync>;

#[derive(Clone, Debug)]
pub(super) enum Location {
    Directory(ServerDir),
    Store(RestorePoint),
}

/// A source, with the paths that only its own node needs.
#[derive(Clone, Debug)]
pub(super) struct Offer {
    pub source: Source,
    pub location: Location,
}

impl Offer {
    fn of_directory(kind: Kind, dir: ServerDir, log_summary: LogSummary) -> Offer {
        let source =
            Source { kind: kind.into(), name: dir.name.clone(), end: log_summary.end, log_summary: Some(log_summary), ..Source::default() };
        Offer { source, location: Location::Directory(dir) }
    }

    /// Shortens the source to its readable end.
    fn cut(&mut self, end: Option<LogEnd>) {
        self.source.end = end;
        if let Some(log_summary) = &mut self.source.log_summary {
            log_summary.end = end;
            // The last write cannot be after the new end. `None` sorts first, so the result is `None` if either is.
            log_summary.last_write = std::cmp::min_by_key(log_summary.last_write, end, |entry| entry.map(LogEnd::rank));
        }
    }
}

pub(crate) struct Sources {
    pub(super) store: Option<BackupConfig>,
    list_set_aside: ListSetAside,
    /// Held for [`ServerDir::stored_summary`] of the directories that were set aside.
    summarizing: Arc<Mutex<()>>,
    /// The runtime that reads the store. A survey may arrive on the server's runtime, but must not read there: a hung store would keep the
    /// server from stopping.
    runtime: OnceLock<Handle>,
    reader: tokio::sync::Mutex<StoreReader<StoreContent>>,
    stored_clusters: tokio::sync::Mutex<StoredClusters>,
    /// Limits the rate of the warnings about strangers.
    strangers: LogLimiter,
    state: Mutex<State>,
}

#[derive(Default)]
struct StoredClusters {
    reader: StoreReader<BTreeSet<u64>>,
    ids: BTreeSet<u64>,
    read_at: Option<Instant>,
}

#[derive(Default)]
struct State {
    /// The results of the last survey.
    offers: Vec<Offer>,
    content: Option<Arc<StoreContent>>,
    /// The readable ends of the damaged sources, by name; `None` for one without usable data.
    damaged: BTreeMap<String, Option<LogEnd>>,
    /// The log summary and the description of each lost suffix that was set aside.
    lost_suffixes: Vec<(LogSummary, String)>,
}

impl Sources {
    pub fn new(store: Option<BackupConfig>, list_set_aside: ListSetAside) -> Sources {
        Sources {
            store,
            list_set_aside,
            summarizing: Arc::default(),
            runtime: OnceLock::new(),
            reader: Default::default(),
            stored_clusters: Default::default(),
            strangers: LogLimiter::default(),
            state: Mutex::default(),
        }
    }

    /// Prepares for surveys. Call this on the runtime of the node or the process, before its ports open.
    pub async fn open(&self) {
        self.runtime.get_or_init(Handle::current);
        self.find_lost_suffixes().await;
    }

    /// Whether two clusters are *strangers* (of different deployments), although one has restored itself from the other's backups. Call
    /// this only for clusters that do not list each other's addresses.
    ///
    /// Such a *self-restored* cluster *claims* to replace the original cluster. A real successor makes this claim, but so does a staging
    /// cluster that was given a copy of the backups. The difference is that only the successor writes its own backups to the original
    /// store. So the two clusters are strangers if both of these hold:
    /// - Nothing but the [self-restore](rule::rests_on_self_restore) relates them.
    /// - The original cluster's backup store has no backup of the self-restored cluster.
    pub async fn is_foreign_self_restore(&self, own: &ServerProfile, other: &ServerProfile) -> bool {
        // Whether only a self-restore relates `claimant` to the *family* of `claimed`: that cluster, and those that it replaces.
        let has_self_restored = |claimant: &ServerProfile, claimed: &ServerProfile| {
            let family: Vec<u64> = claimed.log_summary.iter().flat_map(LogSummary::family).chain([claimed.cluster_id]).collect();
            claimant.log_summary.as_ref().is_some_and(|it| rule::rests_on_self_restore(&family, it))
        };
        let is_foreign = if has_self_restored(other, own) {
            !self.is_in_store(other.cluster_id).await
        } else {
            // This cluster may be the claimant. Only the other cluster can check the claim against the original store, so go by its
            // reaction. Had it accepted the claim, it would either have joined this cluster, or have listed it as a *rival* because the two
            // have diverged. It has not joined, so the two are strangers unless it lists this cluster as a rival.
            has_self_restored(own, other) && other.rivals.iter().all(|rival| rival.cluster_id() != own.cluster_id)
        };

        if is_foreign && self.strangers.admit().is_some() {
            tracing::warn!(
                other = %format_args!("{:x}", other.cluster_id), at = other.name,
                "a cluster with another list answers, and one of the two has restored itself from the other's backups: both go on, \
                 unless they share their backup store"
            );
        }
        is_foreign
    }

    /// Whether the backup store has a backup of this cluster. False if the store is unreadable or too slow.
    async fn is_in_store(&self, cluster_id: u64) -> bool {
        let (Some(store), Some(runtime)) = (&self.store, self.runtime.get()) else { return false };
        let is_shown = async {
            let stored = &mut *self.stored_clusters.lock().await;
            if !stored.ids.contains(&cluster_id) && stored.read_at.is_none_or(|at| at.elapsed() >= CLUSTERS_AGE_MAX) {
                stored.ids = stored.reader.clusters(runtime, store).await.ok().flatten().unwrap_or_default();
                stored.read_at = Some(Instant::now());
            }
            stored.ids.contains(&cluster_id)
        };
        timeout(CLUSTERS_TIMEOUT, is_shown).await.unwrap_or(false)
    }

    /// Lists the sources. `server` is this node's server. It is `None` if the node has no server, or if the server's data must not be
    /// offered.
    pub async fn survey(&self, server: Option<&Arbiter>, request: &SurveyRequest) -> Inventory {
        let damaged = lock(&self.state).damaged.clone();
        let mut inventory = Inventory { damaged: damaged.keys().cloned().collect(), ..Inventory::default() };

        let content = self.read_store(request, &mut inventory).await;
        // The store offers one source for each timeline that no other has replaced: the latest point to which that timeline can be
        // restored.
        let ends = content.iter().flat_map(|content| content.ends.clone());
        let mut offers: Vec<Offer> = ends.map(|(source, point)| Offer { source, location: Location::Store(point) }).collect();

        match self.summarize_set_aside(read_set_aside).await {
            Ok(set_aside) => offers.extend(set_aside),
            Err(err) => inventory.warnings.push(format!("failed to read the data that it has set aside: {err}")),
        }
        self.find_lost_suffixes().await;

        // The server comes last, so that its log summary is current.
        if let Some(server) = server
            && let Some(log_summary) = server.readable_summary().await
        {
            offers.push(Offer::of_directory(Kind::Server, server.dir.clone(), log_summary));
        }

        for offer in &mut offers {
            if let Some(end) = damaged.get(&offer.source.name) {
                offer.cut(*end);
            }
        }
        offers.retain(|offer| offer.source.end.is_some());
        inventory.sources = offers.iter().map(|offer| offer.source.clone()).collect();

        let mut state = lock(&self.state);
        state.offers = offers;
        state.content = content;
        inventory
    }

    /// The peer URLs of this cluster's successors, as far as the last survey has found them in the backup store. A node that has missed a
    /// recovery has no other way to find the successors, and must not start a second recovery.
    pub fn successor_urls(&self, cluster_id: u64) -> Vec<String> {
        lock(&self.state).content.as_ref().map(|content| content.successor_urls(cluster_id)).unwrap_or_default()
    }

    /// The peer URLs of the voters that the set-aside servers knew.
    pub async fn former_voter_urls(&self) -> Vec<String> {
        let list_set_aside = self.list_set_aside.clone();
        let read = move || Ok(with_verdicts(list_set_aside()?)?.flat_map(|(_, file)| file.voters.into_keys()).collect());
        environment::try_blocking(read).await.unwrap_or_default()
    }

    /// Reads the backup store for a survey, and adds any warnings to `inventory`. `None` if there is no store, the request excludes it, or
    /// the read has failed or is still running.
    async fn read_store(&self, request: &SurveyRequest, inventory: &mut Inventory) -> Option<Arc<StoreContent>> {
        let store = self.store.as_ref()?;
        if request.without_backups {
            return None;
        }

        let damaged = [&inventory.damaged[..], &request.damaged].concat();
        match self.reader.lock().await.content(self.runtime.get()?, store, damaged).await {
            Ok(Some(content)) => {
                inventory.warnings.extend(content.warning.clone());
                return Some(Arc::new(content));
            }
            // The read has not finished yet.
            Ok(None) => {
                inventory.is_partial = true;
                inventory.warnings.push("it is still reading the backup store".into());
            }
            // A missing directory needs no warning: if each node has a local store, only nodes that have been the leader have created it.
            Err(err) if is_missing(&err) => {}
            Err(err) => inventory.warnings.push(format!("failed to read the backup store: {err}")),
        }
        None
    }

    /// A source of the last survey, and the store's content at that time.
    pub(super) fn offer(&self, name: &str) -> Option<(Offer, Option<Arc<StoreContent>>)> {
        let state = lock(&self.state);
        Some((state.offers.iter().find(|offer| offer.source.name == name)?.clone(), state.content.clone()))
    }

    pub(super) fn record_damage(&self, name: &str, end: Option<LogEnd>) {
        lock(&self.state).damaged.insert(name.to_owned(), end);
    }

    pub fn is_damaged(&self, name: &str) -> bool {
        lock(&self.state).damaged.contains_key(name)
    }

    /// Clears the recorded damage for `name`, after a new server has replaced the damaged one.
    pub fn forget_damage(&self, name: &str) {
        lock(&self.state).damaged.remove(name);
    }

    /// Collects what `summarize` finds in each directory that was set aside.
    async fn summarize_set_aside<T: Send + 'static>(&self, summarize: fn(ServerDir, VerdictFile) -> Result<Option<T>>) -> Result<Vec<T>> {
        let list_set_aside = self.list_set_aside.clone();
        let summarizing = self.summarizing.clone();
        let read = move || {
            let _summarizing = lock(&summarizing);
            with_verdicts(list_set_aside()?)?.filter_map(|(dir, file)| summarize(dir, file).transpose()).collect()
        };
        environment::try_blocking(read).await
    }

    /// Looks for lost suffixes in the data that was set aside.
    pub async fn find_lost_suffixes(&self) {
        let suffix = |dir: ServerDir, file: VerdictFile| {
            if file.lost_writes.is_empty() {
                return Ok(None);
            }
            let without_log = || LogSummary::of_state(file.cluster_id, &file.timeline.clone().unwrap_or_default(), None, 0);
            let log_summary = dir.stored_summary(&file)?.unwrap_or_else(without_log);
            Ok(Some((log_summary, format!("{} were set aside in {}", file.lost_writes, dir.path.display()))))
        };
        if let Ok(lost_suffixes) = self.summarize_set_aside(suffix).await {
            lock(&self.state).lost_suffixes = lost_suffixes;
        }
    }

    /// Describes the lost suffixes that are still unacknowledged, for a health warning. An operator acknowledges them by keeping the
    /// present cluster in a recovery. `current` is that cluster's log summary.
    pub fn unacknowledged_suffixes(&self, current: &LogSummary) -> Option<String> {
        let state = lock(&self.state);
        let open = state.lost_suffixes.iter().filter(|(suffix, _)| rule::is_suffix_unacknowledged(current, suffix));
        let descriptions: Vec<&str> = open.map(|(_, description)| description.as_str()).collect();
        (!descriptions.is_empty()).then(|| descriptions.join("; "))
    }
}

/// The directories that hold a server, each with its [verdicts](crate::recovery::rule) on other clusters.
fn with_verdicts(dirs: Vec<ServerDir>) -> Result<impl Iterator<Item = (ServerDir, VerdictFile)>> {
    let read: Result<Vec<_>> = dirs.into_iter().map(|dir| Ok(dir.verdicts()?.map(|file| (dir, file)))).collect();
    Ok(read?.into_iter().flatten())
}

/// The source that a set-aside server offers. `None` if its cluster has never had a leader, or was abandoned. A restored cluster is
/// *abandoned* if the cluster that it was to replace still ran.
fn read_set_aside(dir: ServerDir, file: VerdictFile) -> Result<Option<Offer>> {
    if !file.abandoned.is_empty() {
        return Ok(None);
    }
    let Some(log_summary) = dir.stored_summary(&file)?.filter(LogSummary::has_served) else { return Ok(None) };
    let revision = dir.given_up_revision(&log_summary)?.unwrap_or(0);
    let mut offer = Offer::of_directory(Kind::SetAside, dir, log_summary);
    offer.source.revision = revision;
    // Tell the plan whether the cluster's health warns of this source's lost writes, which it does if the verdict file names any.
    offer.source.is_reported = !file.lost_writes.is_empty();
    Ok(Some(offer))
}
