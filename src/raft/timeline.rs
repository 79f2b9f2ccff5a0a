//! A cluster's timeline: one unbroken sequence of revisions. Each backup records its timeline, so that backups from before and after a
//! restore can be told apart.
//!
//! The cluster id cannot identify a timeline, because members that lose their disks and start with the same flags get the same id again.
//!
//! ```text
//! bootstrap            no id (stored as 0), no parent
//! first backup         id 5e0c…                          the timeline is named through the log
//! restore or force     no id, parent 5e0c… at r900       all members derive this from the same backup or entry
//! first backup         id 91ab…, parent 5e0c… at r900
//! ```
//!
//! In the diagram, `r900` is revision 900, and "force" is `--force-new-cluster`. The id is a random number. A [member](crate::member)
//! *names* the timeline by committing that id through the log. This happens only when the id is first needed, so members that are restored
//! separately need not agree on one.
//!
//! A *point* (`TimelinePoint`) is a position on a timeline: a revision and its log index. A timeline also records:
//!
//! - its `parent`: the point of the earlier timeline at which it began;
//! - its `predecessors`: for each earlier timeline, the last point whose data this one contains, or was chosen to replace;
//! - its [`forks`]: the same ancestry in more detail. A *fork* is the record of one earlier timeline: how much of it this one contains, and
//!   which of its later writes an operator has agreed to lose (the fork's `consent`);
//! - the peer URLs of its voters, by which a restore tells a deployment's own backups from those of a *copy*: a restored cluster that
//!   replaces no other.
//!
//! # Invariants
//! - The first id that is committed (the timeline's *name*) stays until a new timeline begins.
//! - A state that a release before 0.1.4 has stored may lack the timeline. Its member then adopts the timeline of its peers.
//!
//! # Caveats
//! - Clusters that run from duplicates of a data directory share one timeline even after they have diverged, until continuous backups
//!   detect the divergence.

use std::collections::BTreeMap;

use super::{Membership, StoredChange};
use crate::proto::internal::command::Op;
use crate::proto::internal::fork::Consent;
use crate::proto::internal::timeline_change::Change;
use crate::proto::internal::{Command, Fork, MemberAttributes, Timeline, TimelineChange, TimelinePoint};

pub(crate) mod forks;

/// The metadata key. It is stored on disk and must not change. It sorts before all others, so it is in the first bytes of a backup.
pub(crate) const META_TIMELINE: &[u8] = b"/timeline";

/// Maximum predecessors of a timeline. Beyond it the oldest are forgotten, and their backups count as unrelated.
const PREDECESSORS_MAX: usize = 64;

/// Maximum URLs of former voters. Beyond it the oldest are forgotten.
const FORMER_URLS_MAX: usize = 64;

/// The reason why a running cluster begins a new timeline. All three cases use the same log command, and the forks in the command tell them
/// apart.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Branching {
    /// `--force-new-cluster`. The command carries a fork with `is_ancestor` set, which names the last entry shared with the old cluster.
    /// The command's own index cannot mark that entry, because other entries of the new cluster precede the command.
    Forced,
    /// The backup store has writes of this timeline that the cluster lacks. The command has a fork from the current timeline, of the kind
    /// `Automatic`: no operator has agreed to lose those writes.
    Contradicted,
    /// An operator has chosen to keep this cluster in a recovery, or the stored command has no forks.
    Kept,
}

impl Branching {
    /// Classifies a command by its forks. `own` is the cluster's point on its current timeline.
    fn of(forks: &[Fork], own: TimelinePoint) -> Branching {
        if forks.iter().any(|fork| fork.is_ancestor) {
            Branching::Forced
        } else if forks.iter().any(|fork| fork.kind() == forks::ForkKind::Automatic && (fork.cluster_id, fork.timeline) == own.key()) {
            Branching::Contradicted
        } else {
            Branching::Kept
        }
    }
}

impl TimelinePoint {
    /// The point at a log entry. `created_ms`, which orders backups of the same state, is set to the maximum, so that the point
    /// [reaches](Self::reaches) all of them.
    pub(crate) fn at_entry(cluster_id: u64, timeline: u64, revision: i64, index: u64) -> TimelinePoint {
        TimelinePoint { cluster_id, timeline, revision, index, created_ms: u64::MAX }
    }

