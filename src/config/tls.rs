//! The TLS settings of a server: the certificates of its client and peer listeners, and the protocol. The TLS settings of a client are
//! [`TlsFiles`].
//!
//! The client settings apply to `listen-client-urls`, `listen-client-http-urls` and `listen-metrics-urls`, the peer settings to
//! `listen-peer-urls` and to connections to other members. A listener uses TLS if its URL is `https`.
//!
//! ```
//! use quorate::Config;
//!
//! # #[cfg(feature = "tls")] {
//! let mut config = Config::default();
//! config.listen_client_urls = vec!["https://127.0.0.1:0".parse()?];
//! let error = config.validate().unwrap_err().to_string();
//! assert!(error.contains("TLS key/cert (--cert-file, --key-file) must be provided"), "{error}");
//!
//! config.client_transport_security.cert_file = Some("server.crt".into());
//! config.client_transport_security.key_file = Some("server.key".into());
//! config.client_transport_security.trusted_ca_file = Some("ca.crt".into()); // from here on clients need a certificate, too
//! config.validate()?; // the files are read at the start, and whenever they change
//! # }
//! # Ok::<(), quorate::Error>(())
//! ```

use std::path::{Path, PathBuf};

use super::validate::invalid;
use super::{Config, Url};
use crate::error::{Error, Result};

/// The TLS settings of the client or the peer listeners, by etcd's names. The flags for peers have the prefix `peer-`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct TransportSecurity {
    /// The server's certificate in PEM, followed by the intermediate certificates. Needed for an `https` listener.
    pub cert_file: Option<PathBuf>,
    /// The private key of `cert_file` in PEM.
    pub key_file: Option<PathBuf>,
    /// Require a client certificate. As in etcd, setting `trusted_ca_file` implies this option. Without that file, it needs `allowed_cn`
    /// or `allowed_hostname`.
    pub client_cert_auth: bool,
    /// The CA certificates in PEM to verify clients with. In the peer settings, they verify both ends of a connection. If `None`, the
    /// system's CAs are used.
    pub trusted_ca_file: Option<PathBuf>,
    /// A verified certificate must have one of these common names. If empty, any common name is accepted.
    pub allowed_cn: Vec<String>,
    /// A verified certificate must be valid for one of these host names or addresses. If empty, any host is accepted.
    pub allowed_hostname: Vec<String>,
    /// In the peer settings, the certificate for connections to other members; if `None`, `cert_file` is used. It has no effect in the
    /// client settings, where etcd uses it to connect its JSON gateway to the gRPC port.
    pub client_cert_file: Option<PathBuf>,
    /// The private key of `client_cert_file`. It has no effect in the client settings either.
    pub client_key_file: Option<PathBuf>,
    /// Peers only: do not check that a certificate is valid for the address that its owner connects from.
    pub skip_client_san_verification: bool,
    /// Generate a certificate in the data directory, unless `cert_file` is set. Clients need a copy of the certificate to verify it, and
    /// members do not verify each other's certificates, so this only protects against eavesdropping.
    pub auto_tls: bool,
    /// Certificate revocation lists, in PEM or DER. A client whose certificate's serial number is listed is rejected.
    pub crl_file: Option<PathBuf>,
    /// Admit only the first certificate in `trusted_ca_file`, which is then a client's chain.
    pub(crate) trusts_leaf_only: bool,
}

/// The TLS files of a client, in PEM. They are reloaded when they change; the new files apply to new connections.
///
/// TLS is used for the endpoints whose URLs begin with `https://`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TlsFiles {
    /// The CA certificates to verify servers with. A server's certificate must be valid for the host in the URL. This file is required for
    /// `https`; the operating system's CAs are not used unless their file is named here.
    pub ca: Option<PathBuf>,
    /// The client certificate, followed by the intermediate certificates.
    pub cert: Option<PathBuf>,
    /// The private key of `cert`.
    pub key: Option<PathBuf>,
}

impl TlsFiles {
    crate::util::setters::setters! { with_ca(ca: some PathBuf); with_cert(cert: some PathBuf); with_key(key: some PathBuf); }

