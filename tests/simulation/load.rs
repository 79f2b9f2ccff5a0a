//! Clients of a simulated cluster, and the record of all their requests and responses.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use harness::checkers::history::{Answer, Change, Item, Op, Outcome, Request};
use harness::checkers::requests::{SCOPES, answer_of, answer_of_read, choose, delete, put, read, revision, txn, watch};
use harness::checkers::watch::{Event, Scope, Told, next_revision};
use quorate::client::{EventKind, WatchMessage};
use quorate::internals::sim::Cluster;
use quorate::proto::etcdserverpb::*;
use quorate::proto::{EncodedKv, KeyValue};
use quorate::{ApplyError, Client, Error};
use rand::prelude::*;
use rand::rngs::StdRng;

/// Timeouts of a client's requests. The long timeout exceeds a member's own request timeout; the short timeout often expires.
const LONG_TIMEOUT: Duration = Duration::from_secs(9);
const SHORT_TIMEOUT: Duration = Duration::from_millis(300);

/// A client's pauses: the maximum pause after a response, and the pause after an error.
const REST_MS: u64 = 120;
pub const REST_AFTER_ERROR: Duration = Duration::from_millis(50);

/// The number of witnesses, and how many of them watch all keys.
pub const WITNESSES: usize = FULL_WITNESSES + SCOPES.len();
pub const FULL_WITNESSES: usize = 3;

/// The scope of a witness.
pub fn scope(witness: usize) -> Scope {
    witness.checked_sub(FULL_WITNESSES).map_or(Scope::All, |at| SCOPES[at])
}

/// How long a witness waits for events before it requests a progress notification, and how many silent periods it tolerates before it
/// switches to another member.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(200);
const SILENCES_MAX: u32 = 10;

/// The prefix of the keys that are attached to leases.
pub const LEASED: &str = "leased-";

/// What the clients know about a lease.
#[derive(Clone, Debug, Default)]
pub struct Leased {
    #[allow(dead_code, reason = "shown")]
    pub id: i64,
    /// The TTL in seconds.
    pub ttl: i64,
    /// The key attached to the lease, if it was put.
    pub key: String,
    /// The lease must not have expired before this time. The TTL counts from when the newest acknowledged grant or renewal was sent.
    pub safe_until: Duration,
    /// The latest time at which the lease may have been granted or renewed.
    pub touched: Duration,
    /// A client has revoked the lease, or may have.
    pub revoked: bool,
}

/// The record that all tasks write to.
pub struct Record {
    pub cluster: Arc<Cluster>,
    ops: Mutex<Vec<Op>>,
    told: [Mutex<Vec<Told>>; WITNESSES],
    /// When a witness first received the deletion of a lease's key.
    deleted: Mutex<BTreeMap<String, Duration>>,
    pub leases: Mutex<BTreeMap<i64, Leased>>,
    /// The intervals during which the cluster suffered a fault.
    fault_intervals: Mutex<Vec<(Duration, Duration)>>,
    /// Whether the network has, or at some time had, adverse conditions.
    pub is_rough: AtomicBool,
    /// Members that were definitely removed, by index and id.
    pub removed: Mutex<BTreeSet<(usize, u64)>>,
    errors: Mutex<BTreeMap<String, u64>>,
    counts: Mutex<BTreeMap<&'static str, u64>>,
    violations: Mutex<Vec<String>>,
    values: AtomicU64,
    clients: AtomicU64,
    /// Signals the clients to stop.
    pub stop: AtomicBool,
    /// Signals the clients to pause.
    is_resting: AtomicBool,
}

