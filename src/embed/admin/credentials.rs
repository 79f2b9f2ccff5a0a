//! Credentials for etcd's clients, in a cluster with certificates from `KV_TOKEN`.

use std::path::Path;
use std::time::{Duration, SystemTime};

use bytes::Bytes;

use super::{Admin, Request};
use crate::config::credentials::CredentialsOptions;
use crate::embed::bootstrap::paxos::NodeId;
use crate::embed::cluster::refusal::NO_OWN_CA;
use crate::error::Result;
use crate::member::membership::promotion::ineligible;
use crate::net::tls::{NodeKey, certificate_pem};
use crate::proto::bootstrap::Hello;
use crate::proto::node::command::Kind;
use crate::proto::node::{CredentialsRequest, Outcome, Revocation};
use crate::storage::files::{make_dir, write_whole};

/// Credentials that the cluster accepts.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct CredentialsSummary {
    /// Their id, in hexadecimal.
    pub id: String,
    /// Their name; empty if they have none.
    pub name: String,
    /// When they were issued.
    pub created: SystemTime,
    /// When they expire.
    pub expires: SystemTime,
    /// Whether they allow only reads.
    pub is_read_only: bool,
}

impl Admin {
    /// Writes `ca.crt`, `client.crt` and `client.key` for etcd's clients into a directory. Returns the id of the credentials.
    ///
    /// # Errors
    /// See [`Admin`]; `Io`.
    pub async fn issue_credentials(&self, dir: &Path, options: &CredentialsOptions) -> Result<String> {
        if self.dialer.tls.is_none() {
            return Err(ineligible(NO_OWN_CA, "credentials exist only with certificates from KV_TOKEN"));
        }

        let key = NodeKey::generate()?;
        let request = CredentialsRequest {
            key: Bytes::copy_from_slice(key.public()),
            name: options.name.clone(),
            lifetime_ms: options.lifetime.as_millis().try_into().unwrap_or(u64::MAX),
            is_read_only: options.is_read_only,
        };
        let Outcome { certificate, authorities, .. } = self.send_to_server(&Request::Command(Kind::Issue(request))).await?;
        let authorities: String = authorities.iter().map(|der| certificate_pem(der)).collect();
        make_dir(dir)?;
        for (name, content) in [("ca.crt", authorities), ("client.key", key.to_pem()), ("client.crt", certificate_pem(&certificate))] {
            write_whole(dir, name, content.as_bytes())?;
        }
        Ok(NodeId(key.derived_id()).to_string())
    }

    /// Lists the credentials that are neither expired nor revoked, sorted by name. Credentials issued by release 0.1.2 are not listed.
    ///
    /// # Errors
    /// See [`Admin`].
    pub async fn credentials(&self) -> Result<Vec<CredentialsSummary>> {
        let listed = self.send_to_server(&Request::Command(Kind::ListCredentials(Hello {}))).await?.credentials;
        let time = |ms| SystemTime::UNIX_EPOCH + Duration::from_millis(ms);
        let summaries = listed.into_iter().map(|(id, entry)| CredentialsSummary {
            id,
            name: entry.name,
            created: time(entry.created_ms),
            expires: time(entry.expires_ms),
            is_read_only: entry.is_read_only,
        });
        let mut summaries: Vec<_> = summaries.collect();
        summaries.sort_by(|a, b| (&a.name, a.created).cmp(&(&b.name, b.created)));
        Ok(summaries)
    }

    /// Revokes all credentials whose name or id is `name`, and ends their connections. With `force`, `name` may also be an id that the
    /// cluster has not listed as credentials, such as the id of a client node. Returns the revoked ids.
    ///
    /// # Errors
    /// See [`Admin`].
    pub async fn revoke_credentials(&self, name: &str, force: bool) -> Result<Vec<String>> {
        let outcome = self.send_to_server(&Request::Command(Kind::Revoke(Revocation { name: name.into(), force }))).await?;
        Ok(outcome.credentials.into_keys().collect())
    }
}
