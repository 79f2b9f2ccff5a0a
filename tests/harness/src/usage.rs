//! A process's resource usage, as reported by the kernel.

use std::fs::{read_to_string, write};
use std::io::Result;

#[derive(Clone, Copy, Debug)]
pub struct Usage {
    pub cpu_s: f64,
    /// Resident memory in MB. Both this value and the peak are 0 for a process that has exited.
    pub resident_mb: f64,
    pub peak_mb: f64,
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
        let ticks: f64 = stat.rsplit(')').next().unwrap_or_default().split_whitespace().skip(11).take(2).flat_map(str::parse::<f64>).sum();
        Ok(Usage {
            cpu_s: ticks / rustix::param::clock_ticks_per_second() as f64,
            resident_mb: line("VmRSS:") * 1024.0 / 1e6,
            peak_mb: line("VmHWM:") * 1024.0 / 1e6,
            written_mb: line("write_bytes:") / 1e6,
        })
    }

    /// Resets the peak, and returns the current usage.
    pub fn reset_peak(pid: u32) -> Result<Usage> {
        write(format!("/proc/{pid}/clear_refs"), "5")?;
        Usage::of(pid)
    }
}
