//! Replaces a state that is found damaged at startup, from the member's own log or from another member's snapshot. The old state is *set
//! aside* by renaming its directory.
//!
//! The state is the result of applying the log. If it is damaged, or lacks entries that were purged, a member without peers refuses to
//! start; its log normally does not go back far enough for a rebuild. A member with peers rebuilds the state in one of two ways:
//!
//! ```text
//! log starts at entry 1      state -> state.damaged-1; Raft starts on an empty state, and reapplies the committed entries
//! log starts at entry 901    a snapshot at entry 900 or later is fetched from any member; state -> state.damaged-1; the snapshot
//!                            becomes the state; Raft then starts and continues after it
//! ```
//!
//! Until a peer has supplied a snapshot, the damaged state stays in place: it may be the best copy that is left.
//!
//! # Why this is safe
//! Raft must never forget the vote or the log, and neither is touched. Raft does not run until the state is complete, so to its peers the
//! member appears to be down: it does not vote, stand for election or acknowledge entries. It then starts like any member that was down for
//! a while: with its vote, its log, and a state that covers all entries that were purged from that log. A snapshot holds only committed
//! entries, so the log's entries up to the snapshot's index are either in the snapshot or were never committed (and are removed if they
//! differ).
//!
//! The source need not be the leader: with one of three members down and another member's state damaged, no leader can be elected until the
//! state is replaced.
//!
//! A damaged log or vote cannot be restored from other members: this member may have acknowledged entries that are in no other log, and
//! voted for another member. The error explains the remedy: remove this member from the cluster, and add it as a new one.
//!
//! # Crashes during the replacement
//! - After the state was set aside: the next start finds an empty state that lags its log, and continues from there.
//! - After the snapshot has replaced the empty state: the next start proceeds as after any
//!   [snapshot installation](crate::raft::transfer::build).

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use tokio::time::Instant;

use super::bootstrap::{initial_peer_urls, members_at_each};
use super::state::{OpenError, StateOpener};
use crate::config::Config;
use crate::error::{Error, Result};
use crate::member::REMOVED;
use crate::net::peer::unary::Purpose;
use crate::net::peer::{PeerKeys, Transport};
use crate::proto::internal::Member;
use crate::raft::LogId;
use crate::raft::machine::StateMachine;
use crate::raft::network::{MemberClient, Network};
use crate::raft::transfer::build::StateBuilder;
use crate::raft::transfer::fetch::FetchError;
use crate::storage::dir::{DataDir, Identity};
use crate::storage::history::HistoryOptions;
use crate::storage::wal::LogState;

/// The delay before the members are queried again, after none of them could provide a state.
const RETRY: Duration = Duration::from_millis(500);

/// How often to log that the member is still waiting.
const LOG_INTERVAL: Duration = Duration::from_secs(10);

/// Returns the other members' peer URLs without reading the state: from the data directory if it has them, otherwise from the
/// configuration. The result is empty if there are no other members.
pub(super) fn peer_urls(dir: &DataDir, config: &Config, identity: &Identity) -> Vec<String> {
    match dir.peers() {
        Some(peers) => peers.into_iter().filter(|(id, _)| *id != identity.member_id).flat_map(|(_, urls)| urls).collect(),
        None => initial_peer_urls(config, &identity.name),
    }
}

/// Adds the remedy to an error about a damaged log, if there are other members. An embedded node's error is left unchanged, because its
/// status page gives another remedy.
pub(super) fn explain_lost_log(err: Error, config: &Config, is_embedded: bool, peers: &[String], identity: &Identity) -> Error {
    match err {
        Error::Corrupt { path, offset, what } if !peers.is_empty() && !is_embedded => {
            let step = if config.is_auto {
                "move its data away, and start it again".into()
            } else {
                format!(
                    "remove it (etcdctl member remove {:x}), and add it again (etcdctl member add) with an empty data directory",
                    identity.member_id
                )
            };
            let remedy = format!(
                "a member's log cannot be restored from the others, because this member may have voted and acknowledged entries that no other has: \
                 {step}. If the others have no quorum, keep this directory: `quorate inspect` can save its data"
            );
            Error::Corrupt { path, offset, what: format!("{what}; {remedy}") }
        }
        err => err,
    }
}

/// Checks that the log is not empty if this member has had peers before.
///
/// # Errors
/// `Corrupt` if the log is empty.
pub(super) fn check_log_exists(dir: &DataDir, log: &LogState) -> Result<()> {
    let had_peers = dir.peers().is_some_and(|peers| !peers.is_empty());
    if had_peers && log.vote.is_none() && log.last.is_none() {
        let what = "it is empty, but the member has been part of a cluster; if the log was moved, set --wal-dir".to_owned();
        return Err(Error::Corrupt { path: dir.wal().to_owned(), offset: None, what });
    }
    Ok(())
}

