//! The commands `quorate import` and `quorate export`, and the review of etcd's settings for `import --check`.
//!
//! An import is parsed as a restore whose source is an etcd data directory. With `--check`, etcd's flags, variables and configuration file
//! also go through the server's own settings loader, so the report lists the settings that a server would refuse or ignore.
//!
//! # Invariants
//! - Parsing changes no file. The caller runs the returned command.
//! - A refused etcd setting is a finding of the check, not a usage error. Findings are collected, so that one run can list them all.

use std::io;
use std::path::{Path, PathBuf};

use clap::{Arg, ArgMatches, Command};

use super::args::{Env, Matched, match_args, read_flags, required, values};
use super::assignments::ServerArgs;
use super::backup::{self, BackupCommand};
use super::flag::{self, Flag, FlagEffect, ValueKind, boolean, operand, set};
use super::server_flags::{self, FLAGS, UNUSED_FLAGS};
use super::settings::ServerSettings;
use super::{Invocation, load_settings};
use crate::config::RestoreOptions;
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

/// The flags that `import` has in addition to those of a restore.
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

/// The result of loading etcd's settings as a server would.
struct SettingsReview {
    settings: ServerSettings,
    /// A message for each setting that a server would refuse.
    refused: Vec<String>,
    /// A message for each setting that a server would ignore or warn about.
    ignored: Vec<String>,
}

/// The definitions of `import` and `export`.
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

/// Parses `quorate import`. `env` and `read_file` supply etcd's variables and configuration file for `--check`.
pub(super) fn parse_import(matches: &ArgMatches, env: &Env, read_file: impl FnOnce(&Path) -> io::Result<String>) -> Result<Invocation> {
    let flags = read_flags(matches, CHECK_FLAGS)?;
    let etcd_dir: PathBuf = required(matches, "ETCD_DIR");
    let etcd_flags: Vec<String> = values(matches, "ETCD_FLAGS").map(str::to_owned).collect();
    if !flags.check && (flags.json || !etcd_flags.is_empty()) {
        return Err(Error::Config("--json, and etcd's flags after --, need --check".into()));
    }

    // A check needs no --data-dir, so default to the source.
    let default_data_dir = flags.check.then(|| etcd_dir.clone());
    let command = backup::parse_import(matches, etcd_dir.clone(), default_data_dir)?;
    require_etcd_dir(&etcd_dir)?;
    if !flags.check {
        return Ok(Invocation::Restore(Box::new(command)));
    }

    let SettingsReview { settings, refused, mut ignored } = review_settings(&etcd_flags, env, read_file);
    let data_dir = settings.config.effective_data_dir();
    // If etcd's settings name another data directory, assume that the checked directory is a copy of it. Point out the difference only if
    // flags were given: without any, `data_dir` may be just the default.
    let is_copy = files::resolved(&etcd_dir) != files::resolved(&data_dir);
    if is_copy && !etcd_flags.is_empty() {
        ignored.push(format!("with these flags a member uses {}, not the directory that was checked; see --data-dir", data_dir.display()));
    }

    let mut options = command.options;
    apply_etcd_settings(&mut options, settings, &etcd_dir, is_copy);
    Ok(Invocation::Backup(BackupCommand::CheckImport { etcd_dir, options: Box::new(options), refused, ignored, json: flags.json }))
}

/// Fails if the directory belongs to an embedded node, or has no `member` directory.
fn require_etcd_dir(etcd_dir: &Path) -> Result<()> {
    kind::refuse_node(etcd_dir, "it needs no import; start it with `quorate embed`")?;
    if !etcd_dir.join("member").is_dir() {
        // `is_dir` is also false if access is denied, which needs a different message.
        kind::check_access(etcd_dir)?;
        return Err(Error::Config(format!("{} is not the data directory of an etcd: it has no directory `member`", etcd_dir.display())));
    }
    Ok(())
}

/// Loads etcd's settings, and collects errors instead of stopping at the first.
fn review_settings(etcd_flags: &[String], env: &Env, read_file: impl FnOnce(&Path) -> io::Result<String>) -> SettingsReview {
    let mut refused = Vec::new();
    let args = parse_etcd_flags(etcd_flags, &mut refused);

    let mut settings = ServerSettings::default();
    let mut notes = Vec::new();
    let loaded = load_settings(args, env, read_file, &mut settings, &mut notes, &mut |error| {
        refused.push(error.to_string());
        Ok(())
    });
    // The callback gets the errors of single values. An error in the file, or in the settings as a whole, ends the loading instead.
    refused.extend(loaded.err().map(|error| error.to_string()));

    let ignored = notes.into_iter().filter(|note| note.is_warning).map(|note| note.text).chain(settings.config.warnings()).collect();
    SettingsReview { settings, refused, ignored }
}

/// Applies the settings of etcd that affect a conversion: its WAL directory and its learner limit.
fn apply_etcd_settings(options: &mut RestoreOptions, settings: ServerSettings, etcd_dir: &Path, is_copy: bool) {
    // etcd's `--wal-dir` names the WAL of the original directory, so ignore it if the checked directory is a copy with a WAL of its own. A
    // WAL directory that was given to `import` itself takes precedence too.
    let has_own_wal = is_copy && has_segments(&etcd_dir.join("member/wal"));
    if !has_own_wal && options.etcd_wal_dir.is_none() {
        options.etcd_wal_dir = settings.config.wal_dir;
    }

    // The learner limit decides the outcome of the membership changes in etcd's WAL. The limit may be given to `import` or in etcd's
    // settings, and the higher value wins.
    options.etcd_max_learners = options.etcd_max_learners.max(settings.config.max_learners);
}

/// Parses each of etcd's flags on its own, so that one error does not hide the next. The program's name may come first.
fn parse_etcd_flags(args: &[String], refused: &mut Vec<String>) -> ServerArgs {
    let mut merged = ServerArgs::default();
    let has_program_name = args.first().is_some_and(|first| !first.starts_with('-'));
    let mut rest = if has_program_name { &args[1..] } else { args };

    while let [first, others @ ..] = rest {
        let has_value = others.first().is_some_and(|next| is_value_of(first, next));
        let (flag, after) = rest.split_at(if has_value { 2 } else { 1 });
        rest = after;

        match parse_flag(flag) {
            Ok(parsed) => {
                merged.assignments.extend(parsed.assignments);
                merged.config_file = parsed.config_file.or(merged.config_file);
            }
            Err(error) => refused.push(error.to_string()),
        }
    }
    merged
}

/// Whether `next` is the value of the flag `arg`, as in `--name a`.
fn is_value_of(arg: &str, next: &str) -> bool {
    match server_flags::find(arg.trim_start_matches('-')) {
        // These two kinds of flags are valid without a value, so they do not take the next argument.
        Some((flag, _)) => !matches!(flag.kind, ValueKind::Bool | ValueKind::Any),
        // The flag is unknown or has the form `--name=value`, so decide by the syntax.
        None => !arg.contains('=') && !next.starts_with('-'),
    }
}

/// Parses one flag and its value. A request for help sets nothing.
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
        if let Invocation::Backup(command) = action { Ok(command) } else { panic!("{action:?}") }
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
        assert!(ignored.iter().any(|text| text.contains("uses default.etcd, not the directory")), "{ignored:?}");
    }

    #[test]
    fn json_and_etcd_flags_require_check() {
        for flags in ["--data-dir=d --json", "--data-dir=d -- --name=a"] {
            assert!(parse(flags, "").unwrap_err().to_string().contains("need --check"), "{flags}");
        }
    }
}
