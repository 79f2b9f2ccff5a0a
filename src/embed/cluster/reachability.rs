//! The results of a node's polls of other nodes, for the rest of that node:
//! - whether `JOIN` is *vacant*, that is, leads to no node of this cluster;
//! - whether the servers refuse this node's token, or one of them runs a release that is too old;
//! - by how much to slow the polls in a large cluster.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::Duration;

use tokio::time::Instant;

use super::pace::Slowdown;
use crate::net::peer::release::TooOld;
use crate::util::sync::lock;

/// How long `JOIN` may lead to no node before that is a warning: enough for a listed node to restart.
const JOIN_VACANCY_MAX: Duration = Duration::from_secs(20);

#[derive(Default)]
pub(in crate::embed) struct Reachability {
    /// Since when no entry of `JOIN` has led to a node of this cluster.
    join_vacant_since: Mutex<Option<Instant>>,
    /// The servers that refuse this node's token, if they are a majority of the servers that answer.
    refusing_servers: Mutex<Vec<String>>,
    /// The refusals of the servers whose release is too old, by peer URL.
    old_servers: Mutex<BTreeMap<String, TooOld>>,
    slowdown: Mutex<Slowdown>,
}

impl Reachability {
    /// Records whether `JOIN` leads to no node, although the cluster can be reached.
    pub fn set_join_vacant(&self, is_vacant: bool) {
        let mut since = lock(&self.join_vacant_since);
        *since = is_vacant.then(|| since.unwrap_or_else(Instant::now));
    }

    pub fn join_warning(&self, join: &[String]) -> Option<String> {
        let is_lasting = lock(&self.join_vacant_since).is_some_and(|since| since.elapsed() >= JOIN_VACANCY_MAX);
        is_lasting.then(|| format!("no node of this cluster answers at JOIN ({}), so new nodes cannot join", join.join(", ")))
    }

    pub fn set_refusing_servers(&self, urls: Vec<String>) {
        let was_accepted = std::mem::replace(&mut *lock(&self.refusing_servers), urls).is_empty();
        if was_accepted && let Some(warning) = self.token_warning() {
            tracing::error!("{warning}");
        }
    }

    pub fn token_warning(&self) -> Option<String> {
        let urls = lock(&self.refusing_servers).join(", ");
        (!urls.is_empty())
            .then(|| format!("the servers at {urls} refuse this node's KV_TOKEN; restart it with the cluster's current token"))
    }

    pub fn set_old_servers(&self, refusals: BTreeMap<String, TooOld>) {
        *lock(&self.old_servers) = refusals;
    }

    /// The release of the server at this peer URL, if it is too old.
    pub fn old_release(&self, url: &str) -> Option<String> {
        lock(&self.old_servers).get(url)?.release.clone()
    }

    pub fn release_warning(&self) -> Option<String> {
        lock(&self.old_servers).values().next().map(ToString::to_string)
    }

    pub fn slowdown(&self) -> Slowdown {
        *lock(&self.slowdown)
    }

    pub fn set_slowdown(&self, slowdown: Slowdown) {
        *lock(&self.slowdown) = slowdown;
    }
}
