//! The configuration file: YAML or JSON, with etcd's keys.
//!
//! Keys are flag names, case-insensitive; TLS settings are in the sections `client-transport-security` and `peer-transport-security`. Each
//! key becomes an [`Assignment`] with the equivalent command-line text.
//!
//! As in etcd, null and the empty string keep the default, a number may stand for a string, the last value of a repeated key wins, and an
//! unknown key is not an error (here it causes a warning). Unlike etcd, durations may use command-line syntax as well as nanoseconds, and
//! URL lists may be YAML lists.
//!
//! The configuration file of an embedded node has other keys, and no sections. [`plain_entries`] parses it with the same limits.

use std::path::PathBuf;

use serde::de::{Deserializer, IgnoredAny, MapAccess, Visitor};
use serde_json::{Map, Number, Value};

use super::assignments::Assignment;
use super::flag::{Flag, FlagEffect, ValueKind};
use super::mention::{self, Mention};
use super::settings::ServerSettings;
use super::{Note, server_flags};
use crate::error::{Error, Result};

/// Maximum nesting in a file; etcd's own keys need three levels. A more deeply nested file is rejected.
const DEPTH_MAX: usize = 8;

/// Maximum number of values in a file, with aliases expanded. A file with more values is rejected.
const NODES_MAX: usize = 10_000;

/// The sections of the file. Each maps its keys to flags, or to "" for a key that has no effect in that section. A dot denotes a nested
/// section.
#[rustfmt::skip]
const SECTIONS: &[(&str, &[(&str, &str)])] = &[
    ("client-transport-security", &[
        ("cert-file", "cert-file"), ("key-file", "key-file"), ("client-cert-file", "client-cert-file"), ("client-key-file", "client-key-file"),
        ("client-cert-auth", "client-cert-auth"), ("trusted-ca-file", "trusted-ca-file"), ("auto-tls", "auto-tls"), ("crl-file", "client-crl-file"),
        ("allowed-cn", "client-cert-allowed-cn"), ("allowed-hostname", "client-cert-allowed-hostname"), ("skip-client-san-verification", ""),
    ]),
    ("peer-transport-security", &[
        ("cert-file", "peer-cert-file"), ("key-file", "peer-key-file"), ("client-cert-file", "peer-client-cert-file"),
        ("client-key-file", "peer-client-key-file"), ("client-cert-auth", "peer-client-cert-auth"), ("trusted-ca-file", "peer-trusted-ca-file"),
        ("auto-tls", "peer-auto-tls"), ("crl-file", "peer-crl-file"), ("allowed-cn", "peer-cert-allowed-cn"),
        ("allowed-hostname", "peer-cert-allowed-hostname"), ("skip-client-san-verification", "peer-skip-client-san-verification"),
    ]),
    ("socket-options", &[("reuse-port", "socket-reuse-port"), ("reuse-address", "socket-reuse-address")]),
    ("discovery-config", &[
        ("token", "discovery-token"), ("endpoints", "discovery-endpoints"), ("client.endpoints", "discovery-endpoints"),
        ("client.dial-timeout", "discovery-dial-timeout"), ("client.request-timeout", "discovery-request-timeout"),
        ("client.keepalive-time", "discovery-keepalive-time"), ("client.keepalive-timeout", "discovery-keepalive-timeout"),
        ("client.secure.insecure-transport", "discovery-insecure-transport"), ("client.secure.cert", "discovery-cert"),
        ("client.secure.insecure-skip-tls-verify", "discovery-insecure-skip-tls-verify"), ("client.secure.key", "discovery-key"),
        ("client.secure.cacert", "discovery-cacert"), ("client.auth.username", "discovery-user"), ("client.auth.password", "discovery-password"),
    ]),
];

/// The assignments of a file, in order, and warnings about unknown keys. Records the keys without effect in `settings`.
pub(super) fn assignments(text: &str, settings: &mut ServerSettings) -> Result<(Vec<Assignment>, Vec<Note>)> {
    let mut assignments = Vec::new();
    let mut notes = Vec::new();
    // etcd lets YAML convert any value, so `name: 01` means 1. It has no setting for a password, which must stay as it was typed.
    for (key, value) in as_typed(text, &entries(text)?, mention::is_secret)? {
        let name = key.to_ascii_lowercase();
        if let Some((section, keys)) = SECTIONS.iter().find(|(section, _)| *section == name) {
            let inside = match value {
                Value::Null => continue,
                Value::Object(inside) => inside,
                _ => return Err(Error::Config(format!("{section} must contain keys and values"))),
            };
            for (key, value) in flattened("", inside) {
                let source = format!("{section}.{key}");
                match keys.iter().find(|(inner, _)| *inner == key) {
                    Some((_, "")) => {}
                    known => push(known.and_then(|(_, name)| server_flags::find(name)), source, value, &mut assignments, &mut notes)?,
                }
            }
        } else {
            // A `Command` flag (`version`, `config-file`) is an instruction, not a setting. In a file it counts as an unknown key.
            let flag = server_flags::find(&name).filter(|(flag, _)| !matches!(flag.effect, FlagEffect::Command));
            settings.mentions.extend(Mention::of_key(&name, &value));
            settings.standalone.ignored_data_dirs.extend(misspelt_data_dir(&key, &value));
            push(flag, name, value, &mut assignments, &mut notes)?;
        }
    }
    Ok((assignments, notes))
}

