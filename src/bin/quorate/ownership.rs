//! Adds a file's owner to a "permission denied" error. The usual cause of that error is an earlier run as root.

use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt;

use quorate::Error;

/// The text of an error. If access to another user's file was denied, it names both users.
pub fn describe(error: &Error) -> String {
    let user = rustix::process::geteuid().as_raw();

    // The file may be missing, or hidden by a directory above it. The nearest visible directory has then denied the access.
    if let Error::Io { path, source, .. } = error
        && source.kind() == ErrorKind::PermissionDenied
        && let Some((visible, owner)) = path.ancestors().find_map(|path| Some((path, path.metadata().ok()?.uid())))
        && owner != user
    {
        return format!("{error}; {} belongs to user {owner}, and this process runs as user {user}", visible.display());
    }
    error.to_string()
}
