//! Computes the number of servers that a cluster should have.
//!
//! At first this is the number that `KV_SERVERS` asks for. An operator may then grow the cluster beyond that number, or shrink it. The
//! servers store the new number as the *target*, a [`ServerTarget`], and pass it on in their reports to other nodes. A target applies until
//! `KV_SERVERS` changes.
//!
//! The target is not part of the *cluster record*, which holds the other facts that nodes share. The reason is that servers compare a hash
//! of that record, and servers of 0.1.8 must be able to reproduce the hash.
//!
//! # Invariants
//! - The desired number of servers is never above [`SERVERS_MAX`]. Within that limit, it is never below an explicit `KV_SERVERS`.
//! - Voters that remain after `KV_SERVERS` was lowered count as surplus, and do not raise the target.

use crate::embed::config::EmbedConfig;
use crate::proto::node::ServerTarget;

const SERVERS_MAX: usize = 5;

/// `KV_SERVERS`; `None` for `auto`.
#[derive(Clone, Copy)]
pub(in crate::embed) struct ServerSetting(pub Option<usize>);

impl ServerSetting {
    pub fn of(config: &EmbedConfig) -> ServerSetting {
        ServerSetting((!config.has_auto_servers()).then(|| config.founders()))
    }

    /// The setting as a target stores it: 0 for `auto`.
    fn encoded(self) -> u32 {
        self.0.unwrap_or(0) as u32
    }

    /// A target of `voters` servers, as of the membership at the log index `as_of`.
    fn target(self, voters: usize, as_of: u64) -> ServerTarget {
        ServerTarget { servers: voters as u32, as_of, setting: self.encoded(), is_recovering: false }
    }

    /// The desired number of servers. The argument `auto` is the number that the setting `KV_SERVERS=auto` stands for.
    pub fn desired(self, stored: Option<ServerTarget>, auto: usize) -> usize {
        // A target applies only under the setting that it was stored with. Use the larger of the target and an explicit setting, or `auto`
        // if there is neither.
        let stored = stored.filter(|target| target.setting == self.encoded()).map(|target| target.servers as usize);
        stored.max(self.0).unwrap_or(auto).min(SERVERS_MAX)
    }

    /// The target to store after the voters have changed; `None` if no new target is needed. One is needed if the voters have newly reached
    /// the desired number, or have grown beyond it.
    ///
    /// `founders` is the number of servers that the cluster began with. `voters` is the number in the current membership, whose log index
    /// is `as_of`.
    pub fn after_change(
        self,
        stored: Option<ServerTarget>,
        auto: usize,
        founders: usize,
        voters: usize,
        as_of: u64,
    ) -> Option<ServerTarget> {
        // `before` is the size that the cluster was last known to have. An even number of voters is temporary, and never counts as growth.
        let before = stored.map_or(founders, |target| target.servers as usize);
        let desired = self.desired(stored, auto);
        let has_grown = voters % 2 == 1 && voters > before.max(desired);

        // A recovered cluster needs a new target even if the number is unchanged, to clear `is_recovering`.
        let is_recovering = stored.is_some_and(|target| target.is_recovering);
        let has_reached_desired = voters == desired && (voters != before || is_recovering);
        (has_grown || has_reached_desired).then(|| self.target(voters, as_of))
    }

    /// The first target of a recovered or restored cluster. Its `is_recovering` flag makes the leader promote clients until the cluster has
    /// this many servers, even without `KV_REPLACE_AFTER`. Its log index is 0, so that any later target replaces it.
    pub fn after_recovery(self, servers: u32) -> ServerTarget {
        ServerTarget { is_recovering: true, ..self.target(servers as usize, 0) }
    }

    /// The target to store after an operator has removed a voter, leaving `voters`; `None` if the target stays as it is. The removal lowers
    /// the target only if `voters` is odd. If the removed voter was dead, `voters` must also be at least `KV_SERVERS`, or at least three
    /// with `KV_SERVERS=auto`.
    pub fn after_removal(self, was_alive: bool, voters: usize, as_of: u64) -> Option<ServerTarget> {
        (voters % 2 == 1 && (was_alive || voters >= self.0.unwrap_or(3))).then(|| self.target(voters, as_of))
    }
}

/// The newer of two targets, by log index. At the same index, a recovery's first target loses. The other fields only break ties, so that
/// all nodes choose the same target.
pub(in crate::embed) fn newer(own: Option<ServerTarget>, other: Option<ServerTarget>) -> Option<ServerTarget> {
    own.into_iter().chain(other).max_by_key(|target| (target.as_of, !target.is_recovering, target.servers, target.setting))
}

#[cfg(test)]
mod tests {
    use super::*;

    const AUTO: ServerSetting = ServerSetting(None);
    const THREE: ServerSetting = ServerSetting(Some(3));
    const FIVE: ServerSetting = ServerSetting(Some(5));

    #[test]
    fn target_follows_growth_and_explicit_shrinks() {
        assert_eq!(AUTO.desired(None, 3), 3);
        assert_eq!([3, 4].map(|voters| AUTO.after_change(None, 3, 3, voters, 7)), [None, None]);
        let grown = AUTO.after_change(None, 3, 3, 5, 7);
        assert_eq!(AUTO.desired(grown, 3), 5);
        assert_eq!([FIVE.after_removal(false, 3, 9), AUTO.after_removal(true, 4, 8)], [None, None]);
        assert_eq!(AUTO.desired(newer(grown, AUTO.after_removal(false, 3, 9)), 3), 3);
        let shrunk = newer(grown, AUTO.after_removal(true, 1, 11));
        assert_eq!(AUTO.desired(shrunk, 3), 1);
        // A server that still applies the older membership does not undo the shrink.
        assert_eq!(newer(shrunk, AUTO.after_change(shrunk, 3, 3, 5, 7)), shrunk);
    }

    #[test]
    fn changed_setting_overrides_the_target_and_the_bootstrap() {
        let shrunk = AUTO.after_removal(true, 1, 11);
        assert_eq!(FIVE.desired(shrunk, 3), 5);
        assert_eq!(ServerSetting(Some(1)).desired(None, 3), 1);
    }

    #[test]
    fn recovery_lasts_until_the_former_size_is_reached() {
        let recovering = Some(AUTO.after_recovery(5));
        assert_eq!(AUTO.desired(recovering, 3), 5);
        assert_eq!(AUTO.after_change(recovering, 3, 1, 3, 4), None);

        let reached = newer(recovering, AUTO.after_change(recovering, 3, 1, 5, 9));
        assert_eq!(reached.map(|target| (target.servers, target.is_recovering)), Some((5, false)));
    }

    #[test]
    fn removals_do_not_undercut_an_explicit_setting() {
        assert_eq!(THREE.desired(THREE.after_removal(true, 1, 11), 3), 3);
    }

    #[test]
    fn lowered_setting_is_not_taken_for_a_growth() {
        assert_eq!(THREE.after_change(None, 3, 5, 5, 7), None);
        let raised = FIVE.after_change(None, 5, 3, 5, 7);
        assert_eq!(THREE.after_change(raised, 3, 3, 5, 8), None);
        assert_eq!(THREE.desired(raised, 3), 3);

        let lowered = THREE.after_change(raised, 3, 3, 3, 9);
        assert_eq!(THREE.desired(THREE.after_change(lowered, 3, 3, 5, 10), 3), 5);
    }
}
