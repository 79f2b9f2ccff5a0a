//! Builds rustls configurations from settings and files.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::SystemTime;

use rustls::client::Resumption;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::CertificateDer;
use rustls::server::NoServerSessionStorage;
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{ClientConfig, DistinguishedName, ServerConfig, SupportedProtocolVersion};

use super::certificate;
use super::chain::TrustedCertificates;
use super::files::FILE_BYTES_MAX;
use super::generated::KeyPairFiles;
use super::key::CertificateKey;
use super::revocation::RevokedSerials;
use super::signature::{KeyKind, RSA_BITS_MIN, RSA_HANDSHAKE_BITS_MAX};
use super::verify::{AllowedNames, ClientVerifier, ServerVerifier};
use crate::config::tls::{FileNames, cipher_suite, is_private_key};
use crate::config::{Config, TlsFiles, TlsVersion, TransportSecurity};
use crate::error::{Error, Result};
use crate::telemetry::expiry::Expiry;
use crate::util::small_file::read_up_to;

/// Maximum size of a revocation list file, about 400,000 certificates; larger files are refused.
const CRL_BYTES_MAX: u64 = 16 << 20;

/// The protocols that listeners accept. Outgoing connections offer only `h2`, except those for peer streams, which replace it with
/// `http/1.1`.
pub(super) const PROTOCOLS: [&[u8]; 2] = [b"h2", b"http/1.1"];

/// The configuration of a listener.
pub(super) struct ServerSide {
    pub config: Arc<ServerConfig>,
    /// Set if clients need a certificate from a CA in the CA file or, without that file, in the system's trust store.
    pub verifier: Option<Arc<ClientVerifier>>,
    pub expiries: Vec<Expiry>,
}

/// The configuration of a connector.
pub(super) struct ClientSide {
    pub config: Arc<ClientConfig>,
    pub expiries: Vec<Expiry>,
}

/// The TLS settings of one *plane* (a member's client ports, or its peer ports), or of a client. Cloning is fairly cheap.
#[derive(Clone)]
pub(super) struct Settings {
    /// The prefix of the names of this plane's settings: `peer-` for the peer plane, and empty for the client plane and for clients.
    prefix: &'static str,
    /// The names by which error messages refer to the file settings, if they differ from a member's flags.
    names: Option<FileNames>,
    files: TransportSecurity,
    /// Whether to accept any server certificate. Needed when servers generate their own certificates, which cannot be verified.
    trusts_any_server: bool,
    /// Whether this side's own certificate must have no common name. A proxy sets it, or the store would authenticate all the proxy's
    /// callers as the user with that name.
    is_anonymous: bool,
    /// With `discovery-srv` and the system's CAs, a member's certificate may name the domain instead of its host, as in etcd.
    domain: Option<String>,
    allowed: AllowedNames,
    versions: Vec<&'static SupportedProtocolVersion>,
    provider: Arc<CryptoProvider>,
}

impl Settings {
    pub fn new(prefix: &'static str, files: &TransportSecurity, config: &Config) -> Settings {
        let newest = config.tls_max_version.unwrap_or(TlsVersion::V1_3);
        let known = [(TlsVersion::V1_2, &rustls::version::TLS12), (TlsVersion::V1_3, &rustls::version::TLS13)];
        let versions = known.into_iter().filter(|(version, _)| (config.tls_min_version..=newest).contains(version));

        #[allow(deprecated, reason = "newer versions of rustls prefer a provider with post-quantum algorithms")]
        let mut provider = rustls::crypto::ring::default_provider();
        let chosen: Vec<&str> = config.cipher_suites.iter().filter_map(|name| cipher_suite(name)).collect();
        // Keep the default suites if none of the configured ones is supported, or usable with the newest allowed TLS version.
        if !chosen.is_empty() && config.has_usable_cipher_suite() {
            // As in Go, the TLS 1.3 cipher suites are not configurable.
            provider
                .cipher_suites
                .retain(|suite| suite.tls13().is_some() || suite.suite().as_str().is_some_and(|name| chosen.contains(&name)));
        }

        Settings {
            prefix,
            names: None,
            files: files.clone(),
            trusts_any_server: false,
            is_anonymous: false,
            domain: Some(config.discovery.srv.clone()).filter(|domain| !domain.is_empty() && files.trusted_ca_file.is_none()),
            allowed: AllowedNames { names: files.allowed_cn.clone(), hosts: files.allowed_hostname.clone() },
            versions: versions.map(|(_, version)| version).collect(),
            provider: Arc::new(provider),
        }
    }

