//! TLS: connection admission, and authentication of both sides.
//!
//! [`Tls::open`] reads the configured files at startup. It builds an [`Acceptor`] for the listeners of each *plane* (client ports or peer
//! ports), and a [`Connector`] for connections to other members. [`connector`] builds a connector for a client. [`peers`] builds an
//! acceptor and a connector for a node that has no member yet.
//!
//! rustls implements the protocol, with *ring* for cryptography. *ring* needs only a C compiler to build. The alternative, aws-lc-rs, needs
//! CMake and several times the code, and adds only hybrid key exchanges and FIPS, which quorate does not need. Certificates are verified by
//! Go's rules ([`chain`]). RustCrypto's crates supply the [algorithms](signature) that *ring* lacks.
//!
//! ```text
//! socket -> Acceptor::accept: handshake, in bounded time and number -> client's certificate: CA, names, address -> bytes, parsed only now
//! URL    -> Connector: TCP, handshake, server's certificate: CA, host of the URL, names                          -> bytes
//! ```
//!
//! Files are reloaded when they change ([`files`]). A new certificate or CA applies from the next handshake on. Accepted connections are
//! verified again, and end if their CA is gone or their certificate is revoked.
//!
//! # Invariants
//! - If a CA is configured, a client completes the handshake only with a certificate that the CA issued, or a certificate that is itself in
//!   the CA file. Session resumption is disabled: each connection presents its certificate, and is refused if it has since expired or its
//!   CA was removed.
//! - A handshake's timeout counts only the time that it [waits for its client](handshakes), never the time that it waits for this server.
//! - The server side of a handshake runs on the acceptor's own [threads](workers).
//! - Startup errors name the setting, its file and the problem. Keys never appear in logs or errors.
//! - Plaintext connections never use this module.
//!
//! # Users
//! The common name of a client's certificate is its user name: [`Acceptor::client_certificate`].
//!
//! # Generated certificates
//! With `auto-tls` and `peer-auto-tls`, a member generates its own certificates ([`generated`]). Members then accept any peer certificate,
//! which provides encryption but no authentication.
//!
//! # A cluster's own CA
//! Nodes of the embedded mode may use their cluster's own CA instead of certificate files: see [`node`].
//!
//! # Caveats
//! - RSA keys of less than 2048 bits, and the curve P-224, are refused. Go accepts them.
//! - Revocation lists are matched by serial number only ([`revocation`]), and apply only to client certificates.

mod accept;
mod admitted;
pub(crate) mod certificate;
mod chain;
mod connect;
mod constraints;
mod encoding;
mod expiry;
mod files;
#[cfg(fuzzing)]
pub(crate) mod fuzz;
mod generated;
mod handshakes;
mod identity;
pub(crate) mod key;
mod names;
mod node;
mod node_config;
mod peer_address;
pub(crate) mod pem_file;
mod reason;
mod revocation;
mod settings;
pub(crate) mod signature;
#[cfg(test)]
mod tests;
mod verify;
mod workers;

use std::time::SystemTime;

use crate::config::tls::{FileNames, cipher_suite};
use crate::config::{Config, TlsFiles, Url};
use crate::error::{Error, Result};
use crate::util::shortage::if_usable;

pub(crate) use accept::{Acceptor, ServerStream, written};
pub(crate) use connect::Connector;
pub(crate) use identity::{ClientCertificate, NodeIdentity, Subject, Trust};
pub(crate) use node::{NodeKey, NodeTls, certificate_pem, create_authority, derived_id, is_derived, issue};
use settings::Settings;

/// Creates a client's connector. `names` are the names of its file settings, for errors.
///
/// # Errors
/// `Config`, if a file is missing, unreadable or invalid.
pub(crate) fn connector(names: FileNames, files: &TlsFiles) -> Result<Connector> {
    Connector::open(Settings::of_client(names, files, false)?)
}

/// Like [`connector`], but accepts any server's certificate.
///
/// # Errors
/// As [`connector`].
pub(crate) fn connector_without_verification(names: FileNames, files: &TlsFiles) -> Result<Connector> {
    Connector::open(Settings::of_client(names, files, true)?)
}

