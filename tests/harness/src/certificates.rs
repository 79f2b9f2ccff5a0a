//! Certificates for tests: a CA and the certificates that it signs, as PEM files in a directory.

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};

use rcgen::{
    BasicConstraints, CertificateParams, CertificateRevocationListParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyIdMethod,
    KeyPair, RevokedCertParams, date_time_ymd,
};

pub struct Ca {
    issuer: Issuer<'static, KeyPair>,
    pub pem: String,
}

/// A certificate and its key, in PEM.
pub struct Signed {
    pub cert: String,
    pub key: String,
    pub serial: u64,
}

/// The serial number of the next certificate.
static SERIAL: AtomicU64 = AtomicU64::new(0xabc0);

fn params(common_name: &str, hosts: &[&str]) -> CertificateParams {
    let mut params = CertificateParams::new(hosts.iter().map(|host| host.to_string()).collect::<Vec<_>>()).unwrap();
    params.distinguished_name.push(DnType::CommonName, common_name);
    params
}

impl Ca {
    pub fn new(name: &str) -> Ca {
        Ca::new_with(name, IsCa::Ca(BasicConstraints::Unconstrained))
    }

    /// Creates an issuer whose certificate has the given CA constraint.
    pub fn new_with(name: &str, is_ca: IsCa) -> Ca {
        let mut params = params(name, &[]);
        params.is_ca = is_ca;
        let key = KeyPair::generate().unwrap();
        let pem = params.self_signed(&key).unwrap().pem();
        Ca { issuer: Issuer::new(params, key), pem }
    }

    /// A self-signed certificate with the CA flag set, as `openssl req -x509` creates it, limited to one purpose.
    pub fn self_signed(name: &str, hosts: &[&str], purpose: ExtendedKeyUsagePurpose) -> Signed {
        let mut params = params(name, hosts);
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.extended_key_usages = vec![purpose];
        let key = KeyPair::generate().unwrap();
        Signed { cert: params.self_signed(&key).unwrap().pem(), key: key.serialize_pem(), serial: 0 }
    }

    /// A certificate for servers and clients, valid for these hosts.
    pub fn sign(&self, name: &str, hosts: &[&str]) -> Signed {
        self.sign_with(name, hosts, false)
    }

    /// A certificate that expired long ago.
    pub fn sign_expired(&self, name: &str, hosts: &[&str]) -> Signed {
        self.sign_with(name, hosts, true)
    }

    fn sign_with(&self, name: &str, hosts: &[&str], expired: bool) -> Signed {
        let mut params = params(name, hosts);
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
        if expired {
            (params.not_before, params.not_after) = (date_time_ymd(2001, 1, 1), date_time_ymd(2002, 1, 1));
        }
        let serial = SERIAL.fetch_add(1, Ordering::Relaxed);
        params.serial_number = Some(serial.into());
        let key = KeyPair::generate().unwrap();
        Signed { cert: params.signed_by(&key, &self.issuer).unwrap().pem(), key: key.serialize_pem(), serial }
    }

    /// A revocation list with these certificates, in PEM and in DER.
    pub fn revoke(&self, revoked: &[&Signed]) -> (String, Vec<u8>) {
        let time = date_time_ymd(2024, 1, 1);
        let entry = |revoked: &&Signed| RevokedCertParams {
            serial_number: revoked.serial.into(),
            revocation_time: time,
            reason_code: None,
            invalidity_date: None,
        };
        let params = CertificateRevocationListParams {
            this_update: time,
            next_update: date_time_ymd(2024, 2, 1),
            crl_number: 1.into(),
            issuing_distribution_point: None,
            revoked_certs: revoked.iter().map(entry).collect(),
            key_identifier_method: KeyIdMethod::Sha256,
        };
        let list = params.signed_by(&self.issuer).unwrap();
        (list.pem().unwrap(), list.der().to_vec())
    }
}

impl Signed {
    /// Writes `<name>.crt` and `<name>.key`, replacing existing files, and returns their paths.
    pub fn write(&self, dir: &Path, name: &str) -> (PathBuf, PathBuf) {
        let (cert, key) = (dir.join(format!("{name}.crt")), dir.join(format!("{name}.key")));
        replace(&cert, &self.cert);
        replace(&key, &self.key);
        (cert, key)
    }
}

/// Replaces a file atomically, as operators should when they renew certificates.
pub fn replace(path: &Path, text: &str) {
    let new = path.with_extension("new");
    std::fs::write(&new, text).unwrap();
    std::fs::rename(new, path).unwrap();
}
