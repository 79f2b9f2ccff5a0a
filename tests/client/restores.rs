//! Tests how watches behave when the store is restored to an earlier state.

use std::time::Duration;

use harness::until;
use quorate::client::{ListUpdate, ListWatch, WatchMessage};
use quorate::proto::etcdserverpb::WatchCreateRequest;
use quorate::testing::{Checkpoint, Fault, TestServer};
use quorate::{Client, Error};

use crate::{TIMEOUT, put, remote, text, within};

/// Executes a space-separated list of writes: `+a/1` puts the key `a/1`, and `-a/1` deletes it.
async fn write(client: &Client, writes: &str, value: &str) {
    for (sign, key) in writes.split_whitespace().map(|write| write.split_at(1)) {
        match sign {
            "+" => drop(put(client, key, value).await),
            _ => assert!(client.key(key).delete().await.unwrap()),
        }
    }
}

async fn catch_up(client: &Client, watcher: &mut quorate::client::Watcher) {
    let newest = client.prefix("").list().await.unwrap().revision;
    loop {
        watcher.request_progress();
        let message = tokio::time::timeout(Duration::from_millis(100), watcher.next()).await;
        if message.is_ok_and(|message| matches!(message.unwrap().unwrap(), WatchMessage::Progress { revision } if revision >= newest)) {
            return;
        }
    }
}

#[tokio::test]
async fn restore_is_detected_even_if_the_store_has_caught_up() {
    // Each case lists the writes that the restore loses, and the writes that the restored store accepts before the watch reconnects.
    for (lost, new) in [
        ("+b/1 +b/2", ""),
        ("+a/2", "+b/1 +b/2"),
        ("+a/2", "+a/2 +b/2"),
        ("-a/1", "+b/1 +b/2"),
        ("+b/1 +b/2", "+a/3 +b/2 +b/3"),
        ("+b/1 +b/2", "-a/1 +b/2 +b/3"),
    ] {
        let server = TestServer::start().await.unwrap();
        let start = put(server.client(), "a/1", "first").await;
        let backup = server.checkpoint().await.unwrap();
        write(&remote(server.endpoints()), new, "new").await;
        let restored_and_written = server.checkpoint().await.unwrap();
        server.restore(&backup).await.unwrap();
        let client = remote(server.endpoints());
        let mut watcher = client.watch(WatchCreateRequest::prefix("a/").with_start_revision(start)).unwrap();
        write(&client, lost, "lost").await;
        within(catch_up(&client, &mut watcher)).await;
        server.restore(&restored_and_written).await.unwrap();
        let message = within(async {
            loop {
                match watcher.next().await.unwrap().unwrap() {
                    WatchMessage::Progress { .. } => {}
                    other => return other,
                }
            }
        });
        assert!(matches!(message.await, WatchMessage::Compacted { .. }), "lost: {lost}; new: {new}");
    }
}

async fn next_change(updates: &mut ListWatch) -> ListUpdate {
    loop {
        match within(updates.next()).await.unwrap() {
            ListUpdate::Progress { .. } => {}
            update => return update,
        }
    }
}

#[tokio::test]
async fn list_then_watch_lists_again_after_a_restore() {
    let server = TestServer::start().await.unwrap();
    let client = remote(server.endpoints()).namespaced("tenant/");
    write(&client, "+a/old", "1").await;
    let checkpoint = server.checkpoint().await.unwrap();
    write(&server.client().namespaced("tenant/"), "+a/lost", "1").await;
    let mut updates = client.prefix("a/").list_then_watch();
    assert!(matches!(next_change(&mut updates).await, ListUpdate::Snapshot(listing) if text(&listing.kvs) == "a/lost=1 a/old=1"));
    server.restore(&checkpoint).await.unwrap();
    write(&server.client().namespaced("tenant/"), "+b/1 +b/2", "2").await;
    assert!(matches!(next_change(&mut updates).await, ListUpdate::Snapshot(listing) if text(&listing.kvs) == "a/old=1"));
}

