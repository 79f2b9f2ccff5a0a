//! Stub for builds without the feature `tls`. No acceptor or connector can be created: a configuration that requires TLS is rejected.

use std::io;
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime};

use tokio::net::{TcpStream, UnixStream};
use tokio_util::either::Either;

use crate::config::tls::FileNames;
use crate::config::{Config, TlsFiles};
use crate::error::{Error, Result};
use crate::telemetry::expiry::Expiry;
use crate::telemetry::metrics::ClosedConnections;

pub(crate) use identity::{ClientCertificate, NodeIdentity, Subject, Trust};

mod identity;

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

pub(crate) fn anonymous_connector(names: FileNames, files: &TlsFiles, _: bool) -> Result<Connector> {
    connector(names, files)
}

pub(crate) fn lists_only_localhost(_: &std::path::Path, _: std::net::IpAddr) -> bool {
    false
}

pub(crate) fn peers(names: FileNames, _: &Config) -> Result<(Acceptor, Connector)> {
    connector(names, &TlsFiles::default()).map(|connector| match connector {})
}

#[derive(Clone, Default)]
pub(crate) struct Tls {
    pub client: Option<Acceptor>,
    pub peer: Option<Acceptor>,
    pub connector: Option<Connector>,
}

impl Tls {
    /// Always succeeds, because the validation of the configuration has already rejected `https` URLs.
    pub fn open(_: &Config) -> Result<Tls> {
        Ok(Tls::default())
    }

    pub fn peer_connector(_: &Config) -> Result<Option<Connector>> {
        Ok(None)
    }

    pub async fn follow_expiry(&self, _: impl Fn() -> bool, _: impl Fn(Vec<Expiry>)) -> std::convert::Infallible {
        std::future::pending().await
    }

    pub fn open_generated(&mut self, _: &Config) -> Result<()> {
        Ok(())
    }
}

#[derive(Clone)]
pub(crate) enum Acceptor {}

impl Acceptor {
    pub async fn accept(
        &self,
        _: Either<TcpStream, UnixStream>,
        _: &ClosedConnections,
        _: &(dyn Fn() -> usize + Sync),
    ) -> Option<ServerStream> {
        match *self {}
    }

    pub async fn enforce_changes(&self) -> std::convert::Infallible {
        match *self {}
    }

    pub fn client_certificate(_: &ServerStream) -> Option<Arc<ClientCertificate>> {
        None
    }
}

/// Uninhabited: this build has no TLS.
#[derive(Clone, Debug)]
pub(crate) enum Connector {}

impl Connector {
    pub fn is_required(&self) -> bool {
        match *self {}
    }

    pub fn to_member(&self, _: u64) -> Connector {
        match *self {}
    }

    pub fn to_any_node(&self, _: Arc<Mutex<Option<NodeIdentity>>>) -> Connector {
        match *self {}
    }

    /// # Errors
    /// Never fails: no `Connector` exists to call this on.
    pub async fn shake<S>(&self, _: &str, _: S) -> io::Result<S> {
        match *self {}
    }

    /// # Errors
    /// Never fails: no `Connector` exists to call this on.
    pub async fn shake_http1<S>(&self, _: &str, _: S) -> io::Result<S> {
        match *self {}
    }
}

fn unsupported<T>() -> Result<T> {
    Err(Error::Config("certificates from KV_TOKEN need the cargo feature `tls`".into()))
}

pub(crate) fn create_authority() -> Result<(Vec<u8>, Vec<u8>)> {
    unsupported()
}

pub(crate) fn issue(_: &[u8], _: &Subject, _: SystemTime, _: Duration) -> Result<Vec<u8>> {
    unsupported()
}

pub(crate) fn certificate_pem(_: &[u8]) -> String {
    String::new()
}

pub(crate) fn derived_id(_: &[u8]) -> u128 {
    0
}

pub(crate) fn is_derived(_: u128) -> bool {
    false
}

/// Defines an uninhabited type with these methods.
macro_rules! uninhabited {
    ($name:ident { $(fn $method:ident($($type:ty),*) -> $output:ty;)* }) => {
        #[derive(Clone)]
        pub(crate) enum $name {}

        impl $name {
            $(pub fn $method(&self, $(_: $type),*) -> $output {
                match *self {}
            })*
        }
    };
}

uninhabited!(NodeKey {
    fn to_pem() -> String;
    fn public() -> &[u8];
    fn derived_id() -> u128;
});

uninhabited!(NodeTls {
    fn key() -> &NodeKey;
    fn is_required() -> bool;
    fn set_trust(Trust) -> ();
    fn set_members(std::collections::BTreeMap<u64, u128>) -> ();
    fn set_certificate(Vec<u8>) -> Result<()>;
    fn expiry(&[u8]) -> Option<SystemTime>;
    fn for_server() -> Result<Tls>;
    fn peer_acceptor() -> Result<Acceptor>;
    fn server_connector() -> Result<Connector>;
});

impl NodeKey {
    pub fn generate() -> Result<NodeKey> {
        unsupported()
    }

    pub fn from_pem(_: &str) -> Result<NodeKey, String> {
        unsupported().map_err(|err| err.to_string())
    }
}

impl NodeTls {
    pub fn revoke_untrusted(&self, _: impl Fn(u128) -> bool) {
        match *self {}
    }

    pub fn new(_: u128, key: NodeKey, _: bool) -> Result<NodeTls> {
        match key {}
    }
}
