//! Converts between a member's simulated disks and the real files in its directory, which restores and recoveries read and write.
//!
//! # Invariants
//! - A slot's disks belong to one data directory, identified by its random *incarnation*. If a member starts there with another
//!   incarnation, the disks are replaced with the content of that member's files.
//! - A running member has no log or state in its directory, so no outdated copy of them can be read.

use std::fs;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;

use super::super::{Cluster, no_such_member};
use crate::error::{Error, Result};
use crate::runtime::environment;
use crate::storage::dir::{Identity, identity_in};
use crate::storage::mem::{Content, Mem};
use crate::storage::sled::Sled;
use crate::storage::wal::sim::SimDisk;
use crate::storage::wal::{self, SEGMENT_BYTES, WalOptions, stepper};
use crate::storage::{Backend, WriteBatch, files};

const LOG: &str = "wal";
const STATE: &str = "state";

/// The places of a standalone member and of a node's member, below the data directory.
const MEMBER_DIRS: [&str; 2] = ["member", "server/member"];

impl Cluster {
    /// Gives each stopped member real files from now on. That is slow, and only restores and recoveries need it.
    pub fn write_member_files(&self) {
        self.state().writes_member_files = true;
    }

    /// Writes the disks of a host's stopped member to its directory, unless they are there already.
    pub(super) fn export_member(&self, host: usize) {
        let dir = self.node_dir(host);
        let state = self.state();
        let Some(slot) = state.slots.get(host).filter(|slot| state.writes_member_files && slot.running.is_none()) else { return };

        let is_owner = |member: &Path| matches!(identity_in(member), Ok(Some(found)) if Some(found.incarnation) == slot.node.owner);
        let member = MEMBER_DIRS.iter().map(|name| dir.join(name)).find(|member| is_owner(member) && !member.join(STATE).exists());
        let written = member.map_or(Ok(()), |member| write_files(&member, &slot.disk, slot.mem.reopened().dump()));
        drop(state);
        written.unwrap_or_else(|err| self.record_failure(format!("failed to write the files of member {host}: {err}")));
    }

    /// Makes a host's disks those of the member that starts in the directory `member`.
    pub(super) fn import_member(&self, host: usize, member: &Path, identity: &Identity) -> Result<()> {
        let mut state = self.state();
        let slot = state.slots.get_mut(host).ok_or_else(no_such_member)?;
        if slot.node.owner != Some(identity.incarnation) {
            slot.disk = read_log(&member.join(LOG))?;
            slot.mem = Mem::with(read_state(&member.join(STATE))?);
            slot.node.owner = Some(identity.incarnation);
        }
        [LOG, STATE].iter().try_for_each(|part| files::remove_tree(&member.join(part)))
    }
}

fn write_files(member: &Path, log: &SimDisk, state: Content) -> Result<()> {
    files::make_dir(&member.join(LOG))?;
    for name in log.names() {
        let path = member.join(LOG).join(&name);
        fs::write(&path, log.content(&name)).map_err(|err| Error::io("write", &path, err))?;
    }

    let backend = Sled::open_with(&member.join(STATE), false)?;
    backend.apply(&WriteBatch { puts: state.into_iter().collect(), deletes: Vec::new() })?;
    backend.sync()?;
    backend.close();
    Ok(())
}

/// Writes the content of the log in `dir` to a new simulated disk. Copying the files would not be reproducible, because their layout
/// depends on the timing of the threads that wrote them.
fn read_log(dir: &Path) -> Result<Arc<SimDisk>> {
    let disk = SimDisk::new(environment::random());
    if !dir.exists() {
        return Ok(disk);
    }
    let (_, source) = wal::dump(dir)?;
    let log_state = source.log_state();

    let options = WalOptions { segment_bytes: environment::scaled(SEGMENT_BYTES), ..WalOptions::default() };
    let (copy, _, stepper) = stepper::open(disk.clone(), options)?;
    log_state.vote.map_or(Ok(()), |vote| copy.save_vote(vote, Box::new(drop)))?;
    log_state.purged.map_or(Ok(()), |purged| copy.purge(purged, Box::new(drop)))?;
    copy.append(source.entries(log_state.first..u64::MAX, usize::MAX)?, Box::new(drop))?;
    log_state.committed.map_or(Ok(()), |committed| copy.save_committed(committed))?;
    stepper.drain()?;
    Ok(disk.copy())
}

fn read_state(dir: &Path) -> Result<Content> {
    let mut content = Content::new();
    if dir.exists() {
        let backend = Sled::open_with(dir, false)?;
        backend.scan(&[], &[], &mut |key, value| {
            content.insert(key.to_vec(), Bytes::copy_from_slice(value));
            Ok(true)
        })?;
        backend.close();
    }
    Ok(content)
}
