//! Token validity and expiry.

use std::time::{Duration, Instant};

use harness::pb::*;
use harness::users::{ROOT_PASSWORD, Token, User, enable, settled};
use harness::{Cluster, Kind, raw};
use prost::Message;
use quorate::proto::authpb::permission::Type;
use rustix::process::Signal;
use tonic::{Code, Status};

use crate::auth::{CHEAP, Connected, signing_keys};

fn is_invalid(answer: &Result<PutResponse, Status>) -> bool {
    let invalid = (Code::Unauthenticated, "etcdserver: invalid auth token");
    answer.as_ref().is_err_and(|status| (status.code(), status.message()) == invalid)
}

async fn token(member: &Connected, name: &str, password: &str) -> String {
    User::log_in(&member.channel, name, password).await.unwrap().token.text().to_owned()
}

/// etcd reads the token from either of two headers, with or without `Bearer`, over both gRPC and HTTP.
#[tokio::test]
async fn both_headers_are_read() {
    for member in Connected::start_each(&[CHEAP]).await {
        let root = member.enable().await;
        member.add(&root, "user", &[(Type::Write, "a", "")]).await;
        let token = token(&member, "user", "user").await;
        let put = async |name, text: &str| User::new(&member.channel, Token::in_header(name, text)).put("a", "1").await;
        for name in ["token", "authorization"] {
            put(name, &token).await.unwrap();
            if !member.is_old {
                put(name, &format!("Bearer {token}")).await.unwrap();
                assert!(is_invalid(&put(name, &format!("bearer {token}")).await));
            }
            assert!(is_invalid(&put(name, &format!("x{token}")).await) && is_invalid(&put(name, "").await));
        }
    }
}

/// A token names the log index of its login. A member that has not applied that entry catches up first. It must not wait for the index
/// itself, which an old token may never reach after a restore.
#[tokio::test]
#[ignore = "slow"]
async fn lagging_member_catches_up_before_it_judges_a_token() {
    // The election timeout is long enough that the pause causes no election.
    let trio = Cluster::builder(Kind::subject().program()).flag(CHEAP).flag("--election-timeout=5000").start().await;
    let leader = trio.leader_among(&[0, 1, 2]).await;
    let follower = &trio[(leader + 1) % 3];
    let (at_leader, at_follower) = (trio[leader].clients().await.channel, follower.clients().await.channel);
    let nobody = User::nobody(&at_leader);
    settled(async || nobody.add_user("root", ROOT_PASSWORD).await).await.unwrap();
    enable(&nobody).await;

    // The request and the login's entry both wait in the follower's sockets.
    follower.process().signal(Signal::STOP);
    let root = User::new(&at_follower, User::log_in(&at_leader, "root", ROOT_PASSWORD).await.unwrap().token);
    let resume = async {
        tokio::time::sleep(Duration::from_millis(100)).await;
        follower.process().signal(Signal::CONT);
    };
    tokio::join!(root.put("a", "1"), resume).0.unwrap();

    let unreached = User::new(&at_follower, Token::new("abcdefghijklmnop.1000000"));
    assert!(is_invalid(&unreached.put("a", "1").await));
}

/// A simple token is revoked by changing the password, deleting the user or disabling authentication, but not by changes to other users.
#[tokio::test]
async fn simple_token_is_revoked_with_its_credentials() {
    for member in Connected::start_each(&[CHEAP]).await {
        let root = member.enable().await;
        let mut user = member.add(&root, "user", &[(Type::Write, "a", "")]).await;
        let other = member.add(&root, "other", &[(Type::Write, "a", "")]).await;
        user.put("a", "1").await.unwrap();

        root.change_password("user", "user").await.unwrap();
        assert!(is_invalid(&user.put("a", "2").await));
        user = User::log_in(&member.channel, "user", "user").await.unwrap();
        user.put("a", "3").await.unwrap();

        root.auth().user_delete(AuthUserDeleteRequest { name: "user".into() }).await.unwrap();
        assert!(is_invalid(&user.put("a", "4").await));
        root.add_user("user", "user").await.unwrap();
        assert!(is_invalid(&user.put("a", "5").await));

        other.put("a", "6").await.unwrap();
        root.auth().auth_disable(AuthDisableRequest {}).await.unwrap();
        // The token is ignored while authentication is disabled.
        other.put("a", "7").await.unwrap();
        root.auth().auth_enable(AuthEnableRequest {}).await.unwrap();
        assert!(is_invalid(&other.put("a", "8").await) && is_invalid(&root.put("a", "9").await));
    }
}

