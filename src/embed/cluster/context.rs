//! The state that a node's tasks share, created anew each time the node starts in a role. Its methods answer questions about the other
//! nodes, build this node's report, record why the node must leave its role, and apply the cluster's record to its server and to TLS.
//!
//! A node describes itself in a [`Report`], which it sends with each poll and response. In a report, a `member` id of 0 means that the node
//! is a client. The *roster* holds the last report of each other node, and the *record* holds the facts about the cluster that are stored
//! outside the Raft log, such as its CA.
//!
//! Only a server has an *arbiter*, which decides what the server does when it meets another cluster; see [`recovery`](crate::recovery).
//! A server's *profile* is the part of its report that describes its cluster and its log for such a meeting.

use std::collections::{BTreeMap, BTreeSet};
use std::future::pending;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock, Weak};

use bytes::Bytes;
use tokio::sync::watch;
use tokio::time::Instant;

use super::claims::Claims;
use super::identity::IdentityCheck;
use super::local_server::LocalServer;
use super::reachability::Reachability;
use super::recovery::RecoveryState;
use crate::config::Url;
use crate::embed::availability::Availability;
use crate::embed::bootstrap::admin::AdminRequests;
use crate::embed::bootstrap::client::{Dialer, NodeClient, is_tls};
use crate::embed::bootstrap::driver::Driver;
use crate::embed::bootstrap::paxos::{ClusterView, JoinList, NodeId, NodeInfo, Role};
use crate::embed::bootstrap::wire;
use crate::embed::cluster::certificates::{self, Certificates};
use crate::embed::cluster::member::{nodes_of, raft_cluster_id};
use crate::embed::cluster::pace::Slowdown;
use crate::embed::cluster::record::RecordStore;
use crate::embed::cluster::roster::{Contact, Roster};
use crate::embed::cluster::target::{self, ServerSetting};
use crate::embed::config::EmbedConfig;
use crate::member::{Member, wall_clock_ms};
use crate::net::tls::{Subject, Trust};
use crate::proto::node::{Report, ServerTarget};
use crate::proto::recovery::{LogSummary, ServerProfile};
use crate::recovery::lifecycle::{self, Facts, Step};
use crate::telemetry::status::StatusSource;
use crate::util::log_limiter::LogLimiter;

/// How many addresses a client polls if a DNS name in `JOIN` stands for many machines (a *pool*). The node id selects them, so that the
/// load is spread.
const CLIENT_RECORDS: usize = 5;

/// Maximum nodes that a warning names.
const NAMES_MAX: usize = 5;

/// The reason that a node cannot continue in its role.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::embed) enum Departure {
    /// Its member was removed from the Raft membership.
    Replaced,
    /// An operator has removed the node.
    Evicted,
    /// The cluster with this id takes the place of the node's. A server still has to [confirm](NodeContext::confirm_superseded) that.
    Superseded(u128),
    /// Another process has the node's id, and this node's directory is a copy of that process's directory.
    Copied,
    /// The directory is too old for the node's member, and the other servers have a quorum without it.
    Outdated,
    /// The configured path no longer leads to the directory that the node has opened.
    Displaced,
}

pub(in crate::embed) struct NodeContext {
    /// The bootstrap's driver, which knows this node's identity and its cluster.
    pub driver: Driver,
    pub dialer: Dialer,
    pub record: RecordStore,
    /// Set if the cluster has its own CA.
    pub certificates: Option<Certificates>,
    pub roster: Roster,
    /// The nodes of clusters from which this one has diverged. They may be missing from `JOIN`, and a recovery has to find them.
    pub rivals: Roster,
    pub admin: AdminRequests,
    /// Whether the node was *drained*: marked as one that must not be a server. The flag outlives a change of role.
    pub is_drained: Arc<AtomicBool>,
    /// Whether this node is a client whose disk has no room for a server.
    pub is_disk_full: AtomicBool,
    /// Set when the node has to leave its role. The lifecycle watches it, and ends the role.
    pub departure: watch::Sender<Option<Departure>>,
    /// Limits the log lines about refused nodes.
    pub refusals: LogLimiter,
    /// Limits the log lines about other failures that recur with every poll.
    failures: LogLimiter,
    /// The parts of this node's report that never change.
    static_report: Report,
    pub server: LocalServer,
    /// Tracks whether this node's directory may be a copy of another node's.
    pub identity: IdentityCheck,
    pub reachability: Reachability,
    /// The older clusters without a quorum that block this cluster's writes for as long as their servers are heard from. Such a temporary
    /// block is a *claim*; it is unrelated to the claim of a successor.
    pub claims: Claims,
    pub recovery: RecoveryState,
    /// The number of servers that `KV_SERVERS` asks for; it holds `None` for `auto`.
    pub server_setting: ServerSetting,
    /// The entries of `JOIN`.
    pub join: Vec<String>,
    /// The source of the node's status page, for `quorate status`.
    pub status: OnceLock<Weak<dyn StatusSource>>,
    /// The availability that the node's host sees.
    pub availability: OnceLock<watch::Receiver<Availability>>,
}

