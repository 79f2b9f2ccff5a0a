//! Authentication, for clusters with users.
//!
//! ```text
//! first call              ── Authenticate {name, password} -> token      shared by all calls to all members
//! each call and watch     ── header token: ...
//! the token is rejected   ── Authenticate again, repeat the call
//! auth is not enabled     ── continue without a token; once it is enabled, calls are rejected as if their token had expired
//! the store was replaced  ── Authenticate again
//! ```
//!
//! # Stalled tokens
//! etcd's default tokens contain a log index, and a member answers a call only once it has applied the index in the call's token. A restore
//! resets the log, so an older token's index is ahead of the log. That token is not rejected: its calls hang. A token that contains an
//! index is therefore checked on each new socket, by a read that needs no quorum. If that read hangs while a read without a token is
//! answered, the client logs in again.
//!
//! # Invariants
//! - A call that was rejected because of its token was not executed, so even a write may be repeated.
//! - Concurrent calls share a token request only if they go to the same member, so a member that hangs delays no login at another.
//! - Each call remembers the [`TokenVersion`] that it was made with, so that a late rejection does not discard a newer token.
//! - A rejected token is sent until it is replaced, because a call without any token would run as the user in the client's certificate.
//! - The password and the token never appear in logs or errors.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use http::HeaderValue;
use tokio::runtime::Handle;
use tokio::time::sleep;
use tonic::transport::Channel;
use tonic::{Code, Status};

use super::failure::{CallFailure, classify};
use super::options::{RemoteOptions, Secret};
use super::with_leader;
use crate::client::epoch::{Epoch, Epochs};
use crate::error::{ApplyError, Error};
use crate::proto::etcdserverpb::auth_client::AuthClient;
use crate::proto::etcdserverpb::kv_client::KvClient;
use crate::proto::etcdserverpb::{AuthenticateRequest, RangeRequest};
use crate::state::auth::tokens::ParsedToken;
use crate::util::sync::lock;

pub(super) mod channel;

use channel::AuthChannel;

/// Maximum retries of a call or watch with a new token. After that the call fails, because either users and roles are changing too fast, or
/// the server does not accept its own tokens.
pub(super) const TOKEN_RETRIES_MAX: u32 = 3;

/// The check of a token waits this long before it sends the anonymous read, and this long again after that read's answer.
const STALL_DELAY: Duration = Duration::from_millis(250);

/// Timeout for the check of a token. After it, the call is sent with the unchecked token.
const CHECK_TIMEOUT: Duration = Duration::from_secs(2);

/// The configured user, if any, and the user's token. Clones share the token.
#[derive(Clone, Default)]
pub(crate) struct Credentials(Option<Arc<User>>);

struct User {
    name: String,
    password: Secret,
    epochs: Epochs,
    token: Mutex<CurrentToken>,
}

#[derive(Default)]
struct CurrentToken {
    /// Incremented with each new token.
    version: u64,
    token: Option<UserToken>,
    /// The cluster ID and the log index of the login, if the token has an index.
    index: Option<(u64, u64)>,
    /// The [epoch](crate::client::epoch) of the login. It ends when the store is replaced, and the client then has to log in again.
    epoch: Epoch,
    is_rejected: bool,
}

#[derive(Clone)]
enum UserToken {
    Header(HeaderValue),
    /// The cluster has no users.
    NotNeeded,
}

/// The version of the token that a call was made with.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct TokenVersion(u64);

