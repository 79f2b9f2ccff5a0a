//! Parses the commands `quorate backup` and `quorate restore`, and the flags that `quorate import` shares with `restore`.
//!
//! ```
//! use quorate::internals::cli::{Invocation, parse};
//!
//! let args = ["restore", "q.backup", "--data-dir=/var/lib/q", "--name", "a", "--bump-revision=7"].map(Into::into);
//! let Invocation::Restore(restore) = parse(args, [], |_| unreachable!())? else { panic!("unexpected command") };
//! assert_eq!((restore.file.to_str(), restore.options.name.as_str(), restore.options.bump_revision), (Some("q.backup"), "a", 7));
//! # Ok::<(), quorate::Error>(())
//! ```

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::path::PathBuf;
use std::time::{Duration, SystemTime};

use chrono::DateTime;
use clap::{Arg, ArgMatches, Command};

use super::args::{Env, apply, read_flags, required, values};
use super::cluster::{self, ClusterSource};
use super::flag::{self, Flag, FlagEffect, Parsed, ValueKind, boolean, operand, path, set, text, uint, unsupported, urls};
use crate::config::value::unquoted;
use crate::config::{InspectOptions, RestoreOptions, TlsFiles, Url, parse_duration};
use crate::error::{Error, Result};
use crate::storage::kind;

/// A command that works on backups or on a data directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum BackupCommand {
    /// Back up a running member.
    Save {
        /// Where to store the backup: a directory or a URL.
        dir: PathBuf,
        /// The client URLs of the members.
        endpoints: Vec<Url>,
        /// The number of backups to keep; 0 keeps all.
        keep: usize,
        /// The TLS files for `https` endpoints.
        tls: TlsFiles,
    },
    /// Like `Save`, for the cases that its fields cannot express: the cluster is found through the variables or the directory of an
    /// embedded node, or the backup is encrypted.
    SaveFrom {
        /// Where to store the backup: a directory or a URL.
        dir: PathBuf,
        /// Where to look for the cluster.
        cluster: ClusterSource,
        /// The number of backups to keep; 0 keeps all.
        keep: usize,
        /// The key file to encrypt with.
        key_file: Option<PathBuf>,
    },
    /// List the backups.
    List {
        /// Where the backups are stored: a directory or a URL.
        dir: PathBuf,
        /// Whether to read and verify each backup.
        verify: bool,
        /// Whether to print a JSON object instead of a table.
        json: bool,
    },
    /// As [`List`](Self::List), with a key file.
    ListEncrypted {
        /// Where the backups are stored: a directory or a URL.
        dir: PathBuf,
        /// The key file to decrypt with.
        key_file: PathBuf,
        /// Whether to read and verify each backup.
        verify: bool,
        /// Whether to print a JSON object instead of a table.
        json: bool,
    },
    /// Restore the latest state in a backup store into a temporary directory, and report on it.
    Check {
        /// Where the backups are stored: a directory or a URL.
        dir: PathBuf,
        /// The key file to decrypt with.
        key_file: Option<PathBuf>,
        /// The age of that state beyond which the check fails.
        max_age: Option<Duration>,
        /// Whether to print a JSON object instead of text.
        json: bool,
    },
    /// Create a key file.
    Key {
        /// The new file.
        file: PathBuf,
    },
    /// Verify a data directory, and optionally save its recoverable contents as a backup.
    Inspect {
        /// The directory to inspect, and the file to save to.
        options: InspectOptions,
        /// Whether to print a JSON object instead of text.
        json: bool,
    },
    /// Report whether quorate can take over an etcd data directory, and run with etcd's settings.
    CheckImport {
        /// The data directory of etcd.
        etcd_dir: PathBuf,
        /// The options for [`check_import`](crate::backup::check_import).
        options: Box<RestoreOptions>,
        /// A message for each of etcd's settings that a server would refuse.
        refused: Vec<String>,
        /// A message for each setting that a server would ignore, or warn of.
        ignored: Vec<String>,
        /// Whether to print a JSON object instead of text.
        json: bool,
    },
    /// Turn a member's data directory into etcd's.
    Export {
        /// The data directory.
        data_dir: PathBuf,
    },
}

