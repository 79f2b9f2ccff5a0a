//! Quorate and etcd, side by side: `cargo bench --bench versus -- --etcd PATH`.
//!
//! Both start as new members on loopback with their data on the same disk, get the same keys, and are driven by the same generator in turn:
//! A, B, A, B. The report shows the ratio of B to A, and names the rows that miss their bounds. It also shows the limits that the transport
//! and the disk impose on any server.
//!
//! ```text
//! cargo bench --bench versus -- --etcd etcd                                 everything, about half an hour
//! cargo bench --bench versus -- --etcd etcd --members 3                     three members, their floor, and delayed links
//! cargo bench --bench versus -- --etcd etcd --rows put,get-64 --rounds 3    some rows
//! cargo bench --bench versus -- --etcd etcd --rows sustained                five minutes a side for each of three value sizes
//! cargo bench --bench versus -- --etcd etcd --rows soak --members 3         quorate alone, on small disks; needs root
//! cargo bench --bench versus -- --etcd etcd --rows proxy                    each side behind its own grpc-proxy
//! cargo bench --bench versus -- --etcd etcd --rows costs --baseline OLD     single operations on much data; --scale shrinks it
//! cargo bench --bench versus -- --etcd etcd --quick                         smoke test
//! cargo bench --bench versus -- --etcd etcd --growth                        10k to 5M keys, 1 to 100 versions
//! cargo bench --bench versus -- --etcd etcd --server-threads 1,2,4,8 --connections 64
//! cargo bench --bench versus -- --endpoints-a http://10.0.0.1:2379 --endpoints-b http://10.0.0.2:2379
//! ```
//!
//! The files form layers, lowest first. `tests/layers.rs` checks that they import each other without cycles.
//!
//! | layer | files |
//! |---|---|
//! | basics | `wire` (gRPC on bare HTTP/2), `requests`, `rows`, `stats`, `format`, `machine`, `threads` |
//! | servers | `member`, `users`, `nodes`; `limits` and `floor`, which have no store |
//! | generator | `client`, `streams`, `embedded`, `load` |
//! | measurements | `finding`, `pause`, `sustained`, `scaling`, `delay`, `args`, `proxy`, `costs` |
//! | output | `report`, `plot` |
//!
//! # Fairness, and its limits
//!
//! - Rounds alternate and ratios are calculated within a round, so a disturbance that lasts for minutes affects both servers.
//! - Rows that write get fresh members; rows that only read follow each other on the same members. The rows of the floor, of
//!   delayed links and of nodes share the members of their section.
//! - A faster server stores more revisions in the same time, so its later rounds run on more data. That is to its disadvantage.
//! - Server and generator share the machine; the table has the generator's CPU time per operation. While one server is measured, the other
//!   is suspended (SIGSTOP), so that its deferred work falls into its own rounds. This applies only to a single member that the harness has
//!   started.
//! - Both sides get the same flags. All other settings keep their defaults.
//!
//! # Its own tests
//!
//! A bench target without Cargo's test harness cannot run tests, so `tests.rs` includes the same files and runs their tests. Cargo
//! still sets `cfg(test)` for this target, so the test modules are compiled without their test functions and need `allow(unused)`.
#![forbid(unsafe_code)]

mod args;
mod client;
mod costs;
mod delay;
mod embedded;
mod finding;
mod floor;
mod format;
mod limits;
mod load;
mod machine;
mod member;
mod nodes;
mod pause;
mod plot;
mod proxy;
mod report;
mod requests;
mod rows;
mod scaling;
mod stats;
mod streams;
mod sustained;
mod threads;
mod users;
mod wire;

use std::borrow::Borrow;
use std::fs;
use std::io::IsTerminal;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use quorate::proto::etcdserverpb::{
    CompactionRequest, DeleteRangeRequest, DeleteRangeResponse, RangeRequest, RangeResponse, StatusRequest, StatusResponse,
};
use rustix::process::Signal;

