//! The command line, environment variables and configuration file of the binary, compatible with etcd's.
//!
//! [`parse`] turns arguments, variables and a file reader into an [`Invocation`], which the binary executes. Parsing changes no file, does
//! not read the clock or the process environment, and does not panic on any input. Some commands, such as `import` and `restore`, do
//! inspect the directories that they are given.
//!
//! ```
//! use quorate::internals::cli::{Invocation, parse};
//!
//! let args = ["--name=node-1", "-election-timeout", "2000", "--pre-vote=false"].map(Into::into);
//! let env = [("ETCD_NAME".into(), "shadowed".into()), ("ETCD_MAX_TXN_OPS".into(), "256".into())];
//! let Invocation::Run(run) = parse(args, env, |_| unreachable!("no file is named"))? else { panic!("unexpected command") };
//! assert_eq!((run.config.name.as_str(), run.config.max_txn_ops, run.config.pre_vote), ("node-1", 256, false));
//!
//! let error = parse(["--nmae=x".into()], [], |_| unreachable!()).unwrap_err().to_string();
//! assert!(error.contains("--nmae"));
//! # Ok::<(), quorate::Error>(())
//! ```
//!
//! # Precedence
//! As in etcd, a configuration file, named by `--config-file` or `ETCD_CONFIG_FILE`, replaces all flags and variables, except those for the
//! root password. The flags must still be well-formed. Without a file, a flag takes precedence over its variable, and a variable over the
//! default. For a repeated flag the last value wins. An empty variable counts as unset.
//!
//! # Differences from etcd
//! - Every invalid flag, variable, file or combination exits with 2; etcd exits with 1 for some of them.
//! - A variable that is overridden by a flag causes a warning; etcd refuses to start, contrary to its own documentation.
//! - An unknown key in a file causes a warning, and a second YAML document is refused; etcd ignores both silently.
//! - A value that etcd accepts at startup but cannot work with, such as a negative duration, is replaced and causes a warning.
//! - `--listen-client-urls` without `--advertise-client-urls` is always accepted; etcd accepts this in a file, but not in flags or
//!   variables.
//! - Flags for features that are not supported are rejected; see `server_flags.rs` for the rule.

mod args;
mod assignments;
mod backup;
mod cluster;
mod cluster_admin;
mod commands;
mod corrections;
mod diagnostics;
mod embed;
mod feature_gates;
mod flag;
mod import;
mod inspect;
mod log;
mod log_config;
mod man;
mod mention;
mod node;
mod protections;
mod proxy;
mod server_flags;
mod settings;
mod slips;
mod status;
mod test_server;
#[cfg(test)]
mod tests;
mod tracing_config;
mod yaml;

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::io;
use std::path::Path;

use clap::ArgMatches;

use crate::config::tls::is_private_key;
use crate::config::{Config, StandaloneOptions};
use crate::error::{Error, Result};
use crate::util::small_file;
use args::{Env, Matched, match_args, required, utf8};
use assignments::{ServerArgs, apply, etcd_variables, flag_of_variable, from_env};
pub use backup::{BackupCommand, RestoreCommand};
pub use cluster::{AccessFlags, ClusterSource};
pub use cluster_admin::{ClusterCommand, ClusterOperation};
pub use diagnostics::{TopCommand, UsageCommand};
pub use log::PrintLog;
pub use log_config::{LogConfig, LogFormat, LogLevel, LogOutput, LogRotation};
pub use node::NodeCommand;
pub use proxy::ProxyCommand;
use settings::ServerSettings;
pub use status::StatusCommand;
pub use test_server::TestServerCommand;
pub use tracing_config::TracingConfig;
pub(crate) use yaml::{PlainEntry, plain_entries};

pub(crate) const CONFIG_FILE_IS_KEY: &str = "the configuration file is set to a key; set the path of a YAML or JSON file";

const CONFIG_FILE_BYTES_MAX: u64 = 1024 * 1024;

/// Any command of the binary.
#[derive(Clone, Debug)]
pub enum Invocation {
    /// Print this text on standard output and exit with 0.
    Print(String),
    /// Run a server.
    Run(Box<Run>),
    /// Print the requests in a member's log, and exit.
    PrintLog(PrintLog),
    /// Make or list backups, or inspect, check or export a data directory, and exit.
    Backup(BackupCommand),
    /// Restore a backup as a member of a new cluster, and exit.
    Restore(Box<RestoreCommand>),
    /// Run a node in embedded mode.
    Embed,
    /// Manage the nodes of a cluster in embedded mode.
    Node(NodeCommand),
    /// Run a proxy.
    Proxy(Box<ProxyCommand>),
    /// Run a test server.
    TestServer(Box<TestServerCommand>),
    /// Show the status of a cluster.
    Status(StatusCommand),
    /// Shrink or recover a cluster of standalone members.
    Cluster(Box<ClusterCommand>),
    /// Show the prefixes and keys that fill a cluster.
    Usage(UsageCommand),
    /// Show the clients and requests that load a cluster.
    Top(TopCommand),
}

