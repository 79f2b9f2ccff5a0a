//! A recovery's [plan](super::plan) as the operator sees it, in the embedded and in the standalone mode.
//!
//! A *side* is one version of the data that a recovery could keep. There are several if clusters have diverged.

use std::ops::RangeInclusive;
use std::time::{Duration, SystemTime};

use super::plan::{Action, Candidate, Plan, Side};
use super::rule::{self, Loss};
use super::server_dir::GIVEN_UP;
use crate::backup::Watch;
use crate::error::Error;
use crate::proto::recovery::source::Kind;
use crate::proto::recovery::{LogSummary, Source};
use crate::util::unix_time;

/// The data from which a cluster is rebuilt.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum RecoverySource {
    /// The node's server, with its whole log. Only writes that had not reached it are lost.
    Server,
    /// A former server's data, in this directory below the node's data directory. Writes made after that server was replaced are lost.
    SetAside(String),
    /// A backup in the node's backup store, with the log that was shipped after it. Later writes are lost.
    #[non_exhaustive]
    Backup {
        /// Its name.
        name: String,
        /// A lower bound on the recovered revision.
        revision: i64,
        /// When it was made, or when its log was last known to be complete.
        created: SystemTime,
    },
}

/// One of the sides among which a recovery chooses.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct RecoverySide {
    /// The name by which it is chosen. The name of any of its servers works too.
    pub name: String,
    /// The id of its cluster, as in the headers of etcd's responses.
    pub cluster_id: u64,
    /// The names of the nodes whose servers are on this side.
    pub servers: Vec<String>,
    /// The name of the node that has the side's newest data, or at which the side was last seen.
    pub node: String,
    /// The side's newest data. `None` if the data is unreachable; the side then cannot be kept.
    pub source: Option<RecoverySource>,
    /// The term of its last log entry.
    pub term: u64,
    /// The index of that entry.
    pub index: u64,
    /// Whether it has writes that another side lacks.
    pub has_own_writes: bool,
    /// The revisions that this side has written since it diverged from the other sides; `None` if there are none, or they are unknown. Each
    /// revision is one write.
    pub own_revisions: Option<RangeInclusive<i64>>,
    /// Whether the side may have writes beyond `own_revisions`: log entries that it has not applied, or writes inherited from an earlier
    /// cluster.
    pub may_have_more_writes: bool,
    /// An upper bound on the time of the side's last write, by its leader's clock. Known only if a backup has all of the side's writes.
    pub written_before: Option<SystemTime>,
    /// Whether a majority of its servers answers. If the plan chooses this side, no new cluster has to be built.
    pub has_quorum: bool,
    /// Whether the plan keeps it.
    pub is_chosen: bool,
}

/// The part of a plan that both `recover` commands show.
#[derive(Clone, Debug)]
pub struct Outline {
    /// The sides; empty if a recovery has already begun.
    pub sides: Vec<RecoverySide>,
    /// The names of the chosen side's servers that are not up.
    pub missing: Vec<String>,
    /// Descriptions of data that could not be considered.
    pub warnings: Vec<String>,
    /// How long the command polls the backup store before anything is changed, to make sure that the lost servers no longer write to it.
    pub watch: Duration,
}

impl Outline {
    /// The name prefix of the backup files in which the servers of the sides that were not chosen leave their data, in their data
    /// directories.
    pub const GIVEN_UP: &str = GIVEN_UP;

    /// `plan` is `None` if a recovery has already begun. `sources` are all the sources from which the plan was made.
    pub(crate) fn new(plan: Option<&Plan>, sources: &[&Source], mut missing: Vec<String>, mut warnings: Vec<String>) -> Outline {
        missing.sort();
        // `gaps` describes the writes that may be missing from every side.
        warnings.extend(plan.iter().flat_map(|plan| plan.gaps.clone()));
        let sides = plan.iter().flat_map(|plan| plan.sides.iter().map(|side| describe(side, plan, sources))).collect();
        Outline { sides, missing, warnings, watch: plan.map(|plan| plan.watch().duration()).unwrap_or_default() }
    }

    /// The side that the plan keeps; `None` if the operator has to choose.
    pub fn chosen(&self) -> Option<&RecoverySide> {
        self.sides.iter().find(|side| side.is_chosen)
    }
}

impl Plan {
    /// Returns a `Watch`, with which the caller can poll the backup store for activity of the clusters that the plan assumes have stopped.
    pub fn watch(&self) -> Watch {
        Watch::new(self.choice.as_ref().map_or(&[], |choice| &choice.resolution.watermarks))
    }

