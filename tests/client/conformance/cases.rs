//! Cases that every client must pass.

use std::collections::BTreeMap;

use futures_util::future::try_join_all;
use harness::build::{delete, put, range, txn};
use quorate::client::{EventKind, ListUpdate, Swap, WatchEvent, WatchMessage, Watcher, prefix_end};
use quorate::proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use quorate::proto::etcdserverpb::response_op::Response;
use quorate::proto::etcdserverpb::watch_create_request::FilterType;
use quorate::proto::etcdserverpb::*;
use quorate::proto::{EncodedKv, KeyValue};
use quorate::{ApplyError, Client, Error, ErrorKind};

use crate::conformance::Store;
pub use crate::conformance::queues::*;

fn key_of(kv: &EncodedKv) -> String {
    String::from_utf8(kv.decode().unwrap().key.to_vec()).unwrap()
}

fn keys_of(answer: &RangeResponse) -> Vec<String> {
    answer.kvs.iter().map(key_of).collect()
}

fn revision(header: &Option<ResponseHeader>) -> i64 {
    header.as_ref().unwrap().revision
}

pub fn watch(prefix: &str, start_revision: i64) -> WatchCreateRequest {
    let range_end = prefix_end(prefix.as_bytes());
    WatchCreateRequest { key: prefix.to_owned().into(), range_end, start_revision, ..Default::default() }
}

/// The next `count` events; progress notifications are skipped.
async fn events(watcher: &mut Watcher, count: usize) -> Vec<WatchEvent> {
    let mut seen = Vec::new();
    while seen.len() < count {
        match watcher.next().await.unwrap().expect("the watch is still open") {
            WatchMessage::Events(events) => seen.extend(events),
            WatchMessage::Progress { .. } => {}
            other => panic!("{other:?}"),
        }
    }
    assert_eq!(seen.len(), count, "{seen:?}");
    seen
}

fn kind<T: std::fmt::Debug>(outcome: quorate::Result<T>) -> ErrorKind {
    outcome.unwrap_err().kind()
}

pub async fn keys_are_put_read_and_deleted(store: &Store) {
    let client = &store.client;
    let first = revision(&client.key("a").put("1").await.unwrap().header);
    let second = client.put_with(put("a", "2").with_prev_kv(true)).await.unwrap();
    assert_eq!(second.prev_kv.unwrap().decode().unwrap().value, "1");
    let a = client.key("a").get().await.unwrap().unwrap();
    let expected = KeyValue { key: "a".into(), value: "2".into(), create_revision: first, mod_revision: first + 1, version: 2, lease: 0 };
    assert_eq!(a, expected);
    assert_eq!(client.key("b").get().await.unwrap(), None);
    assert!(client.key("a").delete().await.unwrap());
    assert!(!client.key("a").delete().await.unwrap());
    client.key("c/1").put("1").await.unwrap();
    client.key("c/2").put("2").await.unwrap();
    let request = DeleteRangeRequest { key: "c/".into(), range_end: "c0".into(), prev_kv: true };
    let deleted = client.delete_with(request).await.unwrap();
    assert_eq!((deleted.deleted, deleted.prev_kvs.iter().map(key_of).collect::<Vec<_>>()), (2, vec!["c/1".into(), "c/2".into()]));
    assert_eq!(client.revision(), revision(&deleted.header));
}

