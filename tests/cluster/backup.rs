//! End-to-end backup tests: backups are taken under load, on a schedule and on a full disk, then restored elsewhere and compared.
//!
//! `QUORATE_BACKUP_ROUNDS` sets the number of rounds of backup, kill and restore (default 3).

mod continuous;

use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use harness::in_process::{insist_remotely, member_config, single_member_config, start_all, stop_all};
use harness::load::Load;
use harness::ports::{free_port, url};
use harness::{Kind, Member, build, disk, until};
use quorate::backup::{self, BackupConfig, Backups, RestoreOptions, Soundness, restore};
use quorate::client::WatchMessage;
use quorate::config::ClusterState;
use quorate::proto::etcdserverpb::cluster_client::ClusterClient;
use quorate::proto::etcdserverpb::{MemberAddRequest, PutRequest, RangeRequest, RangeResponse};
use quorate::{ApplyError, Client, Error, ErrorKind, Server};

use crate::common::{channel, files};

/// The revision bump of an in-place restore.
const BUMP: u64 = 1_000_000;

/// Puts a key, retrying on timeouts, because on a busy disk a put may exceed the request timeout.
async fn put(client: &Client, key: String, value: Vec<u8>) {
    insist_remotely(&key, || client.key(&key).put(value.clone())).await;
}

fn options(dir: &Path, bump: u64) -> RestoreOptions {
    let mut options = RestoreOptions::new(dir);
    options.bump_revision = bump;
    options.mark_compacted = bump > 0;
    options
}

fn all(revision: i64) -> RangeRequest {
    RangeRequest { key: "\0".into(), range_end: "\0".into(), revision, ..Default::default() }
}

/// The response's content without its header, which names the member.
fn content(answer: RangeResponse) -> Vec<quorate::proto::KeyValue> {
    answer.kvs.iter().map(|kv| kv.decode().unwrap()).collect()
}

fn remote(member: &Member) -> Client {
    Client::remote(vec![member.url().parse().unwrap()], Default::default()).unwrap()
}

fn subject() -> Kind {
    Kind::Quorate(harness::binary())
}

