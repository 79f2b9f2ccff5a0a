//! The certificate verifiers that rustls calls. They check, in order: the [chain](super::chain), the host (of a server only), the allowed
//! names, revocation (of a client only), and the handshake's signature.

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{CertificateError, DigitallySignedStruct, DistinguishedName, PeerMisbehaved, SignatureScheme};

use super::certificate;
use super::chain::{Purpose, TrustedCertificates, refused};
use super::revocation::RevokedSerials;
use super::signature::{self, Algorithm, KeyKind, RSA_BITS_MIN, RSA_HANDSHAKE_BITS_MAX, SCHEMES};

/// Restricts which valid certificates are accepted.
#[derive(Clone, Debug, Default)]
pub(super) struct AllowedNames {
    /// Allowed common names; empty allows any.
    pub names: Vec<String>,
    /// Allowed hosts; empty allows any.
    pub hosts: Vec<String>,
}

impl AllowedNames {
    /// # Errors
    /// `NotValidForName`, unless the certificate matches an item of each list that is not empty. This differs from
    /// `NotValidForNameContext`, which means that a server's certificate is not for the host that was dialed.
    fn check(&self, der: &[u8]) -> Result<(), CertificateError> {
        let by_name = self.names.is_empty() || certificate::common_name(der).is_some_and(|name| self.names.contains(&name));
        let by_host = self.hosts.is_empty() || certificate::hosts(der).is_some_and(|own| self.hosts.iter().any(|host| own.contains(host)));
        if by_name && by_host { Ok(()) } else { Err(CertificateError::NotValidForName) }
    }
}

type Signed = Result<HandshakeSignatureValid, rustls::Error>;

/// Checks that the other side holds the key of its certificate.
fn verify_handshake(message: &[u8], der: &[u8], signed: &DigitallySignedStruct, is_tls13: bool) -> Signed {
    let certificate = certificate::parse(der).ok_or(CertificateError::BadEncoding)?;
    let kind = KeyKind::of(certificate.public_key()).ok_or_else(|| refused("the certificate's key type is not supported"))?;
    if let KeyKind::Rsa(bits) = kind
        && !(RSA_BITS_MIN..=RSA_HANDSHAKE_BITS_MAX).contains(&bits)
    {
        return Err(refused(&format!("the RSA key has {bits} bits; it must have {RSA_BITS_MIN} to {RSA_HANDSHAKE_BITS_MAX}")).into());
    }

    // TLS 1.2 allows any of the schemes. TLS 1.3 ties each curve to one algorithm, which `kind.algorithm()` returns. For an RSA key it
    // returns `None`; TLS 1.3 then allows only PSS.
    let is_allowed =
        |algorithm: &Algorithm| !is_tls13 || kind.algorithm().map_or(matches!(algorithm, Algorithm::Pss(_)), |own| own == *algorithm);
    let algorithm = SCHEMES.into_iter().find(|(scheme, _)| *scheme == signed.scheme).map(|(_, algorithm)| algorithm);
    let algorithm = algorithm.filter(is_allowed).ok_or(PeerMisbehaved::SignedHandshakeWithUnadvertisedSigScheme)?;
    if !signature::verify(certificate.public_key(), algorithm, message, signed.signature()) {
        return Err(CertificateError::BadSignature.into());
    }
    Ok(HandshakeSignatureValid::assertion())
}

/// The methods that the two verifier traits have in common.
macro_rules! handshake_methods {
    () => {
        fn verify_tls12_signature(&self, message: &[u8], cert: &CertificateDer<'_>, dss: &DigitallySignedStruct) -> Signed {
            verify_handshake(message, cert, dss, false)
        }

        fn verify_tls13_signature(&self, message: &[u8], cert: &CertificateDer<'_>, dss: &DigitallySignedStruct) -> Signed {
            verify_handshake(message, cert, dss, true)
        }

        fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
            SCHEMES.map(|(scheme, _)| scheme).into()
        }
    };
}

/// Verifies the certificates of clients.
#[derive(Debug)]
pub(super) struct ClientVerifier {
    pub trusted: TrustedCertificates,
    /// The CA names that are sent to a client, so that the client can choose among its certificates.
    pub hints: Vec<DistinguishedName>,
    pub allowed: AllowedNames,
    pub revoked: Option<RevokedSerials>,
}

impl ClientCertVerifier for ClientVerifier {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &self.hints
    }

    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, rustls::Error> {
        self.trusted.verify(end_entity, intermediates, Purpose::Client, now)?;
        self.allowed.check(end_entity)?;
        if let Some(revoked) = &self.revoked {
            revoked.check(std::iter::once(end_entity).chain(intermediates))?;
        }
        Ok(ClientCertVerified::assertion())
    }

    handshake_methods!();
}

/// Verifies the certificates of servers.
#[derive(Debug)]
pub(super) struct ServerVerifier {
    /// `None` accepts any certificate, regardless of its host and of `allowed`. This is needed for members that generate their own
    /// certificates. The server must still prove that it holds the key.
    pub trusted: Option<TrustedCertificates>,
    /// A name that a certificate may have instead of the server's host.
    pub domain: Option<String>,
    pub allowed: AllowedNames,
}

impl ServerCertVerifier for ServerVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        let Some(trusted) = &self.trusted else { return Ok(ServerCertVerified::assertion()) };
        trusted.verify(end_entity, intermediates, Purpose::Server, now)?;
        let hosts = certificate::hosts(end_entity).ok_or(CertificateError::BadEncoding)?;
        if !hosts.contains(&server_name.to_str()) && !self.domain.as_ref().is_some_and(|domain| hosts.contains(domain)) {
            let presented = hosts.names.into_iter().chain(hosts.addresses.iter().map(ToString::to_string)).collect();
            return Err(CertificateError::NotValidForNameContext { expected: server_name.to_owned(), presented }.into());
        }
        self.allowed.check(end_entity)?;
        Ok(ServerCertVerified::assertion())
    }

    handshake_methods!();
}