pub async fn range_options_work(store: &Store) {
    let client = &store.client;
    for (key, value) in [("k/1", "c"), ("k/2", "a"), ("k/3", "b"), ("z", "")] {
        client.key(key).put(value).await.unwrap();
    }
    let before = client.revision();
    client.key("k/1").put("d").await.unwrap();
    client.key("k/2").delete().await.unwrap();
    let all = || range("k/", "k0");
    assert_eq!(keys_of(&client.range(all()).await.unwrap()), ["k/1", "k/3"]);
    let past = client.range(RangeRequest { revision: before, ..all() }).await.unwrap();
    assert_eq!(keys_of(&past), ["k/1", "k/2", "k/3"]);
    let limited = client.range(RangeRequest { revision: before, limit: 2, ..all() }).await.unwrap();
    assert_eq!((keys_of(&limited), limited.more, limited.count), (vec!["k/1".into(), "k/2".into()], true, 3));
    let by_value = RangeRequest { sort_target: SortTarget::Value as i32, sort_order: SortOrder::Descend as i32, revision: before, ..all() };
    assert_eq!(keys_of(&client.range(by_value).await.unwrap()), ["k/1", "k/3", "k/2"]);
    let counted = client.range(RangeRequest { count_only: true, ..all() }).await.unwrap();
    assert_eq!((counted.count, counted.kvs.len()), (2, 0));
    let bare = client.range(RangeRequest { keys_only: true, ..all() }).await.unwrap();
    assert!(bare.kvs.iter().all(|kv| kv.decode().unwrap().value.is_empty()) && bare.kvs.len() == 2);
    let local = client.range(RangeRequest { serializable: true, ..range("k/1", "") }).await.unwrap();
    assert_eq!(local.kvs[0].decode().unwrap().value, "d");
    assert_eq!(keys_of(&client.range(range("k/3", "\0")).await.unwrap()), ["k/3", "z"]);
    let changed = client.range(RangeRequest { min_mod_revision: before + 1, ..all() }).await.unwrap();
    assert_eq!(keys_of(&changed), ["k/1"]);
    assert_eq!(kind(client.range(RangeRequest { revision: before + 1000, ..all() }).await), ErrorKind::FutureRevision);
    assert_eq!(kind(client.range(range("", "")).await), ErrorKind::InvalidRequest);
}

pub async fn txns_are_atomic(store: &Store) {
    let client = &store.client;
    let inner = TxnRequest::new().when(Compare::missing("none")).then(put("inner", "yes")).otherwise(put("inner", "no"));
    let outer = TxnRequest::new().when(Compare::missing("a")).then(put("a", "1")).then(put("b", "1")).then(range("b", "")).then(inner);
    let outer = outer.otherwise(range("a", "c"));
    let done = client.txn(outer.clone()).await.unwrap();
    assert!(done.succeeded);
    let Some(Response::ResponseRange(found)) = &done.responses[2].response else { panic!("{done:?}") };
    assert_eq!(keys_of(found), ["b"]);
    assert!(matches!(&done.responses[3].response, Some(Response::ResponseTxn(inner)) if inner.succeeded));
    let of_one_revision = client.key("inner").get().await.unwrap().unwrap();
    assert_eq!((of_one_revision.value, of_one_revision.mod_revision), ("yes".into(), revision(&done.header)));
    let again = client.txn(outer).await.unwrap();
    assert!(!again.succeeded);
    assert!(matches!(&again.responses[0].response, Some(Response::ResponseRange(found)) if found.count == 2));
    let refused = client.txn(txn([put("c", "1").into(), put("c", "2").into()])).await.unwrap_err();
    assert!(matches!(refused, Error::Apply(ApplyError::DuplicateKey)), "{refused}");
    assert_eq!(client.key("c").get().await.unwrap(), None);
    let reads = txn([range("a", "").into()]);
    assert_eq!(revision(&client.txn(reads).await.unwrap().header), revision(&done.header), "a read must not create a revision");
}

pub async fn compare_and_swap_checks_conditions(store: &Store) {
    let client = &store.client;
    let Swap::Done { revision: created } = client.key("a").create("1").await.unwrap() else { panic!("the key exists already") };
    let Swap::Differs { current: Some(kv) } = client.key("a").create("2").await.unwrap() else { panic!("the key does not exist") };
    assert_eq!((&kv.value[..], kv.mod_revision), (&b"1"[..], created));
    let Swap::Done { revision: swapped } = client.key("a").compare_and_swap(created, "2").await.unwrap() else { panic!("the key differs") };
    assert!(
        matches!(client.key("a").compare_and_swap(created, "3").await.unwrap(), Swap::Differs { current: Some(kv) } if kv.value == "2")
    );
    assert!(!client.key("a").compare_and_delete(created).await.unwrap().is_done());
    assert!(client.key("a").compare_and_delete(swapped).await.unwrap().is_done());
    assert_eq!(client.key("a").compare_and_swap(swapped, "3").await.unwrap(), Swap::Differs { current: None });
    // Exactly one of many concurrent creations succeeds.
    let made = try_join_all((0..16).map(|number| client.key("one").create(number.to_string()))).await.unwrap();
    assert_eq!(made.iter().filter(|made| made.is_done()).count(), 1);
    // Each of many concurrent increments is counted exactly once.
    let count = async |client: &Client| {
        loop {
            let now = client.key("count").get().await.unwrap();
            let (revision, count) =
                now.map_or((0, 0), |kv| (kv.mod_revision, std::str::from_utf8(&kv.value).unwrap().parse::<u32>().unwrap()));
            if client.key("count").compare_and_swap(revision, (count + 1).to_string()).await.unwrap().is_done() {
                return;
            }
        }
    };
    futures_util::future::join_all((0..8).map(|_| count(client))).await;
    assert_eq!(client.key("count").get().await.unwrap().unwrap().value, "8");
}

