//! Compares real etcd with the member under test in cases that random requests do not reach: expiring leases, responses too large for one
//! message, requests at the size limits, long-lived streams, and responses that are not about keys.
//!
//! Each test is a script that records what it observes; the output must be the same for both members, through every door.

use std::time::Duration;

use harness::build::*;
use harness::doors::{Door, Store};
use harness::pb::watch_request::RequestUnion;
use harness::pb::*;
use harness::watch::WatchStream;
use harness::{Clients, Kind, raw, render, until};
use tokio_stream::wrappers::ReceiverStream;

use crate::{assert_outputs, compare, compare_at, is_old, note, outputs, quorate};

/// Runs a script that uses features new in etcd 3.7 on the member under test, and on the reference if it is 3.7 or later. The output
/// must equal `expected`, which was recorded from etcd 3.7.4.
async fn expect(doors: &[Door], expected: &str, script: impl AsyncFn(&mut Store, &mut String)) {
    let etcd = harness::optional_reference().map(|reference| Kind::Etcd(reference.etcd)).filter(|etcd| !is_old(etcd));
    for kind in etcd.into_iter().chain(quorate()) {
        let doors = if kind.is_etcd() { &[Door::Port] } else { doors };
        assert_outputs(expected, &outputs(kind, doors, &script).await);
    }
}

/// The doors for scripts about gRPC itself.
fn grpc_doors() -> Vec<Door> {
    Door::ALL.into_iter().filter(|door| *door != Door::Json).collect()
}

async fn put_note(c: &mut Clients, out: &mut String, request: PutRequest) {
    let size = request.value.len();
    note!(out, "{size} bytes: {}", render::outcome(c.kv.put(request).await, render::put));
}

/// An expired lease deletes its keys in one revision, in order, and not before its TTL has passed.
#[tokio::test]
#[ignore = "needs etcd: set QUORATE_REFERENCE_DIR"]
async fn leases_expire() {
    compare(async |store, out| {
        let mut c = store.clients().await;
        let mut stream = WatchStream::open(&c.watch).await;
        stream.create(WatchCreateRequest { prev_kv: true, ..watch("", "\0", 0) }).await;
        for (id, ttl) in [(1, 15), (2, 25), (3, 100_000)] {
            note!(out, "{}", render::outcome(c.lease.lease_grant(LeaseGrantRequest { id, ttl }).await, |r| render::grant(r, true)));
        }
        for (key, lease) in [("c", 1), ("a", 1), ("b", 2), ("d", 3), ("e", 1), ("f", 0), ("e", 0), ("b/2", 2)] {
            note!(out, "{}", render::outcome(c.kv.put(PutRequest { lease, ..put(key, "") }).await, render::put));
        }
        // The second lease is kept alive until the first has expired with its two keys.
        let events = |n| move |seen: &[WatchResponse]| seen.iter().map(|r| r.events.len()).sum::<usize>() == n;
        while !stream.until(Duration::from_millis(500), events(10)).await {
            assert_eq!(c.renew(2).await, Some(25));
        }
        note!(out, "{}", contents(&mut c).await);
        assert!(stream.until(Duration::from_secs(60), events(12)).await, "the second lease did not expire");
        for answer in stream.seen.drain(..) {
            note!(out, "{}", render::watch(&answer));
        }
        note!(out, "{}", contents(&mut c).await);
        for id in [1, 2, 3] {
            let request = LeaseTimeToLiveRequest { id, keys: true };
            note!(out, "{}", render::outcome(c.lease.lease_time_to_live(request).await, render::ttl));
        }
        note!(out, "{:?}", c.renew(1).await);
    })
    .await;
}

async fn own_id(c: &mut Clients) -> u64 {
    c.maintenance.status(StatusRequest {}).await.expect("a status").into_inner().header.expect("a header").member_id
}

async fn contents(c: &mut Clients) -> String {
    render::outcome(c.kv.range(everything()).await, |r| render::range(r, &everything()))
}

