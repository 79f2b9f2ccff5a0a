//! Checks that a peer connects from an address that its certificate is issued for, by etcd's rules.
//!
//! | the certificate has | the address must |
//! |---|---|
//! | no hosts | meet no requirement |
//! | addresses | be one of them |
//! | a name | be an address that the name resolves to, or reverse-resolve to that name |
//! | a wildcard, `*.example.org` | reverse-resolve to a name that ends in `.example.org` |
//!
//! If the certificate has several hosts, the address must match one of them.
//!
//! Unlike in etcd, the search domains apply to a wildcard as they do to a name: `*.members.svc` covers `a.members.svc.cluster.local` in a
//! pod. Clusters of 0.1.8 depend on that.
//!
//! # Invariants
//! - All lookups run concurrently, and the first match wins. Together they take at most [`LOOKUP_TIMEOUT`].
//! - A blocking thread is used only for a name that DNS cannot resolve, to query the system's other sources, such as mDNS. Only one of
//!   these lookups runs at a time.
//! - While the name server does not answer, an address's last match remains valid. A DNS outage therefore does not keep members from
//!   reconnecting.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, ToSocketAddrs};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::future::{BoxFuture, FutureExt};
use futures_util::stream::FuturesUnordered;
use tokio::time::timeout;

use super::certificate::Hosts;
use crate::net::dns::{Resolver, normalized};
use crate::util::sync::lock;

/// Timeout for all lookups of one check.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(5);

/// The timeout if there is an earlier match to fall back on. It is well below the time that a member allows for a connection.
const REFRESH_TIMEOUT: Duration = Duration::from_millis(250);

/// Maximum names per certificate that are resolved to addresses. Further names can match only through the reverse lookup of the address.
const NAMES_MAX: usize = 64;

/// Maximum addresses whose last match is remembered. Beyond it, an arbitrary entry is evicted.
const MATCHES_MAX: usize = 1024;

#[derive(Default)]
pub(super) struct PeerAddresses {
    /// The name by which each address last matched.
    matches: Mutex<BTreeMap<IpAddr, String>>,
    /// Held by the thread that is in `getaddrinfo`.
    system_lookup: Arc<tokio::sync::Mutex<()>>,
}

impl PeerAddresses {
    /// # Errors
    /// etcd's error message, if the address does not match the certificate.
    pub async fn check(&self, hosts: Hosts, ip: IpAddr, resolver: impl FnOnce() -> Resolver) -> Result<(), String> {
        let Hosts { names, addresses } = hosts;
        if (names.is_empty() && addresses.is_empty()) || addresses.contains(&ip) {
            return Ok(());
        }
        if names.is_empty() {
            let valid: Vec<String> = addresses.iter().map(IpAddr::to_string).collect();
            return Err(format!("x509: certificate is valid for {}, not {ip}", valid.join(", ")));
        }

        // An earlier match still counts unless DNS answers that it no longer holds. A timeout or an error keeps it, so that an outage of
        // DNS does not lock peers out.
        let resolver = resolver();
        let last = lock(&self.matches).get(&ip).filter(|name| names.contains(name)).cloned();
        if let Some(last) = last {
            // The outer `Ok` means no timeout, the inner `Ok` means no failed lookup, and `None` means no match.
            if !matches!(timeout(REFRESH_TIMEOUT, self.find_match(&[last], ip, &resolver)).await, Ok(Ok(None))) {
                return Ok(());
            }
            lock(&self.matches).remove(&ip);
        }

        let found = timeout(LOOKUP_TIMEOUT, self.find_match(&names, ip, &resolver)).await;
        let mismatch = format!("tls: \"{ip}\" does not match any of DNSNames {names:?}");
        let mut matches = lock(&self.matches);
        match found.unwrap_or_else(|elapsed| Err(elapsed.into())) {
            Ok(Some(name)) => {
                if matches.len() >= MATCHES_MAX {
                    matches.pop_first();
                }
                matches.insert(ip, name);
                Ok(())
            }
            Ok(None) => Err(mismatch),
            Err(err) => Err(format!("{mismatch} ({err})")),
        }
    }

    /// Whether `name` resolves to `ip`. If DNS finds no address, the system's other sources are asked too, through `getaddrinfo`. That is
    /// done only if `resolver` has the system's configuration (`is_system`).
    async fn has_address(&self, name: &str, ip: IpAddr, resolver: &Resolver) -> io::Result<bool> {
        let found = resolver.addresses_in_family(name, ip.is_ipv4()).await;
        if resolver.is_system && !found.as_ref().is_ok_and(|found| !found.is_empty()) {
            let turn = self.system_lookup.clone().lock_owned().await;
            let name = name.to_owned();
            let lookup = tokio::task::spawn_blocking(move || {
                let _turn = turn;
                (name, 0).to_socket_addrs().is_ok_and(|mut found| found.any(|found| found.ip() == ip))
            });
            if lookup.await.unwrap_or(false) {
                return Ok(true);
            }
        }
        Ok(found?.contains(&ip))
    }

