//! Restores a backup into a node's directory, as the first server of a new cluster. An operator does that offline; a running node
//! [stages](stage) the new content itself during a [recovery](crate::embed::recovery).
//!
//! A node's directory has the node's state (`kv-state.json`) and, on a server, its data (`server/`). A restore recreates both: the state
//! says that this node has bootstrapped the new cluster as its only server, and the data is filled from the backup. The node therefore
//! already belongs to a cluster, and can start without any other node.
//!
//! The node's *record* (`cluster-record`) holds the facts that are kept outside the Raft log, such as the cluster's origin and its CA. To
//! *stage* content is to write it to a subdirectory, from which it is later moved into place. A *fork* records that a cluster's history
//! continues or replaces an earlier history; see [`forks`](crate::raft::timeline::forks).
//!
//! ```text
//! the cluster is lost; all nodes are stopped
//! one node:    restore(file, its config)       the directory's former content is in old-20261123T050000Z/
//! the others:  with `--rejoin` they stay as they are; otherwise their directories are moved away
//! it starts, and serves as the only server; then the others start, find it by JOIN, and are its clients
//! ```
//!
//! The restored node must start first. Without their directories, the other nodes remember nothing. If JOIN has four or more entries, a
//! bootstrap does not need all of them, so those nodes could create another cluster while the restored node is down.
//!
//! The new cluster and this node both have new ids, so nodes that remember the old cluster are not part of the new cluster. Their requests
//! carry the old cluster's id, and are refused. Each such node reports a foreign cluster and is read-only until its directory is moved
//! away. If it has a server, that server is refused at the peer port. However, a quorum of old servers keeps running as the old cluster.
//! With [`RestoreOptions::rejoin`] the old cluster's nodes join the new one when they discover it, as far as the
//! [rule](crate::recovery::rule) allows. The new revision is far above the backup's, as [`crate::backup::restore()`] explains.
//!
//! # Invariants
//! - A restore fails while a node runs in the directory, and vice versa.
//! - The old content is untouched until all new content is on disk. Then the old content is moved aside, starting with the state file, and
//!   the new content is moved into place, ending with the state file. If the moves are interrupted, the directory has no state file,
//!   and the next start completes them. Old content is never deleted.
//! - A node never serves data from a different cluster than its state file names: it checks at startup that the two match.
//!
//! # Caveats
//! - The restored cluster has one server, until two supervised nodes have joined it. Other nodes are promoted only by an operator, or
//!   with `KV_REPLACE_AFTER`.
//! - etcd clients other than nodes do not send the id of the cluster that they expect, so they may not notice the restore.

use std::fs;
use std::path::{Path, PathBuf};

use crate::backup::{Destination, Owner, Previous, RestoreOptions, Restored, StoreOptions, Takeover, restore_as};
use crate::embed::bootstrap::node_dir::ETCD_MARKER;
use crate::embed::bootstrap::paxos::{ClusterView, Decision, NodeInfo, NodeState, Role};
use crate::embed::bootstrap::{node_dir, record_file, state_file};
use crate::embed::cluster::member::{raft_cluster_id, token};
use crate::embed::cluster::target::ServerSetting;
use crate::embed::config::{Backend, EmbedConfig};
use crate::error::{Error, Result};
use crate::proto::node::{Origin, RecordFile, RestoreSource};
use crate::recovery::server_dir::ServerDir;
use crate::runtime::environment;
use crate::storage::files::{self, lock_dir};
use crate::storage::replace::{Parts, RESTORING};
use crate::telemetry::status::unix_ms;
use crate::util::shortage::if_usable;

/// Maximum former clusters that a restored cluster remembers; each recovery adds to the list. Beyond it, the nodes of the oldest clusters
/// no longer join by themselves.
const ADOPTED_MAX: usize = 64;

/// The content of a node's directory.
const PARTS: Parts = Parts { marker: state_file::FILE, data: node_dir::SERVER, optional: &[record_file::FILE, node_dir::KEY, ETCD_MARKER] };

