//! Load for a member that is about to crash, and a record of all its responses.
//!
//! - Each *writer* has its own keys and leases and one request in progress at a time, so the effect of its next request is known, and after
//!   a crash it can be determined whether its last request was applied.
//! - The *janitor* compacts, and defragments if asked to.
//! - The *witness* watches all keys; the events that it received must still exist after the crash.
//! - The *reader* reads linearizably; its results must match the history at their revision.
//!
//! Values have increasing numbers that are never repeated, which reveals a value that no writer wrote.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering::SeqCst};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use harness::{Member, lock};
use rand::prelude::*;
use rand::rngs::StdRng;
use tokio::task::JoinHandle;
use tonic::Code;

use crate::crash::ledger::Ledger;
use crate::crash::model::{Answer, Event, Item, Op, State, Text};
use crate::crash::wire::Client;

/// Request timeout, after which the outcome is unknown. It exceeds the member's own timeout of 7 seconds.
const REQUEST_LIMIT: Duration = Duration::from_secs(20);

/// The number of keys per writer. It is small, so that most requests touch keys that earlier requests used.
const KEYS: usize = 24;

/// The largest number of leases of a writer.
const LEASES: usize = 12;

/// The maximum number of reads recorded in one round; the reader stops at this limit.
const SIGHTINGS: usize = 300;

/// The number of newest revisions that the janitor does not compact.
const KEEP: i64 = 100;

/// The size of the largest value, in bytes. A transaction has at most three values, which must fit into one request of 1.5 MiB.
const LARGEST: usize = 500_000;

/// The message of ResourceExhausted when there is no space.
const NO_SPACE: &str = "etcdserver: mvcc: database space exceeded";

/// The parameters of a load.
#[derive(Clone, Copy, Debug)]
pub struct Shape {
    pub writers: usize,
    /// Whether to write large values, which fill the log's segments and the quota.
    pub heavy: bool,
    pub compact: bool,
    pub defragment: bool,
}

/// The outcome of a request, as its sender knows it.
#[derive(Clone, Debug)]
pub enum Outcome {
    Done(Answer),
    /// Definitely not applied: there was no space, or there were too many requests.
    Refused,
    /// The outcome is unknown; the text is the error.
    Unknown(String),
}

/// A request and its outcome.
#[derive(Clone, Debug)]
pub struct Entry {
    pub op: Op,
    /// The newest revision that any client knew when the request was sent. The request's own revision must be higher.
    pub floor: i64,
    pub sent: Instant,
    pub outcome: Outcome,
}

/// The keys under one prefix, as returned by a linearizable read.
pub struct Sighting {
    pub revision: i64,
    pub prefix: String,
    pub items: BTreeMap<Text, Item>,
}

/// All responses during a load.
#[derive(Default)]
pub struct Round {
    /// Each writer's requests, in the order in which they were sent.
    pub writers: Vec<Vec<Entry>>,
    pub compactions: Vec<Entry>,
    /// Events by revision.
    pub witnessed: BTreeMap<i64, Vec<Event>>,
    pub sightings: Vec<Sighting>,
}

impl Round {
    pub fn entries(&self) -> impl Iterator<Item = &Entry> {
        self.writers.iter().flatten().chain(&self.compactions)
    }
}

struct Shared {
    stop: AtomicBool,
    /// The newest revision that any client knows.
    newest: AtomicI64,
    acknowledged: AtomicU64,
    puts: AtomicU64,
    no_space: AtomicU64,
    /// Errors of requests with an unknown outcome. A writer stops after its first such error.
    unknown: Mutex<Vec<String>>,
    serial: Arc<AtomicU64>,
    witnessed: Mutex<BTreeMap<i64, Vec<Event>>>,
    sightings: Mutex<Vec<Sighting>>,
}

/// The prefix of a writer's keys. Prefixes sort by writer number.
pub fn prefix(writer: usize) -> String {
    format!("w{writer:02}/")
}

