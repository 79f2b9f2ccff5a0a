//! How long each request, at its documented limit, delays Raft and other clients. `QUORATE_BIN` selects another binary.
//!
//! ```text
//! cargo bench --bench stalls -- --scale 1                       all rows at their limits
//! cargo bench --bench stalls -- --scale 0.01 --groups leases    one group, with a hundredth of the keys, leases and so on
//! ```
//!
//! Each group of rows gets three new members with the default of one thread, and sends its requests to their leader. Meanwhile the
//! [monitor] watches the heartbeats on the wire, and makes small gets at the leader. A linearizable get has to wait for a long write that
//! was committed before it, as in etcd, so a serializable one is measured too.
//!
//! Members share the machine's processors with each other and with the client. Compare each row with the idle one.
#![forbid(unsafe_code)]

mod monitor;
mod rows;

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use clap::ValueEnum;
use harness::bench::{self, Result};
use harness::{Client, Cluster, Member};

use monitor::{HEARTBEAT_INTERVAL, Monitor};
use rows::Group;

const ELECTION_TIMEOUT: Duration = Duration::from_secs(1);

/// Measures the longest gap in heartbeats, and the longest wait of a small get, during each kind of request.
#[derive(clap::Parser)]
struct Args {
    /// The part of each limit to use, from above 0 to 1
    #[arg(long, value_parser = scale)]
    scale: f64,
    /// The groups of rows, separated by commas [default: all]
    #[arg(long, value_delimiter = ',')]
    groups: Vec<Group>,
}

fn scale(text: &str) -> Result<f64> {
    Some(text.parse()?).filter(|scale| *scale > 0.0 && *scale <= 1.0).ok_or_else(|| "it must be above 0, and at most 1".into())
}

fn main() -> ExitCode {
    bench::main("stalls", async |args: Args| {
        println!(
            "| request | time | gap in heartbeats, beyond their interval | of the election timeout | get: serializable; linearizable | terms | outcome |"
        );
        println!("|---|---:|---:|---:|---:|---:|---|");
        for group in if args.groups.is_empty() { Group::value_variants() } else { &args.groups } {
            group.run(args.scale).await?;
        }
        Ok(())
    })
}

/// Three members under observation.
struct Site {
    cluster: Cluster,
    monitor: Monitor,
    scale: f64,
}

impl Site {
    async fn start(scale: f64) -> Result<Site> {
        let binary = PathBuf::from(std::env::var_os("QUORATE_BIN").unwrap_or_else(|| env!("CARGO_BIN_EXE_quorate").into()));
        let mut cluster = Cluster::builder(binary)
            .parent_dir(env!("CARGO_TARGET_TMPDIR"))
            .flag(format!("--heartbeat-interval={}", HEARTBEAT_INTERVAL.as_millis()))
            .flag(format!("--election-timeout={}", ELECTION_TIMEOUT.as_millis()))
            .build();

        let monitor = Monitor::new()?;
        let peer_urls = cluster.iter().map(|member| monitor.relay_to(member.peer_port)).collect::<Result<_>>()?;
        cluster.advertise(peer_urls);
        cluster.iter_mut().for_each(Member::spawn);
        cluster.wait_until_ready().await;
        cluster.until_published().await;
        Ok(Site { cluster, monitor, scale })
    }

    /// The part of a limit that this run uses; at least 1.
    fn scaled(&self, limit: usize) -> usize {
        (limit as f64 * self.scale).ceil() as usize
    }

    /// A new connection to the leader.
    async fn leader(&self) -> Client {
        self.cluster[self.cluster.roles().await.0].client().reconnect()
    }

    /// Waits until all members have applied the log, and returns their highest term.
    async fn settle(&self) -> Result<u64> {
        let mut term = 0;
        for member in self.cluster.iter() {
            monitor::get(member.client(), false).await?;
            term = term.max(monitor::term(member.client()).await);
        }
        // A gap ends only with the next heartbeat.
        tokio::time::sleep(3 * HEARTBEAT_INTERVAL).await;
        Ok(term)
    }

    /// Runs `work` with a connection to the leader, and prints its row. A failure of `work` is part of the row, because the limits make
    /// some requests fail. Returns the time that it took.
    async fn measure<T>(&self, request: &str, work: impl AsyncFnOnce(Client) -> Result<T>) -> Result<Duration> {
        let leader = self.leader().await;
        let term = self.settle().await?;
        let observation = self.monitor.observe(leader.address());

        let began = Instant::now();
        let outcome = work(leader).await.map_or_else(|error| describe(&*error), |_| "ok".into());
        let took = began.elapsed();
        let terms = self.settle().await?.saturating_sub(term);
        let (gap, waits) = observation.finish().await?;

        let late = gap.saturating_sub(HEARTBEAT_INTERVAL);
        let [time, late_ms, serializable, linearizable] = [took, late, waits[0], waits[1]].map(|time| time.as_millis());
        let share = late.div_duration_f64(ELECTION_TIMEOUT);
        println!("| {request} | {time} ms | {late_ms} ms | {share:.2} | {serializable}; {linearizable} ms | {terms} | {outcome} |");
        Ok(took)
    }
}

fn describe(error: &(dyn std::error::Error + 'static)) -> String {
    error.downcast_ref::<tonic::Status>().map_or_else(|| error.to_string(), |status| status.message().to_owned())
}
