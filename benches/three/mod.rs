//! Three members as processes, for benches that compare clusters: quorate's or etcd's, on loopback, with their data on one disk.

use std::collections::BTreeMap;
use std::fs::File;
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitCode, Stdio};
use std::time::{Duration, Instant};

use quorate::proto::etcdserverpb::kv_client::KvClient;
use quorate::proto::etcdserverpb::maintenance_client::MaintenanceClient;
use quorate::proto::etcdserverpb::request_op::Request;
use quorate::proto::etcdserverpb::{PutRequest, RequestOp, StatusRequest, StatusResponse, TxnRequest};
use tempfile::TempDir;
use tokio::task::JoinSet;
use tokio::time::timeout;
use tonic::transport::{Channel, Endpoint};

pub const MEMBERS: usize = 3;

/// Time limit of every wait; when it expires, the run is aborted.
pub const LIMIT: Duration = Duration::from_secs(60);

/// Time limit of one request in a wait that retries.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(3);

/// Puts in one Txn, and concurrent Txns, to load the keys quickly.
const KEYS_AT_ONCE: usize = 100;
const TXNS: usize = 8;

pub type Result<T> = std::result::Result<T, Box<dyn std::error::Error + Send + Sync>>;

/// A bench's main function: prints the usage if there is nothing to run, and returns the exit code. An interrupt cancels the work and kills
/// all started processes.
pub fn main<A>(name: &str, usage: &str, args: Result<Option<A>>, work: impl AsyncFnOnce(A) -> Result<()>) -> ExitCode {
    let run = async || {
        let Some(args) = args? else {
            print!("{usage}");
            return Ok(());
        };
        tokio::select! {
            done = work(args) => done,
            // The guards kill all started processes.
            _ = tokio::signal::ctrl_c() => Err("interrupted".into()),
        }
    };
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build();
    match runtime.map_err(Into::into).and_then(|runtime| runtime.block_on(run())) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("{name}: {error}");
            ExitCode::FAILURE
        }
    }
}

/// The arguments as flags with their values.
pub fn flags(known: &[&str]) -> Result<BTreeMap<String, String>> {
    let args: Vec<String> = std::env::args().skip(1).filter(|arg| arg != "--bench").collect();
    let pairs = args.chunks(2).map(|pair| match pair {
        [name, value] if known.contains(&name.as_str()) => Ok((name.clone(), value.clone())),
        _ => Err(format!("{}: unknown, or its value is missing", pair[0]).into()),
    });
    pairs.collect()
}

pub struct Cluster {
    pub members: Vec<Member>,
    /// Declared after the members, so that it is dropped after them.
    #[allow(dead_code, reason = "kept for its drop")]
    dir: TempDir,
}

pub struct Member {
    binary: PathBuf,
    args: Vec<String>,
    log: PathBuf,
    pub url: String,
    pub process: Option<Guard>,
}

/// A process that is killed on drop.
pub struct Guard(pub Child);

