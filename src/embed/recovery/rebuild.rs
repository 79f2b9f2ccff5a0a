//! The work of the node that an operator has chosen: it builds a new cluster from one of its sources, and announces it to the others.
//!
//! The new cluster is a [restored](crate::embed::backups::restore) one that inherits the CA, the credentials and the revocations. It is
//! only staged here. The node's lifecycle moves it into place once nothing else writes to the directory.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::future::join_all;

use super::survey::blocking;
use crate::backup::{self, BUMP_REVISION, InspectOptions, RestoreOptions, RestorePoint};
use crate::embed::backups::NodeBackups;
use crate::embed::backups::restore::{self, RestoredNode};
use crate::embed::bootstrap::client::REQUEST_TIMEOUT;
use crate::embed::bootstrap::node_dir::NodeDir;
use crate::embed::bootstrap::paxos::{ClusterView, NodeInfo};
use crate::embed::cluster::context::NodeContext;
use crate::embed::cluster::recovery::{Offer, Order};
use crate::embed::cluster::refusal::{HAS_QUORUM, NOT_SUPERVISED};
use crate::embed::config::EmbedConfig;
use crate::embed::exchange::announcement;
use crate::embed::exchange::copies::{Identified, identify};
use crate::error::{Error, Result};
use crate::member::membership::promotion::ineligible;
use crate::proto::node::{LogEnd, Origin, Record, RecordFile, RecoveryOrder};
use crate::util::backoff::Backoff;

/// The file in the staging directory into which a server's data is saved.
const SAVED: &str = "source.backup";

/// The pause before the new cluster's first backup is tried again.
const BACKUP_BACKOFF: Backoff = Backoff::new(Duration::from_secs(2), Duration::from_secs(300));

/// How many nodes are invited at a time.
const INVITATIONS_IN_FLIGHT: usize = 32;

/// Accepts an operator's order. The node's lifecycle then takes it.
///
/// # Errors
/// `Ineligible`.
pub(in crate::embed) fn accept(node: &NodeContext, order: &RecoveryOrder) -> Result<()> {
    if node.server.has_quorum() {
        return Err(ineligible(HAS_QUORUM, "this node's server has a quorum again"));
    }
    if !node.report().is_supervised {
        return Err(ineligible(NOT_SUPERVISED, "this node cannot change its role by itself"));
    }
    node.recovery.accept(&order.source, order.servers)
}

/// Stages the new cluster in the node's directory. The node's server must be closed. Returns false after a failure, which the operator
/// finds in the next survey.
pub(in crate::embed) async fn stage(node: &NodeContext, config: &EmbedConfig, dir: Arc<NodeDir>, order: Order) -> bool {
    let source = order.offer.source.name.clone();
    tracing::warn!(source, "an operator has ordered a recovery: this node builds a new cluster");

    let Err(err) = try_stage(node, config, dir.clone(), order).await else { return true };
    tracing::error!(source, error = %err, "the recovery has failed; this node stays in its cluster");
    restore::discard_staged(dir.path());
    node.recovery.record_failure(err.to_string());
    false
}

async fn try_stage(node: &NodeContext, config: &EmbedConfig, dir: Arc<NodeDir>, Order { offer, servers }: Order) -> Result<()> {
    let inherited = inherited_record(node, servers);
    let config = config.clone();
    let name = offer.source.name.clone();

    // The job holds the directory, so the lock outlasts its writes even if the node stops meanwhile.
    let outcome = blocking(move || {
        dir.locked.check_in_place()?;
        build(&config, &offer, inherited)
    });
    if let Built::Damaged { end, detail } = outcome.await? {
        node.recovery.record_damage(&name, end);
        return Err(Error::Failed(format!("{name} is damaged: {detail}. Run the command again to see the best source that is left")));
    }

    if reaches_quorum(node).await || node.departure.borrow().is_some() {
        return Err(Error::Failed("this node reaches a server that has a quorum, or another recovery has replaced it".into()));
    }
    Ok(())
}

/// Whether a server of this node's cluster has a quorum now. It may have returned during the work, or be hidden only from the operator.
async fn reaches_quorum(node: &NodeContext) -> bool {
    let listed = node.known().into_iter().flat_map(|known| known.servers);
    let servers: BTreeSet<NodeInfo> = listed.chain(node.roster.recent_servers().into_iter().map(|contact| contact.who)).collect();
    let asked: Vec<_> = servers.iter().map(|server| has_quorum(node, server)).collect();
    join_all(asked).await.contains(&true)
}

