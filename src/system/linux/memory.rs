//! The memory available to this process: the machine's total, or the limit of the process's cgroup or an ancestor cgroup if that is lower.

use std::fs;
use std::path::Path;

/// The available memory in bytes.
pub(crate) fn available_memory() -> u64 {
    let info = rustix::system::sysinfo();
    let machine = (info.totalram as u64).saturating_mul(u64::from(info.mem_unit));
    let groups = fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
    cgroup_limit(&groups, Path::new("/sys/fs/cgroup")).map_or(machine, |limit| limit.min(machine))
}

/// The lowest memory limit of the cgroups (v1 or v2) in `groups` and their ancestors. A container may see its own cgroup mounted as the
/// root, without the ancestors' names.
fn cgroup_limit(groups: &str, root: &Path) -> Option<u64> {
    let limits = groups.lines().filter_map(|line| {
        let (controllers, group) = line.split_once(':')?.1.split_once(":/")?;
        let files: &[&str] = match controllers {
            "" => &["memory.max", "memory.high"],
            "memory" => &["memory.limit_in_bytes"],
            _ => &[],
        };
        let paths =
            Path::new(group).ancestors().flat_map(|group| files.iter().map(move |file| root.join(controllers).join(group).join(file)));
        // `max` means no limit, and fails to parse.
        paths.filter_map(|path| fs::read_to_string(path).ok()?.trim().parse::<u64>().ok()).min()
    });
    limits.min()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lowest_ancestor_limit_applies() {
        let root = tempfile::tempdir().unwrap();
        for (file, limit) in [
            ("pod/memory.max", "4000\n"),
            ("pod/a/memory.max", "max\n"),
            ("pod/b/memory.high", "300\n"),
            ("memory/memory.limit_in_bytes", "20\n"),
        ] {
            let path = root.path().join(file);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, limit).unwrap();
        }
        let limits = ["0::/pod/a\n", "0::/pod/b\n", "5:cpu:/pod\n4:memory:/docker/1f\n0::/\n", "0::/other\n", ""];
        assert_eq!(limits.map(|groups| cgroup_limit(groups, root.path())), [Some(4000), Some(300), Some(20), None, None]);
    }
}
