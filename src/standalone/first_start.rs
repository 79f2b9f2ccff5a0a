//! The steps between a new member's start and its first client: it catches up, and a new cluster gets its root user.
//!
//! Enabling authentication takes four log entries. Every new member proposes whichever entry is due next, so losing a member partway
//! through does no harm.
//!
//! # Invariants
//! - This module changes users only if three conditions hold: the member has never served, the cluster has never stored a key, and its
//!   users have not been changed in any other way.

use std::time::Duration;

use tokio::time::sleep;

use crate::config::Password;
use crate::member::Member;
use crate::proto::etcdserverpb::{AuthEnableRequest, AuthRoleAddRequest, AuthUserAddRequest, AuthUserGrantRoleRequest};
use crate::proto::internal::auth_change::Change;
use crate::state::auth::Caller;
use crate::state::auth::store::{AuthStore, ROOT};
use crate::util::sync::read;

/// Why a new member serves no clients yet.
pub(super) const CATCHING_UP: &str = "this new member serves clients once it votes, and has caught up with a leader";

const RETRY: Duration = Duration::from_millis(100);

/// Returns when a new member may serve clients.
pub(super) async fn complete(member: &Member, password: Option<&Password>) {
    while !is_in_membership(member) {
        sleep(RETRY).await;
    }

    loop {
        catch_up(member).await;
        let Some(password) = password else { return };
        // A cluster that has had a key is not new.
        if member.store().revision() != 1 {
            return;
        }
        let Some(change) = next_change(&read(&member.machine.auth), password) else { return };

        member.controls().set_startup_delay(Some("enabling authentication"));
        if let Err(error) = member.users.change(Caller::host(), change).await {
            // Usually another member was faster.
            member.controls().set_startup_delay(Some(&format!("enabling authentication: {error}")));
            sleep(RETRY).await;
        }
    }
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

/// The next change towards enabling authentication; `None` if it is enabled, or the users have had any other change.
fn next_change(auth: &AuthStore, Password(password): &Password) -> Option<Change> {
    let has_role = auth.roles_of(ROOT).is_ok_and(|roles| roles == [ROOT]);
    // The auth revision starts at 1, and each change raises it by one. So it tells which step is due.
    Some(match (auth.revision(), auth.user(ROOT), auth.role(ROOT)) {
        _ if auth.is_enabled() => return None,
        (1, ..) => Change::UserAdd(AuthUserAddRequest { name: ROOT.into(), password: password.clone(), ..Default::default() }),
        (2, Some(_), None) => Change::RoleAdd(AuthRoleAddRequest { name: ROOT.into() }),
        (3, Some(_), Some(_)) => Change::UserGrantRole(AuthUserGrantRoleRequest { user: ROOT.into(), role: ROOT.into() }),
        (4, Some(_), Some(_)) if has_role => Change::Enable(AuthEnableRequest {}),
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::proto::etcdserverpb::AuthDisableRequest;

    #[test]
    fn repeated_changes_enable_authentication_once() {
        let password = Password("secret".into());
        let mut auth = AuthStore::default();
        let mut proposed = Vec::new();
        while let Some(change) = next_change(&auth, &password) {
            auth.change(&change).unwrap();
            proposed.push(change);
            // The proposals of slower members arrive late.
            for late in &proposed {
                let _ = auth.change(late);
            }
        }
        assert!(auth.is_enabled());

        auth.change(&Change::Disable(AuthDisableRequest {})).unwrap();
        assert_eq!(next_change(&auth, &password), None);
    }
}
