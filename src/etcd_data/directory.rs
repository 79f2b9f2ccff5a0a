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
//! There are two steps. [`EtcdDirectory::open`] locks the directory, determines the members, and collects the reasons, if any, to refuse
//! the conversion. [`EtcdDirectory::convert`] then writes the new member's state and log.
//!
//! The result must match the state that etcd itself would load, and the conversion is refused if the two could differ. In particular, etcd
//! up to 3.5 takes its member list from the [v2 store](super::v2_store), a legacy tree that it saves in `.snap` files. From 3.6 on, it
//! takes the list from the database.
//!
//! The module also decides where a converted member's log goes ([`LogPlace`]), and cleans up after an etcd that was started on quorate's
//! directory by mistake ([`remove_stray_database`]).
//!
//! # Invariants
//! - Every reason for a refusal is found before anything is written.
//! - etcd's files are never modified. They are [moved aside](crate::storage::replace) when the new member is complete and synced.
//! - etcd cannot start while an [`EtcdDirectory`] exists.
//! - The member is recorded as having already voted in etcd's last term, so no second leader can be elected in that term.

use std::fs::{self, File};
use std::path::{Path, PathBuf};

use openraft::EntryPayload;
use rustix::fs::{Access, FlockOperation};
use rustix::io::Errno;

use super::ambiguity::{self, STOP_CLEANLY};
use super::commands::Payload;
use super::database::{self, DATABASE, EtcdSnapshot, RaftState};
use super::log::{EtcdLog, has_segments, segments};
use super::members::EtcdMembers;
use super::v2_store::{self, V2Store};
use crate::error::{Error, Result};
use crate::proto::internal::Command;
use crate::raft::seed::{Seed, write_log, write_state};
use crate::raft::{Proposal, RaftEntry, log_id};
use crate::runtime::environment;
use crate::state::snapshot::Item;
use crate::storage::dir::{self, DataDir, Identity};
use crate::storage::kind::DirKind;
use crate::storage::replace::{MEMBER, free_names, replace_member, separate_log};
use crate::storage::{files, log_dir};
use crate::util::progress::Progress;

/// The default path of the WAL in a data directory.
const LOG: &str = "member/wal";

/// The major and minor version of an etcd cluster.
type Version = (u32, u32);

/// The placeholder that etcd records as the cluster version until it knows the versions of all members. It says nothing about the release
/// in use.
const UNDECIDED: Version = (3, 0);

/// The oldest version that is converted. The log of etcd 3.4 has passwords in plain text, and its database does not record every applied
/// entry.
const OLDEST: Version = (3, 5);

