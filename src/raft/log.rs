//! openraft's log storage on our [segments](crate::storage::wal).
//!
//! An append is readable as soon as it is encoded and queued. The log's writer thread makes everything queued durable with one sync, and
//! then calls openraft back, so appends that arrive while the disk is busy share the next sync.
//!
//! The free functions work on the log directly, without openraft. They read its entries, vote and membership, purge or truncate it, and
//! append the entries for `--force-new-cluster`.
//!
//! # Recent entries
//! The applier reads each entry shortly after it was appended. To avoid decoding it again, the last [`RECENT_ENTRIES`] are cached, up to
//! [`RECENT_BYTES`]. Older entries, needed after a restart or for a lagging member, are read from the segments.
//!
//! # Placeholders
//! openraft reads entries for the applier in batches whose size in bytes has no limit, and a member that catches up may have a whole log to
//! apply. So those reads return *placeholders* instead of payloads, and the applier [loads](load) each entry when its turn comes. The entry
//! is still in the log then: a purge waits for a snapshot that includes the entry, and a snapshot is installed after the earlier batches.
//!
//! Membership entries that were appended since the start are returned whole, because openraft builds its response to a waiting proposer
//! from the entry that it has read.
//!
//! # Damaged entries
//! openraft stops at any error of its storage, so a damaged entry is hidden from these two readers until the segment is purged:
//!
//! | reader | gets | and then |
//! |---|---|---|
//! | replication | no entries | the follower gets them from the next leader, or gets a snapshot |
//! | the applier | blank entries, which the paused state machine skips | the member fetches a peer's state that includes the lost entries |

use std::collections::{BTreeMap, VecDeque};
use std::fmt::Debug;
use std::io;
use std::ops::{Bound, Range, RangeBounds};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use futures_util::{Stream, stream};
use openraft::storage::{IOFlushed, RaftLogStorage};
use openraft::{EntryPayload, LogState, OptionalSend, RaftLogReader};
use prost::Message;
use tokio::sync::oneshot;

use crate::error::{Error, Result};
use crate::proto::internal;
use crate::storage::wal::{self, LogEntry, Wal};
use crate::util::sync::lock;

use super::machine::StateMachine;
use super::{
    LogId, Membership, Payload, Proposal, RaftEntry, TypeConfig, Vote, decode_payload, encode_payload, log_id, log_id_from_proto,
    log_id_to_proto, to_io, vote_from_proto, vote_to_proto,
};

/// Maximum number of cached entries, more than are ever in flight. Beyond it the oldest are evicted, and read from the segments if needed.
const RECENT_ENTRIES: usize = 256;

/// Maximum memory of cached entries. Beyond it the oldest are evicted; the newest is always kept.
const RECENT_BYTES: usize = 4 << 20;

/// Maximum bytes in one read, and so in one append message; a larger entry is sent alone. A slow connection can carry this much within an
/// append's timeout. Cached entries count with their decoded commands.
const READ_BYTES: usize = 512 << 10;

/// The pause before replication reads a damaged entry again.
const DAMAGE_RETRY: Duration = Duration::from_millis(250);

/// A contiguous run of the newest entries, each with its memory: the size of its payload, and of its decoded commands.
#[derive(Default)]
struct RecentEntries {
    entries: VecDeque<(RaftEntry, usize)>,
    bytes: usize,
}

impl RecentEntries {
    fn extend(&mut self, entries: Vec<RaftEntry>, sizes: impl Iterator<Item = usize>) {
        // Clear the cache after a gap, such as one left by a snapshot, because the older entries will not be read again.
        if let (Some((last, _)), Some(first)) = (self.entries.back(), entries.first())
            && last.log_id.index + 1 != first.log_id.index
        {
            *self = RecentEntries::default();
        }
        for (entry, mut bytes) in entries.into_iter().zip(sizes) {
            if let EntryPayload::Normal(proposal) = &entry.payload {
                bytes += proposal.decoded_bytes();
            }
            self.bytes += bytes;
            self.entries.push_back((entry, bytes));
        }
        while self.entries.len() > RECENT_ENTRIES || (self.bytes > RECENT_BYTES && self.entries.len() > 1) {
            self.bytes -= self.entries.pop_front().map_or(0, |(_, bytes)| bytes);
        }
    }

