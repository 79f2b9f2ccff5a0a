//! Certificates that a member generates for itself: `auto-tls` and `peer-auto-tls`.
//!
//! ```text
//! <data-dir>/fixtures/client/   cert.pem, key.pem    for clients
//! <data-dir>/fixtures/peer/     cert.pem, key.pem    for peers, in both directions
//! ```
//!
//! At startup, an existing key pair is reused if its certificate is readable and currently valid; otherwise it is replaced. The certificate
//! is self-signed, so only a client that has a copy can verify it: `etcdctl --cacert cert.pem`.
//!
//! # Invariants
//! - The old certificate is removed first, and the new one is written last. So an interrupted start never leaves a certificate without its
//!   key.
//! - The files are readable only by the member's user.

use std::fs::{self, DirBuilder};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use rcgen::{CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, KeyPair, KeyUsagePurpose, date_time_ymd};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;

use super::certificate;
use super::files::FILE_BYTES_MAX;
use crate::config::Url;
use crate::error::{Error, Result};
use crate::storage::files::{if_existing, sync_dir, write_whole};
use crate::util::shortage::if_usable;
use crate::util::small_file::read_up_to;
use crate::util::unix_time;

const CERT: &str = "cert.pem";
const KEY: &str = "key.pem";

const YEAR: Duration = Duration::from_secs(365 * 24 * 60 * 60);

/// A certificate and its key.
pub(super) struct KeyPairFiles {
    pub cert: PathBuf,
    pub key: PathBuf,
}

/// Returns the key pair in `dir`. If `dir` has no key pair that is valid at `now`, generates a new pair for the hosts of `urls`.
///
/// # Errors
/// `Io`; `Config` for a host that cannot be in a certificate.
pub(super) fn key_pair<'a>(dir: &Path, urls: impl Iterator<Item = &'a Url>, years: u32, now: SystemTime) -> Result<KeyPairFiles> {
    let files = KeyPairFiles { cert: dir.join(CERT), key: dir.join(KEY) };
    if files.key.exists() && is_valid(&files.cert, now)? {
        return Ok(files);
    }

    // Clients never connect to 0.0.0.0, and a Unix socket has no host.
    let is_host = |url: &&Url| !url.host().is_empty() && !url.listen_ip().is_some_and(|ip| ip.is_unspecified());
    let mut hosts: Vec<String> = urls.filter(is_host).map(|url| url.host().to_owned()).collect();
    hosts.sort();
    hosts.dedup();

    let failed = |err: rcgen::Error| Error::Config(format!("failed to generate a certificate for {hosts:?}: {err}"));
    let mut params = CertificateParams::new(hosts.clone()).map_err(failed)?;
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::OrganizationName, "quorate");
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
    let since_epoch = unix_time::since_epoch(now);
    params.not_before = date_time_ymd(1970, 1, 1) + since_epoch;
    params.not_after = params.not_before + YEAR * years;

    let key = KeyPair::generate().map_err(failed)?;
    let cert = params.self_signed(&key).map_err(failed)?;
    DirBuilder::new().recursive(true).mode(0o700).create(dir).map_err(|err| Error::io("create the directory", dir, err))?;
    if_existing(fs::remove_file(&files.cert)).map_err(|err| Error::io("remove", &files.cert, err))?;
    sync_dir(dir)?;
    write_whole(dir, KEY, key.serialize_pem().as_bytes())?;
    write_whole(dir, CERT, cert.pem().as_bytes())?;
    tracing::warn!(file = %files.cert.display(), years, "automatically generate certificates");
    Ok(files)
}

/// Whether the certificate is valid at `now`. A missing or unreadable file gives false. Only a shortage, such as of file descriptors, is an
/// error, because it says nothing about the file.
fn is_valid(cert: &Path, now: SystemTime) -> Result<bool> {
    let pem = if_usable(read_up_to(cert, FILE_BYTES_MAX).map_err(|err| Error::io("read", cert, err)))?;
    let der = pem.and_then(|pem| CertificateDer::from_pem_slice(&pem).ok());
    Ok(der.and_then(|der| certificate::validity(&der)).is_some_and(|(from, until)| (from..until).contains(&now)))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;
    use std::time::UNIX_EPOCH;

    use super::*;

    #[test]
    fn key_pair_is_reused_until_it_expires() {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path().join("fixtures/client");
        let urls: Vec<Url> = ["https://0.0.0.0:1", "https://10.0.0.1:1", "https://10.0.0.1:2", "https://node:1", "unix://x"]
            .map(|url| url.parse().unwrap())
            .into();
        let start = UNIX_EPOCH + YEAR * 50;
        let at = |now| {
            let files = key_pair(&dir, urls.iter(), 2, now).unwrap();
            let read = |path| fs::read(path).unwrap();
            (read(files.cert), read(files.key))
        };
        let first = at(start);
        assert_eq!(at(start + YEAR), first);
        let der = CertificateDer::from_pem_slice(&first.0).unwrap();
        assert_eq!(certificate::validity(&der), Some((start, start + YEAR * 2)));
        let hosts = certificate::hosts(&der).unwrap();
        assert_eq!((hosts.names, hosts.addresses), (vec!["node".to_owned()], vec!["10.0.0.1".parse().unwrap()]));
        assert_eq!(fs::metadata(dir.join(KEY)).unwrap().permissions().mode() & 0o777, 0o600);

        let second = at(start + YEAR * 2);
        assert!(second.0 != first.0 && second.1 != first.1, "an expired certificate was reused");
        // Simulate an interrupted start, which leaves a new key but no certificate.
        fs::remove_file(dir.join(CERT)).unwrap();
        assert_ne!(at(start + YEAR * 2), second);
    }

    #[test]
    fn interrupted_replacement_of_a_lost_key_leaves_no_mismatched_pair() {
        let dir = tempfile::tempdir().unwrap();
        let urls: [Url; 1] = ["https://node:1".parse().unwrap()];
        let generate = || key_pair(dir.path(), urls.iter(), 1, UNIX_EPOCH + YEAR * 50);
        let files = generate().unwrap();
        let old_cert = fs::read(&files.cert).unwrap();

        // A directory in the place of the temporary file makes the certificate's write fail, after the new key is written.
        let obstacle = dir.path().join("cert.pem.new");
        fs::remove_file(&files.key).unwrap();
        fs::create_dir(&obstacle).unwrap();
        assert!(generate().is_err());

        fs::remove_dir(&obstacle).unwrap();
        generate().unwrap();
        assert_ne!(fs::read(&files.cert).unwrap(), old_cert);
    }
}
