//! Process metrics. Values that the system does not report are omitted.

use std::fmt;
use std::sync::Arc;

use prometheus_client::encoding::NoLabelSet;
use prometheus_client::metrics::MetricType;

use super::Counter;
use super::text::Page;
use crate::system;

/// Counts the lines that the binary's log has dropped. The binary adds this counter to its `tracing` subscriber as a layer that does
/// nothing, so that a scrape can find it by downcasting. A host program has its own subscriber, so its metrics lack the series.
#[derive(Clone, Debug, Default)]
pub struct DroppedLogLines(Arc<Counter>);

impl DroppedLogLines {
    /// Adds one.
    pub fn inc(&self) {
        self.0.inc();
    }

    /// The current value.
    pub fn get(&self) -> u64 {
        self.0.get()
    }
}

#[cfg(feature = "cli")]
impl<S: tracing::Subscriber> tracing_subscriber::Layer<S> for DroppedLogLines {}

pub(super) fn encode(page: &mut Page<'_>) -> fmt::Result {
    if let Some(lines) = tracing::dispatcher::get_default(|log| log.downcast_ref::<DroppedLogLines>().map(DroppedLogLines::get)) {
        page.counter("quorate_log_lines_dropped", "Log lines that an output was too slow for, or has refused", lines)?;
    }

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
