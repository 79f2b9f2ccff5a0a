//! The machine on which the figures were measured.

use std::fs;
use std::path::Path;

/// Returns named facts about the machine. Facts that cannot be determined are omitted.
pub fn facts(dir: &Path) -> Vec<(&'static str, String)> {
    let mut facts = vec![("cores", std::thread::available_parallelism().map_or(0, usize::from).to_string())];
    let mut add = |name, fact: Option<String>| facts.extend(fact.map(|fact| (name, fact)));
    let field = |file: &str, name: &str| {
        let text = fs::read_to_string(file).ok()?;
        let line = text.lines().find(|line| line.starts_with(name))?.split_once(':')?.1;
        Some(line.trim().to_string())
    };
    add("processor", field("/proc/cpuinfo", "model name"));
    let kib = field("/proc/meminfo", "MemTotal").and_then(|text| text.strip_suffix(" kB")?.parse::<f64>().ok());
    add("memory", kib.map(|kib| format!("{:.1} GiB", kib / f64::from(1 << 20))));
    add("kernel", fs::read_to_string("/proc/sys/kernel/osrelease").ok().map(|text| format!("Linux {}", text.trim())));
    add("disk", mount_of(dir).map(describe));
    add("load before", fs::read_to_string("/proc/loadavg").ok().and_then(|text| Some(text.split(' ').next()?.to_string())));
    facts
}

/// The file system of a directory.
pub struct Mount {
    pub kind: String,
    device: String,
}

/// Also says whether the device has a volatile cache that fdatasync must empty: "write back" or "write through".
fn describe(Mount { kind, device }: Mount) -> String {
    let cache = |block: &str| fs::read_to_string(format!("/sys/class/block/{block}/queue/write_cache")).ok();
    // A partition shares the queue of the whole device.
    let cache = cache(&device).or_else(|| cache(device.trim_end_matches(|c: char| c.is_ascii_digit()).trim_end_matches('p')));
    format!("{kind} on {device}{}", cache.map_or(String::new(), |cache| format!(", {}", cache.trim())))
}

pub fn mount_of(dir: &Path) -> Option<Mount> {
    let dir = dir.canonicalize().ok()?;
    let mounts = fs::read_to_string("/proc/mounts").ok()?;
    // A later mount at the same place hides an earlier one.
    let fields = mounts.lines().filter_map(|line| {
        let mut fields = line.split(' ');
        Some((fields.next()?, fields.next()?, fields.next()?))
    });
    let (device, _, kind) = fields.filter(|(_, at, _)| dir.starts_with(at)).max_by_key(|(_, at, _)| at.len())?;
    Some(Mount { kind: kind.into(), device: device.rsplit('/').next()?.into() })
}

/// Returns the bytes written since boot to the device that holds a directory, measured after a sync. The count includes all processes, so
/// it equals the servers' writes only on an otherwise idle machine. Returns `None` if the device is unknown.
pub fn device_written(dir: &Path) -> Option<f64> {
    let device = mount_of(dir)?.device;
    rustix::fs::sync();
    let stats = fs::read_to_string("/proc/diskstats").ok()?;
    // The fields are the major and minor number, the name, four for reads (completed, merged, sectors, time), and the same four for writes.
    // A sector always has 512 bytes here.
    let fields = stats.lines().map(|line| line.split_whitespace().collect::<Vec<_>>()).find(|fields| fields.get(2) == Some(&&*device))?;
    Some(fields.get(9)?.parse::<f64>().ok()? * 512.0)
}

/// The CPU time of the whole machine since boot, excluding idle and I/O wait time.
pub fn cpu_s() -> Option<f64> {
    let stat = fs::read_to_string("/proc/stat").ok()?;
    let ticks: Vec<f64> = stat.lines().next()?.split_whitespace().skip(1).filter_map(|field| field.parse().ok()).collect();
    // The fields are user, nice, system, idle, iowait, irq, softirq and steal. Later fields are already included in user and nice.
    let [user, nice, system, _, _, irq, softirq, steal, ..] = ticks[..] else { return None };
    Some((user + nice + system + irq + softirq + steal) / rustix::param::clock_ticks_per_second() as f64)
}

/// The command line, with paths shortened to their last part, because local paths mean nothing elsewhere.
pub fn command_line(args: &[String]) -> String {
    let shortened = args.iter().filter(|arg| *arg != "--bench").map(|arg| match arg.split_once('=') {
        Some((name, value)) => format!("{name}={}", last_part(value)),
        None => last_part(arg).to_string(),
    });
    format!("cargo bench --bench versus -- {}", shortened.collect::<Vec<_>>().join(" "))
}

fn last_part(text: &str) -> &str {
    if text.contains("://") { text } else { text.rsplit('/').next().unwrap_or(text) }
}

#[cfg(test)]
#[allow(unused)] // See main.rs.
mod tests {
    use super::*;

    #[test]
    fn process_measures_its_own_usage() {
        let usage = harness::Usage::of(std::process::id()).unwrap();
        assert!(usage.resident_mb > 0.1 && usage.cpu_s >= 0.0, "{usage:?}");
        assert!(harness::Usage::of(0).is_err());
        assert!(cpu_s().unwrap() >= usage.cpu_s);
    }

    #[test]
    fn paths_are_shortened() {
        let args = ["--etcd", "/opt/etcd/etcd", "--out=/tmp/x", "--bench", "--endpoints-a", "http://127.0.0.1:2379"].map(String::from);
        assert_eq!(command_line(&args), "cargo bench --bench versus -- --etcd etcd --out=x --endpoints-a http://127.0.0.1:2379");
    }

    #[test]
    fn every_directory_is_mounted_somewhere() {
        assert!(!mount_of(Path::new(env!("CARGO_TARGET_TMPDIR"))).unwrap().kind.is_empty());
        assert_eq!(mount_of(Path::new("/proc")).unwrap().kind, "proc");
        assert!(facts(Path::new("/")).len() >= 3);
    }
}
