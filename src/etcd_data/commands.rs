//! Translates between the requests in etcd's log and quorate's commands, in both directions.
//!
//! etcd checks alarms, such as NOSPACE, when it applies an entry, whereas quorate checks them before it proposes one. So etcd's log holds
//! requests that etcd rejected, but that quorate would apply. The translation tracks the [`Alarms`] along the log, and drops the requests
//! that every etcd release rejects.

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use prost::Message;
use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field};

use super::members::ConfChange;
use super::records::V2Request;
use crate::proto::etcdserverpb::alarm_request::AlarmAction;
use crate::proto::etcdserverpb::request_op::Request;
use crate::proto::etcdserverpb::{
    AlarmMember, AlarmRequest, AlarmType, AuthDisableRequest, AuthEnableRequest, AuthRoleAddRequest, AuthRoleDeleteRequest,
    AuthRoleGrantPermissionRequest, AuthRoleRevokePermissionRequest, AuthUserAddRequest, AuthUserChangePasswordRequest,
    AuthUserDeleteRequest, AuthUserGrantRoleRequest, AuthUserRevokeRoleRequest, CompactionRequest, DeleteRangeRequest, LeaseCheckpoint,
    LeaseGrantRequest, LeaseRevokeRequest, PutRequest, TxnRequest,
};
use crate::proto::internal::auth_change::Change;
use crate::proto::internal::command::{Op, Users};
use crate::proto::internal::{AuthChange, Command, LeaseCheckpoints};
use crate::raft::apply::FROM_ETCD;
use crate::state::auth::Caller;

/// Maximum number of comparisons and operations in one Txn, including nested ones. The limit bounds the memory: an item of two bytes in the
/// file can need more than a hundred bytes once it is decoded. etcd's default limit is 128 for each list.
const TXN_ITEMS_MAX: usize = 1 << 19;

/// The depth at which prost stops decoding.
const NESTING_MAX: usize = 100;

/// Protobuf field numbers: of `txn` in `InternalRaftRequest`, of `request_txn` in `RequestOp`, and of `compare` in `TxnRequest`.
const REQUEST_TXN: u32 = 6;
const OP_TXN: u32 = 4;
const TXN_COMPARE: u32 = 1;

/// The user who made a request.
#[derive(Clone, PartialEq, Message)]
struct Header {
    #[prost(string, tag = "2")]
    username: String,
    #[prost(uint64, tag = "3")]
    auth_revision: u64,
}

#[derive(Clone, PartialEq, Message)]
struct ClusterVersion {
    #[prost(string, tag = "1")]
    version: String,
}

#[derive(Clone, PartialEq, Message)]
struct Checkpoints {
    #[prost(message, repeated, tag = "1")]
    checkpoints: Vec<LeaseCheckpoint>,
}

/// The subset of etcd's `InternalRaftRequest` that affects imported state.
#[derive(Clone, PartialEq, Message)]
struct InternalRequest {
    #[prost(message, optional, tag = "100")]
    header: Option<Header>,
    #[prost(message, optional, tag = "4")]
    put: Option<PutRequest>,
    #[prost(message, optional, tag = "5")]
    delete_range: Option<DeleteRangeRequest>,
    #[prost(message, optional, tag = "6")]
    txn: Option<TxnRequest>,
    #[prost(message, optional, tag = "7")]
    compaction: Option<CompactionRequest>,
    #[prost(message, optional, tag = "8")]
    lease_grant: Option<LeaseGrantRequest>,
    #[prost(message, optional, tag = "9")]
    lease_revoke: Option<LeaseRevokeRequest>,
    #[prost(message, optional, tag = "10")]
    alarm: Option<AlarmRequest>,
    #[prost(message, optional, tag = "11")]
    lease_checkpoint: Option<Checkpoints>,
    #[prost(message, optional, tag = "1000")]
    auth_enable: Option<AuthEnableRequest>,
    #[prost(message, optional, tag = "1011")]
    auth_disable: Option<AuthDisableRequest>,
    #[prost(message, optional, tag = "1100")]
    user_add: Option<AuthUserAddRequest>,
    #[prost(message, optional, tag = "1101")]
    user_delete: Option<AuthUserDeleteRequest>,
    #[prost(message, optional, tag = "1103")]
    user_change_password: Option<AuthUserChangePasswordRequest>,
    #[prost(message, optional, tag = "1104")]
    user_grant_role: Option<AuthUserGrantRoleRequest>,
    #[prost(message, optional, tag = "1105")]
    user_revoke_role: Option<AuthUserRevokeRoleRequest>,
    #[prost(message, optional, tag = "1200")]
    role_add: Option<AuthRoleAddRequest>,
    #[prost(message, optional, tag = "1201")]
    role_delete: Option<AuthRoleDeleteRequest>,
    #[prost(message, optional, tag = "1203")]
    role_grant_permission: Option<AuthRoleGrantPermissionRequest>,
    #[prost(message, optional, tag = "1204")]
    role_revoke_permission: Option<AuthRoleRevokePermissionRequest>,
    #[prost(message, optional, tag = "1300")]
    cluster_version: Option<ClusterVersion>,
}

