//! The cost of starting a store for a test: `quorate test-server` compared with `etcd --unsafe-no-fsync`, in alternating rounds.
//!
//! ```text
//! QUORATE_REFERENCE_DIR=DIR cargo bench --bench startup -- [ROUNDS]
//! ```
//!
//! A start lasts from the creation of the processes to the response to the first put. `QUORATE_BIN` names another binary.
#![forbid(unsafe_code)]

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use harness::bench::{self, percentile};
use harness::{Client, Cluster, Member, TestServer, Usage, retry};

/// Long enough for the background work after startup to finish.
const SETTLE: Duration = Duration::from_secs(2);
const RESETS: u32 = 20;

/// Compares the start of `quorate test-server` with that of etcd.
#[derive(clap::Parser)]
struct Args {
    #[arg(default_value_t = 7)]
    rounds: usize,
}

/// The samples of each figure, by figure and program.
#[derive(Default)]
struct Samples(BTreeMap<String, BTreeMap<&'static str, Vec<f64>>>);

impl Samples {
    fn add(&mut self, figure: String, program: &'static str, value: f64) {
        self.0.entry(figure).or_default().entry(program).or_default().push(value);
    }

    /// Records a start that has just completed, and the processes' usage once they are idle.
    async fn add_start(&mut self, program: &'static str, members: usize, began: Instant, pids: &[u32]) {
        self.add(format!("{members}: start to first write, ms"), program, began.elapsed().as_secs_f64() * 1e3);
        self.add(format!("{members}: CPU until then, ms"), program, Usage::thread_cpu_s(pids).values().sum::<f64>() * 1e3);
        tokio::time::sleep(SETTLE).await;
        let usage = Usage::of_all(pids).expect("the processes run");
        self.add(format!("{members}: resident when idle, MB"), program, usage.resident_mb);
        self.add(format!("{members}: written to disk, MB"), program, usage.written_mb);
    }
}

#[tokio::main(flavor = "current_thread")]
async fn main() {
    let Args { rounds } = bench::args("startup");
    let etcd = PathBuf::from(std::env::var_os("QUORATE_REFERENCE_DIR").expect("set QUORATE_REFERENCE_DIR")).join("etcd");
    let quorate = harness::binary();
    let mut samples = Samples::default();
    for members in (0..rounds).flat_map(|_| [1, 3]) {
        measure_members(&mut samples, "etcd", &etcd, members, &["--unsafe-no-fsync"]).await;
        measure_test_server(&mut samples, &quorate, members).await;
        measure_members(&mut samples, "ordinary", &quorate, members, &[]).await;
    }
    println!("members: figure, as the median of {rounds} rounds (range), and its ratio to etcd's");
    for (figure, programs) in &samples.0 {
        println!("{figure}");
        for (program, values) in programs {
            let [min, median, max] = [0, 50, 100].map(|percent| percentile(values, percent));
            let ratio = programs.get("etcd").map(|etcd| format!("{:.3}", median / percentile(etcd, 50))).unwrap_or_default();
            println!("    {program:12} {median:8.2} ({min:.2} to {max:.2})  {ratio}");
        }
    }
}

async fn measure_test_server(samples: &mut Samples, binary: &Path, members: usize) {
    let began = Instant::now();
    let server = TestServer::start(binary, &["--members", &members.to_string()]);
    first_put(server.client(0).address()).await;
    samples.add_start("test-server", members, began, &[server.process.id()]).await;
    let mut took = Duration::ZERO;
    for _ in 0..RESETS {
        first_put(server.client(0).address()).await;
        let began = Instant::now();
        server.control("/reset", "");
        took += began.elapsed();
    }
    samples.add(format!("{members}: reset, ms"), "test-server", (took / RESETS).as_secs_f64() * 1e3);
}

async fn measure_members(samples: &mut Samples, program: &'static str, binary: &Path, members: usize, flags: &[&str]) {
    let builder = Cluster::builder(binary).parent_dir(env!("CARGO_TARGET_TMPDIR")).size(members);
    let mut cluster = flags.iter().fold(builder, |builder, flag| builder.flag(*flag)).build();
    let began = Instant::now();
    cluster.iter_mut().for_each(Member::spawn);
    first_put(cluster[0].client().address()).await;
    samples.add_start(program, members, began, &cluster.iter().map(|member| member.process().id()).collect::<Vec<_>>()).await;
}

async fn first_put(address: SocketAddr) {
    let client = Client::at(address);
    let put = async || client.put("key", "value").await;
    retry(Duration::from_secs(60), Duration::from_millis(1), put).await.expect("the member accepts a put");
}
