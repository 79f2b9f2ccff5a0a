//! `quorate usage` and `quorate top`. They succeed if any member has answered, and name the missing members in their reports.

use std::process::ExitCode;

use quorate::Error;
use quorate::internals::cli::{TopCommand, UsageCommand};
use quorate::internals::ctl::{Cluster, MissingMembers, TopReport, UsageReport};

use super::output::table;

pub fn usage(command: &UsageCommand) -> ExitCode {
    print(async {
        let cluster = Cluster::find(&command.cluster).await?.with_access(&command.access);
        let report = UsageReport::fetch(&cluster, &command.prefix, command.depth).await?;
        Ok(if command.json { report.to_json().to_string() } else { usage_text(&report) })
    })
}

pub fn top(command: &TopCommand) -> ExitCode {
    print(async {
        let cluster = Cluster::find(&command.cluster).await?.with_access(&command.access);
        let report = TopReport::fetch(&cluster, command.duration, command.depth).await?;
        Ok(if command.json { report.to_json().to_string() } else { top_text(&report) })
    })
}

fn print(report: impl Future<Output = Result<String, Error>>) -> ExitCode {
    super::run_command(async {
        match report.await {
            // The message has each member's own reason, to which a gRPC code would add nothing.
            Err(Error::Refused { message, .. }) => Ok(Err(message)),
            outcome => outcome.map(Ok),
        }
    })
}

fn usage_text(report: &UsageReport) -> String {
    [
        section(["KEYS", "CURRENT", "HISTORY", "PREFIX"], report.prefixes()),
        section(["CURRENT", "LARGEST KEYS"], report.largest_keys()),
        section(["REVISIONS", "HISTORY", "MOST REWRITTEN KEYS"], report.rewritten_keys()),
        footer(report.summary(), &report.missing),
    ]
    .concat()
}

fn top_text(report: &TopReport) -> String {
    [
        section(["REQUESTS", "RECEIVED", "SENT", "TIME", "DELETED", "WATCHES", "EVENTS", "CLIENT", "USER", "MEMBER"], report.clients()),
        section(["REQUESTS", "RECEIVED", "SENT", "TIME", "DELETED", "WATCHES", "EVENTS", "METHOD", "PREFIX"], report.methods()),
        footer(report.summary(), &report.missing),
    ]
    .concat()
}

/// A table and a blank line, or nothing if there are no rows.
fn section<const COLUMNS: usize>(head: [&str; COLUMNS], rows: Vec<[String; COLUMNS]>) -> String {
    if rows.is_empty() { String::new() } else { table(head, rows.into_iter()) + "\n\n" }
}

fn footer(summary: String, missing: &MissingMembers) -> String {
    missing.lines().iter().fold(summary, |text, line| text + "\nNo report from " + line)
}
