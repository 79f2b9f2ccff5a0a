//! Opens, connects and closes the components of a member, apart from its listeners.
//!
//! `OpenMember::open` takes these steps:
//!
//! 1. It locks the data directory.
//! 2. It reads the member's identity. A new member first derives one, or obtains one from the cluster that it joins.
//! 3. It opens the log and the state, and checks that the data is this member's.
//! 4. It calls `assemble`, which starts the background writer, Raft, the member and the peer transport.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use tokio::sync::watch;

use super::bootstrap::{self, IdScheme, Promotion, initial_identity, initial_members_with, join_cluster, join_promoted};
use super::discovery::discover;
use super::state::{OpenError, StateOpener};
use super::{damaged_state, from_etcd};
use crate::api::peer::StreamHandler;
use crate::config::{ClusterState, Config, ETCD_VERSION, MINOR_VERSION, Url};
use crate::error::{Error, Result};
use crate::etcd_data::{EtcdDirectory, remove_stray_database};
use crate::member::background::BackgroundWriter;
use crate::member::membership::outdated::OtherVotersAt;
use crate::member::{Health, Member, MemberOptions, StorageEvents, UserOptions, older_cluster};
use crate::net::channel::{ChannelConnector, SocketFilter};
use crate::net::peer::Transport;
use crate::net::tls::Tls;
use crate::proto::internal;
use crate::raft::apply::Applier;
use crate::raft::log::{LogStore, newest_membership};
use crate::raft::machine::{Clock, StateMachine};
use crate::raft::members::can_be_stored;
use crate::raft::network::Network;
use crate::raft::{Membership, Raft};
use crate::state::auth::TokenProvider;
use crate::storage::dir::{DataDir, Forcing, Identity, lost_entries};
use crate::storage::files::when_unlocked_unless;
use crate::storage::history::{HistoryOptions, LogBarrier};
use crate::storage::mounts::{self, DiskWait};
use crate::storage::replace::{check_not_interrupted, finish_interrupted};
use crate::storage::wal::{Wal, WalOptions};
use crate::telemetry::metrics::Metrics;
use crate::util::sync::lock;

#[cfg(feature = "testing")]
pub(super) mod client_port;
#[cfg(feature = "testing")]
pub(super) mod memory;

/// Where a member without data gets its identity. `Founder` and `Promoted` are servers of embedded nodes. Their [`OtherVotersAt`] is the
/// node's record that the cluster has had other voters. The record detects a data directory that was rolled back to a time when this member
/// was the only voter. With such data, the member would elect itself.
#[derive(Clone, Debug)]
pub(crate) enum Origin {
    /// The identity is derived from the configuration.
    Configured,
    /// The identity is derived from the decision with which the embedded mode bootstrapped the cluster.
    Founder(OtherVotersAt),
    /// The identity was assigned by the embedded servers that added this member.
    Promoted(Promotion, OtherVotersAt),
    /// The member belongs to the test server.
    #[cfg(feature = "testing")]
    Memory(memory::MemoryMember),
}

/// The components from which a member is assembled.
pub(crate) struct MemberParts {
    pub identity: Identity,
    pub wal: Arc<Wal>,
    /// The state, which was checked to match the log.
    pub machine: Arc<StateMachine>,
    pub metrics: Arc<Metrics>,
    pub history: HistoryOptions,
    pub clock: Clock,
    /// Where snapshots are stored while they are received; `None` for a member in memory.
    pub member_dir: Option<PathBuf>,
    /// The data directory; `None` in a simulation, and for a member in memory.
    pub dir: Option<DataDir>,
    pub tls: Tls,
    pub tokens: Arc<TokenProvider>,
    pub peer_filter: Option<SocketFilter>,
}

/// A member's open log and state, with the parts that they were opened with.
struct Storage {
    clock: Clock,
    wal: Arc<Wal>,
    history: HistoryOptions,
    metrics: Arc<Metrics>,
    machine: Arc<StateMachine>,
}

