//! Minutes of puts at full speed, with a compaction every few seconds: whether a server frees space as fast as it takes writes.
//!
//! Each side runs alone on new, empty members, and is sampled throughout. Speed is judged by the last minute. A failed put, an election, or
//! an upward trend of the bytes in use, the bytes on disk or the memory is a *fault*; a fault of the second server fails the benchmark.

use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use bytes::BytesMut;
use prost::Message;
use quorate::proto::etcdserverpb::{CompactionRequest, PutResponse, StatusRequest, StatusResponse};
use tokio::task::JoinSet;

use crate::finding::Finding;
use crate::format::{section, size};
use crate::member::Cluster;
use crate::requests::{COMPACT, PUT, STATUS, Stamp};
use crate::rows::{Metric, Target};
use crate::stats::{Errors, Histogram, Rng};
use crate::wire::{Channel, Result, block_on, call, lock, within};

const CLIENTS: u64 = 64;
const COMPACTION_INTERVAL: Duration = Duration::from_secs(2);

/// The interval of samples. It is no divisor of the compactions' interval, so that the samples fall on all phases of a compaction.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(700);

/// A run is divided into this many windows. The last fifth of them is judged: a minute of the default five.
const WINDOWS: usize = 30;
const JUDGED_WINDOWS: usize = WINDOWS / 5;

/// A quantity has a trend if its mean in the last third of a run exceeds that in the middle third by this factor, and by this many bytes
/// for each member. Steady growth from zero would give a factor of 1.67.
const TREND_FACTOR: f64 = 1.15;
const TREND_BYTES: f64 = 16e6;

/// Longer than a server's own request timeout.
const PUT_TIMEOUT: Duration = Duration::from_secs(30);

/// A set of keys whose values have one size.
struct Keys {
    count: u64,
    value_bytes: usize,
    /// The share of all puts.
    percent: u64,
}

pub struct Workload {
    pub name: &'static str,
    pub title: &'static str,
    keys: &'static [Keys],
    pub quota_bytes: u64,
}

const SMALL: Keys = Keys { count: 100_000, value_bytes: 256, percent: 100 };
const MEDIUM: Keys = Keys { count: 10_000, value_bytes: 4000, percent: 100 };
const LARGE: Keys = Keys { count: 400, value_bytes: 100_000, percent: 100 };

pub const WORKLOADS: &[Workload] = &[
    Workload { name: "sustained-256", title: "100k keys of 256 B", keys: &[SMALL], quota_bytes: 2 << 30 },
    Workload { name: "sustained-4k", title: "10k keys of 4 kB", keys: &[MEDIUM], quota_bytes: 2 << 30 },
    Workload { name: "sustained-100k", title: "400 keys of 100 kB", keys: &[LARGE], quota_bytes: 2 << 30 },
];

/// Runs on the second server alone, with a tight quota and on disks of the size that the manual asks for.
pub const SOAK: Workload = Workload {
    name: "soak",
    title: "mixed sizes",
    keys: &[Keys { percent: 80, ..SMALL }, Keys { percent: 17, ..MEDIUM }, Keys { percent: 3, ..LARGE }],
    quota_bytes: 512 << 20,
};

impl Workload {
    /// The size of a member's disk according to `docs/limits.md`.
    pub fn disk_bytes(&self) -> u64 {
        5 * self.quota_bytes + 1_000_000_000
    }
}

/// A quantity of all members together that must not grow.
#[derive(Clone, Copy)]
pub enum Level {
    InUse,
    OnDisk,
    Memory,
}

impl Level {
    pub const ALL: [Level; 3] = [Level::InUse, Level::OnDisk, Level::Memory];

    pub fn title(self) -> &'static str {
        match self {
            Level::InUse => "bytes in use",
            Level::OnDisk => "bytes on disk",
            Level::Memory => "resident memory",
        }
    }
}

/// The measurements of one window.
#[derive(Default)]
pub struct Window {
    puts: u64,
    latency: Histogram,
    samples: Vec<[f64; 3]>,
}

impl Window {
    pub fn p99_us(&self) -> f64 {
        self.latency.latency().p99_us
    }