/// A lease keeps its remaining TTL across a restart, as far as a client can tell without a clock.
#[tokio::test]
#[ignore = "needs etcd: set QUORATE_REFERENCE_DIR"]
async fn leases_and_keys_survive_a_restart() {
    compare(async |store, out| {
        let mut c = store.clients().await;
        for id in [5, -7, i64::MAX] {
            c.lease.lease_grant(LeaseGrantRequest { id, ttl: 100_000 }).await.expect("a grant");
            c.kv.put(PutRequest { lease: id, ..put(&format!("key of {id}"), "") }).await.expect("a put");
        }
        c.kv.delete_range(delete("key of 5", "")).await.expect("a delete");
        c.kv.compact(CompactionRequest { revision: 4, physical: true }).await.expect("a compaction");
        store.restart().await;
        let mut c = store.clients().await;
        note!(out, "{}", contents(&mut c).await);
        for id in [5, -7, i64::MAX] {
            let request = LeaseTimeToLiveRequest { id, keys: true };
            note!(out, "{}", render::outcome(c.lease.lease_time_to_live(request).await, render::ttl));
        }
        for revision in [0, 3, 4, 5] {
            note!(out, "{}", render::outcome(c.maintenance.hash_kv(HashKvRequest { revision }).await, render::hash_kv));
        }
        // The key is still attached to the lease.
        note!(out, "{}", render::outcome(c.lease.lease_revoke(LeaseRevokeRequest { id: -7 }).await, render::revoke));
        note!(out, "{}", contents(&mut c).await);
    })
    .await;
}

/// Events that do not fit into one message are split if the watch allows fragments, and are otherwise sent whole.
#[tokio::test]
#[ignore = "needs etcd: set QUORATE_REFERENCE_DIR"]
async fn watches_of_big_events() {
    compare(async |store, out| {
        let mut c = store.clients().await;
        for i in 0..6 {
            let request = PutRequest { key: format!("k{i}").into(), value: blob(700_000), ..Default::default() };
            put_note(&mut c, out, request).await;
        }
        for fragment in [false, true] {
            let mut stream = WatchStream::open(&c.watch).await;
            stream.create(WatchCreateRequest { fragment, ..watch("", "\0", 1) }).await;
            let complete = |seen: &[WatchResponse]| seen.iter().map(|r| r.events.len()).sum::<usize>() == 6;
            assert!(stream.until(Duration::from_secs(20), complete).await, "fragment={fragment}: not all events");
            let answers: Vec<_> = stream.seen.iter().filter(|a| !a.events.is_empty()).collect();
            for event in answers.iter().flat_map(|a| &a.events) {
                note!(out, "fragment={fragment}: {}", render::event(event));
            }
            if fragment {
                // The server decides where to split.
                assert!(answers.len() > 1, "the events were not split");
                assert!(answers.iter().all(|a| a.events.len() <= 2), "a message exceeds the limit");
            }
            note!(out, "fragment={fragment}: the last one says {}", answers[answers.len() - 1].fragment);
            // quorate may start a new response between two revisions, whereas etcd sends a single response of any size. Neither splits a
            // revision.
        }
    })
    .await;
}

/// Requests that exceed a size limit: the error texts, and the order of the checks.
#[tokio::test]
#[ignore = "needs etcd: set QUORATE_REFERENCE_DIR"]
async fn sizes() {
    compare(async |store, out| {
        let mut c = store.clients().await;
        let big = |size| PutRequest { key: "big".into(), value: blob(size), ..Default::default() };
        // Includes the largest size that every etcd accepts and the smallest that every etcd rejects. Between the two, the outcome depends
        // on the member ID.
        for size in [1_000_000, 1_500_000, 1_572_837, 1_572_841, 1_900_000, 2_097_000, 2_097_200] {
            put_note(&mut c, out, big(size)).await;
        }
        let refusal = c.kv.put(big(3_000_000)).await.expect_err("the message is too large");
        note!(out, "{}", render::error(&refusal).replace("max (", "max\nlarger than max: ("));
        put_note(&mut c, out, PutRequest { ignore_value: true, ..big(1_600_000) }).await;
        put_note(&mut c, out, PutRequest { lease: 77, ..big(1_600_000) }).await;
        put_note(&mut c, out, PutRequest { key: "".into(), ..big(1_600_000) }).await;
        let long = || "x".repeat(1_600_000);
        let print = |r: &RangeResponse| format!("RANGE {} {}", render::header(&r.header), r.count);
        note!(out, "{}", render::outcome(c.kv.range(range(&long(), "")).await, print));
        note!(out, "{}", render::outcome(c.kv.delete_range(delete(&long(), "")).await, render::delete));
        let read_only = txn([range(&long(), "").into()]);
        note!(out, "{}", render::outcome(c.kv.txn(read_only).await, |r| format!("TXN {}", r.succeeded)));
        let write = txn([put(&long(), "").into()]);
        note!(out, "{}", render::outcome(c.kv.txn(write).await, |r| format!("TXN {}", r.succeeded)));
        // A response may be larger than any request.
        for i in 0..5 {
            c.kv.put(PutRequest { key: format!("part{i}").into(), ..big(1_000_000) }).await.expect("a put");
        }
        note!(out, "{}", contents(&mut c).await);
    })
    .await;
}

