//! Members in the test's process: a single one, or three over loopback.

use std::path::Path;
use std::time::{Duration, Instant};

use quorate::config::ClusterState;
use quorate::{Client, Config, Error, ErrorKind, Server};
use tonic::transport::Channel;

use crate::TIMEOUT;
use crate::ports::{free_port, url};

pub const NAMES: [&str; 3] = ["a", "b", "c"];

pub fn ports() -> [u16; 3] {
    [(); 3].map(|()| free_port())
}

/// Configures one of three members. A test may stop one before the first election, so that election needs only a majority.
pub fn config(dir: &Path, ports: &[u16; 3], at: usize) -> Config {
    let mut config = member_config(&dir.join(NAMES[at]), NAMES[at], ports[at], &[0, 1, 2].map(|at| (NAMES[at], ports[at])));
    config.initial_cluster_state = ClusterState::New;
    config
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
    Config::default().with_data_dir(data_dir).without_listeners()
}

/// Starts the three members with the configurations that `config` returns.
pub async fn start_all(config: impl Fn(usize) -> Config) -> Vec<Server> {
    let mut servers = Vec::new();
    for at in 0..3 {
        servers.push(Server::start(config(at)).await.unwrap());
    }
    servers
}

/// A channel to the member's client port. It connects with the first request.
pub fn channel(server: &Server) -> Channel {
    Channel::from_shared(format!("http://{}", server.client_addrs()[0])).unwrap().connect_lazy()
}

/// Retries until the attempt succeeds. Panics at an error that is not transient, and after [`TIMEOUT`].
pub async fn retry_if<T, F: Future<Output = quorate::Result<T>>>(
    operation: &str,
    is_transient: fn(&Error) -> bool,
    mut attempt: impl FnMut() -> F,
) -> T {
    let began = Instant::now();
    loop {
        match attempt().await {
            Ok(done) => return done,
            Err(err) => assert!(is_transient(&err) && began.elapsed() < TIMEOUT, "{operation}: {err}"),
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// Retries a request to a member in this process, which may fail while there is no leader.
pub async fn insist<T, F: Future<Output = quorate::Result<T>>>(operation: &str, attempt: impl FnMut() -> F) -> T {
    retry_if(operation, |err| matches!(err, Error::Timeout | Error::Apply(_)), attempt).await
}

/// Retries a request to a remote member, which may also lose its connection.
pub async fn insist_remotely<T, F: Future<Output = quorate::Result<T>>>(operation: &str, attempt: impl FnMut() -> F) -> T {
    retry_if(operation, |err| err.kind().nothing_was_done() || err.kind() == ErrorKind::OutcomeUnknown, attempt).await
}

/// Writes a key, retries as [`insist`] does, and returns the revision.
pub async fn put(client: &Client, key: &str, value: &str) -> i64 {
    insist(&format!("a put of {key}"), || client.key(key).put(value.to_owned())).await.header.unwrap().revision
}

pub async fn stop_all(servers: Vec<Server>) {
    for server in servers {
        server.shutdown().await.unwrap();
    }
}
