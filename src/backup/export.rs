//! Turns the data directory of a stopped member into etcd's, with the same cluster and member IDs. quorate's files are
//! [kept](crate::storage::replace) in a subdirectory.
//!
//! Like the [conversion](crate::etcd_data) from etcd, the export keeps Raft's state, so that each member can be exported on its own. The
//! committed entries become etcd's database. The later ones become WAL entries of the same terms, which etcd's next leader commits or
//! replaces.
//!
//! [`export`] takes these steps:
//!
//! 1. It applies the committed entries to a temporary copy of the state, and writes the result as etcd's database.
//! 2. It applies each uncommitted entry to the same copy, and appends the requests that had an effect to etcd's WAL.
//! 3. It puts etcd's files in the place of quorate's.
//!
//! # Indexes
//! A quorate entry is a batch, but etcd needs an entry for each request. So each quorate entry maps to a run of etcd indexes, or *slots*,
//! by a rule that all members apply alike: the run ends at `index * SLOTS + revision`, where `revision` is the store's revision after the
//! entry. That leaves a slot for each request that creates a revision, and [`SLOTS`] (16) more for others, such as lease grants. Unused
//! slots are filled with empty entries. In this example entry 7 is committed, and entries 8 and 9 are not:
//!
//! ```text
//! quorate entry    7                   8: put, put, grant                 9: failed txn
//! revision after   50                  52                                 52
//! ends at          7 * 16 + 50 = 162   8 * 16 + 52 = 180                  9 * 16 + 52 = 196
//! in etcd          the database        163..165 requests, the rest empty  181..196 empty
//! ```
//!
//! # Invariants
//! - Two logs match at an etcd index if, and only if, they matched at the quorate entry that maps to this index. So etcd elects a member
//!   that quorate could have elected, and that member has every acknowledged write.
//! - A member that was never converted to quorate lacks the writes made under quorate, but it cannot win etcd's election. That is because
//!   the export requires a majority of the voters to have run quorate. Their exported logs are ahead of that member's log, which keeps its
//!   old, smaller indexes, so they refuse to vote for it.
//! - An uncommitted request is written only if it succeeds when applied here. If etcd might still reject it, because of an alarm, the
//!   export is refused.

use std::io::Write;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use openraft::EntryPayload;

use super::offline::{OfflineState, Replay, entries_from, scratch_dir};
use super::owner::Owner;
use crate::error::{Error, Result};
use crate::etcd_data::{
    Alarms, DATABASE, EtcdDirectory, EtcdLogWriter, EtcdMembers, EtcdPosition, encode_command, linked_log, segments, write_snap_file,
};
use crate::proto::etcdserverpb::alarm_request::AlarmAction;
use crate::proto::etcdserverpb::response_op::Response;
use crate::proto::etcdserverpb::{AlarmMember, AlarmRequest, LeaseGrantRequest, LeaseRevokeRequest, TxnResponse};
use crate::proto::internal::Command;
use crate::proto::internal::command::Op;
use crate::raft::machine::StateMachine;
use crate::raft::transfer::etcd::{EtcdSnapshotWriter, RaftMetadata};
use crate::raft::voters::is_voter;
use crate::raft::{RaftEntry, Reply, log, vote_to_proto};
use crate::storage::dir::{self, Identity};
use crate::storage::replace::{MEMBER, finish_interrupted, free_names, replace_member};
use crate::storage::wal::{self, Wal};
use crate::storage::{files, kind, log_dir};
use crate::util::sync::lock;

/// The number of etcd indexes that each entry gets, in addition to one for each revision that it creates.
const SLOTS: u64 = 16;

/// The remedy if the log's uncommitted entries cannot be exported.
const COMMIT_FIRST: &str = "start the members that are not exported yet, stop the clients, and stop the members with SIGTERM. If a majority \
                            is exported already, replace this member with `etcdctl member remove` and `member add`";

/// The remedy if the move from etcd to quorate may not have been completed. [`COMMIT_FIRST`] continues its last sentence.
const NEVER_SERVED: &str = "the member does not know that a majority has run quorate. If the cluster has never served since the move, put \
                            etcd's files back from `old-<time>` on each converted member. Otherwise";

/// The result of an [`export`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Exported {
    /// The cluster's ID, which is unchanged.
    pub cluster_id: u64,
    /// The member's ID, which is unchanged.
    pub member_id: u64,
    /// The revision at the end of the member's log.
    pub revision: i64,
    /// The size of etcd's database file, which counts against etcd's quota.
    pub database_bytes: u64,
    /// The new location of the previous member, which is an unchanged data directory.
    pub aside: Option<PathBuf>,
}

