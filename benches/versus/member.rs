//! The two compared servers: starting and measuring them.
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
use std::time::Duration;

use bytes::BytesMut;
use harness::load::directory_bytes;
use harness::{Member, Process, Usage, log_tail, retry};
use quorate::proto::etcdserverpb::{StatusRequest, StatusResponse};
use rustix::process::Signal;

use crate::machine::device_written;
use crate::requests::{RANGE, STATUS, Stamp};
use crate::rows::Target;
use crate::wire::{Channel, Result, block_on, call, within};

/// Time limit for a member's first response; when it expires, the start fails.
const START_LIMIT: Duration = Duration::from_secs(60);
/// Interval of attempts to reach a starting server.
const POLL: Duration = Duration::from_millis(10);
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
pub struct Cluster {
    pub name: String,
    pub endpoints: Vec<String>,
    /// The processes to measure. Empty for endpoints without process ids: then CPU time, memory and bytes are unknown.
    pub pids: Vec<u32>,
    /// The members, if the harness has started them, and the directory that contains theirs.
    own: Option<(harness::Cluster, PathBuf)>,
}

/// A guard for a member that is suspended with SIGSTOP, so that its deferred work happens, and is counted, in its own rounds.
pub struct Paused<'a>(&'a Process);

impl Drop for Paused<'_> {
    fn drop(&mut self) {
        self.0.signal(Signal::CONT);
    }
}

impl Cluster {
    /// Starts `size` new members in a new directory below `parent` and waits until they respond.
    pub fn start(name: &str, side: &Side, size: usize, parent: &Path) -> Result<Self> {
        let builder = harness::Cluster::builder(&side.binary).parent_dir(parent).size(size).flag("--log-level=error");
        let builder = builder.flag(format!("--quota-backend-bytes={QUOTA_BYTES}"));
        let mut members = side.flags.iter().fold(builder, harness::Builder::flag).build();
        if let Some(bytes) = side.disk_bytes {
            members.iter_mut().try_for_each(|member| member.mount_disk(bytes))?;
        }
        members.iter_mut().for_each(Member::spawn);

        let endpoints = members.iter().map(Member::url).collect();
        let pids = members.iter().map(|member| member.process().id()).collect();
        let mut cluster = Self { name: name.into(), endpoints, pids, own: Some((members, parent.into())) };
        cluster.first_read()?;
        Ok(cluster)
    }

    /// Uses external members, and the ids of their processes if they are to be measured.
    pub fn join(name: &str, endpoints: &[String], pids: &[u32]) -> Result<Self> {
        let mut cluster = Self { name: name.into(), endpoints: endpoints.into(), pids: pids.into(), own: None };
        cluster.first_read()?;
        Ok(cluster)
    }

    /// Whether the harness started the members.
    pub fn is_own(&self) -> bool {
        self.own.is_some()
    }

    fn members(&self) -> &[Member] {
        self.own.as_ref().map_or(&[], |(members, _)| members)
    }

    /// Stops a single member with SIGSTOP, if the harness has started it, until the returned guard is dropped. A cluster of several members
    /// keeps running, because it would hold an election when resumed.
    pub fn pause(&self) -> Option<Paused<'_>> {
        let [member] = self.members() else { return None };
        member.process().signal(Signal::STOP);
        Some(Paused(member.process()))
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