/// One KeepAlive stream for many leases, some of which do not exist.
#[tokio::test]
#[ignore = "needs etcd: set QUORATE_REFERENCE_DIR"]
async fn long_lived_keep_alive_stream() {
    compare(async |store, out| {
        let mut c = store.clients().await;
        for id in [1, 2] {
            c.lease.lease_grant(LeaseGrantRequest { id, ttl: 1000 * id }).await.expect("a grant");
        }
        let (requests, to_send) = tokio::sync::mpsc::channel(16);
        // The first request is queued before the call, which may return only after the first response.
        requests.send(LeaseKeepAliveRequest { id: 1 }).await.expect("the channel has capacity");
        let mut renewals = c.lease.lease_keep_alive(ReceiverStream::new(to_send)).await.expect("a stream").into_inner();
        note!(out, "{:?}", renewals.message().await.expect("a keep-alive response").map(|b| render::keep_alive(&b)));
        for id in [2, 3, 0, 1, 1, -1] {
            requests.send(LeaseKeepAliveRequest { id }).await.expect("an open stream");
            note!(out, "{:?}", renewals.message().await.expect("a keep-alive response").map(|b| render::keep_alive(&b)));
        }
        c.lease.lease_revoke(LeaseRevokeRequest { id: 2 }).await.expect("a revoke");
        requests.send(LeaseKeepAliveRequest { id: 2 }).await.expect("an open stream");
        note!(out, "{:?}", renewals.message().await.expect("a keep-alive response").map(|b| render::keep_alive(&b)));
        drop(requests);
        note!(out, "{:?}", renewals.message().await.expect("the end").map(|b| render::keep_alive(&b)));
    })
    .await;
}

/// A Watch stream stays open when the client sends no more requests; empty requests are ignored.
#[tokio::test]
#[ignore = "needs etcd: set QUORATE_REFERENCE_DIR"]
async fn watch_streams() {
    compare(async |store, out| {
        let mut c = store.clients().await;
        let mut stream = WatchStream::open(&c.watch).await;
        stream.send_empty().await;
        stream.send(RequestUnion::CancelRequest(WatchCancelRequest { watch_id: 12 })).await;
        stream.send(RequestUnion::ProgressRequest(WatchProgressRequest {})).await;
        // The server assigns ids from 0 on, skips those in use, and never reuses one.
        for watch_id in [0, 0, 3, 3, 0, 0, -1, -1, 0] {
            let answer = stream.create(WatchCreateRequest { watch_id, ..watch("a", "", 0) }).await;
            note!(out, "asked for {watch_id}: {}", render::watch(&answer));
        }
        for id in [1, 3, -1] {
            stream.cancel(id).await;
        }
        for watch_id in [0, 3, 1] {
            let answer = stream.create(WatchCreateRequest { watch_id, ..watch("a", "", 0) }).await;
            note!(out, "asked for {watch_id}: {}", render::watch(&answer));
        }
        stream.barrier(1).await;
        stream.seen.clear();
        c.kv.put(put("a", "1")).await.expect("a put");
        stream.barrier(2).await;
        let mut ids: Vec<_> = stream.seen.iter().filter(|a| !a.events.is_empty()).map(|a| a.watch_id).collect();
        ids.sort();
        note!(out, "delivered to {ids:?}");

        // The client closed its sending half right after one request.
        let request = WatchRequest { request_union: Some(RequestUnion::CreateRequest(watch("b", "", 0))) };
        let mut answers = c.watch.watch(tokio_stream::iter([request])).await.expect("a stream").into_inner();
        let created = answers.message().await.expect("a response").expect("a response");
        note!(out, "{}", render::watch(&created));
        c.kv.put(put("b", "1")).await.expect("a put");
        let event = answers.message().await.expect("a response").expect("a response");
        note!(out, "{}", render::watch(&event));
    })
    .await;
}

