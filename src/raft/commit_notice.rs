//! Delays commit notices while entries follow each other closely.
//!
//! openraft announces each commit by sending a *notice*: an append without entries, which costs the receiver two wake-ups and a reply.
//! Every append carries the commit index, so under steady load the next append makes the notice redundant. Once the writes are steady (see
//! `STEADY_NOTICES`), each notice is therefore held back for `DELAY`, and dropped if another request follows in that time.
//!
//! ```text
//! isolated writes:   entry 1, notice 1 ............. entry 2, notice 2
//! steady writes:     entry 1, entry 2, entry 3 ..... notice 3            the last notice is late by `DELAY`
//! ```
//!
//! # Invariants
//! - Unless the stream is dropped, a notice is either sent or replaced by a later request. The order of the requests is kept.
//! - Forwarded writes and reads do not wait for a notice, because the leader's replies to them carry the commit index. Watches and
//!   serializable reads on followers do wait for it.

use std::pin::Pin;
use std::task::Poll;
use std::time::Duration;

use futures_util::{Stream, StreamExt, stream};
use openraft::raft::AppendEntriesRequest;
use tokio::time::{Instant, Sleep, sleep_until};

use super::TypeConfig;

/// How long a notice is held back. tokio's timer adds up to a millisecond.
const DELAY: Duration = Duration::from_millis(1);

/// Notices are held back only after this many consecutive notices were each followed by entries within [`DELAY`]. A client that waits to
/// see each of its writes on a watch is therefore rarely delayed.
const STEADY_NOTICES: u32 = 16;

type Request = AppendEntriesRequest<TypeConfig>;

/// Passes on the requests for one member, except for the notices that a following request replaces.
pub(super) fn coalesce(requests: impl Stream<Item = Request> + Unpin) -> impl Stream<Item = Request> + Unpin {
    let mut requests = requests.fuse();
    // The notice that is being held back, and the timer that releases it.
    let mut held: Option<Request> = None;
    let mut timer: Option<Pin<Box<Sleep>>> = None;
    // The time of the first notice since the last entries.
    let mut noticed: Option<Instant> = None;
    // How many notices in a row were followed by entries within `DELAY`.
    let mut steady: u32 = 0;

    stream::poll_fn(move |cx| {
        while let Poll::Ready(next) = requests.poll_next_unpin(cx) {
            let Some(request) = next else { return Poll::Ready(held.take()) };
            if !request.entries.is_empty() {
                if let Some(noticed) = noticed.take() {
                    steady = if held.is_some() || noticed.elapsed() < DELAY { steady.saturating_add(1) } else { 0 };
                }
                // These entries carry the commit index, so they replace a held notice.
                held = None;
                timer = None;
                return Poll::Ready(Some(request));
            }

            let due = *noticed.get_or_insert_with(Instant::now) + DELAY;
            if steady < STEADY_NOTICES {
                return Poll::Ready(Some(request));
            }
            // This notice replaces any held one, but does not restart the timer.
            held = Some(request);
            timer.get_or_insert_with(|| Box::pin(sleep_until(due)));
        }

        // If the timer has expired, no entries have followed in time. Release the notice; the writes are no longer steady.
        if timer.as_mut().is_some_and(|timer| timer.as_mut().poll(cx).is_ready()) {
            timer = None;
            steady = 0;
            return Poll::Ready(held.take());
        }
        Poll::Pending
    })
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use openraft::EntryPayload;
    use tokio::sync::mpsc;
    use tokio_stream::wrappers::UnboundedReceiverStream;

    use super::*;
    use crate::raft::{RaftEntry, Vote, log_id};

    fn request(committed: u64, has_entry: bool) -> Request {
        let entries = has_entry.then(|| RaftEntry { log_id: log_id(1, committed + 1), payload: EntryPayload::Blank }).into_iter().collect();
        Request { vote: Vote::new_committed(1, 1), prev_log_id: None, entries, leader_commit: Some(log_id(1, committed)) }
    }

    /// Replicates `count` entries with a pause before each, and returns the number of notices that were passed on at once.
    async fn write(count: u64, pause: Duration, input: &mpsc::UnboundedSender<Request>, output: &mut (impl Stream + Unpin)) -> u32 {
        let mut notices = 0;
        for index in 1..=count {
            tokio::time::advance(pause).await;
            input.send(request(index - 1, true)).unwrap();
            assert!(output.next().await.is_some());
            input.send(request(index, false)).unwrap();
            notices += u32::from(tokio::task::unconstrained(output.next()).now_or_never().is_some());
        }
        notices
    }

    #[tokio::test(start_paused = true)]
    async fn only_steady_writes_delay_notices() {
        let (input, requests) = mpsc::unbounded_channel();
        let mut output = coalesce(UnboundedReceiverStream::new(requests));
        assert_eq!(write(100, DELAY / 10, &input, &mut output).await, STEADY_NOTICES);
        let began = Instant::now();
        let last = output.next().await.unwrap();
        assert_eq!((last.leader_commit, last.entries.len()), (Some(log_id(1, 100)), 0));
        assert!(began.elapsed() <= 2 * DELAY);
        assert_eq!(write(100, 2 * DELAY, &input, &mut output).await, 100);
    }

    #[tokio::test(start_paused = true)]
    async fn held_notice_is_sent_when_input_closes() {
        let (input, requests) = mpsc::unbounded_channel();
        let mut output = coalesce(UnboundedReceiverStream::new(requests));
        write(50, Duration::ZERO, &input, &mut output).await;
        drop(input);
        assert_eq!(output.map(|request| request.leader_commit).collect::<Vec<_>>().await, [Some(log_id(1, 50))]);
    }
}
