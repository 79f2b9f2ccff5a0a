//! Derives the problems of a [`Status`], with their remedies. They come from the answers of the servers, from the health of this node's
//! member, and from the *notes*: facts from outside the member, including the node's warnings. `access.refusal` is the reason why writes
//! are refused, if they are.
//!
//! In the texts for operators, backquotes enclose a command or a setting. A command is complete, except for the words in capitals, which
//! the operator replaces.
//!
//! A cause is reported instead of its effects. For example, a lost quorum is reported as one problem, not as one problem per server and
//! another for the failing writes.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::format::{argument, bytes, past, percent};
use super::{Check, NodeRole, NodeWarning, Obstacle, ServerStatus, Status};
use crate::proto::etcdserverpb::AlarmType;
use crate::proto::stream::Problem as Cause;

/// The quota usage, in percent, at which the status page shows a warning.
pub(super) const SPACE_WARNING_PERCENT: u64 = 80;

/// The number of log entries by which a server may lag before the page reports a problem. Servers respond at slightly different times, so
/// under load there is always some lag.
const LAG_MAX: u64 = 1000;

/// For this long, a missing leader is only a warning, provided that a majority answers. Every restart of a leader causes an election.
const ELECTION_GRACE: Duration = Duration::from_secs(5);

/// The severity of a problem. The variants are ordered from worst to mildest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Severity {
    Critical,
    Warning,
}

impl Severity {
    pub fn name(self) -> &'static str {
        match self {
            Severity::Critical => "critical",
            Severity::Warning => "warning",
        }
    }
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Problem {
    /// A stable identifier for programs; the texts may change.
    pub id: String,
    pub severity: Severity,
    pub title: String,
    pub detail: String,
    pub action: String,
    /// The name of the server that the problem is about, if it is about one.
    pub server: Option<String>,
    /// Whether the problem certainly lies with the reporting node itself. Any other problem could be a mere effect of that node being cut
    /// off.
    #[serde(rename = "local")]
    pub is_local: bool,
}

pub(super) fn warning(id: &'static str, title: impl Into<String>, detail: impl Into<String>, action: impl Into<String>) -> Problem {
    let [title, detail, action] = [title.into(), detail.into(), action.into()];
    Problem { id: id.into(), server: None, is_local: false, severity: Severity::Warning, title, detail, action }
}

pub(super) fn critical(id: &'static str, title: impl Into<String>, detail: impl Into<String>, action: impl Into<String>) -> Problem {
    Problem { severity: Severity::Critical, ..warning(id, title, detail, action) }
}

impl Problem {
    /// Whether this problem is only a symptom of `cause`. For example, other nodes see that a server does not answer, while the server's
    /// own node reports why.
    pub(super) fn is_effect_of(&self, cause: &Problem) -> bool {
        let is_same_server = self.server.is_some() && self.server == cause.server;
        match (self.id.as_str(), cause.id.as_str()) {
            ("server-away", "server-failed" | "starting" | "restore-abandoned") => is_same_server,
            ("foreign-cluster", "restore-abandoned") => true,
            _ => false,
        }
    }

    /// Whether the problem is that one server is down, lagging or unfit. This goes by the id, because problems from other nodes arrive as
    /// JSON.
    pub(super) fn is_about_server(&self) -> bool {
        matches!(self.id.as_str(), "server-away" | "server-failed" | "server-lags" | "server-unfit")
    }
}

fn full_client(name: &str) -> Problem {
    warning(
        "disk-full",
        format!("The disk of client {name} is full"),
        "It can neither become a server nor save a mirror.",
        "Free up space on that disk.",
    )
}

fn replace_command(server: &str) -> String {
    format!("`quorate node replace {} CLIENT_HOST`", argument(server, "SERVER"))
}

/// Converts a warning of the node named `node` into a problem.
fn node_problem(node: &str, role: NodeRole, found: &NodeWarning) -> Problem {
    Problem { is_local: found.is_local(), ..describe(node, role, found) }
}