use crate::args::Args;
use crate::delay::{Delayed, ROUND_TRIPS_MS};
use crate::embedded::Embedded;
use crate::finding::{Finding, Measured};
use crate::floor::Relays;
use crate::format::{count, time, whole};
use crate::load::{Round, Settings};
use crate::member::{Cluster, Side};
use crate::nodes::Nodes;
use crate::pause::Event;
use crate::report::{Report, Size};
use crate::requests::{COMPACT, DELETE_RANGE, PREFIX, RANGE, STATUS, key};
use crate::rows::{
    BASELINE, BASELINE_BOUNDS, BASELINE_ROWS, CLUSTER_ROWS, DELAY_LARGE_ROW, DELAY_ROWS, EMBEDDED_ROWS, GROWTH_ROWS, LIMITS, MEMORY,
    MEMORY_AND_START, Metric, NODE_ROWS, NULL_ROWS, PAUSES, ROWS, Row, SCALING_ROWS, START, Target, USER_ROWS,
};
use crate::scaling::Scaling;
use crate::sustained::{SOAK, Series, Sustained, WORKLOADS, Workload};
use crate::wire::Result;

/// The pause between filling the store and measuring memory, so that temporary data of the load can be freed. Go's garbage collector runs
/// at least every two minutes, and returns pages after that.
const MEMORY_SETTLE: Duration = Duration::from_secs(150);

/// The pause after loading the keys, before bytes are counted. By then quorate has synced its state and etcd has committed.
const REST: Duration = Duration::from_secs(7);

/// The pause after loading the keys, before the cost per number of keys is measured. It is needed because, from the first round on, each
/// side is suspended while the other is measured.
const GROWTH_SETTLE: Duration = Duration::from_secs(20);

/// The pause after half of the keys were deleted and compacted, before disk usage is measured, because space is freed in the background.
const DISK_SETTLE: Duration = Duration::from_secs(15);

/// The pause after changing the round-trip time, so that the members can measure the new value.
const DELAY_SETTLE: Duration = Duration::from_secs(3);

/// The length of the values of [`DELAY_LARGE_ROW`].
const LARGE_VALUE_BYTES: usize = 100_000;

fn main() -> ExitCode {
    let args: Vec<String> = std::env::args().skip(1).collect();
    let outcome = match args.split_first() {
        Some((first, _)) if first == limits::SERVE_NOTHING => limits::serve_nothing(None),
        Some((first, rest)) if first == floor::SERVE_RELAY => floor::serve(rest),
        _ => compare(&args),
    };
    match outcome {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("versus: {error}");
            ExitCode::FAILURE
        }
    }
}

fn compare(words: &[String]) -> Result<()> {
    let mut args: Args = harness::bench::args("versus");
    args.check()?;
    fs::create_dir_all(&args.dir)?;
    let mount = machine::mount_of(&args.dir);
    if mount.is_some_and(|mount| mount.kind == "tmpfs") {
        return Err(format!("{} is on a tmpfs, so disk writes would not be measured; see --dir", args.dir.display()).into());
    }
    // All data of this run is below one directory, so that the signal handler can remove it.
    let dir = tempfile::Builder::new().prefix("versus-").tempdir_in(&args.dir)?;
    args.dir = dir.path().into();
    member::exit_on_signals(args.dir.clone())?;
    let mut run = Run::new(args, words)?;
    run.all()?;
    run.write()?;
    let faults: Vec<String> = run.report.sustained.iter().flat_map(|row| &row.sides[1]).flat_map(Series::faults).collect();
    if faults.is_empty() { Ok(()) } else { Err(faults.join("; ").into()) }
}

/// One run of the harness.
struct Run {
    args: Args,
    settings: Settings,
    report: Report,
    began: Instant,
    /// Whether new clusters get proxies between their members.
    is_proxied: bool,
}

impl Run {
    fn new(args: Args, words: &[String]) -> Result<Self> {
        let measured = args.measured;
        let settings = Settings {
            keys: args.keys,
            value_bytes: args.value_bytes,
            connections: args.connections,
            threads: args.threads,
            warm: (measured / 4).min(Duration::from_millis(500)),
            measured,
            stagger: Duration::ZERO,
        };
        let mut report = Report { facts: machine::facts(&args.dir), is_quick: args.is_quick, ..Report::default() };
        report.facts.push(("members on each side", args.members.to_string()));
        report.facts.push(("data", format!("{} keys with values of {} bytes", args.keys, args.value_bytes)));
        report.facts.push(("rounds", format!("{} of {} s, in turn", args.rounds, measured.as_secs_f64())));
        report.facts.push(("command", format!("`{}`", machine::command_line(words))));
        let (a, b) = (Self::name(&args, 0)?, Self::name(&args, 1)?);
        // With the same program on both sides the harness measures itself: every ratio should be 1.
        report.names = if a == b { [a + " (A)", b + " (B)"] } else { [a, b] };
        Ok(Self { args, settings, report, began: Instant::now(), is_proxied: false })
    }

