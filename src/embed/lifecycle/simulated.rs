//! A supervised node in a [simulation](crate::test_support::sim).
//!
//! It runs the real [supervisor](super::run). A [`Machine`] takes the place of its peer port, and of its server's threads and disks. The
//! node has no TLS and no client port, so it does not probe the servers. As a result, a node without a server lists no servers in its
//! status.

use std::future::pending;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use prost::Message;
use tokio::sync::oneshot;
use tonic::Status;

use super::{Control, Started};
use crate::config::Config;
use crate::embed::bootstrap::client::host_port;
use crate::embed::bootstrap::paxos::{MembershipChange, Role};
use crate::embed::cluster::context::NodeContext;
use crate::embed::cluster::warnings;
use crate::embed::config::EmbedConfig;
use crate::embed::membership::commands;
use crate::embed::peer_port;
use crate::error::{Error, Result};
use crate::server::{Origin, Server};
use crate::telemetry::status::{NotesSource, StatusSource};

tokio::task_local! {
    static MACHINE: Arc<dyn Machine>;
}

/// The machine of a simulated node.
pub(crate) trait Machine: Send + Sync {
    /// Sets the node that runs on this machine, or `None` when its role has ended. The peer port is closed until [`listen`](Self::listen).
    fn attach(&self, node: Option<SimulatedNode>);

    /// Opens the peer port.
    fn listen(&self);

    fn start_server(&self, config: Config, origin: Origin, notes: NotesSource) -> BoxFuture<'_, Result<Server>>;

    /// Stops the server, if one is running or starting.
    fn stop_server(&self);
}

/// The machine of the supervisor that calls this, if it is simulated.
pub(super) fn machine() -> Option<Arc<dyn Machine>> {
    MACHINE.try_with(Arc::clone).ok()
}

/// Stops the simulated machine's server. Then begins the role of `node`, or with `None` ends the current role.
pub(super) fn attach(node: Option<&Arc<NodeContext>>) {
    if let Some(machine) = machine() {
        machine.stop_server();
        machine.attach(node.cloned().map(SimulatedNode));
    }
}

/// Stops the server of the simulated machine.
pub(super) fn stop_server() {
    if let Some(machine) = machine() {
        machine.stop_server();
    }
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

    /// The source of its status page.
    pub(crate) fn status(&self) -> Option<Arc<dyn StatusSource>> {
        self.0.status.get()?.upgrade()
    }

    /// Handles another node's message.
    pub(crate) async fn serve(self, request: Bytes) -> Result<Bytes, Status> {
        let envelope = Message::decode(request).map_err(|err| Status::internal(err.to_string()))?;
        Ok(peer_port::handler(&self.0)(envelope, None).await?.encode_to_vec().into())
    }
}

/// Runs a node through its changes of role, until it gives up.
pub(crate) async fn run(mut config: EmbedConfig, machine: Arc<dyn Machine>) -> Result<()> {
    config.validate()?;
    let control = Control { is_supervised: true, ..Control::default() };
    let (sender, start) = oneshot::channel();
    let mut started: Started = Some(sender);

    // The supervisor returns a failure of its start. It reports a later failure to its host instead, so `host` waits only for that.
    let host = async {
        let Ok(Ok(mut running)) = start.await else { return pending().await };
        let failure = running.failed.wait_for(Option::is_some).await.ok().and_then(|failure| failure.clone());
        Err(failure.unwrap_or(Error::Stopped))
    };
    tokio::select! {
        biased;
        ended = MACHINE.scope(machine, Box::pin(super::run(config, &control, &mut started))) => ended,
        failed = host => failed,
    }
}
