//! Reads and changes the data directory while no server runs.
//!
//! The directory is locked only while it is read or changed, and is read anew for each decision. So a member that waits without data
//! notices a disk that is mounted late, or a restore by the operator, and stops waiting.
//!
//! The data of a former member is *set aside*: it is moved to a subdirectory `old-<time>`, and kept. A *retired* member is marked as
//! removed, and never runs again. A *staged* member is one that a recovery has built in a subdirectory, but has not installed yet.

use std::fs;
use std::path::{Path, PathBuf};

use crate::config::Config;
use crate::error::{Error, Result};
use crate::etcd_data::EtcdDirectory;
use crate::recovery::server_dir::ServerDir;
use crate::storage::dir::{self, DataDir, Identity};
use crate::storage::replace::{
    MEMBER, OLD, RECOVERED, RECOVERING, check_not_interrupted, finish_interrupted, free_names, replace_member, separate_log,
};
use crate::storage::{files, log_dir, verdict_file};
use crate::util::shortage::if_usable;

/// The file in `member` that exists until a new member may serve its first client.
const FIRST_START: &str = "first-start";

/// The file in `member` with the id of a cluster that was seen writing to the backup store while this member had no data. The member must
/// not restore that cluster by itself, even after a restart.
const SEEN_RUNNING: &str = "seen-running";

/// The content of a data directory.
#[derive(Debug, PartialEq)]
pub(super) enum Content {
    Empty,
    Member(Identity),
    /// A member that was removed, or whose cluster has been replaced by a restored or recovered one.
    Removed,
    /// etcd's files, which the server converts.
    Etcd,
}

fn member_dir(config: &Config) -> PathBuf {
    config.effective_data_dir().join(MEMBER)
}

fn open(config: &Config) -> Result<DataDir> {
    DataDir::open(&config.effective_data_dir(), config.wal_dir.as_deref())
}

/// Returns the directory's content, after finishing an interrupted restore or recovery.
///
/// # Errors
/// As [`DataDir::open`]: a directory that the server would refuse does not count as empty.
pub(super) fn read(config: &Config) -> Result<Content> {
    let path = config.effective_data_dir();
    finish_interrupted(&path)?;
    install_recovered(config)?;
    check_not_interrupted(&path)?;
    if EtcdDirectory::exists(&path) {
        return Ok(Content::Etcd);
    }

    // Try twice: if a disk is mounted in the middle of the first attempt, the directory looks like a foreign one.
    match open(config).or_else(|_| open(config)) {
        Ok(dir) => Ok(dir.identity().cloned().map_or(Content::Empty, Content::Member)),
        Err(Error::Removed) => Ok(Content::Removed),
        Err(err) => Err(err),
    }
}

/// Initializes the directory for a new member. The data of a removed member is set aside.
///
/// # Errors
/// `Failed` if the directory has gained a member since it was read; `Io`.
pub(super) fn create(config: &Config, identity: Identity) -> Result<()> {
    let write = |dir: &mut DataDir| {
        if dir.identity().is_some() {
            return Err(Error::Failed(format!("{} has appeared during the start; start the member again", dir.member().display())));
        }
        files::write_whole(dir.member(), FIRST_START, b"")?;
        dir.set_identity(identity)
    };
    if !dir::is_removed(&member_dir(config)) {
        return write(&mut open(config)?);
    }

    if let Some(aside) = replace(config, write)? {
        tracing::warn!(path = %aside.display(), "set the data of the former member aside; remove it once it is no longer needed");
    }
    Ok(())
}

/// Records that the member must not run again.
pub(super) fn retire(config: &Config) -> Result<()> {
    let path = config.effective_data_dir();
    if EtcdDirectory::exists(&path) {
        // Set etcd's files aside, and leave a `member` directory that is marked as removed in their place.
        let ((), aside) = replace_member(&path, None, |dir| dir.set_removed())?;
        tracing::warn!(etcd_files = ?aside, "this member was removed from etcd's cluster: it keeps its files aside, and joins again");
        return Ok(());
    }

    match open(config) {
        Err(Error::Removed) => Ok(()),
        dir => dir?.set_removed(),
    }
}

