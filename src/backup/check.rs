//! Checks whether an etcd data directory can be converted, and with what result, by a trial conversion into a temporary directory.

use std::path::Path;
use std::time::{Duration, Instant};

use super::inspect::Contents;
use super::offline::{OfflineState, Replay, scratch_dir};
use crate::config::RestoreOptions;
use crate::error::{Error, Result};
use crate::etcd_data::{EtcdDirectory, converted_log};
use crate::proto::etcdserverpb::Member;
use crate::storage::dir::DataDir;
use crate::storage::replace::MEMBER;
use crate::storage::{files, wal};

/// The result of [`check_import`]. Fields that could not be determined are `None` or empty.
#[derive(Clone, Debug, Default, PartialEq)]
#[non_exhaustive]
pub struct ImportCheck {
    /// The version of etcd's cluster, such as `3.5`.
    pub version: Option<String>,
    /// The ID of etcd's cluster.
    pub cluster_id: Option<u64>,
    /// The ID of the directory's member.
    pub member_id: Option<u64>,
    /// The members at the end of the WAL.
    pub members: Vec<Member>,
    /// The store at the end of the WAL.
    pub contents: Option<Contents>,
    /// The hash that `HashKV` returns for that store.
    pub hash: Option<u32>,
    /// The revision of the last compaction, on which the hash depends.
    pub compact_revision: Option<i64>,
    /// The disk space that the conversion needs beside etcd's files, in bytes.
    pub needed_bytes: Option<u64>,
    /// The free space in the target directory, in bytes.
    pub free_bytes: Option<u64>,
    /// How long the conversion and the first start took, on the disk of the temporary directory.
    pub duration: Option<Duration>,
    /// The reasons why the conversion would be refused, each with its remedy. Empty if it would succeed.
    pub refusals: Vec<String>,
    /// State that the conversion loses or changes.
    pub warnings: Vec<String>,
}

/// Reports whether a server would convert the data directory of a stopped etcd, or a copy of one, and with what result. Changes nothing in
/// the directory. Blocks on disk I/O, and needs space for the converted member in the temporary directory.
///
/// Of the options, only `etcd_wal_dir`, `etcd_max_learners`, `progress` and `data_dir` apply. The free space is measured at `data_dir`, the
/// target of the real conversion.
///
/// # Errors
/// `Locked` while etcd is running; `Io`. Damage is reported in the result, as a refusal.
pub fn check_import(etcd_dir: impl AsRef<Path>, options: &RestoreOptions) -> Result<ImportCheck> {
    let mut check = ImportCheck::default();
    let began = Instant::now();
    let opened = EtcdDirectory::open(etcd_dir.as_ref(), options.etcd_wal_dir.as_deref(), options.etcd_max_learners);
    let Some(etcd) = check.unless_refused(opened)? else { return Ok(check) };

    check.version = etcd.version.map(|(major, minor)| format!("{major}.{minor}"));
    check.cluster_id = Some(etcd.cluster_id);
    check.member_id = Some(etcd.member_id);
    check.members = etcd.members.list();
    // `refusals` are about the data. `member_refusal` is the reason, if any, why this member cannot stay in its cluster.
    check.refusals.clone_from(&etcd.refusals);
    check.refusals.extend(etcd.member_refusal());
    check.warnings.clone_from(&etcd.notes);

    // `converted_log` chooses the location of the new log. The check only needs to know whether that call fails, as it does if
    // `member/wal` is a mount point.
    check.unless_refused(converted_log(&options.data_dir, options.etcd_wal_dir.as_deref()))?;
    // The trial below applies the whole WAL, including the entries that are not known to be committed. If there are other members, the next
    // leader may replace those entries, so warn that the real result may differ.
    if etcd.uncommitted() > 0 && check.members.len() > 1 {
        let count = etcd.uncommitted();
        check.warnings.push(format!("the revision and the hash include {count} entries that the next leader may commit or replace"));
    }

    let trial = check.try_conversion(&etcd, options, began);
    check.unless_refused(trial)?;

    let target = options.data_dir.join(MEMBER);
    // The target may not exist yet, so measure its nearest existing parent. `u64::MAX` means that the free space is unknown.
    check.free_bytes = target.ancestors().find(|dir| dir.exists()).map(files::free_bytes).filter(|free| *free != u64::MAX);
    if let Some((needed, free)) = check.needed_bytes.zip(check.free_bytes).filter(|(needed, free)| needed > free) {
        check.refusals.push(format!("the conversion needs {needed} bytes, but only {free} are free in {}", options.data_dir.display()));
    }
    Ok(check)
}

impl ImportCheck {
    /// Propagates I/O and locking errors. Any other error is due to etcd's data: records it as a refusal, and returns `None`.
    fn unless_refused<T>(&mut self, outcome: Result<T>) -> Result<Option<T>> {
        match outcome {
            Ok(value) => Ok(Some(value)),
            Err(err @ (Error::Io { .. } | Error::Locked { .. })) => Err(err),
            Err(err) => {
                self.refusals.push(err.to_string());
                Ok(None)
            }
        }
    }

    /// Converts `etcd` into a temporary directory, and applies the whole converted log, as a first start would. Records the duration since
    /// `began`, the resulting store, its size on disk, and the warnings that depend on its content.
    fn try_conversion(&mut self, etcd: &EtcdDirectory, options: &RestoreOptions, began: Instant) -> Result<()> {
        let scratch = scratch_dir(&std::env::temp_dir())?;
        let mut dir = DataDir::open(scratch.path(), None)?;
        etcd.write(&mut dir, "trial", options.progress.as_ref())?;
        let state = OfflineState::open(&dir.state())?;
        let (log, damage) = wal::readable_part(dir.wal());
        damage.map_or(Ok(()), Err)?;
        state.replay(&log, dir.wal(), Replay::All)?;
        self.duration = Some(began.elapsed());

        let machine = &state.machine;
        // Revision 0 stands for the newest.
        let mut hashing = machine.store().begin_hash(0)?;
        while hashing.step(usize::MAX)? {}
        let hash = hashing.finish();
        self.hash = Some(hash.hash);
        self.compact_revision = Some(hash.compacted);

        let contents = self.contents.insert(Contents::of(machine));
        if contents.leases > 0 {
            self.warnings.push("leases restart with their full TTL, or from their last checkpoint, as after a restart of etcd".into());
        }
        if machine.is_auth_enabled() {
            self.warnings.push("simple tokens become invalid, so clients have to log in again".into());
        }
        if !machine.alarms().is_empty() {
            self.warnings.push("alarms stay raised until `etcdctl alarm disarm`".into());
        }

        drop(state);
        self.needed_bytes = Some(files::allocated_bytes(dir.member())?);
        Ok(())
    }
}
