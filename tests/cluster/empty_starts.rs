//! Standalone members that start empty although their cluster has data, and the ordinary starts that look alike.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use harness::{Cluster, Kind, Member, TIMEOUT, eventually, until, until_logged};
use quorate::backup::{BUMP_REVISION, RestoreOptions, restore};

use crate::auto::{get, list, put, until_ready, until_waiting, wipe};

const STOPPED: &str = "this member has started empty, but member";
const SUSPENDED: &str = "another member still knows it with earlier data";
const LISTENS: &str = "listening for members that know this one";

const FAST: [&str; 3] = ["--unsafe-no-fsync", "--heartbeat-interval=30", "--election-timeout=300"];

fn three() -> Cluster {
    FAST.iter().fold(Cluster::builder(Kind::subject().program()), |builder, flag| builder.flag(*flag)).build()
}

async fn fill(cluster: &mut Cluster) {
    cluster.iter_mut().for_each(Member::spawn);
    cluster.wait_until_ready().await;
    cluster.until_published().await;
    put(&cluster[0], "old").await;
    for member in cluster.iter() {
        assert_value(member, "old").await;
    }
}

async fn assert_value(member: &Member, expected: &str) {
    let value = eventually("a read", TIMEOUT, async || member.client().reconnect().get("key").await).await;
    assert_eq!(value.as_deref(), Some(expected.as_bytes()));
}

async fn until_unhealthy(member: &Member, reason: &str) {
    eventually(reason, TIMEOUT, async || match get(member, "/health") {
        Some(response) if response.status == 503 && response.body.contains(reason) => Ok(()),
        other => Err(other.map(|response| response.body).unwrap_or_default()),
    })
    .await;
}

async fn until_status(member: &Member, text: &str) {
    until(&format!("the status has {text}"), async || member.client().page("/status.json").await.contains(text)).await;
}

/// Adds voters to the cluster of the sole member in `members`, until it has `size`.
async fn grow(members: &mut Vec<Member>, size: usize) {
    while members.len() < size {
        let mut new = Member::new(Kind::subject(), &FAST);
        eventually("the addition", TIMEOUT, async || members[0].client().reconnect().add_member(new.peer_url(), false).await).await;
        let list: Vec<_> = members.iter().chain([&new]).map(|member| format!("{}={}", member.name, member.peer_url())).collect();
        new.add_flag(format!("--initial-cluster={}", list.join(",")));
        new.add_flag("--initial-cluster-state=existing");
        new.launch().await;
        members.push(new);
        // A member publishes itself once it votes.
        until_logged("published local member", || members.last().unwrap().log()).await;
    }
    put(&members[0], "old").await;
    for member in members {
        assert_value(member, "old").await;
    }
}

async fn grown(size: usize) -> Vec<Member> {
    let mut members = vec![Member::start(Kind::subject(), &FAST).await];
    assert!(!members[0].log().contains(LISTENS), "a first start on loopback must not wait");
    grow(&mut members, size).await;
    members
}

/// Wipes the first of three members, and checks that it never serves again.
async fn assert_first_member_stops(members: &mut [Member]) {
    wipe(&mut members[0]);
    put(&members[1], "new").await;
    until_logged("failed to connect to a member", || members[1].recent_log()).await;

    let refusal = members[0].try_launch().await.unwrap_err();
    assert!(refusal.log.contains(STOPPED) && !refusal.log.contains("serving client traffic"), "{}", refusal.log);

    members[1..].iter_mut().for_each(Member::kill);
    assert!(members[0].try_launch().await.unwrap_err().log.contains(STOPPED));
}

#[tokio::test]
async fn wiped_first_member_stops_for_good_before_it_serves() {
    let mut members = grown(3).await;
    // A flag that was left in the settings must not end the stop.
    members[0].add_flag("--force-new-cluster");
    assert_first_member_stops(&mut members).await;

    // The operator gives up the older cluster.
    fs::remove_file(members[0].data_dir().join("member/older-cluster")).unwrap();
    members[0].launch().await;
    assert_eq!(put(&members[0], "new").await, 2);
}

#[tokio::test]
async fn wiped_first_member_stops_although_it_was_added_again_under_another_id() {
    let mut members = grown(3).await;
    let id = members[0].client().status().await.unwrap().header.unwrap().member_id;
    wipe(&mut members[0]);
    let other = members[1].client().reconnect();
    eventually("the removal", TIMEOUT, async || other.remove_member(id).await).await;
    eventually("the addition", TIMEOUT, async || other.add_member(members[0].peer_url(), true).await).await;

    let all = list(&members);
    members[0].spawn_with(&[&all, "--initial-cluster-state=existing"]);
    until_logged("published local member", || members[0].recent_log()).await;
    until("the others know its disk", async || other.members().await.is_ok_and(|all| all.iter().all(|it| !it.name.is_empty()))).await;
    assert_first_member_stops(&mut members).await;
}