/// The server cancels a watch below the compacted revision; the watch id is reusable once the client has also canceled the watch.
#[tokio::test]
#[ignore = "needs etcd: set QUORATE_REFERENCE_DIR"]
async fn watches_from_compacted_revisions() {
    compare(async |store, out| {
        let mut c = store.clients().await;
        for i in 0..5 {
            c.kv.put(put("a", &i.to_string())).await.expect("a put");
        }
        c.kv.delete_range(delete("a", "")).await.expect("a delete");
        for revision in [0, 0, 3] {
            let request = CompactionRequest { revision, physical: true };
            note!(out, "{}", render::outcome(c.kv.compact(request).await, render::compact));
        }
        let mut stream = WatchStream::open(&c.watch).await;
        for start in [1, 2, 3, 4, 7] {
            let request = WatchCreateRequest { watch_id: 10 + start, prev_kv: true, ..watch("a", "", start) };
            note!(out, "from {start}: {}", render::watch(&stream.create(request).await));
        }
        let canceled = |seen: &[WatchResponse]| seen.iter().filter(|a| a.compact_revision != 0).count() == 2;
        assert!(stream.until(Duration::from_secs(20), canceled).await, "not canceled");
        let again = WatchCreateRequest { watch_id: 11, ..watch("a", "", 0) };
        note!(out, "again: {}", render::watch(&stream.create(again.clone()).await));
        stream.cancel(11).await;
        stream.cancel(12).await;
        note!(out, "again: {}", render::watch(&stream.create(again).await));
        stream.barrier(7).await;
        let mut lines: Vec<String> = stream.seen.iter().filter(|a| a.canceled || !a.events.is_empty()).map(render::watch).collect();
        lines.sort();
        note!(out, "{}", lines.join("\n"));
        // Checks which history remains when the compaction is at the revision of the deletion.
        let request = CompactionRequest { revision: 7, physical: true };
        note!(out, "{}", render::outcome(c.kv.compact(request).await, render::compact));
        for revision in [6, 7, 8, -1, i64::MIN] {
            note!(out, "{}", render::outcome(c.maintenance.hash_kv(HashKvRequest { revision }).await, render::hash_kv));
        }
        let mut stream = WatchStream::open(&c.watch).await;
        stream.create(WatchCreateRequest { prev_kv: true, ..watch("a", "", 7) }).await;
        stream.barrier(7).await;
        note!(out, "{}", stream.seen.iter().filter(|a| !a.events.is_empty()).map(render::watch).collect::<String>());
    })
    .await;
}

/// A watch from a future revision gets neither earlier events nor progress notifications.
#[tokio::test]
#[ignore = "needs etcd: set QUORATE_REFERENCE_DIR"]
async fn watches_from_future_revisions() {
    compare(async |store, out| {
        let mut c = store.clients().await;
        let mut stream = WatchStream::open(&c.watch).await;
        stream.create(watch("", "\0", 5)).await;
        stream.create(WatchCreateRequest { prev_kv: true, ..watch("a", "", 4) }).await;
        stream.create(watch("a", "", 1)).await;
        stream.send(RequestUnion::ProgressRequest(WatchProgressRequest {})).await;
        for i in 0..6 {
            c.kv.put(put("a", &i.to_string())).await.expect("a put");
        }
        stream.barrier(7).await;
        let mut lines: Vec<String> = Vec::new();
        for answer in &stream.seen {
            lines.extend(answer.events.iter().map(|e| format!("watch {}: {}", answer.watch_id, render::event(e))));
        }
        lines.sort();
        note!(out, "{lines:#?}");
    })
    .await;
}

