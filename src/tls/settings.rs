//! Builds rustls configurations from settings and files.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::SystemTime;

use rustls::client::danger::ServerCertVerifier;
use rustls::client::{Resumption, WebPkiServerVerifier};
use rustls::crypto::CryptoProvider;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, Der, PrivateKeyDer, ServerName};
use rustls::server::{NoServerSessionStorage, WebPkiClientVerifier};
use rustls::{ClientConfig, RootCertStore, ServerConfig, SupportedProtocolVersion};

use super::certificate;
use super::files::read_up_to;
use super::generated::KeyPairFiles;
use super::revocation::RevokedSerials;
use super::verify::{AllowedNames, AnyServer, ClientVerifier, ServerVerifier, TrustedCertificates};
use crate::config::tls::{FileNames, cipher_suite};
use crate::config::{Config, TlsFiles, TlsVersion, TransportSecurity};
use crate::error::{Error, Result};

/// Maximum size of a certificate or key file; larger files are refused. An operating system's full CA bundle is about a fifth of this.
pub(super) const FILE_BYTES_MAX: u64 = 1 << 20;

/// Maximum size of a revocation list file, about 400,000 certificates; larger files are refused.
const CRL_BYTES_MAX: u64 = 16 << 20;

/// The protocols that listeners accept. Connections to members offer only `h2`.
pub(super) const PROTOCOLS: [&[u8]; 2] = [b"h2", b"http/1.1"];

/// The TLS settings of one plane. Cloning is fairly cheap.
#[derive(Clone)]
pub(super) struct Settings {
    /// The prefix of this plane's setting names.
    prefix: &'static str,
    /// Overrides the names of the file settings.
    names: Option<FileNames>,
    files: TransportSecurity,
    /// Whether to accept any server certificate. Needed when servers generate their own certificates, which cannot be verified.
    trusts_any_server: bool,
    allowed: AllowedNames,
    versions: Vec<&'static SupportedProtocolVersion>,
    provider: Arc<CryptoProvider>,
}

impl Settings {
    /// # Errors
    /// `Config`, for an invalid host name.
    pub fn new(prefix: &'static str, files: &TransportSecurity, config: &Config) -> Result<Settings> {
        let host = |name: &String| {
            let before = if prefix.is_empty() { "client-" } else { prefix };
            let wrong = |_| Error::Config(format!("{before}cert-allowed-hostname is {name:?}; it must be a host name or an address"));
            ServerName::try_from(name.clone()).map_err(wrong)
        };
        let hosts = files.allowed_hostname.iter().map(host).collect::<Result<_>>()?;
        let newest = config.tls_max_version.unwrap_or(TlsVersion::V1_3);
        let known = [(TlsVersion::V1_2, &rustls::version::TLS12), (TlsVersion::V1_3, &rustls::version::TLS13)];
        let versions = known.into_iter().filter(|(version, _)| (config.tls_min_version..=newest).contains(version));
        let mut provider = rustls::crypto::ring::default_provider();
        let chosen: Vec<&str> = config.cipher_suites.iter().filter_map(|name| cipher_suite(name)).collect();
        if !chosen.is_empty() {
            // As in Go, the TLS 1.3 cipher suites are not configurable.
            provider
                .cipher_suites
                .retain(|suite| suite.tls13().is_some() || suite.suite().as_str().is_some_and(|name| chosen.contains(&name)));
        }
        Ok(Settings {
            prefix,
            names: None,
            files: files.clone(),
            trusts_any_server: false,
            allowed: AllowedNames { names: files.allowed_cn.clone(), hosts },
            versions: versions.map(|(_, version)| version).collect(),
            provider: Arc::new(provider),
        })
    }

    /// The settings for a client of a cluster. `names` are the names of its file settings; `trusts_any_server` disables server
    /// verification.
    ///
    /// # Errors
    /// `Config`, if a required file is not set, such as the key for a certificate.
    pub fn of_client(names: FileNames, files: &TlsFiles, trusts_any_server: bool) -> Result<Settings> {
        let FileNames { ca, cert, key } = names;
        for (name, needed, why) in [
            (ca, files.ca.is_some() || trusts_any_server, "it is needed to verify the servers' certificates"),
            (cert, files.cert.is_some() || files.key.is_none(), "a key needs its certificate"),
            (key, files.key.is_some() || files.cert.is_none(), "a certificate needs its key"),
        ] {
            if !needed {
                return Err(Error::Config(format!("{name} is not set: {why}")));
            }
        }
        let files = TransportSecurity {
            trusted_ca_file: files.ca.clone(),
            client_cert_file: files.cert.clone(),
            client_key_file: files.key.clone(),
            ..TransportSecurity::default()
        };
        Ok(Settings { names: Some(names), trusts_any_server, ..Settings::new("", &files, &Config::default())? })
    }