/// Each round backs up a member under load, kills it (usually during another backup), restores the backup elsewhere and compares the data.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn restored_data_matches_backup() {
    let rounds = harness::setting("QUORATE_BACKUP_ROUNDS").unwrap_or(3);
    let mut member = Member::start(subject(), &[]).await;
    let home = tempfile::tempdir().unwrap();
    let (mut writes, mut bytes, mut keys, mut interrupted, mut bumped) = (0, 0, 0, 0, 0);
    for round in 0..rounds {
        let client = remote(&member);
        let dir = home.path().join("backups");
        let mut config = BackupConfig::new(&dir);
        config.keep = 2;
        let backups = Arc::new(Backups::of(client.clone(), config).unwrap());
        let load = Load::start(&client, "k", 4, Duration::ZERO);
        until("the load", async || load.writes() >= 100).await;
        let acknowledged = load.revision();
        let made = backups.back_up().await.unwrap();
        assert!(made.revision >= acknowledged, "round {round}: revision {} of {acknowledged}", made.revision);
        let seen = load.writes();
        until("the load after the backup", async || load.writes() > seen).await;
        // In two of three rounds another backup is in progress when the member is killed.
        let another = if round % 3 != 0 {
            let backups = backups.clone();
            let another = tokio::spawn(async move { backups.back_up().await });
            tokio::time::sleep(Duration::from_millis(round * 7 % 40)).await;
            Some(another)
        } else {
            None
        };
        member.kill();
        writes += load.writes();
        load.stop().await;
        if let Some(another) = another {
            match another.await.unwrap() {
                Ok(later) => assert!(later.revision >= made.revision),
                Err(err) => {
                    assert!(matches!(err.kind(), ErrorKind::Unavailable | ErrorKind::OutcomeUnknown), "{err}");
                    interrupted += 1;
                }
            }
        }
        Arc::into_inner(backups).unwrap().shutdown().await;
        let listing = backup::Listing::verified(&backup::BackupConfig::new(&dir)).unwrap();
        assert!(listing.backups.iter().all(|backup| backup.soundness == Soundness::Verified), "{listing:?}");
        assert!(listing.backups.iter().any(|backup| backup.name == made.name));
        assert!(listing.backups.len() <= 2);
        assert!(files(&dir).iter().all(|name| name.ends_with(".backup") || name == "LOCK" || name == "last-try"), "{:?}", files(&dir));

        member.launch().await;
        let client = remote(&member);
        let expected = content(client.range(all(made.revision)).await.unwrap());
        let hash = client.hash_kv(made.revision).await.unwrap();
        bytes += made.bytes;
        keys += expected.len();

        // A restore without a revision bump has the same hash and the same revision as the backup.
        let at = home.path().join("restored");
        let restored = restore(&made.path, &options(&at, 0)).unwrap();
        assert_eq!((restored.backup_revision, restored.revision, restored.aside.as_deref()), (made.revision, made.revision, None));
        let server = Server::start(single_member_config(&at)).await.unwrap();
        let restored_client = server.client();
        assert_eq!(restored_client.revision(), made.revision);
        let found = restored_client.hash_kv(0).await.unwrap();
        assert_eq!(
            (found.hash, found.hash_revision, found.compact_revision),
            (hash.hash, made.revision, hash.compact_revision),
            "round {round}"
        );
        assert!(content(restored_client.range(all(0)).await.unwrap()) == expected, "round {round}: the contents differ");
        let leases: std::collections::BTreeSet<i64> = expected.iter().map(|kv| kv.lease).filter(|lease| *lease != 0).collect();
        let known = restored_client.leases().await.unwrap();
        assert!(leases.iter().all(|lease| known.contains(lease)), "round {round}: leases are missing");
        assert_eq!(restored_client.key("after").put("1").await.unwrap().header.unwrap().revision, made.revision + 1);
        server.shutdown().await.unwrap();

        // An in-place restore with a revision bump has a higher revision than the backup.
        if round % 5 == 0 {
            bumped += 1;
            let again = restore(&made.path, &options(&at, BUMP)).unwrap();
            assert_ne!(again.cluster_id, restored.cluster_id);
            let revision = made.revision + BUMP as i64;
            assert_eq!((again.revision, again.aside.is_some()), (revision, true));
            let server = Server::start(single_member_config(&at)).await.unwrap();
            let restored_client = server.client();
            assert_eq!((restored_client.revision(), server.cluster_id()), (revision, again.cluster_id));
            assert!(content(restored_client.range(all(0)).await.unwrap()) == expected, "round {round}: the contents differ");
            let mut watcher = restored_client.watch(build::watch("k/", "k0", made.revision + 1)).unwrap();
            assert_eq!(watcher.next().await.unwrap().unwrap(), WatchMessage::Compacted { revision });
            assert_eq!(restored_client.key("after").put("1").await.unwrap().header.unwrap().revision, revision + 1);
            server.shutdown().await.unwrap();
        }
        std::fs::remove_dir_all(&at).unwrap();
        if round % 4 == 3 {
            client.compact(made.revision).await.unwrap();
        }
    }
    member.kill();
    println!(
        "{rounds} rounds: {writes} writes acknowledged, {bytes} bytes of backups, {keys} keys compared, {interrupted} backups interrupted by a kill, \
         {bumped} restores with a higher revision: all equal"
    );
}

#[tokio::test]
async fn schedule_creates_and_prunes_backups() {
    let home = tempfile::tempdir().unwrap();
    let server = Server::start(single_member_config(&home.path().join("data"))).await.unwrap();
    server.client().key("a").put("1").await.unwrap();
    let dir = home.path().join("backups");
    let mut config = BackupConfig::new(&dir);
    config.schedule = Some("* * * * * *".into());
    config.jitter = Duration::from_millis(200);
    config.keep = 2;
    let backups = Backups::start(&server, config.clone()).unwrap();
    assert!(matches!(Backups::start(&server, config.clone()), Err(Error::Locked { .. })));
    let metrics = server.metrics().clone();
    until("four scheduled backups", async || harness::metric(&metrics.text(), "quorate_backups_made_total") >= 4).await;
    let status = backups.status().await.unwrap();
    assert!(status.next.is_some());
    assert!(status.last_try.unwrap().outcome.is_ok());
    // Concurrent requests are queued, and each creates its own backup.
    let (one, two) = tokio::join!(backups.back_up(), backups.back_up());
    assert_ne!(one.unwrap().name, two.unwrap().name);
    backups.shutdown().await;
    let text = server.metrics().text();
    for metric in ["quorate_backups_made_total", "quorate_backups_failed_total 0", "quorate_backup_newest_age_seconds"] {
        assert!(text.contains(metric), "{metric} in {text}");
    }
    assert!(harness::metric(&metrics.text(), "quorate_backup_newest_timestamp_seconds") > 0);
    let listing = backup::Listing::verified(&backup::BackupConfig::new(&dir)).unwrap();
    assert_eq!(
        listing.backups.iter().map(|backup| (backup.revision, &backup.soundness)).collect::<Vec<_>>(),
        [(2, &Soundness::Verified); 2]
    );
    // A new instance finds the existing backups. Disable the schedule, since a new backup would overwrite the record of the last attempt.
    config.schedule = None;
    let again = Backups::start(&server, config).unwrap();
    assert_eq!(again.status().await.unwrap().last_try, listing.last_try);
    server.shutdown().await.unwrap();
    assert!(matches!(again.back_up().await, Err(Error::Stopped)));
    again.shutdown().await;
}

