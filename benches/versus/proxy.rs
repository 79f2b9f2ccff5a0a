//! Each side behind its own `grpc-proxy`: watches while their member dies, lease renewals over a delayed link, and the memory of a mirror.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use futures_util::{StreamExt, TryStreamExt, stream};
use harness::bench::percentile;
use harness::ports::{free_port, url};
use harness::{Process, Usage, http1, log_tail, read_log, retry};
use quorate::Client;
use quorate::client::RemoteOptions;
use quorate::proto::etcdserverpb::lease_client::LeaseClient;
use quorate::proto::etcdserverpb::watch_client::WatchClient;
use quorate::proto::etcdserverpb::watch_request::RequestUnion;
use quorate::proto::etcdserverpb::{LeaseKeepAliveRequest, PutRequest, TxnRequest, WatchCreateRequest, WatchRequest};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};
use tokio::task::JoinSet;

use crate::args::Args;
use crate::member::{Cluster, DelayedLinks, Side};
use crate::rows::PROXY_ROWS;
use crate::wire::{Result, block_on};

pub const INTRO: &str = "Each side has its own proxy. Watches: three members, of which the follower with the watches is killed; then each \
    watched key is written. Medians over the rounds. Mirrors: the peak resident memory beyond that of a proxy with an empty mirror.";

const TIMEOUT: Duration = Duration::from_secs(300);
const POLL: Duration = Duration::from_millis(5);

const WATCHES: usize = 5000;
const WATCH_STREAMS: usize = 4;

const LEASES: usize = 10_000;
const LEASE_TTL: Duration = Duration::from_secs(10);
const LEASE_ROUND_TRIP: Duration = Duration::from_millis(10);

const MIRROR_BYTES: usize = 64 << 20;

const KEY_BYTES: usize = 18;

/// One measured value of B, with that of A if there is one, and its limit.
pub struct Figure {
    title: String,
    unit: &'static str,
    a: Option<f64>,
    b: f64,
    must: f64,
}

impl Figure {
    pub fn cells(&self) -> String {
        let show = |value: f64| if self.unit == "s" { format!("{value:.2} s") } else { format!("{value:.0} {}", self.unit) };
        let reached = if self.b <= self.must { "yes" } else { "**no**" };
        format!("{} | {} | {} | at most {} | {reached}", self.title, self.a.map_or(String::new(), show), show(self.b), show(self.must))
    }

    pub fn json(&self) -> Value {
        json!({ "title": self.title, "unit": self.unit, "a": self.a, "b": self.b, "must": self.must })
    }
}

/// Measures the selected rows. A quick run has a tenth of the watches, leases and bytes.
pub fn run(args: &Args) -> Result<Vec<Figure>> {
    let [watches, leases, mirror] = PROXY_ROWS.map(|row| args.wants(row));
    let scale = if args.is_quick { 10 } else { 1 };
    let mut figures = Vec::new();
    if watches {
        figures.extend(watch_figures(args, WATCHES / scale)?);
    }
    if leases {
        let count = LEASES / scale;
        let title = format!("{count} leases of {LEASE_TTL:?} on one stream, at a round trip of {LEASE_ROUND_TRIP:?}");
        // The limit does not depend on A, whose proxy sometimes drops the stream.
        let a = expired_leases(&args.side(0), count, &args.dir).inspect_err(|error| eprintln!("no figure for A: {error}")).ok();
        figures.push(Figure { title, unit: "expired", a, b: expired_leases(&args.side(1), count, &args.dir)?, must: 0.0 });
    }
    if mirror {
        for value_bytes in [16, 1000, 100_000] {
            figures.extend(mirror_figures(&args.side(1), MIRROR_BYTES / scale, value_bytes, &args.dir)?);
        }
    }
    Ok(figures)
}

struct GrpcProxy {
    url: String,
    log: PathBuf,
    process: Process,
}

impl GrpcProxy {
    /// Starts a proxy with its files in `home`, and waits until it forwards a read.
    async fn start(side: &Side, endpoints: &[String], home: &Path, flags: &[String]) -> Result<GrpcProxy> {
        let port = free_port();
        let log = home.join(format!("proxy-{port}.log"));
        let mut command = Process::command(&side.binary);
        let address = format!("127.0.0.1:{port}");
        // etcd's proxy connects to its own advertised address.
        command.args([
            "grpc-proxy",
            "start",
            "--endpoints",
            &endpoints.join(","),
            "--listen-addr",
            &address,
            "--advertise-client-url",
            &address,
        ]);
        command.arg("--data-dir").arg(home.join("proxy")).args(flags);
        let proxy = GrpcProxy { url: url(port), process: Process::logged(&mut command, &log), log };
        let client = client(&proxy.url)?;
        retry(TIMEOUT, POLL, async || client.get("ready").await).await?;
        Ok(proxy)
    }

