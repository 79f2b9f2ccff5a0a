//! Addresses: `host:port` of a node as an operator writes it, and its normalized form.

use std::net::{IpAddr, Ipv6Addr, SocketAddr};

use crate::config::without_user;

/// Normalizes the address of a node, so that equal addresses compare equal as strings.
pub(in crate::embed) fn address(text: &str, default_port: u16) -> Result<String, String> {
    let (host, port) = host_and_port(split_scheme(text)?.1, default_port)?;
    Ok(if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") })
}

/// Returns whether an address has the scheme `https`, and the address without `http://` or `https://` (case-insensitive) and a trailing
/// slash. An address without a scheme is returned unchanged; any other scheme is an error.
pub(super) fn split_scheme(text: &str) -> Result<(bool, &str), String> {
    let Some((scheme, rest)) = text.trim().split_once("://") else { return Ok((false, text)) };
    match scheme.to_ascii_lowercase().as_str() {
        known @ ("http" | "https") => Ok((known == "https", rest.strip_suffix('/').unwrap_or(rest))),
        _ => Err(format!("{}:// is not supported; use http:// or https://", without_user(scheme))),
    }
}

/// Normalizes a DNS name, and rejects anything else. The error mentions IP addresses because the settings accept those too.
pub(super) fn name(text: &str) -> Result<String, String> {
    // A name that ends in a number is a mistyped IP address.
    let is_name = |host: &String| !host.contains(':') && host.rsplit('.').next().is_some_and(|last| last.parse::<u32>().is_err());
    // An explicit port 0 is rejected, so 0 means that the text has no port.
    let host = host_and_port(text, 0).ok().filter(|(_, port)| *port == 0).map(|(host, _)| host);
    host.filter(is_name).ok_or_else(|| "it must be an IP address or a DNS name, without a port".into())
}

/// Whether a normalized address may stand for several machines, because it is a DNS name other than `localhost`.
pub(super) fn may_name_several(address: &str) -> bool {
    address.parse::<SocketAddr>().is_err() && !is_loopback(address)
}

/// Whether an address, with or without a port, is on loopback.
pub(super) fn is_loopback(address: &str) -> bool {
    let host = split_scheme(address).and_then(|(_, rest)| host_and_port(rest, 0));
    host.is_ok_and(|(host, _)| host == "localhost" || host.parse::<IpAddr>().is_ok_and(|ip| ip.is_loopback()))
}

/// Splits `host`, `host:port`, `[v6]`, `[v6]:port`, or a bare IPv6 address. Names are lowercased, and IP addresses are returned in their
/// shortest form.
pub(super) fn host_and_port(text: &str, default_port: u16) -> Result<(String, u16), String> {
    let text = text.trim();
    if text.is_empty() {
        return Err("there is an empty entry".into());
    }

    // This comes first, because the last group of a bare IPv6 address looks like a port.
    if let Ok(ip) = text.parse::<IpAddr>() {
        return Ok((ip.to_string(), default_port));
    }

    // In `[v6]` without a port, the last colon is inside the brackets.
    let (host, port) = match text.rsplit_once(':') {
        Some((host, number)) if !number.ends_with(']') => (host, port(number)?),
        _ => (text, default_port),
    };
    if let Some(inside) = host.strip_prefix('[').and_then(|host| host.strip_suffix(']')) {
        let ip: Ipv6Addr = inside.parse().map_err(|_| "there must be an IPv6 address in the brackets")?;
        return Ok((ip.to_string(), port));
    }
    if let Ok(ip) = host.parse::<IpAddr>() {
        return Ok((ip.to_string(), port));
    }

    let fits = |c: char| c.is_ascii_alphanumeric() || c == '-' || c == '.' || c == '_';
    if host.is_empty() || !host.chars().all(fits) {
        return Err("it must be a host name or an IP address, with or without :port".into());
    }
    Ok((host.to_ascii_lowercase(), port))
}

pub(super) fn port(text: &str) -> Result<u16, String> {
    text.parse().ok().filter(|port| *port != 0).ok_or_else(|| "it must be a port from 1 to 65535".into())
}
