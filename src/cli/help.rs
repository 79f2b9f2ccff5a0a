//! The texts of `--help` and `--version`.

use std::fmt::Write as _;

use super::commands;
use super::flag::{Flag, FlagEffect, describe};
use super::server_flags::{FLAGS, UNUSED_FLAGS};
use super::settings::ServerSettings;
use crate::config::ETCD_VERSION;

pub(super) const SYNTAX: &str = "`quorate COMMAND --help` describes a command.

A flag is written --flag value, --flag=value or -flag=value; a boolean flag also as --flag alone. Each flag can be set by an environment
variable, too: --data-dir by ETCD_DATA_DIR. A flag takes precedence over its variable.
";

/// Line width for the lists of flags that have no help text.
const LINE_WIDTH: usize = 110;

/// The `--version` output. It starts with the same four lines as etcd's, because scripts parse them.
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
    let usage: String = commands::all().iter().map(|command| format!("  {}\n    {}\n\n", command.synopsis(), command.summary)).collect();
    let mut text = format!("Usage:\n\n{usage}{SYNTAX}{}", describe(FLAGS));
    list(&mut text, "Accepted for compatibility with etcd", |flag| matches!(flag.effect, FlagEffect::Accepted(_) | FlagEffect::Ignored(_)));
    list(&mut text, "Not supported: only etcd's default value is accepted", |flag| matches!(flag.effect, FlagEffect::Unsupported(_)));
    text
}

/// Appends the names of the unused flags that match `is_listed`.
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
