//! Members that meet another cluster in their list, or have another's data, and the sources of `quorate cluster recover`.

use std::fs;
use std::os::unix::fs::FileExt;
use std::process::Command;
use std::time::Duration;

use harness::disk::files_below;
use harness::{Cluster, Kind, Member, TIMEOUT, binary, eventually, run, until};

use super::{assert_cluster, cluster, command, get, has_data_aside, list, put, start_with_key, until_ready, until_waiting, wipe};
use crate::common::files;

/// Runs `quorate cluster recover --yes` as soon as no member is starting, and returns its output.
async fn recover(members: &[Member], args: &[&str]) -> Result<String, String> {
    eventually("the members have started", TIMEOUT, async || match command(&[&["recover", "--yes", &list(members)], args].concat()) {
        (0, output) => Ok(Ok(output)),
        (_, output) if output.contains("is starting or recovering") => Err(output),
        (_, output) => Ok(Err(output)),
    })
    .await
}

/// Waits until these members have the value. They need no quorum.
async fn until_held(members: &[Member], value: &str) {
    for member in members {
        let has_value =
            async || member.client().reconnect().get_serializable("key").await.is_ok_and(|(found, _)| found.is_some_and(|it| it == value));
        until(&format!("{} has {value:?}", member.name), has_value).await;
    }
}

async fn until_metric(member: &Member, sample: &str) {
    let has_sample = async || get(member, "/metrics").is_some_and(|metrics| metrics.body.lines().any(|line| line == sample));
    until(&format!("{} reports {sample}", member.name), has_sample).await;
}

/// Checks that these members report a divergence, are not ready, and answer only serializable reads.
async fn assert_fenced(members: &[Member]) {
    for member in members {
        until_metric(member, "quorate_diverged 1").await;
        until("the member is not ready", async || get(member, "/readyz").is_some_and(|response| response.status == 503)).await;
        let refusal = member.client().reconnect().put("key", "refused").await.unwrap_err();
        assert!(refusal.message().contains("has diverged"), "{refusal}");
        let refusal = member.client().reconnect().get("key").await.unwrap_err();
        assert!(refusal.code() == tonic::Code::FailedPrecondition && refusal.message().contains("has diverged"), "{refusal}");
        member.client().reconnect().get_serializable("key").await.unwrap();
    }
}

/// Checks that the members become one writable cluster with the value "kept".
async fn assert_united(members: &[Member]) {
    until_held(members, "kept").await;
    assert_cluster(members).await;
    for member in members {
        until_metric(member, "quorate_diverged 0").await;
        put(member, "kept").await;
    }
}

/// Restores the side that a member has given up as a cluster of its own, and checks its value.
async fn assert_given_up(member: &Member, value: &str) {
    let backup = files(member.data_dir()).into_iter().find(|name| name.starts_with("given-up-")).expect("the side was saved");
    let mut spare = Member::new(Kind::subject(), &[]);
    run(Command::new(binary()).arg("restore").arg(member.data_dir().join(backup)).args(spare.identity()));
    spare.launch().await;
    assert_eq!(spare.client().get("key").await.unwrap().unwrap(), value);
}

/// Recovers a cluster of three from `m0`, which takes this value and stops. Then the other two serve the old cluster again.
async fn return_after_recovery(cluster: &mut Cluster, value: &'static str) {
    cluster.iter_mut().for_each(Member::spawn);
    until_ready(cluster).await;
    put(&cluster[0], "shared").await;
    cluster[1..].iter_mut().for_each(Member::kill);
    eventually("the recovery", TIMEOUT, async || recover(cluster, &[]).await).await;
    until_held(&cluster[..1], "shared").await;
    put(&cluster[0], value).await;

    cluster[0].kill();
    cluster[1..].iter_mut().for_each(Member::spawn);
    until_ready(&cluster[1..]).await;
}

