//! Bugs that etcd's robustness tests and Antithesis have found in etcd, tested against three members: each test reproduces the trigger, and
//! fails if the bug occurs here.
//!
//! | etcd's issue | symptom in etcd | test |
//! |---|---|---|
//! | 13766 | a crash under load repeats or skips requests: revisions differ | `faults/random.rs`, `all_are_killed_under_load` |
//! | 14370 | a single member loses an acknowledged write in a crash | `faults/crash.rs`, `killed_member_loses_nothing`, `power_loss_loses_no_acknowledged_data` |
//! | 14571 | a member that joins from a snapshot does not know the users | none; `released/samples.rs` only opens a released version's data whose users arrived in a snapshot |
//! | 14685 | a crash during a defragmentation: revisions differ | `faults/random.rs`, `killed_during_defragmentation` |
//! | 15220 | a progress notification arrives before the events that it covers | here |
//! | 15271 | a watch repeats old events when its member was disconnected and receives a snapshot | `faults/random.rs`, `partitioned_member_catches_up_from_snapshot` |
//! | 17247 | a Txn's event is sent twice | here |
//! | 17529 | a slow watcher loses events | here |
//! | 17780 | a crash during the compaction of a deletion: the revision decreases | here; with a crash: `faults/crash.rs`, `killed_member_loses_nothing` |
//! | 18055 | two snapshots in a short time: panic | here |
//! | 18089 | a watch that starts at a compacted deletion misses the deletion | here |
//! | 18667 | some members apply a Txn that reads a compacted revision, and others do not | here |
//! | 19179 | the same as 18089, when the watch is opened during the compaction | here |
//! | 20221 | a watch from a future revision gets old events, after its member has received a snapshot | here |
//! | 20271 | a defragmentation during the installation of a snapshot: later writes are lost | here |
//! | 20418 | a member that was paused serves stale reads | `faults/random.rs`, `paused_leader_serves_no_stale_reads` |
//!
//! The last section has tests for bugs that released versions of quorate had.
//!
//! The clusters run in this process, over loopback. One test runs at a time, because three members fully load a small machine.

use std::collections::BTreeMap;
use std::iter::repeat_n;
use std::path::Path;
use std::time::Duration;

use harness::build::txn;
use harness::in_process::{channel, insist, ports, put, start_all, stop_all};
use harness::{TIMEOUT, in_process, until};
use quorate::client::{EventKind, WatchMessage, Watcher};
use quorate::internals::storage::wal;
use quorate::proto::etcdserverpb::maintenance_client::MaintenanceClient;
use quorate::proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use quorate::proto::etcdserverpb::*;
use quorate::{ApplyError, Client, Config, Error, Server};
use tempfile::TempDir;
use tokio::sync::{Mutex, MutexGuard};

static ONE_AT_A_TIME: Mutex<()> = Mutex::const_new(());

/// The maximum number of attempts to make a member lag. Several attempts may be needed, because the member may catch up before the test can
/// observe it.
const ROUNDS_MAX: usize = 6;

/// The directory, ports and settings of a test's three members. No other test of this module runs while it exists.
struct Setup {
    dir: TempDir,
    ports: [u16; 3],
    configure: fn(&Path, &[u16; 3], usize) -> Config,
    _turn: MutexGuard<'static, ()>,
}

impl Setup {
    async fn start(configure: fn(&Path, &[u16; 3], usize) -> Config) -> (Setup, Vec<Server>) {
        let _turn = ONE_AT_A_TIME.lock().await;
        let setup = Setup { dir: tempfile::tempdir().unwrap(), ports: ports(), configure, _turn };
        let servers = start_all(|at| setup.config(at)).await;
        (setup, servers)
    }

    fn config(&self, at: usize) -> Config {
        (self.configure)(self.dir.path(), &self.ports, at)
    }

    async fn restart_all(&self, servers: Vec<Server>) -> Vec<Server> {
        stop_all(servers).await;
        start_all(|at| self.config(at)).await
    }
}

/// Deletes an existing key, and returns the revision.
async fn delete(client: &Client, key: &str) -> i64 {
    insist("a deletion", || client.delete_with(DeleteRangeRequest::key(key))).await.header.unwrap().revision
}

