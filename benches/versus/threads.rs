//! The CPU time of a server's threads. The busiest one limits the server, however many cores it has.

use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;

use harness::Usage;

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
}