/// A running member without listeners.
pub(crate) struct OpenMember {
    pub member: Arc<Member>,
    background: Arc<BackgroundWriter>,
    wal: Arc<Wal>,
    pub metrics: Arc<Metrics>,
    pub(super) compacted_at: Arc<AtomicU64>,
    pub(super) tls: Tls,
    // The directory stays locked until everything else is closed.
    dir: Option<DataDir>,
}

impl OpenMember {
    /// Opens a member's data. A new member first joins or bootstraps its cluster. May wait for other members, until the start is cancelled.
    /// `node_tls`, if given, replaces the configured certificates.
    pub(super) async fn open(
        config: &Config,
        node_tls: Option<Tls>,
        origin: &Origin,
        cancellation: damaged_state::Cancellation<'_>,
    ) -> Result<OpenMember> {
        #[cfg(feature = "testing")]
        if let Origin::Memory(memory) = origin {
            return memory.open(config).await;
        }

        // Load these first, because an error in the configuration must not leave anything behind.
        let uses_configured_tls = node_tls.is_none();
        let mut tls = node_tls.map_or_else(|| Tls::open(config), Ok)?;
        let tokens = Arc::new(TokenProvider::open(config)?);

        // The steps are boxed, because nested futures count towards the compiler's recursion limit. `given_up` returns whether to stop
        // waiting for other members.
        let given_up = cancellation.given_up;
        let mut dir = Box::pin(open_directory(config, origin, &mut tls, given_up)).await?;
        // Generated certificates are stored in the data directory, so they could not be loaded earlier.
        if uses_configured_tls {
            tls.open_generated(config)?;
        }

        let connector = ChannelConnector::for_peers(tls.connector.clone(), config.member_address());
        let (mut identity, mut discovered) = Box::pin(Self::establish_identity(config, origin, &mut dir, &connector, given_up)).await?;
        let Storage { clock, wal, history, metrics, machine } =
            Box::pin(open_storage(config, origin, &dir, &identity, connector.clone(), cancellation)).await?;

        // The state has passed its checks. sled changes the files that it opens, so the originals were kept in case of damage; `accept`
        // discards them. Also clear the marker that says that a damaged state is being rebuilt.
        machine.store().history().backend().accept()?;
        dir.set_rebuilt()?;
        // Mark the log as this member's. If the disk is full, the next start does that instead.
        ignore_full_disk(dir.claim_log())?;

        let membership = Self::checked_membership(config, origin, &identity, &wal, &machine)?;
        // `forcing` is the stored progress of `--force-new-cluster`. The start also counts as forced if an earlier one was interrupted
        // after it had stored the new cluster id.
        let forcing = dir.forcing()?;
        let is_forced = config.force_new_cluster || super::force_new_cluster::half_left_cluster(forcing, &identity).is_some();
        // Refuse the directory of another member or another cluster. A blank member (see `is_blank`) has nothing to protect.
        if matches!(origin, Origin::Configured) && !is_forced && !is_blank(&identity, &wal, &machine) {
            let first_cluster = {
                let members = lock(&machine.members);
                members.timeline().first_cluster(identity.cluster_id).filter(|_| members.incarnations().len() > 1)
            };
            super::misplaced::check(config, &identity, first_cluster, &membership, &connector).await?;
        }
        if matches!(origin, Origin::Configured) && identity.name != config.name {
            tracing::info!(old = identity.name, new = config.name, "renaming the member");
            identity.name.clone_from(&config.name);
            // If the disk is full, the next start stores the name instead.
            ignore_full_disk(dir.set_name(&config.name))?;
        }

        super::force_new_cluster::apply(config, forcing, &mut dir, &wal, &machine, &membership, &connector).await?;
        if is_forced && forcing != Some(Forcing::Done) {
            older_cluster::dismiss(dir.member())?;
        }
        // A forced start has stored a new cluster id.
        identity.cluster_id = dir.identity().map_or(identity.cluster_id, |stored| stored.cluster_id);

        if discovered.is_none() && !identity.joined && wal.log_state().last.is_none() {
            // `joined` marks a member that was given its id instead of deriving it. Any other member with an empty log has yet to
            // bootstrap. If its first start was interrupted after it had stored its identity, discover the initial members again.
            discovered = discover(config, given_up).await?;
        }

        let member_dir = Some(dir.member().to_owned());
        let dir = Some(dir);
        let config = discovered.as_ref().unwrap_or(config);
        Self::assemble(
            config,
            MemberParts { identity, wal, machine, metrics, history, clock, member_dir, dir, tls, tokens, peer_filter: None },
        )
        .await
    }