    /// Removes the entries after index `last`, or all of them for `None`, which compares as less than any `Some`.
    fn truncate_after(&mut self, last: Option<u64>) {
        while self.entries.back().is_some_and(|(entry, _)| Some(entry.log_id.index) > last) {
            self.bytes -= self.entries.pop_back().map_or(0, |(_, bytes)| bytes);
        }
    }

    fn purge(&mut self, upto: u64) {
        while self.entries.front().is_some_and(|(entry, _)| entry.log_id.index <= upto) {
            self.bytes -= self.entries.pop_front().map_or(0, |(_, bytes)| bytes);
        }
    }

    /// The entries in `start..end`, up to `max_bytes` but at least one. `None` if the cache is empty, or begins after `start`.
    fn get(&self, start: u64, end: u64, max_bytes: usize) -> Option<Vec<RaftEntry>> {
        let first = self.entries.front()?.0.log_id.index;
        let skip = usize::try_from(start.checked_sub(first)?).ok()?;
        let mut bytes = 0usize;
        let wanted = self.entries.iter().skip(skip).take_while(|(entry, size)| {
            bytes = bytes.saturating_add(*size);
            entry.log_id.index < end && (entry.log_id.index == start || bytes <= max_bytes)
        });
        Some(wanted.map(|(entry, _)| entry.clone()).collect())
    }
}

/// Adapts the log to openraft. Clones share the same log.
#[derive(Clone)]
pub(crate) struct LogStore {
    wal: Arc<Wal>,
    machine: Arc<StateMachine>,
    recent: Arc<Mutex<RecentEntries>>,
    /// The membership entries that were appended since the start and have not been read for the applier yet, by index.
    memberships: Arc<Mutex<BTreeMap<u64, RaftEntry>>>,
}

impl LogStore {
    pub fn new(wal: Arc<Wal>, machine: Arc<StateMachine>) -> Self {
        LogStore { wal, machine, recent: Arc::default(), memberships: Arc::default() }
    }

    fn indexes(&self, range: impl RangeBounds<u64>) -> Range<u64> {
        let start = match range.start_bound() {
            Bound::Included(&start) => start,
            Bound::Excluded(&start) => start.saturating_add(1),
            Bound::Unbounded => 0,
        };
        let end = match range.end_bound() {
            Bound::Included(&end) => end.saturating_add(1),
            Bound::Excluded(&end) => end,
            Bound::Unbounded => self.wal.log_state().next(),
        };
        start..end
    }

    /// Reads the first entries of a range, about [`READ_BYTES`] of them: from the cache, or from the segments if the cache does not reach
    /// back far enough.
    fn read(&self, indexes: Range<u64>) -> Result<Vec<RaftEntry>> {
        let cached = lock(&self.recent).get(indexes.start, indexes.end, READ_BYTES);
        cached.map_or_else(|| read_entries(&self.wal, indexes, READ_BYTES), Ok)
    }

    /// The placeholder for the entries of a batch that ends before the index `end`.
    fn placeholder(&self, end: u64) -> Payload {
        EntryPayload::Normal(Proposal::placeholder(UnreadBatch { log: self.clone(), end, is_damaged: AtomicBool::new(false) }))
    }
}

/// The source of a batch of placeholders.
pub(super) struct UnreadBatch {
    log: LogStore,
    /// The index after the batch's last entry.
    end: u64,
    is_damaged: AtomicBool,
}

/// Replaces a placeholder with its entry, and returns any other entry as it is. If the entry is damaged, pauses the state machine, and
/// returns a blank entry with the same id. The rest of the batch is then blank too, because each failed read blocks Raft's thread.
///
/// # Errors
/// As [`read_entries`], except for damage that a peer's state can repair; `Failed` if the log no longer has the entry.
pub(super) fn load(entry: RaftEntry) -> Result<RaftEntry> {
    let EntryPayload::Normal(proposal) = &entry.payload else { return Ok(entry) };
    let Some(batch) = &proposal.0.source else { return Ok(entry) };

    let index = entry.log_id.index;
    if !batch.is_damaged.load(Ordering::Relaxed) {
        match batch.log.read(index..index + 1) {
            Ok(mut entries) => return entries.pop().ok_or_else(|| Error::Failed(format!("the log lacks the committed entry {index}"))),
            Err(error) => batch.log.machine.pause_through(batch.end - 1, error)?,
        }
        batch.is_damaged.store(true, Ordering::Relaxed);
    }
    Ok(RaftEntry { log_id: entry.log_id, payload: EntryPayload::Blank })
}

