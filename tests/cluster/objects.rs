//! Backups in an object store: creating, listing, deleting and restoring them, and their behaviour when the store fails.

use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use harness::bucket::{Fault, KEY, SECRET, Store};
use harness::certificates::Ca;
use harness::{ports, until};
use quorate::backup::{self, BackupConfig, Backups, RestoreOptions, Soundness, StoreOptions, restore};
use quorate::embed::{Access, EmbedConfig, Node};
use quorate::proto::etcdserverpb::{RangeRequest, RangeResponse};
use quorate::{Client, Config, Error, Server};

/// Time limit of every wait; a test that exceeds it fails.
const TIMEOUT: Duration = Duration::from_secs(60);

/// A request timeout for the object store that is too long to expire during a test.
const NEVER: &str = "1h";

/// Retries while the directory of a stopped node is still locked. A child process that another test starts briefly inherits all file locks
/// of this process.
async fn unlocked<T>(mut act: impl AsyncFnMut() -> Result<T, Error>) -> T {
    let began = Instant::now();
    loop {
        match act().await {
            Err(Error::Locked { .. }) if began.elapsed() < TIMEOUT => tokio::time::sleep(Duration::from_millis(20)).await,
            done => return done.unwrap_or_else(|err| panic!("{err}")),
        }
    }
}

/// Creates a key, retrying on timeouts, because on a busy disk the request may exceed its timeout. Only one attempt creates a revision.
async fn create(client: &Client, key: String, value: Vec<u8>) {
    let created = harness::in_process::insist_remotely(&key, || client.key(&key).create(value.clone()));
    let _ = tokio::time::timeout(TIMEOUT, created).await.expect("the key is created in time");
}

/// Starts a single member in this process. With `is_large`, the member has enough data that a backup needs a multipart upload.
async fn member(dir: &Path, is_large: bool) -> Server {
    let mut config = Config::default();
    config.data_dir = Some(dir.to_owned());
    config.listen_client_urls = vec!["http://127.0.0.1:0".parse().unwrap()];
    config.listen_peer_urls.clear();
    let server = Server::start(config).await.unwrap();
    let client = server.client();
    create(&client, "a".into(), "1".into()).await;
    for number in 0..if is_large { 20_u8 } else { 0 } {
        create(&client, format!("large/{number}"), vec![number; 1_000_000]).await;
    }
    server
}