/// The content of an entry.
pub(crate) enum Payload {
    /// No effect: the entry is empty, etcd rejected it because of an alarm, or it concerns state that is not converted.
    Blank,
    Command(Box<Command>),
    ConfChange(ConfChange),
    /// A request to etcd's old v2 store, in which etcd 3.5 also keeps member attributes and the cluster version.
    V2(V2Request),
    ClusterVersion(String),
}

/// The alarms at some point of a log.
#[derive(Clone, Default)]
pub(crate) struct Alarms(pub Vec<AlarmMember>);

impl Alarms {
    pub(super) fn apply(&mut self, request: &AlarmRequest) {
        let alarm = AlarmMember { member_id: request.member_id, alarm: request.alarm };
        self.0.retain(|raised| *raised != alarm);
        if request.action == AlarmAction::Activate as i32 {
            self.0.push(alarm);
        }
    }

    fn has(&self, alarm: AlarmType) -> bool {
        self.0.iter().any(|raised| raised.alarm == alarm as i32)
    }

    /// Whether every etcd release rejects an operation because of these alarms. CORRUPT rejects all six kinds of operation below, and
    /// NOSPACE those that take space. Puts in nested transactions do not count here: see [`may_reject`](Self::may_reject).
    fn must_reject(&self, op: &Op) -> bool {
        let takes_space = match op {
            Op::Put(_) | Op::LeaseGrant(_) => true,
            Op::Txn(txn) => requests(txn).any(|request| matches!(request, Request::RequestPut(_))),
            Op::DeleteRange(_) | Op::Compaction(_) | Op::LeaseRevoke(_) => false,
            _ => return false,
        };
        self.has(AlarmType::Corrupt) || (takes_space && self.has(AlarmType::Nospace))
    }

    /// Whether at least one etcd release rejects an operation because of these alarms. Before 3.5.33, 3.6.14 and 3.7.1, etcd overlooked the
    /// puts of nested transactions under NOSPACE.
    pub fn may_reject(&self, op: &Op) -> bool {
        self.must_reject(op) || (self.has(AlarmType::Nospace) && matches!(op, Op::Txn(txn) if !puts(txn).is_empty()))
    }
}

/// The requests in both branches of a Txn.
fn requests(txn: &TxnRequest) -> impl Iterator<Item = &Request> {
    txn.success.iter().chain(&txn.failure).filter_map(|op| op.request.as_ref())
}

/// The puts in both branches of a Txn, including nested ones.
pub(super) fn puts(txn: &TxnRequest) -> Vec<&PutRequest> {
    let found = requests(txn).flat_map(|request| match request {
        Request::RequestPut(put) => vec![put],
        Request::RequestTxn(nested) => puts(nested),
        _ => Vec::new(),
    });
    found.collect()
}

/// Decodes the data of an entry that is not a membership change, and updates `alarms` if the entry raises or clears one. `term` is the term
/// of the entry that will hold the command. A lease checkpoint must carry that term, because quorate ignores a checkpoint from another
/// term.
///
/// # Errors
/// Returns a message if the data is malformed or too large.
pub(super) fn decode_command(data: Bytes, term: u64, alarms: &mut Alarms) -> Result<Payload, String> {
    if let Some(request) = V2Request::parse(&data) {
        return Ok(Payload::V2(request));
    }
    // Check the size of a Txn first, because decoding a huge one could exhaust the memory.
    let mut items = 0;
    for_each_message(&data, &mut |tag, txn| if tag == REQUEST_TXN { count_items(txn, 0, &mut items) } else { Ok(()) })?;
    let mut request = InternalRequest::decode(data).map_err(|err| err.to_string())?;
    if let Some(ClusterVersion { version }) = request.cluster_version.take() {
        return Ok(Payload::ClusterVersion(version));
    }
    Ok(command(request, term, alarms).map_or(Payload::Blank, |command| Payload::Command(command.into())))
}

/// Adds the number of comparisons and operations in an encoded Txn to `items`, without decoding it.
fn count_items(txn: &[u8], depth: usize, items: &mut usize) -> Result<(), String> {
    for_each_message(txn, &mut |tag, item| {
        *items += 1;
        if *items > TXN_ITEMS_MAX || depth > NESTING_MAX {
            return Err(format!("a transaction has more than {TXN_ITEMS_MAX} comparisons and operations, or is nested too deeply"));
        }
        if tag == TXN_COMPARE {
            return Ok(());
        }
        for_each_message(item, &mut |tag, nested| if tag == OP_TXN { count_items(nested, depth + 1, items) } else { Ok(()) })
    })
}

