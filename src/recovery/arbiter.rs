//! Finds out, for one running or stopped server, whether another cluster has replaced its cluster or has diverged from it.
//!
//! In a *meeting*, two servers exchange *profiles*, which describe their clusters and logs. Each server then reaches a
//! [*verdict*](super::verdicts) on the other's cluster. The arbiter updates its server's verdicts from these meetings and from the server's
//! log, and stores the verdicts beside the server's data. It also gathers the facts for the [lifecycle](super::lifecycle), which decides
//! whether the server may start.
//!
//! A *successor* is a cluster that was restored or recovered to replace another, its *predecessor*. The successor's log summary records
//! that *claim* in a *fork*. A restored cluster is *unconfirmed* until it has had a leader.
//!
//! A verdict may tell the server to *leave* its cluster in two ways. With `Join`, the server moves its data aside and joins the successor.
//! With `Abandon`, its restored cluster must never serve, because the predecessor still runs. With `Diverged` the server stays, and
//! remembers the other cluster as a *rival*. With `Apart` or `Prevail` it simply stays.
//!
//! ```text
//! meet a server of another cluster --> Join or Abandon: the caller stops the server, and lets the arbiter `decide`
//!                                  --> Diverged: the other cluster is stored as a rival
//! read the backup store            --> a successor with writes is stored as a rival
//! meet a peer                      --> it counts towards the quorum, and its rivals are adopted
//! the log changes                  --> rivals are dropped if the divergence is over
//! ```
//!
//! # Invariants
//! - A server leaves its cluster only if the verdict still holds for its final log, read after the server has stopped. So a write that
//!   arrives between the meeting and the stop is taken into account.
//! - The reported log summary may lag. Another server's verdict may then miss the latest writes; the next meeting corrects that.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::path::PathBuf;
use std::pin::pin;
use std::sync::{Arc, Mutex, MutexGuard, Weak};
use std::time::Duration;

use tokio::sync::Notify;
use tokio::time::{Instant, sleep};

use super::confirm::{Activity, StoreCheck};
use super::lifecycle::{self, Check, Facts, Fate, Peers, Step, Subject};
use super::rule::{self, Loss, Meeting, Verdict};
use super::server_dir::ServerDir;
use super::verdicts::Verdicts;
use crate::backup::StoreReader;
use crate::config::BackupConfig;
use crate::error::{Error, Result};
use crate::member::Member;
use crate::proto::internal::Fork;
use crate::proto::recovery::{LogEnd, LogSummary, ServerProfile, VerdictFile};
use crate::raft::log::newest_membership;
use crate::raft::timeline::voter_urls;
use crate::runtime::environment;
use crate::storage::verdict_file;
use crate::util::backoff::Backoff;
use crate::util::log_limiter::LogLimiter;
use crate::util::sync::lock;

/// How often the log summary of a running server is updated, apart from meetings.
const REFRESH_INTERVAL: Duration = Duration::from_secs(1);

/// How long a starting server waits for an unresponsive backup store. A restart must not depend on the store.
const STORE_TIMEOUT: Duration = Duration::from_secs(3);

/// The backoff for retrying a failed check of the backup store.
const STORE_BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(30));

/// How long a voter counts as running after its last message. Servers without a leader poll each other at least that often.
const VOTER_TIMEOUT: Duration = Duration::from_secs(6);

/// The backup settings of a server.
#[derive(Clone, Default)]
pub(crate) struct StoreSettings {
    pub store: Option<BackupConfig>,
    /// Whether self-restore is enabled: servers without data then restore their cluster from the store, without an operator.
    pub restores: bool,
}

pub(crate) struct Arbiter {
    cluster_id: u64,
    /// The name of the node or the member.
    name: String,
    pub dir: ServerDir,
    /// The directory in which the data is saved as a backup if it is given up.
    data_dir: PathBuf,
    settings: StoreSettings,
    state: Mutex<State>,
    /// The verdicts as they are on disk. The lock is held during all disk I/O.
    stored: Arc<tokio::sync::Mutex<VerdictFile>>,
    /// Checks that the clusters which this restored cluster replaces have stopped writing to the backup store.
    store_check: tokio::sync::Mutex<StoreCheck>,
    /// Searches the backup store for a successor of this cluster.
    store_reader: tokio::sync::Mutex<StoreReader<Vec<LogSummary>>>,
    failures: LogLimiter,
    told_to_leave: Notify,
}

