//! Typed records: equal updates, numbers, and namespaces.
#![allow(clippy::disallowed_types, reason = "the records of a host may have hashed collections")]

use std::collections::{HashMap, HashSet};

use quorate::Error;
use quorate::client::{Change, Record, WatchMessage};
use quorate::proto::etcdserverpb::{TxnRequest, WatchCreateRequest};
use quorate::testing::{Fault, TestServer};
use rand::prelude::*;
use rand::rngs::StdRng;
use serde::{Deserialize, Serialize};

use crate::{text, within};

fn names<T>(records: Vec<Record<T>>) -> Vec<String> {
    records.into_iter().map(|record| record.name).collect()
}

#[tokio::test]
async fn equal_record_with_hashed_collections_is_not_written() {
    #[derive(Serialize, Deserialize)]
    struct Disk {
        owners: HashMap<u8, HashSet<u8>>,
        replicas: Vec<u8>,
    }
    let disk = |replicas: [u8; 2]| Disk { owners: (0..8).map(|owner| (owner, (0..owner).collect())).collect(), replicas: replicas.into() };
    let server = TestServer::start().await.unwrap();
    let disks = server.client().records::<Disk>("disks/");
    let written = disks.put("a", &disk([1, 2])).await.unwrap();

    for _ in 0..10 {
        assert_eq!(disks.update("a", |_| Some(disk([1, 2]))).await.unwrap().revision, written);
    }
    let _ = disks.update("a", |_| Some(disk([2, 1]))).await.unwrap();
    assert_eq!(disks.get("a").await.unwrap().unwrap().value.replicas, [2, 1]);
}

#[tokio::test]
async fn numbers_read_back_unchanged() {
    let mut rng = StdRng::seed_from_u64(1);
    let numbers: Vec<(f64, f32, u128)> = (0..1000).map(|_| rng.random()).collect();
    let server = TestServer::start().await.unwrap();
    let records = server.client().records("numbers/");
    records.put("a", &numbers).await.unwrap();
    assert_eq!(records.get("a").await.unwrap().unwrap().value, numbers);
}

#[tokio::test]
async fn records_keep_their_namespace_in_a_parents_transaction_or_view() {
    let server = TestServer::start().await.unwrap();
    let client = server.client();
    let from = &client.namespaced("tenants/a/").records::<u8>("disks/");
    let to = &client.namespaced("tenants/b/").records::<u8>("disks/");
    from.put("x", &7).await.unwrap();

    let hand_over = |transaction| async move {
        let disk = from.get_in(&transaction, "x").await?.unwrap();
        from.delete_in(&transaction, &disk.name);
        to.put_in(&transaction, &disk.name, &disk.value)?;
        to.list_in_transaction(&transaction).await
    };
    assert_eq!(names(client.transact(hand_over).await.unwrap().value), ["x"]);
    assert_eq!(text(&client.prefix("tenants/").list().await.unwrap().kvs), "tenants/b/disks/x=7");

    let parent = client.mirror("").await.unwrap();
    let mirrored = client.namespaced("tenants/b/").mirror("").await.unwrap().records::<u8>("disks/");
    assert_eq!(names(parent.read(|view| mirrored.list_in(view)).unwrap().value), ["x"]);
    assert_eq!(parent.read(|view| mirrored.get_in(view, "x")).unwrap().value.unwrap().value, 7);
}

#[tokio::test]
async fn transaction_refuses_records_outside_its_namespace() {
    let server = TestServer::start().await.unwrap();
    let disks = &server.client().namespaced("a/").records::<u8>("disks/");
    let sibling = server.client().namespaced("b/");
    sibling.key("disks/x").put("1").await.unwrap();

    let body = |transaction| async move {
        assert!(matches!(disks.get_in(&transaction, "x").await, Err(Error::Config(_))));
        assert!(matches!(disks.list_in_transaction(&transaction).await, Err(Error::Config(_))));
        assert!(matches!(disks.put_in(&transaction, "x", &2), Err(Error::Config(_))));
        disks.delete_in(&transaction, "x");
        transaction.put("other", "");
        Ok(())
    };
    let error = sibling.transact(body).await.unwrap_err().to_string();
    assert!(error.contains(r#""a/disks/x" is outside the namespace "b/""#), "{error}");
    assert_eq!(text(&server.client().prefix("").list().await.unwrap().kvs), "b/disks/x=1");
}

#[tokio::test]
async fn keys_of_transactions_are_not_records() {
    let server = TestServer::start().await.unwrap();
    let client = server.client().namespaced("disks/");
    let disks = client.records::<u8>("");
    // A lost response makes the client write its fence too.
    server.inject(Fault::lose_response().method("Txn")).unwrap();
    let _ = disks.create("a", &1).await.unwrap();
    assert_eq!(client.prefix("").list().await.unwrap().kvs.len(), 3);

    let mut streams = [disks.watch(), server.client().records("disks/").watch(), client.mirror("").await.unwrap().records("").watch()];
    for changes in &mut streams {
        let batch = within(changes.next()).await.unwrap();
        assert!(matches!(batch[..], [Change::Added(_)]), "{batch:?}");
    }
    let _ = disks.update("a", |_| Some(2)).await.unwrap();
    for changes in &mut streams {
        let batch = within(changes.next()).await.unwrap();
        assert!(matches!(batch[..], [Change::Updated { .. }]), "{batch:?}");
    }
}

#[tokio::test]
async fn deletion_shows_in_conditions_and_events() {
    let server = TestServer::start().await.unwrap();
    let client = server.client();
    let disks = client.records::<u8>("disks/");
    let written = disks.put("a", &7).await.unwrap();
    let record = disks.get("a").await.unwrap().unwrap();
    let is_unchanged = async || client.txn(TxnRequest::new().when(disks.unchanged(&record))).await.unwrap().succeeded;
    assert!(is_unchanged().await);

    assert!(disks.delete("a").await.unwrap());
    assert!(!disks.delete("a").await.unwrap());
    assert!(!is_unchanged().await);

    let mut watcher = client.watch(WatchCreateRequest::prefix("disks/").with_start_revision(written)).unwrap();
    let mut decoded = Vec::new();
    while decoded.len() < 2 {
        if let WatchMessage::Events(events) = within(watcher.next()).await.unwrap().unwrap() {
            decoded.extend(events.iter().map(|event| disks.decode_event(event).unwrap()));
        }
    }
    assert_eq!(decoded, [("a".to_owned(), Some(record)), ("a".to_owned(), None)]);
}
