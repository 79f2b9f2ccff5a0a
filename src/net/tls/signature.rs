//! Verifies signatures, in certificates and in handshakes, for the keys and hashes that Go accepts.
//!
//! | key | hashes | library |
//! |---|---|---|
//! | RSA of 2048 to 8192 bits | SHA-256, SHA-384, SHA-512, with PKCS #1 or PSS | *ring* |
//! | larger RSA, up to [`RSA_BITS_MAX`] bits, only for trusted CAs | the same | `rsa` |
//! | P-256, P-384 | SHA-256, SHA-384 | *ring* |
//! | P-256, P-384 | SHA-512 | `p256`, `p384` |
//! | P-521 | SHA-256, SHA-384, SHA-512 | `p521` |
//! | Ed25519 | | *ring* |

use p521::ecdsa::signature::hazmat::PrehashVerifier;
use ring::signature::{self as ring_signature, UnparsedPublicKey, VerificationAlgorithm};
use rsa::BoxedUint;
use rustls::SignatureScheme;
use sha2::{Digest, Sha256, Sha384, Sha512};
use x509_parser::oid_registry as oids;
use x509_parser::prelude::{AlgorithmIdentifier, SubjectPublicKeyInfo};
use x509_parser::public_key::PublicKey;
use x509_parser::signature_algorithm::RsaSsaPssParams;

use super::certificate::significant;

