//! The states that the backup store offers to a [recovery](crate::recovery): the end of each *open* [timeline](crate::raft::timeline),
//! which is one that no other timeline has replaced.
//!
//! `restore --latest` and a self-restore, in which servers without data restore their cluster by themselves, [choose](super::choice) among
//! the same ends, and refuse if there are several. A recovery compares the ends with the data of the surviving servers.
//!
//! [`StoreContent`] holds the ends. The [`StoreReader`] methods in this file read that content, or smaller facts about the store, on
//! another thread. They return `None` while the read is still in progress.

use std::collections::BTreeSet;
use std::time::Duration;

use tokio::runtime::Handle;

use super::catalog::{Catalog, Chain};
use super::choice::{self, Refusal};
use super::keys::as_damage;
use super::reader::{OpenStore, STALL_TIMEOUT, StoreReader};
use super::store::BackupStore;
use super::survey::RestorePoint;
use super::{format, lineage};
use crate::config::BackupConfig;
use crate::error::Result;
use crate::proto::recovery::source::Kind;
use crate::proto::recovery::{LogEnd, LogSummary, Source, Watermark};
use crate::raft::log_summary::is_write;
use crate::telemetry::status::unix_ms;

/// Maximum log segments that are searched, newest first, for a timeline's last write. If they have none, the last entry before them is
/// assumed to be a write.
const SEARCHED_SEGMENTS_MAX: usize = 64;

/// The content of a store at one time.
#[derive(Debug)]
pub(crate) struct StoreContent {
    pub(super) catalog: Catalog,
    /// For each open timeline: its description for the recovery's plan, and the backup and log entry from which to restore it.
    pub ends: Vec<(Source, RestorePoint)>,
    /// A description of data that may be newer than the ends, but cannot be used.
    pub warning: Option<String>,
}

impl StoreContent {
    /// Reads a store, without the backups that are named in `damaged`.
    pub(super) fn read(store: &dyn BackupStore, damaged: &[String]) -> Result<StoreContent> {
        // A warning, an empty result or a gap may only mean that the store changed during the listing. After such a fault, `conclude` lists
        // the backups again, and repeats the read if they have changed.
        let is_fault = |content: &StoreContent| {
            content.warning.is_some() || content.ends.is_empty() || content.ends.iter().any(|(source, _)| !source.gap.is_empty())
        };
        Catalog::read_ends(store)?.conclude(store, |catalog| StoreContent::of(catalog, store, damaged), is_fault)
    }

    /// The peer URLs of the *successors* of `cluster_id`: the other clusters that have an open timeline, and were restored or recovered to
    /// replace it. A node that has missed a recovery finds the new cluster through these URLs.
    pub fn successor_urls(&self, cluster_id: u64) -> Vec<String> {
        // The backups from which the ends are restored, each with its lineage, which records its cluster and that cluster's ancestors.
        let bases = lineage::readable(&self.catalog.backups).filter(|(base, _)| self.ends.iter().any(|(_, end)| end.name == base.name));
        // `family` yields a cluster's own id, and the ids of the clusters that it claims to replace.
        let successors = bases.filter(|(_, other)| other.point.cluster_id != cluster_id && other.family().any(|id| id == cluster_id));
        successors.flat_map(|(_, successor)| successor.peer_urls.clone()).collect()
    }

    fn of(mut catalog: Catalog, store: &dyn BackupStore, damaged: &[String]) -> Result<StoreContent> {
        catalog.list_open_chains(store)?;
        let has_key = store.keys().encrypts();
        // Warn if the latest state may be in data that cannot be used: a backup that cannot be read, a log without a backup (`NoBase`), or
        // an unencrypted backup although there is a key (`Plain`).
        let warning = match choice::latest(&catalog, has_key) {
            Err(refusal @ (Refusal::Unreadable(_) | Refusal::NoBase(_) | Refusal::Plain(_))) => Some(refusal.explain_in_one_line(store)),
            _ => None,
        };

        // Leave out the damaged backups and, if there is a key, the unencrypted ones, which could be forged. An earlier backup may then
        // become the start of a timeline's log, so list the logs again.
        let mut usable = catalog.clone();
        usable.backups.retain(|backup| !damaged.contains(&backup.name) && super::store::is_trusted(backup, has_key));
        usable.list_open_chains(store)?;
        // `states` has the backups, and a synthetic backup for the end of each log. A synthetic one has the name of its timeline's last
        // real backup, so the name of an open end always leads to its *base*, the backup from which it is restored.
        let states = usable.states();
        let bases = lineage::open_ends(&states).into_iter().filter_map(|end| usable.backups.iter().find(|base| base.name == end.name));
        let ends = bases.map(|base| describe(usable.chain(base), &usable, &catalog, store)).collect::<Result<_>>()?;
        Ok(StoreContent { catalog, ends, warning })
    }
}

