//! `quorate node recover` and `quorate cluster recover`: show the plan, get the operator's consent, and carry it out.
//!
//! A *side* is one version of the data that the recovery could keep. There are several if clusters have diverged, and the operator then
//! chooses one with `--keep`. A side's *own writes* are the writes that another side lacks.
//!
//! A side's *source* is its newest data: a server, a backup, or data that was *set aside*. A server that is replaced sets its data
//! aside by moving it to a subdirectory.

use std::io::Write as _;

use quorate::embed::admin::{Admin, RecoverySide, RecoverySource};
use quorate::internals::standalone::admin::{ClusterAdmin, Outline, explain};

use super::backups::time;
use super::output::{as_columns, printable, table};

#[derive(Clone, Copy, PartialEq, Eq)]
enum Mode {
    /// Embedded nodes: `quorate node recover`.
    Nodes,
    /// Standalone members: `quorate cluster recover`.
    Members,
}

/// Recovers standalone members. Never asks the operator: unless `is_confirmed` (`--yes`) is set, it prints the plan and fails. Returns the
/// command's last line of output.
pub async fn members(admin: &ClusterAdmin, keep: Option<&str>, is_confirmed: bool, without_backups: bool) -> Result<String, String> {
    let plan = admin.plan_recovery(keep, without_backups).await?;
    // Only embedded nodes issue credentials that a recovery could invalidate.
    let keeps_credentials = true;
    let chosen = show(&plan.outline, Mode::Members, keeps_credentials)?;
    if !is_confirmed {
        return Err(format!("nothing was changed. {}Add --yes to recover", advice(&plan.outline, chosen)));
    }
    check_unattended(&plan.outline, chosen, keep)?;

    announce_watch(&plan.outline);
    admin.recover(&plan).await
}

/// Recovers embedded nodes. Asks the operator unless `is_confirmed` (`--yes`) is set. Returns the command's last lines of output.
pub async fn nodes(admin: &Admin, keep: Option<&str>, is_confirmed: bool) -> Result<String, String> {
    let plan = match keep {
        Some(side) => admin.plan_recovery_keeping(side).await,
        None => admin.plan_recovery().await,
    };
    let plan = plan.map_err(explain)?;
    let outline = plan.outline();

    // A plan has no sides if a recovery has already begun. It then needs no consent.
    if outline.sides.is_empty() {
        print("A recovery has already begun; waiting for it to complete.\n");
    } else {
        // The credentials stay valid unless a new cluster is built (`rebuild`) at a node that lacks the key of the cluster's own CA.
        let chosen = show(outline, Mode::Nodes, plan.rebuild().is_none_or(|rebuild| rebuild.keeps_credentials))?;
        if is_confirmed {
            check_unattended(outline, chosen, keep)?;
        } else {
            ask(advice(outline, chosen))?;
        }
        announce_watch(outline);
    }

    let recovered = admin.recover(&plan).await.map_err(explain)?;
    let servers = if recovered.servers == 1 { "1 server".into() } else { format!("{} servers", recovered.servers) };
    let next = match recovered.pending {
        Some(pending) => format!("it completes the rest by itself, and `quorate node wait` waits for that: {}", printable(&pending)),
        None => "nothing is left to do; check with `quorate status`".into(),
    };
    Ok(format!("recovered: the cluster accepts writes, and has {servers}\n{next}"))
}

/// Prints the plan or the progress. A write error must not interrupt a recovery; it is reported with the final result.
fn print(text: &str) {
    let _ = write!(std::io::stdout(), "{text}");
}

/// Prints the plan. Returns the chosen side, or an error that asks the operator to choose one.
fn show(outline: &Outline, mode: Mode, keeps_credentials: bool) -> Result<&RecoverySide, String> {
    let has_sides = outline.sides.len() > 1;
    let heading = match outline.chosen() {
        _ if has_sides => {
            let rows = outline.sides.iter().map(|side| side_row(side, mode));
            format!(
                "There are several sides.\n{}",
                table(["NAME", "CLUSTER", "SERVERS", "OWN WRITES", "WRITTEN BEFORE", "NEWEST DATA"], rows)
            )
        }
        Some(chosen) if chosen.has_quorum => "One cluster has a quorum, and all writes that were found.".into(),
        _ => "The cluster has no quorum.".into(),
    };

    let mut lines = Vec::new();
    if let Some(chosen) = outline.chosen() {
        if has_sides || chosen.has_quorum {
            lines.push(("kept", format!("{}; the other clusters join it", chosen.name)));
        }
        if !chosen.has_quorum {
            lines.push(("missing", if outline.missing.is_empty() { "-".into() } else { outline.missing.join(", ") }));
            lines.push(("source", format!("{}, up to log entry {} of term {}", source(chosen, mode), chosen.index, chosen.term)));
            lines.push(("may be lost", loss(chosen, mode)));
        }
        if has_sides {
            let file = Outline::GIVEN_UP;
            lines.push((
                "given up",
                format!("the other sides' own writes; each of their servers saves {file}*.backup in its data directory"),
            ));
        }
    }
    // If the source is not a server, the new cluster may have none of the servers that the client nodes know.
    if mode == Mode::Nodes && outline.chosen().is_some_and(|chosen| chosen.source != Some(RecoverySource::Server)) {
        let advice = "know only their former servers. If none of those is left, name all remaining nodes in JOIN, now or in a second run";
        lines.push(("clients", advice.into()));
    }
    if !keeps_credentials {
        lines.push(("credentials", "become invalid, because that node lacks the key of the CA; write new ones afterwards".into()));
    }
    lines.extend(outline.warnings.iter().map(|warning| ("warning", warning.clone())));

    let lines: Vec<_> = lines.into_iter().map(|(label, text)| (label, printable(&text))).collect();
    print(&format!("{heading}\n{}", as_columns(&lines)));
    outline.chosen().ok_or_else(|| {
        let command = if mode == Mode::Nodes { "node" } else { "cluster" };
        format!(
            "nothing was changed: choose a side with --keep NAME. The other sides' own writes are then saved to files, and leave the \
             cluster: `quorate {command} recover --keep NAME --yes`"
        )
    })
}

