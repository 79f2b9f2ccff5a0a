//! The sources of a server's settings: flags and environment variables.
//!
//! Flags, variables and the configuration file all yield [`Assignment`]s: the flag, the value as text, and how the user wrote it. [`apply`]
//! stores them, so that a value is parsed by the same code wherever it comes from.

use std::collections::{BTreeMap, BTreeSet};

use clap::{Arg, ArgMatches};

use super::args::{Env, given, utf8};
use super::flag::{Flag, FlagEffect};
use super::mention::Mention;
use super::settings::ServerSettings;
use super::{Note, server_flags};
use crate::error::{Error, Result};

/// A value for a flag.
pub(super) struct Assignment {
    pub flag: &'static Flag<ServerSettings>,
    /// The flag's name as the user wrote it: `--name`, `ETCD_NAME`, or the key in the file.
    pub source: String,
    pub value: String,
    /// Whether the value was given by the deprecated name with the prefix `experimental-`.
    pub is_deprecated: bool,
}

/// The command line of a server.
#[derive(Default)]
pub(super) struct ServerArgs {
    pub wants_version: bool,
    pub assignments: Vec<Assignment>,
    pub config_file: Option<String>,
}

impl ServerArgs {
    /// Declares the deprecated flag names that occur in `args`. Any flag may be written with the deprecated prefix `experimental-`.
    /// Declaring all such names in advance would double the number of flags.
    pub fn deprecated_flags(args: &[String]) -> impl Iterator<Item = Arg> {
        let names: BTreeSet<&str> = args.iter().filter_map(|arg| arg.trim_start_matches('-').split('=').next()).collect();
        names.into_iter().filter_map(|name| {
            let (flag, is_deprecated) = server_flags::find(name)?;
            is_deprecated.then(|| flag.kind.arg(name.to_owned()).hide(true))
        })
    }

    pub fn parse(matches: &ArgMatches) -> Result<ServerArgs> {
        let mut parsed = ServerArgs::default();
        // Values are also parsed here, so that an invalid flag is reported even if a configuration file overrides it.
        let mut discarded = ServerSettings::default();
        for (name, value) in given(matches) {
            let Some((flag, is_deprecated)) = server_flags::find(name) else { continue };
            let source = format!("--{name}");
            // As in etcd, a value may look like a flag: if `$EMPTY` expands to nothing, `--name $EMPTY --root-password=x` sets the name to
            // `--root-password=x`. Refuse that one case, because it would leave the store without a password, and put the password into the
            // log.
            if value.starts_with("--root-password") {
                return Err(Error::Config(format!("{source} has taken --root-password as its value; is a variable empty?")));
            }
            if flag.name == "root-password" {
                let hint = "put the root password in ETCD_ROOT_PASSWORD, or in the file of --root-password-file";
                return Err(Error::Config(format!("{source} is refused, because every account can read a process's flags; {hint}")));
            }
            let value = value.to_owned();
            flag.apply(&mut discarded, &source, &value)?;
            // `FlagEffect::Command` marks the two flags that are not settings: `--config-file` and `--version`.
            match (&flag.effect, flag.name) {
                (FlagEffect::Command, "config-file") => parsed.config_file = Some(value).filter(|path| !path.is_empty()),
                // `--version`. `same` accepts every spelling of a true boolean.
                (FlagEffect::Command, _) => parsed.wants_version = flag.kind.same(&value, "true"),
                _ => parsed.assignments.push(Assignment { flag, source, value, is_deprecated }),
            }
        }
        Ok(parsed)
    }
}

/// The variables that begin with `ETCD_` and are not empty, sorted. If such a variable sets no flag, it is returned without its value,
/// because the warning about it needs only its name.
pub(super) fn etcd_variables(env: &Env) -> Result<BTreeMap<String, String>> {
    let mut variables = BTreeMap::new();
    for (name, value) in env {
        let Some(name) = name.to_str() else { continue };
        // etcd reads ETCD_UNSUPPORTED_ARCH on platforms that it does not support officially; it has no meaning here.
        if name.starts_with("ETCD_") && name != "ETCD_UNSUPPORTED_ARCH" && !value.is_empty() {
            let value = if flag_of_variable(name).is_some() { utf8(value.clone(), name)? } else { String::new() };
            variables.insert(name.to_owned(), value);
        }
    }
    Ok(variables)
}

/// The flag that a variable sets, and whether the variable uses a deprecated name. Of the two flags that are not settings, only
/// `--config-file` has a variable: `ETCD_VERSION` sets no flag.
pub(super) fn flag_of_variable(variable: &str) -> Option<(&'static Flag<ServerSettings>, bool)> {
    let name = variable.strip_prefix("ETCD_").filter(|name| !name.contains(|c: char| c.is_ascii_lowercase() || c == '-'))?;
    server_flags::find(&name.to_ascii_lowercase().replace('_', "-"))
        .filter(|(flag, _)| !matches!(flag.effect, FlagEffect::Command) || flag.name == "config-file")
}

/// Returns the assignments for the variables that are not overridden by a flag. Adds a note for every variable.
pub(super) fn from_env(variables: BTreeMap<String, String>, flags: &[Assignment], notes: &mut Vec<Note>) -> Vec<Assignment> {
    let mut assignments: BTreeMap<&'static str, Assignment> = BTreeMap::new();
    for (variable, value) in variables {
        let Some((flag, is_deprecated)) = flag_of_variable(&variable) else {
            notes.push(Note::warning(format!("unrecognized environment variable {variable}")));
            continue;
        };
        if let Some(winner) = flags.iter().rev().find(|assignment| assignment.flag.name == flag.name) {
            notes.push(Note::warning(format!("environment variable {variable} is shadowed by flag {}", winner.source)));
            continue;
        }
        notes.push(Note::info(format!("recognized and used environment variable {variable}")));
        // The current name takes precedence over the deprecated one, regardless of their sort order.
        if !is_deprecated || !assignments.contains_key(flag.name) {
            assignments.insert(flag.name, Assignment { flag, source: variable, value, is_deprecated });
        }
    }
    assignments.into_values().collect()
}

/// Stores the values in order, and adds warnings to `notes`, for example for an ignored flag or a deprecated name. `refuse` is called with
/// the error of each invalid or unsupported value. It returns `Ok` to go on, or an error to stop.
pub(super) fn apply(
    settings: &mut ServerSettings,
    notes: &mut Vec<Note>,
    assignments: &[Assignment],
    refuse: &mut dyn FnMut(Error) -> Result<()>,
) -> Result<()> {
    for (at, Assignment { flag, source, value, is_deprecated }) in assignments.iter().enumerate() {
        flag.apply(settings, source, value).or_else(&mut *refuse)?;
        // An unsupported flag is refused unless it has its default value. Only a flag's last value is checked, because it overrides the
        // earlier ones.
        let is_last_value = assignments[at + 1..].iter().all(|later| later.flag.name != flag.name);
        if is_last_value {
            flag.check_supported(source, value).or_else(&mut *refuse)?;
        }
        if let FlagEffect::Ignored(why) = flag.effect
            && !flag.is_default(value)
        {
            notes.push(Note::warning(format!("{source} is ignored: {why}")));
        }
        if matches!(flag.effect, FlagEffect::Set(_)) && flag.kind.is_negative_duration(value) {
            notes.push(Note::warning(format!("{source} is negative; using 0 instead")));
        }
        settings.mentions.extend(Mention::of_assignment(flag.name, source));
        if *is_deprecated {
            notes.push(Note::warning(format!("{source} is deprecated; use {}", flag.name)));
        }
    }
    Ok(())
}
