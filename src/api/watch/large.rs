//! Sends a [`LargeRevision`], whose events are too many to encode at once, chunk by chunk. If the watch allows etcd's fragments, each chunk
//! is a response of its own. Otherwise all chunks are parts of one message.

use std::sync::Arc;

use bytes::Bytes;
use futures_util::stream::{self, BoxStream};
use futures_util::{StreamExt, TryFutureExt};

use super::Frame;
use crate::budget::memory::{Account, Queued};
use crate::error::Result;
use crate::member::Member;
use crate::proto::etcdserverpb::WatchResponse;
use crate::state::mvcc::watch::{EventSizes, LargeRevision};

/// The size of a chunk, in bytes of encoded events. The chunk's last event may take it beyond this size.
const CHUNK_BYTES: usize = 256 << 10;

pub(super) enum Output {
    Message(Frame),
    /// Further bytes of the last message.
    Continuation(Bytes),
}

/// The stream and the watch that a revision is sent to.
pub(super) struct Sending {
    pub member: Arc<Member>,
    pub account: Account,
    /// The fields of each message, other than its events.
    pub head: WatchResponse,
    pub allows_fragments: bool,
    /// Whether the stream already holds memory for reads. It must then not wait for more, because such streams would wait for each other.
    pub holds_read_memory: bool,
}

impl Sending {
    pub fn outputs(self, revision: LargeRevision) -> BoxStream<'static, Result<Output>> {
        let Sending { member, account, head, allows_fragments, holds_read_memory } = self;
        let admitted = async move {
            // Measure the events first: a message begins with its length, and the largest event decides how much memory a chunk needs.
            let mut unmeasured = revision.clone();
            let mut sizes = EventSizes::default();
            let sizes = member.long_reads.run(move |allowance| unmeasured.measure(&mut sizes, allowance).map(|()| sizes)).await?;

            // Reserve memory once, and reuse it for all chunks, because waiting again could deadlock. After the first chunk, a watch
            // through the JSON gateway holds memory for the conversion to JSON. If it then waited for read memory, the calls that hold read
            // memory could in turn be waiting for conversion memory.
            let bytes = 2 * (CHUNK_BYTES + sizes.largest);
            let charge = if holds_read_memory { account.charge(Queued::Reads, bytes) } else { account.admit_step(bytes).await? };
            // The stream's state includes the bytes that are `left` to send, and the charge, which is thus held until the end.
            let begin = (member, head, revision, sizes.total, charge);
            Ok(stream::try_unfold(begin, move |(member, head, mut revision, left, charge)| async move {
                if left == 0 {
                    return Ok(None);
                }
                let (chunk, revision) = member.blocking(move || revision.read(CHUNK_BYTES).map(|chunk| (chunk, revision))).await??;
                let is_first = left == sizes.total;
                let left = left.checked_sub(chunk.len()).filter(|_| !chunk.is_empty()).ok_or_else(LargeRevision::interrupted)?;

                let output = if allows_fragments {
                    Output::Message(Frame {
                        head: WatchResponse { fragment: left > 0, ..head.clone() },
                        bodies: vec![chunk],
                        later_bytes: 0,
                    })
                } else if is_first {
                    Output::Message(Frame { head: head.clone(), bodies: vec![chunk], later_bytes: left })
                } else {
                    Output::Continuation(chunk)
                };
                Ok(Some((output, (member, head, revision, left, charge))))
            }))
        };
        admitted.try_flatten_stream().boxed()
    }
}