impl NodeContext {
    pub fn new(
        config: &EmbedConfig,
        is_supervised: bool,
        is_drained: Arc<AtomicBool>,
        driver: Driver,
        dialer: Dialer,
        record: RecordStore,
    ) -> Self {
        let static_report = Report {
            version: env!("CARGO_PKG_VERSION").into(),
            zone: config.zone.clone(),
            is_ineligible: !config.eligible,
            leader_priority: config.leader_priority,
            is_supervised,
            accepts_promotion: is_supervised || config.replace_after.is_some(),
            join_digest: wire::id(JoinList::new(config.join.clone(), 0).id),
            session: driver.session,
            ..Report::default()
        };
        let recovery = RecoveryState::new(config, driver.me.node);
        let certificates = dialer.tls.clone().map(|tls| Certificates::new(tls, config.cert_lifetime));

        NodeContext {
            driver,
            dialer,
            record,
            certificates,
            roster: Roster::default(),
            admin: AdminRequests::default(),
            is_drained,
            is_disk_full: AtomicBool::new(false),
            departure: watch::Sender::default(),
            refusals: LogLimiter::default(),
            failures: LogLimiter::default(),
            static_report,
            server: LocalServer::default(),
            identity: IdentityCheck::default(),
            reachability: Reachability::default(),
            claims: Claims::default(),
            rivals: Roster::default(),
            recovery,
            server_setting: ServerSetting::of(config),
            join: config.join.clone(),
            status: OnceLock::new(),
            availability: OnceLock::new(),
        }
    }

    pub fn me(&self) -> &NodeInfo {
        &self.driver.me
    }

    /// This node's cluster and its servers; `None` until the node has joined a cluster.
    pub fn known(&self) -> Option<ClusterView> {
        self.driver.known()
    }

    /// A client of the node at a peer URL.
    pub fn client(&self, url: String) -> NodeClient {
        self.dialer.client(url)
    }

    // ---- This node's server

    /// The role that this node runs in. A server keeps its role while its member is down.
    pub fn role(&self) -> Role {
        if self.server.id() == 0 { Role::Client } else { Role::Server }
    }

    /// Turns a replaced server into a drained client without restarting the node.
    pub fn become_drained_client(&self) {
        self.server.set_id(0);
        self.is_drained.store(true, Ordering::Relaxed);
        self.departure.send_replace(None);
    }

    /// This node's member, once it has started.
    pub fn member(&self) -> Option<Arc<Member>> {
        self.server.member()
    }

    /// Stores `other` as the server target, the desired number of servers, unless the stored target is newer.
    pub async fn merge_server_target(&self, other: Option<ServerTarget>) {
        let newer = target::newer(self.record.server_target(), other);
        if newer != self.record.server_target() {
            self.log_failure("store the number of servers", self.record.update_file(|file| file.server_target = newer).await);
        }
    }

    /// The node of each member of the Raft membership, by member id. Empty unless this node's member runs.
    pub fn member_nodes(&self) -> BTreeMap<u64, NodeId> {
        let Some(member) = self.member() else { return BTreeMap::new() };
        let Some(known) = self.known() else { return BTreeMap::new() };

        // `nodes_of` includes all founders of the cluster, also those that have since been removed.
        let members = member.membership.members().1;
        let mut nodes = nodes_of(&known.decision, &members);
        nodes.retain(|id, _| members.contains_key(id));
        nodes
    }

    // ---- The other nodes