    /// Identifies the timeline. The cluster id is part of it, because in old data `--force-new-cluster` may have changed the
    /// cluster id, but kept the timeline's id.
    pub(crate) fn key(&self) -> (u64, u64) {
        (self.cluster_id, self.timeline)
    }

    /// Orders the points of one timeline. The time matters only between backups of the same state.
    pub(crate) fn order(&self) -> (i64, u64, u64) {
        (self.revision, self.index, self.created_ms)
    }

    /// Whether `other` is this point, or an earlier one of the same timeline.
    pub(crate) fn reaches(&self, other: &TimelinePoint) -> bool {
        self.key() == other.key() && other.order() <= self.order()
    }
}

impl Timeline {
    /// A new timeline that continues this one from `point`. It also takes the place of other timelines, each up to its point in `replaced`.
    pub(crate) fn fork(&self, point: TimelinePoint, replaced: &[TimelinePoint]) -> Timeline {
        let predecessors = merged([&[point], replaced, &self.predecessors].concat());
        // Members that are restored separately must get equal parents, so drop the time: it comes from the backup's file name, which may
        // differ between their copies.
        let parent = TimelinePoint { created_ms: u64::MAX, ..point };
        Timeline { parent: Some(parent), predecessors, forks: self.known_forks(point.cluster_id), ..Timeline::default() }
    }

    /// Returns this timeline with the given id. Backups from before the naming lack that id, and must still be recognized as this
    /// timeline's past. So two things are recorded: `now`, the last point without an id, as a predecessor; and `incarnations`, the random
    /// ids of the members' data directories, which those backups contain too.
    pub(crate) fn named(&self, id: u64, now: TimelinePoint, incarnations: Vec<u64>) -> Timeline {
        Timeline { id, predecessors: merged([&[now][..], &self.predecessors].concat()), incarnations, ..self.clone() }
    }

    /// Records that the parent timeline has other writes elsewhere, which diverge from this cluster's at an unknown point. The parent's
    /// entries in `predecessors` and `forks` are reset to position 0, so that none of the parent's writes counts as contained in this
    /// timeline. The field `parent` is left unchanged, because members of 0.1.8 compare it.
    fn contradict_parent(&mut self) {
        let Some(parent) = self.parent else { return };
        for point in self.predecessors.iter_mut().filter(|point| point.key() == parent.key()) {
            *point = TimelinePoint::at_entry(parent.cluster_id, parent.timeline, 0, 0);
        }
        for fork in self.forks.iter_mut().filter(|fork| (fork.cluster_id, fork.timeline) == parent.key()) {
            *fork = Fork { term: 0, index: 0, revision: 0, ..*fork };
        }
    }

    /// Applies a change from the log entry with this `term` and `index`. `revision` is the store's revision at that entry. Returns the
    /// metadata to store, or `None` if the change is ignored.
    pub(super) fn apply(&mut self, change: &TimelineChange, revision: i64, term: u64, index: u64) -> Option<StoredChange> {
        *self = match change.change.as_ref()? {
            // `named` is the whole timeline with its new id, as the proposing member saw it. The first such command wins.
            // - If `named` has another parent, it is ignored, because it was proposed for the previous timeline.
            // - A member that knows no parent accepts any: its state may have been stored without one.
            // - This timeline's forks and `first_revision` (the revision at which a restore created the cluster) are kept, because a
            //   stored command may lack them.
            Change::Name(named) if self.id == 0 && (self.parent.is_none() || self.parent == named.parent) => {
                Timeline { first_revision: named.first_revision.max(self.first_revision), ..named.clone() }.with_forks(&self.forks)
            }
            // A stored timeline may lack its peer URLs. A second `Name` with the same id supplies them.
            Change::Name(named) if named.id == self.id && self.peer_urls.is_empty() => {
                Timeline { peer_urls: named.peer_urls.clone(), ..self.clone() }
            }
            Change::Name(_) => return None,
            // Despite its name, this command serves all cases of `Branching`.
            Change::ForcedFrom(cluster_id) => {
                self.branch(TimelinePoint::at_entry(*cluster_id, self.id, revision, index), term, &change.forks)
            }
        };
        Some(self.stored())
    }

