//! Borrowed keys, builders, streams and typed records.

use std::time::Duration;

use futures_util::{StreamExt, TryStreamExt};
use quorate::Error;
use quorate::client::{ListUpdate, RemoteOptions, WatchMessage};
use quorate::proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use quorate::proto::etcdserverpb::watch_create_request::FilterType;
use quorate::proto::etcdserverpb::{Compare, DeleteRangeRequest, PutRequest, RangeRequest, TxnRequest, WatchCreateRequest};
use quorate::testing::TestServer;
use serde::{Deserialize, Serialize};

use crate::{put, single_member_config, start_member, text, within};

#[tokio::test]
async fn keys_can_be_borrowed() {
    let (_dir, server) = start_member(single_member_config).await;
    let (client, name) = (server.client(), String::from("volumes/a"));
    let lease = client.lease_grant(0, 600).await.unwrap().id;
    client.key(&name).put_with_lease(&name[8..], lease).await.unwrap();
    let found = client.key(name.as_bytes()).get().await.unwrap().unwrap();
    assert_eq!((&found.value[..], found.lease), (&b"a"[..], lease));
    assert!(!client.key(name.as_str()).create("b").await.unwrap().is_done());
    assert!(client.key(&name).compare_and_swap(found.mod_revision, "c").await.unwrap().is_done());
    assert_eq!(text(&client.prefix(&name[..8]).list().await.unwrap().kvs), "volumes/a=c");

    let other = String::from("other");
    let created = client.key(&other).update(|_| Some(b"d".to_vec())).await.unwrap();
    assert_eq!(created.value.unwrap(), "d");
    assert!(!client.key(&other).compare_and_delete(created.revision - 1).await.unwrap().is_done());
    assert!(client.key(&other).compare_and_delete(created.revision).await.unwrap().is_done());
    client.prefix("quorate-transaction/").delete().await.unwrap();

    assert_eq!((client.prefix("").delete().await.unwrap(), client.prefix("").count().await.unwrap()), (1, 0));
    server.shutdown().await.unwrap();
}

#[tokio::test]
async fn builders_create_transactions_and_ranges() {
    let server = TestServer::start().await.unwrap();
    let client = server.client();
    let create = TxnRequest::new().when(Compare::missing("a")).then(PutRequest::new("a", "1")).then(PutRequest::new("b", "2"));
    let create = create.otherwise(RangeRequest::prefix("").with_sort(SortTarget::Key, SortOrder::Descend).with_limit(1));
    assert!(client.txn(create.clone()).await.unwrap().succeeded);
    assert_eq!(text(&client.txn(create).await.unwrap().range(0).unwrap().key_values().unwrap()), "b=2");
    let a = client.key("a").get().await.unwrap().unwrap();
    let true_ones = [Compare::exists("a"), Compare::value_is("a", "1"), Compare::version_is("a", 1), Compare::unchanged(&a)];
    let false_ones = [Compare::exists("c"), Compare::value_is("a", "2"), Compare::version_is("a", 2), Compare::lease_is("a", 7)];
    for (condition, holds) in true_ones.map(|one| (one, true)).into_iter().chain(false_ones.map(|one| (one, false))) {
        assert_eq!(client.txn(TxnRequest::new().when(condition.clone())).await.unwrap().succeeded, holds, "{condition:?}");
    }
    assert_eq!(client.delete_with(DeleteRangeRequest::range("a", "b")).await.unwrap().deleted, 1);
}

