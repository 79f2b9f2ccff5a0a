//! A node's data directory.
//!
//! ```text
//! kv-state.json        the node's id and state; see `state_file`
//! cluster-record       see `record_file`
//! node.key             the node's private key, if the cluster has its own CA
//! external-etcd        marks a node that has run with an external etcd
//! server/              a server's data
//! mirror/              a client's copy of the keys in KV_MIRROR
//! removed-<time>/      data that the node has set aside: its former server's data, or all data of its former cluster
//! ```
//!
//! # Invariants
//! - The node's files are written only to the directory that it has [locked](LockedDir).
//! - The state file is written last, so a directory that has one is complete. Server data without a state file is rejected.
//! - Data that the node must stop using is *set aside* instead of deleted. It is *staged* in a temporary directory, which is then renamed
//!   to `removed-<time>/`. An interrupted move is completed at the next start. See [`aside`] for its deletion.

use std::path::{Path, PathBuf};

use super::aside::{self, STAGING, move_to_staging};
use super::locked_dir::LockedDir;
use super::paxos::{NodeId, NodeState, Role, Unbound};
use super::record_file;
use super::state_file::{self, FILE};
use super::wire::from_id;
use crate::error::{Error, Result};
use crate::net::tls::{self, NodeKey};
use crate::proto::node::RecordFile;
use crate::runtime::environment;
use crate::storage::dir::identity_in;
use crate::storage::files::write_whole;
use crate::storage::kind;

/// The directory of a server's data, below the node's directory.
pub(crate) const SERVER: &str = kind::NODE_SERVER;

/// The directory of a client's mirror.
pub(crate) const MIRROR: &str = "mirror";

/// The file that records a start with an external etcd.
pub(crate) const ETCD_MARKER: &str = "external-etcd";

/// The file with the node's private key.
pub(crate) const KEY: &str = "node.key";

/// The settings that affect a node's directory.
#[derive(Default)]
pub(crate) struct DirOptions {
    /// Whether a new node gets a key, from which its id is derived.
    pub with_key: bool,
    /// The parent of the server's log directory, if the log is stored elsewhere.
    pub wal_dir: Option<PathBuf>,
}

/// A node's directory, locked by this node until it is dropped.
#[derive(Debug)]
pub(crate) struct NodeDir {
    pub locked: LockedDir,
    node: NodeId,
}

impl NodeDir {
    /// Locks a directory and reads the node's state. A missing directory is created with a new node id, which is on disk when this returns.
    /// Data that the node no longer uses is set aside.
    ///
    /// # Errors
    /// `Removed` if an operator has removed the node; `Locked` if the directory is in use; `Corrupt` or `Format` for an invalid file; `Io`.
    pub fn open(path: &Path, options: &DirOptions) -> Result<(NodeDir, NodeState)> {
        loop {
            let locked = LockedDir::open(path)?;
            let loaded = NodeDir::load(&locked, options);
            // If another directory has appeared at the path meanwhile, as when a disk is mounted late, open the new directory instead.
            if !locked.is_displaced() {
                return loaded.map(|(node, state)| (NodeDir { locked, node }, state));
            }
        }
    }

    fn load(dir: &LockedDir, options: &DirOptions) -> Result<(NodeId, NodeState)> {
        let path = dir.path();
        let (node, state) = match state_file::read(path)? {
            Some((node, state)) => resume(dir, node, state, options)?,
            None => {
                kind::check_new_node(path)?;
                // A new node must not be created over data: a server's, a member's, or the "restoring" that an interrupted restore leaves.
                if let Some(foreign) = [SERVER, "member", "restoring"].into_iter().find(|name| path.join(name).exists()) {
                    let what = format!(
                        "it has {foreign}, but no {FILE}: either this is not a node's data directory, or the file was lost, or a restore \
                         was interrupted and has to be repeated"
                    );
                    return Err(Error::Format { path: path.to_owned(), what });
                }
                create(dir, &RecordFile::default(), options)?
            }
        };

        // Rename the staging directory, if there is one, to `removed-<time>/`. It may be from `resume`, or from an interrupted start.
        if let Some(aside) = aside::keep_staged(path, options.wal_dir.as_deref(), SERVER, node)? {
            tracing::warn!(path = %aside.display(), "this node is no longer a server, has left its cluster, or was a copy: its data was set aside");
        }
        Ok((node, state))
    }

