//! `discovery-srv`: the members of a cluster find each other by DNS SRV records.
//!
//! ```text
//! _etcd-server-ssl._tcp.DOMAIN    members with https peer URLs
//! _etcd-server._tcp.DOMAIN        members with http peer URLs
//! ```
//!
//! `discovery-srv-name` adds `-NAME` to both service names. A member finds its own record by the addresses of its peer URLs. It uses
//! numbers as the names of the other members until they publish their own names.
//!
//! # Invariants
//! - A failed lookup never shortens the list of members, because members with different lists would bootstrap different clusters. Both
//!   services are taken from the first domain of the resolver's search list that has any records, and the member exits if the lookup of
//!   either fails there. A failure in an earlier domain, and a name server's refusal in any domain, count as "no records", and are reported
//!   only if no lookup finds any.
//! - A record whose host has no address yet is kept.

use std::io;

use crate::config::{Config, Url, parse_url};
use crate::error::{Error, Result};
use crate::net::dns::{REFUSED, Resolver, normalized};
use crate::runtime::tasks::join_few;

/// The URLs in the records of a service, with and without TLS, sorted. `name` is the value of `discovery-srv-name`, and may be empty. The
/// resolver's search list expands the DNS name into several candidates, and the URLs come from the first candidate that has records. The
/// list is empty if all lookups succeed without finding any.
///
/// # Errors
/// `Config` if a lookup fails for the candidate that has records, or if no candidate has any and a lookup has failed or was refused.
pub(crate) async fn service_urls(resolver: &Resolver, service: &str, name: &str, domain: &str) -> Result<Vec<Url>> {
    let suffix = if name.is_empty() { String::new() } else { format!("-{name}") };
    let with_tls = resolver.search_list(&format!("_{service}-ssl{suffix}._tcp.{domain}"));
    let without_tls = resolver.search_list(&format!("_{service}{suffix}._tcp.{domain}"));
    let failed = |err: io::Error| Error::Config(format!("error querying DNS SRV records for _{service}: {err}"));
    let mut first_error = None;
    for (with_tls, without_tls) in with_tls.iter().zip(&without_tls) {
        let (https, http) = tokio::join!(resolver.services(with_tls), resolver.services(without_tls));
        let mut urls = Vec::new();
        let mut refusal = None;
        let mut failure = None;
        for (scheme, records) in [("https", https), ("http", http)] {
            match records {
                Ok(records) => urls.extend(records.iter().map(|(host, port)| parse_url(&format!("{scheme}://{host}:{port}")))),
                // A name server without an upstream refuses the names that it does not have.
                Err(err) if err.kind() == REFUSED => refusal = refusal.or(Some(err)),
                Err(err) => failure = failure.or(Some(err)),
            }
        }

        // Try the next name in the search list. If none has records, the first failure or refusal is reported.
        if urls.is_empty() {
            first_error = first_error.or(failure).or(refusal);
            continue;
        }
        // One service has records, but the lookup of the other has failed, so the list may be incomplete.
        if let Some(err) = failure {
            return Err(failed(err));
        }

        let urls: std::result::Result<Vec<Url>, _> = urls.into_iter().collect();
        let mut urls = urls.map_err(|why| Error::Config(format!("an SRV record of {domain}: {why}")))?;
        urls.sort();
        urls.dedup();
        return Ok(urls);
    }
    first_error.map_or(Ok(Vec::new()), |err| Err(failed(err)))
}

