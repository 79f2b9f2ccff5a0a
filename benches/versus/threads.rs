//! The CPU time of a server's threads, and the throughput that it could reach with more cores.
//!
//! A server is limited by its busiest thread: with threads that take 8 and 2 us per operation, no number of cores gives more than 125,000
//! operations per second. So a two-core machine can show the throughput ceiling of a sixteen-core machine, but not the cost of contention
//! for shared caches and memory.

use std::collections::BTreeMap;
use std::fs;

/// The core counts for which the report predicts a rate.
pub const CORES: [f64; 4] = [2.0, 4.0, 8.0, 16.0];

/// The name of each thread and its CPU time so far, keyed by the thread's path in `/proc`.
pub struct ThreadTimes(BTreeMap<String, (String, f64)>);

/// A thread's CPU time during a round.
#[derive(Clone, Debug, PartialEq)]
pub struct ThreadTime {
    pub name: String,
    pub cpu_us: f64,
}

impl ThreadTimes {
    pub fn of(pids: &[u32]) -> Self {
        let threads = pids.iter().flat_map(|pid| fs::read_dir(format!("/proc/{pid}/task")).into_iter().flatten().flatten());
        // Threads that exit meanwhile do not count.
        let times = threads.filter_map(|thread| {
            let path = thread.path();
            let name = fs::read_to_string(path.join("comm")).ok()?.trim().to_string();
            // Read `schedstat` rather than `stat`, whose 10 ms ticks are too coarse for individual threads.
            let nanoseconds: f64 = fs::read_to_string(path.join("schedstat")).ok()?.split(' ').next()?.parse().ok()?;
            Some((path.display().to_string(), (name, nanoseconds / 1e3)))
        });
        Self(times.collect())
    }

    /// Each thread's CPU time since `then`, the busiest first.
    pub fn since(self, then: &Self) -> Vec<ThreadTime> {
        let before = |path: &String| then.0.get(path).map_or(0.0, |(_, time)| *time);
        let mut used: Vec<_> = self.0.into_iter().map(|(path, (name, time))| ThreadTime { cpu_us: time - before(&path), name }).collect();
        used.retain(|thread| thread.cpu_us > 0.0);
        used.sort_by(|a, b| b.cpu_us.total_cmp(&a.cpu_us));
        used
    }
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
        let then = ThreadTimes::of(&[std::process::id()]);
        assert!(!then.0.is_empty());
        let busy = std::thread::Builder::new().name("busy".into()).spawn(|| {
            let began = std::time::Instant::now();
            while began.elapsed().as_millis() < 200 {}
            ThreadTimes::of(&[std::process::id()])
        });
        let used = busy.unwrap().join().unwrap().since(&then);
        assert!(used.iter().any(|thread| thread.name == "busy"), "{used:?}");
    }

    #[test]
    fn busiest_thread_is_the_limit() {
        assert_eq!(CORES.map(|cores| ceiling(cores, 10.0, 8.0)), [125_000.0; 4]);
        assert_eq!(CORES.map(|cores| ceiling(cores, 10.0, 2.0)), [200_000.0, 400_000.0, 500_000.0, 500_000.0]);
    }
}