#[tokio::test]
async fn wiped_first_member_stops_beside_a_cluster_that_was_recovered_since() {
    let mut members = grown(2).await;
    members.truncate(1);
    members[0].kill();
    members[0].spawn_with(&["--force-new-cluster"]);
    until_ready(&members).await;
    grow(&mut members, 3).await;
    assert_first_member_stops(&mut members).await;
}

#[tokio::test]
async fn old_member_without_a_quorum_suspends_a_new_cluster_only_while_it_runs() {
    let mut members = grown(2).await;
    members[1].kill();
    wipe(&mut members[0]);
    members[0].launch().await;
    put(&members[0], "new").await;

    members[1].spawn();
    until_unhealthy(&members[0], SUSPENDED).await;
    members[0].kill();
    members[0].spawn();
    let client = members[0].client().reconnect();
    eventually("a serializable read", TIMEOUT, async || client.get_serializable("key").await).await;
    assert!(client.get("key").await.unwrap_err().message().contains(SUSPENDED));
    assert!(client.put("key", "lost").await.unwrap_err().message().contains(SUSPENDED));

    members[1].stop().await;
    members[1].spawn_with(&["--force-new-cluster"]);
    assert!(!members[1].wait().await.success());
    assert!(members[1].recent_log().contains("stop that member first"));
    assert_value(&members[0], "new").await;
    until_status(&members[0], "older-cluster-seen").await;
    let mark = members[0].data_dir().join("member/older-cluster");
    until("the mark is stored", async || fs::read_to_string(&mark).unwrap() == "seen\n").await;
    fs::remove_file(mark).unwrap();
    until_status(&members[0], "Healthy").await;
}

#[tokio::test]
async fn old_member_without_a_quorum_stops_a_new_cluster_without_writes() {
    let mut members = grown(2).await;
    members[1].kill();
    wipe(&mut members[0]);
    members[0].launch().await;

    members[1].spawn();
    assert!(!members[0].wait().await.success());
    assert!(members[0].recent_log().contains(STOPPED));
}

#[tokio::test]
async fn member_that_other_machines_reach_listens_only_until_its_first_write() {
    let mut member = Member::new(Kind::subject(), &FAST);
    member.add_flag(format!("--listen-peer-urls=http://0.0.0.0:{}", member.peer_port));
    member.launch().await;
    assert!(member.recent_log().contains(LISTENS));

    put(&member, "value").await;
    member.restart().await;
    assert!(!member.recent_log().contains(LISTENS));
}

/// Three `auto` members, of which the first lists only itself.
async fn grown_by_auto() -> Cluster {
    let mut cluster = three();
    let alone = list(&cluster[..1]);
    cluster.iter_mut().for_each(|member| member.add_flag("--initial-cluster-state=auto"));
    cluster[0].add_flag(alone);
    fill(&mut cluster).await;
    cluster
}

#[tokio::test]
async fn wiped_auto_member_that_started_before_its_cluster_stops_serving() {
    let mut cluster = grown_by_auto().await;
    let is_voter = |member: &quorate::proto::etcdserverpb::Member| !member.is_learner;
    until("three voters", async || cluster[0].client().members().await.is_ok_and(|all| all.len() == 3 && all.iter().all(is_voter))).await;
    cluster.iter_mut().for_each(Member::kill);
    wipe(&mut cluster[0]);
    cluster[0].launch().await;
    put(&cluster[0], "astray").await;

    cluster[1..].iter_mut().for_each(Member::spawn);
    until("the member refuses reads", async || cluster[0].client().get("key").await.is_err()).await;
    assert_eq!(cluster[0].client().get_serializable("key").await.unwrap().0.unwrap(), "astray");
    assert_value(&cluster[1], "old").await;
    put(&cluster[1], "new").await;
}

#[tokio::test]
async fn sole_auto_member_serves_on_when_another_cluster_lists_it_by_mistake() {
    let mut cluster = three();
    let lists = [list(&cluster[..1]), list(&cluster[1..2]), list(&cluster[..2])];
    for (member, alone) in cluster.iter_mut().zip(&lists[..2]) {
        member.add_flag("--initial-cluster-state=auto");
        member.add_flag(alone);
        member.launch().await;
        put(member, "own").await;
    }

    cluster[1].kill();
    cluster[1].spawn_with(&[&lists[2]]);
    assert_value(&cluster[1], "own").await;
    // Longer than the interval at which a member polls those that it lists.
    tokio::time::sleep(Duration::from_secs(4)).await;
    put(&cluster[0], "new").await;
}