fn store_config(store: &Store, more: &[(&'static str, &str)]) -> BackupConfig {
    let mut config = BackupConfig::new(store.url());
    let more = more.iter().map(|(name, value)| (*name, (*value).to_owned()));
    config.store_options = StoreOptions::new(store.options().into_iter().chain(more));
    config
}

fn all() -> RangeRequest {
    RangeRequest { key: "\0".into(), range_end: "\0".into(), ..Default::default() }
}

fn content(answer: RangeResponse) -> Vec<quorate::proto::KeyValue> {
    answer.kvs.iter().map(|kv| kv.decode().unwrap()).collect()
}

/// Saving, listing, pruning and restoring work the same in an object store and in a directory, given as a path or as a `file://` URL.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn store_keeps_backups_like_a_directory() {
    let home = tempfile::tempdir().unwrap();
    let (server, store) = (member(&home.path().join("data"), true).await, Store::start());
    let expected = content(server.client().range(all()).await.unwrap());
    // The store also holds unrelated objects.
    for other in ["some/prefix/quorate-notes.txt", "some/prefix/deeper/quorate-20261123T044012.345Z-r900.backup", "some/prefixes"] {
        store.put(other, b"something else");
    }
    store.put("some/prefix/quorate-20201123T044012.345Z-r8.backup", b"");
    store.put("some/prefix/quorate-20201123T044012.345Z-r9.backup", b"damaged long ago");
    let directory = home.path().join("directory");
    let configs = [
        store_config(&store, &[]),
        BackupConfig::new(&directory),
        BackupConfig::new(format!("file://{}", home.path().join("url").display())),
    ];
    for mut config in configs {
        let is_store = config.dir == Path::new(&store.url());
        config.keep = 2;
        let backups = Backups::start(&server, config.clone()).unwrap();
        let mut created = Vec::new();
        for _ in 0..3 {
            created.push(backups.back_up().await.unwrap());
        }
        let newest = created[2].clone();
        assert_eq!((newest.revision, newest.cluster_id), (22, Some(server.cluster_id())));
        let mut listed = backups.status().await.unwrap().backups;
        // A process that takes no backups gets the same list with the same options.
        assert_eq!(backup::Listing::read(&config).unwrap().backups, listed);
        let read = backup::Listing::verified(&config).unwrap().backups;
        let sound = read.iter().filter(|backup| backup.soundness == Soundness::Verified).map(|backup| &backup.name);
        assert_eq!(sound.collect::<Vec<_>>(), [&created[1].name, &created[2].name]);
        if is_store {
            for revision in [8, 9] {
                let damaged = listed.remove(0);
                assert_eq!((damaged.cluster_id, damaged.revision), (None, revision), "a damaged backup has no cluster");
            }
            assert_eq!(store.uploads(), 0);
            assert_eq!(store.get(&format!("some/prefix/{}", newest.name)).map(|bytes| bytes.len() as u64), Some(newest.bytes));
        }
        assert_eq!(listed, created[1..]);
        assert_eq!(backups.status().await.unwrap().last_try.unwrap().outcome, Ok(newest.name.clone()));
        assert!(harness::metric(&server.metrics().text(), "quorate_backup_newest_timestamp_seconds") > 0);
        backups.shutdown().await;
        // A new instance finds the record of the last attempt.
        let again = unlocked(async || Backups::start(&server, config.clone())).await;
        assert_eq!(again.status().await.unwrap().last_try.unwrap().outcome, Ok(newest.name.clone()));
        again.shutdown().await;

        let at = home.path().join("restored");
        let mut options = RestoreOptions::new(&at);
        options.store_options = config.store_options.clone();
        let restored = unlocked(async || restore(&newest.path, &options)).await;
        assert_eq!((restored.from_cluster_id, restored.backup_revision), (server.cluster_id(), 22));
        let there = start_member(&at).await;
        assert!(content(there.client().range(all()).await.unwrap()) == expected);
        there.shutdown().await.unwrap();
        std::fs::remove_dir_all(&at).unwrap();
    }
    assert!(store.get("some/prefixes").is_some() && store.get("some/prefix/quorate-notes.txt").is_some());
    server.shutdown().await.unwrap();
}

async fn start_member(dir: &Path) -> Server {
    let mut config = Config::default();
    config.data_dir = Some(dir.to_owned());
    config.listen_client_urls.clear();
    config.listen_peer_urls.clear();
    unlocked(async || Server::start(config.clone()).await).await
}

/// Whatever the store's fault, the attempt fails with a clear error, leaves nothing behind, blocks nothing, and the next attempt succeeds.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn store_failure_costs_only_one_backup() {
    let home = tempfile::tempdir().unwrap();
    let (server, store) = (member(&home.path().join("data"), true).await, Store::start());
    let default_timeout = Backups::start(&server, store_config(&store, &[])).unwrap();
    // A short timeout, to detect a store that does not respond. Even on the busiest machine, at least one of a few small requests completes
    // within it.
    let short_timeout = Backups::start(&server, store_config(&store, &[("aws_timeout", "1s")])).unwrap();
    let first = default_timeout.back_up().await.unwrap();
    let before = store.objects();
    for (fault, word) in [
        (Fault::Away, "s3://bucket"),
        (Fault::Hang, "no response within 1s"),
        (Fault::Cut(1000), "s3://bucket"),
        (Fault::Damage, "is damaged"),
        (Fault::Denied, "s3://bucket"),
    ] {
        let backups = if fault == Fault::Hang { &short_timeout } else { &default_timeout };
        store.set(fault);
        let why = backups.back_up().await.unwrap_err();
        assert!(why.to_string().contains(word) && !why.to_string().contains(SECRET), "{fault:?}: {why}");
        assert_eq!(matches!(why, Error::Corrupt { .. }), fault == Fault::Damage, "{why:?}");
        server.client().key("meanwhile").put("1").await.unwrap();
        store.set(Fault::None);
        // No object or partial upload remains. Poll, because a request that was in flight at the failure may take a moment to finish.
        until("nothing is left", async || store.objects() == before && store.uploads() == 0).await;
        assert_eq!(backups.status().await.unwrap().last_try.unwrap().outcome, Err(why.to_string()));
    }
    assert_eq!(
        (
            harness::metric(&server.metrics().text(), "quorate_backups_made_total"),
            harness::metric(&server.metrics().text(), "quorate_backups_failed_total")
        ),
        (1, 5)
    );
    // Occasional lost connections are retried, for uploads and downloads.
    store.set(Fault::Cut(2));
    let second = default_timeout.back_up().await.unwrap();
    // An instance that has not read the header of the backup does so now.
    store.set(Fault::Cut(1));
    assert_eq!(short_timeout.status().await.unwrap().backups, [first.clone(), second.clone()]);
    assert_eq!(default_timeout.status().await.unwrap().backups, [first.clone(), second.clone()]);
    // An unreadable backup is listed without its cluster id; a refused request is reported, without any secrets.
    store.set(Fault::Denied);
    let late = Backups::start(&server, store_config(&store, &[])).unwrap();
    let why = late.status().await.unwrap_err().to_string();
    assert!(why.contains("SignatureDoesNotMatch") && !why.contains(SECRET), "{why}");
    store.set(Fault::Frozen);
    let there = late.status().await.unwrap().backups;
    assert_eq!(
        there.iter().map(|backup| (backup.name.as_str(), backup.cluster_id)).collect::<Vec<_>>(),
        [(first.name.as_str(), None), (&second.name, None)]
    );
    store.set(Fault::None);
    assert_eq!(late.status().await.unwrap().backups, [first, second]);
    late.shutdown().await;
    default_timeout.shutdown().await;
    short_timeout.shutdown().await;
    server.shutdown().await.unwrap();
}

