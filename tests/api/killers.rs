//! Requests that crash or block a running etcd 3.5.30, and similar requests. The member under test must answer each with an error or a
//! valid response, keep no effect of a refused request, continue to serve, and restart.
//!
//! Each attack declares its effect on etcd. With etcd itself as the subject (`QUORATE_SUBJECT=etcd`) the test checks that effect, to
//! confirm that the attacks really work. Attacks that would exhaust the machine are never sent to etcd.

use std::time::Duration;

use bytes::{BufMut, Bytes, BytesMut};
use harness::build::*;
use harness::pb::watch_request::RequestUnion;
use harness::pb::*;
use harness::watch::WatchStream;
use harness::{Clients, Kind, Member, raw, render, until};
use tonic::Request;
use tonic::metadata::MetadataMap;

/// What an attack does to etcd 3.5.30.
#[derive(Clone, Copy, PartialEq)]
enum Etcd {
    /// The process exits.
    Dies,
    /// The process exits, or refuses to start again.
    DoesNotStart,
    /// etcd survives the attack, and the subject must survive it too.
    Lives,
    /// The attack needs more memory or time than a test has.
    NotTried,
}

/// The subject's expected response, and the expected content of the store afterwards.
struct Expected {
    etcd: Etcd,
    /// The printed response must begin with one of these.
    answers: &'static [&'static str],
    /// The printed content of the store afterwards; `None` if it is unchanged, [`ANYTHING`] if it is unpredictable.
    leaves: Option<&'static str>,
}

const INVALID: &str = "ERROR InvalidArgument (3)";
const ANY_ERROR: &str = "ERROR";

/// For attacks that cancel requests, which may still be applied at any time.
const ANYTHING: &str = "*";

/// The initial content of the store: the keys a, b and c, written at revisions 2 to 4, each with its own name as the value.
const STORE: &str = "count=3 more=false
  \"a\"=\"a\" create=2 mod=2 version=1 lease=0
  \"b\"=\"b\" create=3 mod=3 version=1 lease=0
  \"c\"=\"c\" create=4 mod=4 version=1 lease=0";

async fn contents(clients: &mut Clients) -> String {
    let all = clients.kv.range(everything()).await.expect("a range after the attack");
    let text = render::range(all.get_ref(), &everything());
    text.split_once("; ").map_or(text.clone(), |(_, pairs)| pairs.to_owned())
}

/// Runs an attack on a new member and checks that the member survives.
async fn survive(expected: Expected, attack: impl AsyncFnOnce(Clients) -> String) {
    let subject = Kind::subject();
    if subject.is_etcd() && expected.etcd == Etcd::NotTried {
        return;
    }
    let etcd_crashes = subject.is_etcd() && expected.etcd != Etcd::Lives;
    let mut member = Member::start(subject, &[]).await;
    let mut clients = member.clients().await;
    for key in ["a", "b", "c"] {
        clients.kv.put(put(key, key)).await.expect("a put before the attack");
    }
    let watchdog = Watchdog::start(member.process().id());
    let answer = attack(clients.clone()).await;
    if etcd_crashes {
        return check_effect_on_etcd(member, expected.etcd, &answer).await;
    }
    assert_eq!(member.exited(), None, "the member died; its response: {answer}");
    let peak = watchdog.stop();
    assert!(peak < MEMORY_LIMIT, "the attack took {} MiB of memory", peak >> 20);
    assert!(expected.answers.iter().any(|e| answer.starts_with(e)), "unexpected response: {answer}");

    // The member still serves requests, and a refused request has had no effect.
    let mut clients = member.clients().await;
    let leaves = expected.leaves.unwrap_or(STORE);
    let before = revision(&mut clients).await;
    if leaves != ANYTHING {
        assert_eq!(contents(&mut clients).await, leaves);
    }
    clients.kv.put(put("after", "1")).await.expect("a put after the attack");
    if leaves != ANYTHING {
        assert_eq!(revision(&mut clients).await, before + 1);
    }
    clients.kv.delete_range(delete("after", "")).await.expect("a delete after the attack");

    // The member restarts from its log, even if the log contains the attack.
    member.kill();
    member.launch().await;
    let mut clients = member.clients().await;
    if leaves != ANYTHING {
        assert_eq!(contents(&mut clients).await, leaves);
    }
    clients.kv.put(put("after", "2")).await.expect("a put after the restart");
}

