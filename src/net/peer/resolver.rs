//! Name lookups for one member, done in the background.
//!
//! A dial immediately uses the addresses from the last successful lookup, and starts a new lookup for the next dial. A name server that is
//! slow or down therefore delays only the first connection to a member.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::{BoxFuture, Shared};
use hyper_util::client::legacy::connect::dns::Name;
use tokio::time::Instant;
use tonic::codegen::Service;

use super::Local;
use crate::util::sync::lock;

/// How long the result of a lookup is reused, even if the lookup failed.
const LOOKUP_PAUSE: Duration = Duration::from_millis(250);

type Lookup = Shared<BoxFuture<'static, Result<Vec<IpAddr>, String>>>;

/// A caching DNS resolver. Clones share the cache.
#[derive(Clone)]
pub(super) struct Resolver {
    local: Arc<Local>,
    hosts: Arc<Mutex<BTreeMap<String, Host>>>,
}

struct Host {
    /// The result of the last lookup that succeeded.
    addresses: Vec<IpAddr>,
    newest: Lookup,
    /// When the latest lookup finished; `None` while it is running.
    ended: Option<Instant>,
}

impl Resolver {
    pub fn new(local: Arc<Local>) -> Resolver {
        Resolver { local, hosts: Arc::default() }
    }

    /// Drops all cached names except `names`, and starts lookups for names that are not cached yet.
    pub fn follow(&self, names: &[&str]) {
        let mut hosts = lock(&self.hosts);
        hosts.retain(|name, _| names.contains(&name.as_str()));
        for name in names {
            hosts.entry((*name).to_owned()).or_insert_with(|| self.start_lookup(name, Vec::new()));
        }
    }

    /// Returns the addresses of a name. Waits only if no lookup of the name has ever succeeded.
    pub async fn resolve(&self, name: &str) -> io::Result<Vec<IpAddr>> {
        let lookup = {
            let mut hosts = lock(&self.hosts);
            let host = hosts.entry(name.to_owned()).or_insert_with(|| self.start_lookup(name, Vec::new()));
            if host.ended.is_some_and(|ended| ended.elapsed() >= LOOKUP_PAUSE) {
                *host = self.start_lookup(name, std::mem::take(&mut host.addresses));
            }
            if !host.addresses.is_empty() {
                return Ok(host.addresses.clone());
            }
            host.newest.clone()
        };
        lookup.await.map_err(io::Error::other)
    }

    fn start_lookup(&self, name: &str, addresses: Vec<IpAddr>) -> Host {
        let hosts = Arc::downgrade(&self.hosts);
        let name = name.to_owned();
        let lookup = async move {
            let found = lookup(&name).await.map_err(|err| format!("failed to resolve {name}: {err}"));
            if let Some(hosts) = hosts.upgrade()
                && let Some(host) = lock(&hosts).get_mut(&name)
            {
                host.ended = Some(Instant::now());
                if let Ok(found) = &found {
                    host.addresses.clone_from(found);
                }
            }
            found
        };
        let newest = lookup.boxed().shared();
        self.local.spawn(self.local.draining.clone().run_until_cancelled_owned(newest.clone()).map(drop));
        Host { addresses, newest, ended: None }
    }
}

async fn lookup(name: &str) -> io::Result<Vec<IpAddr>> {
    #[cfg(feature = "simulation")]
    if let Some(lookup) = crate::net::channel::transport::simulated_lookup(name) {
        return lookup.await;
    }
    Ok(tokio::net::lookup_host((name, 0)).await?.map(|address| address.ip()).collect())
}

/// Lets hyper's connector use this resolver. The connector sets the port and tries the addresses.
impl Service<Name> for Resolver {
    type Response = std::vec::IntoIter<SocketAddr>;
    type Error = io::Error;
    type Future = BoxFuture<'static, io::Result<Self::Response>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, name: Name) -> Self::Future {
        let resolver = self.clone();
        Box::pin(async move {
            let addresses: Vec<_> = resolver.resolve(name.as_str()).await?.into_iter().map(|ip| SocketAddr::new(ip, 0)).collect();
            Ok(addresses.into_iter())
        })
    }
}