pub async fn pages_and_lists_read_one_revision(store: &Store) {
    let client = &store.client;
    let key = |number: u32| format!("p/{number:03}");
    try_join_all((0..50).map(|number| client.key(key(number)).put("old"))).await.unwrap();
    client.key("q").put("x").await.unwrap();
    let at = client.revision();
    let mut pages = client.pages(RangeRequest { limit: 7, ..range("p/", "p0") }).unwrap();
    let mut seen = pages.next().await.unwrap().unwrap();
    assert_eq!((seen.len(), pages.revision()), (7, at));
    // Changes made during the listing do not affect its result.
    client.key(key(40)).put("new").await.unwrap();
    client.key(key(41)).delete().await.unwrap();
    client.key("p/0001").put("between").await.unwrap();
    let mut count = 1;
    while let Some(page) = pages.next().await.unwrap() {
        assert!(page.len() <= 7);
        seen.extend(page);
        count += 1;
    }
    assert_eq!((count, pages.next().await.unwrap()), (8, None));
    assert_eq!(
        seen.iter().map(|kv| kv.key.clone()).collect::<Vec<_>>(),
        (0..50).map(|number| key(number).into()).collect::<Vec<bytes::Bytes>>()
    );
    assert!(seen.iter().all(|kv| kv.value == "old"));

    let listing = client.prefix("p/").list().await.unwrap();
    assert_eq!((listing.revision, listing.kvs.len()), (client.revision(), 50));
    assert_eq!(client.prefix("").list().await.unwrap().kvs.len(), 51);
    assert_eq!(client.prefix("none").list().await.unwrap().kvs, []);
    let sorted = RangeRequest { sort_target: SortTarget::Mod as i32, ..range("p/", "p0") };
    assert!(matches!(client.pages(sorted), Err(Error::Config(_))));
    // Write more keys than fit in one page.
    for chunk in 0..12 {
        let _ = client.txn(txn((0..100).map(|number| put(&format!("many/{chunk:02}{number:02}"), "x").into()))).await.unwrap();
    }
    assert_eq!(client.prefix("many/").list().await.unwrap().kvs.len(), 1200);
}

pub async fn history_is_compacted(store: &Store) {
    let client = &store.client;
    for value in ["1", "2", "3"] {
        client.key("a").put(value).await.unwrap();
    }
    let newest = client.revision();
    client.compact(newest - 1).await.unwrap();
    let past = client.range(RangeRequest { revision: newest - 2, ..range("a", "") }).await;
    assert_eq!(kind(past), ErrorKind::Compacted);
    assert_eq!(client.range(RangeRequest { revision: newest - 1, ..range("a", "") }).await.unwrap().kvs[0].decode().unwrap().value, "2");
    assert_eq!(kind(client.compact(newest - 1).await), ErrorKind::Compacted);
    assert_eq!(kind(client.compact(newest + 1).await), ErrorKind::FutureRevision);
    client.compact_with(CompactionRequest { revision: newest, physical: true }).await.unwrap();
    client.defragment().await.unwrap();
    assert_eq!(client.key("a").get().await.unwrap().unwrap().value, "3");
    let mut pages = client.pages(RangeRequest { revision: newest - 1, ..range("a", "b") }).unwrap();
    assert_eq!(kind(pages.next().await), ErrorKind::Compacted);
}