/// The writer that owns a key, which is known from its prefix.
pub fn owner(key: &Text) -> Option<usize> {
    std::str::from_utf8(key.0.get(1..3)?).ok()?.parse().ok()
}

fn lease_owner(id: i64) -> usize {
    (id >> 32) as usize - 1
}

/// A running load.
pub struct LedgerLoad {
    shared: Arc<Shared>,
    writers: Vec<JoinHandle<Vec<Entry>>>,
    janitor: JoinHandle<Vec<Entry>>,
    observers: Vec<JoinHandle<()>>,
}

impl LedgerLoad {
    /// Starts the load, with the ledger's state as the writers' initial state.
    pub async fn start(member: &Member, ledger: &Ledger, shape: Shape, rng: &mut StdRng) -> LedgerLoad {
        let shared = Arc::new(Shared {
            stop: AtomicBool::new(false),
            newest: AtomicI64::new(ledger.head),
            acknowledged: AtomicU64::new(0),
            puts: AtomicU64::new(0),
            no_space: AtomicU64::new(0),
            unknown: Mutex::default(),
            serial: ledger.serial.clone(),
            witnessed: Mutex::default(),
            sightings: Mutex::default(),
        });
        let mut seeded = || StdRng::seed_from_u64(rng.random());
        let mut writers = Vec::new();
        for number in 0..shape.writers {
            let state = ledger.state.part(&prefix(number), |lease| lease_owner(lease) == number);
            let writer = Writer { number, state, shape, shared: shared.clone(), rng: seeded(), entries: Vec::new() };
            writers.push(tokio::spawn(writer.run(Client::new(member))));
        }
        let janitor = tokio::spawn(run_janitor(Client::new(member), shared.clone(), shape, ledger.compacted, seeded()));
        let observers = vec![
            tokio::spawn(witness(Client::new(member), shared.clone(), ledger.head + 1)),
            tokio::spawn(read(Client::new(member), shared.clone(), shape, seeded())),
        ];
        println!("{shape:?}");
        LedgerLoad { shared, writers, janitor, observers }
    }

    pub fn acknowledged(&self) -> u64 {
        self.shared.acknowledged.load(SeqCst)
    }

    /// The number of acknowledged Puts.
    pub fn puts(&self) -> u64 {
        self.shared.puts.load(SeqCst)
    }

    /// How many requests were refused because there was no space.
    pub fn no_space(&self) -> u64 {
        self.shared.no_space.load(SeqCst)
    }

    /// The errors of requests with an unknown outcome.
    pub fn unknown(&self) -> Vec<String> {
        lock(&self.shared.unknown).clone()
    }

    /// Stops the load, unless the member's exit has already stopped it, and returns the record.
    ///
    /// # Panics
    /// When a read was stale, or the watch sent a revision twice.
    pub async fn finish(self) -> Round {
        self.shared.stop.store(true, SeqCst);
        let mut round = Round::default();
        for writer in self.writers {
            round.writers.push(writer.await.expect("a writer does not panic"));
        }
        round.compactions = self.janitor.await.expect("the janitor does not panic");
        for observer in self.observers {
            observer.await.expect("nothing stale or repeated is seen");
        }
        round.witnessed = std::mem::take(&mut *lock(&self.shared.witnessed));
        round.sightings = std::mem::take(&mut *lock(&self.shared.sightings));
        round
    }
}

impl Shared {
    fn stopped(&self) -> bool {
        self.stop.load(SeqCst)
    }

    /// Records a read; returns false when enough reads have been recorded.
    fn note(&self, sighting: Sighting) -> bool {
        let mut sightings = lock(&self.sightings);
        sightings.push(sighting);
        sightings.len() < SIGHTINGS
    }