/// Checks that the attack has the declared effect on etcd.
async fn check_effect_on_etcd(mut member: Member, expected: Etcd, answer: &str) {
    if expected == Etcd::DoesNotStart {
        member.kill();
        assert!(member.try_launch().await.is_err(), "etcd starts again; its response was: {answer}");
        return;
    }
    for _ in 0..100 {
        if member.exited().is_some() {
            return;
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    panic!("etcd survived; its response: {answer}");
}

async fn revision(clients: &mut Clients) -> i64 {
    let answer = clients.kv.range(range("a", "")).await.expect("a range").into_inner();
    answer.header.expect("a header").revision
}

/// The member's resident memory must stay below this many bytes during an attack.
const MEMORY_LIMIT: u64 = 1 << 30;

/// Monitors the memory of the attacked process and kills it before it exhausts the machine.
struct Watchdog {
    stop: std::sync::mpsc::Sender<()>,
    thread: std::thread::JoinHandle<u64>,
}

impl Watchdog {
    fn start(pid: u32) -> Watchdog {
        let (stop, stopped) = std::sync::mpsc::channel();
        let thread = std::thread::spawn(move || {
            let mut peak = 0;
            loop {
                let status = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
                let resident =
                    status.lines().find_map(|l| l.strip_prefix("VmRSS:")?.trim().strip_suffix(" kB")?.trim().parse::<u64>().ok());
                peak = peak.max(resident.unwrap_or(0) << 10);
                if peak >= 2 * MEMORY_LIMIT
                    && let Some(pid) = rustix::process::Pid::from_raw(pid as i32)
                {
                    let _ = rustix::process::kill_process(pid, rustix::process::Signal::KILL);
                }
                if stopped.recv_timeout(Duration::from_millis(20)) != Err(std::sync::mpsc::RecvTimeoutError::Timeout) {
                    return peak;
                }
            }
        });
        Watchdog { stop, thread }
    }

    /// Stops monitoring, and returns the peak resident memory in bytes, or 0 if /proc does not report it.
    fn stop(self) -> u64 {
        let _ = self.stop.send(());
        self.thread.join().expect("the watchdog does not panic")
    }
}

/// The outcome of a Txn, without the details of the response.
async fn send_txn(mut clients: Clients, request: TxnRequest) -> String {
    render::outcome(clients.kv.txn(request).await, |r| format!("TXN {}", r.succeeded))
}

async fn send_alarm(mut clients: Clients, action: i32, alarm: i32) -> String {
    render::outcome(clients.maintenance.alarm(AlarmRequest { action, alarm, member_id: 1 }).await, render::alarm)
}

/// Replaces the store's content with four keys that have 1 MiB values, and returns the revision.
async fn four_big_pairs(c: &mut Clients) -> i64 {
    c.kv.delete_range(delete("\0", "\0")).await.expect("a delete");
    for i in 0..4 {
        c.kv.put(PutRequest { key: format!("big{i}").into(), value: blob(1 << 20), ..Default::default() }).await.expect("a put");
    }
    revision(c).await
}

/// Generates a test for each attack.
macro_rules! attacks {
    ($($(#[$doc:meta])* $name:ident: $expected:expr, $attack:expr;)*) => {
        $($(#[$doc])* #[tokio::test] async fn $name() { survive($expected, $attack).await })*
    };
}

const fn dies(answers: &'static [&'static str]) -> Expected {
    Expected { etcd: Etcd::Dies, answers, leaves: None }
}

const fn does_not_start(answers: &'static [&'static str]) -> Expected {
    Expected { etcd: Etcd::DoesNotStart, answers, leaves: None }
}

const fn lives(answers: &'static [&'static str]) -> Expected {
    Expected { etcd: Etcd::Lives, answers, leaves: None }
}

const fn not_tried(answers: &'static [&'static str]) -> Expected {
    Expected { etcd: Etcd::NotTried, answers, leaves: None }
}

attacks! {
    /// etcd looks up the sort function of the unknown target, gets nil, and calls it.
    range_with_unknown_sort_target: dies(&[INVALID]), async |mut c: Clients| {
        render::outcome(c.kv.range(RangeRequest { sort_target: 9, ..everything() }).await, |r| format!("RANGE {}", r.count))
    };

    range_with_negative_sort_target: dies(&[INVALID]), async |mut c: Clients| {
        let request = RangeRequest { sort_target: -1, sort_order: 2, ..range("a", "") };
        render::outcome(c.kv.range(request).await, |r| format!("RANGE {}", r.count))
    };

    /// The put in the same Txn must have no effect.
    txn_with_unknown_sort_target: dies(&[INVALID]), async |c: Clients| {
        send_txn(c, txn([put("new", "1").into(), RangeRequest { sort_target: 9, ..everything() }.into()])).await
    };

    nested_txn_with_unknown_sort_target: dies(&[INVALID]), async |c: Clients| {
        let inner = txn([RangeRequest { sort_target: 9, sort_order: 1, ..everything() }.into()]);
        send_txn(c, txn([put("new", "1").into(), txn([txn([]).into(), inner.into()]).into()])).await
    };

    /// etcd's overlap check misses that the open-ended delete covers the put's key, so `ignore_value` finds no value to keep.
    txn_keeps_the_value_of_a_key_it_deletes: does_not_start(&[INVALID]), async |c: Clients| {
        send_txn(c, txn([delete("a", "\0").into(), PutRequest { ignore_value: true, ..put("b", "") }.into()])).await
    };

    txn_keeps_the_lease_of_a_key_it_deletes: does_not_start(&[INVALID]), async |c: Clients| {
        let inner = txn([PutRequest { ignore_lease: true, ..put("b", "x") }.into()]);
        send_txn(c, txn([delete("\0", "\0").into(), inner.into()])).await
    };

    /// Like the previous attack, but the delete is in the taken branch of a nested Txn, and the put follows it in the outer Txn.
    nested_txn_deletes_a_key_whose_value_is_kept: does_not_start(&[INVALID]), async |c: Clients| {
        let inner = TxnRequest { failure: vec![delete("a", "").into()], ..txn([delete("b", "\0").into()]) };
        send_txn(c, txn([inner.into(), PutRequest { ignore_value: true, ..put("c", "") }.into()])).await
    };

    /// etcd accepts this: the key is deleted and put in one revision. A compaction at that revision then drops the new value, and the next
    /// read of the key is fatal.
    compaction_of_a_key_deleted_and_put_in_one_revision:
        Expected { leaves: Some("count=1 more=false\n  \"b\"=\"new\" create=5 mod=5 version=1 lease=0"), ..dies(&["RANGE", INVALID]) },
        async |mut c: Clients| {
            let txn = c.kv.txn(txn([delete("a", "\0").into(), put("b", "new").into()])).await.expect("the Txn is answered").into_inner();
            let revision = txn.header.expect("a header").revision;
            assert_eq!(revision, 5);
            c.kv.compact(CompactionRequest { revision, physical: true }).await.expect("the compaction is answered");
            render::outcome(c.kv.range(range("b", "")).await, |r| render::range(r, &range("b", "")))
        };

    /// With the put before the delete, there is no value that the compaction could lose.
    compaction_of_a_key_put_and_deleted_in_one_revision:
        Expected { leaves: Some("count=0 more=false"), ..lives(&["RANGE"]) },
        async |mut c: Clients| {
            let txn = c.kv.txn(txn([put("b", "new").into(), delete("a", "\0").into()])).await.expect("the Txn is answered").into_inner();
            let revision = txn.header.expect("a header").revision;
            c.kv.compact(CompactionRequest { revision, physical: true }).await.expect("the compaction is answered");
            render::outcome(c.kv.range(range("b", "")).await, |r| render::range(r, &range("b", "")))
        };

    /// The request stays in etcd's log, and is fatal whenever it is applied.
    alarm_of_unknown_type: does_not_start(&[INVALID]), async |c: Clients| send_alarm(c, 1, 7).await;

    alarm_of_negative_type: does_not_start(&[INVALID]), async |c: Clients| send_alarm(c, 1, -1).await;

    /// There is no such alarm to return or to disarm, and etcd responds normally.
    get_of_unknown_alarm_type: lives(&["ALARMS", INVALID]), async |c: Clients| send_alarm(c, 0, 7).await;

    disarm_of_unknown_alarm_type: lives(&["ALARMS", INVALID]), async |c: Clients| send_alarm(c, 2, 7).await;

    /// etcd has no response for an unknown action, and crashes.
    alarm_with_unknown_action: dies(&[INVALID]), async |c: Clients| send_alarm(c, 3, 1).await;

    alarm_with_negative_action: dies(&[INVALID]), async |c: Clients| send_alarm(c, -1, 0).await;

    alarm_of_no_type: lives(&["ALARMS", INVALID]), async |c: Clients| send_alarm(c, 1, 0).await;

    /// etcd uses the value as a label of a metric, and labels must be text.
    client_version_that_is_not_text: dies(&["RANGE", INVALID]), async |mut c: Clients| {
        let request = with_client_version(range("a", ""), b"\xff\xfe");
        render::outcome(c.kv.range(request).await, |r| format!("RANGE {}", r.count))
    };

    client_version_of_a_stream_that_is_not_text: dies(&["STREAM", INVALID]), async |mut c: Clients| {
        let request = with_client_version(tokio_stream::empty(), b"\xff\xfe");
        match c.lease.lease_keep_alive(request).await {
            Err(status) => render::error(&status),
            Ok(answers) => match answers.into_inner().message().await {
                Err(status) => render::error(&status),
                Ok(_) => "STREAM".into(),
            },
        }
    };

    /// etcd accepts the request into its log, and then never starts again.
    downgrade_of_a_single_member: does_not_start(&[ANY_ERROR]), async |mut c: Clients| {
        render::outcome(c.maintenance.downgrade(DowngradeRequest { action: 1, version: "3.4.0".into() }).await, |r| format!("{r:?}"))
    };

    downgrades_to_invalid_versions: lives(&["done"]), async |mut c: Clients| {
        for (action, version) in [(0, ""), (1, "x"), (1, "999999999999999999999.1.1"), (9, "3.4.0"), (-1, "")] {
            let answer = c.maintenance.downgrade(DowngradeRequest { action, version: version.into() }).await;
            assert!(answer.is_err(), "{action} {version}: {answer:?}");
        }
        "done".into()
    };

    /// Hundreds of responses of 4 MiB each. etcd stores the request in its log, and so runs it again at every start.
    txn_whose_reads_multiply: Expected { leaves: Some("count=0 more=false"), ..not_tried(&[ANY_ERROR]) }, async |mut c: Clients| {
        let before = four_big_pairs(&mut c).await;
        let inner = txn(vec![everything().into(); 120]);
        // The put makes the Txn a write, which blocks all other requests while it is evaluated.
        let mut ops = vec![inner.into(); 7];
        ops.push(put("big0", "gone").into());
        let answer = send_txn(c.clone(), txn(ops)).await;
        assert_eq!(revision(&mut c).await, before, "a refused Txn had an effect");
        c.kv.delete_range(delete("\0", "\0")).await.expect("a delete");
        answer
    };

    /// Like the previous attack, but without a write and without nesting. The responses total 512 MiB.
    read_only_txn_whose_reads_multiply: Expected { leaves: Some("count=0 more=false"), ..not_tried(&["TXN", ANY_ERROR]) }, async |mut c: Clients| {
        four_big_pairs(&mut c).await;
        let answer = send_txn(c.clone(), txn(vec![everything().into(); 128])).await;
        c.kv.delete_range(delete("\0", "\0")).await.expect("a delete");
        answer
    };

    /// 3600 compares, each over all keys.
    txn_whose_compares_multiply: not_tried(&["TXN", ANY_ERROR]), async |mut c: Clients| {
        for chunk in 0..20 {
            c.kv.txn(txn((0..100).map(|i| put(&format!("many{chunk}/{i}"), "").into()))).await.expect("a Txn of puts");
        }
        let compare = Compare { key: "\0".into(), range_end: "\0".into(), target: 2, result: 1, ..Default::default() };
        let inner = TxnRequest { compare: vec![compare; 60], ..Default::default() };
        let answer = send_txn(c.clone(), txn(vec![inner.into(); 60])).await;
        c.kv.delete_range(delete("many", "many~")).await.expect("a delete");
        answer
    };

    /// 32 nested Txns, the deepest nesting that quorate accepts.
    txn_nested_as_deep_as_allowed: lives(&["a deep answer"]), async |c: Clients| {
        match raw::unary(&c.channel, "/etcdserverpb.KV/Txn", nested_txn(32)).await {
            // The response must hold the innermost pair, and at least a tag and a length for each of the two messages per level.
            Ok(answer) if answer.get_ref().len() > 32 * 4 => "a deep answer".into(),
            Ok(answer) => format!("{} bytes", answer.get_ref().len()),
            Err(status) => render::error(&status),
        }
    };

    txn_nested_too_deep: lives(&[INVALID]), async |c: Clients| {
        for depth in [129, 1_000, 10_000, 100_000] {
            let answer = raw::unary(&c.channel, "/etcdserverpb.KV/Txn", nested_txn(depth)).await;
            let status = answer.expect_err("a refusal");
            assert_eq!(status.message(), "etcdserver: too many operations in txn request", "depth {depth}");
        }
        INVALID.into()
    };

    /// Sends malformed messages to every method, including streaming methods.
    malformed_protobuf_messages: lives(&["done"]), async |c: Clients| {
        let bodies: [&[u8]; 7] = [b"\xff", b"\x0a\xff\xff\xff\xff\x0f", b"\x0a", b"\x0b\x0c", b"\x0b", b"\x00\x00", b"\x07"];
        for path in UNARY {
            for body in bodies {
                // For some methods a body is valid, as unknown fields or as an empty message; the member only has to survive.
                let _ = raw::unary(&c.channel, path, Bytes::from_static(body)).await;
            }
        }
        for path in ["/etcdserverpb.KV/Range", "/etcdserverpb.KV/Txn", "/etcdserverpb.Lease/LeaseGrant"] {
            let status = raw::unary(&c.channel, path, Bytes::from_static(b"\x0a\xff\xff")).await.expect_err("a refusal");
            assert_eq!(status.code(), tonic::Code::Internal, "{path}: {status:?}");
        }
        for path in ["/etcdserverpb.Watch/Watch", "/etcdserverpb.Lease/LeaseKeepAlive"] {
            let status = raw::streaming(&c.channel, path, vec![Bytes::from_static(b"\xff")]).await.expect_err("a refusal");
            assert_eq!(status.code(), tonic::Code::Internal, "{path}: {status:?}");
        }
        "done".into()
    };

    extreme_revisions: lives(&["done"]), async |mut c: Clients| {
        for revision in [i64::MIN, i64::MIN + 1, -1, i64::MAX - 1, i64::MAX] {
            let _ = c.kv.compact(CompactionRequest { revision, physical: true }).await.expect_err("a refusal");
            let _ = c.maintenance.hash_kv(HashKvRequest { revision }).await;
            let _ = c.kv.range(RangeRequest { revision, ..everything() }).await;
            let _ = c.kv.range(RangeRequest { limit: revision, ..everything() }).await;
            let _ = c.kv.range(RangeRequest { limit: revision, sort_order: 2, ..everything() }).await;
            let bounds = RangeRequest { min_mod_revision: revision, max_create_revision: revision, ..everything() };
            let _ = c.kv.range(bounds).await;
            let _ = send_txn(c.clone(), txn([RangeRequest { revision, ..everything() }.into()])).await;
        }
        "done".into()
    };

    watches_with_extreme_numbers: lives(&["done"]), async |c: Clients| {
        let mut stream = WatchStream::open(&c.watch).await;
        for start in [i64::MIN, -1, i64::MAX - 1, i64::MAX] {
            for watch_id in [0, -1, i64::MIN, i64::MAX] {
                let filters = vec![0, 1, -1, i32::MAX];
                stream.create(WatchCreateRequest { watch_id, filters, prev_kv: true, fragment: true, ..watch("", "\0", start) }).await;
            }
        }
        stream.send(RequestUnion::ProgressRequest(WatchProgressRequest {})).await;
        for watch_id in [i64::MIN, -1, 12345, i64::MAX] {
            stream.send(RequestUnion::CancelRequest(WatchCancelRequest { watch_id })).await;
        }
        stream.send_empty().await;
        // The stream still responds.
        stream.create(WatchCreateRequest { watch_id: 9, ..watch("a", "", 0) }).await;
        "done".into()
    };

    /// The client cancels watches while they catch up, or while the server cancels them because their revision is compacted.
    watches_canceled_in_every_state: Expected { leaves: Some("count=0 more=false"), ..lives(&["done"]) }, async |mut c: Clients| {
        for i in 0..40 {
            c.kv.put(put("a", &i.to_string())).await.expect("a put");
        }
        c.kv.compact(CompactionRequest { revision: 30, physical: true }).await.expect("a compaction");
        for _ in 0..10 {
            let mut stream = WatchStream::open(&c.watch).await;
            for i in 0..50 {
                stream.send(RequestUnion::CreateRequest(watch("a", "\0", 2 + i))).await;
                stream.send(RequestUnion::CancelRequest(WatchCancelRequest { watch_id: i })).await;
                if i % 10 == 0 {
                    c.kv.put(put("a", "x")).await.expect("a put");
                }
            }
        }
        c.kv.delete_range(delete("\0", "\0")).await.expect("a delete");
        "done".into()
    };

    /// A lease with an extreme id can be granted, attached to a key and queried, and it expires.
    leases_with_extreme_numbers: lives(&["done"]), async |mut c: Clients| {
        for id in [i64::MIN, -1, i64::MAX] {
            for ttl in [i64::MAX, 9_000_000_001] {
                c.lease.lease_grant(LeaseGrantRequest { id, ttl }).await.expect_err("a refusal");
            }
            // The lease gets the shortest TTL, so on a busy machine it may have expired before the put.
            loop {
                c.lease.lease_grant(LeaseGrantRequest { id, ttl: i64::MIN }).await.expect("a grant");
                match c.kv.put(PutRequest { lease: id, ..put("leased", "") }).await {
                    Err(status) if status.message() == "etcdserver: requested lease not found" => {}
                    answer => break drop(answer.expect("a put")),
                }
            }
            c.lease.lease_time_to_live(LeaseTimeToLiveRequest { id, keys: true }).await.expect("an answer");
        }
        for id in [0, 1, i64::MIN + 1] {
            c.lease.lease_revoke(LeaseRevokeRequest { id }).await.expect_err("a refusal");
        }
        c.lease.lease_grant(LeaseGrantRequest { id: 7, ttl: 9_000_000_000 }).await.expect("a grant");
        c.kv.put(PutRequest { lease: 7, ..put("leased", "") }).await.expect("a put");
        assert_eq!(c.renew(7).await, Some(9_000_000_000));
        c.lease.lease_revoke(LeaseRevokeRequest { id: 7 }).await.expect("a revoke");
        // The other leases expire.
        until("no leases", async || c.lease.lease_leases(LeaseLeasesRequest {}).await.expect("a list").get_ref().leases.is_empty()).await;
        "done".into()
    };

    /// The client cancels the request during the read, which once crashed etcd.
    txn_canceled_while_it_runs: Expected { leaves: Some(ANYTHING), ..lives(&["done"]) }, async |mut c: Clients| {
        for i in 0..60 {
            c.kv.put(PutRequest { key: format!("big{i}").into(), value: blob(100_000), ..Default::default() }).await.expect("a put");
        }
        for millis in [1, 2, 4, 8, 16] {
            for write in [false, true] {
                let mut ops = vec![RangeRequest { serializable: true, ..everything() }.into(); 4];
                if write {
                    ops.push(put("x", "").into());
                }
                let mut request = Request::new(txn(ops));
                request.set_timeout(Duration::from_millis(millis));
                let _ = tokio::time::timeout(Duration::from_millis(millis), c.kv.txn(request)).await;
            }
        }
        "done".into()
    };

    requests_above_the_limits: lives(&["done"]), async |mut c: Clients| {
        let big = |size| PutRequest { key: "big".into(), value: blob(size), ..Default::default() };
        let status = c.kv.put(big(1_600_000)).await.expect_err("a refusal");
        assert_eq!((status.code(), status.message()), (tonic::Code::InvalidArgument, "etcdserver: request is too large"));
        for size in [2_100_000, 5_000_000, 50_000_000] {
            let status = c.kv.put(big(size)).await.expect_err("a refusal");
            assert_eq!(status.code(), tonic::Code::ResourceExhausted, "{size}: {status:?}");
        }
        "done".into()
    };

    /// The request is answered whatever the headers contain.
    invalid_headers: lives(&["done"]), async |mut c: Clients| {
        let headers = [("grpc-timeout", "x"), ("grpc-timeout", "99999999H"), ("grpc-encoding", "nope"), ("hasleader", "x"), ("token", "x"), ("client-api-version", "")];
        for (name, value) in headers {
            let mut request = Request::new(range("a", ""));
            request.metadata_mut().insert(name, value.parse().expect("a header value"));
            let _ = c.kv.range(request).await;
        }
        "done".into()
    };

    /// In etcd each value creates a new metric, which is never removed.
    many_client_versions: not_tried(&["done"]), async |mut c: Clients| {
        for i in 0..3000 {
            let request = with_client_version(range("a", ""), format!("version-{i:0>200}").as_bytes());
            c.kv.range(request).await.expect("a range");
        }
        let metrics = raw::http_get(&c.url, "/metrics").expect("the metrics");
        assert!(metrics.matches("client_api_version").count() < 200, "a metric for each version: {} bytes", metrics.len());
        "done".into()
    };

    defragment_and_snapshot_and_writes_at_once: Expected { leaves: Some("count=0 more=false"), ..lives(&["done"]) }, async |mut c: Clients| {
        let mut other = c.clone();
        let snapshot = tokio::spawn(async move {
            let mut parts = other.maintenance.snapshot(SnapshotRequest {}).await.expect("a snapshot").into_inner();
            let mut size = 0;
            while let Some(part) = parts.message().await.expect("a part of the snapshot") {
                size += part.blob.len();
            }
            size
        });
        let mut other = c.clone();
        let defragment = tokio::spawn(async move { other.maintenance.defragment(DefragmentRequest {}).await.map(|_| ()) });
        for i in 0..20 {
            c.kv.put(put("a", &i.to_string())).await.expect("a put");
        }
        assert!(snapshot.await.expect("the snapshot ends") > 32);
        defragment.await.expect("the defragmentation ends").expect("an answer");
        c.kv.delete_range(delete("\0", "\0")).await.expect("a delete");
        "done".into()
    };
}

const UNARY: [&str; 15] = [
    "/etcdserverpb.KV/Range",
    "/etcdserverpb.KV/Put",
    "/etcdserverpb.KV/DeleteRange",
    "/etcdserverpb.KV/Txn",
    "/etcdserverpb.KV/Compact",
    "/etcdserverpb.Lease/LeaseGrant",
    "/etcdserverpb.Lease/LeaseRevoke",
    "/etcdserverpb.Lease/LeaseTimeToLive",
    "/etcdserverpb.Lease/LeaseLeases",
    "/etcdserverpb.Maintenance/Status",
    "/etcdserverpb.Maintenance/HashKV",
    "/etcdserverpb.Maintenance/Hash",
    "/etcdserverpb.Cluster/MemberList",
    "/etcdserverpb.Nothing/Nothing",
    "/nothing/Nothing",
];

/// A request with the header in which a client library sends its version. The value need not be valid text.
fn with_client_version<T>(message: T, value: &[u8]) -> Request<T> {
    let mut headers = http::HeaderMap::new();
    headers.insert("client-api-version", http::HeaderValue::from_bytes(value).expect("a header value"));
    Request::from_parts(MetadataMap::from_headers(headers), Default::default(), message)
}

/// The bytes of `depth` nested Txns, each in the `success` of the next, around a Range of one key.
fn nested_txn(depth: usize) -> Bytes {
    const TXN_SUCCESS: u8 = 2 << 3 | 2;
    const OP_RANGE: u8 = 1 << 3 | 2;
    const OP_TXN: u8 = 4 << 3 | 2;
    // Build the message from the inside out, with the bytes in reverse order: RangeRequest { key: "a" }, then an operation and a Txn per
    // level.
    let mut reversed: Vec<u8> = b"\x0a\x01a".iter().rev().copied().collect();
    let mut wrap = |tag: u8| {
        let mut length = BytesMut::new();
        prost::encoding::encode_varint(reversed.len() as u64, &mut length);
        reversed.extend(length.iter().rev());
        reversed.put_u8(tag);
    };
    wrap(OP_RANGE);
    for _ in 1..depth {
        wrap(TXN_SUCCESS);
        wrap(OP_TXN);
    }
    wrap(TXN_SUCCESS);
    reversed.reverse();
    reversed.into()
}
