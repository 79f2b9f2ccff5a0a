//! Keeps long entries off Raft's thread, which has to send and answer heartbeats meanwhile.
//!
//! Most entries are short, and are applied at once. An entry is *long* if it visits many keys, or its events reach many watches. Its
//! commands run on a blocking thread, and any command that is long by itself runs as a [long write](crate::state::mvcc::long_write): in
//! *steps*, with a *pause* after each. An entry has the same effect whether it is treated as long or as short, so members may differ in
//! that choice. Later entries wait for a long entry, and so do the reads that must see it.
//!
//! ```text
//! Raft's thread      estimate | heartbeats, appends, serializable reads, renewals ...  | mark as applied, respond
//! blocking thread             | step | pause | step | pause | ... | publish the events |
//! ```
//!
//! # Invariants
//! - An entry begins and ends on Raft's thread, and in between the state is [held](StateMachine::hold), so that it cannot be replaced. To
//!   repairs and to snapshots, a long entry is therefore as atomic as a short one.
//! - A pause lasts until Raft's thread has run, so that thread never waits for a lock for longer than one step.

use std::sync::{Arc, mpsc};

use openraft::EntryPayload;
use tokio::runtime::Handle;

use crate::error::{ApplyError, Error, Result};
use crate::proto::etcdserverpb::request_op::Request;
use crate::proto::etcdserverpb::{DeleteRangeRequest, LeaseRevokeRequest, TxnRequest};
use crate::proto::internal::command::Op;
use crate::proto::internal::{Command, LeaseExpiry};
use crate::raft::machine::{StateMachine, on_blocking_thread};
use crate::raft::{Outcome, RaftEntry};
use crate::runtime::environment;
use crate::runtime::threads::JobThread;
use crate::state::mvcc::STEP_KEYS;
use crate::state::mvcc::watch::FanOut;
use crate::util::sync::lock;

/// Lets Raft's thread run between two steps of a long command. `None` for a command that runs in one step.
pub(super) type Pause<'a> = Option<&'a dyn Fn()>;

fn commands_of(entry: &RaftEntry) -> &[Command] {
    if let EntryPayload::Normal(proposal) = &entry.payload { proposal.commands() } else { &[] }
}

impl StateMachine {
    /// Takes a committed entry from Raft, and applies it. Adds the operations that have run on this thread to `inline_ops`.
    ///
    /// If the state cannot take the entry now, the entry *passes*: Raft moves on without it being applied, and the outcomes of its commands
    /// are reported as unknown. That happens while the state does not *follow Raft*, because it is:
    /// - behind or ahead of Raft, after a repair;
    /// - *paused* for a repair, which is unrelated to the pauses between steps;
    /// - *halted* by damage: paused, and unusable until it is replaced.
    pub(super) async fn receive(self: &Arc<Self>, entry: &RaftEntry, wants_outcomes: bool, inline_ops: &mut usize) -> Result<Vec<Outcome>> {
        if self.follows_raft() {
            // `applied` is `None` if the entry was not attempted after all.
            let applied = match self.short_ops(commands_of(entry)) {
                Some(ops) => {
                    *inline_ops += ops;
                    Some(self.apply_entry(entry, wants_outcomes))
                }
                None => {
                    let _held = self.hold().await;
                    // The state may have been paused while this task waited to hold it.
                    if self.follows_raft() { Some(self.apply_long(entry, wants_outcomes).await) } else { None }
                }
            };
            match applied {
                Some(Ok(outcomes)) => return Ok(outcomes),
                // `halt_at` returns the error unless it is damage that a peer's state can repair. After such damage, the entry passes.
                Some(Err(error)) => self.halt_at(entry.log_id.index, error)?,
                None => {}
            }
        }

        // The state does not follow Raft, or damage has just halted it in the middle of this entry. Raft moves on, and the entry takes
        // effect with the repair.
        self.pass(entry);
        *inline_ops += 1;
        Ok(vec![Err(ApplyError::TimeoutLeaderFail); commands_of(entry).len()])
    }

    /// Applies an entry that has passed while the state was paused. Does nothing if the state is halted, or if the entry does not directly
    /// follow the last applied one.
    ///
    /// # Errors
    /// A fault that stops the member.
    pub(crate) async fn apply_passed(self: &Arc<Self>, entry: &RaftEntry) -> Result<()> {
        let _held = self.hold().await;
        if self.is_halted() || entry.log_id.index != self.applied_log_id().map_or(0, |id| id.index + 1) {
            return Ok(());
        }
        let is_short = self.short_ops(commands_of(entry)).is_some();
        let applied = if is_short { self.apply_entry(entry, false) } else { self.apply_long(entry, false).await };
        applied.map(drop).or_else(|error| self.halt_at(entry.log_id.index, error))
    }

    /// Estimates the work of these commands, as their operations plus the events that they deliver to watches. `None` if that is too much
    /// for Raft's thread, so that the commands count as long.
    fn short_ops(&self, commands: &[Command]) -> Option<usize> {
        let lease_keys = |id| lock(&self.lessor).keys(id).map_or(0, |keys| keys.len());
        // The `add` methods of `estimate` return whether the commands so far are still short.
        let ops = self.store().estimate(|estimate| {
            commands.iter().all(|command| match &command.op {
                Some(Op::Put(put)) => estimate.add_put(put),
                Some(Op::DeleteRange(delete)) => estimate.add_delete(delete),
                Some(Op::Txn(txn)) => estimate.add_txn(txn),
                Some(Op::LeaseRevoke(revoke)) => estimate.add(1 + lease_keys(revoke.id)),
                Some(Op::LeaseExpiry(expiry)) => estimate.add(1 + lease_keys(expiry.id)),
                Some(Op::LeaseCheckpoints(seen)) => estimate.add(seen.checkpoints.len()),
                _ => estimate.add(1),
            })
        })?;
        Some(ops + self.few_deliveries(commands)?)
    }

