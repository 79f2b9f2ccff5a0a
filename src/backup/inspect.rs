//! Reports what can be recovered from a stopped member's data directory, and optionally saves it as a backup.
//!
//! [`inspect`] reads the log up to any damage, and opens a copy of the stored state. It then replays the log onto that copy, or onto an
//! empty state if the stored one is damaged. Each line below is one case:
//!
//! ```text
//! state   intact, up to entry 300        log   301 ... 307 | damage | ...       recoverable: entry 307; later writes are lost
//! state   damaged                        log   1 ... 310                        recoverable: entry 310, from the log alone
//! state   damaged                        log   301 ... 310                      nothing, unless a salvage is requested
//! ```
//!
//! # Invariants
//! - The directory's data is never modified. The state is copied first, because sled writes to the files it opens.
//! - The recovered store always reflects all log entries up to some index, without gaps. The exception is a [salvage](super::salvage),
//!   which the caller has to ask for: it keeps the intact records of a damaged state, and reports the others as lost.

use std::fs;
use std::io::Write;
use std::path::Path;
use std::sync::Arc;

use super::offline::{OfflineState, Replay, missing, scratch_dir};
use super::salvage::{Salvage, salvage};
use crate::config::InspectOptions;
use crate::error::{Error, Result};
use crate::proto::internal::Timeline;
use crate::raft::Membership;
use crate::raft::machine::StateMachine;
use crate::raft::transfer::write::SnapshotWriter;
use crate::runtime::environment;
use crate::storage::damage::is_unreadable;
use crate::storage::dir::{Identity, identity_in};
use crate::storage::kind::member_dir;
use crate::storage::sled::Sled;
use crate::storage::{files, log_dir, wal};
use crate::util::sync::{lock, read};
use crate::util::unix_time;

/// The result of inspecting a data directory.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Inspection {
    /// The member's name. The name and both IDs are `None` if the identity file is unreadable.
    pub name: Option<String>,
    /// The member's ID.
    pub member_id: Option<u64>,
    /// The ID of the member's cluster.
    pub cluster_id: Option<u64>,
    /// The first and last index of the readable log entries; `None` if there are none.
    pub log_entries: Option<(u64, u64)>,
    /// The contents of the stored state, without replaying the log; `None` if the state is damaged or missing.
    pub state: Option<Contents>,
    /// The contents after replaying the log onto the state; `None` if no consistent store can be built.
    pub recoverable: Option<Contents>,
    /// Whether `recoverable` includes everything that the member had.
    pub is_complete: bool,
    /// A description of each defect, naming the file. Empty for an intact directory.
    pub damage: Vec<String>,
    /// The losses, if `recoverable` was [salvaged](InspectOptions::salvage) from a damaged state.
    pub salvage: Option<Salvage>,
}

/// A summary of the store as of one log entry.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Contents {
    /// The entry's term. To find the most up-to-date member, compare terms first, then indexes.
    pub term: u64,
    /// The entry's index.
    pub index: u64,
    /// The newest revision.
    pub revision: i64,
    /// The number of keys.
    pub keys: u64,
    /// The number of leases.
    pub leases: u64,
    /// The number of users.
    pub users: u64,
    /// The number of members of the cluster.
    pub members: u64,
    pub(super) roles: u64,
}

