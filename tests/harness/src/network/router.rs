//! Forwards IPv4 packets between the members' TUN devices, and applies the faults.

use std::collections::BTreeMap;
use std::sync::{Mutex, Weak};
use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use tun_rs::SyncDevice;

use super::{Faults, MTU, SECOND_ADDRESS_OFFSET, SUBNET};

/// The maximum queue length of a bandwidth-limited link, expressed as the time to drain the queue. Further packets are dropped.
const BACKLOG_MAX: Duration = Duration::from_millis(500);

/// Packets read from one device before the other devices get their turn.
const BATCH_MAX: usize = 64;

/// The longest sleep before the router checks whether the network was dropped.
const IDLE_TIMEOUT: Duration = Duration::from_millis(100);

const PROTOCOL_TCP: u8 = 6;

struct Router {
    devices: Vec<SyncDevice>,
    /// The time at which each link finishes sending its backlog, by source and destination.
    busy_until: Vec<Vec<Instant>>,
    /// Destination and packet, by arrival time and sequence number. TCP's windows bound the size.
    in_flight: BTreeMap<(Instant, u64), (usize, Vec<u8>)>,
    sequence: u64,
    /// When each TCP connection last carried a packet, by the member and the port of its two ends.
    connections: BTreeMap<[(usize, u16); 2], Instant>,
}

/// Starts a thread that routes until `faults` is dropped.
pub(super) fn spawn(devices: Vec<SyncDevice>, faults: Weak<Mutex<Faults>>) {
    let busy_until = vec![vec![Instant::now(); devices.len()]; devices.len()];
    let mut router = Router { devices, busy_until, in_flight: BTreeMap::new(), sequence: 0, connections: BTreeMap::new() };
    std::thread::spawn(move || {
        while let Some(faults) = faults.upgrade() {
            for from in router.wait() {
                router.receive(from, &faults.lock().unwrap());
            }
            router.deliver();
        }
    });
}

impl Router {
    /// Sleeps until a device is readable or a packet is due, and returns the readable devices.
    fn wait(&self) -> Vec<usize> {
        let next_arrival = self.in_flight.first_key_value().map(|((arrival, _), _)| arrival.saturating_duration_since(Instant::now()));
        let timeout = Timespec::try_from(next_arrival.unwrap_or(IDLE_TIMEOUT)).expect("the timeout is short");
        let mut fds: Vec<_> = self.devices.iter().map(|device| PollFd::new(device, PollFlags::IN)).collect();
        // After an interruption no device is marked, and the caller tries again.
        let _ = poll(&mut fds, Some(&timeout));
        (0..fds.len()).filter(|&index| fds[index].revents().contains(PollFlags::IN)).collect()
    }

    fn receive(&mut self, from: usize, faults: &Faults) {
        let mut buffer = [0; MTU];
        for _ in 0..BATCH_MAX {
            let Ok(length) = self.devices[from].recv(&mut buffer) else { return };
            self.route(from, &buffer[..length], faults);
        }
    }

    fn route(&mut self, from: usize, packet: &[u8], faults: &Faults) {
        let Some(to) = destination(packet).filter(|&to| to < self.devices.len()) else { return };
        let link = faults.links[from][to];
        let is_blocked = tcp_ports(packet).is_some_and(|(_, port)| Some(port) == link.blocked_port);
        let is_too_large = link.packet_bytes_max.is_some_and(|max| packet.len() > max);
        if link.cut || is_blocked || is_too_large || (link.loss > 0.0 && rand::random_bool(link.loss)) {
            return;
        }
        let now = Instant::now();
        if let Some((timeout, (source, destination))) = link.idle_timeout.zip(tcp_ports(packet)) {
            let mut ends = [(from, source), (to, destination)];
            ends.sort_unstable();
            let last = self.connections.entry(ends).or_insert(now);
            if now - *last > timeout {
                return;
            }
            *last = now;
        }
        let mut departure = now;
        if let Some(rate) = link.bits_per_second {
            let start = self.busy_until[from][to].max(now);
            if start - now > BACKLOG_MAX {
                return;
            }
            departure = start + Duration::from_secs_f64((8 * packet.len()) as f64 / rate as f64);
            self.busy_until[from][to] = departure;
        }
        self.sequence += 1;
        self.in_flight.insert((departure + link.delay, self.sequence), (to, packet.to_vec()));
    }

    fn deliver(&mut self) {
        let now = Instant::now();
        while let Some(entry) = self.in_flight.first_entry().filter(|entry| entry.key().0 <= now) {
            let (to, packet) = entry.remove();
            // A packet that the device refuses is lost, and TCP retransmits it.
            let _ = self.devices[to].send(&packet);
        }
    }
}

/// The index of the member that an IPv4 packet is addressed to.
fn destination(packet: &[u8]) -> Option<usize> {
    let address = packet.get(16..20)?;
    let is_ipv4 = packet[0] >> 4 == 4;
    if is_ipv4 && address[..3] == SUBNET { usize::from(address[3] % SECOND_ADDRESS_OFFSET).checked_sub(1) } else { None }
}

/// The source port and the destination port of a TCP packet.
fn tcp_ports(packet: &[u8]) -> Option<(u16, u16)> {
    let header_length = 4 * usize::from(packet[0] & 0x0f);
    let ports = packet.get(header_length..header_length + 4)?;
    (packet[9] == PROTOCOL_TCP).then(|| (u16::from_be_bytes([ports[0], ports[1]]), u16::from_be_bytes([ports[2], ports[3]])))
}
