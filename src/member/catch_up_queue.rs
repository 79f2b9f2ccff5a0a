//! Schedules the history reads of streams with lagging watches.
//!
//! A lagging stream reads the history in steps. The events of each step are then sent by a thread that also serves other requests. If a
//! hundred streams read at once, a put would wait behind a hundred responses at each stage of its processing, so the steps take *turns*.
//! Each turn reads only the oldest step, and any overdue ones (see below). Between turns, the queue yields, so that streams on the member's
//! own thread can send. It does not wait for streams on other threads.
//!
//! ```text
//! queue a b c     read a | send a, other requests | read b | send b, other requests | ...
//! b is overdue    read a, b | send a, b, other requests | read c | ...
//! ```
//!
//! # Invariants
//! - Each step has a *due revision*: if the step waited beyond it, its watches would fall further behind. Once the store reaches that
//!   revision, the step is [overdue](PendingStep::is_overdue). An overdue step skips the queue, so that watches can catch up with the
//!   writers. Catching up then gets more than its fair share of time, which slows the writes that would otherwise outrun it. A step whose
//!   watches have nearly caught up is overdue from the start.
//! - The queue holds at most one step per stream. The step of a closed stream is dropped unread.

use std::collections::{BTreeMap, BTreeSet};
use std::future::Future;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::runtime::Handle;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};

use crate::runtime::environment;
use crate::state::mvcc::watch::PendingStep;

/// The longest wait for the reads of one turn. A read may take longer, for example because of a huge revision or a slow disk.
const TURN_MAX: Duration = Duration::from_millis(5);

/// Queues the catch-up steps of watch streams, to be read in turn.
#[derive(Clone)]
pub(super) struct CatchUpQueue(UnboundedSender<PendingStep>);

impl CatchUpQueue {
    /// Returns the queue, and the task that runs its steps on the runtime's blocking pool.
    pub fn new(runtime: Handle) -> (CatchUpQueue, impl Future<Output = ()>) {
        let (queue, steps) = unbounded_channel();
        (CatchUpQueue(queue), read_in_turn(steps, runtime))
    }

    pub fn push(&self, step: PendingStep) {
        // If the member has stopped, the step is dropped, which passes `Stopped` to its stream.
        let _ = self.0.send(step);
    }
}

async fn read_in_turn(mut arrivals: UnboundedReceiver<PendingStep>, runtime: Handle) {
    let mut waiting = WaitingSteps::default();
    loop {
        if waiting.by_arrival.is_empty() {
            let Some(step) = arrivals.recv().await else { return };
            waiting.push(step);
        }
        while let Ok(step) = arrivals.try_recv() {
            waiting.push(step);
        }

        let reads = waiting.next_turn().into_iter().map(|step| environment::spawn_blocking(&runtime, move || step.read()));
        // Reads that outlast `TURN_MAX` continue in the background.
        let _ = tokio::time::timeout(TURN_MAX, join_all(reads)).await;

        // Lets this thread run its other tasks and poll its sockets.
        tokio::task::yield_now().await;
    }
}

/// Queued steps by arrival number, with an index by due revision.
#[derive(Default)]
struct WaitingSteps {
    by_arrival: BTreeMap<u64, PendingStep>,
    by_due_revision: BTreeSet<(i64, u64)>,
    arrived: u64,
}

impl WaitingSteps {
    fn push(&mut self, step: PendingStep) {
        self.arrived += 1;
        self.by_due_revision.insert((step.due_revision, self.arrived));
        self.by_arrival.insert(self.arrived, step);
    }

    /// Takes the oldest step and all overdue steps. Abandoned steps, whose stream has closed, are dropped.
    fn next_turn(&mut self) -> Vec<PendingStep> {
        let mut turn = Vec::new();
        while turn.is_empty()
            && let Some((number, step)) = self.by_arrival.pop_first()
        {
            self.by_due_revision.remove(&(step.due_revision, number));
            if !step.is_abandoned() {
                turn.push(step);
            }
        }

        while let Some(&(_, number)) = self.by_due_revision.first()
            && self.by_arrival.get(&number).is_some_and(PendingStep::is_overdue)
        {
            self.by_due_revision.pop_first();
            turn.extend(self.by_arrival.remove(&number).filter(|step| !step.is_abandoned()));
        }
        turn
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::sync::Arc;

    use bytes::Bytes;
    use futures_util::poll;

    use super::*;
    use crate::state::mvcc::model::both;
    use crate::state::mvcc::watch::tests::{from, furnished, put, watch};
    use crate::state::mvcc::watch::{LIMITS, Session};

    #[test]
    fn streams_take_turns_unless_overdue() {
        // With a single blocking thread, a new closure completes only after all earlier ones.
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().max_blocking_threads(1).build().unwrap();
        let (_backend, store, hub) = furnished(LIMITS);
        let write = |revisions| (0..revisions).for_each(|_| put(&store, &hub, ["key".to_owned()], &Bytes::new()));
        write(200);
        let (queue, reading) = CatchUpQueue::new(runtime.handle().clone());
        let open = |start| {
            let queue = queue.clone();
            let mut session = Session::new(hub.clone(), store.clone()).reading_elsewhere(Arc::new(move |step| queue.push(step)));
            session.create(&from(start, watch("key".to_owned(), "")));
            assert!(both::poll(&mut session).unwrap().created && both::poll(&mut session).is_none());
            session
        };
        let mut sessions: Vec<_> = [2; 7].map(open).into();
        runtime.block_on(async {
            let mut reading = pin!(reading);
            // Returns which sessions receive events in the next turn.
            let mut turn = async |sessions: &mut [Session]| loop {
                assert!(poll!(&mut reading).is_pending());
                tokio::task::spawn_blocking(|| {}).await.unwrap();
                let served: Vec<_> = sessions.iter_mut().map(|session| both::poll(session).is_some()).collect();
                if served.contains(&true) {
                    return served;
                }
            };
            assert_eq!(turn(&mut sessions).await, [true, false, false, false, false, false, false]);
            // A closed stream takes no turn.
            sessions.drain(..2);
            assert_eq!(turn(&mut sessions).await, [true, false, false, false, false]);
            // A stream that lags only slightly does not wait.
            sessions.remove(0);
            sessions.push(open(190));
            assert_eq!(turn(&mut sessions).await, [true, false, false, false, true]);
            write(LIMITS.catch_up_records);
            assert_eq!(turn(&mut sessions[1..4]).await, [true; 3]);
        });
    }
}
