//! Builds the acceptors and the connector of a node whose cluster has its own CA. [`node`](super::node) verifies the certificates.

use std::sync::Arc;

use rustls::client::Resumption;
use rustls::server::NoServerSessionStorage;
use rustls::{ClientConfig, ServerConfig};

use super::node::{Expected, NodeTls};
use super::settings::PROTOCOLS;
use super::{Acceptor, Connector, Tls};
use crate::error::{Error, Result};

impl NodeTls {
    /// The acceptors and the connector of this node's server.
    ///
    /// # Errors
    /// `Failed` if rustls supports no protocol version.
    pub fn for_server(&self) -> Result<Tls> {
        let client = Some(self.acceptor("client", Expected::Certified)?);
        Ok(Tls { client, peer: Some(self.peer_acceptor()?), connector: Some(self.server_connector()?) })
    }

    /// The acceptor of the peer port. It admits nodes without a certificate from the CA, so that they can ask for one.
    ///
    /// # Errors
    /// As [`for_server`](Self::for_server).
    pub fn peer_acceptor(&self) -> Result<Acceptor> {
        self.acceptor("peer", Expected::AnyNode(None))
    }

    /// A connector that accepts any server of the cluster.
    ///
    /// # Errors
    /// As [`for_server`](Self::for_server).
    pub fn server_connector(&self) -> Result<Connector> {
        let builder = ClientConfig::builder_with_provider(self.provider()).with_safe_default_protocol_versions();
        let builder = builder.map_err(Error::failed)?.dangerous().with_custom_certificate_verifier(self.verifier(Expected::Server));
        let mut config = builder.with_client_cert_resolver(Arc::new(self.clone()));
        // Offer only `h2`.
        config.alpn_protocols = PROTOCOLS.iter().take(1).map(|name| name.to_vec()).collect();
        config.resumption = Resumption::disabled();
        Ok(Connector::of_node(config, self.clone()))
    }

    fn acceptor(&self, plane: &'static str, expected: Expected) -> Result<Acceptor> {
        let builder = ServerConfig::builder_with_provider(self.provider()).with_safe_default_protocol_versions();
        let builder = builder.map_err(Error::failed)?.with_client_cert_verifier(self.verifier(expected));
        let mut config = builder.with_cert_resolver(Arc::new(self.clone()));
        config.alpn_protocols = PROTOCOLS.map(<[u8]>::to_vec).to_vec();
        config.session_storage = Arc::new(NoServerSessionStorage {});
        config.send_tls13_tickets = 0;
        Ok(Acceptor::of_node(plane, config, self.clone()))
    }
}
