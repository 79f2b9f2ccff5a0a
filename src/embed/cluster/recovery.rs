//! A node's part in a [recovery](crate::embed::recovery): its pledge, the sources that it has offered, and the order that it works on.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::sync::Notify;
use tokio::time::Instant;

use crate::backup::RestorePoint;
use crate::embed::bootstrap::paxos::NodeId;
use crate::embed::config::EmbedConfig;
use crate::error::Result;
use crate::member::membership::promotion::{ineligible, reason};
use crate::proto::node::{LogEnd, Source};
use crate::util::sync::lock;

/// How long a pledge binds a node. It covers the time from an operator's choice until the chosen node is at work, and is the delay before
/// another node can be chosen.
const PLEDGE_LIFETIME: Duration = Duration::from_secs(30);

/// A source, with the paths that only its own node needs.
#[derive(Clone, Debug)]
pub(in crate::embed) struct Offer {
    pub source: Source,
    /// A server's directory, or a backup.
    pub path: PathBuf,
    /// The server's log, unless it is in `path`.
    pub wal_dir: Option<PathBuf>,
    /// For a backup: the end of the shipped log that continues it.
    pub point: Option<RestorePoint>,
}

/// An accepted order to rebuild the cluster.
pub(in crate::embed) struct Order {
    pub offer: Offer,
    /// The number of servers that the new cluster is to have.
    pub servers: u32,
}

pub(in crate::embed) struct RecoveryState {
    /// The node's settings, which say where its data and its backups are.
    pub config: EmbedConfig,
    /// Held while the backup store is read, so that a store that hangs blocks only one thread.
    pub listing: Arc<tokio::sync::Mutex<()>>,
    state: Mutex<State>,
    ordered: Notify,
}

#[derive(Default)]
struct State {
    /// The node whose recovery this node supports, and the end of that pledge.
    pledge: Option<(NodeId, Instant)>,
    /// The sources in the last survey. An order can name only one of them.
    offers: Vec<Offer>,
    order: Option<Order>,
    is_rebuilding: bool,
    /// The reason that the last order has failed.
    failure: String,
    /// The real ends of the sources that turned out to be damaged, by name; `None` for one without usable data.
    damaged: BTreeMap<String, Option<LogEnd>>,
}

impl RecoveryState {
    pub fn new(config: &EmbedConfig) -> RecoveryState {
        RecoveryState { config: config.clone(), listing: Arc::default(), state: Mutex::default(), ordered: Notify::new() }
    }

    /// Promises to support only the recovery at `chosen`.
    ///
    /// # Errors
    /// `Busy` while a pledge to another node lasts.
    pub fn pledge(&self, chosen: NodeId) -> Result<()> {
        let now = Instant::now();
        let mut state = lock(&self.state);
        if let Some((other, end)) = state.pledge
            && other != chosen
            && now < end
        {
            return Err(ineligible(reason::BUSY, format!("another recovery has chosen node {other}")));
        }
        state.pledge = Some((chosen, now + PLEDGE_LIFETIME));
        Ok(())
    }

    /// The damaged sources, each with its real end.
    pub fn damaged(&self) -> BTreeMap<String, Option<LogEnd>> {
        lock(&self.state).damaged.clone()
    }

    pub fn record_damage(&self, name: &str, end: Option<LogEnd>) {
        lock(&self.state).damaged.insert(name.to_owned(), end);
    }

    pub fn set_offers(&self, offers: Vec<Offer>) {
        lock(&self.state).offers = offers;
    }

    /// Accepts an order to rebuild the cluster from an offered source. A repeated order has no further effect.
    ///
    /// # Errors
    /// `Busy` if the last survey had no such source.
    pub fn accept(&self, source: &str, servers: u32) -> Result<()> {
        let mut state = lock(&self.state);
        if state.is_rebuilding {
            return Ok(());
        }

        let offer = state.offers.iter().find(|offer| offer.source.name == source).cloned();
        let offer = offer.ok_or_else(|| ineligible(reason::BUSY, format!("this node no longer offers {source:?}")))?;
        state.order = Some(Order { offer, servers });
        state.is_rebuilding = true;
        state.failure.clear();
        self.ordered.notify_one();
        Ok(())
    }

    /// Waits for an order. Cancel safe.
    pub async fn next_order(&self) -> Order {
        loop {
            if let Some(order) = lock(&self.state).order.take() {
                return order;
            }
            self.ordered.notified().await;
        }
    }

    pub fn record_failure(&self, failure: String) {
        let mut state = lock(&self.state);
        state.is_rebuilding = false;
        state.failure = failure;
    }

    /// Whether this node works on an order, and the reason that the last one has failed, which is empty if none has.
    pub fn progress(&self) -> (bool, String) {
        let state = lock(&self.state);
        (state.is_rebuilding, state.failure.clone())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn pledge_excludes_other_nodes_until_it_expires() {
        let state = RecoveryState::new(&EmbedConfig::default());
        state.pledge(NodeId(1)).unwrap();
        state.pledge(NodeId(1)).unwrap();
        assert!(state.pledge(NodeId(2)).is_err());

        tokio::time::sleep(PLEDGE_LIFETIME).await;
        state.pledge(NodeId(2)).unwrap();
    }

    #[tokio::test]
    async fn order_names_an_offer_and_is_taken_once() {
        let state = RecoveryState::new(&EmbedConfig::default());
        let source = Source { name: "server".into(), ..Source::default() };
        state.set_offers(vec![Offer { source, path: "data/server".into(), wal_dir: None, point: None }]);
        assert!(state.accept("/etc", 3).is_err());

        state.accept("server", 3).unwrap();
        assert_eq!(state.next_order().await.servers, 3);
        state.accept("server", 3).unwrap();
        assert!(lock(&state.state).order.is_none());
    }
}
