//! Backups across empty starts, restores and forced clusters: which are removed, which is the latest, and which revisions follow.

use std::fs;
use std::os::unix::fs::{MetadataExt, chown};
use std::path::Path;
use std::time::Duration;

use harness::in_process::{self, insist, put, single_member_config, start_all, stop_all};
use harness::{nodes, until};
use quorate::backup::{self, BUMP_REVISION, BackupConfig, BackupInfo, Backups, RestoreOptions, restore};
use quorate::embed::Node;
use quorate::proto::etcdserverpb::RangeRequest;
use quorate::{ErrorKind, Server, embed};

const BUMP: i64 = BUMP_REVISION as i64;

/// Writes a key, and makes a backup that keeps `keep` of them.
async fn write_and_save(server: &Server, store: &Path, keep: usize) -> BackupInfo {
    put(&server.client(), "key", "value").await;
    let mut config = BackupConfig::new(store);
    config.keep = keep;
    let backups = Backups::start(server, config).unwrap();
    let made = insist("a backup", || backups.back_up()).await;
    backups.shutdown().await;
    made
}

/// As [`write_and_save`], with a single member that runs only meanwhile.
async fn run_and_save(data_dir: &Path, store: &Path, keep: usize) -> BackupInfo {
    let server = Server::start(single_member_config(data_dir)).await.unwrap();
    let made = write_and_save(&server, store, keep).await;
    server.shutdown().await.unwrap();
    made
}

fn stored(store: &Path) -> Vec<BackupInfo> {
    backup::Listing::read(&backup::BackupConfig::new(store)).unwrap().backups
}

fn latest(store: &Path) -> Result<BackupInfo, String> {
    backup::latest(&BackupConfig::new(store)).map_err(|error| error.to_string())
}

