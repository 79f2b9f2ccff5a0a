//! The keys that sign tokens, and their files.
//!
//! | methods | key | PEM formats |
//! |---|---|---|
//! | HS256, HS384, HS512 | a secret | none: the file's raw bytes |
//! | RS256 to RS512, PS256 to PS512 | RSA | PKCS #1, PKCS #8; a public key also as PKIX or certificate |
//! | ES256, ES384, ES512 | P-256, P-384, P-521 | SEC 1, PKCS #8; PKIX or certificate |
//! | EdDSA | Ed25519 | PKCS #8; PKIX or certificate |
//!
//! As in etcd, the format is detected from a file's content, not from its PEM label.

use std::fmt::Display;
use std::path::Path;

use p521::ecdsa::signature::{Signer as _, Verifier as _};
use p521::ecdsa::{Signature, SigningKey, VerifyingKey};
use ring::hmac;
use ring::rand::SystemRandom;
use ring::signature::{self, EcdsaKeyPair, EcdsaSigningAlgorithm, Ed25519KeyPair, KeyPair, RsaEncoding, RsaKeyPair};
use ring::signature::{UnparsedPublicKey, VerificationAlgorithm};
use rustls::pki_types::pem::{PemObject, SectionKind};
use x509_cert::Certificate;
use x509_cert::der::asn1::{Any, BitString, ObjectIdentifier};
use x509_cert::der::{Decode, Tag, TagNumber, Tagged};
use x509_cert::spki::SubjectPublicKeyInfoOwned;

use crate::error::{Error, Result};
use crate::tls::read_up_to;

/// Maximum size of a key file. It is many times the size of an RSA key.
pub(super) const KEY_BYTES_MAX: u64 = 64 << 10;

/// Sizes of public RSA keys, in bits. Private keys are limited to 4096, the most that *ring* supports.
const RSA_BITS: std::ops::RangeInclusive<usize> = 2048..=8192;

const RSA: ObjectIdentifier = ObjectIdentifier::new_unwrap("1.2.840.113549.1.1.1");
const EC: ObjectIdentifier = ObjectIdentifier::new_unwrap("1.2.840.10045.2.1");
const ED25519: ObjectIdentifier = ObjectIdentifier::new_unwrap("1.3.101.112");
const P256: ObjectIdentifier = ObjectIdentifier::new_unwrap("1.2.840.10045.3.1.7");
const P384: ObjectIdentifier = ObjectIdentifier::new_unwrap("1.3.132.0.34");
const P521: ObjectIdentifier = ObjectIdentifier::new_unwrap("1.3.132.0.35");

