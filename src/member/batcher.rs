//! Batches requests while earlier ones are in flight, so that a thousand callers cost only a few log entries or messages.
//!
//! ```text
//! push a, b      ->  next(): [a, b]       in flight
//! push c             queued, because it would be a smaller batch
//! push d         ->  next(): [c, d]       also in flight, if the limit is two batches
//! push e, f          queued until a batch completes and its permit is dropped
//! ```
//!
//! A batch in flight takes one of the `BatchLimits::in_flight` *slots*. While any slot is taken, a new batch must have at least as many
//! requests as the previous one. This keeps batches large: the callers of a completed batch send their next requests one by one, so the
//! first of them would otherwise take the free slot alone, and all others would have to wait for another slot.
//!
//! On a high-latency link, waiting for a batch to complete would delay a request by up to one extra round trip. So there, a batch that has
//! no slot or is too short is dispatched too, but *paced*: at intervals that are a small fraction of the round trip. The number of paced
//! batches in flight has its own limit, so a stalled receiver is sent only a few round trips' worth of batches.
//!
//! # Invariants
//! - Requests are dispatched in arrival order, each once.
//! - A request that is cancelled before dispatch is dropped.
//! - A request may reserve its bytes against a limit before it is queued. They are released when it is answered or dropped.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::runtime::Handle;
use tokio::sync::{AcquireError, Notify, OwnedSemaphorePermit, Semaphore, oneshot};
use tokio::time::Instant;

use crate::error::ApplyError;
use crate::runtime::environment;
use crate::util::sync::lock;

/// The shortest round trip for which batches are paced.
const PACED_ROUND_TRIP_MIN: Duration = Duration::from_millis(1);
/// The shortest *pace*, which is the time from the previous dispatch to that of a paced batch.
const PACE_MIN: Duration = Duration::from_micros(500);

/// Maximum number of paced batches in one round trip. Up to two round trips' worth of paced batches may be in flight.
const PACED_PER_ROUND_TRIP_MAX: u32 = 64;

/// The total number of permits for paced batches. Each batch takes the fraction `pace / (2 * round_trip)` of them, so they run out after
/// two round trips without a response.
const PACED_PERMITS: u32 = 1 << 16;

pub(super) struct BatchLimits {
    /// Maximum number of queued requests. Further ones are rejected with `too many requests`.
    pub queue_len: usize,
    /// Maximum bytes of queued and in-flight requests. Beyond it, [`Batcher::reserve`] waits.
    pub queue_bytes: usize,
    /// Maximum request count and total size of a batch; an oversized request forms a batch of its own. The rest wait for the next batch.
    pub batch_len: usize,
    pub batch_size: usize,
    /// Maximum number of batches in flight, not counting paced batches.
    pub in_flight: usize,
}

/// Requests of type `T`, each answered with an `R`.
pub(super) struct Batcher<T, R> {
    limits: BatchLimits,
    queue: Mutex<Queue<T, R>>,
    /// Notified when the queue gets its first request, and when it reaches the length of the previous batch.
    pushed: Notify,
    /// One permit for each byte of `limits.queue_bytes` that is not reserved.
    free_bytes: Arc<Semaphore>,
    /// A batch in flight holds either one permit of `in_flight` or, if it is paced, a share of the [`PACED_PERMITS`] in `paced`.
    in_flight: Arc<Semaphore>,
    paced: Arc<Semaphore>,
    /// When the last batch was dispatched.
    dispatched: Mutex<Instant>,
}

struct Queue<T, R> {
    waiting: Vec<(T, ReplySender<R>)>,
    /// The number of requests in the previous batch.
    previous_len: usize,
}

/// Delivers the response to a request's caller.
pub(super) struct ReplySender<R> {
    reply: oneshot::Sender<R>,
    size: usize,
    /// The caller's runtime, if the caller runs on one of the threads that serve connections.
    runtime: Option<Handle>,
    _reserved: Option<OwnedSemaphorePermit>,
}

impl<R> ReplySender<R> {
    /// The size with which the request was queued.
    pub fn size(&self) -> usize {
        self.size
    }

    pub fn is_gone(&self) -> bool {
        self.reply.is_closed()
    }

    /// Waits until the caller has stopped waiting.
    pub async fn until_gone(&mut self) {
        self.reply.closed().await;
    }

    fn answer(self, reply: R) {
        // The caller may have stopped waiting.
        let _ = self.reply.send(reply);
    }
}