fn describe(node: &str, role: NodeRole, found: &NodeWarning) -> Problem {
    let (id, text) = found.parts();
    let detail = format!("Reason: {text}.");
    let recover = if role == NodeRole::Member { "quorate cluster recover" } else { "quorate node recover" };
    match found {
        NodeWarning::Diverged(_) => {
            let action = format!(
                "Keep all data directories. `{recover}` shows the sides, and `{recover} --keep NAME --yes` chooses one (docs/recovery.md)."
            );
            critical(id, "The cluster has diverged from another", detail, action)
        }
        NodeWarning::WritesSetAside(_) => {
            let action = format!(
                "Check whether they matter. `{recover}` shows both sides: choose the serving one with `{recover} --keep NAME --yes` to \
                 acknowledge the loss, or the other to go back (docs/recovery.md)."
            );
            warning(id, "The last writes before a recovery are missing", detail, action)
        }
        NodeWarning::RestoreAbandoned(_) => {
            let action = format!(
                "If the former cluster serves, move this node's directory away to join it. To roll it back, stop all nodes, and restore \
                 again. If it is lost by now, run `{recover}`. For a rehearsal, restore without `--rejoin`, with a `JOIN` of its own, and \
                 leave out any backup settings (docs/recovery.md)."
            );
            Problem { server: Some(node.into()), ..critical(id, "This node's restored cluster does not start", detail, action) }
        }
        NodeWarning::WritesCovered(_) => {
            let action = "Check whether they matter, and copy the keys that do. Then move the file away (docs/recovery.md).";
            warning(id, "A mount has covered writes", detail, action)
        }
        NodeWarning::OlderCluster(_) => {
            let action = if role == NodeRole::Member {
                "If this member's disk is only late, mount it. To keep the older cluster, stop this member, move its directory away, \
                 and recover from the others. To keep this one, stop the older cluster's members (docs/recovery.md)."
            } else {
                "To keep this cluster, stop the older one, and run `quorate node resume`. To keep the older one, restart this cluster's \
                 nodes with their directories moved away (docs/recovery.md)."
            };
            critical(id, "This cluster is read-only: there is an older one", detail, action)
        }
        NodeWarning::OlderClusterSeen(_) => {
            let action = if role == NodeRole::Member {
                "If this cluster has the right data, remove that file. Otherwise stop this member, move its directory away, and recover \
                 the older cluster (docs/recovery.md)."
            } else {
                "If this cluster has the right data, run `quorate node resume`. Otherwise stop its nodes, move their directories away, \
                 and recover the older cluster (docs/recovery.md)."
            };
            warning(id, "A node of an older cluster was seen", detail, action)
        }
        NodeWarning::BackendSwitched(_) => {
            warning(id, "The backend was switched", detail, "Migrate the keys, or switch `KV_BACKEND` back.")
        }
        NodeWarning::MemoryPressure(_) => {
            let action = "If this lasts, raise `KV_MEMORY_LIMIT`, or reduce the load of the programs that use this node's local endpoint.";
            warning(id, format!("Clients of {node} are waiting for memory"), detail, action)
        }
        NodeWarning::MirrorFailed(_) => {
            let action = "Raise `KV_MIRROR_MAX_BYTES`, narrow `KV_MIRROR`, or let the node's user read these prefixes.";
            warning(id, "This node's mirror is not updated", detail, action)
        }
        NodeWarning::MirrorStale(_) => {
            let action = "Restore the quorum, or this node's connection to the servers. Until then, reads of the mirror may be old.";
            warning(id, "This node's mirror is stale", detail, action)
        }
        NodeWarning::ServerFailed(_) => {
            let action = format!("The node uses the other servers, and retries. Remove the cause, or run {}.", replace_command(node));
            Problem { server: Some(node.into()), ..warning(id, "This node's server does not run", detail, action) }
        }
        NodeWarning::DiskFull(_) => full_client(node),
        NodeWarning::StoreOpen(_) => {
            let action = "Run `etcdctl auth enable`. To keep the store open, unset the password on all members before one restarts.";
            warning(id, "Authentication is disabled, although a password is set", detail, action)
        }
        NodeWarning::PasswordRefused(_) => {
            let action = "Set the current password. If that is lost, start a member once with `--root-password-reset` (docs/recovery.md). \
                          In the Helm chart, set auth.rbac.resetPassword.";
            warning(id, "The root password that is set does not log in", detail, action)
        }
        NodeWarning::SettingMisread(_) => {
            let action = "Change the setting to the value that is in use, or move the files or keys to the place that you meant.";
            warning(id, "A setting is not read as it was meant", detail, action)
        }
        NodeWarning::DuplicateNode(_) => {
            let action = "Stop the copy, and move its data directory away. Keep it if both have accepted writes (docs/embedding.md).";
            warning(id, "Two processes have the id of one node", detail, action)
        }
        NodeWarning::StrandedBackups(_) => {
            let action = "Restore before more is written: a restore discards this cluster's writes (docs/recovery.md).";
            warning(id, "The cluster started empty beside earlier backups", detail, action)
        }
        NodeWarning::BackupStore(_) => {
            let setting = if role == NodeRole::Member { "--backup-store" } else { "KV_BACKUP_STORE" };
            let action = format!(
                "Check that the store in `{setting}` is mounted or reachable, and writable. `quorate backup check STORE` tells whether it \
                 can be restored, and what prevents that (docs/backup-and-restore.md)."
            );
            warning(id, "The backup store has a problem", detail, action)
        }
        NodeWarning::ClockOffset(_) => {
            warning(id, "A clock is wrong", detail, "Synchronize the clocks, such as with NTP. Certificates depend on them.")
        }
        NodeWarning::JoinUnreachable(_) => {
            let action = "Set `JOIN` to nodes that exist, or to a DNS name with their addresses, and restart the nodes one at a time.";
            warning(id, "JOIN leads to no node", detail, action)
        }
        NodeWarning::ReleaseTooOld(_) => {
            let action = "Upgrade that server too, or take this one back to the old release. Replace or remove nothing: its data is intact \
                          (CHANGELOG.md).";
            warning(id, "A server's release is too old", detail, action)
        }
        NodeWarning::TokenRefused(_) => {
            let action =
                "Restart this node with the current `KV_TOKEN`. It learns of no changes, and stops working when its certificate expires.";
            warning(id, "This node's token is refused", detail, action)
        }
        NodeWarning::CertificateExpiring(_) => {
            let action = "Replace the file with a renewed one. It is loaded without a restart (docs/tls.md).";
            warning(id, format!("A certificate of {node} expires soon"), detail, action)
        }
        NodeWarning::CertificateExpired(_) => {
            let action = "Check the clock, and replace the file with a renewed one. Restart nothing until then: open connections still \
                          work, but new ones fail (docs/tls.md).";
            critical(id, format!("A certificate of {node} has expired"), detail, action)
        }
        NodeWarning::CredentialsExpiring(_) => {
            let action = "Issue new ones with the same name, and give them to their client. If they are no longer needed, revoke them by \
                          their id: `quorate node revoke ID` (docs/tls.md).";
            warning(id, "A client's credentials need to be renewed", detail, action)
        }
        NodeWarning::TlsIncomplete(_) => {
            let action = "Finish the move: restart these nodes without `KV_TLS_MODE=prepare` and `KV_PLAINTEXT` (docs/tls.md).";
            warning(id, "Plain text is still accepted", detail, action)
        }
        NodeWarning::NotRedundant(_) => {
            let action = match role {
                NodeRole::Member => {
                    "Start or add the missing members. If they have left on purpose, correct `--initial-cluster` (docs/clusters.md)."
                }
                _ => {
                    "Start the missing servers if they are down. Otherwise act on the reason, and add nodes if too few clients can be \
                     promoted. While this warning lasts, restarting a server may cost the quorum: `quorate node wait` waits for its \
                     end."
                }
            };
            warning(id, "The cluster tolerates fewer failures than it should", detail, action)
        }
        NodeWarning::ListOutdated(_) => {
            let action = "Put all members into its `--initial-cluster`, and restart it (docs/clusters.md).";
            warning(id, format!("Member {node} would not find its cluster after the loss of its disk"), detail, action)
        }
        NodeWarning::ServersChanging(_) => {
            let action = "This completes automatically: `quorate node wait` waits for it. If it stalls, order another replacement.";
            warning(id, "The servers are being changed", detail, action)
        }
    }
}

