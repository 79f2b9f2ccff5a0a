//! `quorate node recover`: shows the plan, asks the operator, and carries it out.

use std::io::Write as _;

use quorate::Error;
use quorate::embed::admin::{Admin, Rebuild, RecoverySource};

use super::super::backups::time;
use super::super::output::{as_columns, printable};

/// Returns the command's last lines of output.
pub async fn run(admin: &Admin, is_confirmed: bool) -> Result<String, String> {
    let plan = admin.plan_recovery().await.map_err(describe_error)?;
    match plan.rebuild() {
        Some(rebuild) => {
            print(&describe(&rebuild, plan.warnings()));
            if !is_confirmed {
                ask()?;
            } else if rebuild.source != RecoverySource::Server && !plan.warnings().is_empty() {
                // A server of the cluster is at least nearly current, but any other source may be far older than the unread data.
                return Err("newer data may exist, so nothing was changed: mend the cause of the warnings, or run without --yes".into());
            }
        }
        None => print("A recovery has already begun; waiting for it to complete.\n"),
    }

    let recovered = admin.recover(&plan).await.map_err(describe_error)?;
    let servers = if recovered.servers == 1 { "1 server".into() } else { format!("{} servers", recovered.servers) };
    let mut text = format!("recovered: the cluster accepts writes, and has {servers}");
    if let Some(pending) = recovered.pending {
        text += &format!("\nit completes the rest by itself, and `quorate node wait` waits for that: {}", printable(&pending));
    }
    Ok(text)
}

fn describe_error(error: Error) -> String {
    match error {
        Error::Ineligible { what, .. } => format!("cannot recover: {what}"),
        error => error.to_string(),
    }
}

fn print(text: &str) {
    let _ = write!(std::io::stdout(), "{text}");
}

fn describe(rebuild: &Rebuild, warnings: &[String]) -> String {
    let Rebuild { node, term, index, .. } = rebuild;
    let (source, loss) = match &rebuild.source {
        RecoverySource::Backup { name, revision, created, .. } => {
            (format!("the backup {name}, at node {node}"), format!("all writes after revision {revision}, of {}", time(*created)))
        }
        RecoverySource::SetAside(dir) => {
            (format!("the data that node {node} has set aside in {dir}"), "all writes since that server was replaced".into())
        }
        _ => (format!("the server of node {node}"), "the writes that had not reached this server".into()),
    };

    let mut lines = vec![
        ("missing", rebuild.missing_servers.join(", ")),
        ("source", format!("{source}, up to log entry {index} of term {term}")),
        ("may be lost", loss),
    ];
    if !rebuild.keeps_credentials {
        lines.push(("credentials", "become invalid, because that node lacks the key of the CA; write new ones afterwards".into()));
    }
    lines.extend(warnings.iter().map(|warning| ("warning", warning.clone())));

    let lines: Vec<_> = lines.into_iter().map(|(label, text)| (label, printable(&text))).collect();
    format!("The cluster has no quorum.\n{}", as_columns(&lines))
}

fn ask() -> Result<(), String> {
    let question = "If the missing servers can be started or reached again, do that instead: it loses nothing.\n\
                    After a recovery they set their data aside, and join the new cluster. Type yes to recover: ";
    let _ = write!(std::io::stderr(), "{question}");

    let mut answer = String::new();
    match std::io::stdin().read_line(&mut answer) {
        Ok(_) if answer.trim().eq_ignore_ascii_case("yes") => Ok(()),
        Ok(1..) => Err("nothing was changed".into()),
        Ok(0) | Err(_) => {
            Err("there is no answer on standard input, so nothing was changed; add --yes to recover without the question".into())
        }
    }
}
