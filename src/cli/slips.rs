//! Explains the common causes of an unexpected word on the command line. When clap has rejected a word, [`explain`] looks for a known
//! mistake, such as an unquoted value or a command of etcdctl. If it finds one, its message replaces clap's.
//!
//! A *stray* word directly follows a flag, or its value, without belonging to it: `b` in `--name a b`, or `false` in `--pre-vote false`.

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

/// A flag's value is a secret if the flag's name contains one of these words.
const SECRETS: [&str; 3] = ["password", "user", "token"];

const QUOTE: &str = "write the value without spaces, or quote it";

/// The error for a word that clap has rejected, if there is a better one than clap's.
pub(super) fn explain(command: &Command, error: &clap::Error, args: &[String]) -> Option<String> {
    let context = error.get(ContextKind::InvalidSubcommand).or_else(|| error.get(ContextKind::InvalidArg));
    let Some(ContextValue::String(word)) = context else { return None };

    // The word looks like `NAME=value`. Omit the value, which may be a secret.
    if let Some((name, _)) = word.split_once('=').filter(|_| word.starts_with(char::is_uppercase)) {
        return Some(format!("unexpected argument '{}=...'; set a variable before the program's name", name.escape_debug()));
    }
    // The first word is neither a flag nor a known command.
    if args.first() == Some(word) && !word.starts_with('-') && command.find_subcommand(word).is_none() {
        return of_command(word);
    }
    if word.starts_with('-') {
        return of_flag(command, word, args).filter(|_| error.kind() == ErrorKind::UnknownArgument);
    }

    // The search for a cause needs the position of `word` in `args`. If `word` is not there, leave the error to clap.
    if !args.contains(word) {
        return None;
    }
    // If there is no stray word, `stray` is `word` itself and `cause` is empty, so the message names only `word`.
    let (stray, cause) = cause_of(command, word, args).unwrap_or((word, String::new()));
    // The cause names the flag before the word. If that flag takes a secret, the word may be part of the secret, so hide it.
    let is_secret = SECRETS.iter().any(|secret| cause.contains(secret));
    let show = |word| if is_secret { "...".into() } else { without_user(word).escape_debug().to_string() };
    match error.kind() {
        // clap took the stray word for an operand, and rejected a later word. Either may be the mistake, so name both.
        _ if stray != word => Some(format!("unexpected argument '{}', or else '{}'{cause}", show(word), show(stray))),
        ErrorKind::ArgumentConflict | ErrorKind::UnknownArgument => Some(format!("unexpected argument '{}'{cause}", show(word))),
        _ => None,
    }
}

/// The error for an unknown flag in two special cases: the "flag" is really the rest of an unquoted password, or it belongs to a command
/// that is named later on the line.
fn of_flag(root: &Command, flag: &str, args: &[String]) -> Option<String> {
    // Matches `--password abc -def` in `args`, which are as typed. As with etcd, a long flag may have one dash, so `-def` was rewritten to
    // `--def` for clap. `flag` therefore has one more dash than the typed word.
    let is_rest = |words: &&[String]| words[0].starts_with('-') && words[0].ends_with("password") && words[2] == flag[1..];
    if let Some([secret, ..]) = args.windows(3).find(is_rest) {
        return Some(format!("unexpected argument '...' after the value of {}; {QUOTE}", secret.escape_debug()));
    }

    // Matches `--flag command`: the line begins with a flag, and names a command that has the rejected flag.
    let has_flag = |command: &&Command| command.get_arguments().any(|known| known.get_long() == Some(flag.trim_start_matches('-')));
    let command = args.iter().filter_map(|arg| root.find_subcommand(arg)).find(has_flag).filter(|_| args[0].starts_with('-'))?;
    Some(format!("{} is a flag of `quorate {command}`; a command comes before all flags", flag.escape_debug()))
}

/// The error for a first word that is not a command.
fn of_command(word: &str) -> Option<String> {
    match word {
        "gateway" => Some("etcd's command gateway is not supported: use grpc-proxy, or put a TCP load balancer in front".into()),
        "serve" | "server" | "start" | "run" => Some(format!("there is no command '{word}'; without a command, quorate starts a member")),
        "snapshot" => Some("'snapshot' is a command of etcdctl, which works with quorate; see also `quorate backup`".into()),
        _ => ETCDCTL_COMMANDS.contains(&word).then(|| format!("'{word}' is a command of etcdctl, which works with quorate")),
    }
}

/// Finds the last stray word up to the rejected `word`. The two differ if clap took the stray word for an operand, and then rejected the
/// real operand. Returns the stray word, and a clause with its flag and the likely cause. The flag's value, maybe a secret, is left out.
fn cause_of<'a>(root: &Command, word: &str, args: &'a [String]) -> Option<(&'a String, String)> {
    let mut command = root;
    // The flag directly before the current word, with its value; `None` if the previous word was neither a flag nor a flag's value.
    let mut before: Option<(&str, Option<&str>)> = None;
    let mut stray = None;
    let mut args = args.iter();
    while let Some(arg) = args.next() {
        if !arg.starts_with('-') {
            match before.take() {
                Some(flag) => stray = Some((arg, flag)),
                None => command = command.find_subcommand(arg).unwrap_or(command),
            }
            if arg == word {
                break;
            }
            continue;
        }

        let name = arg.trim_start_matches('-');
        // Exactly the flags that require a value have `allow_hyphen_values` set.
        let takes_value = command.get_arguments().any(|known| known.get_long() == Some(name) && known.is_allow_hyphen_values_set());
        before = Some(match arg.split_once('=') {
            Some((flag, value)) => (flag, Some(value)),
            None => (arg.as_str(), if takes_value { args.next().map(String::as_str) } else { None }),
        });
    }

    let (stray, (flag, value)) = stray?;
    let flag = flag.escape_debug();
    let cause = match value {
        _ if root.find_subcommand(stray).is_some() => format!(" after {flag}; a command comes before all flags"),
        None if boolean(stray).is_ok() => format!("; a boolean flag is set with {flag}={stray}"),
        None => format!(" after {flag}, which takes no value"),
        Some(value) if value.starts_with("--") => {
            let next = value.split('=').next().unwrap_or(value).escape_debug();
            format!(" after {flag}, which has taken {next} as its value; is a variable empty?")
        }
        Some(value) if value.ends_with(',') || stray.starts_with(',') => format!(" after {flag}; write a list without spaces"),
        Some(_) => format!(" after the value of {flag}; {QUOTE}"),
    };
    Some((stray, cause))
}
