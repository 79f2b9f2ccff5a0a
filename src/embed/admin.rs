//! Administration of a cluster from any program that has the nodes' configuration, such as `quorate node`.
//!
//! Each call finds a node at its peer port, and asks it to *present* itself: to name its role, its cluster and that cluster's servers. The
//! response includes a *ticket*, a single-use value that the actual request carries so that it cannot be replayed.
//!
//! ```no_run
//! # async fn list() -> Result<(), quorate::Error> {
//! use quorate::embed::{EmbedConfig, admin::Admin};
//!
//! let admin = Admin::new(&EmbedConfig::from_env()?)?;
//! for node in admin.nodes().await? {
//!     println!("{} in {}: {}", node.name, node.zone, node.role);
//! }
//! admin.drain("node-3").await?;
//! # Ok(())
//! # }
//! ```

use std::collections::{BTreeSet, VecDeque};
use std::net::IpAddr;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::{Instant, sleep};

use super::bootstrap::client::{Dialer, NodeClient, Reply, host_port};
use super::bootstrap::paxos::{JoinList, MembershipChange, NodeId, NodeRequest, NodeResponse, NodeStanding, Refusal, Role};
use super::bootstrap::{records, wire};
use super::config::{Backend, EmbedConfig, PEER_PORT, PROMOTE_TIMEOUT, address};
use super::probe::nodes::ADDRESSES_MAX;
use super::security::Security;
use crate::client::RemoteOptions;
use crate::config::{INTERNET, source_ip};
use crate::embed::cluster::refusal::{AMBIGUOUS, NOT_A_NODE, UNREACHABLE, not_embedded};
use crate::error::{Error, Outage, Result};
use crate::member::membership::promotion::{ineligible, reason};
use crate::net::peer::release::{self, TooOld};
use crate::net::tls::NodeKey;
use crate::proto::bootstrap::{Hello, OrderFailure};
use crate::proto::node::command::Kind;
use crate::proto::node::{Command, Extension, ListedNode, Outcome};
use crate::runtime::executor::with_runtime;

#[cfg(feature = "cli")]
mod access;
mod census;
mod credentials;
mod recover;

pub use crate::recovery::report::{RecoverySide, RecoverySource};
pub use credentials::CredentialsSummary;
pub use recover::{Rebuild, Recovered, RecoveryPlan};

pub use crate::config::credentials::CredentialsOptions;

/// Timeout for a server to execute a request. It exceeds the timeout of the membership change itself.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);

/// How often the servers are asked while waiting for a change.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// How long the names in `JOIN` may take to resolve. After that they are dialed by name.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(5);

/// How long the servers must report redundancy without a break before [`Admin::wait_until_redundant`] believes it. They need this long to
/// notice a failure and to tell each other.
const REDUNDANCY_HOLD: Duration = Duration::from_secs(3);

/// A server whose last report is at least this old counts as down, because servers poll each other every second.
const REPORT_AGE_MAX: Duration = Duration::from_secs(3);

/// One node of the cluster, as a server sees it.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct NodeSummary {
    /// The node's id, in hexadecimal.
    pub id: String,
    /// The id of the node's server, as in `quorate status` and `etcdctl member list`; `None` for a client.
    pub member_id: Option<u64>,
    /// Its `HOSTNAME`.
    pub name: String,
    /// The node's role. A node counts as a server as soon as it is promoted.
    pub role: Role,
    /// Whether the node votes. A promoted server normally votes only once it has fetched the data.
    pub votes: bool,
    /// Whether the node's server leads.
    pub is_leader: bool,
    /// False if the node is configured not to be a server, was drained, or has a full disk.
    pub is_eligible: bool,
    /// Its `KV_ZONE`; empty if the zone is unset or unknown.
    pub zone: String,
    /// The `host:port` of its peer port.
    pub address: String,
    /// Its release; empty if unknown.
    pub version: String,
    /// The time since the last known contact with the node; `None` for a server that the answering one has not heard from.
    pub last_contact: Option<Duration>,
}

impl NodeSummary {
    fn new(listed: ListedNode) -> Option<NodeSummary> {
        let who = listed.who?;
        let report = listed.report.unwrap_or_default();
        Some(NodeSummary {
            id: NodeId(wire::from_id(&who.node)?).to_string(),
            member_id: listed.is_member.then_some(listed.member),
            name: who.name,
            role: if listed.is_member { Role::Server } else { Role::Client },
            votes: listed.votes,
            is_leader: listed.is_leader,
            is_eligible: !report.is_ineligible && !report.is_disk_full,
            zone: report.zone,
            address: host_port(&who.peer_url).to_owned(),
            version: report.version,
            last_contact: listed.last_contact_ms_ago.map(Duration::from_millis),
        })
    }
}

