//! The resource usage of this process, from `/proc`.

use crate::system::{ProcessUsage, count_descriptors};

/// Clock ticks per second in `/proc`: USER_HZ, which is 100 on every common architecture.
const TICKS: f64 = 100.0;

pub(crate) fn process_usage() -> ProcessUsage {
    let read = |path| std::fs::read_to_string(path).unwrap_or_default();

    // The second field is the program name in parentheses and may contain any character, so split after the name. The first field after it
    // is field 3.
    let stat = read("/proc/self/stat");
    let fields: Vec<&str> = stat.rsplit_once(')').map(|(_, rest)| rest.split_whitespace().collect()).unwrap_or_default();
    let field = |number: usize| fields.get(number - 3)?.parse::<f64>().ok();

    let boot = read("/proc/stat").lines().find_map(|line| line.strip_prefix("btime ")?.trim().parse::<f64>().ok());
    let status = read("/proc/self/status");
    let resident_kib = status.lines().find_map(|line| line.strip_prefix("VmRSS:")?.trim().strip_suffix("kB")?.trim().parse::<f64>().ok());

    // As numbered in proc(5), fields 14 and 15 are the user and system time, and field 22 is the start time since boot, all in ticks. Field
    // 23 is the virtual size in bytes.
    ProcessUsage {
        cpu_seconds: field(14).zip(field(15)).map(|(user, system)| (user + system) / TICKS),
        start_time: boot.zip(field(22)).map(|(boot, started)| boot + started / TICKS),
        resident_bytes: resident_kib.map(|kib| kib * 1024.0),
        virtual_bytes: field(23),
        open_files: count_descriptors("/proc/self/fd"),
    }
}

/// Whether the name of any thread of this process begins with `prefix`. `None` if the threads cannot be listed.
pub(crate) fn has_thread(prefix: &str) -> Option<bool> {
    let mut threads = std::fs::read_dir("/proc/self/task").ok()?.flatten();
    Some(threads.any(|thread| std::fs::read(thread.path().join("comm")).is_ok_and(|name| name.starts_with(prefix.as_bytes()))))
}
