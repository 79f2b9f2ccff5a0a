//! TLS from a token: refused nodes, rotation, credentials, and migration from plain text.

use std::path::Path;
use std::time::Duration;

use harness::nodes::{get, put, stop_all, until_access};
use harness::{Fleet, eventually, until, until_logged};
use quorate::client::{RemoteOptions, TlsFiles};
use quorate::embed::admin::{Admin, CredentialsOptions};
use quorate::embed::{Access, EmbedConfig, Token};
use quorate::{Client, ErrorKind};

use crate::supervised::fleet::{command, fleet, has_warning, list, until_health, until_writable};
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
    eventually("credentials", TIMEOUT, async || Admin::new(config)?.issue_credentials(dir, &Default::default()).await).await
}

/// The errors of a handshake in which the server rejects the client's certificate, and in which the client does not know the server's CA.
const CLIENT_REJECTED: &str = "remote error: tls: ";
const SERVER_REJECTED: &str = "invalid peer certificate: UnknownIssuer";

/// Waits until a read fails for this reason. Any other failure, such as a timeout, says nothing about certificates.
async fn until_rejected(reason: &str, client: impl Fn() -> Client) {
    eventually(&format!("a read fails with {reason:?}"), harness::TIMEOUT, async || {
        tokio::time::sleep(Duration::from_millis(500)).await;
        match client().key("key").get().await {
            Err(err) if err.to_string().contains(reason) => Ok(()),
            Err(err) => Err(err.to_string()),
            Ok(_) => Err("it succeeded".to_owned()),
        }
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
    until_rejected(CLIENT_REJECTED, || operator(&configs[0], &revoked)).await;
    let connected = operator(&configs[0], &rotated);
    assert_eq!(get(&connected, "key").await.as_deref(), Some("value"));

    until_access(&nodes[3], Access::ReadWrite).await;
    let mut availability = nodes[3].availability();
    Admin::new(&configs[0]).unwrap().rotate_ca().await.unwrap();
    tokio::select! {
        _ = availability.wait_for(|now| now.access == Access::ReadOnly) => panic!("the rotation interrupted the service"),
        () = until_rejected(SERVER_REJECTED, || operator(&configs[0], &rotated)) => {}
    }
    // The open connection ends too.
    until_rejected(SERVER_REJECTED, || connected.clone()).await;

    // A client that knows the new CA gets far enough for the server to reject its old certificate.
    write_credentials(&configs[0], &fresh).await;
    std::fs::copy(fresh.join("ca.crt"), rotated.join("ca.crt")).unwrap();
    until_rejected(CLIENT_REJECTED, || operator(&configs[0], &rotated)).await;

    // New connections use the new CA.
    restart(&mut nodes, 0, &configs[0]).await;
    restart(&mut nodes, 3, &configs[3]).await;
    put(nodes[3].client(), "key", "after").await;
    assert_eq!(get(&operator(&configs[0], &fresh), "key").await.as_deref(), Some("after"));
    stop_all(nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn credentials_have_a_name_a_lifetime_and_may_be_read_only() {
    let (dir, configs) = configs(3, 3).await;
    let nodes = supervise(&configs).await;
    put(nodes[0].client(), "key", "value").await;
    let admin = Admin::new(&configs[0]).unwrap();
    let issue = async |name: &str, seconds, is_read_only| {
        let mut options = CredentialsOptions::default();
        options.name = name.into();
        options.lifetime = Duration::from_secs(seconds);
        options.is_read_only = is_read_only;
        admin.issue_credentials(&dir.path().join(name), &options).await.unwrap()
    };
    let id = issue("reader", 3600, true).await;
    let listed = admin.credentials().await.unwrap();
    assert_eq!(listed.iter().map(|it| (&*it.name, &it.id, it.is_read_only)).collect::<Vec<_>>(), [("reader", &id, true)]);

    let files = dir.path().join("reader");
    let reader = operator(&configs[1], &files);
    assert_eq!(get(&reader, "key").await.as_deref(), Some("value"));
    reader.key("key").watch().unwrap().started().await.unwrap();
    for refused in [reader.key("key").put("").await.err(), reader.lease_grant(0, 60).await.err(), reader.lease_keep_alive(1).await.err()] {
        assert_eq!(refused.unwrap().kind(), ErrorKind::PermissionDenied);
    }
    let curl = |url: String| {
        let mut curl = std::process::Command::new("curl");
        curl.current_dir(&files).args(["-sk", "--noproxy", "*", "--cert", "client.crt", "--key", "client.key", "-d", r#"{"key":"a2V5"}"#]);
        String::from_utf8(curl.arg(url).output().unwrap().stdout).unwrap()
    };
    assert!(curl(format!("{}/v3/kv/range", configs[1].client_url().unwrap())).contains("dmFsdWU="));
    assert!(curl(format!("{}/v3/kv/put", configs[1].client_url().unwrap())).contains("permission denied"));
    assert_eq!(curl(format!("{}/version", configs[1].peer_url().unwrap())), "");

    let unknown = "0".repeat(32);
    assert!(nodes[0].remove(&unknown).await.unwrap_err().to_string().contains("no node and no credentials"));
    let refusal = admin.revoke_credentials(&unknown, false).await.unwrap_err();
    assert!(refusal.to_string().contains("no credentials have the name or id"), "{refusal}");
    assert_eq!(admin.revoke_credentials(&unknown, true).await.unwrap(), [unknown]);
    assert_eq!(admin.revoke_credentials("reader", false).await.unwrap(), [id]);
    // Open connections end with a revocation, and with the expiry.
    until_rejected(CLIENT_REJECTED, || reader.clone()).await;

    issue("brief", 10, false).await;
    let brief = operator(&configs[0], &dir.path().join("brief"));
    put(&brief, "key", "brief").await;
    until_rejected(CLIENT_REJECTED, || brief.clone()).await;
    until("nothing is listed", async || admin.credentials().await.unwrap().is_empty()).await;
    stop_all(nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn node_that_missed_a_rotation_says_that_its_token_is_refused() {
    let (_dir, mut configs) = configs(2, 1).await;
    let mut nodes = supervise(&configs).await;
    put(nodes[1].client(), "key", "value").await;
    configs[0].token = Token::new("the next token, which is as long as the first");
    restart(&mut nodes, 0, &configs[0]).await;
    until("the warning", async || has_warning(&nodes[1].health_json(), "token-refused")).await;
    assert!(!has_warning(&nodes[0].health_json(), "token-refused"));
    configs[0].previous_token = configs[1].token.clone();
    restart(&mut nodes, 0, &configs[0]).await;
    until("the end of the warning", async || !has_warning(&nodes[1].health_json(), "token-refused")).await;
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
    let (first, last) = nodes.split_at(nodes.len() - 1);
    roll(fleet, first, |fleet, node| fleet.set(node, "KV_TLS_MODE", "")).await;
    until_health(fleet, nodes, "a warning on every node", |all| all.iter().all(|health| has_warning(health, "tls-incomplete"))).await;
    roll(fleet, last, |fleet, node| fleet.set(node, "KV_TLS_MODE", "")).await;
    until_health(fleet, nodes, "no warning", |all| !all.iter().any(|health| has_warning(health, "tls-incomplete"))).await;
    let uses_tls = || list(fleet).len() >= nodes.len();
    eventually("the operator reaches the nodes with TLS", TIMEOUT, async || uses_tls().then_some(()).ok_or("too few are listed")).await;
    let is_https = |server: &serde_json::Value| server["endpoint"].as_str().unwrap().starts_with("https://");
    until_health(fleet, nodes, "https", |all| all.iter().all(|health| health["servers"].as_array().unwrap().iter().all(is_https))).await;
}

/// The cluster begins in plain text, so that its nodes' ids are not derived from their keys, and a node can be made to claim another's id.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root"]
async fn intruders_are_refused_and_logged() {
    let (mut fleet, server, [victim, removed, intruder]) = (fleet(5, 1), [0], [1, 2, 3]);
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
    roll(&mut fleet, &server, |fleet, node| fleet.set(node, "KV_TLS_MODE", "prepare")).await;
    assert!(fleet.log(0).contains("ignored KV_TLS_MODE=prepare"));
    assert!(!has_warning(&fleet.health(0).await, "tls-incomplete"));
    let reinstalled = 4;
    fleet.set(reinstalled, "KV_TLS_MODE", "prepare");
    fleet.start(&[reinstalled]);
    until_writable(&fleet, &[reinstalled]).await;
    assert!(fleet.log(reinstalled).contains("ignored KV_TLS_MODE=prepare"));
    assert!(!has_warning(&fleet.health(reinstalled).await, "tls-incomplete"));
    fleet.kill(&[reinstalled]);
    let [victim_id, removed_id] = [victim, removed].map(async |node| fleet.health(node).await["node"].as_str().unwrap().to_owned());
    let (victim_id, removed_id) = (victim_id.await, removed_id.await);

    fleet.set(intruder, "KV_TOKEN", "another token that is long enough for TLS");
    fleet.start(&[intruder]);
    until_logged("the other node has another shared token", || fleet.logs(&server)).await;
    until_logged("the other node has another shared token", || fleet.log(intruder)).await;
    assert!(fleet.health(intruder).await["cluster"].is_null());
    fleet.kill(&[intruder]);

    // The intruder has the token and the victim's state, but its own key.
    std::fs::copy(fleet.dir(victim).join("kv-state.json"), fleet.dir(intruder).join("kv-state.json")).unwrap();
    fleet.set(intruder, "KV_TOKEN", crate::supervised::loopback::TOKEN);
    fleet.start(&[intruder]);
    until_logged(&format!("the certificate names node {victim_id}, but does not have that node's key"), || fleet.logs(&server)).await;
    let health = until_health(&fleet, &[intruder], "read-only", |all| all[0]["access"] == "read-only").await;
    assert!(health[0]["certificateExpiresAt"].is_null());
    fleet.kill(&[intruder]);

    command(&fleet, &["remove", "n2"]).await;
    until_logged(&format!("node {removed_id} (n2) was removed from the cluster"), || fleet.logs(&server)).await;
    assert_eq!(fleet.wait_for_exit(removed).await.code(), Some(1));
    fleet.start(&[removed]);
    assert_eq!(fleet.wait_for_exit(removed).await.code(), Some(1));
    until_logged("an operator has removed this node", || fleet.log(removed)).await;
    until_writable(&fleet, &[0, victim]).await;
}
