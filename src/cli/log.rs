//! The command `quorate log`.
//!
//! ```
//! use quorate::internals::cli::{Invocation, parse};
//!
//! let args = ["log", "--data-dir=/var/lib/q", "--from", "17", "--json"].map(Into::into);
//! let Invocation::PrintLog(print) = parse(args, [], |_| unreachable!())? else { panic!("unexpected command") };
//! assert_eq!((print.wal_dir.to_str(), print.from, print.json), (Some("/var/lib/q/member/wal"), 17, true));
//! # Ok::<(), quorate::Error>(())
//! ```

use std::path::PathBuf;

use clap::{ArgMatches, Command};

use super::args::read_flags;
use super::flag::{self, Flag, FlagEffect, ValueKind, boolean, path, set, uint};
use crate::error::{Error, Result};

/// A log to print.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PrintLog {
    /// The directory that holds the log's segments.
    pub wal_dir: PathBuf,
    /// The index of the first entry to print. Entries that were truncated are skipped.
    pub from: u64,
    /// Whether to print a JSON object for each entry instead of a line for each request.
    pub json: bool,
}

const DESCRIPTION: &str = "Print the requests in a member's write-ahead log, in the order in which they are applied. The member may be \
running; nothing is modified.

A line has the index and term of the entry, and one request. All requests of an entry were written to the log together. They are applied one \
after the other, and may be rejected then; the log does not show that. A line separates the committed entries from those that may still be \
replaced.";

#[derive(Default)]
struct LogFlags {
    data_dir: Option<PathBuf>,
    wal_dir: Option<PathBuf>,
    from: u64,
    json: bool,
}

#[rustfmt::skip]
static FLAGS: &[Flag<LogFlags>] = &[
    set!("Flags", "data-dir", ValueKind::Text, "", "Path of the data directory of a member, or of an embedded server.", data_dir = path),
    set!("Flags", "wal-dir", ValueKind::Text, "", "Path of the log's directory, if it has moved since the member's last start.", wal_dir = path),
    set!("Flags", "from", ValueKind::Number, "0", "Index of the first entry to print.", from = uint),
    set!("Flags", "json", ValueKind::Bool, "false", "Print a JSON object for each entry. Bytes that are not printable ASCII are written as \\xNN, and a backslash as \\\\.", json = boolean),
];

pub(super) fn command() -> Command {
    Command::new("log").about("Print the requests in a member's write-ahead log.").long_about(DESCRIPTION).args(flag::args(FLAGS))
}

pub(super) fn parse(matches: &ArgMatches) -> Result<PrintLog> {
    let LogFlags { data_dir, wal_dir, from, json } = read_flags(matches, FLAGS)?;
    let wal_dir = wal_dir.or_else(|| Some(data_dir?.join("member").join("wal")));
    let wal_dir = wal_dir.ok_or_else(|| Error::Config("`quorate log` needs --data-dir".into()))?;
    Ok(PrintLog { wal_dir, from, json })
}