pub fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Record {
    pub fn new(cluster: Arc<Cluster>) -> Arc<Record> {
        Arc::new(Record {
            cluster,
            ops: Mutex::default(),
            told: Default::default(),
            deleted: Mutex::default(),
            leases: Mutex::default(),
            fault_intervals: Mutex::default(),
            is_rough: AtomicBool::new(false),
            removed: Mutex::default(),
            errors: Mutex::default(),
            counts: Mutex::default(),
            violations: Mutex::default(),
            values: AtomicU64::new(1),
            clients: AtomicU64::new(0),
            stop: AtomicBool::new(false),
            is_resting: AtomicBool::new(false),
        })
    }

    /// Pauses the clients during a wait, which then takes little real time.
    pub async fn resting(&self, wait: impl Future<Output = ()>) {
        self.is_resting.store(true, SeqCst);
        wait.await;
        self.is_resting.store(false, SeqCst);
    }

    /// Waits while the clients rest. Returns whether they go on.
    async fn goes_on(&self) -> bool {
        while self.is_resting.load(SeqCst) {
            tokio::time::sleep(PROGRESS_INTERVAL).await;
        }
        !self.stop.load(SeqCst)
    }

    pub fn value(&self) -> u64 {
        self.values.fetch_add(1, SeqCst)
    }

    pub fn client(&self) -> usize {
        self.clients.fetch_add(1, SeqCst) as usize
    }

    pub fn ops(&self) -> Vec<Op> {
        lock(&self.ops).clone()
    }

    pub fn told(&self, witness: usize) -> Vec<Told> {
        lock(&self.told[witness]).clone()
    }

    pub fn deleted(&self) -> BTreeMap<String, Duration> {
        lock(&self.deleted).clone()
    }

    pub fn errors(&self) -> BTreeMap<String, u64> {
        lock(&self.errors).clone()
    }

    /// Counts an event, which proves that the simulation covers it.
    pub fn count(&self, event: &'static str, times: usize) {
        *lock(&self.counts).entry(event).or_default() += times as u64;
    }

    pub fn counts(&self) -> BTreeMap<&'static str, u64> {
        lock(&self.counts).clone()
    }

    pub fn violations(&self) -> Vec<String> {
        lock(&self.violations).clone()
    }

    pub fn blame(&self, violation: String) {
        self.cluster.note(&violation);
        lock(&self.violations).push(violation);
    }

    /// Records a fault that lasted from `from` until now.
    pub fn record_fault(&self, from: Duration) {
        lock(&self.fault_intervals).push((from, self.cluster.now()));
    }

    /// All intervals with faults, sorted by start.
    pub fn fault_intervals(&self) -> Vec<(Duration, Duration)> {
        let mut fault_intervals = lock(&self.fault_intervals).clone();
        fault_intervals.sort_unstable();
        fault_intervals
    }

    fn now(&self) -> u64 {
        self.cluster.now().as_nanos() as u64
    }

    /// The first revision that some witness has not received.
    pub fn first_undelivered(&self) -> i64 {
        (0..WITNESSES).map(|witness| next_revision(&lock(&self.told[witness]), 2)).min().unwrap_or(2)
    }

    /// Records a step of a witness's history.
    fn record_step(&self, witness: usize, one: Told) {
        if let Told::Events(_, events) = &one {
            for gone in events.iter().map(|event| &event.change).filter(|change| change.value.is_none() && change.key.starts_with(LEASED)) {
                lock(&self.deleted).entry(gone.key.clone()).or_insert(self.cluster.now());
            }
        }
        lock(&self.told[witness]).push(one);
    }

    /// Adds an operation with an unknown outcome.
    pub fn add_unknown(&self, request: Request, call: Duration) {
        let op = Op { client: self.client(), member: 0, start: 0, call: call.as_nanos() as u64, request, outcome: Outcome::Unknown };
        lock(&self.ops).push(op);
    }

    /// Calls a member. None when there is no response in time, or the member has stopped.
    pub async fn ask<T, F>(&self, member: usize, limit: Duration, call: impl FnOnce(Client) -> F) -> Option<T>
    where
        T: Send + 'static,
        F: Future<Output = T> + Send + 'static,
    {
        tokio::time::timeout(limit, self.cluster.at(member, call)).await.ok()?
    }

    /// Sends a request and records its outcome.
    pub async fn send(&self, number: usize, member: usize, request: Request, limit: Duration) -> Op {
        let start = self.cluster.starts(member) as u32;
        let call = self.now();
        let asked = request.clone();
        let answer = self.ask(member, limit, move |client| async move { send(&client, &asked).await }).await;
        let at = self.now();
        let outcome = match answer {
            Some(Ok(answer)) => Outcome::Answered { at, answer },
            Some(Err(err)) => {
                if request.at > 0 && !request.serializable && matches!(err, Error::Apply(ApplyError::FutureRevision)) {
                    self.blame(format!("a revision that had been seen is said to be still to come: {request:?}"));
                }
                *lock(&self.errors).entry(err.to_string()).or_default() += 1;
                if is_outcome_unknown(&err) { Outcome::Unknown } else { Outcome::Refused }
            }
            None => Outcome::Unknown,
        };
        let op = Op { client: number, member, start, call, request, outcome };
        self.cluster.note(&format!("{op:?}"));
        lock(&self.ops).push(op.clone());
        op
    }
}

