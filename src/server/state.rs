//! Opens a member's state on disk, and checks that it matches the log.
//!
//! The log is purged only up to the durable state. So the state reaches at least the start of the log. It goes beyond the log's end only
//! after a crash during the installation of a snapshot, and opening then finishes that installation. In all other cases, the state must lie
//! within the log's range:
//!
//! ```text
//! log     |  purged   | 301 302 303 ... 310 |
//! state   300 ... 310: matches      299: the state has lost entries      311: the log has lost entries
//! ```
//!
//! # Invariants
//! - If opening fails partway, the state is closed again.
//! - An error says whether the state or the log is damaged. A damaged state is fetched from another member (see
//!   [`damaged_state`](super::damaged_state)), but a damaged log cannot be replaced.

use std::path::PathBuf;
use std::sync::Arc;
#[cfg(feature = "simulation")]
use std::time::Duration;

use crate::config::Config;
use crate::error::{Error, Result};
use crate::net::channel::ChannelConnector;
use crate::raft::LogId;
use crate::raft::machine::{Clock, StateMachine};
#[cfg(feature = "simulation")]
use crate::runtime::environment;
use crate::state::lease::{Lessor, LessorOptions};
use crate::state::mvcc::Store;
use crate::storage::Backend;
use crate::storage::history::HistoryOptions;
use crate::storage::sled::Sled;
use crate::storage::wal::{LogState, Wal};
use crate::telemetry::metrics::Counters;

/// Detects a snapshot installation that a crash interrupted: the state was replaced, but the log was not yet purged.
///
/// Returns the snapshot's last entry in that case. The state must be exactly that snapshot: if it has advanced past the snapshot and is
/// still ahead of the log, then the log has lost entries. The log must also have a vote, so that a lost log, which is opened as an empty
/// one, is not mistaken for an interrupted installation.
fn interrupted_install(machine: &StateMachine, log: &LogState) -> Option<LogId> {
    let installed = machine.installed()?;
    let done = log.purged.is_some_and(|purged| purged.index >= installed.index);
    (!done && log.vote.is_some() && machine.applied_log_id() == Some(installed)).then_some(installed)
}

/// Purges the log up to a snapshot.
async fn finish_install(wal: &Wal, installed: LogId) -> Result<()> {
    tracing::info!(entry = installed.index, "finishing the interrupted installation of a snapshot: purging the log up to it");
    if wal.log_id(installed.index).is_some_and(|id| id.term != *installed.leader_id) {
        // The log's entry at this index conflicts with the snapshot, so neither it nor any later entry was committed.
        let before = installed.index.checked_sub(1);
        crate::raft::log::truncate_after(wal, before).await?;
    }
    crate::raft::log::purge(wal, installed).await
}

/// The inputs needed to open a member's state.
pub(super) struct StateOpener<'a> {
    pub config: &'a Config,
    /// Whether the member is the server of an embedded node.
    pub is_embedded: bool,
    /// The state's directory.
    pub state: PathBuf,
    pub wal: &'a Wal,
    pub history: HistoryOptions,
    pub clock: Clock,
    pub counters: Arc<Counters>,
    /// Used to fetch the state from another member.
    pub connector: ChannelConnector,
}

/// Why a state could not be opened.
pub(crate) enum OpenError {
    /// The state is damaged or incomplete. Another state can replace it, with the log unchanged.
    State(Error),
    /// Any other failure, which replacing the state would not fix.
    Other(Error),
}

impl OpenError {
    pub(crate) fn into_error(self) -> Error {
        match self {
            OpenError::State(err) | OpenError::Other(err) => err,
        }
    }
}

impl StateOpener<'_> {
    /// Opens the state on disk, or creates an empty one. Unlike [`open`](Self::open), it does not compare the state with the log.
    ///
    /// # Errors
    /// `Corrupt`, `Format` or `Io` from the storage. Anything that was opened is closed again.
    pub fn read(&self) -> Result<Arc<StateMachine>> {
        let config = self.config;
        let backend: Arc<dyn Backend> = Arc::new(Sled::open_with(&self.state, !config.unsafe_no_fsync)?);
        load_state_machine(config, backend, &self.history, &self.clock, &self.counters)
    }

    /// Opens the state, and checks that the log matches it.
    pub async fn open(&self) -> Result<Arc<StateMachine>, OpenError> {
        let machine = self.read().map_err(|err| match err {
            Error::Corrupt { .. } => OpenError::State(err),
            err => OpenError::Other(err),
        })?;
        match check_log_matches(&machine, self.wal).await {
            Ok(()) => Ok(machine),
            Err(err) => {
                machine.close();
                Err(err)
            }
        }
    }
}