    /// Overrides the names of the file settings.
    pub fn with_names(self, names: FileNames) -> Settings {
        Settings { names: Some(names), ..self }
    }

    /// Uses a generated key pair, and trusts any server, because other members generate their certificates too.
    pub fn generated(self, pair: KeyPairFiles) -> Settings {
        let files = TransportSecurity { cert_file: Some(pair.cert), key_file: Some(pair.key), ..self.files };
        Settings { files, trusts_any_server: true, ..self }
    }

    /// Whether outgoing connections are possible: a CA is configured, or any server is trusted.
    pub fn can_connect(&self) -> bool {
        self.trusts_any_server || self.files.trusted_ca_file.is_some()
    }

    /// The files that [`server`](Self::server) reads.
    pub fn server_files(&self) -> Vec<PathBuf> {
        let files = [&self.files.cert_file, &self.files.key_file, &self.files.trusted_ca_file, &self.files.crl_file];
        files.into_iter().flatten().cloned().collect()
    }

    /// The files that [`client`](Self::client) reads.
    pub fn client_files(&self) -> Vec<PathBuf> {
        let (cert, key) = self.files.client_files();
        [cert, key, self.files.trusted_ca_file.as_deref()].into_iter().flatten().map(Path::to_owned).collect()
    }

    /// The rustls configuration for a listener.
    ///
    /// # Errors
    /// `Config`, naming the file and the problem.
    pub fn server(&self) -> Result<ServerConfig> {
        let builder = ServerConfig::builder_with_provider(self.provider.clone());
        let builder = builder.with_protocol_versions(&self.versions).map_err(|err| self.unusable(&err))?;
        let builder = match self.roots()? {
            Some((roots, trusted)) => {
                let verifier = WebPkiClientVerifier::builder_with_provider(roots, self.provider.clone()).build();
                let inner = verifier.map_err(|err| self.unusable(&err))?;
                let (allowed, revoked) = (self.allowed.clone(), self.revoked()?);
                builder.with_client_cert_verifier(Arc::new(ClientVerifier { inner, trusted, allowed, revoked }))
            }
            None => builder.with_no_client_auth(),
        };
        let (chain, key) = self.identity("cert-file", "key-file", self.files.cert_file.as_deref(), self.files.key_file.as_deref())?;
        let built = builder.with_single_cert(chain, key);
        let mut config = built.map_err(|err| self.mismatch("cert-file", "key-file", self.files.cert_file.as_deref(), &err))?;
        config.alpn_protocols = PROTOCOLS.map(<[u8]>::to_vec).to_vec();
        // Disable session resumption, because a certificate that was valid an hour ago may no longer be valid.
        config.session_storage = Arc::new(NoServerSessionStorage {});
        config.send_tls13_tickets = 0;
        Ok(config)
    }

    /// The rustls configuration for connections to members.
    ///
    /// # Errors
    /// As [`server`](Self::server).
    pub fn client(&self) -> Result<ClientConfig> {
        let builder = ClientConfig::builder_with_provider(self.provider.clone());
        let builder = builder.with_protocol_versions(&self.versions).map_err(|err| self.unusable(&err))?;
        let verifier: Arc<dyn ServerCertVerifier> = if self.trusts_any_server {
            Arc::new(AnyServer(self.provider.signature_verification_algorithms))
        } else {
            let (roots, trusted) = self.roots()?.unwrap_or_else(|| (Arc::new(RootCertStore::empty()), TrustedCertificates(Vec::new())));
            let verifier = WebPkiServerVerifier::builder_with_provider(roots, self.provider.clone()).build();
            Arc::new(ServerVerifier { inner: verifier.map_err(|err| self.unusable(&err))?, trusted, allowed: self.allowed.clone() })
        };
        let builder = builder.dangerous().with_custom_certificate_verifier(verifier);
        let (cert_name, key_name) =
            if self.files.client_cert_file.is_some() { ("client-cert-file", "client-key-file") } else { ("cert-file", "key-file") };
        let (cert, key) = self.files.client_files();
        let mut config = if cert.is_some() {
            let (chain, private) = self.identity(cert_name, key_name, cert, key)?;
            builder.with_client_auth_cert(chain, private).map_err(|err| self.mismatch(cert_name, key_name, cert, &err))?
        } else {
            builder.with_no_client_auth()
        };
        config.alpn_protocols = PROTOCOLS.iter().take(1).map(|name| name.to_vec()).collect();
        config.resumption = Resumption::disabled();
        Ok(config)
    }

