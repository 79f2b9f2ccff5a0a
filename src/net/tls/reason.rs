//! Describes handshake failures with the messages of Go's TLS library. etcd logs these, and tools and operators search for them.

use rustls::{AlertDescription, CertificateError, Error};

/// Returns Go's message for an error; `None` if rustls' own message is just as clear.
pub(super) fn reason(err: &Error) -> Option<String> {
    match err {
        Error::AlertReceived(alert) => Some(format!("remote error: tls: {}", alert_text(*alert))),
        Error::NoCertificatesPresented => Some("tls: client didn't provide a certificate".into()),
        // The certificate is valid, but its subject is not allowed; see `verify::AllowedNames`.
        Error::InvalidCertificate(CertificateError::NotValidForName) => Some("client certificate authentication failed".into()),
        Error::InvalidCertificate(CertificateError::Other(why)) => Some(why.to_string()),
        _ => None,
    }
}

/// Like [`reason`], for an error that a server has met in its handshake with a client.
pub(super) fn of_client(err: &Error) -> Option<String> {
    use CertificateError::{Expired, ExpiredContext, NotValidYet, NotValidYetContext, UnknownIssuer};
    let invalid = |why: &str| Some(format!("tls: failed to verify certificate: x509: {why}"));
    match err {
        Error::InvalidMessage(_) => Some(format!("tls: first record does not look like a TLS handshake ({err})")),
        Error::InvalidCertificate(UnknownIssuer) => invalid("certificate signed by unknown authority"),
        Error::InvalidCertificate(why @ (Expired | ExpiredContext { .. } | NotValidYet | NotValidYetContext { .. })) => {
            invalid(&format!("certificate has expired or is not yet valid: {why}"))
        }
        Error::InvalidCertificate(CertificateError::NotValidForName | CertificateError::Other(_)) => reason(err),
        Error::InvalidCertificate(why) => invalid(&why.to_string()),
        _ => reason(err),
    }
}

fn alert_text(alert: AlertDescription) -> String {
    let text = match alert {
        AlertDescription::CloseNotify => "close notify",
        AlertDescription::UnexpectedMessage => "unexpected message",
        AlertDescription::BadRecordMac => "bad record MAC",
        AlertDescription::RecordOverflow => "record overflow",
        AlertDescription::HandshakeFailure => "handshake failure",
        AlertDescription::BadCertificate => "bad certificate",
        AlertDescription::UnsupportedCertificate => "unsupported certificate",
        AlertDescription::CertificateRevoked => "revoked certificate",
        AlertDescription::CertificateExpired => "expired certificate",
        AlertDescription::CertificateUnknown => "unknown certificate",
        AlertDescription::IllegalParameter => "illegal parameter",
        AlertDescription::UnknownCA => "unknown certificate authority",
        AlertDescription::AccessDenied => "access denied",
        AlertDescription::DecodeError => "error decoding message",
        AlertDescription::DecryptError => "error decrypting message",
        AlertDescription::ProtocolVersion => "protocol version not supported",
        AlertDescription::InsufficientSecurity => "insufficient security level",
        AlertDescription::InternalError => "internal error",
        AlertDescription::UserCanceled => "user canceled",
        AlertDescription::MissingExtension => "missing extension",
        AlertDescription::UnsupportedExtension => "unsupported extension",
        AlertDescription::UnrecognisedName => "unrecognized name",
        AlertDescription::CertificateRequired => "certificate required",
        AlertDescription::NoApplicationProtocol => "no application protocol",
        other => return format!("alert({})", u8::from(other)),
    };
    text.into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_match_go() {
        let alert = |alert| reason(&Error::AlertReceived(alert)).unwrap();
        assert_eq!(alert(AlertDescription::BadCertificate), "remote error: tls: bad certificate");
        assert_eq!(alert(AlertDescription::NoRenegotiation), "remote error: tls: alert(100)");
        let unknown = Error::InvalidCertificate(CertificateError::UnknownIssuer);
        let text = "tls: failed to verify certificate: x509: certificate signed by unknown authority";
        assert_eq!((reason(&unknown), of_client(&unknown).as_deref()), (None, Some(text)));
        let other = Error::InvalidCertificate(CertificateError::NotValidForName);
        assert_eq!(of_client(&other).as_deref(), Some("client certificate authentication failed"));
    }
}
