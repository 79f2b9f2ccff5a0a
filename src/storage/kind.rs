//! Recognises the kind of a data directory, so that a command that is given the wrong kind can refuse it, and name the right command.
//!
//! ```text
//! member/identity                   a member
//! member/snap/db, no identity       etcd
//! kv-state.json or server/member/   an embedded node; server/ is the directory of its member, if it is a server
//! ```
//!
//! # Invariants
//! - Only the names of files are examined. Nothing is read, locked or changed, so a damaged directory keeps its kind.
//! - No standalone member is created in a node's directory, where the node would ignore it. Releases up to 0.1.3 did create members there,
//!   so a directory may hold both a node and a member. Such a directory counts as a member's, and opens with a warning.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use crate::error::{Error, Result};

/// The file that marks a node's directory.
pub(crate) const NODE_STATE: &str = "kv-state.json";

/// The data directory of a node's server, within the node's directory.
pub(crate) const NODE_SERVER: &str = "server";

const RESTORE_NODE: &str = "run `quorate restore FILE --node`, or `quorate import ETCD_DIR --node`, with the node's variables";

/// The kind of a data directory, by the program whose data it holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum DirKind {
    /// The directory is missing, or holds no data of the other kinds.
    Empty,
    Member,
    Node,
    Etcd,
}

impl DirKind {
    pub fn of(dir: &Path) -> DirKind {
        // The order matters. A member with an identity wins over a node in the same directory. A bare `member` directory is tested last,
        // because etcd has one too.
        if dir.join("member/identity").exists() {
            DirKind::Member
        } else if dir.join("member/snap/db").is_file() {
            DirKind::Etcd
        } else if dir.join(NODE_STATE).exists() || dir.join(NODE_SERVER).join("member").is_dir() {
            DirKind::Node
        } else if dir.join("member").is_dir() {
            // The member has not finished its first start, or has lost its identity.
            DirKind::Member
        } else {
            DirKind::Empty
        }
    }
}

fn refused(dir: &Path, what: impl Into<String>) -> Error {
    Error::Format { path: dir.to_owned(), what: what.into() }
}

/// Refuses a node's directory. A directory that holds both a node and a member passes with a warning. `remedy` names the command to use for
/// a node.
///
/// # Errors
/// `Format`.
pub(crate) fn refuse_node(dir: &Path, remedy: &str) -> Result<()> {
    if DirKind::of(dir) == DirKind::Node {
        return Err(refused(dir, format!("it is the data directory of an embedded node: {remedy}")));
    }
    warn_of_node(dir);
    Ok(())
}

fn warn_of_node(dir: &Path) {
    if dir.join(NODE_STATE).exists() {
        let node_data = dir.join(NODE_SERVER);
        tracing::warn!(node_data = %node_data.display(), "the directory also holds an embedded node, whose data is not used");
    }
}

/// Checks that a directory can take a restored or imported member. A node would ignore a member in its directory.
///
/// # Errors
/// `Format` if the directory holds a node, even beside a member.
pub(crate) fn check_restore_target(dir: &Path) -> Result<()> {
    // A node beside a member has the kind `Member`, hence the second test.
    if DirKind::of(dir) == DirKind::Node || dir.join(NODE_STATE).exists() {
        return Err(refused(dir, format!("it is the data directory of an embedded node, which would ignore a member: {RESTORE_NODE}")));
    }
    Ok(())
}

/// Checks that the target of a restore is not the subdirectory `server` of a node's directory. The restored member would belong to another
/// cluster, so the node would refuse it.
///
/// # Errors
/// `Format`.
#[cfg(feature = "cli")]
pub(crate) fn check_outside_node(dir: &Path) -> Result<()> {
    let resolved = super::files::resolved(dir);
    if resolved.ends_with(NODE_SERVER) && resolved.with_file_name(NODE_STATE).exists() {
        return Err(refused(dir, format!("it is a part of an embedded node's data directory: {RESTORE_NODE}")));
    }
    Ok(())
}

/// Checks that a new node may be created in a directory.
///
/// # Errors
/// `Format` for the directory of a member or of etcd.
pub(crate) fn check_new_node(dir: &Path) -> Result<()> {
    let what = match DirKind::of(dir) {
        DirKind::Member => {
            "it is the data directory of a member, not of a node: start it with `quorate --data-dir DIR`. To move its data to a node, run \
             `quorate inspect DIR --save FILE` and `quorate restore FILE --node`"
        }
        DirKind::Etcd => "it is the data directory of an etcd: convert it with `quorate import DIR --node`",
        DirKind::Node | DirKind::Empty => return Ok(()),
    };
    Err(refused(dir, what))
}

/// Fails if this user may not enter the directory. [`DirKind::of`] would take such a directory for an empty one.
///
/// # Errors
/// `Io`.
pub(crate) fn check_access(dir: &Path) -> Result<()> {
    for parent in [dir, &dir.join(NODE_SERVER)] {
        if let Err(error) = parent.join("member").metadata()
            && error.kind() == ErrorKind::PermissionDenied
        {
            return Err(Error::io("open", parent, error));
        }
    }
    Ok(())
}

/// The `member` directory of a member, or of a node's server, for reading.
///
/// # Errors
/// `Format` if there is none; `Io`.
pub(crate) fn member_dir(dir: &Path) -> Result<PathBuf> {
    let of_server = dir.join(NODE_SERVER).join("member");
    let what = match DirKind::of(dir) {
        DirKind::Member => {
            warn_of_node(dir);
            return Ok(dir.join("member"));
        }
        DirKind::Node if of_server.is_dir() => return Ok(of_server),
        DirKind::Node => "it is the data directory of a client node, which stores no log or state: use a server's; see `quorate node list`",
        DirKind::Etcd => "it is the data directory of an etcd, which `quorate import` reads",
        DirKind::Empty => "it has neither `member` nor `server/member`: it is not the data directory of a server",
    };
    check_access(dir)?;
    Err(refused(dir, what))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn directory_with(files: &[&str]) -> tempfile::TempDir {
        let dir = tempfile::tempdir().unwrap();
        for path in files.iter().map(|name| dir.path().join(name)) {
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, "").unwrap();
        }
        dir
    }

    #[test]
    fn directory_of_the_other_mode_is_refused() {
        for file in [NODE_STATE, "server/member/identity"] {
            let node = directory_with(&[file]);
            refuse_node(node.path(), "the remedy").unwrap_err();
            check_restore_target(node.path()).unwrap_err();
        }
        for file in ["member/identity", "member/snap/db"] {
            check_new_node(directory_with(&[file]).path()).unwrap_err();
        }
    }

    #[test]
    fn unrelated_files_do_not_give_a_directory_a_mode() {
        let dir = directory_with(&["lost+found/1", "server/settings.toml", "old-1/member/identity"]);
        refuse_node(dir.path(), "the remedy").unwrap();
        check_restore_target(dir.path()).unwrap();
        check_new_node(dir.path()).unwrap();
    }
}
