//! Verifies a certificate's chain by the rules of Go's `crypto/x509`, which etcd uses.
//!
//! webpki, which rustls uses, is not enough. It follows the rules of the public web, and refuses several kinds of certificates that private
//! CAs commonly issue and etcd accepts: version 1 certificates, leaves that are marked as a CA, certificates for any purpose, and
//! certificates with a critical policies extension. webpki also does not check a trusted certificate's validity or its right to sign. So
//! the crate `x509-validator` builds the candidate chains, and [`GoRules`] checks each.
//!
//! # Invariants
//! - Only a CA may sign certificates. A trusted version 1 certificate counts as a CA. A certificate that is itself trusted needs no issuer.
//! - Every certificate in a chain, including the trusted certificate, must be within its validity period and allow the requested purpose.
//! - An extension that restricts a certificate is enforced in full. If that is not possible, the chain is refused.
//! - A verification checks at most [`SIGNATURES_MAX`] signatures. If the other side presents a certificate with an oversized RSA key, the
//!   chain is refused before any signature is checked.
//! - Certificates must be strict DER, and may have only the critical extensions that Go knows.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::{CertificateError, OtherError};
use x509_parser::oid_registry::{self as oids, Oid};
use x509_parser::prelude::{AlgorithmIdentifier, SubjectPublicKeyInfo, X509Certificate, X509Version};
use x509_validator::store::CertificateStore;
use x509_validator::unverified_chain::UnverifiedCertificateChain;
use x509_validator::{CryptoError, PolicyEvaluationResult, PolicyFailureReason, SignatureVerifier, ValidationPolicy, Validator};

use super::certificate::parse;
use super::signature::{self, Algorithm, KeyKind, RSA_HANDSHAKE_BITS_MAX};
use super::{constraints, encoding};

/// Maximum signatures checked to verify one certificate. Beyond it, every further signature counts as invalid. A real chain needs only a
/// few checks. Go allows 100, but any caller can trigger this work, and other handshakes wait for it.
const SIGNATURES_MAX: usize = 20;

const EMPTY_SEQUENCE: [u8; 2] = [0x30, 0];

/// The extensions that a certificate may mark as critical.
const UNDERSTOOD: [Oid<'static>; 10] = [
    oids::OID_X509_EXT_BASIC_CONSTRAINTS,
    oids::OID_X509_EXT_KEY_USAGE,
    oids::OID_X509_EXT_EXTENDED_KEY_USAGE,
    oids::OID_X509_EXT_SUBJECT_ALT_NAME,
    oids::OID_X509_EXT_NAME_CONSTRAINTS,
    oids::OID_X509_EXT_CRL_DISTRIBUTION_POINTS,
    oids::OID_X509_EXT_CERTIFICATE_POLICIES,
    oids::OID_X509_EXT_POLICY_MAPPINGS,
    oids::OID_X509_EXT_POLICY_CONSTRAINTS,
    oids::OID_X509_EXT_INHIBIT_ANY_POLICY,
];

/// The understood extensions for which `x509-parser`'s result is not used, because that parser refuses some forms that Go accepts.
/// [`encoding`] checks their form instead.
const UNPARSED: [Oid<'static>; 2] = [oids::OID_X509_EXT_NAME_CONSTRAINTS, oids::OID_X509_EXT_CRL_DISTRIBUTION_POINTS];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Purpose {
    Client,
    Server,
}

/// The certificates from a CA file, or from the system's trust store. They are indexed by subject, so that the cost of a verification does
/// not depend on their number.
#[derive(Debug)]
pub(super) struct TrustedCertificates {
    by_subject: BTreeMap<Vec<u8>, Vec<CertificateDer<'static>>>,
}

impl TrustedCertificates {
    /// Indexes the certificates, and skips those that cannot be parsed.
    pub fn new(certificates: Vec<CertificateDer<'static>>) -> TrustedCertificates {
        let mut by_subject = BTreeMap::<_, Vec<_>>::new();
        for der in certificates {
            let Some(subject) = parse(&der).map(|certificate| certificate.subject().as_raw().to_vec()) else { continue };
            by_subject.entry(subject).or_default().push(der);
        }
        TrustedCertificates { by_subject }
    }