    /// The peer URLs of the entries of `JOIN`, and of the DNS records of those entries that stand for many machines. A client gets at most
    /// [`CLIENT_RECORDS`] of the records.
    pub fn join_urls(&self) -> Vec<String> {
        let mut records = self.driver.records.borrow().of_pools(&self.join);
        if self.role() == Role::Client {
            let first = self.me().node.0 as usize % records.len().max(1);
            records.rotate_left(first);
            records.truncate(CLIENT_RECORDS);
        }
        self.join.iter().chain(&records).map(|address| self.dialer.url(address)).collect()
    }

    /// The factor by which this node slows its polls. Servers never slow down.
    pub fn slowdown(&self) -> Slowdown {
        if self.role() == Role::Client { self.reachability.slowdown() } else { Slowdown::default() }
    }

    /// Whether a node is a server of this cluster, or is being promoted to one.
    pub fn is_server(&self, node: NodeId) -> bool {
        let is_in_view = self.known().is_some_and(|known| known.servers.iter().any(|server| server.node == node));
        is_in_view || self.member_nodes().values().any(|other| *other == node)
    }

    /// The last report of each server, this node included, by member id.
    pub fn server_reports(&self) -> BTreeMap<u64, Report> {
        let others = self.roster.select(|contact| contact.report.member != 0).into_iter().map(|contact| contact.report);
        others.chain([self.report()]).filter(|report| report.member != 0).map(|report| (report.member, report)).collect()
    }

    /// The clients that are up and were not removed.
    pub fn clients(&self) -> Vec<Contact> {
        self.non_members().into_iter().filter(|contact| contact.is_recent() && contact.report.member == 0).collect()
    }

    /// The nodes that are neither members nor removed. Clients are included whether or not they are up. A former server that has not yet
    /// reported as a client is included only if it was heard from recently, and no other node has since appeared at its address.
    pub fn non_members(&self) -> Vec<Contact> {
        let members = self.member_nodes();
        let all = self.roster.select(|_| true);

        let is_address_reused =
            |contact: &Contact| all.iter().any(|other| other.who.peer_url == contact.who.peer_url && other.last > contact.last);
        let is_non_member = |contact: &&Contact| {
            let is_member = members.values().any(|node| *node == contact.who.node);
            if is_member || self.is_removed(contact.who.node) {
                return false;
            }
            let is_client = contact.report.member == 0;
            is_client || (contact.is_recent() && !is_address_reused(contact))
        };
        all.iter().filter(is_non_member).cloned().collect()
    }

    pub fn is_removed(&self, node: NodeId) -> bool {
        self.record.get(|record| record.is_removed(node))
    }

    /// Whether this node's certificate matches its role and is not due for renewal. Always true if the cluster has no CA of its own.
    pub fn has_fresh_certificate(&self) -> bool {
        self.certificates.as_ref().is_none_or(|certificates| !certificates.needs_renewal(&self.record))
    }

    /// Names the known nodes that still accept plain text. `None` if there are none, or if this node has not begun the move to TLS.
    pub(super) fn plain_text_nodes(&self) -> Option<String> {
        let tls = &self.certificates.as_ref()?.tls;
        let mut names = BTreeSet::from_iter((!tls.is_required()).then(|| self.me().name.clone()));
        if self.role() == Role::Server {
            let others = self.roster.select(|contact| !is_tls(&contact.who.peer_url) && contact.is_recent());
            names.extend(others.into_iter().map(|contact| contact.who.name));
        }

        let more = if names.len() > NAMES_MAX { " and others" } else { "" };
        (!names.is_empty()).then(|| names.into_iter().take(NAMES_MAX).collect::<Vec<_>>().join(", ") + more)
    }

