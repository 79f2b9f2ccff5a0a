//! URLs to listen on and to connect to, as etcd writes them.

use std::borrow::Cow;
use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::path::Path;
use std::str::FromStr;

use super::address::{INTERNET, source_ip};
use crate::error::{Error, Result};

/// The scheme of a [`Url`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
#[non_exhaustive]
pub enum Scheme {
    /// `http`: TCP.
    Http,
    /// `https`: TLS over TCP.
    Https,
    /// `unix`: a Unix socket.
    Unix,
    /// `unixs`: TLS over a Unix socket.
    Unixs,
}

impl Scheme {
    const ALL: [Scheme; 4] = [Scheme::Http, Scheme::Https, Scheme::Unix, Scheme::Unixs];

    fn is_socket(self) -> bool {
        matches!(self, Scheme::Unix | Scheme::Unixs)
    }

    /// The scheme as it is written in a URL.
    pub fn as_str(self) -> &'static str {
        match self {
            Scheme::Http => "http",
            Scheme::Https => "https",
            Scheme::Unix => "unix",
            Scheme::Unixs => "unixs",
        }
    }
}

/// An address to listen on or to connect to: `http://host:port`, `https://host:port`, `unix://path` or `unixs://path`.
///
/// ```
/// use quorate::Url;
/// let url: Url = "http://[::1]:2379".parse()?;
/// assert_eq!((url.host(), url.port()), ("::1", Some(2379)));
/// assert_eq!(url.to_string(), "http://[::1]:2379");
/// let socket: Url = "unix:///run/quorate.sock".parse()?;
/// assert_eq!(socket.socket_path(), Some("/run/quorate.sock".as_ref()));
/// assert!("http://localhost:2379/path".parse::<Url>().is_err());
/// # Ok::<(), quorate::Error>(())
/// ```
#[derive(Clone, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Url {
    scheme: Scheme,
    /// The host without brackets, or the path of a Unix socket.
    host: String,
    /// 0 for a Unix socket.
    port: u16,
}

impl Url {
    /// Creates `http://host:port` without validating the host.
    pub(crate) fn http(host: &str, port: u16) -> Self {
        Url { scheme: Scheme::Http, host: host.into(), port }
    }

    /// The URL's scheme.
    pub fn scheme(&self) -> Scheme {
        self.scheme
    }

    /// Whether connections to this URL use TLS.
    pub fn is_tls(&self) -> bool {
        matches!(self.scheme, Scheme::Https | Scheme::Unixs)
    }

    /// The host name or IP address, without brackets; empty for a Unix socket.
    pub fn host(&self) -> &str {
        if self.is_socket() { "" } else { &self.host }
    }

    /// The name that the server's certificate must match. For a Unix socket it is the file name up to a colon, as in etcd clients.
    pub(crate) fn server_name(&self) -> &str {
        if self.is_socket() { self.host.rsplit('/').next().and_then(|file| file.split(':').next()).unwrap_or_default() } else { &self.host }
    }

    /// The TCP port; `None` for a Unix socket.
    pub fn port(&self) -> Option<u16> {
        (!self.is_socket()).then_some(self.port)
    }

    /// The same URL with another port, such as the port that the system chose for port 0. A Unix socket is unchanged.
    pub fn with_port(&self, port: u16) -> Url {
        Url { port: if self.is_socket() { 0 } else { port }, ..self.clone() }
    }

    /// The path of a Unix socket.
    pub fn socket_path(&self) -> Option<&Path> {
        self.is_socket().then(|| Path::new(&self.host))
    }

    /// The IP address to bind, 127.0.0.1 for `localhost`; `None` for another host name or a Unix socket.
    pub fn listen_ip(&self) -> Option<IpAddr> {
        match self.host() {
            "localhost" => Some(Ipv4Addr::LOCALHOST.into()),
            host => host.parse().ok(),
        }
    }

    fn is_socket(&self) -> bool {
        self.scheme.is_socket()
    }

