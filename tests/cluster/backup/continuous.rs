//! Continuous and encrypted backups: the states that they restore, and their behaviour when the store, its objects or the leader fail.

mod restorable;

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use futures_util::future::join_all;
use harness::bucket::{Fault, Store};
use harness::in_process::{self, insist, put, single_member_config, start_all, stop_all};
use harness::load::Load;
use harness::{TIMEOUT, eventually, http1, until, until_some};
use quorate::backup::{self, BUMP_REVISION, BackupConfig, Backups, Listing, RestoreOptions, Soundness, StoreOptions, restore};
use quorate::proto::KeyValue;
use quorate::proto::etcdserverpb::{PutRequest, RangeRequest, TxnRequest};
use quorate::{Client, Server};
use serde_json::Value;
use tempfile::TempDir;

/// A store, and a home for the members that use it.
struct Site {
    home: TempDir,
    config: BackupConfig,
}

impl Site {
    fn new() -> Site {
        let home = tempfile::tempdir().unwrap();
        let mut config = BackupConfig::new(home.path().join("store"));
        config.continuous = Some(Duration::from_millis(100));
        Site { home, config }
    }

    fn with_bucket(mut self, bucket: &Store) -> Site {
        self.config.dir = bucket.url().into();
        self.config.store_options = StoreOptions::new(bucket.options());
        self
    }

    fn with_new_key(mut self, name: &str) -> Site {
        backup::create_key_file(self.path(name)).unwrap();
        self.config.key_file = Some(self.path(name));
        self
    }

    fn path(&self, name: &str) -> PathBuf {
        self.home.path().join(name)
    }

    /// Starts a single member, and waits until it has a base.
    async fn start(&self, data_dir: &str) -> Running {
        let member = self.launch(data_dir).await;
        until_saved(&member.server).await;
        member
    }

    async fn launch(&self, data_dir: &str) -> Running {
        let mut config = single_member_config(&self.path(data_dir));
        config.listen_client_urls = vec!["http://127.0.0.1:0".parse().unwrap()];
        let server = Server::start(config).await.unwrap();
        let backups = Backups::start_shared(&server, self.config.clone()).unwrap();
        Running { client: server.client(), server, backups }
    }

    /// Restores the latest state or a revision, and starts the new member.
    async fn restore(&self, revision: Option<i64>) -> Result<Server, String> {
        self.restore_from(&self.config.dir, revision).await
    }

    async fn restore_from(&self, source: &Path, revision: Option<i64>) -> Result<Server, String> {
        let mut options = RestoreOptions::new(tempfile::tempdir_in(self.home.path()).unwrap().keep());
        options.store_options = self.config.store_options.clone();
        options.key_file = self.config.key_file.clone();
        options.latest = revision.is_none();
        options.to_revision = revision;

        if let Err(error) = restore(source, &options) {
            assert!(!options.data_dir.join("member/state").exists());
            return Err(error.to_string());
        }
        Ok(Server::start(single_member_config(&options.data_dir)).await.unwrap())
    }

    async fn restored_keys(&self, revision: Option<i64>) -> Result<Vec<KeyValue>, String> {
        let server = self.restore(revision).await?;
        let found = keys(&server.client(), 0).await;
        server.shutdown().await.unwrap();
        Ok(found)
    }

    fn listing(&self) -> Listing {
        Listing::verified(&self.config).unwrap()
    }

    fn segments(&self) -> Vec<PathBuf> {
        let folder = &Listing::read(&self.config).unwrap().logs[0].path;
        let mut files: Vec<PathBuf> = fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path()).collect();
        files.retain(|file| name_of(file).contains(".log"));
        files.sort();
        files
    }
}

struct Running {
    server: Server,
    client: Client,
    backups: Backups,
}

impl Running {
    /// Writes a key, and waits until it is saved.
    async fn save(&self, key: &str) -> i64 {
        let revision = put(&self.client, key, "confidential value").await;
        until_saved(&self.server).await;
        revision
    }

    fn status(&self) -> Value {
        let response = http1::request(self.server.client_addrs()[0], &http1::get("/status.json"), "").unwrap();
        serde_json::from_str(&response.body).unwrap()
    }

    fn problems(&self) -> Vec<String> {
        self.status()["problems"].as_array().unwrap().iter().map(|problem| problem["id"].as_str().unwrap().to_owned()).collect()
    }

