//! Members in the test's process: a single one, or three over loopback.

use std::path::Path;
use std::time::Instant;

use quorate::{Client, Config, Error, Server};

use crate::TIMEOUT;
use crate::ports::free_port;
use crate::trio::{NAMES, url};

pub fn ports() -> [u16; 3] {
    [(); 3].map(|()| free_port())
}

pub fn config(dir: &Path, ports: &[u16; 3], at: usize) -> Config {
    member_config(&dir.join(NAMES[at]), NAMES[at], ports[at], &[0, 1, 2].map(|at| (NAMES[at], ports[at])))
}

/// Configures a member with this peer port. `cluster` has the names and peer ports of the initial members.
pub fn member_config(data_dir: &Path, name: &str, port: u16, cluster: &[(&str, u16)]) -> Config {
    let mut config = single_member_config(data_dir);
    config.name = name.into();
    config.listen_client_urls = vec![url(0).parse().unwrap()];
    config.listen_peer_urls = vec![url(port).parse().unwrap()];
    config.initial_advertise_peer_urls = config.listen_peer_urls.clone();
    config.initial_cluster = cluster.iter().map(|(name, port)| format!("{name}={}", url(*port))).collect::<Vec<_>>().join(",");
    config
}

/// Configures a single member without listeners.
pub fn single_member_config(data_dir: &Path) -> Config {
    let mut config = Config::default();
    config.data_dir = Some(data_dir.to_owned());
    config.listen_client_urls.clear();
    config.listen_peer_urls.clear();
    config
}

/// Starts the three members with the configurations that `config` returns.
pub async fn start_all(config: impl Fn(usize) -> Config) -> Vec<Server> {
    let mut servers = Vec::new();
    for at in 0..3 {
        servers.push(Server::start(config(at)).await.unwrap());
    }
    servers
}

/// Retries until the attempt succeeds; it may fail while there is no leader.
pub async fn insist<T, F: Future<Output = quorate::Result<T>>>(operation: &str, mut attempt: impl FnMut() -> F) -> T {
    let began = Instant::now();
    loop {
        match attempt().await {
            Ok(done) => return done,
            Err(err) => {
                assert!(began.elapsed() < TIMEOUT, "{operation}: {err}");
                assert!(matches!(err, Error::Timeout | Error::Apply(_)), "{operation}: {err}");
            }
        }
    }
}

/// Writes a key, and retries as [`insist`] does.
pub async fn put(client: &Client, key: &str, value: &str) {
    insist(&format!("a put of {key}"), || client.put(key.to_owned(), value.to_owned())).await;
}

pub async fn stop_all(servers: Vec<Server>) {
    for server in servers {
        server.shutdown().await.unwrap();
    }
}
