//! The methods of the KV service whose responses may be large: Range, RangeStream, Txn and DeleteRange. The others go directly to the
//! member.
//!
//! A range is served in two steps:
//!
//! 1. The member finds the keys, and returns a [`RangeAnswer`] with one *hit* for each key. A hit may hold its key-value *pair*; otherwise
//!    the pair is still on disk. The result is `held` if all its pairs are in memory. If even the list of hits would be too long, the
//!    member only counts the keys, and a *walk* finds them again during step 2.
//! 2. The pairs are fetched and sent chunk by chunk, as the client consumes them. Until the last pair is fetched, the range's revision is
//!    *pinned*, that is, protected from compaction. A large range is sent in chunks even if it is all in memory, so that other responses on
//!    the connection can interleave.
//!
//! Range sends the chunks as one message, whose length is known in advance. RangeStream sends each chunk as a separate message, the last
//! one with the header, `more` and the count. Its chunks start with a few keys and grow towards [`RangeAnswer::chunk_bytes`], so that the
//! first keys arrive quickly and a large range needs few messages.
//!
//! A large read waits for [its memory](crate::budget::memory), and keeps that memory until its response is encoded.

use std::sync::Arc;

use bytes::Bytes;
use futures_util::{Stream, StreamExt, TryStreamExt};
use prost::Message;
use tonic::Code;

use crate::error::{ApplyError, Error, Result};
use crate::member::{Member, RangeAnswer};
use crate::proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use crate::proto::etcdserverpb::{
    DeleteRangeRequest, DeleteRangeResponse, RangeRequest, RangeResponse, RangeStreamResponse, TxnRequest, TxnResponse,
};
use crate::proto::field_len;
use crate::state::mvcc::allowance::{Allowance, record_work};
use crate::state::mvcc::range::{self, RangeResult, RangeScan};
use crate::state::mvcc::range_walk::RangeWalk;
use crate::state::mvcc::txn;

use super::grpc::{CallInfo, MaybeStreamed, Responses, Streamed};
use super::{permissions, status, without_retry};

/// Keys in the first chunk of a RangeStream; the limit doubles with each later chunk.
const CHUNK_KEYS: usize = 10;

/// Bytes read per chunk of a large Range response.
const RANGE_CHUNK_BYTES: usize = 256 << 10;

impl RangeAnswer {
    /// The whole response in memory.
    pub fn collect(self) -> Result<RangeResponse> {
        let RangeAnswer { result: RangeResult { hits, more, count, .. }, pin, keys_only, header, .. } = self;
        let mut kvs = Vec::with_capacity(hits.len());
        for hit in hits {
            kvs.push(hit.fetch(pin.as_ref(), keys_only)?);
        }
        Ok(RangeResponse { header: Some(header), kvs, more, count })
    }
}

/// Collects the whole response in memory. Disk reads run on a blocking thread.
pub(crate) async fn collect(member: &Member, mut answer: RangeAnswer) -> Result<RangeResponse> {
    if answer.result.held {
        return answer.collect();
    }

    // Some pairs are still on disk. `long_reads` runs the closure in short steps. `allowance.charge` fails when a step has done its share
    // of work; the closure is then called again, and continues with the remaining hits.
    let mut hits = std::mem::take(&mut answer.result.hits).into_iter();
    let mut kvs = Vec::with_capacity(hits.len());
    let pin = answer.pin.take();
    let keys_only = answer.keys_only;
    let fetching = member.long_reads.run(move |allowance| {
        for hit in hits.by_ref() {
            let work = record_work(hit.len);
            kvs.push(hit.fetch(pin.as_ref(), keys_only)?);
            allowance.charge(work)?;
        }
        Ok(std::mem::take(&mut kvs))
    });
    Ok(RangeResponse { kvs: fetching.await?, ..answer.collect()? })
}

/// Identifies the caller again, after its read failed with `refused`. That error is `AuthOldRevision` if users or roles have changed since
/// the token was issued, and `UserEmpty` if authentication is enabled and the call has no user. The credentials may still be valid: the
/// users may have changed while the read waited, or this member may not have applied the latest changes yet. etcd retries such reads too.
///
/// # Errors
/// `refused`, if the recheck yields the same caller.
async fn identify_again(member: &Arc<Member>, call: &mut CallInfo, refused: ApplyError) -> Result<()> {
    let caller = permissions::identify(member, call.credentials()).await?;
    // A retry can succeed only if the caller has changed.
    if std::mem::replace(&mut call.caller, caller) == call.caller { Err(refused.into()) } else { Ok(()) }
}