    /// Whether no file is set.
    pub fn is_empty(&self) -> bool {
        *self == TlsFiles::default()
    }
}

/// The names of the settings for a client's TLS files, for error messages.
#[derive(Clone, Copy, Debug)]
#[cfg_attr(not(feature = "tls"), allow(dead_code, reason = "without TLS no file is read"))]
pub(crate) struct FileNames {
    pub ca: &'static str,
    pub cert: &'static str,
    pub key: &'static str,
}

/// A version of TLS. Versions before 1.2 are not supported.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum TlsVersion {
    /// TLS 1.2.
    V1_2,
    /// TLS 1.3.
    V1_3,
}

/// The supported cipher suites, by their IANA names. The TLS 1.3 suites are always enabled when TLS 1.3 is.
pub const CIPHER_SUITES: [&str; 9] = [
    "TLS_AES_128_GCM_SHA256",
    "TLS_AES_256_GCM_SHA384",
    "TLS_CHACHA20_POLY1305_SHA256",
    "TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256",
    "TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384",
    "TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305_SHA256",
    "TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256",
    "TLS_ECDHE_RSA_WITH_AES_256_GCM_SHA384",
    "TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305_SHA256",
];

/// The other suites that etcd supports. `cipher-suites` may name them, but they are never negotiated, because they lack forward secrecy or
/// authenticated encryption.
const OTHER_SUITES: [&str; 16] = [
    "TLS_ECDHE_ECDSA_WITH_AES_128_CBC_SHA",
    "TLS_ECDHE_ECDSA_WITH_AES_128_CBC_SHA256",
    "TLS_ECDHE_ECDSA_WITH_AES_256_CBC_SHA",
    "TLS_ECDHE_ECDSA_WITH_RC4_128_SHA",
    "TLS_ECDHE_RSA_WITH_3DES_EDE_CBC_SHA",
    "TLS_ECDHE_RSA_WITH_AES_128_CBC_SHA",
    "TLS_ECDHE_RSA_WITH_AES_128_CBC_SHA256",
    "TLS_ECDHE_RSA_WITH_AES_256_CBC_SHA",
    "TLS_ECDHE_RSA_WITH_RC4_128_SHA",
    "TLS_RSA_WITH_3DES_EDE_CBC_SHA",
    "TLS_RSA_WITH_AES_128_CBC_SHA",
    "TLS_RSA_WITH_AES_128_CBC_SHA256",
    "TLS_RSA_WITH_AES_128_GCM_SHA256",
    "TLS_RSA_WITH_AES_256_CBC_SHA",
    "TLS_RSA_WITH_AES_256_GCM_SHA384",
    "TLS_RSA_WITH_RC4_128_SHA",
];

/// Longest validity of a generated certificate, in years.
pub(crate) const VALIDITY_YEARS_MAX: u32 = 1000;

/// The IANA name of a supported cipher suite. Go, and therefore etcd, also accepts shorter names for two of the suites.
pub(crate) fn cipher_suite(name: &str) -> Option<&'static str> {
    let is_go_name = |known: &str| known.contains("CHACHA20") && known.strip_suffix("_SHA256") == Some(name);
    CIPHER_SUITES.into_iter().find(|known| *known == name || is_go_name(known))
}

impl TransportSecurity {
    /// Whether clients need a certificate.
    pub fn asks_for_certificates(&self) -> bool {
        self.client_cert_auth || self.trusted_ca_file.is_some()
    }

    /// A setting that restricts the callers, by its flag's name. `prefix` is empty for the client settings, or `peer-`.
    fn restriction(&self, prefix: &str) -> Option<String> {
        let long_prefix = if prefix.is_empty() { "client-" } else { prefix };
        let settings = [
            (self.client_cert_auth, prefix, "client-cert-auth"),
            (self.trusted_ca_file.is_some(), prefix, "trusted-ca-file"),
            (!self.allowed_cn.is_empty(), long_prefix, "cert-allowed-cn"),
            (!self.allowed_hostname.is_empty(), long_prefix, "cert-allowed-hostname"),
            (self.crl_file.is_some(), long_prefix, "crl-file"),
        ];
        settings.into_iter().find(|(is_set, ..)| *is_set).map(|(_, prefix, name)| format!("{prefix}{name}"))
    }

