//! The causes of a failed start that a supervised node has to tell apart.
//!
//! Hosts know these failures as [`Error::Config`], [`Error::Format`] and [`Error::Failed`]. Those variants are released, and have no field
//! for a cause. So each message includes its cause's phrase through `Display`, and only this module maps a message back to the cause.

use std::fmt;

use super::Error;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum StartFailure {
    /// The only voter has data from before the cluster gained other voters.
    OutdatedMembership,
    /// The directory is empty, but the peers know that the member has run.
    Bootstrapped,
    /// The server's directory is empty, but its node knows that it had data.
    DataGone,
    /// The log's own disk is blank, or is not mounted yet.
    LogGone,
}

impl StartFailure {
    const ALL: [StartFailure; 4] = [Self::OutdatedMembership, Self::Bootstrapped, Self::DataGone, Self::LogGone];

    /// The cause of an error; `None` for any other failure.
    pub fn of(err: &Error) -> Option<StartFailure> {
        let message = err.to_string();
        Self::ALL.into_iter().find(|cause| message.contains(cause.phrase()))
    }

    /// Whether the directory is older than its member, which can therefore never run from it.
    pub fn is_outdated(self) -> bool {
        self != Self::LogGone
    }

    fn phrase(self) -> &'static str {
        match self {
            Self::OutdatedMembership => "its data is older than the cluster's membership",
            Self::Bootstrapped => "has already been bootstrapped",
            Self::DataGone => "its data is gone",
            Self::LogGone => "at its last start this member had it in",
        }
    }
}

impl fmt::Display for StartFailure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.phrase())
    }
}