/// Reads and decodes entries.
///
/// # Errors
/// As [`Wal::entries`]; `Failed` for an entry that this release does not know.
pub(crate) fn read_entries(wal: &Wal, indexes: Range<u64>, max_bytes: usize) -> Result<Vec<RaftEntry>> {
    wal.entries(indexes, max_bytes)?.iter().map(decode).collect()
}

/// Decodes an entry of the log.
pub(crate) fn decode(entry: &LogEntry) -> Result<RaftEntry> {
    let payload =
        decode_payload(entry.payload.clone()).map_err(|what| Error::Failed(format!("invalid log entry {}: {what}", entry.id.index)))?;
    Ok(RaftEntry { log_id: from_wal(entry.id), payload })
}

fn from_wal(id: wal::LogId) -> LogId {
    log_id(id.term, id.index)
}

/// Our log ids identify a leader by its term alone: `leader_id` holds the term, and `node` is unused.
pub(super) fn to_wal(id: LogId) -> wal::LogId {
    wal::LogId { term: *id.leader_id, node: 0, index: id.index }
}

pub(super) fn encode_vote(vote: &Vote) -> Bytes {
    vote_to_proto(vote).encode_to_vec().into()
}

fn decode_vote(bytes: Bytes) -> io::Result<Vote> {
    internal::Vote::decode(bytes).map(vote_from_proto).map_err(io::Error::other)
}

/// This member's vote. A new vote is visible here as soon as it is queued for writing, which is before any other member learns of it.
pub(crate) fn vote(wal: &Wal) -> io::Result<Option<Vote>> {
    wal.vote().map(decode_vote).transpose()
}

/// Runs a change of the log and waits until it is durable.
async fn durable(change: impl FnOnce(wal::WriteCallback) -> Result<()>) -> Result<()> {
    let (done, wait) = oneshot::channel();
    change(Box::new(move |result| {
        // The caller may have been stopped meanwhile.
        let _ = done.send(result);
    }))?;
    wait.await.unwrap_or(Err(Error::Stopped))
}

/// Purges the log up to an entry, which may lie beyond its end, and waits until the purge is durable.
///
/// # Errors
/// As [`Wal::purge`], or a failed write.
pub(crate) async fn purge(wal: &Wal, upto: LogId) -> Result<()> {
    durable(|done| wal.purge(to_wal(upto), done)).await
}

/// Removes the entries after `index` (all of them for `None`), and waits until the truncation is durable.
///
/// # Errors
/// As [`Wal::truncate_after`], or a failed write.
pub(crate) async fn truncate_after(wal: &Wal, index: Option<u64>) -> Result<()> {
    durable(|done| wal.truncate_after(index, done)).await
}

/// The latest membership at or after index `from`, committed or not, and its index.
///
/// # Errors
/// As [`Wal::entries`]; `Failed` for an entry that this release does not know.
pub(crate) fn newest_membership(wal: &Wal, from: u64) -> Result<Option<(u64, Membership)>> {
    let mut next = from.max(wal.log_state().first);
    let end = wal.log_state().next();
    let mut newest = None;
    while next < end {
        for entry in wal.entries(next..end, READ_BYTES)? {
            next = entry.id.index + 1;
            if let EntryPayload::Membership(membership) = decode(&entry)?.payload {
                newest = Some((entry.id.index, membership));
            }
        }
    }
    Ok(newest)
}

/// For `--force-new-cluster`: makes member `id` the only member, and the leader of a new term. Appends that membership, and then the
/// commands `first` as the next entry. Waits until both entries are durable.
///
/// # Errors
/// As [`Wal::append`], or a failed write.
pub(crate) async fn append_forced(wal: &Wal, id: u64, member: internal::Member, first: Vec<internal::Command>) -> Result<()> {
    let state = wal.log_state();
    let voted = vote(wal).map_err(Error::failed)?;
    // The new term is above both the term of the stored vote and that of the last entry.
    let term = 1 + voted.map_or(0, |vote| vote.leader_id.term).max(state.last.map_or(0, |last| last.term));
    durable(|done| wal.save_vote(encode_vote(&Vote::new_committed(term, id)), done)).await?;
    let membership = Membership::new(vec![[id].into()], BTreeMap::from([(id, member)])).map_err(Error::failed)?;
    let payloads = [EntryPayload::Membership(membership), EntryPayload::Normal(super::Proposal::new(first))];
    let entry = |(index, payload)| LogEntry { id: wal::LogId { term, node: 0, index }, payload: encode_payload(payload) };
    let entries = (state.next()..).zip(&payloads).map(entry).collect();
    durable(|done| wal.append(entries, done)).await
}

