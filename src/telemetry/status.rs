//! The health model: a snapshot of facts, the conclusions that pure functions draw from it, and the status page. There are two kinds of
//! conclusion. An *obstacle* is a reason why this process fails a health check. A *problem* is a finding for the operator, with a remedy.
//! Among the facts is the [`Cause`] for which a server is *unfit* to lead. The members' protocol calls that a problem too, hence the field
//! `ServerAnswer::problem`.
//!
//! ```text
//! LocalHealth ──> obstacles ──> the health routes, gRPC health, metrics, systemd, log lines about leader changes
//!      │
//!      │ + the servers' answers, space, backups, a node's notes
//!      v
//!    Status ────> problems ───> html, at /status
//!                 with remedies json, at /status.json, which the commands print
//! ```
//!
//! The snapshot has two parts because health checks are frequent and must not wait: a [`LocalHealth`] is taken at once, and a [`Status`]
//! adds the answers of the other servers. Code outside this module collects facts or renders conclusions, and draws none of its own.
//!
//! # Invariants
//! - Collecting a status needs no quorum, and waits at most [`SERVER_TIMEOUT`] for any server, because operators read the page during
//!   outages.
//! - A status contains no keys, values or user names.
//! - However often the page is requested, the servers are queried at most once per [`CACHE_TTL`].

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use futures_util::future::BoxFuture;
use tokio::sync::Mutex;
use tokio::time::Instant;

use crate::proto::etcdserverpb::{Member, StatusResponse};
use crate::proto::stream::Problem as Cause;
use crate::runtime::environment;
use crate::telemetry::metrics::backups::BackupState;
use crate::telemetry::metrics::node::WriteAccess;
use crate::util::member_ids::member_label;

#[cfg(feature = "cli")]
pub(crate) mod combined;
pub(crate) mod format;
mod html;
pub(crate) mod json;
mod local;
mod notes;
mod plot;
mod problems;
pub(crate) mod samples;
#[cfg(test)]
mod tests;

pub(crate) use format::unix_ms;
pub use local::Readiness;
pub(crate) use local::{Check, Leader, LocalHealth, LowMemory, Obstacle, Shortage, alarm_name};
pub(crate) use notes::{Clients, NodeNotes, NodeWarning, NotesSource, TroubledClient};

/// How long a server may take to report its state. After this the page shows it as not answering.
pub(crate) const SERVER_TIMEOUT: Duration = Duration::from_secs(2);

/// How long a status is cached.
const CACHE_TTL: Duration = Duration::from_secs(1);

/// A node's view of its cluster at one point in time.
#[derive(Clone, Debug)]
pub(crate) struct Status {
    pub at: SystemTime,
    pub name: String,
    pub role: NodeRole,
    /// The health of this node's member. On a client node, it holds only the alarms that the servers report.
    pub health: LocalHealth,
    pub access: WriteAccess,
    pub servers: Vec<ServerStatus>,
    /// The store status from one server: this node, or else the leader, or else any other server that responds.
    pub store: Option<StatusResponse>,
    pub backups: Option<BackupState>,
    /// The recent load and latency, for the plots.
    pub samples: Vec<samples::Sample>,
    /// Facts from outside the member, such as zones and warnings.
    pub notes: NodeNotes,
}

/// The role of a node, which determines the commands that the page recommends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum NodeRole {
    /// A member outside the embedded mode.
    Member,
    Server,
    Client,
    /// A client of an external etcd.
    EtcdClient,
    /// An embedded node that is still starting.
    Starting,
    /// A member that cannot start yet: it waits for its cluster, or to convert etcd's data.
    Waiting,
}

/// One server, as this node sees it.
#[derive(Clone, Debug)]
pub(crate) struct ServerStatus {
    /// For a server that does not appear in any member list, only the client URL is set.
    pub member: Member,
    /// The server's response, or the reason why the server did not respond.
    pub answer: Result<ServerAnswer, String>,
}

/// A server's response to a status query.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ServerAnswer {
    /// The round-trip time of the query; `None` if the server is this node.
    pub round_trip: Option<Duration>,
    /// The newest log entry that the server has applied.
    pub applied: Option<u64>,
    /// Why the server is unfit to lead, if this node knows of a reason, such as a full or stalled disk.
    pub problem: Option<Cause>,
}

impl ServerStatus {
    fn address(&self) -> &str {
        self.member.client_urls.iter().chain(&self.member.peer_urls).next().map_or("", String::as_str)
    }

