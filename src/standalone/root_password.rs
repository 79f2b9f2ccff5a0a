//! The root password in a member's settings: reads it, enables authentication with it, reports if it is not in effect, and resets a lost
//! one.
//!
//! A member that starts with a password serves no client until authentication is enabled. That takes several log entries. Each such
//! member proposes whichever entry is due next, so losing a member partway through does no harm.
//!
//! A reset is an ordinary change of the password, which the member proposes in its own name. So a reset requires control of a member's
//! settings, and authentication stays enabled throughout.

use std::path::Path;
use std::time::Duration;

use super::first_start::{RETRY, catch_up};
use super::secrets::Secrets;
use crate::config::{Password, StandaloneOptions};
use crate::error::{ApplyError, Error, Result};
use crate::member::Member;
use crate::proto::etcdserverpb::{
    AuthEnableRequest, AuthRoleAddRequest, AuthUserAddRequest, AuthUserChangePasswordRequest, AuthUserDeleteRequest,
    AuthUserGrantRoleRequest,
};
use crate::proto::internal::auth_change::Change;
use crate::state::auth::Caller;
use crate::state::auth::password::PASSWORD_BYTES_MAX;
use crate::state::auth::store::{ROOT, has_no_password};
use crate::telemetry::status::NodeWarning;
use crate::util::small_file::read_text;

/// Why a member with a password serves no clients yet.
pub(super) const ENABLING: &str = "a root password is set, so this member serves clients once its cluster has enabled authentication";

/// How often the users and the password's file are checked for a change.
const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// Maximum size of a password file, well above the length of a password.
const FILE_BYTES_MAX: u64 = 1024;

/// The root password, if one is set. The file takes precedence.
///
/// # Errors
/// `Io`; `Config` if the password is empty or too long.
pub(super) fn read(options: &StandaloneOptions) -> Result<Option<Password>> {
    let (password, source) = match (&options.root_password_file, &options.root_password) {
        (Some(path), _) => {
            // The user may have put the password itself into this setting. So the error shows the value only if it looks like a path: it
            // exists, is absolute, or lies in an existing directory.
            let is_path = path.exists() || path.is_absolute() || path.parent().is_some_and(Path::exists);
            let shown = if is_path { path.as_path() } else { Path::new("the file") };
            let text = read_text(path, FILE_BYTES_MAX).map_err(|err| Error::io("read", shown, err).of_setting("root-password-file"))?;
            (text.trim().to_owned(), format!("the password in root-password-file {}", path.display()))
        }
        (None, Some(Password(password))) => (password.trim_end_matches(['\r', '\n']).to_owned(), "root-password".into()),
        (None, None) => return Ok(None),
    };

    if !(1..=PASSWORD_BYTES_MAX).contains(&password.len()) {
        return Err(Error::Config(format!("{source} must have from 1 to {PASSWORD_BYTES_MAX} bytes")));
    }
    Ok(Some(Password(password)))
}

/// Returns once authentication is enabled.
pub(super) async fn enable(member: &Member, password: &Password) {
    while !member.machine.is_auth_enabled() {
        let step = async {
            member.reads.member_barrier().await?;
            let change = next_change(member, password).await?;
            if member.machine.is_auth_enabled() { Ok(()) } else { member.users.change(Caller::host(), change).await }
        };
        if let Err(error) = step.await {
            // Usually another member was faster.
            member.controls().set_startup_delay(Some(&format!("{ENABLING}: {error}")));
            tokio::time::sleep(RETRY).await;
        }
    }
}

