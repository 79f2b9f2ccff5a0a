//! Restores a backup into the data directory of a member of a new cluster, offline. The previous member is [kept](crate::storage::replace).
//!
//! The source is a single backup or a *store*: a directory or an object store that holds backups and, with continuous backups, the log that
//! was shipped there. A restore from a store also [replays](super::replay) the log that follows the backup. The new cluster starts at a
//! revision [far above](super::revision) all known ones; the distance by which the revision is raised is the *bump*.
//!
//! A restore takes these steps:
//!
//! 1. If a log is to be replayed, `restore_as` first obtains a *plan*, which names a backup and the shipped log that continues it.
//! 2. `restore_planned` opens the backup, finds the highest known revision, and refuses a bump that is too small.
//! 3. `NewMember::write` writes the new member's state, identity and log into an empty directory, which `replace_member` provides.
//! 4. `replace_member` installs that directory as the member, and moves the previous member aside.
//!
//! # The new cluster
//! - It always gets a new ID, even with the same members, URLs and token. Members of the old cluster are therefore rejected, if they still
//!   run.
//! - With a bump, it never reuses a revision that clients have already seen. All revisions before its first one are then marked as
//!   compacted, which cancels existing watches.
//! - Its [timeline](crate::raft::timeline) forks from the backup's. A [`Takeover`] says which earlier clusters it *claims* to replace.
//! - If a log was replayed, the cluster's revision, IDs and timeline follow from the replayed state.
//!
//! To restore several members, use the same file, member list and token on each machine: the shared IDs are derived from these three
//! inputs. A single member gets random IDs.
//!
//! An etcd data directory is the exception to the new cluster ID: it is [converted](crate::etcd_data) into a member of the same cluster,
//! unless the options specify a different membership.
//!
//! # Invariants
//! - The backup is read and verified in one pass; if it is damaged, the partial output is removed.
//! - Files that root creates get the [owner](Owner) of the data directory.
//!
//! # Caveats
//! - Members restored from different files cannot form a cluster, because their cluster IDs differ.
//! - Restoring the same file with the same member list over an earlier restore is rejected, because it would reuse that restore's
//!   revisions. To repeat such a restore, use a larger bump or, if the bump is 0, another token.
//! - A backup may be old, so leases restart with their full TTL once the cluster has a leader, and alarms are not restored. Restoring etcd
//!   files without a revision bump is treated as a migration: alarms are kept, and leases keep the remaining TTL of their last checkpoint.
//! - Only the member is replaced. To restore the other state of an embedded node too, use [`embed::restore`](crate::embed::restore()).

use std::cell::RefCell;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use bytes::Bytes;
use prost::Message;
use sha2::{Digest, Sha256};

use super::catalog::{Catalog, StoredLog};
use super::keys::as_damage;
use super::offline::{OfflineState, SCRATCH_PREFIX};
use super::owner::Owner;
use super::replay::RestorePlan;
use super::restorable::Restorable;
use super::revision::{self, first_revision, known_in};
use super::store::is_missing;
use super::takeover::Takeover;
use super::{format, lineage, location};
use crate::config::{BUMP_REVISION, Config, RestoreOptions, Url};
use crate::error::{Error, Result};
use crate::etcd_data::EtcdDirectory;
use crate::proto::etcdserverpb::AuthDisableRequest;
use crate::proto::internal::auth_change::Change;
use crate::proto::internal::command::Users;
use crate::proto::internal::{self, AuthChange, Command, Fork, Timeline};
use crate::proto::recovery::VerdictFile;
use crate::raft::alarms::META_ALARM;
use crate::raft::members::{META_ATTRIBUTES, Members};
use crate::raft::restored::{self, is_kept, renewed};
use crate::raft::seed::{self, Meta, Seed};
use crate::raft::timeline::META_TIMELINE;
use crate::runtime::{environment, threads};
use crate::server::{IdScheme, bootstrap_identity, initial_members};
use crate::state::auth::Caller;
use crate::state::auth::store::{META_ENABLED, META_PEER_KEY};
use crate::state::mvcc::META_COMPACTED;
use crate::state::snapshot::{Item, Summary};
use crate::storage::dir::{self, DataDir, Identity};
use crate::storage::files;
use crate::storage::replace::{MEMBER, finish_interrupted, replace_member};
use crate::storage::verdict_file;
use crate::telemetry::status::unix_ms;
use crate::util::sync::read;
use crate::util::unix_time;

/// A replayed delete of fewer keys takes too little memory to matter.
const LARGE_DELETE_KEYS: usize = 10_000;

/// The result of a restore.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Restored {
    /// The backup that was read.
    pub source: PathBuf,
    /// The number of log entries that were replayed after it.
    pub replayed_entries: u64,
    /// The ID of the new cluster, or of etcd's cluster if its membership was kept.
    pub cluster_id: u64,
    /// The ID of the restored member.
    pub member_id: u64,
    /// The ID of the cluster that was backed up; 0 for a snapshot in etcd's format, which does not record it.
    pub from_cluster_id: u64,
    /// When the backup or the last replayed entry was saved, by the clock of the member that made it.
    pub created: SystemTime,
    /// The revision of the backup, with the replayed log. Later writes are lost.
    pub backup_revision: i64,
    /// The new cluster's revision.
    pub revision: i64,
    /// The number of keys.
    pub keys: u64,
    /// The number of alarms carried over.
    pub alarms: usize,
    /// The new location of the previous member, which is an unchanged data directory. `None` if there was no previous member.
    pub aside: Option<PathBuf>,
    /// Whether the new cluster claims to replace the old one. If so, the old cluster's embedded nodes, or its members with
    /// `initial-cluster-state=auto`, join the new cluster. Otherwise the new cluster is a copy. See [`RestoreOptions::rejoin`].
    pub is_successor: bool,
}

