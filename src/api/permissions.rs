//! Identifies the caller of a request from its token or its client certificate.
//!
//! [`admit`] runs before each call on the client port. It usually identifies the caller at once. If a token's signature has to be verified,
//! or this member has to catch up with the log first, it leaves the work to [`identify`], which can wait.
//!
//! Permissions are checked later. Each method of [`Api`] checks its caller itself, so the same rule applies whether a call arrives over the
//! network or from within the process.
//!
//! | request | needs |
//! |---|---|
//! | reads, puts, deletions, Txns, watches | key permissions; checked by [member](crate::member) and [applier](crate::raft::apply) |
//! | leases | any user; to list a lease's keys, or to renew or revoke it, also permission for its keys |
//! | Authenticate, health checks | nothing |
//! | AuthStatus | nothing, but an invalid token is rejected |
//! | Status, MemberList, listing alarms | any user |
//! | UserGet, RoleGet | the role `root`, except to read the caller's own user or one of its roles |
//! | everything else | the role `root` |

use std::sync::Arc;

use http::HeaderMap;
use tonic::Status;

use crate::error::{ApplyError, Result};
use crate::member::{Member, Unidentified};
use crate::state::auth::{Caller, Login};

use super::grpc::{Admission, Credentials};
use super::methods::AUTHENTICATE;
use super::{Api, status};
use crate::net::tls::ClientCertificate;

/// Identifies the caller, at once if that needs no waiting. An invalid token is not rejected here: it yields `Caller::invalid()`, which
/// only the methods that need a user reject. The default `Caller` is anonymous.
pub(super) fn admit(
    member: &Arc<Member>,
    path: &str,
    headers: &HeaderMap,
    certificate: Option<&Arc<ClientCertificate>>,
) -> Result<Admission, Status> {
    let is_enabled = member.machine.is_auth_enabled();
    // The credentials are ignored in three cases:
    // - Authentication is disabled, and this member is the sole voter. It cannot lag, so it knows that for sure.
    // - The call is a login, with which a client may still send its old token.
    // - The call is a health check or reflection, which need no credentials.
    if (!is_enabled && member.leadership.is_sole_voter()) || path == AUTHENTICATE.path || path.starts_with("/grpc.") {
        return Ok(Admission::Admitted(Caller::default()));
    }

    // On a lagging member, authentication may only seem to be disabled. The sign of that is a token from a login that this member has not
    // applied yet.
    let credentials = Credentials::new(headers, certificate);
    if !is_enabled && credentials.unapplied_login(member).is_none() {
        return Ok(Admission::Admitted(Caller::default()));
    }

    // Try to identify the caller without waiting. If the token's signature has to be verified, or this member has to catch up with the log
    // first, return a future instead.
    let can_wait = false;
    match credentials.identify(member, can_wait) {
        // If authentication seems disabled, `Ok` is always the anonymous caller, and cannot be trusted: the check above has found a token
        // from an unapplied login. That case goes to the last arm, which catches up with the log.
        Ok(caller) if is_enabled => Ok(Admission::Admitted(caller)),
        Err(Unidentified::InvalidToken) => Ok(Admission::Admitted(Caller::invalid())),
        _ => {
            let member = member.clone();
            Ok(Admission::Pending(Box::pin(async move { identify(&member, credentials).await.map_err(status) })))
        }
    }
}

/// Identifies the caller from its credentials, waiting as long as necessary.
///
/// # Errors
/// If this member cannot determine the caller. An invalid token is not an error: it yields `Caller::invalid()`.
pub(super) async fn identify(member: &Arc<Member>, credentials: Credentials) -> Result<Caller> {
    let identified = match credentials.unapplied_login(member) {
        // Authentication may have been enabled by an entry that this member has not applied, so catch up before deciding.
        Some(index) if !member.machine.is_auth_enabled() => Err(Unidentified::NotApplied(index)),
        _ => credentials.identify(member, false),
    };
    // Verify on a blocking thread, because the current thread serves all clients, and a client that sends forged tokens could keep it busy.
    let identified = match identified {
        Err(Unidentified::NotVerified) => {
            let verifying = member.clone();
            let credentials = credentials.clone();
            member.blocking(move || credentials.identify(&verifying, true)).await?
        }
        identified => identified,
    };
    match identified {
        Ok(caller) => Ok(caller),
        Err(Unidentified::InvalidToken | Unidentified::NotVerified) => Ok(Caller::invalid()),
        Err(Unidentified::NotApplied(index)) => {
            let token = credentials.token.as_ref().map(|token| token.as_bytes());
            member.users.identify_later(token, credentials.common_name(), index).await
        }
    }
}

impl Credentials {
    /// The log index of the login that issued the token, if this member may not have applied that entry yet. A lagging member may not even
    /// know yet that authentication is enabled.
    fn unapplied_login(&self, member: &Member) -> Option<u64> {
        // A sole voter does not lag. A learner may lag, but has to use its current state: it cannot request a read index to catch up.
        let skips_catch_up = member.leadership.is_sole_voter() || member.leadership.is_learner();
        if skips_catch_up {
            return None;
        }
        member.users.unapplied_login(self.token.as_ref()?.as_bytes())
    }

    /// Identifies the caller from this member's current state, without catching up. Without `can_wait`, a token whose signature has not
    /// been verified before yields `NotVerified`, because verifying would block the thread for milliseconds.
    fn identify(&self, member: &Member, can_wait: bool) -> Result<Caller, Unidentified> {
        member.users.identify(self.token.as_ref().map(|token| token.as_bytes()), self.common_name(), can_wait)
    }

    /// The current caller, for a request on a stream. The token was verified when the stream opened, and the result is cached.
    pub fn caller(&self, member: &Member) -> Result<Caller, ApplyError> {
        // `is_refused` means that the credentials were already invalid when the stream opened, so they are not checked again.
        if self.is_refused && member.machine.is_auth_enabled() {
            return Err(ApplyError::InvalidAuthToken);
        }
        self.identify(member, true).map_err(|_| ApplyError::InvalidAuthToken)
    }
}

impl Api {
    pub(super) fn check_admin(&self, caller: &Caller) -> Result<(), ApplyError> {
        self.member.auth().check_admin(caller)
    }

    /// As [`check_admin`](Self::check_admin), and again after `catch_up`, because this member may have missed a change of the password.
    pub(super) async fn as_current_admin<T>(&self, caller: &Caller, catch_up: impl Future<Output = Result<T>>) -> Result<T> {
        let login = Login::of_user(&caller.user, &self.member.auth());
        self.check_admin(caller)?;
        let outcome = catch_up.await?;
        login.map_or(Ok(()), |login| login.check_admin(&self.member.auth()))?;
        Ok(outcome)
    }

    /// Checks that the caller may manage the cluster by the newest users, which takes a quorum.
    pub(super) async fn confirm_admin(&self, caller: &Caller) -> Result<()> {
        self.as_current_admin(caller, async { if caller.user.is_empty() { Ok(()) } else { self.member.reads.barrier().await } }).await
    }

    pub(super) fn check_known(&self, caller: &Caller) -> Result<(), ApplyError> {
        self.member.auth().check_known(caller)
    }
}
