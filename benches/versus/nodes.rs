//! The request path of the embedded mode: `Node::client` at the leader, at a follower and at a client node, with TLS from the cluster's own
//! CA.
//!
//! The four nodes run in this process, each on its own loopback address. The other side is the same client, connected to etcd without TLS.

use std::path::Path;
use std::time::Duration;

use harness::bench::node_variables;
use quorate::Client;
use quorate::client::RemoteOptions;
use quorate::config::Url;
use quorate::embed::{Access, EmbedConfig, Node};
use quorate::proto::etcdserverpb::{PutRequest, TxnRequest};
use tokio::runtime::Runtime;

use crate::member::Cluster;
use crate::requests::{LOAD_BATCH, key, value};
use crate::rows::Target;
use crate::wire::Result;

const SERVERS: usize = 3;
const START_LIMIT: Duration = Duration::from_secs(60);

/// Three servers and a client node, which stop on drop.
pub struct Nodes {
    nodes: Vec<Node>,
    runtime: Runtime,
    _dir: tempfile::TempDir,
}

impl Nodes {
    /// Starts the nodes with their data below `parent`, and writes the keys.
    pub fn start(parent: &Path, keys: u64, value_bytes: usize) -> Result<Nodes> {
        let (dir, network) = (tempfile::tempdir_in(parent)?, rand::random_range(1..255_u8));
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build()?;
        let start = async |node: usize| -> Result<Node> {
            let node = Node::supervise(EmbedConfig::from_vars(node_variables(network, node, dir.path(), true))?).await?;
            tokio::time::timeout(START_LIMIT, node.availability().wait_for(|now| now.access == Access::ReadWrite)).await??;
            Ok(node)
        };
        let nodes = runtime.block_on(async {
            let mut nodes = futures_util::future::try_join_all((0..SERVERS).map(&start)).await?;
            nodes.push(start(SERVERS).await?);
            for first in (0..keys).step_by(LOAD_BATCH as usize) {
                let put = |txn: TxnRequest, number| txn.then(PutRequest::new(key(number), value(value_bytes)));
                let _ = nodes[0].client().txn((first..keys.min(first + LOAD_BATCH)).fold(TxnRequest::new(), put)).await?;
            }
            Result::Ok(nodes)
        })?;
        Ok(Nodes { nodes, runtime, _dir: dir })
    }

    /// Returns a client of the `etcd` members with the role `at`, and the client of the node with the same role.
    pub fn sides(&self, etcd: &Cluster, at: Target) -> Result<[Cluster; 2]> {
        let endpoints = etcd.endpoints_at(at)?.iter().map(|url| Ok(url.parse()?)).collect::<Result<Vec<Url>>>()?;
        self.runtime.block_on(async {
            let leader: usize = self.nodes[0].client().leader().await?.ok_or("the nodes have no leader")?.name.parse()?;
            let node = match at {
                Target::Leader => leader,
                Target::Follower => (leader + 1) % SERVERS,
                Target::All => SERVERS,
            };
            Ok([
                Cluster::embedded(&etcd.name, Client::remote(endpoints, RemoteOptions::default())?),
                Cluster::embedded("node", self.nodes[node].client().clone()),
            ])
        })
    }
}

impl Drop for Nodes {
    fn drop(&mut self) {
        self.runtime.block_on(futures_util::future::join_all(self.nodes.drain(..).map(Node::shutdown)));
    }
}