impl RaftLogReader<TypeConfig> for LogStore {
    // Only startup calls this: to find log ids and memberships, and to apply the committed entries again.
    async fn try_get_log_entries<RB>(&mut self, range: RB) -> io::Result<Vec<RaftEntry>>
    where
        RB: RangeBounds<u64> + Clone + Debug + OptionalSend,
    {
        let mut indexes = self.indexes(range);
        let placeholder = self.placeholder(indexes.end);
        let mut entries = Vec::new();
        loop {
            let read = self.read(indexes.clone()).map_err(to_io)?;
            let Some(last) = read.last() else { return Ok(entries) };
            indexes.start = last.log_id.index + 1;

            for mut entry in read {
                if matches!(entry.payload, EntryPayload::Normal(_)) {
                    entry.payload = placeholder.clone();
                }
                entries.push(entry);
            }
        }
    }

    // Only the applier calls this.
    async fn entries_stream<RB>(&mut self, range: RB) -> impl Stream<Item = io::Result<RaftEntry>> + OptionalSend
    where
        RB: RangeBounds<u64> + Clone + Debug + OptionalSend,
    {
        let indexes = self.indexes(range);
        let payload = self.placeholder(indexes.end);
        let mut memberships: BTreeMap<_, _> = lock(&self.memberships).extract_if(..indexes.end, |_, _| true).collect();

        let ids = indexes.filter_map(|index| self.wal.log_id(index)).map(from_wal);
        stream::iter(ids.map(move |log_id| {
            // A membership with another id was truncated.
            let membership = memberships.remove(&log_id.index).filter(|entry| entry.log_id == log_id);
            Ok(membership.unwrap_or_else(|| RaftEntry { log_id, payload: payload.clone() }))
        }))
    }

    // Only replication calls this.
    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> io::Result<Vec<RaftEntry>> {
        match self.read(start..end) {
            Err(Error::Corrupt { .. }) => {
                tokio::time::sleep(DAMAGE_RETRY).await;
                Ok(Vec::new())
            }
            read => read.map_err(to_io),
        }
    }

    async fn read_vote(&mut self) -> io::Result<Option<Vote>> {
        vote(&self.wal)
    }
}

impl RaftLogStorage<TypeConfig> for LogStore {
    type LogReader = LogStore;

    async fn get_log_state(&mut self) -> io::Result<LogState<TypeConfig>> {
        let state = self.wal.log_state();
        Ok(LogState { last_purged_log_id: state.purged.map(from_wal), last_log_id: state.last.map(from_wal) })
    }

