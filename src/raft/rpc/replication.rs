//! Pipelined appends to one member.
//!
//! openraft yields requests as fast as they are polled. They are sent without waiting for replies until [`WINDOW_BYTES`] are in flight, and
//! the replies are yielded in the order of the requests. That needs a peer stream, which keeps the order. To a member without streams, each
//! append is a gRPC call of its own; such calls may overtake each other, so they are sent one at a time.
//!
//! A pipeline sends its second append only after the first has been answered. The reason is that openraft starts a new pipeline after each
//! failure. A member that keeps refusing, as with a full disk, would otherwise be sent a whole window each time.

use std::collections::VecDeque;
use std::task::{Poll, ready};

use futures_util::future::BoxFuture;
use futures_util::{FutureExt, Stream, StreamExt, stream};
use openraft::raft::AppendEntriesRequest;
use prost::Message;

use super::append_to_proto;
use crate::proto::peer::AppendRequest;
use crate::raft::TypeConfig;

/// The maximum bytes and number of appends in flight to one member. Beyond either limit, the next append waits for a reply.
const WINDOW_BYTES: usize = 8 << 20;
const WINDOW_APPENDS: usize = 256;

/// Sends each request with `send`, and yields the replies. `keeps_order` says that the requests go over a peer stream.
pub(super) fn pipeline<T>(
    requests: impl Stream<Item = AppendEntriesRequest<TypeConfig>> + Unpin,
    keeps_order: bool,
    mut send: impl FnMut(AppendRequest) -> BoxFuture<'static, T>,
) -> impl Stream<Item = T> {
    let mut requests = requests.fuse();
    let mut appends_max = 1;
    let mut in_flight = VecDeque::new();
    let mut bytes = 0;
    stream::poll_fn(move |cx| {
        // Send as many requests as the window allows.
        while bytes < WINDOW_BYTES
            && in_flight.len() < appends_max
            && let Poll::Ready(Some(request)) = requests.poll_next_unpin(cx)
        {
            let request = append_to_proto(&request);
            let len = request.encoded_len();
            bytes += len;
            in_flight.push_back((send(request), len));
        }

        // Wait for the reply to the oldest append.
        let Some((reply, len)) = in_flight.front_mut() else { return if requests.is_done() { Poll::Ready(None) } else { Poll::Pending } };
        let reply = ready!(reply.poll_unpin(cx));
        bytes -= *len;
        in_flight.pop_front();

        // The first append has been answered, so the window may open.
        if keeps_order {
            appends_max = WINDOW_APPENDS;
        }
        Poll::Ready(Some(reply))
    })
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use openraft::EntryPayload;
    use tokio::sync::oneshot;

    use super::*;
    use crate::proto::etcdserverpb::PutRequest;
    use crate::proto::internal::{Command, command::Op};
    use crate::raft::{Proposal, RaftEntry, Vote, log_id};

    fn appends(value_bytes: usize) -> impl Stream<Item = AppendEntriesRequest<TypeConfig>> + Unpin {
        let put =
            Command { op: Some(Op::Put(PutRequest { value: vec![0; value_bytes].into(), ..Default::default() })), ..Default::default() };
        let entry = RaftEntry { log_id: log_id(1, 1), payload: EntryPayload::Normal(Proposal::new(vec![put])) };
        stream::repeat(AppendEntriesRequest {
            vote: Vote::new_committed(1, 1),
            prev_log_id: None,
            entries: vec![entry],
            leader_commit: None,
        })
    }

    #[test]
    fn window_bounds_the_appends_in_flight_and_replies_keep_their_order() {
        for (value_bytes, keeps_order, window) in [(WINDOW_BYTES / 4, true, 4), (1, true, WINDOW_APPENDS), (1, false, 1)] {
            let sent = RefCell::new(Vec::new());
            let mut replies = pipeline(appends(value_bytes), keeps_order, |_| {
                let (reply, receiver) = oneshot::channel::<usize>();
                sent.borrow_mut().push(reply);
                receiver.map(Result::unwrap).boxed()
            });
            assert_eq!((replies.next().now_or_never(), sent.borrow().len()), (None, 1), "the first append is sent alone");
            sent.take().into_iter().for_each(|reply| reply.send(0).unwrap());
            assert_eq!(replies.next().now_or_never(), Some(Some(0)));
            assert_eq!((replies.next().now_or_never(), sent.borrow().len()), (None, window));
            sent.take().into_iter().enumerate().rev().for_each(|(at, reply)| reply.send(at).unwrap());
            assert!((0..window).all(|at| replies.next().now_or_never() == Some(Some(at))));
            // Each reply has made room for another append.
            assert_eq!((replies.next().now_or_never(), sent.borrow().len()), (None, window));
        }
    }
}
