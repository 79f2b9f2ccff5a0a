//! Converting an etcd data directory replays the WAL entries that have not reached etcd's database. This module finds the *ambiguous* ones
//! among them, whose outcome depends on etcd's patch release.
//!
//! etcd's files record only the minor version. An entry that one patch release applies and another rejects cannot be replayed safely: a
//! client may have been told either outcome, and other members may have it in their databases.
//!
//! | entry | applied by releases before |
//! |---|---|
//! | a Txn whose only puts are nested, under a NOSPACE alarm | 3.5.33, 3.6.14, 3.7.1 |
//! | a Txn without permission for its nested operations, or for the lease or the previous value of a put | 3.5.30, 3.6.11 |
//! | a grant of permission on an empty key range | 3.5.8 |
//! | a password in plain text (each member hashed it with its own salt, so no replay gives the same hash) | 3.5 |
//!
//! Any entry from this table makes the conversion refuse the directory, with one exception. A nested put under a NOSPACE alarm is applied
//! if the cluster has a single member, and no later entry in the WAL could depend on the outcome. This keeps a write that may have been
//! acknowledged, and breaks no promise: etcd also applies writes that it answers with `database space exceeded`. The exception does not
//! hold from 3.7 on: only 3.7.0 applied such an entry, so it was most likely rejected.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use bytes::Bytes;

use super::commands::{Alarms, Payload, puts};
use super::database::EtcdSnapshot;
use super::log::EtcdLog;
use crate::error::{ApplyError, Error, Result};
use crate::proto::KeyValueRef;
use crate::proto::etcdserverpb::request_op::Request;
use crate::proto::etcdserverpb::{PutRequest, TxnRequest};
use crate::proto::internal::auth_change::Change;
use crate::proto::internal::command::{Op, Users};
use crate::proto::internal::{AuthChange, Command};
use crate::state::auth::Caller;
use crate::state::auth::store::AuthStore;
use crate::state::lease::{Lessor, LessorOptions};
use crate::state::snapshot::Item;

/// The remedy for a WAL that cannot be replayed: after a clean stop, the database has every entry.
pub(super) const STOP_CLEANLY: &str = "start etcd, and stop it with SIGTERM once it serves";

/// The first minor version in which all patch releases check permissions alike.
const STRICT_PERMISSIONS: (u32, u32) = (3, 7);

/// The first minor version in which all patch releases except x.y.0 reject a nested put under a NOSPACE alarm.
const STRICT_QUOTA: (u32, u32) = (3, 7);

/// The result of [`find`]. Both fields are `None` if no entry is ambiguous.
#[derive(Default)]
pub(super) struct Ambiguity {
    /// Why the log cannot be replayed, with the remedy.
    pub refusal: Option<String>,
    /// A message for the operator about an ambiguous entry that is applied anyway.
    pub note: Option<String>,
}

/// Examines the log of the data directory `dir`. `version` is the cluster's major and minor version, or `None` if etcd has not decided it,
/// which counts as a version before 3.7. `is_alone` is set if the cluster has no other member.
///
/// # Errors
/// `Corrupt` if a file is damaged; `Io`.
pub(super) fn find(dir: &Path, log: &EtcdLog, version: Option<(u32, u32)>, is_alone: bool) -> Result<Ambiguity> {
    let is_strict = version.is_some_and(|version| version >= STRICT_PERMISSIONS);
    let mut permissions = Permissions::load(dir, log, is_strict)?;
    let mut alarms = Alarms(log.alarms().to_vec());
    // The index of the first nested put under a NOSPACE alarm.
    let mut over_quota = None;
    let may_apply_over_quota = is_alone && version.is_none_or(|version| version < STRICT_QUOTA);

    for entry in commands(log) {
        let (index, command) = entry?;
        // `may_reject` holds if at least one release rejects the operation because of an alarm. Commands that every release rejects were
        // dropped when they were decoded, so only nested puts match here.
        let is_over_quota = command.op.as_ref().is_some_and(|op| alarms.may_reject(op));
        if let Some(Op::Alarm(request)) = &command.op {
            alarms.apply(request);
        }
        if is_over_quota {
            over_quota.get_or_insert(index);
        }

        // After a nested put under the alarm, refuse the directory if the exception in the module docs does not apply, or if the current
        // command could depend on that put's outcome. A further nested put under the alarm does not count as dependent, because a release
        // applies either all such puts or none.
        let depends_on_keys =
            matches!(command.op, Some(Op::Put(_) | Op::DeleteRange(_) | Op::Txn(_) | Op::LeaseRevoke(_) | Op::Compaction(_)));
        let found = match over_quota {
            Some(first) if !may_apply_over_quota || (depends_on_keys && !is_over_quota) => {
                Some((first, "a nested put under a NOSPACE alarm"))
            }
            _ => permissions.apply(&command).map(|kind| (index, kind)),
        };
        if let Some((index, kind)) = found {
            let refusal = format!("entry {index} of its WAL is {kind}, whose outcome depends on etcd's release: {STOP_CLEANLY}");
            return Ok(Ambiguity { refusal: Some(refusal), note: None });
        }
    }

    let note = over_quota.map(|index| format!("entry {index} of the WAL is a nested put under a NOSPACE alarm; it is applied"));
    Ok(Ambiguity { refusal: None, note })
}

fn commands(log: &EtcdLog) -> impl Iterator<Item = Result<(u64, Box<Command>)>> {
    log.entries(None).filter_map(|entry| match entry {
        Ok((id, Payload::Command(command))) => Some(Ok((id.index, command))),
        Ok(_) => None,
        Err(err) => Some(Err(err)),
    })
}

