//! Addresses: `host:port` of a node as an operator writes it, and its normalized form.

use std::net::{IpAddr, Ipv6Addr};

/// Normalizes the address of a node, so that equal addresses compare equal as strings.
pub(in crate::embed) fn address(text: &str, default_port: u16) -> Result<String, String> {
    let (host, port) = host_and_port(text, default_port)?;
    Ok(if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") })
}

/// Splits `host`, `host:port`, `[v6]`, `[v6]:port`, or a bare IPv6 address. Names are lowercased, and IP addresses are returned in their
/// shortest form.
pub(super) fn host_and_port(text: &str, default_port: u16) -> Result<(String, u16), String> {
    let text = text.trim();
    if text.is_empty() {
        return Err("there is an empty entry".into());
    }
    if let Ok(ip) = text.parse::<IpAddr>() {
        return Ok((ip.to_string(), default_port));
    }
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
