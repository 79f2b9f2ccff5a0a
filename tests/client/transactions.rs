//! Tests `Client::update` and `Client::transact`.

use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use futures_util::future::try_join_all;
use quorate::client::RemoteOptions;
use quorate::proto::authpb::{Permission, permission};
use quorate::proto::etcdserverpb::Compare;
use quorate::testing::{Fault, TestServer};
use quorate::{ApplyError, Client, Error, ErrorKind};

use crate::admin::cluster_with_alice;
use crate::{put, text, within};

fn number(value: Option<&[u8]>) -> i64 {
    value.map_or(0, |value| std::str::from_utf8(value).unwrap().parse().unwrap())
}

fn increment(old: Option<&[u8]>) -> Option<Vec<u8>> {
    Some((number(old) + 1).to_string().into_bytes())
}

async fn counter(client: &Client) -> i64 {
    number(client.key("counter").get().await.unwrap().as_ref().map(|kv| &kv.value[..]))
}

/// Competing increments write equal values, so only the transaction's marker key shows which increment was applied.
#[tokio::test]
async fn increments_are_applied_exactly_once_despite_lost_responses() {
    let server = TestServer::start().await.unwrap();
    let (lost, unsent) = (Fault::lose_response(), Fault::fail(ApplyError::Timeout));
    for fault in [&lost, &unsent, &lost, &unsent] {
        server.inject(fault.clone().method("Txn").prefix("counter").count(5)).unwrap();
    }
    let tasks = (0..4).map(|_| {
        let client = server.client().clone();
        tokio::spawn(async move {
            for _ in 0..10 {
                let _ = client.key("counter").update(increment).await.unwrap();
            }
        })
    });
    try_join_all(tasks.collect::<Vec<_>>()).await.unwrap();
    assert_eq!((counter(server.client()).await, server.pending_faults()), (40, 0));
}

/// Resolving the unknown outcome of one commit fences off the client's other transactions in flight: they must be retried, even if the keys
/// that they have read are unchanged.
#[tokio::test]
async fn fence_fails_commits_in_flight() {
    let server = TestServer::start().await.unwrap();
    let (client, attempts) = (server.client(), &AtomicU32::new(0));
    server.inject(Fault::fail(ApplyError::Timeout).method("Txn").prefix("counter")).unwrap();
    let committed = client.transact(|transaction| async move {
        transaction.get("a").await?;
        if attempts.fetch_add(1, Ordering::Relaxed) == 0 {
            let _ = client.key("counter").update(increment).await?;
        }
        transaction.put("a", "1");
        Ok(())
    });
    let _ = committed.await.unwrap();
    assert_eq!((counter(client).await, attempts.load(Ordering::Relaxed)), (1, 2));
}

#[tokio::test]
async fn unsettled_outcome_is_reported_as_unknown() {
    let server = TestServer::start().await.unwrap();
    server.inject(Fault::lose_response().method("Txn").prefix("counter")).unwrap();
    server.inject(Fault::fail(ApplyError::NoSpace).method("Txn").prefix("quorate-transaction/fence")).unwrap();
    assert_eq!(server.client().key("counter").update(increment).await.unwrap_err().kind(), ErrorKind::OutcomeUnknown);
    assert_eq!(counter(server.client()).await, 1);
}

#[tokio::test]
async fn transfers_keep_the_sum_and_read_one_revision() {
    let server = TestServer::start().await.unwrap();
    let client = server.client();
    let transfer = |index: usize| {
        client.transact(move |transaction| async move {
            let mut balances = Vec::new();
            for account in ["a", "b", "c"] {
                balances.push(number(transaction.get(account).await?.as_ref().map(|kv| &kv.value[..])));
            }
            assert_eq!(balances.iter().sum::<i64>(), 0);
            let to = 1 + index % 2;
            transaction.put("a", (balances[0] - 1).to_string());
            transaction.put(["a", "b", "c"][to], (balances[to] + 1).to_string());
            assert_eq!(number(transaction.get("a").await?.as_ref().map(|kv| &kv.value[..])), balances[0] - 1);
            Ok(())
        })
    };
    try_join_all((0..20).map(transfer)).await.unwrap();
    assert_eq!(text(&client.prefix("").list().await.unwrap().kvs[..3]), "a=-20 b=10 c=10");
}

