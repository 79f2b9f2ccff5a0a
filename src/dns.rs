//! A stub resolver, for lookups that `getaddrinfo` does not support (SRV records, all names of an address) or that must not block a thread.
//!
//! Like the resolver in etcd's release binaries, it reads `/etc/hosts` and then queries the name servers in `/etc/resolv.conf`, with that
//! file's search domains, timeout and attempts. Dropping a lookup cancels it.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use simple_dns::rdata::RData;
use simple_dns::{CLASS, Name, Packet, PacketFlag, Question, RCODE, TYPE};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpStream, UdpSocket};

/// The size of the buffer for a response over UDP. Servers truncate larger responses, which are then requested over TCP.
const DATAGRAM_BYTES_MAX: usize = 4096;

/// How long to wait for a name server before also querying the next one.
const STAGGER: Duration = Duration::from_millis(500);

/// A resolver with a snapshot of the system's name configuration.
pub(crate) struct Resolver {
    /// The lines of `/etc/hosts`.
    hosts: Vec<(IpAddr, Vec<String>)>,
    servers: Vec<SocketAddr>,
    config: resolv_conf::Config,
    /// Whether `getaddrinfo` has the same configuration.
    #[cfg_attr(not(feature = "tls"), allow(dead_code, reason = "for the certificates of peers"))]
    pub is_system: bool,
}

impl Resolver {
    /// Reads the system's files. A file that cannot be read counts as empty.
    pub fn system() -> Resolver {
        let read = |path| String::from_utf8_lossy(&std::fs::read(path).unwrap_or_default()).into_owned();
        Resolver { is_system: true, ..Resolver::new(&read("/etc/hosts"), &read("/etc/resolv.conf"), 53) }
    }

    pub fn new(hosts: &str, resolv_conf: &str, port: u16) -> Resolver {
        let host = |line: &str| {
            let mut words = line.split('#').next()?.split_whitespace();
            Some((words.next()?.parse::<IpAddr>().ok()?.to_canonical(), words.map(normalized).collect()))
        };
        let (config, _) = resolv_conf::Config::parse_with_errors(resolv_conf.as_bytes());
        let servers = config.get_nameservers_or_local().iter().map(|ip| SocketAddr::new(ip.into(), port)).collect();
        Resolver { hosts: hosts.lines().filter_map(host).collect(), servers, config, is_system: false }
    }

    /// Looks up the names of an address, in lower case and without a trailing dot.
    ///
    /// # Errors
    /// Fails if no name server responds. In all lookups, a name or an address that does not exist yields an empty list.
    #[cfg_attr(not(feature = "tls"), allow(dead_code, reason = "for the certificates of peers"))]
    pub async fn names(&self, ip: IpAddr) -> io::Result<Vec<String>> {
        let listed: Vec<String> = self.hosts.iter().filter(|(at, _)| *at == ip).flat_map(|(_, names)| names.clone()).collect();
        if !listed.is_empty() {
            return Ok(listed);
        }
        let name = match ip {
            IpAddr::V4(ip) => ip.octets().iter().rev().map(|byte| format!("{byte}.")).collect::<String>() + "in-addr.arpa.",
            IpAddr::V6(ip) => {
                ip.octets().iter().rev().map(|byte| format!("{:x}.{:x}.", byte & 15, byte >> 4)).collect::<String>() + "ip6.arpa."
            }
        };
        self.search(&name, TYPE::PTR, |data| if let RData::PTR(name) = data { Some(normalized(&name.0.to_string())) } else { None }).await
    }

    /// Returns a fully qualified name, and the shorter names that expand to it through the search domains.
    #[cfg_attr(not(feature = "tls"), allow(dead_code, reason = "for the certificates of peers"))]
    pub fn spellings<'a>(&'a self, name: &'a str) -> impl Iterator<Item = &'a str> {
        let shorter =
            self.config.get_last_search_or_domain().filter_map(|domain| name.strip_suffix(&normalized(domain))?.strip_suffix('.'));
        std::iter::once(name).chain(shorter)
    }

    /// The addresses of a host.
    ///
    /// # Errors
    /// As [`names`](Self::names).
    pub async fn addresses(&self, host: &str) -> io::Result<Vec<IpAddr>> {
        match tokio::join!(self.addresses_in_family(host, true), self.addresses_in_family(host, false)) {
            (Ok(v4), Ok(v6)) => Ok([v4, v6].concat()),
            (Ok(found), Err(_)) | (Err(_), Ok(found)) if !found.is_empty() => Ok(found),
            (Err(err), _) | (_, Err(err)) => Err(err),
        }
    }

