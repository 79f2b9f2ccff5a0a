//! The view of an operator on a simulated host: its status, its backup store, and commands that run there.

use std::path::{Path, PathBuf};

use serde_json::Value;

use super::super::{Cluster, STARTS_MAX, run_in};
use crate::runtime::environment::{Process, StoreFault};

/// How far a member and its backups have come.
#[derive(Clone, Copy, Debug)]
pub struct Position {
    /// The Raft id of its cluster.
    pub cluster: u64,
    /// The last revision that it has applied.
    pub revision: i64,
    /// The revision that its health reports as saved; 0 unless it ships the log.
    pub saved_revision: i64,
    /// False if a [mount](Cluster::mount) has hidden its disks.
    pub is_mounted: bool,
    /// Whether its whole log is on its disk. A leader may apply an entry that only its followers have stored.
    pub is_durable: bool,
}

impl Cluster {
    /// The directory of this run.
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// The directory that all hosts can use as their backup store. It is not created.
    pub fn store_dir(&self) -> PathBuf {
        self.dir.join("store")
    }

    /// Sets the fault that affects a host's requests to the backup store.
    pub fn set_store_fault(&self, host: usize, fault: StoreFault) {
        let before = self.state().slots.get(host).map(|slot| slot.store_fault.send_replace(fault));
        if before != Some(fault) {
            self.note(&format!("the backup store of host {host}: {fault:?}"));
        }
    }

    /// Runs a command in a process of its own, with a host's network and backup store.
    pub async fn command<T>(&self, host: usize, command: impl Future<Output = T>) -> T {
        let store_fault = self.state().slots.get(host).map(|slot| slot.store_fault.clone()).unwrap_or_default();
        // The process number determines the host. Use the last number of the host's range, which no start of its member reaches.
        Process::new((host as u64 + 1) * STARTS_MAX - 1, store_fault.subscribe()).enter(command).await
    }

    /// The `/status.json` of a host's node, or of its standalone member if that has a server.
    pub async fn status(&self, host: usize) -> Option<Value> {
        let (source, process, terminated) = self.with_running(host, |running| {
            let source = running.status.clone().or_else(|| running.node.as_ref()?.status())?;
            Some((source, running.process.clone(), running.terminated.clone()))
        })??;
        run_in(&process, &terminated, async move { source.status().await.to_json() }).await
    }

    /// The reason that a host's standalone member has no server.
    pub fn waiting_reason(&self, host: usize) -> Option<String> {
        self.with_running(host, |running| running.waiting_reason.clone())?
    }

    /// The position of a host's running member.
    pub fn position(&self, host: usize) -> Option<Position> {
        let member = self.ready_member(host)?.0.member;
        let saved_revision = member.counters().backups.shipping().as_ref().map_or(0, |shipping| shipping.saved_revision);
        let is_mounted = self.state().slots.get(host)?.node.owner == Some(member.identity.incarnation);
        let is_durable = member.wal().queued_bytes() == 0;
        Some(Position { cluster: member.identity.cluster_id, revision: member.store().revision(), saved_revision, is_mounted, is_durable })
    }
}