/// The data directory of a stopped etcd member.
pub(crate) struct EtcdDirectory {
    path: PathBuf,
    log: EtcdLog,
    /// The members as of the last entry applied to the database.
    applied_members: EtcdMembers,
    /// The members at the end of the log.
    pub members: EtcdMembers,
    pub cluster_id: u64,
    pub member_id: u64,
    /// The cluster version at the end of the log, if it was decided.
    pub version: Option<Version>,
    /// Reasons why the data cannot be converted, each with its remedy. The remedy "move by snapshot" is to restore an etcd snapshot
    /// instead.
    pub refusals: Vec<String>,
    /// A reason why the member cannot stay in its cluster, although its data can be imported into a new one.
    dispute: Option<String>,
    /// Differences between etcd's files and the result.
    pub notes: Vec<String>,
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
        DirKind::of(path) == DirKind::Etcd
    }

    /// Locks a directory and scans its WAL. `wal_dir` and `max_learners` are the values of etcd's `--wal-dir` and `--max-learners`.
    ///
    /// # Errors
    /// `Locked` while etcd is running; `Format` if the WAL is missing, or the directory is already quorate's; `Corrupt` if a file is
    /// damaged; `Io`.
    pub fn open(path: &Path, wal_dir: Option<&Path>, max_learners: usize) -> Result<EtcdDirectory> {
        if matches!(dir::identity_in(&path.join(MEMBER)), Ok(Some(_))) {
            return Err(Error::Format { path: path.to_owned(), what: "this is already a data directory of quorate".into() });
        }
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

        let RaftState { applied, term, alarms, members, configured, version } = RaftState::read(&path.join(DATABASE))?;
        // A follower applies entries while it is still saving them, so its database may be ahead of its WAL. Passing the database's term
        // to `EtcdLog::open` allows that; with `None`, such a WAL counts as corrupt. Pass `None` for a single member, which is never a
        // follower, and for a database from before etcd 3.5, which records no term (0).
        let term_if_ahead = Some(term).filter(|term| *term > 0 && members.members.len() > 1);
        let log = EtcdLog::open(&wal, applied, term_if_ahead, alarms)?;
        let (cluster_id, member_id) = log.ids();
        let mut etcd = EtcdDirectory {
            path: path.to_owned(),
            log,
            applied_members: members,
            members: EtcdMembers::default(),
            cluster_id,
            member_id,
            version: version.and_then(|version| parse_version(version.as_bytes())),
            refusals: Vec::new(),
            dispute: None,
            notes: Vec::new(),
            max_learners,
            _lock: lock,
        };

        // `read_tail` advances `etcd.version` from the database's version to the one at the end of the log.
        let stored_version = etcd.version;
        let v2_store = etcd.read_members(&configured)?;
        etcd.read_tail(v2_store)?;

        // The directory is from etcd 3.4 or earlier if either version is that old. A database that has applied entries but records no term
        // is that old too.
        let is_old = [stored_version, etcd.version].iter().flatten().any(|version| *version < OLDEST) || (applied > 0 && term == 0);
        // Term 1 is exempt: a restored directory that has never had a leader holds only the snapshot, whichever release restored it.
        if is_old && etcd.log.term() > 1 {
            etcd.refusals.push(
                "it was written by etcd 3.4 or earlier: upgrade all members to etcd 3.5, and stop them once `/version` shows the cluster at \
                 3.5; or move by snapshot"
                    .into(),
            );
        }

        // Look for WAL entries whose outcome depends on the release of etcd that would apply them.
        let is_alone = etcd.applied_members.members.len() == 1 && etcd.members.members.len() == 1;
        let ambiguity = ambiguity::find(path, &etcd.log, etcd.version, is_alone)?;
        etcd.refusals.extend(ambiguity.refusal);
        etcd.notes.extend(ambiguity.note);
        Ok(etcd)
    }

    /// Determines the members as of the database's last entry. Returns the v2 store at that entry, if this version of etcd uses one.
    /// `configured` has the ids in Raft's configuration according to the database, which etcd stores apart from its member list.
    fn read_members(&mut self, configured: &[u64]) -> Result<Option<V2Store>> {
        let snap_dir = self.path.join(DATABASE).with_file_name("");
        // etcd takes its member list from the v2 store up to 3.5 (`OLDEST`), so load that store unless the version is known to be later.
        let mut store = None;
        if self.version.is_none_or(|version| version <= OLDEST) {
            match V2Store::load(&snap_dir, &self.log, self.max_learners) {
                Ok(loaded) => store = Some(loaded),
                // Without a version, this may be a later etcd, which needs no `.snap` file.
                Err(Error::Corrupt { .. }) if self.version.is_none() => {}
                Err(err) => return Err(err),
            }
        }

        // The v2 store's member list (`listed`) replaces the database's, which `applied_members` still holds. The store is rebuilt from the
        // WAL, so its list may be outdated if the WAL lacks entries of the database. If the two lists differ in that case, record a
        // dispute, which keeps the member from staying in its cluster.
        if let Some(listed) = store.as_ref().map(|store| &store.members).filter(|listed| !listed.members.is_empty()) {
            let stale: Vec<u64> = self.applied_members.members.keys().filter(|id| !listed.members.contains_key(id)).copied().collect();
            if self.log.is_behind()
                && (listed.voters(), &listed.learners) != (self.applied_members.voters(), &self.applied_members.learners)
            {
                self.dispute = Some(format!("its WAL lacks entries, and has other members than its database: {STOP_CLEANLY}"));
            } else if !stale.is_empty() {
                self.notes.push(format!("the database lists former members, which etcd ignores and the conversion drops: {}", hex(stale)));
            }
            self.applied_members = listed.clone();
        }

        // Cross-check the member list against Raft's configuration at the newest snapshot, and the changes proposed since.
        if let Some(snapshot) = self.log.snapshots().next() {
            let mut changes = Vec::new();
            for payload in self.log.changes_since(snapshot) {
                if let Payload::ConfChange(change) = payload? {
                    changes.push(change);
                }
            }
            // `base` is the configuration at that snapshot. It is taken from the WAL's record of the snapshot; or is empty, if the snapshot
            // is at index 0; or is read from the `.snap` file, the only place where etcd 3.4 records it. Without a `base`, the check is
            // skipped.
            let in_file = || Some(v2_store::read_snap_file(&snap_dir.join(snapshot.file_name())).ok()?.metadata.configuration);
            let base = snapshot.configuration.clone().or_else(|| (snapshot.index == 0).then(Default::default)).or_else(in_file);
            let disputed = base.map(|base| self.applied_members.disputed(&base, &changes, configured)).unwrap_or_default();
            if !disputed.is_empty() {
                self.dispute = Some(format!(
                    "etcd's member list and its Raft log disagree about {}: start etcd, correct its list with `etcdctl member remove`, and \
                     stop it with SIGTERM; or create a new cluster with `quorate import --initial-cluster`",
                    hex(disputed)
                ));
            }
        }

        // Right after a cluster is bootstrapped, the database is still empty, and the initial members are only in the WAL.
        if self.log.applied_index() == 0 {
            self.log.take_initial_members(|change| _ = self.applied_members.change(change, self.max_learners))?;
        }
        Ok(store)
    }

    /// Validates the WAL entries that the database lacks, and applies their changes to the member list, the cluster version and the v2
    /// store. Adds a refusal if the v2 store ends up with keys.
    fn read_tail(&mut self, mut v2_store: Option<V2Store>) -> Result<()> {
        self.members = self.applied_members.clone();
        for entry in self.log.entries(None) {
            match entry?.1 {
                Payload::ConfChange(change) => _ = self.members.change(&change, self.max_learners),
                Payload::ClusterVersion(version) => self.version = parse_version(version.as_bytes()),
                Payload::V2(request) if request.path == v2_store::VERSION_PATH => self.version = parse_version(&request.value),
                Payload::V2(request) => v2_store.iter_mut().for_each(|store| store.apply(&request)),
                Payload::Blank | Payload::Command(_) => {}
            }
        }
        let keys = v2_store.iter().flat_map(V2Store::keys).collect::<Vec<_>>();
        if let Some(first) = keys.first() {
            self.refusals.push(format!(
                "it has keys of the v2 API, which quorate lacks ({}, such as {first:?}): run etcd with `--enable-v2 --snapshot-count 1`, \
                 and delete them with `ETCDCTL_API=2 etcdctl rm`; or move by snapshot, which leaves them behind",
                keys.len()
            ));
        }
        Ok(())
    }

    /// The number of entries at the end of the WAL that are not known to be committed.
    pub fn uncommitted(&self) -> u64 {
        self.log.uncommitted()
    }

    /// The member's name; `None` if it has never started.
    pub fn name(&self) -> Option<&str> {
        self.members.members.get(&self.member_id).map(|own| own.name.as_str()).filter(|name| !name.is_empty())
    }

    fn refused(&self, why: &str) -> Error {
        Error::Format { path: self.path.clone(), what: format!("cannot convert etcd's data directory, and left it unchanged: {why}") }
    }

    /// Checks that the data can be converted in full.
    ///
    /// # Errors
    /// `Format`, with all reasons and their remedies.
    pub fn check_data(&self) -> Result<()> {
        if self.refusals.is_empty() { Ok(()) } else { Err(self.refused(&self.refusals.join(". Also, "))) }
    }

    /// Calls `apply` for each command that the database lacks, in order. `term` is the term under which the caller applies them. Lease
    /// checkpoints are given that term, because they are ignored in any other.
    ///
    /// # Errors
    /// `Io` and `Corrupt` for the WAL, and any error that `apply` returns.
    pub fn replay(&self, term: u64, apply: &mut dyn FnMut(Command) -> Result<()>) -> Result<()> {
        self.log.entries(Some(term)).try_for_each(|entry| match entry?.1 {
            Payload::Command(command) => apply(*command),
            _ => Ok(()),
        })
    }

    /// The reason why the member cannot stay in its cluster, if there is one, with its remedy.
    pub fn member_refusal(&self) -> Option<String> {
        let is_listed = [&self.applied_members, &self.members].iter().any(|list| list.members.contains_key(&self.member_id));
        // A removal takes precedence over a dispute. Without either, the member may stay if it is listed at the database's last entry or at
        // the end of the log. The list at the database's last entry must not be empty, because it becomes Raft's initial membership.
        match &self.dispute {
            _ if self.applied_members.removed.contains(&self.member_id) => Some(Error::Removed.to_string()),
            Some(dispute) => Some(dispute.clone()),
            None if is_listed && !self.applied_members.members.is_empty() => None,
            None => Some(format!(
                "etcd's member list lacks this directory's member, {:x}: run etcd on it until it has joined its cluster, or create a new \
                 cluster with `quorate import --initial-cluster`",
                self.member_id
            )),
        }
    }

    /// Checks that the member list is reliable, and that it includes the member that owns this directory.
    ///
    /// # Errors
    /// `Removed` if the member was removed from the cluster, otherwise `Format`.
    pub fn check_member(&self) -> Result<()> {
        if self.applied_members.removed.contains(&self.member_id) {
            return Err(Error::Removed);
        }
        self.member_refusal().map_or(Ok(()), |why| Err(self.refused(&why)))
    }

    /// Checks that a conversion in place would not fail midway. Reads the whole database, and blocks on disk I/O.
    ///
    /// # Errors
    /// `Config` if `wal_dir` cannot be used; `Corrupt`; `Format` if the data cannot fit on the disk; `Io`.
    pub fn check_feasible(&self, wal_dir: Option<&Path>) -> Result<()> {
        let member = self.path.join(MEMBER);
        converted_log(&self.path, wal_dir)?;
        // `replace_member` writes the new member next to `member`, or inside it if that cannot be renamed.
        let parent = if files::is_mount_point(&member) || member.is_symlink() { &member } else { &self.path };
        for dir in [parent, &member] {
            rustix::fs::access(dir, Access::WRITE_OK).map_err(|err| Error::io("write to", dir, err.into()))?;
        }
        let mut database = EtcdSnapshot::open(&self.path, false)?;
        let mut needed = 0;
        while let Some(item) = database.next_item()? {
            needed += item.content_bytes() as u64;
        }
        let free = files::free_bytes(parent);
        if needed > free {
            return Err(self.refused(&format!("the conversion needs more than {needed} bytes, but only {free} are free")));
        }
        Ok(())
    }

    /// Writes the member into `data_dir`, which may be this directory. Blocks on disk I/O.
    ///
    /// # Errors
    /// As [`check_data`](Self::check_data), [`check_member`](Self::check_member) and [`replace_member`]; `Corrupt` if a file is damaged.
    pub fn convert(self, data_dir: &Path, wal_dir: Option<&Path>, name: &str, progress: Option<&Progress>) -> Result<Converted> {
        self.check_data()?;
        self.check_member()?;

        let is_in_place = files::resolved(data_dir) == files::resolved(&self.path);
        let place = if is_in_place { converted_log(data_dir, wal_dir)? } else { wal_dir.map_or(LogPlace::Default, LogPlace::Configured) };
        let wal_dir = place.separate_dir();

        // `shared` is set if the new log goes into the directory that holds etcd's WAL. The old files in that directory then move to its
        // subdirectory `wal_aside`, an unused name with a timestamp.
        let shared = wal_dir.filter(|wal| is_in_place && self.log.is_in(wal)).map(|wal| (wal, free_names(wal).1));
        if let Some((wal, wal_aside)) = &shared {
            // A quorate log may already be here, left by an interrupted conversion or by a rollback to etcd.
            log_dir::set_log_aside(wal, wal_aside)?;
        }

        // `aside` is the directory to which the previous `member` was moved.
        let (converted, aside) = replace_member(data_dir, wal_dir, |dir| {
            if let LogPlace::Linked(target) = &place {
                let link = dir.member().join("wal");
                std::os::unix::fs::symlink(target, &link).map_err(|err| Error::io("create the link", &link, err))?;
            }
            self.write(dir, name, progress)
        })?;

        if let Some((wal, wal_aside)) = &shared {
            // Move etcd's WAL files aside. Otherwise an etcd that is started by mistake would replay them and serve stale data.
            files::move_into(segments(wal)?, wal_aside)?;
        }
        Ok(Converted { aside, ..converted })
    }

    /// Writes the member into an empty directory, even if its conversion would be refused.
    ///
    /// # Errors
    /// `Corrupt` if a file is damaged; `Failed` if there is no voter; `Io`.
    pub fn write(&self, dir: &mut DataDir, name: &str, progress: Option<&Progress>) -> Result<Converted> {
        // Write the state: the members' names and client URLs (`metas`), the database's content, and finally the membership. `seed` holds
        // Raft's starting point: the last applied entry, the membership, and a vote for this member in etcd's last term.
        let mut database = EtcdSnapshot::open(&self.path, false)?;
        let applied = log_id(self.log.applied_term(), self.log.applied_index());
        let seed = Seed::new(applied, self.applied_members.membership()?, self.log.term(), self.member_id);
        let published = self.applied_members.published();
        let mut metas = published.metas().map(|(key, value)| Item::Meta { key: key.into(), value });
        let revision = database.revision();
        let mut next = || metas.next().map_or_else(|| database.next_item(), |meta| Ok(Some(meta)));
        write_state(&dir.state(), &self.path, seed.applied(revision), progress, &mut next, &mut || Ok(vec![seed.membership_meta()]))?;

        // `joined` keeps the member from ever bootstrapping a new cluster. The incarnation identifies this directory, and 0 would mean
        // none.
        let cluster_id = self.cluster_id;
        let member_id = self.member_id;
        dir.set_identity(Identity { cluster_id, member_id, name: name.into(), joined: true, incarnation: environment::random().max(1) })?;

        // Every WAL entry keeps its term and index. One without an effect, such as a rejected membership change, becomes a blank entry.
        let mut members = self.applied_members.clone();
        let mut entries = self.log.entries(None).map(|entry| {
            let (log_id, payload) = entry?;
            let payload = match payload {
                Payload::Command(command) => EntryPayload::Normal(Proposal::new(vec![*command])),
                Payload::ConfChange(change) if members.change(&change, self.max_learners) => {
                    EntryPayload::Membership(members.membership()?)
                }
                _ => EntryPayload::Blank,
            };
            Ok(RaftEntry { log_id, payload })
        });
        write_log(dir.wal(), &seed, &mut entries)?;

        // Record which member the log belongs to, and where it is.
        dir.claim_log()?;
        files::sync_dir(dir.member())?;
        Ok(Converted { revision, keys: database.count_keys(), alarms: self.log.alarms().len(), aside: None })
    }
}

