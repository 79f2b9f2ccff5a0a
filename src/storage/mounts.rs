//! Finds a data disk that `/etc/fstab` lists, but that is not mounted yet. Its mount point looks like the empty directory of a first start.
//!
//! # Invariants
//! - Only a directory without data is checked, so an outdated line never stops a store that exists.
//! - A mount further down the path makes the line irrelevant, as in a container that shares its host's `/etc`.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use tokio::time::Instant;

use super::files::resolved;
use super::kind::DirKind;
use crate::runtime::environment;
use crate::system;

/// The pause between two calls of [`DiskWait::reason`].
pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(500);

const LOG_INTERVAL: Duration = Duration::from_secs(30);

/// Maximum links to follow in a path, as in Linux.
const LINKS_MAX: usize = 40;

/// The wait of a member or a node for the disks of its directories.
pub(crate) struct DiskWait {
    data_dir: PathBuf,
    wal_dir: Option<PathBuf>,
    logged_at: Option<Instant>,
}

impl DiskWait {
    pub fn new(data_dir: &Path, wal_dir: Option<&Path>) -> DiskWait {
        DiskWait { data_dir: data_dir.to_owned(), wal_dir: wal_dir.map(Path::to_owned), logged_at: None }
    }

    /// Why the start has to wait; `None` if it may go on. Logs the reason now and then.
    pub fn reason(&mut self) -> Option<String> {
        let data_dir = &self.data_dir;
        // A start that has only waited leaves a `member` without an identity.
        if data_dir.join("member/identity").exists() || matches!(DirKind::of(data_dir), DirKind::Node | DirKind::Etcd) {
            return None;
        }
        let deepest = ["member/wal", "server/member/wal"].map(|log| data_dir.join(log));
        let reason = deepest.iter().chain(&self.wal_dir).find_map(|dir| missing_disk(dir))?;

        if self.logged_at.is_none_or(|at| at.elapsed() >= LOG_INTERVAL) {
            tracing::warn!(reason, "waiting for a disk");
            self.logged_at = Some(Instant::now());
        }
        Some(reason)
    }
}

/// Describes the file system that is missing for a directory, with the remedy.
pub(crate) fn missing_disk(dir: &Path) -> Option<String> {
    let (listed, mounted) = system::mount_tables().filter(|_| !environment::is_simulated())?;
    let point = unmounted(dir, &listed, &mounted)?;
    Some(format!(
        "/etc/fstab lists a file system at {}, which is not mounted, and may have the data. Mount it, or remove that line",
        point.display()
    ))
}

/// The mount point in the table `listed` that lies between `dir` and the nearest one in the table `mounted`.
fn unmounted(dir: &Path, listed: &str, mounted: &str) -> Option<PathBuf> {
    let mounted: Vec<PathBuf> = mount_points(mounted).collect();
    // Resolve only the points that are not mounted, because another file system may hang.
    let missing: Vec<PathBuf> = mount_points(listed).filter(|point| !mounted.contains(point)).map(|point| target(&point)).collect();
    let dir = target(dir);
    let mut candidates = dir.ancestors().take_while(|path| path.parent().is_some() && !mounted.iter().any(|point| point == path));
    candidates.find(|path| missing.iter().any(|point| point == path)).map(Path::to_owned)
}

/// The second column of a table in the format of `fstab`.
fn mount_points(table: &str) -> impl Iterator<Item = PathBuf> {
    let lines = table.lines().filter(|line| !line.trim_start().starts_with('#'));
    let points = lines.filter_map(|line| line.split_ascii_whitespace().nth(1)).filter(|point| point.starts_with('/'));
    points.map(|point| point.replace(r"\040", " ").replace(r"\011", "\t").replace(r"\134", r"\").into())
}

/// Resolves a path, including a link whose target is missing because it is on the disk.
fn target(path: &Path) -> PathBuf {
    let follow = |path: &PathBuf| {
        let (link, target) = path.ancestors().find_map(|link| Some((link, fs::read_link(link).ok()?)))?;
        Some(resolved(&link.parent()?.join(target).join(path.strip_prefix(link).ok()?)))
    };
    std::iter::successors(Some(resolved(path)), follow).take(LINKS_MAX).last().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn only_a_missing_mount_above_the_directory_counts() {
        let listed = "# /dev/a /old ext4\n/dev/b / ext4\n/dev/c none swap\nLABEL=d\t/late/ ext4 nofail\r\n/dev/e /my\\040disk xfs\n\
                      /dev/f /host ext4\n/dev/g /there ext4\n/dev/h /there/nested ext4\n";
        let mounted = "/dev/g /there ext4 rw 0 0\n/dev/i /host/volume ext4 rw 0 0\n";
        for (dir, expected) in [
            ("/late", Some("/late")),
            ("/late/kv/member", Some("/late")),
            ("/my disk/kv", Some("/my disk")),
            ("/there/nested/kv", Some("/there/nested")),
            ("/there/kv", None),
            ("/host/volume/kv", None),
            ("/later/kv", None),
            ("/old/kv", None),
        ] {
            assert_eq!(unmounted(Path::new(dir), listed, mounted).as_deref(), expected.map(Path::new), "{dir}");
        }
    }

    #[test]
    fn links_are_followed_on_both_sides() {
        let home = tempfile::tempdir().unwrap();
        let home = home.path().canonicalize().unwrap();
        let [disk, alias, data] = ["disk", "alias", "data"].map(|name| home.join(name));
        fs::create_dir(&disk).unwrap();
        symlink("disk", &alias).unwrap();
        symlink(disk.join("kv"), &data).unwrap();

        let table = |point: &Path| format!("/dev/a {} ext4 defaults 0 2\n", point.display());
        assert_eq!(unmounted(&data.join("member"), &table(&alias), ""), Some(disk.clone()));
        assert_eq!(unmounted(&data.join("member"), &table(&alias), &table(&disk)), None);
    }
}
