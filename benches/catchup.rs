//! The cost of a member that lags far behind: `cargo bench --bench catchup`.
//!
//! One of three members is stopped, and a million keys are written to the other two. Then the stopped member is started again, while
//! writers keep sending puts to the other two, one at a time each. The member's log is too old, so it receives a snapshot. The report shows
//! the time until it has caught up, the peak resident memory of sender and receiver (the kernel's high-water mark, reset when the receiver
//! starts), and the longest time without an acknowledged write, compared with the same figure for an equally long period before the
//! restart.
//!
//! ```text
//! cargo bench --bench catchup -- --run                          a million keys of 100 bytes
//! cargo bench --bench catchup -- --run --keys 20000             smoke test
//! cargo bench --bench catchup -- --run --quorate /opt/etcd      the same for etcd
//! ```
#![forbid(unsafe_code)]

use std::mem::take;
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use harness::bench::{self, Result};
use harness::{Cluster, Member, Usage, Version, eventually};
use quorate::proto::etcdserverpb::kv_client::KvClient;
use quorate::proto::etcdserverpb::{PutRequest, RangeRequest};
use tokio::task::JoinSet;
use tonic::transport::Channel;

/// Writers at each of the running members.
const WRITERS: usize = 4;

/// How long the writers are measured before the member returns.
const BEFORE: Duration = Duration::from_secs(10);

/// The pause after loading the keys, so that the state becomes durable and the log is purged.
const SETTLE: Duration = Duration::from_secs(20);

/// Time limit for the member to catch up.
const LIMIT: Duration = Duration::from_secs(900);

/// Measures a member that catches up from a snapshot.
#[derive(clap::Parser)]
struct Args {
    /// Run the benchmark
    #[arg(long = "run", required = true)]
    _run: bool,
    /// Keys that the member lacks
    #[arg(long, default_value_t = 1_000_000)]
    keys: usize,
    /// Bytes of each value
    #[arg(long, default_value_t = 100)]
    value: usize,
    /// The quorate binary to measure
    #[arg(long, default_value = env!("CARGO_BIN_EXE_quorate"))]
    quorate: PathBuf,
    /// Directory for the members' data; not a tmpfs
    #[arg(long, default_value = env!("CARGO_TARGET_TMPDIR"))]
    dir: PathBuf,
}

fn main() -> ExitCode {
    bench::main("catchup", catch_up)
}

async fn catch_up(args: Args) -> Result<()> {
    let builder = Cluster::builder(&args.quorate).parent_dir(&args.dir).flag("--log-level=error");
    let mut cluster = builder.flag("--quota-backend-bytes=8000000000").start().await;
    let (leader, followers) = cluster.roles().await;
    let (behind, other) = (followers[0], followers[1]);
    cluster[behind].kill();

    let began = Instant::now();
    bench::fill(cluster[leader].client().reconnect().channel(), args.keys, args.value).await?;
    eprintln!("{} keys written in {:.1?}", args.keys, began.elapsed());
    tokio::time::sleep(SETTLE).await;

    let writers = Writers::start(&[&cluster[leader], &cluster[other]]);
    tokio::time::sleep(BEFORE).await;
    let (before, writes_before) = writers.take_pause();
    let resident = Usage::reset_peak(cluster[leader].process().id())?.resident_mb;
    let wanted = revision(&cluster[leader]).await?;
    let began = Instant::now();
    cluster[behind].spawn();
    eventually("the member catches up", LIMIT, async || match revision(&cluster[behind]).await? {
        revision if revision >= wanted => Result::Ok(()),
        revision => Err(format!("revision {revision} of {wanted}").into()),
    })
    .await;
    let took = began.elapsed();
    let (during, writes_during) = writers.take_pause();
    drop(writers);

    let (Args { keys, value, .. }, version) = (&args, Version::of(&args.quorate).number);
    println!("A member that lacks {keys} keys of {value} bytes gets a snapshot, version {version}; {} writers.\n", 2 * WRITERS);
    println!("| | |\n|---|---:|");
    println!("| until it has caught up | {:.1} s |", took.as_secs_f64());
    println!("| sender: most memory resident meanwhile | {:.0} MB |", Usage::of(cluster[leader].process().id())?.peak_mb);
    println!("| sender: memory resident before | {resident:.0} MB |");
    println!("| receiver: most memory resident | {:.0} MB |", Usage::of(cluster[behind].process().id())?.peak_mb);
    println!("| longest time without an acknowledged write, meanwhile | {} ms |", during.as_millis());
    println!("| the same, {} s before | {} ms |", BEFORE.as_secs(), before.as_millis());
    println!("| writes a second, meanwhile | {:.0} |", writes_during as f64 / took.as_secs_f64());
    println!("| the same, before | {:.0} |", writes_before as f64 / BEFORE.as_secs_f64());
    Ok(())
}

/// The newest revision that a member has applied itself.
async fn revision(member: &Member) -> Result<i64> {
    let mut kv = KvClient::new(member.client().reconnect().channel());
    let answer = tokio::time::timeout(harness::TIMEOUT, kv.range(RangeRequest::key("none").with_serializable(true))).await??.into_inner();
    Ok(answer.header.map_or(0, |header| header.revision))
}

/// The time of the last acknowledged write, the longest time between two acknowledged writes, and the number of such writes.
struct Acknowledged {
    last: Instant,
    pause: Duration,
    count: u64,
}

/// Tasks that write until this value is dropped.
struct Writers {
    _tasks: JoinSet<()>,
    seen: Arc<Mutex<Acknowledged>>,
}

impl Writers {
    fn start(members: &[&Member]) -> Writers {
        let seen = Arc::new(Mutex::new(Acknowledged { last: Instant::now(), pause: Duration::ZERO, count: 0 }));
        let channels = members.iter().flat_map(|member| (0..WRITERS).map(|_| member.client().reconnect().channel()));
        Writers { _tasks: channels.map(|channel| write(KvClient::new(channel), seen.clone())).collect(), seen }
    }

    /// The longest time without an acknowledged write since the last call, and the number of acknowledged writes.
    fn take_pause(&self) -> (Duration, u64) {
        let mut seen = self.seen.lock().unwrap();
        (take(&mut seen.pause).max(seen.last.elapsed()), take(&mut seen.count))
    }
}

async fn write(mut kv: KvClient<Channel>, seen: Arc<Mutex<Acknowledged>>) {
    loop {
        if kv.put(PutRequest::new("load", "x")).await.is_ok() {
            let mut seen = seen.lock().unwrap();
            seen.pause = seen.pause.max(seen.last.elapsed());
            seen.last = Instant::now();
            seen.count += 1;
        }
    }
}