    /// Returns the directory's identity, after storing one if the directory is new. If a new identity needed a discovery of the initial
    /// members, also returns the configuration with those members.
    async fn establish_identity(
        config: &Config,
        origin: &Origin,
        dir: &mut DataDir,
        connector: &ChannelConnector,
        given_up: &(dyn Fn() -> bool + Sync),
    ) -> Result<(Identity, Option<Config>)> {
        let mut discovered = None;
        if dir.identity().is_none() {
            if matches!(origin, Origin::Configured) {
                discovered = discover(config, given_up).await?;
            }
            let config = discovered.as_ref().unwrap_or(config);
            dir.set_identity(match origin {
                Origin::Configured => {
                    // While the identity is obtained, check that no peer runs etcd. An error of that check takes precedence.
                    let etcd_check = from_etcd::refuse_etcd_peers(bootstrap::initial_peer_urls(config, &config.name), connector);
                    let (etcd_check, identity) = tokio::join!(etcd_check, Self::identify(config, IdScheme::Sha1, connector, given_up));
                    etcd_check.and(identity)?
                }
                origin => Self::identify_node(config, origin, connector, given_up).await?,
            })?;
        }

        let mut identity = dir.identity().cloned().ok_or_else(|| Error::Failed("the data directory has no identity".into()))?;
        if identity.incarnation == 0 {
            // The incarnation is a random id of the directory, by which peers notice a member that returns without its data. It is missing
            // if the directory is new, or was created by an earlier release.
            identity.incarnation = rand::random::<u64>().max(1);
            dir.set_identity(identity.clone())?;
        }
        Ok((identity, discovered))
    }

    /// The latest membership in a member's data. For an embedded server, also checks that the data is not outdated.
    ///
    /// # Errors
    /// As [`newest_membership`] and [`OtherVotersAt::check`].
    pub fn checked_membership(
        config: &Config,
        origin: &Origin,
        identity: &Identity,
        wal: &Wal,
        machine: &StateMachine,
    ) -> Result<Membership> {
        // Take the newest membership among the entries that are not applied yet, or else the applied one. `index` is that of its entry.
        let applied = machine.applied().membership;
        let logged = newest_membership(wal, machine.applied_log_id().map_or(0, |id| id.index + 1))?;
        let (index, membership) = logged.unwrap_or_else(|| (applied.log_id().map_or(0, |id| id.index), applied.membership().clone()));

        if let Origin::Founder(others) | Origin::Promoted(_, others) = origin {
            // A member that bootstraps has no membership yet, so check the initial one, which its log is about to get.
            let is_new = membership.nodes().next().is_none() && !identity.joined;
            let effective = if is_new { initial_membership(config, identity)?.into() } else { membership.clone() };
            others.check(identity.member_id, index, &effective)?;
        }
        Ok(membership)
    }

    /// The identity of a new member: obtained from the cluster that it joins, or derived from the initial members.
    ///
    /// # Errors
    /// `Config`.
    pub async fn identify(
        config: &Config,
        ids: IdScheme,
        connector: &ChannelConnector,
        given_up: &(dyn Fn() -> bool + Sync),
    ) -> Result<Identity> {
        config.validate_bootstrap()?;
        if config.initial_cluster_state == ClusterState::Existing {
            return join_cluster(config, connector, given_up).await;
        }
        initial_identity(config, ids, connector).await
    }

