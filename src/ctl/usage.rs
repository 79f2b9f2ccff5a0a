//! The report of `quorate usage`. All members have the same keys, so only one of them scans its history.

use std::cmp::Reverse;
use std::time::Duration;

use serde_json::{Value, json};
use tokio::time::timeout;

use super::cluster::Cluster;
use super::members::MissingMembers;
use super::{REST, TOTAL, size};
use crate::api::methods::USAGE;
use crate::error::Result;
use crate::proto::diagnostics::{Space, SpaceRow, UsageRequest, UsageResponse};
use crate::telemetry::key_names::{parse_prefix, shown};

/// How long a member may scan before the next is asked. Even a store that fills its quota is scanned far sooner; the timeout is for a
/// member whose disk has stalled.
const SCAN_TIMEOUT: Duration = Duration::from_secs(1800);

/// The space that the keys under a prefix take.
pub struct UsageReport {
    member: String,
    response: UsageResponse,
    /// The members that are down, or that failed to return a report.
    pub missing: MissingMembers,
}

impl UsageReport {
    /// Asks the members in turn until one answers, beginning with the one that has the newest revision. `prefix` is in the escaped form
    /// in which a report prints keys.
    ///
    /// # Errors
    /// `Refused`, with the reason for each member, if none has answered; the errors of [`Cluster::client`].
    pub async fn fetch(cluster: &Cluster, prefix: &str, depth: u32) -> Result<UsageReport> {
        let (mut members, mut missing) = cluster.connect_members().await?;
        members.sort_by_key(|member| Reverse(member.header.revision));

        let request = UsageRequest { prefix: parse_prefix(prefix).into(), depth };
        for member in members {
            match timeout(SCAN_TIMEOUT, member.call(USAGE, &request)).await.unwrap_or_else(|_| Err("no answer in time".into())) {
                Ok(response) => return Ok(UsageReport { member: member.name, response, missing }),
                Err(reason) => missing.push(member.name, reason),
            }
        }
        Err(missing.to_error())
    }

    fn total(&self) -> Space {
        self.response.total.unwrap_or_default()
    }

    /// The space of everything that is not in these rows.
    fn rest(&self, rows: &[SpaceRow]) -> Space {
        let mut rest = self.total();
        rows.iter().filter_map(|row| row.space).for_each(|space| rest.combine(&space, u64::saturating_sub));
        rest
    }

    /// `rows` with their names, followed by a row for everything else unless that row's `measure` is 0.
    fn with_rest(&self, rows: &[SpaceRow], measure: fn(&Space) -> u64) -> impl Iterator<Item = (String, Space)> {
        let rest = self.rest(rows);
        named(rows).chain((measure(&rest) > 0).then(|| (REST.into(), rest)))
    }

    /// The keys, current size, size of the history, and name of each prefix.
    pub fn prefixes(&self) -> Vec<[String; 4]> {
        let rows = self.with_rest(&self.response.prefixes, Space::bytes).chain([(TOTAL.into(), self.total())]);
        rows.map(|(name, space)| [space.keys.to_string(), size(space.current_bytes), size(space.history_bytes), name]).collect()
    }

    /// The current size and name of each of the largest keys.
    pub fn largest_keys(&self) -> Vec<[String; 2]> {
        self.with_rest(&self.response.largest_keys, |rest| rest.keys).map(|(name, space)| [size(space.current_bytes), name]).collect()
    }

    /// A row for each of the keys with the largest history: the number of its old revisions, their size, and the key.
    pub fn rewritten_keys(&self) -> Vec<[String; 3]> {
        let rows = self.with_rest(&self.response.rewritten_keys, |rest| rest.history_revisions);
        rows.map(|(name, space)| [space.history_revisions.to_string(), size(space.history_bytes), name]).collect()
    }

    /// The effect of a compaction, and the source and the precision of the report.
    pub fn summary(&self) -> String {
        let UsageResponse { revision, compactable_bytes, overlooked_bytes_max, .. } = self.response;
        let mut text = format!("A compaction at revision {revision} would free {}. Reported by {}.", size(compactable_bytes), self.member);
        if overlooked_bytes_max > 0 {
            text += &format!(
                "\nThere are too many prefixes or keys to rank all: those of up to {} may be in {REST}.",
                size(overlooked_bytes_max)
            );
        }
        text
    }

    /// The whole report, with exact numbers.
    pub fn to_json(&self) -> Value {
        let response = &self.response;
        let prefix = |(name, space): (String, Space)| {
            let mut row = figures(space);
            row["prefix"] = name.into();
            row
        };
        let large = |(key, space): (String, Space)| json!({ "key": key, "currentBytes": space.current_bytes });
        let rewritten = |(key, space): (String, Space)| {
            let Space { history_revisions, history_bytes, .. } = space;
            json!({ "key": key, "historyRevisions": history_revisions, "historyBytes": history_bytes })
        };

        json!({
            "member": self.member,
            "revision": response.revision,
            "total": figures(self.total()),
            "compactableBytes": response.compactable_bytes,
            "prefixes": fully_named(&response.prefixes).map(prefix).collect::<Value>(),
            "otherPrefixes": figures(self.rest(&response.prefixes)),
            "largestKeys": fully_named(&response.largest_keys).map(large).collect::<Value>(),
            "rewrittenKeys": fully_named(&response.rewritten_keys).map(rewritten).collect::<Value>(),
            "overlookedBytesMax": response.overlooked_bytes_max,
            "missing": self.missing.to_json(),
        })
    }
}

/// The rows for a table, in which long names are cut.
fn named(rows: &[SpaceRow]) -> impl Iterator<Item = (String, Space)> {
    rows.iter().map(|row| (shown(&row.name), row.space.unwrap_or_default()))
}

/// The rows for JSON, with uncut names.
fn fully_named(rows: &[SpaceRow]) -> impl Iterator<Item = (String, Space)> {
    rows.iter().map(|row| (row.whole_name.escape_ascii().to_string(), row.space.unwrap_or_default()))
}

fn figures(Space { keys, current_bytes, history_revisions, history_bytes }: Space) -> Value {
    json!({ "keys": keys, "currentBytes": current_bytes, "historyRevisions": history_revisions, "historyBytes": history_bytes })
}
