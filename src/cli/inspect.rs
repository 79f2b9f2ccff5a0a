//! The command `quorate inspect`.

use std::ffi::OsString;
use std::path::PathBuf;

use super::args::parse_command;
use super::backup::BackupCommand;
use super::flag::{Flag, FlagEffect, ValueKind, boolean, describe, path, set};
use crate::config::InspectOptions;
use crate::error::{Error, Result};

const USAGE: &str = "Usage:

  quorate inspect --data-dir DIR [flags]
    Verify the data directory of a stopped member or embedded node, and report the damage, what is recoverable, and what to do next.
    The directory is not modified. The exit code is 1 if anything is damaged.

It needs space for a copy of the state: next to the --save file, or else in TMPDIR.
";

#[derive(Default)]
pub(super) struct InspectFlags {
    data_dir: Option<PathBuf>,
    wal_dir: Option<PathBuf>,
    save: Option<PathBuf>,
    json: bool,
}

#[rustfmt::skip]
pub(super) static FLAGS: &[Flag<InspectFlags>] = &[
    set!("Flags", "data-dir", ValueKind::Text, "", "Path of the data directory.", data_dir = path),
    set!("Flags", "wal-dir", ValueKind::Text, "", "Path of the log's directory. Empty: the one used at the member's last start.", wal_dir = path),
    set!("Flags", "save", ValueKind::Text, "", "Save the recoverable data to this new file, as a backup for `quorate restore`.", save = path),
    set!("Flags", "json", ValueKind::Bool, "false", "Print a JSON object.", json = boolean),
];

pub(super) fn help() -> String {
    format!("{USAGE}{}", describe(FLAGS))
}

/// Parses the arguments after `inspect`; `None` for help.
pub(super) fn parse(args: impl Iterator<Item = OsString>) -> Result<Option<BackupCommand>> {
    let mut flags = InspectFlags::default();
    let Some(operand) = parse_command("inspect", args, FLAGS, &mut flags)? else { return Ok(None) };
    let InspectFlags { data_dir, wal_dir, save, json } = flags;
    let data_dir = data_dir.xor(operand.map(PathBuf::from));
    let data_dir = data_dir.ok_or_else(|| Error::Config("`quorate inspect` needs one directory: --data-dir DIR".into()))?;
    Ok(Some(BackupCommand::Inspect { options: InspectOptions { data_dir, wal_dir, save }, json }))
}
