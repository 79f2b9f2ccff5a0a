//! Builds the [`LogSummary`] of one server's data or of a backup. A summary's *last write* is the last log entry that may hold a client's
//! write. Recovery compares summaries to find out which writes it would lose.
//!
//! # Invariants
//! - The last write is an upper bound. An entry that cannot be examined counts as a write. A write counts even if its entry is not known to
//!   be committed, because a leader may have acknowledged it.
//!
//! # Caveats
//! - A state that is still at its cluster's first revision counts as having no write. That misses changes to users, which create no
//!   revision.

use openraft::EntryPayload;
use prost::Message;

use crate::proto::internal::command::{Op, Users};
use crate::proto::internal::{self, Command, Timeline};
use crate::proto::recovery::{LogEnd, LogSummary};
use crate::raft::log::decode;
use crate::raft::timeline::forks;
use crate::storage::wal::{LogEntry, LogId, Wal};

/// The search for the last write stops after this many entries. The entry that it has reached then counts as the last write.
const EXAMINED_MAX: u64 = 100_000;

impl LogEnd {
    /// A sort key for logs of the same [timeline](crate::raft::timeline): the more recent log has the greater rank.
    pub(crate) fn rank(self) -> (u64, u64) {
        (self.term, self.index)
    }

    pub(crate) fn of(id: LogId) -> LogEnd {
        LogEnd { term: id.term, index: id.index }
    }
}

/// Whether an entry may change keys or users on a client's behalf. The expiry or revocation of a lease does not count, because the lease
/// would also expire in a cluster that replaces this one. Nor does a change of users by a member itself (`is_host`), such as the creation
/// of a new cluster's root user. An entry that cannot be decoded counts as a write.
pub(crate) fn is_write(entry: &LogEntry) -> bool {
    let writes = |command: &Command| {
        let is_by_member = command.caller.as_ref().is_some_and(|caller| caller.is_host);
        let changes_users = matches!(command.users, Some(Users::AuthChange(_))) && !is_by_member;
        matches!(command.op, Some(Op::Put(_) | Op::DeleteRange(_) | Op::Txn(_))) || changes_users
    };
    match decode(entry).map(|entry| entry.payload) {
        Ok(EntryPayload::Normal(proposal)) => proposal.commands().iter().any(writes),
        Ok(EntryPayload::Blank | EntryPayload::Membership(_)) => false,
        Err(_) => true,
    }
}

impl LogSummary {
    /// The log summary of a state at the entry `applied`, without a log. `revision` is 0 if it is unknown.
    pub(crate) fn of_state(cluster_id: u64, timeline: &Timeline, applied: Option<LogEnd>, revision: i64) -> LogSummary {
        // A cluster whose timeline has neither a `parent` nor a `first_revision` was not restored, and begins at revision 1. If there is a
        // `parent`, a `first_revision` of 0 means that it is unknown.
        let has_started_empty = timeline.parent.is_none() && timeline.first_revision == 0;
        let first_revision = if has_started_empty { 1 } else { timeline.first_revision };

        // The state has no write of its own if it is still at its first revision, or at entry 1 of a restored cluster, which stands for the
        // restored data. Otherwise, without a log to examine, assume that the last applied entry was a write.
        let is_as_restored = timeline.parent.is_some() && applied.is_some_and(|applied| applied.index <= 1);
        let is_unchanged = is_as_restored || (revision != 0 && revision == first_revision);
        LogSummary {
            cluster_id,
            timeline: timeline.id,
            end: applied,
            last_write: if is_unchanged { None } else { applied },
            committed: applied.map_or(0, |applied| applied.index),
            first_revision,
            revision,
            forks: timeline.known_forks(cluster_id),
            ..LogSummary::default()
        }
    }

    /// The log summary of a server with this log. The entries that an `earlier` result covers are not read again. Blocks on the disk.
    pub(crate) fn of_log(cluster_id: u64, timeline: &Timeline, log: &Wal, revision: i64, earlier: Option<&LogSummary>) -> LogSummary {
        let state = log.log_state();
        // The purged entries can no longer be examined, so summarize them like a state without a log.
        let purged = LogSummary::of_state(cluster_id, timeline, state.purged.map(LogEnd::of), revision);
        let committed = state.committed.clone().and_then(|bytes| internal::LogId::decode(bytes).ok()).map_or(0, |id| id.index);
        let end = state.last.map(LogEnd::of);

        // Search backwards for the newest entry that may be a write.
        let find_last_write = || {
            for index in (state.first..state.next()).rev() {
                let id = log.log_id(index).map(LogEnd::of);
                // The earlier summary ends at this very entry, so it already has the answer for the rest of the log.
                if let Some(earlier) = earlier.filter(|earlier| id.is_some() && earlier.end == id) {
                    return earlier.last_write;
                }
                let is_no_write =
                    log.entries(index..index + 1, usize::MAX).is_ok_and(|read| read.first().is_some_and(|entry| !is_write(entry)));
                // Stop at a write, at an entry that cannot be read, or at the search limit. If the entry's id is unknown, the end of the
                // log is a safe upper bound.
                if !is_no_write || state.next() - index > EXAMINED_MAX {
                    return id.or(end);
                }
            }
            purged.last_write
        };
        LogSummary { end, last_write: find_last_write(), committed: committed.max(purged.committed), ..purged }
    }

    /// Whether the cluster has had a leader since its bootstrap or restore, even if it has taken no write. A restored cluster begins with
    /// entry 1, and its first leader appends the next.
    pub(crate) fn has_served(&self) -> bool {
        self.end.is_some_and(|end| end.index > 1)
    }

    /// Whether the summarized data belongs to the given timeline. A timeline has the id 0 until its first backup, so 0 matches any timeline
    /// of the same cluster.
    pub(crate) fn is_on(&self, cluster_id: u64, timeline: u64) -> bool {
        self.cluster_id == cluster_id && (self.timeline == timeline || self.timeline == 0 || timeline == 0)
    }

    /// The ids of this cluster and of the earlier clusters that it is meant to replace; see [`forks`].
    pub(crate) fn family(&self) -> impl Iterator<Item = u64> {
        forks::family(self.cluster_id, &self.forks)
    }

    pub(crate) fn shares_timeline(&self, other: &LogSummary) -> bool {
        self.is_on(other.cluster_id, other.timeline)
    }
}
