//! The loop of a standalone member: find a place in a cluster (`prepare`), run the server (`serve`), and start over if that place is gone.
//!
//! Only a member with `initial-cluster-state=auto` looks for a cluster, or starts over. It has an [`Arbiter`], which compares its cluster
//! with other clusters, and decides whether its data may still be used. Any other member has no arbiter, and runs its server once.
//!
//! - *Listed* members: those in `initial-cluster`.
//! - *Survey*: asking each listed member for its state.
//! - *Retired* member: one whose data may no longer be used. Its directory is marked as removed. Once the member has rejoined, the old data
//!   is *set aside* in a subdirectory.
//! - *Empty* process: one whose directory has no member.
//! - *Self-restore*: with `--restore=auto`, restoring the cluster from the backup store when all members are empty.
//!
//! The [`Port`] answers the other members, with or without a server. The loop tells it which [`Phase`] to report.

use std::collections::BTreeMap;
use std::future::{pending, ready};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::OptionFuture;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tokio_util::sync::CancellationToken;

use super::decision::{self, RECOVER, Step};
use super::directory::{self, Content};
use super::meeting::{self, OldSuccessors, Visitor};
use super::peers::{Answer, Caller, listed};
use super::port::{Phase, Port, describe, membership_of};
use super::secrets::without_store;
use super::{first_start, restore, root_password};
use crate::backup::{Backups, Finding, StoreReader, StoreSurvey, backups_exist, restore_on_members};
use crate::config::{ClusterState, Config, Password, StandaloneOptions};
use crate::error::{Error, Result};
use crate::member::Member;
use crate::net::channel::ChannelConnector;
use crate::net::peer::may_be_dialed;
use crate::proto::recovery::ServerProfile;
use crate::proto::standalone::request::Order;
use crate::proto::standalone::response::State;
use crate::proto::standalone::{Join, Peer, Reserve, Response};
use crate::recovery::arbiter::Arbiter;
use crate::recovery::covered::{CoveredWrites, HeldServer};
use crate::recovery::lifecycle::{Facts, Obstacle, OldPeer, Peers, Step as DataStep, Subject};
use crate::recovery::rebuild;
use crate::runtime::environment::{self, Fault, has_planted_bug};
use crate::server::{IdScheme, Server, bootstrap_identity, discover, is_blank, is_initial_cluster_running, nearby};
use crate::storage::dir::Identity;
use crate::storage::files::when_unlocked;
use crate::storage::mounts::{self, DiskWait};
use crate::telemetry::status::NodeWarning;
use crate::util::shortage::outlast;

/// The delay between the surveys of a member that waits, and of a running member.
const WAITING_POLL: Duration = Duration::from_millis(300);
const RUNNING_POLL: Duration = Duration::from_secs(2);

/// The time in which a running member calls a peer that it has lost: one poll, and a dial that times out.
const LISTEN_TIME: Duration = Duration::from_secs(4);

/// The delay between polls of the backup store, and after a failed restore.
const STORE_POLL: Duration = Duration::from_secs(2);
const RESTORE_RETRY: Duration = Duration::from_secs(30);

/// How often an unchanged reason for waiting is logged.
const LOG_INTERVAL: Duration = Duration::from_secs(30);

/// How long a stopping server waits for its backups. The backup store may hang.
const BACKUP_STOP_TIMEOUT: Duration = Duration::from_secs(5);

/// The time for a join, in election timeouts. If a member is still registered at the joiner's URLs, the leader first waits three election
/// timeouts to hear from that member.
const JOIN_TIMEOUTS: u32 = 15;

/// The ports and the server of a process. The simulation replaces them.
pub(crate) trait Machine {
    /// Opens the ports without a server, unless they are open. Returns the connector to the other members.
    async fn listen(&mut self) -> Result<ChannelConnector>;

    /// Sets the reason that the health checks give until the server starts.
    fn show(&self, reason: &str);

    /// Starts the server, which takes over the ports. With a `startup_delay` it serves no clients yet.
    async fn start_server(&mut self, config: Config, startup_delay: Option<&'static str>) -> Result<Server>;

    async fn stop_server(&mut self, server: Server) -> Result<()>;
}

pub(crate) struct Lifecycle<'a, M> {
    pub config: &'a Config,
    pub options: &'a StandaloneOptions,
    pub port: &'a Arc<Port>,
    pub stop: &'a CancellationToken,
    pub machine: M,
}

