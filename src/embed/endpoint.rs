//! The local etcd endpoint of a node with a mirror: the port `KV_CLIENT_PORT` on loopback.
//!
//! A node's server listens there itself. Without a server the node runs a [proxy](crate::proxy), which admits the same clients as the
//! store:
//!
//! | store | callers need | the endpoint presents |
//! |---|---|---|
//! | embedded, with TLS | a certificate from the cluster's CA | the node's certificate |
//! | etcd, and the node has a client certificate | a certificate from `KV_TLS_CA`, or else `TLS_ETCD_CA` | `KV_TLS_CERT`, or else that client certificate |
//! | etcd, with `KV_TLS_*` only | as configured by `KV_TLS_*` | `KV_TLS_CERT` |
//! | any other | nothing | plain text |

use super::bootstrap::client::node_url;
use super::config::{Backend, EmbedConfig};
use crate::api::Listener;
use crate::client::{Client, Mirror};
use crate::config::{Config, TransportSecurity, Url};
use crate::error::{Error, Result};
use crate::proxy::{Proxy, ProxyPorts};
use crate::tls::{self, NodeTls, Tls};

/// The URL on which a node's server has to listen in addition to its own address, if any.
pub(super) fn server_url(config: &EmbedConfig) -> Result<Option<Url>> {
    let own = config.listening_ip()?;
    let is_needed = !config.mirror.is_empty() && !own.is_loopback() && !own.is_unspecified();
    is_needed.then(|| node_url(&config.endpoint_address().to_string(), config.is_tls()).parse()).transpose()
}

/// Opens the endpoint of a node without a server. `own_ca` is set if the cluster has its own CA.
///
/// # Errors
/// `Io` for the port; `Config` for a certificate file.
pub(super) async fn open(config: &EmbedConfig, own_ca: Option<&NodeTls>, client: Client, mirror: Mirror) -> Result<ProxyPorts> {
    let (address, mut server) = (config.endpoint_address(), config.member());
    if config.backend == Backend::Etcd {
        server.client_transport_security = security_of_etcd(config, &server)?;
    }
    server.peer_transport_security = TransportSecurity::default();
    let acceptor = match own_ca {
        Some(tls) => tls.for_server()?.client,
        None if server.client_transport_security.cert_file.is_some() => {
            server.listen_client_urls = vec![node_url(&address.to_string(), true).parse()?];
            Tls::open(&server)?.client
        }
        None => None,
    };
    let listener = Listener::tcp(address, false).await.map_err(|err| err.of_setting("KV_CLIENT_PORT"))?;
    let listener = match acceptor {
        Some(acceptor) if own_ca.is_some() && !config.is_tls() => listener.with_optional_tls(acceptor),
        Some(acceptor) => listener.with_tls(acceptor),
        None => listener,
    };
    tracing::info!(%address, "serving the etcd API to this machine");
    Proxy::new(client, Some(mirror)).serve(&server, vec![listener], Vec::new())
}

/// The endpoint's TLS settings with an external etcd. If this node uses a client certificate for etcd, the endpoint's callers need one too.
fn security_of_etcd(config: &EmbedConfig, server: &Config) -> Result<TransportSecurity> {
    let Some(own) = &config.etcd_tls.cert else { return Ok(server.client_transport_security.clone()) };
    // etcd's own certificate and its clients' certificates may come from different CAs.
    let ca = config.tls.ca.as_ref().or(config.etcd_tls.ca.as_ref().filter(|ca| tls::names_issuer(own, ca))).ok_or_else(|| {
        let why = "TLS_ETCD_CLIENT_CERT was not issued by TLS_ETCD_CA, so the local endpoint cannot tell which clients etcd admits";
        Error::Config(format!("{why}; set KV_TLS_CA to the CA of etcd's clients, with KV_TLS_CERT and KV_TLS_KEY"))
    })?;
    let pair = if config.tls.cert.is_some() { &config.tls } else { &config.etcd_tls };
    Ok(TransportSecurity {
        cert_file: pair.cert.clone(),
        key_file: pair.key.clone(),
        trusted_ca_file: Some(ca.clone()),
        client_cert_auth: true,
        ..server.client_transport_security.clone()
    })
}