    /// The name of a side: its program and version, or the version that its member reports.
    fn name(args: &Args, side: usize) -> Result<String> {
        let given = args.side(side);
        if given.endpoints.is_empty() {
            return Ok(harness::Version::of(&given.binary).to_string());
        }
        let status: StatusResponse = Cluster::join("", &given.endpoints, &[])?.call(STATUS, &StatusRequest {})?;
        Ok(format!("{} {}", ["A", "B"][side], status.version))
    }

    fn all(&mut self) -> Result<()> {
        if let Some(sizes) = self.args.growth() {
            return self.growth(sizes);
        }
        if !self.args.server_threads.is_empty() {
            return self.scaling();
        }
        if self.args.wants(LIMITS) {
            self.limits()?;
        }
        self.rows()?;
        // These sections start three members of their own.
        if self.args.members == 3 && !self.args.has_endpoints() {
            self.floor()?;
            self.delays()?;
            self.nodes()?;
        }
        self.embedded()?;
        self.users()?;
        if self.args.wants(MEMORY_AND_START) {
            self.memory_and_start()?;
        }
        if PAUSES.iter().any(|name| self.args.wants(name)) {
            self.pauses()?;
        }
        self.report.proxy = proxy::run(&self.args)?;
        self.costs()?;
        self.sustained()
    }

    fn costs(&mut self) -> Result<()> {
        if !self.args.wants_costs() {
            return Ok(());
        }
        self.report.facts.push(("size of the costs' data", format!("{} of the full size", self.args.scale)));
        let findings = costs::run(&self.args, &|line| self.log(line))?;
        self.report.findings.extend(findings);

        let Some(binary) = self.args.baseline.clone().filter(|_| self.args.wants(BASELINE)) else { return Ok(()) };
        let earlier = Side { binary, ..self.args.side(1) };
        for row in ROWS.iter().filter(|row| BASELINE_ROWS.contains(&row.name)) {
            let both = [self.fresh_as("the baseline", &earlier, self.settings.keys, 1)?, self.fresh_side(1, self.settings.keys, 1)?];
            self.report.baseline.push(self.measure(&both, &Row { bounds: BASELINE_BOUNDS, ..*row })?);
        }
        Ok(())
    }

    fn sustained(&mut self) -> Result<()> {
        for workload in WORKLOADS.iter().chain([&SOAK]).filter(|workload| self.args.wants(workload.name)) {
            let first = (workload.name != SOAK.name).then(|| self.sustain(0, workload)).transpose()?;
            self.report.sustained.push(Sustained { workload, sides: [first, Some(self.sustain(1, workload)?)] });
        }
        if !self.report.sustained.is_empty() {
            self.report.facts.retain(|(name, _)| !["data", "rounds"].contains(name));
            self.report.facts.push(("each run", format!("{:?}, beside {} busy threads", self.args.sustained, self.args.busy)));
        }
        Ok(())
    }

    fn sustain(&self, side: usize, workload: &'static Workload) -> Result<Series> {
        let name = &self.report.names[side];
        self.log(&format!("{}: {name}", workload.name));
        let mut given = self.args.side(side);
        given.flags.insert(0, format!("--quota-backend-bytes={}", workload.quota_bytes));
        given.disk_bytes = (workload.name == SOAK.name).then(|| workload.disk_bytes());
        let cluster = Cluster::start(name, &given, self.args.members, false, &self.args.dir)?;
        sustained::run(&cluster, workload, self.args.sustained, self.args.connections, self.args.busy)
    }

