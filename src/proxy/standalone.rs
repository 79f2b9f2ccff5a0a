//! [`GrpcProxy`]: a proxy with its own client. This is the proxy that `quorate grpc-proxy start` runs.

use std::net::SocketAddr;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use serde_json::{Value, json};

use super::{MemberList, Proxy, ProxyPorts};
use crate::api::Listener;
use crate::client::{Client, Mirror, MirrorSaver, Registration, RemoteOptions};
use crate::config::{ProxyConfig, Url};
use crate::error::Result;
use crate::net::tls::Tls;
use crate::proto::etcdserverpb::{Member, MemberListResponse};
use crate::runtime::executor::{Executor, with_runtime};
use crate::server::bind_all;

/// How long calls may take to finish at shutdown.
const DRAIN: Duration = Duration::from_secs(1);

/// A running proxy. It runs on the tokio runtime on which it was started or, outside tokio, on a thread of its own.
#[must_use = "dropping a proxy closes its ports"]
pub struct GrpcProxy {
    ports: ProxyPorts,
    addrs: Vec<SocketAddr>,
    /// Saves the mirror, the local copy of some prefixes, to the data directory. `None` without a mirror.
    saver: Option<MirrorSaver>,
    /// The key that announces this proxy to the other proxies; see [`Proxies`].
    registration: Option<Registration>,
    _executor: Executor,
}

impl GrpcProxy {
    /// Opens the ports. The cluster need not be reachable yet.
    ///
    /// # Errors
    /// `Config` if the configuration is invalid; `Io` if a port or the data directory cannot be opened; `Locked` if another proxy keeps its
    /// mirror in that directory.
    pub async fn start(config: ProxyConfig) -> Result<GrpcProxy> {
        GrpcProxy::start_boxed(config).await
    }

    #[inline(never)]
    fn start_boxed(config: ProxyConfig) -> BoxFuture<'static, Result<GrpcProxy>> {
        Box::pin(async move {
            let executor = Executor::current()?;
            executor.run(Box::pin(GrpcProxy::listen(config, executor.clone()))).await
        })
    }

    async fn listen(mut config: ProxyConfig, executor: Executor) -> Result<GrpcProxy> {
        config.validate()?;
        config.resolve_paths();
        config.server.forbid_unnamed_origins();
        // Make the client and the ports use the same memory pool.
        config.server.share_budget();
        let options = RemoteOptions {
            follow_members: !config.auto_sync_interval.is_zero(),
            member_list_interval: config.auto_sync_interval,
            skip_verify: config.insecure_skip_tls_verify,
            // Refuse a client certificate with a common name, which a server would take as a user name.
            is_certificate_anonymous: true,
            memory: Some(config.server.budget().memory),
            ..RemoteOptions::default().with_tls(config.tls.clone())
        };
        let store = Client::remote(endpoints(&config).await?, options)?;
        let client = store.namespaced(config.namespace.clone());
        let mut acceptors = Tls::open(&config.server)?;
        // Add the self-signed certificates, if the settings ask for them.
        acceptors.open_generated(&config.server)?;

        // Open the mirror before the ports, because that waits for the lock on the mirror's directory. A previous proxy that is still
        // stopping releases the lock only after it has closed its ports, so they are free by then.
        let mut mirror = None;
        let mut saver = None;
        if !config.mirror.is_empty() {
            let prefixes = config.mirror.iter().cloned().map(Into::into).collect();
            // The cluster may have users, so the mirror is served only while the cluster allows anonymous reads.
            let checks_access = true;
            let mirror = mirror.insert(Mirror::new(&client, prefixes, config.mirror_max_bytes, checks_access)?);
            // This text identifies the cluster, so that a mirror which was saved for other endpoints is discarded.
            let store = format!("{:?} {}", config.endpoints, config.discovery_srv);
            saver = Some(MirrorSaver::open(mirror, config.server.effective_data_dir().join("mirror"), store).await?);
            mirror.start();
        }

        // The two `false` arguments: the ports are not shared with other processes, and `http` URLs accept no TLS.
        let bind = async |urls, setting| bind_all(urls, &acceptors.client, false, false).await.map_err(|err| err.of_setting(setting));
        let listeners = bind(&config.server.listen_client_urls, "listen-addr").await?;
        let monitoring = bind(&config.server.listen_metrics_urls, "metrics-addr").await?;
        let addrs: Vec<_> = listeners.iter().filter_map(Listener::local_addr).collect();

        // With an advertised URL, MemberList returns the proxies. Otherwise it returns the cluster's members.
        let proxies = (!config.advertise_client_url.is_empty()).then(|| Proxies::new(&config, client.clone()));
        let registration = proxies.as_ref().and_then(|proxies| proxies.register(config.resolver_ttl));
        // With `orders_reads`, forwarded serializable reads are made linearizable, so that they never go back in time.
        let orders_reads = config.serializable_ordering;
        let member_list = proxies.map(Box::new).map_or(MemberList::Members, MemberList::Proxies);
        let proxy = Proxy { member_list, orders_reads, ..Proxy::new(client, mirror.clone()) };
        proxy.metrics.counters.node.set_mirror_age(move || mirror.as_ref().map(Mirror::age));
        let ports = proxy.serve(&config.server, listeners, monitoring)?;
        tracing::info!(address = ?addrs, "started gRPC proxy");
        Ok(GrpcProxy { ports, addrs, saver, registration, _executor: executor })
    }

    /// The addresses at which clients are served.
    pub fn client_addrs(&self) -> &[SocketAddr] {
        &self.addrs
    }

    /// Withdraws the registration, closes the ports, and saves the mirror.
    pub async fn shutdown(self) {
        // `with_runtime` fails only if there is no tokio runtime and none can be started. The proxy is then dropped, which closes it
        // without waiting.
        let _ = with_runtime(self.close().map(Ok)).await;
    }

    async fn close(self) {
        if let Some(registration) = self.registration {
            // If this fails, the registration expires on its own.
            let _ = tokio::time::timeout(DRAIN, registration.close()).await;
        }
        self.ports.stop(DRAIN).await;
        if let Some(saver) = self.saver {
            saver.close().await;
        }
    }
}

