//! Quorate and etcd, side by side: `cargo bench --bench versus -- --etcd PATH`.
//!
//! Both start as new members on loopback with their data on the same disk, get the same keys, and are driven by the same generator in turn:
//! A, B, A, B. The report shows the ratio of B to A.
//!
//! ```text
//! cargo bench --bench versus -- --library                                   both as libraries, without a socket; needs Go
//! cargo bench --bench versus -- --etcd etcd                                 over gRPC, about a quarter of an hour
//! cargo bench --bench versus -- --etcd etcd --members 3                     three members; also with --library
//! cargo bench --bench versus -- --etcd etcd --rows put,get-64 --rounds 3    some rows
//! cargo bench --bench versus -- --etcd etcd --rows sustained                five minutes a side for each of three value sizes
//! cargo bench --bench versus -- --etcd etcd --rows soak --members 3         quorate alone, on small disks; needs root
//! cargo bench --bench versus -- --etcd etcd --rows costs                    single operations on much data; --scale shrinks it
//! cargo bench --bench versus -- --etcd etcd --quick                         smoke test
//! cargo bench --bench versus -- --etcd OLD_QUORATE                          an earlier build as A
//! cargo bench --bench versus -- --endpoints-a http://10.0.0.1:2379 --endpoints-b http://10.0.0.2:2379
//! ```
//!
//! The files form layers, lowest first. `tests/layers.rs` checks that they import each other without cycles.
//!
//! | layer | files |
//! |---|---|
//! | basics | `wire` (gRPC on bare HTTP/2), `requests`, `rows`, `stats`, `format`, `machine`, `disk`, `threads` |
//! | generator | `member`, `client`, `streams`, `load` |
//! | measurements | `finding`, `sustained`, `args`, `costs`, `library` |
//! | output | `report`, `plot` |
//!
//! # Fairness, and its limits
//!
//! - Rounds alternate and ratios are calculated within a round, so a disturbance that lasts for minutes affects both servers.
//! - Rows that write get fresh members; rows that only read follow each other on the same members.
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
mod disk;
mod finding;
mod format;
mod library;
mod load;
mod machine;
mod member;
mod plot;
mod report;
mod requests;
mod rows;
mod stats;
mod streams;
mod sustained;
mod threads;
mod wire;

use std::fs;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use quorate::proto::etcdserverpb::{DeleteRangeRequest, RangeRequest, RangeResponse, StatusRequest, StatusResponse};

use crate::args::Args;
use crate::finding::Measured;
use crate::format::{count, time, whole};
use crate::library::host;
use crate::load::{Round, Settings};
use crate::member::Cluster;
use crate::report::Report;
use crate::requests::{DELETE_RANGE, PREFIX, RANGE, STATUS};
use crate::rows::Row;
use crate::sustained::{SOAK, Series, Sustained, WORKLOADS, Workload};
use crate::wire::Result;