    fn log(&self, text: &str) {
        let s = self.began.elapsed().as_secs();
        // Overwrites the progress line.
        let clear = if std::io::stderr().is_terminal() { "\r\x1b[K" } else { "" };
        eprintln!("{clear}[{:02}:{:02}] {text}", s / 60, s % 60);
    }

    fn log_round(&self, row: &str, round: usize, of: usize, name: &str, measured: &Round) {
        let cpu = measured.server.map_or(String::new(), |server| format!(", {}/op", time(measured.per_operation(server.cpu_s * 1e6))));
        let generator = time(measured.per_operation(measured.generator_cpu_us));
        let (speed, Round { latency, errors, .. }) = (count(measured.per_second()), measured);
        self.log(&format!("{row} {}/{of} {name}: {speed}/s, {latency}{cpu} (generator {generator}/op){errors}", round + 1));
    }

    /// Returns both sides, loaded with `versions` versions of `keys` keys. The members are either new, or external members from which the
    /// harness's earlier keys are deleted.
    fn fresh(&self, keys: u64, versions: u64) -> Result<[Cluster; 2]> {
        Ok([self.fresh_side(0, keys, versions)?, self.fresh_side(1, keys, versions)?])
    }

    fn fresh_side(&self, side: usize, keys: u64, versions: u64) -> Result<Cluster> {
        self.fresh_as(&self.report.names[side], &self.args.side(side), keys, versions)
    }

    fn fresh_as(&self, name: &str, given: &Side, keys: u64, versions: u64) -> Result<Cluster> {
        let began = Instant::now();
        let cluster = if given.endpoints.is_empty() {
            Cluster::start(name, given, self.args.members, self.is_proxied, &self.args.dir)?
        } else {
            let cluster = Cluster::join(name, &given.endpoints, &given.pids)?;
            cluster.call::<()>(DELETE_RANGE, &DeleteRangeRequest::prefix(PREFIX))?;
            cluster
        };
        self.fill(&cluster, keys, versions)?;
        self.log(&format!("{name} is up with {} keys, {}", whole(keys), time(began.elapsed().as_micros() as f64)));
        Ok(cluster)
    }

    /// Writes the keys and verifies their count.
    fn fill(&self, cluster: &Cluster, keys: u64, versions: u64) -> Result<()> {
        load::load(cluster, keys, versions, self.settings.value_bytes, |puts| tick(&format!("{} puts", whole(puts))))?;
        let counted = cluster.call::<RangeResponse>(RANGE, &RangeRequest::prefix(PREFIX).with_count_only(true))?.count;
        if u64::try_from(counted)? != keys {
            return Err(format!("{} has {counted} keys after {keys} were written", cluster.name).into());
        }
        Ok(())
    }

    fn limits(&mut self) -> Result<()> {
        self.log("limits: transport and disk");
        let (cluster, _process) = limits::start_nothing()?;
        for row in NULL_ROWS {
            let round = load::run(&cluster, row, &self.settings)?;
            self.log_round(row.name, 0, 1, "a server that does nothing", &round);
            self.report.transport.push((*row, round));
        }
        let syncs = limits::syncs(&self.args.dir, self.settings.measured)?;
        self.log(&format!("fdatasync: {}/s, {}", count(syncs.per_second), syncs.latency));
        self.report.syncs = Some(syncs);
        Ok(())
    }

    fn rows(&mut self) -> Result<()> {
        let wanted = self.args.compared_rows();
        let mut clusters = None;
        for (index, row) in wanted.iter().enumerate() {
            self.log(&format!("row {} of {}: {}", index + 1, wanted.len(), row.title));
            let both = match clusters.take() {
                Some(both) if row.is_read_only() => both,
                _ => self.fresh(self.settings.keys, 1)?,
            };
            if row.bounds.iter().any(|bound| bound.metric == Metric::Written) {
                std::thread::sleep(REST);
            }
            self.report.rows.push(self.measure(&both, row)?);
            clusters = row.is_read_only().then_some(both);
        }
        Ok(())
    }

    fn measure(&self, clusters: &[impl Borrow<Cluster>; 2], row: &Row) -> Result<Measured> {
        let sides = self.in_turn(clusters, row)?.try_into().map_err(|_| "there are not two sides")?;
        Ok(Measured { row: *row, sides })
    }

