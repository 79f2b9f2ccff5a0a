//! The content of a backup store: its backups, and the shipped log of each [timeline](crate::raft::timeline). A timeline is a cluster's
//! history from its bootstrap or restore on.
//!
//! ```text
//! quorate-20261123T044012.345Z-r900.base                  has the state at entry 310
//! continuous/
//!   1bca27333af0b449-5e0c77d1a2b3c4d5/                    a cluster and its timeline
//!     0000000000000311-0000000000000340-t2-r951.log       entries 311 to 340
//!     0000000000000335-0000000000000360-t3-r970.log       the next leader may repeat some
//!     heartbeat
//!   reserved-r1000000970                                  a restored cluster has started at this revision
//! ```
//!
//! A *segment* is one object of the shipped log. Its name has its first and last entry, the last term (`t`), and a lower bound of the
//! revision at its end (`r`). The leader rewrites the *heartbeat* periodically, with the last entry that it has shipped.
//!
//! A [`Chain`] is a backup, called its *base*, and the segments that follow it without a gap. Any backup can be a base, but retention of
//! the log counts only the `.base` files, which continuous backups make for that purpose. Only the module [`read`] and
//! [`StoredSegment::read`] do I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Read;
use std::time::{Duration, SystemTime};

use super::heartbeat::{self, Heartbeat};
use super::keys::{ENCRYPTED, as_damage};
use super::lineage::readable;
use super::revision::REVISION_MAX;
use super::segment::{Segment, Span, TimelineKey};
use super::store::{BackupInfo, BackupKind, BackupStore, LOG_FOLDER};
use crate::error::{Error, Result};
use crate::proto::internal::TimelinePoint;
use crate::proto::recovery::Watermark;
use crate::runtime::environment;

mod read;

const HEARTBEAT: &str = "heartbeat";
const RESERVED: &str = "reserved-r";

/// Maximum size of a segment, far above the shipper's target plus the largest entry. A larger object counts as damaged.
const SEGMENT_BYTES_MAX: u64 = 256 << 20;

/// The log is retained only for this many of the newest bases, so that the number of objects stays small enough to list.
const CHAINS_MAX: usize = 10;

/// The folder of a timeline's log.
pub(super) fn folder((cluster, timeline): TimelineKey) -> String {
    format!("{LOG_FOLDER}/{cluster:016x}-{timeline:016x}")
}

pub(super) fn heartbeat_name(timeline: TimelineKey) -> String {
    format!("{}/{HEARTBEAT}", folder(timeline))
}

pub(super) fn reservation_name(revision: i64) -> String {
    format!("{LOG_FOLDER}/{RESERVED}{revision}")
}

/// A segment, as a listing shows it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct StoredSegment {
    pub timeline: TimelineKey,
    pub span: Span,
    pub is_encrypted: bool,
    pub bytes: u64,
}

impl StoredSegment {
    pub fn name(&self) -> String {
        format!("{}/{}{}", folder(self.timeline), self.span.name(), if self.is_encrypted { ENCRYPTED } else { "" })
    }

    /// Reads and verifies the segment.
    ///
    /// # Errors
    /// `Corrupt` if it is damaged, or its content does not match its name; `Format` if no key fits; `Io`.
    pub fn read(&self, store: &dyn BackupStore) -> Result<Segment> {
        let name = self.name();
        let path = store.path(&name);
        let damaged = |what| Error::Corrupt { path: path.clone(), offset: None, what };
        if !(1..=SEGMENT_BYTES_MAX).contains(&self.bytes) {
            return Err(damaged(format!("no log segment has {} bytes", self.bytes)));
        }

        let mut bytes = Vec::with_capacity(self.bytes as usize);
        store.open(&name)?.take(SEGMENT_BYTES_MAX).read_to_end(&mut bytes).map_err(|err| as_damage(Error::io("read", &path, err)))?;
        let segment = Segment::decode(bytes.into(), &path)?;

        let found = StoredSegment { timeline: segment.timeline, span: segment.span(), ..*self };
        if found != *self {
            return Err(damaged(format!("it has the content of {}", found.name())));
        }
        Ok(segment)
    }
}

/// The shipped log of one timeline.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct StoredLog {
    /// Ordered by their first entries.
    pub segments: Vec<StoredSegment>,
    pub heartbeat: Option<Heartbeat>,
    /// The segments that begin before this entry have not been listed.
    pub listed_from: u64,
}