async fn has_quorum(node: &NodeContext, server: &NodeInfo) -> bool {
    match identify(node, &server.peer_url).await {
        Some(Identified { who, report: Some(report), .. }) => who.node == server.node && report.has_quorum == Some(true),
        _ => false,
    }
}

/// The part of this node's record that the new cluster takes over.
pub(super) fn inherited_record(node: &NodeContext, servers: u32) -> RecordFile {
    let old = node.record.file();
    let Record { origin, authorities, removed_nodes, ledger, .. } = old.record.unwrap_or_default();

    // The pins and the older clusters concern ids that end with the old cluster.
    let mut record = Record { origin, removed_nodes, ledger, ..Record::default() };
    record.merge_authorities(&authorities);
    RecordFile {
        record: Some(record),
        clock_offset_ms: old.clock_offset_ms,
        server_target: Some(node.server_setting.after_recovery(servers)),
        // Continuous backups begin with a base anyway.
        is_backup_due: node.recovery.config.backup.as_ref().is_some_and(|backup| backup.continuous.is_none()),
        ..RecordFile::default()
    }
}

/// The options for a cluster that succeeds that of its source.
fn restore_options() -> RestoreOptions {
    RestoreOptions { bump_revision: BUMP_REVISION, rejoin: true, ..RestoreOptions::new("") }
}

/// Stages a cluster from a state in the node's backup store. It succeeds all clusters in the history of that state.
pub(super) fn stage_point(point: &RestorePoint, config: &EmbedConfig, mut inherited: RecordFile) -> Result<RestoredNode> {
    let mut options = restore_options();
    if let Some(backup) = &config.backup {
        point.apply_to(&mut options, backup);
    }

    // A node that has lost its disk, and has met no server since, knows of the earlier clusters only from the store.
    let origin = &mut inherited.record.get_or_insert_default().origin;
    origin.get_or_insert_with(|| Origin { adopts: point.former_clusters.clone(), ..Origin::default() });
    restore::stage(&point.base, config, &options, inherited)
}

enum Built {
    Staged,
    /// The source has less than it was chosen for. `end` is the last entry that can be recovered from it.
    Damaged {
        end: Option<LogEnd>,
        detail: String,
    },
}

fn build(config: &EmbedConfig, offer: &Offer, inherited: RecordFile) -> Result<Built> {
    let staging = restore::begin_staging(&config.data_dir)?;
    let staged = if let Some(point) = &offer.point {
        stage_point(point, config, inherited)
    } else {
        let file = staging.join(SAVED);
        if let Some(damaged) = save_server(offer, &file)? {
            return Ok(damaged);
        }
        restore::stage(&file, config, &restore_options(), inherited)
    };

    match staged {
        Ok(_) => Ok(Built::Staged),
        Err(err @ (Error::Corrupt { .. } | Error::Format { .. })) => Ok(Built::Damaged { end: None, detail: err.to_string() }),
        Err(err) => Err(err),
    }
}

/// Saves a server's state and its whole log as a backup. Returns the damage if that yields less than the operator was told.
fn save_server(offer: &Offer, file: &Path) -> Result<Option<Built>> {
    let options = InspectOptions { wal_dir: offer.wal_dir.clone(), save: Some(file.to_owned()), ..InspectOptions::new(&offer.path) };
    let found = backup::inspect(&options)?;

    let end = found.recoverable.map(|contents| LogEnd { term: contents.term, index: contents.index });
    let is_complete = end.map(LogEnd::rank) >= offer.source.end.map(LogEnd::rank);
    Ok((!is_complete).then(|| Built::Damaged { end, detail: found.damage.join("; ") }))
}

/// Makes a backup if this node has rebuilt its cluster, and has made none since. Without it the store would not know the new cluster
/// until the next scheduled time, so that another loss would bring back the old one, and reuse revisions.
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

/// Announces this node's cluster at these peer URLs. A node of a cluster that it replaces then starts over, and one without a cluster
/// joins.
pub(in crate::embed) async fn invite(node: &NodeContext, urls: Vec<String>) {
    let Some(known) = node.known() else { return };
    let invitations: Vec<_> = urls.into_iter().map(|url| invite_one(node, &known, url)).collect();
    futures_util::stream::iter(invitations).buffer_unordered(INVITATIONS_IN_FLIGHT).count().await;
}

async fn invite_one(node: &NodeContext, known: &ClusterView, url: String) {
    let (request, extension) = announcement(node, known);
    // The operator repeats the invitation until the node has joined.
    let _ = node.client(url).exchange(REQUEST_TIMEOUT, None, &request, extension).await;
}