    /// Checks that a restriction of the callers keeps strangers out of a TLS listener.
    fn validate_restriction(&self, prefix: &str) -> Result<()> {
        let Some(setting) = self.restriction(prefix) else { return Ok(()) };
        let has_names = !self.allowed_cn.is_empty() || !self.allowed_hostname.is_empty();
        let why = if self.is_generated() && !prefix.is_empty() {
            "peers with generated certificates verify none; set peer-cert-file and peer-key-file in place of peer-auto-tls".to_owned()
        } else if self.trusted_ca_file.is_some() || (self.client_cert_auth && has_names && !self.is_generated()) {
            return Ok(());
        } else if self.client_cert_auth {
            format!("no CA is named, so a stranger would be admitted; set {prefix}trusted-ca-file to the callers' CA")
        } else {
            format!("callers are not asked for a certificate; set {prefix}trusted-ca-file to their CA")
        };
        Err(Error::Config(format!("{setting} is set, but {why}, or unset {setting}")))
    }

    /// Whether the member generates the certificate.
    pub(crate) fn is_generated(&self) -> bool {
        self.auto_tls && self.cert_file.is_none() && self.key_file.is_none()
    }

    /// The certificate and key for connections to other members.
    #[cfg(feature = "tls")]
    pub(crate) fn client_files(&self) -> (Option<&Path>, Option<&Path>) {
        match &self.client_cert_file {
            Some(cert) => (Some(cert), self.client_key_file.as_deref()),
            None => (self.cert_file.as_deref(), self.key_file.as_deref()),
        }
    }

    /// Checks these settings against each other. `prefix` is the prefix of the flag names: empty for the client settings, or `peer-`.
    /// `is_used` says whether any connection uses these settings. As in etcd, unused settings may contradict each other.
    fn validate_flag_combinations(&self, prefix: &str, is_used: bool) -> Result<()> {
        let named = |name: &str| format!("{prefix}{name}");
        // `named` and `prefixed` differ only for the client settings: most of those flags have no prefix, but a few have `client-`, such as
        // `client-crl-file`. All flags for peers have `peer-`.
        let prefixed = |name: &str| format!("{}{name}", if prefix.is_empty() { "client-" } else { prefix });
        let cert = ("cert-file", &self.cert_file);
        let key = ("key-file", &self.key_file);
        let client_cert = ("client-cert-file", &self.client_cert_file);
        let client_key = ("client-key-file", &self.client_key_file);
        for (name, path) in [cert, key, client_cert, client_key, ("trusted-ca-file", &self.trusted_ca_file)] {
            if path.as_ref().is_some_and(|path| path.as_os_str().is_empty()) {
                return Err(invalid(&named(name), "empty", "set it to a file, or leave it unset"));
            }
        }
        if self.crl_file.as_ref().is_some_and(|path| path.as_os_str().is_empty()) {
            return Err(invalid(&prefixed("crl-file"), "empty", "set it to a file, or leave it unset"));
        }
        if !is_used {
            return Ok(());
        }
        for ((name, path), (other_name, other)) in [(cert, key), (key, cert), (client_cert, client_key), (client_key, client_cert)] {
            if let (Some(path), None) = (path, other) {
                let expected = format!("set {}, too: KeyFile and CertFile must both be present", named(other_name));
                let shown = if is_private_key(path) { "set to a key".into() } else { path.to_string_lossy() };
                return Err(invalid(&named(name), shown, expected));
            }
        }
        if !self.allowed_cn.is_empty() && !self.allowed_hostname.is_empty() {
            let expected = format!("{} is set as well, and they are mutually exclusive", prefixed("cert-allowed-hostname"));
            return Err(invalid(&prefixed("cert-allowed-cn"), self.allowed_cn.join(","), expected));
        }
        Ok(())
    }
}

/// The length of the shortest private key, that of Ed25519, in base64.
const ENCODED_KEY_BYTES_MIN: usize = 64;

