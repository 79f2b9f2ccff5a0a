//! The commands `quorate backup`, `restore`, `import`, `export` and `inspect`.
//!
//! The exit code is 1 if the command failed, if a listed backup is damaged or unreadable, or if the inspected directory is damaged. If a
//! server would refuse the import, `import --check` exits with 3.

mod import_check;
mod inspection;
mod rehearsal;

use std::fmt::Write as _;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{Duration, SystemTime};

use quorate::backup::{self, BackupConfig, BackupInfo, Backups, Exported, Listing, LogInfo, Restored, Soundness};
use quorate::embed::EmbedConfig;
use quorate::embed::admin::Admin;
use quorate::internals::cli::{BackupCommand, ClusterSource, RestoreCommand};
use quorate::internals::ctl::Cluster;
use quorate::internals::standalone::admin::ClusterAdmin;
use quorate::{Config, Error, Outage};

use super::output::{as_columns, print_result, printable};
use super::progress::with_progress;

/// The exit code of `import --check` if a server would refuse etcd's directory or one of its settings.
const EXIT_REFUSED: u8 = 3;

/// How long a restore looks for a cluster that still serves. It is short, because after a real loss every restore waits this long.
const SERVING_TIMEOUT: Duration = Duration::from_secs(3);

/// The text to print, and whether the command succeeded.
type CommandOutcome = Result<(String, bool), Error>;

pub fn backup(command: BackupCommand) -> ExitCode {
    finish(match command {
        BackupCommand::Save { dir, endpoints, keep, tls } => save(&ClusterSource::Endpoints { urls: endpoints, tls }, dir, keep, None),
        BackupCommand::SaveFrom { dir, cluster, keep, key_file, .. } => save(&cluster, dir, keep, key_file),
        BackupCommand::List { dir, verify, json } => list(dir, None, verify, json),
        BackupCommand::ListEncrypted { dir, key_file, verify, json, .. } => list(dir, Some(key_file), verify, json),
        BackupCommand::Check { dir, key_file, max_age, json, .. } => rehearsal::check(store_config(dir, key_file), max_age, json),
        BackupCommand::Key { file, .. } => backup::create_key_file(&file)
            .map(|()| (format!("created {}; keep a copy outside the cluster, because a restore needs it\n", file.display()), true)),
        BackupCommand::Inspect { options, json } => backup::inspect(&options).map(|found| {
            // The file of `--save` is written only if a consistent store can be built from the directory.
            let saved = if found.recoverable.is_some() { options.save.as_deref() } else { None };
            (
                if json { inspection::as_json(&found, saved) } else { inspection::as_text(&found, saved, options.salvage) },
                found.damage.is_empty(),
            )
        }),
        BackupCommand::CheckImport { etcd_dir, mut options, refused, ignored, json, .. } => {
            let check = with_progress("checking", |progress| {
                options.progress = progress;
                backup::check_import(etcd_dir, &options)
            });
            let report = check.map(|check| import_check::Report { check, refused_settings: refused, ignored_settings: ignored });
            let is_refused = report.as_ref().is_ok_and(|report| !report.is_convertible());
            let code = finish(report.map(|report| (if json { report.as_json() } else { report.as_text() }, true)));
            return if is_refused { ExitCode::from(EXIT_REFUSED) } else { code };
        }
        BackupCommand::Export { data_dir, .. } => export(&data_dir).map(|text| (text, true)),
    })
}

fn export(data_dir: &Path) -> Result<String, Error> {
    let Some(Exported { cluster_id, member_id, revision, database_bytes, aside, .. }) = backup::export(data_dir)? else {
        return Ok(format!("{} is already a data directory of etcd\n", data_dir.display()));
    };
    let kept = aside.map(|aside| format!("the previous data is kept in {}\n", aside.display())).unwrap_or_default();
    let size = format!("etcd's database has {database_bytes} bytes; its quota must be larger");
    let next = "export every other member too, and start etcd: this member can no longer rejoin members that run quorate";
    Ok(format!("exported member {member_id:x} of cluster {cluster_id:x}, at revision {revision}\n{size}\n{kept}{next}\n"))
}