    /// The IPv4 or the IPv6 addresses of a host.
    ///
    /// # Errors
    /// As [`names`](Self::names).
    pub async fn addresses_in_family(&self, host: &str, is_ipv4: bool) -> io::Result<Vec<IpAddr>> {
        let name = normalized(host);
        let listed = self.hosts.iter().filter(|(_, names)| names.contains(&name)).map(|(ip, _)| *ip);
        let known: Vec<IpAddr> = host.parse().ok().into_iter().chain(listed).collect();
        if !known.is_empty() {
            return Ok(known.into_iter().filter(|ip| ip.is_ipv4() == is_ipv4).collect());
        }
        let address = |data: &RData<'_>| match data {
            RData::A(record) => Some(IpAddr::from(Ipv4Addr::from(record.address))),
            RData::AAAA(record) => Some(IpAddr::from(Ipv6Addr::from(record.address))),
            _ => None,
        };
        self.search(host, if is_ipv4 { TYPE::A } else { TYPE::AAAA }, address).await
    }

    /// The hosts and ports in the SRV records of a name.
    ///
    /// # Errors
    /// As [`names`](Self::names).
    pub async fn services(&self, name: &str) -> io::Result<Vec<(String, u16)>> {
        self.search(name, TYPE::SRV, |data| if let RData::SRV(srv) = data { Some((srv.target.to_string(), srv.port)) } else { None }).await
    }

    /// Queries a name with each search domain in turn, until one of the queries returns records.
    async fn search<T>(&self, name: &str, kind: TYPE, record: impl Fn(&RData<'_>) -> Option<T>) -> io::Result<Vec<T>> {
        let domains = self.config.get_last_search_or_domain().filter(|_| !name.ends_with('.'));
        let mut names: Vec<String> = domains.map(|domain| format!("{name}.{domain}")).collect();
        names.insert(if name.matches('.').count() >= self.config.ndots as usize { 0 } else { names.len() }, name.to_owned());
        let mut outcome = Ok(Vec::new());
        for name in names {
            match self.query(&name, kind).await {
                Ok(response) => {
                    let response = Packet::parse(&response).map_err(io::Error::other)?;
                    let records: Vec<T> = response.answers.iter().filter_map(|answer| record(&answer.rdata)).collect();
                    if !records.is_empty() {
                        return Ok(records);
                    }
                }
                Err(err) => outcome = Err(io::Error::new(err.kind(), format!("failed to look up {name}: {err}"))),
            }
        }
        outcome
    }

    /// Queries the servers with staggered starts, and returns the first definitive response.
    async fn query(&self, name: &str, kind: TYPE) -> io::Result<Vec<u8>> {
        let mut query = Packet::new_query(rand::random());
        query.set_flags(PacketFlag::RECURSION_DESIRED);
        query.questions.push(Question::new(Name::new(name).map_err(io::Error::other)?, kind.into(), CLASS::IN.into(), false));
        let limit = Duration::from_secs(self.config.timeout.max(1).into());
        let mut failure = io::ErrorKind::TimedOut.into();
        for _ in 0..self.config.attempts.max(1) {
            let query = &query;
            let ask = |(&server, turn): (&SocketAddr, u32)| async move {
                tokio::time::sleep(STAGGER * turn).await;
                tokio::time::timeout(limit, exchange(query, server)).await?
            };
            let mut responses: FuturesUnordered<_> = FuturesUnordered::new();
            for turn in self.servers.iter().zip(0u32..) {
                responses.push(ask(turn));
            }
            while let Some(response) = responses.next().await {
                match response {
                    Ok(response) => return Ok(response),
                    Err(err) => failure = err,
                }
            }
        }
        Err(failure)
    }
}

async fn exchange(query: &Packet<'_>, server: SocketAddr) -> io::Result<Vec<u8>> {
    let request = query.build_bytes_vec().map_err(io::Error::other)?;
    let socket = UdpSocket::bind((if server.is_ipv4() { IpAddr::from([0; 4]) } else { IpAddr::from([0; 16]) }, 0)).await?;
    socket.connect(server).await?;
    socket.send(&request).await?;
    let mut response = vec![0; DATAGRAM_BYTES_MAX];
    let len = loop {
        let len = socket.recv(&mut response).await?;
        if response[..len].starts_with(&query.id().to_be_bytes()) {
            break len;
        }
    };
    response.truncate(len);
    // A response that was cut off within a record cannot be parsed.
    if Packet::parse(&response).ok().is_none_or(|parsed| parsed.has_flags(PacketFlag::TRUNCATION)) {
        let mut stream = TcpStream::connect(server).await?;
        stream.write_all(&[&(request.len() as u16).to_be_bytes(), &request[..]].concat()).await?;
        response = vec![0; stream.read_u16().await?.into()];
        stream.read_exact(&mut response).await?;
    }
    let parsed = Packet::parse(&response).map_err(io::Error::other)?;
    let name = |packet: &Packet<'_>| packet.questions.first().map(|question| normalized(&question.qname.to_string()));
    match parsed.rcode() {
        RCODE::NoError | RCODE::NameError if name(&parsed) == name(query) => Ok(response),
        RCODE::NoError | RCODE::NameError => Err(io::Error::other(format!("the response from {server} does not match the query"))),
        code => Err(io::Error::other(format!("{server} answered {code:?}"))),
    }
}