    /// One of `names` that matches the address: whichever the lookups confirm first. An error means that no name matched and at least one
    /// lookup failed.
    async fn find_match(&self, names: &[String], ip: IpAddr, resolver: &Resolver) -> io::Result<Option<String>> {
        let mut lookups: FuturesUnordered<BoxFuture<'_, io::Result<Option<&String>>>> = FuturesUnordered::new();

        // One reverse lookup yields the address's own names, and the first of the certificate's `names` that covers one of them matches. A
        // wildcard is also compared with each own name without its search domain (`spellings`).
        let covers = |name: &str, own: &String| match normalized(name) {
            wildcard if wildcard.starts_with("*.") => resolver.spellings(own).any(|spelling| spelling.ends_with(&wildcard[1..])),
            name => name == *own,
        };
        let reverse = resolver
            .names(ip)
            .map(move |answer| answer.map(|own_names| names.iter().find(|name| own_names.iter().any(|own| covers(name, own)))));
        lookups.push(reverse.boxed());
        // Each name that is not a wildcard is also resolved forward.
        for name in names.iter().filter(|name| !name.starts_with("*.")).take(NAMES_MAX) {
            lookups.push(self.has_address(name, ip, resolver).map(move |found| Ok(found?.then_some(name))).boxed());
        }

        let mut outcome = Ok(None);
        while let Some(found) = lookups.next().await {
            match found {
                Ok(Some(name)) => return Ok(Some(name.clone())),
                Ok(None) => {}
                Err(err) => outcome = Err(err),
            }
        }
        outcome
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::net::dns::tests::{Behavior, NameServer, resolver};

    async fn check_names(peers: &PeerAddresses, server: &NameServer, names: &[&str], last: u8) -> Result<(), String> {
        let hosts = Hosts { names: names.iter().map(|name| name.to_string()).collect(), addresses: Vec::new() };
        peers.check(hosts, [10, 0, 0, last].into(), || resolver("10.0.0.9 nine\n", &[server])).await
    }

    #[tokio::test]
    async fn address_must_match_a_name() {
        let server = NameServer::start(Behavior::default()).await;
        let peers = PeerAddresses::default();
        let check = async |names: &[&str], last| check_names(&peers, &server, names, last).await;
        assert_eq!(check(&["other", "m1.peers.test"], 1).await, Ok(()));
        assert_eq!(check(&["*.peers"], 2).await, Ok(()));
        assert_eq!(check(&["*.test"], 2).await, Ok(()));
        for (name, last) in [("m1.peers.test", 3), ("*.peers.test", 1), ("*.eers.test", 2)] {
            assert_eq!(check(&[name], last).await, Err(format!("tls: \"10.0.0.{last}\" does not match any of DNSNames [\"{name}\"]")));
        }
    }

    #[tokio::test]
    async fn last_match_counts_while_dns_is_silent() {
        let server = NameServer::start(Behavior::default()).await;
        let peers = PeerAddresses::default();
        let check = async |names: &[&str], last| check_names(&peers, &server, names, last).await;
        assert_eq!((check(&["m1.peers.test"], 1).await, check(&["*.test"], 2).await), (Ok(()), Ok(())));

        server.fall_silent();
        tokio::time::pause();
        assert_eq!(check(&["other", "nine"], 9).await, Ok(()));
        assert_eq!((check(&["m1.peers.test"], 1).await, check(&["*.test"], 2).await), (Ok(()), Ok(())));
        assert!(check(&["m3.peers.test"], 3).await.unwrap_err().contains("timed out"));
    }

    #[tokio::test]
    async fn last_match_is_forgotten_once_the_name_has_moved() {
        let server = NameServer::start(Behavior::default()).await;
        server.fall_silent();
        tokio::time::pause();
        let peers = PeerAddresses::default();
        let check = async |hosts_file: &str| {
            let hosts = Hosts { names: vec!["one".into()], addresses: Vec::new() };
            peers.check(hosts, [10, 0, 0, 1].into(), || resolver(hosts_file, &[&server])).await
        };
        assert_eq!(check("10.0.0.1 one\n").await, Ok(()));
        assert_eq!(check("10.0.0.1 other\n10.0.0.2 one\n").await, Err(r#"tls: "10.0.0.1" does not match any of DNSNames ["one"]"#.into()));
        assert!(check("").await.unwrap_err().contains("timed out"));
    }
}
