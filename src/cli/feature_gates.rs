//! The `feature-gates` flag, with the gates of etcd 3.7.
//!
//! `InitialCorruptCheck`, `CompactHashCheck` and `SetMemberLocalAddr` map to settings. The other gates control behaviour that is always on,
//! is always off, or has no counterpart here; `docs/configuration.md` lists them.

use super::flag::{Parsed, boolean};
use super::settings::ServerSettings;

/// Each gate's name, and whether `AllAlpha` covers it; `AllBeta` covers the remaining gates.
const GATES: [(&str, bool); 9] = [
    ("CompactHashCheck", true),
    ("FastLeaseKeepAlive", false),
    ("InitialCorruptCheck", true),
    ("LeaseCheckpoint", true),
    ("LeaseCheckpointPersist", true),
    ("PriorityRequest", true),
    ("SetMemberLocalAddr", true),
    ("StopGRPCServiceOnDefrag", true),
    ("TxnModeWriteWithSharedBuffer", false),
];

/// Parses `Gate=true,Gate=false`, and applies the gates that map to settings. The error messages match etcd's.
pub(super) fn set(settings: &mut ServerSettings, value: &str) -> Parsed {
    let mut chosen: Vec<(&str, bool)> = Vec::new();
    for part in value.split(',').filter(|part| !part.is_empty()) {
        let (name, text) = part.split_once('=').ok_or_else(|| format!("missing bool value for {}", part.trim()))?;
        let name = name.trim();
        let text = text.trim();
        let is_on = boolean(text).map_err(|why| format!("invalid value of {name}={text}, err: {why}"))?;
        if !["AllAlpha", "AllBeta"].contains(&name) && !GATES.iter().any(|(gate, _)| *gate == name) {
            let known = GATES.map(|(gate, _)| gate).join(", ");
            return Err(format!("unrecognized feature gate: {name}; the gates are AllAlpha, AllBeta, {known}"));
        }
        chosen.push((name, is_on));
    }
    // The last value of a gate wins. A gate that is not named follows `AllAlpha` or `AllBeta`.
    let last = |name: &str| chosen.iter().rev().find(|(chosen, _)| *chosen == name).map(|(_, is_on)| *is_on);
    let gate = |name: &str| {
        let is_alpha = GATES.contains(&(name, true));
        last(name).or_else(|| last(if is_alpha { "AllAlpha" } else { "AllBeta" }))
    };
    if gate("LeaseCheckpointPersist") == Some(true) && gate("LeaseCheckpoint") != Some(true) {
        return Err("enabling feature gate LeaseCheckpointPersist requires enabling feature gate LeaseCheckpoint".into());
    }
    let config = &mut settings.config;
    config.initial_corrupt_check = gate("InitialCorruptCheck").unwrap_or(config.initial_corrupt_check);
    config.set_member_local_addr = gate("SetMemberLocalAddr").unwrap_or(config.set_member_local_addr);
    config.compact_hash_check = gate("CompactHashCheck").unwrap_or(config.compact_hash_check);
    Ok(())
}
