//! The commands `quorate import` and `quorate export`, and the review of etcd's settings for `import --check`.

use std::ffi::OsString;
use std::io;
use std::path::{Path, PathBuf};

use clap::{Arg, ArgMatches, Command};

use super::args::{Matched, apply, match_args, required, values};
use super::assignments::ServerArgs;
use super::backup::{self, BackupCommand};
use super::flag::{self, Flag, FlagEffect, ValueKind, boolean, operand, set};
use super::server_flags::{self, FLAGS, UNUSED_FLAGS};
use super::settings::ServerSettings;
use super::{Action, load_settings};
use crate::error::{Error, Result};
use crate::etcd_data::has_segments;
use crate::storage::{files, kind};

const IMPORT_DESCRIPTION: &str =
    "Convert an etcd data directory into --data-dir DIR: keys with their history and revisions, leases, users \
and alarms. A server does this by itself when it is started on such a directory. etcd must be stopped; no data is lost even if it crashed. \
ETCD_DIR is not modified, unless it is also DIR: then its files are moved to DIR/old-<time>.

The member keeps its cluster, so import the directory of each member. With --initial-cluster it becomes a member of a new cluster instead: \
then run the command for each new member, with a copy of the same directory.

With --check, change nothing, and report whether a server would convert ETCD_DIR, and with what result. This needs space for the converted \
member in TMPDIR. etcd's settings are checked too: its flags after --, its ETCD_ variables, or its --config-file. The exit code is 0 if the \
move would succeed, 3 if the directory or a setting would be refused, 1 if the check failed, and 2 for a wrong \
command line.";

const EXPORT_DESCRIPTION: &str = "Turn the data directory of a stopped member into etcd's, in place, with all its writes and with the same \
cluster and member IDs. Export every member, then start etcd 3.5 or later with the same flags. The previous member is moved to \
DIR/old-<time>. An interrupted export can be repeated.";

#[derive(Default)]
struct CheckFlags {
    check: bool,
    json: bool,
}

#[rustfmt::skip]
static CHECK_FLAGS: &[Flag<CheckFlags>] = &[
    set!("Flags", "check", ValueKind::Bool, "false", "Report the result of a conversion, and change nothing.", check = boolean),
    set!("Flags", "json", ValueKind::Bool, "false", "With --check: print a JSON object.", json = boolean),
];

pub(super) fn commands() -> [Command; 2] {
    let import = Command::new("import")
        .about("Check or convert an etcd data directory, without starting a member.")
        .long_about(IMPORT_DESCRIPTION)
        .arg(operand("ETCD_DIR", "The data directory of etcd."))
        .arg(Arg::new("ETCD_FLAGS").help("With --check: the flags that etcd runs with.").num_args(0..).last(true))
        .args(flag::args(CHECK_FLAGS))
        .args(backup::restore_args())
        .mut_arg("bump-revision", |arg| arg.default_value("0").help("Must be 0, because an import loses no writes."))
        .mut_arg("mark-compacted", |arg| arg.default_value("false").help("Must be false."));
    let export = Command::new("export")
        .about("Turn a stopped member's data directory into etcd's.")
        .long_about(EXPORT_DESCRIPTION)
        .arg(operand("DIR", "The data directory."));
    [import, export]
}

pub(super) fn parse_export(matches: &ArgMatches) -> BackupCommand {
    BackupCommand::Export { data_dir: required(matches, "DIR") }
}

pub(super) fn parse_import(
    matches: &ArgMatches,
    env: impl IntoIterator<Item = (OsString, OsString)>,
    read_file: impl FnOnce(&Path) -> io::Result<Vec<u8>>,
) -> Result<Action> {
    let mut flags = CheckFlags::default();
    apply(matches, CHECK_FLAGS, &mut flags)?;
    let etcd_dir: PathBuf = required(matches, "ETCD_DIR");
    let etcd_flags: Vec<String> = values(matches, "ETCD_FLAGS").map(str::to_owned).collect();
    if !flags.check && (flags.json || !etcd_flags.is_empty()) {
        return Err(Error::Config("--json, and etcd's flags after --, need --check".into()));
    }
    let command = backup::parse_import(matches, etcd_dir.clone(), flags.check.then(|| etcd_dir.clone()))?;
    kind::refuse_node(&etcd_dir, "it needs no import; start it with `quorate embed`")?;
    if !etcd_dir.join("member").is_dir() {
        kind::check_access(&etcd_dir)?;
        return Err(Error::Config(format!("{} is not the data directory of an etcd: it has no directory `member`", etcd_dir.display())));
    }
    if !flags.check {
        return Ok(Action::Restore(Box::new(command)));
    }
    let mut refused = Vec::new();
    let args = parse_each(&etcd_flags, &mut refused);
    let mut settings = ServerSettings::default();
    let mut notes = Vec::new();
    let loaded = load_settings(args, env, read_file, &mut settings, &mut notes, &mut |error| {
        refused.push(error.to_string());
        Ok(())
    });
    refused.extend(loaded.err().map(|error| error.to_string()));
    let ignored = notes.into_iter().filter(|note| note.is_warning).map(|note| note.text).chain(settings.config.warnings()).collect();

    let mut options = command.options;
    // A copy of the directory may have its own WAL, while the flags name that of the original.
    let is_copy = files::resolved(&etcd_dir) != files::resolved(&settings.config.effective_data_dir());
    let has_own_wal = is_copy && has_segments(&etcd_dir.join("member/wal"));
    if !has_own_wal {
        options.etcd_wal_dir = options.etcd_wal_dir.or(settings.config.wal_dir);
    }
    options.etcd_max_learners = options.etcd_max_learners.max(settings.config.max_learners);
    Ok(Action::Backup(BackupCommand::CheckImport { etcd_dir, options: Box::new(options), refused, ignored, json: flags.json }))
}

