//! Access to the ports, metrics and files of members in this process.

use std::path::Path;
use std::time::Duration;

pub use harness::in_process::channel;
use harness::in_process::insist;
use harness::ports::url;
use harness::until;
use quorate::internals::proto::peer::peer_client::PeerClient;
use quorate::internals::storage::wal;
use quorate::{Client, Server};
use tonic::transport::Channel;

pub async fn connect_peer(port: u16) -> PeerClient<Channel> {
    PeerClient::new(Channel::from_shared(url(port)).unwrap().connect().await.unwrap())
}

/// Wraps `message` in a peer request that is addressed to `server`.
pub fn to<T>(server: &Server, message: T) -> tonic::Request<T> {
    let mut request = tonic::Request::new(message);
    for (name, id) in [("quorate-cluster", server.cluster_id()), ("quorate-from", 1), ("quorate-to", server.member_id())] {
        request.metadata_mut().insert(name, format!("{id:016x}").parse().unwrap());
    }
    request
}

/// The value of a metric.
pub fn metric(server: &Server, name: &str) -> u64 {
    harness::metric(&server.metrics().text(), name)
}

/// Waits until the members with these names have purged their logs up to and including the entry at `index`.
pub async fn until_purged(dir: &Path, names: &[&str], index: u64, client: &Client) {
    // Reading a log may fail while its member writes to it; treat that as not purged yet.
    let is_purged = |name: &&str| wal::dump(dir.join(name).join("member/wal")).is_ok_and(|(log, _)| log.state.first > index);
    until("the logs are purged", async || {
        if names.iter().all(is_purged) {
            return true;
        }
        // The state is synced every few seconds if there are new entries, and the log is purged after a sync. This deletion adds an
        // entry without changing any key.
        insist("a deletion", || client.key("none").delete()).await;
        tokio::time::sleep(Duration::from_millis(500)).await;
        false
    })
    .await;
}

/// The sorted names of a directory's entries.
pub fn files(dir: &Path) -> Vec<String> {
    let mut files: Vec<_> = std::fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect();
    files.sort();
    files
}
