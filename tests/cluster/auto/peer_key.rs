//! While users are on, a peer port admits no stranger, and every member that belongs.

use std::fs;
use std::process::Command;

use harness::pb::{AuthDisableRequest, AuthEnableRequest, MemberAddRequest, MemberListRequest, SnapshotRequest};
use harness::users::{User, settled};
use harness::{Cluster, Kind, Member, TIMEOUT, eventually, outcome, until, until_logged};

use super::{PASSWORD, cluster, command, get, list, root, start_with_key, until_ready, until_waiting, wipe};

const NEEDS_SECRET: &str = "needs root's password";

/// Enables authentication as an etcd user would, with no password in the members' settings.
async fn enable_by_hand(member: &Member) {
    User::nobody(&member.client().reconnect().channel()).enable(PASSWORD).await.unwrap();
}

async fn with_users(size: usize) -> Cluster {
    let mut cluster = cluster(size);
    start_with_key(&mut cluster).await;
    enable_by_hand(&cluster[0]).await;
    until_keyed(&cluster).await;
    cluster
}

fn key_of(member: &Member) -> Option<Vec<u8>> {
    fs::read(member.data_dir().join("member/peer-key")).ok()
}

async fn until_keyed(members: &[Member]) {
    until("all have one key", async || members.iter().all(|member| key_of(member).is_some() && key_of(member) == key_of(&members[0])))
        .await;
}

/// Checks that a write through each member succeeds.
async fn assert_serving(members: &[Member]) {
    until_ready(members).await;
    for member in members {
        let root = root(member).await;
        settled(async || root.put(&member.name, "up").await).await.unwrap();
        assert_eq!(settled(async || root.get("key").await).await.unwrap().unwrap(), "kept");
    }
}

async fn member_count(member: &Member) -> usize {
    root(member).await.cluster().member_list(MemberListRequest { linearizable: true }).await.unwrap().into_inner().members.len()
}

/// A member that lists the cluster and itself, and has not been started.
fn newcomer(cluster: &[Member], state: &str) -> Member {
    let mut member = Member::new(Kind::subject(), &["--unsafe-no-fsync", &format!("--initial-cluster-state={state}")]);
    member.add_flag(format!("{},{}={}", list(cluster), member.name, member.peer_url()));
    member
}

#[tokio::test]
async fn joining_needs_the_current_password() {
    let mut cluster = cluster(1);
    cluster[0].variables = vec![("ETCD_ROOT_PASSWORD", "leaked".into())];
    cluster[0].spawn();
    until_ready(&cluster).await;
    let former = settled(async || User::log_in(&cluster[0].client().reconnect().channel(), "root", "leaked").await).await.unwrap();
    former.put("key", "kept").await.unwrap();
    former.change_password("root", PASSWORD).await.unwrap();

    let mut member = newcomer(&cluster, "auto");
    for variables in [vec![], vec![("ETCD_ROOT_PASSWORD", "leaked".into()), ("ETCD_ROOT_PASSWORD_RESET", "true".into())]] {
        member.variables = variables;
        member.spawn();
        until_waiting(&member, NEEDS_SECRET).await;
        member.kill();
        assert_eq!(member_count(&cluster[0]).await, 1);
    }

    member.variables = vec![("ETCD_ROOT_PASSWORD", PASSWORD.into())];
    member.spawn();
    assert_serving(&[member]).await;
}

#[tokio::test]
async fn members_at_known_addresses_need_no_secret() {
    let mut cluster = with_users(3).await;
    wipe(&mut cluster[2]);
    cluster[2].spawn();
    assert_serving(&cluster).await;

    let mut added = newcomer(&cluster, "existing");
    let request = MemberAddRequest { peer_urls: vec![added.peer_url().into()], is_learner: false };
    let root = root(&cluster[0]).await;
    eventually("the addition", TIMEOUT, async || root.cluster().member_add(request.clone()).await).await;
    added.spawn();
    assert_serving(&[added]).await;
}