/// Describes the end of a chain, which is a backup and the log that follows it, as a source for a recovery. `usable` is the catalog `all`
/// without the damaged and the untrusted backups.
fn describe(chain: Chain, usable: &Catalog, all: &Catalog, store: &dyn BackupStore) -> Result<(Source, RestorePoint)> {
    let base = &chain.base;
    let (header, timeline) = format::timeline(store.open(&base.name)?, &base.path).map_err(as_damage)?;
    // `applied` and `of_base` describe the backup alone, before any log is replayed.
    let applied = LogEnd { term: header.applied.term, index: header.applied.index };
    let of_base = LogSummary::of_state(header.cluster_id, &timeline, Some(applied), header.revision);

    // `point` and `end` describe the last entry that can be restored: the end of the chain.
    let point = RestorePoint::of(chain.clone(), usable, &header);
    let end = Some(LogEnd { term: point.term, index: point.index });
    // The last write is in the log or in the backup. If both have one, take the later, by term and index.
    let last_write = [last_write(&chain, store), of_base.last_write].into_iter().flatten().max_by_key(|entry| entry.rank());

    // `known` is the last entry that the store knows of. If it lies beyond the chain, segments are missing. Backups without a timeline id
    // are exempt: they have no log, and may stem from different bootstraps.
    let known = usable.end(chain.end.key());
    let gap = (base.timeline.is_some() && known.index > point.index).then(|| {
        format!(
            "the log after {} has a gap at entry {}, so the writes after revision {} cannot be restored, although the backup store knows \
             of revision {}",
            base.path.display(),
            point.index + 1,
            point.revision,
            known.revision
        )
    });

    let source = Source {
        kind: Kind::Backup.into(),
        name: point.name.clone(),
        end,
        revision: point.revision,
        created_ms: unix_ms(point.created),
        log_summary: Some(LogSummary { end, last_write, committed: point.index, revision: point.revision, ..of_base }),
        // Use `all`, because this watermark is later compared with those of the whole store, to see whether the cluster still runs.
        watermark: Some(all.watermark(chain.end.key())),
        gap: gap.unwrap_or_default(),
        // This flag concerns only data that a server has set aside.
        is_reported: false,
    };
    Ok((source, point))
}

/// The last entry in a chain's segments that may hold a write. A segment that cannot be read, or lies beyond the newest
/// [`SEARCHED_SEGMENTS_MAX`], is assumed to end with a write.
fn last_write(chain: &Chain, store: &dyn BackupStore) -> Option<LogEnd> {
    chain.segments.iter().rev().enumerate().find_map(|(searched, stored)| {
        match (searched < SEARCHED_SEGMENTS_MAX).then(|| stored.read(store)) {
            Some(Ok(segment)) => segment.entries.iter().rfind(|entry| is_write(entry)).map(|entry| LogEnd::of(entry.id)),
            Some(Err(_)) | None => Some(LogEnd { term: stored.span.term, index: stored.span.last }),
        }
    })
}

/// The log summaries at the ends of the open timelines. Returns an empty list, without reading the logs, unless a backup belongs to a
/// cluster that claims to replace `cluster_id`.
fn read_successors(store: &dyn BackupStore, cluster_id: u64) -> Result<Vec<LogSummary>> {
    if !lineage::is_claimed(cluster_id, &store.list()?) {
        return Ok(Vec::new());
    }
    Ok(StoreContent::read(store, &[])?.ends.into_iter().filter_map(|(source, _)| source.log_summary).collect())
}

impl StoreReader<StoreContent> {
    /// [Polls](Self::poll) for the store's content, without the backups that are named in `damaged`.
    pub async fn content(&mut self, runtime: &Handle, config: &BackupConfig, damaged: Vec<String>) -> Result<Option<StoreContent>> {
        self.poll(runtime, || OpenStore::new(config), move |store| StoreContent::read(store, &damaged)).await
    }
}

impl StoreReader<BTreeSet<u64>> {
    /// [Polls](Self::poll) for the clusters that have backups.
    pub async fn clusters(&mut self, runtime: &Handle, config: &BackupConfig) -> Result<Option<BTreeSet<u64>>> {
        self.poll(runtime, || OpenStore::new(config), |store| Ok(store.list()?.iter().filter_map(|backup| backup.cluster_id).collect()))
            .await
    }
}

impl StoreReader<i64> {
    /// Reads the highest revision that the store knows of.
    pub async fn revision(&mut self, config: &BackupConfig) -> Result<i64> {
        loop {
            let polled =
                self.poll(&Handle::current(), || OpenStore::new(config), |store| Ok(Catalog::read_ends(store)?.revision())).await?;
            if let Some(revision) = polled {
                return Ok(revision);
            }
        }
    }
}

impl StoreReader<Vec<Watermark>> {
    /// [Polls](Self::poll) for each timeline's *watermark*: its last entry and heartbeat, which advance while its cluster runs.
    pub async fn watermarks(&mut self, config: &BackupConfig) -> Result<Option<Vec<Watermark>>> {
        self.poll(&Handle::current(), || OpenStore::new(config), |store| Ok(Catalog::read_ends(store)?.watermarks())).await
    }
}

impl StoreReader<Vec<LogSummary>> {
    /// [Polls](Self::poll) for the log summaries at the ends of the open timelines. The list is empty unless a cluster in the store claims
    /// to replace `cluster_id`. The store counts as hung after `stall_timeout`, by default [`STALL_TIMEOUT`].
    pub async fn successors(
        &mut self,
        config: &BackupConfig,
        cluster_id: u64,
        stall_timeout: Option<Duration>,
    ) -> Result<Option<Vec<LogSummary>>> {
        self.stall_timeout = stall_timeout.unwrap_or(STALL_TIMEOUT);
        self.poll(&Handle::current(), || OpenStore::new(config), move |store| read_successors(store, cluster_id)).await
    }
}
