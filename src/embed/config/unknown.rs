//! Warnings about variables that have no effect: unknown `KV_*` variables, and a member's settings for backups. An unknown variable is not
//! an error, because the host program may have variables of its own.

/// The warning for a variable that is not one of `settings`, if its name begins with `KV_` and Kubernetes has not set it. The value is left
/// out, because it may be a secret.
pub(super) fn warning<'a>(name: &str, value: &str, settings: impl Iterator<Item = &'a str>) -> Option<String> {
    if !name.starts_with("KV_") || is_service_link(name, value) {
        return None;
    }
    let suggestion = likely_intent(name, settings).map(|setting| format!("; did you mean {setting}?")).unwrap_or_default();
    Some(format!("ignored the unknown setting {}{suggestion}", name.escape_debug()))
}

/// The warning for a variable that only a standalone member reads.
pub(super) fn member_warning(name: &str) -> Option<String> {
    match name.strip_prefix("ETCD_")? {
        "ROOT_PASSWORD" | "ROOT_PASSWORD_FILE" => Some(format!("{name} is ignored: embedded nodes have no users")),
        setting @ ("BACKUP_STORE" | "BACKUP_SCHEDULE" | "BACKUP_CONTINUOUS" | "BACKUP_KEY_FILE" | "RESTORE") => {
            Some(format!("{name} is ignored by an embedded node, which reads KV_{setting}"))
        }
        _ => None,
    }
}

/// Whether Kubernetes has set a variable for a Service whose name begins with `kv`.
fn is_service_link(name: &str, value: &str) -> bool {
    let has_port_number = name.split("_PORT_").skip(1).any(|rest| rest.starts_with(|c: char| c.is_ascii_digit()));
    name.ends_with("_SERVICE_HOST") || name.contains("_SERVICE_PORT") || has_port_number || value.starts_with("tcp://")
}

/// The setting that an unknown name probably means. Some settings lack the prefix `KV_`, so it does not count.
pub(super) fn likely_intent<'a>(name: &str, settings: impl Iterator<Item = &'a str>) -> Option<&'a str> {
    crate::util::spelling::nearest(&name.to_ascii_uppercase(), settings, |name| name.trim_start_matches("KV_"))
}
