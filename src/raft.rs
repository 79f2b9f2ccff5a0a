//! Consensus, built on openraft. This file defines the types of entries, members and votes with which openraft runs, and their encodings.
//!
//! Requests enter as a [`Proposal`] and return as a [`Reply`]. The `member` module also uses openraft directly, for elections,
//! leadership and membership changes.
//!
//! | module | job |
//! |---|---|
//! | [`log`] | stores openraft's log in the segments of the write-ahead log |
//! | [`machine`], [`alarms`], [`members`] | the applied state |
//! | [`apply`] | applies entries to the state |
//! | `long_entry_times` | tells whether this member lags only because an entry takes long to apply |
//! | [`voters`] | the roles and quorums of a membership |
//! | [`config`] | openraft's settings, and the departures from its contracts |
//! | [`network`], [`rpc`] | clients of the other members; Raft's messages, and pipelined appends |
//! | [`commit_notice`] | delays the appends that only announce a commit |
//! | [`transfer`] | snapshots from one member to another |
//! | [`timeline`], [`log_summary`] | the cluster's ancestry across restores; the writes in one copy of its data |
//! | [`restored`] | the initial state of a cluster that is restored from a backup |
//! | `seed` | writes the state and log of a stopped member, for a restore or a conversion from etcd |
//! | `log_dump` | prints the log, for `quorate log` |
//!
//! # One entry, many requests
//! A log entry holds a *batch* of the commands that arrived while the previous entry was being written. It is appended, synced and
//! replicated as a unit, and each command in it gets its own outcome.
//!
//! # Entry encoding
//! One byte for the kind, then a message from `proto/quorate/internal.proto`. The log adds the term, the index and a checksum.
//!
//! | kind | body |
//! |---|---|
//! | 0 | none: a new leader's first entry |
//! | 1 | `Entry`: commands |
//! | 2 | `Membership` |

use std::collections::BTreeSet;
use std::fmt;
use std::sync::{Arc, OnceLock};

use bytes::{BufMut, Bytes, BytesMut};
use openraft::EntryPayload;
use prost::Message;

use crate::error::{ApplyError, Error};
use crate::proto::etcdserverpb::request_op::Request;
use crate::proto::etcdserverpb::{RequestOp, TxnRequest};
use crate::proto::internal;

pub(crate) mod alarms;
pub(crate) mod apply;
mod commit_notice;
pub(crate) mod config;
pub(crate) mod log;
#[cfg(feature = "cli")]
pub mod log_dump;
pub(crate) mod log_summary;
mod long_entry_times;
#[cfg(test)]
mod long_read_tests;
pub(crate) mod machine;
pub(crate) mod members;
pub(crate) mod network;
pub(crate) mod restored;
pub(crate) mod rpc;
pub(crate) mod seed;
#[cfg(test)]
mod storage_tests;
pub(crate) mod timeline;
pub(crate) mod transfer;
pub(crate) mod voters;

/// The type parameters with which this crate instantiates openraft.
#[derive(Debug, Clone, Copy, Default, Eq, PartialEq, Ord, PartialOrd)]
pub(crate) struct TypeConfig {}

impl openraft::RaftTypeConfig for TypeConfig {
    type D = Proposal;
    type R = Vec<Outcome>;
    type NodeId = u64;
    type Node = internal::Member;
    type Term = u64;
    // At most one leader per term, as in the Raft paper and in etcd.
    type LeaderId = openraft::impls::leader_id_std::LeaderId<u64, u64>;
    type Vote = openraft::impls::Vote<Self::LeaderId>;
    type Membership = Membership;
    type MembershipEdit = openraft::ChangeMembers<u64, internal::Member>;
    type Payload = Payload;
    type Entry = openraft::Entry<<Self::LeaderId as openraft::vote::RaftLeaderId>::Committed, Self::Payload>;
    type AsyncRuntime = crate::runtime::environment::Runtime;
    type Responder<T>
        = Callback<T>
    where
        T: openraft::OptionalSend + 'static;
    type Batch<T>
        = openraft::impls::InlineBatch<T>
    where
        T: openraft::OptionalSend + 'static;
    type ErrorSource = openraft::impls::BoxedErrorSource;
}

