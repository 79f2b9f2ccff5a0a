//! Stands in for the container of a process that has a memory limit: its anonymous memory must stay within five fourths of that limit.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

const SAMPLE_INTERVAL: Duration = Duration::from_millis(10);

pub(crate) struct Container {
    limit: u64,
    peak: Arc<AtomicU64>,
}

impl Container {
    /// Watches the process that `command` has started, if its flags or variables set a limit.
    pub fn around(command: &Command, pid: u32) -> Option<Container> {
        let is_limit = |name: &str| ["ETCD_MEMORY_LIMIT", "KV_MEMORY_LIMIT"].contains(&name);
        let variables = command.get_envs().filter(|(name, _)| name.to_str().is_some_and(is_limit)).filter_map(|(_, value)| value?.to_str());
        let flags = command.get_args().filter_map(|arg| arg.to_str()?.strip_prefix("--memory-limit="));
        let limit = variables.chain(flags).last().and_then(parse_size).filter(|limit| *limit > 0)?;

        // An open file keeps referring to this process, even if its ID is reused.
        let status = File::open(format!("/proc/{pid}/status")).ok()?;
        let peak = Arc::<AtomicU64>::default();
        let sampled = peak.clone();
        std::thread::spawn(move || {
            while let Some(bytes) = anonymous_bytes(&status) {
                sampled.fetch_max(bytes, Ordering::Relaxed);
                std::thread::sleep(SAMPLE_INTERVAL);
            }
        });
        Some(Container { limit, peak })
    }

    /// Returns the highest memory since the last call.
    ///
    /// # Panics
    /// If the kernel would have killed the process.
    pub fn take_peak(&self) -> u64 {
        let peak = self.peak.swap(0, Ordering::Relaxed);
        let is_within = peak <= self.limit / 4 * 5;
        assert!(is_within || std::thread::panicking(), "a process with a limit of {} MiB has taken {} MiB", self.limit >> 20, peak >> 20);
        peak
    }
}

impl Drop for Container {
    fn drop(&mut self) {
        self.take_peak();
    }
}

fn parse_size(text: &str) -> Option<u64> {
    text.strip_suffix("Mi").map_or_else(|| text.parse().ok(), |mib| mib.parse::<u64>().ok().map(|mib| mib << 20))
}

/// Reads the resident anonymous memory from a process's status file. `None` after its exit.
pub(crate) fn anonymous_bytes(status: &File) -> Option<u64> {
    let mut text = [0; 4096];
    let len = status.read_at(&mut text, 0).ok()?;
    let text = String::from_utf8_lossy(&text[..len]);
    let field = text.lines().find_map(|line| line.strip_prefix("RssAnon:"))?;
    field.split_whitespace().next()?.parse::<u64>().ok().map(|kibibytes| kibibytes << 10)
}
