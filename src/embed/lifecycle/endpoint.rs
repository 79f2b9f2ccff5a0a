//! The local etcd endpoint of a node with a mirror: the port `KV_CLIENT_PORT` on loopback.
//!
//! It is a [proxy](crate::proxy) over the node's client and its mirror, and outlives every change of role. The exception is a node whose
//! server itself listens at that loopback address: the server takes the port over while it runs.
//!
//! The store sees only the node's certificate, so the endpoint admits no caller that the store might refuse, unless a setting names it:
//!
//! | store | callers need | the endpoint presents |
//! |---|---|---|
//! | embedded, with TLS | a certificate from the cluster's CA | the node's certificate |
//! | etcd, and the node has a client certificate | a certificate from `KV_TLS_CA`, or else that client certificate | `KV_TLS_CERT`, or else that client certificate |
//! | etcd, with `KV_TLS_*` only | as configured by `KV_TLS_*` | `KV_TLS_CERT` |
//! | any other | nothing | plain text |

use crate::api::Listener;
use crate::config::{Config, TransportSecurity};
use crate::embed::bootstrap::client::node_url;
use crate::embed::config::{Backend, EmbedConfig};
use crate::error::Result;
use crate::net::tls::{self, NodeTls, Tls};
use crate::proxy::{Proxy, ProxyPorts};

/// Whether the node's server listens at the endpoint's own address. That is so if the node listens on any loopback IP, because the endpoint
/// then uses the same IP.
pub(super) fn is_taken_by_server(config: &EmbedConfig) -> bool {
    config.listening_ip().is_ok_and(|ip| ip.is_loopback())
}

/// Opens the endpoint. `own_ca` is the node's TLS state if the cluster issues its own certificates.
///
/// # Errors
/// `Io` for the port; `Config` for a certificate file.
pub(in crate::embed) async fn open(config: &EmbedConfig, own_ca: Option<&NodeTls>, proxy: Proxy) -> Result<ProxyPorts> {
    let address = config.endpoint_address();
    // The proxy takes its limits and TLS settings from a server configuration. It has no peer port.
    let mut server = config.member();
    if config.backend == Backend::Etcd {
        server.client_transport_security = security_of_etcd(config, &server);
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

    // Clients verify the advertised host against the certificate. So advertise `localhost` if the certificate lists that name, but not the
    // IP address.
    let certificate = server.client_transport_security.cert_file.as_ref();
    let needs_name = certificate.is_some_and(|file| tls::lists_only_localhost(file, address.ip()));
    let host = if needs_name { format!("localhost:{}", address.port()) } else { address.to_string() };
    // With the cluster's own CA, TLS is optional while the node only prepares for it (`TlsMode::Prepare`).
    let requires_tls = if own_ca.is_some() { config.is_tls() } else { acceptor.is_some() };

    let listener = Listener::tcp(address, config.shares_client_port()).await.map_err(|err| err.of_setting("KV_CLIENT_PORT"))?;
    let listener = match acceptor {
        Some(acceptor) if !requires_tls => listener.with_optional_tls(acceptor),
        Some(acceptor) => listener.with_tls(acceptor),
        None => listener,
    };

    tracing::info!(%address, "serving the etcd API to this machine");
    proxy.advertising(node_url(&host, requires_tls)).serve(&server, vec![listener], Vec::new())
}

/// The endpoint's TLS settings with an external etcd. If this node uses a client certificate for etcd, the endpoint's callers need one too.
fn security_of_etcd(config: &EmbedConfig, server: &Config) -> TransportSecurity {
    let Some(own) = &config.etcd_tls.cert else { return server.client_transport_security.clone() };

    // etcd may refuse other certificates of its clients' CA, by a revocation list or by their names.
    let pair = if config.tls.cert.is_some() { &config.tls } else { &config.etcd_tls };
    TransportSecurity {
        cert_file: pair.cert.clone(),
        key_file: pair.key.clone(),
        trusted_ca_file: Some(config.tls.ca.as_ref().unwrap_or(own).clone()),
        trusts_leaf_only: config.tls.ca.is_none(),
        client_cert_auth: true,
        ..server.client_transport_security.clone()
    }
}
