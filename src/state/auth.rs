//! etcd's users, roles and permissions, which control access to keys once authentication is enabled. The diagram follows a new user, a
//! login and a write. A `Caller` is a user, with the *auth revision* (the version of the users and roles) at which the user was
//! authenticated.
//!
//! ```text
//! etcdctl user add alice         ->  member hashes password ->  log: user_add {alice, hash}    ->  AuthStore at every member
//! Authenticate {alice, password} ->  compared with the hash ->  log: login {alice, hash of the token}  ->  SimpleTokens
//! Put {a=1}, metadata token: …   ->  Caller {alice, revision 7}  ->  log: put a=1, caller  ->  AuthStore::check_put, then the put
//! ```
//!
//! | module | job |
//! |---|---|
//! | [`store`] | the replicated users and roles: changes, and checks of requests |
//! | [`keys`] | the keys that a permission covers |
//! | [`tokens`], [`jwt`] | the tokens that identify a user after login |
//! | [`password`] | hashing, off the threads that serve requests |
//!
//! Logins, auth changes and token lookups that have to wait are handled in `member::users`.
//!
//! # Invariants
//! - A write is checked when it is applied, against the users and roles at that log position. A permission change therefore cannot race
//!   with the write, and all members reach the same result.
//! - Each change to users or roles increments the auth revision. Once that revision is newer than a caller's, the caller must present its
//!   credentials again before it can read or write keys. Operations that require the role `root` check only the user name and ignore the
//!   revision, as in etcd.
//! - A token is invalid once its user is deleted or has another password, and an open watch ends before it shows a later write.
//! - The log contains neither passwords nor tokens, only a password's bcrypt hash and a token's SHA-256. It does contain the peer key.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use self::store::AuthStore;
use crate::config::{Config, TokenSetting};
use crate::error::{ApplyError, Result};
pub(crate) use crate::proto::internal::Caller;

#[cfg(fuzzing)]
pub(crate) mod fuzz;
pub(crate) mod jwt;
mod keys;
pub(crate) mod password;
pub(crate) mod store;
pub(crate) mod tokens;

/// The kind of token that is issued at login.
pub(crate) enum TokenProvider {
    /// An opaque token known only to the members, valid for `ttl` after its last use.
    Simple {
        ttl: Duration,
    },
    Jwt(Arc<jwt::JwtTokens>),
    /// No tokens: users authenticate only by certificate.
    Nothing,
}

// The output omits the signing keys.
impl fmt::Debug for TokenProvider {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            TokenProvider::Simple { .. } => "Simple",
            TokenProvider::Jwt(_) => "Jwt",
            TokenProvider::Nothing => "Nothing",
        })
    }
}

impl TokenProvider {
    /// Reads the settings, and the key files that they name.
    ///
    /// # Errors
    /// `Config`.
    pub fn open(config: &Config) -> Result<TokenProvider> {
        match config.token_setting()? {
            TokenSetting::Nothing => Ok(TokenProvider::Nothing),
            TokenSetting::Simple => Ok(TokenProvider::Simple { ttl: config.auth_token_ttl }),
            TokenSetting::Jwt(options) => jwt::JwtTokens::open(&options).map(|tokens| TokenProvider::Jwt(Arc::new(tokens))),
        }
    }
}

/// A user whose credentials were valid when a long-lived call began. The call outlasts the token, but not a change that is meant to lock
/// the user out.
pub(crate) struct Login {
    user: String,
    password: PasswordTag,
}

impl Login {
    /// `None` if the caller is no user, or if the users have changed since its credentials were checked.
    pub fn of(caller: &Caller, auth: &AuthStore) -> Option<Login> {
        Login::of_user(&caller.user, auth).filter(|_| caller.revision >= auth.revision())
    }

    pub fn of_user(name: &str, auth: &AuthStore) -> Option<Login> {
        Some(Login { user: name.to_owned(), password: auth.password_tag(name)? })
    }

    /// The user with its current permissions; `None` if it was deleted, or has another password.
    pub fn caller(&self, auth: &AuthStore) -> Option<Caller> {
        (auth.password_tag(&self.user) == Some(self.password)).then(|| Caller::user(&self.user, auth.revision()))
    }

    /// # Errors
    /// `InvalidAuthToken` if the user was locked out; `PermissionDenied` if it lacks the role `root`.
    pub fn check_admin(&self, auth: &AuthStore) -> Result<(), ApplyError> {
        auth.check_admin(&self.caller(auth).ok_or(ApplyError::InvalidAuthToken)?)
    }
}

/// A digest of a password's hash. The hash has a secret salt, so the tag tells nothing about the password, and differs if the user is
/// deleted and added again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct PasswordTag(u64);

/// The sentinel auth revision that marks a caller whose token is invalid.
const INVALID: u64 = u64::MAX;

/// A `Caller` is the identity on whose behalf a request is made. The default is a client without credentials, which has no permissions once
/// authentication is enabled.
impl Caller {
    /// The caller that represents the host program or the member itself. It has all permissions.
    pub fn host() -> Caller {
        Caller { is_host: true, ..Caller::default() }
    }

    /// A client whose token is invalid. As in etcd, the invalid token is reported only if the request needs credentials, and any other
    /// error in the request takes precedence.
    pub fn invalid() -> Caller {
        Caller { revision: INVALID, ..Caller::default() }
    }

    /// Fails for an [`invalid`](Self::invalid) caller. Any other caller passes, even one without credentials.
    ///
    /// # Errors
    /// `InvalidAuthToken`.
    pub fn check_token(&self) -> Result<(), ApplyError> {
        if self.revision == INVALID { Err(ApplyError::InvalidAuthToken) } else { Ok(()) }
    }

    /// A user whose credentials were checked at this auth revision.
    pub fn user(name: impl Into<String>, revision: u64) -> Caller {
        Caller { user: name.into(), revision, is_host: false }
    }
}