/// Restores a backup as a member of a new cluster; see the [module docs](self). Blocks on disk I/O.
///
/// `file` is the path or object store URL of a backup, as in [`BackupInfo::path`](super::BackupInfo::path); a snapshot from
/// `etcdctl snapshot save`; or the data directory of a stopped or crashed etcd, with its WAL. With [`RestoreOptions::latest`],
/// [`RestoreOptions::to_revision`] or [`RestoreOptions::to_time`], `file` is a store or a backup in one.
///
/// When restoring an etcd data directory, the member stays in its existing cluster. It gets a new cluster only if `initial_cluster` is set,
/// or if it is the only member and `initial_advertise_peer_urls` differs from its peer URLs. A member that stays in its cluster applies the
/// remaining WAL entries once it has a leader, so the result does not include those writes.
///
/// # Errors
/// These errors leave the directory unchanged:
/// - `Config` for invalid options, or if one of several members needs a larger [bump](RestoreOptions::bump_revision).
/// - `Format` or `Corrupt` if the file is not a backup or is damaged.
/// - `Locked` if the directory is in use.
/// - `Io` if a file operation fails.
///
/// `Failed` means that swapping the previous member for the new one was interrupted, or may not survive a power failure. The message gives
/// the location of the previous member.
pub fn restore(file: impl AsRef<Path>, options: &RestoreOptions) -> Result<Restored> {
    let destination = Destination { data_dir: &options.data_dir, is_embedded: false };
    restore_as(file.as_ref(), options, destination, &Takeover::of_member(&options.data_dir.join(MEMBER), options)?)
}

/// The member or the node that is being restored.
#[derive(Clone, Copy)]
pub(crate) struct Destination<'a> {
    /// The final data directory. `RestoreOptions::data_dir` may be only a staging directory for the new member.
    pub data_dir: &'a Path,
    pub is_embedded: bool,
}

/// Like [`restore`]. For an embedded node, the token in the options is unique, so the IDs are derived from it alone, as in a bootstrap.
/// Authentication is also disabled, because the other nodes have no credentials.
///
/// # Errors
/// The same errors as [`restore`].
pub(crate) fn restore_as(file: &Path, options: &RestoreOptions, destination: Destination<'_>, takeover: &Takeover) -> Result<Restored> {
    let member = options.data_dir.join(MEMBER);
    let parent = Owner::of(&options.data_dir);
    // If root runs the restore, `owner` gets the member's files: the owner of `member` or, if that is root, of the data directory. If
    // `member` is a link, use only the owner of its target. Otherwise the owner of the data directory could obtain root's files by linking
    // to them.
    let owner = if member.is_symlink() { Owner::of(&member) } else { Owner::of(&member).or(&parent) };
    // The new member's separate WAL directory, if there is one, with its owner.
    let log = options.wal_dir.as_deref().map(|wal| (wal, Owner::of(wal)));

    let restore = |plan| restore_planned(file, plan, options, destination, takeover, &owner);
    let run = || {
        // Replay the log if the operator asks for the latest state, a revision or a time. Also replay it in an automatic restore or a
        // recovery, for which a server has set `planned_index`, the log index that the replay must reach.
        if options.chooses_state() || options.planned_index.is_some() {
            RestorePlan::run(file, options, |plan| restore(Some(plan)))
        } else {
            restore(None).map_err(as_damage)
        }
    };
    // glibc keeps freed memory for the thread that used it, until that thread exits. So restore on a short-lived thread: a member that
    // starts next in this process can then reuse the memory.
    let restored = if environment::is_simulated() { run() } else { threads::run_apart("quorate-restore", run) };

    // Even a failed restore may have created the lock file.
    owner.give(&member.join("LOCK"));
    if let Ok(restored) = &restored {
        // An interrupted restore may have left a partial copy of the previous state. Remove such copies, unless one contains `file`.
        for (_, scratch) in files::list_with_prefix(&options.data_dir, SCRATCH_PREFIX).unwrap_or_default() {
            if !file.starts_with(&scratch) {
                let _ = files::remove_tree(&scratch);
            }
        }

        // If root runs the restore, give the new parent directories, the member and the WAL to the users who own those places.
        parent.give_created();
        for path in restored.aside.iter().chain([&member]) {
            owner.give(path);
        }
        if let Some((wal, log_owner)) = log {
            log_owner.give(&files::resolved(wal));
            log_owner.or(&owner).give_created();
        }
    }
    restored
}

