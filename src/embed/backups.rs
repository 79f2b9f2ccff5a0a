//! A node's backups: on request on any node, and on a schedule on the leader. In this module, *the store* is the backup store.
//!
//! All nodes may have the same configuration: `KV_BACKUP_STORE=/mnt/backups`, `KV_BACKUP_SCHEDULE="0 */12 * * *"`. At noon each server
//! checks whether it is the leader, and the leader makes a backup of its own state. Clients back up only on request. Where the backups end
//! up depends on the kind of store:
//!
//! ```text
//! the store is shared: a network file system, or     each backup is made once, whichever server leads; all nodes see all backups
//! the URL of an object store
//! each node has its own directory at that path       it holds the backups made while that node led; the last leader has the newest
//! ```
//!
//! With continuous backups, only the leader keeps talking to the store, so that the requests do not grow with the fleet.
//!
//! [`crate::backup`] makes and supervises the backups; this module presents them in the node's health.
//!
//! # Invariants
//! - An unreachable, full or slow store causes only a failed backup and a log line. The store does not delay the start, occupies at most
//!   [`THREADS`] threads of the node's pool, and delays shutdown by no more than [`CANCEL_TIMEOUT`].
//! - In the health report, `newestAt` and `ageSeconds` cover only the node's own cluster; backups of a former cluster in the same store do
//!   not count.
//! - A node reports a backup as missed only if that backup should be in the node's own store.
//! - If a cluster starts empty while the store has another cluster's backups, it warns of those backups, and never removes them.
//!
//! # Caveats
//! - A new leader makes up for a backup that it does not find in its store. So a backup may be made twice, if the leader changes during
//!   it, or if each node has its own directory.
//! - An unresponsive store blocks the thread that accessed it until it responds, even after the node has stopped.

use std::ops::Deref;
use std::sync::Arc;
use std::time::Duration;

use crate::backup::{BackupConfig, Backups, NodeSite};
use crate::client::Client;
use crate::error::Result;
use crate::runtime::environment;
use crate::telemetry::metrics::Counters;
use crate::telemetry::status::{NodeWarning, unix_ms};

pub(super) mod restore;

/// Shutdown stops waiting for a cancelled backup after this, assuming that the disk is unresponsive.
pub(super) const CANCEL_TIMEOUT: Duration = Duration::from_secs(2);

/// Threads of the node's pool for the store: one runs a backup, one lists the store, and one does the follow-up work for those two.
/// Continuous backups need five more: for segments, the heartbeat, removals, and two checks of the chain. A recovery needs four: for its
/// survey, its restore, its last check, and the search for a successor.
pub(super) const THREADS: usize = 12;

/// The backups of a node, with their part of its health.
pub(super) struct NodeBackups {
    backups: Backups,
    counters: Arc<Counters>,
    /// A warning, if the store's location is probably misspelled.
    misspelled: Option<String>,
}

impl Deref for NodeBackups {
    type Target = Backups;

    fn deref(&self) -> &Backups {
        &self.backups
    }
}

impl NodeBackups {
    /// Starts the backups, on the current runtime.
    ///
    /// # Errors
    /// `Config`, or a shortage of file descriptors or threads.
    pub fn start(client: Client, config: &BackupConfig, counters: Arc<Counters>, node: NodeSite) -> Result<NodeBackups> {
        let backups = Backups::of_node(client, config.clone(), counters.clone(), node)?;
        Ok(NodeBackups { backups, counters, misspelled: config.likely_mistake() })
    }

    /// Warnings about the store that would not show up as a failed or missed backup.
    pub fn warnings(&self) -> Vec<NodeWarning> {
        // Backups are *stranded* if they belong to another cluster, and this cluster has started empty instead of restoring them. `found`
        // is the most serious other problem of the store. Besides `stranded`, only one warning is reported: a misspelling, or else `found`,
        // or else a failure to prune.
        let [stranded, found] = self.counters.backups.store_problems();
        let store = self.misspelled.clone().or(found).or_else(|| self.backups.pruning_failure());
        stranded.map(NodeWarning::StrandedBackups).into_iter().chain(store.map(NodeWarning::BackupStore)).collect()
    }

