//! The part of a status that comes from outside the member. For an embedded node, that is the servers' zones, other clusters that it has
//! found, and its warnings. A standalone member has warnings too.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::SystemTime;

use super::format::time;
use super::{ServerStatus, Status};
use crate::telemetry::expiry::Expiry;

/// Returns a node's current notes.
pub(crate) type NotesSource = Arc<dyn Fn() -> NodeNotes + Send + Sync>;

/// The status details that come from outside the member. Most apply only to an embedded node.
#[derive(Clone, Debug, Default)]
pub(crate) struct NodeNotes {
    /// The cluster id that the nodes agreed on at bootstrap.
    pub cluster: Option<u128>,
    /// Addresses in `JOIN` that belong to another cluster.
    pub foreign_nodes: Vec<String>,
    /// The zone of each server that has reported one, by member id.
    pub zones: BTreeMap<u64, String>,
    pub warnings: Vec<NodeWarning>,
    /// The member id of a silent server that the cluster does not need; 0 if there is none.
    pub surplus_member: u64,
    /// The member id of a new server that has stopped making progress in receiving the data; 0 if there is none.
    pub stalled_member: u64,
    /// Whether the node's client sends its calls to other servers, instead of the one in this process.
    pub uses_other_servers: bool,
    /// Whether the node belongs to a cluster, but has yet to finish the first health probe, which tells whether the store is available.
    pub is_starting: bool,
    /// Whether the node has no cluster yet only because the nodes check the backup store, or restore from it.
    pub awaits_restore: bool,
    /// Whether this is a standalone member with `initial-cluster-state` set to `auto`, which rejoins by itself after the loss of its data.
    pub is_auto: bool,
    pub has_backup_store: bool,
    /// The client nodes that a server has heard of in the last day. They are filled in only when a whole [`Status`] is collected.
    pub clients: Option<Clients>,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Clients {
    pub known: usize,
    pub answering: usize,
    /// Some of the clients that do not answer, or that have a full disk.
    pub troubled: Vec<TroubledClient>,
}

#[derive(Clone, Debug)]
pub(crate) struct TroubledClient {
    pub name: String,
    pub address: String,
    /// If false, the client's trouble is that it does not answer.
    pub is_disk_full: bool,
}

/// A condition of a node that needs an operator's attention. Each variant holds a description.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum NodeWarning {
    /// The cluster is read-only, because it has discovered an older cluster.
    OlderCluster(String),
    /// A node of an older cluster has stopped this cluster's writes before. It is silent now, but stops them again if it returns.
    OlderClusterSeen(String),
    /// The cluster has met another cluster of its deployment, and each has writes that the other lacks.
    Diverged(String),
    /// This node's directory still holds the last writes of a lost cluster, which that cluster's successor lacks.
    WritesSetAside(String),
    /// A mount has covered the directory of a cluster with writes, which were saved in a file.
    WritesCovered(String),
    /// This node has restored a cluster, but does not start it, because the old cluster is still running.
    RestoreAbandoned(String),
    /// The data directory was used with the other `KV_BACKEND`.
    BackendSwitched(String),
    /// The server of a node that was started by `Node::supervise` has failed, and the node keeps running without it.
    ServerFailed(String),
    /// A client's disk is full.
    DiskFull(String),
    /// A root password is set, but authentication is disabled.
    StoreOpen(String),
    /// The root password that is set does not log in.
    PasswordRefused(String),
    MemoryPressure(String),
    MirrorFailed(String),
    MirrorStale(String),
    /// A setting keeps the whitespace or quotes around its value, because data depends on them.
    SettingMisread(String),
    /// The cluster started empty, and its backup store has the backups of an earlier one.
    StrandedBackups(String),
    /// The backup store has a problem. For example, its location is misspelled, it cannot be listed, or old backups cannot be removed.
    BackupStore(String),
    /// Another process uses a node's identity.
    DuplicateNode(String),
    /// This node's clock is not set, or differs from a server's.
    ClockOffset(String),
    /// No node of this cluster answers at the addresses in `JOIN`, so new nodes cannot join.
    JoinUnreachable(String),
    /// Servers refuse this node's `KV_TOKEN`.
    TokenRefused(String),
    /// A server runs a release that this process refuses.
    ReleaseTooOld(String),
    /// A certificate file of this process needs to be renewed.
    CertificateExpiring(String),
    CertificateExpired(String),
    /// Credentials from the cluster's own CA expire soon, or have just expired.
    CredentialsExpiring(String),
    /// The cluster's move from plain text to TLS is not finished.
    TlsIncomplete(String),
    /// The cluster tolerates fewer failures than it should.
    NotRedundant(String),
    /// A member with `initial-cluster-state=auto` has only itself in its `initial-cluster`, although its cluster has more voters.
    ListOutdated(String),
    /// A change of the servers is due or in progress.
    ServersChanging(String),
}

