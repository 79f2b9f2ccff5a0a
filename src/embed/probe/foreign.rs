//! Reports nodes of another cluster at addresses where this node expects nodes of its own cluster. The [prober](super::nodes) finds them.
//!
//! Two clusters with one JOIN list are a mistake. Either one cluster was restored while the other still runs, or the lists differed once.
//! This module only reports the other cluster; `exchange::foreign` decides whether one cluster joins the other or stops its writes. Each
//! node, whatever its role, warns in the log, and lists the foreign nodes in its [health](crate::embed::Node::health_json) for as long as
//! they answer:
//!
//! ```text
//! "foreign_clusters": [{ "address": "http://10.0.0.2:5707", "cluster": "30c2..." }]
//! ```

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::Instant;

/// Minimum time between two warnings about the same node.
const WARN_INTERVAL: Duration = Duration::from_secs(600);

/// A node of another cluster.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::embed) struct ForeignCluster {
    /// The peer URL at which the node answers.
    pub address: String,
    pub cluster: u128,
}

impl ForeignCluster {
    pub fn to_json(&self) -> serde_json::Value {
        serde_json::json!({ "address": self.address, "cluster": format!("{:032x}", self.cluster) })
    }
}

/// When each foreign node was last logged. Bounded by the number of probed addresses.
#[derive(Default)]
pub(super) struct ForeignClusterLog(BTreeMap<ForeignCluster, Instant>);

impl ForeignClusterLog {
    /// Logs the nodes that were not logged recently. `ours` is the cluster of this node.
    pub fn warn(&mut self, ours: u128, found: &[ForeignCluster], now: Instant) {
        for ForeignCluster { address, cluster } in self.due(found, now) {
            tracing::warn!(
                %address, ours = %format_args!("{ours:032x}"), theirs = %format_args!("{cluster:032x}"),
                "a node of another cluster responds at one of this cluster's addresses; no action was taken: remove the address from JOIN, \
                 or let the node join this cluster by moving its data directory away, which may hold the only copy of its data"
            );
        }
    }

    fn due<'a>(&mut self, found: &'a [ForeignCluster], now: Instant) -> Vec<&'a ForeignCluster> {
        self.0.retain(|_, at| now.saturating_duration_since(*at) < WARN_INTERVAL);
        let due: Vec<&ForeignCluster> = found.iter().filter(|one| !self.0.contains_key(one)).collect();
        self.0.extend(due.iter().map(|one| ((*one).clone(), now)));
        due
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn foreign_cluster_warning_is_rate_limited() {
        let one = |address: &str, cluster| ForeignCluster { address: address.into(), cluster };
        let a = one("a", 7);
        let b = one("b", 7);
        let c = one("a", 8);
        let mut log = ForeignClusterLog::default();
        let now = Instant::now();
        assert_eq!(log.due(&[a.clone(), b.clone()], now), [&a, &b]);
        assert!(log.due(&[a.clone(), b.clone()], now + WARN_INTERVAL / 2).is_empty());
        assert_eq!(log.due(&[c.clone(), b.clone()], now + WARN_INTERVAL / 2), [&c], "a new cluster at the address is logged");
        assert_eq!(log.due(&[a.clone(), b.clone()], now + WARN_INTERVAL), [&a, &b]);
        assert_eq!(a.to_json()["cluster"], "00000000000000000000000000000007");
    }
}
