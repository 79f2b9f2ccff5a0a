//! `quorate node`: lists and changes the nodes of a cluster in embedded mode.

use std::process::ExitCode;
use std::time::{Duration, Instant};

use quorate::Error;
use quorate::embed::MembershipChange;
use quorate::embed::Role;
use quorate::embed::admin::{Admin, CredentialsSummary, NodeSummary};
use quorate::internals::cli::{ClusterSource, NodeCommand};
use quorate::internals::ctl::Cluster;

use super::backups::time;
use super::output::{print_result, table};
use super::{recover, run_command};

/// The end of a message about a promotion. It says when the promoted node starts serving.
const RESTART: &str = "once restarted; `quorate embed` restarts by itself";

/// How long the servers may take to accept writes after `quorate node resume`, and how often they are asked. A cluster becomes read-only
/// when it meets an older cluster. `resume` *dismisses* the older cluster, which ends that state.
const RESUME_TIMEOUT: Duration = Duration::from_secs(10);
const RESUME_POLL: Duration = Duration::from_millis(250);

pub fn run(command: NodeCommand) -> ExitCode {
    if command == NodeCommand::Token {
        let token: String = rand::random::<[u8; 32]>().iter().map(|byte| format!("{byte:02x}")).collect();
        return print_result(&format!("{token}\n"), ExitCode::SUCCESS);
    }
    // With both fields empty, the environment variables of an embedded node, such as `JOIN`, locate the cluster.
    let source = ClusterSource::Nodes { data_dir: None, endpoints: Vec::new() };
    run_command(async { Ok(execute_and_explain(command, &Cluster::find(&source).await?).await) })
}

/// The status page's description of a lost quorum; `None` if the cluster has a quorum, or reports no status.
async fn lost_quorum(cluster: &Cluster) -> Option<String> {
    let lost = cluster.status().await.ok()?.lost_quorum()?;
    Some(format!("{lost} `quorate status` shows the remedy."))
}

/// Returns the command's output, or the message for its failure. A lost quorum is reported wherever it makes the outcome misleading.
async fn execute_and_explain(command: NodeCommand, cluster: &Cluster) -> Result<String, String> {
    let admin = cluster.admin().map_err(|error| error.to_string())?;
    if let NodeCommand::Recover { keep, yes } = &command {
        return recover::nodes(admin, keep.as_deref(), *yes).await;
    }

    // Without a quorum, `resume` cannot work. `wait` and `list` still run, with a warning.
    let is_resume = command == NodeCommand::Resume;
    let is_wait = matches!(command, NodeCommand::Wait(_));
    if (is_resume || is_wait || matches!(command, NodeCommand::List { .. }))
        && let Some(lost) = lost_quorum(cluster).await
    {
        if is_resume {
            return Err(format!("cannot resume writes: {lost}"));
        }
        tracing::warn!("{lost}");
    }

    let error = match execute(command, admin).await {
        Ok(text) if is_resume => return confirm_writes(cluster).await.map(|()| text),
        Ok(text) => return Ok(text),
        Err(error) => error,
    };
    let message = match error {
        // A wait that times out fails with `Unavailable`, whose usual text would claim that no member can be reached. Show only its reason.
        Error::Unavailable(pending) if is_wait => pending.to_string(),
        error => error.to_string(),
    };
    Err(match lost_quorum(cluster).await {
        Some(lost) => format!("{message}; {lost}"),
        None => message,
    })
}

/// Waits until the cluster reports that it accepts writes. If no status is available, it succeeds at once.
async fn confirm_writes(cluster: &Cluster) -> Result<(), String> {
    let deadline = Instant::now() + RESUME_TIMEOUT;
    while let Some(reason) = cluster.status().await.ok().and_then(|status| status.write_refusal()) {
        if Instant::now() >= deadline {
            return Err(format!("the older clusters are dismissed, but writes still fail: {reason}; see `quorate status`"));
        }
        tokio::time::sleep(RESUME_POLL).await;
    }
    Ok(())
}

/// Returns the command's output.
async fn execute(command: NodeCommand, admin: &Admin) -> Result<String, Error> {
    match command {
        NodeCommand::Token | NodeCommand::Recover { .. } => unreachable!("the callers execute {command:?}"),
        NodeCommand::Grow(nodes) => {
            let done = format!("{} will be servers {RESTART}", nodes.join(" and "));
            admin.change(&MembershipChange::Grow { nodes }).await.map(|()| done)
        }
        NodeCommand::Replace { server, by, even_alive } => {
            let done = format!("{by} will be a server {RESTART}");
            admin.change(&MembershipChange::Replace { server, by, even_alive }).await.map(|()| done)
        }
        NodeCommand::Remove(server) => {
            let done = format!("{server} {}", if is_learner(admin, &server).await { "is no longer being promoted" } else { "was removed" });
            admin.change(&MembershipChange::Remove { server }).await.map(|()| done)
        }
        NodeCommand::List { json: true } => Ok(admin.nodes().await?.iter().map(to_json).collect::<serde_json::Value>().to_string()),
        NodeCommand::List { json: false } => {
            let head = ["NAME", "ROLE", "ELIGIBLE", "ZONE", "ADDRESS", "VERSION", "LAST CONTACT", "MEMBER", "ID"];
            let nodes = admin.nodes().await?;
            let has_leader = nodes.iter().any(|node| node.is_leader);
            Ok(table(head, nodes.iter().map(|node| node_row(node, has_leader))))
        }
        NodeCommand::Drain(name) => admin.drain(&name).await.map(|()| format!("{name} is a client, and is not promoted until it restarts")),
        NodeCommand::IssueCredentials { dir, options } => {
            let id = admin.issue_credentials(&dir, &options).await?;
            Ok(format!("wrote ca.crt, client.crt and client.key to {}\n`quorate node revoke {id}` revokes them", dir.display()))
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
        // `run` has handled `Token`, and `execute_and_explain` the recoveries.
    }
}

/// Whether the node with this name, id or address is a server without a vote. It only affects a message, so any failure gives false.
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

fn member_id(node: &NodeSummary) -> Option<String> {
    node.member_id.map(|id| format!("{id:x}"))
}

fn to_json(node: &NodeSummary) -> serde_json::Value {
    serde_json::json!({
        "id": node.id,
        "memberId": member_id(node),
        "name": node.name,
        "role": role(node),
        "eligible": node.is_eligible,
        "zone": node.zone,
        "address": node.address,
        "version": node.version,
        "lastContactSeconds": node.last_contact.map(|ago| ago.as_secs_f64()),
    })
}

/// A row of the table, which names roles as `quorate status` does: a voting server that does not lead is a `follower`, or a `voter` if
/// there is no leader. The JSON calls it a `server`.
fn node_row(node: &NodeSummary, has_leader: bool) -> [String; 9] {
    let role = match role(node) {
        "server" if has_leader => "follower",
        "server" => "voter",
        other => other,
    };
    let member = member_id(node).unwrap_or_default();
    let contact = node.last_contact.map_or_else(|| "never".into(), |ago| format!("{}s ago", ago.as_secs()));
    let eligible = if node.is_eligible { "yes" } else { "no" };
    [&node.name, role, eligible, &node.zone, &node.address, &node.version, &contact, &member, &node.id].map(String::from)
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