/// The result of a restore.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct RestoredNode {
    /// The new cluster's [`Node::cluster_id`](crate::embed::Node::cluster_id).
    pub cluster: String,
    /// The new cluster's only server, and the backup's properties; `aside` has the directory's former content.
    pub server: Restored,
}

/// Restores a backup as the server of a new cluster, in the directory of the node with this configuration. See the [module](self). It
/// blocks on the disk. `file` may be the URL of a backup in an object store.
///
/// The options that apply are `bump_revision`, `skip_hash_check`, `rejoin`, `drop_users`, `etcd_wal_dir`, `etcd_max_learners`, `progress`,
/// `latest`, `to_revision`, `to_time` and `key_file`. The others follow from the node's configuration, and so does the key file by default.
///
/// # Errors
/// These errors leave the directory unchanged:
/// - `Config`, also when the node's address is not known, and for a rollback on a client that `JOIN` does not list.
/// - `Format` or `Corrupt` if the file is not a backup or is damaged.
/// - `Locked` while a node runs in the directory.
/// - `Io`.
///
/// Otherwise the error is `Failed`, and its text says where the old content is.
pub fn restore(file: impl AsRef<Path>, config: &EmbedConfig, options: &RestoreOptions) -> Result<RestoredNode> {
    let mut config = config.clone();
    config.validate()?;
    config.log_warnings();
    if config.backend != Backend::Embedded {
        return Err(Error::Config("KV_BACKEND is etcd; a backup can only be restored to a node with an embedded store".into()));
    }

    // Report an unknown address before anything is created.
    config.resolve_advertised_ip()?;
    let peer_url = config.peer_url()?.to_string();
    let data_dir = &config.data_dir;

    // If root runs the restore, `owner` hands the new files to the user who owns the directory, so that the service can use them.
    // `lock_dir` may create the directory, its parents and `LOCK`, so these are handed over first.
    let created = files::missing_dirs(data_dir);
    let owner = Owner::of(data_dir);
    let _node_lock = lock_dir(data_dir)?;
    owner.give_created();
    owner.give(&data_dir.join("LOCK"));
    // Lock the server's directory too, because the server may be running without a node.
    let member = data_dir.join(node_dir::SERVER).join("member");
    let _server_lock = if member.exists() { Some(lock_dir(&member)?) } else { None };
    Owner::of(&member).give(&member.join("LOCK"));

    let build_and_swap = || -> Result<RestoredNode> {
        let working = begin_staging(data_dir)?;
        // Hand the directory over before staging as well as after it, because the server's files and its log take their owner from it.
        owner.give(&working);
        // Read the history of the cluster that the directory has belonged to, if any. A client has no server files, so it keeps its
        // cluster's forks in its record. An unreadable record counts as empty.
        let RecordFile { forks: recorded_forks, server_target, .. } = if_usable(record_file::read(data_dir))?.flatten().unwrap_or_default();
        let previous = former_cluster(data_dir)?.map(|cluster_id| Previous::read(&member, cluster_id, &recorded_forks)).transpose()?;
        // A restarting server looks for a successor only among the other servers and in `JOIN`. It misses a former client that `JOIN` does
        // not list, so a majority of the old servers could serve the data that a rollback discards.
        let was_client = previous.as_ref().is_some_and(|previous| !previous.has_server);
        if options.rejoin && !options.latest && was_client && config.is_outside_join() {
            return Err(Error::Config(format!(
                "this node is a client, and JOIN does not list its address {peer_url}, so the old servers would not hear of a rollback \
                 here. Restore on a server, or on a node of JOIN; if all of those are lost, first list this node in JOIN on every node"
            )));
        }
        // With `--rejoin` the new cluster is a successor, which the old nodes join. Otherwise it is a copy, which replaces no cluster.
        let takeover = if options.rejoin { Takeover::rejoin(previous) } else { Takeover::copy() };
        // As after a recovery, the cluster returns to its full size as soon as nodes join it.
        let setting = ServerSetting::of(&config);
        let servers = setting.desired(server_target.filter(|_| options.rejoin), config.founders());
        let record = RecordFile { server_target: (servers > 1).then(|| setting.after_recovery(servers as u32)), ..RecordFile::default() };
        let mut restored = stage(file.as_ref(), &config, options, record, &takeover)?;
        owner.give(&working);
        restored.server.aside = install_staged(data_dir)?;
        Ok(restored)
    };
    let restored = build_and_swap().inspect_err(|_| {
        discard_staged(data_dir);
        if !created.is_empty() {
            let _ = fs::remove_file(data_dir.join("LOCK"));
            files::remove_empty_dirs(&created);
        }
    })?;

    if let Some(aside) = &restored.server.aside {
        owner.give(aside);
    }
    Ok(restored)
}