/// The encryption key file from the flag, or else the one that a node or a member would use in this environment.
fn key_file_or_default(flag: Option<PathBuf>) -> Option<PathBuf> {
    flag.or_else(|| BackupCommand::default_key_file(std::env::vars_os()))
}

fn store_config(dir: PathBuf, key_file: Option<PathBuf>) -> BackupConfig {
    let mut config = BackupConfig::new(dir);
    config.key_file = key_file_or_default(key_file);
    config
}

/// The last line that `backup list` and `backup check` print. `restorable` is the revision that a restore would reach, or the reason why it
/// would fail.
fn verdict(restorable: &Result<i64, String>) -> String {
    match restorable {
        Ok(revision) => format!("restorable: `quorate restore --latest` reaches revision {revision}\n"),
        Err(why) => format!("NOT RESTORABLE: `quorate restore --latest` fails: {why}\n"),
    }
}

/// The text of an error, without the prefix "invalid configuration", which would mislead when the backup store is rejected.
fn reason(error: &Error) -> String {
    if let Error::Config(why) = error { why.clone() } else { super::ownership::describe(error) }
}

fn list(dir: PathBuf, key_file: Option<PathBuf>, verify: bool, json: bool) -> CommandOutcome {
    let config = store_config(dir, key_file);
    let listing = if verify { Listing::verified(&config) } else { Listing::read(&config) }?;

    let mut statuses = listing.backups.iter().map(|backup| &backup.soundness).chain(listing.logs.iter().map(|log| &log.soundness));
    let is_sound = !statuses.any(|status| match status {
        Soundness::Damaged(_) | Soundness::Unreadable(_) => true,
        // An archived file cannot be read until it is retrieved. That is a failure only if `restore --latest` would fail too.
        Soundness::Archived => listing.restorable.is_err(),
        _ => false,
    });
    Ok((if json { as_json(&listing) } else { as_table(&listing) }, is_sound))
}

fn save(source: &ClusterSource, dir: PathBuf, keep: usize, key_file: Option<PathBuf>) -> CommandOutcome {
    let mut config = store_config(dir, key_file);
    config.keep = keep;
    // A variable that is set but has yielded no key file can only be empty.
    for name in ["KV_BACKUP_KEY_FILE", "ETCD_BACKUP_KEY_FILE"] {
        if config.key_file.is_none() && std::env::var_os(name).is_some() {
            return Err(Error::Config(format!("{name} is empty, so the backup would not be encrypted; set it, or unset it")));
        }
    }

    let dir = config.dir.clone();
    let made = with_progress("saving", |progress| {
        config.progress = progress;
        super::block_on(async {
            let backups = Backups::of(Cluster::find(source).await?.client().await?, config)?;
            let made = backups.back_up().await;
            backups.shutdown().await;
            made
        })
    })?;

    // The library makes a relative directory absolute. Scripts expect it as they gave it.
    let as_given = std::path::absolute(&dir).ok().and_then(|absolute| Some(dir.join(made.path.strip_prefix(absolute).ok()?)));
    Ok((format!("{}\n", as_given.unwrap_or(made.path).display()), true))
}