    /// Measures a row on the clusters in turn, and returns the rounds of each cluster.
    fn in_turn(&self, clusters: &[impl Borrow<Cluster>], row: &Row) -> Result<Vec<Vec<Round>>> {
        let clusters: Vec<&Cluster> = clusters.iter().map(Borrow::borrow).collect();
        let mut measured = vec![Vec::new(); clusters.len()];
        for round in 0..self.args.rounds {
            for (&cluster, rounds) in clusters.iter().zip(&mut measured) {
                let _paused: Vec<_> = clusters.iter().copied().filter(|other| !std::ptr::eq(*other, cluster)).map(Cluster::pause).collect();
                let result = load::run(cluster, row, &self.settings).map_err(|error| format!("{}, {}: {error}", row.name, cluster.name))?;
                self.log_round(row.name, round, self.args.rounds, &cluster.name, &result);
                rounds.push(result);
            }
        }
        Ok(measured)
    }

    fn floor(&mut self) -> Result<()> {
        if !self.args.wants(LIMITS) {
            return Ok(());
        }
        self.log("the floor of three members");
        let (relays, cluster) = (Relays::start(&self.args.dir)?, self.fresh_side(1, self.settings.keys, 1)?);
        for row in CLUSTER_ROWS.iter().filter(|row| row.clients == 1) {
            let floor = if row.target == Target::Leader { &relays.leader } else { &relays.follower };
            self.report.floor.push(self.measure(&[floor, &cluster], row)?);
        }
        Ok(())
    }

    fn delays(&mut self) -> Result<()> {
        let rows: Vec<&Row> = DELAY_ROWS.iter().chain([&DELAY_LARGE_ROW]).filter(|row| self.args.wants(row.name)).collect();
        if rows.is_empty() {
            return Ok(());
        }
        self.is_proxied = true;
        let (clusters, usual) = (self.fresh(self.settings.keys, 1)?, self.settings.clone());
        self.is_proxied = false;
        for round_trip_ms in ROUND_TRIPS_MS {
            self.log(&format!("a round trip of {round_trip_ms} ms"));
            let round_trip = Duration::from_millis(round_trip_ms);
            clusters.iter().flat_map(|cluster| &cluster.links).for_each(|links| links.set_round_trip(round_trip));
            std::thread::sleep(DELAY_SETTLE);
            for row in &rows {
                let (warm, measured) = (usual.warm.max(2 * round_trip), usual.measured.max(6 * round_trip));
                self.settings = Settings { warm, measured, stagger: round_trip, ..usual };
                if row.name == DELAY_LARGE_ROW.name {
                    if Some(&round_trip_ms) != ROUND_TRIPS_MS.last() {
                        continue;
                    }
                    self.settings.value_bytes = LARGE_VALUE_BYTES;
                }
                let measured = self.measure(&clusters, row)?;
                self.report.delayed.push(Delayed { round_trip_ms, measured });
            }
        }
        self.settings = usual;
        Ok(())
    }

    fn nodes(&mut self) -> Result<()> {
        let rows: Vec<&Row> = NODE_ROWS.iter().filter(|row| self.args.wants(row.name)).collect();
        if rows.is_empty() {
            return Ok(());
        }
        self.log("the nodes of an embedded cluster");
        let etcd = self.fresh_side(0, self.settings.keys, 1)?;
        let nodes = Nodes::start(&self.args.dir, self.settings.keys, self.settings.value_bytes)?;
        for row in rows {
            self.report.nodes.push(self.measure(&nodes.sides(&etcd, row.target)?, row)?);
        }
        Ok(())
    }

    fn embedded(&mut self) -> Result<()> {
        for row in EMBEDDED_ROWS.iter().filter(|row| self.args.wants(row.name)) {
            self.log(row.title);
            let (_server, sides) = Embedded::start(&self.args.dir)?;
            self.fill(&sides[0], self.settings.keys, 1)?;
            self.report.embedded.push(self.measure(&sides, row)?);
        }
        Ok(())
    }