/// Like [`connector`], for a proxy. It never presents a certificate with a common name, because the cluster would authenticate all of the
/// proxy's callers as that user. If a renewed certificate has a common name, the previous certificate stays in use. With
/// `trusts_any_server`, the servers' certificates are not verified.
///
/// # Errors
/// As [`connector`].
pub(crate) fn anonymous_connector(names: FileNames, files: &TlsFiles, trusts_any_server: bool) -> Result<Connector> {
    Connector::open(Settings::of_client(names, files, trusts_any_server)?.anonymous())
}

/// The certificates in the system's trust store.
///
/// # Errors
/// `Io` during a shortage of file descriptors, which may have left some of the certificates out.
fn system_certificates() -> Result<Vec<rustls::pki_types::CertificateDer<'static>>> {
    let loaded = rustls_native_certs::load_native_certs();
    for error in loaded.errors {
        if let rustls_native_certs::ErrorKind::Io { inner, path } = error.kind {
            // Only a shortage of file descriptors is passed on. A file that is unreadable for another reason is skipped.
            if_usable::<()>(Err(Error::io("read", &path, inner)))?;
        }
    }
    Ok(loaded.certs)
}

/// A verifier for servers outside the cluster, which uses the system's trust store; `None` if that store is empty.
///
/// # Errors
/// As [`system_certificates`].
#[cfg(feature = "object-store")]
pub(crate) fn system_verifier() -> Result<Option<std::sync::Arc<dyn rustls::client::danger::ServerCertVerifier>>> {
    let certificates = system_certificates()?;
    if certificates.is_empty() {
        return Ok(None);
    }
    let trusted = Some(chain::TrustedCertificates::new(certificates));
    Ok(Some(std::sync::Arc::new(verify::ServerVerifier { trusted, domain: None, allowed: Default::default() })))
}

/// Whether the file `chain` has a certificate that is valid for the name `localhost`, but none that is valid for the loopback `address`.
pub(crate) fn lists_only_localhost(chain: &std::path::Path, address: std::net::IpAddr) -> bool {
    let blocks = pem_file::blocks(&std::fs::read(chain).unwrap_or_default());
    let lists = |name: rustls::pki_types::ServerName<'_>| {
        let verify = |parsed: rustls::server::ParsedCertificate<'_>| rustls::client::verify_server_name(&parsed, &name);
        blocks.iter().any(|block| (&rustls::pki_types::CertificateDer::from(block.contents())).try_into().and_then(verify).is_ok())
    };
    "localhost".try_into().is_ok_and(lists) && !lists(address.into())
}

/// Creates the peer acceptor and connector for a node without a server. Both use the peer settings of `config`, as the node's server will
/// later. `names` are the names of the file settings, for error messages.
///
/// # Errors
/// `Config`, if a file is missing, unreadable or invalid.
pub(crate) fn peers(names: FileNames, config: &Config) -> Result<(Acceptor, Connector)> {
    let settings = Settings::new("peer-", &config.peer_transport_security, config).with_names(names);
    // With `check_address`, a peer must connect from an address that its certificate is issued for.
    let check_address = !config.peer_transport_security.skip_client_san_verification;
    Ok((Acceptor::open("peer", settings.clone(), check_address)?, Connector::open(settings)?))
}

/// A member's acceptors and connector. Each is `None` if unused.
#[derive(Clone)]
pub(crate) struct Tls {
    /// The acceptor for client listeners with `https` URLs.
    pub client: Option<Acceptor>,
    /// The acceptor for peer listeners with `https` URLs.
    pub peer: Option<Acceptor>,
    /// The connector for members with `https` URLs.
    pub connector: Option<Connector>,
}