/// Compacts the history at `revision`. Also succeeds if an earlier attempt was applied and its response was lost.
async fn compact(client: &Client, revision: i64) {
    let request = CompactionRequest { revision, physical: true };
    loop {
        match client.compact_with(request).await {
            Ok(_) | Err(Error::Apply(ApplyError::Compacted)) => return,
            Err(Error::Timeout | Error::Apply(_)) => {}
            Err(err) => panic!("{err}"),
        }
    }
}

fn watch_all(client: &Client, start_revision: i64) -> Watcher {
    client.watch(WatchCreateRequest { key: vec![0].into(), range_end: vec![0].into(), start_revision, ..Default::default() }).unwrap()
}

/// Reads a watcher's events up to revision `upto`, grouped by revision. A put is rendered as `key`, and a deletion as `-key`.
///
/// # Panics
/// When an event is repeated, out of order, in a split revision, or after a progress notification that covers it.
async fn delivered(watcher: &mut Watcher, upto: i64) -> BTreeMap<i64, Vec<String>> {
    let mut delivered: BTreeMap<i64, Vec<String>> = BTreeMap::new();
    let mut done = 0;
    while done < upto {
        let message = tokio::time::timeout(TIMEOUT, watcher.next()).await.expect("no event within the timeout").unwrap().unwrap();
        match message {
            WatchMessage::Events(events) => {
                let mut message: BTreeMap<i64, Vec<String>> = BTreeMap::new();
                for event in events {
                    let revision = event.kv.mod_revision;
                    assert!(revision > done, "revision {revision} after {done}");
                    let sign = if event.kind == EventKind::Delete { "-" } else { "" };
                    message.entry(revision).or_default().push(format!("{sign}{}", String::from_utf8_lossy(&event.kv.key)));
                }
                done = message.last_key_value().map_or(done, |last| *last.0);
                delivered.append(&mut message);
            }
            WatchMessage::Progress { revision } => {
                assert!(revision >= done, "progress {revision} after {done}");
                done = revision;
            }
            other => panic!("{other:?}"),
        }
    }
    delivered
}

/// Waits until all members have the same revision, and asserts that their data is equal.
async fn assert_equal(servers: &[Server]) {
    let revision = put(&servers[0].client(), "last", "one").await;
    let mut hashes = Vec::new();
    for server in servers {
        let client = server.client();
        until("a member catches up", async || client.revision() >= revision).await;
        // Members may be at different points of a compaction.
        hashes.push(client.hash_kv(revision).await.unwrap().hash);
    }
    assert!(hashes.iter().all(|hash| *hash == hashes[0]), "{hashes:x?}");
}

// ---- Watches

/// etcd 15220. A watcher requests progress continuously while it catches up and writes continue.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn issue_15220_progress_follows_the_events_it_covers() {
    let (_setup, servers) = Setup::start(in_process::config).await;
    let client = servers[0].client();
    for number in 0..100 {
        put(&client, &format!("k{}", number % 7), "x").await;
    }
    let writing = tokio::spawn({
        let client = servers[1].client();
        async move {
            let mut last = 0;
            for number in 0..100 {
                last = put(&client, &format!("k{}", number % 7), "y").await;
            }
            last
        }
    });
    let mut watching = Vec::new();
    for server in &servers {
        let client = server.client();
        watching.push(tokio::spawn(async move {
            let mut watcher = watch_all(&client, 2);
            let (mut done, mut bookmarks) = (1, 0);
            let mut revisions = Vec::new();
            while done < 195 {
                watcher.request_progress();
                match tokio::time::timeout(TIMEOUT, watcher.next()).await.expect("no event within the timeout").unwrap().unwrap() {
                    WatchMessage::Events(events) => {
                        // A progress notification for `done` means that all events up to it have arrived.
                        assert!(events.iter().all(|event| event.kv.mod_revision > done), "{events:?} after {done}");
                        revisions.extend(events.iter().map(|event| event.kv.mod_revision));
                        done = done.max(*revisions.last().unwrap());
                    }
                    WatchMessage::Progress { revision } => {
                        assert!(revision >= done);
                        (done, bookmarks) = (revision, bookmarks + 1);
                        // The response is immediate; a pause leaves time for the other tasks.
                        tokio::time::sleep(Duration::from_millis(5)).await;
                    }
                    other => panic!("nothing was compacted: {other:?}"),
                }
            }
            assert!(revisions.windows(2).all(|pair| pair[0] + 1 == pair[1]), "a gap: {revisions:?}");
            assert!(bookmarks > 0, "no progress notification");
        }));
    }
    assert!(writing.await.unwrap() > 195);
    for watcher in watching {
        watcher.await.unwrap();
    }
    stop_all(servers).await;
}

