//! The health of one process. The facts in a [`LocalHealth`] yield *obstacles*, such as a missing leader or an alarm. [`Obstacle::fails`]
//! is the only place that decides which checks an obstacle fails.
//!
//! ```text
//! LocalHealth ──> obstacles ──> Check::Ready      the log line "ready to serve", systemd
//!                           ──> Check::Health     /health
//!                           ──> Check::Serving    grpc.health.v1
//!                           ──> Check::Writes     `writable` on the status page, a node's availability
//!                           ──> Check::Routing    whether a node's client uses its own server
//! ```
//!
//! The checks differ because their users have different needs. For example, a load balancer must avoid a member without a leader. But gRPC
//! clients keep using such a member for serializable reads, as they do with etcd.
//!
//! # Invariants
//! - Taking a [`LocalHealth`] calls no other process and waits for no disk, so that a check answers during any outage.
//! - An obstacle that fails `/health` or the writes of a running member is also a [problem](super::problems) on its status page.

use std::fmt;

use crate::proto::Divergence;
use crate::proto::etcdserverpb::{AlarmMember, AlarmType, StatusResponse};
use crate::proto::stream::Problem as Cause;

/// The facts that a process knows about itself. The default describes a process that has no member, such as a proxy.
#[derive(Clone, Debug, Default)]
pub(crate) struct LocalHealth {
    pub is_stopped: bool,
    /// Why the member has not started yet, if it is waiting.
    pub startup_delay: Option<String>,
    pub shortage: Option<Shortage>,
    pub leader: Leader,
    /// Whether the member has yet to receive the entry that adds it.
    pub is_joining: bool,
    /// Whether the member is about to be removed, or just was.
    pub is_leaving: bool,
    pub is_learner: bool,
    /// The raised alarms, sorted by type as in etcd.
    pub alarms: Vec<AlarmMember>,
    /// Whether the member is *quarantined*, because its state differs from the majority's.
    pub is_quarantined: bool,
    /// Whether the members' states differ, and none is known to be that of a majority.
    pub is_inconsistent: bool,
    /// Set if the cluster has met another cluster of its deployment, and each has writes that the other lacks.
    pub divergence: Option<Divergence>,
    /// Why an older cluster has suspended this one.
    pub older_cluster: Option<String>,
    /// Why a majority of a new cluster elects no leader yet.
    pub first_election_delay: Option<String>,
    /// The most serious reason why the member cannot serve, even if the cluster is healthy.
    pub unfit: Option<Cause>,
    pub low_memory: Option<LowMemory>,
    /// Whether clients have lately kept waiting for memory, or were refused for lack of it.
    pub is_short_of_memory: bool,
    pub is_damaged: bool,
    pub is_disk_full: bool,
    /// Whether the connected voters form a quorum only if a voter with a full disk is counted.
    pub is_quorum_full: bool,
    /// Whether the member has fallen behind, and turns its clients away so that they use another member.
    pub is_shedding: bool,
}

/// A warning that the state (the index of keys, and the leases) takes too much memory. It fails no check.
///
/// Either the state leaves too little of `memory-limit` for clients, or its size is near the *bound* at which writes stop. The bound is
/// derived from `memory-ceiling`.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LowMemory {
    pub state_bytes: u64,
    pub limit: u64,
    /// `memory-ceiling`, and the percentage of the bound that is used; `None` without a ceiling.
    pub ceiling: Option<(u64, u64)>,
}

/// A process's knowledge of the leader.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) enum Leader {
    /// The process has no member, and leaves elections to the servers.
    #[default]
    Untracked,
    /// This member has recently heard from the leader or, if it is the leader, from a quorum.
    Live { id: u64, term: u64 },
    /// `unreachable` has the labels of the voters to which there is no connection.
    Missing { unreachable: Vec<String> },
}

/// A lack of file descriptors or threads.
#[derive(Clone, Debug)]
pub(crate) struct Shortage {
    /// The error of the refused call.
    pub cause: String,
    /// Whether writes are blocked until the shortage ends.
    pub blocks_writes: bool,
}

/// A question about a process's health. The [module docs](self) say who asks each.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Check {
    Ready,
    Health,
    Serving,
    Writes,
    Routing,
}

