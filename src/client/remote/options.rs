//! The endpoints and options of a remote client.

use std::fmt;
use std::time::Duration;

use tokio::sync::watch::Receiver;

use crate::client::Epochs;
use crate::config::tls::FileNames;
use crate::config::{TlsFiles, Url, parse_endpoints};
use crate::error::{Error, Result};
use crate::util::setters::setters;

/// The client URLs of a cluster: a fixed list, or one that may change.
///
/// ```
/// # fn main() -> quorate::Result<()> {
/// use quorate::client::Endpoints;
/// let listed = Endpoints::from("10.0.0.1:2379,https://10.0.0.2:2379"); // as for etcdctl; `Client::remote` reports an invalid one
/// let fixed = Endpoints::from(vec!["http://127.0.0.1:2379".parse()?]);
/// let (known, changing) = tokio::sync::watch::channel(vec!["http://127.0.0.1:2379".parse()?]);
/// let followed = Endpoints::from(changing);
/// known.send_replace(vec!["http://127.0.0.1:2381".parse()?]); // clients stop using removed members
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug)]
pub struct Endpoints(pub(super) Result<Receiver<Vec<Url>>>);

impl From<Vec<Url>> for Endpoints {
    fn from(urls: Vec<Url>) -> Self {
        tokio::sync::watch::channel(urls).1.into()
    }
}

impl From<Url> for Endpoints {
    fn from(url: Url) -> Self {
        vec![url].into()
    }
}

impl From<Receiver<Vec<Url>>> for Endpoints {
    fn from(urls: Receiver<Vec<Url>>) -> Self {
        Endpoints(Ok(urls))
    }
}

impl From<&str> for Endpoints {
    fn from(list: &str) -> Self {
        parse_endpoints(list).map_or_else(|why| Endpoints(Err(Error::Config(format!("the endpoint {why}")))), Endpoints::from)
    }
}

impl From<&String> for Endpoints {
    fn from(list: &String) -> Self {
        list.as_str().into()
    }
}

impl From<String> for Endpoints {
    fn from(list: String) -> Self {
        list.as_str().into()
    }
}

/// A string that `Debug` hides.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Secret(String);

impl Secret {
    /// Wraps a string.
    pub fn new(text: impl Into<String>) -> Secret {
        Secret(text.into())
    }

    /// The string.
    pub fn reveal(&self) -> &str {
        &self.0
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if self.0.is_empty() { "none" } else { "(hidden)" })
    }
}

