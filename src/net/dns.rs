//! A DNS resolver, for lookups that `getaddrinfo` does not support (SRV records, all names of an address) or that must not block a thread.
//!
//! Like the resolver in etcd's release binaries, this reads `/etc/hosts` and then queries the name servers in `/etc/resolv.conf`, with that
//! file's search domains, timeout and attempts. A name or an address that does not exist yields an empty list, not an error. Dropping a
//! lookup cancels it.
//!
//! hickory-resolver implements the protocol, with EDNS and TCP. This module chooses the names and servers to query, because hickory's own
//! `Resolver` differs from etcd's in three ways (a *denial* is a response without records):
//! - Depending on its settings, it either never gets past a silent server, or lets a later server's denial win.
//! - If one search domain fails and the next one is denied, it reports the denial, and hides the failure.
//! - It resolves every loopback address to `localhost`.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use hickory_resolver::config::{NameServerConfig, ResolverOpts};
use hickory_resolver::net::runtime::TokioRuntimeProvider;
use hickory_resolver::net::xfer::{DnsHandle, FirstAnswer, RetryDnsHandle};
use hickory_resolver::net::{DnsError, NetError};
use hickory_resolver::proto::op::{DnsRequestOptions, Query, ResponseCode};
use hickory_resolver::proto::rr::{Name, RData, Record, RecordType};
use hickory_resolver::{Hosts, NameServerPool, PoolContext, TlsConfig};

#[cfg(test)]
pub(crate) mod tests;

/// The kind of a lookup's error if every name server has refused the query.
pub(crate) const REFUSED: io::ErrorKind = io::ErrorKind::PermissionDenied;

/// How long to wait for a name server before also querying the next one.
const STAGGER: Duration = Duration::from_millis(500);

/// How long a denial waits for silent servers that are listed before the denying one, measured from the start of the query.
///
/// The time is short because the check of a peer's certificate allows only a few seconds for the whole search list. It does not apply to
/// lookups of SRV records, which wait for the timeout in `/etc/resolv.conf`.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(2);

/// A resolver with a snapshot of the system's name configuration.
pub(crate) struct Resolver {
    hosts: Hosts,
    servers: Vec<SocketAddr>,
    config: resolv_conf::Config,
    /// Whether [`SILENCE_TIMEOUT`] has expired once. Later lookups do not wait for it again.
    has_silent_server: AtomicBool,
    /// Whether the configuration comes from the system's files, so that `getaddrinfo` can serve as a fallback.
    #[cfg_attr(not(feature = "tls"), allow(dead_code, reason = "for the certificates of peers"))]
    pub is_system: bool,
}

impl Resolver {
    /// Reads the system's files. A file that cannot be read counts as empty.
    pub fn system() -> Resolver {
        let read = |path| String::from_utf8_lossy(&std::fs::read(path).unwrap_or_default()).into_owned();
        Resolver { is_system: true, ..Resolver::new(&read("/etc/hosts"), &read("/etc/resolv.conf")) }
    }

    fn new(hosts_file: &str, resolv_conf: &str) -> Resolver {
        let mut hosts = Hosts::default();
        // Reading a string cannot fail, and invalid lines are skipped.
        let _ = hosts.read_hosts_conf(hosts_file.as_bytes());
        let (config, _) = resolv_conf::Config::parse_with_errors(resolv_conf.as_bytes());
        let servers = config.get_nameservers_or_local().iter().map(|ip| SocketAddr::new(ip.into(), 53)).collect();
        Resolver { hosts, servers, config, has_silent_server: AtomicBool::new(false), is_system: false }
    }

    /// Looks up the names of an address, in lower case and without a trailing dot.
    ///
    /// # Errors
    /// Fails if the query fails at every name server, for example by a timeout or a refusal.
    #[cfg_attr(not(feature = "tls"), allow(dead_code, reason = "for the certificates of peers"))]
    pub async fn names(&self, ip: IpAddr) -> io::Result<Vec<String>> {
        let query = Query::query(ip.into(), RecordType::PTR);
        let records = match self.hosts.lookup_static_host(&query) {
            Some(listed) => listed.answers().to_vec(),
            None => self.query(query).await?,
        };
        let name = |record: Record| if let RData::PTR(name) = record.data { Some(normalized(&name.to_ascii())) } else { None };
        Ok(records.into_iter().filter_map(name).collect())
    }

