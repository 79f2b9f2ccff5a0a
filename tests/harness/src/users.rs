//! Clients that share one connection and send a user's token with every request.
//!
//! ```no_run
//! let root = User::log_in(&channel, "root", "secret").await.unwrap();
//! root.kv().put(PutRequest { key: "a".into(), ..Default::default() }).await.unwrap();
//! ```

use std::cell::Cell;
use std::fmt;
use std::time::{Duration, Instant};

use quorate::ApplyError;
use quorate::proto::authpb::permission::Type;
use quorate::proto::authpb::{Permission, UserAddOptions};
use quorate::proto::etcdserverpb::auth_client::AuthClient;
use quorate::proto::etcdserverpb::cluster_client::ClusterClient;
use quorate::proto::etcdserverpb::kv_client::KvClient;
use quorate::proto::etcdserverpb::lease_client::LeaseClient;
use quorate::proto::etcdserverpb::maintenance_client::MaintenanceClient;
use quorate::proto::etcdserverpb::watch_client::WatchClient;
use quorate::proto::etcdserverpb::*;
use quorate::proto::v3electionpb::election_client::ElectionClient;
use quorate::proto::v3lockpb::lock_client::LockClient;
use tonic::metadata::{Ascii, MetadataValue};
use tonic::service::Interceptor;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::Channel;
use tonic::{Code, Request, Status};

use crate::{TIMEOUT, build, pb};

pub const ROOT_PASSWORD: &str = "the root of all";

const RETRY_DELAY: Duration = Duration::from_millis(20);

/// A request's credentials: none, or a token in one of the two headers that etcd reads.
#[derive(Clone, Default)]
pub struct Token(Option<(&'static str, MetadataValue<Ascii>)>);

impl Token {
    /// The token as etcd's clients send it.
    pub fn new(text: &str) -> Token {
        Token::in_header("token", text)
    }

    /// The token's text, or an empty string if there is no token.
    pub fn text(&self) -> &str {
        self.0.as_ref().map_or("", |(_, text)| text.to_str().expect("a token is printable"))
    }

    pub fn in_header(name: &'static str, text: &str) -> Token {
        Token(Some((name, text.parse().expect("a token is printable"))))
    }
}

impl fmt::Debug for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.0.as_ref().map_or("no token", |(name, _)| name))
    }
}

impl Interceptor for Token {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        if let Some((name, text)) = &self.0 {
            request.metadata_mut().insert(*name, text.clone());
        }
        Ok(request)
    }
}

/// A connection whose requests carry a token.
pub type Signed = InterceptedService<Channel, Token>;

/// A logged-in or anonymous user on a connection.
#[derive(Clone, Debug)]
pub struct User {
    channel: Channel,
    pub token: Token,
}

impl User {
    pub fn new(channel: &Channel, token: Token) -> User {
        User { channel: channel.clone(), token }
    }

    pub fn nobody(channel: &Channel) -> User {
        User::new(channel, Token::default())
    }

    /// # Errors
    /// Returns the error of the Authenticate request.
    pub async fn log_in(channel: &Channel, name: &str, password: &str) -> Result<User, Status> {
        let request = AuthenticateRequest { name: name.into(), password: password.into() };
        let answer = User::nobody(channel).auth().authenticate(request).await?;
        Ok(User::new(channel, Token::new(&answer.into_inner().token)))
    }

    fn signed(&self) -> Signed {
        InterceptedService::new(self.channel.clone(), self.token.clone())
    }

    pub fn auth(&self) -> AuthClient<Signed> {
        AuthClient::new(self.signed())
    }

    pub fn kv(&self) -> KvClient<Signed> {
        KvClient::new(self.signed()).max_decoding_message_size(usize::MAX)
    }

    pub fn watch(&self) -> WatchClient<Signed> {
        WatchClient::new(self.signed()).max_decoding_message_size(usize::MAX)
    }

    pub fn lease(&self) -> LeaseClient<Signed> {
        LeaseClient::new(self.signed())
    }

    pub fn cluster(&self) -> ClusterClient<Signed> {
        ClusterClient::new(self.signed())
    }

    pub fn maintenance(&self) -> MaintenanceClient<Signed> {
        MaintenanceClient::new(self.signed()).max_decoding_message_size(usize::MAX)
    }