/// A recovered `m0` and the old majority, which have met with these values.
async fn diverged_cluster(recovered: &'static str, old: &'static str) -> Cluster {
    let mut cluster = cluster(3);
    return_after_recovery(&mut cluster, recovered).await;
    put(&cluster[1], old).await;
    cluster[0].spawn();
    assert_fenced(&cluster).await;

    let refusal = recover(&cluster, &[]).await.unwrap_err();
    assert!(refusal.contains("choose a side with --keep"), "{refusal}");
    assert!(refusal.contains("m1, m2 (a quorum)"), "{refusal}");
    until_held(&cluster[..1], recovered).await;
    until_held(&cluster[1..], old).await;
    // An operator can save a side before choosing.
    run(Command::new(binary()).args(["backup", "save", "--endpoints", &cluster[1].url()]).arg(cluster.path("saved")));
    cluster
}

#[tokio::test]
#[ignore = "slow"]
async fn old_majority_without_writes_joins_a_recovery_with_wal_dir() {
    let mut cluster = cluster(3);
    for member in cluster.iter_mut() {
        member.add_flag(format!("--wal-dir={}", member.data_dir().with_extension("wal").display()));
    }
    return_after_recovery(&mut cluster, "kept").await;

    cluster[0].spawn();
    assert_united(&cluster).await;
    assert!(has_data_aside(&cluster[1]));
    assert!(!cluster[0].data_dir().join("member/wal").is_dir());
}

#[tokio::test]
#[ignore = "slow"]
async fn verdict_outlasts_a_restart_until_a_side_with_a_quorum_is_kept() {
    let mut cluster = diverged_cluster("kept", "of the majority").await;

    // Only their own directories can tell the old members of the other side now.
    cluster.iter_mut().for_each(Member::kill);
    cluster[1..].iter_mut().for_each(Member::spawn);
    assert_fenced(&cluster[1..]).await;
    cluster[0].spawn();
    assert_fenced(&cluster[..1]).await;

    let (id, _) = cluster[0].ids().await;
    recover(&cluster, &["--keep", "m0"]).await.unwrap();
    assert_united(&cluster).await;
    assert_eq!(cluster[0].ids().await.0, id);
    assert_given_up(&cluster[1], "of the majority").await;
}

#[tokio::test]
#[ignore = "slow"]
async fn side_without_a_quorum_is_kept_as_a_new_cluster() {
    let mut cluster = diverged_cluster("of the survivor", "kept").await;
    let highest = cluster[0].client().reconnect().get_serializable("key").await.unwrap().1;
    cluster[2].kill();
    until_metric(&cluster[1], "etcd_server_has_leader 0").await;

    recover(&cluster, &["--keep", "m1"]).await.unwrap();
    cluster[2].spawn();
    assert_united(&cluster).await;
    assert!(put(&cluster[0], "changed").await > highest + 1_000_000);
    assert_given_up(&cluster[0], "of the survivor").await;
}

/// Three members lose their disks for a while, and restore themselves. The disks have the value `old`, which the store lacks, and the store
/// then gets the value `restored`.
async fn restored_without_disks(old: &'static str, restored: &'static str) -> Cluster {
    let mut cluster = cluster(3);
    let store = cluster.path("backups");
    let back_up = |member: &Member| run(Command::new(binary()).args(["backup", "save", "--endpoints", &member.url()]).arg(&store));
    start_with_key(&mut cluster).await;
    back_up(&cluster[0]);
    put(&cluster[0], old).await;
    until_held(&cluster, old).await;

    for member in cluster.iter_mut() {
        member.kill();
        fs::rename(member.data_dir(), member.data_dir().with_extension("late")).unwrap();
        member.add_flag(format!("--backup-store={}", store.display()));
        member.add_flag("--restore=auto");
    }
    cluster.iter_mut().for_each(Member::spawn);
    assert_cluster(&cluster).await;
    put(&cluster[0], restored).await;
    back_up(&cluster[0]);
    cluster
}