    /// Returns the keys that the member had.
    async fn stop(self) -> Vec<KeyValue> {
        let found = keys(&self.client, 0).await;
        until_saved(&self.server).await;
        self.backups.shutdown().await;
        self.server.shutdown().await.unwrap();
        found
    }
}

fn name_of(path: &Path) -> &str {
    path.file_name().unwrap().to_str().unwrap()
}

fn gauge(server: &Server, name: &str) -> f64 {
    server.metrics().text().lines().find_map(|line| line.strip_prefix(name)?.trim().parse().ok()).unwrap()
}

fn has_saved(server: &Server, revision: i64) -> bool {
    gauge(server, "quorate_backup_saved_revision") >= revision as f64
}

async fn until_saved(server: &Server) {
    let revision = server.client().revision();
    until("the revision is saved", async || has_saved(server, revision)).await;
}

async fn keys(client: &Client, revision: i64) -> Vec<KeyValue> {
    insist("a range", || client.range(RangeRequest { revision, ..RangeRequest::prefix("") })).await.key_values().unwrap()
}

#[tokio::test]
async fn revision_is_restored_with_its_keys_versions_leases_and_users() {
    let site = Site::new().with_new_key("key");
    let member = site.start("data").await;
    let client = &member.client;
    client.user_add("root", None).await.unwrap();
    client.user_grant_role("root", "root").await.unwrap();
    client.user_add("early", None).await.unwrap();
    client.auth_enable().await.unwrap();
    client.lease_grant(7, 600).await.unwrap();
    client.key("leased").put_with_lease("value", 7).await.unwrap();

    // Concurrent writes share log entries, so the first of these revisions lies within one.
    let keys_to_write: Vec<String> = (0..40).map(|number| format!("key/{}", number % 3)).collect();
    let last = join_all(keys_to_write.iter().map(|key| put(client, key, "value"))).await.into_iter().max().unwrap();
    let expected = [(last - 20, keys(client, last - 20).await), (last, keys(client, last).await)];

    // The first mistakes write no revision, and are in a backup of the last good one.
    client.user_delete("early").await.unwrap();
    client.user_add("late", None).await.unwrap();
    client.lease_grant(8, 600).await.unwrap();
    assert_eq!(member.backups.back_up().await.unwrap().revision, last);
    client.lease_revoke(7).await.unwrap();
    client.prefix("key/").delete().await.unwrap();
    client.compact(client.revision()).await.unwrap();
    let end = member.save("end").await;
    let final_keys = member.stop().await;

    for (revision, expected) in expected {
        let server = site.restore(Some(revision)).await.unwrap();
        let client = server.client();
        assert_eq!(keys(&client, 0).await, expected);
        assert_eq!(client.leases().await.unwrap(), [7]);
        assert_eq!(client.user_list().await.unwrap(), ["early", "root"]);
        assert!(client.is_auth_enabled().await.unwrap());
        assert_eq!(client.revision(), revision + BUMP_REVISION as i64);

        client.lease_revoke(7).await.unwrap();
        assert_eq!(client.key("leased").get().await.unwrap(), None);
        server.shutdown().await.unwrap();
    }
    assert_eq!(site.restored_keys(None).await.unwrap(), final_keys);
    let error = site.restored_keys(Some(end + 1)).await.unwrap_err();
    assert!(error.contains(&format!("end at revision {end}")), "{error}");
}

/// After a large delete, a restore compacts the state itself.
#[tokio::test]
async fn replay_of_a_large_delete_keeps_the_other_keys_and_any_uncompacted_history() {
    const BATCH: usize = 125;
    const KEYS: usize = 96 * BATCH;
    let site = Site::new();
    let member = site.start("data").await;
    for first in (0..KEYS).step_by(BATCH) {
        let puts = (first..first + BATCH).map(|number| PutRequest { key: format!("old/{number}").into(), ..PutRequest::default() });
        assert!(member.client.txn(puts.fold(TxnRequest::new(), TxnRequest::then)).await.unwrap().succeeded);
    }
    let before_delete = member.save("kept").await;
    member.client.prefix("old/").delete().await.unwrap();
    let final_keys = member.stop().await;

    assert_eq!(site.restored_keys(None).await.unwrap(), final_keys);

    // Without a bump, the history stays.
    let mut options = RestoreOptions::new(site.path("unbumped"));
    options.latest = true;
    options.bump_revision = 0;
    options.mark_compacted = false;
    restore(&site.config.dir, &options).unwrap();
    let server = Server::start(single_member_config(&options.data_dir)).await.unwrap();
    assert_eq!(keys(&server.client(), before_delete).await.len(), KEYS + 1);
    server.shutdown().await.unwrap();
}