#[tokio::test]
#[ignore = "needs root for mounting a tmpfs"]
async fn full_disk_fails_only_the_backup() {
    let home = tempfile::tempdir().unwrap();
    let small = disk::small_disk(&home.path().join("disk"), 8 << 20).expect("mounting a tmpfs needs root");
    let server = Server::start(single_member_config(&home.path().join("data"))).await.unwrap();
    let client = server.client();
    for number in 0..3_u8 {
        put(&client, format!("large/{number}"), vec![number; 700 << 10]).await;
    }
    let dir = small.path.join("backups");
    let mut config = BackupConfig::new(&dir);
    config.keep = 2;
    let backups = Backups::start(&server, config.clone()).unwrap();
    let first = backups.back_up().await.unwrap();

    // An on-demand backup fails with a clear error and leaves no partial file.
    let ballast = small.path.join("ballast");
    disk::fill(&ballast);
    let err = backups.back_up().await.unwrap_err();
    assert_eq!(err.kind(), ErrorKind::NoSpace, "{err}");
    assert!(err.to_string().contains("unfinished"), "{err}");
    let status = backups.status().await.unwrap();
    assert_eq!(status.backups, std::slice::from_ref(&first));
    assert_eq!(status.last_try.unwrap().outcome, Err(err.to_string()));
    assert_eq!(files(&dir), ["LOCK".to_owned(), "last-try".to_owned(), first.name.clone()]);
    // The failure is also recorded on disk, where the binary reads it.
    assert_eq!(backup::Listing::read(&backup::BackupConfig::new(&dir)).unwrap().last_try.unwrap().outcome, Err(err.to_string()));
    backups.shutdown().await;

    // A scheduled backup is retried until there is space.
    config.schedule = Some("* * * * * *".into());
    config.jitter = Duration::ZERO;
    let backups = Backups::start(&server, config).unwrap();
    let metrics = server.metrics().clone();
    until("two scheduled backups have failed", async || harness::metric(&metrics.text(), "quorate_backups_failed_total") >= 3).await;
    assert_eq!(
        (harness::metric(&metrics.text(), "quorate_backups_made_total"), backups.status().await.unwrap().backups),
        (1, vec![first.clone()])
    );
    assert!(client.key("meanwhile").put("1").await.is_ok());
    std::fs::remove_file(&ballast).unwrap();
    until("a backup after space was freed", async || harness::metric(&metrics.text(), "quorate_backups_made_total") >= 2).await;
    backups.shutdown().await;
    let listing = backup::Listing::verified(&backup::BackupConfig::new(&dir)).unwrap();
    let newest = listing.backups.last().unwrap();
    assert_eq!((&newest.soundness, newest.revision), (&Soundness::Verified, client.revision()));
    server.shutdown().await.unwrap();
}

fn quorate(args: &[&str]) -> (i32, String, String) {
    harness::outcome(Command::new(harness::binary()).args(args).env_clear())
}