pub async fn watch_delivers_past_and_new_events(store: &Store) {
    let client = &store.client;
    client.key("k/1").put("a").await.unwrap();
    let from = client.revision();
    client.key("k/1").put("b").await.unwrap();
    let mut watcher = client.watch(WatchCreateRequest { prev_kv: true, ..watch("k/", from) }).unwrap();
    assert_eq!(watcher.started().await.unwrap(), from);
    client.key("other").put("x").await.unwrap();
    client.key("k/1").delete().await.unwrap();
    let _ = client.txn(txn([put("k/2", "c").into(), put("k/3", "d").into()])).await.unwrap();
    let seen = events(&mut watcher, 5).await;
    let brief: Vec<_> = seen
        .iter()
        .map(|event| (event.kind, event.kv.mod_revision - from, event.prev_kv.as_ref().map(|kv| kv.mod_revision - from)))
        .collect();
    use EventKind::{Delete, Put};
    assert_eq!(brief, [(Put, 0, None), (Put, 1, Some(0)), (Delete, 3, Some(1)), (Put, 4, None), (Put, 4, None)]);

    // Watch from the current revision.
    let mut now = client.watch(WatchCreateRequest { key: "one".into(), ..Default::default() }).unwrap();
    let start = now.started().await.unwrap();
    assert_eq!(start, client.revision() + 1);
    client.key("one").put("1").await.unwrap();
    client.key("two").put("2").await.unwrap();
    client.key("one").put("3").await.unwrap();
    let seen = events(&mut now, 2).await;
    assert_eq!((seen[0].kv.mod_revision, seen[1].kv.mod_revision), (start, start + 2));

    // Watch from a future revision.
    let next = client.revision() + 2;
    let mut later = client.watch(WatchCreateRequest { key: "one".into(), start_revision: next, ..Default::default() }).unwrap();
    later.started().await.unwrap();
    client.key("one").put("4").await.unwrap();
    client.key("one").put("5").await.unwrap();
    assert_eq!(events(&mut later, 1).await[0].kv.value, "5");
}

pub async fn watch_filters_and_reports_progress(store: &Store) {
    let client = &store.client;
    client.key("k").put("1").await.unwrap();
    let from = client.revision();
    let filtered = |filter: FilterType| WatchCreateRequest { filters: vec![filter as i32], ..watch("k", from) };
    let mut deletes = client.watch(filtered(FilterType::Noput)).unwrap();
    let mut puts = client.watch(filtered(FilterType::Nodelete)).unwrap();
    client.key("k").delete().await.unwrap();
    client.key("k").put("2").await.unwrap();
    assert_eq!(events(&mut deletes, 1).await[0].kind, EventKind::Delete);
    assert!(events(&mut puts, 2).await.iter().all(|event| event.kind == EventKind::Put));
    // While the watch catches up there may be no response.
    client.key("elsewhere").put("3").await.unwrap();
    let newest = client.revision();
    loop {
        puts.request_progress();
        let wait = tokio::time::timeout(std::time::Duration::from_millis(200), puts.next());
        match wait.await {
            Ok(Ok(Some(WatchMessage::Progress { revision }))) if revision >= newest => break,
            Ok(Ok(Some(WatchMessage::Progress { .. }))) | Err(_) => {}
            other => panic!("{other:?}"),
        }
    }
    client.key("k").put("4").await.unwrap();
    assert_eq!(events(&mut puts, 1).await[0].kv.value, "4");
}

/// A revision larger than a message arrives in fragments, and the client reassembles them into one event batch.
pub async fn large_revision_is_reassembled(store: &Store) {
    let client = &store.client;
    let start = client.revision() + 1;
    let mut watcher = client.watch(WatchCreateRequest { prev_kv: true, ..watch("large/", start.max(1)) }).unwrap();
    let text = |round: usize| round.to_string().repeat(70 << 10);
    for round in 0..3 {
        let _ = client.txn(txn((0..20).map(|number| put(&format!("large/{number:02}"), &text(round)).into()))).await.unwrap();
    }
    let mut revisions = Vec::new();
    let mut count = 0;
    while count < 60 {
        let Some(WatchMessage::Events(events)) = watcher.next().await.unwrap() else { continue };
        let mut parts: BTreeMap<i64, usize> = BTreeMap::new();
        for event in &events {
            *parts.entry(event.kv.mod_revision).or_default() += 1;
        }
        assert!(parts.values().all(|&part| part == 20), "a revision was split: {parts:?}");
        revisions.extend(parts.keys().copied());
        let round = revisions.len() - 1;
        let last = events.last().unwrap();
        assert_eq!(last.kv.value, text(round));
        assert_eq!(last.prev_kv.as_ref().map(|kv| kv.value.clone()), round.checked_sub(1).map(|before| text(before).into()));
        count += events.len();
    }
    assert!(revisions.is_sorted_by(|a, b| a < b) && revisions.len() == 3, "{revisions:?}");
}

