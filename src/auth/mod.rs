//! Users, roles and permissions, as etcd has them: who may read and write which keys, once authentication is enabled.
//!
//! ```text
//! etcdctl user add alice         ->  password hashed here   ->  log: user_add {alice, hash}    ->  AuthStore at every member
//! Authenticate {alice, password} ->  compared with the hash ->  log: login {alice, hash of the token}  ->  SimpleTokens
//! Put {a=1}, metadata token: …   ->  Caller {alice, revision 7}  ->  log: put a=1, caller  ->  AuthStore::check_put, then the put
//! ```
//!
//! | module | job |
//! |---|---|
//! | [`store`] | the replicated users and roles: changes, and checks of requests |
//! | [`keys`] | the keys that a permission covers |
//! | [`tokens`], [`jwt`] | what stands for a user after the login |
//! | [`password`] | hashing, off the threads that serve requests |
//!
//! What a login, a change of the users and a lookup of a token wait for is in `node::users`.
//!
//! # Invariants
//! - A write is checked where it is applied, against the users and roles of that very point of the log; so no change of a permission overtakes
//!   it, and all members come to the same result.
//! - Each change has a revision. A caller carries the revision at which its credentials were checked, and may neither read nor write keys once there
//!   is a newer one: it has to show them again. What takes the role `root` is checked by the user's name alone, as in etcd.
//! - Neither passwords nor tokens are in the log: of a password its bcrypt hash, of a token its SHA-256.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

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

/// What users get when they log in.
pub(crate) enum TokenProvider {
    /// Known to the members alone, for this long after its last use.
    Simple {
        ttl: Duration,
    },
    Jwt(Arc<jwt::JwtTokens>),
    /// Nothing: users are known by their certificates alone.
    Nothing,
}

// Without the keys.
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

/// The revision of a caller whose token is invalid.
const INVALID: u64 = u64::MAX;

/// On whose behalf a request is made. The default is a client without credentials, which may do nothing once authentication is enabled.
impl Caller {
    /// The program that runs the member, and the member itself. It may do everything.
    pub fn host() -> Caller {
        Caller { is_host: true, ..Caller::default() }
    }

    /// A client whose token is invalid. As in etcd, that is said only where credentials matter, after what else is wrong with the request.
    pub fn invalid() -> Caller {
        Caller { revision: INVALID, ..Caller::default() }
    }

    /// # Errors
    /// `InvalidAuthToken`.
    pub fn check_token(&self) -> Result<(), ApplyError> {
        if self.revision == INVALID { Err(ApplyError::InvalidAuthToken) } else { Ok(()) }
    }

    /// A user whose credentials were checked when the users and roles had this revision.
    pub fn user(name: impl Into<String>, revision: u64) -> Caller {
        Caller { user: name.into(), revision, is_host: false }
    }
}