/// A request to a node.
#[derive(Clone)]
enum Request {
    Change(MembershipChange),
    Command(Kind),
}

/// A client for operators' requests. It finds a server through the nodes in `JOIN`, or else through the node on this machine.
///
/// All calls fail with `Unavailable` if no server answers, and with `Ineligible` if the request is refused: see
/// [`Error::Ineligible`] for the reasons.
pub struct Admin {
    dialer: Dialer,
    /// The peer URLs at which the search for a server begins: normally the entries of `JOIN`.
    addresses: Vec<String>,
    /// The peer URL of the node on this machine, as derived from the configuration. `None` if it cannot be derived.
    local: Option<String>,
    /// The digest of the configuration's `JOIN`; empty without a configuration.
    join_digest: Bytes,
    /// The expected cluster. If `None`, the cluster of the first node that responds is used.
    cluster: Option<u128>,
    peer_port: u16,
    drain_timeout: Duration,
    /// The options for the servers' client ports.
    #[cfg_attr(not(feature = "cli"), allow(dead_code, reason = "only commands use the client ports"))]
    client_options: RemoteOptions,
}

impl std::fmt::Debug for Admin {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Admin").field("addresses", &self.addresses).finish_non_exhaustive()
    }
}

impl Admin {
    /// Uses the configuration's `JOIN`, token and certificates. No node is contacted yet.
    ///
    /// # Errors
    /// `Config` for a file that cannot be used; `Ineligible` with an external etcd.
    pub fn new(config: &EmbedConfig) -> Result<Admin> {
        if config.backend == Backend::Etcd {
            return Err(not_embedded());
        }

        let mut config = config.clone();
        config.resolve_paths();
        let config = &config;

        let mut security = Security::open(config)?;
        if config.uses_own_ca() {
            // This client is not a node, so it uses a key of its own that is never stored.
            let key = NodeKey::generate()?;
            security.use_own_ca(config, NodeId(key.derived_id()), key)?;
        }
        let admin = Admin::with(security.dialer, config.join_urls(), None);

        // If the configuration does not yield this machine's peer URL, use the listening address, or else the source address of the default
        // route.
        let detected = || {
            let ip = config.listen_ip.filter(|ip| !ip.is_unspecified()).or_else(|| source_ip(INTERNET))?;
            config.clone().with_advertise_ip(ip).peer_url().ok()
        };
        // Each node reports this digest of its `JOIN`, so it identifies the nodes of this deployment. A list's id also hashes the number of
        // servers; pass 0 for that, so that only the entries count.
        let join_digest = wire::id(JoinList::new(config.join.clone(), 0).id);
        let local = config.peer_url().ok().or_else(detected).map(|url| url.to_string());
        Ok(Admin {
            local,
            join_digest,
            peer_port: config.peer_port,
            drain_timeout: config.promote_timeout,
            client_options: security.options,
            ..admin
        })
    }

    pub(super) fn with(dialer: Dialer, addresses: Vec<String>, cluster: Option<u128>) -> Admin {
        Admin {
            dialer,
            addresses,
            local: None,
            join_digest: Bytes::new(),
            cluster,
            peer_port: PEER_PORT,
            drain_timeout: PROMOTE_TIMEOUT,
            client_options: RemoteOptions::default(),
        }
    }

    /// Changes the servers, or removes a node. A running [`Node`](super::Node) has a method for each change. A client to promote
    /// may also be given by the name or id that [`nodes`](Self::nodes) lists.
    ///
    /// # Errors
    /// As [`Node::grow`](super::Node::grow).
    pub async fn change(&self, change: &MembershipChange) -> Result<()> {
        let mut change = change.clone();
        match &mut change {
            MembershipChange::Grow { nodes } => self.replace_names(nodes).await?,
            MembershipChange::Replace { by, .. } => self.replace_names(std::slice::from_mut(by)).await?,
            MembershipChange::Remove { .. } => {}
        }
        self.send_to_server(&Request::Change(change)).await.map(drop)
    }

