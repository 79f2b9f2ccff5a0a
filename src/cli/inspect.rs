//! The command `quorate inspect`.

use std::path::PathBuf;

use clap::{ArgMatches, Command};

use super::args::{read_flags, values};
use super::backup::BackupCommand;
use super::flag::{self, Flag, FlagEffect, ValueKind, boolean, operand, path, set};
use crate::config::InspectOptions;
use crate::error::{Error, Result};

const DESCRIPTION: &str =
    "Verify the data directory of a stopped member or embedded node, and report the damage, what is recoverable, and \
what to do next. The directory is not modified. The exit code is 1 if anything is damaged.

It needs space for a copy of the state: next to the --save file, or else in TMPDIR.";

#[derive(Default)]
struct InspectFlags {
    data_dir: Option<PathBuf>,
    wal_dir: Option<PathBuf>,
    save: Option<PathBuf>,
    salvage: bool,
    json: bool,
}

#[rustfmt::skip]
static FLAGS: &[Flag<InspectFlags>] = &[
    set!("Flags", "data-dir", ValueKind::Text, "", "Path of the data directory.", data_dir = path),
    set!("Flags", "wal-dir", ValueKind::Text, "", "Path of the log's directory. Empty: the one used at the member's last start.", wal_dir = path),
    set!("Flags", "save", ValueKind::Text, "", "Save the recoverable data to this new file, as a backup for `quorate restore`.", save = path),
    set!("Flags", "salvage", ValueKind::Bool, "false", "Recover the intact part of a damaged state, and report which keys may be stale or missing.", salvage = boolean),
    set!("Flags", "json", ValueKind::Bool, "false", "Print a JSON object.", json = boolean),
];

pub(super) fn command() -> Command {
    Command::new("inspect")
        .about("Verify a stopped member's data directory, and report what is recoverable.")
        .long_about(DESCRIPTION)
        .arg(operand("DIR", "The data directory, in place of --data-dir.").required(false))
        .args(flag::args(FLAGS))
}

pub(super) fn parse(matches: &ArgMatches) -> Result<BackupCommand> {
    let InspectFlags { data_dir, wal_dir, save, salvage, json } = read_flags(matches, FLAGS)?;
    // The directory is given either by the flag or as the operand, but not by both.
    let data_dir = data_dir.xor(values(matches, "DIR").next().map(PathBuf::from));
    let data_dir = data_dir.ok_or_else(|| Error::Config("`quorate inspect` needs one directory: --data-dir DIR".into()))?;
    Ok(BackupCommand::Inspect { options: InspectOptions { data_dir, wal_dir, save, salvage }, json })
}
