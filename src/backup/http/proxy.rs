//! HTTP proxies for object stores, from the store's options or from `HTTPS_PROXY`, `HTTP_PROXY`, `ALL_PROXY` and `NO_PROXY`.
//!
//! # Invariants
//! - A proxy from the environment is not used to reach this machine, or the instance metadata services that issue the machine's
//!   credentials.
//! - Errors do not contain a proxy's credentials.

use std::error::Error;
use std::future::poll_fn;
use std::net::IpAddr;

use http::Uri;
use http::uri::Scheme;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::client::legacy::connect::proxy::Tunnel;
use hyper_util::client::proxy::matcher::{Intercept, Matcher};
use hyper_util::rt::TokioIo;
use tokio::net::TcpStream;
use tonic::codegen::Service;

use super::host_of;
use crate::net::channel::error_chain;
use crate::net::resolver::Resolver;

/// Chooses the proxy for a request.
#[derive(Debug)]
pub(super) struct Proxies {
    matcher: Matcher,
    is_from_environment: bool,
}

impl Proxies {
    /// Uses the proxy at `url` for all hosts except `excludes`. Without a URL, only the environment variables count.
    ///
    /// # Errors
    /// If `url` is not the URL of an HTTP proxy.
    pub fn new(url: Option<String>, excludes: Option<String>) -> Result<Proxies, String> {
        let Some(url) = url else { return Ok(Proxies { matcher: Matcher::from_env(), is_from_environment: true }) };
        // The matcher ignores a malformed URL, which would let requests bypass the proxy.
        let probe = Matcher::builder().all(&url).build().intercept(&Uri::from_static("https://store.invalid"));
        if !probe.as_ref().is_some_and(is_http) {
            return Err("the option proxy_url must be http://[user:password@]host[:port]".into());
        }
        Ok(Proxies { matcher: Matcher::builder().all(url).no(excludes.unwrap_or_default()).build(), is_from_environment: false })
    }

    /// Returns the proxy for a URL, or `None` to connect directly.
    ///
    /// # Errors
    /// If the environment names a kind of proxy that is not supported.
    pub fn find(&self, to: &Uri) -> Result<Option<Intercept>, String> {
        if self.is_from_environment && is_local(host_of(to)) {
            return Ok(None);
        }
        match self.matcher.intercept(to) {
            Some(proxy) if !is_http(&proxy) => {
                Err(format!("the proxy {} is not supported; use an http:// proxy, or add {} to NO_PROXY", proxy.uri(), host_of(to)))
            }
            proxy => Ok(proxy),
        }
    }
}

fn is_http(proxy: &Intercept) -> bool {
    proxy.uri().scheme() == Some(&Scheme::HTTP)
}

/// Whether a host is this machine or an instance metadata service.
fn is_local(host: &str) -> bool {
    match host.parse() {
        Ok(IpAddr::V4(ip)) => ip.is_loopback() || ip.is_link_local(),
        // Amazon's services are in fd00:ec2::/32.
        Ok(IpAddr::V6(ip)) => ip.is_loopback() || ip.is_unicast_link_local() || ip.segments().starts_with(&[0xfd00, 0xec2]),
        Err(_) => ["localhost", "metadata.google.internal"].contains(&host),
    }
}

/// Connects to `proxy` if there is one, and otherwise to the host of `to`. Only `https` uses a tunnel through the proxy.
pub(super) async fn connect(to: &Uri, proxy: Option<&Intercept>, resolver: Resolver) -> Result<TcpStream, String> {
    let mut tcp = HttpConnector::new_with_resolver(resolver);
    tcp.enforce_http(false);
    let Some(proxy) = proxy else { return call(tcp, to).await };

    let connected = if to.scheme() == Some(&Scheme::HTTPS) {
        // The `fold` adds the proxy's credentials to the tunnel, if there are any.
        call(proxy.basic_auth().into_iter().cloned().fold(Tunnel::new(proxy.uri().clone(), tcp), Tunnel::with_auth), to).await
    } else {
        call(tcp, proxy.uri()).await
    };
    connected.map_err(|why| format!("cannot connect through the proxy {}: {why}", proxy.uri()))
}

async fn call(mut connector: impl Service<Uri, Response = TokioIo<TcpStream>, Error: Error>, to: &Uri) -> Result<TcpStream, String> {
    let connect = async {
        poll_fn(|cx| connector.poll_ready(cx)).await?;
        connector.call(to.clone()).await
    };
    connect.await.map(TokioIo::into_inner).map_err(|err| error_chain(&err))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn proxy_of(proxies: &Proxies, url: &'static str) -> Result<Option<String>, String> {
        Ok(proxies.find(&Uri::from_static(url))?.map(|proxy| proxy.uri().to_string()))
    }

    #[test]
    fn excluded_hosts_are_reached_directly() {
        let proxies = Proxies::new(Some("proxy.invalid:3128".into()), Some(".near.invalid".into())).unwrap();
        assert_eq!(proxy_of(&proxies, "https://far.invalid"), Ok(Some("http://proxy.invalid:3128/".into())));
        assert_eq!(proxy_of(&proxies, "https://store.near.invalid"), Ok(None));
    }

    #[test]
    fn proxy_from_the_environment_is_not_used_for_local_services() {
        let proxies = Proxies { matcher: Matcher::builder().all("socks5://user:hunter2@proxy.invalid").build(), is_from_environment: true };
        for url in ["http://localhost:9000", "http://127.0.0.1", "http://[::1]:9000", "http://169.254.0.1", "http://[fd00:ec2::1]"] {
            assert_eq!(proxy_of(&proxies, url), Ok(None), "{url}");
        }
        let why = proxy_of(&proxies, "https://store.invalid").unwrap_err();
        assert!(why.contains("socks5://proxy.invalid") && why.contains("NO_PROXY") && !why.contains("hunter2"), "{why}");
    }
}
