//! The causes of a failed start that a node has to tell apart, to decide whether starting its member again can help.
//!
//! Hosts see these failures as [`Error::Config`], [`Error::Format`] and [`Error::Failed`]. Those variants are public API, and have no field
//! for a cause. So the code that reports a failure formats a [`StartFailure`] into its message, as a fixed phrase. Only this module
//! searches a message for those phrases.

use std::fmt;

use super::Error;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum StartFailure {
    /// The only voter has data from before the cluster gained other voters.
    OutdatedMembership,
    /// The directory is empty, but the peers know that the member has run.
    Bootstrapped,
    /// The member's directory is empty, but its embedded node knows that the member had data.
    DataGone,
    /// The Raft log was on a separate disk (`--wal-dir`), which is now blank or not mounted yet.
    LogGone,
}

impl StartFailure {
    const ALL: [StartFailure; 4] = [Self::OutdatedMembership, Self::Bootstrapped, Self::DataGone, Self::LogGone];

    /// The cause of an error; `None` for any other failure.
    pub fn of(err: &Error) -> Option<StartFailure> {
        let message = err.to_string();
        Self::ALL.into_iter().find(|cause| message.contains(cause.phrase()))
    }

    /// Whether the data directory lacks state that the member once had, so that retrying the start cannot help. A missing log disk, in
    /// contrast, may yet be mounted.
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
