//! An etcd data directory, and its conversion into a member of the same cluster.
//!
//! The conversion keeps Raft's state: the database becomes the applied state, and each later WAL entry becomes an entry with the same term
//! and index, whether it was committed or not. Each member can therefore be converted independently, even if the members' logs differ. They
//! then elect a leader as they would have under etcd, and that leader has every acknowledged write.
//!
//! ```text
//!            database   WAL                      converted
//! member a   ..100      101 102 103              state at 100, log 101 102 103
//! member b   ..102              103 104          state at 102, log 103 104          b is elected, and sends 104 to a
//! ```
//!
//! # Invariants
//! - etcd's files are never modified. They are [moved aside](crate::storage::replace) when the new member is complete and synced.
//! - etcd cannot start while an [`EtcdDirectory`] exists.
//! - The member is recorded as having already voted in etcd's last term, so no second leader can be elected in that term.

use std::fs::File;
use std::path::{Path, PathBuf};

use openraft::EntryPayload;
use rustix::fs::{AtFlags, CWD, FlockOperation, StatxFlags, statx};
use rustix::io::Errno;

use super::database::{DATABASE, EtcdSnapshot, RaftState};
use super::log::{EtcdLog, Payload, has_segments, segments};
use super::members::EtcdMembers;
use crate::error::{Error, Result};
use crate::proto::internal::Command;
use crate::raft::seed::{Seed, write_log, write_state};
use crate::raft::{LogId, Proposal, RaftEntry, log_id};
use crate::snapshot::Item;
use crate::storage::dir::{self, DataDir, Identity};
use crate::storage::replace::{MEMBER, free_names, replace_member};
use crate::storage::{files, log_dir};
use crate::util::environment;
use crate::util::progress::Progress;

/// The default path of the WAL in a data directory.
const LOG: &str = "member/wal";

/// The data directory of a stopped etcd member.
pub(crate) struct EtcdDirectory {
    path: PathBuf,
    log: EtcdLog,
    /// The last entry applied to the database, and the members as of that entry.
    applied: LogId,
    applied_members: EtcdMembers,
    /// The members at the end of the log.
    pub members: EtcdMembers,
    pub cluster_id: u64,
    pub member_id: u64,
    max_learners: usize,
    _lock: File,
}

/// The result of a conversion. The counts cover only etcd's database, because the WAL entries are not applied until there is a leader.
pub(crate) struct Converted {
    pub revision: i64,
    pub keys: u64,
    pub alarms: usize,
    /// The new location of the previous contents of the target directory.
    pub aside: Option<PathBuf>,
}

impl EtcdDirectory {
    /// Whether a directory contains an etcd database and is not a quorate data directory.
    pub fn exists(path: &Path) -> bool {
        path.join(DATABASE).is_file() && matches!(dir::identity_in(&path.join(MEMBER)), Ok(None))
    }

    /// Locks a directory and scans its WAL. `wal_dir` and `max_learners` are the values of etcd's `--wal-dir` and `--max-learners`.
    ///
    /// # Errors
    /// `Locked` while etcd is running; `Format` if the WAL is missing; `Corrupt` if a file is damaged; `Io`.
    pub fn open(path: &Path, wal_dir: Option<&Path>, max_learners: usize) -> Result<EtcdDirectory> {
        let lock = lock_database(path)?;
        let wal = wal_dir.map_or_else(|| path.join(LOG), Path::to_owned);
        if !has_segments(&wal) {
            let what = format!(
                "found an etcd database, but no WAL in {}. If etcd ran with --wal-dir, set that path (for an import: --etcd-wal-dir). \
                 To use the database alone, run `quorate restore {DATABASE} --skip-hash-check`",
                wal.display()
            );
            return Err(Error::Format { path: path.to_owned(), what });
        }
        let RaftState { applied, term, alarms, members: mut applied_members } = RaftState::read(&path.join(DATABASE))?;
        let mut log = EtcdLog::open(&wal, applied, Some(term).filter(|term| *term > 0 && applied_members.members.len() > 1), alarms)?;
        // Right after a cluster is bootstrapped, the database is still empty, and the initial members are only in the WAL.
        if applied == 0 {
            log.take_initial_members(|change| _ = applied_members.change(change, max_learners))?;
        }
        let mut members = applied_members.clone();
        log.conf_changes()?.iter().for_each(|change| _ = members.change(change, max_learners));
        let (cluster_id, member_id) = log.ids();
        let applied = log_id(log.applied_term(), log.applied_index());
        Ok(EtcdDirectory {
            path: path.to_owned(),
            log,
            applied,
            applied_members,
            members,
            cluster_id,
            member_id,
            max_learners,
            _lock: lock,
        })
    }

    /// Calls `apply` for each command that the database lacks, in order, as if all commands were in an entry with the term `term`.
    ///
    /// # Errors
    /// `Io` and `Corrupt` for the WAL, and any error that `apply` returns.
    pub fn replay(&self, term: u64, apply: &mut dyn FnMut(Command) -> Result<()>) -> Result<()> {
        self.log.entries(Some(term)).try_for_each(|entry| match entry?.1 {
            Payload::Command(command) => apply(*command),
            Payload::Blank | Payload::ConfChange(_) => Ok(()),
        })
    }