/// Responses that are not about keys: which fields are set, and how a snapshot is split.
#[tokio::test]
#[ignore = "needs etcd: set QUORATE_REFERENCE_DIR"]
async fn maintenance() {
    compare(async |store, out| {
        let mut c = store.clients().await;
        c.kv.put(put("a", "1")).await.expect("a put");
        let members = c.cluster.member_list(MemberListRequest { linearizable: false }).await.expect("a list").into_inner();
        let own = own_id(&mut c).await;
        note!(out, "Cluster.MemberList: {:?} {}", render::members(&members, &store.name), members.members[0].id == own);
        note!(out, "{}", members.header.as_ref().is_some_and(|h| h.member_id == own));

        let status = c.maintenance.status(StatusRequest {}).await.expect("a status").into_inner();
        note!(out, "{}", render::header(&status.header));
        note!(out, "version {} db {} in use {}", !status.version.is_empty(), status.db_size > 0, status.db_size_in_use > 0);
        note!(out, "in use no more than there is: {}", status.db_size_in_use <= status.db_size);
        note!(out, "leader {} term {} index {}", status.leader == own, status.raft_term > 0, status.raft_index > 0);
        note!(out, "applied {} learner {}", (1..=status.raft_index).contains(&status.raft_applied_index), status.is_learner);
        note!(out, "errors {:?}", status.errors);
        note!(out, "the header's term is the member's: {}", status.header.is_some_and(|h| h.raft_term == status.raft_term));

        let answer = c.maintenance.defragment(DefragmentRequest {}).await;
        note!(out, "{:?}", answer.map(|r| r.into_inner().header).map_err(|s| render::error(&s)));
        for target_id in [0, 5, own] {
            let answer = c.maintenance.move_leader(MoveLeaderRequest { target_id }).await;
            note!(out, "{:?}", answer.map(|r| r.into_inner().header).map_err(|s| render::error(&s)));
        }
        note!(out, "{}", render::outcome(c.maintenance.hash(HashRequest {}).await, |r| render::header(&r.header)));
        note!(out, "{}", render::outcome(c.maintenance.alarm(AlarmRequest::default()).await, render::alarm));

        let mut parts = c.maintenance.snapshot(SnapshotRequest {}).await.expect("a snapshot").into_inner();
        let (mut size, mut left, mut last, mut headers, mut ended) = (0u64, None, 0, 0, 0);
        while let Some(part) = parts.message().await.expect("a part") {
            let length = part.blob.len() as u64;
            // Clients may stop reading when `remaining_bytes` reaches 0.
            assert!(left.is_none_or(|left| part.remaining_bytes <= left), "remaining_bytes grows");
            ended += usize::from(part.remaining_bytes == 0);
            headers += usize::from(part.header.is_some());
            (size, left, last) = (size + length, Some(part.remaining_bytes), length);
        }
        assert!(ended <= 2, "after the last part of the data there is only the checksum");
        // etcdctl uses the length to recognize a snapshot that ends with a checksum, and refuses any other snapshot.
        note!(out, "ends with {last} bytes, of a length that is {} modulo 512, {left:?} left, {headers} headers", size % 512);
    })
    .await;
}

/// The error code and message for unknown methods and services.
#[tokio::test]
#[ignore = "needs etcd: set QUORATE_REFERENCE_DIR"]
async fn unknown_methods() {
    compare_at(&grpc_doors(), async |store, out| {
        let c = store.clients().await;
        for path in ["/etcdserverpb.KV/Nothing", "/etcdserverpb.Maintenance/Nothing", "/nothing/Nothing", "/nothing.at.all/Nothing"] {
            let answer = raw::unary(&c.channel, path, bytes::Bytes::new()).await;
            note!(out, "{path}: {:?}", answer.map(|_| ()).map_err(|s| render::error(&s)));
        }
        for body in [&b"\xff"[..], b"\x0a\x05a"] {
            let answer = raw::unary(&c.channel, "/etcdserverpb.KV/Range", bytes::Bytes::from_static(body)).await;
            note!(out, "{body:?}: {:?}", answer.map(|_| ()).map_err(|s| s.code()));
        }
        // Unknown fields are ignored.
        let mut unknown = b"\x0a\x01a".to_vec();
        unknown.extend(b"\xf8\x07\x01\xfa\x07\x03abc");
        let answer = raw::unary(&c.channel, "/etcdserverpb.KV/Range", unknown.into()).await;
        note!(out, "{:?}", answer.map(|_| ()).map_err(|s| render::error(&s)));
    })
    .await;
}

