//! Ends a watch stream whose caller may no longer read its keys.
//!
//! A watch is authorized when it is created, and again after each change of the users. The stream then fails as a whole, with
//! `Unavailable`. Clients create all their watches again after that error, so those that are still permitted resume without a gap.
//!
//! # Invariants
//! - No write that follows the change in the log reaches the stream. The owner of the stream must therefore check after it has taken a
//!   response from the session, and before it sends that response.

use tonic::Code;

use super::Member;
use crate::error::{ApplyError, Error};
use crate::state::auth::Caller;
use crate::state::mvcc::watch::Session;

const ACCESS_ENDED: &str = "the users have changed, and this login may no longer watch these keys";

pub(crate) struct WatchAccess {
    /// The member's count of [changes](crate::raft::machine::StateMachine::auth_changes) at the last check.
    checked: u64,
}

impl WatchAccess {
    /// Call this before the stream's first watch is created.
    pub fn new(member: &Member) -> WatchAccess {
        WatchAccess { checked: member.machine.auth_changes() }
    }

    /// Checks the session's watches if the users have changed. `caller` returns the stream's user, at the current auth revision.
    pub fn check(&mut self, member: &Member, session: &Session, caller: impl Fn() -> Caller) -> Result<(), ApplyError> {
        let mut outcome = Ok(());
        // The users may change again between `caller` and the check, which then proves nothing.
        loop {
            let changes = member.machine.auth_changes();
            if std::mem::replace(&mut self.checked, changes) == changes || session.ranges().next().is_none() {
                return outcome;
            }
            let caller = caller();
            outcome = member.auth().check_ranges(&caller, session.ranges());
        }
    }

    /// The error for a remote caller.
    pub fn ended() -> Error {
        Error::Refused { code: Code::Unavailable as i32, message: ACCESS_ENDED.into() }
    }
}