/// Turns the data directory of a stopped member into that of an etcd member, in place; see the [module docs](self). etcd 3.5 or later then
/// starts on it with the same flags. Export all members of a cluster. Blocks on disk I/O, and needs space for two more copies of the state.
///
/// Returns `None` if the directory is already etcd's, so an interrupted export can be repeated.
///
/// # Errors
/// `Locked` while the member is running; `Format` if it cannot be exported, with the remedy; `Removed`; `Corrupt`; `Io`. These errors leave
/// the member as it was. `Failed` is as for a [restore](super::restore()).
pub fn export(data_dir: impl AsRef<Path>) -> Result<Option<Exported>> {
    let data_dir = data_dir.as_ref();
    kind::refuse_node(data_dir, "take a snapshot with `etcdctl snapshot save`, and restore it with etcdutl (docs/migration.md)")?;
    finish_interrupted(data_dir)?;
    if EtcdDirectory::exists(data_dir) {
        return Ok(None);
    }

    let member = data_dir.join(MEMBER);
    let Some(identity) = dir::identity_in(&member)? else {
        let why = if data_dir.exists() { "it is not the data directory of a standalone member" } else { "it does not exist" };
        return Err(refused(data_dir, why));
    };
    // The new files must belong to the server's user; `owner.give` changes a path's owner to that user. Take the user from `state`, because
    // a volume's top directory may belong to root.
    let owner = Owner::of(&member.join("state"));

    let wal_dir = log_dir::last_used(&member)?;
    let is_default = wal_dir == member.join("wal");
    if !is_default && files::resolved(&wal_dir).starts_with(files::resolved(&member)) {
        return Err(refused(data_dir, "its --wal-dir is within the directory `member`, which an export replaces: move the log first"));
    }

    // The log is outside the member if `--wal-dir` says so, or if the default path is a link. `linked` is the target of that link.
    let linked = if is_default { linked_log(data_dir)? } else { None };
    // `outside` is the log's directory in either case. Replacing the member does not replace that directory, so for a moment it holds both
    // quorate's log and etcd's new WAL. Each program ignores the other's files.
    let outside = if is_default { linked.clone() } else { Some(wal_dir.clone()) };
    // Lock the log too: this data directory may be a copy of one whose member is running on the same log.
    let _log_lock = outside.as_deref().map(|wal| log_dir::lock(&member, wal)).transpose()?;

    let source = ExportedMember { data_dir, identity: &identity, wal_dir: &wal_dir };
    // The closure fills a new, empty directory, which then takes the place of `member`.
    let (revision, aside) = replace_member(data_dir, None, |dir| {
        if let Some(target) = &linked {
            symlink(target, dir.wal()).map_err(|err| Error::io("create the link", dir.wal(), err))?;
        }
        let (revision, segment) = source.write(dir.member(), outside.as_deref().unwrap_or(dir.wal()))?;
        owner.give(dir.member());
        owner.give(&segment);
        files::sync_dir(dir.member()).map(|()| revision)
    })?;

    if let Some(aside) = &aside {
        owner.give(aside);
    }
    if let Some(wal) = &outside {
        // Move quorate's log into a new subdirectory `old-<time>`, which leaves only etcd's WAL.
        let log_aside = free_names(wal).1;
        log_dir::set_log_aside(wal, &log_aside)?;
        owner.give(&log_aside);
    }

    let database_bytes = data_dir.join(DATABASE).metadata().map_or(0, |meta| meta.len());
    Ok(Some(Exported { cluster_id: identity.cluster_id, member_id: identity.member_id, revision, database_bytes, aside }))
}

fn refused(data_dir: &Path, why: &str) -> Error {
    Error::Format { path: data_dir.to_owned(), what: format!("cannot export it, and left it unchanged: {why}") }
}

/// The member that is exported. Its directory is locked.
struct ExportedMember<'a> {
    data_dir: &'a Path,
    identity: &'a Identity,
    wal_dir: &'a Path,
}

