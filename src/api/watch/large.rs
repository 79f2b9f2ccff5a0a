//! Sends a [`LargeRevision`] chunk by chunk: as fragments if its watch allows them, and otherwise as the parts of one message.

use std::sync::Arc;

use bytes::Bytes;
use futures_util::stream::{self, BoxStream};
use futures_util::{StreamExt, TryFutureExt};

use super::Frame;
use crate::budget::memory::Account;
use crate::error::Result;
use crate::member::Member;
use crate::proto::etcdserverpb::WatchResponse;
use crate::state::mvcc::watch::{EventSizes, LargeRevision};

/// The bytes of events that are read at a time. The last event of a chunk may exceed them.
const CHUNK_BYTES: usize = 256 << 10;

pub(super) enum Output {
    Message(Frame),
    /// Further bytes of the last message.
    Continuation(Bytes),
}

/// The messages for a revision. Each has the fields of `head`.
pub(super) fn outputs(
    member: Arc<Member>,
    account: Account,
    head: WatchResponse,
    revision: LargeRevision,
    allows_fragments: bool,
) -> BoxStream<'static, Result<Output>> {
    let admitted = async move {
        let mut unmeasured = revision.clone();
        let mut sizes = EventSizes::default();
        let sizes = member.long_reads.run(move |allowance| unmeasured.measure(&mut sizes, allowance).map(|()| sizes)).await?;

        // One turn covers all chunks. The gateway holds a conversion meanwhile, so waiting again could close a cycle.
        let charge = account.admit_step(2 * (CHUNK_BYTES + sizes.largest)).await?;
        let begin = (member, head, revision, sizes.total, charge);
        Ok(stream::try_unfold(begin, move |(member, head, mut revision, left, charge)| async move {
            if left == 0 {
                return Ok(None);
            }
            let (chunk, revision) = member.blocking(move || revision.read(CHUNK_BYTES).map(|chunk| (chunk, revision))).await??;
            let is_first = left == sizes.total;
            let left = left.checked_sub(chunk.len()).filter(|_| !chunk.is_empty()).ok_or_else(LargeRevision::interrupted)?;

            let output = if allows_fragments {
                Output::Message(Frame { head: WatchResponse { fragment: left > 0, ..head.clone() }, bodies: vec![chunk], later_bytes: 0 })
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