    /// The settings for a client of a cluster. `names` are the names of its file settings; `trusts_any_server` disables server
    /// verification.
    ///
    /// # Errors
    /// `Config`, if a required file is not set, such as the key for a certificate.
    pub fn of_client(names: FileNames, files: &TlsFiles, trusts_any_server: bool) -> Result<Settings> {
        let FileNames { ca, cert, key } = names;
        // Each row has a setting's name, whether the setting is present or not needed, and the reason why it is needed.
        for (name, is_satisfied, why) in [
            (ca, files.ca.is_some() || trusts_any_server, "it is needed to verify the servers' certificates"),
            (cert, files.cert.is_some() || files.key.is_none(), "a key needs its certificate"),
            (key, files.key.is_some() || files.cert.is_none(), "a certificate needs its key"),
        ] {
            if !is_satisfied {
                return Err(Error::Config(format!("{name} is not set: {why}")));
            }
        }
        let files = TransportSecurity {
            trusted_ca_file: files.ca.clone(),
            client_cert_file: files.cert.clone(),
            client_key_file: files.key.clone(),
            ..TransportSecurity::default()
        };
        Ok(Settings { names: Some(names), trusts_any_server, ..Settings::new("", &files, &Config::default()) })
    }

    /// Overrides the names of the file settings.
    pub fn with_names(self, names: FileNames) -> Settings {
        Settings { names: Some(names), ..self }
    }

    /// Refuses to load this side's own certificate if it has a common name.
    pub fn anonymous(self) -> Settings {
        Settings { is_anonymous: true, ..self }
    }

    /// Uses a generated key pair. Outgoing connections then accept any server's certificate, because the other members also generate their
    /// own. Clients need a certificate only if there is a CA file.
    pub fn generated(self, pair: KeyPairFiles) -> Settings {
        // The client plane, whose prefix is empty, keeps its other file settings, such as the CA file. The peer plane drops them.
        let others = if self.prefix.is_empty() { self.files } else { TransportSecurity::default() };
        let files = TransportSecurity { cert_file: Some(pair.cert), key_file: Some(pair.key), client_cert_auth: false, ..others };
        Settings { files, trusts_any_server: true, ..self }
    }

