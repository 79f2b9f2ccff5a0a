//! Corrects values that etcd accepts at startup but [`Config::validate`](crate::Config::validate) rejects. Each such value is replaced and
//! causes a warning.

use std::fmt::Debug;
use std::time::Duration;

use super::Note;
use super::settings::ServerSettings;
use crate::config::{AutoCompactionMode, BCRYPT_COSTS, Config, REQUEST_BYTES_MAX, VALIDITY_YEARS_MAX, parse_duration};

pub(super) fn correct(settings: &mut ServerSettings, notes: &mut Vec<Note>) {
    let config = &mut settings.config;
    let default = Config::default();
    if config.max_request_bytes > REQUEST_BYTES_MAX {
        notes.push(Note::warning(format!(
            "max-request-bytes is {}; requests are limited to {REQUEST_BYTES_MAX} bytes",
            config.max_request_bytes
        )));
        config.max_request_bytes = REQUEST_BYTES_MAX;
    }

    replace(notes, "name", &mut config.name, String::is_empty, default.name);
    replace(notes, "max-request-bytes", &mut config.max_request_bytes, |bytes| *bytes == 0, default.max_request_bytes);
    replace(notes, "max-txn-ops", &mut config.max_txn_ops, |ops| *ops == 0, default.max_txn_ops);
    replace(notes, "bcrypt-cost", &mut config.bcrypt_cost, |cost| !BCRYPT_COSTS.contains(cost), default.bcrypt_cost);
    let years = &mut config.self_signed_cert_validity;
    replace(notes, "self-signed-cert-validity", years, |years| *years == 0, default.self_signed_cert_validity);
    replace(notes, "self-signed-cert-validity", years, |years| *years > VALIDITY_YEARS_MAX, VALIDITY_YEARS_MAX);
    let discovery = &mut config.discovery;
    replace(notes, "discovery-dial-timeout", &mut discovery.dial_timeout, Duration::is_zero, default.discovery.dial_timeout);
    replace(notes, "discovery-request-timeout", &mut discovery.request_timeout, Duration::is_zero, default.discovery.request_timeout);

    // In revision mode, etcd interprets a duration's nanoseconds as a revision count. No cluster reaches that count, so it never compacts.
    // Replace such a value, and any negative one, with 0, which turns compaction off.
    let is_by_revision = config.auto_compaction_mode == AutoCompactionMode::Revision;
    let is_unusable = |text: &String| match text.strip_prefix('-') {
        Some(positive) => parse_duration(positive).is_ok(),
        None => is_by_revision && parse_duration(text).is_ok_and(|duration| !duration.is_zero()),
    };
    replace(notes, "auto-compaction-retention", &mut config.auto_compaction_retention, is_unusable, "0".into());

    // If `initial-cluster` has etcd's default value but the member is not named `default`, etcd treats the flag as unset, and derives the
    // initial cluster from the member's name.
    let is_default = |members: &String| members == "default=http://localhost:2380" && config.name != "default";
    replace(notes, "initial-cluster", &mut config.initial_cluster, is_default, String::new());

    if let Some(why) = settings.log.tracing.obstacle() {
        notes.push(Note::warning(format!("distributed tracing is off: {why}")));
        settings.log.tracing.is_enabled = false;
    }
}

fn replace<T: Debug>(notes: &mut Vec<Note>, flag: &str, value: &mut T, is_unusable: impl FnOnce(&T) -> bool, replacement: T) {
    if is_unusable(value) {
        notes.push(Note::warning(format!("{flag} is {value:?}, which cannot be used; using {replacement:?} instead")));
        *value = replacement;
    }
}
