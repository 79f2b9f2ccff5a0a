//! Parses certificates, and reads their fields.

use std::net::IpAddr;
use std::time::{Duration, SystemTime};

use x509_parser::asn1_rs::Tag;
use x509_parser::prelude::{AttributeTypeAndValue, FromDer, GeneralName, X509Certificate};

use super::NodeIdentity;
use crate::net::dns::normalized;

/// Parses a certificate; `None` if it is malformed, or followed by other data.
pub(crate) fn parse(der: &[u8]) -> Option<X509Certificate<'_>> {
    X509Certificate::from_der(der).ok().and_then(|(rest, certificate)| rest.is_empty().then_some(certificate))
}

/// The subject's common name. If there are several common names, returns the last, as Go does.
pub(super) fn common_name(der: &[u8]) -> Option<String> {
    parse(der)?.subject().iter_common_name().filter_map(text).last()
}

/// The suffix of the common name that marks credentials as read-only. Earlier releases would not enforce the restriction, but they cannot
/// parse a name with this suffix, and so refuse the certificate.
pub(super) const READ_ONLY_SUFFIX: &str = " read-only";

/// The identity that a [node's certificate](super::node) claims: the node id is its common name, and the member id its organizational unit,
/// both in hexadecimal. Nothing is verified here, so `is_certified` is false.
pub(super) fn node_fields(der: &[u8]) -> Option<NodeIdentity> {
    let certificate = parse(der)?;
    let name = certificate.subject().iter_common_name().filter_map(text).last()?;
    let unit = certificate.subject().iter_organizational_unit().filter_map(text).last();
    Some(NodeIdentity {
        node: u128::from_str_radix(name.strip_suffix(READ_ONLY_SUFFIX).unwrap_or(&name), 16).ok()?,
        key: certificate.public_key().subject_public_key.data.to_vec(),
        is_certified: false,
        member: unit.and_then(|unit| u64::from_str_radix(&unit, 16).ok()),
        is_read_only: name.ends_with(READ_ONLY_SUFFIX),
    })
}

/// Whether a certificate names the subject of `authority` as its issuer. The signature is not checked.
pub(super) fn names_issuer(der: &[u8], authority: &[u8]) -> bool {
    parse(der).zip(parse(authority)).is_some_and(|(certificate, authority)| certificate.issuer().as_raw() == authority.subject().as_raw())
}

/// Decodes the value of a name's attribute; `None` if it is malformed, or not of a supported string type. A `T61String` is read as UTF-8 if
/// possible, and otherwise as Latin-1.
fn text(attribute: &AttributeTypeAndValue<'_>) -> Option<String> {
    let value = attribute.attr_value();
    let bytes = attribute.as_slice();
    match value.tag() {
        Tag::Utf8String | Tag::PrintableString | Tag::Ia5String | Tag::NumericString => String::from_utf8(bytes.to_vec()).ok(),
        Tag::T61String => Some(String::from_utf8(bytes.to_vec()).unwrap_or_else(|_| bytes.iter().copied().map(char::from).collect())),
        Tag::BmpString => String::from_utf16(&bytes.as_chunks().0.iter().copied().map(u16::from_be_bytes).collect::<Vec<_>>()).ok(),
        _ => None,
    }
}

/// The serial number, without leading zeros; `None` if the certificate cannot be read.
pub(super) fn serial(der: &[u8]) -> Option<Vec<u8>> {
    Some(significant(parse(der)?.raw_serial()).to_vec())
}

/// A number's bytes without leading zeros.
pub(super) fn significant(bytes: &[u8]) -> &[u8] {
    &bytes[bytes.iter().take_while(|byte| **byte == 0).count()..]
}

/// The hosts that a certificate is issued for. As in Go, the common name does not count as a host.
#[derive(Debug, Default, PartialEq)]
pub(super) struct Hosts {
    pub names: Vec<String>,
    pub addresses: Vec<IpAddr>,
}

impl Hosts {
    /// Whether `host`, a name or an address, matches one of these hosts. A wildcard matches only the first label of a name.
    pub fn contains(&self, host: &str) -> bool {
        if let Ok(ip) = host.trim_matches(['[', ']']).parse::<IpAddr>() {
            return self.addresses.contains(&ip.to_canonical());
        }
        let name = normalized(host);
        let parent = name.split_once('.').filter(|(first, _)| !first.is_empty() && *first != "*").map(|(_, parent)| parent);
        // `name` is `host` without a trailing dot. Compare with `host` too, because a listed name may also end with that dot.
        self.names.iter().any(|own| {
            let is_wildcard = own.strip_prefix("*.").zip(parent).is_some_and(|(own, parent)| own.eq_ignore_ascii_case(parent));
            is_wildcard || own.eq_ignore_ascii_case(&name) || own.eq_ignore_ascii_case(host)
        })
    }
}

/// A certificate's subject alternative names; `None` if it cannot be read.
pub(super) fn hosts(der: &[u8]) -> Option<Hosts> {
    let certificate = parse(der)?;
    let mut hosts = Hosts::default();
    for name in certificate.subject_alternative_name().ok()?.iter().flat_map(|names| &names.value.general_names) {
        match name {
            GeneralName::DNSName(name) => hosts.names.push((*name).to_owned()),
            GeneralName::IPAddress(bytes) => {
                let ip = <[u8; 4]>::try_from(*bytes).map(IpAddr::from).or_else(|_| <[u8; 16]>::try_from(*bytes).map(IpAddr::from));
                hosts.addresses.push(ip.ok()?.to_canonical());
            }
            _ => {}
        }
    }
    Some(hosts)
}

/// The start and end of a certificate's validity period. A time before 1970 is returned as the Unix epoch.
pub(super) fn validity(der: &[u8]) -> Option<(SystemTime, SystemTime)> {
    let certificate = parse(der)?;
    let time = |seconds: i64| SystemTime::UNIX_EPOCH + Duration::from_secs(seconds.try_into().unwrap_or(0));
    Some((time(certificate.validity().not_before.timestamp()), time(certificate.validity().not_after.timestamp())))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hosts_match_as_in_go() {
        let hosts = Hosts { names: vec!["*.Example.org".into(), "a_b".into(), "10.0.0.2".into()], addresses: vec![[10, 0, 0, 1].into()] };
        for host in ["a.example.org", "A.EXAMPLE.ORG.", "a_b", "10.0.0.1", "[::ffff:10.0.0.1]", "*.example.org"] {
            assert!(hosts.contains(host), "{host}");
        }
        for host in ["example.org", "a.b.example.org", ".example.org", "10.0.0.2", ""] {
            assert!(!hosts.contains(host), "{host}");
        }
    }
}