    /// The number of events that these commands may deliver to watches; `None` if that is too many for Raft's thread.
    fn few_deliveries(&self, commands: &[Command]) -> Option<usize> {
        // `fan_out` is `None` if there are no watches. Its `add_*` methods return whether the deliveries so far are still few.
        let Some(mut fan_out) = self.hub.fan_out() else { return Some(0) };
        let are_few = commands.iter().all(|command| match &command.op {
            Some(Op::Put(put)) => fan_out.add_key(&put.key),
            Some(Op::DeleteRange(delete)) => add_delete(&mut fan_out, delete),
            Some(Op::Txn(txn)) => add_txn(&mut fan_out, txn),
            Some(Op::LeaseRevoke(LeaseRevokeRequest { id }) | Op::LeaseExpiry(LeaseExpiry { id, .. })) => {
                lock(&self.lessor).keys(*id).is_none_or(|keys| keys.iter().all(|key| fan_out.add_key(key)))
            }
            _ => true,
        });
        are_few.then_some(fan_out.deliveries)
    }

    /// The thread for long entries, which starts with the first one. Long entries share one thread, because they may take much memory, and
    /// the allocator keeps freed memory for the thread that has used it. `None` in a simulation, or if the thread cannot be started.
    fn long_entry_thread(&self) -> Option<Arc<JobThread>> {
        let mut thread = lock(&self.long_entry_thread);
        if thread.is_none() && !environment::is_simulated() {
            *thread = JobThread::start("quorate-apply").ok().map(Arc::new);
        }
        thread.clone()
    }

    /// Applies a long entry on another thread. The caller holds the state.
    async fn apply_long(self: &Arc<Self>, entry: &RaftEntry, wants_outcomes: bool) -> Result<Vec<Outcome>> {
        let EntryPayload::Normal(proposal) = &entry.payload else { return self.apply_entry(entry, wants_outcomes) };
        // A reader may see the entry's effects before it counts as applied. `expose` makes the read index cover the entry from now on.
        self.expose(entry.log_id);
        let began = self.now();

        let machine = self.clone();
        let proposal = proposal.clone();
        let term = *entry.log_id.leader_id;
        // A simulation runs blocking work on Raft's own thread, so a pause there must not wait for that thread.
        let runtime = (!environment::is_simulated()).then(Handle::current);
        let apply = move || {
            let pause = || runtime.iter().for_each(wait_for_turn_of);
            let mut ops = 0;
            // The `None` argument means that there is no revision to stop at. `tally` sums up the entry's work and the size of its
            // responses.
            machine.apply_commands(proposal.commands(), wants_outcomes, None, |command, tally| {
                // A long command (`short_ops` is `None`) is handed `pause`, and calls it between its own steps. Short commands get a pause
                // here, whenever their operations add up to a step.
                let short_ops = machine.short_ops(std::slice::from_ref(command));
                ops += short_ops.unwrap_or(0);
                if ops > STEP_KEYS {
                    ops = 0;
                    pause();
                }
                machine.apply(command, term, tally, if short_ops.is_none() { Some(&pause) } else { None })
            })
        };

        // Record how long the entry takes: a leader that lags because of a long entry gains nothing by a handover.
        lock(&self.long_entry_times).begin(began);
        let outcomes = match self.long_entry_thread() {
            // Wait for the result on the blocking pool, because a shutdown waits for that pool, and so for this entry.
            Some(thread) => on_blocking_thread(move || thread.submit(apply).recv().map_err(Error::failed)?).await,
            None => on_blocking_thread(apply).await,
        };
        lock(&self.long_entry_times).end(self.now());
        let outcomes = outcomes?;

        self.commit(entry.log_id, commands_of(entry).len(), began);
        Ok(outcomes)
    }
}

fn add_delete(fan_out: &mut FanOut<'_>, delete: &DeleteRangeRequest) -> bool {
    if delete.range_end.is_empty() { fan_out.add_key(&delete.key) } else { fan_out.add_any_keys() }
}

/// Adds the writes in both branches of a Txn. Like `add_delete`, returns whether the deliveries so far are still few.
fn add_txn(fan_out: &mut FanOut<'_>, txn: &TxnRequest) -> bool {
    txn.success.iter().chain(&txn.failure).all(|op| match &op.request {
        Some(Request::RequestPut(put)) => fan_out.add_key(&put.key),
        Some(Request::RequestDeleteRange(delete)) => add_delete(fan_out, delete),
        Some(Request::RequestTxn(nested)) => add_txn(fan_out, nested),
        Some(Request::RequestRange(_)) | None => true,
    })
}

/// Spawns an empty task on `runtime`, and blocks until that task has run or the runtime has shut down.
fn wait_for_turn_of(runtime: &Handle) {
    let (running, wait) = mpsc::channel::<()>();
    runtime.spawn(async move { drop(running) });
    let _ = wait.recv();
}

#[cfg(test)]
mod tests;