#[tokio::test]
async fn wiped_auto_member_that_lists_only_itself_waits_for_its_cluster() {
    let mut cluster = grown_by_auto().await;
    let all = list(&cluster);

    wipe(&mut cluster[0]);
    put(&cluster[1], "new").await;
    until_logged("failed to connect to a member", || cluster[1].recent_log()).await;
    cluster[0].spawn();
    until_waiting(&cluster[0], "add its members to --initial-cluster").await;

    cluster[0].kill();
    cluster[0].spawn_with(&[&all]);
    assert_value(&cluster[0], "new").await;
}

#[tokio::test]
async fn first_start_waits_for_all_members() {
    let mut cluster = three();
    cluster[..2].iter_mut().for_each(Member::spawn);
    until_unhealthy(&cluster[0], "a first start waits for all listed members").await;
    // Several elections would have taken place by now.
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert_eq!(cluster[0].client().reconnect().status().await.unwrap().leader, 0);

    cluster[2].spawn();
    put(&cluster[2], "value").await;
    assert_value(&cluster[0], "value").await;
    assert_value(&cluster[1], "value").await;

    // Later starts need only a majority.
    cluster.iter_mut().for_each(Member::kill);
    cluster[..2].iter_mut().for_each(Member::spawn);
    assert_value(&cluster[0], "value").await;
}

#[tokio::test]
async fn empty_majority_never_serves_beside_the_survivor() {
    let mut cluster = three();
    fill(&mut cluster).await;
    cluster[2].kill();
    cluster[..2].iter_mut().for_each(wipe);
    cluster[..2].iter_mut().for_each(Member::spawn);
    until_unhealthy(&cluster[0], "a first start waits for all listed members").await;

    assert!(cluster[0].client().reconnect().get_serializable("key").await.is_err());

    cluster[2].spawn();
    for member in &mut cluster[..2] {
        assert!(!member.wait().await.success());
        assert!(!member.recent_log().contains("elected leader"));
    }
    cluster[2].kill();
    cluster[2].spawn_with(&["--force-new-cluster"]);
    assert_value(&cluster[2], "old").await;
}

#[tokio::test]
async fn explicit_new_starts_with_a_majority_and_stops_for_the_survivor() {
    let mut cluster = three();
    cluster.iter_mut().for_each(|member| member.add_flag("--initial-cluster-state=new"));
    fill(&mut cluster).await;
    cluster[2].kill();
    cluster[..2].iter_mut().for_each(wipe);
    cluster[..2].iter_mut().for_each(Member::spawn);
    assert_eq!(put(&cluster[0], "new").await, 2);
    assert_value(&cluster[1], "new").await;

    cluster[2].spawn();
    for member in &mut cluster[..2] {
        assert!(!member.wait().await.success());
        assert!(member.try_launch().await.unwrap_err().log.contains(STOPPED));
    }

    // The operator recovers from the survivor, but a supervisor starts the others before they are added.
    cluster[..2].iter_mut().for_each(wipe);
    cluster[2].kill();
    cluster[2].spawn_with(&["--force-new-cluster"]);
    assert_value(&cluster[2], "old").await;
    for member in &mut cluster[..2] {
        assert!(member.try_launch().await.unwrap_err().log.contains(STOPPED));
    }

    // The cluster is recreated on purpose.
    cluster.iter_mut().for_each(wipe);
    fill(&mut cluster).await;
}

#[tokio::test]
async fn only_voter_may_be_forced_to_leave_its_learner() {
    let mut member = Member::start(Kind::subject(), &FAST).await;
    member.client().add_member(&harness::ports::url(harness::ports::free_port()), true).await.unwrap();
    member.kill();
    member.add_flag("--force-new-cluster");
    member.launch().await;
    assert_eq!(member.client().members().await.unwrap().len(), 1);
}