#[tokio::test]
async fn missing_cut_or_swapped_segment_is_named_and_its_loss_can_be_accepted() {
    for site in [Site::new(), Site::new().with_new_key("key")] {
        let member = site.start("data").await;
        let good = member.save("a").await;
        let intact = site.segments().len();
        member.save("b").await;
        member.save("c").await;
        member.stop().await;
        assert_eq!(site.listing().logs[0].soundness, Soundness::Verified);

        let segments = site.segments();
        let [victim, next] = [&segments[intact], &segments[intact + 1]];
        let whole = fs::read(victim).unwrap();
        for content in [Some(whole[..whole.len() - 1].to_vec()), Some(Vec::new()), Some(fs::read(next).unwrap()), None] {
            let named = name_of(if content.is_some() { victim } else { next });
            content.map_or_else(|| fs::remove_file(victim), |content| fs::write(victim, content)).unwrap();

            let error = site.restored_keys(None).await.unwrap_err();
            assert!(error.contains(named), "{error}");
            assert!(error.contains("--to-revision"), "{error}");
            assert!(matches!(&site.listing().logs[0].soundness, Soundness::Damaged(what) if what.contains(named)));
            assert_eq!(site.restored_keys(Some(good)).await.unwrap().len(), 1);
        }

        // The member mends the gap with a new base.
        let expected = site.start("data").await.stop().await;
        assert_eq!(site.restored_keys(None).await.unwrap(), expected);
    }
}

#[tokio::test]
async fn bucket_holds_no_plain_text_and_needs_the_right_key() {
    let bucket = Store::start();
    let mut site = Site::new().with_bucket(&bucket).with_new_key("key");
    let member = site.start("data").await;
    member.save("confidential key").await;
    let made = member.backups.back_up().await.unwrap();
    member.save("confidential too").await;
    let expected = member.stop().await;

    for suffix in [".base.age", ".backup.age", ".log.age"] {
        assert!(bucket.objects().iter().any(|name| name.ends_with(suffix)), "{:?}", bucket.objects());
    }
    for name in bucket.objects() {
        assert!(!String::from_utf8_lossy(&bucket.get(&name).unwrap()).contains("confidential"), "{name}");
    }
    assert_eq!(site.restored_keys(None).await.unwrap(), expected);

    site.config.key_file = None;
    let error = site.restored_keys(None).await.unwrap_err();
    assert!(error.contains(&format!("{}: it is encrypted, and no key file is set", made.name)), "{error}");
    let error = site.with_new_key("other").restored_keys(None).await.unwrap_err();
    assert!(error.contains(&format!("{}: it is encrypted with a key that is not in the key file", made.name)), "{error}");
}

#[tokio::test]
async fn member_without_the_key_writes_no_plain_text_beside_encrypted_backups() {
    let bucket = Store::start();
    let mut site = Site::new().with_bucket(&bucket).with_new_key("key");
    let member = site.start("data").await;
    let revision = member.save("a").await;
    member.stop().await;

    let key_file = site.config.key_file.take();
    assert!(matches!(site.listing().backups[0].soundness, Soundness::Unreadable(_)));
    let member = site.launch("data").await;
    put(&member.client, "confidential key", "confidential value").await;
    let error = member.backups.back_up().await.unwrap_err().to_string();
    assert!(error.contains("no key file is set"), "{error}");
    until("the status names the cause", async || member.status()["problems"].to_string().contains("no key file is set")).await;
    member.backups.shutdown().await;
    member.server.shutdown().await.unwrap();
    for name in bucket.objects() {
        assert!(!String::from_utf8_lossy(&bucket.get(&name).unwrap()).contains("confidential"), "{name}");
    }

    site.config.key_file = key_file;
    assert_eq!(site.restored_keys(Some(revision)).await.unwrap().len(), 1);
    let expected = site.start("data").await.stop().await;
    assert_eq!(site.restored_keys(None).await.unwrap(), expected);
}