    /// Sends a request and records its outcome.
    async fn send(&self, client: &mut Client, op: Op) -> Entry {
        let floor = self.newest.load(SeqCst);
        let sent = Instant::now();
        let unknown = |reason: String| {
            lock(&self.unknown).push(format!("{op:.60?} after {:?}: {reason}", sent.elapsed()));
            Outcome::Unknown(reason)
        };
        let outcome = match tokio::time::timeout(REQUEST_LIMIT, client.send(&op)).await {
            Ok(Ok(answer)) => {
                self.newest.fetch_max(answer.revision, SeqCst);
                self.acknowledged.fetch_add(1, SeqCst);
                self.puts.fetch_add(u64::from(matches!(op, Op::Put { .. })), SeqCst);
                Outcome::Done(answer)
            }
            Ok(Err(status)) if is_refusal(status.code(), status.message()) => {
                if status.message() == NO_SPACE {
                    self.no_space.fetch_add(1, SeqCst);
                }
                Outcome::Refused
            }
            Ok(Err(status)) => unknown(status.to_string()),
            Err(_) => unknown(format!("no response within {REQUEST_LIMIT:?}")),
        };
        Entry { op, floor, sent, outcome }
    }
}

/// Whether an error means that the request was definitely not applied.
fn is_refusal(code: Code, message: &str) -> bool {
    (code == Code::ResourceExhausted && message == NO_SPACE) || message == "etcdserver: too many requests"
}

struct Writer {
    number: usize,
    /// The writer's own keys and leases.
    state: State,
    shape: Shape,
    shared: Arc<Shared>,
    rng: StdRng,
    entries: Vec<Entry>,
}

impl Writer {
    /// Writes until it is stopped, or until the outcome of a request is unknown.
    async fn run(mut self, mut client: Client) -> Vec<Entry> {
        while !self.shared.stopped() {
            let op = self.next_op();
            let entry = self.shared.send(&mut client, op).await;
            let outcome = entry.outcome.clone();
            if let Outcome::Done(answer) = outcome {
                let events = self.state.effects(&entry.op, answer.revision);
                self.state.absorb(&events);
                self.state.absorb_lease(&entry.op);
            }
            self.entries.push(entry);
            match outcome {
                Outcome::Done(_) => {}
                Outcome::Refused => tokio::time::sleep(Duration::from_millis(10)).await,
                Outcome::Unknown(_) => break,
            }
        }
        self.entries
    }

    fn key(&self, number: usize) -> Text {
        Text::new(format!("{}{number:02}", prefix(self.number)))
    }

    fn put(&mut self, number: usize) -> Op {
        let size = match self.rng.random_range(0..1000) {
            _ if self.shape.heavy => self.rng.random_range(1_000..LARGEST),
            0 => self.rng.random_range(100_000..LARGEST),
            1..20 => self.rng.random_range(10_000..100_000),
            20..150 => self.rng.random_range(500..10_000),
            _ => self.rng.random_range(0..500),
        };
        let key = self.key(number);
        let serial = self.shared.serial.fetch_add(1, SeqCst);
        let lease = if self.rng.random_ratio(1, 4) { self.state.leases.keys().copied().choose(&mut self.rng) } else { None };
        Op::Put { value: filled(serial, size), key, lease: lease.unwrap_or(0) }
    }

    fn next_op(&mut self) -> Op {
        let key = self.rng.random_range(0..KEYS);
        match self.rng.random_range(0..100) {
            0..12 => Op::Delete { key: self.key(key), end: Text::default() },
            12..16 => {
                let end = key + self.rng.random_range(0..8);
                Op::Delete { key: self.key(key), end: self.key(end) }
            }
            16..32 => self.txn(),
            32..37 if self.state.leases.len() < LEASES => {
                let id = ((self.number as i64 + 1) << 32) | self.shared.serial.fetch_add(1, SeqCst) as i64;
                Op::Grant { id, ttl: self.rng.random_range(10_000..1_000_000) }
            }
            37..40 => match self.state.leases.keys().copied().choose(&mut self.rng) {
                Some(id) => Op::Revoke { id },
                None => self.put(key),
            },
            _ => self.put(key),
        }
    }

