//! A supervised node in a [simulation](crate::dev::sim).
//!
//! Its directory, bootstrap, exchanges and reconciler are the real [`NodeParts`]. The simulation takes the place of its ports and of its
//! server's threads and disks. It has no TLS, and none of the [outputs](super::outputs) for a host.

use std::convert::Infallible;
use std::future::pending;
use std::sync::Arc;

use bytes::Bytes;
use prost::Message;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;
use tonic::Status;

use super::parts::NodeParts;
use super::shutdown::ShutdownLimit;
use super::{RETRY_BACKOFF, store_departure};
use crate::config::Config;
use crate::embed::bootstrap::client::host_port;
use crate::embed::bootstrap::paxos::{MembershipChange, Role};
use crate::embed::cluster::context::{Departure, NodeContext};
use crate::embed::cluster::member::is_outdated;
use crate::embed::cluster::warnings;
use crate::embed::config::EmbedConfig;
use crate::embed::membership::commands;
use crate::embed::peer_port;
use crate::embed::probe::nodes::NodeProber;
use crate::embed::reconcile::ReplacementStatus;
use crate::embed::security::Security;
use crate::error::{Error, Result};
use crate::server::{Origin, Server};

/// The machine of a simulated node.
pub(crate) trait Machine {
    /// Passes other nodes' messages to this node from now on; `None` closes the peer port.
    fn listen(&self, node: Option<SimulatedNode>);

    async fn start_server(&self, config: Config, origin: Origin) -> Result<Server>;

    /// Stops the server, if one is running or starting.
    fn stop_server(&self);

    /// The wall clock, in milliseconds.
    fn clock_ms(&self) -> i64;

    /// Adds an event to the trace.
    fn note(&self, event: &str);
}

/// A simulated node in one role.
#[derive(Clone)]
pub struct SimulatedNode(Arc<NodeContext>);

impl SimulatedNode {
    /// The node's id.
    pub fn id(&self) -> u128 {
        self.0.me().node.0
    }

    /// The id of its cluster, once it has one.
    pub fn cluster(&self) -> Option<u128> {
        self.0.known().map(|known| known.decision.cluster)
    }

    /// Whether it is a server or a client.
    pub fn role(&self) -> Role {
        self.0.role()
    }

    /// The check of `/readyz?redundant`.
    ///
    /// # Errors
    /// The reason that the cluster is not redundant.
    pub fn check_redundancy(&self) -> Result<(), String> {
        warnings::check_redundancy(&self.0)
    }

    /// The warnings in its health.
    pub fn warnings(&self) -> Vec<String> {
        warnings::all(&self.0).iter().map(|warning| format!("{warning:?}")).collect()
    }

    /// Removes a member, as an operator would.
    ///
    /// # Errors
    /// The removal was refused, or its outcome is unknown.
    pub async fn remove(&self, member: u64) -> Result<()> {
        self.0.admin.submit(MembershipChange::Remove { server: format!("{member:x}") }).await
    }

    /// Promotes these clients, as an operator would.
    ///
    /// # Errors
    /// As [`remove`](Self::remove).
    pub async fn grow(&self, clients: &[SimulatedNode]) -> Result<()> {
        let nodes = clients.iter().map(|client| host_port(&client.0.me().peer_url).to_owned()).collect();
        self.0.admin.submit(MembershipChange::Grow { nodes }).await
    }

    /// Dismisses the older clusters, as an operator would.
    ///
    /// # Errors
    /// A majority of the servers has not confirmed it.
    pub async fn resume(&self) -> Result<()> {
        commands::resume(&self.0).await
    }

    /// Handles another node's message.
    pub(crate) async fn serve(self, request: Bytes) -> Result<Bytes, Status> {
        let envelope = Message::decode(request).map_err(|err| Status::internal(err.to_string()))?;
        Ok(peer_port::handler(&self.0)(envelope, None).await?.encode_to_vec().into())
    }
}

/// Runs a node through its changes of role, until it gives up.
pub(crate) async fn run(mut config: EmbedConfig, machine: &impl Machine) -> Result<Infallible> {
    config.validate()?;
    let mut security = Security::open(&config)?;
    let late = CancellationToken::new();
    loop {
        let mut parts = NodeParts::open(&mut config, &mut security, true, Arc::default(), &late).await?;
        let watch_directory = parts.watch_directory();
        let end = tokio::select! {
            biased;
            end = run_role(&mut parts, &config, machine, &late) => end,
            never = watch_directory => match never {},
        };
        if !parts.leave_if_displaced(&mut config) {
            end?;
        }

        machine.listen(None);
        parts.close(&mut ShutdownLimit::default()).await.unwrap_or_else(|err| machine.note(&err.to_string()));
        machine.stop_server();
    }
}

async fn run_role(parts: &mut NodeParts, config: &EmbedConfig, machine: &impl Machine, late: &CancellationToken) -> Result<()> {
    let node = parts.node.clone();
    machine.listen(Some(SimulatedNode(node.clone())));
    parts.join(config, late, || Some(machine.clock_ms())).await?;
    machine.note(&format!("{} is a {}", node.me().node, node.role()));

    let prober = NodeProber::default();
    let foreign_clusters = watch::Sender::default();
    let mut departures = node.departure.subscribe();
    let mut promoted = node.driver.promoted();
    tokio::select! {
        biased;
        _ = departures.wait_for(Option::is_some) => {}
        _ = promoted.wait_for(|promoted| *promoted) => {}
        () = prober.run(&node, config, &foreign_clusters) => {}
        () = run_server(parts, config, &prober, machine) => {}
    }

    let departure = *departures.borrow();
    if let Some(departure) = departure {
        machine.note(&format!("departs: {departure:?}"));
        store_departure(&node, departure).await?;
    }
    Ok(())
}

/// Runs the server of a node that has that role, and restarts it after a failure. Returns once its member was removed.
async fn run_server(parts: &mut NodeParts, config: &EmbedConfig, prober: &NodeProber, machine: &impl Machine) {
    let status = ReplacementStatus::new(config.replace_after);
    let mut backoff = RETRY_BACKOFF;
    while parts.node.role() == Role::Server {
        let starting = async {
            let (member, origin) = parts.server_settings(config)?;
            machine.start_server(member, origin).await
        };
        let failure = match timeout(config.start_timeout, starting).await {
            Ok(Ok(server)) => {
                parts.set_server(config, server);
                parts.run_tasks(config, prober, &status, || true).await
            }
            Ok(Err(err)) => err,
            Err(_) => Error::Unavailable("the start has timed out".into()),
        };

        machine.note(&format!("its server has stopped: {failure}"));
        machine.stop_server();
        parts.server = None;
        parts.node.server.clear_member();
        parts.node.server.set_outdated(is_outdated(&failure));
        if matches!(failure, Error::Removed) {
            return parts.node.depart(Departure::Replaced);
        }

        sleep(backoff.next_delay_at(Instant::now())).await;
        parts.node.server.set_outdated(false);
    }
    pending().await
}