impl StoredLog {
    /// The index of the last shipped entry, even if its segment is missing now, and a lower bound of the revision at that entry.
    pub fn end(&self) -> (u64, i64) {
        let beat = self.heartbeat.unwrap_or_default();
        let spans = self.segments.iter().map(|segment| segment.span);
        spans.fold((beat.index, beat.revision), |(index, revision), span| (index.max(span.last), revision.max(span.revision)))
    }
}

/// A backup, and the segments that continue it without a gap.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Chain {
    pub base: BackupInfo,
    pub segments: Vec<StoredSegment>,
    /// The last entry. Its revision is a lower bound if there are segments.
    pub end: TimelinePoint,
}

/// The backups and the shipped logs that a read of a store has found.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Catalog {
    pub backups: Vec<BackupInfo>,
    pub logs: BTreeMap<TimelineKey, StoredLog>,
    /// The highest revision that a restored cluster has reserved as its start. The next restore has to start above it.
    pub reserved: i64,
}

impl Catalog {
    /// Builds a catalog from the names and sizes of the objects in the log's folder. Unrecognised names are ignored, so those objects are
    /// never removed.
    pub fn of_objects(objects: &[(String, u64)]) -> Catalog {
        let mut catalog = Catalog::default();
        for (name, bytes) in objects {
            if let Some((timeline, file)) = split_name(name)
                && let Some(span) = Span::parse(file.strip_suffix(ENCRYPTED).unwrap_or(file))
            {
                let segment = StoredSegment { timeline, span, is_encrypted: file.ends_with(ENCRYPTED), bytes: *bytes };
                catalog.logs.entry(timeline).or_default().segments.push(segment);
            } else if let Some(revision) = name.split_once(RESERVED).and_then(|(_, revision)| revision.parse().ok()) {
                catalog.reserved = catalog.reserved.max(revision);
            }
        }

        for log in catalog.logs.values_mut() {
            log.segments.sort_by_key(|segment| segment.span);
        }
        catalog
    }

    pub fn segments(&self, timeline: TimelineKey) -> &[StoredSegment] {
        self.logs.get(&timeline).map_or(&[], |log| &log.segments)
    }

    /// The readable backups of a timeline, from the earliest state to the latest.
    pub fn backups_of(&self, timeline: TimelineKey) -> Vec<&BackupInfo> {
        let own = readable(&self.backups).filter(|(_, lineage)| lineage.point.key() == timeline);
        let mut backups: Vec<&BackupInfo> = own.map(|(backup, _)| backup).collect();
        backups.sort_by_key(|backup| backup.point().order());
        backups
    }

    /// The chain that begins at a backup. Its segments are encrypted if and only if the backup is.
    pub fn chain(&self, base: &BackupInfo) -> Chain {
        let mut end = base.point();
        let mut segments = Vec::new();
        for segment in self.segments(end.key()).iter().filter(|segment| segment.is_encrypted == base.is_encrypted()) {
            // A segment continues the chain if it has the entry after `end`. It may also repeat earlier entries.
            if segment.span.first - 1 <= end.index && end.index < segment.span.last {
                end.index = segment.span.last;
                end.revision = end.revision.max(segment.span.revision);
                segments.push(*segment);
            }
        }
        Chain { base: base.clone(), segments, end }
    }

    /// The latest of a timeline's bases whose encryption matches `is_encrypted`.
    pub fn current_base(&self, timeline: TimelineKey, is_encrypted: bool) -> Option<&BackupInfo> {
        self.backups_of(timeline).into_iter().rfind(|backup| backup.kind() == BackupKind::Base && backup.is_encrypted() == is_encrypted)
    }

    /// The last point of a timeline that the store knows of, even if it cannot be restored.
    pub fn end(&self, timeline: TimelineKey) -> TimelinePoint {
        let mut end = self.backups_of(timeline).last().map(|backup| backup.point()).unwrap_or_default();
        if let Some(log) = self.logs.get(&timeline) {
            let (index, revision) = log.end();
            end.index = end.index.max(index);
            end.revision = end.revision.max(revision);
            // Date the end by the heartbeat, so that a trial restore does not appear to have replaced an idle cluster that still runs. A
            // restored cluster records the end that it saw, and counts as the replacement as long as the timeline has no later point. An
            // idle cluster's revision and index stand still, so only the time can make its end later.
            end.created_ms = end.created_ms.max(log.heartbeat.unwrap_or_default().at_ms);
        }
        end
    }