    pub fn mean(&self, level: Level) -> f64 {
        self.samples.iter().map(|sample| sample[level as usize]).sum::<f64>() / self.samples.len() as f64
    }
}

/// One side's run of a workload.
#[derive(Default)]
pub struct Series {
    pub window_s: f64,
    pub windows: Vec<Window>,
    members: usize,
    errors: Errors,
    elections: u64,
    cpu_us_per_put: f64,
    written_per_put: f64,
}

impl Series {
    pub fn per_second(&self, window: &Window) -> f64 {
        window.puts as f64 / self.window_s
    }

    fn judged(&self) -> &[Window] {
        &self.windows[WINDOWS - JUDGED_WINDOWS..]
    }

    fn peak(&self, level: Level) -> f64 {
        self.windows.iter().flat_map(|window| &window.samples).map(|sample| sample[level as usize]).fold(0.0, f64::max)
    }

    /// The means of the middle and of the last third.
    fn thirds(&self, level: Level) -> [f64; 2] {
        [1, 2].map(|third| {
            let samples = || self.windows.iter().skip(third * WINDOWS / 3).take(WINDOWS / 3).flat_map(|window| &window.samples);
            samples().map(|sample| sample[level as usize]).sum::<f64>() / samples().count() as f64
        })
    }

    /// A metric in each judged window, and over all of them. Metrics of the whole run have one value.
    fn values(&self, metric: Metric) -> (Vec<f64>, f64) {
        let whole = |value| (vec![value], value);
        match metric {
            Metric::Throughput => {
                let rates: Vec<f64> = self.judged().iter().map(|window| self.per_second(window)).collect();
                let mean = rates.iter().sum::<f64>() / rates.len() as f64;
                (rates, mean)
            }
            Metric::P99 => {
                let mut all = Histogram::default();
                self.judged().iter().for_each(|window| all.merge(&window.latency));
                (self.judged().iter().map(Window::p99_us).collect(), all.latency().p99_us)
            }
            Metric::Cpu => whole(self.cpu_us_per_put),
            Metric::Written => whole(self.written_per_put),
            Metric::Memory => whole(self.peak(Level::Memory)),
            _ => whole(self.peak(Level::OnDisk)),
        }
    }

    pub fn faults(&self) -> Vec<String> {
        let grows = |level: &Level| {
            let [middle, last] = self.thirds(*level);
            last > middle * TREND_FACTOR + TREND_BYTES * self.members as f64
        };
        let trends = Level::ALL.into_iter().filter(grows).map(|level| format!("upward trend of {}", level.title()));
        let errors = self.errors.first.as_ref().map(|first| format!("{} requests failed: {first}", self.errors.count));
        errors.into_iter().chain((self.elections > 0).then(|| format!("{} elections", self.elections))).chain(trends).collect()
    }
}

/// A workload's series of both sides. The soak has only the second.
pub struct Sustained {
    pub workload: &'static Workload,
    pub sides: [Option<Series>; 2],
}

impl Sustained {
    pub fn findings(&self) -> Vec<Finding> {
        let [Some(a), Some(b)] = &self.sides else { return Vec::new() };
        let finding = |metric| {
            let [(windows_a, all_a), (windows_b, all_b)] = [a, b].map(|series| series.values(metric));
            Finding {
                title: format!("sustained, {}", self.workload.title),
                metric,
                sides: [windows_a, windows_b],
                overall: Some([all_a, all_b]),
                errors: b.errors.count,
            }
        };
        [Metric::Throughput, Metric::P99, Metric::Disk, Metric::Memory, Metric::Cpu, Metric::Written].map(finding).into()
    }
}