    fn users(&mut self) -> Result<()> {
        // Skip this section for an external server, because both sides would be the same server and it would keep the added users.
        if !self.args.side(1).endpoints.is_empty() {
            return Ok(());
        }
        for row in USER_ROWS.iter().filter(|row| self.args.wants(row.name)) {
            self.log(row.title);
            let (mut without, mut with) = (self.fresh_side(1, self.settings.keys, 1)?, self.fresh_side(1, self.settings.keys, 1)?);
            users::add(&with)?;
            with.endpoints = users::enable(&with)?;
            (without.name, with.name) = ("without users".into(), "with users".into());
            self.report.users.push(self.measure(&[without, with], row)?);
        }
        Ok(())
    }

    fn memory_and_start(&mut self) -> Result<()> {
        let keys = if self.args.is_quick { 50_000 } else { 1_000_000 };
        self.log(&format!("memory with {} keys, and the start on them", whole(keys)));
        let mut clusters = self.fresh(keys, 1)?;
        std::thread::sleep(MEMORY_SETTLE);
        let resident = |cluster: &Cluster| cluster.usage().map(|usage| usage.resident_mb * 1e6);
        let loaded = clusters.each_ref().map(|cluster| Vec::from_iter(resident(cluster)));
        let [mut restarted, mut stopped, mut killed, mut full, mut halved]: [[Vec<f64>; 2]; 5] = Default::default();
        for round in 0..self.args.rounds {
            for (side, cluster) in clusters.iter_mut().enumerate().filter(|(_, cluster)| cluster.is_own()) {
                for (how, signal, starts) in [("a stop", Signal::TERM, &mut stopped), ("a kill", Signal::KILL, &mut killed)] {
                    cluster.stop(signal)?;
                    let took = cluster.run()?.as_micros() as f64;
                    starts[side].push(took);
                    self.log(&format!("start {}/{} {} after {how}: {}", round + 1, self.args.rounds, cluster.name, time(took)));
                }
                restarted[side].extend(resident(cluster));
            }
        }
        for (side, cluster) in clusters.iter().enumerate().filter(|(_, cluster)| cluster.is_own()) {
            full[side].extend(cluster.disk_bytes());
            let deleted = cluster.call::<DeleteRangeResponse>(DELETE_RANGE, &DeleteRangeRequest::range(key(0), key(keys / 2)))?;
            let revision = deleted.header.ok_or("no header")?.revision;
            cluster.call::<()>(COMPACT, &CompactionRequest { revision, physical: true })?;
            std::thread::sleep(DISK_SETTLE);
            halved[side].extend(cluster.disk_bytes());
        }
        let keys = whole(keys);
        for (title, metric, sides, bound) in [
            (format!("{keys} keys"), Metric::Memory, loaded, Some(MEMORY)),
            (format!("{keys} keys, after a restart"), Metric::Memory, restarted, None),
            (format!("{keys} keys"), Metric::StartTime, stopped, Some(START)),
            (format!("{keys} keys, after a kill"), Metric::StartTime, killed, None),
            (format!("{keys} keys"), Metric::Disk, full, None),
            (format!("half of {keys} keys deleted and compacted"), Metric::Disk, halved, None),
        ] {
            // The harness does not restart members that it has not started.
            if !sides.iter().all(Vec::is_empty) {
                self.report.findings.push(Finding { title, metric, sides, overall: None, bound, errors: 0 });
            }
        }
        Ok(())
    }

    fn pauses(&mut self) -> Result<()> {
        let events: Vec<Event> = Event::ALL.into_iter().filter(|event| event.name().is_none_or(|name| self.args.wants(name))).collect();
        let titles: Vec<_> = events.iter().map(|event| event.title()).collect();
        self.log(&format!("pauses: {}", titles.join(", ")));
        let (revisions, window) = if self.args.is_quick { (20_000, self.settings.measured) } else { (1_000_000, pause::WINDOW) };
        let clusters = self.fresh(self.settings.keys, 1)?;
        clusters.iter().filter(|cluster| cluster.is_own()).try_for_each(users::add)?;
        for _ in 0..self.args.rounds {
            let side = |cluster: &Cluster, other: &Cluster| {
                let _paused = other.pause();
                let written = |revisions| tick(&format!("{} revisions", whole(revisions)));
                pause::round(cluster, &self.settings, &events, (revisions, window), written, |phase| {
                    let (event, took) = (phase.event.title(), time(phase.took_s * 1e6));
                    self.log(&format!("{} {event} ({took}): {}{}", cluster.name, phase.latency, phase.errors));
                })
            };
            let both = [side(&clusters[0], &clusters[1])?, side(&clusters[1], &clusters[0])?];
            self.report.pauses.push(both);
        }
        self.report.pause_events = events;
        Ok(())
    }