/// How the server is started.
enum StartMode {
    /// The directory and the settings have all that the server needs.
    Ordinary,
    /// This member creates the cluster for all listed members. The map has their member ids by name: the random
    /// [ids that they have reserved](super#reserved-ids) for this bootstrap.
    Bootstrap(BTreeMap<String, u64>),
}

/// The outcome of an attempt to become a member.
enum Attempt {
    /// The directory has a member, and its server may start.
    Admitted(StartMode),
    /// Report this reason, and try again after the delay.
    Wait(String, Duration),
}

impl Attempt {
    fn wait(reason: impl Into<String>) -> Attempt {
        Attempt::Wait(reason.into(), WAITING_POLL)
    }
}

/// Why a server is stopped.
enum End {
    Shutdown,
    Failed(Error),
    /// The member was removed while it was away.
    Removed,
    /// The member has no data yet, and its cluster will never form: the bootstrap or the join was interrupted.
    Stranded,
    /// The arbiter has met a cluster that this member has to join.
    Superseded,
    /// An operator has ordered a new cluster to be built on this member.
    Recovery(Box<rebuild::Order>),
}

async fn close_backups(backups: Option<Backups>) {
    if let Some(backups) = backups
        && timeout(BACKUP_STOP_TIMEOUT, backups.shutdown()).await.is_err()
    {
        tracing::warn!("the backup store does not answer; stopping without waiting for it");
    }
}

