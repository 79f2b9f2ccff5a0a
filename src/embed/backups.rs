//! The backups of a node: on request on any of them, on a schedule on the leader.
//!
//! All nodes may have the same configuration: `KV_BACKUP_STORE=/mnt/backups`, `KV_BACKUP_SCHEDULE="0 */12 * * *"`. At noon each server checks whether it is
//! the leader, and the leader makes a backup of its own state. Clients make none unless they are asked.
//!
//! ```text
//! the store is shared: a network file system, or     each backup is made once, whichever server leads; all nodes see all of them
//! the URL of an object store
//! each node has a directory of its own there         those that were made while it led; the last leader has the newest
//! ```
//!
//! [`crate::backup`] makes, keeps and deletes them; this module decides which node does that, and when.
//!
//! # Invariants
//! - A store that is unreachable, full or slow costs a backup and a log line, and no more: it is not accessed when the node starts, access to it takes no
//!   more than [`THREADS`] of the node's pool, and a node that stops waits for it no longer than [`END`].
//! - `newestAt` and the age are those of the node's own cluster: backups of a former one in the same store do not count.
//!
//! # Caveats
//! - When the leader changes at the very time of a backup, it may be made twice, or be left out until the next time.
//! - A store that does not answer blocks the thread that has accessed it, also after the node has stopped: until it answers.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use crate::backup::{self, BackupConfig, BackupInfo, Backups, RunsSchedule, Status};
use crate::client::Client;
use crate::config::BackupLocation;
use crate::error::Result;
use crate::metrics::Counters;
use crate::status::unix_ms;

/// How often the store is listed, for backups of other nodes; an object store less often, where each request may cost money.
const LIST_INTERVAL: Duration = Duration::from_secs(30);
const LIST_INTERVAL_REMOTE: Duration = Duration::from_secs(300);

/// How long a node that stops waits for a backup to be cancelled. Beyond it the disk does not answer, and is not waited for.
pub(super) const END: Duration = Duration::from_secs(2);

/// Threads of the node's pool for the store: one for a backup, one for a listing, and one for what follows either.
pub(super) const THREADS: usize = 3;

/// The backups of a node.
pub(super) struct NodeBackups {
    backups: Backups,
    counters: Arc<Counters>,
    /// The servers' cluster id.
    cluster: Option<u64>,
    interval: Duration,
}

impl NodeBackups {
    /// Starts the schedule, on the current runtime. `is_leader` is that of a server; without, the schedule is left to the servers.
    ///
    /// # Errors
    /// `Config`.
    pub fn start(
        client: Client,
        config: &BackupConfig,
        counters: Arc<Counters>,
        cluster: Option<u64>,
        is_leader: Option<RunsSchedule>,
    ) -> Result<NodeBackups> {
        let interval = if BackupLocation::is_object_store(&config.dir) { LIST_INTERVAL_REMOTE } else { LIST_INTERVAL };
        counters.backups.expect(config.cron()?, config.jitter + interval);
        let mut config = config.clone();
        if is_leader.is_none() {
            config.schedule = None;
        }
        let backups = Backups::shared(client, config, counters.clone(), is_leader.unwrap_or_else(|| Arc::new(|| false)))?;
        Ok(NodeBackups { backups, counters, cluster, interval })
    }

    pub async fn back_up(&self) -> Result<BackupInfo> {
        self.backups.back_up().await
    }

    pub async fn status(&self) -> Result<Status> {
        let status = self.backups.status().await?;
        self.counters.backups.see(backup::newest(&status.backups, self.cluster, SystemTime::now()));
        Ok(status)
    }

    /// Lists the store from time to time, until it is dropped.
    pub async fn watch(&self) {
        let mut ticks = tokio::time::interval(self.interval);
        loop {
            ticks.tick().await;
            if let Err(error) = self.status().await {
                tracing::debug!(%error, "the store of backups cannot be listed");
            }
        }
    }

    /// Whether a backup is being made.
    pub fn is_running(&self) -> bool {
        self.backups.is_running()
    }

    /// Ends the schedule, and cancels a backup that is being made.
    pub async fn close(&self) {
        self.backups.close().await;
    }

