//! The addresses behind the names of endpoints.
//!
//! One name may stand for all members, as a headless service does. A member that hangs or has no leader still accepts connections, so the
//! client treats each address of such a name as a [`Destination`] of its own, and fails over between them as between endpoints.
//!
//! # Invariants
//! - Each connection looks its name up again. Nothing else does, so the client knows a name's addresses from its first connection on.
//! - A destination's address is only tried first. If it accepts no TCP connection, or is gone from the name, the others follow. So a
//!   server that lacks IPv6 is reached as quickly as without destinations.

use std::collections::BTreeMap;
use std::fmt;
use std::net::IpAddr;
use std::sync::{Arc, Mutex};

use crate::config::Url;
use crate::net::channel::AddressOrder;
use crate::util::sync::lock;

/// Maximum destinations of one name. Further addresses are used only if none of these accepts a connection.
const ADDRESSES_MAX: usize = 16;

/// An endpoint, or one of its addresses if it has several.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Destination {
    pub url: Url,
    pub address: Option<IpAddr>,
}

impl From<Url> for Destination {
    fn from(url: Url) -> Self {
        Destination { url, address: None }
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

    /// Gives a destination the address that it was tried at, if its name has turned out to have several.
    pub fn complete(&self, destination: Destination) -> Destination {
        if destination.address.is_some() { destination } else { self.destinations(&destination.url).swap_remove(0) }
    }

    /// Forgets all other endpoints.
    pub fn retain(&self, urls: &[Url]) {
        lock(&self.0).retain(|url, _| urls.contains(url));
    }

    /// Records the lookups of a connection, and puts the destination's address first.
    pub fn order_for(&self, destination: &Destination) -> AddressOrder {
        let book = self.clone();
        let destination = destination.clone();
        Arc::new(move |found| {
            // A name server may rotate its records, but the turns of the destinations must not change.
            let mut names = lock(&book.0);
            let known = names.entry(destination.url.clone()).or_default();
            known.retain(|ip| found.contains(ip));
            for ip in found {
                if !known.contains(&ip) {
                    known.push(ip);
                }
            }

            let mut ordered = known.clone();
            ordered.rotate_left(known.iter().position(|ip| Some(*ip) == destination.address).unwrap_or(0));
            ordered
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

        assert_eq!(look_up(None, &[a, b, c, a]), [b, a, c]);
        assert_eq!(book.complete(at(None)), at(Some(b)));
        assert_eq!(look_up(Some(a), &[c, b, a]), [a, c, b]);

        assert_eq!(look_up(Some(a), &[d, c, b]), [b, c, d]);
        assert_eq!(book.destinations(&url), [b, c, d].map(Some).map(at));
    }
}