fn main() -> ExitCode {
    let args: Vec<String> = std::env::args().skip(1).collect();
    let outcome = match args.split_first() {
        Some((first, rest)) if first == host::ARGUMENT => host::run(rest),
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
        };
        let mut report =
            Report { facts: machine::facts(&args.dir), is_quick: args.is_quick, is_library: args.is_library, ..Report::default() };
        report.facts.push(("members on each side", args.members.to_string()));
        report.facts.push(("data", format!("{} keys with values of {} bytes", args.keys, args.value_bytes)));
        report.facts.push(("rounds", format!("{} of {} s, in turn", args.rounds, measured.as_secs_f64())));
        report.facts.push(("command", format!("`{}`", machine::command_line(words))));
        Ok(Self { args, settings, report, began: Instant::now() })
    }

    /// The name of a side: its program and version, or the version that its member reports.
    fn name(&self, side: usize) -> Result<String> {
        let given = self.args.side(side);
        if given.endpoints.is_empty() {
            return Ok(harness::Version::of(&given.binary).to_string());
        }
        let status: StatusResponse = Cluster::join("", &given.endpoints, &[])?.call(STATUS, &StatusRequest {})?;
        Ok(format!("{} {}", ["A", "B"][side], status.version))
    }

    fn all(&mut self) -> Result<()> {
        if self.args.is_library {
            return library::run(&self.args, &mut self.report, &|line| log(self.began, line));
        }

        let (a, b) = (self.name(0)?, self.name(1)?);
        // With the same program on both sides the harness measures itself: every ratio should be 1.
        self.report.names = if a == b { [a + " (A)", b + " (B)"] } else { [a, b] };

        self.rows()?;
        if self.args.wants_costs() {
            self.report.facts.push(("size of the costs' data", format!("{} of the full size", self.args.scale)));
            self.report.costs = costs::run(&self.args, &|line| self.log(line))?;
        }
        self.sustained()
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
        let cluster = Cluster::start(name, &given, self.args.members, &self.args.dir)?;
        sustained::run(&cluster, workload, self.args.sustained, self.args.connections, self.args.busy)
    }

    fn log(&self, text: &str) {
        log(self.began, text);
    }

    fn log_round(&self, row: &str, round: usize, of: usize, name: &str, measured: &Round) {
        let cpu = measured.server.map_or(String::new(), |server| format!(", {}/op", time(measured.per_operation(server.cpu_s * 1e6))));
        let generator = time(measured.per_operation(measured.generator_cpu_us));
        let (speed, Round { latency, errors, .. }) = (count(measured.per_second()), measured);
        self.log(&format!("{row} {}/{of} {name}: {speed}/s, {latency}{cpu} (generator {generator}/op){errors}", round + 1));
    }

    /// Returns a side with all keys. Its members are either new, or external members from which the harness's earlier keys are deleted.
    fn fresh(&self, side: usize) -> Result<Cluster> {
        let began = Instant::now();
        let name = &self.report.names[side];
        let given = self.args.side(side);
        let cluster = if given.endpoints.is_empty() {
            Cluster::start(name, &given, self.args.members, &self.args.dir)?
        } else {
            let cluster = Cluster::join(name, &given.endpoints, &given.pids)?;
            cluster.call::<()>(DELETE_RANGE, &DeleteRangeRequest::prefix(PREFIX))?;
            cluster
        };

        let keys = self.settings.keys;
        load::fill(&cluster, keys, self.settings.value_bytes)?;
        let counted = cluster.call::<RangeResponse>(RANGE, &RangeRequest::prefix(PREFIX).with_count_only(true))?.count;
        if u64::try_from(counted)? != keys {
            return Err(format!("{name} has {counted} keys after {keys} were written").into());
        }
        self.log(&format!("{name} is up with {} keys, {}", whole(keys), time(began.elapsed().as_micros() as f64)));
        Ok(cluster)
    }

    fn rows(&mut self) -> Result<()> {
        let wanted = self.args.compared_rows();
        let mut clusters = None;
        for (index, row) in wanted.iter().enumerate() {
            self.log(&format!("row {} of {}: {}", index + 1, wanted.len(), row.title));
            let both = match clusters.take() {
                Some(both) if row.is_read_only() => both,
                _ => [self.fresh(0)?, self.fresh(1)?],
            };
            std::thread::sleep(self.args.rest_before(row));
            self.report.rows.push(self.measure(&both, row)?);
            clusters = row.is_read_only().then_some(both);
        }
        Ok(())
    }

    /// Measures a row on both sides in turn.
    fn measure(&self, [a, b]: &[Cluster; 2], row: &Row) -> Result<Measured> {
        let mut measured = Measured { row: *row, sides: Default::default() };
        for round in 0..self.args.rounds {
            for ((cluster, other), rounds) in [(a, b), (b, a)].into_iter().zip(&mut measured.sides) {
                let _paused = other.pause();
                let result = load::run(cluster, row, &self.settings).map_err(|error| format!("{}, {}: {error}", row.name, cluster.name))?;
                self.log_round(row.name, round, self.args.rounds, &cluster.name, &result);
                rounds.push(result);
            }
        }
        Ok(measured)
    }

    /// Prints the report; writes it and its plot to their directory.
    fn write(&mut self) -> Result<()> {
        let out = &self.args.out;
        fs::create_dir_all(out)?;
        self.report.facts.push(("took", time(self.began.elapsed().as_micros() as f64)));

        let members = if self.args.members == 1 { "one" } else { "three" };
        let file = match &self.args {
            args if args.is_library => format!("library-{members}"),
            args if args.wants(SOAK.name) => "soak".into(),
            _ if !self.report.sustained.is_empty() => format!("sustained-{members}"),
            args if args.wants_costs() => "costs".into(),
            _ => members.into(),
        };
        if let Some(svg) = plot::sustained(&self.report).svg()? {
            fs::write(out.join(self.report.plot.insert(format!("{file}.svg"))), svg)?;
        }

        let text = self.report.markdown();
        fs::write(out.join(format!("{file}.md")), &text)?;
        fs::write(out.join(format!("{file}.json")), format!("{:#}\n", self.report.json()))?;
        print!("{text}");
        self.log(&format!("written to {}", out.display()));
        Ok(())
    }
}

/// Prints a line of progress, with the time since the run began.
fn log(began: Instant, text: &str) {
    let seconds = began.elapsed().as_secs();
    eprintln!("[{:02}:{:02}] {text}", seconds / 60, seconds % 60);
}
