//! Reads the keys that sign and verify JWTs from their files. A *method* is a signature algorithm, as named by the option `sign-method`.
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
use ring::signature::{self, EcdsaKeyPair, EcdsaSigningAlgorithm, Ed25519KeyPair, KeyPair};
use ring::signature::{UnparsedPublicKey, VerificationAlgorithm};
use x509_parser::prelude::{FromDer, SubjectPublicKeyInfo};

use crate::error::{Error, Result};
use crate::net::tls::certificate;
use crate::net::tls::key::{RsaKey, curve_key, sequence};
use crate::net::tls::signature::{Algorithm, Hash, KeyKind, bits};
use crate::util::small_file::read_up_to;

/// Maximum size of a key file. It is many times the size of an RSA key.
pub(super) const KEY_BYTES_MAX: u64 = 64 << 10;

/// Sizes of RSA keys, in bits.
const RSA_BITS: std::ops::RangeInclusive<usize> = 2048..=8192;

/// The signing and verification algorithms of a method.
#[derive(Clone, Copy)]
enum Scheme {
    Hmac(&'static hmac::Algorithm),
    Rsa(Algorithm, &'static dyn VerificationAlgorithm),
    Ecdsa(&'static EcdsaSigningAlgorithm, &'static dyn VerificationAlgorithm, KeyKind),
    EcdsaP521,
    Ed25519,
}

/// All methods, keyed by the name used in tokens.
static METHODS: [(&str, Scheme); 13] = [
    ("HS256", Scheme::Hmac(&hmac::HMAC_SHA256)),
    ("HS384", Scheme::Hmac(&hmac::HMAC_SHA384)),
    ("HS512", Scheme::Hmac(&hmac::HMAC_SHA512)),
    ("RS256", Scheme::Rsa(Algorithm::Pkcs1(Hash::Sha256), &signature::RSA_PKCS1_2048_8192_SHA256)),
    ("RS384", Scheme::Rsa(Algorithm::Pkcs1(Hash::Sha384), &signature::RSA_PKCS1_2048_8192_SHA384)),
    ("RS512", Scheme::Rsa(Algorithm::Pkcs1(Hash::Sha512), &signature::RSA_PKCS1_2048_8192_SHA512)),
    ("PS256", Scheme::Rsa(Algorithm::Pss(Hash::Sha256), &signature::RSA_PSS_2048_8192_SHA256)),
    ("PS384", Scheme::Rsa(Algorithm::Pss(Hash::Sha384), &signature::RSA_PSS_2048_8192_SHA384)),
    ("PS512", Scheme::Rsa(Algorithm::Pss(Hash::Sha512), &signature::RSA_PSS_2048_8192_SHA512)),
    ("ES256", Scheme::Ecdsa(&signature::ECDSA_P256_SHA256_FIXED_SIGNING, &signature::ECDSA_P256_SHA256_FIXED, KeyKind::P256)),
    ("ES384", Scheme::Ecdsa(&signature::ECDSA_P384_SHA384_FIXED_SIGNING, &signature::ECDSA_P384_SHA384_FIXED, KeyKind::P384)),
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
    Rsa(RsaKey, Algorithm),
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
            Err(err) => {
                // An operator may have put the secret itself in place of a path, so do not show a `priv-key` that names no file.
                let path = if option == "priv-key" && !Path::new(path).exists() { "not a file" } else { path };
                // Report a configuration error, unless the cause is a temporary shortage, as of file descriptors.
                Err(Error::io("read", path, err)
                    .unless_shortage(|err| invalid(option, path, format_args!("the file cannot be read: {err}"))))
            }
            Ok(bytes) if bytes.is_empty() => Err(invalid(option, path, "the file is empty")),
            Ok(bytes) => Ok(KeyFile { path, bytes }),
        }
    }
}

impl Key {
    /// Reads the key files of a method. `public` and `private` are their paths. HMAC uses only `private`; any other method needs at least
    /// one of the two.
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
        // `given` is the public key in the file `pub-key`.
        let given = public.as_ref().map(|file| scheme.public(&file.bytes).ok_or_else(|| wrong_key("pub-key", file))).transpose()?;
        let signer = private.as_ref().map(|file| scheme.signer(&file.bytes, given.as_deref()).ok_or_else(|| wrong_key("priv-key", file)));
        let signer = signer.transpose()?;

