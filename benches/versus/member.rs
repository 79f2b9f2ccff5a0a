//! The two compared servers: starting, stopping and measuring them.
//!
//! A [`Cluster`] is one side of the comparison: one or three members of one program, started with etcd's flags on free loopback ports with an
//! empty directory each, or the endpoints of an external server. Its resource usage is read from `/proc`: CPU time of all threads, resident
//! memory, bytes written to the disk.
//!
//! All started processes are killed with the harness: on drop, and on SIGINT and SIGTERM (see [`exit_on_signals`]).
//!
//! Caveats: a server's written bytes are read from its disk's counter after a sync, so other activity on the machine inflates them. (The
//! kernel's count for a process, `write_bytes`, is used only for external servers: it adds a whole folio of the page cache, up to a
//! megabyte, when one byte of that folio becomes dirty.) User and system CPU time have a resolution of 10 ms.

use std::ffi::OsString;
use std::fs::{self, File};
use std::net::TcpListener;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdout, Command, Stdio};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::thread::sleep;
use std::time::{Duration, Instant};

use bytes::BytesMut;
use quorate::proto::etcdserverpb::{StatusRequest, StatusResponse};
use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;

use crate::delay::Proxies;
use crate::machine::device_written;
use crate::requests::{RANGE, STATUS, Stamp};
use crate::rows::At;
use crate::threads::ThreadTimes;
use crate::wire::{Channel, Result, block_on};

/// Time limit for a member's first response; when it expires, the start fails. The limit is generous, because restarts may replay much
/// data.
const START_LIMIT: Duration = Duration::from_secs(300);
/// Time limit for a member to stop; when it expires, the member is killed.
const STOP_LIMIT: Duration = Duration::from_secs(60);
/// Interval of attempts to reach a starting server. It determines the resolution of the measured start time.
const POLL: Duration = Duration::from_millis(1);
/// The kernel reports CPU time to programs in hundredths of a second, on every relevant architecture.
const TICK_US: f64 = 10_000.0;
/// Space quota of every member. The default of 2 GiB is too small for the larger rows.
const QUOTA_BYTES: u64 = 16 << 30;
/// Lines of a member's log that are shown when it fails.
const LOG_LINES: usize = 15;

/// The running processes and their data directories, for the signal handler.
static LIVE: Mutex<(Vec<u32>, Vec<PathBuf>)> = Mutex::new((Vec::new(), Vec::new()));

fn live() -> MutexGuard<'static, (Vec<u32>, Vec<PathBuf>)> {
    LIVE.lock().unwrap_or_else(PoisonError::into_inner)
}

/// On SIGINT and SIGTERM: kills the members, removes their directories and exits with 130.
pub fn exit_on_signals() -> Result<()> {
    use tokio::signal::unix::{SignalKind, signal};
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let mut signals = {
        let _within = runtime.enter();
        (signal(SignalKind::interrupt())?, signal(SignalKind::terminate())?)
    };
    std::thread::Builder::new().name("signals".into()).spawn(move || {
        runtime.block_on(async {
            tokio::select! { _ = signals.0.recv() => {}, _ = signals.1.recv() => {} }
        });
        // The lock stays held, so that no more processes are started.
        let live = live();
        for pid in &live.0 {
            kill(*pid, Signal::KILL);
        }
        for dir in &live.1 {
            let _ = fs::remove_dir_all(dir);
        }
        eprintln!("versus: interrupted");
        std::process::exit(130);
    })?;
    Ok(())
}

fn kill(pid: u32, signal: Signal) {
    if let Some(pid) = i32::try_from(pid).ok().and_then(Pid::from_raw) {
        let _ = kill_process(pid, signal);
    }
}

/// A directory that is removed on drop, or when the harness exits.
pub struct DataDir(TempDir);

impl DataDir {
    pub fn new(parent: &Path) -> Result<Self> {
        let dir = tempfile::Builder::new().prefix("versus-").tempdir_in(parent)?;
        live().1.push(dir.path().to_owned());
        Ok(Self(dir))
    }

    pub fn path(&self) -> &Path {
        self.0.path()
    }
}

impl Drop for DataDir {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(self.0.path());
        live().1.retain(|path| path != self.0.path());
    }
}

/// The resources that one side has used since its start.
#[derive(Clone, Copy, Debug, Default)]
pub struct Usage {
    pub cpu_us: f64,
    /// Current resident memory, which may include pages of mapped files.
    pub rss_bytes: f64,
    pub written_bytes: f64,
}