/// Reads and verifies the data directory of a stopped member or embedded node. Blocks on disk I/O, and needs space for a copy of the state.
/// The copy is placed next to the file to [save](InspectOptions::save), or in the temporary directory if nothing is saved.
///
/// ```no_run
/// use quorate::backup::{InspectOptions, inspect};
///
/// let found = inspect(&InspectOptions::new("/var/lib/quorate"))?;
/// println!("damaged: {:?}, recoverable: {:?}", found.damage, found.recoverable);
/// # Ok::<(), quorate::Error>(())
/// ```
///
/// # Errors
/// `Locked` while the member is running; `Format` if this is not a data directory of this release; `Io`, including when the file to save
/// already exists. Damage is reported in the result, not as an error. If nothing is recoverable, nothing is saved.
pub fn inspect(options: &InspectOptions) -> Result<Inspection> {
    let member = member_dir(&options.data_dir)?;
    let _lock = files::lock_if_used(&member)?;

    let mut found = Inspection::default();
    let identity = found.unless_damaged(identity_in(&member).and_then(|found| found.ok_or_else(|| missing(member.join("identity")))))?;
    if let Some(Identity { name, member_id, cluster_id, .. }) = identity.clone() {
        (found.name, found.member_id, found.cluster_id) = (Some(name), Some(member_id), Some(cluster_id));
    }

    let wal_dir = options.wal_dir.clone().map_or_else(|| log_dir::last_used(&member), Ok)?;
    if let Some(identity) = &identity {
        log_dir::check_owner(&wal_dir, Some(identity.as_log_owner()))?;
    }
    let (log, damage) = wal::readable_part(&wal_dir);
    // `readable_part` takes a directory without segments for an empty log. Here, a missing log counts as damage.
    let what = "it is missing; if the log is elsewhere, set --wal-dir".into();
    let damage = if log_dir::has_log(&wal_dir)? { damage } else { Some(Error::Corrupt { path: wal_dir.clone(), offset: None, what }) };
    // Record the log's damage, if there is any.
    let is_log_intact = found.unless_damaged(damage.map_or(Ok(()), Err))?.is_some();
    let ends = log.log_state();
    found.log_entries = (!ends.is_empty()).then(|| (ends.first, ends.next() - 1));

    let parent = options.save.as_deref().map_or_else(std::env::temp_dir, |file| files::parent_of(file).to_owned());
    let scratch = scratch_dir(&parent)?;
    let stored = found.unless_damaged(OfflineState::open_copy(&member.join("state"), &scratch.path().join("copy")))?;
    // Opening the copy of the state may have skipped damage and loaded an older state, so verify the original's checksums too.
    if stored.is_some() {
        found.unless_damaged(Sled::verify_file(&member.join("state")))?;
    }
    found.state = stored.as_ref().map(|state| Contents::of(&state.machine));

    // Replay the log onto the stored state, or onto an empty one if the stored state is damaged.
    let mut state = stored.map_or_else(|| OfflineState::open(&scratch.path().join("empty")), Ok)?;
    // If the log is damaged, replay only committed entries: its unreadable part may hold a later leader's replacements for the others.
    let extent = if is_log_intact { Replay::All } else { Replay::Committed };
    let replayed = state.replay(&log, &wal_dir, extent);
    // A replay that fails as `Corrupt` does not show new damage if the state or the log is already known to be damaged or missing. For
    // example, the log may begin too late to be replayed onto an empty state.
    let is_replayed = match replayed {
        Err(Error::Corrupt { .. }) if found.state.is_none() || !is_log_intact => false,
        replayed => found.unless_damaged(replayed)?.is_some(),
    };
    found.is_complete = is_log_intact && is_replayed && state.machine.applied_log_id().is_some();

    // A salvage is for a state that exists but cannot be opened, if the log alone was not enough. The salvaged state is used only if it
    // reaches a later log entry than the replay above. `None`, for no entry, is less than any.
    let is_salvageable = found.state.is_none() && !found.is_complete && member.join("state").is_dir();
    if options.salvage
        && is_salvageable
        && let Some((salvaged, report)) = found.unless_damaged(salvage(&member.join("state"), scratch.path(), &log, &wal_dir, extent))?
        && salvaged.machine.applied_log_id() > state.machine.applied_log_id()
    {
        // The default report lists no losses.
        found.is_complete = report == Salvage::default();
        found.salvage = Some(report);
        state = salvaged;
    }

    if state.machine.applied_log_id().is_some() {
        found.recoverable = Some(Contents::of(&state.machine));
        if let Some(file) = &options.save {
            save(&state.machine, &found, file)?;
        }
    }
    Ok(found)
}

/// The [timeline](crate::raft::timeline) and the membership in the state of a stopped member. Blocks on disk I/O, and needs space for a
/// copy of the state in `data_dir`.
pub(crate) fn cluster_in(data_dir: &Path) -> Result<(Timeline, Membership)> {
    let scratch = scratch_dir(data_dir)?;
    let state = OfflineState::open_copy(&data_dir.join("member/state"), &scratch.path().join("copy"))?;
    let timeline = lock(&state.machine.members).timeline().clone();
    Ok((timeline, state.machine.applied().membership.membership().clone()))
}

impl Inspection {
    /// Returns the value that was read. If the error indicates damage, records it and returns `Ok(None)`. Other errors are propagated.
    fn unless_damaged<T>(&mut self, read: Result<T>) -> Result<Option<T>> {
        let is_damage = |error: &Error| match error {
            Error::Io { source, .. } => is_unreadable(source),
            error => matches!(error, Error::Corrupt { .. }),
        };
        match read {
            Err(error) if is_damage(&error) => {
                self.damage.push(error.to_string());
                Ok(None)
            }
            read => read.map(Some),
        }
    }
}

impl Contents {
    pub(super) fn of(machine: &StateMachine) -> Contents {
        let position = machine.applied();
        let store = machine.store();
        let (term, index) = position.log_id.map_or((0, 0), |id| (*id.leader_id, id.index));
        let leases = lock(&machine.lessor).len() as u64;
        let users = read(&machine.auth).user_names().len() as u64;
        let roles = read(&machine.auth).role_names().len() as u64;
        let members = position.membership.membership().nodes().count() as u64;
        Contents { term, index, revision: store.revision(), keys: store.keys() as u64, leases, users, members, roles }
    }

    /// Whether the store holds nothing that a client has written.
    pub(crate) fn is_blank(&self) -> bool {
        self.revision == 1 && self.leases + self.users + self.roles == 0
    }
}

/// Writes a backup, and renames it into place once it is synced.
fn save(machine: &Arc<StateMachine>, of: &Inspection, path: &Path) -> Result<()> {
    let failed = |err| Error::io("write", path, err);
    let now = unix_time::since_epoch(environment::now()).as_secs();
    let mut writer = SnapshotWriter::new(of.cluster_id.unwrap_or(0), of.member_id.unwrap_or(0), now, machine.begin_snapshot()?)?;
    let mut file = tempfile::NamedTempFile::new_in(files::parent_of(path)).map_err(failed)?;
    while !writer.is_finished() {
        file.write_all(&writer.piece(1 << 20)?).map_err(failed)?;
    }
    fs::File::sync_all(file.as_file()).map_err(failed)?;
    file.persist_noclobber(path).map_err(|err| failed(err.error))?;
    files::sync_dir(files::parent_of(path))
}
