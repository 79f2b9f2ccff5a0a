//! The Markdown table.

use harness::{Version, bench};

use crate::Job;
use crate::args::Args;
use crate::measure::Outage;

/// With fewer measurements than this, the 90th percentile is the maximum, and is left out.
const SAMPLES_FOR_P90: usize = 11;

pub fn print(args: &Args, [quorate, etcd]: &[Version; 2], results: &[(Job, Outage)]) {
    println!("Longest time without an acknowledged write at the healthy majority, in ms: median (min to max) of {} rounds.", args.rounds);
    println!("Heartbeat interval {} ms, election timeout {} ms.\n", args.heartbeat_ms, args.election_ms);
    println!("| fault | {quorate} | {etcd} |");
    println!("|---|---:|---:|");
    for row in args.rows() {
        let [quorate, etcd] = [0, 1].map(|side| {
            cell(results.iter().filter(|(job, _)| job.row.name == row.name && job.side == side).map(|&(_, outage)| outage).collect())
        });
        println!("| {} | {quorate} | {etcd} |", row.description);
    }
}

fn cell(outages: Vec<Outage>) -> String {
    if outages.is_empty() {
        return "failed".to_owned();
    }
    let percentile = |percent| bench::percentile(&outages, percent);
    let p90 = if outages.len() >= SAMPLES_FOR_P90 { format!(", p90 {}", percentile(90)) } else { String::new() };
    format!("{} ({} to {}{p90})", percentile(50), percentile(0), percentile(100))
}
