//! Keeps the keys of release 0.1.0 in the health report.

use serde_json::{Map, Value};

/// The name in 0.1.0 and the current name of each key that 0.1.1 renamed.
const RENAMED: [(&str, &str); 3] = [("enlisted", "promoted"), ("founding", "bootstrap"), ("strangers", "foreign_clusters")];

/// Repeats the value of each renamed key under its former name.
pub(super) fn add_former_keys(health: &mut Map<String, Value>) {
    for (former, current) in RENAMED {
        if let Some(value) = health.get(current).cloned() {
            health.insert(former.into(), value);
        }
    }
}