    /// For a command that calls members with generated certificates, and needs none itself.
    pub fn for_generated_peers(self) -> Settings {
        Settings { files: TransportSecurity::default(), trusts_any_server: true, ..self }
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
    pub fn server(&self) -> Result<ServerSide> {
        let builder = ServerConfig::builder_with_provider(self.provider.clone());
        let builder = builder.with_protocol_versions(&self.versions).map_err(|err| self.unusable(&err))?;
        // Clients need a certificate if `client_cert_auth` or a CA file is set.
        let verifier = self.files.asks_for_certificates().then(|| self.client_verifier()).transpose()?;
        let builder = match &verifier {
            Some(verifier) => builder.with_client_cert_verifier(verifier.clone()),
            None => builder.with_no_client_auth(),
        };
        let identity = self.identity("cert-file", "key-file", self.files.cert_file.as_deref(), self.files.key_file.as_deref())?;
        let expiries = self.expiries("cert-file", &identity.cert, verifier.as_ref().map(|verifier| &verifier.trusted));
        let mut config = builder.with_cert_resolver(Arc::new(SingleCertAndKey::from(identity)));
        config.alpn_protocols = PROTOCOLS.map(<[u8]>::to_vec).to_vec();
        // Disable session resumption, because a certificate that was valid an hour ago may no longer be valid.
        config.session_storage = Arc::new(NoServerSessionStorage {});
        config.send_tls13_tickets = 0;
        Ok(ServerSide { config: Arc::new(config), verifier, expiries })
    }

    fn client_verifier(&self) -> Result<Arc<ClientVerifier>> {
        let trusted = self.trusted()?;
        // Name the CAs to clients only if they come from a file, and not from the system.
        let mut hints = Vec::new();
        if self.files.trusted_ca_file.is_some() && !self.files.trusts_leaf_only {
            hints.extend(trusted.subjects().map(|subject| DistinguishedName::from(subject.to_vec())));
        }
        Ok(Arc::new(ClientVerifier { trusted, hints, allowed: self.allowed.clone(), revoked: self.revoked()? }))
    }

    /// The rustls configuration for connections to members.
    ///
    /// # Errors
    /// As [`server`](Self::server).
    pub fn client(&self) -> Result<ClientSide> {
        let builder = ClientConfig::builder_with_provider(self.provider.clone());
        let builder = builder.with_protocol_versions(&self.versions).map_err(|err| self.unusable(&err))?;
        let trusted = (!self.trusts_any_server).then(|| self.trusted()).transpose()?;
        // Outgoing connections use the separate client certificate if one is set, and otherwise the listener's.
        let (cert_name, key_name) =
            if self.files.client_cert_file.is_some() { ("client-cert-file", "client-key-file") } else { ("cert-file", "key-file") };
        let (cert, key) = self.files.client_files();
        let identity = cert.is_some().then(|| self.identity(cert_name, key_name, cert, key)).transpose()?;
        let expiries = self.expiries(cert_name, identity.as_ref().map_or(&[], |identity| &identity.cert), trusted.as_ref());

        let verifier = ServerVerifier { trusted, domain: self.domain.clone(), allowed: self.allowed.clone() };
        let builder = builder.dangerous().with_custom_certificate_verifier(Arc::new(verifier));
        let mut config = match identity {
            Some(identity) => builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(identity))),
            None => builder.with_no_client_auth(),
        };
        config.alpn_protocols = PROTOCOLS.iter().take(1).map(|name| name.to_vec()).collect();
        config.resumption = Resumption::disabled();
        Ok(ClientSide { config: Arc::new(config), expiries })
    }

    /// The expiries of a loaded chain, and of its CA if the CA is from a file. `cert_name` is the setting that names the chain's file. The
    /// chain is left out with `trusts_any_server`, which is set for generated certificates, because those are not verified.
    fn expiries(&self, cert_name: &str, chain: &[CertificateDer<'_>], trusted: Option<&TrustedCertificates>) -> Vec<Expiry> {
        let chain = if self.trusts_any_server { &[] } else { chain };
        let from_file = trusted.filter(|_| self.files.trusted_ca_file.is_some());
        let authorities: Vec<_> = from_file.into_iter().flat_map(TrustedCertificates::iter).cloned().collect();
        // `validities` returns two optional periods, the chain's and then the CA's. Pair each with the name of its setting.
        let validities = [cert_name, "trusted-ca-file"].into_iter().zip(super::expiry::validities(chain, &authorities));
        let expiry = |name, (valid_from, valid_until)| Expiry { name: self.named(name), valid_from, valid_until };
        validities.filter_map(|(name, validity)| Some(expiry(name, validity?))).collect()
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
        // The user has given the contents of a key in place of a path. The message must not print it.
        if is_private_key(path) {
            return Error::Config(format!("{} is set to a key; save that in a file, and set the file's path", self.named(name)));
        }
        Error::Config(format!("{} is {}; {problem}", self.named(name), path.display()))
    }

    fn unusable(&self, err: &dyn std::fmt::Display) -> Error {
        // Name the other side of the connection. Only the peer plane has a prefix. Other settings belong to a client if they have `names`,
        // and otherwise to a member's client plane.
        let plane = match self.names {
            _ if !self.prefix.is_empty() => "peers",
            Some(_) => "servers",
            None => "clients",
        };
        Error::Config(format!("the TLS settings for {plane} cannot be used: {err}"))
    }

    fn read(&self, name: &str, path: &Path, max: u64) -> Result<Vec<u8>> {
        let invalid = |err: &std::io::Error| self.invalid_file(name, path, format!("it cannot be read: {err}"));
        // Blame the setting for the error, unless the process is only short of file descriptors.
        read_up_to(path, max).map_err(|err| Error::io("read", path, err).unless_shortage(invalid))
    }

    /// The contents of the PEM blocks with matching labels.
    fn blocks(&self, name: &str, path: &Path, matches: fn(&str) -> bool) -> Result<Vec<Vec<u8>>> {
        let blocks = super::pem_file::blocks(&self.read(name, path, FILE_BYTES_MAX)?);
        Ok(blocks.into_iter().filter(|block| matches(block.tag())).map(pem::Pem::into_contents).collect())
    }

    fn certificates(&self, name: &str, path: &Path) -> Result<Vec<CertificateDer<'static>>> {
        let found: Vec<CertificateDer<'static>> =
            self.blocks(name, path, |label| label == "CERTIFICATE")?.into_iter().map(Into::into).collect();
        if let Some(at) = found.iter().position(|der| certificate::parse(der).is_none()) {
            return Err(self.invalid_file(name, path, format!("certificate {} in the file is malformed", at + 1)));
        }
        if found.is_empty() { Err(self.invalid_file(name, path, "there is no certificate in it")) } else { Ok(found) }
    }

    /// Loads a certificate chain and its key.
    fn identity(&self, cert_name: &str, key_name: &str, cert: Option<&Path>, key: Option<&Path>) -> Result<CertifiedKey> {
        let missing = |name: &str| Error::Config(format!("{} is not set", self.named(name)));
        let cert = cert.ok_or_else(|| missing(cert_name))?;
        let key = key.ok_or_else(|| missing(key_name))?;
        let chain = self.certificates(cert_name, cert)?;
        if self.is_anonymous
            && let Some(name) = chain.first().and_then(|first| certificate::common_name(first)).filter(|name| !name.is_empty())
        {
            let why = "the store would authenticate every caller as that user; use a certificate without a Common Name";
            return Err(Error::Config(format!("cert has non empty Common Name ({name}): {why}")));
        }
        if let Some((from, until)) = chain.first().and_then(|first| certificate::validity(first)) {
            let now = SystemTime::now();
            if now > until {
                tracing::warn!(file = %cert.display(), "the certificate has expired");
            } else if now < from {
                tracing::warn!(file = %cert.display(), "the certificate is not valid yet");
            }
        }

        let private = self.blocks(key_name, key, |label| label.ends_with("PRIVATE KEY"))?.into_iter().next();
        let private = private.ok_or_else(|| self.invalid_file(key_name, key, "there is no private key in it in a readable format"))?;
        let leaf = chain.first().and_then(|first| certificate::parse(first));
        let is_usable = |kind: &KeyKind| !matches!(kind, KeyKind::Rsa(bits) if !(RSA_BITS_MIN..=RSA_HANDSHAKE_BITS_MAX).contains(bits));
        let Some((leaf, kind)) = leaf.and_then(|leaf| KeyKind::of(leaf.public_key()).filter(is_usable).map(|kind| (leaf, kind))) else {
            let expected =
                format!("its key must be P-256, P-384, P-521, Ed25519, or RSA of {RSA_BITS_MIN} to {RSA_HANDSHAKE_BITS_MAX} bits");
            return Err(self.invalid_file(cert_name, cert, expected));
        };

        let Some(private) = CertificateKey::parse(&private, kind, leaf.public_key()) else {
            let problem = format!("it does not match the key in {}, or that key is encrypted", self.named(key_name));
            return Err(self.invalid_file(cert_name, cert, problem));
        };
        Ok(CertifiedKey::new(chain, Arc::new(private)))
    }

    /// The certificates in the CA file or, if no CA file is configured, in the system's trust store.
    fn trusted(&self) -> Result<TrustedCertificates> {
        match &self.files.trusted_ca_file {
            Some(path) => {
                let mut certificates = self.certificates("trusted-ca-file", path)?;
                if self.files.trusts_leaf_only {
                    certificates.truncate(1);
                }
                Ok(TrustedCertificates::new(certificates))
            }
            None => super::system_certificates().map(TrustedCertificates::new),
        }
    }

    fn revoked(&self) -> Result<Option<RevokedSerials>> {
        let Some(path) = &self.files.crl_file else { return Ok(None) };
        let revoked = RevokedSerials::parse(&self.read("crl-file", path, CRL_BYTES_MAX)?);
        revoked.map(Some).map_err(|why| self.invalid_file("crl-file", path, why))
    }
}