/// Tracks the users and roles as the log is replayed, to find the commands that releases authorize differently.
struct Permissions {
    auth: AuthStore,
    /// Whether the version is at least [`STRICT_PERMISSIONS`].
    is_strict: bool,
    /// The keys that were ever attached to each lease. Only the leases that occur in a put of an authenticated user's Txn are tracked: the
    /// releases with the full permission check allow such a put only if the user may write all keys of its lease. Keys are never removed,
    /// because an extra key can only cause a needless refusal.
    attached: BTreeMap<i64, BTreeSet<Bytes>>,
}

impl Permissions {
    fn load(dir: &Path, log: &EtcdLog, is_strict: bool) -> Result<Permissions> {
        // Find the leases to track: those that a put in a user's Txn names. Their keys are collected from the database below. With
        // `is_strict`, no Txn is ambiguous, so no lease is tracked.
        let mut attached: BTreeMap<i64, BTreeSet<Bytes>> = BTreeMap::new();
        for entry in commands(log) {
            if let Command { op: Some(Op::Txn(txn)), caller: Some(_), .. } = *entry?.1 {
                attached.extend(puts(&txn).iter().filter(|put| put.lease != 0 && !is_strict).map(|put| (put.lease, BTreeSet::new())));
            }
        }

        let mut auth = AuthStore::default();
        let mut database = EtcdSnapshot::open(dir, false)?;
        while let Some(item) = database.next_item()? {
            match item {
                Item::Meta { key, value } => {
                    auth.load(&key, &value).map_err(|what| Error::Corrupt { path: dir.to_owned(), offset: None, what })?;
                }
                // Metadata comes first, so the users and roles are complete. The keys are needed only for `attached`.
                Item::Record { .. } if attached.is_empty() => break,
                Item::Record { bytes, .. } => {
                    if let Ok(pair) = KeyValueRef::parse(&bytes)
                        && let Some(keys) = attached.get_mut(&pair.lease)
                    {
                        keys.insert(Bytes::copy_from_slice(pair.key));
                    }
                }
            }
        }

        auth.loaded();
        Ok(Permissions { auth, is_strict, attached })
    }

    /// Updates the users, roles and attached keys for a command. Returns a description of the command if it is ambiguous.
    fn apply(&mut self, command: &Command) -> Option<&'static str> {
        let caller = command.caller.clone().unwrap_or_default();
        // Collect the puts of this command, whose keys it may attach to leases. A change of users or roles takes effect only if its caller
        // is an administrator.
        let written = match (&command.op, &command.users) {
            (Some(Op::Put(put)), _) => vec![put],
            (Some(Op::Txn(txn)), _) if self.is_ambiguous(&caller, txn) => return Some("a transaction that lacks a permission"),
            (Some(Op::Txn(txn)), _) => puts(txn),
            (None, Some(Users::AuthChange(AuthChange { change: Some(change) }))) if self.auth.check_admin(&caller).is_ok() => {
                return self.change(change);
            }
            _ => Vec::new(),
        };
        for put in written {
            if let Some(keys) = self.attached.get_mut(&put.lease) {
                keys.insert(Bytes::copy_from_slice(&put.key));
            }
        }
        None
    }

    /// As [`apply`](Self::apply), for a change of users or roles.
    fn change(&mut self, change: &Change) -> Option<&'static str> {
        let has_plain_password = match change {
            Change::UserAdd(add) => !add.password.is_empty() && !add.options.is_some_and(|options| options.no_password),
            Change::UserChangePassword(change) => !change.password.is_empty() && change.hashed_password.is_empty(),
            _ => false,
        };
        // The change is applied to `auth` in any case. A grant fails there with `InvalidAuthMgmt` only if its key range is empty.
        match (change, self.auth.change(change)) {
            _ if has_plain_password => Some("a password in plain text"),
            (Change::RoleGrantPermission(_), Err(ApplyError::InvalidAuthMgmt)) if !self.is_strict => Some("the grant of an empty range"),
            _ => None,
        }
    }

    /// Whether earlier releases, whose permission check was incomplete, permit a Txn that later ones may deny.
    fn is_ambiguous(&self, caller: &Caller, txn: &TxnRequest) -> bool {
        if self.is_strict || !self.auth.is_enabled() {
            return false;
        }

        // Check what earlier releases checked: neither nested Txns, nor the previous value or the lease of a put. If even that check fails,
        // every release denies the Txn. With `no_leases`, no lease has any keys, so the check of a put's lease always passes.
        let no_leases = Lessor::new(LessorOptions::default());
        let mut lenient = txn.clone();
        for op in lenient.success.iter_mut().chain(&mut lenient.failure) {
            match &mut op.request {
                Some(Request::RequestTxn(_)) => op.request = None,
                Some(Request::RequestPut(put)) => put.prev_kv = false,
                _ => {}
            }
        }
        if self.auth.check_txn(caller, &lenient, &no_leases).is_err() {
            return false;
        }

        // Later releases check everything. A put with a lease then also needs permission to write the other keys of that lease. Those keys
        // are in `attached`, and are checked one by one.
        let leases: BTreeSet<i64> = puts(txn).iter().map(|put| put.lease).collect();
        let mut shared_keys = leases.iter().filter_map(|lease| self.attached.get(lease)).flatten();
        self.auth.check_txn(caller, txn, &no_leases).is_err()
            || shared_keys.any(|key| self.auth.check_put(caller, &PutRequest::new(key.clone(), ""), &no_leases).is_err())
    }
}