impl std::fmt::Debug for GrpcProxy {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("GrpcProxy").field("addrs", &self.addrs).finish_non_exhaustive()
    }
}

/// The endpoints discovered through DNS or, if there are none, the configured endpoints.
async fn endpoints(config: &ProxyConfig) -> Result<Vec<Url>> {
    let found = if config.discovery_srv.is_empty() { Vec::new() } else { discover(config).await? };
    Ok(if found.is_empty() { config.endpoints.clone() } else { found })
}

#[cfg(feature = "dns")]
async fn discover(config: &ProxyConfig) -> Result<Vec<Url>> {
    use crate::net::dns::{Resolver, normalized};
    let domain = &config.discovery_srv;
    let name = &config.discovery_srv_name;
    let urls = crate::server::service_urls(&Resolver::system(), "etcd-client", name, domain).await?;
    // A forged record must not direct the proxy to a host for which anyone can get a certificate.
    let is_secure = |url: &Url| url.is_tls() && format!(".{}", normalized(url.host())).ends_with(&format!(".{}", normalized(domain)));
    let (accepted, ignored): (Vec<Url>, Vec<Url>) = urls.into_iter().partition(|url| config.insecure_discovery || is_secure(url));
    if !ignored.is_empty() {
        tracing::warn!(?ignored, "ignored SRV records without TLS or outside the domain; insecure-discovery accepts them");
    }
    Ok(accepted)
}

#[cfg(not(feature = "dns"))]
async fn discover(_: &ProxyConfig) -> Result<Vec<Url>> {
    Err(crate::Error::Config("discovery-srv needs the cargo feature `dns`".into()))
}

/// The proxies that MemberList returns in place of the members, so that clients that sync their endpoints from the member list keep using a
/// proxy.
pub(super) struct Proxies {
    client: Client,
    own: Member,
    /// The key prefix under which proxies register, including the trailing slash. `None` if proxies do not register.
    prefix: Option<String>,
}

impl Proxies {
    fn new(config: &ProxyConfig, client: Client) -> Proxies {
        let name = rustix::system::uname().nodename().to_string_lossy().into_owned();
        let own = Member { name, client_urls: vec![config.advertise_client_url.clone()], ..Member::default() };
        Proxies {
            client,
            own,
            prefix: Some(&config.resolver_prefix).filter(|prefix| !prefix.is_empty()).map(|prefix| format!("{prefix}/")),
        }
    }

    /// Registers this proxy in the format of etcd's naming package. `None` if proxies do not register.
    fn register(&self, ttl: i64) -> Option<Registration> {
        let prefix = self.prefix.as_ref()?;
        let address = self.own.client_urls.first()?;
        let value = json!({ "Op": 0, "Addr": address, "Metadata": json!({ "name": self.own.name }).to_string() });
        Some(self.client.register(format!("{prefix}{address}"), value.to_string(), ttl))
    }

    /// Lists the registered proxies, or only this proxy if none are found.
    pub async fn list(&self) -> MemberListResponse {
        let parse = |value: &[u8]| {
            let entry: Value = serde_json::from_slice(value).ok()?;
            let metadata: Value = entry["Metadata"].as_str().and_then(|text| serde_json::from_str(text).ok()).unwrap_or_default();
            let name = metadata["name"].as_str().unwrap_or_default().to_owned();
            Some(Member { name, client_urls: vec![entry["Addr"].as_str()?.to_owned()], ..Member::default() })
        };
        // List the keys without credentials. If that fails, return only this proxy, which the caller is known to reach.
        let registered = match &self.prefix {
            Some(prefix) => self.client.on_behalf_of(None).prefix(prefix).list().await.ok(),
            None => None,
        };
        let members: Vec<Member> = registered.iter().flat_map(|listing| &listing.kvs).filter_map(|kv| parse(&kv.value)).collect();
        MemberListResponse { header: self.client.header(0), members: if members.is_empty() { vec![self.own.clone()] } else { members } }
    }
}