    fn peak_mb(&self) -> Result<f64> {
        Ok(Usage::of(self.process.id())?.peak_mb)
    }
}

fn client(endpoint: &str) -> Result<Client> {
    Ok(Client::remote(endpoint, RemoteOptions::default())?)
}

/// Keys whose order differs from that of their numbers.
fn key(number: usize) -> String {
    format!("k/{:016x}", (number as u64).wrapping_mul(0x9e37_79b9_7f4a_7c15))
}

async fn write_keys(client: &Client, count: usize, value_bytes: usize) -> Result<()> {
    let value = vec![b'v'; value_bytes];
    let batch = (1_000_000 / value_bytes).min(125);
    for first in (0..count).step_by(batch) {
        let txn = (first..count.min(first + batch)).fold(TxnRequest::new(), |txn, number| txn.then(PutRequest::new(key(number), &value)));
        let _ = client.txn(txn).await?;
    }
    Ok(())
}

async fn until(expectation: &str, condition: impl Fn() -> bool) -> Result<()> {
    Ok(retry(TIMEOUT, POLL, async || condition().then_some(()).ok_or_else(|| format!("timed out waiting until {expectation}"))).await?)
}

fn watch_figures(args: &Args, count: usize) -> Result<Vec<Figure>> {
    let mut rounds = Vec::new();
    for _ in 0..args.rounds {
        let measure = |side, count| lose_member(&args.side(side), count, &args.dir);
        rounds.push([measure(0, count)?, measure(1, count)?, measure(1, 10 * count)?]);
    }
    let mut figures = Vec::new();
    for (index, name) in ["CPU time of the other members", "time until all events have arrived"].into_iter().enumerate() {
        let [a, b, tenfold] = [0, 1, 2].map(|run| percentile(&rounds.iter().map(|round| round[run][index]).collect::<Vec<_>>(), 50));
        figures.push(Figure { title: format!("{count} watches: {name}"), unit: "s", a: Some(a), b, must: a });
        figures.push(Figure { title: format!("{} watches: {name}", 10 * count), unit: "s", a: None, b: tenfold, must: 15.0 * b });
    }
    Ok(figures)
}

/// Returns the seconds of CPU time at the other members, and the seconds until all events have arrived.
fn lose_member(side: &Side, count: usize, dir: &Path) -> Result<[f64; 2]> {
    let cluster = Cluster::start("the cluster", side, 3, false, dir)?;
    let home = tempfile::tempdir_in(dir)?;
    block_on(async {
        let proxy = GrpcProxy::start(side, &cluster.endpoints, home.path(), &[]).await?;
        let created = Arc::new(AtomicUsize::new(0));
        let events = Arc::new(AtomicUsize::new(0));
        let mut readers = JoinSet::new();
        for first in 0..WATCH_STREAMS {
            let create = |number| WatchRequest { request_union: Some(RequestUnion::CreateRequest(WatchCreateRequest::key(key(number)))) };
            let requests: Vec<_> = (first..count).step_by(WATCH_STREAMS).map(create).collect();
            let channel = tonic::transport::Endpoint::from_shared(proxy.url.clone())?.connect().await?;
            let mut responses = WatchClient::new(channel).watch(stream::iter(requests).chain(stream::pending())).await?.into_inner();
            let created = created.clone();
            let events = events.clone();
            readers.spawn(async move {
                while let Ok(Some(response)) = responses.message().await {
                    created.fetch_add(usize::from(response.created && !response.canceled), Ordering::Relaxed);
                    events.fetch_add(response.events.len(), Ordering::Relaxed);
                }
            });
        }
        until("the watches are created", || created.load(Ordering::Relaxed) == count).await?;
        let victim = (0..3).max_by_key(|member| watchers_at(&cluster.endpoints[*member])).ok_or("no members")?;
        let survivor = client(&cluster.endpoints[(victim + 1) % 3])?;
        let status = survivor.member_status().await?;
        let new_leader = status.header.ok_or("no header")?.member_id;
        if status.leader != new_leader {
            Client::remote(cluster.endpoints.join(","), RemoteOptions::default())?.move_leader(new_leader).await?;
        }
        write_keys(&survivor, count, 1).await?;
        until("the first events arrive", || events.load(Ordering::Relaxed) == count).await?;
        if watchers_at(&cluster.endpoints[victim]) < count / WATCH_STREAMS {
            return Err("the member to kill does not have the watches".into());
        }

        let others = [1, 2].map(|offset| cluster.pids[(victim + offset) % 3]);
        let before = Usage::of_all(&others)?;
        let began = Instant::now();
        kill_process(Pid::from_raw(cluster.pids[victim].try_into()?).ok_or("no process")?, Signal::KILL)?;
        write_keys(&survivor, count, 1).await?;
        until("all events arrive", || events.load(Ordering::Relaxed) >= 2 * count).await?;
        Ok([Usage::of_all(&others)?.since(before).cpu_s, began.elapsed().as_secs_f64()])
    })
}

