//! Ports for members that must know each other's addresses before they listen.

use std::net::{Ipv4Addr, SocketAddr, UdpSocket};
use std::ops::Range;
use std::sync::Mutex;

use tokio::net::TcpSocket;

/// Below the range of ephemeral ports.
const PORTS: Range<u16> = 20_000..32_000;
const BLOCK: u16 = 100;

/// Distinct free ports on a random loopback address.
///
/// Other tests bind other addresses, and outgoing connections use 127.0.0.1, so the ports remain free while a member restarts.
pub fn free_addresses(count: usize) -> Vec<SocketAddr> {
    // macOS has only one loopback address.
    if quorate::internals::system::IS_PORTABLE {
        return (0..count).map(|_| (Ipv4Addr::LOCALHOST, free_port()).into()).collect();
    }

    let ip = Ipv4Addr::new(127, rand::random_range(1..255), rand::random(), rand::random_range(1..255));
    let probes: Vec<_> = (0..count).map(|_| probe((ip, 0).into()).expect("loopback has a free port")).collect();
    probes.iter().map(|probe| probe.local_addr().expect("the socket is bound")).collect()
}

/// Binds a socket without listening. A child process that is being spawned may still hold it later, which then blocks no listener.
fn probe(address: SocketAddr) -> std::io::Result<TcpSocket> {
    let socket = TcpSocket::new_v4()?;
    // With this option set, the system may choose a port that another probe holds.
    socket.set_reuseaddr(address.port() != 0)?;
    socket.bind(address)?;
    socket.set_reuseaddr(true)?;
    Ok(socket)
}

/// A free port of 127.0.0.1 that no other test gets, in this process or in another.
pub fn free_port() -> u16 {
    static UNUSED: Mutex<Range<u16>> = Mutex::new(0..0);
    let mut unused = UNUSED.lock().unwrap();
    loop {
        if let Some(port) = unused.find(|port| probe((Ipv4Addr::LOCALHOST, *port).into()).is_ok()) {
            return port;
        }
        *unused = reserve_block();
    }
}

/// Reserves ports by binding the first one for UDP until the process exits. The search starts at a different block in each
/// process, so that late requests meant for an earlier test's members rarely reach a new member.
fn reserve_block() -> Range<u16> {
    let blocks = PORTS.step_by(BLOCK.into());
    let reserve = |first: u16| UdpSocket::bind((Ipv4Addr::LOCALHOST, first)).map(std::mem::forget).ok().map(|()| first..first + BLOCK);
    let count = blocks.len();
    blocks.cycle().skip(std::process::id() as usize % count).take(count).find_map(reserve).expect("no free port on loopback")
}

pub fn url(port: u16) -> String {
    format!("http://127.0.0.1:{port}")
}
