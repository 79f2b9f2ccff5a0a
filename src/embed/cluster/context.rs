//! The state that a node's tasks share, created anew each time the node starts in a role.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::watch;
use tokio::time::Instant;

use super::identity::{self, Sightings};
use crate::config::Url;
use crate::embed::bootstrap::admin::AdminRequests;
use crate::embed::bootstrap::client::{Dialer, NodeClient};
use crate::embed::bootstrap::driver::Driver;
use crate::embed::bootstrap::paxos::{ClusterView, JoinList, NodeId, NodeInfo, Role};
use crate::embed::bootstrap::wire;
use crate::embed::cluster::certificates::{self, Certificates};
use crate::embed::cluster::member::nodes_of;
use crate::embed::cluster::pace::Slowdown;
use crate::embed::cluster::record::RecordStore;
use crate::embed::cluster::roster::{Contact, Roster};
use crate::embed::cluster::target::{self, ServerSetting};
use crate::embed::config::EmbedConfig;
use crate::member::{Member, wall_clock_ms};
use crate::proto::node::{Assessment, Report, ServerTarget};
use crate::tls::{Subject, Trust};
use crate::util::log_limiter::LogLimiter;
use crate::util::sync::lock;

/// The delay between successive servers' attempts to create the cluster's first CA, so that usually only one server creates it.
const CREATION_STAGGER: Duration = Duration::from_secs(2);

/// The number of a pool's records that a client polls. Each client takes others, so that the load is spread.
const CLIENT_RECORDS: usize = 5;

/// How long `JOIN` may lead to no node before that is a warning: enough for a listed node to restart.
const JOIN_VACANCY_MAX: Duration = Duration::from_secs(20);

/// The reason that a node cannot continue in its role, as learned from another node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::embed) enum Departure {
    /// Its member was removed from the Raft membership.
    Replaced,
    /// An operator has removed the node.
    Evicted,
    /// The restored cluster with this id replaces the node's cluster, and takes over its nodes.
    Superseded(u128),
    /// Another process has the node's id: this directory is a copy.
    Copied,
}

pub(in crate::embed) struct NodeContext {
    pub driver: Driver,
    pub dialer: Dialer,
    pub record: RecordStore,
    /// Set if the cluster has its own CA.
    pub certificates: Option<Certificates>,
    pub roster: Roster,
    pub admin: AdminRequests,
    /// Whether the node was drained. It outlives a change of role.
    pub is_drained: Arc<AtomicBool>,
    pub departure: watch::Sender<Option<Departure>>,
    /// Limits the log lines about refused nodes, and about other failures that recur with every poll.
    pub refusals: LogLimiter,
    failures: LogLimiter,
    /// The parts of this node's report that never change.
    profile: Report,
    /// This node's member id if its role is server, or else 0.
    member_id: AtomicU64,
    member: Mutex<Weak<Member>>,
    slowdown: Mutex<Slowdown>,
    pub server_setting: ServerSetting,
    /// The entries of `JOIN`.
    pub join: Vec<String>,
    /// Since when no entry of `JOIN` has led to a node of this cluster.
    join_vacant_since: Mutex<Option<Instant>>,
    /// The servers that refuse this node's token, if they are most of those that answer.
    refusing_servers: Mutex<Vec<String>>,
    /// Whether the node has checked that it is not a copy, or needs no check.
    is_checked: AtomicBool,
    duplicates: Mutex<Sightings>,
    /// The reconciler's last assessment; `None` unless a server runs.
    assessment: Mutex<Option<Assessment>>,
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
        let profile = Report {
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
        let certificates = dialer.tls.clone().map(|tls| Certificates::new(tls, config.cert_lifetime));
        let (roster, admin, departure, refusals, failures, member_id, member) = Default::default();
        NodeContext {
            driver,
            dialer,
            record,
            certificates,
            roster,
            admin,
            is_drained,
            departure,
            refusals,
            failures,
            profile,
            member_id,
            member,
            slowdown: Mutex::default(),
            server_setting: ServerSetting((!config.has_auto_servers()).then(|| config.founders())),
            join: config.join.clone(),
            join_vacant_since: Mutex::default(),
            refusing_servers: Mutex::default(),
            is_checked: AtomicBool::new(false),
            duplicates: Mutex::default(),
            assessment: Mutex::default(),
        }
    }

