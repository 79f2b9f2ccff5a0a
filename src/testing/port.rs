//! A free loopback port that stays reserved while its server is stopped.
//!
//! The reservation is a socket that is bound, but does not listen. Connections to the port are refused, and the OS does not assign it to
//! other sockets that request an ephemeral port. A listener can still bind to the port explicitly.

use std::net::{Ipv4Addr, SocketAddr, TcpListener};

use tokio::net::TcpSocket;

use crate::error::{Error, Result};
use crate::system::PortReservation;
use crate::util::listening::Listening;

pub(super) struct Port {
    pub address: SocketAddr,
    _reservation: PortReservation,
}

impl Port {
    pub fn reserve() -> Result<Port> {
        Port::reserve_at((Ipv4Addr::LOCALHOST, 0).into())
    }

    pub fn reserve_at(address: SocketAddr) -> Result<Port> {
        let reserve = || {
            let socket = if address.is_ipv6() { TcpSocket::new_v6() } else { TcpSocket::new_v4() }?;
            // A fixed port may still have connections of an earlier server that are closing.
            socket.set_reuseaddr(address.port() != 0)?;
            socket.bind(address)?;
            // Allow a listener to bind beside the reservation.
            socket.set_reuseaddr(true)?;
            Ok(Port { address: socket.local_addr()?, _reservation: PortReservation::new(socket)? })
        };
        reserve().map_err(|err| Error::io("listen on", address.to_string(), err))
    }

    /// A non-blocking listener.
    pub fn listen(&self) -> Result<Listening<TcpListener>> {
        let listener = TcpListener::bind(self.address).and_then(|listener| listener.set_nonblocking(true).map(|()| listener));
        listener.map(Listening::new).map_err(|err| Error::io("listen on", self.address.to_string(), err))
    }
}
