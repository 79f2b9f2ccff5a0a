//! `quorate cluster`: shrinks a cluster of standalone members, or recovers it.

use std::io::Write as _;
use std::process::ExitCode;

use quorate::cli::{ClusterCommand, ClusterOperation};
use quorate::standalone::admin::ClusterAdmin;

use super::output::{as_columns, complain, printable};
use super::{block_on, report, unsupported};

pub fn run(command: ClusterCommand) -> ExitCode {
    match block_on(async { Ok(execute(&ClusterAdmin::new(command.config, &command.previous_cluster)?, command.operation).await) }) {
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
async fn execute(admin: &ClusterAdmin, operation: ClusterOperation) -> Result<String, String> {
    match operation {
        ClusterOperation::Shrink { allows_unreachable } => admin.shrink(allows_unreachable).await,
        ClusterOperation::Recover { is_confirmed, without_backups } => {
            let plan = admin.plan_recovery().await?;
            let lines = plan.describe().map(|(label, text)| (label, printable(&text)));
            let _ = write!(std::io::stdout(), "The cluster has no quorum.\n{}", as_columns(&lines));

            if !is_confirmed {
                let advice = "nothing was changed. If the missing members can return with their data, start them; otherwise add --yes";
                return Err(advice.into());
            }
            admin.recover(&plan, without_backups).await
        }
        _ => Err(unsupported().to_string()),
    }
}
