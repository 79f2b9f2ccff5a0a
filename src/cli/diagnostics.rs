//! Defines and parses the command lines of `quorate usage` and `quorate top`.

use std::time::Duration;

use clap::{Arg, ArgMatches, Command};

use super::args::{Env, apply, values};
use super::cluster::{self, AccessFlags, ClusterSource};
use super::flag::{self, Flag, FlagEffect, Parsed, ValueKind, boolean, set, uint};
use crate::config::parse_duration;
use crate::error::Result;
use crate::telemetry::sampler::DURATION_MAX;

/// A request for the space that the keys of a cluster take.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UsageCommand {
    /// Where to look for the cluster.
    pub cluster: ClusterSource,
    /// The flags for logging in to it.
    pub access: AccessFlags,
    /// Only keys with this prefix are counted. It may have the escapes that reports use, such as `\xff`.
    pub prefix: String,
    /// The number of path segments after the prefix by which keys are grouped.
    pub depth: u32,
    /// Whether to print a JSON object instead of text.
    pub json: bool,
}

/// A request for a sample of a cluster's load.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TopCommand {
    /// Where to look for the cluster.
    pub cluster: ClusterSource,
    /// The flags for logging in to it.
    pub access: AccessFlags,
    /// How long to sample.
    pub duration: Duration,
    /// The number of path segments by which keys are grouped.
    pub depth: u32,
    /// Whether to print a JSON object instead of text.
    pub json: bool,
}

const USAGE_DESCRIPTION: &str = "Show the keys, current bytes and bytes of history of the largest prefixes, the largest and the most \
rewritten keys, and how much a compaction would free. One member reads its history for this, even if the quota is used up. If \
authentication is enabled, the user needs the role root.";

const TOP_DESCRIPTION: &str = "Sample all members for some seconds, and show their requests, bytes, time, deletions, watches and events: \
by client, and by method and prefix. If authentication is enabled, the user needs the role root.";

struct ReportFlags {
    depth: u32,
    duration: Duration,
    json: bool,
}

#[rustfmt::skip]
static FLAGS: &[Flag<ReportFlags>] = &[
    set!("Flags", "depth", ValueKind::Number, "2", "Group keys by this many slash-separated path segments.", depth = depth),
    set!("Flags", "json", ValueKind::Bool, "false", "Print a JSON object.", json = boolean),
];

static TOP_FLAGS: &[Flag<ReportFlags>] =
    &[set!("Flags", "duration", ValueKind::Duration, "5s", "How long to sample.", duration = duration)];

fn depth(value: &str) -> Parsed<u32> {
    Some(uint(value)?).filter(|depth| *depth > 0).ok_or_else(|| "it must be at least 1".into())
}

fn duration(value: &str) -> Parsed<Duration> {
    let is_valid = |duration: &Duration| (Duration::from_millis(1)..=DURATION_MAX).contains(duration);
    Some(parse_duration(value)?).filter(is_valid).ok_or_else(|| format!("it must be between 1ms and {DURATION_MAX:?}"))
}

pub(super) fn commands() -> [Command; 2] {
    let prefix = Arg::new("PREFIX").help(r"Count only the keys with this prefix. It may have escapes such as \xff, as in the output.");
    let usage = Command::new("usage").about("Show the prefixes and keys that fill the store.").long_about(USAGE_DESCRIPTION);
    let top = Command::new("top").about("Show the clients and requests that load the cluster.").long_about(TOP_DESCRIPTION);
    [usage.arg(prefix), top.args(flag::args(TOP_FLAGS))]
        .map(|command| command.args(flag::args(FLAGS)).args(cluster::args()).args(cluster::access_args()).after_help(cluster::NOTES))
}

/// Parses the flags of either command. `usage` has no `--duration`, so that field keeps its default there.
fn parse_flags(matches: &ArgMatches) -> Result<ReportFlags> {
    let mut flags = ReportFlags { depth: 2, duration: Duration::from_secs(5), json: false };
    apply(matches, FLAGS, &mut flags)?;
    apply(matches, TOP_FLAGS, &mut flags)?;
    Ok(flags)
}

pub(super) fn parse_usage(matches: &ArgMatches, env: &Env) -> Result<UsageCommand> {
    let ReportFlags { depth, json, .. } = parse_flags(matches)?;
    let (cluster, access) = cluster::parse_with_access(matches, env)?;
    Ok(UsageCommand { cluster, access, prefix: values(matches, "PREFIX").collect(), depth, json })
}

pub(super) fn parse_top(matches: &ArgMatches, env: &Env) -> Result<TopCommand> {
    let ReportFlags { depth, duration, json } = parse_flags(matches)?;
    let (cluster, access) = cluster::parse_with_access(matches, env)?;
    Ok(TopCommand { cluster, access, duration, depth, json })
}
