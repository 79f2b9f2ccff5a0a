//! Addresses for members that share the machine's loopback interface.

use std::net::{Ipv4Addr, SocketAddr, TcpListener};

/// Distinct free ports on a random loopback address.
///
/// Other tests bind other addresses, and outgoing connections use 127.0.0.1, so the ports remain free while a member restarts.
pub fn free_addresses(count: usize) -> Vec<SocketAddr> {
    let ip = Ipv4Addr::new(127, rand::random_range(1..255), rand::random(), rand::random_range(1..255));
    let listeners: Vec<_> = (0..count).map(|_| TcpListener::bind((ip, 0)).expect("loopback has a free port")).collect();
    listeners.iter().map(|listener| listener.local_addr().expect("the listener is bound")).collect()
}
