//! The generator: clients on their own threads, each with one request at a time.
//!
//! [`run`] runs one round. Every client sets itself up (a stream, a lease), all wait for each other, then the load begins: a warm-up, the
//! measured time, and the end, when each client completes its current request. CPU time and bytes are read again a moment after the end,
//! and divided by all operations since the first reading; work that a server defers for longer falls into its next round.
//!
//! ```text
//! set up | warm | measured: latencies and operations count | last answers | settle | over
//!               ^ first reading of CPU and bytes                                   ^ second
//! ```
//!
//! The load is closed-loop: a slow server gets fewer requests, and its quantiles apply to the request rate that it sustains.
//!
//! The clients of one thread share a few connections and one current-thread runtime. Every response is checked; an unexpected one counts as
//! an error, and a row with errors has no result.

use std::sync::mpsc::{Receiver, RecvTimeoutError, channel};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::{Duration, Instant};

use bytes::{Bytes, BytesMut};
use futures_util::{StreamExt, TryStreamExt, stream};
use harness::Usage;
use http::Request;
use tokio::sync::watch;
use tokio::task::JoinSet;

use crate::client::{Client, Phase, Shared, Signal, Tally, drive};
use crate::machine;
use crate::member::Cluster;
use crate::requests::{Check, LOAD_BATCH, PUT, RANGE, Stamp, TXN, load_txn, value};
use crate::rows::{FAN_OUT_STREAMS, FAN_OUT_WRITERS, MIXED_STREAMS, MIXED_WATCHES, RANGE_KEYS, Row, Work};
use crate::stats::{Errors, Histogram, Latency, Rng};
use crate::streams::{Fan, FanWriter, GrantRevoke, KeepAlive, Mixed, Watches};
use crate::threads::{ThreadTime, times_since};
use crate::wire::{Channel, Result, block_on, lock, within};

/// Time limit for setting up all clients, and for the last responses. When it expires, the round fails.
const TIMEOUT: Duration = Duration::from_secs(30);
/// The pause between the last response and the reading of CPU time and bytes. A server's work right after a response belongs to the round;
/// work that it defers for longer falls into its next round, because the server is suspended while the other server is measured.
pub const SETTLE: Duration = Duration::from_millis(250);
/// Time limit for loading data before a measurement.
const BULK_TIMEOUT: Duration = Duration::from_secs(3600);
/// Concurrent transactions while data is loaded.
const LOAD_CLIENTS: usize = 16;
/// Connections for these transactions.
const LOAD_CONNECTIONS: usize = 4;

/// The settings of a row's measurement.
#[derive(Clone)]
pub struct Settings {
    /// Keys in the store.
    pub keys: u64,
    pub value_bytes: usize,
    /// The maximum number of connections. There are never more connections than clients.
    pub connections: usize,
    pub threads: usize,
    pub warm: Duration,
    pub measured: Duration,
}

/// The result of one round of one row.
#[derive(Clone, Debug, Default)]
pub struct Round {
    pub seconds: f64,
    pub operations: u64,
    pub latency: Latency,
    pub errors: Errors,
    /// Operations between the two readings of CPU time and bytes; slightly more than the operations in the measured time.
    pub accounted_operations: u64,
    pub server: Option<Usage>,
    /// The server's threads, the busiest first.
    pub threads: Vec<ThreadTime>,
    pub generator_cpu_us: f64,
    /// CPU time of all processes except server and generator, as a share of the machine. It indicates the disturbance during the round.
    pub others: Option<f64>,
}

impl Round {
    pub fn per_second(&self) -> f64 {
        self.operations as f64 / self.seconds.max(f64::MIN_POSITIVE)
    }

    pub fn per_operation(&self, sum: f64) -> f64 {
        if self.accounted_operations == 0 { f64::NAN } else { sum / self.accounted_operations as f64 }
    }
}