fn parse_version(text: &[u8]) -> Option<Version> {
    let mut numbers = std::str::from_utf8(text).ok()?.split('.').map(str::parse);
    Some((numbers.next()?.ok()?, numbers.next()?.ok()?)).filter(|version| *version != UNDECIDED)
}

fn hex(ids: impl IntoIterator<Item = u64>) -> String {
    ids.into_iter().map(|id| format!("{id:x}")).collect::<Vec<_>>().join(", ")
}

/// The location of a converted member's log.
pub(crate) enum LogPlace<'a> {
    /// The directory `member/wal`.
    Default,
    /// The directory that `--wal-dir` names.
    Configured(&'a Path),
    /// The target of the link `member/wal`.
    Linked(PathBuf),
}

impl LogPlace<'_> {
    /// The log's directory, if it is outside the member's.
    fn separate_dir(&self) -> Option<&Path> {
        match self {
            LogPlace::Default => None,
            LogPlace::Configured(dir) => Some(dir),
            LogPlace::Linked(target) => Some(target),
        }
    }
}

/// The location of the log of a member that is converted in place.
///
/// # Errors
/// `Config` if the log cannot stay there.
pub(crate) fn converted_log<'a>(data_dir: &Path, wal_dir: Option<&'a Path>) -> Result<LogPlace<'a>> {
    // A `wal_dir` that names `member/wal` counts as unset. Only its parent is resolved for the comparison, because `member/wal` may be a
    // link that the new member needs too.
    let member = files::resolved(&data_dir.join(MEMBER));
    let names_default = |wal: &Path| wal.ends_with("wal") && wal.parent().is_some_and(|parent| files::resolved(parent) == member);
    Ok(match wal_dir.filter(|wal| !names_default(wal)) {
        Some(wal) => separate_log(data_dir, Some(wal))?.map_or(LogPlace::Default, LogPlace::Configured),
        None => linked_log(data_dir)?.map_or(LogPlace::Default, LogPlace::Linked),
    })
}

