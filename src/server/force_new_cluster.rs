//! etcd's `--force-new-cluster`: makes a member the sole member of a new cluster, when the other members are permanently lost.
//!
//! The member first checks that no majority is up, and stores a new cluster id. It then appends an entry that no quorum has agreed on: a
//! membership that contains only this member. The data directory records the progress as a `Forcing`: `Begun` before the id changes, and
//! `Done` at the end.
//!
//! ```text
//! 41 put a=1   42 put b=2        43 membership {c}
//! committed    commit unknown    the only voter commits the whole log
//! ```
//!
//! # Invariants
//! - The whole log is kept, because it is unknown which of its last entries were committed. So no acknowledged write that this member had
//!   is lost.
//! - The cluster gets a new id, so returning members cannot talk to this member, and clients that check the cluster id notice. Its
//!   [timeline] forks, so that its backups can be told apart from those of the old cluster.
//! - The revision jumps and the history is compacted, as in a restore, because the lost members may have given out later revisions. The
//!   jump starts from the backup store's highest revision, in case another survivor was forced before.
//! - Nothing is changed while a majority is still up.
//! - The flag takes effect once. Later starts with the flag still set only warn; otherwise each start would drop the members that have
//!   joined since. A start without the flag re-arms it.
//! - If a start is interrupted after it has stored the new id, the next start completes the change, even without the flag: the member can
//!   no longer return to the old cluster. If the id is still the old one, nothing has changed.

use futures_util::StreamExt;

use super::bootstrap::members_at_each;
use crate::config::{BUMP_REVISION, Config};
use crate::error::{Error, Result};
use crate::net::channel::ChannelConnector;
use crate::net::peer::unary::Purpose;
use crate::proto::internal::command::Op;
use crate::proto::internal::fork::Consent;
use crate::proto::internal::timeline_change::Change;
use crate::proto::internal::{Command, Fork};
use crate::raft::log::append_forced;
use crate::raft::machine::StateMachine;
use crate::raft::{Membership, timeline};
use crate::runtime::environment;
use crate::storage::dir::{DataDir, Forcing, Identity};
use crate::storage::wal::Wal;
use crate::util::sync::lock;

/// The id of the old cluster, if an interrupted start has already stored a new id in `identity`.
pub(super) fn half_left_cluster(progress: Option<Forcing>, identity: &Identity) -> Option<u64> {
    let Some(Forcing::Begun { old_cluster }) = progress else { return None };
    (identity.cluster_id != old_cluster).then_some(old_cluster)
}

/// With the flag, makes this member the sole member of a new cluster, whose id it stores in `dir`; does nothing if `progress` is
/// already `Done`. Even without the flag, completes an interrupted change, and re-arms the flag. `progress` and `membership` are the
/// values that were read from the directory.
///
/// # Errors
/// `Config` if the responding members form a majority with this member; `Removed`; `Io`.
pub(super) async fn apply(
    config: &Config,
    progress: Option<Forcing>,
    dir: &mut DataDir,
    wal: &Wal,
    machine: &StateMachine,
    membership: &Membership,
    connector: &ChannelConnector,
) -> Result<()> {
    let is_requested = config.force_new_cluster;
    let identity = dir.identity().cloned().ok_or_else(|| Error::Failed("the data directory has no identity".into()))?;
    if is_requested && progress == Some(Forcing::Done) {
        tracing::warn!(
            "force-new-cluster was already applied at an earlier start, and has no effect now: remove the flag. To apply it again, start \
             once without it"
        );
        return Ok(());
    }

    // A member without others has already left, has always been alone, or is starting for the first time.
    if membership.nodes().any(|(id, _)| *id != identity.member_id) {
        let lag = u64::try_from(config.stored_revision - machine.store().revision()).unwrap_or(0);
        if let Some(old_cluster) = half_left_cluster(progress, &identity) {
            leave(dir, wal, membership, identity.member_id, old_cluster, lag).await?;
        } else if is_requested {
            refuse_if_majority_is_up(&identity, machine, membership, connector).await?;
            leave(dir, wal, membership, identity.member_id, identity.cluster_id, lag).await?;
        }
    }

    // The flag counts as applied even if the member was alone, so that a later start does not drop the members that have joined by then.
    dir.set_forcing(is_requested.then_some(Forcing::Done))
}

async fn refuse_if_majority_is_up(
    identity: &Identity,
    machine: &StateMachine,
    membership: &Membership,
    connector: &ChannelConnector,
) -> Result<()> {
    let voters: Vec<u64> = membership.voter_ids().collect();
    let urls = voters.iter().filter(|id| **id != identity.member_id).filter_map(|id| membership.get_node(id)?.peer_urls.first().cloned());
    let mut answers = members_at_each(urls, connector, Purpose::Evidence);
    let mut up = Vec::new();
    while let Some((url, answer)) = answers.next().await {
        let Some(reply) = answer.ok().filter(|reply| reply.cluster_id == identity.cluster_id) else { continue };
        // Once this member has left, nothing would keep that one from serving.
        if reply.incarnation != 0 && lock(&machine.members).incarnation(reply.member_id).is_some_and(|known| known != reply.incarnation) {
            return Err(Error::Config(format!(
                "force-new-cluster is set, but the member at {url} runs with another data directory than it had: stop that member first, \
                 and move its directory away"
            )));
        }
        up.push(url);
    }
    let votes = up.len() + usize::from(voters.contains(&identity.member_id));
    // The only voter is a majority by itself, but leaves no other behind.
    if votes * 2 > voters.len() && !up.is_empty() {
        let what = format!(
            "force-new-cluster is set, but the members at {} are up and form a majority together with this one: start without the flag",
            up.join(", ")
        );
        return Err(Error::Config(what));
    }
    Ok(())
}

/// Leaves the cluster `old`. The last step, which appends to the log, is atomic. If the call is interrupted before that step, it can be
/// repeated. The backup store is `lag` revisions ahead of this member.
async fn leave(dir: &mut DataDir, wal: &Wal, membership: &Membership, member_id: u64, old: u64, lag: u64) -> Result<()> {
    let own = membership.get_node(&member_id).cloned().ok_or(Error::Removed)?;

    // Set the id first: under the old id, the vote that `append_forced` stores would make this member an unelected leader of the old
    // cluster.
    let new = environment::random().max(1);
    dir.set_forcing(Some(Forcing::Begun { old_cluster: old }))?;
    dir.set_cluster(new)?;

    // The new timeline continues the old cluster's after this member's last entry, and gives up any later writes. The timeline id 0
    // stands for all timelines of the old cluster.
    let (term, index) = wal.log_state().last.map_or((0, 0), |last| (last.term, last.index));
    let fork = Fork { term, index, is_ancestor: true, ..Fork::replacing(old, 0, Consent::LostSuffix) };
    let bump = Command { op: Some(Op::RevisionBump(lag + BUMP_REVISION)), ..Command::default() };
    let commands = vec![timeline::command(Change::ForcedFrom(old), vec![fork]), bump];
    append_forced(wal, member_id, own, commands).await?;
    tracing::warn!(
        old = %format_args!("{old:x}"),
        new = %format_args!("{new:x}"),
        left = membership.nodes().count() - 1,
        "force-new-cluster: this member is the only one of a new cluster. Move the others' data away before they join it"
    );
    Ok(())
}
