//! Behaviour far beyond the usual data size: `cargo bench --bench sizes -- --etcd PATH`.
//!
//! Each row runs on a new member once at the usual size and once at the large size; etcd runs the large size too. Growth is the member's
//! CPU time per item at the large size divided by that at the usual size: a value well above 1 means superlinear cost.
#![forbid(unsafe_code)]

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{Duration, Instant};

use futures_util::{StreamExt, TryStreamExt, stream};
use harness::bench::{self, Result, fill, key};
use harness::build::put;
use harness::{Cluster, Member, Usage};
use quorate::proto::etcdserverpb::kv_client::KvClient;
use quorate::proto::etcdserverpb::lease_client::LeaseClient;
use quorate::proto::etcdserverpb::watch_client::WatchClient;
use quorate::proto::etcdserverpb::watch_request::RequestUnion;
use quorate::proto::etcdserverpb::{CompactionRequest, LeaseGrantRequest, RangeRequest, WatchCreateRequest, WatchRequest};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// Measures a member far beyond the usual data size. Needs at least one option.
#[derive(clap::Parser)]
#[group(required = true, multiple = true)]
struct Args {
    /// The etcd binary to compare with
    #[arg(long)]
    etcd: Option<PathBuf>,
    /// Comma-separated rows [default: all]
    #[arg(long, value_delimiter = ',', value_parser = ROWS.map(|(name, ..)| name))]
    rows: Vec<String>,
    /// The quorate binary to measure
    #[arg(long, default_value = env!("CARGO_BIN_EXE_quorate"))]
    quorate: PathBuf,
    /// Timeout of each measurement
    #[arg(long, default_value_t = 600)]
    seconds: u64,
}

/// Each row's name, its usual number of items, and its large number of items.
const ROWS: [(&str, usize, usize); 7] = [
    ("keys", 100_000, 10_000_000),
    ("history", 100_000, 1_000_000),
    ("connections", 1000, 10_000),
    ("leases", 10_000, 1_000_000),
    ("watches", 1000, 100_000),
    ("range", 20_000, 200_000),
    ("data", 200_000, 2_000_000),
];

/// Requests in flight.
const AT_ONCE: usize = 500;

/// Bytes of a value in the rows `range` and `data`.
const LARGE_VALUE: usize = 10_000;

fn main() -> ExitCode {
    bench::main("sizes", async |args: Args| {
        let files = getrlimit(Resource::Nofile);
        setrlimit(Resource::Nofile, Rlimit { current: files.maximum, ..files })?;
        let (quorate, limit) = (&args.quorate, Duration::from_secs(args.seconds));
        println!("| row | items | usual | large | growth | etcd, large |\n|---|---|---|---|---|---|");
        let mut failures = Vec::new();
        for (row, usual, large) in ROWS.into_iter().filter(|(row, ..)| args.rows.is_empty() || args.rows.iter().any(|wanted| wanted == row))
        {
            let (small, great) = (measure(quorate, row, usual, limit).await, measure(quorate, row, large, limit).await);
            let growth = match (&small, &great) {
                (Ok((_, small)), Ok((_, great))) => format!("{:.1}", (great.cpu_s / large as f64) / (small.cpu_s / usual as f64)),
                _ => String::new(),
            };
            let etcd = match &args.etcd {
                Some(etcd) => cell(&measure(etcd, row, large, limit).await),
                None => String::new(),
            };
            println!("| {row} | {usual}, {large} | {} | {} | {growth} | {etcd} |", cell(&small), cell(&great));
            failures.extend([small.err(), great.err()].into_iter().flatten().map(|error| format!("{row}: {error}")));
        }
        // Failures of etcd are results, not errors.
        if failures.is_empty() { Ok(()) } else { Err(failures.join("\n").into()) }
    })
}

/// Formats a table cell: the measurement, or the beginning of the error message.
fn cell(measured: &Result<(f64, Usage)>) -> String {
    match measured {
        Ok((time, used)) => format!("{time:.1} s, {:.0} MB", used.peak_mb),
        Err(error) => format!("{:.60}", error.to_string().replace(['\n', '|'], " ")),
    }
}

/// The seconds that a new member takes for a row, and its resource usage.
async fn measure(binary: &Path, row: &str, items: usize, limit: Duration) -> Result<(f64, Usage)> {
    let builder = Cluster::builder(binary).parent_dir(env!("CARGO_TARGET_TMPDIR")).size(1).flag("--log-level=error");
    let cluster = builder.flag("--quota-backend-bytes=60000000000").start().await;
    let member = &cluster[0];
    // Let the startup work finish.
    tokio::time::sleep(Duration::from_secs(1)).await;
    let pid = member.process().id();
    let (before, began) = (Usage::of(pid)?, Instant::now());
    tokio::time::timeout(limit, work(member, row, items)).await.map_err(|_| format!("not within {limit:?}"))??;
    Ok((began.elapsed().as_secs_f64(), Usage::of(pid)?.since(before)))
}

async fn work(member: &Member, row: &str, items: usize) -> Result<()> {
    let channel = member.client().channel();
    let kv = || KvClient::new(channel.clone()).max_decoding_message_size(usize::MAX);
    let get = async |number| expect(kv().range(RangeRequest { key: key(number), ..Default::default() }).await?.into_inner().kvs.len(), 1);
    match row {
        "keys" | "data" => {
            fill(channel.clone(), items, if row == "keys" { 100 } else { LARGE_VALUE }).await?;
            each(items / 100, |number| get(number * 100)).await?;
        }
        "history" => {
            each(items, async |_| Ok(kv().put(put("key", "v")).await.map(drop)?)).await?;
            kv().compact(CompactionRequest { revision: items as i64, physical: true }).await?;
        }
        "connections" => {
            let open: Vec<_> = (0..items).map(|_| member.client().reconnect().channel()).collect();
            each(items, async |number| Ok(KvClient::new(open[number].clone()).put(put("key", "v")).await.map(drop)?)).await?;
        }
        "leases" => {
            let grant = LeaseGrantRequest { id: 0, ttl: 3600 };
            each(items, async |_| Ok(LeaseClient::new(channel.clone()).lease_grant(grant).await.map(drop)?)).await?;
        }
        "watches" => {
            let create = |number| RequestUnion::CreateRequest(WatchCreateRequest { key: key(number), ..Default::default() });
            let requests = stream::iter(0..items).map(move |number| WatchRequest { request_union: Some(create(number)) });
            let mut responses = WatchClient::new(channel.clone()).watch(requests.chain(stream::pending())).await?.into_inner();
            let mut events = async || responses.by_ref().take(items).try_fold(0, async |sum, next| Ok(sum + next.events.len())).await;
            expect(events().await?, 0)?;
            let (filled, events) = tokio::join!(fill(channel.clone(), items, 100), events());
            filled.and(expect(events?, items))?;
        }
        _ => {
            fill(channel.clone(), items, LARGE_VALUE).await?;
            let all = RangeRequest { key: key(0), range_end: key(items), ..Default::default() };
            expect(kv().range(all).await?.into_inner().kvs.len(), items)?;
        }
    }
    Ok(())
}

async fn each<F: Future<Output = Result<()>>>(items: usize, work: impl Fn(usize) -> F) -> Result<()> {
    stream::iter(0..items).map(Ok).try_for_each_concurrent(AT_ONCE, work).await
}

fn expect(found: usize, expected: usize) -> Result<()> {
    if found == expected { Ok(()) } else { Err(format!("{found} items instead of {expected}").into()) }
}
