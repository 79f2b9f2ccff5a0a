//! Enabling authentication on the data of the first release, which had no users, and with a member down.

use std::path::Path;
use std::process::Command;
use std::time::Instant;

use harness::TIMEOUT;
use harness::pb::*;
use harness::users::{ROOT_PASSWORD, User, changed};
use quorate::ApplyError;
use quorate::proto::authpb::permission::Type;
use tonic::Code;

use crate::member::{Member, current};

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
