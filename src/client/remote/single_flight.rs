//! Work that concurrent calls share: making a connection, and logging in.
//!
//! # Invariants
//! - At most one attempt runs at a time. It runs in a task of its own, so it continues if the call that started it is cancelled.
//! - A call gets a failure only from an attempt that began after the call did. An earlier one may have met a server that was still down.

use std::sync::Mutex;

use tokio::runtime::Handle;
use tokio::sync::watch;

use crate::client::runtime::Task;
use crate::util::sync::lock;

/// Receives the outcome of an attempt.
type Outcome<T, E> = watch::Receiver<Option<Result<T, E>>>;

/// The latest attempt at some shared work. Dropping it aborts that attempt.
pub(super) struct SingleFlight<T, E>(Mutex<Option<(Task, Outcome<T, E>)>>);

impl<T, E> Default for SingleFlight<T, E> {
    fn default() -> Self {
        SingleFlight(Mutex::default())
    }
}

impl<T: Clone + Send + Sync + 'static, E: Clone + Send + Sync + 'static> SingleFlight<T, E> {
    /// Waits for the attempt in flight, or starts one. Returns `None` if the runtime has shut down.
    pub async fn run<F>(&self, runtime: &Handle, attempt: impl Fn() -> F) -> Option<Result<T, E>>
    where
        F: Future<Output = Result<T, E>> + Send + 'static,
    {
        let mut is_retry = false;
        loop {
            let (mut receiver, is_new) = self.join(runtime, &attempt);
            let outcome = receiver.wait_for(Option::is_some).await.ok()?.clone()?;
            // Forget a finished attempt, because its outcome may keep a connection open.
            lock(&self.0).take_if(|(_, latest)| latest.same_channel(&receiver));

            // A failure counts only if its attempt began after this call: either this call has started the attempt, or it is the second
            // attempt that this call has waited for.
            if outcome.is_ok() || is_new || is_retry {
                return Some(outcome);
            }
            is_retry = true;
        }
    }

    /// Subscribes to the attempt in flight. Also returns whether this call has started it.
    fn join<F>(&self, runtime: &Handle, attempt: impl Fn() -> F) -> (Outcome<T, E>, bool)
    where
        F: Future<Output = Result<T, E>> + Send + 'static,
    {
        let mut latest = lock(&self.0);
        // The stored receiver is never read, so it reports a change once the outcome is sent, and an error once the task is gone.
        if let Some((_, receiver)) = &*latest
            && receiver.has_changed().is_ok_and(|is_finished| !is_finished)
        {
            return (receiver.clone(), false);
        }

        let (sender, receiver) = watch::channel(None);
        let attempt = attempt();
        let task = Task::spawn(runtime, async move { drop(sender.send_replace(Some(attempt.await))) });
        *latest = Some((task, receiver.clone()));
        (receiver, true)
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use futures_util::FutureExt;

    use super::*;

    #[tokio::test]
    async fn attempt_outlives_the_call_that_started_it() {
        let runtime = Handle::current();
        let flight = SingleFlight::<_, ()>::default();
        assert_eq!(flight.run(&runtime, || async { Ok("first") }).now_or_never(), None);
        assert_eq!(flight.run(&runtime, || async { Ok("second") }).await, Some(Ok("first")));
        assert_eq!(flight.run(&runtime, || async { Ok("third") }).await, Some(Ok("third")));
    }

    #[tokio::test]
    async fn late_callers_share_a_second_attempt_after_a_failure() {
        let runtime = Handle::current();
        let flight = SingleFlight::<(), u32>::default();
        let attempts = Cell::new(0);
        let call = || flight.run(&runtime, || std::future::ready(Err(attempts.replace(attempts.get() + 1))));
        assert_eq!(tokio::join!(call(), call(), call()), (Some(Err(0)), Some(Err(1)), Some(Err(1))));
    }
}