/// Runs one round of one row against one side.
pub fn run(cluster: &Cluster, row: &Row, settings: &Settings) -> Result<Round> {
    let (phase, watcher) = watch::channel(Phase::SetUp);
    let (signals, inbox) = channel();
    let threads = match row.work {
        // All writers of a fan-out row wait for the same watchers, so they share a thread.
        Work::FanOut { .. } => 1,
        _ => settings.threads.clamp(1, row.clients),
    };
    let (endpoints, mut workers) = (cluster.endpoints_at(row.target)?, Vec::new());
    for thread in 0..threads {
        let job = Job {
            row: *row,
            settings: settings.clone(),
            endpoints: endpoints.clone(),
            clients: (thread..row.clients).step_by(threads).collect(),
            connections: settings.connections.div_ceil(threads),
        };
        let shared = Shared { phase: watcher.clone(), tally: Mutex::default(), signals: signals.clone() };
        workers.push(thread::Builder::new().name(format!("load-{thread}")).spawn(move || job.work(Arc::new(shared)))?);
    }
    drop((signals, watcher));

    // If anything fails from here on, dropping `phase` stops the workers.
    let mut inbox = Inbox { signals: inbox, ready: 0, finished: 0 };
    let mut round = Round::default();
    inbox.wait("could not be set up", |inbox| row.clients - inbox.ready)?;
    phase.send_replace(Phase::Warm);
    thread::sleep(settings.warm);
    let threads = Usage::thread_cpu_s(&cluster.pids);
    let own_usage = || Usage::of(std::process::id());
    let (first_reading, server, generator, machine) = (Instant::now(), cluster.usage(), own_usage()?, machine::cpu_s());
    phase.send_replace(Phase::Measured);
    let began = Instant::now();
    thread::sleep(settings.measured);
    phase.send_replace(Phase::Last);
    round.seconds = began.elapsed().as_secs_f64();
    let answered = inbox.wait("had no answer at the end", |inbox| row.clients - inbox.finished);
    let generator_s = own_usage()?.since(generator).cpu_s;
    round.generator_cpu_us = generator_s * 1e6;
    thread::sleep(SETTLE);
    round.server = cluster.usage().zip(server).map(|(now, then)| now.since(then));
    if let (Some(then), Some(now), Some(server)) = (machine, machine::cpu_s(), round.server) {
        let capacity_s = first_reading.elapsed().as_secs_f64() * thread::available_parallelism().map_or(1, usize::from) as f64;
        round.others = Some(((now - then - server.cpu_s - generator_s) / capacity_s).max(0.0));
    }
    round.threads = times_since(&cluster.pids, &threads);
    if let Err(error) = answered {
        round.errors.record(error);
        drop(phase);
    } else {
        phase.send_replace(Phase::Over);
    }

    let mut histogram = Histogram::default();
    for worker in workers {
        let tally = worker.join().map_err(|_| "a thread of the generator panicked")?;
        histogram.merge(&tally.histogram);
        round.operations += tally.operations;
        round.accounted_operations += tally.operations + tally.late;
        round.errors.merge(tally.errors);
    }
    Ok(Round { latency: histogram.latency(), ..round })
}

/// Counts the clients' signals.
struct Inbox {
    signals: Receiver<Signal>,
    ready: usize,
    finished: usize,
}

impl Inbox {
    fn wait(&mut self, failure: &str, missing: impl Fn(&Self) -> usize) -> Result<()> {
        let began = Instant::now();
        while missing(self) > 0 {
            match self.signals.recv_timeout(TIMEOUT.saturating_sub(began.elapsed())) {
                Ok(Signal::Ready) => self.ready += 1,
                Ok(Signal::Finished) => self.finished += 1,
                Ok(Signal::Failed(error)) => return Err(error.into()),
                Err(RecvTimeoutError::Timeout) => return Err(format!("{} clients {failure}", missing(self)).into()),
                Err(RecvTimeoutError::Disconnected) => return Err("the generator's threads are gone".into()),
            }
        }
        Ok(())
    }
}

/// The work of one thread.
struct Job {
    row: Row,
    settings: Settings,
    endpoints: Vec<String>,
    /// The indexes of this thread's clients among all clients of the row.
    clients: Vec<usize>,
    connections: usize,
}

impl Job {
    fn work(self, shared: Arc<Shared>) -> Tally {
        let done = block_on(async {
            let mut tasks = JoinSet::new();
            self.spawn(&mut tasks, &shared).await?;
            // A failed round drops the phase's sender, in which case there is no need to wait for responses.
            let mut phase = shared.phase.clone();
            let all = async { while tasks.join_next().await.is_some() {} };
            tokio::select! {
                () = all => {},
                () = async { while phase.changed().await.is_ok() {} } => {},
            }
            Ok(())
        });
        if let Err(error) = done {
            let _ = shared.signals.send(Signal::Failed(error.to_string()));
        }
        std::mem::take(&mut *lock(&shared.tally))
    }

