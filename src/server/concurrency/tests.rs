use std::time::Duration;

use tempfile::TempDir;
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};
use tonic::Request;
use tonic::transport::Channel;

use crate::client::{Client, Secret};
use crate::error::Error;
use crate::proto::authpb::Permission;
use crate::proto::authpb::permission::Type;
use crate::proto::etcdserverpb::auth_client::AuthClient;
use crate::proto::etcdserverpb::{AuthenticateRequest, RangeRequest};
use crate::proto::v3electionpb::CampaignRequest;
use crate::proto::v3electionpb::election_client::ElectionClient;
use crate::proto::v3lockpb::LockRequest;
use crate::proto::v3lockpb::lock_client::LockClient;
use crate::{Config, Server};

const TIMEOUT: Duration = Duration::from_secs(60);
const PASSWORD: &str = "secret";

/// Longer than any token, and shorter than the leases.
const LONG_WAIT: Duration = Duration::from_secs(3600);
const LEASE_TTL: i64 = 1_000_000;

/// A call in flight, which returns the text of its error.
type Waiter = JoinHandle<Result<(), String>>;

/// A member with authentication, at which the host holds the queue `q`.
struct Site {
    server: Server,
    host: Client,
    channel: Channel,
    _dir: TempDir,
}

fn access(access: Type) -> Permission {
    Permission::prefix("q/").with_access(access)
}

/// The values of `auth-token` to test.
fn token_kinds() -> Vec<String> {
    let secret = concat!(env!("CARGO_MANIFEST_DIR"), "/src/state/auth/jwt/vectors/secret");
    let jwt = cfg!(feature = "tls").then(|| format!("jwt,sign-method=HS256,priv-key={secret}"));
    jwt.into_iter().chain(["simple".into()]).collect()
}

impl Site {
    async fn start(auth_token: String) -> Site {
        let dir = tempfile::tempdir().unwrap();
        let config = Config {
            data_dir: Some(dir.path().join("data")),
            listen_client_urls: vec!["http://127.0.0.1:0".parse().unwrap()],
            listen_peer_urls: Vec::new(),
            auth_token,
            bcrypt_cost: 4,
            ..Config::default()
        };
        let server = Server::start(config).await.unwrap();
        let channel = Channel::from_shared(format!("http://{}", server.client_addrs()[0])).unwrap().connect().await.unwrap();

        let host = server.client();
        host.user_add("root", None).await.unwrap();
        host.user_grant_role("root", "root").await.unwrap();
        host.auth_enable().await.unwrap();
        host.key("q/holder").put("").await.unwrap();
        Site { server, host, channel, _dir: dir }
    }

    /// Adds a user who may use the queue, through a role of the same name.
    async fn add_user(&self, name: &str) {
        self.host.user_add(name, Some(&Secret::new(PASSWORD))).await.unwrap();
        self.host.role_add(name).await.unwrap();
        self.host.role_grant_permission(name, access(Type::Readwrite)).await.unwrap();
        self.host.user_grant_role(name, name).await.unwrap();
    }

    async fn log_in(&self, name: &str) -> String {
        let request = AuthenticateRequest { name: name.into(), password: PASSWORD.into() };
        AuthClient::new(self.channel.clone()).authenticate(request).await.unwrap().into_inner().token
    }

    /// Calls Campaign or Lock with a new lease.
    async fn call(&self, token: &str, lease: i64, is_campaign: bool) -> Waiter {
        fn with_token<T>(message: T, token: &str) -> Request<T> {
            let mut request = Request::new(message);
            request.metadata_mut().insert("token", token.parse().unwrap());
            request
        }

        self.host.lease_grant(lease, LEASE_TTL).await.unwrap();
        let channel = self.channel.clone();
        let campaign = with_token(CampaignRequest { name: "q".into(), lease, value: "value".into() }, token);
        let lock = with_token(LockRequest { name: "q".into(), lease }, token);
        tokio::spawn(async move {
            let outcome = match is_campaign {
                true => ElectionClient::new(channel).campaign(campaign).await.map(drop),
                false => LockClient::new(channel).lock(lock).await.map(drop),
            };
            outcome.map_err(|status| status.message().to_owned())
        })
    }

