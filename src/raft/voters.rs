//! The roles and quorums of a membership.
//!
//! While its voters change, a membership has two sets of them. A member of either set votes, and a quorum needs a majority of each.

use std::collections::BTreeSet;

use super::Membership;

/// Whether a member is a learner that remains a learner until it is explicitly promoted. This excludes a `voter_to_be`, which was added as
/// a voter and is a Raft learner only until it has caught up.
pub(crate) fn is_learner(membership: &Membership, id: u64) -> bool {
    !is_voter(membership, id) && membership.get_node(&id).is_some_and(|member| !member.voter_to_be)
}

/// Whether a member votes. This runs several times for each entry, so it avoids `voter_ids`, which builds a new set.
pub(crate) fn is_voter(membership: &Membership, id: u64) -> bool {
    membership.get_joint_config().iter().any(|voters| voters.contains(&id))
}

/// Whether a member votes, and no other does.
pub(crate) fn is_only_voter(membership: &Membership, id: u64) -> bool {
    membership.get_joint_config().iter().flatten().all(|voter| *voter == id) && is_voter(membership, id)
}

/// The number of members other than `id`.
pub(crate) fn peer_count(membership: &Membership, id: u64) -> usize {
    membership.nodes().filter(|(other, _)| **other != id).count()
}

/// The quorum size for a number of voters.
pub(crate) fn quorum(voters: usize) -> usize {
    voters / 2 + 1
}

/// Whether these members are a quorum of each set of voters.
pub(crate) fn is_quorum(members: &BTreeSet<u64>, voter_sets: &[BTreeSet<u64>]) -> bool {
    voter_sets.iter().all(|voters| voters.intersection(members).count() >= quorum(voters.len()))
}

/// The greatest value that a quorum of each set of voters has reached.
pub(crate) fn newest_of_quorum<T: Ord + Copy>(voter_sets: &[BTreeSet<u64>], value: impl Fn(&u64) -> Option<T>) -> Option<T> {
    let of_set = |voters: &BTreeSet<u64>| {
        let mut values: Vec<Option<T>> = voters.iter().map(&value).collect();
        values.sort_unstable();
        values.into_iter().nth_back(quorum(voters.len()) - 1).flatten()
    };
    voter_sets.iter().map(of_set).min().flatten()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn member_outside_the_membership_counts_all_members_as_peers() {
        let members = std::collections::BTreeMap::from([(1, Default::default())]);
        let membership = Membership::new(vec![[1].into()], members).unwrap();
        assert_eq!((peer_count(&membership, 1), peer_count(&membership, 2)), (0, 1));
    }

    #[test]
    fn newest_of_quorum_needs_a_quorum_of_each_set() {
        let newest = |sets: &[BTreeSet<u64>]| newest_of_quorum(sets, |id| (*id < 10).then_some(*id));
        assert_eq!(newest(&[[1, 2, 3].into()]), Some(2));
        assert_eq!(newest(&[[1, 2, 3, 4].into()]), Some(2));
        assert_eq!(newest(&[[1, 3, 10].into(), [4, 5, 6].into()]), Some(1));
        assert_eq!(newest(&[[1, 2, 3].into(), [3, 10, 11].into()]), None);
    }

    #[test]
    fn quorum_needs_majority_of_each_set() {
        let is = |up: &[u64], sets: &[&[u64]]| {
            let sets: Vec<BTreeSet<u64>> = sets.iter().map(|set| set.iter().copied().collect()).collect();
            is_quorum(&up.iter().copied().collect(), &sets)
        };
        assert!(is(&[1], &[&[1]]) && is(&[1, 2], &[&[1, 2, 3]]) && is(&[1, 2, 3], &[&[1, 2, 3, 4]]));
        assert!(!is(&[1], &[&[1, 2]]) && !is(&[1], &[&[1, 2, 3]]) && !is(&[1, 2], &[&[1, 2, 3, 4]]));
        // Learners do not count, and both sets of a joint membership do.
        assert!(!is(&[1, 9], &[&[1, 2, 3]]));
        assert!(is(&[1, 2, 4], &[&[1, 2, 3], &[1, 2, 4]]) && !is(&[1, 3], &[&[1, 2, 3], &[1, 2, 4]]));
    }
}
