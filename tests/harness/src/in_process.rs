//! Three members in one process, over loopback.

use std::path::Path;
use std::time::Instant;

use quorate::{Config, Error, Server};

use crate::TIMEOUT;
use crate::ports::free_port;

const NAMES: [&str; 3] = ["a", "b", "c"];

pub fn ports() -> [u16; 3] {
    [(); 3].map(|()| free_port())
}

pub fn config(dir: &Path, ports: &[u16; 3], at: usize) -> Config {
    let url = |at: usize| format!("http://127.0.0.1:{}", ports[at]);
    let mut config = Config::default();
    config.name = NAMES[at].into();
    config.data_dir = Some(dir.join(NAMES[at]));
    config.listen_client_urls = vec!["http://127.0.0.1:0".parse().unwrap()];
    config.listen_peer_urls = vec![url(at).parse().unwrap()];
    config.initial_advertise_peer_urls = config.listen_peer_urls.clone();
    config.initial_cluster = (0..3).map(|at| format!("{}={}", NAMES[at], url(at))).collect::<Vec<_>>().join(",");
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

pub async fn stop_all(servers: Vec<Server>) {
    for server in servers {
        server.shutdown().await.unwrap();
    }
}
