//! Makes a proxy wait for memory before it receives a large response to a call that it forwards. The size is known from the response's
//! length prefix, before the rest arrives. The memory is charged to the `Account` that tracks the buffers of the caller's connection.
//! Responses of up to `SMALL_BYTES` never wait.
//!
//! | call | if memory is short |
//! |---|---|
//! | a read, in `read_within` | the call is abandoned, waits for its turn without any memory, and is repeated |
//! | any other call, in `write_within` | the response waits behind flow control, because a write must not be executed twice |
//!
//! `write_within` also carries idempotent calls, such as LeaseTimeToLive. The client may repeat such a call after a broken response, but
//! never a write.
//!
//! The caller's [`ResponseMemory`] is a task-local value, so that it need not be passed through all layers of the client. The gRPC channel
//! picks the value up, and passes the response's body through its [`gate`](ResponseMemory::gate).

use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Buf;
use futures_util::StreamExt;
use http_body_util::{BodyStream, StreamBody};
use prost::Message;
use tokio::sync::Notify;
use tonic::body::Body;

use super::activity::Activity;
use crate::api::PREFIX;
use crate::budget::memory::{Account, Charge, Queued, SMALL_BYTES, Ticket};
use crate::error::Result;
use crate::util::sync::lock;

/// A response is in memory twice: as it was received, and as it is sent.
const COPIES: usize = 2;

/// How often a response that waits for memory counts as activity, so that its member is not blamed for the wait.
const ACTIVITY_INTERVAL: Duration = Duration::from_millis(100);

tokio::task_local! {
    static CURRENT: Option<Arc<ResponseMemory>>;
}

/// The memory for the response to one call.
pub(super) enum ResponseMemory {
    /// `ticket` holds the memory that was granted. If the response needs more and that is denied, the ticket remembers the amount, and
    /// `is_short` is notified.
    Read { ticket: Mutex<Ticket>, is_short: Notify },
    /// `charge` holds the memory of the response until the call returns.
    Write { account: Account, charge: Mutex<Option<Charge>> },
}

/// Runs a read, whether forwarded or local, and repeats it until there is memory for its response. The returned ticket holds that memory.
///
/// # Errors
/// Those of the read; a refusal if the response would exceed `memory-ceiling`, or if there is no memory for another waiting call.
pub(crate) async fn read_within<T: Message, F: Future<Output = Result<T>>>(account: &Account, read: impl Fn() -> F) -> Result<(T, Ticket)> {
    let mut ticket = Ticket::new(Some(account));
    loop {
        let memory = Arc::new(ResponseMemory::Read { ticket: Mutex::new(ticket), is_short: Notify::new() });
        let ResponseMemory::Read { ticket: shared, is_short } = &*memory else { unreachable!("created as a read") };
        // `None` means that `gate` was denied the memory for the response. The read is then dropped.
        let response = tokio::select! {
            biased;
            () = is_short.notified() => None,
            response = CURRENT.scope(Some(memory.clone()), read()) => Some(response?),
        };

        ticket = std::mem::take(&mut *lock(shared));
        // A read that was served in this process has not passed through `gate`, so check the size of the finished response too.
        if let Some(response) = response.filter(|response| covers(&mut ticket, response.encoded_len())) {
            return Ok((response, ticket));
        }
        // The memory was denied. Wait until the amount that the ticket has remembered is granted, and read again.
        ticket = Box::pin(ticket.wait_as_call()).await?;
    }
}

/// Forwards a write, whose response may have to wait for memory.
pub(crate) async fn write_within<F: Future>(account: &Account, write: F) -> F::Output {
    CURRENT.scope(Some(Arc::new(ResponseMemory::Write { account: account.clone(), charge: Mutex::default() })), write).await
}

/// Passes this task's [`ResponseMemory`] on to a call that runs in a task of its own.
pub(in crate::client) fn with_callers_memory<F: Future>(call: F) -> impl Future<Output = F::Output> {
    CURRENT.scope(ResponseMemory::current(), call)
}

/// Whether a response of `len` bytes may be held now. For a large one, this takes the memory through the ticket.
fn covers(ticket: &mut Ticket, len: usize) -> bool {
    len <= SMALL_BYTES || ticket.cover(COPIES * len)
}

impl ResponseMemory {
    /// The memory for the calls of this task, if they are forwarded.
    pub fn current() -> Option<Arc<ResponseMemory>> {
        CURRENT.try_with(Option::clone).ok().flatten()
    }

    /// Holds the first message of a body back until there is memory for it. While a write's response waits, `activity` is recorded
    /// regularly; see `ACTIVITY_INTERVAL`.
    pub fn gate(self: Arc<Self>, body: Body, activity: Option<Activity>) -> Body {
        // gRPC's message prefix, which may span frames: one byte of flags, and then the length.
        let mut prefix = Vec::new();
        let frames = BodyStream::new(body).then(move |frame| {
            // `len` is `Some` only for the frame that completes the prefix. That frame is held back if the message is large.
            let data = frame.as_ref().ok().and_then(|frame| frame.data_ref()).filter(|_| prefix.len() < PREFIX);
            let len = data.and_then(|data| {
                prefix.extend(data.iter().take(PREFIX - prefix.len()));
                (prefix.len() == PREFIX).then(|| (&prefix[1..]).get_u32() as usize)
            });

            let admission = len.filter(|len| *len > SMALL_BYTES).map(|len| Box::pin(self.clone().admit(len, activity.clone())));
            async move {
                if let Some(admission) = admission {
                    admission.await;
                }
                frame
            }
        });
        Body::new(StreamBody::new(frames))
    }

    /// Returns when a response of `len` bytes may be received. For a read that is denied the memory, it never returns.
    async fn admit(self: Arc<Self>, len: usize, activity: Option<Activity>) {
        match &*self {
            ResponseMemory::Read { ticket, is_short } => {
                if !covers(&mut lock(ticket), len) {
                    // This makes `read_within` drop the call, and this future with it.
                    is_short.notify_one();
                    std::future::pending().await
                }
            }
            ResponseMemory::Write { account, charge } => {
                // If the client repeats an idempotent call, the failed attempt may have left a charge here. Free it first, or the call
                // could wait for memory that it holds itself.
                *lock(charge) = None;
                let mut admission = std::pin::pin!(account.admit(Queued::Results, COPIES * len));
                let admitted = loop {
                    activity.iter().for_each(Activity::record);
                    if let Ok(admitted) = tokio::time::timeout(ACTIVITY_INTERVAL, &mut admission).await {
                        break admitted;
                    }
                };
                // The call has already been executed, so the response must pass even if the admission has failed. It then has no charge.
                //
                // A connection that holds memory without making progress may be closed as stalled. The caller can make none until the proxy
                // has received the response, so `unattributed` charges the memory to the pool alone.
                *lock(charge) = admitted.ok().map(Charge::unattributed);
            }
        }
    }
}