impl Expiry {
    pub fn warning(&self, now: SystemTime) -> Option<NodeWarning> {
        let describe = |verb| format!("a certificate in {} {verb} at {}", self.name, time(self.valid_until));
        if now > self.valid_until {
            return Some(NodeWarning::CertificateExpired(describe("expired")));
        }
        self.needs_renewal(now).then(|| NodeWarning::CertificateExpiring(describe("expires")))
    }
}

impl NodeWarning {
    /// Whether the warning certainly has its cause on this node. Any other warning could be a mere effect of being cut off from the
    /// cluster.
    pub(super) fn is_local(&self) -> bool {
        use NodeWarning::*;
        match self {
            RestoreAbandoned(_) | WritesSetAside(_) | BackendSwitched(_) | ServerFailed(_) | DiskFull(_) | MirrorFailed(_) => true,
            SettingMisread(_) | TokenRefused(_) | CertificateExpiring(_) | CertificateExpired(_) | ListOutdated(_) => true,
            // Only the newer side knows.
            ReleaseTooOld(_) => true,
            WritesCovered(_) => true,
            OlderCluster(_) | OlderClusterSeen(_) | Diverged(_) | StoreOpen(_) | PasswordRefused(_) | MemoryPressure(_) => false,
            MirrorStale(_) | StrandedBackups(_) | BackupStore(_) | DuplicateNode(_) | ClockOffset(_) | JoinUnreachable(_) => false,
            CredentialsExpiring(_) | TlsIncomplete(_) | NotRedundant(_) | ServersChanging(_) => false,
        }
    }

    /// Returns the warning's stable identifier and its description.
    pub fn parts(&self) -> (&'static str, &str) {
        match self {
            NodeWarning::OlderCluster(text) => ("older-cluster", text),
            NodeWarning::OlderClusterSeen(text) => ("older-cluster-seen", text),
            NodeWarning::Diverged(text) => ("diverged", text),
            NodeWarning::WritesSetAside(text) | NodeWarning::WritesCovered(text) => ("writes-set-aside", text),
            NodeWarning::RestoreAbandoned(text) => ("restore-abandoned", text),
            NodeWarning::BackendSwitched(text) => ("backend-switched", text),
            NodeWarning::ServerFailed(text) => ("server-failed", text),
            NodeWarning::DiskFull(text) => ("disk-full", text),
            NodeWarning::StoreOpen(text) => ("store-open", text),
            NodeWarning::PasswordRefused(text) => ("password-refused", text),
            NodeWarning::MemoryPressure(text) => ("memory-pressure", text),
            NodeWarning::MirrorFailed(text) => ("mirror-failed", text),
            NodeWarning::MirrorStale(text) => ("mirror-stale", text),
            NodeWarning::SettingMisread(text) => ("setting-misread", text),
            NodeWarning::StrandedBackups(text) => ("stranded-backups", text),
            NodeWarning::BackupStore(text) => ("backup-store", text),
            NodeWarning::DuplicateNode(text) => ("duplicate-node", text),
            NodeWarning::ClockOffset(text) => ("clock-offset", text),
            NodeWarning::JoinUnreachable(text) => ("join-unreachable", text),
            NodeWarning::ReleaseTooOld(text) => ("release-too-old", text),
            NodeWarning::TokenRefused(text) => ("token-refused", text),
            NodeWarning::CertificateExpiring(text) => ("certificate-expiring", text),
            NodeWarning::CertificateExpired(text) => ("certificate-expired", text),
            NodeWarning::CredentialsExpiring(text) => ("credentials-expiring", text),
            NodeWarning::TlsIncomplete(text) => ("tls-incomplete", text),
            NodeWarning::NotRedundant(text) => ("not-redundant", text),
            NodeWarning::ListOutdated(text) => ("list-outdated", text),
            NodeWarning::ServersChanging(text) => ("servers-changing", text),
        }
    }
}

impl Status {
    pub(super) fn zone_of(&self, server: &ServerStatus) -> Option<&str> {
        self.notes.zones.get(&server.member.id).map(String::as_str)
    }

    /// Returns the zones whose loss would leave too few reachable voters for a quorum. `None` if no voter is reachable, or if a reachable
    /// voter has no zone.
    pub(super) fn critical_zones(&self) -> Option<Vec<&str>> {
        let voters = || self.servers.iter().filter(|server| !server.member.is_learner);
        // `up` has the zone of each reachable voter. A zone is critical if the reachable voters outside it are not a majority of all
        // voters.
        let up: Vec<&str> = voters().filter(|server| server.answer.is_ok()).map(|server| self.zone_of(server)).collect::<Option<_>>()?;
        let is_critical = |zone: &&str| 2 * up.iter().filter(|other| *other != zone).count() <= voters().count();
        let mut critical: Vec<&str> = up.iter().copied().filter(is_critical).collect();
        critical.sort_unstable();
        critical.dedup();
        (!up.is_empty()).then_some(critical)
    }

    /// Describes the effect of losing one zone, if the zones are known.
    pub(super) fn zone_summary(&self) -> Option<String> {
        Some(match &self.critical_zones()?[..] {
            [] => "Writes continue if any one zone is lost.".into(),
            zones => format!("The loss of zone {} would stop writes.", zones.join(" or ")),
        })
    }
}
