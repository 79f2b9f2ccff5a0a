//! Blocks this cluster's writes while a node of an older cluster without a quorum is heard from. Pure logic, with the time as an
//! argument.
//!
//! A server of an older cluster with the same `JOIN` (the configured list of nodes) may be the last survivor of the real store, and a
//! client may be waiting for servers whose disks are late. Either may also be a machine that was forgotten. This cluster cannot tell, so it
//! refuses writes only while it keeps hearing from that node. Such a temporary block is a *claim*; it is unrelated to a successor's claim
//! in a [recovery](crate::recovery). Nodes pass claims on in their reports, because the old node may reach only some of them.
//!
//! An older cluster with a quorum makes no claim. It is stored in the [cluster record](super::record), and its block does not expire. An
//! operator ends either kind of block by *dismissing* the older cluster with `quorate node resume`.
//!
//! # Invariants
//! - Passing a claim on shortens it, so nodes cannot keep it alive among themselves.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::Duration;

use tokio::time::Instant;

use super::record::CLUSTERS_MAX;
use crate::embed::bootstrap::client::REQUEST_TIMEOUT;
use crate::embed::bootstrap::wire;
use crate::proto::node::Claim;
use crate::util::sync::lock;

/// How long a claim outlasts the last message of the older cluster's node.
const LIFETIME: Duration = Duration::from_secs(30);

/// The expiry of each claim, by cluster id. While there are [`CLUSTERS_MAX`] claims, those of further clusters are ignored.
#[derive(Default)]
pub(in crate::embed) struct Claims(Mutex<BTreeMap<u128, Instant>>);

impl Claims {
    /// Records a message from a node of an older cluster.
    pub fn renew(&self, now: Instant, cluster: u128) {
        self.extend(now, cluster, LIFETIME);
    }

    /// Called when this node's server starts. Assumes that the `claimants`, the clusters that have made claims before, are still running,
    /// until they have had time to poll this node. A presumed claim does not spread to other nodes: it lasts for [`REQUEST_TIMEOUT`], and
    /// [`merge`](Self::merge) subtracts that much.
    pub fn presume(&self, now: Instant, claimants: &[bytes::Bytes]) {
        for cluster in claimants.iter().filter_map(|cluster| wire::from_id(cluster)) {
            self.extend(now, cluster, REQUEST_TIMEOUT);
        }
    }

    /// Records the claims that another node of this cluster has reported.
    pub fn merge(&self, now: Instant, claims: &[Claim]) {
        for claim in claims {
            if let Some(cluster) = wire::from_id(&claim.cluster) {
                // The report may have been in transit for as long as a request can take.
                let reported = Duration::from_millis(claim.remaining_ms).min(LIFETIME);
                self.extend(now, cluster, reported.saturating_sub(REQUEST_TIMEOUT));
            }
        }
    }

    fn extend(&self, now: Instant, cluster: u128, remaining: Duration) {
        let mut claims = lock(&self.0);
        claims.retain(|_, expiry| *expiry > now);
        if claims.len() < CLUSTERS_MAX || claims.contains_key(&cluster) {
            let expiry = claims.entry(cluster).or_insert(now);
            *expiry = (now + remaining).max(*expiry);
        }
    }

    /// The claims that have not expired.
    pub fn current(&self, now: Instant) -> Vec<Claim> {
        let claims = lock(&self.0);
        let current = claims.iter().filter(|(_, expiry)| **expiry > now);
        current.map(|(cluster, expiry)| Claim { cluster: wire::id(*cluster), remaining_ms: (*expiry - now).as_millis() as u64 }).collect()
    }

    /// The reason that this cluster refuses writes, if there is an unexpired claim of a cluster that is not `dismissed`.
    pub fn read_only_reason(&self, now: Instant, dismissed: &[bytes::Bytes]) -> Option<String> {
        let claim = self.current(now).into_iter().find(|claim| !dismissed.contains(&claim.cluster))?;
        Some(format!(
            "a node of the older cluster {:032x} has the same JOIN list, and no quorum. If that cluster has the data that counts, stop \
             this cluster's nodes, and mount their disks or recover it (docs/recovery.md); otherwise stop that node, or run \
             `quorate node resume`",
            wire::from_id(&claim.cluster)?
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn claim_spreads_and_expires_although_nodes_repeat_it() {
        let start = Instant::now();
        let [first, second] = [Claims::default(), Claims::default()];
        first.renew(start, 7);
        second.merge(start, &first.current(start));
        assert!(second.read_only_reason(start, &[]).is_some());
        assert_eq!(second.read_only_reason(start, &[wire::id(7)]), None);

        for sent in (0..LIFETIME.as_secs()).map(|seconds| start + Duration::from_secs(seconds)) {
            let arrived = sent + Duration::from_secs(1);
            first.merge(arrived, &second.current(sent));
            second.merge(arrived, &first.current(sent));
        }
        assert_eq!(first.current(start + LIFETIME), []);
        assert_eq!(second.current(start + LIFETIME), []);
    }

    #[test]
    fn presumed_claim_stops_only_the_server_that_starts() {
        let now = Instant::now();
        let [starting, other] = [Claims::default(), Claims::default()];
        starting.presume(now, &[wire::id(7)]);
        other.merge(now, &starting.current(now));
        assert!(starting.read_only_reason(now, &[]).is_some());
        assert_eq!(other.read_only_reason(now, &[]), None);
    }
}