fn side_row(side: &RecoverySide, mode: Mode) -> [String; 6] {
    // Each of the side's own revisions is one write. `own_revisions` is `None` if they are not known.
    let writes = match side.own_revisions.as_ref().map(|own| own.end() - own.start() + 1) {
        _ if !side.has_own_writes => "0".into(),
        Some(count) if side.may_have_more_writes => format!("at least {count}"),
        Some(count) => count.to_string(),
        None => "unknown".into(),
    };
    let written = if side.has_own_writes { side.written_before.map_or("unknown".into(), time) } else { "-".into() };
    let quorum = if side.has_quorum { " (a quorum)" } else { "" };
    [side.name.clone(), format!("{:x}", side.cluster_id), side.servers.join(", ") + quorum, writes, written, source(side, mode)]
}

fn source(side: &RecoverySide, mode: Mode) -> String {
    let holder = if mode == Mode::Nodes { format!("node {}", side.node) } else { side.node.clone() };
    match &side.source {
        None => format!("out of reach; last seen at {holder}"),
        Some(RecoverySource::Backup { name, .. }) => format!("the backup {name}, at {holder}"),
        Some(RecoverySource::SetAside(dir)) => format!("the data that {holder} has set aside in {dir}"),
        // The remaining source is a server.
        Some(_) if mode == Mode::Nodes => format!("the server of {holder}"),
        Some(_) => holder,
    }
}

fn loss(side: &RecoverySide, mode: Mode) -> String {
    match &side.source {
        Some(RecoverySource::Backup { revision, created, .. }) => format!("all writes after revision {revision}, of {}", time(*created)),
        Some(RecoverySource::SetAside(_)) => "all writes since that server was replaced".into(),
        _ => format!("the writes that had not reached this {}", if mode == Mode::Nodes { "server" } else { "source" }),
    }
}

/// Requires `--keep` in addition to `--yes` if the plan warns of data that could not be read, and its source is not a server of the
/// cluster. A server is at least nearly current, but a backup or set-aside data may be far older than the unread data.
fn check_unattended(outline: &Outline, chosen: &RecoverySide, keep: Option<&str>) -> Result<(), String> {
    if keep.is_some() || chosen.source == Some(RecoverySource::Server) || outline.warnings.is_empty() {
        return Ok(());
    }
    Err(format!(
        "newer data may exist, so nothing was changed: mend the cause of the warnings, or accept the loss with --keep {}",
        chosen.name
    ))
}

/// The text that precedes the request for consent. It is empty unless the chosen side has no quorum and some of its servers are missing.
fn advice(outline: &Outline, chosen: &RecoverySide) -> &'static str {
    if chosen.has_quorum || outline.missing.is_empty() {
        return "";
    }
    "If the missing servers can be started or reached again with their data, do that first: they may have later writes. "
}

/// Explains the delay before the recovery begins: the command first polls the backup store, to see whether the old cluster still writes.
fn announce_watch(outline: &Outline) {
    if !outline.watch.is_zero() {
        print(&format!("Watching the backup store for up to {:?}, to make sure that the missing servers do not run.\n", outline.watch));
    }
}

fn ask(advice: &str) -> Result<(), String> {
    let _ = write!(std::io::stderr(), "{advice}Type yes to recover: ");

    let mut answer = String::new();
    match std::io::stdin().read_line(&mut answer) {
        Ok(_) if answer.trim().eq_ignore_ascii_case("yes") => Ok(()),
        Ok(1..) => Err("the answer was not yes, so nothing was changed; run the command again to recover".into()),
        Ok(0) | Err(_) => {
            Err("there is no answer on standard input, so nothing was changed; add --yes to recover without the question".into())
        }
    }
}