    /// Whether the chosen side serves already, and all other clusters join it by themselves, so that the recovery has nothing to do.
    pub fn is_settled(&self) -> bool {
        self.choice.as_ref().is_some_and(|choice| choice.action == Action::None)
    }
}

/// Formats the error of a recovery for the operator.
pub fn explain(error: Error) -> String {
    match error {
        Error::Ineligible { what, .. } => format!("cannot recover: {what}"),
        Error::Unavailable(what) => {
            format!("cannot recover: no node of a cluster answers ({what}). Start the nodes that are left, and run the command again")
        }
        error => error.to_string(),
    }
}

/// Describes a side for the operator, by comparing its log summary with those of the other sides.
fn describe(side: &Side, plan: &Plan, sources: &[&Source]) -> RecoverySide {
    // A side's *head* is the copy of its data that has all its writes. `own` summarizes that copy's log, and the variable `head` is the
    // copy's `Source`.
    let Candidate { log_summary: own, source: head, .. } = &side.head;
    let others = || plan.sides.iter().filter(|other| other.name != side.name).map(|other| &other.head.log_summary);

    // The side's own revisions follow `last_shared`. That is the revision of the last *fork* from the side's cluster, or the cluster's
    // first revision if that is later. A fork records where a timeline branched off an earlier one, and is stored with the later timeline.
    // That may be this side's or another's, so search in both directions.
    let forks = others().flat_map(|other| rule::forks_from(other, own).chain(rule::forks_from(own, other)));
    let last_fork = forks.filter(|fork| fork.cluster_id == own.cluster_id).max_by_key(|fork| (fork.revision, fork.is_ancestor));
    let last_shared = last_fork.map_or(0, |fork| fork.revision).max(own.first_revision);
    // Report no range if the point of divergence is unknown. That is so in three cases:
    // - Neither a fork nor the cluster gives a revision, so `last_shared` is 0.
    // - The last fork says that the sides share a past (`is_ancestor`), but not up to which revision.
    // - Another side is on the same timeline, so no fork records where the two diverged.
    let is_start_known = last_shared > 0 && last_fork.is_none_or(|fork| fork.revision > 0 || !fork.is_ancestor);
    let revision = own.revision.max(head.revision);
    let is_range_known = is_start_known && revision > last_shared && !others().any(|other| other.shares_timeline(own));

    // Whether `revision` covers all of the side's writes. A server without a quorum may have more writes, because it cannot apply its
    // uncommitted entries. A backup may always have more, because its revision is only a lower bound.
    let has_all_applied = match head.kind() {
        Kind::Server => side.head.has_quorum() || own.last_write.is_none_or(|write| write.index <= own.committed),
        Kind::SetAside => true,
        Kind::Backup => false,
    };
    // `rule::loss(a, b)` tells which of `b`'s writes are lost if `a` takes the place of `b`. `inherited` is this side's summary without its
    // last write, which leaves only the writes inherited from earlier clusters. If another side lacks any inherited write, this side has
    // more writes of its own than `own_revisions` shows.
    let inherited = LogSummary { last_write: None, ..own.clone() };
    // Writes carry no timestamps, so the earliest backup that has all of the side's writes gives the best bound on their time.
    let has_all_writes = |saved: &LogSummary| saved.shares_timeline(own) && rule::loss(saved, own) == Loss::None;
    let backups = sources.iter().filter(|source| source.kind() == Kind::Backup && source.log_summary.as_ref().is_some_and(has_all_writes));

    let end = own.end.unwrap_or_default();
    RecoverySide {
        name: side.name.clone(),
        cluster_id: own.cluster_id,
        servers: side.servers.clone(),
        node: side.head.holder_name.clone(),
        // A head has no holder if its data is unreachable.
        source: side.head.holder.map(|_| source(head)),
        term: end.term,
        index: end.index,
        has_own_writes: others().any(|other| rule::loss(other, own) != Loss::None),
        own_revisions: is_range_known.then(|| last_shared + 1..=revision),
        may_have_more_writes: !has_all_applied || others().any(|other| rule::loss(other, &inherited) != Loss::None),
        written_before: backups.map(|backup| created(backup)).min(),
        has_quorum: side.head.has_quorum(),
        is_chosen: plan.choice.as_ref().is_some_and(|choice| choice.side.name == side.name),
    }
}

fn source(source: &Source) -> RecoverySource {
    match source.kind() {
        Kind::Server => RecoverySource::Server,
        Kind::SetAside => RecoverySource::SetAside(source.name.clone()),
        Kind::Backup => RecoverySource::Backup { name: source.name.clone(), revision: source.revision, created: created(source) },
    }
}

