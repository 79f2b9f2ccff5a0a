//! Checks that a server leaks no resources in its host process, and can be started again at once.

use std::fs;
use std::time::Duration;

use quorate::{Client, Config, Server, Url};

/// The number of the process's threads (except sled's pool), its open files, and the tasks of the host's runtime.
fn resources() -> [usize; 3] {
    let names = fs::read_dir("/proc/self/task").unwrap().filter_map(|thread| fs::read_to_string(thread.ok()?.path().join("comm")).ok());
    let tasks = tokio::runtime::Handle::current().metrics().num_alive_tasks();
    [names.filter(|name| !name.starts_with("sled-io")).count(), fs::read_dir("/proc/self/fd").unwrap().count(), tasks]
}

#[tokio::test]
#[ignore = "slow"]
async fn restarts_on_the_same_ports_leak_nothing() {
    harness::in_own_process(restart_and_count_resources()).await;
}

async fn restart_and_count_resources() {
    let (dir, before, mut config) = (tempfile::tempdir().unwrap(), resources(), Config::default());
    // A dedicated address, so that no other test's connection can take the ports between restarts.
    let at = |port: u16| vec![format!("http://127.0.23.5:{port}").parse::<Url>().unwrap()];
    (config.data_dir, config.listen_client_urls, config.listen_peer_urls, config.threads) = (Some(dir.path().into()), at(0), at(0), 2);
    for round in 0..100 {
        let server = Server::start(config.clone()).await.unwrap();
        (config.listen_client_urls, config.listen_peer_urls) = (at(server.client_addrs()[0].port()), at(server.peer_addrs()[0].port()));
        let client = Client::remote(config.listen_client_urls.clone(), Default::default()).unwrap();
        assert_eq!(client.key("a").put("").await.unwrap().header.unwrap().revision, round + 2);
        server.shutdown().await.unwrap();
    }
    let are_released = async || if resources() == before { Ok(()) } else { Err(format!("{:?}", resources())) };
    harness::eventually(&format!("threads, files and tasks as before: {before:?}"), Duration::from_secs(30), are_released).await;
}

#[tokio::test]
async fn server_starts_right_after_a_drop() {
    let dir = tempfile::tempdir().unwrap();
    let mut config =
        crate::single_member_config(dir.path()).with_listen_client_urls(harness::free_addresses(1).into_iter().map(crate::url));
    // A slow disk must not make the stop outlast the wait.
    config.unsafe_no_fsync = true;
    for revision in 2..6 {
        let server = Server::start(config.clone()).await.unwrap();
        assert_eq!(crate::put(&server.client(), "a", "").await, revision);
    }
}

#[tokio::test]
async fn node_starts_right_after_a_drop() {
    let dir = tempfile::tempdir().unwrap();
    let mut config = harness::nodes::configs(dir.path(), 1).remove(0).with_mirror(["a"]);
    config.health_port = Some(harness::ports::free_port());
    config.server.unsafe_no_fsync = true;
    for revision in 2..6 {
        let node = quorate::embed::Node::supervise(config.clone()).await.unwrap();
        harness::nodes::until_writable([&node]).await;
        assert_eq!(crate::put(node.client(), "a", "").await, revision);
    }
}
