//! Chooses which backup, and which part of the shipped log, a restore reads. The input is a [`Catalog`], the listing of a backup store.
//!
//! There is one function for each target: [`latest`], [`at_revision`] and [`before_time`]. Each returns its choice, or a [`Refusal`] that
//! can be explained to the operator. A running cluster calls [`review`] and [`rival_warning`], to warn in advance if its store could not be
//! restored without an operator. Choosing does no I/O; only warnings and explanations read the store.
//!
//! A *segment* is one object of the shipped log. A [`Chain`] is a backup, called its *base*, and the segments that follow it without a gap.
//! A *deployment* is one set of machines, and is identified by their peer URLs. A *bystander* is a copy of the deployment's cluster, such
//! as a trial restore, that has run neither at those URLs nor on any other machine of its original; its backups are ignored. Each backup
//! belongs to a [timeline](crate::raft::timeline), one unbroken sequence of revisions.
//!
//! # Invariants
//! - The latest state lacks no entry that the store knows of. A chain with a gap is refused; the operator can accept the loss by naming a
//!   revision.
//! - Once there is an encryption key, only encrypted backups are *trusted*. An unencrypted backup is restored only if the operator names
//!   it, because anyone who can write to the store could have forged it.

use std::collections::BTreeSet;
use std::time::SystemTime;

use super::ancestry::Lineage;
use super::catalog::{Catalog, Chain, StoredSegment, folder};
use super::format;
use super::keys::{FORGOTTEN_KEY, as_damage};
use super::lineage::{self, Doubt, RivalBackup, readable};
use super::segment::TimelineKey;
use super::store::{BackupInfo, BackupStore, is_trusted};
use crate::error::Error;
use crate::member::Member;
use crate::proto::internal::TimelinePoint;
use crate::telemetry::status::format::{time, unix_ms};

#[cfg(test)]
mod tests;

/// Why nothing can be chosen.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Refusal {
    Empty,
    /// This backup may be the right one, but its beginning cannot be read.
    Unreadable(Box<BackupInfo>),
    /// The operator has to choose between the timelines of these backups.
    Diverged(Vec<BackupInfo>),
    /// This timeline may be the latest, but only its log is left.
    NoBase(TimelineKey),
    /// The timeline continues beyond the end of this chain. The segment is the first one after the gap, if any.
    Gap(Box<Chain>, Option<StoredSegment>),
    /// There is a key, and this backup is not encrypted.
    Plain(Box<BackupInfo>),
    /// Every backup is later than this revision.
    TooEarly(i64),
    /// No backup is known to precede this time.
    NothingBefore(SystemTime),
}

/// The chain that leads to the latest state of a store. `has_key`, here and below, tells whether an encryption key is configured.
pub(super) fn latest(catalog: &Catalog, has_key: bool) -> Result<Chain, Refusal> {
    let end = latest_end(catalog)?;

    // A log without a backup has no known ancestry, so `latest_end` has ignored it. But revisions rise across restores, so such a log may
    // be the latest if it goes beyond the revision of `end`, or if there are no backups at all. An empty log does not count.
    for (timeline, log) in &catalog.logs {
        let (index, revision) = log.end();
        if index > 0 && catalog.backups_of(*timeline).is_empty() && end.is_none_or(|end| end.revision < revision) {
            return Err(Refusal::NoBase(*timeline));
        }
    }

    let backups = catalog.backups_of(end.ok_or(Refusal::Empty)?.key());
    let newest = *backups.last().ok_or(Refusal::Empty)?;
    if is_trusted(newest, has_key) {
        return continued(catalog, newest);
    }

    // The newest backup was saved without the key. The chain of an earlier encrypted backup may still reach the end of the timeline.
    let encrypted = backups.iter().rfind(|backup| backup.is_encrypted());
    encrypted.and_then(|base| continued(catalog, base).ok()).ok_or_else(|| Refusal::Plain(newest.clone().into()))
}

/// As [`latest`], for the deployment with these peer URLs.
pub(super) fn latest_for(catalog: &Catalog, own_urls: &[String], has_key: bool) -> Result<Chain, Refusal> {
    let chain = latest(catalog, has_key)?;
    refuse_copy(&chain.base, catalog, own_urls).map(|()| chain)
}

