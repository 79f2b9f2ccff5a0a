//! Warnings for settings that should protect the data, by authentication, encryption or backups, but do not work as they were written.
//!
//! These are not errors, so that a configuration that works with an earlier release still starts. No warning quotes a value.

use std::ffi::OsString;

use serde_json::Value;

use super::Note;

/// The settings whose absence leaves data unprotected, each with its purpose.
const PROTECTIONS: [(&str, &str); 3] =
    [("root-password", "enable authentication"), ("root-password-file", "enable authentication"), ("backup-key-file", "encrypt backups")];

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

/// The warning for a key in the configuration file that should set a protection, if YAML has dropped or converted its value, as it does
/// with `#x`, `!x` or `012`. `value` is the parsed value, `scalar` is that value as the text that the flag gets, and `text` is the whole
/// file.
pub(super) fn of_key(key: &str, value: &Value, scalar: Option<&str>, text: &str) -> Option<Note> {
    // Return early unless the key is in `PROTECTIONS`.
    let empty = of_empty(key, key)?;
    // Find the value as it was typed, on the last line that has the key.
    let typed = text.lines().filter_map(|line| line.trim_start_matches('\u{feff}').strip_prefix(key)?.strip_prefix(':')).next_back();
    let typed = typed.unwrap_or_default().trim();

    let is_as_typed = match value {
        Value::Null => return Some(Note::warning(format!("{}; if it begins with # or !, put it in quotes", empty.text))),
        // An empty string gets the same warning as a missing value.
        Value::String(parsed) if parsed.is_empty() => return of_key(key, &Value::Null, None, ""),
        // YAML strips a leading tag (`!x`) or anchor (`&x`) from the value.
        Value::String(_) => !typed.starts_with(['!', '&']),
        // YAML has read another type, such as a number, which may be spelled differently once it is text again.
        _ => scalar == Some(typed),
    };
    (!is_as_typed)
        .then(|| Note::warning(format!("YAML has converted the value of {key}, so it differs from the typed one; put it in quotes")))
}

#[cfg(test)]
mod tests {
    use crate::cli::{Action, Invocation, parse_invocation};

    /// The warnings of a start with these flags, variables and configuration file, or its error.
    fn warnings(args: &str, env: &[(&str, &str)], file: &str) -> String {
        let env = env.iter().map(|(name, value)| (name.into(), value.into()));
        match parse_invocation(args.split_whitespace().map(Into::into), env, |_| Ok(file.into())) {
            Ok(Invocation::Action(Action::Run(run))) => {
                run.notes.into_iter().filter(|note| note.is_warning).map(|note| note.text).collect()
            }
            Ok(_) => panic!("{args} runs no member"),
            Err(error) => error.to_string(),
        }
    }

    #[test]
    fn password_in_a_file_is_as_typed_or_named() {
        let of = |typed: &str| warnings("--config-file=f", &[], &format!("root-password: {typed}\n"));
        for typed in ["", "\"\"", "!Xk29", "#Xk29", "&Xk29", "012345", "0x1F", "1e3", "no", "~"] {
            assert!(of(typed).contains("root-password"), "{typed}");
        }
        for typed in ["Xk29", "12345", "'#Xk29'", "\"012345\""] {
            assert_eq!(of(typed), "", "{typed}");
        }
    }

    #[test]
    fn protection_without_effect_is_named() {
        assert!(warnings("--root-password=", &[], "").contains("--root-password is empty"));
        assert!(warnings("--backup-key-file=", &[], "").contains("--backup-key-file is empty"));
        assert!(warnings("", &[("ETCD_BACKUP_KEY_FILE", "")], "").contains("ETCD_BACKUP_KEY_FILE is empty"));
        assert!(warnings("", &[("KV_BACKUP_KEY_FILE", "key")], "").contains("reads ETCD_BACKUP_KEY_FILE"));
        assert!(warnings("--backup-store=b --restore=auto --initial-cluster-state=auto", &[], "").contains("no backups are made"));
    }

    #[test]
    fn key_in_place_of_its_path_is_not_quoted() {
        let error = warnings("--backup-store=b --backup-key-file=AGE-SECRET-KEY-1HUNTER2", &[], "");
        assert!(error.contains("is set to a key"), "{error}");
        assert!(!error.contains("HUNTER2"), "{error}");
    }
}