/// Whether a setting holds a private key instead of the path of the key's file. If so, no message may quote the setting's value.
pub(crate) fn is_private_key(path: &Path) -> bool {
    let text = path.to_string_lossy();
    let text = text.trim();

    // The body of a PEM file begins with `M`. A whole PEM file that is encoded in base64, as in a Kubernetes Secret, begins with `LS0t`.
    let is_base64 = text.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte.is_ascii_whitespace() || b"+/=".contains(&byte));
    let is_encoded = is_base64 && text.len() >= ENCODED_KEY_BYTES_MIN && (text.starts_with('M') || text.starts_with("LS0t"));
    (is_encoded || text.contains("PRIVATE KEY")) && !path.exists()
}

impl Config {
    /// The URLs of all listeners that use the client settings.
    pub(crate) fn client_listeners(&self) -> impl Iterator<Item = &Url> {
        self.listen_client_urls.iter().chain(&self.listen_client_http_urls).chain(&self.listen_metrics_urls)
    }

    /// Whether this member may have to connect to peers with TLS.
    pub(crate) fn has_tls_peers(&self) -> bool {
        let files = &self.peer_transport_security;
        let listed = self.initial_members().unwrap_or_default().into_iter().flat_map(|(_, urls)| urls).any(|url| url.is_tls());
        let own = self.listen_peer_urls.iter().chain(&self.initial_advertise_peer_urls).any(Url::is_tls);
        listed || own || files.auto_tls || files.cert_file.is_some() || files.trusted_ca_file.is_some()
    }

    /// Whether `cipher_suites` allows at least one supported suite for the newest allowed TLS version. An empty list allows all suites. The
    /// TLS 1.3 suites are always enabled, so this can be false only if the maximum version is 1.2.
    pub(crate) fn has_usable_cipher_suite(&self) -> bool {
        let is_for_tls12 = |name: &String| cipher_suite(name).is_some_and(|name| name.starts_with("TLS_ECDHE_"));
        self.cipher_suites.is_empty() || self.tls_max_version != Some(TlsVersion::V1_2) || self.cipher_suites.iter().any(is_for_tls12)
    }

    pub(super) fn validate_tls(&self) -> Result<()> {
        let clients = &self.client_transport_security;
        let peers = &self.peer_transport_security;
        clients.validate_flag_combinations("", self.client_listeners().any(Url::is_tls))?;
        peers.validate_flag_combinations("peer-", self.has_tls_peers())?;
        self.validate_restrictions()?;

        let min = self.tls_min_version;
        if let Some(max) = self.tls_max_version.filter(|max| *max < min) {
            let expected = format!("it must not be lower than tls-min-version, which is {}", min.as_str());
            return Err(invalid("tls-max-version", max.as_str(), expected));
        }
        if (clients.is_generated() || peers.is_generated()) && !(1..=VALIDITY_YEARS_MAX).contains(&self.self_signed_cert_validity) {
            let expected = format!("it must be from 1 to {VALIDITY_YEARS_MAX} years");
            return Err(invalid("self-signed-cert-validity", self.self_signed_cert_validity, expected));
        }
        self.validate_cipher_suites()
    }

    /// Refuses settings that ask for callers' certificates, but would admit anyone.
    fn validate_restrictions(&self) -> Result<()> {
        let clients = &self.client_transport_security;
        if self.client_listeners().any(Url::is_tls) {
            clients.validate_restriction("")?;
        } else if let Some((setting, url)) = clients.restriction("").zip(self.listen_client_urls.first()) {
            return Err(invalid(
                "listen-client-urls",
                url,
                format!("{setting} has no effect without TLS; use https://, or unset {setting}"),
            ));
        }

        // Peers that move to TLS get their files first, and keep their `http` URLs until all have them.
        if self.listen_peer_urls.iter().any(Url::is_tls) { self.peer_transport_security.validate_restriction("peer-") } else { Ok(()) }
    }

