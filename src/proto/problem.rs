//! Names and descriptions of the reasons why a member is unfit to lead or to serve.

use super::stream::{Condition, Problem};

impl Condition {
    /// Converts a peer's condition: 0.1.8 sends `Rebuilding` as `LostEntries`, with a flag.
    pub(crate) fn into_received(mut self) -> Condition {
        if std::mem::take(&mut self.is_rebuilding) {
            self.problem = Problem::Rebuilding.into();
        }
        self
    }
}

impl Problem {
    /// The name of the problem in metrics and log fields. These names must not change.
    pub(crate) fn label(self) -> &'static str {
        match self {
            Problem::None => "none",
            Problem::DiskFull => "disk_full",
            Problem::LogStalled => "log_disk_stalled",
            Problem::StateStalled => "state_disk_stalled",
            Problem::ApplyBacklog => "apply_backlog",
            Problem::LostEntries => "lost_entries",
            Problem::Corrupt => "corrupt",
            Problem::Stopping => "stopping",
            Problem::NotReplicating => "not_replicating",
            Problem::Behind => "behind",
            Problem::RequestsFailing => "requests_failing",
            Problem::Damaged => "damaged",
            Problem::Rebuilding => "rebuilding",
        }
    }

    /// A description of the problem, as a clause whose subject is the member.
    pub(crate) fn description(self) -> &'static str {
        match self {
            Problem::None => "it is fit",
            Problem::DiskFull => "its disk is full",
            Problem::LogStalled => "the disk of its log has stalled",
            Problem::StateStalled => "the disk of its state has stalled",
            Problem::ApplyBacklog => "it is far behind in applying its log",
            Problem::LostEntries => "it has lost entries that it had acknowledged, and is catching up",
            Problem::Corrupt => "its state is known to be wrong",
            Problem::Stopping => "it is stopping",
            Problem::NotReplicating => "it answers the leader but takes no entries",
            Problem::Behind => "it has fallen behind the other members",
            Problem::RequestsFailing => "the leader does not serve its requests",
            Problem::Damaged => "some of its stored data is damaged",
            Problem::Rebuilding => "it is replacing its state with that of another member",
        }
    }

    /// Whether the cause may be the leader or the link to it, rather than the member itself.
    pub(crate) fn may_lie_with_leader(self) -> bool {
        matches!(self, Problem::NotReplicating | Problem::Behind | Problem::RequestsFailing)
    }

    /// Whether a member with this problem may still be the leader if no other member takes over.
    pub(crate) fn may_lead(self) -> bool {
        !matches!(self, Problem::LostEntries | Problem::Corrupt | Problem::Stopping | Problem::Rebuilding)
    }
}
