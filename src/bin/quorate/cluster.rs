//! `quorate cluster`: shrinks a cluster of standalone members, or recovers it.

use std::process::ExitCode;

use quorate::internals::cli::{ClusterCommand, ClusterOperation};
use quorate::internals::standalone::admin::ClusterAdmin;

use super::output::printable;
use super::{recover, run_command};

pub fn run(command: ClusterCommand) -> ExitCode {
    let ClusterCommand { config, standalone, previous_cluster, operation, keep, .. } = command;
    run_command(async {
        let outcome = execute(&ClusterAdmin::new(config, &previous_cluster)?.with_password(&standalone)?, operation, keep.as_deref()).await;
        Ok(outcome.map(|text| printable(&text)).map_err(|refusal| printable(&refusal)))
    })
}

/// Returns the command's last line of output.
async fn execute(admin: &ClusterAdmin, operation: ClusterOperation, keep: Option<&str>) -> Result<String, String> {
    match operation {
        ClusterOperation::Shrink { allows_unreachable } => admin.shrink(allows_unreachable).await,
        ClusterOperation::Recover { is_confirmed, without_backups } => recover::members(admin, keep, is_confirmed, without_backups).await,
    }
}