impl ExportedMember<'_> {
    /// Writes etcd's files into the directories `target` and `target_wal`. Returns the last revision, and the WAL's file.
    fn write(&self, target: &Path, target_wal: &Path) -> Result<(i64, PathBuf)> {
        let member = self.data_dir.join(MEMBER);
        let log = self.read_log(&member)?;
        let scratch = scratch_dir(target)?;
        let state = OfflineState::open_copy(&member.join("state"), &scratch.path().join("state"))?;
        // `uncommitted` is the index of the first entry that was not applied, if there is one.
        let uncommitted = state.replay(&log, self.wal_dir, Replay::Committed)?;
        let machine = &state.machine;
        let position = self.position(machine)?;

        // `target` is a directory `member`, and `DATABASE` is `member/snap/db`. So `snap_dir` is `snap` within `target`.
        let database = target.with_file_name(DATABASE);
        let snap_dir = database.with_file_name("");
        files::make_dir(&snap_dir)?;
        write_database(machine, &position, &snap_dir)?;
        write_snap_file(&snap_dir, &position)?;

        // An interrupted export may have left a WAL.
        if target_wal.exists() {
            files::move_into(segments(target_wal)?, &free_names(target_wal).1)?;
        }
        let mut wal = EtcdLogWriter::create(target_wal, self.identity.cluster_id, self.identity.member_id, &position)?;
        // The WAL ends with the highest term that the member has seen, in its vote or in any entry. A log id's `leader_id` is its term.
        let mut term = log::vote(&log).map_err(Error::failed)?.map_or(0, |vote| vote_to_proto(&vote).term).max(position.term);
        for entry in uncommitted.into_iter().flat_map(|first| entries_from(&log, first)) {
            let entry = entry?;
            term = term.max(*entry.log_id.leader_id);
            self.translate(&entry, machine, &mut wal)?;
            // Applied entries collect in memory, so write them to the scratch copy now and then.
            state.write_if_due()?;
        }
        Ok((machine.store().revision(), wal.finish(term)?))
    }

    fn read_log(&self, member: &Path) -> Result<Wal> {
        if dir::is_removed(member) {
            return Err(Error::Removed);
        }
        if dir::lost_entries(member)?.is_some() || dir::is_rebuilding(member) {
            return Err(refused(self.data_dir, "the member lacks data that it has acknowledged: start it, and let it catch up"));
        }
        if !log_dir::has_log(self.wal_dir)? {
            return Err(Error::Corrupt { path: self.wal_dir.to_owned(), offset: None, what: "the member's log is missing".into() });
        }
        log_dir::check_owner(self.wal_dir, Some(self.identity.as_log_owner()))?;
        let (log, damage) = wal::readable_part(self.wal_dir);
        damage.map_or(Ok(log), Err)
    }

    /// etcd's index for the last entry that was applied.
    fn mapped_index(&self, machine: &StateMachine) -> Result<u64> {
        let index = machine.applied_log_id().map_or(0, |id| id.index);
        let mapped = index.checked_mul(SLOTS).and_then(|slots| slots.checked_add_signed(machine.store().revision()));
        mapped.filter(|mapped| *mapped < 1 << 63).ok_or_else(|| refused(self.data_dir, "its Raft index is too large: move by snapshot"))
    }

    /// The term, index and members at which etcd's database starts. Refuses a membership that cannot be exported.
    fn position(&self, machine: &StateMachine) -> Result<EtcdPosition> {
        let applied = machine.applied();
        let membership = applied.membership.membership();
        let term = applied.log_id.map_or(0, |id| *id.leader_id);
        // Refuse if nothing was applied (term 0), if this member is not listed, or if the membership is joint.
        if term == 0 || membership.get_node(&self.identity.member_id).is_none() || membership.get_joint_config().len() > 1 {
            return Err(refused(self.data_dir, &format!("the member is joining, or the members are changing: {COMMIT_FIRST}")));
        }

        let known = lock(&machine.members);
        // An incarnation is the random id of a data directory, and only quorate members publish one, through the log. So if any incarnation
        // is known, a quorate leader has committed an entry, and a majority has run quorate.
        if membership.nodes().count() > 1 && membership.nodes().all(|(id, _)| known.incarnation(*id).is_none()) {
            return Err(refused(self.data_dir, &format!("{NEVER_SERVED} {COMMIT_FIRST}")));
        }

        // A member that was added as a voter (`voter_to_be`) may stay a learner until it has caught up. etcd has no such state.
        if let Some((id, _)) = membership.nodes().find(|(id, member)| member.voter_to_be && !is_voter(membership, **id)) {
            return Err(refused(
                self.data_dir,
                &format!("the added member {id:x} has not caught up: start the cluster with it, or remove it"),
            ));
        }

        let mut members = EtcdMembers { removed: known.removed().clone(), ..EtcdMembers::default() };
        for (&id, member) in membership.nodes() {
            let mut member = member.clone();
            if let Some(published) = known.attributes(id) {
                member.name.clone_from(&published.name);
                member.client_urls.clone_from(&published.client_urls);
            }
            members.members.insert(id, member);
        }
        members.learners = members.members.keys().copied().filter(|id| !is_voter(membership, *id)).collect();
        Ok(EtcdPosition { term, index: self.mapped_index(machine)?, members })
    }

    /// Applies an uncommitted entry, and appends the entries that have the same effect in etcd.
    fn translate(&self, entry: &RaftEntry, machine: &StateMachine, wal: &mut EtcdLogWriter) -> Result<()> {
        let cannot =
            |what: &str| refused(self.data_dir, &format!("entry {} is not committed, and {what}: {COMMIT_FIRST}", entry.log_id.index));
        let commands = match &entry.payload {
            EntryPayload::Membership(_) => return Err(cannot("changes the members")),
            EntryPayload::Normal(proposal) => proposal.commands(),
            EntryPayload::Blank => &[],
        };

        let before = machine.alarms();
        let wants_outcomes = true;
        let outcomes = machine.apply_entry(entry, wants_outcomes)?;
        let after = machine.alarms();
        let effective = commands.iter().zip(outcomes).filter_map(|(command, outcome)| effective_command(command, &outcome.ok()?));
        let effective: Vec<Command> = effective.collect();

        // The translation clears alarms first and raises them last. So etcd can reject a request only for an alarm that is active both
        // before and after the entry.
        let lasting = Alarms(before.iter().filter(|alarm| after.contains(alarm)).copied().collect());
        if effective.iter().filter_map(|command| command.op.as_ref()).any(|op| lasting.may_reject(op)) {
            return Err(cannot("writes during an alarm"));
        }

        // Fill the entry's slots with its requests, and the remaining slots with empty entries. `encode_command` drops the commands that
        // etcd can do without, such as lease checkpoints.
        let cleared = alarm_commands(&before, &after, AlarmAction::Deactivate);
        let raised = alarm_commands(&after, &before, AlarmAction::Activate);
        let mut requests = cleared.chain(effective).chain(raised).filter_map(encode_command);
        let end = self.mapped_index(machine)?;
        while wal.last() < end {
            wal.append(*entry.log_id.leader_id, requests.next().unwrap_or_default())?;
        }
        if requests.next().is_some() { Err(cannot(&format!("has more than {SLOTS} changes of leases or users"))) } else { Ok(()) }
    }
}