/// A file from `etcdctl snapshot save` is restored with its history, leases, users and roles. A damaged file is an error.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs etcd: set QUORATE_REFERENCE_DIR"]
async fn etcd_snapshot_is_restored() {
    let reference = harness::reference();
    let etcd = Member::start(Kind::Etcd(reference.etcd.clone()), &[]).await;
    let home = tempfile::tempdir().unwrap();
    let file = home.path().join("etcd.db");
    let client = remote(&etcd);
    let load = Load::start(&client, "k", 8, Duration::ZERO);
    until("the load", async || load.writes() >= 2000).await;
    let compacted = load.revision();
    client.compact(compacted).await.unwrap();
    until("the load after the compaction", async || load.writes() >= 3000).await;
    load.stop().await;
    client.put_with(PutRequest { key: "large".into(), value: vec![b'x'; 1 << 20].into(), ..Default::default() }).await.unwrap();
    let revision = client.range(all(0)).await.unwrap().header.unwrap().revision;
    let revisions = [compacted, (compacted + revision) / 2, revision];
    let mut expected = Vec::new();
    for at in revisions {
        expected.push(content(client.range(all(at)).await.unwrap()));
    }
    let (hash, leases) = (client.hash_kv(revision).await.unwrap(), client.leases().await.unwrap());

    let etcdctl = |args: &str| harness::run(harness::etcd_tools::etcdctl(etcd.url()).args(args.split(' ')));
    for args in [
        "user add root:secret",
        "user grant-role root root",
        "role add reader",
        "role grant-permission reader read k/ k0",
        "user add anna:secret",
        "user grant-role anna reader",
        "auth enable",
    ] {
        etcdctl(args);
    }
    etcdctl(&format!("--user root:secret snapshot save {}", file.display()));

    let restored = restore(&file, &options(&home.path().join("restored"), 0)).unwrap();
    assert_eq!((restored.backup_revision, restored.revision), (revision, revision));
    let server = Server::start(single_member_config(&home.path().join("restored"))).await.unwrap();
    let restored_client = server.client();
    for (at, expected) in revisions.into_iter().zip(&expected) {
        assert!(content(restored_client.range(all(at)).await.unwrap()) == *expected, "the contents at revision {at} differ");
    }
    assert_eq!(restored_client.range(all(compacted - 1)).await.unwrap_err().kind(), ErrorKind::Compacted);
    let found = restored_client.hash_kv(revision).await.unwrap();
    assert_eq!((found.hash, found.compact_revision), (hash.hash, hash.compact_revision));
    let sorted = |mut leases: Vec<i64>| {
        leases.sort_unstable();
        leases
    };
    assert_eq!(sorted(restored_client.leases().await.unwrap()), sorted(leases));
    let anna = restored_client.as_user("anna").unwrap();
    anna.key("k/001").get().await.unwrap();
    assert_eq!(anna.key("large").get().await.unwrap_err().kind(), ErrorKind::PermissionDenied);
    assert_eq!(anna.key("k/001").put("").await.unwrap_err().kind(), ErrorKind::PermissionDenied);
    server.shutdown().await.unwrap();

    // With a bump, which is the default, no revision is reused.
    let restored = restore(&file, &options(&home.path().join("bumped"), BUMP)).unwrap();
    assert_eq!((restored.revision, restored.keys), (revision + BUMP as i64, expected[2].len() as u64));

    let with_sum = |mut bytes: Vec<u8>| {
        let sum = <sha2::Sha256 as sha2::Digest>::digest(&bytes);
        bytes.extend(sum);
        bytes
    };
    // An etcd that was restored with a bump has no key at its current revision.
    let bumped = home.path().join("bumped.etcd");
    let args = ["snapshot", "restore", file.to_str().unwrap(), "--bump-revision=1000", "--mark-compacted", "--data-dir"];
    harness::run(Command::new(&reference.etcdutl).args(args).arg(&bumped));
    let again = home.path().join("again.db");
    std::fs::write(&again, with_sum(std::fs::read(bumped.join("member/snap/db")).unwrap())).unwrap();
    let restored = restore(&again, &options(&home.path().join("again"), 0)).unwrap();
    assert_eq!((restored.revision, restored.keys), (revision + 1000, expected[2].len() as u64));

    // The damaged files have a valid checksum, so the restore must validate the pages.
    let sound = std::fs::read(&file).unwrap();
    let cut = home.path().join("damaged.db");
    let mut refused = 0;
    for round in 0..40_usize {
        let mut bytes = sound[..sound.len() - 32].to_vec();
        for flip in 0..4 {
            // Damage the page headers and the first elements of pages.
            let page = (round * 7919 + flip * 104_729) % (bytes.len() / 4096);
            bytes[page * 4096 + (round * 31 + flip * 17) % 64] ^= 1 << (round % 8);
        }
        std::fs::write(&cut, with_sum(bytes)).unwrap();
        let at = home.path().join("damaged");
        match restore(&cut, &options(&at, 0)) {
            Ok(_) => std::fs::remove_dir_all(&at).unwrap(),
            Err(err) => {
                assert!(err.to_string().contains("damaged.db"), "{err}");
                refused += 1;
            }
        }
    }
    assert!(refused > 8, "{refused}");
    std::fs::write(&cut, &sound[..sound.len() - 32]).unwrap();
    let unsummed = restore(&cut, &options(&home.path().join("damaged"), 0)).unwrap_err().to_string();
    assert!(unsummed.contains("etcdctl snapshot save"), "{unsummed}");
}

