//! The fault matrix: the longest time without an acknowledged write at the healthy majority, for quorate and etcd. Needs root.
//!
//! ```text
//! cargo bench --bench failover -- --etcd PATH                                  all rows, 3 rounds
//! cargo bench --bench failover -- --etcd PATH --rows kill-leader --rounds 50   one row
//! cargo test --bench failover -- --etcd PATH --quorate PATH                    without a release build of this program
//! ```
//!
//! Each measurement starts a new cluster, injects one fault and leaves it in place, while a [`harness::Probe`] writes to the members that
//! the fault spares. The two binaries alternate, with the same flags and their data on the same disk. Rows that mostly wait run
//! concurrently, each in its own namespaces; rows that load the machine or need a fine resolution run alone.
//!
//! Election timeouts are random, so a difference within the spread means nothing.
#![forbid(unsafe_code)]

mod args;
mod faults;
mod measure;
mod report;
mod rows;

use std::process::ExitCode;
use std::sync::Mutex;

use args::Args;
use harness::Version;
use measure::Outage;
use rows::Row;

/// One measurement to take.
#[derive(Clone, Copy)]
struct Job {
    row: &'static Row,
    /// An index into [`Args::binaries`].
    side: usize,
}

fn main() -> ExitCode {
    let args: Args = harness::bench::args("failover");
    let versions = args.binaries().map(Version::of);

    let mut jobs = Vec::new();
    for round in 0..args.rounds {
        for row in args.rows() {
            // The binaries take turns to go first.
            jobs.extend([round % 2, 1 - round % 2].map(|side| Job { row, side }));
        }
    }
    let (alone, concurrent): (Vec<_>, Vec<_>) = jobs.iter().partition(|job| job.row.fault.runs_alone());
    let mut results = run(&args, &versions, concurrent, args.jobs);
    results.extend(run(&args, &versions, alone, 1));

    report::print(&args, &versions, &results);
    if results.len() < jobs.len() {
        eprintln!("failover: {} of {} measurements failed and are missing from the table", jobs.len() - results.len(), jobs.len());
        return ExitCode::FAILURE;
    }
    ExitCode::SUCCESS
}

/// Runs `jobs` in order on `threads` threads. A job that panics has no result.
fn run(args: &Args, versions: &[Version; 2], jobs: Vec<Job>, threads: usize) -> Vec<(Job, Outage)> {
    let (queue, results) = (Mutex::new(jobs.into_iter()), Mutex::new(Vec::new()));
    let next = || queue.lock().unwrap().next();
    let work = || {
        while let Some(job) = next() {
            let outage = std::panic::catch_unwind(|| measure::outage(args, job.row, args.binaries()[job.side])).ok();
            let text = outage.map_or("failed".to_owned(), |outage| format!("{outage} ms"));
            eprintln!("{:24} {:16} {text:>10}", job.row.name, versions[job.side].to_string());
            results.lock().unwrap().extend(outage.map(|outage| (job, outage)));
        }
    };
    std::thread::scope(|scope| {
        for _ in 0..threads {
            scope.spawn(work);
        }
    });
    results.into_inner().unwrap()
}
