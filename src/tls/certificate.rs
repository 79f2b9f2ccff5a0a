//! Reads fields from certificates. Callers have already verified the certificate, or trust it by configuration.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::time::SystemTime;

use x509_cert::der::asn1::ObjectIdentifier;
use x509_cert::der::{Decode, Tag, Tagged};
use x509_cert::ext::pkix::name::GeneralName;
use x509_cert::ext::pkix::{BasicConstraints, ExtendedKeyUsage, SubjectAltName};
use x509_cert::{Certificate, Version};

const COMMON_NAME: ObjectIdentifier = ObjectIdentifier::new_unwrap("2.5.4.3");
const ORGANIZATIONAL_UNIT: ObjectIdentifier = ObjectIdentifier::new_unwrap("2.5.4.11");

/// Extended key usages.
pub(super) const SERVER_AUTH: ObjectIdentifier = ObjectIdentifier::new_unwrap("1.3.6.1.5.5.7.3.1");
pub(super) const CLIENT_AUTH: ObjectIdentifier = ObjectIdentifier::new_unwrap("1.3.6.1.5.5.7.3.2");
const ANY_PURPOSE: ObjectIdentifier = ObjectIdentifier::new_unwrap("2.5.29.37.0");

/// The subject's common name. If there are several common names, returns the last, as Go does.
pub(super) fn common_name(der: &[u8]) -> Option<String> {
    subject_field(&Certificate::from_der(der).ok()?, COMMON_NAME)
}

/// The node id, the member id and the public key in a [node's certificate](super::node).
pub(super) fn node_fields(der: &[u8]) -> Option<(u128, Option<u64>, Vec<u8>)> {
    let certificate = Certificate::from_der(der).ok()?;
    let node = u128::from_str_radix(&subject_field(&certificate, COMMON_NAME)?, 16).ok()?;
    let member = subject_field(&certificate, ORGANIZATIONAL_UNIT).and_then(|unit| u64::from_str_radix(&unit, 16).ok());
    Some((node, member, certificate.tbs_certificate.subject_public_key_info.subject_public_key.as_bytes()?.to_vec()))
}

/// Whether a certificate names the subject of `authority` as its issuer. The signature is not checked.
pub(super) fn names_issuer(der: &[u8], authority: &[u8]) -> bool {
    let both = Certificate::from_der(der).ok().zip(Certificate::from_der(authority).ok());
    both.is_some_and(|(certificate, authority)| certificate.tbs_certificate.issuer == authority.tbs_certificate.subject)
}

fn subject_field(certificate: &Certificate, field: ObjectIdentifier) -> Option<String> {
    let attributes = certificate.tbs_certificate.subject.0.iter().flat_map(|part| part.0.iter());
    let names = attributes.filter(|attribute| attribute.oid == field).map(|attribute| &attribute.value);
    let texts = names.filter(|value| matches!(value.tag(), Tag::Utf8String | Tag::PrintableString | Tag::Ia5String | Tag::TeletexString));
    texts.filter_map(|value| std::str::from_utf8(value.value()).ok()).next_back().map(str::to_owned)
}

/// The serial number, without leading zeros; `None` if the certificate cannot be read.
pub(super) fn serial(der: &[u8]) -> Option<Vec<u8>> {
    Some(significant(Certificate::from_der(der).ok()?.tbs_certificate.serial_number.as_bytes()))
}

/// A number's bytes without leading zeros.
pub(super) fn significant(bytes: &[u8]) -> Vec<u8> {
    bytes.iter().copied().skip_while(|byte| *byte == 0).collect()
}

/// The hosts that a certificate is issued for.
#[derive(Debug, Default, PartialEq)]
pub(super) struct Hosts {
    pub names: Vec<String>,
    pub addresses: Vec<IpAddr>,
}

/// A certificate's subject alternative names; `None` if it cannot be read.
pub(super) fn hosts(der: &[u8]) -> Option<Hosts> {
    let certificate = Certificate::from_der(der).ok()?;
    let mut hosts = Hosts::default();
    let Some((_, names)) = certificate.tbs_certificate.get::<SubjectAltName>().ok()? else { return Some(hosts) };
    for name in names.0 {
        match name {
            GeneralName::DnsName(name) => hosts.names.push(name.as_str().to_owned()),
            GeneralName::IpAddress(bytes) => {
                let v4 = <[u8; 4]>::try_from(bytes.as_bytes()).map(|bytes| IpAddr::from(Ipv4Addr::from(bytes)));
                let v6 = || <[u8; 16]>::try_from(bytes.as_bytes()).map(|bytes| IpAddr::from(Ipv6Addr::from(bytes)));
                hosts.addresses.extend(v4.or_else(|_| v6()).ok());
            }
            _ => {}
        }
    }
    Some(hosts)
}

/// The start and end of a certificate's validity period.
pub(super) fn validity(der: &[u8]) -> Option<(SystemTime, SystemTime)> {
    let validity = Certificate::from_der(der).ok()?.tbs_certificate.validity;
    Some((validity.not_before.to_system_time(), validity.not_after.to_system_time()))
}

/// Whether a certificate may sign other certificates. Certificates before version 3 have no basic constraints, and count as CAs.
pub(super) fn is_ca(der: &[u8]) -> bool {
    let Ok(certificate) = Certificate::from_der(der) else { return false };
    match certificate.tbs_certificate.get::<BasicConstraints>() {
        Ok(Some((_, constraints))) => constraints.ca,
        Ok(None) => certificate.tbs_certificate.version != Version::V3,
        Err(_) => false,
    }
}

/// Whether a certificate may be used for a purpose.
pub(super) fn is_for(der: &[u8], purpose: ObjectIdentifier) -> bool {
    let Ok(certificate) = Certificate::from_der(der) else { return false };
    match certificate.tbs_certificate.get::<ExtendedKeyUsage>() {
        Ok(Some((_, ExtendedKeyUsage(purposes)))) => purposes.contains(&purpose) || purposes.contains(&ANY_PURPOSE),
        Ok(None) => true,
        Err(_) => false,
    }
}