/// Parses each of etcd's flags on its own, so that one error does not hide the next. The program's name may come first.
fn parse_each(args: &[String], refused: &mut Vec<String>) -> ServerArgs {
    let mut all = ServerArgs::default();
    let mut rest = if args.first().is_some_and(|first| !first.starts_with('-')) { &args[1..] } else { args };
    while let [first, others @ ..] = rest {
        let takes_value = match server_flags::find(first.trim_start_matches('-')) {
            Some((flag, _)) => !matches!(flag.kind, ValueKind::Bool | ValueKind::Any),
            None => !first.contains('=') && others.first().is_some_and(|next| !next.starts_with('-')),
        };
        let (flag, after) = rest.split_at(1 + usize::from(takes_value && !others.is_empty()));
        rest = after;
        match parse_flag(flag) {
            Ok(parsed) => {
                all.assignments.extend(parsed.assignments);
                all.config_file = parsed.config_file.or(all.config_file);
            }
            Err(error) => refused.push(error.to_string()),
        }
    }
    all
}

fn parse_flag(args: &[String]) -> Result<ServerArgs> {
    let command = Command::new("etcd").no_binary_name(true).args(flag::args(FLAGS)).args(flag::args(UNUSED_FLAGS));
    match match_args(command.args(ServerArgs::deprecated_flags(args)), args)? {
        Matched::Command(matches) => ServerArgs::parse(&matches),
        Matched::Help(_) => Ok(ServerArgs::default()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(flags: &str, file: &'static str) -> Result<BackupCommand> {
        let dir = tempfile::tempdir().unwrap();
        std::fs::create_dir(dir.path().join("member")).unwrap();
        let args = ["import", dir.path().to_str().unwrap()].into_iter().chain(flags.split_whitespace()).map(Into::into);
        let action = crate::cli::parse(args, [("ETCD_MAX_TXN_OPS".into(), "many".into())], |_| Ok(file.into()))?;
        if let Action::Backup(command) = action { Ok(command) } else { panic!("{action:?}") }
    }

    #[test]
    fn every_refused_and_ignored_setting_is_listed() {
        let flags = "--check -- etcd --proxy on --no-such value --name a --wal-dir /w --election-timeout=soon --max-learners 3 --pre-vote";
        let BackupCommand::CheckImport { refused, options, .. } = parse(flags, "").unwrap() else { panic!("not a check") };
        assert_eq!(refused.len(), 4, "{refused:?}");
        for culprit in ["--proxy", "--no-such", "--election-timeout", "ETCD_MAX_TXN_OPS"] {
            assert!(refused.iter().any(|text| text.contains(culprit)), "{culprit}: {refused:?}");
        }
        assert_eq!(options.etcd_wal_dir, Some("/w".into()));
        assert_eq!(options.etcd_max_learners, 3);

        let from_file = parse("--check --json -- --config-file f", "proxy: readonly\nnmae: a\n").unwrap();
        let BackupCommand::CheckImport { refused, ignored, json: true, .. } = from_file else { panic!("not a check with JSON") };
        assert!(matches!(&refused[..], [text] if text.contains("proxy")), "{refused:?}");
        assert!(ignored.iter().any(|text| text.contains("nmae")), "{ignored:?}");
    }

    #[test]
    fn flags_of_the_check_need_it() {
        for flags in ["--data-dir=d --json", "--data-dir=d -- --name=a"] {
            assert!(parse(flags, "").unwrap_err().to_string().contains("need --check"), "{flags}");
        }
    }
}