#[tokio::test]
async fn each_new_key_gets_a_base_and_old_chains_expire() {
    let mut site = Site::new();
    site.config.keep = 2;
    let member = site.start("data").await;
    let regular = member.backups.back_up().await.unwrap();
    member.save("plain").await;
    member.stop().await;
    let plain_segments = site.segments();

    let mut all_keys = String::new();
    let mut expected = Vec::new();
    for name in ["first", "second"] {
        site = site.with_new_key(name);
        if all_keys.is_empty() {
            assert!(site.restored_keys(None).await.unwrap_err().contains("is not encrypted"));
        }
        all_keys.insert_str(0, &fs::read_to_string(site.path(name)).unwrap());
        fs::write(site.path("all"), &all_keys).unwrap();
        site.config.key_file = Some(site.path("all"));

        let member = site.start("data").await;
        member.save(name).await;
        if name == "second" {
            until("the first chain is removed", async || !plain_segments.iter().any(|file| file.exists())).await;
        }
        expected = member.stop().await;
    }

    let backups = site.listing().backups;
    assert_eq!(backups.len(), 3);
    assert_eq!(backups[0].name, regular.name, "bases displace no other backup");
    site.config.key_file = Some(site.path("second"));
    assert_eq!(site.restored_keys(None).await.unwrap(), expected);
}

/// A new release replaces the base in the same way.
#[tokio::test]
async fn revisions_just_before_the_base_of_a_new_key_can_be_restored() {
    let mut site = Site::new().with_new_key("first");
    let Running { server, client, backups } = site.start("data").await;
    put(&client, "shipped", "1").await;
    until_saved(&server).await;
    backups.shutdown().await;
    let revision = put(&client, "unshipped", "2").await;
    put(&client, "last before the base", "3").await;

    site = site.with_new_key("second");
    let both_keys = ["second", "first"].map(|name| fs::read_to_string(site.path(name)).unwrap()).concat();
    fs::write(site.path("second"), both_keys).unwrap();
    let backups = Backups::start_shared(&server, site.config.clone()).unwrap();
    let member = Running { server, client, backups };
    member.save("after the base").await;
    let expected = keys(&member.client, revision).await;
    let latest = member.stop().await;

    assert_eq!(site.listing().backups.len(), 2);
    assert_eq!(site.restored_keys(Some(revision)).await.unwrap(), expected);
    assert_eq!(site.restored_keys(None).await.unwrap(), latest);
}

#[tokio::test]
#[ignore = "slow"]
async fn hanging_store_delays_no_write_and_shows_in_health() {
    let bucket = Store::start();
    let site = Site::new().with_bucket(&bucket);
    let member = site.start("data").await;
    assert_eq!(member.problems(), [""; 0]);

    bucket.set(Fault::Hang);
    let unsaved = put(&member.client, "first", "value").await;
    until("health reports the unsaved writes", async || {
        put(&member.client, "more", "value").await;
        member.problems().contains(&"backup-lags".into())
    })
    .await;
    assert!(!has_saved(&member.server, unsaved));
    assert!(gauge(&member.server, "quorate_backup_unsaved_age_seconds") > 10.0);

    bucket.set(Fault::None);
    until("health recovers", async || member.problems().is_empty()).await;
    let expected = member.stop().await;
    assert_eq!(site.listing().backups.len(), 1, "the log was retained, so no second base was needed");
    assert_eq!(site.restored_keys(None).await.unwrap(), expected);
}

#[tokio::test]
async fn old_chain_gets_a_new_base() {
    const OLD: &str = "quorate-2020";
    let site = Site::new();
    let member = site.start("data").await;
    member.save("before").await;
    member.stop().await;
    for backup in Listing::read(&site.config).unwrap().backups {
        fs::rename(&backup.path, backup.path.with_file_name(format!("{OLD}{}", &backup.name[OLD.len()..]))).unwrap();
    }

    let member = site.start("data").await;
    let has_new_base = |listing: Listing| listing.backups.iter().any(|backup| !backup.name.starts_with(OLD));
    until("there is a new base", async || Listing::read(&site.config).is_ok_and(has_new_base)).await;
    member.save("after").await;
    let expected = member.stop().await;
    assert_eq!(site.restored_keys(None).await.unwrap(), expected);
}

#[tokio::test]
async fn client_cannot_make_continuous_backups_and_debug_output_has_no_secret() {
    let mut site = Site::new();
    site.config.store_options = StoreOptions::new([("aws_secret_access_key", "hunter2")]);
    let member = site.start("data").await;
    let error = Backups::of(member.client.clone(), site.config.clone()).unwrap_err().to_string();
    assert!(error.contains("`Backups::start`"), "{error}");

    let shown = format!("{:?}", member.backups);
    assert!(shown.contains("store") && !shown.contains("hunter2"), "{shown}");
    member.stop().await;
}

