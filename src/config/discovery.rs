//! The settings of etcd's discovery service, by which the members of a new cluster find each other.

use std::fmt;
use std::time::Duration;

use super::validate::invalid;
use super::{Config, TlsFiles, Url};
use crate::error::{Error, Result};

/// The running etcd or quorate cluster through which a new cluster's members find each other. Without endpoints, `initial_cluster` is used.
///
/// ```
/// let mut config = quorate::Config::default();
/// config.discovery.endpoints = vec!["http://10.0.0.1:2379".parse().unwrap()];
/// // In that cluster, the key /_etcd/registry/a-token/_config/size holds the number of members.
/// config.discovery.token = "a-token".into();
/// ```
#[derive(Clone, PartialEq)]
#[non_exhaustive]
pub struct Discovery {
    /// The token of the new cluster, which only its members should know. Default: none.
    pub token: String,
    /// Client URLs of the running cluster. Default: none.
    pub endpoints: Vec<Url>,
    /// The TLS files for `https` endpoints.
    pub tls: TlsFiles,
    /// Whether to accept endpoints whose certificates cannot be verified. For tests only.
    pub insecure_skip_tls_verify: bool,
    /// The user to log in as, and the password. Default: none.
    pub user: String,
    pub password: String,
    /// Connection and request timeouts. Default: 2 s and 5 s.
    pub dial_timeout: Duration,
    pub request_timeout: Duration,
}

impl Default for Discovery {
    fn default() -> Self {
        Discovery {
            token: String::new(),
            endpoints: Vec::new(),
            tls: TlsFiles::default(),
            insecure_skip_tls_verify: false,
            user: String::new(),
            password: String::new(),
            dial_timeout: Duration::from_secs(2),
            request_timeout: Duration::from_secs(5),
        }
    }
}

// Omits the token and the user, which may include the password.
impl fmt::Debug for Discovery {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Discovery").field("endpoints", &self.endpoints).finish_non_exhaustive()
    }
}

impl Config {
    pub(super) fn validate_discovery(&self) -> Result<()> {
        let Discovery { token, endpoints, dial_timeout, request_timeout, .. } = &self.discovery;
        if token.is_empty() != endpoints.is_empty() {
            return Err(Error::Config("both --discovery-token and --discovery-endpoints must be set".into()));
        }
        if !endpoints.is_empty() && !self.initial_cluster.is_empty() {
            let text = "multiple discovery or bootstrap flags are set. Choose one of \"initial-cluster\" or \"discovery-endpoints\"";
            return Err(Error::Config(text.into()));
        }
        for (setting, limit) in [("discovery-dial-timeout", dial_timeout), ("discovery-request-timeout", request_timeout)] {
            if limit.is_zero() {
                return Err(invalid(setting, "0 s", "it must be greater than 0"));
            }
        }
        Ok(())
    }
}