/// Visits the number and the content of each length-delimited field of a message.
fn for_each_message(mut rest: &[u8], visit: &mut dyn FnMut(u32, &[u8]) -> Result<(), String>) -> Result<(), String> {
    while !rest.is_empty() {
        let (tag, wire_type) = decode_key(&mut rest).map_err(|err| err.to_string())?;
        if wire_type != WireType::LengthDelimited {
            skip_field(wire_type, tag, &mut rest, DecodeContext::default()).map_err(|err| err.to_string())?;
            continue;
        }
        let length = decode_varint(&mut rest).map_err(|err| err.to_string())?;
        let content = usize::try_from(length).ok().and_then(|length| rest.split_off(..length));
        visit(tag, content.ok_or("a field is longer than its message")?)?;
    }
    Ok(())
}

/// Converts a request to the command that etcd applied, and updates `alarms`. `None` if etcd rejected it because of an alarm, or if it is
/// not imported.
fn command(request: InternalRequest, term: u64, alarms: &mut Alarms) -> Option<Command> {
    let caller = request.header.filter(|header| !header.username.is_empty());
    let caller = caller.map(|header| Caller::user(header.username, header.auth_revision));
    // At most one of the request's operation fields is set, so the order of the checks and of the `or` chains below does not matter.
    if let Some(alarm) = request.alarm {
        if alarm.action == AlarmAction::Get as i32 {
            return None;
        }
        alarms.apply(&alarm);
        return Some(Command { op: Some(Op::Alarm(alarm)), ..Command::default() });
    }
    if let Some(Checkpoints { checkpoints }) = request.lease_checkpoint {
        let checkpoints = LeaseCheckpoints { term, checkpoints };
        return Some(Command { op: Some(Op::LeaseCheckpoints(checkpoints)), ..Command::default() });
    }

    let op = request.put.map(Op::Put).or(request.delete_range.map(Op::DeleteRange)).or(request.txn.map(Op::Txn));
    let op = op.or(request.compaction.map(Op::Compaction)).or(request.lease_grant.map(Op::LeaseGrant));
    if let Some(op) = op.or(request.lease_revoke.map(Op::LeaseRevoke)) {
        // The special command id `FROM_ETCD` exempts a Txn or DeleteRange from quorate's limits, because etcd may already have acknowledged
        // the request.
        let id = if matches!(op, Op::Txn(_) | Op::DeleteRange(_)) { FROM_ETCD } else { 0 };
        return (!alarms.must_reject(&op)).then(|| Command { id, op: Some(op), caller, ..Command::default() });
    }

    let change = request.auth_enable.map(Change::Enable).or(request.auth_disable.map(Change::Disable));
    let change = change.or(request.user_add.map(|mut request| {
        request.hashed_password = decode_hash(&request.hashed_password);
        Change::UserAdd(request)
    }));
    let change = change.or(request.user_change_password.map(|mut request| {
        request.hashed_password = decode_hash(&request.hashed_password);
        Change::UserChangePassword(request)
    }));
    let change = change.or(request.user_delete.map(Change::UserDelete)).or(request.user_grant_role.map(Change::UserGrantRole));
    let change = change.or(request.user_revoke_role.map(Change::UserRevokeRole)).or(request.role_add.map(Change::RoleAdd));
    let change = change.or(request.role_delete.map(Change::RoleDelete));
    let change = change.or(request.role_grant_permission.map(Change::RoleGrantPermission));
    let change = change.or(request.role_revoke_permission.map(Change::RoleRevokePermission))?;
    Some(Command { users: Some(Users::AuthChange(AuthChange { change: Some(change) })), caller, ..Command::default() })
}

/// Decodes a password hash, which etcd's WAL stores in base64. A malformed hash becomes the empty string.
fn decode_hash(hash: &str) -> String {
    BASE64_STANDARD.decode(hash).ok().and_then(|hash| String::from_utf8(hash).ok()).unwrap_or_default()
}

