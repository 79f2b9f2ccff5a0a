//! The settings of a standalone [proxy](crate::proxy).

use std::time::Duration;

use super::{Config, MIRROR_BYTES_MAX, TlsFiles, Url};
use crate::error::{Error, Result};

/// The settings of a [`GrpcProxy`](crate::proxy::GrpcProxy). They correspond to the flags of `etcd grpc-proxy start`.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct ProxyConfig {
    /// The client URLs of the cluster.
    pub endpoints: Vec<Url>,
    /// A domain whose SRV records list the endpoints. The records that `insecure_discovery` allows replace `endpoints`, unless there are
    /// none.
    pub discovery_srv: String,
    /// A suffix for the service names of those records.
    pub discovery_srv_name: String,
    /// Whether to accept SRV records for plain-text endpoints, and for hosts outside the domain.
    pub insecure_discovery: bool,
    /// How often to discover further endpoints from the member list; zero disables this.
    pub auto_sync_interval: Duration,
    /// The files for `https` endpoints. The certificate must have no common name, which a server would take as a user name.
    pub tls: TlsFiles,
    /// Whether the endpoints' certificates are accepted without verification.
    pub insecure_skip_tls_verify: bool,
    /// The proxy's own listeners. Only the settings for client and metrics listeners apply: their URLs, TLS, limits and keepalive, and the
    /// data directory for generated certificates. Web pages are refused unless `cors` names their origin.
    pub server: Config,
    /// The address that the member list reports instead of the real members. If empty, the real members are reported.
    pub advertise_client_url: String,
    /// A prefix under which proxies register their addresses. The member list then shows all registered proxies.
    pub resolver_prefix: String,
    /// The TTL of the registration under `resolver_prefix`, in seconds.
    pub resolver_ttl: i64,
    /// A prefix for the keys of the KV, Watch and Lease services.
    pub namespace: String,
    /// Whether to guarantee that forwarded serializable reads never go back in time, by making them linearizable.
    pub serializable_ordering: bool,
    /// The prefixes to keep in a mirror, within the namespace. An empty prefix means all keys.
    pub mirror: Vec<String>,
    /// The size limit of the mirror, in bytes.
    pub mirror_max_bytes: usize,
}

impl Default for ProxyConfig {
    fn default() -> Self {
        let listen_client_urls = vec![Url::http("127.0.0.1", 23790)];
        let data_dir = Some("default.proxy".into());
        let listen_peer_urls = Vec::new();
        ProxyConfig {
            endpoints: vec![Url::http("127.0.0.1", 2379)],
            discovery_srv: String::new(),
            discovery_srv_name: String::new(),
            insecure_discovery: false,
            auto_sync_interval: Duration::ZERO,
            tls: TlsFiles::default(),
            insecure_skip_tls_verify: false,
            server: Config { listen_client_urls, listen_peer_urls, data_dir, ..Config::default() },
            advertise_client_url: "127.0.0.1:23790".into(),
            resolver_prefix: String::new(),
            resolver_ttl: 0,
            namespace: String::new(),
            serializable_ordering: false,
            mirror: Vec::new(),
            mirror_max_bytes: MIRROR_BYTES_MAX,
        }
    }
}

impl Config {
    /// Removes `*` from `cors`. The store may admit a proxy by its certificate or its address, and that access is not for every page.
    pub(crate) fn forbid_unnamed_origins(&mut self) {
        self.cors.retain(|origin| origin != "*");
    }
}

impl ProxyConfig {
    /// # Errors
    /// `Config` for the first invalid setting.
    pub fn validate(&self) -> Result<()> {
        let invalid = |text: &str| Err(Error::Config(text.into()));
        if self.endpoints.is_empty() && self.discovery_srv.is_empty() {
            return invalid("endpoints is empty; name the cluster's client URLs");
        }
        match (self.resolver_prefix.is_empty(), self.resolver_ttl > 0) {
            (false, false) => return invalid("resolver-prefix is set, and resolver-ttl is not; set it to 1 second or more"),
            (true, true) => return invalid("resolver-ttl is set, and resolver-prefix is not; set both or neither"),
            (false, true) if self.advertise_client_url.is_empty() => {
                return invalid("resolver-prefix is set, and advertise-client-url is empty; name the address to register");
            }
            _ => {}
        }
        self.server.validate_tls()?;
        self.server.validate_ceiling()?;
        self.server.listen_client_urls.iter().try_for_each(|url| self.server.validate_listener("listen-addr", url))
    }
}
