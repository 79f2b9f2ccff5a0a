//! Keeps a node's certificate from the cluster's CA current, and issues certificates to other nodes if this node is a server.
//!
//! A server has the CA's key, and so issues its own certificate. A client requests a certificate in its next poll of a server; that poll is
//! authenticated by the shared token, and needs neither a valid certificate nor a quorum. Servers and clients renew their certificates
//! halfway through the lifetime, and as soon as another CA has become active.
//!
//! The CAs are kept in the cluster *record*, which each node stores outside the Raft log. In the code a CA is an *authority*, and the
//! *authority time* is the clock by which all nodes activate and retire CAs.
//!
//! A client stores its certificate, so that its local etcd endpoint can be reached after a restart while all servers are down.

use std::sync::Mutex;
use std::time::{Duration, SystemTime};

use crate::embed::cluster::record::RecordStore;
use crate::error::{Error, Result};
use crate::net::tls::{self, NodeTls, Subject};
use crate::proto::node::Authority;
use crate::telemetry::status::unix_ms;
use crate::util::sync::lock;

pub(in crate::embed) struct Certificates {
    pub tls: NodeTls,
    /// The lifetime of the certificates that this node issues to nodes.
    pub lifetime: Duration,
    /// When the current certificate was installed. `None` if there is none yet, or if it is from the disk or from the node's previous role;
    /// a renewal is then due.
    installed: Mutex<Option<SystemTime>>,
}

impl Certificates {
    pub fn new(tls: NodeTls, lifetime: Duration) -> Certificates {
        Certificates { tls, lifetime, installed: Mutex::default() }
    }

    /// The expiry time of this node's certificate, if the active CA issued it.
    pub fn expiry(&self, record: &RecordStore) -> Option<SystemTime> {
        let now = record.authority_time();
        record.get(|record| self.tls.expiry(&record.signing_authority(now)?.certificate))
    }

    pub fn needs_renewal(&self, record: &RecordStore) -> bool {
        let Some(installed) = *lock(&self.installed) else { return true };
        let now = SystemTime::now();

        let is_half_over =
            |expiry: SystemTime| expiry.duration_since(now).unwrap_or_default() <= now.duration_since(installed).unwrap_or_default();
        // Renew if the clock was set back, because the certificate may not be valid yet. Also renew if it is not from the active CA
        // (`expiry` is `None`), or if half of the time from its installation to its expiry has passed.
        now < installed || self.expiry(record).is_none_or(is_half_over)
    }

    /// Loads a client's stored certificate, for use until it is renewed. Returns false, and changes nothing, if the stored one is missing
    /// or invalid, or if a newly issued one is already installed.
    pub fn restore(&self, record: &RecordStore) -> bool {
        lock(&self.installed).is_none() && self.tls.set_certificate(record.certificate().to_vec()).is_ok()
    }

    /// Begins to use a newly issued certificate.
    ///
    /// # Errors
    /// As [`NodeTls::set_certificate`].
    pub fn install(&self, certificate: Vec<u8>) -> Result<()> {
        self.tls.set_certificate(certificate)?;
        *lock(&self.installed) = Some(SystemTime::now());
        tracing::debug!("renewed this node's certificate");
        Ok(())
    }
}

/// Issues a certificate from the active CA.
///
/// # Errors
/// `Unavailable` if this node lacks the CA's key; `Failed`.
pub(in crate::embed) fn issue(record: &RecordStore, subject: &Subject, lifetime: Duration) -> Result<Vec<u8>> {
    let now = SystemTime::now();
    let authority_time = record.authority_time();
    let key = record.get(|record| record.signing_authority(authority_time).map(|authority| authority.key.clone()));
    match key {
        Some(key) if !key.is_empty() => tls::issue(&key, subject, now, lifetime),
        _ => Err(Error::Unavailable("this node does not have the key of the cluster's CA".into())),
    }
}

/// Adds a CA of the next generation, which becomes active after `delay`.
///
/// # Errors
/// `Failed`, `Io`.
pub(in crate::embed) async fn add_authority(record: &RecordStore, delay: Duration) -> Result<()> {
    let (certificate, key) = tls::create_authority()?;
    let generation = record.get(|record| record.generation()) + 1;
    let active_ms = unix_ms(record.authority_time() + delay);
    let authority = Authority { generation, active_ms, certificate: certificate.into(), key: key.into() };
    tracing::info!(generation, "created a CA for the cluster");
    record.update(|record| record.merge_authorities(&[authority])).await
}