/// Writes etcd's database. It has no version, so that every etcd from 3.5 on accepts it.
fn write_database(machine: &StateMachine, position: &EtcdPosition, snap_dir: &Path) -> Result<()> {
    let raft = RaftMetadata {
        members: &position.members.list(),
        removed: &position.members.removed,
        position: Some((position.term, position.index)),
        storage_version: None,
    };
    let mut writer = EtcdSnapshotWriter::new(machine.begin_snapshot()?, &raft)?;
    // The closure can return only an I/O error, so keep the writer's own error here.
    let mut failure = None;
    let written = files::write_whole_with(snap_dir, "db", |file| {
        while !writer.is_finished() {
            let mut chunks = writer.step().map_err(|err| std::io::Error::other(failure.insert(err).to_string()))?;
            if writer.is_finished() {
                // Drop the trailing checksum: etcd's snapshots have one, but its database file does not.
                chunks.pop_back();
            }
            chunks.iter().try_for_each(|chunk: &Bytes| file.write_all(chunk))?;
        }
        Ok(())
    });
    failure.map_or(written, Err)
}

/// The command that makes etcd reproduce the effect of a successful `command`. `None` if `command` had no effect, or if it changes an
/// alarm, which [`alarm_commands`] translates instead.
fn effective_command(command: &Command, reply: &Reply) -> Option<Command> {
    let op = match (&command.op, reply) {
        (Some(Op::Alarm(_)), _) => return None,
        (_, Reply::DeleteRange(response)) if response.deleted == 0 => return None,
        (_, Reply::Txn(response)) if !has_written(response) => return None,
        // Use the id and the TTL that were granted, which may differ from the requested ones.
        (_, Reply::LeaseGrant(granted)) => Op::LeaseGrant(LeaseGrantRequest { id: granted.id, ttl: granted.ttl }),
        (Some(Op::LeaseExpiry(expiry)), _) => Op::LeaseRevoke(LeaseRevokeRequest { id: expiry.id }),
        _ => return Some(command.clone()),
    };
    Some(Command { op: Some(op), ..Command::default() })
}

fn has_written(txn: &TxnResponse) -> bool {
    txn.responses.iter().any(|op| match &op.response {
        Some(Response::ResponsePut(_)) => true,
        Some(Response::ResponseDeleteRange(response)) => response.deleted > 0,
        Some(Response::ResponseTxn(nested)) => has_written(nested),
        Some(Response::ResponseRange(_)) | None => false,
    })
}

/// A command for each of `alarms` that is not among `others`.
fn alarm_commands(alarms: &[AlarmMember], others: &[AlarmMember], action: AlarmAction) -> impl Iterator<Item = Command> {
    alarms.iter().filter(|alarm| !others.contains(alarm)).map(move |&AlarmMember { member_id, alarm }| Command {
        op: Some(Op::Alarm(AlarmRequest { action: action.into(), member_id, alarm })),
        ..Command::default()
    })
}

#[cfg(test)]
mod tests;