/// Creates the empty directory in which the new content is staged. The caller must hold the lock of `data_dir`, in all further steps too.
///
/// # Errors
/// `Io`.
pub(in crate::embed) fn begin_staging(data_dir: &Path) -> Result<PathBuf> {
    PARTS.begin(data_dir)
}

/// Stages a new node, whose server has the content of a backup. The node's record starts as `inherited`. `takeover` says
/// whether the new cluster replaces earlier clusters, or is only a copy.
///
/// # Errors
/// As [`restore()`].
pub(in crate::embed) fn stage(
    file: &Path,
    config: &EmbedConfig,
    options: &RestoreOptions,
    mut inherited: RecordFile,
    takeover: &Takeover,
) -> Result<RestoredNode> {
    let data_dir = &config.data_dir;
    let working = data_dir.join(RESTORING);
    let peer_url = config.peer_url()?;
    let client_url = config.client_url()?.to_string();
    let node = node_dir::create_id(&working, config.uses_own_ca())?;
    let founder = NodeInfo { node, name: config.hostname.clone(), peer_url: peer_url.to_string(), client_url };
    let decision = Decision { cluster: environment::random_u128(), founders: vec![founder] };

    let mut options = RestoreOptions { data_dir: working.join(node_dir::SERVER), ..options.clone() };
    options.initial_cluster = format!("{}={peer_url}", config.hostname);
    options.name.clone_from(&config.hostname);
    options.wal_dir = config.log_dir(node);
    options.join_urls = config.join_urls();
    options.initial_advertise_peer_urls = vec![peer_url];
    options.initial_cluster_token = token(&decision);
    // Without certificate files, the node accepts none of the users' certificates.
    options.drop_users |= config.tls.is_empty();
    // The restore requires that the earlier revisions are marked as compacted if and only if the revision is bumped.
    options.mark_compacted = options.bump_revision > 0;
    // The access to an object store follows from the node's configuration, not from the caller's options.
    match &config.backup {
        Some(store) => options.set_own_store(store),
        None => options.store_options = StoreOptions::default(),
    }

    let server = restore_as(file, &options, Destination { data_dir, is_embedded: true }, takeover)?;

    // `adopts` lists the clusters whose nodes are to join the new cluster. The inherited list is kept, because nodes of those clusters may
    // still return.
    let record = inherited.record.get_or_insert_default();
    let mut adopts = record.origin.take().map(|origin| origin.adopts).unwrap_or_default();
    if options.rejoin {
        // The restore has recorded the new timeline's forks, newest first, in the staged server's verdict file.
        let forks = staged_server(data_dir).verdicts()?.and_then(|file| file.timeline).unwrap_or_default().forks;
        // A fork claims a cluster if the new timeline replaces that cluster. But data of 0.1.5 has a claim even if it is a mere
        // copy. So a claim is followed only if an operator stands behind it: by passing `--rejoin` to this restore, or by confirming a
        // recovery, which sets `fork.decision` above 0.
        let claimed = forks.iter().rev().filter(|fork| fork.is_claim() && (takeover.is_manual() || fork.decision > 0));
        // The most recent cluster comes last. A cluster that is already listed moves to the end.
        for cluster_id in claimed.map(|fork| fork.cluster_id).chain(lost_clusters(data_dir, &server)?) {
            adopts.retain(|id| *id != cluster_id);
            adopts.push(cluster_id);
        }
    }
    adopts.drain(..adopts.len().saturating_sub(ADOPTED_MAX));
    record.origin = Some(Origin { created_ms: unix_ms(environment::now()), is_restored: true, adopts });
    record_file::write(&working, &inherited)?;

    let cluster = token(&decision);
    let known = ClusterView { servers: decision.founders.clone(), decision, as_of: 0 };
    state_file::write(&working, node, &NodeState::Bound { role: Role::Server, known })?;
    Ok(RestoredNode { cluster, server })
}