impl<M: Machine> Lifecycle<'_, M> {
    /// Runs the member until `stop` is cancelled, or it fails.
    pub async fn run(mut self) -> Result<()> {
        // Wrong settings must fail before anything is written. The `StoreSurvey` is created only to validate the backup settings.
        let password = root_password::read(self.options)?;
        if password.as_ref().is_some_and(|password| password.0.trim() != password.0) {
            tracing::warn!("the root password begins or ends with whitespace, which is a part of it");
        }
        self.options.backups().map(|store| StoreSurvey::new(store, Vec::new(), self.options.restores)).transpose()?;
        if password.is_some() {
            let secrets = self.port.secrets();
            let password = password.clone();
            self.port.set_secrets(environment::blocking(move || secrets.with_password(password)).await.map_err(Error::of_task)?);
        }

        let stop = self.stop;
        let Some(waited) = stop.run_until_cancelled(self.await_disks()).await else { return Ok(()) };
        waited?;
        nearby::check(self.config, &self.options.ignored_data_dirs)?;

        loop {
            // `serve` returns `Ok` after a shutdown too. The loop then ends here, because `stop` is cancelled.
            let Some(mode) = stop.run_until_cancelled(Box::pin(self.prepare())).await else { return Ok(()) };
            // Only a member with an arbiter has a *profile*: the arbiter's description of the member and its cluster. The server needs two
            // facts from it. `divergence` is set if the cluster has diverged from another, and may require that writes are refused from the
            // first request on. `has_arbiter` lets the server start even if its peers belong to another cluster.
            let profile = self.port.profile();
            let divergence = profile.as_ref().and_then(ServerProfile::divergence);
            let member_ids = match mode? {
                StartMode::Ordinary => BTreeMap::new(),
                StartMode::Bootstrap(reserved_ids) => reserved_ids,
            };
            let has_arbiter = profile.is_some();
            let Some(stored_revision) = stop.run_until_cancelled(self.stored_revision()).await else { return Ok(()) };
            let config = Config {
                member_ids,
                divergence,
                has_arbiter,
                stored_revision,
                password_key: self.port.secrets().password_key,
                is_auto: self.options.is_auto,
                ..self.config.clone()
            };

            self.port.enter(Phase::Starting);
            // `open` ends the delay.
            let is_first_start = directory::is_first_start(self.config);
            let delay = is_first_start.then_some(first_start::CATCHING_UP).or(password.is_some().then_some(root_password::ENABLING));
            match self.machine.start_server(config, delay).await {
                Err(Error::Removed) if self.options.is_auto => directory::retire(self.config)?,
                server => Box::pin(self.serve(server?, is_first_start, password.as_ref())).await?,
            }
        }
    }

    /// The other listed members.
    fn others(&self) -> Vec<Peer> {
        listed(self.config).into_iter().filter(|peer| peer.name != self.config.name).collect()
    }

    /// Publishes why the member does not serve. Returns whether the reason is new.
    fn show(&self, reason: &str) -> bool {
        // The health checks need no login, so with a password only the log names the backup store.
        let store = self.options.backups().filter(|_| self.options.has_root_password());
        self.machine.show(&store.map_or_else(|| reason.to_owned(), |store| without_store(reason, &store.dir)));
        self.port.set_reason(reason)
    }

    // ---- Without a server

    async fn await_disks(&mut self) -> Result<()> {
        let mut disks = DiskWait::new(&self.config.effective_data_dir(), self.config.wal_dir.as_deref());
        while let Some(reason) = disks.reason() {
            self.machine.listen().await?;
            self.show(&reason);
            sleep(mounts::POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// The highest revision in the backup store, if `force-new-cluster` has to jump above it, and otherwise 0. The store may be lost too,
    /// so a failure does not prevent the start.
    async fn stored_revision(&self) -> i64 {
        let Some(store) = self.options.backups().filter(|_| self.config.force_new_cluster) else { return 0 };
        let read = StoreReader::default().revision(store).await;
        read.inspect_err(|error| tracing::warn!(%error, "failed to read the revisions in the backup store")).unwrap_or(0)
    }

    /// Waits until the server can be started on the directory, and returns how to start it.
    async fn prepare(&mut self) -> Result<StartMode> {
        let config = self.config;
        if self.options.is_auto {
            // `sources` are the data from which a recovery could build a new cluster. They are prepared before the ports open.
            self.port.rebuilder.sources.open().await;
            return self.find_cluster().await;
        }

        // Finish installing a recovered member, if a crash has interrupted that.
        when_unlocked(|| directory::install_recovered(config)).await?;

        let may_bootstrap = config.initial_cluster_state != ClusterState::Existing;
        if may_bootstrap && self.options.backups().is_some() {
            self.await_first_start().await?;
        }
        Ok(StartMode::Ordinary)
    }

    /// Holds back an empty member without `auto` until the backup store shows that its cluster is new. A member that starts after the
    /// others finds their backups there, so it goes on if one of them runs.
    async fn await_first_start(&mut self) -> Result<()> {
        let config = self.config;
        let mut survey = None;
        let mut discovered = None;
        while when_unlocked(|| directory::read(config)).await? == Content::Empty {
            let Finding::Wait(reason) = self.survey_store(&mut survey).await? else { break };
            let connector = self.machine.listen().await?;
            if discovered.is_none() {
                // `run` cancels the wait by dropping it.
                discovered = discover(config, &|| false).await?;
            }
            if is_initial_cluster_running(discovered.as_ref().unwrap_or(config), &connector).await? {
                break;
            }
            if self.show(&reason) {
                tracing::warn!(reason, "waiting for a cluster");
            }
            sleep(STORE_POLL).await;
        }
        Ok(())
    }

    /// Repeats [`attempt`](Self::attempt) until the member may start. Meanwhile the peer port answers the other members.
    async fn find_cluster(&mut self) -> Result<StartMode> {
        // The server converts etcd's directory when it starts, so there is no cluster to look for.
        if when_unlocked(|| directory::read(self.config)).await? == Content::Etcd {
            return Ok(StartMode::Ordinary);
        }
        let caller = self.port.caller(self.machine.listen().await?);

        // The observer of the backup store outlives an attempt. It measures how long the store has been unchanged, because a self-restore
        // has to wait until the old cluster is known to have stopped.
        let mut store = None;
        let mut old_successors = OldSuccessors::default();
        let mut logged_at = Instant::now();
        loop {
            let (reason, delay) = match self.attempt(&caller, &mut store, &mut old_successors).await {
                Ok(Attempt::Admitted(mode)) => return Ok(mode),
                Ok(Attempt::Wait(reason, delay)) => (reason, delay),
                // The operator may be restoring a backup into the directory. A shortage of resources is temporary too.
                Err(error) if matches!(error, Error::Locked { .. }) || error.is_shortage() => {
                    self.port.enter(Phase::Starting);
                    (error.to_string(), WAITING_POLL)
                }
                Err(error) => return Err(error),
            };

            if self.show(&reason) || logged_at.elapsed() >= LOG_INTERVAL {
                tracing::warn!(reason, "waiting for a cluster");
                logged_at = Instant::now();
            }
            // Sleep, unless an operator orders a recovery.
            if let Ok(order) = timeout(delay, self.port.rebuilder.next_order()).await {
                self.recover(order).await?;
            }
        }
    }

    /// Reads the directory, and updates the state that the peer port reports to the other members.
    fn publish_content(&self) -> Result<Content> {
        let content = directory::read(self.config)?;
        match &content {
            Content::Member(identity) => drop(self.port.open_arbiter(self.config, identity)?),
            _ => self.port.close_arbiter(self.config),
        }

        // Enter the phase that matches the content, with two exceptions. A member that `resume` has put in `Held`, to wait for the backup
        // store or an operator, stays there until its checks pass. And a process that is already in `Empty` (`port.empty()` is `Some`)
        // keeps its reserved id.
        match content {
            Content::Member(_) if self.port.is_held() => {}
            Content::Member(_) | Content::Etcd => self.port.enter(Phase::Starting),
            Content::Removed => self.port.enter(Phase::Removed),
            Content::Empty if self.port.empty().is_none() => self.port.enter(Phase::Empty { reserved_id: 0 }),
            Content::Empty => {}
        }
        Ok(content)
    }

    /// Makes one attempt to become a member: resumes the member in the directory, or else joins or creates a cluster.
    async fn attempt(&self, caller: &Caller, store: &mut Option<StoreSurvey>, old_successors: &mut OldSuccessors) -> Result<Attempt> {
        match self.publish_content()? {
            Content::Etcd => return Ok(Attempt::Admitted(StartMode::Ordinary)),
            Content::Member(identity) => return self.resume(caller, &identity, old_successors).await,
            Content::Empty | Content::Removed => self.config.validate_bootstrap()?,
        }

        let mut answers = caller.survey(&self.others(), None).await;
        // Ignore the members of other deployments that happen to answer at a listed address.
        decision::dismiss_strangers(&mut answers, &self.port.peer_urls);
        self.port.follow(&answers, &caller.connector);
        if answers.iter().any(|answer| answer.running().is_some()) {
            // A running member may write to the backup store, so the time for which the store was unchanged no longer counts.
            *store = None;
        }

        match decision::next_step(&self.config.name, self.port.empty().as_ref(), &answers) {
            Step::Wait(reason) => Ok(Attempt::wait(reason)),
            // A new cluster lists this process under its reserved id. `claim` fails if the process has dropped that id since.
            Step::Claim { cluster_id, reserved_id } if self.port.claim(reserved_id) => self.become_member(cluster_id, reserved_id),
            Step::Claim { .. } => Ok(Attempt::wait("another bootstrap has begun")),
            Step::Join(leader) => self.join(caller, &leader).await,
            Step::Bootstrap => self.bootstrap(caller, store).await,
        }
    }

    /// Decides whether the member in the directory may start. This is checked before Raft runs, because if its cluster has been replaced,
    /// the member could elect a leader with other old members, and accept writes.
    async fn resume(&self, caller: &Caller, identity: &Identity, old_successors: &mut OldSuccessors) -> Result<Attempt> {
        let Identity { cluster_id, member_id, .. } = *identity;
        let arbiter = self.port.open_arbiter(self.config, identity)?;
        let mut peer_urls = directory::peer_urls(self.config)?;

        // A backup that was restored without `initial-cluster` (no `restored_urls`) must not make its first start here: it is a one-member
        // cluster at the default peer URL, which the listed members could never join.
        //
        // `is_copy` below refuses a directory whose URLs are all unknown to the settings, but it skips the check if `peer_urls` is empty,
        // as it is for a one-member cluster. So add the default URL, to have this directory checked too.
        let has_listed_peers = !self.others().is_empty();
        let is_unconfirmed = arbiter.is_unconfirmed().await;
        if has_listed_peers && is_unconfirmed && arbiter.restored_urls().is_empty() {
            peer_urls.extend(Config::default().listen_peer_urls.iter().map(ToString::to_string));
        }

        let obstacle = if self.port.rebuilder.sources.is_damaged(&arbiter.dir.name) {
            // Starting on damaged data would end the process, but the next recovery needs the process to answer.
            Some(Obstacle::Damaged)
        } else {
            meeting::is_copy(self.config, member_id, &peer_urls).await?.then(|| Obstacle::Moved(peer_urls[0].clone()))
        };

        // The arbiter awaits this future when its checks need the answers of the other members.
        let peers = async {
            let visitor = Visitor { arbiter: &arbiter, connector: &caller.connector, member_id, port: self.port };
            let answers = visitor.meet(&self.others()).await;
            let profiles: Vec<ServerProfile> = answers.iter().filter_map(Answer::profile).collect();
            Peers {
                is_removed: decision::is_removed(cluster_id, &answers),
                has_leader: profiles.iter().any(|peer| peer.cluster_id == cluster_id && peer.has_quorum),
                running_predecessor: arbiter.check_rollback(&profiles, Subject::Member).await,
                too_old: if is_unconfirmed {
                    answers.iter().find_map(Answer::too_old).cloned().map(OldPeer::MayRunPredecessor)
                } else {
                    old_successors.update(&visitor, &answers).await.map(OldPeer::HasNewerData)
                },
            }
        };
        let step = arbiter.decide(Facts { obstacle, ..Facts::new(Subject::Member) }, peers).await;

        // Another disk may have been mounted meanwhile.
        if directory::read(self.config)? != Content::Member(identity.clone()) {
            return Ok(Attempt::wait("the data directory has changed"));
        }
        let held = match step {
            DataStep::SetAside(reason) => {
                if !arbiter.profile().abandoned.is_empty() {
                    // `abandoned` is set if this member's restored cluster must never serve, because the former cluster still runs. Report
                    // that as the failure of the recovery, because the operator's command may still be waiting for the new cluster.
                    self.port.rebuilder.finish(Some(reason.clone()));
                }
                directory::retire(self.config)?;
                self.publish_content()?;
                return Ok(Attempt::wait(format!("this member joins again, because {reason}")));
            }
            DataStep::Wait(delay, reason) => Attempt::Wait(reason, delay),
            // Only an operator can help. The process does not exit, because it has to report the reason and take part in a recovery.
            DataStep::Fail(reason) => Attempt::Wait(reason, RUNNING_POLL),
            DataStep::Start => return Ok(Attempt::Admitted(StartMode::Ordinary)),
            step => return Err(Error::Failed(format!("a member cannot take the step {step:?}"))),
        };
        self.port.enter(Phase::Held);
        Ok(held)
    }

    async fn join(&self, caller: &Caller, leader: &Peer) -> Result<Attempt> {
        // The leader calls this member's URLs back, and admits it only if it finds this number there.
        let attempt = environment::random();
        self.port.enter(Phase::Joining { attempt });

        let Peer { name, peer_urls, .. } = listed(self.config).into_iter().find(|peer| peer.name == self.config.name).unwrap_or_default();
        let token = self.config.initial_cluster_token.clone();
        let limit = Duration::from_millis(self.config.election_timeout_ms) * JOIN_TIMEOUTS;
        match caller.call(leader, Some(Order::Join(Join { name, peer_urls, attempt, token })), limit).await {
            // `added` is the member id that the leader has given to this member.
            Ok(Response { state: Some(State::Running(leader)), added, profile, .. }) => {
                let admitted = self.become_member(leader.cluster_id, added)?;
                // A cluster that has diverged must take no write through its new member either. So open the new member's arbiter, and let
                // it copy the leader's record of the divergence before the server starts.
                self.publish_content()?;
                if let (Some(arbiter), Some(profile)) = (self.port.arbiter(), profile) {
                    // After a join, each of the two members knows the other's address.
                    let are_listed_together = true;
                    arbiter.meet(&profile, are_listed_together).await;
                }
                Ok(admitted)
            }
            Ok(_) => Ok(Attempt::wait("the leader has stopped")),
            Err(why) => Ok(Attempt::wait(format!("cannot join through {} yet: {why}", leader.name))),
        }
    }

    /// Creates the directory for a member of an existing cluster. `joined` forbids that member ever to bootstrap a cluster, and the
    /// `incarnation` is a random nonzero number that identifies this directory.
    fn become_member(&self, cluster_id: u64, member_id: u64) -> Result<Attempt> {
        tracing::info!(cluster = %format_args!("{cluster_id:x}"), member = %format_args!("{member_id:x}"), "joining the cluster");
        let incarnation = environment::random().max(1);
        directory::create(self.config, Identity { cluster_id, member_id, name: self.config.name.clone(), joined: true, incarnation })?;
        Ok(Attempt::Admitted(StartMode::Ordinary))
    }

    /// Creates a cluster of all listed members, empty or from the backup store.
    async fn bootstrap(&self, caller: &Caller, store: &mut Option<StoreSurvey>) -> Result<Attempt> {
        if let Some(url) = self.witness().await {
            return Ok(Attempt::wait(format!(
                "the member at {url} has a cluster's data, and knows this member. To join that cluster, add its members to \
                 --initial-cluster, and restart. To start empty, stop them, or set another --initial-cluster-token"
            )));
        }

        // The state to restore; `None` if the cluster starts empty.
        let point = match self.survey_store(store).await? {
            Finding::Empty => None,
            Finding::Restore(point) => Some(point),
            Finding::Wait(why) => return Ok(Attempt::Wait(why, STORE_POLL)),
        };

        // The store may have taken long to answer, so the members are asked last.
        let Some(member_ids) = self.reserve_ids(caller).await? else { return Ok(Attempt::wait("a member has changed its state")) };
        self.port.enter(Phase::Starting);
        let config = Config { member_ids, ..self.config.clone() };

        if let Some(point) = point {
            tracing::warn!(revision = point.revision, "all members are empty: restoring the backup store's latest state");
            self.show("restoring the backup store's latest state");
            if let Err(error) = restore::from_store(&config, &self.options.backup, point).await {
                self.publish_content()?;
                return Ok(Attempt::Wait(format!("the restore has failed: {error}"), RESTORE_RETRY));
            }
            // The former cluster may have returned during the restore, so the restored member goes through the same checks as any member
            // with data.
            return Ok(Attempt::Wait("the restore is complete".into(), Duration::ZERO));
        }

        tracing::info!("all members are empty: bootstrapping a new cluster");
        let identity = bootstrap_identity(&config, &[], IdScheme::Sha1)?;
        directory::create(&config, Identity { incarnation: environment::random().max(1), ..identity })?;
        Ok(Attempt::Admitted(StartMode::Bootstrap(config.member_ids)))
    }

    /// Listens for a member of a cluster that has grown around this one. Needed only if this member lists no other that it could ask.
    async fn witness(&self) -> Option<String> {
        if !self.others().is_empty() || !self.config.listen_peer_urls.iter().any(may_be_dialed) {
            return None;
        }
        sleep_until(self.port.created + LISTEN_TIME).await;
        self.port.witness(2 * LISTEN_TIME)
    }

    /// Reads the backup store, if there is one, before a cluster is created. `survey` keeps the observations between the calls.
    async fn survey_store(&self, survey: &mut Option<StoreSurvey>) -> Result<Finding> {
        let Some(store) = self.options.backups() else { return Ok(Finding::Empty) };
        let survey = match survey {
            Some(survey) => survey,
            None => {
                let own_urls = listed(self.config).into_iter().flat_map(|peer| peer.peer_urls).collect();
                let survey = survey.insert(StoreSurvey::new(store, own_urls, self.options.restores)?);
                // This member must never restore a cluster by itself that it has seen writing to the store, even before a restart.
                survey.seen_running = directory::seen_running(self.config)?;
                survey
            }
        };

        let finding = survey.poll().await;
        if matches!(finding, Finding::Wait(_)) {
            directory::set_seen_running(self.config, survey.seen_running)?;
        }
        match finding {
            Finding::Restore(point) if !self.options.restores => {
                Ok(Finding::Wait(backups_exist(point.revision, &restore_on_members(&survey.argument()))))
            }
            finding => Ok(finding),
        }
    }

    /// Returns a new [reserved id](super#reserved-ids) for each member, by name, or `None` unless all members were empty at one moment. Two
    /// surveys prove that moment: a process drops its reserved id when it stops being empty, so equal ids show that it stayed empty in
    /// between.
    async fn reserve_ids(&self, caller: &Caller) -> Result<Option<BTreeMap<String, u64>>> {
        let others = self.others();
        let reserved = caller.survey(&others, Some(Order::Reserve(Reserve {}))).await;
        let confirmed = caller.survey(&others, None).await;
        self.publish_content()?;

        let are_empty = |answers: &[Answer]| decision::next_step(&self.config.name, self.port.empty().as_ref(), answers) == Step::Bootstrap;
        if !are_empty(&reserved)
            || !are_empty(&confirmed)
            || !reserved.iter().map(Answer::reserved_id).eq(confirmed.iter().map(Answer::reserved_id))
        {
            return Ok(None);
        }
        let reserved_ids = reserved.iter().filter_map(|answer| Some((answer.peer.name.clone(), answer.reserved_id()?)));
        Ok(Some(reserved_ids.chain([(self.config.name.clone(), environment::random().max(1))]).collect()))
    }

    // ---- With a server

    /// Runs a server until it stops, and prepares the directory for the next start.
    async fn serve(&mut self, server: Server, is_first_start: bool, password: Option<&Password>) -> Result<()> {
        let member = server.member().clone();
        let arbiter = self.options.is_auto.then(|| self.port.open_arbiter(self.config, &member.identity)).transpose()?;
        if let Some(arbiter) = &arbiter {
            arbiter.attach(&member);
            member.controls().set_listed_members(listed(self.config).len());
        }
        self.port.enter(Phase::Running(member.clone()));

        let held = member.dir().and_then(HeldServer::open);
        let mut backups = None;
        let end = tokio::select! {
            biased;
            stopped = server.stopped() => match stopped {
                // A member that has had no leader since its start was removed while it was away, and joins again. A member that is removed
                // while it serves exits, as in etcd.
                Err(Error::Removed) if self.options.is_auto && !member.leadership.has_had_leader() => End::Removed,
                Err(Error::Removed) => End::Failed(Error::Removed),
                Err(error) if held.as_ref().is_some_and(HeldServer::is_covered) => End::Failed(error),
                // Any other stop is fatal. Skip `stop_server`, which could hang if the disk is the cause.
                stopped => return stopped.and(Err(Error::Stopped)),
            },
            () = self.stop.cancelled() => End::Shutdown,
            order = self.port.rebuilder.next_order() => End::Recovery(Box::new(order)),
            end = self.watch(&member, arbiter.as_deref()) => end,
            never = self.report_missing_writes(&member, arbiter.as_deref()) => never,
            // `open` ends the wait only if it fails.
            Err(error) = self.open(&server, is_first_start, password, &mut backups) => End::Failed(error),
        };

        self.port.enter(Phase::Starting);

        // The backups keep the server's files open, so they normally close first. But on a shutdown, a member that ships its log must
        // still upload the writes that the server acknowledges while it stops. Its backups close after the server.
        let ships_last_writes =
            matches!(end, End::Shutdown) && OptionFuture::from(backups.as_ref().map(Backups::prepare_stop)).await == Some(true);
        close_backups(backups.take_if(|_| !ships_last_writes)).await;
        let stopped = self.machine.stop_server(server).await;
        close_backups(backups).await;
        if let Some(held) = held {
            held.save_if_covered(&self.config.effective_data_dir(), self.config.wal_dir.as_deref()).await;
        }
        match stopped {
            Ok(()) | Err(Error::Removed) => {}
            Err(error) => return Err(error),
        }

        // A *blank* member has no entry that could hold a write, so its directory may be deleted. Check that only now, because entries may
        // have arrived until the server stopped.
        let is_blank = is_blank(&member.identity, member.wal(), &member.machine);
        let identity = member.identity.clone();
        drop(member);

        // Without `auto` the member does not join again, so its directory stays as it is.
        let Some(arbiter) = arbiter else { return if let End::Failed(error) = end { Err(error) } else { Ok(()) } };
        arbiter.detach();

        let reason_to_rejoin = match end {
            End::Failed(error) => return Err(error),
            End::Recovery(order) => return self.recover(*order).await,
            // A superseded member keeps its directory for now. In the next round, `resume` has the arbiter decide again, now that the log
            // no longer changes, and sets the directory aside.
            End::Shutdown | End::Superseded => None,
            End::Removed => Some("it was removed from its cluster"),
            End::Stranded => is_blank.then_some("its bootstrap or its join was interrupted"),
        };
        let Some(reason) = reason_to_rejoin else { return Ok(()) };

        tracing::warn!(reason, "this member joins again");
        if is_blank {
            return directory::discard(self.config, &identity);
        }
        // Another disk may have been mounted meanwhile.
        if directory::read(self.config)? == Content::Member(identity) { directory::retire(self.config) } else { Ok(()) }
    }

    /// Opens the server to clients, starts the backups, and then keeps checking that the root password is in effect. `outlast` retries a
    /// step during a shortage of descriptors or threads.
    async fn open(&self, server: &Server, is_first_start: bool, password: Option<&Password>, backups: &mut Option<Backups>) -> Result<()> {
        let member = server.member();
        if is_first_start {
            first_start::complete(member).await;
            outlast(|| ready(directory::end_first_start(self.config))).await?;
        }
        if let Some(password) = password {
            root_password::enable(member, password).await;
        }
        if is_first_start || password.is_some() {
            member.controls().set_startup_delay(None);
        }

        // Start the backups only now, so that no backup of a new cluster lacks its root user.
        let start = || self.options.backups().map(|config| Backups::start_shared(server, config.unattended())).transpose();
        *backups = outlast(|| ready(start())).await?;
        if backups.is_none() {
            member.counters().backups.set_disabled();
        }
        root_password::watch(member, self.options, &self.port.secrets()).await;
        Ok(())
    }

    /// Warns in the member's health of writes that are only in its set-aside data or in a file of covered writes, until an operator has
    /// acknowledged their loss. Never returns.
    async fn report_missing_writes(&self, member: &Member, arbiter: Option<&Arbiter>) -> End {
        let sources = &self.port.rebuilder.sources;
        let covered = CoveredWrites::default();
        covered.find(&self.config.effective_data_dir(), self.config.wal_dir.as_deref());
        if arbiter.is_some() {
            sources.find_lost_suffixes().await;
        }

        loop {
            let suffixes = arbiter.and_then(|arbiter| sources.unacknowledged_suffixes(&arbiter.profile().log_summary?));
            let covered = covered.describe().map(NodeWarning::WritesCovered);
            let is_final = arbiter.is_none() && covered.is_none();
            member.controls().set_writes_set_aside(suffixes.map(NodeWarning::WritesSetAside).or(covered));
            if is_final {
                return pending().await;
            }
            sleep(RUNNING_POLL).await;
        }
    }

    /// Waits until the member has lost its place in the cluster. Never returns for a member without `auto`, which has no arbiter.
    async fn watch(&self, member: &Member, arbiter: Option<&Arbiter>) -> End {
        let Some(arbiter) = arbiter else { return pending().await };
        tokio::select! {
            biased;
            () = arbiter.until_told_to_leave() => End::Superseded,
            never = arbiter.run() => match never {},
            end = self.poll_others(member, arbiter) => end,
        }
    }

    /// Periodically polls the disconnected peers, and the listed members that are not in the membership. Polls all peers while this member
    /// has no leader, or has a divergence to pass on.
    async fn poll_others(&self, member: &Member, arbiter: &Arbiter) -> End {
        // A bug that only the simulation injects, to prove that its checks find it.
        if has_planted_bug(Fault::StrandedMembersStay) {
            return pending().await;
        }

        let Identity { cluster_id, member_id, .. } = member.identity;
        let visitor = Visitor { arbiter, connector: member.transport().connector(), member_id, port: self.port };
        let mut logged_at = Instant::now();
        loop {
            sleep(RUNNING_POLL).await;
            let mut peers = membership_of(member);
            peers.retain(|peer| peer.id != member_id);
            let unknown: Vec<_> = self.others().into_iter().filter(|peer| !peer.is_among(&peers)).collect();
            if member.leadership.has_leader() {
                // Postpone the warning below, so that it is logged only after a whole interval without a leader.
                logged_at = Instant::now();
                if member.controls().divergence().is_none() {
                    peers.retain(|peer| !member.transport().get(peer.id).is_some_and(|link| link.is_connected()));
                }
            }
            peers.extend(unknown);

            let answers = visitor.meet(&peers).await;
            if decision::is_removed(cluster_id, &answers) {
                // The removal of a member that has served ends its process, however the member learns of its removal.
                return if member.leadership.has_had_leader() { End::Failed(Error::Removed) } else { End::Removed };
            }

            // A member without a leader (id 0) may be waiting for a cluster that will never form. Deciding that takes the answers of all
            // listed members.
            let own = describe(member);
            let has_asked_all = self.others().iter().all(|peer| peer.is_among(&peers));
            if own.leader == 0 && has_asked_all && decision::is_stranded(&own, &answers) {
                return End::Stranded;
            }
            if logged_at.elapsed() >= LOG_INTERVAL {
                tracing::warn!("this member has no leader; {RECOVER}");
                logged_at = Instant::now();
            }
        }
    }

    /// Replaces this member with the sole member of a new cluster, which is first built (*staged*) in a separate directory. If that fails,
    /// the member is unchanged, and reports the failure when the operator's command next asks.
    async fn recover(&mut self, order: rebuild::Order) -> Result<()> {
        self.port.enter(Phase::Starting);
        let caller = self.port.caller(self.machine.listen().await?);
        self.show("building a new cluster");

        let peers = self.others();
        let others = Box::pin(async move { caller.survey(&peers, None).await.iter().filter_map(Answer::profile).collect() });
        let staging = Arc::new(restore::MemberStaging(self.config.clone()));
        // `stage` returns whether the new cluster is ready to install. Otherwise the order has failed.
        if self.port.rebuilder.stage(order, staging, self.port.arbiter().as_deref(), others).await {
            let config = self.config.clone();
            environment::try_blocking(move || directory::install_staged(&config)).await?;
            self.port.rebuilder.finish(None);
        }
        Ok(())
    }
}