#[derive(Default)]
struct State {
    verdicts: Verdicts,
    member: Weak<Member>,
    has_leader: bool,
    /// The other voters that have recently reported that they run. Empty while this server has a leader.
    heard: BTreeMap<u64, Contact>,
    /// Whether any server of this cluster has ever reported a write. If so, the cluster is not empty, even if this server's log is.
    has_peer_with_writes: bool,
    /// Whether `verdicts.log` was read after the server stopped, and so cannot change any more.
    is_final: bool,
    /// The meeting whose verdict tells the server to leave its cluster.
    leaving: Option<(ServerProfile, Meeting)>,
    /// Whether the server's final log has confirmed a verdict to leave.
    has_left: bool,
    /// Whether this cluster had a leader or a recent write when the server was told to leave.
    was_serving: bool,
    /// Whether the last search for a successor in the backup store has failed, or is unfinished.
    is_store_unchecked: bool,
}

/// The last message of a voter.
struct Contact {
    at: Instant,
    /// Whether the message had a log summary. Without one, it is unknown whether the voter has writes.
    has_read_log: bool,
}

impl Arbiter {
    /// Takes the [stored verdicts](verdict_file::read) of a server that is about to start. Its directory need not exist yet.
    pub fn open(file: VerdictFile, name: &str, dir: ServerDir, data_dir: PathBuf, settings: StoreSettings) -> Arbiter {
        let cluster_id = file.cluster_id;
        let verdicts = Verdicts { file: file.clone(), is_running: true, ..Verdicts::default() };
        Arbiter {
            cluster_id,
            name: name.into(),
            dir,
            data_dir,
            settings,
            state: Mutex::new(State { verdicts, ..State::default() }),
            stored: Arc::new(file.into()),
            store_check: Default::default(),
            store_reader: Default::default(),
            failures: LogLimiter::default(),
            told_to_leave: Notify::new(),
        }
    }

    /// Locks the state, and recomputes which voters are running and whether they form a majority.
    fn state(&self) -> MutexGuard<'_, State> {
        let mut state = lock(&self.state);
        let State { verdicts, member, has_leader, heard, .. } = &mut *state;
        *has_leader = member.upgrade().is_some_and(|member| member.leadership.has_leader());
        heard.retain(|_, contact| !*has_leader && contact.at.elapsed() < VOTER_TIMEOUT);

