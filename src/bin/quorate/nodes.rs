//! `quorate node`: lists and changes the nodes of a cluster in embedded mode.

use std::io::Write as _;
use std::path::PathBuf;
use std::process::ExitCode;

use quorate::Error;
use quorate::embed::admin::{Admin, NodeSummary};
use quorate::embed::membership::MembershipChange;
use quorate::embed::{EmbedConfig, Role};

use super::{failure, new_runtime, usage};

const HELP: &str = "Usage:\n\n  quorate node list [--json]\n    Show every node: role, zone, address, version, last contact.\n\
  \n  quorate node drain NAME\n    Move a server's vote to the best client. The node is not promoted again until it restarts.\n\
  \n  quorate node grow NODE...\n    Promote clients to servers, so that there are three or five.\n\
  \n  quorate node replace SERVER NODE [--even-alive]\n    Promote a client in the place of a dead server, or of any server with --even-alive.\n\
  \n  quorate node remove NAME\n    Remove a node for good, or revoke credentials by their id. Drain or replace a server first.\n\
  \n  quorate node credentials DIR\n    Write ca.crt, client.crt and client.key for etcdctl, in a cluster with TLS from KV_TOKEN.\n\
  \n  quorate node rotate-ca\n    Replace the CA of such a cluster.\n\
  \n  quorate node resume\n    Accept writes again in a cluster that became read-only when it met an older one.\n\n\
  NODE is a node's peer address, host[:port]. NAME and SERVER are a node's peer address, name or id.\n\
  A promoted node becomes a server when it restarts; a supervised node, such as `quorate embed`, restarts automatically.\n\
  The command reaches the cluster through JOIN, with the KV_TOKEN*, KV_PLAINTEXT and KV_TLS_* variables of `quorate embed`.\n";

/// The condition under which a promoted node starts serving.
const RESTART: &str = "once restarted; `quorate embed` restarts by itself";

enum Command {
    Change(MembershipChange),
    List { as_json: bool },
    Drain(String),
    Credentials(PathBuf),
    RotateCa,
    Resume,
}

fn parse(args: &[String]) -> Result<Command, Error> {
    let (flags, args): (Vec<&str>, Vec<&str>) = args.iter().map(String::as_str).partition(|arg| arg.starts_with('-'));
    if let Some(flag) = flags.iter().find(|flag| !["--even-alive", "--json"].contains(flag)) {
        return Err(Error::Config(format!("`quorate node` has no flag {flag}")));
    }
    Ok(match (&args[..], &flags[..]) {
        (["grow"], []) => return Err(Error::Config("`quorate node grow` needs the nodes to promote: their addresses, host[:port]".into())),
        (["grow", nodes @ ..], []) => Command::Change(MembershipChange::Grow { nodes: nodes.iter().map(|node| (*node).into()).collect() }),
        (&["replace", server, by], [] | ["--even-alive"]) => {
            Command::Change(MembershipChange::Replace { server: server.into(), by: by.into(), even_alive: !flags.is_empty() })
        }
        (&["remove", name], []) => Command::Change(MembershipChange::Remove { server: name.into() }),
        (["list"], [] | ["--json"]) => Command::List { as_json: !flags.is_empty() },
        (&["drain", name], []) => Command::Drain(name.into()),
        (&["credentials", dir], []) => Command::Credentials(dir.into()),
        (["rotate-ca"], []) => Command::RotateCa,
        (["resume"], []) => Command::Resume,
        _ => {
            let others = "`list`, `drain NAME`, `credentials DIR`, `rotate-ca` or `resume`";
            return Err(Error::Config(format!("`quorate node` takes `grow NODE...`, `replace SERVER NODE`, `remove NAME`, {others}")));
        }
    })
}

pub fn run(args: &[String]) -> ExitCode {
    if args.iter().any(|arg| arg == "--help" || arg == "-h") {
        let _ = std::io::stdout().write_all(HELP.as_bytes());
        return ExitCode::SUCCESS;
    }
    let (command, config) = match parse(args).and_then(|command| Ok((command, EmbedConfig::from_env()?))) {
        Ok(both) => both,
        Err(error) => return usage(&error, "quorate node --help"),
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
async fn execute(command: Command, config: &EmbedConfig) -> Result<String, Error> {
    let admin = Admin::new(config)?;
    match command {
        Command::Change(change) => {
            let done = match &change {
                MembershipChange::Grow { nodes } => format!("{} will be servers {RESTART}", nodes.join(" and ")),
                MembershipChange::Replace { by, .. } => format!("{by} will be a server {RESTART}"),
                MembershipChange::Remove { server } if is_learner(&admin, server).await => format!("{server} is no longer being promoted"),
                MembershipChange::Remove { server } => format!("{server} was removed"),
            };
            admin.change(&change).await.map(|()| done)
        }
        Command::List { as_json: true } => Ok(admin.nodes().await?.iter().map(to_json).collect::<serde_json::Value>().to_string()),
        Command::List { as_json: false } => Ok(table(&admin.nodes().await?)),
        Command::Drain(name) => admin.drain(&name).await.map(|()| format!("{name} is a client, and is not promoted until it restarts")),
        Command::Credentials(dir) => admin
            .write_credentials(&dir)
            .await
            .map(|id| format!("wrote ca.crt, client.crt and client.key to {}\n`quorate node remove {id}` revokes them", dir.display())),
        Command::RotateCa => {
            admin.rotate_ca().await.map(|()| "the nodes move to a new CA within a minute; then write new credentials".into())
        }
        Command::Resume => admin.resume().await.map(|()| "the cluster accepts writes".into()),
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