#[tokio::test]
async fn empty_start_with_the_same_flags_displaces_no_backup() {
    let home = tempfile::tempdir().unwrap();
    let [data, store] = ["data", "store"].map(|name| home.path().join(name));
    run_and_save(&data, &store, 1).await;
    let good = run_and_save(&data, &store, 1).await;
    assert_eq!(latest(&store).as_ref(), Ok(&good));

    // The new cluster overtakes the lost one's revision.
    fs::remove_dir_all(&data).unwrap();
    let server = Server::start(single_member_config(&data)).await.unwrap();
    for _ in 0..3 {
        write_and_save(&server, &store, 1).await;
    }
    let empty = write_and_save(&server, &store, 1).await;
    server.shutdown().await.unwrap();
    assert_eq!(empty.cluster_id, good.cluster_id);
    assert_eq!(stored(&store), [good.clone(), empty.clone()]);

    let doubt = latest(&store).unwrap_err();
    assert!(doubt.contains(&good.name), "{doubt}");
    assert!(doubt.contains(&empty.name), "{doubt}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn members_share_a_timeline_until_a_cluster_is_forced() {
    let home = tempfile::tempdir().unwrap();
    let store = home.path().join("store");
    let ports = in_process::ports();
    let config = |at| in_process::config(home.path(), &ports, at);
    let servers = start_all(config).await;
    let mut made = Vec::new();
    for server in &servers {
        made.push(write_and_save(server, &store, 1).await);
    }
    assert!(made[0].timeline.is_some());
    assert_eq!(made[2].timeline, made[0].timeline);
    assert_eq!(stored(&store), made[2..]);
    stop_all(servers).await;

    let mut forced = config(2);
    forced.force_new_cluster = true;
    let server = Server::start(forced).await.unwrap();
    let after = write_and_save(&server, &store, 1).await;
    server.shutdown().await.unwrap();
    assert!(after.timeline.is_some());
    assert_ne!(after.timeline, made[2].timeline);
    assert_eq!(stored(&store), [made[2].clone(), after.clone()]);
    assert_eq!(latest(&store), Ok(after));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn forced_cluster_repeats_no_revision_of_the_lost_members() {
    let home = tempfile::tempdir().unwrap();
    let ports = in_process::ports();
    let config = |at| in_process::config(home.path(), &ports, at);
    let mut servers = start_all(config).await;
    put(&servers[2].client(), "key", "shared").await;
    servers.pop().unwrap().shutdown().await.unwrap();
    put(&servers[0].client(), "key", "lost").await;
    let lost = servers[0].client().revision();
    stop_all(servers).await;

    // A later start finds the new revision in the state or in the log, and does not raise it again.
    for is_forced in [true, true, false] {
        let mut config = config(2);
        config.force_new_cluster = is_forced;
        let server = Server::start(config).await.unwrap();
        let client = server.client();
        assert_eq!(insist("a read", async || client.key("key").get().await).await.unwrap().value, "shared");
        assert_eq!(client.revision(), lost - 1 + BUMP);
        let before = RangeRequest::key("key").with_revision(lost);
        assert_eq!(client.range(before).await.unwrap_err().kind(), ErrorKind::Compacted);
        server.shutdown().await.unwrap();
    }
}

/// Leaves a directory as a start with `force-new-cluster` does that is killed before it appends its entries.
fn interrupt_forcing(data_dir: &Path, new_cluster: Option<&str>) {
    let member = data_dir.join("member");
    let identity = fs::read_to_string(member.join("identity")).unwrap();
    let old_cluster = identity.lines().find_map(|line| line.strip_prefix("cluster ")).unwrap();
    fs::write(member.join("forced"), old_cluster).unwrap();

    let (fields, _) = identity.split_once("crc32c ").unwrap();
    let fields = fields.replace(old_cluster, new_cluster.unwrap_or(old_cluster));
    fs::write(member.join("identity"), format!("{fields}crc32c {:08x}\n", crc32c::crc32c(fields.as_bytes()))).unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn interrupted_forcing_is_completed_once_the_id_has_changed() {
    let home = tempfile::tempdir().unwrap();
    let stores = [0, 1].map(|at| home.path().join(format!("store-{at}")));
    let ports = in_process::ports();
    let config = |at| in_process::config(home.path(), &ports, at);
    stop_all(start_all(config).await).await;

    // The id is unchanged, so a start without the flag returns to the old cluster.
    interrupt_forcing(&config(0).data_dir.unwrap(), None);
    let servers = start_all(config).await;
    let before = write_and_save(&servers[0], &stores[0], 1).await;
    assert_eq!(write_and_save(&servers[1], &stores[1], 1).await.timeline, before.timeline);
    stop_all(servers).await;

    // A running member of the old cluster must not make a directory with the new id look misplaced.
    let old_member = Server::start(config(2)).await.unwrap();
    for (at, has_flag) in [(0, true), (1, false)] {
        let mut config = config(at);
        config.force_new_cluster = has_flag;
        interrupt_forcing(config.data_dir.as_ref().unwrap(), Some("0123456789abcdef"));
        let server = Server::start(config).await.unwrap();
        let after = write_and_save(&server, &stores[at], 1).await;
        server.shutdown().await.unwrap();
        assert_ne!(after.cluster_id, before.cluster_id);
        assert_eq!(latest(&stores[at]), Ok(after), "the new timeline continues the old cluster's");
    }
    old_member.shutdown().await.unwrap();
}

#[tokio::test]
async fn restore_continues_the_line_unless_its_parent_goes_on() {
    let home = tempfile::tempdir().unwrap();
    let [data, copy, store] = ["data", "copy", "store"].map(|name| home.path().join(name));
    let older = run_and_save(&data, &store, 0).await;
    run_and_save(&data, &store, 0).await;

    restore(&older.path, &RestoreOptions::new(&copy)).unwrap();
    let child = run_and_save(&copy, &store, 1).await;
    assert_eq!(stored(&store).len(), 3, "the parent's backups stay");
    assert_eq!(latest(&store), Ok(child));

    run_and_save(&data, &store, 0).await;
    assert!(latest(&store).unwrap_err().contains("different timelines"));
}

#[tokio::test]
async fn revisions_rise_across_restores() {
    let home = tempfile::tempdir().unwrap();
    let [data, other, store, elsewhere] = ["data", "other", "store", "elsewhere"].map(|name| home.path().join(name));
    let file = run_and_save(&data, &store, 0).await.path;
    let restored = |data_dir: &Path| restore(&file, &RestoreOptions::new(data_dir)).unwrap().revision;
    assert_eq!(restored(&data), BUMP + 2);

    // The directory knows of the first restore, and of the write since.
    assert_eq!(run_and_save(&data, &elsewhere, 0).await.revision, BUMP + 3);
    assert_eq!(restored(&data), 2 * BUMP + 3);

    // Only the store knows of the second.
    assert_eq!(run_and_save(&data, &store, 0).await.revision, 2 * BUMP + 4);
    assert_eq!(restored(&other), 3 * BUMP + 4);

    // The state of the third is lost.
    fs::remove_dir_all(other.join("member/state")).unwrap();
    assert_eq!(restored(&other), 4 * BUMP + 4);
}

#[tokio::test]
async fn missed_backup_is_made_up() {
    let home = tempfile::tempdir().unwrap();
    let [data, store] = ["data", "store"].map(|name| home.path().join(name));
    let made = run_and_save(&data, &store, 0).await;
    fs::rename(&made.path, store.join("quorate-20200601T000000.000Z-r2.backup")).unwrap();

    let server = Server::start(single_member_config(&data)).await.unwrap();
    let mut config = BackupConfig::new(&store);
    // The last such time was in 2024, and the next is decades away.
    config.schedule = Some("@every 1720000000s".into());
    config.jitter = Duration::ZERO;
    let backups = Backups::start(&server, config).unwrap();
    until("the missed backup", async || stored(&store).len() == 2).await;
    backups.shutdown().await;
    server.shutdown().await.unwrap();
}

fn warning(node: &Node, id: &str) -> Option<String> {
    let health = node.health_json();
    let found = health["warnings"].as_array()?.iter().find(|warning| warning["id"] == id)?;
    Some(found["message"].as_str()?.to_owned())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_that_starts_empty_warns_of_its_backups() {
    let home = tempfile::tempdir().unwrap();
    let store = home.path().join("store");
    let mut configs = nodes::configs(home.path(), 1);
    let backup = configs[0].backup.insert(BackupConfig::new(&store));
    (backup.keep, backup.continuous) = (1, Some(Duration::ZERO));
    let node = nodes::start_writable(&configs).await.remove(0);
    nodes::put(node.client(), "volumes/a", "3 replicas").await;
    let good = node.back_up().await.unwrap();
    node.shutdown().await.unwrap();

    // The node gets its backup store too late to wait for it.
    fs::remove_dir_all(&configs[0].data_dir).unwrap();
    let backup = configs[0].backup.take();
    nodes::start_writable(&configs).await.remove(0).shutdown().await.unwrap();
    configs[0].backup = backup;
    let node = nodes::start_writable(&configs).await.remove(0);
    until("the warning", async || warning(&node, "stranded-backups").is_some_and(|text| text.contains(&good.name))).await;
    let empty = node.back_up().await.unwrap();
    assert_eq!(stored(&store), [good.clone(), empty]);
    node.shutdown().await.unwrap();

    let revisions = [(); 2].map(|()| embed::restore(&good.path, &configs[0], &RestoreOptions::new("")).unwrap().server.revision);
    assert_eq!(revisions, [good.revision + BUMP, good.revision + 2 * BUMP]);
}

#[tokio::test]
#[ignore = "needs root for changing the owner of files"]
async fn files_that_root_creates_get_the_owner_of_their_directory() {
    const USER: u32 = 61234;
    fn check_owner(path: &Path) {
        let found = path.symlink_metadata().unwrap();
        assert_eq!((found.uid(), found.gid()), (USER, USER), "{}", path.display());
        if found.is_dir() {
            fs::read_dir(path).unwrap().for_each(|entry| check_owner(&entry.unwrap().path()));
        }
    }

    let home = tempfile::tempdir().unwrap();
    let service = home.path().join("service");
    fs::create_dir(&service).unwrap();
    chown(&service, Some(USER), Some(USER)).unwrap();
    let file = run_and_save(&home.path().join("data"), &service.join("backups/daily"), 0).await.path;

    let mut options = RestoreOptions::new(service.join("standalone"));
    let node = nodes::configs(&service, 1).remove(0);
    // The second restore sets the first one's data aside.
    for wal_dir in [None, Some(service.join("log"))] {
        options.wal_dir = wal_dir;
        restore(&file, &options).unwrap();
        embed::restore(&file, &node, &RestoreOptions::new("")).unwrap();
        check_owner(&service);
    }

    // Only a member that has run can be exported.
    let data_dir = service.join("exported");
    run_and_save(&data_dir, &service.join("backups/exported"), 0).await;
    harness::run(std::process::Command::new("chown").args(["-R", &format!("{USER}:{USER}")]).arg(&data_dir));
    assert!(quorate::backup::export(&data_dir).unwrap().unwrap().aside.is_some());
    check_owner(&service);
}