/// Refuses `base` if it belongs to a copy of this deployment's cluster, and that copy has run at none of `own_urls`.
///
/// The caller has chosen `base` without the [bystanders](lineage::bystanders), so such a copy has run on a machine of its original that is
/// not in `own_urls`. It may be a mere trial, but real restores are usually made on the original's machines. Only the operator can tell,
/// and so has to choose between the copy and the original.
pub(super) fn refuse_copy(base: &BackupInfo, catalog: &Catalog, own_urls: &[String]) -> Result<(), Refusal> {
    match lineage::own_original(base, &catalog.backups, own_urls) {
        Some(original) => Err(Refusal::Diverged(vec![original.clone(), base.clone()])),
        None => Ok(()),
    }
}

/// The catalog without the [bystanders](lineage::bystanders) of the deployment with these peer URLs.
pub(super) fn without_bystanders(mut catalog: Catalog, own_urls: &[String]) -> Catalog {
    let bystanders = lineage::bystanders(&catalog.states(), own_urls);
    catalog.backups.retain(|backup| backup.cluster_id.is_none_or(|id| !bystanders.contains(&id)));
    catalog.logs.retain(|(cluster_id, _), _| !bystanders.contains(cluster_id));
    catalog
}

/// The end of the timeline that supersedes all others; `None` if there are no backups.
fn latest_end(catalog: &Catalog) -> Result<Option<TimelinePoint>, Refusal> {
    // `states()` has the backups, and the end of each log that has a backup.
    match lineage::latest(&catalog.states()) {
        Ok(end) => Ok(Some(end.point())),
        Err(Doubt::Empty) => Ok(None),
        Err(Doubt::Unreadable(backup)) => Err(Refusal::Unreadable(backup.clone().into())),
        Err(Doubt::Diverged(ends)) => Err(Refusal::Diverged(ends.into_iter().cloned().collect())),
    }
}

/// The chain from a backup to the end of its timeline. Refuses a chain that ends earlier.
pub(super) fn continued(catalog: &Catalog, base: &BackupInfo) -> Result<Chain, Refusal> {
    let chain = catalog.chain(base);
    // The chain is complete if it reaches the end of its timeline. A backup without a timeline id is taken as it is: it has no log, and
    // other such backups may stem from a different bootstrap, so their indexes prove no gap.
    if base.timeline.is_none() || chain.end.index >= catalog.end(chain.end.key()).index {
        return Ok(chain);
    }

    // The chain ends before its timeline does. The log may continue from a later backup that cannot be read, for example for lack of its
    // key. If there is such a backup, which has no `lineage`, report it instead of a gap.
    match catalog.backups.iter().rfind(|backup| backup.lineage.is_none() && backup.revision >= chain.end.revision) {
        Some(unreadable) => Err(Refusal::Unreadable(unreadable.clone().into())),
        None => Err(gap_after(catalog, chain)),
    }
}

/// The refusal for a chain that ends before its timeline does.
pub(super) fn gap_after(catalog: &Catalog, chain: Chain) -> Refusal {
    let next = catalog.segments(chain.end.key()).iter().find(|segment| segment.span.last > chain.end.index);
    Refusal::Gap(chain.into(), next.copied())
}

/// The chain that leads to a revision. Only a replay shows whether the chain reaches the revision, because a segment's name gives only a
/// lower bound of the revision at its end.
pub(super) fn at_revision(catalog: &Catalog, revision: i64, has_key: bool) -> Result<Chain, Refusal> {
    let timelines: BTreeSet<TimelineKey> = readable(&catalog.backups).map(|(_, lineage)| lineage.point.key()).collect();
    let chains = timelines.into_iter().filter_map(|timeline| {
        let mut backups = catalog.backups_of(timeline);
        backups.retain(|backup| is_trusted(backup, has_key));
        chain_towards(catalog, &backups, revision)
    });

    // Split the chains by whether their timelines are known to reach the revision. If one does, take it. If several do, the operator has to
    // choose. If none does, take the chain that comes closest.
    let (mut reaching, short): (Vec<Chain>, Vec<Chain>) = chains.partition(|chain| catalog.end(chain.end.key()).revision >= revision);
    if reaching.len() > 1 {
        return Err(Refusal::Diverged(reaching.into_iter().map(|chain| chain.base).collect()));
    }
    let best = reaching.pop().or_else(|| short.into_iter().max_by_key(|chain| chain.end.revision));

    // If an unreadable or untrusted backup is closer to the revision than the best chain, report that backup instead.
    let is_closer =
        |backup: &&BackupInfo| backup.revision <= revision && best.as_ref().is_none_or(|best| best.end.revision < backup.revision);
    let is_unusable = |backup: &&BackupInfo| backup.lineage.is_none() || !is_trusted(backup, has_key);
    match catalog.backups.iter().filter(is_closer).filter(is_unusable).max_by_key(|backup| backup.revision) {
        Some(backup) if backup.lineage.is_none() => Err(Refusal::Unreadable(backup.clone().into())),
        Some(backup) => Err(Refusal::Plain(backup.clone().into())),
        None if catalog.backups.is_empty() => Err(Refusal::Empty),
        None => best.ok_or(Refusal::TooEarly(revision)),
    }
}

