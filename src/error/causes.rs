//! The causes that code has to tell apart within one variant of [`Error`](super::Error).

use std::fmt;

/// The text of [`Outage::Behind`]. It is not etcd's `no leader`, on which etcd's Go client ends a watch instead of resuming it elsewhere.
pub(crate) const BEHIND: &str = "this member has fallen behind the cluster; use another member";

/// The start of the text of [`Outage::ReadOnly`]. gRPC carries no cause, so a remote client recognizes a proxy's refusal by it.
pub(crate) const READ_ONLY: &str = "the store is read-only: ";

/// Why the store is [unavailable](super::Error::Unavailable).
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Outage {
    /// The member has fallen behind its cluster, and sends its clients to other members.
    Behind,
    /// The node or the member knows that the store accepts no writes, for this reason.
    ReadOnly(String),
    /// The members that answer run a release that is too old. The text names them.
    OldRelease(String),
    /// Any other cause. The text names each endpoint that was tried, with its error.
    Other(String),
}

impl fmt::Display for Outage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Outage::Behind => f.write_str(BEHIND),
            Outage::ReadOnly(reason) => write!(f, "{READ_ONLY}{reason}"),
            Outage::OldRelease(why) | Outage::Other(why) => f.write_str(why),
        }
    }
}

impl From<String> for Outage {
    fn from(why: String) -> Self {
        Outage::Other(why)
    }
}

impl From<&str> for Outage {
    fn from(why: &str) -> Self {
        Outage::Other(why.into())
    }
}

/// The part of a member's data that is [missing](super::Error::DataMissing).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Missing {
    /// Its data directory is empty.
    Everything,
    /// Its log was on a separate disk, which is now blank or not mounted yet.
    Log,
    /// Its data is from before the cluster gained other voters, as after the rollback of a machine.
    LaterMembership,
}