    /// Returns `name`, which is fully qualified, and the shorter names that expand to it through the search domains.
    #[cfg_attr(not(feature = "tls"), allow(dead_code, reason = "for the certificates of peers"))]
    pub fn spellings<'a>(&'a self, name: &'a str) -> impl Iterator<Item = &'a str> {
        let shorter =
            self.config.get_last_search_or_domain().filter_map(|domain| name.strip_suffix(&normalized(domain))?.strip_suffix('.'));
        std::iter::once(name).chain(shorter)
    }

    /// The fully qualified names that a name may stand for, in the order in which to try them.
    pub fn search_list(&self, name: &str) -> Vec<String> {
        let domains = self.config.get_last_search_or_domain().filter(|domain| !name.ends_with('.') && *domain != ".");
        let mut names: Vec<String> = domains.map(|domain| format!("{name}.{domain}")).collect();
        // A name with at least `ndots` dots is tried as it is before the search domains, and any other name after them.
        names.insert(if name.matches('.').count() >= self.config.ndots as usize { 0 } else { names.len() }, name.to_owned());
        names
    }

    /// The addresses of a host.
    ///
    /// # Errors
    /// As [`names`](Self::names).
    pub async fn addresses(&self, host: &str) -> io::Result<Vec<IpAddr>> {
        match tokio::join!(self.addresses_in_family(host, true), self.addresses_in_family(host, false)) {
            (Ok(v4), Ok(v6)) => Ok([v4, v6].concat()),
            // A failure in one family is ignored if the other family has addresses.
            (Ok(found), Err(_)) | (Err(_), Ok(found)) if !found.is_empty() => Ok(found),
            (Err(err), _) | (_, Err(err)) => Err(err),
        }
    }

    /// The IPv4 or the IPv6 addresses of a host.
    ///
    /// # Errors
    /// As [`names`](Self::names).
    pub async fn addresses_in_family(&self, host: &str, is_ipv4: bool) -> io::Result<Vec<IpAddr>> {
        // An IP address, or a name in `/etc/hosts`, needs no query.
        let known = host.parse().map_or_else(|_| self.listed_addresses(host), |ip| vec![ip]);
        if !known.is_empty() {
            return Ok(known.into_iter().filter(|ip| ip.is_ipv4() == is_ipv4).collect());
        }
        // The first name with records wins. If there is none, a failure for any name takes precedence over the denials of the others.
        let mut outcome = Ok(Vec::new());
        for name in self.search_list(host) {
            match self.lookup(&name, if is_ipv4 { RecordType::A } else { RecordType::AAAA }).await {
                Ok(records) if records.is_empty() => {}
                Ok(records) => return Ok(records.iter().filter_map(|record| record.data.ip_addr()).collect()),
                Err(err) => outcome = Err(err),
            }
        }
        outcome
    }

    /// The addresses of a host in `/etc/hosts`.
    fn listed_addresses(&self, host: &str) -> Vec<IpAddr> {
        let listed = |kind| self.hosts.lookup_static_host(&Query::query(Name::from_ascii(host).ok()?, kind));
        let records = [RecordType::A, RecordType::AAAA].into_iter().filter_map(listed).flat_map(|lookup| lookup.answers().to_vec());
        records.filter_map(|record| Some(record.data.ip_addr()?.to_canonical())).collect()
    }

    /// The hosts and ports in the SRV records of a name from a [search list](Self::search_list).
    ///
    /// # Errors
    /// As [`names`](Self::names).
    pub async fn services(&self, name: &str) -> io::Result<Vec<(String, u16)>> {
        let service = |record: Record| match record.data {
            RData::SRV(srv) => Some((srv.target.to_ascii().trim_end_matches('.').to_owned(), srv.port)),
            _ => None,
        };
        Ok(self.lookup(name, RecordType::SRV).await?.into_iter().filter_map(service).collect())
    }

    #[inline(never)]
    fn lookup<'a>(&'a self, name: &'a str, kind: RecordType) -> BoxFuture<'a, io::Result<Vec<Record>>> {
        Box::pin(async move {
            let mut parsed = Name::from_ascii(name).map_err(|err| io::Error::other(format!("invalid name {name:?}: {err}")))?;
            parsed.set_fqdn(true);
            self.query(Query::query(parsed, kind)).await
        })
    }

