//! The root password in a member's settings: reads it, reports if it is not in effect, and resets a lost one.
//!
//! A reset is an ordinary change of the password, which the member proposes in its own name. So a reset requires control of a member's
//! settings, and authentication stays enabled throughout.

use std::path::Path;
use std::time::Duration;

use super::first_start::catch_up;
use crate::config::{Password, StandaloneOptions};
use crate::error::{ApplyError, Error, Result};
use crate::member::Member;
use crate::proto::etcdserverpb::AuthUserChangePasswordRequest;
use crate::proto::internal::auth_change::Change;
use crate::state::auth::Caller;
use crate::state::auth::password::PASSWORD_BYTES_MAX;
use crate::state::auth::store::ROOT;
use crate::telemetry::status::NodeWarning;
use crate::util::small_file::read_text;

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

/// Sets a warning in the member's health while the password is not in effect: authentication is disabled, or root does not have this
/// password. Resets the password once, if the settings ask for that. Runs until the future is dropped.
pub(super) async fn watch(member: &Member, options: &StandaloneOptions, mut password: Password) {
    // Wait until the member has applied all committed entries, so that its users are current.
    catch_up(member).await;
    let mut must_reset = options.resets_root_password;
    let mut checked = None;
    loop {
        // Checking a password is slow on purpose. So it is repeated only if `state` differs from that of the last successful check.
        let root = member.auth().user(ROOT).cloned();
        let state = Some((member.machine.is_auth_enabled(), root, password.clone()));
        if state != checked {
            match check(member, &password, must_reset).await {
                Ok(warning) => {
                    // The second of a warning's `parts` is its description.
                    warning.iter().for_each(|warning| tracing::warn!("{}", warning.parts().1));
                    member.controls().set_login_warning(warning);
                    must_reset = false;
                    checked = state;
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
        let reason = "a root password is set, but authentication is disabled: the password applies only to a new cluster";
        return Ok(Some(NodeWarning::StoreOpen(reason.into())));
    }

    match member.users.check_password(ROOT, password).await {
        Ok(_) => Ok(None),
        Err(Error::Apply(ApplyError::AuthFailed)) if must_reset => {
            let request = AuthUserChangePasswordRequest { name: ROOT.into(), password: password.clone(), ..Default::default() };
            // `Caller::host` is the member itself, which has all permissions.
            member.users.change(Caller::host(), Change::UserChangePassword(request)).await?;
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