/// The files of the staged server.
pub(in crate::embed) fn staged_server(data_dir: &Path) -> ServerDir {
    ServerDir { name: RESTORING.into(), path: data_dir.join(RESTORING).join(node_dir::SERVER), wal_dir: None }
}

/// Replaces the old content with the staged content. Returns the directory that now holds the old content.
///
/// # Errors
/// `Io` if the directory is unchanged; otherwise `Failed`.
pub(in crate::embed) fn install_staged(data_dir: &Path) -> Result<Option<PathBuf>> {
    PARTS.install(data_dir)
}

/// Removes the staging directory. Anything that cannot be removed now is removed by the next restore.
pub(in crate::embed) fn discard_staged(data_dir: &Path) {
    let _ = PARTS.discard(data_dir);
}

/// A cluster that a node has staged without an operator (`KV_RESTORE=auto`). The node proposes it in the bootstrap, and it takes effect
/// only if the bootstrap chooses it.
pub(in crate::embed) struct Candidate {
    pub decision: Decision,
    pub source: RestoreSource,
}

/// The candidate in a directory, if one is completely staged.
///
/// # Errors
/// `Corrupt` or `Format` for an invalid file; `Io`.
pub(in crate::embed) fn candidate(data_dir: &Path) -> Result<Option<Candidate>> {
    let working = data_dir.join(RESTORING);
    let Some((_, NodeState::Bound { known, .. })) = state_file::read(&working)? else { return Ok(None) };
    let source = record_file::read(&working)?.and_then(|file| file.restored_from);
    Ok(source.map(|source| Candidate { decision: known.decision, source }))
}

/// Completes a restore that was interrupted between its first and its last move, and discards one that had moved nothing. A [`Candidate`]
/// is installed if the bootstrap has chosen it, and is kept as long as the bootstrap may still choose it.
///
/// # Errors
/// `Locked`; otherwise as [`install_staged`].
pub(in crate::embed) fn finish_interrupted(data_dir: &Path) -> Result<()> {
    if !data_dir.join(RESTORING).exists() {
        return Ok(());
    }
    let _lock = lock_dir(data_dir)?;

    // The old state file is moved first. So if there is a state file, the directory is not in the middle of the moves.
    if let Some((_, state)) = state_file::read(data_dir)? {
        match (state, candidate(data_dir)?) {
            // The bootstrap has chosen this node's candidate.
            (NodeState::Bound { known, .. }, Some(Candidate { decision, source })) if known.decision == decision => {
                install_staged(data_dir)?;
                tracing::warn!(revision = source.revision, "this node has restored the cluster, and is its first server");
            }
            // Keep the candidate, because this node may have proposed it: a proposer accepts its own proposal first. Other nodes may
            // still choose it, even if this node has since accepted another.
            (NodeState::Unbound(unbound), Some(_)) if unbound.accepted.is_some() => {}
            // The candidate can no longer be chosen. A failure to remove it is an error, because the node would keep starting over.
            (_, Some(_)) => PARTS.discard(data_dir)?,
            // Not a candidate, but the remains of a restore that had moved nothing.
            (_, None) => discard_staged(data_dir),
        }
    } else if PARTS.finish_interrupted(data_dir)? {
        tracing::warn!(path = %data_dir.display(), "completed an interrupted restore");
    }
    Ok(())
}

