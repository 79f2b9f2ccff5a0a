//! Private keys: their formats, and signing with them. As in Go, the format is detected from the content, whatever the PEM label says.
//!
//! *ring* is used for all keys that it supports. The `p521` crate signs with P-521 keys. The `rsa` crate signs with the RSA keys that
//! *ring* refuses: keys over 4096 bits, and keys with unusual sizes or exponents.

use std::sync::Arc;

use p521::ecdsa::signature::Signer as _;
use ring::rand::SystemRandom;
use ring::signature::{self as ring_signature, EcdsaKeyPair, Ed25519KeyPair, KeyPair, RsaEncoding, RsaKeyPair};
use rsa::pkcs1::{DecodeRsaPrivateKey, EncodeRsaPublicKey};
use rsa::traits::PublicKeyParts;
use rustls::sign::{Signer, SigningKey};
use rustls::{SignatureAlgorithm, SignatureScheme};
use sha2::{Sha256, Sha384, Sha512};
use x509_parser::asn1_rs::{Any, BitString, Class, FromDer, Tag};
use x509_parser::prelude::SubjectPublicKeyInfo;

use super::certificate::significant;
use super::signature::{Algorithm, Hash, KeyKind, RSA_BITS_MIN, RSA_HANDSHAKE_BITS_MAX, SCHEMES};

/// An RSA key of [`RSA_BITS_MIN`] to [`RSA_HANDSHAKE_BITS_MAX`] bits.
#[derive(Debug)]
pub(crate) enum RsaKey {
    Ring(Box<RsaKeyPair>),
    /// A key that *ring* refuses.
    Other(Box<rsa::PrivateKey>),
}

impl RsaKey {
    /// Parses a key in PKCS #1 or PKCS #8.
    pub fn parse(der: &[u8]) -> Option<RsaKey> {
        let der = unwrapped(der);
        if let Ok(pair) = RsaKeyPair::from_der(der) {
            return Some(RsaKey::Ring(pair.into()));
        }
        let key = rsa::PrivateKey::from_pkcs1_der(der).ok()?;
        (RSA_BITS_MIN / 8..=RSA_HANDSHAKE_BITS_MAX / 8).contains(&key.size()).then(|| RsaKey::Other(key.into()))
    }

    /// The public key, in PKCS #1.
    pub fn public(&self) -> Option<Vec<u8>> {
        match self {
            RsaKey::Ring(pair) => Some(pair.public().as_ref().to_vec()),
            RsaKey::Other(key) => Some(key.as_public_key().to_pkcs1_der().ok()?.as_bytes().to_vec()),
        }
    }

    /// Returns `None` if `algorithm` is not for RSA, or signing fails.
    pub fn sign(&self, algorithm: Algorithm, message: &[u8]) -> Option<Vec<u8>> {
        type Sign = fn(&rsa::PrivateKey, &[u8]) -> rsa::Result<Vec<u8>>;
        let (encoding, sign): (&'static dyn RsaEncoding, Sign) = match algorithm {
            Algorithm::Pkcs1(Hash::Sha256) => (&ring_signature::RSA_PKCS1_SHA256, rsa::PrivateKey::pkcs1v15_sign::<Sha256>),
            Algorithm::Pkcs1(Hash::Sha384) => (&ring_signature::RSA_PKCS1_SHA384, rsa::PrivateKey::pkcs1v15_sign::<Sha384>),
            Algorithm::Pkcs1(Hash::Sha512) => (&ring_signature::RSA_PKCS1_SHA512, rsa::PrivateKey::pkcs1v15_sign::<Sha512>),
            Algorithm::Pss(Hash::Sha256) => (&ring_signature::RSA_PSS_SHA256, rsa::PrivateKey::pss_sign::<Sha256>),
            Algorithm::Pss(Hash::Sha384) => (&ring_signature::RSA_PSS_SHA384, rsa::PrivateKey::pss_sign::<Sha384>),
            Algorithm::Pss(Hash::Sha512) => (&ring_signature::RSA_PSS_SHA512, rsa::PrivateKey::pss_sign::<Sha512>),
            Algorithm::Ecdsa(_) | Algorithm::Ed25519 => return None,
        };
        match self {
            RsaKey::Ring(pair) => {
                let mut signature = vec![0; pair.public().modulus_len()];
                pair.sign(encoding, &SystemRandom::new(), message, &mut signature).ok().map(|()| signature)
            }
            RsaKey::Other(key) => sign(key, message).ok(),
        }
    }
}

#[derive(Debug)]
enum Key {
    Rsa(RsaKey),
    Ecdsa(Box<EcdsaKeyPair>),
    P521(Box<p521::ecdsa::SigningKey>),
    Ed25519(Box<Ed25519KeyPair>),
}

/// The private key of a certificate.
#[derive(Debug)]
pub(super) struct CertificateKey {
    key: Arc<Key>,
    kind: KeyKind,
}

