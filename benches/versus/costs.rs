//! The cost of single operations on much data: `--rows costs`.
//!
//! Each side is one member, and the sides take turns in every round. An operation is charged the CPU time of all processes that take part
//! in it, and the bytes written to the disk, until the members are idle again. The data is 500 MB of 20 kB values; `--scale` shrinks it.
//!
//! `costs-restore` needs `etcdutl` beside `etcd`. The kernel counts CPU time in ticks of 10 ms, so short operations are repeated.

use std::path::Path;
use std::time::Duration;

use harness::{Kind, Member, Usage};
use tempfile::TempDir;

use crate::args::Args;
use crate::finding::Finding;
use crate::machine::device_written;
use crate::member::QUOTA_BYTES;
use crate::rows::Metric;
use crate::wire::{Result, block_on};

mod operations;

const LARGE_VALUES: usize = 25_000;
const LARGE_VALUE_BYTES: usize = 20_000;

/// The resolution of CPU times. No measurement counts as less, so that every ratio exists.
const TICK_S: f64 = 0.01;

/// A member is idle once it has used at most a tick in this interval. One that stays busy is charged for [`IDLE_POLLS_MAX`] intervals.
const IDLE_INTERVAL: Duration = Duration::from_millis(500);
const IDLE_POLLS_MAX: usize = 60;

struct Operation {
    name: &'static str,
    title: &'static str,
    repeats: usize,
}

const COMPACTION: Operation = Operation { name: "costs-compaction", title: "a compaction that removes nothing", repeats: 10 };
const SAVE: Operation = Operation { name: "costs-save", title: "snapshot save", repeats: 1 };
const RESTORE: Operation = Operation { name: "costs-restore", title: "restore", repeats: 1 };
const JOIN: Operation = Operation { name: "costs-join", title: "a new member catches up", repeats: 1 };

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
    block_on(costs.run())?;
    Ok(costs.findings)
}

struct Costs<'a> {
    args: &'a Args,
    log: &'a dyn Fn(&str),
    findings: Vec<Finding>,
}

impl Costs<'_> {
    async fn run(&mut self) -> Result<()> {
        let keys = (LARGE_VALUES as f64 * self.args.scale).ceil() as usize;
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

        let finding = |metric, sides| Finding { title: operation.title.into(), metric, sides, overall: None, errors: 0 };
        self.findings.extend([finding(Metric::Cpu, cpu), finding(Metric::Written, written)]);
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
        let given = self.args.side(side);
        let home = tempfile::tempdir_in(&self.args.dir)?;
        let mut member = member_in(&Kind::of(given.binary), home.path());
        given.flags.into_iter().for_each(|flag| member.add_flag(flag));
        member.launch().await;
        Ok(Server { member, home })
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
