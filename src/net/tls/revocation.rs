//! Certificate revocation lists. As in etcd, only the serial numbers are used.
//!
//! A certificate is refused if its serial number, or that of an intermediate certificate presented with it, is on a list. The list's
//! issuer, signature and expiry are not checked: the file is trusted because the operator configured it.
//!
//! A file holds either one list in DER format, or any number of lists in PEM format.

use std::collections::BTreeSet;
use std::error::Error;
use std::fmt;
use std::sync::Arc;

use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, CertificateRevocationListDer};
use rustls::{CertificateError, OtherError};
use x509_parser::prelude::{CertificateRevocationList, FromDer};

use super::certificate;

/// The serial numbers of revoked certificates.
#[derive(Debug, Default)]
pub(super) struct RevokedSerials(BTreeSet<Vec<u8>>);

/// The error for a revoked certificate, with etcd's message.
#[derive(Debug)]
struct Revoked(Vec<u8>);

impl fmt::Display for Revoked {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("transport: certificate serial ")?;
        self.0.iter().try_for_each(|byte| write!(f, "{byte:02x}"))?;
        f.write_str(" revoked")
    }
}

impl Error for Revoked {}

impl RevokedSerials {
    /// Parses a file. The error message does not include the file's name.
    pub fn parse(bytes: &[u8]) -> Result<RevokedSerials, String> {
        let lists = CertificateRevocationListDer::pem_slice_iter(bytes).collect::<Result<Vec<_>, _>>();
        let lists = lists.map_err(|err| format!("it is not PEM: {err}"))?;
        let mut serials = BTreeSet::new();
        let mut add = |der: &[u8]| {
            let (_, list) = CertificateRevocationList::from_der(der).map_err(|err| format!("it contains no revocation list: {err}"))?;
            serials.extend(list.iter_revoked_certificates().map(|entry| certificate::significant(entry.raw_serial()).to_vec()));
            Ok::<(), String>(())
        };
        // A file without PEM blocks is one list in DER.
        if lists.is_empty() {
            add(bytes)?;
        }
        lists.iter().try_for_each(|list| add(list))?;
        Ok(RevokedSerials(serials))
    }

    /// # Errors
    /// `InvalidCertificate`, if one of a client's certificates is revoked, or cannot be read.
    pub fn check<'a>(&self, mut presented: impl Iterator<Item = &'a CertificateDer<'a>>) -> Result<(), rustls::Error> {
        presented.try_for_each(|presented| {
            let serial = certificate::serial(presented).ok_or(CertificateError::BadEncoding)?;
            if !self.0.contains(&serial) {
                return Ok(());
            }
            Err(CertificateError::Other(OtherError(Arc::new(Revoked(serial)))).into())
        })
    }
}
