//! Enabling authentication on the data of the first release, which had no users, and with a member down; upgrading a cluster with users.

use std::path::Path;
use std::process::Command;
use std::time::Instant;

use harness::pb::*;
use harness::users::{ROOT_PASSWORD, User, changed, enable, settled};
use harness::{TIMEOUT, until, until_logged};
use quorate::ApplyError;
use quorate::proto::authpb::permission::Type;
use tonic::Code;

use crate::member::{Member, current, released, start_member};

/// Makes password hashing fast.
const CHEAP: &str = "--bcrypt-cost=4";

fn start(dir: &Path, name: &str, addresses: &[(&str, &str)], flags: &[&str]) -> Member {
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
    Member::spawn(&current(), &args, &[], &client, dir.join(format!("{name}.log")))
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
    let start = || start(dir.path(), "single", &[("single", "127.83.3.1")], &[CHEAP]);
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

/// As in etcd, a member that is down does not block the change.
#[tokio::test]
async fn adding_first_user_needs_only_a_quorum() {
    let dir = tempfile::Builder::new().prefix("quorate-quorum-").tempdir().unwrap();
    let addresses = [("m0", "127.83.5.1"), ("m1", "127.83.5.2"), ("m2", "127.83.5.3")];
    let mut members = addresses.map(|(name, _)| start(dir.path(), name, &addresses, &[CHEAP]));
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

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs the released binary: set QUORATE_RELEASED_BIN"]
async fn cluster_with_users_serves_through_its_upgrade_and_then_refuses_a_stranger() {
    const SUBNET: &str = "127.83.61";
    let dir = tempfile::Builder::new().prefix("quorate-users-").tempdir().unwrap();
    let start = |program: &Path, at| start_member(program, dir.path(), SUBNET, at, &[CHEAP]);
    let mut members: Vec<Member> = (0..3).map(|at| start(&released(), at)).collect();
    for member in &mut members {
        member.ready().await;
    }
    let nobody = User::nobody(&members[0].ready().await.channel);
    settled(async || nobody.add_user("root", ROOT_PASSWORD).await).await.unwrap();
    enable(&nobody).await;

    let write_through = async |at: usize| {
        let root = log_in(&format!("http://{SUBNET}.{}:2379", at + 1), "root", ROOT_PASSWORD).await;
        settled(async || root.put("key", "secret").await).await.unwrap();
    };
    let has_key = |at: usize| dir.path().join(format!("m{at}/member/peer-key")).exists();
    for at in 0..3 {
        members.remove(at).stop().await;
        // A member that is down may return with the old release.
        write_through((at + 1) % 3).await;
        tokio::time::sleep(std::time::Duration::from_secs(2)).await;
        assert!(!(0..3).any(has_key));

        members.insert(at, start(&current(), at));
        for at in 0..3 {
            write_through(at).await;
        }
    }
    until("all members have the key", async || (0..3).all(has_key)).await;

    let own = format!("http://{SUBNET}.9");
    let args = [
        "--name=x".to_owned(),
        format!("--data-dir={}", dir.path().join("x").display()),
        format!("--listen-client-urls={own}:2379"),
        format!("--listen-peer-urls={own}:2380"),
        format!("--initial-cluster=m0=http://{SUBNET}.1:2380,m1=http://{SUBNET}.2:2380,m2=http://{SUBNET}.3:2380,x={own}:2380"),
        "--initial-cluster-state=auto".to_owned(),
    ];
    let log = dir.path().join("x.log");
    let _stranger = Member::spawn(&current(), &args, &[], &own, log.clone());
    until_logged("needs root's password", || std::fs::read_to_string(&log).unwrap_or_default()).await;
    for at in 0..3 {
        write_through(at).await;
    }
}