pub async fn watch_reports_compaction(store: &Store) {
    let client = &store.client;
    client.key("k").put("1").await.unwrap();
    let from = client.revision();
    client.key("k").put("2").await.unwrap();
    client.key("k").put("3").await.unwrap();
    client.compact(from + 2).await.unwrap();
    let mut late = client.watch(watch("k", from)).unwrap();
    assert_eq!(late.next().await.unwrap(), Some(WatchMessage::Compacted { revision: from + 2 }));
    assert_eq!(late.next().await.unwrap(), None);
    let mut edge = client.watch(watch("k", from + 2)).unwrap();
    assert_eq!(events(&mut edge, 1).await[0].kv.value, "3");
}

pub async fn list_then_watch_tracks_changes(store: &Store) {
    let client = &store.client;
    for number in 0..5 {
        client.key(format!("f/{number}")).put("1").await.unwrap();
    }
    let mut updates = client.prefix("f/").list_then_watch();
    let ListUpdate::Snapshot(listing) = updates.next().await.unwrap() else { panic!("the listing comes first") };
    let mut known: BTreeMap<_, _> = listing.kvs.into_iter().map(|kv| (kv.key, kv.value)).collect();
    assert_eq!(known.len(), 5);
    client.key("f/5").put("2").await.unwrap();
    client.key("f/0").delete().await.unwrap();
    client.key("f/1").put("3").await.unwrap();
    let last = client.revision();
    let mut seen = 0;
    while seen < last {
        let ListUpdate::Events(events) = updates.next().await.unwrap() else { continue };
        for event in events {
            seen = event.kv.mod_revision;
            match event.kind {
                EventKind::Put => known.insert(event.kv.key, event.kv.value),
                EventKind::Delete => known.remove(&event.kv.key),
            };
        }
    }
    let now: BTreeMap<_, _> = client.prefix("f/").list().await.unwrap().kvs.into_iter().map(|kv| (kv.key, kv.value)).collect();
    assert_eq!(known, now);
}

pub async fn invalid_requests_are_rejected(store: &Store) {
    let client = &store.client;
    assert_eq!(kind(client.key("").put("1").await), ErrorKind::InvalidRequest);
    assert_eq!(kind(client.key("").delete().await), ErrorKind::InvalidRequest);
    assert_eq!(kind(client.key("k").put(vec![0; 2 << 20]).await), ErrorKind::InvalidRequest);
    assert_eq!(kind(client.put_with(PutRequest { ignore_value: true, ..put("k", "") }).await), ErrorKind::KeyNotFound);
    assert_eq!(kind(client.put_with(put("k", "").with_lease(77)).await), ErrorKind::LeaseNotFound);
    assert_eq!(kind(client.lease_grant(0, 9_000_000_001).await), ErrorKind::InvalidRequest);
    let many = txn((0..129).map(|number| put(&number.to_string(), "").into()));
    assert_eq!(kind(client.txn(many).await), ErrorKind::InvalidRequest);
    let backwards = WatchCreateRequest { key: "b".into(), range_end: "a".into(), ..Default::default() };
    let refused = client.watch(backwards.clone()).unwrap().next().await.unwrap_err();
    assert!(matches!(refused, Error::Config(_)), "{refused}");
    assert!(matches!(client.watch(backwards).unwrap().started().await, Err(Error::Config(_))));
    assert_eq!(client.prefix("").list().await.unwrap().revision, 1, "a refused request has changed the store");
}

