//! Members that get out of full and damaged disks by themselves.
//!
//! A seed determines a test's choices, but not its timing. `QUORATE_DISK_SEEDS` is the number of seeds, and `QUORATE_DISK_FROM` the first.

mod damaged;
mod full;
mod salvage;

use std::fs::{self, File};
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use harness::disk::{self, Mount, files_below};
use harness::pb::HashKvRequest;
use harness::{Builder, Cluster, Member, TIMEOUT, eventually, http1, setting};
use tempfile::TempDir;

const MIB: u64 = 1 << 20;

fn seeds(default_count: u64) -> Range<u64> {
    let from = setting("QUORATE_DISK_FROM").unwrap_or(0);
    from..from + setting("QUORATE_DISK_SEEDS").unwrap_or(default_count)
}

/// A member's own file system. The fields are dropped in order.
struct Volume {
    mount: Mount,
    home: TempDir,
}

impl Volume {
    /// Mounts a file system as the data directory of a member that has not started yet.
    fn mount(member: &Member, kind: &str, mib: u64) -> Volume {
        let home = tempfile::tempdir().unwrap();
        let mount = disk::file_system(home.path(), kind, mib * MIB).unwrap();
        std::os::unix::fs::symlink(&mount.path, member.data_dir()).unwrap();
        Volume { mount, home }
    }
}

/// Starts a cluster whose first members have file systems of these sizes in MiB.
async fn start_on(builder: Builder, kind: &str, sizes: &[u64]) -> (Vec<Volume>, Cluster) {
    let mut cluster = builder.build();
    let volumes = cluster.iter().zip(sizes).map(|(member, mib)| Volume::mount(member, kind, *mib)).collect();
    start(&mut cluster).await;
    (volumes, cluster)
}

async fn start(cluster: &mut Cluster) {
    cluster.iter_mut().for_each(Member::spawn);
    cluster.wait_until_ready().await;
    cluster.until_published().await;
}

/// Gives the first member a log outside its data directory, and returns the log's directory.
fn separate_log(cluster: &mut Cluster) -> PathBuf {
    let wal = cluster.path("wal");
    cluster[0].add_flag(format!("--wal-dir={}", wal.display()));
    wal
}

/// The member's files whose path contains `part`.
fn files(member: &Member, part: &str) -> Vec<PathBuf> {
    files_below(&member.data_dir().join("member")).into_iter().filter(|path| path.to_string_lossy().contains(part)).collect()
}

/// The file and offset of each copy of a text in the files whose path contains `part`.
fn places(member: &Member, part: &str, mark: &str) -> Vec<(PathBuf, usize)> {
    let mut places = Vec::new();
    for path in files(member, part) {
        let bytes = fs::read(&path).unwrap();
        let found = bytes.windows(mark.len()).enumerate().filter(|(_, window)| *window == mark.as_bytes());
        places.extend(found.map(|(at, _)| (path.clone(), at)));
    }
    assert!(!places.is_empty(), "{mark:?} is in no file with {part:?}");
    places
}

fn flip(path: &Path, at: usize) {
    let file = File::options().read(true).write(true).open(path).unwrap();
    let mut byte = [0];
    file.read_exact_at(&mut byte, at as u64).unwrap();
    file.write_all_at(&[byte[0] ^ 1], at as u64).unwrap();
}

fn metric(member: &Member, name: &str) -> u64 {
    harness::metric(&http1::request(member.url(), &http1::get("/metrics"), "").unwrap().body, name)
}

fn rebuilds(member: &Member) -> u64 {
    metric(member, "quorate_state_rebuilds_total")
}

async fn until_health_is(member: &Member, status: u16) {
    harness::until(&format!("/health of {} is {status}", member.name), async || member.client().health().await.ok() == Some(status)).await;
}

/// Waits until every member accepts a put and is healthy, and asserts that all have the same history.
async fn assert_recovers(cluster: &Cluster) {
    let mut revision = 0;
    for member in cluster.iter() {
        let put = async || member.client().put("recovered", vec![0; 100_000]).await;
        revision = eventually(&format!("a put at {}", member.name), TIMEOUT, put).await;
        until_health_is(member, 200).await;
    }

    let mut hashes = Vec::new();
    for member in cluster.iter() {
        let hash = async || member.clients().await.maintenance.hash_kv(HashKvRequest { revision }).await;
        hashes.push(eventually("a hash", TIMEOUT, hash).await.into_inner().hash);
    }
    assert_eq!(hashes, vec![hashes[0]; cluster.len()]);
}