/// etcd 17247. Txns that put and delete run alongside read-only Txns; every member sends their events once, in a single response.
#[tokio::test(flavor = "multi_thread")]
async fn issue_17247_txn_events_are_sent_once() {
    let (_setup, servers) = Setup::start(in_process::config).await;
    put(&servers[0].client(), "d", "0").await;
    let mut watchers: Vec<Watcher> = servers.iter().map(|server| watch_all(&server.client(), 2)).collect();
    let mut expected: BTreeMap<i64, Vec<String>> = BTreeMap::new();
    for number in 0..60 {
        let client = servers[number % 3].client();
        let there = number % 2 == 0;
        let read = RangeRequest::key("a");
        let nested = TxnRequest::new().then(read.clone()).then(PutRequest::new("a", number.to_string())).then(PutRequest::new("b", "x"));
        let last: RequestOp = if there { DeleteRangeRequest::key("d").into() } else { PutRequest::new("d", "1").into() };
        let txn = TxnRequest::new().then(nested.then(read).then(last));
        // The watchers' events show whether a failed attempt was applied.
        let revision = insist("a Txn", || client.txn(txn.clone())).await.header.unwrap().revision;
        let last = if there { "-d" } else { "d" };
        expected.insert(revision, ["a", "b", last].map(String::from).to_vec());
    }
    let upto = *expected.last_key_value().unwrap().0;
    for watcher in &mut watchers {
        let delivered = delivered(watcher, upto).await;
        for (revision, events) in &expected {
            // An earlier attempt without a response may have deleted the key already.
            let found = delivered.get(revision);
            assert!(found.is_some_and(|found| found == events || *found == events[..2]), "{revision}: {found:?}");
        }
        assert!(delivered.values().all(|events| events.len() <= 3), "{delivered:?}");
    }
    stop_all(servers).await;
}

/// etcd 17529. Watchers read nothing while far more is written than their buffers hold, and must then receive every event.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn issue_17529_slow_watcher_loses_no_events() {
    use quorate::proto::etcdserverpb::watch_client::WatchClient;
    use quorate::proto::etcdserverpb::watch_request::RequestUnion;
    const WATCHERS: usize = 20;
    const PUTS: usize = 400;
    let (_setup, servers) = Setup::start(in_process::config).await;
    put(&servers[0].client(), "big", "first").await;
    let mut streams = Vec::new();
    for server in &servers {
        let mut client = WatchClient::new(channel(server));
        let (requests, receiver) = tokio::sync::mpsc::channel(WATCHERS);
        for _ in 0..WATCHERS {
            let create = WatchCreateRequest { key: "big".into(), ..Default::default() };
            requests.send(WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) }).await.unwrap();
        }
        let mut answers = client.watch(tokio_stream::wrappers::ReceiverStream::new(receiver)).await.unwrap().into_inner();
        for _ in 0..WATCHERS {
            assert!(answers.message().await.unwrap().unwrap().created);
        }
        streams.push((answers, requests));
    }
    let (client, value) = (servers[0].client(), "v".repeat(20_000));
    let first = put(&client, "big", &value).await;
    let mut last = first;
    for _ in 1..PUTS {
        last = put(&client, "big", &value).await;
    }
    for (answers, _requests) in &mut streams {
        let mut delivered: BTreeMap<i64, Vec<i64>> = BTreeMap::new();
        while delivered.len() < WATCHERS || delivered.values().any(|revisions| *revisions.last().unwrap() < last) {
            let answer = tokio::time::timeout(TIMEOUT, answers.message()).await.expect("no event within the timeout").unwrap().unwrap();
            assert!(!answer.canceled, "{}", answer.cancel_reason);
            for event in &answer.events {
                let revision = event.kv.as_ref().unwrap().decode().unwrap().mod_revision;
                delivered.entry(answer.watch_id).or_default().push(revision);
            }
        }
        for (watch, mut revisions) in delivered {
            // A lagging member may send the very first put, too.
            revisions.retain(|revision| *revision >= first);
            assert!(revisions.iter().copied().eq(first..=last), "watcher {watch}: {} of {}", revisions.len(), last - first + 1);
        }
    }
    stop_all(servers).await;
}