    /// As [`identify`](Self::identify), for the member of an embedded node. Its ids are derived with SHA-256, not with etcd's SHA-1.
    ///
    /// # Errors
    /// `Config`; `Removed` if its promotion was cancelled.
    pub async fn identify_node(
        config: &Config,
        origin: &Origin,
        connector: &ChannelConnector,
        given_up: &(dyn Fn() -> bool + Sync),
    ) -> Result<Identity> {
        match origin {
            Origin::Promoted(promotion, _) => join_promoted(config, promotion, connector, given_up).await,
            Origin::Founder(_) | Origin::Configured => Self::identify(config, IdScheme::Sha256, connector, given_up).await,
            #[cfg(feature = "testing")]
            Origin::Memory(_) => memory::identity(config),
        }
    }

    /// Connects the parts and starts them. Returns when the member can serve.
    pub async fn assemble(config: &Config, parts: MemberParts) -> Result<OpenMember> {
        let MemberParts { identity, wal, machine, metrics, history, clock, member_dir, dir, tls, tokens, peer_filter } = parts;
        let counters = metrics.counters.clone();
        if lock(&machine.members).is_removed(identity.member_id) {
            if let Some(dir) = &dir {
                dir.set_removed()?;
            }
            return Err(Error::Removed);
        }

        // Set only if the log has lost entries: the term and index of an entry that this member has acknowledged, but no longer holds.
        let lost_entries = member_dir.as_deref().map(lost_entries).transpose()?.flatten();
        let older_cluster = member_dir.as_deref().map(older_cluster::read_mark).transpose()?.flatten();
        let own_urls = config.advertised_peer_urls(&config.listen_peer_urls);
        let compacted_at = Arc::new(AtomicU64::new(0));
        let health = watch::Sender::new(Health::Running);
        let durable = watch::Sender::new(0);
        let events = StorageEvents { machine: machine.clone(), health, durable, compacted_at: compacted_at.clone() };
        let background =
            BackgroundWriter::start(machine.current.clone(), events.clone(), &config.name, config.quota(), clock, counters.clone());
        let background = Arc::new(background?);

        let election_timeout = Duration::from_millis(config.election_timeout_ms);
        let connector =
            ChannelConnector { filter: peer_filter, ..ChannelConnector::for_peers(tls.connector.clone(), config.member_address()) };
        let transport = Transport::new(identity.clone(), counters, metrics.closed_connections(), connector, election_timeout);
        let network = Network::new(transport.clone(), Some(machine.clone()), election_timeout);

        let log_store = LogStore::new(wal.clone(), machine.clone());
        let raft_config = Arc::new(crate::raft::config::config(identity.cluster_id)?);
        let applier = Applier { machine: machine.clone() };
        // openraft's futures are boxed, because they are nested deeply, and count towards the compiler's recursion limit in a host.
        let raft = Box::pin(Raft::new(identity.member_id, raft_config, network.clone(), log_store, applier)).await;
        let raft = raft.map_err(|err| wal.failed().unwrap_or(Error::of_raft(err)))?;

        // A new log gets the initial membership, unless the member joins an existing cluster. `joined` alone does not tell: with
        // `initial-cluster-state=auto`, the member that bootstraps does not derive its id either, and so has that mark too. That member is
        // recognized by `member_ids`, the ids that it has collected from all initial members.
        let initialized = Box::pin(raft.is_initialized()).await.map_err(Error::of_raft)?;
        if !initialized && (!identity.joined || !config.member_ids.is_empty()) {
            let members = initial_membership(config, &identity)?;
            Box::pin(raft.initialize(members)).await.map_err(Error::of_raft)?;
        }

        let options = MemberOptions {
            divergence: config.divergence.clone(),
            password_key: config.password_key.as_ref().map(Into::into),
            budget: config.budget(),
            quota_bytes: config.quota(),
            max_request_bytes: config.max_request_bytes,
            max_txn_ops: config.max_txn_ops,
            heartbeat: Duration::from_millis(config.heartbeat_interval_ms),
            election_timeout,
            pre_vote: config.pre_vote,
            lost_entries,
            older_cluster,
            sha256_cluster_id: bootstrap::bootstrap_identity(config, &own_urls, IdScheme::Sha256).ok().map(|first| first.cluster_id),
            awaits_all_members: config.initial_cluster_state == ClusterState::Unstated,
            auto_compaction: config.auto_compaction()?,
            compacts_for_space: config.compacts_for_space,
            catchup_entries: config.snapshot_catchup_entries,
            history,
            member_dir,
            initial_peers: bootstrap::initial_peer_urls(config, &identity.name),
            strict_reconfig: config.strict_reconfig_check,
            max_learners: config.max_learners,
            corrupt_check_time: config.corrupt_check_time,
            compact_hash_check_time: if config.compact_hash_check { config.compact_hash_check_time } else { Duration::ZERO },
            scrub_interval: config.scrub_interval,
            users: UserOptions {
                tokens,
                bcrypt_cost: config.bcrypt_cost,
                by_certificate: config.client_transport_security.client_cert_auth,
            },
        };

        let member = Member::start(options, machine, raft, wal.clone(), background.clone(), &events, network);
        transport.start(StreamHandler::new(&member));
        let opened = OpenMember { member, background, wal, metrics, compacted_at, tls, dir };
        match opened.member.ready().await {
            Ok(()) => Ok(opened),
            Err(err) => {
                let _ = opened.close().await;
                Err(err)
            }
        }
    }