pub async fn lease_lifecycle(store: &Store) {
    let client = &store.client;
    let lease = client.lease_grant(0, 1000).await.unwrap();
    assert_eq!(lease.ttl, 1000);
    let short = client.lease_grant(4711, 500).await.unwrap();
    assert_eq!(short.id, 4711);
    assert_eq!(kind(client.lease_grant(4711, 500).await), ErrorKind::LeaseExists);
    for key in ["b", "a"] {
        client.put_with(put(key, "").with_lease(lease.id)).await.unwrap();
    }
    let left = client.lease_time_to_live(lease.id).await.unwrap().unwrap();
    assert_eq!((left.granted, left.keys), (1000, vec!["a".into(), "b".into()]));
    assert!((900..=1000).contains(&left.remaining), "{}", left.remaining);
    assert_eq!(client.lease_keep_alive(lease.id).await.unwrap(), 1000);
    let mut all = client.leases().await.unwrap();
    all.sort_unstable();
    let mut expected = vec![4711, lease.id];
    expected.sort_unstable();
    assert_eq!(all, expected);
    client.lease_revoke(lease.id).await.unwrap();
    assert_eq!(client.key("a").get().await.unwrap(), None);
    assert_eq!(client.lease_time_to_live(lease.id).await.unwrap(), None);
    assert_eq!(kind(client.lease_keep_alive(lease.id).await), ErrorKind::LeaseNotFound);
    assert_eq!(kind(client.lease_revoke(lease.id).await), ErrorKind::LeaseNotFound);
    // A lease that no client renews expires, and its keys are deleted.
    let short = client.lease_grant(0, 10).await.unwrap().id;
    let written = client.put_with(put("c", "").with_lease(short)).await.unwrap();
    // Watch from the revision after the put, because the lease may have expired before the watch begins.
    let mut watcher = client.watch(watch("c", revision(&written.header) + 1)).unwrap();
    assert_eq!(events(&mut watcher, 1).await[0].kind, EventKind::Delete);
}

pub async fn session_renews_lease_and_detects_loss(store: &Store) {
    let client = &store.client;
    let mut tries = 0;
    let session = loop {
        let session = client.session(12).await.unwrap();
        let written = client.put_with(put("mine", "").with_lease(session.lease())).await;
        // Sleep for longer than the TTL.
        tokio::time::sleep(std::time::Duration::from_secs(15)).await;
        let mine = client.key("mine").get().await.unwrap();
        if written.is_ok() && !session.is_lost() {
            assert!(mine.is_some());
            break session;
        }
        // If the machine stalls for several seconds, losing the session is correct.
        tries += 1;
        assert!(tries < 5, "no session outlived its TTL: {written:?}");
    };
    // When the lease is revoked, the next renewal detects the loss.
    client.lease_revoke(session.lease()).await.unwrap();
    session.lost().await;
    assert!(session.is_lost());
    assert!(matches!(session.lock("l").await, Err(Error::SessionLost)));
    session.close().await.unwrap();

    let session = client.session(60).await.unwrap();
    client.put_with(put("mine", "").with_lease(session.lease())).await.unwrap();
    let clone = session.clone();
    session.close().await.unwrap();
    assert!(clone.is_lost());
    assert_eq!(client.key("mine").get().await.unwrap(), None);
    assert_eq!(kind(client.session_of(clone.lease()).await), ErrorKind::LeaseNotFound);
    let lease = client.lease_grant(0, 30).await.unwrap().id;
    assert_eq!(client.session_of(lease).await.unwrap().lease(), lease);
}

