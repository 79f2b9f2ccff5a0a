//! Finds this machine's outbound IP address.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};

/// A stand-in for an internet address, from the range reserved for documentation. Nothing is ever sent to it.
pub(crate) const INTERNET: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1)), 9);

/// The source address that the system would use to reach `towards`. No packet is sent.
pub(crate) fn source_ip(towards: SocketAddr) -> Option<IpAddr> {
    let any: IpAddr = if towards.is_ipv6() { Ipv6Addr::UNSPECIFIED.into() } else { Ipv4Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind((any, 0)).ok()?;
    socket.connect(towards).ok()?;
    socket.local_addr().ok().map(|addr| addr.ip())
}