/// The configuration with the initial members from DNS.
///
/// # Errors
/// `Config` if a lookup fails, or no record is this member's.
pub(super) async fn discover(config: &Config, resolver: &Resolver) -> Result<Config> {
    let domain = &config.discovery.srv;
    let urls = service_urls(resolver, "etcd-server", &config.discovery.srv_name, domain).await?;
    let own = config.advertised_peer_urls(&config.listen_peer_urls);
    let addresses = async |url: &Url| resolver.addresses(url.host()).await.unwrap_or_default();
    let (own_addresses, found) = tokio::join!(join_few(own.iter().map(addresses)), join_few(urls.iter().map(addresses)));

    let mut members = Vec::new();
    let mut own_urls = Vec::new();
    // The other members get numbers as names. A number that is this member's name is skipped.
    let mut numbers = (0u64..).map(|number| number.to_string()).filter(|number| *number != config.name);
    for (url, found) in urls.iter().zip(&found) {
        // Whether the record `url` stands for `ours`, one of this member's peer URLs. The ports must be equal, and the hosts must have the
        // same name or share an IP address. `found` are the addresses of the record, and `addresses` those of `ours`.
        let is_here = |(ours, addresses): &(&Url, &Vec<_>)| {
            ours.port() == url.port()
                && (normalized(ours.host()) == normalized(url.host()) || found.iter().any(|ip| addresses.contains(ip)))
        };
        match own.iter().zip(&own_addresses).find(is_here) {
            // The domain may list this member under both services. Only the scheme that it advertises counts.
            Some((ours, _)) if ours.scheme() != url.scheme() => {}
            Some(_) => {
                members.push(format!("{}={url}", config.name));
                own_urls.push(url.clone());
            }
            None => members.push(format!("{}={url}", numbers.next().unwrap_or_default())),
        }
    }

    if own_urls.is_empty() {
        let what =
            format!("cannot find local etcd member {:?} in SRV records: its peer URLs are {own:?}, and {domain} has {urls:?}", config.name);
        return Err(Error::Config(what));
    }
    let initial_cluster = members.join(",");
    tracing::info!(cluster = initial_cluster, "got the initial members from DNS");
    Ok(Config { initial_cluster, initial_advertise_peer_urls: own_urls, ..config.clone() })
}

#[cfg(test)]
mod tests {
    use hickory_resolver::proto::op::ResponseCode;

    use super::*;
    use crate::net::dns::tests::{Behavior, NameServer, resolver};

    #[tokio::test]
    async fn only_a_refusal_counts_as_a_missing_service() {
        let urls = async |unknown, domain| {
            let server = NameServer::start(Behavior { unknown, ..Behavior::default() }).await;
            service_urls(&resolver("", &[&server]), "etcd-server", "", domain).await.map(|urls| urls.len()).map_err(|err| err.to_string())
        };
        assert_eq!(urls(ResponseCode::Refused, "peers.test").await, Ok(3));
        assert_eq!(urls(ResponseCode::Refused, "peers").await, Ok(3));
        assert_eq!(urls(ResponseCode::NXDomain, "absent.test").await, Ok(0));
        let error = urls(ResponseCode::Refused, "absent.test").await.unwrap_err();
        assert!(error.contains("Refused"), "{error}");
        let error = urls(ResponseCode::ServFail, "peers.test").await.unwrap_err();
        assert!(error.contains("_etcd-server-ssl._tcp.peers.test"), "{error}");
    }

    #[tokio::test]
    async fn member_finds_its_record_by_name_or_address() {
        let server = NameServer::start(Behavior::default()).await;
        let resolver = resolver("", &[&server]);
        let members = async |name: &str, url: &str, srv_name: &str| {
            let mut config = Config { name: name.into(), initial_advertise_peer_urls: vec![url.parse().unwrap()], ..Config::default() };
            (config.discovery.srv, config.discovery.srv_name) = ("peers.test".into(), srv_name.into());
            discover(&config, &resolver)
                .await
                .map(|config| config.initial_cluster.replace(".peers.test:2380", ""))
                .map_err(|err| err.to_string())
        };
        assert_eq!(members("b", "http://m2.peers.test:2380", "").await.unwrap(), "0=http://m1,b=http://m2,1=http://m3");
        assert_eq!(members("0", "http://10.0.0.3:2380", "").await.unwrap(), "1=http://m1,2=http://m2,0=http://m3");
        for (url, srv_name) in [("http://10.0.0.4:2380", ""), ("https://10.0.0.3:2380", ""), ("http://10.0.0.3:2380", "other")] {
            assert!(members("a", url, srv_name).await.unwrap_err().contains("cannot find local etcd member \"a\" in SRV records"));
        }
    }
}
