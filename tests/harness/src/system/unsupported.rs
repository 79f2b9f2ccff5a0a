//! Systems without namespaces and seccomp.

use std::io;
use std::time::Duration;

pub(crate) fn enter_new_namespaces() -> io::Result<()> {
    Err(io::ErrorKind::Unsupported.into())
}

pub(crate) struct Call {
    pub thread: u32,
    pub name: &'static str,
    pub arguments: [u64; 6],
    pub is_write: bool,
    pub is_range_sync: bool,
}

pub(crate) struct Listener(std::convert::Infallible);

impl Listener {
    pub fn install() -> io::Result<Listener> {
        Err(io::ErrorKind::Unsupported.into())
    }

    pub fn install_for_shortages() -> io::Result<Listener> {
        Err(io::ErrorKind::Unsupported.into())
    }

    pub fn fail(&self, _call: &Call, _errno: i32) {
        match self.0 {}
    }

    pub fn receive(&self, _timeout: Duration) -> Option<Call> {
        match self.0 {}
    }

    pub fn resume(&self, _call: &Call) {
        match self.0 {}
    }
}