pub(crate) type LogId = openraft::alias::LogIdOf<TypeConfig>;
pub(crate) type Vote = openraft::alias::VoteOf<TypeConfig>;
pub(crate) type Payload = EntryPayload<Proposal, Membership>;
pub(crate) type RaftEntry = openraft::alias::EntryOf<TypeConfig>;
pub(crate) type Membership = openraft::Membership<u64, internal::Member>;
pub(crate) type StoredMembership = openraft::alias::StoredMembershipOf<TypeConfig>;
pub(crate) type SnapshotMeta = openraft::alias::SnapshotMetaOf<TypeConfig>;
pub(crate) type Raft = openraft::Raft<TypeConfig, apply::Applier>;

/// A batch of commands on its way through the log. Cheap to clone: the log's cache, the appends and the applier share it.
#[derive(Clone)]
pub(crate) struct Proposal(Arc<SharedProposal>);

struct SharedProposal {
    commands: Vec<internal::Command>,
    /// The entry's payload, which is encoded once for the log and all members.
    encoded: OnceLock<Bytes>,
    /// Set only in a [placeholder](log#placeholders).
    source: Option<log::UnreadBatch>,
}

impl Proposal {
    pub fn new(commands: Vec<internal::Command>) -> Proposal {
        Proposal(Arc::new(SharedProposal { commands, encoded: OnceLock::new(), source: None }))
    }

    fn placeholder(source: log::UnreadBatch) -> Proposal {
        Proposal(Arc::new(SharedProposal { commands: Vec::new(), encoded: OnceLock::new(), source: Some(source) }))
    }

    pub fn commands(&self) -> &[internal::Command] {
        &self.0.commands
    }

    /// The approximate memory of the decoded commands, without their keys and values, which are part of the payload.
    pub fn decoded_bytes(&self) -> usize {
        fn ops_of(txn: &TxnRequest) -> usize {
            let branches = txn.success.iter().chain(&txn.failure).map(|op| match &op.request {
                Some(Request::RequestTxn(nested)) => 1 + ops_of(nested),
                _ => 1,
            });
            txn.compare.len() + branches.sum::<usize>()
        }

        let txn_ops = |command: &internal::Command| match &command.op {
            Some(internal::command::Op::Txn(txn)) => ops_of(txn),
            _ => 0,
        };
        size_of_val(self.commands()) + self.commands().iter().map(txn_ops).sum::<usize>() * size_of::<RequestOp>()
    }

    /// The entry's payload. The first call encodes it.
    pub fn encoded(&self) -> Bytes {
        self.0.encoded.get_or_init(|| self.encode()).clone()
    }

    /// Encodes the kind byte, followed by the commands as field 1 of an `internal::Entry`, without constructing that message.
    fn encode(&self) -> Bytes {
        debug_assert!(self.0.source.is_none(), "a placeholder must be neither stored nor replicated");
        let mut out = BytesMut::with_capacity(1 + prost::encoding::message::encoded_len_repeated(1, self.commands()));
        out.put_u8(kind::COMMANDS);
        prost::encoding::message::encode_repeated(1, self.commands(), &mut out);
        out.freeze()
    }
}

impl PartialEq for Proposal {
    fn eq(&self, other: &Proposal) -> bool {
        self.commands() == other.commands()
    }
}

// openraft prints payloads in its log lines, so omit the commands to keep client data out of the logs.
impl fmt::Debug for Proposal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} commands", self.commands().len())
    }
}

impl fmt::Display for Proposal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self, f)
    }
}

/// The result of one command: a response, or one of etcd's errors.
pub(crate) type Outcome = Result<Reply, ApplyError>;

/// A metadata change: the key and its new value, or `None` to delete it.
type StoredChange = (Vec<u8>, Option<Bytes>);

/// The response to a command, with only the revision in its header. This is the protobuf enum in which a leader answers a forwarded
/// command, so it also has variants for failures: `Refused`, `NotLeader` and `Unknown`. The applier never returns those. It reports a
/// failure as an [`ApplyError`].
pub(crate) use crate::proto::peer::proposed::Outcome as Reply;

/// The reply to a command that has nothing to return, such as a change to the users or to the timeline. It reuses an empty variant of
/// [`Reply`], because a new variant would break programs that match that enum exhaustively.
pub(crate) const DONE: Reply = Reply::MemberAttributes(crate::proto::peer::Nothing {});