#[tokio::test]
async fn enabling_users_causes_no_election_and_fails_no_write() {
    let mut cluster = cluster(3);
    start_with_key(&mut cluster).await;
    let term = cluster[0].client().status().await.unwrap().raft_term;
    enable_by_hand(&cluster[0]).await;

    // The streams from before the key are replaced after a second or two.
    let users = [root(&cluster[0]).await, root(&cluster[1]).await, root(&cluster[2]).await];
    let began = std::time::Instant::now();
    while began.elapsed().as_secs() < 4 {
        for user in &users {
            assert_eq!(user.put("key", "kept").await.unwrap().header.unwrap().raft_term, term);
        }
    }
}

#[tokio::test]
async fn member_that_has_missed_a_new_key_returns() {
    let mut cluster = with_users(3).await;
    let old_key = key_of(&cluster[2]);
    cluster[2].stop().await;

    let admin = root(&cluster[0]).await;
    admin.auth().auth_disable(AuthDisableRequest {}).await.unwrap();
    admin.auth().auth_enable(AuthEnableRequest {}).await.unwrap();
    cluster[2].spawn();
    assert_serving(&cluster).await;
    until_keyed(&cluster).await;
    assert_ne!(key_of(&cluster[2]), old_key);
}

#[tokio::test]
async fn member_that_was_down_while_the_password_changed_returns() {
    let mut cluster = cluster(3);
    for member in cluster.iter_mut() {
        member.variables = vec![("ETCD_ROOT_PASSWORD", "old".into())];
        member.spawn();
    }
    until_ready(&cluster).await;
    cluster[2].stop().await;

    let former = settled(async || User::log_in(&cluster[0].client().reconnect().channel(), "root", "old").await).await.unwrap();
    former.put("key", "kept").await.unwrap();
    former.change_password("root", PASSWORD).await.unwrap();
    cluster[2].spawn();
    assert_serving(&cluster).await;
}

#[tokio::test]
async fn member_without_its_state_fetches_a_new_one() {
    let mut cluster = with_users(3).await;
    cluster[2].stop().await;
    fs::remove_dir_all(cluster[2].data_dir().join("member/state")).unwrap();
    fs::write(cluster[2].data_dir().join("member/rebuilding"), "").unwrap();
    cluster[2].spawn();
    assert_serving(&cluster).await;
}

#[tokio::test]
async fn commands_need_the_password_or_a_directory() {
    let mut cluster = with_users(3).await;
    let two = list(&cluster[..2]);
    let (code, output) = command(&["shrink", &two]);
    assert!(code == 1 && output.contains(NEEDS_SECRET), "{output}");
    assert_eq!(member_count(&cluster[0]).await, 3);

    let (code, _, errors) =
        outcome(Command::new(Kind::subject().program()).args(["cluster", "shrink", &two]).env("ETCD_ROOT_PASSWORD", PASSWORD));
    assert_eq!(code, 0, "{errors}");

    cluster[1..].iter_mut().for_each(Member::kill);
    until("the quorum is lost", async || cluster[0].client().health().await.is_ok_and(|status| status == 503)).await;
    let (code, output) = command(&["recover", "--yes", &two]);
    assert!(code == 1 && output.contains(NEEDS_SECRET), "{output}");
    let (code, output) = command(&["recover", "--yes", &two, &format!("--data-dir={}", cluster[0].data_dir().display())]);
    assert_eq!(code, 0, "{output}");

    cluster[1].spawn();
    assert_serving(&cluster[..2]).await;
}

/// The wiped member has neither a key nor a password, but could rebuild the cluster from the backups.
#[tokio::test]
async fn wiped_member_takes_no_orders_from_a_stranger_and_stops_no_recovery() {
    let mut cluster = cluster(3);
    let store = tempfile::tempdir().unwrap();
    cluster.iter_mut().for_each(|member| member.add_flag(format!("--backup-store={}", store.path().display())));
    start_with_key(&mut cluster).await;
    enable_by_hand(&cluster[0]).await;
    until_keyed(&cluster).await;
    cluster[1].kill();
    wipe(&mut cluster[2]);
    cluster[2].spawn();
    until_waiting(&cluster[2], "quorate cluster recover").await;

    cluster[0].kill();
    let (code, output) = command(&["recover", "--yes", &list(&cluster)]);
    assert!(code == 1 && output.contains("cannot check this command's secret") && !output.contains(".base"), "{output}");

    cluster[0].spawn();
    until("the survivor runs", async || get(&cluster[0], "/status").is_some_and(|page| page.status == 401)).await;
    let (code, output) = command(&["recover", "--yes", &list(&cluster), &format!("--data-dir={}", cluster[0].data_dir().display())]);
    assert!(code == 0 && !output.contains("warning"), "{output}");
    assert_serving(&cluster[2..]).await;
}

