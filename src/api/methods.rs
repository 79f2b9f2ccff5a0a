//! Every method of etcd's API, with its kind. The kind says whether a client or a proxy may repeat a call, and whether the call only reads.
//! On the server, [`OnlyReads`] restricts callers with read-only credentials to reads.

use http::HeaderName;
use prost::Message;

use super::intercept::{Interceptor, Interference};
use crate::error::ApplyError;
use crate::proto::etcdserverpb::alarm_request::AlarmAction;
use crate::proto::etcdserverpb::{AlarmRequest, CompactionRequest, RangeRequest, TxnRequest};
use crate::proto::internal::auth_change::Change;
use crate::state::mvcc::txn;

/// How to make a call and when to repeat it.
#[derive(Clone, Copy)]
pub(crate) struct CallKind {
    /// The call changes nothing.
    pub is_read: bool,
    /// Executing the call twice has the same effect as executing it once.
    pub is_idempotent: bool,
    /// The call has no timeout.
    pub is_unlimited: bool,
    /// The call needs a leader. A remote client says so in the `hasleader` header, and a member without a leader then rejects the call.
    pub needs_leader: bool,
    /// Only the leader accepts the call.
    pub is_for_leader: bool,
}

const WRITE: CallKind = CallKind { is_read: false, is_idempotent: false, is_unlimited: false, needs_leader: true, is_for_leader: false };
const READ: CallKind = CallKind { is_read: true, is_idempotent: true, ..WRITE };
/// A read that one member serves without contacting other members.
const LOCAL_READ: CallKind = CallKind { needs_leader: false, ..READ };

impl CallKind {
    const fn unlimited(self) -> CallKind {
        CallKind { is_unlimited: true, ..self }
    }

    /// The kind of a read that is either linearizable or local.
    pub const fn linearizable(self, is_linearizable: bool) -> CallKind {
        CallKind { needs_leader: is_linearizable, ..self }
    }

    pub fn of_range(request: &RangeRequest) -> CallKind {
        RANGE.kind.linearizable(!request.serializable)
    }

    pub fn of_txn(request: &TxnRequest) -> CallKind {
        if txn::is_read_only(request) { RANGE.kind.linearizable(!txn::is_serializable(request)) } else { TXN.kind }
    }

    pub fn of_compaction(request: &CompactionRequest) -> CallKind {
        // A physical compaction responds only once the data has been removed, however long that takes.
        CallKind { is_unlimited: request.physical, ..COMPACT.kind }
    }

    pub fn of_alarm(request: &AlarmRequest) -> CallKind {
        if request.action == AlarmAction::Get as i32 { READ } else { ALARM.kind }
    }
}

#[derive(Clone, Copy)]
pub(crate) struct Method {
    pub service: &'static str,
    pub name: &'static str,
    pub path: &'static str,
    /// The kind that is safe to assume for any request. For some methods a particular request has another kind; a Txn, for example, may
    /// only read. See the `of_*` functions of [`CallKind`].
    pub kind: CallKind,
}

impl Method {
    pub const fn with_kind(self, kind: CallKind) -> Method {
        Method { kind, ..self }
    }
}

macro_rules! methods {
    ($($service:literal { $($constant:ident $name:literal: $kind:expr;)* })*) => {
        $($(pub(crate) const $constant: Method =
            Method { service: $service, name: $name, path: concat!("/", $service, "/", $name), kind: $kind };)*)*

        pub(crate) const ALL: &[Method] = &[$($($constant,)*)*];
    };
}

methods! {
    "etcdserverpb.KV" {
        RANGE "Range": READ;
        RANGE_STREAM "RangeStream": READ;
        PUT "Put": WRITE;
        DELETE_RANGE "DeleteRange": WRITE;
        TXN "Txn": WRITE;
        COMPACT "Compact": WRITE;
    }
    "etcdserverpb.Watch" {
        WATCH "Watch": READ.unlimited();
    }
    "etcdserverpb.Lease" {
        LEASE_GRANT "LeaseGrant": WRITE;
        LEASE_REVOKE "LeaseRevoke": WRITE;
        LEASE_KEEP_ALIVE "LeaseKeepAlive": CallKind { is_idempotent: true, ..WRITE };
        LEASE_TIME_TO_LIVE "LeaseTimeToLive": READ;
        LEASE_LEASES "LeaseLeases": LOCAL_READ;
    }
    "etcdserverpb.Cluster" {
        MEMBER_ADD "MemberAdd": WRITE;
        MEMBER_REMOVE "MemberRemove": WRITE;
        MEMBER_UPDATE "MemberUpdate": WRITE;
        MEMBER_LIST "MemberList": LOCAL_READ;
        MEMBER_PROMOTE "MemberPromote": WRITE;
    }
    "etcdserverpb.Maintenance" {
        ALARM "Alarm": WRITE;
        STATUS "Status": LOCAL_READ;
        DEFRAGMENT "Defragment": CallKind { is_read: false, ..LOCAL_READ.unlimited() };
        HASH "Hash": LOCAL_READ.unlimited();
        HASH_KV "HashKV": LOCAL_READ.unlimited();
        SNAPSHOT "Snapshot": LOCAL_READ.unlimited();
        MOVE_LEADER "MoveLeader": CallKind { is_for_leader: true, ..WRITE };
        DOWNGRADE "Downgrade": WRITE;
    }
    "etcdserverpb.Auth" {
        AUTH_ENABLE "AuthEnable": WRITE;
        AUTH_DISABLE "AuthDisable": WRITE;
        AUTH_STATUS "AuthStatus": READ;
        AUTHENTICATE "Authenticate": READ;
        USER_ADD "UserAdd": WRITE;
        USER_GET "UserGet": READ;
        USER_LIST "UserList": READ;
        USER_DELETE "UserDelete": WRITE;
        USER_CHANGE_PASSWORD "UserChangePassword": WRITE;
        USER_GRANT_ROLE "UserGrantRole": WRITE;
        USER_REVOKE_ROLE "UserRevokeRole": WRITE;
        ROLE_ADD "RoleAdd": WRITE;
        ROLE_GET "RoleGet": READ;
        ROLE_LIST "RoleList": READ;
        ROLE_DELETE "RoleDelete": WRITE;
        ROLE_GRANT_PERMISSION "RoleGrantPermission": WRITE;
        ROLE_REVOKE_PERMISSION "RoleRevokePermission": WRITE;
    }
    "v3lockpb.Lock" {
        LOCK "Lock": WRITE.unlimited();
        UNLOCK "Unlock": WRITE;
    }
    "v3electionpb.Election" {
        CAMPAIGN "Campaign": WRITE.unlimited();
        PROCLAIM "Proclaim": WRITE;
        LEADER "Leader": READ;
        OBSERVE "Observe": LOCAL_READ.unlimited();
        RESIGN "Resign": WRITE;
    }
}

