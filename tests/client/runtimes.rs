//! Clients and test servers that are used from other runtimes than the one that created them.

use std::time::Duration;

use quorate::Error;
use quorate::testing::{TestCluster, TestServer};

use crate::{put, remote, within};

/// Runs a future as `#[tokio::test]` does, on a runtime that is dropped afterwards.
fn on_new_runtime<T>(future: impl Future<Output = T>) -> T {
    tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(within(future))
}

#[test]
fn tests_with_separate_runtimes_share_a_server() {
    let server = on_new_runtime(TestServer::start()).unwrap();
    for _ in 0..2 {
        on_new_runtime(async {
            server.reset().await.unwrap();
            let mut watcher = server.client().key("a").watch().unwrap();
            watcher.started().await.unwrap();
            let written = put(server.client(), "a", "1").await;
            assert_eq!(watcher.next().await.unwrap().unwrap().revision(), written);
        });
    }
}

#[test]
fn client_reports_the_end_of_its_runtime() {
    let server = on_new_runtime(TestServer::start()).unwrap();
    let client = on_new_runtime(async { remote(server.endpoints()) });
    on_new_runtime(async {
        assert!(matches!(client.key("a").put("1").await, Err(Error::Stopped)));
        assert!(matches!(client.mirror("").await, Err(Error::Stopped)));
        assert!(matches!(client.backup().await, Err(Error::Stopped)));
    });
}

#[tokio::test(start_paused = true)]
async fn test_cluster_ignores_paused_time() {
    const DAY: Duration = Duration::from_secs(86_400);
    let cluster = TestCluster::start(3).await.unwrap();
    let session = cluster.client().session(3600).await.unwrap();

    tokio::time::advance(DAY).await;
    assert!(!session.is_lost());
    cluster.stop_member(0).await.unwrap();
    assert_eq!(cluster.client().leases().await.unwrap(), [session.lease()]);

    cluster.advance(DAY).await.unwrap();
    assert!(cluster.client().leases().await.unwrap().is_empty());
}