    async fn until_waiting(&self, waiters: i64) {
        let wait = async {
            while self.host.range(RangeRequest::prefix("q/")).await.unwrap().count != waiters + 1 {
                sleep(Duration::from_millis(10)).await;
            }
        };
        timeout(TIMEOUT, wait).await.unwrap();
    }

    fn expire_tokens(&self) {
        let machine = &self.server.member().machine;
        machine.set_skipped((machine.skipped() + LONG_WAIT).as_nanos() as u64);
    }

    async fn release(&self) {
        self.host.key("q/holder").delete().await.unwrap();
    }
}

async fn outcome<T>(waiter: JoinHandle<T>) -> T {
    timeout(TIMEOUT, waiter).await.unwrap().unwrap()
}

#[tokio::test]
async fn waiter_outlasts_its_token() {
    for kind in token_kinds() {
        let site = Site::start(kind).await;
        site.add_user("anna").await;
        let token = site.log_in("anna").await;
        let lock = site.call(&token, 1, false).await;
        site.until_waiting(1).await;
        let campaign = site.call(&token, 2, true).await;
        site.until_waiting(2).await;

        // Any change of the users also outdates a signed token.
        site.add_user("other").await;
        site.expire_tokens();
        assert_eq!(outcome(site.call(&token, 3, false).await).await, Err("etcdserver: invalid auth token".into()));

        site.release().await;
        assert_eq!(outcome(lock).await, Ok(()));
        site.host.lease_revoke(1).await.unwrap();
        assert_eq!(outcome(campaign).await, Ok(()));
        site.server.shutdown().await.unwrap();
    }
}

#[tokio::test]
async fn waiter_is_refused_once_its_user_is_locked_out() {
    for kind in token_kinds() {
        let site = Site::start(kind).await;
        let users = ["revoked", "read-only", "deleted", "replaced", "new-password"];
        let mut waiters = Vec::new();
        for (user, lease) in users.into_iter().zip(1..) {
            site.add_user(user).await;
            waiters.push(site.call(&site.log_in(user).await, lease, lease % 2 == 0).await);
            site.until_waiting(lease).await;
        }

        let host = &site.host;
        host.user_revoke_role("revoked", "revoked").await.unwrap();
        host.role_grant_permission("read-only", access(Type::Read)).await.unwrap();
        host.user_delete("deleted").await.unwrap();
        host.user_delete("replaced").await.unwrap();
        host.role_delete("replaced").await.unwrap();
        site.add_user("replaced").await;
        host.user_change_password("new-password", &Secret::new("another")).await.unwrap();
        site.expire_tokens();

        site.release().await;
        for (waiter, refusal) in waiters.into_iter().zip([["permission denied"; 2].as_slice(), &["invalid auth token"; 3]].concat()) {
            assert_eq!(outcome(waiter).await, Err(format!("etcdserver: {refusal}")));
        }
        host.key("q/holder").put("").await.unwrap();
        site.until_waiting(0).await;
        site.server.shutdown().await.unwrap();
    }
}

#[tokio::test]
async fn waiter_is_told_at_once_that_its_lease_is_gone() {
    let site = Site::start("simple".into()).await;
    site.add_user("anna").await;
    let token = site.log_in("anna").await;
    for (is_campaign, expected) in [(false, "mutex: session is expired"), (true, "election: not leader")] {
        let waiter = site.call(&token, 1, is_campaign).await;
        site.until_waiting(1).await;
        site.host.lease_revoke(1).await.unwrap();
        assert_eq!(outcome(waiter).await, Err(expected.into()));
    }

    // The library waits only behind a key with a lease.
    site.release().await;
    let _held = site.host.session(LEASE_TTL).await.unwrap().lock("q").await.unwrap();

    // The library's session would not notice before its next renewal.
    let session = site.host.session(LEASE_TTL).await.unwrap();
    let lease = session.lease();
    let waiter = tokio::spawn(async move { session.lock("q").await });
    site.until_waiting(1).await;
    site.host.lease_revoke(lease).await.unwrap();
    assert!(matches!(outcome(waiter).await, Err(Error::SessionLost)));
    site.server.shutdown().await.unwrap();
}