impl Record {
    /// The outcome of a put, in the history's format.
    fn outcome_of_put(&self, answer: Option<quorate::Result<PutResponse>>) -> Outcome {
        match answer {
            Some(Ok(answer)) => {
                let answer = Answer { revision: revision(answer.header), applied: true, ..Answer::default() };
                Outcome::Answered { at: self.now(), answer }
            }
            Some(Err(err)) if !is_outcome_unknown(&err) => Outcome::Refused,
            _ => Outcome::Unknown,
        }
    }
}

/// Whether the outcome of a write is unknown after this error.
pub fn is_outcome_unknown(err: &Error) -> bool {
    matches!(err, Error::Timeout | Error::Stopped | Error::Failed(_) | Error::Apply(ApplyError::TimeoutLeaderFail | ApplyError::Stopped))
}

async fn send(client: &Client, request: &Request) -> Result<Answer, Error> {
    if let Some(range) = read(request) {
        let answer = client.range(range).await?;
        let decode = |kv: &EncodedKv| {
            let kv = kv.decode().expect("a member has well-formed pairs");
            (text(&kv.key), item(&kv))
        };
        return Ok(answer_of_read(request, &answer, decode));
    }
    match (&request.guard, &request.writes[..], &request.reads[..]) {
        (None, [Change { key, value: Some(value) }], []) => {
            let answer = client.put_with(put(key, *value, request.lease)).await?;
            Ok(Answer { revision: revision(answer.header), applied: true, ..Answer::default() })
        }
        (None, [Change { key, value: None }], []) => {
            let answer = client.delete_with(delete(key)).await?;
            Ok(Answer { revision: revision(answer.header), applied: true, deleted: answer.deleted, ..Answer::default() })
        }
        _ => Ok(answer_of(client.txn(txn(request)).await?, found)),
    }
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8(bytes.to_vec()).expect("only texts are written")
}

/// The number at the start of a value. A deletion has no value, which counts as 0.
fn number(value: &[u8]) -> u64 {
    text(value).split(' ').next().and_then(|number| number.parse().ok()).unwrap_or(0)
}

fn found(answer: &RangeResponse) -> Option<Item> {
    let kv = answer.kvs.first().map(EncodedKv::decode)?.expect("a member has well-formed pairs");
    Some(item(&kv))
}

fn item(kv: &KeyValue) -> Item {
    Item { value: number(&kv.value), modified: kv.mod_revision, created: kv.create_revision, version: kv.version }
}

/// A client that sends requests until it is stopped.
pub async fn work(record: Arc<Record>, mut rng: StdRng) {
    let number = record.client();
    let mut member = rng.random_range(0..record.cluster.slot_count());
    // The newest revision of each key that the client knows, for its swaps.
    let mut known: BTreeMap<String, i64> = BTreeMap::new();
    while record.goes_on().await {
        if !record.cluster.is_running(member) || rng.random_ratio(1, 20) {
            member = rng.random_range(0..record.cluster.slot_count());
        }
        let request = choose(&mut rng, &known, || record.value());
        let limit = if rng.random_ratio(1, 6) { SHORT_TIMEOUT } else { LONG_TIMEOUT };
        let op = record.send(number, member, request, limit).await;
        let rest = match op.answer() {
            Some((_, answer)) => {
                for (key, item) in op.request.reads.iter().zip(&answer.found) {
                    known.insert(key.clone(), item.map_or(0, |item| item.modified));
                }
                Duration::from_millis(rng.random_range(0..REST_MS))
            }
            None => REST_AFTER_ERROR,
        };
        tokio::time::sleep(rest).await;
    }
}

/// A client that uses short timeouts and retries at another member, so that a late response would answer an outdated request.
pub async fn impatient(record: Arc<Record>, mut rng: StdRng) {
    let number = record.client();
    while record.goes_on().await {
        let member = rng.random_range(0..record.cluster.slot_count());
        let request = choose(&mut rng, &BTreeMap::new(), || record.value());
        record.send(number, member, request, SHORT_TIMEOUT).await;
        tokio::time::sleep(Duration::from_millis(rng.random_range(1..50))).await;
    }
}

/// A client that renews one lease for a while, at any member, with short timeouts.
pub async fn renewals(record: Arc<Record>, mut rng: StdRng) {
    while record.goes_on().await {
        let (id, ttl) = (record.value() as i64 + 1_000_000, rng.random_range(2..5));
        let pick = |rng: &mut StdRng| rng.random_range(0..record.cluster.slot_count());
        if !grant(&record, id, ttl, pick(&mut rng), pick(&mut rng)).await {
            tokio::time::sleep(REST_AFTER_ERROR).await;
            continue;
        }
        let until = record.cluster.now() + Duration::from_millis(rng.random_range(1000..4000));
        while record.cluster.now() < until && renew(&record, id, pick(&mut rng), SHORT_TIMEOUT).await {
            tokio::time::sleep(Duration::from_millis(rng.random_range(1..200))).await;
        }
    }
}