/// The settings for starting one side.
#[derive(Clone)]
pub struct Program {
    /// The name in the report.
    pub name: String,
    pub binary: PathBuf,
    /// Extra flags, added to the flags that every member gets.
    pub flags: Vec<String>,
    pub members: usize,
    /// Whether the members reach each other through [`Proxies`].
    pub is_proxied: bool,
}

/// One side of the comparison, running and responding.
pub struct Cluster {
    pub name: String,
    pub endpoints: Vec<String>,
    /// The processes to measure. Empty for endpoints without process ids: then CPU time, memory and bytes are unknown.
    pids: Vec<u32>,
    members: Vec<Member>,
    /// Declared after the members, so that it is dropped after them.
    dir: Option<DataDir>,
    /// Set when the member runs in this process and is called directly.
    pub direct: Option<quorate::Client>,
    pub proxies: Option<Proxies>,
}

struct Member {
    binary: PathBuf,
    args: Vec<OsString>,
    log: PathBuf,
    process: Option<Guard>,
}

/// A process that is killed on drop.
pub struct Guard(Child);

impl Guard {
    /// Starts a process. If a signal has arrived before, this blocks until the harness exits.
    pub fn start(command: &mut Command) -> Result<Self> {
        let mut live = live();
        let child = command.spawn().map_err(|error| format!("{}: {error}", command.get_program().display()))?;
        live.0.push(child.id());
        Ok(Self(child))
    }

    pub fn pid(&self) -> u32 {
        self.0.id()
    }

    pub fn output(&mut self) -> Option<ChildStdout> {
        self.0.stdout.take()
    }
}

impl Drop for Guard {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
        live().0.retain(|pid| *pid != self.0.id());
    }
}

/// A guard for a member that is suspended with SIGSTOP, so that its deferred work happens, and is counted, in its own rounds.
pub struct Paused(u32);

impl Drop for Paused {
    fn drop(&mut self) {
        kill(self.0, Signal::CONT);
    }
}

impl Cluster {
    /// Starts new members in a new directory below `parent` and waits until they respond.
    pub fn start(program: &Program, parent: &Path) -> Result<Self> {
        let dir = DataDir::new(parent)?;
        // All listeners are kept until every port is known, so that no port is used twice.
        let listeners = (0..program.members * 2).map(|_| TcpListener::bind("127.0.0.1:0")).collect::<std::io::Result<Vec<_>>>()?;
        let addresses = listeners.iter().map(TcpListener::local_addr).collect::<std::io::Result<Vec<_>>>()?;
        let proxies = program.is_proxied.then(|| Proxies::start(&addresses[program.members..])).transpose()?;
        drop(listeners);
        let urls: Vec<_> = addresses.iter().map(|address| format!("http://{address}")).collect();
        let (clients, peers) = urls.split_at(program.members);
        let advertised = proxies.as_ref().map_or_else(|| peers.to_vec(), Proxies::urls);
        let everyone: Vec<_> = advertised.iter().enumerate().map(|(index, url)| format!("m{index}={url}")).collect();
        let mut members = Vec::new();
        for (index, (client, peer)) in clients.iter().zip(peers).enumerate() {
            let data = dir.path().join(format!("m{index}"));
            let mut args: Vec<OsString> = [
                format!("--name=m{index}"),
                format!("--listen-client-urls={client}"),
                format!("--advertise-client-urls={client}"),
                format!("--listen-peer-urls={peer}"),
                format!("--initial-advertise-peer-urls={}", advertised[index]),
                format!("--initial-cluster={}", everyone.join(",")),
                "--initial-cluster-state=new".to_string(),
                "--log-level=error".to_string(),
                format!("--quota-backend-bytes={QUOTA_BYTES}"),
            ]
            .map(OsString::from)
            .into();
            args.extend(program.flags.iter().map(OsString::from));
            args.push([OsString::from("--data-dir="), data.into()].into_iter().collect());
            members.push(Member { binary: program.binary.clone(), args, log: dir.path().join(format!("m{index}.log")), process: None });
        }
        let mut cluster = Self {
            name: program.name.clone(),
            endpoints: clients.to_vec(),
            pids: Vec::new(),
            members,
            dir: Some(dir),
            direct: None,
            proxies,
        };
        cluster.run()?;
        Ok(cluster)
    }