/// Deletes the member `blank`. A [blank](crate::server::is_blank) member has not yet received an entry that could hold a write, so no data
/// is lost. Does nothing if the directory now holds another member, because another disk was mounted there. Retires the member instead if
/// the directory has set-aside data.
pub(super) fn discard(config: &Config, blank: &Identity) -> Result<()> {
    if dir::identity_in(&member_dir(config))?.as_ref() != Some(blank) {
        return Ok(());
    }
    // Data that was set aside shows that there was a cluster, so this directory must not count as empty.
    if !files::list_with_prefix(&config.effective_data_dir(), OLD)?.is_empty() {
        return retire(config);
    }
    // Exchange the member for an empty one, and then delete the files that the exchange has set aside.
    replace(config, |_| Ok(()))?.as_deref().map_or(Ok(()), files::remove_tree)
}

/// Exchanges the member for the one that `write` creates. Returns the previous member's new location.
fn replace(config: &Config, write: impl FnOnce(&mut DataDir) -> Result<()>) -> Result<Option<PathBuf>> {
    let path = config.effective_data_dir();
    let wal_dir = separate_log(&path, config.wal_dir.as_deref())?;
    if let Some(wal) = wal_dir {
        // The separate log is moved in a step of its own. Retire the member first, so that after a crash it cannot start with only a part
        // of its log. The second result of `free_names` is an unused `old-<time>` path.
        retire(config)?;
        log_dir::set_log_aside(wal, &free_names(wal).1)?;
    }
    replace_member(&path, wal_dir, write).map(|((), aside)| aside)
}

/// Puts the member that a recovery has staged in the place of the current one.
pub(super) fn install_staged(config: &Config) -> Result<()> {
    let path = config.effective_data_dir();
    files::rename_within(&path.join(RECOVERING), &path.join(RECOVERED))?;
    install_recovered(config)
}

/// Completes the installation of a recovered member, if one is due. It can be repeated after a crash at any point.
pub(super) fn install_recovered(config: &Config) -> Result<()> {
    let path = config.effective_data_dir();
    let staged = path.join(RECOVERED).join(MEMBER);
    if !staged.exists() {
        return Ok(());
    }
    let Some(identity) = dir::identity_in(&staged)? else { return Ok(()) };

    // Replace the current member only if it is missing or removed, or if the staged cluster's forks (the record of its ancestry) name its
    // cluster as a predecessor. Any other member is either the recovered member itself, or the result of an operator's later restore.
    let forks = verdict_file::read(&staged, identity.cluster_id)?.timeline.unwrap_or_default().forks;
    let is_replaced = server(config).cluster_id()?.is_none_or(|current| forks.iter().any(|fork| fork.cluster_id == current));
    if is_replaced || dir::is_removed(&member_dir(config)) {
        let aside = replace(config, |dir| {
            dir.set_identity(identity)?;
            files::copy_dir(&staged.join("state"), &dir.state())?;
            files::copy_new_files(&staged.join("wal"), dir.wal())?;
            files::copy_new_files(&staged, dir.member())?;
            dir.claim_log()
        })?;
        if let Some(aside) = &aside {
            remove_if_empty(aside);
        }
        tracing::warn!(former_data = ?aside, "this member has recovered the cluster: it starts as the first member of a new one");
    }

    // Rename `RECOVERED` before removing it. A crash could otherwise leave a part of it, which the next start would try to install.
    files::remove_tree(&path.join(RECOVERING))?;
    files::rename_within(&path.join(RECOVERED), &path.join(RECOVERING))?;
    files::remove_tree(&path.join(RECOVERING))
}

/// The files of the current member.
pub(super) fn server(config: &Config) -> ServerDir {
    ServerDir { name: MEMBER.into(), path: config.effective_data_dir(), wal_dir: config.wal_dir.clone() }
}

/// The peer key of the member in the directory. Without a member, it is that of the newest former member, whose data is still here.
pub(super) fn peer_key(config: &Config) -> Result<Option<Vec<u8>>> {
    let member = member_dir(config);
    match dir::peer_key(&member)? {
        None if dir::identity_in(&member)?.is_none() => {
            former_members(config)?.last().map_or(Ok(None), |former| dir::peer_key(&former.path.join(MEMBER)))
        }
        key => Ok(key),
    }
}