/// A reason why a process fails some checks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Obstacle<'a> {
    Stopped,
    Quarantined,
    Inconsistent,
    /// The cluster refuses writes, because it has diverged from another or has met an older one. Holds the reason.
    Fenced(&'a str),
    /// An alarm is raised. Holds the `AlarmType`, which may be unknown.
    Alarm(i32),
    /// A [`Shortage`] blocks writes. Holds its cause.
    Shortage(&'a str),
    /// The member cannot serve properly, for a reason of its own; see `LocalHealth::unfit`.
    Unfit(Cause),
    /// The member has not started yet. Holds the `startup_delay` or the `first_election_delay`.
    Waiting(&'a str),
    /// Holds the labels of the unreachable voters.
    NoLeader(&'a [String]),
    QuorumFull,
    Shedding,
    Joining,
    Learner,
}

impl Obstacle<'_> {
    pub fn fails(self, check: Check) -> bool {
        use Check::{Health, Ready, Routing, Serving, Writes};

        let failed: &[Check] = match self {
            // `Health` is not listed: `/health` also performs a read, and reports that read's error, as etcd does.
            Obstacle::Stopped | Obstacle::Shedding => &[Ready, Serving, Writes],
            // `Ready` is not listed: the CORRUPT alarm is disarmed only after the member has been restarted, so a restart must be able to
            // complete while the alarm is raised. `Health` is not listed, because that alarm is a separate obstacle, which fails `Health`.
            Obstacle::Quarantined => &[Serving, Writes],
            Obstacle::Inconsistent | Obstacle::QuorumFull => &[Writes],
            Obstacle::Alarm(alarm) if alarm == AlarmType::Nospace as i32 => &[Health, Writes],
            Obstacle::Fenced(_) => &[Health, Writes],
            Obstacle::Alarm(_) => &[Health],
            Obstacle::Unfit(Cause::DiskFull) | Obstacle::Shortage(_) => &[Health, Writes, Routing],
            Obstacle::Unfit(_) => &[Health, Routing],
            Obstacle::Waiting(_) | Obstacle::NoLeader(_) => &[Ready, Health, Writes],
            Obstacle::Joining => &[Ready],
            Obstacle::Learner => &[Serving],
        };
        failed.contains(&check)
    }
}

impl fmt::Display for Obstacle<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {
            Obstacle::Stopped => f.write_str("this member has stopped"),
            Obstacle::Quarantined => f.write_str("the CORRUPT alarm is raised: this member's data differs from the majority's"),
            Obstacle::Inconsistent => f.write_str("the CORRUPT alarm is raised: servers differ in their data"),
            Obstacle::Alarm(alarm) if alarm == AlarmType::Nospace as i32 => f.write_str("the NOSPACE alarm is raised: the store is full"),
            Obstacle::Alarm(alarm) => write!(f, "the {} alarm is raised", alarm_name(alarm)),
            Obstacle::Shortage(cause) => write!(f, "the process is short of file descriptors or threads: {cause}"),
            Obstacle::Unfit(cause) => write!(f, "this member is unfit: {}", cause.description()),
            Obstacle::Waiting(why) | Obstacle::Fenced(why) => f.write_str(why),
            Obstacle::NoLeader([]) => f.write_str("there is no leader"),
            Obstacle::NoLeader(unreachable) => write!(f, "there is no leader, and no connection to {}", unreachable.join(", ")),
            Obstacle::QuorumFull => f.write_str("too many members' disks are full"),
            Obstacle::Shedding => f.write_str("this member has fallen behind"),
            Obstacle::Joining => f.write_str("this member has not received the member list yet"),
            Obstacle::Learner => f.write_str("this member is a learner"),
        }
    }
}

impl LocalHealth {
    /// The health of a client whose servers report these alarms. With a CORRUPT alarm, a client cannot tell whether a majority of the
    /// members have the same state, so it assumes that they do not.
    pub fn of_client(alarms: Vec<AlarmMember>) -> LocalHealth {
        let health = LocalHealth { alarms, ..LocalHealth::default() };
        LocalHealth { is_inconsistent: health.has_alarm(AlarmType::Corrupt), ..health }
    }

