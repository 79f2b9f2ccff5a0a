//! Refuses a first start if the settings evidently miss the member's data, because it would serve an empty store beside the real one.
//!
//! | the data is | as after |
//! |---|---|
//! | in a directory that an ignored setting names | a configuration file beside `ETCD_DATA_DIR`, or `data_dir` for `data-dir` |
//! | in a subdirectory of the data directory | naming `/var/lib/etcd` for `/var/lib/etcd/default` |
//! | in the default directory of another name, with this member's peer URLs | a change of `--name` |
//!
//! A directory that is in use belongs to another member, and an unreadable one proves nothing.

use std::fs;
use std::path::{Path, PathBuf};

use super::bootstrap::{IdScheme, bootstrap_identity};
use crate::config::{ClusterState, Config};
use crate::error::{Error, Result};
use crate::etcd_data::EtcdDirectory;
use crate::storage::dir::identity_in;
use crate::storage::files::lock_if_used;
use crate::storage::kind::DirKind;
use crate::storage::replace::{MEMBER, is_work_dir};
use crate::storage::verdict_file;

/// `ignored` has the data directories that ignored settings name, each with the setting.
///
/// # Errors
/// `Config`, which names the directory with the data.
pub(crate) fn check(config: &Config, ignored: &[(String, PathBuf)]) -> Result<()> {
    let own = config.effective_data_dir();
    if config.initial_cluster_state == ClusterState::Existing || DirKind::of(&own) != DirKind::Empty {
        return Ok(());
    }
    let refuse = |found: &Path, why: &str, to_start_empty: &str| {
        let (own, found) = (own.display(), found.display());
        Err(Error::Config(format!(
            "the data directory {own} is empty, but {found} has a member's data, {why}. To use that data, set data-dir to {found}. To \
             start empty, {to_start_empty}"
        )))
    };

    if let Some((setting, dir)) = ignored.iter().find(|(_, dir)| stopped_member(config, dir).is_some()) {
        return refuse(dir, &format!("and {setting}, which names it, is ignored"), "remove that setting");
    }
    if let Some(dir) = entries(&own).find(|dir| !is_work_dir(dir) && stopped_member(config, dir).is_some()) {
        return refuse(&dir, "one level below", "move it out of the data directory");
    }
    if config.data_dir.is_none()
        && let Some(dir) = entries(Path::new(".")).find(|dir| is_former_default(config, dir))
    {
        return refuse(&dir, "under another name but with the same peer URLs", &format!("set data-dir to {}", own.display()));
    }
    Ok(())
}

fn entries(dir: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path())
}

/// The id of the member of quorate or etcd whose data is in a directory, unless that member runs.
fn stopped_member(config: &Config, dir: &Path) -> Option<u64> {
    if EtcdDirectory::exists(dir) {
        return EtcdDirectory::open(dir, config.wal_dir.as_deref(), config.max_learners).ok().map(|etcd| etcd.member_id);
    }
    let member = dir.join(MEMBER);
    let _lock = lock_if_used(&member).ok()?;
    Some(identity_in(&member).ok()??.member_id)
}

/// Whether this member has had a directory by default, under another name.
fn is_former_default(config: &Config, dir: &Path) -> bool {
    let Some(name) = dir.file_name().and_then(|name| name.to_str()?.strip_suffix(".etcd")) else { return false };
    // A directory that is not named after its member was chosen with `data-dir`.
    let identity = identity_in(&dir.join(MEMBER)).ok().flatten();
    let is_chosen = identity.as_ref().is_some_and(|identity| identity.name != name);
    if is_chosen || config.initial_members().unwrap_or_default().iter().any(|(listed, _)| listed == name) {
        return false;
    }
    let Some(member_id) = stopped_member(config, dir) else { return false };

    // An id that is not derived from the peer URLs was chosen by a restore or by `auto`, which both store the URLs with the verdicts.
    let own_urls = config.advertised_peer_urls(&config.listen_peer_urls);
    let verdicts = identity.and_then(|identity| verdict_file::read(&dir.join(MEMBER), identity.cluster_id).ok()).unwrap_or_default();
    let mut stored_urls = verdicts.peer_urls.into_iter().chain(verdicts.timeline.into_iter().flat_map(|timeline| timeline.peer_urls));
    bootstrap_identity(config, &own_urls, IdScheme::Sha1).is_ok_and(|own| own.member_id == member_id)
        || stored_urls.any(|stored| own_urls.iter().any(|own| own.to_string() == stored))
}