pub async fn locks_are_mutually_exclusive(store: &Store) {
    let client = &store.client;
    let sessions = try_join_all((0..4).map(|_| client.session(30))).await.unwrap();
    let held = sessions[0].lock("l").await.unwrap();
    assert_eq!(held.key(), &format!("l/{:x}", sessions[0].lease()));
    assert!(sessions[1].try_lock("l").await.unwrap().is_none());
    assert!(sessions[1].try_lock("other").await.unwrap().is_some());
    assert_eq!(client.prefix("l/").list().await.unwrap().kvs.len(), 1, "a failed try_lock has left a key");
    // Waiting sessions get the lock one after the other, each with a higher revision.
    let inside = std::cell::Cell::new(false);
    let turn = async |number: usize| {
        let lock = sessions[number].lock("l").await.unwrap();
        assert!(!inside.replace(true), "two sessions hold the lock");
        for _ in 0..5 {
            client.key("step").put(number.to_string()).await.unwrap();
        }
        let write = TxnRequest::new().when(lock.held_condition()).then(put("fenced", "x"));
        assert!(client.txn(write).await.unwrap().succeeded);
        inside.set(false);
        let revision = lock.revision();
        lock.unlock().await.unwrap();
        revision
    };
    let first = held.revision();
    let fence = held.held_condition();
    let (revisions, ()) = futures_util::join!(futures_util::future::join_all([turn(1), turn(2), turn(3)]), async {
        while client.prefix("l/").list().await.unwrap().kvs.len() < 4 {}
        held.unlock().await.unwrap();
    });
    assert!(revisions.iter().all(|&revision| revision > first));
    let late = TxnRequest::new().when(fence).then(put("fenced", "y"));
    assert!(!client.txn(late).await.unwrap().succeeded, "a session without the lock has written");
    // Dropping a lock releases it, and dropping a waiting call removes it from the queue.
    let held = sessions[0].lock("l").await.unwrap();
    {
        let mut waiting = std::pin::pin!(sessions[1].lock("l"));
        while client.prefix("l/").list().await.unwrap().kvs.len() < 2 {
            let _ = futures_util::poll!(waiting.as_mut());
        }
        // Poll until the call has its place in the queue.
        for _ in 0..20 {
            let _ = tokio::time::timeout(std::time::Duration::from_millis(10), waiting.as_mut()).await;
        }
    }
    drop(held);
    let lock = sessions[2].lock("l").await.unwrap();
    // When the holder's lease is revoked it loses the lock, and the next session gets it.
    let (next, ()) = futures_util::join!(sessions[3].lock("l"), async {
        while client.prefix("l/").list().await.unwrap().kvs.len() < 2 {}
        client.lease_revoke(sessions[2].lease()).await.unwrap();
    });
    assert!(next.unwrap().revision() > lock.revision());
}

pub async fn leadership_passes_in_order(store: &Store) {
    let client = &store.client;
    let (one, two) = (client.session(30).await.unwrap(), client.session(30).await.unwrap());
    assert_eq!(client.leader_of("e").await.unwrap(), None);
    let mut observer = client.observe("e");
    let lead = one.election("e").campaign("one").await.unwrap();
    assert_eq!(observer.next().await.unwrap().value, "one");
    lead.proclaim("one, still").await.unwrap();
    assert_eq!(observer.next().await.unwrap().value, "one, still");
    assert_eq!(client.leader_of("e").await.unwrap().unwrap().key, lead.key());
    let first = lead.revision();
    let election = two.election("e");
    let (next, ()) = futures_util::join!(election.campaign("two"), async {
        while client.prefix("e/").list().await.unwrap().kvs.len() < 2 {}
        assert_eq!(client.leader_of("e").await.unwrap().unwrap().value, "one, still");
        lead.resign().await.unwrap();
    });
    let next = next.unwrap();
    assert!(next.revision() > first);
    assert_eq!(observer.next().await.unwrap().value, "two");
    // The leadership ends with the session.
    two.close().await.unwrap();
    assert!(matches!(next.proclaim("two, still").await, Err(Error::SessionLost)));
    assert_eq!(client.leader_of("e").await.unwrap(), None);
}