/// The Raft id of the cluster of the node in a directory.
fn former_cluster(data_dir: &Path) -> Result<Option<u64>> {
    let stored = if_usable(state_file::read(data_dir))?.flatten();
    Ok(stored.and_then(|(_, state)| raft_cluster_id(&state.known()?.decision)))
}

/// The Raft ids of the clusters that a restore replaces: the backup's cluster, and the cluster of the node that previously used the
/// directory.
fn lost_clusters(data_dir: &Path, restored: &Restored) -> Result<Vec<u64>> {
    let lost: Vec<u64> = former_cluster(data_dir)?.into_iter().chain([restored.from_cluster_id]).filter(|id| *id != 0).collect();
    if lost.is_empty() {
        let hint = "restore in the directory of one of its nodes, or move the other nodes' directories away";
        return Err(Error::Config(format!("--rejoin is set, but a snapshot in etcd's format does not name the lost cluster; {hint}")));
    }
    Ok(lost)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::embed::bootstrap::node_dir::{DirOptions, NodeDir};
    use crate::embed::bootstrap::paxos::{Ballot, NodeId, Unbound};
    use crate::state::snapshot;
    use crate::storage::dir::identity_in;

    fn backup(dir: &Path) -> PathBuf {
        let file = dir.join("a backup");
        let header = snapshot::Header { cluster_id: 7, revision: 1, ..snapshot::Header::default() };
        snapshot::write(&header, [], &mut fs::File::create(&file).unwrap(), &file).unwrap();
        file
    }

    fn config(data_dir: &Path) -> EmbedConfig {
        let mut config = EmbedConfig { data_dir: data_dir.to_owned(), join: vec!["127.0.0.1".into()], ..EmbedConfig::default() };
        config.hostname = "node-1".into();
        config
    }

    fn names(dir: &Path) -> Vec<String> {
        let mut names: Vec<_> = fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect();
        names.sort();
        names
    }

    /// The state and the data belong to the same new cluster, as after a bootstrap, and the old content is kept.
    fn bump(bump_revision: u64) -> RestoreOptions {
        RestoreOptions { bump_revision, ..RestoreOptions::new("") }
    }

    #[test]
    fn restored_node_is_bound_to_new_cluster() {
        let dir = tempfile::tempdir().unwrap();
        let file = backup(dir.path());
        let data_dir = dir.path().join("data");
        let first = restore(&file, &config(&data_dir), &bump(100)).unwrap();
        assert_eq!((first.server.backup_revision, first.server.revision, first.server.from_cluster_id), (1, 101, 7));
        assert_eq!(first.server.aside, None);
        assert_eq!(names(&data_dir), ["LOCK", "cluster-record", "kv-state.json", "server"]);
        let (held, state) = NodeDir::open(&data_dir, &DirOptions::default()).unwrap();
        let NodeState::Bound { role: Role::Server, known } = &state else { panic!("{state:?}") };
        assert_eq!((token(&known.decision), known.servers.len()), (first.cluster.clone(), 1));
        assert_eq!((known.servers[0].node, known.servers[0].peer_url.as_str()), (held.node(), "http://127.0.0.1:5707"));
        let identity = identity_in(&data_dir.join("server/member")).unwrap().unwrap();
        assert_eq!(raft_cluster_id(&known.decision), Some(identity.cluster_id));
        assert_eq!((identity.cluster_id, identity.member_id), (first.server.cluster_id, first.server.member_id));
        // While a node runs nothing is changed.
        assert!(matches!(restore(&file, &config(&data_dir), &bump(100)), Err(Error::Locked { .. })));
        let node = held.node();
        drop(held);
        let second = restore(&file, &config(&data_dir), &bump(0)).unwrap();
        assert!(second.cluster != first.cluster && second.server.cluster_id != first.server.cluster_id);
        let aside = second.server.aside.unwrap();
        assert_eq!(names(&aside), ["cluster-record", "kv-state.json", "server"]);
        // The old content is still a node's directory.
        let (old, state) = NodeDir::open(&aside, &DirOptions::default()).unwrap();
        assert!(old.node() == node && matches!(state, NodeState::Bound { known, .. } if token(&known.decision) == first.cluster));
    }

    #[test]
    fn interrupted_moves_are_completed_at_the_next_start() {
        let dir = tempfile::tempdir().unwrap();
        let file = backup(dir.path());
        let data_dir = dir.path().join("data");
        let parts = [state_file::FILE, node_dir::SERVER, record_file::FILE];
        for moved in 0..=2 * parts.len() {
            let _ = fs::remove_dir_all(&data_dir);
            let first = restore(&file, &config(&data_dir), &bump(0)).unwrap();
            // Only the former node has a key. With that key, a node that has certificate files would refuse to start.
            if moved == 1 {
                fs::write(data_dir.join(node_dir::KEY), "former key").unwrap();
            }
            let working = begin_staging(&data_dir).unwrap();
            let mut validated = config(&data_dir);
            validated.validate().unwrap();
            let options = RestoreOptions { bump_revision: 0, ..RestoreOptions::new("") };
            let second = stage(&file, &validated, &options, RecordFile::default(), &Takeover::self_restore()).unwrap();

            let aside = data_dir.join("old-before");
            fs::create_dir(&aside).unwrap();
            let away = parts.iter().map(|part| (data_dir.join(part), aside.join(part)));
            let into = parts.iter().rev().map(|part| (working.join(part), data_dir.join(part)));
            away.chain(into).take(moved).for_each(|(from, to)| fs::rename(from, to).unwrap());

            finish_interrupted(&data_dir).unwrap();
            assert!(!working.exists(), "after {moved} moves");
            let expected = if moved == 0 { first } else { second };
            let (node, state) = NodeDir::open(&data_dir, &DirOptions::default()).unwrap();
            assert!(!node.has_key(), "after {moved} moves");
            assert_eq!(token(&state.known().unwrap().decision), expected.cluster, "after {moved} moves");
            let identity = identity_in(&data_dir.join("server/member")).unwrap().unwrap();
            assert_eq!(identity.cluster_id, expected.server.cluster_id, "after {moved} moves");
        }
    }

    #[test]
    fn candidate_is_kept_while_it_may_be_chosen_and_installed_once_it_is() {
        let dir = tempfile::tempdir().unwrap();
        let file = backup(dir.path());
        let data_dir = dir.path().join("data");
        let mut config = config(&data_dir);
        config.validate().unwrap();

        // Returns whether the candidate is still staged after a restart in this state, and whether it is installed.
        let restart = |state: fn(Decision) -> NodeState| {
            let _ = fs::remove_dir_all(&data_dir);
            let (node, _) = NodeDir::open(&data_dir, &DirOptions::default()).unwrap();
            begin_staging(&data_dir).unwrap();
            let record = RecordFile { restored_from: Some(RestoreSource::default()), ..RecordFile::default() };
            stage(&file, &config, &RestoreOptions::new(""), record, &Takeover::self_restore()).unwrap();
            node.save(&state(candidate(&data_dir).unwrap().unwrap().decision)).unwrap();
            drop(node);

            finish_interrupted(&data_dir).unwrap();
            let (_, state) = NodeDir::open(&data_dir, &DirOptions::default()).unwrap();
            (data_dir.join(RESTORING).exists(), matches!(state, NodeState::Bound { role: Role::Server, .. }))
        };
        fn accepted(decision: Decision) -> NodeState {
            NodeState::Unbound(Unbound { accepted: Some((Ballot { round: 1, by: NodeId(1) }, decision)), ..Unbound::default() })
        }
        fn joined(decision: Decision) -> NodeState {
            NodeState::Bound { role: Role::Client, known: ClusterView { servers: decision.founders.clone(), decision, as_of: 0 } }
        }

        assert_eq!(restart(|_| NodeState::Unbound(Unbound::default())), (false, false));
        assert_eq!(restart(accepted), (true, false));
        assert_eq!(restart(|own| accepted(Decision { cluster: 1, ..own })), (true, false));
        assert_eq!(restart(joined), (false, true));
        assert_eq!(restart(|own| joined(Decision { cluster: 1, ..own })), (false, false));
    }

    /// If the staged content is gone too, no node starts in the directory until the restore is repeated.
    #[test]
    fn interrupted_restore_can_be_repeated() {
        let dir = tempfile::tempdir().unwrap();
        let file = backup(dir.path());
        let data_dir = dir.path().join("data");
        let aside = data_dir.join("old-before");
        for cut_off in 1..=3 {
            let _ = fs::remove_dir_all(&data_dir);
            let first = restore(&file, &config(&data_dir), &bump(0)).unwrap();
            // Interrupt after step 1 (state file moved aside), 2 (data moved aside) or 3 (new data moved into place).
            fs::create_dir(&aside).unwrap();
            fs::rename(data_dir.join(state_file::FILE), aside.join(state_file::FILE)).unwrap();
            if cut_off >= 2 {
                fs::rename(data_dir.join(node_dir::SERVER), aside.join(node_dir::SERVER)).unwrap();
            }
            fs::create_dir(data_dir.join(RESTORING)).unwrap();
            if cut_off == 3 {
                fs::create_dir(data_dir.join(node_dir::SERVER)).unwrap();
            }
            let opened = NodeDir::open(&data_dir, &DirOptions::default());
            assert!(matches!(&opened, Err(Error::Format { what, .. }) if what.contains("restore")), "{cut_off}: {opened:?}");
            let again = restore(&file, &config(&data_dir), &bump(0)).unwrap();
            assert!(again.cluster != first.cluster && !data_dir.join(RESTORING).exists());
            NodeDir::open(&data_dir, &DirOptions::default()).unwrap();
            assert!(aside.join(state_file::FILE).exists());
        }
    }

    #[test]
    fn failed_restore_leaves_no_files() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("no backup");
        let data_dir = dir.path().join("parent/data");
        fs::write(&file, "no backup").unwrap();
        restore(&file, &config(&data_dir), &bump(0)).unwrap_err();
        assert_eq!(names(dir.path()), ["no backup"]);
        let etcd = EmbedConfig { backend: Backend::Etcd, addr: vec!["http://127.0.0.1:1".parse().unwrap()], ..EmbedConfig::default() };
        assert!(matches!(restore(&file, &etcd, &bump(0)), Err(Error::Config(what)) if what.contains("KV_BACKEND")));
        // The system resolves this name to loopback, without a name server.
        let nowhere = EmbedConfig { join: vec!["0x7f000001".into()], ..config(&data_dir) };
        assert!(matches!(restore(&file, &nowhere, &bump(0)), Err(Error::Config(what)) if what.contains("ADVERTISE_IP")));
        // A step that fails is undone.
        let good = backup(dir.path());
        let first = restore(&good, &config(&data_dir), &bump(0)).unwrap();
        let working = data_dir.join(RESTORING);
        fs::create_dir(&working).unwrap();
        assert!(matches!(install_staged(&data_dir), Err(Error::Io { .. })));
        let (_, state) = NodeDir::open(&data_dir, &DirOptions::default()).unwrap();
        assert!(matches!(state, NodeState::Bound { known, .. } if token(&known.decision) == first.cluster));
        assert!(!names(&data_dir).iter().any(|name| name.starts_with("old-")), "{:?}", names(&data_dir));
    }
}
