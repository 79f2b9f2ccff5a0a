//! The settings of etcd's discovery service, by which the members of a new cluster find each other.

use std::fmt;
use std::time::Duration;

use super::validate::invalid;
use super::{Config, TlsFiles, Url};
use crate::error::{Error, Result};

/// The running etcd or quorate cluster, or the DNS domain, through which a new cluster's members find each other. Without either,
/// `initial_cluster` is used.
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
    /// The user to log in as: a name, or `name:password` if `password` is empty. Default: none.
    pub user: String,
    /// That user's password.
    pub password: String,
    /// The timeout of a connection attempt. Default: 2 s.
    pub dial_timeout: Duration,
    /// The timeout of a request. Default: 5 s.
    pub request_timeout: Duration,
    /// The domain whose SRV records list the members: `_etcd-server-ssl._tcp` for `https`, and `_etcd-server._tcp` for `http`. Default:
    /// none.
    pub srv: String,
    /// A suffix for those service names, as in `_etcd-server-NAME._tcp`. Default: none.
    pub srv_name: String,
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
            srv: String::new(),
            srv_name: String::new(),
        }
    }
}

// Omits the secrets. The user is one of them, because it may have the form `name:password`.
impl fmt::Debug for Discovery {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Discovery")
            .field("endpoints", &self.endpoints)
            .field("srv", &self.srv)
            .field("srv_name", &self.srv_name)
            .finish_non_exhaustive()
    }
}

impl Config {
    pub(super) fn validate_discovery(&self) -> Result<()> {
        let Discovery { token, endpoints, dial_timeout, request_timeout, srv, .. } = &self.discovery;
        if token.is_empty() != endpoints.is_empty() {
            return Err(Error::Config("both --discovery-token and --discovery-endpoints must be set".into()));
        }
        if [endpoints.is_empty(), srv.is_empty(), self.initial_cluster.is_empty()].iter().filter(|is_unset| !**is_unset).count() > 1 {
            let text = "multiple discovery or bootstrap flags are set. Choose one of \"initial-cluster\", \"discovery-endpoints\" or \"discovery-srv\"";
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
