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
//! megabyte, when one byte of that folio becomes dirty.)

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use bytes::BytesMut;
use futures_util::future::join_all;
use harness::disk::PowerDisk;
use harness::load::directory_bytes;
use harness::ports::free_port;
use harness::trio::url;
use harness::{Process, Usage, log_tail, read_log, retry};
use quorate::proto::etcdserverpb::{StatusRequest, StatusResponse};
use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;

use crate::args::Side;
use crate::delay::Proxies;
use crate::machine::device_written;
use crate::requests::{RANGE, STATUS, Stamp};
use crate::rows::Target;
use crate::wire::{Channel, Result, block_on, call, lock, within};

/// Time limit for a member's first response; when it expires, the start fails. The limit is generous, because restarts may replay much
/// data.
const START_LIMIT: Duration = Duration::from_secs(300);
/// Time limit for a member to stop; when it expires, the member is killed.
const STOP_LIMIT: Duration = Duration::from_secs(60);
/// Interval of attempts to reach a starting server. It determines the resolution of the measured start time.
const POLL: Duration = Duration::from_millis(1);
/// Time limit of one such attempt, because a server may accept a request before it has a leader and never respond to it.
const ATTEMPT_LIMIT: Duration = Duration::from_secs(10);
/// Space quota of every member. The default of 2 GiB is too small for the larger rows.
const QUOTA_BYTES: u64 = 16 << 30;

/// The running processes, for the signal handler.
static LIVE: Mutex<Vec<Pid>> = Mutex::new(Vec::new());

/// On SIGINT and SIGTERM: kills the members, removes `dir` and exits with 130.
pub fn exit_on_signals(dir: PathBuf) -> Result<()> {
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
        let live = lock(&LIVE);
        for pid in live.iter() {
            let _ = kill_process(*pid, Signal::KILL);
        }
        let _ = fs::remove_dir_all(dir);
        eprintln!("versus: interrupted");
        std::process::exit(130);
    })?;
    Ok(())
}

/// One side of the comparison, running and responding.
#[derive(Default)]
pub struct Cluster {
    pub name: String,
    pub endpoints: Vec<String>,
    /// The processes to measure. Empty for endpoints without process ids: then CPU time, memory and bytes are unknown.
    pub pids: Vec<u32>,
    members: Vec<Member>,
    /// These two are declared after the members, so that they are dropped after them.
    _disks: Vec<PowerDisk>,
    dir: Option<TempDir>,
    /// Set when the member runs in this process and is called directly.
    pub direct: Option<quorate::Client>,
    pub proxies: Option<Proxies>,
}

struct Member {
    command: Command,
    log: PathBuf,
    data: PathBuf,
    process: Option<Guard>,
}

/// A process that the signal handler kills too.
pub struct Guard(pub Process);

impl Guard {
    /// Starts a process. If a signal has arrived before, this blocks until the harness exits.
    pub fn start(start: impl FnOnce() -> Process) -> Self {
        let mut live = lock(&LIVE);
        let process = start();
        live.push(process.pid());
        Self(process)
    }
}

impl Drop for Guard {
    fn drop(&mut self) {
        self.0.signal(Signal::KILL);
        lock(&LIVE).retain(|pid| *pid != self.0.pid());
    }
}

/// A guard for a member that is suspended with SIGSTOP, so that its deferred work happens, and is counted, in its own rounds.
pub struct Paused<'a>(&'a Process);

impl Drop for Paused<'_> {
    fn drop(&mut self) {
        self.0.signal(Signal::CONT);
    }
}

impl Cluster {
    /// Starts `size` new members in a new directory below `parent` and waits until they respond. If `is_proxied`, they reach each other
    /// through [`Proxies`].
    pub fn start(name: &str, side: &Side, size: usize, is_proxied: bool, parent: &Path) -> Result<Self> {
        let dir = tempfile::tempdir_in(parent)?;
        let (endpoints, peer_ports): (Vec<_>, Vec<_>) = (0..size).map(|_| (url(free_port()), free_port())).unzip();
        let proxies = is_proxied.then(|| Proxies::start(&peer_ports)).transpose()?;
        let advertised = proxies.as_ref().map_or(&peer_ports, |proxies| &proxies.ports);
        let everyone: Vec<_> = advertised.iter().enumerate().map(|(index, port)| format!("m{index}={}", url(*port))).collect();
        let mut disks = Vec::new();
        for (index, bytes) in (0..size).zip(side.disk_bytes.into_iter().cycle()) {
            let home = dir.path().join(format!("m{index}"));
            fs::create_dir(&home)?;
            disks.push(PowerDisk::new(&home, bytes)?);
        }
        let member = |index: usize| {
            let mut command = Command::new(&side.binary);
            let home = dir.path().join(format!("m{index}"));
            let data = disks.get(index).map_or(home.clone(), |disk| disk.mount.path.join("data"));
            command.args([
                format!("--name=m{index}"),
                format!("--listen-client-urls={}", endpoints[index]),
                format!("--advertise-client-urls={}", endpoints[index]),
                format!("--listen-peer-urls={}", url(peer_ports[index])),
                format!("--initial-advertise-peer-urls={}", url(advertised[index])),
                format!("--initial-cluster={}", everyone.join(",")),
                format!("--quota-backend-bytes={QUOTA_BYTES}"),
            ]);
            command.args(["--initial-cluster-state=new", "--log-level=error"]).args(&side.flags).arg("--data-dir").arg(&data);
            Member { command, log: home.with_extension("log"), data, process: None }
        };
        let members = (0..size).map(member).collect();
        let mut cluster = Self { name: name.into(), endpoints, members, _disks: disks, dir: Some(dir), proxies, ..Self::default() };
        cluster.run()?;
        Ok(cluster)
    }