/// The NOSPACE alarm: which requests are refused, with which error message, and which still work.
#[tokio::test]
#[ignore = "needs etcd: set QUORATE_REFERENCE_DIR"]
async fn alarms() {
    compare(async |store, out| {
        let mut c = store.clients().await;
        let own = own_id(&mut c).await;
        for key in ["a", "b", "c"] {
            c.kv.put(put(key, "1")).await.expect("a put");
        }
        c.lease.lease_grant(LeaseGrantRequest { id: 1, ttl: 100_000 }).await.expect("a grant");
        // The actions are GET, ACTIVATE, DEACTIVATE; the alarm types are NONE, NOSPACE, CORRUPT.
        let both = [
            (1, own, 1),
            (1, own, 1),
            (0, 0, 0),
            (0, 0, 1),
            (0, 0, 2),
            (0, 5, 1),
            (2, 5, 1),
            (2, 0, 1),
            (2, own, 0),
            (1, own, 0),
            (0, 0, 0),
        ];
        for (action, member_id, alarm) in both {
            let answer = c.maintenance.alarm(AlarmRequest { action, member_id, alarm }).await;
            note!(out, "{action} {alarm}: {}", render::outcome(answer, render::alarm));
        }
        for (alarm, name) in [(1, "space"), (2, "corrupt")] {
            let print_txn = |r: &TxnResponse| format!("TXN {}", render::header(&r.header));
            for request in [
                put("", ""),
                put("new", "1"),
                PutRequest { lease: 99, ..put("new", "1") },
                PutRequest { ignore_value: true, ..put("x", "") },
            ] {
                note!(out, "{name}: {}", render::outcome(c.kv.put(request).await, render::put));
            }
            note!(out, "{name}: {}", render::outcome(c.kv.range(range("a", "")).await, |r| render::range(r, &range("a", ""))));
            let local = RangeRequest { serializable: true, ..range("a", "") };
            note!(out, "{name}: {}", render::outcome(c.kv.range(local.clone()).await, |r| render::range(r, &local)));
            for ops in [
                vec![range("a", "").into()],
                vec![put("a", "").into()],
                vec![put("", "").into()],
                vec![range("", "").into(), put("a", "").into()],
            ] {
                note!(out, "{name}: {}", render::outcome(c.kv.txn(txn(ops)).await, print_txn));
            }
            let untaken = TxnRequest { failure: vec![put("a", "").into()], ..Default::default() };
            note!(out, "{name}: {}", render::outcome(c.kv.txn(untaken).await, print_txn));
            note!(out, "{name}: {}", render::outcome(c.kv.txn(txn([delete("none", "").into()])).await, print_txn));
            for (id, ttl) in [(2, 1000), (1, 1000), (2, i64::MAX)] {
                let granted = c.lease.lease_grant(LeaseGrantRequest { id, ttl }).await;
                note!(out, "{name}: {}", render::outcome(granted, |r| render::grant(r, true)));
            }
            note!(out, "{name}: {}", render::outcome(c.lease.lease_revoke(LeaseRevokeRequest { id: 99 }).await, render::revoke));
            note!(out, "{name}: {}", render::outcome(c.lease.lease_leases(LeaseLeasesRequest {}).await, render::leases));
            let request = LeaseTimeToLiveRequest { id: 1, keys: true };
            note!(out, "{name}: {}", render::outcome(c.lease.lease_time_to_live(request).await, render::ttl));
            note!(out, "{name}: {}", render::outcome(c.kv.delete_range(delete("b", "")).await, render::delete));
            let request = CompactionRequest { revision: 2 + i64::from(alarm), physical: true };
            note!(out, "{name}: {}", render::outcome(c.kv.compact(request).await, render::compact));
            note!(out, "{name}: {}", render::outcome(c.maintenance.hash_kv(HashKvRequest { revision: 0 }).await, render::hash_kv));
            let status = c.maintenance.status(StatusRequest {}).await.expect("a status").into_inner();
            note!(out, "{name}: {:?}", status.errors.iter().map(|e| e.replace(&own.to_string(), "own")).collect::<Vec<_>>());
            let off = AlarmRequest { action: 2, member_id: own, alarm };
            note!(out, "{name}: {}", render::outcome(c.maintenance.alarm(off).await, render::alarm));
            note!(out, "{name}: {}", render::outcome(c.kv.put(put("a", "2")).await, render::put));
            if alarm == 1 {
                let on = AlarmRequest { action: 1, member_id: own, alarm: 2 };
                note!(out, "{name}: {}", render::outcome(c.maintenance.alarm(on).await, render::alarm));
            }
        }
        // An alarm survives a restart.
        let on = AlarmRequest { action: 1, member_id: own, alarm: 1 };
        note!(out, "{}", render::outcome(c.maintenance.alarm(on).await, render::alarm));
        store.restart().await;
        let mut c = store.clients().await;
        note!(out, "{}", render::outcome(c.maintenance.alarm(AlarmRequest::default()).await, render::alarm));
        note!(out, "{}", render::outcome(c.kv.put(put("a", "3")).await, render::put));
    })
    .await;
}

