//! Asks the other nodes before a server starts from a directory that may be a copy.

use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::{sleep, timeout};

use super::copies::{HOLDER_TIMEOUT, twin_at};
use super::{absorb, announcement};
use crate::embed::bootstrap::client::REQUEST_TIMEOUT;
use crate::embed::bootstrap::paxos::Role;
use crate::embed::cluster::context::NodeContext;
use crate::embed::cluster::identity::Run;
use crate::embed::config::EmbedConfig;

/// How long a server that has moved waits for the other nodes before it starts, and how often it asks them.
const CHECK_TIMEOUT: Duration = Duration::from_secs(3);
const CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// Asks this node's previous address, the servers and `JOIN` whether this node is a copy, if it is a server that has moved. If it is a
/// copy, a departure is recorded.
pub(in crate::embed) async fn run(node: &NodeContext, config: &EmbedConfig) {
    // A name, or an address that is forwarded, may lead to another machine.
    let is_indirect = config.advertise_name.is_some() || config.listen_ip.is_some();
    let own = Run { who: node.me(), session: node.driver.session };
    if node.role() == Role::Server && is_indirect && twin_at(node, &own.who.peer_url, own).await.is_some() {
        node.identity.set_url_taken();
    }

    if let Some(known) = node.known().filter(|_| node.report().is_checking) {
        let mut urls: Vec<String> = known.servers.iter().map(|server| server.peer_url.clone()).collect();
        let mut records = node.driver.records.clone();
        let _ = timeout(HOLDER_TIMEOUT, records.wait_for(|records| records.has_looked_up(&node.join))).await;
        urls.extend(node.join_urls());
        // A refused connection proves nothing: another copy closes its port while its server starts.
        let poll = async |url: String| loop {
            let (request, extension) = announcement(node, &known);
            if let Ok(reply) = node.client(url.clone()).exchange(REQUEST_TIMEOUT, None, &request, extension).await {
                absorb(node, &reply).await;
                if reply.response.who() != node.me().node {
                    return;
                }
            }
            sleep(CHECK_INTERVAL).await;
        };
        let mut departure = node.departure.subscribe();
        tokio::select! {
            _ = timeout(CHECK_TIMEOUT, join_all(urls.into_iter().map(poll))) => {}
            _ = departure.wait_for(Option::is_some) => {}
        }
    }
    // A copy keeps reporting that it is checking, so that no other copy yields to it.
    if node.departure.borrow().is_none() {
        node.identity.set_checked();
    }
}