impl Status {
    /// Returns the current problems, worst first.
    pub(super) fn problems(&self) -> Vec<Problem> {
        // If this server has been removed, report only that. The other servers no longer answer it, so they would wrongly appear to be
        // down.
        if self.health.is_leaving {
            return vec![warning(
                "leaving",
                format!("Server {} leaves the cluster", self.name),
                "It was removed or replaced.",
                "Use the other servers.",
            )];
        }

        // A problem of the whole cluster (`no_cluster`) replaces those of single servers. If a warning explains why servers are
        // missing, both the `no_cluster` problem and `server-away` are omitted, because their remedies would do harm.
        let is_explained = self.awaits_choice() || self.notes.warnings.iter().any(|found| matches!(found, NodeWarning::ReleaseTooOld(_)));
        let mut problems = match self.no_cluster() {
            Some(_) if is_explained => Vec::new(),
            Some(problem) => vec![problem],
            None => self
                .servers
                .iter()
                .filter_map(|server| Some(Problem { server: Some(server.name().into()), ..self.server_problem(server)? }))
                .collect(),
        };
        problems.retain(|found| found.id != "server-away" || !is_explained);
        let has_server_problem = !problems.is_empty() || is_explained;

        problems.extend([self.corruption(), self.space_problem(), self.backup_problem(), self.foreign_cluster()].into_iter().flatten());
        problems.extend([self.shipping_problem(), self.stranded_problem(), self.store_problem()].into_iter().flatten());
        problems.extend(self.memory_problem());
        problems.extend(self.pressure_problem());

        // Add the node's warnings, except those that another problem explains.
        let is_effect = |found: &NodeWarning| match found {
            NodeWarning::NotRedundant(_) => has_server_problem,
            // The server of an abandoned restore is not meant to start, so its failure is not reported as a separate problem.
            NodeWarning::ServerFailed(_) => self.notes.warnings.iter().any(|other| matches!(other, NodeWarning::RestoreAbandoned(_))),
            // `pressure_problem` has reported this already.
            NodeWarning::MemoryPressure(_) => self.health.is_short_of_memory,
            NodeWarning::JoinUnreachable(_) => is_explained,
            _ => false,
        };
        problems
            .extend(self.notes.warnings.iter().filter(|found| !is_effect(found)).map(|found| node_problem(&self.name, self.role, found)));
        problems.extend(self.shortage_problem());
        let clients = self.notes.clients.iter().flat_map(|clients| &clients.troubled);
        problems.extend(clients.filter(|client| client.is_disk_full).map(|client| full_client(&client.name)));

        // Failing writes are a problem of their own only if no critical problem explains them.
        if problems.iter().all(|found| found.severity != Severity::Critical) {
            problems.extend(self.failing_writes());
        }
        let causes = problems.clone();
        problems.retain(|found| !causes.iter().any(|cause| found.is_effect_of(cause)));
        problems.sort_by_key(|problem| problem.severity);
        problems
    }