pub fn markdown(all: &[Sustained], names: &[String; 2]) -> String {
    let intro = "In the comparison, speed is that of the last fifth of a run, and its spread is that of the six windows in it. The data \
                 directory and the memory are peaks; CPU time and bytes written are those of the whole run. Below are the means of the \
                 middle and of the last third of each run, for all members together.";
    let runs =
        all.iter().flat_map(|row| row.sides.iter().zip(names).filter_map(|(series, name)| Some((row.workload, series.as_ref()?, name))));
    let rows = runs.map(|(workload, series, name)| {
        let levels = Level::ALL.map(|level| series.thirds(level).map(size).join(", ")).join(" | ");
        let faults = Some(series.faults().join("; ")).filter(|faults| !faults.is_empty()).unwrap_or("none".into());
        let rate = series.values(Metric::Throughput).1;
        format!("{} | {name} | {rate:.0} | {levels} | {} | {faults}", workload.title, size(series.peak(Level::OnDisk)))
    });
    let header = format!("workload | server | puts/s | {} | peak on disk | faults", Level::ALL.map(Level::title).join(" | "));
    section("Sustained load", intro, &header, rows)
}

/// The state that clients, compactor and sampler share.
struct Recorder {
    began: Instant,
    length: Duration,
    series: Mutex<Series>,
    /// The newest revision that a client has seen.
    revision: AtomicI64,
}

impl Recorder {
    fn is_running(&self) -> bool {
        self.began.elapsed() < self.length
    }

    fn record(&self, change: impl FnOnce(&mut Window)) {
        let index = self.began.elapsed().div_duration_f64(self.length) * WINDOWS as f64;
        if let Some(window) = lock(&self.series).windows.get_mut(index as usize) {
            change(window);
        }
    }
}

/// Runs a workload on a cluster for `length`, beside a number of `busy` threads.
pub fn run(cluster: &Cluster, workload: &'static Workload, length: Duration, connections: usize, busy: usize) -> Result<Series> {
    let endpoints = cluster.endpoints_at(Target::All)?;
    let term = || statuses(cluster).map(|all| all.iter().map(|status| status.raft_term).max().unwrap_or(0));
    let first_term = term()?;
    let before = cluster.usage().unwrap_or_default();
    let windows = (0..WINDOWS).map(|_| Window::default()).collect();
    let series = Series { window_s: length.as_secs_f64() / WINDOWS as f64, windows, members: endpoints.len(), ..Series::default() };
    let recorder = Arc::new(Recorder { began: Instant::now(), length, series: Mutex::new(series), revision: AtomicI64::new(0) });
    let is_over = AtomicBool::new(false);
    std::thread::scope(|threads| {
        for _ in 0..busy {
            threads.spawn(|| {
                while !is_over.load(Ordering::Relaxed) {
                    std::hint::spin_loop()
                }
            });
        }
        threads.spawn(|| repeat(&recorder, &is_over, SAMPLE_INTERVAL, || sample(cluster, &recorder)));
        threads.spawn(|| {
            let mut compacted = 0;
            repeat(&recorder, &is_over, COMPACTION_INTERVAL, || {
                let revision = recorder.revision.load(Ordering::Relaxed);
                let is_new = std::mem::replace(&mut compacted, revision) < revision;
                if is_new { cluster.call(COMPACT, &CompactionRequest { revision, physical: false }) } else { Ok(()) }
            });
        });
        let written = block_on(write(&endpoints, connections, workload, &recorder));
        is_over.store(true, Ordering::Relaxed);
        written
    })?;
    let mut series = std::mem::take(&mut *lock(&recorder.series));
    let used = cluster.usage().unwrap_or_default().since(before);
    let puts = series.windows.iter().map(|window| window.puts).sum::<u64>() as f64;
    series.cpu_us_per_put = used.cpu_s * 1e6 / puts;
    series.written_per_put = used.written_mb * 1e6 / puts;
    series.elections = term()? - first_term;
    Ok(series)
}

/// Calls `work` at every multiple of `interval`, and records its errors.
fn repeat(recorder: &Recorder, is_over: &AtomicBool, interval: Duration, mut work: impl FnMut() -> Result<()>) {
    while recorder.is_running() && !is_over.load(Ordering::Relaxed) {
        if let Err(error) = work() {
            lock(&recorder.series).errors.record(error);
        }
        std::thread::sleep(interval - Duration::from_nanos((recorder.began.elapsed().as_nanos() % interval.as_nanos()) as u64));
    }
}

