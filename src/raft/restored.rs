//! The initial state of a cluster that is restored from a backup: its log position, its members, and the data kept from the backup.
//!
//! All members start with the same state, whose last applied entry is 1, and with an empty log, as if they had been [sent a
//! snapshot](super::transfer). A member that joins later is therefore sent a snapshot too, never a log that lacks the backup's data.
//!
//! ```text
//! the backup:                   keys, leases, users, compaction revision, members 1 2 3, their alarms
//! the new state, as of entry 1: keys, leases, users, compaction revision, members 7 8 9
//! ```
//!
//! # Invariants
//! - The backup's members are not restored: they do not belong to the new cluster, whatever their ids.
//! - No member leads in term 1. Each member's stored vote is for the lowest id in that term, but does not mark that candidate as elected.
//!   The first leader is therefore elected in a later term.

use std::collections::BTreeMap;

use bytes::Bytes;

use crate::error::{Error, Result};
use crate::proto::internal;
use crate::state::auth::store::{META_AUTH, META_FENCE};
use crate::state::lease::Lease;
use crate::state::mvcc::META_COMPACTED;

use super::machine::{META_LEASE, META_VERSION, StateMachine};
use super::seed::{Meta, Seed, applied};
use super::{LogId, Membership, log_id};

/// The term and index at which the log begins.
const TERM: u64 = 1;
const INDEX: u64 = 1;

/// The Raft state of each member of a restored cluster, in which all members vote.
///
/// # Errors
/// `Config` if `members` is empty.
pub(crate) fn seed(members: BTreeMap<u64, internal::Member>) -> Result<Seed> {
    let ids = members.keys().copied().collect();
    let least = members.keys().next().copied().ok_or_else(|| Error::Config("a cluster needs a member".into()))?;
    let membership = Membership::new(vec![ids], members).map_err(|err| Error::Config(err.to_string()))?;
    Ok(Seed::new(last(), membership, TERM, least))
}

/// The last entry of a restored state, which precedes the log.
pub(crate) fn last() -> LogId {
    log_id(TERM, INDEX)
}

/// Whether a backup's metadata entry with this name is restored. The compaction revision is not covered here, because it is restored
/// separately.
pub(crate) fn is_kept(name: &[u8]) -> bool {
    name.starts_with(META_LEASE) || name.starts_with(META_AUTH) || name == META_FENCE || name == META_VERSION
}

/// The restored value of a [kept](is_kept) entry. A lease gets its full TTL again, because the time it had left at the backup may have
/// elapsed since.
///
/// # Errors
/// Returns a message if a lease is malformed.
pub(crate) fn renewed(name: &[u8], value: Bytes) -> std::result::Result<Bytes, String> {
    if !name.starts_with(META_LEASE) {
        return Ok(value);
    }
    let lease = Lease::decode(&value)?;
    // A `remaining_ttl` of 0 means that the full TTL applies.
    Ok(Bytes::copy_from_slice(&Lease { remaining_ttl: 0, ..lease }.encode()))
}

/// Turns the state in `machine` into the initial state of the new cluster, after the restore has replayed the old cluster's log onto it.
/// `metas` is the new cluster's metadata, and `revision` is its first revision. Only the stored state changes, not the copy in memory, so
/// the machine must be closed afterwards.
///
/// # Errors
/// `Io` if the state cannot be written.
pub(crate) fn reset(machine: &StateMachine, metas: &[Meta], revision: i64) -> Result<()> {
    let store = machine.store();
    let history = store.history();

    // The replay has brought back the old cluster's members and alarms, and the remaining times of leases. Remove those again.
    for (name, value) in machine.metas() {
        if is_kept(&name) {
            let renewed = renewed(&name, value.clone()).map_err(|what| history.damaged(what))?;
            if renewed != value {
                history.put_meta(&name, Some(renewed));
            }
        } else if name != META_COMPACTED {
            history.put_meta(&name, None);
        }
    }

    for (name, value) in metas {
        history.put_meta(name, Some(value.clone()));
    }
    history.commit(applied(last(), revision));
    history.sync().map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn restored_lease_gets_full_ttl() {
        let lease = Lease { id: 7, ttl: 3600, remaining_ttl: 300 };
        let value = renewed(b"lease/12345678", Bytes::copy_from_slice(&lease.encode())).unwrap();
        assert_eq!(Lease::decode(&value), Ok(Lease { remaining_ttl: 0, ..lease }));
        assert!(renewed(b"lease/12345678", Bytes::from_static(b"ten seconds")).is_err());
        assert_eq!(renewed(META_VERSION, Bytes::from_static(b"3.5.0")), Ok(Bytes::from_static(b"3.5.0")));
    }

    #[test]
    fn member_metadata_is_not_restored() {
        for (name, kept) in [
            (&b"lease/12345678"[..], true),
            (b"cluster/version", true),
            (b"auth/user/alice", true),
            (META_FENCE, true),
            (b"alarm/123456789012", false),
            (b"alarm-by-quota/12345678", false),
            (b"raft/membership", false),
            (b"raft/installed", false),
            (b"member/removed/12345678", false),
            (b"member/attributes/12345678", false),
        ] {
            assert_eq!(is_kept(name), kept, "{}", name.escape_ascii());
        }
        assert!(seed(BTreeMap::new()).is_err());
    }
}