    /// Whether the operator has to choose between two clusters: either they have diverged, or this node has restored a cluster while the
    /// old one still runs. Servers are then expected to be missing, and nodes in `JOIN` to belong to another cluster. Neither is reported,
    /// because the usual remedies would do harm.
    fn awaits_choice(&self) -> bool {
        self.notes.warnings.iter().any(|found| matches!(found, NodeWarning::Diverged(_) | NodeWarning::RestoreAbandoned(_)))
    }

    /// Returns the overall state, for programs, and a headline for people. `problems` must be sorted worst first.
    pub(super) fn verdict(&self, problems: &[Problem]) -> (&'static str, &'static str) {
        let state = problems.first().map_or("healthy", |worst| worst.severity.name());
        let verdict = match (&self.access.refusal, problems) {
            (Some(_), _) => "Writes are stopped",
            (None, [_, ..]) => "Needs attention",
            (None, []) => "Healthy",
        };
        (state, verdict)
    }

    /// The state of a server in a few words, and its severity unless it is healthy.
    pub(super) fn state_of(&self, server: &ServerStatus) -> (Option<Severity>, String) {
        if server.answer.is_err() {
            return (Some(Severity::Critical), "Does not answer".into());
        }
        if self.is_named_corrupt(server) {
            return (Some(Severity::Critical), "Data differs".into());
        }
        if let Some(cause) = self.unfit_cause_of(server) {
            return (Some(Severity::Warning), format!("Unfit: {}", cause.description()));
        }

        match self.lag_of(server) {
            None => (None, "Answers".into()),
            // Without a leader, unreachable servers may have more entries, so this one is not known to be up to date.
            Some(0) if self.leader().is_none() => (None, "Answers".into()),
            Some(0) => (None, "Up to date".into()),
            Some(1) => (None, "1 entry behind".into()),
            Some(lag) => ((lag > LAG_MAX).then_some(Severity::Warning), format!("{lag} entries behind")),
        }
    }

    /// The problem to report if writes are refused. It is only a warning while this node starts, or early in an election.
    fn failing_writes(&self) -> Option<Problem> {
        let reason = self.access.refusal.as_ref()?;
        // `obstacle` is the reason, if any, why this process fails the health check for writes. `Waiting` means that its start is delayed.
        let obstacle = self.health.obstacle(Check::Writes);
        let awaits_leader = matches!(obstacle, Some(Obstacle::NoLeader(_) | Obstacle::Waiting(_) | Obstacle::Stopped));
        // If a standalone member does not serve clients yet although its cluster has a leader, it is only finishing its start.
        let catches_up = self.role == NodeRole::Member && matches!(obstacle, Some(Obstacle::Waiting(_))) && self.leader().is_some();
        if catches_up || (self.notes.is_starting && (awaits_leader || obstacle.is_none())) {
            let starting = warning(
                "starting",
                format!("Node {} is starting", self.name),
                format!("Reason: {reason}."),
                "Check again in a few seconds.",
            );
            return Some(Problem { server: Some(self.name.clone()), ..starting });
        }
        // `access.since` is the time at which writes began to be refused, and `at` is the time of this status.
        if awaits_leader && self.at.duration_since(self.access.since).unwrap_or_default() < ELECTION_GRACE {
            return Some(warning("read-only", "Writes wait for a leader", format!("Reason: {reason}."), "Check again in a few seconds."));
        }

        let action = match obstacle {
            _ if self.role == NodeRole::EtcdClient => {
                "Check that etcd's members run and have a leader, and that this node reaches them with its certificates and its user."
            }
            Some(Obstacle::Unfit(Cause::DiskFull) | Obstacle::QuorumFull) => {
                "Free up space on the full disks; writes resume automatically (docs/recovery.md). `quorate usage` shows the keys that \
                 fill the store."
            }
            Some(Obstacle::Shedding) => "Use the other servers until this one has caught up. If it does not, check its disk and network.",
            // A client node may know no servers at all: without a certificate, for example, it cannot query them.
            _ if self.role == NodeRole::Client && self.servers.is_empty() => {
                "Check that the servers run, and that this node reaches them. Only if their data is lost for good, run \
                 `quorate node recover`, with all remaining nodes in `JOIN` (docs/recovery.md)."
            }
            _ => {
                "An election finishes within seconds: check again. If this persists, read the servers' logs, and check the free space on \
                 their disks and the network between them (docs/recovery.md)."
            }
        };
        Some(critical("read-only", "Writes fail", format!("Reason: {reason}."), action))
    }