async fn read(member: &Arc<Member>, call: &mut CallInfo, request: &RangeRequest) -> Result<RangeAnswer> {
    loop {
        match member.range_for(&call.caller, request, Some(call.account())).await {
            Err(Error::Apply(refused @ (ApplyError::AuthOldRevision | ApplyError::UserEmpty))) => {
                Box::pin(identify_again(member, call, refused)).await?;
            }
            answer => return answer.map_err(without_retry),
        }
    }
}

/// Runs a Txn. A read-only Txn is handled like a Range: it may wait, and is then retried if its caller has to be identified again.
pub(super) async fn txn(member: Arc<Member>, mut call: CallInfo, request: TxnRequest) -> Result<TxnResponse> {
    // The condition never changes: a read-only Txn loops until it returns, and any other Txn skips the loop.
    while txn::is_read_only(&request) {
        match member.read_only_txn(&call.caller, &request, Some(call.account())).await {
            Err(Error::Apply(refused @ (ApplyError::AuthOldRevision | ApplyError::UserEmpty))) => {
                Box::pin(identify_again(&member, &mut call, refused)).await?;
            }
            response => return response.map_err(without_retry),
        }
    }

    // Wait for the memory of a large result before proposing the write, and hold it until the response is returned.
    let _reserved = member.reserve_txn_result(&call.caller, &request, call.account()).await?;
    member.txn(call.caller, request).await
}

pub(super) async fn delete_range(member: Arc<Member>, call: CallInfo, request: DeleteRangeRequest) -> Result<DeleteRangeResponse> {
    // With `prev_kv` the result may be large, so wait for its memory first.
    let _reserved = member.reserve_delete_result(&call.caller, &request, call.account()).await?;
    member.delete_range(call.caller, request).await
}

/// Whether a range has too many keys to list them in memory, so that a walk has to find them.
fn needs_walk(member: &Member, request: &RangeRequest) -> bool {
    // A request without `range_end` reads a single key. The scan is never run, so its revision and its memory limit (0, 0) do not matter.
    !request.range_end.is_empty() && RangeScan::new(request, 0, 0).should_stream(&member.store())
}

/// Pins the revision of a range that [needs a walk](needs_walk), and counts its keys. The answer has no hits.
async fn read_for_walk(member: &Arc<Member>, call: &mut CallInfo, request: &RangeRequest) -> Result<RangeAnswer> {
    let mut answer = read(member, call, &RangeRequest { count_only: true, ..request.clone() }).await?;
    // Wait for the walk's memory only now, so that the read above held none of it while it waited for its quorum. First release the memory
    // that was charged for counting the keys: a call that waits for a kind of memory that it already holds could deadlock.
    answer.charge = None;
    let account = call.account();
    let charge = account.admit_read(2 * RANGE_CHUNK_BYTES + member.options.max_request_bytes + account.read_overhead).await?;
    // The read above only counted the keys, so derive `more` from the count.
    answer.result.more = request.limit > 0 && answer.result.count > request.limit;
    Ok(RangeAnswer { charge, chunk_bytes: RANGE_CHUNK_BYTES, ..answer })
}

fn walk_of(answer: &RangeAnswer, request: &RangeRequest) -> Result<RangeWalk> {
    let pin = answer.pin.as_ref().ok_or_else(|| Error::Failed("a range of many keys is not pinned".into()))?;
    Ok(RangeWalk::new(request, pin.store(), answer.result.at))
}

pub(super) async fn range(member: Arc<Member>, mut call: CallInfo, request: RangeRequest) -> Result<MaybeStreamed<RangeResponse>> {
    if needs_walk(&member, &request) {
        return Box::pin(walked_range(member, call, request)).await;
    }

    let mut answer = read(&member, &mut call, &request).await?;
    // If all pairs are in memory and fit into one chunk, send an ordinary message. Any other response is streamed.
    if answer.result.held {
        if answer.pair_bytes() <= answer.chunk_bytes {
            return answer.collect().map(MaybeStreamed::Message);
        }
        // All pairs are already in memory, so release the pin: a slow client need not block compaction of the revision.
        answer.pin = None;
    }
    let pair_bytes = answer.result.hits.iter().map(|hit| field_len(hit.len)).sum();
    Ok(streamed(member, answer, None, pair_bytes))
}

