//! The cost of single operations on much data: `--rows costs`.
//!
//! Each side is one member, and the sides take turns in every round. An operation is charged the CPU time of all processes that take part
//! in it, and the bytes written to the disk, until the members are idle again. `--scale` shrinks the data, but the bounds are
//! meant for the full size.
//!
//! | rows | data |
//! |---|---|
//! | `costs-compaction`, `-hash`, `-list`, `-save`, `-restore`, `-join` | 500 MB of 20 kB values |
//! | `costs-resume` | 1000 streams with one watch each, and 20,000 writes to other keys |
//! | `costs-pages` | 30,000 and 300,000 small keys. Each side is compared with itself |
//! | `costs-handshake` | 145 trusted CAs |
//! | `costs-puts-4k`, `-puts-100k` | the [sustained](crate::sustained) workloads on three members, for 40 s a round |
//!
//! `costs-restore` needs `etcdutl` beside `etcd`. The kernel counts CPU time in ticks of 10 ms, so short operations are repeated.

use std::path::Path;
use std::time::Duration;

use harness::{Kind, Member, Usage};
use tempfile::TempDir;

use self::operations::{Certificates, History};
use crate::args::Args;
use crate::finding::Finding;
use crate::machine::device_written;
use crate::member::{Cluster, QUOTA_BYTES};
use crate::rows::{Bound, Metric};
use crate::sustained::{self, Sustained, WORKLOADS};
use crate::wire::{Result, block_on};

mod operations;

const LARGE_VALUES: usize = 25_000;
const LARGE_VALUE_BYTES: usize = 20_000;
const STREAMS: usize = 1000;
const OTHER_WRITES: usize = 20_000;
const PAGED_KEYS: usize = 30_000;
const TRUSTED_CAS: usize = 145;
const HANDSHAKES: usize = 500;

/// The length of a round of sustained puts, at full scale and at least.
const SUSTAINED: Duration = Duration::from_secs(40);
const SUSTAINED_MIN: Duration = Duration::from_secs(3);

/// The resolution of CPU times. No measurement counts as less, so that every ratio exists.
const TICK_S: f64 = 0.01;

/// A member is idle once it has used at most a tick in this interval. One that stays busy is charged for [`IDLE_POLLS_MAX`] intervals.
const IDLE_INTERVAL: Duration = Duration::from_millis(500);
const IDLE_POLLS_MAX: usize = 60;

/// An operation, and the bound of its CPU time relative to etcd's.
struct Operation {
    name: &'static str,
    title: &'static str,
    repeats: usize,
    must: f64,
    aim: f64,
}

const fn operation(name: &'static str, title: &'static str, repeats: usize, must: f64, aim: f64) -> Operation {
    Operation { name, title, repeats, must, aim }
}

const RESUME: Operation = operation("costs-resume", "streams resume their watches", 3, 1.0, 0.3);
const COMPACTION: Operation = operation("costs-compaction", "a compaction that removes nothing", 10, 1.0, 0.3);
const HASH: Operation = operation("costs-hash", "HashKV", 10, 1.0, 0.3);
const LIST: Operation = operation("costs-list", "a repeated list", 2, 1.0, 0.5);
const SAVE: Operation = operation("costs-save", "snapshot save", 1, 1.2, 0.7);
const RESTORE: Operation = operation("costs-restore", "restore", 1, 1.5, 0.7);
const JOIN: Operation = operation("costs-join", "a new member catches up", 1, 1.0, 0.5);
const HANDSHAKE: Operation = operation("costs-handshake", "a TLS handshake with many trusted CAs", HANDSHAKES, 1.0, 0.7);
const PAGES: Operation = operation("costs-pages", "a list in pages of 500", 1, 12.0, 10.0);

/// The resources that an operation has used.
#[derive(Clone, Copy)]
struct Cost {
    cpu_us: f64,
    written_bytes: Option<f64>,
}

/// A member, and the directory of its files.
struct Server {
    member: Member,
    home: TempDir,
}

/// Measures the rows that `args` selects. `log` gets a line for each step.
pub fn run(args: &Args, log: &dyn Fn(&str)) -> Result<Vec<Finding>> {
    let mut costs = Costs { args, log, findings: Vec::new() };
    block_on(costs.resume())?;
    block_on(costs.large_values())?;
    block_on(costs.handshakes())?;
    block_on(costs.pages())?;
    costs.sustained_puts()?;
    Ok(costs.findings)
}

struct Costs<'a> {
    args: &'a Args,
    log: &'a dyn Fn(&str),
    findings: Vec<Finding>,
}

