//! Checks the syntax of the names in certificates, as far as Go, and therefore etcd, checks it.

/// Whether a name consists of non-empty labels of visible ASCII, separated by dots.
pub(super) fn is_domain(name: &str) -> bool {
    name.split('.').all(|label| !label.is_empty() && label.bytes().all(|byte| byte.is_ascii_graphic()))
}

/// Whether a text is an e-mail address. A quoted local part is not supported.
pub(super) fn is_mailbox(address: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b".!#$%&'*+-/=?^_`{|}~".contains(&byte);
    // The local part follows the same rule for dots as a domain: none at either end, and no two in a row.
    address.split_once('@').is_some_and(|(user, host)| is_domain(user) && user.bytes().all(is_allowed) && is_domain(host))
}

/// Whether the bytes are an IP address, followed by a mask without gaps.
pub(super) fn is_network(bytes: &[u8]) -> bool {
    let (_, mask) = bytes.split_at(bytes.len() / 2);
    // A mask without gaps is a run of ones, followed only by zeros. Address and mask have 4 bytes each for IPv4, and 16 for IPv6.
    let mut bits = mask.iter().flat_map(|byte| (0..8).rev().map(move |bit| byte >> bit & 1));
    matches!(bytes.len(), 8 | 32) && bits.by_ref().skip_while(|bit| *bit == 1).all(|bit| bit == 0)
}

/// Whether a text is a URI or a relative reference.
pub(super) fn is_uri(uri: &str) -> bool {
    // Split `scheme://authority/path?query#fragment`, in which every part is optional. `hierarchy` is the URI without its query and its
    // fragment. A colon that follows a slash does not end a scheme.
    let hierarchy = uri.split(['?', '#']).next().unwrap_or_default();
    let (scheme, rest) = match hierarchy.split_once(':') {
        Some((scheme, rest)) if !scheme.contains('/') => (Some(scheme), rest),
        _ => (None, hierarchy),
    };
    let is_scheme = |scheme: &str| scheme.starts_with(|c: char| c.is_ascii_alphabetic()) && has_only(scheme, b"+-.");
    let authority = rest.strip_prefix("//").and_then(|rest| rest.split('/').next());

    // Each `%` must be followed by two hexadecimal digits. As in Go, that is checked neither in the query nor in an opaque part, such as
    // that of a URN.
    let is_opaque = scheme.is_some() && !rest.starts_with('/');
    let checked_parts = [if is_opaque { "" } else { rest }, uri.split_once('#').map_or("", |(_, fragment)| fragment)];
    let mut escapes = checked_parts.into_iter().flat_map(|part| part.split('%').skip(1));
    let has_valid_escapes = escapes.all(|rest| rest.get(..2).is_some_and(|hex| hex.bytes().all(|it| it.is_ascii_hexdigit())));

    has_valid_escapes && !uri.contains(|c: char| c.is_ascii_control()) && scheme.is_none_or(is_scheme) && authority.is_none_or(is_authority)
}

/// Whether a text is the `user@host:port` part of a URI. The user and the port are optional.
fn is_authority(authority: &str) -> bool {
    let (user, address) = authority.rsplit_once('@').unwrap_or(("", authority));
    let (host, port) = match address.rsplit_once(':') {
        // The colons of an IPv6 address do not begin a port.
        Some(parts) if !address.ends_with(']') => parts,
        _ => (address, ""),
    };
    let is_host = match host.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')) {
        Some(ip) => ip.parse::<std::net::Ipv6Addr>().is_ok(),
        // The address may be empty, as in `file:///path`. The labels are checked with the port still attached.
        None => address.is_empty() || (is_domain(address) && has_only(host, b"-._~!$&'()*+,;=")),
    };
    is_host && port.bytes().all(|byte| byte.is_ascii_digit()) && has_only(user, b"-._~!$&'()*+,;=:%@")
}

/// Whether a text has only letters, digits and these symbols.
fn has_only(text: &str, symbols: &[u8]) -> bool {
    text.bytes().all(|byte| byte.is_ascii_alphanumeric() || symbols.contains(&byte))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn uris() {
        for uri in ["spiffe://a.test/ns/b", "urn:uuid:1", "https://u:p@[::1]:80/a%20b?c#d", "file:///a", "a/b:c", "https://a_b:/", ""] {
            assert!(is_uri(uri), "{uri}");
        }
        for uri in [":a", "1a:b", "a://b..c", "a://b.", "a://b:c", "a://b c", "a://[b]", "a://b/%2", "a://b/\n"] {
            assert!(!is_uri(uri), "{uri:?}");
        }
    }

    #[test]
    fn masks_have_no_gaps() {
        let with = |mask: [u8; 4]| is_network(&[[10, 0, 0, 0], mask].concat());
        assert_eq!([[0; 4], [255; 4], [255, 240, 0, 0], [255, 0, 255, 0], [127, 0, 0, 0]].map(with), [true, true, true, false, false]);
        assert!(!is_network(&[10, 255]));
    }
}
