//! Gives a cluster with users its [peer key](crate::net::peer::PeerKeys), and keeps a copy in the member's directory.
//!
//! The member that enables authentication proposes the key at once. The leader does so for a cluster that has users but no key, as after an
//! upgrade or a restore from etcd's data.
//!
//! # Invariants
//! - No key is proposed while a member may run 0.1.8, which would stop at that entry.

use std::sync::Arc;
use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver;
use tokio::time::timeout;

use super::context::MemberContext;
use super::{Member, Proposer};
use crate::error::{Error, Result};
use crate::net::peer::{PeerKey, PeerKeys};
use crate::proto::internal::Command;
use crate::proto::internal::command::Users;
use crate::proto::peer::MembersRequest;
use crate::raft::network::MemberClient;
use crate::runtime::environment;
use crate::runtime::tasks::join_few;
use crate::state::auth::store::ROOT;
use crate::storage::dir;
use crate::util::sync::{lock, read};

/// How long a member may take to name its release, and the delay between attempts.
const RETRY: Duration = Duration::from_millis(500);

impl Member {
    /// The keys with which this member calls.
    pub fn own_keys(&self) -> PeerKeys {
        PeerKeys { password: self.controls().password_key().map(|(key, _)| key), ..self.ctx.accepted_keys() }
    }

    pub fn accepted_keys(&self) -> PeerKeys {
        self.ctx.accepted_keys()
    }
}

impl MemberContext {
    /// The password in the settings counts only as long as root has it, because it may have been changed after a leak.
    pub(super) fn accepted_keys(&self) -> PeerKeys {
        let auth = read(&self.machine.auth);
        let is_current = |tag| !auth.is_enabled() || tag == auth.password_tag(ROOT);
        let password = self.controls.password_key().filter(|(_, tag)| is_current(*tag)).map(|(key, _)| key);
        PeerKeys { cluster: auth.peer_key().cloned().map(PeerKey::new), password }
    }
}

/// Proposes a key, if the cluster lacks one.
pub(super) async fn create(ctx: &MemberContext, proposer: &Proposer) -> Result<()> {
    let is_missing = read(&ctx.machine.auth).lacks_peer_key();
    if is_missing {
        if let Some(id) = old_member(ctx).await {
            return Err(Error::Failed(format!("member {id:x} has last run 0.1.8; upgrade it, or remove it")));
        }
        let key = [environment::random_u128(), environment::random_u128()].map(u128::to_be_bytes).concat();
        proposer.propose_own(Command { users: Some(Users::PeerKey(key.into())), ..Command::default() }).await?;
        tracing::info!("the peer ports now admit only members of this cluster");
    }
    Ok(())
}

/// Asks each member for its release. For one that does not answer, its last start counts.
async fn old_member(ctx: &MemberContext) -> Option<u64> {
    let stored = ctx.raft.metrics().borrow_watched().membership_config.clone();
    let ask = async |id, client: MemberClient| {
        let is_upgraded = match timeout(RETRY, client.call(MembersRequest::default(), RETRY)).await {
            Ok(Ok(answer)) => answer.protocol != 0,
            _ => lock(&ctx.machine.members).attributes(id).is_none_or(|published| published.knows_peer_key),
        };
        (!is_upgraded).then_some(id)
    };
    let asked: Vec<_> =
        stored.nodes().filter(|(id, _)| **id != ctx.id()).map(|(id, member)| ask(*id, ctx.network.client(*id, member))).collect();
    join_few(asked).await.into_iter().flatten().next()
}

pub(super) async fn keep(ctx: Arc<MemberContext>, proposer: Arc<Proposer>) {
    let mut stored = None;
    let mut logged = None;
    loop {
        let (key, is_missing) = {
            let auth = read(&ctx.machine.auth);
            (auth.peer_key().cloned(), auth.lacks_peer_key())
        };
        // A state that is still being replayed may not have the key yet, so the file is removed only after the key has been seen.
        if key != stored {
            let copy = key.clone();
            match ctx.with_dir(move |member| dir::set_peer_key(member, copy.as_deref())).await {
                Ok(_) => stored = key,
                Err(error) => tracing::warn!(%error, "failed to store the peer key"),
            }
        }

        if !is_missing {
            ctx.machine.users_changed.notified().await;
            continue;
        }
        if ctx.leadership.is_leader()
            && let Err(error) = create(&ctx, &proposer).await
            && logged.replace(error.to_string()) != Some(error.to_string())
        {
            tracing::warn!(%error, "the peer ports are still open to callers without a secret");
        }
        let _ = timeout(RETRY, ctx.machine.users_changed.notified()).await;
    }
}
