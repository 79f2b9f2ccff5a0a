//! Open watches, observers and signed tokens lose their access when it is taken away, and only then. etcd lets them go on.

use futures_util::future::join_all;
use harness::doors::Door;
use harness::pb::watch_request::RequestUnion;
use harness::pb::*;
use harness::users::{ROOT_PASSWORD, User, settled};
use harness::watch::WatchStream;
use harness::{Cluster, Kind, Member, TIMEOUT};
use quorate::proto::authpb::permission::Type;
use quorate::proto::v3electionpb::LeaderRequest;
use tonic::Code;

use crate::auth::{CHEAP, Connected, signing_keys};

const READS: &[(Type, &str, &str)] = &[(Type::Read, "k/", "k0")];

async fn start(flags: &[&str]) -> Connected {
    Connected::of(Member::start(Kind::Quorate(harness::binary()), &[&[CHEAP], flags].concat()).await).await
}

async fn watch(user: &User) -> WatchStream {
    let mut stream = WatchStream::of(user);
    assert!(!stream.create(WatchCreateRequest::prefix("k/")).await.canceled);
    stream
}

fn has_events(seen: &[WatchResponse]) -> bool {
    seen.iter().any(|response| !response.events.is_empty())
}

/// Takes the access of the user with this name away, in the way that the name says.
async fn lock_out(root: &User, name: &str) {
    match name {
        "permission" => root.forbid(name, "k/", "k0").await.unwrap(),
        "narrowed" => root.permit(name, Type::Write, "k/", "k0").await.unwrap(),
        "role" => drop(root.auth().user_revoke_role(AuthUserRevokeRoleRequest { name: name.into(), role: name.into() }).await.unwrap()),
        "deleted-role" => drop(root.auth().role_delete(AuthRoleDeleteRequest { role: name.into() }).await.unwrap()),
        "password" => root.change_password(name, "new").await.unwrap(),
        _ => drop(root.auth().user_delete(AuthUserDeleteRequest { name: name.into() }).await.unwrap()),
    }
}

#[tokio::test]
async fn watch_and_observer_end_before_a_later_write() {
    let keys = tempfile::tempdir().unwrap();
    for flags in [&[][..], &[&*signing_keys(keys.path())]] {
        let member = start(flags).await;
        let mut anonymous = watch(&User::nobody(&member.channel)).await;
        member.enable().await;
        let root = async || User::log_in(&member.channel, "root", ROOT_PASSWORD).await.unwrap();
        root().await.put("k/e/1", "before").await.unwrap();
        assert!(!anonymous.until(TIMEOUT, has_events).await);
        assert_eq!(anonymous.ended.flatten().unwrap().code(), Code::Unavailable);

        let mut kept = watch(&member.add(&root().await, "kept", READS).await).await;
        for name in ["permission", "narrowed", "role", "deleted-role", "password", "user"] {
            let user = member.add(&root().await, name, READS).await;
            let mut stream = watch(&user).await;
            let mut observer = user.election().observe(LeaderRequest { name: "k/e".into() }).await.unwrap().into_inner();
            observer.message().await.unwrap().unwrap();

            lock_out(&root().await, name).await;
            root().await.put("k/e/1", name).await.unwrap();
            assert!(!stream.until(TIMEOUT, has_events).await, "{name}");
            assert_eq!(stream.ended.flatten().unwrap().code(), Code::Unavailable, "{name}");
            assert_eq!(observer.message().await.unwrap_err().code(), Code::Unavailable, "{name}");
            assert!(kept.remove(TIMEOUT, |response| !response.events.is_empty()).await.is_some(), "{name}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn watch_through_a_proxy_ends_too() {
    for door in [Door::Json, Door::Proxy, Door::EtcdEndpoint] {
        let member = start(&[]).await;
        let nobody = User::nobody(&member.channel);
        // The node logs in with this password as soon as it has to.
        nobody.add_user("root", "root").await.unwrap();
        nobody.give("root", "root").await.unwrap();
        let open = door.open(member.process.client().address(), None).await;
        let mut anonymous = watch(&User::nobody(&open.channel())).await;

        nobody.auth().auth_enable(AuthEnableRequest {}).await.unwrap();
        let root = User::log_in(&member.channel, "root", "root").await.unwrap();
        let user = User::new(&open.channel(), member.add(&root, "permission", READS).await.token);
        let mut revoked = watch(&user).await;
        lock_out(&root, "permission").await;
        root.put("k/a", "secret").await.unwrap();

        for stream in [&mut anonymous, &mut revoked] {
            stream.until(TIMEOUT, |seen| seen.iter().any(|response| response.canceled) || has_events(seen)).await;
            assert!(!has_events(&stream.seen), "{door:?}");
            assert!(stream.ended.is_some() || stream.seen.iter().any(|response| response.canceled), "{door:?}: the watch stays silent");
        }
    }
}

#[tokio::test]
async fn ten_thousand_watches_outlast_unrelated_changes() {
    const STREAMS: usize = 100;
    const WATCHES: usize = 100;
    let member = start(&[]).await;
    let root = member.enable().await;
    let user = member.add(&root, "anna", READS).await;
    let open = async |_| {
        let mut stream = WatchStream::of(&user);
        for _ in 0..WATCHES {
            stream.send(RequestUnion::CreateRequest(WatchCreateRequest::key("k/a"))).await;
        }
        assert!(stream.until(TIMEOUT, |seen| seen.len() == WATCHES).await);
        stream
    };
    let streams = join_all((0..STREAMS).map(open)).await;

    member.add(&root, "user", READS).await;
    lock_out(&root, "user").await;
    root.permit("anna", Type::Readwrite, "other", "").await.unwrap();
    root.forbid("anna", "other", "").await.unwrap();
    root.put("k/a", "value").await.unwrap();
    for mut stream in streams {
        assert!(stream.until(TIMEOUT, |seen| seen.len() == 2 * WATCHES).await, "{:?}", stream.ended);
    }
}

#[tokio::test]
async fn signed_token_ends_with_its_password_at_every_member() {
    let keys = tempfile::tempdir().unwrap();
    let mut cluster = Cluster::builder(harness::binary()).flag(CHEAP).flag(signing_keys(keys.path())).start().await;
    let channel = cluster[0].client().channel();
    User::nobody(&channel).enable(ROOT_PASSWORD).await.unwrap();
    let log_in = async |password| settled(async || User::log_in(&channel, "root", password).await).await.unwrap();
    let old = log_in(ROOT_PASSWORD).await;
    old.add_role("unrelated").await.unwrap();
    old.add_role("another").await.expect("an older token still administers");

    cluster[2].stop().await;
    // A login needs a leader.
    log_in(ROOT_PASSWORD).await;
    old.change_password("root", "new").await.unwrap();
    let new = log_in("new").await;
    cluster[2].spawn();

    for member in cluster.iter() {
        let at_member = |user: &User| User::new(&member.client().reconnect().channel(), user.token.clone());
        settled(async || at_member(&new).get("key").await).await.unwrap();
        let old = at_member(&old);
        assert_eq!(old.change_password("root", "again").await.unwrap_err().code(), Code::Unauthenticated);
        let snapshot = async { old.maintenance().snapshot(SnapshotRequest {}).await?.into_inner().message().await };
        assert_eq!(snapshot.await.unwrap_err().code(), Code::Unauthenticated);
    }
}
