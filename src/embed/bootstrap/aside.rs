//! The copies of data that a node has set aside, in `removed-<time>/`.
//!
//! A node *sets data aside* when it must stop using it: it moves the data into such a directory, called a *copy* here, instead of deleting
//! it. If a quorum has merely replaced the node's server, the copy holds only the server's data. The copy also has the node's
//! [state file](super::state_file) if the node has left its cluster, or if its server's data was lost or *rolled back*, that is, replaced
//! by an older image of the disk.
//!
//! The move takes two steps, so that it can resume after a crash. `move_to_staging` *stages* the data: it collects it in a temporary
//! directory. `keep_staged` then renames that directory to `removed-<time>/`, and deletes obsolete copies. A recovery finds the servers in
//! the copies with `former_servers`.
//!
//! # Invariants
//! - A copy is deleted only after a quorum of the same cluster has replaced this node's server `ASIDE_MAX` more times.
//! - A copy with a state file may be the last remaining data of its cluster, and is never deleted. Neither is a copy whose identity cannot
//!   be read.
//! - The names of the copies sort in the order of their creation, whatever the clock shows.

use std::fs;
use std::path::{Path, PathBuf};

use chrono::{DateTime, NaiveDateTime, TimeDelta, Utc};

use super::paxos::NodeId;
use super::state_file;
use crate::error::{Error, Result};
use crate::recovery::server_dir::ServerDir;
use crate::runtime::environment;
use crate::storage::dir::identity_in;
use crate::storage::files::{list_with_prefix, make_dir, remove_tree, rename_within, sync_dir};
use crate::storage::kind::NODE_SERVER;
use crate::storage::replace::OLD;
use crate::util::shortage::if_usable;

pub(super) const ASIDE: &str = "removed-";
const TIME_FORMAT: &str = "%Y%m%dT%H%M%S%.3fZ";

/// Maximum copies of replaced servers of one cluster. The oldest is deleted first.
pub(super) const ASIDE_MAX: usize = 3;

/// The directory that holds data being set aside, until the node's state no longer refers to that data.
pub(super) const STAGING: &str = "removing";

/// Moves entries of a directory into its staging directory. Skips those that are missing or already staged, so it can be repeated.
pub(super) fn move_to_staging(dir: &Path, entries: &[&str]) -> Result<()> {
    let staging = dir.join(STAGING);
    make_dir(&staging)?;
    for entry in entries.iter().filter(|entry| dir.join(entry).exists() && !staging.join(entry).exists()) {
        fs::rename(dir.join(entry), staging.join(entry)).map_err(|err| Error::io("rename", dir.join(entry), err))?;
    }
    sync_dir(&staging).and_then(|()| sync_dir(dir))
}

/// Turns the staged data, if there is any, into the newest copy, and deletes the copies that it makes obsolete. Returns the new copy.
/// `logs` is `KV_WAL_DIR`, if set. `logs` then has its own staging directory, and each copy keeps its log in `logs/removed-<time>/`.
/// `server` is the name of the server's directory within a copy. `node` is the present id of the node.
pub(super) fn keep_staged(dir: &Path, logs: Option<&Path>, server: &str, node: NodeId) -> Result<Option<PathBuf>> {
    if !dir.join(STAGING).exists() {
        return Ok(None);
    }
    // `dir` comes last, because its staging directory marks the work as unfinished.
    let roots = || logs.into_iter().chain([dir]);

    let older = times_of_copies(dir)?;
    let now = DateTime::<Utc>::from(environment::now()).naive_utc();
    // The new name must sort last, even if the clock has gone back.
    let after_newest = older.last().and_then(|last| last.checked_add_signed(TimeDelta::milliseconds(1)));
    let mut time = after_newest.map_or(now, |next| next.max(now));

    // The data and its log must get the same name, because the log is found by that name. So if an interrupted call has renamed only the
    // log, reuse the time in its name. Such an *unpaired* log is newer than every copy in `dir`, and has a subdirectory named after
    // `owner`, the id under which the node wrote it. That id comes from the staged state file, or is `node` if that file is missing or
    // unusable.
    if let Some(logs) = logs.filter(|logs| !logs.join(STAGING).exists()) {
        let owner = if_usable(state_file::read(&dir.join(STAGING)))?.flatten().map_or(node, |(owner, _)| owner);
        let is_unpaired = |time: &NaiveDateTime| Some(time) > older.last() && logs.join(name(time)).join(owner.to_string()).exists();
        time = if_usable(times_of_copies(logs))?.unwrap_or_default().into_iter().rfind(is_unpaired).unwrap_or(time);
    }

    for root in roots().filter(|root| root.join(STAGING).exists()) {
        rename_within(&root.join(STAGING), &root.join(name(&time)))?;
    }

    // If the new copy is of a server that a quorum has replaced, keep only the newest `ASIDE_MAX` such copies of its cluster.
    let cluster_of = |time: &NaiveDateTime| replacing_cluster(&dir.join(name(time)), server);
    if let Some(cluster) = cluster_of(&time) {
        let newest_first = older.iter().rev().filter(|time| cluster_of(time) == Some(cluster));
        // The new copy counts towards the limit.
        for obsolete in newest_first.skip(ASIDE_MAX - 1) {
            roots().try_for_each(|root| remove_tree(&root.join(name(obsolete))))?;
        }
    }
    Ok(Some(dir.join(name(&time))))
}