#[tokio::test(flavor = "multi_thread")]
async fn cli_saves_lists_and_restores() {
    let mut member = Member::start(subject(), &[]).await;
    remote(&member).key("a").put("1").await.unwrap();
    let home = tempfile::tempdir().unwrap();
    let dir = home.path().join("backups");
    let dir = dir.to_str().unwrap();

    let (code, made, stderr) = quorate(&["backup", "save", dir, "--endpoints", &member.url()]);
    assert_eq!((code, stderr.as_str()), (0, ""));
    let made = PathBuf::from(made.trim_end());
    let (code, table, _) = quorate(&["backup", "list", dir]);
    assert!(code == 0 && table.contains("revision 2") && table.contains("verified\n") && table.contains("last attempt: "), "{table}");
    let (code, json, _) = quorate(&["backup", "list", "--json", "--no-verify", dir]);
    let json: serde_json::Value = serde_json::from_str(&json).unwrap();
    assert_eq!((code, &json["backups"][0]["revision"]), (0, &serde_json::json!(2)));
    let path = made.to_str().unwrap();

    // A restore refuses the directory of a running member.
    let identity = member.identity();
    let args = [&["restore", path][..], &identity.each_ref().map(String::as_str)].concat();
    let (code, _, stderr) = quorate(&args);
    assert!(code == 1 && stderr.contains("in use"), "{stderr}");
    remote(&member).key("b").put("2").await.unwrap();
    member.kill();
    let (code, stdout, stderr) = quorate(&args);
    assert!(code == 0 && stdout.contains("at revision 1000000002 with 1 keys") && stdout.contains("warning: "), "{stdout}{stderr}");
    let aside = stdout.lines().find_map(|line| line.strip_prefix("the previous data is kept in ")).unwrap().to_owned();
    member.launch().await;
    let client = remote(&member);
    assert_eq!((client.key("a").get().await.unwrap().unwrap().mod_revision, client.key("b").get().await.unwrap()), (2, None));
    assert_eq!(client.key("c").put("3").await.unwrap().header.unwrap().revision, 1_000_000_003);
    member.kill();
    // The data that the restore moved aside is a complete data directory.
    let mut config = single_member_config(Path::new(&aside));
    config.name = member.name.clone();
    let server = Server::start(config).await.unwrap();
    assert!(server.client().key("b").get().await.unwrap().is_some());
    server.shutdown().await.unwrap();

    let mut bytes = std::fs::read(&made).unwrap();
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    std::fs::write(&made, bytes).unwrap();
    let (code, table, _) = quorate(&["backup", "list", dir]);
    assert!(code == 1 && table.contains("DAMAGED"), "{table}");
    let elsewhere = home.path().join("elsewhere");
    let (code, _, stderr) = quorate(&["restore", path, "--data-dir", elsewhere.to_str().unwrap()]);
    assert!(code == 1 && stderr.contains("is damaged") && !elsewhere.exists(), "{stderr}");
}