/// A key such as `data_dir` or `dataDir`, which has no effect, with its directory.
fn misspelt_data_dir(key: &str, value: &Value) -> Option<(String, PathBuf)> {
    let is_misspelt = !key.eq_ignore_ascii_case("data-dir") && key.replace(['_', '-'], "").eq_ignore_ascii_case("datadir");
    Some((format!("the key {key}"), value.as_str().filter(|_| is_misspelt)?.into()))
}

/// Flattens a section to lower-case keys, with `outer.inner` for nested sections. [`DEPTH_MAX`] bounds the recursion.
fn flattened(prefix: &str, section: Map<String, Value>) -> Vec<(String, Value)> {
    let entries = section.into_iter().flat_map(|(key, value)| {
        let key = format!("{prefix}{}", key.to_ascii_lowercase());
        match value {
            Value::Object(inside) if !inside.is_empty() => flattened(&format!("{key}."), inside),
            value => vec![(key, value)],
        }
    });
    entries.collect()
}

/// Parses a file, within the limits on depth and size.
fn parse(text: &str, seed: TopLevel<'_>) -> Result<Vec<(String, Value)>> {
    let options = || {
        serde_saphyr::options! {
            budget: serde_saphyr::budget! { max_depth: DEPTH_MAX, max_nodes: NODES_MAX },
            duplicate_keys: serde_saphyr::options::DuplicateKeyPolicy::LastWins,
            with_snippet: false,
        }
    };
    let mut first = Vec::new();
    // Templates often leave empty documents at the end, which this count skips.
    let has_one_document = || serde_saphyr::from_multiple_with_options::<IgnoredAny>(text, options()).is_ok_and(|all| all.len() == 1);
    match serde_saphyr::with_deserializer_from_str_with_options(text, options(), |file| {
        file.deserialize_any(seed).map(|entries| first = entries)
    }) {
        Ok(()) => Ok(first),
        Err(serde_saphyr::Error::MultipleDocuments { .. }) if !first.is_empty() && has_one_document() => Ok(first),
        Err(serde_saphyr::Error::MultipleDocuments { .. }) => {
            Err(Error::Config("the configuration file contains more than one YAML document; only one is allowed".into()))
        }
        Err(error) => Err(Error::Config(format!("cannot parse the configuration file: {error}"))),
    }
}

/// Parses the top-level entries of a file. Repeated keys are preserved.
fn entries(text: &str) -> Result<Vec<(String, Value)>> {
    parse(text, TopLevel { converted: &[], is_text: |_| false })
}

/// Undoes YAML's conversions in the `converted` entries of `text`, for the keys that `is_text` selects.
fn as_typed(text: &str, converted: &[(String, Value)], is_text: fn(&str) -> bool) -> Result<Vec<(String, Value)>> {
    parse(text, TopLevel { converted, is_text })
}

/// A top-level key with its value as text. A list of scalars is joined with commas, and null is the empty string.
pub(crate) struct PlainEntry {
    pub key: String,
    /// The value as it was typed.
    pub typed: String,
    /// The value after YAML's conversions, such as `1` for `01` and `false` for `no`.
    pub converted: String,
}

/// Parses a file whose values are scalars or lists of scalars. Repeated keys are preserved.
pub(crate) fn plain_entries(text: &str) -> Result<Vec<PlainEntry>> {
    let joined = |value| match value {
        Value::Null => Some(String::new()),
        Value::Array(items) => items.into_iter().map(scalar).collect::<Option<Vec<_>>>().map(|items| items.join(",")),
        value => scalar(value),
    };
    let converted = entries(text)?;
    let typed = as_typed(text, &converted, |_| true)?;
    let plain = typed.into_iter().zip(converted).map(|((key, typed), (_, converted))| match joined(typed).zip(joined(converted)) {
        Some((typed, converted)) => Ok(PlainEntry { key, typed, converted }),
        None => Err(Error::Config(format!("invalid value for {key}: it must be a string, a number or a list of them"))),
    });
    plain.collect()
}

/// A string, number or boolean as text; `None` for any other value.
fn scalar(value: Value) -> Option<String> {
    match value {
        Value::String(text) => Some(text),
        // Use plain digits: JSON would format integral floats as 1.0 or 1e21.
        Value::Number(number) if number.is_f64() => number.as_f64().map(|float| float.to_string()),
        Value::Bool(_) | Value::Number(_) => Some(value.to_string()),
        Value::Null | Value::Array(_) | Value::Object(_) => None,
    }
}

