//! Runs clap on arguments in Go's syntax: one dash or two, `-flag value` or `-flag=value`, and a bare boolean flag for `true`.
//!
//! clap finds the command, its operands and its flags. Values stay text here, because the flag tables parse them with the same code as the
//! values of environment variables and of the configuration file.

use std::ffi::OsString;

use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::parser::ValueSource;
use clap::{ArgMatches, Command};

use super::flag::Flag;
use super::slips;
use crate::error::{Error, Result};

/// The names and values of the environment variables.
pub(super) type Env = [(OsString, OsString)];

/// The result of parsing a well-formed command line.
pub(super) enum Matched {
    Help(String),
    Command(ArgMatches),
}

/// Parses `args` for `command`. A request for help is not an error.
///
/// # Errors
/// `Config` for an unknown command or flag, and for a missing or surplus argument.
pub(super) fn match_args(mut command: Command, args: &[String]) -> Result<Matched> {
    let rewritten = with_two_dashes(&command, args);
    match command.try_get_matches_from_mut(rewritten) {
        Ok(matches) => Ok(Matched::Command(matches)),
        Err(help) if matches!(help.kind(), ErrorKind::DisplayHelp | ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand) => {
            Ok(Matched::Help(help.to_string()))
        }
        // Prefer an explanation of a common mistake, such as an unquoted value, to clap's own message.
        Err(error) => Err(Error::Config(slips::explain(&command, &error, args).unwrap_or_else(|| describe(error, args)))),
    }
}

/// Rewrites `-flag` as `--flag`, because clap would read `-flag` as a series of short flags. A value is left alone even if it looks like a
/// flag.
fn with_two_dashes(mut command: &Command, args: &[String]) -> Vec<String> {
    let mut args = args.iter().cloned();
    let mut rewritten = Vec::new();
    while let Some(arg) = args.next() {
        let Some(flag) = arg.strip_prefix("--").or_else(|| arg.strip_prefix('-')).filter(|flag| !flag.is_empty()) else {
            // Not a flag, but a subcommand, an operand or `--`. After a subcommand, flags are looked up in that subcommand.
            command = command.find_subcommand(&arg).unwrap_or(command);
            let ends_flags = arg == "--";
            rewritten.push(arg);
            if ends_flags {
                rewritten.extend(args.by_ref());
            }
            continue;
        };
        // As in Go, a value of the help flag is ignored: `-help=false` also asks for help.
        rewritten.push(match flag.split('=').next() {
            Some("h") => "-h".into(),
            Some("help") => "--help".into(),
            _ => format!("--{flag}"),
        });
        // If the flag requires a value, copy the next argument unchanged. Exactly those flags have `allow_hyphen_values` set. A flag
        // written as `name=value` already has its value, and equals no known name.
        if command.get_arguments().any(|known| known.get_long() == Some(flag) && known.is_allow_hyphen_values_set()) {
            rewritten.extend(args.next());
        }
    }
    rewritten
}

/// Formats a clap error as one line, without the usage.
fn describe(mut error: clap::Error, args: &[String]) -> String {
    // clap reports an unknown `-flag` in its rewritten form, `--flag`. If the arguments have it with one dash (`written`), report that
    // form. For a single letter such as `-x`, also drop clap's suggestion of a similar flag.
    if let Some(ContextValue::String(flag)) = error.get(ContextKind::InvalidArg).cloned()
        && let Some(written) = flag.strip_prefix('-').filter(|written| args.iter().any(|arg| arg.split('=').next() == Some(written)))
        && error.kind() == ErrorKind::UnknownArgument
    {
        error.insert(ContextKind::InvalidArg, ContextValue::String(written.into()));
        if written.len() == 2 {
            error.remove(ContextKind::SuggestedArg);
        }
    }

    error.remove(ContextKind::Usage);
    // This tip explains how to pass an unknown flag as an operand, which is rarely the intention.
    error.remove(ContextKind::Suggested);
    let text = error.to_string();
    let paragraphs = text.trim_start_matches("error: ").split("\n\n").filter(|paragraph| !paragraph.starts_with("For more information"));
    let words = |paragraph: &str| paragraph.split_whitespace().filter(|word| *word != "tip:").collect::<Vec<_>>().join(" ");
    paragraphs.map(words).collect::<Vec<_>>().join("; ").replace(char::is_control, "?")
}

/// The names and values of the flags and operands on the command line, in order.
pub(super) fn given(matches: &ArgMatches) -> Vec<(&str, &str)> {
    let mut given = Vec::new();
    for name in matches.ids().map(clap::Id::as_str).filter(|name| matches.value_source(name) == Some(ValueSource::CommandLine)) {
        let positions = matches.indices_of(name).into_iter().flatten();
        given.extend(positions.zip(values(matches, name)).map(|(position, value)| (position, name, value)));
    }
    given.sort_unstable();
    given.into_iter().map(|(_, name, value)| (name, value)).collect()
}

/// The values of a flag or operand.
pub(super) fn values<'a>(matches: &'a ArgMatches, name: &str) -> impl Iterator<Item = &'a str> + use<'a> {
    matches.try_get_many::<String>(name).ok().flatten().into_iter().flatten().map(String::as_str)
}

/// The value of a required operand. clap has already checked that it is present.
pub(super) fn required<T: for<'a> From<&'a str>>(matches: &ArgMatches, name: &str) -> T {
    values(matches, name).next().unwrap_or_default().into()
}

/// The values of `flags` on the command line, with defaults for the others. Fails as [`apply`] does.
pub(super) fn read_flags<T: Default>(matches: &ArgMatches, flags: &[Flag<T>]) -> Result<T> {
    let mut settings = T::default();
    apply(matches, flags, &mut settings).map(|()| settings)
}

/// Stores in `settings` the value of each of `flags` that is on the command line. Fails for an invalid value, and for an unsupported flag
/// that is set to anything but its default.
pub(super) fn apply<T>(matches: &ArgMatches, flags: &[Flag<T>], settings: &mut T) -> Result<()> {
    for (name, value) in given(matches) {
        if let Some(flag) = flags.iter().find(|flag| flag.name == name) {
            let source = format!("--{name}");
            flag.apply(settings, &source, value)?;
            flag.check_supported(&source, value)?;
        }
    }
    Ok(())
}

pub(super) fn utf8(text: OsString, what: &str) -> Result<String> {
    text.into_string().map_err(|text| Error::Config(format!("{what}: {:?} is not UTF-8", text.to_string_lossy())))
}
