//! A set of embedded nodes, for testing how a host program behaves when the store is read-only.

use std::ops::Deref;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::try_join_all;
use tempfile::TempDir;

use super::controls::{Controls, block_on};
use super::port::Port;
use crate::embed::{Access, EmbedConfig, Node, Role};
use crate::error::{Error, Result};
use crate::runtime::tasks::join_few;
use crate::storage::files::remove_tree;

/// Supervised [`Node`]s on loopback, numbered from 0. The first three nodes are servers, and the others are clients. With fewer than three
/// nodes, only the first is a server.
///
/// The set dereferences to the servers' [`Controls`], which inject faults. Faults apply only to the requests of client nodes, because a
/// server calls its own member in-process. Dropping the set stops the nodes, blocks until they have stopped, and removes their data.
pub struct TestNodes {
    controls: Arc<Controls>,
    slots: Vec<Slot>,
    dir: TempDir,
}

struct Slot {
    config: EmbedConfig,
    node: Option<Node>,
    /// The client port and the peer port, which stay reserved while the node is stopped.
    _ports: [Port; 2],
}

impl TestNodes {
    /// Starts `count` nodes, and returns once all of them accept writes.
    ///
    /// # Errors
    /// `Config` if `count` is 0; `Io`; the errors of [`restore_quorum`](Self::restore_quorum).
    pub async fn start(count: usize) -> Result<TestNodes> {
        TestNodes::start_with(count, |_, _| ()).await
    }

    /// Like [`start`](Self::start). `configure` is called with each node's number and configuration, and may modify the configuration.
    ///
    /// # Errors
    /// As [`start`](Self::start).
    pub async fn start_with(count: usize, mut configure: impl FnMut(usize, &mut EmbedConfig)) -> Result<TestNodes> {
        if count == 0 {
            return Err(Error::Config("the number of nodes must be at least 1".into()));
        }

        let dir = tempfile::tempdir().map_err(|err| Error::io("create a directory in", std::env::temp_dir(), err))?;
        let ports = (0..count).map(|_| Ok([Port::reserve()?, Port::reserve()?])).collect::<Result<Vec<_>>>()?;
        // Only the nodes in `join` can become servers.
        let servers = if count < 3 { 1 } else { 3 };
        let join: Vec<_> = ports.iter().take(servers).map(|[_, peer]| peer.address.to_string()).collect();

        let controls = Arc::new(Controls::for_nodes());
        let mut slots = Vec::new();
        for (at, ports) in ports.into_iter().enumerate() {
            let mut config = EmbedConfig {
                join: join.clone(),
                hostname: name(at),
                advertise_ip: Some(ports[0].address.ip()),
                client_port: ports[0].address.port(),
                peer_port: ports[1].address.port(),
                data_dir: dir.path().join(name(at)),
                bootstrap_delay: Duration::ZERO,
                interceptor: Some(controls.clone()),
                ..EmbedConfig::default()
            };
            config.server.unsafe_no_fsync = true;
            configure(at, &mut config);
            controls.add_member(&config.hostname, None);
            slots.push(Slot { config, node: None, _ports: ports });
        }

        let mut nodes = TestNodes { controls, slots, dir };
        nodes.restore_quorum().await?;
        Ok(nodes)
    }

    /// Returns the node with this number, or `None` while it is stopped. Restarting a node creates a new instance with a new client.
    pub fn node(&self, number: usize) -> Option<&Node> {
        self.slots.get(number)?.node.as_ref()
    }

    /// Stops all nodes, deletes their data, clears all faults, and starts the nodes again as a new cluster with an empty store. Each node
    /// is a new instance with a new client.
    ///
    /// # Errors
    /// `Config` if a node's data or log is outside the set's temporary directory; `Io`; the errors of
    /// [`restore_quorum`](Self::restore_quorum).
    pub async fn reset(&mut self) -> Result<()> {
        let configs = self.slots.iter().map(|slot| &slot.config);
        let dirs: Vec<_> = configs.flat_map(|config| config.wal_dir.iter().chain([&config.data_dir])).cloned().collect();
        if let Some(foreign) = dirs.iter().find(|dir| !dir.starts_with(self.dir.path())) {
            return Err(Error::Config(format!("a reset would delete {}, which these nodes have not created", foreign.display())));
        }

        join_few(self.slots.iter_mut().map(Slot::stop)).await;
        self.clear_faults();
        dirs.iter().try_for_each(|dir| remove_tree(dir))?;
        self.restore_quorum().await
    }

