//! Settings that are valid, as in etcd, but probably do not do what the operator intends.

use super::Config;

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

        // The start is allowed, because peers that move to TLS get their files first.
        if self.peer_transport_security.client_cert_auth && !self.has_tls_peers() {
            warnings.push("peer-client-cert-auth has no effect without an https URL: callers need no certificate".into());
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
    use super::super::{TlsVersion, Url};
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
            (|c| c.peer_transport_security.client_cert_auth = true, "no effect without an https URL"),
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