        let file = &verdicts.file;
        verdicts.running_voters = file.voters.values().copied().filter(|id| *id == file.member_id || heard.contains_key(id)).collect();
        verdicts.has_majority = *has_leader || (verdicts.is_running && 2 * verdicts.running_voters.len() > file.voters.len());
        state
    }

    /// For an embedded node: sets the ids of the clusters that its cluster replaces, from the node's file `cluster-record`. Earlier
    /// releases stored these ids only there, so the claims in the log summary may be wrong, and are corrected with this list.
    pub fn set_adopted(&self, clusters: Vec<u64>) {
        self.state().verdicts.adopted = Some(clusters);
    }

    /// Starts tracking a server that has just started.
    pub fn attach(&self, member: &Arc<Member>) {
        let mut state = self.state();
        state.member = Arc::downgrade(member);
        state.is_final = false;
        state.verdicts.is_running = true;
        state.verdicts.index_at_start.get_or_insert(member.wal().log_state().last.map_or(0, |last| last.index));
        drop(state);

        // Tell the member that it now has an arbiter, so that it stops ignoring requests for a check of the backup store. Marking the check
        // as complete has that effect.
        member.controls().complete_store_check();
        self.apply();
    }

    /// Notes that the server has stopped, and has closed its files.
    pub fn detach(&self) {
        let mut state = self.state();
        state.member = Weak::new();
        state.is_final = false;
        state.verdicts.is_running = false;
    }

    /// The server's description of itself. Does no disk I/O.
    pub fn profile(&self) -> ServerProfile {
        let state = self.state();
        ServerProfile { name: self.name.clone(), has_quorum: state.has_leader, ..state.verdicts.profile() }
    }

    /// The log summary of the data that a recovery could use. `None` if the log is unreadable or has no entry, or if the server's restored
    /// cluster was abandoned.
    pub(super) async fn readable_summary(&self) -> Option<LogSummary> {
        self.refresh().await;
        let verdicts = &self.state().verdicts;
        // `log_summary()` counts the unreadable part of a log as writes. A recovery can use only the readable part, so take the positions
        // from `verdicts.log`, which describes just that part.
        let LogSummary { end, last_write, committed, .. } = *verdicts.log.as_ref()?;
        let log_summary = LogSummary { end, last_write, committed, ..verdicts.log_summary()? };
        (end.is_some() && verdicts.file.abandoned.is_empty()).then_some(log_summary)
    }

    /// Keeps the log summary and the file up to date while the server runs, and checks the backup store when that is due.
    pub async fn run(&self) -> Infallible {
        let refresh = async {
            loop {
                self.refresh().await;
                sleep(REFRESH_INTERVAL).await;
            }
        };
        tokio::select! {
            biased;
            never = refresh => never,
            never = self.follow_store() => never,
        }
    }

    /// Checks the backup store whenever the server's backup task requests it, and retries any check that failed or did not finish at
    /// startup.
    async fn follow_store(&self) -> Infallible {
        let mut backoff = STORE_BACKOFF;
        let mut retry_at = Instant::now();
        loop {
            let is_requested = self.member().is_some_and(|member| member.controls().is_store_check_pending());
            let is_unchecked = self.state().is_store_unchecked;
            if is_requested || (is_unchecked && Instant::now() >= retry_at) {
                match self.meet_store(None).await {
                    Ok(true) if is_requested => _ = self.member().inspect(|member| member.controls().complete_store_check()),
                    // The read continues in the next round, or no request is waiting for it.
                    Ok(_) => {}
                    Err(_) => retry_at = Instant::now() + backoff.next_delay(),
                }
            }
            sleep(REFRESH_INTERVAL).await;
        }
    }

    /// Runs the checks that the lifecycle asks for, and returns the resulting step. The server must be stopped. `peers` is awaited only if
    /// the lifecycle asks for the other servers' answers.
    pub async fn decide(&self, mut facts: Facts, peers: impl Future<Output = Peers>) -> Step {
        let mut peers = pin!(peers);
        loop {
            match lifecycle::next_step(&facts) {
                Step::Check(Check::Predecessor) => facts.predecessor = Some(self.check_predecessor().await),
                Step::Check(Check::Peers) => facts.peers = Some(peers.as_mut().await),
                Step::Check(Check::Log) => facts.fate = Some(self.fate().await),
                Step::Check(Check::Store) => {
                    if !self.meet_store(Some(STORE_TIMEOUT)).await.unwrap_or(false) {
                        tracing::info!("the backup store is missing, slow or unreadable: it is checked for a successor after the start");
                    }
                    facts.has_read_store = true;
                }
                step => {
                    self.state().verdicts.is_running = step == Step::Start;
                    return step;
                }
            }
        }
    }

    /// Handles the profile of another server. If [`must_leave`](Self::must_leave) holds afterwards, the caller must stop the server and
    /// call [`decide`](Self::decide). `are_listed_together` says that each of the two servers has the other's address in `JOIN`,
    /// `initial-cluster` or its membership. The verdict on a server of the same cluster is always `Apart`.
    pub async fn meet(&self, other: &ServerProfile, are_listed_together: bool) -> Verdict {
        if other.cluster_id == self.cluster_id {
            self.meet_peer(other).await;
            return Verdict::Apart;
        }
        self.refresh().await;

        // A machine that has moved from one cluster to the other must not count towards the majority of both. So if a voter of this cluster
        // had the other server's address, stop counting that voter. `seen_by` does the reverse: it discounts a voter of the other cluster
        // that had this server's address.
        let own = self.profile();
        if let Some(replaced) = own.voter_replaced_by(other) {
            self.state().heard.remove(&replaced);
        }
        let other = &other.seen_by(&own);

        let peer_may_have_writes = {
            let state = self.state();
            state.has_peer_with_writes || state.heard.values().any(|contact| !contact.has_read_log)
        };
        let meeting = Meeting { peer_may_have_writes, ..Meeting::with(other, are_listed_together) };
        let verdict = {
            let mut state = self.state();
            let verdict = state.verdicts.judge(other, meeting);
            // `stays_abandoned` means that the server was restored by hand, and that this restore is already abandoned. Such a server does
            // not join the running cluster, so a further `Abandon` needs no action.
            if matches!(verdict, Verdict::Join(_)) || (verdict == Verdict::Abandon && !state.verdicts.stays_abandoned()) {
                state.leaving = Some((other.clone(), meeting));
                state.was_serving |= state.has_leader || own.log_summary.is_some_and(|own| own.has_recent_write);
                self.told_to_leave.notify_one();
            }
            verdict
        };
        self.persist().await;
        verdict
    }

    /// Whether a meeting with a server of a related cluster would end this server's writes. Stores no verdict. `None` if either log
    /// summary is unknown.
    pub async fn would_stop_for(&self, other: &ServerProfile) -> Option<bool> {
        self.refresh().await;
        let verdict = rule::meet(&self.profile().log_summary?, other.log_summary.as_ref()?, Meeting::with(other, false));
        Some(matches!(verdict, Verdict::Join(_) | Verdict::Diverged { stops_writes: true }))
    }

    /// Handles the profile of another server of this cluster: notes whether it runs and has writes, and copies its rivals.
    async fn meet_peer(&self, peer: &ServerProfile) {
        let has_writes = peer.log_summary.as_ref().map(|log_summary| log_summary.last_write.is_some());
        {
            let mut state = self.state();
            state.has_peer_with_writes |= has_writes == Some(true);
            if peer.is_running && state.verdicts.file.voters.values().any(|id| *id == peer.member_id) {
                state.heard.insert(peer.member_id, Contact { at: Instant::now(), has_read_log: has_writes.is_some() });
            } else {
                state.heard.remove(&peer.member_id);
            }
        }

        // A peer without writes needs this server's log summary to tell whether the whole cluster has none. A starting server has not read
        // its log yet, so read it now.
        if has_writes == Some(false) && self.state().verdicts.log.is_none() {
            self.refresh().await;
        }

        if !peer.rivals.is_empty() {
            self.refresh().await;
            self.state().verdicts.adopt(peer);
            self.persist().await;
        }
    }

    /// Looks for a successor in the backup store. Returns false if the read is still in progress; call again to continue it.
    /// `stall_timeout` overrides the time after which a silent store counts as hung.
    async fn meet_store(&self, stall_timeout: Option<Duration>) -> Result<bool> {
        let Some(store) = &self.settings.store else { return Ok(true) };
        self.state().is_store_unchecked = true;
        let Some(ends) = self.store_reader.lock().await.successors(store, self.cluster_id, stall_timeout).await? else { return Ok(false) };

        // `ends` has the log summaries at the ends of the store's timelines. Skip the comparison if all are this cluster's, so that an
        // ordinary restart does not read the server's log twice.
        if ends.iter().any(|end| end.cluster_id != self.cluster_id) {
            self.refresh().await;
            self.state().verdicts.judge_store(&ends);
            self.persist().await;
        }
        self.state().is_store_unchecked = false;
        Ok(true)
    }

    /// Whether the server has to be stopped, so that it can leave its cluster.
    pub fn must_leave(&self) -> bool {
        self.state().leaving.is_some()
    }

    pub async fn until_told_to_leave(&self) {
        while !self.must_leave() {
            self.told_to_leave.notified().await;
        }
    }

    /// Returns whether the stopped server stays in its cluster, is replaced, or is abandoned. A pending verdict to leave is first checked
    /// against the final log.
    async fn fate(&self) -> Fate {
        if self.must_leave() {
            self.detach();
            self.refresh().await;
            let leaves = self.leave().await;
            self.state().has_left |= leaves;
            self.persist().await;
        }

        let state = self.state();
        state.verdicts.fate(state.has_left)
    }

    /// Applies the rule again to the meeting that told the server to leave. If the verdict stands, saves the data and records the
    /// departure. Returns whether the server leaves.
    async fn leave(&self) -> bool {
        let Some((other, meeting)) = self.state().leaving.take() else { return false };
        let verdict = self.state().verdicts.judge(&other, meeting);
        match verdict {
            Verdict::Join(loss) => {
                let lost_writes = self.give_up(&other.log_summary.unwrap_or_default(), loss).await;
                let has_loss_to_report = lost_writes.is_some();
                self.set_yielded(true, lost_writes);

                // The health warning about the lost writes is read from the verdict file. If that file cannot be written, the loss would be
                // silent, so the server stays, and tries again at the next meeting.
                let is_recorded = self.persist().await || !has_loss_to_report;
                if !is_recorded {
                    self.set_yielded(false, None);
                }
                is_recorded
            }
            Verdict::Abandon => {
                self.state().verdicts.abandon(&format!("cluster {:x} has a quorum at {}", other.cluster_id, other.name));
                true
            }
            Verdict::Apart | Verdict::Prevail | Verdict::Diverged { .. } => false,
        }
    }

    /// Records whether the server has left for a successor, and a description of the lost writes for the health warning.
    fn set_yielded(&self, has_yielded: bool, lost_writes: Option<String>) {
        let file = &mut self.state().verdicts.file;
        file.has_yielded = has_yielded;
        file.lost_writes = lost_writes.unwrap_or_default();
    }

    /// Saves the data of the stopped server as a backup, if `successor` lacks some of it. Returns a description of the lost writes if the
    /// operator has to be warned of them, and otherwise `None`.
    pub(super) async fn give_up(&self, successor: &LogSummary, loss: Loss) -> Option<String> {
        environment::count(match loss {
            Loss::None => "joins without a loss",
            Loss::Suffix => "joins, and reports its lost suffix",
            Loss::Chosen | Loss::Unaccepted => "joins the side that an operator has chosen",
        });
        let own = self.state().verdicts.log.clone()?;
        if loss == Loss::None {
            return None;
        }

        // The last revision of this cluster that the successor has.
        let kept = rule::forks_from(successor, &own).map(|fork| fork.revision).max().unwrap_or(0);

        // A rollback is a restore over the old cluster's directories. If it started while cut off from the old cluster, it wins even though
        // that cluster was still serving. The operator may not have intended that, so the loss is reported.
        let is_overruled = self.state().was_serving && rule::is_rollback_of(successor, &own);
        let dir = self.dir.clone();
        let data_dir = self.data_dir.clone();
        // A failure to save does not stop the server from leaving, because its files are kept too.
        let saved = environment::try_blocking(move || Ok(dir.save_given_up(&own, &data_dir))).await.ok().flatten();

        let cluster = self.cluster_id;
        // A rollback normally counts as consent to the loss, which would end the health warning. It does not if the replaced cluster has
        // `has_recent_write`, so store that flag; see `rule::is_suffix_unacknowledged`.
        self.state().verdicts.file.has_recent_write |= is_overruled;
        // Warn of a `Suffix`, the last writes before a disaster, because the operator has accepted their loss without seeing them.
        (loss == Loss::Suffix || is_overruled).then(|| match saved {
            Some((file, last)) => {
                format!("the writes of cluster {cluster:x} after revision {kept}, up to {last} (saved as {})", file.display())
            }
            None => format!("any writes of cluster {cluster:x} after revision {kept}"),
        })
    }

    /// Whether the server belongs to a restored cluster that has not served yet, and has not been abandoned.
    pub async fn is_unconfirmed(&self) -> bool {
        if self.state().verdicts.file.confirmation.is_none() {
            return false;
        }
        self.refresh().await;
        let file = &self.state().verdicts.file;
        // `confirmation` holds the conditions for a restored cluster's first start. `refresh` drops it once the cluster has served.
        // `abandoned` is the reason why the cluster must never serve, or empty.
        file.confirmation.is_some() && file.abandoned.is_empty()
    }

    /// The peer URLs with which an [unconfirmed](Self::is_unconfirmed) server was restored.
    pub fn restored_urls(&self) -> Vec<String> {
        self.state().verdicts.file.timeline.as_ref().map(|timeline| timeline.peer_urls.clone()).unwrap_or_default()
    }

    /// If this server was restored to roll back a cluster that still serves among the `others`, returns the evidence; see
    /// [`Verdicts::check_rollback`]. Call this only before the server starts.
    pub async fn check_rollback(&self, others: &[ServerProfile], subject: Subject) -> Option<String> {
        if !self.is_unconfirmed().await {
            return None;
        }
        // After an offline restore, the cluster of an embedded node has one server.
        let is_sole_voter = subject == Subject::Node || self.restored_urls().len() < 2;
        let evidence = self.state().verdicts.check_rollback(others, is_sole_voter);
        self.persist().await;
        evidence
    }

    /// Checks the backup store before the first start of a restored cluster, and abandons the restored cluster if its predecessor is still
    /// active there. Returns `Stopped`, without a check, unless the cluster is unconfirmed.
    async fn check_predecessor(&self) -> Activity {
        if !self.is_unconfirmed().await {
            return Activity::Stopped;
        }

        let confirmation = self.state().verdicts.file.confirmation.clone().unwrap_or_default();
        let StoreSettings { store, restores } = &self.settings;
        let activity = self.store_check.lock().await.poll(self.cluster_id, &confirmation, store.as_ref(), *restores).await;
        if let Activity::Running(evidence) = &activity {
            self.state().verdicts.abandon(evidence);
            self.persist().await;
        }
        activity
    }

    /// Commits an operator's choice of this server's cluster to its log. `forks` are the [claims](crate::raft::timeline::forks) on the
    /// rejected [timelines](crate::raft::timeline).
    ///
    /// # Errors
    /// As for any write.
    pub async fn keep(&self, forks: Vec<Fork>) -> Result<()> {
        let member = self.member().ok_or(Error::Stopped)?;
        tracing::warn!("an operator has chosen this cluster: the other sides join it");
        environment::count("kept in place");
        member.fork_timeline(forks).await?;
        member.reads.barrier().await?;
        self.refresh().await;
        Ok(())
    }

    fn member(&self) -> Option<Arc<Member>> {
        self.state().member.upgrade()
    }

    /// Reads the log summary again if it may have changed, and drops the verdicts that are now obsolete.
    async fn refresh(&self) {
        let on_disk = self.stored.lock().await;
        let read = match self.member() {
            Some(member) => self.read_running(member).await,
            None => self.read_stopped().await,
        };
        drop(on_disk);
        if let Err(error) = read {
            self.state().verdicts.log = None;
            self.log_failure("summarise this server's log", &error);
        }

        self.state().verdicts.drop_settled();
        self.persist().await;
    }

    async fn read_running(&self, member: Arc<Member>) -> Result<()> {
        let cluster_id = self.cluster_id;
        let earlier = self.state().verdicts.log.clone();
        let member_id = member.identity.member_id;
        let peer_urls = member.membership.latest().get_node(&member_id).map(|own| own.peer_urls.clone()).unwrap_or_default();
        let voters = member.voter_urls();
        let is_unchanged = earlier.as_ref().is_some_and(|earlier| earlier.end == member.wal().log_state().last.map(LogEnd::of));

        let read = move || loop {
            // Installing a snapshot changes both the timeline and the log. Retry if the timeline changed during the read.
            let timeline = member.timeline();
            let log_summary = LogSummary::of_log(cluster_id, &timeline, member.wal(), member.store().revision(), earlier.as_ref());
            if timeline == member.timeline() {
                return Ok((log_summary, timeline));
            }
        };
        // If the log is unchanged, no entry has to be read, so a blocking thread is not needed.
        let (log_summary, timeline) = if is_unchanged { read()? } else { environment::try_blocking(read).await? };

        let verdicts = &mut self.state().verdicts;
        // The timeline and the membership are also needed while the server is stopped, so copy them into the verdict file. Until the
        // cluster has had a leader, the file keeps any values that a restore has written.
        if log_summary.has_served() {
            verdicts.file = VerdictFile { timeline: Some(timeline), peer_urls, member_id, voters, ..std::mem::take(&mut verdicts.file) };
        }
        verdicts.is_cut_short = false;
        verdicts.log = Some(log_summary);
        Ok(())
    }

    /// Reads the log summary from the files of the stopped server, once.
    async fn read_stopped(&self) -> Result<()> {
        let (timeline, revision) = match &*self.state() {
            State { is_final: true, .. } => return Ok(()),
            // The timeline and the revision are in the server's applied state on disk, which is costly to open. So use the last known
            // values.
            State { verdicts, .. } => (verdicts.file.timeline.clone(), verdicts.log.as_ref().map_or(0, |log| log.revision)),
        };

        let cluster_id = self.cluster_id;
        let dir = self.dir.clone();
        let read = environment::try_blocking(move || {
            let identity = dir.identity()?;
            if identity.as_ref().is_some_and(|found| found.cluster_id != cluster_id) {
                return Err(Error::Failed(format!("{} now holds a member of another cluster", dir.path.display())));
            }
            // Open the applied state only if the verdict file has no copy of the timeline.
            let timeline = if timeline.is_some() { timeline } else { dir.timeline_in_state()? }.unwrap_or_default();
            let (log, is_whole) = dir.readable_log()?;
            let voters = newest_membership(&log, 0).ok().flatten().map(|(_, membership)| voter_urls(&membership));
            let log_summary = LogSummary::of_log(cluster_id, &timeline, &log, revision, None);
            Ok((log_summary, is_whole, identity.map(|identity| identity.member_id).zip(voters)))
        });
        let (log_summary, is_whole, membership) = read.await?;

        let mut state = self.state();
        // The verdict file lags the log, so its list of voters may be stale or empty. With a stale list, a cluster's first member would
        // consider itself a majority. With an empty one, a new member could not report its address. So take the voters from the log, but
        // only if the whole log is readable: a partial log may be older than the file.
        if let Some((member_id, voters)) = membership.filter(|_| is_whole && log_summary.has_served()) {
            state.verdicts.file.member_id = member_id;
            state.verdicts.file.voters = voters;
        }
        state.verdicts.log = Some(log_summary);
        state.verdicts.is_cut_short = !is_whole;
        state.is_final = true;
        Ok(())
    }

    /// Passes the effect of the rivals to the running server, which then refuses or allows writes.
    fn apply(&self) {
        if let Some(member) = self.member() {
            member.controls().set_divergence(self.profile().divergence());
        }
    }

    /// Applies the verdicts to the running server, and then writes them to disk. Returns false if the write failed; the next call retries
    /// it. Skips the write, and returns true, unless the directory has a readable identity of this cluster.
    async fn persist(&self) -> bool {
        self.apply();
        let mut stored = self.stored.clone().lock_owned().await;
        let file = self.state().verdicts.file.clone();
        if file == *stored {
            return true;
        }

        // The job holds the lock, so that the write of a cancelled call cannot overtake a later one.
        let dir = self.dir.clone();
        let written = environment::try_blocking(move || {
            // The server may not have created its directory yet, or another disk may have been mounted there.
            if dir.cluster_id()? == Some(file.cluster_id) {
                verdict_file::write(&dir.member(), &file)?;
                *stored = file;
            }
            Ok(())
        });
        written.await.inspect_err(|error| self.log_failure("store this server's verdicts", error)).is_ok()
    }

    fn log_failure(&self, operation: &str, error: &Error) {
        if let Some(unreported) = self.failures.admit() {
            tracing::warn!(%error, unreported, "failed to {operation}");
        }
    }
}