    /// All backups, plus one synthetic backup for the end of each log, so that [`lineage`](super::lineage) can compare logs and backups
    /// alike. The synthetic one is the timeline's latest backup, moved to that end. A log without a readable backup gets none.
    pub fn states(&self) -> Vec<BackupInfo> {
        let ends = self.logs.keys().filter_map(|timeline| {
            let mut state = self.backups_of(*timeline).pop()?.clone();
            let end = self.end(*timeline);
            state.revision = end.revision;
            state.lineage.as_mut()?.point = end;
            Some(state)
        });
        self.backups.iter().cloned().chain(ends).collect()
    }

    /// The last time at which a chain is known to have had all of its cluster's writes: the later of
    /// [`heartbeat_time`](Self::heartbeat_time) and the creation of the base. A time in the future is ignored if the heartbeat shows that
    /// it came from a wrong clock.
    pub fn saved_at(&self, chain: &Chain) -> SystemTime {
        heartbeat::latest_credible(self.heartbeat_time(chain), [chain.base.created], environment::now())
    }

    /// As [`saved_at`](Self::saved_at), according to the heartbeat alone. `None` if there is no heartbeat, or if it names an entry beyond
    /// the chain's end: the chain then lacks writes that the heartbeat counts as saved.
    pub fn heartbeat_time(&self, chain: &Chain) -> Option<SystemTime> {
        let beat = self.logs.get(&chain.end.key())?.heartbeat.filter(|beat| beat.index <= chain.end.index)?;
        beat.saved_at()
    }

    /// A timeline's last entry and heartbeat, which advance while its cluster runs. `quiet_ms` is how long they must stay unchanged until
    /// the cluster counts as stopped; 0 for a timeline without a shipped log.
    pub fn watermark(&self, key: TimelineKey) -> Watermark {
        let log = self.logs.get(&key);
        let beat = log.and_then(|log| log.heartbeat);
        let quiet = if log.is_some() { heartbeat::quiet_time(beat) } else { Duration::ZERO };
        let beat_ms = beat.unwrap_or_default().at_ms;
        Watermark { cluster_id: key.0, timeline: key.1, index: self.end(key).index, beat_ms, quiet_ms: quiet.as_millis() as u64 }
    }

    /// The watermark of each timeline that has a readable backup or a log.
    pub fn watermarks(&self) -> Vec<Watermark> {
        let backed_up = readable(&self.backups).map(|(_, lineage)| lineage.point.key());
        let timelines: BTreeSet<TimelineKey> = backed_up.chain(self.logs.keys().copied()).collect();
        timelines.into_iter().map(|key| self.watermark(key)).collect()
    }

    /// The highest revision that the store knows of. Revisions above [`REVISION_MAX`], the highest at which a cluster may start, are
    /// ignored.
    pub fn revision(&self) -> i64 {
        let of_backups = self.backups.iter().map(|backup| backup.revision);
        let of_logs = self.logs.values().map(|log| log.end().1);
        of_backups.chain(of_logs).chain([self.reserved]).filter(|revision| *revision <= REVISION_MAX).max().unwrap_or(0)
    }

    /// The index up to which a timeline's log may be removed, or 0 if the timeline has no base. The log is kept for the [`CHAINS_MAX`]
    /// newest bases, so this is the index of the oldest of those.
    pub fn last_expired(&self, timeline: TimelineKey) -> u64 {
        let bases = self.backups_of(timeline).into_iter().rev().filter(|backup| backup.kind() == BackupKind::Base);
        bases.take(CHAINS_MAX).map(|base| base.point().index).min().unwrap_or(0)
    }
}

/// Splits an object's name into its timeline and the name within that [`folder`].
fn split_name(name: &str) -> Option<(TimelineKey, &str)> {
    let (path, file) = name.rsplit_once('/')?;
    Some((timeline_of(path)?, file))
}

/// The inverse of [`folder`].
fn timeline_of(path: &str) -> Option<TimelineKey> {
    let (cluster, timeline) = path.split_once('/')?.1.split_once('-')?;
    let timeline = (u64::from_str_radix(cluster, 16).ok()?, u64::from_str_radix(timeline, 16).ok()?);
    (folder(timeline) == path).then_some(timeline)
}
