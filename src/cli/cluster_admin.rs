//! The commands `quorate cluster shrink` and `quorate cluster recover`.

use std::io;
use std::path::Path;

use clap::{ArgMatches, Command};

use super::args::{Env, apply};
use super::assignments::ServerArgs;
use super::flag::{self, Flag, FlagEffect, ValueKind, boolean, set, text};
use super::settings::ServerSettings;
use super::{read_settings, server_flags};
use crate::config::{Config, StandaloneOptions};
use crate::error::{Error, Result};

/// A command for a cluster of standalone members.
#[derive(Clone, Debug)]
pub struct ClusterCommand {
    /// The settings of a member, of which the list of members, the token, the peer certificates and the data directory are used.
    pub config: Config,
    /// Only the root password is used.
    pub standalone: StandaloneOptions,
    /// An earlier `initial-cluster`, whose members are asked too; empty if unknown.
    pub previous_cluster: String,
    /// The operation.
    pub operation: ClusterOperation,
    /// The name of the *side* to keep, that is, of one version of the data. A recovery needs it if no side has all writes, as after two
    /// clusters have diverged.
    pub keep: Option<String>,
}

/// The operation of a [`ClusterCommand`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClusterOperation {
    /// Remove the members that are not listed.
    Shrink {
        /// Whether to succeed if no member answers.
        allows_unreachable: bool,
    },
    /// Recover from a lost quorum.
    Recover {
        /// Whether to carry out the plan, instead of only showing it.
        is_confirmed: bool,
        /// Whether to ignore the backup store, which may have newer data.
        without_backups: bool,
    },
}

const SHRINK: &str = "Remove the members that are not in initial-cluster, one at a time, while they still run. A majority of the listed \
members must be up. For five minutes, or until this command is run again, only the listed members can join.";

const RECOVER: &str = "Build a new cluster from the surviving member with the newest data, after a majority is lost for good. Members \
with initial-cluster-state=auto join it, and set their old data aside. If no copy has all writes, as after two clusters have \
diverged, the command shows each version of the data, called a side; choose one with --keep.";

const NOTES: &str = "The command calls the members' peer ports. It reads the same ETCD_ variables and configuration file as a member. \
If QUORATE_PREVIOUS_CLUSTER is set to an earlier initial-cluster, it calls those members too. While users are on, it needs root's \
password, or a member's data directory.";

/// The flags of a member that the commands take too.
const MEMBER_FLAGS: [&str; 9] = [
    "config-file",
    "data-dir",
    "root-password-file",
    "initial-cluster",
    "initial-cluster-token",
    "peer-cert-file",
    "peer-key-file",
    "peer-trusted-ca-file",
    "peer-auto-tls",
];

#[derive(Default)]
struct Switches {
    allows_unreachable: bool,
    is_confirmed: bool,
    without_backups: bool,
    keep: String,
}

static SHRINK_FLAGS: &[Flag<Switches>] =
    &[set!("Flags", "allow-unreachable", ValueKind::Bool, "false", "Succeed if no member answers.", allows_unreachable = boolean)];

static RECOVER_FLAGS: &[Flag<Switches>] = &[
    set!("Flags", "yes", ValueKind::Bool, "false", "Recover, instead of only showing the plan.", is_confirmed = boolean),
    set!("Flags", "keep", ValueKind::Text, "", "Keep the side with this name, and give up the writes of the others.", keep = text),
    set!("Flags", "without-backups", ValueKind::Bool, "false", "Do not look for newer data in the backups.", without_backups = boolean),
];

pub(super) fn command() -> Command {
    let subcommand = |name: &'static str, flags: &[Flag<Switches>]| {
        let of_member = flag::args(server_flags::FLAGS).filter(|arg| MEMBER_FLAGS.contains(&arg.get_id().as_str()));
        Command::new(name).args(flag::args(flags)).args(of_member).after_help(NOTES)
    };
    Command::new("cluster")
        .about("Shrink a cluster of standalone members, or recover it from a lost quorum.")
        .subcommand_required(true)
        .subcommand(subcommand("shrink", SHRINK_FLAGS).about("Remove the members not in initial-cluster.").long_about(SHRINK))
        .subcommand(subcommand("recover", RECOVER_FLAGS).about("Recover from a lost quorum, or from a divergence.").long_about(RECOVER))
}

pub(super) fn parse(matches: &ArgMatches, env: &Env, read_file: impl FnOnce(&Path) -> io::Result<String>) -> Result<ClusterCommand> {
    let (name, matches) = matches.subcommand().ok_or_else(|| Error::Config("the command cluster needs shrink or recover".into()))?;
    let mut switches = Switches::default();
    let operation = if name == "shrink" {
        apply(matches, SHRINK_FLAGS, &mut switches)?;
        ClusterOperation::Shrink { allows_unreachable: switches.allows_unreachable }
    } else {
        apply(matches, RECOVER_FLAGS, &mut switches)?;
        ClusterOperation::Recover { is_confirmed: switches.is_confirmed, without_backups: switches.without_backups }
    };

    let previous = env.iter().find(|(name, _)| name.to_str() == Some("QUORATE_PREVIOUS_CLUSTER"));
    let previous_cluster = previous.map(|(_, list)| list.to_string_lossy().into_owned()).unwrap_or_default();

    // The settings are not validated as a whole, because the command may run without a member's name and files. `&mut Vec::new()` discards
    // the notes on the settings, and `&mut Err` makes the first refused value an error.
    let mut settings = ServerSettings::default();
    read_settings(ServerArgs::parse(matches)?, env, read_file, &mut settings, &mut Vec::new(), &mut Err)?;
    Ok(ClusterCommand {
        config: settings.config,
        standalone: settings.standalone,
        previous_cluster,
        operation,
        keep: Some(switches.keep).filter(|name| !name.is_empty()),
    })
}