/// Responds to the callers of a batch. Responses are grouped by thread, because waking a task on another thread takes a system call.
pub(super) fn answer_all<R: Send + 'static>(answers: impl IntoIterator<Item = (ReplySender<R>, R)>) {
    let mut by_thread: Vec<(Handle, Vec<(ReplySender<R>, R)>)> = Vec::new();
    for (caller, reply) in answers {
        let Some(runtime) = &caller.runtime else {
            caller.answer(reply);
            continue;
        };
        match by_thread.iter_mut().find(|(known, _)| known.id() == runtime.id()) {
            Some((_, answers)) => answers.push((caller, reply)),
            None => by_thread.push((runtime.clone(), vec![(caller, reply)])),
        }
    }

    for (runtime, answers) in by_thread {
        runtime.spawn(async move { answers.into_iter().for_each(|(caller, reply)| caller.answer(reply)) });
    }
}

impl<T, R> Batcher<T, R> {
    pub fn new(limits: BatchLimits) -> Self {
        let free_bytes = Arc::new(Semaphore::new(limits.queue_bytes));
        let in_flight = Arc::new(Semaphore::new(limits.in_flight));
        let paced = Arc::new(Semaphore::new(PACED_PERMITS as usize));
        let dispatched = Mutex::new(Instant::now());
        let queue = Mutex::new(Queue { waiting: Vec::new(), previous_len: 0 });
        Batcher { limits, queue, pushed: Notify::new(), free_bytes, in_flight, paced, dispatched }
    }

    /// The number of queued requests.
    pub fn len(&self) -> usize {
        lock(&self.queue).waiting.len()
    }

    /// Bytes of queued and in-flight requests.
    pub fn bytes(&self) -> usize {
        self.limits.queue_bytes - self.free_bytes.available_permits()
    }

    /// Reserves capacity for a request's bytes without waiting.
    pub fn try_reserve(&self, bytes: usize) -> Option<OwnedSemaphorePermit> {
        self.free_bytes.clone().try_acquire_many_owned(bytes as u32).ok()
    }

    /// Waits for capacity for a request's bytes, in FIFO order.
    pub async fn reserve(&self, bytes: usize) -> Result<OwnedSemaphorePermit, AcquireError> {
        self.free_bytes.clone().acquire_many_owned(bytes as u32).await
    }

    /// Queues a request and returns the receiver for its response. `size` counts against [`BatchLimits::batch_size`]. `reserved` is the
    /// permit from `reserve` or `try_reserve`, if any.
    ///
    /// # Errors
    /// `TooManyRequests`.
    pub fn push(&self, request: T, size: usize, reserved: Option<OwnedSemaphorePermit>) -> Result<oneshot::Receiver<R>, ApplyError> {
        let (reply, answer) = oneshot::channel();
        let caller = ReplySender { reply, size, runtime: environment::connection_runtime(), _reserved: reserved };
        let should_notify = {
            let Queue { waiting, previous_len } = &mut *lock(&self.queue);
            if waiting.len() >= self.limits.queue_len {
                return Err(ApplyError::TooManyRequests);
            }
            waiting.push((request, caller));
            waiting.len() == 1 || waiting.len() == *previous_len
        };

        if should_notify {
            self.pushed.notify_one();
        }
        Ok(answer)
    }

    /// Waits until a batch may be dispatched, in a slot or paced, and returns it with its permit. The batch is in flight until the permit
    /// is dropped. `round_trip` is the time that a batch spends on the network.
    ///
    /// Only one task may call this. It is cancel safe, and never returns `None`, because the semaphores are never closed.
    pub async fn next(&self, round_trip: impl Fn() -> Duration) -> Option<(Vec<(T, ReplySender<R>)>, OwnedSemaphorePermit)> {
        loop {
            self.until(|queue| !queue.waiting.is_empty()).await;
            let in_flight = tokio::select! {
                biased;
                permit = self.slot() => permit.ok()?,
                Some(permit) = async { self.paced_slot(round_trip()).await } => permit,
            };

            // The batch is empty if all of its callers have stopped waiting.
            let batch = self.take();
            if !batch.is_empty() {
                *lock(&self.dispatched) = Instant::now();
                return Some((batch, in_flight));
            }
        }
    }

    /// Waits until the queue meets a condition whose changes are [notified](Self::pushed).
    async fn until(&self, condition: fn(&Queue<T, R>) -> bool) {
        while !condition(&lock(&self.queue)) {
            #[cfg(test)]
            crate::util::sync::interleavings::switch();
            self.pushed.notified().await;
        }
    }