/// An interrupted restore can be repeated, no matter where it stopped; a failed restore leaves the existing data intact.
#[tokio::test]
async fn restore_is_atomic() {
    let home = tempfile::tempdir().unwrap();
    let data = home.path().join("data");
    let server = Server::start(single_member_config(&data)).await.unwrap();
    server.client().key("a").put("1").await.unwrap();
    let backups = Backups::start(&server, BackupConfig::new(home.path().join("backups"))).unwrap();
    let made = backups.back_up().await.unwrap();
    assert!(matches!(restore(&made.path, &options(&data, 0)), Err(Error::Locked { .. })));
    server.client().key("b").put("1").await.unwrap();
    backups.shutdown().await;
    server.shutdown().await.unwrap();

    assert!(matches!(restore(&made.path, &options(&data, u64::MAX)), Err(Error::Config(_))));
    assert!(matches!(restore(home.path().join("none"), &options(&data, 0)), Err(Error::Io { .. })));
    // Simulate the files left behind by a restore that was killed.
    std::fs::create_dir_all(data.join("restoring/member/state")).unwrap();
    std::fs::write(data.join("restoring/member/identity"), "half of it").unwrap();
    assert_eq!(files(&data), ["member", "restoring"]);
    let restored = restore(&made.path, &options(&data, 0)).unwrap();
    let aside = restored.aside.unwrap();
    assert_eq!(files(&data), ["member", aside.file_name().unwrap().to_str().unwrap()]);
    assert_eq!(files(&aside), ["member"]);
    let server = Server::start(single_member_config(&data)).await.unwrap();
    assert_eq!((server.cluster_id(), server.member_id()), (restored.cluster_id, restored.member_id));
    assert!(server.client().key("a").get().await.unwrap().is_some());
    assert!(server.client().key("b").get().await.unwrap().is_none());
    server.shutdown().await.unwrap();
}

/// Three members restored from the same file form one cluster; a member that joins later gets the restored data.
#[tokio::test(flavor = "multi_thread")]
async fn restored_cluster_accepts_new_member() {
    let home = tempfile::tempdir().unwrap();
    let source = Server::start(single_member_config(&home.path().join("source"))).await.unwrap();
    for number in 0..200 {
        put(&source.client(), format!("k/{number}"), vec![b'v'; 1000]).await;
    }
    let backups = Backups::start(&source, BackupConfig::new(home.path().join("backups"))).unwrap();
    let made = backups.back_up().await.unwrap();
    backups.shutdown().await;
    let expected = content(source.client().range(all(0)).await.unwrap());
    let old_cluster = source.cluster_id();
    source.shutdown().await.unwrap();

    let names = ["a", "b", "c", "d"];
    let ports = names.map(|_| free_port());
    let peers = [0, 1, 2, 3].map(|at| (names[at], ports[at]));
    let config = |at: usize, size: usize| member_config(&home.path().join(names[at]), names[at], ports[at], &peers[..size]);
    let mut clusters = std::collections::BTreeSet::new();
    for at in 0..3 {
        let mut options = options(&home.path().join(names[at]), BUMP);
        options.name = names[at].into();
        options.initial_cluster = config(at, 3).initial_cluster;
        options.initial_advertise_peer_urls = vec![url(ports[at]).parse().unwrap()];
        clusters.insert(restore(&made.path, &options).unwrap().cluster_id);
    }
    assert!(clusters.len() == 1);
    assert!(!clusters.contains(&old_cluster));
    let mut servers = start_all(|at| config(at, 3)).await;
    let writer = servers[1].client();
    until("a write", async || writer.key("after").put("1").await.is_ok()).await;

    let mut cluster = ClusterClient::new(channel(&servers[0]));
    let add = MemberAddRequest { peer_urls: vec![url(ports[3])], is_learner: false };
    until("a fourth member is added", async || match cluster.member_add(add.clone()).await {
        Ok(_) => true,
        // An earlier attempt added the member, but the response was lost.
        Err(status) => status.message() == ApplyError::PeerUrlExists.to_string(),
    })
    .await;
    let mut config = config(3, 4);
    config.initial_cluster_state = ClusterState::Existing;
    servers.push(Server::start(config).await.unwrap());
    for server in &servers {
        let client = server.client();
        let here = || RangeRequest { serializable: true, ..all(0) };
        until("the member has all data", async || client.range(here()).await.is_ok_and(|answer| answer.kvs.len() == expected.len() + 1))
            .await;
        let found = content(client.range(here()).await.unwrap());
        assert!(found.iter().filter(|kv| kv.key != "after").eq(&expected), "{}", server.member_id());
        assert!(client.revision() > made.revision + BUMP as i64);
    }
    stop_all(servers).await;
}
