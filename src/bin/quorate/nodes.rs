//! `quorate node`: lists and changes the nodes of a cluster in embedded mode.

use std::io::Write as _;
use std::process::ExitCode;

use quorate::Error;
use quorate::cli::NodeCommand;
use quorate::embed::admin::{Admin, NodeSummary};
use quorate::embed::membership::MembershipChange;
use quorate::embed::{EmbedConfig, Role};

use super::{failure, new_runtime, unsupported, usage};

/// The condition under which a promoted node starts serving.
const RESTART: &str = "once restarted; `quorate embed` restarts by itself";

pub fn run(command: NodeCommand) -> ExitCode {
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
        NodeCommand::List { json: false } => Ok(table(&admin.nodes().await?)),
        NodeCommand::Drain(name) => admin.drain(&name).await.map(|()| format!("{name} is a client, and is not promoted until it restarts")),
        NodeCommand::Credentials(dir) => admin
            .write_credentials(&dir)
            .await
            .map(|id| format!("wrote ca.crt, client.crt and client.key to {}\n`quorate node remove {id}` revokes them", dir.display())),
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

fn table(nodes: &[NodeSummary]) -> String {
    // These strings come from other nodes, so replace any control characters before they reach the terminal.
    let cell = |text: &str| if text.is_empty() { "-".into() } else { text.replace(char::is_control, "?") };
    let row = |node: &NodeSummary| {
        let contact = node.last_contact.map_or_else(|| "never".into(), |ago| format!("{}s ago", ago.as_secs()));
        let eligible = if node.is_eligible { "yes" } else { "no" };
        [&node.name, role(node), eligible, &node.zone, &node.address, &node.version, &contact, &node.id].map(cell)
    };
    let head = ["NAME", "ROLE", "ELIGIBLE", "ZONE", "ADDRESS", "VERSION", "LAST CONTACT", "ID"].map(String::from);
    let rows: Vec<[String; 8]> = [head].into_iter().chain(nodes.iter().map(row)).collect();
    let widths: [usize; 8] = std::array::from_fn(|column| rows.iter().map(|row| row[column].chars().count()).max().unwrap_or(0));
    let line = |row: &[String; 8]| row.iter().zip(widths).map(|(text, width)| format!("{text:width$}")).collect::<Vec<_>>().join("  ");
    rows.iter().map(|row| line(row).trim_end().to_owned()).collect::<Vec<_>>().join("\n")
}