/// Returns a name in lower case, without a trailing dot.
pub(crate) fn normalized(name: &str) -> String {
    name.strip_suffix('.').unwrap_or(name).to_ascii_lowercase()
}

#[cfg(test)]
pub(crate) mod tests {
    use simple_dns::ResourceRecord;
    use simple_dns::rdata::{A, PTR, SRV};
    use tokio::net::TcpListener;
    use tokio_util::task::AbortOnDropHandle;

    use super::*;

    /// Answers a query for the zone `peers.test`, in which `mN` has the address 10.0.0.N. The SRV records are served over TCP only.
    fn respond(request: &[u8], is_tcp: bool) -> Vec<u8> {
        let mut packet = Packet::parse(request).unwrap().into_reply();
        let (qname, kind) = (packet.questions[0].qname.clone(), packet.questions[0].qtype);
        let host = |number| Name::new_unchecked(["m1.peers.test", "m2.peers.test", "m3.peers.test"][number]);
        let records: Vec<RData<'_>> = match qname.to_string().as_str() {
            "_etcd-server._tcp.peers.test" if !is_tcp => {
                packet.set_flags(PacketFlag::TRUNCATION);
                Vec::new()
            }
            "_etcd-server._tcp.peers.test" => {
                [2, 0, 1].map(|at| RData::SRV(SRV { priority: 0, weight: 0, port: 2380, target: host(at) })).into()
            }
            "2.0.0.10.in-addr.arpa" => vec![RData::PTR(PTR(host(1)))],
            name => match (0..3).find(|&at| host(at).to_string() == name) {
                Some(at) if kind == TYPE::A.into() => vec![RData::A(A { address: 0x0a00_0001 + at as u32 })],
                _ => Vec::new(),
            },
        };
        packet.answers.extend(records.into_iter().map(|data| ResourceRecord::new(qname.clone(), CLASS::IN, 5, data)));
        packet.build_bytes_vec_compressed().unwrap()
    }

    #[tokio::test]
    async fn second_server_is_asked_while_the_first_is_silent() {
        let (mut resolver, _server, _) = resolver("").await;
        let silent = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
        resolver.servers.insert(0, silent.local_addr().unwrap());
        resolver.config.timeout = 3600;
        assert_eq!(resolver.names([10, 0, 0, 2].into()).await.unwrap(), ["m2.peers.test"]);
    }

    /// Starts a name server for the zone of [`respond`]. It stops answering, but keeps its port, when the handle is dropped.
    pub(crate) async fn resolver(hosts: &str) -> (Resolver, AbortOnDropHandle<()>, std::sync::Arc<UdpSocket>) {
        let (udp, tcp) = loop {
            let tcp = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
            if let Ok(udp) = UdpSocket::bind(tcp.local_addr().unwrap()).await {
                break (std::sync::Arc::new(udp), tcp);
            }
        };
        let resolver =
            Resolver::new(hosts, "nameserver 127.0.0.1\nsearch other.test test\noptions ndots:2\n", tcp.local_addr().unwrap().port());
        let socket = udp.clone();
        let server = tokio::spawn(async move {
            let mut request = [0; 512];
            loop {
                tokio::select! {
                    Ok((len, from)) = udp.recv_from(&mut request) => {
                        udp.send_to(&respond(&request[..len], false), from).await.unwrap();
                    }
                    Ok((mut stream, _)) = tcp.accept() => {
                        let mut request = vec![0; stream.read_u16().await.unwrap().into()];
                        stream.read_exact(&mut request).await.unwrap();
                        let response = respond(&request, true);
                        stream.write_all(&[&(response.len() as u16).to_be_bytes(), &response[..]].concat()).await.unwrap();
                    }
                }
            }
        });
        (resolver, AbortOnDropHandle::new(server), socket)
    }

    #[tokio::test]
    async fn lookups_use_hosts_search_domains_and_tcp() {
        let (resolver, _server, _socket) = resolver("10.0.0.9 Nine nine.example. # ten\n").await;
        let ip = |last| IpAddr::from([10, 0, 0, last]);
        for (host, expected) in [("m1.peers.test", vec![ip(1)]), ("m2.peers", vec![ip(2)]), ("m2.peers.", vec![]), ("NINE", vec![ip(9)])] {
            assert_eq!(resolver.addresses(host).await.unwrap(), expected, "{host}");
        }
        assert_eq!(resolver.names(ip(9)).await.unwrap(), ["nine", "nine.example"]);
        assert_eq!(resolver.names(ip(2)).await.unwrap(), ["m2.peers.test"]);
        assert_eq!(resolver.services("_etcd-server._tcp.peers.test").await.unwrap()[0], ("m3.peers.test".into(), 2380));
    }
}
