//! The two compared servers: starting, stopping and measuring them.
//!
//! A [`Cluster`] is one side of the comparison: one or three members of one program, started with etcd's flags on free loopback ports with
//! an empty directory each, or the endpoints of an external server. Its resource usage is read from `/proc`: CPU time of all threads,
//! resident memory, bytes written to the disk.
//!
//! All started processes are killed with the harness: on drop, and on SIGINT and SIGTERM (see [`exit_on_signals`]).
//!
//! Caveats: a server's written bytes are read from its disk's counter after a sync, so other activity on the machine inflates them. (The
//! kernel's count for a process, `write_bytes`, is used only for external servers: it adds a whole folio of the page cache, up to a
//! megabyte, when one byte of that folio becomes dirty.)

use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use bytes::BytesMut;
use futures_util::future::join_all;
use harness::gate::Gate;
use harness::load::directory_bytes;
use harness::{Member, Process, Usage, log_tail, retry};
use quorate::proto::etcdserverpb::{StatusRequest, StatusResponse};
use rustix::process::Signal;
use tokio::runtime::Runtime;

use crate::machine::device_written;
use crate::requests::{RANGE, STATUS, Stamp};
use crate::rows::Target;
use crate::wire::{Channel, Result, block_on, call, within};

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
pub const QUOTA_BYTES: u64 = 16 << 30;

/// On SIGINT and SIGTERM: removes `dir` and exits with 130, which kills the members.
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
        // A member may create a file meanwhile.
        let _ = (0..10).find(|_| fs::remove_dir_all(&dir).is_ok());
        eprintln!("versus: interrupted");
        std::process::exit(130);
    })?;
    Ok(())
}

/// The arguments for A or B. The binary and the flags are used only if there are no endpoints.
pub struct Side {
    pub binary: PathBuf,
    pub flags: Vec<String>,
    pub endpoints: Vec<String>,
    pub pids: Vec<u32>,
    /// If set, each member gets a file system of this size. Needs root.
    pub disk_bytes: Option<u64>,
}

/// One side of the comparison, running and responding.
#[derive(Default)]
pub struct Cluster {
    pub name: String,
    pub endpoints: Vec<String>,
    /// The processes to measure. Empty for endpoints without process ids: then CPU time, memory and bytes are unknown.
    pub pids: Vec<u32>,
    /// The members, if the harness has started them, and the directory that contains theirs.
    own: Option<(harness::Cluster, PathBuf)>,
    /// Set when the member runs in this process and is called directly.
    pub direct: Option<quorate::Client>,
    pub links: Option<DelayedLinks>,
}

/// A [`Gate`] in front of each of some ports, which holds all bytes back for half a round trip. They share the cores with the servers.
pub struct DelayedLinks {
    gates: Vec<Gate>,
    _runtime: Runtime,
}

impl DelayedLinks {
    pub fn start(ports: &[u16]) -> Result<DelayedLinks> {
        let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build()?;
        let gates = runtime.block_on(join_all(ports.iter().map(|port| Gate::new(([127, 0, 0, 1], *port).into()))));
        Ok(DelayedLinks { gates, _runtime: runtime })
    }

    pub fn urls(&self) -> Vec<String> {
        self.gates.iter().map(Gate::url).collect()
    }

