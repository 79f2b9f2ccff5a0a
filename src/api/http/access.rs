//! Keeps web pages away from a port, and restricts the host names by which it may be addressed.
//!
//! Any page that a user opens can send requests to the ports that the user's machine reaches. A browser names the page's origin in every
//! POST and WebSocket handshake, and such a request is refused unless `cors` lists that origin. A page can also point its own host name at
//! the port (DNS rebinding). Its GET requests then have no origin, and without TLS only the `Host` header reveals them.
//!
//! WebSocket libraries send the address that they dial as their origin. No page has that origin, because no port serves a script.

use std::net::IpAddr;

use http::header::{ACCEPT_LANGUAGE, HOST, ORIGIN, UPGRADE, USER_AGENT};
use http::{HeaderMap, HeaderValue, Request};

use crate::config::Config;

const ALL: &str = "*";

/// The default admits no page, and programs under any host name.
#[derive(Debug, Default)]
pub(crate) struct Access {
    origins: Vec<String>,
    /// The only names by which the port may be addressed without TLS; empty if there is no such limit.
    hosts: Vec<String>,
    /// The names that the settings give to this server.
    own_names: Vec<String>,
}

/// How a request has arrived.
#[derive(Clone, Copy)]
pub(super) enum Arrival {
    Tls,
    /// In plain text, at a listener on loopback.
    Loopback,
    Plain,
}

#[derive(Debug, PartialEq)]
pub(super) enum Refusal<'a> {
    Page,
    Host(&'a str),
}

impl Access {
    pub fn of_client_port(config: &Config) -> Access {
        let hosts = if config.host_whitelist.iter().any(|name| name == ALL) { Vec::new() } else { config.host_whitelist.clone() };
        Access { hosts, ..Access::of_other_port(config) }
    }

    /// For a peer port or a monitoring port, which programs may address by any name.
    pub fn of_other_port(config: &Config) -> Access {
        let urls = config.client_listeners().chain(&config.advertise_client_urls);
        let own_names = urls.map(|url| url.host().to_owned()).chain(config.host_whitelist.clone()).collect();
        Access { origins: config.cors.clone(), hosts: Vec::new(), own_names }
    }

    /// Returns the value of the CORS header, if the request is from a page that may read the response.
    pub(super) fn check<'a, T>(&self, request: &'a Request<T>, arrival: Arrival) -> Result<Option<HeaderValue>, Refusal<'a>> {
        let headers = request.headers();
        let named = headers.get(HOST).map(|host| host.to_str().unwrap_or_default());
        let authority = request.uri().authority().map(|authority| authority.as_str()).or(named).unwrap_or_default();
        let host = hostname(authority);
        let is_tls = matches!(arrival, Arrival::Tls);
        if !is_tls && !self.hosts.is_empty() && !self.hosts.iter().any(|allowed| allowed == host) {
            return Err(Refusal::Host(host));
        }

        // A page cannot point an address, or a name that it does not own, at this port. With TLS it would need the certificate too.
        let may_be_rebound = !is_tls && !self.is_own(host);
        let is_on_loopback = matches!(arrival, Arrival::Loopback);
        let Some(origin) = headers.get(ORIGIN) else {
            return if may_be_rebound && is_on_loopback && is_browser(headers) { Err(Refusal::Host(host)) } else { Ok(None) };
        };

        if self.origins.iter().any(|allowed| allowed == ALL) {
            return Ok(Some(HeaderValue::from_static(ALL)));
        }
        if self.origins.iter().any(|allowed| allowed == origin) {
            return Ok(Some(origin.clone()));
        }

        let is_dialed = origin.to_str().ok().and_then(|origin| origin.split_once("://")).is_some_and(|(_, rest)| rest == authority);
        let is_library = is_dialed && headers.contains_key(UPGRADE) && !is_browser(headers);
        if is_library && !(may_be_rebound && is_on_loopback) { Ok(None) } else { Err(Refusal::Page) }
    }

    fn is_own(&self, host: &str) -> bool {
        host.trim_matches(['[', ']']).parse::<IpAddr>().is_ok()
            || host.rsplit('.').next().is_some_and(|top| top.eq_ignore_ascii_case("localhost"))
            || self.own_names.iter().any(|own| own.eq_ignore_ascii_case(host))
    }
}

/// Firefox lets a page replace the user agent, but not remove the language. Node.js sends a language too, but always with a fetch mode,
/// which browsers leave out for a foreign name without TLS.
fn is_browser(headers: &HeaderMap) -> bool {
    headers.get(USER_AGENT).is_some_and(|agent| agent.as_bytes().starts_with(b"Mozilla/"))
        || (headers.contains_key(ACCEPT_LANGUAGE) && !headers.contains_key("sec-fetch-mode"))
}

