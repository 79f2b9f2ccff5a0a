//! The encoding of a certificate, checked as strictly as Go checks it.
//!
//! `x509-parser` is built to display certificates: it skips the parts that it cannot read, and ignores many tags. A verifier must not be so
//! lenient, so [`is_well_formed`] first compares the DER with a grammar. `x509-parser` then skips no part of a certificate that passes.
//! [`name_constraints`] uses the same DER parser to extract a CA's permitted and excluded names.
//!
//! Unlike Go, the grammar refuses trailing data in the extensions that restrict a certificate. It accepts a negative serial number, as
//! etcd 3.5 does.

use x509_parser::oid_registry::{self as oids, Oid};
use x509_parser::prelude::{GeneralName, X509Certificate, X509Extension};

use self::Shape::{Any, Each, Fields, OneOf, Optional, Rest, Value};
use super::names::{is_domain, is_mailbox, is_network, is_uri};
use super::signature::KeyKind;

const SEQUENCE: u8 = 0x30;
const SET: u8 = 0x31;

/// The tags of the kinds of names for which a CA's name constraints are enforced.
const EMAIL: u8 = 0x81;
const DNS: u8 = 0x82;
const URI: u8 = 0x86;
const IP: u8 = 0x87;

/// A part of a grammar for DER. Each `u8` is the tag that an element must have. The grammars below follow RFC 5280. Its context-specific
/// tags `[0]`, `[1]` and so on are 0x80, 0x81, ... for primitive elements, and 0xa0, 0xa1, ... for constructed ones.
enum Shape {
    /// An element whose content passes a test.
    Value(u8, fn(&[u8]) -> bool),
    /// An element that contains these shapes, in order.
    Fields(u8, &'static [Shape]),
    /// An element that contains this shape any number of times.
    Each(u8, &'static Shape),
    /// The first of these shapes that can start with the next element's tag. No other is tried if that one does not match.
    OneOf(&'static [Shape]),
    /// This shape if the next element has its tag, and otherwise nothing.
    Optional(&'static Shape),
    /// Any one element.
    Any,
    /// Any remaining bytes.
    Rest,
}

const BOOLEAN: Shape = Value(1, |bytes| matches!(bytes, [0 | 0xff]));
const INTEGER: Shape = Value(2, is_integer);
const OCTETS: Shape = Value(4, |_| true);
/// An object identifier whose *arcs*, its numbers, fit into 31 bits. Each byte holds 7 bits of an arc, so an arc has at most five bytes,
/// and the first of five holds only 3 bits. The arcs of a [`POLICY_ID`] may be larger.
const OID: Shape = Value(6, |bytes| is_oid(bytes) && arcs(bytes).all(|arc| arc.len() < 5 || matches!(arc, [..=0x87, _, _, _, _])));
const POLICY_ID: Shape = Value(6, is_oid);
/// A bit string without padding.
const BYTES: Shape = Value(3, |bytes| bytes.first() == Some(&0));
const ALGORITHM: Shape = Fields(SEQUENCE, &[OID, Optional(&Any)]);
/// UTCTime, with or without seconds, or GeneralizedTime.
const TIME: Shape = OneOf(&[Value(0x17, |text| is_time(text, 12) || is_time(text, 10)), Value(0x18, |text| is_time(text, 14))]);

/// UTF8String, NumericString, PrintableString, T61String, IA5String or BMPString.
const TEXT: Shape = OneOf(&[
    Value(0x0c, |text| std::str::from_utf8(text).is_ok()),
    Value(0x12, |text| text.iter().all(|byte| byte.is_ascii_digit() || *byte == b' ')),
    Value(0x13, |text| text.iter().all(|byte| byte.is_ascii_alphanumeric() || b" &'()*+,-./:=?".contains(byte))),
    Value(0x14, |_| true),
    Value(0x16, <[u8]>::is_ascii),
    Value(0x1e, is_ucs2),
]);

/// An issuer or subject: a sequence of sets of attributes, each with a type and a value.
const NAME: Shape = Each(SEQUENCE, &Each(SET, &Fields(SEQUENCE, &[OID, TEXT])));

/// `TBSCertificate`: version, serial number, signature algorithm, issuer, validity, subject, public key, two unique ids, and extensions.
const SIGNED_PART: Shape = Fields(
    SEQUENCE,
    &[
        Optional(&Fields(0xa0, &[Value(2, |version| matches!(version, [0..=2]))])),
        INTEGER,
        ALGORITHM,
        NAME,
        Fields(SEQUENCE, &[TIME, TIME]),
        NAME,
        Fields(SEQUENCE, &[ALGORITHM, BYTES]),
        Optional(&Value(0x81, |_| true)),
        Optional(&Value(0x82, |_| true)),
        Optional(&Fields(0xa3, &[Each(SEQUENCE, &Fields(SEQUENCE, &[OID, Optional(&BOOLEAN), OCTETS]))])),
    ],
);

const CERTIFICATE: Shape = Fields(SEQUENCE, &[SIGNED_PART, ALGORITHM, BYTES]);

/// The kinds of names for which constraints are not enforced: `otherName`, `x400Address`, `directoryName`, `ediPartyName` and
/// `registeredID`. Their content is not checked.
const OTHER_NAME: Shape =
    OneOf(&[Fields(0xa0, &[Rest]), Fields(0xa3, &[Rest]), Fields(0xa4, &[Rest]), Fields(0xa5, &[Rest]), Fields(0x88, &[Rest])]);

const ALTERNATIVE_NAME: Shape = OneOf(&[
    Value(EMAIL, <[u8]>::is_ascii),
    Value(DNS, <[u8]>::is_ascii),
    Value(URI, |bytes| is_uri(ascii(bytes))),
    Value(IP, |bytes| matches!(bytes.len(), 4 | 16)),
    OTHER_NAME,
]);

/// The domain, mailbox or network that one name constraint permits or excludes.
const SUBTREE_BASE: Shape = OneOf(&[
    Value(EMAIL, |bytes| if bytes.contains(&b'@') { is_mailbox(ascii(bytes)) } else { is_domain_constraint(bytes) }),
    Value(DNS, is_domain_constraint),
    Value(URI, |bytes| is_domain_constraint(bytes) && ascii(bytes).parse::<std::net::IpAddr>().is_err()),
    Value(IP, is_network),
    OTHER_NAME,
]);

/// One name constraint: its base, and the optional `minimum` and `maximum`.
const SUBTREE: Shape = Fields(SEQUENCE, &[SUBTREE_BASE, Optional(&Value(0x80, is_count)), Optional(&Value(0x81, is_count))]);

/// The location of a revocation list. Only its optional name is checked, which must be a `fullName`.
const DISTRIBUTION_POINT: Shape = Fields(SEQUENCE, &[Optional(&Fields(0xa0, &[Each(0xa0, &Any)])), Rest]);

/// The extensions that Go parses, whether they are critical or not.
const EXTENSIONS: [(Oid<'static>, Shape); 13] = [
    (oids::OID_X509_EXT_BASIC_CONSTRAINTS, Fields(SEQUENCE, &[Optional(&BOOLEAN), Optional(&Value(2, is_count))])),
    (oids::OID_X509_EXT_KEY_USAGE, Value(3, is_bit_string)),
    (oids::OID_X509_EXT_EXTENDED_KEY_USAGE, Each(SEQUENCE, &OID)),
    (oids::OID_X509_EXT_SUBJECT_ALT_NAME, Each(SEQUENCE, &ALTERNATIVE_NAME)),
    (oids::OID_X509_EXT_NAME_CONSTRAINTS, Fields(SEQUENCE, &[Optional(&Each(0xa0, &SUBTREE)), Optional(&Each(0xa1, &SUBTREE))])),
    (oids::OID_X509_EXT_CERTIFICATE_POLICIES, Each(SEQUENCE, &Fields(SEQUENCE, &[POLICY_ID, Optional(&Any)]))),
    (oids::OID_X509_EXT_POLICY_MAPPINGS, Each(SEQUENCE, &Fields(SEQUENCE, &[POLICY_ID, POLICY_ID]))),
    (oids::OID_X509_EXT_POLICY_CONSTRAINTS, Fields(SEQUENCE, &[Optional(&Value(0x80, is_count)), Optional(&Value(0x81, is_count))])),
    (oids::OID_X509_EXT_INHIBIT_ANY_POLICY, Value(2, is_count)),
    (oids::OID_X509_EXT_CRL_DISTRIBUTION_POINTS, Each(SEQUENCE, &DISTRIBUTION_POINT)),
    (oids::OID_X509_EXT_SUBJECT_KEY_IDENTIFIER, OCTETS),
    (oids::OID_X509_EXT_AUTHORITY_KEY_IDENTIFIER, Each(SEQUENCE, &Any)),
    (oids::OID_PKIX_AUTHORITY_INFO_ACCESS, Each(SEQUENCE, &Fields(SEQUENCE, &[OID, Optional(&Any)]))),
];

impl Shape {
    /// Whether `der` has this shape, and nothing else.
    fn matches(&self, mut der: &[u8]) -> bool {
        self.consume(&mut der) && der.is_empty()
    }

    /// Advances `der` past one occurrence of this shape. Returns whether it matched.
    fn consume(&self, der: &mut &[u8]) -> bool {
        match self {
            Rest => {
                *der = &[];
                true
            }
            // An optional element is absent if the input has ended, or continues with another tag.
            Optional(shape) => !der.first().is_some_and(|tag| shape.starts_with(*tag)) || shape.consume(der),
            OneOf(shapes) => {
                shapes.iter().find(|shape| der.first().is_some_and(|tag| shape.starts_with(*tag))).is_some_and(|it| it.consume(der))
            }
            _ => next_element(der).is_some_and(|(tag, content)| self.starts_with(tag) && self.has_content(content)),
        }
    }

    /// Whether an element with this tag can begin this shape.
    fn starts_with(&self, tag: u8) -> bool {
        match self {
            Value(own, _) | Fields(own, _) | Each(own, _) => *own == tag,
            OneOf(shapes) => shapes.iter().any(|shape| shape.starts_with(tag)),
            Optional(_) | Any | Rest => true,
        }
    }

    fn has_content(&self, mut content: &[u8]) -> bool {
        match self {
            Value(_, is_valid) => is_valid(content),
            Fields(_, fields) => fields.iter().all(|field| field.consume(&mut content)) && content.is_empty(),
            // Consume items until the content is used up, or one does not match.
            Each(_, item) => std::iter::from_fn(|| (!content.is_empty()).then(|| item.consume(&mut content))).all(|is_valid| is_valid),
            _ => true,
        }
    }
}

/// Splits off an element, and returns its tag and content. `None` unless the tag has one byte, and the length has its shortest form.
fn next_element<'a>(der: &mut &'a [u8]) -> Option<(u8, &'a [u8])> {
    let (tag, length, rest) = match **der {
        [tag, ..] if tag & 0x1f == 0x1f => return None,
        [tag, length @ 0..=0x7f, ref rest @ ..] => (tag, u16::from(length), rest),
        [tag, 0x81, length @ 0x80..=0xff, ref rest @ ..] => (tag, u16::from(length), rest),
        [tag, 0x82, high @ 1..=0xff, low, ref rest @ ..] => (tag, u16::from_be_bytes([high, low]), rest),
        // Longer lengths need no support, because rustls limits a handshake message to 64 KiB.
        _ => return None,
    };
    let (content, rest) = rest.split_at_checked(length.into())?;
    *der = rest;
    Some((tag, content))
}

/// The elements within the first element of well-formed DER.
fn children(mut der: &[u8]) -> impl Iterator<Item = (u8, &[u8])> {
    elements(next_element(&mut der).map_or(&[], |(_, content)| content))
}

/// The tags and contents of the consecutive elements in `der`.
fn elements(mut der: &[u8]) -> impl Iterator<Item = (u8, &[u8])> {
    std::iter::from_fn(move || next_element(&mut der))
}

/// The bytes as text. If they are not ASCII, returns a text that is invalid as any kind of name.
fn ascii(bytes: &[u8]) -> &str {
    std::str::from_utf8(bytes).ok().filter(|text| text.is_ascii()).unwrap_or("\0")
}

fn is_domain_constraint(bytes: &[u8]) -> bool {
    let text = ascii(bytes);
    text.is_empty() || is_domain(text.strip_prefix('.').unwrap_or(text))
}

/// Whether the bytes are an integer in its shortest form: not empty, and without a first byte that only repeats the sign of the second.
fn is_integer(bytes: &[u8]) -> bool {
    !matches!(bytes, [] | [0, 0..=0x7f, ..] | [0xff, 0x80..=0xff, ..])
}

/// Whether an integer is not negative, and fits into 31 bits.
fn is_count(bytes: &[u8]) -> bool {
    is_integer(bytes) && matches!(bytes, [..0x80, rest @ ..] if rest.len() < 4)
}

/// Whether the bytes are a valid bit string. The first byte counts the padding bits at the end, and those bits must be zero.
fn is_bit_string(bytes: &[u8]) -> bool {
    matches!(bytes, [0]) || matches!(bytes, [padding @ ..8, .., last] if last & ((1 << padding) - 1) == 0)
}

/// The numbers of an object identifier. Each is in base 128, and ends with a byte below 0x80.
fn arcs(oid: &[u8]) -> impl Iterator<Item = &[u8]> {
    oid.split_inclusive(|byte| *byte < 0x80)
}

/// Whether the last arc is complete, and no arc begins with a zero digit (0x80).
fn is_oid(bytes: &[u8]) -> bool {
    matches!(bytes, [.., ..0x80]) && arcs(bytes).all(|arc| arc.first() != Some(&0x80))
}

/// Whether the text has this many digits, followed by `Z`. `x509-parser` checks the ranges of the numbers.
fn is_time(text: &[u8], digits: usize) -> bool {
    matches!(text, [number @ .., b'Z'] if number.len() == digits && number.iter().all(u8::is_ascii_digit))
}

/// Whether the text consists of big-endian 16-bit units, none of which is a surrogate or a noncharacter.
fn is_ucs2(text: &[u8]) -> bool {
    let (units, rest) = text.as_chunks();
    rest.is_empty() && !units.iter().any(|unit| matches!(u16::from_be_bytes(*unit), 0xd800..=0xdfff | 0xfdd0..=0xfdef | 0xfffe..))
}

/// Whether a certificate is encoded correctly, with its key and all known extensions.
pub(super) fn is_well_formed(certificate: &X509Certificate<'_>) -> bool {
    // Only version 3, which is encoded as 2, may have extensions. `extensions_map` fails if an extension appears twice.
    CERTIFICATE.matches(certificate.as_raw())
        && has_one_algorithm(certificate.as_raw())
        && (certificate.version().0 == 2 || certificate.extensions().is_empty())
        && has_well_formed_key(certificate)
        && certificate.extensions_map().is_ok()
        && certificate.iter_extensions().all(is_well_formed_extension)
}

/// Whether the certificate's two copies of the signature algorithm are equal. One is the first SEQUENCE inside the signed part, and the
/// other follows that part.
fn has_one_algorithm(certificate: &[u8]) -> bool {
    let mut parts = children(certificate);
    let signed = parts.next().and_then(|(_, fields)| elements(fields).find(|(tag, _)| *tag == SEQUENCE));
    signed == parts.next()
}

fn has_well_formed_key(certificate: &X509Certificate<'_>) -> bool {
    let key = certificate.public_key();
    let bytes = &*key.subject_public_key.data;
    // The key begins with its algorithm, which is an OID followed by optional parameters.
    let parameters = children(key.raw).next().and_then(|(_, algorithm)| elements(algorithm).nth(1));
    match KeyKind::of(key) {
        Some(KeyKind::Rsa(_)) => {
            // The first byte has no sign bit set. If it is 0, further bytes must follow, or the number would be zero.
            const POSITIVE: Shape = Value(2, |bytes| is_integer(bytes) && matches!(bytes, [1..0x80, ..] | [0, _, ..]));
            // The parameters must be NULL (tag 5), and the key a modulus and an exponent.
            parameters == Some((5, &[])) && Fields(SEQUENCE, &[POSITIVE, POSITIVE]).matches(bytes)
        }
        Some(KeyKind::Ed25519) => parameters.is_none() && bytes.len() == 32,
        // An elliptic curve key: the parameters must be a curve's OID (tag 6), and the point must be uncompressed (first byte 4).
        Some(_) => parameters.is_some_and(|(tag, _)| tag == 6) && bytes.first() == Some(&4),
        // The kind of key is not supported. It need not be checked, because no signature by it is accepted.
        None => true,
    }
}

fn is_well_formed_extension(extension: &X509Extension<'_>) -> bool {
    const NEVER_CRITICAL: [Oid<'static>; 3] =
        [oids::OID_X509_EXT_SUBJECT_KEY_IDENTIFIER, oids::OID_X509_EXT_AUTHORITY_KEY_IDENTIFIER, oids::OID_PKIX_AUTHORITY_INFO_ACCESS];
    if extension.critical && NEVER_CRITICAL.contains(&extension.oid) {
        return false;
    }
    let value = extension.value;
    // An extension that is not in `EXTENSIONS` passes with any content.
    let has_shape = EXTENSIONS.iter().all(|(oid, shape)| *oid != extension.oid || shape.matches(value));

    // Two rules are beyond the grammar: no policy may be listed twice, and name constraints must not be empty.
    if extension.oid == oids::OID_X509_EXT_CERTIFICATE_POLICIES {
        let mut seen = std::collections::BTreeSet::new();
        return has_shape && children(value).all(|(_, policy)| seen.insert(elements(policy).next()));
    }
    has_shape && (extension.oid != oids::OID_X509_EXT_NAME_CONSTRAINTS || children(value).any(|(_, subtrees)| !subtrees.is_empty()))
}

/// The permitted and the excluded names of well-formed name constraints. `None` stands for a kind of name that is not enforced.
pub(super) fn name_constraints(value: &[u8]) -> [Vec<Option<GeneralName<'_>>>; 2] {
    // These are the tags of `permittedSubtrees` and `excludedSubtrees`.
    [0xa0, 0xa1].map(|list| {
        let subtrees = children(value).filter(|(tag, _)| *tag == list).flat_map(|(_, subtrees)| elements(subtrees));
        let bases = subtrees.map(|(_, subtree)| match elements(subtree).next()? {
            (EMAIL, text) => Some(GeneralName::RFC822Name(ascii(text))),
            (DNS, text) => Some(GeneralName::DNSName(ascii(text))),
            (URI, text) => Some(GeneralName::URI(ascii(text))),
            (IP, network) => Some(GeneralName::IPAddress(network)),
            _ => None,
        });
        bases.collect()
    })
}