/// A client that writes many keys that no other client uses, so that lagging members need snapshots, and the log starts new segments.
pub async fn bulk(record: Arc<Record>, mut rng: StdRng, rest_ms: u64) {
    let number = record.client();
    while record.goes_on().await {
        let member = rng.random_range(0..record.cluster.slot_count());
        let key = format!("bulk-{}", rng.random_range(0..20));
        put_padded(&record, number, member, &key, rng.random_range(0..3000), LONG_TIMEOUT).await;
        tokio::time::sleep(Duration::from_millis(rng.random_range(0..=rest_ms))).await;
    }
}

/// Puts a new value, followed by `padding` bytes. Returns whether the put was acknowledged.
pub async fn put_padded(record: &Record, client: usize, member: usize, key: &str, padding: usize, limit: Duration) -> bool {
    let (value, start, call) = (record.value(), record.cluster.starts(member) as u32, record.now());
    let put = PutRequest { key: key.to_owned().into(), value: format!("{value} {}", "x".repeat(padding)).into(), ..Default::default() };
    // Record the operation first, because the caller may cancel before the response arrives.
    let at = {
        let mut ops = lock(&record.ops);
        ops.push(Op { client, member, start, call, request: Request::put(key, value), outcome: Outcome::Unknown });
        ops.len() - 1
    };
    let answer = record.ask(member, limit, move |client| async move { client.put_with(put).await }).await;
    let is_acknowledged = matches!(answer, Some(Ok(_)));
    lock(&record.ops)[at].outcome = record.outcome_of_put(answer);
    is_acknowledged
}

/// A client that holds leases for some time, each with a key.
pub async fn lease(record: Arc<Record>, mut rng: StdRng) {
    let pick = |rng: &mut StdRng| rng.random_range(0..record.cluster.slot_count());
    while record.goes_on().await {
        tokio::time::sleep(Duration::from_millis(rng.random_range(0..1500))).await;
        let (id, ttl) = (record.value() as i64 + 1_000_000, rng.random_range(2..6));
        if !grant(&record, id, ttl, pick(&mut rng), pick(&mut rng)).await {
            // The lease may exist, and then expires by itself.
            continue;
        }
        for _ in 0..rng.random_range(0..8) {
            tokio::time::sleep(Duration::from_millis(rng.random_range(100..ttl as u64 * 700))).await;
            if !renew(&record, id, pick(&mut rng), LONG_TIMEOUT).await {
                break;
            }
        }
        if rng.random_ratio(1, 5) {
            if let Some(lease) = lock(&record.leases).get_mut(&id) {
                lease.revoked = true;
            }
            let _ = record.ask(pick(&mut rng), LONG_TIMEOUT, move |client| async move { client.lease_revoke(id).await }).await;
        }
    }
}

/// Grants a lease at one member, and puts its key at another member. Returns false if the grant was not acknowledged.
async fn grant(record: &Record, id: i64, ttl: i64, at: usize, member: usize) -> bool {
    let called = record.cluster.now();
    let granted = record.ask(at, LONG_TIMEOUT, move |client| async move { client.lease_grant(id, ttl).await }).await;
    record.cluster.note(&format!("lease {id}, ttl {ttl}: granted {}", matches!(granted, Some(Ok(_)))));
    let Some(Ok(granted)) = granted else { return false };
    let key = format!("{LEASED}{id}");
    let safe_until = called + Duration::from_secs(granted.ttl as u64);
    lock(&record.leases)
        .insert(id, Leased { id, ttl: granted.ttl, key: key.clone(), safe_until, touched: record.cluster.now(), revoked: false });
    // Model the expiry as a delete with an unknown outcome, because it removes the key without a client's request.
    record.add_unknown(Request::delete(&key), called);
    let value = record.value();
    let (request, start, call) = (Request::put(&key, value), record.cluster.starts(member) as u32, record.now());
    let put = put(&key, value, id);
    let answer = record.ask(member, LONG_TIMEOUT, move |client| async move { client.put_with(put).await }).await;
    let outcome = record.outcome_of_put(answer);
    lock(&record.ops).push(Op { client: record.client(), member, start, call, request, outcome });
    true
}

