//! Settings that are valid, as in etcd, but probably do not do what the operator intends.

use super::{Config, Url};

impl Config {
    /// The warnings that a server logs when it starts.
    pub(crate) fn warnings(&self) -> Vec<String> {
        let mut warnings = Vec::new();
        if let Err(err) = self.initial_members() {
            warnings.push(format!("{err}; only a member that has data can start"));
        }
        if let Some(url) = self.initial_advertise_peer_urls.iter().find(|url| url.port() == Some(0)) {
            warnings.push(format!("initial-advertise-peer-urls is {url}; no other member can connect to port 0"));
        }
        for origin in self.cors.iter().filter(|origin| *origin != "*" && !is_origin(origin)) {
            warnings
                .push(format!("cors has {origin:?}, which matches no web page; an origin has the form https://host or https://host:port"));
        }
        for name in self.host_whitelist.iter().filter(|name| name.contains(|c: char| c == '/' || c.is_whitespace())) {
            warnings.push(format!("host-whitelist has {name:?}, which matches no request; list host names or addresses, without scheme"));
        }

        // At most one warning about TLS for clients, and one about TLS for peers: the first that applies. `prefix` is the prefix of their
        // flags, so it is empty for clients, and `is_used` says whether TLS is in use for them.
        let clients = &self.client_transport_security;
        let peers = &self.peer_transport_security;
        for (prefix, files, is_used) in [("", clients, self.client_listeners().any(Url::is_tls)), ("peer-", peers, self.has_tls_peers())] {
            let has_filter = !files.allowed_cn.is_empty() || !files.allowed_hostname.is_empty() || files.crl_file.is_some();
            // The first branch is for peers, and also covers the second branch's case, which is thus left to clients. The other branches
            // are for both. The predicates mean:
            // - `is_generated`: auto-tls supplies the certificate.
            // - `asks_for_certificates`: client-cert-auth or trusted-ca-file is set.
            // - `logs_in_by_certificate`: client-cert-auth is set, and the certificate is not generated or trusted-ca-file is set.
            if files.is_generated() && !prefix.is_empty() && files.asks_for_certificates() {
                warnings.push(
                    "with peer-auto-tls, members accept any certificate; the other settings for peer certificates are ignored".into(),
                );
            } else if files.client_cert_auth && !files.logs_in_by_certificate() {
                warnings.push("client-cert-auth has no effect with auto-tls and no trusted-ca-file: callers need no certificate".into());
            } else if !is_used && files.client_cert_auth {
                warnings.push(format!("{prefix}client-cert-auth has no effect without an https URL: callers need no certificate"));
            } else if files.client_cert_auth && files.trusted_ca_file.is_none() {
                warnings.push(format!(
                    "{prefix}client-cert-auth is set without {prefix}trusted-ca-file: a certificate from any of the system's CAs is accepted"
                ));
            } else if has_filter && !files.asks_for_certificates() {
                warnings.push(format!(
                    "{prefix}trusted-ca-file is not set: callers need no certificate, whatever names are allowed or revoked"
                ));
            }
        }
        if !self.has_usable_cipher_suite() {
            warnings.push("none of cipher-suites is supported for TLS 1.2; using the default suites".into());
        }
        warnings
    }
}

/// Whether `text` is a web origin: a scheme, a host, and an optional port.
fn is_origin(text: &str) -> bool {
    let host = text.strip_prefix("http://").or_else(|| text.strip_prefix("https://"));
    host.is_some_and(|host| !host.is_empty() && !host.contains(|c: char| "/?#@".contains(c) || c.is_whitespace() || c.is_control()))
}

#[cfg(all(test, feature = "tls"))]
mod tests {
    use super::super::TlsVersion;
    use super::*;

    #[test]
    fn doubtful_settings_are_valid_and_cause_a_warning() {
        let mut base = Config { listen_client_urls: vec!["https://127.0.0.1:1".parse().unwrap()], ..Config::default() };
        (base.client_transport_security.cert_file, base.client_transport_security.key_file) = (Some("c".into()), Some("k".into()));
        assert_eq!(base.warnings(), [""; 0]);
        type Change = fn(&mut Config);
        let cases: &[(Change, &str)] = &[
            (|c| c.initial_cluster = "a=http://h:1,b".into(), "initial-cluster is a=http://h:1,b"),
            (|c| c.initial_advertise_peer_urls = vec![Url::http("localhost", 0)], "port 0"),
            (|c| c.cors = vec!["example.org".into()], "matches no web page"),
            (|c| c.cors = vec!["https://example.org".into(), "https://example.org/".into()], "matches no web page"),
            (|c| c.host_whitelist = vec!["https://a".into()], "matches no request"),
            (|c| c.client_transport_security.client_cert_auth = true, "the system's CAs"),
            (|c| c.peer_transport_security.client_cert_auth = true, "no effect without an https URL"),
            (|c| c.client_transport_security.allowed_hostname = vec!["b".into()], "callers need no certificate"),
            (|c| c.peer_transport_security.crl_file = Some("crl".into()), "peer-trusted-ca-file is not set"),
            (|c| (c.peer_transport_security.auto_tls, c.peer_transport_security.client_cert_auth) = (true, true), "accept any certificate"),
            (
                |c| (c.tls_max_version, c.cipher_suites) = (Some(TlsVersion::V1_2), vec!["TLS_RSA_WITH_RC4_128_SHA".into()]),
                "default suites",
            ),
        ];
        for (change, expected) in cases {
            let mut config = base.clone();
            change(&mut config);
            config.validate().unwrap();
            assert!(matches!(&config.warnings()[..], [warning] if warning.contains(expected)), "{:?}", config.warnings());
        }
    }
}