/// A server to run.
#[derive(Clone, Debug)]
pub struct Run {
    /// The server's validated configuration.
    pub config: Config,
    /// Where and how to log.
    pub log: LogConfig,
    /// Messages to log, in order, about where the configuration came from. They omit the values, which may be secret.
    pub notes: Vec<Note>,
    /// The settings that only the binary acts on.
    pub standalone: StandaloneOptions,
}

/// A message about the configuration, for the log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Note {
    /// Whether the message is logged as a warning rather than as info.
    pub is_warning: bool,
    /// The message.
    pub text: String,
}

impl Note {
    fn warning(text: String) -> Self {
        Note { is_warning: true, text }
    }

    fn info(text: String) -> Self {
        Note { is_warning: false, text }
    }
}

/// The command line that prints the help for an invocation with this first argument.
pub fn help_command(first_arg: &OsStr) -> String {
    commands::tree().find_subcommand(first_arg).map_or_else(|| "quorate --help".into(), |command| format!("quorate {command} --help"))
}

/// Parses the arguments (without the program's name) and the variables; `read_file` reads the configuration file, if one is named.
///
/// # Errors
/// [`Error::Config`], whose text names the flag, variable or key, its value, and the valid values. The binary exits with 2.
pub fn parse(
    args: impl IntoIterator<Item = OsString>,
    env: impl IntoIterator<Item = (OsString, OsString)>,
    read_file: impl FnOnce(&Path) -> io::Result<String>,
) -> Result<Invocation> {
    let args = args.into_iter().map(|arg| utf8(arg, "argument")).collect::<Result<Vec<_>>>()?;
    let env = &Vec::from_iter(env);
    // The deprecated `experimental-` names of flags are declared to clap only if they occur in `args`.
    let matches = match match_args(commands::tree().args(ServerArgs::deprecated_flags(&args)), &args)? {
        // `quorate -h` gets the short help. If the first argument is a subcommand instead of a flag, `-h` gets clap's help.
        Matched::Help(_) if args.iter().any(|arg| arg == "-h") && args[0].starts_with('-') => {
            return Ok(Invocation::Print(commands::short_help()));
        }
        Matched::Help(text) => return Ok(Invocation::Print(text)),
        Matched::Command(matches) => matches,
    };
    Ok(match matches.subcommand() {
        Some(("status", matches)) => Invocation::Status(status::parse(matches, env)?),
        Some(("usage", matches)) => Invocation::Usage(diagnostics::parse_usage(matches, env)?),
        Some(("top", matches)) => Invocation::Top(diagnostics::parse_top(matches, env)?),
        Some(("embed", _)) => Invocation::Embed,
        Some(("node", matches)) => Invocation::Node(node::parse(matches)?),
        Some(("cluster", matches)) => Invocation::Cluster(Box::new(cluster_admin::parse(matches, env, read_file)?)),
        Some(("grpc-proxy", matches)) => Invocation::Proxy(Box::new(proxy::parse(matches)?)),
        Some(("test-server", matches)) => test_server::parse(matches)?,
        Some(("backup", matches)) => Invocation::Backup(backup::parse_backup(matches, env)?),
        Some(("inspect", matches)) => Invocation::Backup(inspect::parse(matches)?),
        Some(("restore", matches)) => Invocation::Restore(Box::new(backup::parse_restore(matches)?)),
        Some(("import", matches)) => import::parse_import(matches, env, read_file)?,
        Some(("export", matches)) => Invocation::Backup(import::parse_export(matches)),
        Some(("log", matches)) => Invocation::PrintLog(log::parse(matches)?),
        Some(("completions", matches)) => Invocation::Print(commands::completions(&required::<String>(matches, "SHELL"))?),
        Some(("man", _)) => Invocation::Print(man::page()),
        Some(("version", _)) => Invocation::Print(commands::version()),
        _ => parse_server(&matches, env, read_file)?,
    })
}

fn parse_server(matches: &ArgMatches, env: &Env, read_file: impl FnOnce(&Path) -> io::Result<String>) -> Result<Invocation> {
    let args = ServerArgs::parse(matches)?;
    if args.wants_version {
        return Ok(Invocation::Print(commands::version()));
    }
    let mut settings = ServerSettings::default();
    let mut notes = Vec::new();
    // `Err`, used as a function, stops at the first invalid value.
    load_settings(args, env, read_file, &mut settings, &mut notes, &mut Err)?;
    Ok(Invocation::Run(Box::new(Run { config: settings.config, log: settings.log, notes, standalone: settings.standalone })))
}

