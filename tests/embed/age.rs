//! Nodes whose bucket, history or certificates have aged.

use std::path::Path;
use std::time::Duration;

use harness::bucket::{Fault, Store};
use harness::certificates::replace;
use harness::nodes::{configs, get, places, put, start, until_writable};
use harness::secure::Pki;
use harness::{TIMEOUT, eventually, until, until_some};
use quorate::Server;
use quorate::backup::{BackupConfig, RestoreOptions, StoreOptions};
use quorate::embed::admin::Admin;
use quorate::embed::{EmbedConfig, Node, Token};

const KEPT_BACKUPS: usize = 2000;
const TIMELINES: usize = 20;
const SEGMENTS_OF_A_DAY: usize = 86_400 / 5;

fn has_warning(node: &Node, id: &str) -> bool {
    node.health_json()["warnings"].as_array().unwrap().iter().any(|warning| warning["id"] == id)
}

fn with_bucket(dir: &Path, store: &Store) -> EmbedConfig {
    let mut backup = BackupConfig::new(store.url());
    backup.store_options = StoreOptions::new(store.options());
    backup.continuous = Some(Duration::from_millis(100));
    backup.keep = 0;
    let mut config = configs(dir, 1).remove(0);
    config.backup = Some(backup);
    config
}

/// Runs a node until its store has this key.
async fn save(config: &EmbedConfig, key: &'static str) {
    let node = Node::supervise(config.clone()).await.unwrap();
    let revision = eventually("a put", TIMEOUT, async || node.client().key(key).put("saved").await).await.header.unwrap().revision;
    until("it is saved", async || node.health_json()["backups"]["continuous"]["savedRevision"].as_i64() >= Some(revision)).await;
    node.shutdown().await.unwrap();
}

/// Restores the store's latest state as the successor of its cluster.
fn restore(store: &Store, config: &EmbedConfig) {
    let mut options = RestoreOptions::new("");
    options.latest = true;
    options.rejoin = true;
    quorate::embed::restore(store.url(), config, &options).unwrap();
}

/// Saves the key `before` and a day of segments. Then loses and restores the node until the store has `count` timelines.
async fn add_timelines(store: &Store, config: &EmbedConfig, count: usize) {
    store.set_pages(1000, Duration::ZERO);
    save(config, "before").await;
    let node = start(config).await.unwrap();
    store.add_earlier_log(SEGMENTS_OF_A_DAY).await;
    node.shutdown().await.unwrap();

    for _ in 1..count {
        std::fs::remove_dir_all(&config.data_dir).unwrap();
        restore(store, config);
        save(config, "restored").await;
    }
}

fn reads_of(store: &Store, suffix: &str) -> usize {
    store.requests().iter().filter(|request| request.starts_with("GET") && request.ends_with(suffix)).count()
}

/// Copies the first base to the names of earlier backups, and slows the store down.
fn age(store: &Store) {
    let base = store.objects().into_iter().find(|name| name.ends_with(".base")).unwrap();
    let (prefix, rest) = base.split_once("quorate-").unwrap();
    let revision = rest.trim_end_matches(".base").split_once('-').unwrap().1;
    for n in 0..KEPT_BACKUPS {
        store.put(&format!("{prefix}quorate-20250101T00{:02}{:02}.000Z-{revision}.backup", n / 60, n % 60), &store.get(&base).unwrap());
    }
    store.set(Fault::Distant);
}

/// Returns the settings of a stopped server with only a schedule, whose successor has written to the store.
async fn replaced_server(dir: &Path, store: &Store) -> EmbedConfig {
    let [mut old, new] = ["old", "new"].map(|name| with_bucket(&dir.join(name), store));
    add_timelines(store, &old, 1).await;
    restore(store, &new);
    save(&new, "after").await;

    let backup = old.backup.as_mut().unwrap();
    backup.continuous = None;
    backup.schedule = Some("@every 2s".into());
    old
}

#[tokio::test]
#[ignore = "slow"]
async fn self_restore_reads_each_kept_backup_once() {
    let dir = tempfile::tempdir().unwrap();
    let store = Store::start();
    let mut config = with_bucket(dir.path(), &store);
    add_timelines(&store, &config, TIMELINES).await;
    age(&store);

    std::fs::remove_dir_all(&config.data_dir).unwrap();
    config.auto_restore = true;
    save(&config, "after").await;
    let reads = reads_of(&store, ".backup");
    assert!((KEPT_BACKUPS..KEPT_BACKUPS + 20).contains(&reads), "{reads}");

    let node = Node::supervise(config).await.unwrap();
    assert_eq!(get(node.client(), "before").await.unwrap(), "saved");
    node.shutdown().await.unwrap();
}

#[tokio::test]
#[ignore = "slow"]
async fn recovery_reads_each_kept_backup_once_and_no_earlier_segment() {
    let dir = tempfile::tempdir().unwrap();
    let store = Store::start();
    let config = with_bucket(dir.path(), &store);
    add_timelines(&store, &config, 2).await;

    let mut survivor = harness::nodes::config(dir.path(), 1, places(1)[0], config.join.clone());
    survivor.backup = config.backup.clone();
    let server = start(&config).await.unwrap();
    let client = Node::supervise(survivor.clone()).await.unwrap();
    put(client.client(), "joined", "").await;
    server.shutdown().await.unwrap();
    age(&store);

    let segments_before = reads_of(&store, ".log");
    survivor.join = vec![format!("127.0.0.1:{}", survivor.peer_port)];
    let admin = Admin::new(&survivor).unwrap();
    eventually("the recovery", 3 * TIMEOUT, async || admin.recover(&admin.plan_recovery().await?).await).await;
    assert_eq!(get(client.client(), "before").await.unwrap(), "saved");
    client.shutdown().await.unwrap();

    let reads = reads_of(&store, ".backup");
    assert!((KEPT_BACKUPS..KEPT_BACKUPS + 20).contains(&reads), "{reads}");
    let reads = reads_of(&store, ".log") - segments_before;
    assert!(reads < 100, "{reads}");
}