    /// The `--endpoints` flag that points a command at a reachable voter, and at a healthy one if there is any.
    fn endpoints(&self) -> String {
        let voters = self.servers.iter().filter(|server| server.answer.is_ok() && !server.member.is_learner);
        // `state_of` has no severity for a healthy server, and `false` sorts first.
        let server = voters.min_by_key(|server| self.state_of(server).0.is_some());
        let url = server.and_then(|server| server.member.client_urls.first()).map_or("", String::as_str);
        format!("--endpoints {}", argument(url, "URL"))
    }

    /// The number of reachable voters, and the total number of voters.
    fn voters(&self) -> (usize, usize) {
        let voters = || self.servers.iter().filter(|server| !server.member.is_learner);
        (voters().filter(|server| server.answer.is_ok()).count(), voters().count())
    }

    /// The problem of a node that has no working cluster: it still waits for one, or the quorum is lost. `None` while writes work.
    fn no_cluster(&self) -> Option<Problem> {
        let reason = self.access.refusal.as_ref()?;
        // The role `Starting` covers the whole start of a node, whereas `notes.is_starting` is set only once the node belongs to a cluster.
        // Only the phase before that is reported here; `failing_writes` reports the rest.
        if self.role == NodeRole::Starting && !self.notes.is_starting {
            let action = if self.notes.awaits_restore {
                "If the reason says what to do, do that. Otherwise wait a minute while the nodes check the backup store and restore. If \
                 this lasts, start all nodes of `JOIN`, and run `quorate backup check STORE`, which tells what prevents the restore \
                 (docs/recovery.md)."
            } else {
                "If the reason says what to do, do that. Otherwise start the missing nodes. All need the same `JOIN` and the same token or \
                 CA, and must be able to reach each other's peer port."
            };
            return Some(critical("starting", "This node is waiting for its cluster", format!("Reason: {reason}."), action));
        }
        // A `Waiting` member waits for its cluster (`is_auto`), for its backup store, or to convert etcd's data.
        if self.role == NodeRole::Waiting {
            let action = if self.notes.is_auto {
                let store = match self.notes.has_backup_store {
                    true => " and their backup store. If a member waits to see whether another cluster writes backups, let it finish",
                    false => "",
                };
                format!(
                    "If the reason says what to do, do that. Otherwise start all members of `--initial-cluster`, and check that they \
                     reach each other's peer ports{store}. If the others' data is lost for good, `quorate cluster recover` shows what \
                     is left (docs/recovery.md)."
                )
            } else if self.notes.has_backup_store {
                "If the reason says what to do, do that. Otherwise wait a minute while the member checks the backup store. If this lasts, \
                 `quorate backup check STORE` tells what is in the store, or why it cannot be read (docs/recovery.md)."
                    .into()
            } else {
                "If the reason says what to do, do that. If the member converts etcd's data, start quorate in the place of etcd on all \
                 members; the conversion then goes on by itself (docs/migration.md)."
                    .into()
            };
            let waiting = critical("starting", format!("Member {} is waiting", self.name), format!("Reason: {reason}."), action);
            return Some(Problem { server: Some(self.name.clone()), ..waiting });
        }

        if let Some(reason) = &self.health.first_election_delay {
            let action = "Start the missing members (docs/clusters.md).";
            return Some(critical("starting", "The new cluster waits for all its members", format!("Reason: {reason}."), action));
        }

        let (up, all) = self.voters();
        if up > all / 2 || all == 0 || self.leader().is_some() {
            return None;
        }
        let unreachable: Vec<String> = self.servers.iter().filter(|server| server.answer.is_err()).map(ServerStatus::label).collect();
        let last_resort = match self.role {
            NodeRole::EtcdClient => "restore the etcd cluster from a snapshot",
            NodeRole::Member if self.notes.is_auto => "run `quorate cluster recover` (docs/recovery.md)",
            NodeRole::Member => {
                "start the remaining member with `--force-new-cluster`. If its previous start had that flag too, it needs one start \
                 without it first (docs/recovery.md)"
            }
            // The remaining roles are those of embedded nodes.
            _ if up == 0 && !self.notes.has_backup_store => {
                "run `quorate node recover`, with all remaining nodes in `JOIN`. To use a saved backup, instead stop a node, run \
                 `quorate restore FILE --node --rejoin` with its variables, and start it (docs/recovery.md)"
            }
            _ if up == 0 => {
                "run `quorate node recover`, with all remaining nodes in `JOIN`. For a backup outside `KV_BACKUP_STORE`, instead stop a \
                 node, run `quorate restore FILE --node --rejoin` with its variables, and start it (docs/recovery.md)"
            }
            _ => "run `quorate node recover` (docs/recovery.md)",
        };
        let action = format!(
            "Restart them with their data directories; writes resume automatically. If they are running, check this node's network \
             and certificates. Only if their data is lost for good, {last_resort}."
        );
        let detail = format!("A write needs {} of {all} servers. No answer from: {}.", all / 2 + 1, unreachable.join(", "));
        let (id, title) = if up == 0 { ("no-server", "No server answers") } else { ("no-quorum", "There is no quorum") };
        Some(critical(id, title, detail, action))
    }

