//! Tests of the resolver, and a name server for the tests of its users.

use std::net::Ipv4Addr;

use hickory_resolver::proto::op::Message;
use hickory_resolver::proto::rr::rdata::{PTR, SRV};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, UdpSocket};
use tokio_util::task::AbortOnDropHandle;

use super::*;

#[derive(Clone, Copy)]
pub(crate) struct Behavior {
    /// Whether the server has the zone `peers.test`, in which `mN` has the address 10.0.0.N.
    pub has_zone: bool,
    /// The response code for a name that the server does not have.
    pub unknown: ResponseCode,
    pub delay: Duration,
    pub has_edns: bool,
    pub has_tcp: bool,
}

impl Default for Behavior {
    fn default() -> Behavior {
        Behavior { has_zone: true, unknown: ResponseCode::NXDomain, delay: Duration::ZERO, has_edns: true, has_tcp: true }
    }
}

impl Behavior {
    fn records(self, name: &str) -> Option<Vec<RData>> {
        let host = |number: u8| Name::from_ascii(format!("m{number}.peers.test.")).unwrap();
        let service = |number| RData::SRV(SRV::new(0, 0, 2380, host(number)));
        match name {
            _ if !self.has_zone => None,
            "_etcd-server._tcp.peers.test." => Some([3, 1, 2].map(service).into()),
            // More than 512 bytes, and less than the 1232 that EDNS allows by default.
            "_large._tcp.peers.test." => Some((1..=30).map(service).collect()),
            "2.0.0.10.in-addr.arpa." | "2.0.0.127.in-addr.arpa." => Some(vec![RData::PTR(PTR(host(2)))]),
            _ => (1..=3).find(|&number| host(number).to_ascii() == name).map(|number| vec![Ipv4Addr::new(10, 0, 0, number).into()]),
        }
    }

    fn respond(self, request: &[u8], is_tcp: bool) -> Vec<u8> {
        let request = Message::from_vec(request).unwrap();
        let query = request.queries[0].clone();
        let mut response = Message::response(request.id, request.op_code);
        match self.records(&query.name().to_ascii()) {
            _ if request.edns.is_some() && !self.has_edns => response.metadata.response_code = ResponseCode::FormErr,
            Some(records) => {
                let records = records.into_iter().filter(|data| data.record_type() == query.query_type());
                response.answers.extend(records.map(|data| Record::from_rdata(query.name().clone(), 5, data)));
            }
            None => response.metadata.response_code = self.unknown,
        }
        response.queries.push(query);
        if !is_tcp && response.to_vec().unwrap().len() > request.max_payload().into() {
            response.answers.clear();
            response.metadata.truncation = true;
        }
        response.to_vec().unwrap()
    }
}

pub(crate) struct NameServer {
    socket: Arc<UdpSocket>,
    task: AbortOnDropHandle<()>,
}

impl NameServer {
    pub async fn start(behavior: Behavior) -> NameServer {
        let (socket, tcp) = loop {
            let tcp = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
            if let Ok(udp) = UdpSocket::bind(tcp.local_addr().unwrap()).await {
                break (Arc::new(udp), tcp);
            }
        };
        let udp = socket.clone();
        let task = tokio::spawn(async move {
            let mut request = [0; 512];
            loop {
                tokio::select! {
                    Ok((len, from)) = udp.recv_from(&mut request) => {
                        tokio::time::sleep(behavior.delay).await;
                        udp.send_to(&behavior.respond(&request[..len], false), from).await.unwrap();
                    }
                    Ok((mut stream, _)) = tcp.accept(), if behavior.has_tcp => {
                        let mut request = vec![0; stream.read_u16().await.unwrap().into()];
                        stream.read_exact(&mut request).await.unwrap();
                        let response = behavior.respond(&request, true);
                        stream.write_all(&[&(response.len() as u16).to_be_bytes(), &response[..]].concat()).await.unwrap();
                    }
                }
            }
        });
        NameServer { socket, task: AbortOnDropHandle::new(task) }
    }