    /// Checks that the member that owns this directory is in the cluster's member list.
    ///
    /// # Errors
    /// `Removed` if the member was removed from the cluster, or `Format` if it is not listed.
    pub fn check_member(&self) -> Result<()> {
        if self.applied_members.removed.contains(&self.member_id) {
            return Err(Error::Removed);
        }
        let is_listed = [&self.applied_members, &self.members].iter().any(|list| list.members.contains_key(&self.member_id));
        if is_listed && !self.applied_members.members.is_empty() {
            return Ok(());
        }
        let what = format!(
            "etcd's member list lacks this directory's member, {:x}: run etcd 3.5 or later on it until it has joined its cluster, or create \
             a new cluster with `quorate import --initial-cluster`",
            self.member_id
        );
        Err(Error::Format { path: self.path.clone(), what })
    }

    /// Writes the member into `data_dir`, which may be this directory. Blocks on disk I/O.
    ///
    /// # Errors
    /// As [`check_member`](Self::check_member) and [`replace_member`]; `Corrupt` if a file is damaged.
    pub fn convert(self, data_dir: &Path, wal_dir: Option<&Path>, name: &str, progress: Option<&Progress>) -> Result<Converted> {
        self.check_member()?;
        let is_in_place = files::resolved(data_dir) == files::resolved(&self.path);
        let wal_dir = wal_dir.filter(|wal| !is_in_place || !is_default_log(data_dir, wal));
        let linked = if is_in_place && wal_dir.is_none() { linked_log(data_dir)? } else { None };
        let wal_dir = wal_dir.or(linked.as_deref());
        let shared = wal_dir.filter(|wal| is_in_place && self.log.is_in(wal)).map(|wal| (wal, free_names(wal).1));
        if let Some((wal, aside)) = &shared {
            // A quorate log may already be here, left by an interrupted conversion or by a rollback to etcd.
            log_dir::set_log_aside(wal, aside)?;
        }
        let (converted, aside) = replace_member(data_dir, wal_dir, |dir| {
            if let Some(target) = &linked {
                let link = dir.member().join("wal");
                std::os::unix::fs::symlink(target, &link).map_err(|err| Error::io("create the link", &link, err))?;
            }
            self.write(dir, name, progress)
        })?;
        if let Some((wal, aside)) = &shared {
            // Move etcd's WAL files aside. Otherwise an etcd that is started by mistake would replay them and serve stale data.
            files::move_into(segments(wal)?, aside)?;
        }
        Ok(Converted { aside, ..converted })
    }

    fn write(&self, dir: &mut DataDir, name: &str, progress: Option<&Progress>) -> Result<Converted> {
        let mut database = EtcdSnapshot::open(&self.path, false)?;
        let seed = Seed::new(self.applied, self.applied_members.membership()?, self.log.term(), self.member_id);
        let published = self.applied_members.published();
        let mut metas = published.metas().map(|(key, value)| Item::Meta { key: key.into(), value });
        let revision = database.revision();
        let mut next = || metas.next().map_or_else(|| database.next_item(), |meta| Ok(Some(meta)));
        write_state(&dir.state(), &self.path, seed.applied(revision), progress, &mut next, &mut || Ok(vec![seed.membership_meta()]))?;

        let (cluster_id, member_id) = (self.cluster_id, self.member_id);
        dir.set_identity(Identity { cluster_id, member_id, name: name.into(), joined: true, incarnation: environment::random().max(1) })?;
        let mut members = self.applied_members.clone();
        let mut entries = self.log.entries(None).map(|entry| {
            let (log_id, payload) = entry?;
            let payload = match payload {
                Payload::Command(command) => EntryPayload::Normal(Proposal::new(vec![*command])),
                Payload::ConfChange(change) if members.change(&change, self.max_learners) => {
                    EntryPayload::Membership(members.membership()?)
                }
                Payload::Blank | Payload::ConfChange(_) => EntryPayload::Blank,
            };
            Ok(RaftEntry { log_id, payload })
        });
        write_log(dir.wal(), &seed, &mut entries)?;
        dir.claim_log()?;
        files::sync_dir(dir.member())?;
        Ok(Converted { revision, keys: database.count_keys(), alarms: self.log.alarms().len(), aside: None })
    }
}

fn is_default_log(data_dir: &Path, wal: &Path) -> bool {
    wal.file_name() == Some("wal".as_ref()) && wal.parent().map(files::resolved) == Some(files::resolved(&data_dir.join(MEMBER)))
}

/// Returns the target of `member/wal` if it is a symbolic link.
///
/// # Errors
/// `Config` if `member/wal` is a mount point. The mount would be moved aside with etcd's files, and after the next boot it would be mounted
/// over the new log.
fn linked_log(data_dir: &Path) -> Result<Option<PathBuf>> {
    let wal = data_dir.join(LOG);
    if wal.is_symlink() {
        return Ok(Some(files::resolved(&wal)));
    }
    let mount = |path: &Path| {
        let found = statx(CWD, path, AtFlags::empty(), StatxFlags::MNT_ID).ok()?;
        Some((found.stx_dev_major, found.stx_dev_minor, found.stx_mnt_id))
    };
    if mount(&wal).is_some_and(|own| Some(own) != mount(&data_dir.join(MEMBER))) {
        let what = format!("{} is a mount point: mount it outside the data directory, and set --wal-dir to that path", wal.display());
        return Err(Error::Config(what));
    }
    Ok(None)
}

/// Takes the lock that etcd holds while it runs.
fn lock_database(dir: &Path) -> Result<File> {
    let path = dir.join(DATABASE);
    let file = File::open(&path).map_err(|err| Error::io("open", &path, err))?;
    match rustix::fs::flock(&file, FlockOperation::NonBlockingLockExclusive) {
        Ok(()) => Ok(file),
        Err(Errno::WOULDBLOCK) => Err(Error::Locked { path: dir.to_owned() }),
        Err(err) => Err(Error::io("lock", &path, err.into())),
    }
}