    /// This node's id.
    pub fn node(&self) -> NodeId {
        self.node
    }

    pub fn path(&self) -> &Path {
        self.locked.path()
    }

    /// The directory of the server's data.
    pub fn server(&self) -> PathBuf {
        self.path().join(SERVER)
    }

    /// Whether the node has ever had a key for the cluster's own CA. An id that is derived from a key proves that, even if the key's file
    /// is lost. A file that exists but cannot be read counts too.
    pub fn has_key(&self) -> bool {
        tls::is_derived(self.node.0) || !matches!(self.locked.read(KEY), Ok(None))
    }

    /// Reads the node's key. Creates a key if the node has never had one.
    ///
    /// # Errors
    /// `Corrupt` if the key is damaged, missing, or another node's; `Io`.
    #[cfg_attr(not(feature = "tls"), allow(unreachable_patterns, reason = "without TLS there is no key"))]
    pub fn key(&self) -> Result<NodeKey> {
        if !self.has_key() {
            return create_key(|pem| self.locked.write(KEY, pem));
        }

        let path = self.path().join(KEY);
        let damaged = |why: String| {
            let what = format!("{why}; restore the file, or, if the cluster serves without this node, move its directory away");
            Error::Corrupt { path: path.clone(), offset: None, what }
        };
        let pem = self.locked.read(KEY)?.ok_or_else(|| damaged("the key is missing".into()))?;
        match NodeKey::from_pem(&String::from_utf8_lossy(&pem)).map_err(damaged)? {
            key if tls::is_derived(self.node.0) && key.derived_id() != self.node.0 => {
                Err(damaged(format!("this is not the key of node {}, which {FILE} names", self.node)))
            }
            key => Ok(key),
        }
    }

    /// Replaces the state on disk.
    ///
    /// # Errors
    /// As [`LockedDir::write`].
    pub fn save(&self, state: &NodeState) -> Result<()> {
        self.locked.write(FILE, state_file::encode(self.node, state).as_bytes())
    }

    /// Replaces the cluster record on disk.
    ///
    /// # Errors
    /// As [`LockedDir::write`].
    pub fn save_record(&self, file: &RecordFile) -> Result<()> {
        self.locked.write(record_file::FILE, &record_file::encode(file))
    }
}

fn create_key(store: impl FnOnce(&[u8]) -> Result<()>) -> Result<NodeKey> {
    let key = NodeKey::generate()?;
    store(key.to_pem().as_bytes()).map(|()| key)
}

/// Chooses the id of a new node. If `with_key` is set, also writes a new key and derives the id from it.
///
/// # Errors
/// `Io`, `Failed`.
pub(crate) fn create_id(path: &Path, with_key: bool) -> Result<NodeId> {
    choose_id(with_key, |pem| write_whole(path, KEY, pem))
}

fn choose_id(with_key: bool, store_key: impl FnOnce(&[u8]) -> Result<()>) -> Result<NodeId> {
    if with_key {
        return Ok(NodeId(create_key(store_key)?.derived_id()));
    }

    // An id that looks as if it were derived from a key is skipped, because `NodeDir::has_key` would then expect that key.
    Ok(NodeId(std::iter::repeat_with(environment::random_u128).find(|id| !tls::is_derived(*id)).unwrap_or_default()))
}

fn create(dir: &LockedDir, record: &RecordFile, options: &DirOptions) -> Result<(NodeId, NodeState)> {
    let node = choose_id(options.with_key, |pem| dir.write(KEY, pem))?;
    let state = NodeState::Unbound(Unbound::default());
    dir.write(record_file::FILE, &record_file::encode(record))?;
    dir.write(FILE, state_file::encode(node, &state).as_bytes())?;
    Ok((node, state))
}

