//! The texts of `--help` and `--version`.

use std::fmt::Write as _;

use super::flag::{Flag, FlagEffect, describe};
use super::server_flags::{FLAGS, UNUSED_FLAGS};
use super::settings::ServerSettings;
use crate::config::ETCD_VERSION;

const USAGE: &str = "Usage:

  quorate [flags]
    Start a member of an etcd-compatible cluster.

  quorate backup save|list DIR
    Back up a running member, or list the backups in a directory or object store.

  quorate restore FILE --data-dir DIR
    Restore a backup into the data directory of a new cluster's member.

  quorate import ETCD_DIR --data-dir DIR
    Make a new cluster's member from the data directory of an etcd.

  quorate inspect --data-dir DIR
    Verify a stopped member's data directory, and say what it still holds.

  quorate log --data-dir DIR
    Print the requests in a member's write-ahead log.

  quorate embed
    Run a node of a cluster in embedded mode. It is configured by environment variables.

  quorate node grow|replace|remove ...
    Change which nodes of such a cluster are servers.

`quorate COMMAND --help` describes a command.

A flag is written --flag value, --flag=value or -flag=value; a boolean flag also as --flag alone. Each flag can be set by an environment
variable, too: --data-dir by ETCD_DATA_DIR. A flag takes precedence over its variable.
";

/// Width of the lists of flags without a description.
const LINE_WIDTH: usize = 110;

/// First the four lines of etcd, because scripts look for them.
pub(super) fn version() -> String {
    let arch = match std::env::consts::ARCH {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        "powerpc64" => "ppc64le",
        arch => arch,
    };
    let own_version = env!("CARGO_PKG_VERSION");
    let os = std::env::consts::OS;
    format!(
        "etcd Version: {ETCD_VERSION}\nGit SHA: Not provided\nGo Version: none\nGo OS/Arch: {os}/{arch}\nquorate Version: {own_version}\n"
    )
}

pub(super) fn help() -> String {
    let mut text = format!("{USAGE}{}", describe(FLAGS));
    list(&mut text, "Accepted for compatibility with etcd", |flag| matches!(flag.effect, FlagEffect::Accepted(_) | FlagEffect::Ignored(_)));
    list(&mut text, "Not supported: only etcd's default value is accepted", |flag| matches!(flag.effect, FlagEffect::Unsupported(_)));
    text
}

/// Appends the names of some flags.
fn list(text: &mut String, title: &str, is_listed: fn(&Flag<ServerSettings>) -> bool) {
    let mut line = String::from(" ");
    // Writing to a String cannot fail.
    let _ = write!(text, "\n{title}:\n");
    for flag in UNUSED_FLAGS.iter().filter(|flag| is_listed(flag)) {
        if line.len() + flag.name.len() > LINE_WIDTH {
            let _ = writeln!(text, "{line}");
            line = String::from(" ");
        }
        let _ = write!(line, " --{}", flag.name);
    }
    let _ = writeln!(text, "{line}");
}
