//! The settings of a server, from flags, environment variables or the configuration file.
//!
//! Each source yields [`Assignment`]s: the flag, the value as text, and how the user wrote it. [`apply`] stores them, so that a value is
//! parsed by the same code wherever it comes from.

use std::collections::BTreeMap;
use std::ffi::OsString;

use super::args::{Arg, Args, utf8};
use super::flag::{Flag, FlagEffect, invalid};
use super::log_config::{LogConfig, ROTATION_JSON};
use super::{Note, help, server_flags};
use crate::config::Config;
use crate::error::{Error, Result};

/// The settings that flags control.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct ServerSettings {
    pub config: Config,
    pub log: LogConfig,
    /// The text of `log-rotation-config-json`, which is used only if rotation is enabled.
    pub rotation_json: String,
}

impl Default for ServerSettings {
    fn default() -> Self {
        // Derive the thread count from the CPU count, because the binary does not share its CPUs with a host program.
        ServerSettings {
            config: Config { threads: 0, ..Config::default() },
            log: LogConfig::default(),
            rotation_json: ROTATION_JSON.into(),
        }
    }
}

impl ServerSettings {
    /// # Errors
    /// `Config`, if rotation is enabled and its settings are malformed.
    pub fn configure_rotation(&mut self, notes: &mut Vec<Note>) -> Result<()> {
        if self.log.rotation.is_enabled {
            let unknown = self.log.rotation.configure(&self.rotation_json);
            let unknown = unknown.map_err(|why| invalid("log-rotation-config-json", &self.rotation_json, &why))?;
            notes.extend(unknown.iter().map(|name| Note::warning(format!("unknown key in log-rotation-config-json, ignored: {name}"))));
        }
        Ok(())
    }
}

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
    /// The text to print instead of starting a server.
    pub print: Option<String>,
    pub assignments: Vec<Assignment>,
    pub config_file: Option<String>,
}

impl ServerArgs {
    pub fn parse(args: impl Iterator<Item = OsString>) -> Result<ServerArgs> {
        let mut parsed = ServerArgs::default();
        let mut wants_version = false;
        // Values are also parsed here, so that an invalid flag is reported even if a configuration file overrides it.
        let mut discarded = ServerSettings::default();
        let mut args = Args(args);
        while let Some(arg) = args.next()? {
            let (name, value) = match arg {
                Arg::Flag { name, value } => (name, value),
                Arg::Word(word) if word == "--" => match args.next_text()? {
                    Some(next) => return Err(unexpected(&next)),
                    None => break,
                },
                Arg::Word(word) => return Err(unexpected(&word)),
            };
            if matches!(name.as_str(), "help" | "h") {
                return Ok(ServerArgs { print: Some(help::help()), ..ServerArgs::default() });
            }
            let Some((flag, is_deprecated)) = server_flags::find(&name) else {
                let suggestion = server_flags::nearest(&name).map(|name| format!("; did you mean --{name}?")).unwrap_or_default();
                return Err(Error::Config(format!("unknown flag --{name}{suggestion}")));
            };
            let (source, value) = (format!("--{name}"), args.value(&name, flag.kind, value)?);
            flag.apply(&mut discarded, &source, &value)?;
            match (&flag.effect, flag.name) {
                (FlagEffect::Command, "config-file") => parsed.config_file = Some(value).filter(|path| !path.is_empty()),
                (FlagEffect::Command, _) => wants_version = flag.kind.same(&value, "true"),
                _ => parsed.assignments.push(Assignment { flag, source, value, is_deprecated }),
            }
        }
        parsed.print = wants_version.then(help::version);
        Ok(parsed)
    }
}

/// Returns the error for an argument that is neither a flag nor a command.
fn unexpected(arg: &str) -> Error {
    match arg {
        "gateway" => Error::Config(format!("etcd's command {arg} is not supported: use grpc-proxy, or put a TCP load balancer in front")),
        _ => Error::Config(format!("unexpected argument {arg:?}; a flag starts with a dash, and a boolean flag is set with --flag=false")),
    }
}

/// The variables that begin with `ETCD_` and are not empty, sorted.
pub(super) fn etcd_variables(env: impl IntoIterator<Item = (OsString, OsString)>) -> Result<BTreeMap<String, String>> {
    let mut variables = BTreeMap::new();
    for (name, value) in env {
        let Ok(name) = name.into_string() else { continue };
        // etcd reads ETCD_UNSUPPORTED_ARCH on platforms that it does not support officially; it has no meaning here.
        if name.starts_with("ETCD_") && name != "ETCD_UNSUPPORTED_ARCH" && !value.is_empty() {
            let value = if flag_of_variable(&name).is_some() { utf8(value, &name)? } else { String::new() };
            variables.insert(name, value);
        }
    }
    Ok(variables)
}

/// The flag that a variable sets, and whether the variable uses a deprecated name.
pub(super) fn flag_of_variable(variable: &str) -> Option<(&'static Flag<ServerSettings>, bool)> {
    let name = variable.strip_prefix("ETCD_").filter(|name| !name.contains(|c: char| c.is_ascii_lowercase() || c == '-'))?;
    server_flags::find(&name.to_ascii_lowercase().replace('_', "-"))
        .filter(|(flag, _)| !matches!(flag.effect, FlagEffect::Command) || flag.name == "config-file")
}

/// Returns the assignments for the variables that are not overridden by a flag.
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

/// Stores the values in order, and adds a note for each flag that is ignored or given by a deprecated name.
pub(super) fn apply(settings: &mut ServerSettings, notes: &mut Vec<Note>, assignments: &[Assignment]) -> Result<()> {
    for (at, Assignment { flag, source, value, is_deprecated }) in assignments.iter().enumerate() {
        flag.apply(settings, source, value)?;
        if assignments[at + 1..].iter().all(|later| later.flag.name != flag.name) {
            flag.check_supported(source, value)?;
        }
        if let FlagEffect::Ignored(why) = flag.effect
            && !flag.is_default(value)
        {
            notes.push(Note::warning(format!("{source} is ignored: {why}")));
        }
        if matches!(flag.effect, FlagEffect::Set(_)) && flag.kind.is_negative_duration(value) {
            notes.push(Note::warning(format!("{source} is negative; using 0 instead")));
        }
        if *is_deprecated {
            notes.push(Note::warning(format!("{source} is deprecated; use {}", flag.name)));
        }
    }
    Ok(())
}