    async fn get_log_reader(&mut self) -> LogStore {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> io::Result<()> {
        // A vote's `leader_id` is its term and candidate. If the saved vote has the same ones, the new vote only adds that the candidate
        // has won, which is harmless to forget. So do not wait for the write, which saves two syncs per election.
        if self::vote(&self.wal)?.is_some_and(|saved| saved.leader_id == vote.leader_id) {
            return self.wal.save_vote(encode_vote(vote), Box::new(drop)).map_err(to_io);
        }
        durable(|done| self.wal.save_vote(encode_vote(vote), done)).await.map_err(to_io)
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> io::Result<()> {
        match committed {
            Some(id) => self.wal.save_committed(log_id_to_proto(id).encode_to_vec().into()).map_err(to_io),
            None => Ok(()),
        }
    }

    async fn read_committed(&mut self) -> io::Result<Option<LogId>> {
        let Some(bytes) = self.wal.log_state().committed else { return Ok(None) };
        internal::LogId::decode(bytes).map(|id| Some(log_id_from_proto(id))).map_err(io::Error::other)
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<TypeConfig>) -> io::Result<()>
    where
        I: IntoIterator<Item = RaftEntry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let entries: Vec<RaftEntry> = entries.into_iter().collect();
        let encode = |entry: &RaftEntry| LogEntry { id: to_wal(entry.log_id), payload: encode_payload(&entry.payload) };
        let encoded: Vec<LogEntry> = entries.iter().map(encode).collect();
        for entry in entries.iter().filter(|entry| matches!(entry.payload, EntryPayload::Membership(_))) {
            lock(&self.memberships).insert(entry.log_id.index, entry.clone());
        }
        lock(&self.recent).extend(entries, encoded.iter().map(|entry| entry.payload.len()));
        let appended = self.wal.append(encoded, Box::new(move |result| callback.io_completed(result.map_err(to_io))));
        appended.map_err(to_io)
    }

    async fn truncate_after(&mut self, last: Option<LogId>) -> io::Result<()> {
        lock(&self.recent).truncate_after(last.map(|last| last.index));
        truncate_after(&self.wal, last.map(|last| last.index)).await.map_err(to_io)
    }

    async fn purge(&mut self, upto: LogId) -> io::Result<()> {
        lock(&self.recent).purge(upto.index);
        // Unlike the free function `purge`, do not wait until the purge is durable. A crash that undoes it loses no data: the old
        // entries only reappear until the next purge. If the purge was part of installing a snapshot, startup repeats it.
        self.wal.purge(to_wal(upto), Box::new(|_| ())).map_err(to_io)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::proto::etcdserverpb::request_op::Request;
    use crate::proto::etcdserverpb::{RequestOp, TxnRequest};

    fn entries(indexes: std::ops::Range<u64>) -> Vec<RaftEntry> {
        indexes.map(|index| RaftEntry { log_id: log_id(1, index), payload: EntryPayload::Blank }).collect()
    }

    fn indexes(found: Option<Vec<RaftEntry>>) -> Option<Vec<u64>> {
        Some(found?.iter().map(|entry| entry.log_id.index).collect())
    }

    #[test]
    fn recent_entries_are_bounded_in_number_and_bytes() {
        let mut recent = RecentEntries::default();
        assert_eq!(recent.get(1, 9, 100), None);
        recent.extend(entries(1..301), std::iter::repeat(10));
        assert_eq!((recent.entries.len(), recent.bytes), (RECENT_ENTRIES, 10 * RECENT_ENTRIES));
        assert_eq!(indexes(recent.get(44, 48, usize::MAX)), None);
        assert_eq!(indexes(recent.get(45, 48, usize::MAX)), Some(vec![45, 46, 47]));
        assert_eq!(indexes(recent.get(298, 400, usize::MAX)), Some(vec![298, 299, 300]));
        assert_eq!(indexes(recent.get(301, 400, usize::MAX)), Some(vec![]));
        // The byte limit applies, but the first entry is always returned.
        assert_eq!(indexes(recent.get(90, 101, 29)), Some(vec![90, 91]));
        assert_eq!(indexes(recent.get(90, 101, 1)), Some(vec![90]));
        recent.truncate_after(Some(299));
        assert_eq!((indexes(recent.get(299, 400, usize::MAX)), recent.bytes), (Some(vec![299]), 10 * (RECENT_ENTRIES - 1)));
        // Large entries evict all but the newest entry.
        recent.extend(entries(300..302), [RECENT_BYTES, RECENT_BYTES + 1].into_iter());
        assert_eq!((recent.entries.len(), recent.bytes), (1, RECENT_BYTES + 1));
        assert_eq!(indexes(recent.get(301, 302, 1)), Some(vec![301]));
        // A gap in the indexes, such as a snapshot leaves.
        recent.extend(entries(500..502), std::iter::repeat(1));
        assert_eq!((indexes(recent.get(500, 502, usize::MAX)), recent.bytes), (Some(vec![500, 501]), 2));
        recent.truncate_after(None);
        assert_eq!((recent.get(500, 502, usize::MAX), recent.bytes), (None, 0));
    }

    #[test]
    fn recent_entries_count_their_decoded_operations() {
        let ops = vec![RequestOp::default(); RECENT_BYTES / size_of::<RequestOp>() / 2];
        let nested = RequestOp { request: Some(Request::RequestTxn(TxnRequest { success: ops, ..TxnRequest::default() })) };
        let txn = internal::command::Op::Txn(TxnRequest { failure: vec![nested], ..TxnRequest::default() });
        let payload = EntryPayload::Normal(Proposal::new(vec![internal::Command { op: Some(txn), ..internal::Command::default() }]));

        let mut recent = RecentEntries::default();
        recent.extend([1, 2].map(|index| RaftEntry { log_id: log_id(1, index), payload: payload.clone() }).into(), std::iter::repeat(1));
        assert_eq!(recent.entries.len(), 1);
    }
}