    fn growth(&mut self, sizes: Vec<(u64, u64)>) -> Result<()> {
        for (keys, versions) in sizes {
            self.settings.keys = keys;
            self.log(&format!("growth: {} keys in {versions} versions", whole(keys)));
            let clusters = self.fresh(keys, versions)?;
            // Wait for the work that loading deferred, so that it is not counted as the row's cost.
            std::thread::sleep(if self.args.is_quick { Duration::ZERO } else { GROWTH_SETTLE });
            let rows = self.args.rows_or(GROWTH_ROWS).into_iter().map(|row| self.measure(&clusters, row)).collect::<Result<Vec<_>>>()?;
            self.report.sizes.push(Size { keys, versions, rows });
        }
        Ok(())
    }

    fn scaling(&mut self) -> Result<()> {
        let mut clusters = vec![self.fresh_side(0, self.settings.keys, 1)?];
        for threads in &self.args.server_threads {
            let mut side = self.args.side(1);
            side.flags.push(format!("--threads={threads}"));
            clusters.push(self.fresh_as(&format!("{threads} threads"), &side, self.settings.keys, 1)?);
        }
        for row in self.args.rows_or(SCALING_ROWS) {
            let mut rounds = self.in_turn(&clusters, row)?;
            let first = rounds.remove(0);
            let measured = rounds.into_iter().map(|rounds| Measured { row: *row, sides: [first.clone(), rounds] });
            self.report.scaling.push(Scaling(self.args.server_threads.iter().copied().zip(measured).collect()));
        }
        Ok(())
    }

    /// Prints the report; writes it and the plots to their directory.
    fn write(&mut self) -> Result<()> {
        let out = &self.args.out;
        fs::create_dir_all(out)?;
        self.report.facts.push(("took", time(self.began.elapsed().as_micros() as f64)));
        let (sustained, sustained_plot) = match self.args.members {
            _ if self.args.wants(SOAK.name) => ("soak", "soak.svg"),
            1 => ("sustained-one", "sustained-one.svg"),
            _ => ("sustained-three", "sustained-three.svg"),
        };
        let plots = [
            (sustained_plot, plot::sustained(&self.report)),
            ("versus-clients.svg", plot::clients(&self.report)),
            ("versus-delays.svg", plot::delays(&self.report)),
            ("versus-pauses.svg", plot::pauses(&self.report)),
            ("versus-growth.svg", plot::growth(&self.report)),
            ("versus-threads.svg", plot::threads(&self.report)),
        ];
        for (name, plot) in plots {
            // The rows of three members also differ in the member that the clients use, so they do not form lines.
            if let Some(svg) = plot.svg()?
                && (self.args.members == 1 || name != "versus-clients.svg")
            {
                fs::write(out.join(name), svg)?;
                self.report.plots.push(name);
            }
        }
        let text = self.report.markdown();
        let file = match &self.args {
            _ if !self.report.sustained.is_empty() => sustained,
            _ if !self.report.proxy.is_empty() => "proxy",
            args if args.wants_costs() => "costs",
            args if args.growth().is_some() => "growth",
            args if !args.server_threads.is_empty() => "threads",
            Args { members: 3, .. } => "three",
            _ => "versus",
        };
        fs::write(out.join(format!("{file}.md")), &text)?;
        fs::write(out.join(format!("{file}.json")), format!("{:#}\n", self.report.json()))?;
        print!("{text}");
        self.log(&format!("written to {}", out.display()));
        Ok(())
    }
}

/// Shows progress within a step. It prints only to a terminal, because the updates would flood a file.
fn tick(text: &str) {
    if std::io::stderr().is_terminal() {
        eprint!("\r\x1b[K        {text} ");
    }
}
