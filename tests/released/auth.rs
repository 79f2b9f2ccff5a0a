//! Enabling authentication on data and clusters from the released version, which did not support it.
//!
//! `QUORATE_RELEASED_BIN` names a binary of that version, as for `upgrade.rs`.

use std::path::Path;
use std::process::Command;
use std::time::Instant;

use harness::pb::*;
use harness::users::{ROOT_PASSWORD, User, changed, enable, settled};
use harness::{Clients, TIMEOUT};
use quorate::ApplyError;
use quorate::proto::authpb::permission::Type;
use tonic::{Code, Status};

use crate::member::{Member, current, released};

/// Makes password hashing fast.
const CHEAP: &str = "--bcrypt-cost=4";

fn start(program: &Path, dir: &Path, name: &str, addresses: &[(&str, &str)], flags: &[&str]) -> Member {
    let url = |address: &str, port: u16| format!("http://{address}:{port}");
    let address = addresses.iter().find(|(other, _)| *other == name).expect("an address").1;
    let all: Vec<String> = addresses.iter().map(|(name, address)| format!("{name}={}", url(address, 2380))).collect();
    let (client, peer) = (url(address, 2379), url(address, 2380));
    let mut args = vec![
        format!("--name={name}"),
        format!("--data-dir={}", dir.join(name).display()),
        format!("--listen-client-urls={client}"),
        format!("--advertise-client-urls={client}"),
        format!("--listen-peer-urls={peer}"),
        format!("--initial-advertise-peer-urls={peer}"),
        format!("--initial-cluster={}", all.join(",")),
    ];
    args.extend(flags.iter().map(|flag| flag.to_string()));
    Member::spawn(program, &args, &[], &client, dir.join(format!("{name}.log")))
}

/// Logs in as soon as the member responds. [`Member::ready`] works only with authentication disabled.
async fn log_in(url: &str, name: &str, password: &str) -> User {
    let endpoint = tonic::transport::Endpoint::from_shared(url.to_owned()).unwrap();
    let began = Instant::now();
    loop {
        match User::log_in(&endpoint.connect_lazy(), name, password).await {
            Ok(user) => return user,
            Err(err) => assert!(began.elapsed() < TIMEOUT && err.code() == Code::Unavailable, "{url}: {err:?}"),
        }
        tokio::time::sleep(std::time::Duration::from_millis(30)).await;
    }
}

async fn hash(user: &User) -> (i64, u32) {
    let hash = user.maintenance().hash_kv(HashKvRequest { revision: 0 }).await.unwrap().into_inner();
    (hash.header.unwrap().revision, hash.hash)
}

/// A data directory of the released version opens, and accepts users and roles, which survive a crash.
#[tokio::test]
async fn auth_can_be_enabled_on_released_data() {
    const URL: &str = "http://127.83.3.1:2379";
    let dir = tempfile::Builder::new().prefix("quorate-released-").tempdir().unwrap();
    let archive = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/released/single.tar.gz");
    assert!(Command::new("tar").arg("-xzf").arg(archive).arg("-C").arg(dir.path()).status().unwrap().success());
    let start = || start(&current(), dir.path(), "single", &[("single", "127.83.3.1")], &[CHEAP]);
    let mut member = start();
    let nobody = User::nobody(&member.ready().await.channel);
    let before = hash(&nobody).await;
    assert!(before.0 > 1, "the fixture should contain data");
    let status = nobody.auth().auth_status(AuthStatusRequest {}).await.unwrap().into_inner();
    assert_eq!((status.enabled, status.auth_revision), (false, 1));
    let root = nobody.enable(ROOT_PASSWORD).await.unwrap();
    root.add_user("user", "user").await.unwrap();
    root.add_role("role").await.unwrap();
    root.permit("role", Type::Readwrite, "new/", "new0").await.unwrap();
    root.give("user", "role").await.unwrap();
    // Users are not part of the key space.
    assert_eq!(hash(&root).await, before);
    member.kill();

    for _ in 0..2 {
        let member = start();
        let user = log_in(URL, "user", "user").await;
        let root = log_in(URL, "root", ROOT_PASSWORD).await;
        assert_eq!(user.get("old").await.unwrap_err().code(), Code::PermissionDenied);
        assert_eq!(user.get("new/a").await.unwrap(), None);
        assert_eq!(hash(&root).await, before);
        // After a clean stop, the second round starts from the stored state.
        member.stop().await;
    }
}

const NAMES: [&str; 3] = ["m0", "m1", "m2"];
const ADDRESSES: [(&str, &str); 3] = [("m0", "127.83.4.1"), ("m1", "127.83.4.2"), ("m2", "127.83.4.3")];