    /// The problem of one server, if it has any: it has stalled after its promotion, is unfit, lags, or does not answer.
    fn server_problem(&self, server: &ServerStatus) -> Option<Problem> {
        let name = server.label();
        // The id is 0 for a server that is in no member list. It must not match the notes' `stalled_member` or `surplus_member`, in which 0
        // means none.
        let id = server.member.id;
        if id != 0 && id == self.notes.stalled_member {
            let detail = "It was promoted, and makes no progress in fetching the data.";
            let action = format!("Check its disk and its network, or run `quorate node replace --even-alive {id:x} CLIENT_HOST`.");
            return Some(warning("server-lags", format!("Server {name} is lagging"), detail, action));
        }
        if let Some(cause) = self.unfit_cause_of(server) {
            let effect =
                if cause.may_lie_with_leader() { "Its clients are not served" } else { "It does not lead as long as another server can" };
            let detail = format!("Reason: {}. {effect}.", cause.description());
            let action = match cause {
                Cause::DiskFull => {
                    "Free up space on its disk; it recovers automatically. `quorate usage` shows the keys that fill the store."
                }
                Cause::LogStalled | Cause::StateStalled => "Check its disk, and the other programs that use it.",
                Cause::Damaged if self.servers.len() == 1 => {
                    "Do not restart it yet: a damaged state does not open, and no other server can repair it. Try to save a backup. If that \
                     fails, stop it, and restore an earlier backup or salvage its data (docs/recovery.md)."
                }
                Cause::Damaged | Cause::Rebuilding => {
                    "Do not restart it: it repairs itself if another server has intact data. Read its log and docs/recovery.md."
                }
                Cause::LostEntries => "It catches up automatically. Do not restore a single member from a copy of its files.",
                _ => "Read its log, and check its disk, CPU and network.",
            };
            return Some(warning("server-unfit", format!("Server {name} is unfit"), detail, action));
        }
        if server.answer.is_ok() {
            let lag = self.lag_of(server).filter(|lag| *lag > LAG_MAX)?;
            let detail = format!("It is {lag} log entries behind, so reads from it wait or are out of date.");
            let action = "After a restart it catches up automatically. If the lag grows, check its disk and network.";
            return Some(warning("server-lags", format!("Server {name} is lagging"), detail, action));
        }
        // From here on, the server does not answer. That is expected of a promoted node while it restarts as a server, and the warning
        // about the change already covers it.
        if server.member.is_learner && self.notes.warnings.iter().any(|found| matches!(found, NodeWarning::ServersChanging(_))) {
            return None;
        }

        let (up, all) = self.voters();
        let risk = if up == all / 2 + 1 { " If one more fails, writes stop." } else { "" };
        let replace = match self.role {
            _ if id != 0 && id == self.notes.surplus_member => {
                format!("remove it, because the others suffice: `quorate node remove {id:x}`")
            }
            NodeRole::Server | NodeRole::Client => {
                let name = if server.member.name.is_empty() && id != 0 { format!("{id:x}") } else { server.member.name.clone() };
                format!("promote a client in its place: {}", replace_command(&name))
            }
            _ if self.notes.is_auto => {
                "move its data away, and start it again with all members in `--initial-cluster`: it then replaces itself".into()
            }
            NodeRole::EtcdClient if server.member.id == 0 => "remove it from `KV_ADDR`".into(),
            _ => format!("remove it with `etcdctl member remove {:x} {}`, and add a new member", server.member.id, self.endpoints()),
        };
        let action = format!("Restart it, or check the network to it. If it is lost for good, {replace}.");
        Some(warning(
            "server-away",
            format!("Server {name} does not answer"),
            format!("{up} of {all} voting servers answer.{risk}"),
            action,
        ))
    }

