//! Opens the listening sockets for a list of URLs.

use std::net::SocketAddr;

use crate::api::Listener;
use crate::config::Url;
use crate::error::{Error, Result};
use crate::net::tls::Acceptor;

/// Binds all URLs. `https` URLs use TLS, and an address with both an `http` and an `https` URL accepts both. With `shared`, other processes
/// may listen on the same ports. With `offers_tls`, every `http` URL accepts TLS too.
pub(crate) async fn bind_all(urls: &[Url], tls: &Option<Acceptor>, shared: bool, offers_tls: bool) -> Result<Vec<Listener>> {
    let mut listeners: Vec<Listener> = Vec::new();
    for (at, url) in urls.iter().enumerate() {
        // Two URLs may share an address if one is `http` and the other is `https`.
        if let (Some(first), Some(tls)) = (urls.iter().take(at).position(|other| other.is_same_address(url)), tls) {
            let second = listeners[first].with_either(tls)?;
            listeners.push(second);
            continue;
        }
        let listener = match (url.socket_path(), url.listen_ip(), url.port()) {
            (Some(path), _, _) => Listener::unix(path).await?,
            // 0.0.0.0 and [::] each bind both address families. But 0.0.0.0 binds only IPv4 if an IPv6 URL needs the same port.
            (None, Some(ip), Some(port)) if ip.is_unspecified() && !(ip.is_ipv4() && has_ipv6(urls, port)) => {
                Listener::on_all_addresses(SocketAddr::new(ip, port), shared).await?
            }
            (None, Some(ip), Some(port)) => Listener::tcp(SocketAddr::new(ip, port), shared).await?,
            _ => return Err(Error::Config(format!("cannot listen on {url}: it has no address"))),
        };
        listeners.push(match (url.is_tls(), tls) {
            (false, Some(tls)) if offers_tls => listener.with_optional_tls(tls.clone()),
            (false, _) => listener,
            (true, Some(tls)) => listener.with_tls(tls.clone()),
            // Validation rejects this earlier; this arm ensures that the URL is never served in plain text.
            (true, None) => return Err(Error::Config(format!("cannot listen on {url}: no certificate is configured for it"))),
        });
    }
    Ok(listeners)
}

fn has_ipv6(urls: &[Url], port: u16) -> bool {
    port != 0 && urls.iter().any(|url| url.port() == Some(port) && url.listen_ip().is_some_and(|ip| ip.is_ipv6()))
}