    /// This URL, with an unspecified address such as 0.0.0.0 replaced by the source address of this machine's route to the internet, or by
    /// `localhost` if there is no such route.
    pub(super) fn reachable(&self) -> Url {
        match self.listen_ip() {
            Some(ip) if ip.is_unspecified() => {
                let host = source_ip(INTERNET).map_or_else(|| "localhost".into(), |ip| ip.to_string());
                Url { host, ..self.clone() }
            }
            _ => self.clone(),
        }
    }

    /// Whether two listen URLs have the same socket path, or the same [IP address](Self::listen_ip) and port. Port 0 never matches, because
    /// the system chooses a free port for each listener. Host names other than `localhost` are invalid in listen URLs, and are not told
    /// apart.
    pub(crate) fn is_same_address(&self, other: &Url) -> bool {
        match (self.socket_path(), other.socket_path()) {
            (Some(a), Some(b)) => a == b,
            (None, None) => self.port != 0 && self.port == other.port && self.listen_ip() == other.listen_ip(),
            _ => false,
        }
    }

    /// Whether two lists can be the URLs of the same member: each URL must have a counterpart with the same scheme, host and port in the
    /// other list. Host names are not resolved, so any host name but `localhost` is assumed to match any host.
    pub(crate) fn may_be_same_set(a: &[Url], b: &[Url]) -> bool {
        let all_in = |some: &[Url], others: &[Url]| some.iter().all(|url| others.iter().any(|other| url.may_be_same_address(other)));
        all_in(a, b) && all_in(b, a)
    }

    fn may_be_same_address(&self, other: &Url) -> bool {
        let hosts = match (self.listen_ip(), other.listen_ip()) {
            (Some(a), Some(b)) => a == b,
            (None, None) if self.is_socket() => self.host == other.host,
            _ => true,
        };
        hosts && self.scheme == other.scheme && self.port == other.port
    }
}

impl fmt::Display for Url {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let scheme = self.scheme.as_str();
        if self.is_socket() {
            write!(f, "{scheme}://{}", self.host)
        } else if self.host.contains(':') {
            write!(f, "{scheme}://[{}]:{}", self.host, self.port)
        } else {
            write!(f, "{scheme}://{}:{}", self.host, self.port)
        }
    }
}

impl fmt::Debug for Url {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl FromStr for Url {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        parse_url(text).map_err(Error::Config)
    }
}

/// Redacts a URL or URL list for an error message: hides the text before the last `@`, which may hold a password, except for the scheme.
pub(crate) fn without_user(text: &str) -> Cow<'_, str> {
    let Some((hidden, rest)) = text.rsplit_once('@') else { return text.into() };
    // A comma may separate two URLs or be part of the password, so everything between the first scheme and the last @ is hidden.
    let prefixes = Scheme::ALL.map(|scheme| format!("{}://", scheme.as_str()));
    let scheme = prefixes.iter().find(|prefix| hidden.starts_with(*prefix)).map_or("", String::as_str);
    format!("{scheme}...@{rest}").into()
}