    pub fn lock(&self) -> LockClient<Signed> {
        LockClient::new(self.signed())
    }

    pub fn election(&self) -> ElectionClient<Signed> {
        ElectionClient::new(self.signed())
    }

    // ---- Common setup steps

    pub async fn put(&self, key: &str, value: &str) -> Result<PutResponse, Status> {
        self.kv().put(build::put(key, value)).await.map(tonic::Response::into_inner)
    }

    /// The value of a key, if it exists.
    pub async fn get(&self, key: &str) -> Result<Option<String>, Status> {
        let found = self.kv().range(build::range(key, "")).await?.into_inner().kvs;
        Ok(found.first().map(|pair| String::from_utf8_lossy(&pb::kv(pair).value).into_owned()))
    }

    pub async fn add_user(&self, name: &str, password: &str) -> Result<(), Status> {
        let options = Some(UserAddOptions { no_password: password.is_empty() });
        let add = AuthUserAddRequest { name: name.into(), password: password.into(), options, ..Default::default() };
        self.auth().user_add(add).await.map(drop)
    }

    pub async fn change_password(&self, name: &str, password: &str) -> Result<(), Status> {
        let change = AuthUserChangePasswordRequest { name: name.into(), password: password.into(), ..Default::default() };
        self.auth().user_change_password(change).await.map(drop)
    }

    pub async fn add_role(&self, name: &str) -> Result<(), Status> {
        self.auth().role_add(AuthRoleAddRequest { name: name.into() }).await.map(drop)
    }

    /// Grants a role to a user.
    pub async fn give(&self, user: &str, role: &str) -> Result<(), Status> {
        self.auth().user_grant_role(AuthUserGrantRoleRequest { user: user.into(), role: role.into() }).await.map(drop)
    }

    /// Grants a role a permission on a key, or on the range up to `end`.
    pub async fn permit(&self, role: &str, kind: Type, key: &str, end: &str) -> Result<(), Status> {
        let perm = Permission { perm_type: kind as i32, key: key.to_owned().into(), range_end: end.to_owned().into() };
        self.auth().role_grant_permission(AuthRoleGrantPermissionRequest { name: role.into(), perm: Some(perm) }).await.map(drop)
    }

    /// Revokes a permission granted with [`User::permit`].
    pub async fn forbid(&self, role: &str, key: &str, end: &str) -> Result<(), Status> {
        let forbid = AuthRoleRevokePermissionRequest { role: role.into(), key: key.to_owned().into(), range_end: end.to_owned().into() };
        self.auth().role_revoke_permission(forbid).await.map(drop)
    }

    /// Adds `root` with this password, enables authentication, and returns root.
    pub async fn enable(&self, password: &str) -> Result<User, Status> {
        self.add_user("root", password).await?;
        self.give("root", "root").await?;
        self.auth().auth_enable(AuthEnableRequest {}).await?;
        User::log_in(&self.channel, "root", password).await
    }
}

/// Retries a request while the cluster is electing a leader, or while members have not yet reported whether they support authentication.
pub async fn settled<T>(request: impl AsyncFn() -> Result<T, Status>) -> Result<T, Status> {
    let began = Instant::now();
    let is_unsettled = |status: &Status| {
        matches!(status.code(), Code::Unavailable | Code::DeadlineExceeded) || status.message().contains("does not say whether its release")
    };
    loop {
        match request().await {
            Err(status) if is_unsettled(&status) && began.elapsed() < TIMEOUT => {}
            answer => return answer,
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

/// Like [`settled`], for a change that is not idempotent. If an attempt was applied but its response was lost, the retry fails with `done`,
/// which counts as success.
pub async fn changed(done: ApplyError, change: impl AsyncFn() -> Result<(), Status>) -> Result<(), Status> {
    let is_repeated = Cell::new(false);
    let attempt = async || match change().await {
        Err(status) if is_repeated.replace(true) && status.message() == done.to_string() => Ok(()),
        answer => answer,
    };
    settled(attempt).await
}

/// Grants `root` its role, and enables authentication. After that, both calls require a login.
pub async fn enable(nobody: &User) {
    settled(async || nobody.give("root", "root").await).await.unwrap();
    changed(ApplyError::UserEmpty, async || nobody.auth().auth_enable(AuthEnableRequest {}).await.map(drop)).await.unwrap();
}