    /// Makes [`close`](Self::close) skip writing the state to disk; the log has the data.
    pub(super) fn skip_final_write(&self) {
        self.background.skip_last_write();
    }

    /// Records in the data directory that the member was removed from its cluster.
    pub(super) fn record_removal(&self) {
        if let Some(dir) = &self.dir
            && let Err(err) = dir.set_removed()
        {
            tracing::warn!(error = %err, "cannot record in the data directory that the member was removed");
        }
    }

    /// Stops all components in order. A failure does not skip later steps.
    pub(super) async fn close(self) -> Result<()> {
        self.member.stop().await;
        self.close_storage()
    }

    /// Closes the files of a stopped member.
    pub(super) fn close_storage(self) -> Result<()> {
        self.background.stop();
        self.member.machine.close();
        self.wal.close()
    }
}

/// Opens and locks the data directory. First waits for its disk, finishes an interrupted restore, and converts a directory of etcd.
async fn open_directory(config: &Config, origin: &Origin, tls: &mut Tls, given_up: &(dyn Fn() -> bool + Sync)) -> Result<DataDir> {
    let path = config.effective_data_dir();
    let mut disks = DiskWait::new(&path, config.wal_dir.as_deref());
    while matches!(origin, Origin::Configured) && disks.reason().is_some() {
        if given_up() {
            return Err(Error::Stopped);
        }
        tokio::time::sleep(mounts::POLL_INTERVAL).await;
    }

    finish_interrupted(&path)?;
    check_not_interrupted(&path)?;
    if matches!(origin, Origin::Configured) && EtcdDirectory::exists(&path) {
        from_etcd::convert(config, tls, given_up).await?;
    }

    let dir = when_unlocked_unless(given_up, || DataDir::open(&path, config.wal_dir.as_deref())).await?;
    remove_stray_database(&path);
    Ok(dir)
}

/// Opens the log and the state, and checks them against each other. A [damaged state](damaged_state) is replaced.
async fn open_storage(
    config: &Config,
    origin: &Origin,
    dir: &DataDir,
    identity: &Identity,
    connector: ChannelConnector,
    cancellation: damaged_state::Cancellation<'_>,
) -> Result<Storage> {
    let clock = start_clock();
    if config.unsafe_no_fsync {
        tracing::warn!("unsafe-no-fsync: writes are not synced to disk, so a machine crash can lose acknowledged writes");
    }
    let cache_bytes = config.budget().log_cache_bytes;
    let wal_options = WalOptions { cache_bytes, clock: Some(clock.clone()), fsync: !config.unsafe_no_fsync, ..WalOptions::default() };

    let peers = damaged_state::peer_urls(dir, config, identity);
    let is_embedded = !matches!(origin, Origin::Configured);
    let explain = |err| damaged_state::explain_lost_log(err, config, is_embedded, &peers, identity);
    // The log is not modified until the state has been checked against it.
    let (wal, recovered) = Wal::read(dir.wal(), wal_options).map_err(explain)?;
    let wal = Arc::new(wal);
    damaged_state::check_log_exists(dir, &recovered.state).map_err(explain)?;

    let history = history_options(config, &wal);
    let metrics = Metrics::new(ETCD_VERSION, MINOR_VERSION);
    let counters = metrics.counters.clone();
    let had_state = dir.state().exists();
    let opener = StateOpener {
        config,
        is_embedded,
        state: dir.state(),
        wal: &wal,
        history: history.clone(),
        clock: clock.clone(),
        counters: counters.clone(),
        connector,
    };
    let machine = match opener.open().await {
        Ok(machine) => machine,
        Err(err) => {
            damaged_state::replace_state(err, had_state, dir, identity, &peers, &opener, cancellation).await?;
            opener.open().await.map_err(OpenError::into_error)?
        }
    };
    Ok(Storage { clock, wal, history, metrics, machine })
}

