//! The addresses behind the names of endpoints.
//!
//! One name may stand for all members, as a headless service does. A member that hangs or has no leader still accepts connections. So the
//! client treats each address of such a name as a [`Destination`] of its own. It fails over between destinations as it does between
//! endpoints.
//!
//! # Invariants
//! - Each new connection resolves its name. The client makes no other lookup, so a name's addresses are unknown until the first connection
//!   to it. Only the binary's commands look a name up in advance, with `Destination::all_of`.
//! - A connection goes to its destination's address. If the name no longer has that address, it goes to the name's first address.
//! - If connecting fails, the client tries the name's addresses of the other IP version. A server without IPv6 is thus reached without
//!   waiting for a failover. The client also tries the addresses beyond `ADDRESSES_MAX`, which are not destinations themselves.

use std::collections::BTreeMap;
use std::fmt;
use std::net::IpAddr;
use std::sync::{Arc, Mutex};

use crate::config::Url;
use crate::net::channel::AddressOrder;
use crate::util::sync::lock;

/// Maximum destinations of one name. Further addresses are a fallback for each of them.
const ADDRESSES_MAX: usize = 16;

/// An endpoint, or one of its addresses if it has several.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Destination {
    pub url: Url,
    /// `None` for the endpoint as a whole. A connection then goes to the name's first address.
    pub address: Option<IpAddr>,
}

impl From<Url> for Destination {
    fn from(url: Url) -> Self {
        Destination { url, address: None }
    }
}

impl Destination {
    /// Looks up the destinations of an endpoint. If the lookup fails, the result is the bare URL; connecting to it reports the error.
    #[cfg(feature = "cli")]
    pub async fn all_of(url: &Url) -> Vec<Destination> {
        let book = AddressBook::default();
        if url.socket_path().is_none()
            && let Ok(found) = tokio::net::lookup_host((url.server_name(), 0)).await
        {
            // Run the callback only to record the addresses in the book.
            book.order_for(&url.clone().into())(found.map(|address| address.ip()).collect());
        }
        book.destinations(url)
    }

    /// Returns the callback of `AddressBook::order_for` for a single connection, which shares no book with others.
    #[cfg(feature = "cli")]
    pub fn address_order(&self) -> AddressOrder {
        AddressBook::default().order_for(self)
    }
}

impl fmt::Display for Destination {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.address {
            Some(address) => write!(f, "{} at {address}", self.url),
            None => self.url.fmt(f),
        }
    }
}

/// The addresses of each name at its last lookup, in the order in which they first appeared. Clones share them.
#[derive(Clone, Default)]
pub(super) struct AddressBook(Arc<Mutex<BTreeMap<Url, Vec<IpAddr>>>>);

impl AddressBook {
    /// The destinations of an endpoint. There is at least one.
    pub fn destinations(&self, url: &Url) -> Vec<Destination> {
        match lock(&self.0).get(url).map(Vec::as_slice) {
            None | Some([] | [_]) => vec![url.clone().into()],
            Some(addresses) => {
                addresses.iter().take(ADDRESSES_MAX).map(|ip| Destination { url: url.clone(), address: Some(*ip) }).collect()
            }
        }
    }

    /// The destinations of several endpoints. The first address of every endpoint comes before any second address, because the addresses
    /// of one endpoint may all lead to the same server.
    pub fn interleaved(&self, urls: &[Url]) -> Vec<Destination> {
        let mut ranked: Vec<_> = urls.iter().flat_map(|url| self.destinations(url).into_iter().enumerate()).collect();
        ranked.sort_by_key(|(rank, _)| *rank);
        ranked.into_iter().map(|(_, destination)| destination).collect()
    }

    /// The destination that a connection to `destination` leads to, after the last lookup: itself, or else the first of its endpoint.
    pub fn resolve(&self, destination: Destination) -> Destination {
        let mut current = self.destinations(&destination.url);
        if current.contains(&destination) { destination } else { current.swap_remove(0) }
    }

    /// Forgets the addresses of all endpoints except `urls`.
    pub fn retain(&self, urls: &[Url]) {
        lock(&self.0).retain(|url, _| urls.contains(url));
    }

    /// Returns the callback that a connection runs after each lookup. The callback records the addresses that were found, and returns those
    /// to try: the destination's own, and then its fallbacks.
    pub fn order_for(&self, destination: &Destination) -> AddressOrder {
        let book = self.clone();
        let destination = destination.clone();
        Arc::new(move |found| {
            // A name server may rotate its records, but the order of failover must not change. So keep the known addresses in their order,
            // and append the new ones.
            let mut names = lock(&book.0);
            let known = names.entry(destination.url.clone()).or_default();
            known.retain(|ip| found.contains(ip));
            for ip in found {
                if !known.contains(&ip) {
                    known.push(ip);
                }
            }

            // Start with the destination's address if the name still has it, and otherwise with the name's first address.
            let Some(own) = destination.address.filter(|ip| known.contains(ip)).or(known.first().copied()) else { return Vec::new() };
            let fallbacks = known.iter().enumerate().filter(|(rank, ip)| ip.is_ipv4() != own.is_ipv4() || *rank >= ADDRESSES_MAX);
            std::iter::once(own).chain(fallbacks.map(|(_, ip)| *ip)).collect()
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn destinations_follow_the_records_but_not_their_order() {
        let [a, b, c, d] = [1, 2, 3, 4].map(|host| IpAddr::from([127, 0, 0, host]));
        let url: Url = "http://store:2379".parse().unwrap();
        let book = AddressBook::default();
        let at = |address| Destination { url: url.clone(), address };
        let look_up = |address, found: &[IpAddr]| book.order_for(&at(address))(found.to_vec());

        assert_eq!(look_up(None, &[b]), [b]);
        assert_eq!(book.destinations(&url), [at(None)]);

        assert_eq!(look_up(None, &[a, b, c, a]), [b]);
        assert_eq!(book.resolve(at(None)), at(Some(b)));
        assert_eq!(look_up(Some(a), &[c, b, a]), [a]);

        assert_eq!(look_up(Some(a), &[d, c, b]), [b]);
        assert_eq!(book.resolve(at(Some(a))), at(Some(b)));
        assert_eq!(book.destinations(&url), [b, c, d].map(Some).map(at));
    }

    #[test]
    fn both_addresses_of_one_server_do_not_delay_the_next_server() {
        let urls = ["http://first:2379", "http://second:2379"].map(|url| url.parse::<Url>().unwrap());
        let found: Vec<IpAddr> = vec!["::1".parse().unwrap(), "127.0.0.1".parse().unwrap()];
        let book = AddressBook::default();
        for url in &urls {
            assert_eq!(book.order_for(&url.clone().into())(found.clone()), found);
        }

        let turns: Vec<_> = book.interleaved(&urls).into_iter().map(|destination| destination.url).collect();
        assert_eq!(turns, [urls.clone(), urls].concat());
    }
}
