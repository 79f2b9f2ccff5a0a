//! `quorate cluster`: shrinks a cluster of standalone members, or recovers it.

use std::io::Write as _;
use std::process::ExitCode;

use quorate::cli::{ClusterCommand, ClusterOperation};
use quorate::standalone::admin::ClusterAdmin;

use super::output::{complain, printable};
use super::{block_on, recover, report, unsupported};

pub fn run(command: ClusterCommand) -> ExitCode {
    let ClusterCommand { config, previous_cluster, operation, keep, .. } = command;
    // The outer error is a failure to set the command up, and the inner one is the operation's own message.
    match block_on(async { Ok(execute(&ClusterAdmin::new(config, &previous_cluster)?, operation, keep.as_deref()).await) }) {
        Ok(Ok(outcome)) => {
            let _ = writeln!(std::io::stdout(), "{}", printable(&outcome));
            ExitCode::SUCCESS
        }
        Ok(Err(refusal)) => {
            complain(printable(&refusal));
            ExitCode::FAILURE
        }
        Err(error) => report(Err(error)),
    }
}

/// Returns the command's last line of output.
async fn execute(admin: &ClusterAdmin, operation: ClusterOperation, keep: Option<&str>) -> Result<String, String> {
    match operation {
        ClusterOperation::Shrink { allows_unreachable } => admin.shrink(allows_unreachable).await,
        ClusterOperation::Recover { is_confirmed, without_backups } => recover::members(admin, keep, is_confirmed, without_backups).await,
        _ => Err(unsupported().to_string()),
    }
}