/// The signing and verification algorithms of a method.
#[derive(Clone, Copy)]
enum Scheme {
    Hmac(&'static hmac::Algorithm),
    Rsa(&'static dyn RsaEncoding, &'static dyn VerificationAlgorithm),
    Ecdsa(&'static EcdsaSigningAlgorithm, &'static dyn VerificationAlgorithm, ObjectIdentifier),
    EcdsaP521,
    Ed25519,
}

/// All methods, keyed by the name used in tokens.
static METHODS: [(&str, Scheme); 13] = [
    ("HS256", Scheme::Hmac(&hmac::HMAC_SHA256)),
    ("HS384", Scheme::Hmac(&hmac::HMAC_SHA384)),
    ("HS512", Scheme::Hmac(&hmac::HMAC_SHA512)),
    ("RS256", Scheme::Rsa(&signature::RSA_PKCS1_SHA256, &signature::RSA_PKCS1_2048_8192_SHA256)),
    ("RS384", Scheme::Rsa(&signature::RSA_PKCS1_SHA384, &signature::RSA_PKCS1_2048_8192_SHA384)),
    ("RS512", Scheme::Rsa(&signature::RSA_PKCS1_SHA512, &signature::RSA_PKCS1_2048_8192_SHA512)),
    ("PS256", Scheme::Rsa(&signature::RSA_PSS_SHA256, &signature::RSA_PSS_2048_8192_SHA256)),
    ("PS384", Scheme::Rsa(&signature::RSA_PSS_SHA384, &signature::RSA_PSS_2048_8192_SHA384)),
    ("PS512", Scheme::Rsa(&signature::RSA_PSS_SHA512, &signature::RSA_PSS_2048_8192_SHA512)),
    ("ES256", Scheme::Ecdsa(&signature::ECDSA_P256_SHA256_FIXED_SIGNING, &signature::ECDSA_P256_SHA256_FIXED, P256)),
    ("ES384", Scheme::Ecdsa(&signature::ECDSA_P384_SHA384_FIXED_SIGNING, &signature::ECDSA_P384_SHA384_FIXED, P384)),
    ("ES512", Scheme::EcdsaP521),
    ("EdDSA", Scheme::Ed25519),
];

/// The key for a method. With only the public key, it can verify but not sign.
pub(super) struct Key {
    method: &'static str,
    signer: Option<Signer>,
    verifier: Verifier,
}

enum Signer {
    Hmac(hmac::Key),
    Rsa(Box<RsaKeyPair>, &'static dyn RsaEncoding),
    Ecdsa(Box<EcdsaKeyPair>),
    EcdsaP521(Box<SigningKey>),
    Ed25519(Box<Ed25519KeyPair>),
}

enum Verifier {
    Hmac(hmac::Key),
    Public(UnparsedPublicKey<Vec<u8>>),
    EcdsaP521(Box<VerifyingKey>),
}

/// A key file that an option names.
struct KeyFile<'a> {
    path: &'a str,
    bytes: Vec<u8>,
}

impl<'a> KeyFile<'a> {
    fn read(option: &str, path: &'a str) -> Result<KeyFile<'a>> {
        match read_up_to(Path::new(path), KEY_BYTES_MAX) {
            Err(err) => Err(invalid(option, path, format_args!("the file cannot be read: {err}"))),
            Ok(bytes) if bytes.is_empty() => Err(invalid(option, path, "the file is empty")),
            Ok(bytes) => Ok(KeyFile { path, bytes }),
        }
    }
}

impl Key {
    /// Reads the key files of a method.
    ///
    /// # Errors
    /// `Config`, if a key is missing or of the wrong type, or if the two keys do not match.
    pub fn open(method: &str, public: Option<&str>, private: Option<&str>) -> Result<Key> {
        let Some(&(method, scheme)) = METHODS.iter().find(|(name, _)| *name == method) else {
            return Err(invalid("sign-method", method, "there is no such method"));
        };
        let public = public.map(|path| KeyFile::read("pub-key", path)).transpose()?;
        let private = private.map(|path| KeyFile::read("priv-key", path)).transpose()?;
        if let Scheme::Hmac(algorithm) = scheme {
            let key = hmac::Key::new(*algorithm, &secret(method, private)?);
            return Ok(Key { method, signer: Some(Signer::Hmac(key.clone())), verifier: Verifier::Hmac(key) });
        }
        let wrong_key = |option, file: &KeyFile<'_>| invalid(option, file.path, format_args!("{method} needs {}", scheme.needs(option)));
        let given = public.as_ref().map(|file| scheme.public(&file.bytes).ok_or_else(|| wrong_key("pub-key", file))).transpose()?;
        let signer = private.as_ref().map(|file| scheme.signer(&file.bytes, given.as_deref()).ok_or_else(|| wrong_key("priv-key", file)));
        let signer = signer.transpose()?;
        let own = signer.as_ref().and_then(Signer::public);
        if let (Some(given), Some(own), Some(file)) = (&given, &own, &public)
            && given != own
        {
            return Err(invalid("pub-key", file.path, "it does not match priv-key"));
        }
        let Some(verifier) = own.or(given).and_then(|public| scheme.verifier(public)) else {
            return Err(invalid("priv-key", "missing", format_args!("{method} needs it")));
        };
        Ok(Key { method, signer, verifier })
    }

    /// The method's name.
    pub fn method(&self) -> &'static str {
        self.method
    }

    /// Signs a message; returns `None` if there is only a public key.
    ///
    /// # Errors
    /// `Failed`, if the system's random number generator fails or the private key is inconsistent.
    pub fn sign(&self, message: &[u8]) -> Result<Option<Vec<u8>>> {
        let Some(signer) = &self.signer else { return Ok(None) };
        signer.sign(message).map(Some).ok_or_else(|| Error::Failed("failed to sign a token".into()))
    }