#[tokio::test]
async fn second_forced_survivor_starts_above_the_revisions_in_the_backup_store() {
    let mut cluster = three();
    let store = cluster.path("store");
    fs::create_dir(&store).unwrap();
    for flag in [format!("--backup-store={}", store.display()), "--backup-continuous=100ms".into()] {
        cluster.iter_mut().for_each(|member| member.add_flag(&flag));
    }
    fill(&mut cluster).await;
    cluster.iter_mut().for_each(Member::kill);

    let mut revisions = Vec::new();
    for member in &mut cluster[..2] {
        member.spawn_with(&["--force-new-cluster"]);
        let revision = put(member, "new").await;
        let saved = format!("\nquorate_backup_saved_revision {revision}\n");
        until("the put is saved", async || get(member, "/metrics").unwrap().body.contains(&saved)).await;
        member.kill();
        revisions.push(revision);
    }
    assert!(revisions[1] > revisions[0] + BUMP_REVISION as i64 / 2, "{revisions:?}");
}

fn bind(member: &Member, from: &Path, to: &Path) {
    member.exec("mount", &[Path::new("--bind"), from, to]);
}

/// A stopped member with the value `old`, whose disk is not mounted. Also returns the content of that disk.
async fn member_without_its_disk() -> (Cluster, PathBuf) {
    let mut cluster = Cluster::builder(Kind::subject().program()).size(1).isolated().start().await;
    put(&cluster[0], "old").await;
    cluster[0].kill();
    let disk = cluster.path("disk");
    fs::rename(cluster[0].data_dir(), &disk).unwrap();
    fs::create_dir(cluster[0].data_dir()).unwrap();
    (cluster, disk)
}

#[tokio::test]
#[ignore = "needs root for a mount namespace"]
async fn only_an_empty_member_waits_for_the_disk_that_fstab_lists() {
    let (mut cluster, disk) = member_without_its_disk().await;
    let table = cluster.path("fstab");
    let member = &mut cluster[0];
    fs::write(&table, format!("LABEL=data {} ext4 nofail 0 2\n", member.data_dir().display())).unwrap();
    bind(member, &table, Path::new("/etc/fstab"));

    member.spawn();
    until_status(member, "is not mounted").await;
    bind(member, &disk, member.data_dir());
    assert_value(member, "old").await;

    // The data has moved to the root disk, and the line was forgotten.
    member.stop().await;
    member.exec("umount", &[member.data_dir()]);
    fs::rename(&disk, member.data_dir()).unwrap();
    member.launch().await;
    assert_value(member, "old").await;
}

#[tokio::test]
#[ignore = "needs root for a mount namespace"]
async fn writes_that_a_mount_covers_are_saved_and_reported() {
    let (mut cluster, disk) = member_without_its_disk().await;
    let member = &mut cluster[0];
    member.launch().await;
    let revision = put(member, "covered").await;

    bind(member, &disk, member.data_dir());
    assert!(!member.wait().await.success());
    member.launch().await;
    assert_value(member, "old").await;
    until_status(member, "covered-").await;

    let file = fs::read_dir(&disk).unwrap().map(|entry| entry.unwrap().path()).find(|path| path.is_file()).unwrap();
    assert_eq!(restore(&file, &RestoreOptions::new(disk.with_extension("restored"))).unwrap().backup_revision, revision);
    fs::remove_file(file).unwrap();
    until_status(member, "Healthy").await;
}

#[tokio::test]
#[ignore = "needs root for a mount namespace"]
async fn covered_store_without_keys_is_saved_unless_it_is_blank() {
    for has_lease in [false, true] {
        let (mut cluster, disk) = member_without_its_disk().await;
        let member = &mut cluster[0];
        member.launch().await;
        if has_lease {
            member.client().grant_lease(Duration::from_secs(600)).await.unwrap();
        }

        bind(member, &disk, member.data_dir());
        assert!(!member.wait().await.success());
        let is_saved = fs::read_dir(&disk).unwrap().any(|entry| entry.unwrap().file_name().to_string_lossy().starts_with("covered-"));
        assert_eq!(is_saved, has_lease);
    }
}

#[tokio::test]
#[ignore = "needs root for a mount namespace"]
async fn covered_writes_are_saved_on_the_disk_that_has_arrived() {
    let mut cluster = Cluster::builder(Kind::subject().program()).size(1).isolated().build();
    let [log, disk] = ["log", "disk"].map(|name| cluster.path(name));
    fs::create_dir(&disk).unwrap();
    let member = &mut cluster[0];
    member.add_flag(format!("--wal-dir={}", log.display()));
    member.launch().await;
    put(member, "covered").await;

    bind(member, &disk, &log);
    assert!(member.client().put("key", "refused").await.is_err());
    assert!(!member.wait().await.success());

    member.exec("mount", &[Path::new("--types=tmpfs"), Path::new("data"), member.data_dir()]);
    member.launch().await;
    until_status(member, &format!("{}/covered-", log.display())).await;
}
