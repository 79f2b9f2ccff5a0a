//! The command `quorate node`.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Arg, ArgAction, ArgMatches, Command};

use super::args::{required, values};
use super::flag::operand;
use crate::config::credentials::CredentialsOptions;
use crate::config::parse_duration;
use crate::error::{Error, Result};

/// An operation on the nodes of a cluster in embedded mode. Nodes are identified as described by `quorate node --help`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum NodeCommand {
    /// List the nodes.
    List {
        /// Whether to print JSON instead of a table.
        json: bool,
    },
    /// Make this server a client, and promote the best-suited client in its place.
    Drain(String),
    /// Promote these clients.
    Grow(Vec<String>),
    /// Promote a client in the place of a server.
    Replace {
        /// The server to replace.
        server: String,
        /// The client to promote.
        by: String,
        /// Whether to replace the server even if it responds.
        even_alive: bool,
    },
    /// Remove this node, or revoke these credentials.
    Remove(String),
    /// Write client credentials into a directory.
    IssueCredentials {
        /// The directory for the files.
        dir: PathBuf,
        /// Their name, lifetime and access.
        options: CredentialsOptions,
    },
    /// List the credentials.
    ListCredentials {
        /// Whether to print JSON instead of a table.
        json: bool,
    },
    /// Revoke credentials.
    Revoke {
        /// Their name or id.
        name: String,
        /// Whether to accept an id that the cluster does not know.
        force: bool,
    },
    /// Print a new token.
    Token,
    /// Replace the cluster's CA.
    RotateCa,
    /// Accept writes again. A cluster becomes read-only if it was bootstrapped beside an older cluster, and meets that cluster.
    Resume,
    /// Wait, for at most this long, until the cluster has all its servers.
    Wait(Duration),
    /// Replace a cluster that has lost its quorum by a new one, with the newest data that is left.
    Recover {
        /// The copy of the data, or *side*, to keep if none has all writes, as after two clusters have diverged.
        keep: Option<String>,
        /// Whether to proceed without asking.
        yes: bool,
    },
}

const NOTES: &str = "A promoted node becomes a server when it restarts; a supervised node, such as `quorate embed`, restarts automatically.
The command reaches the cluster through JOIN, with the KV_TOKEN*, KV_PLAINTEXT and KV_TLS_* variables of `quorate embed`.
Without JOIN, it reads the servers from KV_DATA_DIR.";

pub(super) fn command() -> Command {
    let named = |name| operand(name, "A node's peer address, name or id.");
    let client = || operand("NODE", "A client's name or id, or its peer address, host[:port].");
    let flag = |name: &'static str, help: &'static str| Arg::new(name).long(name).help(help).action(ArgAction::SetTrue);
    let json = || flag("json", "Print JSON.");
    let even_alive = || flag("even-alive", "Replace the server even if it responds.");
    let command = |name: &'static str, about: &'static str| Command::new(name).about(about);
    command("node", "Manage the nodes of a cluster in embedded mode.")
        .after_help(NOTES)
        .subcommand_required(true)
        // Both flags may also come before their subcommands.
        .args([json().hide(true), even_alive().hide(true)])
        .subcommands([
            command("list", "Show every node: role, zone, address, version, last contact.").arg(json()),
            command(
                "wait",
                "Wait until all servers are healthy and no membership change is due. Run it between the steps of a rolling operation.",
            )
            .arg(Arg::new("timeout").long("timeout").value_name("DURATION").default_value("10m").help("Fail after this time.")),
            command("drain", "Move a server's vote to the best client. The drained node is not promoted again until it restarts.")
                .arg(named("NAME")),
            command("grow", "Promote clients to servers, so that there are three or five.").arg(client().num_args(1..)),
            command("replace", "Promote a client in the place of a dead server.").args([named("SERVER"), client(), even_alive()]),
            command("remove", "Remove a node for good. Drain or replace a server first.").arg(named("NAME")),
            command("credentials", "Write ca.crt, client.crt and client.key for etcdctl, in a cluster with TLS from KV_TOKEN.").args([
                operand("DIR", "The directory for the files. The word `list` stands for --list.")
                    .required(false)
                    .required_unless_present("list"),
                Arg::new("name").long("name").value_name("NAME").help("The name by which the credentials are listed and revoked."),
                Arg::new("lifetime").long("lifetime").value_name("DURATION").default_value("8760h").help("How long they are valid."),
                flag("read-only", "Allow only reads, watches and snapshots."),
                flag("list", "Show the valid credentials instead.").conflicts_with_all(["DIR", "name", "lifetime", "read-only"]),
                json().help("With --list: print JSON."),
            ]),
            command("revoke", "Revoke credentials, and end their connections.").args([
                operand("NAME", "The name or id of the credentials."),
                flag("force", "Accept an id that the cluster does not know, such as that of a client that has long been down."),
            ]),
            command("token", "Print a new random token for KV_TOKEN."),
            command("rotate-ca", "Replace the CA of a cluster with TLS from KV_TOKEN."),
            command("resume", "Accept writes again in a cluster that became read-only when it met an older one."),
            command("recover", "Bring back a cluster that has lost its quorum for good, or has diverged from another.")
                .arg(flag("yes", "Show which data is kept and what may be lost, but do not ask. Diverged data still needs --keep."))
                .arg(Arg::new("keep").long("keep").value_name("NAME").help("Keep this side (data version); lose the others' writes.")),
        ])
}

