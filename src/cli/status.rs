//! The command `quorate status`.

use clap::{ArgMatches, Command};

use super::args::{Env, read_flags};
use super::cluster::{self, ClusterSource};
use super::flag::{self, Flag, FlagEffect, ValueKind, boolean, set};
use crate::error::Result;

/// A request for the status of a cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StatusCommand {
    /// Where to look for the cluster.
    pub cluster: ClusterSource,
    /// Whether to print a JSON object instead of text.
    pub json: bool,
}

const DESCRIPTION: &str = "Show whether a cluster is healthy: its problems with their remedies, its members, the space in use and the \
last backup. It needs no quorum, and answers within 3 seconds.

The exit code is 0 if there is no problem, 1 if there is one, and 2 if no member or node has answered.";

#[derive(Default)]
struct StatusFlags {
    json: bool,
}

static FLAGS: &[Flag<StatusFlags>] = &[set!("Flags", "json", ValueKind::Bool, "false", "Print a JSON object.", json = boolean)];

pub(super) fn command() -> Command {
    Command::new("status")
        .about("Show the health of a cluster, and the remedy for each problem.")
        .long_about(DESCRIPTION)
        .args(flag::args(FLAGS))
        .args(cluster::args())
        .after_help(cluster::NOTES)
}

pub(super) fn parse(matches: &ArgMatches, env: &Env) -> Result<StatusCommand> {
    let flags = read_flags(matches, FLAGS)?;
    Ok(StatusCommand { cluster: cluster::parse(matches, env)?, json: flags.json })
}