    /// This node's description of itself.
    pub fn report(&self) -> Report {
        // Older clusters, and the claims of older servers without a quorum, stop this cluster's writes. Leave out those that an operator
        // has dismissed with `quorate node resume`.
        let (mut origin, older_clusters): (_, Vec<Bytes>) =
            self.record.get(|record| (record.origin.clone(), record.undismissed_clusters().cloned().collect()));
        let is_ineligible = self.static_report.is_ineligible || self.is_drained.load(Ordering::Relaxed);
        let is_server = self.role() == Role::Server;
        let mut claims = self.claims.current(Instant::now());
        self.record.get(|record| claims.retain(|claim| !record.dismissed_clusters.contains(&claim.cluster)));
        let digest = self.record.digest();

        // A restored cluster that will never serve is *abandoned*. It reports no origin, so that other nodes and `recover` count it neither
        // as a successor nor as an older cluster.
        let profile = self.profile();
        if !profile.abandoned.is_empty() {
            origin = None;
        }

        Report {
            is_ineligible,
            is_checking: self.known().is_some_and(|known| self.identity.is_checking(&known, self.me())),
            clock_ms: wall_clock_ms(),
            server_target: if is_server { self.record.server_target() } else { None },
            assessment: self.server.assessment(),
            member: self.server.id(),
            record_digest: digest.record,
            ledger_digest: digest.ledger,
            tls_pending: self.plain_text_nodes().unwrap_or_default(),
            origin,
            older_clusters,
            has_quorum: Some(self.server.has_quorum()),
            claims,
            restore: if self.known().is_none() { self.driver.restore.borrow().report.clone() } else { None },
            slowdown_steps: self.slowdown().steps,
            writes_set_aside: self.writes_set_aside(&profile).unwrap_or_default(),
            writes_covered: self.writes_covered().unwrap_or_default(),
            profile: Some(profile),
            is_disk_full: self.is_disk_full.load(Ordering::Relaxed),
            is_quorum_full: self.member().is_some_and(|member| member.fitness.is_quorum_full()),
            ..self.static_report.clone()
        }
    }

    /// Describes the writes that exist only in data which this node has set aside (moved out of use), and that the cluster with this
    /// profile lacks. `None` if there are none, or if an operator has acknowledged their loss.
    pub fn writes_set_aside(&self, profile: &ServerProfile) -> Option<String> {
        let suffixes = self.recovery.rebuilder.sources.unacknowledged_suffixes(profile.log_summary.as_ref()?)?;
        Some(format!("on node {}, {suffixes}", self.me().name))
    }

    /// Describes the writes that this node has saved because a mount has covered them.
    pub fn writes_covered(&self) -> Option<String> {
        Some(format!("on node {}, {}", self.me().name, self.recovery.covered.describe()?))
    }

    /// The profile of this node's server. A client relays the profile of one of its servers, preferably a live one with a quorum, because
    /// the servers of another cluster may reach only clients.
    pub fn profile(&self) -> ServerProfile {
        if let Some(arbiter) = self.recovery.arbiter() {
            return arbiter.profile();
        }

        let servers = self.roster.select(|contact| contact.report.member != 0);
        // Prefer a server that was heard from recently, then one with a quorum, then the one heard from last.
        match servers.into_iter().max_by_key(|server| (server.is_recent(), server.report.has_quorum, server.last)) {
            // Relay only the lasting facts, and never a quorum, which the server may have lost by now.
            Some(server) => {
                let ServerProfile { cluster_id, name, log_summary, rivals, abandoned, .. } = server.report.profile.unwrap_or_default();
                let log_summary = log_summary.map(|log_summary| LogSummary { has_majority: false, ..log_summary });
                ServerProfile { cluster_id, name, log_summary, rivals, abandoned, ..ServerProfile::default() }
            }
            None => ServerProfile {
                cluster_id: self.known().and_then(|known| raft_cluster_id(&known.decision)).unwrap_or(0),
                ..ServerProfile::default()
            },
        }
    }

    /// Whether a [`Departure::Superseded`] is recorded.
    pub fn is_superseded(&self) -> bool {
        matches!(*self.departure.borrow(), Some(Departure::Superseded(_)))
    }

    /// Checks a [`Departure::Superseded`] against the final log of this node's server, which must be closed. The server may have accepted
    /// writes since the departure was recorded. Returns whether the node still has to leave; if not, the departure is cleared.
    pub async fn confirm_superseded(&self) -> bool {
        let Some(arbiter) = self.recovery.arbiter() else { return true };
        // The meeting with the other cluster has settled all of the arbiter's checks except that of the log. So `decide` does not ask for
        // the peers' answers, and `pending()` is only a placeholder for them. `SetAside` means that this server must give up its data.
        let leaves = matches!(arbiter.decide(Facts::after_meeting(lifecycle::Subject::Node), pending()).await, Step::SetAside(_));
        if !leaves {
            self.departure.send_if_modified(|current| current.take_if(|reason| matches!(reason, Departure::Superseded(_))).is_some());
        }
        leaves
    }