/// Encodes a command that has succeeded as the data of an entry for etcd. Returns `None` for a command that etcd can do without, such as a
/// lease checkpoint.
///
/// The request is made by `root`, at an auth revision that is never outdated, so that etcd's permission checks cannot change the outcome.
pub(crate) fn encode_command(command: Command) -> Option<Bytes> {
    let header = Header { username: "root".into(), auth_revision: u64::MAX };
    let mut request = InternalRequest { header: Some(header), ..InternalRequest::default() };
    match (command.op, command.users) {
        (Some(Op::Put(put)), _) => request.put = Some(put),
        (Some(Op::DeleteRange(delete)), _) => request.delete_range = Some(delete),
        (Some(Op::Txn(txn)), _) => request.txn = Some(txn),
        (Some(Op::Compaction(compaction)), _) => request.compaction = Some(compaction),
        (Some(Op::LeaseGrant(grant)), _) => request.lease_grant = Some(grant),
        (Some(Op::LeaseRevoke(revoke)), _) => request.lease_revoke = Some(revoke),
        (Some(Op::Alarm(alarm)), _) => request.alarm = Some(alarm),
        (None, Some(Users::AuthChange(AuthChange { change: Some(change) }))) => match change {
            Change::Enable(enable) => request.auth_enable = Some(enable),
            Change::Disable(disable) => request.auth_disable = Some(disable),
            Change::UserAdd(mut add) => {
                add.hashed_password = BASE64_STANDARD.encode(&add.hashed_password);
                request.user_add = Some(add);
            }
            Change::UserChangePassword(mut change) => {
                change.hashed_password = BASE64_STANDARD.encode(&change.hashed_password);
                request.user_change_password = Some(change);
            }
            Change::UserDelete(delete) => request.user_delete = Some(delete),
            Change::UserGrantRole(grant) => request.user_grant_role = Some(grant),
            Change::UserRevokeRole(revoke) => request.user_revoke_role = Some(revoke),
            Change::RoleAdd(add) => request.role_add = Some(add),
            Change::RoleDelete(delete) => request.role_delete = Some(delete),
            Change::RoleGrantPermission(grant) => request.role_grant_permission = Some(grant),
            Change::RoleRevokePermission(revoke) => request.role_revoke_permission = Some(revoke),
        },
        _ => return None,
    }
    Some(request.encode_to_vec().into())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn field(tag: u32, content: &[u8]) -> Vec<u8> {
        let mut encoded = Vec::new();
        prost::encoding::bytes::encode(tag, &content.to_vec(), &mut encoded);
        encoded
    }

    fn decode(txn: &[u8]) -> Result<Payload, String> {
        decode_command(field(REQUEST_TXN, txn).into(), 1, &mut Alarms::default())
    }

    #[test]
    fn transactions_are_bounded_before_they_are_decoded() {
        let empty_ops = |count| field(2, b"").repeat(count);
        assert!(matches!(decode(&empty_ops(100_000)), Ok(Payload::Command(_))));
        let nested = field(3, &field(OP_TXN, &empty_ops(TXN_ITEMS_MAX / 2))).repeat(2);
        for txn in [empty_ops(TXN_ITEMS_MAX + 1), field(TXN_COMPARE, b"").repeat(TXN_ITEMS_MAX + 1), nested] {
            assert!(decode(&txn).is_err_and(|what| what.contains("more than")));
        }
        let deep = (0..2000).fold(Vec::new(), |txn, _| field(2, &field(OP_TXN, &txn)));
        assert!(decode(&deep).is_err_and(|what| what.contains("nested")));
    }

    #[test]
    fn commands_and_password_hashes_round_trip() {
        let hash = "$2a$04$hash";
        let ops = [
            Op::DeleteRange(DeleteRangeRequest::key("a")),
            Op::Txn(TxnRequest::new().then(PutRequest::new("a", ""))),
            Op::Compaction(CompactionRequest { revision: 2, ..Default::default() }),
        ];
        let changes = [
            Change::Enable(AuthEnableRequest {}),
            Change::Disable(AuthDisableRequest {}),
            Change::UserAdd(AuthUserAddRequest { name: "anna".into(), hashed_password: hash.into(), ..Default::default() }),
            Change::UserChangePassword(AuthUserChangePasswordRequest { hashed_password: hash.into(), ..Default::default() }),
            Change::UserDelete(Default::default()),
            Change::UserGrantRole(Default::default()),
            Change::UserRevokeRole(Default::default()),
            Change::RoleAdd(Default::default()),
            Change::RoleDelete(Default::default()),
            Change::RoleGrantPermission(Default::default()),
            Change::RoleRevokePermission(Default::default()),
        ];
        let users = changes.map(|change| (None, Some(Users::AuthChange(AuthChange { change: Some(change) }))));

        for (op, users) in ops.map(|op| (Some(op), None)).into_iter().chain(users) {
            let data = encode_command(Command { op: op.clone(), users: users.clone(), ..Command::default() }).unwrap();
            let Ok(Payload::Command(decoded)) = decode_command(data, 1, &mut Alarms::default()) else { panic!("no command") };
            assert_eq!((&decoded.op, &decoded.users), (&op, &users));
        }
    }
}
