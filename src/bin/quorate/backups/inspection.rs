//! The output of `quorate inspect`.

use std::path::Path;

use quorate::backup::{Contents, Inspection};
use serde_json::{Value, json};

pub fn as_text(found: &Inspection, saved: Option<&Path>) -> String {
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
    lines.extend(saved.map(|file| ("saved", file.display().to_string())));
    lines.push(("result", advice(found, saved.is_some())));
    super::as_columns(&lines)
}

fn describe(contents: &Contents) -> String {
    let Contents { term, index, revision, keys, leases, users, members, .. } = contents;
    format!("term {term}, index {index}, revision {revision}; keys {keys}, leases {leases}, users {users}, members {members}")
}

fn advice(found: &Inspection, is_saved: bool) -> String {
    if found.damage.is_empty() {
        return "intact".into();
    }
    let Some(Contents { revision, members, .. }) = &found.recoverable else {
        return "the data has to come from another member or from a backup".into();
    };
    let loss = if found.is_complete {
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
        "saved": saved.map(|file| file.display().to_string()),
    });
    format!("{report}\n")
}
