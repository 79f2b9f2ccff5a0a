//! Snapshot and restore compared with etcd, and migration between the two: `cargo bench --bench snapshot -- --etcd DIR`.
//!
//! An etcd and a quorate get the same keys. Each round runs every direction in turn: `etcdctl snapshot save`, a restore, and the start of
//! the restored member until it acknowledges a write. The sum of these three steps is the time for which a migrating platform is read-only.
#![forbid(unsafe_code)]

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};
use std::time::{Duration, Instant};

use harness::bench::{self, Result, fill, percentile};
use harness::build::put;
use harness::{Fleet, Kind, Member, Process, TIMEOUT, Usage, retry};
use quorate::proto::etcdserverpb::RangeRequest;
use quorate::proto::etcdserverpb::kv_client::KvClient;
use tonic::transport::Channel;

/// The time that both servers get to write the loaded data to disk.
const SETTLE: Duration = Duration::from_secs(10);

/// The interval at which a process is polled.
const POLL: Duration = Duration::from_millis(10);

/// Compares snapshot, restore and migration with etcd.
#[derive(clap::Parser)]
struct Args {
    /// The directory with etcd, etcdctl and etcdutl
    #[arg(long, value_name = "DIR")]
    etcd: PathBuf,
    /// The quorate binary to measure
    #[arg(long, default_value = env!("CARGO_BIN_EXE_quorate"))]
    quorate: PathBuf,
    /// Keys, with values of 256 bytes
    #[arg(long, default_value_t = 1_000_000)]
    keys: usize,
    #[arg(long, default_value_t = 5)]
    rounds: usize,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Program {
    Etcd,
    Quorate,
    /// A node of the embedded mode.
    Node,
}

/// Source and destination of each migration. The reported ratios compare the second entry (quorate) with the first (etcd).
const MOVES: [(Program, Program); 4] = [
    (Program::Etcd, Program::Etcd),
    (Program::Quorate, Program::Quorate),
    (Program::Etcd, Program::Node),
    (Program::Quorate, Program::Etcd),
];

fn main() -> ExitCode {
    bench::main("snapshot", async |args| compare(&args).await)
}

async fn compare(args: &Args) -> Result<()> {
    let dir = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR"))?;
    let mut sources = Vec::new();
    for program in [Program::Etcd, Program::Quorate] {
        let mut member = args.member(program, dir.path());
        member.spawn();
        fill(first_write(member.url()).await?, args.keys, 256).await?;
        sources.push(member);
    }
    tokio::time::sleep(SETTLE).await;
    // The result of each round, indexed by row and by migration.
    let mut table: BTreeMap<(usize, &str), [Vec<f64>; 4]> = BTreeMap::new();
    for _ in 0..args.rounds {
        for (column, (from, to)) in MOVES.into_iter().enumerate() {
            let source = &sources[usize::from(from != Program::Etcd)];
            let scratch = tempfile::tempdir_in(dir.path())?;
            for (row, (name, figure)) in move_once(args, source, to, scratch.path()).await?.into_iter().enumerate() {
                table.entry((row, name)).or_default()[column].push(figure);
            }
        }
    }
    println!("| | etcd | quorate | ratio | etcd to a node | quorate to etcd |\n|---|---:|---:|---:|---:|---:|");
    for ((_, name), columns) in table {
        let [etcd, quorate, into, back] = columns.map(|figures| percentile(&figures, 50));
        let digits = if name.ends_with("MB") { 0 } else { 2 };
        let ratio = if etcd > 0.0 { format!("{:.2}", quorate / etcd) } else { String::new() };
        println!("| {name} | {etcd:.digits$} | {quorate:.digits$} | {ratio} | {into:.digits$} | {back:.digits$} |");
    }
    Ok(())
}

async fn move_once(args: &Args, from: &Member, to: Program, dir: &Path) -> Result<Vec<(&'static str, f64)>> {
    let file = dir.join("snapshot.db");
    let before = Usage::reset_peak(from.process().id())?;
    let (save, _) = run(Command::new(args.etcd.join("etcdctl")).args(["--endpoints", &from.url(), "snapshot", "save"]).arg(&file)).await?;
    let sender = Usage::of(from.process().id())?;
    let mut member = args.member(to, dir);
    let mut fleet = Fleet::on_loopback(&args.quorate, dir, 1, 1);
    let (restore, restorer) = match to {
        Program::Etcd => {
            run(Command::new(args.etcd.join("etcdutl")).args(["snapshot", "restore"]).args(member.identity()).arg(&file)).await?
        }
        Program::Quorate => {
            run(Command::new(&args.quorate).args(["restore", "--bump-revision=0"]).args(member.identity()).arg(&file)).await?
        }
        Program::Node => run(fleet.node_command(0).args(["restore", "--bump-revision=0", "--node"]).arg(&file)).await?,
    };
    let began = Instant::now();
    let url = if to == Program::Node { fleet.client_url(0) } else { member.url() };
    if to == Program::Node {
        fleet.start(&[0])
    } else {
        member.spawn()
    }
    let channel = first_write(url).await?;
    let start = began.elapsed().as_secs_f64();
    let started = Usage::of(fleet.process(0).unwrap_or_else(|| member.process()).id())?;
    let all = RangeRequest { key: "key/".into(), range_end: "key0".into(), count_only: true, ..Default::default() };
    let keys = KvClient::new(channel).range(all).await?.into_inner().count;
    if keys != args.keys as i64 {
        return Err(format!("{keys} keys were restored").into());
    }
    Ok(vec![
        ("file, MB", file.metadata()?.len() as f64 / 1e6),
        ("save: time, s", save),
        ("save: server's CPU, s", sender.cpu_s - before.cpu_s),
        ("save: server's peak memory, MB", sender.peak_mb),
        ("save: of that, more than before, MB", (sender.peak_mb - before.resident_mb).max(0.0)),
        ("restore: time, s", restore),
        ("restore: peak memory, MB", restorer.peak_mb),
        ("restore and start: time, s", restore + start),
        ("restore and start: CPU, s", restorer.cpu_s + started.cpu_s),
        ("restore and start: peak memory, MB", restorer.peak_mb.max(started.peak_mb)),
        ("restore and start: written, MB", restorer.written_mb + started.written_mb),
        ("save, restore and start: time, s", save + restore + start),
    ])
}

/// Runs a command to completion. Returns its duration in seconds, and its resource usage.
async fn run(command: &mut Command) -> Result<(f64, Usage)> {
    let (began, mut peak_mb) = (Instant::now(), 0.0_f64);
    let mut process = Process::silent(command);
    loop {
        let used = Usage::of(process.id())?;
        peak_mb = peak_mb.max(used.peak_mb);
        match process.exit_status() {
            Some(status) if status.success() => return Ok((began.elapsed().as_secs_f64(), Usage { peak_mb, ..used })),
            Some(status) => return Err(format!("{command:?}: {status}").into()),
            None => tokio::time::sleep(POLL).await,
        }
    }
}

/// Waits until the member at `url` has acknowledged a write.
async fn first_write(url: String) -> Result<Channel> {
    let channel = Channel::from_shared(url)?.timeout(TIMEOUT).connect_lazy();
    retry(TIMEOUT, POLL, async || KvClient::new(channel.clone()).put(put("ready", "")).await).await?;
    Ok(channel)
}

impl Args {
    fn member(&self, program: Program, dir: &Path) -> Member {
        let kind = if program == Program::Etcd { Kind::Etcd(self.etcd.join("etcd")) } else { Kind::Quorate(self.quorate.clone()) };
        Member::in_dir(&kind, dir, &dir.join(format!("{program:?}")), &[])
    }
}