// ---- Compactions

/// etcd 17780. The newest revision is a deletion, and is compacted: the revision must not decrease when all members restart.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn issue_17780_compaction_never_decreases_the_revision() {
    let (setup, mut servers) = Setup::start(in_process::config).await;
    for round in 0..3 {
        let client = servers[round].client();
        put(&client, "a", "1").await;
        let deleted = delete(&client, "a").await;
        compact(&client, deleted).await;
        servers = setup.restart_all(servers).await;
        for server in &servers {
            let client = server.client();
            let now = insist("a read", || client.range(RangeRequest { key: "a".into(), ..Default::default() })).await;
            assert!(now.kvs.is_empty() && now.header.as_ref().unwrap().revision >= deleted, "{now:?}");
        }
        let next = put(&servers[round].client(), "b", "1").await;
        assert!(next > deleted, "revision {next} after {deleted}");
    }
    assert_equal(&servers).await;
    stop_all(servers).await;
}

/// etcd 18089. A key is written, deleted and written again; the history is compacted at the deletion, and a watch from that revision must
/// still receive the deletion.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn issue_18089_compacted_deletion_is_delivered() {
    let (setup, mut servers) = Setup::start(in_process::config).await;
    let client = servers[0].client();
    for value in ["2", "3", "4"] {
        put(&client, "k", value).await;
    }
    let deleted = delete(&client, "k").await;
    let again = put(&client, "k", "6").await;
    compact(&client, deleted).await;
    // Check immediately after the compaction, and again after a restart from the data on disk.
    for restarted in [false, true] {
        if restarted {
            servers = setup.restart_all(servers).await;
        }
        for server in &servers {
            let client = server.client();
            insist("a read", || client.key("k").get()).await;
            let delivered = delivered(&mut watch_all(&client, deleted), again).await;
            assert_eq!(delivered.get(&deleted).map(Vec::as_slice), Some(&["-k".to_owned()][..]), "restarted: {restarted}, {delivered:?}");
            assert_eq!(delivered.get(&again).map(Vec::as_slice), Some(&["k".to_owned()][..]), "restarted: {restarted}, {delivered:?}");
        }
    }
    stop_all(servers).await;
}

/// etcd 19179. Like the test for 18089, but the watches are opened during the compaction, and there are more keys, so that the compaction
/// takes several steps.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn issue_19179_watch_during_compaction_gets_the_deletion() {
    let (_setup, servers) = Setup::start(in_process::config).await;
    for round in 0..5 {
        let client = servers[round % 3].client();
        for key in ["a", "b", "c", "d"] {
            put(&client, key, "1").await;
        }
        let deleted = delete(&client, "a").await;
        let compacting = tokio::spawn({
            let client = client.clone();
            async move { compact(&client, deleted).await }
        });
        let mut tasks = Vec::new();
        for server in &servers {
            let client = server.client();
            tasks.push(tokio::spawn(async move {
                for _ in 0..20 {
                    insist("a read", || client.key("b").get()).await;
                    let delivered = delivered(&mut watch_all(&client, deleted), deleted).await;
                    assert_eq!(delivered.get(&deleted).map(Vec::as_slice), Some(&["-a".to_owned()][..]), "{delivered:?}");
                }
            }));
        }
        compacting.await.unwrap();
        for task in tasks {
            task.await.unwrap();
        }
        // Those watches may all have finished before the compaction. Repeating the compaction request at a member waits until that member
        // has completed the compaction.
        for server in &servers {
            let client = server.client();
            compact(&client, deleted).await;
            let delivered = delivered(&mut watch_all(&client, deleted), deleted).await;
            assert_eq!(delivered.get(&deleted).map(Vec::as_slice), Some(&["-a".to_owned()][..]), "{delivered:?}");
        }
    }
    assert_equal(&servers).await;
    stop_all(servers).await;
}

