//! Shows that a member keeps dialing a port on loopback.
//!
//! A new member listens for the calls of an older cluster before it serves. On loopback that would slow down every test's server, although
//! all possible callers are on this machine. So a member that fails to dial a port on loopback holds a [`Beacon`], an abstract socket that
//! is named after the port, and a new member listens only if it finds one. Like loopback, the name belongs to the network namespace.

use std::io;
use std::os::unix::net::{SocketAddr, UnixDatagram};

use crate::config::Url;
use crate::runtime::environment;
use crate::system::abstract_socket_address;

pub(super) struct Beacon {
    _socket: UnixDatagram,
}

impl Beacon {
    /// `None` if the URL is not on loopback, or if another member has the beacon.
    pub fn hold(url: &str) -> Option<Beacon> {
        let port = loopback_port(&url.parse().ok()?).filter(|_| !environment::is_simulated())?;
        Some(Beacon { _socket: UnixDatagram::bind_addr(&address(port).ok()?).ok()? })
    }
}

/// Whether another member may be dialing the listener at this URL.
pub(crate) fn may_be_dialed(url: &Url) -> bool {
    let has_beacon = |port| UnixDatagram::unbound()?.connect_addr(&address(port)?);
    url.socket_path().is_none() && loopback_port(url).is_none_or(|port| has_beacon(port).is_ok())
}

fn loopback_port(url: &Url) -> Option<u16> {
    url.port().filter(|_| url.listen_ip().is_some_and(|ip| ip.is_loopback()))
}

fn address(port: u16) -> io::Result<SocketAddr> {
    abstract_socket_address(format!("quorate/dialing/{port}").as_bytes())
}
