//! Streams of changes, and records in a fleet of several releases.

use quorate::client::{Change, Changes, Record};
use quorate::proto::KeyValue;
use quorate::proto::etcdserverpb::{DeleteRangeRequest, PutRequest, TxnRequest};
use quorate::testing::TestServer;
use quorate::{Client, Error};
use serde::{Deserialize, Serialize};

use crate::{put, remote, single_member_config, start_member, text, within};

#[derive(Debug, Serialize, Deserialize)]
struct Pool {
    fill: f64,
}

/// Describes the next batch.
async fn next<T>(changes: &mut Changes<T>, show: fn(T) -> String) -> String {
    let describe = |change| match change {
        Change::Added(new) => format!("+{}", show(new)),
        Change::Updated { old, new } => format!("{}>{}", show(old), show(new)),
        Change::Removed(old) => format!("-{}", show(old)),
        Change::Invalid { key, .. } => format!("!{}", key.escape_ascii()),
        _ => unreachable!("there is no other change"),
    };
    within(changes.next()).await.unwrap().into_iter().map(describe).collect::<Vec<_>>().join(" ")
}

fn pair(kv: KeyValue) -> String {
    text(&[kv])
}

fn pool(record: Record<Pool>) -> String {
    format!("{}={}", record.name, record.value.fill)
}

async fn check_mirror_changes(client: &Client) -> Changes<KeyValue> {
    let mirror = client.mirror("").await.unwrap();
    let mut changes = mirror.watch("a/");
    assert_eq!(next(&mut changes, pair).await, "");
    put(client, "a/1", "x").await;
    assert_eq!(next(&mut changes, pair).await, "+a/1=x");
    put(client, "b", "elsewhere").await;
    let _ = client.txn(TxnRequest::new().then(PutRequest::new("a/1", "y")).then(PutRequest::new("a/2", "z"))).await.unwrap();
    assert_eq!(next(&mut changes, pair).await, "a/1=x>a/1=y +a/2=z");
    assert_eq!(text(&mirror.list("a/").unwrap().value), "a/1=y a/2=z");
    changes
}

#[tokio::test]
async fn changes_of_a_members_mirror_end_with_the_member() {
    let (_dir, server) = start_member(single_member_config).await;
    let mut changes = check_mirror_changes(&server.client().namespaced("tenant/")).await;
    server.shutdown().await.unwrap();
    assert!(matches!(within(changes.next()).await, Err(Error::Stopped)));
}

#[tokio::test]
async fn changes_of_a_mirror_are_net_changes_after_a_restore() {
    let server = TestServer::start().await.unwrap();
    let client = remote(server.endpoints()).namespaced("tenant/");
    let mut changes = check_mirror_changes(&client).await;
    let checkpoint = server.checkpoint().await.unwrap();
    let lost =
        TxnRequest::new().then(PutRequest::new("a/1", "lost")).then(DeleteRangeRequest::key("a/2")).then(PutRequest::new("a/3", "lost"));
    let _ = server.client().namespaced("tenant/").txn(lost).await.unwrap();
    assert_eq!(next(&mut changes, pair).await, "a/1=y>a/1=lost -a/2=z +a/3=lost");
    server.restore(&checkpoint).await.unwrap();
    assert_eq!(next(&mut changes, pair).await, "-a/3=lost a/1=lost>a/1=y +a/2=z");
}

#[tokio::test]
async fn undecodable_record_stops_no_list_and_no_stream() {
    let server = TestServer::start().await.unwrap();
    let client = server.client();
    let pools = client.records::<Pool>("pools/");
    pools.put("a", &Pool { fill: 0.5 }).await.unwrap();
    put(client, "pools/b", "from a newer release").await;
    let mirror = client.mirror("pools/").await.unwrap();
    let mirrored = mirror.records::<Pool>("pools/");
    let in_transaction = client.transact(async |transaction| pools.list_in_transaction(&transaction).await).await.unwrap().value;
    let in_view = mirror.read(|view| mirrored.list_in(view)).unwrap().value;
    for listed in [pools.list().await.unwrap(), mirrored.list().unwrap().value, in_view, in_transaction] {
        assert_eq!(listed.into_iter().map(pool).collect::<Vec<_>>(), ["a=0.5"]);
    }
    let mut streams = [pools.watch(), mirrored.watch()];
    for changes in &mut streams {
        assert_eq!(next(changes, pool).await, "+a=0.5 !pools/b");
    }
    pools.put("b", &Pool { fill: 0.25 }).await.unwrap();
    for changes in &mut streams {
        assert_eq!(next(changes, pool).await, "+b=0.25");
    }
}

#[tokio::test]
async fn value_that_cannot_be_read_back_is_refused() {
    let server = TestServer::start().await.unwrap();
    let pools = server.client().records::<Pool>("pools/");
    assert!(matches!(pools.put("a", &Pool { fill: f64::NAN }).await, Err(Error::InvalidRecord { .. })));
    assert!(matches!(pools.update("a", |_| Some(Pool { fill: f64::NAN })).await, Err(Error::InvalidRecord { .. })));
    assert_eq!(server.client().prefix("pools/").count().await.unwrap(), 0);
}

#[tokio::test]
async fn update_without_a_change_keeps_unknown_fields() {
    let server = TestServer::start().await.unwrap();
    let written = put(server.client(), "pools/a", r#"{"fill": 0.5, "tier": "fast"}"#).await;
    let pools = server.client().records::<Pool>("pools/");
    assert_eq!(pools.update("a", |old| old).await.unwrap().revision, written);
    assert!(pools.update("a", |_| Some(Pool { fill: 0.75 })).await.unwrap().revision > written);
}
