//! Lock and election cases that every client must pass: dropped futures, and a session that joins a queue twice.

use std::cell::Cell;
use std::time::Duration;

use futures_util::future::join_all;
use quorate::client::Lock;
use quorate::proto::etcdserverpb::TxnRequest;
use quorate::{Client, Error};

use crate::conformance::Store;
use crate::conformance::cases::watch;

/// Long enough for an idle store to complete all pending requests.
const SETTLE_TIME: Duration = Duration::from_millis(20);

async fn is_held(client: &Client, lock: &Lock) -> bool {
    client.txn(TxnRequest { compare: vec![lock.held_condition()], ..Default::default() }).await.unwrap().succeeded
}

async fn waiting(client: &Client, name: &str) -> usize {
    client.prefix(format!("{name}/")).list().await.unwrap().kvs.len()
}

/// Dropping a lock releases it, but does not release a lock that the same session takes afterwards.
pub async fn dropped_lock_does_not_release_later_lock(store: &Store) {
    let client = &store.client;
    let (session, other) = (client.session(60).await.unwrap(), client.session(60).await.unwrap());
    let mut last = 0;
    for round in 0..20 {
        drop(session.lock("l").await.unwrap());
        let lock = session.lock("l").await.unwrap();
        assert!(lock.revision() > last, "a token was used twice");
        last = lock.revision();
        tokio::time::sleep(SETTLE_TIME).await;
        assert!(is_held(client, &lock).await, "round {round}");
        assert!(other.try_lock("l").await.unwrap().is_none(), "round {round}");
        lock.unlock().await.unwrap();
        // The same holds for a lock acquired with `try_lock`.
        drop(session.try_lock("l").await.unwrap().expect("the lock was released"));
        let lock = session.try_lock("l").await.unwrap().expect("the second lock was released, too");
        tokio::time::sleep(SETTLE_TIME).await;
        assert!(is_held(client, &lock).await, "round {round}");
        lock.unlock().await.unwrap();
    }
    // The same holds for a dropped call that was waiting in the queue.
    for round in 0..10 {
        let held = other.lock("l").await.unwrap();
        let cancelled = tokio::time::timeout(Duration::from_millis(5 * round), session.lock("l")).await;
        assert!(cancelled.is_err());
        let (lock, ()) = futures_util::join!(session.lock("l"), async {
            tokio::time::sleep(SETTLE_TIME).await;
            held.unlock().await.unwrap();
        });
        let lock = lock.expect("the session is alive");
        assert!(is_held(client, &lock).await, "round {round}");
        lock.unlock().await.unwrap();
    }
    assert_eq!(waiting(client, "l").await, 0);
}

/// Clones of a session exclude each other as separate sessions do, in the order of their calls.
pub async fn session_clones_exclude_each_other(store: &Store) {
    let client = &store.client;
    let (session, other) = (client.session(60).await.unwrap(), client.session(60).await.unwrap());
    let inside = Cell::new(false);
    let order = Cell::new(0);
    let turn = async |session: quorate::client::Session, number: usize| {
        let lock = session.lock("l").await.unwrap();
        assert!(!inside.replace(true), "two tasks hold the lock");
        assert_eq!(order.replace(number + 1), number);
        client.key("step").put(number.to_string()).await.unwrap();
        assert!(is_held(client, &lock).await);
        inside.set(false);
        lock.unlock().await.unwrap();
    };
    join_all((0..8).map(|number| turn(session.clone(), number))).await;

    // `try_lock` does not affect another task of the same session that is waiting.
    let held = other.lock("l").await.unwrap();
    let mut waiter = std::pin::pin!(session.lock("l"));
    while waiting(client, "l").await < 2 {
        let _ = tokio::time::timeout(Duration::from_millis(1), waiter.as_mut()).await;
    }
    assert!(session.try_lock("l").await.unwrap().is_none());
    assert_eq!(waiting(client, "l").await, 2, "the waiting task has lost its place");
    held.unlock().await.unwrap();
    let lock = waiter.await.unwrap();
    assert!(session.try_lock("l").await.unwrap().is_none(), "the session got a lock that it holds already");
    assert!(is_held(client, &lock).await);

    // A task that waits for another task of its session may be dropped, and the next task gets the lock.
    let mut cancelled = Box::pin(session.lock("l"));
    let mut next = Box::pin(session.lock("l"));
    assert!(futures_util::poll!(cancelled.as_mut()).is_pending() && futures_util::poll!(next.as_mut()).is_pending());
    drop(cancelled);
    let first = lock.revision();
    drop(lock);
    let lock = next.await.unwrap();
    assert!(lock.revision() > first);
    // When the session is lost, every waiting task gets `SessionLost`.
    let mut late = Box::pin(session.lock("l"));
    assert!(futures_util::poll!(late.as_mut()).is_pending());
    session.clone().close().await.unwrap();
    assert!(matches!(late.await, Err(Error::SessionLost)));
    assert!(matches!(lock.unlock().await, Err(Error::SessionLost)));
}