impl Drop for Guard {
    fn drop(&mut self) {
        // An error means that it has already exited.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

impl Cluster {
    pub async fn start(binary: &Path, parent: &Path, flags: Vec<String>) -> Result<Cluster> {
        Cluster::start_of(MEMBERS, binary, parent, flags).await
    }

    pub async fn start_of(size: usize, binary: &Path, parent: &Path, flags: Vec<String>) -> Result<Cluster> {
        let dir = tempfile::Builder::new().prefix("three-").tempdir_in(parent)?;
        // All listeners are kept until every port is known, so that no port is used twice.
        let listeners = (0..2 * size).map(|_| TcpListener::bind("127.0.0.1:0")).collect::<std::io::Result<Vec<_>>>()?;
        let urls = listeners.iter().map(|listener| Ok(format!("http://{}", listener.local_addr()?))).collect::<Result<Vec<_>>>()?;
        drop(listeners);
        let (clients, peers) = urls.split_at(size);
        let all: Vec<String> = peers.iter().enumerate().map(|(at, url)| format!("m{at}={url}")).collect();
        let mut members = Vec::new();
        for (at, (client, peer)) in clients.iter().zip(peers).enumerate() {
            let mut args = vec![
                format!("--name=m{at}"),
                format!("--data-dir={}", dir.path().join(format!("m{at}")).display()),
                format!("--listen-client-urls={client}"),
                format!("--advertise-client-urls={client}"),
                format!("--listen-peer-urls={peer}"),
                format!("--initial-advertise-peer-urls={peer}"),
                format!("--initial-cluster={}", all.join(",")),
                "--log-level=error".to_owned(),
            ];
            args.extend(flags.iter().cloned());
            let log = dir.path().join(format!("m{at}.log"));
            members.push(Member { binary: binary.to_owned(), args, log, url: client.clone(), process: None });
        }
        let mut cluster = Cluster { members, dir };
        for member in &mut cluster.members {
            member.start()?;
        }
        cluster.all_answer().await?;
        Ok(cluster)
    }

    /// Waits until each member accepts a write.
    pub async fn all_answer(&self) -> Result<()> {
        let began = Instant::now();
        for member in &self.members {
            loop {
                let mut kv = KvClient::new(member.channel()?);
                match timeout(ATTEMPT_TIMEOUT, kv.put(put("ready"))).await {
                    Ok(Ok(_)) => break,
                    other if began.elapsed() > LIMIT => {
                        return Err(format!("{} does not respond: {other:?}: {}", member.url, self.logs()).into());
                    }
                    _ => tokio::time::sleep(Duration::from_millis(50)).await,
                }
            }
        }
        Ok(())
    }

    /// The leader, once all members agree on it.
    pub async fn leader(&self) -> Result<usize> {
        let began = Instant::now();
        loop {
            let mut statuses = Vec::new();
            for member in &self.members {
                let status = member.status().await?;
                statuses.push((status.header.map_or(0, |header| header.member_id), status.leader));
            }
            let (_, leader) = statuses[0];
            let found = statuses.iter().position(|(id, _)| *id == leader);
            match found.filter(|_| statuses.iter().all(|(_, other)| *other == leader)) {
                Some(leader) => return Ok(leader),
                None if began.elapsed() > LIMIT => return Err(format!("no leader: {statuses:x?}").into()),
                None => tokio::time::sleep(Duration::from_millis(50)).await,
            }
        }
    }

    pub async fn version(&self) -> Result<String> {
        let output = Command::new(&self.members[0].binary).arg("--version").output()?;
        let text = String::from_utf8_lossy(&output.stdout).into_owned();
        // Quorate prints its own version in the second line, and the etcd version that it is compatible with in the first line; etcd prints
        // one line.
        let line = text.lines().find(|line| line.starts_with("quorate")).or(text.lines().next()).unwrap_or_default();
        Ok(line.rsplit(' ').next().unwrap_or_default().to_owned())
    }

    /// The last lines of all logs, for an error.
    pub fn logs(&self) -> String {
        const LINES: usize = 8;
        let mut text = String::new();
        for member in &self.members {
            let log = std::fs::read_to_string(&member.log).unwrap_or_default();
            let lines: Vec<&str> = log.lines().collect();
            text += &format!("\n  {}:\n    {}", member.url, lines[lines.len().saturating_sub(LINES)..].join("\n    "));
        }
        text
    }
}

impl Member {
    pub fn start(&mut self) -> Result<()> {
        let log = File::options().create(true).append(true).open(&self.log)?;
        let mut command = Command::new(&self.binary);
        command.env_clear().args(&self.args).stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
        self.process = Some(Guard(command.spawn().map_err(|error| format!("{}: {error}", self.binary.display()))?));
        Ok(())
    }

    pub fn channel(&self) -> Result<Channel> {
        Ok(Endpoint::from_shared(self.url.clone())?.connect_timeout(ATTEMPT_TIMEOUT).connect_lazy())
    }

    pub async fn status(&self) -> Result<StatusResponse> {
        Ok(timeout(ATTEMPT_TIMEOUT, MaintenanceClient::new(self.channel()?).status(StatusRequest {})).await??.into_inner())
    }
}

/// A put of one key.
pub fn put(value: &'static str) -> PutRequest {
    PutRequest { key: "three".into(), value: value.into(), ..Default::default() }
}

/// Writes `keys` keys below `key/`.
pub async fn fill(channel: Channel, keys: usize, value_bytes: usize) -> Result<()> {
    let kv = KvClient::new(channel);
    let mut txns: JoinSet<Result<()>> = JoinSet::new();
    for first in (0..keys).step_by(KEYS_AT_ONCE) {
        if txns.len() >= TXNS
            && let Some(done) = txns.join_next().await
        {
            done??;
        }
        let value = bytes::Bytes::from(vec![b'v'; value_bytes]);
        let puts = (first..keys.min(first + KEYS_AT_ONCE)).map(|number| {
            let put = PutRequest { key: key(number), value: value.clone(), ..Default::default() };
            RequestOp { request: Some(Request::RequestPut(put)) }
        });
        let txn = TxnRequest { success: puts.collect(), ..Default::default() };
        let mut kv = kv.clone();
        txns.spawn(async move {
            kv.txn(txn).await?;
            Ok(())
        });
    }
    while let Some(done) = txns.join_next().await {
        done??;
    }
    Ok(())
}

/// One of the keys that [`fill`] writes.
pub fn key(number: usize) -> bytes::Bytes {
    format!("key/{number:012}").into()
}