fn duration(args: &ArgMatches, flag: &str) -> Result<Duration> {
    let text: String = required(args, flag);
    parse_duration(&text).map_err(|hint| Error::Config(format!("--{flag} is {text:?}; {hint}")))
}

fn parse_credentials(args: &ArgMatches, json: bool) -> Result<NodeCommand> {
    let name = values(args, "name").last().unwrap_or_default().into();
    let options = CredentialsOptions { name, lifetime: duration(args, "lifetime")?, is_read_only: args.get_flag("read-only") };
    let has_options = options != CredentialsOptions::default();

    // A word such as `list` is probably meant as a command. Taking it for DIR would write credentials with full access to the cluster. So
    // `list` without options lists the credentials, and other such uses are refused. `dir` is empty if `--list` is given.
    let dir: String = required(args, "DIR");
    if args.get_flag("list") || (dir == "list" && !has_options) {
        return Ok(NodeCommand::ListCredentials { json });
    }
    if ["list", "ls", "help", "show", "revoke"].contains(&dir.as_str()) {
        return Err(Error::Config(format!(
            "{dir:?} looks like a command; to write credentials into a directory of that name, use ./{dir}"
        )));
    }
    if json {
        return Err(Error::Config("--json applies only to `quorate node credentials --list`".into()));
    }
    Ok(NodeCommand::IssueCredentials { dir: dir.into(), options })
}

pub(super) fn parse(matches: &ArgMatches) -> Result<NodeCommand> {
    let (name, args) = matches.subcommand().unwrap_or(("", matches));
    // `--json` and `--even-alive` may stand before the subcommand (in `matches`) or after it (in `args`). Each arm below accepts only those
    // of the two flags that apply to its subcommand; any other combination reaches the error in the last arm.
    let is_set = |flag| [matches, args].into_iter().any(|matches| matches!(matches.try_get_one::<bool>(flag), Ok(Some(true))));
    Ok(match (name, is_set("json"), is_set("even-alive")) {
        ("list", json, false) => NodeCommand::List { json },
        ("drain", false, false) => NodeCommand::Drain(required(args, "NAME")),
        ("grow", false, false) => NodeCommand::Grow(values(args, "NODE").map(Into::into).collect()),
        ("replace", false, even_alive) => NodeCommand::Replace { server: required(args, "SERVER"), by: required(args, "NODE"), even_alive },
        ("remove", false, false) => NodeCommand::Remove(required(args, "NAME")),
        ("credentials", json, false) => parse_credentials(args, json)?,
        ("revoke", false, false) => NodeCommand::Revoke { name: required(args, "NAME"), force: args.get_flag("force") },
        ("token", false, false) => NodeCommand::Token,
        ("rotate-ca", false, false) => NodeCommand::RotateCa,
        ("resume", false, false) => NodeCommand::Resume,
        ("recover", false, false) => NodeCommand::Recover { keep: args.get_one("keep").cloned(), yes: args.get_flag("yes") },
        ("wait", false, false) => NodeCommand::Wait(duration(args, "timeout")?),
        _ => {
            return Err(Error::Config("--json applies only to lists, and --even-alive only to `quorate node replace`".into()));
        }
    })
}
