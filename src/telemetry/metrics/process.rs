//! Process metrics. Values that the system does not report are omitted.

use std::fmt;

use prometheus_client::encoding::NoLabelSet;
use prometheus_client::metrics::MetricType;

use super::text::Page;
use crate::system;

pub(super) fn encode(page: &mut Page<'_>) -> fmt::Result {
    let usage = system::process_usage();
    if let Some(seconds) = usage.cpu_seconds {
        let name = "process_cpu_seconds";
        let help = "Total user and system CPU time spent in seconds";
        page.family(name, help, MetricType::Counter)?.encode_counter::<NoLabelSet, f64, u64>(&seconds, None)?;
    }

    let max_files = rustix::process::getrlimit(rustix::process::Resource::Nofile).current.map(|files| files as f64);
    for (name, help, value) in [
        ("process_start_time_seconds", "Start time of the process since unix epoch in seconds", usage.start_time),
        ("process_resident_memory_bytes", "Resident memory size in bytes", usage.resident_bytes),
        ("process_virtual_memory_bytes", "Virtual memory size in bytes", usage.virtual_bytes),
        ("process_open_fds", "Number of open file descriptors", usage.open_files),
        ("process_max_fds", "Maximum number of open file descriptors", max_files),
        ("os_fd_used", "The number of used file descriptors", usage.open_files),
        ("os_fd_limit", "The file descriptor limit", max_files),
    ] {
        if let Some(value) = value {
            page.gauge(name, help, value)?;
        }
    }
    Ok(())
}