    pub fn verify(&self, message: &[u8], signature: &[u8]) -> bool {
        match &self.verifier {
            Verifier::Hmac(key) => hmac::verify(key, message, signature).is_ok(),
            Verifier::Public(key) => key.verify(message, signature).is_ok(),
            Verifier::EcdsaP521(key) => Signature::from_slice(signature).is_ok_and(|signature| key.verify(message, &signature).is_ok()),
        }
    }
}

impl Signer {
    fn sign(&self, message: &[u8]) -> Option<Vec<u8>> {
        match self {
            Signer::Hmac(key) => Some(hmac::sign(key, message).as_ref().to_vec()),
            Signer::Rsa(pair, encoding) => {
                let mut signature = vec![0; pair.public().modulus_len()];
                pair.sign(*encoding, &SystemRandom::new(), message, &mut signature).ok()?;
                Some(signature)
            }
            Signer::Ecdsa(pair) => Some(pair.sign(&SystemRandom::new(), message).ok()?.as_ref().to_vec()),
            Signer::EcdsaP521(key) => key.try_sign(message).ok().map(|signature: Signature| signature.to_bytes().to_vec()),
            Signer::Ed25519(pair) => Some(pair.sign(message).as_ref().to_vec()),
        }
    }

    /// The public key, in the format that [`Scheme::public`] returns.
    fn public(&self) -> Option<Vec<u8>> {
        match self {
            Signer::Hmac(_) => None,
            Signer::Rsa(pair, _) => Some(pair.public().as_ref().to_vec()),
            Signer::Ecdsa(pair) => Some(pair.public_key().as_ref().to_vec()),
            Signer::EcdsaP521(key) => Some(key.verifying_key().to_sec1_point(false).as_bytes().to_vec()),
            Signer::Ed25519(pair) => Some(pair.public_key().as_ref().to_vec()),
        }
    }
}

impl Scheme {
    /// Describes the content required in the file of an option.
    fn needs(self, option: &str) -> String {
        let kind = match self {
            Scheme::Hmac(_) => "a secret",
            Scheme::Rsa(..) if option == "priv-key" => "an RSA key of 2048, 3072 or 4096 bits",
            Scheme::Rsa(..) => "an RSA key of 2048 to 8192 bits",
            Scheme::Ecdsa(_, _, P256) => "a P-256 key",
            Scheme::Ecdsa(..) => "a P-384 key",
            Scheme::EcdsaP521 => "a P-521 key",
            Scheme::Ed25519 => "an Ed25519 key",
        };
        let part = if option == "priv-key" { "the unencrypted private key" } else { "the public key or a certificate" };
        format!("{kind} in PEM: {part}")
    }

    /// Extracts the public key from a file: the PKCS #1 form for RSA, or the point for an elliptic curve.
    fn public(self, file: &[u8]) -> Option<Vec<u8>> {
        // The PEM parser recognizes only the PKIX label for public keys.
        let der = first_section(String::from_utf8_lossy(file).replace("RSA PUBLIC KEY", "PUBLIC KEY").as_bytes())?;
        let of_certificate = || Some(Certificate::from_der(&der).ok()?.tbs_certificate.subject_public_key_info);
        let (kind, curve, key) = match SubjectPublicKeyInfoOwned::from_der(&der).ok().or_else(of_certificate) {
            Some(info) => {
                let curve = info.algorithm.parameters.and_then(|curve| curve.decode_as::<ObjectIdentifier>().ok());
                (info.algorithm.oid, curve, info.subject_public_key.as_bytes()?.to_vec())
            }
            None => (RSA, None, der),
        };
        let fits = match self {
            Scheme::Hmac(_) => false,
            Scheme::Rsa(..) => kind == RSA && RSA_BITS.contains(&modulus_bits(&key)?),
            Scheme::Ecdsa(_, _, own) => kind == EC && curve == Some(own),
            Scheme::EcdsaP521 => kind == EC && curve == Some(P521),
            Scheme::Ed25519 => kind == ED25519,
        };
        fits.then_some(key)
    }