    pub fn set_round_trip(&self, round_trip: Duration) {
        self.gates.iter().for_each(|gate| gate.change(0, |flows| flows.iter_mut().for_each(|flow| flow.delay = round_trip / 2)));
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
    /// through [`DelayedLinks`].
    pub fn start(name: &str, side: &Side, size: usize, is_proxied: bool, parent: &Path) -> Result<Self> {
        let builder = harness::Cluster::builder(&side.binary).parent_dir(parent).size(size).flag("--log-level=error");
        let builder = builder.flag(format!("--quota-backend-bytes={QUOTA_BYTES}"));
        let mut members = side.flags.iter().fold(builder, harness::Builder::flag).build();
        if let Some(bytes) = side.disk_bytes {
            members.iter_mut().try_for_each(|member| member.mount_disk(bytes))?;
        }
        let peer_ports: Vec<u16> = members.iter().map(|member| member.peer_port).collect();
        let links = is_proxied.then(|| DelayedLinks::start(&peer_ports)).transpose()?;
        links.iter().for_each(|links| members.advertise(links.urls()));
        let endpoints = members.iter().map(Member::url).collect();
        let mut cluster = Self { name: name.into(), endpoints, own: Some((members, parent.into())), links, ..Self::default() };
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
        self.own.is_some()
    }

    fn members(&self) -> &[Member] {
        self.own.as_ref().map_or(&[], |(members, _)| members)
    }

    /// Starts the members on their existing data; returns the time until every member has served a linearizable read.
    pub fn run(&mut self) -> Result<Duration> {
        let began = Instant::now();
        self.own.iter_mut().flat_map(|(members, _)| members.iter_mut()).for_each(Member::spawn);
        self.pids = self.members().iter().map(|member| member.process().id()).collect();
        self.first_read()?;
        Ok(began.elapsed())
    }

    /// Stops a single member with SIGSTOP, if the harness has started it, until the returned guard is dropped. A cluster of several members
    /// keeps running, because it would hold an election when resumed.
    pub fn pause(&self) -> Option<Paused<'_>> {
        let [member] = self.members() else { return None };
        member.process().signal(Signal::STOP);
        Some(Paused(member.process()))
    }

    /// Asks the members to stop, or kills them, and waits until they have exited.
    pub fn stop(&mut self, signal: Signal) -> Result<()> {
        self.members().iter().for_each(|member| member.process().signal(signal));
        for member in self.own.iter_mut().flat_map(|(members, _)| members.iter_mut()) {
            let _ = block_on(retry(STOP_LIMIT, POLL, async || Ok(member.exited().ok_or("running")?)));
            member.kill();
        }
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
        let written = self.own.as_ref().and_then(|(_, parent)| device_written(parent));
        Some(Usage { written_mb: written.map_or(usage.written_mb, |bytes| bytes / 1e6), ..usage })
    }

    /// The disk usage of the members' data directories; `None` for external members.
    pub fn disk_bytes(&self) -> Option<f64> {
        self.is_own().then(|| self.members().iter().map(|member| directory_bytes(member.data_dir()) as f64).sum())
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
        let mut exited = || self.own.as_mut()?.0.iter_mut().find_map(|member| member.exited().map(|_| member.log()));
        for endpoint in &self.endpoints {
            let attempt = async || match exited() {
                None => within(ATTEMPT_LIMIT, "read", read_once(endpoint)).await.map(|()| None),
                log => Ok(log),
            };
            match block_on(retry(START_LIMIT, POLL, attempt)) {
                Ok(None) => {}
                Ok(Some(log)) => return Err(format!("{} exited early:\n{}", self.name, log_tail(&log)).into()),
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

#[cfg(test)]
#[allow(unused)] // See main.rs.
mod tests {
    use std::io::{Read, Write};
    use std::net::{TcpListener, TcpStream};

    use super::*;

    #[test]
    fn proxy_delays_both_directions() {
        let (listener, round_trip) = (TcpListener::bind("127.0.0.1:0").unwrap(), Duration::from_millis(40));
        let proxies = DelayedLinks::start(&[listener.local_addr().unwrap().port()]).unwrap();
        proxies.set_round_trip(round_trip);
        let (mut caller, began, mut byte) = (TcpStream::connect(&proxies.urls()[0]["http://".len()..]).unwrap(), Instant::now(), [0]);
        caller.write_all(b"a").unwrap();
        let (mut member, _) = listener.accept().unwrap();
        member.read_exact(&mut byte).unwrap();
        member.write_all(&[byte[0] + 1]).unwrap();
        caller.read_exact(&mut byte).unwrap();
        assert_eq!(byte, *b"b");
        assert!(began.elapsed() >= round_trip);
    }
}
