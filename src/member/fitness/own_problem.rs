//! Answers two questions about this member. Each has its own list of problems, from the most serious to the least.
//!
//! | question | a disk counts as stalled | effect |
//! |---|---|---|
//! | [Should it lead?](Fitness::problem) | after a short stall, and for a while afterwards | it hands over, and delays its candidacy |
//! | [Can it serve?](Fitness::serving_problem) | only during a long stall | its health check fails |
//!
//! For example, with an election timeout of 1 s, one sync of the log takes 5 s. After 1 s the member should not lead, and after 3 s it
//! cannot serve. Once the sync returns, it serves again. It avoids the leadership for longer, because the disk may stall again.
//!
//! [`backlog`](Fitness::backlog) is a separate check: whether a disk is so far behind that this member must refuse the leader's entries.

use std::sync::atomic::Ordering;

use openraft::async_runtime::watch::WatchReceiver;

use super::{Disks, Fitness, outcome_problem};
use crate::proto::stream::Problem;
use crate::util::sync::lock;

/// The number of election timeouts without progress after which a stall is *long*. A shorter delay may just be a slow sync.
const STALL_TIMEOUTS: u32 = 3;

impl Fitness {
    /// The most serious reason why this member should not lead. A stall is remembered for a while after it has ended: a disk's `recent`
    /// stall includes that memory, whereas its `current` stall does not.
    pub fn problem(&self) -> Problem {
        let Disks { log, state, .. } = *lock(&self.disks);
        let timeout = self.ctx.options.election_timeout;
        // An entry is overdue if the cluster committed it long ago, and this member has yet to apply it. The delay is this member's own
        // backlog only if it knows that the entry is committed (`has_entry`). Otherwise the leader may be at fault.
        let has_entry = |index: u64| self.ctx.raft.metrics().borrow_watched().local_committed.is_some_and(|id| id.index >= index);
        // Clients wait for the state disk only once many changes are unwritten. Until then, tolerate a longer stall of that disk.
        let state_limit = if self.ctx.store().history().is_behind() { timeout } else { STALL_TIMEOUTS * timeout };

        let problem = first_that_holds([
            (self.is_stopping.load(Ordering::Relaxed), Problem::Stopping),
            (self.ctx.is_quarantined(), Problem::Corrupt),
            (self.ctx.machine.is_paused(), Problem::Rebuilding),
            (self.lost_entries.is_catching_up(), Problem::LostEntries),
            (self.is_disk_full(), Problem::DiskFull),
            (log.recent() >= timeout, Problem::LogStalled),
            (state.recent() >= state_limit, Problem::StateStalled),
            (self.service.overdue_entry().is_some_and(has_entry), Problem::ApplyBacklog),
            (self.is_damaged(), Problem::Damaged),
        ]);
        problem.unwrap_or(Problem::None)
    }

    /// The most serious reason why this member cannot serve right now. A disk that is slow but makes progress does not count, so
    /// the state disk is judged by its single steps, not by whole batches.
    pub fn serving_problem(&self) -> Option<Problem> {
        let Disks { log, state_steps, .. } = *lock(&self.disks);
        let limit = STALL_TIMEOUTS * self.ctx.options.election_timeout;
        let is_log_stalled = log.current() >= limit;
        let is_state_stalled = state_steps.current() >= limit;

        // The rows that test `leading_problem` hold only for the most serious reason not to lead. So none of them holds for a stopping or
        // quarantined (corrupt) member; its health has separate fields for those two states. Only the leader can detect `NotReplicating`.
        let leading_problem = self.problem();
        let own = first_that_holds([
            (leading_problem == Problem::Rebuilding, Problem::Rebuilding),
            // A stall is reported in preference to damage, because a stall holds up every request.
            (self.is_damaged() && !is_log_stalled && !is_state_stalled, Problem::Damaged),
            (leading_problem == Problem::LostEntries, Problem::LostEntries),
            (leading_problem == Problem::DiskFull, Problem::DiskFull),
            (is_log_stalled, Problem::LogStalled),
            (is_state_stalled, Problem::StateStalled),
            (leading_problem == Problem::ApplyBacklog, Problem::ApplyBacklog),
            (self.problem_of(self.ctx.id()) == Some(Problem::NotReplicating), Problem::NotReplicating),
        ]);
        // A member without a problem of its own may still lag or fail its clients' requests because of another member.
        own.or_else(|| outcome_problem(&self.service.condition()))
    }

    /// Whether this member is unfit only because a stall is still remembered.
    pub(in crate::member) fn is_recovering(&self) -> bool {
        let Disks { log, state, .. } = *lock(&self.disks);
        matches!(self.problem(), Problem::LogStalled | Problem::StateStalled)
            && log.current().max(state.current()) < self.ctx.options.election_timeout
    }

    /// Returns the disk problem, if any, that would cause further entries or a snapshot to accumulate in memory.
    pub(in crate::member) fn backlog(&self) -> Option<Problem> {
        if self.ctx.store().history().is_far_behind() {
            return Some(Problem::StateStalled);
        }
        (lock(&self.disks).log.current() >= self.ctx.request_timeout()).then_some(Problem::LogStalled)
    }
}

fn first_that_holds<const N: usize>(problems: [(bool, Problem); N]) -> Option<Problem> {
    problems.into_iter().find_map(|(holds, problem)| holds.then_some(problem))
}
