//! The secrets of a process, with which it calls other peer ports, and checks the callers of its own.
//!
//! A port is *closed* if its directory has a peer key, or its settings have a root password. It then tells a caller without a secret only
//! its state and its members, and lets it join only at a URL that it knows already.

use std::sync::Arc;

use super::directory;
use crate::config::{Config, Password};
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
