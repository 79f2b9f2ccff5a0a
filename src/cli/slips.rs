//! Explains the common causes of an unexpected word on the command line.

use clap::Command;
use clap::error::{ContextKind, ContextValue, ErrorKind};

use super::flag::boolean;
use crate::config::without_user;

/// The commands of etcdctl that this binary lacks.
const ETCDCTL_COMMANDS: [&str; 19] = [
    "alarm",
    "auth",
    "check",
    "compact",
    "compaction",
    "defrag",
    "del",
    "elect",
    "endpoint",
    "get",
    "lease",
    "lock",
    "member",
    "put",
    "role",
    "snapshot",
    "txn",
    "user",
    "watch",
];

/// The error for a word that clap has rejected, if there is a better one than clap's.
pub(super) fn explain(command: &Command, error: &clap::Error, args: &[String]) -> Option<String> {
    let context = error.get(ContextKind::InvalidSubcommand).or_else(|| error.get(ContextKind::InvalidArg));
    let Some(ContextValue::String(word)) = context else { return None };
    // The value may be a secret.
    if let Some((name, _)) = word.split_once('=').filter(|_| word.starts_with(char::is_uppercase)) {
        return Some(format!("unexpected argument '{}=...'; set a variable before the program's name", name.escape_debug()));
    }
    if word.starts_with('-') || !args.contains(word) {
        return None;
    }
    if args.first() == Some(word) && command.find_subcommand(word).is_none() {
        return of_command(word);
    }

    let cause = match cause_of(command, word, args) {
        Some(cause) => cause,
        // clap takes any word after a member's flags for a subcommand.
        None if error.kind() == ErrorKind::ArgumentConflict => String::new(),
        None => return None,
    };
    // The word may be the rest of a password with a space.
    let shown = if cause.contains("password") { "...".into() } else { without_user(word) };
    Some(format!("unexpected argument '{}'{cause}", shown.escape_debug()))
}

/// The error for a first word that is no command.
fn of_command(word: &str) -> Option<String> {
    match word {
        "gateway" => Some("etcd's command gateway is not supported: use grpc-proxy, or put a TCP load balancer in front".into()),
        "serve" | "server" | "start" | "run" => Some(format!("there is no command '{word}'; without a command, quorate starts a member")),
        "snapshot" => Some("'snapshot' is a command of etcdctl, which works with quorate; see also `quorate backup`".into()),
        _ => ETCDCTL_COMMANDS.contains(&word).then(|| format!("'{word}' is a command of etcdctl, which works with quorate")),
    }
}

/// Names the flag before a stray word, and the likely cause. The flag's value is left out, because it may be a secret.
fn cause_of(root: &Command, word: &str, args: &[String]) -> Option<String> {
    let mut command = root;
    let mut before: Option<(&str, Option<&str>)> = None;
    let mut args = args.iter().map(String::as_str);
    while let Some(arg) = args.next() {
        if !arg.starts_with('-') {
            match command.find_subcommand(arg).filter(|_| before.is_none()) {
                Some(subcommand) => command = subcommand,
                None if arg == word => break,
                // An operand separates the word from any earlier flag.
                None => before = None,
            }
            continue;
        }

        let name = arg.trim_start_matches('-');
        let takes_value = command.get_arguments().any(|known| known.get_long() == Some(name) && known.is_allow_hyphen_values_set());
        before = Some(match arg.split_once('=') {
            Some((flag, value)) => (flag, Some(value)),
            None => (arg, if takes_value { args.next() } else { None }),
        });
    }

    let (flag, value) = before?;
    let flag = flag.escape_debug();
    Some(match value {
        _ if root.find_subcommand(word).is_some() => format!(" after {flag}; a command comes before all flags"),
        None if boolean(word).is_ok() => format!("; a boolean flag is set with {flag}={word}"),
        None => format!(" after {flag}, which takes no value"),
        Some(value) if value.starts_with("--") => {
            let next = value.split('=').next().unwrap_or(value).escape_debug();
            format!(" after {flag}, which has taken {next} as its value; is a variable empty?")
        }
        Some(value) if value.ends_with(',') || word.starts_with(',') => format!(" after {flag}; write a list without spaces"),
        Some(_) => format!(" after the value of {flag}; write the value without spaces, or quote it"),
    })
}
