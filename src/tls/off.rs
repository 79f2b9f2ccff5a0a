//! Stub for builds without the feature `tls`. No acceptor or connector can be created: a configuration that requires TLS is rejected.

use std::io;
use std::sync::Arc;

use tokio::net::{TcpStream, UnixStream};
use tokio_util::either::Either;

use crate::config::tls::FileNames;
use crate::config::{Config, TlsFiles};
use crate::error::{Error, Result};

/// Placeholder: this build has no TLS connections.
pub(crate) type ServerStream = tokio::io::Empty;

pub(crate) fn written(_: &ServerStream) -> u64 {
    0
}

pub(crate) fn connector(names: FileNames, _: &TlsFiles) -> Result<Connector> {
    Err(Error::Config(format!("{} is set, but this build has no TLS (the cargo feature `tls`)", names.ca)))
}

pub(crate) fn connector_without_verification(names: FileNames, files: &TlsFiles) -> Result<Connector> {
    connector(names, files)
}

pub(crate) fn peers(names: FileNames, _: &Config) -> Result<(Acceptor, Connector)> {
    connector(names, &TlsFiles::default()).map(|connector| match connector {})
}

#[derive(Default)]
pub(crate) struct Tls {
    pub client: Option<Acceptor>,
    pub peer: Option<Acceptor>,
    pub connector: Option<Connector>,
}

impl Tls {
    pub fn open(_: &Config) -> Result<Tls> {
        Ok(Tls::default())
    }

    pub fn open_generated(&mut self, _: &Config) -> Result<()> {
        Ok(())
    }
}

#[derive(Clone)]
pub(crate) enum Acceptor {}

impl Acceptor {
    pub async fn accept(&self, _: Either<TcpStream, UnixStream>) -> Option<ServerStream> {
        match *self {}
    }

    pub fn common_name(_: &ServerStream) -> Option<Arc<str>> {
        None
    }
}

/// Uninhabited: this build has no TLS.
#[derive(Clone, Debug)]
pub(crate) enum Connector {}

impl Connector {
    /// # Errors
    /// None.
    pub async fn shake<S>(&self, _: &str, _: S) -> io::Result<S> {
        match *self {}
    }

    /// # Errors
    /// None.
    pub async fn shake_http1<S>(&self, _: &str, _: S) -> io::Result<S> {
        match *self {}
    }
}