#[tokio::test]
async fn watchers_are_streams() {
    let server = TestServer::start().await.unwrap();
    let client = server.client();
    let mut watcher = client.watch(WatchCreateRequest::prefix("a/").with_filter(FilterType::Nodelete)).unwrap();
    watcher.started().await.unwrap();
    // A pending poll must not lose a message when the caller then switches from the `Stream` interface to `Watcher::next`.
    assert!(futures_util::FutureExt::now_or_never(StreamExt::next(&mut watcher)).is_none());
    let first = put(client, "a/1", "").await;
    assert_eq!(within(watcher.next()).await.unwrap().unwrap().revision(), first);
    client.key("a/1").delete().await.unwrap();
    let second = put(client, "a/2", "").await;
    let revisions = tokio::spawn(watcher.map_ok(|message| message.revision()).take(1).try_collect::<Vec<_>>());
    assert_eq!(within(revisions).await.unwrap().unwrap(), [second]);
    let update = within(client.prefix("a/").list_then_watch().try_next()).await.unwrap();
    assert!(matches!(update, Some(ListUpdate::Snapshot(listing)) if text(&listing.kvs) == "a/2="));
    client.compact(second).await.unwrap();
    let compacted = client.watch(WatchCreateRequest::key("a/1").with_start_revision(first)).unwrap();
    assert_eq!(within(compacted.try_collect::<Vec<_>>()).await.unwrap(), [WatchMessage::Compacted { revision: second }]);
}

#[tokio::test]
async fn stream_of_a_stopped_member_ends() {
    let (_dir, server) = start_member(single_member_config).await;
    let updates = server.client().prefix("").list_then_watch();
    server.shutdown().await.unwrap();
    assert!(matches!(within(updates.collect::<Vec<_>>()).await[..], [Err(Error::Stopped)]));
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct Volume {
    gib: u64,
}

#[tokio::test]
async fn records_are_typed_in_the_store_and_in_a_mirror() {
    let server = TestServer::start().await.unwrap();
    let client = server.client();
    let (volumes, mirror) = (client.records::<Volume>("volumes/"), client.mirror("volumes/").await.unwrap());
    assert!(volumes.create("a", &Volume { gib: 1 }).await.unwrap().value);
    assert!(!volumes.create("a", &Volume { gib: 9 }).await.unwrap().value);
    let grown = volumes.update("a", |old| old.map(|old| Volume { gib: old.gib + 1 })).await.unwrap();
    assert_eq!(grown.value, Some(Volume { gib: 2 }));
    within(mirror.wait_for(grown.revision)).await.unwrap();
    let mirrored = mirror.records::<Volume>("volumes/");
    assert_eq!(mirrored.list().unwrap().value, volumes.list().await.unwrap());
    assert_eq!(mirrored.get("a").unwrap().value.map(|record| (record.name, record.mod_revision)), Some(("a".into(), grown.revision)));
    assert_eq!(volumes.update("a", |_| None).await.unwrap().value, None);
    assert_eq!(volumes.get("a").await.unwrap(), None);
    put(client, "volumes/b", "not JSON").await;
    let error = volumes.update("b", |old| old).await.unwrap_err();
    assert!(matches!(&error, Error::InvalidRecord { key, .. } if key == "volumes/b"), "{error}");
}

#[tokio::test]
async fn endpoints_may_be_a_string() {
    let server = TestServer::start().await.unwrap();
    let url = server.endpoint().to_string();
    let client = quorate::Client::remote(format!("{}, {url}", url.trim_start_matches("http://")), Default::default()).unwrap();
    assert_eq!(client.key("a").get().await.unwrap(), None);
    assert!(matches!(quorate::Client::remote("no-port", Default::default()), Err(Error::Config(why)) if why.contains("has no port")));
}

#[tokio::test]
async fn invalid_arguments_are_named() {
    let (_dir, server) = start_member(single_member_config).await;
    let remote = TestServer::start().await.unwrap();
    let without_timeout = RemoteOptions::default().with_request_timeout(Duration::ZERO);
    for (error, expected) in [
        (server.client().as_user("").unwrap_err(), "the user name is empty"),
        (remote.client().as_user("alice").unwrap_err(), "use RemoteOptions"),
        (remote.client().mirror_with([""; 0], 1 << 20).await.unwrap_err(), "a mirror needs a prefix"),
        (quorate::Client::remote(remote.endpoints().to_vec(), without_timeout).unwrap_err(), "request_timeout is 0"),
    ] {
        assert!(matches!(&error, Error::Config(reason) if reason.contains(expected)), "{error}");
    }
    server.shutdown().await.unwrap();
}
