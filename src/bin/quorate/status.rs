//! `quorate status`. The exit code is 0 without a problem, 1 with one, and 2 if nothing has answered.

use std::process::ExitCode;

use quorate::Error;
use quorate::internals::cli::StatusCommand;
use quorate::internals::ctl::{Cluster, ClusterStatus};

use super::output::{as_columns, complain, print_result, table};

const EXIT_NO_ANSWER: u8 = 2;

pub fn run(command: &StatusCommand) -> ExitCode {
    let (text, code) = match super::block_on(async { Cluster::find(&command.cluster).await?.status().await }) {
        Ok(status) => {
            let text = if command.json { format!("{}\n", status.as_json()) } else { as_text(&status) };
            (text, if status.is_healthy() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
        }
        Err(error @ Error::Config(_)) => return super::usage(&error),
        Err(error) => {
            complain(format_args!(
                "{error}\nStart the members, or see `quorate status --help` for how the cluster is found. A node that was just restored \
                 answers only once it has watched its backup store; see its log."
            ));
            let json = serde_json::json!({ "state": "unknown", "error": error.to_string() });
            (if command.json { format!("{json}\n") } else { String::new() }, ExitCode::from(EXIT_NO_ANSWER))
        }
    };
    print_result(&text, code)
}

fn as_text(status: &ClusterStatus) -> String {
    let mut text = status.verdict();
    let members = status.members();
    // A node that is waiting for its cluster knows no members.
    if !members.is_empty() {
        text += &table(["MEMBER", "ROLE", "STATE", "LAG", "ADDRESS"], members.into_iter());
        text += "\n\n";
    }
    let clients = status.clients().map(|count| ("clients", count));
    text + &as_columns(&clients.into_iter().chain(status.facts()).collect::<Vec<_>>())
}
