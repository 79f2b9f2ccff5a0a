//! The memory available to this process: the machine's total, or the limit of the process's cgroup or an ancestor cgroup if that is lower.

use std::fs;
use std::path::Path;

/// The cgroup v2 files with the limits at which a process is killed.
const HARD_LIMITS: &[&str] = &["memory.max"];
/// The cgroup v2 files with the limits at which a process is killed or throttled.
const THROTTLING_LIMITS: &[&str] = &["memory.max", "memory.high"];

/// cgroup v1 shows a missing limit as a number above this.
const UNLIMITED_V1: u64 = 1 << 62;

/// The available memory in bytes.
pub(crate) fn available_memory() -> u64 {
    let info = rustix::system::sysinfo();
    let machine = (info.totalram as u64).saturating_mul(u64::from(info.mem_unit));
    own_cgroup_limit(THROTTLING_LIMITS).map_or(machine, |limit| limit.min(machine))
}

/// The memory in bytes at which the kernel kills a process of this cgroup; `None` if there is no such limit.
pub(crate) fn memory_ceiling() -> Option<u64> {
    own_cgroup_limit(HARD_LIMITS).filter(|limit| *limit < UNLIMITED_V1)
}

fn own_cgroup_limit(v2_files: &[&str]) -> Option<u64> {
    cgroup_limit(&fs::read_to_string("/proc/self/cgroup").ok()?, Path::new("/sys/fs/cgroup"), v2_files)
}

/// The lowest memory limit of the cgroups (v1 or v2) in `groups`, the text of `/proc/self/cgroup`, and of their ancestors.
///
/// A container may have its own cgroup mounted as the root, so that the listed path does not exist. Missing files are skipped, and the
/// limit is then found at the root, which is the last ancestor.
fn cgroup_limit(groups: &str, root: &Path, v2_files: &[&str]) -> Option<u64> {
    let limits = groups.lines().filter_map(|line| {
        // A line is `id:controllers:/group`. cgroup v2 lists no controllers.
        let (controllers, group) = line.split_once(':')?.1.split_once(":/")?;
        let files: &[&str] = match controllers {
            "" => v2_files,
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
        assert_eq!(
            limits.map(|groups| cgroup_limit(groups, root.path(), THROTTLING_LIMITS)),
            [Some(4000), Some(300), Some(20), None, None]
        );
        assert_eq!(cgroup_limit("0::/pod/b\n", root.path(), HARD_LIMITS), Some(4000));
    }
}
