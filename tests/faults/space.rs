//! Disk space under minutes' worth of overwrites, on full disks, and on file systems that behave differently.

use std::path::Path;
use std::time::Duration;

use harness::disk::{self, Mount};
use harness::load::{Overwrites, directory_bytes};
use harness::pb::SnapshotRequest;
use harness::pb::maintenance_client::MaintenanceClient;
use harness::{Client, Cluster, TIMEOUT, binary, eventually, until};
use tempfile::TempDir;

const MIB: u64 = 1 << 20;

async fn start_in(dir: &Path, quota_bytes: u64) -> Cluster {
    Cluster::builder(binary()).size(1).parent_dir(dir).flag(format!("--quota-backend-bytes={quota_bytes}")).start().await
}

async fn wait_for_large_put(client: &Client) {
    eventually("a large put", TIMEOUT, async || client.put("large", vec![0; 1_000_000]).await).await;
}

/// A member on its own disk. The fields are dropped in order.
struct OnDisk {
    cluster: Cluster,
    mount: Mount,
    _dir: TempDir,
}

impl OnDisk {
    async fn start(kind: &str, bytes: u64) -> OnDisk {
        let dir = tempfile::tempdir().unwrap();
        let mount = disk::file_system(dir.path(), kind, bytes).unwrap();
        OnDisk { cluster: start_in(&mount.path, 8 << 30).await, mount, _dir: dir }
    }