    /// The operator-facing name of a setting.
    fn named(&self, name: &str) -> String {
        match (&self.names, name) {
            (Some(names), "trusted-ca-file") => names.ca.into(),
            (Some(names), "cert-file" | "client-cert-file") => names.cert.into(),
            (Some(names), "key-file" | "client-key-file") => names.key.into(),
            (_, "crl-file") if self.prefix.is_empty() => "client-crl-file".into(),
            _ => format!("{}{name}", self.prefix),
        }
    }

    fn invalid_file(&self, name: &str, path: &Path, problem: impl std::fmt::Display) -> Error {
        Error::Config(format!("{} is {}; {problem}", self.named(name), path.display()))
    }

    fn unusable(&self, err: &dyn std::fmt::Display) -> Error {
        let plane = match self.names {
            _ if !self.prefix.is_empty() => "peers",
            Some(_) => "servers",
            None => "clients",
        };
        Error::Config(format!("the TLS settings for {plane} cannot be used: {err}"))
    }

    /// The error for a certificate and a key that cannot be used together.
    fn mismatch(&self, cert: &str, key: &str, path: Option<&Path>, err: &rustls::Error) -> Error {
        let path = path.unwrap_or(Path::new(""));
        match err {
            rustls::Error::InconsistentKeys(_) => {
                self.invalid_file(cert, path, format!("it does not match the key in {}", self.named(key)))
            }
            err => self.invalid_file(cert, path, format!("it cannot be used with {}: {err}", self.named(key))),
        }
    }

    fn read(&self, name: &str, path: &Path, max: u64) -> Result<Vec<u8>> {
        read_up_to(path, max).map_err(|err| self.invalid_file(name, path, format!("it cannot be read: {err}")))
    }

    fn certificates(&self, name: &str, path: &Path) -> Result<Vec<CertificateDer<'static>>> {
        let bytes = self.read(name, path, FILE_BYTES_MAX)?;
        let found = CertificateDer::pem_slice_iter(&bytes).collect::<std::result::Result<Vec<_>, _>>();
        let found = found.map_err(|err| self.invalid_file(name, path, format!("it is not PEM: {err}")))?;
        if found.is_empty() { Err(self.invalid_file(name, path, "there is no certificate in it")) } else { Ok(found) }
    }

    /// Loads a certificate chain and its key.
    fn identity(
        &self,
        cert_name: &str,
        key_name: &str,
        cert: Option<&Path>,
        key: Option<&Path>,
    ) -> Result<(Vec<CertificateDer<'static>>, PrivateKeyDer<'static>)> {
        let missing = |name: &str| Error::Config(format!("{} is not set", self.named(name)));
        let (cert, key) = (cert.ok_or_else(|| missing(cert_name))?, key.ok_or_else(|| missing(key_name))?);
        let chain = self.certificates(cert_name, cert)?;
        if let Some((from, until)) = chain.first().and_then(|first| certificate::validity(first)) {
            let now = SystemTime::now();
            if now > until {
                tracing::warn!(file = %cert.display(), "the certificate has expired");
            } else if now < from {
                tracing::warn!(file = %cert.display(), "the certificate is not valid yet");
            }
        }
        let private = PrivateKeyDer::from_pem_slice(&self.read(key_name, key, FILE_BYTES_MAX)?);
        let private =
            private.map_err(|err| self.invalid_file(key_name, key, format!("there is no private key in it that can be read: {err}")))?;
        Ok((chain, private))
    }

    fn roots(&self) -> Result<Option<(Arc<RootCertStore>, TrustedCertificates)>> {
        let Some(path) = &self.files.trusted_ca_file else { return Ok(None) };
        let mut roots = RootCertStore::empty();
        let trusted = self.certificates("trusted-ca-file", path)?;
        for (at, certificate) in trusted.iter().enumerate() {
            let wrong = |err| self.invalid_file("trusted-ca-file", path, format!("certificate {} in it cannot be used: {err}", at + 1));
            roots.add(certificate.clone()).map_err(wrong)?;
            // rustls lets every trusted certificate sign other certificates. Clearing the key in a non-CA trust anchor prevents that, while
            // the certificate's owner can still present it.
            if !certificate::is_ca(certificate)
                && let Some(anchor) = roots.roots.last_mut()
            {
                anchor.subject_public_key_info = Der::from_slice(&[]);
            }
        }
        Ok(Some((Arc::new(roots), TrustedCertificates(trusted))))
    }

    fn revoked(&self) -> Result<Option<RevokedSerials>> {
        let Some(path) = &self.files.crl_file else { return Ok(None) };
        let revoked = RevokedSerials::parse(&self.read("crl-file", path, CRL_BYTES_MAX)?);
        revoked.map(Some).map_err(|why| self.invalid_file("crl-file", path, why))
    }
}