/// RangeStream: the concatenated chunks equal the Range response. The server chooses the chunk boundaries.
#[tokio::test]
async fn range_streams() {
    let expected = r#"
all: a=0 b=1 c=2 d=3 | revision 6 count 4 more false
limit 2: a=0 b=1 | revision 6 count 4 more true
count only: | revision 6 count 4 more false
at 3: a=0 b=1 | revision 6 count 2 more false
none: | revision 6 count 0 more false
ascending: a=0 b=1 c=2 d=3 | revision 6 count 4 more false
descending: Unimplemented RangeStream does not support custom sort orders
by version: Unimplemented RangeStream does not support custom sort orders
filtered: Unimplemented RangeStream does not support revision filters
no key: InvalidArgument etcdserver: key is not provided
unknown order: InvalidArgument etcdserver: invalid sort option
of the future: OutOfRange etcdserver: mvcc: required revision is a future revision
"#;
    expect(&grpc_doors(), expected, async |store, out| {
        let mut c = store.clients().await;
        for (at, key) in ["a", "b", "c", "d"].into_iter().enumerate() {
            c.kv.put(put(key, &at.to_string())).await.expect("a put");
        }
        c.kv.delete_range(delete("none", "")).await.expect("a delete");
        c.kv.put(put("other", "")).await.expect("a put");
        let all = range("a", "e");
        let sorted = |order, target| RangeRequest { sort_order: order, sort_target: target, ..all.clone() };
        for (name, request) in [
            ("all", all.clone()),
            ("limit 2", RangeRequest { limit: 2, ..all.clone() }),
            ("count only", RangeRequest { count_only: true, ..all.clone() }),
            ("at 3", RangeRequest { revision: 3, ..all.clone() }),
            ("none", range("x", "y")),
            ("ascending", sorted(1, 0)),
            ("descending", sorted(2, 0)),
            ("by version", sorted(1, 1)),
            ("filtered", RangeRequest { min_mod_revision: 2, ..all.clone() }),
            ("no key", RangeRequest::default()),
            ("unknown order", sorted(9, 0)),
            ("of the future", RangeRequest { revision: 99, ..all.clone() }),
        ] {
            note!(out, "{name}: {}", read_stream(&mut c, request).await.unwrap_or_else(|s| format!("{:?} {}", s.code(), s.message())));
        }
    })
    .await;
}

async fn read_stream(c: &mut Clients, request: RangeRequest) -> Result<String, tonic::Status> {
    let mut chunks = c.kv.range_stream(request).await?.into_inner();
    let mut text = String::new();
    while let Some(chunk) = chunks.message().await? {
        let chunk = chunk.range_response.expect("a response");
        for kv in &chunk.kvs {
            let kv = harness::pb::kv(kv);
            text += &format!("{}={} ", String::from_utf8_lossy(&kv.key), String::from_utf8_lossy(&kv.value));
        }
        if let Some(header) = chunk.header {
            text += &format!("| revision {} count {} more {}", header.revision, chunk.count, chunk.more);
        }
    }
    Ok(text)
}

