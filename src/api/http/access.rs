//! Restricts the origins that may use the client port, and the host names by which it may be addressed.
//!
//! A browser lets a page read a cross-origin response only if its CORS headers name the page's origin. A page can also reach a server on
//! the user's machine by pointing its own host name there (DNS rebinding). Without TLS, only the `Host` header reveals this, so a request
//! for an unlisted host is rejected with 421.

use http::header::{HOST, ORIGIN};
use http::{HeaderMap, HeaderValue, Request};

/// The allowed origins and hosts. In both lists, `*` or an empty list allows all.
#[derive(Debug, Default)]
pub(crate) struct Access {
    pub origins: Vec<String>,
    pub hosts: Vec<String>,
    /// If set, a request from a web page is refused unless `origins` names the page's origin. `*` and an empty list then allow no origin.
    pub refuses_pages: bool,
}

impl Access {
    /// Whether a request is from a web page that may not send it. Browsers name the origin in every POST and in every WebSocket handshake.
    pub fn is_refused_page(&self, headers: &HeaderMap) -> bool {
        self.refuses_pages && headers.contains_key(ORIGIN) && self.origin(headers).is_none()
    }

    /// The origin that may read the response to a request.
    pub fn origin(&self, headers: &HeaderMap) -> Option<HeaderValue> {
        if !self.refuses_pages && allows(&self.origins, "*") {
            return Some(HeaderValue::from_static("*"));
        }
        let origin = headers.get(ORIGIN)?;
        self.origins.iter().any(|allowed| allowed == origin && allowed != "*").then(|| origin.clone())
    }

    /// The request's host, if it is not allowed.
    pub fn foreign_host<'a, T>(&self, request: &'a Request<T>) -> Option<&'a str> {
        let named = request.headers().get(HOST).map(|host| host.to_str().unwrap_or_default());
        let host = hostname(request.uri().authority().map(|authority| authority.as_str()).or(named).unwrap_or_default());
        (!allows(&self.hosts, host)).then_some(host)
    }
}

fn allows(list: &[String], item: &str) -> bool {
    list.is_empty() || list.iter().any(|allowed| allowed == "*" || allowed == item)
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
    use super::*;

    fn access(origins: &[&str], hosts: &[&str]) -> Access {
        let owned = |list: &[&str]| list.iter().map(|item| item.to_string()).collect();
        Access { origins: owned(origins), hosts: owned(hosts), refuses_pages: false }
    }

    #[test]
    fn origins() {
        let asked = |origins: &[&str], origin: Option<&'static str>| {
            let headers = origin.into_iter().map(|origin| (ORIGIN, HeaderValue::from_static(origin))).collect();
            access(origins, &[]).origin(&headers).map(|value| value.to_str().unwrap().to_owned())
        };
        assert_eq!(asked(&[], None).unwrap(), "*");
        assert_eq!(asked(&["*"], Some("https://a")).unwrap(), "*");
        assert_eq!(asked(&["https://a", "https://b"], Some("https://b")).unwrap(), "https://b");
        assert_eq!(asked(&["https://a"], Some("https://b")), None);
        assert_eq!(asked(&["https://a"], None), None);
    }

    #[test]
    fn hosts() {
        let refused = |hosts: &[&str], host: &str| {
            let request = Request::get("/health").header(HOST, host).body(()).unwrap();
            access(&[], hosts).foreign_host(&request).map(str::to_owned)
        };
        for hosts in [&[][..], &["*"], &["a", "*"], &["a"]] {
            assert_eq!(refused(hosts, "a:2379"), None);
        }
        for (host, name) in
            [("b:2379", "b"), ("b", "b"), ("", ""), ("[::1]:2379", "::1"), ("[::1]", "[::1]"), ("::1", "::1"), ("a.b:1:2", "a.b:1:2")]
        {
            assert_eq!(refused(&["a"], host).as_deref(), Some(name));
        }
        // HTTP/2 names the host in the request's target.
        let request = Request::get("http://b:2379/health").header(HOST, "a").body(()).unwrap();
        assert_eq!(access(&[], &["a"]).foreign_host(&request), Some("b"));
    }
}