    /// Sets the departure. The first departure is kept, except that any departure overrides `Replaced`, and `Evicted` overrides all others.
    pub fn depart(&self, departure: Departure) {
        self.departure.send_if_modified(|current| {
            let overrides = current.is_none_or(|current| current == Departure::Replaced) || departure == Departure::Evicted;
            if !overrides {
                return false;
            }
            // Notify the watchers only if the value has changed.
            current.replace(departure) != Some(departure)
        });
    }

    // ---- The record

    /// The reason that this cluster refuses writes, if it has met an older one, or has diverged from another.
    pub fn read_only_reason(&self) -> Option<String> {
        self.older_cluster_reason().or_else(|| Some(self.profile().divergence()?.refusal()?.to_owned()))
    }

    /// Whether so many servers' disks are full that puts are refused. No etcd alarm shows that condition. A node without a running member
    /// uses the report of the server that it has heard from last, and returns false if it has heard from none recently.
    pub fn is_quorum_full(&self) -> bool {
        match self.member() {
            Some(member) => member.fitness.is_quorum_full(),
            None => self.roster.recent_servers().iter().max_by_key(|server| server.last).is_some_and(|server| server.report.is_quorum_full),
        }
    }

    /// The reason that an older cluster stops this cluster's writes: either the record lists one that had a quorum, or one without a quorum
    /// has a current claim. Clusters that an operator has dismissed do not count.
    pub fn older_cluster_reason(&self) -> Option<String> {
        self.record
            .get(|record| record.read_only_reason().or_else(|| self.claims.read_only_reason(Instant::now(), &record.dismissed_clusters)))
    }

    /// The CAs and nodes that this node trusts at this time.
    pub fn trust(&self) -> Trust {
        let now = self.record.authority_time();
        self.record.get(|record| record.trust(now))
    }

    /// Brings the parts of this node that depend on the cluster's record up to date. Call this after the record has changed.
    pub fn apply_record(&self) {
        self.update_writability();
        self.update_adopted_clusters();
        if let Some(certificates) = &self.certificates {
            self.update_trust(certificates);
            self.renew_own_certificate(certificates);
        }
    }

    /// Suspends this node's server while `older_cluster_reason` gives a reason.
    fn update_writability(&self) {
        if let Some(member) = self.member() {
            member.controls().set_older_cluster(self.older_cluster_reason());
        }
    }

    /// Tells the arbiter which clusters this one has replaced.
    fn update_adopted_clusters(&self) {
        if let Some(arbiter) = self.recovery.arbiter() {
            arbiter.set_adopted(self.record.get(|record| record.origin.clone()).unwrap_or_default().adopts);
        }
    }

    fn update_trust(&self, certificates: &Certificates) {
        certificates.tls.set_trust(self.trust());
        // End the connections that are no longer trusted, except those of nodes that were heard from recently. Such a node knows the token,
        // so it would get a new certificate anyway. `revoke_untrusted` ends the connections of a removed node in any case.
        certificates.tls.revoke_untrusted(|node| self.roster.get(NodeId(node)).is_some_and(|contact| contact.is_recent()));
        certificates.tls.set_members(self.member_nodes().into_iter().map(|(member, node)| (member, node.0)).collect());
    }

    /// A server has the CA's key, so it issues its own certificate when that is due.
    fn renew_own_certificate(&self, certificates: &Certificates) {
        // The CA's generation is 0 while the record has no CA.
        let has_authority = self.record.get(|record| record.generation() > 0);
        if self.role() == Role::Server && has_authority && !self.is_removed(self.me().node) && certificates.needs_renewal(&self.record) {
            let host = self.me().client_url.parse::<Url>().map(|url| url.host().to_owned()).unwrap_or_default();
            let subject = Subject {
                node: self.me().node.0,
                key: certificates.tls.key().public().to_vec(),
                server: Some((self.server.id(), host)),
                is_read_only: false,
            };
            let renewed = certificates::issue(&self.record, &subject, certificates.lifetime).and_then(|new| certificates.install(new));
            self.log_failure("renew this node's certificate", renewed);
        }
    }

    /// Logs the failure of an operation that is retried with the next poll.
    pub fn log_failure(&self, operation: &str, result: crate::Result<()>) {
        if let Err(err) = result
            && let Some(unreported) = self.failures.admit()
        {
            tracing::warn!(error = %err, unreported, "failed to {operation}");
        }
    }
}