/// The name of the copy that was made at `time`.
fn name(time: &NaiveDateTime) -> String {
    format!("{ASIDE}{}", time.format(TIME_FORMAT))
}

/// The times in the names of the copies in `root`, oldest first.
fn times_of_copies(root: &Path) -> Result<Vec<NaiveDateTime>> {
    let times = list_with_prefix(root, ASIDE)?.into_iter().filter_map(|(time, _)| NaiveDateTime::parse_from_str(&time, TIME_FORMAT).ok());
    let mut times: Vec<NaiveDateTime> = times.collect();
    times.sort();
    Ok(times)
}

/// The former servers of the node `node` from which a cluster can be recovered: those that were replaced by a quorum, by a restore, or by a
/// *successor*, a cluster that has taken the place of theirs. A server whose directory was cloned from another node or rolled back is left
/// out, because its log may have diverged from the cluster's without a new [timeline](crate::raft::timeline).
///
/// # Errors
/// `Io`.
pub(crate) fn former_servers(dir: &Path, logs: Option<&Path>, node: NodeId) -> Result<Vec<ServerDir>> {
    // A restore moves the directory's former content to `old-<time>/`. It leaves a separate log where it was, and the moved member records
    // that location, so no `wal_dir` is needed.
    let restored_over = list_with_prefix(dir, OLD)?.into_iter();
    let mut servers: Vec<ServerDir> =
        restored_over.map(|(time, copy)| ServerDir { name: format!("{OLD}{time}"), path: copy.join(NODE_SERVER), wal_dir: None }).collect();

    for (time, copy) in list_with_prefix(dir, ASIDE)? {
        // Skip a copy whose state file is unreadable. `state` is `None` if the copy has no such file.
        let Some(state) = if_usable(state_file::read(&copy))? else { continue };
        let name = format!("{ASIDE}{time}");
        // A separate log is named after its node's id, which changes when the node starts over. The copy's state file, if any, has the id
        // under which the log was written.
        let owner = state.as_ref().map_or(node, |(owner, _)| *owner);
        let wal_dir = logs.map(|logs| logs.join(&name).join(owner.to_string()));

        let server = ServerDir { name, path: copy.join(NODE_SERVER), wal_dir };
        // A copy without a state file is from a server that a quorum has replaced. Any other copy counts only if its verdict file, the
        // record of the server's meetings with other clusters, says that the server has left to join a successor (`has_yielded`).
        if state.is_none() || server.verdicts()?.is_some_and(|file| file.has_yielded) {
            servers.push(server);
        }
    }
    servers.sort_by(|a, b| a.name.cmp(&b.name));
    Ok(servers)
}

/// The id of the cluster that has replaced the server in a copy, or 0 if that server never ran. `None` if the copy must be kept.
fn replacing_cluster(copy: &Path, server: &str) -> Option<u64> {
    if copy.join(state_file::FILE).exists() {
        return None;
    }
    Some(identity_in(&copy.join(server).join("member")).ok()?.map_or(0, |identity| identity.cluster_id))
}