impl Costs<'_> {
    async fn resume(&mut self) -> Result<()> {
        if !self.args.wants(RESUME.name) {
            return Ok(());
        }
        let servers = [self.start(0).await?, self.start(1).await?];
        let write = |side: usize| History::write(&servers[side].member, self.scaled(STREAMS), self.scaled(OTHER_WRITES));
        let histories = [write(0).await?, write(1).await?];
        self.compare(&RESUME, &servers, async |side, member| histories[side].resume(member).await).await
    }

    async fn large_values(&mut self) -> Result<()> {
        if ![COMPACTION, HASH, LIST, SAVE, RESTORE, JOIN].iter().any(|operation| self.args.wants(operation.name)) {
            return Ok(());
        }
        let keys = self.scaled(LARGE_VALUES);
        let servers = [self.start(0).await?, self.start(1).await?];
        for Server { member, .. } in &servers {
            operations::fill(member, "large/", keys, LARGE_VALUE_BYTES).await?;
            if self.args.wants(JOIN.name) {
                operations::outgrow_log(member).await?;
            }
            operations::compact(member).await?;
            operations::list(member, "large/", keys).await?;
        }

        self.compare(&COMPACTION, &servers, async |_, member| operations::compact(member).await).await?;
        self.compare(&HASH, &servers, async |_, member| operations::hash(member).await).await?;
        self.compare(&LIST, &servers, async |_, member| operations::list(member, "large/", keys).await).await?;
        self.compare(&SAVE, &servers, async |_, member| operations::save(member, &mut std::io::sink()).await).await?;

        if self.args.wants(RESTORE.name) {
            let files = servers.each_ref().map(|server| server.home.path().join("snapshot.db"));
            for (server, file) in servers.iter().zip(&files) {
                operations::save(&server.member, &mut std::fs::File::create(file)?).await?;
            }
            self.compare(&RESTORE, &servers, async |side, member| {
                operations::restore(&member.kind, &files[side], tempfile::tempdir_in(servers[side].home.path())?.path()).await
            })
            .await?;
        }

        self.compare(&JOIN, &servers, async |side, member| {
            let home = tempfile::tempdir_in(servers[side].home.path())?;
            let mut joiner = member_in(&member.kind, home.path());
            operations::join(member, &mut joiner).await
        })
        .await
    }

    async fn handshakes(&mut self) -> Result<()> {
        if !self.args.wants(HANDSHAKE.name) {
            return Ok(());
        }
        let certificates = Certificates::new(TRUSTED_CAS);
        let mut servers = [self.server(0)?, self.server(1)?];
        for server in &mut servers {
            certificates.configure(&mut server.member, server.home.path())?;
            server.member.launch().await;
        }
        let handshake = Operation { repeats: self.scaled(HANDSHAKES), ..HANDSHAKE };
        self.compare(&handshake, &servers, async |_, member| certificates.shake_hands(member).await).await
    }

    async fn pages(&mut self) -> Result<()> {
        if !self.args.wants(PAGES.name) {
            return Ok(());
        }
        let few = self.scaled(PAGED_KEYS);
        let servers = [self.start(0).await?, self.start(1).await?];
        for Server { member, .. } in &servers {
            operations::fill(member, "few/", few, 20).await?;
            operations::fill(member, "many/", 10 * few, 20).await?;
        }

        let mut sides: [Vec<f64>; 2] = Default::default();
        for round in 1..=self.args.rounds {
            for (Server { member, .. }, factors) in servers.iter().zip(&mut sides) {
                let short = self.measure(member, 30, async || operations::list_in_pages(member, "few/", few).await).await?;
                let long = self.measure(member, 3, async || operations::list_in_pages(member, "many/", 10 * few).await).await?;
                factors.push(long.cpu_us / short.cpu_us);
            }
            (self.log)(&format!("{} {round}/{}", PAGES.name, self.args.rounds));
        }
        let bound = Bound { metric: Metric::Growth, must: PAGES.must, aim: PAGES.aim };
        self.findings.push(finding(PAGES.title, Metric::Growth, sides, Some(bound)));
        Ok(())
    }

    fn sustained_puts(&mut self) -> Result<()> {
        let args = self.args;
        let length = SUSTAINED.mul_f64(args.scale).max(SUSTAINED_MIN);
        for workload in WORKLOADS {
            let name = workload.name.replace("sustained", "costs-puts");
            if !crate::rows::COST_ROWS.contains(&name.as_str()) || !args.wants(&name) {
                continue;
            }

            let mut merged: Vec<Finding> = Vec::new();
            for round in 1..=args.rounds {
                let series = |side| {
                    let mut given = args.side(side);
                    given.flags.insert(0, format!("--quota-backend-bytes={}", workload.quota_bytes));
                    let cluster = Cluster::start(&name, &given, 3, false, &args.dir)?;
                    sustained::run(&cluster, workload, length, args.connections, args.busy).map(Some)
                };
                let findings = Sustained { workload, sides: [series(0)?, series(1)?] }.findings();
                if merged.is_empty() {
                    merged.extend(findings.iter().map(|first| finding(&first.title, first.metric, Default::default(), first.bound)));
                }
                for (all, one) in merged.iter_mut().zip(findings) {
                    all.sides.iter_mut().zip(one.overall.into_iter().flatten()).for_each(|(values, value)| values.push(value));
                    all.errors += one.errors;
                }
                (self.log)(&format!("{name} {round}/{}", args.rounds));
            }
            self.findings.extend(merged);
        }
        Ok(())
    }

    /// Measures an operation on both sides in turn, if it is selected. `run` gets the side and its member, and returns the CPU seconds of
    /// the other processes that it has run.
    async fn compare(
        &mut self,
        operation: &Operation,
        servers: &[Server; 2],
        run: impl AsyncFn(usize, &Member) -> Result<f64>,
    ) -> Result<()> {
        if !self.args.wants(operation.name) {
            return Ok(());
        }
        let mut cpu: [Vec<f64>; 2] = Default::default();
        let mut written: [Vec<f64>; 2] = Default::default();
        for round in 1..=self.args.rounds {
            for (side, Server { member, .. }) in servers.iter().enumerate() {
                let cost = self.measure(member, operation.repeats, async || run(side, member).await).await;
                let cost = cost.map_err(|error| format!("{}, {}: {error}", operation.name, member.kind.program().display()))?;
                cpu[side].push(cost.cpu_us);
                written[side].extend(cost.written_bytes);
            }
            (self.log)(&format!("{} {round}/{}", operation.name, self.args.rounds));
        }

        let bound = Bound { metric: Metric::Cpu, must: operation.must, aim: operation.aim };
        self.findings.push(finding(operation.title, Metric::Cpu, cpu, Some(bound)));
        self.findings.push(finding(operation.title, Metric::Written, written, None));
        Ok(())
    }

    /// The mean cost of one call of `run`.
    async fn measure(&self, member: &Member, repeats: usize, run: impl AsyncFn() -> Result<f64>) -> Result<Cost> {
        let cpu_before = cpu_when_idle(member).await?;
        let written_before = device_written(&self.args.dir);
        let mut cpu_s = 0.0;
        for _ in 0..repeats {
            cpu_s += run().await?;
        }
        cpu_s += cpu_when_idle(member).await? - cpu_before;

        let written = device_written(&self.args.dir).zip(written_before).map(|(after, before)| (after - before) / repeats as f64);
        Ok(Cost { cpu_us: cpu_s.max(TICK_S) * 1e6 / repeats as f64, written_bytes: written })
    }

    async fn start(&self, side: usize) -> Result<Server> {
        let mut server = self.server(side)?;
        server.member.launch().await;
        Ok(server)
    }

    /// A new member of a side, not yet started.
    fn server(&self, side: usize) -> Result<Server> {
        let given = self.args.side(side);
        let home = tempfile::tempdir_in(&self.args.dir)?;
        let mut member = member_in(&Kind::of(given.binary), home.path());
        given.flags.into_iter().for_each(|flag| member.add_flag(flag));
        Ok(Server { member, home })
    }

    fn scaled(&self, count: usize) -> usize {
        (count as f64 * self.args.scale).ceil() as usize
    }
}

/// A member with all its files in `home`. It keeps a short log, so that a new member needs a snapshot.
fn member_in(kind: &Kind, home: &Path) -> Member {
    let quota = format!("--quota-backend-bytes={QUOTA_BYTES}");
    let mut member = Member::in_dir(kind, home, &home.join("data"), &[&quota, "--snapshot-count=100"]);
    if !kind.is_etcd() {
        member.add_flag("--snapshot-catchup-entries=10");
    }
    member
}

/// Waits until a member has done its deferred work, and returns its CPU seconds so far.
async fn cpu_when_idle(member: &Member) -> Result<f64> {
    let cpu_s = || Usage::of(member.process().id()).map(|usage| usage.cpu_s);
    let mut last = cpu_s()?;
    for _ in 0..IDLE_POLLS_MAX {
        tokio::time::sleep(IDLE_INTERVAL).await;
        let before = std::mem::replace(&mut last, cpu_s()?);
        if last - before < 1.5 * TICK_S {
            break;
        }
    }
    Ok(last)
}

fn finding(title: &str, metric: Metric, sides: [Vec<f64>; 2], bound: Option<Bound>) -> Finding {
    Finding { title: title.into(), metric, sides, overall: None, bound, errors: 0 }
}