/// etcd 18667. A Txn that puts and reads a compacted revision is refused by all members, and has no effect.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn issue_18667_txn_reading_a_compacted_revision_has_no_effect() {
    let (setup, mut servers) = Setup::start(in_process::config).await;
    let client = servers[0].client();
    for value in ["1", "2", "3"] {
        put(&client, "k", value).await;
    }
    let newest = put(&client, "k", "4").await;
    compact(&client, newest).await;
    for server in &servers {
        let client = server.client();
        // The same holds for a Txn that reads a revision that is still in the future, both when it is proposed and when it is applied.
        for (revision, why) in [(newest - 1, ApplyError::Compacted), (newest + 1000, ApplyError::FutureRevision)] {
            let puts = TxnRequest::new().then(PutRequest::new("k", "never")).then(PutRequest::new("other", "never"));
            let txn = puts.then(RangeRequest::key("k").with_revision(revision));
            loop {
                match client.txn(txn.clone()).await {
                    Err(Error::Apply(err)) if err == why => break,
                    Err(Error::Timeout | Error::Apply(_)) => {}
                    other => panic!("revision {revision}: {other:?}"),
                }
            }
        }
    }
    for restarted in [false, true] {
        if restarted {
            servers = setup.restart_all(servers).await;
        }
        for server in &servers {
            let client = server.client();
            let kv = insist("a read", || client.key("k").get()).await.unwrap();
            assert_eq!((&kv.value[..], kv.mod_revision), (&b"4"[..], newest));
            assert!(insist("a read", || client.key("other").get()).await.is_none());
        }
        assert_equal(&servers).await;
    }
    stop_all(servers).await;
}

// ---- Snapshots

/// The configuration of a member whose log retains only 10 entries for lagging followers.
fn short_log_config(dir: &Path, ports: &[u16; 3], at: usize) -> Config {
    let mut config = in_process::config(dir, ports, at);
    config.snapshot_catchup_entries = 10;
    // Disable the initial corruption check. Otherwise the start would wait for the check, during which the member already catches up.
    config.initial_corrupt_check = false;
    config
}

/// Stops the third member, and writes to the others until the third needs a snapshot to catch up. Returns the newest revision.
async fn leave_behind(dir: &Path, servers: &mut Vec<Server>, round: usize) -> i64 {
    let gone = servers.pop().unwrap();
    let before = gone.client().last_status().raft_applied_index;
    gone.shutdown().await.unwrap();
    let client = servers[0].client();
    let mut last = 0;
    for chunk in 0..100 {
        let puts = (0..8).map(|number| {
            let (client, key) = (client.clone(), format!("late/{round}/{chunk}/{number}"));
            async move { put(&client, &key, &"v".repeat(300)).await }
        });
        last = futures_util::future::join_all(puts).await.into_iter().max().unwrap();
    }
    // The state is synced every few seconds, and the log is purged after a sync, except during and shortly after a snapshot transfer.
    let first = |name: &str| wal::dump(dir.join(name).join("member/wal")).map_or(0, |(log, _)| log.state.first);
    until("the logs are purged", async || first("a") > before + 1 && first("b") > before + 1).await;
    last
}

fn received(server: &Server) -> u64 {
    let text = server.metrics().text();
    let line = text.lines().find_map(|line| line.strip_prefix("quorate_snapshots_received_total "));
    line.expect("the metric exists").parse().unwrap()
}

