//! The places in a member's settings that name a login, encryption or a CA, whatever their values are.

use std::ffi::OsString;

use serde_json::Value;

const SECRETS: [&str; 3] = ["root-password", "root-password-file", "backup-key-file"];

/// In a configuration file these may be empty, as in etcd's sample.
const TLS_FLAGS: [&str; 4] = ["trusted-ca-file", "client-cert-auth", "peer-trusted-ca-file", "peer-client-cert-auth"];

pub(super) fn is_secret(key: &str) -> bool {
    SECRETS.iter().any(|name| name.eq_ignore_ascii_case(key))
}

/// A place in the settings that names a protection.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Mention {
    pub flag: &'static str,
    /// Why the protection would lack its value.
    pub cause: String,
}

impl Mention {
    fn new(flag: &str, cause: String) -> Option<Mention> {
        SECRETS.into_iter().chain(TLS_FLAGS).find(|name| *name == flag).map(|flag| Mention { flag, cause })
    }

    /// `source` is the flag, variable or key as it was written.
    pub fn of_assignment(flag: &str, source: &str) -> Option<Mention> {
        Mention::new(flag, format!("{source} is empty"))
    }

    pub fn of_variable((name, value): &(OsString, OsString)) -> Option<Mention> {
        let (mode, setting, flag) = split(name)?;
        let cause = match mode {
            "ETCD" if value.is_empty() && !flag.ends_with("client-cert-auth") => format!("ETCD_{setting} is empty"),
            "ETCD" if is_secret(&flag) => format!("ETCD_{setting} is ignored beside a configuration file"),
            "KV" if is_secret(&flag) && !value.is_empty() => format!("KV_{setting} is ignored by a member, which reads ETCD_{setting}"),
            _ => return None,
        };
        Mention::new(&flag, cause)
    }

    pub fn of_key(key: &str, value: &Value) -> Option<Mention> {
        let is_lost = is_secret(key) && (value.is_null() || value == "");
        Mention::new(key, format!("{key} is empty (a value that begins with #, ! or & needs quotes)")).filter(|_| is_lost)
    }
}

/// Splits `ETCD_ROOT_PASSWORD` into `ETCD`, `ROOT_PASSWORD` and `root-password`.
pub(super) fn split(variable: &OsString) -> Option<(&str, &str, String)> {
    let (mode, setting) = variable.to_str()?.split_once('_')?;
    Some((mode, setting, setting.to_ascii_lowercase().replace('_', "-")))
}