/// Restores the state that `plan` has chosen, or else `file` alone.
pub(super) fn restore_planned(
    file: &Path,
    plan: Option<RestorePlan>,
    options: &RestoreOptions,
    destination: Destination<'_>,
    takeover: &Takeover,
    owner: &Owner,
) -> Result<Restored> {
    let config = options.bootstrap_config()?;
    // A plan is a *chain*: a `base` backup, and the shipped log that continues it up to the entry at `end`.
    let file = plan.as_ref().map_or(file, |plan| &plan.chain.base.path);
    if file.is_dir() && options.bump_revision > 0 {
        let what = if file.join(MEMBER).exists() {
            "bump-revision has to be 0 for the data directory of an etcd, because an import loses no writes".into()
        } else {
            format!("{} is a directory; name a backup in it, or add --latest", file.display())
        };
        return Err(Error::Config(what));
    }

    crate::storage::kind::check_restore_target(&options.data_dir)?;
    finish_interrupted(&options.data_dir)?;

    // A directory at this point is etcd's. If the member stays in etcd's cluster, the directory is converted instead of restored.
    let etcd = file.is_dir().then(|| EtcdDirectory::open(file, options.etcd_wal_dir.as_deref(), options.etcd_max_learners)).transpose()?;
    etcd.iter().try_for_each(EtcdDirectory::check_data)?;
    let etcd = match etcd {
        Some(etcd) if keeps_membership(&etcd, options)? => return convert(file, etcd, options),
        etcd => etcd,
    };
    let source = Restorable::open(file, options)?;

    // The takeover may be a rollback: a restore over a cluster's data directory, which gives up all later writes of that cluster. But
    // `--latest` with a shipped log asks for all writes, so `of_latest` then turns the rollback into a restore that keeps them. This cannot
    // be decided earlier, because only the store can tell whether the cluster has shipped its log.
    let takeover = &match &plan {
        Some(RestorePlan { chain, catalog, .. }) if options.latest && options.to_revision.is_none() && options.to_time.is_none() => {
            takeover.of_latest(chain.end.cluster_id, catalog.logs.contains_key(&chain.end.key()))
        }
        _ => takeover.clone(),
    };

    // The new cluster must start above every known revision: those in the backup stores (`catalogs`), those in the data directory, and
    // those that a recovery has seen on other servers (`surveyed`). A recovery without a plan reuses the listing that it has already made,
    // because the store may hang.
    let catalogs = match &plan {
        None if takeover.is_recovery() => takeover.store.iter().map(|content| content.catalog.clone()).collect(),
        plan => known_stores(file, plan.as_ref(), options),
    };
    let in_directory = if options.bump_revision == 0 {
        0
    } else {
        let _lock = files::lock_if_used(&destination.data_dir.join(MEMBER))?;
        known_in(destination.data_dir)?
    };
    let surveyed = takeover.decided_forks().iter().map(|fork| fork.surveyed_revision);
    let known = catalogs.iter().map(Catalog::revision).chain(surveyed).fold(in_directory, i64::max);

    // Members that are restored separately must all arrive at the same revision. Only a member that is restored alone may choose a higher
    // revision by itself. A member is restored alone if it is the only one, or if the others get their data from it.
    let others_get_data_from_it = !options.member_ids.is_empty();
    let is_restored_alone = config.initial_members()?.len() < 2 || others_get_data_from_it;
    let start_revision = &|restored| first_revision(restored, known, options.bump_revision, is_restored_alone);
    // Refuse a bump that is too small before anything is written.
    start_revision(options.to_revision.or(plan.as_ref().map(|plan| plan.chain.end.revision)).unwrap_or(source.revision()))?;

    let is_embedded = destination.is_embedded;
    let former = Members::default();
    let member = NewMember {
        file,
        options,
        config,
        source,
        etcd,
        first_revision: start_revision,
        catalogs,
        takeover,
        owner,
        is_embedded,
        alarms: 0,
        has_auth: false,
        peer_key: None,
        former,
    };
    let (restored, aside) = replace_member(&options.data_dir, options.wal_dir.as_deref(), |dir| member.write(dir, plan.as_ref()))?;
    let restored = Restored { aside, ..restored };
    tracing::info!(
        cluster = %format_args!("{:x}", restored.cluster_id),
        member = %format_args!("{:x}", restored.member_id),
        backup_revision = restored.backup_revision,
        revision = restored.revision,
        keys = restored.keys,
        "restored a backup"
    );
    Ok(restored)
}

/// The content of the store that holds `file`, and of the member's own store. A store that cannot be listed is left out.
fn known_stores(file: &Path, plan: Option<&RestorePlan>, options: &RestoreOptions) -> Vec<Catalog> {
    let beside = location::store_of(file).map(|(store, _)| store);
    let own = options.own_store.as_deref().filter(|own| beside.as_deref() != Some(*own));
    // Reuse the plan's catalog. A second listing could show writes that the plan lacks, and the new timeline must not claim to replace
    // those writes.
    let mut catalogs: Vec<Catalog> = plan.iter().map(|plan| plan.catalog.clone()).collect();
    // A plan has already listed the store that holds `file`.
    let unlisted = if plan.is_some() { None } else { beside.as_deref() };

    for store in unlisted.into_iter().chain(own) {
        match location::store_to_restore(store, options).and_then(|store| Catalog::read_ends(&*store)) {
            Ok(found) => catalogs.push(found),
            Err(error) if is_missing(&error) => {}
            Err(error) => tracing::warn!(%error, "cannot check the backup store for the revisions of earlier restores"),
        }
    }

    // Warn if the operator restores a backup alone, although the store has later writes in its log.
    if plan.is_none()
        && let Some(catalog) = catalogs.first()
        && let Some(base) = catalog.backups.iter().find(|backup| file.ends_with(&backup.name))
        && let Some((_, revision)) = catalog.logs.get(&base.point().key()).map(StoredLog::end)
        && revision > base.revision
    {
        tracing::warn!("the store has the log after this backup, up to revision {revision}; add --latest to restore it too");
    }
    catalogs
}