/// The next change towards enabling authentication.
async fn next_change(member: &Member, Password(password): &Password) -> Result<Change> {
    let root = member.auth().user(ROOT).cloned();
    let Some(root) = root else {
        return Ok(Change::UserAdd(AuthUserAddRequest { name: ROOT.into(), password: password.clone(), ..Default::default() }));
    };

    let has_role = member.auth().role(ROOT).is_some();
    // While the store was open, anyone could have created root.
    Ok(if has_no_password(&root) && !member.users.accepts_certificates() {
        Change::UserDelete(AuthUserDeleteRequest { name: ROOT.into() })
    } else if !has_role {
        Change::RoleAdd(AuthRoleAddRequest { name: ROOT.into() })
    } else if !root.roles.iter().any(|role| role == ROOT) {
        Change::UserGrantRole(AuthUserGrantRoleRequest { user: ROOT.into(), role: ROOT.into() })
    } else if !has_no_password(&root) && !member.users.has_password(ROOT, password).await? {
        password_change(password)
    } else {
        Change::Enable(AuthEnableRequest {})
    })
}

fn password_change(password: &str) -> Change {
    Change::UserChangePassword(AuthUserChangePasswordRequest { name: ROOT.into(), password: password.into(), ..Default::default() })
}

/// Sets a warning in the member's health while the password is not in effect: authentication is disabled, or root does not have this
/// password. Resets the password once, if the settings ask for that. Returns only if no password is set.
pub(super) async fn watch(member: &Member, options: &StandaloneOptions, secrets: &Secrets) {
    let Some(mut password) = secrets.password.clone() else { return };
    // Wait until the member has applied all committed entries, so that its users are current.
    catch_up(member).await;
    let mut must_reset = options.resets_root_password;
    let mut checked = None;
    loop {
        // Checking a password is slow on purpose. So it is repeated only if `state` differs from that of the last successful check.
        let tag = member.auth().password_tag(ROOT);
        let state = Some((member.machine.is_auth_enabled(), tag, password.clone()));
        if state != checked {
            match check(member, &password, must_reset).await {
                Ok(warning) => {
                    // The second of a warning's `parts` is its description.
                    warning.iter().for_each(|warning| tracing::warn!("{}", warning.parts().1));
                    let is_verified = warning.is_none() && !must_reset && secrets.password.as_ref() == Some(&password);
                    if let Some(key) = secrets.password_key.as_ref().filter(|_| is_verified) {
                        member.controls().set_password_key(key.into(), tag);
                    }
                    member.controls().set_login_warning(warning);
                    // A reset changes root, so it is followed by another check.
                    checked = state.filter(|_| !must_reset);
                    must_reset = false;
                }
                Err(error) => tracing::warn!(%error, "failed to check or reset the root password; retrying"),
            }
        }

        tokio::time::sleep(POLL_INTERVAL).await;
        // The file may have been changed. If it is unreadable or invalid now, keep the last password.
        password = read(options).ok().flatten().unwrap_or(password);
    }
}

/// Returns a warning unless authentication is enabled and root has this password. With `must_reset`, replaces a different password instead
/// of warning about it. A root user that logs in only by certificate is never reset.
async fn check(member: &Member, Password(password): &Password, must_reset: bool) -> Result<Option<NodeWarning>> {
    if !member.machine.is_auth_enabled() {
        let reason = "a root password is set, but an administrator has disabled authentication; the next start of this member enables it";
        return Ok(Some(NodeWarning::StoreOpen(reason.into())));
    }

    match member.users.check_password(ROOT, password).await {
        Ok(_) => Ok(None),
        Err(Error::Apply(ApplyError::AuthFailed)) if must_reset => {
            // `Caller::host` is the member itself, which has all permissions.
            member.users.change(Caller::host(), password_change(password)).await?;
            tracing::warn!("reset the password of the user root; unset root-password-reset before the next start");
            Ok(None)
        }
        Err(Error::Apply(ApplyError::NoPasswordUser)) => {
            let reason = "the user root logs in only by certificate, which a reset does not change: unset the password instead";
            Ok(Some(NodeWarning::PasswordRefused(reason.into())))
        }
        Err(Error::Apply(ApplyError::AuthFailed)) => {
            Ok(Some(NodeWarning::PasswordRefused("the user root does not have the password in this member's settings".into())))
        }
        Err(error) => Err(error),
    }
}
