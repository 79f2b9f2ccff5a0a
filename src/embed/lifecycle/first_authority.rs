//! Creates the CA of a new cluster.

use std::time::Duration;

use crate::embed::bootstrap::paxos::Role;
use crate::embed::cluster::certificates;
use crate::embed::cluster::context::NodeContext;

/// The delay between successive servers' attempts to create the cluster's first CA, so that usually only one server creates it.
const CREATION_STAGGER: Duration = Duration::from_secs(2);

/// Creates the cluster's first CA, if this node is a voting server and does not receive a CA from another server in time. If several
/// servers create a CA concurrently, all keep the earliest one when they merge their copies of the cluster record.
pub(super) async fn create(node: &NodeContext) {
    if node.certificates.is_none() || node.role() == Role::Client || node.driver.promotion.is_some() {
        return;
    }

    let earlier = node.known().map_or(0, |known| known.servers.iter().filter(|server| server.node < node.me().node).count());
    tokio::time::sleep(CREATION_STAGGER * earlier as u32).await;

    // Generation 0 means that there is no CA yet.
    if node.record.get(|record| record.generation()) == 0 {
        node.log_failure("create the cluster's CA", certificates::add_authority(&node.record, Duration::ZERO).await);
        node.apply_record();
    }
}
