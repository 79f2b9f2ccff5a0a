//! Looks up and caches the DNS records of the names in `JOIN`. An *entry* of `JOIN` is a name or an address, with a port.
//!
//! A name with one address, or one per address family, is one machine, and is dialed by its name. A name with more addresses is a *pool*,
//! such as a headless Service or an autoscaling group, and each of its records counts as an entry of its own.
//!
//! # Invariants
//! - A failed lookup removes no record, and a record outlives its last appearance for a while, because some name servers answer with a
//!   different subset each time.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use futures_util::future::join_all;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use super::paxos::JOIN_MAX;
use crate::config::source_ip;

/// How long a record is kept after the last answer that contained it.
const RECORD_LIFETIME: Duration = Duration::from_secs(10);

/// The pause between two lookups of a name: `SEARCH_INTERVAL` while the node belongs to no cluster, and `INTERVAL` afterwards.
const SEARCH_INTERVAL: Duration = Duration::from_secs(1);
const INTERVAL: Duration = Duration::from_secs(10);

/// While the node belongs to no cluster, the pause grows by one [`SEARCH_INTERVAL`] per `RECORDS_PER_STEP` records in the answer.
const RECORDS_PER_STEP: usize = 20;

/// The records of each name, keyed by its entry, `name:port`.
#[derive(Clone, Debug, Default)]
pub(crate) struct Records(BTreeMap<String, Name>);

#[derive(Clone, Debug, Default)]
struct Name {
    /// The time at which each address was last in an answer. Beyond [`JOIN_MAX`] the highest addresses are dropped, so that all nodes keep
    /// the same addresses.
    addresses: BTreeMap<SocketAddr, Instant>,
    /// The error of the last lookup.
    error: Option<String>,
}

impl Name {
    /// The number of machines, if each has at most one address per family.
    fn machines(&self) -> usize {
        let ipv4 = self.addresses.keys().filter(|address| address.is_ipv4()).count();
        ipv4.max(self.addresses.len() - ipv4)
    }
}

fn is_name(entry: &str) -> bool {
    entry.parse::<SocketAddr>().is_err()
}

/// Removes the loopback addresses, unless there are no others. Many machines resolve their own name to a loopback address, which is useless
/// to other nodes.
fn drop_loopback<T>(addresses: &mut Vec<T>, is_loopback: impl Fn(&T) -> bool) {
    if !addresses.iter().all(&is_loopback) {
        addresses.retain(|address| !is_loopback(address));
    }
}

impl Records {
    /// Stores the outcome of a lookup.
    pub fn note(&mut self, now: Instant, entry: &str, answer: Result<Vec<SocketAddr>, String>) {
        let name = self.0.entry(entry.to_owned()).or_default();
        name.error = answer.as_ref().err().cloned();
        let Ok(mut addresses) = answer else { return };

        // A link-local address means something else on every machine.
        addresses.retain(|address| !matches!(address.ip(), IpAddr::V6(ip) if ip.is_unicast_link_local()));
        drop_loopback(&mut addresses, |address| address.ip().is_loopback());

        name.addresses.retain(|_, seen| now - *seen < RECORD_LIFETIME);
        name.addresses.extend(addresses.into_iter().map(|address| (address, now)));
        while name.addresses.len() > JOIN_MAX {
            name.addresses.pop_last();
        }
    }

    /// Whether each name among these entries has been looked up, successfully or not.
    pub fn has_looked_up(&self, entries: &[String]) -> bool {
        entries.iter().all(|entry| !is_name(entry) || self.0.contains_key(entry))
    }

    /// Whether any of these entries is a pool.
    pub fn has_pool(&self, entries: &[String]) -> bool {
        entries.iter().filter_map(|entry| self.0.get(entry)).any(|name| name.machines() > 1)
    }

    /// The entries, with each name that has records replaced by them, whether or not the name is a pool. Loopback addresses are left out,
    /// unless there is nothing else.
    pub fn expand(&self, entries: &[String]) -> BTreeSet<String> {
        let expand = |entry: &String| match self.0.get(entry).filter(|name| !name.addresses.is_empty()) {
            Some(name) => name.addresses.keys().map(SocketAddr::to_string).collect(),
            None => vec![entry.clone()],
        };
        let mut addresses: Vec<String> = entries.iter().flat_map(expand).collect();
        drop_loopback(&mut addresses, |address| address.parse::<SocketAddr>().is_ok_and(|address| address.ip().is_loopback()));
        addresses.into_iter().collect()
    }

    /// The records of the pools among these entries.
    pub fn of_pools(&self, entries: &[String]) -> Vec<String> {
        let pools = entries.iter().filter_map(|entry| self.0.get(entry)).filter(|name| name.machines() > 1);
        pools.flat_map(|name| name.addresses.keys().map(SocketAddr::to_string)).take(JOIN_MAX).collect()
    }