/// Compressed requests are subject to the same size limit as others, however small they are on the wire.
#[tokio::test]
async fn compressed_requests() {
    let expected = r#"
PUT 2
RANGE 1000000 bytes
TXN true
too large: InvalidArgument etcdserver: request is too large
larger than a message: ResourceExhausted grpc: received message after decompression larger than max 2097152
renewed 1: 1000
renewed 2: 0
"#;
    expect(&grpc_doors(), expected, async |store, out| {
        let c = store.clients().await;
        let gzip = tonic::codec::CompressionEncoding::Gzip;
        let mut kv = c.kv.clone().send_compressed(gzip).accept_compressed(gzip);
        let big = |size: usize| PutRequest { key: "big".into(), value: vec![b'x'; size].into(), ..Default::default() };
        let answer = kv.put(big(1_000_000)).await.expect("a put").into_inner();
        note!(out, "PUT {}", answer.header.expect("a header").revision);
        let found = kv.range(range("big", "")).await.expect("a range").into_inner();
        note!(out, "RANGE {} bytes", harness::pb::kv(&found.kvs[0]).value.len());
        note!(out, "TXN {}", kv.txn(txn([put("a", "").into()])).await.expect("a txn").into_inner().succeeded);
        for (name, size) in [("too large", 2_000_000), ("larger than a message", 20_000_000)] {
            let refused = kv.put(big(size)).await.expect_err("the request is too large");
            note!(out, "{name}: {:?} {}", refused.code(), refused.message());
        }
        let mut lease = c.lease.clone().send_compressed(gzip).accept_compressed(gzip);
        lease.lease_grant(LeaseGrantRequest { id: 1, ttl: 1000 }).await.expect("a grant");
        let requests = [1, 2].map(|id| LeaseKeepAliveRequest { id });
        let mut renewals = lease.lease_keep_alive(tokio_stream::iter(requests)).await.expect("a stream").into_inner();
        while let Some(renewal) = renewals.message().await.expect("a keep-alive response") {
            note!(out, "renewed {}: {}", renewal.id, renewal.ttl);
        }
    })
    .await;
}

/// A snapshot's responses name the storage version of its content, which an enabled downgrade selects.
#[tokio::test]
async fn snapshot_reports_its_storage_version() {
    let script = async |store: &mut Store, out: &mut String| {
        let mut c = store.clients().await;
        for is_downgrading in [false, true] {
            if is_downgrading {
                c.maintenance.downgrade(DowngradeRequest { action: 1, version: "3.6".into() }).await.expect("a downgrade");
            }
            let mut parts = c.maintenance.snapshot(SnapshotRequest {}).await.expect("a snapshot").into_inner();
            note!(out, "{}", parts.message().await.expect("a part").expect("a first part").version);
        }
    };
    // etcd changes its storage version only some time after the request, so it does not run this script.
    if let Some(kind) = quorate() {
        assert_outputs("\n3.7.0\n3.6.0\n", &outputs(kind, &[Door::Port], &script).await);
    }
}

/// A downgrade can be validated, enabled and canceled, and Status reports its state.
#[tokio::test]
async fn downgrades() {
    let expected = r#"
0 3.6: 3.7
0 3.6.9: 3.7
0 3.7: InvalidArgument etcdserver: invalid downgrade target version
0 x: InvalidArgument etcdserver: wrong downgrade target version format
9 3.6: Unknown etcdserver: unknown method
2 : 3.7
1 3.5: InvalidArgument etcdserver: invalid downgrade target version
false ""
1 3.6.1: 3.7
true "3.6.0"
2 : 3.7
false ""
"#;
    expect(&Door::ALL, expected, async |store, out| {
        let mut c = store.clients().await;
        let status = async |c: &mut Clients| c.maintenance.status(StatusRequest {}).await.expect("a status").into_inner();
        // A new etcd determines its storage version during its first seconds.
        until("the storage version", async || status(&mut c).await.storage_version == "3.7.0").await;
        let steps = [
            (0, "3.6"),
            (0, "3.6.9"),
            (0, "3.7"),
            (0, "x"),
            (9, "3.6"),
            (2, ""),
            (1, "3.5"),
            (-1, ""),
            (1, "3.6.1"),
            (-1, ""),
            (2, ""),
            (-1, ""),
        ];
        for (action, version) in steps {
            if action == -1 {
                let info = status(&mut c).await.downgrade_info.expect("downgrade info");
                note!(out, "{} {:?}", info.enabled, info.target_version);
                continue;
            }
            let answer = c.maintenance.downgrade(DowngradeRequest { action, version: version.into() }).await;
            let answer = answer.map(|answer| answer.into_inner().version);
            note!(out, "{action} {version}: {}", answer.unwrap_or_else(|s| format!("{:?} {}", s.code(), s.message())));
        }
    })
    .await;
}
