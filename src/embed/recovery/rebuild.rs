//! The work of the node that an operator has chosen to recover a cluster: it builds a new cluster from one of its *sources* (the data of
//! its server or of a former server, or a backup), announces the cluster to the other nodes, and makes its first backup. The operator
//! learns of the sources from a *survey* of the nodes.
//!
//! The new cluster is a [restored](crate::embed::backups::restore) one that inherits the CA, the credentials and the revocations. All three
//! are in the node's *record*, outside the Raft log. The new cluster is only *staged* here: written to a subdirectory. The node's lifecycle
//! moves it into place once nothing else writes to the directory.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::StreamExt;

use crate::backup::{RestoreOptions, RestorePoint, Takeover};
use crate::embed::backups::{NodeBackups, restore};
use crate::embed::bootstrap::client::REQUEST_TIMEOUT;
use crate::embed::bootstrap::node_dir::NodeDir;
use crate::embed::bootstrap::paxos::ClusterView;
use crate::embed::cluster::context::NodeContext;
use crate::embed::cluster::refusal::NOT_SUPERVISED;
use crate::embed::config::EmbedConfig;
use crate::embed::exchange::{announcement, start_check};
use crate::error::Result;
use crate::member::membership::promotion::ineligible;
use crate::proto::node::{Origin, Record, RecordFile, RecoveryOrder};
use crate::recovery::rebuild::{Order, Staging};
use crate::recovery::server_dir::ServerDir;
use crate::util::backoff::Backoff;

/// The backoff for retrying the new cluster's first backup.
const BACKUP_BACKOFF: Backoff = Backoff::new(Duration::from_secs(2), Duration::from_secs(300));

/// How many nodes are invited at a time.
const INVITATIONS_IN_FLIGHT: usize = 32;

/// Accepts an operator's order to rebuild the cluster. The node's lifecycle carries it out later.
///
/// # Errors
/// `Ineligible` if the node was not started by `Node::supervise`, if the last survey had no such source, or if the source's cluster has a
/// quorum again.
pub(in crate::embed) fn accept(node: &NodeContext, order: &RecoveryOrder) -> Result<()> {
    if !node.report().is_supervised {
        return Err(ineligible(NOT_SUPERVISED, "this node cannot change its role by itself"));
    }
    node.recovery.ordered_servers.store(order.servers, Ordering::Relaxed);
    node.recovery.rebuilder.accept(&order.source, order.resolution.clone().unwrap_or_default(), &node.profile())
}

/// Stages the new cluster in the node's directory. The node's server must be closed. Returns false after a failure, which the operator
/// finds in the next survey.
pub(in crate::embed) async fn stage(node: &NodeContext, config: &EmbedConfig, dir: Arc<NodeDir>, order: Order) -> bool {
    let recovery = &node.recovery;
    let inherited = inherited_record(node, recovery.ordered_servers.load(Ordering::Relaxed));
    let staging = Arc::new(NodeStaging { config: config.clone(), dir, inherited });
    // Before the new cluster is installed, the rebuilder checks that the old one does not still run, and that no writes of this node's
    // server would be lost. The `arbiter`, which compares the server's cluster with others, knows that server's log; `profiles` asks the
    // other servers about their clusters.
    recovery.rebuilder.stage(order, staging, recovery.arbiter(), Box::pin(start_check::profiles(node))).await
}

struct NodeStaging {
    config: EmbedConfig,
    /// Keeps the node's directory locked until staging has finished writing to it, even if the node stops meanwhile.
    dir: Arc<NodeDir>,
    inherited: RecordFile,
}

impl Staging for NodeStaging {
    fn begin(&self) -> Result<PathBuf> {
        self.dir.locked.check_in_place()?;
        restore::begin_staging(self.dir.path())
    }

    fn restore(&self, file: &Path, point: Option<&RestorePoint>, options: RestoreOptions, takeover: &Takeover) -> Result<ServerDir> {
        // `point` is set only for a backup from the backup store.
        let inherited = match point {
            Some(point) => with_former_clusters(self.inherited.clone(), point),
            None => self.inherited.clone(),
        };
        restore::stage(file, &self.config, &options, inherited, takeover)?;
        Ok(restore::staged_server(self.dir.path()))
    }

    fn discard(&self) {
        restore::discard_staged(self.dir.path());
    }
}

/// The part of this node's record that the new cluster takes over. `servers` is the number of servers that the new cluster should have.
pub(super) fn inherited_record(node: &NodeContext, servers: u32) -> RecordFile {
    let old = node.record.file();
    let Record { origin, authorities, removed_nodes, ledger, .. } = old.record.unwrap_or_default();

    // Two parts of the record are not taken over, because their ids are meaningless in the new cluster: the keys that are pinned to node
    // ids, and the list of older clusters. Of the CAs, the merge keeps only those whose private key this node has.
    let mut record = Record { origin, removed_nodes, ledger, ..Record::default() };
    record.merge_authorities(&authorities);
    RecordFile {
        record: Some(record),
        clock_offset_ms: old.clock_offset_ms,
        server_target: Some(node.server_setting.after_recovery(servers)),
        // Request a first backup only if backups are configured and not continuous. Continuous ones begin with a full backup anyway.
        is_backup_due: node.recovery.config.backup.as_ref().is_some_and(|backup| backup.unattended().interval().is_none()),
        ..RecordFile::default()
    }
}

/// Records which clusters the lost cluster had replaced (`origin.adopts`), unless the record already has an `origin`. A node that has lost
/// its disk, and has met no server since, knows those clusters only from the backup store, which supplies them in `point`.
pub(super) fn with_former_clusters(mut inherited: RecordFile, point: &RestorePoint) -> RecordFile {
    let origin = &mut inherited.record.get_or_insert_default().origin;
    origin.get_or_insert_with(|| Origin { adopts: point.former_clusters.clone(), ..Origin::default() });
    inherited
}

/// Makes the first backup after this node has rebuilt its cluster, retrying until it succeeds. Without this backup, the backup store would
/// have nothing of the new cluster until the next scheduled time, and a second loss would restore the old cluster and reuse revisions.
pub(in crate::embed) async fn make_first_backup(node: &NodeContext, backups: &NodeBackups) {
    if !node.record.file().is_backup_due {
        return;
    }

    // A failure is logged and shown in health, like that of any backup.
    let mut backoff = BACKUP_BACKOFF;
    while backups.back_up().await.is_err() {
        tokio::time::sleep(backoff.next_delay()).await;
    }
    node.log_failure("store the cluster record", node.record.update_file(|file| file.is_backup_due = false).await);
}

/// Announces this node's cluster at these peer URLs. A node of a replaced cluster then starts over, and a node without a cluster joins.
pub(in crate::embed) async fn invite(node: &NodeContext, urls: Vec<String>) {
    let Some(known) = node.known() else { return };
    let invitations: Vec<_> = urls.into_iter().map(|url| invite_one(node, &known, url)).collect();
    futures_util::stream::iter(invitations).buffer_unordered(INVITATIONS_IN_FLIGHT).count().await;
}

async fn invite_one(node: &NodeContext, known: &ClusterView, url: String) {
    let (request, extension) = announcement(node, known);
    // The operator's command repeats the invitation until the node has joined.
    let _ = node.client(url).exchange(REQUEST_TIMEOUT, None, &request, extension).await;
}