/// Reads and validates a server's settings. `refuse` is called with the error for each invalid value: it returns `Err` to stop, or `Ok` to
/// go on.
fn load_settings(
    args: ServerArgs,
    env: &Env,
    read_file: impl FnOnce(&Path) -> io::Result<String>,
    settings: &mut ServerSettings,
    notes: &mut Vec<Note>,
    refuse: &mut dyn FnMut(Error) -> Result<()>,
) -> Result<()> {
    read_settings(args, env, read_file, settings, notes, refuse)?;
    // Replace the values that etcd accepts but that cannot work, with a warning for each.
    corrections::correct(settings, notes);
    settings.configure_rotation(notes)?;
    // With `--restore=auto`, warn if there is no continuous backup. The flags' names are for the message.
    if settings.standalone.restores {
        notes.extend(
            settings.standalone.backup.self_restore_warning(["restore", "backup-continuous", "backup-schedule"]).map(Note::warning),
        );
    }

    settings.log.validate()?;
    settings.config.validate()?;
    protections::check(settings, env)?;
    settings.standalone.validate(&settings.config)
}

/// The first half of [`load_settings`]: stores the values, and checks each one by itself, but does not validate the settings as a whole.
fn read_settings(
    ServerArgs { assignments, config_file, .. }: ServerArgs,
    env: &Env,
    read_file: impl FnOnce(&Path) -> io::Result<String>,
    settings: &mut ServerSettings,
    notes: &mut Vec<Note>,
    refuse: &mut dyn FnMut(Error) -> Result<()>,
) -> Result<()> {
    notes.extend(env.iter().filter_map(protections::warn_of_prefix));

    let mut variables = etcd_variables(env)?;
    let file_variable = variables.remove("ETCD_CONFIG_FILE");
    match config_file.or(file_variable) {
        // The user has given the contents of a key in place of a path. The messages below would print it.
        Some(path) if is_private_key(Path::new(&path)) => return Err(Error::Config(CONFIG_FILE_IS_KEY.into())),
        Some(path) => {
            notes.push(Note::info(format!(
                "loaded server configuration, other configuration command line flags and environment variables will be ignored if provided: {path}"
            )));

            // The file replaces all flags and variables, except those for the root password: ignoring them would leave the store without
            // authentication.
            let (password_variables, variables): (BTreeMap<_, _>, _) =
                variables.into_iter().partition(|(name, _)| name.starts_with("ETCD_ROOT_PASSWORD"));
            let (password_flags, assignments): (Vec<_>, _) =
                assignments.into_iter().partition(|given| given.flag.name.starts_with("root-password"));
            // The flags come last, so that they take precedence.
            let mut passwords = from_env(password_variables, &password_flags, notes);
            passwords.extend(password_flags);
            apply(settings, notes, &passwords, refuse)?;

            let flags = assignments.iter().map(|assignment| assignment.source.as_str());
            let ignored: Vec<&str> =
                flags.chain(variables.keys().filter(|name| flag_of_variable(name).is_some()).map(String::as_str)).collect();
            if !ignored.is_empty() {
                notes.push(Note::warning(format!("ignored because a configuration file is set: {}", ignored.join(", "))));
            }

            let by_flag = assignments.iter().filter(|given| given.flag.name == "data-dir").map(|given| (&*given.source, &given.value));
            let given = by_flag.chain(variables.get("ETCD_DATA_DIR").map(|dir| ("ETCD_DATA_DIR", dir)));
            settings.standalone.ignored_data_dirs = given.map(|(source, dir)| (source.into(), dir.into())).collect();

            let text =
                read_file(Path::new(&path)).map_err(|err| Error::Config(format!("cannot read the configuration file {path:?}: {err}")))?;
            let mut load = || {
                let (assignments, unknown_keys) = yaml::assignments(&text, settings)?;
                notes.extend(unknown_keys);
                apply(settings, notes, &assignments, refuse)
            };
            load().map_err(|error| match error {
                Error::Config(text) => Error::Config(format!("{text} (in {path})")),
                other => other,
            })?;
        }
        None => {
            let mut all = from_env(variables, &assignments, notes);
            all.extend(assignments);
            apply(settings, notes, &all, refuse)?;
        }
    }
    settings.mentions.extend(env.iter().filter_map(mention::Mention::of_variable));
    Ok(())
}

/// Reads a configuration file, for [`parse`].
///
/// # Errors
/// I/O errors, also if the file is not text or is larger than 1 MiB.
pub fn read_config_file(path: &Path) -> io::Result<String> {
    small_file::read_text(path, CONFIG_FILE_BYTES_MAX)
}
