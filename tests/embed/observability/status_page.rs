//! Tests the status page of real nodes in each state. With `QUORATE_SCREENSHOTS=DIR`, `browser.py` also opens each page in Chromium.

use std::time::Duration;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use harness::nodes::{put, start, start_all, stop_all};
use harness::ports::url;
use harness::raw::http_get;
use harness::users::User;
use harness::{Cluster, Kind, Member, binary, http1, reference, run, until};
use quorate::backup::BackupConfig;
use quorate::embed::{Backend, Role};
use quorate::proto::etcdserverpb::AuthenticateRequest;
use serde_json::Value;
use tonic::transport::Endpoint;

use crate::observability::ports::free_port;
use crate::observability::{column, commands, configs, page_of, quorate, until_status};

/// Waits for a page with this text.
async fn until_page(at: &str, screenshot: &str, text: &str) {
    until(text, async || http_get(at, "/status").unwrap_or_default().contains(text)).await;
    for path in ["/status", "/status.json"] {
        assert!(!http_get(at, path).unwrap().contains("secret"), "{path} shows a key, a value or the token");
    }
    if let Ok(dir) = std::env::var("QUORATE_SCREENSHOTS") {
        let mut browser = std::process::Command::new(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/embed/observability/browser.py"));
        assert!(browser.args([&format!("{at}/status"), text, &format!("{dir}/{screenshot}")]).status().unwrap().success());
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn servers_and_clients_report_unreachable_servers() {
    let dir = tempfile::tempdir().unwrap();
    let configs = configs(&dir, 4);
    let (server, client) = (page_of(&configs[0]), page_of(&configs[3]));
    let others = async {
        until_status(&server, &["starting"], |status| status["reason"].as_str().unwrap().contains("is missing")).await;
        until_page(&server, "starting", "waiting for its cluster").await;
        start_all(&configs[1..]).await
    };
    let (first, mut nodes) = tokio::join!(start(&configs[0]), others);
    nodes.insert(0, first.unwrap());
    assert_eq!(nodes[3].role(), Role::Client);
    let writer = nodes[0].client().clone();
    let load = tokio::spawn(async move {
        loop {
            put(&writer, "a secret key", "a secret value").await;
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    });
    for at in [&server, &client, &url(configs[1].client_port)] {
        let has_load = |sample: &Value| sample["writesPerSecond"].as_f64() > Some(0.0) && sample["requestMs"].as_f64() > Some(0.0);
        let status = until_status(at, &[], |status| {
            column(&status["servers"], "name") == ["node-0", "node-1", "node-2"]
                && column(&status["servers"], "role").contains(&"leader")
                && status["history"].as_array().unwrap().iter().skip(1).any(has_load)
        });
        let status = status.await;
        assert!(
            status["writable"] == true && status["servers"].as_array().unwrap().iter().all(|each| each["lagEntries"].is_u64()),
            "{status}"
        );
    }
    until_page(&server, "healthy", "Healthy").await;
    load.abort();

    nodes.remove(2).shutdown().await.unwrap();
    let before = until_status(&server, &["server-away"], |status| status["writable"] == true).await;
    until_page(&client, "one-server-away", "quorate node replace node-2").await;

    nodes.remove(1).shutdown().await.unwrap();
    until_status(&client, &["no-quorum"], |status| status["writable"] == false).await;
    until_status(&server, &["no-quorum"], |status| status["changedAt"].as_u64() > before["changedAt"].as_u64()).await;
    let missing = column(&before["servers"], "label")[1..].join(", ");
    assert!(missing.starts_with("node-1 ("), "{missing}");
    until_page(&server, "no-quorum", &format!("No answer from: {missing}")).await;

    nodes.remove(0).shutdown().await.unwrap();
    until_page(&client, "no-server", "No server answers").await;
    nodes.extend(start_all(&configs[..3]).await);
    until_status(&client, &[], |status| status["state"] == "healthy").await;
    stop_all(nodes).await;
}

#[tokio::test]
async fn suggested_action_frees_space() {
    let dir = tempfile::tempdir().unwrap();
    let mut config = configs(&dir, 1).remove(0);
    config.server.quota_backend_bytes = 8 << 20;
    // The default retention would free the space by itself.
    config.server.auto_compaction_retention = "2000".into();
    let (node, at, value) = (start(&config).await.unwrap(), page_of(&config), "v".repeat(256 << 10));
    for _ in 0..27 {
        put(node.client(), "key", &value).await;
    }
    until_status(&at, &["low-space"], |status| status["writable"] == true && status["space"]["quotaBytes"] == 8 << 20).await;
    until_page(&at, "quota-nearly-used-up", "nearly used up").await;
    until("the alarm", async || node.client().key("key").put(value.clone()).await.is_err() && !node.client().last_alarms().is_empty())
        .await;
    let status = until_status(&at, &["no-space"], |status| status["writable"] == false).await;
    assert!(node.metrics().text().contains("\nquorate_alarm_nospace 1\n"));
    let revision = column(&status["problems"], "action")[0]
        .split('`')
        .find_map(|part| part.strip_prefix("etcdctl compact ")?.split(' ').next())
        .unwrap();
    node.local().unwrap().compact(revision.parse().unwrap()).await.unwrap();
    until_status(&at, &[], |status| status["writable"] == true).await;
    node.shutdown().await.unwrap();
}

#[tokio::test]
#[ignore = "slow"]
async fn missed_backup_is_shown_with_its_cause() {
    let dir = tempfile::tempdir().unwrap();
    let (mut config, mount) = (configs(&dir, 1).remove(0), dir.path().join("mount"));
    let mut backup = BackupConfig::new(mount.join("backups"));
    (backup.schedule, backup.jitter) = (Some("*/2 * * * * *".into()), Duration::ZERO);
    config.backup = Some(backup);
    let (node, at) = (start(&config).await.unwrap(), page_of(&config));
    until_status(&at, &[], |status| status["backups"]["newestAt"].is_u64()).await;
    // A backup may add a file at any moment.
    until("a file in the store's place", async || std::fs::remove_dir_all(&mount).and_then(|()| std::fs::write(&mount, "")).is_ok()).await;
    let has_cause = |status: &Value| status["backups"]["error"].as_str().is_some_and(|why| why.contains("mount"));
    let status = until_status(&at, &["backup-overdue"], has_cause).await;
    let manual = tempfile::tempdir().unwrap();
    run(std::process::Command::new(binary()).args(&commands(&status, "quorate", &[("DIR", manual.path().to_str().unwrap())])[0]));
    assert!(!harness::disk::files_below(manual.path()).is_empty());
    until_page(&at, "backup-too-old", "One was due at").await;
    std::fs::remove_file(&mount).unwrap();
    std::fs::create_dir_all(mount.join("backups")).unwrap();
    until_status(&at, &[], |status| status["backups"]["error"].is_null()).await;
    node.shutdown().await.unwrap();
}

#[tokio::test]
#[ignore = "needs etcd: set QUORATE_REFERENCE_DIR"]
async fn client_shows_its_external_etcd() {
    let reference = reference();
    let (mut etcd, dir) = (Member::start(Kind::Etcd(reference.etcd), &[]).await, tempfile::tempdir().unwrap());
    let mut config = configs(&dir, 1).remove(0);
    (config.backend, config.addr) = (Backend::Etcd, vec![etcd.url().parse().unwrap()]);
    let (node, at) = (start(&config).await.unwrap(), page_of(&config));
    until_status(&at, &[], |status| column(&status["servers"], "role") == ["leader"] && status["space"]["usedBytes"].as_u64() > Some(0))
        .await;
    etcd.kill();
    until_page(&at, "external-etcd", "restore the etcd cluster").await;
    node.shutdown().await.unwrap();
}

/// Sends a GET request with an authorization header, and returns the whole response.
fn get_with(at: &str, path: &str, authorization: &str) -> String {
    let header = if authorization.is_empty() { String::new() } else { format!("\r\nAuthorization: {authorization}") };
    let response = http1::request(at, &format!("GET {path} HTTP/1.0{header}"), "").unwrap();
    [response.head, response.body].join("\r\n\r\n")
}

#[tokio::test]
async fn page_requires_the_authentication_of_its_port() {
    let (mut trio, metrics) = (Cluster::builder(quorate().program()).build(), url(free_port()));
    trio[0].spawn_with(&["--bcrypt-cost=4", "--listen-metrics-urls", &metrics]);
    (1..3).for_each(|at| trio[at].spawn());
    let at = trio[0].url();
    until_status(&at, &[], |status| column(&status["servers"], "name") == ["m0", "m1", "m2"]).await;
    let nobody = User::nobody(&Endpoint::from_shared(at.clone()).unwrap().connect_lazy());
    let mut token = String::new();
    until("a login", async || {
        // Each step may have succeeded in an earlier attempt whose response was lost in an election.
        let _ = (nobody.add_user("root", "pass:word").await, nobody.give("root", "root").await);
        let _ = nobody.auth().auth_enable(quorate::proto::etcdserverpb::AuthEnableRequest {}).await;
        let login = nobody.auth().authenticate(AuthenticateRequest { name: "root".into(), password: "pass:word".into() }).await;
        login.map(|login| token = login.into_inner().token).is_ok()
    })
    .await;
    let root = |accept| harness::http1::request(&at, &format!("{}\r\nAccept: {accept}", harness::http1::get("/")), "").unwrap().status;
    assert_eq!([root("text/html,*/*;q=0.8"), root("*/*")], [302, 404]);
    trio[1].kill();
    trio[2].kill();
    until_status(&metrics, &["no-quorum"], |status| column(&status["problems"], "action")[0].contains("--force-new-cluster")).await;
    // Each port has its own cache of the status.
    until("the client port reports the outage", async || get_with(&at, "/status", &token).contains("There is no quorum")).await;

    let basic = |login: &str| format!("Basic {}", BASE64_STANDARD.encode(login));
    for path in ["/status", "/status.json"] {
        for wrong in ["", "made-up", "Basic !", &basic("root:"), &basic("root:pass"), &basic("other:pass:word")] {
            let response = get_with(&at, path, wrong);
            assert!(response.contains(" 401 ") && response.contains("Basic realm") && !response.contains("quorum"), "{wrong}: {response}");
        }
        for right in [&token, &basic("root:pass:word")] {
            let response = get_with(&at, path, right);
            assert!(response.contains("There is no quorum") && response.contains("default-src 'none'"), "{response}");
        }
    }
}