#[tokio::test]
async fn compaction_between_reads_repeats_the_attempt() {
    let server = TestServer::start().await.unwrap();
    let (client, attempts) = (server.client(), &AtomicU32::new(0));
    let committed = client.transact(|transaction| async move {
        transaction.get("a").await?;
        if attempts.fetch_add(1, Ordering::Relaxed) == 0 {
            client.compact(put(client, "b", "new").await).await?;
        }
        transaction.get("b").await
    });
    assert_eq!(committed.await.unwrap().value.unwrap().value, "new");
    assert_eq!(attempts.load(Ordering::Relaxed), 2);
}

#[tokio::test]
async fn false_condition_or_error_writes_nothing() {
    let server = TestServer::start().await.unwrap();
    let client = server.client();
    let refused = client.transact(|transaction| async move {
        transaction.require(Compare::exists("lock"));
        transaction.put("a", "1");
        Ok(())
    });
    assert!(matches!(refused.await, Err(Error::ConditionFailed)));
    let failed = client.transact::<(), _>(|transaction| async move {
        transaction.put("a", "1");
        Err(Error::SessionLost)
    });
    assert!(matches!(failed.await, Err(Error::SessionLost)));
    assert_eq!(client.prefix("").count().await.unwrap(), 0);
}

#[tokio::test]
async fn update_keeps_the_lease_and_skips_equal_values() {
    let server = TestServer::start().await.unwrap();
    let client = server.client();
    client.key("counter").put_with_lease("1", client.lease_grant(0, 3600).await.unwrap().id).await.unwrap();
    let revision = client.key("counter").update(increment).await.unwrap().revision;
    assert_eq!(client.key("counter").update(|old| old.map(<[u8]>::to_vec)).await.unwrap().revision, revision);
    server.advance(Duration::from_secs(3600)).await.unwrap();
    assert_eq!(client.key("counter").get().await.unwrap(), None);
}

#[tokio::test]
async fn user_without_access_to_the_marker_can_update() {
    let (cluster, alice) = cluster_with_alice([Permission::key("counter").with_access(permission::Type::Readwrite)]).await;
    let _ = alice.key("counter").update(increment).await.unwrap();
    cluster.inject(Fault::lose_response().method("Txn").prefix("counter").count(2)).unwrap();
    assert_eq!(alice.key("counter").update(increment).await.unwrap_err().kind(), ErrorKind::OutcomeUnknown);
    assert_eq!(alice.key("other").update(increment).await.unwrap_err().kind(), ErrorKind::PermissionDenied);
}

#[tokio::test]
async fn full_store_settles_commits_and_accepts_deletions() {
    let server = TestServer::start().await.unwrap();
    let (client, append) = (server.client(), |old: Option<&[u8]>| Some([old.unwrap_or_default(), b"x"].concat()));
    // Like etcd, apply the write that exceeds the quota, but respond with `NoSpace`.
    server.inject(Fault::lose_response_with(quorate::ApplyError::NoSpace).method("Txn")).unwrap();
    let _ = client.key("a").update(append).await.unwrap();
    server.set_no_space(true).await.unwrap();
    assert_eq!(client.key("a").update(append).await.unwrap_err().kind(), ErrorKind::NoSpace);
    assert_eq!(client.key("a").get().await.unwrap().unwrap().value, "x");
    let _ = client.key("a").update(|_| None).await.unwrap();
    assert_eq!(client.key("a").get().await.unwrap(), None);
}