    /// The state as JSON, without access to the store. Times are milliseconds since 1970.
    pub fn to_json(&self) -> serde_json::Value {
        let counted = &self.counters.backups;
        let newest = counted.newest();
        let last = self.backups.last_try().map(
            |last| serde_json::json!({ "at": unix_ms(last.at), "made": last.outcome.as_ref().ok(), "error": last.outcome.as_ref().err() }),
        );
        serde_json::json!({
            "newestAt": (newest > 0).then(|| newest.saturating_mul(1000)),
            "ageSeconds": counted.age(SystemTime::now()),
            "made": counted.made.get(),
            "failed": counted.failed.get(),
            "lastTry": last,
        })
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicBool, Ordering};

    use super::*;
    use crate::config::Config;
    use crate::server::Server;

    /// A test that waits longer has failed.
    const PATIENCE: Duration = Duration::from_secs(60);

    async fn until(what: &str, mut is_so: impl AsyncFnMut() -> bool) {
        let waiting = async {
            while !is_so().await {
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        };
        assert!(tokio::time::timeout(PATIENCE, waiting).await.is_ok(), "{what}: not within {PATIENCE:?}");
    }

    /// Only the leader makes scheduled backups; any node makes one on request; and an unreachable store costs only that backup.
    #[tokio::test]
    async fn the_leader_makes_scheduled_backups() {
        let home = tempfile::tempdir().unwrap();
        let mut config = Config { data_dir: Some(home.path().join("data")), ..Config::default() };
        config.listen_client_urls.clear();
        config.listen_peer_urls.clear();
        let server = Server::start(config).await.unwrap();
        server.client().put("a", "1").await.unwrap();
        // It cannot be made where a file is.
        let away = home.path().join("away");
        std::fs::write(&away, "").unwrap();
        let mut wanted = BackupConfig::new(away.join("backups"));
        wanted.schedule = Some("* * * * * *".into());
        wanted.jitter = Duration::ZERO;
        let leads = Arc::new(AtomicBool::new(false));
        let asked = leads.clone();
        let counters = Arc::new(Counters::default());
        let is_ours: RunsSchedule = Arc::new(move || asked.load(Ordering::SeqCst));
        let backups = NodeBackups::start(server.client(), &wanted, counters.clone(), Some(server.cluster_id()), Some(is_ours)).unwrap();
        backups.back_up().await.unwrap_err();
        assert!(backups.to_json()["lastTry"]["error"].as_str().is_some_and(|why| why.contains("away")), "{}", backups.to_json());
        std::fs::remove_file(&away).unwrap();

        // Two are due, and left to the leader.
        let next = async || backups.status().await.unwrap().next;
        for _ in 0..2 {
            let due = next().await;
            until("the next is due", async || next().await > due).await;
        }
        assert_eq!((counters.backups.made.get(), counters.backups.failed.get()), (0, 1));
        leads.store(true, Ordering::SeqCst);
        until("a scheduled backup", async || counters.backups.made.get() > 0).await;
        leads.store(false, Ordering::SeqCst);
        let made = backups.back_up().await.unwrap();
        assert_eq!((made.revision, backups.status().await.unwrap().backups.contains(&made)), (2, true));
        assert!(backups.to_json()["newestAt"].as_u64().is_some_and(|at| at > 1_700_000_000_000));
        // A client, beside it, shares the store.
        let client = NodeBackups::start(server.client(), &wanted, Arc::default(), Some(server.cluster_id()), None).unwrap();
        assert_eq!(client.status().await.unwrap().next, None);
        client.back_up().await.unwrap();
        assert!(client.to_json()["newestAt"].is_u64());
        // A node of another cluster sees them all, and counts none of them.
        let foreign = NodeBackups::start(server.client(), &wanted, Arc::default(), Some(server.cluster_id() ^ 1), None).unwrap();
        assert_eq!(foreign.status().await.unwrap().backups, client.status().await.unwrap().backups);
        assert!(client.to_json()["newestAt"].is_u64() && foreign.to_json()["newestAt"].is_null());
        foreign.close().await;
        for backups in [client, backups] {
            backups.close().await;
            assert!(backups.back_up().await.is_err());
        }
        server.shutdown().await.unwrap();
    }
}
