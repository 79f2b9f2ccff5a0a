//! TLS from a token: refused nodes, rotation, credentials, and migration from plain text and from an earlier release.

use std::path::Path;
use std::time::Duration;

use harness::nodes::{get, put, stop_all, until_access};
use harness::{Fleet, binary, eventually, until};
use quorate::Client;
use quorate::client::{RemoteOptions, TlsFiles};
use quorate::embed::admin::Admin;
use quorate::embed::{Access, EmbedConfig, Token};

use crate::supervised::fleet::{Observer, command, fleet, list, until_health, until_logged, until_settled, until_writable};
use crate::supervised::loopback::{TIMEOUT, configs, restart, supervise};

/// The options of a client with the credentials in `dir`.
pub fn credentials(dir: &Path) -> RemoteOptions {
    let mut files = TlsFiles::default();
    [files.ca, files.cert, files.key] = ["ca.crt", "client.crt", "client.key"].map(|name| Some(dir.join(name)));
    RemoteOptions::default().with_tls(files)
}

fn operator(config: &EmbedConfig, dir: &Path) -> Client {
    Client::remote(vec![config.client_url().unwrap()], credentials(dir)).unwrap()
}

async fn write_credentials(config: &EmbedConfig, dir: &Path) -> String {
    eventually("credentials", TIMEOUT, async || Admin::new(config)?.write_credentials(dir).await).await
}