/// Whether a restore of etcd's data directory keeps etcd's cluster. It does not if `initial_cluster` is set, or if the only member gets
/// other peer URLs. Other peer URLs for one of several members are an error, unless `initial_cluster` is set.
fn keeps_membership(etcd: &EtcdDirectory, options: &RestoreOptions) -> Result<bool> {
    let members = &etcd.members.members;
    let urls: Vec<String> = options.initial_advertise_peer_urls.iter().map(Url::to_string).collect();
    let has_moved = !urls.is_empty() && members.get(&etcd.member_id).is_none_or(|own| own.peer_urls != urls);
    if options.initial_cluster.is_empty() && has_moved && members.len() > 1 {
        let what = format!(
            "initial-advertise-peer-urls differs from the URLs of this member, which is one of {}: leave it unset to keep etcd's cluster, or \
             set initial-cluster to create a new one",
            members.len()
        );
        return Err(Error::Config(what));
    }
    Ok(options.initial_cluster.is_empty() && !has_moved)
}

/// Converts etcd's data directory into a member of the same cluster.
fn convert(file: &Path, etcd: EtcdDirectory, options: &RestoreOptions) -> Result<Restored> {
    let cluster_id = etcd.cluster_id;
    let member_id = etcd.member_id;
    let is_named = options.name != Config::default().name;
    let name = if is_named { &options.name } else { etcd.name().unwrap_or(&options.name) }.to_owned();
    let converted = etcd.convert(&options.data_dir, options.wal_dir.as_deref(), &name, options.progress.as_ref())?;
    Ok(Restored {
        source: file.to_owned(),
        replayed_entries: 0,
        cluster_id,
        member_id,
        from_cluster_id: cluster_id,
        created: SystemTime::now(),
        backup_revision: converted.revision,
        revision: converted.revision,
        keys: converted.keys,
        alarms: converted.alarms,
        aside: converted.aside,
        is_successor: false,
    })
}

/// The inputs and progress of writing a restored member.
struct NewMember<'a> {
    file: &'a Path,
    options: &'a RestoreOptions,
    config: Config,
    source: Restorable,
    /// Set if the source is an etcd data directory, which stays locked until the new member is written.
    etcd: Option<EtcdDirectory>,
    /// Returns the new cluster's first revision, given the restored one.
    first_revision: &'a dyn Fn(i64) -> Result<i64>,
    /// The stores that are known to this restore.
    catalogs: Vec<Catalog>,
    takeover: &'a Takeover,
    owner: &'a Owner,
    is_embedded: bool,
    /// The number of alarms, and whether authentication is enabled. Both are determined while copying.
    alarms: usize,
    has_auth: bool,
    /// The peer key of the restored state.
    peer_key: Option<Bytes>,
    /// The backup's members and timeline, which are collected while copying.
    former: Members,
}

/// The cluster that a restored state belongs to.
struct NewCluster {
    identity: Identity,
    seed: Seed,
    /// The metadata that replaces that of the old cluster.
    metas: Vec<Meta>,
    timeline: Option<Timeline>,
    restored: Restored,
}