#[tokio::test]
#[ignore = "slow"]
async fn replaced_server_finds_its_successor_among_kept_backups() {
    let dir = tempfile::tempdir().unwrap();
    let store = Store::start();
    let old = replaced_server(dir.path(), &store).await;
    age(&store);

    let node = Node::supervise(old).await.unwrap();
    until("the writes stop", async || has_warning(&node, "diverged")).await;
    node.client().key("stale").put("").await.unwrap_err();
    node.shutdown().await.unwrap();
}

#[tokio::test]
#[ignore = "slow"]
async fn check_for_a_successor_is_finished_once_the_store_answers() {
    let dir = tempfile::tempdir().unwrap();
    let store = Store::start();
    let old = replaced_server(dir.path(), &store).await;

    store.set(Fault::Denied);
    let node = start(&old).await.unwrap();
    put(node.client(), "stale", "").await;

    // The store returns between the failed check of a backup and its upload.
    let failures = || harness::metric(&node.metrics().text(), "quorate_backups_failed_total");
    until("the checks are rarer than the backups", async || failures() >= 4).await;
    store.set(Fault::DeniedUntilBackup);
    until("the writes stop", async || has_warning(&node, "diverged")).await;
    node.shutdown().await.unwrap();
    assert_eq!(store.objects().iter().find(|name| name.ends_with(".backup")), None);
}

#[tokio::test]
#[ignore = "slow"]
async fn only_the_default_retention_gives_way_to_the_quota() {
    let dir = tempfile::tempdir().unwrap();
    let mut nodes = Vec::new();
    for retention in [Some("999"), None] {
        let mut config = configs(&dir.path().join(retention.unwrap_or("default")), 1).remove(0);
        config.server.quota_backend_bytes = 4 << 20;
        if let Some(retention) = retention {
            config.server.auto_compaction_retention = retention.into();
        }
        nodes.push(start(&config).await.unwrap());
    }
    until_writable(&nodes).await;

    let write = async |node: &Node| node.client().key("map").put(vec![7; 100_000]).await;
    until_some("the quota is full", async || write(&nodes[0]).await.err()).await;
    for _ in 0..70 {
        eventually("a put", TIMEOUT, async || write(&nodes[1]).await).await;
    }
    write(&nodes[0]).await.unwrap_err();
}

#[tokio::test]
#[ignore = "slow"]
async fn expired_certificate_is_reported_until_it_is_renewed_in_both_modes() {
    let pki = Pki::new();
    let dir = pki.dir.path();
    let mut config = configs(dir, 1).remove(0);
    config.token = Token::default();
    config.plaintext = false;
    config.tls = pki.client_files().with_cert(&pki.server.0).with_key(&pki.server.1);
    let node = start(&config).await.unwrap();
    let server = Server::start(pki.server(&dir.join("standalone"))).await.unwrap();
    put(node.client(), "key", "").await;

    for (signed, is_expired) in [(pki.ca.sign_expired("server", &["127.0.0.1"]), true), (pki.ca.sign("server", &["127.0.0.1"]), false)] {
        signed.write(dir, "server");
        let gauge = |setting| format!("quorate_certificate_expiring{{setting=\"{setting}\"}} {}", u8::from(is_expired));
        until("the member's gauge", async || server.metrics().text().contains(&gauge("cert-file"))).await;
        until("the node's gauge", async || node.metrics().text().contains(&gauge("KV_TLS_CERT"))).await;
        assert_eq!(has_warning(&node, "certificate-expired"), is_expired);
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn expired_peer_certificate_is_reported_only_while_a_peer_has_tls() {
    let pki = Pki::new();
    let dir = pki.dir.path();
    let mut config = pki.server(dir);
    let (cert, key) = pki.ca.sign_expired("peer", &["127.0.0.1"]).write(dir, "peer");
    config.peer_transport_security.cert_file = Some(cert);
    config.peer_transport_security.key_file = Some(key);
    config.listen_peer_urls = vec!["http://127.0.0.1:0".parse().unwrap()];
    let server = Server::start(config).await.unwrap();
    let has_gauge = |setting: &str, value: u8| {
        server.metrics().text().contains(&format!("quorate_certificate_expiring{{setting=\"{setting}\"}} {value}"))
    };

    until("the first report", async || has_gauge("cert-file", 0)).await;
    assert!(!has_gauge("peer-cert-file", 1));

    let [port, ..] = harness::in_process::ports();
    let learner = server.client().member_add_learner(&[format!("https://127.0.0.1:{port}").parse().unwrap()]).await.unwrap();
    until("the peer certificate is reported", async || has_gauge("peer-cert-file", 1)).await;

    server.client().member_remove(learner.id).await.unwrap();
    until("its report ends", async || !has_gauge("peer-cert-file", 1)).await;
}

#[tokio::test]
async fn expired_ca_file_is_reported_with_auto_tls() {
    let pki = Pki::new();
    replace(&pki.ca_file, &pki.ca.sign_expired("the CA", &[]).cert);
    let mut config = pki.server(pki.dir.path());
    config.client_transport_security.cert_file = None;
    config.client_transport_security.key_file = None;
    config.client_transport_security.auto_tls = true;
    let server = Server::start(config).await.unwrap();

    let gauge = "quorate_certificate_expiring{setting=\"trusted-ca-file\"} 1";
    until("the CA is reported", async || server.metrics().text().contains(gauge)).await;
    assert!(!server.metrics().text().contains("setting=\"cert-file\""), "the generated certificate is reported");
}
