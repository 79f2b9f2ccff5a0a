//! The polling loop: feeds the detectors, announces this member's condition, and collects the problems of all members.
//!
//! A member's *condition* is the report on its own problems that it sends in its pings. The *detectors* measure for how long the disks, the
//! applier and the requests to the leader have made no progress.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use openraft::ServerState;
use openraft::async_runtime::watch::WatchReceiver;

use super::super::leadership::matched;
use super::service::Findings;
use super::{Disks, Fitness, IDLE_POLLS, POLLS, outcome_problem};
use crate::proto::stream::{Condition, Problem};
use crate::util::sync::lock;

impl Fitness {
    /// Polls this member's disks, its links, and the outcomes of its clients' requests. Sleeps while the cluster has no other members.
    pub(in crate::member) async fn monitor(self: Arc<Self>) {
        let timeout = self.ctx.options.election_timeout;
        let mut links = self.ctx.network.transport.changes();
        let mut period = timeout / POLLS;
        loop {
            // A member that has lost acknowledged entries is fit again once they are back in its log.
            self.lost_entries.clear_if_caught_up().await;
            self.announce();
            // A member that has joined an existing cluster has peers even before its log holds a membership that includes it.
            let is_joining = self.ctx.identity.joined && !self.ctx.leadership.is_member();
            // Without peers there is no other member to take over, so forget all findings and sleep.
            if !self.ctx.leadership.has_peers() && !is_joining {
                *lock(&self.disks) = Disks::default();
                self.service.reset();
                self.publish(BTreeMap::new());
                self.ctx.leadership.peers().await;
            }

            // Wait for the next poll. Meanwhile announce each change of a link at once, because it changes which voters this member
            // reaches.
            let mut tick = std::pin::pin!(self.ctx.next_tick(period));
            while tokio::select! { biased; () = &mut tick => false, _ = links.changed() => true } {
                self.announce();
            }

            // The next three values are progress counters, each `None` while its writer is idle. A counter that stays the same indicates a
            // stall. `log_at` grows with the log's durable writes. `state_at` grows once per iteration of the background writer's loop, and
            // `state_progress` also grows within an iteration.
            let log_at = self.ctx.wal.waits_at();
            let state_at = self.background.current_turn();
            let state_progress = self.background.progress();
            {
                let mut disks = lock(&self.disks);
                disks.log.poll(log_at, period, timeout);
                disks.state.poll(state_at, period, timeout);
                disks.state_steps.poll(state_progress, period, timeout);
            }
            // `service` watches the clients' side, and returns whether entries or requests are waiting.
            let is_waiting = self.service.poll(self.findings(), period);
            self.publish(self.find_problems(period));

            // Poll more often while work is pending or this member leads, so that a stall is noticed soon.
            let is_busy = is_waiting || log_at.is_some() || state_at.is_some() || self.lost_entries.is_catching_up();
            period = timeout / if is_busy || self.ctx.leadership.is_leader() { POLLS } else { IDLE_POLLS };
        }
    }

    fn findings(&self) -> Findings {
        // The leader's condition lists the followers that respond but acknowledge no entries. If it lists this member although this member
        // has no problem of its own, the member is *starved*: the leader's entries are not arriving.
        let is_stalled = self.reported(self.ctx.leadership.leader()).is_some_and(|leader| leader.not_replicating.contains(&self.ctx.id()));
        Findings { election_timeout: self.slowest_election_timeout(), is_starved: is_stalled && self.problem() == Problem::None }
    }

    /// The problem of each member that has one, by member id. `period` is the time since the previous poll.
    fn find_problems(&self, period: Duration) -> BTreeMap<u64, Problem> {
        // This member's own condition, with only the fields that are read below.
        let own = Condition { problem: self.problem().into(), ..self.service.condition() };
        let timeout = self.ctx.options.election_timeout;
        let metrics = self.ctx.raft.metrics();
        let now = metrics.borrow_watched();
        let membership = now.membership_config.membership();
        lock(&self.replication).retain(|id, _| membership.get_node(id).is_some());

        // A follower cannot see whose replication has stalled, and takes that from the leader's condition.
        let named_by_leader = self.reported(self.ctx.leadership.leader()).unwrap_or_default().not_replicating;
        let problems = membership.nodes().map(|(&id, _)| {
            let reported = if id == self.ctx.id() { own.clone() } else { self.reported(id).unwrap_or_default() };

            // As the leader, time how long a lagging follower stays at the same `matched` index, the last one that it has acknowledged. A
            // follower that has been silent for an election timeout does not count, because the check for a quorum covers it. Nor does a
            // follower that is receiving a large append or a snapshot.
            let lags = now.state == ServerState::Leader && id != self.ctx.id() && matched(&now, id) < now.last_log_index.unwrap_or(0);
            let waits = lags && !self.is_receiving(id) && self.ctx.leadership.contact(&now, id).recent;
            lock(&self.replication).entry(id).or_default().poll(waits.then(|| matched(&now, id)), period, timeout);

            // A problem that the member reports itself comes first, then stalled replication, and last a problem that only its clients see.
            let is_stalled = self.has_stopped_replicating(id) || named_by_leader.contains(&id);
            let problem = match reported.problem() {
                Problem::None if is_stalled => Problem::NotReplicating,
                Problem::None => outcome_problem(&reported).unwrap_or(Problem::None),
                problem => problem,
            };
            (id, problem)
        });

        // A corrupt member is reported by its alarm, and stopping is not a fault.
        problems.filter(|(_, problem)| ![Problem::None, Problem::Stopping, Problem::Corrupt].contains(problem)).collect()
    }

    /// Whether a large append or a snapshot to follower `id` is making progress.
    fn is_receiving(&self, id: u64) -> bool {
        let Some(link) = self.ctx.network.transport.get(id) else { return false };
        let timeout = self.ctx.options.election_timeout;
        if self.ctx.counters().peers.get(id).is_some_and(|peer| peer.is_sent_snapshot()) {
            // A snapshot is in flight. Only peer streams report the progress of a transfer. So if the link has no peer streams
            // (`round_trip` is `None`), assume that the snapshot is progressing.
            return link.round_trip().is_none() || link.has_transferred_within(timeout);
        }
        link.entries_transferred().is_some_and(|at| at.elapsed() < timeout)
    }
}