    /// Waits until a batch may be dispatched without pacing: when it is as long as the previous one and a slot is free, or when all slots
    /// are free.
    async fn slot(&self) -> Result<OwnedSemaphorePermit, AcquireError> {
        tokio::select! {
            biased;
            () = self.until(|queue| queue.waiting.len() >= queue.previous_len) => {}
            all = self.in_flight.acquire_many(self.limits.in_flight as u32) => drop(all?),
        }
        self.in_flight.clone().acquire_owned().await
    }

    /// Waits until a paced batch may be dispatched. Returns `None` if the round trip is too short for pacing.
    async fn paced_slot(&self, round_trip: Duration) -> Option<OwnedSemaphorePermit> {
        if round_trip < PACED_ROUND_TRIP_MIN {
            return None;
        }

        let pace = PACE_MIN.max(round_trip / PACED_PER_ROUND_TRIP_MAX);
        let share = (pace.div_duration_f64(2 * round_trip) * f64::from(PACED_PERMITS)) as u32;
        let permit = self.paced.clone().acquire_many_owned(share).await.ok()?;

        let due = *lock(&self.dispatched) + pace;
        // Skip the timer if the batch is already due: even with a deadline in the past, the timer waits for the next millisecond.
        if Instant::now() < due {
            tokio::time::sleep_until(due).await;
        }
        Some(permit)
    }

    /// Takes a batch from the queue at once, without a slot. Cancelled requests are dropped, so the batch may be empty.
    pub fn take(&self) -> Vec<(T, ReplySender<R>)> {
        let mut batch = {
            let Queue { waiting, previous_len } = &mut *lock(&self.queue);
            let mut len = 0;
            let mut size = 0_usize;
            for (_, caller) in waiting.iter().take(self.limits.batch_len) {
                size = size.saturating_add(caller.size);
                if len > 0 && size > self.limits.batch_size {
                    break;
                }
                len += 1;
            }

            *previous_len = len;
            let rest = waiting.split_off(len);
            std::mem::replace(waiting, rest)
        };

        batch.retain(|(_, caller)| !caller.is_gone());
        batch
    }
}

#[cfg(test)]
mod tests {
    use std::future::Future;
    use std::pin::pin;
    use std::task::{Context, Poll, Waker};

    use super::*;

    const LIMITS: BatchLimits = BatchLimits { queue_len: 5, queue_bytes: 100, batch_len: 3, batch_size: 10, in_flight: 2 };

    fn poll<F: Future>(future: F) -> Poll<F::Output> {
        pin!(future).poll(&mut Context::from_waker(Waker::noop()))
    }

    /// The next batch and its permit, if one is ready.
    fn next(batcher: &Batcher<u32, u32>) -> Option<(Vec<u32>, OwnedSemaphorePermit)> {
        match poll(batcher.next(|| Duration::ZERO)) {
            Poll::Ready(next) => next.map(|(batch, permit)| (batch.into_iter().map(|(request, _)| request).collect(), permit)),
            Poll::Pending => None,
        }
    }

    #[test]
    fn batches_respect_order_and_limits() {
        let batcher = Batcher::new(LIMITS);
        let push = |request, size| batcher.push(request, size, None).unwrap();
        // Limited by count, then by size; an oversized request forms its own batch.
        let _answers = [push(1, 0), push(2, 0), push(3, 0), push(4, 0)];
        let (first, permit) = next(&batcher).unwrap();
        assert_eq!((first, batcher.len()), (vec![1, 2, 3], 1));
        let _answers = [push(5, 11), push(6, 5), push(7, 5)];
        assert_eq!(next(&batcher).unwrap().0, [4]);
        assert_eq!(next(&batcher).unwrap().0, [5]);
        // Two batches may be in flight.
        let (second, _permit) = next(&batcher).unwrap();
        assert_eq!(second, [6, 7]);
        let _answers = [push(8, 0), push(9, 0)];
        assert!(next(&batcher).is_none());
        drop(permit);
        assert_eq!(next(&batcher).unwrap().0, [8, 9]);
    }