fn restart_with_late_disks(members: &mut [Member]) {
    members.iter_mut().for_each(Member::kill);
    for member in members {
        fs::remove_dir_all(member.data_dir()).unwrap();
        fs::rename(member.data_dir().with_extension("late"), member.data_dir()).unwrap();
        member.spawn();
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn late_disk_keeps_running_beside_the_majority_of_its_successor() {
    let mut cluster = restored_without_disks("kept", "after the restore").await;
    restart_with_late_disks(&mut cluster[2..]);
    assert_fenced(&cluster[2..]).await;
    until_metric(&cluster[0], "quorate_diverged 1").await;

    recover(&cluster, &["--keep", "m2"]).await.unwrap();
    assert_united(&cluster).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn late_disks_that_return_together_find_their_successor_in_the_store() {
    let mut cluster = restored_without_disks("on the disks", "kept").await;
    restart_with_late_disks(&mut cluster);
    assert_fenced(&cluster).await;

    let refusal = recover(&cluster, &[]).await.unwrap_err();
    let side = refusal.split_whitespace().find(|word| word.starts_with("backup-")).expect("the store is a side");
    until_metric(&cluster[0], "etcd_server_has_leader 1").await;
    recover(&cluster, &["--keep", side]).await.unwrap();
    assert_united(&cluster).await;
    assert_given_up(&cluster[1], "on the disks").await;
}

#[tokio::test]
#[ignore = "slow"]
async fn empty_cluster_in_the_same_list_does_not_stay_ready() {
    let mut cluster = cluster(3);
    start_with_key(&mut cluster).await;
    cluster.iter_mut().for_each(Member::kill);
    wipe(&mut cluster[0]);
    let alone = list(&cluster[..1]);
    cluster[0].spawn_with(&[&alone]);
    until_ready(&cluster[..1]).await;

    // It starts first, so the check before its start finds no other cluster.
    cluster[0].kill();
    cluster[0].spawn();
    until_ready(&cluster[..1]).await;
    cluster[1..].iter_mut().for_each(Member::spawn);
    assert_fenced(&cluster[..1]).await;
    until_ready(&cluster[1..]).await;

    recover(&cluster, &[]).await.unwrap();
    assert_united(&cluster).await;
}

/// Starts a member as a cluster of its own, under another name.
async fn start_as_stranger(member: &mut Member, flags: &[&str]) {
    let own = format!("--initial-cluster=staging={}", member.peer_url());
    member.spawn_with(&[&["--name=staging", &own], flags].concat());
    put(member, "of the stranger").await;
}

/// Checks that a member keeps its value, and takes writes, over several of its polls.
async fn assert_undisturbed(member: &Member, value: &'static str) {
    tokio::time::sleep(Duration::from_secs(5)).await;
    until_held(std::slice::from_ref(member), value).await;
    until_metric(member, "quorate_diverged 0").await;
    put(member, value).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn copy_at_a_listed_address_has_no_effect() {
    let mut cluster = cluster(3);
    start_with_key(&mut cluster).await;
    put(&cluster[0], "of production").await;
    let backup = run(Command::new(binary()).args(["backup", "save", "--endpoints", &cluster[0].url()]).arg(cluster.path("backups")));

    // The machine is retired with its directory, which does not make the restore a rollback.
    cluster[2].kill();
    let own = format!("--initial-cluster=staging={}", cluster[2].peer_url());
    let mut restore = Command::new(binary());
    restore.args(["restore", backup.trim(), "--name=staging", &own, "--data-dir"]).arg(cluster[2].data_dir());

    // The second trial replaces the first, and still not production.
    for _ in 0..2 {
        let output = run(&mut restore);
        assert!(output.contains("is a copy"), "{output}");
    }

    start_as_stranger(&mut cluster[2], &[]).await;
    assert_undisturbed(&cluster[0], "of production").await;
    assert!(!has_data_aside(&cluster[0]));
}

#[tokio::test]
#[ignore = "slow"]
async fn stranger_at_a_lost_address_stops_neither_writes_nor_the_recovery() {
    let mut cluster = cluster(3);
    start_with_key(&mut cluster).await;
    put(&cluster[0], "kept").await;
    cluster[1..].iter_mut().for_each(wipe);
    start_as_stranger(&mut cluster[1], &[]).await;
    start_as_stranger(&mut cluster[2], &["--initial-cluster-token=another"]).await;

    eventually("the recovery", TIMEOUT, async || recover(&cluster, &[]).await).await;
    assert_undisturbed(&cluster[0], "kept").await;
    until_held(&cluster[1..], "of the stranger").await;
}

/// Three stopped, empty members. The last has a late disk with the writes of an earlier cluster.
async fn emptied_after_a_trial() -> Cluster {
    let mut cluster = cluster(3);
    start_with_key(&mut cluster).await;
    put(&cluster[2], "of the trial").await;
    cluster.iter_mut().for_each(Member::kill);

    // As after a crash in the member's first second, only its log names its address.
    let verdict_file = cluster[2].data_dir().join("member/verdict");
    if verdict_file.exists() {
        fs::remove_file(verdict_file).unwrap();
    }
    fs::rename(cluster[2].data_dir(), cluster[2].data_dir().with_extension("late")).unwrap();
    cluster[..2].iter().for_each(|member| fs::remove_dir_all(member.data_dir()).unwrap());
    cluster
}

#[tokio::test]
#[ignore = "slow"]
async fn stale_disk_does_not_stop_a_majority_that_starts_with_it() {
    let mut cluster = emptied_after_a_trial().await;
    start_with_key(&mut cluster).await;

    cluster[..2].iter_mut().for_each(Member::kill);
    restart_with_late_disks(&mut cluster[2..]);
    cluster[..2].iter_mut().for_each(Member::spawn);
    assert_fenced(&cluster[2..]).await;
    put(&cluster[0], "kept").await;

    wipe(&mut cluster[2]);
    cluster[2].spawn();
    assert_united(&cluster).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn stale_disk_does_not_stop_a_majority_of_which_one_has_missed_the_first_write() {
    let mut cluster = emptied_after_a_trial().await;
    cluster.iter_mut().for_each(Member::spawn);
    until_ready(&cluster).await;

    cluster[1].kill();
    put(&cluster[0], "first").await;
    cluster[0].kill();
    restart_with_late_disks(&mut cluster[2..]);
    cluster[..2].iter_mut().for_each(Member::spawn);
    assert_fenced(&cluster[2..]).await;
    put(&cluster[1], "kept").await;
}

#[tokio::test]
#[ignore = "slow"]
async fn copy_at_other_urls_waits_until_it_is_recovered() {
    let mut production = cluster(2);
    let mut staging = cluster(2);
    start_with_key(&mut production).await;
    for (original, copy) in production.iter().zip(staging.iter()) {
        original.save_directory();
        fs::rename(original.data_dir().with_extension("saved"), copy.data_dir()).unwrap();
    }
    put(&production[0], "of production").await;

    // A copy could take the place of a member that is down.
    production[1].kill();
    for copy in staging.iter_mut() {
        copy.spawn();
        until_waiting(copy, "a cluster at other URLs").await;
    }
    production[1].spawn();
    until_ready(&production).await;

    recover(&staging, &[]).await.unwrap();
    assert_united(&staging).await;
    for member in production.iter() {
        assert_eq!(eventually("a read", TIMEOUT, async || member.client().reconnect().get("key").await).await.unwrap(), "of production");
        assert!(!has_data_aside(member));
    }
    put(&production[1], "changed").await;
}

#[tokio::test]
#[ignore = "slow"]
async fn recovery_falls_back_from_a_damaged_survivor_to_the_store() {
    const DAMAGED: &str = "a value that the disk damages";

    let mut cluster = cluster(2);
    let store = cluster.path("backups");
    cluster.iter_mut().for_each(Member::spawn);
    put(&cluster[0], DAMAGED).await;
    put(&cluster[0], "kept").await;
    run(Command::new(binary()).args(["backup", "save", "--endpoints", &cluster[0].url()]).arg(&store));
    put(&cluster[0], "lost").await;

    // After a shutdown the value is in the state as well as in the log.
    cluster[0].stop().await;
    wipe(&mut cluster[1]);
    cluster[0].spawn_with(&[&format!("--backup-store={}", store.display())]);
    until_held(&cluster[..1], "lost").await;
    cluster[0].process().while_paused(|| {
        for path in files_below(cluster[0].data_dir()) {
            let file = fs::File::options().write(true).open(&path).unwrap();
            for (at, _) in fs::read(&path).unwrap().windows(DAMAGED.len()).enumerate().filter(|(_, bytes)| *bytes == DAMAGED.as_bytes()) {
                file.write_all_at(b"?", at as u64).unwrap();
            }
        }
    });

    let failure = recover(&cluster, &[]).await.unwrap_err();
    assert!(failure.contains("is damaged"), "{failure}");
    let output = recover(&cluster, &[]).await.unwrap();
    assert!(output.contains("the backup"), "{output}");
    cluster[1].spawn();
    assert_united(&cluster).await;
}