/// Like [`Url::from_str`], but returns a bare message so that the caller can add the name of the setting.
pub(crate) fn parse_url(text: &str) -> std::result::Result<Url, String> {
    let text = text.trim();
    let wrong = |why: &str| Err(format!("{:?} {why}", without_user(text)));
    let known = |scheme: &str| Scheme::ALL.into_iter().find(|known| known.as_str().eq_ignore_ascii_case(scheme));
    // etcd also accepts `unix:path`, without the slashes. So if there is no `://`, split at the colon after a socket's scheme.
    let socket = || text.split_once(':').filter(|(scheme, _)| known(scheme).is_some_and(Scheme::is_socket));
    let Some((scheme, rest)) = text.split_once("://").or_else(socket).and_then(|(scheme, rest)| Some((known(scheme)?, rest))) else {
        return wrong("is not a URL of the form http://host:port, https://host:port, unix://path or unixs://path");
    };
    if rest.contains(|c: char| c.is_control() || c.is_whitespace()) {
        return wrong("contains whitespace or a control character");
    }
    if scheme.is_socket() {
        return if rest.is_empty() { wrong("has no path") } else { Ok(Url { scheme, host: rest.into(), port: 0 }) };
    }
    if rest.contains(['/', '?', '#', '@']) {
        return wrong("must end after the port; a user, path or query is not allowed");
    }
    let Some((host, port)) = rest.rsplit_once(':') else {
        return wrong("has no port; write host:port");
    };
    let (host, is_v6) = match host.strip_prefix('[').and_then(|host| host.strip_suffix(']')) {
        Some(inside) => (inside, true),
        None => (host, false),
    };
    if host.is_empty() {
        return wrong("has no host");
    }
    if is_v6 && host.parse::<Ipv6Addr>().is_err() {
        return wrong("has brackets without an IPv6 address");
    }
    if !is_v6 && host.contains([':', '[', ']']) {
        return wrong("has a colon or bracket in its host; write an IPv6 address as [::1]");
    }
    match port.parse::<u16>() {
        Ok(number) if port.bytes().all(|b| b.is_ascii_digit()) => Ok(Url { scheme, host: host.into(), port: number }),
        _ => wrong("has an invalid port; it must be from 0 to 65535"),
    }
}

/// Parses a client's endpoint: a URL, or `host:port`, which is an `https` URL if `is_tls` and otherwise an `http` URL.
pub(crate) fn parse_endpoint(text: &str, is_tls: bool) -> std::result::Result<Url, String> {
    let text = text.trim();
    if text.is_empty() || text.contains("://") {
        return parse_url(text);
    }
    parse_url(&format!("{}://{text}", if is_tls { "https" } else { "http" }))
}

/// Parses comma-separated endpoints. One without a scheme is an `http` URL.
pub(crate) fn parse_endpoints(text: &str) -> std::result::Result<Vec<Url>, String> {
    text.split(',').map(|text| parse_endpoint(text, false)).collect()
}

/// Joins the URLs with commas, as on the command line.
pub(super) fn comma_separated(urls: &[Url]) -> String {
    urls.iter().map(Url::to_string).collect::<Vec<_>>().join(",")
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn invalid_urls() {
        for text in [
            "",
            "http",
            "http://",
            "http://a",
            "http://:1",
            "http://a:",
            "http://a:-1",
            "http://a:+1",
            "http://a:65536",
            "http://a:1/",
            "http://a:1?x",
            "http://[a]:1",
            "http://[::1:1",
            "http://::1:1",
            "http://[fe80::1%25lo]:1",
            "ftp://a:1",
            "unix://",
            "http://a b:1",
            "unix://a\0b",
        ] {
            let error = text.parse::<Url>().expect_err(text).to_string();
            assert!(error.contains(&format!("{text:?}")), "{error}");
        }
        // An error must not repeat a password.
        let error = "http://u:hunter2@a:1".parse::<Url>().unwrap_err().to_string();
        assert!(error.contains("\"http://...@a:1\"") && !error.contains("hunter2"), "{error}");
        assert_eq!("unix:/run/a.sock".parse::<Url>().unwrap().to_string(), "unix:///run/a.sock");
        assert_eq!(" HTTP://localhost:1 ".parse::<Url>().unwrap().to_string(), "http://localhost:1");
    }

    proptest! {
        #[test]
        fn urls_round_trip(scheme in 0..4usize, host in "[a-z0-9.-]{1,20}", v6: u128, is_v6: bool, port: u16) {
            let scheme = Scheme::ALL[scheme];
            let is_socket = matches!(scheme, Scheme::Unix | Scheme::Unixs);
            let host = if is_v6 && !is_socket { Ipv6Addr::from(v6).to_string() } else { host };
            let made = Url { scheme, host, port: if is_socket { 0 } else { port } };
            prop_assert_eq!(made.to_string().parse::<Url>().unwrap(), made);
        }

        #[test]
        fn no_input_panics(text in "\\PC{0,40}") {
            let _ = text.parse::<Url>();
        }
    }
}
