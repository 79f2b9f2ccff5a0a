//! Refuses settings that mention a secret which would not take effect: its value is empty, as when it was not filled in, or only a
//! standalone member reads it.

use super::{Backend, EmbedConfig, invalid};
use crate::error::Result;

/// A setting that asks for a protection without giving it, with the cause.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Mention {
    Encryption(String),
    Password(String),
    Token(String),
}

impl Mention {
    /// `is_set` is false for an empty value.
    pub(super) fn of(name: &str, is_set: bool) -> Option<Mention> {
        Some(match (name, is_set) {
            ("KV_BACKUP_KEY_FILE", false) => Mention::Encryption(format!("{name} is empty")),
            ("ETCD_BACKUP_KEY_FILE", true) => Mention::Encryption(format!("{name} is ignored by an embedded node")),
            ("ETCD_ROOT_PASSWORD" | "ETCD_ROOT_PASSWORD_FILE", true) => {
                Mention::Password(format!("{name} is set, but nodes have no users"))
            }
            ("KV_TOKEN" | "KV_TOKEN_FILE", false) => Mention::Token(format!("{name} is empty")),
            _ => return None,
        })
    }
}

/// Checks that each mentioned protection is in effect in another way, or has nothing to protect.
pub(super) fn check(config: &EmbedConfig) -> Result<()> {
    let is_open = config.backend == Backend::Embedded && !config.is_tls();
    for mention in &config.mentions {
        match mention {
            Mention::Encryption(cause) if config.backup.as_ref().is_some_and(|backup| backup.key_file.is_none()) => {
                return invalid(format!("{cause}, so backups would not be encrypted; set KV_BACKUP_KEY_FILE, or remove that setting"));
            }
            Mention::Password(cause) if is_open => {
                return invalid(format!("{cause}, so the store would be open; set KV_TOKEN without KV_PLAINTEXT, or unset the password"));
            }
            Mention::Token(cause) if is_open && !config.token.is_set() && !config.plaintext => {
                return invalid(format!("{cause}, so the store would be open; set it to a long secret, or set KV_PLAINTEXT=true"));
            }
            _ => {}
        }
    }
    Ok(())
}