/// Loads the state from a storage backend.
///
/// # Errors
/// `Corrupt`, `Format` or `Io` from the storage.
pub(crate) fn load_state_machine(
    config: &Config,
    backend: Arc<dyn Backend>,
    history: &HistoryOptions,
    clock: &Clock,
    counters: &Arc<Counters>,
) -> Result<Arc<StateMachine>> {
    // The lease id and the key of each live key that has a lease.
    let mut attached = Vec::new();
    let (store, saved) = Store::open(backend, history.clone(), &mut |lease, key| attached.push((lease, key)))?;
    let options = LessorOptions { min_ttl: min_ttl(config), ..LessorOptions::default() };
    // Simulated leases would otherwise never live long enough to be checkpointed.
    #[cfg(feature = "simulation")]
    let options = LessorOptions {
        checkpoint_interval: if environment::is_simulated() { Some(Duration::from_secs(1)) } else { options.checkpoint_interval },
        ..options
    };
    let lessor = Lessor::new(options);
    let slow = config.warning_apply_duration;
    let machine = StateMachine::new(Arc::new(store), saved, attached, lessor, clock.clone(), slow, counters.clone())?;
    Ok(Arc::new(machine))
}

/// Checks that state and log match, and then [makes the log writable](Wal::accept). An interrupted installation of a snapshot counts as a
/// match, and is finished here. After a mismatch, the log is unchanged.
pub(crate) async fn check_log_matches(machine: &StateMachine, wal: &Wal) -> Result<(), OpenError> {
    let interrupted = interrupted_install(machine, &wal.log_state());
    if interrupted.is_none() {
        check_reach(machine, wal)?;
    }
    wal.accept().map_err(OpenError::Other)?;
    match interrupted {
        Some(installed) => finish_install(wal, installed).await.map_err(OpenError::Other),
        None => Ok(()),
    }
}

/// Checks that the applied index lies within the log's range. The log is purged only up to the durable state, so a gap before the log means
/// that the state has lost entries.
fn check_reach(machine: &StateMachine, wal: &Wal) -> Result<(), OpenError> {
    let log = wal.log_state();
    let state = machine.store().history().backend().path();
    let applied = machine.applied_log_id().map_or(0, |id| id.index);
    let purged = log.purged.map_or(0, |id| id.index);
    if applied < purged {
        let what = format!("the state ends at entry {applied}, but the log begins after entry {purged}, so applied entries are missing");
        return Err(OpenError::State(Error::Corrupt { path: state, offset: None, what }));
    }
    if log.last.is_none_or(|last| last.index < applied) && applied > 0 {
        let last = log.last.map_or(0, |last| last.index);
        // The state is intact, so it is the log that has lost entries.
        let (path, offset) = wal.end();
        let what = format!("the log cannot be read beyond entry {last}, but the state in {} has reached entry {applied}", state.display());
        // A log without a vote may have been newly created, because the real log is in another directory.
        let moved = if log.vote.is_none() { "if the log was moved, set --wal-dir; otherwise " } else { "" };
        let what = format!("{what}; {moved}`quorate inspect` shows which data remains");
        return Err(OpenError::Other(Error::Corrupt { path, offset, what }));
    }
    Ok(())
}

