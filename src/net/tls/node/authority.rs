//! The keys of nodes, and the CA that certifies them. All keys are ECDSA P-256.

use std::time::{Duration, SystemTime};

use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair, KeyUsagePurpose,
    PKCS_ECDSA_P256_SHA256, PublicKeyData, SerialNumber, SignatureAlgorithm, date_time_ymd,
};
use sha2::{Digest, Sha256};

use crate::error::{Error, Result};
use crate::net::tls::Subject;
use crate::net::tls::certificate::READ_ONLY_SUFFIX;
use crate::util::unix_time;

/// How far the start of a certificate's validity is backdated, because the nodes' clocks differ.
const BACKDATE: Duration = Duration::from_secs(3600);

/// The lifetime of a CA, and of a node's self-signed certificate. A CA is replaced by rotation, not by expiry.
const UNLIMITED: Duration = Duration::from_secs(100 * 365 * 24 * 3600);

/// The last four bytes of an id that is derived from a key. They distinguish it from the random id of a node that was created without TLS.
const DERIVED_MARK: u32 = 0x6b65_7931;

/// The id of a node that was created with this public key: twelve bytes of the key's SHA-256, followed by [`DERIVED_MARK`].
pub(crate) fn derived_id(public_key: &[u8]) -> u128 {
    Sha256::digest(public_key).iter().take(12).fold(0, |id, byte| id << 8 | u128::from(*byte)) << 32 | u128::from(DERIVED_MARK)
}

/// Whether an id is derived from a key. If so, only the owner of that key can use the id.
pub(crate) fn is_derived(node: u128) -> bool {
    node as u32 == DERIVED_MARK
}

fn failed(err: rcgen::Error) -> Error {
    Error::Failed(format!("failed to create a key or certificate: {err}"))
}

/// A node's private key.
pub(crate) struct NodeKey(pub(super) KeyPair);

impl NodeKey {
    /// # Errors
    /// `Failed` if the system's random number generator fails.
    pub fn generate() -> Result<NodeKey> {
        KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).map(NodeKey).map_err(failed)
    }

    /// # Errors
    /// A description of why the key cannot be parsed.
    pub fn from_pem(pem: &str) -> Result<NodeKey, String> {
        KeyPair::from_pkcs8_pem_and_sign_algo(pem, &PKCS_ECDSA_P256_SHA256).map(NodeKey).map_err(|err| err.to_string())
    }

    pub fn to_pem(&self) -> String {
        self.0.serialize_pem()
    }

    pub fn public(&self) -> &[u8] {
        self.0.public_key_raw()
    }

    /// The id of a node that is created with this key.
    pub fn derived_id(&self) -> u128 {
        derived_id(self.public())
    }

    /// A certificate that proves only the ownership of this key.
    pub(super) fn self_signed(&self, node: u128) -> Result<Vec<u8>> {
        let params = params(&format!("{node:032x}"), Vec::new(), SystemTime::now(), UNLIMITED)?;
        Ok(params.self_signed(&self.0).map_err(failed)?.der().to_vec())
    }
}

fn params(common_name: &str, hosts: Vec<String>, now: SystemTime, lifetime: Duration) -> Result<CertificateParams> {
    let mut params = CertificateParams::new(hosts).map_err(failed)?;
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, common_name);
    params.serial_number = Some(SerialNumber::from_slice(&rand::random::<[u8; 16]>()));
    let epoch = date_time_ymd(1970, 1, 1);
    let now = unix_time::since_epoch(now);
    // Do not backdate to before 1970, which rustls rejects. A machine without a clock battery boots at exactly that time.
    params.not_before = epoch + now.saturating_sub(BACKDATE);
    params.not_after = epoch + now + lifetime.min(UNLIMITED);
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    Ok(params)
}

/// The parameters of a CA. Its name is derived from its key, so that two CAs never have the same name.
fn authority_params(key: &KeyPair) -> Result<CertificateParams> {
    let name = format!("quorate CA {:016x}", derived_id(key.public_key_raw()) >> 64);
    let mut params = params(&name, Vec::new(), SystemTime::now(), UNLIMITED)?;
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
    Ok(params)
}

/// Creates a CA. Returns its certificate in DER and its key in PKCS #8.
///
/// # Errors
/// As [`NodeKey::generate`].
pub(crate) fn create_authority() -> Result<(Vec<u8>, Vec<u8>)> {
    let NodeKey(key) = NodeKey::generate()?;
    Ok((authority_params(&key)?.self_signed(&key).map_err(failed)?.der().to_vec(), key.serialize_der()))
}

struct PublicKey<'a>(&'a [u8]);

impl PublicKeyData for PublicKey<'_> {
    fn der_bytes(&self) -> &[u8] {
        self.0
    }

    fn algorithm(&self) -> &'static SignatureAlgorithm {
        &PKCS_ECDSA_P256_SHA256
    }
}

/// Issues a certificate with a CA's key. The common name is the id of the node or the credentials, with a suffix if they are read-only.
///
/// A server's certificate also names its member id, as the organizational unit, and its host; both come from `subject.server`. Other
/// certificates are valid only for localhost, so that etcd's clients accept no other node at a server's host.
///
/// # Errors
/// `Failed` for a damaged key, or a host that cannot be in a certificate.
pub(crate) fn issue(authority_key: &[u8], subject: &Subject, now: SystemTime, lifetime: Duration) -> Result<Vec<u8>> {
    let key = KeyPair::try_from(authority_key).map_err(failed)?;
    // Every node may serve programs on its own machine.
    let hosts = subject.server.iter().map(|(_, host)| &**host).chain(["localhost", "127.0.0.1", "::1"]).map(str::to_owned).collect();
    let suffix = if subject.is_read_only { READ_ONLY_SUFFIX } else { "" };
    let mut params = params(&format!("{:032x}{suffix}", subject.node), hosts, now, lifetime)?;
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth, ExtendedKeyUsagePurpose::ServerAuth];
    params.use_authority_key_identifier_extension = true;
    if let Some((member, _)) = &subject.server {
        params.distinguished_name.push(DnType::OrganizationalUnitName, format!("{member:016x}"));
    }
    // The CA's name is derived from its key, so the CA's certificate is not needed here.
    let issuer = Issuer::new(authority_params(&key)?, key);
    Ok(params.signed_by(&PublicKey(&subject.key), &issuer).map_err(failed)?.der().to_vec())
}

/// Encodes a certificate as PEM.
pub(crate) fn certificate_pem(der: &[u8]) -> String {
    pem::encode_config(&pem::Pem::new("CERTIFICATE", der), pem::EncodeConfig::new().set_line_ending(pem::LineEnding::LF))
}
