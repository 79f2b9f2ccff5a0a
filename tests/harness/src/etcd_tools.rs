//! The command-line tools of the reference etcd.

use std::fmt::Display;
use std::path::Path;
use std::process::Command;

use crate::{Member, moving, reference};

/// An etcdctl command for `endpoint`, with longer timeouts, because the defaults are too short for a busy machine.
pub fn etcdctl(endpoint: impl Display) -> Command {
    let mut command = Command::new(reference().etcdctl);
    command.args(["--dial-timeout=60s", "--command-timeout=60s", &format!("--endpoints={endpoint}")]);
    command
}

/// Replaces a stopped member's data directory by one that etcdutl restores from `snapshot`. The cluster keeps its id, because the restore
/// gets the flags from which the id is derived.
pub fn restore(member: &Member, snapshot: &str, options: &[&str]) {
    restore_with(&reference().etcdutl, member, snapshot, options);
}

/// As [`restore`], with another release's etcdutl, or with the etcdctl of etcd 3.4.
pub fn restore_with(tool: &Path, member: &Member, snapshot: &str, options: &[&str]) {
    std::fs::remove_dir_all(member.data_dir()).expect("the member has a data directory");
    let identity = ["--name=", "--data-dir=", "--initial-cluster=", "--initial-advertise-peer-urls="]
        .map(|name| member.flags().iter().find(|flag| flag.starts_with(name)).expect("every member has this flag").as_str());
    moving::run(tool, &[&["snapshot", "restore", snapshot], options, &identity].concat());
}
