//! The tree of all commands, from which clap derives the parser, the help, the shell completions and the manual page.

use clap::Command;
use clap_complete::Shell;

use super::flag::{self, FlagEffect, operand};
use super::server_flags::{FLAGS, UNUSED_FLAGS};
use super::{backup, cluster_admin, diagnostics, embed, import, inspect, log, node, proxy, status, test_server};
use crate::config::ETCD_VERSION;
use crate::error::{Error, Result};

const DESCRIPTION: &str = "Without a command, start a member of an etcd-compatible cluster.

A flag is written --flag value, --flag=value or -flag=value; a boolean flag also as --flag alone. Each flag of a member can be set by an \
environment variable, too: --data-dir by ETCD_DATA_DIR. A flag takes precedence over its variable.";

/// The flags of the short help, each with its meaning.
const COMMON_FLAGS: [(&str, &str); 10] = [
    ("name", "The name of this member."),
    ("data-dir", "The directory of its data."),
    ("listen-client-urls", "The URLs that it serves clients on, by default http://localhost:2379."),
    ("advertise-client-urls", "The URLs at which clients reach it."),
    ("listen-peer-urls", "The URLs that it serves other members on, by default http://localhost:2380."),
    ("initial-advertise-peer-urls", "The URLs at which other members reach it."),
    ("initial-cluster", "The first members, as a=http://10.0.0.1:2380,b=..."),
    ("initial-cluster-state", "Whether the cluster is new or existing; auto finds that out."),
    ("auto-compaction-retention", "How long old revisions are kept, such as 1h."),
    ("backup-store", "The directory or bucket for backups."),
];

/// The help has a fixed width, so that parsing does not depend on the terminal.
const HELP_WIDTH: usize = 120;

pub(super) fn tree() -> Command {
    // Of etcd's flags that quorate does not use, the unsupported ones accept only their default value. The help lists them separately.
    let unsupported = |flag: &&flag::Flag<_>| matches!(flag.effect, FlagEffect::Unsupported(_));
    let unused = format!(
        "Accepted for compatibility with etcd:\n{}\n\nNot supported: only etcd's default value is accepted:\n{}",
        flag::names(UNUSED_FLAGS.iter().filter(|flag| !unsupported(flag))),
        flag::names(UNUSED_FLAGS.iter().filter(unsupported)),
    );
    let shell = operand("SHELL", "The shell.").value_parser(["bash", "zsh", "fish"]);
    Command::new("quorate")
        .bin_name("quorate")
        .no_binary_name(true)
        .about("an etcd-v3-compatible key-value store")
        .long_about(DESCRIPTION)
        .term_width(HELP_WIDTH)
        .args_conflicts_with_subcommands(true)
        .args(flag::args(FLAGS))
        .args(flag::args(UNUSED_FLAGS))
        .after_help(unused)
        .subcommand(status::command())
        .subcommands(diagnostics::commands())
        .subcommand(cluster_admin::command())
        .subcommands(backup::commands())
        .subcommands(import::commands())
        .subcommands([inspect::command(), log::command(), embed::command(), node::command(), proxy::command(), test_server::command()])
        .subcommand(Command::new("completions").about("Print the completions for a shell.").arg(shell))
        .subcommand(Command::new("man").about("Print the manual page, for `man -l -`."))
        .subcommand(Command::new("version").about("Print the version."))
}

/// The help for `-h`, which fits one screen: the commands and the common flags.
pub(super) fn short_help() -> String {
    let tree = tree();
    let mut help =
        String::from("Usage: quorate [FLAGS]    Start a member of an etcd-compatible cluster.\n       quorate COMMAND\n\nCommands:\n");
    for command in tree.get_subcommands() {
        help += &format!("  {:<13}{}\n", command.get_name(), command.get_about().cloned().unwrap_or_default());
    }

    help += "\nCommon flags:\n";
    for (flag, meaning) in COMMON_FLAGS {
        help += &format!("  --{flag:<30}{meaning}\n");
    }
    help + "\n`quorate --help` describes all flags, and `quorate COMMAND --help` a command. Use etcdctl to read and write keys.\n"
}

/// The completion script for a shell.
pub(super) fn completions(shell: &str) -> Result<String> {
    // clap_complete would also offer the hidden flags, which have no effect or are rejected. Copy the tree without them.
    fn without_hidden_flags(command: &Command) -> Command {
        Command::new(command.get_name().to_owned())
            .about(command.get_about().cloned().unwrap_or_default())
            .disable_help_subcommand(true)
            .args(command.get_arguments().filter(|arg| !arg.is_hide_set()))
            .subcommands(command.get_subcommands().map(without_hidden_flags))
    }
    let shell = shell.parse::<Shell>().map_err(Error::Config)?;
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut without_hidden_flags(&tree()), "quorate", &mut script);
    Ok(String::from_utf8_lossy(&script).into_owned())
}

/// The `--version` output. Its first four lines have the format of etcd's output, because scripts parse them.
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