/// The members that no longer run in this directory.
pub(super) fn former_members(config: &Config) -> Result<Vec<ServerDir>> {
    let mut former = Vec::from_iter(dir::is_removed(&member_dir(config)).then(|| server(config)));

    // If `member` is on a disk of its own, the former members are set aside inside it.
    for parent in [config.effective_data_dir(), member_dir(config)].iter().filter(|parent| parent.is_dir()) {
        for (time, path) in files::list_with_prefix(parent, OLD)? {
            let Some(identity) = if_usable(dir::identity_in(&path.join(MEMBER)))?.flatten() else { continue };
            // `own_log` is the log directory of the member's last start. By default it is inside `member`, and so has moved to `path` too.
            // A `--wal-dir` is shared by all former members, so search it for this member's log. A member whose log is not found is left
            // out.
            let own_log = log_dir::last_used(&path.join(MEMBER))?;
            let wal_dir = if own_log.starts_with(&path) { Some(own_log) } else { log_dir::find(&own_log, identity.as_log_owner())? };
            former.extend(wal_dir.is_some().then(|| ServerDir { name: format!("{OLD}{time}"), path, wal_dir }));
        }
    }
    former.sort_by(|a, b| a.name.cmp(&b.name));
    Ok(former)
}

/// The peer URLs of the other members, as last stored by this member.
pub(super) fn peer_urls(config: &Config) -> Result<Vec<String>> {
    Ok(open(config)?.peers().into_iter().flatten().flat_map(|(_, urls)| urls).collect())
}

/// The cluster id in the file [`SEEN_RUNNING`]; 0 if there is none.
pub(super) fn seen_running(config: &Config) -> Result<u64> {
    let path = member_dir(config).join(SEEN_RUNNING);
    let text = if_usable(fs::read_to_string(&path).map_err(|err| Error::io("read", &path, err)))?;
    Ok(text.and_then(|id| u64::from_str_radix(id.trim(), 16).ok()).unwrap_or(0))
}

pub(super) fn set_seen_running(config: &Config, cluster_id: u64) -> Result<()> {
    if cluster_id == seen_running(config)? {
        return Ok(());
    }
    files::write_whole(&member_dir(config), SEEN_RUNNING, format!("{cluster_id:x}\n").as_bytes())
}

/// Removes a directory that a restore has set aside, if it holds nothing but its lock.
pub(super) fn remove_if_empty(aside: &Path) {
    let member = aside.join(MEMBER);
    // The directories stay if they have other files.
    let _ = fs::remove_file(member.join("LOCK")).and_then(|()| fs::remove_dir(member)).and_then(|()| fs::remove_dir(aside));
}

pub(super) fn is_first_start(config: &Config) -> bool {
    member_dir(config).join(FIRST_START).exists()
}