/// The shortest TTL of a lease, in seconds: one and a half election timeouts, rounded up, as in etcd.
fn min_ttl(config: &Config) -> i64 {
    let ms = config.election_timeout_ms.saturating_mul(3).div_ceil(2);
    i64::try_from(ms.div_ceil(1000)).unwrap_or(i64::MAX).max(1)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use prost::Message;
    use tokio::sync::oneshot;

    use super::*;
    use crate::proto::internal;
    use crate::raft::{log_id, log_id_to_proto};
    use crate::storage::history::History;
    use crate::storage::mem::Mem;
    use crate::storage::wal::{LogEntry, LogId, WalOptions};

    /// A state that was installed from a snapshot at `installed`, and has applied up to `applied`.
    fn machine(installed: u64, applied: u64) -> StateMachine {
        let backend = Arc::new(Mem::new());
        let (history, _) = History::open(backend.clone(), HistoryOptions::default(), &mut |_, _| Ok(())).unwrap();
        history.put_meta(b"raft/installed", Some(log_id_to_proto(log_id(2, installed)).encode_to_vec().into()));
        let position = internal::Applied { log_id: Some(log_id_to_proto(log_id(2, applied))), revision: 1 };
        history.commit(position.encode_to_vec().into());
        history.sync().unwrap();
        let (store, saved) = Store::open(backend, HistoryOptions::default(), &mut |_, _| ()).unwrap();
        let lessor = Lessor::new(LessorOptions::default());
        StateMachine::new(Arc::new(store), saved, Vec::new(), lessor, Arc::new(|| Duration::ZERO), Duration::MAX, Arc::default()).unwrap()
    }

    async fn durable(change: impl FnOnce(crate::storage::wal::WriteCallback)) {
        let (sender, receiver) = oneshot::channel();
        change(Box::new(move |result| sender.send(result).unwrap()));
        receiver.await.unwrap().unwrap();
    }

    /// The process died after the state was replaced, and before the log up to it was purged.
    #[tokio::test]
    async fn interrupted_installation_is_finished() {
        // The log ends before, at and after the snapshot. A log that was lost with its vote must not be mistaken for an interrupted
        // installation.
        for (last, vote) in [(100, true), (300, true), (310, true), (100, false)] {
            let dir = tempfile::tempdir().unwrap();
            let (wal, _) = Wal::open(dir.path(), WalOptions::default()).unwrap();
            if vote {
                durable(|done| wal.save_vote("vote".into(), done).unwrap()).await;
            }
            let entries = (1..=last).map(|index| LogEntry { id: LogId { term: 2, node: 0, index }, payload: "x".into() });
            durable(|done| wal.append(entries.collect(), done).unwrap()).await;
            wal.close().unwrap();
            let (wal, _) = Wal::read(dir.path(), WalOptions::default()).unwrap();
            let checked = check_log_matches(&machine(300, 300), &wal).await.map_err(OpenError::into_error);
            if !vote {
                assert!(matches!(checked, Err(Error::Corrupt { .. })), "{checked:?}");
                continue;
            }
            checked.unwrap();
            wal.close().unwrap();
            let (_, recovered) = Wal::open(dir.path(), WalOptions::default()).unwrap();
            let LogState { purged, last: found, .. } = recovered.state;
            assert_eq!((purged.unwrap().index, found.unwrap().index), (300, last.max(300)));
        }
    }

    /// Checks a state that has applied up to `applied` against a log with the entries from 301 to 310.
    async fn check_against_purged_log(applied: u64) -> Result<(), OpenError> {
        let dir = tempfile::tempdir().unwrap();
        let (wal, _) = Wal::open(dir.path(), WalOptions::default()).unwrap();
        let id = |index| LogId { term: 2, node: 0, index };
        durable(|done| wal.save_vote("vote".into(), done).unwrap()).await;
        durable(|done| wal.append((1..=310).map(|index| LogEntry { id: id(index), payload: "x".into() }).collect(), done).unwrap()).await;
        durable(|done| wal.purge(id(300), done).unwrap()).await;
        check_log_matches(&machine(200, applied), &wal).await
    }

    #[tokio::test]
    async fn state_behind_the_purged_log_is_replaced() {
        assert!(matches!(check_against_purged_log(299).await, Err(OpenError::State(Error::Corrupt { .. }))));
    }

    /// After a crash, the state lacks the entries since its last write.
    #[tokio::test]
    async fn state_that_the_log_can_complete_is_accepted() {
        for applied in [300, 305, 310] {
            check_against_purged_log(applied).await.map_err(OpenError::into_error).unwrap();
        }
    }

    /// A state that has advanced beyond its log shows that part of the log was lost, even if it began as a snapshot.
    #[tokio::test]
    async fn state_ahead_of_log_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        let (wal, _) = Wal::open(dir.path(), WalOptions::default()).unwrap();
        durable(|done| wal.save_vote("vote".into(), done).unwrap()).await;
        let machine = machine(300, 301);
        assert!(matches!(check_log_matches(&machine, &wal).await, Err(OpenError::Other(Error::Corrupt { .. }))));
    }

    /// A flipped byte makes the last write appear torn. It must not be truncated if the state proves that it was complete.
    #[tokio::test]
    async fn applied_write_is_never_truncated() {
        let dir = tempfile::tempdir().unwrap();
        let (wal, _) = Wal::open(dir.path(), WalOptions::default()).unwrap();
        durable(|done| wal.save_vote("vote".into(), done).unwrap()).await;
        let entry = |index| LogEntry { id: LogId { term: 2, node: 0, index }, payload: "x".into() };
        durable(|done| wal.append((1..300).map(entry).collect(), done).unwrap()).await;
        let file = dir.path().join("0000000000000001.log");
        durable(|done| wal.append(vec![entry(300), entry(301)], done).unwrap()).await;
        let mut whole = std::fs::read(&file).unwrap();
        wal.close().unwrap();
        drop(wal);
        // Simulate a process killed before the write was marked, and flip one byte of that write.
        let at = whole.windows(4).rposition(|bytes| bytes == b"qfrm").unwrap();
        let body = u32::from_le_bytes(whole[at + 4..at + 8].try_into().unwrap()) as usize;
        whole[at + 40 + body..].fill(0);
        let mut damaged = whole.clone();
        damaged[at + 50] ^= 4;
        std::fs::write(&file, &damaged).unwrap();

        let machine = machine(200, 301);
        let (wal, recovered) = Wal::read(dir.path(), WalOptions::default()).unwrap();
        assert_eq!((recovered.state.last.unwrap().index, recovered.torn.clone()), (299, Some((file.clone(), at as u64))));
        let refused = check_log_matches(&machine, &wal).await.map_err(OpenError::into_error);
        assert!(
            matches!(&refused, Err(Error::Corrupt { path, offset: Some(offset), .. }) if *path == file && *offset == at as u64),
            "{refused:?}"
        );
        assert!(wal.save_vote("other".into(), Box::new(|_| ())).is_err(), "writes are refused while the log is only read");
        wal.close().unwrap();
        drop(wal);
        assert!(std::fs::read(&file).unwrap() == damaged, "a refusal changes nothing");

        std::fs::write(&file, &whole).unwrap();
        let (wal, recovered) = Wal::read(dir.path(), WalOptions::default()).unwrap();
        assert_eq!((recovered.state.last.unwrap().index, recovered.torn), (301, None));
        check_log_matches(&machine, &wal).await.map_err(OpenError::into_error).unwrap();
        wal.close().unwrap();
    }
}