/// etcd 18055. A second snapshot follows shortly after the first, and the leader changes during a transfer.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn issue_18055_snapshots_in_quick_succession() {
    let (setup, mut servers) = Setup::start(short_log_config).await;
    put(&servers[0].client(), "first", "1").await;
    let mut moved_meanwhile = 0;
    for round in 0..ROUNDS_MAX {
        let last = leave_behind(setup.dir.path(), &mut servers, round).await;
        let back = Server::start(setup.config(2)).await.unwrap();
        let ids = [servers[0].member_id(), servers[1].member_id()];
        let client = back.client();
        let mut moves = 0;
        while client.revision() < last {
            // The leadership alternates between the two members that have the log.
            for (server, other) in [(&servers[0], ids[1]), (&servers[1], ids[0])] {
                let mut maintenance = MaintenanceClient::new(channel(server));
                let moved = tokio::time::timeout(TIMEOUT, maintenance.move_leader(MoveLeaderRequest { target_id: other })).await;
                moves += usize::from(moved.is_ok_and(|moved| moved.is_ok()));
            }
            // The pause grows so that a snapshot can sometimes complete, because each change of leader interrupts the current transfer.
            tokio::time::sleep(Duration::from_millis(moves as u64 * 10)).await;
            assert!(moves < 200, "the member does not catch up");
        }
        assert!(received(&back) > 0, "no snapshot was needed");
        servers.push(back);
        assert_equal(&servers).await;
        moved_meanwhile += usize::from(moves > 0);
        if round > 0 && moved_meanwhile > 0 {
            break;
        }
    }
    assert!(moved_meanwhile > 0, "in {ROUNDS_MAX} rounds the member had caught up before the leader changed");
    stop_all(servers).await;
}

/// etcd 20221. Watches from a future revision, and from the current one, are open while a snapshot replaces the state.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn issue_20221_future_watch_gets_no_old_events() {
    let (setup, mut servers) = Setup::start(short_log_config).await;
    put(&servers[0].client(), "first", "1").await;
    let mut round = 0;
    let (last, back) = loop {
        let last = leave_behind(setup.dir.path(), &mut servers, round).await;
        let back = Server::start(setup.config(2)).await.unwrap();
        if back.client().revision() < last {
            break (last, back);
        }
        servers.push(back);
        round += 1;
        assert!(round < ROUNDS_MAX, "in {ROUNDS_MAX} rounds the member had caught up before the test could observe it");
    };
    let late = back.client();
    let far = last + 40;
    let mut watchers: Vec<(i64, Watcher)> = [last + 1, far].map(|start| (start, watch_all(&late, start))).into();
    for (_, watcher) in &mut watchers {
        watcher.request_progress();
    }
    until("it has caught up", async || late.revision() >= last).await;
    assert!(received(&back) > 0, "no snapshot was needed");
    let client = servers[0].client();
    let mut newest = 0;
    while newest < far + 10 {
        newest = put(&client, "more", "x").await;
    }
    for (start, watcher) in &mut watchers {
        let delivered = delivered(watcher, newest).await;
        assert_eq!(delivered.first_key_value().map(|first| *first.0), Some(*start));
        assert!(delivered.keys().copied().eq(*start..=newest), "{:?}", delivered.keys().collect::<Vec<_>>());
    }
    servers.push(back);
    assert_equal(&servers).await;
    stop_all(servers).await;
}

/// etcd 20271. A member is defragmented repeatedly while it receives a snapshot; then more is written, and it restarts.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn issue_20271_writes_after_a_snapshot_are_kept() {
    let (setup, mut servers) = Setup::start(short_log_config).await;
    put(&servers[0].client(), "first", "1").await;
    let last = leave_behind(setup.dir.path(), &mut servers, 0).await;
    let back = Server::start(setup.config(2)).await.unwrap();
    let late = back.client();
    let mut defragmented = 0;
    while late.revision() < last || defragmented == 0 {
        // A defragmentation may be refused while the snapshot is being installed, but must do no harm.
        defragmented += u32::from(late.defragment().await.is_ok());
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    assert!(received(&back) > 0, "no snapshot was needed");
    let client = servers[0].client();
    let mut newest = 0;
    for number in 0..20 {
        newest = put(&client, &format!("after/{number}"), "x").await;
    }
    until("the member has all data", async || late.revision() >= newest).await;
    back.shutdown().await.unwrap();
    servers.push(Server::start(setup.config(2)).await.unwrap());
    let again = servers[2].client();
    for number in 0..20 {
        let key = format!("after/{number}");
        assert!(insist("a read", || again.key(&key).get()).await.is_some(), "{key} is lost");
    }
    assert_equal(&servers).await;
    stop_all(servers).await;
}

// ---- Bugs of released versions