pub(super) fn end_first_start(config: &Config) -> Result<()> {
    let member = member_dir(config);
    let path = member.join(FIRST_START);
    files::if_existing(fs::remove_file(&path)).map_err(|err| Error::io("remove", &path, err))?;
    files::sync_dir(&member)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::backup::{RestoreOptions, restore};
    use crate::state::snapshot;

    /// Restores an empty backup of a cluster into a data directory. Returns the new cluster's id.
    fn restore_from(cluster_id: u64, home: &Path, options: &RestoreOptions) -> u64 {
        let file = home.join(format!("{cluster_id:x}.backup"));
        let header = snapshot::Header { cluster_id, revision: 1, ..snapshot::Header::default() };
        snapshot::write(&header, [], &mut fs::File::create(&file).unwrap(), &file).unwrap();
        restore(&file, options).unwrap().cluster_id
    }

    /// A member, and the staged member of its cluster's successor.
    struct Recovery {
        home: tempfile::TempDir,
        config: Config,
        old: u64,
        new: u64,
    }

    impl Recovery {
        fn stage(has_wal_dir: bool) -> Recovery {
            let home = tempfile::tempdir().unwrap();
            let data_dir = home.path().join("data");
            let wal_dir = has_wal_dir.then(|| home.path().join("log"));
            let old = restore_from(7, home.path(), &RestoreOptions { wal_dir: wal_dir.clone(), ..RestoreOptions::new(&data_dir) });
            let new = restore_from(old, home.path(), &RestoreOptions::new(data_dir.join(RECOVERING)));
            Recovery { home, config: Config { data_dir: Some(data_dir), wal_dir, ..Config::default() }, old, new }
        }

        fn at(&self, name: &str) -> PathBuf {
            self.config.effective_data_dir().join(name)
        }

        fn confirm(&self) {
            fs::rename(self.at(RECOVERING), self.at(RECOVERED)).unwrap();
        }

        /// Installs the member, and leaves its staged copy under this name.
        fn install_and_leave(&self, name: &str) {
            let copy = self.home.path().join("copy");
            files::copy_dir(&self.at(RECOVERING), &copy).unwrap();
            install_staged(&self.config).unwrap();
            fs::rename(copy, self.at(name)).unwrap();
        }

        /// The cluster of the member that a start finds.
        fn start(&self) -> u64 {
            match read(&self.config).unwrap() {
                Content::Member(identity) => identity.cluster_id,
                other => panic!("{other:?}"),
            }
        }
    }

    #[test]
    fn staged_member_is_not_installed_before_it_is_confirmed() {
        let recovery = Recovery::stage(false);
        assert_eq!(recovery.start(), recovery.old);
    }

    #[test]
    fn confirmed_member_is_installed_after_a_crash_at_any_step() {
        // Each leaves the files as a crash after one more step does.
        let crashes: [fn(&Recovery); 6] = [
            Recovery::confirm,
            |it| {
                it.confirm();
                retire(&it.config).unwrap();
            },
            |it| {
                it.confirm();
                retire(&it.config).unwrap();
                if let Some(wal) = &it.config.wal_dir {
                    log_dir::set_log_aside(wal, &free_names(wal).1).unwrap();
                }
                fs::create_dir_all(it.at("restoring/member/state")).unwrap();
            },
            |it| it.install_and_leave(RECOVERED),
            |it| it.install_and_leave(RECOVERING),
            |it| {
                it.install_and_leave(RECOVERING);
                files::remove_tree(&it.at("recovering/member/state")).unwrap();
            },
        ];

        for has_wal_dir in [false, true] {
            for (step, crash) in crashes.iter().enumerate() {
                let recovery = Recovery::stage(has_wal_dir);
                crash(&recovery);
                assert_eq!(recovery.start(), recovery.new, "step {step}, wal-dir: {has_wal_dir}");
                assert!(!recovery.at(RECOVERED).exists(), "step {step}, wal-dir: {has_wal_dir}");

                let former: Vec<_> = former_members(&recovery.config).unwrap().iter().map(|dir| dir.cluster_id().unwrap()).collect();
                assert_eq!(former, [Some(recovery.old)], "step {step}, wal-dir: {has_wal_dir}");
            }
        }
    }

    fn identity(config: &Config) -> Identity {
        dir::identity_in(&member_dir(config)).unwrap().unwrap()
    }

    /// Another disk may be mounted between a decision and its execution.
    #[test]
    fn unexpected_member_is_neither_deleted_nor_overwritten() {
        let recovery = Recovery::stage(false);
        let config = &recovery.config;
        let found = identity(config);
        let expected = Identity { member_id: found.member_id ^ 1, ..found.clone() };

        discard(config, &expected).unwrap();
        let error = create(config, expected).unwrap_err().to_string();
        assert!(error.contains("has appeared during the start"), "{error}");
        assert_eq!(read(config).unwrap(), Content::Member(found));
        assert!(!is_first_start(config));
    }

    /// An empty directory would allow the bootstrap of a second cluster.
    #[test]
    fn directory_with_former_data_is_not_empty_after_a_discard() {
        let recovery = Recovery::stage(false);
        let config = &recovery.config;
        install_staged(config).unwrap();

        discard(config, &identity(config)).unwrap();
        assert_eq!(read(config).unwrap(), Content::Removed);
        assert!(former_members(config).unwrap().iter().any(|dir| dir.cluster_id().unwrap() == Some(recovery.old)));
    }
}