/// The two degrees to which a start can be cancelled.
#[derive(Clone, Copy)]
pub(super) struct Cancellation<'a> {
    /// Returns whether to stop waiting for other members. A transfer that is in progress continues.
    pub given_up: &'a (dyn Fn() -> bool + Sync),
    /// Returns whether to end even a transfer that makes progress.
    pub is_aborted: &'a (dyn Fn() -> bool + Sync),
}

/// Replaces a state that could not be opened. The caller then opens the new state. `had_state` says whether the state's directory existed
/// before this start.
///
/// # Errors
/// - The error in `err`, with any remedy added, if something else is damaged or the member has no peers.
/// - `Corrupt` if the log is empty too.
/// - `Removed` if the cluster has removed this member.
/// - `Unavailable` or `Stopped` if startup was cancelled.
pub(super) async fn replace_state(
    err: OpenError,
    had_state: bool,
    dir: &DataDir,
    identity: &Identity,
    peers: &[String],
    opener: &StateOpener<'_>,
    cancellation: Cancellation<'_>,
) -> Result<()> {
    let explain = |err| explain_lost_log(err, opener.config, opener.is_embedded, peers, identity);
    // `State` means that the state is damaged or incomplete, and `Other` is any failure that a new state would not fix. Continue only for
    // `State`, and only if there are peers.
    let err = match err {
        OpenError::State(err) if !peers.is_empty() => err,
        OpenError::State(Error::Corrupt { path, offset, what }) if had_state => {
            return Err(Error::Corrupt { path, offset, what: format!("{what}; {}", last_resort(opener.config)) });
        }
        OpenError::State(err) => return Err(err),
        OpenError::Other(err) => return Err(explain(err)),
    };

    let log = opener.wal.log_state();
    // This is stricter than `check_log_exists`: to rebuild the state, the log must have both a vote and a last entry.
    if log.vote.is_none() || log.last.is_none() {
        let what = "it is empty, and the state is damaged, too".to_owned();
        tracing::error!(error = %err, "the state cannot be opened");
        return Err(explain(Error::Corrupt { path: dir.wal().to_owned(), offset: None, what }));
    }

    if had_state {
        tracing::error!(error = %err, "the state is damaged; rebuilding it");
    } else {
        tracing::warn!("the member has no state, and its log is too short to rebuild it; fetching it from another member");
    }
    opener.counters.state_rebuilds.inc();

    // If no entry was purged, no snapshot is needed: Raft applies the whole log to an empty state.
    let Some(purged) = log.purged else {
        tracing::info!("the log is complete: rebuilding the state from it alone");
        return set_aside(dir, had_state);
    };
    fetch(dir, had_state, identity, peers, opener, purged.index, cancellation).await
}

/// The remedy for a damaged state that no peer can replace.
fn last_resort(config: &Config) -> String {
    let dir = config.effective_data_dir();
    format!("restore a backup, or save the intact data with `quorate inspect --data-dir {} --save FILE --salvage`", dir.display())
}

/// Sets the damaged state aside. Does nothing if `had_state` is false, because the directory then holds only the empty state that this
/// start has created.
fn set_aside(dir: &DataDir, had_state: bool) -> Result<()> {
    if had_state && let Some(aside) = dir.set_state_aside()? {
        tracing::warn!(aside = %aside.display(), "the damaged state was set aside; a salvage needs it back at member/state");
    }
    Ok(())
}

/// Fetches a state that includes at least entry `purged` from any member that has one.
async fn fetch(
    dir: &DataDir,
    mut has_old_state: bool,
    identity: &Identity,
    peers: &[String],
    opener: &StateOpener<'_>,
    purged: u64,
    Cancellation { given_up, is_aborted }: Cancellation<'_>,
) -> Result<()> {
    let keys = PeerKeys::new(dir.peer_key()?, opener.config.password_key.as_ref());
    let transport = Transport::without_streams(identity.clone(), opener.counters.clone(), opener.connector.clone(), keys);
    let network = Network::new(transport, None, Duration::from_millis(opener.config.election_timeout_ms));
    let mut logged: Option<Instant> = None;
    loop {
        let mut failures = Vec::new();
        for (id, member) in members(peers, identity, opener, &mut failures).await {
            let client = network.client(id, &member);
            match fetch_from(&client, dir, &mut has_old_state, identity, opener, purged, is_aborted).await {
                Ok(()) => return Ok(()),
                Err(FetchError::Local(err)) => return Err(err),
                Err(FetchError::Remote(why)) if why == REMOVED => {
                    dir.set_removed()?;
                    return Err(Error::Removed);
                }
                Err(FetchError::Remote(why)) => failures.push(format!("{id:x}: {why}")),
            }
        }

        if logged.is_none_or(|logged| logged.elapsed() >= LOG_INTERVAL) {
            tracing::warn!(
                tried = failures.join("; "),
                "failed to fetch the state from any member; trying again. If none has an intact state, stop this member, and {}",
                last_resort(opener.config)
            );
            logged = Some(Instant::now());
        }

        // Check for cancellation after an attempt, so that the error can include the reasons why the attempt failed.
        if given_up() {
            return Err(Error::Unavailable(format!("failed to fetch the state from any member: {}", failures.join("; ")).into()));
        }
        tokio::time::sleep(RETRY).await;
    }
}