#[tokio::test]
async fn restored_copy_has_its_own_key() {
    let source = with_users(1).await;
    let store = tempfile::tempdir().unwrap();
    let quorate = || Command::new(Kind::subject().program());
    let login = format!("root:{PASSWORD}");
    let backup =
        harness::run(quorate().args(["backup", "save", "--endpoints", &source[0].url()]).arg(store.path()).env("ETCDCTL_USER", login));

    let mut copy = cluster(2);
    let listed = list(&copy);
    for member in copy.iter_mut() {
        harness::run(quorate().args(["restore", backup.trim(), "--name", &member.name, &listed, "--data-dir"]).arg(member.data_dir()));
        member.spawn();
    }
    assert_serving(&copy).await;
    until_keyed(&copy).await;
    assert_ne!(key_of(&copy[0]), key_of(&source[0]));
}

#[tokio::test]
async fn empty_majority_with_its_own_key_stops_for_the_survivor() {
    let mut cluster = cluster(3);
    cluster.iter_mut().for_each(|member| member.add_flag("--initial-cluster-state=new"));
    start_with_key(&mut cluster).await;
    cluster.until_published().await;
    enable_by_hand(&cluster[0]).await;
    until_keyed(&cluster).await;

    cluster[2].kill();
    cluster[..2].iter_mut().for_each(wipe);
    start_with_key(&mut cluster[..2]).await;
    enable_by_hand(&cluster[0]).await;
    until_keyed(&cluster[..2]).await;
    cluster[2].spawn();
    for member in &cluster[..2] {
        until_logged("this member has started empty, but member", || member.recent_log()).await;
    }
}

#[tokio::test]
async fn snapshot_for_etcds_tools_lacks_the_key() {
    let cluster = with_users(1).await;
    let mut parts = root(&cluster[0]).await.maintenance().snapshot(SnapshotRequest {}).await.unwrap().into_inner();
    let mut snapshot = Vec::new();
    while let Some(part) = parts.message().await.unwrap() {
        snapshot.extend(part.blob);
    }
    let has = |bytes: &[u8]| snapshot.windows(bytes.len()).any(|window| window == bytes);
    assert!(has(b"kept") && !has(&key_of(&cluster[0]).unwrap()));
}

/// The two clusters share no key, but their settings have the same password.
#[tokio::test]
async fn wiped_first_member_with_users_stops_for_its_cluster() {
    let with_password = |mut member: Member| {
        member.variables = vec![("ETCD_ROOT_PASSWORD", PASSWORD.into())];
        member.spawn();
        member
    };
    let mut members = vec![with_password(Member::new(Kind::subject(), &["--unsafe-no-fsync"]))];
    root(&members[0]).await.put("key", "kept").await.unwrap();
    for _ in 0..2 {
        members.push(with_password(newcomer(&members, "auto")));
        assert_serving(&members).await;
    }

    members.iter_mut().for_each(Member::kill);
    wipe(&mut members[0]);
    members[0].spawn();
    root(&members[0]).await.put("key", "astray").await.unwrap();
    members[1..].iter_mut().for_each(Member::spawn);
    until_logged("this member has started empty, but member", || members[0].recent_log()).await;
    assert_serving(&members[1..]).await;
}

#[tokio::test]
#[ignore = "needs root for network namespaces"]
async fn member_behind_a_blocked_peer_port_gets_the_key_and_returns() {
    let mut cluster = Cluster::builder(Kind::subject().program()).flag("--bcrypt-cost=4").isolated().start().await;
    let (leader, followers) = cluster.roles().await;
    let blocked = followers[0];
    cluster.network().block_peer_port(blocked);
    cluster[blocked].restart().await;
    cluster[leader].client().put("key", "kept").await.unwrap();

    enable_by_hand(&cluster[leader]).await;
    until_keyed(&cluster).await;
    cluster[blocked].stop().await;
    cluster[blocked].spawn();
    for member in cluster.iter() {
        let root = root(member).await;
        settled(async || root.put("key", "new").await).await.unwrap();
    }
}