/// Credentials arrive with the headers, but must still be valid when the message arrives.
#[tokio::test]
async fn token_must_be_valid_when_message_arrives() {
    for member in Connected::start_each(&[CHEAP]).await {
        let root = member.enable().await;
        let token = token(&member, "root", ROOT_PASSWORD).await;
        let add = AuthRoleAddRequest { name: "late".into() }.encode_to_vec().into();
        let change = async move { root.change_password("root", ROOT_PASSWORD).await.unwrap() };
        let refused = raw::unary_late(&member.channel, "/etcdserverpb.Auth/RoleAdd", &token, add, change).await.unwrap_err();
        assert_eq!((refused.code(), refused.message()), (Code::Unauthenticated, "etcdserver: invalid auth token"));
        let root = User::log_in(&member.channel, "root", ROOT_PASSWORD).await.unwrap();
        let roles = root.auth().role_list(AuthRoleListRequest {}).await.unwrap().into_inner().roles;
        assert!(roles.is_empty(), "{roles:?}");
    }
}

/// A signed token is valid only for the auth revision at which it was issued.
#[tokio::test]
async fn signed_token_is_invalidated_by_any_auth_change() {
    let dir = tempfile::tempdir().unwrap();
    for member in Connected::start_each(&[CHEAP, &signing_keys(dir.path())]).await {
        let root = member.enable().await;
        root.add_user("user", "user").await.unwrap();
        let old = |answer: Result<PutResponse, Status>| {
            let status = answer.unwrap_err();
            assert_eq!((status.code(), status.message()), (Code::InvalidArgument, "etcdserver: revision of auth store is old"));
        };
        old(root.put("a", "1").await);
        let root = User::log_in(&member.channel, "root", ROOT_PASSWORD).await.unwrap();
        root.put("a", "2").await.unwrap();
        // The signature covers every part of the token.
        let token = token(&member, "user", "user").await;
        let parts: Vec<&str> = token.split('.').collect();
        assert_eq!(parts.len(), 3, "{token}");
        for forged in [format!("{}.{}.", parts[0], parts[1]), format!("{}.{}.{}", parts[0], parts[2], parts[1]), "x.1".into()] {
            assert!(is_invalid(&User::new(&member.channel, Token::new(&forged)).put("a", "3").await), "{forged}");
        }
        assert_eq!(root.get("a").await.unwrap().as_deref(), Some("2"));
    }
}

/// Logs in repeatedly and uses each new token once, after a growing delay, until a token is rejected as expired.
#[tokio::test]
async fn unused_token_expires() {
    const TTL: Duration = Duration::from_secs(2);
    let flag = format!("--auth-token-ttl={}", TTL.as_secs());
    for member in Connected::start_each(&[CHEAP, &flag]).await {
        member.enable().await;
        let mut wait = Duration::from_millis(100);
        loop {
            let began = Instant::now();
            let root = User::log_in(&member.channel, "root", ROOT_PASSWORD).await.unwrap();
            tokio::time::sleep(wait).await;
            let answer = root.put("a", "1").await;
            if is_invalid(&answer) {
                assert!(began.elapsed() >= TTL, "the token expired after only {:?}", began.elapsed());
                break;
            }
            answer.unwrap();
            assert!(wait < 60 * TTL, "the token did not expire");
            wait *= 2;
        }
    }
}