/// A shutdown does not wait for a store that hangs; the unfinished upload is aborted when the store responds again.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn shutdown_does_not_wait_for_a_hung_store() {
    let home = tempfile::tempdir().unwrap();
    let store = Store::start();
    let (peer, client) = (ports::free_port(), ports::free_port());
    let mut config = EmbedConfig::default();
    config.advertise_ip = Some([127, 0, 0, 1].into());
    (config.peer_port, config.client_port) = (peer, client);
    config.join = vec![format!("127.0.0.1:{peer}")];
    config.data_dir = home.path().join("node");
    // A first start would wait for the store.
    Node::start(config.clone()).await.unwrap().shutdown().await.unwrap();
    config.backup.insert(store_config(&store, &[("aws_timeout", NEVER)])).continuous = Some(std::time::Duration::ZERO);
    store.set(Fault::Hang);
    let node = unlocked(async || Node::start(config.clone()).await).await;
    let mut availability = node.availability();
    let ready = tokio::time::timeout(TIMEOUT, availability.wait_for(|now| now.access == Access::ReadWrite)).await;
    assert!(ready.is_ok());
    {
        let mut created = std::pin::pin!(node.back_up());
        let hangs = until("a request to the store", async || store.requests().contains(&"HEAD some/prefix/last-try".into()));
        tokio::select! {
            created = &mut created => panic!("{created:?}"),
            () = hangs => {}
        }
    }
    node.client().key("volumes/a").put("3 replicas").await.unwrap();
    // The shutdown finishes within its time limit, which is far below the request timeout, and reports nothing as interrupted.
    node.shutdown_within(TIMEOUT).await.unwrap();

    // Run the same node with a working store, then restore its backup into another cluster.
    store.set(Fault::None);
    let node = unlocked(async || Node::start(config.clone()).await).await;
    let mut created = None;
    until("a backup", async || {
        created = node.back_up().await.ok();
        created.is_some()
    })
    .await;
    let created = created.unwrap();
    assert!(node.backups().await.unwrap().backups.contains(&created) && node.health_json()["backups"]["newestAt"].is_u64());
    let before = node.cluster_id();
    node.shutdown().await.unwrap();
    let restored = unlocked(async || quorate::embed::restore(&created.path, &config, &RestoreOptions::new(""))).await;
    assert_eq!(Some(restored.server.from_cluster_id), created.cluster_id);
    let node = unlocked(async || Node::start(config.clone()).await).await;
    assert_ne!(node.cluster_id(), before);
    until("the restored key", async || node.client().key("volumes/a").get().await.is_ok_and(|found| found.is_some())).await;
    // The new cluster sees the backup of the lost cluster, and has no backups of its own.
    let status = node.backups().await.unwrap();
    assert_eq!(status.backups, [created]);
    assert!(node.health_json()["backups"]["newestAt"].is_null(), "{}", node.health_json());
    let own = node.back_up().await.unwrap();
    assert!(own.cluster_id.is_some() && own.cluster_id != status.backups[0].cluster_id);
    node.shutdown().await.unwrap();
}

