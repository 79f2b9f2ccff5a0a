//! One measurement: one fault in a new cluster.

use std::fmt;
use std::path::Path;
use std::time::Duration;

use harness::{Cluster, Probe};
use tokio::time::sleep;

use crate::args::Args;
use crate::rows::{Row, Target};

/// The pause after the start, until connections are established and heartbeats are regular.
const SETTLE: Duration = Duration::from_millis(500);

/// A measurement ends only if the last acknowledged write is this recent, or the outage has reached the limit.
const RECENT: Duration = Duration::from_millis(200);

const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The longest time without an acknowledged write. Outages are ordered by length.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Outage {
    Ended(Duration),
    /// Writes had not resumed after this limit.
    Beyond(Duration),
}

/// Formats the outage in milliseconds.
impl fmt::Display for Outage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Outage::Ended(gap) => write!(f, "{}", gap.as_millis()),
            Outage::Beyond(limit) => write!(f, ">{}", limit.as_millis()),
        }
    }
}

/// Measures the outage for one row and binary. Panics if the cluster fails to start or to prepare.
pub fn outage(args: &Args, row: &Row, binary: &Path) -> Outage {
    // The probe runs on the runtime's worker thread, so a blocking injection on this thread does not delay it.
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().expect("a runtime starts");
    runtime.block_on(measure(args, row, binary))
}

async fn measure(args: &Args, row: &Row, binary: &Path) -> Outage {
    let builder = Cluster::builder(binary)
        .parent_dir(&args.dir)
        .flag(format!("--heartbeat-interval={}", args.heartbeat_ms))
        .flag(format!("--election-timeout={}", args.election_ms));
    let mut cluster = row.fault.configure(builder).start().await;
    sleep(SETTLE).await;
    row.fault.prepare(&mut cluster, args.etcd.parent().expect("the binary is in a directory")).await;
    // Inject the fault at a random moment between heartbeats.
    sleep(Duration::from_millis(rand::random_range(0..args.heartbeat_ms))).await;

    let target = match row.target {
        Target::Leader => Some(cluster.roles().await.0),
        Target::Follower => Some(cluster.roles().await.1[0]),
        Target::Last => cluster.all().pop(),
        Target::All => None,
    };
    let healthy = target.map_or_else(|| cluster.all(), |target| cluster.all_except(target));
    let probe = Probe::with_value(cluster.clients(&healthy), row.fault.probe_interval(), vec![0; row.fault.probe_bytes()].into());
    row.fault.inject(&mut cluster, target.unwrap_or_default(), args.limit).await;
    sleep(row.fault.observation()).await;
    while (RECENT..args.limit).contains(&probe.current_gap()) {
        sleep(POLL_INTERVAL).await;
    }
    match probe.longest_gap() {
        gap if gap < args.limit => Outage::Ended(gap),
        _ => Outage::Beyond(args.limit),
    }
}
