//! Logins, changes to users and roles, and identification of callers. The data model is in [`auth`](crate::state::auth).
//!
//! ```text
//! Authenticate {alice, …}   the password is verified here; the login goes through the log, so every member learns the token
//! Put, token of alice       -> Caller {alice, auth revision 7}: permissions are checked when the put is applied
//! ```
//!
//! # Invariants
//! - A password is hashed and verified here, on dedicated threads, and leaves this member only as a hash.

use std::sync::Arc;
use std::time::SystemTime;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use tonic::Code;

use super::context::MemberContext;
use super::login_pacer::LoginPacer;
use super::read_index::ReadIndex;
use super::{Proposer, peer_key};
use crate::error::{ApplyError, Error, Result};
use crate::proto::etcdserverpb::AuthenticateRequest;
use crate::proto::internal::auth_change::Change;
use crate::proto::internal::command::Users as Command;
use crate::proto::internal::{self, AuthChange};
use crate::runtime::environment;
use crate::state::auth::password::PasswordPool;
use crate::state::auth::store::{AuthStore, has_no_password};
use crate::state::auth::tokens::{self, ParsedToken};
use crate::state::auth::{Caller, Login, TokenProvider};
use crate::util::sync::read;

/// Why a caller could not be identified.
pub(crate) enum Unidentified {
    InvalidToken,
    /// The token has a signature that has not been verified yet.
    NotVerified,
    /// This member has not applied the log up to the token's login, which has this log index; 0 for a signed token.
    NotApplied(u64),
}

/// Authenticates callers, and manages users and roles.
pub(crate) struct Users {
    ctx: Arc<MemberContext>,
    proposer: Arc<Proposer>,
    reads: Arc<ReadIndex>,
    passwords: PasswordPool,
    pacer: LoginPacer,
}

impl Users {
    pub(super) fn new(ctx: Arc<MemberContext>, proposer: Arc<Proposer>, reads: Arc<ReadIndex>) -> Arc<Users> {
        if let TokenProvider::Simple { ttl } = &*ctx.options.users.tokens {
            ctx.machine.tokens.set_ttl(*ttl);
        }
        let runtime = ctx.runtime.clone();
        let passwords = PasswordPool::new(move |work| environment::spawn_blocking(&runtime, work));
        Arc::new(Users { ctx, proposer, reads, passwords, pacer: LoginPacer::default() })
    }

    // ---- Identifying callers

    /// Identifies the caller by its token, or else by the name in its certificate. The caller is anonymous if it has neither, or if
    /// authentication is disabled.
    ///
    /// # Errors
    /// `InvalidToken`; `NotApplied` if this member has yet to apply the token's login; `NotVerified` if `can_wait` is false and the token's
    /// signature has yet to be checked, which takes milliseconds.
    pub fn identify(&self, token: Option<&[u8]>, certificate: Option<&str>, can_wait: bool) -> Result<Caller, Unidentified> {
        let (is_enabled, revision) = {
            let auth = read(&self.ctx.machine.auth);
            (auth.is_enabled(), auth.revision())
        };
        if !is_enabled {
            return Ok(Caller::default());
        }

        let Some(token) = token else {
            let name = if self.ctx.options.users.by_certificate { certificate } else { None };
            return Ok(name.map_or_else(Caller::default, |name| Caller::user(name, revision)));
        };

        let Ok(token) = std::str::from_utf8(token) else { return Err(Unidentified::InvalidToken) };
        let token = token.strip_prefix("Bearer ").unwrap_or(token);
        match &*self.ctx.options.users.tokens {
            TokenProvider::Jwt(jwt) => {
                // `skipped` is the time by which a test has advanced the clock.
                let now = SystemTime::now() + self.ctx.machine.skipped();
                // `remembered` answers from the results of earlier verifications, and fails if it has none for this token.
                let claims =
                    if can_wait { jwt.verify(token, now) } else { jwt.remembered(token, now).map_err(|_| Unidentified::NotVerified)? };
                match claims.ok_or(Unidentified::InvalidToken)? {
                    claims if claims.fit(&read(&self.ctx.machine.auth)) => Ok(Caller::user(claims.user, claims.revision)),
                    // The user or the password may be newer than this member's state.
                    claims if claims.revision > revision => Err(Unidentified::NotApplied(0)),
                    _ => Err(Unidentified::InvalidToken),
                }
            }
            // Tokens are disabled, so users authenticate only by certificate.
            TokenProvider::Nothing => Err(Unidentified::InvalidToken),
            // A simple token ends with the log index of its login, so an unknown token can be told from one that is not applied yet.
            TokenProvider::Simple { ttl } => {
                let Some(token) = ParsedToken::parse(token) else { return Err(Unidentified::InvalidToken) };
                let machine = &self.ctx.machine;
                let look_up = || machine.tokens.user(&token, machine.expiry_time(), *ttl).map(|user| Caller::user(user, revision));
                match look_up() {
                    Some(caller) => Ok(caller),
                    None if machine.applied_log_id().is_none_or(|applied| applied.index < token.index) => {
                        Err(Unidentified::NotApplied(token.index))
                    }
                    // The login may have been applied since the first lookup.
                    None => look_up().ok_or(Unidentified::InvalidToken),
                }
            }
        }
    }

