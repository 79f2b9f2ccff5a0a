//! Changing which nodes are servers: growing from one server to three, replacing a dead server, and removing a server.
//!
//! ```no_run
//! # async fn change(node: &quorate::embed::Node) -> Result<(), quorate::Error> {
//! node.grow(&["10.0.0.2", "10.0.0.3"]).await?; // one server becomes three
//! node.replace("node-3", "10.0.0.4").await?; // node-3 is dead
//! node.remove("node-1").await?;
//! # Ok(())
//! # }
//! ```
//!
//! Any node accepts such a change; a client forwards it to a server. The server checks whether it is possible (below), and writes it to the
//! Raft log. From then on the current leader carries it out, whichever servers restart in between:
//!
//! ```text
//! request       the Raft log                the nodes that are promoted
//! grow b c      b, c are learners           informed, and on disk: a server from the next start on; until then a client
//!                                           started again: b and c fetch the data
//!               a, b, c vote, in one change servers; all other nodes learn of them
//! ```
//!
//! A node's role does not change while it runs, so *the host restarts a promoted node*: [`Node::promoted`](super::Node::promoted) signals
//! when, as do the health report and a warning in the log. A node that does not start as a server, or makes no progress, within
//! [`EmbedConfig::promote_timeout`](super::EmbedConfig::promote_timeout) is removed again, along with any nodes promoted in the same
//! change. It discovers the removal when it next starts, and then runs as a client.
//!
//! # Automatic replacement
//! With [`EmbedConfig::replace_after`](super::EmbedConfig::replace_after) the leader makes such a change itself, once one of three servers
//! has been silent for that long. The silent server is replaced by an eligible client that responds. For the host this is like any other
//! promotion: the client's [`Node::promoted`](super::Node::promoted) turns true, *and the host restarts that node*. Otherwise the node is
//! removed again after `promote_timeout`, and other clients are tried before it. `replacement.rs` has the rules; by default servers are
//! replaced only by operators.
//!
//! # Which nodes are eligible
//! Eligibility is checked before anything is changed. A refusal is an [`Error::Ineligible`] with one of these reasons:
//!
//! | reason | |
//! |---|---|
//! | `Unreachable` | a node that is to be promoted does not answer the server that checks |
//! | `NoCluster`, `OtherCluster` | the node belongs to no cluster yet, or to another cluster |
//! | `NotAClient` | the node is a server, or is a removed server |
//! | `SameNode`, `AlreadyMember`, `AddressTaken` | two addresses lead to one node; the node was already promoted; another server has the node's address |
//! | `NotAServer`, `Ambiguous` | no server has this name; or several servers have it, so use the address, or the id |
//! | `StillAlive` | a server that is to be replaced is alive; [`replace_alive`](super::Node::replace_alive) replaces it anyway |
//! | `ServerCount` | the change would result in a number of servers other than one or three |
//! | `QuorumAtRisk` | the remaining live servers would not form a quorum |
//! | `Busy` | another change is not done yet |
//! | `NotEmbedded` | the store is an external etcd |
//! | `Failed` | the change failed; the message has the cause |
//!
//! # Invariants
//! - Growing from one server to three never passes through two voters, and replacing a dead server never passes through four.
//! - Promotion bootstraps nothing: see [`bootstrap`](super::bootstrap).
//! - A server that was replaced or removed discovers its removal when it comes back, and refuses to start; its host may remove its data
//!   directory, and start it as a client.
//!
//! # Caveats
//! - Removing one server of three leaves two, and neither of them may fail; the log warns of it. Replacing the server is better.
//! - Once a client is promoted in its place, a server is replaced even if it comes back; [`remove`](super::Node::remove) on that client
//!   cancels the replacement, until the client votes.
//! - The first start of a promoted node as a server needs the other servers, and waits for them; later starts do not. The node's own client
//!   cannot read until the node votes, so restart all promoted nodes soon, and together.
//! - A JOIN list with one entry relies on that node's disk, even after the cluster has grown to three servers: if the node's directory is
//!   removed, the node bootstraps another cluster. Before removing it, give all nodes a `JOIN` that includes the other servers.

use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

use tokio::sync::{mpsc, oneshot};

use super::bootstrap::client::NodeClient;
use super::bootstrap::driver::Driver;
pub use super::bootstrap::paxos::MembershipChange;
use super::bootstrap::paxos::{NodeRequest, NodeResponse, NodeStanding, Refusal};
use super::config::{Backend, EmbedConfig};
use super::probe::nodes::ADDRESSES_MAX;
use super::security::Security;
use crate::error::{Error, Result};
use crate::member::membership::promotion::{ineligible, reason};