impl NewMember<'_> {
    /// Writes state, identity and log into an empty directory, durably.
    fn write(mut self, dir: &mut DataDir, plan: Option<&RestorePlan>) -> Result<Restored> {
        let NewCluster { identity, seed, restored, timeline, .. } = match plan {
            Some(plan) => self.write_replayed_state(&dir.state(), plan)?,
            None => self.write_state(&dir.state())?,
        };
        // A reservation in the store makes later restores start above this revision. Only an automatic restore or a recovery, which has a
        // `planned_index`, makes a reservation. An operator's restore leaves the store untouched: it may be a rehearsal, or one of several
        // members' restores, which must all arrive at the same revision.
        if let (Some(plan), Some(_)) = (plan, self.options.planned_index) {
            plan.reserve(restored.revision);
        }

        dir.set_identity(identity)?;
        seed::write_log(dir.wal(), &seed, &mut std::iter::empty())?;
        dir.claim_log()?;
        revision::record(dir.member(), restored.revision)?;
        // The verdict file holds the conditions for the first start, such as that the replaced clusters have stopped writing to the store.
        // It also caches the timeline, which is costly to read from the state.
        if let Some(timeline) = timeline {
            let confirmation = Some(self.takeover.confirmation(&timeline, &self.catalogs));
            let file = VerdictFile { cluster_id: restored.cluster_id, timeline: Some(timeline), confirmation, ..VerdictFile::default() };
            verdict_file::write(dir.member(), &file)?;
        }
        self.owner.give(dir.member());
        files::sync_dir(dir.member())?;
        Ok(restored)
    }

    /// Writes the source's state as that of the new cluster.
    fn write_state(&mut self, path: &Path) -> Result<NewCluster> {
        let file = self.file;
        // `restored::last()` is the fixed log id that every restored state records as its last applied entry.
        let applied = seed::applied(restored::last(), (self.first_revision)(self.source.revision())?);
        let progress = self.options.progress.as_ref();

        // Both callbacks need `self`. The first yields the items. The second runs after the last item, because the new cluster's ids depend
        // on the backup's checksum, and returns the new cluster's metadata.
        let this = RefCell::new(&mut *self);
        let mut cluster = None;
        seed::write_state(path, file, applied, progress, &mut || this.borrow_mut().next_item(), &mut || {
            let backup = this.borrow_mut().source.finish()?;
            Ok(cluster.insert(this.borrow_mut().cluster_of(&backup, 0)?).metas.clone())
        })?;
        let mut cluster = cluster.ok_or_else(|| Error::Failed("the restored state has no members".into()))?;

        let restored = &mut cluster.restored;
        // `apply_rest` has work to do if there is an etcd WAL, or if authentication must be disabled.
        let has_more_to_apply = file.is_dir() || (self.is_embedded && self.has_auth);
        (restored.revision, restored.keys, restored.alarms) = match &mut self.source {
            // Do not open the state just to count its keys: that would lengthen the downtime of a migration by a fifth. The reader of
            // etcd's snapshot has already validated each item as startup does.
            Restorable::Etcd(snapshot) if !has_more_to_apply => (restored.revision, snapshot.count_keys(), self.alarms),
            _ => {
                let state = OfflineState::open(path)?;
                self.apply_rest(&state)?;
                (state.machine.store().revision(), state.machine.store().keys() as u64, state.machine.alarms().len())
            }
        };
        if file.is_dir() {
            // For an etcd data directory this revision includes the WAL.
            restored.backup_revision = restored.revision;
        }
        Ok(cluster)
    }

    /// Writes the backup's state at its own revision, replays the log onto it, and only then converts the state for the new cluster.
    fn write_replayed_state(&mut self, path: &Path, plan: &RestorePlan) -> Result<NewCluster> {
        let applied = seed::applied(restored::last(), self.source.revision());
        seed::write_state(path, self.file, applied, self.options.progress.as_ref(), &mut || self.next_item(), &mut || Ok(Vec::new()))?;
        let mut backup = self.source.finish()?;
        let base_index = backup.header.applied.index;

        let state = OfflineState::open(path)?;
        // The replay also advances `backup.header` to the last replayed entry.
        let largest_delete = plan.replay(&state, &mut backup.header, self.options)?;
        self.apply_rest(&state)?;
        self.peer_key = read(&state.machine.auth).peer_key().cloned();

        let mut cluster = self.cluster_of(&backup, backup.header.applied.index - base_index)?;
        cluster.restored.keys = state.machine.store().keys() as u64;
        restored::reset(&state.machine, &cluster.metas, cluster.restored.revision)?;

        // After replaying a large delete, compact now, to save memory. The allocator may keep the memory that the delete took, and a member
        // that starts next in this process would need as much again to index the deleted keys. Together that could exceed its
        // `memory-ceiling`. Compacting loses nothing, because a bump marks the whole history as compacted anyway. A delete counts as large
        // only if it removed at least a quarter of all keys, which is a third of the remaining `keys()`.
        if self.options.bump_revision > 0 && largest_delete >= LARGE_DELETE_KEYS.max(state.machine.store().keys() / 3) {
            // `reset` has changed only the stored state, so open it again.
            drop(state);
            let state = OfflineState::open(path)?;
            state.compact(self.options.progress.as_ref())?;
            state.machine.store().history().sync()?;
        }
        Ok(cluster)
    }

    /// The new cluster for the state that `backup` describes. The counts of keys and alarms in its `restored` are left at 0.
    fn cluster_of(&mut self, backup: &Summary, replayed_entries: u64) -> Result<NewCluster> {
        let revision = (self.first_revision)(backup.header.revision)?;
        let (identity, seed) = self.new_identity(backup, replayed_entries)?;
        // With a bump, all revisions before the first one are marked as compacted.
        let compacted = (self.options.bump_revision > 0).then(|| (META_COMPACTED, Bytes::copy_from_slice(&revision.to_be_bytes())));
        let timeline = self.timeline(backup, revision);
        let of_timeline = timeline.as_ref().map(|timeline| (META_TIMELINE, timeline.encode_to_vec().into()));

        // The new cluster is a successor if it claims the backup's cluster. A snapshot in etcd's format has the cluster id 0. In that case
        // any claim counts, because such a restore can claim only the cluster of the data directory.
        let is_on_source = |fork: &Fork| fork.is_claim() && [0, fork.cluster_id].contains(&backup.header.cluster_id);
        let is_successor = timeline.as_ref().is_some_and(|timeline| timeline.forks.iter().any(is_on_source));

        // A copy's key must not open its source's ports. It is derived, because each member is restored on its own.
        let of_copy = |key: &Bytes| Sha256::new().chain_update(key).chain_update(identity.cluster_id.to_be_bytes()).finalize().to_vec();
        let peer_key = self.peer_key.as_ref().filter(|_| !is_successor).map(|key| (META_PEER_KEY, of_copy(key).into()));
        let metas = compacted.into_iter().chain(of_timeline).chain(peer_key).chain([seed.membership_meta()]).collect();

        let created = unix_time::from_secs(backup.header.created_unix_s);
        let restored = Restored {
            source: self.file.to_owned(),
            replayed_entries,
            cluster_id: identity.cluster_id,
            member_id: identity.member_id,
            from_cluster_id: backup.header.cluster_id,
            created: created.unwrap_or(SystemTime::UNIX_EPOCH),
            backup_revision: backup.header.revision,
            revision,
            keys: 0,
            alarms: 0,
            aside: None,
            is_successor,
        };
        Ok(NewCluster { identity, seed, metas, timeline, restored })
    }

    /// Returns the next item from the source, skipping metadata that is not restored.
    fn next_item(&mut self) -> Result<Option<Item>> {
        // etcd's data without a bump is a migration, which keeps all metadata, including alarms and the remaining TTLs of leases.
        let is_migration = self.options.bump_revision == 0 && matches!(self.source, Restorable::Etcd(_));
        loop {
            let (key, value) = match self.source.next_item()? {
                Some(Item::Meta { key, value }) => (key, value),
                other => return Ok(other),
            };
            self.alarms += usize::from(is_migration && key.starts_with(META_ALARM));
            self.has_auth |= key == META_ENABLED;
            if key == META_PEER_KEY {
                self.peer_key = Some(value.clone());
            }
            if key == META_TIMELINE || key.starts_with(META_ATTRIBUTES) {
                self.former.load(&key, &value).map_err(|what| Error::Corrupt { path: self.file.to_owned(), offset: None, what })?;
            }
            if is_migration || key == META_COMPACTED {
                return Ok(Some(Item::Meta { key, value }));
            }
            // `is_kept` accepts leases and users, and `renewed` gives each lease its full TTL again. Members and alarms are dropped.
            if is_kept(&key) {
                let value = renewed(&key, value).map_err(|what| Error::Corrupt { path: self.file.to_owned(), offset: None, what })?;
                return Ok(Some(Item::Meta { key, value }));
            }
        }
    }

    /// The timeline of the new cluster, which begins at `first_revision`.
    ///
    /// A *fork* is the new timeline's record of an earlier timeline. A *claim* is a fork which also says that the new cluster replaces the
    /// earlier cluster, so that the earlier cluster's servers join the new one. The timeline is built in three steps:
    ///
    /// 1. Find the timelines in the stores that the new one replaces.
    /// 2. Build a fork for each of them, and for the backup's timeline. At first these forks are all claims.
    /// 3. Withdraw the unintended claims, with [`Takeover::limit_claims`].
    ///
    /// Data in etcd's format skips these steps, because it records no timeline. The result is then `None`, unless the operator has decided
    /// on forks.
    fn timeline(&self, backup: &Summary, first_revision: i64) -> Option<Timeline> {
        // Data in etcd's format records no timeline to fork from, so all of it counts as the new cluster's own. A timeline is needed only
        // to hold the forks that the operator has decided on.
        if matches!(self.source, Restorable::Etcd(_)) {
            let forks = self.takeover.decided_forks();
            return (!forks.is_empty()).then(|| Timeline::default().with_forks(forks));
        }

        // A *lineage* is a state's ancestry, and its `point` is the state's position on its timeline.
        let mut source = format::lineage(&backup.header, &self.former);
        // A listing of the store dates a backup by its name. Use the same time, so that this point equals the listed one.
        if let Some((_, created)) = location::store_of(self.file) {
            source.point.created_ms = unix_ms(created);
        }
        let peer_urls = self.options.peer_urls();
        let stored: Vec<_> = self.catalogs.iter().flat_map(Catalog::states).collect();
        // Step 1: find the last stored point of each timeline that the new one replaces: those related to the backup, and those that are
        // given up.
        let mut replaced = lineage::replaced_by(&source, &stored, &self.takeover.given_up);
        // A bystander is a copy of the cluster that has run only on other machines. The new timeline does not replace a bystander's, so
        // that the health report keeps warning of its backups.
        let bystanders = lineage::bystanders(&stored, &peer_urls);
        replaced.retain(|point| !bystanders.contains(&point.cluster_id));

        // A restore to a revision may have applied only a part of its last entry, so the fork is placed one entry earlier.
        let mut parent = source.point;
        parent.index = parent.index.saturating_sub(u64::from(self.options.to_revision.is_some()));
        // Step 2: build the forks, one for each timeline that the new one continues or replaces. The new cluster also inherits the claims
        // of the clusters that the operator gives up.
        let mut takeover = self.takeover.clone();
        takeover.inherit(lineage::readable(&stored).map(|(_, other)| (other.point.cluster_id, &other.forks[..])));
        let forks = takeover.forks(parent, backup.header.applied.term, &replaced);
        let mut timeline =
            Timeline { first_revision, peer_urls, ..self.former.timeline().fork(source.point, &replaced) }.with_forks(&forks);

        // Step 3: withdraw the unintended claims, such as those on `strangers`: clusters that share the store, but that no claim connects
        // with the backup's cluster.
        let strangers = lineage::readable(&stored).filter(|(_, other)| !source.is_of_family(other));
        let strangers: Vec<u64> = strangers.map(|(_, other)| other.point.cluster_id).collect();
        takeover.limit_claims(&mut timeline.forks, source.point.cluster_id, &strangers);
        Some(timeline)
    }

    /// Creates the member's identity and its new cluster. Outside the embedded mode, the IDs depend on the backup's checksum.
    fn new_identity(&mut self, backup: &Summary, replayed_entries: u64) -> Result<(Identity, Seed)> {
        if !self.is_embedded {
            self.config.initial_cluster_token = token(&self.config, backup, self.options.bump_revision)?;
            if replayed_entries > 0 {
                // Members that have replayed different parts of the log must not form a cluster.
                self.config.initial_cluster_token += &format!(" replayed {replayed_entries} {}", backup.header.revision);
            }
        }
        let peer_urls = self.config.advertised_peer_urls(&Config::default().listen_peer_urls);
        // `Sha1` derives the ids as etcd does. `Sha256` is the scheme of the embedded mode.
        let ids = if self.is_embedded { IdScheme::Sha256 } else { IdScheme::Sha1 };
        let identity = Identity { incarnation: environment::random().max(1), ..bootstrap_identity(&self.config, &peer_urls, ids)? };
        // A damaged identity must not prevent a restore.
        if let Ok(Some(previous)) = dir::identity_in(&self.options.data_dir.join(MEMBER))
            && previous.cluster_id == identity.cluster_id
        {
            let what = "the data directory has a member of the same cluster that this restore would create, so its revisions would be used \
                        again for other data; set another --initial-cluster-token, the same for all members";
            return Err(Error::Config(what.into()));
        }
        let members = initial_members(&self.config, &peer_urls, ids)?.into_iter().map(|(id, name, urls)| {
            let peer_urls = urls.iter().map(Url::to_string).collect();
            (id, internal::Member { name, peer_urls, ..internal::Member::default() })
        });
        Ok((identity, restored::seed(members.collect())?))
    }

    /// Applies the etcd WAL entries that etcd's database lacks, checking them against the original permissions. Then disables
    /// authentication if required.
    fn apply_rest(&self, state: &OfflineState) -> Result<()> {
        let mut apply = |command| state.machine.replay(command, restored::last()).and_then(|()| state.write_if_due());
        if let Some(etcd) = &self.etcd {
            etcd.replay(*restored::last().leader_id, &mut apply)?;
        }
        if self.is_embedded && state.machine.is_auth_enabled() {
            if !self.options.drop_users {
                return Err(Error::Config(
                    "the backup has users, and embedded nodes have none, so every certificate from KV_TLS_CA would get full access; give \
                     the nodes a CA that has signed only for such clients, and confirm with `quorate restore --node --drop-users`"
                        .into(),
                ));
            }
            tracing::warn!(
                "authentication was enabled in the backup, but is disabled in the restored cluster: embedded nodes have no credentials"
            );
            let disable = AuthChange { change: Some(Change::Disable(AuthDisableRequest {})) };
            apply(Command { users: Some(Users::AuthChange(disable)), caller: Some(Caller::host()), ..Command::default() })?;
        }
        state.machine.store().history().sync().map(drop)
    }
}