/// Neither deletions before the listing nor a compaction of already delivered events may be mistaken for a restore.
#[tokio::test]
async fn reconnects_do_not_list_again() {
    let server = TestServer::start().await.unwrap();
    let client = remote(server.endpoints());
    write(&client, "+a/1 +a/2 +a/3 -a/3 -a/1 +b/1", "1").await;
    let mut updates = client.prefix("a/").list_then_watch();
    assert!(matches!(next_change(&mut updates).await, ListUpdate::Snapshot(_)));
    for (round, writes) in ["+a/4", "-a/4", "+a/4", "-a/2", "+a/5"].into_iter().enumerate() {
        server.drop_connections().await;
        write(&remote(server.endpoints()), writes, "2").await;
        let update = next_change(&mut updates).await;
        let ListUpdate::Events(events) = &update else { panic!("{writes}: {update:?}") };
        assert_eq!(events.len(), 1, "{writes}");
        if round >= 2 {
            // `TestServer::compact` would also cancel the watch.
            client.compact(events[0].kv.mod_revision).await.unwrap();
        }
    }
}

/// Runs a wait that reads and then watches, and restores a checkpoint between the read and the creation of the watch.
async fn restore_before_the_watch<T>(server: &TestServer, checkpoint: &Checkpoint, wait: impl Future<Output = T>) -> T {
    server.inject(Fault::delay(TIMEOUT).method("Watch")).unwrap();
    let restore = async {
        until("the watch is delayed", async || server.pending_faults() == 0).await;
        server.restore(checkpoint).await.unwrap();
    };
    tokio::join!(within(wait), restore).0
}

#[tokio::test]
async fn tenure_ends_after_a_restore_that_precedes_its_watch() {
    let server = TestServer::start().await.unwrap();
    let checkpoint = server.checkpoint().await.unwrap();
    let client = remote(server.endpoints());
    restore_before_the_watch(&server, &checkpoint, async {
        let registration = client.register("nodes/a", "up", 600);
        registration.registered().await.unwrap().lost().await;
    })
    .await;
}

#[tokio::test]
async fn wait_for_a_lock_ends_after_a_restore_that_precedes_its_watch() {
    let server = TestServer::start().await.unwrap();
    let client = remote(server.endpoints());
    let holder = client.session(600).await.unwrap();
    let waiter = client.session(600).await.unwrap();
    let checkpoint = server.checkpoint().await.unwrap();
    let _lock = holder.lock("lock").await.unwrap();
    let outcome = restore_before_the_watch(&server, &checkpoint, waiter.lock("lock")).await;
    assert!(matches!(outcome, Err(Error::SessionLost)), "{outcome:?}");
}

#[tokio::test]
async fn observer_follows_a_restore_that_precedes_its_watch() {
    for (lost, new, leader) in [
        ("+e/1", "", "e/1=first"),
        ("+e/1", "+b/1 +b/2", "e/1=first"),
        ("-e/1", "", "e/1=first"),
        ("-e/1", "+b/1 +b/2", "e/1=first"),
        ("+b/1 +b/2", "-e/1 +e/2 +b/1", "e/2=new"),
    ] {
        let server = TestServer::start().await.unwrap();
        let client = || remote(server.endpoints()).namespaced("tenant/");
        write(&client(), "+e/1", "first").await;
        let backup = server.checkpoint().await.unwrap();
        write(&client(), new, "new").await;
        let restored_and_written = server.checkpoint().await.unwrap();
        server.restore(&backup).await.unwrap();
        write(&client(), lost, "lost").await;
        let mut observer = client().observe("e");
        let is_leader_seen = async { while text(&[observer.next().await.unwrap()]) != leader {} };
        restore_before_the_watch(&server, &restored_and_written, is_leader_seen).await;
    }
}

/// A candidate that mistook the history for a restored one would read the queue again and again, and never create its watch.
#[tokio::test]
async fn waiting_candidate_watches_its_predecessor() {
    let server = TestServer::start().await.unwrap();
    let client = remote(server.endpoints()).namespaced("tenant/");
    let first = client.candidacy("e", "first", 600);
    within(first.elected()).await.unwrap();
    let _second = client.candidacy("e", "second", 600);
    let address = server.endpoints()[0].to_string().replace("http://", "");
    until("both candidates watch the leader's key, and the second its own", async || {
        harness::raw::http_get(&address, "/metrics").unwrap().lines().any(|line| line == "etcd_debugging_mvcc_watcher_total 3")
    })
    .await;
}