/// Whether a member is *blank*: it was given its id instead of deriving it (`joined`), and has yet to receive an entry that could hold a
/// write. Entry 0 is the initial membership. Entry 1 is either the first leader's empty entry or the state from an automatic restore, and
/// such a restore can be repeated.
pub(crate) fn is_blank(identity: &Identity, wal: &Wal, machine: &StateMachine) -> bool {
    // The highest index in the log or the state. `None`, for no entry at all, compares below every `Some`.
    let last = wal.log_state().last.map(|id| id.index).max(machine.applied_log_id().map(|id| id.index));
    identity.joined && last <= Some(1)
}

/// The initial membership of a new cluster.
///
/// # Errors
/// `Config`, when this member is not in it.
fn initial_membership(config: &Config, identity: &Identity) -> Result<BTreeMap<u64, internal::Member>> {
    let mut members = initial_members_with(config, &config.advertised_peer_urls(&config.listen_peer_urls), identity.member_id)?;
    let is_alone = members.len() == 1;
    if let [(id, name, _)] = &mut members[..] {
        // A sole member uses the directory's identity, because an interrupted first start may be repeated with other settings.
        *id = identity.member_id;
        name.clone_from(&identity.name);
    } else if !members.iter().any(|(id, ..)| *id == identity.member_id) {
        let what = format!("initial-cluster and its token do not yield this data directory's member id, {:x}", identity.member_id);
        return Err(Error::Config(what));
    }

    let members = members.into_iter().map(|(id, name, urls)| {
        // All initial members must propose identical bytes, and none of them knows the others' client URLs.
        let client_urls = if is_alone { &config.advertise_client_urls[..] } else { &[] };
        let texts = |urls: &[Url]| urls.iter().map(Url::to_string).collect();
        (id, internal::Member { name, peer_urls: texts(&urls), client_urls: texts(client_urls), ..Default::default() })
    });
    let members: BTreeMap<u64, internal::Member> = members.collect();
    if !can_be_stored(members.values()) {
        return Err(Error::Config("the names and URLs of the members in initial-cluster are too long: use shorter ones".into()));
    }
    Ok(members)
}

/// Ignores the failure of a write that can wait until the disk has room again.
fn ignore_full_disk(written: Result<()>) -> Result<()> {
    written.or_else(|err| if err.is_disk_full() { Ok(()) } else { Err(err) })
}

/// A monotonic clock that starts at zero.
fn start_clock() -> Clock {
    let started = std::time::Instant::now();
    Arc::new(move || started.elapsed())
}

fn history_options(config: &Config, wal: &Arc<Wal>) -> HistoryOptions {
    HistoryOptions {
        cache_bytes: config.value_cache(),
        unwritten_bytes: config.budget().unwritten_bytes,
        log_barrier: Some(log_barrier_of(wal)),
    }
}

/// A barrier that delays writing the state until everything appended to the log is durable.
fn log_barrier_of(wal: &Arc<Wal>) -> LogBarrier {
    let wal = wal.clone();
    LogBarrier(Arc::new(move || {
        let (done, wait) = std::sync::mpsc::sync_channel(1);
        // An empty append completes after all earlier writes.
        wal.append(Vec::new(), Box::new(move |result| drop(done.send(result))))?;
        wait.recv().unwrap_or(Err(Error::Stopped))
    }))
}
