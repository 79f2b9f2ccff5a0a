//! Holds clients back until a new member has caught up.

use std::time::Duration;

use tokio::time::sleep;

use crate::member::Member;

/// Why a new member serves no clients yet.
pub(super) const CATCHING_UP: &str = "this new member serves clients once it votes, and has caught up with a leader";

pub(super) const RETRY: Duration = Duration::from_millis(100);

/// Returns when a new member may serve clients.
pub(super) async fn complete(member: &Member) {
    while !is_in_membership(member) {
        sleep(RETRY).await;
    }
    catch_up(member).await;
}

/// Waits until the member has caught up with a leader, however long that takes.
pub(super) async fn catch_up(member: &Member) {
    while member.reads.member_barrier().await.is_err() {
        sleep(RETRY).await;
    }
}

/// Whether the member votes, and has published its attributes. A cluster's only member need not have published them.
fn is_in_membership(member: &Member) -> bool {
    let (_, members) = member.membership.members();
    members.get(&member.identity.member_id).is_some_and(|own| own.votes && (own.published || members.len() == 1))
}
