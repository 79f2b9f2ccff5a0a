//! The stores as libraries: `--library`.
//!
//! Each member runs in a *host*, a process that embeds it and calls it without a socket. etcd's host is the Go program in `etcd-host`, with
//! the packages `embed` and `v3client`. quorate's [host] is this program. A host generates its own load, so its CPU time includes that.
//!
//! A host is started with `DIR KEYS VALUE INDEX PEER_PORT...`, and prints its store's name and version once it is ready. Then it answers
//! each line of its input with one line. At any error it exits.
//!
//! | command | response |
//! |---|---|
//! | `leads` | `true` if its member is the leader, or else `false` |
//! | `fill` | `done`, when it has written all keys |
//! | `CALL TASKS MILLISECONDS` | the number of calls that the tasks have made, and the seconds that this took |

use std::io::{BufRead, BufReader, Write};
use std::path::{Path, PathBuf};
use std::process::{ChildStdin, ChildStdout, Command, Stdio};
use std::time::Duration;

use harness::ports::free_port;
use harness::{Process, Usage};
use tempfile::TempDir;

use crate::args::Args;
use crate::disk;
use crate::finding::Measured;
use crate::format::count;
use crate::load::{Round, SETTLE};
use crate::machine::device_written;
use crate::report::Report;
use crate::requests::value;
use crate::rows::{Row, Target, Work};
use crate::wire::Result;

pub mod host;

/// The unmeasured load before the first round of a row.
const WARM_UP: Duration = Duration::from_millis(500);

/// Measures the selected rows, and the disk after each round.
pub fn run(args: &Args, report: &mut Report, log: &dyn Fn(&str)) -> Result<()> {
    log("building etcd's host");
    let programs = [vec![build_etcd_host(&args.dir)?], vec![std::env::current_exe()?, host::ARGUMENT.into()]];

    for row in args.compared_rows() {
        let mut a = Hosts::start(&programs[0], args)?;
        let mut b = Hosts::start(&programs[1], args)?;
        report.names = [a.name.clone(), b.name.clone()];
        a.round(row, WARM_UP)?;
        b.round(row, WARM_UP)?;
        std::thread::sleep(args.rest_before(row));

        let mut measured = Measured { row: *row, sides: Default::default() };
        for number in 1..=args.rounds {
            let rounds = [b.while_paused(|| a.round(row, args.measured))?, a.while_paused(|| b.round(row, args.measured))?];
            let appends = a.while_paused(|| b.while_paused(|| disk::appends_per_second(&args.dir)))?;

            let [rate_a, rate_b] = rounds.each_ref().map(|round| count(round.per_second()));
            log(&format!("{} {number}/{}: {rate_a}/s, {rate_b}/s; the disk: {}/s", row.name, args.rounds, count(appends)));
            measured.sides.iter_mut().zip(rounds).for_each(|(side, round)| side.push(round));
            report.appends_per_second.push(appends);
        }
        report.rows.push(measured);
    }
    Ok(())
}

fn build_etcd_host(dir: &Path) -> Result<PathBuf> {
    let program = std::path::absolute(dir.join("etcd-host"))?;
    let source = concat!(env!("CARGO_MANIFEST_DIR"), "/benches/versus/etcd-host");
    let status = Command::new("go").args(["build", "-C", source, "-buildvcs=false", "-o"]).arg(&program).status();
    match status.map_err(|error| format!("failed to run go, which builds etcd's host: {error}"))? {
        status if status.success() => Ok(program),
        status => Err(format!("failed to build {source}: {status}").into()),
    }
}

/// A running host.
struct Host {
    process: Process,
    commands: ChildStdin,
    responses: BufReader<ChildStdout>,
}

impl Host {
    fn start(command: &mut Command) -> Result<Host> {
        let mut process = Process::start(command.stdin(Stdio::piped()).stdout(Stdio::piped()));
        let commands = process.child().stdin.take().ok_or("a host has no input")?;
        let responses = BufReader::new(process.child().stdout.take().ok_or("a host has no output")?);
        Ok(Host { process, commands, responses })
    }

    fn read_line(&mut self) -> Result<String> {
        Ok((&mut self.responses).lines().next().ok_or("a host has exited")??)
    }

    fn ask(&mut self, command: &str) -> Result<String> {
        writeln!(self.commands, "{command}")?;
        self.read_line()
    }
}

/// One side of the comparison: the hosts of a new cluster, which has all keys.
struct Hosts {
    name: String,
    hosts: Vec<Host>,
    dir: TempDir,
}

impl Hosts {
    /// `program` is a binary, followed by its first arguments.
    fn start(program: &[PathBuf], args: &Args) -> Result<Hosts> {
        let dir = tempfile::tempdir_in(&args.dir)?;
        let peer_ports: Vec<String> = (0..args.members).map(|_| free_port().to_string()).collect();
        let start = |index: usize| {
            let mut command = Process::command(&program[0]);
            command.args(&program[1..]).arg(dir.path().join(index.to_string()));
            Host::start(command.args([args.keys.to_string(), value(args.value_bytes), index.to_string()]).args(&peer_ports))
        };
        let mut hosts = (0..args.members).map(start).collect::<Result<Vec<_>>>()?;

        let mut name = String::new();
        for host in &mut hosts {
            name = host.read_line()?;
        }
        hosts[0].ask("fill")?;
        Ok(Hosts { name, hosts, dir })
    }

    /// Suspends a sole host during `work`. Several hosts keep running, because they would hold an election when resumed.
    fn while_paused<T>(&self, work: impl FnOnce() -> T) -> T {
        match &self.hosts[..] {
            [host] => host.process.while_paused(work),
            _ => work(),
        }
    }

    fn host_at(&mut self, target: Target) -> Result<&mut Host> {
        let should_lead = target != Target::Follower;
        for host in &mut self.hosts {
            if host.ask("leads")?.parse::<bool>()? == should_lead {
                return Ok(host);
            }
        }
        Err(format!("no host of {} has the role {target:?}", self.name).into())
    }

    fn usage(&self) -> Result<Usage> {
        let pids: Vec<u32> = self.hosts.iter().map(|host| host.process.id()).collect();
        let usage = Usage::of_all(&pids)?;
        Ok(Usage { written_mb: device_written(self.dir.path()).map_or(usage.written_mb, |bytes| bytes / 1e6), ..usage })
    }

    fn round(&mut self, row: &Row, length: Duration) -> Result<Round> {
        let call = match row.work {
            Work::Put => "put",
            Work::Get { serializable: false } => "get",
            Work::Get { serializable: true } => "mirror",
            Work::Range => "list",
            other => return Err(format!("hosts have no call for {other:?}").into()),
        };

        let before = self.usage()?;
        let response = self.host_at(row.target)?.ask(&format!("{call} {} {}", row.clients, length.as_millis()))?;
        std::thread::sleep(SETTLE);
        let server = Some(self.usage()?.since(before));

        let (operations, seconds) = response.split_once(' ').ok_or_else(|| format!("a host has responded with {response:?}"))?;
        let operations = operations.parse()?;
        Ok(Round { seconds: seconds.parse()?, operations, accounted_operations: operations, server, ..Round::default() })
    }
}