    /// Overwrites keys without compacting until the disk is full. Returns the newest revision.
    async fn fill_with_revisions(&self) -> i64 {
        let client = self.cluster[0].client();
        let mut revision = 0;
        loop {
            match client.put(&format!("key{}", revision % 20), vec![1; 100_000]).await {
                Ok(written) => revision = written,
                Err(status) => break assert!(status.message().contains("database space exceeded"), "{status}"),
            }
        }
        revision
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn freeing_keeps_pace_with_overwrites() {
    let dir = tempfile::tempdir().unwrap();
    let cluster = start_in(dir.path(), 32 * MIB).await;
    let state = cluster[0].data_dir().join("member/state");
    let mut load = Overwrites::new(cluster[0].client(), 20, 100_000);
    // Twenty times the quota, and any refused put fails the test.
    while load.written_bytes() < 640 * MIB {
        load.write_and_compact().await;
        let bytes = directory_bytes(&state);
        assert!(bytes < 256 * MIB, "the state has {bytes} bytes after {} were written", load.written_bytes());
    }
    until("the space is freed", async || directory_bytes(&state) < 80 * MIB).await;
}

/// The snapshot pins the history, and its client has stopped reading.
#[tokio::test]
#[ignore = "slow"]
async fn stalled_snapshot_fails_before_a_put_does() {
    let cluster = start_in(&std::env::temp_dir(), 100 * MIB).await;
    let mut load = Overwrites::new(cluster[0].client(), 400, 100_000);
    while load.written_bytes() < 40 * MIB {
        load.write_and_compact().await;
    }
    let mut snapshot =
        MaintenanceClient::new(cluster[0].client().reconnect().channel()).snapshot(SnapshotRequest {}).await.unwrap().into_inner();
    while load.written_bytes() < 340 * MIB {
        load.write_and_compact().await;
    }
    // A client that stalls for long loses its stream anyway, so any error will do.
    while let Ok(message) = snapshot.message().await {
        assert!(message.is_some(), "the snapshot is complete, although its history was removed");
    }
}

#[tokio::test]
async fn member_stops_when_its_directory_is_deleted() {
    for (part, writes) in [("", true), ("member/wal", true), ("member/state", false)] {
        let mut cluster = Cluster::builder(binary()).size(1).start().await;
        let deleted = cluster[0].data_dir().join(part);
        // The member may create a file meanwhile.
        until("the deletion", async || std::fs::remove_dir_all(&deleted).is_ok()).await;
        if writes {
            cluster[0].client().put("lost", "").await.unwrap_err();
        }
        assert!(!cluster[0].wait().await.success(), "{part}");
        // Creating the next segment may fail first.
        assert!(["was deleted", "No such file"].iter().any(|text| cluster[0].log().contains(text)), "{part}");
    }
}

#[tokio::test]
#[ignore = "needs root to mount a tmpfs"]
async fn member_stops_when_its_disk_is_unmounted() {
    let OnDisk { mut cluster, mount, _dir } = OnDisk::start("tmpfs", 400 * MIB).await;
    drop(mount);
    cluster[0].client().put("lost", "").await.unwrap_err();
    assert!(!cluster[0].wait().await.success());
}

#[tokio::test]
#[ignore = "needs root to mount a ramfs"]
async fn file_system_without_a_size_is_not_full() {
    let disk = OnDisk::start("ramfs", 0).await;
    let mut load = Overwrites::new(disk.cluster[0].client(), 20, 100_000);
    while load.written_bytes() < 40 * MIB {
        load.write_and_compact().await;
    }
}

/// Fills the disk with old revisions, gives the rest to another program, and compacts: once at run time, and once after a crash.
async fn gets_out_of_its_own_garbage(kind: &str) {
    let mut disk = OnDisk::start(kind, 600 * MIB).await;
    let client = disk.cluster[0].client().clone();
    for (round, crashes) in [false, true].into_iter().enumerate() {
        // The disk may be full again at the first put, but each round needs a revision that is not compacted yet.
        let first = eventually("a put", TIMEOUT, async || client.put("key0", vec![1; 100_000]).await).await;
        let revision = disk.fill_with_revisions().await.max(first);
        disk::fill(&disk.mount.path.join(format!("ballast{round}")));
        if crashes {
            disk.cluster[0].kill();
            disk.cluster[0].spawn();
        }
        // An attempt that has timed out may still have taken effect.
        let is_done = |status: &tonic::Status| status.message().contains("has been compacted");
        let compact = async || client.compact(revision).await.or_else(|status| if is_done(&status) { Ok(()) } else { Err(status) });
        eventually("the compaction", TIMEOUT, compact).await;
        wait_for_large_put(&client).await;
        assert_eq!(client.get("key0").await.unwrap().map(|value| value.len()), Some(100_000));
    }
}

async fn outlives_a_disk_that_others_fill(kind: &str) {
    let mut disk = OnDisk::start(kind, 600 * MIB).await;
    let client = disk.cluster[0].client().clone();
    client.put("kept", "yes").await.unwrap();
    // The other program keeps taking whatever becomes free.
    let ballast = |round| disk.mount.path.join(format!("ballast{round}"));
    for round in 0..30 {
        disk::fill(&ballast(round));
        let _ = tokio::time::timeout(Duration::from_secs(1), client.put("key", vec![round; 30_000])).await;
        assert_eq!(client.get("kept").await.unwrap().as_deref(), Some(&b"yes"[..]));
        tokio::time::sleep(Duration::from_millis(300)).await;
    }
    (0..30).for_each(|round| drop(std::fs::remove_file(ballast(round))));
    wait_for_large_put(&client).await;
    assert_eq!(disk.cluster[0].exited(), None);
}

#[tokio::test]
#[ignore = "needs root to mount a tmpfs"]
async fn member_gets_out_of_its_own_garbage() {
    gets_out_of_its_own_garbage("tmpfs").await;
}

/// The log's next segment does not fit, and there is nothing left to purge.
#[tokio::test]
#[ignore = "needs root to mount a tmpfs"]
async fn member_accepts_puts_again_when_others_make_room() {
    let disk = OnDisk::start("tmpfs", 200 * MIB).await;
    let ballast = disk.mount.path.join("ballast");
    disk::fill(&ballast);
    disk.fill_with_revisions().await;
    tokio::time::sleep(Duration::from_secs(3)).await;
    std::fs::remove_file(ballast).unwrap();
    wait_for_large_put(disk.cluster[0].client()).await;
}

/// The file systems that `docs/limits.md` names. `.ci/long file-systems` runs these tests.
mod file_systems {
    use super::*;

    async fn check(kind: &str) {
        outlives_a_disk_that_others_fill(kind).await;
        gets_out_of_its_own_garbage(kind).await;
    }

    #[tokio::test]
    #[ignore = "needs root and mkfs.ext4"]
    async fn ext4() {
        check("ext4").await;
    }

    #[tokio::test]
    #[ignore = "needs root and mkfs.xfs"]
    async fn xfs() {
        check("xfs").await;
    }

    #[tokio::test]
    #[ignore = "needs root and mkfs.btrfs"]
    async fn btrfs() {
        check("btrfs").await;
    }
}