/// Releasing a lock that was already lost returns an error.
pub async fn releasing_lost_lock_fails(store: &Store) {
    let client = &store.client;
    let session = client.session(60).await.unwrap();
    let lock = session.lock("l").await.unwrap();
    client.key(lock.key().clone()).delete().await.unwrap();
    assert!(matches!(lock.unlock().await, Err(Error::SessionLost)));
    let lead = session.election("e").campaign("one").await.unwrap();
    client.key(lead.key().clone()).delete().await.unwrap();
    assert!(matches!(lead.proclaim("one, still").await, Err(Error::SessionLost)));
    assert!(matches!(lead.resign().await, Err(Error::SessionLost)));
    session.lock("l").await.unwrap().unlock().await.unwrap();
}

/// If a call to the observer is dropped at any point, the next call returns the missed value.
pub async fn observer_is_cancel_safe(store: &Store) {
    let client = &store.client;
    let session = client.session(60).await.unwrap();
    let lead = session.election("e").campaign("begin").await.unwrap();
    let mut observer = client.observe("e");
    assert_eq!(observer.next().await.unwrap().value, "begin");
    for round in 0..60u64 {
        let value = round.to_string();
        lead.proclaim(value.clone()).await.unwrap();
        if round % 2 == 0 {
            // Drops the future after a number of polls; every other round drops it after a delay instead.
            let mut next = Box::pin(observer.next());
            let mut observed = None;
            for _ in 0..round / 2 {
                if let std::task::Poll::Ready(leader) = futures_util::poll!(next.as_mut()) {
                    observed = Some(leader.unwrap());
                    break;
                }
                tokio::task::yield_now().await;
            }
            drop(next);
            if let Some(leader) = observed {
                assert_eq!(leader.value, value);
                continue;
            }
        } else if let Ok(leader) = tokio::time::timeout(Duration::from_micros(50 * round), observer.next()).await {
            assert_eq!(leader.unwrap().value, value);
            continue;
        }
        assert_eq!(observer.next().await.unwrap().value, value);
    }
}

/// A watcher that is not read uses only its own share of the connection's flow control.
pub async fn unread_watcher_does_not_block_other_calls(store: &Store) {
    let client = &store.client;
    let start = client.prefix("").list().await.unwrap().revision + 1;
    let mut unread = client.watch(watch("w/", start)).unwrap();
    unread.started().await.unwrap();
    let value = vec![7; 200 << 10];
    for number in 0..200 {
        client.key(format!("w/{number:03}")).put(value.clone()).await.unwrap();
    }
    assert_eq!(client.prefix("w/").list().await.unwrap().kvs.len(), 200);
    let mut seen = 0;
    while seen < 200 {
        let message = unread.next().await.unwrap().expect("the watch is still open");
        let quorate::client::WatchMessage::Events(events) = message else { continue };
        seen += events.len();
    }
}