    /// The name to display for the server. A member has no name before its first start.
    fn name(&self) -> &str {
        if self.member.name.is_empty() { self.address() } else { &self.member.name }
    }

    /// The server as logs and commands name it.
    fn label(&self) -> String {
        member_label(self.member.id, &self.member.name, self.member.peer_urls.first().map_or(self.address(), String::as_str))
    }

    fn applied(&self) -> Option<u64> {
        self.answer.as_ref().ok()?.applied
    }
}

impl Status {
    /// The status of a [waiting](NodeRole::Waiting) member, which knows nothing but its reason.
    pub fn of_waiting_member(name: String, reason: String, notes: NodeNotes, since: SystemTime) -> Status {
        Status {
            at: environment::now(),
            name,
            role: NodeRole::Waiting,
            health: LocalHealth { startup_delay: Some(reason.clone()), ..LocalHealth::default() },
            access: WriteAccess { refusal: Some(reason), since },
            servers: Vec::new(),
            store: None,
            backups: None,
            samples: Vec::new(),
            notes,
        }
    }

    fn leader(&self) -> Option<u64> {
        self.store.as_ref().map(|store| store.leader).filter(|leader| *leader != 0)
    }

    /// In the embedded mode, the cluster id that the nodes agreed on at bootstrap. Otherwise, the cluster id from the response header.
    fn cluster_id(&self) -> Option<String> {
        self.notes.cluster.map(|cluster| format!("{cluster:032x}")).or_else(|| self.etcd_cluster_id())
    }

    fn etcd_cluster_id(&self) -> Option<String> {
        Some(format!("{:x}", self.store.as_ref()?.header.as_ref()?.cluster_id))
    }

    /// A server's Raft role. A voter counts as a follower only if it answers and a leader is known.
    fn role_of(&self, server: &ServerStatus) -> &'static str {
        match &server.member {
            member if member.is_learner => "learner",
            member if self.leader() == Some(member.id) => "leader",
            _ if server.answer.is_ok() && self.leader().is_some() => "follower",
            _ => "voter",
        }
    }

    /// Why a server is unfit to lead; `None` if it is fit or does not answer. For this node's own server, the cause in the local health,
    /// which `/health` reports too, takes precedence over the one in the answer.
    fn unfit_cause_of(&self, server: &ServerStatus) -> Option<Cause> {
        let answer = server.answer.as_ref().ok()?;
        let is_own = answer.round_trip.is_none();
        // Only unfitness and a shortage of file descriptors or threads fail `Check::Routing`, so asking for that check skips unrelated
        // obstacles, such as alarms.
        match self.health.obstacle(Check::Routing) {
            Some(Obstacle::Unfit(cause)) if is_own => Some(cause),
            _ => answer.problem,
        }
    }

    /// The number of log entries by which a server trails the most advanced server.
    fn lag_of(&self, server: &ServerStatus) -> Option<u64> {
        Some(self.servers.iter().filter_map(ServerStatus::applied).max()? - server.applied()?)
    }

    /// The bytes that count against the quota, and the quota if one is known.
    fn space(&self) -> Option<(u64, Option<u64>)> {
        let store = self.store.as_ref()?;
        // etcd counts its whole file, whereas quorate counts only the space in use.
        let used = if self.role == NodeRole::EtcdClient { store.db_size } else { store.db_size_in_use };
        Some((used.unsigned_abs(), u64::try_from(store.db_size_quota).ok().filter(|quota| *quota > 0)))
    }
}

/// A node that can collect its status.
pub(crate) trait StatusSource: Send + Sync + 'static {
    fn status(&self) -> BoxFuture<'_, Status>;
}

/// Caches the last status of a source.
pub(crate) struct StatusCache {
    source: Arc<dyn StatusSource>,
    last: Mutex<Option<(Instant, Arc<Status>)>>,
}

impl StatusCache {
    pub fn new(source: Arc<dyn StatusSource>) -> StatusCache {
        StatusCache { source, last: Mutex::default() }
    }

    /// The status, at most [`CACHE_TTL`] old.
    pub async fn get(&self) -> Arc<Status> {
        let mut last = self.last.lock().await;
        if let Some((_, status)) = last.as_ref().filter(|(at, _)| at.elapsed() < CACHE_TTL) {
            return status.clone();
        }
        let status = Arc::new(self.source.status().await);
        *last = Some((Instant::now(), status.clone()));
        status
    }
}