    pub fn me(&self) -> &NodeInfo {
        &self.driver.me
    }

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
        if self.member_id() == 0 { Role::Client } else { Role::Server }
    }

    pub fn member_id(&self) -> u64 {
        self.member_id.load(Ordering::Relaxed)
    }

    pub fn set_member_id(&self, id: u64) {
        self.member_id.store(id, Ordering::Relaxed);
    }

    /// Turns a replaced server into a drained client without restarting the node.
    pub fn become_drained_client(&self) {
        self.set_member_id(0);
        self.is_drained.store(true, Ordering::Relaxed);
        self.departure.send_replace(None);
    }

    /// This node's member, once it has started.
    pub fn member(&self) -> Option<Arc<Member>> {
        lock(&self.member).upgrade()
    }

    pub fn set_member(&self, member: &Arc<Member>) {
        *lock(&self.member) = Arc::downgrade(member);
        self.apply_record();
    }

    pub fn clear_member(&self) {
        *lock(&self.member) = Weak::new();
        *lock(&self.assessment) = None;
    }

    pub fn set_assessment(&self, assessment: Assessment) {
        *lock(&self.assessment) = Some(assessment);
    }

    /// Stores a number of servers, unless the stored one is newer.
    pub async fn merge_server_target(&self, other: Option<ServerTarget>) {
        let newer = target::newer(self.record.server_target(), other);
        if newer != self.record.server_target() {
            self.log_failure("store the number of servers", self.record.update_file(|file| file.server_target = newer).await);
        }
    }

    /// The node of each member of the Raft membership, by member id. Empty unless this node's member runs.
    pub fn member_nodes(&self) -> BTreeMap<u64, NodeId> {
        let (Some(member), Some(known)) = (self.member(), self.known()) else { return BTreeMap::new() };
        let members = member.membership.members().1;
        let mut nodes = nodes_of(&known.decision, &members);
        nodes.retain(|id, _| members.contains_key(id));
        nodes
    }

    // ---- This node's identity

    /// Whether this server has moved, and has yet to find out whether it is a copy.
    pub fn is_checking(&self) -> bool {
        !self.is_checked.load(Ordering::Relaxed) && self.known().is_some_and(|known| identity::has_moved(&known, self.me()))
    }

    pub fn set_checked(&self) {
        self.is_checked.store(true, Ordering::Relaxed);
    }

    /// Records that two processes have the id of a node.
    pub fn note_duplicate(&self, name: &str, urls: [&str; 2]) {
        let description = format!("node {name} runs both at {} and at {}, so its directory was copied", urls[0], urls[1]);
        self.log_failure("accept a node", Err(crate::Error::Failed(description.clone())));
        lock(&self.duplicates).note(Instant::now(), description);
    }

    pub fn duplicate_warning(&self) -> Option<String> {
        lock(&self.duplicates).warning(Instant::now())
    }

    // ---- The other nodes

    /// The peer URLs of the entries of `JOIN`, and of the records of its pools.
    pub fn join_urls(&self) -> Vec<String> {
        let mut records = self.driver.records.borrow().of_pools(&self.join);
        if self.role() == Role::Client {
            let first = self.me().node.0 as usize % records.len().max(1);
            records.rotate_left(first);
            records.truncate(CLIENT_RECORDS);
        }
        self.join.iter().chain(&records).map(|address| self.dialer.url(address)).collect()
    }

    /// Records whether `JOIN` leads to no node, although the cluster can be reached.
    pub fn set_join_vacant(&self, is_vacant: bool) {
        let mut since = lock(&self.join_vacant_since);
        *since = is_vacant.then(|| since.unwrap_or_else(Instant::now));
    }

    pub fn join_warning(&self) -> Option<String> {
        let is_lasting = lock(&self.join_vacant_since).is_some_and(|since| since.elapsed() >= JOIN_VACANCY_MAX);
        is_lasting.then(|| format!("no node of this cluster answers at JOIN ({}), so new nodes cannot join", self.join.join(", ")))
    }

    pub fn set_refusing_servers(&self, urls: Vec<String>) {
        let was_accepted = std::mem::replace(&mut *lock(&self.refusing_servers), urls).is_empty();
        if was_accepted && let Some(warning) = self.token_warning() {
            tracing::error!("{warning}");
        }
    }

    pub fn token_warning(&self) -> Option<String> {
        let urls = lock(&self.refusing_servers).join(", ");
        (!urls.is_empty())
            .then(|| format!("the servers at {urls} refuse this node's KV_TOKEN; restart it with the cluster's current token"))
    }

    /// The factor by which this node slows its polls. Servers never slow down.
    pub fn slowdown(&self) -> Slowdown {
        if self.role() == Role::Client { *lock(&self.slowdown) } else { Slowdown::default() }
    }

    pub fn set_slowdown(&self, slowdown: Slowdown) {
        *lock(&self.slowdown) = slowdown;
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

    /// The nodes that are neither members nor removed, whether or not they are up. A former server that has not yet reported as a client is
    /// included only if it was heard from recently and no other node has since appeared at its address.
    pub fn non_members(&self) -> Vec<Contact> {
        let members = self.member_nodes();
        let all = self.roster.select(|_| true);
        let is_superseded =
            |contact: &Contact| all.iter().any(|other| other.who.peer_url == contact.who.peer_url && other.last > contact.last);
        let is_listed = |contact: &&Contact| {
            let is_member = members.values().any(|node| *node == contact.who.node);
            !is_member
                && !self.is_removed(contact.who.node)
                && (contact.report.member == 0 || contact.is_recent() && !is_superseded(contact))
        };
        all.iter().filter(is_listed).cloned().collect()
    }

    pub fn is_removed(&self, node: NodeId) -> bool {
        self.record.get(|record| record.is_removed(node))
    }

    /// Whether this node's certificate matches its role and is not due for renewal. Always true if the cluster has no CA of its own.
    pub fn has_fresh_certificate(&self) -> bool {
        self.certificates.as_ref().is_none_or(|certificates| !certificates.needs_renewal(&self.record))
    }

    /// This node's description of itself.
    pub fn report(&self) -> Report {
        let (origin, older_clusters): (_, Vec<Bytes>) =
            self.record.get(|record| (record.origin.clone(), record.undismissed_clusters().cloned().collect()));
        let is_ineligible = self.profile.is_ineligible || self.is_drained.load(Ordering::Relaxed);
        let is_server = self.role() == Role::Server;
        let digest = self.record.digest();
        Report {
            is_ineligible,
            is_checking: self.is_checking(),
            clock_ms: wall_clock_ms(),
            server_target: self.record.server_target().filter(|_| is_server),
            assessment: lock(&self.assessment).clone(),
            member: self.member_id(),
            record_digest: digest.record,
            ledger_digest: digest.ledger,
            tls_pending: self.plain_text_nodes().unwrap_or_default(),
            origin,
            older_clusters,
            slowdown_steps: self.slowdown().steps,
            ..self.profile.clone()
        }
    }

    /// Records a departure. The first departure is kept, except that any departure overrides `Replaced`, and `Evicted` overrides all
    /// others.
    pub fn depart(&self, departure: Departure) {
        self.departure.send_if_modified(|current| {
            (current.is_none_or(|current| current == Departure::Replaced) || departure == Departure::Evicted)
                && current.replace(departure) != Some(departure)
        });
    }

    // ---- The record

    /// The CAs and nodes that this node trusts at this time.
    pub fn trust(&self) -> Trust {
        let now = self.record.authority_time();
        self.record.get(|record| record.trust(now))
    }

    /// Applies the current record: updates which nodes are trusted, renews a server's own certificate if it is due, and blocks or unblocks
    /// writes.
    pub fn apply_record(&self) {
        if let Some(member) = self.member() {
            member.controls().set_read_only(self.record.get(|record| record.read_only_reason()).as_deref());
        }
        let Some(certificates) = &self.certificates else { return };
        certificates.tls.set_trust(self.trust());
        certificates.tls.revoke_untrusted(|node| self.roster.get(NodeId(node)).is_some_and(|contact| contact.is_recent()));
        certificates.tls.set_members(self.member_nodes().into_iter().map(|(member, node)| (member, node.0)).collect());
        let has_authority = self.record.get(|record| record.generation() > 0);
        if self.role() == Role::Server && has_authority && !self.is_removed(self.me().node) && certificates.needs_renewal(&self.record) {
            let host = self.me().client_url.parse::<Url>().map(|url| url.host().to_owned()).unwrap_or_default();
            let subject = Subject {
                node: self.me().node.0,
                key: certificates.tls.key().public().to_vec(),
                server: Some((self.member_id(), host)),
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

    /// Creates the cluster's first CA, if this node is a voting server and does not receive a CA from another server in time. If several
    /// servers create a CA concurrently, merging their records leaves only one.
    pub async fn create_first_authority(&self) {
        if self.certificates.is_none() || self.role() == Role::Client || self.driver.promotion.is_some() {
            return;
        }
        let earlier = self.known().map_or(0, |known| known.servers.iter().filter(|server| server.node < self.me().node).count());
        tokio::time::sleep(CREATION_STAGGER * earlier as u32).await;
        if self.record.get(|record| record.generation()) == 0 {
            self.log_failure("create the cluster's CA", certificates::add_authority(&self.record, Duration::ZERO).await);
            self.apply_record();
        }
    }
}
