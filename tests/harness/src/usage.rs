//! A process's resource usage, as reported by the kernel.

use std::collections::BTreeMap;
use std::fs::{read_dir, read_to_string};
use std::io::Result;
use std::path::PathBuf;

#[derive(Clone, Copy, Debug, Default)]
pub struct Usage {
    /// User and system time, with a resolution of 10 ms.
    pub cpu_s: f64,
    /// Resident memory in MB. It is 0 for a process that has exited.
    pub resident_mb: f64,
    /// Bytes written to disk, in MB.
    pub written_mb: f64,
}

impl Usage {
    pub fn of(pid: u32) -> Result<Usage> {
        // Only root may read the I/O of a process that has exited.
        let text = read_to_string(format!("/proc/{pid}/status"))? + &read_to_string(format!("/proc/{pid}/io")).unwrap_or_default();
        let line =
            |name: &str| text.lines().find_map(|line| line.strip_prefix(name)?.split_whitespace().next()?.parse().ok()).unwrap_or(0.0);
        let stat = read_to_string(format!("/proc/{pid}/stat"))?;
        // The name, in parentheses, may contain anything. User and system time are the 14th and 15th fields of the line.
        let ticks: f64 = stat.rsplit(')').next().unwrap_or_default().split_whitespace().skip(11).take(2).flat_map(str::parse::<f64>).sum();
        Ok(Usage {
            cpu_s: ticks / rustix::param::clock_ticks_per_second() as f64,
            resident_mb: line("VmRSS:") * 1024.0 / 1e6,
            written_mb: line("write_bytes:") / 1e6,
        })
    }

    /// The total of several processes.
    pub fn of_all(pids: &[u32]) -> Result<Usage> {
        pids.iter().try_fold(Usage::default(), |sum, pid| {
            let one = Usage::of(*pid)?;
            Ok(Usage {
                cpu_s: sum.cpu_s + one.cpu_s,
                resident_mb: sum.resident_mb + one.resident_mb,
                written_mb: sum.written_mb + one.written_mb,
            })
        })
    }

    /// The CPU time and the writes since `then`, with the current memory.
    pub fn since(self, then: Usage) -> Usage {
        Usage { cpu_s: self.cpu_s - then.cpu_s, written_mb: self.written_mb - then.written_mb, ..self }
    }

    /// The CPU seconds of each live thread, keyed by its directory in `/proc`. The resolution is 1 ns, unlike that of [`Usage::cpu_s`].
    pub fn thread_cpu_s(pids: &[u32]) -> BTreeMap<PathBuf, f64> {
        let threads = pids.iter().flat_map(|pid| read_dir(format!("/proc/{pid}/task"))).flatten().flatten();
        let nanoseconds = |thread: &PathBuf| read_to_string(thread.join("schedstat")).ok()?.split(' ').next()?.parse::<f64>().ok();
        threads.map(|entry| entry.path()).filter_map(|thread| nanoseconds(&thread).map(|time| (thread, time / 1e9))).collect()
    }
}
