//! Authentication, for clusters with users.
//!
//! ```text
//! first call              ── Authenticate {name, password} -> token      shared by all calls to all members
//! each call and watch     ── header token: ...
//! the token is rejected   ── Authenticate again, repeat the call
//! auth is not enabled     ── continue without a token; once it is enabled, calls are rejected as if their token had expired
//! ```
//!
//! # Invariants
//! - A call that was rejected because of its token was not executed, so even a write may be repeated.
//! - Concurrent calls to one member share a single token request, so a member that hangs delays no login at another.
//! - Each call remembers the [`TokenVersion`] that it was made with, so that a late rejection does not discard a newer token.
//! - A rejected token is sent until it is replaced. A call without one would run as the user in the client's certificate.
//! - The password and the token never appear in logs or errors.

use std::sync::{Arc, Mutex};

use http::HeaderValue;
use tokio::runtime::Handle;
use tonic::transport::Channel;
use tonic::{Code, Status};

use super::options::Secret;
use super::with_leader;
use crate::error::{ApplyError, Error};
use crate::proto::etcdserverpb::AuthenticateRequest;
use crate::proto::etcdserverpb::auth_client::AuthClient;
use crate::util::sync::lock;

pub(super) mod channel;

use channel::AuthChannel;

/// Maximum retries of a call or watch with a new token. After that the call fails, because either users and roles are changing too fast, or
/// the server does not accept its own tokens.
pub(super) const TOKEN_RETRIES_MAX: u32 = 3;

/// The configured user, if any, and the user's token. Clones share the token.
#[derive(Clone)]
pub(crate) struct Credentials(Option<Arc<User>>);

struct User {
    name: String,
    password: Secret,
    token: Mutex<CurrentToken>,
}

#[derive(Default)]
struct CurrentToken {
    /// Incremented with each new token.
    version: u64,
    token: Option<UserToken>,
    is_rejected: bool,
}

#[derive(Clone)]
enum UserToken {
    Header(HeaderValue),
    /// The cluster has no users.
    NotNeeded,
}

/// The version of the token that a call was made with.
#[derive(Clone, Copy)]
pub(crate) struct TokenVersion(u64);

impl Credentials {
    pub fn new(name: &str, password: &Secret) -> Credentials {
        let user = || Arc::new(User { name: name.to_owned(), password: password.clone(), token: Mutex::default() });
        Credentials((!name.is_empty()).then(user))
    }

    /// Returns the value of the token header, or `None` if there is no token to send.
    pub fn token(&self) -> Option<HeaderValue> {
        match lock(&self.0.as_ref()?.token).token.clone()? {
            UserToken::Header(value) => Some(value),
            UserToken::NotNeeded => None,
        }
    }
}

impl User {
    /// The version of the current token, if there is one that has not been rejected.
    fn version(&self) -> Option<TokenVersion> {
        let current = lock(&self.token);
        (current.token.is_some() && !current.is_rejected).then_some(TokenVersion(current.version))
    }

    /// Requests a token, unless another login has just provided one.
    async fn log_in(self: Arc<Self>, channel: Channel) -> Result<TokenVersion, Status> {
        if let Some(version) = self.version() {
            return Ok(version);
        }

        let request = AuthenticateRequest { name: self.name.clone(), password: self.password.reveal().to_owned() };
        let token = match AuthClient::new(channel).authenticate(with_leader(request)).await {
            Ok(response) => {
                let mut value = HeaderValue::try_from(response.into_inner().token)
                    .map_err(|_| Status::internal("the server returned a token that is not a valid header"))?;
                value.set_sensitive(true);
                UserToken::Header(value)
            }
            Err(status) if ApplyError::of_text(status.message()) == Some(ApplyError::AuthNotEnabled) => UserToken::NotNeeded,
            Err(status) if status.code() == Code::Unimplemented => {
                let message = format!("cannot authenticate as {:?}, because this server has no users: {}", self.name, status.message());
                return Err(Status::unimplemented(message));
            }
            Err(status) => return Err(status),
        };

        let mut current = lock(&self.token);
        current.version += 1;
        current.token = Some(token);
        current.is_rejected = false;
        Ok(TokenVersion(current.version))
    }
}

impl AuthChannel {
    /// Marks a token as rejected, and returns whether the call may succeed with a new token.
    pub fn invalidate_token(&self, version: TokenVersion, rejection: &Error) -> bool {
        let Some(user) = &self.credentials.0 else { return false };
        let mut current = lock(&user.token);
        if current.version != version.0 {
            // Another call has already fetched a newer token.
            return true;
        }
        // If a token was sent, the user is known and lacks the permission, so a new token will not help. If no token was sent, the member
        // may have taken the user name from the client certificate.
        if matches!(rejection, Error::Apply(ApplyError::PermissionDenied)) && !matches!(current.token, Some(UserToken::NotNeeded)) {
            return false;
        }
        current.is_rejected = true;
        true
    }

    /// Whether a call can be made without a login.
    pub fn is_authenticated(&self) -> bool {
        self.credentials.0.as_ref().is_none_or(|user| user.version().is_some())
    }

    /// Requests a token if the client needs one and does not have one yet.
    ///
    /// # Errors
    /// The error of the `Authenticate` request.
    pub async fn authenticate(&self, runtime: &Handle) -> Result<TokenVersion, Status> {
        let Some(user) = &self.credentials.0 else { return Ok(TokenVersion(0)) };
        if let Some(version) = user.version() {
            return Ok(version);
        }
        let login = self.login.run(runtime, || user.clone().log_in(self.channel.clone())).await;
        login.unwrap_or_else(|| Err(Status::unavailable("the client's runtime has shut down")))
    }
}

#[cfg(test)]
mod tests {
    use super::channel::AuthConnector;
    use super::*;
    use crate::client::RemoteOptions;

    /// Another call may have passed its login, and not yet have been sent.
    #[tokio::test]
    async fn rejected_token_is_sent_until_it_is_replaced() {
        let connector = AuthConnector::new(&RemoteOptions::default().with_user("anna", "secret")).unwrap();
        let channel = connector.lazy(&"http://127.0.0.1:1".parse().unwrap()).unwrap();
        let token = HeaderValue::from_static("token");
        lock(&channel.credentials.0.as_ref().unwrap().token).token = Some(UserToken::Header(token.clone()));
        assert!(channel.is_authenticated());

        assert!(channel.invalidate_token(TokenVersion(0), &ApplyError::InvalidAuthToken.into()));
        assert!(!channel.is_authenticated());
        assert_eq!(channel.credentials.token(), Some(token));
    }
}