async fn until_rejected(config: &EmbedConfig, dir: &Path) {
    until("the credentials are rejected", async || {
        tokio::time::sleep(Duration::from_millis(500)).await;
        operator(config, dir).get("key").await.is_err()
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn certificates_renew_and_the_token_rotates() {
    let (_dir, mut configs) = configs(4, 3).await;
    configs.iter_mut().for_each(|config| config.cert_lifetime = Duration::from_secs(10));
    let mut nodes = supervise(&configs).await;
    put(nodes[3].client(), "key", "first").await;
    for node in &nodes {
        let expiry = || node.health_json()["certificateExpiresAt"].as_u64();
        let first = eventually("a certificate", TIMEOUT, async || expiry().ok_or("none")).await;
        until("the certificate is renewed", async || expiry() > Some(first)).await;
    }
    let (old, new) = (configs[0].token.clone(), Token::new("the next token, which is as long as the first"));
    for previous in [old, Token::default()] {
        for at in (0..4).rev() {
            (configs[at].token, configs[at].previous_token) = (new.clone(), previous.clone());
            restart(&mut nodes, at, &configs[at]).await;
            // A restarted client needs a new certificate, for which a server has to accept its token.
            for node in &nodes {
                put(node.client(), "key", "rotating").await;
            }
        }
    }
    stop_all(nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn credentials_work_until_revoked_or_the_ca_rotates() {
    let (dir, configs) = configs(4, 3).await;
    let mut nodes = supervise(&configs).await;
    let [revoked, rotated, fresh] = ["revoked", "rotated", "fresh"].map(|name| dir.path().join(name));
    let id = write_credentials(&configs[0], &revoked).await;
    write_credentials(&configs[0], &rotated).await;
    put(&operator(&configs[0], &revoked), "key", "value").await;
    eventually("the revocation", TIMEOUT, async || nodes[3].remove(&id).await).await;
    until_rejected(&configs[0], &revoked).await;
    assert_eq!(get(&operator(&configs[0], &rotated), "key").await.as_deref(), Some("value"));

    until_access(&nodes[3], Access::ReadWrite).await;
    let mut availability = nodes[3].availability();
    Admin::new(&configs[0]).unwrap().rotate_ca().await.unwrap();
    tokio::select! {
        _ = availability.wait_for(|now| now.access == Access::ReadOnly) => panic!("the rotation interrupted the service"),
        () = until_rejected(&configs[0], &rotated) => {}
    }
    write_credentials(&configs[0], &fresh).await;
    // New connections use the new CA.
    restart(&mut nodes, 0, &configs[0]).await;
    restart(&mut nodes, 3, &configs[3]).await;
    put(nodes[3].client(), "key", "after").await;
    assert_eq!(get(&operator(&configs[0], &fresh), "key").await.as_deref(), Some("after"));
    stop_all(nodes).await;
}

/// Restarts the nodes one at a time, each after a change of its settings. Waits until all nodes are writable after each restart.
async fn roll(fleet: &mut Fleet, nodes: &[usize], change: impl Fn(&mut Fleet, usize)) {
    for &node in nodes {
        change(fleet, node);
        fleet.restart(node).await;
        until_writable(fleet, nodes).await;
    }
}

async fn move_to_tls(fleet: &mut Fleet, nodes: &[usize]) {
    roll(fleet, nodes, |fleet, node| fleet.set(node, "KV_TLS_MODE", "prepare")).await;
    until_health(fleet, nodes, "certificates", |all| all.iter().all(|health| health["certificateExpiresAt"].is_u64())).await;
    fleet.set_all("KV_PLAINTEXT", "");
    roll(fleet, nodes, |fleet, node| fleet.set(node, "KV_TLS_MODE", "")).await;
    let uses_tls = || list(fleet).len() >= nodes.len();
    eventually("the operator reaches the nodes with TLS", TIMEOUT, async || uses_tls().then_some(()).ok_or("too few are listed")).await;
    let is_https = |server: &serde_json::Value| server["endpoint"].as_str().unwrap().starts_with("https://");
    until_health(fleet, nodes, "https", |all| all.iter().all(|health| health["servers"].as_array().unwrap().iter().all(is_https))).await;
}

/// The cluster begins in plain text, so that its nodes' ids are not derived from their keys, and a node can be made to claim another's id.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root"]
async fn intruders_are_refused_and_logged() {
    let (mut fleet, server, [victim, removed, intruder]) = (fleet(4, 1), [0], [1, 2, 3]);
    fleet.set_all("KV_PLAINTEXT", "true");
    fleet.start(&[0, victim, removed]);
    until_writable(&fleet, &[0, victim, removed]).await;
    fleet.set(0, "KV_PLAINTEXT", "");
    fleet.restart(0).await;
    assert!(!fleet.wait_for_exit(0).await.success() && fleet.log(0).contains("KV_TLS_MODE=prepare first"));
    fleet.set(0, "KV_TLS_MODE", "prepare");
    fleet.start(&server);
    until_writable(&fleet, &server).await;
    move_to_tls(&mut fleet, &[0, victim, removed]).await;
    let [victim_id, removed_id] = [victim, removed].map(async |node| fleet.health(node).await["node"].as_str().unwrap().to_owned());
    let (victim_id, removed_id) = (victim_id.await, removed_id.await);

    fleet.set(intruder, "KV_TOKEN", "another token that is long enough for TLS");
    fleet.start(&[intruder]);
    until_logged(&fleet, &server, "the other node has another shared token").await;
    until_logged(&fleet, &[intruder], "the other node has another shared token").await;
    assert!(fleet.health(intruder).await["cluster"].is_null());
    fleet.kill(&[intruder]);

    // The intruder has the token and the victim's state, but its own key.
    std::fs::copy(fleet.dir(victim).join("kv-state.json"), fleet.dir(intruder).join("kv-state.json")).unwrap();
    fleet.set(intruder, "KV_TOKEN", crate::supervised::loopback::TOKEN);
    fleet.start(&[intruder]);
    until_logged(&fleet, &server, &format!("the certificate names node {victim_id}, but does not have that node's key")).await;
    let health = until_health(&fleet, &[intruder], "read-only", |all| all[0]["access"] == "read-only").await;
    assert!(health[0]["certificateExpiresAt"].is_null());
    fleet.kill(&[intruder]);

    command(&fleet, &["remove", "n2"]).await;
    until_logged(&fleet, &server, &format!("node {removed_id} (n2) was removed from the cluster")).await;
    assert_eq!(fleet.wait_for_exit(removed).await.code(), Some(1));
    fleet.start(&[removed]);
    assert_eq!(fleet.wait_for_exit(removed).await.code(), Some(1));
    until_logged(&fleet, &[removed], "an operator has removed this node").await;
    until_writable(&fleet, &[0, victim]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root, and the released binary: set QUORATE_RELEASED_B69908E_BIN"]
async fn released_nodes_upgrade_and_gain_zones_and_tls() {
    let released = std::env::var("QUORATE_RELEASED_B69908E_BIN").expect("the released binary is named");
    let (mut fleet, all) = (fleet(4, 3), [0, 1, 2, 3]);
    fleet.set_all("KV_PLAINTEXT", "true");
    all.into_iter().for_each(|node| fleet.set_binary(node, &released));
    fleet.start(&all);
    let cluster = until_writable(&fleet, &all).await;
    let observer = Observer::join(&fleet);
    put(observer.node.client(), "key", "from the release").await;
    observer.node.shutdown().await.unwrap();

    roll(&mut fleet, &[3, 0, 1, 2], |fleet, node| fleet.set_binary(node, binary())).await;
    // The zones take effect when the nodes restart to enable TLS.
    all.into_iter().for_each(|node| fleet.set(node, "KV_ZONE", ["a", "a", "b", "c"][node]));
    move_to_tls(&mut fleet, &all).await;
    until_health(&fleet, &all, "the node in zone c has replaced one in zone a", |all| {
        all.iter().map(|health| health["role"] == "server").filter(|is_server| *is_server).count() == 3 && all[3]["route"] == "local"
    })
    .await;
    let spread = async || Some(fleet.get_json(3, "/status.json").await).filter(|status| status["criticalZones"] == serde_json::json!([]));
    eventually("no zone is critical", TIMEOUT, async || spread().await.ok_or("one is")).await;
    assert_eq!(until_writable(&fleet, &all).await, cluster);
    until_settled(&fleet, &all).await;
    assert_eq!(get(Observer::join(&fleet).node.client(), "key").await.as_deref(), Some("from the release"));
}