    /// Returns the log index of a token's login, if this member has not applied that entry yet.
    pub fn unapplied_login(&self, token: &[u8]) -> Option<u64> {
        let token = std::str::from_utf8(token).ok()?;
        let index = ParsedToken::parse(token.strip_prefix("Bearer ").unwrap_or(token))?.index;
        self.ctx.machine.applied_log_id().is_none_or(|applied| applied.index < index).then_some(index)
    }

    /// Like [`identify`](Self::identify), but first catches up with the log. `index` is the log index of the token's login.
    pub async fn identify_later(&self, token: Option<&[u8]>, certificate: Option<&str>, index: u64) -> Result<Caller> {
        // Catch up by a read index (`barrier`) instead of waiting for `index`. The log restarts after a restore, so an old token's index
        // may never be reached. The client would then time out without learning that its token is invalid. A learner cannot request a read
        // index, so it has to wait for `index` anyway; if that wait times out, it goes on with the state that it has.
        if !self.ctx.leadership.is_learner() {
            self.reads.barrier().await?;
        } else if matches!(self.ctx.applied_upto(index, self.ctx.deadline()).await, Err(Error::Stopped)) {
            return Err(Error::Stopped);
        }
        // A login is applied before its token is issued, so a token that is still unknown is no longer valid, is forged, or predates a
        // restore. As in etcd, an invalid caller gets an error only if its request needs credentials.
        Ok(self.identify(token, certificate, true).unwrap_or_else(|_| Caller::invalid()))
    }

    /// Verifies a password against this member's state. Returns the auth revision at which it was correct.
    ///
    /// # Errors
    /// As [`log_in`](Self::log_in).
    pub async fn check_password(&self, name: &str, password: &str) -> Result<u64> {
        let (revision, hash) = {
            let auth = read(&self.ctx.machine.auth);
            if !auth.is_enabled() {
                return Err(ApplyError::AuthNotEnabled.into());
            }
            let user = auth.user(name).ok_or(ApplyError::AuthFailed)?;
            if has_no_password(user) {
                return Err(ApplyError::NoPasswordUser.into());
            }
            (auth.revision(), user.password.clone())
        };

        if !self.passwords.verify(password.as_bytes(), &hash).await? {
            tracing::warn!(user = name, "a login was refused: the password is wrong");
            return Err(ApplyError::AuthFailed.into());
        }
        Ok(revision)
    }

    pub fn accepts_certificates(&self) -> bool {
        self.ctx.options.users.by_certificate
    }

    /// Whether a user could log in with this password if authentication were enabled.
    pub async fn has_password(&self, name: &str, password: &str) -> Result<bool> {
        let Some(hash) = read(&self.ctx.machine.auth).user(name).map(|user| user.password.clone()) else { return Ok(false) };
        self.passwords.verify(password.as_bytes(), &hash).await
    }

    /// Logs a user in. Returns the token.
    ///
    /// # Errors
    /// `AuthNotEnabled`, `AuthFailed`, `NoPasswordUser`; `TooManyRequests` if too many password checks are queued.
    pub async fn log_in(&self, request: AuthenticateRequest) -> Result<String> {
        let AuthenticateRequest { name, password } = request;
        self.reads.barrier().await?;

        // Check the password first, so that only valid logins wait in the pacer. The pacer delays logins while the store's revision keeps
        // changing, so that they do not slow down writes. The check in the loop below is then cheap, because verified passwords are cached.
        self.check_password(&name, &password).await?;
        self.pacer.turn(|| self.ctx.store().revision()).await;

        loop {
            let revision = self.check_password(&name, &password).await?;
            // Retry if the users changed during the check: the password may differ now, and a signed token would carry a stale auth
            // revision.
            let tag = {
                let auth = read(&self.ctx.machine.auth);
                if auth.revision() != revision {
                    continue;
                }
                auth.password_tag(&name)
            };

            match &*self.ctx.options.users.tokens {
                // Signing can take milliseconds, too long for this thread.
                TokenProvider::Jwt(jwt) => {
                    let jwt = jwt.clone();
                    let now = SystemTime::now() + self.ctx.machine.skipped();
                    return self.ctx.blocking(move || jwt.sign(&name, revision, tag, now)).await?;
                }
                TokenProvider::Nothing => return Err(ApplyError::AuthFailed.into()),
                TokenProvider::Simple { .. } => {}
            }

            // A simple token is `LETTERS.INDEX`: random letters, and the log index of this login. The log gets only the letters' hash.
            let letters = tokens::random_letters(environment::random);
            let hash = tokens::hash(&letters);
            let login = internal::Login { user: name.clone(), token_hash: Bytes::copy_from_slice(&hash), revision };
            // The user has no token yet, so the member proposes the login on its own behalf.
            match self.propose(Caller::host(), Command::Login(login)).await {
                // Every member that has applied this entry knows the token. If the token is already gone here, the user has been changed
                // since, so start over.
                Ok(()) => {
                    if let Some(index) = self.ctx.machine.tokens.index(&hash) {
                        return Ok(format!("{letters}.{index}"));
                    }
                }
                // The users changed before the login was applied, so verify the password again.
                Err(Error::Apply(ApplyError::AuthOldRevision)) => {}
                Err(err) => return Err(err),
            }
        }
    }