/// Stages the data that an existing node no longer uses. Returns the node's id and state, which are new if it has left its cluster.
fn resume(dir: &LockedDir, node: NodeId, state: NodeState, options: &DirOptions) -> Result<(NodeId, NodeState)> {
    let path = dir.path();
    let file = record_file::read(path)?.unwrap_or_default();
    // A running node that has to leave its cluster only notes that in its record file. Its data is moved here, when the directory is opened
    // again. `start_over` does not clear the two possible notes, so check that they still apply:
    // - `successor` is the id of a restored cluster that the node is to join. It applies while the node is in a different cluster.
    // - `copy_of` is a node id that another process holds. It applies while this node has that id.
    let is_superseded = state.known().zip(from_id(&file.successor)).is_some_and(|(known, next)| known.decision.cluster != next);
    let is_copy = from_id(&file.copy_of) == Some(node.0);

    let has_former_server = match &state {
        NodeState::Removed { cluster } if file.record.as_ref().is_some_and(|record| record.is_removed(node)) => {
            let cluster = format_args!("{cluster:032x}");
            tracing::warn!(%cluster, "an operator has removed this node from the cluster; it can join again once its data directory is moved away");
            return Err(Error::Removed);
        }
        // The record does not list this node as removed, so a release up to 0.1.1 wrote this state when the node's server was replaced. The
        // state has no list of servers, so the node can only rejoin as a new node.
        NodeState::Removed { .. } => return start_over(dir, node, &state, file, options),
        _ if is_superseded || is_copy => return start_over(dir, node, &state, file, options),
        // A `Bound` node belongs to a cluster. If it is a client, any server data is left from an earlier time as a server.
        NodeState::Bound { role: Role::Client, .. } => path.join(SERVER).exists(),
        // Data of any member other than the granted one is left over too.
        NodeState::Promoted { grant, .. } => {
            matches!(identity_in(&path.join(SERVER).join("member")), Ok(Some(found)) if found.member_id != grant.member)
        }
        NodeState::Bound { role: Role::Server, .. } | NodeState::Unbound(_) => false,
    };

    if has_former_server {
        // Keep the data of the `outdated_member` for good. That server has run from an older copy of its directory, and may then have
        // accepted writes that the cluster never got. `aside` never deletes data that has a state file, so add one.
        let stored = identity_in(&path.join(SERVER).join("member"));
        if matches!(stored, Ok(Some(found)) if found.member_id == file.outdated_member) {
            // With no entries, this only moves the log and creates the staging directory.
            stage(dir, node, &[], options)?;
            state_file::write(&path.join(STAGING), node, &state)?;
        }
        stage(dir, node, &[SERVER], options)?;
    }
    Ok((node, state))
}

/// Stages all data, and reinitializes the directory for a new node. If the old node had a cluster, the new node gets `has_joined`, which
/// forbids it to bootstrap another.
fn start_over(dir: &LockedDir, node: NodeId, state: &NodeState, file: RecordFile, options: &DirOptions) -> Result<(NodeId, NodeState)> {
    stage(dir, node, &[SERVER, KEY], options)?;

    let staging = dir.path().join(STAGING);
    // If an interrupted attempt has already staged the old node's files, they are kept.
    if !staging.join(FILE).exists() {
        record_file::write(&staging, &RecordFile { record: file.record, ..RecordFile::default() })?;
        state_file::write(&staging, node, state)?;
    }

    let has_joined = file.has_joined || !matches!(state, NodeState::Unbound(_));
    create(dir, &RecordFile { has_joined, successor: file.successor, copy_of: file.copy_of, ..RecordFile::default() }, options)
}