    /// As [`of_client`](Self::of_client), from a server's status, which lists an alarm as `memberID:1 alarm:NOSPACE`.
    pub fn from_status(status: &StatusResponse) -> LocalHealth {
        let parse = |error: &String| {
            let field = |name: &str| error.split_whitespace().find_map(|word| word.strip_prefix(name));
            let alarm = AlarmType::from_str_name(field("alarm:")?)?;
            let member_id = field("memberID:").and_then(|id| id.parse().ok()).unwrap_or(0);
            Some(AlarmMember { member_id, alarm: alarm.into() })
        };
        LocalHealth::of_client(status.errors.iter().filter_map(parse).collect())
    }

    pub fn has_alarm(&self, alarm: AlarmType) -> bool {
        self.alarms.iter().any(|raised| raised.alarm == alarm as i32)
    }

    /// The id and the term of the leader, if there is a live one.
    pub fn live_leader(&self) -> Option<(u64, u64)> {
        match self.leader {
            Leader::Live { id, term } => Some((id, term)),
            Leader::Untracked | Leader::Missing { .. } => None,
        }
    }

    /// All obstacles, causes before their effects. As in etcd, `/health` reports an alarm before a missing leader.
    pub fn obstacles(&self) -> impl Iterator<Item = Obstacle<'_>> {
        let no_leader = match &self.leader {
            Leader::Missing { unreachable } => Some(Obstacle::NoLeader(unreachable)),
            Leader::Untracked | Leader::Live { .. } => None,
        };
        let before_alarms = [
            self.is_stopped.then_some(Obstacle::Stopped),
            self.is_quarantined.then_some(Obstacle::Quarantined),
            self.is_inconsistent.then_some(Obstacle::Inconsistent),
            self.divergence.as_ref().and_then(Divergence::refusal).or(self.older_cluster.as_deref()).map(Obstacle::Fenced),
        ];
        let alarms = self.alarms.iter().map(|raised| Obstacle::Alarm(raised.alarm));
        let after_alarms = [
            self.shortage.as_ref().filter(|shortage| shortage.blocks_writes).map(|shortage| Obstacle::Shortage(&shortage.cause)),
            self.unfit.map(Obstacle::Unfit),
            // `unfit` holds only the most serious cause. Add a full disk separately, because it also refuses writes.
            (self.is_disk_full && self.unfit != Some(Cause::DiskFull)).then_some(Obstacle::Unfit(Cause::DiskFull)),
            self.startup_delay.as_deref().or(self.first_election_delay.as_deref()).map(Obstacle::Waiting),
            no_leader,
            self.is_quorum_full.then_some(Obstacle::QuorumFull),
            self.is_shedding.then_some(Obstacle::Shedding),
            self.is_joining.then_some(Obstacle::Joining),
            self.is_learner.then_some(Obstacle::Learner),
        ];
        before_alarms.into_iter().flatten().chain(alarms).chain(after_alarms.into_iter().flatten())
    }

    /// The first obstacle that fails a check; `None` if the check passes.
    pub fn obstacle(&self, check: Check) -> Option<Obstacle<'_>> {
        self.obstacles().find(|obstacle| obstacle.fails(check))
    }

    pub fn readiness(&self) -> Readiness {
        let obstacle = [Check::Ready, Check::Health, Check::Writes].into_iter().find_map(|check| self.obstacle(check));
        Readiness { is_ready: self.obstacle(Check::Ready).is_none(), reason: obstacle.map(|obstacle| obstacle.to_string()) }
    }
}

/// The state of a member or a node, for a service manager.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Readiness {
    /// Whether the member or node belongs to a cluster, hears from its leader, and accepts clients.
    pub is_ready: bool,
    /// Why it is not ready. If it is ready, why it is unhealthy or refuses writes, as with a full disk. `None` if all is well. The text may
    /// change between releases.
    pub reason: Option<String>,
}

/// The name of an `AlarmType`, or its number if it is unknown.
pub(crate) fn alarm_name(alarm: i32) -> String {
    AlarmType::try_from(alarm).map_or_else(|_| alarm.to_string(), |alarm| alarm.as_str_name().to_owned())
}