fn created(backup: &Source) -> SystemTime {
    unix_time::from_millis(backup.created_ms).unwrap_or(SystemTime::UNIX_EPOCH)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::proto::internal::fork::Consent;
    use crate::proto::internal::{Fork, TimelinePoint};
    use crate::proto::recovery::LogEnd;
    use crate::recovery::plan;

    /// A server of a cluster that has begun at `first_revision`, and has had one write in each entry since entry 1.
    fn server(cluster_id: u64, first_revision: i64, writes: u64) -> Source {
        let index = 1 + writes;
        let end = Some(LogEnd { term: 1, index });
        let revision = first_revision + writes as i64;
        let known = LogSummary { cluster_id, timeline: cluster_id, first_revision, revision, ..LogSummary::default() };
        Source { end, log_summary: Some(LogSummary { end, last_write: end, committed: index, ..known }), ..Source::default() }
    }

    /// A server of the cluster that was recovered from cluster 1 after its second write.
    fn successor(writes: u64) -> Source {
        let mut source = server(2, 1000, writes);
        source.log_summary.as_mut().unwrap().forks = vec![Fork::at(TimelinePoint::at_entry(1, 1, 3, 3), 1, Consent::LostSuffix)];
        source
    }

    /// Describes all sides. Each source is at a participant of its own.
    fn all_sides(sources: &[&Source]) -> Vec<RecoverySide> {
        let participant = |(id, source): (u128, &&Source)| plan::Participant {
            id,
            name: format!("n{id}"),
            cluster_id: source.log_summary.as_ref().unwrap().cluster_id,
            sources: vec![(*source).clone()],
            ..Default::default()
        };
        let plan = plan::plan(&(1..).zip(sources).map(participant).collect::<Vec<_>>(), None).unwrap();
        Outline::new(Some(&plan), sources, Vec::new(), Vec::new()).sides
    }

    /// Describes the sides of cluster 1 and of its successor.
    fn sides(sources: &[&Source]) -> [RecoverySide; 2] {
        let sides = all_sides(sources);
        [1, 2].map(|cluster_id| sides.iter().find(|side| side.cluster_id == cluster_id).unwrap().clone())
    }

    /// A server of cluster 1 that has gone on after the recovery.
    fn survivor(writes: u64) -> Source {
        let mut source = server(1, 1, writes);
        source.log_summary.as_mut().unwrap().has_recent_write = true;
        source
    }

    #[test]
    fn own_writes_are_counted_from_the_fork() {
        let [old, new] = sides(&[&survivor(5), &successor(1)]);
        assert_eq!((old.own_revisions, old.may_have_more_writes), (Some(4..=6), false));
        assert_eq!((new.own_revisions, new.may_have_more_writes), (Some(1001..=1001), false));
    }

    /// Data of 0.1.4 lacks the revision at which a restored cluster begins.
    #[test]
    fn own_writes_are_unknown_without_a_first_revision() {
        let mut restored = successor(1);
        restored.log_summary.as_mut().unwrap().first_revision = 0;
        assert_eq!(sides(&[&survivor(5), &restored]).map(|side| side.own_revisions), [Some(4..=6), None]);
    }

    /// A cluster whose disks were rolled back begins a new timeline, which has left the one in the backup store at an unknown point.
    #[test]
    fn own_writes_are_unknown_if_the_fork_has_no_position() {
        let mut rolled_back = server(1, 1, 5);
        let log_summary = rolled_back.log_summary.as_mut().unwrap();
        log_summary.timeline = 2;
        log_summary.first_revision = 0;
        log_summary.forks = vec![Fork::at(TimelinePoint::at_entry(1, 1, 0, 0), 0, Consent::None)];
        let backup = Source { kind: Kind::Backup.into(), ..server(1, 1, 7) };

        let ranges: Vec<_> = all_sides(&[&rolled_back, &backup]).into_iter().map(|side| side.own_revisions).collect();
        assert_eq!(ranges, [None, None]);
    }

    #[test]
    fn count_is_a_lower_bound_if_a_write_may_not_be_applied() {
        let mut lagging = survivor(5);
        lagging.log_summary.as_mut().unwrap().committed -= 1;
        assert!(sides(&[&lagging, &successor(1)])[0].may_have_more_writes);
    }

    #[test]
    fn only_a_backup_with_all_writes_of_a_side_dates_them() {
        let backup = |writes| Source { kind: Kind::Backup.into(), created_ms: 5000, ..server(1, 1, writes) };
        let times = |writes| sides(&[&survivor(5), &successor(1), &backup(writes)]).map(|side| side.written_before);
        assert_eq!(times(5), [Some(SystemTime::UNIX_EPOCH + Duration::from_secs(5)), None]);
        assert_eq!(times(4), [None, None]);
    }
}