    /// Returns the state as JSON, without accessing the store. Times are milliseconds since 1970.
    pub fn to_json(&self) -> serde_json::Value {
        let counted = &self.counters.backups;
        let newest = counted.newest();
        let continuous = counted.shipping().as_ref().map(|shipping| shipping.report());
        let last = self.backups.last_try().map(
            |last| serde_json::json!({ "at": unix_ms(last.at), "made": last.outcome.as_ref().ok(), "error": last.outcome.as_ref().err() }),
        );
        serde_json::json!({
            "newestAt": (newest > 0).then(|| newest.saturating_mul(1000)),
            "ageSeconds": counted.age(environment::now()),
            "made": counted.made.get(),
            "failed": counted.failed.get(),
            "lastTry": last,
            "continuous": continuous,
        })
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;
    use std::sync::atomic::{AtomicBool, Ordering};
    use std::time::SystemTime;

    use chrono::Timelike;

    use super::*;
    use crate::backup::RunsSchedule;
    use crate::config::Config;
    use crate::server::Server;

    /// Timeout for each wait in a test.
    const TIMEOUT: Duration = Duration::from_secs(60);

    async fn until(description: &str, mut condition: impl AsyncFnMut() -> bool) {
        let waiting = async {
            while !condition().await {
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        };
        assert!(tokio::time::timeout(TIMEOUT, waiting).await.is_ok(), "{description}: timed out after {TIMEOUT:?}");
    }

    /// Starts a server without listeners, with its data below `home`.
    async fn start_server(home: &Path) -> Server {
        let mut config = Config { data_dir: Some(home.join("data")), ..Config::default() };
        config.listen_client_urls.clear();
        config.listen_peer_urls.clear();
        Server::start(config).await.unwrap()
    }

    fn facts(cluster: Option<u64>, leads: Option<RunsSchedule>) -> NodeSite {
        NodeSite { cluster, leads, member: None, origin: Box::new(|| None) }
    }

    fn missed(counters: &Counters, now: SystemTime) -> Option<SystemTime> {
        counters.backups.state(now).unwrap().missed
    }

    #[tokio::test]
    #[ignore = "slow"]
    async fn leader_waits_for_the_backup_of_its_predecessor() {
        let home = tempfile::tempdir().unwrap();
        let server = start_server(home.path()).await;
        let wanted = BackupConfig::new(home.path().join("backups"));
        let counters = Arc::new(Counters::default());
        let site = facts(Some(server.cluster_id()), Some(Arc::new(|| true)));
        let backups = NodeBackups::start(server.client(), &wanted, counters.clone(), site).unwrap();

        // The predecessor holds the lock for longer than one attempt waits for it.
        let lock = crate::storage::files::when_unlocked(|| crate::storage::files::lock_dir(&wanted.dir)).await.unwrap();
        let predecessor = async {
            tokio::time::sleep(Duration::from_secs(7)).await;
            drop(lock);
        };
        let (made, ()) = tokio::join!(backups.back_up(), predecessor);
        made.unwrap();
        assert_eq!(counters.backups.failed.get(), 0);

        backups.close().await;
        server.shutdown().await.unwrap();
    }

    #[tokio::test]
    async fn followers_and_clients_miss_backups_only_in_a_shared_store() {
        let home = tempfile::tempdir().unwrap();
        let server = start_server(home.path()).await;
        server.client().key("a").put("1").await.unwrap();
        let start = |dir: &str, schedule: &str, leads: Option<bool>| {
            let mut wanted = BackupConfig::new(home.path().join(dir));
            wanted.schedule = Some(schedule.into());
            wanted.jitter = Duration::ZERO;
            let is_leader = leads.map(|leads| Arc::new(move || leads) as RunsSchedule);
            NodeBackups::start(server.client(), &wanted, Arc::default(), facts(Some(server.cluster_id()), is_leader)).unwrap()
        };
        // Whether the node would miss a backup if no more were made.
        let would_miss = async |node: &NodeBackups| {
            node.status().await.unwrap();
            missed(&node.counters, SystemTime::now() + Duration::from_secs(1000 * 86_400)).is_some()
        };
        let only_server = start("only", "0 0 1 1 *", Some(true));
        assert!(would_miss(&only_server).await, "a sole server expects backups from the start");

        let often = "* * * * * *";
        let leader = start("shared", often, Some(true));
        let sharing = start("shared", often, None);
        let follower = start("follower", often, Some(false));
        let client = start("client", often, None);
        until("the store is known to be shared", async || would_miss(&sharing).await).await;
        until("the follower has left a backup to the leader", async || !would_miss(&follower).await).await;
        client.back_up().await.unwrap();
        assert!(would_miss(&leader).await && !would_miss(&client).await);
        for node in [only_server, leader, sharing, follower, client] {
            node.close().await;
        }
        server.shutdown().await.unwrap();
    }

    #[tokio::test]
    async fn failed_backup_is_retried_before_the_next_scheduled_time() {
        let home = tempfile::tempdir().unwrap();
        let server = start_server(home.path()).await;
        // A file prevents the directory from being created.
        let obstacle = home.path().join("obstacle");
        std::fs::write(&obstacle, "").unwrap();
        let mut wanted = BackupConfig::new(obstacle.join("backups"));
        // Once a day, and for the first time in a few seconds.
        let first = chrono::DateTime::<chrono::Utc>::from(SystemTime::now() + Duration::from_secs(5));
        wanted.schedule = Some(format!("{} {} {} * * *", first.second(), first.minute(), first.hour()));
        wanted.jitter = Duration::ZERO;
        let counters = Arc::new(Counters::default());
        let backups = NodeBackups::start(server.client(), &wanted, counters.clone(), facts(None, Some(Arc::new(|| true)))).unwrap();
        until("a failed backup", async || counters.backups.failed.get() > 0).await;
        std::fs::remove_file(&obstacle).unwrap();
        until("a successful retry", async || counters.backups.made.get() == 1).await;
        let tomorrow = SystemTime::now() + Duration::from_secs(23 * 3600);
        until("the next scheduled time", async || backups.status().await.unwrap().next > Some(tomorrow)).await;
        backups.close().await;
        server.shutdown().await.unwrap();
    }

    /// Only the leader makes scheduled backups; any node makes a backup on request; and an unreachable store fails only the current backup.
    #[tokio::test]
    async fn leader_makes_scheduled_backups() {
        let home = tempfile::tempdir().unwrap();
        let server = start_server(home.path()).await;
        server.client().key("a").put("1").await.unwrap();
        // A file prevents the directory from being created.
        let away = home.path().join("away");
        std::fs::write(&away, "").unwrap();
        let mut wanted = BackupConfig::new(away.join("backups"));
        wanted.schedule = Some("* * * * * *".into());
        wanted.jitter = Duration::ZERO;
        let leads = Arc::new(AtomicBool::new(false));
        let asked = leads.clone();
        let counters = Arc::new(Counters::default());
        let is_ours: RunsSchedule = Arc::new(move || asked.load(Ordering::SeqCst));
        let backups =
            NodeBackups::start(server.client(), &wanted, counters.clone(), facts(Some(server.cluster_id()), Some(is_ours))).unwrap();
        backups.back_up().await.unwrap_err();
        assert!(backups.to_json()["lastTry"]["error"].as_str().is_some_and(|why| why.contains("away")), "{}", backups.to_json());
        std::fs::remove_file(&away).unwrap();

        // Two backups fall due, and this node leaves them to the leader.
        let next = async || backups.status().await.unwrap().next;
        for _ in 0..2 {
            let due = next().await;
            until("the next backup is due", async || next().await > due).await;
        }
        assert_eq!((counters.backups.made.get(), counters.backups.failed.get()), (0, 1));
        leads.store(true, Ordering::SeqCst);
        until("a scheduled backup", async || counters.backups.made.get() > 0).await;
        leads.store(false, Ordering::SeqCst);
        let made = backups.back_up().await.unwrap();
        assert_eq!((made.revision, backups.status().await.unwrap().backups.contains(&made)), (2, true));
        assert!(backups.to_json()["newestAt"].as_u64().is_some_and(|at| at > 1_700_000_000_000));
        // A client shares the store.
        let client = NodeBackups::start(server.client(), &wanted, Arc::default(), facts(Some(server.cluster_id()), None)).unwrap();
        assert_eq!(client.status().await.unwrap().next, None);
        client.back_up().await.unwrap();
        assert!(client.to_json()["newestAt"].is_u64());
        // A node of another cluster sees all the backups, but counts none of them.
        let foreign = NodeBackups::start(server.client(), &wanted, Arc::default(), facts(Some(server.cluster_id() ^ 1), None)).unwrap();
        assert_eq!(foreign.status().await.unwrap().backups, client.status().await.unwrap().backups);
        assert!(client.to_json()["newestAt"].is_u64());
        assert!(foreign.to_json()["newestAt"].is_null());
        foreign.close().await;
        for backups in [client, backups] {
            backups.close().await;
            assert!(matches!(backups.back_up().await, Err(crate::Error::Stopped)));
        }
        server.shutdown().await.unwrap();
    }
}
