//! Certificate checks in addition to those of rustls, which verifies the chain to a CA, the validity period and the host.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{WebPkiServerVerifier, verify_server_name};
use rustls::crypto::{WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{CertificateError, DigitallySignedStruct, DistinguishedName, SignatureScheme};
use x509_cert::der::asn1::ObjectIdentifier;

use super::certificate;
use super::revocation::RevokedSerials;

/// Restricts which valid certificates are accepted.
#[derive(Clone, Debug, Default)]
pub(super) struct AllowedNames {
    /// Allowed common names; empty allows any.
    pub names: Vec<String>,
    /// Allowed hosts; empty allows any.
    pub hosts: Vec<ServerName<'static>>,
}

impl AllowedNames {
    /// # Errors
    /// `NotValidForName`, which rustls itself never returns: it reports a wrong host as `NotValidForNameContext`.
    fn check(&self, certificate: &CertificateDer<'_>) -> Result<(), rustls::Error> {
        let by_name = || certificate::common_name(certificate).is_some_and(|name| self.names.contains(&name));
        let by_host = || {
            let parsed = ParsedCertificate::try_from(certificate)?;
            let known = self.hosts.iter().any(|host| verify_server_name(&parsed, host).is_ok());
            if known { Ok(()) } else { Err(rustls::Error::from(CertificateError::NotValidForName)) }
        };
        if !self.names.is_empty() && !by_name() {
            return Err(CertificateError::NotValidForName.into());
        }
        if self.hosts.is_empty() { Ok(()) } else { by_host() }
    }
}

/// The certificates in the CA file. The file may contain a server's or a client's own certificate, because `openssl req -x509` creates
/// self-signed certificates that are marked as a CA. Go accepts these as end-entity certificates, but rustls does not.
#[derive(Clone, Debug)]
pub(super) struct TrustedCertificates(pub Vec<CertificateDer<'static>>);

impl TrustedCertificates {
    /// Whether a certificate is itself in the CA file, and is valid at `now` for `purpose`.
    pub fn accept(&self, certificate: &CertificateDer<'_>, purpose: ObjectIdentifier, now: UnixTime) -> bool {
        let is_valid = |(from, until)| (from..=until).contains(&(SystemTime::UNIX_EPOCH + Duration::from_secs(now.as_secs())));
        self.0.contains(certificate)
            && certificate::validity(certificate).is_some_and(is_valid)
            && certificate::is_for(certificate, purpose)
    }
}

type Signed = Result<HandshakeSignatureValid, rustls::Error>;

/// Verifies the certificates of clients.
#[derive(Debug)]
pub(super) struct ClientVerifier {
    pub inner: Arc<dyn ClientCertVerifier>,
    pub trusted: TrustedCertificates,
    pub allowed: AllowedNames,
    pub revoked: Option<RevokedSerials>,
}

impl ClientCertVerifier for ClientVerifier {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.inner.root_hint_subjects()
    }

    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, rustls::Error> {
        let verified = match self.inner.verify_client_cert(end_entity, intermediates, now) {
            Err(_) if self.trusted.accept(end_entity, certificate::CLIENT_AUTH, now) => ClientCertVerified::assertion(),
            verified => verified?,
        };
        self.allowed.check(end_entity)?;
        if let Some(revoked) = &self.revoked {
            revoked.check(std::iter::once(end_entity).chain(intermediates))?;
        }
        Ok(verified)
    }

    fn verify_tls12_signature(&self, message: &[u8], cert: &CertificateDer<'_>, dss: &DigitallySignedStruct) -> Signed {
        self.inner.verify_tls12_signature(message, cert, dss)
    }

    fn verify_tls13_signature(&self, message: &[u8], cert: &CertificateDer<'_>, dss: &DigitallySignedStruct) -> Signed {
        self.inner.verify_tls13_signature(message, cert, dss)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.inner.supported_verify_schemes()
    }
}

/// Verifies the certificates of servers.
#[derive(Debug)]
pub(super) struct ServerVerifier {
    pub inner: Arc<WebPkiServerVerifier>,
    pub trusted: TrustedCertificates,
    pub allowed: AllowedNames,
}

impl ServerCertVerifier for ServerVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        let verified = match self.inner.verify_server_cert(end_entity, intermediates, server_name, ocsp_response, now) {
            Err(_) if self.trusted.accept(end_entity, certificate::SERVER_AUTH, now) => {
                verify_server_name(&ParsedCertificate::try_from(end_entity)?, server_name)?;
                ServerCertVerified::assertion()
            }
            verified => verified?,
        };
        self.allowed.check(end_entity)?;
        Ok(verified)
    }

    fn verify_tls12_signature(&self, message: &[u8], cert: &CertificateDer<'_>, dss: &DigitallySignedStruct) -> Signed {
        self.inner.verify_tls12_signature(message, cert, dss)
    }

    fn verify_tls13_signature(&self, message: &[u8], cert: &CertificateDer<'_>, dss: &DigitallySignedStruct) -> Signed {
        self.inner.verify_tls13_signature(message, cert, dss)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.inner.supported_verify_schemes()
    }
}

/// Accepts any server certificate. Used for members with generated certificates, which cannot be verified. The server must still prove that
/// it holds the certificate's key.
#[derive(Debug)]
pub(super) struct AnyServer(pub WebPkiSupportedAlgorithms);

impl ServerCertVerifier for AnyServer {
    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(&self, message: &[u8], cert: &CertificateDer<'_>, dss: &DigitallySignedStruct) -> Signed {
        verify_tls12_signature(message, cert, dss, &self.0)
    }

    fn verify_tls13_signature(&self, message: &[u8], cert: &CertificateDer<'_>, dss: &DigitallySignedStruct) -> Signed {
        verify_tls13_signature(message, cert, dss, &self.0)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.supported_schemes()
    }
}