pub(super) mod promote;
pub(super) mod requests;
pub(super) mod sync;

/// How long a client waits for a server to apply a change; longer than the change itself may take.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(30);

/// Maximum queued changes from the host. When full, the host waits.
pub(super) const REQUESTS_MAX: usize = 4;

/// Refusal reasons specific to nodes, in addition to those in [`reason`]; see the module docs.
const UNREACHABLE: &str = "Unreachable";
const NO_CLUSTER: &str = "NoCluster";
const OTHER_CLUSTER: &str = "OtherCluster";
const NOT_A_CLIENT: &str = "NotAClient";
const SAME_NODE: &str = "SameNode";
const AMBIGUOUS: &str = "Ambiguous";
const FAILED: &str = "Failed";
const NOT_EMBEDDED: &str = "NotEmbedded";

/// A change requested by the host, and the channel for its outcome.
pub(super) type HostRequest = (MembershipChange, oneshot::Sender<Result<()>>);

/// The error of a node whose store is an external etcd.
pub(super) fn not_embedded() -> Error {
    ineligible(NOT_EMBEDDED, "the store is an external etcd, which manages its own members")
}

/// Forwards the changes that this node's host requests to a server.
pub(super) async fn forward_requests(driver: &Driver, host: &mut mpsc::Receiver<HostRequest>) {
    while let Some((change, answer)) = host.recv().await {
        let _ = answer.send(forward(driver, change).await);
    }
    std::future::pending().await
}

async fn forward(driver: &Driver, change: MembershipChange) -> Result<()> {
    let known = driver.known().ok_or(Error::Stopped)?;
    let servers = known.servers.into_iter().map(|server| server.peer_url);
    send_to_server(|url| driver.client(url), servers.collect(), Some(known.decision.cluster), &change).await
}

/// Changes the servers without running a node, as `quorate node` does. The servers are located by asking the nodes in the configuration's
/// `JOIN`.
///
/// # Errors
/// As [`Node::grow`](super::Node::grow).
pub async fn change_servers(config: &EmbedConfig, change: &MembershipChange) -> Result<()> {
    if config.backend == Backend::Etcd {
        return Err(not_embedded());
    }
    let (token, security) = (&config.token, Security::open(config)?);
    let client = |url| NodeClient::new(url, token.clone(), &security.peers);
    send_to_server(client, config.join_urls(), None, change).await
}

/// Finds a server at these addresses, or at the addresses that their nodes report, and sends it the change.
async fn send_to_server(
    client: impl Fn(String) -> NodeClient,
    addresses: Vec<String>,
    mut cluster: Option<u128>,
    change: &MembershipChange,
) -> Result<()> {
    let mut tried = Vec::new();
    let mut next = VecDeque::from(addresses);
    let mut seen: BTreeSet<String> = next.iter().cloned().collect();
    while let Some(url) = next.pop_front() {
        let mut client = client(url.clone());
        let found = match client.request(None, &NodeRequest::Present { from: None }).await {
            Ok(NodeResponse::Present { known, .. }) if *cluster.get_or_insert(known.decision.cluster) != known.decision.cluster => {
                Err("it belongs to another cluster".to_owned())
            }
            Ok(NodeResponse::Present { who, standing: NodeStanding::Server, ticket, .. }) => Ok((who.node, ticket)),
            Ok(NodeResponse::Present { known, .. }) => {
                let servers = known.servers.into_iter().map(|server| server.peer_url);
                next.extend(servers.filter(|server| seen.len() < ADDRESSES_MAX && seen.insert(server.clone())));
                Err("it is a client".to_owned())
            }
            Ok(_) => Err("it belongs to no cluster".to_owned()),
            Err(status) => Err(status.message().to_owned()),
        };
        let (who, ticket) = match found {
            Ok(server) => server,
            Err(why) => {
                tried.push(format!("{url}: {why}"));
                continue;
            }
        };
        let request = NodeRequest::Order { ticket, order: change.clone() };
        match client.request_within(CHANGE_TIMEOUT, Some(who), &request).await {
            Ok(NodeResponse::Ordered { outcome: Ok(()), .. }) => return Ok(()),
            Ok(NodeResponse::Ordered { outcome: Err(Refusal { reason, what }), .. }) => match reason.as_str() {
                reason::NOT_READY => tried.push(format!("{url}: {what}")),
                "" => return Err(Error::OutcomeUnknown(what)),
                _ => return Err(Error::Ineligible { reason, what }),
            },
            Ok(_) => tried.push(format!("{url}: it is no longer a server")),
            Err(status) => return Err(Error::OutcomeUnknown(format!("{url}: {}", status.message()))),
        }
    }
    Err(Error::Unavailable(tried.join("; ")))
}
