//! Copies of a member's data directory.

use std::process::Command;
use std::time::Duration;

use harness::TIMEOUT;
use harness::in_process::{config, ports, put, single_member_config, start_all, stop_all};
use harness::nodes::get;
use harness::ports::{free_port, url};
use quorate::Server;

/// Time for a member to sync its state and to purge its log, if it were going to.
const PURGE_DELAY: Duration = Duration::from_secs(15);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn copy_stops_while_its_original_runs_and_serves_afterwards() {
    let dir = tempfile::tempdir().unwrap();
    let ports = ports();
    let mut servers = start_all(|at| config(dir.path(), &ports, at)).await;
    put(&servers[2].client(), "key", "before").await;
    servers.pop().unwrap().shutdown().await.unwrap();
    let original = config(dir.path(), &ports, 2);
    let copy_to = |name: &str| {
        let mut copy = original.clone();
        copy.data_dir = Some(dir.path().join(name));
        copy.listen_peer_urls = vec![url(free_port()).parse().unwrap()];
        assert!(
            Command::new("cp").arg("-aT").args([&original, &copy].map(|config| config.effective_data_dir())).status().unwrap().success()
        );
        copy
    };
    let copy = copy_to("copy");
    let running = Server::start(original.clone()).await.unwrap();
    put(&running.client(), "key", "beside the copy").await;

    let stopped = async {
        let copy = Server::start(copy).await?;
        let _ = copy.stopped().await;
        copy.shutdown().await
    };
    let refusal = tokio::time::timeout(TIMEOUT, stopped).await.expect("the copy stops").unwrap_err().to_string();
    assert!(refusal.contains("this data directory is a copy"), "{refusal}");
    put(&running.client(), "key", "after the copy").await;

    running.shutdown().await.unwrap();
    let moved = Server::start(copy_to("moved")).await.unwrap();
    assert_eq!(get(&moved.client(), "key").await.as_deref(), Some("after the copy"));
    servers.push(moved);
    stop_all(servers).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn copy_of_a_sole_member_starts_although_its_log_was_taken_later() {
    let dir = tempfile::tempdir().unwrap();
    let [original, copy] = ["original", "copy"].map(|name| dir.path().join(name));

    for (part, value, delay) in [("", "first", Duration::ZERO), ("member/wal", "last", PURGE_DELAY)] {
        let server = Server::start(single_member_config(&original)).await.unwrap();
        put(&server.client(), "key", value).await;
        tokio::time::sleep(delay).await;
        server.shutdown().await.unwrap();
        harness::run(Command::new("cp").arg("-aT").args([original.join(part), copy.join(part)]));
    }

    let server = Server::start(single_member_config(&copy)).await.unwrap();
    assert_eq!(get(&server.client(), "key").await.as_deref(), Some("last"));
    server.shutdown().await.unwrap();
}