#[tokio::test]
async fn callers_own_error_commits_nothing() {
    #[derive(Debug)]
    enum Refusal {
        NoRoom,
        Store,
    }
    impl From<Error> for Refusal {
        fn from(_: Error) -> Refusal {
            Refusal::Store
        }
    }
    let server = TestServer::start().await.unwrap();
    let refused = server.client().try_transact(|transaction| async move {
        transaction.put("a", "1");
        transaction.get("room").await?.ok_or(Refusal::NoRoom)
    });
    assert!(matches!(refused.await, Err(Refusal::NoRoom)));
    assert_eq!(server.client().prefix("").count().await.unwrap(), 0);
}

#[tokio::test]
async fn listed_prefix_conflicts_with_additions_updates_and_deletions() {
    let server = TestServer::start().await.unwrap();
    let client = &server.client().namespaced("tenant/");
    let attempts = &AtomicU32::new(0);
    let committed = client.transact(|transaction| async move {
        transaction.put("a/own", "0");
        let listed = text(&transaction.list("a/").await?);
        match attempts.fetch_add(1, Ordering::Relaxed) {
            0 => drop(client.key("a/1").put("1").await?),
            1 => drop(client.key("a/2").put("1").await?),
            2 => drop(client.key("a/2").put("2").await?),
            3 => drop(client.key("a/1").delete().await?),
            _ => drop(client.key("b").put("elsewhere").await?),
        }
        Ok(listed)
    });
    assert_eq!(committed.await.unwrap().value, "a/2=2 a/own=0");
    assert_eq!(attempts.load(Ordering::Relaxed), 5);
}

#[tokio::test]
async fn failure_before_any_write_has_a_known_outcome() {
    let server = TestServer::start().await.unwrap();
    let client =
        Client::remote(server.endpoints().to_vec(), RemoteOptions::default().with_request_timeout(Duration::from_millis(300))).unwrap();
    for method in ["Range", "Txn"] {
        server.inject(Fault::fail(ApplyError::Timeout).method(method).count(1000)).unwrap();
    }
    for step in 0..4 {
        let failed = client.transact(|transaction| async move {
            match step {
                0 => drop(transaction.get("a").await?),
                1 => drop(transaction.list("a").await?),
                2 => transaction.put("a", "without a read"),
                _ => transaction.require(Compare::exists("a")),
            }
            Ok(())
        });
        assert_eq!(failed.await.unwrap_err().kind(), ErrorKind::Unavailable, "step {step}");
    }
}

#[tokio::test]
async fn commit_to_a_full_store_has_an_unknown_outcome_if_the_marker_is_unreadable() {
    let server = TestServer::start().await.unwrap();
    server.inject(Fault::lose_response_with(ApplyError::NoSpace).method("Txn")).unwrap();
    server.inject(Fault::fail(ApplyError::NotCapable).method("Range").prefix("quorate-transaction/")).unwrap();
    assert_eq!(server.client().key("counter").update(increment).await.unwrap_err().kind(), ErrorKind::OutcomeUnknown);
    assert_eq!(counter(server.client()).await, 1);
}

#[tokio::test]
async fn lost_commit_is_not_settled_across_a_restore() {
    let server = &TestServer::start().await.unwrap();
    put(server.client(), "counter", "1").await;
    let failed = server.client().transact(|transaction| async move {
        transaction.get("counter").await?;
        transaction.put("counter", "2");
        server.reset().await?;
        server.inject(Fault::fail(ApplyError::Timeout).method("Txn").prefix("counter"))
    });
    assert_eq!(within(failed).await.unwrap_err().kind(), ErrorKind::OutcomeUnknown);
    assert_eq!(counter(server.client()).await, 0);
}

#[tokio::test]
async fn listing_omits_the_attempts_own_deletions() {
    let server = TestServer::start().await.unwrap();
    let client = server.client();
    put(client, "a/1", "1").await;
    put(client, "a/2", "2").await;
    let committed = client.transact(|transaction| async move {
        transaction.delete("a/1");
        transaction.list("a/").await
    });
    assert_eq!(text(&committed.await.unwrap().value), "a/2=2");
}