    /// Whether a CORRUPT alarm names this server.
    fn is_named_corrupt(&self, server: &ServerStatus) -> bool {
        let id = server.member.id;
        id != 0 && self.health.alarms.iter().any(|raised| raised.alarm == AlarmType::Corrupt as i32 && raised.member_id == id)
    }

    fn shortage_problem(&self) -> Option<Problem> {
        let shortage = self.health.shortage.as_ref()?;
        let kind = if matches!(self.role, NodeRole::Member | NodeRole::Server) { "Server" } else { "Node" };
        let found = warning(
            "shortage",
            format!("{kind} {} is short of file descriptors, threads or connections", self.name),
            format!("Reason: {}.", shortage.cause),
            "Raise the limits of its process, such as `LimitNOFILE` and `TasksMax` under systemd, or the setting that the reason names, \
             or find out what uses them up. The process resumes automatically (docs/limits.md).",
        );
        Some(Problem { is_local: true, severity: if shortage.blocks_writes { Severity::Critical } else { Severity::Warning }, ..found })
    }

    fn corruption(&self) -> Option<Problem> {
        if !self.health.has_alarm(AlarmType::Corrupt) {
            return None;
        }

        let named: Vec<String> = self.servers.iter().filter(|server| self.is_named_corrupt(server)).map(ServerStatus::label).collect();
        let named = if named.is_empty() { "an unknown server".into() } else { named.join(", ") };
        let repair = if self.role == NodeRole::EtcdClient {
            "replace the named one by a new member"
        } else {
            "stop the named one, move its `member/state` aside, start it"
        };
        let action = format!(
            "If the other servers are a majority, {repair}, and run \
             `etcdctl alarm disarm {}`. Otherwise keep all data directories, and decide which is right (docs/clusters.md).",
            self.endpoints()
        );
        Some(critical("corrupt", "Servers have inconsistent data", format!("The CORRUPT alarm is raised for {named}."), action))
    }

    /// The problem of a NOSPACE alarm, or of a quota that is nearly used up. Either the quota or the memory ceiling can cause the alarm, so
    /// the title and the remedy name the limit that is near.
    fn space_problem(&self) -> Option<Problem> {
        let revision = self.store.as_ref()?.header.as_ref()?.revision;
        let at = self.endpoints();
        let is_quota_near =
            self.space().is_some_and(|(used, quota)| quota.is_some_and(|quota| percent(used, quota) >= SPACE_WARNING_PERCENT));
        // With a memory ceiling, writes stop when the state reaches a bound derived from it. `used_percent` is relative to that bound.
        let is_memory_near =
            self.health.low_memory.and_then(|low| low.ceiling).is_some_and(|(_, used_percent)| used_percent >= SPACE_WARNING_PERCENT);
        let quota_setting = if self.role == NodeRole::Member { "--quota-backend-bytes" } else { "KV_QUOTA_BYTES" };
        let more_quota = format!("raise `{quota_setting}`");
        let more_memory = format!("give the servers more memory, and raise `{}` and any ceiling", self.memory_setting());
        let raise = |steps: &str| format!("Or {steps}. Restart the servers one at a time for that.");
        let (title, rest) = match (is_quota_near, is_memory_near) {
            _ if self.role == NodeRole::EtcdClient => {
                ("The quota is used up", format!("Then run `etcdctl defrag --cluster {at}` and `etcdctl alarm disarm {at}`."))
            }
            (true, false) => ("The quota is used up", raise(&more_quota)),
            (false, true) => ("The memory for keys, revisions and leases is used up", raise(&more_memory)),
            // Both limits are near, or neither is. If neither is, another server may have raised the alarm, or room has just been made.
            _ => ("The store is full", raise(&format!("{more_quota}, or {more_memory}"))),
        };

        let usage = match self.role {
            NodeRole::EtcdClient => String::new(),
            _ => format!("`quorate usage {at}` shows the keys that fill the store. "),
        };
        // Embedded nodes compact by default.
        let retention =
            if self.role == NodeRole::Member { " `--auto-compaction-retention` keeps the history short from then on." } else { "" };
        let action = format!(
            "{usage}Delete keys that are not needed, get this status again, and discard the history: `etcdctl compact {revision} {at}`.\
             {retention} {rest}"
        );
        if self.health.has_alarm(AlarmType::Nospace) {
            let detail = "The NOSPACE alarm is raised: puts and new leases are refused. Reads and deletes work.";
            return Some(critical("no-space", title, detail, action));
        }
        let (used, Some(quota)) = self.space()? else { return None };
        let detail = format!("{} of {} are in use. Writes stop when the quota is reached.", bytes(used), bytes(quota));
        is_quota_near.then(|| warning("low-space", "The quota is nearly used up", detail, action))
    }