    /// Stops responding, but keeps the UDP port.
    pub fn fall_silent(&self) {
        self.task.abort();
    }
}

/// A resolver with this hosts file and these servers. Its queries do not time out.
pub(crate) fn resolver(hosts: &str, servers: &[&NameServer]) -> Resolver {
    let mut resolver = Resolver::new(hosts, "search other.test test\noptions ndots:2\n");
    resolver.servers = servers.iter().map(|server| server.socket.local_addr().unwrap()).collect();
    resolver.config.timeout = 3600;
    resolver
}

fn ip(last: u8) -> IpAddr {
    [10, 0, 0, last].into()
}

#[tokio::test]
async fn lookups_use_hosts_and_search_domains() {
    let server = NameServer::start(Behavior::default()).await;
    let resolver = resolver("\u{feff}10.0.0.9 Nine nine.example. # ten\r\nnonsense\n10.0.0.8\tpod_8\n", &[&server]);
    for (host, last) in [("m1.peers.test", Some(1)), ("m2.peers", Some(2)), ("m2.peers.", None), ("NINE", Some(9)), ("pod_8", Some(8))] {
        assert_eq!(resolver.addresses(host).await.unwrap(), Vec::from_iter(last.map(ip)), "{host}");
    }
    let mut listed = resolver.names(ip(9)).await.unwrap();
    listed.sort();
    assert_eq!(listed, ["nine", "nine.example"]);
    assert_eq!(resolver.names(ip(2)).await.unwrap(), ["m2.peers.test"]);
    assert_eq!(resolver.names([127, 0, 0, 2].into()).await.unwrap(), ["m2.peers.test"]);
    assert_eq!(resolver.services("_etcd-server._tcp.peers.test").await.unwrap()[0], ("m3.peers.test".into(), 2380));
}

#[tokio::test]
async fn large_response_needs_either_edns_or_tcp() {
    for behavior in [Behavior { has_tcp: false, ..Behavior::default() }, Behavior { has_edns: false, ..Behavior::default() }] {
        let server = NameServer::start(behavior).await;
        assert_eq!(resolver("", &[&server]).services("_large._tcp.peers.test").await.unwrap().len(), 30);
    }
}

#[tokio::test]
async fn second_server_is_asked_while_the_first_is_silent() {
    let first = NameServer::start(Behavior::default()).await;
    let second = NameServer::start(Behavior::default()).await;
    first.fall_silent();
    let resolver = resolver("", &[&first, &second]);
    assert_eq!(resolver.names(ip(2)).await.unwrap(), ["m2.peers.test"]);
    // This needs the second server's denial of the first search domain.
    assert_eq!(resolver.addresses("m1.peers").await.unwrap(), [ip(1)]);
}

#[tokio::test]
async fn second_server_is_asked_if_the_first_refuses_or_fails() {
    let second = NameServer::start(Behavior::default()).await;
    for unknown in [ResponseCode::Refused, ResponseCode::ServFail] {
        let first = NameServer::start(Behavior { has_zone: false, unknown, ..Behavior::default() }).await;
        let resolver = resolver("", &[&first, &second]);
        assert_eq!(resolver.names(ip(2)).await.unwrap(), ["m2.peers.test"]);
        assert_eq!(resolver.names(ip(7)).await.unwrap(), [""; 0]);
    }
}

#[tokio::test]
async fn denial_of_the_second_server_waits_for_a_slow_first_one() {
    let private = NameServer::start(Behavior { delay: 2 * STAGGER, ..Behavior::default() }).await;
    let public = NameServer::start(Behavior { has_zone: false, ..Behavior::default() }).await;
    assert_eq!(resolver("", &[&private, &public]).services("_etcd-server._tcp.peers.test").await.unwrap().len(), 3);
}
