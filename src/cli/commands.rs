//! All commands and their flags, for shell completions and the manual page.

use super::flag::{Flag, ValueKind};
use super::{backup, inspect, log, proxy, server_flags, test_server};

/// A command. The server itself is represented as a command with an empty name.
pub(super) struct Command {
    /// The words after the program's name.
    pub name: &'static str,
    /// The command's arguments, as shown in the synopsis.
    pub arguments: &'static str,
    pub summary: &'static str,
    pub flags: Vec<FlagInfo>,
}

/// A [`Flag`] without its effect.
pub(super) struct FlagInfo {
    pub name: &'static str,
    pub takes_value: bool,
    pub default: &'static str,
    pub help: &'static str,
    pub group: &'static str,
}

fn command<T>(name: &'static str, arguments: &'static str, flags: &[Flag<T>], summary: &'static str) -> Command {
    let info =
        |&Flag { name, kind, default, help, group, .. }| FlagInfo { name, takes_value: kind != ValueKind::Bool, default, help, group };
    Command { name, arguments, summary, flags: flags.iter().filter(|flag| !flag.help.is_empty()).map(info).collect() }
}

#[rustfmt::skip]
pub(super) fn all() -> Vec<Command> {
    let none: &[Flag<()>] = &[];
    vec![
        command("", "[flags]", server_flags::FLAGS, "Start a member of an etcd-compatible cluster."),
        command("backup save", "DIR", backup::SAVE_FLAGS, "Back up a running member into a directory or object store."),
        command("backup list", "DIR", backup::LIST_FLAGS, "List and verify the backups in a directory or object store."),
        command("restore", "FILE --data-dir DIR", backup::RESTORE_FLAGS, "Restore a backup into the data directory of a new cluster's member."),
        command("import", "ETCD_DIR --data-dir DIR", backup::RESTORE_FLAGS, "Convert an etcd data directory, without starting a member."),
        command("inspect", "--data-dir DIR", inspect::FLAGS, "Verify a stopped member's data directory, and report what is recoverable."),
        command("log", "--data-dir DIR", log::FLAGS, "Print the requests in a member's write-ahead log."),
        command("embed", "", none, "Run a node of a cluster in embedded mode. It is configured by environment variables."),
        command("node", "list|drain|grow|replace|remove|credentials|rotate-ca|resume ...", none, "Manage the nodes of a cluster in embedded mode."),
        command("grpc-proxy start", "[flags]", proxy::FLAGS, "Serve the etcd API in front of a cluster, optionally from a local copy of some keys."),
        command("test-server", "[flags]", test_server::FLAGS, "Run a disposable cluster for tests, with an API that controls time and faults."),
        command("completions", "bash|zsh|fish", none, "Print the completions for a shell."),
        command("man", "", none, "Print the manual page, for `man -l -`."),
    ]
}

impl Command {
    /// Returns the synopsis, such as `quorate backup save DIR`.
    pub fn synopsis(&self) -> String {
        ["quorate", self.name, self.arguments].into_iter().filter(|part| !part.is_empty()).collect::<Vec<_>>().join(" ")
    }
}