impl Credentials {
    pub fn new(options: &RemoteOptions) -> Credentials {
        let epochs = options.epochs.clone().unwrap_or_default();
        let user =
            || Arc::new(User { name: options.username.clone(), password: options.password.clone(), epochs, token: Mutex::default() });
        Credentials((!options.username.is_empty()).then(user))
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
    /// The version of the current token, if there is one of the current epoch that has not been rejected.
    fn version(&self) -> Option<TokenVersion> {
        let current = lock(&self.token);
        (current.token.is_some() && !current.is_rejected && current.epoch == self.epochs.current()).then_some(TokenVersion(current.version))
    }

    async fn log_in(&self, channel: Channel) -> Result<TokenVersion, Status> {
        let CurrentToken { index: former_index, epoch: former_epoch, .. } = *lock(&self.token);
        let mut index = None;

        let request = AuthenticateRequest { name: self.name.clone(), password: self.password.reveal().to_owned() };
        let token = match AuthClient::new(channel).authenticate(with_leader(request)).await {
            Ok(response) => {
                let cluster = response.get_ref().header.unwrap_or_default().cluster_id;
                index = ParsedToken::parse(&response.get_ref().token).map(|token| (cluster, token.index));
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

        // A lower log index than at the last login reveals a restore, but only in the same cluster. The clients that probe single endpoints
        // share this login, and one of them may have reached another cluster.
        if let (Some((cluster, index)), Some((former_cluster, former_index))) = (index, former_index)
            && cluster == former_cluster
            && index < former_index
        {
            self.epochs.end(former_epoch, "its log has become shorter");
        }
        let mut current = lock(&self.token);
        *current =
            CurrentToken { version: current.version + 1, token: Some(token), index, epoch: self.epochs.current(), is_rejected: false };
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
        // If a token was sent, the user is known and lacks the permission, so a new token will not help. If no token was sent,
        // authentication may have been enabled since, and the member may have taken the user name from the client certificate. A login can
        // help then.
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

    /// Requests a token if the client needs one and has none that works here.
    ///
    /// # Errors
    /// The error of the `Authenticate` request.
    pub async fn authenticate(&self, runtime: &Handle) -> Result<TokenVersion, Status> {
        let Some(user) = &self.credentials.0 else { return Ok(TokenVersion(0)) };
        // Only a token with a log index can stall, and it needs one check for each socket: see the module docs. `has_checked_token` holds
        // once `note_token` has recorded a successful check or a login on the current socket.
        if let Some(version) = user.version()
            && (self.server.has_checked_token() || lock(&user.token).index.is_none())
        {
            return Ok(version);
        }
        // `login.run` starts the task, or joins the one that is already in flight on this channel.
        let login = self.login.run(runtime, || self.detached().check_or_log_in(user.clone())).await;
        login.unwrap_or_else(|| Err(Status::unavailable("the client's runtime has shut down")))
    }

    /// A clone for the login's task, without `login`, which owns that task. If the clone shared `login`, the task would keep itself alive,
    /// and dropping the channel would not abort it.
    fn detached(&self) -> AuthChannel {
        let mut detached = self.clone();
        detached.login = Arc::default();
        detached
    }

    /// Returns the current token if it does not stall on this socket, and otherwise logs in.
    async fn check_or_log_in(self, user: Arc<User>) -> Result<TokenVersion, Status> {
        // The channel numbers its sockets. Take the number now, so that the result is not credited to a later socket.
        let socket = self.server.socket();
        let mut stalled = None;
        if let Some(version) = user.version()
            && self.is_token_stalled(socket).await
        {
            stalled = Some(version);
        }

        // Read the version again, because a login at another member may just have provided a token. Use any token but the stalled one.
        match user.version().filter(|version| Some(*version) != stalled) {
            Some(version) => Ok(version),
            None => user.log_in(self.channel).await.inspect(|_| self.server.note_token(socket)),
        }
    }

    /// Whether a read with the token hangs, while an anonymous read that is sent later gets an answer. False if both hang until
    /// [`CHECK_TIMEOUT`].
    async fn is_token_stalled(&self, socket: u64) -> bool {
        let request = RangeRequest::key("health").with_serializable(true).with_limit(1);
        let mut with_token = KvClient::new(self.clone());
        let mut anonymous = self.clone();
        anonymous.credentials = Credentials::default();
        let overtake = async {
            sleep(STALL_DELAY).await;
            let _ = KvClient::new(anonymous).range(request.clone()).await;
            sleep(STALL_DELAY).await;
        };

        tokio::select! {
            biased;
            answer = with_token.range(request.clone()) => {
                // Any answer of the server, even a rejection, shows that the token does not stall on this socket. `NotExecuted` and
                // `Unknown` prove nothing, because the request may not have reached the server.
                if !matches!(answer.map_err(|status| classify(&status)), Err(CallFailure::NotExecuted(_) | CallFailure::Unknown(_))) {
                    self.server.note_token(socket);
                }
                false
            }
            () = overtake => true,
            () = sleep(CHECK_TIMEOUT) => false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::channel::AuthConnector;
    use super::*;

    /// Another call may have passed its login, and not yet have been sent.
    #[tokio::test]
    async fn rejected_token_is_sent_until_it_is_replaced() {
        let connector = AuthConnector::new(&RemoteOptions::default().with_user("anna", "secret")).unwrap();
        let channel = connector.lazy(&"http://127.0.0.1:1".parse().unwrap(), Arc::new(|found| found)).unwrap();
        let token = HeaderValue::from_static("token");
        lock(&channel.credentials.0.as_ref().unwrap().token).token = Some(UserToken::Header(token.clone()));
        assert!(channel.is_authenticated());

        assert!(channel.invalidate_token(TokenVersion(0), &ApplyError::InvalidAuthToken.into()));
        assert!(!channel.is_authenticated());
        assert_eq!(channel.credentials.token(), Some(token));
    }
}