    /// Uses external members, and the ids of their processes if they are to be measured.
    pub fn join(name: &str, endpoints: &[String], pids: &[u32]) -> Result<Self> {
        let cluster = Self {
            name: name.into(),
            endpoints: endpoints.into(),
            pids: pids.into(),
            members: Vec::new(),
            dir: None,
            direct: None,
            proxies: None,
        };
        cluster.first_read()?;
        Ok(cluster)
    }

    /// Uses a member that runs in this process.
    pub fn embedded(name: &str, client: quorate::Client) -> Self {
        Self {
            name: name.into(),
            endpoints: Vec::new(),
            pids: Vec::new(),
            members: Vec::new(),
            dir: None,
            direct: Some(client),
            proxies: None,
        }
    }

    /// Whether the harness started the members, and so may stop them.
    pub fn is_own(&self) -> bool {
        !self.members.is_empty()
    }

    /// Starts the members on their existing data; returns the time until every member has served a linearizable read.
    pub fn run(&mut self) -> Result<Duration> {
        let began = Instant::now();
        for member in &mut self.members {
            let log = File::options().create(true).append(true).open(&member.log)?;
            let mut command = Command::new(&member.binary);
            command.args(&member.args).stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
            member.process = Some(Guard::start(&mut command)?);
        }
        self.pids = self.members.iter().flat_map(|member| &member.process).map(Guard::pid).collect();
        self.first_read()?;
        Ok(began.elapsed())
    }

    /// Stops a single member with SIGSTOP, if the harness has started it, until the returned guard is dropped. A cluster of several members
    /// keeps running, because it would hold an election when resumed.
    pub fn pause(&self) -> Option<Paused> {
        let [member] = self.members.as_slice() else { return None };
        let pid = member.process.as_ref()?.pid();
        kill(pid, Signal::STOP);
        Some(Paused(pid))
    }

    /// Asks the members to stop, or kills them, and waits until they have exited.
    pub fn stop(&mut self, signal: Signal) -> Result<()> {
        for process in self.members.iter().flat_map(|member| &member.process) {
            kill(process.pid(), signal);
        }
        let asked = Instant::now();
        for member in &mut self.members {
            let Some(mut process) = member.process.take() else { continue };
            while process.0.try_wait()?.is_none() && asked.elapsed() < STOP_LIMIT {
                sleep(POLL);
            }
        }
        self.pids.clear();
        Ok(())
    }

    /// The resources that all members have used together; `None` when their processes are unknown.
    pub fn usage(&self) -> Option<Usage> {
        let mut sum = Usage::default();
        for pid in &self.pids {
            let usage = usage_of(&pid.to_string())?;
            sum.cpu_us += usage.cpu_us;
            sum.rss_bytes += usage.rss_bytes;
            sum.written_bytes += usage.written_bytes;
        }
        if let Some(written) = self.dir.as_ref().and_then(|dir| device_written(dir.path())) {
            sum.written_bytes = written;
        }
        (!self.pids.is_empty()).then_some(sum)
    }

    /// The CPU time of all members' threads so far.
    pub fn thread_times(&self) -> ThreadTimes {
        ThreadTimes::of(&self.pids)
    }

    /// The disk usage of the members' data directories; `None` for external members.
    pub fn disk_bytes(&self) -> Option<f64> {
        fn below(dir: &Path) -> f64 {
            // Files that are removed meanwhile do not count.
            let entries = fs::read_dir(dir).into_iter().flatten().flatten();
            let sizes = entries.filter_map(|entry| {
                let meta = entry.metadata().ok()?;
                Some(if meta.is_dir() { below(&entry.path()) } else { meta.blocks() as f64 * 512.0 })
            });
            sizes.sum()
        }
        Some(below(self.dir.as_ref()?.path()))
    }

    /// The release that the first member reports.
    pub fn version(&self) -> Result<String> {
        Ok(status(self.endpoints.first().ok_or("no endpoints")?)?.version)
    }

    /// The endpoints of the members that currently have the role `at`.
    pub fn endpoints_at(&self, at: At) -> Result<Vec<String>> {
        if self.endpoints.len() < 2 {
            return Ok(self.endpoints.clone());
        }
        let (mut leaders, mut followers) = (Vec::new(), Vec::new());
        for endpoint in &self.endpoints {
            let status = status(endpoint)?;
            let leads = status.header.is_some_and(|header| header.member_id == status.leader);
            if leads { &mut leaders } else { &mut followers }.push(endpoint.clone());
        }
        match at {
            At::All => Ok([leaders, followers].concat()),
            At::Leader if leaders.is_empty() => Err(format!("no endpoint of {} is the leader", self.name).into()),
            At::Leader => Ok(leaders),
            At::Follower => Ok(followers.into_iter().take(1).collect()),
        }
    }