/// Moves the server's log and the named entries of the node's directory into the staging directories next to them. Idempotent.
fn stage(dir: &LockedDir, node: NodeId, names: &[&str], options: &DirOptions) -> Result<()> {
    dir.check_in_place()?;
    // In `wal_dir`, each node's log is in a directory that is named after the node's id.
    let log = node.to_string();
    if let Some(logs) = options.wal_dir.as_deref().filter(|logs| logs.join(&log).exists()) {
        move_to_staging(logs, &[&log])?;
    }
    move_to_staging(dir.path(), names)
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::time::SystemTime;

    use super::super::aside::{ASIDE, ASIDE_MAX};
    use super::super::paxos::{ClusterView, Decision, node_info};
    use super::super::wire::id;
    use super::*;
    use crate::proto::node::Record;
    use crate::storage::files::list_with_prefix;

    fn bound(role: Role) -> NodeState {
        let servers = vec![node_info(1)];
        NodeState::Bound { role, known: ClusterView { decision: Decision { cluster: 7, founders: servers.clone() }, servers, as_of: 0 } }
    }

    /// Prepares a node directory with the given state, and with server data that is tagged with `mark`.
    fn leave(path: &Path, options: &DirOptions, state: &NodeState, mark: &str) -> NodeId {
        let (dir, _) = NodeDir::open(path, options).unwrap();
        dir.save(state).unwrap();
        for data in options.wal_dir.iter().map(|logs| logs.join(dir.node().to_string())).chain([dir.server()]) {
            fs::create_dir_all(&data).unwrap();
            fs::write(data.join("mark"), mark).unwrap();
        }
        dir.node()
    }

    fn marks_aside(dir: &Path, entry: &str) -> Vec<String> {
        let copies = list_with_prefix(dir, ASIDE).unwrap().into_iter();
        let mut marks: Vec<String> = copies.map(|(_, copy)| fs::read_to_string(copy.join(entry).join("mark")).unwrap()).collect();
        marks.sort();
        marks
    }

    #[test]
    fn client_keeps_the_newest_copies_of_its_former_servers() {
        let root = tempfile::tempdir().unwrap();
        let path = root.path().join("data");
        let logs = root.path().join("logs");
        let options = DirOptions { wal_dir: Some(logs.clone()), ..DirOptions::default() };
        for mark in ["1", "2", "3", "4", "5"] {
            leave(&path, &options, &bound(Role::Client), mark);
        }
        let (dir, state) = NodeDir::open(&path, &options).unwrap();
        assert!(state == bound(Role::Client) && !dir.server().exists());
        assert_eq!(marks_aside(&path, SERVER), ["3", "4", "5"]);
        assert_eq!(marks_aside(&logs, &dir.node().to_string()), ["3", "4", "5"]);
    }

    #[test]
    fn log_and_data_get_the_same_name_after_a_crash_between_their_renames() {
        // The second node starts over, so its log is named after its former id.
        for state in [bound(Role::Client), NodeState::Removed { cluster: 7 }] {
            let root = tempfile::tempdir().unwrap();
            let path = root.path().join("data");
            let logs = root.path().join("logs");
            let options = DirOptions { wal_dir: Some(logs.clone()), ..DirOptions::default() };
            let owner = leave(&path, &options, &state, "old");
            NodeDir::open(&path, &options).unwrap();

            // Undo the second rename, and date the first one back. The newest log belongs to another node.
            let (time, copy) = list_with_prefix(&path, ASIDE).unwrap().pop().unwrap();
            fs::rename(copy, path.join(STAGING)).unwrap();
            fs::rename(logs.join(format!("{ASIDE}{time}")), logs.join(format!("{ASIDE}20200101T000000.000Z"))).unwrap();
            fs::create_dir_all(logs.join(format!("{ASIDE}20210101T000000.000Z")).join(NodeId(1).to_string())).unwrap();

            NodeDir::open(&path, &options).unwrap();
            assert_eq!(marks_aside(&path, SERVER), ["old"]);
            let (time, _) = list_with_prefix(&path, ASIDE).unwrap().pop().unwrap();
            assert!(logs.join(format!("{ASIDE}{time}")).join(owner.to_string()).join("mark").exists(), "{state:?}");
        }
    }

    #[test]
    fn neither_a_clock_nor_another_history_deletes_a_copy() {
        let root = tempfile::tempdir().unwrap();
        let options = DirOptions::default();
        leave(root.path(), &options, &NodeState::Removed { cluster: 7 }, "former cluster");
        let future = root.path().join(format!("{ASIDE}29990101T000000.000Z")).join(SERVER);
        fs::create_dir_all(&future).unwrap();
        fs::write(future.join("mark"), "0").unwrap();

        for mark in ["1", "2", "3"] {
            leave(root.path(), &options, &bound(Role::Client), mark);
        }
        NodeDir::open(root.path(), &options).unwrap();
        assert_eq!(marks_aside(root.path(), SERVER), ["1", "2", "3", "former cluster"]);
    }

    #[test]
    fn node_starts_over_unless_an_operator_has_removed_it() {
        let options = DirOptions::default();
        for (state, successor) in [(NodeState::Removed { cluster: 7 }, None), (bound(Role::Server), Some(8))] {
            let root = tempfile::tempdir().unwrap();
            let before = leave(root.path(), &options, &state, "old");
            record_file::write(root.path(), &RecordFile { successor: successor.map(id).unwrap_or_default(), ..RecordFile::default() })
                .unwrap();
            let (dir, state) = NodeDir::open(root.path(), &options).unwrap();
            assert!(dir.node() != before && matches!(state, NodeState::Unbound(_)));
            let file = record_file::read(root.path()).unwrap().unwrap();
            assert!(file.has_joined && from_id(&file.successor) == successor);
            assert_eq!(marks_aside(root.path(), SERVER), ["old"]);
        }
        let root = tempfile::tempdir().unwrap();
        let mut record = Record::default();
        record.remove_node(
            leave(root.path(), &options, &NodeState::Removed { cluster: 7 }, "old"),
            SystemTime::now(),
            std::time::Duration::ZERO,
        );
        record_file::write(root.path(), &RecordFile { record: Some(record), ..RecordFile::default() }).unwrap();
        assert!(matches!(NodeDir::open(root.path(), &options), Err(Error::Removed)) && root.path().join(SERVER).exists());
    }

    #[test]
    fn copy_starts_over_once() {
        let options = DirOptions::default();
        for (state, has_joined) in [(bound(Role::Server), true), (NodeState::Unbound(Unbound::default()), false)] {
            let root = tempfile::tempdir().unwrap();
            let original = leave(root.path(), &options, &state, "old");
            record_file::write(root.path(), &RecordFile { copy_of: id(original.0), ..RecordFile::default() }).unwrap();
            let nodes = [(); 2].map(|()| NodeDir::open(root.path(), &options).unwrap().0.node());
            assert_ne!(nodes[0], original);
            assert_eq!(nodes[0], nodes[1]);
            assert_eq!(record_file::read(root.path()).unwrap().unwrap().has_joined, has_joined);
            assert_eq!(marks_aside(root.path(), SERVER), ["old"]);
        }
    }

    #[test]
    fn failed_attempts_to_start_over_lose_no_data() {
        let root = tempfile::tempdir().unwrap();
        let options = DirOptions::default();
        leave(root.path(), &options, &NodeState::Removed { cluster: 7 }, "old");
        let obstacle = root.path().join(format!("{FILE}.new"));
        fs::create_dir(&obstacle).unwrap();
        for _ in 0..=ASIDE_MAX {
            assert!(matches!(NodeDir::open(root.path(), &options), Err(Error::Io { .. })));
        }
        fs::remove_dir(&obstacle).unwrap();
        NodeDir::open(root.path(), &options).unwrap();
        assert_eq!(marks_aside(root.path(), SERVER), ["old"]);
    }

    #[cfg(feature = "tls")]
    #[test]
    fn key_of_another_node_is_refused() {
        let own = tempfile::tempdir().unwrap();
        let other = tempfile::tempdir().unwrap();
        let options = DirOptions { with_key: true, ..DirOptions::default() };
        let [(dir, _), _other] = [&own, &other].map(|root| NodeDir::open(root.path(), &options).unwrap());
        assert_eq!(dir.key().unwrap().derived_id(), dir.node().0);
        // A disk that is mounted late brings another node's key to the same path.
        let hidden = other.path().join("hidden");
        fs::rename(own.path(), &hidden).unwrap();
        std::os::unix::fs::symlink(other.path(), own.path()).unwrap();
        assert_eq!(dir.key().unwrap().derived_id(), dir.node().0);

        fs::copy(other.path().join(KEY), hidden.join(KEY)).unwrap();
        assert!(matches!(dir.key(), Err(Error::Corrupt { what, .. }) if what.contains("not the key of node")));
    }
}