        // `own` is the public key that belongs to the private key. If both public keys are known, they must be the same.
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
            Signer::Rsa(key, algorithm) => key.sign(*algorithm, message),
            Signer::Ecdsa(pair) => Some(pair.sign(&SystemRandom::new(), message).ok()?.as_ref().to_vec()),
            Signer::EcdsaP521(key) => key.try_sign(message).ok().map(|signature: Signature| signature.to_bytes().to_vec()),
            Signer::Ed25519(pair) => Some(pair.sign(message).as_ref().to_vec()),
        }
    }

    /// The public key, in the format that [`Scheme::public`] returns.
    fn public(&self) -> Option<Vec<u8>> {
        match self {
            Signer::Hmac(_) => None,
            Signer::Rsa(key, _) => key.public(),
            Signer::Ecdsa(pair) => Some(pair.public_key().as_ref().to_vec()),
            Signer::EcdsaP521(key) => Some(key.verifying_key().to_sec1_point(false).as_bytes().to_vec()),
            Signer::Ed25519(pair) => Some(pair.public_key().as_ref().to_vec()),
        }
    }
}

impl Scheme {
    /// Describes the content that the key file of `option` must have, for error messages.
    fn needs(self, option: &str) -> String {
        let kind = match self {
            Scheme::Hmac(_) => "a secret",
            Scheme::Rsa(..) => "an RSA key of 2048 to 8192 bits",
            Scheme::Ecdsa(_, _, KeyKind::P256) => "a P-256 key",
            Scheme::Ecdsa(..) => "a P-384 key",
            Scheme::EcdsaP521 => "a P-521 key",
            Scheme::Ed25519 => "an Ed25519 key",
        };
        let part = if option == "priv-key" { "the unencrypted private key" } else { "the public key or a certificate" };
        format!("{kind} in PEM: {part}")
    }

    /// Extracts the public key from a file: the PKCS #1 form for RSA, or the point for an elliptic curve.
    fn public(self, file: &[u8]) -> Option<Vec<u8>> {
        let der = first_section(file)?;
        // The file holds a PKIX key, a certificate, or a PKCS #1 key, which is a bare sequence of modulus and exponent.
        let certificate = certificate::parse(&der);
        let info =
            SubjectPublicKeyInfo::from_der(&der).ok().map(|(_, info)| info).or_else(|| Some(certificate.as_ref()?.public_key().clone()));
        let (kind, key) = match (info, sequence(&der).as_deref()) {
            (Some(info), _) => (KeyKind::of(&info)?, info.subject_public_key.data.to_vec()),
            (None, Some([modulus, _exponent])) => (KeyKind::Rsa(bits(modulus.data)), der.clone()),
            (None, _) => return None,
        };
        let fits = match self {
            Scheme::Hmac(_) => false,
            Scheme::Rsa(..) => matches!(kind, KeyKind::Rsa(bits) if RSA_BITS.contains(&bits)),
            Scheme::Ecdsa(_, _, own) => kind == own,
            Scheme::EcdsaP521 => kind == KeyKind::P521,
            Scheme::Ed25519 => kind == KeyKind::Ed25519,
        };
        fits.then_some(key)
    }

    /// Parses the private key in a file. Some programs omit the public part of a P-256 or P-384 key; the argument `public` supplies it in
    /// that case.
    fn signer(self, file: &[u8], public: Option<&[u8]>) -> Option<Signer> {
        let der = first_section(file)?;
        match self {
            Scheme::Hmac(_) => None,
            Scheme::Rsa(algorithm, _) => Some(Signer::Rsa(RsaKey::parse(&der)?, algorithm)),
            Scheme::Ecdsa(algorithm, ..) => {
                let (private, own) = curve_key(&der)?;
                let public = own.as_deref().or(public)?;
                let pair = EcdsaKeyPair::from_private_key_and_public_key(algorithm, private, public, &SystemRandom::new()).ok()?;
                Some(Signer::Ecdsa(Box::new(pair)))
            }
            Scheme::EcdsaP521 => Some(Signer::EcdsaP521(Box::new(SigningKey::from_slice(curve_key(&der)?.0).ok()?))),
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

/// The HMAC secret. A PEM file is rejected: it may hold a public key, and anyone who knows that key could then forge tokens.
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
    crate::net::tls::pem_file::blocks(file).into_iter().find(|block| block.tag() != "EC PARAMETERS").map(pem::Pem::into_contents)
}