fn watchers_at(endpoint: &str) -> usize {
    let metrics =
        http1::request(endpoint, "GET /metrics HTTP/1.0\r\nHost: localhost", "").map(|response| response.body).unwrap_or_default();
    metrics.lines().find_map(|line| line.strip_prefix("etcd_debugging_mvcc_watcher_total ")?.parse().ok()).unwrap_or(0)
}

/// Renews all leases three times per TTL on one stream, as etcd's client does, and returns how many have expired after 2.5 TTLs.
fn expired_leases(side: &Side, count: usize, dir: &Path) -> Result<f64> {
    let cluster = Cluster::start("the member", side, 1, false, dir)?;
    let home = tempfile::tempdir_in(dir)?;
    let link = DelayedLinks::start(&[cluster.endpoints[0].parse::<quorate::Url>()?.port().ok_or("no port")?])?;
    link.set_round_trip(LEASE_ROUND_TRIP);
    block_on(async {
        let proxy = GrpcProxy::start(side, &link.urls(), home.path(), &[]).await?;
        let store = client(&cluster.endpoints[0])?;
        let ids = 1..=count as i64;
        let grants = stream::iter(ids.clone()).map(|id| store.lease_grant(id, LEASE_TTL.as_secs() as i64));
        grants.buffered(256).try_for_each(async |_| Ok(())).await?;
        let ticks = stream::unfold(tokio::time::interval(LEASE_TTL / 3), |mut ticks| async move { Some((ticks.tick().await, ticks)) });
        let renewals = ticks.flat_map(move |_| stream::iter(ids.clone().map(|id| LeaseKeepAliveRequest { id })));
        let channel = tonic::transport::Endpoint::from_shared(proxy.url.clone())?.connect().await?;
        let responses = LeaseClient::new(channel).lease_keep_alive(renewals).await?.into_inner();
        let mut reading = std::pin::pin!(responses.try_for_each(async |_| Ok(())));
        if let Ok(ended) = tokio::time::timeout(LEASE_TTL * 5 / 2, &mut reading).await {
            return Err(format!("the stream of renewals has ended: {ended:?}\n{}", log_tail(&read_log(&proxy.log))).into());
        }
        Ok((count - store.leases().await?.len()) as f64)
    })
}

/// Measures a mirror that is filled to 99 % of its limit, and one whose limit is a sixteenth of that.
fn mirror_figures(side: &Side, bytes_max: usize, value_bytes: usize, dir: &Path) -> Result<Vec<Figure>> {
    let cluster = Cluster::start("the member", side, 1, false, dir)?;
    let home = tempfile::tempdir_in(dir)?;
    // As a mirror counts its keys.
    let count = bytes_max * 99 / 100 / ((2 * KEY_BYTES + value_bytes + 160) * 9 / 8);
    block_on(async {
        let store = client(&cluster.endpoints[0])?;
        let start = async |bytes_max: usize| {
            let flags = ["--mirror=k/".into(), format!("--mirror-max-bytes={bytes_max}")];
            GrpcProxy::start(side, &cluster.endpoints, home.path(), &flags).await
        };
        // The marker is the last key, so it is near the end of the file once the mirror is fetched and saved.
        let load = async |marker: &str| {
            store.key("k/z").put(marker).await?;
            let proxy = start(bytes_max).await?;
            until("the mirror is saved", || ends_with_marker(&home.path().join("proxy/mirror/keys"), marker).unwrap_or(false)).await?;
            proxy.peak_mb()
        };
        let empty_mb = load("the empty mirror").await?;
        std::fs::remove_dir_all(home.path().join("proxy"))?;
        write_keys(&store, count, value_bytes).await?;
        let figure = |phase: &str, bytes_max: usize, peak_mb: f64| {
            let title = format!("{count} values of {value_bytes} bytes, limit {:.0} MB: {phase}", bytes_max as f64 / 1e6);
            Figure { title, unit: "MB", a: None, b: peak_mb - empty_mb, must: 2.0 * bytes_max as f64 / 1e6 + 32.0 }
        };
        let first = figure("loading", bytes_max, load("the first start").await?);
        let second = figure("after a restart", bytes_max, load("the second start").await?);
        let limited = start(bytes_max / 16).await?;
        until("the mirror gives up", || read_log(&limited.log).contains("failed to update the mirror")).await?;
        Ok(vec![first, second, figure("too large", bytes_max / 16, limited.peak_mb()?)])
    })
}

fn ends_with_marker(path: &Path, marker: &str) -> std::io::Result<bool> {
    let file = File::open(path)?;
    let mut tail = [0; 512];
    let len = file.read_at(&mut tail, file.metadata()?.len().saturating_sub(512))?;
    Ok(String::from_utf8_lossy(&tail[..len]).contains(marker))
}