    fn validate_cipher_suites(&self) -> Result<()> {
        let chosen = &self.cipher_suites;
        if let Some(name) = chosen.iter().find(|name| cipher_suite(name).is_none() && !OTHER_SUITES.contains(&name.as_str())) {
            let expected = format!("unexpected TLS cipher suite {name:?}; choose from {}", CIPHER_SUITES.join(", "));
            return Err(invalid("cipher-suites", name, expected));
        }
        if chosen.is_empty() {
            return Ok(());
        }
        if self.tls_min_version == TlsVersion::V1_3 {
            let expected = "cipher suites cannot be configured when only TLS1.3 is enabled; leave it unset, or lower tls-min-version";
            return Err(invalid("cipher-suites", chosen.join(","), expected));
        }
        Ok(())
    }

    /// Checks that TLS is available for an `https` listener.
    pub(super) fn validate_listener(&self, setting: &str, url: &Url) -> Result<()> {
        if !url.is_tls() {
            return Ok(());
        }
        if !cfg!(feature = "tls") {
            return Err(invalid(setting, url, "this build does not support TLS (cargo feature `tls`); use http://"));
        }
        let (files, flags) = match setting {
            "listen-peer-urls" => (&self.peer_transport_security, "--peer-cert-file, --peer-key-file"),
            _ => (&self.client_transport_security, "--cert-file, --key-file"),
        };
        if files.cert_file.is_none() && !files.is_generated() {
            // The messages partly follow etcd's wording.
            let why = match setting {
                "listen-metrics-urls" => format!("client TLS key/cert ({flags}) must be provided for metrics secure url"),
                _ => format!("TLS key/cert ({flags}) must be provided for a URL with the HTTPS scheme"),
            };
            return Err(invalid(setting, url, why));
        }
        Ok(())
    }
}