    fn first_read(&self) -> Result<()> {
        let began = Instant::now();
        for endpoint in &self.endpoints {
            let mut last = None;
            while let Err(error) = block_on(with_timeout(read_once(endpoint))) {
                if let Some(member) = self.members.iter().find(|member| member.has_exited()) {
                    return Err(format!("{} exited early: {}", self.name, member.log_tail()).into());
                }
                if began.elapsed() > START_LIMIT {
                    return Err(format!("{} at {endpoint} does not respond: {}", self.name, last.unwrap_or(error)).into());
                }
                last = Some(error);
                sleep(POLL);
            }
        }
        Ok(())
    }
}

fn status(endpoint: &str) -> Result<StatusResponse> {
    block_on(async { Channel::connect(endpoint).await?.call(STATUS, &StatusRequest {}).await })
}

/// Adds a timeout, because a server may accept a request before it has a leader and never respond to it.
async fn with_timeout(read: impl Future<Output = Result<()>>) -> Result<()> {
    tokio::time::timeout(Duration::from_secs(10), read).await?
}

async fn read_once(endpoint: &str) -> Result<()> {
    let mut channel = Channel::connect(endpoint).await?;
    let method = channel.method(RANGE);
    channel.unary(&method, Stamp::get(false).fill(&mut BytesMut::new(), 0, 0, 0)).await.map(drop)
}

impl Member {
    fn has_exited(&self) -> bool {
        // A zombie process still has a directory in /proc, so check the process state too.
        let stat = self.process.as_ref().and_then(|process| fs::read_to_string(format!("/proc/{}/stat", process.pid())).ok());
        stat.is_none_or(|stat| stat.rsplit_once(") ").is_none_or(|(_, rest)| rest.starts_with('Z')))
    }

    fn log_tail(&self) -> String {
        let log = fs::read_to_string(&self.log).unwrap_or_default();
        let lines: Vec<_> = log.lines().collect();
        lines.iter().skip(lines.len().saturating_sub(LOG_LINES)).fold(String::new(), |text, line| text + "\n    " + line)
    }
}

/// The resources that one process has used: `pid` is a number or `self`.
pub fn usage_of(pid: &str) -> Option<Usage> {
    let read = |file: &str| fs::read_to_string(format!("/proc/{pid}/{file}")).ok();
    let number = |text: &str, name: &str| -> Option<f64> {
        text.lines().find_map(|line| line.strip_prefix(name))?.split_whitespace().next()?.parse().ok()
    };
    Some(Usage {
        cpu_us: cpu_time_us(&read("stat")?)?,
        rss_bytes: number(&read("status")?, "VmRSS:")? * 1024.0,
        written_bytes: number(&read("io")?, "write_bytes:")?,
    })
}

/// The CPU time in the file `stat` of a process.
fn cpu_time_us(stat: &str) -> Option<f64> {
    // The name, in parentheses, may contain anything; the fields after it are numbers. User and system time are the 14th and 15th fields of
    // the line.
    let mut times = stat.rsplit_once(") ")?.1.split(' ').skip(11).map(str::parse::<f64>);
    Some((times.next()?.ok()? + times.next()?.ok()?) * TICK_US)
}

/// The total CPU time of this machine, excluding idle and I/O wait time.
pub fn machine_cpu_us() -> Option<f64> {
    let stat = fs::read_to_string("/proc/stat").ok()?;
    let ticks: Vec<f64> = stat.lines().next()?.split_whitespace().skip(1).filter_map(|field| field.parse().ok()).collect();
    // The fields are user, nice, system, idle, iowait, irq, softirq and steal. Later fields are already included in user and nice.
    let [user, nice, system, _, _, irq, softirq, steal, ..] = ticks[..] else { return None };
    Some((user + nice + system + irq + softirq + steal) * TICK_US)
}

#[cfg(test)]
#[allow(unused)] // See main.rs.
mod tests {
    use super::*;

    #[test]
    fn process_measures_its_own_usage() {
        let usage = usage_of("self").unwrap();
        assert!(usage.rss_bytes > 1e5 && usage.cpu_us >= 0.0, "{usage:?}");
        assert!(usage_of("0").is_none());
        assert!(machine_cpu_us().unwrap() >= usage.cpu_us);
    }
}