    /// Uses external members, and the ids of their processes if they are to be measured.
    pub fn join(name: &str, endpoints: &[String], pids: &[u32]) -> Result<Self> {
        let mut cluster = Self { name: name.into(), endpoints: endpoints.into(), pids: pids.into(), ..Self::default() };
        cluster.first_read()?;
        Ok(cluster)
    }

    /// Uses a member that runs in this process.
    pub fn embedded(name: &str, client: quorate::Client) -> Self {
        Self { name: name.into(), direct: Some(client), ..Self::default() }
    }

    /// Whether the harness started the members, and so may stop them.
    pub fn is_own(&self) -> bool {
        !self.members.is_empty()
    }

    /// Starts the members on their existing data; returns the time until every member has served a linearizable read.
    pub fn run(&mut self) -> Result<Duration> {
        let began = Instant::now();
        for member in &mut self.members {
            member.process = Some(Guard::start(|| Process::logged(&mut member.command, &member.log)));
        }
        self.pids = self.members.iter().flat_map(|member| &member.process).map(|process| process.0.id()).collect();
        self.first_read()?;
        Ok(began.elapsed())
    }

    /// Stops a single member with SIGSTOP, if the harness has started it, until the returned guard is dropped. A cluster of several members
    /// keeps running, because it would hold an election when resumed.
    pub fn pause(&self) -> Option<Paused<'_>> {
        let [member] = self.members.as_slice() else { return None };
        let process = &member.process.as_ref()?.0;
        process.signal(Signal::STOP);
        Some(Paused(process))
    }

    /// Asks the members to stop, or kills them, and waits until they have exited.
    pub fn stop(&mut self, signal: Signal) -> Result<()> {
        let mut processes: Vec<_> = self.members.iter_mut().filter_map(|member| member.process.take()).collect();
        processes.iter().for_each(|process| process.0.signal(signal));
        block_on(async { Ok(join_all(processes.iter_mut().map(|process| process.0.exit_within(STOP_LIMIT))).await) })?;
        self.pids.clear();
        Ok(())
    }

    /// The resources that all members have used together; `None` when their processes are unknown.
    pub fn usage(&self) -> Option<Usage> {
        // `Usage` would report zeros for a process that has exited, and for the writes of another user's process.
        let is_readable = |pid: &u32| fs::read_link(format!("/proc/{pid}/exe")).is_ok();
        if self.pids.is_empty() || !self.pids.iter().all(is_readable) {
            return None;
        }
        let usage = Usage::of_all(&self.pids).ok()?;
        let written = self.dir.as_ref().and_then(|dir| device_written(dir.path()));
        Some(Usage { written_mb: written.map_or(usage.written_mb, |bytes| bytes / 1e6), ..usage })
    }

    /// The disk usage of the members' data directories; `None` for external members.
    pub fn disk_bytes(&self) -> Option<f64> {
        self.is_own().then(|| self.members.iter().map(|member| directory_bytes(&member.data) as f64).sum())
    }

    /// Makes one unmeasured call to the first endpoint.
    pub fn call<A: prost::Message + Default>(&self, method: &str, request: &impl prost::Message) -> Result<A> {
        call(self.endpoints.first().ok_or("no endpoints")?, method, request)
    }

    /// The endpoints of the members that currently have the role `at`.
    pub fn endpoints_at(&self, at: Target) -> Result<Vec<String>> {
        if self.endpoints.len() < 2 {
            return Ok(self.endpoints.clone());
        }
        let (mut leaders, mut followers) = (Vec::new(), Vec::new());
        for endpoint in &self.endpoints {
            let status: StatusResponse = call(endpoint, STATUS, &StatusRequest {})?;
            let leads = status.header.is_some_and(|header| header.member_id == status.leader);
            if leads { &mut leaders } else { &mut followers }.push(endpoint.clone());
        }
        match at {
            Target::All => Ok([leaders, followers].concat()),
            Target::Leader if leaders.is_empty() => Err(format!("no endpoint of {} is the leader", self.name).into()),
            Target::Leader => Ok(leaders),
            Target::Follower => Ok(followers.into_iter().take(1).collect()),
        }
    }

    /// Waits until every endpoint has served a read, or a member has exited.
    fn first_read(&mut self) -> Result<()> {
        let mut exited = || self.members.iter_mut().find_map(|member| member.process.as_mut()?.0.exit_status().map(|_| member.log.clone()));
        for endpoint in &self.endpoints {
            let attempt = async || match exited() {
                None => within(ATTEMPT_LIMIT, "read", read_once(endpoint)).await.map(|()| None),
                log => Ok(log),
            };
            match block_on(retry(START_LIMIT, POLL, attempt)) {
                Ok(None) => {}
                Ok(Some(log)) => return Err(format!("{} exited early:\n{}", self.name, log_tail(&read_log(&log))).into()),
                Err(error) => return Err(format!("{} at {endpoint} does not respond: {error}", self.name).into()),
            }
        }
        Ok(())
    }
}

async fn read_once(endpoint: &str) -> Result<()> {
    let mut channel = Channel::connect(endpoint).await?;
    let method = channel.method(RANGE);
    channel.unary(&method, Stamp::get(false).fill(&mut BytesMut::new(), 0, 0, 0)).await.map(drop)
}