/// The base for a restore to `time`: the last backup before that time, on the timeline that was the latest then.
pub(super) fn before_time(catalog: &Catalog, time: SystemTime, has_key: bool) -> Result<BackupInfo, Refusal> {
    let mut earlier = catalog.clone();
    // No write in a backup is later than its `state_ms`.
    earlier.backups.retain(|backup| backup.state_ms < unix_ms(time));
    let end = latest_end(&earlier)?.ok_or(if catalog.backups.is_empty() { Refusal::Empty } else { Refusal::NothingBefore(time) })?;

    let backups = earlier.backups_of(end.key());
    match (backups.iter().rfind(|backup| is_trusted(backup, has_key)), backups.last()) {
        (Some(base), _) => Ok((*base).clone()),
        (None, Some(plain)) => Err(Refusal::Plain((*plain).clone().into())),
        (None, None) => Err(Refusal::NothingBefore(time)),
    }
}

/// The chain of one timeline from which to restore `revision`; `None` if all of its `backups` are later.
fn chain_towards(catalog: &Catalog, backups: &[&BackupInfo], revision: i64) -> Option<Chain> {
    let before = backups.iter().rfind(|backup| backup.revision < revision).map(|base| catalog.chain(base));
    let Some(exact) = backups.iter().find(|backup| backup.revision == revision) else { return before };

    // Users and leases change without a new revision, so the `exact` backup may already contain changes from after the revision's write.
    // Prefer the chain of the earlier backup, provided that it reaches the revision, or the last entry of `exact`.
    let before = before.filter(|chain| chain.end.revision >= revision || chain.end.index >= exact.point().index);
    Some(before.unwrap_or_else(|| catalog.chain(exact)))
}

/// Checks, for the health of a running cluster, that its store could be restored. `ends` lists the backups and only the end of each log
/// ([`Catalog::read_ends`]). Returns that catalog with the segments that a restore would need, and a warning if there is a problem.
pub(super) fn review(ends: Catalog, store: &dyn BackupStore, own_urls: &[String]) -> Result<(Catalog, Option<String>), Error> {
    let read = |mut catalog: Catalog| {
        catalog.list_open_chains(store)?;
        let warning = warning(&without_bystanders(catalog.clone(), own_urls), store, own_urls);
        Ok((catalog, warning))
    };
    // A warning may be due to a store that has changed during the read. `conclude` then calls `read` again with a fresh catalog.
    ends.conclude(store, read, |(_, warning)| warning.is_some())
}

/// A warning if the key file seems to have been forgotten, or if the store could not be restored without an operator.
fn warning(catalog: &Catalog, store: &dyn BackupStore, own_urls: &[String]) -> Option<String> {
    if !store.keys().encrypts() && catalog.backups.iter().any(BackupInfo::is_encrypted) {
        return Some(FORGOTTEN_KEY.into());
    }
    let refusal = latest_for(catalog, own_urls, store.keys().encrypts()).err().filter(|refusal| *refusal != Refusal::Empty)?;
    let caution = match refusal {
        Refusal::Diverged(_) => {
            ". Another timeline may have writes that this cluster lacks. On nodes and `auto` members, first run `quorate node recover` or \
             `quorate cluster recover`, which compares related timelines, and lets you keep one"
        }
        _ => "",
    };
    Some(format!("a restore would need an operator: {}{caution}", refusal.explain_in_one_line(store)))
}

