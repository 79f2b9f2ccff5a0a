//! Process metrics, from `/proc`. Values that cannot be read are omitted.

use std::fmt;

use prometheus_client::encoding::NoLabelSet;
use prometheus_client::metrics::MetricType;

use super::text::Page;

/// Clock ticks per second in `/proc`: USER_HZ, which is 100 on every common architecture.
const TICKS: f64 = 100.0;

pub(super) fn encode(page: &mut Page<'_>) -> fmt::Result {
    let read = |path| std::fs::read_to_string(path).unwrap_or_default();
    // The second field is the program name in parentheses and may contain any character, so split after the name. The first field after it
    // is field 3.
    let stat = read("/proc/self/stat");
    let fields: Vec<&str> = stat.rsplit_once(')').map(|(_, rest)| rest.split_whitespace().collect()).unwrap_or_default();
    let field = |number: usize| fields.get(number - 3)?.parse::<f64>().ok();
    if let (Some(user), Some(system)) = (field(14), field(15)) {
        let name = "process_cpu_seconds";
        let help = "Total user and system CPU time spent in seconds";
        let seconds = (user + system) / TICKS;
        page.family(name, help, MetricType::Counter)?.encode_counter::<NoLabelSet, f64, u64>(&seconds, None)?;
    }
    let boot = read("/proc/stat").lines().find_map(|line| line.strip_prefix("btime ")?.trim().parse::<f64>().ok());
    let status = read("/proc/self/status");
    let resident_kib = status.lines().find_map(|line| line.strip_prefix("VmRSS:")?.trim().strip_suffix("kB")?.trim().parse::<f64>().ok());
    // Subtract one, because the directory itself is open while it is read.
    let open_files = std::fs::read_dir("/proc/self/fd").ok().map(|files| files.count().saturating_sub(1) as f64);
    let max_files = rustix::process::getrlimit(rustix::process::Resource::Nofile).current.map(|files| files as f64);
    let started = boot.zip(field(22)).map(|(boot, started)| boot + started / TICKS);
    for (name, help, value) in [
        ("process_start_time_seconds", "Start time of the process since unix epoch in seconds", started),
        ("process_resident_memory_bytes", "Resident memory size in bytes", resident_kib.map(|kib| kib * 1024.0)),
        ("process_virtual_memory_bytes", "Virtual memory size in bytes", field(23)),
        ("process_open_fds", "Number of open file descriptors", open_files),
        ("process_max_fds", "Maximum number of open file descriptors", max_files),
        ("os_fd_used", "The number of used file descriptors", open_files),
        ("os_fd_limit", "The file descriptor limit", max_files),
    ] {
        if let Some(value) = value {
            page.gauge(name, help, value)?;
        }
    }
    Ok(())
}