    #[tokio::test(start_paused = true)]
    async fn shorter_batch_waits_until_it_has_grown_or_is_alone() {
        let batcher = Batcher::<u32, u32>::new(LIMITS);
        let push = |request| batcher.push(request, 0, None).unwrap();
        let pause = Duration::from_secs(1);
        let began = Instant::now();
        let _answers = [push(1), push(2), push(3)];
        let (_, first) = next(&batcher).unwrap();

        let _answer = push(4);
        let push_later = async {
            tokio::time::sleep(pause).await;
            [push(5), push(6)]
        };
        let (second, _answers) = tokio::join!(batcher.next(|| Duration::ZERO), push_later);
        assert_eq!((second.as_ref().unwrap().0.len(), began.elapsed()), (3, pause));

        let _answer = push(7);
        let complete_later = async {
            drop(first);
            tokio::time::sleep(pause).await;
            drop(second);
        };
        let (third, ()) = tokio::join!(async { (batcher.next(|| Duration::ZERO).await.unwrap().0.len(), began.elapsed()) }, complete_later);
        assert_eq!(third, (1, 2 * pause));
    }

    #[tokio::test(start_paused = true)]
    async fn shorter_batch_on_a_distant_link_waits_only_for_its_pace() {
        let batcher = Batcher::<u32, u32>::new(LIMITS);
        let pace = Duration::from_millis(4);
        let began = Instant::now();
        let _answers = [1, 2].map(|request| batcher.push(request, 0, None).unwrap());
        let _first = next(&batcher).unwrap();

        let _answer = batcher.push(3, 0, None).unwrap();
        let (second, _permit) = batcher.next(|| PACED_PER_ROUND_TRIP_MAX * pace).await.unwrap();
        assert_eq!((second.len(), began.elapsed()), (1, pace));
    }

    #[tokio::test(start_paused = true)]
    async fn distant_link_gets_a_bounded_number_of_paced_batches() {
        let batcher = Batcher::<u32, u32>::new(LIMITS);
        let pace = Duration::from_millis(4);
        let round_trip = PACED_PER_ROUND_TRIP_MAX * pace;
        let began = Instant::now();
        let mut in_flight = Vec::new();
        let waiting = loop {
            let answer = batcher.push(0, 0, None).unwrap();
            match tokio::time::timeout(round_trip, batcher.next(|| round_trip)).await {
                Ok(batch) => in_flight.push((batch, began.elapsed())),
                Err(_) => break answer,
            }
        };
        assert_eq!(in_flight.len(), LIMITS.in_flight + 2 * PACED_PER_ROUND_TRIP_MAX as usize);
        let times: Vec<_> = in_flight.iter().take(4).map(|(_, at)| *at).collect();
        assert_eq!(times, [Duration::ZERO, Duration::ZERO, pace, 2 * pace]);
        in_flight.pop();
        assert_eq!(batcher.next(|| round_trip).await.unwrap().0.len(), 1);
        drop(waiting);
    }

    #[test]
    fn push_wakes_waiting_task() {
        let batcher = Batcher::new(LIMITS);
        let mut waits = pin!(batcher.next(|| Duration::ZERO));
        let mut poll = || waits.as_mut().poll(&mut Context::from_waker(Waker::noop()));
        assert!(poll().is_pending());
        let mut answer = batcher.push(1, 0, None).unwrap();
        let Poll::Ready(Some((batch, _permit))) = poll() else { panic!("the task was not woken") };
        batch.into_iter().for_each(|(request, caller)| caller.answer(request + 1));
        assert_eq!(answer.try_recv(), Ok(2));
    }

    #[test]
    fn requests_over_limit_wait_or_are_rejected() {
        let batcher = Batcher::new(LIMITS);
        let reserved = batcher.try_reserve(60);
        let answer = batcher.push(1, 60, reserved).unwrap();
        assert!(batcher.try_reserve(60).is_none() && batcher.bytes() == 60);
        let mut waits = pin!(batcher.reserve(60));
        assert!(poll(&mut waits).is_pending());
        // The bytes stay reserved until the response, not just until dispatch.
        let (batch, _) = match poll(batcher.next(|| Duration::ZERO)) {
            Poll::Ready(Some(next)) => next,
            _ => panic!("expected a batch"),
        };
        assert!(poll(&mut waits).is_pending());
        batch.into_iter().for_each(|(_, caller)| caller.answer(0));
        assert!(poll(&mut waits).is_ready());
        drop(answer);
        let _answers: Vec<_> = (0..5).map(|request| batcher.push(request, 0, None).unwrap()).collect();
        assert_eq!(batcher.push(5, 0, None).err(), Some(ApplyError::TooManyRequests));
    }