/// A warning if the store has backups of another cluster that may have writes which the member's cluster lacks.
pub(super) fn rival_warning(member: &Member, catalog: &Catalog) -> Option<String> {
    let cluster_id = member.identity.cluster_id;
    let timeline = member.timeline();
    // Describe the running cluster as a `Lineage`, a place among the timelines, so that it can be compared with the backups.
    let live = Lineage {
        point: TimelinePoint { cluster_id, ..TimelinePoint::default() },
        forks: timeline.known_forks(cluster_id),
        predecessors: timeline.predecessors,
        peer_urls: member.voter_urls().into_keys().collect(),
        ..Lineage::default()
    };

    Some(match lineage::rival_of(&live, &catalog.backups)? {
        // One of the two clusters claims to replace the other, or both claim to replace a third, so a recovery can compare them.
        RivalBackup::Claimed(backup) => format!(
            "the backup store has different timelines, and {} may have writes that this cluster lacks. On nodes and `auto` members, \
             `quorate node recover` or `quorate cluster recover` compares them, and lets you keep one. If you do not need that timeline, \
             move its backups away",
            backup.path.display()
        ),
        // There is no such claim, so only the operator can sort the two clusters out.
        RivalBackup::Unclaimed(backup) => format!(
            "the backup store has different timelines: {} is of another cluster, such as a copy, its original, or one that started empty on \
             these machines, so a restore may refuse or take the wrong one. If you need keys from it, copy them (docs/recovery.md). Then \
             give each running cluster a backup store of its own, and move the other backups away",
            backup.path.display()
        ),
    })
}

impl Refusal {
    /// As [`explain`](Self::explain), for health and the log. The lines of a list are joined with semicolons.
    pub fn explain_in_one_line(&self, store: &dyn BackupStore) -> String {
        self.explain(store).replace(":\n ", ":").replace("\n ", ";")
    }

    /// The cause and its remedy, for an operator. May read the beginning of one backup.
    pub fn explain(&self, store: &dyn BackupStore) -> String {
        let path = |name: &str| store.path(name).display().to_string();
        let root = path("");
        match self {
            Refusal::Empty => format!("{} has no backups", root.trim_end_matches('/')),
            Refusal::Unreadable(backup) => {
                let cause = store.open(&backup.name).and_then(|source| format::head(source, &backup.path)).map_err(as_damage).err();
                let cause = cause.map_or_else(|| format!("{} is damaged", backup.path.display()), |cause| cause.to_string());
                format!("{cause}. It may be the backup to restore: make it readable, or restore another by its name")
            }
            Refusal::Diverged(candidates) => {
                let describe = |backup: &BackupInfo| {
                    let timeline = backup.timeline.map(|id| format!("  timeline {id:x}")).unwrap_or_default();
                    let cluster = backup.cluster_id.unwrap_or(0);
                    format!("\n  {}  cluster {cluster:x}{timeline}  revision {}", backup.path.display(), backup.revision)
                };
                format!(
                    "{root} has backups of different timelines, as after an empty start, a rehearsal or a recovery from older data; move \
                     the backups and the log of the unwanted ones away, or name one of these in `quorate restore BACKUP --latest`:{}",
                    candidates.iter().map(describe).collect::<String>()
                )
            }
            Refusal::NoBase(timeline) => {
                format!("{} may be the latest log, but its backups are missing; put them back, or move it away", path(&folder(*timeline)))
            }
            Refusal::Gap(chain, next) => {
                let last = path(&chain.segments.last().map_or_else(|| chain.base.name.clone(), StoredSegment::name));
                let next = next.map(|next| format!(", before {}", path(&next.name()))).unwrap_or_default();
                format!(
                    "the log has a gap at entry {}, after {last}{next}; put the missing objects back, or accept the loss of all later writes \
                     with `quorate restore {} --to-revision {}`",
                    chain.end.index.saturating_add(1),
                    chain.base.path.display(),
                    chain.end.revision
                )
            }
            Refusal::Plain(backup) => format!(
                "a key file is set, but {0} is not encrypted; if you trust it, name it: `quorate restore {0} --latest`",
                backup.path.display()
            ),
            Refusal::NothingBefore(wanted) => format!("{root} has no backup from before {}; see `quorate backup list`", time(*wanted)),
            Refusal::TooEarly(revision) => format!("{root} has no backup from revision {revision} or earlier; see `quorate backup list`"),
        }
    }
}