    /// Replaces each entry that is the name or id of a node in [`nodes`](Self::nodes) by that node's address. Other entries are left for
    /// the server to resolve.
    async fn replace_names(&self, entries: &mut [String]) -> Result<()> {
        let is_address = |entry: &String| entry.contains(':') || entry.parse::<IpAddr>().is_ok();
        if entries.iter().all(is_address) {
            return Ok(());
        }

        // An error is ignored, because it recurs with the change itself.
        let nodes = self.nodes().await.unwrap_or_default();
        for entry in entries {
            let mut named: Vec<&NodeSummary> = nodes.iter().filter(|node| node.name == *entry || node.id == *entry).collect();
            // A machine that has lost its data is listed twice: as a dead server, and as a client.
            if named.iter().any(|node| node.role == Role::Client) {
                named.retain(|node| node.role == Role::Client);
            }

            let addresses: BTreeSet<&String> = named.iter().map(|node| &node.address).collect();
            if addresses.len() > 1 {
                return Err(ineligible(
                    AMBIGUOUS,
                    format!("{} nodes have the name {entry:?}; use the address, or the id", addresses.len()),
                ));
            }
            if let Some(address) = addresses.first() {
                entry.clone_from(address);
            }
        }
        Ok(())
    }

    /// Lists the servers, and the clients that were heard from in the last day. A restart of the only server, or of all at once, clears
    /// the clients until they report again. Servers come first. Needs no quorum.
    ///
    /// # Errors
    /// See [`Admin`].
    pub async fn nodes(&self) -> Result<Vec<NodeSummary>> {
        let listed = self.send_to_server(&Request::Command(Kind::List(Hello {}))).await?.nodes;
        let mut nodes: Vec<NodeSummary> = listed.into_iter().filter_map(NodeSummary::new).collect();
        nodes.sort_by(|a, b| (a.role == Role::Client, &a.name, &a.address).cmp(&(b.role == Role::Client, &b.name, &b.address)));
        Ok(nodes)
    }

    /// Drains the node with this name, address or id, as [`Node::drain`](super::Node::drain) does, and waits until it is a client.
    ///
    /// # Errors
    /// As [`Node::drain`](super::Node::drain).
    pub async fn drain(&self, name: &str) -> Result<()> {
        with_runtime(self.drain_and_wait(name)).await
    }