pub async fn namespace_isolates_keys(store: &Store) {
    let client = &store.client;
    let inside = client.namespaced("n/");
    client.key("k").put("outside").await.unwrap();
    client.key("n0").put("behind").await.unwrap();
    let start = client.revision() + 1;
    let mut watcher = inside.watch(WatchCreateRequest { prev_kv: true, ..watch("", start) }).unwrap();
    inside.key("k").put("1").await.unwrap();
    assert_eq!(inside.put_with(put("k", "2").with_prev_kv(true)).await.unwrap().prev_kv.unwrap().decode().unwrap().key, "k");
    inside.key("m").put("3").await.unwrap();
    let seen = events(&mut watcher, 3).await;
    assert_eq!((&seen[1].kv.key[..], &seen[1].prev_kv.as_ref().unwrap().key[..]), (&b"k"[..], &b"k"[..]));
    assert_eq!(keys_of(&inside.range(range("\0", "\0")).await.unwrap()), ["k", "m"]);
    assert_eq!(keys_of(&client.range(range("n/", "n0")).await.unwrap()), ["n/k", "n/m"]);
    assert_eq!(inside.prefix("").list().await.unwrap().kvs.len(), 2);
    assert_eq!(kind(inside.key("").put("1").await), ErrorKind::InvalidRequest);
    let inner = txn([range("k", "l").into(), delete("m", "").with_prev_kv(true).into(), put("o", "4").into()]);
    let nested = TxnRequest::new().when(Compare::missing("k")).otherwise(inner);
    let answer = inside.txn(nested).await.unwrap();
    let Some(Response::ResponseTxn(answer)) = &answer.responses[0].response else { panic!("{answer:?}") };
    assert!(matches!(&answer.responses[0].response, Some(Response::ResponseRange(found)) if keys_of(found) == ["k"]));
    assert!(matches!(&answer.responses[1].response, Some(Response::ResponseDeleteRange(gone)) if key_of(&gone.prev_kvs[0]) == "m"));
    assert_eq!(client.key("n/o").get().await.unwrap().unwrap().value, "4");
    assert_eq!(client.key("k").get().await.unwrap().unwrap().value, "outside");
    let session = inside.session(30).await.unwrap();
    let lock = session.lock("l").await.unwrap();
    assert_eq!(lock.key(), &format!("l/{:x}", session.lease()));
    assert_eq!(client.prefix("n/l/").list().await.unwrap().kvs.len(), 1);
    assert_eq!(inside.lease_time_to_live(session.lease()).await.unwrap().unwrap().keys, [lock.key().clone()]);
    assert!(inside.namespaced("deep/").key("k").create("5").await.unwrap().is_done());
    assert_eq!(client.key("n/deep/k").get().await.unwrap().unwrap().value, "5");
    assert_eq!(inside.delete_with(delete("\0", "\0")).await.unwrap().deleted, 4);
    assert_eq!(client.prefix("").list().await.unwrap().kvs.len(), 2);
}

pub async fn member_list_status_and_hash_are_reported(store: &Store) {
    let client = &store.client;
    client.key("a").put("1").await.unwrap();
    let members = client.member_list().await.unwrap();
    assert_eq!((members.len(), client.last_members().len()), (1, 1));
    let status = client.member_status().await.unwrap();
    assert_eq!((status.leader, revision(&status.header), status.is_learner), (members[0].id, client.revision(), false));
    assert!(status.raft_applied_index > 0 && status.db_size > 0 && !status.version.is_empty());
    assert_eq!(client.last_status().leader, status.leader);
    let hash = client.hash_kv(0).await.unwrap();
    assert_eq!((hash.hash, hash.compact_revision), (client.hash_kv(client.revision()).await.unwrap().hash, -1));
    assert_eq!(kind(client.hash_kv(client.revision() + 5).await), ErrorKind::FutureRevision);
}

pub async fn alarms_stop_writes(store: &Store) {
    let client = &store.client;
    client.key("a").put("1").await.unwrap();
    let member_id = client.member_status().await.unwrap().leader;
    assert_eq!(client.alarm_list().await.unwrap(), []);
    let alarm = AlarmMember { member_id, alarm: AlarmType::Nospace as i32 };
    client.alarm(AlarmRequest { action: 1, member_id, alarm: alarm.alarm }).await.unwrap();
    assert_eq!((client.alarm_list().await.unwrap(), client.last_alarms()), (vec![alarm], vec![alarm]));
    assert_eq!(kind(client.key("b").put("1").await), ErrorKind::NoSpace);
    assert_eq!(kind(client.lease_grant(0, 10).await), ErrorKind::NoSpace);
    assert!(client.key("a").delete().await.unwrap());
    assert_eq!(client.alarm_disarm(AlarmMember::default()).await.unwrap(), [alarm]);
    client.key("b").put("1").await.unwrap();
}

pub async fn backups_are_streamed(store: &Store) {
    let client = &store.client;
    for number in 0..20 {
        client.key(format!("large/{number}")).put(vec![number; 100 << 10]).await.unwrap();
    }
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("backup");
    let written = client.backup_to(&mut std::fs::File::create(&path).unwrap()).await.unwrap();
    assert!(written > 20 * (100 << 10));
    if !store.is_etcd {
        assert_eq!(quorate::internals::snapshot::verify(&path).unwrap().records, 20);
    }
}
