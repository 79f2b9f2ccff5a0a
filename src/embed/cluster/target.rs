//! The number of servers that a cluster should have.
//!
//! It is the configured number, until the cluster is grown beyond that or shrunk by an operator. The servers then store a
//! [`ServerTarget`], which holds until `KV_SERVERS` changes, and pass it on in their reports. It is not a part of the cluster record, whose
//! digest must be the same in servers of earlier releases.

use crate::proto::node::ServerTarget;

const SERVERS_MAX: usize = 5;

/// `KV_SERVERS`; `None` for `auto`.
#[derive(Clone, Copy)]
pub(in crate::embed) struct ServerSetting(pub Option<usize>);

impl ServerSetting {
    fn encoded(self) -> u32 {
        self.0.unwrap_or(0) as u32
    }

    fn target(self, voters: usize, as_of: u64) -> ServerTarget {
        ServerTarget { servers: voters as u32, as_of, setting: self.encoded() }
    }

    /// The desired number of servers. `auto` is the number for that setting. An even number of voters is never desired: it tolerates no
    /// more failures than one voter fewer.
    pub fn desired(self, stored: Option<ServerTarget>, auto: usize, voters: usize) -> usize {
        let stored = stored.filter(|target| target.setting == self.encoded()).map(|target| target.servers as usize);
        stored.or(self.0).unwrap_or(auto).max(voters | 1).min(SERVERS_MAX)
    }

    /// The target to store if the membership with this log index has grown beyond the desired number.
    pub fn after_growth(self, stored: Option<ServerTarget>, auto: usize, voters: usize, as_of: u64) -> Option<ServerTarget> {
        (voters % 2 == 1 && voters > self.desired(stored, auto, 0)).then(|| self.target(voters, as_of))
    }

    /// The target to store after an operator has removed a voter. A shrink leaves an odd number, and takes a live server or only undoes a
    /// growth.
    pub fn after_removal(self, was_alive: bool, voters: usize, as_of: u64) -> Option<ServerTarget> {
        (voters % 2 == 1 && (was_alive || voters >= self.0.unwrap_or(3))).then(|| self.target(voters, as_of))
    }
}

/// The newer of two targets.
pub(in crate::embed) fn newer(own: Option<ServerTarget>, other: Option<ServerTarget>) -> Option<ServerTarget> {
    own.into_iter().chain(other).max_by_key(|target| (target.as_of, target.servers, target.setting))
}

#[cfg(test)]
mod tests {
    use super::*;

    const AUTO: ServerSetting = ServerSetting(None);
    const FIVE: ServerSetting = ServerSetting(Some(5));

    #[test]
    fn target_follows_growth_and_explicit_shrinks() {
        assert_eq!([1, 2, 3, 4].map(|voters| AUTO.desired(None, 3, voters)), [3, 3, 3, 5]);
        assert_eq!([3, 4].map(|voters| AUTO.after_growth(None, 3, voters, 7)), [None, None]);
        let grown = AUTO.after_growth(None, 3, 5, 7);
        assert_eq!(AUTO.desired(grown, 3, 3), 5);
        assert_eq!([FIVE.after_removal(false, 3, 9), AUTO.after_removal(true, 4, 8)], [None, None]);
        assert_eq!(AUTO.desired(newer(grown, AUTO.after_removal(false, 3, 9)), 3, 3), 3);
        let shrunk = newer(grown, AUTO.after_removal(true, 1, 11));
        assert_eq!(AUTO.desired(shrunk, 3, 1), 1);
        // A server that still applies the older membership does not undo the shrink.
        assert_eq!(newer(shrunk, AUTO.after_growth(shrunk, 3, 5, 7)), shrunk);
    }

    #[test]
    fn changed_setting_overrides_the_target_and_the_bootstrap() {
        let shrunk = AUTO.after_removal(true, 1, 11);
        assert_eq!(FIVE.desired(shrunk, 3, 1), 5);
        assert_eq!(ServerSetting(Some(1)).desired(None, 3, 1), 1);
    }
}