/// A Txn that reads its own put used to succeed at the leader, and to time out at a follower although it was applied.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn txn_reading_its_own_put_gives_the_same_result_on_all_members() {
    let (_setup, servers) = Setup::start(in_process::config).await;
    put(&servers[0].client(), "stored", &"x".repeat(1_000_000)).await;
    for (at, server) in servers.iter().enumerate() {
        let (client, key) = (server.client(), format!("own/{at}"));
        let txn = |key: &str, own, stored| {
            let gets = repeat_n(key, own).chain(repeat_n("stored", stored)).map(RangeRequest::key);
            gets.fold(TxnRequest::new().then(PutRequest::new(key, "x".repeat(1_000_000))), TxnRequest::then)
        };
        let refused = client.txn(txn(&key, 70, 0)).await.map(drop);
        assert!(matches!(refused, Err(Error::Apply(ApplyError::ResponseTooLarge))), "{refused:?}");
        assert!(insist("a read", || client.key(&key).get()).await.is_none());

        // The reads of the Txn's own put and the reads of the stored key are each within their limit, but together they exceed the
        // maximum size of a peer message. Each retry needs a key that is not stored yet.
        let mut attempts = 0;
        let response = insist("a large response", || {
            attempts += 1;
            assert!(attempts <= ROUNDS_MAX, "member {at} returns no large response");
            client.txn(txn(&format!("{key}/{attempts}"), 40, 30))
        });
        let response = response.await;
        assert!(prost::Message::encoded_len(&response) > 70_000_000);
        assert_eq!(response.header.unwrap().member_id, server.member_id());
    }
    assert_equal(&servers).await;
    stop_all(servers).await;
}

/// Each member used to raise the TTL to its own minimum of 1.5 election timeouts.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn members_with_different_election_timeouts_store_the_same_ttl() {
    let (_setup, servers) = Setup::start(|dir, ports, at| {
        let mut config = in_process::config(dir, ports, at);
        if at == 2 {
            config.election_timeout_ms = 50_000;
        }
        config
    })
    .await;
    for (at, expected) in [(0, 70), (2, 75)] {
        let client = servers[at].client();
        let granted = insist("a grant", || client.lease_grant(0, 70)).await;
        assert_eq!(granted.ttl, expected);
        for server in &servers {
            let client = server.client();
            let time = insist("the lease's TTL", || client.lease_time_to_live(granted.id)).await;
            assert_eq!(time.expect("the lease exists").granted, expected);
        }
    }
    stop_all(servers).await;
}

/// A long read-only Txn used to occupy Raft's thread and the store's lock until it was done, which caused elections.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn put_completes_during_a_long_read_only_txn() {
    let _one = ONE_AT_A_TIME.lock().await;
    let dir = tempfile::tempdir().unwrap();
    let mut config = Config::default().with_data_dir(dir.path().join("data")).without_listeners();
    (config.max_txn_ops, config.unsafe_no_fsync) = (5000, true);
    let server = Server::start(config).await.unwrap();
    let client = server.client();
    let _ = client.txn(txn((0..5000).map(|number| PutRequest::new(format!("many/{number:04}"), number.to_string()).into()))).await.unwrap();

    let greatest = RangeRequest::prefix("many/").with_sort(SortTarget::Value, SortOrder::Descend).with_limit(1);
    let is_reading = || server.metrics().text().lines().any(|line| line == "etcd_mvcc_db_open_read_transactions 1");
    // Retry with a longer Txn, because the Txn may finish before the test observes it.
    for round in 1.. {
        assert!(round <= ROUNDS_MAX, "no put completed during a Txn");
        let request = txn(vec![greatest.clone().into(); 20 * round]);
        let reader = server.client();
        let reading = tokio::spawn(async move { reader.txn(request).await.unwrap() });
        until("the Txn starts", async || is_reading() || reading.is_finished()).await;
        let written = put(&client, "many/0000", &format!("z{round}")).await;
        let has_overlapped = is_reading();
        let response = reading.await.unwrap();
        assert!(response.header.unwrap().revision < written);
        assert!(response.responses.iter().all(|one| *one == response.responses[0]), "the ranges saw different revisions");
        if has_overlapped {
            break;
        }
    }
    server.shutdown().await.unwrap();
}