/// Walks the range twice: first to measure the response, whose length precedes it on the wire, and again while it is sent.
async fn walked_range(member: Arc<Member>, mut call: CallInfo, request: RangeRequest) -> Result<MaybeStreamed<RangeResponse>> {
    let mut answer = read_for_walk(&member, &mut call, &request).await?;
    let mut measured = walk_of(&answer, &request)?;
    let sent = walk_of(&answer, &request)?;

    // The measurement runs in steps on a blocking thread, so the closure owns the pin, and hands it back at the end. `pin` is `Some` until
    // then; `walk_of` has checked that. A compaction may revoke the pin of a slow read, and `validate` then fails.
    let mut pin = answer.pin.take();
    let mut pair_bytes = 0;
    let measure = move |allowance: &Allowance| {
        // `next_size` returns the size of the next pair, or `None` at the end of the walk. It fails when this step has used up its
        // `allowance`; `long_reads` then calls the closure again, which continues where it stopped.
        while let Some(len) = pin.as_ref().map(|pin| pin.validate(measured.next_size(pin, allowance))).transpose()?.flatten() {
            pair_bytes += field_len(len);
        }
        Ok((pin.take(), pair_bytes))
    };
    let (pin, pair_bytes) = member.long_reads.run(measure).await?;
    Ok(streamed(member, RangeAnswer { pin, ..answer }, Some(sent), pair_bytes))
}

/// A response that is produced by [`chunks`] as the client reads it. `pair_bytes` is the encoded size of all its pairs.
fn streamed(member: Arc<Member>, answer: RangeAnswer, walk: Option<RangeWalk>, pair_bytes: usize) -> MaybeStreamed<RangeResponse> {
    // Concatenated protobuf messages decode as one merged message, so the encoded header followed by the encoded chunks is a valid
    // response. The last chunk carries the fields of `tail`, which is built here only for its size.
    let head = RangeResponse { header: Some(answer.header), ..RangeResponse::default() }.encode_to_vec();
    let tail = RangeResponse { more: answer.result.more, count: answer.result.count, ..RangeResponse::default() };
    let len = head.len() + pair_bytes + tail.encoded_len();
    let encode = |chunk: RangeResponse| Bytes::from(RangeResponse { header: None, ..chunk }.encode_to_vec());
    let chunks = chunks(member, answer, walk, usize::MAX, RANGE_CHUNK_BYTES, encode).map_err(status);
    let head = futures_util::stream::once(std::future::ready(Ok(Bytes::from(head))));
    MaybeStreamed::Streamed(Streamed { len, count: tail.count, chunks: head.chain(chunks).boxed() })
}

pub(crate) fn check_range_stream(request: &RangeRequest) -> Result<()> {
    range::check(request)?;
    unsupported_in_stream(request).map_or(Ok(()), |text| Err(Error::Refused { code: Code::Unimplemented as i32, message: text.into() }))
}

pub(super) async fn range_stream(member: Arc<Member>, mut call: CallInfo, request: RangeRequest) -> Result<Responses<RangeStreamResponse>> {
    check_range_stream(&request)?;
    let (answer, walk) = if needs_walk(&member, &request) {
        let answer = read_for_walk(&member, &mut call, &request).await?;
        let walk = walk_of(&answer, &request)?;
        (answer, Some(walk))
    } else {
        (read(&member, &mut call, &request).await?, None)
    };
    Ok(chunks(member, answer, walk, CHUNK_KEYS, usize::MAX, |chunk| RangeStreamResponse { range_response: Some(chunk) }).boxed())
}

