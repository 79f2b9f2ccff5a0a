//! Refuses a start whose settings mention a login, encryption or a CA that would not take effect: the value is empty, as when a secret was
//! not filled in, or the variable is not read.
//!
//! No message quotes a value.

use std::ffi::OsString;

use super::Note;
use super::args::Env;
use super::mention::{Mention, split};
use super::settings::ServerSettings;
use crate::config::{TransportSecurity, Url};
use crate::error::{Error, Result};

/// The variable with which Bitnami's image of etcd accepts an empty password.
const ALLOW_OPEN: &str = "ALLOW_NONE_AUTHENTICATION";

/// The warning for a setting of backups that has the embedded mode's prefix.
pub(super) fn warn_of_prefix((name, value): &(OsString, OsString)) -> Option<Note> {
    let (mode, setting, flag) = split(name)?;
    let is_for_backups = (flag.starts_with("backup-") || flag == "restore") && super::server_flags::find(&flag).is_some();
    (mode == "KV" && is_for_backups && !value.is_empty())
        .then(|| Note::warning(format!("KV_{setting} is ignored by a standalone member, which reads ETCD_{setting}")))
}

/// Checks that each protection that the settings mention is in effect, or has nothing to protect.
pub(super) fn check(settings: &ServerSettings, env: &Env) -> Result<()> {
    let ServerSettings { config, standalone, mentions, .. } = settings;
    let is_yes = |value: &OsString| ["yes", "true"].iter().any(|yes| value.eq_ignore_ascii_case(yes));
    let may_be_open = env.iter().any(|(name, value)| name == ALLOW_OPEN && is_yes(value));
    // Templates write an empty CA beside an explicit `client-cert-auth=false`.
    let is_unchecked = |has_tls: bool, files: &TransportSecurity, switch: &str| {
        has_tls && !files.asks_for_certificates() && !mentions.iter().any(|mention| mention.flag == switch)
    };

    for Mention { flag, cause } in mentions {
        let effect = match *flag {
            "root-password" | "root-password-file" if !standalone.has_root_password() && !may_be_open => {
                format!("the store would need no login; set the password, or {ALLOW_OPEN}=yes")
            }
            "backup-key-file" if standalone.backups().is_some_and(|backups| backups.key_file.is_none()) => {
                "backups would not be encrypted; set backup-key-file, or remove that setting".into()
            }
            "trusted-ca-file"
                if is_unchecked(config.client_listeners().any(Url::is_tls), &config.client_transport_security, "client-cert-auth") =>
            {
                "clients would need no certificate; name the CA, or set client-cert-auth to false".into()
            }
            "peer-trusted-ca-file"
                if is_unchecked(
                    config.listen_peer_urls.iter().any(Url::is_tls),
                    &config.peer_transport_security,
                    "peer-client-cert-auth",
                ) =>
            {
                "peers would need no certificate; name the CA, or set peer-client-cert-auth to false".into()
            }
            _ => continue,
        };
        return Err(Error::Config(format!("{cause}, so {effect}")));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use crate::cli::{Invocation, parse};

    /// The warnings of a start with these flags, variables and configuration file.
    fn start(args: &str, env: &[(&str, &str)], file: &str) -> Result<String, String> {
        let env = env.iter().map(|(name, value)| (name.into(), value.into()));
        match parse(args.split_whitespace().map(Into::into), env, |_| Ok(file.into())) {
            Ok(Invocation::Run(run)) => Ok(run.notes.into_iter().filter(|note| note.is_warning).map(|note| note.text).collect()),
            Ok(_) => panic!("{args} runs no member"),
            Err(error) => Err(error.to_string()),
        }
    }

    #[test]
    fn password_in_a_file_is_as_typed_or_refused() {
        let file = |typed: &str| format!("root-password: {typed}\n");
        for typed in ["", "\"\"", "!Xk29", "#Xk29", "&Xk29", "~"] {
            assert!(start("--config-file=f", &[], &file(typed)).unwrap_err().contains("root-password"), "{typed}");
        }
        for typed in ["Xk29", "12345", "012345", "0x1F", "1e3", "no", "'#Xk29'", "'012345'"] {
            let Ok(Invocation::Run(run)) = parse(["--config-file=f".into()], [], |_| Ok(file(typed))) else { panic!("{typed}") };
            assert_eq!(run.standalone.root_password.unwrap().0, typed.trim_matches('\''));
            assert!(run.notes.iter().all(|note| !note.is_warning), "{typed}");
        }
    }

    #[test]
    fn secret_without_effect_is_refused() {
        let cases: [(&str, &[(&str, &str)], &str); 8] = [
            ("", &[("ETCD_ROOT_PASSWORD", "")], "ETCD_ROOT_PASSWORD is empty"),
            ("", &[("ETCD_ROOT_PASSWORD_FILE", ""), ("ALLOW_NONE_AUTHENTICATION", "no")], "ETCD_ROOT_PASSWORD_FILE is empty"),
            ("", &[("KV_ROOT_PASSWORD", "hunter2")], "reads ETCD_ROOT_PASSWORD"),
            ("--root-password-file=", &[], "--root-password-file is empty"),
            ("--root-password=hunter2", &[], "ETCD_ROOT_PASSWORD"),
            ("--backup-store=b --backup-key-file=", &[], "--backup-key-file is empty"),
            ("--backup-store=b", &[("KV_BACKUP_KEY_FILE", "key")], "reads ETCD_BACKUP_KEY_FILE"),
            ("--config-file=f", &[("ETCD_BACKUP_KEY_FILE", "key")], "ignored beside a configuration file"),
        ];
        for (args, env, expected) in cases {
            let error = start(args, env, "backup-store: b").unwrap_err();
            assert!(error.contains(expected) && !error.contains("hunter2"), "{error}");
        }
    }

    #[test]
    fn empty_secret_passes_if_nothing_is_left_unprotected() {
        for env in [
            [("ETCD_ROOT_PASSWORD", ""), ("ALLOW_NONE_AUTHENTICATION", "yes")],
            [("ETCD_ROOT_PASSWORD", ""), ("ETCD_ROOT_PASSWORD_FILE", "file")],
            [("ETCD_BACKUP_KEY_FILE", ""), ("ETCD_TRUSTED_CA_FILE", "")],
        ] {
            assert_eq!(start("", &env, ""), Ok(String::new()));
        }
    }

    #[cfg(feature = "tls")]
    #[test]
    fn empty_ca_is_refused_unless_certificates_are_declined() {
        let tls = "--listen-client-urls=https://127.0.0.1:1 --cert-file=c --key-file=k";
        let empty = ("ETCD_TRUSTED_CA_FILE", "");
        assert!(start(tls, &[empty], "").unwrap_err().contains("ETCD_TRUSTED_CA_FILE is empty"));
        assert!(start(&format!("{tls} --trusted-ca-file="), &[], "").unwrap_err().contains("--trusted-ca-file is empty"));
        start(tls, &[empty, ("ETCD_CLIENT_CERT_AUTH", "false")], "").unwrap();

        let sample =
            "listen-client-urls: https://127.0.0.1:1\nclient-transport-security:\n  cert-file: c\n  key-file: k\n  trusted-ca-file:\n";
        start("--config-file=f", &[], sample).unwrap();
    }

    #[test]
    fn backups_without_effect_get_a_warning() {
        assert!(start("", &[("KV_BACKUP_STORE", "b")], "").unwrap().contains("reads ETCD_BACKUP_STORE"));
        let idle = "--backup-store=b --backup-continuous=0s --restore=auto --initial-cluster-state=auto";
        assert!(start(idle, &[], "").unwrap().contains("no backups are made"));
    }

    #[test]
    fn key_in_place_of_its_path_is_not_quoted() {
        let error = start("--backup-store=b --backup-key-file=AGE-SECRET-KEY-1HUNTER2", &[], "").unwrap_err();
        assert!(error.contains("is set to a key"), "{error}");
        assert!(!error.contains("HUNTER2"), "{error}");
    }
}