/// If the store responds, shutting down or dropping `Backups` during an upload leaves no uploaded parts behind.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn shutdown_during_an_upload_leaves_no_parts() {
    let home = tempfile::tempdir().unwrap();
    let (server, store) = (member(&home.path().join("data"), true).await, Store::start());
    store.set(Fault::HangParts);
    for is_dropped in [false, true] {
        let backups = Backups::start(&server, store_config(&store, &[("aws_timeout", NEVER)])).unwrap();
        {
            let mut created = std::pin::pin!(backups.back_up());
            tokio::select! {
                created = &mut created => panic!("{created:?}"),
                () = until("a part is sent", async || store.uploads() == 1 && store.hanging() > 0) => {}
            }
        }
        if is_dropped {
            drop(backups);
            until("the upload is aborted", async || store.uploads() == 0).await;
        } else {
            backups.shutdown().await;
            assert_eq!(store.uploads(), 0);
        }
        store.set(Fault::HangParts);
        assert!(!store.objects().iter().any(|name| name.ends_with(".backup")));
    }
    server.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn object_lock_and_a_slow_uplink_get_their_backups() {
    let home = tempfile::tempdir().unwrap();
    let server = member(&home.path().join("data"), false).await;
    let store = Store::start();
    let back_up = async |fault, options| {
        store.set(fault);
        let backups = Backups::start(&server, store_config(&store, options)).unwrap();
        let made = backups.back_up().await.unwrap();
        assert_eq!(backups.status().await.unwrap().last_try.unwrap().outcome, Ok(made.name));
        backups.shutdown().await;
    };
    back_up(Fault::ObjectLock, &[]).await;

    // The upload takes longer than the timeout, but never stalls.
    create(&server.client(), "large".into(), vec![0; 1_000_000]).await;
    back_up(Fault::Slow, &[("aws_timeout", "1s")]).await;

    for number in 0..8 {
        create(&server.client(), format!("large/{number}"), vec![0; 1_000_000]).await;
    }
    back_up(Fault::ObjectLock, &[]).await;
    assert_eq!(store.uploads(), 0, "the upload without checksums is aborted");
    server.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn wrong_settings_of_a_bucket_are_named() {
    let home = tempfile::tempdir().unwrap();
    let server = member(&home.path().join("data"), false).await;
    let store = Store::start();
    let endpoint = format!("http://{}", server.client_addrs()[0]);
    let save = |variables: &[(&str, &str)]| {
        let mut command = command(&store, &["backup", "save", &store.url(), "--keep=1", "--endpoints", &endpoint]);
        let (code, _, stderr) = harness::outcome(command.envs(variables.iter().copied()));
        (code, stderr)
    };
    let check = |(code, stderr): (i32, String), wanted_code: i32, cause: &str| {
        assert_eq!(code, wanted_code, "{stderr}");
        assert!(stderr.contains(cause), "{stderr}");
    };
    let quiet = (0, String::new());

    assert_eq!(save(&[("AWS_ACCESS_KEY_ID", &format!("{KEY}\n"))]), quiet);
    check(save(&[("AWS_ENDPOINT", "127.0.0.1:1")]), 1, "AWS_ENDPOINT is \"127.0.0.1:1\"");

    let signed = Ca::self_signed("store", &["127.0.0.1"], rcgen::ExtendedKeyUsagePurpose::ServerAuth);
    let other = Ca::self_signed("other", &["127.0.0.1"], rcgen::ExtendedKeyUsagePurpose::ServerAuth);
    let https = store.serve_tls(&signed).await;
    let trusting = |file: &Path| save(&[("AWS_ENDPOINT", &https), ("SSL_CERT_FILE", file.to_str().unwrap())]);
    assert_eq!(trusting(&signed.write(home.path(), "store").0), quiet);
    check(trusting(&other.write(home.path(), "other").0), 1, "set SSL_CERT_FILE");

    store.set(Fault::Skewed);
    check(save(&[]), 1, "clock");
    store.set(Fault::Undeletable);
    check(save(&[]), 0, "permission to list, read, write and delete");
    server.shutdown().await.unwrap();
}

fn command(store: &Store, args: &[&str]) -> Command {
    let mut binary = Command::new(harness::binary());
    binary.args(args).env_clear().envs(store.options().into_iter().map(|(name, value)| (name.to_ascii_uppercase(), value)));
    binary
}

fn quorate(store: &Store, args: &[&str]) -> (i32, String, String) {
    harness::outcome(&mut command(store, args))
}

/// Runs the binary as from a shell, configured by the object store's own environment variables.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn binary_saves_lists_and_restores_with_a_store() {
    let home = tempfile::tempdir().unwrap();
    let (server, store) = (member(&home.path().join("data"), false).await, Store::start());
    let (at, url) = (format!("http://{}", server.client_addrs()[0]), store.url());
    let mut paths = Vec::new();
    for _ in 0..2 {
        let (code, created, why) = quorate(&store, &["backup", "save", &url, "--endpoints", &at]);
        assert_eq!((code, why.as_str()), (0, ""));
        paths.push(created.trim_end().to_owned());
    }
    assert!(paths[0].starts_with(&url) && paths[0] != paths[1]);
    let cluster = format!("{:x}", server.cluster_id());
    let (code, table, why) = quorate(&store, &["backup", "list", &url]);
    let line = |table: &str| {
        table.lines().filter(|line| line.contains(&format!("cluster {cluster}  revision 2")) && line.ends_with("verified")).count()
    };
    assert_eq!((code, line(&table), why.as_str()), (0, 2, ""), "{table}");
    let (_, json, _) = quorate(&store, &["backup", "list", &url, "--json"]);
    let json: serde_json::Value = serde_json::from_str(&json).unwrap();
    assert_eq!((&json["backups"][1]["cluster"], &json["backups"][1]["path"]), (&cluster.clone().into(), &paths[1].clone().into()));
    let elsewhere = home.path().join("elsewhere");
    let (code, said, why) = quorate(&store, &["restore", &url, "--latest", "--data-dir", elsewhere.to_str().unwrap()]);
    assert!(said.starts_with(&format!("restored {}\n", paths[1])), "{said}{why}");
    assert!(code == 0 && said.contains("at revision 1000000002 with 1 keys"), "{said}{why}");

    // The object is damaged after the upload.
    let name = paths[0].strip_prefix("s3://bucket/").unwrap();
    let mut bytes = store.get(name).unwrap();
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    store.put(name, &bytes);
    let (code, table, _) = quorate(&store, &["backup", "list", &url]);
    assert!(code == 1 && table.contains("DAMAGED") && line(&table) == 1, "{table}");
    let another = home.path().join("another");
    let (code, _, why) = quorate(&store, &["restore", &paths[0], "--data-dir", another.to_str().unwrap()]);
    assert!(code == 1 && why.contains("is damaged") && !another.exists(), "{why}");
    let listing = {
        let (code, _, why) = quorate(&store, &["backup", "list", "s3://key:hunter2@bucket"]);
        (code, why)
    };
    let (code, _, why) = quorate(&store, &["restore", "s3://bucket", "--data-dir", another.to_str().unwrap()]);
    assert!(code == 1 && why.contains("s3://bucket does not name a backup"), "{why}");
    assert!(listing.0 == 1 && listing.1.contains("without a user") && !listing.1.contains("hunter2"), "{listing:?}");
    store.set(Fault::Away);
    let (code, _, why) = quorate(&store, &["backup", "save", &url, "--endpoints", &at]);
    assert!(code == 1 && why.contains(&url) && !why.contains(SECRET), "{why}");
    assert!(matches!(backup::Listing::read(&backup::BackupConfig::new(home.path().join("none"))), Err(Error::Io { .. })));
    assert_eq!(
        backup::Listing::verified(&backup::BackupConfig::new(home.path()))
            .unwrap()
            .backups
            .iter()
            .filter(|one| one.soundness != Soundness::Verified)
            .count(),
        0
    );
    server.shutdown().await.unwrap();
}