    /// The private key in a file. Some programs omit the key's public part; `public` is used in that case.
    fn signer(self, file: &[u8], public: Option<&[u8]>) -> Option<Signer> {
        let der = first_section(file)?;
        let key = unwrapped(&der).unwrap_or_else(|| der.clone());
        match self {
            Scheme::Hmac(_) => None,
            Scheme::Rsa(encoding, _) => Some(Signer::Rsa(Box::new(RsaKeyPair::from_der(&key).ok()?), encoding)),
            Scheme::Ecdsa(algorithm, ..) => {
                let (private, own) = curve_key(&key)?;
                let public = own.as_deref().or(public)?;
                let pair = EcdsaKeyPair::from_private_key_and_public_key(algorithm, &private, public, &SystemRandom::new()).ok()?;
                Some(Signer::Ecdsa(Box::new(pair)))
            }
            Scheme::EcdsaP521 => Some(Signer::EcdsaP521(Box::new(SigningKey::from_slice(&curve_key(&key)?.0).ok()?))),
            Scheme::Ed25519 => Some(Signer::Ed25519(Box::new(Ed25519KeyPair::from_pkcs8_maybe_unchecked(&der).ok()?))),
        }
    }

    fn verifier(self, public: Vec<u8>) -> Option<Verifier> {
        match self {
            Scheme::Hmac(_) => None,
            Scheme::Rsa(_, algorithm) | Scheme::Ecdsa(_, algorithm, _) => Some(Verifier::Public(UnparsedPublicKey::new(algorithm, public))),
            Scheme::EcdsaP521 => Some(Verifier::EcdsaP521(Box::new(VerifyingKey::from_sec1_bytes(&public).ok()?))),
            Scheme::Ed25519 => Some(Verifier::Public(UnparsedPublicKey::new(&signature::ED25519, public))),
        }
    }
}

/// The error for an invalid option: its name, its value, and the requirement.
fn invalid(option: &str, value: impl Display, expected: impl Display) -> Error {
    Error::Config(format!("{option} of auth-token is {value}; {expected}"))
}

/// The HMAC secret. A PEM key is rejected because anyone with the public key, which is not secret, could forge tokens.
fn secret(method: &str, file: Option<KeyFile<'_>>) -> Result<Vec<u8>> {
    let Some(file) = file else {
        return Err(invalid("priv-key", "missing", format_args!("{method} needs it")));
    };
    if file.bytes.windows(11).any(|bytes| bytes == b"-----BEGIN ") {
        return Err(invalid("priv-key", file.path, format_args!("{method} needs a file with a secret, not a PEM key")));
    }
    Ok(file.bytes)
}

/// The first key or certificate of a PEM file.
fn first_section(file: &[u8]) -> Option<Vec<u8>> {
    <(SectionKind, Vec<u8>)>::pem_slice_iter(file).next()?.ok().map(|(_, der)| der)
}

/// The size of an RSA key: `SEQUENCE { modulus, exponent }`.
fn modulus_bits(key: &[u8]) -> Option<usize> {
    let parts = Vec::<Any>::from_der(key).ok()?;
    let [modulus, _exponent] = parts.as_slice() else { return None };
    let zeros = modulus.value().iter().take_while(|byte| **byte == 0).count();
    let bytes = modulus.value().get(zeros..)?;
    Some(8 * bytes.len() - bytes.first()?.leading_zeros() as usize)
}

/// The inner key of a PKCS #8 structure: `SEQUENCE { version, algorithm, OCTET STRING { key }, … }`.
fn unwrapped(der: &[u8]) -> Option<Vec<u8>> {
    match Vec::<Any>::from_der(der).ok()?.as_slice() {
        [_version, algorithm, key, ..] if algorithm.tag() == Tag::Sequence && key.tag() == Tag::OctetString => Some(key.value().to_vec()),
        _ => None,
    }
}

/// The private and public parts of an elliptic curve key: `SEQUENCE { version, OCTET STRING, [0] curve, [1] BIT STRING }`.
fn curve_key(der: &[u8]) -> Option<(Vec<u8>, Option<Vec<u8>>)> {
    let parts = Vec::<Any>::from_der(der).ok()?;
    let [_version, private, others @ ..] = parts.as_slice() else { return None };
    let is_public = |part: &&Any| part.tag() == Tag::ContextSpecific { constructed: true, number: TagNumber::N1 };
    let public = others.iter().find(is_public).and_then(|part| BitString::from_der(part.value()).ok());
    Some((private.value().to_vec(), public.and_then(|public| public.as_bytes().map(<[u8]>::to_vec))))
}