    async fn spawn(&self, tasks: &mut JoinSet<()>, shared: &Arc<Shared>) -> Result<()> {
        let Settings { keys, value_bytes, .. } = self.settings;
        let channels = Channel::connect_all(&self.endpoints, self.connections.min(self.clients.len()).max(1)).await?;
        let channel = |index: usize| channels.get(index % channels.len()).expect("there is at least one").clone();
        let mine = || self.clients.iter().enumerate().map(|(index, client)| (*client, channel(index)));
        let stamped = |stamp: Stamp, method: &str, span: u64, check: Check, tasks: &mut JoinSet<()>| {
            let stamp = Arc::new(stamp);
            for (client, channel) in mine() {
                let unary = Unary {
                    method: channel.method(method),
                    channel,
                    stamp: stamp.clone(),
                    starts: keys.saturating_sub(span) + 1,
                    span,
                    check,
                    rng: Rng::new(client as u64),
                    buffer: BytesMut::new(),
                };
                tasks.spawn(drive(unary, shared.clone()));
            }
        };
        match self.row.work {
            Work::Put => stamped(Stamp::put(value_bytes), PUT, 1, Check::Put, tasks),
            Work::Get { serializable } => stamped(Stamp::get(serializable), RANGE, 1, Check::Range(1), tasks),
            Work::Range => stamped(Stamp::range(), RANGE, RANGE_KEYS, Check::Range(RANGE_KEYS), tasks),
            Work::Txn => stamped(Stamp::txn(value_bytes), TXN, 1, Check::Txn, tasks),
            Work::FanOut { watchers } => {
                let fan = Arc::new(Fan::new(FAN_OUT_WRITERS, watchers));
                for stream in 0..FAN_OUT_STREAMS {
                    fan.clone().watch(&mut channel(stream), watchers / FAN_OUT_STREAMS, shared.clone()).await?;
                }
                let writers = mine().map(|(client, channel)| FanWriter::new(fan.clone(), client, channel, value_bytes));
                tasks.extend(writers.map(|writer| drive(writer, shared.clone())));
            }
            Work::KeepAlive => tasks.extend(mine().map(|(client, channel)| drive(KeepAlive::new(client, channel), shared.clone()))),
            Work::GrantRevoke => tasks.extend(mine().map(|(_, channel)| drive(GrantRevoke::new(channel), shared.clone()))),
            Work::Mixed => {
                // Each thread keeps its share of the watches open.
                let share = (MIXED_WATCHES * self.clients.len()).div_ceil(self.row.clients * MIXED_STREAMS);
                let mut streams = Vec::new();
                for stream in 0..MIXED_STREAMS {
                    streams.push(Watches::open(&mut channel(stream), shared.clone()).await?);
                }
                let mut rng = Rng::new(keys);
                for watches in &streams {
                    for _ in 0..share {
                        watches.start(&mut rng, keys).await?;
                    }
                }
                for (client, channel) in mine() {
                    let watches = streams.get(client % streams.len()).expect("there are some").clone();
                    let place = (client as u64, self.row.clients as u64);
                    tasks.spawn(drive(Mixed::new(channel, watches, place, keys, value_bytes), shared.clone()));
                }
            }
        }
        Ok(())
    }
}

/// A client that sends one kind of request for random keys.
struct Unary {
    channel: Channel,
    method: Request<()>,
    stamp: Arc<Stamp>,
    /// The number of keys at which a range of `span` may begin.
    starts: u64,
    span: u64,
    check: Check,
    rng: Rng,
    buffer: BytesMut,
}

impl Client for Unary {
    async fn step(&mut self) -> Result<u64> {
        let first = self.rng.below(self.starts);
        let frame = self.stamp.fill(&mut self.buffer, first, first + self.span, self.rng.next());
        let answer = self.channel.unary(&self.method, frame).await?;
        self.check.check(&answer)?;
        Ok(1)
    }
}

/// Writes `keys` keys, in transactions of [`LOAD_BATCH`] puts.
pub fn fill(cluster: &Cluster, keys: u64, value_bytes: usize) -> Result<()> {
    let value = Bytes::from(value(value_bytes));
    let all = async {
        let channels = Channel::connect_all(&cluster.endpoints, LOAD_CONNECTIONS).await?;
        let txns = (0..keys).step_by(LOAD_BATCH as usize).zip(channels.into_iter().cycle()).map(|(first, mut channel)| {
            let txn = load_txn(first..(first + LOAD_BATCH).min(keys), &value);
            async move { channel.unary(&channel.method(TXN), txn).await.map(drop) }
        });
        stream::iter(txns).buffer_unordered(LOAD_CLIENTS).try_collect().await
    };
    block_on(within(BULK_TIMEOUT, "loading the data", all))
}

#[cfg(test)]
#[allow(unused)] // See main.rs.
mod tests {
    use quorate::{Config, Server};

    use super::*;
    use crate::rows::ROWS;

    #[test]
    fn only_expected_responses_are_counted() {
        let runtime = tokio::runtime::Runtime::new().unwrap();
        let dir = tempfile::tempdir().unwrap();
        let mut config = Config::default();
        config.data_dir = Some(dir.path().join("data"));
        config.listen_client_urls = vec!["http://127.0.0.1:0".parse().unwrap()];
        config.listen_peer_urls = Vec::new();
        let server = runtime.block_on(Server::start(config)).unwrap();
        let cluster = Cluster::join("quorate", &[format!("http://{}", server.client_addrs()[0])], &[]).unwrap();

        let time = Duration::from_millis(50);
        let settings = Settings { keys: 200, value_bytes: 256, connections: 4, threads: 2, warm: time, measured: time };
        let get = ROWS.iter().find(|row| row.name == "get-64").unwrap();
        // A round in which every response comes before or after the measured time shows nothing.
        let rounds = || (0..100).map(|_| run(&cluster, get, &settings).unwrap());

        let without_keys = rounds().find(|round| round.errors.count > 0).unwrap();
        assert_eq!(without_keys.accounted_operations, 0);

        fill(&cluster, settings.keys, settings.value_bytes).unwrap();
        let with_keys = rounds().find(|round| round.operations > 0).unwrap();
        assert_eq!(with_keys.errors.first, None);
        runtime.block_on(server.shutdown()).unwrap();
    }
}
