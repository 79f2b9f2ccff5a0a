//! The output of `quorate import --check`.

use indicatif::BinaryBytes;
use quorate::backup::ImportCheck;
use serde_json::json;

/// The result of checking etcd's data directory, and those of etcd's settings that a quorate server would refuse or ignore.
pub struct Report {
    pub check: ImportCheck,
    pub refused_settings: Vec<String>,
    pub ignored_settings: Vec<String>,
}

impl Report {
    pub fn is_convertible(&self) -> bool {
        self.check.refusals.is_empty() && self.refused_settings.is_empty()
    }

    pub fn as_text(&self) -> String {
        let check = &self.check;
        let mut lines = vec![("etcd", check.version.clone().unwrap_or_else(|| "version unknown".into()))];
        lines.extend(check.cluster_id.map(|id| ("cluster", format!("{id:x}"))));
        for member in &check.members {
            let learner = if member.is_learner { ", learner" } else { "" };
            let own = if check.member_id == Some(member.id) { ", this directory" } else { "" };
            lines.push(("member", format!("{:x}, {}, {}{learner}{own}", member.id, member.name, member.peer_urls.join(" "))));
        }
        if let (Some(contents), Some(hash)) = (&check.contents, check.hash) {
            lines.push(("data", format!("keys {}, leases {}, users {}", contents.keys, contents.leases, contents.users)));
            lines.push(("revision", format!("{}, HashKV {hash}", contents.revision)));
        }
        if let (Some(needed), Some(duration)) = (check.needed_bytes, check.duration) {
            let free = check.free_bytes.map(|free| format!(" of {} free", BinaryBytes(free))).unwrap_or_default();
            lines.push(("needs", format!("{}{free}, about {:.1} s", BinaryBytes(needed), duration.as_secs_f64())));
        }
        lines.extend(check.warnings.iter().chain(&self.ignored_settings).map(|text| ("warning", text.clone())));
        lines.extend(check.refusals.iter().chain(&self.refused_settings).map(|text| ("REFUSED", text.clone())));
        lines.push(("result", if self.is_convertible() { "ready to move" } else { "the move would be refused" }.into()));
        super::as_columns(&lines)
    }

    pub fn as_json(&self) -> String {
        let check = &self.check;
        let hex = |id: u64| format!("{id:x}");
        let members = check.members.iter().map(|member| {
            json!({
                "id": hex(member.id),
                "name": member.name,
                "peer_urls": member.peer_urls,
                "client_urls": member.client_urls,
                "learner": member.is_learner,
            })
        });
        let contents = check.contents.as_ref();
        let report = json!({
            "convertible": self.is_convertible(),
            "version": check.version,
            "cluster": check.cluster_id.map(hex),
            "member": check.member_id.map(hex),
            "members": members.collect::<Vec<_>>(),
            "revision": contents.map(|contents| contents.revision),
            "keys": contents.map(|contents| contents.keys),
            "leases": contents.map(|contents| contents.leases),
            "users": contents.map(|contents| contents.users),
            "hash": check.hash,
            "compact_revision": check.compact_revision,
            "needed_bytes": check.needed_bytes,
            "free_bytes": check.free_bytes,
            "seconds": check.duration.map(|duration| duration.as_secs_f64()),
            "warnings": check.warnings,
            "refusals": check.refusals,
            "ignored_settings": self.ignored_settings,
            "refused_settings": self.refused_settings,
        });
        format!("{report}\n")
    }
}