impl BackupCommand {
    /// The key file that a node or a member with these environment variables would use. It is the default of `--key-file`.
    pub fn default_key_file(env: impl IntoIterator<Item = (OsString, OsString)>) -> Option<PathBuf> {
        let env: BTreeMap<OsString, OsString> = env.into_iter().collect();
        ["KV_BACKUP_KEY_FILE", "ETCD_BACKUP_KEY_FILE"].into_iter().find_map(|name| {
            let value = env.get(&OsString::from(name))?.to_string_lossy();
            Some(unquoted(&value)).filter(|path| !path.is_empty()).map(PathBuf::from)
        })
    }
}

/// A backup to restore.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RestoreCommand {
    /// The backup: a file or its URL. With `--latest`, `--to-revision` or `--to-time`, it may instead be a backup store: the directory or
    /// URL that holds the backups.
    pub file: PathBuf,
    /// The member to restore the backup to.
    pub options: RestoreOptions,
    /// Whether to restore an embedded node, configured by its environment variables. An empty `options.data_dir` then defaults to the data
    /// directory that those variables configure; see [`restore`](crate::embed::restore()) for the other options that apply.
    pub node: bool,
}

const SAVE_DESCRIPTION: &str = "Back up a running member into a directory, and print the path of the backup. It is synced and verified \
before it is listed.

DIR may be a URL: file:///mnt/backups or, if this build has the cargo feature `object-store`, s3://bucket/prefix, gs:// or az://. The \
credentials are then read from environment variables such as AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY, AWS_REGION and AWS_ENDPOINT.

The first reachable member is backed up. If authentication is enabled, the user needs the root role.";

const LIST_DESCRIPTION: &str = "List the backups in a directory or at a URL, with their cluster, and the result of the last backup attempt. \
Each backup and each shipped log is read and verified; the exit code is 1 if one is damaged. The last line says whether \
`quorate restore --latest` would work.";

const CHECK_DESCRIPTION: &str = "Restore the latest state of a backup store into a temporary directory, below TMPDIR, and remove it again. \
Nothing is written to the store, and no cluster is affected. The exit code is 1 if `quorate restore --latest` would fail, or if the state \
is older than --max-age.";

const KEY_DESCRIPTION: &str = "Create a file with a new key for encrypted backups. An existing file is never replaced. Keep a copy outside \
the cluster: without the key, the backups cannot be restored. Requires the cargo feature `encryption`.";

const RESTORE_DESCRIPTION: &str =
    "Restore a backup as a member of a new cluster. The data directory, --data-dir DIR, must not be in use; an \
existing member is moved to DIR/old-<time>. The new cluster gets a new ID. To restore several members, restore the same file on each with \
the same --initial-cluster. If they need a larger --bump-revision, as after an earlier restore, the error names the value.

With --node, restore a node of a cluster in embedded mode. It is configured by the environment variables of `quorate embed`, such as JOIN, \
ADVERTISE_IP and HOSTNAME, and becomes the only server of a new cluster. Once it serves, start the other nodes with their data moved away, \
and they join it. With --rejoin they set their data aside by themselves.";

#[derive(Default)]
struct SaveFlags {
    keep: usize,
    key_file: Option<PathBuf>,
}

#[derive(Default)]
struct ListFlags {
    key_file: Option<PathBuf>,
    no_verify: bool,
    json: bool,
}

#[derive(Default)]
struct CheckFlags {
    key_file: Option<PathBuf>,
    max_age: Option<Duration>,
    json: bool,
}

struct RestoreFlags {
    data_dir: Option<PathBuf>,
    /// `None` unless the flag is given. The default depends on `--bump-revision`.
    mark_compacted: Option<bool>,
    node: bool,
    options: RestoreOptions,
}

#[rustfmt::skip]
static SAVE_FLAGS: &[Flag<SaveFlags>] = &[
    set!("Flags", "keep", ValueKind::Number, "0", "Keep the newest N backups; 0 keeps all. Older ones are removed once the new one is stored. Backups of other timelines, as from before a restore, stay.", keep = uint),
    set!("Flags", "key-file", ValueKind::Text, "", "Key file of encrypted backups. The default is KV_BACKUP_KEY_FILE or ETCD_BACKUP_KEY_FILE.", key_file = path),
];

#[rustfmt::skip]
static LIST_FLAGS: &[Flag<ListFlags>] = &[
    set!("Flags", "no-verify", ValueKind::Bool, "false", "Do not read the backups.", no_verify = boolean),
    set!("Flags", "json", ValueKind::Bool, "false", "Print a JSON object.", json = boolean),
    set!("Flags", "key-file", ValueKind::Text, "", "Key file of encrypted backups. The default is KV_BACKUP_KEY_FILE or ETCD_BACKUP_KEY_FILE.", key_file = path),
];

