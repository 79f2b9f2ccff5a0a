//! A listening socket that releases its port as soon as it is dropped, if the system allows that.
//!
//! Closing the descriptor is not enough. While the host process spawns a child, the child briefly holds a copy of every descriptor. The
//! child's copy would keep the socket listening, and a restart on the same port would fail.

use std::ops::Deref;
use std::os::fd::AsFd;

use crate::system;

#[derive(Debug)]
pub(crate) struct Listening<T: AsFd> {
    socket: T,
    is_owner: bool,
}

impl<T: AsFd> Listening<T> {
    pub fn new(socket: T) -> Self {
        Listening { socket, is_owner: true }
    }

    /// Wraps a duplicate of another `Listening`'s socket. Dropping the duplicate does not release the port; only dropping the original
    /// does.
    #[cfg(feature = "testing")]
    pub fn duplicate(socket: T) -> Self {
        Listening { socket, is_owner: false }
    }
}

impl<T: AsFd> Deref for Listening<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.socket
    }
}

impl<T: AsFd> Drop for Listening<T> {
    fn drop(&mut self) {
        if self.is_owner {
            system::stop_listening(&self.socket);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use super::*;

    #[test]
    fn drop_releases_port_despite_duplicated_descriptor() {
        // No other test uses this address, so none can take the port.
        let listener = Listening::new(TcpListener::bind("127.0.0.77:0").unwrap());
        let address = listener.local_addr().unwrap();
        let _inherited = listener.try_clone().unwrap();
        assert!(TcpListener::bind(address).is_err());
        drop(listener);
        TcpListener::bind(address).unwrap();
    }
}