/// Returns the target of `member/wal` if it is a symbolic link.
///
/// # Errors
/// `Config` if `member/wal` is a mount point. The mount would be moved aside with the previous files, and after the next boot it would be
/// mounted over the new log.
pub(crate) fn linked_log(data_dir: &Path) -> Result<Option<PathBuf>> {
    let wal = data_dir.join(LOG);
    if wal.is_symlink() {
        return Ok(Some(files::resolved(&wal)));
    }
    if files::is_mount_point(&wal) {
        let what = format!("{} is a mount point: mount it outside the data directory, and set --wal-dir to that path", wal.display());
        return Err(Error::Config(what));
    }
    Ok(None)
}

/// Removes the empty database that etcd leaves in a quorate data directory when it is started there by mistake. Otherwise a backup job that
/// copies etcd's database would save the empty file, and report success.
pub(crate) fn remove_stray_database(data_dir: &Path) {
    let path = data_dir.join(DATABASE);
    if !path.exists() {
        return;
    }
    let is_removed =
        lock_database(data_dir).is_ok_and(|_lock| database::is_empty(&path).unwrap_or(false) && fs::remove_file(&path).is_ok());
    let outcome = if is_removed { "removed its empty database" } else { "its database is not this member's data, and should be removed" };
    tracing::warn!(path = %path.display(), "etcd was started on this data directory; {outcome}. Check for backup jobs that copy this file");
}

/// Takes a lock that conflicts with the one that etcd holds while it runs. A shared lock needs no write access, not even on NFS.
fn lock_database(dir: &Path) -> Result<File> {
    let path = dir.join(DATABASE);
    let file = File::open(&path).map_err(|err| Error::io("open", &path, err))?;
    match rustix::fs::flock(&file, FlockOperation::NonBlockingLockShared) {
        Ok(()) => Ok(file),
        Err(Errno::WOULDBLOCK) => Err(Error::Locked { path: dir.to_owned() }),
        Err(err) => Err(Error::io("lock", &path, err.into())),
    }
}