    /// Stops a node, and keeps its data. If the remaining servers are a majority, waits until they have a leader and have caught up.
    ///
    /// # Errors
    /// `Config` if there is no such node; `Unavailable` if the wait times out.
    pub async fn stop_node(&mut self, number: usize) -> Result<()> {
        self.slot(number)?.stop().await;
        self.settle().await
    }

    /// Starts a stopped node. If a majority of the servers is running, waits until they have a leader and have caught up.
    ///
    /// # Errors
    /// `Config` if there is no such node; the errors of [`Node::supervise`]; `Unavailable` if the wait times out.
    pub async fn start_node(&mut self, number: usize) -> Result<()> {
        self.slot(number)?.start().await?;
        self.settle().await
    }

    /// Stops all running servers except the first; if only one server is running, stops that server. Waits until the remaining nodes are
    /// read-only, which takes a few seconds.
    ///
    /// # Errors
    /// `Unavailable` if the wait times out.
    pub async fn lose_quorum(&mut self) -> Result<()> {
        let is_server = |slot: &&mut Slot| slot.node.as_ref().is_some_and(|node| node.role() == Role::Server);
        let servers: Vec<_> = self.slots.iter_mut().filter(is_server).collect();
        let kept = usize::from(servers.len() > 1);
        join_few(servers.into_iter().skip(kept).map(Slot::stop)).await;
        self.until_access(Access::ReadOnly).await
    }

    /// Starts all stopped nodes, and returns once all nodes accept writes.
    ///
    /// # Errors
    /// The errors of [`Node::supervise`]; `Unavailable` if the wait times out.
    pub async fn restore_quorum(&mut self) -> Result<()> {
        try_join_all(self.slots.iter_mut().map(Slot::start)).await?;
        self.until_access(Access::ReadWrite).await
    }

    /// Transfers leadership to the server `to`, or to any other server if `to` is `None`.
    ///
    /// # Errors
    /// `Config` if no such server is running; `NoLeader`.
    pub async fn move_leader(&self, to: Option<usize>) -> Result<()> {
        let hostname = |to| self.slots.get(to).map_or_else(|| name(to), |slot: &Slot| slot.config.hostname.clone());
        self.move_leader_to(to.map(hostname).as_deref()).await
    }

    async fn until_access(&self, access: Access) -> Result<()> {
        let nodes = || self.slots.iter().filter_map(|slot| slot.node.as_ref());
        self.until(&format!("all nodes to be {access}"), || nodes().all(|node| node.availability().borrow().access == access)).await
    }

    fn slot(&mut self, number: usize) -> Result<&mut Slot> {
        let last = self.slots.len() - 1;
        self.slots.get_mut(number).ok_or_else(|| Error::Config(format!("the node is {number}; it must be from 0 to {last}")))
    }
}

impl Slot {
    async fn start(&mut self) -> Result<()> {
        if self.node.is_none() {
            self.node = Some(Node::supervise(self.config.clone()).await?);
        }
        Ok(())
    }

    async fn stop(&mut self) {
        if let Some(node) = self.node.take() {
            // Ignore the error, which only lists the shutdown steps that were cut short. All resources are released regardless.
            drop(node.shutdown_within(Duration::ZERO).await);
        }
    }
}

fn name(node: usize) -> String {
    format!("node-{node}")
}

impl Deref for TestNodes {
    type Target = Controls;

    fn deref(&self) -> &Controls {
        &self.controls
    }
}

impl Drop for TestNodes {
    fn drop(&mut self) {
        block_on(async { drop(join_few(self.slots.iter_mut().map(Slot::stop)).await) });
    }
}

impl std::fmt::Debug for TestNodes {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_list().entries(self.slots.iter().map(|slot| &slot.node)).finish()
    }
}