    fn txn(&mut self) -> Op {
        let mut keys: Vec<usize> = (0..KEYS).sample(&mut self.rng, 4);
        keys.shuffle(&mut self.rng);
        let guard = self.key(keys[0]);
        let version = self.state.items.get(&guard).map_or(0, |item| item.version) + i64::from(self.rng.random_ratio(1, 4));
        let delete = |key| Op::Delete { key, end: Text::default() };
        let then = vec![self.put(keys[1]), delete(self.key(keys[2])), self.put(keys[3])];
        let otherwise = vec![delete(self.key(keys[1])), self.put(keys[0])];
        Op::Txn { key: guard, version, then, otherwise }
    }
}

/// A unique value of `size` bytes or slightly more.
fn filled(serial: u64, size: usize) -> Text {
    let mut value = format!("{serial}:").into_bytes();
    let mut word = serial | 1;
    while value.len() < size {
        word = word.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        value.extend_from_slice(&word.to_be_bytes());
    }
    Text::new(value)
}

/// Compacts only revisions that the witness has seen, so that the record has every revision.
async fn run_janitor(mut client: Client, shared: Arc<Shared>, shape: Shape, mut compacted: i64, mut rng: StdRng) -> Vec<Entry> {
    let mut entries = Vec::new();
    let mut defragments = u32::from(shape.defragment);
    while !shared.stopped() {
        tokio::time::sleep(Duration::from_millis(rng.random_range(10..120))).await;
        if defragments > 0 && rng.random_ratio(1, 4) {
            defragments -= 1;
            // The outcome does not affect the data.
            let _ = tokio::time::timeout(REQUEST_LIMIT, client.defragment()).await;
        }
        let seen = lock(&shared.witnessed).last_key_value().map_or(0, |(revision, _)| *revision);
        let revision = seen - rng.random_range(0..KEEP.min(seen / 2 + 1));
        if !shape.compact || revision <= compacted {
            continue;
        }
        let entry = shared.send(&mut client, Op::Compact { revision }).await;
        let unknown = matches!(entry.outcome, Outcome::Unknown(_));
        compacted = revision;
        entries.push(entry);
        if unknown {
            break;
        }
    }
    entries
}

/// Records every event from this revision on.
async fn witness(mut client: Client, shared: Arc<Shared>, from: i64) {
    let Ok(mut stream) = client.watch(from).await else { return };
    let mut last = from - 1;
    loop {
        let message = match tokio::time::timeout(Duration::from_millis(50), stream.next()).await {
            Ok(Ok(Some(message))) => message,
            Ok(_) => return,
            // No event has arrived for a while. Exit if the load has stopped, because no more events can arrive.
            Err(_) if shared.stopped() => return,
            Err(_) => continue,
        };
        for (revision, events) in message {
            assert!(revision > last, "the watch sent revision {revision} after {last}");
            last = revision;
            lock(&shared.witnessed).insert(revision, events);
        }
    }
}

/// Reads the keys of one writer, repeatedly.
async fn read(mut client: Client, shared: Arc<Shared>, shape: Shape, mut rng: StdRng) {
    while !shared.stopped() {
        let prefix = prefix(rng.random_range(0..shape.writers));
        let floor = shared.newest.load(SeqCst);
        let found = match tokio::time::timeout(REQUEST_LIMIT, client.read(&prefix, 0)).await {
            Ok(Ok(found)) => found,
            _ => return,
        };
        let revision = found.header.revision;
        assert!(revision >= floor, "a linearizable read came from revision {revision}, but {floor} had been acknowledged before");
        shared.newest.fetch_max(revision, SeqCst);
        if !shared.note(Sighting { revision, prefix, items: found.items }) {
            return;
        }
        tokio::time::sleep(Duration::from_millis(rng.random_range(1..20))).await;
    }
}