/// Renews a lease at a member. Returns false if the member reports that the lease does not exist.
async fn renew(record: &Record, id: i64, member: usize, limit: Duration) -> bool {
    let called = record.cluster.now();
    let renewed = record.ask(member, limit, move |client| async move { client.lease_keep_alive(id).await }).await;
    record.cluster.note(&format!("lease {id}: renewed at member {member} {renewed:?}"));
    match renewed {
        Some(Ok(ttl)) => {
            if let Some(lease) = lock(&record.leases).get_mut(&id) {
                lease.safe_until = lease.safe_until.max(called + Duration::from_secs(ttl as u64));
                lease.touched = lease.touched.max(record.cluster.now());
            }
            true
        }
        Some(Err(Error::Apply(ApplyError::LeaseNotFound))) => {
            let lease = lock(&record.leases).get(&id).cloned().unwrap_or_default();
            let now = record.cluster.now();
            if now < early(&lease) {
                record.blame(format!("at {now:?} member {member} has no {lease:?}"));
            }
            false
        }
        _ => {
            // The request may still be in transit.
            if let Some(lease) = lock(&record.leases).get_mut(&id) {
                lease.touched = lease.touched.max(record.cluster.now() + LONG_TIMEOUT);
            }
            true
        }
    }
}

/// The lease must not expire before this time, even with the largest clock drift.
pub fn early(lease: &Leased) -> Duration {
    if lease.revoked {
        Duration::ZERO
    } else {
        lease.safe_until.saturating_sub(Duration::from_secs(lease.ttl as u64).mul_f64(super::faults::CLOCK_DRIFT * 2.0))
    }
}

/// Watches one member after the other, until the end of the run.
pub async fn witness(record: Arc<Record>, witness: usize, mut rng: StdRng) {
    let mut next = 2;
    loop {
        let member = if rng.random_ratio(2, 3) { witness % FULL_WITNESSES } else { rng.random_range(0..record.cluster.slot_count()) };
        let request = watch(scope(witness), next);
        let (sender, mut told) = tokio::sync::mpsc::channel::<Told>(16);
        let watching = record.cluster.at(member, move |client| async move {
            let mut watcher = client.watch(request)?;
            loop {
                let message = match tokio::time::timeout(PROGRESS_INTERVAL, watcher.next()).await {
                    Ok(message) => message?,
                    Err(_) => {
                        watcher.request_progress();
                        continue;
                    }
                };
                let one = match message {
                    Some(WatchMessage::Events(events)) => {
                        let events: Vec<_> = events
                            .into_iter()
                            .map(|event| {
                                let value = (event.kind == EventKind::Put).then(|| number(&event.kv.value));
                                let Item { modified: revision, created, version, .. } = item(&event.kv);
                                let before = event.prev_kv.as_ref().map(item);
                                Event { revision, change: Change { key: text(&event.kv.key), value }, created, version, before }
                            })
                            .collect();
                        // The client returns no header, so use the newest event's revision, which is a lower bound for the header's
                        // revision.
                        Told::Events(events.iter().map(|event: &Event| event.revision).max().unwrap_or(0), events)
                    }
                    Some(WatchMessage::Progress { revision }) => Told::Progress(revision),
                    Some(WatchMessage::Compacted { revision }) => return Err(Error::Failed(format!("compacted at {revision}"))),
                    Some(other) => return Err(Error::Failed(format!("a witness cannot judge {other:?}"))),
                    None => return Ok(()),
                };
                if sender.send(one).await.is_err() {
                    return Ok(());
                }
            }
        });
        lock(&record.told[witness]).push(Told::Opened(next));
        let mut watching = std::pin::pin!(watching);
        let mut silences = 0;
        loop {
            tokio::select! {
                biased;
                one = told.recv() => {
                    let Some(one) = one else { break };
                    silences = 0;
                    next = next_revision(std::slice::from_ref(&one), next);
                    record.cluster.note(&format!("witness {witness} at member {member}: {one:?}"));
                    record.record_step(witness, one);
                    if rng.random_ratio(1, 400) {
                        break;
                    }
                }
                ended = &mut watching => {
                    if let Some(Err(Error::Failed(reason))) = ended {
                        record.blame(format!("witness {witness} at member {member}, revision {next}: {reason}"));
                    }
                    // Events that arrived before the end of the stream count.
                    while let Ok(one) = told.try_recv() {
                        next = next_revision(std::slice::from_ref(&one), next);
                        record.record_step(witness, one);
                    }
                    break;
                }
                () = tokio::time::sleep(PROGRESS_INTERVAL * 2) => {
                    silences += 1;
                    if silences > SILENCES_MAX {
                        break;
                    }
                }
            }
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}
