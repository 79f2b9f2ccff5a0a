//! `quorate node`: lists and changes the nodes of a cluster in embedded mode.

use std::io::Write as _;
use std::path::Path;
use std::process::ExitCode;

use quorate::Error;
use quorate::cli::NodeCommand;
use quorate::embed::admin::{Admin, CredentialsSummary, NodeSummary};
use quorate::embed::membership::MembershipChange;
use quorate::embed::{EmbedConfig, Role};

use super::backups::time;
use super::{failure, new_runtime, unsupported, usage};

/// The condition under which a promoted node starts serving.
const RESTART: &str = "once restarted; `quorate embed` restarts by itself";

pub fn run(command: NodeCommand) -> ExitCode {
    if command == NodeCommand::Token {
        let token: String = rand::random::<[u8; 32]>().iter().map(|byte| format!("{byte:02x}")).collect();
        return if writeln!(std::io::stdout(), "{token}").is_ok() { ExitCode::SUCCESS } else { ExitCode::FAILURE };
    }
    let config = match EmbedConfig::from_env() {
        Ok(config) => config,
        Err(error) => return usage(&error),
    };
    match new_runtime("the main thread").and_then(|runtime| runtime.block_on(execute(command, &config))) {
        Ok(text) => {
            let _ = writeln!(std::io::stdout(), "{text}");
            ExitCode::SUCCESS
        }
        Err(error) => failure(&error),
    }
}

/// Returns the command's output.
async fn execute(command: NodeCommand, config: &EmbedConfig) -> Result<String, Error> {
    let admin = Admin::new(config)?;
    match command {
        NodeCommand::Grow(nodes) => {
            let done = format!("{} will be servers {RESTART}", nodes.join(" and "));
            admin.change(&MembershipChange::Grow { nodes }).await.map(|()| done)
        }
        NodeCommand::Replace { server, by, even_alive } => {
            let done = format!("{by} will be a server {RESTART}");
            admin.change(&MembershipChange::Replace { server, by, even_alive }).await.map(|()| done)
        }
        NodeCommand::Remove(server) => {
            let done =
                format!("{server} {}", if is_learner(&admin, &server).await { "is no longer being promoted" } else { "was removed" });
            admin.change(&MembershipChange::Remove { server }).await.map(|()| done)
        }
        NodeCommand::List { json: true } => Ok(admin.nodes().await?.iter().map(to_json).collect::<serde_json::Value>().to_string()),
        NodeCommand::List { json: false } => {
            let head = ["NAME", "ROLE", "ELIGIBLE", "ZONE", "ADDRESS", "VERSION", "LAST CONTACT", "ID"];
            Ok(table(head, admin.nodes().await?.iter().map(node_row)))
        }
        NodeCommand::Drain(name) => admin.drain(&name).await.map(|()| format!("{name} is a client, and is not promoted until it restarts")),
        NodeCommand::Credentials(dir) => admin.write_credentials(&dir).await.map(|id| describe_written(&dir, &id)),
        NodeCommand::IssueCredentials { dir, options } => {
            admin.issue_credentials(&dir, &options).await.map(|id| describe_written(&dir, &id))
        }
        NodeCommand::ListCredentials { json: true } => {
            Ok(admin.credentials().await?.iter().map(credentials_to_json).collect::<serde_json::Value>().to_string())
        }
        NodeCommand::ListCredentials { json: false } => {
            Ok(table(["NAME", "ACCESS", "CREATED", "EXPIRES", "ID"], admin.credentials().await?.iter().map(credentials_row)))
        }
        NodeCommand::Revoke { name, force } => {
            admin.revoke_credentials(&name, force).await.map(|ids| format!("revoked {}", ids.join(", ")))
        }
        NodeCommand::RotateCa => {
            admin.rotate_ca().await.map(|()| "the nodes move to a new CA within a minute; then write new credentials".into())
        }
        NodeCommand::Resume => admin.resume().await.map(|()| "the cluster accepts writes".into()),
        NodeCommand::Wait(timeout) => admin.wait_until_redundant(timeout).await.map(|()| "the cluster has all its servers".into()),
        _ => Err(unsupported()),
    }
}

async fn is_learner(admin: &Admin, name: &str) -> bool {
    let is_meant = |node: &NodeSummary| {
        [&node.name, &node.id, &node.address].contains(&&name.to_owned()) || node.address.starts_with(&format!("{name}:"))
    };
    admin.nodes().await.is_ok_and(|nodes| nodes.iter().any(|node| node.role == Role::Server && !node.votes && is_meant(node)))
}

fn role(node: &NodeSummary) -> &'static str {
    match node.role {
        Role::Server if node.is_leader => "leader",
        Role::Server if node.votes => "server",
        Role::Server => "learner",
        Role::Client => "client",
    }
}

fn to_json(node: &NodeSummary) -> serde_json::Value {
    serde_json::json!({
        "id": node.id,
        "name": node.name,
        "role": role(node),
        "eligible": node.is_eligible,
        "zone": node.zone,
        "address": node.address,
        "version": node.version,
        "lastContactSeconds": node.last_contact.map(|ago| ago.as_secs_f64()),
    })
}

fn node_row(node: &NodeSummary) -> [String; 8] {
    let contact = node.last_contact.map_or_else(|| "never".into(), |ago| format!("{}s ago", ago.as_secs()));
    let eligible = if node.is_eligible { "yes" } else { "no" };
    [&node.name, role(node), eligible, &node.zone, &node.address, &node.version, &contact, &node.id].map(String::from)
}

fn describe_written(dir: &Path, id: &str) -> String {
    format!("wrote ca.crt, client.crt and client.key to {}\n`quorate node revoke {id}` revokes them", dir.display())
}

fn credentials_to_json(credentials: &CredentialsSummary) -> serde_json::Value {
    serde_json::json!({
        "id": credentials.id,
        "name": credentials.name,
        "readOnly": credentials.is_read_only,
        "created": time(credentials.created),
        "expires": time(credentials.expires),
    })
}

fn credentials_row(credentials: &CredentialsSummary) -> [String; 5] {
    let access = if credentials.is_read_only { "read-only" } else { "full" };
    [credentials.name.clone(), access.into(), time(credentials.created), time(credentials.expires), credentials.id.clone()]
}

fn table<const COLUMNS: usize>(head: [&str; COLUMNS], rows: impl Iterator<Item = [String; COLUMNS]>) -> String {
    // These strings come from other nodes, so replace any control characters before they reach the terminal.
    let cell = |text: String| if text.is_empty() { "-".into() } else { text.replace(char::is_control, "?") };
    let rows: Vec<_> = [head.map(String::from)].into_iter().chain(rows.map(|row| row.map(cell))).collect();
    let widths: [usize; COLUMNS] = std::array::from_fn(|column| rows.iter().map(|row| row[column].chars().count()).max().unwrap_or(0));
    let line =
        |row: &[String; COLUMNS]| row.iter().zip(widths).map(|(text, width)| format!("{text:width$}")).collect::<Vec<_>>().join("  ");
    rows.iter().map(|row| line(row).trim_end().to_owned()).collect::<Vec<_>>().join("\n")
}