#[rustfmt::skip]
static CHECK_FLAGS: &[Flag<CheckFlags>] = &[
    set!("Flags", "max-age", ValueKind::Duration, "", "Fail if the backup store is more out of date than this, such as 10m. With continuous backups, an idle cluster keeps it up to date.", max_age = age),
    set!("Flags", "json", ValueKind::Bool, "false", "Print a JSON object.", json = boolean),
    set!("Flags", "key-file", ValueKind::Text, "", "Key file of encrypted backups. The default is KV_BACKUP_KEY_FILE or ETCD_BACKUP_KEY_FILE.", key_file = path),
];

#[rustfmt::skip]
static RESTORE_FLAGS: &[Flag<RestoreFlags>] = &[
    set!("Flags", "data-dir", ValueKind::Text, "", "Path of the data directory of the new member. With --node the default is KV_DATA_DIR.", data_dir = path),
    set!("Flags", "latest", ValueKind::Bool, "false", "For restore: FILE is a backup store (a directory or URL), or the backup in it to start from. Restore the latest state, with the log from continuous backups. Fails if that state is ambiguous, as when two clusters share the store.", options.latest = boolean),
    set!("Flags", "to-revision", ValueKind::Number, "", "For restore: as --latest, but restore the state right after this revision was written.", options.to_revision = revision),
    set!("Flags", "to-time", ValueKind::Text, "", "For restore: as --latest, but restore the last state that is known to precede this time, such as 2026-11-23T14:30:00Z.", options.to_time = time),
    set!("Flags", "key-file", ValueKind::Text, "", "Key file of encrypted backups. The default is KV_BACKUP_KEY_FILE or ETCD_BACKUP_KEY_FILE.", options.key_file = path),
    set!("Flags", "name", ValueKind::Text, "default", "Human-readable name of the new member.", options.name = text),
    set!("Flags", "initial-cluster", ValueKind::Text, "", "Members of the new cluster, as name=url,name=url. Empty: only this member.", options.initial_cluster = text),
    set!("Flags", "initial-advertise-peer-urls", ValueKind::List, "", "Comma-separated peer URLs of this member. Empty: those in --initial-cluster, or else http://localhost:2380.", options.initial_advertise_peer_urls = urls),
    set!("Flags", "initial-cluster-token", ValueKind::Text, "etcd-cluster", "Token of the new cluster. It distinguishes clusters that were restored from the same file.", options.initial_cluster_token = text),
    set!("Flags", "bump-revision", ValueKind::Number, "1000000000", "How much to increase the revision by, so that no revision that clients have seen is reused for other data.", options.bump_revision = uint),
    set!("Flags", "mark-compacted", ValueKind::Bool, "true", "Mark all revisions up to the increased one as compacted, so that existing watches are cancelled. False with --bump-revision 0.", mark_compacted = some_boolean),
    set!("Flags", "node", ValueKind::Bool, "false", "Restore a node of a cluster in embedded mode.", node = boolean),
    set!("Flags", "rejoin", ValueKind::Bool, "false", "Take the place of the lost cluster: its embedded nodes, or its members with initial-cluster-state=auto, set their data aside and join. Otherwise the result is an independent copy, unless you restore over a member's directory with its old --initial-cluster.", options.rejoin = boolean),
    set!("Flags", "drop-users", ValueKind::Bool, "false", "With --node and certificate files: confirm that a backup's users no longer apply, so that every certificate from KV_TLS_CA has full access.", options.drop_users = boolean),
    set!("Flags", "skip-hash-check", ValueKind::Bool, "false", "Accept an etcd database whose checksum is missing or wrong, such as a copied member/snap/db.", options.skip_hash_check = boolean),
    set!("Flags", "wal-dir", ValueKind::Text, "", "Path of a separate directory for the new member's log. With --node it is KV_WAL_DIR.", options.wal_dir = path),
    set!("Flags", "etcd-wal-dir", ValueKind::Text, "", "For import: etcd's --wal-dir, if it was set.", options.etcd_wal_dir = path),
    set!("Flags", "etcd-max-learners", ValueKind::Number, "1", "For import: etcd's --max-learners.", options.etcd_max_learners = uint),
    unsupported("initial-memory-map-size", ValueKind::Number, "0", "the storage engine has no such setting"),
];