    /// The timeline that a running cluster begins at `point`, by a command with these forks.
    fn branch(&self, point: TimelinePoint, term: u64, forks: &[Fork]) -> Timeline {
        let branching = Branching::of(forks, point);
        let mut forks = forks.to_vec();
        let mut first_revision = self.first_revision;
        match branching {
            Branching::Forced => {
                first_revision = point.revision;
                // The command's fork lacks the timeline id and the revision. Take them from this state.
                for parent in forks.iter_mut().filter(|fork| fork.is_ancestor) {
                    *parent = Fork { timeline: self.id, revision: point.revision, ..*parent };
                }
            }
            // The other two cases add a fork from the current timeline, unless that timeline has no id. Without an id it has no backups,
            // and could not be told apart from the new timeline, which has no id either.
            _ if self.id == 0 => {}
            Branching::Contradicted | Branching::Kept => forks.insert(0, Fork::at(point, term, Consent::None)),
        }

        let mut branched = Timeline { first_revision, ..self.fork(point, &[]) }.with_forks(&forks);
        if branching == Branching::Contradicted {
            branched.contradict_parent();
        }
        branched
    }

    /// Sets the first revision, and returns the metadata to store.
    pub(super) fn begin_at(&mut self, revision: i64) -> StoredChange {
        self.first_revision = revision;
        self.stored()
    }

    /// Updates the peer URLs after a change of the voters, so that a backup records on which machines its cluster runs. Returns the
    /// metadata to store, if any.
    pub(super) fn follow(&mut self, before: &Membership, after: &Membership) -> Option<StoredChange> {
        let [before, after] = [before, after].map(voter_urls);
        // Nothing changes if the voters' URLs are the same. A timeline that has no URLs yet gets them when it is named.
        if self.peer_urls.is_empty() || before.keys().eq(after.keys()) {
            return None;
        }

        // Move the URLs of voters that have left to `former_urls`. `peer_urls` may also hold URLs from the member list of a restore, and
        // those stay.
        let removed = self.peer_urls.extract_if(.., |url| before.contains_key(url) && !after.contains_key(url));
        self.former_urls.extend(removed);
        self.former_urls.retain(|url| !after.contains_key(url));
        self.former_urls.drain(..self.former_urls.len().saturating_sub(FORMER_URLS_MAX));

        self.add_peer_urls(after.into_keys());
        Some(self.stored())
    }

    pub(crate) fn add_peer_urls(&mut self, urls: impl Iterator<Item = String>) {
        for url in urls {
            if !self.peer_urls.contains(&url) {
                self.peer_urls.push(url);
            }
        }
    }

    fn stored(&self) -> StoredChange {
        (META_TIMELINE.to_vec(), Some(prost::Message::encode_to_vec(self).into()))
    }
}

/// The ids of the voters, by the first peer URL of each.
pub(crate) fn voter_urls(membership: &Membership) -> BTreeMap<String, u64> {
    membership.voter_ids().filter_map(|id| Some((membership.get_node(&id)?.peer_urls.first()?.clone(), id))).collect()
}

/// Keeps the furthest point of each timeline, in the order in which the timelines first appear. Timelines beyond the first
/// [`PREDECESSORS_MAX`] are dropped, so callers pass the newest first.
fn merged(points: Vec<TimelinePoint>) -> Vec<TimelinePoint> {
    let mut merged: Vec<TimelinePoint> = Vec::new();
    for point in points {
        match merged.iter().position(|known| known.key() == point.key()) {
            Some(at) if point.reaches(&merged[at]) => merged[at] = point,
            None if merged.len() < PREDECESSORS_MAX => merged.push(point),
            _ => {}
        }
    }
    merged
}

