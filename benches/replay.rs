//! The effect on puts of watchers that start at an old revision: `cargo bench --bench replay -- --etcd PATH`.
//!
//! A member has [`HISTORY`] revisions of a hundred keys. One client puts these keys, first alone, and then while [`WATCHERS`] watchers,
//! each on a connection of its own, read everything from revision [`FROM`] on. Their events are counted but not decoded, to leave the cores
//! to the member.
#![forbid(unsafe_code)]

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::future::try_join_all;
use futures_util::{StreamExt, TryStreamExt, stream};
use harness::Cluster;
use harness::bench::{self, Result, key, percentile};
use quorate::proto::etcdserverpb::kv_client::KvClient;
use quorate::proto::etcdserverpb::watch_request::RequestUnion;
use quorate::proto::etcdserverpb::{PutRequest, WatchCreateRequest, WatchRequest};
use tonic::transport::Channel;

/// Measures puts while watchers catch up from an old revision. Needs at least one option.
#[derive(clap::Parser)]
#[group(required = true, multiple = true)]
struct Args {
    /// The etcd binary to compare with
    #[arg(long)]
    etcd: Option<PathBuf>,
    /// The quorate binary to measure
    #[arg(long, default_value = env!("CARGO_BIN_EXE_quorate"))]
    quorate: PathBuf,
    /// Rounds, etcd and quorate in turn
    #[arg(long, default_value_t = 3)]
    rounds: usize,
}

const HISTORY: usize = 75_000;
const FROM: usize = 1000;
const KEYS: usize = 100;
const WATCHERS: usize = 100;

/// The duration of the puts without watchers (`REST`), and their maximum duration with watchers (`LIMIT`).
const REST: Duration = Duration::from_secs(2);
const LIMIT: Duration = Duration::from_secs(20);

/// Only the events of a `WatchResponse`, undecoded.
#[derive(prost::Message)]
struct Events {
    #[prost(bytes = "bytes", repeated, tag = "11")]
    events: Vec<Bytes>,
}

fn main() -> ExitCode {
    bench::main("replay", async |args: Args| {
        println!("| server | puts alone: p50, p99 | beside the watchers | all have caught up |\n|---|---|---|---|");
        for _ in 0..args.rounds {
            for (name, binary) in args.etcd.iter().map(|etcd| ("etcd", etcd)).chain([("quorate", &args.quorate)]) {
                println!("| {name} | {} |", round(binary).await?);
            }
        }
        Ok(())
    })
}

/// Runs one round on a new member, and returns the cells of its table row.
async fn round(binary: &Path) -> Result<String> {
    let cluster = Cluster::builder(binary).parent_dir(env!("CARGO_TARGET_TMPDIR")).size(1).flag("--log-level=error").start().await;
    let channel = cluster[0].client().channel();
    stream::iter(0..HISTORY).map(Ok).try_for_each_concurrent(500, |number| put(&channel, number)).await?;
    let began = Instant::now();
    let alone = time_puts(&channel, || began.elapsed() < REST).await?;
    let (began, url) = (Instant::now(), format!("http://{}", cluster[0].client().address()));
    // The watchers run on their own runtime, so that they do not delay the puts within this process.
    let all = tokio::task::spawn_blocking(move || -> Result<String> {
        let all = async { tokio::time::timeout(LIMIT, try_join_all((0..WATCHERS).map(|_| replay(url.clone())))).await };
        match tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(all) {
            Ok(done) => done.map(|_| format!("{:.1?}", began.elapsed())),
            Err(_) => Ok(format!("not within {LIMIT:?}")),
        }
    });
    let beside = time_puts(&channel, || !all.is_finished()).await?;
    Ok(format!("{alone} | {beside} | {}", all.await??))
}

async fn put(channel: &Channel, number: usize) -> Result<()> {
    KvClient::new(channel.clone()).put(PutRequest { key: key(number % KEYS), value: "value".into(), ..Default::default() }).await?;
    Ok(())
}

/// Sends puts sequentially. Returns the median latency and the 99th percentile.
async fn time_puts(channel: &Channel, keep_going: impl Fn() -> bool) -> Result<String> {
    let mut times = Vec::new();
    while times.is_empty() || keep_going() {
        let began = Instant::now();
        put(channel, times.len()).await?;
        times.push(began.elapsed());
    }
    Ok(format!("{:.2?}, {:.2?}", percentile(&times, 50), percentile(&times, 99)))
}

/// Watches all keys until the whole history has arrived.
async fn replay(url: String) -> Result<()> {
    let create = WatchCreateRequest { key: key(0), range_end: key(KEYS), start_revision: FROM as i64, ..Default::default() };
    let requests = stream::iter([WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) }]).chain(stream::pending());
    let mut grpc = tonic::client::Grpc::new(Channel::from_shared(url)?.connect().await?).max_decoding_message_size(usize::MAX);
    grpc.ready().await?;
    let (path, codec) = ("/etcdserverpb.Watch/Watch".parse()?, tonic_prost::ProstCodec::<WatchRequest, Events>::default());
    let mut responses = grpc.streaming(tonic::Request::new(requests), path, codec).await?.into_inner();
    let mut events = 0;
    while events < HISTORY - FROM {
        events += responses.message().await?.ok_or("the watch has ended")?.events.len();
    }
    Ok(())
}
