//! Warnings for settings that should protect the data, by authentication, encryption or backups, but do not work as they were written.
//!
//! No warning quotes a value.

use std::ffi::OsString;

use serde_json::Value;

use super::Note;

/// The settings whose absence leaves data unprotected, each with its purpose.
const PROTECTIONS: [(&str, &str); 3] =
    [("root-password", "enable authentication"), ("root-password-file", "enable authentication"), ("backup-key-file", "encrypt backups")];

pub(super) fn is_protection(key: &str) -> bool {
    PROTECTIONS.iter().any(|(name, _)| name.eq_ignore_ascii_case(key))
}

/// The warning for an empty value of a flag, which usually means that a secret was not filled in. `source` is the name as it was written.
/// `None` unless the flag is in `PROTECTIONS`.
pub(super) fn of_empty(flag: &str, source: &str) -> Option<Note> {
    let (_, purpose) = PROTECTIONS.iter().find(|(name, _)| *name == flag)?;
    Some(Note::warning(format!("{source} is empty, so it does not {purpose}")))
}

/// The warning for a variable that should set a protection, if it is empty, or if it has the embedded mode's prefix `KV_` instead of
/// `ETCD_`.
pub(super) fn of_variable((name, value): &(OsString, OsString)) -> Option<Note> {
    let name = name.to_str()?;
    let (mode, setting) = name.split_once('_')?;
    let flag = setting.to_ascii_lowercase().replace('_', "-");
    let is_protection = flag.starts_with("backup-") || flag.starts_with("root-password") || flag == "restore";

    match mode {
        "ETCD" if value.is_empty() => of_empty(&flag, name),
        "KV" if is_protection && !value.is_empty() && super::server_flags::find(&flag).is_some() => {
            Some(Note::warning(format!("{name} is ignored by a standalone member, which reads ETCD_{setting}")))
        }
        _ => None,
    }
}

/// The warning for a key in the configuration file that should set a protection, if its value is empty. YAML drops `#x` and `!x`.
pub(super) fn of_key(key: &str, value: &Value) -> Option<Note> {
    let empty = of_empty(key, key).filter(|_| value.is_null() || value == "")?;
    Some(Note::warning(format!("{}; if it begins with # or !, put it in quotes", empty.text)))
}

#[cfg(test)]
mod tests {
    use crate::cli::{Invocation, parse};

    /// The warnings of a start with these flags, variables and configuration file, or its error.
    fn warnings(args: &str, env: &[(&str, &str)], file: &str) -> String {
        let env = env.iter().map(|(name, value)| (name.into(), value.into()));
        match parse(args.split_whitespace().map(Into::into), env, |_| Ok(file.into())) {
            Ok(Invocation::Run(run)) => run.notes.into_iter().filter(|note| note.is_warning).map(|note| note.text).collect(),
            Ok(_) => panic!("{args} runs no member"),
            Err(error) => error.to_string(),
        }
    }

    #[test]
    fn password_in_a_file_is_as_typed_or_named() {
        let file = |typed: &str| format!("root-password: {typed}\n");
        for typed in ["", "\"\"", "!Xk29", "#Xk29", "&Xk29", "~"] {
            assert!(warnings("--config-file=f", &[], &file(typed)).contains("root-password"), "{typed}");
        }
        for typed in ["Xk29", "12345", "012345", "0x1F", "1e3", "no", "'#Xk29'", "'012345'"] {
            let Ok(Invocation::Run(run)) = parse(["--config-file=f".into()], [], |_| Ok(file(typed))) else { panic!("{typed}") };
            assert_eq!(run.standalone.root_password.unwrap().0, typed.trim_matches('\''));
            assert!(run.notes.iter().all(|note| !note.is_warning), "{typed}");
        }
    }

    #[test]
    fn protection_without_effect_is_named() {
        assert!(warnings("--root-password=", &[], "").contains("--root-password is empty"));
        assert!(warnings("--backup-key-file=", &[], "").contains("--backup-key-file is empty"));
        assert!(warnings("", &[("ETCD_BACKUP_KEY_FILE", "")], "").contains("ETCD_BACKUP_KEY_FILE is empty"));
        assert!(warnings("", &[("KV_BACKUP_KEY_FILE", "key")], "").contains("reads ETCD_BACKUP_KEY_FILE"));
        assert!(
            warnings("--backup-store=b --backup-continuous=0s --restore=auto --initial-cluster-state=auto", &[], "")
                .contains("no backups are made")
        );
    }

    #[test]
    fn key_in_place_of_its_path_is_not_quoted() {
        let error = warnings("--backup-store=b --backup-key-file=AGE-SECRET-KEY-1HUNTER2", &[], "");
        assert!(error.contains("is set to a key"), "{error}");
        assert!(!error.contains("HUNTER2"), "{error}");
    }
}