pub fn restore(mut command: RestoreCommand) -> ExitCode {
    // A directory is a backup store if the flags choose a state from it (the latest, or by revision or time), and otherwise an etcd data
    // directory.
    let is_from_store = command.options.chooses_state();
    let is_import = command.file.is_dir() && !is_from_store;
    command.options.key_file = key_file_or_default(command.options.key_file);

    let restored = with_progress(if is_import { "importing" } else { "restoring" }, |progress| {
        command.options.progress = progress;
        if command.node { restore_node(&command) } else { restore_member(&command) }
    });
    finish(restored.map(|(mut text, restored)| {
        if is_from_store {
            let entries = restored.replayed_entries;
            let log = if entries == 0 { String::new() } else { format!(" and {entries} entries of the log") };
            text.insert_str(0, &format!("restored {}{log}\n", restored.source.display()));
        }

        // Writing to a String cannot fail.
        if let Some(aside) = &restored.aside {
            let _ = writeln!(text, "the previous data is kept in {}", aside.display());
        }
        if restored.alarms > 0 {
            let _ = writeln!(text, "warning: the new cluster has the alarms of the old one; `etcdctl alarm disarm` clears them");
        }
        if is_import {
            // Importing an etcd data directory loses no writes.
            return (text, true);
        }

        // A snapshot in etcd's format does not name its cluster; the id is then 0.
        let cluster = if restored.from_cluster_id == 0 { String::new() } else { format!(" of cluster {:x}", restored.from_cluster_id) };
        if restored.is_successor {
            text += "the new cluster claims the place of the old one, whose nodes and `auto` members set their data aside and join\n";
        } else if restored.from_cluster_id != 0 {
            text += "the new cluster is a copy, which no server of the old one joins; to replace the old cluster, restore with --rejoin\n";
        }
        let _ = writeln!(
            text,
            "warning: writes{cluster} after revision {}, at {}, are not restored; systems that depend on them may be inconsistent",
            restored.backup_revision,
            time(restored.created),
        );

        let replaces_cluster_or_data = restored.is_successor || restored.aside.is_some();
        if replaces_cluster_or_data && let Some(evidence) = serving_cluster(&command) {
            let _ = writeln!(
                text,
                "warning: {}. To replace it, stop all its servers before you start this one. To repair only this \
                 server, move the restored data away, and start it empty",
                printable(&evidence)
            );
        }
        (text, true)
    }))
}

/// Says that a cluster in `JOIN` or `--initial-cluster` has a leader, or is too old to tell. Members whose peer port needs a certificate
/// cannot be asked. This is only needed for a warning, so any other failure gives `None`.
fn serving_cluster(command: &RestoreCommand) -> Option<String> {
    let ask = async {
        if command.node {
            let nodes = Admin::new(&EmbedConfig::from_env()?)?.nodes().await?;
            return Ok(nodes.into_iter().find(|node| node.is_leader).map(|node| node.name));
        }
        let mut config = Config::default().with_initial_cluster(&command.options.initial_cluster);
        config.initial_cluster_token.clone_from(&command.options.initial_cluster_token);
        ClusterAdmin::new(config, "")?.serving_member().await
    };
    match super::block_on(async { tokio::time::timeout(SERVING_TIMEOUT, ask).await.unwrap_or(Ok(None)) }) {
        Ok(name) => name.map(|name| format!("a cluster still serves at {name}")),
        Err(Error::Unavailable(Outage::OldRelease(refusal))) => Some(format!("a cluster may still serve: {refusal}")),
        Err(_) => None,
    }
}

fn restore_member(command: &RestoreCommand) -> Result<(String, Restored), Error> {
    let restored = backup::restore(&command.file, &command.options)?;
    let Restored { cluster_id, member_id, revision, keys, .. } = &restored;
    // Only an import that keeps etcd's membership also keeps the cluster id.
    let cluster = if restored.from_cluster_id == *cluster_id { "etcd's cluster" } else { "the new cluster" };
    Ok((format!("restored member {member_id:x} of {cluster} {cluster_id:x}, at revision {revision} with {keys} keys\n"), restored))
}

fn restore_node(command: &RestoreCommand) -> Result<(String, Restored), Error> {
    let mut config = EmbedConfig::from_env()?;
    if !command.options.data_dir.as_os_str().is_empty() {
        config.data_dir.clone_from(&command.options.data_dir);
    }
    let node = quorate::embed::restore(&command.file, &config, &command.options)?;
    let Restored { revision, keys, .. } = &node.server;
    let others = if command.options.rejoin { ": they set their data aside and join" } else { ", after moving their data away: they join" };
    let text = format!(
        "restored cluster {} with one server, the node in {}, at revision {revision} with {keys} keys\n\
         start this node before the other nodes{others} the cluster\n",
        node.cluster,
        config.data_dir.display()
    );
    Ok((text, node.server))
}

fn finish(outcome: CommandOutcome) -> ExitCode {
    match outcome {
        Ok((text, is_success)) => print_result(&text, if is_success { ExitCode::SUCCESS } else { ExitCode::FAILURE }),
        Err(error) => super::failure(&error),
    }
}

