//! Names and forks the cluster's [timeline](crate::raft::timeline): the unbroken sequence of revisions to which a backup belongs.
//!
//! To *name* the timeline is to commit an id for it, which happens before its first backup. Until then the id is 0. A stored timeline
//! may lack the voters' peer URLs; proposing its name a second time fills them in. To *fork* is to begin a new
//! timeline, whose `parent` is a point on the current one.
//!
//! A timeline also records its ancestry, in two lists with one item for each earlier timeline:
//! - `predecessors` has the point up to which the earlier timeline is superseded: the present one contains that data, or a restore has
//!   replaced it.
//! - `forks` has a [`Fork`]: where the present timeline has left the earlier one, and whether it takes that one's place.
//!
//! To name the timeline, a member catches up with the log, asks its peers for their timelines, merges their lists into its own, and
//! proposes the result with an id. A silent peer is not waited for.
//!
//! # Invariants
//! - A backup never fails because the timeline has no id: a backup may be needed most when the cluster cannot commit an id.
//! - If a peer's timeline already has an id, this member adopts that id instead of proposing a new one.

use std::collections::BTreeMap;
use std::time::Duration;

use super::Member;
use crate::error::{Error, Result};
use crate::proto::internal::timeline_change::Change;
use crate::proto::internal::{Fork, Timeline, TimelinePoint};
use crate::proto::peer::MembersRequest;
use crate::raft::timeline::{command, forks, voter_urls};
use crate::runtime::environment;
use crate::runtime::tasks::join_few;
use crate::util::sync::lock;

/// How long the other members may take to report their timelines.
const PEER_TIMEOUT: Duration = Duration::from_secs(2);

impl Member {
    /// The cluster's timeline, as far as this member has applied the log.
    pub fn timeline(&self) -> Timeline {
        lock(&self.machine.members).timeline().clone()
    }

    /// The ids of the voters in the latest membership, by the first peer URL of each.
    pub fn voter_urls(&self) -> BTreeMap<String, u64> {
        voter_urls(&self.membership.latest())
    }

    /// Commits the timeline's id and its voters' URLs, if either is missing. Does nothing if this member knows no leader, is a learner, or
    /// has a full disk.
    pub async fn name_timeline(&self) {
        let can_commit = self.leadership.has_leader() && !self.leadership.is_learner() && !self.fitness.is_disk_full();
        let own = self.timeline();
        let lacks_urls = own.peer_urls.is_empty() && !self.voter_urls().is_empty();
        if (own.id == 0 || lacks_urls)
            && can_commit
            && let Err(error) = Box::pin(self.propose_timeline()).await
        {
            tracing::warn!(%error, "failed to commit an id for the cluster's timeline; the next backup tries again");
        }
    }

    /// Begins a new timeline at the present state. That is needed if backups of the current timeline have writes that this cluster lacks,
    /// or if an operator has chosen this cluster over others. `forks` names the timelines that the new one replaces.
    ///
    /// # Errors
    /// Those of a write.
    pub async fn fork_timeline(&self, forks: Vec<Fork>) -> Result<()> {
        // The command is the one that `force-new-cluster` uses. Here the cluster keeps its id, so it names itself as the former cluster.
        self.proposer.propose_own(command(Change::ForcedFrom(self.identity.cluster_id), forks)).await.map(drop)
    }

    async fn propose_timeline(&self) -> Result<()> {
        self.reads.barrier().await?;
        let mut own = self.timeline();
        // A timeline that is already named can lack only its URLs.
        if own.id != 0 {
            if !own.peer_urls.is_empty() {
                return Ok(());
            }
            own.add_peer_urls(self.voter_urls().into_keys());
            return self.proposer.propose_own(command(Change::Name(own), Vec::new())).await.map(drop);
        }

        let mut others = self.timelines_of_peers().await;
        // If a peer's timeline has a parent and this member's has none, this member's state was stored without the fork. It then adopts
        // that peer's timeline.
        if own.parent.is_none()
            && let Some(forked) = others.iter().find(|other| other.parent.is_some())
        {
            own = forked.clone();
        }
        // Ignore peers with a different parent, such as those that have not applied the fork yet.
        others.retain(|other| other.parent == own.parent);

        // Merge the peers' records of earlier timelines (`predecessors` and `forks`). They may differ, because only a member that was
        // restored with access to the backup store knows which backups the restore has replaced.
        own.predecessors.extend(others.iter().flat_map(|other| &other.predecessors));
        for other in &others {
            own.forks = forks::merged(&[&own.forks, &other.forks]);
        }

        // If a peer's timeline already has an id, propose that timeline unchanged. Otherwise give `own` a new random id other than 0. The
        // named timeline must also cover the backups that were made without an id. So it records `now`, the last point without an id, and
        // the *incarnations*, random ids of the members' data directories, by which those backups are recognized.
        others.retain(|other| other.id != 0);
        let now = self.applied_point().await?;
        let named = others.pop().unwrap_or_else(|| {
            own.add_peer_urls(self.voter_urls().into_keys());
            own.named(environment::random().max(1), now, lock(&self.machine.members).incarnations())
        });
        self.proposer.propose_own(command(Change::Name(named), Vec::new())).await.map(drop)
    }

    /// The state's revision and log index, with 0 as the timeline id. They are read between two entries, because while a long entry is
    /// applied in steps, the revision advances before the index does.
    pub(crate) async fn applied_point(&self) -> Result<TimelinePoint> {
        let machine = self.ctx.machine.clone();
        let cluster_id = self.identity.cluster_id;
        let read = async move {
            let index = machine.applied_log_id().map_or(0, |id| id.index);
            TimelinePoint::at_entry(cluster_id, 0, machine.store().revision(), index)
        };
        self.ctx.raft.with_state_machine(move |_| Box::pin(read)).await.map_err(Error::of_raft)
    }

    /// The timelines of the other members that respond.
    async fn timelines_of_peers(&self) -> Vec<Timeline> {
        let mut members = self.membership.members().1;
        members.remove(&self.ctx.id());
        let requests = members.iter().map(|(id, known)| {
            let client = self.ctx.network.client(*id, &known.member);
            async move { client.call(MembersRequest::default(), PEER_TIMEOUT).await.ok() }
        });
        join_few(requests).await.into_iter().filter_map(|response| response?.timeline).collect()
    }
}