impl TlsVersion {
    /// The version as it is written in flags.
    pub fn as_str(self) -> &'static str {
        match self {
            TlsVersion::V1_2 => "TLS1.2",
            TlsVersion::V1_3 => "TLS1.3",
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A configuration whose client and peer listeners all use TLS.
    fn both() -> Config {
        let mut config = Config {
            listen_client_urls: vec!["https://127.0.0.1:2379".parse().unwrap()],
            listen_peer_urls: vec!["https://127.0.0.1:2380".parse().unwrap()],
            ..Config::default()
        };
        for files in [&mut config.client_transport_security, &mut config.peer_transport_security] {
            files.cert_file = Some("c".into());
            files.key_file = Some("k".into());
            files.trusted_ca_file = Some("ca".into());
            files.client_cert_auth = true;
        }
        config
    }

    #[test]
    #[cfg(feature = "tls")]
    fn errors_name_the_setting_and_its_value() {
        both().validate().unwrap();
        type Change = fn(&mut Config);
        let cases: &[(Change, &str)] = &[
            (|c| c.client_transport_security.key_file = None, "cert-file is c; set key-file, too"),
            (|c| c.peer_transport_security.key_file = None, "peer-cert-file is c; set peer-key-file, too"),
            (
                |c| c.peer_transport_security.client_cert_file = Some("x".into()),
                "peer-client-cert-file is x; set peer-client-key-file, too",
            ),
            (|c| c.client_transport_security.cert_file = Some("".into()), "cert-file is empty"),
            (|c| c.client_transport_security = TransportSecurity::default(), "listen-client-urls is https://127.0.0.1:2379; TLS key/cert"),
            (|c| c.peer_transport_security = TransportSecurity::default(), "listen-peer-urls is https://127.0.0.1:2380; TLS key/cert"),
            (
                |c| {
                    c.peer_transport_security.allowed_cn = vec!["a".into()];
                    c.peer_transport_security.allowed_hostname = vec!["b".into()];
                },
                "peer-cert-allowed-cn is a; peer-cert-allowed-hostname is set as well",
            ),
            (
                |c| c.cipher_suites = vec!["TLS_RSA_WITH_AES_128_CBC_SHA".into(), "TLS_NULL".into()],
                "cipher-suites is TLS_NULL; unexpected TLS cipher suite \"TLS_NULL\"",
            ),
            (|c| c.peer_transport_security.crl_file = Some("".into()), "peer-crl-file is empty"),
            (
                |c| {
                    (c.client_transport_security.cert_file, c.client_transport_security.key_file) = (None, None);
                    c.client_transport_security.auto_tls = true;
                    c.self_signed_cert_validity = 0;
                },
                "self-signed-cert-validity is 0",
            ),
            (
                |c| {
                    c.tls_min_version = TlsVersion::V1_3;
                    c.cipher_suites = vec!["TLS_AES_128_GCM_SHA256".into()];
                },
                "cipher-suites is TLS_AES_128_GCM_SHA256; cipher suites cannot be configured when only TLS1.3 is enabled",
            ),
            (
                |c| {
                    c.tls_min_version = TlsVersion::V1_3;
                    c.tls_max_version = Some(TlsVersion::V1_2);
                },
                "tls-max-version is TLS1.2; it must not be lower",
            ),
        ];
        for (change, want) in cases {
            let mut config = both();
            change(&mut config);
            let got = config.validate().expect_err(want).to_string();
            assert!(got.strip_prefix("invalid configuration: ").is_some_and(|got| got.starts_with(want)), "{got}, wanted {want}");
        }
        assert_eq!(cipher_suite("TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305"), Some("TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305_SHA256"));
    }

    #[test]
    #[cfg(feature = "tls")]
    fn request_for_certificates_applies_or_is_refused() {
        fn generate(files: &mut TransportSecurity) {
            (files.cert_file, files.key_file, files.auto_tls) = (None, None, true);
        }
        fn without_ca(files: &mut TransportSecurity, client_cert_auth: bool, names: &[&str]) {
            files.trusted_ca_file = None;
            files.client_cert_auth = client_cert_auth;
            files.allowed_hostname = names.iter().map(|name| name.to_string()).collect();
        }
        fn plain(port: u16) -> Url {
            Url::http("127.0.0.1", port)
        }

        // The error's text; empty if the settings pass.
        type Change = fn(&mut Config);
        let cases: [(Change, &str); 12] = [
            (|c| c.listen_client_urls = vec![plain(1)], "client-cert-auth has no effect without TLS"),
            (|c| without_ca(&mut c.client_transport_security, true, &[]), "set trusted-ca-file"),
            (|c| without_ca(&mut c.client_transport_security, false, &["a"]), "client-cert-allowed-hostname is set"),
            (|c| without_ca(&mut c.peer_transport_security, true, &[]), "set peer-trusted-ca-file"),
            (|c| without_ca(&mut c.peer_transport_security, false, &["a"]), "peer-cert-allowed-hostname is set"),
            (|c| generate(&mut c.peer_transport_security), "in place of peer-auto-tls"),
            (
                |c| {
                    generate(&mut c.client_transport_security);
                    without_ca(&mut c.client_transport_security, true, &["a"]);
                },
                "set trusted-ca-file",
            ),
            (|c| generate(&mut c.client_transport_security), ""),
            (|c| c.listen_client_urls.push(plain(1)), ""),
            (|c| c.listen_peer_urls = vec![plain(2)], ""),
            (|c| without_ca(&mut c.peer_transport_security, false, &[]), ""),
            (|c| without_ca(&mut c.client_transport_security, true, &["a"]), ""),
        ];
        for (at, (change, expected)) in cases.into_iter().enumerate() {
            let mut config = both();
            change(&mut config);
            let error = config.validate().err().map(|error| error.to_string()).unwrap_or_default();
            assert!(error.contains(expected) && error.is_empty() == expected.is_empty(), "{at}: {error}");
        }
    }

    /// With `auto-tls` no file is needed, and members need no CA.
    #[test]
    #[cfg(feature = "tls")]
    fn generated_certificates_need_no_files() {
        let mut config = both();
        config.initial_cluster = "default=https://127.0.0.1:2380,b=https://127.0.0.1:2381".into();
        for plane in [&mut config.client_transport_security, &mut config.peer_transport_security] {
            *plane = TransportSecurity { auto_tls: true, ..TransportSecurity::default() };
        }
        config.validate().unwrap();
        // Clients can still be verified.
        config.client_transport_security.trusted_ca_file = Some("ca".into());
        config.validate().unwrap();
    }

    #[test]
    #[cfg(not(feature = "tls"))]
    fn tls_is_rejected_without_feature() {
        assert!(both().validate().unwrap_err().to_string().contains("this build does not support TLS"));
    }
}