pub(super) fn commands() -> [Command; 2] {
    let dir = || operand("DIR", "The directory or URL of the backups.");
    let save = Command::new("save").about("Back up a running member into a directory or object store.").long_about(SAVE_DESCRIPTION);
    let save = save.args(cluster::args()).after_help(cluster::NOTES);
    let list = Command::new("list").about("List and verify the backups in a directory or object store.").long_about(LIST_DESCRIPTION);
    let check = Command::new("check").about("Prove that a backup store can be restored.").long_about(CHECK_DESCRIPTION);
    let key = Command::new("key").about("Create a key file for encrypted backups.").long_about(KEY_DESCRIPTION);
    let key = key.arg(operand("FILE", "The file to create."));
    let backup =
        Command::new("backup").about("Save, list and check backups, and create their keys.").subcommand_required(true).subcommands([
            save.arg(dir()).args(flag::args(SAVE_FLAGS)),
            list.arg(dir()).args(flag::args(LIST_FLAGS)),
            check.arg(dir()).args(flag::args(CHECK_FLAGS)),
            key,
        ]);
    let restore = Command::new("restore")
        .about("Restore a backup into the data directory of a new cluster's member.")
        .long_about(RESTORE_DESCRIPTION)
        .arg(operand("FILE", "A path or URL printed by `quorate backup save`, or a file from `etcdctl snapshot save` of quorate or etcd."))
        .args(restore_args());
    [backup, restore]
}

/// The flags of `restore`, which `import` has too.
pub(super) fn restore_args() -> impl Iterator<Item = Arg> {
    flag::args(RESTORE_FLAGS)
}

fn some_boolean(value: &str) -> Parsed<Option<bool>> {
    boolean(value).map(Some)
}

fn revision(value: &str) -> Parsed<Option<i64>> {
    uint(value).map(Some)
}

/// A time as in RFC 3339. The seconds are optional, and `UTC` may stand for `Z`, as on the status page.
fn time(value: &str) -> Parsed<Option<SystemTime>> {
    let parse = |text: &str| {
        ["%Y-%m-%d %H:%M:%S%.f %#z", "%Y-%m-%d %H:%M %#z"].iter().find_map(|format| DateTime::parse_from_str(text, format).ok())
    };
    let text = unquoted(value).to_ascii_uppercase().replace("UTC", "Z").replace('T', " ");
    match parse(&text) {
        Some(time) => Ok(Some(time.into())),
        None if parse(&format!("{text}Z")).is_some() => Err("it has no time zone; append Z for UTC, or an offset such as +01:00".into()),
        None => Err("it must be a date with a time and a zone, such as 2026-11-23T14:30:00Z or 2026-11-23T15:30+01:00".into()),
    }
}

fn age(value: &str) -> Parsed<Option<Duration>> {
    parse_duration(value).map(Some)
}

pub(super) fn parse_backup(matches: &ArgMatches, env: &Env) -> Result<BackupCommand> {
    let (name, matches) = matches.subcommand().unwrap_or(("", matches));
    if name == "key" {
        return Ok(BackupCommand::Key { file: required(matches, "FILE") });
    }

    let dir = required(matches, "DIR");
    if name == "check" {
        let CheckFlags { key_file, max_age, json } = read_flags(matches, CHECK_FLAGS)?;
        return Ok(BackupCommand::Check { dir, key_file, max_age, json });
    }
    if name == "list" {
        let ListFlags { key_file, no_verify, json } = read_flags(matches, LIST_FLAGS)?;
        return Ok(match key_file {
            Some(key_file) => BackupCommand::ListEncrypted { dir, key_file, verify: !no_verify, json },
            None => BackupCommand::List { dir, verify: !no_verify, json },
        });
    }

    let SaveFlags { keep, key_file } = read_flags(matches, SAVE_FLAGS)?;
    // The flag was given, but its empty value has parsed as `None`.
    if key_file.is_none() && values(matches, "key-file").next().is_some() {
        return Err(Error::Config("--key-file is empty, so the backup would not be encrypted; name the file, or omit the flag".into()));
    }
    Ok(match cluster::parse(matches, env)? {
        ClusterSource::Endpoints { urls, tls } if key_file.is_none() => BackupCommand::Save { dir, endpoints: urls, keep, tls },
        cluster => BackupCommand::SaveFrom { dir, cluster, keep, key_file },
    })
}