    /// The reason that an entry has no address yet; `None` if it has one.
    pub fn obstacle(&self, entry: &str) -> Option<String> {
        match self.0.get(entry) {
            Some(name) if name.addresses.is_empty() => Some(name.error.clone().unwrap_or_else(|| "the name has no address".into())),
            None if is_name(entry) => Some("the name is being resolved".into()),
            _ => None,
        }
    }
}

/// Whether an address is on one of this machine's interfaces. It is if the system would use the address itself as the source address to
/// reach it. A successful bind would prove nothing, because a host may allow binding to any address.
pub(crate) fn is_local(address: SocketAddr) -> bool {
    source_ip(address) == Some(address.ip())
}

/// Whether an entry is an address of this machine. Loopback addresses do not count, because they are used for several nodes on one machine.
pub(super) fn is_of_this_machine(address: &str) -> bool {
    #[cfg(feature = "simulation")]
    if crate::runtime::environment::is_simulated() {
        return false;
    }
    address.parse::<SocketAddr>().is_ok_and(|address| !address.ip().is_loopback() && is_local(address))
}

async fn look_up(entry: &str) -> Result<Vec<SocketAddr>, String> {
    #[cfg(feature = "simulation")]
    if let Some((name, Ok(port))) = entry.split_once(':').map(|(name, port)| (name, port.parse()))
        && let Some(lookup) = crate::net::channel::transport::simulated_lookup(name)
    {
        return Ok(lookup.await.map_err(|err| err.to_string())?.into_iter().map(|ip| SocketAddr::new(ip, port)).collect());
    }
    tokio::net::lookup_host(entry).await.map(Iterator::collect).map_err(|err| err.to_string())
}

/// Looks up the names among these entries once, and gives up after `limit`.
pub(crate) async fn resolve(entries: &[String], limit: Duration) -> Records {
    let names: Vec<&String> = entries.iter().filter(|entry| is_name(entry)).collect();
    let answers = join_all(names.iter().map(|name| tokio::time::timeout(limit, look_up(name)))).await;
    let mut records = Records::default();
    for (name, answer) in names.into_iter().zip(answers) {
        records.note(Instant::now(), name, answer.unwrap_or_else(|_| Err("the lookup timed out".into())));
    }
    records
}

/// Keeps the records of the names among these entries current. Each name has one lookup in flight at most, however slow the name server is.
pub(super) async fn follow(entries: &BTreeSet<String>, records: &watch::Sender<Records>, is_searching: impl Fn() -> bool) -> Infallible {
    let is_searching = &is_searching;
    let follow_name = |name: String| async move {
        loop {
            let answer = look_up(&name).await;
            // The cost of a lookup grows with its answer, and a larger pool also has more nodes making lookups, so pause for longer.
            let steps = answer.as_ref().map_or(0, |addresses| addresses.len().min(JOIN_MAX) / RECORDS_PER_STEP) as u32;
            records.send_modify(|records| records.note(Instant::now(), &name, answer));
            sleep(if is_searching() { SEARCH_INTERVAL * (1 + steps) } else { INTERVAL }).await;
        }
    };
    join_all(entries.iter().filter(|entry| is_name(entry)).cloned().map(follow_name)).await;
    std::future::pending().await
}

#[cfg(test)]
mod tests {
    use super::*;

    const NAME: &str = "store.test:7";

    fn answer(addresses: &[&str]) -> Result<Vec<SocketAddr>, String> {
        Ok(addresses.iter().map(|ip| SocketAddr::new(ip.parse().unwrap(), 7)).collect())
    }

    #[test]
    fn name_with_one_address_per_family_is_one_machine() {
        let entries = [NAME.to_owned(), "10.0.0.9:7".to_owned()];
        let mut records = Records::default();
        assert_eq!(entries.clone().map(|entry| records.obstacle(&entry).is_some()), [true, false]);
        records.note(Instant::now(), NAME, answer(&["10.0.0.1", "fd00::1", "fe80::1", "127.0.1.1"]));
        assert_eq!((records.has_pool(&entries), records.obstacle(NAME)), (false, None));
        records.note(Instant::now(), NAME, answer(&["10.0.0.2", "fd00::2"]));
        assert_eq!((records.has_pool(&entries), records.expand(&entries).len()), (true, 5));
    }

    #[test]
    fn record_expires_only_when_answers_lack_it() {
        let entries = [NAME.to_owned()];
        let start = Instant::now();
        let mut records = Records::default();
        records.note(start, NAME, answer(&["10.0.0.1", "10.0.0.2"]));
        records.note(start + 2 * RECORD_LIFETIME, NAME, Err("no name server".into()));
        assert_eq!(records.expand(&entries).len(), 2);
        records.note(start + 2 * RECORD_LIFETIME, NAME, answer(&["10.0.0.3"]));
        assert_eq!(records.expand(&entries), ["10.0.0.3:7".to_owned()].into());
        records.note(start, NAME, Ok((0..500).map(|host| SocketAddr::from(([10, 1, (host / 256) as u8, host as u8], 7))).collect()));
        assert_eq!(records.expand(&entries).len(), JOIN_MAX);
    }
}