/// Reads the pairs of an answer, or of its walk, in chunks. A chunk ends once it has `keys` keys, or has reached `bytes` or the answer's
/// `chunk_bytes`, whichever is smaller. `keys` doubles after each chunk. The last chunk also carries the header, `more` and the count.
/// `convert` runs on the thread that reads the chunk, so for a chunk from disk its copying does not block connections.
fn chunks<T: Send + 'static>(
    member: Arc<Member>,
    answer: RangeAnswer,
    walk: Option<RangeWalk>,
    keys: usize,
    bytes: usize,
    convert: fn(RangeResponse) -> T,
) -> impl Stream<Item = Result<T>> + Send {
    let RangeAnswer { result: RangeResult { hits, more, count, .. }, pin, keys_only, header, charge, chunk_bytes } = answer;
    let bytes = bytes.min(chunk_bytes);
    let is_walk = walk.is_some();
    // An answer with a walk has no hits of its own, so only one of the two sources yields any.
    let hits = hits.into_iter().chain(walk.into_iter().flatten()).peekable();
    // The pin and the memory charge travel with the remaining hits, so that the last chunk releases both.
    let begin = (member, Some((hits, (pin, charge))), keys);
    futures_util::stream::try_unfold(begin, move |(member, left, keys)| async move {
        // `left` is `None` once the last chunk has been read.
        let Some((mut hits, pin_and_charge)) = left else { return Ok(None) };
        let on_disk = is_walk || hits.peek().is_some_and(|hit| hit.kv.is_none());
        let read_chunk = move || {
            let mut kvs = Vec::new();
            let mut read_bytes = 0;
            // Unless `on_disk` is set, this runs on the connection's thread, which must not block. So the chunk then ends before the first
            // pair that is on disk.
            while kvs.len() < keys
                && read_bytes < bytes
                && let Some(hit) = hits.next_if(|hit| on_disk || hit.kv.is_some())
            {
                let kv = hit.fetch(pin_and_charge.0.as_ref(), keys_only)?;
                read_bytes += kv.encoded_len();
                kvs.push(kv);
            }
            let is_last = hits.peek().is_none();
            if let Some(pin) = pin_and_charge.0.as_ref().filter(|_| is_walk) {
                // Fail if the pin has been revoked, because the walk may then have missed keys.
                pin.validate(Ok(()))?;
            }

            let (chunk, left) = if is_last {
                (RangeResponse { header: Some(header), kvs, more, count }, None)
            } else {
                (RangeResponse { kvs, ..RangeResponse::default() }, Some((hits, pin_and_charge)))
            };
            Ok::<_, Error>((convert(chunk), left))
        };
        let (chunk, left) = if on_disk { member.blocking(read_chunk).await?? } else { read_chunk()? };
        Ok(Some((chunk, (member, left, keys.saturating_mul(2)))))
    })
}

/// Returns the error text for a request that sorts or filters, which RangeStream does not support, as in etcd. An ascending sort by key is
/// accepted, because that is the natural order. A sort target without an order is accepted too, although it does sort.
fn unsupported_in_stream(request: &RangeRequest) -> Option<&'static str> {
    let by_key = request.sort_order == SortOrder::Ascend as i32 && request.sort_target == SortTarget::Key as i32;
    if request.sort_order != SortOrder::None as i32 && !by_key {
        return Some("RangeStream does not support custom sort orders");
    }
    range::has_revision_filter(request).then_some("RangeStream does not support revision filters")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::auth::Caller;
    use crate::{Config, Server};

    /// The connection's thread may also run Raft, so it must not wait for the disk.
    #[tokio::test]
    async fn pairs_on_disk_are_read_on_a_blocking_thread() {
        let dir = tempfile::tempdir().unwrap();
        let server = Server::start(Config::default().with_data_dir(dir.path()).without_listeners()).await.unwrap();
        // Nine of these values are held in memory. A chunk has room for two, so the ninth and the tenth would fit into the same chunk.
        for key in 0..10 {
            server.client().key(format!("k{key}")).put(vec![7_u8; 900_000]).await.unwrap();
        }
        let answer = server.member().range(&Caller::host(), &RangeRequest::prefix("k")).await.unwrap();
        assert_eq!(answer.result.hits.iter().filter(|hit| hit.kv.is_some()).count(), 9);

        let note_thread = |chunk: RangeResponse| vec![std::thread::current().id(); chunk.kvs.len()];
        let threads = chunks(server.member().clone(), answer, None, usize::MAX, usize::MAX, note_thread).try_concat().await.unwrap();
        assert_eq!(threads.len(), 10);
        assert_ne!(threads[9], std::thread::current().id());
        server.shutdown().await.unwrap();
    }

    /// The messages are those of etcd 3.7.4.
    #[test]
    fn streams_neither_sort_nor_filter() {
        let request = RangeRequest::default();
        let sorted =
            |order: SortOrder, target: SortTarget| RangeRequest { sort_order: order as i32, sort_target: target as i32, ..request.clone() };
        for taken in [
            request.clone(),
            sorted(SortOrder::Ascend, SortTarget::Key),
            sorted(SortOrder::None, SortTarget::Value),
            RangeRequest { limit: 3, count_only: true, revision: 5, ..request.clone() },
        ] {
            assert_eq!(unsupported_in_stream(&taken), None, "{taken:?}");
        }
        let sorts = Some("RangeStream does not support custom sort orders");
        assert_eq!(unsupported_in_stream(&sorted(SortOrder::Descend, SortTarget::Key)), sorts);
        assert_eq!(unsupported_in_stream(&sorted(SortOrder::Ascend, SortTarget::Mod)), sorts);
        let filtered = RangeRequest { max_create_revision: 1, ..request.clone() };
        assert_eq!(unsupported_in_stream(&filtered), Some("RangeStream does not support revision filters"));
    }
}