impl CertificateKey {
    /// Parses the private key that belongs to `public`, a public key of type `kind`. Returns `None` if `der` is a different key or not a
    /// valid key.
    pub fn parse(der: &[u8], kind: KeyKind, public: &SubjectPublicKeyInfo<'_>) -> Option<CertificateKey> {
        let public = &*public.subject_public_key.data;
        // The private number of an elliptic curve key, in exactly the curve's `len` bytes: its leading zeros are removed, and it is then
        // padded with zeros at the front. `None` if it is too long.
        let scalar = |len: usize| {
            let number = significant(curve_key(der)?.0);
            Some([&vec![0; len.checked_sub(number.len())?][..], number].concat())
        };
        // *ring* checks that the private key matches the public key.
        let ecdsa =
            |algorithm, len| EcdsaKeyPair::from_private_key_and_public_key(algorithm, &scalar(len)?, public, &SystemRandom::new()).ok();

        let key = match kind {
            KeyKind::Rsa(_) => Key::Rsa(RsaKey::parse(der).filter(|key| key.public().is_some_and(|own| own == public))?),
            KeyKind::P256 => Key::Ecdsa(ecdsa(&ring_signature::ECDSA_P256_SHA256_ASN1_SIGNING, 32)?.into()),
            KeyKind::P384 => Key::Ecdsa(ecdsa(&ring_signature::ECDSA_P384_SHA384_ASN1_SIGNING, 48)?.into()),
            KeyKind::P521 => {
                let key = p521::ecdsa::SigningKey::from_slice(&scalar(66)?).ok();
                Key::P521(key.filter(|key| key.verifying_key().to_sec1_point(false).as_bytes() == public)?.into())
            }
            KeyKind::Ed25519 => Key::Ed25519(
                Ed25519KeyPair::from_pkcs8_maybe_unchecked(der).ok().filter(|pair| pair.public_key().as_ref() == public)?.into(),
            ),
        };
        Some(CertificateKey { key: Arc::new(key), kind })
    }
}

impl SigningKey for CertificateKey {
    fn choose_scheme(&self, offered: &[SignatureScheme]) -> Option<Box<dyn Signer>> {
        // `kind.algorithm()` is the only algorithm of an elliptic curve key. It is `None` for an RSA key, which can use PSS or PKCS #1.
        let fits =
            |algorithm| self.kind.algorithm().map_or(matches!(algorithm, Algorithm::Pss(_) | Algorithm::Pkcs1(_)), |own| own == algorithm);
        let (scheme, algorithm) = SCHEMES.into_iter().find(|(scheme, algorithm)| fits(*algorithm) && offered.contains(scheme))?;
        Some(Box::new(HandshakeSigner { key: self.key.clone(), scheme, algorithm }))
    }

    fn algorithm(&self) -> SignatureAlgorithm {
        match self.kind {
            KeyKind::Rsa(_) => SignatureAlgorithm::RSA,
            KeyKind::P256 | KeyKind::P384 | KeyKind::P521 => SignatureAlgorithm::ECDSA,
            KeyKind::Ed25519 => SignatureAlgorithm::ED25519,
        }
    }
}

#[derive(Debug)]
struct HandshakeSigner {
    key: Arc<Key>,
    scheme: SignatureScheme,
    algorithm: Algorithm,
}

impl Signer for HandshakeSigner {
    fn sign(&self, message: &[u8]) -> Result<Vec<u8>, rustls::Error> {
        let signature = match &*self.key {
            Key::Rsa(key) => key.sign(self.algorithm, message),
            Key::Ecdsa(pair) => pair.sign(&SystemRandom::new(), message).ok().map(|signature| signature.as_ref().to_vec()),
            Key::P521(key) => key.try_sign(message).ok().map(|signature: p521::ecdsa::Signature| signature.to_der().as_bytes().to_vec()),
            Key::Ed25519(pair) => Some(pair.sign(message).as_ref().to_vec()),
        };
        signature.ok_or_else(|| rustls::Error::General("failed to sign the handshake".into()))
    }

    fn scheme(&self) -> SignatureScheme {
        self.scheme
    }
}

/// The elements of a DER sequence.
pub(crate) fn sequence(der: &[u8]) -> Option<Vec<Any<'_>>> {
    let mut rest = Any::from_der(der).ok().filter(|(_, outer)| outer.tag() == Tag::Sequence)?.1.data;
    let mut elements = Vec::new();
    while !rest.is_empty() {
        let (after, element) = Any::from_der(rest).ok()?;
        rest = after;
        elements.push(element);
    }
    Some(elements)
}

/// Returns the inner key of a PKCS #8 structure, `SEQUENCE { version, algorithm, OCTET STRING { key }, … }`. A key in any other format is
/// returned unchanged.
fn unwrapped(der: &[u8]) -> &[u8] {
    match sequence(der).as_deref() {
        Some([_version, algorithm, key, ..]) if algorithm.tag() == Tag::Sequence && key.tag() == Tag::OctetString => key.data,
        _ => der,
    }
}

/// Returns the private number of an elliptic curve key, and its public point if the key includes that. The key is in SEC 1,
/// `SEQUENCE { version, OCTET STRING { number }, [0] curve, [1] point }`, or is such a key wrapped in PKCS #8.
pub(crate) fn curve_key(der: &[u8]) -> Option<(&[u8], Option<Vec<u8>>)> {
    let parts = sequence(unwrapped(der))?;
    let [_version, private, others @ ..] = parts.as_slice() else { return None };
    let public = others.iter().find(|part| (part.class(), part.tag()) == (Class::ContextSpecific, Tag(1)));
    Some((private.data, public.and_then(|part| BitString::from_der(part.data).ok()).map(|(_, point)| point.data.to_vec())))
}
