//! A name server for the members' peer names and for a pool of nodes. It can be slow or fail.
//!
//! It listens on loopback in each member's network namespace. Bind mounts in the member's mount namespace make it the only resolver.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, UdpSocket};
use std::path::Path;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use crate::host::Host;
use crate::network::member_ip;

/// The longest sleep before a listener checks whether the server was dropped.
const IDLE_TIMEOUT: Duration = Duration::from_millis(100);

/// The name with a record for each node of a fleet.
pub(crate) const POOL: &str = "nodes.cluster.test";

const HEADER_LENGTH: usize = 12;
const TYPE_A: [u8; 2] = [0, 1];
const NO_ERROR: u8 = 0;
const SERVER_FAILURE: u8 = 2;
const NAME_ERROR: u8 = 3;

/// The behaviour of the name server.
#[derive(Clone, Copy, Debug)]
pub enum Dns {
    Working,
    /// Answers correctly after a delay.
    Slow(Duration),
    /// Answers every query with SERVFAIL.
    Failing,
}

pub(crate) struct NameServer {
    zone: Arc<Mutex<Zone>>,
}

struct Zone {
    behaviour: Dns,
    records: BTreeMap<String, Vec<Ipv4Addr>>,
}

impl NameServer {
    /// Starts the server on isolated hosts, and keeps its configuration files in `dir`.
    pub fn start(hosts: &[Host], dir: &Path) -> NameServer {
        for (name, text) in [("resolv.conf", "nameserver 127.0.0.1\n"), ("nsswitch.conf", "hosts: dns\n")] {
            let (source, target) = (dir.join(name), Path::new("/etc").join(name));
            std::fs::write(&source, text).expect("the cluster's directory is writable");
            for host in hosts {
                host.exec("mount", [Path::new("--bind"), &source, &target]);
            }
        }
        let records = (0..hosts.len()).map(|member| (peer_name(member), vec![member_ip(member)])).collect();
        let zone = Arc::new(Mutex::new(Zone { behaviour: Dns::Working, records }));
        for host in hosts {
            let socket = host.run(|| UdpSocket::bind((Ipv4Addr::LOCALHOST, 53))).expect("port 53 is free in a new namespace");
            let zone = Arc::downgrade(&zone);
            std::thread::spawn(move || serve(Arc::new(socket), &zone));
        }
        NameServer { zone }
    }

    pub fn set(&self, behaviour: Dns) {
        self.zone.lock().unwrap().behaviour = behaviour;
    }

    pub fn set_pool(&self, addresses: Vec<Ipv4Addr>) {
        self.zone.lock().unwrap().records.insert(POOL.into(), addresses);
    }
}

pub(crate) fn peer_name(member: usize) -> String {
    format!("m{member}.cluster.test")
}

fn serve(socket: Arc<UdpSocket>, zone: &Weak<Mutex<Zone>>) {
    socket.set_read_timeout(Some(IDLE_TIMEOUT)).expect("the timeout is not zero");
    let mut query = [0; 512];
    while let Some(zone) = zone.upgrade() {
        let Ok((length, client)) = socket.recv_from(&mut query) else { continue };
        let zone = zone.lock().unwrap();
        let behaviour = zone.behaviour;
        let Some(response) = respond(&query[..length], &zone) else { continue };
        let socket = socket.clone();
        // One thread per response, so that delays do not add up.
        std::thread::spawn(move || {
            if let Dns::Slow(delay) = behaviour {
                std::thread::sleep(delay);
            }
            let _ = socket.send_to(&response, client);
        });
    }
}

/// The response to a query with one question (RFC 1035, section 4.1), or `None` if the query is malformed.
fn respond(query: &[u8], zone: &Zone) -> Option<Vec<u8>> {
    let (mut labels, mut offset) = (Vec::new(), HEADER_LENGTH);
    while let length @ 1.. = usize::from(*query.get(offset)?) {
        labels.push(std::str::from_utf8(query.get(offset + 1..offset + 1 + length)?).ok()?);
        offset += 1 + length;
    }
    // The name's terminator, the type and the class.
    let question = query.get(HEADER_LENGTH..offset + 5)?;
    let wants_ipv4 = query[offset + 1..offset + 3] == TYPE_A;
    let name = labels.join(".");
    let (code, addresses): (u8, &[Ipv4Addr]) = match (zone.behaviour, zone.records.get(&name)) {
        (Dns::Failing, _) => (SERVER_FAILURE, &[]),
        (_, None) => (NAME_ERROR, &[]),
        (_, Some(addresses)) => (NO_ERROR, if wants_ipv4 { addresses } else { &[] }),
    };
    // The query's ID; the flags of an authoritative response; the counts of the four sections.
    let mut response = vec![query[0], query[1], 0x85, 0x80 | code, 0, 1, 0, addresses.len() as u8, 0, 0, 0, 0];
    response.extend(question);
    for address in addresses {
        // A pointer to the question's name, type A, class IN, a TTL of 0, and the address's length.
        response.extend([0xc0, HEADER_LENGTH as u8, 0, 1, 0, 1, 0, 0, 0, 0, 0, 4]);
        response.extend(address.octets());
    }
    Some(response)
}