impl Tls {
    /// Reads the configured files that are in use.
    ///
    /// # Errors
    /// `Config`, if a file is unreadable or invalid.
    pub fn open(config: &Config) -> Result<Tls> {
        let clients = &config.client_transport_security;
        let peers = &config.peer_transport_security;
        let unsupported: Vec<&str> = config.cipher_suites.iter().map(String::as_str).filter(|name| cipher_suite(name).is_none()).collect();
        if !unsupported.is_empty() {
            tracing::warn!(suites = ?unsupported, "ignoring unsupported cipher suites");
        }

        let serves_clients = config.client_listeners().any(Url::is_tls);
        let serves_peers = config.listen_peer_urls.iter().any(Url::is_tls);
        // Warn of settings that have no effect. Each row has a plane's name, whether it has a TLS listener, its settings, and its first
        // listener without TLS.
        for (plane, serves, files, plain) in [
            ("client", serves_clients, clients, config.client_listeners().find(|url| !url.is_tls())),
            ("peer", serves_peers, peers, config.listen_peer_urls.iter().find(|url| !url.is_tls())),
        ] {
            // `is_generated` is false if a certificate or key file is set, because the files take precedence over `auto_tls`.
            if files.auto_tls && !files.is_generated() {
                tracing::warn!("ignoring {plane} auto TLS since certs given");
            }
            if let Some(url) = plain
                && files.asks_for_certificates()
            {
                tracing::warn!(%url, "this URL is not https: its clients are not asked for a certificate");
            } else if !serves && (files.cert_file.is_some() || files.auto_tls) {
                tracing::warn!("a certificate is configured, but no https URL to listen on");
            }
        }

        // Skip the planes with generated certificates. `open_generated` sets them up later, once the member owns its data directory.
        let mut tls = Tls { client: None, peer: None, connector: None };
        if serves_clients && !clients.is_generated() {
            let check_address = false;
            tls.client = Some(Acceptor::open("client", Settings::new("", clients, config), check_address)?);
        }
        if !peers.is_generated() {
            tls.open_peers(config, Settings::new("peer-", peers, config))?;
        }
        Ok(tls)
    }

    /// Sets up the planes that use [generated](generated) certificates. The certificates are stored in the data directory, which this
    /// member must already own exclusively.
    ///
    /// # Errors
    /// `Io`, `Config`.
    pub fn open_generated(&mut self, config: &Config) -> Result<()> {
        let clients = &config.client_transport_security;
        let peers = &config.peer_transport_security;
        let dir = config.effective_data_dir().join("fixtures");
        let years = config.self_signed_cert_validity;
        let now = SystemTime::now();
        if clients.is_generated() && config.client_listeners().any(Url::is_tls) {
            let urls = config.client_listeners().chain(&config.advertise_client_urls);
            let pair = generated::key_pair(&dir.join("client"), urls, years, now)?;
            let check_address = false;
            self.client = Some(Acceptor::open("client", Settings::new("", clients, config).generated(pair), check_address)?);
        }
        if peers.is_generated() {
            let urls = config.listen_peer_urls.iter().chain(&config.initial_advertise_peer_urls);
            let pair = generated::key_pair(&dir.join("peer"), urls, years, now)?;
            self.open_peers(config, Settings::new("peer-", peers, config).generated(pair))?;
        }
        Ok(())
    }

    /// The connector of a command that calls peer ports with a member's settings. It writes no files.
    ///
    /// # Errors
    /// As [`open`](Self::open).
    pub fn peer_connector(config: &Config) -> Result<Option<Connector>> {
        let files = &config.peer_transport_security;
        let settings = Settings::new("peer-", files, config);
        // The members' generated certificates cannot be verified. The command then accepts any certificate, and presents none.
        let settings = if files.is_generated() { settings.for_generated_peers() } else { settings };
        config.has_tls_peers().then(|| Connector::open(settings)).transpose()
    }

    fn open_peers(&mut self, config: &Config, settings: Settings) -> Result<()> {
        if config.has_tls_peers() {
            self.connector = Some(Connector::open(settings.clone())?);
        }
        if config.listen_peer_urls.iter().any(Url::is_tls) {
            let check_address = !config.peer_transport_security.skip_client_san_verification;
            self.peer = Some(Acceptor::open("peer", settings, check_address)?);
        }
        Ok(())
    }
}
