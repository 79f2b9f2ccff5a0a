//! The network between isolated members.
//!
//! Each member's namespace has one TUN device, and a [`router`] thread forwards IP packets between the devices. Faults act on packets, so
//! they are independent of the peer protocol and of the side that dialed, and TCP reacts as on a real network: it retransmits, backs off,
//! and gets no reset from a cut. Unlike `tc netem`, this needs no optional kernel module.

mod router;

use std::net::Ipv4Addr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tun_rs::{DeviceBuilder, SyncDevice};

use crate::host::Host;

/// The first three bytes of all members' addresses: TEST-NET-1.
const SUBNET: [u8; 3] = [192, 0, 2];
/// Packets to the address that is higher than a member's by this much also go to that member.
const SECOND_ADDRESS_OFFSET: u8 = 100;
pub(crate) const PEER_PORT: u16 = 2380;
const DEVICE: &str = "peers";
const MTU: usize = 1500;

/// One direction between two members. The default has no fault.
#[derive(Clone, Copy, Debug, Default)]
pub struct Link {
    /// One-way delay.
    pub delay: Duration,
    /// The bandwidth limit; `None` means unlimited.
    pub bits_per_second: Option<u64>,
    /// The probability that a packet is dropped.
    pub loss: f64,
    /// Drops larger packets silently, as a path with a wrong MTU does.
    pub packet_bytes_max: Option<usize>,
    /// Drops the packets to this TCP port.
    pub blocked_port: Option<u16>,
    /// Drops the packets of a connection that has once been idle for this long, as a stateful firewall does.
    pub idle_timeout: Option<Duration>,
    /// Drops all packets.
    pub cut: bool,
}

struct Faults {
    /// All links, indexed by source, then by destination.
    links: Vec<Vec<Link>>,
}

impl Faults {
    fn none(members: usize) -> Faults {
        Faults { links: vec![vec![Link::default(); members]; members] }
    }
}

/// Controls the links. Members are identified by their index in the cluster.
pub struct Network {
    faults: Arc<Mutex<Faults>>,
}

impl Network {
    /// Connects isolated hosts. The router stops when the network is dropped.
    pub(crate) fn connect(hosts: &[Host]) -> Network {
        let devices = hosts.iter().enumerate().map(|(member, host)| attach(member, host)).collect();
        let faults = Arc::new(Mutex::new(Faults::none(hosts.len())));
        router::spawn(devices, Arc::downgrade(&faults));
        Network { faults }
    }

    /// Changes the link in one direction.
    pub fn change(&self, from: usize, to: usize, change: impl FnOnce(&mut Link)) {
        change(&mut self.faults.lock().unwrap().links[from][to]);
    }

    pub fn change_all(&self, change: impl FnMut(&mut Link)) {
        self.faults.lock().unwrap().links.iter_mut().flatten().for_each(change);
    }

    /// Delays all links by half of `round_trip`.
    pub fn set_round_trip(&self, round_trip: Duration) {
        self.change_all(|link| link.delay = round_trip / 2);
    }

    /// Drops all packets between two members, in both directions.
    pub fn cut(&self, a: usize, b: usize) {
        self.change(a, b, |link| link.cut = true);
        self.change(b, a, |link| link.cut = true);
    }

    /// Drops all packets to the member's peer port, as a stateless firewall does. Connections that the member dials still work.
    pub fn block_peer_port(&self, member: usize) {
        self.faults.lock().unwrap().links.iter_mut().for_each(|from| from[member].blocked_port = Some(PEER_PORT));
    }

    /// Drops packets of more than `bytes` to and from a member.
    pub fn limit_packets(&self, member: usize, bytes: usize) {
        let links = &mut self.faults.lock().unwrap().links;
        links[member].iter_mut().for_each(|link| link.packet_bytes_max = Some(bytes));
        links.iter_mut().for_each(|from| from[member].packet_bytes_max = Some(bytes));
    }

    /// Limits the bandwidth of all links to a member.
    pub fn throttle(&self, member: usize, bits_per_second: u64) {
        self.faults.lock().unwrap().links.iter_mut().for_each(|from| from[member].bits_per_second = Some(bits_per_second));
    }

    /// Removes all faults.
    pub fn heal(&self) {
        let mut faults = self.faults.lock().unwrap();
        *faults = Faults::none(faults.links.len());
    }
}

pub(crate) fn member_ip(member: usize) -> Ipv4Addr {
    let [a, b, c] = SUBNET;
    Ipv4Addr::new(a, b, c, member as u8 + 1)
}

/// Replaces a host's address by its other one, and returns that.
pub(crate) fn renumber(host: &Host, current: Ipv4Addr) -> Ipv4Addr {
    let [a, b, c, last] = current.octets();
    let next = Ipv4Addr::new(a, b, c, (last + SECOND_ADDRESS_OFFSET) % (2 * SECOND_ADDRESS_OFFSET));
    host.exec("ip", ["address", "del", &format!("{current}/24"), "dev", DEVICE]);
    host.exec("ip", ["address", "add", &format!("{next}/24"), "dev", DEVICE]);
    next
}

fn attach(member: usize, host: &Host) -> SyncDevice {
    let device = host.run(|| DeviceBuilder::new().name(DEVICE).build_sync());
    let device = device.unwrap_or_else(|error| panic!("failed to create a TUN device, which needs /dev/net/tun: {error}"));
    device.set_nonblocking(true).expect("the device is open");
    host.exec("ip", ["address", "add", &format!("{}/24", member_ip(member)), "dev", DEVICE]);
    // The long queue prevents unintended loss while the router waits for a processor.
    host.exec("ip", ["link", "set", DEVICE, "mtu", &MTU.to_string(), "txqueuelen", "10000", "up"]);
    device
}