/// Size limits for RSA keys. Keys below the minimum are insecure. Go limits the keys that the other side presents in a handshake to
/// `RSA_HANDSHAKE_BITS_MAX`, but not a trusted CA's key, which may have up to `RSA_BITS_MAX` here.
pub(super) const RSA_BITS_MIN: usize = 2048;
pub(super) const RSA_HANDSHAKE_BITS_MAX: usize = 8192;
const RSA_BITS_MAX: usize = 16_384;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Hash {
    Sha256,
    Sha384,
    Sha512,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Algorithm {
    Pkcs1(Hash),
    Pss(Hash),
    Ecdsa(Hash),
    Ed25519,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum KeyKind {
    /// An RSA key, with its size in bits.
    Rsa(usize),
    P256,
    P384,
    P521,
    Ed25519,
}

/// The signature schemes for handshakes, in order of preference.
pub(super) const SCHEMES: [(SignatureScheme, Algorithm); 10] = [
    (SignatureScheme::ECDSA_NISTP256_SHA256, Algorithm::Ecdsa(Hash::Sha256)),
    (SignatureScheme::ECDSA_NISTP384_SHA384, Algorithm::Ecdsa(Hash::Sha384)),
    (SignatureScheme::ECDSA_NISTP521_SHA512, Algorithm::Ecdsa(Hash::Sha512)),
    (SignatureScheme::ED25519, Algorithm::Ed25519),
    (SignatureScheme::RSA_PSS_SHA256, Algorithm::Pss(Hash::Sha256)),
    (SignatureScheme::RSA_PSS_SHA384, Algorithm::Pss(Hash::Sha384)),
    (SignatureScheme::RSA_PSS_SHA512, Algorithm::Pss(Hash::Sha512)),
    (SignatureScheme::RSA_PKCS1_SHA256, Algorithm::Pkcs1(Hash::Sha256)),
    (SignatureScheme::RSA_PKCS1_SHA384, Algorithm::Pkcs1(Hash::Sha384)),
    (SignatureScheme::RSA_PKCS1_SHA512, Algorithm::Pkcs1(Hash::Sha512)),
];

impl Hash {
    fn digest(self, message: &[u8]) -> Vec<u8> {
        match self {
            Hash::Sha256 => Sha256::digest(message).to_vec(),
            Hash::Sha384 => Sha384::digest(message).to_vec(),
            Hash::Sha512 => Sha512::digest(message).to_vec(),
        }
    }
}

impl Algorithm {
    /// The algorithm of a certificate's signature; `None` if it is not supported.
    pub(super) fn of_certificate(identifier: &AlgorithmIdentifier<'_>) -> Option<Algorithm> {
        let known = [
            (oids::OID_PKCS1_SHA256WITHRSA, Algorithm::Pkcs1(Hash::Sha256)),
            (oids::OID_PKCS1_SHA384WITHRSA, Algorithm::Pkcs1(Hash::Sha384)),
            (oids::OID_PKCS1_SHA512WITHRSA, Algorithm::Pkcs1(Hash::Sha512)),
            (oids::OID_SIG_ECDSA_WITH_SHA256, Algorithm::Ecdsa(Hash::Sha256)),
            (oids::OID_SIG_ECDSA_WITH_SHA384, Algorithm::Ecdsa(Hash::Sha384)),
            (oids::OID_SIG_ECDSA_WITH_SHA512, Algorithm::Ecdsa(Hash::Sha512)),
            (oids::OID_SIG_ED25519, Algorithm::Ed25519),
        ];
        if identifier.algorithm != oids::OID_PKCS1_RSASSAPSS {
            return known.into_iter().find(|(oid, _)| *oid == identifier.algorithm).map(|(_, algorithm)| algorithm);
        }
        // A PSS identifier names its hash in its parameters. The other parameters are ignored. The verification assumes a salt of the
        // hash's size and a mask with the same hash, so any other signature fails.
        let parameters = RsaSsaPssParams::try_from(identifier.parameters.as_ref()?).ok()?;
        let hashes = [
            (oids::OID_NIST_HASH_SHA256, Hash::Sha256),
            (oids::OID_NIST_HASH_SHA384, Hash::Sha384),
            (oids::OID_NIST_HASH_SHA512, Hash::Sha512),
        ];
        hashes.into_iter().find(|(oid, _)| oid == parameters.hash_algorithm_oid()).map(|(_, hash)| Algorithm::Pss(hash))
    }
}

impl KeyKind {
    /// `None` if the key is not supported.
    pub fn of(key: &SubjectPublicKeyInfo<'_>) -> Option<KeyKind> {
        let kind = &key.algorithm.algorithm;
        if *kind == oids::OID_PKCS1_RSAENCRYPTION {
            let PublicKey::RSA(key) = key.parsed().ok()? else { return None };
            return Some(KeyKind::Rsa(bits(key.modulus)));
        }
        if *kind != oids::OID_KEY_TYPE_EC_PUBLIC_KEY {
            return (*kind == oids::OID_SIG_ED25519).then_some(KeyKind::Ed25519);
        }
        let curve = key.algorithm.parameters.as_ref()?.as_oid().ok()?;
        let curves = [(oids::OID_EC_P256, KeyKind::P256), (oids::OID_NIST_EC_P384, KeyKind::P384), (oids::OID_NIST_EC_P521, KeyKind::P521)];
        curves.into_iter().find(|(oid, _)| *oid == curve).map(|(_, kind)| kind)
    }

    /// The only algorithm that TLS 1.3 allows for this kind of key; `None` for RSA, which has several.
    pub(super) fn algorithm(self) -> Option<Algorithm> {
        match self {
            KeyKind::Rsa(_) => None,
            KeyKind::P256 => Some(Algorithm::Ecdsa(Hash::Sha256)),
            KeyKind::P384 => Some(Algorithm::Ecdsa(Hash::Sha384)),
            KeyKind::P521 => Some(Algorithm::Ecdsa(Hash::Sha512)),
            KeyKind::Ed25519 => Some(Algorithm::Ed25519),
        }
    }
}

/// The length of a big-endian number, in bits.
pub(crate) fn bits(number: &[u8]) -> usize {
    let bytes = significant(number);
    bytes.first().map_or(0, |first| 8 * bytes.len() - first.leading_zeros() as usize)
}

/// Whether `signature` is valid. An unsupported key, or an algorithm that does not fit the key, gives `false`.
pub(super) fn verify(key: &SubjectPublicKeyInfo<'_>, algorithm: Algorithm, message: &[u8], signature: &[u8]) -> bool {
    use Algorithm::{Ecdsa, Pkcs1, Pss};
    let public = &*key.subject_public_key.data;
    // For the combinations that *ring* lacks: verifies with the curve's own crate, and returns from this function.
    macro_rules! ecdsa {
        ($curve:ident, $hash:expr) => {{
            let parsed = $curve::ecdsa::VerifyingKey::from_sec1_bytes(public).ok().zip($curve::ecdsa::Signature::from_der(signature).ok());
            return parsed.is_some_and(|(key, signature)| key.verify_prehash(&$hash, &signature).is_ok());
        }};
    }

    let Some(kind) = KeyKind::of(key) else { return false };
    let with_ring: &dyn VerificationAlgorithm = match (kind, algorithm) {
        // *ring* supports RSA keys only up to this size.
        (KeyKind::Rsa(bits), _) if bits > RSA_HANDSHAKE_BITS_MAX => return verify_large_rsa(key, algorithm, message, signature).is_some(),
        (KeyKind::Rsa(_), Pkcs1(Hash::Sha256)) => &ring_signature::RSA_PKCS1_2048_8192_SHA256,
        (KeyKind::Rsa(_), Pkcs1(Hash::Sha384)) => &ring_signature::RSA_PKCS1_2048_8192_SHA384,
        (KeyKind::Rsa(_), Pkcs1(Hash::Sha512)) => &ring_signature::RSA_PKCS1_2048_8192_SHA512,
        (KeyKind::Rsa(_), Pss(Hash::Sha256)) => &ring_signature::RSA_PSS_2048_8192_SHA256,
        (KeyKind::Rsa(_), Pss(Hash::Sha384)) => &ring_signature::RSA_PSS_2048_8192_SHA384,
        (KeyKind::Rsa(_), Pss(Hash::Sha512)) => &ring_signature::RSA_PSS_2048_8192_SHA512,
        (KeyKind::P256, Ecdsa(Hash::Sha256)) => &ring_signature::ECDSA_P256_SHA256_ASN1,
        (KeyKind::P256, Ecdsa(Hash::Sha384)) => &ring_signature::ECDSA_P256_SHA384_ASN1,
        (KeyKind::P384, Ecdsa(Hash::Sha256)) => &ring_signature::ECDSA_P384_SHA256_ASN1,
        (KeyKind::P384, Ecdsa(Hash::Sha384)) => &ring_signature::ECDSA_P384_SHA384_ASN1,
        (KeyKind::Ed25519, Algorithm::Ed25519) => &ring_signature::ED25519,
        // Only SHA-512 is left for these two curves.
        (KeyKind::P256, Ecdsa(hash)) => ecdsa!(p256, hash.digest(message)),
        (KeyKind::P384, Ecdsa(hash)) => ecdsa!(p384, hash.digest(message)),
        (KeyKind::P521, Ecdsa(hash)) => {
            // `p521` refuses a digest of less than half the curve's size, such as that of SHA-256. So pad the digest with leading zeros:
            // ECDSA reads it as a big-endian number, which they do not change.
            let digest = hash.digest(message);
            ecdsa!(p521, [vec![0; Sha512::output_size() - digest.len()], digest].concat())
        }
        _ => return false,
    };
    UnparsedPublicKey::new(with_ring, public).verify(message, signature).is_ok()
}

/// Verifies with an RSA key that is too large for *ring*. Returns `Some` if the signature is valid.
fn verify_large_rsa(key: &SubjectPublicKeyInfo<'_>, algorithm: Algorithm, message: &[u8], signature: &[u8]) -> Option<()> {
    let PublicKey::RSA(key) = key.parsed().ok()? else { return None };
    let number = |bytes| BoxedUint::from_be_slice_vartime(significant(bytes));
    let key = rsa::PublicKey::new_with_size_limits(number(key.modulus), number(key.exponent), RSA_BITS_MIN..=RSA_BITS_MAX).ok()?;
    match algorithm {
        Algorithm::Pkcs1(Hash::Sha256) => key.pkcs1v15_verify::<Sha256>(message, signature).ok(),
        Algorithm::Pkcs1(Hash::Sha384) => key.pkcs1v15_verify::<Sha384>(message, signature).ok(),
        Algorithm::Pkcs1(Hash::Sha512) => key.pkcs1v15_verify::<Sha512>(message, signature).ok(),
        Algorithm::Pss(Hash::Sha256) => key.pss_verify::<Sha256>(message, signature).ok(),
        Algorithm::Pss(Hash::Sha384) => key.pss_verify::<Sha384>(message, signature).ok(),
        Algorithm::Pss(Hash::Sha512) => key.pss_verify::<Sha512>(message, signature).ok(),
        Algorithm::Ecdsa(_) | Algorithm::Ed25519 => None,
    }
}

#[cfg(test)]
mod tests {
    use x509_parser::pem::Pem;

    use super::*;

    #[test]
    fn rsa_signature_is_valid_only_for_its_message_and_key_type() {
        let hashes = [Hash::Sha256, Hash::Sha384, Hash::Sha512];
        let algorithms: Vec<_> = hashes.into_iter().flat_map(|hash| [Algorithm::Pkcs1(hash), Algorithm::Pss(hash)]).collect();
        let cases = algorithms.iter().map(|algorithm| (8200, *algorithm)).chain([(2048, Algorithm::Pss(Hash::Sha384))]);
        let mut blocks = Pem::iter_from_buffer(include_bytes!("rsa_certificates.pem"));
        for (size, algorithm) in cases {
            let block = blocks.next().unwrap().unwrap();
            let certificate = block.parse_x509().unwrap();
            let key = certificate.public_key();
            let message: &[u8] = certificate.tbs_certificate.as_ref();
            let signature: &[u8] = &certificate.signature_value.data;
            assert_eq!(KeyKind::of(key), Some(KeyKind::Rsa(size)));
            assert_eq!(Algorithm::of_certificate(&certificate.signature_algorithm), Some(algorithm));

            assert!(verify(key, algorithm, message, signature), "{size} {algorithm:?}");
            assert!(!verify(key, algorithm, &message[1..], signature), "{size} {algorithm:?}");
            assert!(!verify(key, Algorithm::Ed25519, message, signature), "{size} {algorithm:?}");
        }
    }
}