/// The log command for a change. It has the form of an update of the attributes of member 0, which no cluster has.
pub(crate) fn command(change: Change, forks: Vec<Fork>) -> Command {
    let timeline = Some(Box::new(TimelineChange { change: Some(change), forks }));
    Command { op: Some(Op::MemberAttributes(MemberAttributes::default())), timeline, ..Command::default() }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::proto::internal::Member;

    fn name(timeline: &Timeline, id: u64) -> TimelineChange {
        plain(Change::Name(timeline.named(id, TimelinePoint::at_entry(1, 0, 5, 9), Vec::new())))
    }

    fn plain(change: Change) -> TimelineChange {
        TimelineChange { change: Some(change), forks: Vec::new() }
    }

    #[test]
    fn members_restored_from_renamed_copies_accept_one_name() {
        let restored = |created_ms| Timeline::default().fork(TimelinePoint { created_ms, ..TimelinePoint::at_entry(1, 7, 5, 9) }, &[]);
        let [first, mut second] = [1000, 1999].map(restored);
        assert!(second.apply(&name(&first, 8), 5, 2, 10).is_some());
        assert_eq!(second.id, 8);
    }

    #[test]
    fn first_name_stays_until_the_timeline_forks() {
        let mut timeline = Timeline::default();
        let [first, second] = [7, 8].map(|id| name(&timeline, id));
        assert!(timeline.apply(&first, 5, 2, 10).is_some());
        assert!(timeline.apply(&second, 5, 2, 11).is_none());
        assert_eq!(timeline.id, 7);

        timeline.apply(&plain(Change::ForcedFrom(1)), 6, 2, 12);
        assert_eq!(timeline.parent, Some(TimelinePoint::at_entry(1, 7, 6, 12)));
        assert!(timeline.apply(&second, 6, 2, 13).is_none(), "the name was meant for the parent");
        let third = name(&timeline, 9);
        timeline.apply(&third, 6, 2, 14);
        assert_eq!(timeline.id, 9);

        // A state that was stored without a timeline has none of this.
        let mut late = Timeline::default();
        late.apply(&plain(Change::Name(timeline.clone())), 6, 2, 15);
        assert_eq!(late, timeline);
    }

    #[test]
    fn timeline_that_contradicts_its_parent_contains_none_of_its_writes() {
        let saved = TimelinePoint::at_entry(1, 7, 5, 9);
        for (forks, contains_saved) in [(Vec::new(), true), (vec![Fork::replacing(1, 7, Consent::None)], false)] {
            let mut timeline = Timeline { id: 7, ..Timeline::default() };
            timeline.apply(&TimelineChange { change: Some(Change::ForcedFrom(1)), forks }, 6, 2, 12);

            assert_eq!(timeline.parent, Some(TimelinePoint::at_entry(1, 7, 6, 12)));
            assert_eq!(timeline.predecessors[0].reaches(&saved), contains_saved);
            assert_eq!(timeline.forks[0].index >= saved.index, contains_saved);
        }
    }

    #[test]
    fn timeline_of_an_earlier_release_gets_its_urls_once() {
        let at = |id, url: &str| plain(Change::Name(Timeline { id, peer_urls: vec![url.into()], ..Timeline::default() }));
        let mut timeline = Timeline { id: 7, ..Timeline::default() };
        assert!(timeline.apply(&at(8, "a"), 5, 2, 10).is_none());
        assert!(timeline.apply(&at(7, "b"), 5, 2, 11).is_some());
        assert!(timeline.apply(&at(7, "c"), 5, 2, 12).is_none());
        assert_eq!(timeline.peer_urls, ["b"]);
    }

    #[test]
    fn peer_urls_follow_the_voters() {
        let voters = |ids: &[u64]| {
            let member = |&id: &u64| (id, Member { peer_urls: vec![id.to_string()], ..Member::default() });
            Membership::new(vec![ids.iter().copied().collect()], ids.iter().map(member).collect::<BTreeMap<_, _>>()).unwrap()
        };
        assert!(Timeline::default().follow(&voters(&[1]), &voters(&[1, 2])).is_none());

        let mut timeline = Timeline { peer_urls: ["listed", "1", "2"].map(String::from).into(), ..Timeline::default() };
        assert!(timeline.follow(&voters(&[1, 2]), &voters(&[1, 2])).is_none());
        assert!(timeline.follow(&voters(&[1, 2]), &voters(&[1, 3])).is_some());
        assert_eq!(timeline.peer_urls, ["listed", "1", "3"]);
        assert_eq!(timeline.former_urls, ["2"]);

        timeline.follow(&voters(&[1, 3]), &voters(&[1, 2, 3]));
        assert!(timeline.former_urls.is_empty());

        for id in 3..100 {
            timeline.follow(&voters(&[1, id]), &voters(&[1, id + 1]));
        }
        assert_eq!(timeline.former_urls.len(), FORMER_URLS_MAX);
        assert_eq!(timeline.former_urls.last().unwrap(), "99");
    }

    #[test]
    fn most_remote_predecessors_are_forgotten() {
        let fork = |timeline: Timeline, id| timeline.fork(TimelinePoint::at_entry(id, id, 1, 1), &[]);
        let last = (1..=100).fold(Timeline::default(), fork);
        assert!(last.predecessors.iter().map(|point| point.timeline).eq((37..=100).rev()));
    }
}