    #[tokio::test(start_paused = true)]
    async fn burst_beyond_the_byte_limit_waits_and_is_served() {
        let batcher = Batcher::<u32, u32>::new(LIMITS);
        let call = async |request| {
            let reserved = batcher.reserve(40).await.unwrap();
            batcher.push(request, 40, Some(reserved)).unwrap().await.unwrap()
        };
        let serve_slowly = async {
            while let Some((batch, _in_flight)) = batcher.next(|| Duration::ZERO).await {
                tokio::time::sleep(Duration::from_millis(100)).await;
                batch.into_iter().for_each(|(request, caller)| caller.answer(request));
            }
        };

        tokio::select! {
            answers = futures_util::future::join_all((0..20).map(&call)) => assert!(answers.into_iter().eq(0..20)),
            () = serve_slowly => panic!("the batcher has closed"),
        }
    }

    #[test]
    fn responses_use_one_task_per_thread() {
        let batcher = Batcher::new(BatchLimits { batch_len: 5, ..LIMITS });
        let runtimes = [(); 2].map(|()| tokio::runtime::Builder::new_current_thread().build().unwrap());
        let mut answers = [Some(0), Some(1), Some(0), Some(1), None].into_iter().zip(0..).map(|(thread, request)| {
            environment::set_connection_runtime(thread.map(|thread: usize| runtimes[thread].handle().clone()));
            batcher.push(request, 0, None).unwrap()
        });
        let [a, b, c, d, mut here] = [(); 5].map(|()| answers.next().unwrap());
        answer_all(batcher.take().into_iter().map(|(request, caller): (u32, _)| (caller, request + 10)));
        assert_eq!(here.try_recv(), Ok(14));
        assert_eq!(runtimes.each_ref().map(|runtime| runtime.metrics().num_alive_tasks()), [1, 1]);
        assert_eq!(runtimes[0].block_on(async { (a.await, c.await) }), (Ok(10), Ok(12)));
        assert_eq!(runtimes[1].block_on(async { (b.await, d.await) }), (Ok(11), Ok(13)));
    }

    /// A lost wake-up would make this test deadlock.
    #[test]
    fn in_any_interleaving_each_request_is_answered() {
        use shuttle::future::block_on;
        crate::util::sync::interleavings::explore(|| {
            let batcher = Arc::new(Batcher::new(LIMITS));
            let callers = [0, 10, 20].map(|first| {
                let batcher = batcher.clone();
                shuttle::thread::spawn(move || {
                    for request in first..first + 2 {
                        assert_eq!(block_on(batcher.push(request, 4, batcher.try_reserve(4)).unwrap()), Ok(request + 1));
                    }
                })
            });
            let mut answered = 0;
            while answered < 6 {
                let (batch, _in_flight) = block_on(batcher.next(|| Duration::ZERO)).unwrap();
                answered += batch.len();
                answer_all(batch.into_iter().map(|(request, caller): (u32, _)| (caller, request + 1)));
            }
            callers.into_iter().for_each(|caller| caller.join().unwrap());
            assert_eq!((batcher.len(), batcher.bytes()), (0, 0));
        });
    }

    /// The first batch stays in flight, so only the growth of the queue can release the second.
    #[test]
    fn in_any_interleaving_a_grown_batch_is_dispatched() {
        crate::util::sync::interleavings::explore(|| {
            let batcher = Arc::new(Batcher::new(LIMITS));
            let _answers = [1, 2, 3].map(|request| batcher.push(request, 0, None).unwrap());
            let _first = next(&batcher).unwrap();

            let callers = [4, 5, 6].map(|request| {
                let batcher = batcher.clone();
                shuttle::thread::spawn(move || batcher.push(request, 0, None).unwrap())
            });
            let (second, _in_flight) = shuttle::future::block_on(batcher.next(|| Duration::ZERO)).unwrap();
            assert_eq!(second.len(), 3);
            callers.into_iter().for_each(|caller| drop(caller.join()));
        });
    }

    #[test]
    fn cancelled_requests_are_dropped() {
        let batcher = Batcher::new(LIMITS);
        drop(batcher.push(1, 0, None).unwrap());
        let _answer = batcher.push(2, 0, None).unwrap();
        assert_eq!(next(&batcher).unwrap().0, [2]);
        drop(batcher.push(3, 0, None).unwrap());
        assert!(next(&batcher).is_none() && batcher.len() == 0);
    }
}