/// Returns the other members, as reported by the peers that respond. For each peer that fails, adds the reason to `failures`.
async fn members(peers: &[String], identity: &Identity, opener: &StateOpener<'_>, failures: &mut Vec<String>) -> BTreeMap<u64, Member> {
    let mut members = BTreeMap::new();
    let mut answers = members_at_each(peers.iter().cloned(), &opener.connector, Purpose::Cooperation);
    while let Some((url, answer)) = answers.next().await {
        match answer {
            Ok(reply) if reply.cluster_id != identity.cluster_id => {
                failures.push(format!("{url}: it belongs to cluster {:x}, not to {:x}", reply.cluster_id, identity.cluster_id));
            }
            Ok(reply) => members.extend(reply.members.into_iter().filter(|member| member.id != identity.member_id).map(|member| {
                let description = Member { name: member.name, peer_urls: member.peer_urls, ..Member::default() };
                (member.id, description)
            })),
            Err(status) => failures.push(status.message().to_owned()),
        }
    }
    members
}

/// Fetches a snapshot from one member, and replaces the state with it.
async fn fetch_from(
    client: &MemberClient,
    dir: &DataDir,
    has_old_state: &mut bool,
    identity: &Identity,
    opener: &StateOpener<'_>,
    purged: u64,
    is_aborted: &(dyn Fn() -> bool + Sync),
) -> Result<(), FetchError> {
    let (file, last) = client.fetch_snapshot(dir.member(), purged, is_aborted).await?;

    // Set the old state aside only once: `take` clears the flag. `opener.read` then creates an empty state in its place, and if this
    // attempt fails, the next one reuses that empty state.
    set_aside(dir, std::mem::take(has_old_state))?;
    let cluster = identity.cluster_id;
    let state = opener.read()?;
    let history = opener.history.clone();

    // The build blocks on the disk, for a long time if the state is large.
    let built = tokio::task::spawn_blocking(move || {
        let built = build(file.path(), &state, cluster, last, history);
        state.close();
        built
    });
    match built.await {
        Ok(Ok(())) => {
            tracing::info!(from = %format_args!("{:x}", client.id()), entry = last.index, "the state was replaced with another member's");
            Ok(())
        }
        // Another member may have an intact snapshot.
        Ok(Err(err @ (Error::Corrupt { .. } | Error::Format { .. }))) => Err(FetchError::Remote(err.to_string())),
        Ok(Err(err)) => Err(FetchError::Local(err)),
        Err(err) => Err(FetchError::Local(Error::Failed(format!("failed to build the state: {err}")))),
    }
}

/// Builds a state from a snapshot's file, and makes it the current state on disk in place of `empty`. The new state is closed again,
/// because the caller of [`replace_state`] opens it.
fn build(path: &Path, empty: &Arc<StateMachine>, cluster: u64, last: LogId, history: HistoryOptions) -> Result<()> {
    let mut builder = StateBuilder::begin(path, empty, cluster, last)?;
    while builder.step()? {}
    let prepared = builder.finish(empty, history)?;
    prepared.store().history().backend().activate()?;
    prepared.store().history().backend().close();
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::storage::dir::set_peers;

    /// Checks a log without entries, in the directory of a member that has stored these peers.
    fn check_empty_log(peers: Option<&[(u64, Vec<String>)]>, has_voted: bool) -> Result<()> {
        let home = tempfile::tempdir().unwrap();
        let dir = DataDir::open(home.path(), None).unwrap();
        if let Some(peers) = peers {
            set_peers(dir.member(), peers).unwrap();
        }
        check_log_exists(&dir, &LogState { vote: has_voted.then(|| "vote".into()), ..LogState::default() })
    }

    #[test]
    fn empty_log_of_a_member_with_peers_is_refused() {
        assert!(matches!(check_empty_log(Some(&[(7, Vec::new())]), false), Err(Error::Corrupt { .. })));
    }

    #[test]
    fn empty_log_of_an_interrupted_first_start_is_accepted() {
        check_empty_log(None, false).unwrap();
        // A member that joins stores its leader's vote before it learns of its peers from the first entries.
        check_empty_log(Some(&[(7, Vec::new())]), true).unwrap();
    }

    #[test]
    fn remedy_for_a_lost_log_depends_on_the_way_of_joining() {
        let identity = Identity { cluster_id: 9, member_id: 0x1f, name: "a".into(), joined: false, incarnation: 0 };
        for (is_auto, step) in [(true, "move its data away, and start it again"), (false, "etcdctl member remove 1f")] {
            let damage = Error::Corrupt { path: "wal".into(), offset: None, what: "a wrong checksum".into() };
            let config = Config { is_auto, ..Config::default() };
            let text = explain_lost_log(damage, &config, false, &["http://b:2380".into()], &identity).to_string();
            assert!(text.contains(step), "{text}");
        }
    }
}
