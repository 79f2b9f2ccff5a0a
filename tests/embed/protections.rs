//! A protection that a node's settings ask for applies, also where a default would leave it out.

use std::net::{Ipv4Addr, TcpStream};
use std::path::Path;

use harness::in_process::single_member_config;
use harness::nodes::{configs, get, put, start, start_writable, stop_all, until_access};
use harness::ports::{free_port, url};
use harness::secure::Pki;
use harness::until;
use quorate::backup::{BackupConfig, Backups, RestoreOptions};
use quorate::client::{RemoteOptions, TlsFiles};
use quorate::embed::{self, Access, EmbedConfig, Node, Token};
use quorate::{Client, Server};

/// Nodes on loopback, with a token and no other setting for TLS.
fn with_token(dir: &Path, count: usize) -> Vec<EmbedConfig> {
    let mut configs = configs(dir, count);
    for config in &mut configs {
        config.token = Token::new("a token that is long enough for TLS");
        config.plaintext = false;
    }
    configs
}

async fn admits_a_stranger(node: &Node, config: &EmbedConfig) -> bool {
    until_access(node, Access::ReadWrite).await;
    let mut options = RemoteOptions::default();
    options.request_timeout = std::time::Duration::from_secs(3);
    Client::remote(vec![url(config.client_port).parse().unwrap()], options).unwrap().key("stranger").put("1").await.is_ok()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn token_closes_a_new_cluster_on_loopback() {
    let dir = tempfile::tempdir().unwrap();
    let config = with_token(dir.path(), 1).remove(0);
    for _ in 0..2 {
        let node = start(&config).await.unwrap();
        assert!(!admits_a_stranger(&node, &config).await);
        assert!(get(node.client(), "stranger").await.is_none());
        node.shutdown().await.unwrap();
    }
}

/// 0.1.8 bootstrapped such a cluster with the same settings.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn plain_cluster_on_loopback_keeps_running_with_its_token() {
    let dir = tempfile::tempdir().unwrap();
    let mut configs = configs(dir.path(), 2);
    let nodes = start_writable(&configs).await;
    put(nodes[0].client(), "key", "value").await;
    stop_all(nodes).await;

    configs.iter_mut().for_each(|config| config.plaintext = false);
    let nodes = start_writable(&configs).await;
    for node in &nodes {
        assert!(get(node.client(), "key").await.is_some());
    }
    stop_all(nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn users_of_a_backup_are_dropped_only_when_confirmed() {
    let dir = tempfile::tempdir().unwrap();
    let server = Server::start(single_member_config(&dir.path().join("member"))).await.unwrap();
    let host = server.client();
    host.user_add("root", None).await.unwrap();
    host.role_add("root").await.unwrap();
    host.user_grant_role("root", "root").await.unwrap();
    host.auth_enable().await.unwrap();
    let backups = Backups::start_shared(&server, BackupConfig::new(dir.path().join("store"))).unwrap();
    let backup = backups.back_up().await.unwrap().path;
    backups.shutdown().await;
    server.shutdown().await.unwrap();

    let pki = Pki::new();
    let mut config = configs(dir.path(), 1).remove(0);
    config.tls = TlsFiles { ca: Some(pki.ca_file.clone()), cert: Some(pki.server.0.clone()), key: Some(pki.server.1.clone()) };
    config.plaintext = false;
    let mut options = RestoreOptions::new(&config.data_dir);
    let error = embed::restore(&backup, &config, &options).unwrap_err().to_string();
    assert!(error.contains("--drop-users") && !config.data_dir.exists(), "{error}");
    options.drop_users = true;
    embed::restore(&backup, &config, &options).unwrap();

    // A cluster with its own CA admits none of the users' certificates.
    let config = with_token(&dir.path().join("own-ca"), 1).remove(0);
    embed::restore(&backup, &config, &RestoreOptions::new(&config.data_dir)).unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn health_port_of_an_etcd_client_listens_on_one_address() {
    let port = free_port();
    let vars = [("KV_BACKEND", "etcd".into()), ("KV_ADDR", url(free_port())), ("KV_HEALTH_PORT", port.to_string())];
    let node = Node::start(EmbedConfig::from_vars(vars.map(|(name, value)| (name.to_owned(), value))).unwrap()).await.unwrap();
    until("the port is open", async || TcpStream::connect((Ipv4Addr::LOCALHOST, port)).is_ok()).await;
    assert!(TcpStream::connect((Ipv4Addr::new(127, 0, 0, 2), port)).is_err());
    node.shutdown().await.unwrap();
}