    fn memory_setting(&self) -> &'static str {
        if self.role == NodeRole::Member { "--memory-limit" } else { "KV_MEMORY_LIMIT" }
    }

    /// The problem of clients' requests that wait for memory, or are refused for lack of it.
    fn pressure_problem(&self) -> Option<Problem> {
        let detail = "Large requests wait for their turn, or new watches and calls are refused until others have ended.".to_owned();
        let action = format!(
            "If this lasts, raise `{}`, or reduce the load: `quorate top {}` shows the clients.",
            self.memory_setting(),
            self.endpoints()
        );
        self.health.is_short_of_memory.then(|| warning("memory-pressure", "Clients are waiting for memory", detail, action))
    }

    /// The problem of a state that takes too much memory: it leaves too little of the memory limit for clients, or it is near the *bound*
    /// at which writes stop, which is derived from the memory ceiling.
    fn memory_problem(&self) -> Option<Problem> {
        let low = self.health.low_memory?;
        let consequence = match low.ceiling {
            Some((ceiling, percent)) => format!("They use {percent}% of the bound for a ceiling of {}, where writes stop.", bytes(ceiling)),
            None => "Clients are slowed or refused early, and further keys exceed the limit.".into(),
        };
        let detail =
            format!("Keys, revisions and leases take {} of the limit of {}. {consequence}", bytes(low.state_bytes), bytes(low.limit));
        let setting = self.memory_setting();
        let action = format!(
            "Give the servers more memory, raise `{setting}` and any ceiling, and restart them one at a time. Or revoke leases or delete \
             keys, which `quorate usage {}` shows. Then write one more key and compact the history: a compaction keeps the keys that \
             its own revision has deleted.",
            self.endpoints()
        );
        Some(warning("low-memory", "Keys and leases leave too little memory", detail, action))
    }

    fn backup_problem(&self) -> Option<Problem> {
        let backups = self.backups.as_ref()?;
        let failure = backups.failure.as_ref().map(|why| format!("This node's last attempt failed: {why}."));
        let action = format!(
            "Check that the backup store is writable and has free space. The leader makes the backups: its status page shows why they \
             fail. In the meantime, make one manually: `quorate backup save DIR {}`.",
            self.endpoints()
        );
        // `missed` is the scheduled time of an overdue backup. If none is overdue, there is a problem only if the last attempt has failed.
        let Some(missed) = backups.missed else { return Some(warning("backup-failed", "A backup has failed", failure?, action)) };
        let title = if backups.newest.is_some() { "The newest backup is too old" } else { "There is no backup" };
        let cause = failure.map(|failure| format!(" {failure}")).unwrap_or_default();
        Some(warning("backup-overdue", title, format!("One was due at {}.{cause}", past(missed, self.at)), action))
    }

    /// The problem of a continuous backup that is late in *shipping* the log, that is, in uploading it to the backup store.
    fn shipping_problem(&self) -> Option<Problem> {
        let shipping = self.backups.as_ref()?.shipping.as_ref().filter(|shipping| shipping.is_late())?;
        let cause = match &shipping.failure {
            Some(why) => format!("The last attempt failed: {why}"),
            None => "A backup is being uploaded or verified, or the store does not answer".into(),
        };
        let detail = format!("The oldest unsaved write is {} s old. {cause}.", shipping.unsaved_age().as_secs());
        let action = "Check that the backup store is reachable and writable, and has free space. The leader then catches up by itself.";
        Some(warning("backup-lags", "Recent writes are not backed up", detail, action))
    }

    /// A problem with a standalone member's backup store. An embedded node reports this among its own warnings instead.
    fn store_problem(&self) -> Option<Problem> {
        let reason = self.backups.as_ref()?.store_problem.clone().filter(|_| self.role == NodeRole::Member)?;
        Some(node_problem(&self.name, self.role, &NodeWarning::BackupStore(reason)))
    }

    /// Like [`store_problem`](Self::store_problem), for *stranded* backups: those of an earlier cluster, beside which this cluster has
    /// started empty. The problem keeps the id `backup-store`, under which programs expect it from a standalone member.
    fn stranded_problem(&self) -> Option<Problem> {
        let reason = self.backups.as_ref()?.stranded.clone().filter(|_| self.role == NodeRole::Member)?;
        Some(Problem { id: "backup-store".into(), ..node_problem(&self.name, self.role, &NodeWarning::StrandedBackups(reason)) })
    }

    /// The problem of entries of `JOIN` that lead to the nodes of another cluster.
    fn foreign_cluster(&self) -> Option<Problem> {
        let detail = format!("These entries of `JOIN` belong to it: {}. New nodes join neither.", self.notes.foreign_nodes.join(", "));
        let action =
            "Decide which cluster has the right data. Stop the other cluster's nodes, move their data directories aside, and restart them.";
        (!self.notes.foreign_nodes.is_empty() && !self.awaits_choice())
            .then(|| warning("foreign-cluster", "There is a second cluster", detail, action))
    }
}
