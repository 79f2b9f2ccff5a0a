//! TLS: who may connect to whom, and how each side proves its identity.
//!
//! [`Tls::open`] reads the configured files once, and gives each plane its part: an [`Acceptor`] for listeners, a [`Connector`]
//! for connections to other members; [`connector`] makes one for a client, and [`peers`] both for a node that has no member yet. The
//! protocol is rustls'. Its cryptography is *ring*: it needs nothing but a C compiler to build, while aws-lc-rs brings CMake and several times
//! the code, for hybrid key exchanges and FIPS, which quorate does not need.
//!
//! ```text
//! socket -> Acceptor::accept: handshake, in bounded time and number -> client's certificate: CA, names, address -> bytes, parsed only now
//! URL    -> Connector: TCP, handshake, server's certificate: CA, host of the URL, names                          -> bytes
//! ```
//!
//! Files are read again when they change ([`files`]): a new certificate or CA is used from the next handshake on, open connections
//! stay.
//!
//! # Invariants
//! - Where a CA is configured, only clients with a certificate from it, or with one that is in its file, get past the handshake. There is no
//!   resumption: each connection shows its certificate anew, and one that has expired meanwhile, or whose CA was removed, is refused.
//! - A peer can hold a handshake for [`HANDSHAKE_TIMEOUT`](accept::HANDSHAKE_TIMEOUT) at most, and when there are too many, the oldest are
//!   aborted, not the new ones.
//! - Errors at the start name the setting, its file, and what is wrong with it. Keys are in no log line and no error.
//! - Without TLS no connection touches this module.
//!
//! # Users
//! A client's certificate names its user by the common name: [`Acceptor::common_name`].
//!
//! # Generated certificates
//! With `auto-tls` and `peer-auto-tls` a member generates its certificates itself ([`generated`]). Members then accept any other member's:
//! that keeps the content of connections secret, and nobody out.
//!
//! # Caveats
//! - rustls is stricter than Go: it does not accept a certificate without subject alternative names for any host.
//! - Revocation lists count by their serial numbers only ([`revocation`]), and only where a client shows its certificate.
//! - A peer's certificate with wildcard names is accepted from any address: to check it, the name of the address would have to be looked up,
//!   and whoever controls the address controls that, too.

mod accept;
mod certificate;
mod connect;
mod files;
mod generated;
mod reason;
mod revocation;
mod settings;
#[cfg(test)]
mod tests;
mod verify;

use std::time::SystemTime;

use crate::config::tls::{FileNames, cipher_suite};
use crate::config::{Config, TlsFiles, Url};
use crate::error::Result;

pub(crate) use accept::{Acceptor, ServerStream, written};
pub(crate) use connect::Connector;
pub(crate) use files::read_up_to;
use settings::Settings;

/// Makes the connector of a client. `names` are the names of its file settings, for errors.
///
/// # Errors
/// `Config`: a file is missing, cannot be read, or is not what it should be.
pub(crate) fn connector(names: FileNames, files: &TlsFiles) -> Result<Connector> {
    Connector::open(Settings::of_client(names, files, false)?)
}

/// The same, for servers whose certificates cannot be verified.
///
/// # Errors
/// As [`connector`].
pub(crate) fn connector_without_verification(names: FileNames, files: &TlsFiles) -> Result<Connector> {
    Connector::open(Settings::of_client(names, files, true)?)
}

/// What a node without a server uses on its peer port, and towards those of others: the same as its server will, by the peer plane of
/// `config`. `names` are the names of its file settings, for errors.
///
/// # Errors
/// `Config`: a file is missing, cannot be read, or is not what it should be.
pub(crate) fn peers(names: FileNames, config: &Config) -> Result<(Acceptor, Connector)> {
    let settings = Settings::new("peer-", &config.peer_transport_security, config)?.called(names);
    let check_address = !config.peer_transport_security.skip_client_san_verification;
    Ok((Acceptor::open("peer", settings.clone(), check_address)?, Connector::open(settings)?))
}

/// The parts of a member's planes, as far as they are used.
pub(crate) struct Tls {
    /// For client listeners with `https` URLs.
    pub client: Option<Acceptor>,
    /// For peer listeners with `https` URLs.
    pub peer: Option<Acceptor>,
    /// For connections to members with `https` URLs.
    pub connector: Option<Connector>,
}

impl Tls {
    /// Reads the configured files, as far as they are used.
    ///
    /// # Errors
    /// `Config`: a file cannot be read, or is not what it should be.
    pub fn open(config: &Config) -> Result<Tls> {
        let (clients, peers) = (&config.client_transport_security, &config.peer_transport_security);
        let unsupported: Vec<&str> = config.cipher_suites.iter().map(String::as_str).filter(|name| cipher_suite(name).is_none()).collect();
        if !unsupported.is_empty() {
            tracing::warn!(suites = ?unsupported, "these cipher suites are not supported, and never used");
        }
        let (serves_clients, serves_peers) = (config.client_listeners().any(Url::is_tls), config.listen_peer_urls.iter().any(Url::is_tls));
        for (plane, serves, files, plain) in [
            ("client", serves_clients, clients, config.client_listeners().find(|url| !url.is_tls())),
            ("peer", serves_peers, peers, config.listen_peer_urls.iter().find(|url| !url.is_tls())),
        ] {
            if files.auto_tls && !files.is_generated() {
                tracing::warn!("ignoring {plane} auto TLS since certs given");
            }
            if let Some(url) = plain.filter(|_| serves && files.asks_for_certificates()) {
                tracing::warn!(%url, "this URL is not https: its clients are not asked for a certificate");
            } else if !serves && (files.cert_file.is_some() || files.auto_tls) {
                tracing::warn!("a certificate is configured, but no https URL to listen on");
            }
        }
        let mut tls = Tls { client: None, peer: None, connector: None };
        if serves_clients && !clients.is_generated() {
            tls.client = Some(Acceptor::open("client", Settings::new("", clients, config)?, false)?);
        }
        if !peers.is_generated() {
            tls.open_peers(config, Settings::new("peer-", peers, config)?)?;
        }
        Ok(tls)
    }

    /// Opens what has a [generated](generated) certificate. That is in the data directory, which has to be this member's alone.
    ///
    /// # Errors
    /// `Io`, `Config`.
    pub fn open_generated(&mut self, config: &Config) -> Result<()> {
        let (clients, peers) = (&config.client_transport_security, &config.peer_transport_security);
        let (dir, years, now) = (config.effective_data_dir().join("fixtures"), config.self_signed_cert_validity, SystemTime::now());
        if clients.is_generated() && config.client_listeners().any(Url::is_tls) {
            let urls = config.client_listeners().chain(&config.advertise_client_urls);
            let pair = generated::key_pair(&dir.join("client"), urls, years, now)?;
            self.client = Some(Acceptor::open("client", Settings::new("", clients, config)?.generated(pair), false)?);
        }
        if peers.is_generated() {
            let urls = config.listen_peer_urls.iter().chain(&config.initial_advertise_peer_urls);
            let pair = generated::key_pair(&dir.join("peer"), urls, years, now)?;
            self.open_peers(config, Settings::new("peer-", peers, config)?.generated(pair))?;
        }
        Ok(())
    }

    fn open_peers(&mut self, config: &Config, settings: Settings) -> Result<()> {
        if settings.can_connect() {
            self.connector = Some(Connector::open(settings.clone())?);
        }
        if config.listen_peer_urls.iter().any(Url::is_tls) {
            let check_address = !config.peer_transport_security.skip_client_san_verification;
            self.peer = Some(Acceptor::open("peer", settings, check_address)?);
        }
        Ok(())
    }
}
