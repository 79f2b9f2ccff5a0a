//! The CPU time of a server's threads, and the throughput that it could reach with more cores.
//!
//! A server is limited by its busiest thread: with threads that take 8 and 2 us per operation, no number of cores gives more than 125,000
//! operations per second. So a two-core machine can show the throughput ceiling of a sixteen-core machine, but not the cost of contention
//! for shared caches and memory.

use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;

use harness::Usage;

/// The core counts for which the report predicts a rate.
pub const CORES: [f64; 4] = [2.0, 4.0, 8.0, 16.0];

/// A thread's CPU time during a round.
#[derive(Clone, Debug, PartialEq)]
pub struct ThreadTime {
    pub name: String,
    pub cpu_us: f64,
}

/// Each thread's CPU time since the reading `then` of [`Usage::thread_cpu_s`], the busiest first. Threads that have exited do not count.
pub fn times_since(pids: &[u32], then: &BTreeMap<PathBuf, f64>) -> Vec<ThreadTime> {
    let times = Usage::thread_cpu_s(pids).into_iter().filter_map(|(path, now)| {
        let name = fs::read_to_string(path.join("comm")).ok()?.trim().to_string();
        Some(ThreadTime { name, cpu_us: (now - then.get(&path).unwrap_or(&0.0)) * 1e6 })
    });
    let mut used: Vec<_> = times.filter(|thread| thread.cpu_us > 0.0).collect();
    used.sort_by(|a, b| b.cpu_us.total_cmp(&a.cpu_us));
    used
}

/// Operations per second with `cores` cores, given an operation's CPU time in all threads and in the busiest one.
pub fn ceiling(cores: f64, all_us: f64, busiest_us: f64) -> f64 {
    (cores * 1e6 / all_us).min(1e6 / busiest_us)
}

#[cfg(test)]
#[allow(unused)] // See main.rs.
mod tests {
    use super::*;

    #[test]
    fn threads_are_measured_separately() {
        let then = Usage::thread_cpu_s(&[std::process::id()]);
        assert!(!then.is_empty());
        let busy = std::thread::Builder::new().name("busy".into()).spawn(move || {
            let began = std::time::Instant::now();
            while began.elapsed().as_millis() < 200 {}
            times_since(&[std::process::id()], &then)
        });
        let used = busy.unwrap().join().unwrap();
        assert!(used.iter().any(|thread| thread.name == "busy"), "{used:?}");
    }

    #[test]
    fn busiest_thread_is_the_limit() {
        assert_eq!(CORES.map(|cores| ceiling(cores, 10.0, 8.0)), [125_000.0; 4]);
        assert_eq!(CORES.map(|cores| ceiling(cores, 10.0, 2.0)), [200_000.0, 400_000.0, 500_000.0, 500_000.0]);
    }
}