/// The token that the new IDs are derived from. Members get the same token only if they are restored from the same file into the same
/// cluster.
fn token(config: &Config, backup: &Summary, bump: u64) -> Result<String> {
    let digest: String = backup.sha256.iter().map(|byte| format!("{byte:02x}")).collect();
    let random = if config.initial_members()?.len() < 2 { environment::random() } else { 0 };
    // A repeated restore needs a bump above the default, `BUMP_REVISION`. Include such a bump in the token, so that these members join
    // neither those of the first restore nor those restored with another bump.
    let raised = if bump > BUMP_REVISION { format!(" {bump}") } else { String::new() };
    Ok(format!("{} restored {digest} {random:x}{raised}", config.initial_cluster_token))
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::proto::KeyValue;
    use crate::raft::transfer::etcd::StoredLease;
    use crate::state::lease::Lease;
    use crate::state::snapshot;
    use crate::storage::bolt::{BoltWriter, BucketSize};
    use crate::storage::replace::RESTORING;
    use crate::util::progress::Progress;

    #[test]
    fn rejected_restore_removes_nothing() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("a backup");
        let data_dir = dir.path().join("data");
        fs::write(&file, empty_backup()).unwrap();
        let first = files::lock_dir_itself(&data_dir).unwrap();
        let working = data_dir.join(RESTORING).join(MEMBER);
        fs::create_dir_all(&working).unwrap();
        assert!(matches!(restore(&file, &RestoreOptions::new(&data_dir)), Err(Error::Locked { .. })));
        assert!(working.exists());
        drop(first);
        restore(&file, &RestoreOptions::new(&data_dir)).unwrap();
        assert!(!working.exists() && data_dir.join(MEMBER).exists());
    }

    fn empty_backup() -> Vec<u8> {
        let header = snapshot::Header { cluster_id: 7, revision: 1, ..snapshot::Header::default() };
        let mut bytes = Vec::new();
        snapshot::write(&header, [], &mut bytes, Path::new("a backup")).unwrap();
        bytes
    }

    #[test]
    fn failed_restore_removes_only_the_directories_that_it_created() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("a backup");
        let backup = empty_backup();
        fs::write(&file, &backup[..backup.len() - 1]).unwrap();
        let existing = dir.path().join("existing");
        fs::create_dir(&existing).unwrap();

        for wal_dir in [None, Some("parent/logs/wal"), Some("parent/data/wal")] {
            let options =
                RestoreOptions { wal_dir: wal_dir.map(|wal| existing.join(wal)), ..RestoreOptions::new(existing.join("parent/data")) };
            let refused = restore(&file, &options);
            assert!(matches!(refused, Err(Error::Corrupt { .. })), "{refused:?}");
            assert_eq!(fs::read_dir(&existing).unwrap().count(), 0, "{wal_dir:?}");
        }
    }

    #[test]
    fn named_pipe_restores_a_backup_and_explains_other_content() {
        let restore_piped = |content: Vec<u8>| {
            let dir = tempfile::tempdir().unwrap();
            let pipe = dir.path().join("pipe");
            assert!(std::process::Command::new("mkfifo").arg(&pipe).status().unwrap().success());

            // The writer is not joined, because it blocks for ever if the restore does not open the pipe.
            let path = pipe.clone();
            std::thread::spawn(move || fs::write(path, content));
            restore(&pipe, &RestoreOptions::new(dir.path().join("data")))
        };

        let refusal = restore_piped(vec![0; 100]).unwrap_err().to_string();
        assert!(refusal.ends_with("not a snapshot; a snapshot in etcd's format cannot be read from a pipe"), "{refusal}");
        assert_eq!(restore_piped(empty_backup()).unwrap().from_cluster_id, 7);
    }

    #[test]
    fn progress_counts_the_copied_data() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("a backup");
        let bytes = Bytes::from(
            KeyValue { key: "k".into(), create_revision: 2, mod_revision: 2, version: 1, ..KeyValue::default() }.encode_to_vec(),
        );
        let header = snapshot::Header { cluster_id: 7, revision: 2, ..snapshot::Header::default() };
        let record = Item::Record { main: 2, sub: 0, tombstone: false, bytes: bytes.clone() };
        snapshot::write(&header, [Ok(record)], &mut fs::File::create(&file).unwrap(), &file).unwrap();
        let progress = Progress::default();
        restore(&file, &RestoreOptions { progress: Some(progress.clone()), ..RestoreOptions::new(dir.path().join("data")) }).unwrap();
        assert_eq!(progress.bytes(), bytes.len() as u64);
    }

    #[test]
    fn lease_keeps_remaining_ttl_unless_revision_is_bumped() {
        let dir = tempfile::tempdir().unwrap();
        let lease = StoredLease { id: 7, ttl: 3600, remaining_ttl: 300 }.encode_to_vec();
        let mut bolt = BoltWriter::new([BucketSize::default(), BucketSize { entries: 1, bytes: 100, longest_key: 8 }]);
        bolt.finish_bucket("key");
        bolt.put(&7_i64.to_be_bytes(), &lease);
        bolt.finish_bucket("lease");
        while !bolt.finish_step(1 << 20).unwrap() {}
        let file = dir.path().join("db");
        fs::write(&file, bolt.take(1 << 20)).unwrap();
        for (bump_revision, remaining_ttl) in [(0, 300), (1, 0)] {
            let options = RestoreOptions::new(dir.path().join("data"));
            restore(&file, &RestoreOptions { bump_revision, mark_compacted: bump_revision > 0, skip_hash_check: true, ..options }).unwrap();
            let state = OfflineState::open(&dir.path().join("data/member/state")).unwrap();
            assert_eq!(state.machine.lessor.lock().unwrap().lease(7), Some(Lease { id: 7, ttl: 3600, remaining_ttl }));
        }
    }

    #[test]
    fn members_with_https_peers_are_restored_without_certificates() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("a backup");
        let header = snapshot::Header { cluster_id: 7, revision: 1, ..snapshot::Header::default() };
        snapshot::write(&header, [], &mut fs::File::create(&file).unwrap(), &file).unwrap();
        let [a, b] = [("a", 1), ("b", 2)].map(|(name, port)| {
            let mut options = RestoreOptions::new(dir.path().join(name));
            (options.name, options.initial_cluster) = (name.into(), "a=https://127.0.0.1:1,b=https://127.0.0.1:2".into());
            options.initial_advertise_peer_urls = vec![format!("https://127.0.0.1:{port}").parse().unwrap()];
            restore(&file, &options).unwrap()
        });
        assert!(a.cluster_id == b.cluster_id && a.member_id != b.member_id);
    }

    #[test]
    fn repeated_restore_of_several_members_needs_a_larger_bump() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("a backup");
        let header = snapshot::Header { cluster_id: 7, revision: 1, ..snapshot::Header::default() };
        snapshot::write(&header, [], &mut fs::File::create(&file).unwrap(), &file).unwrap();
        let mut options = RestoreOptions::new(dir.path().join("data"));
        options.initial_cluster = "default=http://127.0.0.1:1,other=http://127.0.0.1:2".into();
        options.initial_advertise_peer_urls = vec!["http://127.0.0.1:1".parse().unwrap()];
        let first = restore(&file, &options).unwrap();
        assert!(matches!(restore(&file, &options), Err(Error::Config(what)) if what.contains("--bump-revision 2000000000")));
        let unbumped = RestoreOptions { bump_revision: 0, mark_compacted: false, ..options.clone() };
        assert!(matches!(restore(&file, &unbumped), Err(Error::Config(what)) if what.contains("--initial-cluster-token")));
        options.bump_revision = 2 * BUMP_REVISION;
        let second = restore(&file, &options).unwrap();
        assert!(second.cluster_id != first.cluster_id);
        assert!(second.aside.unwrap().file_name().unwrap().to_str().unwrap().starts_with("old-"));
    }
}