/// Strips the port from `host:port`, and the port and the brackets from `[ipv6]:port`. Other input is returned unchanged.
fn hostname(host: &str) -> &str {
    match host.rsplit_once(':') {
        Some((name, _)) => match name.strip_prefix('[').map(|name| name.strip_suffix(']')) {
            Some(Some(name)) => name,
            None if !name.contains(':') => name,
            _ => host,
        },
        None => host,
    }
}

#[cfg(test)]
mod tests {
    use super::Arrival::{Loopback, Plain, Tls};
    use super::*;

    const BROWSER: &str = "user-agent: Mozilla/5.0";
    const SOCKET: &str = "upgrade: websocket";

    fn access(origins: &[&str], hosts: &[&str]) -> Access {
        let owned = |list: &[&str]| list.iter().map(|item| item.to_string()).collect();
        Access::of_client_port(&Config { cors: owned(origins), host_whitelist: owned(hosts), ..Config::default() })
    }

    fn request(headers: &[&str]) -> Request<()> {
        let headers = headers.iter().map(|line| line.split_once(": ").unwrap());
        headers.fold(Request::get("/health"), |request, (name, value)| request.header(name, value)).body(()).unwrap()
    }

    #[test]
    fn only_a_listed_page_is_admitted() {
        let page = request(&["host: 127.0.0.1:2379", "origin: https://b", BROWSER]);
        assert_eq!(access(&[], &[]).check(&page, Tls), Err(Refusal::Page));
        assert_eq!(access(&["https://a"], &[]).check(&page, Plain), Err(Refusal::Page));
        assert_eq!(access(&["https://a", "https://b"], &[]).check(&page, Loopback).unwrap().unwrap(), "https://b");
        assert_eq!(access(&["*"], &[]).check(&page, Loopback).unwrap().unwrap(), "*");
        assert_eq!(access(&["*"], &[]).check(&request(&["host: a"]), Loopback), Ok(None));
    }

    #[test]
    fn rebound_page_is_told_from_a_program() {
        let dials = |host: &str| [format!("host: {host}"), format!("origin: http://{host}")];
        let [name, of_name] = &dials("store.test:2379");
        let [address, of_address] = &dials("[::1]:2379");
        let cases: [(&[&str], Arrival, bool); 13] = [
            (&[name], Loopback, true),
            (&[name, "accept-language: *", "sec-fetch-mode: cors"], Loopback, true),
            (&[name, BROWSER], Loopback, false),
            (&[name, "accept-language: en"], Loopback, false),
            (&[name, BROWSER], Plain, true),
            (&[name, BROWSER], Tls, true),
            (&["host: LOCALHOST:2379", BROWSER], Loopback, true),
            (&[address, of_address, SOCKET], Loopback, true),
            (&[name, of_name, SOCKET], Plain, true),
            (&[name, of_name, SOCKET], Loopback, false),
            (&[name, of_name, SOCKET, BROWSER], Plain, false),
            (&[name, of_name], Plain, false),
            (&[address, of_name, SOCKET], Plain, false),
        ];
        for (headers, arrival, is_admitted) in cases {
            assert_eq!(access(&[], &["*"]).check(&request(headers), arrival).is_ok(), is_admitted, "{headers:?}");
        }
        assert_eq!(access(&[], &["*", "store.test"]).check(&request(&[name, BROWSER]), Loopback), Ok(None));
    }

    #[test]
    fn hosts() {
        for hosts in [&[][..], &["*"], &["a", "*"], &["a"]] {
            assert_eq!(access(&[], hosts).check(&request(&["host: a:2379"]), Plain), Ok(None));
        }
        for (host, name) in
            [("b:2379", "b"), ("b", "b"), ("", ""), ("[::1]:2379", "::1"), ("[::1]", "[::1]"), ("::1", "::1"), ("a.b:1:2", "a.b:1:2")]
        {
            assert_eq!(access(&[], &["a"]).check(&request(&[&format!("host: {host}")]), Plain), Err(Refusal::Host(name)));
        }
        // HTTP/2 names the host in the request's target.
        let request = Request::get("http://b:2379/health").header(HOST, "a").body(()).unwrap();
        assert_eq!(access(&[], &["a"]).check(&request, Plain), Err(Refusal::Host("b")));
        assert_eq!(access(&[], &["a"]).check(&request, Tls), Ok(None));
    }
}
