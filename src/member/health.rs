//! Takes the snapshot of a member's health, from which the [checks](crate::telemetry::status::Check) and the status page are derived.

use super::Member;
use super::fitness::IDLE_POLLS;
use crate::telemetry::status::{Leader, LocalHealth};

impl Member {
    pub fn local_health(&self) -> LocalHealth {
        let leadership = &self.leadership;
        let leader = if leadership.has_leader() {
            Leader::Live { id: leadership.leader(), term: leadership.term() }
        } else {
            Leader::Missing { unreachable: self.unreachable_voters() }
        };

        LocalHealth {
            is_stopped: self.ctx.check_running().is_err(),
            startup_delay: self.controls().startup_delay(),
            shortage: self.ctx.shortage(),
            leader,
            is_joining: !leadership.is_member(),
            is_leaving: self.membership.is_leaving(),
            is_learner: leadership.is_learner(),
            alarms: self.machine.alarms(),
            is_quarantined: self.is_quarantined(),
            is_inconsistent: self.machine.is_all_corrupt(),
            divergence: self.controls().divergence(),
            older_cluster: self.controls().older_cluster(),
            first_election_delay: self.election.first_delay(),
            unfit: self.fitness.serving_problem(),
            is_short_of_memory: self.ctx.options.budget.memory.pressure.is_recent(),
            low_memory: super::memory::low_memory(&self.ctx),
            is_damaged: self.fitness.is_damaged(),
            is_disk_full: self.is_disk_full(),
            is_quorum_full: self.fitness.is_quorum_full(),
            is_shedding: self.ctx.check_not_shedding().is_err(),
        }
    }

    fn unreachable_voters(&self) -> Vec<String> {
        let mut labels: Vec<String> = self.ctx.unconnected_voters().into_iter().map(|id| self.label(id)).collect();
        labels.sort();
        labels
    }

    /// The name of any member, for an operator.
    pub fn label(&self, id: u64) -> String {
        self.ctx.label(id)
    }

    /// Waits until the leader changes, or until the next poll of the member's fitness. A member without peers does not poll, so it waits
    /// only for a change of leader.
    pub async fn next_health_poll(&self) {
        let tick = async {
            self.leadership.peers().await;
            self.ctx.next_tick(self.options.election_timeout / IDLE_POLLS).await;
        };
        tokio::select! {
            biased;
            () = self.leadership.changed() => {}
            () = tick => {}
        }
    }
}