    pub fn iter(&self) -> impl Iterator<Item = &CertificateDer<'static>> {
        self.by_subject.values().flatten()
    }

    /// The distinct subjects, in DER.
    pub fn subjects(&self) -> impl Iterator<Item = &[u8]> {
        self.by_subject.keys().map(Vec::as_slice)
    }

    /// Parses the trusted certificates that could end a chain: those whose subject is the issuer of a presented certificate, and those with
    /// the leaf's own subject, because the leaf itself may be trusted.
    pub fn candidates(&self, leaf: &X509Certificate<'_>, intermediates: &[X509Certificate<'_>]) -> Vec<X509Certificate<'_>> {
        let mut subjects = BTreeSet::from([leaf.subject().as_raw(), leaf.issuer().as_raw()]);
        subjects.extend(intermediates.iter().map(|certificate| certificate.issuer().as_raw()));
        subjects.into_iter().filter_map(|subject| self.by_subject.get(subject)).flatten().filter_map(|der| parse(der)).collect()
    }

    /// Checks that a chain leads from `leaf` through some of `intermediates` to a trusted certificate.
    ///
    /// # Errors
    /// The reason why the leaf itself, or the last chain that was found, is refused; `UnknownIssuer` if no chain was found.
    pub fn verify(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        purpose: Purpose,
        now: UnixTime,
    ) -> Result<(), CertificateError> {
        let presented = std::iter::once(leaf).chain(intermediates).map(|der| parse(der).filter(is_readable));
        let presented: Vec<X509Certificate<'_>> = presented.collect::<Option<_>>().ok_or(CertificateError::BadEncoding)?;
        if presented.iter().any(|it| matches!(KeyKind::of(it.public_key()), Some(KeyKind::Rsa(bits)) if bits > RSA_HANDSHAKE_BITS_MAX)) {
            return Err(refused(&format!("a presented certificate has an RSA key of more than {RSA_HANDSHAKE_BITS_MAX} bits")));
        }

        let (leaf, intermediates) = presented.split_first().ok_or(CertificateError::BadEncoding)?;
        check_validity(leaf, now)?;
        if leaf.iter_extensions().any(|extension| extension.critical && !UNDERSTOOD.contains(&extension.oid)) {
            return Err(CertificateError::UnhandledCriticalExtension);
        }

        // The validator builds chains and checks signatures. Its error lacks the reason, which `GoRules` leaves in `refusal`.
        let refusal = Cell::new(None);
        let signatures = Signatures(AtomicUsize::new(0));
        let trusted = self.candidates(leaf, intermediates).into_iter().collect();
        let validator = Validator::with_policy_and_backend(trusted, GoRules { purpose, now, refusal: &refusal }, &signatures);
        let chain = validator.validate(leaf, &intermediates.iter().cloned().collect::<CertificateStore<'_>>());
        chain.map(drop).map_err(|_| refusal.take().unwrap_or(CertificateError::UnknownIssuer))
    }
}

/// Whether a certificate is [encoded correctly](encoding), and `x509-parser` could parse all the extensions for which the rules rely on it.
fn is_readable(certificate: &X509Certificate<'_>) -> bool {
    let mut enforced =
        certificate.iter_extensions().filter(|extension| UNDERSTOOD.contains(&extension.oid) && !UNPARSED.contains(&extension.oid));
    encoding::is_well_formed(certificate) && enforced.all(|extension| extension.parsed_extension().error().is_none())
}

/// Counts and checks the signatures of one verification.
#[derive(Debug)]
struct Signatures(AtomicUsize);

impl SignatureVerifier for Signatures {
    fn verify_signature(
        &self,
        algorithm: &AlgorithmIdentifier<'_>,
        key: &SubjectPublicKeyInfo<'_>,
        message: &[u8],
        signature: &[u8],
    ) -> Result<(), CryptoError> {
        let algorithm = Algorithm::of_certificate(algorithm).ok_or(CryptoError::VerificationFailed)?;
        let is_within_limit = self.0.fetch_add(1, Ordering::Relaxed) < SIGNATURES_MAX;
        let is_valid = is_within_limit && signature::verify(key, algorithm, message, signature);
        if is_valid { Ok(()) } else { Err(CryptoError::VerificationFailed) }
    }
}