/// Adds the assignment for the key named `source`. `flag` has the key's flag, and whether the key is its deprecated name. If `flag` is
/// `None`, adds a warning instead.
fn push(
    flag: Option<(&'static Flag<ServerSettings>, bool)>,
    source: String,
    value: Value,
    assignments: &mut Vec<Assignment>,
    notes: &mut Vec<Note>,
) -> Result<()> {
    let Some((flag, is_deprecated)) = flag else {
        // The nearest flag is the key itself if that flag is not allowed in a file, and no flag is a key of a section.
        let suggestion = server_flags::nearest(&source)
            .filter(|name| *name != source && !source.contains('.'))
            .map(|name| format!("; did you mean {name}?"))
            .unwrap_or_default();
        // The key may be a pasted `NAME=value`. Omit the value, which may be a secret.
        let source = source.split('=').next().unwrap_or_default();
        notes.push(Note::warning(format!("unknown key in the configuration file, ignored: {source}{suggestion}")));
        return Ok(());
    };
    let value = flag_text(flag.kind, value);
    let value = value.map_err(|expected| Error::Config(format!("invalid value for {source}: it must be {expected}")))?;
    assignments.extend(value.map(|value| Assignment { flag, source, value, is_deprecated }));
    Ok(())
}

/// The value as it would be written on the command line; `None` leaves the default. The error describes the valid values.
fn flag_text(kind: ValueKind, value: Value) -> std::result::Result<Option<String>, &'static str> {
    /// Integral floats up to this value are exact.
    const EXACT_FLOAT_MAX: f64 = 9_007_199_254_740_992.0;
    let is_integer = |number: &Number| number.is_i64() || number.is_u64();
    // For each kind, the accepted forms come before the arm that takes all other values. An `Amount` is a quantity such as `5m` or `1000`,
    // and `Any` is for a flag that both quorate and etcd ignore.
    let text = match (kind, value) {
        (_, Value::Null) => return Ok(None),
        (_, Value::String(text)) if text.is_empty() => return Ok(None),
        (ValueKind::Bool, Value::Bool(value)) => value.to_string(),
        (ValueKind::Bool, _) => return Err("true or false"),
        (ValueKind::Number | ValueKind::Size | ValueKind::Amount, Value::Number(number)) if is_integer(&number) => number.to_string(),
        (ValueKind::Number | ValueKind::Size, Value::Number(number)) => match number.as_f64() {
            Some(float) if float.fract() == 0.0 && float.abs() <= EXACT_FLOAT_MAX => format!("{float:.0}"),
            _ => return Err("an integer without quotes"),
        },
        (ValueKind::Size, Value::String(text)) => text,
        (ValueKind::Size, _) => return Err("a number of bytes, or a size such as 512Mi"),
        (ValueKind::Number, _) => return Err("an integer without quotes"),
        (ValueKind::Duration, Value::Number(nanos)) if is_integer(&nanos) => format!("{nanos}ns"),
        (ValueKind::Duration | ValueKind::Text | ValueKind::Amount | ValueKind::List, Value::String(text)) => text,
        (ValueKind::Duration, _) => return Err("a duration such as 5m30s, or an integer of nanoseconds"),
        (ValueKind::Text, value) => scalar(value).ok_or("a string; put it in quotes")?,
        (ValueKind::Amount, _) => return Err("an integer, or a string such as 5m"),
        (ValueKind::List, Value::Array(items)) => {
            let texts: Option<Vec<String>> = items.into_iter().map(scalar).collect();
            texts.ok_or("a list of strings")?.join(",")
        }
        (ValueKind::Any, value) => value.to_string(),
        (ValueKind::List, value) => scalar(value).ok_or("a comma-separated string, or a list of strings")?,
    };
    Ok(Some(text))
}

/// Reads a map, and preserves repeated keys. The parser gives a value as it was typed only if it is asked for a string, so that takes a
/// second pass, which knows from the first where the scalars are.
struct TopLevel<'a> {
    /// The entries of the first pass; empty during that pass.
    converted: &'a [(String, Value)],
    is_text: fn(&str) -> bool,
}

impl<'de> Visitor<'de> for TopLevel<'_> {
    type Value = Vec<(String, Value)>;

    fn expecting(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("keys and values, such as name: node-1")
    }

    fn visit_unit<E>(self) -> std::result::Result<Self::Value, E> {
        Ok(Vec::new())
    }

    /// A wrong file, such as one with variables, a private key or a token, parses as one string. The default error would quote its secrets.
    fn visit_str<E: serde::de::Error>(self, _: &str) -> std::result::Result<Self::Value, E> {
        Err(E::invalid_type(serde::de::Unexpected::Other("plain text"), &self))
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> std::result::Result<Self::Value, A::Error> {
        let mut entries = Vec::new();
        let is_scalar = |value: &Value| scalar(value.clone()).is_some();
        while let Some(key) = map.next_key::<String>()? {
            let value = match self.converted.get(entries.len()).filter(|_| (self.is_text)(&key)) {
                Some((_, Value::Array(items))) if items.iter().all(is_scalar) => map.next_value::<Vec<String>>()?.into(),
                Some((_, value)) if is_scalar(value) => map.next_value::<String>()?.into(),
                _ => map.next_value()?,
            };
            entries.push((key, value));
        }
        Ok(entries)
    }
}
