//! A node's part in a [recovery](crate::embed::recovery): the node's promise, sources and orders, and its server's verdicts.
//!
//! A *source* is data from which the node could rebuild the cluster, and an *order* is an operator's request to do so. Before an order,
//! each node *promises* to support only the chosen node, so that two operators cannot start two recoveries. The [`Arbiter`] decides what
//! the node's server does when it meets another cluster, and stores those verdicts.

use std::sync::atomic::AtomicU32;
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use tokio::time::Instant;

use crate::embed::bootstrap::aside::former_servers;
use crate::embed::bootstrap::node_dir::SERVER;
use crate::embed::bootstrap::paxos::NodeId;
use crate::embed::config::EmbedConfig;
use crate::error::Result;
use crate::member::membership::promotion::{ineligible, reason};
use crate::proto::recovery::VerdictFile;
use crate::recovery::arbiter::{Arbiter, StoreSettings};
use crate::recovery::covered::CoveredWrites;
use crate::recovery::rebuild::Rebuilder;
use crate::recovery::server_dir::ServerDir;
use crate::recovery::sources::Sources;
use crate::storage::replace::MEMBER;
use crate::storage::verdict_file;
use crate::util::sync::lock;

/// How long a promise binds a node. It must last from an operator's choice until the chosen node starts rebuilding. No other node can be
/// chosen during that time.
const PROMISE_LIFETIME: Duration = Duration::from_secs(30);

pub(in crate::embed) struct RecoveryState {
    /// The node's settings, which say where its data and its backups are.
    pub config: EmbedConfig,
    pub rebuilder: Rebuilder,
    pub covered: CoveredWrites,
    /// The number of servers that the recovered cluster should have, according to the last order.
    pub ordered_servers: AtomicU32,
    node: NodeId,
    /// The node whose recovery this node supports, and when that promise expires.
    promise: Mutex<Option<(NodeId, Instant)>>,
    arbiter: OnceLock<Arbiter>,
}

impl RecoveryState {
    pub fn new(config: &EmbedConfig, node: NodeId) -> RecoveryState {
        let data_dir = config.data_dir.clone();
        let logs = config.wal_dir.clone();
        let sources = Sources::new(config.backup.clone(), Arc::new(move || former_servers(&data_dir, logs.as_deref(), node)));
        RecoveryState {
            config: config.clone(),
            rebuilder: Rebuilder::new(sources),
            covered: CoveredWrites::default(),
            ordered_servers: AtomicU32::new(0),
            node,
            promise: Mutex::default(),
            arbiter: OnceLock::new(),
        }
    }

    /// Reads the verdicts of a node's server, once the node is known to be a server of the cluster with this Raft id.
    ///
    /// # Errors
    /// As [`verdict_file::read`].
    pub fn read_verdicts(config: &EmbedConfig, cluster_id: u64) -> Result<VerdictFile> {
        verdict_file::read(&config.data_dir.join(SERVER).join(MEMBER), cluster_id)
    }

    /// Opens the arbiter for this node's server, unless it is already open.
    pub fn open_arbiter(&self, file: VerdictFile) {
        let config = &self.config;
        let dir = ServerDir { name: SERVER.into(), path: config.data_dir.join(SERVER), wal_dir: config.log_dir(self.node) };
        let settings = StoreSettings { store: config.backup.clone(), restores: config.auto_restore };
        self.arbiter.get_or_init(|| Arbiter::open(file, &config.hostname, dir, config.data_dir.clone(), settings));
    }

    /// `None` on a client.
    pub fn arbiter(&self) -> Option<&Arbiter> {
        self.arbiter.get()
    }

    /// The reason that this node's server must never start, if there is one.
    pub fn abandoned(&self) -> Option<String> {
        Some(self.arbiter()?.profile().abandoned).filter(|reason| !reason.is_empty())
    }

    /// Promises to support only the recovery at `chosen`.
    ///
    /// # Errors
    /// `Ineligible`, with the reason `Busy`, while a promise to another node lasts.
    pub fn promise(&self, chosen: NodeId) -> Result<()> {
        let now = Instant::now();
        let mut promise = lock(&self.promise);
        if let Some((other, end)) = *promise
            && other != chosen
            && now < end
        {
            return Err(ineligible(reason::BUSY, format!("another recovery has chosen node {other}")));
        }
        *promise = Some((chosen, now + PROMISE_LIFETIME));
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn promise_excludes_other_nodes_until_it_expires() {
        let state = RecoveryState::new(&EmbedConfig::default(), NodeId(3));
        state.promise(NodeId(1)).unwrap();
        state.promise(NodeId(1)).unwrap();
        assert!(state.promise(NodeId(2)).is_err());

        tokio::time::sleep(PROMISE_LIFETIME).await;
        state.promise(NodeId(2)).unwrap();
    }
}
