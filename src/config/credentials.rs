//! The settings of *credentials*: the client certificates that an embedded cluster's own CA issues for etcd's clients.

use std::time::Duration;

/// The default lifetime of credentials. It is also assumed for credentials that earlier releases have issued, because those releases did
/// not record the expiry.
pub(crate) const LIFETIME: Duration = Duration::from_secs(365 * 24 * 3600);

/// The properties of new credentials. The default is full access for a year, without a name.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct CredentialsOptions {
    /// The name by which they are listed and revoked. Several credentials may have the same name.
    pub name: String,
    /// How long they are valid, unless the CA is rotated first.
    pub lifetime: Duration,
    /// Whether they allow only reads, watches and snapshots.
    pub is_read_only: bool,
}

impl Default for CredentialsOptions {
    fn default() -> Self {
        CredentialsOptions { name: String::new(), lifetime: LIFETIME, is_read_only: false }
    }
}