    // ---- Users and roles

    /// Reads the users and roles linearizably.
    pub async fn get<T>(&self, read_out: impl FnOnce(&AuthStore) -> Result<T, ApplyError>) -> Result<T> {
        self.reads.barrier().await?;
        Ok(read_out(&read(&self.ctx.machine.auth))?)
    }

    /// Checks a request against the local users and roles. If that fails, catches up with the log and checks again, because the permission
    /// may just have been granted.
    ///
    /// # Errors
    /// Returns the error of `check`.
    pub async fn check(&self, check: impl Fn(&AuthStore) -> Result<(), ApplyError>) -> Result<()> {
        // Keep this call out of the `if` condition, so that its locks are released before `get` waits for the log.
        let local_result = check(&read(&self.ctx.machine.auth));
        if local_result.is_ok() { Ok(()) } else { self.get(check).await }
    }

    /// Changes users or roles, or enables or disables authentication. Passwords in the request are hashed here.
    ///
    /// # Errors
    /// etcd's errors; `FailedPrecondition` naming a member that does not support users or does not respond.
    pub async fn change(&self, caller: Caller, mut change: Change) -> Result<()> {
        // Permissions are checked again in apply. This check keeps unauthorized callers from spending time on password hashing.
        let login = Login::of_user(&caller.user, &read(&self.ctx.machine.auth));
        self.check(|auth| auth.check_admin(&caller)).await?;
        if matches!(change, Change::Enable(_)) && self.ctx.controls.is_embedded() {
            let message = "etcdserver: authentication cannot be enabled in the embedded mode, whose nodes have no users".into();
            return Err(Error::Refused { code: Code::FailedPrecondition as i32, message });
        }
        // A cluster that has stopped its writes, because its history has diverged from that of another cluster, accepts no changes to users
        // either.
        self.ctx.controls.check_not_diverged()?;

        // Replace the password with its hash, so that it never reaches the log.
        match &mut change {
            Change::UserAdd(request) => {
                let password = std::mem::take(&mut request.password);
                request.hashed_password = match request.options {
                    Some(options) if options.no_password => String::new(),
                    _ => self.hash(&password).await?,
                };
            }
            Change::UserChangePassword(request) => {
                let password = std::mem::take(&mut request.password);
                request.hashed_password = if password.is_empty() {
                    // A request without a plaintext password carries the hash instead, in base64.
                    let hash = BASE64_STANDARD.decode(&request.hashed_password).ok().and_then(|hash| String::from_utf8(hash).ok());
                    // A malformed hash is ignored for a user that has no password. For any other existing user it fails with
                    // `NoPasswordUser`.
                    match (hash, read(&self.ctx.machine.auth).user(&request.name)) {
                        (Some(hash), _) => hash,
                        (None, None) => return Err(ApplyError::UserNotFound.into()),
                        (None, Some(user)) if has_no_password(user) => String::new(),
                        (None, Some(_)) => return Err(ApplyError::NoPasswordUser.into()),
                    }
                } else {
                    self.hash(&password).await?
                };
            }
            _ => {}
        }

        // Apply checks only the caller's name. The caller's password may have changed during the hashing, or before, if this member lags.
        if let Some(login) = login {
            self.get(|auth| login.check_admin(auth)).await?;
        }
        let enables = matches!(change, Change::Enable(_));
        self.propose(caller, Command::AuthChange(AuthChange { change: Some(change) })).await?;

        // Close the peer ports before the caller relies on that. After a failure, the leader does it.
        if enables && let Err(error) = peer_key::create(&self.ctx, &self.proposer).await {
            tracing::debug!(%error, "failed to propose the peer key");
        }
        Ok(())
    }

    async fn propose(&self, caller: Caller, users: Command) -> Result<()> {
        self.proposer.propose(internal::Command { caller: Some(caller), users: Some(users), ..Default::default() }).await.map(drop)
    }

    async fn hash(&self, password: &str) -> Result<String> {
        let hash = self.passwords.hash(password.as_bytes(), self.ctx.options.users.bcrypt_cost).await?;
        String::from_utf8(hash).map_err(|err| Error::Failed(format!("the password hash is not valid UTF-8: {err}")))
    }
}
