//! Who calls, and whether they may, as far as that is decided here and not where a command is applied.
//!
//! | request | needs |
//! |---|---|
//! | reads, puts, deletions, Txns, watches | the permission for the keys; checked by the [node](crate::node) and the [applier](crate::raft::apply) |
//! | leases | any user; with `keys`, and to renew or revoke one, the permission for its keys |
//! | Authenticate, health checks | nothing |
//! | AuthStatus | nothing, but no invalid token |
//! | Status, MemberList, listing alarms | any user |
//! | everything else | the role `root` |

use std::sync::Arc;

use http::HeaderMap;
use tonic::Status;

use crate::auth::Caller;
use crate::error::{ApplyError, Result};
use crate::lock::lock;
use crate::node::{Node, Unidentified};
use crate::proto::etcdserverpb::alarm_request::AlarmAction;
use crate::proto::etcdserverpb::{AlarmRequest, LeaseKeepAliveRequest, LeaseTimeToLiveRequest};

use super::grpc::{Admission, Credentials};
use super::{Api, status};

/// The login, for which credentials do not matter: a client may still send its old token.
const AUTHENTICATE: &str = "/etcdserverpb.Auth/Authenticate";

/// Finds out who makes a call. An invalid token is refused only by what needs one.
pub(super) fn admit(node: &Arc<Node>, path: &str, headers: &HeaderMap, certificate: Option<&Arc<str>>) -> Result<Admission, Status> {
    let is_enabled = node.machine.is_auth_enabled();
    if (!is_enabled && node.leadership.is_sole_voter()) || path == AUTHENTICATE || path.starts_with("/grpc.") {
        return Ok(Admission::Admitted(Caller::default()));
    }
    let credentials = Credentials::new(headers, certificate);
    if !is_enabled && credentials.unapplied_login(node).is_none() {
        return Ok(Admission::Admitted(Caller::default()));
    }
    match credentials.identify(node, false) {
        Ok(caller) if is_enabled => Ok(Admission::Admitted(caller)),
        Err(Unidentified::InvalidToken) => Ok(Admission::Admitted(Caller::invalid())),
        _ => {
            let node = node.clone();
            Ok(Admission::Pending(Box::pin(async move { identify(&node, credentials).await.map_err(status) })))
        }
    }
}

/// Finds out who shows these credentials, however long it takes.
///
/// # Errors
/// That this member cannot find out.
pub(super) async fn identify(node: &Arc<Node>, credentials: Credentials) -> Result<Caller> {
    let identified = match credentials.unapplied_login(node) {
        Some(index) if !node.machine.is_auth_enabled() => Err(Unidentified::NotApplied(index)),
        _ => credentials.identify(node, false),
    };
    match identified {
        Ok(caller) => Ok(caller),
        Err(Unidentified::InvalidToken) => Ok(Caller::invalid()),
        // Not on this thread, which serves all clients: one that makes up tokens would keep it busy.
        Err(Unidentified::NotVerified) => {
            let verifying = node.clone();
            Ok(node.blocking(move || credentials.identify(&verifying, true)).await?.unwrap_or_else(|_| Caller::invalid()))
        }
        Err(Unidentified::NotApplied(index)) => {
            let token = credentials.token.as_ref().map(|token| token.as_bytes());
            node.users.identify_later(token, credentials.certificate.as_deref(), index).await
        }
    }
}

impl Credentials {
    /// The log entry with the token's login, if this member may have to catch up with it: it may not know either that authentication is enabled.
    fn unapplied_login(&self, node: &Node) -> Option<u64> {
        let is_up_to_date = node.leadership.is_sole_voter() || node.leadership.is_learner();
        self.token.as_ref().filter(|_| !is_up_to_date).and_then(|token| node.users.unapplied_login(token.as_bytes()))
    }

    fn identify(&self, node: &Node, can_wait: bool) -> Result<Caller, Unidentified> {
        node.users.identify(self.token.as_ref().map(|token| token.as_bytes()), self.certificate.as_deref(), can_wait)
    }

    /// Who it is now, for a request of a stream. Its token was verified when the stream began, and that is remembered.
    pub fn caller(&self, node: &Node) -> Result<Caller, ApplyError> {
        if self.is_refused && node.machine.is_auth_enabled() {
            return Err(ApplyError::InvalidAuthToken);
        }
        self.identify(node, true).map_err(|_| ApplyError::InvalidAuthToken)
    }
}

impl Api {
    pub fn check_admin(&self, caller: &Caller) -> Result<(), ApplyError> {
        self.node.auth().check_admin(caller)
    }

    pub fn check_known(&self, caller: &Caller) -> Result<(), ApplyError> {
        self.node.auth().check_known(caller)
    }

    pub fn check_alarm(&self, caller: &Caller, request: &AlarmRequest) -> Result<(), ApplyError> {
        if request.action == AlarmAction::Get as i32 { self.check_known(caller) } else { self.check_admin(caller) }
    }

    pub(super) fn check_time_to_live(&self, caller: &Caller, request: &LeaseTimeToLiveRequest) -> Result<(), ApplyError> {
        let auth = self.node.auth();
        auth.check_known(caller)?;
        if request.keys { auth.check_lease_read(caller, request.id, &lock(&self.node.machine.lessor)) } else { Ok(()) }
    }

    /// A caller that lists the leases must be permitted to read the keys of all of them.
    pub fn check_leases(&self, caller: &Caller, leases: &[i64]) -> Result<(), ApplyError> {
        let auth = self.node.auth();
        auth.check_known(caller)?;
        if auth.check_admin(caller).is_ok() {
            return Ok(());
        }
        let lessor = lock(&self.node.machine.lessor);
        leases.iter().try_for_each(|lease| auth.check_lease_read(caller, *lease, &lessor))
    }

    pub(super) fn check_keep_alive(&self, credentials: &Credentials, request: &LeaseKeepAliveRequest) -> Result<(), ApplyError> {
        if !self.node.machine.is_auth_enabled() {
            return Ok(());
        }
        let caller = credentials.caller(&self.node)?;
        let auth = self.node.auth();
        auth.check_known(&caller)?;
        auth.check_lease_write(&caller, request.id, &lock(&self.node.machine.lessor))
    }
}
