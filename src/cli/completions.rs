//! `quorate completions SHELL`: scripts that complete commands, flags and file names.
//!
//! Each script consists of two tables. Both are keyed by the words typed so far: one lists the subcommands that may follow, and the other
//! lists the flags.
//!
//! ```text
//! ""          backup restore ...          "backup save"*     --endpoints --cacert ...
//! "backup"    save list                   *                  the server's flags
//! ```

use std::collections::{BTreeMap, BTreeSet};

use super::commands::{self, Command, FlagInfo};
use crate::error::{Error, Result};

/// # Errors
/// `Config` for an unknown shell.
pub(super) fn script(shell: &str) -> Result<String> {
    // The server comes last, because its pattern matches everything.
    let commands: Vec<Command> = commands::all().into_iter().rev().collect();
    match shell {
        "bash" => Ok(bash(&commands)),
        "zsh" => Ok(zsh(&commands)),
        "fish" => Ok(fish(&commands)),
        _ => Err(Error::Config("`quorate completions` takes bash, zsh or fish".into())),
    }
}

/// Builds one line per command prefix, from the prefix and the words that may follow it.
fn next_words(commands: &[Command], line: impl Fn(&str, &str) -> String) -> String {
    let mut next = BTreeMap::<&str, BTreeSet<&str>>::new();
    for command in commands.iter().filter(|command| !command.name.is_empty()) {
        let choices = command.arguments.split(' ').next().filter(|first| first.contains('|'));
        let (first, second) = command.name.split_once(' ').map_or((command.name, choices), |(first, second)| (first, Some(second)));
        next.entry("").or_default().insert(first);
        if let Some(second) = second {
            next.entry(first).or_default().extend(second.split('|'));
        }
    }
    next.into_iter().map(|(typed, words)| line(typed, &Vec::from_iter(words).join(" "))).collect()
}

/// Builds the branches of a shell `case` statement. Each branch sets `choices` to the flags of one command.
fn flag_cases(commands: &[Command], item: impl Fn(&FlagInfo) -> String) -> String {
    let case = |command: &Command| {
        let flags: Vec<String> = command.flags.iter().filter(|flag| flag.name != "help").map(&item).collect();
        format!("      '{}'*) choices=(--help {}) ;;\n", command.name, flags.join(" "))
    };
    commands.iter().map(case).collect()
}

fn word_cases(commands: &[Command]) -> String {
    next_words(commands, |typed, words| format!("      '{typed}') choices=({words}) ;;\n"))
}

/// The first sentence of a flag's help, escaped for single quotes.
fn summary(flag: &FlagInfo) -> String {
    flag.help.split(". ").next().unwrap_or_default().trim_end_matches('.').replace('\'', r"'\''")
}

fn bash(commands: &[Command]) -> String {
    let (flags, words) = (flag_cases(commands, |flag| format!("--{}", flag.name)), word_cases(commands));
    format!(
        r#"_quorate() {{
  local word=${{COMP_WORDS[COMP_CWORD]}} typed="${{COMP_WORDS[*]:1:COMP_CWORD-1}}" choices=()
  if [[ $word == -* ]]; then
    case $typed in
{flags}    esac
  else
    case $typed in
{words}    esac
  fi
  mapfile -t COMPREPLY < <(compgen -W "${{choices[*]}}" -- "$word")
}}
complete -o default -F _quorate quorate
"#
    )
}

fn zsh(commands: &[Command]) -> String {
    let (flags, words) = (flag_cases(commands, |flag| format!("'--{}:{}'", flag.name, summary(flag))), word_cases(commands));
    format!(
        r#"#compdef quorate
_quorate() {{
  local typed="${{words[2,CURRENT-1]}}" choices=()
  if compset -P '-*='; then
    :
  elif [[ $PREFIX == -* ]]; then
    case $typed in
{flags}    esac
  else
    case $typed in
{words}    esac
  fi
  _describe quorate choices || _files
}}
if [[ $funcstack[1] == _quorate ]]; then _quorate "$@"; else compdef _quorate quorate; fi
"#
    )
}

fn fish(commands: &[Command]) -> String {
    let mut script =
        String::from("function __quorate_typed\n  set -l words (commandline -opc)\n  string match -qr -- $argv[1] \"$words[2..]\"\nend\n");
    script += &next_words(commands, |typed, words| format!("complete -c quorate -n \"__quorate_typed '^{typed}\\$'\" -f -a '{words}'\n"));
    for command in commands {
        let typed = if command.name.is_empty() { "(-|\\$)" } else { command.name };
        for flag in &command.flags {
            let value = if flag.takes_value { " -r" } else { "" };
            script += &format!("complete -c quorate -n \"__quorate_typed '^{typed}'\" -l {}{value} -d '{}'\n", flag.name, summary(flag));
        }
    }
    script
}