/// Attempts every kind of change to users, roles and permissions.
async fn changes(user: &User) -> Vec<(&'static str, Result<(), Status>)> {
    let name = || "some".to_owned();
    let passwd = || AuthUserChangePasswordRequest { name: name(), password: name(), ..Default::default() };
    let revoke = || AuthUserRevokeRoleRequest { name: name(), role: name() };
    let (delete_role, delete_user) = (|| AuthRoleDeleteRequest { role: name() }, || AuthUserDeleteRequest { name: name() });
    vec![
        ("user add", changed(ApplyError::UserAlreadyExist, async || user.add_user("some", "some").await).await),
        ("role add", changed(ApplyError::RoleAlreadyExist, async || user.add_role("some").await).await),
        ("role grant-permission", settled(async || user.permit("some", Type::Read, "a", "").await).await),
        ("user grant-role", settled(async || user.give("some", "some").await).await),
        ("user passwd", settled(async || user.auth().user_change_password(passwd()).await.map(drop)).await),
        ("user revoke-role", changed(ApplyError::RoleNotGranted, async || user.auth().user_revoke_role(revoke()).await.map(drop)).await),
        ("role revoke-permission", changed(ApplyError::PermissionNotGranted, async || user.forbid("some", "a", "").await).await),
        ("role delete", changed(ApplyError::RoleNotFound, async || user.auth().role_delete(delete_role()).await.map(drop)).await),
        ("user delete", changed(ApplyError::UserNotFound, async || user.auth().user_delete(delete_user()).await.map(drop)).await),
        ("auth enable", settled(async || user.auth().auth_enable(AuthEnableRequest {}).await.map(drop)).await),
    ]
}

/// While any member lacks auth support, the cluster refuses auth changes and names that member. It accepts the changes once all members are
/// upgraded.
#[tokio::test]
#[ignore = "needs the released binary: set QUORATE_RELEASED_BIN"]
async fn auth_requires_all_members_to_be_upgraded() {
    let released = released("QUORATE_RELEASED_BIN");
    let dir = tempfile::Builder::new().prefix("quorate-upgrade-").tempdir().unwrap();
    let old = |name| start(&released, dir.path(), name, &ADDRESSES, &[]);
    let new = |name| start(&current(), dir.path(), name, &ADDRESSES, &[CHEAP]);
    let mut members: Vec<Option<Member>> = NAMES.iter().map(|name| Some(old(name))).collect();
    let mut clients: Vec<Clients> = Vec::new();
    for member in &mut members {
        clients.push(member.as_mut().unwrap().ready().await);
    }
    for upgraded in 1..=3 {
        members[upgraded - 1].take().unwrap().stop().await;
        let mut member = new(NAMES[upgraded - 1]);
        clients[upgraded - 1] = member.ready().await;
        members[upgraded - 1] = Some(member);
        if upgraded == 3 {
            break;
        }
        for (at, clients) in clients.iter().enumerate() {
            let nobody = User::nobody(&clients.channel);
            for (what, answer) in changes(&nobody).await {
                let refusal = answer.expect_err(what);
                // The released version returns a different error.
                let names_one = NAMES[upgraded..].iter().any(|name| refusal.message().contains(name));
                assert!(at >= upgraded || names_one, "{what} at {}, with {upgraded} upgraded: {refusal:?}", NAMES[at]);
            }
            settled(async || nobody.put("a", "still written").await).await.unwrap();
        }
    }

    // The members may learn of each other's version a moment later.
    let (root, began) = (User::nobody(&clients[0].channel), Instant::now());
    while let Err(err) = changed(ApplyError::UserAlreadyExist, async || root.add_user("root", ROOT_PASSWORD).await).await {
        assert!(began.elapsed() < TIMEOUT && NAMES.iter().any(|name| err.message().contains(name)), "{err:?}");
        tokio::time::sleep(std::time::Duration::from_millis(50)).await;
    }
    for (what, answer) in changes(&User::nobody(&clients[1].channel)).await {
        let expected = if what == "auth enable" { Err("etcdserver: root user does not have root role".to_owned()) } else { Ok(()) };
        assert_eq!(answer.map_err(|err| err.message().to_owned()), expected, "{what}");
    }
    enable(&root).await;
    let mut hashes = Vec::new();
    for clients in &clients {
        let root = log_in(&clients.url, "root", ROOT_PASSWORD).await;
        // Use a linearizable read, so that the member has applied all entries.
        assert_eq!(settled(async || root.get("a").await).await.unwrap().as_deref(), Some("still written"));
        let nobody = User::nobody(&clients.channel);
        assert_eq!(settled(async || nobody.get("a").await).await.unwrap_err().message(), "etcdserver: user name is empty");
        hashes.push(hash(&root).await);
    }
    assert!(hashes.iter().all(|hash| *hash == hashes[0]), "{hashes:?}");
}

/// As in etcd, a member that is down does not block the change, because it has already reported that it supports authentication.
#[tokio::test]
async fn adding_first_user_needs_only_a_quorum() {
    let dir = tempfile::Builder::new().prefix("quorate-quorum-").tempdir().unwrap();
    let addresses = [("m0", "127.83.5.1"), ("m1", "127.83.5.2"), ("m2", "127.83.5.3")];
    let mut members = NAMES.map(|name| start(&current(), dir.path(), name, &addresses, &[CHEAP]));
    let clients = members[0].ready().await;
    for member in &mut members[1..] {
        member.ready().await;
    }
    let [_first, _second, third] = members;
    third.stop().await;
    // The stopped member may have been the leader, so retry during the election.
    let (user, began) = (User::nobody(&clients.channel), Instant::now());
    while let Err(err) = changed(ApplyError::UserAlreadyExist, async || user.add_user("root", ROOT_PASSWORD).await).await {
        assert!(began.elapsed() < TIMEOUT, "{err:?}");
        tokio::time::sleep(std::time::Duration::from_millis(50)).await;
    }
}
