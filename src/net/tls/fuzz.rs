//! Fuzzes the parsing and the verification of certificates and chains.

use std::sync::LazyLock;
use std::time::Duration;

use rcgen::{BasicConstraints, CertificateParams, CustomExtension, DistinguishedName, DnType, IsCa, Issuer, KeyPair};
use rustls::pki_types::{CertificateDer, UnixTime};

use super::chain::{Purpose, TrustedCertificates};
use super::{certificate, encoding};

/// The last arc of each extension under 2.5.29 that is parsed.
const EXTENSIONS: [u64; 12] = [14, 15, 17, 19, 30, 31, 32, 33, 35, 36, 37, 54];

/// The keys of the root, the intermediate and the leaf.
static KEYS: LazyLock<[KeyPair; 3]> = LazyLock::new(|| [(); 3].map(|()| KeyPair::generate().expect("a key can be generated")));

/// Builds a chain of three certificates, changes it as the input says, and then parses and verifies it.
///
/// The input is a list of records, each with a selector byte, a length byte, and that many bytes of value. A record is one of two kinds:
/// - An *extension* is added before signing, so the chain's signatures stay valid and the rules for extensions are exercised.
/// - An *edit* overwrites bytes after signing, so it must not yield another valid leaf.
pub fn certificate_chain(mut input: &[u8]) {
    let mut params = ["root", "intermediate", "leaf"].map(|name| {
        let mut params = CertificateParams::default();
        params.distinguished_name = DistinguishedName::new();
        params.distinguished_name.push(DnType::CommonName, name);
        params.is_ca = if name == "leaf" { IsCa::NoCa } else { IsCa::Ca(BasicConstraints::Unconstrained) };
        params
    });

    // A selector's high four bits choose the certificate (modulo 3), and the highest bit also marks an extension as critical. The low four
    // bits are an index into `EXTENSIONS`; an index past the end makes the record an edit.
    let mut edits = Vec::new();
    while let [selector, length, rest @ ..] = input {
        let (value, rest) = rest.split_at(usize::from(*length).min(rest.len()));
        let target = usize::from(selector >> 4) % params.len();
        match EXTENSIONS.get(usize::from(selector & 15)) {
            Some(arc) => {
                let mut extension = CustomExtension::from_oid_content(&[2, 5, 29, *arc], value.to_vec());
                extension.set_criticality(selector & 0x80 != 0);
                params[target].custom_extensions.push(extension);
            }
            None => edits.push((target, value)),
        }
        input = rest;
    }

    // Each certificate is signed by the one before it, and the root by itself.
    let signed: [Vec<u8>; 3] = std::array::from_fn(|at| {
        let issuer = Issuer::from_params(&params[at.saturating_sub(1)], &KEYS[at.saturating_sub(1)]);
        params[at].signed_by(&KEYS[at], &issuer).expect("the parameters are valid").der().to_vec()
    });

    // An edit's value is an offset of two bytes, followed by the bytes to write there.
    let mut chain = signed.clone();
    for (target, edit) in edits {
        let [high, low, bytes @ ..] = edit else { continue };
        let offset = usize::from(u16::from_be_bytes([*high, *low])) % chain[target].len();
        chain[target][offset..].iter_mut().zip(bytes).for_each(|(own, new)| *own = *new);
    }

    // Reading the fields may fail, but must not panic.
    for der in &chain {
        let _ = (certificate::common_name(der), certificate::hosts(der), certificate::node_fields(der), certificate::validity(der));
    }

    let [root, intermediate, leaf] = chain.each_ref().map(|der| CertificateDer::from(der.clone()));
    let now = UnixTime::since_unix_epoch(Duration::from_secs(2_000_000_000));
    if TrustedCertificates::new(vec![root]).verify(&leaf, &[intermediate], Purpose::Client, now).is_ok() {
        assert!(chain[2] == signed[2], "an edited leaf was accepted");
        let leaf = certificate::parse(&leaf).expect("an accepted leaf can be parsed");
        assert!(encoding::is_well_formed(&leaf));
        assert!(certificate::hosts(leaf.as_raw()).is_some(), "the hosts of an accepted leaf cannot be read");
    }
}