#[tokio::test]
async fn emptied_store_gets_a_new_base() {
    let site = Site::new();
    let member = site.start("data").await;
    member.save("before").await;
    fs::rename(&site.config.dir, site.path("lost")).unwrap();
    fs::create_dir(&site.config.dir).unwrap();
    member.save("after").await;
    let expected = member.stop().await;
    assert_eq!(site.restored_keys(None).await.unwrap(), expected);
}

#[tokio::test]
async fn idle_member_reports_a_heartbeat_that_cannot_be_written() {
    let site = Site::new();
    let member = site.start("data").await;
    member.save("key").await;

    let heartbeat = site.listing().logs[0].path.join("heartbeat");
    until("a directory blocks the heartbeat", async || fs::remove_file(&heartbeat).and_then(|()| fs::create_dir(&heartbeat)).is_ok()).await;
    until("health reports it", async || member.problems() == ["backup-store"]).await;

    fs::remove_dir(&heartbeat).unwrap();
    until("health recovers", async || member.problems().is_empty()).await;
    member.stop().await;
}

#[tokio::test]
#[ignore = "slow"]
async fn heartbeat_returns_long_before_the_next_upload() {
    let mut site = Site::new();
    let member = site.start("data").await;
    member.save("key").await;
    let heartbeat = site.listing().logs[0].path.join("heartbeat");
    until("a heartbeat is stored", async || heartbeat.exists()).await;
    member.stop().await;

    fs::remove_file(&heartbeat).unwrap();
    fs::create_dir(&heartbeat).unwrap();
    site.config.continuous = Some(Duration::from_secs(600));
    let member = site.start("data").await;
    until("the first heartbeat has failed", async || member.problems() == ["backup-store"]).await;

    fs::remove_dir(&heartbeat).unwrap();
    let longest_period = Duration::from_secs(20);
    eventually("the heartbeat returns", longest_period + TIMEOUT, async || fs::metadata(&heartbeat)).await;
    member.stop().await;
}

#[tokio::test]
async fn rolled_back_member_neither_mixes_with_nor_prunes_the_lost_writes() {
    let site = Site::new();
    site.start("data").await.stop().await;
    harness::run(std::process::Command::new("cp").arg("-a").arg(site.path("data")).arg(site.path("image")));
    let member = site.start("data").await;
    member.save("lost").await;
    let lost = member.stop().await;
    let original = site.listing().backups.pop().unwrap();

    let member = site.start("image").await;
    member.save("other").await;
    member.save("more").await;
    until("health reports the two timelines", async || member.problems() == ["backup-store"]).await;
    member.stop().await;
    assert!(site.restored_keys(None).await.unwrap_err().contains("different timelines"));

    let server = site.restore_from(&original.path, None).await.unwrap();
    assert_eq!(keys(&server.client(), 0).await, lost);
    server.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_leader_continues_the_chain_of_the_last() {
    let site = Site::new();
    let ports = in_process::ports();
    let servers = start_all(|at| in_process::config(site.home.path(), &ports, at)).await;
    let backups: Vec<Backups> = servers.iter().map(|server| Backups::start_shared(server, site.config.clone()).unwrap()).collect();
    let client = servers[0].client();
    let shipper_of =
        async |revision| until_some("the revision is saved", async || servers.iter().position(|server| has_saved(server, revision))).await;
    shipper_of(put(&client, "first", "value").await).await;
    let first_base = site.listing().backups.pop().unwrap();

    let load = Load::start(&client, "load", 2, Duration::from_millis(10));
    for _ in 0..3 {
        let leader = shipper_of(put(&client, "mark", "value").await).await;
        until("the leader has changed", async || {
            let _ = servers[leader].client().move_leader(servers[(leader + 1) % 3].member_id()).await;
            gauge(&servers[leader], "quorate_backup_interval_seconds") == 0.0
        })
        .await;
    }
    load.stop().await;
    let last = put(&client, "last", "value").await;
    shipper_of(last).await;
    let expected = keys(&client, last).await;
    join_all(backups.into_iter().map(Backups::shutdown)).await;
    stop_all(servers).await;

    let server = site.restore_from(&first_base.path, Some(last)).await.unwrap();
    assert_eq!(keys(&server.client(), 0).await, expected);
    assert_eq!(server.client().member_list().await.unwrap().len(), 1);
    server.shutdown().await.unwrap();
}