    async fn drain_and_wait(&self, name: &str) -> Result<()> {
        // If `name` is not a valid address, the empty string matches no node's address.
        let address = address(name, self.peer_port).unwrap_or_default();
        let mut nodes = self.nodes().await?;
        nodes.retain(|node| node.name == name || node.id == name || node.address == address);
        let node = match &nodes[..] {
            [node] => node,
            [] => return Err(ineligible(NOT_A_NODE, format!("no node is named {name:?}; see `quorate node list`"))),
            _ => return Err(ineligible(AMBIGUOUS, format!("{} nodes have the name {name:?}; use the address, or the id", nodes.len()))),
        };

        let id = NodeId(u128::from_str_radix(&node.id, 16).unwrap_or_default());
        let silent = || ineligible(UNREACHABLE, format!("{name} does not answer at {}; replace a server that is down", node.address));
        // A drain is sent to the node itself, which then arranges for its replacement.
        self.send_to_node(self.dialer.url(&node.address), id, Kind::Drain(Hello {})).await.ok_or_else(silent)??;

        let deadline = Instant::now() + self.drain_timeout;
        let is_drained = |nodes: Vec<NodeSummary>| nodes.iter().all(|other| other.id != node.id || other.role == Role::Client);
        // Errors are ignored, because the request may reach the drained server while it is stopping.
        while !self.nodes().await.is_ok_and(is_drained) {
            if Instant::now() >= deadline {
                return Err(Error::OutcomeUnknown(format!("{name} is still a server after {:?}", self.drain_timeout)));
            }
            sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Waits until the cluster has all its servers, all are up and fit, and no change is due. The loss of any one node then stops no write,
    /// unless the cluster is meant to have one server. Call this between the steps of a rolling operation.
    ///
    /// # Errors
    /// `Unavailable` after the timeout, with the remaining problem.
    pub async fn wait_until_redundant(&self, timeout: Duration) -> Result<()> {
        with_runtime(self.poll_redundancy(timeout)).await
    }

    async fn poll_redundancy(&self, timeout: Duration) -> Result<()> {
        let began = Instant::now();
        let mut redundant_since = None;
        loop {
            let listed = self.send_to_server(&Request::Command(Kind::List(Hello {}))).await;
            let problem = match listed {
                Ok(listed) => first_pending(&listed.nodes),
                Err(err) => Some(err.to_string()),
            };

            match problem {
                None if redundant_since.get_or_insert_with(Instant::now).elapsed() >= REDUNDANCY_HOLD => return Ok(()),
                None => {}
                Some(pending) if began.elapsed() >= timeout => {
                    return Err(Error::Unavailable(format!("the cluster is not redundant after {timeout:?}: {pending}").into()));
                }
                Some(_) => redundant_since = None,
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Replaces the cluster's CA. Within a minute all running nodes have certificates from the new CA, and the old CA is no longer trusted.
    ///
    /// # Errors
    /// See [`Admin`].
    pub async fn rotate_ca(&self) -> Result<()> {
        self.send_to_server(&Request::Command(Kind::RotateCa(Hello {}))).await.map(drop)
    }

    /// Re-enables writes in a cluster that became read-only because it found an older cluster with the same `JOIN` list.
    ///
    /// Returns once a majority of the servers has stored the decision. Each node's [availability](super::Node::availability) follows a few
    /// probes later.
    ///
    /// # Errors
    /// See [`Admin`].
    pub async fn resume(&self) -> Result<()> {
        self.send_to_server(&Request::Command(Kind::Resume(Hello {}))).await.map(drop)
    }

    /// Fetches a single-use [ticket](super::bootstrap::admin) from one node, and sends the node a command with it. Returns `None`, without
    /// sending the command, if no node of a cluster answers at the URL.
    async fn send_to_node(&self, url: String, node: NodeId, command: Kind) -> Option<Result<Outcome>> {
        let mut client = self.dialer.client(url);
        let reply = client.request(Some(node), &NodeRequest::Present { from: None }).await.ok()?;
        let NodeResponse::Present { ticket, .. } = reply.response else { return None };
        Some(send(&mut client, node, ticket, &Request::Command(command)).await)
    }

    /// Finds a server and sends it the request. Tries the configured addresses first, then the server addresses that those nodes report.
    async fn send_to_server(&self, request: &Request) -> Result<Outcome> {
        with_runtime(self.try_addresses(request)).await
    }

    async fn try_addresses(&self, request: &Request) -> Result<Outcome> {
        let mut tried = Vec::new();
        let mut has_old_node = false;
        let mut cluster = self.cluster;
        let mut next: VecDeque<String> = self.first_urls(LOOKUP_TIMEOUT).await.into();
        let mut seen: BTreeSet<String> = next.iter().cloned().collect();
        loop {
            // The node on this machine is the last resort.
            if next.is_empty()
                && let Some(url) = self.local_url(&seen).await
            {
                seen.insert(url.clone());
                next.push_back(url);
            }
            let Some(url) = next.pop_front() else { break };

            let mut client = self.dialer.client(url.clone());
            let failure = match client.request(None, &NodeRequest::Present { from: None }).await.map(|reply| reply.response) {
                // If no cluster is expected yet, the first node that has a cluster sets `cluster`, and so never matches this arm.
                Ok(NodeResponse::Present { known, .. }) if *cluster.get_or_insert(known.decision.cluster) != known.decision.cluster => {
                    "it belongs to another cluster".to_owned()
                }
                Ok(NodeResponse::Present { who, standing, known, ticket }) => {
                    // Queue the servers that this node knows, each only once.
                    let servers = known.servers.into_iter().map(|server| server.peer_url);
                    next.extend(servers.filter(|server| seen.len() < ADDRESSES_MAX && seen.insert(server.clone())));
                    match standing {
                        // Try the next address only if this server is not ready. After any other outcome the request may have taken effect,
                        // or another server would refuse it too.
                        NodeStanding::Server => match send(&mut client, who.node, ticket, request).await {
                            Err(Error::Ineligible { reason, what }) if reason == reason::NOT_READY => what,
                            outcome => return outcome,
                        },
                        // A promoted node runs no server before its next start.
                        NodeStanding::Client | NodeStanding::Promoted => "it is a client".to_owned(),
                    }
                }
                Ok(_) => "it belongs to no cluster".to_owned(),
                Err(status) => {
                    has_old_node |= TooOld::of(&status).is_some();
                    status.message().to_owned()
                }
            };
            tried.push(format!("{url}: {failure}"));
        }
        let tried = tried.join("; ");
        Err(Error::Unavailable(if has_old_node { Outage::OldRelease(tried) } else { Outage::Other(tried) }))
    }

    /// The peer URLs at which a search begins: first the DNS records of each name in `JOIN` that stands for several machines (a *pool*),
    /// then the entries of `JOIN` themselves.
    async fn first_urls(&self, lookup_timeout: Duration) -> Vec<String> {
        let entries: Vec<String> = self.addresses.iter().map(|url| host_port(url).to_owned()).collect();
        let records = records::resolve(&entries, lookup_timeout).await.of_pools(&entries);
        records.iter().map(|record| self.dialer.url(record)).chain(self.addresses.clone()).collect()
    }

    /// The peer URL of the node on this machine, unless it is already `known`. `None` also if that node does not answer, or has another
    /// `JOIN` and so may belong to another cluster.
    async fn local_url(&self, known: &BTreeSet<String>) -> Option<String> {
        let url = self.local.as_ref().filter(|url| !known.contains(*url))?;
        let reply = self.dialer.client(url.clone()).request(None, &NodeRequest::Hello).await.ok()?;
        (reply.extension.report?.join_digest == self.join_digest).then(|| url.clone())
    }
}

/// The first reason why the cluster is not redundant yet, according to the nodes that a server has listed.
fn first_pending(nodes: &[ListedNode]) -> Option<String> {
    if !nodes.iter().any(|listed| listed.is_member) {
        return Some("a server does not know the members yet".into());
    }
    // The other servers count a server that is too old as down, so look for one first.
    let refusal =
        |listed: &ListedNode| release::check(format_args!("server {}", listed.who.as_ref()?.name), &listed.report.as_ref()?.version).err();
    nodes.iter().filter(|listed| listed.is_member).find_map(refusal).map(|old| old.to_string()).or_else(|| nodes.iter().find_map(pending))
}

/// The reason why a listed server keeps the cluster from being redundant. `None` if there is no such reason, or the node is a client.
fn pending(listed: &ListedNode) -> Option<String> {
    if !listed.is_member {
        return None;
    }
    let name = &listed.who.as_ref()?.name;

    let is_recent = listed.last_contact_ms_ago.is_some_and(|ago| Duration::from_millis(ago) < REPORT_AGE_MAX);
    let report = if is_recent { listed.report.as_ref() } else { None };
    match report {
        None => Some(format!("server {name} does not answer")),
        Some(_) if !listed.votes => Some(format!("server {name} does not vote yet")),
        // Each running server assesses the cluster, and describes the remaining work in `pending`.
        Some(report) => match &report.assessment {
            Some(assessment) => Some(assessment.pending.clone()).filter(|pending| !pending.is_empty()),
            None => Some(format!("the server of {name} does not run")),
        },
    }
}

/// Sends a request to one node, with the ticket from that node's response to `Present`.
async fn send(client: &mut NodeClient, to: NodeId, ticket: u128, request: &Request) -> Result<Outcome> {
    let (request, command) = match request.clone() {
        Request::Change(order) => (NodeRequest::Order { ticket, order }, None),
        // A command travels in the extension (the optional fields) of a second `Present`.
        Request::Command(kind) => (NodeRequest::Present { from: None }, Some(Command { ticket: wire::id(ticket), kind: Some(kind) })),
    };
    let reply = client.exchange(REQUEST_TIMEOUT, Some(to), &request, Extension { command, ..Extension::default() }).await;
    let Reply { response, extension, .. } =
        reply.map_err(|status| Error::OutcomeUnknown(format!("{}: {}", client.url(), status.message())))?;

    // A change is answered in `response`, and a command in `extension.outcome`. The arms that do not return are failures.
    let (reason, what) = match (response, extension.outcome) {
        (NodeResponse::Ordered { outcome: Ok(()), .. }, _) => return Ok(Outcome::default()),
        (NodeResponse::Ordered { outcome: Err(Refusal { reason, what }), .. }, _)
        | (_, Some(Outcome { failure: Some(OrderFailure { reason, what }), .. })) => (reason, what),
        (_, Some(outcome)) => return Ok(outcome),
        (_, None) => (reason::NOT_READY.into(), "it has not executed the request".into()),
    };
    // A failure without a reason means that the server does not know whether the request took effect.
    Err(if reason.is_empty() { Error::OutcomeUnknown(what) } else { Error::Ineligible { reason, what } })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn list_without_members_is_not_redundant() {
        assert!(first_pending(&[ListedNode::default()]).is_some());
    }
}
