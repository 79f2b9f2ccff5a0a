//! Problems reported by users of etcd and of programs that embed it. `docs/testing.md` links each test to its public report.

mod clocks;
mod leases;
mod starts;
mod watches;

use std::path::Path;
use std::time::{Duration, Instant};

use harness::trio::Trio;
use harness::{Kind, TIMEOUT};
use quorate::{Client, Config, Server};

fn quorate() -> Kind {
    Kind::subject()
}

/// The configuration of an in-process member that listens on no sockets.
fn config(dir: &Path) -> Config {
    let mut config = Config::default();
    config.data_dir = Some(dir.join("data"));
    config.listen_client_urls.clear();
    config.listen_peer_urls.clear();
    config
}

async fn start() -> (tempfile::TempDir, Server, Client) {
    let dir = tempfile::tempdir().unwrap();
    let server = Server::start(config(dir.path())).await.unwrap();
    let client = server.client();
    (dir, server, client)
}

/// Retries `attempt` until it returns `Some`.
async fn until<T>(condition: &str, mut attempt: impl AsyncFnMut() -> Option<T>) -> T {
    let began = Instant::now();
    loop {
        if let Some(result) = attempt().await {
            return result;
        }
        assert!(began.elapsed() < TIMEOUT, "timed out: {condition}");
        tokio::time::sleep(Duration::from_millis(30)).await;
    }
}

/// Waits until one of these members is the leader, and returns it.
async fn leader_of(trio: &Trio, among: &[usize]) -> usize {
    until("a leader", async || {
        for &at in among {
            if matches!(trio.leader(at).await, (id, leader) if id == leader) {
                return Some(at);
            }
        }
        None
    })
    .await
}

/// Sends a GET request, and returns the response body, or `None` if there is no response.
fn try_http_get(port: u16, path: &str) -> Option<String> {
    use std::io::Write;
    let mut stream = std::net::TcpStream::connect(("127.0.0.1", port)).ok()?;
    write!(stream, "GET {path} HTTP/1.0\r\n\r\n").ok()?;
    Some(std::io::read_to_string(stream).ok()?.split_once("\r\n\r\n")?.1.to_owned())
}

fn http_get(port: u16, path: &str) -> String {
    try_http_get(port, path).expect("a response")
}