/// Called once with the result of a proposal, on the task in which openraft completes the proposal.
pub(crate) struct Callback<T>(pub Box<dyn FnOnce(T) + Send>);

impl<T: openraft::OptionalSend + 'static> openraft::raft::responder::Responder<TypeConfig, T> for Callback<T> {
    fn on_complete(self, result: T) {
        (self.0)(result);
    }
}

/// First byte of an entry's payload. These values are frozen, because existing logs on disk contain them.
mod kind {
    pub const BLANK: u8 = 0;
    pub const COMMANDS: u8 = 1;
    pub const MEMBERSHIP: u8 = 2;
}

/// Encodes a payload for the log.
pub(crate) fn encode_payload(payload: &Payload) -> Bytes {
    match payload {
        EntryPayload::Blank => Bytes::from_static(&[kind::BLANK]),
        EntryPayload::Normal(proposal) => proposal.encoded(),
        EntryPayload::Membership(membership) => {
            let mut out = vec![kind::MEMBERSHIP];
            membership_to_proto(membership).encode_raw(&mut out);
            out.into()
        }
    }
}

/// Decodes the output of [`encode_payload`]. Keys and values refer to the given buffer instead of being copied.
///
/// # Errors
/// Returns a message if the payload is malformed. The caller adds the entry's index.
pub(crate) fn decode_payload(encoded: Bytes) -> Result<Payload, String> {
    let kind = *encoded.first().ok_or("the entry has no kind byte")?;
    let bytes = encoded.slice(1..);
    match kind {
        kind::BLANK => Ok(EntryPayload::Blank),
        kind::COMMANDS => {
            let commands = internal::Entry::decode(bytes).map_err(|err| err.to_string())?.commands;
            Ok(EntryPayload::Normal(Proposal(Arc::new(SharedProposal { commands, encoded: encoded.into(), source: None }))))
        }
        kind::MEMBERSHIP => {
            let membership = internal::Membership::decode(bytes).map_err(|err| err.to_string())?;
            Ok(EntryPayload::Membership(membership_from_proto(membership)?))
        }
        kind => Err(format!("unknown entry kind {kind}")),
    }
}

pub(crate) fn membership_to_proto(membership: &Membership) -> internal::Membership {
    internal::Membership {
        configs: membership.get_joint_config().iter().map(|ids| internal::VoterSet { ids: ids.iter().copied().collect() }).collect(),
        members: membership.nodes().map(|(id, member)| (*id, member.clone())).collect(),
    }
}

fn membership_from_proto(membership: internal::Membership) -> Result<Membership, String> {
    let configs: Vec<BTreeSet<u64>> = membership.configs.into_iter().map(|set| set.ids.into_iter().collect()).collect();
    Membership::new(configs, membership.members).map_err(|err| err.to_string())
}

pub(crate) fn log_id_to_proto(log_id: LogId) -> internal::LogId {
    internal::LogId { term: *log_id.leader_id, index: log_id.index }
}

pub(crate) fn log_id_from_proto(id: internal::LogId) -> LogId {
    log_id(id.term, id.index)
}

pub(crate) fn vote_to_proto(vote: &Vote) -> internal::Vote {
    internal::Vote { term: vote.leader_id.term, node: vote.leader_id.voted_for, committed: vote.committed }
}

pub(crate) fn vote_from_proto(vote: internal::Vote) -> Vote {
    if vote.committed { Vote::new_committed(vote.term, vote.node) } else { Vote::new(vote.term, vote.node) }
}

pub(crate) fn log_id(term: u64, index: u64) -> LogId {
    LogId::new(openraft::vote::leader_id_std::CommittedLeaderId::new(term), index)
}

pub(crate) fn stored_membership_to_proto(stored: &StoredMembership) -> internal::StoredMembership {
    internal::StoredMembership { log_id: stored.log_id().map(log_id_to_proto), membership: Some(membership_to_proto(stored.membership())) }
}

pub(crate) fn stored_membership_from_proto(stored: internal::StoredMembership) -> Result<StoredMembership, String> {
    let log_id = stored.log_id.map(log_id_from_proto);
    Ok(StoredMembership::new(log_id, membership_from_proto(stored.membership.unwrap_or_default())?))
}

/// Converts an error to the type that openraft expects from its storage.
pub(crate) fn to_io(err: Error) -> std::io::Error {
    std::io::Error::other(err)
}