fn as_table(listing: &Listing) -> String {
    let mut text = String::new();
    for backup in &listing.backups {
        let BackupInfo { name, created, revision, bytes, .. } = backup;
        let cluster = cluster(backup).unwrap_or_else(|| "unknown".into());
        let created = time(*created);
        let soundness = soundness(&backup.soundness);
        // A backup without a timeline either predates its cluster's first timeline ("none"), or has an unreadable header ("unknown"). In
        // the second case the cluster id is missing too.
        let timeline = timeline(backup).unwrap_or_else(|| if backup.cluster_id.is_some() { "none" } else { "unknown" }.into());
        let _ =
            writeln!(text, "{name}  {created}  cluster {cluster}  revision {revision}  {bytes} bytes  timeline {timeline}  {soundness}");
    }
    for log in &listing.logs {
        let LogInfo { path, first_revision, last_revision, segments, bytes, timeline, .. } = log;
        let revisions = first_revision.map_or_else(|| format!("up to {last_revision}"), |first| format!("{first} to {last_revision}"));
        let soundness = if log.soundness == Soundness::WhenWritten { "no gap".into() } else { soundness(&log.soundness) };
        let _ = writeln!(
            text,
            "{}  revisions {revisions}  {segments} segments  {bytes} bytes  timeline {timeline:x}  {soundness}",
            path.display()
        );
    }
    if listing.backups.is_empty() {
        text.push_str("there are no backups\n");
    }
    if let Some(last) = &listing.last_try {
        let _ = match &last.outcome {
            Ok(made) => writeln!(text, "last attempt: {}  made {made}", time(last.at)),
            Err(error) => writeln!(text, "last attempt: {}  failed: {error}", time(last.at)),
        };
    }
    text + &verdict(&listing.restorable)
}

fn as_json(listing: &Listing) -> String {
    let backups = listing.backups.iter().map(|backup| {
        serde_json::json!({
            "name": backup.name,
            "path": backup.path.display().to_string(),
            "created": time(backup.created),
            "cluster": cluster(backup),
            "timeline": timeline(backup),
            "revision": backup.revision,
            "bytes": backup.bytes,
            "soundness": soundness(&backup.soundness),
        })
    });
    let logs = listing.logs.iter().map(|log| {
        serde_json::json!({
            "path": log.path.display().to_string(),
            "cluster": format!("{:x}", log.cluster_id),
            "timeline": format!("{:x}", log.timeline),
            "first_revision": log.first_revision,
            "last_revision": log.last_revision,
            "segments": log.segments,
            "bytes": log.bytes,
            "soundness": soundness(&log.soundness),
        })
    });
    let last = listing.last_try.as_ref().map(|last| {
        let made = last.outcome.as_ref().ok();
        let error = last.outcome.as_ref().err();
        serde_json::json!({ "at": time(last.at), "made": made, "error": error })
    });
    let restorable = serde_json::json!({ "revision": listing.restorable.as_ref().ok(), "error": listing.restorable.as_ref().err() });
    let [backups, logs]: [Vec<_>; 2] = [backups.collect(), logs.collect()];
    format!("{}\n", serde_json::json!({ "backups": backups, "logs": logs, "last_try": last, "restorable": restorable }))
}

/// The ID of a backup's cluster, in hexadecimal as in etcdctl.
fn cluster(backup: &BackupInfo) -> Option<String> {
    backup.cluster_id.map(|id| format!("{id:x}"))
}

fn timeline(backup: &BackupInfo) -> Option<String> {
    backup.timeline.map(|id| format!("{id:x}"))
}

fn soundness(soundness: &Soundness) -> String {
    match soundness {
        Soundness::WhenWritten => "verified when it was written".into(),
        Soundness::Verified => "verified".into(),
        Soundness::Damaged(what) => format!("DAMAGED: {what}"),
        Soundness::Unreadable(why) => format!("NOT VERIFIED: {why}"),
        Soundness::Archived => "not verified: archived".into(),
        _ => "unknown".into(),
    }
}

pub fn time(time: SystemTime) -> String {
    let since = time.duration_since(SystemTime::UNIX_EPOCH).unwrap_or(Duration::ZERO);
    let at = i64::try_from(since.as_secs()).ok().and_then(|seconds| chrono::DateTime::from_timestamp(seconds, 0));
    at.map_or_else(|| "an unknown time".into(), |at| at.format("%Y-%m-%dT%H:%M:%SZ").to_string())
}
