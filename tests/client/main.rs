//! Tests the library as a host program uses it: in-process servers, the client with each backend, mirrors, and the proxy that serves them.
//!
//! Tests that need a real etcd are ignored: set `QUORATE_REFERENCE_DIR`, and pass `--include-ignored`. `QUORATE_MIRROR_ROUNDS` sets the
//! number of faults that each mirror fault test injects (default 6), and `QUORATE_MIRROR_SEED` sets the random seed.
#![forbid(unsafe_code)]

mod admin;
mod audit;
mod builders;
mod changes;
mod channels;
mod conformance;
mod continuity;
mod endpoint;
mod entrances;
mod etcd;
mod faults;
mod habits;
mod library;
mod mirror;
mod parking;
mod proxy;
mod records;
mod restarts;
mod restores;
mod runtimes;
mod security;
mod streams;
mod survival;
mod tenures;
mod transactions;
mod watches;

use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use harness::eventually;
use harness::in_process::single_member_config;
use quorate::client::{Endpoints, Mirror, RemoteOptions};
use quorate::proto::KeyValue;
use quorate::{Client, Config, Server, Url};
use tempfile::TempDir;

/// Timeout for every wait, so that a stuck test fails instead of hanging.
const TIMEOUT: Duration = Duration::from_secs(90);

async fn within<T>(future: impl Future<Output = T>) -> T {
    tokio::time::timeout(TIMEOUT, future).await.expect("the wait timed out")
}

fn url(address: SocketAddr) -> Url {
    format!("http://{address}").parse().unwrap()
}

fn remote(endpoints: &[Url]) -> Client {
    Client::remote(endpoints.to_vec(), RemoteOptions::default()).unwrap()
}

/// A remote client of a user whose password is its name.
fn login(endpoints: impl Into<Endpoints>, name: &str) -> Client {
    Client::remote(endpoints, RemoteOptions::default().with_user(name, name)).unwrap()
}

/// The configuration of a member with a client port that the system picks, and no peer port.
fn with_client_port(dir: &Path) -> Config {
    single_member_config(dir).with_listen_client_urls([url(([127, 0, 0, 1], 0).into())])
}

/// Starts a member in a new directory. The directory comes first, so that a binding drops it after the member.
async fn start_member(config: impl FnOnce(&Path) -> Config) -> (TempDir, Server) {
    let dir = tempfile::tempdir().unwrap();
    let server = Server::start(config(dir.path())).await.unwrap();
    (dir, server)
}

/// A connection for etcd's generated clients, which neither retry requests nor translate errors.
async fn channel(url: &impl ToString) -> tonic::transport::Channel {
    tonic::transport::Endpoint::from_shared(url.to_string()).unwrap().connect().await.unwrap()
}

/// Formats key-value pairs as `key=value`, separated by spaces.
fn text(kvs: &[KeyValue]) -> String {
    let pairs = kvs.iter().map(|kv| format!("{}={}", kv.key.escape_ascii(), kv.value.escape_ascii()));
    pairs.collect::<Vec<_>>().join(" ")
}

/// Puts a key, and returns the revision.
async fn put(client: &Client, key: &str, value: &str) -> i64 {
    client.key(key).put(value).await.unwrap().header.unwrap().revision
}

async fn until_mirrored(mirror: &Mirror, prefix: &str, expected: &str) {
    eventually(expected, TIMEOUT, async || match mirror.list(prefix).map(|read| text(&read.value)) {
        Ok(found) if found == expected => Ok(()),
        other => Err(format!("{other:?}")),
    })
    .await;
}