/// Options of a remote client.
///
/// ```
/// use quorate::client::{RemoteOptions, Secret, TlsFiles};
/// let mut options = RemoteOptions::default();
/// options.follow_members = true;
/// options.request_timeout = std::time::Duration::from_secs(30);
/// // For https endpoints. The client certificate is needed only if the cluster requires one.
/// options.tls = TlsFiles { ca: Some("ca.crt".into()), cert: Some("client.crt".into()), key: Some("client.key".into()) };
/// // For an etcd cluster with users.
/// options.username = "storage".into();
/// options.password = Secret::new("a secret");
/// ```
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct RemoteOptions {
    /// Timeout for a call, including all retries (default: 10 s). The server's own limit for a request is 7 s by default. Physical
    /// compactions, defragmentation, hashes and backups have no timeout. Once a response has begun to arrive, the call times out only if
    /// the response pauses for half of this time.
    pub request_timeout: Duration,
    /// Timeout for connecting to one endpoint, including TLS and the first HTTP/2 frame (default: 2 s).
    pub connect_timeout: Duration,
    /// The interval of keepalive pings while a call is in progress (default: 6 s). etcd closes connections that ping more often than every
    /// 5 s.
    pub keep_alive_interval: Duration,
    /// How long to wait for any sign of life after a ping, before closing the connection (default: 3 s).
    pub keep_alive_timeout: Duration,
    /// Whether to get further endpoints from the member list, and keep them up to date. Off by default, because the advertised addresses
    /// may not be reachable from here.
    pub follow_members: bool,
    /// The files for `https` endpoints. `http` endpoints never use TLS.
    pub tls: TlsFiles,
    /// The user to authenticate as, if the cluster has users. If empty, the client does not authenticate.
    pub username: String,
    /// The user's password. It is sent in plain text, so use `https` endpoints unless the network is trusted.
    pub password: Secret,
    /// Whether to accept servers whose certificates cannot be verified.
    pub(crate) skip_verify: bool,
    /// The ID of the expected cluster, if known. quorate members of any other cluster reject the calls. etcd does not, so the client also
    /// asks each server for its cluster ID: see the module `remote::strangers`.
    pub(crate) cluster: Option<u64>,
    /// An embedded node's epochs, which end when its store is replaced, as by a restore. The node passes them in, so that they outlive each
    /// of its remote clients.
    pub(crate) epochs: Option<Epochs>,
    /// The memory pool that is charged for the unread events of the watches that a proxy forwards.
    pub(crate) memory: Option<std::sync::Arc<crate::budget::memory::ClientMemory>>,
    /// A TLS connector to use instead of the files in `tls`.
    pub(crate) connector: Option<crate::net::tls::Connector>,
    /// Whether this client's own certificate must have no common name, which a server would take as a user name. A certificate with one is
    /// refused, also at a renewal.
    pub(crate) is_certificate_anonymous: bool,
    /// The interval between member list requests if `follow_members` is set.
    pub(crate) member_list_interval: Duration,
}

/// The names of the files in error messages.
pub(super) const FILE_NAMES: FileNames = FileNames { ca: "tls.ca", cert: "tls.cert", key: "tls.key" };

impl RemoteOptions {
    setters! {
        with_request_timeout(request_timeout: Duration);
        with_connect_timeout(connect_timeout: Duration);
        with_keep_alive_interval(keep_alive_interval: Duration);
        with_keep_alive_timeout(keep_alive_timeout: Duration);
        with_follow_members(follow_members: bool);
        with_tls(tls: TlsFiles);
    }

    /// Sets the user to authenticate as.
    #[must_use]
    pub fn with_user(self, username: impl Into<String>, password: impl Into<String>) -> Self {
        RemoteOptions { username: username.into(), password: Secret::new(password), ..self }
    }

    /// Whether a server may take a user name from this client's certificate. If so, a proxy has to tell the server not to, for the calls
    /// that it forwards.
    pub(super) fn may_have_named_certificate(&self) -> bool {
        // A connector without files uses the certificate that an embedded cluster has issued to this node.
        let is_of_own_ca = self.connector.is_some() && self.tls.is_empty();
        !self.is_certificate_anonymous && (self.tls.cert.is_some() || is_of_own_ca)
    }

    /// # Errors
    /// `Config` for an invalid option.
    pub(super) fn validate(&self) -> Result<()> {
        for (name, value) in [("request_timeout", self.request_timeout), ("connect_timeout", self.connect_timeout)] {
            if value.is_zero() {
                return Err(Error::Config(format!("{name} is 0; it must be positive")));
            }
        }
        if self.username.is_empty() && self.password != Secret::default() {
            return Err(Error::Config("password is set without username; set both or neither".into()));
        }
        Ok(())
    }
}

impl Default for RemoteOptions {
    fn default() -> Self {
        RemoteOptions {
            request_timeout: Duration::from_secs(10),
            connect_timeout: Duration::from_secs(2),
            keep_alive_interval: Duration::from_secs(6),
            keep_alive_timeout: Duration::from_secs(3),
            follow_members: false,
            tls: TlsFiles::default(),
            username: String::new(),
            password: Secret::default(),
            skip_verify: false,
            cluster: None,
            epochs: None,
            memory: None,
            connector: None,
            is_certificate_anonymous: false,
            member_list_interval: Duration::from_secs(30),
        }
    }
}