/// The rules for a chain whose signatures are valid.
struct GoRules<'a> {
    purpose: Purpose,
    now: UnixTime,
    /// Receives the reason for a refusal, which the validator would reduce to text.
    refusal: &'a Cell<Option<CertificateError>>,
}

impl ValidationPolicy for GoRules<'_> {
    fn verifying_critical_extensions(&self) -> Vec<Oid<'static>> {
        UNDERSTOOD.into()
    }

    fn chain_meets_policy_requirements(&self, chain: &UnverifiedCertificateChain<'_>) -> PolicyEvaluationResult {
        self.check(&chain.iter().collect::<Vec<_>>()).map_err(|refusal| {
            self.refusal.set(Some(refusal));
            PolicyFailureReason::new("refused")
        })
    }
}

impl GoRules<'_> {
    /// `chain` begins with the leaf.
    fn check(&self, chain: &[&X509Certificate<'_>]) -> Result<(), CertificateError> {
        if !chain.last().is_some_and(|trusted| is_readable(trusted)) {
            return Err(refused("the trusted certificate is malformed"));
        }
        for (at, certificate) in chain.iter().enumerate() {
            check_validity(certificate, self.now)?;
            // Every certificate but the leaf is an issuer, and the last one is the trusted one. `below` counts the intermediates between
            // this issuer and the leaf.
            if let Some(below) = at.checked_sub(1) {
                check_issuer(certificate, below, at + 1 == chain.len())?;
            }

            let usage = certificate.extended_key_usage().map_err(|_| CertificateError::BadEncoding)?.map(|usage| usage.value);
            // Without the extension for extended key usage, a certificate allows any purpose. The same holds if the extension's list is
            // empty, which is tested on its raw value.
            if let Some(usage) = usage
                && let Ok(Some(extension)) = certificate.get_extension_unique(&oids::OID_X509_EXT_EXTENDED_KEY_USAGE)
                && extension.value != EMPTY_SEQUENCE
            {
                let has_purpose = if self.purpose == Purpose::Client { usage.client_auth } else { usage.server_auth };
                if !has_purpose && !usage.any {
                    return Err(CertificateError::InvalidPurpose);
                }
            }
        }
        constraints::check_names(chain).and_then(|()| constraints::check_policies(chain)).map_err(|why| refused(&why))
    }
}

fn check_validity(certificate: &X509Certificate<'_>, now: UnixTime) -> Result<(), CertificateError> {
    let time = |seconds: i64| UnixTime::since_unix_epoch(Duration::from_secs(seconds.try_into().unwrap_or(0)));
    let not_before = time(certificate.validity().not_before.timestamp());
    let not_after = time(certificate.validity().not_after.timestamp());
    if now < not_before {
        return Err(CertificateError::NotValidYetContext { time: now, not_before });
    }
    if now > not_after { Err(CertificateError::ExpiredContext { time: now, not_after }) } else { Ok(()) }
}

/// Checks that a certificate may act as an issuer. `intermediates` is the number of certificates between it and the leaf.
fn check_issuer(certificate: &X509Certificate<'_>, intermediates: usize, is_trusted: bool) -> Result<(), CertificateError> {
    let constraints = certificate.basic_constraints().map_err(|_| CertificateError::BadEncoding)?.map(|extension| extension.value);
    let usage = certificate.key_usage().map_err(|_| CertificateError::BadEncoding)?.map(|extension| extension.value);
    // Certificates before version 3 have no basic constraints. Such a certificate counts as a CA only if it is trusted.
    let is_ca = constraints.map_or(is_trusted && certificate.version() != X509Version::V3, |constraints| constraints.ca);
    // A key usage without any bit set restricts nothing, like a missing one.
    if !is_ca || usage.is_some_and(|usage| usage.flags != 0 && !usage.key_cert_sign()) {
        return Err(refused(&format!("{} is not authorized to sign other certificates", certificate.subject())));
    }
    if constraints.and_then(|constraints| constraints.path_len_constraint).is_some_and(|most| intermediates > most as usize) {
        return Err(refused("too many intermediates for path length constraint"));
    }
    Ok(())
}

pub(super) fn refused(why: &str) -> CertificateError {
    CertificateError::Other(OtherError(Arc::new(std::io::Error::other(format!("tls: failed to verify certificate: x509: {why}")))))
}
