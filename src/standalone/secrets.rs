//! The secrets of a process, with which it calls other peer ports, and checks the callers of its own.
//!
//! A port is *closed* if its directory has a peer key, or its settings have a root password. It then tells a caller without a secret only
//! its state and its members, and lets it join only at a URL that it knows already.

use std::path::Path;
use std::sync::Arc;

use super::directory;
use crate::config::{BackupLocation, Config, Password};
use crate::error::Result;
use crate::member::Member;
use crate::net::peer::PeerKeys;
use crate::proto::standalone::Credentials;
use crate::state::auth::password::derive_secret;
use crate::state::auth::store::ROOT;

#[derive(Clone, Copy, PartialEq)]
pub(super) enum Admission {
    /// The port needs no secret.
    Open,
    Proven,
    Unproven,
}

#[derive(Clone)]
pub(super) struct Secrets {
    config: Arc<Config>,
    pub password: Option<Password>,
    /// Derived from the password.
    pub password_key: Option<Password>,
}

/// Removes the location of the backup store from a text for callers without a login.
pub(super) fn without_store(text: &str, store: &Path) -> String {
    match BackupLocation::parse_text(store) {
        Ok(BackupLocation::ObjectStore(url)) => {
            let mut shown = String::new();
            for word in text.replace(&url, "STORE").split_inclusive(' ') {
                shown += word;
                // The store's own error follows, which spells the location in other ways.
                if word.contains("STORE") && word.ends_with(": ") {
                    shown += "see the log";
                    break;
                }
            }
            shown
        }
        // A bare name tells nothing, and may be an ordinary word.
        Ok(BackupLocation::Directory(dir)) if dir.components().count() > 1 => {
            text.replace(dir.to_string_lossy().trim_end_matches('/'), "STORE")
        }
        _ => text.to_owned(),
    }
}

impl Secrets {
    pub fn new(config: &Config) -> Secrets {
        Secrets { config: Arc::new(config.clone()), password: None, password_key: None }
    }

    /// Takes as long as a login.
    pub fn with_password(self, password: Option<Password>) -> Secrets {
        let password_key = password.as_ref().map(|Password(password)| Password(derive_secret(password.as_bytes())));
        Secrets { password, password_key, ..self }
    }

    fn stored_keys(&self) -> Result<PeerKeys> {
        Ok(PeerKeys::new(directory::peer_key(&self.config)?, self.password_key.as_ref()))
    }

    /// The keys of the directory and the settings. A directory that cannot be read, such as that of another account, gives none.
    pub fn keys(&self) -> PeerKeys {
        self.stored_keys().unwrap_or_else(|_| PeerKeys::new(None, self.password_key.as_ref()))
    }

    /// Checks the credentials that a caller has shown at `url`. `member` is the process's running member.
    pub async fn admit(&self, url: &str, credentials: &Credentials, member: Option<&Member>) -> Admission {
        // The port must not open while the key is unreadable.
        let Ok(accepted) = member.map_or_else(|| self.stored_keys(), |member| Ok(member.accepted_keys())) else {
            return Admission::Unproven;
        };
        if accepted.cluster.is_none() && self.password.is_none() {
            return Admission::Open;
        }
        if accepted.match_any(url, &credentials.passes) {
            return Admission::Proven;
        }

        // The member's settings may lack the password, or have an outdated one.
        match member.filter(|_| !credentials.root_password.is_empty()) {
            Some(member) if member.users.check_password(ROOT, &credentials.root_password).await.is_ok() => Admission::Proven,
            _ => Admission::Unproven,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn store_is_hidden_with_its_errors() {
        let shown = |text, store| without_store(text, Path::new(store));
        let error = "failed to list s3://bucket/a b/continuous: Error performing GET http://minio/bucket?prefix=a+b";
        assert_eq!(shown(error, "s3://bucket/a b/"), "failed to list STORE/continuous: see the log");
        assert_eq!(shown("failed to read /my disk/a: no such file", "file:///my%20disk"), "failed to read STORE/a: no such file");
        assert_eq!(
            shown("run `quorate restore s3://b --latest`: it is safe", "s3://b"),
            "run `quorate restore STORE --latest`: it is safe"
        );
        assert_eq!(shown("move the backups away", "backups"), "move the backups away");
    }
}