/// The methods of the [diagnostics service](super::diagnostics). They are not in [`ALL`], because proxies do not forward them.
pub(crate) const USAGE: Method =
    Method { service: "quorate.Diagnostics", name: "Usage", path: "/quorate.Diagnostics/Usage", kind: LOCAL_READ };
pub(crate) const SAMPLE: Method = Method { name: "Sample", path: "/quorate.Diagnostics/Sample", ..USAGE };

pub(crate) fn of_auth_change(change: &Change) -> Method {
    match change {
        Change::Enable(_) => AUTH_ENABLE,
        Change::Disable(_) => AUTH_DISABLE,
        Change::UserAdd(_) => USER_ADD,
        Change::UserDelete(_) => USER_DELETE,
        Change::UserChangePassword(_) => USER_CHANGE_PASSWORD,
        Change::UserGrantRole(_) => USER_GRANT_ROLE,
        Change::UserRevokeRole(_) => USER_REVOKE_ROLE,
        Change::RoleAdd(_) => ROLE_ADD,
        Change::RoleDelete(_) => ROLE_DELETE,
        Change::RoleGrantPermission(_) => ROLE_GRANT_PERMISSION,
        Change::RoleRevokePermission(_) => ROLE_REVOKE_PERMISSION,
    }
}

/// The header with which the gateway restricts the calls that it makes for a client with read-only credentials.
pub(super) const READ_ONLY_CALLER: HeaderName = HeaderName::from_static("quorate-read-only");

/// Refuses every call that is not known to be a read.
pub(super) struct OnlyReads;

impl Interceptor for OnlyReads {
    fn intercept(&self, path: &str, request: Option<&[u8]>) -> Option<Interference> {
        // `/grpc.` covers health checks and reflection. `request` is `None` for a stream of requests, which is judged by its method alone.
        // `kind` is `None` for an unknown method or an undecodable request, and both are refused.
        let kind = match request {
            _ if path.starts_with("/grpc.") => Some(READ),
            Some(request) if path == TXN.path => TxnRequest::decode(request).ok().map(|request| CallKind::of_txn(&request)),
            Some(request) if path == ALARM.path => AlarmRequest::decode(request).ok().map(|request| CallKind::of_alarm(&request)),
            _ => ALL.iter().chain(&[USAGE, SAMPLE]).find(|method| method.path == path).map(|method| method.kind),
        };
        let refusal = || Interference { error: Some(ApplyError::PermissionDenied.into()), ..Interference::default() };
        kind.is_none_or(|kind| !kind.is_read).then(refusal)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::proto::FILE_DESCRIPTOR_SET;
    use crate::proto::etcdserverpb::PutRequest;

    #[test]
    fn every_method_has_a_kind() {
        let mut declared = BTreeSet::new();
        for file in prost_types::FileDescriptorSet::decode(FILE_DESCRIPTOR_SET).unwrap().file {
            if file.package().starts_with("grpc.") || file.package().starts_with("quorate.") {
                continue;
            }
            for service in &file.service {
                declared.extend(service.method.iter().map(|method| format!("/{}.{}/{}", file.package(), service.name(), method.name())));
            }
        }
        assert_eq!(ALL.iter().map(|method| method.path.to_owned()).collect::<BTreeSet<_>>(), declared);
    }

    #[test]
    fn read_only_callers_make_only_reads() {
        let is_allowed = |path, request: &[u8]| OnlyReads.intercept(path, Some(request)).is_none();
        let nested = TxnRequest::new().then(TxnRequest::new().then(PutRequest::new("key", "")));
        assert!(is_allowed(TXN.path, &TxnRequest::new().then(RangeRequest::key("key")).encode_to_vec()));
        assert!(!is_allowed(TXN.path, &nested.encode_to_vec()));
        assert!(is_allowed(ALARM.path, &[]));
        assert!(!is_allowed(ALARM.path, &AlarmRequest { action: AlarmAction::Activate.into(), ..Default::default() }.encode_to_vec()));
        for path in [PUT.path, DEFRAGMENT.path, LEASE_KEEP_ALIVE.path, LOCK.path, "/quorate.peer.Peer/Propose"] {
            assert!(!is_allowed(path, &[]), "{path}");
        }
    }
}
