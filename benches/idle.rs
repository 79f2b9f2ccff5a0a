//! The cost of idle members: threads, memory and wake-ups of a process that runs many members.
//!
//! ```text
//! cargo bench --bench idle -- 200 1        200 single members; each reserves some 15 MB of the disk
//! cargo bench --bench idle -- 1 3          one cluster of three
//! ```
#![forbid(unsafe_code)]

use std::error::Error;
use std::path::Path;
use std::time::Duration;

use futures_util::future::try_join_all;
use harness::in_process::member_config;
use harness::ports::free_port;
use quorate::Server;

type Result<T> = std::result::Result<T, Box<dyn Error>>;

/// Long enough for the state to be synced, and for the blocking threads to exit.
const SETTLE: Duration = Duration::from_secs(15);
const MEASURED: Duration = Duration::from_secs(10);

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<()> {
    let numbers: Vec<usize> = std::env::args().skip(1).filter(|arg| arg != "--bench").map(|arg| arg.parse().unwrap_or(0)).collect();
    let [clusters @ (1..), members @ (1..)] = numbers[..] else {
        println!("usage: cargo bench --bench idle -- CLUSTERS MEMBERS");
        return Ok(());
    };
    let dir = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR"))?;
    let mut servers = Vec::new();
    for cluster in 0..clusters {
        servers.extend(start(&dir.path().join(cluster.to_string()), members).await?);
    }
    tokio::time::sleep(SETTLE).await;
    let before = wake_ups()?;
    tokio::time::sleep(MEASURED).await;
    let each = (wake_ups()? - before) / MEASURED.as_secs_f64() / servers.len() as f64;
    let process = Path::new("/proc/self");
    let (threads, resident_mb) = (status(process, "Threads:"), status(process, "VmRSS:") * 1024.0 / 1e6);
    println!("{} members: {threads} threads, {resident_mb:.0} MB resident, {each:.1} wake-ups a second each", servers.len());
    try_join_all(servers.into_iter().map(Server::shutdown)).await?;
    Ok(())
}

/// Starts a cluster without client ports, and writes a key.
async fn start(dir: &Path, members: usize) -> Result<Vec<Server>> {
    let names: Vec<_> = (0..members).map(|number| format!("m{number}")).collect();
    let all: Vec<_> = names.iter().map(|name| (name.as_str(), free_port())).collect();
    let start = |(name, port): &(&str, u16)| {
        let mut config = member_config(&dir.join(name), name, *port, &all);
        config.listen_client_urls.clear();
        Server::start(config)
    };
    let servers = try_join_all(all.iter().map(start)).await?;
    servers[0].client().put("key", "value").await?;
    Ok(servers)
}

/// How often the threads of this process have gone to sleep.
fn wake_ups() -> Result<f64> {
    Ok(std::fs::read_dir("/proc/self/task")?.flatten().map(|thread| status(&thread.path(), "voluntary_ctxt_switches:")).sum())
}

/// A value from the status file of a process or thread; 0 if it has exited.
fn status(of: &Path, name: &str) -> f64 {
    let text = std::fs::read_to_string(of.join("status")).unwrap_or_default();
    text.lines().find_map(|line| line.strip_prefix(name)?.split_whitespace().next()?.parse().ok()).unwrap_or(0.0)
}
