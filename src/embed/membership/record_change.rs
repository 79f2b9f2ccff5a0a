//! Changes of the cluster record that an operator waits for. The record (the CA, the removed nodes and the like) is not in the Raft log. It
//! spreads through the nodes' polls, in which each node reports a digest of its stored copy.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use crate::embed::cluster::context::NodeContext;
use crate::embed::cluster::roster::Contact;
use crate::error::{Error, Result};
use crate::proto::node::Record;

/// How long a change of the record may take to reach a majority of the servers, and how often that is checked.
const SPREAD_TIMEOUT: Duration = Duration::from_secs(10);
const SPREAD_POLL: Duration = Duration::from_millis(100);

/// Changes the record, and waits until a majority of the servers has stored it.
///
/// # Errors
/// `OutcomeUnknown` if that takes too long. The change keeps spreading.
pub(super) async fn change_record(node: &NodeContext, change: impl FnOnce(&mut Record)) -> Result<()> {
    node.record.update(change).await?;
    node.apply_record();

    let deadline = Instant::now() + SPREAD_TIMEOUT;
    loop {
        let servers = node.known().ok_or(Error::Stopped)?.servers;
        let digest = node.record.digest();
        let has_stored = |contact: Contact| digest.is_reported(&contact.report);
        let stored = servers.iter().filter(|server| server.node == node.me().node || node.roster.get(server.node).is_some_and(has_stored));
        if 2 * stored.count() > servers.len() {
            return Ok(());
        }

        if Instant::now() >= deadline {
            return Err(Error::OutcomeUnknown("one server has stored the change, but a majority has not confirmed it".into()));
        }
        sleep(SPREAD_POLL).await;
    }
}
