//! A cluster of the last release is upgraded one member at a time, while clients write and read. Halfway, the upgrade is undone and
//! repeated.
//!
//! `QUORATE_RELEASED_BIN` names the release's binary, which `released/build` builds. The tests run only with `-- --include-ignored`, and
//! fail without it.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use quorate::backup::{BackupConfig, Listing};
use quorate::internals::storage::wal;

use crate::member::{Fleet, Member, WAIT_TIMEOUT, current, released, start_member};
use crate::samples::restore_with;
use harness::{Clients, pb};

/// The timeout for one call of the load, after which it is retried on another member.
const CALL: Duration = Duration::from_secs(5);

/// The number of log entries kept for a lagging member. It is small, so that a brief outage forces a snapshot.
const CATCHUP: usize = 20;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs the released binary: set QUORATE_RELEASED_BIN"]
async fn three_members() {
    let subnet = "127.83.1";
    let dir = tempfile::Builder::new().prefix("quorate-upgrade-").tempdir().unwrap();
    let catchup = format!("--snapshot-catchup-entries={CATCHUP}");
    let start = |program: &Path, at: usize| start_member(program, dir.path(), subnet, at, &[&catchup]);
    let member_dir = |at: usize| dir.path().join(format!("m{at}/member"));
    upgrade(&released(), start, Steps { member_dir: Some(&member_dir), ..Steps::default() }).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs the released binary: set QUORATE_RELEASED_BIN"]
async fn three_auto_members() {
    let subnet = "127.83.6";
    let dir = tempfile::Builder::new().prefix("quorate-upgrade-").tempdir().unwrap();
    let store = Store::create(dir.path(), subnet);
    let flags = ["--initial-cluster-state=auto", "--backup-continuous=500ms", "--backup-store", store.dir.to_str().unwrap()];
    let start = |program: &Path, at: usize| start_member(program, dir.path(), subnet, at, &flags);
    let lost_dir = Some(dir.path().join("m1"));
    upgrade(&released(), start, Steps { lost_dir, store: Some(&store), ..Steps::default() }).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs the released binary: set QUORATE_RELEASED_BIN"]
async fn three_nodes() {
    let subnet = "127.83.2";
    let dir = tempfile::Builder::new().prefix("quorate-upgrade-").tempdir().unwrap();
    let store = Store::create(dir.path(), subnet);
    let backups = [("KV_BACKUP_STORE", store.dir.display().to_string()), ("KV_BACKUP_CONTINUOUS", "500ms".into())];
    let fleet = Fleet { dir: dir.path(), subnet, servers: 3 };
    let start = |program: &Path, at: usize| fleet.start(program, at, &backups);
    upgrade(&released(), start, Steps { store: Some(&store), ..Steps::default() }).await;
}

/// Returns the generation of a member's state, which increases with each snapshot it receives.
fn generations(member_dir: &Path) -> u64 {
    let current = std::fs::read_to_string(member_dir.join("state/CURRENT")).unwrap();
    let digits = current.split_once("gen-").unwrap().1.chars().take_while(char::is_ascii_digit);
    digits.collect::<String>().parse().unwrap()
}

/// A store of continuous backups.
struct Store {
    dir: PathBuf,
    /// A free address for a restored member.
    address: String,
}

impl Store {
    fn create(parent: &Path, subnet: &str) -> Store {
        let dir = parent.join("backups");
        std::fs::create_dir(&dir).unwrap();
        Store { dir, address: format!("{subnet}.4") }
    }

    /// Waits until `program` can restore a member's current revision, and compares the result with that member.
    async fn check(&self, program: &Path, member: &mut Clients) {
        let revision = status(member).await.header.unwrap().revision;
        let began = Instant::now();
        loop {
            let flag = format!("--to-revision={revision}");
            let dir = tempfile::Builder::new().prefix("quorate-upgrade-").tempdir().unwrap();
            match restore_with(program, &self.dir, &[&flag], dir.path(), &self.address) {
                Ok(mut restored) => {
                    let mut restored = restored.ready().await;
                    assert_eq!(status(&mut restored).await.header.unwrap().revision, revision);
                    return check_equal(&mut [restored, member.clone()]).await;
                }
                Err(err) => assert!(began.elapsed() < WAIT_TIMEOUT, "revision {revision} cannot be restored: {err}"),
            }
            tokio::time::sleep(Duration::from_millis(500)).await;
        }
    }
}

/// The optional steps of an upgrade.
#[derive(Default)]
struct Steps<'a> {
    /// Locates the members' files, to force a snapshot transfer in each direction between the two versions.
    member_dir: Option<&'a dyn Fn(usize) -> PathBuf>,
    /// The data directory of member 1. In each version, the member loses it and rejoins under a leader of the other version.
    lost_dir: Option<PathBuf>,
    /// The cluster's backups. Each version restores what a leader of the other has shipped.
    store: Option<&'a Store>,
}

/// Upgrades three members.
async fn upgrade(released: &Path, start: impl Fn(&Path, usize) -> Member, steps: Steps<'_>) {
    let Steps { member_dir, lost_dir, store } = steps;
    let check_store = async |program: &Path, member: &mut Clients| {
        if let Some(store) = store {
            store.check(program, member).await;
        }
    };
    let mut members: Vec<Option<Member>> = (0..3).map(|at| Some(start(released, at))).collect();
    let mut clients = Vec::new();
    for member in &mut members {
        clients.push(member.as_mut().unwrap().ready().await);
    }
    let load = Load::start(&clients);
    load.goes_on(100).await;

    for at in 0..3 {
        members[at].take().unwrap().stop().await;
        if let (0, Some(member_dir)) = (at, member_dir) {
            load.cuts_the_logs(member_dir, 0).await
        } else {
            load.goes_on(50).await
        }
        members[at] = Some(start(&current(), at));
        members[at].as_mut().unwrap().ready().await;
        load.goes_on(50).await;
        check_equal(&mut clients).await;
        // The cluster now has mixed versions: test it with a new leader, then with an old one.
        if at < 2 {
            for (leader, other_version) in [(0, released), (2, &current())] {
                make_leader(&mut clients, leader).await;
                load.goes_on(50).await;
                check_minimum_ttl(&mut clients).await;
                check_store(other_version, &mut clients[leader]).await;
                // In these two cases, member 1 and the leader have different versions.
                if let ((0, 0) | (1, 2), Some(lost_dir)) = ((at, leader), &lost_dir) {
                    members[1].take().unwrap().kill();
                    std::fs::remove_dir_all(lost_dir).unwrap();
                    members[1].insert(start(other_version, 1)).ready().await;
                    check_equal(&mut clients).await;
                }
            }
        }
        if at == 1 {
            for program in [released, &current()] {
                for (at, member) in members.iter_mut().enumerate().take(2) {
                    member.take().unwrap().stop().await;
                    member.insert(start(program, at)).ready().await;
                    load.goes_on(50).await;
                    check_equal(&mut clients).await;
                }
                check_store(program, &mut clients[0]).await;
            }
        }
        // Make an old member fall behind under a new leader.
        if let (0, Some(member_dir)) = (at, member_dir) {
            assert!(generations(&member_dir(0)) > 1, "the new member was not sent a snapshot");
            // At this point, the leader is still an old member.
            check_large_response(&mut clients[0]).await;
            make_leader(&mut clients, 0).await;
            let before = generations(&member_dir(2));
            members[2].take().unwrap().kill();
            load.cuts_the_logs(member_dir, 2).await;
            members[2] = Some(start(released, 2));
            members[2].as_mut().unwrap().ready().await;
            check_equal(&mut clients).await;
            assert!(generations(&member_dir(2)) > before, "the old member was not sent a snapshot");
        }
    }

    let written = load.stop().await;
    check_equal(&mut clients).await;
    check_store(&current(), &mut clients[0]).await;
    if let Some(store) = store {
        let logs = Listing::read(&BackupConfig::new(&store.dir)).unwrap().logs;
        assert_eq!(logs.len(), 1, "the upgrade has begun another timeline: {logs:?}");
    }
    for clients in &mut clients {
        let all = pb::RangeRequest { key: "load/".into(), range_end: "load0".into(), ..Default::default() };
        let found = clients.kv.range(all).await.unwrap().into_inner();
        let found: BTreeMap<_, _> = found.kvs.iter().map(pb::kv).map(|kv| (kv.key, kv.value)).collect();
        for number in &written {
            assert_eq!(found.get(key(*number).as_bytes()).map(|value| &value[..]), Some(number.to_string().as_bytes()));
        }
    }
    println!("{} writes were acknowledged, and are there", written.len());
}

/// Old and new members raise a short TTL to the same minimum, regardless of the proposer and the leader.
async fn check_minimum_ttl(clients: &mut [Clients]) {
    let began = Instant::now();
    for clients in clients {
        loop {
            match clients.lease.lease_grant(pb::LeaseGrantRequest { id: 0, ttl: 1 }).await {
                Ok(granted) => break assert_eq!(granted.get_ref().ttl, 2, "at {}", clients.url),
                Err(err) => assert!(began.elapsed() < WAIT_TIMEOUT, "{} grants no lease: {err}", clients.url),
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }
}

/// A new follower returns a response that is too large for the leader to send: 40 MB of the Txn's own put, and 30 MB of a stored key.
async fn check_large_response(follower: &mut Clients) {
    use pb::request_op::Request::{RequestPut, RequestRange};
    let put = |key: &str| pb::PutRequest { key: key.to_owned().into(), value: vec![0; 1_000_000].into(), ..Default::default() };
    let get = |key: &str| RequestRange(pb::RangeRequest { key: key.to_owned().into(), ..Default::default() });
    let mut kv = follower.kv.clone().max_decoding_message_size(usize::MAX);
    let began = Instant::now();
    for attempt in 0.. {
        let own = format!("large/{attempt}");
        let ops = [vec![RequestPut(put(&own))], vec![get(&own); 40], vec![get("large/stored"); 30]].concat();
        let success = ops.into_iter().map(|op| pb::RequestOp { request: Some(op) }).collect();
        let response = async {
            kv.put(put("large/stored")).await?;
            kv.txn(pb::TxnRequest { success, ..Default::default() }).await
        };
        match response.await {
            Ok(response) => return assert!(prost::Message::encoded_len(response.get_ref()) > 70_000_000),
            Err(err) => assert!(began.elapsed() < WAIT_TIMEOUT, "no large response at {}: {err}", follower.url),
        }
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
}

/// Waits until all members reach the current revision of one of them, and compares their hashes at that revision.
async fn check_equal(clients: &mut [Clients]) {
    let revision = status(&mut clients[0]).await.header.unwrap().revision;
    let mut hashes = Vec::new();
    let began = Instant::now();
    for clients in clients {
        loop {
            match clients.maintenance.hash_kv(pb::HashKvRequest { revision }).await {
                Ok(hash) => break hashes.push((hash.get_ref().hash, hash.get_ref().compact_revision)),
                Err(err) => assert!(began.elapsed() < WAIT_TIMEOUT, "{} has no hash at {revision}: {err}", clients.url),
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }
    assert!(hashes.iter().all(|hash| *hash == hashes[0]), "the members differ at revision {revision}: {hashes:?}");
}

/// Returns a member's status. Retries, because the first call after a restart may fail.
async fn status(clients: &mut Clients) -> pb::StatusResponse {
    let began = Instant::now();
    loop {
        match clients.maintenance.status(pb::StatusRequest {}).await {
            Ok(status) => return status.into_inner(),
            Err(err) => assert!(began.elapsed() < WAIT_TIMEOUT, "{} does not answer: {err}", clients.url),
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

async fn make_leader(clients: &mut [Clients], at: usize) {
    let began = Instant::now();
    loop {
        let mut ids = Vec::new();
        let mut leader = 0;
        for clients in &mut *clients {
            let status = status(clients).await;
            ids.push(status.header.unwrap().member_id);
            leader = status.leader;
        }
        if leader == ids[at] {
            return;
        }
        if let Some(from) = ids.iter().position(|id| *id == leader) {
            let moved = clients[from].maintenance.move_leader(pb::MoveLeaderRequest { target_id: ids[at] }).await;
            assert!(moved.is_ok() || began.elapsed() < WAIT_TIMEOUT, "member {at} does not become the leader: {moved:?}");
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

fn key(number: u64) -> String {
    format!("load/{number:08}")
}

/// Clients that write numbered keys and read back the latest write.
struct Load {
    written: Arc<Mutex<Vec<u64>>>,
    is_over: Arc<AtomicBool>,
    tasks: Vec<tokio::task::JoinHandle<()>>,
}

impl Load {
    fn start(all: &[Clients]) -> Load {
        let mut load = Load { written: Arc::default(), is_over: Arc::default(), tasks: Vec::new() };
        let next = Arc::new(AtomicU64::new(0));
        for _ in 0..4 {
            let (written, is_over, next) = (load.written.clone(), load.is_over.clone(), next.clone());
            let mut all = all.to_vec();
            load.tasks.push(tokio::spawn(async move {
                while !is_over.load(Ordering::Relaxed) {
                    let number = next.fetch_add(1, Ordering::Relaxed);
                    let put = pb::PutRequest { key: key(number).into(), value: number.to_string().into(), ..Default::default() };
                    let writer = number as usize % all.len();
                    if !matches!(tokio::time::timeout(CALL, all[writer].kv.put(put)).await, Ok(Ok(_))) {
                        // The member is down or there is no leader, so the outcome of the write is unknown.
                        tokio::time::sleep(Duration::from_millis(5)).await;
                        continue;
                    }
                    written.lock().unwrap().push(number);
                    let get = pb::RangeRequest { key: key(number).into(), ..Default::default() };
                    let reader = (writer + 1) % all.len();
                    if let Ok(Ok(found)) = tokio::time::timeout(CALL, all[reader].kv.range(get)).await {
                        assert_eq!(found.get_ref().count, 1, "an acknowledged write is not there: {number}");
                    }
                }
            }));
        }
        load
    }

    /// Waits until the given number of additional writes is acknowledged.
    async fn goes_on(&self, more: usize) {
        let count = || self.written.lock().unwrap().len();
        let (began, enough) = (Instant::now(), count() + more);
        while count() < enough {
            assert!(began.elapsed() < WAIT_TIMEOUT, "writes do not go on");
            assert!(!self.tasks.iter().any(|task| task.is_finished()), "a client has failed");
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }

    /// Waits until the other members have purged their logs past the last entry of the stopped member, which then needs a snapshot.
    async fn cuts_the_logs(&self, member_dir: &dyn Fn(usize) -> PathBuf, down: usize) {
        let log = |at: usize| wal::dump(member_dir(at).join("wal")).map(|(log, _)| log.state);
        let (began, end) = (Instant::now(), log(down).unwrap().next());
        // The log is purged after the state is synced, every few seconds, but not within 30 seconds of sending a snapshot. A log that is
        // unreadable because of concurrent writes counts as not purged.
        while !(0..3).filter(|at| *at != down).all(|at| log(at).is_ok_and(|log| log.first > end)) {
            assert!(began.elapsed() < WAIT_TIMEOUT, "the logs are not cut");
            self.goes_on(CATCHUP).await;
            tokio::time::sleep(Duration::from_millis(500)).await;
        }
    }

    /// Stops the load and returns the numbers whose writes were acknowledged.
    async fn stop(self) -> Vec<u64> {
        self.is_over.store(true, Ordering::Relaxed);
        for task in self.tasks {
            task.await.unwrap();
        }
        Arc::into_inner(self.written).unwrap().into_inner().unwrap()
    }
}