/// Parses `quorate import` as a restore from `etcd_dir`. An import loses no writes, so by default it does not bump the revision. `data_dir`
/// is the default of `--data-dir`.
pub(super) fn parse_import(matches: &ArgMatches, etcd_dir: PathBuf, data_dir: Option<PathBuf>) -> Result<RestoreCommand> {
    let command = restore_command(matches, etcd_dir, data_dir, RestoreOptions { bump_revision: 0, ..RestoreOptions::new("") })?;
    if command.options.chooses_state() {
        return Err(Error::Config("--latest, --to-revision and --to-time choose among backups; use them with `quorate restore`".into()));
    }
    Ok(command)
}

pub(super) fn parse_restore(matches: &ArgMatches) -> Result<RestoreCommand> {
    restore_command(matches, required(matches, "FILE"), None, RestoreOptions::new(""))
}

/// Parses the flags of `restore` or `import`. `data_dir` and `defaults` supply the values of the flags that are not given.
fn restore_command(matches: &ArgMatches, file: PathBuf, data_dir: Option<PathBuf>, defaults: RestoreOptions) -> Result<RestoreCommand> {
    let mut flags = RestoreFlags { data_dir, mark_compacted: None, node: false, options: defaults };
    apply(matches, RESTORE_FLAGS, &mut flags)?;
    let RestoreFlags { data_dir, mark_compacted, node, mut options } = flags;
    if u8::from(options.latest) + u8::from(options.to_revision.is_some()) + u8::from(options.to_time.is_some()) > 1 {
        return Err(Error::Config("--latest, --to-revision and --to-time name different states; use one of them".into()));
    }

    let is_bumped = options.bump_revision > 0;
    if node {
        let defaults = RestoreOptions::new("");
        let names_member = options.name != defaults.name || options.wal_dir.is_some() || !options.initial_advertise_peer_urls.is_empty();
        let names_cluster = !options.initial_cluster.is_empty() || options.initial_cluster_token != defaults.initial_cluster_token;
        if names_member || names_cluster {
            let what = "--wal-dir, --name and the flags --initial-... cannot be combined with --node, which reads the node's environment variables";
            return Err(Error::Config(what.into()));
        }
        // Without `--node`, `bootstrap_config` below makes the same check.
        if mark_compacted.is_some_and(|mark| mark != is_bumped) {
            return Err(Error::Config("--mark-compacted must be true if and only if --bump-revision is greater than 0".into()));
        }
        // An empty path stands for the directory that the node's environment variables configure.
        options.data_dir = data_dir.unwrap_or_default();
        options.mark_compacted = is_bumped;
    } else {
        options.data_dir = data_dir.ok_or_else(|| {
            let needed = "`quorate restore` needs --data-dir, or --node for an embedded node. One of several members also needs its \
                          --name and --initial-cluster";
            Error::Config(needed.into())
        })?;
        // Refuse the subdirectory in which an embedded node keeps its server; such a node is restored with `--node`.
        kind::check_outside_node(&options.data_dir)?;
        options.mark_compacted = mark_compacted.unwrap_or(is_bumped);
        // Build the new member's configuration only to validate the options.
        options.bootstrap_config()?;
    }
    Ok(RestoreCommand { file, options, node })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::Invocation;

    fn parse(command: &str, text: &str) -> Result<Invocation> {
        crate::cli::parse([command].into_iter().chain(text.split_whitespace()).map(Into::into), [], |_| unreachable!())
    }

    fn backup(text: &str) -> Result<BackupCommand> {
        parse("backup", text).map(|action| if let Invocation::Backup(command) = action { command } else { panic!("{action:?}") })
    }

    fn restore(text: &str) -> Result<RestoreCommand> {
        parse("restore", text).map(|action| if let Invocation::Restore(command) = action { *command } else { panic!("{action:?}") })
    }

    #[test]
    fn commands_are_parsed() {
        let save = backup("save --endpoints=http://127.0.0.1:1,http://127.0.0.1:2 /b --keep 3").unwrap();
        let endpoints = crate::config::parse_endpoints("http://127.0.0.1:1,http://127.0.0.1:2").unwrap();
        assert_eq!(save, BackupCommand::Save { dir: "/b".into(), endpoints: endpoints.clone(), keep: 3, tls: TlsFiles::default() });
        let save = backup("save --endpoints=127.0.0.1:1,http://127.0.0.1:2 /b --cacert=ca --cert c --key k").unwrap();
        let tls = TlsFiles { ca: Some("ca".into()), cert: Some("c".into()), key: Some("k".into()) };
        assert_eq!(save, BackupCommand::Save { dir: "/b".into(), endpoints, keep: 0, tls });
        let list = backup("list /b --json --no-verify").unwrap();
        assert_eq!(list, BackupCommand::List { dir: "/b".into(), verify: false, json: true });
        let text = "q --data-dir d --name a --initial-cluster a=http://127.0.0.1:1 --initial-advertise-peer-urls http://127.0.0.1:1 \
                    --initial-cluster-token t --bump-revision 0";
        let member = restore(text).unwrap();
        assert_eq!((member.options.bump_revision, member.options.mark_compacted), (0, false));
        assert_eq!(member.options.initial_cluster_token, "t");
        let node = restore("q --node --bump-revision=7").unwrap();
        assert!(node.node && !member.node && node.options.data_dir.as_os_str().is_empty() && node.options.mark_compacted);
        assert_eq!(restore("q --node --data-dir=d").unwrap().options.data_dir, PathBuf::from("d"));
        assert!(matches!((parse("restore", "--help"), parse("backup", "-h")), (Ok(Invocation::Print(_)), Ok(Invocation::Print(_)))));
    }

    #[test]
    fn node_accepts_rejoin_and_etcd_max_learners() {
        assert!(restore("q --node --rejoin").unwrap().options.rejoin);
        assert_eq!(restore("q --node --etcd-max-learners=2").unwrap().options.etcd_max_learners, 2);
    }

    #[test]
    fn time_needs_a_zone() {
        let expected = SystemTime::UNIX_EPOCH + Duration::from_secs(1_795_408_800);
        for text in ["2026-11-23T04:40:00Z", "2026-11-23 04:40:00 UTC", "2026-11-23T05:40+01:00", "2026-11-22 23:40:00.000 -0500"] {
            assert_eq!(time(text), Ok(Some(expected)), "{text}");
        }
        for text in ["2026-11-23T04:40:00", "2026-11-23 04:40"] {
            assert!(time(text).unwrap_err().contains("no time zone"), "{text}");
        }
        assert!(time("yesterday").unwrap_err().contains("such as"));
    }

    #[test]
    fn errors_do_not_contain_passwords() {
        let error = backup("save /b --endpoints=http://root:hunter2@127.0.0.1:2379").unwrap_err().to_string();
        assert!(error.contains("--endpoints") && !error.contains("hunter2"), "{error}");
    }

    #[test]
    fn errors_name_the_argument() {
        for (text, culprit) in [
            ("", "save, list"),
            ("prune /b", "'prune'"),
            ("list", "<DIR>"),
            ("list /a /b", "'/b'"),
            ("list /a --keep=1", "--keep"),
            ("save /a --keep=x", "--keep"),
            ("save /a --endpoints=x:y", "--endpoints"),
            ("list /a --cacert=ca", "--cacert"),
            ("save /a --endpoints=https://127.0.0.1:1", "--cacert"),
            ("list /a --json=maybe", "--json"),
        ] {
            let error = backup(text).unwrap_err().to_string();
            assert!(error.contains(culprit), "{text}: {error}");
        }
        for (text, culprit) in [
            ("q", "--data-dir"),
            ("--data-dir=d", "<FILE>"),
            ("q r --data-dir=d", "'r'"),
            ("q --data-dir", "a value is required for '--data-dir"),
            ("q --data-dir=d --bump-revision=-1", "--bump-revision"),
            ("q --data-dir=d --bump-revision=1 --mark-compacted=false", "mark-compacted is required"),
            ("q --data-dir=d --bump-revision=0 --mark-compacted", "mark-compacted is not allowed"),
            ("q --data-dir=d --initial-cluster=b=http://127.0.0.1:1", "\"default\""),
            ("q --data-dir=d --nope", "--nope"),
            ("--node", "<FILE>"),
            ("q --node --name=a", "--name and the flags"),
            ("q --node --bump-revision=0 --mark-compacted", "--mark-compacted"),
        ] {
            let error = restore(text).unwrap_err().to_string();
            assert!(error.contains(culprit), "{text}: {error}");
        }
    }
}