    /// Queries the servers with staggered starts. Records count as soon as any server returns them. A denial counts only once the servers
    /// before it have failed or stayed silent: a public server that is listed second knows nothing of a private zone.
    async fn query(&self, query: Query) -> io::Result<Vec<Record>> {
        let mut in_flight = FuturesUnordered::new();
        for (turn, &server) in self.servers.iter().enumerate() {
            let query = &query;
            in_flight.push(async move {
                tokio::time::sleep(STAGGER * turn as u32).await;
                (turn, self.ask(server, query).await)
            });
        }

        // One outcome for each server: `None` while it is silent, `Some(Ok(()))` for a denial, and `Some(Err(_))` for a failure.
        let mut outcomes: Vec<Option<Result<(), NetError>>> = vec![None; self.servers.len()];
        let may_skip_silent = query.query_type() != RecordType::SRV;
        let mut silence = std::pin::pin!(tokio::time::sleep(SILENCE_TIMEOUT));
        while !in_flight.is_empty() {
            let is_denied = outcomes.iter().any(|outcome| matches!(outcome, Some(Ok(()))));
            tokio::select! {
                Some((turn, response)) = in_flight.next() => match response {
                    Ok(records) if !records.is_empty() => return Ok(records),
                    response => outcomes[turn] = Some(response.map(drop)),
                },
                () = &mut silence, if is_denied && may_skip_silent => self.has_silent_server.store(true, Ordering::Relaxed),
            }

            // Go through the servers in order, past those that have failed, and past silent ones unless they are still awaited. If the
            // first remaining server has denied the name, that is the answer.
            let awaits_silent = !(may_skip_silent && self.has_silent_server.load(Ordering::Relaxed));
            if let Some(Some(Ok(()))) = outcomes.iter().find(|outcome| outcome.as_ref().map_or(awaits_silent, Result::is_ok)) {
                return Ok(Vec::new());
            }
        }

        // Every server has failed. Prefer an error that is not a refusal, so that `REFUSED` means that all servers have refused.
        let failures = self.servers.iter().zip(outcomes).filter_map(|(server, outcome)| Some((server.ip(), outcome?.err()?)));
        let is_refusal = |err: &NetError| matches!(err, NetError::Dns(DnsError::ResponseCode(ResponseCode::Refused)));
        let (server, err) = failures.min_by_key(|(_, err)| is_refusal(err)).ok_or_else(|| io::Error::other("there is no name server"))?;
        let kind = if is_refusal(&err) { REFUSED } else { io::ErrorKind::Other };
        Err(io::Error::new(kind, format!("failed to look up {} at {server}: {err}", query.name())))
    }

    /// Queries one server, and returns the records of the queried type.
    async fn ask(&self, server: SocketAddr, query: &Query) -> Result<Vec<Record>, NetError> {
        let mut options = ResolverOpts::default();
        options.timeout = Duration::from_secs(self.config.timeout.max(1).into());
        // hickory would otherwise bind any port above 1023, including those on which the host is about to listen.
        options.os_port_selection = true;
        let mut config = NameServerConfig::udp_and_tcp(server.ip());
        config.connections.iter_mut().for_each(|connection| connection.port = server.port());
        let context = Arc::new(PoolContext::new(options, TlsConfig::new()?));
        let pool = NameServerPool::from_config([config], context, TokioRuntimeProvider::default());
        let client = RetryDnsHandle::new(pool, self.config.attempts.saturating_sub(1) as usize);
        let mut request = DnsRequestOptions::default();
        loop {
            return match client.lookup(query.clone(), request).first_answer().await {
                Ok(response) => Ok(response.answers.iter().filter(|record| record.record_type() == query.query_type()).cloned().collect()),
                Err(err) if err.is_no_records_found() => Ok(Vec::new()),
                // The server does not support EDNS, so repeat the query without it. Nothing else repeats this loop.
                Err(NetError::Dns(DnsError::ResponseCode(ResponseCode::FormErr))) if request.use_edns => {
                    request.use_edns = false;
                    continue;
                }
                Err(err) => Err(err),
            };
        }
    }
}

/// Returns a name in lower case, without a trailing dot.
pub(crate) fn normalized(name: &str) -> String {
    name.strip_suffix('.').unwrap_or(name).to_ascii_lowercase()
}