fn statuses(cluster: &Cluster) -> Result<Vec<StatusResponse>> {
    cluster.endpoints.iter().map(|endpoint| call(endpoint, STATUS, &StatusRequest {})).collect()
}

fn sample(cluster: &Cluster, recorder: &Recorder) -> Result<()> {
    let in_use = statuses(cluster)?.iter().map(|status| status.db_size_in_use as f64).sum();
    let memory = harness::Usage::of_all(&cluster.pids)?.resident_mb * 1e6;
    let on_disk = cluster.disk_bytes().unwrap_or(0.0);
    recorder.record(|window| window.samples.push([in_use, on_disk, memory]));
    Ok(())
}

/// Runs the clients, each of which puts random keys, one at a time.
async fn write(endpoints: &[String], connections: usize, workload: &'static Workload, recorder: &Arc<Recorder>) -> Result<()> {
    let channels = Channel::connect_all(endpoints, connections).await?;
    let stamps: Arc<[Stamp]> = workload.keys.iter().map(|keys| Stamp::put(keys.value_bytes)).collect();
    let mut clients = JoinSet::new();
    for (seed, mut channel) in (0..CLIENTS).zip(channels.into_iter().cycle()) {
        let recorder = recorder.clone();
        let stamps = stamps.clone();
        clients.spawn(async move {
            let method = channel.method(PUT);
            let mut rng = Rng::new(seed);
            let mut buffer = BytesMut::new();
            while recorder.is_running() {
                let (set, key) = pick(workload.keys, &mut rng);
                let frame = stamps[set].fill(&mut buffer, key, 0, rng.next());
                let sent = Instant::now();
                let response = within(PUT_TIMEOUT, "put", channel.unary(&method, frame)).await;
                match response.and_then(|bytes| Ok(PutResponse::decode(bytes)?.header.ok_or("a response has no header")?)) {
                    Ok(header) => {
                        recorder.revision.fetch_max(header.revision, Ordering::Relaxed);
                        recorder.record(|window| {
                            window.puts += 1;
                            window.latency.record(sent.elapsed());
                        });
                    }
                    Err(error) => {
                        lock(&recorder.series).errors.record(error);
                        tokio::time::sleep(Duration::from_millis(10)).await;
                    }
                }
            }
        });
    }
    clients.join_all().await;
    Ok(())
}

/// Picks a set of keys by its share, and a key in it. The sets follow each other in the key space.
fn pick(sets: &[Keys], rng: &mut Rng) -> (usize, u64) {
    let mut percent = rng.below(100);
    let mut first = 0;
    for (index, keys) in sets.iter().enumerate() {
        if percent < keys.percent {
            return (index, first + rng.below(keys.count));
        }
        percent -= keys.percent;
        first += keys.count;
    }
    unreachable!("the shares add up to 100")
}

#[cfg(test)]
#[allow(unused)] // See main.rs.
mod tests {
    use super::*;

    #[test]
    fn only_lasting_growth_is_a_trend() {
        let faults = |bytes: fn(f64) -> f64| {
            let window = |at| Window { samples: vec![[bytes(at as f64 / WINDOWS as f64), 1e8, 1e8]], ..Window::default() };
            Series { windows: (0..WINDOWS).map(window).collect(), members: 1, ..Series::default() }.faults()
        };
        assert_eq!(faults(|time| 40e6 + 160e6 * time), ["upward trend of bytes in use"]);
        assert_eq!(faults(|time| 1e9 * time.min(0.3)), [""; 0]);
        assert_eq!(faults(|time| 1e8 + 3e7 * (time * 100.0).sin()), [""; 0]);
    }

    #[test]
    fn keys_are_picked_by_share() {
        let mut rng = Rng::new(1);
        let picked: Vec<_> = (0..10_000).map(|_| pick(SOAK.keys, &mut rng)).collect();
        let large: Vec<_> = picked.iter().filter(|(set, _)| *set == 2).collect();
        assert!((200..400).contains(&large.len()), "{}", large.len());
        assert!(large.iter().all(|(_, key)| (110_000..110_400).contains(key)));
    }
}
