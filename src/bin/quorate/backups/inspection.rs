//! The output of `quorate inspect`.

use std::path::Path;

use quorate::backup::{Contents, Inspection, Salvage};
use serde_json::{Value, json};

/// The number of keys or ranges that a line of text names. The JSON object has all.
const LISTED_MAX: usize = 10;

/// The report as text. `saved` is the file that `--save` has written, if any, and `has_tried_salvage` says whether `--salvage` was given.
pub fn as_text(found: &Inspection, saved: Option<&Path>, has_tried_salvage: bool) -> String {
    let member = match (&found.name, found.member_id, found.cluster_id) {
        (Some(name), Some(id), Some(cluster)) => format!("{name}, {id:x} of cluster {cluster:x}"),
        _ => "unknown".into(),
    };
    let mut lines = vec![
        ("member", member),
        ("log", found.log_entries.map_or_else(|| "no entries".into(), |(first, last)| format!("entries {first} to {last}"))),
        ("state", found.state.as_ref().map_or_else(|| "unreadable".into(), describe)),
        ("recoverable", found.recoverable.as_ref().map_or_else(|| "nothing".into(), describe)),
    ];
    lines.extend(found.damage.iter().map(|damage| ("DAMAGE", damage.clone())));
    lines.extend(found.salvage.iter().flat_map(losses));
    lines.extend(saved.map(|file| ("saved", file.display().to_string())));
    lines.push(("result", advice(found, saved.is_some(), has_tried_salvage)));
    super::as_columns(&lines)
}

fn describe(contents: &Contents) -> String {
    let Contents { term, index, revision, keys, leases, users, members, .. } = contents;
    format!("term {term}, index {index}, revision {revision}; keys {keys}, leases {leases}, users {users}, members {members}")
}

fn losses(salvage: &Salvage) -> Vec<(&'static str, String)> {
    let mut lines = Vec::new();
    if !salvage.lost_revisions.is_empty() {
        let ranges: Vec<String> = salvage.lost_revisions.iter().map(|lost| format!("{} to {}", lost.start(), lost.end())).collect();
        lines.push(("LOST", format!("records: {}, in revisions {}", salvage.lost_records, abridged(&ranges))));
    }
    if salvage.lost_metadata > 0 {
        lines.push(("LOST", format!("leases, users, roles or settings: {}; check `etcdctl auth status`", salvage.lost_metadata)));
    }
    for (label, keys) in [("damaged keys", &salvage.damaged_keys), ("maybe stale", &salvage.possibly_stale_keys)] {
        if !keys.is_empty() {
            lines.push((label, abridged(&escaped(keys))));
        }
    }
    lines
}

fn escaped(keys: &[impl AsRef<[u8]>]) -> Vec<String> {
    keys.iter().map(|key| key.as_ref().escape_ascii().to_string()).collect()
}

fn abridged(items: &[String]) -> String {
    match items.split_at_checked(LISTED_MAX) {
        Some((listed, rest @ [_, ..])) => format!("{}, and {} more (see --json)", listed.join(", "), rest.len()),
        _ => items.join(", "),
    }
}

/// The `result` line: the losses, and the operator's next step.
fn advice(found: &Inspection, is_saved: bool, has_tried_salvage: bool) -> String {
    if found.damage.is_empty() {
        return "intact".into();
    }
    let Some(Contents { revision, members, .. }) = &found.recoverable else {
        let salvage = if has_tried_salvage { "" } else { "; failing that, --save FILE --salvage saves the intact part" };
        return format!("the data has to come from another member or from a backup{salvage}");
    };
    let loss = if let Some(salvage) = &found.salvage {
        let keys = if salvage.may_lack_keys { "keys may be stale or missing" } else { "no key is stale or missing" };
        let later = if salvage.may_lack_later_writes { ", and later writes may be lost" } else { "" };
        format!("{keys} at revision {revision}{later}")
    } else if found.is_complete {
        // The remedy that is appended below completes this sentence.
        "nothing is lost. Start the member; if that fails".into()
    } else {
        format!("writes after revision {revision} may be lost")
    };
    let cluster = if *members > 1 { "if the other members have a quorum, replace this one; otherwise " } else { "" };
    let next = if is_saved { "run `quorate restore` on the saved file" } else { "add --save FILE, then run `quorate restore` on FILE" };
    format!("{loss}: {cluster}{next}")
}

pub fn as_json(found: &Inspection, saved: Option<&Path>) -> String {
    let contents = |contents: &Contents| -> Value {
        let Contents { term, index, revision, keys, leases, users, members, .. } = contents;
        json!({ "term": term, "index": index, "revision": revision, "keys": keys, "leases": leases, "users": users, "members": members })
    };
    let salvage = |salvage: &Salvage| -> Value {
        let ranges: Vec<Value> = salvage.lost_revisions.iter().map(|lost| json!({ "first": lost.start(), "last": lost.end() })).collect();
        json!({
            "lost_records": salvage.lost_records,
            "lost_revisions": ranges,
            "lost_metadata": salvage.lost_metadata,
            "damaged_keys": escaped(&salvage.damaged_keys),
            "possibly_stale_keys": escaped(&salvage.possibly_stale_keys),
            "may_lack_keys": salvage.may_lack_keys,
            "may_lack_later_writes": salvage.may_lack_later_writes,
        })
    };
    let hex = |id: u64| format!("{id:x}");
    let report = json!({
        "name": found.name,
        "member": found.member_id.map(hex),
        "cluster": found.cluster_id.map(hex),
        "log": found.log_entries.map(|(first, last)| json!({ "first": first, "last": last })),
        "state": found.state.as_ref().map(contents),
        "recoverable": found.recoverable.as_ref().map(contents),
        "complete": found.is_complete,
        "damage": found.damage,
        "salvage": found.salvage.as_ref().map(salvage),
        "saved": saved.map(|file| file.display().to_string()),
    });
    format!("{report}\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_lists_losses_with_escaped_and_abridged_keys() {
        let mut salvage = Salvage::default();
        salvage.lost_records = 3;
        salvage.lost_revisions = vec![4..=5, 9..=9];
        salvage.lost_metadata = 1;
        salvage.damaged_keys = vec!["a\nb".into()];
        salvage.possibly_stale_keys = (0..12).map(|number| number.to_string().into()).collect();
        let lines: Vec<String> = losses(&salvage).iter().map(|(label, text)| format!("{label}: {text}")).collect();
        let expected = [
            "LOST: records: 3, in revisions 4 to 5, 9 to 9",
            "LOST: leases, users, roles or settings: 1; check `etcdctl auth status`",
            r"damaged keys: a\nb",
            "maybe stale: 0, 1, 2, 3, 4, 5, 6, 7, 8, 9, and 2 more (see --json)",
        ];
        assert_eq!(lines, expected);
        assert!(losses(&Salvage::default()).is_empty());
    }

    #[test]
    fn salvage_is_suggested_only_if_it_was_not_tried() {
        let mut found = Inspection::default();
        found.damage.push("the state is damaged".into());
        for has_tried_salvage in [false, true] {
            let text = as_text(&found, None, has_tried_salvage);
            assert!(text.contains("from another member or from a backup"), "{text}");
            assert_eq!(text.contains("--salvage"), !has_tried_salvage, "{text}");
        }
    }
}
